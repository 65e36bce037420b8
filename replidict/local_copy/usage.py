"""Adds up the keys of a full copy by prefix, while another thread keeps changing it.

Rules:

1. Every key may be a group of its own. Growing, sorting, encoding or freeing a million groups in one call would hold
   the GIL, and so the node, for too long, and a full node has no memory for them. So the groups are kept encoded, and
   spread by hash over many buckets. Each bucket is added up and sorted by itself, and then all are merged.
2. Keys and values are from one moment. Whether a key has a ttl or is a job is looked up when the key is counted.

The dict keeps no totals by prefix, so writes pay nothing for this. The thread that counts often releases the GIL.
`python -m benchmarks usage` measures what it does to writes.
"""

import heapq
from collections.abc import Hashable, Iterable, Iterator, Mapping
from itertools import chain, islice
from time import perf_counter

import msgspec

from replidict.fsm.key_index import INDEX_COST
from replidict.fsm.outcomes import Item
from replidict.fsm.queues import JOB_BYTES
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy.key_ranges import count_keys, pairs_in_order
from replidict.messages.effects import Answer, Row
from replidict.messages.queries import SumUsage, pack_text, unpack_text
from replidict.runtime.gil import yield_gil
from replidict.runtime.long_work import in_parts

TURN = 0.0003
"""How long counting may hold the GIL at a time, in seconds. A write needs the GIL many times. The limit is a time, not
a number of keys, because on a slow machine the leader would otherwise count as busy and hand over its leadership."""

LISTED_MAX = 10_000
"""At most this many keys are looked up through the index, because that holds the GIL."""

KEYS_PER_BUCKET = 500
GROUPS_PER_BLOCK = 16
GROUPS_PER_ROW = 250


class _Group(msgspec.Struct, array_like=True, gc=False, order=True):
    """The keys with one prefix. The size is negated, so that groups sort largest first, and then by prefix."""

    negated_bytes: int
    prefix: bytes
    keys: int


_decode_groups = msgspec.msgpack.Decoder(list[_Group]).decode
_encode_lines = msgspec.json.Encoder().encode_lines
_decode_lines = msgspec.json.Decoder(_Group).decode_lines


def sum_usage(machine: StateMachine, query: SumUsage, only: tuple[str, ...] | None = None) -> Answer:
    """Add up the keys and their sizes by prefix, largest first. With `only`, count just the keys with these prefixes,
    which must be under the query's."""
    prefix = unpack_text(query.prefix)
    items = _items_to_count(machine, prefix)
    # There may be a million groups. They are spread over small buckets, so that no single sort holds the GIL for long.
    buckets = [bytearray() for _ in range(len(items) // KEYS_PER_BUCKET + 1)]
    for group in _count(machine, items, prefix, only):
        buckets[hash(group.prefix) % len(buckets)] += _encode_lines((group,))
    del items  # while this view of the dict exists, each write must keep the old value for it
    sorted_runs = []  # one for each bucket
    for bucket in _sharing_gil(filter(None, buckets)):
        totals = _add_up(_decode_lines(bucket))
        sorted_runs.append(_keep_encoded(sorted(totals)[: query.limit]))
        bucket.clear()
    groups = _sharing_gil(islice(heapq.merge(*sorted_runs), query.limit))
    row_groups = in_parts(groups, size=lambda _: 1, most=GROUPS_PER_ROW)
    return Answer(rows=[Row(b"", msgspec.msgpack.encode(part), revision=0, position=0) for part in row_groups])


def _items_to_count(machine: StateMachine, under: str) -> Mapping[Hashable, Item]:
    """Return the items with a prefix if they are a small part of the dict, and otherwise all items."""
    if under and count_keys(machine, under) <= min(len(machine.items) // INDEX_COST, LISTED_MAX):
        return dict(pairs_in_order(machine, under, None, None)[1])
    return machine.copy()


def groups_in(answer: Answer) -> Iterator[tuple[str, int, int]]:
    """Yield the prefix, the number of keys and the size of each group in an answer."""
    for row in _sharing_gil(answer.rows):
        for group in _decode_groups(row.value):
            yield unpack_text(group.prefix), group.keys, -group.negated_bytes


def _count(
    machine: StateMachine, items: Mapping[Hashable, Item], under: str, only: tuple[str, ...] | None
) -> Iterator[_Group]:
    """Count the items by their next path segment after `under`, and yield subtotals. If there are many prefixes, one
    prefix may get several subtotals."""
    weigh_key, expiry_bytes = machine.weights
    expiring = machine.coordination.leases.expiring
    jobs = machine.coordination.queues.jobs
    wanted_prefixes = under if only is None else only
    subtotals: dict[str, _Group] = {}
    for key, item in _sharing_gil(items.items()):
        text = key if type(key) is str else ""
        if not text.startswith(wanted_prefixes):
            continue
        next_slash = text.find("/", len(under))
        prefix = under if next_slash == -1 else text[: next_slash + 1]
        if (group := subtotals.get(prefix)) is None:
            if len(subtotals) >= KEYS_PER_BUCKET:  # growing or freeing a large dict would hold the GIL too long
                yield from _sharing_gil(subtotals.values())
                subtotals.clear()
            group = _Group(0, pack_text(prefix), 0)
            subtotals[prefix] = group
        size = weigh_key(item.stored_key) + len(item.value)
        if item.position in expiring:
            size += expiry_bytes
        if (job := jobs.get(item.position)) is not None:
            size += JOB_BYTES + job.text_bytes
        group.keys += 1
        group.negated_bytes -= size
    yield from subtotals.values()


def _add_up(subtotals: list[_Group]) -> Iterable[_Group]:
    totals: dict[bytes, _Group] = {}
    for group in _sharing_gil(subtotals):
        if (total := totals.setdefault(group.prefix, group)) is not group:
            total.keys += group.keys
            total.negated_bytes += group.negated_bytes
    return totals.values()


def _sharing_gil[Element](elements: Iterable[Element]) -> Iterator[Element]:
    """Iterate, and release the GIL whenever the loop has run for `TURN` seconds."""
    due = perf_counter() + TURN
    for element in elements:
        yield element
        if perf_counter() >= due:
            yield_gil()
            due = perf_counter() + TURN


def _keep_encoded(groups: list[_Group]) -> Iterator[_Group]:
    """Return an iterator that keeps the groups encoded until they are read."""
    starts = range(0, len(groups), GROUPS_PER_BLOCK)
    blocks = [msgspec.msgpack.encode(groups[start : start + GROUPS_PER_BLOCK]) for start in starts]
    return chain.from_iterable(map(_decode_groups, blocks))
