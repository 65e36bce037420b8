"""Writes that the public methods can't make in one step, such as those that also expire by the wall clock."""

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from replidict.api.replicated_dict import ReplicatedDict
from replidict.calls.operations import Modifiers
from replidict.errors import DictFull
from replidict.fsm import commands as cmd
from replidict.local_copy.calls import FIELD_OVERHEAD, Prepared
from replidict.local_copy.leases import do_nothing, milliseconds
from replidict.local_copy.proposals import Write
from replidict.local_copy.waiting import Steps, Waiter

DEFERRED_MAX = 10_000
"""While this many writes are queued, `delete_later` adds no more."""


@dataclass(slots=True, repr=False)  # as for `Lookup`
class DatedWrites:
    """Writes whose `ttl` also ends by this machine's wall clock (see `commands.Dated`). Otherwise they are like the
    dict's methods of the same name. Those with an additional "a" are for coroutines."""

    d: ReplicatedDict[str, Any]
    timeout: float | None

    def set_many(self, values: Mapping[str, Any], ttl: float) -> None:
        """Store values."""
        self.d._core.run(self._store, values, ttl)

    async def aset_many(self, values: Mapping[str, Any], ttl: float) -> None:
        """See `set_many`."""
        await self.d.aio._driver.run(self._store, values, ttl)

    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        """Store a value if the key is absent, or its deadline has passed."""
        encoded = self.d._core.keyspace.encode(key)
        data = self.d._core.codec.encode(value, key)
        return self._write(cmd.DatedAdd(encoded, data, _ttl_ms(ttl), _now_ms()), len(encoded) + len(data))

    def expire(self, key: str, ttl: float | None) -> bool:
        """Change or remove a key's ttl, unless its deadline has passed."""
        encoded = self.d._core.keyspace.encode(key)
        return self._write(cmd.DatedExpire(encoded, _ttl_ms(ttl), _now_ms()), len(encoded))

    def increment(self, key: str, by: int, ttl: float | None) -> Any:
        """Add to a counter. `ttl` is used only for a new one."""
        return self.d._core.run(self._increment, key, by, ttl)

    async def aincrement(self, key: str, by: int, ttl: float | None) -> Any:
        """See `increment`."""
        return await self.d.aio._driver.run(self._increment, key, by, ttl)

    def _write(self, operation: cmd.Dated, size: int) -> bool:
        core = self.d._core
        return core.run(Waiter.write, Prepared(operation, size), core.seconds(self.timeout)) is True

    def _store(self, waiter: Waiter, values: Mapping[str, Any], ttl: float) -> Steps[int]:
        core = self.d._core
        return core.operations.set_many(waiter, values, _dated(ttl), core.seconds(self.timeout))

    def _increment(self, waiter: Waiter, key: str, by: int, ttl: float | None) -> Steps[Any]:
        core = self.d._core
        return core.operations.increment(waiter, key, by, 0, core.seconds(self.timeout), ttl, now_ms=_now_ms())


def _dated(ttl: float) -> Modifiers:
    ttl_ms = milliseconds(ttl)
    return Modifiers(ttl_ms, wall_ms=_now_ms() + ttl_ms)


def _now_ms() -> int:
    return int(time.time() * 1000)


def _ttl_ms(ttl: float | None) -> int | None:
    return None if ttl is None else milliseconds(ttl)


@dataclass(slots=True)
class BlindWrite:
    """A transaction that reads nothing, so it takes one round trip, and its increments never conflict. The dict must
    have the built-in codec."""

    expected: dict[str, int | None] = field(default_factory=dict)
    """The revision that each key must have, or None if it must be absent."""
    values: dict[str, tuple[Any, float | None]] = field(default_factory=dict)
    """The values to store, each with its ttl."""
    increments: dict[str, int] = field(default_factory=dict)

    def __or__(self, other: BlindWrite) -> BlindWrite:
        return BlindWrite(
            self.expected | other.expected, self.values | other.values, self.increments | other.increments
        )

    def commit(self, d: ReplicatedDict[str, Any]) -> int | None:
        """Return the new revision, or None if a key is not as expected."""
        core = d._core
        key_of = core.keyspace.encode
        encode = core.codec.encode
        writes: list[cmd.Write] = []
        for key, by in self.increments.items():
            writes.append(cmd.Increment(key_of(key), encode(by), default=encode(0)))
        for key, (value, ttl) in self.values.items():
            put = cmd.Put(key_of(key), encode(value, key))
            writes.append(put if ttl is None else cmd.Expiring(put, milliseconds(ttl), None))
        checks = [(key_of(key), revision) for key, revision in self.expected.items()]
        prepared = prepare_transaction(cmd.Transact(checks, writes))
        result = core.run(Waiter.write, prepared, core.timeout)
        if isinstance(result, bytes):  # the key that could not be incremented
            raise TypeError(f"{core.keyspace.decode(result)!r} should be a counter, but has another value: delete it")
        # After a conflict, the result is a list of keys.
        return result if isinstance(result, int) else None


def prepare_transaction(operation: cmd.Transact) -> Prepared:
    """Pair a transaction with its approximate size."""
    fields = (*operation.named_keys(), *operation.stored_values())
    return Prepared(operation, sum(len(each) + FIELD_OVERHEAD for each in fields))


def set_if_present(d: ReplicatedDict[str, Any], key: str, value: Any, ttl: float | None, timeout: float | None) -> bool:
    """Store a value in one write if `key` exists with any revision. Returns whether it did exist. The ttl also ends by
    the wall clock.

    This applies two operations in one log entry: the first sets the ttl, and the second the value. So if the value
    doesn't fit, the old one gets the new ttl. One transaction that also stored the ttl would show watches two events.
    """
    core = d._core
    encoded = core.keyspace.encode(key)
    expire = cmd.DatedExpire(encoded, _ttl_ms(ttl), _now_ms())
    rewrite = prepare_transaction(cmd.Transact([], [cmd.RewriteExisting(encoded, core.codec.encode(value, key))]))
    both = Prepared(rewrite.operation, rewrite.size + len(encoded), before=expire)
    results: Any = core.run(Waiter.write, both, core.seconds(timeout))
    result_of_expire, result_of_rewrite = results
    if isinstance(result_of_expire, str):  # a permanent key has no room for a ttl, and must not silently stay so
        raise DictFull("the dict is full, so the value was stored without its ttl: delete keys, and write it again")
    return isinstance(result_of_rewrite, int)  # a revision, or else the key that is absent


def set_unless(
    d: ReplicatedDict[str, Any], obstacle: str, key: str, value: Any, ttl: float | None, timeout: float | None
) -> bool:
    """Store a value in one write unless the key `obstacle` exists. Returns whether it was stored. The ttl also ends by
    the wall clock."""
    core = d._core
    modifiers = Modifiers() if ttl is None else _dated(ttl)
    put = modifiers.put_command(core.keyspace.encode(key), core.codec.encode(value, key))
    store = prepare_transaction(cmd.Transact([(core.keyspace.encode(obstacle), None)], [put]))
    return isinstance(core.run(Waiter.write, store, core.seconds(timeout)), int)  # a conflict gives a list


def set_instead(
    d: ReplicatedDict[str, Any], old_key: str, key: str, value: Any, ttl: float, timeout: float | None
) -> bool:
    """Remove `old_key` and store a value under `key` in one write, so that the value can use the room of the old one.
    Returns whether `old_key` existed. The ttl also ends by the wall clock."""
    core = d._core
    old = core.keyspace.encode(old_key)
    put = _dated(ttl).put_command(core.keyspace.encode(key), core.codec.encode(value, key))
    swap = prepare_transaction(cmd.Transact([], [cmd.Delete(old), put]))
    check_absent = cmd.Transact([(old, None)], [])
    both = Prepared(swap.operation, swap.size + len(old), before=check_absent)
    results: Any = core.run(Waiter.write, both, core.seconds(timeout))
    return isinstance(results[0], list)  # a failed check gives a list


def delete_later(d: ReplicatedDict[str, Any], keys: Iterable[str]) -> None:
    """Remove keys as soon as the cluster takes writes, and before this process's later writes and linearizable reads.
    Never blocks. Nothing is removed if the dict is closed first.

    This also removes what other processes have stored meanwhile, so use it only for copies of data kept elsewhere.
    """
    proposals = d._core.copy.proposals
    for encoded in map(d._core.keyspace.encode, keys):
        if proposals.queued < DEFERRED_MAX:
            proposals.submit(Write(cmd.Delete(encoded), len(encoded), do_nothing))
            proposals.doubt = object()  # so that a linearizable read waits for it
