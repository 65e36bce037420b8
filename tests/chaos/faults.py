"""Injects faults into a chaos test's nodes, one at a time, and measures how soon all nodes serve again."""

import random
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from math import inf

from tests.chaos.account import Account, distribution
from tests.support.clusters import wait_until
from tests.support.processes import Network, Process, leader

SERVED_WITHIN = 10.0  # seconds after all dicts are open again
CHANGE_WITHIN = 60.0  # seconds to add or remove a member

KILLS = ("kill one", "kill the leader", "kill two", "kill all")
CUTS = ("cut off one", "cut off the leader", "one hears nothing", "the leader is not heard")
USUAL = (*KILLS, "pause one", "pause the leader", "pause all", *CUTS)


class Faults:
    """Injects one fault after the other, and records how long the nodes take to recover."""

    def __init__(
        self, account: Account, nodes: list[Process], network: Network | None, seed: int, lasting: Sequence[float]
    ) -> None:
        """`lasting`: the possible durations of a fault, in seconds."""
        self._account = account
        self._nodes = nodes
        self._network = network
        self._lasting = lasting
        rng = random.Random(seed)
        self._rng = rng
        self.recoveries: defaultdict[str, list[float]] = defaultdict(list)
        """For each kind of fault: how long it took each time until all nodes served again."""
        self.deaths: dict[int, float] = {}
        """For each process that was killed, by its pid: the time just before the kill."""
        self.windows: list[tuple[float, float, frozenset[int]]] = []
        """The start and end of each fault, and the pids of the processes that were killed, paused or isolated."""
        self._kinds: dict[str, Callable[[], None]] = {
            "kill one": lambda: self._kill([rng.choice(nodes)]),
            "kill the leader": lambda: self._kill([leader(nodes)]),
            "kill two": lambda: self._kill(rng.sample(nodes, 2)),
            "kill all": lambda: self._kill(nodes),
            "pause one": lambda: self._pause([rng.choice(nodes)]),
            "pause the leader": lambda: self._pause([leader(nodes)]),
            "pause all": lambda: self._pause(nodes),
            "cut off one": lambda: self._cut_off(rng.choice(nodes)),
            "cut off the leader": lambda: self._cut_off(leader(nodes)),
            "one hears nothing": lambda: self._cut_off(rng.choice(nodes), outgoing=False),
            "the leader is not heard": lambda: self._cut_off(leader(nodes), incoming=False),
            "replace one": lambda: self._replace(rng.choice(nodes)),
            "kill each second": self._kill_each_second,
        }

    def each(self, seconds: float, plan: Sequence[str], kinds: Sequence[str]) -> Iterator[tuple[str, float]]:
        """Do what `inject` does. Yields each fault and its start time once all nodes serve again."""
        left = list(plan)
        within = inf if plan else SERVED_WITHIN
        rng = self._rng
        while left if plan else self._account.elapsed < seconds:
            time.sleep(rng.uniform(0.3, 1.0) if plan else rng.uniform(0.5, 2.5))
            kind = left.pop(0) if plan else rng.choice(kinds)
            began = time.monotonic()
            self._kinds[kind]()
            recovery, of_open_dicts = served_again(self._nodes)
            self.recoveries[kind].append(recovery)
            self._account.say(f"{kind:<24} all served again after {recovery:.2f} s")
            if of_open_dicts > within:
                self._account.violated(f"{kind}: not all nodes served again within {within:g} s")
            yield kind, began

    def inject(self, seconds: float, plan: Sequence[str], kinds: Sequence[str] = USUAL) -> None:
        """Inject the faults of `plan`, however long that takes. If it is empty, inject random `kinds` for `seconds`."""
        for _ in self.each(seconds, plan, kinds):
            pass

    def summary(self) -> dict[str, dict[str, float]]:
        """For each kind of fault, return how long it took until all nodes served again."""
        return {kind: distribution(times) for kind, times in sorted(self.recoveries.items())}

    @contextmanager
    def _for_a_while(self, nodes: list[Process]) -> Iterator[None]:
        """Record a fault of these nodes that lasts as long as this context."""
        began = time.monotonic()
        pids = frozenset(node.pid for node in nodes)
        yield
        self.windows.append((began, time.monotonic(), pids))

    def _last(self) -> None:
        time.sleep(self._rng.choice(self._lasting))

    def _kill(self, nodes: list[Process]) -> None:
        with self._for_a_while(nodes):
            for node in nodes:
                self.deaths[node.pid] = time.monotonic()
                node.kill()
            self._last()
            for node in nodes:
                node.start(wait=False)

    def _kill_each_second(self) -> None:
        """Kill the leader and a random node in turn, each second, without waiting until all nodes serve again."""
        for number in range(10):
            due = time.monotonic() + 1.0
            leaders = [node for node in self._nodes if node.is_open and node.status().get("is_leader")]
            node = self._rng.choice(leaders if leaders and number % 2 else self._nodes)
            with self._for_a_while([node]):
                self.deaths[node.pid] = time.monotonic()
                node.kill()
                node.start(wait=False)
            time.sleep(max(due - time.monotonic(), 0.0))

    def _pause(self, nodes: list[Process]) -> None:
        with self._for_a_while(nodes):
            for node in nodes:
                node.pause()
            self._last()
            for node in nodes:
                node.resume()

    def _cut_off(self, node: Process, *, incoming: bool = True, outgoing: bool = True) -> None:
        assert node.address is not None and self._network is not None
        with self._for_a_while([node]):
            self._network.isolate({node.address}, incoming=incoming, outgoing=outgoing)
            self._last()
            self._network.heal()

    def _replace(self, node: Process) -> None:
        """Remove a member, delete its directory, and let it join again."""
        other = self._rng.choice([each for each in self._nodes if each is not node])
        wait_until(lambda: removed(node, other), f"{node.path.name} is removed", CHANGE_WITHIN)
        self.deaths[node.pid] = time.monotonic()
        node.kill()
        shutil.rmtree(node.path)
        node.join(str(other.address))
        node.start(wait=False)
        wait_until(lambda: node.address in voters(other), f"{node.path.name} votes", CHANGE_WITHIN)


def removed(node: Process, through: Process) -> bool:
    """Try to remove a member through another one. Returns whether it is no member afterwards."""
    answer = through.call("remove_peer", node.address, timeout=10.0)
    return answer.ok or "is no member" in answer.message


def voters(member: Process) -> list[str]:
    """Return the addresses of the voters that a member lists, or none if it doesn't answer."""
    return [address for address, voter, *_ in member.call("members").value or () if voter]


def served_again(nodes: list[Process]) -> tuple[float, float]:
    """Return how long it takes until every node has acknowledged a write: from now, and from the time when all
    processes have opened their dicts. Both are infinite if a write fails."""
    start = time.monotonic()
    for node in nodes:
        node.wait_open()
    opened = time.monotonic()
    probes = [node.submit("set", f"probe {number}", 1, timeout=2 * SERVED_WITHIN) for number, node in enumerate(nodes)]
    answers = [probe.result(90) for probe in probes]
    end = time.monotonic() if all(answer.ok for answer in answers) else inf
    return end - start, end - opened


def longest_gap(began: float, moments: Sequence[float]) -> float:
    """Return the longest time between two successive moments, counting `began` as the first."""
    return max((b - a for a, b in pairwise([began, *moments])), default=0.0)
