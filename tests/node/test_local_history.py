"""A node keeps its history without set-up, within its limits, and never at the cost of its own work."""

import logging
import os
import shutil
import subprocess
import time
from contextlib import contextmanager, suppress
from dataclasses import replace

import pytest

from replidict import Archive, DiskFull, HistoryLost, Options, ReplicatedDict
from replidict.node import backups, local_history
from replidict.runtime.operating_system import user_id
from replidict.storage.directory import FILE_NAME
from replidict.storage.recovery import survivors
from replidict.testing import Cluster
from replidict.testing.cluster import QUICK as CLUSTER
from tests.support.clusters import QUICK, standing_still, wait_until
from tests.support.internals import runner_of
from tests.support.storage import small_disk
from tests.support.syncs import around_syncs


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    monkeypatch.setattr(local_history, "SEGMENT_ENTRIES", 8)
    monkeypatch.setattr("replidict.storage.state.state_table.GATHER_ENTRIES", 8)


def history_bytes_in(path):
    total = 0
    for file in path.glob("history/*/*.log"):
        with suppress(FileNotFoundError):
            total += file.stat().st_size
    return total


def write_up_to(d, last, value=b""):
    """Write once for each number up to `last`, setting the key "n" to it. In a new dict, "n" then equals
    the revision."""
    for number in range(d.get("n", 0) + 1, last + 1):
        d.update(n=number, value=value)


def write_and_flush_up_to(d, last, value=b""):
    """Like `write_up_to`, but wait for the history after each write, so that segment sizes don't depend on the load."""
    history = runner_of(d).parts.history
    for number in range(d.get("n", 0) + 1, last + 1):
        write_up_to(d, number, value)
        history._node.call_and_wait(history._write_if_due)
        wait_until(lambda: not history._node.call_and_wait(history._is_due), "the segments are written")


def history_has(path, revision):
    """Return whether the history in the directory can produce the state at this revision."""
    try:
        return Archive(path).at(revision)["n"] == revision
    except HistoryLost:
        return False


def test_the_folders_are_synced_for_the_first_segment(tmp_path):
    """The history's folders are synced when the first segment is written, not when the dict is opened. The Raft log may
    only drop entries whose segment survives a power cut."""
    synced = set()

    @contextmanager
    def noting(descriptor):
        yield
        synced.add(os.fstat(descriptor).st_ino)

    with around_syncs(noting), ReplicatedDict(tmp_path, options=QUICK) as d:
        folders = {tmp_path.stat().st_ino, (tmp_path / "history").stat().st_ino}
        assert not folders <= synced
        synced.clear()
        write_and_flush_up_to(d, 20)
        assert history_bytes_in(tmp_path) and folders <= synced


@pytest.mark.slow
def test_a_crash_leaves_no_gap(tmp_path, monkeypatch):
    """The Raft log keeps entries that are in no history segment yet. After a crash, the next start writes them, so the
    history has no gap."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d, monkeypatch.context() as patch:
        patch.setattr(runner_of(d).parts.history, "_write_due", lambda: None)
        write_up_to(d, 50)
        with standing_still(d):
            subprocess.run(["cp", "-r", tmp_path / "d", tmp_path / "crashed"], check=True)
    with ReplicatedDict(tmp_path / "crashed", options=QUICK) as d:
        assert history_bytes_in(tmp_path / "crashed")
        write_up_to(d, 100)
        wait_until(lambda: d.status().log_entries < 20, "the Raft log is short again")
    assert [each.value for each in Archive(tmp_path / "crashed").history("n")] == list(range(1, 101))


@pytest.mark.parametrize("changes_a_key", [False, True])
def test_a_gap_is_reported_only_if_a_key_has_changed_in_it(tmp_path, recwarn, changes_a_key):
    """A quiet node drops old segments that have nothing but renewals of leases."""
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        automatic = runner_of(d).parts.automatic
        d["n"] = 1
        automatic._take()
        if changes_a_key:
            d["other"] = 1
        for _ in range(20):
            d.expire("n", 3600)  # a log entry without a revision
        automatic._take(extra=True)
        del d["n"]
    ReplicatedDict(tmp_path, options=QUICK).close()  # writes any segment that is still due
    min(tmp_path.glob("history/*/*.log")).unlink()
    assert [each.kind for each in Archive(tmp_path).history("n")] == ["set", "delete"]
    assert any("is missing" in str(each.message) for each in recwarn) == changes_a_key


def test_the_log_is_compacted_though_backups_are_frequent(tmp_path):
    """Each backup empties the buffer before a step of the state table is due. The history still gets every entry."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        for last in range(4, 44, 4):
            write_up_to(d, last)
            d.backup(tmp_path / f"{last}.db")
        wait_until(lambda: d.status().log_entries < 20, "the Raft log is short")
    assert [each.value for each in Archive(tmp_path / "d").history("n")] == list(range(1, 41))


@pytest.mark.slow
@pytest.mark.skipif(user_id() != 0, reason="only root may mount a small disk")
def test_a_long_log_does_not_prevent_opening_on_a_full_disk(tmp_path):
    """Deleting entries takes room in the write-ahead log, so compaction has to wait."""
    disk = tmp_path / "disk"
    options = Options(snapshot_retain=0)
    with small_disk(disk, "64m"):
        with ReplicatedDict(disk / "d", options=options) as d:
            runner_of(d).node.store.log_retain = 1000
            write_up_to(d, 1000, bytes(900))
        (disk / "d" / "ballast").unlink()
        (disk / "other").write_bytes(bytes(shutil.disk_usage(disk).free - 200_000))
        with ReplicatedDict(disk / "d", options=options) as d:
            assert d["n"] == 1000


@pytest.mark.slow
def test_the_history_is_limited(tmp_path, monkeypatch):
    """The history never exceeds its size limit: the node takes a snapshot, and drops the oldest revisions."""
    monkeypatch.setattr(local_history, "LIMIT", 200_000)
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        for last in range(10, 410, 10):
            write_and_flush_up_to(d, last, bytes(1000))
            wait_until(lambda: not runner_of(d).parts.history.lacks_snapshot(), "a snapshot is taken")
            assert history_bytes_in(tmp_path) <= 200_000
    assert not history_has(tmp_path, 1) and history_has(tmp_path, 400) and list(tmp_path.glob("snapshots/*"))


def test_the_history_goes_with_the_oldest_snapshot(tmp_path):
    """The history reaches back to the first revision until a snapshot is deleted. From then on, it begins at the oldest
    remaining snapshot."""
    with ReplicatedDict(tmp_path, options=Options(durability="process", snapshot_retain=2)) as d:
        for last in (30, 60, 90):
            assert last == 30 or history_has(tmp_path, 1)
            write_and_flush_up_to(d, last)
            runner_of(d).parts.automatic._take()
    assert [history_has(tmp_path, each) for each in (1, 59, 60, 75)] == [False, False, True, True]


@pytest.mark.slow
def test_a_snapshot_closes_the_gap_of_a_member_that_was_behind():
    """A member that caught up from the leader's snapshot takes a snapshot of its own, and its history continues from
    there. Revisions that it missed raise `HistoryLost`."""
    with Cluster(3, options=replace(CLUSTER, log_retain=4, snapshot_retain=3)) as nodes:
        behind = (nodes.leader() + 1) % 3
        path = runner_of(nodes[behind]).path
        nodes.kill(behind)
        write_up_to(nodes[nodes.leader()], 50)
        wait_until(lambda: all(d.status().log_entries < 25 for d in nodes), "the logs are short")
        nodes.restart(behind)
        wait_until(lambda: bool(list(path.glob("snapshots/*.db"))), "the member takes a snapshot")
        write_up_to(nodes[behind], 80)
        assert [history_has(path, each) for each in (10, 50, 65, 80)] == [False, True, True, True]


@pytest.mark.parametrize("how", ["restore", "recover"])
def test_the_history_of_a_new_cluster_begins_at_once(tmp_path, how):
    """After `restore` or `recover`, the state before the very first write is in the history, even if the program ends
    right after that write. Only `recover` also keeps the earlier history."""
    with ReplicatedDict(tmp_path / "old", options=QUICK) as d:
        write_up_to(d, 5)
    path = tmp_path / ("new" if how == "restore" else "old")
    if how == "restore":
        ReplicatedDict.restore(tmp_path / "old", path)
    else:
        with survivors(path, []) as disks:
            disks.recover()
    with ReplicatedDict(path, options=QUICK) as d:
        before = d.revision
        d.clear()
    assert before > 5 and Archive(path).at(before)["n"] == 5 and not Archive(path).at()
    assert history_has(path, 3) == (how == "recover")


def test_another_node_does_not_continue_the_history(tmp_path):
    """If the database was deleted but the rest of the directory was left, the new node's history has nothing of the old
    node's."""
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        write_up_to(d, 30, b"old")
        runner_of(d).parts.automatic._take()
    (tmp_path / "replidict.db").unlink()
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        write_up_to(d, 40, b"new")
    assert {Archive(tmp_path).at(each)["value"] for each in (5, 30, 40)} == {b"new"}


def test_a_log_that_a_power_cut_has_shortened(tmp_path):
    """If a power cut loses the end of the log, the history shows the entries that were written afterwards, not the lost
    ones with the same revisions."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        write_up_to(d, 3)
    shutil.copy(tmp_path / "d" / "replidict.db", tmp_path / "synced")
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        write_up_to(d, 30, b"lost")
        runner_of(d).parts.automatic._take()

    # Simulate the power cut by putting the earlier database back.
    shutil.copy(tmp_path / "synced", tmp_path / "d" / "replidict.db")
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        write_up_to(d, 40, b"new")
    assert {Archive(tmp_path / "d").at(each)["value"] for each in (5, 30, 40)} == {b"new"}


def test_it_can_be_turned_off(tmp_path):
    """`snapshot_retain=0` deletes the history. The latest state can still be read."""
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        write_up_to(d, 30)
    with ReplicatedDict(tmp_path, options=Options(durability="process", snapshot_retain=0)) as d:
        write_up_to(d, 60)
        assert not (tmp_path / "history").exists() and not history_has(tmp_path, 5) and history_has(tmp_path, 60)


def test_purging_deleted_values(tmp_path):
    """Values that were deleted before a backup leave no trace in the restored directory, as docs/operations/security.md
    promises."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        d["password"] = "hunter2"
        write_up_to(d, 30)
        d.pop("password")
        d.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "new")
    ReplicatedDict(tmp_path / "new").close()

    def contains_password(name):
        return any(b"hunter2" in file.read_bytes() for file in (tmp_path / name).rglob("*") if file.is_file())

    assert contains_password("d") and not contains_password("new")


@pytest.mark.slow
@pytest.mark.skipif(user_id() != 0, reason="only root may mount a small disk")
def test_it_gives_way_on_a_full_disk(tmp_path, caplog, monkeypatch):
    """When the disk fills up, the node deletes its history and snapshots before it refuses a value. The history begins
    again when there is room."""
    # Scale the limits to a small disk, and turn regular snapshots off.
    monkeypatch.setattr(local_history, "MARGIN", 12 << 20)
    monkeypatch.setattr(local_history, "LIMIT", 8 << 20)
    monkeypatch.setattr("replidict.node.backups.POLL_INTERVAL", 0.05)
    monkeypatch.setattr("replidict.node.backups.Automatic._is_regular_due", lambda self: False)
    path = tmp_path / "small" / "d"
    with small_disk(tmp_path / "small", "96m"), ReplicatedDict(path, options=QUICK) as d:
        (tmp_path / "small" / "filler").write_bytes(bytes(48 << 20))
        write_up_to(d, 60, bytes(100_000))
        wait_until(lambda: bool(history_bytes_in(path) and list(path.glob("snapshots/*.db"))), "there is a history")

        # Fill the disk.
        with pytest.raises(DiskFull):
            for number in range(1000):
                d[number] = bytes(200_000)
        assert number > 100 and not history_bytes_in(path) and not list(path.glob("snapshots/*.db"))
        assert any(each.levelno == logging.WARNING and "history" in each.getMessage() for each in caplog.records)

        # Make room again.
        (tmp_path / "small" / "filler").write_bytes(b"")
        d.clear()

        def can_undo():
            with suppress(DiskFull):
                d["n"] = d.revision + 1
            return bool(list(path.glob("snapshots/*.db")))

        wait_until(can_undo, "the history begins again")
        revision = d.revision + 1
        d["n"] = revision
        write_up_to(d, revision + 30)
        assert history_has(path, revision)


def test_no_snapshots_for_a_history_that_has_no_room(tmp_path, monkeypatch, caplog):
    """If the disk has no room for the history, the node warns once, and takes no snapshots for it. Its Raft log still
    stays short."""
    monkeypatch.setattr(local_history, "MARGIN", 1 << 60)
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        write_up_to(d, 100)
        wait_until(lambda: d.status().log_entries < 20, "the Raft log is short")
        assert not runner_of(d).parts.history.lacks_snapshot() and not history_bytes_in(tmp_path)
    assert caplog.text.count("can't keep the history") == 1


def test_extra_snapshots_push_out_no_regular_one(tmp_path):
    """The extra snapshots that the history takes neither replace nor postpone a regular one, which may be the only way
    to undo a large migration. Turning the history off deletes only the extra ones."""
    with ReplicatedDict(tmp_path, options=Options(durability="process", snapshot_retain=1)) as d:
        automatic = runner_of(d).parts.automatic
        write_up_to(d, 1)
        automatic._take()
        (regular,) = tmp_path.glob("snapshots/*.db")
        for last in (2, 3, 4):
            write_up_to(d, last)
            automatic._take(extra=True)
        assert len(list(tmp_path.glob("snapshots/*-extra.db"))) == 2 and regular.exists()
        os.utime(regular, (0, 0))
        assert automatic._is_regular_due()
    ReplicatedDict(tmp_path, options=Options(snapshot_retain=0)).close()
    assert list(tmp_path.glob("snapshots/*.db")) == [regular]


def test_extra_snapshots_give_way_to_a_regular_one(tmp_path, monkeypatch):
    """If there is no room for a regular snapshot, the extra ones are deleted. The regular one is tried again at the
    next poll, not half an hour later."""
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        automatic = runner_of(d).parts.automatic
        write_up_to(d, 1)
        automatic._take(extra=True)
        monkeypatch.setattr("replidict.node.backups.ROOM", 1 << 60)
        automatic._take()
        assert not list(tmp_path.glob("snapshots/*.db")) and automatic._regular_allowed_at < 0


@pytest.mark.slow
@pytest.mark.parametrize("then", ["many writes", "hours pass", "damage", "full disk"])
def test_a_short_history_stands_in_for_the_snapshot_of_a_large_dict(tmp_path, monkeypatch, then):
    """A large dict postpones its next snapshot while a short history has the latest writes, which can then be read
    without the database. The snapshot is taken after many writes, some hours, damage or a full disk."""
    monkeypatch.setattr(backups, "LARGE_BYTES", 500_000)
    path = tmp_path / "d"
    with ReplicatedDict(path) as d:
        automatic = runner_of(d).parts.automatic
        history = runner_of(d).parts.history
        d["large"] = bytes(2_000_000)
        write_up_to(d, 30)

        # The first snapshot is taken, and the second is postponed.
        automatic._take_or_put_off()
        (first,) = automatic.files
        d["n"] = 31
        automatic._take_or_put_off()
        assert automatic.files == [first]
        wait_until(lambda: history._written_index > first.index, "a segment has the latest write")

        # The latest write can be read from a copy of the directory whose database is destroyed.
        shutil.copytree(path, tmp_path / "left", ignore=shutil.ignore_patterns(f"{FILE_NAME}*"))
        (tmp_path / "left" / FILE_NAME).write_bytes(b"destroyed" * 1000)
        assert Archive(tmp_path / "left").at(d.revision)["n"] == 31

        # After each of these events, the second regular snapshot is taken.
        match then:
            case "many writes":
                before = history_bytes_in(path)
                write_and_flush_up_to(d, 70, os.urandom(30_000))
                wait_until(lambda: history_bytes_in(path) > before + 600_000, "the segments are written")
            case "hours pass":
                os.utime(path / first.name, (time.time() - backups.LONGEST,) * 2)
            case "damage":
                history.continue_after(first)
                wait_until(lambda: len(automatic.files) == 2, "an extra snapshot is taken")
            case "full disk":
                history.give_way(1)
        automatic._take_or_put_off()
        assert sum("extra" not in file.name for file in automatic.files) == 2


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("then", ["the history outgrows its limit", "the disk gets tight", "a tight disk fills up"])
def test_what_stands_in_for_a_snapshot_outlasts_a_large_mistake(tmp_path, monkeypatch, then):
    """If a large dict has postponed a snapshot, the history up to that point is kept even when later writes exceed its
    limit or the disk fills up. Otherwise the last state from before a large mistake could be six hours old."""
    monkeypatch.setattr(backups, "LARGE_BYTES", 500_000)
    monkeypatch.setattr(local_history, "LIMIT", 400_000)
    options = replace(QUICK, snapshot_retain=2)

    # First run: the dict becomes large.
    with ReplicatedDict(tmp_path, options=options) as d:
        d.update(n=1, large=bytes(600_000))
        wait_until(lambda: d.increment("n") and history_bytes_in(tmp_path) > 0, "a segment is written")

    # Second run: take a snapshot, write up to the state `good`, and have the next snapshot postponed.
    with ReplicatedDict(tmp_path, options=options) as d:
        automatic = runner_of(d).parts.automatic
        automatic.worker.close()
        automatic._take()
        write_up_to(d, good := d["n"] + 5)
        automatic._take_or_put_off()
        assert automatic.files[-1].revision < good

    # Third run: many large writes are the mistake. A node that is short of disk space calls `give_way`.
    with ReplicatedDict(tmp_path, options=options) as d:
        automatic = runner_of(d).parts.automatic
        history = runner_of(d).parts.history
        automatic.worker.close()
        for _ in range(12 if "limit" in then else 3):
            write_and_flush_up_to(d, d["n"] + 10, os.urandom(10_000))
        if "tight" in then:
            history.give_way(0)
        if "fills up" in then:
            automatic._take(extra=True)
            assert history.give_way(100_000)  # deleting the extra snapshot is enough
        automatic._take()

        # The postponed state is still there. It is dropped at the next snapshot.
        assert history_has(tmp_path, good) and not history_has(tmp_path, good + 15)
        automatic._take()
        assert all(file.last > good for file, _ in history._segments.copy())
