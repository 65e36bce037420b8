"""`Job`, which a worker takes from a queue, and the ways in which an attempt at it ends."""

import sys
import threading
from contextlib import suppress
from math import inf
from typing import Any, Self

from replidict.api.bodies import OUTSIDE_THE_BODY, refuse_in_body
from replidict.api.core import DictCore, Unpicklable
from replidict.api.locks import Held, release, withdraw
from replidict.api.transaction import Transaction, state_of
from replidict.api.transaction_state import TransactionState
from replidict.api.workers import BeforeDone
from replidict.calls.arguments import seconds_of
from replidict.calls.job_errors import error_text
from replidict.errors import (
    DecodingError,
    DictFull,
    LeaseLost,
    LockLost,
    NotCommitted,
    OutcomeUnknown,
    RefusedForLease,
    ReplidictError,
)
from replidict.fsm import commands as cmd
from replidict.fsm.queues import ERROR_MAX
from replidict.fsm.queues import GIVEN_BACK as NO_REASON
from replidict.local_copy.calls import Prepared
from replidict.local_copy.jobs import (
    DONE,
    FAILED,
    FINISHED,
    GIVEN_BACK,
    LOST,
    RUNNING,
    Attempt,
    Ending,
    JobRequest,
)
from replidict.local_copy.leases import milliseconds
from replidict.local_copy.waiting import Pending, Steps, Waiter
from replidict.options import Seconds, as_seconds
from replidict.runtime.logging_thread import Logger
from replidict.signals import from_signal
from replidict.text import brief

logger = Logger(__name__)

ENDING_WORDS = {
    FINISHED: "finished",
    GIVEN_BACK: "given back",
    FAILED: "marked as failed",
    LOST: "lost to another worker",
}

NOT_COMMITTED = "the transaction that was to finish the job did not commit"


def delay_ms_of(delay: Seconds) -> int:
    """Return the delay of a job in milliseconds. Raises `ValueError` if it is invalid."""
    seconds = as_seconds(delay)
    is_due = not seconds or (isinstance(seconds, int | float) and seconds < 0)
    return 0 if is_due else milliseconds(seconds_of(delay, "delay"))


class BaseJob[V = Any](Unpicklable):
    """The base class of `Job` and of its asyncio counterpart."""

    _instead = "take a job there, with share=True, from a queue of the same prefix"

    def __init__(self, core: DictCore[Any, V], held: Held, before_done: BeforeDone) -> None:
        """Raises `DecodingError` if this machine can't decode the value. The job is then given back."""
        self._core = core
        self._held = held
        request = held._request
        assert isinstance(request, JobRequest)
        self._request = request
        self._job = request.begin()
        self._before_done = before_done
        self._transaction: TransactionState | None = None
        """The transaction last passed to `done`, which removes the job when it commits."""
        self._commit_error = NOT_COMMITTED
        """The job's error if that transaction has failed."""
        self._unrelated_error = sys.exception()
        """The exception that the program was already handling when it took the job."""
        self._given_back_without_error = False
        """Whether `give_back` was called without an error to record. If the `with` block raises one later, that is
        recorded."""
        try:
            self._value: V = self._decode()
        except BaseException as error:
            if isinstance(error, Exception):
                request.pass_on(core.copy.locks)
            self._note_failure(error)
            withdraw(held)
            raise

    def _decode(self) -> Any:
        """Decode the job's value. A `DecodingError` is reworded to say what happens to the job."""
        try:
            return self._core.codec.decode(self._job.key, self._job.item.value)
        except DecodingError as error:
            error.args = (
                f"{error._problem or error}. Job {self.number} was given back, and this counts as an attempt unless a "
                "worker that hasn't tried it is waiting. Take it with a worker that can decode it, or remove it with "
                f"cancel({self.number})",
            )
            raise

    @property
    def number(self) -> int:
        """The number that `put` returned. It is the same in each attempt, so it can serve as an idempotency key.

        One counter serves all queues, so a queue's numbers rise, but have gaps. No number is given twice, not even
        after `destroy`. After a restore or a recovery, the counter skips ahead to a number of 15 digits.

        Numbers that the counter hasn't given are an exception. An imported job keeps its number, which another job may
        have had, or may get if a release before 2.0 exported it or destroyed its queue. After you have stored a job
        under a 15-digit number of your own, two restores can give the same numbers.
        """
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
        """An event that is set once the job was cancelled or ran out of time, or another worker may have it."""
        return self._held.lost

    @property
    def _has_job(self) -> bool:
        """Whether this process still has the job, as far as it knows."""
        if self._request.attempt is not RUNNING or self._request.over:
            return False
        # Once a write that ends the job has been sent, only the copy knows whether it was applied.
        return not self._request.finishing or self._core.copy.has_job(self._request.number)

    def _finish_with(self, t: Transaction[Any, Any]) -> None:
        """Make the transaction `t` remove this job when it commits."""
        state = state_of(t, self._core.copy, "done(t)")
        self._check_not_lost(RefusedForLease)
        self._before_done()
        finish = self._request.ending(DONE)
        assert isinstance(finish, cmd.FinishJob)
        state.jobs.append(finish)
        self._transaction = state
        self._request.note_sent(FINISHED)
        state.afterwards.append(self._note_outcome)

    def _note_outcome(self) -> None:
        """Called when the transaction that was passed to `done` ends. If it failed, remember why."""
        if (error := self._current_error()) is not None:
            self._commit_error = f"{NOT_COMMITTED}: {error_text(error, self._unrelated_error)}"

    def _current_error(self) -> BaseException | None:
        """Return the exception that the caller is handling, if it was raised after the job was taken."""
        error = sys.exception()
        return None if error is self._unrelated_error else error

    @property
    def _is_last_attempt(self) -> bool:
        return 0 < self._request.spec.max_attempts <= self.attempts

    def _note_failure(self, reason: str | BaseException) -> None:
        """Record why this attempt failed, and the delay from `backoff`. Both are sent when the job is given back."""
        spec = self._request.spec
        text = error_text(reason, self._unrelated_error)
        self._request.plan(Ending(GIVEN_BACK, text))  # with the default delay, in case `backoff` fails
        if spec.backoff is None or self._is_last_attempt:
            return
        try:
            delay_ms = delay_ms_of(seconds_of(spec.backoff(self.attempts), f"backoff({self.attempts})"))
            self._request.plan(Ending(GIVEN_BACK, text, delay_ms))
        except BaseException as error:
            if not isinstance(error, Exception) or from_signal(error):  # the program is being interrupted
                withdraw(self._held)
                raise
            logger.exception("backoff= has failed for job %d of %r, so the default is used", self.number, spec.name)

    def _give_back_after_error(self, waiter: Waiter, error: BaseException) -> Steps[None]:
        """Give the job back after its `with` block has raised an error.

        This waits for the cluster, so that the caller's next read shows the job's new state. It doesn't wait if the
        caller is being interrupted, or if the error shows that a write has just timed out.
        """
        try:
            has_timed_out = isinstance(error, NotCommitted | OutcomeUnknown) and not isinstance(error, DictFull)
            if self._has_job and isinstance(error, Exception) and not has_timed_out:
                self._note_failure(error)
                self._request.note_ended(GIVEN_BACK)
                with suppress(ReplidictError):  # the block's own error is the one to raise
                    yield from release(waiter, self._held, self._core.timeout)
            elif self._given_back_without_error and isinstance(error, Exception):
                yield from self._record_late_error(waiter, error, wait=not has_timed_out)
        finally:
            self._leave_block(error)

    def _record_late_error(self, waiter: Waiter, error: Exception, wait: bool) -> Steps[None]:
        """Record an error that the `with` block has raised after `give_back`."""
        copy = self._core.copy
        text = error_text(error, self._unrelated_error)
        applied = Pending(waiter)
        operation = cmd.SetJobError(self._request.name, self.number, self.attempts, text)
        copy.leases.submit_until_applied(operation, applied.finish)
        if wait:
            with suppress(ReplidictError):
                yield from applied.wait(self._core.timeout)

    def _leave_block(self, error: BaseException | None) -> bool:
        """Called at the end of the `with` block. If the block has raised an `error`, the job is given back. Returns
        whether the caller must now remove the job.

        If `done(t)` was called, the caller must not remove the job. That transaction decides the outcome:

        - If it has committed, it has already removed the job.
        - If it has failed, this method gives the job back.
        - If it is still open, this method is called again when it has committed or failed.
        """
        transaction = self._transaction
        if error is not None:
            self._give_back_without_waiting(error)
        elif transaction is None:
            if self._request.sent not in (GIVEN_BACK, FAILED):
                return self._request.attempt is RUNNING
            # `give_back` or `fail` was called, so never remove the job, whatever the outcome of that call.
            self._give_back_without_waiting(reason=None)
        elif not transaction.over:
            transaction.afterwards.insert(0, lambda: self._leave_block(None))  # runs last
        elif self._has_job:  # the transaction has failed
            self._give_back_without_waiting(self._commit_error)
        return False

    def _fail_after_block(self, failure: BaseException) -> None:
        """Give the job back, because it could not be removed at the end of its `with` block. The block may have
        written, so a `NotCommitted`, which says that a retry is safe, is replaced with another error."""
        self._leave_block(failure)
        if isinstance(failure, NotCommitted) and not from_signal(failure):
            kind = OutcomeUnknown if type(failure) is NotCommitted else LeaseLost  # subclasses: the dict has stopped
            raise kind(
                f"the block of job {self.number} has run, but the job was not removed, so it may run again: {failure}"
            ) from failure

    def _give_back_without_waiting(self, reason: str | BaseException | None) -> None:
        """Give the job back without waiting. `reason`, if any, becomes the job's error."""
        if self._has_job:
            self._request.note_ended(GIVEN_BACK)
            if reason is not None:
                self._note_failure(reason)
        withdraw(self._held)

    def _check_not_lost(self, kind: type[LeaseLost] = LeaseLost) -> None:
        """Raise this kind of error if the job was lost."""
        try:
            self._core.copy.locks.check(self._request)
        except LockLost as error:
            raise kind(f"job {self.number} no longer belongs to this worker: {error}") from None

    def _wait_lost(self, waiter: Waiter, timeout: Seconds | None) -> Steps[bool]:
        seconds = inf if timeout is None else seconds_of(timeout, "timeout")
        lost = Pending(waiter)
        try:
            self._core.copy.locks.call_when_lost(self._request, lost.finish)
            return self.lost.is_set() or (yield from lost.wait(seconds))
        finally:
            with suppress(ValueError):  # the callback was removed when it was called
                self._request.on_lost.remove(lost.finish)

    def _finish(self, waiter: Waiter) -> Steps[None]:
        return self._end(waiter, DONE, self._before_done())

    def _give_back(self, waiter: Waiter, delay: Seconds, count: bool, error: BaseException | None) -> Steps[None]:
        """Give the job back, and wait for that. `count` says whether the attempt counts. `error` is the exception that
        the caller is handling, if any, and is recorded as the job's error."""
        delay_ms = delay_ms_of(delay)
        had_job = self._has_job
        error_message = NO_REASON if count and self._is_last_attempt else None
        if error is not None and (count or isinstance(error, Exception)):  # a shutdown is not the job's error
            error_message = error_text(error, self._unrelated_error)
        yield from self._end(waiter, Ending(GIVEN_BACK, error_message, delay_ms, bool(count)))
        if had_job:
            self._given_back_without_error = bool(count) and error is None

    def _fail(self, waiter: Waiter, reason: str | BaseException) -> Steps[None]:
        if not isinstance(reason, str | BaseException):
            raise TypeError(f"reason={brief(reason)}: must be a str or an exception")
        return self._end(waiter, Ending(FAILED, error_text(reason, self._unrelated_error), rest_ms=0))

    def _end(self, waiter: Waiter, ending: Ending, seconds: float | None = None) -> Steps[None]:
        """End the job, unless that has already been done.

        Raises `LeaseLost` if the job was lost, or has been ended in another way.
        """
        copy = self._core.copy
        request = self._request
        final_state = ending.state
        is_held_or_lost = request.attempt is RUNNING and (self._has_job or self.lost.is_set())
        if not is_held_or_lost:  # this worker has already ended it
            self._check_ended(final_state)
            return
        instead = "Write `job.done(t)`, without await" if ending is DONE else OUTSIDE_THE_BODY
        refuse_in_body(copy, "ending a job", instead)
        self._check_not_lost()  # raises if it was lost
        earlier_ending = request.sent  # how an earlier call tried to end the job, if one did
        operation = request.ending(ending)
        size = 64 if ending.error is None else ERROR_MAX  # an estimate of the command's bytes
        request.note_sent(final_state)
        try:
            result = yield from waiter.write(Prepared(operation, size), seconds or self._core.timeout)
        except LeaseLost:
            result = None
        except NotCommitted:
            request.note_not_committed(earlier_ending)
            raise
        if isinstance(result, bool):  # the write was applied, so this worker still had the job
            request.note_ended(final_state)
        elif earlier_ending and copy.is_lease_open(request.lease.id) and not self._why_taken_away:
            request.note_ended(earlier_ending)  # an earlier command with an unknown outcome was applied after all
        else:
            request.note_ended(LOST)
        copy.locks.forget(request)
        self._check_ended(final_state)

    @property
    def _why_taken_away(self) -> str | None:
        """Why the cluster has taken the job from this worker although its lease was open, or None if it has not."""
        return self._core.copy.why_taken_away(self._request.number)

    def _check_ended(self, expected_state: Attempt) -> None:
        """Raise `LeaseLost` unless the attempt has ended in the way that the caller asked for."""
        state = self._request.attempt
        if state in (RUNNING, LOST) and (why := self._why_taken_away):
            raise LeaseLost(f"job {self.number} no longer belongs to this worker: {why}") from None
        # If no end is known yet, assume the one that this worker has sent, or else that the job was lost.
        actual_state = (self._request.sent or LOST) if state is RUNNING else state
        if actual_state != expected_state:
            loss = self._core.copy.leases.recent_loss() if actual_state == LOST else ""
            actual = ENDING_WORDS[actual_state]
            expected = ENDING_WORDS[expected_state]
            raise LeaseLost(f"job {self.number} was {actual} before, and can't be {expected} now{loss}") from None

    def __repr__(self) -> str:
        state = ", lost" if self.lost.is_set() else "" if self._has_job else ", over"
        return f"<{type(self).__name__} {self.number} of {self._held.name!r}, attempt {self.attempts}{state}>"


class Job[V = Any](BaseJob[V]):
    """A job that this process has taken from a queue with `Queue.get`.

    At the end of its `with` block, the job is removed. If the block raises an error, or the process dies, the job is
    given back and can be taken again. Unless the queue has a `backoff`, the first retry is immediate, and later ones
    wait for 1, 2, 4, ... up to 60 seconds. After the queue's `max_attempts`, the job has failed.
    While the job is in progress, the node's own thread renews the worker's lease.

    If the job can't be removed, the end of the block raises `LeaseLost` or, in an outage, `OutcomeUnknown`. Neither is
    a `NotCommitted`, because the block has run.

    An attempt also counts if the job outlasts its `time_limit`, the dict is closed, or this object is
    garbage-collected. The default backoff applies then, as it does when the process dies.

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

        A worker takes its next job during this call, so it chooses that job before the transaction adds new ones.

        Args:
            t: A transaction from `ReplicatedDict.transaction` or `transact`, or None to remove the job now.

        Raises:
            LeaseLost: The job was cancelled, ran out of time or was lost, and another worker may have it. With a
                transaction, this can also be raised at the end of the transaction. In that case, nothing is written.
            RuntimeError: The call is in the body of a transaction, but has no `t`.
            NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `ReplicatedDict.set`. After `NotCommitted`,
                this worker still has the job. After `OutcomeUnknown`, it is safe to retry the call.

        Example:
            >>> jobs = d.queue("thumbnails/")
            >>> jobs.put("cat.jpg")
            1
            >>> def store(t, job):
            ...     t["small/" + job.value] = "..."
            ...     job.done(t)
            >>> with jobs.get() as job:
            ...     d.transact(store, job)
            >>> list(d)
            ['small/cat.jpg']
        """
        if t is None:
            self._core.run(self._finish)
        else:
            self._finish_with(t)

    def give_back(self, delay: Seconds = 0.0, count: bool = True) -> None:
        """Give the job back, so that any worker can take it.

        If you call this while handling an exception, or the job's `with` block raises one afterwards, that exception
        becomes the job's `error`.

        Args:
            delay: Seconds before the job can be taken again.
            count: Whether this attempt counts. If it does, and it was the last one, the job has failed. Pass False for
                a graceful shutdown.

        Raises:
            ValueError: `delay` is not a number of seconds.
            RuntimeError: The call is in the body of a transaction.
            LeaseLost, NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `done`.
        """
        self._core.run(self._give_back, delay, count, self._current_error())

    def fail(self, reason: str | BaseException) -> None:
        """Mark the job as failed, without further attempts. It stays in the queue until it is retried or cancelled.

        Args:
            reason: The text that becomes the job's `error`, or an exception. It is cut off after 2,000 characters.

        Raises:
            RuntimeError: The call is in the body of a transaction.
            LeaseLost, NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `done`.

        Example:
            >>> jobs = d.queue("mails/")
            >>> jobs.put("nobody@")
            1
            >>> with jobs.get() as job:
            ...     job.fail("not an address")
            >>> jobs.scan("failed")[0].error
            'not an address'
        """
        self._core.run(self._fail, reason)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None:
            self._core.run(self._give_back_after_error, error)
        elif self._leave_block(error=None):  # True unless the job has been ended, or is left to a transaction
            try:
                self.done()
            except BaseException as failure:
                self._fail_after_block(failure)
                raise
