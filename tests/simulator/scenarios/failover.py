"""Scenarios in which a leader's process ends, or seems to end (see `scenarios`)."""

from dataclasses import replace
from itertools import permutations

from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.machines import Machine
from tests.simulator.scenarios.basics import leader, until, wait_for_leader, without_handovers


def _a_leader_without_lease(cluster: Cluster) -> Machine:
    cluster.options = replace(cluster.options, lease_reads=False)
    cluster.start()
    return wait_for_leader(cluster)


def _term(machine: Machine) -> int:
    assert machine.node is not None
    return machine.node.engine.state.term


def _refusing(cluster: Cluster, machine: Machine, *others: Machine) -> list[frozenset[str]]:
    """Let a device between a machine and others refuse their connections."""
    pairs = [frozenset((machine.address, other.address)) for other in others]
    cluster.network.refuse_between(pairs)
    return pairs


def _leads_on(cluster: Cluster, first: Machine, term: int) -> None:
    if leader(cluster) is not first or _term(first) != term:
        raise Violation("manners", f"{first.address} lived, and leads term {term} no longer")


def a_killed_leader_is_replaced_at_once(cluster: Cluster) -> None:
    """If the leader's process is killed, the others elect a new one without waiting for the election timeout."""
    killed = _a_leader_without_lease(cluster)
    killed.crash()
    until(cluster, lambda: leader(cluster) is not None, "another leader", cluster.options.election_timeout / 2)


def distant_voters_need_one_election(cluster: Cluster) -> None:
    """Voters that are 80 ms apart don't split the vote when their leader is killed, although they stand together."""
    cluster.network.delay = (0.04, 0.044)
    killed = _a_leader_without_lease(cluster)
    for _ in range(5):
        cluster.loop.run_until(cluster.loop.now + 2)  # a node doesn't vote just after its start
        term = _term(killed)
        killed.crash()
        until(cluster, lambda: leader(cluster) is not None, "another leader")
        successor = leader(cluster)
        if _term(successor) != term + 1:
            raise Violation("manners", f"replacing {killed.address} took {_term(successor) - term} elections")
        killed.start()
        killed = successor


def a_hopeless_candidate_holds_nobody_back(cluster: Cluster) -> None:
    """Of five voters, the leader is killed. Only the survivor with the lowest address reaches a majority. It is
    elected, although the others outrank it, and keep asking for its pre-vote."""
    cluster.network.delay = (0.04, 0.044)
    killed = _a_leader_without_lease(cluster)
    cluster.loop.run_until(cluster.loop.now + 2)
    lowest, *others = sorted(address for address in cluster.machines if address != killed.address)
    cluster.network.block(list(permutations(others, 2)))
    killed.crash()
    until(cluster, lambda: leader(cluster) is cluster.machines[lowest], f"{lowest} leads", 2)


def a_leader_without_power_is_missed_in_time(cluster: Cluster) -> None:
    """If the leader's machine loses power, the others wait for the election timeout, because its silence is the only
    sign."""
    lost = _a_leader_without_lease(cluster)
    lost.crash(silently=True)
    timeout = cluster.options.election_timeout - cluster.options.heartbeat
    cluster.loop.run_until(cluster.loop.now + timeout - 0.05)
    if leader(cluster) is not None:
        raise Violation("manners", f"{lost.address} is given up before its election timeout was over")
    until(cluster, lambda: leader(cluster) is not None, "another leader")


def a_leader_that_loses_its_connections_leads_on(cluster: Cluster) -> None:
    """A leader stays the leader if its connections are closed repeatedly while its process is alive."""
    first = _a_leader_without_lease(cluster)
    term = _term(first)
    for _ in range(20):
        for connection in list(cluster.network._connections.values()):
            if first.address in connection.ends:
                cluster.network.cut(connection)
        cluster.loop.run_until(cluster.loop.now + cluster.options.election_timeout)
        _leads_on(cluster, first, term)


def who_alone_is_refused_disturbs_nobody(cluster: Cluster) -> None:
    """A leader stays the leader if only one follower's connections to it are refused."""
    first = _a_leader_without_lease(cluster)
    term = _term(first)
    other = next(machine for machine in cluster.machines.values() if machine is not first)
    without_handovers(cluster)
    pairs = _refusing(cluster, first, other)
    cluster.loop.run_until(cluster.loop.now + 5)
    _leads_on(cluster, first, term)
    cluster.network.let_through(pairs)
    cluster.loop.run_until(cluster.loop.now + 5)
    _leads_on(cluster, first, term)


def a_leader_with_a_lease_seems_to_have_ended(cluster: Cluster) -> None:
    """If both followers' connections are refused, they elect a new leader only after the old one's lease has ended."""
    cluster.start()
    first = wait_for_leader(cluster)
    _refusing(cluster, first, *(machine for machine in cluster.machines.values() if machine is not first))
    until(cluster, lambda: leader(cluster) not in (None, first), "another leader")
