"""Checks after every step what must always hold: the properties in Raft's figure 3, and the promises in design.md.

The cost of each check is proportional to what has changed.

- Election safety: a term has one leader, and each voter has one vote in it. A vote is on disk before it is sent. A
  leader has the votes of a majority of its configuration. Other votes don't count, nor does that of another
  directory at a voter's address.
- Log matching: on every disk, an index and a term identify one command and one previous entry.
- Leader completeness: a leader has every entry that was committed before its term.
- State machine safety: an entry is committed when it is on the disks of a majority of the voters. The entry committed
  at an index never changes.
- Membership: members change one at a time. A voter makes the change, starting from a committed configuration. Every
  node uses the last configuration in its log. A replaced disk counts as a new member, and begins without a vote. Only
  removed nodes stop because they are no longer members.
- Never a live member evicted, and never weaker: see `checks.autopilot`.
- Determinism: nodes with the same applied index have the same state, including the order of keys and the sessions,
  whether they replayed the log or loaded the state.
- Durability: what a node acknowledges is on its disk.
- Monotony: term, commit index and applied index never decrease. The term doesn't decrease even after a restart.
- Exactly once: every write is applied once, and before it is acknowledged.
- Feature levels: no node has an entry on disk that its release can't read. No entry is applied before its level was
  raised, and no level is raised before every member knows it.
- Watches: a watcher gets every change once, completely and in order, or an error if changes were lost.
- History: the log keeps an entry until a segment has it, and replaying the history gives the state.
- Expiry, locks and fences: see `checks.coordination`.
- Freshness and leases: a node that considers itself up to date, or holds a lease, is right.
- Plain reads: what a node shows never goes back, even after a restart.
- After a close: a node that was closed is readable without a leader, unless it had hidden keys ahead of the log.
- First reads: a node shows everything that was committed before it started, unless it has waited in vain for a leader.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import override

from replidict.fsm.outcomes import Outcome
from replidict.local_copy.proposals import do_nothing
from replidict.messages.peer_messages import (
    AppendEntries,
    AppendReply,
    Entry,
    LeaderConfirmed,
    Message,
    RequestVote,
    SnapshotReply,
    VoteReply,
)
from replidict.storage import schema
from replidict.testing.simulator.loop import Violation
from tests.simulator.checks.autopilot import AutopilotChecks
from tests.simulator.checks.coordination import CoordinationChecks
from tests.simulator.checks.elections import ElectionChecks
from tests.simulator.checks.history import HistoryChecks
from tests.simulator.checks.levels import LevelChecks
from tests.simulator.checks.logs import LogChecks
from tests.simulator.checks.members import MemberChecks
from tests.simulator.checks.states import StateChecks
from tests.simulator.checks.watches import WatchChecks
from tests.simulator.disk import Write, disk_of
from tests.simulator.machines import Machine, Observer
lazy from tests.simulator.checked_cluster import Cluster


class _View:
    """The last observed state of a node since its start."""

    __slots__ = ("applied", "commit", "leads", "matches", "revision", "term")

    def __init__(self, term: int, commit: int, applied: int, revision: int) -> None:
        self.term = term
        self.commit = commit
        self.applied = applied
        self.revision = revision
        self.leads = 0  # the last term in which it was seen leading
        self.matches: dict[str, int] = {}  # on a leader: the last known match index of each follower


class Checker(Observer):
    """Observes a whole cluster, and raises `Violation` when an invariant is broken."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.members = MemberChecks()
        self.logs = LogChecks(cluster, self.members)
        self.elections = ElectionChecks(cluster, self.members, self.logs)
        self.levels = LevelChecks(cluster)
        self.watches = WatchChecks()
        self.states = StateChecks(cluster, self.logs, self.watches)
        self.history = HistoryChecks(cluster, self.states)
        self.coordination = CoordinationChecks(cluster)
        self.autopilot = AutopilotChecks(cluster)
        self._views: dict[str, _View] = {}
        self.snapshots_installed = 0
        self.before_apply: Callable[[Machine, int], object] = do_nothing

    @override
    def cluster_created(self, identities: Mapping[str, str]) -> None:
        self.members.cluster_created(dict(identities))

    @override
    def left(self, machine: Machine) -> None:
        self.members.left(machine)

    @override
    def started(self, machine: Machine) -> None:
        """Called when a node has started and loaded its disk."""
        node = machine.node
        assert node is not None
        engine = node.engine
        vote = disk_of(machine).shadow.vote
        if (engine.state.term, engine.state.voted_for) != (vote.term, vote.voted_for):
            raise Violation(
                "terms", f"{machine.address} starts with {engine.state.term}, {engine.state.voted_for}; on disk: {vote}"
            )
        self._views[machine.address] = _View(
            engine.state.term, engine.state.commit_index, engine.state.last_applied, node.machine.revision
        )
        self.members.in_force(machine)
        self.levels.started(machine)
        self.states.state(machine, "loaded from disk")
        self.states.started(machine)
        self.history.started(machine)
        known = self.logs.commits.get(engine.state.commit_index)
        if (
            engine.state.commit_index > engine.log.start.index
            and engine.log.term_at(engine.state.commit_index) != known
        ):
            raise Violation(
                "state machine safety",
                f"{machine.address} starts with {engine.state.commit_index} as committed, of term "
                f"{engine.log.term_at(engine.state.commit_index)}; committed was {known}",
            )
        self._watch(machine)

    def _watch(self, machine: Machine) -> None:
        node = machine.node
        assert node is not None
        engine = node.engine
        log = node.engine.log
        apply = node.machine.apply
        append = log.append
        installed = node.on_snapshot_installed

        def applied(index: int, command: bytes) -> Outcome:
            self.knows_committed(machine)  # must be done before the log is compacted
            self.before_apply(machine, index)
            self.levels.applied(machine, index, command)
            outcome = apply(index, command)
            self.states.applied(machine, index, command, outcome)
            return outcome

        def appended(entries: Sequence[Entry]) -> None:
            self.members.appended(machine, log, entries)
            if engine.state.is_leader:
                self.autopilot.appended(machine, entries)
                for entry in entries:
                    self.levels.proposed(machine, entry.command)
            append(entries)

        def on_snapshot_installed() -> None:
            self.snapshots_installed += 1
            self._cluster.trace.note(machine.address, "installed", engine.state.last_applied)
            self.levels.readable(machine)
            self.states.state(machine, "loaded from a snapshot")
            installed()

        node.machine.apply = applied  # type: ignore[method-assign]
        log.append = appended  # type: ignore[method-assign]
        node.on_snapshot_installed = on_snapshot_installed

    @override
    def stepped(self, machine: Machine) -> None:
        node = machine.node
        assert node is not None
        engine = node.engine
        view = self._views[machine.address]
        term = engine.state.term
        commit = engine.state.commit_index
        applied = engine.state.last_applied
        revision = node.machine.revision
        if term < view.term or commit < view.commit or applied < view.applied or revision < view.revision:
            raise Violation(
                "monotony",
                f"{machine.address} went back: term {view.term} -> {term}, commit {view.commit} -> {commit}, "
                f"applied {view.applied} -> {applied}, revision {view.revision} -> {revision}",
            )
        if applied > commit:
            raise Violation("commit", f"{machine.address} applied {applied} but knows {commit} to be committed")
        self.members.in_force(machine)
        self.knows_committed(machine)
        if engine.state.is_leader and view.leads != term:
            view.leads = term
            view.matches.clear()
            self.elections.leads(machine, term)
        if engine.state.is_leader:
            self.logs.knows_its_followers(machine, view.matches)
        view.term = term
        view.applied = applied
        view.revision = revision
        self.states.shown(machine)
        self.states.reopened(machine)
        self.states.first_read(machine)
        self.autopilot.stepped(machine)
        fresh = engine.read_index.fresh_as_of
        if fresh != float("-inf"):
            self.states.fresh(machine, fresh, applied)

    @override
    def knows_committed(self, machine: Machine) -> None:
        """Check the node's commit index, which may have advanced. Also called during a step, because other nodes may
        learn of the new index before the step ends, or the step may stop the node."""
        assert machine.node is not None
        view = self._views[machine.address]
        commit = machine.node.engine.state.commit_index
        if commit > view.commit:
            self.logs.committed_on(machine, view.commit, commit)
            view.commit = commit

    def committed(self, machine: Machine, writes: list[Write]) -> None:
        """Called just before a transaction is committed on a node's disk."""
        for write in writes:
            if isinstance(write, schema.Vote):
                self.elections.vote_stored(machine, write)
        self.logs.written(machine, writes)
        self.levels.written(machine, writes)

    @override
    def sent(self, machine: Machine, receiver: str, message: Message) -> None:
        kind = type(message)
        if kind is AppendEntries:
            self.elections.leader(machine, message.term)
        elif kind is AppendReply:
            assert isinstance(message, AppendReply)
            if message.success:
                self.logs.acknowledges(machine, receiver, message)
            self.elections.term_stored(machine, message)
        elif kind is RequestVote:
            assert isinstance(message, RequestVote)
            self.elections.stands(machine)
            if not message.pre:
                self.elections.vote_sent(machine, message.term, machine.member)
        elif kind is VoteReply:
            assert isinstance(message, VoteReply)
            if message.granted and not message.pre:
                self.elections.vote_sent(machine, message.asked, receiver)
            self.elections.term_stored(machine, message)
        elif kind is LeaderConfirmed:
            self.elections.term_stored(machine, message)
        elif kind is SnapshotReply:
            assert isinstance(message, SnapshotReply)
            if message.installed:
                self.logs.acknowledges_snapshot(machine, message)
