"""A cluster grows from one node, replaces its nodes, and shrinks again, while every node writes and members are killed.

These are violations: an acknowledged write is lost; a refused write is there; the nodes differ; a removed node doesn't
stop by itself; a write takes longer than `stall` seconds although the cluster has a leader and a majority. (The goal is
two election timeouts, which is one second. The limit is higher, so that the test doesn't fail on a busy machine.)
"""

from __future__ import annotations

import random
import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.campaigns.account import Account
from tests.clusters import wait_until
from tests.processes import Answer, Process, equal_copies, leader, own_addresses

TIMEOUT = 10.0  # seconds for each operation
CHANGE_WITHIN = 60.0  # seconds to add or remove a member, including faults
CLIENTS = 2  # number of writers on each node


class Load(Account):
    """Writers on every node, and the answers that they got."""

    def __init__(self, nodes: list[Process]) -> None:
        super().__init__()
        self.errors: Counter[str] = Counter()
        self.took: list[tuple[float, float, str]] = []  # start, end and node of each write
        self.excused: list[tuple[float, float]] = []  # when a fault had cost the leader or the majority
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._write, args=(node, f"a{number}.{client}"), daemon=True)
            for number, node in enumerate(nodes)
            for client in range(CLIENTS)
        ]
        for thread in self._threads:
            thread.start()

    def _write(self, node: Process, name: str) -> None:
        number = 0
        while not self._stopping.is_set():
            if not node.alive:
                self._stopping.wait(0.02)
                continue
            number += 1
            key = f"{name}-{number}"
            answer = node.call("add", key, number, timeout=TIMEOUT)
            with self.mutex:
                self._note(node, key, number, answer)
            if not answer.ok:
                self._stopping.wait(0.02)

    def _note(self, node: Process, key: str, number: int, answer: Answer) -> None:
        if answer.error != "Died":
            self.took.append((answer.call, answer.ret or time.monotonic(), str(node.path.name)))
        if answer.value is True:
            self.added[key] = number
        elif answer.ok:
            self.violations.append(f"add({key!r}) returned False the first time: applied twice")
        else:
            self.errors[str(answer.error)] += 1
            if not answer.surely_not:
                self.maybe_added[key] = number
            if answer.error not in ("Died", "NotCommitted", "OutcomeUnknown", "RemovedError"):
                self.violations.append(f"{answer.error}: {answer.message}")

    @contextmanager
    def excuse(self) -> Iterator[None]:
        """Allow writes to take longer during this context."""
        start = time.monotonic()
        try:
            yield
        finally:
            self.excused.append((start, time.monotonic()))

    def stop(self) -> None:
        """Stop the writers, and wait until every write has ended."""
        self._stopping.set()
        for thread in self._threads:
            thread.join(60)
            assert not thread.is_alive(), "every write ends"

    def longest(self, *, excused: bool) -> float:
        """Return the duration of the longest write, either among those that were allowed to take longer or among the
        others."""
        return max(
            (
                end - call
                for call, end, _ in self.took
                if excused == any(call < until and end > since for since, until in self.excused)
            ),
            default=0.0,
        )


class Life:
    """The cluster, and the changes and faults that it goes through."""

    def __init__(self, root: Path, most: int, rng: random.Random, say: Callable[[str], None]) -> None:
        addresses = own_addresses(most)
        self.nodes = [
            Process(root / f"n{number}", address, timeout=30, options={"log_retain": 500})
            for number, address in enumerate(addresses)
        ]
        self.members: list[Process] = []
        self.kills: Counter[str] = Counter()
        self._rng, self._say, self._start = rng, say, time.monotonic()
        self.nodes[0].start()
        self.members.append(self.nodes[0])
        self.load = Load(self.nodes)

    def _tell(self, what: str) -> None:
        self._say(f"{time.monotonic() - self._start:6.1f} s  {len(self.members)} members  {what}")

    def _asked(self, *others: Process) -> Process:
        return self._rng.choice([node for node in self.members if node not in others and node.alive])

    def come(self, node: Process, *, killed: bool) -> None:
        """Let a node join through a random member, and wait until it is a voter. If `killed`, kill it once while it
        joins."""
        began = time.monotonic()
        node.join(str(self._asked(node).address))
        if killed:
            node.start(wait=False)
            time.sleep(self._rng.uniform(0.2, 1.2))
            node.kill()
            self.kills["joining"] += 1
        node.start()
        self.members.append(node)
        wait_until(lambda: str(node.address) in self._voters(), f"{node.path.name} is a voter", CHANGE_WITHIN)
        self._tell(f"{node.path.name} is in after {time.monotonic() - began:.2f} s")

    def _voters(self) -> list[str]:
        answer = self._asked().call("members")
        return [address for address, voter, *_ in answer.value if voter] if answer.ok else []

    def go(self, node: Process, *, down: bool) -> None:
        """Remove a member through another one, and delete its directory. If `down`, the member is killed first."""
        if down:
            with self._kill(node):
                self.members.remove(node)
            self._remove(node)
            node.kill()
        else:
            self.members.remove(node)
            self._remove(node)
            wait_until(lambda: node.status().get("role") == "removed", f"{node.path.name} has stopped by itself")
            node.close()
        shutil.rmtree(node.path)
        self._tell(f"{node.path.name} is out{', which was down' if down else ''}")

    def _remove(self, node: Process) -> None:
        deadline = time.monotonic() + CHANGE_WITHIN
        while True:
            answer = self._asked(node).call("remove_peer", node.address, timeout=TIMEOUT)
            if answer.ok or "is no member" in answer.message:
                return
            assert time.monotonic() < deadline, f"could not remove {node.path.name}: {answer}"

    @contextmanager
    def _kill(self, node: Process) -> Iterator[None]:
        """Kill a member. If that costs the cluster its leader or its majority, writes may take longer until the others
        have a leader again."""
        led = node.status().get("is_leader", False)
        self.kills["leader" if led else "follower"] += 1
        with self.load.excuse() if led or len(self.members) < 3 else _nothing():
            node.kill()
            yield
            if len(self.members) > 1:
                leader([each for each in self.members if each.alive])

    def trouble(self) -> None:
        """Kill a member, half of the time the leader, and start it again."""
        node = leader(self.members) if self._rng.random() < 0.5 else self._asked()
        led = node.status().get("is_leader", False)
        with self.load.excuse() if led or len(self.members) < 3 else _nothing():
            node.kill()
            self.kills["leader" if led else "follower"] += 1
            if self._rng.random() < 0.5:
                time.sleep(self._rng.uniform(0.1, 1.5))
            node.start()
            leader(self.members)
        assert node.call("wait_ready", 30).value is True
        self._tell(f"{node.path.name} was killed{', which led,' if led else ''} and is back")

    def end(self) -> None:
        """Stop the writers and kill all nodes."""
        self.load.stop()
        for node in self.nodes:
            node.kill()


@contextmanager
def _nothing() -> Iterator[None]:
    yield


def run(
    root: Path,
    *,
    most: int,
    left: int,
    seed: int,
    replaced: int | None = None,
    stall: float = 3.0,
    say: Callable[[str], None] = lambda line: None,
) -> dict[str, Any]:
    """Run the campaign and return its summary. `replaced` is the number of nodes to replace, by default all."""
    rng = random.Random(seed)
    life = Life(root, most, rng, say)
    load = life.load
    try:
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
        load.stop()
        content = equal_copies(life.members)
        assert sorted(life._voters()) == sorted(str(node.address) for node in life.members)
    finally:
        life.end()
    lost, longest = load.lost(content), load.longest(excused=False)
    if longest > stall:
        load.violated(f"a write took {longest:g} s")
    return {
        "seed": seed,
        "seconds": round(time.monotonic() - life._start, 1),
        "acknowledged": len(load.added),
        "lost": len(lost),
        "errors": dict(load.errors),
        "kills": dict(life.kills),
        "longest_write": round(longest, 3),
        "longest_write_without_leader_or_majority": round(load.longest(excused=True), 3),
        "violations": load.violations[:20],
    }
