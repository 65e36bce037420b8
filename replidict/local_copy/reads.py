"""Linearizable reads. Each asks the leader for a read index, and waits until this node has applied the log up to that
index (thesis 6.4).

Rules:

1. Reads that arrive together share one read index.
2. If the leader is lost before it has answered, the read index is requested again. This is repeated until the caller's
   timeout.
3. When this node has applied the log up to the read index, the read continues on this node's own copy.
4. The entry at the read index may be a `Tick` that is not committed yet. A `Tick` removes expired keys. Reads don't
   wait until it is applied: they continue as soon as those keys are hidden from readers. If the leader changes, the
   `Tick` may be lost, so the read index is requested again.
5. Hiding keys changes neither the revision nor the locks. So `barrier` and `confirm` do wait until the `Tick` is
   applied.
6. If many keys expire at once, one `Tick` removes only some of them. A read then waits for further `Tick` entries,
   until all keys are gone that had expired when it reached its read index.
"""

import heapq
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf

from replidict.errors import ReplidictError, raise_copy
from replidict.fsm.coordination import CoordinationState
from replidict.local_copy.interfaces import Consensus
from replidict.local_copy.proposals import do_nothing
from replidict.messages.effects import Answer, Row
from replidict.messages.queries import Query, encode_query
from replidict.signals import reraise_if_from_signal

RETRY_PAUSE = 0.02
"""How long a read that found no leader waits before it asks for a read index again, in seconds. If this node becomes
the leader in the meantime, the read asks again at once."""


class Read:
    """A waiting read. The node's thread calls `done` once, when the read may continue or has failed. If it has failed,
    `error` is set. If `applied` is True, it is not enough that the keys of a pending `Tick` are hidden: the read waits
    until that `Tick` is applied."""

    __slots__ = ("abandoned", "answered", "applied", "cluster_ms", "done", "error")

    def __init__(self, done: Callable[[], object], applied: bool = False) -> None:
        self.done = done
        self.applied = applied
        self.error: ReplidictError | None = None
        self.abandoned = False
        self.answered = False
        self.cluster_ms = 0
        """The read waits until all keys are removed that expire by this time on the cluster's clock. 0 until it is set,
        which happens only if expired keys are left when the read reaches its read index."""

    def answer(self, error: ReplidictError | None = None) -> None:
        """Let the read continue, or make it fail with `error`."""
        self.error = error
        self.answered = True
        self.done()
        self.done = do_nothing  # the callback may refer to this read, which is a reference cycle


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
            reraise_if_from_signal()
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
    """Only for a partial copy: whether its node has sent an update on the current connection, and so seems to work."""

    def __init__(self, consensus: Consensus, coordination: CoordinationState, wake: Callable[[], None]) -> None:
        self._coordination = coordination
        self._consensus = consensus
        self._wake = wake
        self.new: deque[Read] = deque()
        """Reads for which no read index has been requested yet."""
        self._asked: dict[int, list[Read]] = {}  # the reads that wait for a read index, by the number of the request
        self._request_numbers = count()
        self.confirmed: list[tuple[int, int, list[Read]]] = []
        """Reads that wait until this copy has applied the log up to their read index. This is a heap of (read index,
        number of the request, reads), so the lowest read index comes first."""
        self._retry_at = -inf  # when to ask again, after a request that found no leader
        self._term = 0  # the term of the read indexes in `confirmed`
        self.ahead = False
        """Whether the next entry is a `Tick` whose expired keys are already hidden from readers."""
        self.called = False
        """Set by each read, and reset by `DictCopy.has_new_calls`."""
        self._failure: ReplidictError | None = None

    def submit(self, read: Read, *, wake: bool = True) -> None:
        """Queue a read. Its `done` is called as soon as the read may continue on this copy. Raises the error that
        stopped the node. The node's own thread needs no `wake`, because it looks for reads before it sleeps."""
        self.new.append(read)
        # Check after queueing, because `stop` sets `_failure` before it fails the queued reads.
        if self._failure is not None:
            with suppress(ValueError):  # raised if `stop` has taken it
                self.new.remove(read)
            raise_copy(self._failure)
        self.called = True
        if wake:
            self._wake()

    @property
    def waiting(self) -> bool:
        """Whether there are new reads, and it is time to request a read index for them."""
        return bool(self.new) and self._consensus.clock() >= self._retry_at

    def next_deadline(self) -> float:
        """Return the time at which `step` must run to retry the request for a read index."""
        return self._retry_at if self.new else inf

    def step(self) -> None:
        """Request a read index for the new reads. If the term has changed, also request another one for the reads that
        already have one, because the entry at that index may have been lost."""
        if self.confirmed and self._consensus.state.term != self._term:
            while self.confirmed:
                _, _, reads = heapq.heappop(self.confirmed)
                self.new.extend(reads)
        if not self.new:
            return
        may_ask = self._consensus.clock() >= self._retry_at or self._consensus.state.is_leader
        if not may_ask:
            return
        reads = []
        for _ in range(len(self.new)):  # only those queued so far: other threads may keep adding more
            read = self.new.popleft()
            if not read.abandoned:
                reads.append(read)
        if reads:
            number = next(self._request_numbers)
            self._asked[number] = reads
            self._consensus.read_index.ask(partial(self._on_read_index, number, self._consensus.state.term))

    def _on_read_index(self, number: int, term: int, index: int | None) -> None:
        """Handle the answer to a request for a read index that was made in `term`. `index` is None if no leader could
        be asked."""
        reads = self._asked.pop(number, [])  # `stop` may have failed them
        if index is None:
            self.new.extendleft(reversed(reads))
            self._retry_at = self._consensus.clock() + RETRY_PAUSE
        elif term != self._consensus.state.term:  # the entry at that index may have been lost, so ask again
            self.new.extendleft(reversed(reads))
        else:
            self._term = term
            heapq.heappush(self.confirmed, (index, number, reads))

    @property
    def ready(self) -> bool:
        """Whether this copy has reached the read index of at least one waiting read."""
        if not self.confirmed:
            return False
        lowest_index = self.confirmed[0][0]
        visible_index = self._consensus.state.last_applied + self.ahead  # True counts as one more entry
        return lowest_index <= visible_index

    def release(self) -> None:
        """Answer the reads whose read index this copy has reached, except those that must wait for expired keys to be
        removed.

        A log entry called `Tick` removes such keys. If it is the next entry, its keys may be hidden from readers in
        advance. For most reads, it then counts as applied.
        """
        still_waiting = []  # pushed back only after the loop, which would otherwise pop them again
        while self.ready:
            index, number, reads = heapq.heappop(self.confirmed)
            last_applied = self._consensus.state.last_applied
            if index > last_applied:  # the entry at `index` is a `Tick` whose keys are only hidden so far
                later = [read for read in reads if read.applied]  # these asked to wait until the keys are removed
                reads = [read for read in reads if not read.applied]
                if later:
                    still_waiting.append((index, number, later))
            elif self._coordination.has_overdue:  # the last `Tick` has left expired keys to the next one
                reads, later = self._without_overdue(reads)
                if later:
                    still_waiting.append((last_applied + 1, number, later))  # check again after the next entry
            for read in reads:
                read.answer()
        for group in still_waiting:
            heapq.heappush(self.confirmed, group)

    def _without_overdue(self, reads: list[Read]) -> tuple[list[Read], list[Read]]:
        """Split reads into those that may continue, and those that must wait until more expired keys are removed."""
        clock = self._coordination.clock
        ready: list[Read] = []
        later: list[Read] = []
        for read in reads:
            if not read.cluster_ms:  # set it only once, so that keys that expire later can't hold the read up forever
                read.cluster_ms = clock.now
            if clock.is_due(read.cluster_ms) and not read.abandoned:
                later.append(read)
            else:
                ready.append(read)
        return ready, later

    def become_read_only(self, error: ReplidictError) -> None:
        """Fail all linearizable reads from now on, because the node's files were lost."""
        self.stop(error)

    def stop(self, failure: ReplidictError) -> None:
        """Fail all reads, because the node has stopped."""
        self._failure = failure
        failing = [self.new.popleft() for _ in range(len(self.new))]
        for reads in self._asked.values():
            failing.extend(reads)
        for _, _, reads in self.confirmed:
            failing.extend(reads)
        for read in failing:
            read.answer(failure)
        self._asked.clear()
        self.confirmed.clear()
