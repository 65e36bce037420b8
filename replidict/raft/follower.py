"""How a follower accepts entries from the leader (Raft 5.3, figure 2, AppendEntries).

Rules:

1. A follower truncates its log only from the first entry that conflicts with the leader's (figure 2).
2. A follower acknowledges an entry only if the message being answered proves that the entry matches the leader's log.
   It treats an entry as committed only if this or an earlier message from the current leader has proved that the
   entry matches.
3. On a slow line, one large message can hold up the heartbeats for longer than the election timeout. So its arriving
   bytes count as hearing from the leader, and the follower sends empty acknowledgements meanwhile, so that the leader
   hears from the follower, too. The transport's pings don't count, because a former leader sends them as well.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from replidict.messages.peer_messages import AppendEntries, AppendReply, CommitTo, DigestAt
from replidict.raft.digest_comparison import DigestComparison
from replidict.raft.divergence import check_conflict
from replidict.raft.elections import Elections
from replidict.raft.keep_alive import empty_acknowledgement
from replidict.raft.outbox import Outbox
from replidict.raft.peer import Peer
from replidict.raft.replicated_log import ReplicatedLog
from replidict.raft.state import RaftState


@dataclass(eq=False, repr=False)
class Follower:
    """The follower's part: handles the entries and commit indices that the leader sends."""

    _state: RaftState
    _outbox: Outbox
    _log: ReplicatedLog
    _elections: Elections
    _on_leader_message: Callable[[AppendEntries], None]
    _digest_comparison: DigestComparison

    def __post_init__(self) -> None:
        # This log matches that of the leader of `_verified_term`, up to `_verified_index` (rule 2).
        self._verified_term = 0
        self._verified_index = 0
        self._reassured_at = -inf  # when the last empty acknowledgement was sent (rule 3)
        self.leader_commit = inf
        """The commit index in the last `AppendEntries`, which may be beyond this node's log. Infinite before that."""
        self.leader_age = inf
        """The `age` in that message: how long before it a majority had last confirmed the leader, in seconds."""

    def on_append_entries(self, peer: Peer, message: AppendEntries) -> None:
        """Append the leader's entries, advance the commit index, and answer once the entries are on disk (figure 2,
        AppendEntries). The message and the answer also carry each side's reports on time, disk space and digests."""
        state = self._state
        if message.term < state.term:
            # The term in the refusal makes the old leader step down.
            refusal = AppendReply(term=state.term, success=False, match_index=0, round=message.round)
            self._outbox.send_after_commit(peer, refusal)
            return
        self._elections.follow(peer, message.term)

        # Take over what the leader reports beside the entries.
        self._on_leader_message(message)
        self.leader_commit = message.commit_index
        self.leader_age = message.age
        state.listener.on_leader_time(message.clock)
        state.refuses_values = message.disk_full
        state.failure_tolerance = message.failure_tolerance

        # Collect what this node reports in return. A digest that the leader has asked for is sent only once.
        disk_full = not state.store.has_room()
        if message.digest is not None or message.agreed is not None:
            self._digest_comparison.on_leader_digests(peer.address, message.digest, message.agreed)
        digest = self._digest_comparison.answer
        self._digest_comparison.answer = None

        match_index = self._match(message)
        if match_index is None:
            reply = self._rejection(message, digest, disk_full)
        else:
            # Remember how far this log is known to match this leader's. `_commit_to` goes no further.
            if state.term > self._verified_term or match_index > self._verified_index:
                self._verified_term = state.term
                self._verified_index = match_index
            self._commit_to(message.commit_index)
            reply = AppendReply(
                term=state.term,
                success=True,
                match_index=match_index,
                round=message.round,
                stamp=state.clock(),
                digest=digest,
                attentive=bool(message.entries) and state.listener.awaits_commit(),  # wants the commit index at once
                disk_full=disk_full,
                fitness=state.fitness,
            )
        self._outbox.send_after_commit(peer, reply)

    def _rejection(self, message: AppendEntries, digest: DigestAt | None, disk_full: bool) -> AppendReply:
        """Return the reply to entries that don't continue this log. It tells the leader from where to resend."""
        return AppendReply(
            term=self._state.term,
            success=False,
            match_index=self._hint(message),
            round=message.round,
            stamp=self._state.clock(),
            digest=digest,
            disk_full=disk_full,
        )

    def on_partial_message(self, peer: Peer) -> None:
        """Handle the arrival of some bytes of a long message from the leader, which holds up the heartbeats. This
        counts as hearing from the leader. Once per heartbeat interval, send an empty acknowledgement, so that the
        leader hears from this node, too."""
        state = self._state
        self._elections.on_leader_message()
        now = state.clock()
        is_due = now - self._reassured_at >= state.options.heartbeat
        if is_due and not self._outbox.held:  # a reply that is already waiting does just as well
            self._reassured_at = now
            disk_full = not state.store.has_room()
            self._outbox.send_after_commit(peer, empty_acknowledgement(state, now, disk_full))

    def on_commit_to(self, peer: Peer, message: CommitTo) -> None:
        """Handle a new commit index, if it comes from the leader of the current term."""
        state = self._state
        if message.term == state.term and peer.address == state.leader:
            self._commit_to(message.commit_index)

    def _commit_to(self, commit_index: int) -> None:
        """Advance the commit index, but only over entries that are known to match the current leader's (rule 2)."""
        state = self._state
        if self._verified_term == state.term:
            verified_commit = min(commit_index, self._verified_index)
            if verified_commit > state.commit_index:
                state.commit_index = verified_commit

    def _match(self, message: AppendEntries) -> int | None:
        """Compare the logs, remove conflicting entries, and append the new ones (figure 2, AppendEntries).

        Returns the last index that is known to match, or None if the entry before the new ones differs or is missing.
        Raises `StorageError` if an entry that differs is committed.
        """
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
                    continue  # the log has this entry already
                self._log.truncate(entry.index)  # this is the first entry that conflicts
            self._log.extend(message.entries[position:])  # this entry is new, and so are all later ones
            break
        return message.prev_index + len(message.entries)

    def _hint(self, message: AppendEntries) -> int:
        """Return the highest index up to which this log and the leader's may match. Skips all entries of a conflicting
        term (end of section 5.3)."""
        state = self._state
        log = state.log
        before_mismatch: int = message.prev_index - 1
        index = min(before_mismatch, log.last_index)
        has_conflicting_entry = message.prev_index <= log.last_index  # otherwise, this log is only too short
        if has_conflicting_entry:
            conflicting_term = log.term_at(message.prev_index)
            while index > state.commit_index and log.term_at(index) == conflicting_term:
                index -= 1
        return index
