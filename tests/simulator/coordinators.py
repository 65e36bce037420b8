"""Processes on every node that use ttls, leases, locks, semaphores and fenced writes.

Rules:

1. Each process has at most one lock or request and one lease at a time, and gives them up after a while. It uses the
   package's own `LockRequests` and `HeldLeases`.
2. Every key with a ttl is new, so it is clear when it must expire. Some keys are counters: a second increment with a
   shorter ttl must not make them expire earlier. From level 6 on, every other key also has a wall-clock deadline.
3. At the end, all processes release everything. Soon after the longest ttl, nothing may be left.
"""

import random
from functools import partial

from replidict.errors import LockLost, ReplidictError
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.leases import HeldLease, milliseconds
from replidict.local_copy.locks import LockRequest, LockSpec, RequestState
from replidict.local_copy.proposals import Write
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.checks.coordination import CoordinationChecks
from tests.simulator.checks.healing import members
from tests.simulator.machines import Machine

TTLS = (1.0, 3.0, 6.0)
NAMES = (("lock", 0), ("shared", 0), ("pool", 2))
MORTAL = encode("mortal")
"""The value of the keys that have a ttl, except for counters."""


class Coordinator:
    """The process on one machine."""

    def __init__(self, machine: Machine, checks: CoordinationChecks) -> None:
        self._machine = machine
        self._checks = checks
        self._rng = random.Random(f"{machine.cluster.seed} {machine.name} coordinator")
        self._loop = machine.cluster.loop
        self._stopped = False
        self._count = 0
        self._request: LockRequest | None = None
        self._lease: HeldLease | None = None
        machine.on_start.append(self._started)

    def _started(self) -> None:
        node = self._machine.node
        assert node is not None
        node.locks.holder = f"{self._machine.address} {self._machine.incarnation}"
        self._request = None
        self._lease = None
        self._later(self._machine.incarnation)

    def _later(self, incarnation: int) -> None:
        self._loop.after(self._rng.expovariate(1 / 0.7), partial(self._act, incarnation))

    def stop(self) -> None:
        """Release everything."""
        self._stopped = True
        if self._machine.node is not None:
            self._release_resources(self._machine.node)

    def _release_resources(self, node: DictCopy) -> None:
        if self._request is not None:
            node.locks.withdraw(self._request)
            self._request = None
        if self._lease is not None:
            node.leases.revoke(self._lease, "stopped")
            self._lease = None

    def _act(self, incarnation: int) -> None:
        machine = self._machine
        rng = self._rng
        node = machine.node
        if self._stopped or node is None or machine.incarnation != incarnation:
            return
        self._later(incarnation)
        if machine.paused:
            return
        try:
            rng.choice((self._set, self._set, self._ask, self._ask, self._ask, self._fence, self._fence, self._open))(
                node
            )
        except ReplidictError:
            pass  # the node is about to stop

    def _set(self, node: DictCopy) -> None:
        """Store a key with a ttl, or one that is attached to the lease."""
        self._count += 1
        key = f"ttl {self._machine.name} {self._machine.incarnation} {self._count}"
        ttl = self._rng.choice(TTLS)
        lease = self._lease
        is_dated = self._count % 2 == 0
        now_ms = milliseconds(self._loop.now)
        expiring: cmd.Operation
        if lease is not None and lease.granted and self._rng.random() < 0.3:
            expiring = cmd.Expiring(cmd.Put(encode_key(key), encode("leased")), None, lease.id)
        elif self._count % 3 == 0:
            self._checks.promised(key, ttl)
            self._count_twice(node, key, ttl, now_ms if is_dated else None)
            return
        else:
            self._checks.promised(key, ttl)
            put = cmd.Put(encode_key(key), MORTAL)
            ttl_ms = milliseconds(ttl)
            if not is_dated:
                expiring = cmd.Expiring(put, ttl_ms, None)
            elif self._count % 4:
                expiring = cmd.DatedAdd(put.key, put.value, ttl_ms, now_ms)
            else:
                expiring = cmd.Transact([], [cmd.DatedPut(put, ttl_ms, None, now_ms + ttl_ms)])
        node.proposals.submit(Write(expiring, 100, lambda: None))

    def _count_twice(self, node: DictCopy, key: str, ttl: float, now_ms: int | None) -> None:
        """Create a counter, and increment it again with a short ttl, which must not replace the first."""

        def increment(seconds: float) -> cmd.Operation:
            fields = encode_key(key), encode(1), encode(0), milliseconds(seconds)
            return cmd.IncrementExpiring(*fields) if now_ms is None else cmd.DatedIncrement(*fields, now_ms)

        def on_answer() -> None:
            if first.error is not None:  # the second increment may then create the counter, with its own ttl
                self._checks.due.pop(key, None)

        first = Write(increment(ttl), 100, on_answer)
        node.proposals.submit(first)
        node.proposals.submit(Write(increment(0.1), 100, lambda: None))

    def _ask(self, node: DictCopy) -> None:
        """Request a lock, or release or withdraw the current one."""
        if self._request is not None and self._request.state is not RequestState.OVER:
            if self._rng.random() < 0.7:
                node.locks.withdraw(self._request)
                self._request = None
            return
        name, permits = self._rng.choice(NAMES)
        shared = name == "shared" and self._rng.random() < 0.5
        spec = LockSpec(name, self._rng.choice(TTLS), shared, permits, "")
        told = False

        def woken() -> None:
            nonlocal told
            if request.state is RequestState.HELD and not told:
                told = True
                self._checks.told(self._machine, request, shared=shared, permits=permits)

        request = node.locks.request(spec, woken)
        self._request = request
        node.locks.ask(request, spec, self._rng.random() < 0.8)

    def _fence(self, node: DictCopy) -> None:
        """Write with the token of the current lock, which may have been lost."""
        if self._request is not None and self._request.token:
            fenced = cmd.Fenced(self._request.name, self._request.token, cmd.Put(encode_key("fenced"), encode("x")))
            node.proposals.submit(Write(fenced, 100, lambda: None))
            try:
                node.locks.check(self._request)
            except LockLost:
                self._request = None

    def _open(self, node: DictCopy) -> None:
        """Open a lease, or revoke the current one."""
        if self._lease is None or self._lease.lost.is_set():
            self._lease, _ = node.leases.ask(self._rng.choice(TTLS), lambda: None)
        elif self._rng.random() < 0.3:
            node.leases.revoke(self._lease, "no use any more")
            self._lease = None


def nothing_is_left(cluster: Cluster) -> None:
    """Check that all keys with a ttl, all locks and all leases are gone in time after the last fault."""

    def left() -> list[str]:
        for machine in members(cluster):  # a removed node may not know yet that it was removed
            if machine.node is not None:
                state = machine.node.machine
                mortal = [str(key) for key in state.items if str(key).startswith("ttl ")]
                found = mortal + [f"lock {name}" for name in state.coordination.locks.by_name]
                found += [f"lease {lease}" for lease in state.coordination.leases.open]
                if found:
                    return [f"{machine.address}: {each}" for each in found]
        return []

    cluster.loop.run_until(cluster.loop.now + max(TTLS) * 1.1 + 3.0, lambda: not left())
    if found := left():
        raise Violation("never late", f"still there: {found}")
