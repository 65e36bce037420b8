"""One node's disk: what is written together, what a restart finds, and what is never deleted."""

import random
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from replidict.errors import StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, encode_key
from replidict.messages.peer_messages import Entry
from replidict.storage import log, schema, snapshot
from replidict.storage.directory import FILE_NAME
from replidict.storage.log import COMPACT_STEP
from replidict.storage.state import state_table
from replidict.storage.state.state_table import (
    GATHER_BYTES,
    GATHER_ENTRIES,
    GATHER_ROWS_AGAIN,
    REST_ENTRIES,
    STEP_BYTES,
)
from replidict.storage.store import CHECKPOINT_PAGES
from replidict.storage.write_ahead_log import log_bytes
from replidict.version import LEVEL
from tests.support.platforms import needs_linux
from tests.support.state_machine import reloaded
from tests.support.storage import (
    FRAME,
    Failing,
    Rig,
    copy_node_files,
    crash_and_reopen,
    current_wal_bytes,
    open_rig,
    put,
    raise_feature_level,
)

# -- commits --------------------------------------------------------------------------------------------------------


def test_one_transaction_covers_everything_gathered(tmp_path: Path) -> None:
    """Truncating the log, appending entries and voting share one commit. So a crash leaves either the old log or the
    new one, and never loses a vote that was sent (figure 2, persistent state)."""
    node = Rig(tmp_path, wrap=Failing)
    for number in range(5):
        node.append(put("k", number))
    node.store.commit()
    cut = node.log.last_index - 1
    node.log.truncate(cut)
    node.log.append([Entry(cut + number, 2, cmd.NO_OP) for number in range(500)])
    node.store.member.set_vote(2, "another")
    node.wrapped.statements.clear()
    node.store.commit()
    node.store.commit()  # nothing to write
    executed = node.wrapped.statements
    assert executed.count("BEGIN IMMEDIATE") == executed.count("COMMIT") == 1
    writes = [statement for statement in executed if not statement.startswith("SELECT")]
    assert (writes[0], writes[-1]) == ("BEGIN IMMEDIATE", "COMMIT")
    assert node.log.durable_index == cut + 499
    with crash_and_reopen(node) as restarted:
        assert (restarted.log.last_index, restarted.log.last_term) == (cut + 499, 2)
        assert (restarted.store.member.term, restarted.store.member.voted_for) == (2, "another")


@pytest.mark.parametrize(
    ("entries", "value", "statements"), [(1, "small", 1), (30, "small", 1), (40, "small", 4), (1, "x" * 20_000, None)]
)
def test_a_small_commit_is_one_statement(tmp_path: Path, entries, value, statements) -> None:
    """Each statement releases the GIL, so a few small entries are committed by their INSERT alone. Whatever needs
    several statements is still one transaction. `statements` is the expected number, or None for any."""
    with closing(raise_feature_level(Rig(tmp_path, wrap=Failing), LEVEL)) as node:
        for _ in range(entries):
            node.append(put("k", value))
        node.wrapped.statements.clear()
        node.store.commit()
        executed = node.wrapped.statements
        assert statements in (None, len(executed))
        assert statements == 1 or (executed[0], executed[-1]) == ("BEGIN IMMEDIATE", "COMMIT")
        with crash_and_reopen(node) as restarted:
            assert restarted.log.last_index == node.log.last_index


def test_the_settings_of_sqlite_are_in_force(tmp_path: Path) -> None:
    """Each commit syncs the write-ahead log. Deleted pages are not overwritten with zeros, and statement journals are
    not written to temporary files: each would write a large value once more."""
    with open_rig(tmp_path) as node:
        for name, value in {"journal_mode": "wal", "synchronous": 2, "secure_delete": 0, "temp_store": 2}.items():
            assert node.connection.execute(f"PRAGMA {name}").fetchone() == (value,), name


@pytest.mark.slow
def test_a_large_transaction_leaves_no_long_write_ahead_log(tmp_path: Path) -> None:
    """After a large transaction, such as the installation of a snapshot, the write-ahead log soon shrinks again."""
    limit = log_bytes(4096)
    with open_rig(tmp_path) as node:
        node.perform(cmd.Update([(encode_key(number), bytes(1024 * 1024)) for number in range(40)]))
        sizes = [len(node.wal())]
        for number in range(2 * GATHER_ENTRIES):
            node.put("small", number)
            sizes.append(Path(f"{node.file}-wal").stat().st_size)
        assert max(sizes) > limit
        assert sizes[-1] <= limit


@pytest.mark.filterwarnings("error")
def test_the_state_never_gets_ahead_of_the_members(tmp_path: Path) -> None:
    """When the state table is brought up to date, as for a backup, a configuration that it covers is written first.
    After a crash, nobody would look for it among the applied entries (thesis 4.1)."""
    node = Rig(tmp_path, founders=["local", "other"])
    node.put("k", 1)
    node.perform_alone(cmd.Configuration(["local"], []))
    index = node.log.last_index
    node.store.member.set_members(schema.Members(index, ["local"], []))
    node.store.flush()
    with crash_and_reopen(node) as restarted:
        assert restarted.store.applied.index == restarted.store.member.members.index == index


def test_a_step_of_the_table_waits_for_the_members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A routine update of the state table never stores an applied index whose configuration is not stored yet."""
    monkeypatch.setattr(state_table, "GATHER_ENTRIES", 1)
    node = Rig(tmp_path, founders=["local", "other"])
    node.put("k", 1)
    node.perform_alone(cmd.Configuration(["local"], []))
    index = node.log.last_index
    node.store.member.set_members(schema.Members(index, ["local"], []))
    assert node.store.table.due
    node.store.update_table()
    with crash_and_reopen(node) as restarted:
        is_in_table = restarted.store.applied.index >= index
        assert not is_in_table or restarted.store.member.members.index == index


def test_a_vote_in_a_term_that_is_already_stored_survives_a_crash(tmp_path: Path) -> None:
    """If a node stores a term first and votes in that term later, the vote survives a crash too (figure 2)."""
    node = Rig(tmp_path)
    for voted_for in (None, "other"):
        node.store.member.set_vote(5, voted_for)
        node.store.commit()
    with crash_and_reopen(node) as restarted:
        assert (restarted.store.member.term, restarted.store.member.voted_for) == (5, "other")


def test_a_snapshot_forgets_who_was_removed(tmp_path: Path) -> None:
    """If a snapshot says that a member was removed, the node forgets the id of that member, too, because another node
    may join at its address (thesis 4.1)."""
    with open_rig(tmp_path / "source") as source:
        source.put("k", 1)
        taken = snapshot.create(source.store.file.uri, tmp_path / "snapshot")
    node = Rig(tmp_path / "n", founders=["local", "other"])
    node.store.member.set_first_seen({"other": "a disk"})
    node.install(taken)
    assert node.store.member.pins.node_ids == {}
    with crash_and_reopen(node) as restarted:
        assert restarted.store.member.members.voters == ["local"]
        assert restarted.store.member.pins.node_ids == {}


def test_every_bit_of_a_row_counts() -> None:
    """If any bit of a row's numbers flips, the checksum changes."""
    masks = [0, *(1 << bit for bit in range(62))]
    # All 63 variants of a number must give different checksums.
    assert len({schema.log_crc(70_001 ^ mask, 3, b"command", 70_000) for mask in masks}) == 63
    assert len({schema.log_crc(70_001, 3 ^ mask, b"command", 70_000) for mask in masks}) == 63
    assert len({schema.log_crc(70_001, 3, b"command", 70_000 ^ mask) for mask in masks}) == 63
    assert len({schema.state_crc(70_001 ^ mask, b"key", b"value", 3) for mask in masks}) == 63


@pytest.mark.parametrize("cut", [False, True])
def test_close_in_the_middle_of_things(tmp_path: Path, caplog: pytest.LogCaptureFixture, cut: bool) -> None:
    """A node can be closed before an appended entry or a truncation of its log is written. Its file can be opened
    again, and no error is logged."""
    node = Rig(tmp_path)
    for number in range(5):
        node.perform(put("k", number))
    last = node.log.last_index
    node.append(put("k", "waits"))
    if cut:
        node.store.commit()
        node.log.truncate(last + 1)
    node.close()
    assert caplog.text == ""
    with open_rig(tmp_path) as restarted:
        assert restarted.content()["k"] in (4, "waits")


# -- restart, growth ------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_restart_replays_a_short_tail(tmp_path: Path) -> None:
    """The state table follows the log closely, so a restart replays only a few hundred entries."""
    node = Rig(tmp_path)
    for number in range(0, 10 * GATHER_ENTRIES, 8):
        node.commit([entry for each in range(number, number + 8) for entry in node.append(put(f"k{each % 50}", each))])
        assert node.log.last_index - node.store.applied.index <= GATHER_ENTRIES + 9
    expected = node.content()
    with crash_and_reopen(node) as restarted:
        assert list(restarted.content().items()) == list(expected.items()), "in insertion order"
        assert 0 < restarted.replayed <= GATHER_ENTRIES + 9
    with open_rig(tmp_path) as restarted:
        assert restarted.replayed == 0, "closed properly: nothing to replay"
        assert restarted.content() == expected


@pytest.mark.slow
def test_a_write_waits_for_few_pages_of_a_large_dict(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Changes all over a large dict are written to its table a few pages at a time, so no write waits for hundreds of
    them, nor for a checkpoint of many. A restart still has few entries to replay."""
    keys = 20_000
    monkeypatch.setattr("replidict.storage.state.journal.DUE_ROWS", 0)  # as if the journal were full
    rng = random.Random(1)
    with open_rig(tmp_path) as node:
        node.perform(
            cmd.Update([(encode_key(f"k{number}"), DEFAULT_CODEC.encode("x" * 100)) for number in range(keys)])
        )
        for number in range(2 * GATHER_ENTRIES):
            before = node.store.applied.index
            node.perform(*[put(f"k{rng.randrange(keys)}", number) for _ in range(4)])
            assert node.store.applied.index - before <= 20, "about 64 keys"
            assert node.log.last_index - node.store.applied.index <= GATHER_ENTRIES + 1
            if number > GATHER_ENTRIES + 64:  # the steps have begun
                assert len(current_wal_bytes(node.wal())) < 3 * CHECKPOINT_PAGES * FRAME, (
                    "the next checkpoint has little to copy"
                )


def test_new_keys_cause_no_early_checkpoint(tmp_path: Path) -> None:
    """New rows are adjacent, so they don't count among the scattered pages that are worth the syncs of a checkpoint."""
    with open_rig(tmp_path) as node, mock.patch.object(node.store, "checkpoint") as checkpoint:
        for start in range(0, 10_000, 1000):
            node.perform(cmd.Update([(encode_key(key), b"\0") for key in range(start, start + 1000)]))
        assert node.store.applied.rows > CHECKPOINT_PAGES * schema.PAGE_ROWS
        checkpoint.assert_not_called()


@pytest.mark.slow
def test_edits_in_pieces_are_one_step_for_every_reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the disk is too full to update the state table in one transaction, the update is made in pieces. Between any
    two of them, a snapshot, a check and a restart find the state after the whole update."""
    monkeypatch.setattr(state_table, "BATCH_ROWS", 3)
    with open_rig(tmp_path / "node") as node:
        large = "x" * 20_000
        raise_feature_level(node, 3).perform(*[cmd.Expiring(put(f"old/{n}", large), 1000, None) for n in range(4)])
        node.perform(put("shrinks", large), put("grows", 1), *[put(f"k{number}", 1) for number in range(4)])
        node.store.tidy()
        node.perform(cmd.DeletePrefix("old/"), put("shrinks", 2), put("grows", large), put("new", 2))
        node.perform(*[put(f"k{number}", 2) for number in range(4)])

        # Pretend that nothing fits, and copy the node's files at the checkpoint after each piece.
        images: list[Path] = []
        node.store.file.space.fits = lambda pages: False
        node.store.checkpoint = lambda: images.append(copy_node_files(tmp_path / "node", tmp_path / str(len(images))))  # type: ignore[method-assign, assignment, return-value]
        node.store.flush()
        assert len(images) == 7, "two pieces of rewritten rows, and five of deletions"
        # Seven keys remain, of which only "grows" has a large value.
        for path in [*images, copy_node_files(tmp_path / "node", tmp_path / "end")]:
            uri = f"{(path / FILE_NAME).as_uri()}?mode=ro"
            assert snapshot.create(uri, tmp_path / "snapshot").keys == 7
            snapshot.check_source(uri)
            with open_rig(path) as restarted:
                assert (restarted.content(), restarted.machine.digest()) == (node.content(), node.machine.digest())
                counts = [f"(SELECT count(*) FROM {table})" for table in ("state", "large_value")]
                assert restarted.connection.execute(f"SELECT {', '.join(counts)}").fetchone() == (7, 1)
                assert not state_table.unfinished(restarted.connection)


@pytest.mark.slow
@pytest.mark.parametrize("then", ["room", "full at the next step", "full while deleting"])
def test_the_rows_of_many_keys_are_deleted_a_few_at_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    """A mass deletion first only records which rows are obsolete, and they are deleted a few at a time. Meanwhile a
    snapshot and a restart find the state without them, also after a second mass deletion, or when the disk fills up."""
    monkeypatch.setattr(state_table, "DELETE_AT_ONCE", 250)
    with open_rig(tmp_path / "node") as one:
        raise_feature_level(one, 3).perform(
            cmd.Update([(encode_key(f"{'abcd'[n % 4]}/{n}"), b"\x01") for n in range(1200)])
        )
        one.store.flush()
        images = count()

        def rows(node: Rig) -> int:
            return int(node.connection.execute("SELECT count(*) FROM state").fetchone()[0])

        def check(expected: int) -> None:
            """Check that the table has `expected` rows, and that a snapshot and a restart see only the live keys."""
            assert rows(one) == expected
            path = copy_node_files(tmp_path / "node", tmp_path / str(next(images)))
            taken = snapshot.create(f"{(path / FILE_NAME).as_uri()}?mode=ro", tmp_path / "snapshot")
            with open_rig(path) as restarted:
                assert restarted.content() == one.content() and rows(restarted) == taken.keys == len(one.content())

        # Each prefix has 300 of the 1,200 keys. A deletion that is stopped at once removes 100 rows.
        for prefix, before, after in [("a/", 1200, 1100), ("b/", 1100, 1000)]:
            one.perform(cmd.DeletePrefix(prefix), put("d/3", prefix))
            one.store.write_changes()
            check(before)
            one.store.delete_leftover(until=lambda: True)
            check(after)

        # Delete a third prefix, with or without disk space.
        one.store.file.space.fits = lambda pages: then == "room" and pages <= 800  # enough for a part, but not for all
        left = 1000
        if then == "full while deleting":
            one.store.file.space.fits = lambda pages: False
            one.store.delete_leftover(until=lambda: False)
            check(left := left - state_table.BATCH_ROWS)
        one.perform(cmd.DeletePrefix("c/"))
        one.store.write_changes()
        check(left)
        one.store.delete_leftover(until=lambda: False)
        check(left - (250 if then == "room" else state_table.BATCH_ROWS))

        # Finally, only the rows of "d/" are left.
        one.store.flush()
        check(300)
        assert not state_table.unfinished(one.connection)


def test_a_leftover_name_may_be_written_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a key gets a new TTL while the row of its old TTL still awaits deletion, the new row is kept, also after a
    crash.
    """
    monkeypatch.setattr(state_table, "DELETE_AT_ONCE", 250)
    with open_rig(tmp_path / "node") as node:
        raise_feature_level(node, 3).perform(*[cmd.Expiring(put(f"k{number}", 1), 1000, None) for number in range(300)])
        node.store.flush()
        node.perform(*[put(f"k{number}", 2) for number in range(300)])
        node.store.write_changes()
        assert len(node.store.table.leftover.names) == 300
        node.perform(cmd.Expiring(put("k7", 3), 1000, None))
        node.store.write_changes()
        crashed = copy_node_files(tmp_path / "node", tmp_path / "crashed")
        digest = node.machine.digest()
    for path in (crashed, tmp_path / "node"):
        with open_rig(path) as restarted:
            assert restarted.machine.digest() == digest


@pytest.mark.slow
def test_removing_many_keys_and_their_rows_takes_two_steps(tmp_path: Path) -> None:
    """The step that applies a mass deletion neither deletes the rows nor updates the digest. The next few writes do,
    and a crash before that loses nothing.
    """
    with open_rig(tmp_path / "node") as node:
        keys = [encode_key(f"old/{number}") for number in range(GATHER_ROWS_AGAIN + 1)]
        node.perform(cmd.Update([(key, b"\x01") for key in keys]))
        node.store.flush()
        node.perform(cmd.DeletePrefix("old/"))
        assert len(node.machine._digest._deleted) == len(keys) and node.machine.digest_is_slow()
        for number in range(REST_ENTRIES):
            node.put("new", number)
        assert node.store.applied.rows == len(keys) and not node.machine.digest_is_slow()
        with open_rig(copy_node_files(tmp_path / "node", tmp_path / "crashed")) as crashed:
            assert crashed.content() == node.content() == {"new": REST_ENTRIES - 1}
        node.store.update_table()
        assert node.store.applied.rows == len(state_of(node)) == 1
        assert node.machine.digest() == reloaded(node.machine).digest()


@pytest.mark.slow
@pytest.mark.parametrize(("keys", "size"), [(1000, 10), (30, 100_000)])
def test_a_small_dict_is_written_as_a_whole(tmp_path: Path, keys: int, size: int) -> None:
    """The changes of a small dict are buffered and then written in one step, so a row that changes often is written
    once.
    """
    with open_rig(tmp_path) as node:
        entries_written = 0
        entries_stored = 0
        # Write entries of five puts each, until the state table is updated.
        while not entries_stored:
            before = node.store.applied.index
            node.perform(*[put(f"k{(entries_written * 7 + each) % keys}", "x" * size) for each in range(5)])
            entries_written += 1
            entries_stored = node.store.applied.index - before
        assert entries_stored >= entries_written - 1 and entries_written * 5 * size > min(keys * size, GATHER_BYTES)


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("at_once", [1, 20])
def test_a_write_waits_for_few_large_values(tmp_path: Path, at_once: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Large values are written to the table about as fast as they arrive, so no write waits for many of them, and few
    gather in memory."""
    size = 256 * 1024
    monkeypatch.setattr("replidict.storage.state.large_values.LARGE_BYTES", 2 * size)  # keeps them in their rows
    with open_rig(tmp_path) as node:
        for number in range(160 // at_once):
            before = node.store.applied.index
            puts = [put(f"k{(number * at_once + each) % 60}", "x" * size) for each in range(at_once)]
            node.commit([entry for each in puts for entry in node.append(each)])
            moved = node.store.applied.index - before
            assert moved * size <= STEP_BYTES + at_once * size
            assert (node.log.last_index - node.store.applied.index) * size <= GATHER_BYTES + 2 * at_once * size
        assert node.store.applied.index > 50, "enough has gathered"


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("log_retain", [0, 1000])
def test_file_and_log_do_not_grow_with_writes(tmp_path: Path, log_retain: int) -> None:
    """After 50,000 writes to ten keys, the file and the log are no larger than what has to be kept."""
    with open_rig(tmp_path, log_retain=log_retain) as node:
        sizes: list[int] = []
        for number in range(0, 50_000, 10):
            node.append(*[put(f"k{each % 10}", each) for each in range(number, number + 10)])
            if number % 50 == 40:
                node.commit(node.log.entries_from(node.machine.applied_index + 1, 1 << 62))
            if number % 10_000 == 9_990:
                sizes.append(node.file.stat().st_size)
                assert Path(f"{node.file}-wal").stat().st_size < 6 * 1024 * 1024
                assert len(node.log) <= log_retain + 5 * (GATHER_ENTRIES + 1)
        assert max(sizes) < 2 * 1024 * 1024
        (rows,) = node.connection.execute("SELECT count(*) FROM log").fetchone()
        assert rows == len(node.log)


def test_a_log_of_large_entries_is_kept_up_to_its_bytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log keeps as many bytes of entries as it may, and deletes only what exceeds them, so a follower that lags a
    little finds the rest."""
    monkeypatch.setattr(log, "LOG_RETAIN_BYTES", 100_000)
    with open_rig(tmp_path, log_retain=10_000) as node:
        for number in range(2 * GATHER_ENTRIES):
            node.put_many(f"k{number % 10}", 1, "x" * 1000)
            if number > 100:
                assert node.log.bytes > 98_000
        assert node.log.bytes < 102_000, "the state table covers more than that"
        # Write much more, and then two small entries.
        node.put_many("k", GATHER_ENTRIES, "x" * 1000)
        node.put_many("k", 1)
        node.put_many("k", 1)
        # The log stays at its limit while more entries are written.
        assert 98_000 < node.log.bytes < 102_000


def test_compaction_keeps_what_is_still_wanted(tmp_path: Path) -> None:
    """The log keeps all entries that the state table does not cover yet, and those that a follower needs after a
    snapshot."""
    with open_rig(tmp_path) as node:
        node.put("k", -1)
        node.store.wanted_after = {"one": 5, "another": 3}
        for _ in range(GATHER_ENTRIES):
            node.put_many("k", 4)
            assert node.log.start.index <= min(node.store.applied.index, 3)
        assert [entry.index for entry in node.log.entries_from(4, 1 << 20)][:2] == [4, 5]
        node.store.wanted_after.clear()
        for _ in range(GATHER_ENTRIES // 2):
            node.put_many("k", 4)
            assert node.log.start.index <= node.store.applied.index
            (first,) = node.connection.execute("SELECT min(idx) FROM log").fetchone()
            assert first == node.log.start.index + 1
        assert node.log.start.index == node.store.applied.index


def test_compacting_between_two_steps_of_the_table_loses_nothing(tmp_path: Path) -> None:
    """An entry that is applied in memory, but not yet in the state table, survives a compaction and a crash."""
    node = Rig(tmp_path)
    node.put("k", 1)
    node.store.compact()
    with crash_and_reopen(node) as restarted:
        assert restarted.content() == {"k": 1}


@pytest.mark.slow
def test_compaction_goes_in_steps(tmp_path: Path) -> None:
    """One commit deletes a limited number of log entries, however many there are to delete."""
    with open_rig(tmp_path, log_retain=10**6) as node:
        node.put_many("k", COMPACT_STEP + 1000)
        while node.store.applied.index <= COMPACT_STEP + 500:
            node.put_many("k", 20)
        # Now more than `COMPACT_STEP` entries may be deleted. Write until the first of them are.
        node.store.log_retain = 0
        start = node.log.start.index
        while node.log.start.index == start:
            node.put_many("k", 50)
        assert node.log.start.index - start <= COMPACT_STEP


def test_applied_entries_leave_memory_and_are_read_from_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the most recent entries are in memory. Older ones are read from SQLite, and are the same."""
    monkeypatch.setattr(log, "MEMORY_BYTES", 100_000)
    with open_rig(tmp_path, log_retain=10**6) as node:
        entries = [entry for _ in range(50) for entry in node.put_many("k", 20, "x" * 1000)]
        held = sum(len(entry.command) + log.OVERHEAD for entry in node.log._memory)
        unflushed = node.log.last_index - node.store.applied.index
        assert held <= 100_000 + unflushed * 1200
        found: list[Entry] = []
        while len(found) < len(entries):
            found += node.log.entries_from(len(found) + 1, 50_000)
        assert found == entries
        for index in (1, len(entries) - 3):
            for length in range(3):
                assert node.log.entries_from(index, 50_000, index + length - 1) == entries[index - 1 :][:length]
        assert node.log.term_at(1) == 1
        assert sum(len(entry.command) for entry in node.log.entries_from(1, 50_000)) <= 50_000


def test_old_entries_are_read_in_small_pieces(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node's thread reads at most a few hundred old entries at once, however small they are."""
    monkeypatch.setattr(log, "MEMORY_BYTES", 1000)
    with open_rig(tmp_path, log_retain=10**6) as node:
        entries = node.put_many("k", 1000)
        node.put_many("k", 1)  # the others leave memory
        assert node.log.entries_from(1, 1 << 20) == entries[:256]


def test_an_entry_that_waits_for_the_disk_stays_in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An entry that is not yet on disk stays in memory, however large it is."""
    monkeypatch.setattr(log, "MEMORY_BYTES", 1000)
    with open_rig(tmp_path) as node:
        entries = [entry for number in range(20) for entry in node.append(put(f"k{number}", "x" * 1000))]
        node.log.release_memory(node.log.last_index)
        assert node.log.entries_from(1, 1 << 62) == entries
        node.store.commit()
        assert node.log.entries_from(1, 1 << 62) == entries


def test_no_gap_and_no_way_back(tmp_path: Path) -> None:
    """The log refuses an entry that would leave a gap, and the term never decreases (figure 2, persistent state)."""
    with open_rig(tmp_path) as node:
        node.store.member.set_vote(2, None)
        with pytest.raises(AssertionError, match="never goes back"):
            node.store.member.set_vote(1, None)
        with pytest.raises(AssertionError, match="contiguous"):
            node.log.append([Entry(2, 1, cmd.NO_OP)])


# -- snapshots ------------------------------------------------------------------------------------------------------


def filled(path: Path) -> Rig:
    """Return a rig whose state table has 300 keys, and whose log has some more entries."""
    node = Rig(path)
    node.perform(*[put(f"k{number}", "v" * (number % 200)) for number in range(300)])
    node.put_many("k", GATHER_ENTRIES)
    node.put_many("k", 20)
    return node


def state_of(node: Rig) -> dict[Any, Any]:
    """Return the content of the state table alone."""
    machine = StateMachine(DEFAULT_CODEC)
    node.store.load_into(machine)
    return {key: (item.value, item.revision, item.position) for key, item in machine.items.items()}


def test_a_snapshot_can_be_installed(tmp_path: Path) -> None:
    """A snapshot contains the state at its index. A node that installs it has that state, even after a crash (figure
    13)."""
    node = filled(tmp_path / "from")
    taken = snapshot.create(node.store.file.uri, tmp_path / "snapshot")
    assert snapshot.check(taken.path) == taken
    assert (taken.index, taken.term) == (node.store.applied.index, node.store.applied.term)
    expected = state_of(node)
    node.close()
    other = Rig(tmp_path / "to")
    other.perform(put("old", 1))
    other.store.member.set_vote(5, "somebody")
    other.store.commit()
    for _ in range(2):  # the second time is harmless
        other.install(taken)
        assert state_of(other) == expected
        assert (other.log.start.index, other.log.last_index, len(other.log)) == (taken.index, taken.index, 0)
        assert other.log.term_at(taken.index) == taken.term
    with crash_and_reopen(other) as restarted:
        assert state_of(restarted) == expected
        assert (restarted.store.member.term, restarted.store.member.voted_for) == (5, "somebody"), (
            "the vote is the node's own"
        )
        assert restarted.log.last_index == taken.index


def test_a_node_opens_after_a_crash_at_the_end_of_an_install(tmp_path: Path) -> None:
    """A node crashes after a snapshot has replaced a longer log, but before its high-water mark is updated. It restarts
    with the snapshot's state, instead of reporting lost entries.
    """
    with open_rig(tmp_path / "source") as source:
        source.put("k", 1)
        taken = source.snapshot(tmp_path / "snapshot")
    node = Rig(tmp_path / "n", wrap=Failing)
    node.store.member.set_vote(2, None)
    node.log.append([Entry(index, 2, cmd.NO_OP) for index in range(1, 10)])
    node.store.commit()
    node.wrapped.fails = "DETACH"
    with pytest.raises(StorageError):
        node.install(taken)
    with crash_and_reopen(node) as restarted:
        assert (restarted.content(), restarted.log.last_index) == ({"k": 1}, taken.index)


_INSTALL = """
import sys
from pathlib import Path
from replidict.storage.database import connect
from replidict.storage.store import Store

def most() -> int:
    return int(Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0])

file, snapshot = map(Path, sys.argv[1:])
store = Store(connect(file, "fsync"), file.as_uri(), log_retain=0)
before = most()
store.install(snapshot.as_uri() + "?mode=ro")
print((most() - before) // 1024)
"""


@pytest.mark.exhaustive
@needs_linux("the peak memory in /proc")
def test_an_install_takes_no_memory_for_what_it_replaces(tmp_path: Path) -> None:
    """A snapshot is copied from file to file, because a node that already has one dict in memory may have no room for
    another."""
    with open_rig(tmp_path / "n") as taken:
        for number in range(48):
            taken.put(f"k{number}", "x" * 1024 * 1024)
        taken.snapshot(tmp_path / "snapshot")
    command = [sys.executable, "-c", _INSTALL, str(tmp_path / "n" / FILE_NAME), str(tmp_path / "snapshot")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=True)
    assert int(done.stdout) < 24, "MiB"


@pytest.mark.slow
def test_a_snapshot_sees_one_moment_while_writes_go_on(tmp_path: Path) -> None:
    """A snapshot taken during writes contains the state at one applied index."""
    node = filled(tmp_path / "n")
    states = {node.store.applied.index: state_of(node)}

    def take() -> list[snapshot.Snapshot]:
        return [snapshot.create(node.store.file.uri, tmp_path / f"snapshot{number}") for number in range(5)]

    with ThreadPoolExecutor(1) as background:
        taking = background.submit(take)
        number = 0
        while not taking.done() or number < 3 * GATHER_ENTRIES:
            number += 1
            node.put(f"k{number % 40}", number)
            if node.store.applied.index not in states:
                states[node.store.applied.index] = state_of(node)
        taken = taking.result()
    node.close()
    for each in taken:
        with open_rig(tmp_path / f"to{each.index}") as other:
            other.store.member.set_vote(1, None)  # the leader's term comes with the snapshot
            other.install(each)
            assert state_of(other) == states[each.index]


def test_a_write_waits_for_a_moment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If another program briefly holds SQLite's write lock, the node's commit waits for the lock instead of failing."""
    monkeypatch.setattr("replidict.storage.database.BUSY_TIMEOUT", 60.0)
    with (
        open_rig(tmp_path) as node,
        closing(sqlite3.connect(node.file, isolation_level=None, check_same_thread=False)) as db,
    ):
        db.execute("BEGIN IMMEDIATE")
        releasing = threading.Timer(0.01, db.execute, ["ROLLBACK"])
        releasing.start()
        node.put("k", 1)
        releasing.join()
        assert node.content() == {"k": 1}
