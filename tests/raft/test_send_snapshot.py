"""How a leader sends a snapshot, whatever happens to the connection, the follower and its own office (figure 13)."""

import os
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import DEFAULT, Mock

import pytest
from msgspec.structs import replace

from replidict.errors import StorageError
from replidict.fsm.commands import NO_OP
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.messages.peer_messages import AppendEntries, AppendReply, Entry, SnapshotChunk, SnapshotReply
from replidict.raft import install_snapshot
from replidict.raft.install_snapshot import GIVE_UP_AFTER, OUTGOING, RETRY_PAUSE, SNAPSHOT
from replidict.runtime.threads import Call
from replidict.storage import log, snapshot
from tests.support.raft_parts import TIMEOUT, AtOnce, Parts, address
from tests.support.storage import open_rig

CHUNK = 100
TERM = 2


@pytest.fixture
def a(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Parts]:
    """The leader of `TERM`. Its log is compacted, and it has just sent `b` the first two chunks of a snapshot."""
    monkeypatch.setattr(install_snapshot, "CHUNK_BYTES", CHUNK)
    monkeypatch.setattr(install_snapshot, "WINDOW_CHUNKS", 2)
    with open_rig(tmp_path, founders=[address(name) for name in "abc"]) as disk:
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
    a.snapshots.on_reconnected(a.peer("b"))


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


def new_chunks(a: Parts, name: str = "b") -> list[SnapshotChunk]:
    """Take the two steps that create and send a snapshot. Returns the chunks that they send to a follower."""
    a.network.sent.clear()
    for _ in range(2):
        step(a)
    return [message for message in a.sent_to(name) if isinstance(message, SnapshotChunk)]


def discard(a: Parts, chunk: SnapshotChunk, name: str = "b") -> None:
    """Have a follower receive the whole snapshot of this chunk, and then ask for it again, as it does after damage."""
    for offset in (chunk.total_bytes - 1, 0):
        a.receive(a.snapshots.on_snapshot_reply, name, reply_to(chunk, offset=offset))


def write_and_compact(a: Parts, count: int) -> int:
    """Commit and apply entries without `b`, and delete as much of the log as the store allows. Returns the index of
    the last deleted entry."""
    store = a.state.store
    machine = StateMachine(DEFAULT_CODEC)
    store.tidy()
    store.load_into(machine)
    for _ in range(count):
        a.log.append(NO_OP)
    a.receive(a.replication.on_append_reply, "c", AppendReply(TERM, True, store.log.last_index))
    a.replication.advance_commit_index()
    for entry in store.log.entries_from(store.applied.index + 1, 1 << 20):
        machine.apply(entry.index, entry.command)
        store.record(entry.term, machine.take_changes())
    store.tidy()
    return store.log.start.index


@pytest.fixture
def create(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Records the snapshots that are created from now on."""
    recorder = Mock(wraps=snapshot.create)
    monkeypatch.setattr(snapshot, "create", recorder)
    return recorder


def test_a_follower_that_gets_a_snapshot_is_sent_each_chunk_once(a: Parts) -> None:
    """While chunks are in flight, the leader sends only heartbeats that every log accepts. Answers to them bring no
    further chunks, and an answer to a chunk shows that the follower is alive."""
    first = chunks(a)[0]
    a.receive(a.replication.on_append_reply, "b", AppendReply(TERM, True, 0))
    a.now += TIMEOUT
    step(a)
    (heartbeat,) = a.sent_to("b")
    assert (heartbeat.prev_index, heartbeat.prev_term, heartbeat.entries) == (0, 0, [])
    # The first chunk is acknowledged twice. Only the first answer brings another chunk.
    for expected in ([2 * CHUNK], []):
        a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, offset=CHUNK))
        assert offsets(a) == expected
    assert a.peer("b").heard_at == a.now


def test_a_transfer_continues_after_the_send_queue_was_full(a: Parts) -> None:
    """If no chunk is in flight because the send queue was full, the answer to a heartbeat restarts the transfer."""
    a.network.full = True
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(chunks(a)[0], offset=2 * CHUNK))
    a.network.full = False
    a.receive(a.replication.on_append_reply, "b", AppendReply(TERM, True, 0))
    assert offsets(a) == [2 * CHUNK, 3 * CHUNK]


def test_a_follower_that_needs_no_snapshot_gets_no_chunks(a: Parts) -> None:
    """A follower that is up to date is sent no snapshot when it reconnects, even if another is getting one."""
    a.snapshots.on_reconnected(a.peer("c"))
    assert not any(isinstance(message, SnapshotChunk) for message in a.sent_to("c"))


def test_the_log_after_a_snapshot_is_kept_until_the_follower_has_caught_up(a: Parts, tmp_path: Path) -> None:
    """The leader keeps the entries that follow a snapshot until the follower was sent all committed ones. Otherwise a
    follower of a busy cluster would need one snapshot after another."""
    first = chunks(a)[0]
    step(a)
    # `write_and_compact` compacts as far as it may, and returns the last deleted index.
    assert write_and_compact(a, 0) == first.last_index
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, installed=True))
    a.snapshots.tick()
    assert write_and_compact(a, 0) == first.last_index
    assert a.snapshots.under_way

    # `b` has caught up.
    a.receive(a.replication.on_append_reply, "b", AppendReply(TERM, True, a.state.commit_index))
    a.snapshots.tick()
    assert write_and_compact(a, 0) == a.state.commit_index
    assert not a.snapshots.under_way
    assert not (tmp_path / OUTGOING).exists()


@pytest.mark.parametrize("limit", ["size of the snapshot", "leader's disk"])
def test_a_snapshot_that_the_log_has_left_behind_is_replaced(
    a: Parts, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    """The leader stops keeping its log for a slow follower if the log is too large or the disk is full. A follower that
    then installs the old snapshot gets a newer one, from its beginning."""
    first = chunks(a)[0]
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, offset=2 * CHUNK))
    write_and_compact(a, 1)
    # Reach one of the limits while `b` is still receiving the snapshot.
    with monkeypatch.context() as patched:
        if limit == "leader's disk":
            patched.setattr(a.state.store, "has_room", lambda size=0: False)
        else:
            patched.setattr(log, "LOG_RETAIN_BYTES", 0)
            patched.setattr(install_snapshot, "CATCH_UP", 0)
        for _ in range(2):
            a.snapshots.tick()
    if limit == "size of the snapshot":
        a.state.store.tidy()  # on a full disk, the leader has done that at once
    assert a.state.log.start.index == a.state.commit_index

    # `b` installs the old snapshot, and gets the first two chunks of a new one.
    a.log.append(NO_OP)
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, installed=True))
    sent = [(chunk.last_index, chunk.offset) for chunk in new_chunks(a)]
    assert sent == [(a.state.commit_index, 0), (a.state.commit_index, CHUNK)]


def test_a_transfer_ends_although_its_last_answers_come_after_the_last_chunk(a: Parts) -> None:
    """Answers that arrive after the whole file was sent don't make the leader suspect the snapshot."""
    first = chunks(a)[0]
    for missing in (2 * CHUNK, CHUNK):
        a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, offset=first.total_bytes - missing))
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, installed=True))
    assert a.peer("b").progress.match_index == first.last_index


def test_a_snapshot_of_the_leaders_last_entry_brings_a_follower_up_to_date(
    a: Parts, create: Mock, tmp_path: Path
) -> None:
    """In an idle cluster, a snapshot may include the leader's whole log. The leader deletes its outdated snapshot
    before it creates that one, so its disk never needs room for two."""

    def check_directory(*arguments: object, checked: bool) -> object:
        """Check that the old snapshot is gone, and let the real `create` run."""
        assert not (tmp_path / OUTGOING).exists()
        return DEFAULT

    create.side_effect = check_directory
    first = chunks(a)[0]
    del a.state.store.wanted_after[SNAPSHOT]  # as if the log had grown too large
    write_and_compact(a, 1)
    # `b` installs the first snapshot, but the entries after it are gone, so it gets a second.
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, installed=True))
    second = new_chunks(a)[0]
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(second, installed=True))
    assert a.peer("b").progress.match_index == a.state.log.last_index


def test_a_follower_that_asks_for_a_deleted_snapshot_gets_a_new_one(a: Parts) -> None:
    """If a follower asks for a snapshot that the leader has given up on and deleted, it gets a new one from the
    beginning."""
    first = chunks(a)[0]
    a.peer("b").on_disconnected()
    a.now += (GIVE_UP_AFTER + 1) * TIMEOUT
    step(a)
    a.peer("b").on_connected()
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, offset=0))
    assert [chunk.offset for chunk in new_chunks(a)] == [0, CHUNK]


def test_no_snapshot_is_created_for_a_disconnected_follower(a: Parts, tmp_path: Path) -> None:
    """A follower may stay away for good, so the leader doesn't fill its disk with a snapshot until it is back."""
    discard(a, chunks(a)[0])
    a.peer("b").on_disconnected()
    step(a)
    assert not (tmp_path / OUTGOING).exists()


def test_a_follower_whose_snapshot_was_replaced_starts_over(a: Parts, create: Mock) -> None:
    """If the snapshot is replaced while a follower is away, that follower gets the new one from its beginning."""
    first = chunks(a)[0]
    # `b` has nearly all of the first snapshot, and stays away until the leader gives up on it.
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, offset=first.total_bytes - 1))
    a.peer("b").on_disconnected()
    a.now += (GIVE_UP_AFTER + 1) * TIMEOUT
    step(a)

    # `c` needs a snapshot too, and gets a new one.
    write_and_compact(a, 1)
    a.receive(a.replication.on_append_reply, "c", AppendReply(TERM, False, 0))
    second = new_chunks(a, "c")[0]

    # `b` returns and asks for the first snapshot, but gets the second.
    a.peer("b").on_connected()
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, offset=0))
    assert chunks(a) == []
    assert new_chunks(a)[0] == second
    assert create.call_count == 1


@pytest.mark.parametrize(
    ("sending", "silent", "connected", "kept"),
    [(0, 0.9, False, True), (0, 1.1, False, False), (0, 9, True, True), (3, 2.9, False, True), (3, 3.1, False, False)],
)
def test_how_long_a_snapshot_is_kept_for_a_silent_follower(
    a: Parts, tmp_path: Path, sending: float, silent: float, connected: bool, kept: bool
) -> None:
    """A disconnected follower may be busy installing the snapshot. The leader waits `GIVE_UP_AFTER` election timeouts,
    or as long as the transfer has taken if that is longer. The times in the table are multiples of the former."""
    usual_wait = GIVE_UP_AFTER * TIMEOUT
    a.now += 10 * usual_wait
    discard(a, chunks(a)[0])  # the time that was spent on an earlier snapshot doesn't count
    first = new_chunks(a)[0]
    a.now += sending * usual_wait
    a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, offset=CHUNK))
    a.peer("b").connected = connected
    a.now += silent * usual_wait
    a.snapshots.tick()
    assert (tmp_path / OUTGOING).exists() == kept


def test_a_discarded_snapshot_is_replaced_by_a_checked_one(a: Parts, create: Mock) -> None:
    """If a follower discards the whole file, the damage may be the leader's, so it creates and checks a new snapshot
    for all receivers. If that is discarded too, it is replaced only while no other follower is receiving it."""
    first = chunks(a)[0]
    # `c` needs the snapshot too. Then `b` discards it, and it is replaced for both.
    a.receive(a.replication.on_append_reply, "c", AppendReply(TERM, False, 0))
    assert new_chunks(a, "c")[0] == first
    discard(a, first)
    assert chunks(a) == []
    second = new_chunks(a, "c")[0]
    assert second.offset == 0

    # `b` discards the second snapshot while `c` is receiving it, and gets the same one again.
    discard(a, second)
    assert offsets(a) == [0, CHUNK]

    # Once `c` has installed it, another discard makes the leader create a third.
    a.receive(a.snapshots.on_snapshot_reply, "c", reply_to(second, installed=True))
    discard(a, second)
    assert chunks(a) == []
    assert [chunk.offset for chunk in new_chunks(a)] == [0, CHUNK]
    assert [call.kwargs["checked"] for call in create.call_args_list] == [True, True]


def test_old_history_gives_way_to_a_new_snapshot(a: Parts, create: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader whose disk is too full for a snapshot first has its history deleted. Otherwise every attempt would fail,
    and the follower would never catch up."""

    def delete_history(needed: int = 0) -> float:
        """Replace `Store.measure`. If it is asked for room, the disk is no longer full."""
        if needed > 0:
            create.side_effect = None
        return 0.0

    discard(a, chunks(a)[0])
    create.side_effect = OSError("the disk is full")
    monkeypatch.setattr(a.state.store, "measure", delete_history)
    assert [chunk.offset for chunk in new_chunks(a)] == [0, CHUNK]


def test_a_leader_stops_if_a_snapshot_shows_damage_in_its_database(a: Parts, create: Mock) -> None:
    """A leader does not keep running after the check of a snapshot has found damage in its own database."""
    create.side_effect = StorageError("damaged")
    discard(a, chunks(a)[0])
    with pytest.raises(StorageError, match="damaged"):
        new_chunks(a)


@pytest.mark.parametrize("failure", ["created", "read"])
def test_a_snapshot_that_fails_is_created_again_after_a_pause(
    a: Parts, create: Mock, tmp_path: Path, caplog: pytest.LogCaptureFixture, failure: str
) -> None:
    """A leader that can't create or read a snapshot keeps running. It logs which follower is waiting, keeps neither the
    file nor the log for it, and tries again after `RETRY_PAUSE`."""
    first = chunks(a)[0]
    if failure == "created":
        create.side_effect = OSError("no room")
        discard(a, first)
        new_chunks(a)
        create.side_effect = None
    else:
        (tmp_path / OUTGOING).write_bytes(b"")
        a.snapshots._file.seek(0, os.SEEK_END)  # empties Python's read buffer, which may hold the whole file
        a.receive(a.snapshots.on_snapshot_reply, "b", reply_to(first, offset=first.total_bytes - 1))
    assert "a:1: b:1 needs a snapshot" in caplog.text
    assert not (tmp_path / OUTGOING).exists()
    assert write_and_compact(a, 1) == a.state.commit_index
    a.now += RETRY_PAUSE / 2
    assert new_chunks(a) == []
    a.now += RETRY_PAUSE
    assert [chunk.offset for chunk in new_chunks(a)] == [0, CHUNK]


def test_the_leader_goes_on_while_a_snapshot_is_created(a: Parts, monkeypatch: pytest.MonkeyPatch) -> None:
    """While a snapshot is created in the background, the leader doesn't wait for it or begin another. It keeps the
    entries that will follow the snapshot, and sends heartbeats that the waiting follower can accept."""
    first = chunks(a)[0]
    # The next snapshot is created only when the test runs this job.
    job = Call(partial(snapshot.create, a.state.store.file.uri, a.state.directory / OUTGOING))
    submit = Mock(return_value=job)
    monkeypatch.setattr(AtOnce, "submit", submit)
    discard(a, first)  # so `b` needs a new snapshot
    a.now += TIMEOUT
    assert new_chunks(a) == []
    assert [(message.prev_index, message.prev_term) for message in a.sent_to("b")] == [(0, 0)]
    assert a.snapshots.under_way
    assert write_and_compact(a, 1) == first.last_index  # the last index that was compacted
    assert submit.call_count == 1

    # The snapshot has turned out to be newer, so the entries that it includes need not be kept any longer.
    job.run()
    snapshot_index = new_chunks(a)[0].last_index
    assert write_and_compact(a, 1) == snapshot_index > first.last_index


def test_a_node_that_closes_deletes_its_snapshot(a: Parts, tmp_path: Path) -> None:
    """A leader that closes in the middle of a transfer leaves no snapshot file behind."""
    a.snapshots.close()
    assert not (tmp_path / OUTGOING).exists()
