"""A cluster grows from one node, replaces its nodes, and shrinks again, while every node writes and members are killed.

These are violations: an acknowledged write is lost; a refused write is there; the nodes differ; a removed node doesn't
stop by itself; a write takes longer than `stall` seconds although the cluster has a leader and a majority. (The goal is
two election timeouts, which is one second. The limit is higher, so that the test doesn't fail on a busy machine.)
"""

import random
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

from replidict.testing.cluster import free_addresses
from tests.chaos.account import Account
from tests.chaos.faults import CHANGE_WITHIN, removed, voters
from tests.chaos.loops import Loops
from tests.support.clusters import wait_until
from tests.support.processes import Process, equal_copies, leader

TIMEOUT = 10.0  # seconds for each operation
CLIENTS = 2  # number of writers on each node
EXPECTED = ("Died", "NotCommitted", "OutcomeUnknown", "RemovedError")


class Load(Loops):
    """Writers on every node."""

    def __init__(self, nodes: list[Process], account: Account) -> None:
        super().__init__()
        self._account = account
        self._took: list[tuple[float, float]] = []  # start and end of each write
        self.excused: list[tuple[float, float]] = []  # when a fault had cost the leader or the majority
        for number, node in enumerate(nodes):
            for client in range(CLIENTS):
                self.start(self._write, node, f"a{number}.{client}")

    def _write(self, node: Process, name: str) -> None:
        for number in self.rounds():
            if not (node.alive and self._add(node, f"{name}-{number}", number)):
                self.stopping.wait(0.02)

    def _add(self, node: Process, key: str, value: int) -> bool:
        """Add a key, and record the answer. Returns whether it was acknowledged."""
        answer = node.call("add", key, value, timeout=TIMEOUT)
        if answer.error != "Died":
            self._took.append((answer.call, answer.ret or time.monotonic()))
        if answer.error is not None:
            self._account.note_error(answer.error, answer.message, EXPECTED)
        if not answer.surely_not:
            self._account.note_add(key, value, answer.value)
        return answer.ok

    def longest(self, *, excused: bool) -> float:
        """Return the duration of the longest write, either among those that were allowed to take longer or among the
        others."""
        chosen = [(call, end) for call, end in self._took if excused == self._is_excused(call, end)]
        return max((end - call for call, end in chosen), default=0.0)

    def _is_excused(self, call: float, end: float) -> bool:
        return any(call < until and end > since for since, until in self.excused)


class Life(Account):
    """The cluster, and the changes and faults that it goes through."""

    def __init__(self, root: Path, most: int, rng: random.Random) -> None:
        super().__init__()
        self.nodes = [
            Process(root / f"n{number}", address, timeout=30, options={"log_retain": 500})
            for number, address in enumerate(free_addresses(most))
        ]
        self.members = [self.nodes[0].start()]
        self.kills: Counter[str] = Counter()
        self._rng = rng
        self.load = Load(self.nodes, self)

    def say(self, what: str) -> None:
        super().say(f"{len(self.members)} members  {what}")

    def any_member(self, *others: Process) -> Process:
        """Return a random member that is running and is none of `others`."""
        return self._rng.choice([node for node in self.members if node not in others and node.alive])

    def come(self, node: Process, *, killed: bool) -> None:
        """Let a node join through a random member, and wait until it is a voter. If `killed`, kill it once while it
        joins."""
        began = time.monotonic()
        node.join(str(self.any_member(node).address))
        if killed:
            node.start(wait=False)
            time.sleep(self._rng.uniform(0.2, 1.2))
            node.kill()
            self.kills["joining"] += 1
        self.members.append(node.start())
        wait_until(lambda: node.address in voters(self.any_member()), f"{node.path.name} is a voter", CHANGE_WITHIN)
        self.say(f"{node.path.name} is in after {time.monotonic() - began:.2f} s")

    def go(self, node: Process, *, down: bool) -> None:
        """Remove a member through another one, and delete its directory. If `down`, the member is killed first."""
        with self._kill(node) if down else nullcontext():
            self.members.remove(node)
        wait_until(lambda: removed(node, self.any_member()), f"{node.path.name} is removed", CHANGE_WITHIN)
        if not down:
            wait_until(lambda: node.status().get("role") == "removed", f"{node.path.name} has stopped by itself")
            node.close()
        shutil.rmtree(node.path)
        self.say(f"{node.path.name} is out{', which was down' if down else ''}")

    @contextmanager
    def _kill(self, node: Process) -> Iterator[str]:
        """Kill a member, and yield its role. After the block, wait for a leader. If the kill cost the cluster its
        leader or its majority, writes may take longer until then."""
        role = "leader" if node.status().get("is_leader") else "follower"
        self.kills[role] += 1
        began = time.monotonic()
        excused = role == "leader" or len(self.members) < 3
        node.kill()
        yield role
        if len(self.members) > 1 or node.alive:
            leader(self.members)
        if excused:
            self.load.excused.append((began, time.monotonic()))

    def trouble(self) -> None:
        """Kill a member, half of the time the leader, and start it again."""
        node = leader(self.members) if self._rng.random() < 0.5 else self.any_member()
        with self._kill(node) as role:
            if self._rng.random() < 0.5:
                time.sleep(self._rng.uniform(0.1, 1.5))
            node.start()
        assert node.call("wait_ready", 30).value is True
        self.say(f"{node.path.name} was killed as a {role}, and is back")


def run(
    root: Path, *, most: int, left: int, seed: int, replaced: int | None = None, stall: float = 3.0
) -> dict[str, Any]:
    """Run the chaos test and return its summary. `replaced` is the number of nodes to replace, by default all."""
    rng = random.Random(seed)
    life = Life(root, most, rng)
    try:
        with life.load:
            for number, node in enumerate(life.nodes[1:]):
                life.come(node, killed=number % 2 == 1)
                life.trouble()
            for number, node in enumerate(rng.sample(life.nodes, most if replaced is None else replaced)):
                life.go(node, down=number % 2 == 1)
                life.trouble()
                life.come(node, killed=number % 3 == 1)
            while len(life.members) > left:
                life.go(rng.choice(life.members), down=False)
                life.trouble()
        content = equal_copies(life.members)
        assert sorted(voters(life.any_member())) == sorted(str(node.address) for node in life.members)
    finally:
        for node in life.nodes:
            node.kill()
    if (longest := life.load.longest(excused=False)) > stall:
        life.violated(f"a write took {longest:g} s")
    figures = {
        "seed": seed,
        "seconds": round(life.elapsed, 1),
        **life.check(content),
        "kills": dict(life.kills),
        "longest write": round(longest, 3),
        "longest write without leader or majority": round(life.load.longest(excused=True), 3),
    }
    return life.summary(figures)
