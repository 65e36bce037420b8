"""A running node reads its own file through, and reports damage but nothing else."""

import random
import sqlite3
from collections.abc import Callable
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest
from click.testing import CliRunner

from replidict import Options, ReplicatedDict, StorageError
from replidict.cli.main import main
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.storage import disk_space, schema, scrubber
from replidict.storage.directory import DIVERGED
from replidict.storage.scrubber import PIECE_BYTES, SHRINK_EVERY, SHRINK_PAGES, Shrinker
from replidict.storage.state.state_table import DELETE_AT_ONCE
from tests.support.clusters import no_descriptor_left, wait_until
from tests.support.internals import copy_of
from tests.support.storage import RATE, Rig, Scrubbing, open_rig, raise_feature_level


def filled(path: Path, count: int, value: object) -> closing[Rig]:
    """Open a rig that has this many keys in its state table, each written by an entry of its own."""
    node = Rig(path, log_retain=100, founders=("local", "other"))
    for number in range(count):
        node.put(f"key {number}", value)
    node.store.flush()
    return closing(node)


def test_reading_is_limited(tmp_path: Path) -> None:
    """The scrubber reads in small pieces and no faster than the option allows. It rests between passes over a small
    file, seldom wakes an idle node, and is off if the option is 0."""
    with filled(tmp_path, 300, "x" * 2_000) as node, closing(Scrubbing(node)) as scrub:
        assert scrub.next_deadline() == scrubber.PASS_INTERVAL
        pieces = []
        due = []
        # Run three passes, and record when each piece was due and how many bytes it had.
        while scrub.passes < 3:
            due.append(scrub.next_deadline())
            before = scrub.bytes
            assert before <= RATE * (due[-1] - scrubber.PASS_INTERVAL) + 1
            scrub.steps()
            pieces.append(scrub.bytes - before)
            scrub.step()
            assert scrub.bytes == before + pieces[-1], "not before it is due"
        assert max(pieces) < PIECE_BYTES + 4_000 and len(pieces) > 30
        assert scrub.now >= 3 * scrubber.PASS_INTERVAL and scrub.ended == scrub.now
        # Each pass has read the 300 values, and the entries that the log retains.
        assert 3 * 300 * 2_000 < scrub.bytes < 3 * 420 * 2_500
        assert sum(later - earlier < 0.2 for earlier, later in pairwise(due)) <= 3, "all but the ends of passes"
        assert Scrubbing(node, 0).next_deadline() == float("inf")  # a rate of 0


def test_no_descriptor_left(tmp_path: Path) -> None:
    """If the process has no file descriptor left, the scrubber reads nothing, and the node keeps running. The scrubber
    completes its pass later.
    """
    with filled(tmp_path, 1, 1) as node, closing(Scrubbing(node)) as scrub:
        with no_descriptor_left():
            scrub.steps(3)
            assert scrub.bytes == 0
        scrub.whole_pass()
        node.put("a", 2)


def test_a_busy_program_keeps_its_node(tmp_path: Path) -> None:
    """If other threads keep the interpreter busy, the scrubber reads only a few rows at a time, and leaves the node
    time to send its heartbeats."""
    with filled(tmp_path, 200, "x") as node, closing(Scrubbing(node, slowness=scrubber.PIECE_SECONDS / 2)) as scrub:
        while scrub.passes < 1:
            began = scrub.next_deadline()
            scrub.steps()
            took = scrub.now - began
            assert took < 10 * scrubber.PIECE_SECONDS
            assert scrub.next_deadline() - began > took / (2 * scrubber.SHARE)


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("seed", range(12))
def test_what_changes_meanwhile_is_no_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """The scrubber reports no damage while keys, sessions and leases change and the state table is being written."""
    rng = random.Random(seed)
    monkeypatch.setattr(scrubber, "PIECE_BYTES", rng.choice((1, 500, 5_000)))
    monkeypatch.setattr("replidict.storage.state.state_table.GATHER_ENTRIES", rng.choice((2, 20)))
    monkeypatch.setattr("replidict.storage.write_ahead_log.FRAMES", 10)
    monkeypatch.setattr("replidict.storage.state.state_table.STEP_PAGES", 1)
    monkeypatch.setattr("replidict.storage.state.state_table.WHOLE_BYTES", 1)
    monkeypatch.setattr("replidict.fsm.outcomes.MAX_SESSIONS", 3)
    monkeypatch.setattr("replidict.storage.state.large_values.LARGE_BYTES", rng.choice((255, 100_000)))
    with open_rig(tmp_path, log_retain=rng.choice((0, 30))) as node, closing(Scrubbing(node)) as scrub:
        node.put("first", 0)
        node.perform_alone(cmd.RaiseLevel(2))
        for number in range(400):
            key = f"key {rng.randrange(30)}"
            match rng.randrange(12):
                case 0 | 1 | 2:
                    node.perform(rng.choice((cmd.Delete(encode_key(key)), cmd.DeletePrefix(key))))
                case 3 if rng.random() < 0.3:
                    node.perform(cmd.Clear())
                case 4:
                    node.perform_alone(cmd.OpenSession(b"%d" % number))
                    node._session = 0
                    node._sequence = 0
                case 5:
                    node.perform_alone(cmd.Tick(node.machine.coordination.clock.now + 1_000))
                case _:
                    node.put(key, rng.choice((rng.random(), "x" * number * 5)))
            if rng.random() < 0.05:
                node.store.flush()
            scrub.steps(rng.choice((0, 1, 1, 3)))
        scrub.whole_pass()
        assert scrub.passes > 2


def change_value(db: sqlite3.Connection) -> None:
    position, key, revision = db.execute("SELECT position, key, revision FROM state LIMIT 1 OFFSET 5").fetchone()
    crc = schema.state_crc(position, key, encode("other"), revision)
    db.execute("UPDATE state SET value = ?, crc = ? WHERE position = ?", (encode("other"), crc, position))


def add_row(db: sqlite3.Connection) -> None:
    key = encode_key("new")
    value = encode("new")
    db.execute("INSERT INTO state VALUES (99, ?, ?, 3, ?)", (key, value, schema.state_crc(99, key, value, 3)))


def change_entry(db: sqlite3.Connection) -> None:
    index, term, committed = db.execute("SELECT idx, term, committed FROM log LIMIT 1 OFFSET 5").fetchone()
    command = cmd.encode(cmd.OpenSession(b"other"))
    crc = schema.log_crc(index, term, command, committed)
    db.execute("UPDATE log SET command = ?, crc = ? WHERE idx = ?", (command, crc, index))


Change = Callable[[sqlite3.Connection], None] | str


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (change_value, r"state row 6, of the key .* not what this node has in memory, though its checksum is right"),
        ("UPDATE state SET value = x'00' WHERE position = 6", "the checksum of state row 6 is wrong"),
        ("DELETE FROM state WHERE position = 5", "it should hold 20 keys, but has 19"),
        (add_row, "state row 99"),
        (change_entry, r"log entry \d+ is not what this node has in memory"),
        ("UPDATE log SET committed = committed + 1 WHERE idx = 7", "the checksum of log entry 7 is wrong"),
        ("DELETE FROM log WHERE idx = 7", "log entry 7 is missing"),
        ("DELETE FROM log WHERE idx = (SELECT max(idx) FROM log)", r"log entry \d+ is missing"),
        ("DELETE FROM session", "should hold 1 session, but has 0"),
        ("UPDATE session SET crc = crc + 1", r"the checksum of session \d+ is wrong"),
        ("UPDATE fact SET crc = crc + 1 WHERE name = 'members'", "the checksum of 'members' is wrong"),
    ],
    ids=lambda given: getattr(given, "__name__", given),
)
@pytest.mark.parametrize("piece", [1, PIECE_BYTES])
def test_what_is_wrong_in_the_file_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: Change, words: str, piece: int
) -> None:
    """The scrubber finds rows that are damaged, changed, missing or added. The error names the row and the file, and
    says what to do. Nothing more is written to the file, and it can't be opened again."""
    monkeypatch.setattr(scrubber, "PIECE_BYTES", piece)
    with filled(tmp_path, 20, 1) as node, closing(Scrubbing(node)) as scrub:
        scrub.whole_pass()
        with closing(sqlite3.connect(node.file, isolation_level=None)) as db:
            db.execute(change) if isinstance(change, str) else change(db)
        with pytest.raises(StorageError, match=words) as raised:
            scrub.whole_pass()
        assert str(node.file) in str(raised.value) and "remove it from the cluster" in str(raised.value)
        assert ("repairs itself" in str(raised.value)) != (tmp_path / DIVERGED).exists()
        with pytest.raises(StorageError, match=words):
            node.put("another", 1)
    with pytest.raises(StorageError, match="remove it from the cluster"):
        Rig(tmp_path)


def test_a_page_that_the_disk_has_changed_is_found(tmp_path: Path) -> None:
    """Bytes that were changed in the file, but not by SQLite, are found even if the page was read before."""
    with filled(tmp_path, 1, "a value that is easy to find") as node, closing(Scrubbing(node)) as scrub:
        node.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        scrub.whole_pass()
        with node.file.open("r+b") as raw:
            raw.write(node.file.read_bytes().replace(b"easy to find", b"hard to find"))
        with pytest.raises(StorageError, match=r"the checksum of .* is wrong"):
            scrub.whole_pass()


@pytest.mark.slow
def test_a_running_node_finds_a_changed_row(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the file of a running node is changed by hand, with a correct checksum, the node stops with an error that says
    why, and can't be opened again. `status` reports the scrubber's progress."""
    monkeypatch.setattr(scrubber, "PASS_INTERVAL", 0.05)
    with ReplicatedDict[str, int](tmp_path, options=Options(scrub_bytes_per_second=10_000_000)) as d:
        d.update({f"key {number}": number for number in range(20)})
        node = copy_of(d)
        node.call_and_wait(node.store.flush)
        wait_until(lambda: d.status().scrub_passes > 2, "it is read through")
        assert d.status().scrub_bytes > 1_000 and d.status().scrub_age is not None
        with closing(sqlite3.connect(tmp_path / "replidict.db", isolation_level=None)) as db:
            change_value(db)
        wait_until(lambda: d.status().role == "stopped", "the node stops")
        with pytest.raises(StorageError, match=r"state row 6.*not what this node has in memory.*remove it from the cl"):
            _ = d["key 1"]
    result = CliRunner().invoke(main, ["inspect", str(tmp_path)])
    assert result.exit_code == 5 and "diverged" in result.output
    with pytest.raises(StorageError, match=r"must not be opened again.*state row 6"):
        ReplicatedDict(tmp_path)


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("by_prefix", [False, True])
def test_what_was_deleted_is_given_back(tmp_path: Path, by_prefix: bool) -> None:
    """When most keys have been deleted, the file shrinks in small steps until it is less than twice as large as its
    content. The content stays the same."""
    keys = [f"{'old' if number % 10 else 'kept'}/{number}" for number in range(400)]
    with open_rig(tmp_path) as node:
        for key in keys:
            node.put(key, "x" * 100_000)
        node.store.flush()
        now = 0.0
        shrinker = Shrinker(node.store, lambda: now)
        deletes = [cmd.Delete(encode_key(key)) for key in keys if key.startswith("old/")]
        node.perform(*([cmd.DeletePrefix("old/")] if by_prefix else deletes))
        content = node.content()
        pages = [node.store.file.pages()[0]]
        assert pages[0] * 4096 > 400 * 100_000
        while now < 60:
            now = shrinker.next_deadline()
            shrinker.step()
            pages.append(node.store.file.pages()[0])
        assert max(before - after for before, after in pairwise(pages)) <= SHRINK_PAGES + 1  # with a pointer map page
        assert node.file.stat().st_size < 2 * 40 * 100_000
    with open_rig(tmp_path) as node:
        assert node.content() == content


def test_leftover_rows_are_deleted_in_short_steps(tmp_path: Path) -> None:
    """After a mass deletion, the node deletes the rows in short steps, and scrubbing continues once they are gone."""
    keys = 2 * DELETE_AT_ONCE
    with open_rig(tmp_path) as node, closing(Scrubbing(node, slowness=0.0005)) as scrub:
        raise_feature_level(node, 3).perform(
            cmd.Update([(encode_key(f"old/{number}"), b"\x01") for number in range(keys)])
        )
        node.store.flush()
        node.perform(cmd.DeletePrefix("old/"))
        shrinker = Shrinker(node.store, scrub._time)
        rows = [keys]  # the number of rows after each step
        while rows[-1]:
            assert not scrub.bytes and len(rows) < keys  # the scrubber has not read anything yet
            scrub.now = shrinker.next_deadline()
            shrinker.step()
            rows.append(node.connection.execute("SELECT count(*) FROM state").fetchone()[0])
            if node.store.table.leftover:
                scrub.steps()
        assert max(before - after for before, after in pairwise(rows)) <= 1000
        scrub.whole_pass()


def test_leftover_rows_are_deleted_oldest_first(tmp_path: Path) -> None:
    """After a mass deletion, the leftover rows are deleted in ascending order. In the opposite order, SQLite would
    search its whole freelist for each page that it removes from the file.
    """
    keys = 2 * DELETE_AT_ONCE
    with open_rig(tmp_path) as node:
        raise_feature_level(node, 3).perform(
            cmd.Update([(encode_key(f"old/{number}"), b"\x01") for number in range(keys)])
        )
        node.store.flush()
        first, last = node.connection.execute("SELECT min(position), max(position) FROM state").fetchone()
        node.perform(cmd.DeletePrefix("old/"))
        node.store.write_changes()
        node.store.delete_leftover(until=lambda: False)
        left = node.connection.execute("SELECT min(position), max(position) FROM state").fetchone()
        assert left == (first + DELETE_AT_ONCE, last)


@pytest.mark.slow
def test_slow_shrinking_gets_more_time(tmp_path: Path) -> None:
    """Under write load, shrinking takes a hundredth of the node's time. Once it has gone on for seven minutes, it takes
    a tenth. How long the node has been running makes no difference."""
    with filled(tmp_path, 100, "x" * 100_000) as node:
        now = 0.0

        def slow_clock() -> float:
            nonlocal now
            now += 0.003  # so a step removes a single page
            return now

        def share_until(end: float) -> float:
            """Write and shrink until the time `end`, and return the share of the time that shrinking took."""
            nonlocal now
            start = now
            busy = 0.0
            while now < end:
                node.put("load", now)
                now = max(now, shrinker.next_deadline())
                began = now
                shrinker.step()
                busy += now - began
            return busy / (now - start)

        shrinker = Shrinker(node.store, slow_clock)
        now = 10_000.0
        shrinker.step()
        node.perform(cmd.Clear())
        node.store.tidy(retain_bytes=0)
        assert 0.005 < share_until(10_410) < 0.02
        share_until(10_450)  # skip the transition, which is 420 seconds after the start
        assert 0.05 < share_until(10_460) < 0.2


def test_a_disk_is_not_reported_full_while_values_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """If the disk has no free space, but the node's own files do, the node reports room and logs no warning."""
    with filled(tmp_path, 20, "x" * 100_000) as node:
        node.store.file.space._file = node.file  # turns on the checks of free space
        node.perform(cmd.Clear())
        node.store.tidy(retain_bytes=0)
        # The disk has less free space than the node's reserve.
        monkeypatch.setattr(disk_space, "reserve_of", lambda _: (disk_space.RESERVE - 100_000, disk_space.RESERVE))
        now = 0.0
        shrinker = Shrinker(node.store, lambda: now)
        node.put("small", 1)
        now = shrinker.next_deadline()
        shrinker.step()
        assert (node.store.file.space.room or 0) > 1_000_000 and "full" not in caplog.text


@pytest.mark.parametrize(("took", "interval"), [(0.01, scrubber.SHRINK_EVERY), (2.0, 20.0), (600.0, 30.0)])
def test_a_slow_check_is_repeated_less_often(tmp_path, monkeypatch, took, interval):
    """The longer a measurement of the file took, the later the shrinker repeats it, up to 30 seconds. A measurement can
    take seconds if native calls hold the GIL, and must leave time for other work.
    """
    with open_rig(tmp_path) as node:
        times = [0.0]  # the clock is the sum of these
        shrinker = Shrinker(node.store, lambda: sum(times))
        # A measurement takes `took` seconds.
        monkeypatch.setattr(node.store, "measure", lambda: times.append(took) or 1)
        times.append(began := shrinker.next_deadline())
        shrinker.step()
        assert shrinker.next_deadline() == pytest.approx(began + interval)


@pytest.mark.slow
def test_what_writes_need_is_not_given_back(tmp_path: Path) -> None:
    """While values are overwritten again and again, the file doesn't keep shrinking and growing."""
    with open_rig(tmp_path) as node:
        now = 0.0
        shrinker = Shrinker(node.store, lambda: now)
        pages = []
        for number in range(600):
            node.put(f"key {number % 10}", "x" * 100_000)
            now += SHRINK_EVERY / 20
            shrinker.step()
            pages.append(node.store.file.pages()[0])
        given_back = sum(max(0, before - after) for before, after in pairwise(pages))
        assert given_back < max(pages) / 10 and max(pages) * 4096 < 50_000_000
