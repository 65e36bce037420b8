"""Mutants of the cluster's clock, leases, locks and fences."""

from collections.abc import Callable, Iterable
from typing import Any

from replidict.fsm import commands as cmd
from replidict.fsm import locks as machine_locks
from replidict.fsm import state_machine
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy import leases, locks
from replidict.node.cluster_clock import ClockKeeper
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import coordination as scenarios


@mutant("never early", scenario=scenarios.a_follower_that_says_what_time_it_is)
def only_the_leader_ticks() -> Replacements:
    """A follower proposes a `Tick` far in the future, and everything expires (etcd-io/etcd#12528)."""
    yield cmd, "may_be_proposed", lambda data: True


@mutant("never early", 25)
def no_clock_but_the_cluster_s() -> Replacements:
    """A leader uses the time of its own clock, and the next leader's clock shows another time."""

    def now(self: ClockKeeper) -> int:
        return int(self._engine.clock() * 1000)

    yield ClockKeeper, "now", now


@mutant("never late", scenario=scenarios.leaders_that_come_and_go)
def an_election_restarts_no_ttl() -> Replacements:
    """A new leader continues from the last `Tick` and ignores the time since then, so a ttl may never end."""

    def set_from_leader(self: ClockKeeper, milliseconds: int) -> None:
        pass

    def begin(self: ClockKeeper) -> None:
        if self._engine.state.term != self._term:
            self._last_sync = (0, self._engine.clock())
        original(self)

    original = ClockKeeper._take_over_if_new_term
    yield ClockKeeper, "set_from_leader", set_from_leader
    yield ClockKeeper, "_take_over_if_new_term", begin


@mutant("never early", 25)
def a_counter_keeps_its_time() -> Replacements:
    """Each increment with a ttl replaces the ttl of the key."""

    def increment(self: StateMachine, op: cmd.IncrementExpiring) -> cmd.Result:
        return self._perform_expiring(cmd.Expiring(cmd.Increment(op.key, op.by, op.default), op.ttl_ms, None))  # type: ignore[arg-type]

    yield state_machine, "_PERFORM", state_machine._PERFORM | {cmd.IncrementExpiring: increment}


@mutant("one holder", 25)
def granted_to_one() -> Replacements:
    """A lock is granted to everybody who requests it."""
    yield machine_locks.LockRecord, "_may_grant", property(lambda self: bool(self.queue))


@mutant("never late", 25)
def who_is_gone_leaves_the_line() -> Replacements:
    """A waiter whose lease has ended stays in the queue, and is granted the lock."""

    def end(self: machine_locks.LockTable, ended: Iterable[int]) -> None:
        waiting = {}
        for lease in ended:
            for request, name in self._of_lease.get(lease, {}).items():
                if request in self.by_name[name].queue:
                    waiting[request] = (name, self.by_name[name].queue[request])
        original(self, ended)
        for request, (name, ticket) in waiting.items():
            lock = self.by_name.setdefault(name, machine_locks.LockRecord(0))
            lock.queue[request] = ticket
            self._of_lease.setdefault(ticket.lease, {})[request] = name
            self._settle(name, lock)

    original = machine_locks.LockTable.end
    yield machine_locks.LockTable, "end", end


@mutant("tokens", 25)
def tokens_grow() -> Replacements:
    """Each lock counts its tokens from those of its current holders, so tokens are used again."""

    def settle(self: machine_locks.LockTable, name: str, lock: machine_locks.LockRecord) -> None:
        self.token = max((ticket.token for ticket in lock.holders.values()), default=0)
        original(self, name, lock)

    original = machine_locks.LockTable._settle
    yield machine_locks.LockTable, "_settle", settle


@mutant("fences", 25)
def fences_are_compared() -> Replacements:
    """A write with the token of a lost lock is applied."""
    yield machine_locks.LockTable, "check_held", lambda self, name, token: None


@mutant("one holder", scenario=scenarios.an_answer_that_takes_long)
def a_renewal_counts_from_when_it_was_sent() -> Replacements:
    """A lease is counted from the answer to its renewal, not from the request. After a slow answer, the holder still
    trusts a lock that somebody else has."""

    def on_acknowledged(self: leases.HeldLeases, lease: leases.HeldLease, sent: float) -> None:
        original(self, lease, self._consensus.clock())

    original = leases.HeldLeases.on_acknowledged
    yield leases.HeldLeases, "on_acknowledged", on_acknowledged


@mutant("one holder", scenario=scenarios.one_that_leaves_the_line)
def released_by_its_holder() -> Replacements:
    """A process that gives up waiting releases the lock of its current holder."""

    def release(self: machine_locks.LockTable, name: str, request: int) -> bool | None:
        lock = self.by_name.get(name)
        return original(self, name, next(iter(lock.holders)) if lock is not None and lock.holders else request)

    original = machine_locks.LockTable.release
    yield machine_locks.LockTable, "release", release


@mutant("never late", 25)
def who_gives_up_gives_back() -> Replacements:
    """A withdrawn request stays in the queue, and is granted the lock."""

    def withdraw(self: locks.LockRequests, request: locks.LockRequest) -> None:
        leave: Callable[..., Any] = self._leases.drop_user
        self._leases.drop_user = lambda *arguments: None  # type: ignore[method-assign]
        try:
            self.forget(request)
        finally:
            self._leases.drop_user = leave  # type: ignore[method-assign]

    yield locks.LockRequests, "withdraw", withdraw
