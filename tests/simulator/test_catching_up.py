"""When calls end on a node that takes several timeouts to catch up, in simulated time."""

import asyncio
import os
from contextlib import ExitStack
from queue import Empty

import pytest

from replidict import Options, ReplidictError
from replidict.api.internals import core_of
from replidict.raft import install_snapshot
from replidict.testing.simulator.programs import TIMEOUT, ProgramDict, ProgramLoop
from tests.simulator.connected import both_ways, wait
from tests.simulator.machines import World
from tests.simulator.scenarios.basics import put, until, wait_for_leader

pytestmark = pytest.mark.slow

BYTES_PER_SECOND = 10_000
CATCH_UP = 4 * TIMEOUT

CALLS = [
    lambda a, **how: a.set("colour", "red", **how),
    lambda a, **how: a.get("key", linearizable=True, **how),
    lambda a, **how: a.transact(lambda t: t.set("copy", len(t["key"])), **how),
]


class RestartedNode:
    """A follower that has just been restarted, with the asyncio dict `a`. The dict takes `CATCH_UP` to arrive."""

    def __init__(self, world):
        self.world = world
        world.network.delay = 0.001, 0.001
        world.start()
        leader = wait_for_leader(world)
        machine = next(each for each in world.machines.values() if each is not leader)
        self._write(leader, "")
        machine.crash()
        self._write(leader, os.urandom(int(CATCH_UP * BYTES_PER_SECOND) // 2).hex())
        log = leader.node.engine.log
        last_index = log.last_index
        while log.last_index - len(log) < last_index:  # so that the node needs a snapshot
            self._write(leader, "", "filler")
        self.links = both_ways(machine.address, world.machines)
        for link in self.links:
            world.network.bandwidth[link] = BYTES_PER_SECOND
        machine.start()
        until(world, lambda: machine.node is not None, "the node has started")
        self.began = world.loop.now
        self.a = ProgramDict(machine.node, world.trace, "program")
        self.loop = ProgramLoop(machine, pytest.fail)

    def _write(self, leader, filler, key="key"):
        write = put(leader, 0, filler, key)
        until(self.world, lambda: write.answered, "a write")

    def start(self, coroutines):
        return [self.loop.create_task(each) for each in coroutines]

    def finish(self, tasks):
        """Return the seconds from the restart to the end of the first task, and to the end of the last."""
        until(self.world, lambda: any(task.done() for task in tasks), "a call has ended", 3 * CATCH_UP)
        first = self.world.loop.now - self.began
        until(self.world, lambda: all(task.done() for task in tasks), "all calls have ended", 3 * CATCH_UP)
        return first, self.world.loop.now - self.began

    def check_success(self, tasks):
        _, last = self.finish(tasks)
        assert [error for task in tasks if (error := task.exception())] == []
        assert last > 2 * TIMEOUT
        return last

    def check_failure(self, tasks, after):
        assert self.finish(tasks) == pytest.approx((after, after), abs=1.0)
        assert all(isinstance(task.exception(), ReplidictError) for task in tasks)


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(install_snapshot, "CHUNK_BYTES", 1000)
    world = World(1, [f"n{number}:7000" for number in range(3)], Options(log_retain=10), tmp_path)
    with ExitStack() as stack:
        stack.callback(world.destroy)
        yield RestartedNode(world)


def test_writes_that_have_waited_are_not_shed_as_overload(node):
    """They need many batches, and are all older than a timeout. They keep their order, too."""
    tasks = node.start(node.a.set("colour", "x" * 100) for _ in range(500))
    node.check_success(tasks)
    revisions = [task.result() for task in tasks]
    assert revisions == sorted(revisions)


def test_a_cancelled_write_stays_pending(node):
    """So does the empty write with which a linearizable read finds out what has become of it."""

    async def cancel_and_read():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.a.set("colour", "red"), 1)
        assert await node.a.get("colour", linearizable=True) == "red"

    node.check_success(node.start([cancel_and_read()]))


def test_calls_that_have_waited_still_take_turns(node):
    """Without turns, each round would have one winner among the calls, and the others would run out of time."""
    runs = []

    def count(t):
        runs.append(t)
        t["count"] = t.get("count", 0) + 1

    node.check_success(node.start(node.a.transact(count) for _ in range(100)))
    assert len(runs) < 500


def test_calls_wait_for_a_catch_up_that_begins_late(node):
    """When they are made, the node doesn't know yet that it is behind."""
    node.world.network.block(node.links)
    tasks = node.start(call(node.a) for call in CALLS)
    wait(node.world, TIMEOUT / 2)
    node.world.network.unblock(node.links)
    node.check_success(tasks)


def test_without_a_catch_up_calls_fail_after_one_timeout(node):
    """They don't first wait for progress."""
    node.world.network.block(node.links)
    node.check_failure(node.start(call(node.a) for call in CALLS), after=TIMEOUT)


def test_calls_fail_one_timeout_after_the_catch_up_has_stalled(node):
    """Only progress lets the timeout start again."""
    tasks = node.start(call(node.a) for call in CALLS)
    wait(node.world, 2 * TIMEOUT)
    node.world.network.block(node.links)
    node.check_failure(tasks, after=3 * TIMEOUT)


def test_the_timeout_of_an_alias_starts_again_with_its_own_length(node):
    """An adapter's alias is a view with another timeout than the dict's."""
    core = core_of(node.a.sync)
    node.a._core = core.view(core.keyspace, core.codec, TIMEOUT / 2)
    tasks = node.start(call(node.a) for call in CALLS)
    wait(node.world, 2 * TIMEOUT)
    node.world.network.block(node.links)
    node.check_failure(tasks, after=2.5 * TIMEOUT)


def test_the_first_get_of_a_queue_has_one_timeout(node):
    """The time for creating the queue counts toward the wait for a job."""

    async def take_job():
        with pytest.raises(Empty):
            await node.a.queue("jobs/").get(timeout=2 * CATCH_UP)

    assert node.check_success(node.start([take_job()])) == pytest.approx(2 * CATCH_UP, abs=1.0)


def test_the_timeout_of_a_call_never_starts_again(node):
    """Not even if it is the same number as the dict's."""
    node.check_failure(node.start(call(node.a, timeout=TIMEOUT) for call in CALLS), after=TIMEOUT)
