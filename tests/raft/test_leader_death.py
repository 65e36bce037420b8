"""How a node detects that the leader's process has ended, and what it does then, as tables."""

import pytest

from replidict.messages.peer_messages import Fitness, RequestVote, VoteReply
from replidict.raft.state import Role
from tests.support.raft_parts import OPTIONS, TIMEOUT, Parts, a_node

Seen = tuple[str, ...]
"""Events on the connections to other nodes: "closed b", "refused b", "connected b" or "led by b". In "closed b?", b may
hold a lease."""


def see(a: Parts, *seen: str) -> None:
    """Report these connection events to node `a`. See `Seen` for their format."""
    for each in seen:
        what, name = each.rsplit(" ", 1)
        peer = a.peer(name.rstrip("?"))
        if what == "led by":
            a.elections.follow(peer, a.state.term + 1)
        elif what == "connected":
            peer.connected = True
        elif what == "closed":
            peer.connected = False
            a.leader_death.on_closed(peer, name.endswith("?"))
        else:
            a.leader_death.on_refused(peer)


@pytest.mark.parametrize(
    ("seen", "dead"),
    [
        (("closed b", "refused b"), True),
        # One event is not enough: a running process can close a single connection, and a peer may refuse connections
        # for a long time.
        (("closed b",), False),
        (("refused b",), False),
        (("refused b", "closed b"), False),
        # The events concern another member than the leader.
        (("closed c", "refused c"), False),
        (("closed b", "refused c"), False),
        # The leader may hold a lease, for which its voters have promised not to vote for a while.
        (("closed b?", "refused b"), False),
        # The leader has connected again.
        (("closed b", "connected b", "refused b"), False),
        # Meanwhile there is another leader, or the same one in a later term.
        (("closed b", "led by c", "refused b"), False),
        (("closed b", "led by c", "led by b", "refused b"), False),
        (("closed b", "led by b", "refused b"), False),
    ],
)
def test_evidence(seen: Seen, dead: bool) -> None:
    """The leader's process has ended if it closed its connection and a later one was refused, unless it may hold a
    lease. Only then does a follower act before the election timeout."""
    with a_node("11", term=5) as a:
        # The node follows `b`, and then sees these events on its connections to `b` and `c`.
        see(a, "led by b", *seen)
        term = a.state.term
        assert a.elections.leader_is_alive() != dead
        assert (a.elections.next_deadline() < a.now + OPTIONS.heartbeat / 2) == dead
        assert a.state.leader == (None if dead else "c:1" if "led by c" in seen and "led by b" not in seen else "b:1")
        assert (a.state.term, a.state.role) == (term, Role.FOLLOWER)


@pytest.mark.parametrize(("seen", "probed"), [("closed b", ["b"]), ("closed b?", []), ("closed c", [])])
def test_who_is_probed(seen: str, probed: list[str]) -> None:
    """When a node closes its connection, it is probed only if it is the leader and can't hold a lease."""
    with a_node("11", term=5) as a:
        see(a, "led by b", seen)
        assert a.network.probed == probed


@pytest.mark.parametrize("pre", [True, False])
@pytest.mark.parametrize(("seen", "granted"), [((), False), (("closed b",), False), (("closed b", "refused b"), True)])
def test_a_voter_grants_what_it_has_seen_itself(seen: Seen, granted: bool, pre: bool) -> None:
    """If a candidate asks before the election timeout, a voter grants the vote or pre-vote only if it has seen the
    crash of the leader `b` itself: `b` has closed its connection, and then refused a new one."""
    with a_node("11", term=5) as a:
        see(a, "led by b", *seen)  # following `b` raises the voter's term to 6
        election_term = 7
        # A pre-vote carries the term before the election. Both logs end at index 2 in term 1.
        request = RequestVote(election_term - pre, 2, 1, pre)
        (reply,) = a.receive(a.elections.on_request_vote, "c", request)
        assert isinstance(reply, VoteReply) and (reply.granted, reply.asked) == (granted, election_term)
        assert a.state.term == (7 if granted and not pre else 6)


@pytest.mark.parametrize(("priority", "delay"), [(1, 0.0), (0, OPTIONS.heartbeat)])
def test_a_tie_breaker_stands_last(priority: int, delay: float) -> None:
    """After a crash, a node with `leader_priority=0` stands one heartbeat interval later than the others."""
    with a_node("11", term=5) as a:
        a.state.fitness = Fitness(priority, delay=0.0, willing=True, links=2, handovers=0)
        see(a, "led by b", "closed b", "refused b")
        assert delay <= a.elections.next_deadline() - a.now < delay + OPTIONS.heartbeat / 2


@pytest.mark.parametrize(("dead_for", "waits"), [(0.0, 3 * OPTIONS.heartbeat), (1.0, TIMEOUT)])
def test_a_split_vote_is_soon_repeated(dead_for: float, waits: float) -> None:
    """A node that has seen the leader's crash, but was not elected, tries again after three to six heartbeats.
    Once the leader has been dead for an election timeout, it waits as long as usual, because votes may be that slow.
    """
    with a_node("11", term=5) as a:
        see(a, "led by b", "closed b", "refused b")
        a.now += dead_for * TIMEOUT
        a.elections._become_candidate(transfer=False)
        assert waits <= a.elections.next_deadline() - a.now < 2 * waits


def test_who_is_heard_again_leads_as_before() -> None:
    """If a leader that seemed to have crashed is heard from, it is followed as before. A firewall can cause such an
    error."""
    with a_node("11", term=5) as a:
        see(a, "led by b", "closed b", "refused b")
        a.elections.follow(a.peer("b"), 6)
        assert (a.state.leader, a.elections.leader_is_alive()) == ("b:1", True)
        assert a.elections.next_deadline() >= a.now + TIMEOUT


def test_the_hurry_ends_when_there_is_a_leader_again() -> None:
    """Once a new leader is heard from, timers have their usual length again, including one that long work restarts."""
    with a_node("11", term=5) as a:
        see(a, "led by b", "closed b", "refused b", "led by c")
        a.elections.on_busy()
        assert a.elections.next_deadline() >= a.now + TIMEOUT


def test_a_crash_is_acted_on_once() -> None:
    """The address of a crashed leader keeps refusing connections. That doesn't interrupt the election of its
    successor."""
    with a_node("11", term=5) as a:
        see(a, "led by b", "closed b", "refused b")  # `b` leads term 6, and crashes
        a.now += OPTIONS.heartbeat
        a.elections.tick()  # the node asks for pre-votes
        see(a, "refused b")
        # The pre-vote of `c` still counts, so the node asks for real votes in term 7.
        assert a.receive(a.elections.on_vote_reply, "c", VoteReply(6, True, True, 7)) == [RequestVote(7, 2, 1)]
