"""Every member says how many more voters can be lost."""

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replidict.options import Options
from replidict.raft.failure_tolerance import tolerated
from replidict.raft.follower import Follower
from tests.simulator.autopilot_scenarios import start
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios import leader, put, until, wait_for_leader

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


@given(st.data(), st.sets(st.sampled_from("abcdef"), min_size=1))
def test_the_tolerance_is_never_too_high(data, voters):
    """After losing any `tolerated` number of voters, one of the rest still reaches a majority. If all links are up, the
    number is exact: one more loss would be too many.
    """
    healthy = data.draw(st.sets(st.sampled_from("abcdefg")))
    # The pairs that can't reach each other.
    cut = data.draw(st.sets(st.frozensets(st.sampled_from("abcdef"), min_size=2, max_size=2), max_size=4))
    down = {one: [other for other in voters if {one, other} in cut] for one in voters}
    count = tolerated(frozenset(voters), healthy, down)
    up = voters & healthy

    def survives(losses):
        """Whether, after any `losses` healthy voters are lost, one of the rest reaches a majority."""
        rests = [up.difference(lost) for lost in combinations(up, losses)]
        return all(any(2 * len(rest.difference(down[one])) > len(voters) for one in rest) for rest in rests)

    assert count == 0 or survives(count)
    assert cut or not up or not survives(count + 1)
