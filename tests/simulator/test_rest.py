"""An idle node takes few steps, and nothing happens later for it."""

from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import pytest

from replidict import Options, ReplicatedDict
from replidict.api.core import DictCore
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.local_copy.proposals import do_nothing
from replidict.local_copy.reads import Read
from replidict.node.memory_guard import MemoryGuard
from replidict.options import MiB
from replidict.raft import digest_comparison
from replidict.raft.read_index import ASK_ALL_AFTER
from replidict.raft.replication import COMMIT_DELAY
from replidict.testing.simulator.programs import ProgramLoop
from tests.simulator.connected import both_ways, wait
from tests.simulator.machines import World
from tests.simulator.scenarios.basics import put, until, wait_for_leader

OPTIONS = Options()
HEARTBEAT = OPTIONS.heartbeat
SOON = 0.02
"""Enough for a few messages and syncs, and far less than a heartbeat interval."""


class IdleCluster:
    """A simulated cluster that has come to rest, with the asyncio dict `a` on its leader."""

    def __init__(self, world):
        self.world = world
        world.network.delay = 0.001, 0.001
        world.start()
        self.leader = wait_for_leader(world)
        self.followers = [machine for machine in world.machines.values() if machine is not self.leader]
        d = ReplicatedDict.__new__(ReplicatedDict)
        d._use(DictCore(SimpleNamespace(copy=self.leader.node, address=""), DEFAULT_CODEC, OPTIONS, 10.0))
        self.a = d.aio
        self.loop = ProgramLoop(self.leader, pytest.fail)
        self.rest()

    def rest(self, seconds=1.23):
        wait(self.world, seconds)
        assert all(machine.node.is_at_rest() for machine in self.followers)

    def run(self, coroutine):
        task = self.loop.create_task(coroutine)
        until(self.world, task.done, "the call has returned")
        return task.result()

    def seconds_until(self, condition):
        began = self.world.loop.now
        until(self.world, condition, "the condition holds")
        return self.world.loop.now - began


@pytest.fixture
def idle_cluster(tmp_path):
    def start(nodes):
        world = World(1, [f"n{number}:7000" for number in range(nodes)], OPTIONS, tmp_path)
        cleanup.callback(world.destroy)
        cluster = IdleCluster(world)
        cleanup.callback(cluster.loop.end)
        return cluster

    with ExitStack() as cleanup:
        yield start


@pytest.fixture(params=[1, 3])
def cluster(idle_cluster, request):
    return idle_cluster(request.param)


def spy(owner, method):
    setattr(owner, method, mock.Mock(wraps=getattr(owner, method)))
    return getattr(owner, method)


def test_few_heartbeats_take_a_full_step(idle_cluster):
    """In 20 heartbeat intervals, a node of three takes a full step for each election timeout, and for its upkeep."""
    cluster = idle_cluster(3)
    full_steps = [spy(machine.node.engine, "step") for machine in cluster.world.machines.values()]
    wait(cluster.world, 20 * HEARTBEAT)
    assert all(4 <= each.call_count <= 8 for each in full_steps)


def test_a_lone_node_sleeps_through_its_heartbeats(idle_cluster):
    """It wakes only for its upkeep, also after a write."""
    cluster = idle_cluster(1)
    cluster.run(cluster.a.set("key", 1))
    cluster.rest()
    steps = spy(cluster.leader.node, "step")
    wait(cluster.world, 20 * HEARTBEAT)
    assert steps.call_count <= 3


def test_a_key_expires_on_time(cluster):
    """Its deadline is a timer of its own."""
    cluster.run(cluster.a.set("key", 1, ttl=1.55))
    machine = cluster.leader.node.machine
    assert cluster.seconds_until(lambda: not machine.items) == pytest.approx(1.55, abs=SOON)


def test_a_delayed_job_is_handed_out_on_time(cluster):
    """The worker has been waiting while the cluster came to rest."""
    jobs = cluster.a.queue("jobs/")
    cluster.run(jobs.put("job", delay=1.55))
    worker = cluster.loop.create_task(jobs.get())
    assert cluster.seconds_until(worker.done) == pytest.approx(1.55, abs=SOON)


def test_the_digest_follows_a_change_within_its_interval(cluster):
    """The write comes just after a comparison, so the next one has to wait, and has no timer."""
    comparison = cluster.leader.node.engine.digest_comparison
    state = cluster.leader.node.engine.state
    for number in range(5):  # the timer of an unrelated part may come in time for some of them
        cluster.run(cluster.a.set("key", number))
        waited = cluster.seconds_until(lambda: comparison.latest.index == state.last_applied)
        assert waited <= digest_comparison.INTERVAL + HEARTBEAT + SOON


def test_a_lease_is_renewed_while_it_is_held_and_ends_on_time(cluster):
    """A holder that stops renewing loses its lock one ttl after its last renewal."""
    lock = cluster.a.lock("lock", ttl=1.55)
    cluster.run(lock.acquire())
    node = cluster.leader.node
    wait(cluster.world, 2)
    last_index = node.engine.log.last_index
    cluster.seconds_until(lambda: node.engine.log.last_index > last_index)  # the next renewal
    assert node.machine.coordination.locks.holders == 1
    wait(cluster.world, SOON / 2)
    node.leases.abandon("the holder has died")
    assert cluster.seconds_until(lambda: not node.machine.coordination.locks.holders) == pytest.approx(1.55, abs=SOON)


def test_a_dropped_lock_is_released_within_a_heartbeat(cluster):
    """Nothing wakes the node for that, so even a lone one must keep looking."""
    lock = cluster.a.lock("lock", ttl=60)
    cluster.run(lock.acquire())
    cluster.rest()
    del lock
    locks = cluster.leader.node.machine.coordination.locks
    assert locks.holders == 1
    assert cluster.seconds_until(lambda: not locks.holders) <= HEARTBEAT + SOON


def test_the_turns_of_transactions_are_checked_at_each_heartbeat(cluster):
    """A turn has no timer, and must end at its deadline even if the transaction's body hangs."""
    check = mock.Mock()
    for machine in cluster.world.machines.values():
        machine.node.locks.checks[check] = None
        machine.wake()
    wait(cluster.world, 10.5 * HEARTBEAT)
    assert check.call_count >= 10 * len(cluster.world.machines)


def test_a_write_that_nobody_waits_for_times_out_within_a_heartbeat(idle_cluster):
    """The leader's heartbeats still arrive, but the write that the follower forwards is lost."""
    cluster = idle_cluster(3)
    follower = cluster.followers[0]
    first_write = put(follower, 0)  # opens the follower's session
    cluster.seconds_until(lambda: first_write.answered)
    cluster.rest()
    cluster.leader.node.engine.forwarding._propose = lambda command: None
    for number in range(1, 4):  # the timer of an unrelated part may come in time for one of them
        write = put(follower, number)
        follower.node.proposals.expire(write, 0.05)
        assert cluster.seconds_until(lambda write=write: write.abandoned) <= 0.05 + HEARTBEAT


def test_a_lone_node_that_is_short_of_memory_measures_it_at_each_heartbeat(idle_cluster):
    """Its program may use up the memory without calling the dict."""
    cluster = idle_cluster(1)
    keeper = cluster.leader.node._limit_keeper
    measure = mock.Mock(return_value=100 * MiB)
    keeper._memory = 1024 * MiB
    keeper._guard = MemoryGuard("this node", keeper._memory, measure)
    until(cluster.world, lambda: measure.called, "it has measured once")
    wait(cluster.world, 10.5 * HEARTBEAT)
    assert measure.call_count > 10


def start_read(machine):
    read = Read(do_nothing)
    machine.node.reads.submit(read)
    return lambda: read.answered


def test_a_read_soon_asks_the_other_follower(idle_cluster):
    """The leader first asks only the follower that confirmed its last read. If that one is silent, the read doesn't
    wait for a heartbeat."""
    cluster = idle_cluster(3)
    cluster.seconds_until(start_read(cluster.leader))
    quickest = cluster.leader.node.engine.read_index._rounds.quickest
    cluster.world.network.block(both_ways(cluster.leader.address, quickest), give_up=False)
    assert ASK_ALL_AFTER < cluster.seconds_until(start_read(cluster.leader)) < SOON


def test_a_read_on_a_follower_does_not_wait_for_a_delayed_commit_index(idle_cluster):
    """Among five nodes, the leader sends the commit index as soon as its round for the read is confirmed."""
    cluster = idle_cluster(5)
    cluster.world.network.delay = 0.0001, 0.0001
    cluster.run(cluster.a.set("key", 1))
    assert cluster.seconds_until(start_read(cluster.followers[0])) < COMMIT_DELAY / 2


def test_copies_stay_as_fresh_as_their_heartbeats_prove(idle_cluster):
    """Reads with `max_staleness` rely on that, and so does a leader's lease."""
    cluster = idle_cluster(3)
    for _ in range(20):
        wait(cluster.world, 0.4 * HEARTBEAT)
        for machine in cluster.world.machines.values():
            age = machine.clock() - machine.node.engine.read_index.fresh_as_of
            assert age <= (2 if machine is cluster.leader else 3) * HEARTBEAT + SOON


@pytest.mark.parametrize("heartbeats", range(5))
def test_a_silent_leader_is_given_up_on_time(idle_cluster, heartbeats):
    """However long ago their last full steps were, the followers stand for election when their timers expire, and the
    leader steps down at its first heartbeat after an election timeout."""
    cluster = idle_cluster(3)
    cluster.rest(heartbeats * HEARTBEAT)
    cluster.world.network.block(both_ways(cluster.leader.address, cluster.world.machines), give_up=False)
    wait(cluster.world, SOON / 10)
    leader = cluster.leader.node.engine
    step_down_in = max(peer.heard_at for peer in leader.peers.values()) + OPTIONS.election_timeout - leader.clock()
    followers = [machine.node.engine for machine in cluster.followers]
    election_in = min(each.elections.next_deadline() - each.clock() for each in followers)
    began = cluster.world.loop.now
    ended = {}

    def note_ends():
        if not leader.state.is_leader:
            ended.setdefault("leader", cluster.world.loop.now - began)
        if any(each.state.leader is None for each in followers):
            ended.setdefault("follower", cluster.world.loop.now - began)
        return len(ended) == 2

    cluster.seconds_until(note_ends)
    assert ended["leader"] <= step_down_in + HEARTBEAT
    assert ended["follower"] == pytest.approx(election_in, abs=SOON / 10)
