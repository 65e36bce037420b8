"""A running node reads its own file through, and reports damage but nothing else."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import pairwise
from pathlib import Path

import pytest
from click.testing import CliRunner

from replidict import Options, ReplicatedDict, StorageError
from replidict.command.main import main
from replidict.machine import commands as cmd
from replidict.machine.codec import encode, encode_key
from replidict.storage import schema, scrubber
from replidict.storage.scrubber import PIECE_BYTES, SHRINK_EVERY, SHRINK_PAGES, Scrubber, Shrinker
from tests.clusters import host_of, no_descriptor_left, wait_until
from tests.storage_support import Rig, put, rig

RATE = Options().scrub_bytes_per_second


class Time:
    """A clock that the test sets."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


@contextmanager
def scrubbing(node: Rig, time: Time, rate: int = RATE) -> Iterator[Scrubber]:
    with closing(Scrubber(node.store, node.machine, node.directory.path, rate, time)) as scrub:
        yield scrub


def whole_pass(scrub: Scrubber, time: Time) -> None:
    """Run the scrubber until a pass that began after this call has ended."""
    wanted = scrub.passes + 2
    while scrub.passes < wanted:
        time.now = scrub.next_deadline()
        scrub.step()


def test_no_more_is_read_than_may_be(tmp_path: Path) -> None:
    """The scrubber reads in small pieces and no faster than the option allows. It rests between passes over a small
    file, seldom wakes an idle node, and is off if the option is 0."""
    with rig(tmp_path, log_retain=100) as node:
        for number in range(300):
            node.put(f"key {number}", "x" * 2_000)
        node.store.flush()
        time = Time()
        with scrubbing(node, time) as scrub:
            assert scrub.next_deadline() == scrubber.REST
            began, pieces, due = scrubber.REST, [], []
            while scrub.passes < 3:
                time.now = scrub.next_deadline()
                due.append(time.now)
                assert scrub.bytes <= RATE * (time.now - began) + 1
                before = scrub.bytes
                scrub.step()
                pieces.append(scrub.bytes - before)
                scrub.step()
                assert scrub.bytes == before + pieces[-1], "not before it is due"
            assert max(pieces) < PIECE_BYTES + 4_000 and len(pieces) > 30
            assert time.now >= 3 * scrubber.REST and scrub.ended == time.now
            assert 3 * 300 * 2_000 < scrub.bytes < 3 * 420 * 2_500
            assert sum(later - earlier < 0.2 for earlier, later in pairwise(due)) <= 3, "all but the ends of passes"
            with scrubbing(node, time, 0) as never:
                assert never.next_deadline() == float("inf")


def test_no_descriptor_left(tmp_path: Path) -> None:
    """If a program can't open any more files for a while, its node goes on, and reads its file later."""
    with rig(tmp_path) as node:
        node.put("a", 1)
        time = Time()
        with scrubbing(node, time) as scrub:
            with no_descriptor_left():
                for _ in range(3):
                    time.now = scrub.next_deadline()
                    scrub.step()
                assert scrub.bytes == 0
            whole_pass(scrub, time)
        node.put("a", 2)


def test_a_busy_program_keeps_its_node(tmp_path: Path) -> None:
    """If other threads keep the interpreter busy, the scrubber reads only a few rows at a time, and leaves the node
    time to send its heartbeats."""

    class SlowTime(Time):
        def __call__(self) -> float:
            self.now += scrubber.PIECE_SECONDS / 2
            return self.now

    with rig(tmp_path, log_retain=100) as node:
        for number in range(200):
            node.put(f"key {number}", "x")
        node.store.flush()
        time = SlowTime()
        with scrubbing(node, time) as scrub:
            while scrub.passes < 1:
                time.now = began = scrub.next_deadline()
                scrub.step()
                took = time.now - began
                assert took < 10 * scrubber.PIECE_SECONDS
                assert scrub.next_deadline() - began > took / (2 * scrubber.SHARE)


@pytest.mark.parametrize("seed", range(12))
def test_what_changes_meanwhile_is_no_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """The scrubber reports no damage while keys, sessions and leases change and the state table is being written."""
    rng = random.Random(seed)
    monkeypatch.setattr(scrubber, "PIECE_BYTES", rng.choice((1, 500, 5_000)))
    monkeypatch.setattr("replidict.storage.state_table.GATHER_ENTRIES", rng.choice((2, 20)))
    monkeypatch.setattr("replidict.storage.state_table.STEP_PAGES", 1)
    monkeypatch.setattr("replidict.storage.state_table.WHOLE_BYTES", 1)
    monkeypatch.setattr("replidict.machine.outcomes.MAX_SESSIONS", 3)
    monkeypatch.setattr("replidict.storage.large_values.LARGE_BYTES", rng.choice((255, 100_000)))
    time = Time()
    with rig(tmp_path, log_retain=rng.choice((0, 30))) as node, scrubbing(node, time) as scrub:
        node.perform(cmd.Put(encode_key("first"), encode(0)))
        node.perform_alone(cmd.RaiseLevel(2))
        for number in range(400):
            key = encode_key(f"key {rng.randrange(30)}")
            match rng.randrange(12):
                case 0 | 1 | 2:
                    node.perform(cmd.Delete(key))
                case 3 if rng.random() < 0.3:
                    node.perform(cmd.Clear())
                case 4:
                    node.perform_alone(cmd.OpenSession(b"%d" % number))
                    node._session = node._sequence = 0
                case 5:
                    node.perform_alone(cmd.Tick(node.machine.coordination.clock.now + 1_000))
                case _:
                    node.perform(put(f"key {rng.randrange(30)}", rng.choice((rng.random(), "x" * number * 5))))
            if rng.random() < 0.05:
                node.store.flush()
            for _ in range(rng.choice((0, 1, 1, 3))):
                time.now = scrub.next_deadline()
                scrub.step()
        whole_pass(scrub, time)
        assert scrub.passes > 2


def change_value(db: sqlite3.Connection, *, right: bool = True) -> None:
    position, key, revision = db.execute("SELECT position, key, revision FROM state LIMIT 1 OFFSET 5").fetchone()
    crc = schema.state_crc(position, key, encode("other"), revision) if right else 0
    db.execute("UPDATE state SET value = ?, crc = ? WHERE position = ?", (encode("other"), crc, position))


def spoil_value(db: sqlite3.Connection) -> None:
    change_value(db, right=False)


def add_row(db: sqlite3.Connection) -> None:
    key, value = encode_key("new"), encode("new")
    db.execute("INSERT INTO state VALUES (99, ?, ?, 3, ?)", (key, value, schema.state_crc(99, key, value, 3)))


def change_entry(db: sqlite3.Connection) -> None:
    index, term, committed = db.execute("SELECT idx, term, committed FROM log LIMIT 1 OFFSET 5").fetchone()
    command = cmd.encode(cmd.OpenSession(b"other"))
    crc = schema.log_crc(index, term, command, committed)
    db.execute("UPDATE log SET command = ?, crc = ? WHERE idx = ?", (command, crc, index))


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (change_value, r"state row 6, of the key .* not what this node has in memory, though its checksum is right"),
        (spoil_value, "the checksum of state row 6 is wrong"),
        ("DELETE FROM state WHERE position = 5", "it should hold 20 keys, but has 19"),
        (add_row, "state row 99"),
        (change_entry, r"log entry \d+ is not what this node has in memory"),
        ("UPDATE log SET committed = committed + 1 WHERE idx = 7", "the checksum of log entry 7 is wrong"),
        ("DELETE FROM log WHERE idx = 7", "log entry 7 is missing"),
        ("DELETE FROM log WHERE idx = (SELECT max(idx) FROM log)", r"log entry \d+ is missing"),
        ("DELETE FROM session", "should hold 1 sessions, but has 0"),
        ("UPDATE session SET crc = crc + 1", r"the checksum of session \d+ is wrong"),
        ("UPDATE fact SET crc = crc + 1 WHERE name = 'members'", "the checksum of 'members' is wrong"),
    ],
    ids=lambda given: getattr(given, "__name__", given),
)
@pytest.mark.parametrize("piece", [1, PIECE_BYTES])
def test_what_is_wrong_in_the_file_is_found(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    change: Callable[[sqlite3.Connection], None] | str,
    words: str,
    piece: int,
) -> None:
    """The scrubber finds rows that are damaged, changed, missing or added. The error names the row and the file, and
    says what to do. Nothing more is written to the file, and it can't be opened again."""
    monkeypatch.setattr(scrubber, "PIECE_BYTES", piece)
    with rig(tmp_path, log_retain=100) as node:
        for number in range(20):
            node.put(f"key {number}", number)
        node.store.flush()
        time = Time()
        with scrubbing(node, time) as scrub:
            whole_pass(scrub, time)
            with closing(sqlite3.connect(node.file, isolation_level=None)) as db:
                db.execute(change) if isinstance(change, str) else change(db)
            with pytest.raises(StorageError, match=words) as raised:
                whole_pass(scrub, time)
            assert str(node.file) in str(raised.value) and "remove it from the cluster" in str(raised.value)
            with pytest.raises(StorageError, match=words):
                node.put("another", 1)
    with pytest.raises(StorageError, match="remove it from the cluster"):
        Rig(tmp_path)


def test_what_the_disk_has_made_of_a_page_is_found(tmp_path: Path) -> None:
    """Bytes that were changed in the file, but not by SQLite, are found even if the page was read before."""
    with rig(tmp_path, log_retain=100) as node:
        node.put("key", "a value that is easy to find")
        node.store.flush()
        node.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        time = Time()
        with scrubbing(node, time) as scrub:
            whole_pass(scrub, time)
            content = node.file.read_bytes()
            with node.file.open("r+b") as raw:
                raw.write(content.replace(b"easy to find", b"hard to find"))
            with pytest.raises(StorageError, match=r"the checksum of .* is wrong"):
                whole_pass(scrub, time)


def test_a_running_node_finds_a_changed_row(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the file of a running node is changed by hand, with a correct checksum, the node stops with an error that says
    why, and can't be opened again. `status` reports the scrubber's progress."""
    monkeypatch.setattr(scrubber, "REST", 0.05)
    with ReplicatedDict[str, int](tmp_path, options=Options(scrub_bytes_per_second=10_000_000)) as d:
        d.update({f"key {number}": number for number in range(20)})
        node = host_of(d).node
        node.call_and_wait(node.store.flush)
        wait_until(lambda: d.status().scrub_passes > 2, "it is read through")
        assert d.status().scrub_bytes > 1_000 and d.status().scrub_age is not None
        with closing(sqlite3.connect(tmp_path / "replidict.db", isolation_level=None)) as db:
            change_value(db)
        wait_until(lambda: d.status().role == "stopped", "the node stops")
        with pytest.raises(StorageError, match=r"state row 6.*not what this node has in memory.*remove it from the cl"):
            _ = d["key 1"]
    done = CliRunner().invoke(main, ["inspect", str(tmp_path)])
    assert done.exit_code == 5 and "diverged" in done.output
    with pytest.raises(StorageError, match=r"must not be opened again.*state row 6"):
        ReplicatedDict(tmp_path)


def test_what_was_deleted_is_given_back(tmp_path: Path) -> None:
    """When most keys have been deleted, the file shrinks in small steps until it is less than twice as large as its
    content. The content stays the same."""
    with rig(tmp_path) as node:
        for number in range(400):
            node.put(f"key {number}", "x" * 100_000)
        node.store.flush()
        time = Time()
        shrinker = Shrinker(node.store, time)
        for number in range(400):
            if number % 10:
                node.perform(cmd.Delete(encode_key(f"key {number}")))
        content, pages = node.content(), [node.store.pages()[0]]
        assert pages[0] * 4096 > 40_000_000 == 400 * 100_000
        while time.now < 60:
            time.now = shrinker.next_deadline()
            shrinker.step()
            pages.append(node.store.pages()[0])
        assert max(before - after for before, after in pairwise(pages)) <= SHRINK_PAGES + 1, (
            "and what SQLite notes of them"
        )
        assert node.file.stat().st_size < 2 * 40 * 100_000
        assert node.content() == content
    with rig(tmp_path) as node:
        assert node.content() == content


def test_what_writes_need_is_not_given_back(tmp_path: Path) -> None:
    """While values are overwritten again and again, the file doesn't keep shrinking and growing."""
    with rig(tmp_path) as node:
        time = Time()
        shrinker = Shrinker(node.store, time)
        pages = []
        for number in range(600):
            node.put(f"key {number % 10}", "x" * 100_000)
            time.now += SHRINK_EVERY / 20
            shrinker.step()
            pages.append(node.store.pages()[0])
        given_back = sum(max(0, before - after) for before, after in pairwise(pages))
        assert given_back < max(pages) / 10 and max(pages) * 4096 < 50_000_000
