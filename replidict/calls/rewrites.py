"""Finds out which absent keys were written after some revision. No state shows that, because a deleted key leaves no
trace. An undo needs it, or it would bring back a key that somebody has created and revoked since the mistake.

Rules:

1. The changes come from a watch if the node still has them in memory. Otherwise archives are read, until a watch can
   take over. An archive that lags is waited for.
2. The changes up to the beginning of the undo must be known. If later ones are lost, a warning says so.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sized
from contextlib import closing
from typing import Protocol

from replidict.calls.answers import asking
from replidict.errors import HistoryLost, ReadTimeout
from replidict.fsm.outcomes import KeyChange
from replidict.local_copy.waiting import ANSWER_TIME, Steps, Waiter
from replidict.local_copy.watch_history import Interest, place_of
from replidict.messages.queries import NOTHING_BUT_ORDER
from replidict.runtime.cancellation import give_up_if_cancelled
from replidict.runtime.logging_thread import Logger

logger = Logger(__name__)

ARCHIVE_WAIT = 25.0
"""How long to wait for an archive that lags, in seconds. By default, that is enough for two uploads."""

ARCHIVE_POLL = 0.5
"""How often to look whether an archive has grown, in seconds."""

WATCH_POLL = 0.005
"""How often to look whether a watch has caught up, in seconds. Changes to other keys don't wake it."""


class Archives(Protocol):
    """See `storage.archive.changes.LaterWrites`."""

    @property
    def locations(self) -> Sized:
        """The archives that may have more to tell."""

    def read(self, after: int, last: int, report: Callable[[KeyChange], None]) -> int:
        """Report the changes since the revision `after`, and return the revision up to which none is missing."""


class Rewrites:
    """Follows the writes to some keys under a prefix, which were absent at the revision `after`."""

    def __init__(self, prefix: str, after: int, archives: Archives) -> None:
        self._interest = Interest(prefix=prefix or None)
        self._archives = archives
        self.keys: set[Hashable] = set()
        """The canonical keys to follow."""
        self.written: dict[Hashable, int] = {}
        """The keys that were written, each with the revision of its first write."""
        self.known_up_to = after
        """The revision up to which `written` is complete."""

    def read_up_to(self, waiter: Waiter, revision: int, seconds: float) -> Steps[None]:
        """Find the writes up to a revision that the dict has reached, or as many of them as are known (rule 1)."""
        deadline = None
        while self.known_up_to < revision and not (yield from self._watch(waiter, seconds)):
            if deadline is not None:  # the archives were read already, and that was not enough
                if not self._archives.locations or waiter.copy.clock() >= deadline:
                    return
                yield from _pause(waiter, ARCHIVE_POLL)
            self.known_up_to = self._archives.read(self.known_up_to, revision, self._note)
            if deadline is None:
                deadline = waiter.copy.clock() + ARCHIVE_WAIT

    def catch_up(self, waiter: Waiter, seconds: float) -> Steps[None]:
        """Find the writes since the last call. If they are lost, stop following the keys (rule 2)."""
        if self.keys and not (yield from self._watch(waiter, seconds)):
            self.keys.clear()
            logger.warning(
                "revert can't follow the writes after revision %d, which came during the call: if a key was created "
                "and deleted again since then, it comes back. To keep more changes, raise Options(history_entries=...)",
                self.known_up_to,
            )

    def _note(self, change: KeyChange) -> None:
        if change.kind == "set" and (key := place_of(change)) in self.keys:
            self.written.setdefault(key, change.revision)

    def _watch(self, waiter: Waiter, seconds: float) -> Steps[bool]:
        """Read the changes up to the present from the node's memory. Returns False if it no longer has them all."""
        copy = waiter.copy
        try:
            with closing(copy.cursor(self._interest, waiter.wake, self.known_up_to)) as cursor:
                present = (yield from asking(waiter, NOTHING_BUT_ORDER, seconds, linearizable=True)).revision
                deadline = copy.clock() + max(seconds, ANSWER_TIME)
                while self.known_up_to < present:
                    if (found := cursor.read()) is not None:
                        for change in found.changes:
                            self._note(change)
                        cursor.passed(found)
                    elif cursor.revision < present:
                        if copy.clock() >= deadline:
                            raise ReadTimeout(
                                f"the node has not sent the changes after revision {cursor.revision} within "
                                f"{seconds:.3g} s: revert again, with a longer timeout"
                            )
                        yield from _pause(waiter, WATCH_POLL)
                    self.known_up_to = cursor.revision
        except HistoryLost:
            return False
        return True


def _pause(waiter: Waiter, seconds: float) -> Steps[None]:
    """Wait for all of this time, even if a wake-up is left over from a watch."""
    give_up_if_cancelled()
    end = waiter.copy.clock() + seconds
    while (yield max(end - waiter.copy.clock(), 0.0)) and waiter.copy.clock() < end:
        pass
