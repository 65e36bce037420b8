"""Recovers a node's state each time that it is opened: applies all log entries that are known to be committed, and ends
the leases of its last run. This is not `replidict recover`, which creates a new cluster after a loss of quorum.

The previous run may have applied more entries before it was killed, and readers may have seen their effects. So readers
must wait until the copy includes every entry that is already in the log, or until a leader confirms that the copy is up
to date. They need not if that run was closed, and has recorded what they saw.
"""

from dataclasses import dataclass

from replidict.fsm import commands as cmd
from replidict.local_copy.dict_copy import DictCopy
from replidict.node.cluster_clock import ClockKeeper
from replidict.node.feature_level import FeatureLevel
from replidict.node.size_limit import LimitKeeper
from replidict.raft.engine import Engine
from replidict.storage.last_run import LastRun

ANY_SIZE = 1 << 62
"""A number of bytes that no log reaches."""


@dataclass(eq=False, repr=False)
class Recovery:
    """The work between loading a node's state and its first call."""

    _copy: DictCopy
    _engine: Engine
    _last_run: LastRun
    _cluster_clock: ClockKeeper
    _feature_level: FeatureLevel
    _limit_keeper: LimitKeeper

    def __post_init__(self) -> None:
        # The last entry whose effect the readers of earlier runs may have seen. None until `run` has found that out.
        self._may_have_shown: int | None = None

    def has_applied_what_was_shown(self) -> bool:
        """Whether the log is known to be applied as far as the readers of earlier runs may have seen it."""
        return self._may_have_shown is not None and self._engine.state.last_applied >= self._may_have_shown

    def run(self) -> None:
        """Bring the state up to date with the log. The copy must be withheld from readers meanwhile."""
        state = self._engine.state
        last_write = self._last_unapplied_write()
        # An only voter applies its whole log at once, and must not touch the record before it has counted its downtime.
        if last_write is None or (not state.is_only_voter and self._last_run.take_record_of_close()):
            self._may_have_shown = state.last_applied
        else:
            self._may_have_shown = last_write
        while state.last_applied < state.commit_index:
            self._engine.apply()
        self._skip_lost_revisions()
        self._count_downtime_of_reboot(had_unapplied_writes=last_write is not None)
        self._last_run.thaw()
        self._end_leases_of_last_run()
        self._catch_up_if_only_voter()
        self._copy.history.follow()  # lets watchers see the changes that were just applied

    def _skip_lost_revisions(self) -> None:
        """If this node has just created a new cluster after a loss of quorum, skip the revisions that the old cluster
        may have given to writes that are now lost."""
        has_skipped = self._engine.store.skip_revisions(self._copy.machine)
        if has_skipped:
            self._copy.history.reset()  # watchers may have seen those writes

    def _count_downtime_of_reboot(self, *, had_unapplied_writes: bool) -> None:
        """If this node is the only voter, advance the cluster's clock by the time for which its machine was down.

        `last-run` may get the new time only once the log has it. Otherwise, after a crash, an ordinary `Tick` would
        reach that time, and end leases early.
        """
        engine = self._engine
        may_count = engine.state.is_only_voter and engine.store.file.format.level >= cmd.RESUME_LEVEL
        may_have_deadlines = self._copy.machine.coordination.clock.deadlines or had_unapplied_writes
        if not (self._last_run.may_follow_reboot and may_count and may_have_deadlines):
            return
        self._cluster_clock.resume_at = self._copy.wall_clock()
        while self._cluster_clock.resume_at is not None or engine.state.last_applied < engine.log.last_index:
            engine.needs_full_step = True
            self._copy.step()

    def _end_leases_of_last_run(self) -> None:
        """Record this run's leases for the next run, and end those that an earlier process has left behind."""
        self._last_run.note_leases(self._copy.leases.ids)
        self._copy.leases.end_leases_of(self._last_run.dead_leases)

    def _last_unapplied_write(self) -> int | None:
        """Return the index of the last entry that will change the state when it is applied, or None."""
        unapplied = self._engine.log.entries_from(self._engine.state.last_applied + 1, ANY_SIZE)
        for entry in reversed(unapplied):
            if cmd.changes_state(entry.command):
                return entry.index
        return None

    def _catch_up_if_only_voter(self) -> None:
        """A node that needs no other vote can commit at once. So before the first call, it applies its whole log, ends
        what has expired and the leases of its last process, raises the feature level, and sets the dict's limit."""
        state = self._engine.state
        last_index = self._engine.log.last_index
        opened_at = self._cluster_clock.now()

        def is_behind() -> bool:
            has_expired = self._copy.machine.coordination.clock.is_due(opened_at)
            can_write = self._copy.proposals.busy and not state.voters_needed
            return state.last_applied < last_index or has_expired or can_write

        while state.is_only_voter and is_behind():
            self._copy.step()
        is_only_member = state.members.all == {state.address}
        if is_only_member and self._feature_level.waits_for:
            self._copy.step()  # raises the level, unless this node holds it back
        for _ in range(2):  # one step to become the leader, and one to set the limit
            if state.is_only_voter and self._limit_keeper.is_outdated:
                self._engine.needs_full_step = True
                self._copy.step()
