"""Waits for the results of tasks by watching their keys, and keeps waiting if the cluster is unavailable."""

import threading
import time
from collections.abc import Callable, Collection, Generator, Iterator
from contextlib import ExitStack, closing, suppress
from math import inf
from typing import Any

from celery import exceptions

from replidict import HistoryLost, ReplidictError
from replidict.api.for_adapters.lookup import Lookup
from replidict.api.for_adapters.messaging import NewValues
from replidict.contrib.celery.site import OUTAGE_MAX, RETRY_AFTER, ClusterAccess, ClusterUnavailable, Dict

WATCHES_MAX = 100
"""A caller that waits for more results than this watches all results, instead of each of its own."""

READ_WITHIN = 1.0
"""How many seconds the first read gets, even if the caller's timeout is shorter."""

IDLE_FACTOR = 50
"""After `on_interval`, a caller waits at least this many times the CPU time that it took. Celery's own function reads
every unfinished part of a chord, which would keep the cluster busy."""


class StateWait:
    """One call of `get`. The caller removes a key from `keys` when it no longer waits for it."""

    def __init__(
        self,
        cluster: ClusterAccess,
        keys: Collection[str],
        timeout: float | None,
        interval: float,
        on_interval: Callable[[], object] | None,
        has_on_message: bool,
    ) -> None:
        self._cluster = cluster
        self._keys = keys
        self._has_on_message = has_on_message
        self._interval = interval
        self._on_interval = on_interval
        self._deadline = time.monotonic() + (inf if timeout is None else timeout)
        self._interval_at = time.monotonic() + interval
        self._revisions: dict[str, int] = {}
        self._woken = threading.Event()

    def states(self) -> Generator[tuple[str, Any]]:
        """Yield each key with its current value, and with each later one. Raises Celery's `TimeoutError`."""
        while self._keys:
            d = None
            try:
                d = self._cluster.open()
                yield from self._new_states(d)
            except HistoryLost:  # check the deadline, and then read and watch anew
                self._pause(seconds=0)
            except ReplidictError as error:
                if not self._cluster.is_temporary(error, d):
                    raise self._cluster.convert(error) from None
                self._woken.clear()
                self._pause(RETRY_AFTER)

    def _new_states(self, d: Dict) -> Generator[tuple[str, Any]]:
        """Like `_follow`, but leave out other keys, and the states that were yielded before."""
        with closing(self._follow(d)) as values:
            for key, revision, value in values:
                if key in self._keys and revision > self._revisions.get(key, 0):
                    self._revisions[key] = revision
                    yield key, value

    def _follow(self, d: Dict) -> Generator[tuple[str, int, Any]]:
        """Yield the key, revision and value of each awaited key's current state, and then of each change. Ends when the
        caller has removed all keys from `_keys`."""
        # The first read gets some time even if the deadline has passed, so that a finished result is still returned.
        seconds = min(max(self._deadline - time.monotonic(), READ_WITHIN), OUTAGE_MAX)
        # Unless the read is linearizable, it or the watches after it may show a result that has been forgotten.
        revision, current = Lookup(d, linearizable=True, timeout=seconds).keys_with_revision(list(self._keys))
        unreported = ((key, stored.revision, stored.value()) for key, stored in current.items())
        # A finished task needs no watch. But if the program's own code runs after a state, the watches must be open by
        # then: it may take so long that the history drops the next states.
        if len(self._keys) == 1 and not self._has_on_message:
            yield from unreported
        with ExitStack() as stack:
            watches = [stack.enter_context(closing(watch)) for watch in self._open_watches(d, after=revision)]
            yield from unreported
            while self._keys:
                self._woken.clear()
                for watch in watches:
                    while self._keys and (event := watch.take()) is not None:
                        yield event.key, event.revision, event.value
                if self._keys:
                    self._pause(self._interval)

    def _open_watches(self, d: Dict, after: int) -> Iterator[NewValues]:
        """Open a watch for each key that is still awaited or, if there are many, one for all results."""
        if len(self._keys) > WATCHES_MAX:
            yield NewValues(d, self._cluster.folder("results"), self._woken.set, is_prefix=True, after=after)
        else:
            for key in self._keys:
                yield NewValues(d, key, self._woken.set, is_prefix=False, after=after)

    def _pause(self, seconds: float) -> None:
        """Call `on_interval` if it is due, and then wait for a change, for at most `seconds`. Raises Celery's
        `TimeoutError` if the deadline has passed."""
        if self._on_interval is not None and time.monotonic() >= self._interval_at:
            began = time.thread_time()
            with suppress(ClusterUnavailable):  # the wait goes on during an outage
                self._on_interval()
            # Celery's callback may read every part of a chord. The more CPU time it took, the later it is called again.
            self._interval_at = time.monotonic() + max(self._interval, IDLE_FACTOR * (time.thread_time() - began))
            if self._woken.is_set():
                return
        if (left := self._deadline - time.monotonic()) <= 0:
            raise exceptions.TimeoutError("The operation timed out.")
        self._woken.wait(min(seconds, left))
