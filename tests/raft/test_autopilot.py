"""The leader's decisions in a cluster that uses `discover`, for any members and any observations."""

import random
from dataclasses import replace

import pytest

from replidict.autopilot_state import AutopilotState, MemberChange
from replidict.options import Options
from replidict.protocol import peer_messages
from replidict.raft.autopilot import CHANGES_MAX, FORGOTTEN_MAX, RECONNECT, Observation, decide, take_back
from replidict.raft.state import MemberSet
from replidict.transport.handshake import FIRST_INPUT_MAX_BYTES

OPTIONS = Options()
LEADER = "n0:1"


def some_cluster(rng):
    """Return a configuration, and what its leader has observed."""
    addresses = [f"n{number}:1" for number in range(rng.randint(1, 9))]
    voters = frozenset(addresses[: rng.randint(1, len(addresses))])
    learners = frozenset(addresses) - voters
    counts = {address: rng.choice((0, 3, 3, 3, 3, 5)) for address in addresses}
    state = AutopilotState(rng.choice((1, 3, 5)), {address: count for address, count in counts.items() if count})
    readers = frozenset(address for address in sorted(learners) if rng.random() < 0.2)
    members = MemberSet(1, voters, learners, readers, {each: f"id {each}" for each in addresses}, state)
    seen = {LEADER: Observation(voter_count=counts[LEADER])}
    for address in addresses[1:]:
        silence = rng.choice((0, 0, 0, 59, 61, 3599, 3601))
        live = Observation(0, rng.random() < 0.7, counts[address], voter=rng.random() < 0.9)
        seen[address] = Observation(silence) if silence else live
    return members, seen


def settled(members, seen, options=OPTIONS):
    """Carry out decisions until none is left. Each must change at most one voter."""
    for _ in range(len(seen) * 4):
        if (decision := decide(members, {address: seen[address] for address in members.all}, options)) is None:
            return members
        assert len(decision.members.voters ^ members.voters) <= 1
        members = decision.members
    pytest.fail("the decisions never end")


def test_decisions_end_with_enough_voters_and_harm_no_live_member():
    rng = random.Random(1)
    for _ in range(2000):
        before, seen = some_cluster(rng)
        after = settled(before, seen)
        count, live_voters = after.autopilot.voter_count, {each for each in after.voters if seen[each].silence < 60}
        assert all(seen[address].silence > 60 for address in before.voters - after.voters)
        for address in before.all - after.all:
            assert seen[address].silence > 3600 and address in before.autopilot.discovering
            assert after.has_forgotten(f"id {address}")
        for address in after.voters - before.voters:
            assert seen[address].up_to_date and seen[address].voter and address not in before.readers
            assert len(live_voters) <= count
        assert len(after.voters) >= min(len(before.voters), count)
        assert len(after.voters) <= count or after.voters == live_voters
        assert len(live_voters) >= count or not any(seen[address].up_to_date for address in after.standbys)


def one_voter_and(*standbys, voter_count=1):
    node_ids = {address: f"{number:032x}" for number, address in enumerate((LEADER, *standbys))}
    state = AutopilotState(voter_count, dict.fromkeys(node_ids, voter_count))
    return MemberSet(1, frozenset({LEADER}), frozenset(standbys), node_ids=node_ids, autopilot=state)


def test_tiny_options_leave_time_to_reconnect():
    members = one_voter_and("n1:1")
    seen = {LEADER: Observation(), "n1:1": Observation(RECONNECT - 0.1)}
    assert settled(members, seen, Options(replace_after=0.01, forget_after=0.01)) == members


def test_room_on_disk_counts_before_priority():
    merits = {"a:1": (True, 1), "b:1": (False, 9), "c:1": (True, 2)}
    seen = {LEADER: Observation()} | {each: Observation(up_to_date=True, merit=merits[each]) for each in merits}
    assert settled(one_voter_and(*merits, voter_count=2), seen).voters == {LEADER, "c:1"}


def test_voters_that_disagree_adopt_the_highest_count():
    members = MemberSet(1, frozenset({LEADER, "n1:1"}))
    seen = {LEADER: Observation(voter_count=3), "n1:1": Observation(voter_count=5)}
    assert settled(members, seen).autopilot.voter_count == 5


def test_the_most_recently_forgotten_may_return_and_fit_into_a_message():
    addresses = [f"{number:0100}:7000" for number in range(FORGOTTEN_MAX + 1)]
    before = one_voter_and(*addresses)
    after = settled(before, {LEADER: Observation()} | dict.fromkeys(addresses, Observation(3601)))
    assert take_back(after, before.node_ids[addresses[0]], 1) is None
    assert take_back(after, before.node_ids[addresses[1]], 1).members.standbys == {addresses[1]}

    change = MemberChange(1, 0.0, "promoted", addresses[0], "x" * 300)
    state = AutopilotState(1, {}, after.autopilot.forgotten, [change] * CHANGES_MAX)
    stored = replace(after, autopilot=state).stored()
    message = peer_messages.MembersAre(1, 1, stored.voters, [], stored.node_ids, [], autopilot=state)
    assert len(peer_messages.encode(message)) < FIRST_INPUT_MAX_BYTES
