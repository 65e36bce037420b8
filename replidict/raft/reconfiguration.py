"""Adding and removing members, and transferring leadership (thesis, chapter 4 and section 3.10)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import msgspec

from replidict.errors import ReplidictError, counted
from replidict.machine import commands as cmd
from replidict.protocol.member_names import MOVING_LEVEL, with_id, without_id
from replidict.protocol.peer_messages import (
    WHY_MAX,
    AddMember,
    Change,
    ChangeReply,
    ChangeRequest,
    MembersReply,
    MembersRequest,
    RemoveMember,
    TimeoutNow,
    TransferTo,
    Verdict,
)
from replidict.raft.configurations import MemberSet
from replidict.raft.digest_comparison import DigestComparison
from replidict.raft.links import Links
from replidict.raft.outbox import Outbox, ReplicatedLog
from replidict.raft.peer import Peer
from replidict.raft.read_index import ReadIndex
from replidict.raft.replication import Replication
from replidict.raft.state import RaftState
from replidict.runtime.logging_thread import Logger
from replidict.security import is_same, split_address

# -- leadership transfer ----------------------------------------------------------------------------------------------
#
# Transfers leadership to another voter (thesis 3.10).
#
# Rules:
#
# 1. During a transfer, the leader holds back new commands. The commands are appended if the transfer fails.
# 2. Once the target's log matches the leader's, the leader tells the target to start an election (`TimeoutNow`).
# 3. After that, the leader doesn't use its lease again in this term, because the target's election need not wait for
#    the lease to end (thesis 6.4.1).
# 4. The leader cancels a transfer that takes longer than an election timeout, unless it was extended.


class LeadershipTransfer:
    """Transfers leadership from this node to another voter."""

    def __init__(self, state: RaftState, outbox: Outbox, log: ReplicatedLog, read_index: ReadIndex) -> None:
        self._state = state
        self._outbox = outbox
        self._log = log
        self._read_index = read_index
        self.target: str | None = None
        """The voter that is to become the leader, or None if no transfer is in progress."""
        self._deadline = 0.0
        self._held: list[bytes] = []

    def begin(self, target: str | None = None) -> bool:
        """Start a transfer to `target`. If `target` is None, choose a connected voter: one that is not closing and
        up to date if possible, and then the one with the highest priority. Returns False if this node is not the
        leader, or if no suitable voter is connected."""
        voters = self._state.members.voters
        return self.begin_among(voters if target is None else voters & {target})

    def begin_among(self, wanted: frozenset[str]) -> bool:
        """Like `begin`, but choose one of these voters."""
        state = self._state
        able = [peer for peer in state.peers.values() if peer.connected and peer.address in wanted]
        if not state.is_leader or not able:
            return False
        self.target = max(able, key=self._rank).address
        self._deadline = state.clock() + state.options.election_timeout
        return True

    def extend(self, seconds: float) -> None:
        """Give the transfer more time, because its messages must wait on a slow link."""
        self._deadline += seconds

    def _rank(self, peer: Peer) -> tuple[bool, bool, int, int, str]:
        state = self._state
        has_answered = peer.progress.match_index > 0 and peer.heard_at > state.clock() - 2 * state.options.heartbeat
        priority = 1 if peer.fitness is None else peer.fitness.priority
        is_up_to_date = has_answered and peer.progress.match_index >= state.commit_index
        return not peer.closing, is_up_to_date, priority, peer.progress.match_index, peer.address

    def hold(self, command: bytes) -> None:
        """Keep a command until the transfer has ended (rule 1)."""
        self._held.append(command)

    def tick(self) -> None:
        """Tell the target to start its election if its log is now complete (rule 2). End the transfer if it has timed
        out (rule 4), this node has stepped down, or the target is no longer a member."""
        state = self._state
        if self.target is None:
            return
        peer = state.peers.get(self.target)
        if not state.is_leader or peer is None or state.clock() >= self._deadline:
            self.target = None
            held = self._held
            self._held = []
            if state.is_leader:
                for command in held:
                    self._log.append(command)
        elif peer.progress.match_index == state.log.last_index:
            self._read_index.end_lease()  # must be done before the target can start its election
            self._outbox.send(peer, TimeoutNow(state.term))  # the target ignores repeats once its election begins


# -- reconfiguration --------------------------------------------------------------------------------------------------
#
# Adds and removes members, one at a time (thesis, chapter 4).
#
# Rules:
#
# 1. The leader appends a new configuration only after it has committed both the previous configuration and an entry of
#    its own term (4.1, with the correction of July 2015). So two configurations that are in force at the same time
#    differ by at most one voter, and their majorities overlap.
# 2. A new node starts as a learner, which has no vote. It catches up in rounds: a round ends when the learner has all
#    entries that were committed when the round began. After a round that took less than an election timeout, the leader
#    makes it a voter (4.2.1). The number of missing entries would be a poor measure, because entries may be large.
# 3. A leader doesn't remove itself. It transfers leadership, and the next leader removes it (4.2.2).
# 4. The leader refuses a removal that would leave no connected majority, unless the removal is forced. After a forced
#    removal, nothing can be committed until enough voters are back.
# 5. The answer to a request is `done` (committed), `later` (definitely not done; retry), `lost` (may have been done),
#    `absent` (the member to remove does not exist) or `never` (impossible). After `lost` it is safe to retry: if the
#    change was made, the answer is `done`, or `absent` for a removal.
# 6. In a cluster that uses `discover`, `Autopilot` decides which learners become voters. While it is about to
#    fill a vacancy, no further voter is removed, unless the removal is forced.


logger = Logger(__name__)

Answer = Callable[[Verdict, str], None]


class Reconfiguration:
    """Handles requests for membership changes and leadership transfers."""

    def __init__(
        self,
        state: RaftState,
        outbox: Outbox,
        log: ReplicatedLog,
        replication: Replication,
        transfer: LeadershipTransfer,
        digest_comparison: DigestComparison,
        links: Links,
        on_newcomer: Callable[[str, str], str],
    ) -> None:
        """`on_newcomer` is called with the address and id of a node that uses `discover` and asks to join at a member's
        address. It returns why that node must ask again."""
        self._on_newcomer = on_newcomer
        self._state = state
        self._outbox = outbox
        self._log = log
        self._links = links
        self._replication = replication
        self._transfer = transfer
        self._digest_comparison = digest_comparison
        # (log index, term, callback) of each request whose configuration is not committed yet.
        self._waiting: list[tuple[int, int, Answer]] = []
        # (leader's term, whether a target was named, callback) of each pending request to transfer leadership.
        self._handing_over: list[tuple[int, bool, Answer]] = []

    # -- asking -------------------------------------------------------------------------------------------------------

    def ask(self, change: Change, answer: Answer) -> None:
        """Ask the leader for a change. `answer` is called once, either during this call or later."""

        def on_reply(reply: ChangeReply | None) -> None:
            answer(*(("lost", "the leader was lost") if reply is None else (reply.verdict, reply.why)))

        if self._state.is_leader:
            self._make(change, answer)
        elif not self._outbox.ask_leader(ChangeRequest, on_reply, change):
            answer("later", "no leader could be reached")

    def ask_progress(self, answer: Callable[[MembersReply | None], None]) -> None:
        """Ask the leader for the progress of all members. `answer` is called once, either during this call or later. It
        gets None if no leader answers."""
        if self._state.is_leader:
            answer(self._progress(0))
        elif not self._outbox.ask_leader(MembersRequest, answer):
            answer(None)

    # -- the leader ---------------------------------------------------------------------------------------------------

    def on_change_request(self, peer: Peer, message: ChangeRequest) -> None:
        """Leader: handle a member's request for a change."""
        state = self._state
        connection = peer.connections

        def reply(verdict: Verdict, why: str) -> None:
            self._outbox.answer(peer, connection, ChangeReply(state.term, message.request_id, verdict, why[:WHY_MAX]))

        if state.is_leader:
            self._make(message.change, reply)
        else:
            reply("later", f"{state.address} is no longer the leader")

    def on_members_request(self, peer: Peer, message: MembersRequest) -> None:
        """Leader: send the progress of all members to a member that requests it."""
        self._outbox.answer(peer, peer.connections, self._progress(message.request_id))

    def _progress(self, request_id: int) -> MembersReply:
        state = self._state
        now = self._state.clock()
        digest = self._digest_comparison.latest
        if not state.is_leader:
            return MembersReply(state.term, request_id, None)
        peers = state.peers.values()
        # A peer may have been silent since before this node became the leader.
        progress = {peer.address: (peer.progress.match_index, max(peer.silence, now - peer.heard_at)) for peer in peers}
        digests = {peer.address: peer.digest for peer in peers if peer.digest is not None}
        progress[state.address] = (state.log.durable_index, 0.0)
        if digest is not None:
            digests[state.address] = digest
        return MembersReply(
            state.term, request_id, progress, digests, self._links.down(), state.round_trips(), state.delays()
        )

    def _make(self, change: Change, answer: Answer) -> None:
        state = self._state
        if change.address is not None:  # a member that began with release 0.2.0 may be known by another spelling
            change = msgspec.structs.replace(change, address=state.members.named(change.address))
        if (why := self._not_now()) is not None:
            answer("later", why)
        elif isinstance(change, TransferTo):
            self._hand_over(change, answer)
        else:
            wanted = self._added(change) if isinstance(change, AddMember) else self._removed(change)
            if isinstance(wanted, MemberSet):
                self._waiting.append((self._append(wanted), state.term, answer))
            else:
                answer(*wanted)

    def _not_now(self) -> str | None:
        """Return why no change can be made now (rule 1), or None if a change is possible."""
        state = self._state
        if self._transfer.target is not None:
            return "the leader is handing over"
        if not state.committed_in_term:
            return "the leader has only just been elected"
        # The previous change must be applied, not only committed. Until then, a member that it removed is still a peer.
        if state.members.index > state.last_applied:
            return "another membership change is in progress"
        return None

    def try_change(self, wanted: MemberSet) -> bool:
        """Leader: append a configuration, unless rule 1 or rule 4 forbids that now. Returns whether it was appended."""
        if self._not_now() is not None or self._missing(wanted.voters):
            return False
        self._append(wanted)
        return True

    def _append(self, wanted: MemberSet) -> int:
        """Append a configuration to the log, including all node ids that this node knows. Returns the index of the log
        entry."""
        state = self._state
        identity = state.store.member.identity
        known = {**state.store.member.pins.node_ids, state.address: identity.node_id, **wanted.node_ids}
        node_ids = {address: known[address] for address in sorted(wanted.all) if address in known}
        self._log.append(cmd.encode(replace(wanted, node_ids=node_ids).configuration()))
        return state.log.last_index

    def _added(self, change: AddMember) -> MemberSet | tuple[Verdict, str]:
        members = self._state.members
        address = change.address
        try:
            split_address(without_id(address))
        except ReplidictError as error:
            return "never", str(error)
        if change.node_id is not None:
            address = self._name_for(address, change.node_id)
        others = [] if address in members.all else sorted(map(self._state.address_of, members.all))
        if (same := next((each for each in others if is_same(each, without_id(address))), None)) is not None:
            return "never", f"{address} is the member {same}, spelled differently: use {same} everywhere"
        node_ids = dict(members.node_ids)
        if change.node_id is not None:
            known = node_ids.get(address) or self._state.store.member.pins.node_ids.get(address)
            has_other_disk = address in members.all and known not in (None, change.node_id)
            is_unknown_founder = address in members.voters and known is None
            if (has_other_disk or is_unknown_founder) and change.voter_count and members.autopilot is not None:
                return "later", self._on_newcomer(address, change.node_id)
            if has_other_disk:
                return "never", (
                    f"{address} is a member already, with another disk than this node's: remove it from the cluster "
                    "first, then let it join again"
                )
            if is_unknown_founder:  # the founder may have voted before it lost its disk
                return "never", (
                    f"{address} is a founding member, and nobody knows whether this node was it: start it as the other "
                    "founders were, with peers=, or remove it from the cluster first, then let it join again"
                )
            node_ids[address] = change.node_id
        if address in members.voters and not change.voter:
            return "never", f"{address} is a voter: remove it first, then let it join with voter=False"
        if address not in members.all and self._state.store.file.format.level >= MOVING_LEVEL:
            if change.node_id is None and address in members.identities:  # an operator adds a forgotten member again
                node_ids[address] = members.identities[address]
            members = members.freeing(address, node_ids.get(address))
        learners = members.learners
        readers = members.readers - {address}
        if address not in members.voters:
            learners |= {address}
            readers |= set() if change.voter else {address}
        wanted = replace(members, learners=learners, readers=readers, node_ids=node_ids)
        if members.autopilot is not None and address not in members.all:
            wanted = replace(wanted, autopilot=members.autopilot.with_member(address, change.voter_count))
        return ("done", "") if wanted == members else wanted

    def _name_for(self, address: str, node_id: str) -> str:
        """Return the name under which a node asks to join: its own if it is a member already, that of the member at its
        address if there is one, and otherwise a name that no member has."""
        state = self._state
        members = self._state.members
        for name in (state.configurations.name_of(node_id), state.member_at(address)):
            if name is not None and name in members.all:
                return name
        return with_id(address, node_id) if address in members.all else address

    def _removed(self, change: RemoveMember) -> MemberSet | tuple[Verdict, str]:
        state = self._state
        members = self._state.members
        address = change.address
        if address not in members.all:
            if (wanted := members.without(address)) != members:
                return wanted  # it was forgotten, and now it can't come back
            return "absent", f"{address} is not a member; the members are {', '.join(sorted(members.all))}"
        if address in members.voters and not change.force and self._awaits_promotion():
            return "later", "the cluster has too few voters, and a standby is about to become one"
        if members.voters == {address}:
            return "never", f"{address} is the only voter: a cluster without voters could do nothing"
        if address == state.address:
            if not self._transfer.begin():
                return "later", f"{address} leads, and no other voter is connected to hand over to"
            return "later", f"{address} leads, and is handing over first"
        left = members.voters - {address}
        if not change.force and address in members.voters and (missing := self._missing(left)):
            return "later", (
                f"without {address} there would be no majority: {', '.join(missing)} can't be reached, out of the "
                f"{counted(len(left), 'voter')} that would be left; start them again, or remove those first that "
                "are lost (forced, everything would stand still until they are back)"
            )
        return members.without(address)

    def _awaits_promotion(self) -> bool:
        """Whether there are fewer voters than `voter_count`, and a standby is ready to be promoted (rule 6)."""
        members = self._state.members
        peers = self._state.peers
        has_vacancy = members.autopilot is not None and len(members.voters) < members.autopilot.voter_count
        return has_vacancy and any(not peers[address].closing for address in self.up_to_date() & members.standbys)

    def _missing(self, voters: frozenset[str]) -> list[str]:
        """Return the unreachable `voters`, or an empty list if a majority of them is reachable (rule 4)."""
        near = self._near()
        return [] if replace(self._state.members, voters=voters).is_majority(near) else sorted(voters - near)

    def _near(self) -> set[str]:
        """Return the reachable members: this leader, and the peers that have answered recently."""
        state = self._state
        rounds = self._replication.rounds
        since = state.clock() - state.options.election_timeout
        return {state.address} | {
            peer.address
            for peer in state.peers.values()
            if peer.connected
            and peer.heard_at > since
            and rounds.answered.get(peer, 0)  # needed because `heard_at` is also set when this node becomes leader
        }

    def _hand_over(self, change: TransferTo, answer: Answer) -> None:
        state = self._state
        address = change.address
        if address == state.address:
            answer("done", "")
        elif address is not None and address not in state.members.voters:
            answer("never", f"{address} is not a voter; the voters are {', '.join(sorted(state.members.voters))}")
        elif address is None and state.members.voters == {state.address}:
            answer("never", f"{state.address} is the only voter: there is nobody to hand over to")
        elif not self._transfer.begin(address):
            answer("later", f"no connection to {address or 'any other voter'}")
        else:
            self._handing_over.append((state.term, address is not None, answer))

    # -- periodic work ------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Promote learners that have caught up."""
        if self._state.is_leader and self._state.members.promotable:
            self._promote()

    def _promote(self) -> None:
        state = self._state
        members = self._state.members
        for address in sorted(members.promotable & self._near()):
            if self._has_caught_up(state.peers[address]):
                wanted = replace(members, voters=members.voters | {address}, learners=members.learners - {address})
                if self.try_change(wanted):
                    logger.info(
                        "%s: %s has caught up, and becomes a voter", state.own_address, state.address_of(address)
                    )
                return

    def up_to_date(self) -> set[str]:
        """Leader: return the peers that answer, have caught up (rule 2), and are not known to have another state."""
        state = self._state
        near = self._near() - {state.address, *self._digest_comparison.differing}
        return {address for address in near if self._has_caught_up(state.peers[address])}

    def _has_caught_up(self, peer: Peer) -> bool:
        """Whether a learner has finished a round quickly enough (rule 2). If it was too slow, the next round begins."""
        state = self._state
        now = state.clock()
        progress = peer.progress
        has_finished = progress.match_index >= progress.catch_up_index
        if has_finished and now - progress.catch_up_began >= state.options.election_timeout:
            progress.catch_up_index = state.commit_index
            progress.catch_up_began = now
        if progress.match_index == 0 or progress.snapshot_sending is not None:
            return False
        return progress.match_index >= progress.catch_up_index

    def settle(self) -> None:
        """Answer the requests whose outcome is now known."""
        state = self._state
        while self._waiting:
            index, term, answer = self._waiting[0]
            if state.commit_index >= index:
                verdict: Verdict = "done" if state.log.term_at(index) in (term, None) else "later"
            elif state.is_leader and state.term == term:
                break
            else:
                verdict = "lost"
            del self._waiting[0]
            answer(verdict, "" if verdict == "done" else "the leader has stepped down")
        if self._handing_over and not (state.is_leader and self._transfer.target is not None):
            ended = self._handing_over
            self._handing_over = []
            for term, to_whom_matters, answer in ended:
                if state.is_leader and state.term == term:
                    answer("later", "the new leader did not take over in time")
                else:
                    answer(*(("later", "another voter took over") if to_whom_matters else ("done", "")))
