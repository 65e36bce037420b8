"""Scenarios with outages, restarts, and many keys that expire together (see `scenarios`)."""

from replidict.fsm import commands as cmd
from replidict.fsm.coordination import PER_ENTRY_MAX
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.leases import HeldLease, milliseconds
from replidict.local_copy.proposals import Write
from replidict.local_copy.reads import Read
from replidict.storage import last_run
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster, cluster_of
from tests.simulator.checks.watches import LEASED
from tests.simulator.machines import Machine
from tests.simulator.scenarios.basics import until, wait_for_leader

OUTAGE = 100.0


def _pass(cluster: Cluster, seconds: float) -> None:
    cluster.loop.run_until(cluster.loop.now + seconds)


def _store(machine: Machine, keys: list[str], ttl: float | None, lease: int | None = None) -> None:
    """Store keys. The checker raises `Violation` if one of them expires before its `ttl`."""
    cluster = cluster_of(machine)
    for key in keys if ttl else ():
        cluster.checker.coordination.promised(key, ttl)
    value = LEASED if lease else encode("v")
    writes = [cmd.Expiring(cmd.Put(encode_key(key), value), ttl and milliseconds(ttl), lease) for key in keys]
    write = Write(cmd.Transact([], writes), 100, lambda: None)
    machine.node.proposals.submit(write)
    until(cluster, lambda: write.result is not None, "the keys are stored")


def _lease(machine: Machine, ttl: float = 900.0) -> HeldLease:
    lease, _ = machine.node.leases.ask(ttl)
    until(cluster_of(machine), lambda: lease.granted, "the lease is granted")
    return lease


def _outage(cluster: Cluster) -> list[Machine]:
    """Kill all nodes, and let `OUTAGE` seconds pass."""
    wait_for_leader(cluster)
    machines = list(cluster.machines.values())
    for machine in machines:
        machine.crash()
    _pass(cluster, OUTAGE)
    return machines


def all_nodes_are_down_for_a_while(cluster: Cluster) -> None:
    """A key whose time ran out during an outage expires as soon as there is a leader. Another one doesn't."""
    cluster.start()
    _store(wait_for_leader(cluster), ["brief"], OUTAGE - 1)
    _store(wait_for_leader(cluster), ["long"], OUTAGE + 20)
    _outage(cluster)
    cluster.start()
    _pass(cluster, 3.0)
    if list(wait_for_leader(cluster).node.machine.items) != ["long"]:
        raise Violation("never late", "the outage did not count")


def disks_move_to_machines_that_have_run_longer(cluster: Cluster) -> None:
    """The clocks of the new machines are a day ahead, and nothing expires."""
    cluster.start()
    _store(wait_for_leader(cluster), ["key"], 900.0)
    for machine in _outage(cluster):
        machine.reboot(machine.clock() + 86_400)
    cluster.start()
    wait_for_leader(cluster)
    _pass(cluster, 3.0)


def a_leader_is_closed_as_a_key_expires(cluster: Cluster) -> None:
    """It has lost its majority, so it only hides the key. It is closed and started alone."""
    cluster.start()
    first = wait_for_leader(cluster)
    _store(first, ["key"], 0.2)
    for machine in cluster.machines.values():
        if machine is not first:
            machine.crash(silently=True)
    until(cluster, lambda: bool(first.node.machine.hidden), "the key is hidden")
    cluster.checker.states.close(first)
    first.start()


def _one_clock_is_ahead(cluster: Cluster, *, restarts: bool, records: bool = True) -> None:
    """After an outage, one node has counted it and the others, which were rebooted, have not. A key is stored under one
    of the others. Then the first node becomes the leader, and the key must not expire."""
    cluster.start()
    _store(wait_for_leader(cluster), ["long"], 900.0)
    ahead, *others = _outage(cluster)
    for machine in others:
        machine.reboot(10.0)
        machine.start()
    first = wait_for_leader(cluster)
    boot_id = ahead.boot_id
    record = ahead.directory / last_run.NAME
    recorded = record.read_bytes()
    ahead.boot_id = boot_id if records else None
    ahead.start()
    wait_for_leader(cluster)
    (third,) = set(others) - {first}
    third.crash()  # its log will be too short for it to be elected
    _store(first, ["key"], OUTAGE / 2)
    first.crash()
    if restarts:
        ahead.crash()
        ahead.boot_id = boot_id
        if not records:
            record.write_bytes(recorded)  # an older release leaves the file as it is
        ahead.start()
    third.start()
    assert wait_for_leader(cluster) is ahead
    _pass(cluster, 3.0)


def a_node_that_counted_an_outage_takes_over(cluster: Cluster) -> None:
    """It goes by the time of the leader that it has followed."""
    _one_clock_is_ahead(cluster, restarts=False)


def a_node_that_counted_an_outage_restarts_and_takes_over(cluster: Cluster) -> None:
    """It has recorded the time of the leader that it has followed."""
    _one_clock_is_ahead(cluster, restarts=True)


def a_release_that_records_no_time_runs_in_between(cluster: Cluster) -> None:
    """The time that the node recorded before the downgrade no longer counts."""
    _one_clock_is_ahead(cluster, restarts=True, records=False)


def a_process_with_a_lease_is_restarted(cluster: Cluster) -> None:
    """Its lease ends at once, and that of another process goes on."""
    cluster.start()
    first = wait_for_leader(cluster)
    restarted, other = (machine for machine in cluster.machines.values() if machine is not first)
    dead = _lease(restarted)
    alive = _lease(other)
    wait_for_leader(cluster)
    restarted.crash()
    restarted.start()
    _pass(cluster, 3.0)
    leases = first.node.machine.coordination.leases.open
    if alive.id not in leases:
        raise Violation("never early", f"{restarted.address} has ended the lease of {other.address}")
    if dead.id in leases:
        raise Violation("never late", "the lease of the dead process is still open")


def many_keys_expire_together(cluster: Cluster) -> None:
    """They are gone within a second, and a linearizable read that begins meanwhile sees none of them."""
    cluster.start()
    first = wait_for_leader(cluster)
    node = next(machine for machine in cluster.machines.values() if machine is not first).node
    count = 5 * PER_ENTRY_MAX
    _store(first, [f"key {number}" for number in range(count)], 1.0)
    until(cluster, lambda: 0 < first.node.machine.count() < count, "some have expired")
    seen = []
    node.reads.submit(Read(lambda: seen.append(node.machine.count())))
    _pass(cluster, 1.0)
    if seen != [0]:
        raise Violation("never late", f"the read saw {seen} expired keys")


def a_follower_catches_up_with_a_mass_expiry(cluster: Cluster) -> None:
    """It finds all the `Tick` entries in its log at once, and still applies only a piece at a time."""
    cluster.start()
    first = wait_for_leader(cluster)
    follower = next(machine for machine in cluster.machines.values() if machine is not first)
    _store(first, [f"key {number}" for number in range(3 * PER_ENTRY_MAX)], 1.0)
    wait_for_leader(cluster)
    follower.crash()
    until(cluster, lambda: not first.node.machine.items, "they have expired")
    follower.start()
    sizes = []
    record = follower.node.store.record
    follower.node.store.record = lambda term, changes: (sizes.append(len(changes.rows)), record(term, changes))
    until(cluster, lambda: not follower.node.machine.items, "it has caught up")
    if max(sizes) > PER_ENTRY_MAX:
        raise Violation("manners", f"{follower.address} removed {max(sizes)} keys without attending to anything else")


def a_lease_with_many_keys_is_revoked(cluster: Cluster) -> None:
    """All of its keys are gone when the call returns."""
    cluster.start()
    first = wait_for_leader(cluster)
    lease = _lease(first)
    seen = []
    _store(first, [f"key {number}" for number in range(2 * PER_ENTRY_MAX + 1)], None, lease.id)
    first.node.leases.revoke(lease, "done", lambda: seen.append(first.node.machine.count()))
    _pass(cluster, 1.0)
    if seen != [0]:
        raise Violation("never late", f"{seen} keys have outlived their lease")
