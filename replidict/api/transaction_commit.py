"""`Commit` sends the checks and writes of a transaction as one command."""

from collections.abc import Hashable, Sequence
from functools import partial
from typing import Any

from replidict.calls.keyspace import Keyspace
from replidict.calls.operations import fenced, increment_of, with_sums, write_if_unchanged
from replidict.calls.value_codec import ValueCodec
from replidict.errors import TooLarge, TransactionConflict
from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import Access
from replidict.fsm.access.touches import key_touch
from replidict.fsm.access.work import BATCH_WORK, work_of
from replidict.fsm.key_range import KeyRange
from replidict.fsm.values.codec import decode_key
from replidict.fsm.values.equality import canonical_key
from replidict.local_copy.calls import Prepared
from replidict.local_copy.waiting import Steps, Waiter
from replidict.text import brief

SHOWN = 3
"""The maximum number of keys to name in the message of a `TransactionConflict`."""


class Commit:
    """Collects the checks and writes of one command, and sends it. The arguments are validated as they are added."""

    def __init__(self, keyspace: Keyspace, codec: ValueCodec) -> None:
        self._keyspace = keyspace
        self._codec = codec
        self._options = keyspace.options
        self.checks: list[tuple[bytes, int | None]] = []
        self.writes: list[cmd.Write] = []
        self.whole: int | None = None
        """The revision that the dict must still have, or None if the command does not depend on the whole dict."""
        self.ranges: list[tuple[KeyRange, int, int]] = []
        """The ranges of keys on which the command depends, as in `TransactUnder`."""
        self.read_at = 0
        """The revision at which these ranges were read, or 0 if they must be checked in any case."""
        self.expiries: list[tuple[bytes, int | None, bool]] = []
        """The deadlines and leases on which the command depends, as in `TransactWithExpiries`."""
        self.codecs: dict[cmd.Increment, ValueCodec] = {}
        """The codecs of the views through which increments were made. Any other increment has that of the commit."""

    def expect(self, key: Hashable, revision: int | None) -> None:
        """Add a check that the key has this revision. If `revision` is None, the check is that the key is absent."""
        self.checks.append((self._keyspace.encode(key), revision))

    def set(self, key: Hashable, value: Any) -> None:
        """Add a write that stores a value."""
        self.writes.append(cmd.Put(self._keyspace.encode(key), self._codec.encode(value, key)))

    def discard(self, key: Hashable) -> None:
        """Add a write that removes a key if it is present."""
        self.writes.append(cmd.Delete(self._keyspace.encode(key)))

    def increment(self, key: Hashable, by: Any, default: Any = 0) -> None:
        """Add a write that adds to a number. Raises `TypeError` if `by` or `default` is not a number."""
        self.writes.append(increment_of(self._keyspace.encode(key), by, default, self._options))

    def add_missing_deletes(self, deletes: list[cmd.Delete], access: Access | None) -> None:
        """Add the deletes of keys that the checks show to be absent, so that an undo finds them in the log. They are
        left out if they would get the command refused: then they couldn't have revoked present keys either."""
        needed = self.writes  # without the optional deletes
        self.writes = [*(each for each in deletes if access is None or access.allows(key_touch(each.key))), *needed]
        try:
            operation, _ = self.operation()
        except TooLarge:
            self.writes = needed
        else:
            if access is not None and work_of(operation) > BATCH_WORK:
                self.writes = needed

    def send(self, waiter: Waiter, seconds: float, fence: tuple[str, int] | None = None) -> Steps[int]:
        """Send the command and wait up to `seconds` for its result. If `fence` is given, the command is applied only if
        that lock is still held.

        Returns the revision, which is the same for all writes of the command. Raises `TransactionConflict` if a check
        fails, `LockLost` if the lock is not held any more, `LeaseLost` if the lease of a key has ended, `TypeError` if
        a value can't be incremented, `EncodingError` if the command is too large, or an error that any write can raise.
        If the error is `OutcomeUnknown`, the writes may have been applied. After any other error, nothing was written.
        """
        transaction, size = self.operation()
        if not any(isinstance(write, cmd.Increment) and self._needs_sum(write) for write in self.writes):
            result = yield from waiter.write(Prepared(fenced(transaction, fence), size), seconds)
        else:
            # Compute the sums here, and retry if the numbers change.
            no_op = self._prepare(cmd.Transact([], []), fence)
            subject = "what this transaction increments"
            prepare = partial(self._prepare_with_sums, waiter, transaction, fence, seconds)
            result, _ = yield from write_if_unchanged(waiter, prepare, no_op, subject, seconds)
        if isinstance(result, list):  # the keys whose checks failed
            raise conflict([self._keyspace.decode(key) for key in result])
        if isinstance(result, bytes):  # the key that could not be incremented
            raise TypeError(
                f"the value of {brief(decode_key(result))} can't be incremented by this number: nothing was written"
            )
        assert isinstance(result, int)
        return result

    def _needs_sum(self, increment: cmd.Increment) -> bool:
        """Whether the state machine can't make this increment. It knows neither custom codecs nor types, and a
        transaction has no write that gives a ttl only to a new key."""
        return isinstance(increment, cmd.IncrementExpiring) or not self.codecs.get(increment, self._codec).is_faithful

    def _prepare_with_sums(
        self, waiter: Waiter, transaction: cmd.Transact, fence: tuple[str, int] | None, seconds: float
    ) -> Steps[tuple[Prepared, None]]:
        """Prepare one attempt of `write_if_unchanged`: the command, with its increments replaced by their sums. Raises
        `TransactionConflict` if one of its checks already fails."""
        keyspace = self._keyspace
        changed = yield from keyspace.conflicts(waiter, transaction, seconds)
        if changed is None and self.expiries:
            changed = (yield from self._changed_expiries(waiter, seconds)) or None
        if changed is not None:
            raise conflict([keyspace.decode(key) for key in changed])
        codec = self._codec.for_view(keyspace.whole)
        summed = yield from with_sums(waiter, transaction, keyspace, lambda each: self.codecs.get(each, codec), seconds)
        return self._prepare(summed, fence), None  # `send` needs no answer besides the result of the write

    def _changed_expiries(self, waiter: Waiter, seconds: float) -> Steps[list[bytes]]:
        """Return the keys in `expiries` that have another deadline or lease now."""
        item_of = yield from self._keyspace.fetch_items(waiter, [key for key, _, _ in self.expiries], seconds)
        changed = []
        for key, deadline, has_lease in self.expiries:
            item = item_of(canonical_key(key))
            if item is None or waiter.copy.expiry_of(item) != (deadline, has_lease):
                changed.append(key)
        return changed

    def operation(self) -> tuple[cmd.Transact, int]:
        """Return all checks and writes as one operation, and its size in bytes. Raises `EncodingError` if it is too
        large."""
        operation = self._build()
        return operation, self._size_of(operation)

    def conflicts(self, waiter: Waiter, seconds: float) -> Steps[list[Hashable] | None]:
        """Return the keys whose checks would fail now, as `Keyspace.conflicts` does. Nothing is written."""
        changed = yield from self._keyspace.conflicts(waiter, self._build(), seconds)
        return None if changed is None else [*map(self._keyspace.decode, changed)]

    def _build(self) -> cmd.Transact:
        """Return the simplest kind of command that has all the conditions of this commit."""
        if self.expiries:
            return cmd.TransactWithExpiries(
                self.checks, self.writes, self.whole, ranges=self.ranges, read_at=self.read_at, expiries=self.expiries
            )
        if self.ranges:
            return cmd.TransactUnder(self.checks, self.writes, self.whole, ranges=self.ranges, read_at=self.read_at)
        return cmd.Transact(self.checks, self.writes, self.whole)

    def _prepare(self, operation: cmd.Transact, fence: tuple[str, int] | None) -> Prepared:
        return Prepared(fenced(operation, fence), self._size_of(operation))

    def _size_of(self, operation: cmd.Transact) -> int:
        """Return the encoded size of a command. Raises `TooLarge` if it exceeds `max_command_bytes`."""
        size = len(cmd.encode(operation))
        max_bytes = self._options.max_command_bytes
        if len(operation.writes) == 1:  # as for `set`, the value of a single write does not count towards the limit
            [write] = operation.writes
            max_bytes += sum(map(len, write.stored_values()))
        if size > max_bytes:
            raise TooLarge(
                f"this transaction has {size} bytes, encoded, more than the {self._options.max_command_bytes} "
                "of Options(max_command_bytes=...): it is one command, which is never split. Nothing was written"
            )
        return size


def conflict(
    keys: Sequence[Hashable], then: str = "nothing was written; run the transaction again, as `transact` does"
) -> TransactionConflict:
    """Return the error for a conflict on `keys`. No keys means a conflict on a prefix or the whole dict. The message
    ends with `then`."""
    what = named(keys) or "the dict or prefix, which the transaction counted or iterated over,"
    return TransactionConflict(f"{what} changed since the transaction read it: {then}", tuple(keys))


def named(keys: Sequence[Hashable]) -> str:
    """Return the first few keys, for a message."""
    first = ", ".join(brief(key) for key in keys[:SHOWN])
    return f"{first} and {len(keys) - SHOWN} more" if len(keys) > SHOWN else first
