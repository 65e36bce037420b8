"""Processes are killed under load and while they create their database. No acknowledged write is lost."""

from pathlib import Path

import pytest

from replidict import ReplicatedDict
from tests.chaos import writes
from tests.support.processes import Process, equal_copies, leader, processes, start_all


def test_writes_survive_a_kill_of_the_leader(tmp_path: Path) -> None:
    """After `kill -9` of the leader, the other two processes have every acknowledged write, and accept new ones. The
    killed node catches up when it is started again (guarantee: Durable)."""
    with processes(tmp_path, timeout=60) as nodes:
        killed = leader(nodes)
        for number in range(10):
            killed.do("set", f"k{number}", number)
        killed.kill()

        survivor = next(node for node in nodes if node is not killed)
        survivor.do("set", "k10", 10)
        start_all(nodes)
        assert equal_copies(nodes) == {f"k{number}": number for number in range(11)}


@pytest.mark.slow
def test_kills_under_load(tmp_path: Path) -> None:
    """One node, the leader, two nodes and all nodes are killed while every node takes writes. Each acknowledged write
    is on every node exactly once, the nodes are equal, and the histories are linearizable
    (guarantees: Durable, Linearizable, Exactly once)."""
    plan = ["kill one", "kill the leader", "kill all", "kill two"]
    found = writes.run(tmp_path, seconds=0, seed=1, plan=plan)
    assert found["violations"] == []
    assert found["added and kept"] > 500
    assert found["history"]["operations"] > 100
    assert {kind: found["faults"][kind]["count"] for kind in plan} == dict.fromkeys(plan, 1)


# -- killed while the database is created ---------------------------------------------------------------------------

STEPS = [
    ["CREATE TABLE"],
    ["PRAGMA user_version ="],
    ["INSERT OR REPLACE INTO fact", "after"],
    ["FSYNC .*new$"],
    ["FSYNC .*new$", "after"],
    ["LINK .*new$"],
    ["LINK .*new$", "after"],
    ["PRAGMA journal_mode = WAL"],
    ["PRAGMA journal_mode = WAL", "after"],
    ["BEGIN IMMEDIATE", "COMMIT"],
]


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("steps", STEPS, ids="-".join)
def test_a_kill_while_the_database_is_created(tmp_path: Path, steps: list[str]) -> None:
    """A node that is killed while its database is created can be opened again, and keeps what is written then."""
    node = Process(tmp_path / "n")
    try:
        node.start(cut=steps, wait=False)
        node.call("set", "early", 1)
        node.wait_dead()
    finally:
        node.kill()
    with ReplicatedDict[str, int](tmp_path / "n") as opened:
        assert opened in ({}, {"early": 1})
        opened["k"] = 1
    with ReplicatedDict[str, int](tmp_path / "n") as opened:
        assert opened["k"] == 1
