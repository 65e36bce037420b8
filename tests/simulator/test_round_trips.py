"""Each call takes the round trips and syncs that the performance guide says, in simulated time."""

import re
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from unittest import mock

import pytest

from replidict import ClosedError, Options, ReplicatedDict
from replidict.api.core import DictCore
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.raft.replication import COMMIT_DELAY
from replidict.testing.simulator.programs import ProgramLoop
from tests.simulator.connected import Listeners, both_ways, connected, wait
from tests.simulator.machines import World
from tests.simulator.scenarios.basics import leader, until, wait_for_leader

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[2] / "docs/guides/performance.md"
SECONDS = {"R": 0.04, "S": 0.008}
SETTLE = 5 * SECONDS["R"]
"""After this many seconds, nothing of an earlier call is under way."""

PLACES = ["On the leader", "On a follower", "Connected to the leader", "Connected to a follower"]


def promised(call, place):
    """Return the seconds that the guide's table gives, in the first row that names this call."""
    table = re.search(r"^\| Call \| On the leader.*?\n\n", GUIDE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    heading, *rows = ([cell.strip() for cell in line.split("|")] for line in table[0].strip().splitlines())
    formula = next(row[heading.index(place)] for row in rows if call in row[1])
    seconds = sum(float(term[:-1] or 1) * SECONDS[term[-1]] for term in formula.split("+"))
    return pytest.approx(seconds, abs=COMMIT_DELAY / 2)


def dict_on(copy):
    d = ReplicatedDict.__new__(ReplicatedDict)
    d._use(DictCore(SimpleNamespace(copy=copy, address=""), DEFAULT_CODEC, Options(), 10.0))
    return d.aio


def take_sync_time(machine):
    machine.lag += SECONDS["S"]


async def pass_job(a):
    jobs = a.queue("jobs/")
    await jobs.put(0)
    job = await jobs.get()
    await job.done()


class Program:
    """A program with the dict `a`, in a cluster whose links and disks have fixed delays."""

    def __init__(self, cluster, place, copy):
        self.cluster = cluster
        listeners = Listeners(cluster)
        one_way = SECONDS["R"] / 2
        cluster.network.delay = one_way, one_way
        cluster.network.slow |= dict.fromkeys(both_ways("client", cluster.machines), one_way)
        for machine in cluster.machines.values():
            machine.disk.latency = partial(take_sync_time, machine)
        cluster.start()
        wait_for_leader(cluster)
        leading = leader(cluster)
        machine = next(each for each in cluster.machines.values() if (each is leading) == ("leader" in place))
        self.node = machine.node
        self.copy = connected(listeners, machine.address, copy=copy).copy if "Connected" in place else self.node
        self.a = dict_on(self.copy)
        self.on_leader = dict_on(leading.node)
        self.loop = ProgramLoop(machine, pytest.fail)
        for each in (self.a, self.on_leader):  # first calls also open a session, and register the queue
            self.run(pass_job(each))

    def start(self, coroutine):
        return self.loop.create_task(coroutine)

    def seconds_until(self, task):
        began = self.cluster.loop.now
        until(self.cluster, task.done, "the call has returned")
        self.result = task.result()
        return self.cluster.loop.now - began

    def run(self, coroutine):
        """Return how long a call takes in the idle cluster. Its result is left in `result`."""
        wait(self.cluster, SETTLE)
        return self.seconds_until(self.start(coroutine))

    def delay(self, waiting, cause):
        """Return how long one call goes on waiting after another has begun."""
        task = self.start(waiting)
        wait(self.cluster, SETTLE)
        self.start(cause)
        return self.seconds_until(task)


@pytest.fixture
def program_at(tmp_path, monkeypatch):
    """Starts a cluster, and returns a `Program` at one of the `PLACES`."""
    monkeypatch.setattr("tests.simulator.connected.DELAY", (0.0, 0.0))
    monkeypatch.setattr("replidict.api.edit.LOCK_TTL", 60.0)  # so that no renewal gets in the way

    def start(place, copy=None, nodes=3):
        addresses = [f"n{number}:7000" for number in range(nodes)]
        cluster = World(1, addresses, Options(heartbeat=0.5, election_timeout=2), tmp_path)
        cleanup.callback(cluster.destroy)
        program = Program(cluster, place, copy)
        cleanup.callback(program.loop.end)
        return program

    with ExitStack() as cleanup:
        yield start


async def edit(a):
    async with a.edit("list", []) as items:
        items.append(1)


async def lock_and_release(a):
    async with a.lock("lock", ttl=60):
        pass


async def next_change(a):
    async with a.watch("key") as watch:
        await anext(watch)


@pytest.mark.parametrize("place", PLACES)
def test_a_call_takes_what_the_guide_says(program_at, place):
    """No call waits for another round trip, another sync, or a delayed commit index."""
    program = program_at(place)
    a = program.a
    jobs = a.queue("jobs/")
    assert program.run(a.set("key", 1)) == promised("`set`", place)
    assert program.run(a.set("key", 1, ttl=900)) == promised("`set`", place)
    assert program.run(a.increment("key")) == promised("`increment`", place)
    assert program.run(a.transact(lambda t: t.update(key=t["key"] + 1))) == promised("`transact`", place)
    assert program.run(jobs.put(1)) == promised("`put`", place)
    assert program.run(jobs.get()) == promised("`get`", place)
    assert program.run(program.result.done()) == promised("`done`", place)
    assert program.run(a.get("key", linearizable=True)) == promised("three nodes", place)
    assert program.run(lock_and_release(a)) == promised("lock and release", place)
    assert program.run(edit(a)) == promised("`edit`", place)
    assert program.delay(next_change(a), program.on_leader.set("key", 0)) == promised("change", place)
    edits = [program.start(edit(a)) for _ in range(3)]
    _, *turns = map(program.seconds_until, edits)
    assert turns == [promised("contended", place)] * 2


def test_reading_an_uncopied_key_adds_a_round_trip(program_at):
    """Without a copy, an edit must fetch its value. A write that reads nothing takes no longer."""
    place = PLACES[-1]
    program = program_at(place, copy=())
    assert program.run(program.a.set("key", 1)) == promised("`set`", place)
    assert program.run(edit(program.a)) - SECONDS["R"] == promised("`edit`", place)


@pytest.mark.parametrize("place", PLACES)
def test_a_read_among_five_nodes_takes_what_the_guide_says(program_at, place):
    """Unlike among three, a follower and the leader are no majority, so the leader has to ask the others."""
    program = program_at(place, nodes=5)
    assert program.run(program.a.get("key", linearizable=True)) == promised("five nodes", place)


@pytest.mark.parametrize(("place", "copy"), [*((each, None) for each in PLACES), (PLACES[2], ()), (PLACES[3], ())])
def test_linearizable_reads_take_short_steps(program_at, place, copy):
    """They wait for no timer either. The node is woken only by a caller in its own process, never by itself."""
    program = program_at(place, copy)
    node = program.node
    wait(program.cluster, 2)
    node.engine.step = full_step = mock.Mock(wraps=node.engine.step)
    node.reads._wake = wake = mock.Mock(wraps=node.reads._wake)
    seconds = [program.seconds_until(program.start(program.a.get("key", linearizable=True))) for _ in range(20)]
    assert median(seconds) == promised("three nodes", place)
    assert full_step.call_count < 10
    assert wake.called == ("Connected" not in place)


@pytest.mark.parametrize(("place", "copy"), [*((each, None) for each in PLACES), (PLACES[-1], ())])
def test_commits_are_announced_at_once_only_while_a_program_waits(program_at, place, copy):
    """A waiting program gets its job, change or lock without delay. Soon afterwards, its node no longer asks for the
    extra messages that this takes."""
    program = program_at(place, copy)
    a = program.a
    on_leader = program.on_leader

    def until_nobody_waits():
        until(program.cluster, lambda: not program.node.awaits_commit(), "nobody waits on the node")

    assert not program.node.awaits_commit()
    assert program.delay(a.queue("jobs/").get(), on_leader.queue("jobs/").put(1)) == promised("job", place)
    program.run(program.result.done())
    until_nobody_waits()
    assert program.delay(next_change(a), on_leader.set("key", 1)) == promised("change", place)
    until_nobody_waits()
    first, second = (each.lock("lock", ttl=60) for each in (on_leader, a))
    program.run(first.acquire())
    assert program.delay(second.acquire(), first.release()) == promised("or lock", place)


def test_a_long_wait_lasts_until_the_program_has_gone(program_at):
    """The regular reports of a program keep its wait alive, and its disconnection ends it."""
    program = program_at(PLACES[-1], copy=())
    program.start(program.a.queue("jobs/").get())
    wait(program.cluster, 5)
    assert program.node.awaits_commit()
    program.copy.stop(ClosedError("closed"))
    wait(program.cluster, SETTLE)
    assert not program.node.awaits_commit()
