"""Mutants of the state machine, and of the writes and reads that wait for it."""

from typing import Any

import msgspec

from replidict.fsm import commands as cmd
from replidict.fsm import state_machine as module
from replidict.fsm.outcomes import BatchApplied, Outcome, Refusal, Session
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy import proposals
from replidict.node.raft_node import RaftNode
from replidict.raft.digest_comparison import DigestComparison
from replidict.raft.engine import Engine
from replidict.raft.forwarding import Forwarding
from replidict.storage.last_run import LastRun
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.network import SimulatedTransport
from tests.simulator.scenarios import basics as scenarios
from tests.simulator.scenarios import expiry as expiry_scenarios


@mutant("plain reads", 25)
def withhold_what_may_be_older() -> Replacements:
    """After a crash, plain reads show an older state than before, because the node doesn't know yet what is
    committed."""
    yield RaftNode, "_has_what_readers_saw", lambda self: True


@mutant("plain reads", scenario=scenarios.a_killed_node_never_falls_back)
def no_fallback_after_a_kill() -> Replacements:
    """A killed node that finds no leader shows an older state than before."""

    def show_if_due(self: RaftNode) -> None:
        if self.confirmed_at is not None or self.clock() >= self._leader_wait_until:
            self.show_copy()

    yield RaftNode, "_allow_reads_if_ready", show_if_due


@mutant("after a close", scenario=scenarios.a_leader_is_closed_during_a_write)
def a_close_is_recorded() -> Replacements:
    """A node that was closed during a write refuses plain reads, as if it had been killed."""
    yield LastRun, "take_record_of_close", lambda self: False


@mutant("plain reads", scenario=expiry_scenarios.a_leader_is_closed_as_a_key_expires)
def hidden_keys_count_as_shown() -> Replacements:
    """A key that readers saw expire is back after a close."""

    def note_closed(self: LastRun, shown: int | None, wall_time: float) -> None:
        original(self, self._store._machine.applied_index, wall_time)

    original = LastRun.note_closed
    yield LastRun, "note_closed", note_closed


@mutant("first reads", scenario=scenarios.a_reopened_node_waits_for_a_leader)
def withhold_until_confirmed() -> Replacements:
    """A node that has just been opened lacks a key, so its program overwrites it."""
    yield RaftNode, "show_when_confirmed", lambda self, _: self.show_copy()


def keep_session(machine: StateMachine, number: int, session: Session) -> None:
    """Make this session the most recently used one."""
    del machine.sessions[number]
    machine.sessions[number] = session
    machine._changes.sessions[number] = session


@mutant("6.3", 25)
def apply_a_batch_once() -> Replacements:
    """A batch that was sent twice is applied twice."""

    def apply_batch(self: StateMachine, index: int, batch: cmd.Batch) -> list[cmd.Result] | Refusal:
        session = self.sessions.get(batch.session)
        if session is None:
            return Refusal.NO_SESSION
        results = [self._perform(operation) for operation in batch.operations]
        keep_session(self, batch.session, Session(batch.sequence, index, ((batch.sequence, results),)))
        return results

    yield StateMachine, "_apply_batch", apply_batch


@mutant("6.3", scenario=scenarios.a_batch_that_overtakes)
def refuse_a_gap() -> Replacements:
    """A batch is applied before an earlier one that is still missing, and the earlier one then counts as applied."""

    def apply_batch(self: StateMachine, index: int, batch: cmd.Batch) -> list[cmd.Result] | Refusal:
        session = self.sessions.get(batch.session)
        if session is not None and batch.sequence > session.sequence + 1:
            replies = session.replies
            keep_session(self, batch.session, Session(batch.sequence - 1, session.used, replies))
        return original(self, index, batch)

    original = StateMachine._apply_batch
    yield StateMachine, "_apply_batch", apply_batch


@mutant("E7", 25)
def operations_never_raise() -> Replacements:
    """One operation that raises an exception stops every node, again after each restart."""

    def perform(self: StateMachine, operation: cmd.Operation) -> cmd.Result:
        return module._PERFORM[type(operation)](self, operation)

    yield StateMachine, "_perform", perform


@mutant("Identical everywhere", scenario=scenarios.a_node_of_other_settings)
def apply_alike_or_stop() -> Replacements:
    """If an operation fails on one machine only, the error becomes its result there, and the node continues with
    another state."""

    def perform(self: StateMachine, operation: cmd.Operation) -> cmd.Result:
        try:
            return original(self, operation)
        except Exception as error:  # noqa: BLE001 -- what the product must not do
            return f"{type(error).__name__}: {error}"

    original = StateMachine._perform
    yield StateMachine, "_perform", perform
    yield DigestComparison, "tick", lambda self: None  # it would find the difference a second later


@mutant("E13", 25)
def tags_that_keep_their_meaning() -> Replacements:
    """Operations are identified by their position in a sorted list. After a restart, the node runs a release with one
    more operation, and misreads older entries."""
    kinds = sorted(module._PERFORM, key=lambda kind: kind.__name__)
    later: list[Any] = [kinds[0], None, *kinds[1:]]  # as if `Append` had been added

    def perform(self: StateMachine, operation: cmd.Operation) -> cmd.Result:
        kind = later[kinds.index(type(operation))] if self.__dict__.get("restarted") else type(operation)
        if kind is None:
            return "no such operation"
        fields = msgspec.structs.astuple(operation)
        try:
            return original(self, kind(*fields[: len(kind.__struct_fields__)]))
        except TypeError:
            return "too few arguments"

    def restore(self: StateMachine, *arguments: Any, **options: Any) -> None:
        original_restore(self, *arguments, **options)
        self.__dict__["restarted"] = self.applied_index > 0

    original = StateMachine._perform
    original_restore = StateMachine.restore
    yield StateMachine, "_perform", perform
    yield StateMachine, "restore", restore


@mutant("Identical everywhere", 25)
def nothing_but_the_log_decides() -> Replacements:
    """The state depends on something other than the log (here: on whether the node has restarted), so nodes differ."""

    def store_item(self: StateMachine, key: Any, encoded: bytes, value: bytes, keep_expiry: bool = False) -> int:
        if not self.items and self.revision > 20:
            self.next_position = 1
        return original(self, key, encoded, value, keep_expiry)

    def restore(self: StateMachine, *arguments: Any, **options: Any) -> None:
        original_restore(self, *arguments, **options)
        self.revision += self.applied_index > 0

    original = StateMachine.store
    original_restore = StateMachine.restore
    yield StateMachine, "store", store_item
    yield StateMachine, "restore", restore


@mutant("E10", 25)
def send_again_what_may_be_lost() -> Replacements:
    """A batch is never sent again if it was lost with a connection, or if a snapshot skipped its result."""

    def on_snapshot_installed(self: proposals.Proposals) -> None:
        self._snapshots_installed += 1

    def route(self: Forwarding) -> object:
        found = original(self)
        return found if found is None or isinstance(found, int) else "a follower"

    original = Forwarding.route
    yield proposals, "RETRY_AFTER", float("inf")
    yield Forwarding, "route", route
    yield proposals.Proposals, "on_snapshot_installed", on_snapshot_installed


@mutant("E11", 25)
def refuse_only_what_was_not_sent() -> Replacements:
    """A write that was sent raises `NotCommitted`, but may still be applied."""

    def give_up(self: proposals.Proposals, write: proposals.Write) -> bool:
        original(self, write)
        return True

    original = proposals.Proposals.give_up
    yield proposals.Proposals, "give_up", give_up


@mutant("Linearizable", 25)
def answer_when_applied_here() -> Replacements:
    """A write is answered when any node has applied it, so its caller may not be able to read it yet."""
    everybody: list[proposals.Proposals] = []

    def init(self: proposals.Proposals, *arguments: Any) -> None:
        original_init(self, *arguments)
        everybody.append(self)

    def on_outcome(self: proposals.Proposals, outcome: Outcome) -> None:
        for other in everybody:
            assert isinstance(other._consensus, Engine)
            wire = other._consensus.transport
            assert isinstance(wire, SimulatedTransport)
            if not wire._destroyed:
                original(other, outcome)

    original = proposals.Proposals.on_outcome
    original_init = proposals.Proposals.__init__
    yield proposals.Proposals, "on_outcome", on_outcome
    yield proposals.Proposals, "__init__", init


@mutant("6.3", 25)
def answers_of_this_session_only() -> Replacements:
    """The results of another session are taken for those of this node."""

    def on_outcome(self: proposals.Proposals, outcome: Outcome) -> None:
        if isinstance(outcome, BatchApplied) and self._session is not None:
            outcome = msgspec.structs.replace(outcome, session=self._session)
        original(self, outcome)

    original = proposals.Proposals.on_outcome
    yield proposals.Proposals, "on_outcome", on_outcome
