"""Programs that offer more writes than the cluster can take. The capacity is that of the members' lines."""

from collections import Counter
from contextlib import contextmanager
from itertools import count, permutations

import pytest

from replidict.errors import NotCommitted, OutcomeUnknown
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.calls import given_up
from replidict.local_copy.locks import HELD, LockSpec
from replidict.local_copy.proposals import Write
from replidict.options import Options
from tests.simulator.connected import connected, hold_lock, wait
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.connected import start_with_listeners

pytestmark = pytest.mark.slow

CAPACITY = 100
SIZE = 2000
TIMEOUT = 5.0
NUMBERS = count()


@contextmanager
def limited():
    """Yield a cluster that can take `CAPACITY` writes per second, its listeners, and its leader."""
    with new_cluster(1, 3, Options()) as cluster:
        listeners, leader, _ = start_with_listeners(cluster)
        cluster.network.bandwidth |= dict.fromkeys(permutations(cluster.machines, 2), CAPACITY * SIZE)
        yield cluster, listeners, leader


def offer(cluster, copy, outcomes, timeout=TIMEOUT):
    """Write as a caller does, and add the error, or None, to `outcomes`."""

    def answered():
        if not write.abandoned:
            timer.cancel()
            outcomes.append(write.error)

    write = Write(cmd.Put(encode_key("key"), encode(f"{next(NUMBERS)}|".ljust(SIZE))), SIZE, answered, None, timeout)
    timer = cluster.loop.after(timeout, lambda: outcomes.append(given_up(copy, write, timeout)))
    copy.proposals.submit(write)


def burst(cluster, copy, writes):
    """Make the writes at once, and return the list that gets their outcomes."""
    outcomes = []
    for _ in range(writes):
        offer(cluster, copy, outcomes)
    return outcomes


def flood(cluster, copies, factor, seconds, outcomes):
    """Offer `factor` times the cluster's capacity for `seconds`, spread over these copies."""
    for _ in range(10 * seconds):
        for number in range(factor * CAPACITY // 10):
            offer(cluster, copies[number % len(copies)], outcomes)
        wait(cluster, 0.1)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("factor", "programs"), [(2, 0), (10, 0), (2, 8), (10, 8)])
def test_a_flood_is_confirmed_at_the_capacity(factor, programs):
    """Under a flood of writes, the cluster keeps confirming at least 80 % of its capacity, and the rest fail as
    overloaded. Locks, the leader and a quiet program are unaffected, and the backlog is gone within the timeout. With
    `programs=0`, the flood comes from the leader's own process.
    """
    with limited() as (cluster, listeners, leader):
        quiet, *others = (connected(listeners, leader.address, f"client {n}", copy=()) for n in range(programs + 1))
        copies = [each.copy for each in others] or [leader.node]
        locks = [hold_lock(cluster, each) for each in (quiet, *others)]
        term = leader.node.status().term
        outcomes = []
        quiet_outcomes = []
        confirmed = []
        # Flood for six times two seconds. An outcome of None is a success.
        for _ in range(6):
            offer(cluster, quiet.copy, quiet_outcomes)
            flood(cluster, copies, factor, 2, outcomes)
            confirmed.append(outcomes.count(None))
        assert confirmed[-1] - confirmed[2] > 0.8 * CAPACITY * 6, "after the first timeouts"
        assert copies[0].status().queued_writes > 0

        # After the flood, even a write with a short timeout succeeds.
        wait(cluster, TIMEOUT)
        offer(cluster, copies[0], quiet_outcomes, timeout=0.1)
        wait(cluster, 0.1)
        kinds = Counter(map(type, outcomes))
        assert kinds[OutcomeUnknown] < 0.01 * kinds[type(None)]
        # Besides the confirmed writes, only those with an unknown outcome may have been applied.
        assert 0 <= leader.node.revision - len(quiet_outcomes) - kinds[type(None)] <= kinds[OutcomeUnknown]
        assert kinds[NotCommitted] and all("overloaded" in str(error) for error in outcomes if error)
        assert quiet_outcomes == [None] * 7
        assert all(lock.state is HELD for lock in locks) and leader.node.status().term == term


def test_a_lock_is_kept_although_its_request_has_waited_longer_than_its_ttl():
    """Under a flood, a lock is granted and kept although its request was queued for longer than its TTL. The lease
    counts from when the request is sent, and renewals overtake the queue.
    """
    with limited() as (cluster, _, leader):
        flood(cluster, [leader.node], 3, 4, [])
        request = leader.node.locks.request(spec := LockSpec("lock", 2.0, False, 0, ""), lambda: None)
        leader.node.locks.ask(request, spec, True)
        flood(cluster, [leader.node], 3, 7, [])
        assert request.state is HELD


FINISH = cmd.FinishJob(encode_key("job"), 1)


def test_the_end_of_a_job_is_not_shed():
    """Under a flood, writes that end a job are all applied, although their timeout is too short for the queue ahead of
    them, and even if the caller gives up.
    """
    endings = [FINISH, cmd.GiveBackJob(1, 0), cmd.EndAttempt(1, 0, "why", True, True), cmd.Transact([], [FINISH])]
    with limited() as (cluster, _, leader):
        flood(cluster, [leader.node], 3, 4, [])  # three times the capacity, for four seconds
        # These writes have a timeout of one second.
        writes = [Write(operation, 64, lambda: None, None, 1.0) for operation in endings]
        for write in writes:
            leader.node.proposals.submit(write)
        flood(cluster, [leader.node], 3, 1, [])
        assert not writes[0].sent and isinstance(given_up(leader.node, writes[0], 1.0), OutcomeUnknown)
        flood(cluster, [leader.node], 3, 5, [])
        assert all(write.answered and write.error is None for write in writes)


def test_a_stall_is_no_overload():
    """Writes that have queued up while the followers were paused are all sent, although little time is left."""
    with new_cluster(1, 3, Options(election_timeout=5)) as cluster:
        _, leader, _ = start_with_listeners(cluster)
        followers = [each for each in cluster.machines.values() if each is not leader]
        outcomes = []
        flood(cluster, [leader.node], 1, 1, outcomes)  # exactly the capacity, for one second

        # The followers pause for 4.6 seconds, which is nearly the writes' timeout.
        for each in followers:
            each.pause()
        first = burst(cluster, leader.node, 200)
        wait(cluster, 0.6)
        flood(cluster, [leader.node], 1, 4, outcomes)
        for each in followers:
            each.resume()
        wait(cluster, TIMEOUT)
        assert first + outcomes == [None] * (200 + 5 * CAPACITY)  # None is a success


def test_a_distant_cluster_gets_large_batches():
    """A round trip of 0.4 seconds is not mistaken for congestion: all of 300 writes per second are confirmed."""
    with new_cluster(1, 3, Options()) as cluster:
        listeners, leader, _ = start_with_listeners(cluster)
        program = connected(listeners, leader.address, copy=())
        outcomes = []
        cluster.network.slow[program.name, leader.address] = 0.4
        # Offer three times `CAPACITY` for five seconds. An outcome of None is a success.
        flood(cluster, [program.copy], 3, 5, outcomes)
        wait(cluster, TIMEOUT)
        assert outcomes == [None] * 15 * CAPACITY


@pytest.mark.parametrize(("round_trip", "writes"), [(0.7, 500), (1.2, 50)])
def test_the_first_burst_to_a_distant_cluster_is_confirmed(round_trip, writes):
    """A program's first burst of writes to a distant cluster is confirmed completely, because its batches grow within
    the few round trips that the timeout allows.
    """
    with new_cluster(1, 3, Options()) as cluster:
        listeners, leader, _ = start_with_listeners(cluster)
        program = connected(listeners, leader.address, copy=())
        cluster.network.slow[program.name, leader.address] = round_trip
        outcomes = burst(cluster, program.copy, writes)
        wait(cluster, TIMEOUT)
        assert outcomes == [None] * writes


@pytest.mark.parametrize("writes", [450, 1000])
def test_a_burst_may_use_nearly_all_of_its_timeout(writes):
    """Of a single burst, at least 450 writes are confirmed, out of the 500 that fit into the timeout. Any others are
    refused before they are sent, so no outcome is unknown.
    """
    with limited() as (cluster, _, leader):
        outcomes = burst(cluster, leader.node, writes)
        wait(cluster, TIMEOUT + 1)
        assert outcomes.count(None) >= 450 and OutcomeUnknown not in map(type, outcomes)


@pytest.mark.parametrize("round_trip", [0.9, 1.3])
def test_a_cluster_that_becomes_slow_keeps_its_throughput(round_trip):
    """If the round trip suddenly grows to about a second, batches grow again, and all of 50 writes per second are
    confirmed.
    """
    with new_cluster(1, 3, Options()) as cluster:
        listeners, leader, _ = start_with_listeners(cluster)
        program = connected(listeners, leader.address, copy=())
        outcomes = []
        flood(cluster, [program.copy], 3, 1, [])
        cluster.network.slow[program.name, leader.address] = round_trip
        for _ in range(750):
            offer(cluster, program.copy, outcomes, timeout=10)
            wait(cluster, 0.02)
        wait(cluster, 10)
        assert outcomes == [None] * 750
