"""In whatever order the nodes with `peers=` are started, stopped and wiped, no second cluster begins, and two histories
that an earlier release has begun never mix."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest import mock

import pytest
from msgspec.structs import replace

from replidict.messages.peer_messages import TransferTo
from replidict.node.first_majority import FirstMajority
from replidict.raft.policy.founding import Newcomer
from replidict.raft.reconfiguration import Reconfiguration
from replidict.testing.simulator.loop import Violation
from tests.simulator.histories import INVARIANTS, Search, run_search, story_after
from tests.simulator.mutants.mutant import Replacements
from tests.simulator.mutants.roster import ROSTER_MUTANTS, old_leaders
from tests.simulator.scenarios.basics import put, until
from tests.simulator.scenarios.members import request_change


@contextmanager
def replaced(replacements: Replacements) -> Iterator[None]:
    with ExitStack() as stack:
        for owner, attribute, replacement in replacements:
            stack.enter_context(mock.patch.object(owner, attribute, replacement))
        yield


def run_story(steps: str) -> None:
    """Run a sequence of steps with the founders of a release before 2.0. This raises `Violation` if an invariant
    breaks."""
    with story_after(steps, Search(old_directories="all")):
        pass


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    "search",
    [
        Search(steps=3, wipes=2, remounts=0),
        Search(steps=4, wipes=1, remounts=0),
        Search(steps=3, seed=1),
        Search(steps=2, remounts=0, events=1, seed=2),
        Search(founders=5, steps=2, wipes=3, remounts=0),
        Search(steps=3, remounts=0, old_directories="first"),
        Search(steps=3, old_directories="all"),
        Search(steps=3, wipes=0, remounts=0, copies=1, events=1),
        Search(steps=3, wipes=1, remounts=0, is_restored=True),
        Search(steps=2, wipes=0, remounts=0, copies=1, events=1, is_restored=True),
        Search(founders=5, steps=2, wipes=0, remounts=0, is_restored=True),
    ],
    ids=[
        "short", "one lost disk", "remounts", "events", "five founders", "upgraded", "old founders", "copies",
        "restored", "restored with copies", "five restored",
    ],
)  # fmt: skip
def test_no_order_creates_a_second_cluster_or_mixes_histories(search: Search) -> None:
    """No short sequence of starts, stops and wiped disks breaks an invariant. `python -m tests.simulator.histories`
    tries longer ones.
    """
    stories, failures = run_search(search)
    assert stories > 20
    assert not failures


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("name", ROSTER_MUTANTS)
def test_each_rule_is_needed(name: str) -> None:
    """Each rule has a scenario that passes with the rule, and breaks an invariant without it."""
    story, remove, has_old_leaders = ROSTER_MUTANTS[name]
    with replaced(old_leaders() if has_old_leaders else iter(())):
        run_story(story)
        with replaced(remove()), pytest.raises(Violation, match="|".join(INVARIANTS)):
            run_story(story)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("story", "search"),
    [
        ("abc:!a abc ab b=c abc", Search(copies=1)),
        ("abc:!a abc ab a=c abc", Search(copies=1)),
        ("a ab b a abc", Search(founders=5, is_restored=True)),
    ],
    ids=["a copy of a waiting node", "a copy of a node that can't be called", "a restored node of five"],
)
def test_a_beginning_loses_no_write(story: str, search: Search) -> None:
    """A copy of a waiting node is as harmless as an empty directory, and a restored node writes only once a majority
    has joined it. In the end, the running nodes have the same writes."""
    with story_after(story, search) as told:
        [keys] = {told.directories[name][-1].keys for name in "abc"}
    assert keys


@pytest.mark.slow
def test_a_restored_cluster_of_five_can_lose_one_of_its_first_three_voters() -> None:
    """The other two go on writing, and admit the nodes that were missing."""
    with story_after("abc ab abde", Search(founders=5, is_restored=True)) as told:
        assert len(told.directories["e"][-1].keys) == len("abc" + "ab" + "abde")


def test_a_node_that_joined_a_restored_one_stops_waiting_once_that_runs_alone() -> None:
    """Two of five nodes take no write, so the first is restarted without `peers=`, and promotes the second. That one is
    then ready, and takes writes as the leader."""
    with story_after("ab", Search(founders=5, is_restored=True)) as story:
        first = story.machines["a"]
        second = story.machines["b"]
        state = second.node.engine.state
        assert second.node.is_starting

        first.crash()
        first.peers = []
        story.hosts["a"].start()
        until(story.world, lambda: state.votes_in(state.committed_members), "the second node votes")
        request_change(first, TransferTo(second.address))
        until(story.world, lambda: state.is_leader, "the second node leads")

        write = put(second, 1, key="seat")
        until(story.world, lambda: write.answered, "the write is answered")
        assert "seat" in second.node.machine.items
        assert not second.node.is_starting


def test_a_node_that_cannot_be_called_must_not_propose(monkeypatch: pytest.MonkeyPatch) -> None:
    """The search notices if nodes promise although they have not reached each other."""
    report = Newcomer.report
    monkeypatch.setattr(Newcomer, "report", lambda self: replace(report(self), unreached=[]))
    with pytest.raises(Violation, match="unreached"), story_after("abc:!a", Search()):
        pass


def test_a_restored_node_must_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """The search notices if a restored node writes by itself."""
    monkeypatch.setattr(FirstMajority, "step", lambda self: None)
    with pytest.raises(Violation, match="alone"), story_after("a", Search(is_restored=True)):
        pass


def test_a_restored_node_must_not_promote_a_minority(monkeypatch: pytest.MonkeyPatch) -> None:
    """The second voter ends the wait, so the search notices if it gets its vote while only two of five nodes run."""
    monkeypatch.setattr(Reconfiguration, "_promotes_too_early", lambda self, wanted: False)
    with pytest.raises(Violation, match="alone"), story_after("ab", Search(founders=5, is_restored=True)):
        pass


def test_a_story_sees_committed_entries_that_are_only_on_disk(monkeypatch):
    """The checker compares whole logs, also if a node has dropped its applied entries from memory."""
    monkeypatch.setattr("replidict.storage.log.ROWS_AT_ONCE", 1)
    with story_after("abc", Search()) as story:
        engine = story.machines["a"].node.engine
        engine.log.most_memory = 0
        engine.log.release_memory(engine.state.last_applied)
        story.take("abc")
        assert sorted(story.directories["a"][-1].committed) == list(range(1, engine.state.commit_index + 1))
