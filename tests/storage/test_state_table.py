"""The steps of the state table are small, because a node sends no heartbeats meanwhile, and each can be checked."""

import random
from collections.abc import Iterator
from contextvars import copy_context
from unittest import mock

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm import digest
from replidict.fsm.outcomes import Changes
from replidict.fsm.values.codec import encode_key
from replidict.runtime.long_work import on_long_work
from replidict.storage import scrubber
from replidict.storage.directory import FILE_NAME
from replidict.storage.schema import PUT_STATE
from replidict.storage.state import journal, state_table
from replidict.storage.state.state_table import GATHER_BYTES, GATHER_ROWS, GATHER_ROWS_AGAIN, REST_ENTRIES
from tests.support.storage import (
    Rig,
    copy_node_files,
    directory_in_memory,
    encode,
    execute,
    open_rig,
    put,
    raise_feature_level,
    whole_or_error,
)

MIB = 1024 * 1024


def update(prefix: str, count: int, size: int = 0) -> cmd.Update:
    return cmd.Update([(encode_key(f"{prefix}/{number}"), encode(bytes(size))) for number in range(count)])


def values_among_counters() -> Iterator[cmd.Operation]:
    """The average changed row is small."""
    for batch in range(18):
        yield update(f"values {batch}", 100, 10_000)
        yield from [update("counters", 100)] * 6


def long_keys_among_counters() -> Iterator[cmd.Operation]:
    for batch in range(18):
        yield update(str(batch).ljust(10_000), 100)
        yield from [update("counters", 100)] * 6


def a_small_dict_grows() -> Iterator[cmd.Operation]:
    """A large dict may buffer fewer rows, so most of them are suddenly overdue."""
    for batch in range(14):
        yield update(f"values {batch}", 100, 10_000)
    yield update("new", GATHER_ROWS)


def values_after_a_mass_deletion() -> Iterator[cmd.Operation]:
    """The steps are deferred, while the buffer grows beyond its limit."""
    yield update("old", GATHER_ROWS_AGAIN + 1)
    yield cmd.DeletePrefix("old/")
    for batch in range(REST_ENTRIES):
        yield update(f"values {batch}", 160, 10_000)


@pytest.fixture
def one() -> Iterator[Rig]:
    with directory_in_memory() as path, open_rig(path) as opened:
        yield opened


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(
    "writes", [values_among_counters, long_keys_among_counters, a_small_dict_grows, values_after_a_mass_deletion]
)
def test_little_is_committed_between_two_heartbeats(one: Rig, writes) -> None:
    """At most 4 MiB are written to the state table between two chances to send a heartbeat, and yet the table keeps up
    with the writes.
    """
    bytes_between_heartbeats = [0]

    def count_bytes(changes: Changes) -> None:
        bytes_between_heartbeats[-1] += sum(len(row.key) + len(row.value or b"") for row in changes.rows)

    one.store.table.on_moved = count_bytes
    context = copy_context()
    context.run(on_long_work.set, lambda: bytes_between_heartbeats.append(0))
    for operation in writes():
        one.perform(operation)
        bytes_between_heartbeats.append(0)
        context.run(one.store.update_table)
        bytes_between_heartbeats.append(0)
    assert 0 < max(bytes_between_heartbeats) <= 4 * MIB
    assert one.store.table.bytes_behind <= GATHER_BYTES


def test_an_outdated_row_is_noticed_after_a_kill(one: Rig, tmp_path) -> None:
    """If the disk has dropped a write, a state row is outdated but has a valid checksum. A restart after a kill still
    notices that the state has diverged.
    """
    one.put("k", "old")
    one.store.flush()
    one.connection.execute("CREATE TABLE earlier AS SELECT * FROM state")
    one.put_many("k", state_table.GATHER_ENTRIES, "new")
    one.store.update_table()
    killed = copy_node_files(one.directory.path, tmp_path / "killed")
    execute(killed / FILE_NAME, "REPLACE INTO state SELECT * FROM earlier")
    assert "diverged" in whole_or_error(killed, one.everything())


def test_a_step_that_leaves_changes_behind_stores_the_right_digest(one: Rig, monkeypatch) -> None:
    """When the state table lags behind the applied entries, the digest stored with it is that of the state at the
    table's own index. That holds with rows in the journal and with leftover rows, too.
    """
    for name, value in {"GATHER_ENTRIES": 6, "GATHER_ROWS": 3, "STEP_BYTES": 1, "BATCH_ROWS": 1}.items():
        monkeypatch.setattr(state_table, name, value)
    monkeypatch.setattr(journal, "LARGE_KEYS", 5)
    monkeypatch.setattr(journal, "DUE_SHARE", 4)
    monkeypatch.setattr(journal, "LEAST_DUE_ROWS", 0)
    rng = random.Random(0)
    store = raise_feature_level(one, 7).store
    store.file.space.fits = lambda pages: rng.random() < 0.7
    digests = {}
    times_behind = 0
    for number in range(300):
        key = f"k{rng.randrange(30)}"
        write = put(key, number)
        operations = [write, cmd.Expiring(write, 1000 + number, None), cmd.Delete(write.key), cmd.DeletePrefix(key)]
        one.perform(*rng.choices(operations, (4, 8, 1, 1), k=2))
        if number == 150:
            one.perform(cmd.Clear(), update("k", 10))
        digests[one.machine.applied_index] = one.machine.digest()
        if store.applied.digest and store.applied.index in digests:
            assert store.applied.digest == digests[store.applied.index]
            times_behind += store.applied.index < one.machine.applied_index - 1
    assert times_behind > 200 and store.journal.rows and store.table.leftover


def test_a_digest_that_would_delay_writes_is_stored_when_the_node_is_idle(one: Rig, monkeypatch) -> None:
    """After a large update, the digest is not stored at once, but as soon as the node is idle. Otherwise a dict that
    was loaded in one call could not be checked until the next write.
    """
    monkeypatch.setattr(digest, "SETTLE_ROWS", 100)
    one.perform(update("k", GATHER_ROWS + 1))
    one.store.update_table()
    assert not one.store.table.behind and not one.store.applied.digest
    now = 0.0
    shrinker = scrubber.Shrinker(one.store, lambda: now)
    for _ in range(2):
        now += scrubber.SHRINK_EVERY
        shrinker.step()
    assert one.store.applied.digest == one.machine.digest()


def test_a_node_that_is_never_idle_gets_its_digest_back(one: Rig, monkeypatch) -> None:
    """If a large update has left the table without a digest, a later step stores one. Otherwise a busy node could never
    again notice that its disk has dropped a write.
    """
    monkeypatch.setattr(digest, "SETTLE_ROWS", 100)
    one.perform(update("k", GATHER_ROWS + 1))
    one.store.update_table()
    assert one.store.lacks_digest
    one.machine.digest()  # the members compare their digests regularly, so the next one is quick to compute
    monkeypatch.setattr(state_table, "GATHER_ENTRIES", 1)
    one.put("small", 1)
    one.store.update_table()
    assert one.store.applied.digest == one.machine.digest()


def overwrite_randomly(one: Rig, keys: list[str], count: int) -> list[int]:
    """Make `count` writes of 100 bytes, 64 at a time. Returns how many of them each step of the table has stored."""
    one.store.flush()
    steps = []
    one.store.table.on_moved = lambda changes: steps.append(len(changes.rows))
    rng = random.Random(0)
    for _ in range(count // 64):
        one.perform(cmd.Update([(encode_key(key), encode(bytes(100))) for key in rng.sample(keys, 64)]))
    return steps


@pytest.mark.slow
@pytest.mark.parametrize("keys", [3_000, journal.LARGE_KEYS - 1])
def test_a_dict_below_the_size_of_the_journal_takes_few_steps(one: Rig, keys: int) -> None:
    """A step stores several changes for each page, instead of writing a page for each change."""
    one.perform(update("k", keys, 100))
    steps = overwrite_randomly(one, [f"k/{number}" for number in range(keys)], GATHER_ROWS_AGAIN + 200)
    assert steps == [GATHER_ROWS_AGAIN]


@pytest.mark.slow
def test_steps_stay_small_if_the_pages_are_nearly_empty(one: Rig) -> None:
    """After long values were replaced by short ones, the dict is small, but each row still has a page of its own."""
    for size in (3000, 100):
        one.perform(update("k", 3000, size))
        one.store.flush()
    steps = overwrite_randomly(one, [f"k/{number}" for number in range(3000)], 4 * GATHER_ROWS)
    assert max(steps) * one.store.file.page_bytes <= state_table.WHOLE_BYTES


def test_small_writes_between_long_rows_take_small_steps(one: Rig) -> None:
    """Each of these writes changes a page of its own, so one step for all would keep a slow disk busy for long."""
    one.perform(cmd.Update([(encode_key(f"k/{number}"), encode(bytes(number % 2 * 3000))) for number in range(6000)]))
    steps = overwrite_randomly(one, [f"k/{number}" for number in range(0, 6000, 2)], 2 * GATHER_ROWS)
    assert max(steps) <= 2 * state_table.STEP_PAGES


def test_few_rows_beside_large_values_share_a_step(one: Rig) -> None:
    """The rows that are left after many deletions are on few pages, although their positions are far apart."""
    for number in range(100):
        one.perform(put(f"k/{number}", 0), update("gone", 50), cmd.DeletePrefix("gone/"))
    one.perform(update("large", 5, MIB))
    steps = overwrite_randomly(one, [f"k/{number}" for number in range(100)], 2 * GATHER_ROWS)
    assert min(steps) >= GATHER_ROWS


def test_a_small_dict_takes_small_steps_on_a_full_disk(one: Rig) -> None:
    """One step for all changes may not fit into the write-ahead log, which then can't grow."""
    one.perform(update("k", 5000, 100))
    steps = overwrite_randomly(one, [f"k/{number}" for number in range(5000)], 2 * GATHER_ROWS)
    one.store.file.space.fits = lambda pages: False
    one.store.write_changes()
    assert sum(steps) == 2 * GATHER_ROWS
    assert max(steps) <= state_table.BATCH_ROWS


def test_a_step_writes_its_rows_in_order(one: Rig) -> None:
    """Otherwise SQLite writes the same pages repeatedly, once they exceed its cache."""
    one.perform(update("k", 500))
    overwrite_randomly(one, [f"k/{number}" for number in range(500)], 200)
    with mock.patch.object(state_table, "put", wraps=state_table.put) as put_rows:
        one.store.write_changes()
    [rows] = [call.args[-1] for call in put_rows.call_args_list if call.args[1:3] == PUT_STATE and call.args[-1]]
    assert rows == sorted(rows)


def test_a_heartbeat_can_precede_each_checkpoint(one: Rig) -> None:
    """On a slow disk, the commit before it may have used up most of the election timeout."""
    calls = mock.Mock()
    context = copy_context()
    context.run(on_long_work.set, calls.keep_alive)
    with mock.patch.object(one.store.file.wal, "checkpoint", calls.checkpoint):
        context.run(one.store.checkpoint)
    assert [name for name, _, _ in calls.method_calls] == ["keep_alive", "checkpoint"]


def test_a_cheap_step_of_few_rows_does_not_permit_a_long_one(one: Rig) -> None:
    """A few new keys share their pages, which says nothing about the nearly empty pages of the others."""
    for operation in (update("k", 3000, 3000), update("k", 3000, 100), update("new", 200)):
        one.perform(operation)
        one.store.flush()
    steps = overwrite_randomly(one, [f"k/{number}" for number in range(3000)], GATHER_ROWS + 200)
    assert steps == [GATHER_ROWS]
