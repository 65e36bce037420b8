"""When a leader hands over, and to whom. The simulator shows the rest (`tests/simulator/test_handover.py`)."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replidict.messages.peer_messages import Fitness
from replidict.raft.policy.handover import (
    CHECK_EVERY,
    COMMITS,
    GIL_WAITS,
    Choice,
    HandoverJudge,
    Reason,
    RecentCommits,
    choose,
)
from tests.raft.handover_situations import DISK, GIL, LINKS, PRIORITY, REACH, SITUATIONS, TIE_BREAKER, Conditions

MEMBERS = st.lists(
    st.builds(
        Fitness,
        priority=st.integers(0, 3),
        delay=st.sampled_from([0.0, 0.0005, 0.004, 0.006, 0.012, 0.02, 0.05, 0.3]),
        willing=st.just(True),
        links=st.just(2),
        handovers=st.just(0),
    ),
    min_size=2,
    max_size=5,
).map(lambda each: {f"n{number}": fitness for number, fitness in enumerate(each)})


def successor(members, leader):
    """Return the leader's choice of a successor, or None if it keeps the leadership."""
    return choose(members[leader], {address: each for address, each in members.items() if address != leader})


@pytest.mark.slow
@given(MEMBERS)
def test_leadership_comes_to_rest(members):
    """While delays stay the same, handovers end, and no member becomes the leader twice, even without the pauses that
    prevent flapping. The last leader has priority 0 only if all members have.
    """
    leaders = ["n0"]
    while (chosen := successor(members, leaders[-1])) is not None:
        assert chosen.address not in leaders
        leaders.append(chosen.address)
    assert members[leaders[-1]].priority or not any(each.priority for each in members.values())


def test_a_slow_leader_prefers_the_highest_priority_among_the_fast():
    """A slow leader hands over to the fast member with the highest priority. It passes over the fastest member, which
    is a tie-breaker (priority 0), and a member with a higher priority that is as slow as itself.
    """
    # (priority, delay).
    pairs = {"leader": (1, 0.3), "tie-breaker": (0, 0.0), "slow": (9, 0.3), "fast": (1, 0.001), "better": (2, 0.002)}
    members = {name: Fitness(*pair, True, 4, 0) for name, pair in pairs.items()}
    assert successor(members, "leader") == Choice("better", Reason.SLOW)


def transfers_in(situation):
    """Return at which seconds the leader begins a transfer, to whom, and why."""
    conditions = Conditions()
    transfers = {}
    commits = RecentCommits()
    judge = HandoverJudge(commits)
    for check in range(int(situation.seconds / CHECK_EVERY)):
        now = check * CHECK_EVERY
        conditions = replace(conditions, **situation.changes.get(now, {}))
        if conditions.commits:
            seconds, size, entries = conditions.commits[check % len(conditions.commits)]
            commits.note(now - seconds, now, size, entries)
        delay = commits.median + GIL_WAITS * conditions.gil_wait
        own = Fitness(conditions.priority, delay, True, 2, 0, commits.count < COMMITS)
        followers = {"a": conditions.a, "b": conditions.b}
        others = {
            name: Fitness(each.priority, each.delay, True, each.links, 0, each.just_started)
            for name, each in followers.items()
            if each
        }
        if choice := judge.decide(now, own, others, conditions.better_linked, conditions.gil_wait):
            judge.on_begun(now)
            why = choice.details or choice.reason.value
            reasons = DISK, GIL, TIE_BREAKER, PRIORITY, REACH, LINKS
            transfers[now] = choice.address, next(each for each in reasons if each in why)
    return transfers


@pytest.mark.parametrize("situation", SITUATIONS, ids=lambda situation: situation.name)
def test_the_verdicts(situation):
    """In each situation of `handover_situations`, the leader transfers leadership exactly at the expected times, to the
    expected members and for the expected reasons.
    """
    assert transfers_in(situation) == situation.transfers
