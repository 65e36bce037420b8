"""Notices when the memory of a connected process may have been restored from a snapshot.

A snapshot can be restored several times, as with Lambda's SnapStart or a cloned virtual machine. The processes that
result are *twins*: they have the same session and leases, and the cluster can't tell them apart. So after anything that
may have been a restore, a process uses a new session and new leases. The time between two such events is an *era*.

Rules:

1. A new era begins when a connection is lost or made, and after a gap in the wall clock. The monotonic clock may stand
   still while the process is saved. Most eras begin without a restore, so a new one must cost little.
2. New writes never use a session from an earlier era (see `local_copy.proposals`), and new locks never use a lease from
   an earlier era (see `local_copy.leases`).
3. Ids come from the system's randomness, because twins also have the same counters and seeds.
"""

from collections.abc import Callable

GAP = 3.0
"""A difference of this many seconds between two readings of the wall clock is a gap."""


class Eras:
    """The eras of one process. Any thread may use it."""

    def __init__(self, wall_clock: Callable[[], float]) -> None:
        self._wall_clock = wall_clock
        self._read_at = wall_clock()
        self._era = object()

    def current(self) -> object:
        """Return an object that stands for the present era. Call this at least every second while connected."""
        now = self._wall_clock()
        if abs(now - self._read_at) >= GAP:
            self.begin()
        self._read_at = now  # last, so that no other thread misses the gap
        return self._era

    def begin(self) -> None:
        """Begin a new era."""
        self._era = object()
