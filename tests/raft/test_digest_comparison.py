"""A member whose state differs is found and stops (guarantee: Identical everywhere). These tests change rows or
commands of whole nodes."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from replidict import ReplicatedDict, StorageError
from replidict.cli.main import main
from replidict.fsm.outcomes import Outcome
from replidict.fsm.values.codec import encode, encode_key
from replidict.raft import digest_comparison
from replidict.raft.digest_comparison import DELAY, INTERVAL, DigestComparison
from replidict.storage import schema
from tests.simulator.mutants import STORY_OPTIONS
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.basics import Scenario
from tests.simulator.scenarios.divergence import STORIES
from tests.support.clusters import Dict, cluster, leader_of, wait_until
from tests.support.internals import copy_of
from tests.support.raft_parts import a_leader


def same_digest(nodes: list[Dict]) -> bool:
    """Whether all nodes have computed their digest at the same index, with the same result."""
    return len({(status.digest, status.digest_index) for status in (node.status() for node in nodes)}) == 1


def misapply(node: Dict) -> None:
    """Make the node store "wrong" whenever a command says "right", so that its state diverges."""
    machine = copy_of(node).machine
    apply = machine.apply

    def wrong(index: int, command: bytes) -> Outcome:
        return apply(index, command.replace(encode("right"), encode("wrong")))

    machine.apply = wrong  # type: ignore[method-assign]


@pytest.mark.slow
def test_members_show_the_same_digest(tmp_path: Path) -> None:
    """`status()` and `members()` show the digest of each node's state, and all nodes arrive at the same one."""
    with cluster(tmp_path) as nodes:
        before = leader_of(nodes).status().digest
        nodes[0]["key"] = "value"
        index = nodes[0].status().applied_index
        wait_until(lambda: same_digest(nodes) and nodes[0].status().digest_index >= index, "the digests are made")
        assert len(nodes[0].status().digest) == 32 and nodes[0].status().digest != before
        wait_until(lambda: len({member.digest for member in nodes[0].members()}) == 1, "the leader has heard them")
        assert nodes[1].members()[0].digest == nodes[1].status().digest


def test_a_slow_digest_is_put_off_for_a_while() -> None:
    """If computing a digest would be slow, the leader postpones it for up to `DELAY`, so that writes needn't wait.
    After that it computes the digest anyway.
    """
    with a_leader() as a:
        comparison = DigestComparison(a.state, lambda: b"digest", lambda: slow)
        slow = False
        for _ in range(2):  # nothing is written for a long time
            a.now += 2 * DELAY
            comparison.tick()
        first = comparison.latest
        slow = True
        a.state.last_applied += 1
        a.now += INTERVAL
        comparison.tick()
        assert comparison.latest is first
        a.now += DELAY
        comparison.tick()
        assert comparison.latest is not first


def test_a_changed_row_is_found_when_its_file_is_opened(tmp_path: Path) -> None:
    """A node refuses to open a database with a changed row, even if the checksum is right, and `inspect` reports it."""
    with ReplicatedDict[str, str](tmp_path) as d:
        d["key"] = "value"
    with closing(sqlite3.connect(tmp_path / "replidict.db", isolation_level=None)) as db:
        crc = schema.state_crc(1, encode_key("key"), encode("other"), 1)
        db.execute("UPDATE state SET value = ?, crc = ?", (encode("other"), crc))
    advice = r"diverged from the state that this node had at entry \d+ .* with a new directory"
    with pytest.raises(StorageError, match=advice):
        ReplicatedDict(tmp_path)
    done = CliRunner().invoke(main, ["inspect", str(tmp_path)])
    assert done.exit_code == 5 and "diverged" in done.output


@pytest.mark.slow
def test_two_that_differ_go_on_and_say_so(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If two nodes differ, neither can know which is right. Both keep running, and an error is logged."""
    monkeypatch.setattr(digest_comparison, "WARN_AFTER", 0.1)
    with cluster(tmp_path, 2) as nodes:
        misapply(nodes[1])
        nodes[0]["key"] = "right"
        wait_until(lambda: all(node.status().differing == 1 for node in nodes), "both know it")
        wait_until(
            lambda: any("no majority of the voters agrees" in each.message for each in caplog.records), "it is said"
        )

        # The cluster still accepts writes and reads.
        nodes[1]["key"] = "right"
        assert nodes[0].get("key", linearizable=True) == "right"


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize(("story", "nodes"), STORIES, ids=[story.__name__ for story, _ in STORIES])
def test_who_differs_stops_and_nobody_else(story: Scenario, nodes: int, seed: int) -> None:
    """In simulated time, rows or commands are changed on followers, on the leader, or on two of five nodes. The nodes
    that differ stop within ten seconds of the next write, and no others do."""
    with new_cluster(seed, nodes, STORY_OPTIONS) as simulated:
        story(simulated)
