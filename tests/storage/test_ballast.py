"""A node keeps working on a disk that another program has filled, and deleting never holds it up for long."""

import os
import shutil
import sys
from contextlib import suppress

import pytest

from replidict import DiskFull, Options, ReplicatedDict
from replidict.storage import disk_space
from replidict.storage.disk_space import RESERVE
from replidict.storage.state import state_table
from replidict.storage.state.state_table import BATCH_ROWS, Edits
from tests.support.clusters import standing_still, wait_until
from tests.support.internals import copy_of
from tests.support.storage import small_disk

needs_root = pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="only root may mount a small disk")


def fill(disk):
    """Write to another file on the disk until no byte is free."""
    with suppress(OSError), open(disk / "other.log", "ab", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))
    assert shutil.disk_usage(disk).free == 0


def fill_between_writes(disk, d):
    """Fill the disk while the node is paused. While the node writes, it may have released its ballast."""
    with standing_still(d):
        fill(disk)


def test_the_ballast_follows_the_size_of_the_dict(tmp_path):
    """The ballast file, which reserves disk space, is small for a small dict and grows with it. If it was replaced by a
    sparse file, the next start allocates it again.
    """
    with ReplicatedDict(tmp_path) as d:
        assert disk_space.ballast_size(tmp_path) == disk_space.BALLAST_STEP
        d.update({number: bytes(100_000) for number in range(60)})
    (tmp_path / disk_space.BALLAST).unlink()
    with (tmp_path / disk_space.BALLAST).open("wb") as sparse:
        sparse.truncate(RESERVE)
    with ReplicatedDict(tmp_path):
        assert disk_space.ballast_size(tmp_path) == RESERVE


@pytest.mark.slow
@needs_root
def test_releasing_the_ballast_leaves_nothing_for_other_programs(tmp_path):
    """If the ballast is released on a full disk, it can be allocated again at its previous size, and no larger.
    Otherwise each write on a full disk would cost some of it.
    """
    disk = tmp_path / "disk"
    with small_disk(disk, "4m"):
        disk_space.resize_ballast(disk, disk_space.BALLAST_STEP)
        fill(disk)
        disk_space.release_ballast(disk)
        assert disk_space.resize_ballast(disk, 2 * disk_space.BALLAST_STEP) == disk_space.BALLAST_STEP


@pytest.mark.slow
@needs_root
@pytest.mark.parametrize("durability", ["fsync", "process"])
def test_another_program_takes_every_free_byte_again_and_again(tmp_path, durability):
    """While another program keeps filling the disk, keys can be read and deleted, even after restarts. New values raise
    `DiskFull` until there is room again.
    """
    disk = tmp_path / "disk"
    options = Options(durability=durability)
    with small_disk(disk, "64m"):
        with ReplicatedDict(disk / "n", options=options) as d:
            d.update({number: bytes(1000) for number in range(2000)})
            fill_between_writes(disk, d)  # the values are not in the database file yet
            del d[0]
        keys = list(range(1, 2000))
        for _ in range(3):
            fill(disk)
            with ReplicatedDict(disk / "n", options=options) as d:
                assert list(d) == keys
                with pytest.raises(DiskFull):  # up to 3 MB can fit into the space that the ballast has held
                    d["new"] = bytes(4_000_000)
                for _ in range(30):
                    fill_between_writes(disk, d)
                    del d[keys.pop()]
                assert d.delete_many(keys[::5]) == len(keys[::5])
                del keys[::5]
        with ReplicatedDict(disk / "n", options=options) as d:
            assert list(d) == keys
            (disk / "other.log").unlink()
            d["new"] = bytes(4_000_000)


@pytest.mark.slow
@needs_root
@pytest.mark.parametrize("ttl", [None, 3600])
def test_clearing_on_a_full_disk_takes_many_short_steps(tmp_path, monkeypatch, ttl):
    """Clearing many keys on a full disk deletes at most `DELETE_AT_ONCE` rows per step of the node. A write that needs
    the space waits for it instead of failing.
    """
    with small_disk(tmp_path / "disk", "24m"), ReplicatedDict(tmp_path / "disk" / "n", timeout=60) as d:
        with suppress(DiskFull):
            while True:
                d.set_many({f"k/{len(d) + number}": bytes(600) for number in range(1000)}, ttl=ttl)
        keys = len(d)
        node = copy_of(d)
        node.call_and_wait(node.store.flush)
        deleted = [0]
        write = Edits.write
        step = node.step

        def counted_write(edits, db):
            deleted[-1] += len(edits)
            write(edits, db)

        def counted_step():
            deleted.append(0)
            step()

        monkeypatch.setattr(Edits, "write", counted_write)
        monkeypatch.setattr(state_table, "DELETE_AT_ONCE", 5 * BATCH_ROWS)
        node.step = counted_step
        d.sub("k/").clear()
        d["large"] = bytes(2_000_000)
        # A key with a TTL has two rows.
        wait_until(lambda: sum(deleted) >= keys * (1 if ttl is None else 2), "all rows are deleted")
        assert max(deleted) <= 5 * BATCH_ROWS < keys / 5


@pytest.mark.slow
@needs_root
def test_deletes_need_no_new_space_if_root_has_filled_the_disk(tmp_path, monkeypatch):
    """Deletes succeed on a full disk even if root takes the space that the ballast releases. Some of the values are
    only in the write-ahead log at that time, and some only in the Raft log.
    """
    disk = tmp_path / "disk"
    monkeypatch.setattr(disk_space, "has_reserve_for_others", lambda directory: True)
    release_ballast = disk_space.release_ballast

    def release_to_root(directory):
        release_ballast(directory)
        fill(disk)

    with small_disk(disk, "64m"):
        with ReplicatedDict(disk / "n", timeout=60) as d:
            for first, count in (0, 2100), (2100, 1500):
                d.update({number: bytes(800) for number in range(first, first + count)})
            monkeypatch.setattr(disk_space, "release_ballast", release_to_root)
            fill_between_writes(disk, d)
            for number in range(0, 3600, 3):
                del d[number]
            assert copy_of(d).store.file.space.is_exhausted
            monkeypatch.undo()
            (disk / "other.log").unlink()
            d["new"] = bytes(1_000_000)
        with ReplicatedDict(disk / "n") as d:
            assert len(d) == 2401  # a third of the 3,600 keys is deleted, and "new" is added
