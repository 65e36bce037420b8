"""What slow links and a DNS outage look like to users. `scenarios.slow_links` shows that calls succeed meanwhile."""

import pytest

from replidict.client import node_search
from replidict.errors import ReplidictError
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.calls import given_up
from replidict.local_copy.proposals import Write
from replidict.local_copy.reads import QueryRead
from replidict.messages.peer_messages import Propose
from replidict.messages.queries import Find, Pairs
from replidict.node.serving import connected_processes
from replidict.options import Options
from replidict.raft import state
from tests.simulator.connected import both_ways, connected, wait
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.basics import put, until
from tests.simulator.scenarios.connected import put_through, start_with_listeners
from tests.simulator.scenarios.slow_links import Programs

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster():
    with new_cluster(1, 3, Options()) as cluster:
        yield cluster


def test_the_round_trip_follows_the_link(cluster):
    """The leader's measured round trip to each member matches that link's delay. A crashed member has none."""
    _, leader, far = start_with_listeners(cluster)
    cluster.network.delay = 0.001, 0.001
    cluster.network.slow[leader.address, far.address] = 300.0  # a factor on the delay of 1 ms
    wait(cluster, 2.0)
    trips = leader.node.round_trips()
    assert trips.pop(far.address) == pytest.approx(0.3, rel=0.2) and max(trips.values()) < 0.01
    far.crash()
    wait(cluster, 1.0)
    assert leader.node.round_trips().keys() == trips.keys()


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("fault", "limit"), [("bandwidth", 4000), ("mtu", 1400)])
def test_a_slow_link_is_remembered_after_its_programs_have_left(cluster, monkeypatch, fault, limit):
    """The leader remembers that a link was slow for large messages, although heartbeats cross it promptly and the round
    trip looks normal. It forgets that after `DELAYS_KEPT`.
    """
    programs = Programs(cluster)
    leader = programs.first
    follower = programs.follower
    getattr(cluster.network, fault)[follower.address, leader.address] = limit
    programs.write(8)
    assert leader.node.round_trips()[follower.address] < 0.2
    ((address, (seconds, ago)),) = leader.node.engine.state.delays().items()
    assert address == follower.address and seconds > 0.2 and 0 < ago < 13
    monkeypatch.setattr(state, "DELAYS_KEPT", ago / 2)
    assert not leader.node.engine.state.delays()


def test_no_link_is_singled_out_if_all_members_are_far_apart(cluster):
    """If all links are equally slow, the round trips show that, and no link is reported as delayed."""
    _, leader, _ = start_with_listeners(cluster)
    cluster.network.delay = 0.12, 0.13
    wait(cluster, 5.0)
    assert min(leader.node.round_trips().values()) > 0.2 and not leader.node.engine.state.delays()


@pytest.mark.parametrize("is_own", [True, False])
def test_a_dropped_write_names_the_slow_link(cluster, is_own):
    """If a write is dropped because of a slow link, the error names the node on that link, and doesn't call the cluster
    overloaded.
    """
    programs = Programs(cluster, size=40_000)
    program = programs.of_follower
    node = programs.follower.address
    cluster.network.bandwidth[(program.name, node) if is_own else (node, programs.first.address)] = 70_000
    writes = []
    for _ in range(24):
        writes.append(programs.submit(program))
        wait(cluster, 0.25)
    errors = [str(write.error) for write in writes if write.error]
    assert errors and all(node in error and "the cluster is overloaded" not in error for error in errors)


def with_keys(cluster, count, size):
    """Return the leader of a cluster that has such keys, and a program without a copy on a follower."""
    listeners, leader, follower = start_with_listeners(cluster)
    items = [(encode_key(f"k{number}"), encode(f"{number}|".ljust(size))) for number in range(count)]
    leader.node.proposals.submit(Write(cmd.Update(items), 100, lambda: None))
    wait(cluster, 1.0)
    return leader, connected(listeners, follower.address, copy=())


@pytest.mark.parametrize("query", [Pairs(None), Find([encode_key("k0")])], ids=["scan", "get"])
def test_a_program_that_only_reads_leaves_a_slow_link(cluster, query):
    """A program that only reads moves to another node if its link is too slow, although answers keep arriving."""
    _, program = with_keys(cluster, 1, 40_000)
    node = program.link.address
    cluster.network.bandwidth[node, program.name] = 60_000
    for _ in range(32):
        program.copy.reads.submit(QueryRead(lambda: None, query, linearizable=False))
        wait(cluster, 0.25)
    assert program.link.address != node


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("count", "size"), [(3, 400_000), (4000, 10)])
def test_long_scans_in_a_row_do_not_start_over(cluster, count, size):
    """If a program's links to all nodes are slow, two long scans complete on the same connection while the dict
    changes.
    """
    leader, program = with_keys(cluster, count, size)
    connection = program.link.connection
    cluster.network.bandwidth |= {(address, program.name): count * (size + 20) / 6 for address in cluster.machines}
    scans = [QueryRead(lambda: None, Pairs(None), linearizable=False) for _ in range(2)]
    for scan in scans:
        program.copy.reads.submit(scan)
    for number in range(40):
        put(leader, number, "x")
        wait(cluster, 0.5)
    assert all(scan.answered for scan in scans) and program.link.connection is connection


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_a_timeout_names_the_slow_link_to_the_leader(cluster):
    """If a follower's write times out because the link from the leader is slow, the error says that the node is behind
    its leader, and doesn't blame the majority.
    """
    _, leader, follower = start_with_listeners(cluster)
    wait(cluster, 1.0)
    cluster.network.bandwidth[leader.address, follower.address] = 10_000
    write = put(follower, 1, "x" * 100_000)
    wait(cluster, 5.0)
    error = str(given_up(follower.node, write, 5.0))
    assert f"behind its leader, {leader.address}" in error and "majority" not in error


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_a_program_is_told_of_the_slow_link_behind_its_node(cluster):
    """If a program can't move to another node, and its node has a slow link from the leader, a write's timeout error
    names that leader, and doesn't blame the majority.
    """
    listeners, leader, follower = start_with_listeners(cluster)
    listeners.names |= {address: [follower.address] for address in cluster.machines}
    program = connected(listeners, follower.address)
    cluster.network.bandwidth[leader.address, follower.address] = 10_000
    write = put_through(program, "large", 100_000)
    wait(cluster, 5.0)
    error = str(given_up(program.copy, write, 5.0))
    assert f"behind its leader, {leader.address}" in error and "majority" not in error


def test_a_timeout_names_the_slow_link_to_the_node(cluster):
    """If a write times out because the program's own link is slow, the error says that the node has not answered a
    ping, and doesn't blame the majority.
    """
    listeners, leader, _ = start_with_listeners(cluster)
    program = connected(listeners, leader.address)
    cluster.network.bandwidth |= dict.fromkeys(both_ways(program.name, cluster.machines), 10_000)
    write = put_through(program, "large", 100_000)
    wait(cluster, 5.0)
    error = str(given_up(program.copy, write, 5.0))
    assert f"{leader.address} has not answered a ping" in error and "majority" not in error


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_a_moment_without_a_leader_does_not_restart_the_wait(cluster):
    """If a program's write is stuck on a bad link to a node, the program leaves that node in time, even if the node
    briefly has no leader meanwhile."""
    listeners, leader, follower = start_with_listeners(cluster)
    program = connected(listeners, follower.address)
    wait(cluster, 1.0)
    # Messages above 1,400 bytes no longer reach the node, so this write is stuck.
    cluster.network.mtu[program.name, follower.address] = 1400
    write = put_through(program, "key", 2000)
    wait(cluster, 2.2)
    # The node loses its leader for 0.6 seconds.
    link = [frozenset((leader.address, follower.address))]
    cluster.network.refuse_between(link)
    wait(cluster, 0.6)
    cluster.network.let_through(link)
    until(cluster, lambda: write.answered, "its write is answered", 2.0)


@pytest.mark.usefixtures("any_copy")
def test_an_old_write_moves_no_program_after_an_election(cluster):
    """A program doesn't change its node after an election because of an old write that was waiting for the previous
    leader.
    """
    listeners, leader, follower = start_with_listeners(cluster)
    program = connected(listeners, follower.address)
    wait(cluster, 1.0)
    connection = program.link.connection
    cluster.network.filter = lambda sender, receiver, message: not isinstance(message, Propose)
    put_through(program, "key")
    wait(cluster, 2.0)
    leader.crash(silently=True)
    wait(cluster, 5.0)
    assert program.link.connection is connection


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.usefixtures("any_copy")
def test_a_program_fails_over_while_dns_is_down(cluster, hangs):
    """If DNS fails or hangs and a program's node crashes, the program fails over, because it has looked up the other
    members in advance.
    """

    def resolve(address):
        if not hangs:
            raise ReplidictError("the name can't be resolved")

    listeners, _, follower = start_with_listeners(cluster)
    program = connected(listeners, follower.address)
    wait(cluster, 1.0)
    program.resolve = resolve
    follower.crash()
    write = put_through(program, "key")
    until(cluster, lambda: write.answered, "its write is answered", 2.0)
    assert write.error is None


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("any_copy")
def test_the_remembered_addresses_are_kept_up_to_date(cluster, monkeypatch):
    """A program refreshes the IP addresses that it has looked up in advance. So it can fail over while DNS hangs,
    although the other members' addresses have changed since it connected.
    """
    monkeypatch.setattr(node_search, "LOOKUP_REFRESH", 2.0)
    listeners, _, follower = start_with_listeners(cluster)
    # While the program connects, the other members' names resolve to a dead address.
    listeners.names |= {address: ["gone:1"] for address in cluster.machines if address != follower.address}
    program = connected(listeners, follower.address)
    listeners.names.clear()
    wait(cluster, 4.0)
    program.resolve = lambda address: None  # DNS hangs
    follower.crash()
    write = put_through(program, "key")
    until(cluster, lambda: write.answered, "its write is answered", 2.0)
    assert write.error is None


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.usefixtures("any_copy")
def test_another_cluster_at_a_remembered_address_stops_no_program(cluster, monkeypatch, hangs):
    """While DNS is down, a program doesn't stop if it finds another cluster at a remembered IP address, which may have
    been reused. It continues once it reaches its own cluster again.
    """

    def resolve(address):
        if not hangs:
            raise ReplidictError("the name can't be resolved")

    listeners, _, follower = start_with_listeners(cluster)
    program = connected(listeners, follower.address)
    wait(cluster, 2.0)
    program.resolve = resolve
    with monkeypatch.context() as reused:
        reused.setattr(connected_processes, "cluster_identity", lambda node: "another cluster")
        program.link.connection.close()
        wait(cluster, 3.0)
    assert program.copy.failure is None
    write = put_through(program, "key")
    until(cluster, lambda: write.answered, "its write is answered", 2.0)
    assert write.error is None
