"""A call costs what it touches, however much else the dict holds. These tests count lines of Python, not time."""

from __future__ import annotations

import linecache
import re
import sys
import threading
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

import replidict
from replidict import ReplicatedDict
from tests.support.clusters import STEADY, cluster, leader_of, opener_for
from tests.support.every_call import USES, Order, administration, background_work, blocking

pytestmark = pytest.mark.slow

MUST_GROW = {
    "_sync(d).queues()": "It lists every queue.",
    "await do(d.quotas())": "It lists every quota.",
    "await do(d.set_quota(name(n), 10**6, evict=True))": "It adds up all evicting quotas, for its warning.",
}

PACKAGE = re.escape(str(Path(replidict.__file__).parent))
COUNTED = re.compile(
    rf"{PACKAGE}.(api|calls|fsm(?!.key_runs)|local_copy.(key_ranges|usage|watch_history)"
    r"|node.serving.(chunks|\w*feed|pending_queries))"
)
"""The code that handles keys. The work of the rest, such as heartbeats, depends on the time that a call takes.
`KeyRuns` makes one binary search for each 4,000 keys, which would count because a test makes its runs much shorter."""

NOISE = 500
"""By how many lines the work of a call may differ for other reasons. Anything that it scans has more elements."""


class Work:
    """Counts the lines that all threads run, for each line of the test's program."""

    def __init__(self):
        self._lines = Counter()
        self._statement = None
        self._programs = set()
        self._wait_for_follower = None

    def trace(self, frame, event, argument):
        if self._wait_for_follower is None:
            return None
        if frame.f_code in self._programs:
            return self._next_statement
        return self._count if COUNTED.match(frame.f_code.co_filename) else None

    def _next_statement(self, frame, event, argument):
        if event in ("line", "return"):
            self._wait_for_follower()
            self._statement = linecache.getline(frame.f_code.co_filename, frame.f_lineno).strip()
            if frame.f_code is background_work.__code__:  # its threads do their work during any of its statements
                self._statement = "background work"
        return self._next_statement

    def _count(self, frame, event, argument):
        self._lines[self._statement] += 1
        return self._count

    def of(self, programs, d, follower, n):
        """Run each program a few times. Return the work of each statement in each run."""
        self._programs = {program.__code__ for program in programs}
        rounds = []
        for number in range(n, n + 3):
            self._lines = Counter()
            self._wait_for_follower = follower.barrier
            sys.settrace(self.trace)
            try:
                for program in programs:
                    blocking(program(d, number))
            finally:
                sys.settrace(None)
                self._wait_for_follower = None
            rounds.append(self._lines)
        return {statement: [lines[statement] for lines in rounds] for statement in rounds[0] if statement}


@pytest.fixture
def work():
    work = Work()
    threading.settrace(work.trace)
    yield work
    threading.settrace(None)


def grown(before, after):
    """Return the statements whose work has grown in every run, with both figures. A first run may fill an index."""
    pairs = {each: (max(before[each][1:]), min(after[each])) for each in before.keys() & after.keys()}
    return {each: (old, new) for each, (old, new) in pairs.items() if new > 1.2 * old + NOISE}


def add_others(d, watchers, stack, numbers):
    """For each number, add a queue, a quota, ten keys, and a watch in each of the `watchers`."""
    d.update({f"other/{number}/{each}": 0 for number in numbers for each in range(10)})
    d.transact(lambda t: [d.queue(f"queue/{number}/").put(0, t) for number in numbers])
    for number in numbers:
        d.set_quota(f"other/{number}/", 10**6)
        for watcher in watchers:
            stack.enter_context(watcher.watch(prefix=f"other/{number}/"))


OPTIONS = replace(STEADY, durability="process", scrub_bytes_per_second=0)


def test_other_keys_watches_queues_and_quotas_cost_a_call_nothing(tmp_path, work, monkeypatch):
    """That holds in the caller, with or without a copy, in its node, and on a follower."""
    monkeypatch.setattr("replidict.fsm.key_runs.RUN", 100)  # fewer keys than this are scanned
    with cluster(tmp_path, 2, options=OPTIONS, timeout=60) as nodes, ExitStack() as stack:
        leader = leader_of(nodes)
        [follower] = [node for node in nodes if node is not leader]
        connected = stack.enter_context(opener_for(leader, tmp_path, "connected-none", timeout=60)())
        callers = {"embedded": leader, "connected": connected}
        programs = [*USES, administration]
        add_others(leader, [*nodes, connected], stack, range(70))
        before = {kind: work.of(programs, d, follower, 0) for kind, d in callers.items()}
        add_others(leader, [*nodes, connected], stack, range(70, 700))
        found = {kind: grown(before[kind], work.of(programs, d, follower, 10)) for kind, d in callers.items()}
        assert set().union(*found.values()) == set(MUST_GROW), found


async def one_of_many(d, n):
    todo = d.sub("todo/")
    orders = d.sub("todo/", type=Order)
    todo[f"new {n}"] = {"number": n}
    todo.popitem()
    todo.pop(next(iter(todo)))
    next(reversed(todo.items()))
    next(iter(orders.values()))
    len(todo)
    d.stream("log/").append(n)
    len(d.stream("log/"))


def test_one_item_of_a_large_sub_dict_or_stream_costs_no_more_than_one_of_a_small(tmp_path, work):
    """So taking all items one by one takes linear time."""
    with ReplicatedDict(tmp_path, options=OPTIONS, timeout=60) as d:

        def work_after_adding(numbers):
            d.update({f"todo/{number}": {"number": number} for number in numbers})
            d.transact(lambda t: [d.stream("log/").append(number, t) for number in numbers])
            return work.of([one_of_many], d, d, numbers.start)

        assert grown(work_after_adding(range(300)), work_after_adding(range(300, 3000))) == {}


@pytest.mark.parametrize("kind", ["own", "connected-none"])
def test_an_update_costs_each_watch_only_its_own_changes(tmp_path, work, kind):
    """With four times as many watches and changes, delivering them is four times the work, not sixteen."""
    with cluster(tmp_path, 1, options=OPTIONS, timeout=60) as [node], ExitStack() as stack:
        d = node if kind == "own" else stack.enter_context(opener_for(node, tmp_path, kind, timeout=60)())

        def work_with(count):
            async def deliver(d, n):
                d.update({f"{count}/{number}/key": n for number in range(count)})
                assert all(watch.next(60) for watch in watches)

            watches = [stack.enter_context(d.watch(prefix=f"{count}/{number}/")) for number in range(count)]
            return sum(map(min, work.of([deliver], d, node, 0).values()))

        assert work_with(480) < 6 * work_with(120)
