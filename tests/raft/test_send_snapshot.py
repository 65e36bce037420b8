"""How a leader sends a snapshot, whatever happens to the connection, the follower and its own office (figure 13)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from replidict.fsm.commands import NO_OP
from replidict.messages.peer_messages import AppendEntries, AppendReply, Entry, SnapshotChunk, SnapshotReply
from replidict.raft import install_snapshot
from replidict.raft.install_snapshot import GIVE_UP_AFTER, OUTGOING, SNAPSHOT
from tests.support.raft_parts import TIMEOUT, Parts, address
from tests.support.storage import rig

CHUNK = 100
TERM = 2


@pytest.fixture
def a(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Parts]:
    """The leader of `TERM`. Its log is compacted, and it has just sent `b` the first two chunks of a snapshot."""
    monkeypatch.setattr(install_snapshot, "CHUNK_BYTES", CHUNK)
    monkeypatch.setattr(install_snapshot, "WINDOW_CHUNKS", 2)
    with rig(tmp_path, founders=[address(name) for name in "abc"]) as disk:
        disk.put("k", 1)
        disk.store.tidy()
        a = Parts(disk.store, tmp_path)
        with closing(a.snapshots):
            a.lead()
            a.receive(a.replication.on_append_reply, "c", AppendReply(TERM, True, a.state.log.last_index))
            a.replication.advance_commit_index()
            a.receive(a.replication.on_append_reply, "b", AppendReply(TERM, False, 0))
            for _ in range(2):  # the first step creates the snapshot, and the second sends it
                step(a)
            assert offsets(a) == [0, CHUNK]
            yield a


def step(a: Parts) -> None:
    a.snapshots.tick()
    a.replication.send()


def chunks(a: Parts) -> list[SnapshotChunk]:
    """Return the chunks that were sent to `b` since the leader last received a message."""
    return [message for message in a.sent_to("b") if isinstance(message, SnapshotChunk)]


def offsets(a: Parts) -> list[int]:
    return [chunk.offset for chunk in chunks(a)]


def reply_to(chunk: SnapshotChunk, *, offset: int = 0, installed: bool = False) -> SnapshotReply:
    return SnapshotReply(TERM, chunk.snapshot_id, offset, installed, chunk.last_index)


def reconnect(a: Parts) -> None:
    a.network.sent.clear()
    a.peer("b").on_connected()
    a.snapshots.reconnected(a.peer("b"))


def test_the_chunks_make_up_the_file_and_entries_follow(a: Parts, tmp_path: Path) -> None:
    """The leader sends the whole snapshot file in chunks, and then continues with log entries. It advances the
    follower's match index only once the follower has installed the snapshot.
    """
    received = chunks(a)
    first = received[0]
    while (size := sum(len(chunk.data) for chunk in received)) < first.total_bytes:
        a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, offset=size))
        assert offsets(a)[0] == size
        received += chunks(a)
    assert b"".join(chunk.data for chunk in received) == (tmp_path / OUTGOING).read_bytes()
    assert a.peer("b").progress.match_index == 0

    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, installed=True))
    assert a.peer("b").progress.match_index == first.last_index
    step(a)
    (message,) = a.sent_to("b")
    assert isinstance(message, AppendEntries)
    assert (message.prev_index, message.prev_term) == (first.last_index, first.last_term)


def test_unacknowledged_chunks_are_sent_again_on_a_new_connection(a: Parts) -> None:
    """After a reconnection, the leader resends all unacknowledged chunks, because they may have been lost."""
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(chunks(a)[0], offset=CHUNK))
    assert offsets(a) == [2 * CHUNK]
    reconnect(a)
    assert offsets(a) == [CHUNK, 2 * CHUNK]


@pytest.mark.parametrize(("acknowledged", "wanted"), [(0, 0), (2 * CHUNK, 0), (2 * CHUNK, CHUNK)])
def test_a_follower_that_has_lost_chunks_gets_them_again(a: Parts, acknowledged: int, wanted: int) -> None:
    """If a follower asks for chunks that it had already acknowledged, as after a restart, the leader resends them."""
    first = chunks(a)[0]
    for offset in (acknowledged, wanted):
        a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, offset=offset))
    assert offsets(a) == [wanted, wanted + CHUNK]


@pytest.mark.parametrize(
    "wrong", [{"term": TERM - 1}, {"term": TERM + 1}, {"snapshot_id": "another"}, {"last_index": 99}], ids=str
)
def test_only_the_reply_to_this_snapshot_in_this_term_counts(a: Parts, wrong: dict[str, object]) -> None:
    """A reply with another term, snapshot id or index acknowledges no entry. A higher term also deposes the leader."""
    reply = replace(reply_to(chunks(a)[0], installed=True), **wrong)
    a.receive(a.snapshots.on_snapshot_reply, "b", reply)
    assert a.peer("b").progress.match_index == 0
    assert a.state.is_leader == (reply.term <= TERM)


def test_a_former_leader_deletes_its_snapshot(a: Parts, tmp_path: Path) -> None:
    """A leader that steps down deletes the snapshot that it was sending, and stops retaining its log for
    the follower.
    """
    a.elections.step_down(TERM)
    a.receive(a.follower.on_append_entries, "c", AppendEntries(3, 3, TERM, 4, [Entry(4, 3, NO_OP)]))
    a.snapshots.tick()
    assert not (tmp_path / OUTGOING).exists()
    assert SNAPSHOT not in a.state.store.wanted_after


def test_a_follower_that_returns_after_its_snapshot_was_deleted_gets_a_new_one(a: Parts, tmp_path: Path) -> None:
    """If a follower stays disconnected, the leader deletes its snapshot and stops retaining the log for it. When the
    follower returns, the leader creates and sends a new snapshot.
    """
    a.peer("b").on_disconnected()
    a.now += (GIVE_UP_AFTER + 1) * TIMEOUT
    step(a)
    assert not (tmp_path / OUTGOING).exists()
    assert SNAPSHOT not in a.state.store.wanted_after

    reconnect(a)
    assert offsets(a) == []
    a.receive(a.replication.on_append_reply, "b", AppendReply(TERM, False, 0))
    for _ in range(2):  # the first step creates the snapshot, and the second sends it
        step(a)
    assert offsets(a) == [0, CHUNK]
