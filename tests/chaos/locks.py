"""Locks: threads on every node compete for three locks while nodes are killed, paused for longer than the ttl, and cut
off.

Each holder checks its lock repeatedly, and each time also writes with its fence, whatever the check says. These are
violations: the checks of two holders pass at the same time; a fenced write follows one of a later holder; a holder
dies, and the next in line doesn't get the lock within the ttl plus two seconds; a lock, a waiter or a lease remains at
the end. The summary says how long it takes from a release until the next in line has the lock.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any

from replidict import LockLost, ReplicatedDict
from replidict.api.locks import Lock
from tests.chaos.account import distribution
from tests.chaos.check_locks import Hold, Succession, Wait, check_fences, check_holders
from tests.chaos.faults import CUTS
from tests.chaos.run import ChaosTest
from tests.chaos.work import Work
from tests.support.clusters import wait_until
from tests.support.processes import Process

NAMES = ("red", "green", "blue")
TTL = 2.0
THREADS = 2  # threads that compete for the locks, in each process
STEP = 0.01  # seconds between two checks by a holder
FENCED = "fenced "
FAULTS = ("kill one", "kill the leader", "pause one", "pause the leader", *CUTS)

# -- in the process of a node ---------------------------------------------------------------------------------------


def begin(work: Work, ttl: float) -> None:
    """Start a watch of the fenced writes, and threads that compete for the locks."""
    work.start(Work.follow, "fenced", work.d.watch(prefix=FENCED), watcher=True)
    work.start(hold_locks, ttl, threads=THREADS)


def hold_locks(work: Work, ttl: float) -> None:
    for _ in work.rounds(0.01):
        lock = work.d.lock(work.rng.choice(NAMES), ttl=ttl)
        token = work.call("acquire", {"lock": lock.name}, acquire, lock, 4 * ttl).value
        if token is not None:
            hold(work, lock, token, work.rng.choice((0.0, 0.02, 0.05, ttl / 2, ttl)))
            work.call("release", {"lock": lock.name, "token": token}, lock.release)


def acquire(lock: Lock, seconds: float) -> int | None:
    """Acquire the lock. Returns its token, or None after a timeout."""
    held = lock.held if lock.acquire(timeout=seconds) else None
    return None if held is None else held.token


def hold(work: Work, lock: Lock, token: int, seconds: float) -> None:
    """For `seconds`, repeatedly check the lock and write with its fence."""
    end = time.monotonic() + seconds
    held = lock.held
    last = False
    assert held is not None
    while not last:
        last = time.monotonic() >= end or work.stopping.is_set()  # so a holder that was paused writes once more
        before = time.monotonic()
        try:
            held.check()
        except LockLost:
            work.note("lost", lock=lock.name, token=token)
        else:
            work.note("checked", lock=lock.name, token=token, at=before)
        what = {"lock": lock.name, "token": token}
        result = work.call("write", what, work.d.set, FENCED + lock.name, token, fence=held, timeout=2)
        if result.error == LockLost.__name__:
            break
        time.sleep(STEP)


def left(d: ReplicatedDict[Any, Any]) -> list[str]:
    """List the locks, waiters and leases in this node's copy."""
    found = [f"{info.name} is held by {info.holder}, with {info.waiters} waiters" for info in d.locks()]
    status = d.status()
    found += [f"{status.waiting} wait"] if status.waiting else []
    return found + ([f"{status.leases} leases are open"] if status.leases else [])


# -- the chaos test -------------------------------------------------------------------------------------------------


def run(
    root: Path, *, seconds: float, seed: int, plan: Sequence[str] = (), ttl: float = TTL, late_allowed: bool = False
) -> dict[str, Any]:
    """Run the chaos test and return its summary. If `late_allowed`, a lock that is granted too late is no violation."""
    lasting = (ttl + 0.5,) if plan else (0.5, ttl + 0.5, 2 * ttl)
    with ChaosTest(__name__, root, seed, lasting, ttl=ttl) as chaos:
        chaos.faults.inject(seconds, plan, FAULTS)
        chaos.finish()
        chaos.violations += ghosts(chaos.nodes, ttl)
    return chaos.summary(checked(chaos, ttl, late_allowed))


def ghosts(nodes: list[Process], ttl: float) -> list[str]:
    """Return the locks, waiters and leases that remain when no thread wants a lock any more. Leases of killed processes
    may last until their ttl ends."""
    found: list[str] = []

    def nothing() -> bool:
        found[:] = [f"{node.path.name}: {line}" for node in nodes for line in node.do("run", __name__, "left")]
        return not found

    with suppress(AssertionError):
        wait_until(nothing, "no lock is held and no lease is open", ttl + 10)
    return found


def checked(chaos: ChaosTest, ttl: float, late_allowed: bool) -> dict[str, Any]:
    """Add all violations to the chaos test, and return the figures for the summary."""
    noted = chaos.noted
    faults = chaos.faults
    holds = {
        (call.pid, call.value): Hold(call.what["lock"], call.value, call.pid, call.call, call.ret or inf)
        for call in noted.acknowledged("acquire")
        if call.value is not None
    }
    for note in noted.notes_of("checked"):
        holds[note.pid, note.what["token"]].passed.append(note.what["at"])
    for call in noted.acknowledged("release"):
        holds[call.pid, call.what["token"]].released = call.call
    changes = [note.what["change"] for note in noted.notes_of("change")]
    fenced = {at: (key, token) for at, kind, events in changes if kind == "changes" for _, key, token, _ in events}
    waits = [
        Wait(call.what["lock"], call.pid, call.call, call.ret or faults.deaths.get(call.pid, inf))
        for call in noted.of("acquire")
    ]
    succession = Succession(list(holds.values()), waits, faults.windows)
    after_death, late = succession.after_death(faults.deaths, ttl)
    chaos.violations += check_holders(holds.values()) + check_fences(fenced)
    chaos.violations += [] if late_allowed else late
    after_release = succession.after_release()
    return {
        "locks acquired": len(holds),
        "checks passed": sum(len(hold.passed) for hold in holds.values()),
        "checks that found the lock lost": len(noted.notes_of("lost")),
        "fenced writes": len(noted.acknowledged("write")),
        "fenced writes refused": sum(call.error == LockLost.__name__ for call in noted.of("write")),
        "release to the next in line": distribution(after_release),
        "of these above 20 ms": sum(each > 0.02 for each in after_release),
        "death of the holder to the next in line": distribution(after_death),
    }
