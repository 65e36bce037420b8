"""Mutants of a cluster that uses `discover`. The rules are those of `raft.autopilot`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec

from replidict.autopilot_state import AutopilotState
from replidict.raft import autopilot, reconfiguration
from replidict.raft.autopilot import Autopilot
from replidict.raft.state import MemberSet
from replidict.storage import schema
from tests.simulator import autopilot_scenarios as scenarios
from tests.simulator.mutants.mutant import Replacements, mutant


@mutant("autopilot 1", scenario=scenarios.one_link_is_down)
def ask_the_others_about_silence() -> Replacements:
    """A voter that only the leader can't reach loses its vote."""
    original = Autopilot._is_alive
    yield Autopilot, "_is_alive", lambda self, peer: peer.connected and original(self, peer)


@mutant("autopilot 1", scenario=scenarios.short_outages_change_nothing)
def an_answer_ends_the_silence() -> Replacements:
    """Short outages add up, and a healthy voter loses its vote."""
    original = autopilot.next_silence
    yield autopilot, "next_silence", lambda silence, *rest: max(silence, original(silence, *rest))


@mutant("autopilot 2", scenario=scenarios.a_paused_node_leads)
def a_pause_is_not_silence() -> Replacements:
    """A node takes its own pause for the silence of others, and evicts a member that was live a moment ago."""

    def next_silence(silence: float, is_alive: bool, elapsed: float, options: Any) -> float:
        return 0.0 if is_alive or elapsed == float("inf") else silence + elapsed

    yield autopilot, "next_silence", next_silence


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

    def demote(members: MemberSet, state: AutopilotState, seen: Any, lost: Any) -> Any:
        _leader, *followers = seen
        return original(members, state, seen, frozenset(followers))

    original = autopilot.demote
    yield autopilot, "demote", demote


@mutant("autopilot 3", scenario=scenarios.too_many_voters, nodes=5)
def keep_enough_voters() -> Replacements:
    """A silent voter is demoted although nobody takes its place, so its return no longer helps."""
    original = autopilot.demote
    yield autopilot, "demote", lambda members, state, *rest: original(members, AutopilotState(1), *rest)


@mutant("autopilot 3", scenario=scenarios.no_standby_is_fit)
def promote_only_the_up_to_date() -> Replacements:
    """A standby that lags behind becomes a voter, and writes may have to wait for it."""
    yield reconfiguration.Reconfiguration, "up_to_date_standbys", lambda self: set(self._state.members.standbys)


@mutant("autopilot 3", scenario=scenarios.no_standby_is_fit)
def read_replicas_never_vote() -> Replacements:
    """A node with `voter=False` gets a vote."""
    yield MemberSet, "standbys", property(lambda self: self.learners if self.autopilot else frozenset())
    yield autopilot, "record_arguments", lambda *arguments: None


@mutant("autopilot 3", scenario=scenarios.voters_are_removed_in_a_hurry)
def promote_before_the_next_removal() -> Replacements:
    """Removals in quick succession leave a single voter, although standbys are ready."""
    yield reconfiguration.Reconfiguration, "_awaits_promotion", lambda self: False


@mutant("autopilot", scenario=scenarios.a_minority_waits)
def only_a_leader_repairs() -> Replacements:
    """A voter that has lost its majority makes itself the leader, to give votes to the standbys."""

    def tick(self: Autopilot) -> None:
        state, elections = self._state, self._state.listener.engine.elections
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
    yield autopilot, "decide", lambda members, seen, options: original(members, seen, replace(options, forget_after=1))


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
    original = autopilot.replace_disk
    yield (
        autopilot,
        "replace_disk",
        lambda members, address, node_id, _, may_move: original(members, address, node_id, node_id, may_move),
    )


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
