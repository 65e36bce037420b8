"""The chaos test of locks: its checker finds errors, and a short run on real processes finds none."""

from pathlib import Path

import pytest

from tests.chaos import locks
from tests.chaos.check_locks import Hold, Succession, Wait, check_fences, check_holders

pytestmark = pytest.mark.slow


def hold(token: int, granted: float, *passed: float, pid: int = 1, released: float | None = None) -> Hold:
    """A hold of the lock "x": its token, when it was granted, and the times at which its checks passed."""
    return Hold("x", token, pid, granted - 0.5, granted, list(passed), released)


def test_two_holders_are_found() -> None:
    """Two holders whose successful checks overlap are found, even with another holder between them. So are tokens that
    are reused or out of order."""
    # `hold` takes a token, the time of its grant, and the times of its successful checks. The result lists errors.
    assert check_holders([hold(1, 1.0, 1.1, 1.9), hold(2, 2.0, 2.1), hold(3, 2.5, 2.6)]) == []
    assert check_holders([hold(1, 1.0), hold(2, 0.9, 2.1)]) == [], "no check passed"
    assert check_holders([hold(1, 1.0, 2.05), hold(2, 2.0, 2.1)])
    assert check_holders([hold(1, 1.0, 5.0), hold(2, 0.5), hold(3, 2.0, 2.1)])
    assert check_holders([hold(1, 1.0, 5.0), hold(2, 6.0, 6.1), hold(3, 4.0, 4.1)])
    assert check_holders([hold(2, 1.0, 1.1), hold(1, 2.0, 2.1)]), "a later one has a smaller token"
    assert check_holders([hold(1, 1.0, 1.1), hold(1, 2.0, 2.1, pid=2)]), "a token comes twice"


def test_a_write_of_an_earlier_holder_is_found() -> None:
    """The checker finds a fenced write whose token is smaller than that of an earlier write under the same lock."""
    assert check_fences({1: ("x", 1), 2: ("x", 3), 3: ("y", 2), 4: ("x", 3)}) == []
    assert check_fences({1: ("x", 1), 3: ("x", 2), 2: ("x", 3)})


def test_a_lock_that_a_dead_holder_keeps_is_found() -> None:
    """After a holder's death, a waiting process must get the lock in time, unless there is another fault meanwhile."""
    # Process 7 holds the lock and dies at time 10. Process 8 has waited since time 5, and gets it only at 14.5.
    dead = hold(1, 1.0, 9.9, pid=7)
    then = hold(2, 14.5, 14.6, pid=8)
    waits = [Wait("x", 8, 5.0, 14.5)]

    # `after_death` takes the time of each death and the ttl. It returns the hand-over times and the errors.
    assert Succession([dead, then], waits, []).after_death({7: 10.0}, 2.0)[1]
    assert Succession([dead], [Wait("x", 8, 5.0, 20.0)], []).after_death({7: 10.0}, 2.0)[1]
    assert Succession([dead, hold(2, 13.0, pid=8)], waits, []).after_death({7: 10.0}, 2.0) == ([3.0], [])
    assert Succession([dead, then], [], []).after_death({7: 10.0}, 2.0)[1] == [], "nobody waited"
    assert Succession([dead, then], waits, []).after_death({}, 2.0) == ([], [])

    # A fault is its start, its end and the affected processes. Only a second fault excuses the delay.
    kill = (10.0, 11.0, frozenset([7]))
    other = (12.0, 13.0, frozenset([9]))
    assert Succession([dead, then], waits, [kill]).after_death({7: 10.0}, 2.0)[1]
    assert Succession([dead, then], waits, [kill, other]).after_death({7: 10.0}, 2.0)[1] == []


def test_hand_overs_are_timed() -> None:
    """A hand-over lasts from the release until a process that was waiting has the lock, if there was no fault."""
    # The first holder releases at time 2.0. The second is granted the lock at 2.25, half a second after it asked.
    first = hold(1, 1.0, 1.1, released=2.0)
    second = hold(2, 2.25, 2.3)
    assert Succession([first, second], [], []).after_release() == [0.25]

    # The last argument lists the faults: their start, their end and the affected processes.
    assert Succession([first, second], [], [(1.5, 1.6, frozenset([9]))]).after_release() == []
    assert Succession([first, hold(2, 3.0)], [], []).after_release() == [], "it did not wait yet"


def test_a_short_run(tmp_path: Path) -> None:
    """The leader is killed, and another process is paused for longer than the ttl. No lock ever has two holders, no
    write of a former holder is accepted, and no lock or lease remains (guarantee: Safe expiry and locks)."""
    plan = ["kill the leader", "pause one"]
    summary = locks.run(tmp_path, seconds=0, seed=1, plan=plan, ttl=1.0, late_allowed=True)
    assert summary["violations"] == []
    assert summary["locks acquired"] > 5 and summary["fenced writes"] > 10
