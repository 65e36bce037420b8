"""A node whose files are deleted, renamed or replaced acknowledges nothing more, but its data can still be saved."""

import os
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from replidict import ReplicatedDict, ReplidictError, StorageError
from replidict.storage.lost_files import RECENT_NS, FilesLostError, OpenFiles
from tests.support.clusters import alone, cluster, leader_of, wait_until
from tests.support.command import stdout_of
from tests.support.http import client_of
from tests.support.internals import runner_of
from tests.support.share import open_shared
from tests.support.storage import delete_directory

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="open files can't be removed or renamed")


def replace_directory(path):
    path.rename(path.with_name("old"))
    shutil.copytree(path.with_name("old"), path)


def replace_database(path):
    # Not a copy of the open file: closing that would drop the locks that SQLite holds in this process.
    (path / "other").write_bytes(b"another database")
    (path / "other").replace(path / "replidict.db")


LOSSES = {
    "directory deleted": delete_directory,
    "directory renamed": lambda path: path.rename(path.with_name("old")),
    "directory replaced": replace_directory,
    "database deleted": lambda path: (path / "replidict.db").unlink(),
    "database replaced": replace_database,
    "log deleted": lambda path: (path / "replidict.db-wal").unlink(),
}
CAUSE = "was (removed or renamed|replaced) while process"


def restored(backup, path):
    """Restore the backup at `path`, and return the content of the dict."""
    ReplicatedDict.restore(backup, path)
    with ReplicatedDict(path) as d:
        return d.snapshot()


@pytest.mark.parametrize("loss", LOSSES)
def test_the_very_next_write_is_refused_and_the_data_can_be_saved(tmp_path, loss):
    """Once a node's files are lost, the very next write raises `StorageError`. The node is no longer ready or the
    leader, but plain reads and backups still work.
    """
    data = {"small": 1, "large": "x" * 50_000}
    with ReplicatedDict(tmp_path / "d") as d:
        d.update(data)
        LOSSES[loss](tmp_path / "d")
        for call in (lambda: d.set("after", 2), lambda: d.delete("small"), d.wait_ready, d.lock("a").acquire):
            with pytest.raises(StorageError, match=CAUSE):
                call()
        assert d.snapshot() == data
        status = d.status()
        assert (status.is_leader, status.leader) == (False, None) and "backup" in status.read_only
        d.backup(tmp_path / "backup")
    assert restored(tmp_path / "backup", tmp_path / "new") == data
    assert {each.name for each in tmp_path.iterdir()} <= {"d", "old", "backup", "new"}  # nothing else was created


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "left_at"), [("log deleted", "d"), ("directory renamed", "old")])
def test_a_database_that_still_exists_is_complete(tmp_path, caplog, loss, left_at):
    """Even an idle node notices the loss, and then moves what was only in the write-ahead log to the database."""
    with ReplicatedDict(tmp_path / "d") as d:
        d["before"] = 1
        LOSSES[loss](tmp_path / "d")
        wait_until(lambda: "is now read-only" in caplog.text, "it is logged")
        (tmp_path / "after a kill").mkdir()
        for name in ("replidict.db", "mark"):
            shutil.copy(tmp_path / left_at / name, tmp_path / "after a kill")
    for name in (left_at, "after a kill"):
        with ReplicatedDict(tmp_path / name) as d:
            assert d.snapshot() == {"before": 1}


def test_a_backup_may_be_the_first_to_notice(tmp_path):
    """A backup taken right after the database file was replaced contains the node's data, not that of the new file."""
    with ReplicatedDict(tmp_path / "d") as d:
        d["k"] = 1
        d.backup(tmp_path / "first")
        replace_database(tmp_path / "d")
        d.backup(tmp_path / "second")
    assert restored(tmp_path / "second", tmp_path / "new") == {"k": 1}


@pytest.mark.slow
def test_it_is_alive_but_not_ready(tmp_path):
    """A node whose directory was deleted passes `/healthz`, fails `/readyz` and still serves reads. A liveness probe
    must not get it killed, because its memory may hold the last copy.
    """
    with ReplicatedDict(tmp_path / "d") as d, client_of(d) as http:
        d["k"] = "v"
        delete_directory(tmp_path / "d")
        wait_until(lambda: d.status().read_only is not None, "it has noticed")
        assert [http.get(path).status_code for path in ("/healthz", "/readyz", "/kv/k")] == [200, 503, 200]
        assert "replidict_read_only 1.0" in http.get("/metrics").text


@pytest.mark.slow
def test_it_completes_no_majority(tmp_path):
    """If the leader's directory is deleted, the other two nodes elect a new leader, and can't count the old one towards
    a majority. `replidict backup` still saves its data.
    """
    with cluster(tmp_path) as nodes:
        leader = leader_of(nodes)
        leader["before"] = 1
        first, second = (node for node in nodes if node is not leader)
        delete_directory(runner_of(leader).path)
        wait_until(lambda: leader.status().read_only is not None, "it has noticed")
        first.set("without it", 2, timeout=60)
        second.close()
        with pytest.raises(ReplidictError):
            first.set("with it", 3, timeout=1)
        stdout_of(leader, "backup", tmp_path / "backup")
    assert restored(tmp_path / "backup", tmp_path / "new") == {"before": 1}


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs abstract sockets")
@pytest.mark.parametrize("share", [False, True])
@pytest.mark.parametrize("loss", ["directory deleted", "emptied"])
def test_a_newcomer_is_told_the_cause(tmp_path, monkeypatch, share, loss):
    """Opening the path of a running dict whose files were deleted raises `StorageError`, instead of creating an empty
    dict. The old dict can be backed up, and the path is free once it is closed.
    """
    monkeypatch.setattr("replidict.storage.lost_files.ANSWER_WITHIN", 60)
    path = tmp_path / "d"
    with open_shared(path, share=share) as d:
        d["precious"] = 1
        if loss == "emptied":
            shutil.rmtree(path / "history")
            for file in list(path.iterdir()):
                file.unlink()
        else:
            delete_directory(path)
        with pytest.raises(StorageError, match=CAUSE):
            open_shared(path, share=share)
        with pytest.raises(StorageError, match=CAUSE):
            d["after"] = 2
        assert d["precious"] == 1
        d.backup(tmp_path / "backup")
    assert restored(tmp_path / "backup", path) == {"precious": 1}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "attached"])
def test_those_who_wait_for_changes_are_told_the_cause(tmp_path, kind, caplog):
    """If the database is deleted, stream readers, watches and listeners stop with an error that names the cause. A
    watch first delivers the changes from before.
    """
    with alone(tmp_path / "d", kind) as d, d.watch("k") as watch, d.on_change(repr), ThreadPoolExecutor() as pool:
        waiting = pool.submit(d.stream("s/").follow().next, 60)
        d["k"] = 1
        (tmp_path / "d" / "replidict.db").unlink()
        with pytest.raises(StorageError, match=CAUSE):
            waiting.result(30)
        assert watch.next(0) is not None
        with pytest.raises(StorageError, match=CAUSE):
            watch.next(60)
        wait_until(lambda: "on_change() has stopped listening" in caplog.text, "the listener says so")


@pytest.mark.slow
def test_an_attached_process_is_told_the_cause(tmp_path):
    """If the node's database is deleted, a linearizable read in an attached process raises `StorageError` instead of
    timing out. Plain reads still work.
    """
    with alone(tmp_path / "d", "attached") as d:
        d["k"] = 1
        (tmp_path / "d" / "replidict.db").unlink()
        wait_until(lambda: d.status().read_only is not None, "it has heard of it")
        with pytest.raises(StorageError, match=CAUSE):
            d.get("k", linearizable=True)
        assert d["k"] == 1


def test_the_check_before_a_commit_is_one_system_call(tmp_path, monkeypatch):
    """`check_quickly` makes a single `stat` call while the directory is unchanged, and still notices a deleted file. An
    unrelated new file is no error.
    """
    for name in ("db", "db-wal"):
        (tmp_path / name).touch()
    files = OpenFiles(tmp_path / "db")
    (tmp_path / "other").touch()
    time.sleep(2 * RECENT_NS / 1e9)  # a directory that has changed recently is always checked in full
    files.check_quickly()
    calls = []
    stat = os.stat
    with monkeypatch.context() as patched:
        patched.setattr(os, "stat", lambda path, **how: calls.append(path) or stat(path, **how))
        files.check_quickly()
    assert calls == [str(tmp_path)]
    (tmp_path / "db-wal").unlink()
    with pytest.raises(FilesLostError):
        files.check_quickly()
