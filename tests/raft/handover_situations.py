"""When a leader hands over: a table of situations, which `test_handover` plays.

Each situation lists what changes at which second, and at which seconds the leader begins a transfer, to whom, and why.
The leader has the followers "a" and "b". Each transfer fails, so the table also shows when the leader tries again.
"""

# ruff: noqa: C408

from dataclasses import dataclass
from typing import NamedTuple

DISK = "its disk takes"
GIL = "keep the GIL"
TIE_BREAKER = "leader_priority=0"
PRIORITY = "higher leader_priority"
REACH = "reaches more members"
LINKS = "links to the other members are slow"

MIB = 2**20


class Commit(NamedTuple):
    seconds: float
    size: int = 100
    entries: int = 1


class Follower(NamedTuple):
    priority: int = 1
    delay: float = 0.001
    links: int = 2
    just_started: bool = False


EQUAL = Follower()


@dataclass
class Conditions:
    """The state of the leader and of the followers that it may choose. By default, all are equally fast."""

    commits: tuple[Commit, ...] = (Commit(0.001),)  # the leader makes four per second, and goes through these in turn
    gil_wait: float = 0.0
    priority: int = 1
    a: Follower | None = EQUAL
    b: Follower | None = EQUAL
    better_linked: tuple[str, ...] = ()  # the followers that have passed a trial of their links


@dataclass
class Situation:
    """What happens in the first `seconds`, and the verdicts."""

    name: str
    changes: dict[float, dict]
    transfers: dict[float, tuple[str, str]]
    seconds: float = 12


def commits(*each):
    return dict(commits=each)


FAST = Commit(0.001)
SLOW = Commit(0.05)
BUSY = dict(gil_wait=0.005)
BATCH = Commit(0.012, MIB, 4)
"""It is slow only because of its size."""
STARTED = Follower(delay=0, just_started=True)
ALL_SLOW = dict(a=Follower(delay=0.05), b=Follower(delay=0.05), **commits(SLOW))

# fmt: off
SITUATIONS = [
    Situation("all are equally fast", {}, {}),

    # The disk
    Situation("the disk is slow", {2: commits(SLOW)}, {5.75: ("a", DISK), 15.75: ("a", DISK)}, 20),
    Situation("it is a little slower than the others", {2: commits(Commit(0.006))}, {}),
    Situation("all disks are slow", {2: dict(a=Follower(delay=0.04), b=Follower(delay=0.04), **commits(SLOW))}, {}),
    Situation("it is slow for two seconds", {2: commits(SLOW), 4: commits(FAST)}, {}),
    Situation("the writes end after two slow seconds", {2: commits(SLOW), 4: commits()}, {}),
    Situation("it is fast when the writes resume", {2: commits(SLOW), 4: commits(), 8: commits(FAST)}, {}),
    Situation(
        "it is still slow when they resume",
        {2: commits(SLOW), 4: commits(), 8: commits(SLOW)},
        {8: ("a", DISK)},
    ),
    Situation("one commit in three is slow", {2: commits(SLOW, FAST, FAST)}, {}),
    Situation("two commits in three are slow", {2: commits(SLOW, SLOW, FAST)}, {6.25: ("a", DISK)}),

    # A follower that has just started
    Situation("it has not measured its disk", {0: ALL_SLOW, 2: dict(a=STARTED)}, {}),
    Situation("one of its first commits was fast", {0: ALL_SLOW, 2: dict(a=STARTED._replace(delay=0.02))}, {}),
    Situation("its disk proves to be fast", {0: ALL_SLOW, 2: dict(a=STARTED), 6: dict(a=EQUAL)}, {9: ("a", DISK)}),
    Situation("it proves too fast for its clock", {0: ALL_SLOW, 2: dict(a=Follower(delay=0))}, {5: ("a", DISK)}),
    Situation("the other one is known to be fast", {2: dict(a=STARTED, **commits(SLOW))}, {5.75: ("b", DISK)}),
    Situation("it is preferred", {0: ALL_SLOW, 2: dict(a=STARTED._replace(priority=2))}, {5: ("a", PRIORITY)}),
    Situation("it is preferred, but slow already", {2: dict(a=STARTED._replace(priority=2, delay=0.05))}, {}),
    Situation(
        "the other one is preferred",
        {0: ALL_SLOW, 2: dict(a=STARTED, b=Follower(priority=2, delay=0.05))},
        {5: ("b", PRIORITY)},
    ),
    Situation("the leader's program computes", {2: dict(a=STARTED, b=None, **BUSY)}, {5: ("a", GIL)}),

    # A leader that has just started, and has made two commits
    Situation("the others have the same disk", {0: ALL_SLOW, 0.5: commits()}, {}),
    Situation("its program computes", {0: commits(SLOW), 0.5: commits(), 2: dict(a=STARTED, **BUSY)}, {5: ("a", GIL)}),
    Situation("the others are faster", {0: commits(SLOW), 0.5: commits()}, {}),
    Situation(
        "a preferred follower has the same disk",
        {0: ALL_SLOW, 0.5: commits(), 2: dict(a=STARTED, b=Follower(priority=2, delay=0.05))},
        {5: ("b", PRIORITY)},
    ),
    Situation("it has a slower one", {0.5: commits(), 2: dict(a=None, b=Follower(priority=2, delay=0.05))}, {}),
    Situation(
        "it has a slower one, and only the leader's first commit was slow",
        {0: ALL_SLOW, 0.25: commits(FAST), 0.5: commits(), 2: dict(b=Follower(priority=2, delay=0.05))},
        {},
    ),

    # Large commits
    Situation("an overloaded leader commits several writes at once", {2: commits(BATCH)}, {}),
    Situation("now and then, it commits a single write", {2: commits(BATCH, BATCH, Commit(0.012))}, {}),
    Situation("every other commit is a single write", {2: commits(BATCH, Commit(0.012))}, {}),
    Situation(
        "small commits stay slow after the overload",
        {2: commits(BATCH), 7: commits(Commit(0.012))},
        {8.5: ("a", DISK)},
    ),
    Situation("its commits are slow even for their size", {2: commits(Commit(0.1, MIB, 4))}, {5.75: ("a", DISK)}),
    Situation("each commit is one large write", {2: commits(Commit(0.012, MIB, 1))}, {5.75: ("a", DISK)}),
    Situation("each commit has many small writes", {2: commits(Commit(0.012, 10_000, 100))}, {5.75: ("a", DISK)}),
    Situation("large commits take half of its time", {2: commits(Commit(0.125, 10 * MIB, 50))}, {}, 20),
    Situation("large commits take nearly all of its time", {2: commits(Commit(0.24, 10 * MIB, 50))}, {6: ("a", DISK)}),

    # The GIL
    Situation("a thread computes", {2: BUSY}, {5: ("a", GIL)}),
    Situation("a thread computes, and nobody writes", {2: BUSY | commits()}, {5: ("a", GIL)}),
    Situation("a thread computes for two seconds", {2: BUSY, 4: dict(gil_wait=0)}, {}),
    Situation("a thread computes, which delays the commits", {2: BUSY | commits(Commit(0.011))}, {5: ("a", GIL)}),
    Situation("a thread computes, but the disk is worse", {2: BUSY | commits(SLOW)}, {5: ("a", DISK)}),

    # The successor
    Situation(
        "the leader is slow, and one follower is faster",
        {2: dict(b=Follower(delay=0), **BUSY)},
        {5: ("b", GIL)},
    ),
    Situation("the leader is slow, and nobody may be chosen", {2: dict(a=None, b=None, **BUSY)}, {}),
    Situation("the leader is slow beside a tie-breaker", {2: dict(a=Follower(priority=0), b=None, **BUSY)}, {}),
    Situation("a follower has a higher priority", {2: dict(b=Follower(priority=2))}, {5: ("b", PRIORITY)}),
    Situation("that follower is slow", {2: dict(b=Follower(priority=2, delay=0.05))}, {}),
    Situation("a new reason has to last as well", {2: dict(b=Follower(priority=2)), 4: BUSY}, {7: ("b", GIL)}),
    Situation(
        "the leader is a tie-breaker",
        {2: dict(priority=0, a=Follower(delay=0.3), b=None)},
        {2: ("a", TIE_BREAKER), 12: ("a", TIE_BREAKER)}, 15,
    ),
    Situation("all are tie-breakers", {2: dict(priority=0, a=Follower(priority=0), b=Follower(priority=0))}, {}),

    # Links
    Situation("a follower reaches more members", {2: dict(b=Follower(links=3))}, {5: ("b", REACH)}),
    Situation("only a tie-breaker does", {2: dict(b=Follower(priority=0, links=3))}, {5: ("b", REACH)}),
    Situation("it does for two seconds", {2: dict(b=Follower(priority=0, links=3)), 4: dict(b=None)}, {}),
    Situation(
        "it does, and the leader is a tie-breaker, too",
        {2: dict(priority=0, b=Follower(priority=0, links=3))},
        {2: ("a", TIE_BREAKER)},
    ),
    Situation(
        "a follower has much faster links",
        {2: dict(better_linked=("b",))},
        {2: ("b", LINKS), 12: ("b", LINKS)}, 15,
    ),
    Situation("that follower may not be chosen", {2: dict(better_linked=("b",), b=None)}, {}),
    Situation("that follower is a tie-breaker", {2: dict(better_linked=("b",), b=Follower(priority=0))}, {}),
]
# fmt: on
