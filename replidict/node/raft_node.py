"""`RaftNode`: a cluster member's copy of the dict. Also maintains the cluster's clock and feature level."""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from threading import get_ident
from typing import Any, TypedDict, Unpack

from typing_extensions import override

from replidict.errors import RemovedError, ReplidictError, StorageError
from replidict.logging_thread import Logger
from replidict.machine import commands as cmd
from replidict.machine.codec import Codec
from replidict.machine.outcomes import Changes
from replidict.machine.state_machine import StateMachine
from replidict.node.local_node import OF_PARENT, LocalNode
from replidict.options import NO_NETWORK, Options
from replidict.raft.engine import Engine, MakeTransport
from replidict.raft.state import Peer
from replidict.status import Status
from replidict.storage.schema import is_founder_alone
from replidict.storage.scrubber import Scrubber, Shrinker
from replidict.storage.store import Store
from replidict.threads import Background
from replidict.version import OLDEST, THIS, Release

# -- cluster clock ----------------------------------------------------------------------------------------------------
#
# Reads the cluster's clock and, on the leader, appends the `Tick` entries that advance it.
#
# Rules:
#
# 1. Only the leader appends a `Tick`. It does so before an entry that needs the time, when the next deadline is due,
#    and every ten seconds while there are deadlines. Without the periodic `Tick`, restarting all nodes could greatly
#    extend a ttl.
# 2. A new leader continues from the time that the previous leader last reported, plus the time that has passed since
#    then by its own clock. If the last `Tick` in its log has a later time, it continues from that. So an election
#    neither shortens a ttl nor restarts it.
# 3. A follower adopts the leader's time even if its own estimate is later. Otherwise the cluster's time would follow
#    the fastest clock. Wall clocks are never used.


EVERY_MS = 10_000
"""Milliseconds between regular `Tick` entries, while there are deadlines."""


class ClockKeeper:
    """The cluster's clock on one node. Any thread may call `now`. The rest is for the node's thread."""

    def __init__(self, engine: Engine, machine: StateMachine) -> None:
        self._engine, self._machine = engine, machine
        # The last known cluster time, and the local time at which this node learned it.
        self._known = (machine.coordination.clock.now, engine.clock())
        self._term = 0  # the last term in which this node was the leader
        self._ticked = 0  # the time in the last `Tick` in this leader's log
        self._expiring = 0  # the index of this leader's last `Tick` that removes anything
        engine.state.before_timed = self._note_time
        engine.state.expire_due = self._expire_due
        engine.state.time_for_followers = self.time_for_followers
        engine.state.set_time = self.set_from_leader

    def now(self) -> int:
        """The cluster's time in milliseconds, as far as this node knows."""
        said, at = self._known
        return max(said + int((self._engine.clock() - at) * 1000), self._machine.coordination.clock.now)

    def set_from_leader(self, milliseconds: int) -> None:
        """Follower: adopt the time that the leader has reported."""
        if milliseconds:
            self._known = (milliseconds, self._engine.clock())

    def time_for_followers(self) -> int:
        """Leader: return the time to report to the followers."""
        self._begin()
        return self.now()

    def _begin(self) -> None:
        """Leader: take over the clock at the beginning of a term (rule 2)."""
        engine = self._engine
        if engine.state.term == self._term:
            return
        self._term = engine.state.term
        self._ticked, self._expiring = self._machine.coordination.clock.now, 0
        for entry in engine.log.entries_from(engine.state.last_applied + 1, 1 << 62):
            if cmd.is_tick(entry.command) and isinstance(tick := cmd.decode(entry.command), cmd.Tick):
                self._ticked = max(self._ticked, tick.milliseconds)
        self._known = (max(self.now(), self._ticked), engine.clock())

    def _note_time(self) -> None:
        """Leader: append a `Tick` before an entry that needs the time."""
        self._begin()
        now = self.now()
        if now > self._ticked:
            self._ticked = now
            self._engine.replicated_log.append(cmd.encode(cmd.Tick(now)))
            if (deadline := self._machine.coordination.clock.next_deadline) is not None and deadline <= now:
                self._expiring = self._engine.log.last_index

    def _expire_due(self) -> int:
        """Leader: append a `Tick` if a key has expired. Returns the index of the last `Tick` that removes a key."""
        self.step()
        return self._expiring

    def step(self) -> None:
        """Leader: append a `Tick` if one is due."""
        engine = self._engine
        if engine.state.is_leader and self._machine.coordination.clock.deadlines and engine.transfer.target is None:
            self._begin()
            due = self._due()
            if due is not None and due <= self.now():
                self._note_time()

    def _due(self) -> int | None:
        """Return the cluster's time at which the next `Tick` is due, or None if there are no deadlines."""
        deadline = self._machine.coordination.clock.next_deadline
        if deadline is None:
            return None
        regular = self._ticked + EVERY_MS
        return regular if deadline <= self._ticked else min(deadline, regular)

    def next_deadline(self) -> float:
        """Return the time at which `step` must be called next, on this node's clock."""
        engine = self._engine
        if not engine.state.is_leader or engine.transfer.target is not None or (due := self._due()) is None:
            return float("inf")
        said, at = self._known
        return at + (due - said + 0.5) / 1000


# -- feature level ----------------------------------------------------------------------------------------------------
#
# The cluster's feature level. It determines which commands may be put into the log: those that every member can read.
#
# Rules:
#
# 1. The leader raises the level with a command, once every other member (including learners) has answered the leader in
#    the current term and runs a release that supports the new level. For level 2, no answers are needed, because every
#    release that can join a cluster supports that level (`version.OLDEST`).
# 2. A node's level is set by the log entries that it applies, and never falls. A node proposes only commands that its
#    level allows. So in every log, the entry that raised the level comes before any command that needs it.
# 3. Once a node's file is marked with a level (see `storage.schema`), the node refuses and disconnects peers whose
#    release does not support that level. So no node gets an entry that it would misread, even if it was downgraded
#    after it had answered the leader.
# 4. A write that needs a higher level waits only if the level may rise soon. Otherwise it fails at once, with an error
#    that names the members that hold the level back.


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
        required = max(self.current, self._engine.store.format.level)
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
        if all(peer.connected and engine.replication.rounds.answered.get(peer, 0) for peer in peers):
            level = min([self.release.level, *(_known(peer).level for peer in peers)])
        if level > engine.machine.level and self._proposed != (engine.state.term, level):
            self._proposed = (engine.state.term, level)
            logger.info("%s: every member knows feature level %d: the cluster switches to it", engine.address, level)
            engine.propose(cmd.encode(cmd.RaiseLevel(level)))

    # -- writes -------------------------------------------------------------------------------------------------------

    def refusal(self, needed: int) -> str | None:
        """Return why a write that needs this level is refused, or None if the level may rise soon (rule 4)."""
        may_rise = (
            self._engine.clock()
            < self._last_change_at + LEVEL_WAIT_TIMEOUTS * self._engine.state.options.election_timeout
        )
        return None if may_rise and not self._older_than(needed) else self.why_not(needed)

    def why_not(self, needed: int) -> str:
        """Return the error message for a write that needs a higher level. Thread-safe."""
        old = self._older_than(needed)
        absent = sorted(peer.address for peer in self._engine.peers.values() if not peer.connected)
        if old:
            who = " and ".join(f"{peer.address} runs replidict {_known(peer).version}" for peer in old)
            what = f"{who}: upgrade replidict there"
        elif absent:
            what = f"{', '.join(absent)} can't be reached, so its release is unknown: start it, or remove it"
        else:
            what = "its leader has not raised it yet: try again"
        return (
            f"this write needs feature level {needed}, and the cluster has level {self.current}, because {what}. It is "
            "not applied and never will be. The level rises by itself once every member knows the higher one"
        )

    def _older_than(self, needed: int) -> list[Peer]:
        peers = sorted(self._engine.peers.values(), key=lambda peer: peer.address)
        return [peer for peer in peers if peer.release is not None and peer.release.level < needed]


def _known(peer: Peer) -> Release:
    return peer.release or OLDEST


# -- raft node --------------------------------------------------------------------------------------------------------
#
# `RaftNode` is a member without a thread, sockets or a clock of its own. Its owner provides them, and calls `step`.


class EngineArguments(TypedDict):
    """The arguments of `Engine` that the owner of a node provides."""

    options: Options
    transport: MakeTransport
    clock: Callable[[], float]
    rng: random.Random
    background: Background
    snapshot_directory: Path


class RaftNode(LocalNode):
    """One member of the cluster, with its store, state machine, Raft engine, writes and reads."""

    engine: Engine
    cluster_clock: ClockKeeper
    feature_level: FeatureLevel

    def __init__(
        self, store: Store, *, codec: Codec, wake: Callable[[], None], **arguments: Unpack[EngineArguments]
    ) -> None:
        """Load the state from the store. Raises `StorageError` if that fails. After any exception, the caller must
        close the store."""
        self.store, options = store, arguments["options"]
        machine = StateMachine(codec, options.history_entries)
        store.load_into(machine)
        store.finish_edits()
        self.engine = Engine(store=store, machine=machine, **arguments)
        self.feature_level = FeatureLevel(self.engine)
        self.engine.release_refusal = self.feature_level.meet
        super().__init__(machine, self.engine, self.feature_level, options, wake)
        self.cluster_clock = ClockKeeper(self.engine, machine)
        directory, bytes_per_second = arguments["snapshot_directory"], options.scrub_bytes_per_second
        self.scrubber = Scrubber(store, machine, directory, bytes_per_second, self.engine.clock)
        self.shrinker = Shrinker(store, self.engine.clock)
        self.after_step: Callable[[], None] | None = None
        """Called at the end of each step, to send applied entries to attached processes."""
        self._background = arguments["background"]
        self._has_snapshot = False  # whether a snapshot was in progress at the end of the last full step
        self._timers_due = self._full_step_due = float("-inf")
        self.engine.on_outcome = self._on_outcome
        self.engine.on_snapshot_installed = self._on_snapshot_installed
        self.engine.on_changes = self._on_changes
        self.engine.on_step = self._before_sending
        self.engine.state.attentive = lambda: bool(self.history.waiters.opened or self.locks.asked)

    @override
    def _on_changes(self, changes: Changes) -> None:
        super()._on_changes(changes)
        self._timers_due = min(self._timers_due, self.cluster_clock.next_deadline())  # there may be new deadlines
        if "level" in changes.kept:
            self.engine.needs_full_step = True  # the level may rise further

    @override
    def _on_snapshot_installed(self) -> None:
        self.scrubber.restart_pass()
        super()._on_snapshot_installed()

    def _before_sending(self) -> None:
        self.feature_level.step()
        self.cluster_clock.step()
        self.locks.step()
        self.leases.step()
        self.proposals.step()
        self._hide_expired()
        self.reads.step()

    def _hide_expired(self) -> None:
        """If the next log entry is a `Tick` that will remove expired keys, hide these keys from readers now.

        Otherwise readers would have to wait until a majority has the `Tick` on disk. All entries before the `Tick` must
        already be applied, because one of them may extend a key's ttl.
        """
        state, machine = self.engine.state, self.machine
        self.reads.ahead = False
        if machine.coordination.clock.deadlines and state.last_applied == state.commit_index:
            for entry in state.log.entries_from(state.last_applied + 1, 0):
                if cmd.is_tick(entry.command) and isinstance(tick := cmd.decode(entry.command), cmd.Tick):
                    self.reads.ahead = machine.hide_expired(tick.milliseconds)

    def recover(self) -> None:
        """Apply all log entries that are known to be committed, before the first read. If this node is the only voter,
        that means the whole log.

        The previous run may have applied more entries before it was killed, and readers may have seen their effects.
        So readers must wait until the copy includes every entry that is already in the log, or until a leader confirms
        that the copy is up to date.
        """
        engine = self.engine
        rest = engine.log.entries_from(engine.state.last_applied + 1, 1 << 62)
        self._may_have_shown = next((entry.index for entry in reversed(rest) if cmd.changes_state(entry.command)), 0)
        self.withhold_copy()
        while engine.state.last_applied < engine.state.commit_index:
            engine.apply()
        if self.store.skip_revisions(self.machine):
            self.history.reset()  # watchers may have seen later changes, which are lost
        last_index = engine.log.last_index
        while engine.state.members.voters == {engine.address} and engine.state.last_applied < last_index:
            self.step()
        self.history.follow()
        self.statistics.begin_at(self.machine.revision)
        if self._is_as_new():
            self.show_copy()

    @property
    def is_founder_alone(self) -> bool:
        """Whether this node's cluster has never had another member."""
        members = self.engine.state.members
        return is_founder_alone(self.engine.address, members.index, members.all, self.store.recovered)

    def _is_as_new(self) -> bool:
        """Whether this copy includes everything that readers may have seen before this node was started."""
        return (
            self.engine.state.last_applied >= self._may_have_shown
            or self.engine.read_index.fresh_as_of > float("-inf")
            or self.reads.ready
        )

    @override
    def step(self) -> None:
        engine, history = self.engine, self.history
        # A short step only sends and applies log entries and starts reads. That is enough if nothing else has happened
        # since the last step, and no timer is due.
        is_full = (
            engine.needs_full_step
            or self._calls
            or self.leases.changed
            or self.locks.dropped
            or self._has_snapshot
            or self.feature_level.marked != self.store.format.level  # disconnect older nodes before anything is sent
            or engine.clock() >= self._full_step_due
        )
        self.step_end.stepping = get_ident()
        try:
            if is_full:
                self._answer_calls()
                engine.step()
                self.statistics.sample(self.machine.revision, engine.state.term, engine.state.leader)
            else:
                if self.machine.coordination.clock.deadlines:
                    self._hide_expired()
                if self.proposals.waiting or self.proposals.unsent:
                    self.proposals.step()
                if self.reads.new or engine.read_index.new:
                    self.reads.step()
                    engine.read_index.tick()
                    if self.reads.new:  # no leader could be asked: a full step sets the timer for the next attempt
                        engine.needs_full_step = True
                engine.replicate()
            if history.newest != self.machine.revision:
                history.follow()
            if self.machine.coordination.clock.deadlines or self.reads.ahead:
                self._hide_expired()
            if not self.copied and self._is_as_new():
                self.show_copy()
            if self.reads.confirmed:
                self.reads.release()
            if history.waiters.opened or history.waiters.queue:
                history.wake()
        finally:
            self.step_end.end()
        if self.after_step is not None:
            self.after_step()
        if self.store.table.due:
            self.store.update_table()
        if is_full:
            self._has_snapshot = engine.snapshots.under_way
            self.store.note_applied(engine.state.last_applied)
            self.scrubber.step()
            self.shrinker.step()
            self._timers_due = min(
                engine.timers_due(),
                self.cluster_clock.next_deadline(),
                self.reads.next_deadline(),
                self.scrubber.next_deadline(),
                self.shrinker.next_deadline(),
            )

    @override
    def idle_until(self) -> float:
        engine = self.engine
        self._full_step_due = due = min(self._timers_due, engine.transport.due, self.leases.due, engine.read_index.due)
        if (
            self.proposals.waiting
            or self._calls
            or self.leases.changed
            or engine.needs_full_step
            or engine.needs_replication
            or (self.reads.new and self.reads.waiting)
        ):
            return float("-inf")
        due = min(due, engine.replication.commit_due)
        return min(due, self.reads.next_deadline()) if self.reads.new else due

    @override
    def is_due(self, due: float) -> bool:
        engine = self.engine
        return engine.needs_full_step or engine.needs_replication or engine.clock() >= due

    def abandon(self, failure: ReplidictError) -> None:
        """Release the files in a forked child, where the node's thread does not exist. From now on, all calls raise
        `failure`."""
        self.proposals.refuse(failure)
        self.leases.abandon(OF_PARENT)
        self.locks.abandon(OF_PARENT)
        self.store.abandon()
        self.fail_calls(failure)

    @override
    def stop(self, failure: ReplidictError) -> None:
        self.step_end.stepping = get_ident()
        self.fail_calls(failure)
        self._refuse_calls(failure)
        if isinstance(failure, StorageError):
            self.store.fail(failure)
        with ExitStack() as ends:  # these run in reverse order, even if one of them raises
            ends.callback(self.store.close)
            ends.callback(self.scrubber.close)
            ends.callback(self.engine.snapshots.close)
            ends.callback(self._background.join)
            ends.callback(self._background.close)
            ends.callback(self.engine.transport.destroy)  # this may take a while, so the callers get their errors first
            ends.callback(self.step_end.end)
            ends.callback(self.leases.stop, str(failure))
            ends.callback(self.history.waiters.wake_all)
            ends.callback(self.reads.stop, failure)
            ends.callback(self.proposals.stop, failure)

    @override
    def status(self) -> Status:
        engine, store = self.engine, self.store
        role: Any = engine.state.role.value
        if engine.address in engine.state.members.learners:
            role = "learner"
        stopped = self.failure is not None
        if stopped:
            role = "removed" if isinstance(self.failure, RemovedError) else "stopped"
        peers = sorted(engine.peers.values(), key=lambda peer: peer.address)
        digest_index, digest = self.machine.digested
        scrubbed = self.scrubber.ended
        return Status(
            address=None if engine.address == NO_NETWORK else engine.address,
            node_id=store.identity.node_id,
            cluster_id=store.identity.cluster_id,
            role=role,
            is_leader=engine.state.is_leader and not stopped,
            leader=None if stopped else engine.state.leader,
            term=engine.state.term,
            commit_index=engine.state.commit_index,
            applied_index=engine.state.last_applied,
            revision=self.machine.shown_revision,
            keys=len(self.machine.items),
            peers=tuple(peer.address for peer in peers),
            connected=tuple(peer.address for peer in peers if peer.connected),
            log_entries=len(store.log),
            log_bytes=store.log.bytes,
            feature_level=self.feature_level.current,
            watchers=self.history.watchers,
            leases=len(self.machine.coordination.leases.open),
            locks=self.machine.coordination.locks.holders,
            waiting=self.machine.coordination.locks.waiters,
            expired=self.machine.coordination.expired,
            digest=digest.hex(),
            digest_index=digest_index,
            differing=len(engine.digest_comparison.differing),
            scrub_passes=self.scrubber.passes,
            scrub_bytes=self.scrubber.bytes,
            scrub_age=None if scrubbed is None else engine.clock() - scrubbed,
            room_bytes=store.room,
            entries_deleted=store.log.deleted_entries,
            entries_resent=engine.replication.entries_resent,
            certificate_ends=engine.transport.certificate_ends,
        )
