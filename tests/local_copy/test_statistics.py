"""A node's statistics for the last few minutes: writes, latencies and elections."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replidict import ReplicatedDict
from replidict.api.internals import disk_bytes_of, let_attach, recent_of
from replidict.local_copy.statistics import ELECTIONS, INTERVAL, INTERVALS, Statistics
from tests.support.clusters import cluster, open_member, steady_leader, wait_until, wire_of
from tests.support.internals import copy_of

pytestmark = pytest.mark.slow


class Clock:
    """A clock that the test sets."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@given(st.lists(st.tuples(st.floats(0, 3 * INTERVAL), st.integers(0, 5)), max_size=300))
def test_writes_are_counted_where_they_happened(steps: list[tuple[float, int]]) -> None:
    """Each write is counted once, in the interval in which it was applied. Writes older than five minutes are
    forgotten."""
    clock = Clock()
    statistics = Statistics(clock)
    revision = 0
    model: dict[int, int] = {}
    for passed, writes in steps:
        clock.now += passed
        revision += writes
        statistics.sample(revision, 1, "a:1")
        number = int(clock.now / INTERVAL)
        model[number] = model.get(number, 0) + writes
    current_interval = int(clock.now / INTERVAL)
    expected = {
        current_interval - number: writes
        for number, writes in model.items()
        if writes and current_interval - number < INTERVALS
    }
    assert {each.ago: each.writes for each in statistics.recent().counted if each.writes} == expected


@given(st.lists(st.floats(1e-5, 100), min_size=1, max_size=200))
def test_percentiles_are_right_to_five_percent(times: list[float]) -> None:
    """p50 and p99 differ from those of the sorted times by at most 5 %."""
    clock = Clock()
    statistics = Statistics(clock)
    for took in times:
        statistics.count(1, clock.now - took)
    (counted,) = statistics.recent().counted
    ordered = sorted(times)
    for share, found in ((0.5, counted.p50), (0.99, counted.p99)):
        exact = next(time for rank, time in enumerate(ordered, 1) if rank >= share * len(ordered))
        assert found == pytest.approx(exact, rel=0.05)


def test_skipped_revisions_are_not_counted_between_two_writes() -> None:
    """The changes in a snapshot don't count as writes, even if the same interval has writes before and after it."""
    statistics = Statistics(Clock())
    statistics.sample(1, 1, "a:1")
    statistics.begin_at(1000)
    statistics.sample(1001, 1, "a:1")
    assert [each.writes for each in statistics.recent().counted] == [2]


def test_intervals_before_the_start_are_not_covered() -> None:
    """The statistics say how many intervals they cover: only those since the node was started."""
    clock = Clock()
    statistics = Statistics(clock)
    assert statistics.recent().known == 1
    clock.now += 4 * INTERVAL
    assert statistics.recent().known == 5
    clock.now += 1000 * INTERVAL
    assert statistics.recent().known == INTERVALS


def test_elections_are_remembered_the_newest_first() -> None:
    """Each election is listed with its term, even if the same node wins again. A time without a leader is not
    listed, and finding the same leader again is no election."""
    clock = Clock()
    statistics = Statistics(clock)
    for term, leader in [(1, None), (1, "a:1"), (1, "a:1"), (1, None), (1, "a:1"), (2, "b:1"), (3, "b:1")]:
        clock.now += 1
        statistics.sample(0, term, leader)
    assert [(each.term, each.address, each.ago) for each in statistics.recent().elections] == [
        (3, "b:1", 0), (2, "b:1", 1), (1, "a:1", 5),
    ]  # fmt: skip
    for term in range(4, 100):
        statistics.sample(0, term, "c:1")
    assert len(statistics.recent().elections) == ELECTIONS


def writes(d: ReplicatedDict[Any, Any]) -> int:
    """Return how many writes the statistics of this dict have counted."""
    return sum(each.writes for each in recent_of(d).counted)


def test_a_node_counts_what_it_does(tmp_path: Path) -> None:
    """Each node counts all writes and knows who leads, but measures the latency only of its own writes."""
    with cluster(tmp_path) as nodes:
        leading = steady_leader(nodes)
        writing, other = (node for node in nodes if node is not leading)
        for number in range(20):
            writing["k"] = number
        other.barrier()
        for node in (writing, other):
            wait_until(lambda node=node: writes(node) == 20, "it has counted what it applied")  # type: ignore[misc]
            assert recent_of(node).elections[0].address == leading.status().address
        took = [each.p99 for each in recent_of(writing).counted if each.p99 is not None]
        assert took and all(0 < each < 60 for each in took)
        assert [each.p50 for each in recent_of(other).counted if each.p50 is not None] == []


def test_a_restart_is_no_write(tmp_path: Path) -> None:
    """When a node restarts, loading the data from its disk does not count as writes."""
    with ReplicatedDict[str, str](tmp_path / "d") as d:
        d.update({f"{number}": "x" * 1000 for number in range(100)})
        assert disk_bytes_of(d) > 100_000
    with ReplicatedDict[str, str](tmp_path / "d") as d:
        d.barrier()
        assert writes(d) == 0


def test_the_writes_that_were_missed_in_an_outage_are_not_counted(tmp_path: Path) -> None:
    """A node that was cut off doesn't take the writes that it has missed for new ones, and neither does a process that
    is attached to it. Both count again once they have caught up."""
    with cluster(tmp_path) as nodes:
        leading = steady_leader(nodes)
        node = next(each for each in nodes if each is not leading)
        let_attach(node)
        addresses = [str(each.status().address) for each in nodes]
        with open_member(tmp_path, addresses, addresses.index(str(node.status().address)), share=True) as attached:
            attached.barrier()
            wire_of(node).cut(node.status().peers)
            for number in range(1000):
                leading["k"] = number
            wait_until(lambda: copy_of(attached).lacks_leader_for(2 * INTERVAL), "the outage has lasted")
            wire_of(node).cut([])
            attached.barrier()
            new_writes = 0

            def both_count() -> bool:
                nonlocal new_writes
                leading["k"] = "new"
                new_writes += 1
                return writes(node) > 0 and writes(attached) > 0

            wait_until(both_count, "both count new writes")
            assert writes(node) <= new_writes and writes(attached) <= new_writes


def test_processes_that_share_a_node(tmp_path: Path) -> None:
    """The host and an attached process both see the writes of both, the latencies, the elections and the watches."""

    def sees_all(d: ReplicatedDict[str, int]) -> bool:
        timed = any(each.p50 for each in recent_of(d).counted)
        elections = [each.term for each in recent_of(d).elections]
        return (writes(d), timed, elections, d.status().watchers) == (1, True, [1], 1)

    with ReplicatedDict[str, int](tmp_path / "d") as d:
        let_attach(d)
        with ReplicatedDict[str, int](tmp_path / "d", share=True) as attached, attached.watch("k"):
            attached["k"] = 1
            for each in (d, attached):
                wait_until(partial(sees_all, each), "it has counted all of that")
        wait_until(lambda: d.status().watchers == 0, "the watch is gone")
