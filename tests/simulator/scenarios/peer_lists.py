"""Scenarios in which nodes with `peers=` create a cluster, lose their directories and get them back (see
`scenarios`)."""

from collections.abc import Callable
from contextlib import closing
from functools import wraps

from replidict.messages.peer_messages import AddMember, AppendEntries, RemoveMember
from replidict.raft.configurations import MemberSet
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.hosts import PeerHost, PeerSite
from tests.simulator.scenarios.basics import Scenario, leader, put, until
from tests.simulator.scenarios.members import complete_change, request_change

LONG = 10.0
"""Longer than a replacement or the creation of a cluster takes, in simulated seconds."""


def with_peers(story: Callable[[Cluster, list[PeerHost]], None]) -> Scenario:
    """Give the machines `peers=`. Their first directories are those of founders of 1.3.3 that have never run."""

    @wraps(story)
    def scenario(cluster: Cluster) -> None:
        with closing(PeerSite(cluster)) as site:
            story(cluster, list(site.hosts.values()))

    return scenario


def _wait(cluster: Cluster, seconds: float = LONG) -> None:
    cluster.loop.run_until(cluster.loop.now + seconds)


def _members(cluster: Cluster) -> MemberSet:
    return cluster.checker.members.latest


def _write(cluster: Cluster, host: PeerHost, key: str) -> None:
    write = put(host.machine, 0, filler=key, key=key)
    until(cluster, lambda: write.answered and write.error is None, f"{key} is acknowledged")


def _upgraded(cluster: Cluster, hosts: list[PeerHost]) -> list[PeerHost]:
    """Let the founders elect a leader as they did before 2.0, and write a key. Returns them, the leader first."""
    for host in hosts:
        host.machine.start()
    for host in hosts:
        _write(cluster, host, f"first of {host.address}")
    return sorted(hosts, key=lambda host: host.machine is not leader(cluster))


def _await_vote(cluster: Cluster, host: PeerHost) -> None:
    def votes() -> bool:
        return host.address in _members(cluster).voters and cluster.checker.members.is_member(host.machine)

    until(cluster, votes, f"{host.address} votes", 2 * LONG)


def _empty(host: PeerHost) -> None:
    host.wipe()
    host.start()


def _stays_empty(cluster: Cluster, host: PeerHost, why: str) -> None:
    """Check that a node without a cluster remains one, and says why."""
    _wait(cluster)
    if host.newcomer is None:
        raise Violation("peers", f"{host.address} has become a member, although it should wait for {why}")
    if why not in host.newcomer.waiting_for:
        raise Violation("peers", f"{host.address} waits for {host.newcomer.waiting_for}, not for {why}")


def _claim(cluster: Cluster, asked: PeerHost, address: str) -> None:
    """Keep asking for the place of a member, as a node that doesn't have its address. It must never get it."""
    for _ in range(20):
        request_change(asked.machine, AddMember(address, True, "impostor", in_place=True))
        _wait(cluster, 0.3)
    if address not in _members(cluster).voters:
        raise Violation("peers", f"{address} has lost its vote to a node that has only claimed its address")


# -- creating a cluster -----------------------------------------------------------------------------------------------


@with_peers
def an_empty_majority_waits(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """Two of three nodes lose their disks while the third is down."""
    keeper, *others = _upgraded(cluster, hosts)
    keeper.crash()
    for host in others:
        _empty(host)
    _stays_empty(cluster, others[0], f"an answer from {keeper.address}")


@with_peers
def the_lists_differ(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """One node lists only one of the two others."""
    first, second, _ = hosts
    first.machine.peers = [first.address, second.address]
    for host in hosts:
        host.start()
    for host in hosts:
        _stays_empty(cluster, host, f"{first.address} has peers=[{first.address}, {second.address}]")


@with_peers
def empty_founders_of_an_old_release_wait(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """Two of three founders were started with 1.3.3, and have never met."""
    *started, missing = hosts
    for host in started:
        host.start()
    _stays_empty(cluster, started[0], f"an answer from {missing.address}")


@with_peers
def an_old_founder_that_has_voted_stays_a_member(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """It has elected a leader whose entries have not reached it, and is upgraded. The leader needs it."""
    cluster.network.filter = lambda sender, receiver, message: not isinstance(message, AppendEntries)
    for host in hosts[:2]:
        host.machine.start()
    until(cluster, lambda: leader(cluster) is not None, "a leader")
    for host in hosts[:2]:
        host.crash()
    cluster.network.filter = None
    for host in hosts[:2]:
        host.start()
    _write(cluster, hosts[0], "key")


# -- taking a member's place ------------------------------------------------------------------------------------------


@with_peers
def every_disk_is_lost_in_turn(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """The leader's disk is lost first. Each node gets the data and its vote back by itself."""
    for host in _upgraded(cluster, hosts):
        _empty(host)
        _await_vote(cluster, host)
        _write(cluster, host, host.address)


@with_peers
def the_third_founder_starts_after_the_upgrade(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """The cluster has never met it, so it might also be one that has voted, and then lost its disk."""
    *founders, late = hosts
    _upgraded(cluster, founders)
    _empty(late)
    _await_vote(cluster, late)


@with_peers
def a_removed_node_stays_out(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """Its request to be admitted has crossed its removal. It returns only after it was added again."""
    first, _, removed = _upgraded(cluster, hosts)
    removed.wipe()
    complete_change(cluster, RemoveMember(removed.address))
    request_change(first.machine, AddMember(removed.address, True, removed.node_id, in_place=True))
    removed.start()
    _stays_empty(cluster, removed, f"replidict add {removed.address}")
    request_change(first.machine, AddMember(removed.address, True))
    _await_vote(cluster, removed)


@with_peers
def a_read_replica_stays_one(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """It is added as a read replica, starts with `peers=`, and later loses its disk."""
    *_, replica = _upgraded(cluster, hosts)
    replica.crash()
    complete_change(cluster, RemoveMember(replica.address))
    complete_change(cluster, AddMember(replica.address, voter=False))
    for _ in range(2):
        _empty(replica)
        _write(cluster, replica, replica.node_id)
        _wait(cluster, 2.0)
        if replica.address in _members(cluster).voters:
            raise Violation("peers", f"the read replica {replica.address} has got a vote")


@with_peers
def a_running_member_is_not_replaced(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """The leader's calls to the member's address reach an empty node, while the member is still connected."""
    first, _, member = _upgraded(cluster, hosts)
    cluster.answers_at[member.address] = "impostor"
    _claim(cluster, first, member.address)


@with_peers
def a_claim_is_not_enough(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """A member is down, and a node on another machine was given its address by mistake."""
    first, _, member = _upgraded(cluster, hosts)
    member.crash()
    _claim(cluster, first, member.address)


# -- a directory that returns -----------------------------------------------------------------------------------------


@with_peers
def two_directories_take_turns(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """A volume is not mounted, then it is, and so on. Each time, the directory lacks the latest write."""
    first, _, host = _upgraded(cluster, hosts)
    _empty(host)
    for number in range(4):
        _await_vote(cluster, host)
        _write(cluster, first, f"key {number}")
        host.mount(host.volumes[number % 2])
        host.start()
    _await_vote(cluster, host)


@with_peers
def a_displaced_directory_is_not_the_only_voter(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """While a directory is away, its successor becomes the only voter. A read replica tells it so when it returns."""
    replica, other, host = _upgraded(cluster, hosts)
    _empty(host)
    _await_vote(cluster, host)
    for gone in (replica, other):
        complete_change(cluster, RemoveMember(gone.address))
        gone.wipe()
    complete_change(cluster, AddMember(replica.address, voter=False))
    replica.start()
    _write(cluster, replica, "latest")
    host.mount(host.volumes[0])
    host.start()
    until(cluster, lambda: host.machine.node.engine.state.is_displaced, "it knows that it is displaced")
    _wait(cluster)


@with_peers
def a_displaced_directory_completes_no_majority(cluster: Cluster, hosts: list[PeerHost]) -> None:
    """Only the leader and the directory's successor have a write. Both go down, and the directory returns."""
    first, lagging, host = _upgraded(cluster, hosts)
    _empty(host)
    _await_vote(cluster, host)
    _wait(cluster, 1.0)
    lagging.crash()
    _write(cluster, first, "latest")
    first.crash()
    host.mount(host.volumes[0])
    host.start()
    lagging.start()
    _wait(cluster)
    first.start()
    _await_vote(cluster, host)
