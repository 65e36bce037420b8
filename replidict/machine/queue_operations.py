"""Applies the operations on streams and queues that store or remove keys. `queues` describes the rules."""

from __future__ import annotations

from itertools import takewhile

from replidict.machine import commands as cmd
from replidict.machine.codec import encode_key
from replidict.machine.equality import canonical_key
from replidict.machine.key_map import KeyMap
from replidict.machine.outcomes import KeyChange
from replidict.machine.queues import DIGITS, Series, key_of, number_in

OF_SERIES = frozenset({cmd.Append, cmd.PutJob, cmd.TakeJob, cmd.FinishJob})
"""After these operations, there is no need to call `adopt_new`."""


def adopt_entries(keys: KeyMap, op: cmd.AdoptEntries) -> cmd.Result:
    """Apply `AdoptEntries`."""
    if op.prefix in keys.coordination.queues.series:
        return False
    # Keys are in insertion order, so those that were added after `empty_at` come last.
    later = takewhile(lambda pair: pair[1].revision > op.empty_at, reversed(keys.items.items()))
    found = [(number, item.position) for key, item in later if (number := number_in(op.prefix, key)) is not None]
    keys.coordination.queues.begin(op.prefix, op.jobs, found)
    return True


def adopt_new(keys: KeyMap, rows: list[KeyChange]) -> None:
    """Add new keys to the streams and queues that they belong to."""
    for row in rows:
        if row.previous is None and row.value is not None and row.key[-DIGITS:].isdigit():
            key = canonical_key(row.key)
            item = keys.items.get(key)
            if type(key) is str and item is not None and item.position == row.position:
                keys.coordination.queues.adopt(key, row.position)


def _next_entry(keys: KeyMap, prefix: str, series: Series) -> tuple[int, str]:
    """Return the number and the key of the next entry in this stream or queue."""
    number = series.last + 1
    while (key := key_of(prefix, number)) in keys.items:  # the program has stored this key itself
        number += 1
    return number, key


def append(keys: KeyMap, op: cmd.Append) -> cmd.Result:
    """Apply `Append`."""
    series = keys.coordination.queues.begin(op.prefix, jobs=False)
    number, key = _next_entry(keys, op.prefix, series)
    series, beyond = series.with_last(number, op.keep)
    old = [each for n in beyond if (each := key_of(op.prefix, n)) in keys.items]
    if len(old) > keys.coordination.limit:  # `keep` has been lowered
        keys.clear_keys(dict.fromkeys(old), op.prefix)
        old = []
    if old:
        keys.revision += 1
        for each in old:
            keys.note_removal(keys.items[each])
        item = keys.make_item(None, encode_key(key), op.value)
        keys.show({**dict.fromkeys(old), key: item}, in_place=False)
    else:
        keys.store(key, encode_key(key), op.value)
    keys.coordination.queues.note(op.prefix, series)
    return number


def put_job(keys: KeyMap, op: cmd.PutJob) -> cmd.Result:
    """Apply `PutJob`."""
    series = keys.coordination.queues.begin(op.prefix, jobs=True)
    number, key = _next_entry(keys, op.prefix, series)
    keys.store(key, encode_key(key), op.value)
    queues, position = keys.coordination.queues, keys.items[key].position
    queues.note(op.prefix, series._replace(last=number, since=series.since or position))
    queues.add(op.prefix, number, position, op.priority, op.rest_ms)
    return number


def finish_job(keys: KeyMap, op: cmd.FinishJob) -> cmd.Result:
    """Apply `FinishJob`."""
    key = canonical_key(op.key)
    item = keys.items.get(key)
    keys.coordination.queues.check_has(op.request, None if item is None else item.position)
    keys.remove(key)
    return True
