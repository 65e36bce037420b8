"""`JobRequest`: a request for a job, and the state of the attempt that follows. `LockRequests` sends it.

A request that was made during an outage may be granted after its lease has run out. The program never gets such a job.
The job is given back before the lease is ended, so that no attempt is counted.
"""

from collections.abc import Callable, Hashable
from enum import Enum, auto
from typing import NamedTuple, override

from replidict.fsm import commands as cmd
from replidict.fsm.queues import UNSEEN
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy.leases import HeldLeases
from replidict.local_copy.locks import ASKED, HELD, LockRequest, LockRequests
from replidict.messages.effects import GivenJob, Standing
from replidict.options import Seconds

DROPPED = "the worker's Job object was garbage-collected before done() was called"
"""The error that is stored with a job whose `Job` object was garbage-collected."""

WORKERS_KEPT = 1000
"""How many worker ids a process remembers. A worker whose id was forgotten may once more get a job that it can't
decode."""


class JobSpec(NamedTuple):
    """What a request for a job asks for. `name` is the prefix of the queue, and `ttl` is in seconds. For the limits,
    see `commands.StartJob`."""

    name: str
    ttl: float
    max_attempts: int = 0
    limit_ms: int = 0
    backoff: Callable[[int], Seconds] | None = None
    decoder: Hashable = None
    """What decodes the jobs. Requests of one process with the same name and decoder count as one worker."""

    def new_request(self, number: int, woken: Callable[[], object]) -> JobRequest:
        """Create a request without sending it."""
        return JobRequest(self, number, woken)

    def operation(self, request: int, lease: int, wait: bool, locks: LockRequests) -> tuple[cmd.Operation, int]:
        """Return the operation that makes the request, and its approximate size in bytes."""
        if worker_id := locks.workers.get((self.name, self.decoder)):  # it has failed to decode a job
            as_worker = cmd.TakeJobAs(self.name, request, lease, wait, self.max_attempts, self.limit_ms, worker_id)
            return as_worker, 56 + len(self.name)
        if self.max_attempts or self.limit_ms:
            with_limits = cmd.TakeLimitedJob(self.name, request, lease, wait, self.max_attempts, self.limit_ms)
            return with_limits, 48 + len(self.name)
        return cmd.TakeJob(self.name, request, lease, wait), 32 + len(self.name)


class Attempt(Enum):
    """The states of an attempt at a job."""

    NOT_BEGUN = auto()
    RUNNING = auto()
    FINISHED = auto()
    GIVEN_BACK = auto()
    FAILED = auto()
    LOST = auto()


NOT_BEGUN = Attempt.NOT_BEGUN
RUNNING = Attempt.RUNNING
FINISHED = Attempt.FINISHED
GIVEN_BACK = Attempt.GIVEN_BACK
FAILED = Attempt.FAILED
LOST = Attempt.LOST


class Ending(NamedTuple):
    """How an attempt is to end."""

    state: Attempt = GIVEN_BACK
    error: str | None = None
    """Why the attempt did not succeed, if that is to be stored with the job."""
    rest_ms: int | None = None
    """How long the job waits before its next attempt, or None for the default backoff."""
    counts: bool = True
    """Whether the attempt counts towards `max_attempts`."""


DONE = Ending(FINISHED)
RETRY = Ending()

UNTRIED = Ending(rest_ms=UNSEEN)
"""Gives a job back as if it had never been taken."""


class JobRequest(LockRequest):
    """One request for a job from a queue. Only its own methods change the state of the attempt."""

    what = "job of the queue"
    taken = "it was cancelled, ran out of time, or its key was changed"
    job: GivenJob | None = None
    """The job, once the request is granted."""
    attempt = NOT_BEGUN
    """The state of the attempt. It stays `RUNNING` until its end is known."""
    sent: Attempt | None = None
    """The state that a write with an unknown outcome would lead to."""
    _planned_ending = UNTRIED  # how the attempt ends if the request is withdrawn
    _passing_worker = 0  # the id of the worker, if it can't decode the job
    _started = False  # whether `StartJob` has been submitted

    def __init__(self, spec: JobSpec, number: int, woken: Callable[[], object]) -> None:
        super().__init__(spec.name, number, woken)
        self.lock_name = None
        self.spec = spec

    def begin(self) -> GivenJob:
        """Return the job for the program. From now on, the attempt counts."""
        assert self.job is not None
        self._planned_ending = RETRY
        self.attempt = RUNNING
        return self.job

    def plan(self, ending: Ending) -> None:
        """Set how the attempt ends when the request is withdrawn or released."""
        self._planned_ending = ending

    def pass_on(self, locks: LockRequests) -> None:
        """Mark the job as one that this worker can't decode, so that another worker gets it once it is given back.
        Later requests of this worker carry its id, so that the job doesn't return to it."""
        if len(locks.workers) >= WORKERS_KEPT:
            locks.workers.clear()
        self._passing_worker = locks.workers.setdefault((self.name, self.spec.decoder), self.number)

    def note_sent(self, state: Attempt) -> None:
        """Note that a write is about to end the attempt. `FINISHED` never replaces another state, so that `done` never
        falsely reports success."""
        if self.sent in (None, FINISHED):
            self.sent = state
        self.finishing = True

    def note_not_committed(self, sent_before: Attempt | None) -> None:
        """Undo `note_sent`, because the write was not applied."""
        self.sent = sent_before
        self.finishing = sent_before is not None

    def note_ended(self, state: Attempt) -> None:
        """Note how the attempt has ended."""
        self.attempt = state

    @override
    def ending(self, how: Ending | None = None) -> cmd.Operation:
        """Return the operation that ends the attempt as `how` says or, by default, as `plan` has set it."""
        state, error, rest_ms, counts_as_attempt = how or self._planned_ending
        if state is FINISHED:
            assert self.job is not None
            return cmd.FinishJob(self.job.item.key, self.number)
        if error is None and counts_as_attempt:
            return cmd.GiveBackJob(self.number, rest_ms)
        if error is not None and self._passing_worker:  # this worker can't decode the job, so another must get it
            return cmd.PassJob(self.number, rest_ms, error, self._passing_worker)
        return cmd.EndAttempt(self.number, rest_ms, error, counts_as_attempt, fail=state is FAILED)

    @override
    def may_have_job(self, machine: StateMachine) -> bool:
        if self.answer is not ASKED:
            return self.answer is HELD or self._started
        queues = machine.coordination.queues
        is_queue_empty = self.name in queues.series and not queues.count(self.name)  # a partial copy knows no queue
        was_sent = hasattr(self, "write") and self.write.sent  # there is no write until `ask` has made one
        return was_sent and not is_queue_empty

    @override
    def learn(self, standing: Standing, leases: HeldLeases) -> None:
        """Note the job that the cluster has granted or taken away. If a job is only reserved so far, start it, once."""
        if standing.taken_away is not None:
            self.taken = standing.taken_away
            self.finishing = False  # it is a loss, even if the program was just finishing the job
        self.job = self.job or standing.job
        if standing.reserved and not self._started:
            self._started = True
            leases.submit_until_applied(cmd.StartJob(self.number, self.spec.max_attempts, self.spec.limit_ms))

    @override
    def on_answer(self, leases: HeldLeases) -> None:
        leases.expire_if_overdue(self.lease)

    @override
    def on_loss(self, leases: HeldLeases) -> None:
        if self.attempt is NOT_BEGUN and self.state in (ASKED, HELD):
            leases.submit_until_applied(self.ending())

    @override
    def on_drop(self) -> None:
        if self.attempt is not NOT_BEGUN:
            self.plan(self._planned_ending._replace(error=DROPPED))
