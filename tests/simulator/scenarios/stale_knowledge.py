"""Scenarios in which a node must not rely on what it knew earlier, or on what only looks like a confirmation."""

from dataclasses import replace

from replidict.errors import OutcomeUnknown
from replidict.fsm import commands as cmd
from replidict.fsm import outcomes
from replidict.local_copy.reads import Read
from replidict.messages.peer_messages import AppendEntries, Message, SnapshotChunk
from replidict.storage import snapshot
from replidict.storage.state import state_table
from replidict.testing.simulator.loop import Violation
from tests.simulator import limits
from tests.simulator.checked_cluster import Cluster
from tests.simulator.machines import Machine
from tests.simulator.scenarios.basics import _around, leader, put, until, wait_for_leader

QUICK_COMPACTION = (state_table, "GATHER_ENTRIES", 2)


def _wait(cluster: Cluster, seconds: float) -> None:
    cluster.loop.run_until(cluster.loop.now + seconds)


def _start(cluster: Cluster) -> list[Machine]:
    """Start the cluster, and return its machines once the level is raised. The leader comes first."""
    cluster.start()
    wait_for_leader(cluster)
    _wait(cluster, 1)
    first = wait_for_leader(cluster)
    return [first, *(machine for machine in cluster.machines.values() if machine is not first)]


def _write(cluster: Cluster, machine: Machine, numbers: range) -> None:
    for number in numbers:
        write = put(machine, number)
        until(cluster, lambda write=write: write.result is not None, "the write is acknowledged", 15)


def _append(machine: Machine, commands: list[bytes]) -> None:
    for command in commands:
        machine.node.engine.replicated_log.append(command)
    machine.wake()


def _between(some: list[Machine], others: list[Machine]) -> list[tuple[str, str]]:
    ways = [(one.address, other.address) for one in some for other in others]
    return ways + [way[::-1] for way in ways]


def a_leader_forgets_what_followers_had_in_its_last_term(cluster: Cluster) -> None:
    """Of five nodes, one follower has stored entries that were later replaced. It doesn't count when the node that
    sent them leads again."""
    first, follower, *others = _start(cluster)
    cluster.network.block(_between([first, follower], others))
    _append(first, [cmd.NO_OP] * 20)
    _wait(cluster, 3)
    follower.crash()
    cluster.network.heal()
    second = wait_for_leader(cluster)
    _wait(cluster, 1)
    second.node.engine.transfer.begin(first.address)
    second.wake()
    until(cluster, lambda: leader(cluster) is first, "the first leader leads again")
    _wait(cluster, 0.2)
    for machine in others[1:]:
        machine.crash()
    write = put(first, 1)
    _wait(cluster, 0.3)
    if write.answered:
        raise Violation("durability", "two of five nodes have committed a write")


def a_snapshot_replaces_entries_of_another_term(cluster: Cluster) -> None:
    """A deposed leader has an uncommitted entry at the index at which a snapshot ends."""
    with limits.patched_limits([QUICK_COMPACTION]):
        first, *others = _start(cluster)
        cluster.network.block(_around(cluster, first.address))
        _append(first, [cmd.NO_OP] * 80)
        _wait(cluster, 3)
        for machine in others:
            machine.node.store.log_retain = 1
        _write(cluster, leader(cluster), range(20))
        cluster.network.heal()
        wait_for_leader(cluster)
        _write(cluster, first, range(20, 21))
        assert first.node.engine.snapshots.installed


def the_log_catches_up_while_a_snapshot_is_checked(cluster: Cluster) -> None:
    """The follower keeps the later entries that it has acknowledged in the meantime."""
    with limits.patched_limits([QUICK_COMPACTION]):
        first, follower, other = _start(cluster)
        cluster.network.block(_around(cluster, follower.address), give_up=False)
        _write(cluster, first, range(6))
        made = snapshot.create(first.node.store.file.uri, cluster.directory / "by hand.snapshot")
        engine = follower.node.engine
        follower.job_time = lambda: 1.0
        data = made.path.read_bytes()
        chunk = SnapshotChunk(engine.state.term, made.index, made.term, "by hand", made.size, made.sha256, 0, data)
        engine.snapshots.on_snapshot_chunk(engine.peers[first.address], chunk)
        cluster.network.heal()
        other.crash()
        _write(cluster, first, range(6, 9))
        acknowledged = engine.log.last_index
        assert engine.snapshots.under_way
        until(cluster, lambda: not engine.snapshots.under_way, "the snapshot is checked")
        if engine.log.last_index < acknowledged:
            raise Violation("durability", f"{follower.address} has deleted entries that it had acknowledged")


def a_session_ends_behind_a_snapshot(cluster: Cluster) -> None:
    """A follower skips both the entry of its write and the end of its session, so it can't know the outcome."""
    with limits.patched_limits([QUICK_COMPACTION, (outcomes, "MAX_SESSIONS", 2)]):
        first, follower, _ = _start(cluster)
        _write(cluster, follower, range(1))
        first.node.store.log_retain = 1

        def hides_entries(sender: str, receiver: str, message: Message) -> bool:
            has_entries = isinstance(message, SnapshotChunk) or (isinstance(message, AppendEntries) and message.entries)
            return receiver != follower.address or not has_entries

        cluster.network.filter = hides_entries
        write = put(follower, 1)
        _wait(cluster, 0.2)
        cluster.network.filter = None
        cluster.network.block(_around(cluster, follower.address))
        too_many = outcomes.max_sessions(first.node.machine.level) + 1
        _append(first, [cmd.encode(cmd.OpenSession(b"nonce %d" % number)) for number in range(too_many)])
        _wait(cluster, 0.5)
        _write(cluster, first, range(2, 10))
        cluster.network.heal()
        until(cluster, lambda: write.answered, "the write is answered", 20)
        if not isinstance(write.error, OutcomeUnknown):
            raise Violation("exactly once", f"{follower.address} has sent a write again in a new session")


def a_learner_confirms_no_read(cluster: Cluster) -> None:
    """The leader and a learner are cut off from the other two voters."""
    first, *voters, learner = _start(cluster)
    engine = first.node.engine
    members = engine.state.members.demoted(learner.address)
    engine.reconfiguration.try_change(replace(members, readers=frozenset({learner.address})))
    first.wake()
    _wait(cluster, 1)
    assert learner.address in engine.state.members.learners
    cluster.network.block(_between([first, learner], voters), give_up=False)
    engine.read_index.end_lease()
    answers = []
    learner.node.reads.submit(Read(lambda: answers.append(True)))
    _wait(cluster, 0.3)
    if answers:
        raise Violation("linearizability", "one voter of three has confirmed a read")


def a_late_answer_gives_no_new_lease(cluster: Cluster) -> None:
    """The lease begins when the leader asks, because the voters' promise begins no earlier than that."""
    first, *others = _start(cluster)
    answers = [(machine.address, first.address) for machine in others]
    cluster.network.block(answers, give_up=False)
    _wait(cluster, 0.12)
    cluster.network.block([way[::-1] for way in answers], give_up=False)
    last_heard = first.clock()
    _wait(cluster, 0.2)
    cluster.network.unblock(answers)
    _wait(cluster, 0.25)
    if first.node.engine.read_index.lease_until > last_heard + cluster.options.election_timeout:
        raise Violation("linearizability", "the lease outlasts the promise of the voters")
