"""Invariants of expiry, locks and fences.

- No key expires before its ttl is over. The ttl counts from before the request, by a clock that runs at most a tenth
  too fast.
- While a holder's check passes, the lock is granted to nobody else, except to holders that share it or have another
  permit.
- Every grant has a unique token, and tokens increase in the order of the log.
- A write with the token of an exclusive lock is not applied after the lock has been granted again.
"""

from dataclasses import dataclass
from itertools import chain

from replidict.errors import LockLost
from replidict.fsm import commands as cmd
from replidict.fsm.outcomes import BatchApplied, Outcome
from replidict.fsm.values.codec import decode
from replidict.local_copy.locks import LockRequest, RequestState
from replidict.testing.simulator.loop import Violation
lazy from tests.simulator.checked_cluster import Cluster
lazy from tests.simulator.machines import Machine

DRIFT = 1.1
"""The maximum rate of a clock."""


@dataclass
class Belief:
    """A lock that was granted to a process, which may believe that it still holds it."""

    machine: Machine
    incarnation: int
    request: LockRequest
    shared: bool
    permits: int

    @property
    def holds(self) -> bool:
        """Whether the process's check would still pass."""
        node = self.machine.node
        if node is None or self.machine.incarnation != self.incarnation:
            return False
        try:
            node.locks.check(self.request)
        except LockLost:
            return False
        return True


class CoordinationChecks:
    """Records ttls, grants and tokens."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.due: dict[object, float] = {}
        """For each key: the true time before which it must not expire."""
        self._beliefs: dict[str, list[Belief]] = {}
        self._of_token: dict[int, int] = {}  # token -> request
        self._latest: dict[str, int] = {}  # name of an exclusive lock -> last token
        self._token = 0
        self.expired = 0
        self.granted = 0
        self.fenced = 0
        self.refused = 0

    def promised(self, key: object, ttl: float) -> None:
        """Called just before a key with a ttl is stored."""
        self.due[key] = self._cluster.loop.now + ttl / DRIFT

    def applied(self, machine: Machine, command: bytes, outcome: Outcome) -> None:
        """Called when an entry is applied for the first time on any node."""
        assert machine.node is not None
        state = machine.node.machine
        for change in chain(*state._earlier_events, state._events):
            if change.kind == "expire":
                self._gone(decode(change.key), machine.time)
        locks = state.coordination.locks
        if isinstance(outcome, BatchApplied) and isinstance(outcome.results, list):
            batch = cmd.decode(command)
            assert isinstance(batch, cmd.Batch)
            session = state.sessions.get(batch.session)  # None if the batch has closed it
            if session is not None and session.used != state.applied_index:
                return  # a duplicate, which changed nothing
            for operation, result in zip(batch.operations, outcome.results, strict=False):
                if isinstance(operation, cmd.Fenced):
                    self._fenced(operation, result)
        if locks.token < self._token:
            raise Violation("tokens", f"the last token was {self._token}, and is {locks.token}")
        if locks.token > self._token:
            self._token = locks.token
            for name, lock in locks.by_name.items():
                for ticket in lock.holders.values():
                    known = self._of_token.setdefault(ticket.token, ticket.request)
                    if known != ticket.request:
                        raise Violation("tokens", f"{ticket.token} was given to {known} and to {ticket.request}")
                    if not ticket.shared and not lock.permits:
                        self._latest[name] = max(self._latest.get(name, 0), ticket.token)

    def _gone(self, key: object, now: float) -> None:
        due = self.due.pop(key, None)
        if due is not None:
            self.expired += 1
            if now < due - 1e-6:
                raise Violation("never early", f"{key} is gone {due - now:.4f} s before its time")

    def _fenced(self, operation: cmd.Fenced, result: cmd.Result) -> None:
        if isinstance(result, str):
            self.refused += 1
            return
        self.fenced += 1
        if operation.token < self._latest.get(operation.name, 0):
            raise Violation(
                "fences", f"{operation.name}: a write with {operation.token} was applied after {self._latest}"
            )

    def told(self, machine: Machine, request: LockRequest, *, shared: bool, permits: int) -> None:
        """Called when a process learns that its request was granted."""
        assert request.state is RequestState.HELD
        self.granted += 1
        others = self._beliefs.setdefault(request.name, [])
        mine = Belief(machine, machine.incarnation, request, shared, permits)
        others[:] = [other for other in others if other.holds]
        if mine.holds:
            alike = [other for other in others if not (shared and other.shared)]
            if len(alike) >= max(permits, 1):
                raise Violation(
                    "one holder",
                    f"{request.name}: {machine.address} is told that it holds it, with {request.token}; so believe "
                    f"{[(other.machine.address, other.request.token) for other in alike]}",
                )
            others.append(mine)
