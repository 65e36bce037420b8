"""Finds out which absent keys were written or deleted after some revision. No state shows that, because a deleted key
leaves no trace. An undo needs it, or it would bring back a key that somebody has revoked since the mistake.

Rules:

1. The changes come from archives, and those after their end from a watch. An archive that lags is waited for.
2. If changes from before the undo are missing, that is a gap. The changes after it still count.
3. If changes during the undo are lost, a warning says so.
4. An expiry is no change: it is the effect of the write that has set the ttl.
5. Deleting a key that is absent is no change either, so only an archive's log shows it. It may be a revocation, or a
   repetition of the mistake. So an uploaded archive must catch up with the start of the undo, or that is a gap, too.
"""

from collections.abc import Callable, Hashable, Set
from contextlib import closing
from typing import Protocol

from replidict.calls.answers import ask_query
from replidict.errors import HistoryLost, ReadTimeout
from replidict.fsm import commands as cmd
from replidict.fsm.outcomes import KeyChange, place_of
from replidict.fsm.queues import JobRecord, key_of
from replidict.fsm.values.equality import canonical_key
from replidict.local_copy.calls import deletes_in
from replidict.local_copy.waiting import ANSWER_TIME, Steps, Waiter
from replidict.local_copy.watch_history import Interest
from replidict.messages.queries import NOTHING_BUT_ORDER
from replidict.runtime.cancellation import give_up_if_cancelled
from replidict.runtime.logging_thread import Logger

logger = Logger(__name__)

ARCHIVE_WAIT = 25.0
"""How long to wait for an archive that lags, in seconds. By default, that is enough for two uploads."""

ARCHIVE_POLL = 0.5
"""How often to look whether an archive has grown, in seconds."""

STATUS_AGE = 1.5
"""How old the status of a connected program may be, in seconds. Its node reports once a second."""

WATCH_POLL = 0.005
"""How often to look whether a watch has caught up, in seconds. Changes to other keys don't wake it."""


class Archives(Protocol):
    """See `storage.archive.changes.LaterWrites`."""

    is_lagging: bool
    has_read_member: bool

    def read(self, present: int) -> int:
        """Report changes, and return the revision up to which none is missing."""


type OpenArchives = Callable[
    [Set[Hashable], Callable[[KeyChange], None], Callable[[cmd.Operation, int], None]], Archives
]
"""Is called with the keys in question, and with the functions to which changes and operations are reported."""


class Deletions:
    """What some operations were meant to delete, whether or not it existed."""

    def __init__(self, keys: Set[Hashable]) -> None:
        """`keys` are the canonical keys in question."""
        self._wanted = keys
        self._keys: set[Hashable] = set()
        self._prefixes: dict[int, set[str]] = {}  # by length
        self._job_names: set[tuple[str, str | None]] = set()  # each with the prefix of its queue
        self._has_cleared = False

    def add(self, operation: cmd.Operation) -> None:
        """Record what an operation deletes."""
        for part in deletes_in(operation):
            match part:
                case cmd.Delete(key) | cmd.Remove(key) | cmd.Take(key) if key is not None:
                    self._add_key(canonical_key(key))
                case cmd.CancelJob(prefix, number) | cmd.RemoveJob(prefix, int(number)):
                    self._add_key(key_of(prefix, number))
                case cmd.RemoveJob(prefix, str(name)):
                    self._job_names.add((prefix, name))
                case cmd.DeletePrefix(prefix) | cmd.DestroyEntries(prefix):
                    self._prefixes.setdefault(len(prefix), set()).add(prefix)
                case cmd.Clear():
                    self._has_cleared = True

    def _add_key(self, key: Hashable) -> None:
        if key in self._wanted:
            self._keys.add(key)

    def include(self, key: Hashable, job: JobRecord | None) -> bool:
        """Whether a canonical key, with its job if it had one, would have been deleted."""
        if self._has_cleared or key in self._keys or (job is not None and (job.prefix, job.unique) in self._job_names):
            return True
        return type(key) is str and any(key[:length] in prefixes for length, prefixes in self._prefixes.items())


class Rewrites:
    """Follows the changes to some keys under a prefix, after the revision `after`."""

    def __init__(self, prefix: str, after: int, open_archives: OpenArchives) -> None:
        self._interest = Interest(prefix=prefix or None)
        self._after = after
        self._open_archives = open_archives
        self._position = after  # the revision up to which the changes were looked for
        self.keys: set[Hashable] = set()
        """The canonical keys to follow."""
        self.written: dict[Hashable, int] = {}
        """The keys that were written or deleted, each with the revision of its first known change."""
        self.deletions = Deletions(self.keys)
        """The deletes that the archives have, including those that have found nothing."""

    def read_up_to(self, waiter: Waiter, revision: int, seconds: float) -> Steps[int | None]:
        """Record the changes up to a revision that the dict has reached, from archives or else from the node's memory.
        If some are in neither, return the revision after which that gap begins."""
        gap = yield from self._read_archives(waiter, revision)
        # `_read_from_node` returns an error if the node has lost some of the changes after the archives' end.
        if self._position < revision and (yield from self._read_from_node(waiter, seconds)):
            if gap is None and self._position < revision:
                gap = self._position
            yield from self._read_after_gap(waiter, revision, seconds)
        return gap

    def _read_archives(self, waiter: Waiter, revision: int) -> Steps[int | None]:
        """Read the archives, and wait for one that lags. If it doesn't catch up, return the revision of its end."""
        archives = self._open_archives(self.keys, self._record_change, self._record_operation)
        began = waiter.copy.clock()
        while True:
            waited = waiter.copy.clock() - began
            # The delete of a missing key has no revision, so only the lag shows whether it has been uploaded.
            is_uploaded = (waiter.copy.status().archive_lag or 0) + STATUS_AGE <= waited
            self._position = archives.read(revision)
            has_caught_up = self._position >= revision and (archives.has_read_member or is_uploaded)
            if has_caught_up or not archives.is_lagging:
                return None
            if waited >= ARCHIVE_WAIT:
                return self._position
            yield from _pause(waiter, ARCHIVE_POLL)

    def _read_after_gap(self, waiter: Waiter, revision: int, seconds: float) -> Steps[None]:
        """Skip the changes that the node has dropped, and record the later ones up to `revision`. A busy node keeps
        dropping changes, so each attempt skips a larger `margin` of revisions."""
        margin = 0
        while self._position < revision and (lost := (yield from self._read_from_node(waiter, seconds))):
            self._position = min(max(lost.oldest, self._position) + margin, revision)
            margin = 2 * margin + 1

    def catch_up(self, waiter: Waiter, seconds: float) -> Steps[None]:
        """Record the changes since the last call. If they are lost, warn, and stop following the keys."""
        if self.keys and (yield from self._read_from_node(waiter, seconds)):  # it returns an error if they are lost
            self.keys.clear()
            logger.warning(
                "revert can't follow the writes after revision %d, which came during the call: if a key was created "
                "and deleted again since then, it comes back. To keep more changes, raise Options(history_entries=...)",
                self._position,
            )

    def _record_change(self, change: KeyChange) -> None:
        if change.revision > self._after and change.kind != "expire" and (key := place_of(change)) in self.keys:
            self.written[key] = min(change.revision, self.written.get(key, change.revision))

    def _record_operation(self, operation: cmd.Operation, revision_before: int) -> None:
        if revision_before >= self._after:
            self.deletions.add(operation)

    def _read_from_node(self, waiter: Waiter, seconds: float) -> Steps[HistoryLost | None]:
        """Read the changes up to the present from the node's memory. Returns the error if it no longer has them all."""
        copy = waiter.copy
        try:
            with closing(copy.cursor(self._interest, waiter.wake, self._position)) as cursor:
                present = (yield from ask_query(waiter, NOTHING_BUT_ORDER, seconds, linearizable=True)).revision
                deadline = copy.clock() + max(seconds, ANSWER_TIME)
                while self._position < present:
                    if (found := cursor.read()) is not None:
                        for change in found.changes:
                            self._record_change(change)
                        cursor.passed(found)
                    elif cursor.revision < present:
                        if copy.clock() >= deadline:
                            raise ReadTimeout(
                                f"the node has not sent the changes after revision {cursor.revision} within "
                                f"{seconds:.3g} s: revert again, with a longer timeout"
                            )
                        yield from _pause(waiter, WATCH_POLL)
                    self._position = cursor.revision
        except HistoryLost as error:
            return error
        return None


def _pause(waiter: Waiter, seconds: float) -> Steps[None]:
    """Wait for all of this time, even if a wake-up is left over from a watch."""
    give_up_if_cancelled()
    end = waiter.copy.clock() + seconds
    while (yield max(end - waiter.copy.clock(), 0.0)) and waiter.copy.clock() < end:
        pass
