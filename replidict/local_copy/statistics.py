"""A node's statistics for the last few minutes, shown on the status page: writes, latencies and elections.

Rules:

1. Collecting the numbers costs a few comparisons for each step of the node, and one count for each batch of writes.
2. Only the node's thread changes the data. Readers copy it with single calls into C, so they need no lock.
"""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from math import frexp, ldexp

INTERVAL = 2.0
"""The length of one sampling interval, in seconds."""

INTERVALS = 150
"""How many intervals are remembered. Together, they cover five minutes."""

ELECTIONS = 8
"""How many elections are remembered."""

# The histogram of write latencies has this many buckets between one power of two and the next. This makes the
# percentiles accurate to 5 %.
_STEPS = 16


@dataclass(frozen=True)
class Counted:
    """What happened in one interval."""

    ago: int
    """How many intervals ago this was. 0 means the current interval."""

    writes: int
    """How many writes by any node changed the dict. They are counted when this node applies them, unless it is
    catching up after its start, or after an outage or a pause of more than a few seconds."""

    p50: float | None
    """The median latency of the writes made through this node, in seconds, or None if there were none."""

    p99: float | None
    """The 99th percentile of the same latencies."""


@dataclass(frozen=True)
class Election:
    """An election that this node noticed."""

    term: int
    address: str
    ago: float
    """How many seconds ago this node noticed it."""


@dataclass(frozen=True)
class Recent:
    """What happened on a node in the last few minutes."""

    interval: float
    """Length of an interval, in seconds."""

    intervals: int
    """How many intervals are remembered."""

    known: int
    """The number of intervals that the node has been running, at most `intervals`."""

    counted: tuple[Counted, ...]
    """The intervals in which something happened, oldest first."""

    elections: tuple[Election, ...]
    """The most recent elections, newest first."""


class _Interval:
    """One interval: how many writes changed the dict, and the number of this node's writes by duration."""

    __slots__ = ("histogram", "number", "writes")

    def __init__(self, number: int) -> None:
        self.number = number
        self.writes = 0
        self.histogram: dict[int, int] = {}


class Statistics:
    """Collects the statistics of one node."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._first = int(clock() / INTERVAL)
        self._reported = self._first - 1  # the last interval whose latencies were reported
        self._revision = 0
        self._term_and_leader: tuple[int, str | None] = (0, None)
        self._intervals: deque[_Interval] = deque(maxlen=INTERVALS)
        self._elections: deque[tuple[int, str, float]] = deque(maxlen=ELECTIONS)

    def begin_at(self, revision: int) -> None:
        """Go on from this revision, without counting the changes that have led to it."""
        self._revision = revision

    def sample(self, revision: int, term: int, leader: str | None) -> None:
        """Record the revision and the leader. This must be called at least once in each interval."""
        if revision != self._revision:
            self._current(self._clock()).writes += revision - self._revision  # each write raises the revision
            self._revision = revision
        if leader is not None and (term, leader) != self._term_and_leader:
            self._term_and_leader = (term, leader)
            self._elections.append((term, leader, self._clock()))

    def count(self, writes: int, since: float) -> None:
        """Record a batch of writes by this node's callers, once it has been answered. `since` is the time at which the
        first of these writes was queued."""
        now = self._clock()
        histogram = self._current(now).histogram
        # The bucket is logarithmic: latency == mantissa * 2 ** exponent, where 0.5 <= mantissa < 1.
        mantissa, exponent = frexp(now - since or 1e-6)
        bucket = _STEPS * exponent + int(2 * _STEPS * mantissa) - _STEPS
        histogram[bucket] = histogram.get(bucket, 0) + writes

    def times(self) -> dict[int, int]:
        """Return the number of writes by duration, for the intervals that have ended since the last call."""
        now = int(self._clock() / INTERVAL)
        ended = [each.histogram for each in self._intervals if self._reported < each.number < now]
        self._reported = now - 1
        return dict(sum(map(Counter, ended), Counter()))

    def add(self, times: dict[int, int]) -> None:
        """Add the writes of another process that uses this node. `times` is what `Statistics.times` returned there."""
        if times:
            histogram = self._current(self._clock()).histogram
            for bucket, writes in times.items():
                if abs(bucket) <= 64 * _STEPS and 0 < writes < 2**32:  # a token's holder may send anything
                    histogram[bucket] = histogram.get(bucket, 0) + writes

    def _current(self, now: float) -> _Interval:
        number = int(now / INTERVAL)
        if not self._intervals or self._intervals[-1].number != number:
            self._intervals.append(_Interval(number))
        return self._intervals[-1]

    def recent(self) -> Recent:
        """Return the number and latency of the writes in each interval of the last few minutes, and the latest
        elections. Thread-safe."""
        now = self._clock()
        current_number = int(now / INTERVAL)  # time is divided into numbered intervals
        counted = []
        for interval in self._intervals.copy():
            histogram = interval.histogram.copy()
            ago = max(current_number - interval.number, 0)
            if ago < INTERVALS:  # older intervals are not reported
                p50 = _percentile(histogram, 0.5)
                p99 = _percentile(histogram, 0.99)
                counted.append(Counted(ago, interval.writes, p50, p99))
        elections = [Election(term, address, max(now - at, 0.0)) for term, address, at in self._elections.copy()]
        intervals_known = min(current_number - self._first + 1, INTERVALS)
        return Recent(INTERVAL, INTERVALS, intervals_known, tuple(counted), tuple(reversed(elections)))


def _percentile(histogram: dict[int, int], quantile: float) -> float | None:
    """Return the latency at quantile `quantile` (from 0 to 1), or None if there were no writes."""
    writes_left = quantile * sum(histogram.values())
    for bucket in sorted(histogram):
        writes_left -= histogram[bucket]
        if writes_left <= 0:
            exponent, part = divmod(bucket, _STEPS)
            return ldexp((_STEPS + part + 0.5) / (2 * _STEPS), exponent)  # the middle of the bucket
    return None
