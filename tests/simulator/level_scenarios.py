"""Scenarios with nodes of different releases (see `scenarios`)."""

from __future__ import annotations

from replidict.protocol.peer_messages import AddMember, AppendEntries, Message
from replidict.storage.schema import level_of
from replidict.testing.simulator.loop import Violation
from replidict.testing.simulator.machine import Machine
from replidict.version import LEVEL, OLDEST, THIS
from tests.simulator.checked_cluster import Cluster
from tests.simulator.disk import disk_of
from tests.simulator.member_scenarios import change
from tests.simulator.scenarios import a_leader, until


def _about_to_rise(cluster: Cluster) -> tuple[Machine, Machine, Machine]:
    """Start a cluster. Returns a leader and a follower that know the current level, and a node that doesn't know it
    yet."""
    third = next(iter(cluster.machines.values()))
    third.release = OLDEST
    cluster.start()
    first = a_leader(cluster)
    if first is third:
        second = next(machine for machine in cluster.machines.values() if machine is not first)
        assert first.node is not None
        first.node.engine.transfer.begin(second.address)
        first.wake()
        until(cluster, lambda: second.node is not None and second.node.engine.state.is_leader, "the second one leads")
        first = a_leader(cluster)
    second = next(machine for machine in cluster.machines.values() if machine not in (first, third))
    return first, second, third


def _install(machine: Machine, *, older: bool = False) -> None:
    machine.crash()
    machine.release = OLDEST if older else THIS
    machine.start()


def _no_entries_to(cluster: Cluster, *deaf: Machine) -> None:
    """Drop all log entries for these machines."""
    addresses = {machine.address for machine in deaf}

    def arrives(sender: str, receiver: str, message: Message) -> bool:
        return receiver not in addresses or not (isinstance(message, AppendEntries) and message.entries)

    cluster.network.filter = arrives


def _raised(cluster: Cluster) -> bool:
    return all(m.node is not None and m.node.machine.level == LEVEL for m in cluster.machines.values())


def an_older_release_is_put_back_too_late(cluster: Cluster) -> None:
    """A node that goes back to the older release after the level was raised gets nothing that it can't read.

    It had reported that it knows the level, and stopped before it heard that the level was raised. When it is upgraded,
    it takes part again.
    """
    first, second, third = _about_to_rise(cluster)
    assert first.node is not None and second.node is not None
    _no_entries_to(cluster, third)
    _install(third)
    until(cluster, lambda: first.node.machine.level == second.node.machine.level == LEVEL, "raised on two of three")  # type: ignore[union-attr]
    _install(third, older=True)
    cluster.network.filter = None
    cluster.loop.run_until(cluster.loop.now + 10)
    _install(third)
    until(cluster, lambda: _raised(cluster), "raised on all three")


def the_next_leader_has_an_older_follower(cluster: Cluster) -> None:
    """A follower disconnects from a node with an older release when it gets the entry that raises the level.

    So when the follower becomes the leader, it doesn't send that node the entry.
    """
    first, second, third = _about_to_rise(cluster)
    assert first.node is not None and second.node is not None
    _no_entries_to(cluster, second, third)
    _install(third)
    until(cluster, lambda: level_of(disk_of(first).format) == LEVEL, "the entry is on the leader's disk")
    _install(third, older=True)
    link = second.node.engine.peers[third.address]
    until(cluster, lambda: link.connected and link.release == OLDEST, "the second one is connected to the old third")
    _no_entries_to(cluster, third)
    until(cluster, lambda: level_of(disk_of(second).format) == LEVEL, "the entry is on the second one's disk")
    first.crash()
    cluster.network.filter = None
    cluster.loop.run_until(cluster.loop.now + 10)
    first.start()
    _install(third)
    until(cluster, lambda: _raised(cluster), "raised on all three")


def the_level_rises_when_everybody_knows_it(cluster: Cluster) -> None:
    """The level rises by itself when the last member is upgraded, and not before."""
    _, _, third = _about_to_rise(cluster)
    cluster.loop.run_until(cluster.loop.now + 5)
    _install(third)
    until(cluster, lambda: _raised(cluster), "raised on all three")


def a_learner_that_has_not_answered(cluster: Cluster) -> None:
    """The level does not rise before a learner has reported its release, even if all voters know the level."""
    first, _, third = _about_to_rise(cluster)
    assert first.node is not None
    engine = first.node.engine
    change(first, AddMember("n4:7000", voter=False))
    until(cluster, lambda: "n4:7000" in engine.state.committed_members.learners, "it is a learner")
    _install(third)
    cluster.loop.run_until(cluster.loop.now + 5)
    if engine.machine.level != OLDEST.level:
        raise Violation("levels", f"the level is {engine.machine.level}, and nobody knows what n4:7000 runs")
