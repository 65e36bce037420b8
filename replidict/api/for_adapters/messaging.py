"""Sends and receives a broker's messages: jobs that are taken in advance, and values that are not kept."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from replidict.api.for_adapters.writes import prepare_transaction
from replidict.api.replicated_dict import ReplicatedDict
from replidict.api.watch import ANY, ChangeReader, Event
from replidict.calls.prefetch import Prefetcher
from replidict.errors import HistoryLost
from replidict.fsm import commands as cmd
from replidict.fsm.queues import key_of
from replidict.local_copy.leases import do_nothing
from replidict.local_copy.proposals import Write
from replidict.local_copy.waiting import Waiter

ANNOUNCED_MAX = 1000
"""While this many writes are queued, `announce` with `wait=False` drops its value."""


def prefetcher_of(
    d: ReplicatedDict[str, Any],
    ttl: float,
    room: Callable[[int], int],
    wake: Callable[[], object],
    priority_of: Callable[[Any], int],
) -> Prefetcher:
    """Return a new `Prefetcher` for the queues of a whole dict."""
    return Prefetcher(d._core.copy, d._core.codec, d._core.timeout, ttl, room, wake, priority_of)


def remove_jobs(d: ReplicatedDict[str, Any], prefix: str, numbers: Iterable[int]) -> int:
    """Remove many jobs of a queue at once, and return how many of them existed."""
    return d.delete_many(key_of(prefix, number) for number in numbers)


def announce(d: ReplicatedDict[str, Any], key: str, value: Any, wait: bool) -> None:
    """Send a value to the watches of a key without keeping it: the key is stored and removed in one revision. Without
    `wait`, the call never blocks, and the value is dropped if too many writes are queued or the write fails."""
    core = d._core
    encoded = core.keyspace.encode(key)
    prepared = prepare_transaction(
        cmd.Transact([], [cmd.Put(encoded, core.codec.encode(value, key)), cmd.Delete(encoded)])
    )
    if wait:
        core.run(Waiter.write, prepared, core.timeout)
    elif core.copy.proposals.queued < ANNOUNCED_MAX:
        core.copy.proposals.submit(Write(prepared.operation, prepared.size, do_nothing))


class NewValues:
    """A watch that never blocks, so that one thread can wait for many. It returns the values that are stored under a
    key or a prefix, from now on or `after` a revision. `wake` is called, from any thread, when there may be one, and
    must not block."""

    def __init__(
        self,
        d: ReplicatedDict[str, Any],
        key: str,
        wake: Callable[[], object],
        is_prefix: bool = False,
        after: int | None = None,
    ) -> None:
        """If the changes after `after` are no longer kept, this or `take` raises `HistoryLost`."""
        d._core.await_loaded()
        key, prefix = (ANY, key) if is_prefix else (key, None)
        self._reader = ChangeReader(d._core, key, prefix, after=after, snapshot=False, resync=False, wake=wake)
        self._events: deque[Event[str, Any]] = deque()

    def take(self) -> Event[str, Any] | None:
        """Return the next event, or None if there is none yet. After `HistoryLost`, the watch continues with the oldest
        change that it still has."""
        try:
            while not self._events and (change := self._reader.take()) is not None:
                self._events += [event for event in change.events if event.kind == "set"]
        except HistoryLost:
            self._reader.cursor.restart(self._reader.cursor.history.oldest)
            raise
        return self._events.popleft() if self._events else None

    def close(self) -> None:
        """End the watch."""
        self._reader.close()
