"""Scenarios with nodes of different releases (see `scenarios`)."""

import random

from replidict.messages import copy_messages as msg
from replidict.messages.peer_messages import AddMember, AppendEntries, LinksAre, Message, RemoveMember
from replidict.node.feature_level import PROGRAMS_WAIT
from replidict.storage.schema import level_of
from replidict.testing.simulator.loop import Violation
from replidict.version import LEVEL, OLDEST, THIS
from tests.simulator.checked_cluster import Cluster
from tests.simulator.connected import Listeners, SimulatedEnd
from tests.simulator.disk import disk_of
from tests.simulator.machines import Machine
from tests.simulator.scenarios.basics import until, wait_for_leader
from tests.simulator.scenarios.members import request_change


def _about_to_rise(cluster: Cluster) -> tuple[Machine, Machine, Machine]:
    """Start a cluster. Returns a leader and a follower that know the current level, and a node that doesn't know it
    yet."""
    third = next(iter(cluster.machines.values()))
    third.release = OLDEST
    cluster.start()
    first = wait_for_leader(cluster)
    if first is third:
        second = next(machine for machine in cluster.machines.values() if machine is not first)
        assert first.node is not None
        first.node.engine.transfer.begin(second.address)
        first.wake()
        until(cluster, lambda: second.node is not None and second.node.engine.state.is_leader, "the second one leads")
        first = wait_for_leader(cluster)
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
    request_change(first, AddMember("n4:7000", voter=False))
    until(cluster, lambda: "n4:7000" in engine.state.committed_members.learners, "it is a learner")
    _install(third)
    cluster.loop.run_until(cluster.loop.now + 5)
    if engine.machine.level != OLDEST.level:
        raise Violation("levels", f"the level is {engine.machine.level}, and nobody knows what n4:7000 runs")


# -- programs of the previous release ---------------------------------------------------------------------------------


def _wait(cluster: Cluster, seconds: float) -> None:
    cluster.loop.run_until(cluster.loop.now + seconds)


def _old_program(listeners: Listeners, machine: Machine) -> SimulatedEnd:
    """Connect a program of an earlier release, which must never be sent away."""

    def on_message(body: bytearray) -> None:
        if isinstance(message := msg.decode_to_connected(body), msg.AttachRefused):
            raise Violation("levels", f"{machine.address} sends a program away: {message.why}")

    loop = listeners.world.loop
    rng = random.Random(0)
    end = SimulatedEnd(listeners.world, rng, "program", lambda: loop.now, lambda function: function())
    end.listen(on_message, lambda: None)
    listeners.connect(end, machine.address, rng)
    until(listeners.world, end.poll_handshake, "the handshake is over")
    end.send(msg.encode(msg.Connect(msg.VERSION, OLDEST.version, "", 0, False, 0.0, OLDEST.level)))
    return end


def _rises_without(cluster: Cluster, program: SimulatedEnd) -> None:
    """The level stays while the program does, and then rises by itself."""
    _wait(cluster, 2 * PROGRAMS_WAIT)
    program.close()
    running = [machine.node for machine in cluster.machines.values() if machine.node is not None]
    until(cluster, lambda: all(node.machine.level == LEVEL for node in running), "raised", PROGRAMS_WAIT + 1)


def an_old_program_stays(cluster: Cluster) -> None:
    """The level waits for a program that a follower serves, and every member says so."""
    listeners = Listeners(cluster)
    _, second, third = _about_to_rise(cluster)
    _wait(cluster, 1)
    program = _old_program(listeners, second)
    _install(third)
    _wait(cluster, 2 * PROGRAMS_WAIT)
    for machine in cluster.machines.values():
        assert machine.node is not None
        if f"{second.address} serves programs" not in (said := str(machine.node.status().level_waits_for)):
            raise Violation("levels", f"{machine.address} says that the level waits for {said}")
    _rises_without(cluster, program)


def an_old_program_is_between_two_nodes(cluster: Cluster) -> None:
    """The level waits for a program that is slow to reconnect, after its connection broke or its node restarted."""
    listeners = Listeners(cluster)
    first, second, third = _about_to_rise(cluster)
    _install(third)
    _wait(cluster, PROGRAMS_WAIT - 2)
    program = _old_program(listeners, second)
    _wait(cluster, 2 * PROGRAMS_WAIT)
    program.close()
    _wait(cluster, PROGRAMS_WAIT - 1)
    _old_program(listeners, first)
    _wait(cluster, 2 * PROGRAMS_WAIT)
    _install(first)
    _wait(cluster, PROGRAMS_WAIT - 1)
    _rises_without(cluster, _old_program(listeners, third))


def a_hold_is_reported_late(cluster: Cluster) -> None:
    """The level waits for a member that answers the leader, but whose report has not arrived."""
    listeners = Listeners(cluster)
    _, _, third = _about_to_rise(cluster)
    cluster.network.filter = lambda sender, _, message: sender != third.address or not isinstance(message, LinksAre)
    _install(third)
    _wait(cluster, 5)
    _old_program(listeners, third)
    _wait(cluster, 2 * PROGRAMS_WAIT)


def the_member_of_an_old_program_is_removed(cluster: Cluster) -> None:
    """The level waits until the program has had time to find another member."""
    listeners = Listeners(cluster)
    first, second, third = _about_to_rise(cluster)
    _install(third)
    _wait(cluster, 5)
    program = _old_program(listeners, third)
    _wait(cluster, 2 * PROGRAMS_WAIT)
    request_change(first, RemoveMember(third.address))
    program.close()
    _wait(cluster, PROGRAMS_WAIT - 1)
    _rises_without(cluster, _old_program(listeners, second))


def the_last_old_member_is_removed(cluster: Cluster) -> None:
    """The level waits for the programs of an old member that is removed instead of being upgraded."""
    listeners = Listeners(cluster)
    first, second, third = _about_to_rise(cluster)
    _wait(cluster, 2 * PROGRAMS_WAIT)
    request_change(first, RemoveMember(third.address))
    _wait(cluster, PROGRAMS_WAIT - 1)
    _rises_without(cluster, _old_program(listeners, second))
