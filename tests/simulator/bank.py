"""Transactions under faults: on every node, tellers transfer money, change a duty roster, and take seats.

Every state on every node must keep these rules: the total amount of money is constant, somebody is on duty (write
skew), and no more seats are taken than exist (phantoms). The results that the tellers get must be strictly
serializable, which `tests.support.linearizability` checks.
"""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from replidict.api.transaction import Transaction
from replidict.api.transaction_state import TransactionState
from replidict.calls.keyspace import Keyspace
from replidict.calls.value_codec import ValueCodec
from replidict.fsm import commands as cmd
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, decode
from replidict.local_copy.proposals import Write
from replidict.options import Options
from replidict.testing.simulator.loop import Violation
from tests.simulator.all_faults import AllFaults
from tests.simulator.checked_cluster import Cluster
from tests.simulator.checks.healing import compare, heal
from tests.simulator.clients import History
from tests.simulator.machines import Machine
from tests.simulator.operators import Operator
from tests.simulator.run_under_faults import new_cluster
from tests.support.history import Operation
from tests.support.linearizability import check

ACCOUNTS = ("alice", "bob", "carol")
DUTIES = ("duty 0", "duty 1")
SEATS = 4
AMOUNT = 100
PAUSE = 0.15
"""Mean number of seconds between two transactions of a teller."""

T = Transaction[Any, Any]


def money(state: StateMachine) -> str | None:
    """Check that the total amount of money has not changed."""
    held = [state.items.get(name) for name in ACCOUNTS]
    if held == [None] * len(held):
        return None  # the accounts don't exist yet
    amounts = [None if item is None else decode(item.value)[0] for item in held]
    whole = None not in amounts and sum(amounts) == AMOUNT * len(ACCOUNTS)  # type: ignore[arg-type]  # none is None
    return None if whole else f"the accounts hold {amounts}"


def duty(state: StateMachine) -> str | None:
    """Check that one of the two is on duty."""
    items = [item for name in DUTIES if (item := state.items.get(name)) is not None]
    return None if not items or any(decode(item.value)[0] for item in items) else "nobody is on duty"


def seats(state: StateMachine) -> str | None:
    """Check that no more seats are taken than exist."""
    count = sum(key.startswith("seat") for key in state.items if isinstance(key, str))
    return None if count <= SEATS else f"{count} seats are taken"


class Teller:
    """Runs transactions on one machine in simulated time, as `transact` does."""

    def __init__(self, name: str, machine: Machine, told: list[Operation], rng: random.Random) -> None:
        self.name = name
        self._machine = machine
        self._told = told
        self._rng = rng
        self._count = 0
        self._pending: tuple[int, float, cmd.Transact, Write] | None = None
        self._seen_values: dict[Any, Any] = {}
        self.conflicts = 0
        self.done = 0
        self.stopped = False
        machine.on_start.append(self._later)
        machine.on_end.append(self.unknown)

    def _later(self) -> None:
        self._machine.cluster.loop.after(
            self._rng.expovariate(1 / PAUSE), partial(self._begin, self._machine.incarnation)
        )

    def _begin(self, incarnation: int) -> None:
        machine = self._machine
        if self.stopped or machine.node is None or machine.incarnation != incarnation:
            return
        if machine.paused or not machine.node.is_readable:  # a read would have to wait
            self._later()
            return
        self._count += 1
        node = machine.node
        options = machine.cluster.options
        state = TransactionState(node, Keyspace(node, options), ValueCodec(DEFAULT_CODEC, options))
        t: T = Transaction(state)
        bodies: list[Callable[[T], None]] = [
            self._open,
            self._transfer,
            self._leave,
            self._come,
            self._sit,
            self._stand,
        ]
        self._rng.choices(bodies, [1, 6, 3, 1, 8, 4])[0](t)
        operation, size = state.command().operation()
        if not operation.writes:
            self._later()
            return
        write = Write(operation, size, lambda: self._answered(called, operation, write))
        called = machine.time
        machine.cluster.trace.note(self.name, "call", operation)
        machine.node.proposals.submit(write)
        # If there is no answer in time, the outcome is unknown, and the history says so.
        self._pending = (incarnation, called, operation, write)
        machine.cluster.loop.after(2.0, partial(self._give_up, incarnation, write))

    def _give_up(self, incarnation: int, write: Write) -> None:
        machine = self._machine
        waits = self._pending is not None and self._pending[3] is write
        if waits and machine.incarnation == incarnation and machine.node is not None:
            if not machine.node.proposals.give_up(write):
                self.unknown()
            self._pending = None
            self._later()

    def unknown(self) -> None:
        """Record that the outcome of the current transaction is unknown."""
        if self._pending is not None and self._pending[3].sent:
            _, called, operation, _ = self._pending
            self._told.append(_operation(self.name, called, None, operation, None, self._seen_values))
        self._pending = None

    def _answered(self, called: float, operation: cmd.Transact, write: Write) -> None:
        if self._pending is None or self._pending[3] is not write:
            return
        if write.error is not None:
            self.unknown()
            return
        self._pending = None
        if isinstance(write.result, str | bytes):
            raise Violation("results", f"{self.name}: {operation} gave {write.result!r}")
        if isinstance(write.result, int):
            self.done += 1
            self._told.append(_operation(self.name, called, self._machine.time, operation, True, self._seen_values))
        else:
            self.conflicts += 1
        self._later()

    # -- bodies -------------------------------------------------------------------------------------------------------

    def _mark(self, value: Any) -> list[Any]:
        return [value, f"{self.name}#{self._count}"]

    def _read(self, t: T, *keys: str) -> list[Any]:
        self._seen_values = {key: t.get(key) for key in keys}
        return [None if value is None else value[0] for value in self._seen_values.values()]

    def _open(self, t: T) -> None:
        if self._read(t, *ACCOUNTS) == [None] * len(ACCOUNTS):
            t.update({name: self._mark(AMOUNT) for name in ACCOUNTS})

    def _transfer(self, t: T) -> None:
        source, target = self._rng.sample(ACCOUNTS, 2)
        held, other = self._read(t, source, target)
        if held:
            t[source] = self._mark(held - 1)
            assert t[source][0] == held - 1  # a transaction sees its own writes
            t[target] = self._mark(other + 1)

    def _leave(self, t: T) -> None:
        mine, other = self._rng.sample(DUTIES, 2)
        on, other_on = self._read(t, mine, other)
        if on and other_on:
            t[mine] = self._mark(False)

    def _come(self, t: T) -> None:
        self._seen_values = {}
        t[self._rng.choice(DUTIES)] = self._mark(True)

    def _sit(self, t: T) -> None:
        self._seen_values = {}
        if self._rng.random() < 0.5:
            taken = sum(key.startswith("seat") for key in t)
        else:  # this depends only on the prefix
            taken = len(t.sub("seat ")) if self._rng.random() < 0.5 else len(t.scan("seat ", limit=SEATS))
        if taken < SEATS:
            t[f"seat {self.name}#{self._count}"] = self._mark(True)

    def _stand(self, t: T) -> None:
        taken = [key for key in sorted(map(str, self._machine.node.machine.items)) if key.startswith("seat")]  # type: ignore[union-attr]
        if taken:
            key = self._rng.choice(taken)
            if self._read(t, key) != [None]:
                del t[key]


def _operation(
    client: str, call: float, ret: float | None, operation: cmd.Transact, result: Any, seen: dict[Any, Any]
) -> Operation:
    """Return a transaction's reads and writes for the checker. Values are identified by their marks."""
    reads = [(key, None if value is None else value[1]) for key, value in seen.items()]
    writes = [
        (decode(write.key), decode(write.value)[1] if isinstance(write, cmd.Put) else None)
        for write in operation.writes
        if not isinstance(write, cmd.Expiring)  # this workload has none
    ]
    return Operation(client, call, ret, "transact", None, (reads, writes), result)


@contextmanager
def a_bank(seed: int, options: Options) -> Iterator[tuple[Cluster, list[Teller], list[Operation]]]:
    """Create a cluster with two tellers on each node."""
    with new_cluster(seed, 3, options) as cluster:
        told: list[Operation] = []
        tellers = [
            Teller(f"{machine.name}.{number}", machine, told, random.Random(f"{seed} {machine.name} {number}"))
            for machine in cluster.machines.values() for number in range(2)
        ]  # fmt: skip
        cluster.checker.states.rules += [money, duty, seats]
        yield cluster, tellers, told


def simulate_bank(seed: int, *, seconds: float = 20.0) -> tuple[Violation | None, int, int]:
    """Run one seed under faults. Returns the violation, if any, and the numbers of completed and conflicting
    transactions."""
    with a_bank(seed, Options()) as (cluster, tellers, told):
        nemesis = AllFaults(cluster, random.Random(f"seed {seed} faults"), drift=0.08)
        try:
            cluster.start()
            nemesis.start()
            nemesis.revive()
            cluster.loop.run_until(seconds)
            for teller in tellers:
                teller.stopped = True
            nemesis.stop()
            heal(cluster, History(), Operator(cluster, random.Random(f"seed {seed} operator")))
            for teller in tellers:
                teller.unknown()
            compare(cluster)
            verdict = check(told, seconds=10.0)
            if verdict.outcome == "not linearizable":
                raise Violation("strict serializability", str(verdict))
        except Violation as violation:
            return violation, 0, 0
        return None, sum(teller.done for teller in tellers), sum(teller.conflicts for teller in tellers)
