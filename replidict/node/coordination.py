"""The leases and lock requests of this process."""

from __future__ import annotations

import os
import socket
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from enum import Enum
from math import ceil
from types import MethodType
from typing import Any, NamedTuple, TypeAlias

import msgspec
from typing_extensions import override

from replidict.errors import (
    ClosedError,
    EncodingError,
    LeaseLost,
    LockLost,
    NotCommitted,
    OutcomeUnknown,
    ReplidictError,
)
from replidict.logging_thread import Logger
from replidict.machine import commands as cmd
from replidict.machine.gil import pause
from replidict.machine.outcomes import Item
from replidict.machine.queues import UNSEEN, key_of
from replidict.machine.state_machine import StateMachine
from replidict.node.proposals import Consensus, Proposals, Write, result_of
from replidict.node.reads import PAUSES
from replidict.options import CLOCK_DRIFT
from replidict.status import LockInfo
from replidict.threads import Latch, SetOnce, end_daemons_quietly, in_node_thread, start_program_thread

# -- lease renewal ----------------------------------------------------------------------------------------------------
#
# Requests and renews the leases of one process, and detects promptly when a lease is lost.
#
# Rules:
#
# 1. When a third of the shortest ttl has passed, a single command renews all leases that are in use.
# 2. This process counts the ttl of a lease from the moment when it *sent* the last acknowledged renewal, and uses the
#    lease for only nine tenths of the ttl. The cluster starts counting a little later, when the leader receives the
#    renewal, but its clock may run a tenth faster than this machine's.
# 3. A lease is lost when these nine tenths have passed, whether or not the cluster can be reached. It is also lost when
#    an applied log entry ends it, or when the node stops. A lost lease stays lost, and is revoked if possible. The
#    node's thread marks leases as lost. A second thread does the same in case the disk stalls (`end_overdue`).
# 4. A revocation is retried until it is applied. Nothing has to wait for it, because the lease expires anyway.
# 5. No `threading.Lock` protects the leases, because a signal handler or a finalizer may interrupt the code that holds
#    it, and would then wait for it forever. Instead, a lease ends when it is popped from the dict `_held`, which only
#    one caller can do. That caller marks the lease as lost and then calls the users' callbacks. A new user registers
#    its callback and then checks whether the lease is lost. So every user is notified.


RENEW_AFTER = 1 / 3
"""The fraction of its ttl after which a lease is renewed."""

REPEATED = (OutcomeUnknown, EncodingError)
"""Releasing a lock or lease is retried after these errors. `EncodingError` means that the batch was too large."""

REUSE_BEFORE = 0.5
"""An idle lease can be reused until this fraction of its ttl has passed since the last renewal."""


def _nothing(*_: object) -> None:
    pass


Users: TypeAlias = dict[int, Callable[[str], object]]
"""The users of a lease, such as lock requests. Maps the number of each user to its callback. If the lease is lost, each
callback is called once with the reason, in the thread that notices the loss."""


class HeldLease:
    """A lease that this process holds or has requested. `granted` is set once the cluster has granted it."""

    def __init__(self, lease: int, ttl: float, users: Users) -> None:
        self.id, self.ttl, self.users = lease, ttl, users
        self.count_from(float("-inf"))
        self.granted = False
        self.lost = SetOnce()
        self.why = ""
        """Why the lease was lost, or an empty str. This is set right before `lost`."""

    def count_from(self, sent: float) -> None:
        """Count the ttl from the time `sent`, at which the last acknowledged renewal was sent. All of these times are
        on this machine's clock."""
        self.counts_from = sent
        self.until = sent + self.ttl * (1 - CLOCK_DRIFT)
        """When the lease is considered lost (rule 2)."""
        self.renewal = sent + self.ttl * RENEW_AFTER
        """When the lease should be renewed. Only a lease with users is renewed."""


class HeldLeases:
    """All leases of one process. Any thread may call the methods in the section "any thread". Only the node's thread
    may call the others."""

    def __init__(self, engine: Consensus, machine: StateMachine, proposals: Proposals) -> None:
        self._engine, self._machine, self._proposals = engine, machine, proposals
        self._held: dict[int, HeldLease] = {}
        self._shared: dict[float, HeldLease] = {}  # the leases for locks, by ttl
        self._closing = False
        self._renewing = False
        self.due = float("inf")
        """The time at which `step` must be called next. If `changed` is set, it must be called at once."""
        self.changed = False
        """Set when a lease gains a user and now needs renewing before `due`. Any thread may set it."""

    # -- any thread ---------------------------------------------------------------------------------------------------

    @property
    def held(self) -> tuple[int, ...]:
        """The ids of the leases that this process holds or has requested."""
        return (*self._held,)  # atomic even without the GIL, unlike `tuple(...)`

    def ask(
        self, ttl: float, done: Callable[[], object] = _nothing, users: Users | None = None
    ) -> tuple[HeldLease, Write]:
        """Request a lease of `ttl` seconds. `users` defaults to one user with a no-op callback. `done` is called when
        the request has been answered.

        If the node has stopped, raises the error that stopped it.
        """
        lease = HeldLease(self._engine.rng.getrandbits(62), ttl, users or {0: _nothing})
        sent = self._engine.clock()

        def answered() -> None:
            if write.error is None and write.result is True:
                self.acknowledged(lease, sent)
            elif isinstance(write.error, NotCommitted):
                lease.users.clear()  # don't notify the users: a lock request reports this error itself
                self._forget(lease, str(write.error))
            else:
                self.revoke(lease, "it could not be granted")
            done()

        write = Write(cmd.OpenLease(lease.id, milliseconds(ttl)), 32, answered)
        self._held[lease.id] = lease
        try:
            if self._closing:  # check after registering: `end_all` sets this before it looks for leases
                raise ClosedError("this ReplicatedDict is being closed: it can't take any more leases or locks")
            self._proposals.submit(write)
        except BaseException:
            self._held.pop(lease.id, None)
            raise
        return lease, write

    def for_lock(self, ttl: float, number: int, tell: Callable[[str], object]) -> HeldLease:
        """Return a lease for the lock request with this number. All locks with the same ttl share a lease. Call
        `drop_user` when the lock is released.

        If the lease is lost before the lock is released, `tell` is called once with the reason, perhaps even during
        this call. The lease may not have been granted yet when this method returns, but the request for it is queued
        ahead of all later writes.
        """
        lease = self._shared.get(ttl)
        if lease is not None and (lease.users or self._engine.clock() < lease.counts_from + REUSE_BEFORE * ttl):
            lease.users[number] = tell
            if not lease.why or lease.users.pop(number, None) is None:
                if self.due > lease.renewal:  # check after adding the user: `step` resets `due`, then reads users
                    self.changed = True
                return lease
        lease, _ = self.ask(ttl, users={number: tell})
        self._shared[ttl] = lease
        return lease

    def drop_user(self, lease: HeldLease | None, number: int) -> None:
        """Remove a lock from the users of this lease, or of every shared lease if `lease` is None. A lease without
        users is not renewed, and expires."""
        for each in list(self._shared.values()) if lease is None else [lease]:
            each.users.pop(number, None)

    def revoke(self, lease: HeldLease, why: str, done: Callable[[], object] = _nothing) -> None:
        """End a lease that this process holds or has requested. `done` is called when the lease has ended."""
        if self._forget(lease, why):
            self.submit_until_applied(cmd.EndLeases([lease.id]), done)
        else:
            done()

    def _forget(self, lease: HeldLease, why: str) -> bool:
        """Mark a lease as lost, and notify its users. Returns False if it was already marked."""
        if self._held.pop(lease.id, None) is None:
            return False
        lease.why = why
        lease.lost.set()
        while True:
            try:
                _, tell = lease.users.popitem()
            except KeyError:
                return True
            tell(why)

    def check(self, lease: HeldLease) -> None:
        """Raise `LeaseLost` if the lease may have ended."""
        if lease.why:
            raise LeaseLost(f"this lease of {lease.ttl:g} s is lost: {lease.why}")
        if self._engine.clock() >= lease.until:
            raise LeaseLost(f"this lease of {lease.ttl:g} s is lost: {_NOT_RENEWED}")

    def remaining(self, lease: HeldLease) -> float:
        """Return how many seconds remain until the lease is lost, if it is not renewed again."""
        return 0.0 if lease.lost.is_set() else max(lease.until - self._engine.clock(), 0.0)

    def end_overdue(self) -> None:
        """Revoke the leases that were not renewed in time."""
        for lease in list(self._held.values()):
            if lease.granted and self._engine.clock() >= lease.until:
                self.revoke(lease, _NOT_RENEWED)

    def submit_until_applied(self, operation: cmd.Operation, done: Callable[[], object] = _nothing) -> None:
        """Submit an operation, and retry until it is applied (rule 4). `done` is called when it is applied, or when the
        node has stopped."""

        def answered() -> None:
            if isinstance(write.error, REPEATED):
                self.submit_until_applied(operation, done)
            else:
                done()

        write = Write(operation, 64, answered)
        try:
            self._proposals.submit(write)
        except ReplidictError:
            done()  # the node has stopped

    def end_all(self, seconds: float) -> None:
        """Revoke all leases when the dict is closed. Waits up to `seconds` for the revocation to be applied.

        Even with no leases, a command is sent if the cluster still stores a large result that only this process can
        acknowledge.
        """
        # Ending the leases makes calls that are waiting for locks fail. If the program is exiting, don't let daemon
        # threads print tracebacks for these errors.
        end_daemons_quietly()
        self._closing = True
        leases = list(self._held.values())
        if not leases and not self._proposals.keeps_large_result:
            return
        self.stop("the dict was closed")
        done = Latch()
        self.submit_until_applied(cmd.EndLeases([lease.id for lease in leases]), done.set)
        done.wait(seconds)

    # -- node's thread -------------------------------------------------------------------------------------------------

    def acknowledged(self, lease: HeldLease, sent: float) -> None:
        """Extend a lease whose request or renewal was applied. `sent` is the time at which this process sent it."""
        lease.count_from(max(lease.counts_from, sent))  # do this first: `end_overdue` may run in another thread
        lease.granted = True
        self._recheck(lease.id)  # if the answer is late, the lease may already have ended
        self.due = min(self.due, lease.renewal)

    def step(self) -> None:
        """Revoke leases that were not renewed in time, and renew those in use."""
        now = self._engine.clock()
        if self.changed:
            self.changed = False  # reset it first: later changes set it again
            in_use = [lease.renewal for lease in list(self._shared.values()) if lease.granted and lease.users]
            self.due = min([self.due, *in_use])
        if now < self.due:
            return
        self.due = float("inf")
        self.end_overdue()
        granted = [lease for lease in list(self._held.values()) if lease.granted]
        living = [lease for lease in granted if lease.users and now < lease.until]
        renewal = min((lease.renewal for lease in living), default=float("inf"))
        if renewal <= now and not self._renewing:
            self._renew(living, now)
        if self._renewing:
            renewal = float("inf")
        self.due = min([renewal, *(lease.until for lease in granted if now < lease.until)])

    def _renew(self, leases: list[HeldLease], sent: float) -> None:
        def answered() -> None:
            self._renewing = False
            self.due = float("-inf")
            if write.error is None:
                for lease in leases:
                    self.acknowledged(lease, sent)

        self._renewing = True
        write = Write(cmd.RenewLeases([lease.id for lease in leases]), 16 * len(leases), answered)
        # Jump the queue, or a backlog of writes could delay the renewal too long. This is safe because a renewal only
        # extends leases that the cluster has already granted.
        self._proposals.submit(write, first=True)

    def elapse(self, seconds: float) -> None:
        """For tests: pretend that the last renewals were sent `seconds` earlier."""
        for lease in list(self._held.values()):
            lease.count_from(lease.counts_from - seconds)
        self.due = float("-inf")

    def on_rows_changed(self, names: Iterable[str]) -> None:
        """Check the leases whose rows have changed. `names` are the names of all changed rows."""
        for name in names:
            if name.startswith("lease:"):
                self._recheck(int(name.removeprefix("lease:")))

    def _recheck(self, number: int) -> None:
        lease = self._held.get(number)
        if lease is not None and lease.granted and number not in self._machine.coordination.leases.open:
            self._forget(lease, "according to the log, it has expired or was released")

    def recheck_all(self) -> None:
        """Recheck all leases after a snapshot has been installed."""
        for number in list(self._held):
            self._recheck(number)

    def stop(self, why: str) -> None:
        """Mark all leases as lost."""
        for lease in list(self._held.values()):
            self._forget(lease, why)

    def abandon(self, why: str) -> None:
        """Forget all leases in a forked child. The leases belong to the parent, so their users are not notified."""
        for lease in list(self._held.values()):
            lease.users.clear()
        self.stop(why)


_NOT_RENEWED = "no renewal was acknowledged in time"


def milliseconds(seconds: float) -> int:
    """Convert seconds to milliseconds. The result is rounded up, and one is added because the cluster's clock shows
    whole milliseconds."""
    return ceil(seconds * 1000) + 1


# -- lock requests ----------------------------------------------------------------------------------------------------
#
# Sends one process's requests for locks and jobs, and notices when a lock or job is granted or lost.
#
# Rules:
#
# 1. Each request is written to the log only once. From the log entries that it applies, this node learns whether the
#    lock was granted or lost. So nothing needs to poll, and a change to a lock wakes only the callers that have
#    requested this lock.
# 2. Withdrawing a request removes it from the queue, or releases the lock if it has been granted in the meantime. The
#    withdrawal is retried until it is applied. When a process dies, its requests end with its lease.
# 3. A lock is held only as long as its lease. A lost lock stays lost.
# 4. As with leases, there is no `threading.Lock`: a request ends when it is removed from the dict `_requests`.
# 5. `release` first submits the command that releases the lock, and then removes the request from the dict. If Ctrl-C
#    interrupts it between these two steps, the program can call `release` again: a second command has no effect. If the
#    program doesn't call it again, `step` releases the lock once the `Held` is garbage-collected.
#    `LockRequest.releases` shows whether a lock that is no longer held was released or lost.


logger = Logger(__name__)


class Wanted(NamedTuple):
    """The arguments of a request (see `commands.Acquire`). `ttl` is in seconds."""

    name: str
    ttl: float
    shared: bool
    permits: int
    info: str


class RequestState(Enum):
    """The states of a request."""

    ASKED = "not answered yet"
    WAITING = "in line"
    HELD = "granted"
    REFUSED = "not free, and not allowed to wait"
    OVER = "not in line, and does not hold"


ASKED, WAITING, HELD, REFUSED, OVER = RequestState  # as constants, because looking up a member of an `Enum` is slow


class _Owner(weakref.ref[object]):
    """A weak reference to the object through which the program holds a lock. `number` identifies the request."""

    __slots__ = ("number",)
    number: int


class LockRequest:
    """One request for a lock. `woken` is called, usually by the node's thread, when the request has been answered, and
    whenever its state changes later."""

    lease: HeldLease
    asked: Write
    owner: _Owner | None = None
    what = "lock"
    """What is requested, for error messages and the log."""
    taken = "it was taken away with break_lock"
    """The reason shown in error messages if the lock is lost while its lease is still valid."""

    def __init__(self, wanted: Wanted, number: int, woken: Callable[[], object]) -> None:
        self.name, self.number, self.woken = wanted.name, number, woken
        self.answer = ASKED  # the cluster's answer; set by the node's thread only
        self.over = False
        self.token = 0
        self.why = ""
        self.error: ReplidictError | None = None
        """The error that ended the request, or None if the request may be retried."""
        self.on_lost: list[Callable[[], object]] = []
        self.releases: list[Write] = []
        """The writes submitted to release this lock. There can be two, for instance if a signal handler interrupts
        `release` and calls it again."""

    @property
    def lost(self) -> SetOnce:
        """Set when the lock is lost. Created lazily, because most requests never need it."""
        return vars(self).setdefault("lost", SetOnce())  # type: ignore[no-any-return]

    @property
    def state(self) -> RequestState:
        """The state of the request, as this process sees it."""
        return OVER if self.over else self.answer

    def asking(self, wanted: Wanted, wait: bool, holder: str) -> tuple[cmd.Operation, int]:
        """Return the operation that makes the request, and its approximate size in bytes."""
        operation = cmd.Acquire(
            wanted.name, self.number, self.lease.id, wanted.shared, wanted.permits, wait, holder, wanted.info
        )
        return operation, 64 + len(wanted.name) + len(wanted.info) + len(holder)

    def ending(self) -> cmd.Operation:
        """Return the operation that ends the request."""
        return cmd.ReleaseLock(self.name, self.number)

    def standing(self, machine: StateMachine) -> tuple[int | None, bool]:
        """Return two values: the token of this request, or None if it has not been granted; and whether the request is
        waiting in the queue."""
        lock = machine.coordination.locks.by_name.get(self.name)
        ticket = None if lock is None else lock.holders.get(self.number)
        return None if ticket is None else ticket.token, lock is not None and self.number in lock.queue


JOB = -1
"""In a request for a job, `Wanted.permits` has this value, and `Wanted.name` is the prefix of the queue."""


class GivenJob(msgspec.Struct, frozen=True, gc=False):
    """A job, as it was when its request was granted."""

    number: int
    key: str
    item: Item
    attempts: int


class JobRequest(LockRequest):
    """One request for a job from a queue."""

    what = "job of the queue"
    taken = "its key was removed"
    finishing = False
    """Set while the program finishes the job or gives it back, so that the end of the request does not count as a
    loss."""
    job: GivenJob | None = None
    """The job, once the request is granted."""
    seen = False
    """Set when the program gets the job."""

    @override
    def asking(self, wanted: Wanted, wait: bool, holder: str) -> tuple[cmd.Operation, int]:
        return cmd.TakeJob(self.name, self.number, self.lease.id, wait), 32 + len(self.name)

    @override
    def ending(self) -> cmd.Operation:
        return cmd.GiveBackJob(self.number, None if self.seen else UNSEEN)

    @override
    def standing(self, machine: StateMachine) -> tuple[int | None, bool]:
        queues = machine.coordination.queues
        position = queues.held.get(self.number)
        if position is None:
            return None, self.number in queues.waiting
        if self.job is None:
            job = queues.jobs[position]
            key = key_of(job.prefix, job.number)
            self.job = GivenJob(job.number, key, machine.items[key], job.attempts)
        return self.number, False


def holder_at(address: str) -> str:
    """Describe this process, which uses the node at `address`, for `LockInfo.holder`."""
    return f"{address}, process {os.getpid()} on {socket.gethostname()}"


class LockRequests:
    """The lock requests of one process. Any thread may call the methods in the section "any thread". Only the node's
    thread may call the others."""

    def __init__(self, engine: Consensus, machine: StateMachine, proposals: Proposals, leases: HeldLeases) -> None:
        self._engine, self._machine, self._proposals, self._leases = engine, machine, proposals, leases
        self._requests: dict[int, LockRequest] = {}
        self.dropped: deque[_Owner] = deque()
        """The owners that were garbage-collected before their locks were released."""
        self.lines: dict[str, Any] = {}
        """Maps the name of each lock to a `Line`: the transactions of this process that use the lock or are waiting for
        it (see `api.transact`)."""
        self.holder = holder_at(engine.address)
        """This process, as `LockInfo.holder` describes it."""

    # -- any thread ---------------------------------------------------------------------------------------------------

    def request(self, wanted: Wanted, woken: Callable[[], object]) -> LockRequest:
        """Create a request without sending it. The caller must end it with `release` or `withdraw`."""
        kind = JobRequest if wanted.permits == JOB else LockRequest
        return kind(wanted, self._engine.rng.getrandbits(62), woken)

    def ask(self, request: LockRequest, wanted: Wanted, wait: bool) -> None:
        """Send a request. If the lock is held, `wait` says whether to queue for it. If the node has stopped, raises the
        error that stopped it."""
        self._requests[request.number] = request
        # `MethodType` binds one argument, like `partial`, but gives the garbage collector a third as many objects.
        request.lease = self._leases.for_lock(wanted.ttl, request.number, MethodType(self._lose, request))
        operation, size = request.asking(wanted, wait, self.holder)
        request.asked = write = Write(operation, size, MethodType(self._answered, request))
        self._proposals.submit(write)

    @property
    def asked(self) -> bool:
        """Whether this process holds or waits for any lock."""
        return bool(self._requests)

    def withdraw(self, request: LockRequest) -> None:
        """Withdraw a request, whatever its state (rule 2)."""
        if request.number in self._requests:
            request.over = True
            self._leases.submit_until_applied(request.ending())
            self.forget(request)

    def release(self, request: LockRequest, done: Callable[[], object]) -> Write | None:
        """Release a lock. `done` is called when the release is applied. Returns None if the lock was already lost or
        released."""
        if request.number not in self._requests:
            return None
        request.over = True

        def answered() -> None:
            if isinstance(write.error, REPEATED):
                self._leases.submit_until_applied(write.operation, done)
            else:
                done()

        write = Write(request.ending(), 64, answered)
        request.releases.append(write)
        self._proposals.submit(write)
        self.forget(request)
        return write

    def release_with(self, owner: object, request: LockRequest) -> None:
        """Release a lock if the program drops `owner` without releasing it."""
        # Unlike a finalizer, this callback runs no Python code, so Ctrl-C can't interrupt it.
        reference = _Owner(owner, self.dropped.append)
        reference.number, request.owner = request.number, reference

    def log_unreleased(self, request: LockRequest) -> None:
        """Log that a release was not applied in time."""
        logger.warning(
            "the %s %r is not released yet, because no majority could be reached: it will be released once there is "
            "one. If this process ends before, it stays held until its ttl is over",
            request.what,
            request.name,
        )

    def check(self, request: LockRequest) -> None:
        """Raise `LockLost` if the lock may already belong to another holder."""
        if request.answer is HELD and not request.over:
            try:
                self._leases.check(request.lease)
            except LeaseLost as error:
                raise LockLost(f"the {request.what} {request.name!r} is lost: {error}") from None
        elif request.lost.is_set():
            raise LockLost(f"the {request.what} {request.name!r} is lost: {request.why}")
        else:
            raise LockLost(f"the {request.what} {request.name!r} was released")

    def call_when_lost(self, request: LockRequest, callback: Callable[[], object]) -> None:
        """Call `callback` once, in a separate thread, when the lock is lost (immediately if it is already lost)."""
        request.on_lost.append(callback)
        # Check after registering, because `_lose` sets `lost` before it calls the callbacks.
        if request.lost.is_set():
            _run_lost_callbacks(request)

    def end_work(self, request: LockRequest) -> None:
        """Signal a leader's task to stop, as if its lock had been lost. The lock stays held until it is released."""
        if not request.lost.is_set():
            request.why = "this candidate was stopped"
            request.lost.set()

    def abandon_work(self, request: LockRequest) -> None:
        """Release the lock of a leader whose task has not stopped in time."""
        if request.number in self._requests:
            _run_lost_callbacks(request)
            self.withdraw(request)

    def forget(self, request: LockRequest, lost: str | None = None) -> bool:
        """Forget a request that has ended. If its lock was lost, `lost` is the reason. Returns False if the request was
        already forgotten."""
        if self._requests.pop(request.number, None) is None:
            return False
        if lost is not None:
            request.why = lost
            request.lost.set()
        request.over, request.owner = True, None
        # There is no lease yet if `ask` was interrupted.
        self._leases.drop_user(getattr(request, "lease", None), request.number)
        return True

    def _lose(self, request: LockRequest, why: str) -> None:
        """Mark a lock as lost after its lease has ended or the cluster has dropped the request. `why` says which."""
        if self.forget(request, why):
            _run_lost_callbacks(request)
            request.woken()

    def infos(self, now: int, name: str | None = None) -> tuple[LockInfo, ...]:
        """Return the holders of the lock `name`, or of all locks in the cluster, sorted by the name of the lock and by
        token. `now` is the cluster's time."""
        offset = time.time() - now / 1000
        locks = self._machine.coordination.locks.by_name
        for _ in range(PAUSES):
            records = [(each, locks.get(each)) for each in (sorted(locks) if name is None else [name])]
            held = [(each, lock, list(lock.holders.values())) for each, lock in records if lock is not None]
            if all(tickets for *_, tickets in held) or in_node_thread():
                break
            pause()  # the node's thread is in the middle of handing a lock to its next holder
        return tuple(
            LockInfo(each, ticket.holder, ticket.info, ticket.token, offset + ticket.since / 1000, len(lock.queue))
            for each, lock, tickets in held
            for ticket in tickets
        )

    # -- node's thread -------------------------------------------------------------------------------------------------

    def step(self) -> None:
        """Release locks whose `Held` was garbage-collected, and log a warning: the program may still rely on them."""
        while self.dropped:
            request = self._requests.get(self.dropped.popleft().number)
            if request is not None:
                logger.warning(
                    "the %s %r was released, because nothing refers to it any more: keep the object that acquired it "
                    "until it is released, or use `with`",
                    request.what,
                    request.name,
                )
                self.withdraw(request)

    def _answered(self, request: LockRequest) -> None:
        write = request.asked
        write.done = _nothing  # breaks a reference cycle
        if request.over or request.answer is not ASKED:
            return  # the caller has given up
        try:
            result = result_of(write)
        except ReplidictError as error:
            if isinstance(error, LeaseLost):
                self._leases.revoke(request.lease, "according to the log, it has ended")
            elif isinstance(error, OutcomeUnknown):
                self.withdraw(request)
            else:
                request.error = error
            self.forget(request)
            request.woken()
            return
        if type(write.operation) is cmd.Acquire:
            self._leases.acknowledged(request.lease, write.since)
        if result is False:
            request.answer = REFUSED
        elif result is None:
            request.answer = WAITING
        else:
            assert isinstance(result, int)
            request.token, request.answer = result, HELD
        self._compare(request)  # a snapshot that was installed in the meantime may be newer than the answer
        request.woken()

    def on_requests_changed(self, numbers: Iterable[int]) -> None:
        """Handle requests that the cluster has granted or ended. Those of other processes are ignored."""
        if self._requests:
            for request in filter(None, map(self._requests.get, numbers)):
                self._compare(request)

    def _compare(self, request: LockRequest) -> None:
        """Update a request to match this node's state machine."""
        state = request.answer
        if request.over or (state is not HELD and state is not WAITING):
            return
        token, waits = request.standing(self._machine)
        if token is not None:
            if state is WAITING:
                request.token, request.answer = token, HELD
                request.woken()
        elif isinstance(request, JobRequest) and request.finishing:
            self.forget(request)
        elif state is HELD:
            self._lose(request, request.taken)
        elif not waits:
            self._lose(request, "it is no longer in the queue")

    def recheck_all(self) -> None:
        """Recheck all requests after a snapshot has been installed."""
        for request in list(self._requests.values()):
            self._compare(request)

    def abandon(self, why: str) -> None:
        """Forget all requests in a forked child, because they belong to the parent."""
        for request in list(self._requests.values()):
            self.forget(request, why)


def _run_lost_callbacks(request: LockRequest) -> None:
    """Run the callbacks of a lost lock in a separate thread."""

    def run() -> None:
        while True:
            try:
                callback = request.on_lost.pop(0)
            except IndexError:
                return
            try:
                callback()
            except Exception:
                logger.exception("a callback for the loss of the lock %r failed", request.name)

    if not request.on_lost:
        return
    try:
        start_program_thread(run, f"lost lock {request.name}", daemon=True)
    except RuntimeError:
        logger.exception("can't report that the lock %r is lost: no thread could be started", request.name)
