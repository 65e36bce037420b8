"""Checks that a lock has one holder at a time, that fences work, and that the next in line gets the lock in time.

Pure functions. All times are in seconds, by the same clock.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf

type Window = tuple[float, float, frozenset[int]]
"""The start and end of a fault, and the pids of the processes that it affected."""

AFTER_DEATH = 2.0  # if a holder dies, the next in line must have the lock within the ttl and this many seconds
ELECTION = 3.0  # seconds that each further fault may add, because of an election


@dataclass
class Hold:
    """An acquisition of a lock, and the holder's successful checks."""

    name: str
    token: int
    pid: int
    wanted: float
    granted: float
    """When `acquire` returned."""
    passed: list[float] = field(default_factory=list)
    """The time just before each check that passed."""
    released: float | None = None
    """The time just before a successful release."""

    @property
    def sure_until(self) -> float | None:
        """The last time at which the process certainly held the lock, or None if no check passed."""
        return max(self.passed, default=None)


@dataclass(frozen=True)
class Wait:
    """A request for a lock, whether or not it was granted."""

    name: str
    pid: int
    since: float
    until: float


def check_holders(holds: Iterable[Hold]) -> list[str]:
    """Check that the checks of two holders never pass at the same time, and that later holders have larger tokens."""
    wrong: list[str] = []
    by_name: defaultdict[str, list[Hold]] = defaultdict(list)
    tokens: dict[int, Hold] = {}
    for hold in holds:
        if (other := tokens.setdefault(hold.token, hold)) is not hold:
            wrong.append(f"{hold.name} and {other.name} were both granted with the token {hold.token}")
        if hold.sure_until is not None:
            by_name[hold.name].append(hold)
    for name, held in by_name.items():
        held.sort(key=lambda hold: hold.token)
        latest = held[0]
        for one, other in pairwise(held):
            latest = max(latest, one, key=lambda hold: hold.sure_until or 0.0)
            assert latest.sure_until is not None
            if other.granted <= latest.sure_until:
                wrong.append(
                    f"{name}: process {latest.pid} with the token {latest.token} had a check pass at "
                    f"{latest.sure_until:.6f}, and process {other.pid} with the token {other.token} acquired it at "
                    f"{other.granted:.6f}"
                )
    return wrong


def check_fences(writes: Mapping[int, tuple[str, int]]) -> list[str]:
    """Check that no fenced write follows one with a larger token. `writes` has the lock's name and the token by
    revision."""
    wrong = []
    largest = dict[str, int]()
    for revision in sorted(writes):
        name, token = writes[revision]
        if token < largest.get(name, 0):
            wrong.append(f"{name}: revision {revision} was written with the token {token}, after {largest[name]}")
        largest[name] = max(token, largest.get(name, 0))
    return wrong


class Succession:
    """The holders of each lock, in order."""

    def __init__(self, holds: Sequence[Hold], waits: Iterable[Wait], windows: Sequence[Window]) -> None:
        self._windows = windows
        self._waits: defaultdict[str, list[Wait]] = defaultdict(list)
        for wait in waits:
            self._waits[wait.name].append(wait)
        self._holds: defaultdict[str, list[Hold]] = defaultdict(list)
        for hold in sorted(holds, key=lambda hold: hold.token):
            self._holds[hold.name].append(hold)

    def _next(self) -> Iterable[tuple[Hold, Hold | None]]:
        for held in self._holds.values():
            yield from zip(held, [*held[1:], None], strict=True)

    def _waited(self, name: str, since: float, until: float) -> bool:
        """Whether some process waited for the lock during the whole time, and no fault affected it."""
        return any(
            wait.since < since and wait.until > until and not self._faults(since, until, wait.pid)
            for wait in self._waits[name]
        )

    def _faults(self, since: float, until: float, pid: int | None = None) -> int:
        """Return the number of faults during that time, of the process `pid` or of any."""
        return sum(begin < until and end > since and (pid is None or pid in pids) for begin, end, pids in self._windows)

    def after_release(self) -> list[float]:
        """Return the seconds from each release until the next holder, which was already waiting, had the lock.
        Handovers near a fault are left out."""
        return [
            then.granted - hold.released
            for hold, then in self._next()
            if hold.released is not None
            and then is not None
            and then.wanted < hold.released
            and not self._faults(hold.released - ELECTION, then.granted)
        ]

    def after_death(self, deaths: Mapping[int, float], ttl: float) -> tuple[list[float], list[str]]:
        """Return the seconds from each holder's death until the next holder had the lock, and a message for each time
        that this took too long although a process was waiting."""
        took = []
        wrong = []
        for hold, then in self._next():
            died = deaths.get(hold.pid)
            if died is None or hold.released is not None or (hold.sure_until or 0.0) < died - 1.0:
                continue
            limit = died + ttl + AFTER_DEATH
            limit += ELECTION * max(self._faults(died, limit) - 1, 0)
            granted = inf if then is None else then.granted
            if then is not None:
                took.append(granted - died)
            if granted > limit and self._waited(hold.name, died, limit):
                wrong.append(
                    f"{hold.name}: its holder, process {hold.pid}, died at {died:.3f}, and the next one acquired it "
                    f"{granted - died:.2f} s later, with a ttl of {ttl:g} s"
                )
        return took, wrong
