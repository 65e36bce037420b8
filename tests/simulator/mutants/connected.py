"""Mutants of the rules for connected processes."""

from math import inf

from replidict.client import eras, network_link, node_search, way_back
from replidict.client.eras import Eras
from replidict.client.link import NodeLink
from replidict.client.node_health import NodeHealth
from replidict.client.node_search import NodeSearch
from replidict.local_copy import leases
from replidict.local_copy.leases import HeldLeases
from replidict.local_copy.proposals import Proposals
from replidict.messages import copy_messages as msg
from replidict.node.serving.copy_feed import CopyFeed
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import connected as scenarios
from tests.simulator.scenarios import connected_returns as returns
from tests.simulator.scenarios import connected_twins as twins


@mutant("network_link 4", scenario=scenarios.new_processes_avoid_old_copies)
def prefer_a_current_node() -> Replacements:
    """A new process shows the copy of the first node that answers."""
    yield network_link, "SEARCH_FOR", 0.0


@mutant("node judge 2", scenario=scenarios.a_process_leaves_a_node_that_falls_behind)
def leave_a_lagging_node() -> Replacements:
    """A process stays with a node that has a leader, however far behind it is."""
    yield NodeHealth, "lag", 0.0


@mutant("leases 8", scenario=scenarios.large_values_cost_no_lock)
def renewals_overtake_large_values() -> Replacements:
    """A lock is lost while a large value is on its way."""
    yield leases, "OVERDUE_AFTER", inf


@mutant("network_link 5", scenario=scenarios.a_node_is_cut_off_behind_a_large_value)
def pings_overtake_large_values() -> Replacements:
    """A process doesn't notice that its node is cut off while a large value is arriving."""
    original = NodeLink.post_urgently
    yield NodeLink, "post_urgently", lambda self, message: isinstance(message, msg.Ping) or original(self, message)


@mutant("leases 8", scenario=scenarios.an_ended_lease_is_not_reported_as_renewed)
def only_open_leases_are_renewed() -> Replacements:
    """The node confirms the renewal of a lease that has ended."""

    def renew(self, process, request):
        original(self, process, request)
        self._send(process, msg.Renewed(request.sent, request.leases))

    original = CopyFeed._renew
    yield CopyFeed, "_renew", renew


@mutant("link 3", scenario=scenarios.a_rollback_leaves_a_shorter_log)
def a_read_index_never_falls() -> Replacements:
    """After a rollback, a linearizable read uses a copy that is ahead of the cluster."""
    yield NodeLink, "_verify", lambda self, read_index: None


@mutant("copy_feed 5", scenario=scenarios.a_rolled_back_log_has_grown_again)
def compare_the_ids_of_terms() -> Replacements:
    """After a rollback, a process applies the entries of one log to the state of another."""
    yield CopyFeed, "_why_diverged", lambda self, applied, term_id: None


@mutant("copy_feed 5", scenario=scenarios.a_rollback_is_met_on_a_lagging_node)
def no_writes_before_the_comparison() -> Replacements:
    """A lagging node passes on the writes of a process whose copy is from another log."""

    def pass_on(self, process):
        term_id = process.term_id
        process.term_id = None
        original(self, process)
        process.term_id = term_id

    original = CopyFeed._forward_queued
    yield CopyFeed, "_forward_queued", pass_on


# -- twins ------------------------------------------------------------------------------------------------------------


@mutant("eras 1", scenario=twins.a_twin_finds_its_connection_reset)
def a_lost_connection_ends_an_era() -> Replacements:
    """A twin's write is confirmed, but never applied."""
    yield Eras, "begin", lambda self: None


@mutant("eras 1", scenario=twins.a_twin_finds_a_gap_in_the_wall_clock)
def a_gap_ends_an_era() -> Replacements:
    """A twin forms a batch in the old session before it finds its connection dead."""
    yield eras, "GAP", inf


@mutant("eras 3", scenario=twins.twins_take_locks)
def lease_ids_are_not_counted() -> Replacements:
    """Twins request the same new lease."""
    yield HeldLeases, "expect_twins", lambda self, era: setattr(self, "_era", era)


@mutant("proposals 11", scenario=twins.a_write_is_in_flight_when_an_era_ends)
def settle_before_a_new_session() -> Replacements:
    """A write that was in flight loses its result, or is applied again."""

    def step(self):
        if self.era is not None and self._session is not None and self.era() is not self._session_era:
            self.on_session_ended()
        original(self)

    original = Proposals.step
    yield Proposals, "step", step


@mutant("leases 9", scenario=twins.twins_take_locks)
def new_locks_get_a_new_lease() -> Replacements:
    """Twins put their locks on one lease, which either of them may end."""

    def for_lock(self, ttl, number, tell):
        if ttl in self._shared:
            self._shared[ttl].era = self._era()
        return original(self, ttl, number, tell)

    original = HeldLeases.for_lock
    yield HeldLeases, "for_lock", for_lock


@mutant("leases 9", scenario=twins.a_twin_has_no_use_for_an_old_lease)
def old_leases_are_left_to_expire() -> Replacements:
    """A process revokes a lease that only its twin uses."""
    yield HeldLeases, "_is_left_to_twins", lambda self, lease: False


# -- given addresses --------------------------------------------------------------------------------------------------


@mutant("node_search 7", scenario=returns.a_given_node_fails)
def given_addresses_come_first() -> Replacements:
    """A process goes to a distant member, although a nearby one is healthy."""
    yield NodeSearch, "_is_wanted", lambda self, host, now: False


@mutant("node_search 7", scenario=returns.all_given_nodes_are_cut_off, nodes=5)
def given_addresses_come_first_only_once() -> Replacements:
    """A process goes back and forth between given nodes without a leader."""

    def step(self, now):
        self.served_at = inf
        return original(self, now)

    original = NodeSearch.step
    yield NodeSearch, "step", step


@mutant("way_back 2", scenario=returns.all_given_nodes_are_cut_off, nodes=5)
def return_only_after_a_trial() -> Replacements:
    """A process returns to any given node that answers."""
    yield way_back._Probe, "step", lambda self, hello, now: setattr(self, "passed_index", 0)


@mutant("node_search 8", scenario=returns.a_given_node_is_slow)
def slow_nodes_are_avoided() -> Replacements:
    """A process returns at once to a node that holds up its writes."""
    yield network_link, "AVOID_IF_SLOW", 0.0


@mutant("node_search 8", scenario=returns.a_given_node_falls_silent_after_each_return)
def returns_become_rare() -> Replacements:
    """A process keeps returning to a node that fails it."""
    yield node_search, "FORGIVEN_AFTER", -inf
