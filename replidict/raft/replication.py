"""Log replication: forwards commands to the leader, copies the leader's log to the followers, and commits entries."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from replidict.errors import StorageError
from replidict.machine import commands as cmd
from replidict.protocol.peer_messages import AppendEntries, AppendReply, CommitTo, Entry, Propose, ProposeRefused
from replidict.raft.digest_comparison import DigestComparison
from replidict.raft.divergence import check_conflict
from replidict.raft.elections import Elections
from replidict.raft.install_snapshot import InstallSnapshot
from replidict.raft.outbox import Outbox, ReplicatedLog
from replidict.raft.peer import Peer
from replidict.raft.state import LEADER, QuorumRounds, RaftState
from replidict.runtime.logging_thread import Logger

# -- replication ------------------------------------------------------------------------------------------------------
#
# How the leader sends its log to the followers and commits entries (Raft 5.3, 5.4.2, figure 2).
#
# Rules:
#
# 1. An acknowledgement counts only in the term in which it was sent, and never moves `next_index` back.
# 2. Only entries of the leader's own term are committed by counting replicas (5.4.2). The leader counts itself only for
#    entries that are on its own disk.
# 3. The leader sends entries before it writes them to its own disk, so that all nodes write at the same time. It
#    resends an entry only if the connection was lost, or if the follower reports that the entry is missing.
# 4. The bytes in flight to each follower are limited, so that a slow follower uses little memory on the leader and does
#    not delay other followers.


logger = Logger(__name__)

MESSAGE_BYTES = 1024 * 1024
"""How many bytes of entries one `AppendEntries` may contain. A larger entry is sent on its own."""

COMMIT_DELAY = 0.005
"""How long the leader may delay a new commit index in order to piggyback it on the next entries, in seconds."""

WINDOW_BYTES = 8 * 1024 * 1024
"""The leader stops sending entries to a follower while at least this many bytes are in flight to that follower."""


class Replication:
    """The leader's part: sends entries to the followers and commits them."""

    def __init__(
        self,
        state: RaftState,
        outbox: Outbox,
        elections: Elections,
        snapshots: InstallSnapshot,
        digest_comparison: DigestComparison,
    ) -> None:
        self._state = state
        self._outbox = outbox
        self._elections = elections
        self._snapshots = snapshots
        self._digest_comparison = digest_comparison
        self.rounds = QuorumRounds(state)
        """Every `AppendEntries` belongs to a round, so the replies also confirm that this node is still the leader."""
        self.entries_resent = 0
        self._disk_full = False  # whether the cluster had no room for more values when the last round began
        # Caches the entries that the current call to `send` has read from the log. Maps the first index in a message to
        # (term of the preceding entry, entries, total size in bytes).
        self._read: dict[int, tuple[int, list[Entry], int]] = {}
        self.reset()

    def reset(self) -> None:
        """Reset the progress of all followers, because this node's role has changed (figure 2, leaders)."""
        state = self._state
        now = state.clock()
        for peer in state.peers.values():
            peer.reset(state.log.last_index + 1, now)
            peer.disk_full = state.refuses_values  # assume this until the peer reports its own state
        self.rounds.reset()
        self._digest_comparison.reset()
        # `send` computes these values once for all followers: the time on this node's clock, the age of the last
        # confirmed round, and the cluster's time.
        self._header_fields = -inf, 0.0, 0
        self.commit_due = inf
        """When the next `CommitTo` is due, on this node's clock."""

    def next_heartbeat(self) -> float:
        """Return the time, on this node's clock, at which the next heartbeat is due if nothing else is sent."""
        state = self._state
        if not state.is_leader or not state.peers:
            return inf
        return min([peer.progress.sent_at for peer in state.peers.values()]) + state.options.heartbeat

    def send(self) -> None:
        """Leader: send each follower the entries that it lacks, or a heartbeat."""
        state = self._state
        now = state.clock()
        last_index = state.log.last_index
        due = now - state.options.heartbeat
        for peer in state.peers.values():
            if peer.progress.next_index <= last_index and peer.connected and self._send_entries(peer, now):
                continue
            if peer.progress.sent_at <= due:
                self._send_heartbeat(peer, now)
        self._read.clear()

    def send_commit_index(self) -> None:
        """Leader: send the new commit index to each follower on which a caller is waiting for it.

        Other followers get it with the next entries, or after `COMMIT_DELAY`. A separate message for each write would
        double their work.
        """
        state = self._state
        self.commit_due = inf
        if not state.peers:
            return
        now = state.clock()
        committed = state.commit_index
        for peer in state.peers.values():
            index = committed if committed < peer.progress.next_index else peer.progress.next_index - 1
            if index <= peer.progress.commit_sent or not peer.connected or peer.progress.probing:
                peer.progress.commit_due = inf
                continue
            if not now - 2 * COMMIT_DELAY < peer.progress.commit_due < now + COMMIT_DELAY:
                # If this is far overdue, an entry has taken long to apply. The writes that have queued up meanwhile go
                # first, or they would wait again while the followers apply that entry.
                peer.progress.commit_due = now + COMMIT_DELAY
            if peer.progress.wants_commit > peer.progress.commit_sent or now >= peer.progress.commit_due:
                peer.progress.commit_due = now + COMMIT_DELAY
                if self._outbox.send(peer, CommitTo(state.term, index)):
                    peer.progress.commit_sent = index
                    continue
            self.commit_due = min(self.commit_due, peer.progress.commit_due)

    def _send_entries(self, peer: Peer, now: float) -> bool:
        state = self._state
        log = state.log
        before = peer.progress.next_index
        while peer.progress.next_index <= log.last_index and peer.progress.in_flight_bytes < WINDOW_BYTES:
            if peer.progress.snapshot_sending is not None or (peer.progress.probing and peer.progress.in_flight):
                break
            first = peer.progress.next_index
            if first not in self._read:  # read them only once, because most followers need the same entries
                prev_term = log.term_at(first - 1)
                if prev_term is None:
                    self._snapshots.offer(peer)
                    break
                found = log.entries_from(first, MESSAGE_BYTES)
                bytes_found = 0
                for entry in found:
                    bytes_found += len(entry.command)
                self._read[first] = prev_term, found, bytes_found
            prev_term, entries, size = self._read[first]
            if not self._send(peer, first - 1, prev_term, entries, now):
                break
            last = first + len(entries) - 1
            peer.progress.in_flight.append((last, size))
            peer.progress.in_flight_bytes += size
            if first <= peer.progress.highest_sent:
                self.entries_resent += min(peer.progress.highest_sent, last) - first + 1
            peer.progress.highest_sent = max(peer.progress.highest_sent, last)
            peer.progress.next_index = last + 1
        return peer.progress.next_index != before

    def _send_heartbeat(self, peer: Peer, now: float) -> None:
        state = self._state
        prev_index = peer.progress.next_index - 1
        prev_term = state.log.term_at(prev_index)
        if prev_term is None or peer.progress.snapshot_sending is not None:
            prev_index = 0  # skip the log consistency check
            prev_term = 0
        self._send(peer, prev_index, prev_term, [], now)
        peer.progress.sent_at = (
            now  # set this even if nothing was sent, so that a disconnected peer causes no busy loop
        )

    def _send(self, peer: Peer, prev_index: int, prev_term: int, entries: list[Entry], now: float) -> bool:
        state = self._state
        rounds = self.rounds
        digest_comparison = self._digest_comparison
        if now != self._header_fields[0]:
            if now - rounds.began_at >= state.options.heartbeat / 4:
                rounds.begin(now)
                self._disk_full = not state.has_room()
            age = now - rounds.confirmed_at if state.committed_in_term else inf
            self._header_fields = now, age, state.listener.time_for_followers()
        _, age, time = self._header_fields
        latest = digest_comparison.latest
        told = peer.digest
        message = AppendEntries(
            term=state.term,
            prev_index=prev_index,
            prev_term=prev_term,
            commit_index=state.commit_index,
            entries=entries,
            round=rounds.number,
            echo=peer.stamp,
            age=age,
            clock=time,
            digest=digest_comparison.question(peer) if latest and (told is None or told.index < latest.index) else None,
            agreed=digest_comparison.verdict(peer) if digest_comparison.differing else None,
            disk_full=self._disk_full,
            failure_tolerance=state.failure_tolerance,
        )
        if not self._outbox.send(peer, message):
            return False
        if peer.round_trip.is_wanted and peer.progress.sent_at < rounds.began_at:
            peer.round_trip.start(rounds.number, now)
        peer.progress.sent_at = now
        peer.progress.commit_sent = min(state.commit_index, prev_index + len(entries))
        return True

    def on_append_reply(self, peer: Peer, message: AppendReply) -> None:
        """Leader: handle a follower's reply, which acknowledges entries or reports that earlier ones are missing."""
        state = self._state
        if message.term != state.term:
            self._elections.see_term(message.term)
        if state.role is not LEADER or message.term != state.term:
            return  # rule 1
        peer.heard_at = state.clock()
        peer.stamp = message.stamp
        peer.disk_full = message.disk_full
        peer.fitness = message.fitness
        if message.round > self.rounds.answered.get(peer, 0):
            self.rounds.answer(peer, message.round)
            if message.round >= peer.round_trip.round:
                peer.round_trip.stop(peer.heard_at)
        if message.digest is not None:
            self._digest_comparison.on_peer_digest(peer, message.digest)
        if message.success:
            if message.match_index > state.log.last_index:
                raise StorageError(
                    f"{state.store.file.name}: {state.address_of(peer.address)} acknowledges entry "
                    f"{message.match_index}, but this leader's log ends at {state.log.last_index}: one of the two has "
                    "lost data; this node stops"
                )
            peer.progress.acknowledged(message.match_index)
            peer.progress.probing = False
            if message.attentive:
                peer.progress.wants_commit = max(peer.progress.wants_commit, message.match_index)
            if peer.progress.snapshot_sending is not None:
                self._snapshots.on_append_reply(peer)
        else:
            if message.match_index < peer.progress.match_index:
                logger.warning(
                    "%s: %s lacks entries that it had acknowledged, up to %d: a power cut took them, or an older copy "
                    "of its directory was put back. It gets them again",
                    *(state.own_address, state.address_of(peer.address), peer.progress.match_index),
                )
                peer.progress.match_index = 0
            # The peer lacks earlier entries: resend from further back.
            peer.progress.probe(
                max(peer.progress.match_index + 1, min(peer.progress.next_index, message.match_index + 1))
            )

    def advance_commit_index(self) -> None:
        """Leader: commit the entries that a majority has on disk (figure 2, leaders, last rule)."""
        state = self._state
        log = state.log
        if state.commit_index == log.last_index:
            return
        index = log.durable_index
        if peers := state.peers:
            voters = state.configurations.current.voters
            stored = [index if address == state.address else peers[address].progress.match_index for address in voters]
            stored.sort(reverse=True)
            index = stored[len(stored) // 2]
        if index > state.commit_index and log.term_at(index) == state.term:
            state.commit_index = index


# -- append entries ---------------------------------------------------------------------------------------------------
#
# How a follower accepts entries from the leader (Raft 5.3, figure 2, AppendEntries).
#
# Rules:
#
# 1. A follower truncates its log only from the first entry that conflicts with the leader's (figure 2).
# 2. A follower acknowledges an entry only if the message being answered proves that the entry matches the leader's log.
#    It treats an entry as committed only if this or an earlier message from the current leader has proved that the
#    entry matches.
# 3. On a slow line, one large message can hold up the heartbeats for longer than the election timeout. So its arriving
#    bytes count as hearing from the leader, and the follower sends empty acknowledgements meanwhile, so that the leader
#    hears from the follower, too.


class Follower:
    """The follower's part: handles the entries and commit indices that the leader sends."""

    def __init__(
        self,
        state: RaftState,
        outbox: Outbox,
        log: ReplicatedLog,
        elections: Elections,
        on_leader_message: Callable[[AppendEntries], None],
        digest_comparison: DigestComparison,
    ) -> None:
        self._state = state
        self._outbox = outbox
        self._log = log
        self._elections = elections
        self._on_leader_message = on_leader_message
        self._digest_comparison = digest_comparison
        self._verified = (0, 0)  # (term, index): the log matches that term's leader's log up to that index
        self._reassured_at = -inf  # when the last empty acknowledgement was sent (rule 3)
        self.leader_commit = inf
        """The commit index in the last `AppendEntries`, which may be beyond this node's log. Infinite before that."""
        self.leader_age = inf
        """The `age` in that message."""

    def on_append_entries(self, peer: Peer, message: AppendEntries) -> None:
        """Append the leader's entries and answer (figure 2, AppendEntries)."""
        state = self._state
        if message.term < state.term:
            self._outbox.send_after_commit(
                peer, AppendReply(term=state.term, success=False, match_index=0, round=message.round)
            )
            return
        self._elections.follow(peer, message.term)
        self._on_leader_message(message)
        self.leader_commit = message.commit_index
        self.leader_age = message.age
        state.listener.on_leader_time(message.clock)
        state.refuses_values = message.disk_full
        state.failure_tolerance = message.failure_tolerance
        full = not state.store.has_room()
        if message.digest is not None or message.agreed is not None:
            self._digest_comparison.on_leader_digests(peer.address, message.digest, message.agreed)
        digest = self._digest_comparison.answer
        self._digest_comparison.answer = None
        match_index = self._match(message)
        if match_index is None:
            reply = AppendReply(
                term=state.term,
                success=False,
                match_index=self._hint(message),
                round=message.round,
                stamp=state.clock(),
                digest=digest,
                disk_full=full,
            )
        else:
            self._verified = max(self._verified, (state.term, match_index))
            self._commit_to(message.commit_index)
            attentive = bool(message.entries) and state.listener.awaits_commit()
            reply = AppendReply(
                term=state.term,
                success=True,
                match_index=match_index,
                round=message.round,
                stamp=state.clock(),
                digest=digest,
                attentive=attentive,
                disk_full=full,
                fitness=state.fitness,
            )
        self._outbox.send_after_commit(peer, reply)

    def on_partial_message(self, peer: Peer) -> None:
        """Handle the arrival of some bytes of a message from the leader (rule 3)."""
        state = self._state
        self._elections.on_leader_message()
        now = state.clock()
        if now - self._reassured_at >= state.options.heartbeat and not self._outbox.held:
            self._reassured_at = now
            full = not state.store.has_room()
            reply = AppendReply(
                term=state.term, success=True, match_index=0, stamp=now, disk_full=full, fitness=state.fitness
            )
            self._outbox.send_after_commit(peer, reply)

    def on_commit_to(self, peer: Peer, message: CommitTo) -> None:
        """Handle a new commit index from the leader (rule 2)."""
        state = self._state
        if message.term == state.term and peer.address == state.leader and not state.is_leader:
            self._commit_to(message.commit_index)

    def _commit_to(self, commit_index: int) -> None:
        state = self._state
        term, verified = self._verified
        if term == state.term:
            state.commit_index = max(state.commit_index, min(commit_index, verified))

    def _match(self, message: AppendEntries) -> int | None:
        """Compare the logs and append new entries (figure 2, AppendEntries, rules 2 to 4). Returns the last index that
        is known to match, or None if the entry before the new ones differs or is missing."""
        state = self._state
        log = state.log
        # Entries that were already deleted from this log are committed, so they need no comparison.
        if message.prev_index >= log.start.index and log.term_at(message.prev_index) != message.prev_term:
            check_conflict(state, message.prev_index)
            return None
        for position, entry in enumerate(message.entries):
            if entry.index <= log.start.index:
                continue
            if entry.index <= log.last_index:
                if log.term_at(entry.index) == entry.term:
                    continue
                self._log.truncate(entry.index)
            self._log.extend(message.entries[position:])
            break
        return message.prev_index + len(message.entries)

    def _hint(self, message: AppendEntries) -> int:
        """Return the highest index up to which this log and the leader's may match. Skips all entries of a conflicting
        term (end of section 5.3)."""
        state = self._state
        log = state.log
        index: int = min(message.prev_index - 1, log.last_index)
        if message.prev_index <= log.last_index:
            conflicting = log.term_at(message.prev_index)
            while index > state.commit_index and log.term_at(index) == conflicting:
                index -= 1
        return max(index, min(state.commit_index, message.prev_index - 1))


# -- forwarding -------------------------------------------------------------------------------------------------------
#
# Forwards commands from this node, and from the processes attached to it, to the leader.
#
# Rules:
#
# 1. Only a leader appends commands. Any other node refuses forwarded commands and names the leader.
# 2. A command may be lost if the leader crashes, the connection breaks or the receiver refuses the command. Each of
#    these changes what `route` returns, and `Proposals` then resends the unanswered commands.
# 3. A program or node with higher limits may send a command that is too large for the leader's `Options`. An empty
#    batch is appended instead, so that the sender learns that nothing was written. Members accept each other's entries
#    regardless of their own `Options`.


BESIDE_COMMAND = 512 * 1024
"""How many bytes of a message are reserved for everything except the command."""


class Forwarding:
    """Forwards commands to the leader."""

    def __init__(
        self, state: RaftState, outbox: Outbox, elections: Elections, propose: Callable[[bytes], None]
    ) -> None:
        """`propose` appends a command to the log. It is called only while this node is the leader."""
        self._state = state
        self._outbox = outbox
        self._elections = elections
        self._propose = propose
        self._refused = 0
        self._max_bytes = state.options.max_frame_bytes - BESIDE_COMMAND
        self.has_room = state.has_room

    def route(self) -> object:
        """Return a value that identifies the current connection to the leader, or None if there is none.

        If the value has changed, commands that were sent earlier may have been lost.
        """
        state = self._state
        if state.role is LEADER:
            return state.term
        peer = state.leading_peer
        if peer is None or not peer.connected:
            return None
        return state.term, peer.address, peer.connections, self._refused

    @property
    def frees_room(self) -> bool:
        """Whether this node is still deleting the rows of removed keys. The other members then do the same."""
        return bool(self._state.store.table.leftover)

    @property
    def alone(self) -> bool:
        """Whether this node has no peers."""
        return not self._state.peers

    def send(self, command: bytes) -> bool:
        """Send a command to the leader. Returns False if it was definitely not sent."""
        state = self._state
        if len(command) > self._max_bytes:
            command = self._without_operations(command)
        if state.role is LEADER:
            self._propose(command)
            return True
        leader = state.leading_peer
        return leader is not None and self._outbox.send(leader, Propose(state.term, command))

    def _without_operations(self, command: bytes) -> bytes:
        """Return the replacement for an oversized command (rule 3)."""
        why = f"refused a write of {len(command)} bytes: it is larger than this node's Options allow"
        self._state.warn("too large", why)
        return cmd.without_operations(command)

    def on_propose(self, peer: Peer, message: Propose) -> None:
        """Append a command that a follower has forwarded, or refuse it if this node is not the leader."""
        state = self._state
        if not cmd.may_be_proposed(message.command):
            why = f"ignored a proposal of {peer.address} that is neither a write nor a session of this release"
            state.warn(f"proposals of {peer.address}", why)
        elif state.is_leader:
            fits = len(message.command) <= self._max_bytes
            self._propose(message.command if fits else self._without_operations(message.command))
            peer.progress.wants_commit = max(peer.progress.wants_commit, state.log.last_index)
        else:
            self._outbox.send(peer, ProposeRefused(state.term, state.leader))

    def on_refused(self, peer: Peer, message: ProposeRefused) -> None:
        """Handle a refused command: the peer that received it is not the leader."""
        state = self._state
        self._elections.see_term(message.term)
        if message.term == state.term and peer.address == state.leader:
            # That node has stepped down, and the next leader is not known yet.
            self._elections.step_down(state.term)
        self._refused += 1
