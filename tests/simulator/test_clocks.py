"""A simulated clock never goes back, and a program sees nothing before its time, even if a disk hangs."""

import asyncio
from collections import Counter
from itertools import count

import pytest

from replidict.options import Options
from replidict.testing import simulate
from replidict.testing.simulator.programs import Program
from replidict.testing.simulator.simulate import DRIFT
from tests.simulator.machines import Machine
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.basics import put, until, wait_for_leader

HANG = 4.0


@pytest.fixture
def hanging():
    """A lone voter whose disk has just begun to hang."""
    with new_cluster(1, 1, Options()) as cluster:
        cluster.start()
        machine = wait_for_leader(cluster)
        machine.next_hang = HANG
        put(machine, 1)
        until(cluster, lambda: not machine.next_hang, "the disk hangs")
        yield machine


@pytest.mark.parametrize("silently", [False, True])
def test_a_node_that_is_restarted_during_a_hang_waits_for_its_end(hanging, silently):
    """A node that is restarted while its disk hangs takes its first step only after the hang. The simulated disk
    already has what the node wrote later, such as the expiry of a key.
    """
    cluster = hanging.cluster
    end = cluster.loop.now + HANG
    hanging.crash(silently=silently)
    hanging.start()
    steps = []
    hanging.before_step = lambda node: steps.append(cluster.loop.now)
    until(cluster, lambda: bool(steps), "it takes a step")
    assert steps[0] >= end


def test_a_change_of_the_rate_during_a_hang_does_not_move_the_clock(hanging):
    end = hanging.cluster.loop.now + HANG
    shown = hanging.clock()
    hanging.set_rate(0.5)
    assert hanging.clock() == shown
    assert hanging.true_time(shown) >= end


def test_a_program_sees_a_write_only_after_the_hang():
    """While a commit hangs on the disk, the write is neither answered nor visible to a plain read."""
    seen_after = []

    async def program(d, node, random):
        now = asyncio.get_running_loop().time
        await d.set("before", "value")
        machine.next_hang = HANG
        began = now()
        write = asyncio.create_task(d.set("key", "another value"))
        while not write.done() and "key" not in d:
            await asyncio.sleep(0.1)
        seen_after.append(now() - began)

    with new_cluster(1, 1, Options()) as cluster:
        (machine,) = cluster.machines.values()
        Program(program, machine, 0, cluster.seed)
        cluster.start()
        until(cluster, lambda: bool(seen_after), "the program sees its write")
    assert seen_after[0] >= HANG


@pytest.mark.slow
def test_no_clock_goes_back_and_no_key_expires_early(monkeypatch):
    """While disks hang, machines crash and clock rates change, no reading of a machine's clock is lower than the
    previous one, and no key expires before its TTL, apart from clock drift.
    """
    ttl = 1.0
    keys = count()
    latest = {}
    steps_back = []
    lifetimes = []
    read = Machine.clock

    def clock(machine):
        shown = read(machine)
        boot = machine, machine.boot_id
        if shown < latest.get(boot, shown):
            steps_back.append(latest[boot] - shown)
        latest[boot] = shown
        return shown

    async def program(d, node, random):
        now = asyncio.get_running_loop().time
        while True:
            key = next(keys)
            began = now()
            await d.set(key, "mortal", ttl=ttl)
            while key in d:
                await d.increment("commits")
                await asyncio.sleep(0.1)
            lifetimes.append(now() - began)

    monkeypatch.setattr(Machine, "clock", clock)
    faults = Counter()
    for seed in (3, 8, 10):
        faults += simulate(program, seed=seed, nodes=1, seconds=20, faults=["slow disk", "crash", "clock"]).faults
    assert {"disk hangs", "crash of all", "power loss", "clock rate"} <= faults.keys(), "choose other seeds"
    assert not steps_back
    assert min(lifetimes) >= ttl / (1 + DRIFT)
