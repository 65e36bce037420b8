"""`Archive` gives the state at every revision and at every time, or says what it has instead."""

import datetime as dt
import json
import pickle
import random
import shutil
import struct
import tarfile
import time
from dataclasses import replace
from pathlib import Path

import pytest

from replidict import Archive, HistoryLost, Options, ReplicatedDict, StorageError
from replidict.node import local_history
from replidict.storage.archive import sources
from replidict.storage.archive.files import listing
from replidict.storage.archive.node_files import COMMITTED, CommitMark
from replidict.testing import Cluster, cluster
from tests.support.clusters import QUICK, standing_still, wait_until
from tests.support.internals import runner_of

OLD = Path(__file__).parents[2] / "compat" / "data" / "0.4.0"
WITH_HISTORY = replace(cluster.QUICK, snapshot_retain=3, log_retain=1000)
KEYS = ["a", "b", "sub/a", "sub/b", 1, (2, "x")]
NOON = dt.datetime(2020, 1, 1, 12, tzinfo=dt.UTC)


class Model:
    """Writes at random, and records the pairs of the dict at each revision."""

    def __init__(self, d, seed):
        self.random = random.Random(seed)
        self.states = {d.revision: list(d.items())}

    def write(self, d, count):
        d.barrier()
        for _ in range(count):
            for _ in self.steps(d, self.random.choice(KEYS), self.random.randrange(100)):
                self.states[d.revision] = list(d.items())

    def steps(self, d, key, value):
        """Yield after each change."""
        match self.random.randrange(14):
            case 0:
                d.pop(key, None)
            case 1:
                d.update({key: value, "other": bytes(20_000)})
            case 2:
                d.increment("count")
            case 3:
                d.compare_and_set(key, d.get(key), value)
            case 4:
                with d.transaction() as t:
                    t.pop("a", None)
                    t[key] = value
            case 5:
                (d.sub("sub/") if value > 20 else d).clear()
            case 6:
                d.stream("events/", keep=2).append(value)
            case 7:
                d.queue("jobs/").put(value)
                yield
                with d.queue("jobs/").get():
                    pass
            case 8:
                with d.lease(600) as lease:
                    d.set(key, value, lease=lease)
                    yield
            case 9:
                revision = d.set(key, value, ttl=600)
                yield
                d.expire(key, 0.001)
                wait_until(lambda: runner_of(d).node.machine.settled > revision, "the key expires")
            case 10:  # several revisions in one log entry
                state = dict(d)
                keys = self.random.sample(KEYS, 3)
                with standing_still(d):
                    futures = [d.submit(each, value) for each in keys]
                for each, future in zip(keys, futures, strict=True):
                    state[each] = value
                    self.states[future.result()] = list(state.items())
            case _:
                d[key] = value
        yield

    def check(self, location):
        archive = Archive(location)
        first = min(self.states)
        last = max(self.states)
        assert sorted(self.states) == list(range(first, last + 1))
        for revision, pairs in self.states.items():
            past = archive.at(revision)
            assert (past.revision, list(past.items())) == (revision, pairs)
        assert archive.at().revision == last
        for key in KEYS:
            versions = {each.revision: each for each in archive.history(key)}
            value = dict(self.states[first]).get(key)
            for revision in range(first + 1, last + 1):
                value = versions[revision].value if revision in versions else value
                assert value == dict(self.states[revision]).get(key)


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    monkeypatch.setattr(local_history, "SEGMENT_ENTRIES", 8)
    monkeypatch.setattr("replidict.storage.state.state_table.GATHER_ENTRIES", 8)


def segments(path):
    return sorted(path.glob("history/*/*.log"))


@pytest.mark.slow
def test_every_revision_across_an_upgrade_restarts_and_snapshots(tmp_path):
    """For a directory from release 0.4.0, `Archive` gives the state at every revision since this release first opened
    it, across restarts and a snapshot."""
    with tarfile.open(OLD / "killed.tar.gz") as tar:
        tar.extractall(tmp_path)
    path = tmp_path / "killed"
    model = None
    for round_ in range(3):
        with ReplicatedDict(path, options=Options(durability="process", snapshot_retain=9)) as d:
            model = model or Model(d, 1)  # writes at random, and records each state
            model.write(d, 25)
            if round_ == 1:
                runner_of(d).parts.automatic._take()  # take a snapshot
    assert segments(path)
    model.check(path)


@pytest.mark.slow
def test_every_revision_across_changes_of_leader():
    """Every member has the whole history, also one that was killed."""
    with Cluster(3, options=WITH_HISTORY) as nodes:
        model = Model(nodes[0], 2)
        for _ in range(2):
            model.write(nodes[nodes.leader()], 20)
            nodes.kill(killed := nodes.leader())
            model.write(nodes[nodes.leader()], 10)
            nodes.restart(killed)
        nodes[killed].barrier()
        model.check(runner_of(nodes[killed]).path)


def test_a_running_node_shows_what_it_has_acknowledged_and_nothing_uncommitted():
    """The `Archive` of a running leader's directory shows each acknowledged write at once, but not a write that is only
    on the leader's disk."""
    with Cluster(3, options=WITH_HISTORY) as nodes:
        leader = nodes[nodes.leader()]
        archive = Archive(runner_of(leader).path)
        log = runner_of(leader).node.store.log
        for number in range(5):
            leader["k"] = number
            assert archive.at()["k"] == number
        one, other = (d for d in nodes if d is not leader)
        with standing_still(one), standing_still(other):
            before = log.last_index
            future = leader.submit("k", "uncommitted")
            wait_until(lambda: log.durable_index > before or future.done(), "the leader has stored it")
            assert archive.at()["k"] == 4


def test_the_first_write_of_a_new_cluster_has_a_time(tmp_path):
    """A leader stamps its very first write."""
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        d["k"] = 1
        assert Archive(tmp_path).history("k")[0].time is not None


def write_at(d, *writes):
    """Write each value at so many seconds after noon, by the leader's clock."""
    stamper = runner_of(d).node.engine.replicated_log._stamp
    for seconds, value in writes:
        stamper._wall_clock = lambda seconds=seconds: NOON.timestamp() + seconds
        d["k"] = value


def at(d, seconds):
    return Archive(runner_of(d).path).at(NOON + dt.timedelta(seconds=seconds)).get("k")


def test_the_state_at_a_time(d):
    """The state at a time never includes a later write, and lacks at most the writes of the same second."""
    # Each pair is a time in seconds after noon, and the value that is written then.
    write_at(d, (0.2, "a"), (0.6, "b"), (5.1, "c"), (5.9, "d"), *((9 + n / 100, n) for n in range(20)))
    found = [at(d, seconds) for seconds in (0.4, 0.7, 5.0, 5.5, 5.95, 8.9, 9.1, 10, 1e9)]
    assert found == [None, "b", "b", "b", "d", "d", "d", 19, 19]

    # A time before the first write is refused. The error gives local times.
    with pytest.raises(HistoryLost) as lost:
        at(d, -1)
    first, last = ((NOON + dt.timedelta(seconds=seconds)).astimezone() for seconds in (1, 10))
    assert f"revisions 0 to 24 (from {first} to {last}" in str(lost.value)

    # `history` gives each version the second in which it was written.
    times = [version.time for version in Archive(runner_of(d).path).history("k")]
    assert [(each - NOON).seconds for each in times[:5]] == [0, 0, 5, 5, 9]


def test_a_clock_that_jumps(d):
    """If the clock was set back and showed a time twice, replaying up to that time stops at its first occurrence."""
    write_at(d, (100, "a"), (200, "b"), (50, "after it was set back"), (150, "later"), (300, "last"))
    assert [at(d, seconds) for seconds in (160, 199, 299, 302)] == ["a", "a", "later", "last"]


def test_a_clock_that_is_set_back_between_two_writes(d):
    """If the clock was set back between two writes, a time that it showed twice gives the state at the first
    occurrence. The cluster's elapsed time reveals that, although the writes' wall-clock times only rise."""
    stamper = runner_of(d).node.engine.replicated_log._stamp
    # The clock is set back by 150 seconds between the first two writes. So it may have shown 300 before.
    for elapsed, seconds, value in (100, 100, "a"), (300, 150, "after it was set back"), (550, 400, "last"):
        stamper._cluster_ms = lambda elapsed=elapsed: 1000 * elapsed
        write_at(d, (seconds, value))
    assert [at(d, seconds) for seconds in (200, 299, 302)] == ["a", "a", "after it was set back"]


def test_nothing_goes_back_to_an_ambiguous_time(d, tmp_path, caplog):
    """If a time occurred twice because the clock was set back, `Archive.at` returns the first occurrence with a
    warning, but `revert` and `restore` refuse. The warning and the errors name both revisions."""
    # Each pair is the leader's clock, in seconds after noon, and the value that is written.
    write_at(d, (100, "a"), (7300, "ahead"), (110, "corrected"), (120, "a mistake"))
    path = runner_of(d).path
    when = NOON + dt.timedelta(seconds=115)
    past = Archive(path).at(when)
    assert past["k"] == "a" and "revision 1 or revision 3" in caplog.text
    with pytest.raises(HistoryLost, match=r"clock.*revision 1 or revision 3"):
        d.revert(past)
    with pytest.raises(HistoryLost, match="revision 1 or revision 3"):
        ReplicatedDict.restore(path, tmp_path / "restored", at=when)
    assert d["k"] == "a mistake" and not (tmp_path / "restored").exists()


def test_a_write_from_the_future_does_not_hide_later_ones(d, caplog):
    """So the time is not ambiguous."""
    write_at(d, (100, "a"), (1e10, "ahead"), (110, "corrected"), (120, "a mistake"))
    d.revert(Archive(runner_of(d).path).at(NOON + dt.timedelta(seconds=115)))
    assert d["k"] == "corrected" and "wrong clock" in caplog.text


@pytest.mark.parametrize("behind", [86_400, 1.7e9])
def test_a_clock_that_was_behind_lets_no_key_expire_in_a_revert(d, behind):
    """`revert` restores a key with nearly all of its TTL, even if the leader's clock was far behind at the last write.
    Counted from that write's time, the key's hour would be long over."""
    d.set("session", 1, ttl=3600)
    # Write while the leader's clock is `behind` seconds slow.
    write_at(d, (time.time() - behind - NOON.timestamp(), "behind"))
    past = Archive(runner_of(d).path).at()
    del d["session"]
    d.revert(past)
    assert 3000 < d.ttl("session") <= 3601


def test_a_revert_counts_a_ttl_from_stamps_up_to_a_minute_before_the_snapshot(d):
    """`revert` counts a TTL from a write whose time is up to a minute before the snapshot's, because a snapshot has the
    time at which it was complete. Writes that each go back a little further don't add up to more."""
    d.set("session", 1, ttl=3600)
    runner_of(d).parts.automatic._take()  # take a snapshot
    # Write with a clock that is 50, 100, ... 600 seconds behind.
    write_at(d, *((time.time() - behind - NOON.timestamp(), behind) for behind in range(50, 650, 50)))
    past = Archive(runner_of(d).path).at()
    assert past._state._base.time  # the state is based on that snapshot
    del d["session"]
    d.revert(past)
    assert 3300 < d.ttl("session") <= 3551


def test_a_choice_among_the_histories_of_several_nodes_is_named(d, tmp_path, caplog):
    """If a directory has no database and the histories of two nodes, `Archive` reads one of them, and logs a warning.
    Only the times of their folders say which is the latest."""
    write_at(d, *((seconds, seconds) for seconds in range(20)))
    history = runner_of(d).path / "history"
    wait_until(lambda: any(history.glob("*/*.log")), "a segment is written")
    d.close()
    for name in ("one", "other"):
        shutil.copytree(next(history.iterdir()), tmp_path / "left" / "history" / name)
    assert "k" in Archive(tmp_path / "left").at() and "the histories of several nodes" in caplog.text


def test_no_times_below_level_5(tmp_path):
    """A directory that 0.4.0 has left gives its latest state without being opened, but none at an earlier time."""
    with tarfile.open(OLD / "closed.tar.gz") as tar:
        tar.extractall(tmp_path)
    expected = json.loads((OLD / "expected.json").read_text())["closed"]
    assert [repr(key) for key in Archive(tmp_path / "closed").at()] == [key for key, _, _ in expected]
    with pytest.raises(HistoryLost, match="It has the revisions"):
        Archive(tmp_path / "closed").at(NOON)


@pytest.fixture
def path(tmp_path):
    """A closed node that has counted to 60, with a snapshot at 40."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        wait_until(lambda: d.status().max_dict_bytes is not None, "the node has nothing else to log")
        for number in range(1, 61):
            d["k"] = number
            if number == 40:
                runner_of(d).parts.automatic._take()
            if number % 10 == 0:
                history = runner_of(d).parts.history
                history.worker.submit(history._write_due).result()
    return tmp_path / "d"


@pytest.mark.parametrize("order", ["<", ">"])
def test_the_commit_mark_is_read_in_either_byte_order(tmp_path, order):
    """The file that records the last committed index and term is read in either byte order, because earlier releases
    used their machine's. Opening it rewrites it as little-endian."""
    file = tmp_path / COMMITTED
    file.write_bytes(struct.pack(f"{order}QQ", 2**32, 7))
    assert CommitMark.read(file) == (2**32, 7)
    CommitMark(file).close()
    assert file.read_bytes() == struct.pack("<QQ", 2**32, 7)


@pytest.mark.parametrize("at", [0, 7, 8, 15])
def test_a_flipped_bit_in_the_commit_mark_is_harmless(path, at):
    """`Archive` still gives the latest state if the highest bit of the index or term in the file `committed` is
    flipped, in either byte order. Such a number is too large for SQLite."""
    (file,) = path.glob(f"history/*/{COMMITTED}")
    content = bytearray(file.read_bytes())
    content[at] ^= 0x80
    file.write_bytes(content)
    assert Archive(path).at()["k"] == 60


def test_a_missing_segment_is_named(path):
    """If a segment of the history is missing, the error names it. The states before it, and those from the next
    snapshot on, can still be read. The node has counted to 60, with a snapshot at 40."""
    (missing,) = listing([segments(path)[1].name]).segments
    before = 60 - (sources.open_source(path).last_index - missing.first + 1)  # the later entries are all writes
    segments(path)[1].unlink()
    message = f"0 to {before} .* 40 to 60.* {missing.first:012d}-\\*.log is missing"
    with pytest.raises(HistoryLost, match=message) as lost:
        Archive(path).at(before + 1)
    assert (lost.value.oldest, lost.value.current) == (0, 60)
    assert [Archive(path).at(each)["k"] for each in (before, 40, 60)] == [before, 40, 60]
    with pytest.warns(UserWarning, match="may be incomplete"):
        assert [each.value for each in Archive(path).history("k")] == [*range(1, before + 1), *range(40, 61)]


def test_a_damaged_file_is_named(path):
    """If a segment or a snapshot of the history is damaged, the error names the file, and says which revisions can
    still be read. The node has counted to 60, with a snapshot at 40."""
    segment = segments(path)[1]
    (snapshot,) = path.glob("snapshots/*")
    segment.write_bytes(segment.read_bytes()[:-1])
    with pytest.raises(StorageError, match=f"{segment.name}: damaged.* up to revision .* from revision 40 on"):
        Archive(path).at(39)

    # With the snapshot damaged too, later revisions would need the damaged segment.
    snapshot.write_bytes(b"")
    with pytest.raises((StorageError, HistoryLost), match=segment.name):
        Archive(path).at(50)

    # Once the segment is gone, the error names the snapshot.
    segment.unlink()
    with pytest.raises(HistoryLost, match=f"{snapshot.name} is damaged"):
        Archive(path).at(30)


def test_a_file_that_vanishes_during_a_read(path, monkeypatch):
    """If a segment is renamed while `Archive` reads the history, the read begins again. Pruning and merging delete
    files all the time."""
    read = sources.read_segment

    def after_renaming(*arguments):
        if "-merged" not in (first := segments(path)[0]).name:
            first.rename(first.with_stem(f"{first.stem}-merged"))
        return read(*arguments)

    monkeypatch.setattr(sources, "read_segment", after_renaming)
    assert Archive(path).at(30)["k"] == 30


def test_the_history_outlives_the_database(path):
    """If the database is damaged, the error says which revision the history can save. Without the database, `Archive`
    gives that state: of 60 writes, it lacks only those that were in no segment yet."""
    (path / "replidict.db").write_bytes(b"damaged" * 1000)
    with pytest.raises(StorageError, match=r"can be saved is revision (5\d|60) "):
        Archive(path).at()
    (path / "replidict.db").unlink()
    assert Archive(path).at()["k"] > 50


def test_a_backup_is_an_archive_with_one_state(path, tmp_path):
    """So a running dict can be reverted to it."""
    shutil.copy(next(path.glob("snapshots/*")), tmp_path / "backup")
    assert Archive(tmp_path / "backup").at() == {"k": 40}
    with pytest.raises(HistoryLost, match="revisions 40 to 40"):
        Archive(tmp_path / "backup").at(39)


def test_a_custom_codec(tmp_path):
    """Values are decoded with the archive's codec."""

    class Pickled:
        encode = staticmethod(pickle.dumps)
        decode = staticmethod(pickle.loads)

    with ReplicatedDict(tmp_path, codec=Pickled(), options=QUICK) as d:
        d["k"] = range(3)
    archive = Archive(tmp_path, codec=Pickled())
    assert archive.at()["k"] == archive.history("k")[0].value == range(3)


@pytest.mark.parametrize(
    ("when", "error"),
    [(61, HistoryLost), (-1, ValueError), (NOON.replace(tzinfo=None), ValueError), ("5", TypeError), (True, TypeError)],
)
def test_what_is_no_moment_is_refused(path, when, error):
    """So is a revision that has not been reached."""
    with pytest.raises(error):
        Archive(path).at(when)


def test_what_is_no_archive_is_refused(tmp_path):
    """Neither a missing nor an empty folder counts as an empty dict."""
    for location in (tmp_path, tmp_path / "missing"):
        with pytest.raises(StorageError, match="archive"):
            Archive(location).at()
