"""Scenarios in which the memory of a connected process is saved, and restored while the original keeps running."""

from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.locks import HELD, LockSpec
from replidict.local_copy.proposals import Write
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.connected import ConnectedProcess, both_ways, connected, hold_lock, wait
from tests.simulator.scenarios.basics import until, wait_for_leader
from tests.simulator.scenarios.connected import put_through, start_with_listeners, twin_of

TTL = 10.0


def _warmed_up(cluster: Cluster) -> ConnectedProcess:
    """Return a process that has a session, and an idle lease for locks."""
    listeners, first, _ = start_with_listeners(cluster)
    process = connected(listeners, first.address)
    release = process.copy.locks.release(hold_lock(cluster, process), lambda: None)
    until(cluster, lambda: release.answered, "it has released the lock")
    return process


def _original_and_snapshot(cluster: Cluster):
    """Two worlds with the same seed have equal processes. The second stands still until it is restored."""
    with twin_of(cluster) as other:
        return _warmed_up(cluster), _warmed_up(other)


def _lock(cluster: Cluster, process: ConnectedProcess, name: str, ttl: float = TTL):
    spec = LockSpec(name, ttl, False, 0, "")
    request = process.copy.locks.request(spec, lambda: None)
    process.copy.locks.ask(request, spec, True)
    until(cluster, lambda: request.state is HELD, f"it holds {name}")
    return request


def _both_write(cluster: Cluster, *, after: float, is_reset: bool) -> None:
    original, twin = _original_and_snapshot(cluster)
    put_through(original, "original")
    wait(cluster, after)
    twin.restore_in(original.listeners, is_reset=is_reset)
    writes = [put_through(twin, "twin")]
    until(cluster, lambda: writes[0].answered, "the twin's write is answered")
    writes.append(put_through(original, "original again"))
    until(cluster, lambda: writes[1].answered, "the original's write is answered")
    wait(cluster, 0.5)
    machine = wait_for_leader(cluster).node.machine
    if any(write.error for write in writes) or None in map(machine.find, ["original", "twin", "original again"]):
        raise Violation("own results", "a process has taken the confirmation of its twin")


def a_twin_finds_its_connection_reset(cluster: Cluster) -> None:
    """It is restored at once, so the clocks show nothing."""
    _both_write(cluster, after=0.5, is_reset=True)


def a_twin_finds_a_gap_in_the_wall_clock(cluster: Cluster) -> None:
    """Its connection is only silent, and its monotonic clock has stood still."""
    _both_write(cluster, after=5.0, is_reset=False)


def a_write_is_in_flight_when_an_era_ends(cluster: Cluster) -> None:
    """It is applied once, and before the next write. The old session is closed."""
    listeners, first, follower = start_with_listeners(cluster)
    process = connected(listeners, follower.address)
    one = encode(1)
    writes = [Write(cmd.Increment(encode_key("n"), one, encode(0)), 16, lambda: None) for _ in range(3)]
    process.copy.proposals.submit(writes[0])
    until(cluster, lambda: writes[0].answered, "it has a session")
    sessions = {*first.node.machine.sessions}
    cluster.network.block([(follower.address, process.name)])
    process.copy.proposals.submit(writes[1])
    wait(cluster, 0.5)
    cluster.network.block(both_ways(process.name, [follower.address]))
    until(cluster, lambda: not process.link.accepted, "it has left its node")
    process.copy.proposals.submit(writes[2])
    until(cluster, lambda: not process.copy.proposals.busy, "its writes are answered")
    if [write.result for write in writes] != [encode(1), encode(2), encode(3)]:
        raise Violation("each write once", f"the results are {[write.error or write.result for write in writes]}")
    wait(cluster, 0.5)
    if sessions & {*first.node.machine.sessions}:
        raise Violation("no waste", "the old session is still open")


def twins_take_locks(cluster: Cluster) -> None:
    """One ttl has a lease from before the snapshot, and the other needs a new one. The original then closes."""
    original, twin = _original_and_snapshot(cluster)
    for ttl in (TTL, 2 * TTL):
        _lock(cluster, original, f"original {ttl}", ttl)
    twin.restore_in(original.listeners, is_reset=True)
    wait(cluster, 0.5)
    locks = [_lock(cluster, twin, f"twin {ttl}", ttl) for ttl in (2 * TTL, TTL)]
    original.copy.leases.end_all(0.0)
    wait(cluster, 1.0)
    if any(lock.state is not HELD for lock in locks):
        raise Violation("own leases", "a process has lost a lock because its twin was closed")


def a_twin_has_no_use_for_an_old_lease(cluster: Cluster) -> None:
    """The original has a lock on that lease. It runs out for one twin, and another twin is closed."""
    original, idle = _original_and_snapshot(cluster)
    with twin_of(cluster) as other:
        closed = _warmed_up(other)
    lock = _lock(cluster, original, "original")
    for twin in (idle, closed):
        twin.restore_in(original.listeners, is_reset=True)
    wait(cluster, 0.5)
    closed.copy.leases.end_all(0.0)
    wait(cluster, TTL + 1.0)
    if lock.state is not HELD:
        raise Violation("own leases", "a process has revoked the lease on which its twin has a lock")
