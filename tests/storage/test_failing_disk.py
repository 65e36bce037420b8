"""A disk that fails or loses data is noticed, and what is left can be saved."""

import errno
import gc
import os
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from io import FileIO
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from replidict import Archive, Options, OutcomeUnknown, ReplicatedDict, StorageError
from replidict.cli.main import main
from replidict.errors import DamagedStorageError
from replidict.fsm import commands as cmd
from replidict.http.problems import problem_of
from replidict.messages.failures import pack, unpack
from replidict.node import file_check
from replidict.storage import database, disk_space, high_water_mark, offline, schema, scrubber, write_ahead_log
from replidict.storage.archive.replay import has_vanished
from replidict.storage.archive.sources import open_source
from replidict.storage.database import connect
from replidict.storage.directory import FILE_NAME, identity_of, level_of
from replidict.storage.high_water_mark import HighWaterMark, read_mark
from replidict.storage.write_ahead_log import WriteAheadLog, check_wal
from replidict.testing.cluster import free_addresses
from tests.support.clusters import no_descriptor_left, wait_until
from tests.support.internals import copy_of, runner_of
from tests.support.platforms import needs_linux
from tests.support.storage import (
    FRAME,
    WAL,
    Failing,
    Rig,
    Scrubbing,
    copy_node_files,
    current_wal_bytes,
    execute,
    flip_bit,
    open_rig,
    put,
    raise_feature_level,
    whole_or_error,
)

ORDERS = {f"order/{number}": f"order {number} is paid" for number in range(20)}
FAILED = OSError(errno.EIO, "Input/output error")


def sqlite_error(code):
    error = sqlite3.OperationalError(f"error {code} of SQLite")
    error.sqlite_errorcode = code
    return error


def run_cli(*arguments):
    return CliRunner().invoke(main, [str(each) for each in arguments])


def write_orders(d):
    for key, value in ORDERS.items():
        d[key] = value


def content_of(path):
    with ReplicatedDict(path) as d:
        return dict(d)


def advised_command(path):
    """Open a damaged node, and return the arguments of the command that its error names."""
    with pytest.raises(DamagedStorageError) as refusal:
        ReplicatedDict(path)
    return shlex.split(re.findall("`replidict (.*?)`", str(refusal.value))[0])


# -- errors of the disk ------------------------------------------------------------------------------------------------


def test_a_failed_checkpoint_stops_the_node(tmp_path, monkeypatch):
    """If a checkpoint fails, the node stops without changing the database file or reporting damage. The next start
    finds all writes in the write-ahead log.
    """
    monkeypatch.setattr(write_ahead_log, "FRAMES", 20)
    with open_rig(tmp_path, wrap=Failing) as node:
        assert node.connection.execute("PRAGMA wal_autocheckpoint").fetchone() == (0,)
        before = node.file.read_bytes()
        node.wrapped.fails = "PRAGMA wal_checkpoint"
        with pytest.raises(StorageError, match=r"disk I/O error.*has stopped") as failure:
            for number in range(100):
                node.put(f"k{number}", number)
    assert not isinstance(failure.value, DamagedStorageError)
    assert node.file.read_bytes() == before
    with open_rig(tmp_path) as restarted:
        assert restarted.content().items() >= node.content().items()


def test_a_failed_write_of_the_mark_stops_the_node(tmp_path, monkeypatch):
    """A failed write of the high-water mark is ignored if the disk is full. Any other error raises `StorageError`."""
    with open_rig(tmp_path) as node:
        monkeypatch.setattr(high_water_mark, "write_at", Mock(side_effect=[OSError(errno.ENOSPC, "full"), FAILED]))
        node.store.file.note_applied(1)  # gets ENOSPC
        with pytest.raises(StorageError, match="Input/output error"):
            node.store.file.note_applied(2)


def test_a_write_in_flight_has_an_unknown_outcome(tmp_path, monkeypatch):
    """If the disk fails during a write, the error is both a `StorageError` and `OutcomeUnknown`. A later write gets a
    plain `StorageError`. Both errors keep their type when sent to another process, and are HTTP status 500.
    """
    with ReplicatedDict(tmp_path) as d:
        d["a"] = 1
        with monkeypatch.context() as patched, pytest.raises(StorageError) as in_flight:
            patched.setattr(HighWaterMark, "note", Mock(side_effect=FAILED))
            d["b"] = 2
        with pytest.raises(StorageError) as later:
            d["c"] = 3
    assert content_of(tmp_path) == {"a": 1, "b": 2}
    for error, is_unknown in ((in_flight.value, True), (later.value, False)):
        assert pack(error)[0] == "StorageError"
        assert type(unpack(*pack(error))) is type(error)
        assert isinstance(error, OutcomeUnknown) is is_unknown
        assert problem_of(error).status == 500


def test_a_change_of_the_members_in_flight_has_an_unknown_outcome(tmp_path, monkeypatch):
    """If the disk fails during `add_peer`, the error is both a `StorageError` and `OutcomeUnknown`, and keeps that type
    when sent to another process.
    """
    own, other = free_addresses(2)
    with ReplicatedDict(tmp_path, address=own) as d:
        wait_until(lambda: d.status().max_dict_bytes is not None, "the node has nothing else to log")
        monkeypatch.setattr(HighWaterMark, "note", Mock(side_effect=FAILED))
        with pytest.raises(StorageError) as in_flight:
            d.add_peer(other, voter=False)
    assert isinstance(in_flight.value, OutcomeUnknown)
    assert type(unpack(*pack(in_flight.value))) is type(in_flight.value)


def test_a_read_error_in_the_write_ahead_log_is_damage_at_the_start(tmp_path, monkeypatch):
    """If the write-ahead log can't be read at startup, the error is a `DamagedStorageError`, which makes a member
    repair itself.
    """
    with open_rig(tmp_path / "n") as node:
        node.put("k", 1)
        path = copy_node_files(tmp_path / "n", tmp_path / "killed")
    open_file = Path.open

    class BadSectors(FileIO):
        read = Mock(side_effect=FAILED)

    def open_on_bad_disk(file, *args, **kwargs):
        return BadSectors(file) if file.name == WAL else open_file(file, *args, **kwargs)

    monkeypatch.setattr(Path, "open", open_on_bad_disk)
    with pytest.raises(DamagedStorageError, match="Input/output error"):
        connect(path / FILE_NAME, "fsync")


@pytest.mark.parametrize("code", ["IOERR_READ", "IOERR_SHMMAP", "IOERR_SHMSIZE", "IOERR_LOCK", "CANTOPEN"])
def test_only_a_failed_read_is_damage(tmp_path, code):
    """Of SQLite's I/O errors, only a failed read counts as damage. A lack of memory, space, locks or file descriptors
    must not make a healthy member repair itself.
    """
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = getattr(sqlite3, f"SQLITE_{code}")
    with open_rig(tmp_path) as node, pytest.raises(StorageError) as failure, node.store.file.errors("read"):
        raise error
    assert isinstance(failure.value, DamagedStorageError) is (code == "IOERR_READ")


def test_a_failed_measurement_is_no_damage(tmp_path, monkeypatch):
    """An error while measuring the free disk space is a `StorageError`, but does not mark the files as damaged."""
    with open_rig(tmp_path) as node:
        monkeypatch.setattr(disk_space.DiskSpace, "measure", Mock(side_effect=FAILED))
        with pytest.raises(StorageError, match="measure the free space") as failure:
            node.store.measure()
    assert not isinstance(failure.value, DamagedStorageError)


def test_a_start_without_room_says_that_the_disk_is_full(stopped, monkeypatch):
    """If SQLite reports an I/O error at startup and the disk has no free space, the error says that the
    disk is full.
    """
    monkeypatch.setattr(disk_space, "reserve_of", lambda directory: (0, disk_space.RESERVE))
    monkeypatch.setattr(sqlite3, "connect", Mock(side_effect=sqlite3.OperationalError("disk I/O error")))
    with pytest.raises(StorageError, match=r"Its disk is full\. Make room"):
        connect(stopped / FILE_NAME, "fsync")


# -- the write-ahead log -----------------------------------------------------------------------------------------------


def test_a_log_that_is_lost_in_a_power_cut_is_noticed(tmp_path, monkeypatch):
    """After a power cut, the high-water mark as it was last synced reveals a write-ahead log that is missing, truncated
    or zeroed. The mark is synced only once for 40 writes.
    """
    synced = []
    mark = tmp_path / "n" / "mark"
    monkeypatch.setattr(high_water_mark, "sync_descriptor", lambda _: synced.append(mark.read_bytes()))
    raise_feature_level(Rig(tmp_path / "n"), 7).close()
    synced.clear()
    with open_rig(tmp_path / "n", log_retain=100) as node:
        for number in range(40):
            node.put("k", number)
        (durable,) = synced
        wal = node.wal()
        # The log is intact, missing, empty, cut off after five frames, or zeroed.
        for left in (wal, None, b"", wal[: 32 + 5 * FRAME], bytes(len(wal))):
            copy = copy_node_files(tmp_path / "n", tmp_path / "copy")
            (copy / "mark").write_bytes(durable)
            (copy / WAL).unlink()
            if left is not None:
                (copy / WAL).write_bytes(left)
            assert ("whole" if left is wal else WAL) in whole_or_error(copy, node.everything())


def flush(node):
    node.store.flush()


def append(node):
    node.append_alone(cmd.RaiseLevel(7))
    node.store.commit()


def vote(node):
    node.store.member.set_vote(node.store.member.term + 1, "another")
    node.store.commit()


def cut_the_log(node):
    """Append an entry, and remove it together with the one before it."""
    append(node)
    node.log.truncate(node.log.last_index - 1)
    node.store.commit()


@pytest.mark.parametrize(
    "changes",
    [[], [flush], [append], [vote], [vote, vote], [vote, append], [append, vote], [cut_the_log]],
    ids=lambda changes: "+".join(each.__name__ for each in changes),
)
def test_a_log_that_another_program_has_copied_is_not_lost(tmp_path, monkeypatch, changes):
    """If an SQLite tool reads a killed node's database, it checkpoints and removes the write-ahead log, and the node is
    still intact. A truncated log is noticed, even after a power cut. So is a deleted one, unless the node has
    acknowledged nothing since its own checkpoint.
    """
    synced = []
    mark = tmp_path / "n" / "mark"
    monkeypatch.setattr(high_water_mark, "sync_descriptor", lambda _: synced.append(mark.read_bytes()))
    with open_rig(tmp_path / "n", log_retain=100) as node:
        raise_feature_level(node, 7).put("k", 1)
        append(node)
        node.store.checkpoint()
        for change in changes:
            change(node)
        everything = node.everything()
        read, lost, short = (copy_node_files(tmp_path / "n", tmp_path / name) for name in ("read", "lost", "short"))
        for each in (lost, short):
            (each / "mark").write_bytes(synced[-1])

    # An SQLite tool reads the first copy.
    execute(read / FILE_NAME, "SELECT * FROM log")
    assert not (read / WAL).exists() and whole_or_error(read, everything) == "whole"

    # The second copy loses its log, and that of the third is cut off after its header and two frames.
    (lost / WAL).unlink()
    assert (whole_or_error(lost, everything) == "whole") is (changes in ([], [flush]))
    os.truncate(short / WAL, 32 + 2 * FRAME)
    assert "was cut off" in whole_or_error(short, everything)


def test_a_lost_log_is_noticed_after_a_power_cut_has_torn_the_mark(tmp_path):
    """A missing write-ahead log is noticed even if a power cut has interrupted a write of the high-water mark, so that
    only the mark's record of the log is new.
    """
    with open_rig(tmp_path / "n", log_retain=100) as node:
        raise_feature_level(node, 7).put("k", 1)
        node.store.checkpoint()
        mark = tmp_path / "n" / "mark"
        torn = bytearray(mark.read_bytes())
        node.put("k", 2)
        lost = copy_node_files(tmp_path / "n", tmp_path / "lost")
        node.store.checkpoint()
        torn[2048:2560] = mark.read_bytes()[2048:2560]  # the sector with the record of the log
        (lost / "mark").write_bytes(torn)
        (lost / WAL).unlink()
        assert "is missing" in whole_or_error(lost, node.everything())


@pytest.mark.parametrize("then", ["nothing", "checkpoint", "background check"])
def test_a_log_that_another_program_has_truncated_is_not_cut_off(tmp_path, then):
    """Another program may run `wal_checkpoint(TRUNCATE)`, which is the usual advice for a large write-ahead log. The
    node keeps running, and is intact after a kill.
    """
    with open_rig(tmp_path / "n", log_retain=100) as node, closing(Scrubbing(node)) as scrub:
        raise_feature_level(node, 7).put("k", 1)
        execute(node.file, "PRAGMA wal_checkpoint(TRUNCATE)")
        node.put("k", 2)
        if then == "checkpoint":
            node.store.checkpoint()
        elif then == "background check":
            scrub.whole_pass()
        assert whole_or_error(copy_node_files(tmp_path / "n", tmp_path / "killed"), node.everything()) == "whole"


def test_a_synced_log_is_checked_whatever_the_next_durability(tmp_path):
    """A damaged write-ahead log that was written with `durability="fsync"` is also refused with `durability="process"`.
    Otherwise trying that option would destroy the writes after the damage.
    """
    with ReplicatedDict(tmp_path / "n") as d:
        write_orders(d)
        killed = copy_node_files(tmp_path / "n", tmp_path / "killed")
    flip_bit(killed / WAL, (killed / WAL).read_bytes().index(b"order 10 is"), 0)
    with pytest.raises(DamagedStorageError, match="damaged in frame"):
        ReplicatedDict(killed, options=Options(durability="process")).close()


def test_the_size_is_recorded_only_while_it_holds(tmp_path):
    """The high-water mark records the size of the write-ahead log. The record is cleared whenever the log is
    removed: by closing, or by garbage collection.
    """

    def recorded(path):
        mark = read_mark(path)
        return mark is not None and mark.wal_bytes > 0

    with open_rig(tmp_path / "n") as node:
        node.put("k", 1)
        killed = copy_node_files(tmp_path / "n", tmp_path / "killed")
    assert recorded(killed) and not recorded(tmp_path / "n")
    connect(killed / FILE_NAME, "process").close()
    assert not recorded(killed)

    forgotten = Rig(killed)
    forgotten.put("k", 2)
    forgotten.directory.close()
    del forgotten
    gc.collect()
    assert not recorded(killed)


def test_a_frame_header_that_is_torn_is_no_commit(tmp_path):
    """`check_wal` reports no damage if a torn frame header in the last transaction looks like a commit. It does report
    a damaged header of a real commit.
    """
    with open_rig(tmp_path / "n") as node:
        node.put("small", 1)
        start = len(current_wal_bytes(node.wal()))
        node.put("large", b"x" * 400_000)
        wal = bytearray(node.wal())
    # Find a frame whose header crosses a sector boundary, and make its first half claim to be a commit.
    split = next(at for at in range(start, len(wal), FRAME) if (at + 8) % 512 == 0)
    wal[split + 4 : split + 8] = (10).to_bytes(4)
    (tmp_path / WAL).write_bytes(wal)
    assert check_wal(tmp_path / FILE_NAME) is None

    flip_bit(tmp_path / WAL, start - FRAME + 8, 0)  # the salt of a real commit
    assert check_wal(tmp_path / FILE_NAME) is not None


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX locks")
def test_a_node_keeps_its_locks_if_its_files_are_read(tmp_path):
    """A node keeps its SQLite locks even if its own process opens and closes its files, which drops POSIX locks. So
    another process can neither lock the index of the write-ahead log nor delete the log.
    """
    program = (
        "import fcntl, sqlite3, sys\n"
        "db = sqlite3.connect(sys.argv[1]); db.execute('SELECT * FROM fact').fetchall(); db.close()\n"
        "fcntl.lockf(open(sys.argv[1] + '-shm', 'r+b'), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 128)"
    )
    with open_rig(tmp_path) as node:
        node.put("k", 1)
        for file in tmp_path.iterdir():
            file.read_bytes()
        ended = subprocess.run([sys.executable, "-c", program, node.file], capture_output=True, text=True, check=False)
        assert "BlockingIOError" in ended.stderr and (tmp_path / WAL).exists()
    assert not (tmp_path / WAL).exists()


# -- saving what is left -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("where", ["write-ahead log", "its last transaction", "log entry"])
def test_a_restore_says_which_part_it_can_save(tmp_path, where):
    """If the latest writes are damaged, `restore` fails instead of silently restoring an earlier state. Its error names
    the last intact revision, which `--at` then restores.
    """
    with ReplicatedDict(tmp_path / "n") as d:
        write_orders(d)
        killed = copy_node_files(tmp_path / "n", tmp_path / "killed node")
    saved = 19 if where == "its last transaction" else 10  # the orders that precede the damage, of 20
    if where == "log entry":
        with closing(connect(killed / FILE_NAME, "fsync")) as db:
            db.execute("UPDATE log SET crc = 0 WHERE instr(command, ?)", (b"order 10 is",))
    else:
        flip_bit(killed / WAL, (killed / WAL).read_bytes().index(b"order %d is" % saved), 0)
    command = advised_command(killed)
    refused = run_cli(*command)
    assert refused.exit_code == 5 and f"--at {saved}" in refused.output
    with pytest.raises(StorageError, match=f"--at {saved}"):
        ReplicatedDict.restore(killed, command[-1], at=datetime.now(UTC) + timedelta(seconds=30))
    assert run_cli(*command, "--at", saved).exit_code == 0
    assert content_of(command[-1]) == dict(list(ORDERS.items())[:saved])


@pytest.fixture
def stopped(tmp_path):
    """The directory of a closed node, whose orders are in both the log and the state table."""
    with ReplicatedDict(tmp_path / "n") as d:
        write_orders(d)
    return tmp_path / "n"


def test_a_damaged_key_is_restored_from_the_log(stopped):
    """If a row of the state table is damaged, the command that the node's error recommends restores the whole dict."""
    execute(stopped / FILE_NAME, "UPDATE state SET crc = 0 WHERE position = 5")
    command = advised_command(stopped)
    assert run_cli(*command).exit_code == 0
    assert content_of(command[-1]) == ORDERS


def test_a_damaged_entry_that_is_not_needed_costs_nothing(stopped, caplog):
    """`inspect` reports a damaged log entry that is already applied, but `Archive` and a single node still get the
    whole dict. The node deletes the entry and warns.
    """
    execute(stopped / FILE_NAME, "UPDATE log SET crc = 0 WHERE idx = 10")
    inspected = run_cli("inspect", stopped)
    assert inspected.exit_code == 5 and "the dict is intact" in inspected.output
    assert dict(Archive(stopped).at(None)) == ORDERS
    assert content_of(stopped) == ORDERS
    wait_until(lambda: "that was deleted" in caplog.text, "the node warns")
    assert run_cli("inspect", stopped).exit_code == 0


def zero_page(file, offset):
    with file.open("r+b") as raw:
        raw.seek(offset - offset % 4096)
        raw.write(bytes(4096))


def restore_as_advised(path):
    """Follow the advice of a damaged node, and then that of `restore`. Returns the restored dict."""
    command = advised_command(path)
    (revision,) = re.findall(r"--at (\d+)", run_cli(*command).output)
    assert run_cli(*command, "--at", revision).exit_code == 0
    return content_of(command[-1])


@pytest.mark.parametrize("table", ["log", "state", "kept"])
def test_a_zeroed_page_does_not_cost_the_dict(stopped, table):
    """If one table is unreadable because its root page is zeroed, the whole dict is restored from the other tables."""
    with closing(sqlite3.connect(stopped / FILE_NAME)) as db:
        (page,) = db.execute("SELECT rootpage FROM sqlite_master WHERE name = ?", (table,)).fetchone()
    zero_page(stopped / FILE_NAME, (page - 1) * 4096)
    assert restore_as_advised(stopped) == ORDERS


def test_the_entries_before_a_zeroed_page_are_saved(tmp_path):
    """If a page of the Raft log is zeroed, the entries before it are restored, although they never reached the state
    table.
    """
    with ReplicatedDict(tmp_path / "n") as d:
        write_orders(d)
        for key in "abc":
            d[key] = key * 2500  # each needs a page of its own
        killed = copy_node_files(tmp_path / "n", tmp_path / "killed")
    connect(killed / FILE_NAME, "fsync").close()
    zero_page(killed / FILE_NAME, (killed / FILE_NAME).read_bytes().index(b"c" * 2500))
    assert restore_as_advised(killed).items() >= ORDERS.items()


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 1, 50])
def test_the_history_is_saved_if_nothing_is_left_of_the_database(tmp_path, size):
    """If the database file is truncated so far that SQLite takes it for a new one, the dict is restored from the node's
    snapshots and history.
    """
    with ReplicatedDict(tmp_path / "first") as d:
        write_orders(d)
        d.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "n")
    with ReplicatedDict(tmp_path / "n"):
        wait_until(lambda: any(tmp_path.glob("n/snapshots/*.db")), "there is a snapshot")
    os.truncate(tmp_path / "n" / FILE_NAME, size)
    assert restore_as_advised(tmp_path / "n") == ORDERS


def test_a_restore_without_the_database_must_be_confirmed(tmp_path):
    """If a node's database is missing, `restore` needs `--at`, because the snapshots may lack the latest writes. A
    directory that only has a copy of the snapshots is restored without `--at`, like any archive.
    """
    with ReplicatedDict(tmp_path / "n") as d:
        write_orders(d)
        runner_of(d).parts.automatic._take()  # take a snapshot
        d["late"] = 1
        lost = copy_node_files(tmp_path / "n", tmp_path / "lost")
        for folder in ("lost", "copy"):
            shutil.copytree(tmp_path / "n" / "snapshots", tmp_path / folder / "snapshots")
    (lost / FILE_NAME).unlink()
    refused = run_cli("restore", lost, tmp_path / "new")
    assert refused.exit_code == 5 and "is missing" in refused.output and "--at 20" in refused.output
    with pytest.raises(StorageError, match="is missing"):
        ReplicatedDict.restore(lost, tmp_path / "new", at=datetime.now(UTC) + timedelta(seconds=30))
    assert run_cli("restore", lost, tmp_path / "new", "--at", 20).exit_code == 0
    assert run_cli("restore", tmp_path / "copy", tmp_path / "other").exit_code == 0


@pytest.mark.parametrize("undecided", [put("k", 3), cmd.CloseSession(1)], ids=["write", "upkeep"])
def test_a_killed_member_without_history_gives_what_it_has_applied(tmp_path, monkeypatch, undecided):
    """`Archive` reads a killed member up to the entry that its high-water mark records as applied. It warns if the log
    has later writes that may have been committed, but not for entries that change no key.
    """
    logger = Mock()
    monkeypatch.setattr("replidict.storage.archive.sources.logger", logger)
    with open_rig(tmp_path / "n", founders=["a:1", "b:1"]) as node:
        node.put("k", 1)
        node.store.flush()
        node.append(put("k", 2))
        node.store.commit()
        node.store.file.note_applied(node.log.last_index)
        node.append(undecided)
        node.store.commit()
        killed = copy_node_files(tmp_path / "n", tmp_path / "killed")
    assert Archive(killed).at()["k"] == 2
    assert ("whether they were committed" in str(logger.warning.call_args)) is isinstance(undecided, cmd.Put)


def test_a_read_begins_again_if_the_node_starts_meanwhile(stopped, monkeypatch):
    """If a node runs while `find_damage` reads its file without a lock, the error says that the file has changed, not
    that it is damaged. `has_vanished` recognizes that error, so that readers try again.
    """
    check_rows = offline.check_rows

    def after_a_run(*arguments):
        monkeypatch.setattr(offline, "check_rows", check_rows)
        with ReplicatedDict(stopped) as d:
            d.update({number: bytes(1000) for number in range(100)})
        check_rows(*arguments)

    monkeypatch.setattr(offline, "check_rows", after_a_run)
    with pytest.raises(StorageError, match="has changed while") as changed:
        offline.find_damage(stopped)
    assert has_vanished(changed.value)


def test_a_lookup_is_repeated_if_the_node_runs_meanwhile(stopped, monkeypatch):
    """`level_of` returns the right feature level even if the node runs and changes the file during the lookup."""
    level = level_of(stopped)
    file_format = schema.FileFormat

    def after_a_run(db):
        """Run the node once, in the middle of the first lookup."""
        monkeypatch.setattr(schema, "FileFormat", file_format)
        with ReplicatedDict(stopped) as d:
            d["k"] = bytes(100_000)
        return file_format(db)

    monkeypatch.setattr(schema, "FileFormat", after_a_run)
    assert level_of(stopped) == level > 0


def test_a_killed_node_waits_for_a_reader_in_its_process(tmp_path):
    """Opening a killed node waits until a reader of its database in the same process has finished. Otherwise SQLite
    would give the node the reader's read-only index of the write-ahead log.
    """
    with ReplicatedDict(tmp_path / "n") as d:
        write_orders(d)
        killed = copy_node_files(tmp_path / "n", tmp_path / "killed")
    (killed / f"{FILE_NAME}-shm").write_bytes(bytes(32768))
    with ThreadPoolExecutor(1) as pool:
        with write_ahead_log.reading_database(killed / FILE_NAME) as db:
            schema.format_of(db)
            content = pool.submit(content_of, killed)
            wait_until(lambda: content.done() or (killed / "lock").exists(), "the node is being opened")
            assert not wait([content], 0.3).done, content.exception()
        assert content.result() == ORDERS


def test_a_reader_without_a_temporary_directory_says_so(tmp_path, monkeypatch):
    """If SQLite can't use the index beside a killed node's database, a reader needs a temporary directory. Without one,
    `Archive` says to set TMPDIR, and `identity_of` returns None.
    """
    with ReplicatedDict(tmp_path / "n") as d:
        write_orders(d)
        killed = copy_node_files(tmp_path / "n", tmp_path / "killed")
    (killed / f"{FILE_NAME}-shm").symlink_to(tmp_path / "nowhere" / "index")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "nowhere"))
    with pytest.raises(StorageError, match="Set TMPDIR"):
        Archive(killed).at()
    assert identity_of(killed) is None


each_reader = pytest.mark.parametrize("read", [offline.inspect, open_source])


def check_blames_no_disk(error):
    """Check that the error says to try again, and mentions neither damage nor the disk."""
    assert not isinstance(error, DamagedStorageError)
    assert re.search(r"can't be read: .*[Tt]ry again", str(error))
    assert not re.search("disk|is damaged|has stopped", str(error).partition(FILE_NAME)[2])


@pytest.mark.slow
@each_reader
@pytest.mark.parametrize(
    "error",
    [sqlite_error(sqlite3.SQLITE_BUSY), sqlite_error(sqlite3.SQLITE_IOERR_SHMMAP), MemoryError()],
    ids=["busy", "index not mapped", "out of memory"],
)
def test_a_reader_does_not_take_a_passing_error_for_damage(stopped, monkeypatch, read, error):
    """If any statement of an offline reader fails with a transient error, it says to try again, and
    reports no damage.
    """
    statements = []

    class FailingOnce(sqlite3.Connection):
        def execute(self, sql, *arguments):
            statements.append(sql)
            if len(statements) == failing:
                raise error.with_traceback(None)
            return super().execute(sql, *arguments)

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=FailingOnce))
    failing = None
    read(stopped)  # count the statements
    assert statements
    for failing in range(1, len(statements) + 1):  # noqa: B007 (`FailingOnce` reads it)
        statements.clear()
        with pytest.raises(StorageError) as failure:
            read(stopped)
        check_blames_no_disk(failure.value)


@each_reader
def test_a_reader_does_not_take_a_lack_of_file_descriptors_for_damage(stopped, monkeypatch, read):
    """An offline reader that runs out of file descriptors says to try again, and reports no damage."""
    monkeypatch.setattr(database, "check_wal", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    with pytest.raises(StorageError, match="Too many open files") as failure:
        read(stopped)
    check_blames_no_disk(failure.value)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs a limit for file descriptors")
@pytest.mark.parametrize("is_new", [True, False])
def test_opening_with_any_number_of_file_descriptors_succeeds_or_says_what_is_lacking(tmp_path, is_new):
    """However few file descriptors are left, opening a dict succeeds, or the error names that cause and
    not the disk.
    """
    for left in count():
        path = tmp_path / (str(left) if is_new else "old")
        if not is_new:
            ReplicatedDict(path).close()
        try:
            with no_descriptor_left(but=left):
                ReplicatedDict(path).close()
        except (StorageError, OSError) as error:
            message = str(error).replace(str(tmp_path), "")
        else:
            break
        assert "Too many open files" in message or "out of file descriptors" in message
        assert "disk" not in message
    assert left > 3


def test_opening_does_not_wait_for_ever_for_a_reader_in_this_process(tmp_path, monkeypatch):
    """Opening a killed node gives up with a clear error if another thread keeps reading its database."""
    monkeypatch.setattr(write_ahead_log, "READERS_WITHIN", 0.01)
    with ReplicatedDict(tmp_path / "d") as d:
        d["a"] = 1
        killed = copy_node_files(tmp_path / "d", tmp_path / "killed")
    with ThreadPoolExecutor() as pool, write_ahead_log.reading_database(killed / FILE_NAME):
        error = pool.submit(ReplicatedDict, killed).exception(30)
    assert "another thread of this process has been reading" in str(error)
    with ReplicatedDict(killed) as d:
        assert d["a"] == 1


def test_only_an_error_of_reading_is_a_finding(stopped, monkeypatch):
    """`find_damage` reports SQLite's read error as damage. It raises a locking error, which SQLite also calls an I/O
    error.
    """
    monkeypatch.setattr(offline, "check_rows", Mock(side_effect=sqlite_error(sqlite3.SQLITE_IOERR_READ)))
    assert offline.find_damage(stopped).may_lack_writes
    monkeypatch.setattr(offline, "check_rows", Mock(side_effect=sqlite_error(sqlite3.SQLITE_IOERR_LOCK)))
    with pytest.raises(sqlite3.OperationalError):
        offline.find_damage(stopped)


def test_a_damaged_history_does_not_cost_an_intact_database(stopped, tmp_path, caplog):
    """If the history and the snapshots are damaged, `restore` and `Archive` use the intact database, and warn."""
    with ReplicatedDict(stopped, options=Options(log_retain=2)):
        wait_until(lambda: any(stopped.glob("history/*/*.log")), "there is a segment")
    for file in (*stopped.glob("history/*/*.log"), *stopped.glob("snapshots/*.db")):
        os.truncate(file, 100)
    ReplicatedDict.restore(stopped, tmp_path / "restored")
    assert content_of(tmp_path / "restored") == dict(Archive(stopped).at()) == ORDERS
    wait_until(lambda: "its intact database is used" in caplog.text, "the restore warns")


def test_the_writes_before_a_bad_block_are_saved(tmp_path, monkeypatch):
    """If the disk can't read one block of the write-ahead log, `inspect` reports damage, and `restore --at` saves the
    writes before that block. On btrfs and ZFS, a flipped bit causes the same error.
    """
    with ReplicatedDict(tmp_path / "n") as d:
        write_orders(d)
        killed = copy_node_files(tmp_path / "n", tmp_path / "killed")
    bad = (killed / WAL).read_bytes().index(b"order 10 is")
    real_open = Path.open
    real_read_at = write_ahead_log.read_at

    class BadFile(FileIO):
        def read(self, size=-1):
            return read_at(self.fileno(), size, self.seek(size, os.SEEK_CUR) - size)

    def read_at(descriptor, size, offset):
        """Fail like a bad block if the read includes the byte `bad` of the write-ahead log."""
        if offset <= bad < offset + size and os.path.samestat(os.fstat(descriptor), (killed / WAL).stat()):
            raise FAILED
        return real_read_at(descriptor, size, offset)

    def open_path(path, *arguments, **options):
        return BadFile(path) if path == killed / WAL else real_open(path, *arguments, **options)

    # Every way of reading or copying that file meets the bad block.
    monkeypatch.setattr(Path, "open", open_path)
    monkeypatch.setattr(write_ahead_log, "read_at", read_at)
    monkeypatch.setattr("shutil.copyfile", Mock(side_effect=FAILED))
    inspected = run_cli("inspect", killed)
    assert inspected.exit_code == 5 and "DAMAGED" in inspected.output
    (revision,) = re.findall(r"Input/output error.*--at (\d+)", run_cli("restore", killed, tmp_path / "new").output)
    assert revision in ("9", "10")  # the block may begin in the frame before
    assert run_cli("restore", killed, tmp_path / "new", "--at", revision).exit_code == 0
    assert content_of(tmp_path / "new") == dict(list(ORDERS.items())[: int(revision)])


@needs_linux("a file that can't be read")
@pytest.mark.parametrize("name", ["mark", "history/*/committed"])
def test_a_small_file_that_the_disk_cannot_read_does_not_cost_the_dict(stopped, name):
    """If reading the high-water mark or the history's `committed` file fails, `Archive` and `inspect` still read the
    database.
    """
    (file,) = stopped.glob(name)
    file.unlink()
    file.symlink_to("/proc/self/mem")  # reading this gives an I/O error
    assert dict(Archive(stopped).at(len(ORDERS))) == ORDERS
    assert "state table" in run_cli("inspect", stopped).output


@pytest.mark.parametrize("stage", ["moving", "joining", "admitted", "loading"])
def test_a_member_that_is_being_repaired_is_not_restored_as_the_dict(stopped, tmp_path, stage):
    """`restore` refuses a member's directory at each stage of a repair, because data is missing from it. The error says
    where the member's old files are. A repair moves them to "damaged", joins the cluster, is admitted, and loads the
    data."""
    path = tmp_path / "member"
    old = copy_node_files(stopped, path / "damaged")
    # Build the directory as a crash at that stage would leave it.
    if stage in ("moving", "joining"):
        (path / "joining").touch()
    else:
        with open_rig(path, founders=["a:1", "b:1"]) as node:
            node.store.file.put_metadata(joined_at=50)
            if stage == "loading":
                node.put("k", 1)
    if stage == "moving":
        (old / "mark").rename(path / "mark")
    refused = run_cli("restore", path, tmp_path / "new")
    assert refused.exit_code == 5 and str(old) in refused.output and not (tmp_path / "new").exists()
    assert ("--at 1" in refused.output) is (stage == "loading")
    assert ("First move mark there" in refused.output) is (stage == "moving")


@pytest.mark.parametrize("row", ["1, NULL, x'', 0, 0", "1, 1, NULL, 0, 0"])
def test_a_zeroed_row_is_damage(row):
    """A zeroed row, whose columns SQLite reads as NULL, is reported as damage."""
    with closing(sqlite3.connect(":memory:")) as db, pytest.raises(schema.Damage, match="log entry 1"):
        list(schema.checked(db.execute(f"SELECT {row}"), schema.log_crc, "log entry {}"))


# -- the background check ----------------------------------------------------------------------------------------------


@needs_linux("control over the system's cache")
def test_each_pass_reads_the_database_from_the_disk(tmp_path, monkeypatch):
    """The scrubber drops the database from the operating system's cache, so it finds damage that the
    cache would hide.
    """
    with open_rig(tmp_path) as node, closing(Scrubbing(node)) as scrub:
        node.put("k", "precious")
        node.store.flush()
        node.store.file.renew_wal()
        on_disk = node.file.read_bytes().replace(b"precious", b"qrecious")
        # Dropping the cache reveals the damage.
        monkeypatch.setattr(os, "posix_fadvise", lambda *_: node.file.write_bytes(on_disk))
        with pytest.raises(DamagedStorageError, match="checksum"):
            scrub.whole_pass()


def test_damage_in_the_write_ahead_log_is_found(tmp_path, monkeypatch, caplog):
    """If the scrubber finds the write-ahead log damaged only on the disk, it rewrites the log from the cache and warns.
    If the cached copy is damaged too, the node stops.
    """
    with open_rig(tmp_path / "n") as node, closing(Scrubbing(node)) as scrub:
        raise_feature_level(node, 7).put("k", 1)
        with monkeypatch.context() as patched:
            # Reads that bypass the cache return zeros.
            patched.setattr(WriteAheadLog.verify, "__defaults__", (lambda descriptor, size, offset: bytes(size),))
            scrub.whole_pass()
        wait_until(lambda: "rewritten from memory" in caplog.text, "the node warns")
        assert whole_or_error(copy_node_files(tmp_path / "n", tmp_path / "copy"), node.everything()) == "whole"

        # Now damage the file itself.
        node.put("k", 2)
        node.put("k", 3)
        scrub.whole_pass()
        flip_bit(tmp_path / "n" / WAL, 100, 0)  # in a page that SQLite no longer reads
        with pytest.raises(DamagedStorageError, match="damaged in frame 1"):
            scrub.whole_pass()


def test_a_read_error_is_damage(tmp_path, monkeypatch, caplog):
    """If the scrubber can't read the write-ahead log from the disk, it rewrites the log from the cache and warns. If
    reading the cache fails too, the node stops.
    """
    with open_rig(tmp_path) as node, closing(Scrubbing(node)) as scrub:
        monkeypatch.setattr(WriteAheadLog.verify, "__defaults__", (Mock(side_effect=FAILED),))
        raise_feature_level(node, 7).put("k", 1)
        scrub.whole_pass()
        wait_until(lambda: "rewritten from memory" in caplog.text, "the node warns")
        node.put("k", 2)
        monkeypatch.setattr(WriteAheadLog, "is_intact_in_cache", Mock(side_effect=FAILED))
        with pytest.raises(DamagedStorageError, match="Input/output error"):
            scrub.whole_pass()


def test_a_damaged_structure_stops_the_node(stopped):
    """The background check stops a node whose database has a damaged free list, although all rows can still be read."""
    with ReplicatedDict(stopped) as d:
        copy_of(d).call_and_wait(copy_of(d).store.file.renew_wal)
        flip_bit(stopped / FILE_NAME, 39, 5)  # the number of free pages
        runner_of(d).parts.file_check.run()
        wait_until(lambda: d.status().role == "stopped", "the node stops")
        with pytest.raises(DamagedStorageError, match=r"(?i)freelist"):
            d["k"] = 1


@pytest.mark.parametrize("code", [sqlite3.SQLITE_IOERR_SHMMAP, sqlite3.SQLITE_IOERR_LOCK])
def test_a_lack_of_resources_does_not_make_a_check_stop_the_node(stopped, monkeypatch, code):
    """The node keeps running if the background check fails because SQLite can't map its index or get a lock."""
    check = Mock(side_effect=sqlite_error(code))
    with ReplicatedDict(stopped) as d:
        monkeypatch.setattr(file_check, "check_inside", check)
        runner_of(d).parts.file_check.run()
        d["k"] = 1  # the node still accepts writes
    check.assert_called()


def test_a_damaged_history_is_reported(stopped, monkeypatch, caplog):
    """If a history segment is damaged, the node warns, and takes a snapshot so that later states can be restored. It
    also warns about a damaged snapshot, and `inspect` names both files.
    """
    monkeypatch.setattr(scrubber, "PASS_INTERVAL", 0.05)
    with ReplicatedDict(stopped, options=Options(log_retain=2)):
        segment = min(stopped.glob("history/*/*.log"))
        flip_bit(segment, 100, 0)
        wait_until(lambda: segment.name in caplog.text and any(stopped.glob("snapshots/*.db")), "it is replaced")
        assert dict(Archive(stopped).at(None)) == ORDERS
        (snapshot,) = stopped.glob("snapshots/*.db")
        flip_bit(snapshot, snapshot.read_bytes().index(b"is paid"), 0)
        wait_until(lambda: snapshot.name in caplog.text, "the node warns again")
    inspected = run_cli("inspect", stopped)
    assert inspected.exit_code == 5 and segment.name in inspected.output and snapshot.name in inspected.output
