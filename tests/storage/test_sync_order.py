"""What is synced, and in which order, so that a power cut leaves no file half written (guarantee: Durable)."""

import os
import sys
from contextlib import closing, contextmanager
from unittest import mock

import pytest

from replidict import ReplicatedDict
from replidict.storage import atomic_files
from replidict.storage.archive.places import Folder
from replidict.storage.database import connect, is_unsynced
from replidict.storage.directory import FILE_NAME, Directory, founded_by
from replidict.storage.high_water_mark import EXACT, HighWaterMark
from replidict.storage.schema import Vote
from tests.support.storage import WAL, copy_node_files, directory_in_memory, open_rig
from tests.support.syncs import around_syncs

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="directories can't be synced")


@pytest.fixture
def tmp_path():
    with directory_in_memory() as path:
        yield path


@contextmanager
def watching_syncs(observe):
    """Call `observe` with the status of each file that is synced. Yields a function that lists the results by path."""
    seen = []

    @contextmanager
    def noting(descriptor):
        status = os.fstat(descriptor)
        seen.append((status, observe(status)))
        yield

    with around_syncs(noting):
        yield lambda path: [result for status, result in seen if os.path.samestat(status, path.stat())]


def write_note(file):
    atomic_files.write_atomically(file, "text")


def archive_bytes(file):
    Folder(file.parent).write(file.name, b"content")


def archive_file(file):
    source = file.with_name("source")
    source.write_bytes(b"content")
    Folder(file.parent).write(file.name, source)


def create_database(file):
    with closing(Directory(file.parent)) as directory:
        directory.create_database("local", lambda: founded_by(["local"]))


def back_up(file):
    with ReplicatedDict(file.with_name("node")) as d:
        d["k"] = 1
        d.backup(file)


def back_up_without_hard_links(file):
    with mock.patch("os.link", side_effect=PermissionError):
        back_up(file)


@pytest.mark.parametrize(
    "write", [write_note, archive_bytes, archive_file, create_database, back_up, back_up_without_hard_links]
)
def test_a_file_is_synced_before_it_gets_its_name(tmp_path, write):
    """The whole content is synced under another name, and the directory afterwards. Only the owner has access."""
    file = tmp_path / FILE_NAME
    with watching_syncs(lambda status: (file.exists(), status.st_size)) as syncs_of:
        write(file)
    assert (False, file.stat().st_size) in syncs_of(file)
    assert any(has_name for has_name, _ in syncs_of(tmp_path))
    assert file.stat().st_mode & 0o077 == 0


def test_the_new_folders_of_an_archive_are_synced(tmp_path):
    """The name of each folder is synced, and only the owner has access."""
    folders = [tmp_path / "archive", tmp_path / "archive" / "day"]
    with watching_syncs(lambda _: [each for each in folders if each.exists()]) as syncs_of:
        Folder(folders[0]).write("day/file", b"content")
    for folder in folders:
        assert any(folder in existing for existing in syncs_of(folder.parent))
        assert folder.stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(("durability", "name"), [("fsync", "mark"), ("process", "unsynced")])
def test_opening_syncs_the_names_of_the_files_beside_the_database(tmp_path, durability, name):
    """The directory is synced once it has the write-ahead log, and the file that says how to check that log."""
    create_database(tmp_path / FILE_NAME)
    with watching_syncs(lambda _: set(os.listdir(tmp_path))) as syncs_of:
        connect(tmp_path / FILE_NAME, durability).close()
    assert any({WAL, name} <= names for names in syncs_of(tmp_path))
    connect(tmp_path / FILE_NAME, "fsync").close()
    assert not is_unsynced(tmp_path)


def test_an_emptied_log_is_synced_before_it_grows_again(tmp_path):
    """Otherwise a power cut could bring back some old frames. A running node empties its log, and so does a restart."""
    with watching_syncs(lambda status: status.st_size) as syncs_of, open_rig(tmp_path / "running") as node:
        node.put("k", 1)
        crashed = copy_node_files(tmp_path / "running", tmp_path / "crashed")
        assert node.connection.wal.renew(node.connection)
        assert 0 in syncs_of(tmp_path / "running" / WAL)
        with open_rig(crashed):
            assert 0 in syncs_of(crashed / WAL)


@pytest.mark.parametrize(
    ("vote", "last_index", "size", "copied_index"),
    [(Vote(1, "a"), 5, 100, EXACT), (Vote(1), 6, 100, EXACT), (Vote(1), 5, 0, EXACT), (Vote(1), 5, 100, 4)],
)
def test_each_change_of_an_exact_mark_is_synced(tmp_path, vote, last_index, size, copied_index):
    """The mark is synced after it has been written, whichever of its parts has changed."""
    file = tmp_path / "mark"
    with closing(HighWaterMark(file)) as mark:
        mark.note(Vote(1), 5)
        mark.note_wal(100, EXACT)
        with watching_syncs(lambda _: file.read_bytes()) as syncs_of:
            mark.note(vote, last_index)
            mark.note_wal(size, copied_index)
    assert syncs_of(file) == [file.read_bytes()]
