"""Stories about the local history. Each ends with a replay of every node's history."""

from dataclasses import replace

from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.machines import Machine
from tests.simulator.scenarios.basics import put, until, wait_for_leader


def _start(cluster: Cluster) -> tuple[Machine, list[Machine]]:
    """Start nodes that keep a history, and a short log. Returns the leader and the others."""
    cluster.options = replace(cluster.options, log_retain=2, snapshot_retain=3)
    cluster.start()
    first = wait_for_leader(cluster)
    return first, [each for each in cluster.machines.values() if each is not first]


def _write(cluster: Cluster, machine: Machine, numbers: range) -> None:
    """Write these numbers, and have the node compact its log after each."""
    for number in numbers:
        write = put(machine, number)
        until(cluster, lambda write=write: write.answered, "the write is acknowledged")
        machine.node.call(machine.node.store.tidy)


def _replay(cluster: Cluster) -> None:
    wait_for_leader(cluster)
    cluster.loop.run_until(cluster.loop.now + 2)
    for machine in cluster.machines.values():
        cluster.checker.history.replays(machine)


def the_log_waits_for_the_history(cluster: Cluster) -> None:
    """The log is compacted faster than segments are written, and the node crashes in between."""
    first, _ = _start(cluster)
    _write(cluster, first, range(10))
    first.crash()
    first.start()
    _write(cluster, first, range(10, 20))
    until(cluster, lambda: first.node.store.log.start.index > 10, "the log is compacted in the end")
    _replay(cluster)


def the_history_continues_after_a_snapshot(cluster: Cluster) -> None:
    """A follower installs a snapshot, so it never has the entries before that."""
    first, (away, _) = _start(cluster)
    away.close()
    _write(cluster, first, range(10))
    until(cluster, lambda: first.node.store.log.start.index > 5, "the leader compacts its log")
    away.start()
    until(cluster, lambda: cluster.checker.snapshots_installed > 0, "the follower installs a snapshot")
    _replay(cluster)


def the_history_has_only_what_was_committed(cluster: Cluster) -> None:
    """A leader that is cut off writes a segment, while its log ends with an entry that will be replaced."""
    first, others = _start(cluster)
    _write(cluster, first, range(5))
    links = [(first.address, each.address) for each in others]
    links += [(receiver, sender) for sender, receiver in links]
    cluster.network.block(links)
    put(first, 100)
    cluster.loop.run_until(cluster.loop.now + 3)
    if not first.parts.history._written_index:
        raise Violation("scenario", "the leader has written no segment")
    _write(cluster, others[0], range(5, 10))
    cluster.network.unblock(links)
    _replay(cluster)
