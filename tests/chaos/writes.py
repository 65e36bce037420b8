"""Adds, counters and registers on every node, under faults of every kind.

These are violations: an acknowledged write is lost or applied twice; the nodes differ; a counter is wrong; the history
is not linearizable; a node stops; not all nodes serve again within 10 s after a fault.
"""

import random
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tests.chaos.account import Account
from tests.chaos.faults import USUAL, Faults, longest_gap
from tests.chaos.loops import Loops
from tests.support.history import Operation
from tests.support.linearizability import check
from tests.support.processes import Answer, Network, Process, equal_copies, processes, start_all

TIMEOUT = 5.0  # seconds for each operation
BURST = 20  # number of concurrent adds per client
REGISTERS = 4  # number of registers that are used at the same time
EPOCH = 4.0  # seconds after which the clients move on to new registers
COUNTERS = ("counter0", "counter1")
EXPECTED = ("Died", "NotCommitted", "OutcomeUnknown", "ReadTimeout")


class Clients(Loops):
    """The load: on each node, one client adds keys, one increments counters, and two use registers."""

    def __init__(self, nodes: list[Process], account: Account, seed: int) -> None:
        super().__init__()
        self._account = account
        self.history: list[Operation] = []
        self.returns: list[float] = []
        """The end of each acknowledged operation."""
        for number, node in enumerate(nodes):
            self.start(self._add, node, f"a{number}")
            self.start(self._count, node, random.Random(f"{seed} c{number}"))
            for name in (f"r{number}", f"s{number}"):
                self.start(self._registers, node, name, random.Random(f"{seed} {name}"))

    def _rounds_on(self, node: Process) -> Iterator[int]:
        """Like `rounds`, but wait while the node is down."""
        for number in self.rounds():
            if node.alive:
                yield number
            else:
                self.stopping.wait(0.01)

    def _noted(self, answer: Answer) -> Answer:
        """Record the end of an operation of any kind."""
        if answer.error is not None:
            self._account.note_error(answer.error, answer.message, EXPECTED)
        elif answer.ret is not None:
            self.returns.append(answer.ret)
        return answer

    def _add(self, node: Process, name: str) -> None:
        for number in self._rounds_on(node):
            burst = {f"{name}-{value}": value for value in range(number * BURST, (number + 1) * BURST)}
            futures = {key: node.submit("add", key, value, timeout=TIMEOUT) for key, value in burst.items()}
            for key, future in futures.items():
                if not (answer := self._noted(future.result(90))).surely_not:
                    self._account.note_add(key, burst[key], answer.value)

    def _count(self, node: Process, rng: random.Random) -> None:
        """Increment shared counters by compare-and-set. Each success counts as one increment."""
        for _ in self._rounds_on(node):
            key = rng.choice(COUNTERS)
            read = self._noted(node.call("get", key, linearizable=True, timeout=TIMEOUT))
            if read.ok and read.value is None:
                self._noted(node.call("add", key, 0, timeout=TIMEOUT))
            elif read.ok:
                answer = self._noted(node.call("compare_and_set", key, read.value, read.value + 1, timeout=TIMEOUT))
                if answer.value is not False and not answer.surely_not:
                    self._account.note_increment(key, read.value + 1 if answer.ok else None)

    def _read(self, node: Process, key: str, through_view: bool) -> Answer:
        if through_view:
            return node.call("get_through_view", key, timeout=TIMEOUT)
        return node.call("get", key, linearizable=True, timeout=TIMEOUT)

    def _registers(self, node: Process, name: str, rng: random.Random) -> None:
        seen = 0
        for number in self._rounds_on(node):
            key = f"register{int(self._account.elapsed / EPOCH)}-{rng.randrange(REGISTERS)}"
            value = int(f"{number}{ord(name[0]) % 10}{name[1:]}")
            kind = rng.choices(["get", "set", "compare_and_set", "pop"], [5, 3, 3, 1])[0]
            argument: Any = None
            if kind == "get":
                answer = self._read(node, key, through_view=rng.random() < 0.5)
                seen = seen if answer.value is None else answer.value
            elif kind == "set":
                argument = value
                answer = node.call("set", key, value, timeout=TIMEOUT)
            elif kind == "compare_and_set":
                argument = (seen, value)
                answer = node.call("compare_and_set", key, seen, value, timeout=TIMEOUT)
            else:
                answer = node.call("pop", key, None)
            if not self._noted(answer).surely_not and (answer.ok or kind != "get"):
                self.history.append(Operation(name, answer.call, answer.ret, kind, key, argument, answer.value))


def run(root: Path, *, seconds: float, seed: int, nodes: int = 3, plan: Sequence[str] = ()) -> dict[str, Any]:
    """Run the chaos test and return its summary. For `seconds` and `plan`, see `Faults.inject`."""
    outages: defaultdict[str, float] = defaultdict(float)  # by kind of fault: the longest time without any answer
    installed: dict[int, int] = {}  # number of installed snapshots by pid
    content: dict[str, Any] = {}
    # The log is short, so nodes that were away also need snapshots.
    with Network(nodes) as network, processes(root, nodes, network=network, options={"log_retain": 500}) as members:
        account = Account()
        faults = Faults(account, members, network, seed, (0.3, 1.0, 2.5) if plan else (0.3, 1.0, 2.0, 4.0, 5.5))
        with Clients(members, account, seed) as clients:
            for kind, began in faults.each(seconds, plan, USUAL):
                installed.update({node.pid: node.status().get("installed", 0) for node in members})
                returns = sorted(ret for ret in clients.returns.copy() if ret >= began)
                outages[kind] = max(outages[kind], round(longest_gap(began, returns), 2))
        with account.failures_are_violations():
            start_all(members)
            content = equal_copies(members)
        installed.update({node.pid: node.status().get("installed", 0) for node in members})
    verdict = check(clients.history, seconds=120)
    if verdict.outcome == "not linearizable":
        account.violated(str(verdict))
    outages["at any time"] = round(longest_gap(min(clients.returns), sorted(clients.returns)), 2)
    figures = {
        "seed": seed,
        "seconds": seconds,
        "operations acknowledged": len(clients.returns),
        **account.check(content, *COUNTERS),
        "history": {"operations": len(clients.history), "verdict": verdict.outcome},
        "faults": faults.summary(),
        "longest without any answer": dict(outages),
        "snapshots installed": sum(installed.values()),
    }
    return account.summary(figures)
