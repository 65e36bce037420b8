"""How a store frees and saves disk space. The free space is made up, so these tests need no small disk."""

import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode_key
from replidict.storage import disk_space, log
from replidict.storage.disk_space import COMMIT_BYTES, HEADROOM, DiskSpace
from replidict.storage.state import state_table
from replidict.storage.state.state_table import ROW_PAGES, Edits
from tests.support.storage import Failing, Rig, copy_node_files, open_rig, put, raise_feature_level

MIB = 1024 * 1024


@dataclass
class Keeper:
    """A `LogKeeper` that needs the entries after `index`."""

    index: int | None
    compactions: int = 0

    def kept_after(self) -> int | None:
        return self.index

    def on_compact(self) -> None:
        self.compactions += 1

    def give_way(self, lacking: int) -> bool:
        return False


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """What the store is told about its disk: `free` bytes in all, and `room` for values."""
    disk = SimpleNamespace(total=1000 * MIB, used=1000 * MIB, free=500 * MIB, room=100 * MIB, is_wal_reusable=False)

    def room(db: object, file: Path, is_wal_reusable: bool) -> tuple[int, int]:
        disk.is_wal_reusable = is_wal_reusable
        return disk.room, 0

    monkeypatch.setattr(shutil, "disk_usage", lambda path: disk)
    monkeypatch.setattr(disk_space, "room", room)
    monkeypatch.setattr(disk_space, "resize_ballast", lambda directory, wanted: 0)
    return disk


@pytest.fixture
def node(tmp_path: Path, disk: SimpleNamespace) -> Iterator[Rig]:
    """A node that measures `disk`, and normally keeps 100 log entries."""
    node = raise_feature_level(Rig(tmp_path / "node", log_retain=100, wrap=Failing), 3)
    node.store.file.space = DiskSpace(node.connection, node.file)
    node.store.measure()
    yield node
    node.close_files()


def has_key_in_database_file(node: Rig, key: str) -> bool:
    """Whether a checkpoint has copied this key from the write-ahead log."""
    return key.encode() in node.file.read_bytes()


# -- compaction -----------------------------------------------------------------------------------------------------


def test_the_log_keeps_what_the_keeper_needs(node: Rig) -> None:
    """Entries stay until the `LogKeeper` has copied them. A keeper never causes more entries to be deleted."""
    node.put_many("k", 8)
    node.store.write_changes()
    node.store.log_retain = 2
    slow = Keeper(3)
    node.store.keeper = slow
    node.store.compact()
    assert (node.log.start.index, node.store.is_held_back, slow.compactions) == (3, True, 1)
    for slow.index in (10, None):
        node.store.compact()
        assert (node.log.start.index, node.store.is_held_back) == (8, False)


@pytest.mark.parametrize(("bytes_too_many", "is_kept"), [(0, True), (1, False)])
def test_only_what_a_keeper_needs_counts_towards_its_limit(
    node: Rig, monkeypatch: pytest.MonkeyPatch, bytes_too_many: int, is_kept: bool
) -> None:
    """Short runs of 1.1.0 have left very long logs, of which the history lacks only the end."""
    node.put_many("k", 8)
    node.store.write_changes()
    node.store.log_retain = 0
    node.store.keeper = Keeper(7)
    monkeypatch.setattr(log, "KEEP_BYTES", node.log.bytes_after(7) - bytes_too_many)
    node.store.compact()
    assert node.log.start.index == (7 if is_kept else node.log.last_index)


@pytest.mark.parametrize(("room", "entries"), [(10**9, 10), (350_000, 3), (150_000, 2)])
def test_spared_entries_take_little_of_the_disk(
    node: Rig, monkeypatch: pytest.MonkeyPatch, room: int, entries: int
) -> None:
    """The archive that they are kept for may have been given up. `log_retain` entries stay in any case."""
    node.put_many("k", 20, bytes(5000))
    node.store.write_changes()
    node.store.log_retain = 2
    node.store.spared_entries = 10
    monkeypatch.setattr(node.store, "measure", lambda: room)
    node.store.compact()
    assert len(node.log) == entries


@pytest.mark.parametrize("reason", ["large log", "full disk", "exhausted disk"])
def test_a_keeper_cannot_make_the_log_fill_the_disk(
    node: Rig, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    """If the log is very large or the disk is full, entries are deleted although a `LogKeeper` still needs them."""
    node.put_many("k", 20, bytes(5000))
    node.store.keeper = Keeper(0)
    if reason == "large log":
        monkeypatch.setattr(log, "KEEP_BYTES", HEADROOM // 8)
        monkeypatch.setattr(log, "LOG_RETAIN_BYTES", HEADROOM // 8)
    elif reason == "exhausted disk":
        disk.free = 0
        node.store.measure()
    node.store.tidy(HEADROOM // 8 if reason == "full disk" else None)
    assert 0 < node.log.bytes <= HEADROOM // 8


# -- room for values ------------------------------------------------------------------------------------------------


def test_a_keeper_gives_way_to_a_value(node: Rig, disk: SimpleNamespace) -> None:
    """The history deletes files of its own before a write is refused."""

    def give_way(lacking: int) -> bool:
        disk.room += max(lacking, 0)
        return lacking > 0

    keeper = Keeper(None)
    keeper.give_way = give_way
    node.store.keeper = keeper
    disk.room = 0
    assert node.store.measure(MIB) >= MIB


def test_there_is_room_for_what_fits_beside_the_pending_entries(node: Rig, disk: SimpleNamespace) -> None:
    """Asking for room that the disk has deletes no log entries, and counts the entries that are not written yet."""
    node.store.write_changes()
    node.append(put("k", 1))
    room = disk.room - node.log.appended_bytes
    assert node.store.has_room(room)
    assert len(node.log) == 3
    assert not node.store.has_room(disk.room + 1)


def test_a_full_disk_is_tidied_once_before_a_value_is_refused(node: Rig, disk: SimpleNamespace) -> None:
    """Before it refuses a value, the store deletes old entries and empties the write-ahead log, whose space then counts
    as room. It does so again only after something was written or applied."""
    disk.room = 0
    node.store.write_changes()
    assert not node.store.has_room(2 * MIB)
    assert (len(node.log), disk.is_wal_reusable) == (0, True)
    commits = node.store.file.commits
    assert not node.store.has_room(2 * MIB)
    assert node.store.file.commits == commits

    entries = node.append(put("k", 1))
    node.store.commit()
    node.store.measure()
    assert not disk.is_wal_reusable
    assert not node.store.has_room(2 * MIB)
    node.apply(entries)
    assert not node.store.has_room(2 * MIB)
    assert len(node.log) == 0


def test_a_write_ahead_log_that_was_not_copied_is_no_room(
    node: Rig, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a reader or a full disk prevents the checkpoint, new writes can't reuse the write-ahead log's space."""
    monkeypatch.setattr(node.store.file, "checkpoint", lambda: False)
    node.store.tidy()
    node.store.measure()
    assert not disk.is_wal_reusable


def test_every_transaction_uses_up_room(node: Rig, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commits and steps of the state table count against the measured room, so a filling disk is measured in time."""
    monkeypatch.setattr(state_table, "GATHER_ENTRIES", 1)
    disk.room = 10 * COMMIT_BYTES
    node.store.write_changes()
    node.store.measure()
    node.put("k", bytes(COMMIT_BYTES // 2))
    assert (node.store.last_commit_entries, node.store.last_commit_bytes // 1000) == (2, 8)
    node.store.update_table()
    assert node.store.file.space.unmeasured <= 7 * COMMIT_BYTES


@pytest.mark.parametrize(
    ("rows_that_fit", "most_rows", "merged"), [(900, 500, 500), (300, 500, 300), (100, 50, 50), (100, 500, None)]
)
def test_the_journal_is_merged_only_as_far_as_the_disk_has_room(
    node: Rig,
    disk: SimpleNamespace,
    monkeypatch: pytest.MonkeyPatch,
    rows_that_fit: int,
    most_rows: int,
    merged: int | None,
) -> None:
    """A merge never rewrites more rows than fit on the disk, and does nothing if not even a small step fits."""
    steps: list[int] = []
    monkeypatch.setattr(node.store.journal, "merge_step", lambda rows: steps.append(rows) or 0)
    node.store.write_changes()
    disk.room = rows_that_fit * ROW_PAGES * node.store.file.page_bytes
    assert node.store.merge_journal(most_rows) is (merged is not None)
    assert steps == ([] if merged is None else [merged])


def test_a_flush_ends_if_the_journal_cannot_be_merged(
    node: Rig, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a full disk, a flush leaves the journal as it is, so the node can still be closed."""
    node.store.write_changes()
    disk.room = 0
    with monkeypatch.context() as patch:
        patch.setattr(node.store, "journal", SimpleNamespace(rows=1))  # has no method to merge with
        node.store.flush()
    assert node.store.file.failure is None


# -- writing on a full disk -----------------------------------------------------------------------------------------


def test_a_commit_on_a_nearly_full_disk_uses_the_ballast(
    node: Rig, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reserved space is released before the entries are written, so that deleting keys still works."""
    disk.free = MIB
    node.store.measure()
    monkeypatch.setattr(disk_space, "release_ballast", lambda directory: node.wrapped.statements.append("release"))
    node.append(put("k", 1))
    node.wrapped.statements.clear()
    node.store.commit()
    assert (node.wrapped.statements[0], node.log.durable_index) == ("release", 3)


@pytest.mark.parametrize("work", ["step", "merge", "overwrite", "delete"])
def test_work_on_a_full_disk_reuses_the_write_ahead_log(
    node: Rig, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, work: str
) -> None:
    """On a full disk, the write-ahead log can't grow. So work on the state table includes a checkpoint, after which the
    log's space can be used again."""
    keys = [encode_key(f"old/{number}") for number in range(state_table.BATCH_ROWS + 1)]
    node.perform(cmd.Update([(key, b"\x01") for key in keys]))
    node.store.write_changes()
    disk.free = 0 if work == "step" else MIB
    node.store.measure()
    node.put("a recent key", 1)
    if work == "merge":
        monkeypatch.setattr(node.store.journal, "merge_step", lambda rows: 0)
        node.store.merge_journal(1)
    elif work == "delete":
        node.perform(cmd.DeletePrefix("old/"))
        node.store.flush()
    else:
        if work == "overwrite":
            node.perform(cmd.Update([(key, b"\x02") for key in keys]))
        node.store.write_changes()
    assert has_key_in_database_file(node, "a recent key")


def test_deleting_on_a_full_disk_needs_room_for_only_one_batch(node: Rig, disk: SimpleNamespace) -> None:
    """After a mass deletion, the record of all leftover rows may be larger than the room that is left on the disk. So a
    batch deletes its rows without writing that record again."""
    keys = [encode_key(f"old/{number}") for number in range(2 * state_table.BATCH_ROWS)]
    node.perform(cmd.Update([(key, b"\x01") for key in keys]))
    node.store.write_changes()
    disk.free = MIB
    node.perform(cmd.DeletePrefix("old/"))
    node.store.write_changes()
    record = state_table.unfinished(node.connection)
    node.store.delete_leftover(until=lambda: False)
    assert 0 < len(node.store.table.leftover) < len(record)
    assert state_table.unfinished(node.connection) == record


def test_a_routine_step_on_a_full_disk_finishes_its_overwrites(
    node: Rig, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Overwrites that don't fit into a step are made before the next step, so they can't replace a later value."""
    keys = [encode_key(f"k{number}") for number in range(state_table.BATCH_ROWS + 1)]
    node.perform(cmd.Update([(key, b"\x01") for key in keys]))
    node.store.write_changes()
    monkeypatch.setattr(state_table, "GATHER_ENTRIES", 1)
    disk.free = MIB
    node.perform(cmd.Update([(key, b"\x02") for key in keys]))
    node.put("k0", 3)
    node.store.update_table()
    node.put("k1", 4)
    node.store.write_changes()
    with open_rig(copy_node_files(tmp_path / "node", tmp_path / "crashed")) as restarted:
        assert restarted.content() == node.content()


def test_a_restart_finishes_the_overwrites_that_a_crash_interrupted(
    node: Rig, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Overwrites that a full disk has postponed are made at once, or else at the next start, before any later write."""
    keys = [encode_key(f"k{number}") for number in range(state_table.BATCH_ROWS + 1)]
    crashed = tmp_path / "crashed"
    node.perform(cmd.Update([(key, b"\x01") for key in keys]))
    node.store.write_changes()
    disk.free = MIB
    node.perform(cmd.Update([(key, b"\x02") for key in keys]))
    monkeypatch.setattr(node.store, "checkpoint", lambda: copy_node_files(tmp_path / "node", crashed))
    node.store.write_changes()
    assert not state_table.unfinished(node.connection)
    with open_rig(crashed) as restarted:
        restarted.put("k0", 3)
    with open_rig(crashed) as restarted:
        assert restarted.content() == node.content() | {"k0": 3}


def test_a_full_disk_gets_its_overwrites_in_batches(node: Rig, disk: SimpleNamespace) -> None:
    """One transaction for all of them might not fit, which would stop the node."""
    keys = [encode_key(f"k{number}") for number in range(state_table.BATCH_ROWS + 1)]
    node.perform(cmd.Update([(key, b"\x01") for key in keys]))
    node.store.write_changes()
    disk.free = MIB
    node.perform(cmd.Update([(key, b"\x02") for key in keys]))
    with mock.patch.object(Edits, "write", autospec=True, side_effect=Edits.write) as write:
        node.store.write_changes()
    assert max(len(call.args[0]) for call in write.call_args_list) == state_table.BATCH_ROWS


# -- opening and closing --------------------------------------------------------------------------------------------


def test_a_node_that_starts_on_a_full_disk_refuses_its_first_value(node: Rig, disk: SimpleNamespace) -> None:
    """The disk is measured as soon as the store knows its path."""
    disk.room = 0
    node.store.attach(node.file, node.connection.wal, mock.Mock())
    assert not node.store.has_room(1)


def test_closing_uses_the_ballast_if_the_disk_has_just_filled_up(
    node: Rig, disk: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reserved space is released before the last changes are written to the state table."""
    statements = node.wrapped.statements
    monkeypatch.setattr(disk_space, "release_ballast", lambda directory: statements.append("release"))
    disk.free = MIB
    statements.clear()
    node.store.close()
    assert statements.index("release") < statements.index("BEGIN IMMEDIATE")


@pytest.mark.parametrize("is_complete", [False, True])
def test_closing_shortens_the_file_only_after_a_complete_checkpoint(
    node: Rig, monkeypatch: pytest.MonkeyPatch, is_complete: bool
) -> None:
    """The unused end of the file is given back, unless a reader may still need pages there."""
    drop_tail = mock.Mock()
    monkeypatch.setattr(node.store.file.space, "drop_tail", drop_tail)
    monkeypatch.setattr(node.store.file, "checkpoint", lambda: is_complete)
    node.store.close()
    assert drop_tail.called is is_complete
