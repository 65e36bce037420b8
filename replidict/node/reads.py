"""Linearizable reads, and reads that see several keys as they were at the same moment."""

from __future__ import annotations

import heapq
import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping
from functools import partial
from itertools import count
from threading import get_ident
from typing import Any, Self, TypeAlias, TypeVar

from replidict.errors import ReplidictError, raise_copy
from replidict.fork_hooks import in_forked_child
from replidict.machine.gil import pause
from replidict.machine.key_index import KeyIndex
from replidict.machine.outcomes import Item
from replidict.machine.state_machine import StateMachine
from replidict.node.arguments import encoded_key, found_key, key_under
from replidict.node.proposals import Consensus
from replidict.options import Options
from replidict.threads import in_node_thread

# -- linearizable reads -----------------------------------------------------------------------------------------------
#
# A linearizable read waits until this node has applied the log up to a read index (thesis 6.4).
#
# Rules:
#
# 1. Reads that arrive together share one read index.
# 2. If the leader is lost before it has answered, the read index is requested again. This is repeated until the caller
#    gives up.
# 3. When this node has applied the log up to the read index, the read continues on this node's own copy.
# 4. The entry at the read index may be a `Tick` that is not committed yet. A `Tick` removes expired keys. Reads don't
#    wait until it is applied: they continue as soon as those keys are hidden from readers. If the leader changes, the
#    `Tick` may be lost, so the read index is requested again.
# 5. Hiding keys changes neither the revision nor the locks. So `barrier` and `confirm` do wait until the `Tick` is
#    applied.


RETRY_PAUSE = 0.02
"""How long a read that found no leader waits before it asks for a read index again, in seconds. If this node becomes
the leader in the meantime, the read asks again at once."""


class Read:
    """A waiting read. The node's thread calls `done` once, when the read may continue or has failed. If it has failed,
    `error` is set. If `applied` is True, the read also waits for a pending `Tick` to be applied (rule 5)."""

    __slots__ = ("abandoned", "applied", "done", "error")

    def __init__(self, done: Callable[[], object], applied: bool = False) -> None:
        self.done, self.applied = done, applied
        self.error: ReplidictError | None = None
        self.abandoned = False


def confirm(reads: Reads, doubtful: Callable[[], bool], report: Callable[[], object]) -> None:
    """Bring this copy up to date, so that it includes every write that was acknowledged before this call. Then call
    `report` if `doubtful` returns True.

    This function returns immediately, and the node's thread calls `doubtful` and `report` later. If the node has
    stopped, this function raises the error that stopped it.
    """

    def answered() -> None:
        if read.error is None and doubtful():
            report()

    read = Read(answered, applied=True)
    reads.submit(read)


class Reads:
    """The linearizable reads of one process. Any thread may call `submit`. Only the node's thread may use the rest."""

    def __init__(self, engine: Consensus, wake: Callable[[], None]) -> None:
        self._engine, self._wake = engine, wake
        self.new: deque[Read] = deque()
        """Reads for which no read index has been requested yet."""
        self._asked: dict[int, list[Read]] = {}
        self._order = count()
        self.confirmed: list[tuple[int, int, list[Read]]] = []
        """Reads that wait until this copy has applied the log up to their read index. This is a heap, so the lowest
        read index comes first."""
        self._retry_at = float("-inf")
        self._term = 0  # the term in which the last read index arrived
        self.ahead = False
        """Whether readers already see the effect of the next entry (rule 4)."""
        self._failure: ReplidictError | None = None

    def submit(self, read: Read) -> None:
        """Queue a read. Its `done` is called as soon as the read may continue on this copy. Raises the error that
        stopped the node."""
        self.new.append(read)
        # Check after queueing, because `stop` sets `_failure` before it fails the queued reads.
        if self._failure is not None:
            raise_copy(self._failure)
        self._wake()

    @property
    def waiting(self) -> bool:
        """Whether there are new reads, and it is time to request a read index for them."""
        return bool(self.new) and self._engine.clock() >= self._retry_at

    def next_deadline(self) -> float:
        """Return the time at which `step` must run to retry the request for a read index."""
        return self._retry_at if self.new else float("inf")

    def step(self) -> None:
        """Request a read index for the new reads."""
        if self.confirmed and self._engine.state.term != self._term:
            while self.confirmed:
                self.new.extend(heapq.heappop(self.confirmed)[2])
        if self.new and (self._engine.clock() >= self._retry_at or self._engine.state.is_leader):
            reads = [self.new.popleft() for _ in range(len(self.new))]
            reads = [read for read in reads if not read.abandoned]
            if reads:
                number = next(self._order)
                self._asked[number] = reads
                self._engine.read_index.ask(partial(self._answer, number))

    def _answer(self, number: int, index: int | None) -> None:
        reads = self._asked.pop(number)
        if index is None:
            self.new.extendleft(reversed(reads))
            self._retry_at = self._engine.clock() + RETRY_PAUSE
        else:
            self._term = self._engine.state.term
            heapq.heappush(self.confirmed, (index, number, reads))

    @property
    def ready(self) -> bool:
        """Whether this copy has reached the read index of at least one waiting read."""
        return bool(self.confirmed) and self.confirmed[0][0] <= self._engine.state.last_applied + self.ahead

    def release(self) -> None:
        """Release the reads whose read index this copy has reached."""
        early = []
        while self.ready:
            index, number, reads = heapq.heappop(self.confirmed)
            if index > self._engine.state.last_applied and any(read.applied for read in reads):  # rule 5
                early.append((index, number, [read for read in reads if read.applied]))
                reads = [read for read in reads if not read.applied]
            for read in reads:
                read.done()
        for each in early:
            heapq.heappush(self.confirmed, each)

    def stop(self, failure: ReplidictError) -> None:
        """Fail all reads, because the node has stopped."""
        self._failure = failure
        new = [self.new.popleft() for _ in range(len(self.new))]
        for reads in (new, *self._asked.values(), *(waiting[2] for waiting in self.confirmed)):
            for read in reads:
                read.error = failure
                read.done()
        self._asked.clear()
        self.confirmed.clear()


# -- multi key reads --------------------------------------------------------------------------------------------------
#
# Reads several keys as they were at the same moment. Such a read never blocks the thread that applies log entries, and
# waits for it only briefly (see `PAUSES`).
#
# Rules:
#
# 1. Before a log entry changes anything, `revision` is increased. Then all changes of the entry become visible at once,
#    and `settled` is set to the same number as `revision`. So if `revision` is the same before and after a read, at
#    most one entry became visible during the read: the one that was being applied when the read began. If `settled` was
#    equal to `revision` at that time, there was no such entry.
# 2. A page of sorted keys is read from the dict itself. If the dict keeps changing during the read, the page is read
#    from a copy of the whole dict instead.
# 3. Expired keys are hidden before an entry removes them. Hiding them replaces `readable`, but leaves `revision`
#    unchanged.


Result = TypeVar("Result")
Find: TypeAlias = Callable[[str], Item | None]

TRIES = 3
"""How many times a read is attempted on the live dict before it falls back to a copy."""

PAUSES = 50
"""The maximum number of times that a read pauses to let the thread that applies log entries finish an entry. There must
be a limit, because the read may run in a signal handler that has interrupted that thread."""

_filling = threading.Lock()
_fillers: set[int] = set()  # the id of the thread that holds `_filling`, if any


def _after_fork_in_child() -> None:
    global _filling
    _filling = threading.Lock()  # the thread that held the old lock does not exist in the child
    _fillers.clear()


in_forked_child(_after_fork_in_child)


def within_a_step(machine: StateMachine, read: Callable[[], Result]) -> tuple[int, Result]:
    """Call `read`. Returns two values: the last revision that the result is sure to include, and the result.

    Calls `read` again if more than one log entry may have become visible in the meantime, so `read` must be quick.
    """
    while True:
        settled, revision, readable = machine.settled, machine.revision, machine.readable
        found = read()
        if machine.revision == revision and machine.readable is readable:
            return settled, found


def with_deadline(machine: StateMachine, find: Find, key: Any) -> tuple[Item | None, int | None]:
    """Return the item of a key, and the time on the cluster's clock at which the key expires. Both are from the same
    moment. `find` looks the key up, in the whole dict or in a sub-dict. The item is None if the key is absent, and the
    time is None if the key doesn't expire."""
    for _ in range(PAUSES):
        settled, revision, item = machine.settled, machine.revision, find(key)
        deadline = None if item is None else machine.coordination.leases.deadline(item.position)
        if item is None or settled == revision == machine.revision or in_node_thread():
            break
        pause()  # an entry is being applied, and may have changed only one of the two so far
    return item, deadline


def keys_in_order(
    machine: StateMachine, prefix: str, after: str | bytes | None, limit: int | None
) -> tuple[list[str], list[bytes]]:
    """Return up to `limit` keys that begin with `prefix`, starting after the key `after`.

    The result is two lists. The first contains the str keys, sorted by code point. The second contains all other keys
    in encoded form, sorted by their bytes. If there is a prefix, the second list is empty. If `after` is bytes, it is
    one of these encoded keys, and the first list is empty.
    """

    def read(index: KeyIndex, find: object) -> tuple[list[str], list[bytes]] | None:
        texts = [] if isinstance(after, bytes) else index.texts(prefix, after, limit)
        left = None if limit is None or texts is None else limit - len(texts)
        others = [] if prefix or left == 0 else index.others(after if isinstance(after, bytes) else None, left)
        return None if texts is None or others is None else (texts, others)

    return _at_rest(machine, prefix, read)[1]


def pairs_in_order(
    machine: StateMachine, prefix: str, after: str | None, limit: int | None, reverse: bool = False, under: str = ""
) -> tuple[int, list[tuple[str, Item]]]:
    """Find up to `limit` pairs whose keys begin with `prefix`, starting after the key `after`. They are sorted by the
    code points of their keys, in descending order if `reverse` is True.

    Returns two values: the last revision that the pairs are sure to include, and the pairs. For a sub-dict, `under` is
    its prefix, which is removed from the keys.
    """
    if under:
        behind = None if after is None else under + after
        revision, pairs = pairs_in_order(machine, under + prefix, behind, limit, reverse)
        return revision, [(key[len(under) :], item) for key, item in pairs]

    def read(index: KeyIndex, find: Find) -> list[tuple[str, Item]] | None:
        keys = index.texts(prefix, after, limit, reverse)
        return None if keys is None else [(key, item) for key in keys if (item := find(key)) is not None]

    return _at_rest(machine, prefix, read)


class SubMap:
    """A view of the str keys that begin with a prefix, with the prefix removed. It has the part of `KeyMap`'s interface
    that readers need."""

    def __init__(self, machine: StateMachine, prefix: str) -> None:
        self._machine, self._prefix = machine, prefix

    @property
    def readable(self) -> Self:
        """The object on which readers use `[]`, `get` and `in`, as in `KeyMap`."""
        return self

    def find(self, key: Hashable) -> Item | None:
        """Return the item under a key."""
        hash(key)  # raises `TypeError`, as a dict does
        return self._machine.find(self._prefix + key) if isinstance(key, str) else None

    get = find

    def __getitem__(self, key: str) -> Item:
        item = self.find(key)
        if item is None:
            raise KeyError(key)
        return item

    def __contains__(self, key: str) -> bool:
        return self.find(key) is not None

    def copy(self) -> dict[Hashable, Item]:
        """Return all pairs as they were at one moment, in insertion order."""
        return in_insertion_order(pairs_in_order(self._machine, "", None, None, under=self._prefix)[1])

    def count(self) -> int:
        """The number of keys."""
        return _at_rest(self._machine, self._prefix, lambda index, _: index.count(self._prefix))[1]


def in_insertion_order(pairs: Iterable[tuple[str, Item]]) -> dict[Hashable, Item]:
    """Return the pairs as a dict, in insertion order."""
    return dict(sorted(pairs, key=lambda pair: pair[1].position))


def _at_rest(machine: StateMachine, prefix: str, read: Callable[[KeyIndex, Find], Result | None]) -> tuple[int, Result]:
    """Call `read` with the key index and a function that looks up an item. `read` returns None if it can't use the
    index now. If the dict changes during all `TRIES` attempts or no index is available, fall back to a temporary index
    of the keys that begin with `prefix`.

    Returns two values: the last revision that the result is sure to include, and the result.
    """
    for _ in range(TRIES):
        index = _index(machine)
        _await_entry(machine)
        settled, readable = machine.settled, machine.readable
        readable.get("")  # raises if the node has stopped
        found = read(index, machine.find) if index is not None else None
        at_rest = machine.revision == settled == machine.settled and machine.readable is readable
        if at_rest and machine.key_index is index and found is not None:
            return settled, found
    settled, held = machine.settled, machine.copy()
    if prefix:
        held = {key: item for key, item in held.items() if type(key) is str and key.startswith(prefix)}
    index = KeyIndex()
    index.fill(held)
    found = read(index, held.get)
    assert found is not None
    return settled, found


def _await_entry(machine: StateMachine) -> None:
    """If a log entry is being applied, wait briefly for it to finish."""
    for _ in range(PAUSES):
        if machine.settled == machine.revision or in_node_thread():
            return
        pause()


def _index(machine: StateMachine) -> KeyIndex | None:
    """Return the index of keys, and build it first if there is none.

    If the index is already being built, wait for it, and return None on timeout. In two cases, return None without
    waiting: in a node's thread, and in code that has interrupted the build, such as a signal handler.
    """
    index = machine.key_index
    if index is None or not index.filled:
        me = get_ident()
        if not _filling.acquire(timeout=0.0 if in_node_thread() or me in _fillers else 10.0):
            return None
        _fillers.add(me)
        try:
            index = machine.key_index
            if index is None or not index.filled:
                index = machine.key_index = KeyIndex()
                index.fill(machine.copy())
        finally:
            _fillers.discard(me)
            _filling.release()
    return index


# -- transaction reads ------------------------------------------------------------------------------------------------
#
# `ReadSet` records which keys a transaction has read, and makes sure that all its reads see the same state of the dict.


class Changed(BaseException):
    """Aborts the body of a transaction that would otherwise see two different states of the dict. `except Exception`
    does not catch it."""


class ReadSet:
    """The keys that a transaction has read, and whether it depends on the whole dict. All reads see the same state, or
    raise `Changed`."""

    def __init__(self, machine: StateMachine, options: Options, prefix: str = "") -> None:
        """If `prefix` is given, the transaction reads the sub-dict with this prefix, and the methods take keys without
        the prefix."""
        self._whole, self._options, self._prefix = machine, options, prefix
        self._machine = SubMap(machine, prefix) if prefix else machine
        self._seen: dict[Hashable, Item | bytes] = {}  # the item of each key, or the encoded key if it was absent
        self.changed: list[Hashable] | None = None
        """The keys that others have changed since the transaction read them, or None if no change was noticed. An empty
        list means that only other keys have changed, but the transaction depends on the whole dict."""
        self.revision = machine.settled
        """The revision of the state that all reads see."""
        self._readable = machine.readable
        self.whole = False
        """Whether the transaction depends on the whole dict."""
        self.copy: Mapping[Hashable, Item] | None = None
        """The copy of the dict that all further reads use, or None if they read the dict itself."""

    @property
    def has_read(self) -> bool:
        """Whether anything was read."""
        return self.whole or bool(self._seen)

    @property
    def keys(self) -> Iterable[Hashable]:
        """The keys that were read individually. The keys of a sub-dict include its prefix."""
        return map(self._full, self._seen) if self._prefix else self._seen

    def _full(self, key: Hashable) -> Hashable:
        return key_under(self._prefix, key) if self._prefix else key

    @property
    def checks(self) -> list[tuple[bytes, int | None]]:
        """A pair for each key that was read: the encoded key, and the revision that wrote its value. The revision is
        None if the key was absent."""
        return [(seen, None) if isinstance(seen, bytes) else (seen.key, seen.revision) for seen in self._seen.values()]

    def stale(self) -> bool:
        """Whether others have changed anything that the transaction has read, as far as this copy knows."""
        if self.changed is None:
            self.changed = within_a_step(self._whole, self._compare)[1]
        return self.changed is not None

    def find(self, key: Hashable) -> Item | None:
        """Return the item of a key, or None."""
        if self.copy is not None:
            return self.copy.get(key)
        machine = self._machine
        if type(key) is str:
            item = machine.find(key)
            if item is not None and item.revision <= self.revision and self._compare() is None:
                self._seen[key] = item  # it belongs to the same state as all earlier reads
                return item
        encoded = self.found(key)
        if encoded is None:
            return None
        item = self._read(lambda: machine.find(key))
        self._seen[key] = encoded if item is None else item
        return item

    def encoded(self, key: Hashable) -> bytes:
        """Encode a key. Raises `EncodingError` if it can't be stored as a key."""
        seen = self._seen.get(key) if type(key) is str else None  # 1 and 1.0 are equal, but are encoded differently
        if seen is None:
            return encoded_key(self._full(key), self._options)
        return seen if isinstance(seen, bytes) else seen.key

    def found(self, key: Hashable) -> bytes | None:
        """Encode a key for a lookup. Returns None if the dict can't contain an equal key (see `found_key`)."""
        return self.encoded(key) if type(key) is str else found_key(self._full(key), self._options)

    def everything(self) -> Mapping[Hashable, Item]:
        """Return a copy of the dict. All later reads use the same copy."""
        if self.copy is None:
            if self._prefix:
                self.copy = in_insertion_order(self.page("", None, None))
            else:
                self.copy = self._read(self._whole.copy)
                self.whole = True
        return self.copy

    def count(self, present: Mapping[Hashable, bool]) -> int:
        """Return the number of keys, including the transaction's own writes. `present` maps each key that it wrote to
        whether the key now exists."""
        if self._prefix:
            copy = self.everything()
            return len(copy) + sum(there - (key in copy) for key, there in present.items())
        machine = self._machine
        count = self._read(
            lambda: machine.count() + sum(there - (machine.find(key) is not None) for key, there in present.items())
        )
        self.whole = True
        return count

    def page(self, prefix: str, after: str | None, limit: int | None, reverse: bool = False) -> list[tuple[str, Any]]:
        """Return up to `limit` pairs whose keys begin with `prefix`, starting after the key `after`."""
        # Reading a page can take a while, so read it first, and then check that the earlier reads saw the same state.
        revision, found = pairs_in_order(self._whole, prefix, after, limit, reverse, self._prefix)
        same = revision == self.revision and self._whole.readable is self._readable
        if not same and (self._seen or self.whole):
            self.changed = self._compare() or []
            raise Changed
        self.revision, self.whole = revision, True
        return found

    def _read(self, read: Callable[[], Result]) -> Result:
        """Call `read`, and return its result. Raises `Changed` if anything that the transaction read earlier has
        changed since then."""
        settled, (readable, found, changed) = within_a_step(
            self._whole, lambda: (self._whole.readable, read(), self._compare())
        )
        if changed is not None:
            self.changed = changed
            raise Changed
        self.revision, self._readable = settled, readable
        return found

    def _compare(self) -> list[Hashable] | None:
        """Return the keys that have changed since they were read, or None if nothing that the transaction depends on
        has changed."""
        whole = self._whole
        if whole.revision == whole.settled == self.revision and whole.readable is self._readable:
            return None
        keys = []
        for key, seen in self._seen.items():
            present = self._machine.find(key)
            if (None if present is None else present.revision) != (None if isinstance(seen, bytes) else seen.revision):
                keys.append(self._full(key))
        return keys if keys or self.whole else None
