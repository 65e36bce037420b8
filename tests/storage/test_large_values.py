"""Large values are stored once in a node's file, as long as its log or its state needs them."""

import random
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any, get_args

import pytest

from replidict.errors import StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode_key
from replidict.messages.peer_messages import Entry
from replidict.storage import database, log, snapshot
from replidict.storage.directory import FILE_NAME
from replidict.storage.offline import inspect
from replidict.storage.state import large_values, state_table
from tests.support.platforms import needs_linux
from tests.support.storage import (
    Rig,
    Scrubbing,
    copy_node_files,
    encode,
    execute,
    flip_bit,
    format_of,
    inconsistent_rows,
    open_rig,
    put,
    raise_feature_level,
    what_inspect_says,
    whole_or_error,
)

LARGE = large_values.LARGE_BYTES
RNG = random.Random(7)
NOISE = RNG.randbytes(1 << 20)


def noise(length: int) -> bytes:
    """Return a random value whose encoding has `length` bytes or a few more."""
    start = RNG.randrange(len(NOISE) - min(length, len(NOISE) // 2))
    return (NOISE[start:] + NOISE)[:length]


def count_rows(db: sqlite3.Connection, table: str) -> int:
    return int(db.execute(f"SELECT count(*) FROM {table}").fetchone()[0])


def same_state(found: tuple[Any, ...], expected: tuple[Any, ...]) -> bool:
    """Whether a restarted node has the same state. Its log may have been compacted."""
    *_, entries = found
    return bool(entries == expected[-1][len(expected[-1]) - len(entries) :] and found[:-1] == expected[:-1])


# -- writing --------------------------------------------------------------------------------------------------------


def test_every_value_of_a_command_is_known() -> None:
    """`values` returns everything that the operations of a command store, in order, even if they are nested.
    `stored_values` is true for exactly the operations that store something.
    """
    writes: list[cmd.Operation] = [
        cmd.Put(b"k", b"1"), cmd.Add(b"k", b"2"), cmd.SetDefault(b"k", b"3"), cmd.CompareAndSet(b"k", b"-", b"4"),
        cmd.Replace(b"k", b"5", 1), cmd.Append("s/", b"c", None), cmd.PutJob("q/", b"d", 0, 0),
    ]  # fmt: skip
    inner = cmd.Transact(
        [(b"k", 1)], [cmd.Put(b"k", b"8"), cmd.Rewrite(b"k", b"9"), cmd.Expiring(cmd.Put(b"k", b"0"), 1, 1)]
    )
    others: list[cmd.Operation] = [
        cmd.Update([(b"k", b"6"), (b"l", b"7")]), inner, cmd.Expiring(cmd.Add(b"k", b"a"), 1, None),
        cmd.Fenced("n", 1, cmd.Expiring(cmd.Put(b"k", b"b"), 1, None)), cmd.Fenced("n", 1, inner),
        cmd.AsToken("id", cmd.Put(b"k", b"e")),
    ]  # fmt: skip
    storing_nothing: list[cmd.Operation] = [cmd.Delete(b"k"), cmd.PopItem(), cmd.Take(b"k"), cmd.Expire(b"k", 1)]
    increments: list[cmd.Operation] = [cmd.Increment(b"k", b"1", b"1"), cmd.IncrementExpiring(b"k", b"1", b"1", 1)]
    found = b"".join(large_values.stored_values(cmd.Batch(1, 1, 0, [*writes, *storing_nothing, *increments, *others])))
    assert found == b"12345cd67890ab890e"
    assert list(large_values.stored_values(cmd.NoOp())) == []

    # The lists above must cover every type of operation that stores a value.
    fields = {"value", "items", "operation", "writes"}
    storing = {kind for kind in get_args(cmd.Operation) if fields & set(kind.__annotations__)}
    assert storing == {type(each) for each in (*writes, *others)}, "a new operation that stores something?"

    # An increment stores a value, although `values` does not return it.
    increments += [
        cmd.Transact([], [cmd.Delete(b"k"), cmd.Increment(b"k", b"1", b"1")]),
        cmd.Fenced("n", 1, cmd.Increment(b"k", b"1", b"1")),
    ]
    storing_nothing += [cmd.Transact([], [cmd.Delete(b"k")]), cmd.Fenced("n", 1, cmd.Transact([], [cmd.Delete(b"k")]))]
    assert all(each.stored_values() for each in (*writes, *others, *increments))
    assert not any(each.stored_values() for each in storing_nothing)


@pytest.mark.parametrize("length", [LARGE - 8, LARGE, 65_530, 65_536, 1_000_000])
def test_a_large_value_is_written_once(tmp_path: Path, length: int) -> None:
    """A value that is longer than `LARGE_BYTES` is stored in a row of its own, and not in those of its entry and its
    key. A shorter one is stored in these two."""
    value = noise(length)
    with open_rig(tmp_path, log_retain=100) as node:
        raise_feature_level(node)
        node.put("k", value)
        node.store.flush()
        (command,) = node.connection.execute("SELECT command FROM log ORDER BY idx DESC LIMIT 1").fetchone()
        (state,) = node.connection.execute("SELECT value FROM state").fetchone()
        if len(encode(value)) > LARGE:
            assert len(command) < 100 and state == b""
            assert node.connection.execute("SELECT value FROM large_value").fetchall() == [(encode(value),)]
            assert format_of(node.file) == 15
        else:
            assert encode(value) in command and state == encode(value)
            assert format_of(node.file) == 14
        expected = node.everything()
    with open_rig(tmp_path, log_retain=100) as restarted:
        assert restarted.everything() == expected
        assert restarted.content() == {"k": value}
        assert not inconsistent_rows(restarted)


def bytes_written() -> int:
    text = Path("/proc/self/io").read_text()
    return int(text.split("wchar: ")[1].split()[0])


@pytest.mark.slow
@needs_linux("a count of the bytes that a process has written")
def test_what_is_written_for_each_byte_stored(tmp_path: Path) -> None:
    """For each byte of large values, a little more than two bytes are written. Writing them to the log and to the state
    table, each through the write-ahead log, would take four."""
    size = 256 * 1024
    number = 100
    with open_rig(tmp_path, log_retain=20) as node:
        raise_feature_level(node)
        for each in range(20):
            node.put(f"k{each % 16}", noise(size))
        before = bytes_written()
        for each in range(number):
            node.put(f"k{each % 16}", noise(size))
        assert (bytes_written() - before) / (size * number) < 2.15
        assert not inconsistent_rows(node)


# -- deleting -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("dropped_by", ["truncation", "snapshot"])
def test_values_that_are_written_again_after_their_entry_was_dropped_are_kept(tmp_path: Path, dropped_by: str) -> None:
    """A new leader drops an entry, and the write is retried at a later index. The state table must refer to the values
    of the new entry, because those of the old one are deleted."""
    content = {"first": noise(LARGE + 1), "second": noise(LARGE + 2)}
    with open_rig(tmp_path / "n") as node:
        raise_feature_level(node).put("first", 0)
        earlier = node.snapshot(tmp_path / "snapshot")
        [dropped] = node.append(*(put(key, value) for key, value in content.items()))
        node.store.commit()
        if dropped_by == "truncation":
            node.log.truncate(dropped.index)
        else:
            node.install(earlier)
        node.perform_alone(cmd.NoOp())
        node.perform_alone(cmd.decode(dropped.command))
    with open_rig(tmp_path / "n") as restarted:
        assert restarted.content() == content and not inconsistent_rows(restarted)


def test_what_looks_like_a_value_is_not_taken_for_one(tmp_path: Path) -> None:
    """Keys and values that contain the header of a large value, or a whole one, are stored correctly."""
    value = noise(LARGE + 10)
    encoded = encode(value)
    heads = b"\xc5" + len(encoded).to_bytes(2)  # the MessagePack header that precedes this value in a command
    with open_rig(tmp_path, log_retain=100) as node:
        raise_feature_level(node)
        node.perform(put(f"{heads!r}", heads * 5), put("inside", heads + encoded), put("k", value), put("again", value))
        node.put("one letter", heads * (LARGE // 2))
        expected = node.everything()
        node.store.flush()
        assert count_rows(node.connection, "large_value") == 4
    with open_rig(tmp_path, log_retain=100) as restarted:
        assert restarted.everything() == expected
        assert not inconsistent_rows(restarted)


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("seed", range(5))
def test_the_file_has_exactly_the_rows_that_are_needed(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    """After writes of all kinds and sizes, truncated logs, compaction, snapshots and crashes, each restart finds the
    same state, and the file contains no superfluous rows."""
    rng = random.Random(seed)
    monkeypatch.setattr(database, "presize", lambda *_, **__: None)  # it would take longer than everything else
    monkeypatch.setattr(large_values, "LARGE_BYTES", 255)
    monkeypatch.setattr(state_table, "GATHER_ENTRIES", rng.choice((2, 5, 20)))
    monkeypatch.setattr(state_table, "STEP_PAGES", rng.choice((1, 16)))
    monkeypatch.setattr(state_table, "STEP_BYTES", rng.choice((1, 10_000)))
    monkeypatch.setattr(state_table, "WHOLE_BYTES", rng.choice((1, 1 << 20)))
    monkeypatch.setattr(log, "COMPACT_STEP", rng.choice((1, 7, 5_000)))
    monkeypatch.setattr(log, "MEMORY_BYTES", rng.choice((500, 1 << 20)))
    retain = rng.choice((0, 3, 30))
    node = raise_feature_level(Rig(tmp_path / "n", log_retain=retain))
    crashes = 0
    installed = 0
    request.addfinalizer(lambda: node.crash())

    def pair() -> tuple[bytes, bytes]:
        """Return a random key and a value of random size."""
        value = noise(rng.choice((10, 250, 260, 1_000, 70_000)))
        return encode_key(rng.choice("abcdefgh")), encode(value if rng.random() < 0.9 else b"same" * 100)

    def operation() -> cmd.Operation:
        key, value = pair()
        _, other = pair()
        return rng.choice([
            cmd.Put(key, value), cmd.Put(key, value), cmd.Add(key, value), cmd.SetDefault(key, value),
            cmd.CompareAndSet(key, other, value), cmd.Delete(key), cmd.PopItem(),
            cmd.DeletePrefix(rng.choice("abcdefgh")),
            cmd.Update([pair() for _ in range(rng.randrange(4))]),
            cmd.Transact([], [cmd.Put(key, value), cmd.Delete(key), cmd.Put(key, other)]),
            cmd.Clear() if rng.random() < 0.2 else cmd.Put(key, value),
        ])  # fmt: skip

    for step in range(250):
        what = rng.random()
        # Restart, truncate an entry, install a snapshot, or write.
        if what < 0.05:
            before = node.everything()
            rng.choice((node.crash, node.close))()
            node = Rig(tmp_path / "n", log_retain=retain)
            crashes = crashes + 1
            assert same_state(node.everything(), before), step
        elif what < 0.1:
            entries = node.append(operation(), operation())
            node.store.commit()
            node.log.truncate(entries[-1].index)
            node._sequence -= 1  # the truncated batch's number is used again
            if len(entries) > 1:  # the first entry opened a session
                node.log.truncate(entries[0].index)
                node._session = 0
                node._sequence = 0
            node.store.commit()
        elif what < 0.13:
            made = node.snapshot(tmp_path / "snapshot")
            node.perform(operation())
            node.install(made)
            installed += 1
        else:
            node.perform(*(operation() for _ in range(rng.randint(1, 3))))
        assert not inconsistent_rows(node), step
    assert crashes and installed
    node.store.flush()
    assert inspect(tmp_path / "n").digest == node.machine.digest()


# -- reading the file -----------------------------------------------------------------------------------------------


def fill(node: Rig) -> None:
    """Write large and small values. Some are overwritten, and the last ones are only in the log."""
    rng = random.Random(1)
    raise_feature_level(node)
    for number in range(12):
        node.perform(*(put(f"k{each}", rng.randbytes(rng.choice((10, LARGE + 1, 3 * LARGE)))) for each in range(6)))
        if number == 9:
            node.store.flush()


def test_snapshots_and_backups_are_the_same_bytes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Snapshots, backups and digests don't depend on how a node stores large values, so older releases can read
    them."""
    snapshots = []
    # The first node stores large values in rows of their own (format 15). The second never does (format 14).
    for limit in (LARGE, 1 << 30):
        monkeypatch.setattr(large_values, "LARGE_BYTES", limit)
        with open_rig(tmp_path / f"n{limit}", log_retain=5) as node:
            fill(node)
            node.store.flush()
            assert count_rows(node.connection, "state WHERE value = x''") == (4 if limit == LARGE else 0)
            snapshots.append(snapshot.create(node.store.file.uri, tmp_path / f"snapshot{limit}"))
            digest = node.machine.digest()
            expected = node.content()
        assert (snapshots[-1].format, format_of(node.file)) == (14, 15 if limit == LARGE else 14)
    first, second = snapshots
    assert first.path.read_bytes() == second.path.read_bytes()
    assert inspect(tmp_path / f"n{LARGE}").digest == inspect(tmp_path / f"n{1 << 30}").digest == digest

    # A node that has large values of its own can install such a snapshot, and then store new ones.
    monkeypatch.setattr(large_values, "LARGE_BYTES", LARGE)
    with open_rig(tmp_path / "to") as other:
        fill(other)
        other.install(first)
        assert other.content() == expected and not inconsistent_rows(other)
        assert count_rows(other.connection, "large_value") == 0, "they are copied into their rows"
        other.perform(put("k1", noise(LARGE * 2)))
        other.store.flush()
        assert count_rows(other.connection, "large_state") == 1 and not inconsistent_rows(other)


def test_inspect_shows_whole_entries(tmp_path: Path) -> None:
    """`inspect` returns the last log entries complete with their large values, which are stored in another table."""
    with open_rig(tmp_path, log_retain=100) as node:
        fill(node)
        expected = node.everything()[-1][-5:]
    found = inspect(tmp_path, last=5)
    assert [Entry(each.index, each.term, each.command) for each in found.entries] == expected
    assert found.damage is None


IN_LOG = "(SELECT max(id) FROM large_value)"
IN_STATE = "(SELECT id FROM large_state ORDER BY id LIMIT 1)"
DAMAGE = [
    (f"UPDATE large_value SET value = zeroblob(length(value)) WHERE id = {IN_LOG}", "checksum of log entry"),
    (f"UPDATE large_value SET at = at - 1 WHERE id = {IN_LOG}", "checksum of log entry"),
    (f"UPDATE large_value SET id = id + 1 WHERE id = {IN_LOG}", "checksum of"),
    (f"DELETE FROM large_value WHERE id = {IN_LOG}", "checksum of log entry"),
    (f"UPDATE large_value SET value = zeroblob(length(value)) WHERE id = {IN_STATE}", "checksum of state row"),
    (f"DELETE FROM large_value WHERE id = {IN_STATE}", "checksum of state row"),
    ("DELETE FROM large_state", "checksum of state row"),
    ("UPDATE large_state SET position = position + 100", "checksum of state row"),
    (f"UPDATE large_state SET id = 1 WHERE id = {IN_STATE}", "checksum of state row"),
    ("DROP TABLE large_state", "no such table"),
]


@pytest.fixture(scope="module")
def filled(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, tuple[Any, ...]]:
    """A directory with some large values that only the state needs, and others that only the log needs."""
    path = tmp_path_factory.mktemp("filled")
    with open_rig(path / "n", log_retain=3, founders=("local", "other")) as node:
        fill(node)
        node.put("last", noise(LARGE + 1))
        node.store.flush()
        node.put("later", noise(LARGE + 1))
        node.store.flush()
        for number in range(state_table.GATHER_ENTRIES + 1):
            node.put("small", number)
        node.store.flush()
        node.put("last", noise(LARGE + 2))
        expected = node.everything()
    return path / "n", expected


def test_a_damaged_index_is_seen(filled: tuple[Path, tuple[Any, ...]], tmp_path: Path) -> None:
    """A node does not start if the index of `large_state` is damaged, because it determines which values are still
    needed."""
    path = copy_node_files(filled[0], tmp_path / "copy", with_high_water_mark=False)
    execute(path / FILE_NAME, "PRAGMA wal_checkpoint(TRUNCATE)")
    find = "SELECT rootpage * page_size FROM sqlite_master, pragma_page_size WHERE name GLOB '*index_large_state*'"
    ((end_of_page,),) = execute(path / FILE_NAME, find)
    flip_bit(path / FILE_NAME, end_of_page - 1, 0)  # the end of the first entry
    assert "index" in what_inspect_says(path) and "index" in whole_or_error(path, filled[1])


@pytest.mark.parametrize(("statement", "reason"), DAMAGE)
def test_damage_is_seen(filled: tuple[Path, tuple[Any, ...]], tmp_path: Path, statement: str, reason: str) -> None:
    """A large value that was changed, moved or lost is detected when the node starts, by `inspect`, by the scrubber,
    and when a snapshot is created."""
    path = copy_node_files(filled[0], tmp_path / "copy", with_high_water_mark=False)
    execute(path / FILE_NAME, statement)
    assert reason in what_inspect_says(path)
    assert reason in whole_or_error(path, filled[1])
    if "state" in reason:
        with pytest.raises(StorageError, match=reason):
            snapshot.create((path / FILE_NAME).absolute().as_uri(), tmp_path / "snapshot")
    path = copy_node_files(filled[0], tmp_path / "running", with_high_water_mark=False)
    node = Rig(path, log_retain=3)
    node.connection.execute(statement)
    with closing(Scrubbing(node)) as scrub, pytest.raises(StorageError, match=reason):
        scrub.whole_pass()
    node.crash()
