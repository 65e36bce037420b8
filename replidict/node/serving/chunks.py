"""Splits the search for keys and changes into small chunks, so that serving a partial copy never blocks the node's
thread for long."""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from itertools import chain, islice

from replidict.fsm.access.guard import result_bytes
from replidict.fsm.key_range import KeyRange
from replidict.fsm.outcomes import Item, KeyChange
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.equality import canonical_key
from replidict.messages import effects as fx

CHUNK_BYTES = 256 * 1024
"""The size of a message, and the unit in which work is counted."""

EFFECT_BYTES = 256
"""The overhead that is counted for each effect, in bytes, besides its key and values."""

SEARCH_AT_ONCE = 4000
"""How many keys or changes are searched in one go."""

RANGES_AT_ONCE = 50
"""How many ranges are looked up in one go. For more, the dict is searched in steps."""

type Stream = Iterator[fx.Effect | None]
"""Effects that are generated lazily. A None means that enough has been searched for this step."""


class Gathering:
    """Collects the items in some ranges, or all items, as they are now. In a large dict, that takes several steps."""

    def __init__(self, machine: StateMachine, ranges: Sequence[KeyRange] | None) -> None:
        # The garbage collector would search one long list again and again, and freeing it would be a long step.
        self._parts: deque[tuple[Item, ...]] = deque()
        self._edges = None if ranges is None else _edges_of(ranges)
        self._unsearched: Iterator[tuple[Hashable, Item]] | None = None
        if ranges is not None and (items := _items_if_few(machine, ranges)) is not None:
            self._parts.append(items)
        else:
            self._unsearched = iter(machine.pairs())

    @property
    def is_done(self) -> bool:
        """Whether all items are collected."""
        return self._unsearched is None

    def advance(self) -> None:
        """Search some more keys. `_edges` has the sorted starts and ends of the ranges, or is None for all keys."""
        pairs = [*islice(self._unsearched or (), SEARCH_AT_ONCE)]
        if len(pairs) < SEARCH_AT_ONCE:
            self._unsearched = None
        if (edges := self._edges) is None:
            items = [item for _, item in pairs]
        else:  # a key is in a range if an odd number of edges comes before it
            items = [item for key, item in pairs if type(key) is str and bisect_right(edges, key) % 2]
        self._parts.append(tuple(items))

    def wait(self) -> Iterator[None]:
        """Yield None until all items are collected."""
        while not self.is_done:
            yield None

    def take(self) -> Iterator[Item]:
        """Yield the collected items, and forget them."""
        while self._parts:
            yield from self._parts.popleft()


def _edges_of(ranges: Sequence[KeyRange]) -> list[str]:
    """Return where ranges that don't overlap begin and end, sorted. A key in a range follows an odd number of edges."""
    bounds = [(first, behind) for first, behind in map(KeyRange.bounds, ranges) if behind is None or first < behind]
    return sorted(edge for pair in bounds for edge in pair if edge is not None)


def _items_if_few(machine: StateMachine, ranges: Sequence[KeyRange]) -> tuple[Item, ...] | None:
    """Return the items in these ranges, or None if they can't be found in one step."""
    if len(ranges) > RANGES_AT_ONCE:
        return None
    all_items: list[Item] = []
    for key_range in ranges:
        items = machine.key_runs.within(key_range, 5 * SEARCH_AT_ONCE - len(all_items), machine.next_position)
        if items is None:
            return None
        all_items += items
    return tuple(all_items)


def gather(machine: StateMachine, ranges: Sequence[KeyRange] | None, unfinished: deque[Gathering]) -> Gathering:
    """Begin to collect items. If that takes more steps, add the gathering to `unfinished`."""
    gathering = Gathering(machine, ranges)
    gathering.advance()
    if not gathering.is_done:
        unfinished.append(gathering)
    return gathering


def search_changes(
    batches: Iterable[Iterable[KeyChange]], is_wanted: Callable[[Hashable], bool]
) -> Iterator[KeyChange | None]:
    """Yield the changes of the wanted keys, and None after each `SEARCH_AT_ONCE` changes."""
    for count, change in enumerate(chain.from_iterable(batches), 1):
        if is_wanted(canonical_key(change.key)):
            yield change
        if not count % SEARCH_AT_ONCE:
            yield None


def effect_bytes(effect: fx.Effect) -> int:
    """Return the approximate size of an effect in a message, in bytes."""
    size = EFFECT_BYTES
    if isinstance(effect, fx.Row):
        size += len(effect.key) + len(effect.value)
    elif isinstance(effect, fx.Answer | fx.Page):
        size += sum(map(effect_bytes, effect.rows))
    elif isinstance(effect, fx.WatchEvent):
        size += len(effect.key) + len(effect.value or b"") + len(effect.previous or b"")
    elif isinstance(effect, fx.Removed):
        size += len(effect.key)
    elif isinstance(effect, fx.Standing) and effect.job is not None:
        size += len(effect.job.item.value)
    elif isinstance(effect, fx.BatchOutcome) and isinstance(effect.results, list):
        size += sum([result_bytes([each]) for each in effect.results if type(each) is not int])
    return size
