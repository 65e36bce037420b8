"""Mutants of membership (thesis, chapter 4)."""

from dataclasses import replace
from typing import Any

from replidict.messages.peer_messages import AddMember, RemoveMember, Verdict
from replidict.raft import engine, reconfiguration, replication, state
from replidict.raft import state as raft_state
from replidict.raft.configurations import Configurations, MemberSet
from replidict.raft.peer_admission import PeerAdmission
from replidict.storage import schema, store
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.network import SimulatedTransport
from tests.simulator.scenarios import members as member_scenarios


@mutant("E8, thesis 4.1", 25, changing=True)
def one_change_at_a_time() -> Replacements:
    """A change is made before the previous one is committed, so majorities that don't overlap are in force at the same
    time."""

    def not_now(self: reconfiguration.Reconfiguration) -> str | None:
        why = original(self)
        return None if why == "another membership change is in progress" else why

    original = reconfiguration.Reconfiguration._why_not_now
    yield reconfiguration.Reconfiguration, "_why_not_now", not_now


@mutant("thesis 4.1, 2015", 100, changing=True)
def change_in_a_term_of_ones_own() -> Replacements:
    """A new leader changes the members before it has committed an entry of its own term, unaware of an earlier
    change."""

    def not_now(self: reconfiguration.Reconfiguration) -> str | None:
        why = original(self)
        return None if why == "the leader has only just been elected" else why

    original = reconfiguration.Reconfiguration._why_not_now
    yield reconfiguration.Reconfiguration, "_why_not_now", not_now


@mutant("thesis 4.1", 25, changing=True)
def in_force_when_appended() -> Replacements:
    """A configuration is used only once it is committed, so nodes count the majorities of different configurations."""

    def note(self: Configurations, entries: Any) -> bool:
        found = original_note(self, entries)
        self.current = self._known[0]
        return found

    def applied(self: Configurations, index: int) -> MemberSet | None:
        members = original_applied(self, index)
        self.current = self._known[0]
        return members

    original_note = Configurations.note
    original_applied = Configurations.applied
    yield Configurations, "note", note
    yield Configurations, "applied", applied


@mutant("thesis 4.1", scenario=member_scenarios.a_backup_beside_a_change)
def members_before_the_state() -> Replacements:
    """A backup writes the state table without the configuration, so a crash loses a change that the table already
    includes."""

    def flush(self: store.Store) -> None:
        while self.table.behind:
            with self.file.errors("write"), self.file.transaction():
                self._put_applied(self.table.write_large_step(self.applied))
            self.table.written()

    yield store.Store, "flush", flush


@mutant("thesis 4.1", scenario=member_scenarios.a_change_is_cut_off)
def taken_back_with_its_entry() -> Replacements:
    """A configuration stays in force although its entry was cut off."""

    def cut(self: Configurations, index: int) -> bool:
        return False

    yield Configurations, "cut", cut


@mutant("E8", 50, changing=True)
def in_force_after_a_restart() -> Replacements:
    """After a restart, a node uses the last committed configuration, not a later one in its log."""

    def init(self: Configurations, applied: MemberSet, entries: Any = ()) -> None:
        original(self, applied)

    original = Configurations.__init__
    yield Configurations, "__init__", init


@mutant("thesis 4.2.1", 25, changing=True)
def learners_do_not_count() -> Replacements:
    """A learner's votes and acknowledgements count like a voter's."""

    def is_majority(self: MemberSet, addresses: Any) -> bool:
        return len(self.all.intersection(addresses)) * 2 > len(self.voters)

    def advance(self: replication.Replication) -> None:
        known = self._state
        if not known.is_leader:
            return
        stored = sorted(
            (
                known.log.durable_index if address == known.address else known.peers[address].progress.match_index
                for address in known.members.all
            ),
            reverse=True,
        )
        index = stored[len(known.members.voters) // 2]
        if index > known.commit_index and known.log.term_at(index) == known.term:
            known.commit_index = index

    yield MemberSet, "is_majority", is_majority
    yield replication.Replication, "advance_commit_index", advance


@mutant("thesis 4.2.1", 25, changing=True)
def learners_first() -> Replacements:
    """A new node is a voter immediately, with an empty log, so a majority may have to wait for it for a long time."""

    def added(self: reconfiguration.Reconfiguration, change: AddMember) -> MemberSet | tuple[Verdict, str]:
        wanted = original(self, change)
        if not isinstance(wanted, MemberSet) or not change.voter:
            return wanted
        return replace(wanted, voters=wanted.voters | {change.address}, learners=wanted.learners - {change.address})

    original = reconfiguration.Reconfiguration._plan_addition
    yield reconfiguration.Reconfiguration, "_plan_addition", added


@mutant("thesis 4.2.2", 50, changing=True)
def hand_over_before_leaving() -> Replacements:
    """A leader that has removed itself goes on leading the cluster."""

    def removed(self: reconfiguration.Reconfiguration, change: RemoveMember) -> MemberSet | tuple[Verdict, str]:
        members = self._state.members
        address = change.address
        if address != self._state.address or members.voters == {address}:
            return original(self, change)
        return replace(members, voters=members.voters - {address})

    original = reconfiguration.Reconfiguration._plan_removal
    yield reconfiguration.Reconfiguration, "_plan_removal", removed


@mutant("thesis 4.1", scenario=member_scenarios.who_is_let_go_takes_it_back, nodes=5)
def listen_until_it_is_committed() -> Replacements:
    """A node ignores a member that an uncommitted change removes. If that member is elected, it can't undo the change
    there."""

    def addresses(self: Configurations) -> frozenset[str]:
        return self.current.all

    yield Configurations, "addresses", property(addresses)


@mutant("thesis 4.2.2, fig. 4.6", scenario=member_scenarios.a_voter_that_is_let_go_is_needed, nodes=4)
def stand_until_it_is_committed() -> Replacements:
    """A voter that an uncommitted change removes never becomes a candidate, although only its log is complete."""

    def may_be_voter(self: state.RaftState) -> bool:
        return self.address in self.members.voters

    yield state.RaftState, "may_be_voter", property(may_be_voter)


@mutant("a wiped disk", scenario=member_scenarios.a_new_disk_forgets_a_write)
def only_the_disk_that_is_known() -> Replacements:
    """A new disk at an old address counts as the old one, although votes and entries are missing from it."""

    def admit(self: PeerAdmission, address: str, node_id: str) -> str | None:
        return None

    yield PeerAdmission, "identity_refusal", admit


@mutant("thesis 4.2.3", scenario=member_scenarios.all_it_knew_are_gone)
def tell_who_the_members_are() -> Replacements:
    """A member that was away while the members changed keeps the old configuration, and never learns that it was
    removed."""

    def on_members_reported(self: engine.Engine, message: Any) -> None:
        pass

    yield engine.Engine, "on_members_reported", on_members_reported


@mutant("thesis 4.1", scenario=member_scenarios.all_it_knew_are_gone)
def hear_non_members_on_the_members() -> Replacements:
    """A member that was away while all others were replaced listens to none of the new ones."""

    def parted(self: SimulatedTransport, connection: Any, *what: Any) -> None:
        self._network.cut(connection)

    yield SimulatedTransport, "_parted", parted


@mutant("thesis 4.1", 50, changing=True)
def never_go_back_to_older_members() -> Replacements:
    """A node adopts a configuration from another member even if it is older than its own."""

    def adopt(self: Configurations, committed: MemberSet, commit_index: int) -> bool:
        if committed == self._known[0]:
            return False
        self._known = [committed, *(members for members in self._known if members.index > committed.index)]
        self.current = self._known[-1]
        return True

    def set_members(self: Any, members: schema.Members) -> None:
        self._members = members
        self._dirty = True

    yield Configurations, "adopt", adopt


@mutant("majority", scenario=member_scenarios.a_new_leader_knows_nobody_yet)
def count_who_has_answered() -> Replacements:
    """A new leader assumes that a voter is alive before it has answered, and removes another one that is needed."""

    def missing(self: reconfiguration.Reconfiguration, voters: frozenset[str]) -> list[str]:
        for peer in self._state.peers.values():
            self._replication.rounds.answered.setdefault(peer, 1)
        return original(self, voters)

    original = reconfiguration.Reconfiguration._missing_for_majority
    yield reconfiguration.Reconfiguration, "_missing_for_majority", missing


@mutant("thesis 6.4", scenario=member_scenarios.a_read_while_the_cluster_shrinks)
def count_again_when_members_leave() -> Replacements:
    """A read that waits for a removed member's answer waits for ever."""

    def count(self: raft_state.QuorumRounds) -> None:
        if self._state.members.voters != {self._state.address}:  # a single voter gets no answers
            original(self)

    original = raft_state.QuorumRounds.count
    yield raft_state.QuorumRounds, "count", count
