"""Scenarios about who votes in a cluster that uses `discover`: deploys, zones, and members in bad health."""

from itertools import count, pairwise
from random import Random

from replidict.local_copy.proposals import Write
from replidict.messages.peer_messages import AppendEntries
from replidict.options import HAND_OVER_WITHIN, Options
from replidict.testing.simulator.machine import SimulatedNode
from tests.simulator.checked_cluster import Cluster
from tests.simulator.machines import Machine
from tests.simulator.scenarios.autopilot import actions, begin_closing, expect, join, members, start, wait, write
from tests.simulator.scenarios.basics import put, until

SOON = 4.0
"""A short `replace_after`."""

# -- deploys ----------------------------------------------------------------------------------------------------------


def close(cluster: Cluster, *machines: Machine) -> None:
    """Close nodes at the same moment. None of them may use up its time."""
    for machine in machines:
        begin_closing(machine)
    until(cluster, lambda: not any(machine.alive for machine in machines), "they stop", HAND_OVER_WITHIN / 2)


class Load:
    """Writes a new key ten times a second, on each of the `serving` machines in turn."""

    def __init__(self, cluster: Cluster, serving: list[Machine]) -> None:
        self._cluster = cluster
        self._serving = serving
        self._pending: dict[str, Write] = {}
        self._acknowledged: dict[str, float] = {}
        self._numbers = count()
        self._began = cluster.loop.now
        self._is_running = True
        self._write()

    def _write(self) -> None:
        for key, each in list(self._pending.items()):
            if each.answered and self._pending.pop(key).error is None:
                self._acknowledged[key] = self._cluster.loop.now
        if self._is_running:
            number = next(self._numbers)
            key = f"key {number}"
            self._pending[key] = put(self._serving[number % len(self._serving)], number, key=key)
            self._cluster.loop.after(0.1, self._write)

    def check(self) -> None:
        """Stop writing. No write may be lost, and no pause may have lasted three seconds."""
        cluster = self._cluster
        self._is_running = False
        self._write()
        times = [self._began, *self._acknowledged.values(), cluster.loop.now]
        pause = max(later - earlier for earlier, later in pairwise(times))
        expect(cluster, pause < 3, f"writes never pause for 3 s, let alone for {pause:.1f} s")
        for machine in self._serving:
            write(cluster, machine)
            lost = [key for key in self._acknowledged if machine.node.machine.find(key) is None]
            expect(cluster, not lost, f"{machine.address} has the writes {lost}")


def deploy(cluster: Cluster, *, stop_first: bool, same_address: bool = False) -> None:
    """Replace all machines twice, with empty disks. The next step begins as soon as the new node has applied a write,
    which is what `/readyz` says."""
    first, others, _ = start(cluster, standbys=0, replace_after=Options.replace_after)
    serving = [first, *others]
    load = Load(cluster, serving)
    for number in range(2 * len(serving)):
        old = serving[0]
        if stop_first:
            close(cluster, serving.pop(0))
        new = join(cluster, old.address if same_address else f"new{number}:7000")
        write(cluster, new)
        serving.append(new)
        if not stop_first:
            close(cluster, serving.pop(0))
    wait(cluster, 1)
    load.check()
    expect(cluster, members(cluster).voters == {machine.address for machine in serving}, "the new machines vote")


def start_then_stop(cluster: Cluster) -> None:
    """Each voter hands its vote to the new machine when it is closed."""
    deploy(cluster, stop_first=False)


def a_closed_voter_is_replaced_at_once(cluster: Cluster) -> None:
    """Its successor joins only after it has stopped."""
    _, (voter, _), _ = start(cluster, standbys=0, replace_after=600)
    close(cluster, voter)
    wait(cluster, 2)
    join(cluster, "new:7000")
    until(cluster, lambda: voter.address not in members(cluster).voters, "the closed voter has lost its vote")


def the_only_voter_is_closed(cluster: Cluster) -> None:
    """It promotes its successor and hands over to it, and waits until it has been demoted."""
    first, _, (standby,) = start(cluster, voter_count=1)
    close(cluster, first)
    write(cluster, standby)


def all_voters_close_at_once(cluster: Cluster) -> None:
    """With a standby for each voter, the whole cluster moves."""
    first, others, standbys = start(cluster, standbys=3)
    close(cluster, first, *others)
    expect(cluster, members(cluster).voters == {machine.address for machine in standbys}, "the standbys vote")
    write(cluster, standbys[0])


def a_voter_and_the_standby_close(cluster: Cluster) -> None:
    """A standby that is closing doesn't get the vote of a voter that is closing."""
    _, (voter, _), (standby,) = start(cluster)
    before = members(cluster)
    standby.node.call(standby.node.engine.autopilot.prepare_to_stop)
    wait(cluster, 0.1)
    close(cluster, voter)
    wait(cluster, 1)
    expect(cluster, members(cluster) == before, "nothing changes")


# -- health -----------------------------------------------------------------------------------------------------------


def the_standby_fails_when_it_is_promoted(cluster: Cluster) -> None:
    """The two voters that are left keep their majority."""
    first, (lost, _), (standby,) = start(cluster, replace_after=SOON)

    def fail(node: SimulatedNode) -> None:
        if standby.address in node.engine.state.members.voters:
            standby.crash()

    first.before_step = fail
    cluster.network.filter = lambda _, receiver, message: not (
        receiver == standby.address and standby.address in first.node.engine.state.members.voters
    )  # fmt: skip
    lost.crash()
    until(cluster, lambda: not standby.alive, "the standby is promoted")
    wait(cluster, 2)
    write(cluster, first)


def flap(cluster: Cluster, machine: Machine, up: float, down: float, times: int) -> None:
    for _ in range(times):
        machine.crash()
        wait(cluster, down)
        machine.start()
        wait(cluster, up)


def a_voter_crashes_in_a_loop(cluster: Cluster) -> None:
    """It is never silent for long, and loses its vote all the same. It doesn't get it back for its priority."""
    _, (flaky, _), _ = start(cluster)
    flaky.leader_priority = 2
    flap(cluster, flaky, up=2.5, down=1.5, times=7)
    expect(cluster, actions(cluster, flaky) == ["demoted"], "it loses its vote once")


def a_voter_never_catches_up(cluster: Cluster) -> None:
    """It answers every heartbeat, but gets no entries."""
    first, (behind, _), (standby,) = start(cluster, replace_after=SOON)
    cluster.network.filter = lambda _, receiver, message: not (
        receiver == behind.address and isinstance(message, AppendEntries) and message.entries
    )  # fmt: skip
    write(cluster, first)
    until(cluster, lambda: standby.address in members(cluster).voters, "it is replaced")
    expect(cluster, actions(cluster, behind) == ["demoted"], "it has lost its vote")


def two_members_flap(cluster: Cluster) -> None:
    """A voter and the only standby take turns at crashing. Nothing is gained by moving the vote again and again."""
    _, (voter, _), (standby,) = start(cluster)
    down = voter
    up = standby
    down.crash()
    for _ in range(14):
        wait(cluster, 2.5)
        down.start()
        up.crash()
        down, up = up, down
    expect(cluster, len(actions(cluster, voter)) <= 1, "the vote moves at most once")


def a_preferred_member_flaps(cluster: Cluster) -> None:
    """It is up for longer than `replace_after`, and then down for longer than that. It gets its vote back only once."""
    _, (flaky, _), _ = start(cluster, replace_after=3)
    flaky.leader_priority = 2
    flap(cluster, flaky, up=5.5, down=4.5, times=4)
    expect(cluster, actions(cluster, flaky) == ["demoted", "promoted", "demoted"], "the changes end")


def a_member_flaps_at_random(cluster: Cluster, rng: Random) -> None:
    """It crashes or is closed, and the placement would be better with it. Each time it loses its vote, it must stay up
    twice as long to get it back. It is never up for four times `replace_after`, so that happens twice at most."""
    first, others, standbys = start(cluster, standbys=rng.choice([1, 2]), replace_after=3)
    flaky = rng.choice([first, *others])
    flaky.leader_priority, flaky.zone = rng.choice([(2, ""), (1, "b")])
    for _ in range(8):
        if rng.random() < 0.5:
            close(cluster, flaky)
        else:
            flaky.crash(silently=rng.random() < 0.5)
        wait(cluster, rng.uniform(0.1, 6))
        flaky.start()
        wait(cluster, rng.uniform(1, 11))
    changes = [action for machine in (first, *others, *standbys) for action in actions(cluster, machine)]
    expect(cluster, actions(cluster, flaky).count("promoted") <= 2, f"it gets its vote back twice at most: {changes}")
    expect(cluster, len(changes) <= 10, f"no other vote moves: {changes}")


# -- zones ------------------------------------------------------------------------------------------------------------


def every_zone_is_lost_in_turn(cluster: Cluster) -> None:
    """Two machines are in each of three zones. At first, two of the voters are in the same one."""

    def voter_zones() -> list[str]:
        return sorted(cluster.machines[address].zone for address in members(cluster).voters)

    for machine, zone in zip(cluster.machines.values(), "aab", strict=True):
        machine.zone = zone
    start(cluster, standbys=0, replace_after=SOON)
    for number, zone in enumerate("bcc"):
        join(cluster, f"s{number}:7000", zone=zone)
    for zone in "abc":
        until(cluster, lambda: voter_zones() == ["a", "b", "c"], "the votes are spread", 3 * SOON)
        lost = [machine for machine in cluster.machines.values() if machine.zone == zone]
        for machine in lost:
            machine.crash(silently=True)
        write(cluster, next(machine for machine in cluster.machines.values() if machine.alive))
        until(cluster, lambda zone=zone: zone not in voter_zones() and len(voter_zones()) == 3, "it is replaced")
        for machine in lost:
            machine.start()
    until(cluster, lambda: voter_zones() == ["a", "b", "c"], "the votes are spread", 3 * SOON)
