"""The leader's decisions in a cluster that uses `discover`, for any members and any observations."""

import random
from dataclasses import replace

import msgspec
import pytest

from replidict.fsm.autopilot_state import AutopilotState, MemberChange
from replidict.messages import peer_messages
from replidict.options import Options
from replidict.raft.configurations import MemberSet
from replidict.raft.peer import Health
from replidict.raft.policy.autopilot import CHANGES_MAX, FORGOTTEN_MAX, decide, take_back
from replidict.raft.policy.votes import RECONNECT, Observation, Place
from replidict.transport.handshake import FIRST_INPUT_MAX_BYTES

OPTIONS = Options()
LEADER = "n0:1"


def random_cluster(rng):
    """Return a configuration, and what its leader has observed."""
    addresses = [f"n{number}:1" for number in range(rng.randint(1, 9))]
    voters = frozenset(addresses[: rng.randint(1, len(addresses))])
    learners = frozenset(addresses) - voters
    counts = {address: rng.choice((0, 3, 3, 3, 3, 5)) for address in addresses}
    state = AutopilotState(rng.choice((1, 3, 5)), {address: count for address, count in counts.items() if count})
    readers = frozenset(address for address in sorted(learners) if rng.random() < 0.2)
    members = MemberSet(1, voters, learners, readers, {each: f"id {each}" for each in addresses}, state)
    seen = {}
    for address in addresses:
        place = Place(rng.choice(("", "a", "b", "c")), rng.choice((0, 1, 1, 2)))
        silence = rng.choice((0, 0, 0, 0, 0, 59, 61, 3599, 3601))
        closing = rng.random() < 0.1
        if address == LEADER:
            seen[address] = Observation(0, True, counts[address], place=place)
        elif silence:
            seen[address] = Observation(silence, health=Health(False, 0, silence), place=place, closing=closing)
        else:
            health = Health(True, rng.choice((59, 61)))
            is_up_to_date = rng.random() < 0.8
            voter = rng.random() < 0.9
            seen[address] = Observation(0, is_up_to_date, counts[address], voter, health, place, closing)
    return members, seen


def steps(members, seen, options=OPTIONS):
    """Carry out decisions until none is left, and yield the members before and after each. If the leader is demoted,
    another voter takes over."""
    for index in range(len(seen) * 6):
        leader = min(members.voters)
        if (decision := decide(members, {each: seen[each] for each in members.all}, options, leader, 0.0)) is None:
            return
        after, action, address, reason = decision
        if action is not None:
            changes = [*after.autopilot.changes, MemberChange(index, 0.0, action, address, reason)]
            after = replace(after, autopilot=msgspec.structs.replace(after.autopilot, changes=changes))
        yield members, after
        members = after
    pytest.fail("the decisions never end")


def final_members(members, seen, options=OPTIONS):
    """Return the configuration after all decisions have been carried out."""
    return [members, *(after for _, after in steps(members, seen, options))][-1]


def failures_tolerated(members, seen):
    """Return how many more voters may fail before the majority is lost. It is negative if there is no majority."""
    return sum(not seen[address].silence for address in members.voters) - len(members.voters) // 2 - 1


def test_no_step_weakens_the_cluster_and_the_steps_end():
    """In random clusters that have a majority, the leader's decisions come to an end. Each changes at most one voter,
    and demotes, promotes or removes a member only when that is safe.
    """
    rng = random.Random(1)
    for _ in range(3000):
        first, seen = random_cluster(rng)
        for before, after in steps(first, seen) if failures_tolerated(first, seen) >= 0 else ():
            count = after.autopilot.voter_count
            assert len(after.voters ^ before.voters) <= 1
            # A voter is demoted only if another member can take its place.
            for address in before.voters - after.voters:
                has_successor = len(before.voters) > count
                assert seen[address].silence > 60 or seen[address].closing or has_successor
                assert has_successor or any(seen[each].up_to_date for each in before.standbys)
                if not (seen[address].closing and has_successor):
                    assert failures_tolerated(after, seen) >= failures_tolerated(before, seen)
            # Only a standby that is ready to vote is promoted.
            for address in after.voters - before.voters:
                assert seen[address].up_to_date and seen[address].voter and not seen[address].closing
                assert address not in before.readers and len(after.voters) <= count + 1
            # A member is removed only after an hour of silence, which is the default of `forget_after`.
            for address in before.all - after.all:
                assert seen[address].silence > 3600 and address in before.autopilot.discovering
                assert after.has_forgotten(f"id {address}")


def test_no_ready_standby_is_left_beside_a_lost_or_closing_voter():
    """If a ready standby remains after all decisions, no voter is closing or has been silent for `replace_after` (60
    s). The cluster then has enough voters, unless one of them is silent.
    """
    rng = random.Random(2)
    for _ in range(2000):
        members, seen = random_cluster(rng)
        after = final_members(members, seen) if failures_tolerated(members, seen) >= 0 else None
        if after and any(seen[each].up_to_date and not seen[each].closing for each in after.standbys):
            assert not any(seen[each].silence > 60 or seen[each].closing for each in after.voters)
            assert len(after.voters) >= after.autopilot.voter_count or any(seen[each].silence for each in after.voters)


def one_voter_and(*standbys, voter_count=1):
    """Return a configuration in which the leader is the only voter. Node ids ascend in the order of the arguments."""
    node_ids = {address: f"{number:032x}" for number, address in enumerate((LEADER, *standbys))}
    state = AutopilotState(voter_count, dict.fromkeys(node_ids, voter_count))
    return MemberSet(1, frozenset({LEADER}), frozenset(standbys), node_ids=node_ids, autopilot=state)


def test_tiny_options_leave_time_to_reconnect():
    """A member that has been silent for less than `RECONNECT` is kept, however short the configured timeouts are."""
    members = one_voter_and("n1:1")
    seen = {LEADER: Observation(), "n1:1": Observation(RECONNECT - 0.1)}
    assert final_members(members, seen, Options(replace_after=0.01, forget_after=0.01)) == members


def test_room_on_disk_counts_before_the_zone_and_that_before_priority():
    """The leader promotes a standby that has disk space. Among those it prefers a new zone, then a higher priority."""
    places = {LEADER: Place("a"), "a:1": Place("a", 9), "b:1": Place("b", 9), "c:1": Place("b", 2), "d:1": Place("b")}
    # "b:1" has no disk space.
    seen = {each: Observation(up_to_date=True, place=places[each], equipped=each != "b:1") for each in places}
    assert final_members(one_voter_and(*places.keys() - {LEADER}, voter_count=2), seen).voters == {LEADER, "c:1"}


def test_ties_follow_the_node_ids():
    """Of several equally good standbys, the one with the lowest node id is promoted, whatever its address."""
    seen = dict.fromkeys((LEADER, "a:1", "b:1", "c:1"), Observation(up_to_date=True))
    members = one_voter_and("b:1", "a:1", "c:1", voter_count=2)
    assert members.node_ids["b:1"] < members.node_ids["a:1"] < members.node_ids["c:1"]
    assert final_members(members, seen).voters == {LEADER, "b:1"}


@pytest.mark.parametrize(("well_for", "voter"), [(59, LEADER), (61, "n1:1")])
def test_a_vote_moves_only_to_a_standby_that_has_been_healthy_for_replace_after(well_for, voter):
    preferred = Observation(up_to_date=True, health=Health(True, well_for), place=Place(priority=2))
    assert final_members(one_voter_and("n1:1"), {LEADER: Observation(up_to_date=True), "n1:1": preferred}).voters == {
        voter
    }


@pytest.mark.parametrize(("demoted_at", "voter"), [(-100, LEADER), (5, LEADER), (86_400, "n1:1")])
def test_a_standby_waits_longer_after_demotions_unless_they_are_from_the_future(demoted_at, voter):
    """A preferred standby that was recently demoted twice is not promoted after the usual 60 healthy seconds. Demotions
    dated far in the future (the time is 0 here) come from a wrong clock, and are ignored.
    """
    members = one_voter_and("n1:1")
    changes = [MemberChange(1, demoted_at, "demoted", "n1:1", "")] * 2
    members = replace(members, autopilot=msgspec.structs.replace(members.autopilot, changes=changes))
    preferred = Observation(up_to_date=True, health=Health(True, 61), place=Place(priority=2))
    assert final_members(members, {LEADER: Observation(up_to_date=True), "n1:1": preferred}).voters == {voter}


def test_a_bare_majority_is_not_made_to_depend_on_a_standby():
    """No standby is promoted while one of three voters is down, although five voters are wanted. With a fourth voter,
    all three running ones would be needed for a majority.
    """
    members = one_voter_and("n1:1", "n2:1", "n3:1", voter_count=5)
    members = replace(members, voters=frozenset({LEADER, "n1:1", "n2:1"}), learners=frozenset({"n3:1"}))
    # The voter n2:1 has been silent for 9 seconds. n3:1 is the standby.
    seen = dict.fromkeys(members.all, Observation(up_to_date=True)) | {"n2:1": Observation(9, health=Health(False))}
    assert final_members(members, seen) == members


def test_voters_that_disagree_adopt_the_highest_count():
    members = MemberSet(1, frozenset({LEADER, "n1:1"}))
    seen = {LEADER: Observation(voter_count=3), "n1:1": Observation(voter_count=5)}
    assert final_members(members, seen).autopilot.voter_count == 5


def test_the_most_recently_forgotten_may_return_and_fit_into_a_message():
    """The cluster remembers the last `FORGOTTEN_MAX` members that it removed for silence, and takes only those back.
    The message that carries the full list stays within the size limit for a connection's first input.
    """
    addresses = [f"{number:0100}:7000" for number in range(FORGOTTEN_MAX + 1)]
    before = one_voter_and(*addresses)
    # All standbys have been silent for more than an hour, so they are removed. The first one is not remembered.
    after = final_members(before, {LEADER: Observation()} | dict.fromkeys(addresses, Observation(3601)))
    assert take_back(after, before.node_ids[addresses[0]], 1) is None
    assert take_back(after, before.node_ids[addresses[1]], 1).members.standbys == {addresses[1]}

    # Build the largest message: the full list of removed members, and a full list of changes.
    change = MemberChange(1, 0.0, "promoted", addresses[0], "x" * 300)
    state = AutopilotState(1, {}, after.autopilot.forgotten, [change] * CHANGES_MAX)
    stored = replace(after, autopilot=state).stored()
    message = peer_messages.MembersAre(1, 1, stored.voters, [], stored.node_ids, [], autopilot=state)
    assert len(peer_messages.encode(message)) < FIRST_INPUT_MAX_BYTES
