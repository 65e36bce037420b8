"""Adds up the keys of a full copy by prefix, while another thread keeps changing it.

Rules:

1. Every key may be a group of its own. Growing, sorting, encoding or freeing a million groups in one call would hold
   the GIL, and so the node, for too long. So the groups are spread over many small tables, and sent in pieces.
2. Keys and values are from one moment. Whether a key has a ttl or is a job is looked up when the key is counted.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterator
from itertools import chain, islice
from typing import TypeVar

import msgspec

from replidict.copy.effects import Answer, Row
from replidict.copy.queries import SumUsage, pack_text, unpack_text
from replidict.machine.queues import JOB_BYTES
from replidict.machine.state_machine import StateMachine
from replidict.runtime.gil import yield_gil

Element = TypeVar("Element")

PIECE = 250
"""How many keys or groups are handled before other threads get the GIL, which a write needs many times."""

KEYS_PER_TABLE, GROUPS_PER_BLOCK = 1000, 16


class _Group(msgspec.Struct, array_like=True, gc=False, order=True):
    """The keys with one prefix. The size is negated, so that groups sort largest first, and then by prefix."""

    negated_bytes: int
    prefix: bytes
    keys: int


_decode_groups = msgspec.msgpack.Decoder(list[_Group]).decode


def sum_usage(machine: StateMachine, query: SumUsage, only: tuple[str, ...] | None = None) -> Answer:
    """Answer the query. With `only`, count just the keys with these prefixes, which must be under the query's."""
    tables = _count(machine, unpack_text(query.prefix), only)
    runs = []
    while tables:
        runs.append(_packed(sorted(tables.pop().values())[: query.limit]))
        yield_gil()
    groups = islice(heapq.merge(*runs), query.limit)
    return Answer(rows=[Row(b"", msgspec.msgpack.encode(piece), 0, 0) for piece in _in_pieces(groups)])


def groups_in(answer: Answer) -> Iterator[tuple[str, int, int]]:
    """Yield the prefix, the number of keys and the size of each group in an answer."""
    for row in answer.rows:
        for group in _decode_groups(row.value):
            yield unpack_text(group.prefix), group.keys, -group.negated_bytes
        yield_gil()


def _count(machine: StateMachine, under: str, only: tuple[str, ...] | None) -> list[dict[bytes, _Group]]:
    items = machine.copy()
    weigh_key, expiry_bytes = machine.weights
    expiring, jobs = machine.coordination.leases.expiring, machine.coordination.queues.jobs
    wanted = under if only is None else only
    tables = defaultdict[int, dict[bytes, _Group]](dict)
    table_count = len(items) // KEYS_PER_TABLE + 1
    previous = None
    for piece in _in_pieces(iter(items.items())):
        for key, item in piece:
            text = key if type(key) is str else ""
            if not text.startswith(wanted):
                continue
            prefix = text[: text.find("/", len(under)) + 1] or under
            if prefix != previous:
                previous = prefix
                packed = pack_text(prefix)
                group = tables[hash(packed) % table_count].setdefault(packed, _Group(0, packed, 0))
            size = weigh_key(item.stored_key) + len(item.value)
            if item.position in expiring:
                size += expiry_bytes
            if (job := jobs.get(item.position)) is not None:
                size += JOB_BYTES + job.text_bytes
            group.keys += 1
            group.negated_bytes -= size
    return [*tables.values()]


def _in_pieces(elements: Iterator[Element]) -> Iterator[list[Element]]:
    while piece := [*islice(elements, PIECE)]:
        yield piece
        yield_gil()


def _packed(groups: list[_Group]) -> Iterator[_Group]:
    """Return an iterator that keeps the groups encoded until they are due, so that the garbage collector has little to
    search."""
    starts = range(0, len(groups), GROUPS_PER_BLOCK)
    blocks = [msgspec.msgpack.encode(groups[start : start + GROUPS_PER_BLOCK]) for start in starts]
    return chain.from_iterable(map(_decode_groups, blocks))
