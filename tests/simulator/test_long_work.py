"""An entry that takes seconds to apply and to store causes no election, and delays other writes only once."""

from contextvars import copy_context
from functools import partial

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.proposals import Write
from replidict.options import Options
from replidict.runtime import long_work
from tests.simulator.run_under_faults import new_cluster, simulate
from tests.simulator.scenarios.basics import until, wait_for_leader

pytestmark = pytest.mark.slow

KEYS = 100
PIECE = 5
SECONDS_PER_PIECE = 0.05


def write(cluster, machine, operation):
    machine.node.proposals.submit(pending := Write(operation, 100, lambda: None))
    until(cluster, lambda: pending.answered, "a write", 60)


def elections_during_a_slow_clear(monkeypatch, shows_life):
    def after_piece(machine):
        machine.lag += SECONDS_PER_PIECE
        if shows_life:
            machine.node.keep_alive()

    with new_cluster(1, 3, Options()) as cluster:
        cluster.start()
        first = wait_for_leader(cluster)
        write(cluster, first, cmd.Update([(encode_key(f"key/{n}"), encode(f"value {n}")) for n in range(KEYS)]))
        term = first.node.engine.state.term
        began = cluster.loop.now
        monkeypatch.setattr(long_work, "BATCH_SIZE", PIECE)
        for machine in cluster.machines.values():
            machine.before_step = lambda node, m=machine: long_work.on_long_work.set(partial(after_piece, m))
        write(cluster, first, cmd.DeletePrefix("key/"))
        write(cluster, first, cmd.Put(encode_key("after"), encode("value")))
        assert cluster.loop.now - began > 4 * cluster.options.election_timeout
        cluster.loop.run_until(cluster.loop.now + 20)
        return wait_for_leader(cluster).node.engine.state.term - term


@pytest.mark.parametrize("shows_life", [True, False])
def test_busy_members_keep_their_leader(monkeypatch, shows_life):
    """Applying one entry takes several election timeouts on each member. There is no election if the nodes call
    `keep_alive` meanwhile, and there is one if they don't.
    """
    elections = copy_context().run(elections_during_a_slow_clear, monkeypatch, shows_life)
    assert (elections == 0) == shows_life


def test_all_members_apply_a_long_entry_at_the_same_time():
    """The followers begin a long entry right after the leader has begun it, and not when the leader is done."""
    began = {}

    def take_long_once(machine, index):
        if machine not in began:
            began[machine] = machine.time
            for _ in range(100):
                machine.node.keep_alive()
                machine.lag += SECONDS_PER_PIECE

    with new_cluster(1, 3, Options()) as cluster:
        cluster.start()
        first = wait_for_leader(cluster)
        cluster.loop.run_until(cluster.loop.now + 2)
        cluster.checker.before_apply = take_long_once
        write(cluster, first, cmd.Put(encode_key("key"), encode("value")))
        until(cluster, lambda: len(began) == 3, "all have begun", 60)
        assert max(began.values()) - began[first] < 2 * cluster.options.heartbeat


def test_long_entries_break_no_guarantee():
    """All invariants hold under faults, even if a leader announces a commit and crashes before it has applied it."""
    for seed in range(20):
        result = simulate(seed, nodes=3, busy=True, seconds=20)
        assert result.violation is None
        if result.faults["crash in a long entry"]:
            return
    pytest.fail("no leader has crashed in a long entry")


def test_short_work_does_not_delay_a_failover():
    """If the leader is cut off, it steps down and is replaced within seconds, even if every step calls `keep_alive`."""
    with new_cluster(1, 3, Options()) as cluster:
        cluster.start()
        first = wait_for_leader(cluster)
        others = [machine for machine in cluster.machines.values() if machine is not first]
        for machine in cluster.machines.values():
            machine.before_step = lambda node: node.keep_alive()
        cluster.network.filter = lambda sender, receiver, _: first.address not in (sender, receiver)
        until(cluster, lambda: not first.node.engine.state.is_leader, "the leader steps down", 3)
        until(cluster, lambda: any(each.node.engine.state.is_leader for each in others), "another one leads", 3)
