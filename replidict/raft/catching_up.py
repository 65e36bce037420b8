"""How far the dict has come on its way to or from a node that was just opened.

The dict's timeout starts again with each progress, so a transfer that keeps failing must not count as progress.
"""

from replidict.raft.engine import Engine


class ProgressMarks:
    """The furthest that the transfers have come in this term. Only the node's thread may use it."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._term = engine.state.term
        self._log_end = engine.log.last_index  # when the term began. Later entries, such as ticks, never end.
        self._furthest: dict[str, tuple[int, int]] = {}  # a log index and the bytes of a snapshot, by receiver
        self._was_in_background = False
        self._is_retry = False  # whether the work on a snapshot has ended, and nothing has advanced since

    def have_advanced(self) -> bool:
        """Record how far the transfers are, and return whether one has set a new record since the last call.

        Creating or checking a snapshot also counts as progress, unless an earlier snapshot has led to none.
        """
        engine = self._engine
        if engine.state.term != self._term:  # a new leader begins its snapshots anew
            self._term = engine.state.term
            self._log_end = engine.log.last_index  # entries that are appended later don't count as progress
            self._furthest.clear()
        has_advanced = False
        for receiver, position in self._positions().items():
            if position > self._furthest.setdefault(receiver, position):
                self._furthest[receiver] = position
                has_advanced = True
        is_preparing_snapshot = engine.snapshots.is_in_background
        snapshot_is_prepared = self._was_in_background and not is_preparing_snapshot
        self._was_in_background = is_preparing_snapshot
        # After a snapshot was prepared, further work on one is a retry, until some transfer advances.
        self._is_retry = (self._is_retry or snapshot_is_prepared) and not has_advanced
        return has_advanced or (is_preparing_snapshot and not self._is_retry)

    def _positions(self) -> dict[str, tuple[int, int]]:
        """Return how far each receiver is: its log index, and how many bytes of a snapshot it has."""
        state = self._engine.state
        if state.is_leader:
            return {
                name: (min(peer.progress.match_index, self._log_end), peer.progress.snapshot_acked)
                for name, peer in state.peers.items()
            }
        received_bytes, _ = self._engine.snapshots.received or (0, 0)
        return {state.address: (state.last_applied, received_bytes)}


def describe_received(engine: Engine) -> str:
    """Return how much of the dict a node has received, as the end of a sentence. Thread-safe."""
    if (received := engine.snapshots.received) is not None:
        return f"has received {received[0]:,} of the dict's {received[1]:,} bytes"
    if applied := engine.state.last_applied:
        total = max(engine.store.member.joined_at, engine.follower.leader_commit, applied)
        return f"has applied {applied:,} of {total:,} log entries"
    return "is waiting for the leader to send the dict"


def describe_sent(engine: Engine) -> str:
    """Return how much of a snapshot each peer has received, as sentences to append to another. Thread-safe."""
    total = engine.snapshots.outgoing_bytes
    return "".join(
        f". {engine.address_of(name)} has received {peer.progress.snapshot_acked:,} of the dict's {total:,} bytes"
        for name, peer in list(engine.peers.items())
        if total and peer.progress.snapshot_sending is not None
    )
