"""Scenarios with ttls and locks (see `scenarios`)."""

from replidict.errors import LockLost
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.leases import milliseconds
from replidict.local_copy.locks import LockRequest, LockSpec, RequestState
from replidict.local_copy.proposals import Write
from replidict.messages.peer_messages import Propose
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster, cluster_of
from tests.simulator.machines import Machine
from tests.simulator.scenarios.basics import _around, leader, until, wait_for_leader


def _set(machine: Machine, key: str, ttl: float) -> None:
    assert machine.node is not None
    cluster_of(machine).checker.coordination.promised(key, ttl)
    operation = cmd.Expiring(cmd.Put(encode_key(key), encode("v")), milliseconds(ttl), None)
    write = Write(operation, 100, lambda: None)
    machine.node.proposals.submit(write)
    until(cluster_of(machine), lambda: write.result is not None, "it is stored")


def _ask(machine: Machine, name: str, ttl: float) -> LockRequest:
    assert machine.node is not None
    machine.node.locks.holder = machine.address
    spec = LockSpec(name, ttl, False, 0, "")
    request = machine.node.locks.request(spec, lambda: None)
    machine.node.locks.ask(request, spec, True)
    return request


def _passes(machine: Machine, request: LockRequest) -> bool:
    assert machine.node is not None
    try:
        machine.node.locks.check(request)
    except LockLost:
        return False
    return True


def a_follower_that_says_what_time_it_is(cluster: Cluster) -> None:
    """A follower proposes a `Tick`, and nothing expires."""
    cluster.start()
    first = wait_for_leader(cluster)
    follower = next(machine for machine in cluster.machines.values() if machine is not first)
    assert follower.node is not None
    _set(follower, "key", 900.0)
    engine = follower.node.engine
    engine.outbox.send(engine.peers[first.address], Propose(engine.state.term, cmd.encode(cmd.Tick(10**9))))
    cluster.loop.run_until(cluster.loop.now + 5)
    assert first.node is not None
    if "key" not in first.node.machine.items:
        raise Violation("never early", "a follower has made a key expire")


def leaders_that_come_and_go(cluster: Cluster) -> None:
    """A key with a ttl of six seconds is gone after nine, although the leader crashes every two seconds."""
    cluster.start()
    wait_for_leader(cluster)
    _set(next(iter(cluster.machines.values())), "key", 6.0)
    began = cluster.loop.now
    while cluster.loop.now < began + 9.0:
        cluster.loop.run_until(min(cluster.loop.now + 2.0, began + 9.0))
        dead = leader(cluster)
        if dead is not None and cluster.loop.now < began + 8.0:
            dead.crash()
            cluster.loop.after(0.5, dead.start)
    until(cluster, lambda: leader(cluster) is not None, "a leader")
    machine = leader(cluster)
    assert machine is not None
    assert machine.node is not None
    if "key" in machine.node.machine.items:
        raise Violation("never late", "a ttl of 6 s is not over after 9 s")


def an_answer_that_takes_long(cluster: Cluster) -> None:
    """A holder knows that it has lost its lock when the next one gets it.

    The answer to its last renewal took nearly an election timeout. Then the holder was cut off.
    """
    cluster.start()
    first = wait_for_leader(cluster)
    holder, other = (machine for machine in cluster.machines.values() if machine is not first)
    held = _ask(holder, "lock", 3.0)
    until(cluster, lambda: held.state is RequestState.HELD, "it is held")
    waiting = _ask(other, "lock", 3.0)
    until(cluster, lambda: waiting.state is RequestState.WAITING, "the other waits")
    assert holder.node is not None
    leases = holder.node.leases
    before = held.lease.counts_from
    until(cluster, lambda: leases._renewing, "it is renewed")
    cluster.network.block([(first.address, holder.address), (other.address, holder.address)], give_up=False)
    cluster.loop.run_until(cluster.loop.now + 0.9 * cluster.options.election_timeout)
    cluster.network.heal()
    until(cluster, lambda: held.lease.counts_from > before, "the renewal is acknowledged")
    cluster.network.block(_around(cluster, holder.address))
    until(cluster, lambda: waiting.state is RequestState.HELD, "the other has it", 20.0)
    if _passes(holder, held):
        raise Violation("one holder", f"{holder.address} believes to hold what {other.address} was granted")


def one_that_leaves_the_line(cluster: Cluster) -> None:
    """If a waiter gives up, the holder keeps the lock, and the next one in the queue continues to wait."""
    cluster.start()
    first = wait_for_leader(cluster)
    holder, other = (machine for machine in cluster.machines.values() if machine is not first)
    held = _ask(holder, "lock", 60.0)
    until(cluster, lambda: held.state is RequestState.HELD, "it is held")
    waiting = _ask(other, "lock", 60.0)
    until(cluster, lambda: waiting.state is RequestState.WAITING, "another waits")
    next_one = _ask(other, "lock", 60.0)
    until(cluster, lambda: next_one.state is RequestState.WAITING, "and one more")
    assert other.node is not None and first.node is not None
    other.node.locks.withdraw(waiting)
    other.wake()
    (lock,) = first.node.machine.coordination.locks.by_name.values()
    until(cluster, lambda: len(lock.queue) + len(lock.holders) == 2, "the log knows that it has left")
    cluster.loop.run_until(cluster.loop.now + 1.0)
    if next_one.state is not RequestState.WAITING or not _passes(holder, held):
        raise Violation("one holder", f"{other.address} gave up, and {holder.address} lost what it held")
