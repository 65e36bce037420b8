"""`replidict.testing.simulate` finds the errors of a program, passes correct programs, and can replay a run."""

import asyncio
import os
import random
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from replidict import Archive, NotCommitted, OutcomeUnknown, ReplicatedDict, ReplidictError
from replidict.testing import FAULTS, SimulationFailed, simulate
from tests.testing.simulated_programs import RIGHT, Counting, LockOfAdd, count, in_one_command, read_and_write

SEEDS = range(20)
"""Each faulty program fails with at least one of these."""

A_FEW = range(3)
"""The seeds for correct programs."""


def first_failure(run: Callable[[int], object]) -> SimulationFailed:
    for seed in SEEDS:
        try:
            run(seed)
        except SimulationFailed as failure:
            return failure
    raise AssertionError("nothing was found")


async def fails(error: Exception) -> None:
    raise error


@pytest.mark.slow
def test_a_lost_update_is_found_and_replayed() -> None:
    """`simulate` finds the lost update in a program that reads a counter and then writes it. The same seed reproduces
    the failure with the same trace."""
    failure = first_failure(lambda seed: count(seed, read_and_write))
    assert isinstance(failure.__cause__, AssertionError)
    assert f"seed {failure.seed}: check: AssertionError" in str(failure)
    assert "program 1" in str(failure)
    with pytest.raises(SimulationFailed) as replayed:
        count(failure.seed, read_and_write)
    assert replayed.value.trace == failure.trace


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("name", RIGHT)
def test_correct_programs_pass(name: str) -> None:
    """`simulate` reports no failure for correct programs: counters that use one command, a transaction or a comparison
    of revisions, and a program that uses the dict's lock."""
    for seed in A_FEW:
        RIGHT[name](seed)


@pytest.mark.slow
def test_a_double_holder_is_found() -> None:
    """`simulate` finds that a lock built from `add` and a ttl can have two holders, if one is delayed for longer than
    the ttl."""
    failure = first_failure(lambda seed: simulate(LockOfAdd(), seed=seed))
    assert "AssertionError" in failure.why
    assert failure.why.startswith("program ")


RUN = """
import asyncio
from replidict.testing import simulate

async def fail(held):
    raise OSError("on purpose")

async def program(d, node, random):
    async with d.run_as_leader("work", fail):
        for number in range(5):
            await asyncio.sleep(random.random())
            async with d.lock("lock", ttl=3) as held:
                await d.set({"set", "of", "texts"} and f"key {node}", {"x", "y", "z"}, fence=held)
            async with d.lease(2) as lease:
                await d.set(("mortal", node), number, lease=lease)
            await asyncio.gather(d.increment("count"), d.update(a=node, b=number))
        await asyncio.sleep(5)

result = simulate(program, seed=5, seconds=20)
print(result.digest, sorted(result.faults.items()))
"""


@pytest.mark.slow
def test_a_seed_gives_the_same_run() -> None:
    """The same seed gives the same trace in another process with another hash seed, including the pauses of a candidate
    whose work fails."""
    runs = {
        subprocess.run(
            [sys.executable, "-c", RUN], env={**os.environ, "PYTHONHASHSEED": seed}, check=True, capture_output=True
        ).stdout
        for seed in ("1", "2")
    }
    assert len(runs) == 1
    assert len(runs.pop()) > 40


@pytest.mark.slow
def test_it_runs_on_every_node_and_again_after_a_crash() -> None:
    """Each machine runs the program with its own number. After a crash the old run is gone, and a new one begins."""
    runs: list[int] = []
    alive: set[int] = set()

    async def program(d: Any, node: int, random: random.Random) -> None:
        assert node not in alive
        runs.append(node)
        alive.add(node)
        try:
            await asyncio.Event().wait()
        finally:
            alive.remove(node)

    result = simulate(program, nodes=5, seconds=30, faults=["crash"])
    assert set(runs) == set(range(5))
    assert len(runs) > 5
    assert set(result.faults) <= set(FAULTS["crash"])
    assert alive == set()


@pytest.mark.slow
def test_a_paused_program_stands_still() -> None:
    """While its machine is paused, a program does nothing. Afterwards it sees that time has passed."""
    gaps: list[float] = []

    async def program(d: Any, node: int, random: random.Random) -> None:
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            await asyncio.sleep(0.1)
            gaps.append(loop.time() - began)

    for seed in range(2):
        simulate(program, seed=seed, faults=["pause"], seconds=20)
    assert max(gaps) > 0.5
    assert min(gaps) > 0.09


@pytest.mark.slow
def test_without_faults_nothing_goes_wrong() -> None:
    """With `faults=()`, each node runs the program once, to its end, and `check` gets equal dicts. Leases and watches
    work in simulated time."""
    ended: list[int] = []

    async def program(d: Any, node: int, random: random.Random) -> None:
        began = asyncio.get_running_loop().time()
        watch = d.watch(prefix=f"{node}/")
        async with d.lease(5) as lease:
            await d.set(f"{node}/mortal", 1, lease=lease)
            await asyncio.sleep(20)
            lease.check()
        await d.set(f"{node}/stays", 1)
        assert [(await watch.next()).events[0].kind for _ in range(3)] == ["set", "delete", "set"]
        assert asyncio.get_running_loop().time() - began > 20
        with pytest.raises(RuntimeError, match="not simulated"):
            await d.members()
        ended.append(node)

    async def check(dicts: list[Any]) -> None:
        assert await dicts[0].get("0/stays", linearizable=True) == 1
        assert [len(d) for d in dicts] == [3, 3, 3]

    result = simulate(program, faults=(), check=check)
    assert not result.faults
    assert sorted(ended) == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("level", [{"linearizable": True}, {"max_staleness": 0}], ids=str)
def test_reads_with_consistency_options(level) -> None:
    """A workload's coroutines take the options, and other reads refuse to block there. In `check`, all work."""
    checked = []

    async def program(d: Any, node: int, random: random.Random) -> None:
        await d.set(f"a/{node}", node, ttl=3600)
        assert (await d.snapshot(**level))[f"a/{node}"] == node
        if not d.status().is_leader:
            with pytest.raises(RuntimeError, match="only coroutines can wait"):
                len(d.sync.with_consistency(linearizable=True))
            with pytest.raises(RuntimeError, match="only coroutines can wait"):
                d.sync.scan(linearizable=True)

    def check(dicts: list[Any]) -> None:
        for d in dicts:
            part = d.sub("a/")
            assert part.with_consistency(**level) == part.snapshot(**level) == {"0": 0, "1": 1, "2": 2}
            assert d.with_consistency(**level)["a/1"] == part.get("1", **level) == d.get_many(["a/1"], **level)["a/1"]
            assert part.scan(**level) == part.scan() and part.ttl("1", **level) > 0
            checked.append(d)

    simulate(program, faults=(), check=check)
    assert len(checked) == 3


def test_what_would_wait_in_real_time_is_refused(tmp_path) -> None:
    """In a simulation, the blocking interface `d.sync` refuses every method that would wait, and changes nothing,
    because only simulated time could end the wait. The test tries all methods except the plain reads."""
    ReplicatedDict(tmp_path).close()
    reads = "aio attach connect copy get items keys leader locks on_stop queues restore revision scan snapshot status"
    reads += " get_many index queue stream sub ttl usage values with_consistency"
    writes = {name for name in dir(ReplicatedDict) if not name.startswith("_")} - {"versioned", *reads.split()}
    arguments: dict[str, tuple[Any, ...]] = {
        "barrier": (), "clear": (), "close": (), "lease": (), "members": (), "popitem": (), "transaction": (),
        "transfer_leadership": (), "wait_ready": (), "watch": (), "increment": ("n",), "delete": ("k",), "pop": ("k",),
        "lock": ("name",), "transact": (len,), "update": ({"k": 1},), "add_peer": ("n9:1",),
        "backup": ("file",), "break_lock": ("name",), "compare_and_set": ("k", 1, 2), "semaphore": ("name", 1),
        "run_as_leader": ("name", print), "remove_peer": ("n0:7000",),
        "set_many": ({"k": 1},), "delete_many": (["k"],), "create_token": ("name",), "tokens": (),
        "update_token": ("name",), "edit": ("k",), "on_change": (print,),
        "revoke_token": ("name",), "quotas": (),
        "revert": (Archive(tmp_path).at(),),
    }  # fmt: skip
    named = {"break_lock": {"token": 1}, "replace": {"revision": 1}, "set_if": {"revision": 1}}
    refused: list[str] = []

    async def program(d: Any, node: int, random: random.Random) -> None:
        await d.set("k", 1)
        before = d.revision
        for name in sorted(writes):
            with pytest.raises(RuntimeError, match="coroutines"):
                getattr(d.sync, name)(*arguments.get(name, ("k", 1)), **named.get(name, {}))
            refused.append(name)
        with pytest.raises(RuntimeError, match="coroutines"):
            d.sync["k"] = 2
        for wait in (lambda jobs: jobs.put(1), lambda jobs: jobs.get(), lambda jobs: jobs.worker(print)):
            with pytest.raises(RuntimeError, match="coroutines"):
                wait(d.sync.queue("q/"))
        await d.barrier()
        assert d.revision == before

    simulate(program, nodes=1, faults=())
    assert len(refused) == len(writes) > 25


@pytest.mark.slow
def test_errors_of_program_and_check_fail_the_run() -> None:
    """A simulation fails if the program or `check` raises an error that is not a `ReplidictError`, or if the program
    loops without letting time pass. After a `ReplidictError`, the program is started again."""
    starts: list[str] = []

    async def broken(d: Any, node: int, random: random.Random) -> None:
        raise ZeroDivisionError("by zero")

    async def busy(d: Any, node: int, random: random.Random) -> None:
        while True:
            await asyncio.sleep(0)

    async def refused(d: Any, node: int, random: random.Random) -> None:
        starts.append("begun")
        if len(starts) < 5:
            raise NotCommitted("on purpose")

    def check(dicts: list[Any]) -> None:
        raise ValueError("no good")

    with pytest.raises(SimulationFailed, match="ZeroDivisionError: by zero") as failed:
        simulate(broken, seconds=5, faults=())
    assert isinstance(failed.value.__cause__, ZeroDivisionError)
    with pytest.raises(SimulationFailed, match="without letting time pass"):
        simulate(busy, seconds=5, faults=())
    with pytest.raises(SimulationFailed, match="check: ValueError: no good"):
        simulate(refused, seconds=5, faults=(), check=check)
    # The program was started once on each of three nodes, and again after each of its four errors.
    assert len(starts) == 7
    with pytest.raises(SimulationFailed, match="check returned False"):
        simulate(refused, seconds=5, faults=(), check=lambda dicts: len(dicts) == 0)


def test_errors_of_a_task_group_count_as_the_programs() -> None:
    """If the tasks of a task group raise errors of the dict or timeouts, the simulated program is started again. A
    failed assertion in such a task fails the simulation."""
    starts: list[int] = []

    async def program(d: Any, node: int, random: random.Random) -> None:
        starts.append(node)
        async with asyncio.TaskGroup() as outer, asyncio.TaskGroup() as inner:
            outer.create_task(fails(NotCommitted("on purpose")))
            inner.create_task(fails(TimeoutError() if len(starts) < 5 else AssertionError("no good")))

    with pytest.raises(SimulationFailed, match="AssertionError: no good"):
        simulate(program, seconds=5, faults=())
    assert len(starts) == 5


@pytest.mark.parametrize("callback", [False, True])
def test_errors_in_the_background_fail_the_run(callback: bool) -> None:
    """A failed assertion fails the run, even in a callback, or in a task that nobody waits for. An error of the dict in
    such a task does not."""

    def fail() -> None:
        raise AssertionError("no good")

    async def program(d: Any, node: int, random: random.Random) -> None:
        background = {asyncio.create_task(fails(NotCommitted("on purpose")))}
        await asyncio.sleep(1)
        assert len(background) == 1
        if node == 1 and callback:
            asyncio.get_running_loop().call_soon(fail)
        elif node == 1:
            background.add(asyncio.create_task(fails(AssertionError("no good"))))
        await asyncio.sleep(1)

    with pytest.raises(SimulationFailed, match="program 1: AssertionError: no good"):
        simulate(program, seconds=5, faults=())


@pytest.mark.parametrize("restarts", [False, True])
def test_an_assertion_fails_the_run_although_its_task_is_kept(restarts: bool) -> None:
    """A failed assertion in a background task fails the run at once, even if a variable refers to the task until the
    program is cancelled or begins again. An assertion whose error the program handles does not."""
    failures: list[str] = []

    async def fails_later() -> None:
        await asyncio.sleep(1)
        failures.append("no good")
        raise AssertionError("no good")

    async def program(d: Any, node: int, random: random.Random) -> None:
        # The program handles the first failure. Nothing ever retrieves the second.
        with pytest.raises(AssertionError):
            await asyncio.wait_for(asyncio.create_task(fails_later()), 5)
        task = asyncio.create_task(fails_later())
        await asyncio.sleep(2)
        if restarts:
            raise NotCommitted("on purpose")
        await asyncio.Event().wait()
        await task

    with pytest.raises(SimulationFailed, match="AssertionError: no good"):
        simulate(program, nodes=1, seconds=20, faults=())
    assert len(failures) == 2


@pytest.mark.exhaustive
def test_calls_fail_in_time_during_a_partition() -> None:
    """While the network is partitioned, calls raise `NotCommitted` and `OutcomeUnknown` within their timeouts, in
    simulated time."""
    error_types: set[type] = set()

    async def program(d: Any, node: int, random: random.Random) -> None:
        while True:
            began = asyncio.get_running_loop().time()
            try:
                await d.set("k", node, timeout=0.5)
            except ReplidictError as error:
                error_types.add(type(error))
            assert asyncio.get_running_loop().time() - began < 15  # it may have been paused
            await asyncio.sleep(0.2)

    for seed in range(4):
        simulate(program, seed=seed, faults=["partition"], seconds=20)
    assert error_types >= {NotCommitted, OutcomeUnknown}


@pytest.mark.parametrize(
    "wrong",
    [{"workload": print}, {"nodes": 0}, {"nodes": True}, {"seconds": 0}, {"faults": ["fire"]}, {"faults": "crash"}],
)
def test_wrong_arguments_are_refused(wrong: dict[str, Any]) -> None:
    """A wrong argument raises a `ValueError` that names it."""
    with pytest.raises(ValueError, match=f"{next(iter(wrong))}="):
        simulate(**{"workload": Counting(in_one_command), **wrong})


@pytest.mark.slow
def test_edits_and_listeners_are_simulated() -> None:
    """Through all faults, no stored edit is lost, and each process's listener ends up with the value."""
    stored: set[float] = set()
    heard: dict[int, list[float]] = {}

    async def program(d: Any, node: int, random: random.Random) -> None:
        listener = await d.on_change(lambda event: heard.update({node: event.value}), "items", snapshot=True)
        for _ in range(10):
            item = random.random()
            async with d.edit("items", default=[]) as items:
                items.append(item)
                await asyncio.sleep(0.1)
            stored.add(item)
            assert await listener.catch_up() and item in heard[node]

    def check(dicts: list[Any]) -> None:
        assert stored and stored <= set(dicts[0]["items"])
        assert list(heard.values()) == [dicts[0]["items"]] * 3

    simulate(program, seconds=20, check=check)
