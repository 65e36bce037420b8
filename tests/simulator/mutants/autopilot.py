"""Mutants of a cluster that uses `discover`. The rules are those of `autopilot` and `votes` in `raft.policy`."""

from dataclasses import replace
from typing import Any

import msgspec

from replidict.fsm.autopilot_state import AutopilotState
from replidict.raft import reconfiguration
from replidict.raft.callbacks import Callbacks
from replidict.raft.configurations import MemberSet
from replidict.raft.peer import Health, Peer
from replidict.raft.policy import autopilot, votes
from replidict.raft.policy.autopilot import Autopilot
from replidict.raft.policy.votes import Votes
from replidict.storage import schema
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import autopilot as scenarios
from tests.simulator.scenarios import votes as vote_scenarios


@mutant("autopilot 1", scenario=scenarios.one_link_is_down)
def ask_the_others_about_silence() -> Replacements:
    """A voter that only the leader can't reach loses its vote."""
    original = Autopilot._is_alive
    yield Autopilot, "_is_alive", lambda self, peer: peer.connected and original(self, peer)


@mutant("autopilot 1", scenario=scenarios.short_outages_change_nothing)
def an_answer_ends_the_silence() -> Replacements:
    """Short outages add up, and a healthy voter loses its vote."""
    original = autopilot.next_health

    def next_health(health: Health, *rest: Any) -> Health:
        after = original(health, *rest)
        return after._replace(trouble=max(health.trouble, after.trouble))

    yield autopilot, "next_health", next_health


@mutant("autopilot 2", scenario=scenarios.a_paused_node_leads)
def a_pause_is_not_silence() -> Replacements:
    """A node takes its own pause for the silence of others, and evicts a member that was live a moment ago."""
    yield autopilot, "is_gap", lambda elapsed, options: elapsed == float("inf")


@mutant("autopilot 2", scenario=scenarios.a_node_that_was_cut_off_leads)
def isolation_is_not_silence() -> Replacements:
    """A node counts silence while it is cut off itself, and later evicts a member that was live a moment ago."""
    yield Autopilot, "_sees_majority", lambda self: True


@mutant("autopilot 2", scenario=scenarios.a_lost_leader_is_replaced)
def followers_count_silence() -> Replacements:
    """Each new leader starts counting anew, so a lost voter is replaced late, or never."""
    original = Autopilot._is_alive
    yield Autopilot, "_is_alive", lambda self, peer: not self._state.is_leader or original(self, peer)


@mutant("autopilot 3", scenario=scenarios.a_lost_voter_is_replaced)
def promote_only_when_needed() -> Replacements:
    """Every standby becomes a voter."""
    yield MemberSet, "promotable", property(lambda self: self.learners - self.readers)


@mutant("autopilot 3", scenario=scenarios.too_many_voters, nodes=5)
def demote_only_the_silent() -> Replacements:
    """A live voter loses its vote because there are too many."""
    yield Votes, "_finish_move", lambda self: self._demote(min(self._voters - {self._leader}), "there are too many")


@mutant("autopilot 3", scenario=scenarios.too_many_voters, nodes=5)
def keep_enough_voters() -> Replacements:
    """A silent voter is demoted although nobody takes its place, so its return no longer helps."""
    yield (
        Votes,
        "_demote_lost",
        lambda self: self._demote(min(self._lost_voters), "it is lost") if self._lost_voters else None,
    )


@mutant("autopilot 3", scenario=scenarios.no_standby_is_fit)
def promote_only_the_up_to_date() -> Replacements:
    """A standby that lags behind becomes a voter, and writes may have to wait for it."""
    yield reconfiguration.Reconfiguration, "up_to_date", lambda self: set(self._state.peers)


@mutant("autopilot 3", scenario=scenarios.no_standby_is_fit)
def read_replicas_never_vote() -> Replacements:
    """A node with `voter=False` gets a vote."""
    yield MemberSet, "standbys", property(lambda self: self.learners if self.autopilot else frozenset())
    yield autopilot, "record_arguments", lambda *arguments: None


@mutant("autopilot 3", scenario=scenarios.voters_are_removed_in_a_hurry)
def promote_before_the_next_removal() -> Replacements:
    """Removals in quick succession leave a single voter, although standbys are ready."""
    yield reconfiguration.Reconfiguration, "_awaits_promotion", lambda self: False


@mutant("votes 1", scenario=vote_scenarios.a_voter_crashes_in_a_loop)
def trouble_ends_only_with_stability() -> Replacements:
    """A voter that crashes in a loop keeps its vote."""
    yield votes, "STABLE_MAX", 0.0


@mutant("votes 1", scenario=vote_scenarios.a_voter_never_catches_up)
def health_is_progress() -> Replacements:
    """A voter that answers keeps its vote, although it stores nothing."""
    yield Autopilot, "_note_commit_index", lambda self, now: None


@mutant("votes 3", scenario=vote_scenarios.the_standby_fails_when_it_is_promoted)
def demote_the_lost_first() -> Replacements:
    """A promotion beside a lost voter makes the majority depend on the standby."""
    original = Votes.decide

    def decide(self: Votes) -> Any:
        is_first = self._lost_voters and len(self._voters) == self._voter_count
        return self._promote_best("a voter is lost") if is_first else original(self)

    yield Votes, "decide", decide


@mutant("votes 3", scenario=vote_scenarios.two_members_flap)
def troubled_standbys_wait() -> Replacements:
    """Two members that crash in a loop pass a vote back and forth."""
    original = Votes._demote_lost

    def demote_lost(self: Votes) -> Any:
        return (
            self._demote(min(self._lost_voters), "it is lost")
            if self._lost_voters and self._ready_standbys
            else original(self)
        )

    yield Votes, "_demote_lost", demote_lost


@mutant("votes 4", scenario=vote_scenarios.start_then_stop)
def promote_the_successor_first() -> Replacements:
    """A running voter is demoted before it has a successor, so that the cluster can't lose another for a moment."""
    yield Votes, "_replace_closing", lambda self: self._demote_closing() if self._ready_standbys else None


@mutant("votes 5", scenario=vote_scenarios.a_closed_voter_is_replaced_at_once)
def a_closed_voter_is_lost() -> Replacements:
    """A closed voter keeps its vote for `replace_after`, and the next step of a deploy costs the majority."""
    original = Peer.on_disconnected
    yield Peer, "on_disconnected", lambda self: (original(self), setattr(self, "closing", False))


@mutant("votes 5", scenario=vote_scenarios.a_voter_and_the_standby_close)
def never_promote_the_closing() -> Replacements:
    """A standby gets a vote just before it stops."""
    yield Votes, "_is_ready", lambda self, member: member.up_to_date


@mutant("votes 7", scenario=vote_scenarios.a_preferred_member_flaps)
def a_preferred_standby_proves_itself() -> Replacements:
    """A preferred member gets a vote whenever it is back, and loses it again, for ever."""
    yield votes, "RECENT", 0


@mutant("autopilot 7", scenario=vote_scenarios.the_only_voter_is_closed, nodes=1)
def a_closing_voter_waits() -> Replacements:
    """A voter stops before its vote has moved, and takes the majority with it."""
    yield Autopilot, "_is_needed", lambda self, autopilot: False


@mutant("autopilot", scenario=scenarios.a_minority_waits)
def only_a_leader_repairs() -> Replacements:
    """A voter that has lost its majority makes itself the leader, to give votes to the standbys."""

    def tick(self: Autopilot) -> None:
        state = self._state
        elections = self._state.listener.engine.elections
        if state.address in state.members.voters and state.members.standbys and not self._sees_majority():
            elections._lead()
        original(self)

    original = Autopilot.tick
    yield Autopilot, "tick", tick


@mutant("autopilot 4", scenario=scenarios.forgotten_members_return)
def forget_only_with_discover() -> Replacements:
    """A member that was started with `join=` is forgotten."""

    def forget(members: MemberSet, state: AutopilotState, *rest: Any) -> Any:
        return original(members, msgspec.structs.replace(state, discovering=dict.fromkeys(members.all, 3)), *rest)

    original = autopilot.forget
    yield autopilot, "forget", forget


@mutant("autopilot 4", scenario=scenarios.forgotten_members_return)
def forget_only_after_forget_after() -> Replacements:
    """A standby is removed after a few seconds of silence."""
    original = autopilot.decide
    yield autopilot, "decide", lambda members, seen, options, *rest: original(
        members, seen, replace(options, forget_after=1), *rest
    )  # fmt: skip


@mutant("autopilot 4", scenario=scenarios.forgotten_members_return)
def the_forgotten_keep_running() -> Replacements:
    """A forgotten member stops for good when it comes back."""
    yield schema.Members, "excludes", lambda self, node: node.address not in (*self.voters, *self.learners)


@mutant("autopilot 4", scenario=scenarios.removed_members_stay_out)
def a_removal_is_final() -> Replacements:
    """A forgotten member comes back although an operator has removed it since."""
    original = AutopilotState.without
    yield AutopilotState, "without", lambda self, address: msgspec.structs.replace(
        original(self, address), forgotten=self.forgotten
    )  # fmt: skip


@mutant("autopilot 5", scenario=scenarios.an_address_is_used_twice)
def replace_only_the_disconnected() -> Replacements:
    """A second node that was given a member's address evicts that member."""
    yield autopilot, "is_gone", lambda is_connected, silence: True


@mutant("autopilot 5", scenario=scenarios.a_newcomer_claims_an_address)
def call_the_newcomer_back() -> Replacements:
    """A node that only claims a member's address evicts that member."""
    yield Callbacks, "obstacle", lambda self, address, node_id: None


@mutant("autopilot 6", scenario=scenarios.voter_count_binds_every_leader)
def agree_on_voter_count() -> Replacements:
    """One member with another `voter_count` changes it for the cluster."""

    def change(members: MemberSet, state: AutopilotState, lost: frozenset[str]) -> Any:
        highest = max(state.discovering.values())
        return original(members, state, frozenset(a for a in members.all if state.discovering.get(a) != highest))

    original = autopilot.change_voter_count
    yield autopilot, "change_voter_count", change


@mutant("autopilot 6", scenario=scenarios.discover_is_adopted_and_dropped)
def adopt_only_with_all_voters() -> Replacements:
    """One node with `discover` changes the behaviour of a cluster whose other voters don't use it."""

    def adopt(members: MemberSet, seen: Any, lost: frozenset[str]) -> Any:
        return original(members, seen, frozenset(address for address in seen if not seen[address].voter_count))

    original = autopilot.adopt
    yield autopilot, "adopt", adopt
