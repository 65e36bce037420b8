"""The engine: which code of PySyncObj it uses, and how it applies entries and handles reads."""

from __future__ import annotations

import sys
from itertools import pairwise
from pathlib import Path
from types import FrameType
from typing import Any

import msgspec
import pysyncobj
import pytest

import replidict.raft.engine
from replidict.errors import RemovedError
from replidict.local_copy.proposals import Write
from replidict.local_copy.reads import Read
from replidict.messages.peer_messages import AddMember, ConfirmLeader, MembersAre, Message
from replidict.options import Options
from tests.simulator.member_scenarios import complete_change
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios import put, until, wait_for_leader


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
            engine.on_non_member(foreign_members)
            assert engine.state.members == before

        # Without a leader, the follower believes the message, which does not list it as a member.
        follower_engine = follower.node.engine
        for machine in cluster.machines.values():
            if machine is not follower:
                machine.crash()
        until(cluster, lambda: not follower_engine.elections.leader_is_alive(), "it has no leader")
        with pytest.raises(RemovedError):
            follower_engine.on_non_member(foreign_members)
