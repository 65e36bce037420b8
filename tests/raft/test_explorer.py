"""Raft keeps its guarantees in every order of events within small bounds, and the explorer would notice otherwise."""

import pytest

from replidict.testing.simulator.loop import Violation
from tests.raft.explorer.__main__ import main
from tests.raft.explorer.cases import CASES, DEEP_CASES, QUICK_CASES, THREE, Case
from tests.raft.explorer.search import Incomplete, explore
from tests.simulator.mutants import without

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "case", [*QUICK_CASES, *(pytest.param(name, marks=pytest.mark.exhaustive) for name in DEEP_CASES)]
)
def test_no_order_breaks_a_guarantee(case):
    """All states of the case are visited, and none violates an invariant."""
    explore(CASES[case])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("mutant", "case", "invariant"),
    [
        ("follow-higher-terms", "write", "stuck"),
        ("count-voters", "repeated-vote", "two leaders"),
        ("one-vote-a-term", "rivals", "two leaders"),
        ("vote-after-the-disk", "impatient-rival", "two leaders"),
        ("own-vote-on-disk-first", "unsynced-vote", "two leaders"),
        ("vote-for-complete-logs-only", "three-to-one", "lost write"),
        ("terms-on-acknowledgements", "late-answer", "miscount"),
        ("reset-the-match-index", "old-answer", "miscount"),
        ("acknowledge-after-the-disk", "write", "miscount"),
        ("refuse-what-does-not-follow", "diverged", "different commits"),
        ("delete-only-from-a-conflict", "resend", "miscount"),
        ("commit-only-what-was-verified", "snapshot", "different commits"),
        ("commit-only-what-was-verified", "busy-diverged", "different commits"),
        ("commit-by-counting-own-term-only", "figure-8", "lost write"),
        ("refuse-old-snapshots", "snapshot", "lost write"),
        ("read-after-an-entry-of-the-own-term", "two-to-one", "stale read"),
        ("a-round-for-each-read", "deposed", "stale read"),
        ("a-question-is-one-answer", "five-read", "stale read"),
        ("silence-towards-candidates", "lease-restart", "stale read"),
        ("silence-after-a-restart", "lease-restart", "stale read"),
        ("no-lease-after-a-transfer", "lease-transfer", "stale read"),
        ("no-evidence-against-a-lease", "lease-seems-dead", "stale read"),
        ("one-change-at-a-time", "three-to-one", "lost write"),
        ("change-in-a-term-of-ones-own", "four-to-three", "lost write"),
        ("learners-first", "one-to-two", "stuck"),
        ("in-force-when-appended", "two-to-one", "wrong members"),
        ("taken-back-with-its-entry", "removal-undone", "wrong members"),
        ("in-force-after-a-restart", "removal-restart", "wrong members"),
        ("stand-until-it-is-committed", "removal-orphaned", "stuck"),
    ],
)
def test_the_explorer_finds_a_mutant(mutant, case, invariant):
    """Without one of Raft's rules, some order of events violates an invariant."""
    with without(mutant), pytest.raises(Violation) as raised:
        explore(CASES[case])
    assert raised.value.invariant == invariant


def test_a_violation_is_shown_with_a_shortest_trace(capsys):
    """The command fails, and says in plain words what has led to the violation."""
    assert main(["write", "--without", "acknowledge-after-the-disk"]) == 1
    assert capsys.readouterr().out.splitlines() == [
        "The case write has failed.",
        "a leads b and c.",
        "  1. a is given a write",
        "  2. b gets entry 2 of term 1 with commit index 1 from a (term 1), and loses power before a sync; b restarts",
        "  3. a gets an acknowledgement up to index 2 from b (term 1)",
        "miscount: a counts b for entry 2, which b lacks",
    ]


@pytest.mark.parametrize(
    ("case", "why"),
    [
        (THREE.then("write, powercut"), "more than 100 states"),
        (THREE.then("write b"), "no order in which all of these happen"),
        (Case("A follower has appended an entry.", "write b").then("read"), "'write b' is impossible"),
        (Case("Two of five have elected b.", "elect b c", voters="abcde").then("read"), "can't elect b"),
    ],
)
def test_an_incomplete_search_fails(case, why):
    """A case fails if it has too many states, if one of its actions never happens, or if its script goes wrong."""
    with pytest.raises(Incomplete, match=why):
        explore(case, most_states=100)
