"""A call costs what it touches, however much else the dict holds. These tests count lines of Python, not time."""

import inspect
import linecache
import re
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import cache
from itertools import product
from pathlib import Path

import pytest

import replidict
from replidict import ReplicatedDict, Transaction
from replidict.fsm.key_map import KeyMap
from tests.support import every_call
from tests.support.clusters import STEADY, cluster, leader_of, opener_for
from tests.support.every_call import USES, administration, background_work, run_without_loop

pytestmark = pytest.mark.slow

MUST_GROW = {
    "_sync(d).queues()": "It lists every queue.",
    "await do(d.quotas())": "It lists every quota.",
    "await do(d.set_quota(name(n), 10**6, evict=True))": "It adds up all evicting quotas, for its warning.",
}

MANAGING = {"add_peer", "backup", "on_stop", "remove_peer", "restore", "revert", "transfer_leadership"}

PACKAGE = re.escape(str(Path(replidict.__file__).parent))
COUNTED = re.compile(
    rf"{PACKAGE}.(api|calls|fsm(?!.key_runs)|local_copy.(key_ranges|usage|watch_history)"
    r"|node.serving.(chunks|\w*feed|pending_queries))"
)
"""The code that handles keys. The work of the rest, such as heartbeats, depends on the time that a call takes.
`KeyRuns` makes one binary search for each 4,000 keys, which would count because a test makes its runs much shorter."""

is_counted = cache(COUNTED.match)

NOISE = 500
"""By how many lines the work of a call may differ for other reasons. Anything that it scans has more elements."""

WRITES_AT = frozenset(range(1, 1000, 200))
"""After how many of a statement's own lines another thread writes. That is often enough to spoil every retry."""


class Work:
    """Counts the lines that all threads run, for each line of the test's program. A copy of the dict counts as one line
    for each key."""

    def __init__(self):
        self._lines = Counter()
        self._statement = None
        self._programs = set()
        self._follower = None
        self._own_lines = 0
        self._caller = None
        self.write = None
        """If set, this interrupts the caller at `WRITES_AT`. Its work is not counted."""

    def trace(self, frame, event, argument):
        if self._caller is None:
            return None
        if frame.f_code is KeyMap._copy.__code__:
            self._lines[self._statement] += len(frame.f_locals["self"].items)
        if frame.f_code in self._programs:
            return self._next_statement
        return self._count if is_counted(frame.f_code.co_filename) else None

    def _next_statement(self, frame, event, argument):
        if event in ("line", "return"):
            if self._follower is not None:
                self._follower.barrier()
            self._own_lines = 0
            self._statement = linecache.getline(frame.f_code.co_filename, frame.f_lineno).strip()
            if frame.f_code is background_work.__code__:  # its threads do their work during any of its statements
                self._statement = "background work"
        return self._next_statement

    def _count(self, frame, event, argument):
        self._lines[self._statement] += 1
        if self.write is not None and threading.get_ident() == self._caller:
            self._own_lines += 1
            if self._own_lines in WRITES_AT:
                caller = self._caller
                self._caller = None
                self.write()
                self._caller = caller
        return self._count

    def of(self, programs, d, follower, n):
        """Run each program a few times. Return the work of each statement in each run."""
        self._programs = {program.__code__ for program in programs}
        self._follower = follower
        rounds = []
        for number in range(n, n + 3):
            self._lines = Counter()
            self._caller = threading.get_ident()
            sys.settrace(self.trace)
            try:
                for program in programs:
                    run_without_loop(program(d, number))
            finally:
                sys.settrace(None)
                self._caller = None
            rounds.append(self._lines)
        return {statement: [lines[statement] for lines in rounds] for statement in rounds[0] if statement}


@pytest.fixture
def work(monkeypatch):
    monkeypatch.setattr("replidict.fsm.key_runs.RUN", 100)  # fewer keys than this are scanned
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


@pytest.mark.exhaustive
def test_other_keys_watches_queues_and_quotas_cost_a_call_nothing(tmp_path, work):
    """With ten times as many unrelated keys, watches, queues and quotas, a call runs no more lines of Python, whether
    in the caller, in its node or on a follower. Only the statements in `MUST_GROW` are exceptions."""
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


# Each of the following programs takes a dict or a transaction. Its sub-dict "large/" grows, and the others don't.


async def single_keys(m, n):
    key = f"large/new {n}"
    m.versioned(f"small/{n}/0")
    m["large/1"], m.get(f"absent/{n}"), n in m
    m[key] = n
    m.set(key, n, ttl=600)
    m.increment(key)
    m.setdefault(key, n)
    del m[key]
    m.update({key: n})
    m.pop(key)
    m.set_many({key: n}, ttl=600)
    m.delete_many([key])
    m.add(key, [n])
    m.get_many([key, f"absent/{n}"])
    with m.edit(key) as numbers:
        numbers.append(n)
    m.transform(key, tuple)
    m.expire(key, 600)
    m.ttl(key)
    m.delete(key)


async def pages(m, n):
    m.scan("large/", after=f"large/{n}", limit=3)
    m.sub("large/", type=int).scan(after=f"{n}", limit=3, reverse=True)


async def a_small_sub_dict(m, n):
    small = m.sub(f"small/{n}/")
    small.scan()
    len(small)
    list(small), list(reversed(small.keys())), list(small.values()), list(small.items())
    small.popitem()
    small.clear()


async def one_of_many(m, n):
    large = m.sub("large/")
    typed = m.sub("large/", type=int)
    large.update({f"new {n}": n, f"newer {n}": n})
    len(large)
    len(typed)
    large.popitem()
    typed.popitem()
    next(iter(large))
    next(reversed(large.items()))
    next(iter(typed.values()))


async def the_whole_dict(m, n):
    m[f"new {n}"] = n
    len(m)
    bool(m)


async def the_last_key(m, n):
    m[f"last {n}"] = n
    m.popitem()


async def only_outside_transactions(d, n):
    small = d.sub(f"small/{n}/")
    d.get_many([f"small/{n}/{number}" for number in range(SMALL)])
    small.snapshot(), small.copy()
    d.stream("log/").append(n)
    d.stream("log/").read(limit=SMALL)
    len(d.stream("log/"))
    d.queue("jobs/").scan(limit=SMALL)
    len(d.queue("jobs/"))
    d.transact(lambda t: t.set("count", len(t.scan(f"small/{n}/"))))
    d.usage(f"small/{n}/")


SMALL = 20
SIZES = 250, 1250
"""Both are above `MANY_KEYS`, and differ by more than `NOISE`."""

PARTS = [single_keys, pages, a_small_sub_dict, one_of_many]


def fill(d, size):
    """Replace the dict's content with `size` keys under "large/", and six small sub-dicts."""
    d.clear()
    d.update({f"large/{number}": number for number in range(size)})
    d.update({f"small/{n}/{number}": number for n in range(6) for number in range(SMALL)})


def work_outside(work, d, size, scene):
    """Return the work of each statement when the programs are called on the dict itself."""
    log = d.stream("log/")
    jobs = d.queue("jobs/")
    d.transact(lambda t: [(log.append(number, t), jobs.put(number, t)) for number in range(size)])
    d.scan(limit=1)
    if scene == "after own writes":
        d.update({f"large/own {number}": 0 for number in range(size)})
    return work.of([only_outside_transactions, *PARTS, the_whole_dict, the_last_key], d, None, 0)


def work_inside(work, d, size, scene):
    """Return the work of each statement when the programs are called on a transaction that has read many keys."""
    with d.transaction() as t:
        for number in range(size // 5):
            t.get(f"large/{number}"), list(t.sub(f"absent/{number}/"))
            if scene == "after own writes":
                t.update({f"large/{number}": 0, f"large/own {number}": 0, f"own/{number}": 0})
                del t[f"own/{number}"]
        found = work.of(PARTS, t, None, 0)
        if scene != "beside a writer":  # no write is unrelated to the whole dict
            found |= work.of([the_whole_dict], t, None, 0)
            found |= work.of([the_last_key], t, None, 0)
            found |= {f"in a copy: {each}": lines for each, lines in work.of(PARTS, t, None, 3).items()}
    return found


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("kind", "work_in", "scene"),
    [
        *product(["own"], [work_outside, work_inside], ["idle", "beside a writer", "after own writes"]),
        ("connected", work_inside, "beside a writer"),
        ("connected-none", work_inside, "after own writes"),
    ],
)
def test_a_call_costs_no_more_than_its_job(tmp_path, work, kind, work_in, scene):
    """The work of a call doesn't grow with the size of the dict, or with what the caller has read or written before.
    The exceptions are in docs/guides/performance.md, and in the docstrings of `scan` and `Transaction`."""
    with cluster(tmp_path, 1, options=OPTIONS, timeout=60) as [node], ExitStack() as stack:
        d = node if kind == "own" else stack.enter_context(opener_for(node, tmp_path, kind, timeout=60)())
        if scene == "beside a writer":
            pool = stack.enter_context(ThreadPoolExecutor(1))
            # Another thread writes in the middle of each measured statement.
            work.write = lambda: pool.submit(d.increment, "unrelated").result()
        # Count the lines of Python that each statement runs, in a small dict and in a large one.
        figures = []
        for size in SIZES:
            fill(d, size)
            figures.append(work_in(work, d, size, scene))
    assert not (found := grown(*figures)), found


def test_every_public_method_is_measured():
    """The programs that this file measures call every public method of the dict and of a transaction, except for the
    methods that manage the node or the cluster."""
    source = inspect.getsource(every_call) + Path(__file__).read_text()
    in_transactions = "".join(map(inspect.getsource, PARTS))
    for kind, calls in (ReplicatedDict, source), (Transaction, in_transactions):
        methods = {name for name, _ in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")}
        assert {name for name in methods if f".{name}(" not in calls} <= MANAGING


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("kind", ["own", "connected-none"])
def test_an_update_costs_each_watch_only_its_own_changes(tmp_path, work, kind):
    """With four times as many watches and changes, delivering them is four times the work, not sixteen."""
    with cluster(tmp_path, 1, options=OPTIONS, timeout=60) as [node], ExitStack() as stack:
        d = node if kind == "own" else stack.enter_context(opener_for(node, tmp_path, kind, timeout=60)())

        def work_with(count):
            # Count the lines of Python that it takes to deliver one change to each of `count` watches.
            async def deliver(d, n):
                d.update({f"{count}/{number}/key": n for number in range(count)})
                assert all(watch.next(60) for watch in watches)

            watches = [stack.enter_context(d.watch(prefix=f"{count}/{number}/")) for number in range(count)]
            return sum(map(min, work.of([deliver], d, node, 0).values()))

        assert work_with(480) < 6 * work_with(120)
