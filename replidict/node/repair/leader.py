"""The leader's side of a repair: it removes the damaged member, and adds its *successor*, the same node with a new id
and no data.

The damaged node repeats its question until it is admitted. Each time, the leader takes the next step if it can.

Rules:

1. The leader must have the damaged node's data: it has the same origin, lists that node's id, and has committed what
   that node had applied. The cluster id proves nothing, because two wiped founders make an empty cluster that has it.
   Neither does an index without its term id, because a majority that was rolled back uses the same indexes again.
2. A majority without the damaged member must have answered the leader since the node first asked. A lease doesn't
   count, because it may rest on that member's last answer.
3. The old node must not be running, and the leader's own call to the address must reach its successor. Otherwise a
   damaged copy of a directory could expel the healthy original.
4. The member is looked up by its node id in the step that removes it, so a late question can't remove the successor.
   The removal is never forced.
"""

from collections.abc import Callable
from dataclasses import dataclass

from replidict.errors import ReplidictError
from replidict.fsm.state_machine import StateMachine
from replidict.messages.client_messages import RepairQuestion, RepairVerdict
from replidict.messages.peer_messages import AddMember, RemoveMember
from replidict.raft.callbacks import CALL_VALID, NodeIdAt
from replidict.raft.engine import Engine
from replidict.runtime.logging_thread import Logger
from replidict.runtime.threads import Call
from replidict.storage.high_water_mark import fingerprint
from replidict.version import Release

logger = Logger(__name__)


@dataclass(frozen=True)
class _Inquiry:
    """The leader's checks for one repair: a call back to the node, and heartbeats that confirm a majority without
    it."""

    term: int
    began: float
    round: int
    """The last round of heartbeats before the question."""
    call: Call[str]


@dataclass(eq=False, repr=False)
class RepairCoordinator:
    """Answers the questions of damaged nodes. Only the node's thread may use it."""

    _engine: Engine
    _machine: StateMachine
    _node_id_at: NodeIdAt | None
    _too_old: Callable[[str, Release], str | None]
    """Returns why a node of some release can't be a member."""

    def __post_init__(self) -> None:
        self._state = self._engine.state
        self._inquiries: dict[tuple[str, str], _Inquiry] = {}  # by the successor's id and address

    def answer(self, question: RepairQuestion) -> RepairVerdict:
        """Take the next step of a repair, and say how far it has come."""
        state = self._state
        if question.cluster_id != state.store.member.identity.cluster_id:
            return RepairVerdict("elsewhere", "it is not a member of this node's cluster")
        if not state.is_leader:
            if state.leader is None:
                return RepairVerdict("elsewhere", "it has no leader")
            leader = state.address_of(state.leader)
            return RepairVerdict("elsewhere", f"it follows {leader}", leader)
        if state.log.term_at(state.last_applied) != state.term:
            return RepairVerdict("later", "it has only just been elected")
        old_name = self._name_of(question.old_id)
        why = self._lacks_data(question, old_name) or self._too_old(question.address, Release(*question.release))
        if why:
            return RepairVerdict("elsewhere", why)
        if question.new_id in state.committed_members.node_ids.values():  # the successor has been added
            return self._admit(question)
        if (why := self._why_wait(question, old_name)) is not None:
            return RepairVerdict("later", why)
        # The node moves its files once it has the approval. Then it is removed, and then its successor is added.
        if not question.has_moved_files:
            return RepairVerdict(
                "approved", voter=self._may_vote(question.old_id), used_bytes=state.store.file.used_bytes()
            )
        if old_name is not None:
            return self._begin_change(RemoveMember(old_name))
        return self._begin_change(AddMember(question.address, question.voter, question.new_id, question.voter_count))

    def _name_of(self, node_id: str) -> str | None:
        """Return the name of the member with this id, even if it was forgotten."""
        members = self._state.members
        pinned_ids = self._state.store.member.pins.node_ids
        ids_by_name = {name: pinned_ids.get(name) for name in sorted(members.all)} | members.identities
        return next((name for name, member_id in ids_by_name.items() if member_id == node_id), None)

    def _lacks_data(self, question: RepairQuestion, name: str | None) -> str | None:
        """Return why this leader's data can't replace that of the damaged node, or None if it can. `name` is that
        node's name among the members, or None if it is not one of them."""
        if question.origin != self._machine.origin.decode():
            return "it leads a cluster that was created anew, so this directory may have the only copy of the data"
        if not self._has_committed(question.applied, question.applied_term):
            return "it lacks writes that this node had, so this directory may have the only copy of them"
        if name is None and not question.has_moved_files:
            return "it leads, but doesn't list this node, which was probably removed from the cluster"
        return None

    def _has_committed(self, index: int, term: int) -> bool:
        """Whether this leader has committed the entry at `index`. `term` is the fingerprint of the entry's term id. If
        either side doesn't know that id (0), only the index counts."""
        own_term = fingerprint(self._machine.term_ids.at(index))
        return index <= self._state.commit_index and (term == own_term or 0 in (term, own_term))

    def _admit(self, question: RepairQuestion) -> RepairVerdict:
        """Tell a repaired node that its new id is a member. Refuse if that id is already a voter: a new member begins
        as a learner, so the node must have run under that id before."""
        if self._name_of(question.new_id) in self._state.members.voters:
            return RepairVerdict("elsewhere", "the repaired node has run before, so this directory is an older copy")
        return RepairVerdict("admitted", members=self._engine.members_are())

    def _why_wait(self, question: RepairQuestion, name: str | None) -> str | None:
        """Return why the repair has to wait, or None. The old node must be down, the successor must answer the leader's
        call, and the others must be a majority. Returns an empty string while that call is in progress."""
        if name is not None and self._engine.links.is_running(name):
            return "it is still in touch with a node that has this directory's id, so this directory may be a copy"
        inquiry = self._inquiry(question)
        if not inquiry.call.done():
            return ""
        if (why := self._callback_failure(question, inquiry)) is not None:
            del self._inquiries[question.new_id, question.address]
            return why
        return None if self._has_majority_without(inquiry, name) else "it has no majority without this node"

    def _inquiry(self, question: RepairQuestion) -> _Inquiry:
        """Return the checks for the damaged node that asks: a call back to its address, and the last heartbeat round
        before its question. If there are no recent ones from this term, begin them, which starts the call."""
        state = self._state
        now = state.clock()
        oldest_valid = now - CALL_VALID - state.options.election_timeout
        self._inquiries = {
            key: inquiry
            for key, inquiry in self._inquiries.items()
            if inquiry.term == state.term and inquiry.began > oldest_valid
        }
        key = question.new_id, question.address
        if key not in self._inquiries:
            assert self._node_id_at is not None, "a node without a network has no other members"
            last_round = self._engine.replication.rounds.number
            self._inquiries[key] = _Inquiry(state.term, now, last_round, self._node_id_at(question.address))
        return self._inquiries[key]

    def _callback_failure(self, question: RepairQuestion, inquiry: _Inquiry) -> str | None:
        try:
            node_id = inquiry.call.result()
        except ReplidictError as error:
            return f"it can't call this node back: {error}"
        return None if node_id == question.new_id else f"it reaches another node than this one at {question.address}"

    def _has_majority_without(self, inquiry: _Inquiry, name: str | None) -> bool:
        """Whether a majority, not counting the member `name`, has answered a heartbeat since the inquiry began."""
        answered_rounds = self._engine.replication.rounds.answered
        responders = [peer.address for peer, last_round in answered_rounds.items() if last_round > inquiry.round]
        confirming_peers = [address for address in responders if address != name]
        return self._state.members.is_majority([self._state.address, *confirming_peers])

    def _may_vote(self, node_id: str) -> bool:
        """Whether the member with this id may be a voter, because it was not added only to read."""
        members = self._state.members
        if members.autopilot is not None and (forgotten := members.autopilot.find_forgotten(node_id)) is not None:
            return not forgotten.reader
        return self._name_of(node_id) not in members.readers

    def _begin_change(self, change: AddMember | RemoveMember) -> RepairVerdict:
        """Begin a change if that is possible now. The next question finds out whether it was committed."""
        state = self._state
        address = state.address_of(change.address)
        refusals: list[str] = []
        self._engine.reconfiguration.ask(change, lambda verdict, why: refusals.append(why))
        if refusals:
            return RepairVerdict("later", state.with_addresses(refusals[0]))
        if isinstance(change, RemoveMember):
            logger.warning("%s: %s has damaged files, so it is removed and joins anew", state.own_address, address)
        return RepairVerdict("later", "it is waiting for a majority to store the change of the members")
