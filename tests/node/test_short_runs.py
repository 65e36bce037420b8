"""A dict that is only ever open for a moment keeps its history, a complete archive, and a short log."""

import shutil
import time
from contextlib import contextmanager
from dataclasses import replace
from unittest import mock

import pytest

from replidict import Archive, ReplicatedDict
from replidict.local_copy.dict_copy import DictCopy
from replidict.node import local_history
from replidict.storage.archive.places import Folder
from replidict.storage.directory import FILE_NAME
from replidict.storage.state import state_table
from tests.support.clusters import QUICK, standing_still, wait_until
from tests.support.internals import runner_of

HOUR = 3600
DAY = 24 * HOUR


class Script:
    """A program that is run again and again. Its wall clock shows `now`, which only the test changes."""

    def __init__(self, root):
        self.path = root / "node"
        self.archive = root / "archive"
        self.now = time.time()

    @contextmanager
    def running(self, *, killed=False, archive=False, **options):
        """Open the dict. A killed run leaves its files as they were before closing, but has finished its upload."""
        options = replace(QUICK, archive_interval=0.02, **options)
        before_closing = self.path.with_name("killed")
        with ReplicatedDict(self.path, archive=self.archive if archive else None, options=options) as d:
            yield d
            if killed:
                wait_until(lambda: not d.status().archive_lag, "the upload has ended")
                history = runner_of(d).parts.history
                history.worker.close()
                history.worker.join(30)
                temporary = shutil.ignore_patterns(".archive-*", "uploading-*")  # these may vanish during the copy
                with standing_still(d):
                    shutil.copytree(self.path, before_closing, ignore=temporary)
        if killed:
            shutil.rmtree(self.path)
            before_closing.rename(self.path)

    def run(self, writes=0, **how):
        """Increment the key "n" this many times, and return the length of the log."""
        with self.running(**how) as d:
            for _ in range(writes):
                d.increment("n")
            return d.status().log_entries

    def segments(self):
        return len(list(self.path.glob("history/*/*.log")))

    def lose_database(self):
        (self.path / FILE_NAME).unlink()


@pytest.fixture
def script(tmp_path, monkeypatch):
    script = Script(tmp_path)
    monkeypatch.setattr(DictCopy, "wall_clock", staticmethod(lambda: script.now))
    return script


def assert_has_versions(location, last):
    """Check that "n" has had each value up to `last`. A gap would also cause a warning, which fails the test."""
    assert [each.value for each in Archive(location).history("n")] == list(range(1, last + 1))


@pytest.mark.slow
@pytest.mark.parametrize("readers", [0, 1], ids=["alone", "readers"])
@pytest.mark.parametrize("snapshot_retain", [3, 0], ids=["history", "no history"])
@pytest.mark.parametrize("archive", [True, False], ids=["archive", "no archive"])
@pytest.mark.parametrize("killed", [False, True], ids=["closed", "killed"])
def test_daily_runs_keep_every_version_and_a_short_log(script, monkeypatch, killed, archive, snapshot_retain, readers):
    """No run writes enough for a step of the state table. The readers in between have no `archive=`."""
    monkeypatch.setattr(state_table, "GATHER_ENTRIES", 16)
    how = {"killed": killed, "snapshot_retain": snapshot_retain, "log_retain": 16}
    for _ in range(10):
        assert script.run(writes=3, archive=archive, **how) <= 32
        script.now += DAY
        for _ in range(readers):
            assert script.run(**how) <= 32

    assert not list(script.path.glob("snapshots/*")), "the dict was copied"
    assert Archive(script.path).at()["n"] == 30
    if archive:
        assert_has_versions(script.archive, 30)
    if snapshot_retain:
        assert_has_versions(script.path, 30)
        script.lose_database()
        assert Archive(script.path).at(27)["n"] == 27


def test_frequent_runs_have_a_short_log_before_any_write_is_old(script):
    """The segments are then due by their number of entries."""
    for _ in range(8):
        assert script.run(writes=4, log_retain=16) < 20
    assert_has_versions(script.path, 32)


# -- writes that only the database has --------------------------------------------------------------------------------


@pytest.mark.parametrize(("hours", "segments"), [(5.9, 0), (6.1, 1), (-1, 0), (-7, 1)])
def test_opening_saves_a_write_after_six_hours(script, hours, segments):
    """The oldest write counts, however recent the others are. A clock that was set back doesn't prevent that."""
    for _ in range(2):
        script.run(writes=1)
        script.now += hours * HOUR / 2
    script.run()
    assert script.segments() == segments


def test_opening_also_saves_the_writes_of_a_killed_run(script):
    """The state table has the first run's writes, and lacks those of the second."""
    script.run(writes=2)
    script.run(writes=2, killed=True)
    script.now += DAY
    script.run()
    script.lose_database()
    assert_has_versions(script.path, 4)


@pytest.mark.parametrize("later_writes", [0, 1])
def test_opening_saves_only_what_the_last_snapshot_lacks(script, later_writes):
    """The later write has no time of its own, because it is not the first of its second."""
    with script.running() as d:
        d.increment("n")
        runner_of(d).parts.automatic._take()
        for _ in range(later_writes):
            d.increment("n")
    script.run()
    assert script.segments() == 0
    script.now += DAY
    script.run()
    assert script.segments() == later_writes


def test_runs_that_change_no_data_add_no_segment(script):
    """Their log entries for locks, sessions and the cluster's clock are not worth a sync."""
    script.run(writes=1)
    for _ in range(3):
        script.now += DAY
        with script.running() as d, d.lock("report"):
            assert d["n"] == 1
    assert script.segments() == 1


@pytest.mark.parametrize("obstacle", ["little room", "I/O error"])
def test_the_log_keeps_old_writes_that_cannot_be_saved(script, caplog, obstacle):
    """The dict opens, undo still works, and a later run saves the writes."""
    patches = {
        "little room": mock.patch.object(local_history, "MARGIN", shutil.disk_usage(script.path.parent).total),
        "I/O error": mock.patch.object(Folder, "write", side_effect=OSError("I/O error")),
    }
    script.run(writes=2)
    script.now += DAY
    with patches[obstacle]:
        script.run(writes=2)
    assert script.segments() == 0
    assert ("can't keep the history" in caplog.text) == (obstacle == "I/O error")
    script.run()
    script.lose_database()
    assert_has_versions(script.path, 4)


# -- an archive without a local history -------------------------------------------------------------------------------


def test_opening_keeps_what_the_archive_lacks(script):
    """After an outage, that is more than `log_retain` entries."""
    how = {"archive": True, "snapshot_retain": 0, "log_retain": 5}
    script.run(writes=1, **how)
    with mock.patch.object(Folder, "write", side_effect=OSError("down")):
        script.run(writes=20, **how)
    script.run(**how)
    assert_has_versions(script.archive, 21)


@pytest.mark.parametrize("snapshot_retain", [0, 3])
def test_a_reader_without_the_archive_leaves_no_gap_in_it(script, snapshot_retain):
    """A history of the reader's doesn't help, because the writer deletes it."""
    for _ in range(2):
        script.run(writes=2, archive=True, snapshot_retain=0)
        for _ in range(2):
            script.now += DAY
            script.run(snapshot_retain=snapshot_retain)
    assert_has_versions(script.archive, 4)


def test_a_long_run_keeps_no_entries_for_an_archive_that_was_given_up(script, monkeypatch):
    """The directory still names that archive."""
    monkeypatch.setattr(state_table, "GATHER_ENTRIES", 8)
    script.run(archive=True, snapshot_retain=0)
    assert script.run(writes=50, snapshot_retain=0) < 20
