"""Leadership moves away from a slow leader and towards high priorities, and doesn't keep moving."""

from contextlib import contextmanager
from itertools import count
from statistics import median

import pytest

from replidict.messages.peer_messages import TransferTo
from replidict.options import Options
from replidict.raft.policy.handover import REST
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.basics import leader, put, until, wait_for_leader
from tests.simulator.scenarios.members import request_change
from tools.scale import far

pytestmark = pytest.mark.slow

NUMBERS = count()
"""The simulator wants each value to be written once."""

SLOW_DISK = 300
"""A sync then takes about 300 ms."""


@contextmanager
def started(priorities=(1, 1, 1)):
    """Yield a cluster that has a leader, and its machines."""
    with new_cluster(1, len(priorities), Options()) as cluster:
        machines = list(cluster.machines.values())
        for machine, priority in zip(machines, priorities, strict=True):
            machine.leader_priority = priority
        cluster.start()
        wait_for_leader(cluster)
        yield cluster, machines


def keep_gil_busy(machine, when=lambda node: True):
    """Let a thread compute in the machine's program while `when` is true: each step waits 5 ms for the GIL."""

    def wait(node):
        node.gil.unaided_wait = 0.005 if when(node) else 0.0
        machine.lag += node.gil.unaided_wait

    machine.before_step = wait


def slow_disk(machine):
    machine.slowness = SLOW_DISK


def write_times(cluster, machine, seconds, pause=0.2):
    """Write on a machine for a while, and return how long each write took."""
    times = []
    end = cluster.loop.now + seconds
    while (began := cluster.loop.now) < end:
        write = put(machine, next(NUMBERS))
        until(cluster, lambda write=write: write.answered, "a write")
        assert write.error is None
        times.append(cluster.loop.now - began)
        cluster.loop.run_until(cluster.loop.now + pause)
    return times


def term(cluster):
    return wait_for_leader(cluster).node.engine.state.term


def others(machines, *excluded):
    return [machine for machine in machines if machine not in excluded]


@pytest.mark.parametrize(
    ("slow_down", "why"), [(keep_gil_busy, "keep the GIL for 5 ms"), (slow_disk, "its disk takes")]
)
def test_a_slow_leader_hands_over(slow_down, why, caplog):
    """Within ten seconds, a leader with a busy program or a slow disk hands over, and logs why. Writes then take at
    most twice their usual time.
    """
    with started() as (cluster, machines):
        first = wait_for_leader(cluster)
        writer = others(machines, first)[0]
        usual = median(write_times(cluster, writer, 3))
        slow_down(first)
        with caplog.at_level("WARNING", "replidict"):
            write_times(cluster, writer, 10)
        assert median(write_times(cluster, writer, 3)) <= 2 * usual
        assert leader(cluster) is not first
    assert [each for each in caplog.messages if "hands leadership over" in each and why in each]


WRITES = {"bursty": [0.01] * 5 + [4], "rare": [3.6], "steady": [0.2] * 5}
"""The pauses after the writes of one round, in seconds."""


def write_rounds(cluster, machine, writes, rounds):
    for pause in WRITES[writes] * rounds:
        put(machine, next(NUMBERS))
        cluster.pass_time(pause)


def restart(cluster, machine):
    machine.crash()
    cluster.pass_time(1)
    machine.start()


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("sync", [0.03, 0.02, 0.01, 0.005, 0.002])
@pytest.mark.parametrize("writes", WRITES)
def test_restarting_followers_moves_nothing(writes, sync):
    """Among nodes with equal disks, the leader stays while one follower after the other restarts."""
    with far(3) as cluster:
        cluster.fsync_time = sync
        first = cluster.settle()
        before = cluster.term
        write_rounds(cluster, first, "steady", 2)
        for follower in others(cluster.machines.values(), first):
            restart(cluster, follower)
            write_rounds(cluster, first, writes, 8)
        assert cluster.term == before


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("writes", WRITES)
def test_a_slow_leader_hands_over_to_a_restarted_follower(writes):
    """Followers that have restarted relieve a leader with a slow disk once they have measured their own."""
    with far(3) as cluster:
        first = cluster.settle()
        for follower in others(cluster.machines.values(), first):
            restart(cluster, follower)
            cluster.pass_time(2)
        assert cluster.leader is first
        first.slowness = 50
        write_rounds(cluster, first, writes, 9)
        assert cluster.leader not in (None, first)


def test_a_leader_that_has_just_started_hands_over_for_a_priority():
    """In an idle cluster, a restarted node that wins an election doesn't take its own disk for the fastest."""
    with far(3) as cluster:
        cluster.fsync_time = 0.01
        preferred, *followers = cluster.machines.values()
        preferred.leader_priority = 2
        assert cluster.settle() is preferred
        write_rounds(cluster, preferred, "steady", 2)
        for follower in followers:
            restart(cluster, follower)
            cluster.pass_time(2)
        links = [frozenset((preferred.address, follower.address)) for follower in followers]
        cluster.network.refuse_between(links)
        until(cluster, lambda: cluster.leader in followers, "a restarted node leads")
        cluster.network.let_through(links)
        until(cluster, lambda: cluster.leader is preferred, "it hands over")


def test_a_short_hiccup_moves_nothing():
    """A few slow commits cause no change of leader, even if no faster commits follow them."""
    with started() as (cluster, _):
        first = wait_for_leader(cluster)
        before = term(cluster)
        first.slowness = 100
        for _ in range(7):
            write_times(cluster, first, 0.001, pause=0.11)
        first.slowness = 1
        cluster.loop.run_until(cluster.loop.now + 20)
        assert term(cluster) == before


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("writers", "slowness", "stays"), [(4, 12, True), (4, 100, False), (1, 12, False)])
def test_a_commit_of_several_large_writes_may_take_longer_in_proportion(writers, slowness, stays):
    """A somewhat slower leader stays if its commits combine the large writes of several members, because any successor
    would have the same load. It hands over if it is far slower, or if each commit is a single write.
    """
    with started([1] * 5) as (cluster, machines):
        first = wait_for_leader(cluster)
        first.slowness = slowness
        for _ in range(12):
            for machine in others(machines, first)[:writers]:
                put(machine, next(NUMBERS), "x" * (2**20 // writers))
            cluster.loop.run_until(cluster.loop.now + 0.9)
        assert (leader(cluster) is first) == stays


def test_a_slow_disk_is_not_excused_by_the_large_commits_that_it_causes(caplog):
    """Under a steady load, a leader whose disk is ten times slower hands over, although its commits are also ten times
    larger.
    """
    with started() as (cluster, machines), caplog.at_level("WARNING", "replidict"):
        first = wait_for_leader(cluster)
        for machine in others(machines, first):
            machine.slowness = 20
        end = cluster.loop.now + 7
        while leader(cluster) is first and cluster.loop.now < end:
            first.next_hang = 0.2  # unlike `slowness`, this delays each commit equally
            put(first, next(NUMBERS), "x" * 200_000)
            cluster.loop.run_until(cluster.loop.now + 0.02)
        assert wait_for_leader(cluster) is not first
    assert "its disk takes" in caplog.text


@pytest.mark.exhaustive
def test_equally_slow_members_stay():
    """If the programs on all members are equally busy, leadership doesn't move in ten minutes."""
    with started() as (cluster, machines):
        before = term(cluster)
        for machine in machines:
            keep_gil_busy(machine)
        write_times(cluster, machines[0], 600, pause=2)
        assert term(cluster) == before


@pytest.mark.exhaustive
def test_a_load_that_follows_the_leader_moves_it_seldom():
    """If whichever member leads has a busy program, leadership moves only two to five times in ten minutes."""
    with started() as (cluster, machines):
        before = term(cluster)
        for machine in machines:
            keep_gil_busy(machine, lambda node: node.engine.state.is_leader)
        write_times(cluster, machines[0], 600, pause=2)
        assert 2 <= term(cluster) - before <= 5


@pytest.mark.parametrize("best", range(3))
def test_the_highest_priority_leads(best):
    """The member with the highest priority becomes the leader, takes over again after a restart, and then stays."""
    with started([5 if number == best else 1 for number in range(3)]) as (cluster, machines):
        until(cluster, lambda: leader(cluster) is machines[best], "the highest priority leads")
        machines[best].crash()
        wait_for_leader(cluster)
        machines[best].start()
        until(cluster, lambda: leader(cluster) is machines[best], "it leads again")
        before = term(cluster)
        cluster.loop.run_until(cluster.loop.now + 15)
        assert term(cluster) == before


def test_speed_beats_priority():
    """The member with the highest priority hands over while its program is busy, and leads again only
    once it is fast.
    """
    with started([5, 1, 1]) as (cluster, (preferred, *_)):
        until(cluster, lambda: leader(cluster) is preferred, "the highest priority leads")
        keep_gil_busy(preferred)
        until(cluster, lambda: leader(cluster) not in (None, preferred), "it hands over")
        before = term(cluster)
        cluster.loop.run_until(cluster.loop.now + REST + 15)
        assert term(cluster) == before
        keep_gil_busy(preferred, lambda node: False)
        until(cluster, lambda: leader(cluster) is preferred, "it leads again")


def test_priority_0_beats_speed():
    """A tie-breaker hands over even to a slow node, and doesn't get leadership back."""
    with started([0, 1, 1]) as (cluster, (tie_breaker, *rest)):
        for machine in rest:
            keep_gil_busy(machine)
        until(cluster, lambda: leader(cluster) in rest, "another node leads")
        first = wait_for_leader(cluster)
        request_change(first, TransferTo(tie_breaker.address))
        until(cluster, lambda: leader(cluster) is tie_breaker, "the tie-breaker leads")
        until(cluster, lambda: leader(cluster) in others(rest, first), "it hands over", 1.5)
        before = term(cluster)
        cluster.loop.run_until(cluster.loop.now + 15)
        assert term(cluster) == before


@pytest.mark.parametrize(
    ("voters", "broken", "leaders", "repaired"),
    [
        pytest.param("abt", "ab", "t", "ab", id="it alone reaches a voter"),
        pytest.param("abt", "ar br", "a", "ar br", id="it alone reaches a replica"),
        pytest.param("abt", "ab ar br", "t", "ab br", id="it alone reaches both"),
        pytest.param("abt", "ab tr", "a", "ab", id="it would lose a replica for the voter"),
        pytest.param("abt", "ab tb", "a", "ab tb", id="it misses the voter, too"),
        pytest.param("abcdt", "ab", "cd", "ab", id="others reach the voter, too"),
        pytest.param("abcdt", "ab cr dr", "a", "ab", id="others reach the voter, but miss a replica"),
        pytest.param("abcdt", "ac ad bc bd", "t", "ac ad bc bd", id="it alone reaches both sites"),
    ],
)
def test_a_tie_breaker_takes_over_only_if_a_voter_needs_it(voters, broken, leaders, repaired):
    """While "a" leads, links break. Leadership moves at most once, to one of `leaders`. After the repair, the
    tie-breaker "t" doesn't lead. "r" is a read replica.
    """
    with far(len(voters), readers=1) as cluster:
        machines = dict(zip(voters + "r", cluster.machines.values(), strict=True))

        def links(pairs):
            return [frozenset(machines[name].address for name in pair) for pair in pairs.split()]

        machines["a"].leader_priority = 2
        machines["t"].leader_priority = 0
        assert cluster.settle() is machines["a"]
        before = cluster.term
        cluster.network.refuse_between(links(broken))
        cluster.pass_time(12)
        assert cluster.leader in [machines[name] for name in leaders]
        assert cluster.term <= before + 1
        cluster.network.let_through(links(repaired))
        until(cluster, lambda: cluster.leader not in (None, machines["t"]), "another voter leads")


def test_a_tie_breaker_that_leads_does_not_cut_off_a_replica():
    """A tie-breaker that was made the leader keeps leading while no other voter reaches a read replica."""
    with far(3, readers=1) as cluster:
        *regular, tie_breaker, replica = cluster.machines.values()
        tie_breaker.leader_priority = 0
        first = cluster.settle()
        cluster.network.refuse_between([frozenset((each.address, replica.address)) for each in regular])
        cluster.pass_time(5)
        assert first.node.engine.transfer.begin(tie_breaker.address)
        cluster.pass_time(5)
        assert cluster.leader is tie_breaker


@pytest.mark.exhaustive
def test_a_flapping_link_seldom_moves_leadership_to_the_tie_breaker_and_back():
    """A link that fails 15 times causes few handovers, because the tie-breaker leads while the others rest."""
    with started([1, 1, 0]) as (cluster, (*regular, _)):
        before = term(cluster)
        link = [frozenset(machine.address for machine in regular)]
        for change in [cluster.network.refuse_between, cluster.network.let_through] * 15:
            change(link)
            cluster.loop.run_until(cluster.loop.now + 6)
        assert 2 <= term(cluster) - before <= 8
        until(cluster, lambda: leader(cluster) in regular, "the tie-breaker hands over", 4 * REST)


def test_a_node_rests_after_a_requested_transfer():
    """After a requested transfer, the member with the highest priority doesn't get leadership back for `REST` seconds,
    and for twice as long after a second request.
    """
    with started([5, 1, 1]) as (cluster, (preferred, *_)):
        for rest in (REST, 2 * REST):
            until(cluster, lambda: leader(cluster) is preferred, "the highest priority leads")
            wait_for_leader(cluster)
            request_change(preferred, TransferTo())
            until(cluster, lambda: leader(cluster) not in (None, preferred), "another node leads")
            before = term(cluster)
            cluster.loop.run_until(cluster.loop.now + rest - 1)
            assert term(cluster) == before and leader(cluster) is not preferred
        until(cluster, lambda: leader(cluster) is preferred, "it leads again")


@pytest.mark.exhaustive
def test_a_preferred_node_that_pauses_again_and_again_seldom_leads():
    """A preferred member that pauses every ten seconds takes over again after its first pause, but leads in only three
    or four of 30 rounds. Each of its pauses as the leader costs an election.
    """
    with started([5, 1, 1]) as (cluster, (preferred, *_)):
        until(cluster, lambda: leader(cluster) is preferred, "the highest priority leads")
        led = []
        for _ in range(30):
            led.append(leader(cluster) is preferred)
            preferred.pause()
            cluster.loop.run_until(cluster.loop.now + 3)
            preferred.resume()
            cluster.loop.run_until(cluster.loop.now + 7)
        assert led[1] and 3 <= sum(led) <= 4


def test_a_node_that_lost_leadership_twice_still_relieves_a_tie_breaker():
    """A member that has repeatedly lost leadership by pausing still takes over from a tie-breaker
    (priority 0) at once.
    """
    with started([5, 0, 0]) as (cluster, (preferred, *_)):
        for _ in range(3):
            until(cluster, lambda: leader(cluster) is preferred, "the tie-breaker hands over", 3)
            preferred.pause()
            cluster.loop.run_until(cluster.loop.now + 3)
            preferred.resume()
            cluster.loop.run_until(cluster.loop.now + 0.1)
        until(cluster, lambda: leader(cluster) is preferred, "the tie-breaker hands over", 3)


def closing(cluster, machine, third):
    machine.node.engine.handover.decline()


def cut_off_from_the_third(cluster, machine, third):
    cluster.network.refuse_between([frozenset((machine.address, third.address))])


def paused(cluster, machine, third):
    machine.pause()


@pytest.mark.parametrize("spoil", [closing, cut_off_from_the_third, paused])
def test_an_unfit_node_is_never_chosen(spoil):
    """A slow leader stays if the only node that could take over is closing, paused, or can't reach all members."""
    with started([1, 1, 0]) as (cluster, machines):
        until(cluster, lambda: leader(cluster) in machines[:2], "no tie-breaker leads")
        first = wait_for_leader(cluster)
        before = term(cluster)
        spoil(cluster, *others(machines, first))
        keep_gil_busy(first)
        assert max(write_times(cluster, first, 15)) < 0.2, "no attempt holds up writes"
        assert leader(cluster) is first and first.node.engine.state.term == before
