"""Requests and renews the leases of one process, and detects promptly when a lease is lost.

Rules:

1. When a third of the shortest ttl has passed, a single command renews all leases that are in use.
2. This process counts the ttl of a lease from the moment when it *sent* the last acknowledged renewal, and uses the
   lease for only nine tenths of the ttl. The cluster starts counting a little later, when the leader receives the
   renewal, but its clock may run a tenth faster than this machine's.
3. A lease is lost when these nine tenths have passed, whether or not the cluster can be reached. It is also lost when
   an applied log entry ends it, or when the node stops. A lost lease stays lost, and is revoked if possible. The
   node's thread marks leases as lost. A second thread does the same in case the disk stalls (`end_overdue`), and so
   does a caller that checks a lease or writes with it.
4. A revocation is retried until it is applied. Nothing has to wait for it, because the lease expires anyway.
5. No `threading.Lock` protects the leases, because a signal handler or a finalizer may interrupt the code that holds
   it, and would then wait for it forever. Instead, a lease ends when it is popped from the dict `_held`, which only
   one caller can do. That caller marks the lease as lost and then calls the users' callbacks. A new user registers
   its callback and then checks whether the lease is lost. So every user is notified.
6. A process takes its lease ids from a random range. So when a node is restarted, it recognizes the leases of its
   previous process, and ends them at once.
7. If a lease in use expires, that is logged. If a pause of this process is the cause, the log and the errors say so.
8. A renewal and its answer may be stuck behind large values on their way to and from the node's process. So if the
   answer is overdue, the node is also asked to renew the leases itself. A repeated renewal does no harm.
9. If this process's memory may have been restored from a snapshot, a twin (a clone of the process) may be using the
   same leases (see `client.eras`). Existing locks keep such a lease, but new locks get a new one. Once the old lease is
   idle, it is left to expire, and is never revoked.
"""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import count
from math import ceil, inf

from replidict.errors import ClosedError, EncodingError, LeaseLost, NotCommitted, OutcomeUnknown, ReplidictError
from replidict.fsm import commands as cmd
from replidict.fsm.coordination import PER_ENTRY_MAX
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy.interfaces import Consensus
from replidict.local_copy.proposals import Proposals, Write, popping, refusal_in, result_of
from replidict.local_copy.proposals import do_nothing as do_nothing
from replidict.options import CLOCK_DRIFT
from replidict.runtime.logging_thread import Logger
from replidict.runtime.long_work import with_keep_alive
from replidict.runtime.pauses import blame_pause
from replidict.runtime.threads import Latch, SetOnce, end_daemons_quietly

logger = Logger(__name__)

RENEW_AFTER = 1 / 3
"""The fraction of its ttl after which a lease is renewed."""

OVERDUE_AFTER = 0.1
"""The fraction of its ttl after which the renewal of a lease is overdue, so that the node is asked to renew it
directly."""

REPEATED = (OutcomeUnknown, EncodingError)
"""Releasing a lock or lease is retried after these errors. `EncodingError` means that the batch was too large."""

IDS = 2**24
"""The size of a process's range of lease ids. If it needs more, those leases are not recognized after a restart."""

MENTION_FOR = 3600.0
"""For how many seconds a lease that was lost to a pause is mentioned in the errors of writes that are refused."""

GIL_WAITS = 100
"""A lease is at risk if its ttl is shorter than this many waits for the GIL, because a renewal may queue behind the
node's other work."""

LONG_GIL_WAIT = 0.1
"""With waits of this many seconds, any lease is at risk, because the node may lose its connections."""

OWNER = 0
"""The number of the only user of a lease that the program has requested with `lease()`."""

REUSE_BEFORE = 0.5
"""An idle lease can be reused until this fraction of its ttl has passed since the last renewal."""


type Users = dict[int, Callable[[str], object]]
"""The users of a lease, such as lock requests. Maps the number of each user to its callback. If the lease is lost, each
callback is called once with the reason, in the thread that notices the loss."""


class HeldLease:
    """A lease that this process holds or has requested. `granted` is set once the cluster has granted it."""

    def __init__(self, lease: int, ttl: float, users: Users, era: object = None) -> None:
        self.id = lease
        self.era = era
        """What `Eras.current` returned when the lease was requested. Once that changes, a clone may share the lease."""
        self.ttl = ttl
        self.users = users
        self.count_from(-inf)
        self.granted = False
        self.open_write: Write | None = None
        """The write that requests the lease, until it is answered."""
        self.is_ending = False
        """Whether `revoke_if_lost` has queued a revocation."""
        self.lost = SetOnce()
        self.why = ""
        """Why the lease was lost, or an empty str. This is set right before `lost`."""
        self.refusal: ReplidictError | None = None
        """Why the cluster has refused to grant the lease, if it has."""
        self.expired = False
        """Whether the lease was lost without this process having ended it."""
        self.was_paused = False
        """Whether the lease was lost because of a pause of this process."""
        self.is_of_registration = False
        self.on_acknowledged: Callable[[], object] = do_nothing
        """Called by the node's thread when the lease has been granted, and after each renewal."""

    def count_from(self, sent: float) -> None:
        """Count the ttl from the time `sent`, at which the last acknowledged renewal was sent. All of these times are
        on this machine's clock."""
        self.counts_from = sent
        self.until = sent + self.ttl * (1 - CLOCK_DRIFT)
        """When the lease is considered lost. That is before its ttl is over, because the cluster's clock may be
        faster."""
        self.renewal = sent + self.ttl * RENEW_AFTER
        """When the lease should be renewed. Only a lease with users is renewed."""


class HeldLeases:
    """All leases of one process. Any thread may call the methods in the section "any thread". Only the node's thread
    may call the others."""

    def __init__(
        self, consensus: Consensus, machine: StateMachine, proposals: Proposals, gil_wait: Callable[[], float]
    ) -> None:
        """`gil_wait` returns how long the node's thread has recently waited for the GIL, in seconds."""
        self._consensus = consensus
        self._machine = machine
        self._proposals = proposals
        self._gil_wait = gil_wait
        self._held: dict[int, HeldLease] = {}
        self._shared: dict[float, HeldLease] = {}  # the leases for locks, by ttl
        first = consensus.rng.getrandbits(62)
        self.ids = range(first, first + IDS)
        """The range from which this process takes its lease ids. By it, a restarted node recognizes them."""
        self._next_id: Callable[[], int] = count(first).__next__
        self._era: Callable[[], object] = do_nothing
        self._dead_ranges: list[range] = []  # the ranges of the processes that are known to be dead
        self._dead_leases_ending: set[int] = set()  # their leases that this process has begun to end
        self._lost_to_pause = -inf, ""  # when a lease was last lost because of a pause, and the reason
        self._closing = False
        self._renewing = False
        self.renew_directly: Callable[[list[int], float], None] | None = None
        """If the node is in another process: asks it to renew leases itself. Takes their ids and the current time."""
        self._renewal_sent_at = -inf  # when a renewal was last sent, either way
        self.due = inf
        """The time at which `step` must be called next. If `changed` is set, it must be called at once."""
        self.changed = False
        """Set when a lease gains a user and now needs renewing before `due`. Any thread may set it."""

    def expect_twins(self, era: Callable[[], object]) -> None:
        """Prepare for clones of this process: draw lease ids at random instead of counting, and stop reusing a lease
        once `era` returns another object than when the lease was requested (see `client.eras`)."""
        self._era = era
        self._next_id = partial(self._consensus.rng.getrandbits, 62)

    # -- any thread ---------------------------------------------------------------------------------------------------

    @property
    def held(self) -> tuple[int, ...]:
        """The ids of the leases that this process holds or has requested."""
        return (*self._held,)  # atomic even without the GIL, unlike `tuple(...)`

    def is_of_registration(self, lease_id: int) -> bool:
        """Whether this process holds a lease for a registration."""
        lease = self._held.get(lease_id)
        return lease is not None and lease.is_of_registration

    def ask(
        self, ttl: float, done: Callable[[], object] = do_nothing, users: Users | None = None, *, later: bool = False
    ) -> tuple[HeldLease, Write]:
        """Request a lease of `ttl` seconds. `users` defaults to one user with a no-op callback. `done` is called when
        the request has been answered. With `later`, the request is sent together with the next write.

        If the node has stopped, raises the error that stopped it.
        """
        # Read the era before drawing the id, so that a clone of this process with the same id also has the same era.
        era = self._era()
        lease = HeldLease(self._next_id(), ttl, users or {OWNER: do_nothing}, era)

        def answered() -> None:
            self._on_grant_answered(lease, write)
            done()

        write = Write(cmd.OpenLease(lease.id, milliseconds(ttl)), size=32, done=answered)
        lease.open_write = write
        self._held[lease.id] = lease
        try:
            if self._closing:  # check after registering: `end_all` sets this before it looks for leases
                raise ClosedError("this ReplicatedDict is being closed: it can't take any more leases or locks")
            self._proposals.submit(write, is_call=False, later=later)
        except BaseException:
            self._held.pop(lease.id, None)
            raise
        return lease, write

    def _on_grant_answered(self, lease: HeldLease, write: Write) -> None:
        """Begin to count the ttl of a lease that was granted, or mark it as lost if its request has failed."""
        lease.open_write = None
        if write.result is True:
            self.on_acknowledged(lease, write.taken_at)
        elif isinstance(write.result, str):  # the state machine has refused it
            lease.refusal = refusal_in(write.result)
            lease.users.clear()
            self._mark_lost(lease, str(lease.refusal))
        elif isinstance(write.error, NotCommitted):
            lease.users.clear()  # don't notify the users: a lock request reports this error itself
            self._mark_lost(lease, str(write.error))
        else:  # the lease may exist although the request has failed
            self.revoke(lease, "it could not be granted")

    def for_lock(self, ttl: float, request_number: int, on_lost: Callable[[str], object]) -> HeldLease:
        """Return a lease for the lock request with this number. All locks with the same ttl share a lease. Call
        `drop_user` when the lock is released.

        If the lease is lost before the lock is released, `on_lost` is called once with the reason, perhaps even during
        this call. The lease may not have been granted yet when this method returns, but the request for it is queued
        ahead of all later writes. It is sent with the next one, so that it needs no commit of its own.
        """
        lease = self._shared.get(ttl)
        if lease is not None and self._may_reuse(lease):
            is_added = self._add_user(lease, request_number, on_lost)
            if is_added:
                return lease
        lease, _ = self.ask(ttl, users={request_number: on_lost}, later=True)
        self._shared[ttl] = lease
        return lease

    def _may_reuse(self, lease: HeldLease) -> bool:
        """Whether a new lock may share this lease: it is in use or was renewed recently, and no clone may have it."""
        if lease.era is not self._era():  # this process may have been cloned since, as with its virtual machine
            return False
        return bool(lease.users) or self._consensus.clock() < lease.counts_from + REUSE_BEFORE * lease.ttl

    def _add_user(self, lease: HeldLease, number: int, on_lost: Callable[[str], object]) -> bool:
        """Add a user to a lease. Returns False if the lease was lost just now, and `on_lost` will not be called."""
        lease.users[number] = on_lost
        if lease.why:  # only a lost lease has a reason
            taken_back = lease.users.pop(number, None)  # None if another thread has popped it to report the loss
            if taken_back is not None:
                return False
        if self.due > lease.renewal:  # check after adding the user: `step` resets `due`, then reads users
            self.changed = True  # makes the next step plan an earlier renewal
        return True

    def drop_user(self, lease: HeldLease | None, number: int) -> None:
        """Remove the lock request `number` from the users of `lease`, or of every lease if that is None. A lease
        without users is not renewed, and expires. If it has not even been requested from the cluster yet, it is dropped
        at once."""
        for each in list(self._held.values()) if lease is None else [lease]:
            each.users.pop(number, None)
            if (write := each.open_write) is not None and not write.sent and not each.users:
                self.revoke(each, "nobody waited for it")

    def revoke(self, lease: HeldLease, why: str, done: Callable[[], object] = do_nothing) -> None:
        """End a lease that this process holds or has requested. `done` is called when the lease has ended."""
        if self._mark_lost(lease, why) and not self._proposals.recall(lease.open_write):
            self.end([lease.id], done)
        else:
            done()

    def _mark_lost(self, lease: HeldLease, why: str) -> bool:
        """Mark a lease as lost, and notify its users. Returns False if it was already marked."""
        if self._held.pop(lease.id, None) is None:
            return False
        lease.why = why
        lease.lost.set()
        lease.on_acknowledged = do_nothing  # breaks a reference cycle
        if self._shared.get(lease.ttl) is lease:
            self._shared.pop(lease.ttl, None)
        # Pop the callbacks one by one, so that each is called once, even if other threads add or remove some.
        for _, on_lost in popping(lease.users.popitem):
            on_lost(why)
        return True

    def check(self, lease: HeldLease) -> None:
        """Raise `LeaseLost` if the lease may have ended."""
        if self.expire_if_overdue(lease) or lease.why:
            # `lease.why` is empty if another thread is still marking the lease as lost.
            why = lease.why or _loss_reason(lease, self._why_not_renewed(lease))
            raise LeaseLost(f"this lease of {lease.ttl:g} s is lost: {why}")

    def revoke_if_lost(self, lease: HeldLease) -> None:
        """Call this before a write that depends on a lease. If this process has lost the lease, the revocation is
        queued ahead of that write, so the cluster refuses the write even if its own count has not run out yet."""
        if (self.expire_if_overdue(lease) or lease.expired) and not lease.is_ending:
            self.end([lease.id])  # another thread may have noticed the loss, but not queued the revocation yet
            lease.is_ending = True

    def expire_if_overdue(self, lease: HeldLease) -> bool:
        """Mark a lease as lost if it has just run out. Returns whether it has."""
        is_already_lost = bool(lease.why)  # a loss sets `why` first, and then `lost`
        if is_already_lost or not lease.granted or self._consensus.clock() < lease.until:
            return False
        self.expire(lease, self._why_not_renewed(lease))
        return True

    def _why_not_renewed(self, lease: HeldLease) -> str:
        """Return the reason for a lease that has run out. It mentions the GIL if that may be the cause."""
        why = "no renewal was acknowledged in time"
        wait = self._gil_wait()
        if wait < min(lease.ttl / GIL_WAITS, LONG_GIL_WAIT):
            return why
        return (
            f"{why}. Other threads of this process keep the GIL for {wait * 1e3:.0f} ms at a time, and a renewal needs "
            "it many times: use a longer ttl=, or share=True if the node runs in this process"
        )

    def expire(self, lease: HeldLease, why: str, *, revoke: bool = True) -> None:
        """Mark a lease as lost although this process has not ended it, and revoke it unless `revoke` is False. `why` is
        the reason to report, unless a pause of this process is to blame."""
        reason = _loss_reason(lease, why)
        is_programs_lease = OWNER in lease.users
        clone_may_use_it = self._is_left_to_twins(lease)
        if lease.id in self._held:  # it is not marked as lost yet
            lease.expired = True
            lease.was_paused = reason is not why  # `_loss_reason` has blamed a pause instead
            if lease.was_paused and lease.users:  # later errors mention this loss (see `recent_loss`)
                self._lost_to_pause = self._consensus.clock(), reason
        if self._mark_lost(lease, reason):
            if revoke and not clone_may_use_it:
                self.end([lease.id])
            if is_programs_lease:  # otherwise it belongs to locks, which log their own loss
                logger.warning("the lease %d of %g s is lost, and so are its keys: %s", lease.id, lease.ttl, reason)

    def _is_left_to_twins(self, lease: HeldLease) -> bool:
        """Whether an idle lease must not be revoked, because a clone of this process may be using it."""
        return not lease.users and lease.era is not self._era()

    def result_of(self, write: Write) -> cmd.Result:
        """Return the result of a write that is done, or raise its error. The cluster doesn't know why a lease or a lock
        was lost, so `recent_loss` is added to such an error."""
        try:
            return result_of(write)
        except LeaseLost as error:
            raise type(error)(f"{error}{self.recent_loss()}") from None

    def recent_loss(self) -> str:
        """Return a sentence to append to an error, if a pause has recently cost this process a lease."""
        self.end_overdue()  # right after a pause, the node's thread may not have noticed yet
        lost_at, reason = self._lost_to_pause
        ago = self._consensus.clock() - lost_at
        return f". This process lost a lease {ago:.0f} s ago: {reason}" if ago < MENTION_FOR else ""

    def remaining(self, lease: HeldLease) -> float:
        """Return how many seconds remain until the lease is lost, if it is not renewed again."""
        return 0.0 if lease.lost.is_set() else max(lease.until - self._consensus.clock(), 0.0)

    def find(self, lease: int) -> HeldLease | None:
        """Return the lease with this id, if this process holds it."""
        return self._held.get(lease)

    def end_overdue(self) -> None:
        """Revoke the leases that were not renewed in time."""
        for lease in with_keep_alive(list(self._held.values())):
            self.expire_if_overdue(lease)

    def end(self, leases: list[int], done: Callable[[], object] = do_nothing) -> None:
        """End the leases with these ids, in batches. `done` is called when they have all ended, or when the node has
        stopped."""
        batch = leases[:PER_ENTRY_MAX]
        rest = leases[PER_ENTRY_MAX:]
        then = partial(self.end, rest, done) if rest else done
        self.submit_until_applied(cmd.EndLeases(batch), then)

    def submit_until_applied(self, operation: cmd.Operation, done: Callable[[], object] = do_nothing) -> None:
        """Submit an operation, and retry until it is applied. `done` is called when it is applied, or when the node has
        stopped."""
        write = self.retried_write(operation, done)
        try:
            self._proposals.submit(write, is_call=False)
        except ReplidictError:
            done()  # the node has stopped

    def retried_write(self, operation: cmd.Operation, done: Callable[[], object] = do_nothing) -> Write:
        """Like `submit_until_applied`, but return the first attempt for the caller to submit."""

        def answered() -> None:
            # `EndLeases` returns None if it could not remove all keys in one log entry.
            is_unfinished = isinstance(operation, cmd.EndLeases) and write.error is None and write.result is None
            if is_unfinished or isinstance(write.error, REPEATED):
                self.submit_until_applied(operation, done)
            else:
                done()

        write = Write(operation, size=64, done=answered)
        return write

    def end_all(self, seconds: float) -> None:
        """Revoke all leases when the dict is closed. Waits up to `seconds` for the revocation to be applied."""
        # Ending the leases makes calls that are waiting for locks fail. If the program is exiting, don't let daemon
        # threads print tracebacks for these errors.
        end_daemons_quietly()
        self._closing = True
        if held := list(self._held.values()):
            revocable = [lease.id for lease in held if not self._is_left_to_twins(lease)]
            self.stop("the dict was closed")
            revoked = Latch()
            self.end(revocable, revoked.set)  # even if the list is empty, to wait for earlier lock releases
            revoked.wait(seconds)

    # -- node's thread -------------------------------------------------------------------------------------------------

    def on_acknowledged(self, lease: HeldLease, sent: float) -> None:
        """Extend a lease whose request or renewal was applied. `sent` is the time at which this process sent it."""
        lease.count_from(max(lease.counts_from, sent))  # do this first: `end_overdue` may run in another thread
        lease.granted = True
        self._expire_if_ended(lease.id)  # if the answer is late, the lease may already have ended
        self.due = min(self.due, lease.renewal)
        lease.on_acknowledged()

    def step(self) -> None:
        """Revoke leases that were not renewed in time, and renew those in use. Sets `due` to when this must run
        again."""
        now = self._consensus.clock()
        if self.changed:  # a lease has gained a user, and may need renewing before `due`
            self.changed = False  # reset it first: later changes set it again
            renewal_times = [lease.renewal for lease in list(self._held.values()) if lease.granted and lease.users]
            self.due = min([self.due, *renewal_times])
        if now < self.due:
            return
        self.due = inf
        self.end_overdue()

        # When the first lease in use is due, renew all of them with one write. `until` is when a lease runs out.
        granted_leases = [lease for lease in list(self._held.values()) if lease.granted]
        leases_in_use = [lease for lease in with_keep_alive(granted_leases) if lease.users and now < lease.until]
        next_renewal = min((lease.renewal for lease in leases_in_use), default=inf)
        if next_renewal <= now and not self._renewing:
            self._renew(leases_in_use, now)
        if self._renewing:  # a renewal is in flight, so the next thing to check is whether its answer is overdue
            next_renewal = self._renew_if_overdue(leases_in_use, next_renewal, now)
        # Run again for the next renewal, or when the first lease runs out.
        self.due = min([next_renewal, *(lease.until for lease in granted_leases if now < lease.until)])

    def _renew_if_overdue(self, leases: list[HeldLease], renewal_due: float, now: float) -> float:
        """If the answer to a renewal is overdue, ask the node to renew the leases itself: the renewal may be stuck
        behind large values. `renewal_due` is when it was due. Returns when to check again."""
        if self.renew_directly is None or not leases:
            return inf
        timeout = OVERDUE_AFTER * min(lease.ttl for lease in leases)
        if now >= max(renewal_due, self._renewal_sent_at + timeout):
            self._renewal_sent_at = now
            self.renew_directly([lease.id for lease in leases], now)
        return max(renewal_due, self._renewal_sent_at + timeout)

    def on_renewed(self, leases: list[int], sent: float) -> None:
        """Extend the leases that the node has renewed itself. `sent` is the time at which it was asked to."""
        for number in leases:
            if (lease := self._held.get(number)) is not None:
                self.on_acknowledged(lease, sent)

    def _renew(self, leases: list[HeldLease], sent: float) -> None:
        """Submit one write that renews these leases. `sent` is the current time, from which their ttl then counts."""

        def answered() -> None:
            self._renewing = False
            self.due = -inf  # makes the next step compute when to renew again
            if write.error is None:
                for lease in with_keep_alive(leases):
                    self.on_acknowledged(lease, sent)

        self._renewing = True
        self._renewal_sent_at = sent
        write = Write(cmd.RenewLeases([lease.id for lease in leases]), size=16 * len(leases), done=answered)
        # Jump the queue, or a backlog of writes could delay the renewal too long. This is safe because a renewal only
        # extends leases that the cluster has already granted.
        self._proposals.submit(write, first=True, is_call=False)

    def elapse(self, seconds: float) -> None:
        """For tests: pretend that the last renewals were sent `seconds` earlier."""
        for lease in with_keep_alive(list(self._held.values())):
            lease.count_from(lease.counts_from - seconds)
        self.due = -inf

    def on_rows_changed(self, names: Iterable[str]) -> None:
        """Check the leases whose rows have changed. `names` are the names of all changed rows."""
        leases = [int(name.removeprefix("lease:")) for name in names if name.startswith("lease:")]
        for number in with_keep_alive(leases):
            self._expire_if_ended(number)
        if leases and self._dead_ranges:
            self._end_orphans(leases)

    def _expire_if_ended(self, number: int) -> None:
        """Mark the lease with this id as lost if it was granted, and the state machine no longer has it open."""
        lease = self._held.get(number)
        if lease is not None and lease.granted and not self._machine.coordination.clock.is_open(number):
            self.expire(lease, "according to the log, it has expired or was released", revoke=False)

    def recheck_all(self) -> None:
        """Recheck all leases after a snapshot has been installed."""
        for number in list(self._held):
            self._expire_if_ended(number)
        self._end_orphans(self._machine.coordination.leases.open)

    def end_leases_of(self, dead: list[range]) -> None:
        """End the leases with ids in these ranges, including those that later log entries open. They belong to this
        node's previous processes."""
        self._dead_ranges = dead
        self._end_orphans(self._machine.coordination.leases.open)

    def _end_orphans(self, leases: Iterable[int]) -> None:
        """End those of these leases that belong to a dead process, are still open, and are not being ended yet."""
        orphans = sorted(
            lease
            for lease in leases
            if any(lease in ids for ids in self._dead_ranges)
            and lease not in self._dead_leases_ending
            and lease in self._machine.coordination.leases.open
        )
        if orphans:
            self._dead_leases_ending.update(orphans)
            self.end(orphans)

    def stop(self, why: str) -> None:
        """Mark all leases as lost."""
        for lease in list(self._held.values()):
            self._mark_lost(lease, why)

    def abandon(self, why: str) -> None:
        """Forget all leases in a forked child. The leases belong to the parent, so their users are not notified."""
        for lease in list(self._held.values()):
            lease.users.clear()
        self.stop(why)


def _loss_reason(lease: HeldLease, otherwise: str) -> str:
    """Return why a lease has just been lost: a pause of this process if there was one, or else `otherwise`."""
    pause = blame_pause(lease.ttl, "ttl=")
    return otherwise if pause is None else f"it was not renewed, because {pause}"


def milliseconds(seconds: float) -> int:
    """Convert seconds to milliseconds. The result is rounded up, and one is added because the cluster's clock shows
    whole milliseconds."""
    return ceil(seconds * 1000) + 1
