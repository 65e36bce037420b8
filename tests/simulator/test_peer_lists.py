"""Mistakes in `peers=`, in simulated time."""

from __future__ import annotations

from contextlib import ExitStack
from unittest import mock

import pytest

from replidict.messages.client_messages import StatusAnswer
from replidict.node.founder_check import FIRST_WAIT
from replidict.testing.simulator.loop import Violation
from tests.simulator.mutants.peer_lists import LIST_MUTANTS
from tests.simulator.peer_lists import address, addresses, new_site, run_seed
from tests.simulator.scenarios import put


@pytest.mark.slow
def test_mistakes_are_forgiven() -> None:
    """Whatever `peers=` lists the machines are started with, no second cluster is created beside a member that has
    answered, and the correct list leads to a leader.
    """
    for seed in range(12):
        with new_site(seed) as site:
            run_seed(site)


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("name", LIST_MUTANTS)
def test_each_condition_is_needed(name: str) -> None:
    """Each condition has a scenario that passes with the condition. Without it, the scenario ends with a second cluster
    or a stalled one.
    """
    story, remove = LIST_MUTANTS[name]
    with new_site() as site:
        story(site)
    with ExitStack() as stack:
        for owner, attribute, replacement in remove():
            stack.enter_context(mock.patch.object(owner, attribute, replacement))
        with new_site() as site, pytest.raises(Violation, match=r"second cluster|progress|promises"):
            story(site)


def test_founders_that_all_run_are_not_delayed() -> None:
    """If all founders are running, they have a leader long before the wait for their answers would end."""
    with new_site() as site:
        site.open("abc", "abc")
        site.elect("abc")
        assert site.loop.now < 1.5


@pytest.mark.parametrize("writer", "ab")
@pytest.mark.parametrize("delay", [0.0, 4.0])
@pytest.mark.parametrize(("timeout", "wait"), [(1.5, 0.0), (4.0, 2.0), (10.0, FIRST_WAIT)])
def test_a_write_shortens_the_wait_only_when_it_is_about_to_fail(writer, delay, timeout, wait) -> None:
    """Two of three founders wait as long as a write allows, and then have a leader in time, whichever of them has the
    write, and however late the second one starts."""
    with new_site() as site:
        site.open("a", "abc")
        site.wait(delay)
        site.open("b", "abc")
        site.node(writer).expect_write(timeout)
        site.wait(wait)
        assert site.node("a").engine.state.term == 0
        site.elect("ab")
        assert site.loop.now < delay + timeout


@pytest.mark.parametrize("seed", range(5))
def test_idle_founders_notice_an_urgent_write_within_a_heartbeat(seed) -> None:
    """Otherwise, the candidate needs further rounds of pre-votes, for which a write may have no time."""
    with new_site(seed) as site:
        site.open("ab", "abc")
        candidate = site.node("a").engine.elections
        voter = site.node("b").engine.elections
        site.wait(0.2)
        site.node("a").expect_write(1.5)
        site.wait(0.1)
        assert not candidate.is_held_back
        site.wait_until(lambda: voter.was_asked, "a stands for election")
        site.wait(0.1)
        assert not voter.is_held_back


@pytest.mark.parametrize("failed_writes", [[], [1.0, 3.9]])
def test_a_late_founder_waits_for_the_node_with_data(failed_writes) -> None:
    """The first founder's requests for votes don't end the second one's wait, nor do writes that have timed out."""
    with new_site() as site:
        site.open("a")
        site.crash("a")
        site.open("b", "abc")
        for timeout in failed_writes:
            site.node("b").expect_write(timeout)
        site.wait(4.0)
        site.open("c", "abc")
        site.wait(2.5)
        site.open("a")
        site.elect_nobody("bc")


def test_any_write_on_an_earlier_release_shortens_the_wait(monkeypatch) -> None:
    """A founder before 1.1.0 doesn't say whether its write is about to fail, so the others assume that it is."""
    monkeypatch.setattr("tests.simulator.peer_lists.StatusAnswer", lambda *fields: StatusAnswer(*fields[:2]))
    with new_site() as site:
        site.open("a", "abc")
        site.wait(4.0)
        site.open("b", "abc")
        site.wait(1.5)
        assert site.node("a").engine.state.term == 0
        write = put(site.machines[address("a")], 0)
        site.wait(1.0)
        assert write.answered


@pytest.mark.slow
def test_a_pending_write_creates_no_cluster_beside_another() -> None:
    """An address at which another cluster runs still blocks the founders."""
    with new_site() as site:
        site.open("a")
        site.open("bc", "abc")
        site.node("b").expect_write(1.0)
        site.elect_nobody("bc")


@pytest.mark.slow
def test_a_write_that_ends_before_any_election_does_not_shorten_the_wait() -> None:
    """It fails anyway, so the founders still notice an old node that is restarting."""
    with new_site() as site:
        site.open("a")
        site.crash("a")
        site.open("bc", "abc")
        site.node("b").expect_write(0.1)
        site.wait(2.0)
        site.open("a")
        site.elect_nobody("bc")


@pytest.mark.slow
def test_a_member_that_answers_after_a_request_for_votes_is_awaited() -> None:
    """Two founders have lost their disks. The later one leaves the third member time to refuse it."""
    with new_site() as site:
        site.open("abc", "abc")
        site.elect("abc")
        site.network.refuse_between([frozenset(addresses("ab")), frozenset(addresses("ac"))])
        site.cut("a", "b")
        site.crash("c")
        site.wipe("b", "abc")
        site.wait(4.0)
        site.answer_time = 0.4
        site.wipe("c", "abc")
        site.wait(2.5)
        assert site.node("c").engine.state.term == 0
