"""`Attempts`: decides when `transact` runs the body of a transaction again, and when it gives up.

Of two conflicting transactions, the first to commit wins, and that is usually the one on the leader's node. To give
the other nodes a chance, a transaction that has lost several times queues for a cluster-wide lock named after the
conflicting key. Other calls to `transact` that depend on this key then queue as well. The locks are not needed
for correctness.

Rules:

1. A process requests each lock only once, and its transactions take turns using the lock. The last one releases the
   lock just before sending its writes. The release and the writes are usually in the same batch, so the next process
   to acquire the lock already sees these writes.
2. A transaction waits for locks for at most half of its remaining time, and then runs without them. The locks of a
   dead process expire after `LOCK_TTL`.
3. Several locks are acquired in the order of their names, to avoid deadlocks.
4. After a conflict over a prefix or the whole dict, a transaction takes the lock `WHOLE`. Most tokens can neither take
   nor see that. So it also takes a lock for each prefix that it has read and may write, which holds up only the
   transactions that write there.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, Self

from replidict.api.core import DictCore
from replidict.api.locks import Held, acquire, withdraw
from replidict.api.transaction import Transaction, TransactionState, conflict, running_body
from replidict.copy.calls import NOTHING, Prepared, rounded
from replidict.copy.dict_copy import DictCopy
from replidict.copy.locks import LockSpec
from replidict.copy.waiting import Steps, Waiter, on_write
from replidict.errors import brief
from replidict.machine import commands as cmd
from replidict.machine.access.rights import (
    TRANSACT_LOCK,
    Access,
    Touch,
    is_prefix_lock,
    lock_of,
    lock_of_prefix,
    outermost,
    prefix_of_lock,
)
from replidict.machine.locks import EXCLUSIVE
from replidict.operations.arguments import warn_caller
from replidict.operations.read_set import Changed
from replidict.operations.remote_read_set import Answers, Unanswered

FIRST_PAUSE = 0.001
"""The maximum random backoff before the first retry, in seconds. It doubles with each retry, up to `LONGEST_PAUSE`."""
LONGEST_PAUSE = 0.1

LOSSES = 3
"""The number of conflicts after which a transaction queues for a lock. If another transaction already holds the lock,
one conflict is enough."""

LOCK_TTL = 2.0
"""Seconds until a dead process loses its lock, and until a stuck thread loses its turn."""

ROUNDS = 3
"""A process that acquires a lock gets this many turns per waiting transaction, and must then release the lock. A higher
value saves messages, because handing the lock over within a process needs no network."""

WHOLE = TRANSACT_LOCK
"""The name of the lock for transactions that depend on the whole dict."""

PREFIX_LOCKS_MAX = 8
"""For how many prefixes one transaction takes locks (rule 4)."""


class Body:
    """The context manager around one run of a transaction's body. If the body raises an error after it has read
    stale data, the error is suppressed and kept in `error`."""

    def __init__(self, core: DictCore[Any, Any], answers: Answers | None = None, seconds: float | None = None) -> None:
        """A read that needs the node waits for up to `seconds`. With `answers`, it ends the body instead."""
        keyspace = core.keyspace
        if answers is not None:
            keyspace = keyspace.asking_with(answers.ask)
        elif seconds is not None and core.copy.prefixes is not None:
            keyspace = keyspace.asking_with(lambda query, _=None: core.keyspace.ask(query, seconds))
        self._answers = answers
        self.state = TransactionState(core.copy, keyspace, core.codec)
        self.transaction: Transaction[Any, Any] = Transaction(self.state, keyspace, core.codec)
        self._reads = self.state.reads
        self.error: BaseException | None = None
        """The suppressed error, or None."""
        self._bypassed = False  # whether the body has written to the dict itself

    @property
    def changed(self) -> list[Hashable]:
        """The keys that have changed since the body read them."""
        return self._reads.changed or []

    def __enter__(self) -> Self:
        self._outer = running_body.get()
        self._outer_notice = on_write.get()
        running_body.set(self.state)
        on_write.set(self._notice_write)
        return self

    def _notice_write(self, copy: DictCopy, prepared: Prepared) -> None:
        """Remember if the body changes keys directly. Locks change none, and `put` and `append` warn by themselves."""
        operation = prepared.operation
        changes_keys = operation.named_keys() or cmd.names_touched(operation, "prefix")
        if changes_keys and copy is self.state.copy and prepared is not NOTHING:
            self._bypassed = True

    def may_be_stale(self) -> bool:
        """Whether the body has read data and that data still matches this node's copy. It may be stale nonetheless,
        because the copy may lag behind the leader."""
        return self._reads.has_read and not self._reads.stale()

    @property
    def only_read(self) -> bool:
        """Whether the body has read something and written nothing."""
        return self._reads.has_read and not self.state.has_writes

    def catch_up(self, waiter: Waiter, seconds: float) -> Steps[None]:
        """Wait until it is known whether what the body has read is stale."""
        return self._reads.catch_up(waiter, seconds)

    def check(self) -> None:
        """Abort the body if anything that it has read is stale."""
        if self._reads.stale():
            raise Changed

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if running_body.get() is self.state:  # otherwise the body is ending in another context
            running_body.set(self._outer)
            on_write.set(self._outer_notice)
        # A body that also uses the transaction may bypass it on purpose, for instance to provoke a conflict in a test.
        if self._bypassed and error is None and not (self._reads.has_read or self.state.has_writes):
            warn_caller(
                "the body of this transaction wrote to the dict itself and never used the transaction, so each write "
                "took effect at once and on its own. In the body of `with d.transaction() as t:` or of transact(), use "
                "t instead of d, and t.sub(...) instead of a sub-dict"
            )
        # `GeneratorExit` does not come from the body: the unfinished context manager was garbage-collected.
        if error is not None and not isinstance(error, GeneratorExit):
            self.state.end()
        if self._answers is not None and self._answers.missing is not None:
            self.state.end()  # the body may have caught `Unanswered`
            return isinstance(error, Unanswered | Exception | BaseExceptionGroup)
        if error is None or not (_is_changed(error) or (isinstance(error, Exception) and self._reads.explains_error())):
            return False
        self.error = error
        return True


def _is_changed(error: BaseException) -> bool:
    """Whether this error is a `Changed`, or an exception group that contains only `Changed`."""
    return isinstance(error, Changed) or (isinstance(error, BaseExceptionGroup) and error.split(Changed)[1] is None)


class Line:
    """This process's queue of transactions for one lock. Only the transaction at the front may use the lock."""

    def __init__(self) -> None:
        self.waiting: deque[Attempts] = deque()
        self.held: Held | None = None
        """The lock, or None if this process does not hold it."""
        self.asking = False
        """Whether the transaction at the front is waiting for another process to release the lock."""
        self.turns = 0
        """The number of turns left before this process must release the lock."""

    def release(self) -> None:
        """Release the lock without waiting."""
        held = self.held
        self.held = None
        if held is not None:
            withdraw(held)


class Attempts:
    """Decides whether one call to `transact` may try again, and queues for locks on its behalf.

    Use this as a context manager. At the end of the block, it leaves all queues.
    """

    def __init__(self, waiter: Waiter, seconds: float, most: int | None) -> None:
        """`most` is the maximum number of attempts. `waiter` must run `again`, and nothing else."""
        if most is not None and (isinstance(most, bool) or not isinstance(most, int) or most < 1):
            raise ValueError(f"attempts={brief(most)}: must be a positive number of calls, or None")
        self._seconds = seconds
        self._most = most
        self._copy = copy = waiter.copy
        self._clock = copy.clock
        self._rng = copy.consensus.rng
        self._deadline = self._clock() + seconds
        self._runs = 1
        self._conflict: Sequence[Hashable] = ()  # the keys of the previous attempt's conflict
        self.waiter = waiter
        self._wanted: set[str] = set()  # names of the locks to acquire before the next attempt
        self._lines: dict[str, Line] = {}  # the queues that this transaction is in, by the name of the lock
        self._queues = True  # whether to queue for locks; False once the wait for a lock has timed out

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._leave()

    def seconds(self) -> float:
        """How long this attempt may wait for its writes to commit, in seconds."""
        return self._seconds if self._runs == 1 else max(self._deadline - self._clock(), 0.0)

    def is_late(self) -> bool:
        """Whether the deadline of the whole call has passed."""
        return self._clock() >= self._deadline

    def before_commit(self, state: TransactionState) -> None:
        """Called just before the writes are sent. Releases each lock that has no turns left or no other waiter in this
        process.

        Raises `TransactionConflict` if other transactions hold locks for its keys and a retry is allowed. Also
        raises it if this is a retry and the deadline has passed. `again` then decides whether to give up.
        """
        if self._runs > 1 and self.is_late():
            raise conflict(self._conflict)
        if self._queues and self._runs != self._most:
            others = self._locked(state.reads.keys)
            prefix_locks = self._prefix_locks_over(state)
            self._wanted.update(prefix_locks)
            if others is not None or prefix_locks:
                raise conflict(others or [])
        for line in self._lines.values():
            line.turns -= 1
            if line.turns <= 0 or len(line.waiting) == 1:
                line.release()

    def again(self, keys: Sequence[Hashable], state: TransactionState) -> Steps[None]:
        """After a conflict, wait until the body may run again. `keys` are the keys in conflict. If there are none, the
        conflict was over the whole dict.

        Raises `TransactionConflict` if no time or no attempts are left.
        """
        pause = self._rng.uniform(0.0, min(LONGEST_PAUSE, FIRST_PAUSE * 2.0 ** min(self._runs - 1, 16)))
        if self._runs == self._most or self._clock() + pause >= self._deadline:
            within = "" if self._runs == self._most else f" within {rounded(self._seconds)} s"
            attempts = "the only attempt" if self._runs == 1 else f"all {self._runs} attempts"
            raise conflict(keys, f"so it was in {attempts}{within}, and nothing was written")
        if self._queues and (self._runs >= LOSSES or self._locked(keys) is not None):
            access = self._copy.access
            names = map(lock_of, keys) if keys else [WHOLE, *self._prefix_locks_for(state)]
            self._wanted.update(name for name in names if access is None or access.allows(Touch("lock", name)))
        self._runs += 1
        self._conflict = keys
        if not self._queues or not self._wanted:
            yield pause
            return
        until = self._clock() + self.seconds() / 2
        if self._wanted != self._lines.keys():
            self._leave()
        for name in sorted(self._wanted):
            if not (yield from self._take(name, until)):
                self._queues = False
                self._leave()
                return

    def _take(self, name: str, until: float) -> Steps[bool]:
        """Wait for a lock, with `until` as the deadline. Returns whether it is now this transaction's turn."""
        line = self._lines.setdefault(name, self._copy.locks.lines.setdefault(name, Line()))
        if self not in line.waiting:
            line.waiting.append(self)
        while (first := line.waiting[0]) is not self:
            left = until - self._clock()
            if left <= 0:
                return False
            asking = line.asking
            woken = yield min(left, LOCK_TTL)
            if not (woken or asking or line.asking) and left > LOCK_TTL and first in line.waiting:
                line.waiting.remove(first)  # the thread of `first` is stuck or was interrupted
        if line.held is None:
            spec = LockSpec(name, LOCK_TTL, False, EXCLUSIVE, "")
            seconds = max(until - self._clock(), 0.0)
            line.asking = True
            try:
                line.held = yield from acquire(self.waiter, None, spec, seconds)
            finally:
                line.asking = False
            line.turns = ROUNDS * len(line.waiting)
        return line.held is not None

    def _locked(self, keys: Iterable[Hashable]) -> list[Hashable] | None:
        """Return the keys whose locks are held by other transactions, according to this node's copy. The list is empty
        if only the lock `WHOLE` is held. Returns None if none of these locks is held."""
        locks = self._copy.lock_names
        if not locks:
            return None
        found = [key for key in keys if (name := lock_of(key)) in locks and name not in self._lines]
        return found if found or (WHOLE in locks and WHOLE not in self._lines) else None

    def _prefix_locks_for(self, state: TransactionState) -> list[str]:
        """Return the names of the locks for the prefixes that a transaction has read and may write (rule 4)."""
        access = self._copy.access
        read = [""] if state.reads.whole else [each.prefix for each in state.reads.ranges]
        writable = outermost(read) if access is None else Access(access.name, (), access.write).visible(*read)
        return [lock_of_prefix(prefix) for prefix in writable[:PREFIX_LOCKS_MAX] if prefix]

    def _prefix_locks_over(self, state: TransactionState) -> list[str]:
        """Return the names of the locks that others hold for prefixes under which a transaction writes (rule 4)."""
        found = []
        for name in filter(is_prefix_lock, [*self._copy.lock_names]):
            prefix = prefix_of_lock(name)
            if name not in self._lines and any(type(key) is str and key.startswith(prefix) for key in state.writes):
                found.append(name)
        return found

    def _leave(self) -> None:
        """Leave all queues. Wakes the next transaction in each queue, or releases the lock if there is none."""
        while self._lines:
            name, line = next(iter(self._lines.items()))
            if self in line.waiting:
                line.waiting.remove(self)
            del self._lines[name]
            if line.waiting:
                line.waiting[0].waiter.wake()
            else:
                self._copy.locks.lines.pop(name, None)
                line.release()
