"""Invariants of watches. A separate model derives all changes from the commands and their results, and checks what
watchers get against them."""

from collections import Counter
from collections.abc import Hashable, Sequence
from itertools import chain

from replidict.fsm import commands as cmd
from replidict.fsm.increments import incremented
from replidict.fsm.outcomes import BatchApplied, KeyChange, Outcome
from replidict.fsm.values.codec import decode, encode
from replidict.fsm.values.equality import canonical_key
from replidict.local_copy.watch_history import Interest
from replidict.testing.simulator.loop import Violation
lazy from tests.simulator.machines import Machine

LEASED = encode("leased")
"""The value of the keys that are attached to a lease."""

type Told = tuple[str, bytes, bytes | None, bytes | None]
"""(kind, encoded key, value, previous value)"""


class WatchChecks:
    """Records all changes, by revision."""

    def __init__(self) -> None:
        self.truth: list[list[Told]] = [[]]
        self._items: dict[Hashable, tuple[bytes, bytes]] = {}
        self._contents: list[dict[Hashable, bytes]] = [{}]

    def content_at(self, revision: int) -> dict[Hashable, bytes]:
        """Return the encoded values that the dict had at a revision, in the dict's order."""
        for changes in self.truth[len(self._contents) : revision + 1]:
            self._contents.append(content := dict(self._contents[-1]))
            for _, key, value, _ in changes:
                if value is None:
                    del content[canonical_key(key)]
                else:
                    content[canonical_key(key)] = value
        return self._contents[revision]

    def applied(self, machine: Machine, command: bytes, outcome: Outcome) -> None:
        """Called when an entry is applied for the first time on any node."""
        assert machine.node is not None
        state = machine.node.machine
        revision = state.revision
        if revision == len(self.truth) - 1:
            return
        ended = [*chain(*state._earlier_events, state._events)]  # keys that expired or whose lease ended
        batch = cmd.decode(command)
        results = outcome.results if isinstance(outcome, BatchApplied) else []
        assert isinstance(results, list)
        for operation, result in zip(batch.operations if results else [], results, strict=True):
            self._expired(ended)
            if isinstance(operation, cmd.Fenced | cmd.AsToken):
                operation = operation.operation
            if isinstance(operation, cmd.Expiring):
                operation = operation.operation
            if isinstance(operation, cmd.EndLeases):
                leased = [each for each in ended if each.revision == len(self.truth) and each.previous == LEASED]
                told = [self._removed(canonical_key(each.key)) for each in leased] or None
            else:
                told = self._done(operation, result)
            if told is not None:
                self.truth.append([self._removed(key, "expire") for key in self._expiring(ended)] + told)
        self._expired(ended)
        if revision != len(self.truth) - 1:
            raise Violation(
                "watch", f"{machine.address}: {batch} leads to revision {revision}, not {len(self.truth) - 1}"
            )

    def _expired(self, events: list[KeyChange]) -> None:
        """Record the next revisions, as long as they are expiries. `CoordinationChecks` makes sure that none is
        early."""
        while {each.kind for each in events if each.revision == len(self.truth)} == {"expire"}:
            self.truth.append([self._removed(key, "expire") for key in self._expiring(events)])

    def _expiring(self, events: list[KeyChange]) -> list[Hashable]:
        """Return the keys that expire or are evicted in the next revision."""
        revision = len(self.truth)
        return [canonical_key(each.key) for each in events if each.revision == revision and each.kind == "expire"]

    def _done(self, operation: cmd.Operation, result: cmd.Result) -> list[Told] | None:
        """Return the changes made by an operation with this result, or None if it changed nothing."""
        if isinstance(result, str) or result is False or result is None:
            return None
        match operation:
            case cmd.Update(pairs):
                return [self._set(key, value) for key, value in pairs]
            case cmd.Put(key, value) | cmd.Add(key, value):
                return [self._set(key, value)]
            case cmd.CompareAndSet(key, _, value) | cmd.Replace(key, value, _):
                return [self._set(key, value)]
            case cmd.SetDefault(key, value):
                return [self._set(key, value)] if canonical_key(key) not in self._items else None
            case cmd.Delete(key) | cmd.Pop(key):
                return [self._removed(canonical_key(key))]
            case cmd.PopItem():
                return [self._removed(next(reversed(self._items)))]
            case cmd.Clear():
                return [self._removed(key) for key in list(self._items)] or None
            case cmd.DeletePrefix(prefix):
                under = [key for key in self._items if isinstance(key, str) and key.startswith(prefix)]
                return [self._removed(key) for key in under] or None
            case cmd.Increment(key):
                return [self._set(key, result)] if isinstance(result, bytes) else None
            case cmd.Transact(_, writes):
                return self._transacted(writes) if result == len(self.truth) else None
            case (
                cmd.OpenLease()
                | cmd.RenewLeases()
                | cmd.Acquire()
                | cmd.ReleaseLock()
                | cmd.BreakLock()
                | cmd.Expire()
                | cmd.CloseSession()
                | cmd.CreateToken()
                | cmd.UpdateToken()
                | cmd.SetQuota()
            ):
                return None
        raise AssertionError(operation)

    def _transacted(self, writes: Sequence[cmd.Write]) -> list[Told]:
        told = []
        for each in writes:
            write = each.operation if isinstance(each, cmd.Expiring) else each
            key = canonical_key(write.key)
            if isinstance(write, cmd.Put | cmd.Rewrite):
                told.append(self._set(write.key, write.value))
            elif isinstance(write, cmd.Increment):
                value = incremented(write, self._items[key][1] if key in self._items else None)
                assert isinstance(value, bytes)
                told.append(self._set(write.key, value))
            elif key in self._items:
                told.append(self._removed(key))
        return told

    def _set(self, encoded: bytes, value: bytes) -> Told:
        key = canonical_key(encoded)
        stored, previous = self._items.get(key, (encoded, None))
        self._items[key] = (stored, value)
        return "set", stored, value, previous

    def _removed(self, key: Hashable, kind: str = "delete") -> Told:
        stored, previous = self._items.pop(key)
        return kind, stored, None, previous

    # -- what watchers get --------------------------------------------------------------------------------------------

    def told(self, who: str, interest: Interest, last: int, revision: int, changes: Sequence[KeyChange]) -> None:
        """Check the changes that a watcher gets for a revision, after it had reached `last`."""
        self.passed(who, interest, last, revision - 1)
        expected = self._of(interest, revision) if last < revision < len(self.truth) else None
        found = [(each.kind, each.key, each.value, each.previous) for each in changes]
        if found != expected or any(each.revision != revision for each in changes):
            raise Violation("watch", f"{who}, at {last}, is told {found} of {revision}; it was {expected}")

    def passed(self, who: str, interest: Interest, last: int, revision: int) -> None:
        """Check that a watcher which skips the revisions after `last`, up to `revision`, misses no change that it
        wants."""
        for missed in range(last + 1, min(revision + 1, len(self.truth))):
            if events := self._of(interest, missed):
                raise Violation("watch", f"{who} went from {last} on to {revision}, and was never told {events}")

    def _of(self, interest: Interest, revision: int) -> list[Told]:
        return [told for told in self.truth[revision] if interest.covers(canonical_key(told[1]))]

    def markers(self) -> Counter[str]:
        """Return how many commands set each value, by the value's marker."""
        commands = ({told[2] for told in command if told[2] is not None} for command in self.truth)
        return Counter(str(decode(value)).split("|")[0] for values in commands for value in values)
