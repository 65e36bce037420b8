"""Detects members whose state has diverged, by comparing digests of their states at the same index.

Rules:

1. About once a second, the leader computes the digest of its state, and asks the followers for theirs at the same
   index. A follower computes its digest right after it has applied the entry at that index, and sends it with an
   `AppendReply`. If many keys have just changed, the leader postpones the comparison (`DELAY`).
2. The digest that a majority of the voters report counts as correct. A node with a different digest stops, even if it
   is the leader.
3. Before such a node stops, it leaves a note in its directory. From then on, the node refuses to start from this
   directory, because the database may contain more errors.
4. If no majority agrees, for instance in a cluster of two, nobody can tell which state is correct. All members
   continue, and the leader logs the difference.
"""

import logging
from collections.abc import Callable
from math import inf

from replidict.messages.peer_messages import DigestAt
from replidict.raft.configurations import MemberSet
from replidict.raft.divergence import stop_diverged
from replidict.raft.peer import Peer
from replidict.raft.state import RaftState

INTERVAL = 1.0
"""How long the leader waits between comparisons, in seconds. If a follower does not answer, the leader asks again at
the same interval."""

DELAY = 5.0
"""How long the leader may postpone a comparison if computing the digest would delay writes, in seconds."""

REMEMBERED = 64
"""How many comparisons a node remembers. Answers to older ones are ignored."""

WARN_AFTER = 5.0
"""How long the leader waits for a majority to agree before it logs that digests differ, in seconds."""


class _Comparison:
    """The digests of the members at one index, by address, and the one that a majority agrees on."""

    def __init__(self, began: float) -> None:
        self.began = began
        self.digests: dict[str, bytes] = {}
        self.agreed: bytes | None = None

    @property
    def is_disputed(self) -> bool:
        """Whether the digests differ, and no majority agrees."""
        return self.agreed is None and len(set(self.digests.values())) > 1

    def find_agreed(self, members: MemberSet) -> None:
        """Set `agreed` if a majority of the voters have reported the same digest."""
        for digest in set(self.digests.values()):
            holders = [who for who, theirs in self.digests.items() if theirs == digest]
            if members.is_majority(holders):
                self.agreed = digest


class DigestComparison:
    """Detects diverged members. The leader regularly asks each follower for the digest (a hash) of its state at one log
    index. A node whose digest differs from that of the majority stops."""

    def __init__(self, state: RaftState, digest: Callable[[], bytes], is_slow: Callable[[], bool]) -> None:
        """`digest` returns the digest of the state at `state.last_applied`. `is_slow` returns whether computing it now
        would delay writes."""
        self._state = state
        self._digest = digest
        self._is_slow = is_slow
        self.wanted: int | None = None
        """The index of the leader's pending request for a digest, or None."""
        self.differing: frozenset[str] = frozenset()
        """On a leader, the members whose digest differs from the leader's. On a follower, the leader if its digest
        differs from this node's."""
        self._comparisons: dict[int, _Comparison] = {}  # by index
        self._last_matching_index = 0  # the last index at which this node's digest was correct
        # Follower:
        self.answer: DigestAt | None = None
        """The digest to send with the next `AppendReply`, if there is a new one."""
        # Leader:
        self.latest: DigestAt | None = None
        """The leader's own digest in the most recent comparison."""
        self._next_comparison_at = -inf  # when the next comparison is due
        self._last_quick_at = -inf  # when the digest was last cheap to compute
        self._last_requests: dict[Peer, tuple[int, float]] = {}  # (index, time) of the last request to each peer

    def reset(self) -> None:
        """Forget the other members' digests, because this node has become leader or has stepped down."""
        self._comparisons.clear()
        self._last_requests.clear()
        self.latest = None
        self.wanted = None
        self.answer = None
        self._next_comparison_at = -inf
        self.differing = frozenset()

    # -- leader -------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Leader: begin a comparison if one is due, and log a difference that no majority has decided. Raises
        `StorageError` if a majority has a different digest than this node."""
        state = self._state
        if not state.is_leader:
            return
        now = state.clock()
        is_quick = not self._is_slow()
        if is_quick:
            self._last_quick_at = now
        has_waited_enough = now >= self._last_quick_at + DELAY  # a slow digest delays writes, so it is put off (rule 1)
        if (is_quick or has_waited_enough) and self._is_due(now):
            self._begin_comparison(now)
        if self.differing:
            self.differing &= state.peers.keys()  # forget the members that were removed
            self._log_difference(now)

    def _is_due(self, now: float) -> bool:
        """Leader: whether the pause after the last comparison is over, and the state has changed since."""
        return now >= self._next_comparison_at and self.is_outdated()

    def is_outdated(self) -> bool:
        """Leader: whether the state has changed since the last comparison."""
        return self.latest is None or self._state.last_applied > self.latest.index

    def _begin_comparison(self, now: float) -> None:
        """Leader: compute this node's digest at the last applied index, and have every peer asked for its own."""
        state = self._state
        self._next_comparison_at = now + INTERVAL
        own_digest = DigestAt(state.last_applied, self._digest())
        self.latest = own_digest
        for peer in state.peers.values():
            # Force a heartbeat, so that this step requests the peer's digest. Once the peer has applied later entries,
            # it can't compute the digest at this index any more.
            peer.progress.sent_at = -inf
        self._record(own_digest.index, state.address, own_digest.digest)

    def _log_difference(self, now: float) -> None:
        """Log the oldest comparison in which no majority agrees, once it is `WARN_AFTER` seconds old (rule 4)."""
        disputed = [index for index, comparison in self._comparisons.items() if comparison.is_disputed]
        if not disputed:
            return
        index = disputed[0]
        comparison = self._comparisons[index]
        if now - comparison.began <= WARN_AFTER:
            return
        listing = ", ".join(f"{address} has {digest.hex()}" for address, digest in sorted(comparison.digests.items()))
        self._state.warn(
            "digests",
            f"the members differ at entry {index} of the log, and no majority of the voters agrees: {listing}. It is "
            "unknown whose data is wrong, so all of them keep running. Compare their data. Then keep the wrong "
            "member's directory, and start it with a new one. If it has join=, first remove it from the cluster",
            logging.ERROR,
        )

    def question(self, peer: Peer) -> DigestAt | None:
        """Leader: return the digest to put into the next `AppendEntries`, which asks the peer for its own at the same
        index, and note that the peer was asked. Returns None if there is no need to ask now."""
        latest = self.latest
        if latest is None:
            return None
        if peer.digest is not None and peer.digest.index >= latest.index:
            return None  # the peer has answered
        now = self._state.clock()
        asked_index, asked_at = self._last_requests.get(peer, (0, 0.0))
        was_just_asked = asked_index == latest.index and now - asked_at < INTERVAL
        if was_just_asked:
            return None  # its answer may still come
        self._last_requests[peer] = (latest.index, now)
        return latest

    def verdict(self, peer: Peer) -> DigestAt | None:
        """Leader: return the majority's digest if this peer has reported a different one, otherwise None. The peer
        stops when it receives that digest."""
        reported = peer.digest
        if reported is None or peer.address not in self.differing:
            return None
        comparison = self._comparisons.get(reported.index)
        if comparison is None or comparison.agreed is None:
            return None  # the comparison is forgotten, or no majority agrees yet
        if comparison.agreed == reported.digest:
            return None
        return DigestAt(reported.index, comparison.agreed)

    def on_peer_digest(self, peer: Peer, reported: DigestAt) -> None:
        """Leader: record the digest that a peer has reported. Raises `StorageError` if a majority has a different
        digest than this node."""
        if reported.index not in self._comparisons:
            return  # this node no longer remembers that comparison
        if peer.digest is not None and reported.index < peer.digest.index:
            return  # the peer has already answered a later one
        peer.digest = reported
        self._record(reported.index, peer.address, reported.digest)

    # -- both ---------------------------------------------------------------------------------------------------------

    def _record(self, index: int, address: str, digest: bytes) -> None:
        """Add a member's digest to the comparison at `index`, and judge that comparison if it has this node's own
        digest. Raises `StorageError` if the majority's digest differs from this node's."""
        comparison = self._comparisons.setdefault(index, _Comparison(self._state.clock()))
        comparison.digests[address] = digest
        if len(self._comparisons) > REMEMBERED:
            oldest = next(iter(self._comparisons))
            del self._comparisons[oldest]
        if self._state.address in comparison.digests:
            self._judge(index, comparison)

    def _judge(self, index: int, comparison: _Comparison) -> None:
        """Stop this node if the majority has another digest (rule 2). Otherwise note whether its digest is confirmed at
        `index`, and which members differ from it."""
        state = self._state
        own_digest = comparison.digests[state.address]
        comparison.find_agreed(state.members)
        if comparison.agreed is not None and comparison.agreed != own_digest:
            self._stop(index, own_digest, comparison.agreed)
        if self._is_confirmed(own_digest, comparison):
            self._last_matching_index = max(self._last_matching_index, index)
        self._note_differing(index, own_digest, comparison)

    def _is_confirmed(self, own_digest: bytes, comparison: _Comparison) -> bool:
        """Whether the majority or the leader has the same digest as this node."""
        if comparison.agreed == own_digest:
            return True
        leader = self._state.leading_peer
        return leader is not None and comparison.digests.get(leader.address) == own_digest

    def _note_differing(self, index: int, own_digest: bytes, comparison: _Comparison) -> None:
        """Update `differing`. If the majority has this node's digest, also log each member that has another one."""
        for address, digest in comparison.digests.items():
            if digest == own_digest:
                self.differing -= {address}
                continue
            self.differing |= {address}
            if comparison.agreed == own_digest:
                self._state.warn(
                    f"the digest of {address}",
                    f"{address} has diverged: its state at entry {index} of the log is not that of the majority, so it "
                    "will stop. Keep its directory, which may have the only copy of some writes, and see its log",
                    logging.ERROR,
                )

    # -- follower -----------------------------------------------------------------------------------------------------

    def on_leader_digests(self, leader: str, asked: DigestAt | None, agreed: DigestAt | None) -> None:
        """Follower: handle the digests in an `AppendEntries`.

        `asked` is the leader's own digest, and asks for this node's at the same index. `agreed` is the majority's,
        and is sent only to a node that differs from it. In that case, this raises `StorageError`.
        """
        if agreed is not None:
            self._check_against(agreed)
        if self.wanted is not None and self.wanted < self._state.last_applied:
            self.wanted = None  # a snapshot has skipped that index, so the earlier request can't be answered
        if asked is not None:
            self._on_asked(leader, asked)

    def _own_digest(self, index: int) -> bytes | None:
        """Return this node's digest at an index, or None if it was not computed or is no longer remembered."""
        comparison = self._comparisons.get(index)
        if comparison is None:
            return None
        return comparison.digests.get(self._state.address)

    def _check_against(self, agreed: DigestAt) -> None:
        """Follower: stop if this node had another digest than the majority (rule 2)."""
        own_digest = self._own_digest(agreed.index)
        if own_digest is not None and own_digest != agreed.digest:
            self._stop(agreed.index, own_digest, agreed.digest)

    def _on_asked(self, leader: str, request: DigestAt) -> None:
        """Follower: record the leader's digest, and answer with this node's own at the same index (rule 1). If this
        node has not applied that entry yet, set `wanted`, so that the engine has the digest computed when it does."""
        last_applied = self._state.last_applied
        self.differing &= {leader}  # forget any earlier leader
        self._record(request.index, leader, request.digest)
        own_digest = self._own_digest(request.index)
        if own_digest is not None:
            self.answer = DigestAt(request.index, own_digest)  # the leader has asked again
            return
        if request.index < last_applied:
            return  # too late: the state at that index is gone
        if self.wanted is not None:
            return  # an earlier request comes first
        self.wanted = request.index
        if request.index == last_applied:
            self.make_wanted_digest()

    def make_wanted_digest(self) -> None:
        """Follower: compute the digest that the leader has asked for, queue it as the answer, and compare it with the
        leader's. The last applied index must be `wanted`."""
        index = self._state.last_applied
        digest = self._digest()
        self.wanted = None
        self.answer = DigestAt(index, digest)
        self._record(index, self._state.address, digest)

    # -- stopping -----------------------------------------------------------------------------------------------------

    def _stop(self, index: int, own_digest: bytes, agreed_digest: bytes) -> None:
        """Stop this node for good, because its digest at `index` is not the majority's. Raises `StorageError`."""
        finding = (
            f"its state at entry {index} of the log is not that of the majority (digest {own_digest.hex()} instead of "
            f"{agreed_digest.hex()})"
        )
        if self._last_matching_index:
            finding += f". It still matched at entry {self._last_matching_index}"
        stop_diverged(self._state, finding)
