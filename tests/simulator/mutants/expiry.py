"""Mutants of counting downtime, of ending a dead process's leases, and of expiring in pieces."""

from replidict.fsm.coordination import CoordinationState
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy.leases import HeldLeases
from replidict.local_copy.reads import Reads
from replidict.node.cluster_clock import ClockKeeper
from replidict.storage.last_run import LastRun
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import expiry as scenarios


@mutant("never late", scenario=scenarios.all_nodes_are_down_for_a_while)
def downtime_counts() -> Replacements:
    """The cluster's clock stands still while no node runs."""
    yield LastRun, "offset", None


@mutant("never early", scenario=scenarios.disks_move_to_machines_that_have_run_longer)
def downtime_counts_under_one_boot_id() -> Replacements:
    """A node compares the clock of one machine with that of another."""
    yield LastRun, "_is_from_this_boot", lambda self, last: last.written_at <= self._clock()


@mutant("never early", scenario=scenarios.a_node_that_counted_an_outage_takes_over)
def the_leader_s_time_overrides_downtime() -> Replacements:
    """A follower keeps a time that is later than the leader's."""
    yield ClockKeeper, "set_from_leader", ClockKeeper.skip_to


@mutant("never early", scenario=scenarios.a_node_that_counted_an_outage_restarts_and_takes_over)
def an_earlier_time_is_recorded() -> Replacements:
    """A follower adopts the leader's earlier time only in memory, and returns to its own after a restart."""

    def note_offset(self, term, offset, tolerance=0):
        original(self, term, offset if self.offset is None else max(offset, self.offset), tolerance)

    original = LastRun.note_offset
    yield LastRun, "note_offset", note_offset


@mutant("never early", scenario=scenarios.a_release_that_records_no_time_runs_in_between)
def the_recorded_time_is_for_one_term() -> Replacements:
    """A recorded time is applied to the entries of a later leader, whose clock was behind."""
    yield LastRun, "_covers_log", staticmethod(lambda last, store: True)


@mutant("never late", scenario=scenarios.a_process_with_a_lease_is_restarted)
def a_restart_ends_the_dead_leases() -> Replacements:
    """The leases of a node's previous process stay open until their ttl is over."""
    yield HeldLeases, "end_leases_of", lambda self, dead: None


@mutant("never early", scenario=scenarios.a_process_with_a_lease_is_restarted)
def a_restart_ends_no_other_leases() -> Replacements:
    """A restarted node ends every lease that it doesn't hold."""
    original = HeldLeases.end_leases_of
    yield HeldLeases, "end_leases_of", lambda self, dead: original(self, [range(2**63)] if dead else [])


@mutant("never late", scenario=scenarios.many_keys_expire_together)
def tick_until_nothing_is_overdue() -> Replacements:
    """What one `Tick` leaves over waits for the next regular one."""
    yield CoordinationState, "needs_tick", False


@mutant("never late", scenario=scenarios.many_keys_expire_together)
def a_read_waits_for_overdue_keys() -> Replacements:
    """A linearizable read continues after the first piece, and sees keys that have expired."""
    yield Reads, "_without_overdue", lambda self, reads: (reads, [])


@mutant("never late", scenario=scenarios.a_lease_with_many_keys_is_revoked)
def revoke_until_the_lease_has_ended() -> Replacements:
    """A revocation counts as done after its first piece."""
    original = CoordinationState.end_leases
    yield CoordinationState, "end_leases", lambda self, op: original(self, op) or 0


@mutant("manners", scenario=scenarios.a_follower_catches_up_with_a_mass_expiry)
def apply_a_piece_at_a_time() -> Replacements:
    """A node that is behind applies all pieces in one go."""
    yield StateMachine, "has_many_changes", False
