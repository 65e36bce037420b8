"""A cluster that uses `discover` looks after itself. The scenarios of single rules run in `test_mutants`."""

import random

import pytest

from replidict.options import Options
from replidict.version import OLDEST
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios import autopilot as scenarios
from tests.simulator.scenarios import votes as vote_scenarios
from tests.simulator.scenarios.autopilot import FORGET_AFTER, REPLACE_AFTER, members, wait
from tests.simulator.scenarios.basics import put, until

pytestmark = pytest.mark.slow

OPTIONS = Options(heartbeat=0.2, election_timeout=0.7, log_retain=5)


def test_every_disk_is_lost_in_turn():
    with new_cluster(1, 3, OPTIONS) as cluster:
        scenarios.every_disk_is_lost_in_turn(cluster)


def test_a_leader_that_was_paused_forgets_nobody():
    """If the only voter is paused and cut off for longer than `forget_after`, it does not remove its standby when it
    resumes.
    """
    with new_cluster(1, 1, OPTIONS) as cluster:
        leader, _, (standby,) = scenarios.start(cluster, voter_count=1)
        before = members(cluster)
        leader.pause()
        cluster.network.block(scenarios.links(cluster, leader))
        wait(cluster, 2 * FORGET_AFTER)
        leader.resume()
        wait(cluster, 1)
        cluster.network.heal()
        scenarios.write(cluster, standby)
        assert members(cluster) == before


def test_the_promotion_follows_the_demotion_at_once():
    """When a crashed voter is demoted, the standby is promoted within a quarter of a heartbeat. In between there are
    only two voters, so the cluster would not survive another loss.
    """
    with new_cluster(1, 3, OPTIONS) as cluster:
        _, (lost, _), (standby,) = scenarios.start(cluster)
        lost.crash()
        until(cluster, lambda: lost.address in members(cluster).standbys, "it is demoted", 2 * REPLACE_AFTER)
        until(cluster, lambda: standby.address in members(cluster).voters, "it is promoted", OPTIONS.heartbeat / 4)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("stop_first", "same_address"), [(False, False), (True, False), (True, True)])
def test_a_deploy_with_default_options(stop_first, same_address):
    """With default options, a deploy can replace all machines, whether each old one stops before or after its successor
    starts, and even if the successor has the same address.
    """
    with new_cluster(2, 3, Options()) as cluster:
        vote_scenarios.deploy(cluster, stop_first=stop_first, same_address=same_address)


def test_all_voters_close_at_once():
    with new_cluster(1, 3, OPTIONS) as cluster:
        vote_scenarios.all_voters_close_at_once(cluster)


def test_a_closing_leader_does_not_leave_its_vote_to_a_leader_of_the_previous_release():
    """A closing leader gets its vote moved to the standby even if the other voters run the oldest supported release. As
    the leader, one of those would not know that the voter is closing.
    """
    with new_cluster(1, 3, OPTIONS) as cluster:
        closing, *others = cluster.machines.values()
        for machine in others:
            machine.release = OLDEST
        _, _, (standby,) = scenarios.start(cluster)
        scenarios.hand_over(cluster, closing)
        wait(cluster, 1)
        vote_scenarios.close(cluster, closing)
        assert members(cluster).voters == {machine.address for machine in (*others, standby)}


def test_a_leader_knows_of_a_voter_that_was_closed_before_it_joined():
    """Two voters close, and a new node takes over one vote and the leadership. It knows that the other voter has
    closed, and gives that vote to the next new node without waiting for `replace_after`.
    """
    with new_cluster(1, 5, OPTIONS) as cluster:
        _, (first_closed, second_closed, *_), _ = scenarios.start(cluster, standbys=0, voter_count=5)
        vote_scenarios.close(cluster, first_closed, second_closed)
        new = scenarios.join(cluster, "new:7000", voter_count=5)
        until(cluster, lambda: new.address in members(cluster).voters, "it takes one of the votes")
        scenarios.hand_over(cluster, new)
        last = scenarios.join(cluster, "last:7000", voter_count=5)
        until(cluster, lambda: last.address in members(cluster).voters, "it takes the other one", REPLACE_AFTER / 5)


def test_any_zone_can_be_lost():
    with new_cluster(1, 3, OPTIONS) as cluster:
        vote_scenarios.every_zone_is_lost_in_turn(cluster)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("seed", range(4))
def test_a_member_that_flaps_at_random_causes_few_changes(seed):
    with new_cluster(seed, 3, OPTIONS) as cluster:
        vote_scenarios.a_member_flaps_at_random(cluster, random.Random(seed))


def test_a_preferred_standby_replaces_even_the_leader():
    """If a standby has a higher priority than the only voter, it becomes the only voter, although the other is the
    leader.
    """
    with new_cluster(1, 1, OPTIONS) as cluster:
        scenarios.start(cluster, standbys=0, voter_count=1, replace_after=3)
        preferred = scenarios.join(cluster, "preferred:7000", voter_count=1, priority=2)
        until(cluster, lambda: members(cluster).voters == {preferred.address}, "it is the only voter", 5)


def test_standbys_cause_no_extra_full_steps():
    """With a standby in the cluster, the leader's full steps depend on the heartbeats, not on the number of writes. (A
    learner that awaits promotion causes a full step with each acknowledgement.)
    """
    with new_cluster(1, 3, OPTIONS) as cluster:
        first, _, _ = scenarios.start(cluster)
        engine = first.node.engine
        full_steps = []
        began = cluster.loop.now
        step = engine.step
        engine.step = lambda: (full_steps.append(1), step())
        for _ in range(100):
            scenarios.write(cluster, first)
        assert len(full_steps) <= 10 + 4 * (cluster.loop.now - began) / OPTIONS.heartbeat < 100


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
def test_overlapping_outages_evict_no_live_member(seed):
    """After ten random, overlapping outages, all five nodes are members again with their original disks, at least three
    of them vote, and each can write.
    """
    rng = random.Random(seed)
    with new_cluster(seed, 3, OPTIONS) as cluster:
        scenarios.start(cluster, standbys=2)
        before = members(cluster)
        for number in range(10):
            length = rng.choice((2, REPLACE_AFTER, FORGET_AFTER)) * rng.uniform(0.6, 1.6)
            cluster.loop.after(length, scenarios.begin_outage(cluster, rng))
            for machine in cluster.machines.values():
                if machine.reachable:
                    put(machine, number, filler=machine.address)
            wait(cluster, rng.uniform(0, 20))
        wait(cluster, 1.6 * FORGET_AFTER)
        until(cluster, lambda: members(cluster).node_ids == before.node_ids, "all are members")
        assert len(members(cluster).voters) >= 3
        for machine in cluster.machines.values():
            scenarios.write(cluster, machine)


@pytest.mark.parametrize(("voters", "standbys", "warnings"), [(1, 2, 1), (2, 1, 1), (1, 1, 0), (3, 1, 0)])
def test_too_few_voters_among_enough_machines(voters, standbys, warnings, caplog):
    """With one or two voters among three machines, the leader warns once."""
    with new_cluster(1, voters, OPTIONS) as cluster, caplog.at_level("WARNING", "replidict"):
        scenarios.start(cluster, standbys, voter_count=voters)
        wait(cluster, 70)
    assert caplog.text.count("losing one voter stops all writes") == warnings
