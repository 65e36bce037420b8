"""When a connected program leaves its node: a table of situations, which `test_node_judge` plays.

Each situation lists what changes at which second, and at which seconds the program leaves, and why. The program pings
twice a second. After a move it is connected at once, to a node in the same condition.
"""

# ruff: noqa: C408

from dataclasses import dataclass
from math import inf

SILENT = "silent"
NO_LEADER = "no leader"
BEHIND = "fallen behind"
OVERDUE = "overdue"

LARGE = 1_000_000


@dataclass
class Conditions:
    """The state of the program, its node and the line between them. By default, all is well."""

    is_paused: bool = False  # the program doesn't run
    has_other: bool = True  # it knows another node
    delay: float = 0.0  # how long the answer to a ping takes, if the ping is sent now
    is_streaming: bool = False  # other messages keep arriving
    has_leader: bool = True
    term: int = 1
    age: float = 0.0  # of the node's copy
    leader_age: float = 0.0  # how long the leader waits for its majority
    confirms: bool = True  # the node reaches each read index
    is_loading: bool = False  # the node is sending the whole state
    write: tuple[float, int] | None = None  # when the oldest write in flight was made, and its size
    upload: str = "delivered"  # that write is "moving", "stuck", or "delivered" to the next machine
    download: tuple[str, int] | None = None  # a name for the message that is arriving, and its size
    scan: str | None = None  # a name for the scan whose parts are arriving


@dataclass
class Situation:
    """What happens in the first `seconds`, and the verdicts."""

    name: str
    changes: dict[float, dict]
    leaves: dict[float, str]
    seconds: float = 12


NO_ANSWERS = dict(delay=inf, is_streaming=True)
STALE = dict(age=5.0, confirms=False)
PAUSE = dict(is_paused=True)
RESUME = dict(is_paused=False)

# fmt: off
SITUATIONS = [
    Situation("all is well", {}, {}),

    # Silence
    Situation("the node is silent", {5: dict(delay=inf)}, {6.625: SILENT, 8.75: SILENT, 10.875: SILENT}),
    Situation("the only node is silent", {5: dict(delay=inf, has_other=False)}, {6.625: SILENT}, 8),
    Situation("it is silent for a second", {5: dict(delay=inf), 6: dict(delay=0)}, {}),

    # No leader
    Situation("an election takes a second", {5: dict(has_leader=False), 6: dict(has_leader=True, term=2)}, {}),
    Situation(
        "no node has a leader",
        {5: dict(has_leader=False)},
        dict.fromkeys([6.625, 7.25, 7.875, 8.5, 9.125, 9.875, 10.75], NO_LEADER), 11,
    ),
    Situation("the only node has no leader", {5: dict(has_leader=False, has_other=False)}, {}),
    Situation(
        "a stale node finds its leader for a moment",
        {5: dict(has_leader=False, **STALE), 6: dict(has_leader=True), 6.5: dict(has_leader=False)},
        {6.625: NO_LEADER}, 7,
    ),

    # Lag
    Situation("every node is behind", {5: STALE}, dict.fromkeys([7.625, 12.75, 21.875, 39, 56.125], BEHIND), 60),
    Situation("the only node is behind", {5: dict(has_other=False, **STALE)}, {}),
    Situation("heartbeats are rare, but the node is current", {0: dict(age=1.5, leader_age=1.0)}, {}),
    Situation("the whole state is arriving", {5: dict(is_loading=True, is_streaming=True, **STALE)}, {}),
    Situation(
        "a node is behind soon after another",
        {5: STALE, 8: dict(age=0), 15: STALE},
        {7.625: BEHIND, 19.75: BEHIND}, 20,
    ),
    Situation(
        "a node is behind long after another",
        {5: STALE, 8: dict(age=0), 25: STALE},
        {7.625: BEHIND, 27.75: BEHIND}, 30,
    ),
    Situation(
        "a node is behind under the next leader",
        {5: STALE, 8: dict(age=0, term=2), 15: STALE},
        {7.625: BEHIND, 17.75: BEHIND}, 20,
    ),

    # Late answers
    Situation("answers take 2.5 s", {5: dict(delay=2.5, is_streaming=True)}, {}),
    Situation(
        "no node answers pings, but bytes arrive",
        {5: NO_ANSWERS},
        dict.fromkeys([8, 14.5, 27, 51.5, 100], OVERDUE), 105,
    ),
    Situation("the only node answers no pings", {5: dict(has_other=False, **NO_ANSWERS)}, {}),
    Situation(
        "a link is slow soon after another",
        {5: NO_ANSWERS, 8: dict(delay=0), 15: NO_ANSWERS},
        {8: OVERDUE, 21: OVERDUE}, 22,
    ),
    Situation(
        "a link is slow long after another",
        {5: NO_ANSWERS, 8: dict(delay=0), 25: NO_ANSWERS},
        {8: OVERDUE, 28: OVERDUE}, 30,
    ),
    Situation(
        "a link is slow under the next leader",
        {5: NO_ANSWERS, 8: dict(delay=0), 9: dict(term=2), 15: NO_ANSWERS},
        {8: OVERDUE, 18: OVERDUE}, 20,
    ),
    Situation(
        "the tolerance is reset despite rare heartbeats",
        {0: dict(age=1.5, leader_age=1.0), 5: NO_ANSWERS, 8: dict(delay=0), 25: NO_ANSWERS},
        {8: OVERDUE, 28: OVERDUE}, 30,
    ),
    Situation(
        "an election interrupts the wait for an answer",
        {5: NO_ANSWERS, 7: dict(has_leader=False), 8: dict(has_leader=True)},
        {8.5: OVERDUE},
    ),
    Situation(
        "a link is slow after a node was behind",
        {5: STALE, 8: dict(age=0), 10: NO_ANSWERS},
        {7.625: BEHIND, 13.125: OVERDUE}, 17,
    ),
    Situation(
        "a link is slow after every node was behind for a minute",
        {5: STALE, 57: dict(age=0), 60: NO_ANSWERS},
        dict.fromkeys([7.625, 12.75, 21.875, 39, 56.125], BEHIND) | {63.125: OVERDUE}, 65,
    ),
    Situation(
        "a node is behind after a link was slow",
        {5: NO_ANSWERS, 8: dict(delay=0), 10: STALE},
        {8: OVERDUE, 12.625: BEHIND}, 15,
    ),

    # Late writes
    Situation("a write waits, but the links are fast", {5: dict(write=(5, 100))}, {}),
    Situation("a write waits behind the node's slow link", {5: dict(write=(5, 100), age=2.0)}, {8: OVERDUE}),
    Situation("a write waits, and so does the leader", {5: dict(write=(5, 100), age=2.0, leader_age=1.0)}, {}),
    Situation("a write waits on a node of release 0.6", {5: dict(write=(5, 100), age=2.0, leader_age=inf)}, {}),

    # Large transfers
    Situation("a large upload advances", {5: dict(delay=inf, write=(5, LARGE), upload="moving")}, {}),
    Situation("a large upload is stuck", {5: dict(write=(5, LARGE), upload="stuck", **NO_ANSWERS)}, {8: OVERDUE}),
    Situation("a proxy holds a large upload", {5: dict(write=(5, 100_000), **NO_ANSWERS)}, {17.5: OVERDUE}, 20),
    Situation("a large download advances", {5: dict(download=("a", LARGE), **NO_ANSWERS)}, {}),
    Situation(
        "a large download stalls",
        {5: dict(download=("a", LARGE), **NO_ANSWERS), 9: dict(is_streaming=False)},
        {10.875: SILENT},
    ),
    Situation(
        "large values arrive, one each second",
        {5: NO_ANSWERS} | {at: dict(download=(str(at), LARGE)) for at in range(6, 12)},
        {8: OVERDUE},
    ),
    # The program can't tell such a message from a single value, so it leaves later than in the row above.
    Situation(
        "several of them share a message, which takes 2.5 s",
        {5: NO_ANSWERS, 5.5: dict(download=("a", LARGE)), 8: dict(download=None)},
        {10.5: OVERDUE},
    ),
    Situation("a long scan advances", {5: dict(scan="a", **NO_ANSWERS)}, {}),
    Situation(
        "short scans follow each other",
        {5: NO_ANSWERS} | {at: dict(scan=str(at)) for at in range(6, 12)},
        {9.875: OVERDUE},
    ),

    # Pauses of the program
    Situation("a pause", {5: PAUSE, 65: RESUME}, {}, 70),
    Situation("a pause while the node is silent", {5: dict(delay=inf), 5.5: PAUSE, 65: RESUME}, {65.75: SILENT}, 67),
    Situation(
        "a pause while there is no leader",
        {5: dict(has_leader=False), 5.5: PAUSE, 65: RESUME},
        {65.75: NO_LEADER}, 66.25,
    ),
    Situation("a pause while the node is behind", {5: STALE, 6: PAUSE, 65: RESUME}, {66.125: BEHIND}, 68),
    Situation("a pause while an answer is on its way", {5: dict(delay=1), 5.5: PAUSE, 65: RESUME}, {}, 70),
    Situation("a pause while an answer is late", {5: NO_ANSWERS, 6: PAUSE, 65: RESUME}, {66.625: OVERDUE}, 70),
    Situation(
        "a write from before a pause becomes the oldest",
        {4: dict(write=(4, 100)), 5: PAUSE, 65: RESUME, 65.5: dict(write=(4.5, 100), age=2.0)},
        {67.125: OVERDUE}, 70,
    ),
    Situation(
        "the program runs only every other second, and gets no answers",
        {5: NO_ANSWERS} | {at + 0.125: PAUSE for at in range(6, 30, 2)} | dict.fromkeys(range(8, 32, 2), RESUME),
        {14: OVERDUE}, 20,
    ),
]
# fmt: on
