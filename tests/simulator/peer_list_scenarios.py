"""Stories about mistakes in `peers=`. Each needs one condition of `node.founder_check` or `node.cluster.peer_lists`."""

from __future__ import annotations

from dataclasses import replace

from replidict.fsm.autopilot_state import AutopilotState
from replidict.messages.peer_messages import AppendEntries, RequestVote
from replidict.node.founder_check import FIRST_WAIT
from replidict.storage.directory import InitialState
from replidict.storage.schema import Members
from replidict.testing.simulator.loop import Violation
from tests.simulator.peer_lists import Site, address, addresses


def _beside_an_old_node(site: Site) -> None:
    site.open("a")
    site.open("bc", "abc")
    site.elect_nobody("bc")


def _without_entries(site: Site) -> None:
    """Let `a` and `b` elect a leader, which gets no entry to the other one."""
    site.network.filter = lambda sender, receiver, message: not isinstance(message, AppendEntries)
    site.wait_until(lambda: any(site.node(name).engine.log.last_index for name in "ab"), "one of them leads")


def an_old_node_is_slow_to_answer(site: Site) -> None:
    site.answer_time = 2.5
    _beside_an_old_node(site)


def a_founder_never_starts(site: Site) -> None:
    site.open("ab", "abc")
    site.elect("ab")


def an_old_node_is_restarted_with_the_new_ones(site: Site) -> None:
    site.open("a")
    site.crash("a")
    site.open("bc", "abc")
    site.wait(2.0)
    site.open("a")
    site.elect_nobody("bc")


def an_old_node_comes_back_late(site: Site) -> None:
    site.open("b", "abc")
    site.wait(5.0)
    site.open("a")
    site.cut("a", "c")
    site.open("c", "abc")
    site.elect_nobody("bc")


def a_late_founder_is_needed(site: Site) -> None:
    """It has asked a member of its own cluster, which then crashes before the two are connected."""
    site.open("abc", "abcde")
    site.elect("abc")
    site.crash("bc")
    site.network.refuse_between([frozenset(addresses("ad"))])
    site.open("d", "abcde")
    site.wait(1.0)
    site.crash("a")
    site.open("bc", "abcde")
    site.elect("bcd")


def a_late_founder_restores_the_majority(site: Site) -> None:
    site.open("ab", "abc")
    site.elect("ab")
    site.crash("b")
    site.wait_until(lambda: not site.node("a").engine.state.is_leader, "the cluster needs an election")
    site.open("c", "abc")
    began = site.loop.now
    site.elect("ac")
    if site.loop.now - began >= FIRST_WAIT:
        raise Violation("progress", "c has waited for b, although the cluster exists")


def a_member_is_slow_to_refuse_two_empty_founders(site: Site) -> None:
    site.open("abc", "abc")
    site.elect("abc")
    site.network.refuse_between([frozenset(addresses("ab")), frozenset(addresses("ac"))])
    site.wipe("b", "abc")
    site.wipe("c", "abc")
    site.node("b").expect_write(1.0)  # this ends only the wait for silent peers
    site.wait(2.5)
    if site.node("b").engine.state.term:
        raise Violation("second cluster", "b and c have held an election before a could refuse them")


def one_founder_has_a_typo(site: Site) -> None:
    site.open("a", "bx")
    site.open("bc", "abc")
    site.elect("bc")


def an_old_node_has_applied_nothing(site: Site) -> None:
    site.open("ab", "ab")
    _without_entries(site)
    leader = next(name for name in "ab" if site.node(name).engine.log.last_index)
    site.open("cd", leader + "cd")
    site.elect_nobody("cd")


def an_old_node_has_an_empty_log(site: Site) -> None:
    site.rewrite = lambda status: replace(status, log_entries=0)  # as after it has installed a snapshot
    _beside_an_old_node(site)


def an_old_node_answers_and_crashes(site: Site) -> None:
    _beside_an_old_node(site)
    site.crash("a")
    site.elect_nobody("bc")


def the_new_nodes_restart_while_the_old_one_is_down(site: Site) -> None:
    _beside_an_old_node(site)
    site.crash("a")
    site.open("bc", "abc")
    site.elect_nobody("bc")


def an_old_node_is_emptied(site: Site) -> None:
    _beside_an_old_node(site)
    site.wipe("a", "bx")
    site.elect("bc")


def an_old_node_was_listed_by_mistake(site: Site) -> None:
    _beside_an_old_node(site)
    site.open("bc", "bcd")
    site.elect("bc")


def an_answer_arrives_during_an_election(site: Site) -> None:
    site.open("a")
    site.cut("a", "c")
    site.network.filter = lambda sender, receiver, message: False
    site.answer_time = 12.0
    site.open("bc", "abc")
    site.wait(4.0)
    site.network.delay = (0.4, 0.4)
    site.network.filter = lambda sender, receiver, message: sender == address("b") or type(message) is not RequestVote
    site.network.slow[address("c"), address("b")] = 25.0  # the votes arrive after the answer
    site.wait(14.0)


def the_others_have_elected_a_leader(site: Site) -> None:
    site.open("a")
    site.cut("a", "cde")
    site.open("bcde", "abcde")
    site.elect("bcde")
    leader = next(name for name in "cde" if site.node(name).engine.state.is_leader)
    site.crash(leader)
    site.elect("bcde".replace(leader, ""))


def a_founder_that_has_voted_is_needed(site: Site) -> None:
    """Meanwhile, a node of another cluster has taken the third address."""
    site.open("ab", "abc")
    _without_entries(site)
    site.crash("ab")
    site.network.filter = None
    site.open("c")
    site.open("ab", "abc")
    site.elect("ab")


def a_typo_is_corrected(site: Site) -> None:
    site.open("a", "bx")
    site.open("b", "abc")
    site.wait(5.0)
    site.open("a", "abc")
    site.elect("ab")


def a_founder_that_has_voted_gets_another_list(site: Site) -> None:
    site.open("ab", "abc")
    _without_entries(site)
    site.open("ab", "abd")


def a_list_is_removed(site: Site) -> None:
    site.open("a", "abc")
    site.open("a")


def _keeps_its_cluster(site: Site, members: Members) -> None:
    site.create("a", InitialState("its cluster", "", members))
    site.open("a", "abd")
    if site.cluster_ids[address("a")] != "its cluster":
        raise Violation("promises", "a has left a cluster that counts on it")


def a_node_that_has_joined_gets_a_list(site: Site) -> None:
    _keeps_its_cluster(site, Members(7, addresses("bc"), addresses("a")))


def a_founder_with_discover_gets_a_list(site: Site) -> None:
    _keeps_its_cluster(site, Members(0, addresses("abc"), [], autopilot=AutopilotState(3)))
