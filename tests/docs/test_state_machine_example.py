"""Runs `examples/state_machine.py` with a class that records its commands, so that a lost or repeated one shows."""

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from examples.state_machine import Replica, Tickets
from replidict import OutcomeUnknown, ReplicatedDict
from replidict.testing import Cluster, fail_next


@pytest.fixture
def single(tmp_path):
    with ReplicatedDict(tmp_path / "data", timeout=60) as d:
        yield d


def test_each_command_is_applied_once_although_the_leader_is_killed():
    """Two nodes sell tickets while the leader is killed. Each buyer gets one ticket, and all replicas record the same
    order, including the restarted one.
    """
    with Cluster(timeout=60) as cluster, ThreadPoolExecutor(2) as threads:
        replicas = [Replica(d, f"node {i}", Tickets(), max_log=5) for i, d in enumerate(cluster)]
        leader = cluster.leader()
        tickets = {"first": replicas.pop(leader).execute("first")}
        sales = {f"buyer {n}": threads.submit(replicas[n % 2].execute, f"buyer {n}") for n in range(60)}
        sales["buyer 5"].result()
        cluster.kill(leader)
        tickets |= {buyer: sale.result() for buyer, sale in sales.items()}
        tickets["last"] = replicas[0].execute("last")
        cluster.restart(leader)
        replicas.append(Replica(cluster[leader], f"node {leader}", Tickets()))
        assert sorted(tickets.values()) == list(range(1, 63))
        assert [replica.read() for replica in replicas] == [sorted(tickets, key=tickets.get)] * 3


def test_the_log_stays_short(single):
    """The log never has more than `max_log` commands, and a new replica gets the deleted ones from the snapshot."""
    replica = Replica(single, "old", Tickets(), max_log=3)
    for number in range(10):
        replica.execute(number)
        assert len(single.stream("machine/log/")) <= 3
    assert Replica(single, "new", Tickets()).read() == list(range(10))


def test_a_snapshot_may_be_as_large_as_a_value(single):
    """A state of 3 MB is stored, although a transaction of several writes could not hold it."""
    replica = Replica(single, "old", Tickets(), max_log=1)
    buyers = [letter * 1_000_000 for letter in "abc"] + ["d"]
    for buyer in buyers:
        replica.execute(buyer)
    assert Replica(single, "new", Tickets()).read() == buyers


def test_a_caller_gets_its_result_even_if_its_command_is_compacted_first(single, monkeypatch):
    """`execute` returns its command's result even if another replica compacts the log before the command is applied
    here.
    """
    slow = Replica(single, "slow", Tickets())
    fast = Replica(single, "fast", Tickets(), max_log=1)
    catch_up = slow._catch_up

    def overtaken():
        fast.execute("bob")
        fast.execute("eve")
        catch_up()

    monkeypatch.setattr(slow, "_catch_up", overtaken)
    assert slow.execute("ann") == 1


def test_an_older_snapshot_never_replaces_a_newer_one(single):
    """If a lagging replica compacts, it doesn't overwrite a newer snapshot, whose commands are already gone from the
    log.
    """
    slow = Replica(single, "slow", Tickets())
    fast = Replica(single, "fast", Tickets(), max_log=1)
    slow.execute("ann")
    fast.execute("bob")
    fast.execute("eve")
    slow._compact()
    assert slow.read() == ["ann", "bob", "eve"]


def test_a_command_with_an_unknown_outcome_does_not_confuse_the_next(single):
    """After a command has raised `OutcomeUnknown` but was applied, the next command returns its own result."""
    replica = Replica(single, "only", Tickets())
    replica.execute("ann")
    fail_next(single, OutcomeUnknown, applied=True)
    with pytest.raises(OutcomeUnknown):
        replica.execute("bob")
    assert replica.execute("eve") == 3


class OneTicketEach(Tickets):
    def apply(self, buyer):
        if buyer in self:
            raise ValueError("has a ticket")
        return super().apply(buyer)


@pytest.mark.parametrize("max_log", [1, 1000])
def test_a_command_that_raises_fails_only_for_its_caller(single, max_log):
    """If applying a command raises an error, only its caller gets that. Later commands are applied, and a new replica
    gets past the failed one, whether it is in the log or in the snapshot.
    """
    replica = Replica(single, "old", OneTicketEach(), max_log)
    replica.execute("ann")
    with pytest.raises(RuntimeError, match=r"applying 'ann' raised ValueError.*has a ticket"):
        replica.execute("ann")
    assert replica.execute("bob") == 2
    assert Replica(single, "new", OneTicketEach()).read() == ["ann", "bob"]


def test_a_replica_that_runs_out_of_memory_does_not_skip_the_command(single):
    """If applying a command raises `MemoryError`, the replica applies it again later. The other replicas have applied
    it, so skipping it would make this one differ.
    """
    replica = Replica(single, "only", Tickets())
    with patch.object(Tickets, "apply", side_effect=MemoryError), pytest.raises(MemoryError):
        replica.execute("ann")
    assert replica.read() == ["ann"]


def test_a_restore_that_has_failed_is_tried_again(single):
    """If loading the snapshot fails, the next read loads it again, instead of going on without its commands."""
    old = Replica(single, "old", Tickets(), max_log=1)
    old.execute("ann")
    old.execute("bob")
    new = Replica(single, "new", Tickets())
    with patch.object(Tickets, "restore", side_effect=OSError), pytest.raises(OSError):
        new.read()
    assert new.read() == ["ann", "bob"]
