"""Scenarios in which a connected process prefers the addresses that it was given, and returns to them."""

from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.connected import ConnectedProcess, both_ways, connected, wait
from tests.simulator.scenarios.basics import until
from tests.simulator.scenarios.connected import put_through, start_with_listeners

MTU = 1400


def a_given_node_fails(cluster: Cluster) -> None:
    """Its processes go to the other given node, and not to the third member."""
    listeners, first, follower = start_with_listeners(cluster)
    given = [first.address, follower.address]
    processes = [ConnectedProcess(listeners, f"c{number}", given) for number in range(12)]
    wait(cluster, 2.0)
    follower.crash()
    wait(cluster, 1.0)
    if {each.link.address for each in processes} != {first.address}:
        raise Violation("nearby", "a process uses a member that it was not given, although a given one is healthy")


def all_given_nodes_are_cut_off(cluster: Cluster) -> None:
    """They accept the process, but have no leader. It finds the majority, and stays there."""
    listeners, first, _ = start_with_listeners(cluster)
    given = [address for address in cluster.machines if address != first.address][:2]
    process = ConnectedProcess(listeners, "client", given)
    wait(cluster, 2.0)
    for address in given:
        cluster.network.block(both_ways(address, cluster.machines))
    write = put_through(process, "key")
    until(cluster, lambda: write.answered, "its write is answered", 5.0)
    connection = process.link.connection
    wait(cluster, 20.0)
    if process.link.connection is not connection:
        raise Violation("manners", "a process has returned to a node without a leader")


def _moves_while_large_writes_are_lost(cluster: Cluster, copy: tuple[str, ...] | None, seconds: int) -> int:
    """The given node passes every trial, because small messages reach it."""
    listeners, _, follower = start_with_listeners(cluster)
    process = connected(listeners, follower.address, copy=copy)
    cluster.network.mtu[process.name, follower.address] = MTU
    for number in range(seconds // 2):
        put_through(process, f"key {number}", 2 * MTU)
        wait(cluster, 2.0)
    return process.link._connections - 1


def a_given_node_is_slow(cluster: Cluster) -> None:
    """The process leaves it because its answers are overdue, and doesn't return soon."""
    if (moves := _moves_while_large_writes_are_lost(cluster, None, 20)) != 1:
        raise Violation("manners", f"{moves} moves instead of one")


def a_given_node_falls_silent_after_each_return(cluster: Cluster) -> None:
    """The process returns less and less often."""
    if not 3 <= (moves := _moves_while_large_writes_are_lost(cluster, (), 130)) <= 10:
        raise Violation("manners", f"{moves} moves instead of a few")
