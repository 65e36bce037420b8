"""What a restart finds after damage, a failed write, a snapshot or a recovery."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

from replidict.errors import DamagedStorageError, StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.messages.peer_messages import Entry
from replidict.storage import schema
from replidict.storage.directory import FILE_NAME
from replidict.storage.lost_files import FilesLostError
from replidict.storage.snapshot import Snapshot
from replidict.storage.state import journal, state_table
from replidict.storage.store import Store
from replidict.version import LEVEL
from tests.support.storage import (
    Failing,
    Rig,
    copy_node_files,
    crash_and_reopen,
    execute,
    format_of,
    inconsistent_rows,
    open_rig,
    put,
    raise_feature_level,
)

LARGE = "x" * 20_000


@pytest.fixture
def snapshot(tmp_path: Path) -> Snapshot:
    """A snapshot of {"new": 1} at the highest feature level, from a cluster whose only member is "local"."""
    with open_rig(tmp_path / "source") as source:
        raise_feature_level(source, LEVEL).put("new", 1)
        return source.snapshot(tmp_path / "snapshot")


# -- the commit index -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("in_log", "in_mark"), [(1, 2), (2, 1)])
def test_a_restart_knows_what_was_committed(tmp_path: Path, in_log: int, in_mark: int) -> None:
    """Both the log and the high-water mark record a commit index. A restarted node takes the higher one."""
    node = Rig(tmp_path)
    node.append(put("k", 1))
    node.store.commit(in_log)
    node.store.file.note_applied(in_mark)
    with crash_and_reopen(node) as restarted:
        assert restarted.store.committed == 2


def test_tidying_does_not_mark_an_entry_as_committed(tmp_path: Path) -> None:
    """Freeing disk space stores the pending entries, but doesn't count them as committed. Otherwise a restarted node
    would apply an entry that a new leader may have replaced."""
    node = Rig(tmp_path)
    node.put("k", 1)
    (uncommitted,) = node.append(put("k", 2))
    node.store.tidy()
    with crash_and_reopen(node) as restarted:
        assert restarted.log.last_index == uncommitted.index
        assert restarted.store.committed < uncommitted.index


def test_a_log_that_ends_before_its_commit_index_is_refused(tmp_path: Path) -> None:
    """Even without the high-water mark, a node notices that its log has lost a committed entry."""
    with open_rig(tmp_path / "node") as node:
        node.append(put("k", 1))
        node.store.commit(commit_index=2)
        copy = copy_node_files(tmp_path / "node", tmp_path / "copy", with_high_water_mark=False)
    execute(copy / FILE_NAME, "DELETE FROM log WHERE idx = 2")
    with pytest.raises(DamagedStorageError, match="entry 2 was committed"):
        Rig(copy)


# -- damage and failures --------------------------------------------------------------------------------------------


def damage_applied_entry(path: Path, founders: list[str]) -> None:
    """Create a node that has {"k": 1}, and damage the log entry of a large value that the key had before."""
    with open_rig(path, founders=founders, log_retain=10) as node:
        raise_feature_level(node).put("k", LARGE)
        node.put("k", 1)
    execute(path / FILE_NAME, "UPDATE log SET crc = 0 WHERE idx = 3")


def test_the_only_voter_deletes_damaged_entries_that_it_has_applied(tmp_path: Path) -> None:
    """No other node can repair the only voter, so it drops the entries that its state table includes, with their large
    values. The next start finds no damage."""
    damage_applied_entry(tmp_path, ["local"])
    node = Rig(tmp_path, log_retain=10)
    assert node.store.needless_damage is not None
    assert node.connection.execute("SELECT idx FROM log").fetchall() == []
    assert inconsistent_rows(node) == []
    node.put("another", 2)
    with crash_and_reopen(node) as restarted:
        assert (restarted.content(), restarted.store.needless_damage) == ({"k": 1, "another": 2}, None)


def test_a_member_with_peers_refuses_a_damaged_log(tmp_path: Path) -> None:
    """A node that others can repair doesn't go on with a damaged disk, even if it has applied the damaged entry."""
    damage_applied_entry(tmp_path, ["local", "other"])
    with pytest.raises(DamagedStorageError, match="log entry 3"):
        Rig(tmp_path)


def test_nothing_is_written_after_a_failed_commit(tmp_path: Path, snapshot: Snapshot, caplog) -> None:
    """After a failed sync, a retry may seem to succeed although the data is lost. So later commits and snapshots raise
    the first error without touching the file, and closing writes nothing."""
    node = Rig(tmp_path / "node", wrap=Failing)
    node.put("k", 1)
    node.wrapped.fails = "INSERT"
    with pytest.raises(StorageError, match="disk I/O error"):
        node.put("k", 2)
    node.wrapped.fails = None
    node.wrapped.statements.clear()
    with pytest.raises(StorageError, match="disk I/O error"):
        node.store.commit()
    with pytest.raises(StorageError, match="disk I/O error"):
        node.install(snapshot)
    node.close()
    assert node.wrapped.statements == []
    assert str(node.file) not in caplog.text, "the error is not reported again"


def test_a_store_works_without_a_mark_or_a_state_machine(tmp_path: Path, snapshot: Snapshot) -> None:
    """A bare connection is enough to commit, to install a snapshot and to close, and `close` closes it."""
    Rig(tmp_path / "node").close()
    file = tmp_path / "node" / FILE_NAME
    with closing(sqlite3.connect(file.as_uri(), uri=True, isolation_level=None)) as connection:
        store = Store(connection, file.as_uri(), log_retain=0)
        store.member.set_vote(1, None)
        store.commit()
        store.install(snapshot.path.as_uri())
        store.applied = replace(store.applied, digest=b"")
        store.close()
        assert store.file.failure is None
        with pytest.raises(sqlite3.ProgrammingError, match="closed"):
            connection.execute("SELECT 1")
    with open_rig(tmp_path / "node") as restarted:
        assert restarted.content() == {"new": 1}


def test_a_rescue_writes_everything_to_the_database_file(tmp_path: Path) -> None:
    """After a rescue, the database file alone has the pending entries, the commit index and the applied changes."""
    with open_rig(tmp_path / "node") as node:
        node.put("k", 1)
        node.append(put("k", 2))
        node.store.rescue(commit_index=2)
        (tmp_path / "copy").mkdir()
        shutil.copy(node.file, tmp_path / "copy")
    with open_rig(tmp_path / "copy") as copy:
        assert (copy.log.last_index, copy.store.committed, copy.store.applied.index) == (3, 2, 2)


def test_a_small_entry_that_raises_the_level_upgrades_the_file_atomically(tmp_path: Path) -> None:
    """If the file's upgrade fails, the entry isn't stored either. Otherwise an older release could open a log that it
    doesn't understand."""
    node = Rig(tmp_path, wrap=Failing)
    node.put("k", 1)
    node.append_alone(cmd.RaiseLevel(LEVEL))
    node.wrapped.fails = "PRAGMA user_version"
    with pytest.raises(StorageError):
        node.store.commit()
    with crash_and_reopen(node) as restarted:
        assert restarted.log.last_index == 2


@pytest.mark.parametrize("change", ["many entries", "a term", "a truncation"])
def test_a_failed_commit_of_several_statements_stores_nothing(tmp_path: Path, change: str) -> None:
    """Even tiny entries need a transaction if there are many, or if they come with a new term or a truncation."""
    node = Rig(tmp_path, wrap=Failing)
    node.put("k", 1)
    before = node.everything()
    if change == "a term":
        node.store.member.set_vote(2, None)
    elif change == "a truncation":
        node.log.truncate(2)
    for _ in range(schema.ONE_STATEMENT + 1 if change == "many entries" else 1):
        node.log.append([Entry(node.log.last_index + 1, node.store.member.term, cmd.NO_OP)])
    node.wrapped.fails = "COMMIT"
    with pytest.raises(StorageError):
        node.store.commit()
    with crash_and_reopen(node) as restarted:
        assert restarted.everything() == before


def test_a_log_that_begins_after_the_state_is_refused(tmp_path: Path) -> None:
    """Even the only voter refuses a file that has lost entries before its state table included them."""
    node = Rig(tmp_path)
    node.store.file.put_metadata(log_start=schema.LogStart(5, 0))
    with pytest.raises(DamagedStorageError, match="the state is at index 0"):
        crash_and_reopen(node)


def test_preloading_finds_a_damaged_state(tmp_path: Path) -> None:
    """Damage in the state table is reported before the node starts, while it can still be repaired."""
    with open_rig(tmp_path) as node:
        node.put("k", 1)
        node.store.flush()
        node.connection.execute("UPDATE state SET crc = 0")
        with pytest.raises(DamagedStorageError, match="checksum"):
            node.store.preload()


def test_a_restart_reads_the_journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Values that are only in the journal survive a crash. Opening an intact file writes nothing."""
    monkeypatch.setattr(journal, "LARGE_KEYS", 1)
    node = raise_feature_level(Rig(tmp_path), LEVEL)
    for value, numbers in enumerate([range(1000), range(0, 1000, 100)]):
        node.perform(*[put(number, value) for number in numbers])
        node.store.write_changes()
    assert node.store.journal.rows
    with crash_and_reopen(node) as restarted:
        assert (restarted.content(), restarted.store.file.commits) == (node.content(), 0)


def test_compaction_deletes_entries_from_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A routine step of the state table deletes the entries that it includes, and their large values that are no longer
    needed. A restart finds the shortened log."""
    monkeypatch.setattr(state_table, "GATHER_ENTRIES", 4)
    node = raise_feature_level(Rig(tmp_path))
    node.put("k", LARGE)
    assert len(node.connection.execute("SELECT id FROM large_value").fetchall()) == 1
    node.put("k", 1)
    node.store.update_table()
    assert node.connection.execute("SELECT idx FROM log UNION SELECT id FROM large_value").fetchall() == []
    with crash_and_reopen(node) as restarted:
        assert (restarted.content(), restarted.log.start.index) == ({"k": 1}, 4)


def test_files_that_are_lost_before_tidying_can_be_rescued(tmp_path: Path) -> None:
    """If freeing disk space is the first to notice that the files are lost, the file doesn't count as failed."""
    with open_rig(tmp_path) as node:
        node.append(put("k", 1))
        node.store.file.open_files = mock.Mock(**{"check_quickly.side_effect": FilesLostError("the files are lost")})
        with pytest.raises(FilesLostError):
            node.store.tidy()
        node.store.rescue(commit_index=0)
        assert node.log.durable_index == 2


# -- snapshots ------------------------------------------------------------------------------------------------------


def test_a_snapshot_leaves_nothing_of_the_old_state(tmp_path: Path, snapshot: Snapshot) -> None:
    """A snapshot replaces the state that was preloaded at the start, the large values, and the changes that the state
    table still lacked. None of them comes back with later writes or a restart."""
    node = raise_feature_level(Rig(tmp_path / "node"))
    node.put("in the table", LARGE)
    node.store.flush()
    node.store.preload()
    node.store.load_into(StateMachine(DEFAULT_CODEC))
    node.put("buffered", LARGE)
    node.install(snapshot)
    assert (node.content(), inconsistent_rows(node), node.store.pending) == ({"new": 1}, [], False)
    assert schema.level_of(format_of(node.file)) == LEVEL
    node.put("later", 2)
    node.store.flush()
    with crash_and_reopen(node) as restarted:
        assert restarted.content() == {"new": 1, "later": 2}


def test_an_older_snapshot_does_not_undo_a_change_of_the_members(tmp_path: Path, snapshot: Snapshot) -> None:
    """A node that has joined knows the configuration that admitted it, and keeps it if the snapshot is from before."""
    node = Rig(tmp_path / "node")
    node.store.member.set_vote(1, None)
    members = schema.Members(9, ["local", "other"], [])
    node.store.member.set_members(members)
    node.install(snapshot)
    with crash_and_reopen(node) as restarted:
        assert restarted.store.member.members == members


def test_a_database_that_has_lost_a_snapshot_is_refused(tmp_path: Path) -> None:
    """A node acknowledges a snapshot like log entries, so a database that lacks the snapshot has lost data. This
    is noticed even at the lowest feature level."""
    with open_rig(tmp_path / "source") as source:
        source.put_many("k", 5)
        snapshot = source.snapshot(tmp_path / "snapshot")
    with open_rig(tmp_path / "node") as node:
        node.put("k", 1)
        old = copy_node_files(tmp_path / "node", tmp_path / "old")
        node.install(snapshot)
        shutil.copy(tmp_path / "node" / "mark", old)
    with pytest.raises(DamagedStorageError, match=f"already acknowledged {snapshot.index}"):
        Rig(old)


def test_a_crash_right_after_a_truncation_is_no_loss(tmp_path: Path) -> None:
    """A node crashes after its log was shortened, but before its high-water mark is updated. It restarts, instead of
    reporting lost entries."""
    with open_rig(tmp_path / "node") as node:
        node.commit(node.append(put("k", 1)))
        node.append(put("k", 2))
        node.store.commit()
        old_mark = (tmp_path / "node" / "mark").read_bytes()
        node.log.truncate(3)
        node.store.commit()
        crashed = copy_node_files(tmp_path / "node", tmp_path / "crashed")
    (crashed / "mark").write_bytes(old_mark)
    with open_rig(crashed) as restarted:
        assert restarted.content() == {"k": 1}


# -- recovery -------------------------------------------------------------------------------------------------------


def recovered_node(path: Path) -> Rig:
    """Return a node with one key, whose log ends with the last entry that `recover` has written."""
    node = Rig(path, log_retain=10)
    node.put("k", 1)
    node.store.member.recovered = schema.Recovered("old", "", True, "id", "local", 0, [], last_index=2)
    return node


def test_a_recovered_cluster_skips_revisions_once(tmp_path: Path) -> None:
    """The first start after a recovery raises the revision above those of lost writes, and empties the log so that new
    members get a snapshot. Both survive a crash."""
    node = recovered_node(tmp_path)
    assert node.store.skip_revisions(node.machine)
    assert not node.store.skip_revisions(node.machine)
    assert node.machine.revision > 1_000_000
    with crash_and_reopen(node) as restarted:
        assert (restarted.content(), len(restarted.log)) == ({"k": 1}, 0)
        assert restarted.machine.revision == node.machine.revision
        assert restarted.store.applied.digest == node.machine.digest()


def test_a_recovered_cluster_skips_no_revisions_after_a_write(tmp_path: Path) -> None:
    """Once the log has grown, other members may have the same state, and one node must not change its revision."""
    with closing(recovered_node(tmp_path)) as node:
        node.put("k", 2)
        assert not node.store.skip_revisions(node.machine)
        assert node.machine.revision == 2


def test_a_missing_digest_is_added_only_for_the_same_state(tmp_path: Path) -> None:
    """The state table gets the state machine's digest only while both are at the same index. Another digest would make
    an intact table look damaged."""
    with open_rig(tmp_path) as node:
        assert not node.store.lacks_digest
        node.put("k", 1)
        node.store.write_changes()
        assert not node.store.lacks_digest
        node.store.applied = replace(node.store.applied, digest=b"")
        node.store.write_changes()
        assert node.store.applied.digest == node.machine.digest()

        node.store.applied = replace(node.store.applied, digest=b"")
        (entry,) = node.append(put("k", 2))
        node.machine.apply(entry.index, entry.command)
        node.store.write_changes()
        assert node.store.lacks_digest
