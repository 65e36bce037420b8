"""Every way to read the stored state gives the latest rows, and notices damage (guarantees: Durable, Fail-stop)."""

import shutil
from contextlib import closing

import pytest

from replidict import StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode_key
from replidict.storage import database, schema, snapshot
from replidict.storage.atomic_files import open_database
from replidict.storage.directory import DIVERGED
from replidict.storage.offline import find_damage
from replidict.storage.restore import restore
from replidict.storage.state import journal, large_values, state_table
from tests.support.storage import (
    Rig,
    Scrubbing,
    crash_and_reopen,
    directory_in_memory,
    execute,
    inconsistent_rows,
    open_rig,
    put,
    raise_feature_level,
    what_inspect_says,
)

LARGE = bytes(large_values.LARGE_BYTES + 1)
ORIGIN = schema.Origin("cluster", "node", "local", "2026-01-01T00:00:00+00:00")


@pytest.fixture
def tmp_path():
    with directory_in_memory() as path:
        yield path


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A small dict whose journal has three records, with the values and deadlines of the keys a, b and c."""
    monkeypatch.setattr(database, "presize", lambda *_, **__: None)  # it would take longer than everything else
    monkeypatch.setattr(journal, "LARGE_KEYS", 1)
    monkeypatch.setattr(journal, "DUE_SHARE", 100)
    node = raise_feature_level(Rig(tmp_path / "node"), 7)
    write(node, *(expiring(key, "old", 1000) for key in "abcd"), put("large", LARGE))
    for key in "abc":
        write(node, expiring(key, "in the journal", 2000))
    assert node.store.journal.rows == 3
    yield node
    node.crash()


def expiring(key, value, ttl_ms):
    return cmd.Expiring(put(key, value), ttl_ms, None)


def write(node, *operations):
    node.perform(*operations)
    node.store.write_changes()


def merge(node):
    while node.store.journal.rows:
        assert node.store.merge_journal(1)


# -- the latest rows ------------------------------------------------------------------------------------------------


def assert_readers_agree(node):
    """Compare the tables, the journal in memory and a snapshot with the state machine."""
    digest = node.machine.digest()
    for overwrites in (None, node.store.journal.overwrites):
        assert state_table.load_state(node.connection, node.store.applied, journal=overwrites).digest() == digest
    taken = snapshot.create(node.store.file.uri, node.directory.path.with_name("snapshot"))
    assert snapshot.load(taken.path)[1].digest() == digest
    assert not inconsistent_rows(node)


def overwrite_again(node):
    write(node, expiring("a", "new", 3000), put("large", "short"), cmd.Expire(encode_key("d"), 4000))


def bypass_the_journal(node):
    node.store.journal.is_memory_short = True
    overwrite_again(node)


def overwrite_during_a_merge(node):
    node.store.merge_journal(1)
    overwrite_again(node)


def add_and_remove_rows(node):
    write(node, cmd.Delete(encode_key("a")), put("b", LARGE), cmd.Expire(encode_key("large"), 4000))
    write(node, expiring("a", "new", 3000), expiring("b", "new", 3000))


def install_a_snapshot(node):
    taken = snapshot.create(node.store.file.uri, node.directory.path.with_name("installed"))
    overwrite_again(node)
    node.install(taken)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    "change", [overwrite_again, bypass_the_journal, overwrite_during_a_merge, add_and_remove_rows, install_a_snapshot]
)
def test_the_journal_never_hides_a_later_change(node, change, restarts):
    """The latest value and deadline count before and after a merge, even if an earlier run has left the journal."""
    with crash_and_reopen(node) if restarts else closing(node) as running:
        change(running)
        assert_readers_agree(running)
        merge(running)
        assert_readers_agree(running)


@pytest.mark.parametrize("log_retain", [0, 1, 2])
def test_a_large_value_stays_exactly_as_long_as_it_is_needed(tmp_path, log_retain):
    """An overwritten value is kept while the log has its entry, even as the first one, and is deleted with it."""
    with open_rig(tmp_path, log_retain=log_retain) as node:
        raise_feature_level(node)
        for number in range(4):
            write(node, put("k", LARGE + bytes(number)))
            node.store.log.most_memory = 0
            node.store.log.release_memory(node.store.applied.index)
            *_, entries = node.everything()  # reads the entries from the file
            assert sum(LARGE in entry.command for entry in entries) == min(number, log_retain) + 1
            node.store.compact()
            assert not inconsistent_rows(node)


# -- damage ---------------------------------------------------------------------------------------------------------

DAMAGED_ROWS = [
    ("UPDATE state SET crc = crc + 1 WHERE position = 4", "checksum of state row 4"),
    ("UPDATE session SET crc = crc + 1", "checksum of session"),
    ("UPDATE kept SET crc = crc + 1 WHERE name = 'level'", "checksum of the row 'level'"),
    ("UPDATE fact SET crc = crc + 1 WHERE name = 'members'", "checksum of 'members'"),
]
LOST_ROWS = [
    ("DELETE FROM state WHERE position = 5", "it should hold"),
    ("DELETE FROM session", "it should hold"),
    ("DELETE FROM kept WHERE name = 'level'", "it should hold"),
    ("UPDATE state SET revision = 0, crc = state_crc(position, key, value, 0) WHERE position = 4", "diverged"),
]
DAMAGED_JOURNAL = [
    ("UPDATE journal SET crc = crc + 1 WHERE number = 2", "checksum of journal record 2"),
    *((f"DELETE FROM journal WHERE number = {each}", f"journal record {each} is missing") for each in (1, 2, 3)),
    ("DROP TABLE journal", "journal record 1 is missing"),
    ("DELETE FROM fact WHERE name = 'journal'", "journal record 1 should not exist"),
]


def damage(db, statement):
    db.create_function("state_crc", 4, schema.state_crc)
    db.execute(statement)


@pytest.mark.parametrize(("statement", "finding"), [*DAMAGED_ROWS, *LOST_ROWS, *DAMAGED_JOURNAL])
def test_every_reader_of_a_node_notices_damage(node, tmp_path, statement, finding):
    """Snapshots, the scrubber, the readers of a stopped node and a restart notice a changed, lost or outdated row."""
    damage(node.connection, statement)
    with pytest.raises(StorageError, match=finding):
        snapshot.create(node.store.file.uri, tmp_path / "snapshot")
    assert not (tmp_path / "snapshot").exists()
    with closing(Scrubbing(node)) as scrub, pytest.raises(StorageError, match=f"{finding}|in memory"):
        scrub.whole_pass()
    node.crash()
    (node.directory.path / DIVERGED).unlink(missing_ok=True)  # the others must not rely on a note from the scrubber
    assert finding in find_damage(node.directory.path).text
    assert finding in what_inspect_says(node.directory.path)
    with pytest.raises(StorageError, match=finding):
        Rig(node.directory.path)


def test_every_reader_of_a_backup_notices_damage(node, tmp_path):
    """A backup with a changed, lost or outdated row can't be checked, loaded or restored."""
    snapshot.copy(node.store.file.uri, tmp_path / "backup", ORIGIN)
    for statement, finding in (*DAMAGED_ROWS, *LOST_ROWS):
        damaged = shutil.copy(tmp_path / "backup", tmp_path / "damaged")
        with open_database(damaged.as_uri()) as db:
            damage(db, statement)
        for read in (snapshot.check, snapshot.load, lambda file: restore(file, tmp_path / "new", "local")):
            with pytest.raises(StorageError, match=finding):
                read(damaged)
        assert not (tmp_path / "new").exists()


def test_unfinished_edits_have_a_checksum(node):
    """A damaged record of edits is never used, because it could delete the wrong rows."""
    node.crash()
    execute(node.file, "REPLACE INTO fact VALUES ('unfinished', x'919101', 0)")  # says that row 1 is deleted
    with open_database(node.file.as_uri()) as db, pytest.raises(schema.Damage, match="checksum of 'unfinished'"):
        state_table.unfinished(db)


@pytest.mark.parametrize("statement", ["UPDATE log SET crc = crc + 1", "DELETE FROM log"])
def test_a_running_node_and_inspect_notice_a_damaged_log(node, statement):
    """A changed or lost entry that the state table doesn't include yet is noticed without a restart."""
    for number in range(3):
        node.put("k", number)
    index = node.log.last_index - 1
    node.connection.execute(f"{statement} WHERE idx = {index}")
    with closing(Scrubbing(node)) as scrub, pytest.raises(StorageError, match=f"log entry {index}"):
        scrub.whole_pass()
    node.crash()
    assert find_damage(node.directory.path).may_lack_writes
    assert f"log entry {index}" in what_inspect_says(node.directory.path)
