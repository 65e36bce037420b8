"""Reads several keys as they were at the same moment. Such a read never blocks the thread that applies log entries,
and waits for it only for a limited time (see `PAUSES` and `KeyMap.frozen_view`).

Rules:

1. Before a log entry changes anything, `revision` is increased. Then all changes of the entry become visible at once,
   and `settled` is set to the same number as `revision`. So if `revision` is the same before and after a read, at
   most one entry became visible during the read: the one that was being applied when the read began. If `settled` was
   equal to `revision` at that time, there was no such entry.
2. A read of many keys uses a `FrozenView`, so that writes don't make it start over. The index of sorted keys goes on
   changing, but differs from the view only in the view's `changed_keys`. Ask for those after reading the index.
3. Expired keys are hidden before an entry removes them. Hiding them replaces `readable`, but leaves `revision`
   unchanged.
"""

import threading
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from threading import get_ident
from typing import Any, override

from replidict.fsm.frozen_views import FrozenMapping, FrozenView
from replidict.fsm.key_index import INDEX_COST, Ends, KeyIndex
from replidict.fsm.key_range import KeyRange, range_after
from replidict.fsm.outcomes import Item
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.equality import canonical_key_of
from replidict.runtime.fork_hooks import in_forked_child
from replidict.runtime.gil import pause
from replidict.runtime.threads import in_node_thread

type Find = Callable[[str], Item | None]

TRIES = 3
"""How many times a read is attempted before it falls back to a copy."""

PAUSES = 50
"""The maximum number of times that a read pauses to let the thread that applies log entries finish an entry. There must
be a limit, because the read may run in a finalizer that has interrupted that thread."""

_filling = threading.Lock()
_filling_threads: set[int] = set()  # the id of the thread that holds `_filling`, if any


def _after_fork_in_child() -> None:
    global _filling
    _filling = threading.Lock()  # the thread that held the old lock does not exist in the child
    _filling_threads.clear()


in_forked_child(_after_fork_in_child)


def within_a_step[Result](machine: StateMachine, read: Callable[[], Result]) -> tuple[int, Result]:
    """Call `read`. Returns two values: the last revision that the result is sure to include, and the result.

    Calls `read` again if more than one log entry may have become visible in the meantime, so `read` must be quick.
    """
    while True:
        settled = machine.settled
        revision = machine.revision
        readable = machine.readable
        result = read()
        if machine.revision == revision and machine.readable is readable:
            return settled, result


def find_together(machine: StateMachine, keys: Sequence[Hashable]) -> list[Item | None]:
    """Return the item of each key, or None, all from the same moment."""
    settled = machine.settled
    readable = machine.readable
    items = [*map(machine.find, keys)]
    if machine.revision == settled == machine.settled and machine.readable is readable:
        return items
    # An entry was applied during the lookups, so repeat them on a view or copy that doesn't change.
    view = machine.frozen_view(if_small=True)
    return [*map(machine.copy().get if view is None else view.find, keys)]


def with_deadline(machine: StateMachine, find: Find, key: Any) -> tuple[Item | None, int | None]:
    """Return the item of a key, and the time on the cluster's clock at which the key expires. Both are from the same
    moment. `find` looks the key up, in the whole dict or in a sub-dict. The item is None if the key is absent, and the
    time is None if the key doesn't expire."""
    for _ in range(PAUSES):
        revision_finished = machine.settled
        revision_begun = machine.revision
        item = find(key)
        deadline = None if item is None else machine.coordination.leases.deadline(item.position)
        if item is None or revision_finished == revision_begun == machine.revision or in_node_thread():
            break
        pause()  # an entry is being applied, so the item and its deadline may not match yet
    return item, deadline


def with_deadlines(
    machine: StateMachine, find: Find, read: Callable[[], list[tuple[str, Item]]]
) -> list[tuple[str, Item, int | None]]:
    """Call `read`, and add to each pair the time at which its key expires, as `with_deadline` does.

    The deadlines are read after the pairs. If one of these keys is written in between, everything is read again. If
    that happens `TRIES` times in a row, that key gets the deadline of the later write.
    """
    for _ in range(TRIES):
        rows = [(key, item, *with_deadline(machine, find, key)) for key, item in read()]
        if all(current is not None and current.revision == item.revision for _, item, current, _ in rows):
            break
    return [(key, item, deadline) for key, item, _, deadline in rows]


def keys_in_order(
    machine: StateMachine, prefix: str, after: str | bytes | None, limit: int | None
) -> tuple[list[str], list[bytes]]:
    """Return up to `limit` keys that begin with `prefix`, starting after the key `after`.

    The result is two lists. The first contains the str keys, sorted by code point. The second contains all other keys
    in encoded form, sorted by their bytes. If there is a prefix, the second list is empty. If `after` is bytes, it is
    one of these encoded keys, and the first list is empty.
    """
    return keys_with_view(machine, [prefix], after, limit)[:2]


def keys_with_view(
    machine: StateMachine, prefixes: Sequence[str], after: str | bytes | None, limit: int | None
) -> tuple[list[str], list[bytes], FrozenView]:
    """Like `keys_in_order`, for sorted prefixes that don't overlap. Also returns a view that has the keys' items."""

    def read(index: KeyIndex, view: FrozenView) -> tuple[list[str], list[bytes], FrozenView] | None:
        """Return None if the caller must try again."""
        str_keys: list[str] = []
        remaining = limit
        for prefix in prefixes:
            page = [] if isinstance(after, bytes) else _page(index, view, prefix, after, remaining)
            if page is None:
                return None
            str_keys += page
            remaining = None if limit is None else limit - len(str_keys)
        if "" not in prefixes or remaining == 0:
            return str_keys, [], view
        after_encoded = after if isinstance(after, bytes) else None
        other_keys = index.others(after_encoded, remaining)
        if other_keys is None:
            return None  # the index is busy
        if any(type(key) is not str for key in view.changed_keys()):
            return None  # the index no longer matches the view
        return str_keys, other_keys, view

    return _with_view(machine, prefixes[0] if len(prefixes) == 1 else "", read)


def pairs_in_order(
    machine: StateMachine, prefix: str, after: str | None, limit: int | None, reverse: bool = False
) -> tuple[int, list[tuple[str, Item]]]:
    """Find up to `limit` pairs whose keys begin with `prefix`, starting after the key `after`. They are sorted by the
    code points of their keys, in descending order if `reverse` is True.

    Returns two values: the last revision that the pairs are sure to include, and the pairs.
    """

    def read(index: KeyIndex, view: FrozenView) -> tuple[int, list[tuple[str, Item]]] | None:
        keys = _page(index, view, prefix, after, limit, reverse)
        if keys is None:
            return None
        return view.revision, [(key, item) for key in keys if (item := view.find(key)) is not None]

    return _with_view(machine, prefix, read)


def _page(
    index: KeyIndex, view: FrozenView, prefix: str, after: str | None, limit: int | None, reverse: bool = False
) -> list[str] | None:
    """Like `index.texts`, but return the keys as they were when the view began. The index keeps changing, so its answer
    is corrected with the keys that have changed since. Returns None if the index can't answer."""
    index_limit = limit
    while (keys := index.texts(prefix, after, index_limit, reverse)) is not None:
        changed = view.changed_keys()
        changed_in_range = {*range_after(prefix, after, reverse).among(changed)} if changed else None
        if not changed_in_range:
            return keys if index_limit == limit else keys[:limit]
        unchanged = [key for key in keys if key not in changed_in_range]
        has_reached_end = len(keys) != index_limit
        if limit is None or has_reached_end or len(unchanged) >= limit:
            changed_in_view = [key for key in changed_in_range if view.find(key) is not None]
            return sorted(unchanged + changed_in_view, reverse=reverse)[:limit]
        index_limit = limit + 2 * len(changed_in_range)  # too few unchanged keys are left, so ask for more
    return None


def keys_in_view(machine: StateMachine, view: FrozenView, prefix: str) -> Iterable[Hashable]:
    """Return at least those canonical keys of a view that begin with `prefix`. This uses the index of keys if that is
    faster than returning all keys. It never builds the index, which would slow down later writes."""
    index = machine.key_index
    if prefix and index is not None and view.is_of(machine.items):
        limit = len(view) // INDEX_COST - index.backlog
        keys = _page(index, view, prefix, after=None, limit=limit) if limit > 0 else None
        if keys is not None and len(keys) < limit:
            return keys
    return view.canonical_keys()


def listing_cost(machine: StateMachine, view: FrozenView, prefix: str, count: int) -> int:
    """Estimate what `keys_in_view` costs if it finds `count` keys. The unit is the check of one key."""
    index = machine.key_index
    if prefix and index is not None:
        return min(len(view), INDEX_COST * (index.backlog + count))
    return len(view)


def count_keys(machine: StateMachine, prefix: str) -> int:
    """Return the number of str keys that begin with `prefix`."""
    return _ask_index(machine, prefix, lambda index: index.count(prefix))


def count_entries(machine: StateMachine, prefix: str) -> int:
    """Return the number of entries in the stream with this prefix."""
    return _ask_index(machine, prefix, lambda index: index.count_entries(prefix))


def items_under(machine: StateMachine, prefix: str) -> Mapping[Hashable, Item]:
    """Return the items whose keys begin with `prefix`, in insertion order and without the prefix."""

    def read(index: KeyIndex, view: FrozenView) -> Mapping[Hashable, Item] | None:
        """Return the items as they are in the frozen `view`, or None to ask for another attempt."""
        items = machine.items
        if view.is_of(items) and (ends := index.ends(prefix, items)) is not None:
            # The prefix has many keys, so return a mapping that lists them only on demand. It needs `ends`, the first
            # and last key. Those are from the live map, so try again if one of the view's keys has changed.
            ends_may_differ = any(key in view for key in _changed_under(view, prefix))
            return None if ends_may_differ else FrozenPart(view, prefix, ends)
        keys = _page(index, view, prefix, after=None, limit=None)  # otherwise, list all keys now
        return None if keys is None else _existing_items(prefix, keys, view.find)

    return _with_view(machine, prefix, read)


def _changed_under(view: FrozenView, prefix: str) -> list[str]:
    changed = view.changed_keys()
    return KeyRange(prefix).among(changed) if changed else []


def _existing_items(prefix: str, keys: Iterable[str], find: Find) -> dict[Hashable, Item]:
    """Return those of the keys that exist, in insertion order and without the prefix."""
    return in_insertion_order((key[len(prefix) :], item) for key in keys if (item := find(key)) is not None)


def in_insertion_order(pairs: Iterable[tuple[str, Item]]) -> dict[Hashable, Item]:
    """Return the pairs as a dict, in insertion order."""
    return dict(sorted(pairs, key=lambda pair: pair[1].position))


class FrozenPart(FrozenMapping):
    """A large sub-dict as it was at one moment. Its first and last key are known at once, so that a program can cheaply
    take the items one by one. The other keys are listed only when they are needed. That also releases the view, so that
    it stops collecting changes."""

    def __init__(self, view: FrozenView, prefix: str, ends: Ends) -> None:
        self._view: FrozenView | None = view
        self._prefix = prefix
        self._ends = ends
        self._listed: dict[Hashable, Item] = {}  # filled before `_view` becomes None

    def _list(self) -> dict[Hashable, Item]:
        """Return all items. The first call lists them, and releases the view."""
        if (view := self._view) is not None:
            # `order` lacks the keys that were removed after the view began. The view knows those, so ask it last.
            remaining = self._ends.order.keys.copy()
            changed = _changed_under(view, self._prefix)
            self._listed = _existing_items(self._prefix, chain(remaining, changed), view.find)
            self._view = None
        return self._listed

    def changed_keys(self) -> list[str]:
        """Return the keys that may have changed since this mapping was made."""
        if (view := self._view) is None:
            return KeyRange("").among(self._listed)
        return [key[len(self._prefix) :] for key in _changed_under(view, self._prefix)]

    @override
    def pairs(self, *, backwards: bool = False) -> Iterator[tuple[Hashable, Item]]:
        """Yield the pairs in insertion order, or `backwards`. The first is known without listing all keys."""
        key = (self._ends.last if backwards else self._ends.first).removeprefix(self._prefix)
        item = self.get(key)  # None if the key has expired
        if item is not None:
            yield key, item
        pairs = self._list().items()
        yield from islice(reversed(pairs) if backwards else pairs, int(item is not None), None)  # skip that pair

    @override
    def __getitem__(self, key: Hashable) -> Item:
        if not isinstance(key, str):
            raise KeyError(key)
        view = self._view
        return self._listed[key] if view is None else view[self._prefix + key]

    @override
    def __len__(self) -> int:
        return len(self._list())


def keys_containing(machine: StateMachine, prefix: str, text: str) -> list[str]:
    """Return the str keys that begin with `prefix` and contain `text`, in no particular order. Few keys should contain
    `text`."""
    return [key for key in _ask_index(machine, prefix, lambda index: index.containing(text)) if key.startswith(prefix)]


def _ask_index[Result](machine: StateMachine, prefix: str, ask: Callable[[KeyIndex], Result | None]) -> Result:
    """Run a quick query on the index, and repeat it if a key with this prefix has changed meanwhile."""

    def read(index: KeyIndex, view: FrozenView) -> Result | None:
        result = ask(index)
        return None if _changed_under(view, prefix) else result

    return _with_view(machine, prefix, read, hide=False)  # hidden keys would count as changed, and the index lacks them


def _with_view[Result](
    machine: StateMachine, prefix: str, read: Callable[[KeyIndex, FrozenView], Result | None], *, hide: bool = True
) -> Result:
    """Call `read` with the key index and a frozen view of the dict. `read` returns None to ask for another attempt.
    After `TRIES` attempts, fall back to a copy of the keys that begin with `prefix`, with a temporary index."""
    for _ in range(TRIES):
        index = _get_or_build_index(machine)
        view = machine.frozen_view(hide=hide, if_small=True)
        if view is None:  # the dict was always in the middle of a change
            break
        if index is not None and index is machine.key_index:  # it has not been replaced
            result = read(index, view)
            if result is not None:
                return result

    # The keys keep changing, or the index is busy. So read from a private copy, which nothing can disturb.
    settled_revision = machine.settled  # read it first, so that the copy includes at least this revision
    copied_items = _copy_under(machine, prefix)
    index = KeyIndex()
    index.fill(copied_items)
    result = read(index, FrozenView(copied_items, plain=False, revision=settled_revision))
    assert result is not None
    return result


def _copy_under(machine: StateMachine, prefix: str) -> dict[Hashable, Item]:
    """Copy the items whose keys begin with `prefix`. "" includes the keys that are not str."""
    pairs = machine.copy().items()
    if prefix:
        return {key: item for key, item in pairs if type(key) is str and key.startswith(prefix)}
    return {canonical_key_of(key): item for key, item in pairs}


def _get_or_build_index(machine: StateMachine) -> KeyIndex | None:
    """Return the index of keys, and build it first if there is none.

    If the index is already being built, wait for it, and return None on timeout. In two cases, return None without
    waiting: in a node's thread, and in code that has interrupted the build, such as a signal handler.
    """
    index = machine.key_index
    if index is not None and index.filled:
        return index
    thread_id = get_ident()
    must_not_wait = in_node_thread() or thread_id in _filling_threads
    timeout = 0.0 if must_not_wait else 10.0
    acquired: list[bool] = []
    try:
        # This is `acquired.append(_filling.acquire(True, timeout))` as one call into C, so that Ctrl-C can't come
        # between acquiring the lock and recording that.
        acquired.extend(map(_filling.acquire, [True], [timeout]))
        if acquired != [True]:
            return None
        _filling_threads.add(thread_id)
        index = machine.key_index  # another thread may have built it meanwhile
        if index is None or not index.filled:
            index = KeyIndex(must_not_wait=in_node_thread)
            machine.key_index = index
            index.fill(machine.copy())
    finally:
        if acquired == [True]:
            _filling.release()
            _filling_threads.discard(thread_id)
    return index
