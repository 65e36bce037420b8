"""`Leadership`: runs a function while this process holds a lock, so that only one process of the cluster runs it at a
time.
"""

import logging
import threading
from collections.abc import Callable
from enum import Enum
from typing import Any

from replidict.api.core import DictCore, Unpicklable
from replidict.api.locks import Held, acquire, is_held, lock_spec, release
from replidict.calls.arguments import check_has_run, check_iterates_nothing
from replidict.errors import ClosedError, ReplidictError
from replidict.local_copy.locks import LockSpec
from replidict.local_copy.waiting import CTRL_C_GRACE, LEADER_POLL, Steps, ThreadWaiter, Waiter, run, while_led
from replidict.options import Seconds
from replidict.runtime.cancellation import is_interrupted
from replidict.runtime.threads import Latch, in_node_thread

logger = logging.getLogger(__name__)

SHORTEST_PAUSE = 0.1
"""The first backoff after a leader's work function fails, in seconds. It doubles with each failure. The actual wait is
the backoff times a random factor between 1 and 2."""

LONGEST_PAUSE = 30.0
"""The longest backoff, in seconds."""


class WorkResult(Enum):
    """How one run of a leader's work function has ended."""

    FINISHED = "it returned while the lock was held, so the candidate stops"
    FAILED = "it raised an error while the lock was held, so the candidate retries after a backoff"
    LOST = "the lock was lost, so the candidate waits for it again"


def next_pause(last_pause: float, ran_for: float) -> float:
    """Return the backoff after a leader's work function fails, in seconds. `last_pause` is the previous backoff, or 0
    if there was none. `ran_for` is how long the function ran before it failed.

    If it ran for longer than `LONGEST_PAUSE`, the backoff is reset to `SHORTEST_PAUSE`.
    """
    return SHORTEST_PAUSE if ran_for > LONGEST_PAUSE else min(max(2 * last_pause, SHORTEST_PAUSE), LONGEST_PAUSE)


def failure_of(error: BaseException) -> Exception:
    """Return what `Leadership.error` holds after the work has raised this error."""
    if isinstance(error, Exception):
        return error
    failure = RuntimeError(f"the leader's work has raised {error!r}")
    failure.__cause__ = error
    return failure


def candidate_spec(core: DictCore[Any, Any], name: str, ttl: Seconds, info: str) -> LockSpec:
    """Validate the arguments of `run_as_leader`."""
    core.copy.check_running()
    return lock_spec(name, ttl, shared=False, info=info, prefix=core.keyspace.prefix)


class BaseLeadership(Unpicklable):
    """The base class of `Leadership` and of its asyncio counterpart."""

    _instead = "open the directory there with share=True, and call run_as_leader() there"

    def __init__(self, core: DictCore[Any, Any], spec: LockSpec) -> None:
        self._copy = core.copy
        self._spec = spec
        self._timeout = core.timeout
        self._core: DictCore[Any, Any] | None = core  # keeps the dict open until this candidate has stopped
        self._held: Held | None = None
        self._pause = 0.0  # the last backoff, or 0 if the last run of the work did not fail
        self.error: Exception | None = None
        """The most recent error, whether `work` raised it or it stopped this candidate. None if there was none."""

    @property
    def is_leader(self) -> bool:
        """Whether this candidate is the leader. This is False as soon as another process may have the lock."""
        return is_held(self._held)

    def _back_off(self, result: WorkResult, began: float) -> float:
        """Return how many seconds to wait before asking for the lock again. `began` is when the work has begun."""
        ran_for = self._copy.clock() - began
        self._pause = next_pause(self._pause, ran_for) if result is WorkResult.FAILED else 0.0
        return self._pause * self._copy.consensus.rng.uniform(1, 2)

    def _report_failed_request(self, error: ReplidictError, log: logging.Logger) -> None:
        """Store and log why the lock can't be requested, unless the whole dict is closed or has stopped."""
        if not isinstance(error, ClosedError) and self._copy.failure is None:
            self.error = error
            log.exception("run_as_leader(%r) has stopped, because the lock can't be requested", self._spec.name)


class Leadership(BaseLeadership):
    """A candidate for leadership. It waits for a lock, and runs `work(held)` in a thread while it holds the lock.

    - If the lock is lost, `held.lost` is set. `work` must then return, and the candidate waits for the lock again.
    - If `work` returns while the lock is held, the lock is released and the candidate stops.
    - If `work` raises an error, the error is logged and stored in `error`, and the lock is released. The candidate then
      retries: immediately if the lock was lost, otherwise with increasing backoff.
    - `sys.exit` in `work` stops the candidate, but not the program. That is logged and stored in `error`, too.

    Created by `ReplicatedDict.run_as_leader`.

    Attributes:
        error: The most recent error, whether `work` raised it or it stopped this candidate. None if there was none.

    Example:
        >>> candidate = d.run_as_leader("scheduler", lambda held: held.lost.wait())
        >>> candidate.stop()
        >>> candidate.is_leader
        False
    """

    def __init__(self, core: DictCore[Any, Any], spec: LockSpec, work: Callable[[Held], object]) -> None:
        super().__init__(core, spec)
        self._work = work
        self._waiter = ThreadWaiter(core.copy)
        self._stopping = Latch()
        self._ended = Latch()
        self._is_interrupted = False  # whether `stop` was called after Ctrl-C
        self._thread = threading.Thread(target=self._run, name=f"candidate {spec.name}", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop this candidate: set `held.lost`, wait for `work` to return, and release the lock.

        If `work` is still running after the dict's timeout, the `held.on_lost` callbacks are called and the lock is
        released anyway. After Ctrl-C, that also happens once the cluster has had no leader for a second. Otherwise, a
        write in `work` that waits for a majority delays this call. Thread-safe and idempotent.
        """
        self._is_interrupted = is_interrupted()
        self._stopping.set()
        self._waiter.end()
        held = self._held
        if held is not None:
            self._copy.locks.end_work(held._request)
        if threading.get_ident() == self._thread.ident or in_node_thread():
            return
        if not self._thread.is_alive():
            return  # the thread has ended, or this is a forked child, which has only the thread that called `fork`
        if not self._await_end() and held is not None:
            self._copy.locks.abandon_work(held._request)

    def _await_end(self) -> bool:
        """Wait for the thread, and return whether it has ended. After Ctrl-C, stop waiting once the cluster has had no
        leader for `CTRL_C_GRACE`, because `work` may be blocked on a write."""
        if not self._is_interrupted:
            return self._ended.wait(self._timeout)
        copy = self._copy
        began = copy.clock()
        while not self._ended.wait(LEADER_POLL):
            if copy.clock() >= began + self._timeout or copy.lacks_leader_for(CTRL_C_GRACE, since=began):
                return False
        return True

    def _run(self) -> None:
        try:
            self._campaign()
        finally:
            self._core = None  # before setting `_ended`, so that the dict is no longer kept open when `stop` returns
            self._ended.set()

    def _campaign(self) -> None:
        """Acquire the lock and run the work, repeatedly, until the work finishes or this candidate is stopped."""
        while not self._stopping.is_set:
            held = self._acquire()
            if held is None:
                return
            began = self._copy.clock()
            result = self._lead(held)
            if result is WorkResult.FINISHED:
                return
            self._stopping.wait(self._back_off(result, began))

    def _acquire(self) -> Held | None:
        """Wait for the lock. Returns None if `stop` has ended the wait, or if the lock can't be requested."""
        try:
            return self._waiter.run(acquire(self._waiter, self._core, self._spec, seconds=None))
        except ReplidictError as error:
            self._report_failed_request(error, logger)
            return None

    def _lead(self, held: Held) -> WorkResult:
        """Run `work` once, and release the lock."""
        self._held = held
        outcome = WorkResult.FINISHED
        try:
            if not self._stopping.is_set:
                result = self._work(held)
                check_has_run(result, "run_as_leader", "use `d.aio.run_as_leader(...)`")
                check_iterates_nothing(result, "run_as_leader")
        except SystemExit as error:
            self._note_exit(error)
        except BaseException as error:  # such as the `CancelledError` of `asyncio.run`
            self.error = failure_of(error)
            outcome = WorkResult.FAILED
            logger.exception("the function of run_as_leader(%r) failed", self._spec.name)
        finally:
            self._held = None
            if held.lost.is_set():
                outcome = WorkResult.LOST
            try:
                run(self._copy, self._release, held)
            except ReplidictError:
                outcome = WorkResult.LOST
        return outcome

    def _release(self, waiter: Waiter, held: Held) -> Steps[None]:
        steps = release(waiter, held, self._timeout)
        return while_led(self._copy, steps) if self._is_interrupted else steps

    def _note_exit(self, error: SystemExit) -> None:
        """Stop this candidate, because its work has called `sys.exit`."""
        if not self._stopping.is_set:
            self._stopping.set()
            self.error = failure_of(error)
            logger.error(
                "run_as_leader(%r) has stopped, because its function called sys.exit(%r). That ends "
                "only its thread, not the program. Return to stop leading, or raise an error to be run again",
                self._spec.name, error.code,
            )  # fmt: skip

    def __repr__(self) -> str:
        state = "leader" if self.is_leader else "stopped" if self._ended.is_set else "candidate"
        return f"<{type(self).__name__} {self._spec.name!r}, {state}>"
