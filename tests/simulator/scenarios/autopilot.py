"""Scenarios of a cluster that uses `discover` (see `scenarios`). Each begins with the cluster's founders as voters."""

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from replidict.messages.peer_messages import AddMember, RemoveMember, TransferTo, Verdict
from replidict.node.admin import RETRY_PAUSE
from replidict.options import HAND_OVER_WITHIN
from replidict.raft.configurations import MemberSet
from replidict.runtime.threads import Call
from replidict.storage.directory import InitialState
from replidict.testing.simulator.loop import Violation
from replidict.testing.simulator.machine import CLUSTER_ID, SimulatedNode
from tests.simulator.checked_cluster import Cluster
from tests.simulator.machines import Machine
from tests.simulator.scenarios.basics import leader, put, until, wait_for_leader, without_handovers
from tests.simulator.scenarios.members import complete_change, request_change

REPLACE_AFTER = 15.0
FORGET_AFTER = 25.0

# -- helpers ----------------------------------------------------------------------------------------------------------


def members(cluster: Cluster) -> MemberSet:
    return cluster.checker.members.latest


def wait(cluster: Cluster, seconds: float) -> None:
    cluster.loop.run_until(cluster.loop.now + seconds)


def expect(cluster: Cluster, condition: bool, what: str) -> None:
    if not condition:
        raise Violation("scenario", f"{what}: not so, with {members(cluster)}")


def actions(cluster: Cluster, machine: Machine) -> list[str]:
    """Return what the leader has done to a member by itself."""
    return [each.action for each in members(cluster).changes if each.address == machine.address]


def start(
    cluster: Cluster, standbys: int = 1, voter_count: int = 3, replace_after: float = REPLACE_AFTER
) -> tuple[Machine, list[Machine], list[Machine]]:
    """Start the founders with `discover`, and let standbys join. Returns the leader, the other voters and the
    standbys, once all have been live for a while."""
    cluster.options = replace(cluster.options, replace_after=replace_after, forget_after=FORGET_AFTER)
    founders = list(cluster.machines.values())
    for machine in founders:
        machine.voter_count = voter_count
    cluster.start()
    until(cluster, lambda: members(cluster).autopilot is not None, "the cluster adopts voter_count")
    joined = [join(cluster, f"s{number}:7000", voter_count=voter_count) for number in range(standbys)]
    wait(cluster, 6)
    first = wait_for_leader(cluster)
    return first, [machine for machine in founders if machine is not first], joined


def ask_to_join(cluster: Cluster, wanted: AddMember, seconds: float) -> tuple[Verdict, str]:
    """Repeat a request to join until it is granted or refused, or the time is up. Returns the last answer."""
    deadline = cluster.loop.now + seconds
    answer = ("later", "no leader")
    while cluster.loop.now < deadline and answer[0] not in ("done", "never"):
        answers = [] if (machine := leader(cluster)) is None else request_change(machine, wanted)
        wait(cluster, 0.2)
        answer = answers[0] if answers else answer
    return answer


def wipe(cluster: Cluster, address: str) -> Machine:
    """Run a node with an empty disk at an address. It answers calls, but belongs to no cluster and knows no member."""
    empty = cluster.founding([address])
    if (machine := cluster.machines.get(address)) is None:
        machine = cluster.add(address, empty)
    else:
        machine.crash()
        machine.replace_disk(empty)
    cluster.answers_at[address] = empty.node_id
    return machine


def try_to_join(cluster: Cluster, machine: Machine, seconds: float) -> bool:
    """Let a machine with an empty disk ask to join, and start its node if it is admitted in time."""
    node_id = machine.disk.node_id
    wanted = AddMember(machine.address, machine.voter, node_id, machine.voter_count or 0)
    if ask_to_join(cluster, wanted, seconds)[0] != "done" or members(cluster).node_ids.get(machine.address) != node_id:
        return False
    del cluster.answers_at[machine.address]
    machine.replace_disk(InitialState(CLUSTER_ID, node_id, members(cluster).stored()))
    machine.start()
    return True


def join(
    cluster: Cluster,
    address: str,
    *,
    voter: bool = True,
    voter_count: int | None = 3,
    zone: str = "",
    priority: int = 1,
) -> Machine:
    machine = wipe(cluster, address)
    machine.voter = voter
    machine.voter_count = voter_count
    machine.zone = zone
    machine.leader_priority = priority
    expect(cluster, try_to_join(cluster, machine, 10), f"{address} joins")
    return machine


def begin_closing(machine: Machine) -> None:
    """Close a node as `NodeRunner.close` does: it keeps running until it may stop, or until its time is up."""
    node = machine.node
    loop = machine.cluster.loop
    deadline = loop.now + HAND_OVER_WITHIN

    def poll(call: Call[bool] | None) -> None:
        if node is None or machine.node is not node:
            return
        if loop.now >= deadline or (call is not None and call.done() and call.result()):
            machine.close()
        else:
            pending = node.call(node.engine.autopilot.prepare_to_stop) if call is None or call.done() else call
            loop.after(RETRY_PAUSE, partial(poll, pending))

    poll(None)


def restart(cluster: Cluster, machine: Machine, voter_count: int | None) -> None:
    machine.close()
    machine.voter_count = voter_count
    machine.start()
    wait(cluster, 4)


def links(cluster: Cluster, *machines: Machine) -> list[tuple[str, str]]:
    """Return both directions of the links between these machines and all others."""
    inside = [machine.address for machine in machines]
    pairs = [(one, other) for one in inside for other in cluster.machines if other not in inside]
    return pairs + [(other, one) for one, other in pairs]


def hand_over(cluster: Cluster, to: Machine) -> None:
    for _ in range(50):
        if (machine := leader(cluster)) is to:
            return
        if machine is not None:
            request_change(machine, TransferTo(to.address))
        wait(cluster, 0.2)
    raise Violation("scenario", f"{to.address} does not take over")


def write(cluster: Cluster, machine: Machine) -> None:
    done = put(machine, round(cluster.loop.now * 1e6))
    until(cluster, lambda: done.answered and done.error is None, f"a write on {machine.address}")


def begin_outage(cluster: Cluster, rng: random.Random) -> Callable[[], None]:
    """Begin a random fault that may make members silent, and return the function that ends it. Let it last for
    less or more than `replace_after` and `forget_after`."""
    running = [machine for machine in cluster.machines.values() if machine.reachable]
    if len(running) < 2:
        return lambda: None
    one, other = rng.sample(running, 2)
    kind = rng.choice(("crash", "power", "pause", "alone", "pair", "link"))
    cluster.trace.note(one.address, "outage", kind)
    if kind in ("crash", "power"):
        one.crash(silently=kind == "power")
        node_id = one.disk.node_id
        return lambda: one.start() if not one.alive and one.disk.node_id == node_id else None
    if kind == "pause":
        one.pause()
        return one.resume
    if kind == "link":
        blocked = [(one.address, other.address), (other.address, one.address)]
    else:
        blocked = links(cluster, one) if kind == "alone" else links(cluster, one, other)
    cluster.network.block(blocked)
    return partial(cluster.network.unblock, blocked)


# -- voters -----------------------------------------------------------------------------------------------------------


def _is_replaced_in_time(cluster: Cluster, lost: Machine, standby: Machine, meanwhile: Callable[[], None]) -> None:
    deadline = cluster.loop.now + REPLACE_AFTER + 10
    lost.crash(silently=True)
    meanwhile()
    until(cluster, lambda: standby.address in members(cluster).voters, "it is replaced", deadline - cluster.loop.now)
    expect(cluster, len(members(cluster).voters) == 3 and actions(cluster, lost) == ["demoted"], "three vote")
    next(m for a, m in cluster.machines.items() if a in members(cluster).voters and m is not standby).crash()
    write(cluster, standby)


def a_lost_voter_is_replaced(cluster: Cluster) -> None:
    """A standby gets the vote of a lost follower, and the cluster then survives another loss."""
    _, (lost, _), (standby,) = start(cluster)
    expect(cluster, members(cluster).standbys == {standby.address}, "the fourth member is a standby")
    _is_replaced_in_time(cluster, lost, standby, lambda: None)


def a_lost_leader_is_replaced(cluster: Cluster) -> None:
    """So it is if the leader is lost, even if leadership moves again shortly before `replace_after` is over."""
    lost, others, (standby,) = start(cluster)

    def move_leadership() -> None:
        wait(cluster, REPLACE_AFTER - 2)
        hand_over(cluster, next(machine for machine in others if machine is not leader(cluster)))

    _is_replaced_in_time(cluster, lost, standby, move_leadership)


def short_outages_change_nothing(cluster: Cluster) -> None:
    """A voter keeps its vote through any number of outages that are shorter than `replace_after`."""
    _, (flaky, _), _ = start(cluster)
    before = members(cluster)
    for _ in range(3):
        flaky.crash()
        wait(cluster, REPLACE_AFTER - 4)
        flaky.start()
        wait(cluster, 7)
    expect(cluster, members(cluster) == before, "nothing changes")


def _leads_after_an_absence(cluster: Cluster, begin_absence: Callable[[Machine], Callable[[], None]]) -> None:
    _, (absent, _), (victim,) = start(cluster)
    cluster.options = replace(cluster.options, forget_after=REPLACE_AFTER - 6)
    restart(cluster, absent, 3)
    end_absence = begin_absence(absent)
    wait(cluster, REPLACE_AFTER - 2)
    victim.crash()
    end_absence()
    hand_over(cluster, absent)
    wait(cluster, 3)
    expect(cluster, not actions(cluster, victim), "the member that has just gone down keeps its place")


def a_paused_node_leads(cluster: Cluster) -> None:
    """A node that leads after a long pause doesn't take the pause for the silence of a member that is restarting."""

    def pause(machine: Machine) -> Callable[[], None]:
        def resume() -> None:
            wait(cluster, 0.5)  # the news that the other member is down is waiting for it
            machine.resume()

        machine.pause()
        return resume

    _leads_after_an_absence(cluster, pause)


def a_node_that_was_cut_off_leads(cluster: Cluster) -> None:
    """Nor does a node take the time in which it was cut off for the silence of the others."""

    def cut_off(machine: Machine) -> Callable[[], None]:
        cluster.network.block(links(cluster, machine))
        return cluster.network.heal

    _leads_after_an_absence(cluster, cut_off)


def one_link_is_down(cluster: Cluster) -> None:
    """A voter that only the leader can't reach is not silent. It keeps its vote while it has all entries."""
    first, (far, _), _ = start(cluster)
    without_handovers(cluster)
    before = members(cluster)
    cluster.network.block([(first.address, far.address), (far.address, first.address)])
    wait(cluster, REPLACE_AFTER + 10)
    expect(cluster, members(cluster) == before, "nothing changes")


def too_many_voters(cluster: Cluster) -> None:
    """Five voters adopt `voter_count=3`. Each keeps its vote until it is silent, and the last three keep it anyway."""
    _, others, _ = start(cluster, standbys=0)
    wait(cluster, REPLACE_AFTER + 5)
    expect(cluster, len(members(cluster).voters) == 5, "all five vote")
    for machine, left in zip(others, (4, 3, 3), strict=False):
        machine.crash()
        wait(cluster, FORGET_AFTER + 5)
        expect(cluster, len(members(cluster).voters) == left, f"{left} voters are left")


def no_standby_is_fit(cluster: Cluster) -> None:
    """Neither a read replica nor a standby that lags behind gets a vote, even if a voter is missing."""
    first, (goes, _), (behind, restarted) = start(cluster, standbys=2)
    join(cluster, "reader:7000", voter=False)
    restarted.voter = False
    restart(cluster, restarted, 3)
    cluster.network.filter = lambda _, receiver, message: (
        not (receiver == behind.address and hasattr(message, "entries"))
    )
    write(cluster, first)
    wait(cluster, 1)
    request_change(first, RemoveMember(goes.address))
    wait(cluster, 5)
    expect(cluster, len(members(cluster).voters) == 2, "two voters are left")
    cluster.network.filter = None
    until(cluster, lambda: behind.address in members(cluster).voters, "the standby catches up and votes")


def voters_are_removed_in_a_hurry(cluster: Cluster) -> None:
    """An operator who removes one voter right after another doesn't outrun the promotion of the standbys."""
    first, others, _ = start(cluster, standbys=2)
    sizes = set()

    def ask_for_removals(node: SimulatedNode) -> None:
        sizes.add(len(node.engine.state.members.voters))
        for machine in others:
            node.engine.reconfiguration.ask(RemoveMember(machine.address), lambda *answer: None)

    first.before_step = ask_for_removals
    until(cluster, lambda: all(machine.address not in members(cluster).all for machine in others), "both are removed")
    until(cluster, lambda: len(members(cluster).voters) == 3, "three vote")
    expect(cluster, sizes == {2, 3}, "at most one voter was missing")


def a_minority_waits(cluster: Cluster) -> None:
    """One voter and two standbys change nothing, however long the other two voters are gone."""
    first, others, _ = start(cluster, standbys=2)
    before = members(cluster)
    for machine in others:
        machine.crash()
    wait(cluster, FORGET_AFTER + 10)
    assert first.node is not None
    expect(cluster, first.node.engine.state.members == before and leader(cluster) is None, "nothing changes")


# -- voter_count ------------------------------------------------------------------------------------------------------


def voter_count_binds_every_leader(cluster: Cluster) -> None:
    """A leader with another `voter_count` goes by the cluster's, until all members have the new one."""
    first, others, standbys = start(cluster, standbys=2)
    restart(cluster, others[0], 5)
    hand_over(cluster, others[0])
    for machine in (first, others[1], *standbys):
        wait(cluster, 2)
        expect(cluster, len(members(cluster).voters) == 3, "three vote")
        restart(cluster, machine, 5)
    until(cluster, lambda: len(members(cluster).voters) == 5, "five vote")


def discover_is_adopted_and_dropped(cluster: Cluster) -> None:
    """A cluster adopts `voter_count` once the last voter uses `discover`, and drops it once no member does."""
    cluster.start()
    wait_for_leader(cluster)
    for machine in list(cluster.machines.values()):
        expect(cluster, members(cluster).autopilot is None, "the cluster is as before")
        restart(cluster, machine, 3)
        hand_over(cluster, machine)
        wait(cluster, 1)
    standby = join(cluster, "s0:7000")
    for machine in cluster.machines.values():
        wait(cluster, 2)
        expect(cluster, members(cluster).standbys == {standby.address}, "the fourth member is a standby")
        restart(cluster, machine, None)
    until(cluster, lambda: len(members(cluster).voters) == 4, "all vote")


# -- forgetting -------------------------------------------------------------------------------------------------------


def forgotten_members_return(cluster: Cluster) -> None:
    """Silent standbys and read replicas are forgotten, and come back as what they were, restarted or reconnected. A
    member that doesn't use `discover` is never forgotten."""
    first, _, (stopped, cut_off) = start(cluster, standbys=2)
    reader = join(cluster, "reader:7000", voter=False)
    other = join(cluster, "other:7000", voter_count=None)
    wait(cluster, 7)
    before = members(cluster)
    for machine in (stopped, reader, other):
        machine.crash()
    cluster.network.block(links(cluster, cut_off))
    wait(cluster, FORGET_AFTER + 6)
    expect(cluster, members(cluster).learners == {other.address}, "three are forgotten")
    write(cluster, first)

    # One of them learns that it was forgotten while the leader can't hear it, and is then restarted.
    cluster.network.block([(stopped.address, first.address)])
    stopped.start()
    wait(cluster, 4)
    expect(
        cluster,
        stopped.node is not None and stopped.address not in stopped.node.store.member.members.learners,
        "it knows",
    )
    restart(cluster, stopped, 3)

    cluster.network.heal()
    reader.voter = True
    reader.start()
    until(cluster, lambda: members(cluster).learners == before.learners, "all are back")
    after = members(cluster)
    expect(cluster, (after.node_ids, after.readers) == (before.node_ids, before.readers), "they are what they were")
    for machine in (stopped, cut_off, reader):
        expect(cluster, actions(cluster, machine) == ["forgotten", "returned"], "the changes are listed")
        write(cluster, machine)


def removed_members_stay_out(cluster: Cluster) -> None:
    """A member that an operator has removed stays out, whether or not it had been forgotten before."""
    _, _, (early, late) = start(cluster, standbys=2)
    early.crash()
    late.crash()
    complete_change(cluster, RemoveMember(early.address))
    wait(cluster, FORGET_AFTER + 3)
    expect(cluster, actions(cluster, late) == ["forgotten"], "the other one is forgotten")
    complete_change(cluster, RemoveMember(late.address))
    early.start()
    late.start()
    until(cluster, lambda: early.removed and late.removed, "both stop")
    expect(cluster, not members(cluster).learners, "neither is a member")


# -- lost disks -------------------------------------------------------------------------------------------------------


def every_disk_is_lost_in_turn(cluster: Cluster) -> None:
    """A node with an empty disk replaces the member at its address, and becomes a voter."""
    start(cluster, standbys=0)
    for address in list(cluster.machines):
        machine = join(cluster, address)
        until(cluster, lambda: len(members(cluster).voters) == 3, "three vote again")
        expect(cluster, actions(cluster, machine) == ["replaced", "promoted"], "it was removed first")
        write(cluster, machine)


def an_address_is_used_twice(cluster: Cluster) -> None:
    """A newcomer doesn't replace a member that is connected, even if calls to the address reach the newcomer."""
    _, (member, _), _ = start(cluster, standbys=0)
    before = members(cluster)
    node_id = cluster.new_identity()
    cluster.answers_at[member.address] = node_id
    verdict, why = ask_to_join(cluster, AddMember(member.address, True, node_id, 3), 8)
    expect(cluster, verdict == "later" and "that node is running" in why and members(cluster) == before, why)


def a_newcomer_claims_an_address(cluster: Cluster) -> None:
    """A newcomer doesn't replace a member that is down, if calls to the address reach nobody, or another node."""
    _, (member, _), _ = start(cluster, standbys=0)
    before = members(cluster)
    wanted = AddMember(member.address, True, cluster.new_identity(), 3)
    member.crash()
    verdict, why = ask_to_join(cluster, wanted, 8)
    expect(cluster, verdict == "later" and "once it can connect to this node" in why, why)
    wipe(cluster, member.address)
    verdict, why = ask_to_join(cluster, wanted, 8)
    expect(cluster, verdict == "later" and "reaches a different node" in why and members(cluster) == before, why)
