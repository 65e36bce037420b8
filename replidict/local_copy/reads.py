"""A linearizable read waits until this node has applied the log up to a read index (thesis 6.4).

Rules:

1. Reads that arrive together share one read index.
2. If the leader is lost before it has answered, the read index is requested again. This is repeated until the caller
   gives up.
3. When this node has applied the log up to the read index, the read continues on this node's own copy.
4. The entry at the read index may be a `Tick` that is not committed yet. A `Tick` removes expired keys. Reads don't
   wait until it is applied: they continue as soon as those keys are hidden from readers. If the leader changes, the
   `Tick` may be lost, so the read index is requested again.
5. Hiding keys changes neither the revision nor the locks. So `barrier` and `confirm` do wait until the `Tick` is
   applied.
6. A `Tick` may leave some of the expired keys to later ones. A read waits for those, too.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf

from replidict.errors import ReplidictError, raise_copy, reraise_signal
from replidict.fsm.coordination import CoordinationState
from replidict.local_copy.interfaces import Consensus
from replidict.messages.effects import Answer, Row
from replidict.messages.queries import Query, encode_query

RETRY_PAUSE = 0.02
"""How long a read that found no leader waits before it asks for a read index again, in seconds. If this node becomes
the leader in the meantime, the read asks again at once."""


class Read:
    """A waiting read. The node's thread calls `done` once, when the read may continue or has failed. If it has failed,
    `error` is set. If `applied` is True, the read also waits for a pending `Tick` to be applied (rule 5)."""

    __slots__ = ("abandoned", "answered", "applied", "cluster_ms", "done", "error")

    def __init__(self, done: Callable[[], object], applied: bool = False) -> None:
        self.done = done
        self.applied = applied
        self.error: ReplidictError | None = None
        self.abandoned = False
        self.answered = False
        self.cluster_ms = 0
        """The time up to which expiry must take effect before this read continues, or 0 if that is not known yet."""

    def answer(self, error: ReplidictError | None = None) -> None:
        """Let the read continue, or make it fail with `error`."""
        self.error = error
        self.answered = True
        self.done()


class QueryRead(Read):
    """A read that the node answers, for a process that doesn't have the keys. Only a `PartialCopy` accepts it."""

    __slots__ = ("encoded", "linearizable", "query", "result", "rows")

    result: Answer

    def __init__(self, done: Callable[[], object], query: Query, linearizable: bool = False) -> None:
        """Encodes the query in the caller's thread, where an error does not stop the copy."""
        super().__init__(done)
        self.query = query
        self.linearizable = linearizable
        try:
            self.encoded = encode_query(query)
        except (ValueError, TypeError, OverflowError) as error:
            reraise_signal()
            raise ValueError(f"the arguments of this read can't be sent to the node: {error}") from None
        self.rows: list[Row] = []
        """The rows that have arrived ahead of the answer."""

    def take(self) -> Answer:
        """Return the answer of a read that is done, or raise its error."""
        if self.error is not None:
            raise_copy(self.error)
        return self.result


def confirm(reads: Reads, doubtful: Callable[[], bool], report: Callable[[], object]) -> Read:
    """Bring this copy up to date, so that it includes every write that was acknowledged before this call. Then call
    `report` if `doubtful` returns True. Returns the read, so that the caller can abandon it.

    This function returns immediately, and the node's thread calls `doubtful` and `report` later. If the node has
    stopped, this function raises the error that stopped it.
    """

    def answered() -> None:
        if read.error is None and doubtful():
            report()

    read = Read(answered, applied=True)
    reads.submit(read)
    return read


class Reads:
    """The linearizable reads of one process. Any thread may call `submit`. Only the node's thread may use the rest."""

    is_served = False
    """Whether the node of a partial copy has sent an update on this connection."""

    def __init__(self, consensus: Consensus, coordination: CoordinationState, wake: Callable[[], None]) -> None:
        self._coordination = coordination
        self._consensus = consensus
        self._wake = wake
        self.new: deque[Read] = deque()
        """Reads for which no read index has been requested yet."""
        self._asked: dict[int, list[Read]] = {}
        self._order = count()
        self.confirmed: list[tuple[int, int, list[Read]]] = []
        """Reads that wait until this copy has applied the log up to their read index. This is a heap, so the lowest
        read index comes first."""
        self._retry_at = -inf
        self._term = 0  # the term in which the last read index arrived
        self.ahead = False
        """Whether readers already see the effect of the next entry (rule 4)."""
        self.called = False
        """Set by each read, and reset by `DictCopy.has_new_calls`."""
        self._failure: ReplidictError | None = None

    def submit(self, read: Read) -> None:
        """Queue a read. Its `done` is called as soon as the read may continue on this copy. Raises the error that
        stopped the node."""
        self.new.append(read)
        # Check after queueing, because `stop` sets `_failure` before it fails the queued reads.
        if self._failure is not None:
            with suppress(ValueError):  # raised if `stop` has taken it
                self.new.remove(read)
            raise_copy(self._failure)
        self.called = True
        self._wake()

    @property
    def waiting(self) -> bool:
        """Whether there are new reads, and it is time to request a read index for them."""
        return bool(self.new) and self._consensus.clock() >= self._retry_at

    def next_deadline(self) -> float:
        """Return the time at which `step` must run to retry the request for a read index."""
        return self._retry_at if self.new else inf

    def step(self) -> None:
        """Request a read index for the new reads."""
        if self.confirmed and self._consensus.state.term != self._term:
            while self.confirmed:
                self.new.extend(heapq.heappop(self.confirmed)[2])
        if self.new and (self._consensus.clock() >= self._retry_at or self._consensus.state.is_leader):
            reads = [read for _ in range(len(self.new)) if not (read := self.new.popleft()).abandoned]
            if reads:
                number = next(self._order)
                self._asked[number] = reads
                self._consensus.read_index.ask(partial(self._answer, number))

    def _answer(self, number: int, index: int | None) -> None:
        reads = self._asked.pop(number, [])  # `stop` may have failed them
        if index is None:
            self.new.extendleft(reversed(reads))
            self._retry_at = self._consensus.clock() + RETRY_PAUSE
        else:
            self._term = self._consensus.state.term
            heapq.heappush(self.confirmed, (index, number, reads))

    @property
    def ready(self) -> bool:
        """Whether this copy has reached the read index of at least one waiting read."""
        return bool(self.confirmed) and self.confirmed[0][0] <= self._consensus.state.last_applied + self.ahead

    def release(self) -> None:
        """Release the reads whose read index this copy has reached."""
        early = []
        while self.ready:
            index, number, reads = heapq.heappop(self.confirmed)
            if index > self._consensus.state.last_applied and any(read.applied for read in reads):  # rule 5
                early.append((index, number, [read for read in reads if read.applied]))
                reads = [read for read in reads if not read.applied]
            elif index <= self._consensus.state.last_applied and self._coordination.has_overdue:
                reads, later = self._without_overdue(reads)
                if later:
                    early.append((self._consensus.state.last_applied + 1, number, later))
            for read in reads:
                read.answer()
        for each in early:
            heapq.heappush(self.confirmed, each)

    def _without_overdue(self, reads: list[Read]) -> tuple[list[Read], list[Read]]:
        """Split reads into those that may continue, and those that must wait for the next entry (rule 6)."""
        clock = self._coordination.clock
        ready: list[Read] = []
        later: list[Read] = []
        for read in reads:
            read.cluster_ms = read.cluster_ms or clock.now
            (later if clock.is_due(read.cluster_ms) and not read.abandoned else ready).append(read)
        return ready, later

    def become_read_only(self, error: ReplidictError) -> None:
        """Fail all linearizable reads from now on, because the node's files were lost."""
        self.stop(error)

    def stop(self, failure: ReplidictError) -> None:
        """Fail all reads, because the node has stopped."""
        self._failure = failure
        new = [self.new.popleft() for _ in range(len(self.new))]
        for reads in (new, *self._asked.values(), *(waiting[2] for waiting in self.confirmed)):
            for read in reads:
                read.answer(failure)
        self._asked.clear()
        self.confirmed.clear()
