"""A node sends no heartbeats while SQLite commits, so no step of the state table may be large."""

from __future__ import annotations

from collections.abc import Iterator
from contextvars import copy_context

import pytest

from replidict.machine import commands as cmd
from replidict.machine.codec import encode_key
from replidict.machine.outcomes import Changes
from replidict.runtime.long_work import on_long_work
from replidict.storage.state.state_table import GATHER_BYTES, GATHER_ROWS, GATHER_ROWS_AGAIN, REST_ENTRIES
from tests.support.storage import Rig, encode, in_memory, rig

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
    with in_memory() as path, rig(path) as opened:
        yield opened


@pytest.mark.parametrize(
    "writes", [values_among_counters, long_keys_among_counters, a_small_dict_grows, values_after_a_mass_deletion]
)
def test_little_is_committed_between_two_heartbeats(one: Rig, writes) -> None:
    """The table gets at most 4 MiB at once, and yet it keeps up with the writes."""
    silences = [0]

    def count_bytes(changes: Changes) -> None:
        silences[-1] += sum(len(row.key) + len(row.value or b"") for row in changes.rows)

    one.store.table.on_moved = count_bytes
    context = copy_context()
    context.run(on_long_work.set, lambda: silences.append(0))
    for operation in writes():
        one.perform(operation)
        silences.append(0)
        context.run(one.store.update_table)
        silences.append(0)
    assert 0 < max(silences) <= 4 * MIB
    assert one.store.table.bytes_behind <= GATHER_BYTES
