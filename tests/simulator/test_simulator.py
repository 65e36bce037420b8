"""Simulates whole clusters: no seed violates an invariant, and each run can be repeated."""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import AddMember, AppendEntries, RemoveMember
from replidict.options import Options
from tests.simulator import Result, aimed_faults, run_under_faults, simulate
from tests.simulator.__main__ import main, show, summary
from tests.simulator.clients import Workload
from tests.simulator.disk import disk_of
from tests.simulator.mutants import STORY_OPTIONS
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.basics import until, wait_for_leader
from tests.simulator.scenarios.failover import a_leader_without_power_is_missed_in_time
from tests.simulator.scenarios.members import complete_change, request_change
from tests.support.tiers import EFFORT

pytestmark = pytest.mark.slow

SECONDS = 60 * EFFORT
"""How long to try random seeds, in seconds of real time."""

FIRST_SEED = int(os.environ.get("REPLIDICT_FIRST_SEED", "0"))
"""The first of the random seeds."""

ROOT = Path(__file__).parents[2]


def test_no_seed_breaks_a_promise(capsys: pytest.CaptureFixture[str]) -> None:
    """All invariants hold for random seeds, while machines crash and pause, disks fail, networks split, clocks drift
    and members change. At least two seeds run: one with faults aimed at critical moments, and one without.
    """
    with capsys.disabled():
        print(f"\nrandom seeds from {FIRST_SEED} on; again: python -m tests.simulator --start {FIRST_SEED}")
    began = time.monotonic()
    results = list[Result]()
    while len(results) < 2 or time.monotonic() - began < SECONDS:
        result = simulate(FIRST_SEED + len(results), aimed=None)
        assert result.violation is None, show(result, 100)
        results.append(result)
    print(summary(results, time.monotonic() - began))
    assert {result.aimed for result in results} == {False, True}
    assert any(result.faults and result.counts["writes"] for result in results)


def test_the_seed_says_whether_members_change_and_faults_are_aimed() -> None:
    """Seeds 0, 1, 2 and 5 give all four combinations of membership changes and aimed faults."""
    results = [simulate(seed, nodes=3, aimed=None, seconds=0) for seed in (0, 1, 2, 5)]
    assert len({(result.changing, result.aimed) for result in results}) == 4


def test_faults_are_aimed_at_each_event(monkeypatch: pytest.MonkeyPatch) -> None:
    """Within 20 seeds, the simulator injects a fault during a snapshot, an election and a membership change."""
    monkeypatch.setattr(aimed_faults, "CHANCE", 1.0)
    missed = {"aimed at a snapshot", "aimed at an election", "aimed at a change of the members"}
    for seed in range(2, 22):
        result = simulate(seed, nodes=3, aimed=True, changing=True, seconds=6, kinds=["add a reader"])
        assert result.violation is None, show(result, 100)
        missed -= result.faults.keys()
        if not missed:
            break
    assert not missed


def test_the_printed_command_replays_a_run(capsys: pytest.CaptureFixture[str]) -> None:
    """The command that is printed for a run reproduces exactly the same trace."""
    result = simulate(2, aimed=True, seconds=1, keep_trace=None)
    arguments = show(result, 1).split("again: python -m tests.simulator ")[1].split()
    assert main([*arguments, "--jobs", "1", "--whole-trace"]) == 0
    assert capsys.readouterr().out.startswith("\n".join(result.trace))


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("nodes", [3, 5])
def test_a_quiet_cluster_answers_everything(nodes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without faults, every write is acknowledged within two seconds, and the first leader leads to the end."""
    # A seed may delay some messages beyond the election timeout, and have callers that give up after 0.3 seconds.
    monkeypatch.setattr(run_under_faults, "_draw_world", lambda cluster, rng: None)
    monkeypatch.setattr(run_under_faults, "Workload", lambda **drawn: Workload(**drawn | {"timeout": (2.0, 2.0)}))
    result = simulate(12, nodes=nodes, changing=False, seconds=20, kinds=["clock rate"])
    assert result.violation is None, show(result, 100)
    assert not result.counts["mixed"], "another seed: an upgrade is a restart"
    assert result.counts["writes"] > 20
    assert result.counts["unknown"] == 0
    assert result.counts["leaders"] == 1


def test_without_power_only_silence_tells() -> None:
    """If the leader's machine loses power, the others wait for the election timeout before they replace it."""
    with new_cluster(1, 3, STORY_OPTIONS) as cluster:
        a_leader_without_power_is_missed_in_time(cluster)


def test_a_disk_that_hangs_at_the_start_delays_the_first_step() -> None:
    """If a lone voter's disk hangs while it commits entries at startup, its first step comes after the hang. Otherwise
    its clock would go back, and keys would expire early.
    """
    with new_cluster(1, 1, Options()) as cluster:
        cluster.start()
        machine = wait_for_leader(cluster)
        lease, _ = machine.node.leases.ask(900.0)  # to end this lease, the next process asks for a step as it starts
        until(cluster, lambda: lease.granted, "the lease is granted")
        machine.crash()
        machine.next_hang = 2.0
        began = cluster.loop.now
        steps = []
        machine.before_step = lambda node: steps.append(machine.time)
        machine.start()
        until(cluster, lambda: bool(steps), "it takes a step")
        assert steps[0] >= began + 2.0


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("arguments", ["12, seconds=20", "6, seconds=5, nodes=3, connected=True"])
def test_a_seed_gives_the_same_run_to_the_byte(arguments: str) -> None:
    """The same seed gives the same trace, even if the process has another hash seed."""
    code = f"from tests.simulator import simulate; r = simulate({arguments}); print(r.digest, sorted(r.counts.items()))"
    runs = {
        subprocess.run(
            [sys.executable, "-c", code], cwd=ROOT, env={**os.environ, "PYTHONHASHSEED": seed}, check=True,
            capture_output=True, text=True,
        ).stdout
        for seed in ("1", "77")
    }  # fmt: skip
    assert len(runs) == 1


@pytest.mark.exhaustive
def test_members_change_while_writes_go_on() -> None:
    """Members are added, removed, and added again with new disks, while writes go on."""
    kinds = ["add a voter", "remove a follower", "remove the leader", "remove and join again"]
    result = simulate(5, nodes=5, changing=True, kinds=kinds)
    assert result.violation is None, show(result, 100)
    assert result.counts["changes"] > 20
    assert result.counts["removed"] > 5
    assert result.counts["writes"] > 100


def test_a_change_that_was_made_replaces_one_that_was_not() -> None:
    """A leader crashes with a change of the members that is in no other log, and the next leader commits another change
    at the same index. When the old leader is back, it uses the committed configuration as soon as it hears of it, even
    before its log has been corrected (4.1)."""
    with new_cluster(1, 3, Options()) as cluster:
        cluster.start()
        old_leader = wait_for_leader(cluster)
        assert old_leader.node is not None
        old_engine = old_leader.node.engine
        # The leader appends a change that reaches no other node, and crashes.
        cluster.network.filter = lambda sender, receiver, message: (
            old_leader.address not in (sender, receiver) or not isinstance(message, AppendEntries)
        )
        old_engine.replicated_log.append(cmd.NO_OP)  # the next leader begins with one, too, at this index
        request_change(old_leader, AddMember("n4:7000", voter=False))
        until(
            cluster,
            lambda: "n4:7000" in old_engine.state.members.all and not old_engine.store.pending,
            "it is in its log",
        )
        index = old_engine.state.members.index
        old_leader.crash()

        # The next leader commits another change at the same index.
        complete_change(cluster, AddMember("n5:7000", voter=False))
        committed = cluster.checker.members.latest
        assert committed.index == index and "n5:7000" in committed.all

        # The old leader returns, but still gets no entries.
        old_leader.start()
        restarted_engine = old_leader.node.engine
        assert "n4:7000" in restarted_engine.state.members.all
        until(cluster, lambda: restarted_engine.state.members == committed, "it goes by what is committed")
        assert (restarted_engine.log.last_index, restarted_engine.log.deleted_entries) == (index, 0)

        # Once it gets entries, its two uncommitted ones are replaced.
        cluster.network.filter = None
        wait_for_leader(cluster)
        assert restarted_engine.state.members == committed and old_leader.node.status().entries_deleted == 2


def test_a_removed_node_stays_stopped_if_it_is_added_again() -> None:
    """A late request may add a node again that has learned of its removal. Its directory stays unusable, which is no
    violation. It never gets a vote, and can be removed again."""
    with new_cluster(1, 3, Options()) as cluster:
        cluster.start()
        first = wait_for_leader(cluster)
        gone = next(machine for machine in cluster.machines.values() if machine is not first)
        complete_change(cluster, RemoveMember(gone.address))
        until(cluster, lambda: gone.removed, "it has learned of its removal")
        complete_change(cluster, AddMember(gone.address, True, gone.disk.node_id))

        gone.start()
        cluster.loop.run_until(cluster.loop.now + 5)
        assert gone.node is None
        assert cluster.checker.members.latest.learners == {gone.address}
        complete_change(cluster, RemoveMember(gone.address))
        assert gone.address not in cluster.checker.members.latest.all


def test_another_seed_gives_another_run() -> None:
    """Two seeds give different runs."""
    assert simulate(1, seconds=5).digest != simulate(2, seconds=5).digest


@pytest.mark.exhaustive
def test_a_failing_seed_replays_exactly() -> None:
    """The same seed violates the same invariant at the same step, with the same trace."""
    runs = (simulate(seed, changing=False, without="vote-for-complete-logs-only") for seed in range(25))
    first = next(run for run in runs if run.violation is not None)
    second = simulate(first.seed, changing=False, without="vote-for-complete-logs-only")
    assert str(first.violation) == str(second.violation)
    assert (first.digest, first.trace) == (second.digest, second.trace)


def test_a_failure_is_shown_with_its_seed(capsys: pytest.CaptureFixture[str]) -> None:
    """`python -m tests.simulator` prints the seed, the violated invariant and the last steps, and exits with status 1.
    A run without violations exits with status 0.
    """
    assert main(["--seeds", "5", "--jobs", "2", "--without", "vote-after-the-disk"]) == 1
    shown = capsys.readouterr().out
    assert re.search(r"seed \d on \d nodes", shown)
    assert "durability: " in shown
    assert "RequestVote(" in shown
    assert main(["--seeds", "1", "--jobs", "1", "--seconds", "5"]) == 0
    assert "1 seeds" in capsys.readouterr().out


def test_the_whole_trace_is_shown_for_a_seed_that_passes(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "1", "--jobs", "1", "--seconds", "1", "--whole-trace"]) == 0
    assert "RequestVote(" in capsys.readouterr().out


def test_an_acknowledgement_may_come_after_its_entry_was_replaced() -> None:
    """A follower's acknowledgement may reach an old leader after the new leader has replaced that entry on the
    follower. The simulator accepts this, because no majority can have had the entry."""
    with new_cluster(1, 5, Options()) as cluster:
        cluster.start()
        old_leader = wait_for_leader(cluster)
        successor, follower, *_ = (machine for machine in cluster.machines.values() if machine is not old_leader)
        assert old_leader.node is not None and successor.node is not None
        old_engine = old_leader.node.engine
        new_engine = successor.node.engine
        index = old_engine.log.last_index + 1
        term = old_engine.state.term
        # The old leader's entries reach only one follower, and all answers to it are held back.
        cluster.network.filter = lambda sender, receiver, message: (
            sender != old_leader.address
            or (receiver == follower.address and isinstance(message, AppendEntries) and bool(message.entries))
        )
        cluster.network.block([(address, old_leader.address) for address in cluster.machines], give_up=False)
        old_engine.replicated_log.append(cmd.NO_OP)
        old_leader.wake()
        until(cluster, lambda: disk_of(follower).shadow.last_index() == index, "a follower has the entry")
        new_engine.elections._become_candidate(transfer=True)
        successor.wake()
        until(cluster, lambda: disk_of(follower).shadow.holds(index, term + 1), "it is replaced")
        cluster.network.unblock([(follower.address, old_leader.address)])
        until(
            cluster,
            lambda: old_engine.peers[follower.address].progress.match_index == index,
            "the acknowledgement arrives",
        )
        assert old_engine.state.is_leader and old_engine.state.term == term and old_engine.state.commit_index < index
