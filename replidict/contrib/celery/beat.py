"""`Scheduler`: lets Celery beat run on several machines. One beat sends the tasks, and another takes over if it fails.

The schedule comes from Celery's configuration, as usual. The dict has only the sender's name, under `PREFIX/sender`,
and each entry's last run, under `PREFIX/runs/NAME`.

Rules:

1. A beat *claims* a run before it sends it: it records the run, on the condition that the entry's record is unchanged.
   Only one claim can succeed, so no run is sent twice, even if two beats both believe that they are the sender.
2. The sender's key has a ttl, and is renewed by beat's own loop. A lock would be renewed by the node's thread, so a
   beat that hangs in a call to the broker would keep it.
3. A beat connects to the broker before it claims anything. While all brokers are down, runs therefore stay due.
   Once connected, it sends the due runs even if it has been replaced meanwhile. Otherwise, with a broker that is slow
   to connect to, the beats would replace each other and send nothing.
4. A beat sends a run only if the record still shows its claim. So it finds out whether a claim with an unknown outcome
   was applied, and after a pause it drops a run that a later one has superseded.
5. SIGTERM and SIGINT are delayed between a claim and the end of sending, so that a normal shutdown loses no run.
6. A last run that can't be right is replaced with the present time. The record keeps one from the future until the next
   run, and it counts again once it has come, because it may be this beat's clock that is behind.
"""

import math
import os
import signal
import socket
import threading
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from types import FrameType
from typing import Any, NotRequired, TypedDict, override
from urllib.parse import urlsplit

from celery import Celery, beat
from celery.beat import ScheduleEntry
from celery.exceptions import ImproperlyConfigured
from celery.schedules import crontab, solar

from replidict import ClosedError, EncodingError, ReplicatedDict, ReplidictError, SecurityError, StorageError
from replidict.api.for_adapters.settings import signal_self, wall_times, without_credentials
from replidict.contrib.celery.site import PREFIX, URL_SETTINGS, logger, prefix_of
from replidict.contrib.keys import fitted
from replidict.contrib.opened import completed, opener, token_has_ended
from replidict.contrib.settings import has_credentials_in_query, is_url, settings_of, with_files
from replidict.runtime.error_reports import HiddenArguments, hiding_credentials

LIFETIME = 0.5
"""How long the sender's key lasts, as a fraction of `ttl`. The rest of `ttl` is left for an election, in case the
sender's machine was also the leader of the cluster."""

RENEWAL = 0.15
"""How often the sender renews its key, as a fraction of `ttl`."""

POLL = 0.05
"""How often a standby checks the sender's key, as a fraction of `ttl`."""

KEEP_REMOVED = 24 * 3600.0
"""How long the record of an entry is kept once the sender's schedule lacks it, in seconds. During a deployment, other
beats may still have that entry, or may already have it."""

SHUTDOWN_WAIT = 3.0
"""How long a shutdown waits for a run to be sent, and for each step of resigning, in seconds."""

LOG_EVERY = 10.0
"""The minimum time between two log messages about an outage, in seconds."""


class _Record(TypedDict):
    """The last run of an entry. It has only strings and numbers, so that any codec can store it."""

    last_run_at: str
    total_run_count: int
    schedule: str
    by: str
    replaced: NotRequired[str]  # the earlier `last_run_at`, if it was replaced because a clock was wrong


class Scheduler(beat.Scheduler):
    """A scheduler for Celery beat that runs on several machines: `celery beat -S replidict.contrib.celery:Scheduler`.

    One beat sends the tasks, and the times of the last runs are replicated. Each run is sent at most once. A run is
    lost if the sender crashes in the moment between recording it and handing it to the broker. Runs that a clock far
    ahead has recorded are sent again. After a switch from another scheduler, every interval starts over once.

    If an entry's interval changes, the new one begins at the last run. After a change of its crontab, solar schedule or
    `timezone`, it waits for its next time. The first interval of a new or renamed entry begins when the sender was
    started. A removed entry's last run is forgotten after a day.

    The Celery setting `beat_replidict` is a `replidict:` URL, or a dict with the arguments of `ReplicatedDict`, where
    `share` is True by default. Or the dict has `connect`, with the addresses of a cluster, and the other arguments of
    `ReplicatedDict.connect`. By default, the process copies only the scheduler's keys. There are two more settings:

    - `ttl`: Another beat takes over within this many seconds after the sender has failed. The default is 10.
    - `prefix`: The prefix of the scheduler's keys. Beats with the same prefix elect one sender. The default is
      `celery/NAME/`, with the name of the Celery app.

    Without `beat_replidict`, the scheduler uses the `replidict:` URL of the broker, or else of the result backend. Its
    keys are then under `NAME/` within that URL's prefix.

    Raises:
        celery.exceptions.ImproperlyConfigured: `beat_replidict` is missing or invalid, or it has an `address` but does
            not say how to find the other members.
        ReplidictError: As for `ReplicatedDict`.
    """

    @hiding_credentials
    def __init__(self, app: Celery, *args: Any, **kwargs: Any) -> None:
        self._arguments, self._prefix, self._ttl = _settings_of(app)
        self._name = f"{socket.gethostname()}:{os.getpid()}:{uuid.uuid4().hex[:8]}"
        self._sender: str | None = None  # the name of the sender, as last seen
        self._renew_at = -math.inf  # by the monotonic clock
        self._broker_backoff_until = -math.inf  # after failing to reach the broker, don't become the sender until then
        self._log_at = -math.inf
        self._checks: dict[str, tuple[ScheduleEntry, float]] = {}  # when to check each entry again, by the wall clock
        self._checked_at = -math.inf  # by the wall clock
        self._claim: tuple[ScheduleEntry, _Record] | None = None  # a run that may be claimed, and has not been sent
        self._send_failed = False
        self._was_connected = False
        super().__init__(app, *args, **kwargs)

    @override
    @hiding_credentials
    def setup_schedule(self) -> None:
        with _blaming_the_setting():
            self._dict = opener(None, self._prefix, self._arguments, linearizable=None)
        self.update_from_dict(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)

    @property
    @override
    def info(self) -> str:
        where = self._arguments.get("path") or self._arguments["connect"]
        return f"    . replidict -> {where} (prefix {self._prefix}, ttl {self._ttl:g} s)"

    @override
    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Send the tasks that are due, if this beat is the elected sender. Returns the seconds until the next tick."""
        wait = min(POLL * self._ttl, self.max_interval)
        d = self._dict.current  # None if the dict is not open yet
        self._was_connected |= d is not None
        try:
            due_entries = self._due_entries() if self._elect() else []
            # `_claim` is a run that an earlier tick has tried to record in the dict, but has not sent. If its entry is
            # due again, either that write was not applied, or the next run supersedes it.
            if self._claim is not None and any(entry is self._claim[0] for entry, _ in due_entries):
                self._claim = None
            if due_entries or self._claim is not None:
                self._send(due_entries)
        except ReplidictError as error:
            if not self._is_temporary(error, d):
                raise  # waiting would not help, so let beat exit
            self._log_outage("beat sends nothing until it can use the cluster again: %s", error)
            return wait
        if self._sender != self._name:
            return wait
        next_check = min((at for _, at in self._checks.values()), default=math.inf)
        return max(min(wait, next_check - time.time()), 0.0)

    @override
    def close(self) -> None:
        self._resign()
        super().close()

    def _is_temporary(self, error: ReplidictError, d: ReplicatedDict[str, Any] | None) -> bool:
        """Whether beat may work again after an error. `d` is the dict that was open before the call, if any."""
        if isinstance(error, SecurityError):
            awaits_new_token = d is None and self._was_connected and callable(self._arguments.get("token"))
            return awaits_new_token or token_has_ended(d)
        if isinstance(error, StorageError):
            return self._arguments.get("connect") is not None  # a client can connect again, but a member has stopped
        return not isinstance(error, ClosedError | EncodingError)

    def _log_outage(self, message: str, error: Exception) -> None:
        if time.monotonic() >= self._log_at:
            self._log_at = time.monotonic() + LOG_EVERY
            logger.error(message, error)

    # -- electing the sender ------------------------------------------------------------------------------------------

    def _elect(self) -> bool:
        """Become the sender if there is none, or renew this beat's key if that is due. Returns whether this beat is the
        sender. A beat that has just failed to reach the broker doesn't try, so that another one can."""
        now = time.monotonic()
        if now < self._broker_backoff_until:
            return False
        if self._sender == self._name and now < self._renew_at:
            return True
        d = self._dict()
        key = self._prefix + "sender"
        sender, revision = d.versioned(key, linearizable=True) or (self._name, None)  # no key: propose this beat
        if sender == self._name:
            if not d.set_if(key, sender, revision=revision, ttl=LIFETIME * self._ttl):
                return False
            self._renew_at = now + RENEWAL * self._ttl
        if sender != self._sender:  # the sender has changed since this beat last looked
            if sender == self._name:
                self._take_over()
            else:
                logger.info("this beat stands by, and %s is the sender", sender)
            self._sender = sender
        return sender == self._name

    def _take_over(self) -> None:
        """Begin as the sender. Let the records of entries that are no longer scheduled expire, and keep all others."""
        d = self._dict()
        keys = {self._key(entry) for entry in self.schedule.values()}
        for key, record in d.scan(self._prefix + "runs/", versioned=True):
            is_scheduled = key in keys
            is_permanent = record.ttl is None
            if is_scheduled != is_permanent:
                d.expire(key, None if is_scheduled else KEEP_REMOVED)
        self._checks.clear()
        logger.info("this beat, %s, is now the sender", self._name)
        if d.status().address is None:
            logger.warning("beat_replidict has no address, so beats on other machines would send every task again")

    def _resign(self) -> None:
        """If this beat is the sender, remove its key, so that another beat can take over at once."""
        if self._sender != self._name:
            return
        self._sender = None
        key = self._prefix + "sender"
        try:
            d = self._dict()
            sender = d.versioned(key, linearizable=True, timeout=SHUTDOWN_WAIT)
            if sender is not None and sender.value == self._name:
                d.delete(key, revision=sender.revision, timeout=SHUTDOWN_WAIT)
        except ReplidictError as error:
            logger.warning("this beat could not resign, so the next sender has to wait for the ttl: %s", error)

    # -- finding the runs that are due --------------------------------------------------------------------------------

    def _key(self, entry: ScheduleEntry) -> str:
        return fitted(self._dict(), self._prefix + "runs/", str(entry.name))

    def _due_entries(self) -> list[tuple[ScheduleEntry, int]]:
        """Return the entries that are due, each with the revision of its record. The oldest record comes first, so that
        an entry that is always due can't starve the others."""
        due = []
        checks = {}
        if time.time() < self._checked_at:  # the clock was set back
            self._checks.clear()
        for name, entry in list(self.schedule.items()):
            checked_entry, check_at = self._checks.get(name, (None, 0.0))
            if checked_entry is not entry or check_at <= time.time():
                if not self._elect():  # storing the first records of a long schedule takes a while
                    return []
                due_revision, check_at = self._check_entry(entry)
                if due_revision is not None:
                    due.append((entry, due_revision))
            checks[name] = entry, check_at
        self._checks = checks
        self._checked_at = time.time()
        return sorted(due, key=lambda each: each[1])

    def _check_entry(self, entry: ScheduleEntry) -> tuple[int | None, float]:
        """Return the revision of an entry's record if the entry is due, or else None; and when to check it again."""
        revision = self._load(entry)
        now = time.time()
        if revision is None:  # another beat has just written the record
            return None, now
        is_due, seconds = self._is_due(entry)
        return (revision, now) if is_due else (None, now + seconds)

    def _is_due(self, entry: ScheduleEntry) -> tuple[bool, float]:
        """Return whether an entry is due, and the seconds until it should be checked again."""
        try:
            is_due, seconds = self.is_due(entry)
            return is_due, self.max_interval if seconds is None else min(seconds, self.max_interval)
        except Exception:  # one faulty schedule must not stop the others
            logger.exception("the next run of %r can't be computed", entry.name)
            return False, self.max_interval

    def _load(self, entry: ScheduleEntry) -> int | None:
        """Copy an entry's last run from its record, and return the record's revision. A new entry, or one whose
        schedule has changed, gets a new record. Returns None if another beat has written one at the same time."""
        d = self._dict()
        key = self._key(entry)
        record, revision = d.versioned(key) or (None, None)
        if record is None:
            return d.set_if(key, self._record(entry, entry.last_run_at, entry.total_run_count), revision=revision)
        now = entry.default_now()
        entry.total_run_count = record["total_run_count"]
        if record["schedule"] != self._calendar(entry):
            entry.last_run_at = now  # or the changed schedule might seem overdue, and run at once
            return d.set_if(key, self._record(entry, now, entry.total_run_count), revision=revision)
        last_run = _last_run(record, now)
        tolerance = wall_times.SCHEDULE_TOLERANCE if record["schedule"] else wall_times.TOLERANCE
        if wall_times.is_impossible(last_run.timestamp(), now.timestamp(), tolerance):
            return d.set_if(key, self._corrected(entry, record, now), revision=revision)
        # A schedule may compute in the zone of `last_run_at`, and the stored offset knows no daylight saving.
        entry.last_run_at = last_run.astimezone(now.tzinfo) if last_run.tzinfo and now.tzinfo else last_run
        return revision

    def _corrected(self, entry: ScheduleEntry, record: _Record, now: datetime) -> _Record:
        """Replace an entry's last run, which comes from a wrong clock, with the present. Returns the new record."""
        logger.warning(
            "the last run of %r is recorded at %s, but this machine's time is %s, so a clock is or was wrong. Its "
            "schedule continues from now", entry.name, record["last_run_at"], now,
        )  # fmt: skip
        entry.last_run_at = now
        corrected = self._record(entry, now, entry.total_run_count)
        corrected["replaced"] = record.get("replaced", record["last_run_at"])
        return corrected

    def _record(self, entry: ScheduleEntry, at: datetime, count: int) -> _Record:
        return _Record(last_run_at=at.isoformat(), total_run_count=count, schedule=self._calendar(entry), by=self._name)

    def _calendar(self, entry: ScheduleEntry) -> str:
        """Return a string that changes when an entry is moved to other times of the day or the year. An interval has no
        such times, so it goes on counting from its last run even if its length changes."""
        schedule = entry.schedule
        if isinstance(schedule, crontab):
            fields = schedule.minute, schedule.hour, schedule.day_of_month, schedule.month_of_year, schedule.day_of_week
            times = " ".join(
                "*" if len(field) == size else ",".join(map(str, sorted(field)))
                for field, size in zip(fields, (60, 24, 31, 12, 7), strict=True)
            )
            return f"{times} {self.app.conf.timezone or 'UTC'}"
        return repr(schedule) if isinstance(schedule, solar) else ""

    # -- sending ------------------------------------------------------------------------------------------------------

    def _send(self, due: list[tuple[ScheduleEntry, int]]) -> None:
        """Send the runs that are due. Each is first *claimed*: recorded in the dict, on the condition that its entry's
        record still has the given revision. Only one beat's claim can succeed, so no run is sent twice.

        If no broker can be reached, this beat resigns, and stands by for a while.
        """
        # Use a new connection, because an idle one may be broken. Of several brokers, each gets one attempt, beginning
        # with the one that was used last.
        with self.connection as connection:
            try:
                connection.ensure_connection(max_retries=max(len(connection.alt) - 1, 0))
                producer = self.Producer(connection, auto_declare=False)
            except Exception as error:  # noqa: BLE001 -- each transport has its own errors
                self._log_outage("beat can't reach the broker, so due tasks wait, and another beat may try: %r", error)
                self._resign()
                self._broker_backoff_until = time.monotonic() + LIFETIME * self._ttl
                return
            self._send_failed = False
            with _shutdown_delayed():
                self._send_claimed(producer)
            for entry, revision in due:
                # After a failure, check the broker again before another run is claimed.
                if self._send_failed:
                    return
                self._elect()  # only to renew the sender's key: the claims prevent duplicates
                with _shutdown_delayed():
                    record = self._record(entry, entry.default_now(), entry.total_run_count + 1)
                    self._claim = entry, record
                    self._dict().set_if(self._key(entry), record, revision=revision)
                    self._send_claimed(producer)

    def _send_claimed(self, producer: Any) -> None:
        """Send the run that this beat has tried to claim, if the record shows that claim."""
        if self._claim is not None:
            entry, record = self._claim
            is_claimed = self._dict().get(self._key(entry), linearizable=True) == record
            self._claim = None
            if is_claimed:
                self.apply_entry(entry, producer=producer)

    @override
    def apply_async(self, entry: ScheduleEntry, producer: Any = None, advance: bool = True, **kwargs: Any) -> Any:
        try:
            return super().apply_async(entry, producer, advance, **kwargs)
        except Exception:  # `apply_entry` logs it
            self._send_failed = True  # check the broker again before another run is claimed
            raise


def _last_run(record: _Record, now: datetime) -> datetime:
    """Return the time of an entry's last run. A time that was replaced for being in the future counts again
    once it has passed, because this beat's clock may have been behind."""
    last = datetime.fromisoformat(record["last_run_at"])
    replaced = datetime.fromisoformat(record.get("replaced", record["last_run_at"]))
    return replaced if last.timestamp() < replaced.timestamp() <= now.timestamp() else last


def _settings_of(app: Celery) -> tuple[dict[str, Any], str, float]:
    """Return the arguments that open the dict, the prefix and the ttl."""
    setting = _setting_as_mapping(app)
    with _blaming_the_setting():
        given = dict(setting)
        location = given.pop("path", None)
        arguments = HiddenArguments(with_files(settings_of(location, given, ("prefix", "ttl"))))
        url_shows_credentials = is_url(location) and (urlsplit(location).netloc or has_credentials_in_query(location))
        archive = str(given.get("archive")) if app.conf.get("beat_replidict") else ""  # the broker masks its own
        if url_shows_credentials or without_credentials(archive) != archive:
            raise ImproperlyConfigured(
                "`celery report` would show the credentials in beat_replidict. Give secret_file= or token_file=, or "
                'use a dict such as {"path": URL, "secret": ...}. Let the driver of an archive find its credentials in '
                "the environment"
            )
    prefix = arguments.pop("prefix", f"{PREFIX}{app.main or 'default'}/")
    ttl = arguments.pop("ttl", 10.0)
    if not isinstance(prefix, str):
        raise ImproperlyConfigured(f'beat_replidict["prefix"] is {prefix!r}: it must be a str')
    is_number = isinstance(ttl, int | float) and not isinstance(ttl, bool)
    if not (is_number and 1 <= ttl <= 3600):
        raise ImproperlyConfigured(f'beat_replidict["ttl"] is {ttl!r}: it must be a number of seconds from 1 to 3600')
    _check_arguments(arguments, prefix)
    return arguments, prefix, ttl


def _setting_as_mapping(app: Celery) -> Mapping[str, Any]:
    """Return `beat_replidict`, or its default, with at least `path` or `connect`."""
    setting = app.conf.get("beat_replidict")
    if setting is None:
        setting = _setting_from_urls(app)
    if is_url(setting):
        return {"path": setting}
    if isinstance(setting, Mapping) and (setting.get("path") or setting.get("connect")):
        return setting
    raise ImproperlyConfigured(
        'the setting beat_replidict must be a dict with "path" and the other arguments of ReplicatedDict, such as '
        '{"path": "beat", "address": ..., "peers": [...], "secret": ...}, or with "connect" '
        "and the addresses of a cluster, or a URL such as replidict://?connect=HOST:PORT,HOST:PORT"
    )


def _check_arguments(arguments: dict[str, Any], prefix: str) -> None:
    """Check the arguments before the dict is opened. Later, Celery would log the error as a long traceback."""
    without_path = {name: value for name, value in arguments.items() if name != "path"}
    with _blaming_the_setting():
        completed(arguments.get("path"), without_path, [prefix])
    finds_members = any(arguments.get(name) is not None for name in ("peers", "discover", "join"))
    if arguments.get("address") and not finds_members:
        raise ImproperlyConfigured(
            'beat_replidict has an "address", but no "peers", "discover" or "join". Each beat would be a cluster of '
            'its own, and would send every task. List all beats in "peers". For a single beat, give "peers": []'
        )


def _setting_from_urls(app: Celery) -> dict[str, Any] | None:
    """Return the default of `beat_replidict`: the dict of the broker, or else that of the result backend."""
    url = app.conf.broker_write_url
    options = app.conf.broker_transport_options
    if not is_url(url):
        url = app.conf.result_backend
        options = app.conf.result_backend_transport_options
    if not is_url(url):
        return None
    with _blaming_the_setting():
        setting = settings_of(url, {}, URL_SETTINGS)
    setting.pop("max_bytes", None)
    name = app.main or "default"
    if name == "results":  # the result backend has that prefix, and its keys may be evicted
        name = "beat/results"
    return setting | {"prefix": f"{prefix_of(setting, (options or {}).get('global_keyprefix'))}{name}/"}


@contextmanager
def _blaming_the_setting() -> Iterator[None]:
    """Report a wrong argument of the dict as a mistake in `beat_replidict`."""
    try:
        yield
    except (TypeError, ValueError) as error:
        raise ImproperlyConfigured(f"beat_replidict: {error}") from None


@contextmanager
def _shutdown_delayed() -> Iterator[None]:
    """Delay the handlers of SIGTERM and SIGINT until the block ends, but for no longer than `SHUTDOWN_WAIT`. A second
    signal is handled at once."""
    in_main_thread = threading.current_thread() is threading.main_thread()  # no other thread runs handlers
    numbers = (signal.SIGTERM, signal.SIGINT) if in_main_thread else ()
    installed = {int(number): signal.getsignal(number) for number in numbers}
    handlers = {number: handler for number, handler in installed.items() if callable(handler)}
    delayed: list[tuple[int, threading.Timer]] = []

    def restore_and_handle(frame: FrameType | None = None) -> None:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        if delayed:
            number, timer = delayed.pop()
            timer.cancel()
            handlers[number](number, frame)

    def delay(number: int, frame: FrameType | None) -> None:
        if delayed:
            restore_and_handle(frame)
        else:
            timer = threading.Timer(SHUTDOWN_WAIT, signal_self, (number,))
            delayed.append((number, timer))
            timer.start()

    try:
        for number in handlers:
            signal.signal(number, delay)
        yield
    finally:
        restore_and_handle()
