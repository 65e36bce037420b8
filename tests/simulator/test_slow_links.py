"""What slow links and a DNS outage look like to users. `slow_link_scenarios` shows that calls succeed meanwhile."""

import pytest

from replidict.copy.calls import given_up
from replidict.errors import ReplidictError
from replidict.options import Options
from tests.simulator.connected import both_ways, connected, wait
from tests.simulator.connected_scenarios import put_through, started
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios import put, until

pytestmark = pytest.mark.simulated


@pytest.fixture
def cluster():
    with new_cluster(1, 3, Options()) as cluster:
        yield cluster


def test_the_round_trip_follows_the_link(cluster):
    """A member without a connection has none."""
    _, leader, far = started(cluster)
    cluster.network.delay = 0.001, 0.001
    cluster.network.slow[leader.address, far.address] = 300.0
    wait(cluster, 2.0)
    trips = leader.node.round_trips()
    assert trips.pop(far.address) == pytest.approx(0.3, rel=0.2) and max(trips.values()) < 0.01
    far.crash()
    wait(cluster, 1.0)
    assert leader.node.round_trips().keys() == trips.keys()


def test_a_timeout_names_the_slow_link_to_the_leader(cluster):
    """It doesn't blame the majority, which has confirmed the write."""
    _, leader, follower = started(cluster)
    wait(cluster, 1.0)
    cluster.network.bandwidth[leader.address, follower.address] = 10_000
    write = put(follower, 1, "x" * 100_000)
    wait(cluster, 5.0)
    error = str(given_up(follower.node, write, 5.0))
    assert f"behind its leader, {leader.address}" in error and "majority" not in error


def test_a_timeout_names_the_slow_link_to_the_node(cluster):
    """It doesn't blame the majority, which has not seen the write yet."""
    listeners, leader, _ = started(cluster)
    program = connected(listeners, leader.address)
    cluster.network.bandwidth |= dict.fromkeys(both_ways(program.name, cluster.machines), 10_000)
    write = put_through(program, "large", 100_000)
    wait(cluster, 5.0)
    error = str(given_up(program.copy, write, 5.0))
    assert f"{leader.address} has not answered a ping" in error and "majority" not in error


@pytest.mark.parametrize("hangs", [False, True])
def test_a_program_fails_over_while_dns_is_down(cluster, hangs):
    """It has looked up the other members in advance."""

    def resolve(address):
        if not hangs:
            raise ReplidictError("the name can't be resolved")

    listeners, _, follower = started(cluster)
    program = connected(listeners, follower.address)
    wait(cluster, 1.0)
    program.resolve = resolve
    follower.crash()
    write = put_through(program, "key")
    until(cluster, lambda: write.answered, "its write is answered", 2.0)
    assert write.error is None
