"""`ClusterAccess`: opens the dict of a Celery URL, names its keys, and converts its errors for Celery.

The keys under the prefix:

    queues/QUEUE/                       an ordinary queue for each of Celery's
    pieces/QUEUE/ID/...                 the text of a message that is too large for one job
    routes/bindings/EXCHANGE/...        which queues an exchange routes to
    routes/listeners/EXCHANGE/...       who listens to broadcasts; each key has its listener's lease
    broadcasts/EXCHANGE/...             only ever seen by watches
    results/TASK                        the only keys that `max_bytes` evicts
    reply-queues/QUEUE                  when a queue of `rpc://` expires
    groups/GROUP, chords/GROUP/...
    APP/...                             beat

A process copies only `routes/`.
"""

import logging
import os
import threading
import time
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any
from urllib.parse import quote

from celery import current_task
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import EncodeError, OperationalError

from replidict import (
    DictFull,
    DiskFull,
    EncodingError,
    NotCommitted,
    OutcomeUnknown,
    ReplicatedDict,
    ReplidictError,
    SecurityError,
    StorageError,
)
from replidict.api.for_adapters.dicts import with_timeout
from replidict.api.for_adapters.settings import max_bytes_of, prefixes_to_copy
from replidict.contrib.opened import opener
from replidict.contrib.settings import CHOICES, is_url, settings_of
from replidict.errors import MissingRight, QuotaFull, TooManyQueues, ValueTooLarge

logger = logging.getLogger("replidict.contrib.celery")

type Dict = ReplicatedDict[str, Any]

PREFIX = "celery/"

URL_SETTINGS = ("prefix", "ttl", "max_bytes")
"""The settings of a URL besides those of the dict."""

OUTAGE_MAX = 600.0
"""How long a running task waits for the cluster, in seconds. If it gave up, its chain or chord would never finish."""

RETRY_AFTER = 0.5
"""The time between two attempts to connect, in seconds."""

RETRY_SHARE = 0.25
"""The part of `timeout` that each of Celery's further attempts gets, after a call has waited for all of it. By default,
Celery makes up to five, and `delay()` must end before a web server kills its caller at 30 seconds."""

PROBE_WAIT = 0.05
"""How long a sender waits for another thread to find that an outage has ended, in seconds."""

PAGE = 500
"""How many keys are read or deleted at once."""


class ClusterUnavailable(ConnectionError):
    """The dict can't be used at the moment. Celery connects again after this error."""


class MaybeSent(OperationalError):
    """A message may have been sent, or may still be. This is no connection error, so kombu doesn't send it again.
    But a worker of Celery 5.7 does, if it is the next step of a chain."""


class MessageTooLarge(EncodeError, EncodingError):
    """A message or a result exceeds `max_value_bytes`. Celery marks a task as failed after an `EncodeError`."""


class ClusterAccess:
    """Opens and calls the dict of one URL. All connections and backends of a process with that URL share it."""

    def __init__(self, url: str, namespace: str) -> None:
        if not is_url(url):
            raise ValueError(CHOICES)
        settings = settings_of(url, {}, URL_SETTINGS)
        self.prefix = prefix_of(settings, namespace)
        settings.pop("prefix", None)
        self.max_bytes = max_bytes_of(settings.pop("max_bytes", None))
        self.ttl: float = settings.pop("ttl", 10.0)
        if not 1 <= self.ttl <= 3600:
            raise ValueError(f"ttl={self.ttl:g}: must be a number of seconds from 1 to 3600")
        copied_prefixes = prefixes_to_copy(settings.get("copy", False))
        settings["copy"] = copied_prefixes is None or [*copied_prefixes, self.folder("routes")]
        self._opener = opener(None, self.prefix, settings, linearizable=None)
        self._was_open = False  # whether the credentials have ever worked
        self._timeout: float = settings.get("timeout", 10.0)
        self._retrying = threading.local()  # `until` says how long a thread's calls count as further attempts
        self._outage_until = 0.0  # until this monotonic time, `check_available` assumes an outage
        self._outage_cause = ""
        self._probing_pid: int | None = None
        """This process's id while one of its threads probes the cluster. A forked child could inherit a held lock."""
        self._outage_view: tuple[Dict, Dict] | None = None  # a dict, and its view with a long timeout

    def folder(self, *names: str) -> str:
        """Return the prefix for a path of names, which may contain any characters."""
        return self.prefix + "".join(f"{quote(name, safe='@:#*')}/" for name in names)

    def open(self) -> Dict:
        """Return the dict, and open it if necessary."""
        d = self._opener()
        self._was_open = True
        return d

    def call[T](self, function: Callable[[Dict], T], wait_out_outage: bool | None = None) -> T:
        """Call a function with the dict, and convert its errors. With `wait_out_outage`, retry for up to
        `OUTAGE_MAX` seconds, if necessary on a new connection. By default, only the calls of a running task do that."""
        if wait_out_outage is None:
            wait_out_outage = is_in_task()
        if wait_out_outage:
            return self._call_through_outage(function)
        began = time.monotonic()
        is_retry = began < getattr(self._retrying, "until", 0)  # Celery is repeating a call that has timed out
        try:
            d = self.open()
            if is_retry:
                d = with_timeout(d, RETRY_SHARE * self._timeout)
            return function(d)
        except ReplidictError as error:
            self._note_failure(error, began)
            raise self.convert(error) from error.__cause__

    def _call_through_outage[T](self, function: Callable[[Dict], T]) -> T:
        """Call a function with the dict, and repeat it after temporary errors, for up to `OUTAGE_MAX` seconds."""
        began = time.monotonic()
        has_warned = False
        while True:
            d = None
            try:
                d = self.open()
                return function(self._with_long_timeout(d))
            except ReplidictError as error:
                has_time_left = time.monotonic() < began + OUTAGE_MAX
                may_retry = self.is_temporary(error, d) and has_time_left
                if not may_retry:
                    self._note_failure(error, began)
                    raise self.convert(error) from error.__cause__
                if not has_warned:
                    logger.warning("waiting up to %g s for the cluster: %s", OUTAGE_MAX, error)
                    has_warned = True
            time.sleep(RETRY_AFTER)

    def _note_failure(self, error: ReplidictError, began: float) -> None:
        """Assume an outage for a while if a call has failed after a long wait."""
        if (now := time.monotonic()) - began > self._timeout / 2:
            self._outage_cause = "another write timed out" if isinstance(error, OutcomeUnknown) else str(error)
            self._outage_until = now + 1.5 * self._timeout
            self._retrying.until = self._outage_until

    def check_available(self) -> None:
        """A circuit breaker for senders: during an outage, one thread probes the cluster, and the others get
        `ClusterUnavailable` quickly. Threads queue up for Celery's connections, so their waits would add up."""
        if time.monotonic() >= self._outage_until or is_in_task():
            return
        if self._probing_pid != os.getpid():
            self._probing_pid = os.getpid()
            try:
                self.call(lambda d: with_timeout(d, RETRY_SHARE * self._timeout).barrier())
                self._outage_until = 0
            finally:
                self._probing_pid = None
        else:
            time.sleep(PROBE_WAIT)
            if self._outage_until:  # the probing thread resets it if it succeeds
                raise ClusterUnavailable(f"the cluster is still unavailable after this error: {self._outage_cause}")

    def send_once(self, send: Callable[[Dict], object], task_id: str | None) -> None:
        """Like `call`, for a function that sends a message. Raises `MaybeSent` if its outcome is unknown."""

        def attempt(d: Dict) -> None:
            """Send the message. Raises `MaybeSent` if the outcome is unknown, so that it is not sent again."""
            began = time.monotonic()
            try:
                send(d)
            except OutcomeUnknown as error:
                self._note_failure(error, began)
                what = f"the task {task_id}" if task_id else "the message"
                raise MaybeSent(
                    f"{what} may have been queued, but the cluster has not confirmed it. Check that a majority of the "
                    "nodes is reachable, and send it again only if it is safe to repeat"
                ) from error

        self.call(attempt)
        self._retrying.until = 0  # after a success, this thread's calls get their full timeout again

    def is_temporary(self, error: ReplidictError, d: Dict | None) -> bool:
        """Whether it makes sense to wait, and to repeat a call. `d` is its dict, or None if opening has failed."""
        if not isinstance(self.convert(error), ClusterUnavailable):
            return False
        if d is None:  # credentials that have worked before may be in the middle of a rotation
            return self._was_open or not isinstance(error, SecurityError | StorageError)
        return d is not self._opener.current or isinstance(error, NotCommitted | TimeoutError)

    def _with_long_timeout(self, d: Dict) -> Dict:
        if self._outage_view is None or self._outage_view[0] is not d:
            self._outage_view = d, with_timeout(d, OUTAGE_MAX)
        return self._outage_view[1]

    def convert(self, error: ReplidictError) -> Exception:
        """Return the error that Celery should see. It is `ClusterUnavailable` if another attempt may succeed."""
        if isinstance(error, ValueTooLarge):
            return MessageTooLarge(f"{error}. To raise the limit, set max_value_bytes on all nodes and in both URLs")
        if isinstance(error, MissingRight):
            return MissingRight(f"{error}: Celery needs write access to {self.prefix}")
        if isinstance(error, DictFull) and not isinstance(error, QuotaFull):
            return DictFull(
                f"{error}. If Celery's results fill the dict, set task_ignore_result for those that nobody reads, or "
                "lower result_expires. With max_bytes= in the result backend's URL, the oldest are evicted instead"
            )
        is_refusal = isinstance(error, EncodingError | DictFull | DiskFull | TooManyQueues)
        return error if is_refusal else ClusterUnavailable(str(error))


_cached_access = lru_cache(maxsize=64)(ClusterAccess)


def cluster_of(url: str | None, transport_options: Mapping[str, Any] | None) -> ClusterAccess:
    """Return the `ClusterAccess` of a URL. It is cached, because Celery creates a backend for each thread or
    greenlet."""
    try:
        return _cached_access(url or "", (transport_options or {}).get("global_keyprefix") or "")
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"Celery's replidict: URL is invalid: {error}") from None


def prefix_of(settings: Mapping[str, Any], namespace: str | None) -> str:
    """Return the prefix of all keys, from a URL's settings and Celery's `global_keyprefix`."""
    return str(settings.get("prefix", PREFIX)) + (f"{namespace}/" if namespace else "")


def is_in_task() -> bool:
    """Whether the caller is a task that a worker runs."""
    return bool(current_task) and not (current_task.request.called_directly or current_task.request.is_eager)
