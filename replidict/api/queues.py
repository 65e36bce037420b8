"""`Queue`, a job queue for several processes, and `Job`, which a worker takes from it."""

from __future__ import annotations

import threading
from queue import Empty
from typing import Any, Generic, Self

from replidict.api.core import DictCore, HasCore, Unpicklable, V
from replidict.api.locks import Held, acquire, check_flag, withdraw
from replidict.api.streams import adopting, entries_of
from replidict.api.transaction import Transaction, TransactionState
from replidict.errors import LeaseLost, LockLost, NotCommitted, brief
from replidict.machine import commands as cmd
from replidict.node.arguments import seconds_of, text_of, ttl_of
from replidict.node.calls import Prepared, rounded, why_unanswered
from replidict.node.leases import milliseconds
from replidict.node.local_node import LocalNode
from replidict.node.locks import JobRequest, JobSpec
from replidict.node.waiting import Steps, Waiter

PRIORITY_MAX = 2**31
"""Priorities are strictly between `-PRIORITY_MAX` and `PRIORITY_MAX`."""

# -- jobs -------------------------------------------------------------------------------------------------------------

FINISHED, GIVEN_BACK, LOST = "finished", "given back", "lost to another worker"


class BaseJob(Unpicklable, Generic[V]):
    """The base class of `Job` and of its asyncio counterpart."""

    _instead = "take a job there, with share=True, from a queue of the same prefix"

    def __init__(self, core: DictCore[Any, V], held: Held) -> None:
        """Raises `DecodingError` if this machine can't decode the value. The job is then given back."""
        self._core, self._held = core, held
        request = held._request
        assert isinstance(request, JobRequest) and request.job is not None
        self._request, self._job = request, request.job
        request.seen = True
        self._ended = ""
        """How the job has ended: `FINISHED`, `GIVEN_BACK` or `LOST`, or an empty str if that is not known yet."""
        self._sent = ""
        """`FINISHED` or `GIVEN_BACK` if such a command was sent and its outcome is unknown, otherwise an empty str. If
        both were sent, `GIVEN_BACK` takes precedence, so that `done` never falsely reports success."""
        self._transaction: TransactionState | None = None
        """The transaction last passed to `done`, which removes the job when it commits."""
        try:
            self._value: V = core.codec.decode(self._job.key, self._job.item.value)
        except BaseException:
            withdraw(held)
            raise

    @property
    def number(self) -> int:
        """The number that `put` returned."""
        return self._job.number

    @property
    def value(self) -> V:
        """The value that was passed to `put`."""
        return self._value

    @property
    def attempts(self) -> int:
        """How many times the job has been taken, including this time."""
        return self._job.attempts

    @property
    def lost(self) -> threading.Event:
        """An event that is set once another worker may have been given the job."""
        return self._held.lost

    @property
    def _open(self) -> bool:
        """Whether this process still has the job, as far as it knows."""
        if self._ended or self._request.over:
            return False
        held = self._core.node.machine.coordination.queues.held
        return not self._request.finishing or self._request.number in held

    def _finish_with(self, t: Transaction[Any, Any]) -> None:
        if not isinstance(t, Transaction):
            raise TypeError(f"{brief(t)} is not a transaction: use `with d.transaction() as t: ... job.done(t)`")
        self._check()
        state = t._state
        state.finish_job(self._core.node, cmd.FinishJob(self._job.item.key, self._request.number))
        self._sent, self._request.finishing, self._transaction = self._sent or FINISHED, True, state

    def _leave(self, failed: bool) -> bool:
        """Called at the end of the `with` block. If the block has raised an error, `failed` is True, and the job is
        given back. Returns whether the caller must now remove the job.

        If `done(t)` was called, the caller must not remove the job. The transaction `t` decides the outcome:

        - If `t` has committed, it has already removed the job.
        - If `t` has failed, this method gives the job back.
        - If `t` is still open, this method is called again when `t` has committed or failed.
        """
        if self._sent == GIVEN_BACK and self._transaction is None:
            failed = True  # `give_back` was called, so don't remove the job, whatever that call's outcome
        t = self._transaction
        if t is not None and not t.over and not failed:
            t.afterwards.append(lambda: self._leave(failed=False))
        elif failed or (t is not None and self._open):
            if self._open:
                self._ended = GIVEN_BACK
            withdraw(self._held)
        return not failed and not self._ended and t is None

    def _check(self) -> None:
        """Raise `LeaseLost` if the job was lost."""
        try:
            self._core.node.locks.check(self._request)
        except LockLost as error:
            raise LeaseLost(f"job {self.number} no longer belongs to this worker: {error}") from None

    def _finish(self, waiter: Waiter) -> Steps[None]:
        return self._end(waiter, cmd.FinishJob(self._job.item.key, self._request.number), FINISHED)

    def _give_back(self, waiter: Waiter, delay: float) -> Steps[None]:
        rest_ms = milliseconds(seconds_of(delay, "delay")) if delay else 0
        return self._end(waiter, cmd.GiveBackJob(self._request.number, rest_ms), GIVEN_BACK)

    def _end(self, waiter: Waiter, operation: cmd.Operation, how: str) -> Steps[None]:
        """Finish the job or give it back, unless that has already been done. `how` is `FINISHED` or `GIVEN_BACK`.

        Raises `LeaseLost` if the job was lost, or on an attempt to finish a job that was given back, or vice versa.
        """
        if self._ended or not (self._open or self.lost.is_set()):
            self._check_ended(how)
            return
        self._check()
        node, request, sent = self._core.node, self._request, self._sent
        self._sent = sent if sent == GIVEN_BACK else how
        request.finishing = True  # keeps the node from reporting the job as lost when it ends
        try:
            result = yield from waiter.write(Prepared(operation, 64), self._core.timeout)
        except LeaseLost:
            result = None
        except NotCommitted:
            self._sent, request.finishing = sent, bool(sent)
            raise
        if isinstance(result, bool):
            self._ended = how
        elif sent and request.lease.id in node.machine.coordination.leases.open:
            self._ended = sent  # an earlier command with an unknown outcome was applied after all
        else:
            self._ended = LOST
        node.locks.forget(request)
        if self._ended != how:
            self._check_ended(how)

    def _check_ended(self, how: str) -> None:
        ended = self._ended or self._sent
        if ended != how:
            loss = self._core.node.leases.recent_loss() if ended == LOST else ""
            raise LeaseLost(f"job {self.number} was {ended} before, and can't be {how} now{loss}") from None

    def __repr__(self) -> str:
        state = ", lost" if self.lost.is_set() else "" if self._open else ", over"
        return f"<{type(self).__name__} {self.number} of {self._held.name!r}, attempt {self.attempts}{state}>"


class Job(BaseJob[V]):
    """A job that this process has taken from a queue with `Queue.get`.

    At the end of its `with` block, the job is removed. If the block raises an error, or the process dies, the job is
    given back and can be taken again. The first retry is immediate. Later retries back off for 1, 2, 4, ... up to 60
    seconds, so a job that keeps failing does not block the queue. While the job is in progress, the node's own thread
    renews the worker's lease.

    Attributes:
        number: The number that `put` returned.
        value: The value that was passed to `put`.
        attempts: How many times the job has been taken, including this time.

    Example:
        >>> jobs = d.queue("mails/")
        >>> jobs.put("newsletter")
        1
        >>> jobs.get().give_back()
        >>> with jobs.get() as job:
        ...     print(job.value, job.attempts)
        newsletter 2
    """

    def done(self, t: Transaction[Any, Any] | None = None) -> None:
        """Mark the job as done, which removes it from the queue.

        With a transaction, the command that applies the transaction's writes also removes the job. A job's writes are
        therefore applied exactly once, even if the job is taken several times. If the transaction fails, the job is
        given back when the job's `with` block ends, so call `transact` inside that block, not around it.

        Args:
            t: A transaction from `ReplicatedDict.transaction` or `transact`, or None to remove the job now.

        Raises:
            LeaseLost: The job was lost, and another worker may have it. With a transaction, this can also be raised
                at the end of the transaction. In that case, nothing is written.
            NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `ReplicatedDict.set`. After `NotCommitted`,
                this worker still has the job. After `OutcomeUnknown`, it is safe to retry the call.

        Example:
            >>> jobs = d.queue("thumbnails/")
            >>> jobs.put("cat.jpg")
            1
            >>> with jobs.get() as job, d.transaction() as t:
            ...     t["small/" + job.value] = "..."
            ...     job.done(t)
            >>> list(d)
            ['small/cat.jpg']
        """
        if t is None:
            self._core.run(self._finish)
        else:
            self._finish_with(t)

    def give_back(self, delay: float = 0.0) -> None:
        """Give the job back, so that any worker can take it.

        Args:
            delay: Seconds before the job can be taken again.

        Raises:
            ValueError: `delay` is not a number of seconds.
            LeaseLost, NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `done`.
        """
        self._core.run(self._give_back, delay)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        if self._leave(kind is not None):
            try:
                self.done()
            except BaseException:
                self._leave(failed=True)  # otherwise the job would stay with this worker
                raise


# -- queues -----------------------------------------------------------------------------------------------------------


class BaseQueue(Unpicklable, Generic[V]):
    """The base class of `Queue` and of its asyncio counterpart."""

    _instead = "open the directory there with share=True, and call queue() there"

    def __init__(self, d: HasCore[V], prefix: str, ttl: float) -> None:
        """Raises `ValueError` for invalid arguments."""
        core = d._core
        self._core, self._prefix = core, core.keyspace.full_prefix(text_of(prefix, "prefix", 1))
        self._spec = JobSpec(self._prefix, ttl_of(ttl))

    def __len__(self) -> int:
        """Return how many jobs the queue has according to this node's copy, including jobs in progress."""
        node = self._core.node
        node.await_copy()
        queues = node.machine.coordination.queues
        return queues.count(self._prefix) if self._prefix in queues.series else len(entries_of(node, self._prefix))

    def __bool__(self) -> bool:
        """A queue is always true, even if it is empty."""
        return True

    def _put(self, waiter: Waiter, value: V, priority: int, delay: float, timeout: float | None) -> Steps[int]:
        seconds = self._core.seconds(timeout)
        if isinstance(priority, bool) or not isinstance(priority, int) or not -PRIORITY_MAX < priority < PRIORITY_MAX:
            raise ValueError(
                f"priority={brief(priority)}: must be an int between -2**31 and 2**31, where the lowest comes first"
            )
        rest_ms = milliseconds(seconds_of(delay, "delay")) if delay else 0
        data = self._core.codec.encode(value)
        yield from adopting(waiter, self._prefix, True, seconds)
        put = Prepared(cmd.PutJob(self._prefix, data, int(priority), rest_ms), len(data) + 64)
        number = yield from waiter.write(put, seconds)
        assert isinstance(number, int)
        return number

    def _take(self, waiter: Waiter, block: bool, timeout: float | None) -> Steps[Held]:
        core = self._core
        wait, seconds = wait_arguments(block, timeout, core.timeout)
        if self._prefix not in core.node.machine.coordination.queues.series:
            within = core.timeout if seconds is None else min(seconds + 1.0, core.timeout)
            yield from adopting(waiter, self._prefix, True, within)
        held = yield from acquire(waiter, core, self._spec, seconds, wait)
        if held is None:
            raise nothing_taken(core.node, self._prefix, seconds)
        return held

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._prefix!r}>"


class Queue(BaseQueue[V]):
    """A queue of jobs for several processes of the cluster, with `put` and `get` as in `queue.Queue`.

    Each job is stored under an ordinary key: the prefix, followed by the job's number, padded with zeros to
    16 digits. Created by `ReplicatedDict.queue`.
    """

    def put(self, value: V, *, priority: int = 0, delay: float = 0.0, timeout: float | None = None) -> int:
        """Add a job. If workers are waiting, the one that has waited longest gets it.

        Args:
            value: The value that the worker gets.
            priority: Jobs with lower numbers are taken first, as in `queue.PriorityQueue`. Among jobs of equal
                priority, the oldest is taken first.
            delay: Seconds before the job can be taken.
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            The number of the job: 1 for the first one, 2 for the next.

        Raises:
            ValueError: `priority` or `delay` is invalid.
            ReplidictError: This prefix is already used by a stream.
            NotCommitted, OutcomeUnknown, EncodingError, ClosedError, StorageError: As for `ReplicatedDict.set`.

        Example:
            >>> jobs = d.queue("mails/")
            >>> jobs.put("newsletter"), jobs.put("new password", priority=-1), len(jobs)
            (1, 2, 2)
            >>> with jobs.get() as job:
            ...     print(job.value)
            new password
        """
        return self._core.run(self._put, value, priority, delay, timeout)

    def get(self, block: bool = True, timeout: float | None = None) -> Job[V]:
        """Take the next available job, or wait for one if there is none.

        Args:
            block: Whether to wait for a job. If False, the call still waits for the cluster's answer, up to the dict's
                timeout.
            timeout: Seconds to wait for a job, or None for no limit.

        Returns:
            A `Job`. Use it in a `with` block, or call `done` when the work is done.

        Raises:
            queue.Empty: No job became available in time.
            ValueError: `timeout` is negative.
            NotCommitted: No majority could be reached.
            DecodingError: This machine can't decode the value. The job was given back.
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> jobs = d.queue("mails/")
            >>> jobs.get(timeout=0.1)
            Traceback (most recent call last):
            _queue.Empty
        """
        return Job(self._core, self._core.run(self._take, block, timeout))


def wait_arguments(block: bool, timeout: float | None, answer: float) -> tuple[bool, float | None]:
    """Return whether to wait for a job if there is none, and how many seconds the call may take (None: no limit).

    `block` and `timeout` have the same meaning as in `queue.Queue.get`. A non-blocking call still waits up to `answer`
    seconds for the cluster's answer.
    """
    if type(block) is not bool:
        check_flag(block, "block")
    if not block:
        return False, answer
    if isinstance(timeout, int | float) and timeout < 0:
        raise ValueError("'timeout' must be a non-negative number")
    seconds = None if timeout is None else seconds_of(timeout, "timeout")
    return (False, answer) if seconds == 0 else (True, seconds)


def nothing_taken(node: LocalNode, prefix: str, seconds: float | None) -> Exception:
    """Return the error for a worker that got no job in time."""
    if node.status().leader is not None or not seconds:
        return Empty()
    return NotCommitted(
        f"no job of {prefix!r} was taken within {rounded(seconds)} s, since {why_unanswered(node, seconds)}"
    )
