"""The cluster's feature level. It determines which commands may be put into the log: those that every member can read.

Rules:

1. The leader raises the level with a command, once every other member (including learners) has answered the leader in
   the current term and runs a release that supports the new level. For the level of `version.OLDEST`, no answers are
   needed, because no older release can take part. In a cluster that has just been founded, it is enough that all
   founders are connected. The level then rises before the first write, which `custom_codec` needs.
2. A node's level is set by the log entries that it applies, and never falls. A node proposes only commands that its
   level allows. So in every log, the entry that raised the level comes before any command that needs it.
3. Once a node's file is marked with a level (see `storage.schema`), the node refuses and disconnects peers whose
   release does not support that level. So no node gets an entry that it would misread, even if it was downgraded
   after it had answered the leader.
4. A write that needs a higher level waits only if the level may rise soon. Otherwise it fails at once, with an error
   that names the members that hold the level back.
"""

from __future__ import annotations

from replidict.machine import commands as cmd
from replidict.raft.engine import Engine
from replidict.raft.state import Peer
from replidict.runtime.logging_thread import Logger
from replidict.transport.process_connections import CONNECT_LEVEL
from replidict.version import OLDEST, THIS, Release

logger = Logger(__name__)

LEVEL_WAIT_TIMEOUTS = 4
"""How long a write waits for a higher level after a member has connected or a new term has begun, in election
timeouts."""


class FeatureLevel:
    """The feature level, as seen by one node. `meet` and `step` are for the node's thread."""

    def __init__(self, engine: Engine) -> None:
        self.release = THIS
        self._engine = engine
        self.marked = 1
        """The level recorded in this node's file as of the last `step`. If that level has risen since then, nodes with
        older releases must be disconnected before anything is sent."""
        self._proposed = (0, 0)  # (term, level)
        self._term = 0
        self._last_change_at = engine.clock()  # when a member connected, or a new term began

    @property
    def current(self) -> int:
        """The cluster's feature level, as of the last log entry that this node has applied."""
        return self._engine.machine.level

    def meet(self, address: str, release: Release) -> str | None:
        """Record the release of an authenticated node. Returns why the node is refused (rule 3), or None if it is
        accepted."""
        engine = self._engine
        if (peer := engine.peers.get(address)) is not None:
            peer.release = release
        self._last_change_at = engine.clock()
        return self.too_old(address, release)

    def too_old(self, address: str, release: Release) -> str | None:
        """Return why a node of this release can't be a member, or None if it can."""
        required = max(self.current, self._engine.store.format.level, OLDEST.level)
        if release.level >= required:
            return None
        return (
            f"{address} runs replidict {release.version}, which knows feature level {release.level}, and the cluster "
            f"has moved on to level {required}: upgrade replidict at {address}"
        )

    def step(self) -> None:
        """Disconnect nodes whose release is too old, and raise the level if all members are ready."""
        engine = self._engine
        self.marked = engine.store.format.level
        self._disconnect_older()  # in every step, because a node with an older release may have connected
        if engine.state.term != self._term:
            self._term, self._last_change_at = engine.state.term, engine.clock()
        if engine.state.is_leader and engine.machine.level < self.release.level:
            self._raise()

    def _disconnect_older(self) -> None:
        engine = self._engine
        for peer in list(engine.peers.values()):
            if peer.connected and self.too_old(peer.address, _known(peer)) is not None:
                engine.transport.dropNode(peer.node)
                engine.transport.addNode(peer.node)  # it may connect again once it is upgraded

    def _raise(self) -> None:
        """Raise the level if all members support a higher one (rule 1)."""
        engine = self._engine
        if engine.transfer.target is not None:
            return
        peers = engine.peers.values()
        level = OLDEST.level
        just_founded = engine.store.log.last_index <= 1  # the log has only this leader's first entry
        if all(peer.connected and (just_founded or engine.replication.rounds.answered.get(peer, 0)) for peer in peers):
            level = min([self.release.level, *(_known(peer).level for peer in peers)])
        if level > engine.machine.level and self._proposed < (engine.state.term, level):
            self._proposed = (engine.state.term, level)
            logger.info("%s: every member knows feature level %d: the cluster switches to it", engine.address, level)
            # A node id is random, and a wiped node gets a new one. So it can serve as the identity of the cluster.
            identity = engine.store.identity.node_id if engine.machine.level < CONNECT_LEVEL <= level else ""
            engine.propose(cmd.encode(cmd.RaiseLevel(level, identity)))

    # -- writes -------------------------------------------------------------------------------------------------------

    def refusal(self, needed: int) -> str | None:
        """Return why a write that needs this level is refused, or None if the level may rise soon (rule 4)."""
        if not self._engine.store.identity.cluster_id or needed <= OLDEST.level:
            return None  # the write only has to wait for a leader
        may_rise = (
            self._engine.clock()
            < self._last_change_at + LEVEL_WAIT_TIMEOUTS * self._engine.state.options.election_timeout
        )
        return None if may_rise and not self._older_than(needed) else self.why_not(needed)

    def why_not(self, needed: int) -> str:
        """Return the error message for a write that needs a higher level. Thread-safe."""
        return (
            f"this write needs feature level {needed}, and the cluster has level {self.current}, because "
            f"{self.obstacle(needed)}. It is not applied and never will be. The level rises by itself once every "
            "member knows the higher one"
        )

    def obstacle(self, needed: int) -> str:
        """Return why the cluster has not reached this level, and what to do about it. Thread-safe."""
        old = self._older_than(needed)
        absent = sorted(peer.address for peer in self._engine.peers.values() if not peer.connected)
        if not self._engine.store.identity.cluster_id:
            return "this node is not a member of a cluster yet: see its log"
        if old:
            who = " and ".join(f"{peer.address} runs replidict {_known(peer).version}" for peer in old)
            return f"{who}: upgrade replidict there"
        if absent:
            return f"{', '.join(absent)} can't be reached, so its release is unknown: start it, or remove it"
        return "its leader has not raised it yet: try again"

    def _older_than(self, needed: int) -> list[Peer]:
        peers = sorted(self._engine.peers.values(), key=lambda peer: peer.address)
        return [peer for peer in peers if peer.release is not None and peer.release.level < needed]


def _known(peer: Peer) -> Release:
    return peer.release or OLDEST
