"""A node's directory: its lock, the permissions and durability of its files, and its free space."""

import fcntl
import logging
import os
import sqlite3
import stat
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from replidict import TLS, Options, ReplicatedDict, StorageError
from replidict.cli.options import _read_secret
from replidict.raft import install_snapshot
from replidict.security.modes import security_for
from replidict.storage import disk_space
from replidict.storage.directory_lock import in_use, not_stopped
from replidict.storage.offline import inspect
from tests.support.clusters import Dict, free_addresses, wait_until

TIMEOUT = 60


@contextmanager
def leader(path: Path) -> Iterator[tuple[Dict, Callable[[], Dict]]]:
    """Yield a node whose log is compacted, and a function that opens a second one, which therefore needs a snapshot."""
    leader_address, joining_address = free_addresses(2)
    with ReplicatedDict[Any, Any](path / "a", address=leader_address, options=Options(log_retain=10)) as d:
        d.update(dict.fromkeys(range(2000), "x" * 100))
        for number in range(400):
            d[number] = number
        yield d, lambda: ReplicatedDict(path / "b", address=joining_address, join=leader_address, timeout=TIMEOUT)


@pytest.mark.slow
def test_a_removed_lock_lets_nobody_in(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """If somebody removes `lock`, no second process can use the directory, and the node creates the file again."""
    with ReplicatedDict[str, int](tmp_path / "d") as d:
        (tmp_path / "d" / "lock").unlink()
        with pytest.raises(StorageError, match="in use by another"):
            ReplicatedDict[str, int](tmp_path / "d")
        wait_until((tmp_path / "d" / "lock").exists, "it is made anew")
        wait_until(lambda: "was removed while this node ran" in caplog.text, "it is logged")
        with (tmp_path / "d" / "lock").open() as lock, pytest.raises(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        d["k"] = 1  # the node still works


@pytest.mark.slow
def test_a_lock_taken_over_stops_the_node(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """If `lock` was removed, and a process of an older release has created it again, the node stops before both write.
    The error says that two processes use the directory, so nobody suspects the disk."""
    caplog.set_level(logging.ERROR)
    d = ReplicatedDict[str, int](tmp_path / "d")
    with (tmp_path / "anew").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # Rename it: if `lock` were missing for a moment, the node would create it again.
        (tmp_path / "anew").rename(tmp_path / "d" / "lock")
        wait_until(lambda: d.status().role == "stopped", "it has stopped")
        with pytest.raises(StorageError, match="two processes use one directory"):
            d["k"] = 1
    d.close()
    assert "Never remove `lock`" in caplog.text


def test_a_lock_without_its_name_is_not_taken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If `lock` is removed while a process is locking it, the process tries again with a new file."""
    real = fcntl.flock
    removed: list[Path] = []

    def flock(descriptor: int, operation: int) -> None:
        real(descriptor, operation)
        if stat.S_ISREG(os.fstat(descriptor).st_mode) and not removed:
            removed.append(tmp_path / "d" / "lock")
            removed[0].unlink()

    monkeypatch.setattr(fcntl, "flock", flock)
    with ReplicatedDict[str, int](tmp_path / "d"):
        assert removed
        with (tmp_path / "d" / "lock").open() as lock, pytest.raises(BlockingIOError):
            real(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.slow
def test_files_are_private(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """Only its user can read a node's files, even if others can read the directory, whose mode doesn't change."""
    request.addfinalizer(partial(os.umask, os.umask(0o022)))
    for name in "ab":
        (tmp_path / name).mkdir(mode=0o755)
    with leader(tmp_path) as (d, join), join() as joined:
        wait_until(lambda: len(joined) == 2000, "it has the snapshot")
        d.backup(tmp_path / "backup")
        ReplicatedDict.restore(tmp_path / "backup", tmp_path / "c")
        files = [path for path in tmp_path.rglob("*") if path.is_file() and not path.name.startswith("outgoing")]
        modes = {}
        for path in files:
            with suppress(FileNotFoundError):  # a node has renamed a snapshot or a segment that it was writing
                modes[path] = stat.S_IMODE(path.stat().st_mode)
    assert {path.name for path in modes} >= {"replidict.db", "replidict.db-wal", "mark", "lock", "backup"}
    assert {path: oct(mode) for path, mode in modes.items() if mode & 0o077} == {}
    assert stat.S_IMODE((tmp_path / "a").stat().st_mode) == 0o755


@pytest.mark.parametrize(
    ("name", "cure"), [("lock", ""), ("mark", "may write to every file"), ("replidict.db", "may write to every file")]
)
def test_a_file_that_cannot_be_opened_is_named(tmp_path: Path, name: str, cure: str) -> None:
    """The error names the file that can't be opened, and says that the node's user must be able to write to all of
    them. Once that is fixed, the node can be opened."""
    with ReplicatedDict[str, int](tmp_path / "d") as d:
        d["a"] = 1
    file = tmp_path / "d" / name
    aside = tmp_path / "aside"
    file.rename(aside)
    file.mkdir()
    with pytest.raises(StorageError, match=f"{name}.*{cure}"):
        ReplicatedDict[str, int](tmp_path / "d")
    file.rmdir()
    aside.rename(file)
    with ReplicatedDict[str, int](tmp_path / "d") as d:
        assert d["a"] == 1


@pytest.mark.slow
def test_a_snapshot_that_cannot_be_written_stops_no_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A leader that can't write a snapshot for a follower keeps leading, logs the reason, and tries again later."""
    monkeypatch.setattr(install_snapshot, "RETRY_PAUSE", 0.2)
    with leader(tmp_path) as (d, join):
        in_the_way = tmp_path / "a" / "outgoing.snapshot"
        (in_the_way / "something").mkdir(parents=True)
        with join() as joined:
            wait_until(lambda: "needs a snapshot, which could not be made" in caplog.text, "it is logged")
            d["k"] = 1
            assert d.status().is_leader and joined.status().keys == 0
            (in_the_way / "something").rmdir()
            in_the_way.rmdir()
            wait_until(lambda: len(joined) == 2001, "it has the snapshot")
    assert len([line for line in caplog.messages if "could not be made" in line]) == 1


@pytest.mark.parametrize(
    ("content", "secret"),
    [
        (b"a shared secret\n", "a shared secret"),
        (b"  a shared secret \r\n", "a shared secret"),
        ("ein gehütetes Geheimnis\n".encode(), "ein gehütetes Geheimnis"),
        (b"\xff\xfe\x80 eight bytes\n", b"\xff\xfe\x80 eight bytes"),
    ],
)
def test_a_secret_file_is_bytes(tmp_path: Path, content: bytes, secret: str | bytes) -> None:
    """A secret file gives the same secret in every locale, and doesn't have to be text. Line ends are ignored."""
    (tmp_path / "secret").write_bytes(content)
    from_file = _read_secret(tmp_path / "secret")
    found, wanted = (security_for("10.0.0.1:7000", None, each, False).secret for each in (from_file, secret))
    assert found == wanted


def test_certificates_by_relative_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Relative paths in a `TLS` refer to the directory that was current when it was created."""
    monkeypatch.chdir(tmp_path)
    tls = TLS(cert="node.crt", key=Path("node.key"), ca="ca.crt")
    monkeypatch.chdir("/")
    assert [Path(path) for path in (tls.cert, tls.key, tls.ca)] == [
        tmp_path / name for name in ("node.crt", "node.key", "ca.crt")
    ]


def test_the_names_of_new_directories_are_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """When a directory is created for a node, its parent is synced, so that the name survives a power failure."""
    synced: list[Path] = []
    monkeypatch.setattr("replidict.storage.atomic_files.sync", synced.append)
    ReplicatedDict[str, int](tmp_path / "a" / "b" / "n").close()
    assert {tmp_path, tmp_path / "a", tmp_path / "a" / "b"} <= set(synced)


def test_an_old_sqlite_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If Python's SQLite is too old, the error says which version is needed, and nothing is created."""
    monkeypatch.setattr("sqlite3.sqlite_version_info", (3, 34, 1))
    for opens in (ReplicatedDict[str, int], inspect):
        with pytest.raises(StorageError, match=r"needs SQLite 3\.37 or later"):
            opens(tmp_path / "new")
    assert not (tmp_path / "new").exists()


def test_a_value_needs_room_in_the_log_and_in_the_database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A value is written to the log and to the database, so only half of the free space counts, unless one of the two
    can reuse space in its file."""
    file = tmp_path / "db"
    with closing(sqlite3.connect(file, isolation_level=None)) as db:
        db.execute("PRAGMA page_size = 4096")
        db.execute("CREATE TABLE t (v)")
        db.execute("INSERT INTO t VALUES (zeroblob(4000000))")
        db.execute("DELETE FROM t")
        unused = 4096 * db.execute("PRAGMA freelist_count").fetchone()[0]
        assert unused > 3_900_000
        # The database now has about 4 MB of free pages, and the write-ahead log has 1 MB.
        (tmp_path / "db-wal").write_bytes(bytes(1_000_000))
        # `new` is the free disk space beyond the reserve of 500 bytes.
        for new, log_reusable, expected in (
            (0, False, 0), (0, True, 1_000_000), (-600_000, True, 400_000), (-600_000, False, -600_000),
            (1_000_000, False, 1_000_000), (10_000_000, False, (unused + 10_000_000) // 2),
        ):  # fmt: skip
            monkeypatch.setattr(disk_space, "reserve_of", lambda path, new=new: (500 + new, 500))
            assert disk_space.room(db, file, log_reusable) == (expected, 500)


@pytest.mark.skipif(os.name == "nt", reason="Windows has no job control")
@pytest.mark.parametrize("make_error", [in_use, not_stopped])
def test_a_locked_directory_suggests_a_suspended_program(make_error) -> None:
    """The error says how to end such a program, and gives a command that finds it."""
    message = str(make_error(Path("/my data")))
    assert "Ctrl-Z" in message and "`fg`" in message and "`lsof '/my data/lock'`" in message
