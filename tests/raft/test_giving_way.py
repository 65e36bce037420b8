"""A node that grants a pre-vote lets the candidate go first, but only briefly, and not often."""

import pytest

from replidict.messages.peer_messages import RequestVote, VoteReply
from replidict.raft.state import Role
from tests.support.raft_parts import OPTIONS, Parts, a_node


def time_out(a: Parts) -> None:
    """Let the election timer expire, so that the node asks for pre-votes."""
    a.now = max(a.now, a.elections.next_deadline())
    a.elections.tick()


def ask_for_pre_vote(a: Parts, candidate: str, log: str) -> bool:
    """Let a candidate with this log ask the node for its pre-vote. Returns whether it was granted."""
    request = RequestVote(a.state.term, last_index=len(log), last_term=int(log[-1]), pre=True)
    (reply,) = a.receive(a.elections.on_request_vote, candidate, request)
    return reply.granted


def gives_way_when_standing(a: Parts) -> bool:
    """Let the node stand together with `b`, and return whether it postpones its next attempt."""
    time_out(a)
    deadline = a.elections.next_deadline()
    assert ask_for_pre_vote(a, "b", a.terms)
    return a.elections.next_deadline() > deadline


@pytest.mark.parametrize(
    ("rival", "log", "granted", "gives_way"),
    [
        # With equal logs, the address decides. That of "0" is lower than that of "a".
        ("b", "11", True, True),
        ("0", "11", True, False),
        # A more recent log counts for more than the address.
        ("0", "111", True, True),
        ("0", "2", True, True),
        ("b", "1", False, False),
    ],
)
def test_one_of_two_rivals_gives_way(rival: str, log: str, granted: bool, gives_way: bool) -> None:
    """A node abandons its own pre-vote only for a rival that outranks it. Its answer doesn't depend on the address."""
    with a_node("11", term=5, voters="0ab") as a:
        time_out(a)
        assert ask_for_pre_vote(a, rival, log) == granted
        a.receive(a.elections.on_vote_reply, rival, VoteReply(5, granted=True, pre=True, asked=6))
        assert a.state.role is (Role.FOLLOWER if gives_way else Role.CANDIDATE)


def test_a_node_that_is_about_to_stand_waits_briefly() -> None:
    """It gives way to any candidate, for two to three heartbeat intervals. Further requests don't extend the wait."""
    with a_node("11", term=5, voters="0ab") as a:
        ask_for_pre_vote(a, "0", "11")
        deadline = a.elections.next_deadline()
        assert 2 * OPTIONS.heartbeat <= deadline - a.now < 3 * OPTIONS.heartbeat
        a.now += OPTIONS.heartbeat
        assert ask_for_pre_vote(a, "b", "11")
        assert a.elections.next_deadline() == deadline


def test_a_candidate_keeps_its_election() -> None:
    """A candidate that grants a pre-vote for the next term keeps its timer, and can still win its own term."""
    with a_node("11", term=5) as a:
        time_out(a)
        a.receive(a.elections.on_vote_reply, "c", VoteReply(5, granted=True, pre=True, asked=6))
        deadline = a.elections.next_deadline()
        assert ask_for_pre_vote(a, "b", "11")
        assert a.elections.next_deadline() == deadline
        a.receive(a.elections.on_vote_reply, "c", VoteReply(6, granted=True, pre=False, asked=6))
        assert a.state.is_leader


@pytest.mark.parametrize("next_leader", ["a", "c"])
def test_a_node_gives_way_three_times_between_two_leaders(next_leader: str) -> None:
    """After that, it stands regardless. The count starts over with the next leader, even if that is the node itself."""
    with a_node("11", term=5) as a:
        assert [gives_way_when_standing(a) for _ in range(4)] == [True, True, True, False]
        if next_leader == "a":
            a.lead()
            a.elections.step_down(a.state.term)
        else:
            a.elections.follow(a.peer(next_leader), 6)
        assert [gives_way_when_standing(a) for _ in range(4)] == [True, True, True, False]


def test_a_node_gives_way_again_after_the_next_crash() -> None:
    """A wait ends when its candidate has won, so it doesn't keep the node from giving way to that one's successor."""
    with a_node("11", term=5) as a:
        ask_for_pre_vote(a, "b", "11")
        a.elections.follow(a.peer("b"), 6)
        a.elections.leader_died()
        ask_for_pre_vote(a, "c", "11")
        assert a.elections.next_deadline() >= a.now + 2 * OPTIONS.heartbeat
