"""Every member says how many more voters can be lost."""

from itertools import combinations, permutations

import pytest

from replidict.options import Options
from replidict.raft.failure_tolerance import tolerated
from replidict.raft.follower import Follower
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.autopilot import start
from tests.simulator.scenarios.basics import leader, put, until, wait_for_leader

pytestmark = pytest.mark.slow


@pytest.fixture
def five():
    """A healthy cluster of five, its leader and its followers."""
    with new_cluster(1, 5, Options()) as cluster:
        cluster.start()
        first = wait_for_leader(cluster)
        wait_for_tolerance(cluster, 2)
        yield cluster, first, [machine for machine in cluster.machines.values() if machine is not first]


def wait_for_tolerance(cluster, count):
    """Wait until all running members report this `failure_tolerance`."""

    def reported():
        running = [each for each in cluster.machines.values() if each.node is not None and not each.paused]
        return {each.node.status().failure_tolerance for each in running}

    until(cluster, lambda: reported() == {count}, f"all report {count}", 3)


def test_the_tolerance_falls_and_rises_with_the_running_voters(five):
    """In a cluster of five, `failure_tolerance` falls by one for a paused voter and by one for a crashed voter. It is 2
    again when both are back.
    """
    cluster, first, (paused, *_) = five
    paused.pause()
    wait_for_tolerance(cluster, 1)
    first.crash()
    until(cluster, lambda: leader(cluster) is not None, "another leader")
    cluster.loop.run_until(cluster.loop.now + 1)
    wait_for_tolerance(cluster, 0)
    paused.resume()
    first.start()
    wait_for_tolerance(cluster, 2)


def test_a_voter_that_answers_but_stays_behind_does_not_count(five, monkeypatch):
    """A voter that is connected and answers, but doesn't catch up, lowers the `failure_tolerance` that all members
    report.
    """
    cluster, first, (behind, *_) = five
    follower = behind.node.engine.follower
    reached = behind.node.engine.log.last_index
    with monkeypatch.context() as patch:
        # The follower acknowledges no entry beyond those that it has now.
        patch.setattr(follower, "_match", lambda message: min(Follower._match(follower, message), reached))
        put(first, 1)
        wait_for_tolerance(cluster, 1)
    wait_for_tolerance(cluster, 2)


def test_a_voter_that_is_closing_does_not_count():
    """A voter that is preparing to stop no longer counts towards `failure_tolerance`, although it still runs, as a
    container's first process does after SIGTERM. It counts again after a restart.
    """
    with new_cluster(1, 3, Options()) as cluster:
        _, (closing, _), _ = start(cluster, standbys=0)
        wait_for_tolerance(cluster, 1)
        closing.node.call(closing.node.engine.autopilot.prepare_to_stop)
        wait_for_tolerance(cluster, 0)
        closing.crash()
        closing.start()
        wait_for_tolerance(cluster, 1)


def test_a_member_that_is_cut_off_reports_none(five):
    """A member that hears from nobody reports a `failure_tolerance` of 0, and the leader reports one voter less."""
    cluster, first, (alone, *others) = five
    cluster.network.block([(other.address, alone.address) for other in (first, *others)])
    until(cluster, lambda: [each.node.status().failure_tolerance for each in (alone, first)] == [0, 1], "both know")


def subsets(items):
    return [frozenset(subset) for size in range(len(items) + 1) for subset in combinations(items, size)]


def always_elects(running, down, majority):
    """Whether some voter gets a majority, however the logs are ordered. A voter gets the votes of those that it reaches
    and whose logs are no longer than its own. Equal logs would only add votes."""
    return all(
        any(len(set(order[: rank + 1]) - down[voter]) >= majority for rank, voter in enumerate(order))
        for order in permutations(running)
    )


@pytest.mark.parametrize("size", range(1, 6))
def test_the_tolerance_is_never_too_high(size):
    """For all links, losses and orders of logs, the voters that are left after the tolerated losses can elect a leader.
    If all links are up, one more loss would be too many. A healthy member without a vote doesn't count."""
    voters = frozenset("abcde"[:size])
    links = [frozenset(pair) for pair in combinations(voters, 2)]
    for cut in subsets(links):
        down = {one: {other for other in voters if {one, other} in cut} for one in voters}
        leaderless = [running for running in subsets(voters) if not always_elects(running, down, size // 2 + 1)]
        for healthy in subsets(voters):
            fatal_losses = min(len(healthy - running) for running in leaderless if running <= healthy)
            exact = max(fatal_losses - 1, 0)
            reported = tolerated(voters, {*healthy, "standby"}, down)
            assert reported <= exact, (cut, healthy)
            assert cut or reported == exact


def test_one_badly_linked_voter_costs_one_failure():
    """If one of five voters reaches only the leader, a rolling restart that waits for a tolerance of 1 can go on."""
    down = {"b": "e", "c": "e", "d": "e", "e": "bcd"}
    assert tolerated(frozenset("abcde"), set("abcde"), down) == 1
