"""Scenarios in which quotas evict keys (see `scenarios`)."""

from contextlib import ExitStack
from random import Random
from unittest import mock

from replidict.fsm import commands as cmd
from replidict.fsm.size import eviction
from replidict.local_copy import proposals
from replidict.local_copy.proposals import Write
from replidict.node.feature_level import FeatureLevel
from replidict.storage.state import state_table
from replidict.testing.simulator.loop import Violation
from replidict.version import THIS, Release
from tests.simulator import limits
from tests.simulator.checked_cluster import Cluster
from tests.simulator.scenarios.basics import put, until, wait_for_leader


def _set_quota(cluster: Cluster, prefix: str, max_bytes: int) -> None:
    write = Write(cmd.SetQuota(prefix, max_bytes, True), 100, lambda: None)
    wait_for_leader(cluster).node.proposals.submit(write)
    until(cluster, lambda: write.result is not None, "the quota is set")


def _churn(cluster: Cluster, random: Random, count: int, first_id: int = 0) -> None:
    """Write new and existing keys, so that the order of writing differs from that of insertion."""
    first = wait_for_leader(cluster)
    for number in range(count):
        value = "x" * random.randrange(300)
        put(first, number, value, f"{random.choice(['c/', 'c/in/'])}{first_id + random.randrange(20)}")
        cluster.loop.run_until(cluster.loop.now + 0.02)


def _compare(cluster: Cluster) -> None:
    def states():
        return [machine.node.machine for machine in cluster.machines.values()]

    wait_for_leader(cluster)
    until(cluster, lambda: len({state.applied_index for state in states()}) == 1, "all have applied the same entries")
    if len({tuple(state.items) for state in states()}) > 1:
        raise Violation("same state", "the members have evicted different keys")


def a_member_restarts_while_keys_are_evicted(cluster: Cluster, *, needs_snapshot: bool = False) -> None:
    """A member that has loaded its state evicts the same keys as those that kept running."""
    with limits.patched_limits([(state_table, "GATHER_ENTRIES", 2)]):
        cluster.start()
        random = Random(1)
        first = wait_for_leader(cluster)
        follower = next(machine for machine in cluster.machines.values() if machine is not first)
        if needs_snapshot:
            first.node.store.log_retain = 3
            follower.crash()
        _set_quota(cluster, "c/", 6000)
        _set_quota(cluster, "c/in/", 4000)
        _churn(cluster, random, 100)
        if not needs_snapshot:
            follower.crash()
        follower.start()
        if needs_snapshot != (first.node.engine.log.term_at(follower.node.engine.log.last_index) is None):
            raise Violation("scenario", "the follower doesn't catch up in the intended way")
        for _ in range(10):
            _churn(cluster, random, 4)
            _compare(cluster)


def a_member_gets_a_snapshot_while_keys_are_evicted(cluster: Cluster) -> None:
    """A member that learns of the quotas from a snapshot evicts the same keys as the others."""
    a_member_restarts_while_keys_are_evicted(cluster, needs_snapshot=True)


def all_members_restart_while_a_quota_is_draining(cluster: Cluster) -> None:
    """The next leader evicts the remaining keys, although nobody writes."""
    with limits.patched_limits([(state_table, "GATHER_ENTRIES", 2), (eviction, "PER_ENTRY_MAX", 1)]):
        cluster.start()
        _churn(cluster, Random(1), 100)
        state = wait_for_leader(cluster).node.machine
        _set_quota(cluster, "c/", 1)
        until(cluster, lambda: len(state.items) < 15, "most keys are evicted")
        for machine in cluster.machines.values():
            machine.crash()
        cluster.start()
        state = wait_for_leader(cluster).node.machine
        until(cluster, lambda: not state.items, "all keys are evicted")
        _compare(cluster)


def the_level_rises_while_keys_are_evicted(cluster: Cluster) -> None:
    """Keys with long ids, which level 6 kept, are then evicted by all members, whether or not they restart."""
    with limits.patched_limits([(state_table, "GATHER_ENTRIES", 2)]), ExitStack() as at_level_6:
        random = Random(1)
        last = next(iter(cluster.machines.values()))
        # Write a log as an old release did, at level 6.
        at_level_6.enter_context(mock.patch.object(FeatureLevel, "_highest_possible", return_value=6))
        at_level_6.enter_context(mock.patch.object(proposals, "OLDEST", Release(6, "0.6.0")))
        cluster.start()
        _set_quota(cluster, "c/", 6000)
        _churn(cluster, random, 5, first_id=1230456789012345678)
        with_ids = set(wait_for_leader(cluster).node.machine.items)
        _churn(cluster, random, 30)
        if not with_ids or not with_ids <= last.node.machine.items.keys():
            raise Violation("scenario", "level 6 has not kept the keys with long ids")
        last.crash()
        at_level_6.close()
        last.start()
        until(cluster, lambda: last.node.machine.level == THIS.level, "the level has risen")
        for number in range(10):  # so that its state table has the new level
            put(wait_for_leader(cluster), number, "filler", "other")
            cluster.loop.run_until(cluster.loop.now + 0.1)
        last.crash()
        last.start()
        _churn(cluster, random, 30)
        _compare(cluster)
        if with_ids & last.node.machine.items.keys():
            raise Violation("scenario", "the keys with long ids are still there")
