"""Mutants of the rules for working around slow and half-broken links."""

from math import inf

from msgspec.structs import replace

from replidict.client import node_judge, transfers
from replidict.client.network_link import NetworkLink
from replidict.client.node_judge import NodeJudge, Verdict
from replidict.client.transfers import Transfers
from replidict.local_copy.congestion import Congestion
from replidict.raft.policy import handover, slow_links
from replidict.raft.policy.slow_links import SlowLinks
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import slow_links as scenarios


@mutant("node judge 3", scenario=scenarios.large_messages_miss_the_node)
def pings_become_overdue() -> Replacements:
    """A program stays with a node that hears nothing from it."""
    yield NodeJudge, "on_ping", lambda self, now: None


@mutant("node judge 3", scenario=scenarios.a_node_sends_slowly_to_its_program)
def late_answers_are_not_enough() -> Replacements:
    """A program falls further and further behind, because each late answer counts as a sign of health."""

    def on_pong(self, pong, now):
        original(self, pong, now)
        self._restart_timeout(self.clock.at(now))

    original = NodeJudge.on_pong
    yield NodeJudge, "on_pong", on_pong


@mutant("node judge 3", scenario=scenarios.a_node_sends_slowly_to_its_leader)
def writes_become_overdue() -> Replacements:
    """A program stays with a node that forwards its writes too slowly."""
    yield NodeJudge, "_links_delay_writes", False


@mutant("node judge 4", scenario=scenarios.the_leader_holds_writes_back)
def stay_if_the_links_work() -> Replacements:
    """All programs move because the cluster is slow."""
    yield NodeJudge, "_links_delay_writes", True


@mutant("node judge 4", scenario=scenarios.all_links_are_overloaded)
def stay_if_the_leader_is_as_slow() -> Replacements:
    """Programs move from one overloaded node to the next."""
    yield node_judge, "SLOWER", 0


@mutant("node judge 5", scenario=scenarios.a_large_value_goes_there_and_back)
def large_transfers_get_time() -> Replacements:
    """A large value starts over on the next node."""
    yield transfers, "LARGE_BYTES", inf


@mutant("node judge 5", scenario=scenarios.many_small_keys_cross_a_slow_line)
def a_transfer_may_have_many_parts() -> Replacements:
    """A long scan starts over on the next node."""
    yield NetworkLink, "on_part", lambda self, query: None


@mutant("node judge 5", scenario=scenarios.large_values_queue_up_for_a_program)
def many_downloads_are_not_one_transfer() -> Replacements:
    """A program never leaves a slow node while the cluster keeps writing large values."""
    yield transfers, "LONG", 0.0


@mutant("node judge 5", scenario=scenarios.large_values_queue_up_for_a_node)
def many_uploads_are_not_one_transfer() -> Replacements:
    """A program never leaves a slow node while it keeps writing large values."""
    yield transfers, "LONG", 0.0


@mutant("node judge 5", scenario=scenarios.a_large_upload_stalls)
def large_transfers_must_advance() -> Replacements:
    """A program waits for an upload that is stuck."""
    yield Transfers, "_upload_advances", lambda self, *arguments: True


@mutant("node judge 6", scenario=scenarios.a_program_has_a_slow_line_to_all)
def tolerance_doubles() -> Replacements:
    """A program on a slow line keeps moving."""

    def leave_slow_node(self, why):
        self._reset_tolerance()
        return Verdict(why, is_slow=True)

    yield NodeJudge, "_leave_slow_node", leave_slow_node


@mutant("node judge 6", scenario=scenarios.a_program_has_a_slow_line_to_all)
def tolerance_is_reset() -> Replacements:
    """A program that once had a slow line is slow to leave a bad node."""
    yield node_judge, "WELL_AFTER", inf


@mutant("node judge 2", scenario=scenarios.large_messages_miss_a_follower)
def a_glimpse_of_the_leader_is_not_enough() -> Replacements:
    """A program stays with a node that finds its leader again and again, but gets no entries."""

    def judge_node(self, *arguments):
        if self._has_leader:
            self._healthy_at = self.clock.now
        return original(self, *arguments)

    original = NodeJudge.judge_node
    yield NodeJudge, "judge_node", judge_node


@mutant("network link 5", scenario=scenarios.a_large_value_is_sent_without_a_copy)
def an_upload_is_no_silence() -> Replacements:
    """A program leaves each node for its silence while it is still sending to it."""

    def observe(self, *arguments):
        original(self, *arguments)
        self.is_uploading = False
        self.uploaded_at = -inf

    original = Transfers.observe_upload
    yield Transfers, "observe_upload", observe


@mutant("congestion 3", scenario=scenarios.a_backlog_moves_with_its_program)
def a_new_route_is_not_overloaded() -> Replacements:
    """Writes are dropped on a good node, because the previous one was slow."""
    yield Congestion, "on_new_route", lambda self: None


@mutant("handover 6", scenario=scenarios.the_leader_sends_slowly)
def hand_over_on_slow_links() -> Replacements:
    """A leader on a slow link stays."""
    yield slow_links, "LASTING", inf


@mutant("handover 6", scenario=scenarios.the_leader_sends_slowly)
def a_slow_transfer_gets_time() -> Replacements:
    """The transfer is cancelled before the entries in flight have arrived."""
    yield handover, "TRANSFER_TRIPS", 0


@mutant("handover 6", scenario=scenarios.the_leader_misses_one_member)
def hand_over_to_who_reaches_more() -> Replacements:
    """A member stays without a leader, although another one could lead all."""

    def choose(own, others):
        return original(own, {address: replace(each, links=own.links) for address, each in others.items()})

    original = handover.choose
    yield handover, "choose", choose


@mutant("handover 6", scenario=scenarios.a_preferred_member_is_far_away)
def no_handover_to_a_slow_link() -> Replacements:
    """Leadership goes to a member for its priority, and back for its links."""
    yield SlowLinks, "is_late", lambda self, peer: False


@mutant("slow links 2", scenario=scenarios.one_large_value_holds_up_the_leader)
def one_late_answer_is_no_slow_link() -> Replacements:
    """A single large value causes an election."""

    def check(self, now):
        return original(self, now) or (self._slowdown.passed if self._slowdown else set())

    original = SlowLinks.check
    yield SlowLinks, "check", check


@mutant("slow links 3", scenario=scenarios.all_members_are_far_apart)
def the_successor_must_be_faster() -> Replacements:
    """Leadership moves between members that are equally far apart."""
    yield SlowLinks, "_run_rounds", lambda self, request, repeats, report: report(True)


@mutant("slow links 3", scenario=scenarios.all_links_are_overloaded)
def a_trial_has_the_size_of_the_load() -> Replacements:
    """Idle links are taken for better ones."""
    original = SlowLinks.on_try_links
    yield SlowLinks, "on_try_links", lambda self, peer, request: original(self, peer, replace(request, size=0))


@mutant("slow links 3", scenario=scenarios.the_followers_have_slow_disks)
def slow_disks_are_no_slow_links() -> Replacements:
    """A leader hands over to a member whose slow disk it has been waiting for."""
    yield handover.RecentCommits, "slowest", 0.0


@mutant("slow links 4", scenario=scenarios.all_links_are_overloaded)
def trials_become_rare() -> Replacements:
    """Constant trials add to an overload."""
    yield slow_links, "LONGEST_PAUSE", slow_links.FIRST_PAUSE
