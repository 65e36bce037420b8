"""Mutants of the rules for connected processes."""

from __future__ import annotations

from math import inf

from replidict.copy import leases
from replidict.protocol import copy_messages as msg
from replidict.remote import network_link
from replidict.remote.link import NodeLink
from replidict.remote.node_health import NodeHealth
from replidict.server.feeds.copy_feed import CopyFeed
from tests.simulator import connected_scenarios as scenarios
from tests.simulator.mutants.mutant import Replacements, mutant


@mutant("network_link 4", scenario=scenarios.new_processes_avoid_old_copies)
def prefer_a_current_node() -> Replacements:
    """A new process shows the copy of the first node that answers."""
    yield network_link, "SEARCH_FOR", 0.0


@mutant("network_link 2", scenario=scenarios.a_process_leaves_a_node_that_falls_behind)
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
    yield CopyFeed, "_other_log", lambda self, applied, term_id: None


@mutant("copy_feed 5", scenario=scenarios.a_rollback_is_met_on_a_lagging_node)
def no_writes_before_the_comparison() -> Replacements:
    """A lagging node passes on the writes of a process whose copy is from another log."""

    def pass_on(self, process):
        term_id = process.term_id
        process.term_id = None
        original(self, process)
        process.term_id = term_id

    original = CopyFeed._pass_on
    yield CopyFeed, "_pass_on", pass_on
