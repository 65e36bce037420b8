"""Keeps a node from founding an empty cluster while its archive has the data of a lost one.

Founders with `peers=` are not checked. One of them may start when the others have already uploaded, and it must be able
to, because they may need its vote. If the archive is another cluster's, their uploader refuses it.
"""

from __future__ import annotations

from math import inf

from replidict.errors import StorageError
from replidict.runtime.cancellation import give_up_if_cancelled
from replidict.runtime.threads import OWN_THREADS, CallInThread, clock
from replidict.storage.archive.parts import parts_of
from replidict.storage.archive.places import ArchivePlace

FRESH_FOR = 2.0  # how long a look at the archive counts, in seconds
PATIENCE = 30.0  # after how many seconds a look is begun again; this doubles while they hang
POLL_INTERVAL = 0.1


class FoundingGuard:
    """Looks at an archive in a thread, because it may hang."""

    def __init__(self, archive: ArchivePlace, advice: str) -> None:
        """`advice` says how to restore the archive."""
        self._advice = advice
        self._archive = archive
        self._look: CallInThread[str | None] | None = None
        self._began = -inf
        self._patience = PATIENCE
        self._objection = self._unreadable("it has not answered yet")
        self._until = -inf

    def _unreadable(self, why: object) -> str | None:
        return (
            f"the archive {self._archive} can't be read ({why}). Check that it can be reached. If it has the data of a "
            "lost cluster, get that back with `replidict restore`"
        )

    def _read(self) -> str | None:
        try:
            has_data = bool(parts_of(self._archive))
        except OSError as error:
            return self._unreadable(error)
        return f"the archive {self._archive} has data. {self._advice}" if has_data else None

    def _begin(self) -> CallInThread[str | None]:
        return CallInThread(self._read, f"{OWN_THREADS}look at the archive")

    def check(self, path: object, seconds: float) -> None:
        """Raise `StorageError` unless the archive turns out to be empty within `seconds`."""
        look = self._begin()
        deadline = clock() + seconds
        while not look.wait(POLL_INTERVAL) and clock() < deadline:
            give_up_if_cancelled()
        objection = look.result() if look.done() else self._unreadable(f"no answer within {seconds:g} s")
        look.join(POLL_INTERVAL)
        if objection is not None:
            raise StorageError(f"{path} is empty, and no new dict is begun there, because {objection}")

    def waiting_for(self) -> str | None:
        """Return what a founding has to wait for, or None if the archive was empty a moment ago. This never blocks."""
        if self._look is not None and clock() >= self._began + self._patience:  # it hangs, or its answer is old
            self._patience *= 1 if self._look.done() else 2
            self._look = None
        if self._look is not None and self._look.done():
            look = self._look
            self._look = None
            self._objection = look.result()
            self._until = clock() + FRESH_FOR
        if self._look is None and clock() >= self._until:
            self._objection = self._objection or self._unreadable("it has not answered yet")
            self._look = self._begin()
            self._began = clock()
        return self._objection and f"a cluster to join. It founds none, because {self._objection}"
