"""Scenarios in which a member is damaged (see `scenarios`). `repairs` has the random runs."""

from contextlib import closing
from math import inf

from msgspec.structs import replace

from replidict.messages.peer_messages import AddMember, RemoveMember
from replidict.node.repair.files import MEMBER, MemberFacts, read_record, write_record
from replidict.node.repair.steps import Repair
from replidict.storage.directory import DIVERGED, FILE_NAME
from replidict.storage.high_water_mark import HighWaterMark
from tests.simulator.checked_cluster import Cluster
from tests.simulator.clones import Clone
from tests.simulator.damaged_machine import DamagedMachine, compact, start
from tests.simulator.machines import CountingDisk, Machine, Observer
from tests.simulator.scenarios.autopilot import expect, join, links, members, wait, write
from tests.simulator.scenarios.basics import put, until, wait_for_leader
from tests.simulator.scenarios.members import complete_change, request_change


def repaired(cluster: Cluster, machine: Machine, crash_at: float = inf) -> DamagedMachine:
    """Damage a voter, and wait until its successor votes."""
    damaged = DamagedMachine(machine, crash_at)
    until(cluster, lambda: machine.alive and machine.address in members(cluster).voters, "the successor votes")
    wait(cluster, 0.3)
    expect(cluster, damaged.is_repaired and machine.disk.node_id != damaged.old_id, "it is a new node with the dict")
    return damaged


def _is_refused(cluster: Cluster, damaged: DamagedMachine) -> None:
    before = members(cluster)
    cluster.loop.run_until(cluster.loop.now + 3, lambda: not damaged.is_untouched)
    expect(cluster, damaged.is_untouched and members(cluster) == before, "neither files nor members have changed")


def _drop_invariants(cluster: Cluster) -> None:
    """Check nothing, because the scenario makes a majority forget its log."""
    cluster.observer = Observer()
    for machine in cluster.machines.values():
        _wipe(cluster, machine)


def _wipe(cluster: Cluster, machine: Machine) -> None:
    machine.disk.destroy()
    machine.disk = CountingDisk(machine.address, cluster.founding(cluster.founders))


def an_interrupted_repair_continues(cluster: Cluster) -> None:
    """The leader is damaged, and its repair crashes while it moves the files."""
    first, _ = start(cluster)
    repaired(cluster, first, crash_at=5)


def a_repair_needs_a_majority_without_the_member(cluster: Cluster) -> None:
    """The leader's only other voter is damaged, while the leader still has a lease."""
    _, (other,) = start(cluster)
    _is_refused(cluster, DamagedMachine(other))


def a_removed_member_stays_out(cluster: Cluster) -> None:
    first, (other, _) = start(cluster)
    other.crash()
    request_change(first, RemoveMember(other.address))
    wait(cluster, 1)
    _is_refused(cluster, DamagedMachine(other))


def a_cluster_that_was_created_anew_repairs_nobody(cluster: Cluster) -> None:
    """It has the same id and addresses, and has even met the damaged node."""
    _, (other, _) = start(cluster)
    file = other.directory / MEMBER
    write_record(file, replace(read_record(file, MemberFacts), origin="the first founding"))
    _is_refused(cluster, DamagedMachine(other))


def a_cluster_that_is_behind_repairs_nobody(cluster: Cluster) -> None:
    _, (other, _) = start(cluster)
    with closing(HighWaterMark(other.directory / "mark")) as mark:
        mark.note_applied(1000)
    _is_refused(cluster, DamagedMachine(other))


def a_cluster_with_another_log_repairs_nobody(cluster: Cluster) -> None:
    _, (other, _) = start(cluster)
    with closing(HighWaterMark(other.directory / "mark")) as mark:
        mark.note_applied(other.node.machine.applied_index, "a term that was rolled back")
    _is_refused(cluster, DamagedMachine(other))


def another_node_answers_the_callback(cluster: Cluster) -> None:
    _, (other, _) = start(cluster)
    damaged = DamagedMachine(other)
    cluster.answers_at[other.address] = damaged.old_id
    _is_refused(cluster, damaged)


def a_damaged_copy_expels_nobody(cluster: Cluster) -> None:
    """The copy has an address of its own, and the original is running."""
    _, (other, _) = start(cluster)
    copy = Clone(other)
    copy.location = "elsewhere:7000"
    (copy.directory / MEMBER).write_bytes((other.directory / MEMBER).read_bytes())
    _is_refused(cluster, DamagedMachine(copy))


def a_late_question_spares_the_successor(cluster: Cluster) -> None:
    """It comes from another attempt to repair the same node, while the successor is down."""
    first, (other, _) = start(cluster)
    damaged = repaired(cluster, other)
    other.crash()
    cluster.answers_at[other.address] = "another attempt"
    for _ in range(10):
        damaged.deliver(first, replace(damaged.questions[-1], new_id="another attempt"))
        wait(cluster, 0.2)
    expect(cluster, cluster.checker.members.is_member(other), "the successor is a member")


def a_removal_waits_for_a_majority(cluster: Cluster) -> None:
    """The third voter crashes just after the leader has approved."""
    first, (other, third) = start(cluster)
    damaged = DamagedMachine(other)
    until(cluster, lambda: damaged.repair.record.stage != "asking", "the leader approves")
    third.crash()
    wait(cluster, 2)
    expect(cluster, other.address in first.node.engine.state.members.voters, "the member is still listed")
    third.start()
    until(cluster, lambda: other.alive, "the repair goes on")


def a_successor_joins_only_once(cluster: Cluster) -> None:
    """Neither the loss of its database nor an older copy of its directory lets it in again without its votes."""
    first, (other, _) = start(cluster)
    damaged = repaired(cluster, other)
    other.crash()
    (other.directory / FILE_NAME).unlink()
    expect(cluster, Repair.resume(other.directory) is None, "the repair is closed")
    expect(cluster, first.node.repair_coordinator.answer(damaged.questions[-1]).members is None, "the leader refuses")


def a_second_damage_is_not_repaired(cluster: Cluster) -> None:
    _, (other, _) = start(cluster)
    repaired(cluster, other)
    _is_refused(cluster, DamagedMachine(other))


def a_reader_gets_no_vote(cluster: Cluster) -> None:
    _, (other, _) = start(cluster)
    reader = join(cluster, "reader:7000", voter=False, voter_count=None)
    record = read_record(other.directory / MEMBER, MemberFacts)
    write_record(reader.directory / MEMBER, replace(record, node_id=reader.disk.node_id, address=reader.address))
    damaged = DamagedMachine(reader)
    wait(cluster, 3)
    expect(cluster, damaged.is_repaired and reader.address in members(cluster).readers, "it is a reader again")


def the_only_copy_of_a_write_is_kept(cluster: Cluster, by_snapshot: bool = True) -> None:
    """The leader is rolled back, and goes on with a member that has missed a write. The third one stops."""
    _drop_invariants(cluster)
    first, (holder, behind) = start(cluster)
    behind.crash()
    older = Clone(first)
    put(first, 1, key="only here")
    wait(cluster, 1)
    cluster.network.block(links(cluster, holder))
    first.crash()
    first.disk, older.disk = older.disk, first.disk
    holder.close()
    for machine in (first, behind):
        machine.start()
    wait_for_leader(cluster)
    for machine in (first, behind, first, behind):
        write(cluster, machine)
        if by_snapshot:
            compact(machine)
    holder.differs = True
    holder.start()
    state = holder.node.machine
    cluster.network.heal()
    until(cluster, lambda: not holder.alive, "the member with the write stops")
    expect(cluster, "only here" in state.items and (holder.directory / DIVERGED).exists(), "it keeps the write")


def a_conflicting_log_stops_a_member_for_good(cluster: Cluster) -> None:
    the_only_copy_of_a_write_is_kept(cluster, by_snapshot=False)


def _repair_while_away(cluster: Cluster, away: Machine, damaged: list[Machine]) -> None:
    """Stop a member, and repair others one by one. A write follows, which the stopped member lacks."""
    away.crash()
    for machine in damaged:
        repaired(cluster, machine)
    write(cluster, wait_for_leader(cluster))


def _catches_up(cluster: Cluster, machine: Machine) -> None:
    committed = cluster.checker.logs.highest_commit
    machine.start()
    until(cluster, lambda: machine.node.engine.state.last_applied >= committed, "the member that was away catches up")


def a_voter_returns_to_two_successors(cluster: Cluster) -> None:
    """Of five voters, only those three are running, so the one that was away knows none of the others."""
    first, (away, second, *damaged) = start(cluster)
    _repair_while_away(cluster, away, damaged)
    first.crash()
    second.crash()
    _catches_up(cluster, away)
    write(cluster, away)


def a_reader_returns_to_three_successors(cluster: Cluster, has_data: bool = True) -> None:
    first, others = start(cluster)
    reader = join(cluster, "reader:7000", voter=False, voter_count=None)
    if has_data:
        until(cluster, lambda: reader.node.machine.revision > 0, "the reader has the dict")
        wait(cluster, 0.5)
    _repair_while_away(cluster, reader, [*others, first])
    _catches_up(cluster, reader)


def an_empty_reader_returns_to_three_successors(cluster: Cluster) -> None:
    a_reader_returns_to_three_successors(cluster, has_data=False)


def a_reader_returns_to_another_only_voter(cluster: Cluster) -> None:
    """Only the leader can tell it who the members are, and a leader's first message is not the list."""
    cluster.start()
    first = wait_for_leader(cluster)
    reader = join(cluster, "reader:7000", voter=False, voter_count=None)
    reader.crash()
    successor = join(cluster, "successor:7000", voter_count=None)
    until(cluster, lambda: successor.address in members(cluster).voters, "the successor votes")
    complete_change(cluster, RemoveMember(first.address))
    _catches_up(cluster, reader)


def _create_anew_without_one(cluster: Cluster) -> Machine:
    """Wipe all founders but one, and start them while that one is away with the data. Returns it."""
    _drop_invariants(cluster)
    away, others = start(cluster)
    away.close()
    for machine in others:
        machine.crash()
        _wipe(cluster, machine)
    for machine in others:
        machine.start()
    return away


def _stays_out(cluster: Cluster, away: Machine) -> None:
    wait(cluster, 4)
    is_unchanged = away.alive and away.node.engine.state.members.index == 0
    expect(cluster, is_unchanged and away.node.engine.state.leader is None, "it stays out of the second cluster")


def wiped_founders_are_no_successors(cluster: Cluster) -> None:
    """They have created a second cluster and changed its members, while the third founder was away with the data."""
    away = _create_anew_without_one(cluster)
    complete_change(cluster, AddMember("reader:7000", voter=False))
    away.start()
    _stays_out(cluster, away)


def a_newcomer_does_not_vouch_for_wiped_founders(cluster: Cluster) -> None:
    """It joins their second cluster, and calls the founder that has the data: at first empty, then with their dict."""
    away = _create_anew_without_one(cluster)
    empty = cluster.founding(["reader:7000"])
    reader = cluster.add("reader:7000", empty)
    complete_change(cluster, AddMember(reader.address, voter=False, node_id=empty.node_id))
    listed = wait_for_leader(cluster).node.engine.state.members
    reader.disk.destroy()
    reader.disk = CountingDisk(reader.address, empty._replace(members=listed.stored()))
    to_founders = [link for link in links(cluster, reader) if away.address not in link]
    cluster.network.block(to_founders)
    # If the wiped founders met the data, they would stand aside.
    cluster.network.block([link for link in links(cluster, away) if reader.address not in link])
    away.start()
    reader.start()
    _stays_out(cluster, away)
    cluster.network.unblock(to_founders)
    until(cluster, lambda: bool(reader.node.origin), "the reader has the second cluster's origin")
    _stays_out(cluster, away)
