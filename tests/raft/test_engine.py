"""The engine: which steps it takes, how it applies entries, and how it handles connections and lists of members."""

import hashlib
import random
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import pairwise
from math import inf
from pathlib import Path
from types import FrameType
from typing import Any
from unittest.mock import Mock

import msgspec
import pysyncobj
import pytest

import replidict.raft.engine
from replidict.errors import RemovedError, StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.autopilot_state import AutopilotState, Forgotten
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.local_copy.proposals import Write
from replidict.local_copy.reads import Read
from replidict.messages import peer_messages as msg
from replidict.messages.peer_messages import AddMember, ConfirmLeader, MembersAre, Message
from replidict.messages.transport import Node
from replidict.options import Options
from replidict.raft.engine import Engine
from replidict.storage import schema
from replidict.storage.directory import DIVERGED, InitialState, write_initial_metadata
from replidict.storage.store import Store
from replidict.version import LEVEL
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.basics import put, until, wait_for_leader
from tests.simulator.scenarios.members import complete_change
from tests.support.raft_parts import OPTIONS, TIMEOUT, AtOnce, Listener, Recorder, address, entries
from tests.support.storage import open_rig


def test_what_runs_of_pysyncobj() -> None:
    """When nodes elect a leader, write, add a member and lose one, the only code of PySyncObj that runs is that for
    connections and node ids, and none for Raft, the journal, snapshots, commands or pickle (E14)."""
    ran: set[str] = set()
    home = str(Path(pysyncobj.__file__).parent)

    def profile(frame: FrameType, event: str, argument: Any) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(home):
            ran.add(frame.f_code.co_qualname)

    with new_cluster(1, 3, Options()) as cluster:
        cluster.start()
        sys.setprofile(profile)
        try:
            first = wait_for_leader(cluster)
            put(first, 1)
            complete_change(cluster, AddMember("n4:7000", voter=False))
            first.crash()
            put(wait_for_leader(cluster), 2)
        finally:
            sys.setprofile(None)
    assert {name for name in ran if not name.startswith(("Transport.", "Node."))} == set()


def test_a_backlog_is_applied_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower that was down applies the entries that it missed in small steps. Like the leader, it applies up to
    twice `APPLY_BYTES` per step.
    """
    monkeypatch.setattr(replidict.raft.engine, "APPLY_BYTES", 5_000)
    with new_cluster(1, 3, Options()) as cluster:
        cluster.start()
        leader = wait_for_leader(cluster)
        follower = next(machine for machine in cluster.machines.values() if machine is not leader)
        follower.crash()
        for number in range(20):
            write = put(leader, number, "x" * 2_000)
            until(cluster, lambda write=write: write.result is not None, "it is written")  # type: ignore[misc]
        follower.start()
        assert follower.node is not None
        state = follower.node.engine.state
        applied_indexes = [follower.node.engine.state.last_applied]

        def caught_up() -> bool:
            if state.last_applied != applied_indexes[-1]:
                applied_indexes.append(state.last_applied)
            return state.last_applied >= 20 and state.last_applied == leader.node.engine.state.last_applied  # type: ignore[union-attr]

        until(cluster, caught_up, "it has caught up")
        # Two entries of 2,000 bytes fit into `APPLY_BYTES`, so each step applies four.
        assert len(applied_indexes) > 5 and {later - earlier for earlier, later in pairwise(applied_indexes[1:])} == {
            4
        }, applied_indexes


def test_few_writes_wait_for_many_in_flight() -> None:
    """While writes are in flight, the next batch is sent only once it has as many writes, or they are answered."""
    with new_cluster(1, 3, Options()) as cluster:
        cluster.start()
        leader = wait_for_leader(cluster)
        assert leader.node is not None
        first = put(leader, 0)
        until(cluster, lambda: first.answered, "the session is open")
        writes = list[Write]()
        sent = []
        for count in (2, 1, 1, 1):
            writes += [put(leader, len(writes) + number + 1) for number in range(count)]
            leader.node.proposals.step()
            sent.append(sum(write.sent for write in writes))
        assert sent == [2, 2, 4, 4]  # the third write waited for the fourth, and the fifth is still waiting
        until(cluster, lambda: all(write.answered for write in writes), "all are written")


def test_a_read_does_not_wait_for_a_silent_follower() -> None:
    """If the follower that the leader asks first is silent, the others are asked long before the next heartbeat."""
    with new_cluster(1, 3, Options()) as cluster:
        cluster.start()
        leader = wait_for_leader(cluster)
        assert leader.node is not None
        node = leader.node
        asked = list[str]()

        def read(silent: str | None = None) -> float:
            """Make a read while all messages from `silent` are dropped, and return how long it took."""

            def passes(sender: str, receiver: str, message: Message) -> bool:
                if isinstance(message, ConfirmLeader):
                    asked.append(receiver)
                return sender != silent

            asked.clear()
            cluster.network.filter = passes
            answered = list[float]()
            began = cluster.loop.now
            node.reads.submit(Read(lambda: answered.append(cluster.loop.now)))
            until(cluster, lambda: bool(answered), "the read is answered")
            return answered[0] - began

        # Let the leader learn which follower answers first.
        read()
        read()
        first = asked[0]
        assert read(silent=first) < cluster.options.heartbeat / 4
        assert set(asked) == set(cluster.machines) - {leader.address}


def test_a_lease_lasts_as_long_as_every_voter_is_silent() -> None:
    """Members tell each other their election timeouts. The leader has no lease while it doesn't know one of them."""
    with new_cluster(1, 3, Options(lease_reads=True)) as cluster:
        cluster.start()
        leader = wait_for_leader(cluster)
        assert leader.node is not None
        engine = leader.node.engine
        until(cluster, lambda: engine.read_index.lease_until > leader.clock(), "it has a lease")
        message = engine.members_are()
        assert message.election_timeout == cluster.options.election_timeout
        # One follower now reports a timeout of 0, which means "unknown".
        engine.on_message(next(iter(engine.peers)), msgspec.structs.replace(message, election_timeout=0.0))
        cluster.loop.run_until(cluster.loop.now + 1)
        assert engine.state.is_leader and engine.read_index.lease_until <= leader.clock()


@pytest.mark.parametrize("is_in_log", [True, False])
def test_a_leader_steps_down_if_it_has_missed_a_configuration(is_in_log: bool) -> None:
    """A leader steps down when it learns of a committed configuration that is not in its log, because it was elected by
    an outdated set of members. If the configuration is in its log, it stays the leader.
    """
    with new_cluster(1, 3, Options()) as cluster:
        cluster.start()
        leader = wait_for_leader(cluster)
        written = put(leader, 1)
        until(cluster, lambda: written.answered, "the leader has committed an entry")
        assert leader.node is not None
        engine = leader.node.engine
        engine.reconfiguration.ask(AddMember("n4:7000", voter=False), lambda verdict, why: None)
        members = engine.state.members.stored()
        index = members.index if is_in_log else members.index + 1
        reported = msgspec.structs.replace(
            engine.members_are(), index=index, learners=members.learners, readers=members.readers,
            node_ids=members.node_ids,
        )  # fmt: skip
        engine.on_members_reported(reported)
        assert engine.state.is_leader == is_in_log
        assert engine.store.member.members.index == index


def test_who_has_a_leader_believes_no_stranger() -> None:
    """While a node has a leader, it ignores what a node that is not a member says about the membership. It listens to
    that only when it has no leader (4.1)."""
    with new_cluster(6, 3, Options()) as cluster:
        cluster.start()
        leader = wait_for_leader(cluster)
        follower = next(machine for machine in cluster.machines.values() if machine is not leader)
        assert leader.node is not None and follower.node is not None
        foreign_members = MembersAre(1, 10**6, ["n9:7000"], [], {}, [])
        for engine in (leader.node.engine, follower.node.engine):
            before = engine.state.members
            engine.on_non_member(foreign_members, msg.Lineage())
            assert engine.state.members == before

        # Without a leader, the follower believes the message, which does not list it as a member.
        follower_engine = follower.node.engine
        for machine in cluster.machines.values():
            if machine is not follower:
                machine.crash()
        until(cluster, lambda: not follower_engine.elections.leader_is_alive(), "it has no leader")
        with pytest.raises(RemovedError):
            follower_engine.on_non_member(foreign_members, msg.Lineage())


# -- a single engine --------------------------------------------------------------------------------------------------

A, B, C, D = map(address, "abcd")
THREE = schema.Members(0, [A, B, C], [])
IDS = {A: "id a", B: "id b", C: "id c"}
DISCOVERED = schema.Members(0, [A, B, C], [], IDS, autopilot=AutopilotState(3))
"""Three members that were started with `discover`."""


class Rig:
    """The engine of node `a`, with a store in memory. The clock stands still until the test sets `now`."""

    def __init__(self, store: Store, directory: Path) -> None:
        self.now = 0.0
        self.network = Recorder()
        self.transport = Mock(wraps=self.network, certificate_ends=None)
        self.transport.setOnNodeConnectedCallback = self.transport.setOnNodeDisconnectedCallback = Mock()
        self.listener = Mock(wraps=Listener(), **{"gil_wait.return_value": 0.0})
        self.before_applying = Mock()
        self.machine = StateMachine(DEFAULT_CODEC)
        self.engine = Engine(
            listener=self.listener, store=store, machine=self.machine, transport=lambda *_: self.transport,
            options=OPTIONS, clock=lambda: self.now, rng=random.Random(1), background=AtOnce(),
            snapshot_directory=directory, stamp=lambda command, term: command, before_applying=self.before_applying,
            leader_priority=1, voter_count=None, voter=True, zone="", node_id_at=None, wall_clock=lambda: self.now,
        )  # fmt: skip
        self.state = self.engine.state
        for name in list(self.engine.peers):
            self.connect(name)
        self.run()

    def run(self) -> None:
        """Take only the steps that the engine asks for, as a node does between two timers."""
        engine = self.engine
        for _ in range(20):
            if engine.needs_full_step:
                engine.step()
            elif engine.needs_replication:
                engine.replicate()
            else:
                return
        pytest.fail("the engine never comes to rest")

    def connect(self, name: str, process_id: str = "1", at: str | None = None) -> None:
        self.engine.admission.identify(name, msg.Process(f"id {name[0]}", process_id), at or name)
        self.engine.on_connected(Node(name))

    def receive(self, name: str, message: Message) -> None:
        """Forget the messages that were sent so far, and handle this one."""
        self.network.sent.clear()
        self.engine.on_message(name, message)
        self.run()

    def sent[Received: Message](self, name: str, kind: type[Received]) -> list[Received]:
        return [each for receiver, each in self.network.sent if address(receiver) == name and type(each) is kind]

    def follow(self, log: str = "", committed: int = 0) -> None:
        """Receive these entries from `b`, the leader of term 1."""
        self.receive(B, msg.AppendEntries(1, 0, 0, committed, entries(log)))

    def lead(self, followers: tuple[str, ...] = (B, C)) -> None:
        """Win term 1, and have these followers acknowledge its first entry."""
        self.now += 3 * TIMEOUT
        self.engine.step()
        self.receive(B, msg.VoteReply(0, granted=True, pre=True, asked=1))
        self.receive(B, msg.VoteReply(1, granted=True, pre=False, asked=1))
        assert self.state.is_leader
        for name in followers:
            self.receive(name, msg.AppendReply(1, True, 1, round=1))

    def write(self) -> None:
        """Leader: append an entry, and take a short step."""
        self.engine.propose(cmd.NO_OP)
        self.engine.replicate()

    def stored(self, name: str) -> Any:
        """Return a fact from the database, which is what a restart would find."""
        return schema.read_metadata(schema.metadata_rows(self.engine.store.file.db))[name]


Start = Callable[..., Rig]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """A function that starts node `a` with these members, and connects it to all of them."""
    with ExitStack() as stack:

        def start_node(members: schema.Members = THREE) -> Rig:
            connection = sqlite3.connect(":memory:", isolation_level=None)
            schema.create(connection)
            write_initial_metadata(connection, A, InitialState("cluster", "id a", members))
            store = Store(connection, "file:///a", log_retain=1000)
            stack.callback(store.close)
            return Rig(store, tmp_path)

        yield start_node


@pytest.fixture
def a(start: Start) -> Rig:
    return start()


def members_are(index: int = 0, voters: tuple[str, ...] = (A, B, C), **fields: Any) -> MembersAre:
    return MembersAre(1, index, list(voters), [], {}, [], **fields)


def configuration(index: int, *voters: str) -> msg.Entry:
    return msg.Entry(index, 1, cmd.encode(cmd.Configuration(list(voters), [], {}, [])))


# -- steps


def test_nothing_is_promised_before_it_is_on_disk(a: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the disk fails, the node stops without sending the vote and the acknowledgement that waited for it."""
    a.now += 2 * TIMEOUT
    a.engine.on_message(B, msg.RequestVote(1, 0, 0))
    a.engine.on_message(B, msg.AppendEntries(1, 0, 0, 1, entries("1")))
    monkeypatch.setattr(Store, "commit", Mock(side_effect=StorageError("the disk has failed")))
    with pytest.raises(StorageError):
        a.run()
    assert a.sent(B, msg.VoteReply) == a.sent(B, msg.AppendReply) == []
    assert a.state.last_applied == 0


def test_a_leader_applies_only_what_is_on_its_own_disk(a: Rig) -> None:
    """A committed entry is not applied before this node has stored it, or its state could get ahead of its log."""
    a.lead()
    a.engine.propose(cmd.NO_OP)
    a.state.commit_index = 2
    a.engine.apply()
    assert a.machine.applied_index == 1
    a.engine.replicate()
    assert a.machine.applied_index == 2


def test_a_write_needs_no_timer(start: Start) -> None:
    """A leader applies an entry as soon as a majority has it. The only voter does so in the step that stores it."""
    leader = start()
    leader.lead()
    leader.write()
    assert leader.machine.applied_index == 1
    leader.receive(B, msg.AppendReply(1, True, 2))
    assert leader.machine.applied_index == 2
    only_voter = start(schema.Members(0, [A], [B], readers=[B]))
    only_voter.lead(followers=(B,))
    only_voter.write()
    assert only_voter.machine.applied_index == 2


def test_the_leaders_own_disk_may_complete_a_majority(a: Rig) -> None:
    """If a follower acknowledges an entry before the leader has stored it, the step that stores it commits it."""
    a.lead()
    a.engine.propose(cmd.NO_OP)
    a.engine.replication.send()
    a.receive(B, msg.AppendReply(1, True, 2))
    assert a.machine.applied_index == 2


def test_a_follower_applies_a_whole_backlog_without_a_timer(a: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower asks for steps until it has applied all that is committed, and names each batch beforehand."""
    monkeypatch.setattr(replidict.raft.engine, "APPLY_AT_ONCE", 2)
    a.follow("1" * 10)
    a.receive(B, msg.CommitTo(1, 9))
    assert a.machine.applied_index == 9
    assert [call.args for call in a.before_applying.call_args_list] == [(2, 1), (4, 1), (6, 1), (8, 1), (9, 1)]
    a.listener.on_outcome.assert_not_called()


def test_a_follower_applies_as_much_per_step_as_a_leader(a: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy leader applies two batches in each step. A follower that applied only one might never catch up."""
    monkeypatch.setattr(replidict.raft.engine, "APPLY_AT_ONCE", 2)
    a.engine.on_message(B, msg.AppendEntries(1, 0, 0, 6, entries("111111")))
    a.engine.replicate()
    assert a.machine.applied_index == 4


def test_the_node_hears_of_changed_system_rows(a: Rig) -> None:
    """Leases, locks and the feature level are system rows. The node must learn when an entry changes one of them."""
    command = cmd.encode(cmd.RaiseLevel(2, "0" * 32))
    a.receive(B, msg.AppendEntries(1, 0, 0, 1, [msg.Entry(1, 1, command)]))
    (changes,) = a.listener.on_changes.call_args.args
    assert "level" in changes.system_rows


def test_applying_pauses_after_many_changes(a: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """Entries that change many rows are applied one at a time, so that heartbeats are not delayed."""
    a.follow("111")
    a.state.commit_index = 3
    monkeypatch.setattr(StateMachine, "has_many_changes", True)
    a.engine.apply()
    assert a.state.last_applied == a.machine.applied_index == 1


def test_a_digest_is_computed_at_the_index_that_was_asked_for(a: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower computes its digest right after the entry that the leader has named. With the digest of another
    state, a healthy node would be taken for a diverged one."""
    monkeypatch.setattr(a.engine.digest_comparison, "_digest", lambda: b"at %d" % a.machine.applied_index)
    question = msg.DigestAt(3, b"at 3")
    a.receive(B, msg.AppendEntries(1, 0, 0, 1, entries("11111"), digest=question))
    assert a.machine.applied_index == 1
    a.receive(B, msg.CommitTo(1, 5))
    a.receive(B, msg.AppendEntries(1, 5, 1, 5, []))
    assert a.sent(B, msg.AppendReply)[0].digest == question
    assert a.machine.applied_index == 5


def test_a_digest_that_can_no_longer_be_computed_holds_nothing_up(a: Rig) -> None:
    """A snapshot may take a follower exactly to the index of a wanted digest. It still applies the later entries."""
    a.follow("111", committed=1)
    a.engine.digest_comparison.wanted = 1
    a.receive(B, msg.CommitTo(1, 3))
    assert a.machine.applied_index == 3


def test_a_followers_copy_is_fresh_once_it_has_applied_the_commit_index(a: Rig) -> None:
    """A read with a limit on staleness need not wait for the next full step after the entries have been applied."""
    a.follow("1")
    a.now = 0.5
    a.receive(B, msg.AppendEntries(1, 1, 1, 2, entries("11", after=1), echo=0.25, age=0.0))
    assert 0 < a.engine.read_index.fresh_as_of <= 0.25


def test_the_next_timer_is_the_heartbeat_or_the_election(a: Rig) -> None:
    """A follower wakes for its election, and a leader one heartbeat interval after its last messages."""
    assert TIMEOUT <= a.engine.timers_due() <= 2 * TIMEOUT
    a.lead()
    sent_at = a.now
    a.now += OPTIONS.heartbeat / 2
    assert a.engine.timers_due() == sent_at + OPTIONS.heartbeat


def test_only_a_real_write_is_timed(a: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node measures its disk by the steps that write. Idle steps would make a slow disk look fast."""
    commit = Store.commit

    def slow_commit(store: Store, commit_index: int) -> bool:
        a.now += 0.125 * store.pending
        return commit(store, commit_index)

    monkeypatch.setattr(Store, "commit", slow_commit)
    for length in range(1, 20):
        a.follow("1" * length)
        a.engine.step()
        a.engine.step()
    assert a.engine.handover.commits.median == 0.125


def test_an_answer_outlasts_a_full_send_queue(a: Rig) -> None:
    """An answer that did not fit into the send queue is sent by a later step, because the peer won't ask again."""
    a.network.full = True
    a.receive(B, msg.ChangeRequest(0, 7, msg.TransferTo()))
    a.network.full = False
    a.engine.step()
    assert [reply.request_id for reply in a.sent(B, msg.ChangeReply)] == [7]


@pytest.mark.parametrize(
    "event",
    [
        lambda a: a.engine.on_disconnected(Node(B)),
        lambda a: a.engine.on_message(C, msg.AppendEntries(2, 0, 0, 0, entries("2"))),
        lambda a: a.engine.on_message(C, msg.AppendReply(2, True, 0)),
        lambda a: a.engine.on_message(C, msg.LeaderConfirmed(2, 1)),
    ],
    ids=["disconnected", "entries", "acknowledgement", "confirmation"],
)
def test_a_read_fails_at_once_when_its_leader_is_lost(a: Rig, event: Callable[[Rig], None]) -> None:
    """A follower's read fails without a timer if the connection ends or any message shows a higher term."""
    a.follow("1")
    answers = list[int | None]()
    a.engine.read_index.ask(answers.append)
    event(a)
    a.run()
    assert answers == [None]


def test_a_new_leader_is_reported_at_once(start: Start) -> None:
    """A node tells its peers who leads as soon as it knows, even if it was in that leader's term before."""
    for message in msg.AppendEntries(1, 0, 0, 0, entries("1")), ConfirmLeader(1, 0):
        a = start()
        a.receive(C, msg.ProposeRefused(1, None))
        a.receive(B, message)
        assert [report.leader for report in a.sent(C, msg.LinksAre)] == [B]


def test_a_late_follower_is_served_without_a_timer(a: Rig) -> None:
    """A reply about committed entries still gets a follower what it waits for: the commit index, or more entries."""
    a.lead()
    a.write()
    a.receive(B, msg.AppendReply(1, True, 2))
    a.receive(C, msg.AppendReply(1, True, 2, attentive=True))
    assert a.sent(C, msg.CommitTo) == [msg.CommitTo(1, 2)]

    a.receive(C, msg.AppendReply(1, False, 1))
    assert a.sent(C, msg.AppendEntries)[0].prev_index == 1
    a.receive(C, msg.AppendReply(1, True, 2))

    a.network.full = True
    a.write()
    a.network.full = False
    a.receive(C, msg.AppendReply(1, True, 2))
    assert a.sent(C, msg.AppendEntries)[0].prev_index == 2


def test_commands_are_held_while_leadership_is_transferred(a: Rig) -> None:
    """During a transfer the log does not grow, and the target is told to stand as soon as it has all of it. If the
    transfer fails, the commands are appended."""
    a.lead()
    a.write()
    a.receive(B, msg.AppendReply(1, True, 2))
    assert a.engine.transfer.begin(C)
    a.engine.propose(cmd.NO_OP)
    a.receive(C, msg.AppendReply(1, True, 2))
    assert a.sent(C, msg.TimeoutNow) and a.engine.last_index() == 2
    a.now += TIMEOUT
    a.receive(B, msg.AppendReply(1, True, 2))
    assert a.engine.last_index() == 3


def test_a_learner_is_promoted_when_it_has_caught_up(start: Start) -> None:
    """The acknowledgement with which a learner catches up makes it a voter, without a timer."""
    a = start(schema.Members(0, [A, B, C], [D]))
    a.lead()
    a.write()
    a.receive(B, msg.AppendReply(1, True, 2))
    a.receive(D, msg.AppendReply(1, True, 0, round=1))
    assert D not in a.state.members.voters
    a.receive(D, msg.AppendReply(1, True, 2))
    assert D in a.state.members.voters


def test_a_deposed_leader_says_so_at_once(a: Rig) -> None:
    """Even an acknowledgement deposes a leader if its term is higher, and the peers are told without a timer."""
    a.lead()
    a.receive(B, msg.AppendReply(2, True, 0))
    assert [report.leader for report in a.sent(C, msg.LinksAre)] == [None]


def test_entries_that_are_appended_late_in_a_step_get_another_step(start: Start) -> None:
    """An entry that is appended after a full step's write to disk is stored and committed without a timer."""
    a = start(schema.Members(0, [A], [B], readers=[B]))
    a.lead(followers=(B,))
    a.before_applying.side_effect = lambda index, term: index == 2 and a.engine.propose(cmd.NO_OP)
    a.engine.propose(cmd.NO_OP)
    a.engine.step()
    a.run()
    assert a.machine.applied_index == 3


def test_a_leader_that_has_lost_its_last_peer_can_sleep(start: Start) -> None:
    """No commit index stays due for a removed peer, or the node would take one step after another for ever."""
    a = start(schema.Members(0, [A], [B], readers=[B]))
    a.lead(followers=(B,))
    a.write()
    assert a.engine.replication.commit_due < inf
    a.engine.propose(configuration(3, A).command)
    a.engine.replicate()
    assert a.engine.replication.commit_due == inf


def test_full_steps_keep_the_reports_up_to_date(start: Start) -> None:
    """A leader tells its followers how many voters may fail, and asks for their digests. A follower says how well it
    could lead."""
    leader = start()
    leader.lead()
    for _ in range(2):
        leader.now += OPTIONS.heartbeat
        leader.engine.step()
    assert leader.sent(B, msg.AppendEntries)[-1].failure_tolerance == 1
    assert leader.engine.digest_comparison.latest is not None
    follower = start()
    follower.follow()
    assert follower.sent(B, msg.AppendReply)[-1].fitness is not None


# -- connections


def test_events_about_a_node_that_is_no_member_are_ignored(a: Rig) -> None:
    """The transport may still report on a member that was just removed. That neither counts nor stops the node."""
    engine = a.engine
    a.network.sent.clear()
    assert engine.admission.process_refusal(D, msg.Process("id d")) is None
    a.connect(D)
    engine.on_message(D, msg.AppendEntries(5, 0, 0, 0, []))
    engine.on_disconnected(Node(D))
    engine.peer_closed(D, may_hold_lease=False)
    engine.peer_refused(D)
    assert a.state.term == 0 and a.network.sent == []
    a.lead()
    engine.on_partial_message(D)


def test_a_new_connection_begins_with_the_members_and_the_leader(a: Rig) -> None:
    """A node first sends the members. Only a leader then claims to lead, or the peer would follow a follower."""
    assert a.sent(B, ConfirmLeader) == []
    a.lead()
    a.engine.on_disconnected(Node(B))
    a.run()
    assert set(a.sent(C, msg.LinksAre)[-1].links) == {C}
    a.network.sent.clear()
    a.connect(B)
    assert [type(message) for _, message in a.network.sent] == [MembersAre, ConfirmLeader]
    a.run()
    assert set(a.sent(C, msg.LinksAre)[-1].links) == {B, C}


def test_a_snapshot_is_resumed_on_a_new_connection(tmp_path: Path) -> None:
    """The chunks that were in flight on a broken connection are sent again, or the follower would wait for ever."""
    with open_rig(tmp_path, founders=[A, B, C]) as disk:
        disk.put("k", 1)
        disk.store.tidy()
        a = Rig(disk.store, tmp_path)
        with closing(a.engine.snapshots):
            a.engine.elections._become_candidate(transfer=False)
            a.receive(B, msg.VoteReply(2, granted=True, pre=False, asked=2))
            a.receive(B, msg.AppendReply(2, False, 0))
            for _ in range(2):  # the first step creates the snapshot, and the second sends it
                a.engine.step()
            chunks = a.sent(B, msg.SnapshotChunk)
            a.engine.on_disconnected(Node(B))
            a.network.sent.clear()
            a.connect(B)
            assert chunks and a.sent(B, msg.SnapshotChunk) == chunks


def test_part_of_a_message_counts_only_between_leader_and_follower(start: Start) -> None:
    """The bytes of a long message keep a leader in office, and are acknowledged at once if they are the leader's."""
    follower = start()
    follower.follow()
    follower.now += TIMEOUT
    follower.engine.on_partial_message(C)
    assert not follower.engine.elections.leader_is_alive()
    follower.network.sent.clear()
    follower.engine.on_partial_message(B)
    follower.run()
    assert follower.engine.elections.leader_is_alive() and follower.sent(B, msg.AppendReply)

    leader = start()
    leader.lead()
    for _ in range(6):
        leader.now += TIMEOUT / 2
        leader.engine.on_partial_message(B)
        leader.engine.step()
    assert leader.state.is_leader


def test_a_crashed_leader_is_noticed_without_a_timer(a: Rig) -> None:
    """A follower probes a leader that has closed its connection, and reports at once that the leader is gone."""
    a.follow()
    a.engine.on_disconnected(Node(B))
    a.engine.peer_closed(B, may_hold_lease=False)
    a.run()
    assert a.network.probed == ["b"]
    a.engine.peer_refused(B)
    a.run()
    assert a.sent(C, msg.LinksAre)[-1].leader is None


def test_a_second_process_of_a_member_is_refused_and_reported(a: Rig) -> None:
    """While a member is connected, another process with its id is refused. The peers are told, and the connected
    process is asked whether it is alive. A node that is told that it is the duplicate stops."""
    rival = msg.Process("id b", "2")
    code, _ = a.engine.admission.process_refusal(B, rival)
    a.run()
    assert code == "occupied"
    assert a.sent(C, msg.LinksAre)[-1].refused == {B: [rival]}
    assert a.sent(B, msg.MembersRequest)
    with pytest.raises(StorageError, match="is a copy"):
        a.engine.admission.on_duplicate(B, "another process is running")


def test_a_member_is_closing_until_another_process_of_it_connects(a: Rig) -> None:
    """A node keeps what a peer reports about itself, and passes on that it is closing until it has restarted."""
    a.receive(B, members_are(election_timeout=7.0, voter_count=5, voter=False, zone="west", closing=True))
    peer = a.engine.peers[B]
    assert (peer.election_timeout, peer.voter_count, peer.voter, peer.zone) == (7.0, 5, False, "west")
    for process_id, reported in ("1", {B: "1"}), ("2", {}):
        assert a.sent(C, msg.LinksAre)[-1].closing == {B: "1"}
        a.engine.on_disconnected(Node(B))
        a.connect(B, process_id)
        a.run()
        assert a.sent(C, msg.LinksAre)[-1].closing == reported


def test_a_member_that_moves_must_bring_what_it_has_acknowledged(start: Start) -> None:
    """A node learns a member's address from its connection or from a peer. An older copy of that member's directory
    is refused at another address, even if this node no longer leads when the connection ends."""
    a = start(DISCOVERED)
    a.connect(B, at="moved:1")
    assert a.engine.address_of(B) == "moved:1"
    a.lead()
    a.engine.step()
    a.receive(C, msg.AppendEntries(2, 1, 1, 1, []))
    a.engine.on_disconnected(Node(B))
    assert a.engine.admission.old_copy_refusal("id b", "elsewhere:1", last_index=0)
    assert a.engine.admission.old_copy_refusal("id b", "elsewhere:1", last_index=1) is None
    a.receive(C, msg.LinksAre(2, C, {B: msg.Link(msg.Process("id b", "2"), [], "elsewhere:1")}, {}))
    assert a.engine.address_of(B) == "elsewhere:1"
    assert a.engine.admission.process_refusal(B, msg.Process("id b", "3"))


def test_a_connection_does_not_pass_to_the_next_holder_of_a_name(start: Start) -> None:
    """If a member's name is given to another node, the old node's messages must not count for the new one."""
    a = start(DISCOVERED)
    a.receive(C, MembersAre(1, 5, [A, B, C], [], IDS | {B: "id new"}, [], autopilot=AutopilotState(3)))
    a.transport.dropNode.assert_called_once_with(Node(B))


def test_a_member_that_has_lost_its_disk_is_refused(start: Start) -> None:
    """A node with another id than the configured or first seen one is refused: it has forgotten its votes and entries.
    The refusal gives advice, unless the cluster replaces members by itself."""
    founder = start()
    assert founder.engine.admission.identity_refusal(B, "id new") is None  # nothing depends on its disk yet
    founder.follow()
    assert founder.engine.admission.identity_refusal(B, "id b") is None
    refusal = founder.engine.admission.identity_refusal(B, "id new")
    received = refusal.replace(B, "localhost:7403")[:300]  # the handshake cuts it off there
    for part in ("runs on another directory", "With peers=", "replidict remove localhost:7403", "join="):
        assert part in received
    assert "another node than the expected" in start(DISCOVERED).engine.admission.identity_refusal(B, "id new")


# -- members


def test_an_applied_configuration_is_stored_and_announced(a: Rig) -> None:
    """Once a configuration is applied, it is on disk, and all peers are told, including the one that it removes."""
    a.follow("1")
    a.receive(B, msg.AppendEntries(1, 1, 1, 1, [configuration(2, A, B)]))
    assert a.stored("members") == THREE
    a.receive(B, msg.CommitTo(1, 2))
    assert a.stored("members").voters == [A, B]
    assert [message.index for message in a.sent(C, MembersAre)] == [2]
    assert set(a.engine.peers) == {B}


def test_an_uncommitted_configuration_is_not_announced(a: Rig) -> None:
    """A peer that connects is told the committed members, even if the log has a later configuration. The peer adopts
    the list for good, whereas the next leader may still replace an uncommitted entry."""
    a.follow("1")
    a.receive(B, msg.AppendEntries(1, 1, 1, 1, [configuration(2, A, B, C, D)]))
    assert a.state.members.voters == {A, B, C, D}
    a.engine.on_disconnected(Node(C))
    a.connect(C)
    assert [(message.index, message.voters) for message in a.sent(C, MembersAre)] == [(0, [A, B, C])]


def test_a_reported_configuration_never_goes_back(a: Rig) -> None:
    """A follower stores a newer list of members and keeps its leader. Older lists and entries don't replace it."""
    a.follow("1")
    a.receive(C, members_are(5, (A, B, C, D)))
    assert a.state.leader == B and set(a.engine.peers) == {B, C, D}
    a.receive(C, members_are(4, (B, C)))
    a.receive(B, msg.AppendEntries(1, 1, 1, 2, [configuration(2, B, C)]))
    assert a.stored("members").index == a.state.members.index == 5


def test_a_candidate_gives_up_if_it_has_missed_a_configuration(a: Rig) -> None:
    """Votes that were asked for among outdated members don't elect a candidate."""
    a.now += 3 * TIMEOUT
    a.engine.step()
    a.receive(B, msg.VoteReply(0, granted=True, pre=True, asked=1))
    a.receive(B, members_are(5, (A, B, D)))
    a.receive(B, msg.VoteReply(1, granted=True, pre=False, asked=1))
    assert not a.state.is_leader


def test_a_removal_is_on_disk_before_the_node_stops(a: Rig) -> None:
    """A removed node must not come back as a member after a restart."""
    with pytest.raises(RemovedError):
        a.receive(B, members_are(5, (B, C)))
    assert a.stored("members").voters == [B, C]


def test_a_node_that_enters_a_cluster_works_with_its_members(start: Start) -> None:
    """After joining, a node takes the members from its store, and connects to them."""
    a = start(schema.Members(0, [], []))
    a.engine.store.member.enter(schema.Identity("cluster", "id a", A), schema.Members(5, [B, C], [A]))
    a.transport.reset_mock()
    a.engine.enter()
    a.run()
    a.transport.tick.assert_called()  # this is when the transport connects
    assert a.state.members.voters == set(a.engine.peers) == {B, C}


def test_full_steps_measure_a_lost_members_silence(start: Start) -> None:
    """With `discover`, the leader counts how long a member has been silent, so that it can replace that member."""
    a = start(DISCOVERED)
    a.lead()
    a.engine.on_disconnected(Node(C))
    for _ in range(4):
        a.now += TIMEOUT / 2
        a.receive(B, msg.AppendReply(1, True, 1))
        a.engine.step()
    assert a.engine.peers[B].silence < a.engine.peers[C].silence


def test_silence_is_forgotten_when_a_cluster_stops_using_discover(start: Start) -> None:
    """Only the autopilot measures a member's silence. Once it is off, the status must not show an old value for ever,
    not even on a node that has only just joined."""
    a = start(schema.Members(0, [], []))
    a.engine.store.member.enter(schema.Identity("cluster", "id a", A), msgspec.structs.replace(DISCOVERED, index=5))
    a.engine.enter()
    a.engine.peers[C].silence = 3.0
    a.engine.on_members_reported(members_are(6))
    assert a.engine.peers[C].silence == 0


# -- other histories


def lineage(origin: bytes, members_index: int = 9, level: int = cmd.FINAL_ORIGIN_LEVEL) -> msg.Lineage:
    return msg.Lineage(origin and hashlib.sha256(origin).digest(), members_index, level)


def set_origin(a: Rig, origin: bytes, level: int = cmd.FINAL_ORIGIN_LEVEL) -> None:
    a.machine.system_rows.encoded["identity"] = origin
    a.machine.level = level


def with_other_founder(a: Rig, theirs: msg.Lineage) -> msg.Lineage:
    """Give the node a roster, and return a lineage whose roster contradicts it."""
    a.receive(B, members_are(roster=IDS))
    roster = {name: node_id + 1 for name, node_id in a.engine.lineage().roster.items()}
    return msgspec.structs.replace(theirs, roster=roster)


def test_only_a_newer_list_of_the_same_cluster_shows_missed_changes(start: Start) -> None:
    """A node at a member's address may have replaced it only if it has a newer list of members and the same origin. A
    node that has just joined has no origin to compare, but an empty founder believes nobody."""
    founder = start()
    assert not founder.engine.admission.has_missed_changes(lineage(b"ours"))
    assert not founder.engine.admission.has_missed_changes(lineage(b""))
    set_origin(founder, b"ours")
    assert founder.engine.admission.has_missed_changes(lineage(b"ours"))
    assert not founder.engine.admission.has_missed_changes(lineage(b"ours", members_index=0))
    assert not founder.engine.admission.has_missed_changes(with_other_founder(founder, lineage(b"ours")))

    newcomer = start(schema.Members(5, [B, C], [A]))
    assert newcomer.engine.admission.has_missed_changes(lineage(b"ours"))
    newcomer.follow("1")
    assert not newcomer.engine.admission.has_missed_changes(lineage(b"ours"))


def test_a_stranger_that_may_be_of_another_cluster_changes_no_members(a: Rig) -> None:
    """A node without a leader adopts a stranger's list of members, unless the stranger's roster differs, or it lacks
    this node's final origin. Releases that send no lineage are believed."""
    a.now += TIMEOUT

    def is_believed(theirs: msg.Lineage) -> bool:
        index = a.state.members.index + 1
        a.engine.on_non_member(members_are(index), theirs)
        a.run()
        return a.stored("members").index == index

    set_origin(a, b"ours", cmd.FINAL_ORIGIN_LEVEL - 1)
    assert is_believed(lineage(b"replaced"))
    set_origin(a, b"ours")
    assert is_believed(lineage(b"ours")) and is_believed(msg.Lineage())
    assert not is_believed(lineage(b""))
    assert not is_believed(lineage(b"theirs", level=1))
    assert not is_believed(with_other_founder(a, lineage(b"ours")))


def test_the_announcement_to_members_has_the_roster(a: Rig) -> None:
    """Members need it to notice another history. Strangers get the list of members without it."""
    a.receive(B, members_are(roster=IDS))
    assert a.engine._announcement().roster[B] == IDS[B]
    assert not a.engine.members_are().roster


def test_a_member_keeps_its_name_at_another_address(a: Rig) -> None:
    """The engine recognizes a member by its id."""
    a.receive(B, msgspec.structs.replace(members_are(5), node_ids=IDS))
    assert a.engine.name_of(IDS[B], "elsewhere:1") == B


def test_a_leader_takes_back_a_forgotten_member_that_calls(start: Start) -> None:
    """A member that was removed for its silence becomes a standby."""
    autopilot = AutopilotState(3, forgotten=[Forgotten("f:1", "id f", False)])
    a = start(schema.Members(0, [A, B, C], [], IDS, autopilot=autopilot))
    a.lead()
    a.machine.level = LEVEL
    a.engine.on_non_member(msgspec.structs.replace(members_are(), node_id="id f", voter_count=3), msg.Lineage())
    assert a.state.members.standbys == {"f:1"}


def test_a_peer_with_another_history_changes_no_members(a: Rig) -> None:
    """A member whose roster contradicts this node's is refused and reported, and its list of members is ignored."""
    theirs = with_other_founder(a, lineage(b""))
    a.receive(C, members_are(5, (B, C), roster={B: "id other"}))
    assert a.state.members.index == 0
    assert "different histories" in a.engine.admission.history_refusal(C, "id c", 1, theirs, is_last_check=True)
    assert a.engine.roster.other_histories() == [C]


def test_a_founder_stands_aside_if_another_node_had_its_address(a: Rig) -> None:
    """A founder that may have lost its disk stores at once who has said so, so that a restart does not forget it."""
    a.engine.admission.on_identity_conflict(B, lineage(b"theirs"))
    a.run()
    assert a.stored("pins").witnesses == [B]


def test_only_a_sole_founder_stops_as_a_second_cluster(start: Start, tmp_path: Path) -> None:
    """A node that has created a cluster alone stops for good if another node had its address. That does not hold for
    the last voter of a larger cluster, or with `discover`, where addresses pass from one node to another."""
    for members in schema.Members(5, [A], [B]), schema.Members(0, [A], [], autopilot=AutopilotState(3)):
        start(members).engine.admission.on_identity_conflict(B, lineage(b"theirs"))
    assert not (tmp_path / DIVERGED).exists()
    with pytest.raises(StorageError, match="second cluster"):
        start(schema.Members(0, [A], [])).engine.admission.on_identity_conflict(B, lineage(b"theirs"))
    assert (tmp_path / DIVERGED).exists()
