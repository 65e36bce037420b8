"""After any random change, each lookup in an index gives what a scan with a filter gives at the same revision."""

import asyncio
import random
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from enum import Enum
from functools import partial
from itertools import count, product
from zoneinfo import ZoneInfo

import pytest

from replidict import Archive, ReplicatedDict
from replidict.testing import simulate
from replidict.testing.cluster import QUICK
from tests.support.aio import done
from tests.support.clusters import cluster, leader_of, opener_for, wait_until, wire_of
from tests.support.internals import copy_of
from tests.support.tiers import EFFORT
from tests.support.wire import SECRET

HISTORY = 40
"""How many changes the histories keep. One large update exceeds that."""


class State(Enum):
    """It has no order of its own, and neither its names nor its values are in the order of their definition."""

    NEW = 2
    DONE = 1


BERLIN = ZoneInfo("Europe/Berlin")
CLOCKS_GO_BACK = datetime(2026, 10, 25, 1, tzinfo=UTC)
TIMES = [
    (CLOCKS_GO_BACK + timedelta(minutes=minutes)).astimezone(zone)
    for minutes in range(-90, 91, 30)
    for zone in (BERLIN, BERLIN, UTC)
]
NESTED = [(state, (time, (is_new,))) for state, time, is_new in product(State, TIMES, [False, True])]


@dataclass
class Job:
    tenant: str | None
    created: int
    state: State
    due: int
    """The position of a time in `TIMES`."""


def a_key(rng):
    return f"{rng.randrange(3)}/{rng.randrange(8)}"


def a_job(rng):
    due = rng.randrange(len(TIMES))
    return Job(rng.choice(["a", "ab", "b", None]), rng.randrange(5), rng.choice([*State]), due)


def rank(result):
    """Return plain data that sorts as a result should."""
    if isinstance(result, tuple):
        return tuple(map(rank, result))
    if isinstance(result, State):
        return [*State].index(result)
    return result.timestamp() if isinstance(result, datetime) else result


class Model:
    """An index of either interface, and the scans to compare it with."""

    def __init__(self, view, function, results):
        self._view = view
        self._function = function
        self._results = results
        self._index = view.index(function)
        self.compared = 0

    async def compare(self, rng):
        """Make a random lookup of each kind. If the view changes meanwhile, as when a key expires, repeat that."""
        result = rng.choice(self._results)
        prefix = rng.choice([None, result[:1]]) if isinstance(result, str | tuple) else None
        bounds = {name: rng.choice(self._results) if rng.random() < 0.3 else None for name in ("start", "stop")}
        page = bounds | {"limit": rng.choice([None, None, 0, 3]), "reverse": rng.random() < 0.5}
        while True:
            revision = self._view.revision
            pairs = [*self._view.items()]
            found = await done(self._index.get(result))
            scanned = await done(self._index.scan(prefix=prefix, **page))
            if [*self._view.items()] == pairs and self._view.revision == revision:
                break
        # `repr` also tells 1 from True.
        assert repr([*found.items()]) == repr([pair for pair in pairs if self._function(pair[1]) == result])
        assert repr(scanned) == repr(self._page(pairs, prefix, **page))
        self.compared += bool(found)

    def _page(self, pairs, prefix, start, stop, limit, reverse):
        prefix, start, stop = map(rank, (prefix, start, stop))

        def is_wanted(result):
            if result is None or (prefix is not None and result[: len(prefix)] != prefix):
                return False
            return (start is None or start <= result) and (stop is None or result < stop)

        wanted = [pair for pair in pairs if is_wanted(rank(self._function(pair[1])))]
        wanted.sort(key=lambda pair: rank(self._function(pair[1])))
        return wanted[:: -1 if reverse else 1][:limit]


def models_of(d, has_all_keys=True):
    jobs = d.sub("jobs/", type=Job)
    models = [
        Model(jobs, lambda job: job.tenant, ["a", "ab", "b", "z", None]),
        Model(jobs, lambda job: job.state, [*State]),
        Model(jobs, lambda job: (job.tenant, job.created) if job.tenant else None, [("a", 1), ("ab", 2), ("b", 3)]),
        Model(jobs, lambda job: TIMES[job.due], TIMES),
        Model(jobs, lambda job: (job.state, (TIMES[job.due], (job.created > 2,))), NESTED),
        Model(d.sub("jobs/1/"), lambda job: job["created"], [0, 1.0, True, 4]),
    ]
    return [*models, Model(d, lambda value: value["created"], [0, 2])] if has_all_keys else models


class Changes:
    """The things that can happen to a dict. Each public method makes one, and yields whenever it is worth a lookup."""

    def __init__(self, nodes, rng, folder):
        """The reader uses the first node."""
        self._nodes = nodes
        self._writer = nodes[1]
        self._jobs = self._writer.sub("jobs/", type=Job)
        self._rng = rng
        self._backups = (folder / f"backup{number}" for number in count())

    def _store(self, **options):
        self._jobs.set(a_key(self._rng), a_job(self._rng), **options)

    def _store_many(self, number):
        self._jobs.update({a_key(self._rng): a_job(self._rng) for _ in range(number)})

    def set(self):
        self._store_many(8)
        yield
        self._store()
        yield

    def delete(self):
        self._jobs.delete_many([a_key(self._rng) for _ in range(3)])
        yield

    def clear(self):
        self._rng.choice([self._writer, self._jobs, self._jobs.sub("1/")]).clear()
        yield
        self._store_many(20)
        yield

    def other_keys(self):
        key = self._rng.choice([1, 1.0, True, None, (1, "a"), b"x", "jobs", "é\ud800"])
        self._writer.delete(key)
        self._writer[key] = {"created": self._rng.randrange(3)}
        yield

    def ttl(self):
        self._jobs.set("brief", a_job(self._rng), ttl=0.03)
        while "brief" in self._jobs:
            yield
        yield

    def lease(self):
        with self._writer.lease() as lease:
            self._store(lease=lease)
            yield
        yield

    def eviction(self):
        evicting = self._jobs.sub("evicting/")
        self._writer.set_quota("jobs/evicting/", 2000, evict=True)
        evicting["first"] = a_job(self._rng)
        while "first" in evicting:
            evicting[str(self._writer.revision)] = a_job(self._rng)
            yield
        self._writer.set_quota("jobs/evicting/", None)
        evicting.clear()

    def transaction(self):
        def move(t, source, target, default):
            t[target] = t.pop(source, default)

        key = a_key(self._rng)
        self._jobs.transact(move, key, self._rng.choice([key, a_key(self._rng)]), a_job(self._rng))
        yield

    def undo(self):
        backup = next(self._backups)
        self._writer.backup(backup)
        self._store_many(5)
        yield
        self._writer.revert(Archive(backup).at())
        yield

    def lost_history(self):
        self._store_many(5)
        with self._jobs.transaction() as t:
            t.update({f"many/{number}": a_job(self._rng) for number in range(HISTORY + 1)})
        yield
        self._jobs.sub("many/").clear()

    def failover(self):
        leader = leader_of(self._nodes)
        with self._cut_off(leader) as successor:
            successor.sub("jobs/", type=Job).set(a_key(self._rng), a_job(self._rng))
        yield

    def snapshot(self):
        behind = self._nodes[0]
        old_map = copy_of(behind).machine.items
        with self._cut_off(behind) as leader:
            jobs = leader.sub("jobs/", type=Job)
            while copy_of(leader).store.log.start.index <= copy_of(behind).store.log.last_index:
                jobs.delete(a_key(self._rng))
                jobs.update({a_key(self._rng): a_job(self._rng) for _ in range(3)})
        behind.barrier()
        assert copy_of(behind).machine.items is not old_map
        yield

    @contextmanager
    def _cut_off(self, node):
        """Disconnect a node from the others, and yield their leader."""
        others = [each for each in self._nodes if each is not node]
        cut(node, others)
        for each in others:
            cut(each, [node])
        wait_until(lambda: any(each.status().is_leader for each in others), "the others have a leader")
        yield leader_of(others)
        for each in self._nodes:
            cut(each, [])
        self._writer.barrier()


def cut(node, others):
    copy_of(node).call_and_wait(partial(wire_of(node).cut, [each.status().address for each in others]))


def open_reader(kind, node, folder, how):
    if kind in ("shared", "partial"):  # unlike a connected dict, these stay with a node that is cut off
        return opener_for(node, folder / "n0", "attached", **how)(copy="jobs/" if kind == "partial" else True)
    login = {"token": node.create_token("reader", read="jobs/")} if kind == "token" else {"secret": SECRET}
    return ReplicatedDict.connect(node.status().address, **login, **how)


SLOW_CASES = [("embedded", "blocking"), ("partial", "aio")]
"""These have least in common. The other cases are exhaustive."""


@pytest.mark.parametrize(
    ("kind", "interface"),
    [
        pytest.param(*case, marks=pytest.mark.slow if case in SLOW_CASES else pytest.mark.exhaustive)
        for case in product(["embedded", "shared", "connected", "partial", "token"], ["blocking", "aio"])
    ],
)
def test_a_lookup_equals_a_filtered_scan(tmp_path, monkeypatch, kind, interface):
    """That holds after every kind of change, for every kind of copy, and however far the index is behind."""
    monkeypatch.setattr("replidict.local_copy.watch_history.MIRRORED_ENTRIES", HISTORY // 2)
    monkeypatch.setattr("replidict.calls.index_tables.FEW_KEYS", 10)
    monkeypatch.setattr("replidict.local_copy.key_ranges.INDEX_COST", 1)  # so that sub-dicts list only their own keys
    monkeypatch.setattr("replidict.storage.state.state_table.GATHER_ENTRIES", 16)  # so that the log is compacted soon
    rng = random.Random(f"{kind} {interface}")
    how = {"options": replace(QUICK, history_entries=HISTORY, log_retain=10), "timeout": 60}
    costly = ["failover", "snapshot"]
    others = [name for name in vars(Changes) if not name.startswith("_") and name not in costly]
    names = (others * 3 + costly) * EFFORT
    rng.shuffle(names)

    async def run(nodes, reader):
        models = models_of(reader.aio if interface == "aio" else reader, has_all_keys=kind != "partial")
        changes = Changes(nodes, rng, tmp_path)
        for name in names:
            for _ in getattr(changes, name)():
                reader.barrier()
                for model in rng.sample(models, 4):  # the others fall behind
                    await model.compare(rng)
        assert all(model.compared for model in models)

    with cluster(tmp_path, 3, secret=SECRET, **how) as nodes, ExitStack() as stack:
        reader = nodes[0] if kind == "embedded" else stack.enter_context(open_reader(kind, nodes[0], tmp_path, how))
        asyncio.run(run(nodes, reader))


@pytest.mark.slow
def test_a_lookup_equals_a_filtered_scan_in_a_simulation(monkeypatch):
    """That holds through crashes and partitions. A long catch-up needs no thread there."""
    monkeypatch.setattr("replidict.calls.index_tables.FEW_KEYS", 5)
    all_models = []

    async def program(d, node, rng):
        models = models_of(d)
        all_models.extend(models)
        jobs = d.sub("jobs/", type=Job)
        await d.wait_ready()
        for _ in range(60):
            await jobs.set(a_key(rng), a_job(rng), ttl=rng.choice([None, None, 0.1, 1]))
            await jobs.delete(a_key(rng))
            await asyncio.sleep(rng.random() / 2)
            await rng.choice(models).compare(rng)

    for seed in range(EFFORT):
        simulate(program, seed=seed, seconds=15)
    assert sum(model.compared for model in all_models) > 20
