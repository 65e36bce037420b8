"""Simulates mistakes in `peers=`: machines start with wrong, changed and removed lists, beside an older cluster.

`python -m tests.simulator.peer_lists --seeds 1000` runs more seeds than the tests do.

Invariants:

- Second cluster: a new founder that has been told of another cluster's data neither votes nor stands, even after a
  restart, until that address answers otherwise or leaves its list, or it has had a leader. No cluster is created that
  lists an old member which is never down or cut off.
- Promises: a node changes its cluster only if it has no term and is given another list. It keeps its id.
- Progress: founders that have the same list get a leader, if they are a majority and no address is in another cluster.
"""

from __future__ import annotations

import argparse
import random
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from pysyncobj.node import Node
from typing_extensions import override

from replidict.errors import ReplidictError
from replidict.messages.client_messages import StatusAnswer
from replidict.messages.peer_messages import Message, RequestVote, VoteReply
from replidict.node.cluster import peer_lists
from replidict.node.founder_check import TAKEN
from replidict.node.raft_node import RaftNode
from replidict.options import Options
from replidict.runtime.threads import Call
from replidict.status import Status
from replidict.storage.directory import InitialState, founded_by
from replidict.storage.store import Store
from replidict.testing.simulator.loop import Violation
from replidict.testing.simulator.machine import Machine, Observer, World
from replidict.testing.simulator.network import SimulatedConnection, SimulatedTransport

ELECTION_WAIT = 15.0
"""How long founders have to elect a leader, in simulated seconds."""


def address(name: str) -> str:
    return f"{name}:1"


def addresses(names: str) -> list[str]:
    return sorted(map(address, set(names)))


class _Transport(SimulatedTransport):
    """Refuses the nodes of other clusters, as the handshake does."""

    site: Site

    @override
    def _on_call(self, connection: SimulatedConnection, node: Node | None) -> None:
        caller = connection.other(self.address)
        if self.site.cluster_ids[caller] == self.site.cluster_ids[self.address]:
            super()._on_call(connection, node)
        else:
            self._network.refuse(connection, caller, "cluster", "it belongs to another cluster")


class _Machine(Machine):
    @override
    def _transport(self, *arguments: Any) -> SimulatedTransport:
        transport = super()._transport(*arguments)
        transport.__class__ = _Transport
        transport.site = self.cluster
        return transport


class _Question(Call[StatusAnswer]):
    """Tells the checker when a founder reads the answer."""

    on_read: Callable[[Status], None]

    @override
    def result(self, timeout: float | None = None) -> StatusAnswer:
        answer = super().result(timeout)
        self.on_read(answer.status)
        return answer


class _Checker(Observer):
    def __init__(self, site: Site) -> None:
        self._site = site
        self.told: dict[str, set[str]] = defaultdict(set)
        """For each machine, the addresses that have answered that they are in another cluster with data."""
        self._led: set[str] = set()

    def on_answer(self, asker: str, asked: str, status: Status) -> None:
        has_data = status.log_entries or status.applied_index
        if has_data and status.cluster_id != self._site.cluster_ids[asker]:
            self.told[asker].add(asked)
        else:
            self.told[asker].discard(asked)

    @override
    def started(self, machine: Machine) -> None:
        assert machine.node is not None
        engine = machine.node.engine
        self.told[machine.address] &= engine.peers.keys()

    @override
    def stepped(self, machine: Machine) -> None:
        assert machine.node is not None
        engine = machine.node.engine
        self.told[machine.address] -= {name for name, peer in engine.peers.items() if peer.connected}
        if engine.state.leader is not None:
            self.told[machine.address].clear()
        cluster_id = engine.store.member.identity.cluster_id
        if engine.state.is_leader and cluster_id not in self._led:
            self._led.add(cluster_id)
            if beside := engine.state.members.all & self._site.steady:
                raise Violation("second cluster", f"{machine.address} has created one beside {sorted(beside)}")

    @override
    def sent(self, machine: Machine, receiver: str, message: Message) -> None:
        votes = isinstance(message, VoteReply) and message.granted and not message.pre  # a pre-vote binds nobody
        takes_part = votes or isinstance(message, RequestVote)
        if takes_part and machine.node is not None:
            self.stepped(machine)
            if told := self.told[machine.address]:
                raise Violation("second cluster", f"{machine.address} knows of {sorted(told)}, and sends {message}")


class Site(World):
    """Machines with names of one letter. A list of peers is a string of such names."""

    observer: _Checker

    def __init__(self, seed: int, directory: Path) -> None:
        super().__init__(seed, [], Options(), directory, observe=_Checker)
        self.rng = random.Random(f"peer lists {seed}")
        self.cluster_ids: dict[str, str] = {}
        self.steady: set[str] = set()
        """The old members that are never down or cut off."""
        self.answer_time = 0.01
        self.rewrite: Callable[[Status], Status] = lambda status: status

    def node(self, name: str) -> RaftNode:
        node = self.machines[address(name)].node
        assert node is not None
        return node

    def create(self, name: str, beginning: InitialState) -> None:
        """Give a machine a new directory."""
        own = address(name)
        beginning = beginning._replace(node_id=self.new_identity())
        self.cluster_ids[own] = beginning.cluster_id
        self.observer.told[own].clear()
        if own in self.machines:
            self.crash(name)
            self.machines[own].replace_disk(beginning)
            (self.machines[own].directory / TAKEN).unlink(missing_ok=True)
        else:
            self.machines[own] = _Machine(self, own, beginning)
            self.machines[own].status_at = partial(self.status_at, self.machines[own])
            self.network.ends[own] = self.machines[own]

    def open(self, names: str, peers: str = "") -> None:
        """Start or restart these machines with this `peers=`, as `node.lifecycle.node_runner` does."""
        for name in names:
            founders = addresses(name + peers)
            if address(name) not in self.machines:
                self.create(name, founded_by(founders))
            self.crash(name)
            self._correct(self.machines[address(name)], founders)
            self.machines[address(name)].start()

    def _correct(self, machine: Machine, founders: list[str]) -> None:
        with closing(machine.disk.connect()) as connection:
            store = Store(connection, machine.disk.uri, log_retain=0)
            peer_lists.take_correction(store, machine.address, founders)
        has_changed = store.member.identity.cluster_id != self.cluster_ids[machine.address]
        self.cluster_ids[machine.address] = store.member.identity.cluster_id
        term = store.member.term
        if has_changed and (term or len(founders) == 1):
            raise Violation("promises", f"{machine.address} has left its cluster for {founders}, in term {term}")
        if store.member.identity.node_id != machine.disk.node_id:
            raise Violation("promises", f"{machine.address} has another id now")

    def wipe(self, name: str, peers: str) -> None:
        """Start a machine with an empty directory."""
        self.create(name, founded_by(addresses(name + peers)))
        self.open(name, peers)

    def crash(self, names: str) -> None:
        for name in names:
            self.machines[address(name)].crash()

    def cut(self, names: str, others: str) -> list[tuple[str, str]]:
        """Block the links between two groups, and return them."""
        links = [(one, other) for one in addresses(names) for other in addresses(others)]
        links += [(other, one) for one, other in links]
        self.network.block(links)
        return links

    def status_at(self, asker: Machine, asked: str) -> Call[StatusAnswer]:
        def answer() -> StatusAnswer:
            machine = self.machines.get(asked)
            if machine is None or machine.node is None or self.network.blocked[asker.address, asked]:
                raise ReplidictError("no answer")
            return StatusAnswer(1, self.rewrite(machine.node.status()), machine.node.needs_leader)

        def arrive() -> None:
            question.run()

        question = _Question(answer)
        question.on_read = partial(self.observer.on_answer, asker.address, asked)
        self.loop.after(self.answer_time * self.rng.uniform(0.5, 1.0), arrive)
        return question

    def wait(self, seconds: float) -> None:
        self.loop.run_until(self.loop.now + seconds)

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        self.loop.run_until(self.loop.now + ELECTION_WAIT, lambda: bool(condition()))
        if not condition():
            raise Violation("progress", f"waited in vain until {what}")

    def elect(self, names: str) -> None:
        """Wait until these machines have the same leader, and have applied its first entry."""

        def agree() -> bool:
            states = [self.node(name).engine.state for name in names]
            leaders = {state.leader for state in states}
            return len(leaders) == 1 and leaders <= set(addresses(names)) and all(s.committed_in_term for s in states)

        self.wait_until(agree, f"{names} have a leader")

    def elect_nobody(self, names: str) -> None:
        self.wait(8.0)
        if any(self.node(name).engine.state.term for name in names):
            raise Violation("second cluster", f"{names} have held an election")


@contextmanager
def new_site(seed: int = 0) -> Iterator[Site]:
    with TemporaryDirectory() as directory:
        site = Site(seed, Path(directory))
        try:
            yield site
        finally:
            site.destroy()


def run_seed(site: Site) -> None:
    """Make random mistakes, with crashes and partitions. Then correct them. Raises `Violation`."""
    rng = site.rng
    names = "".join(rng.sample("abcde", rng.choice((3, 3, 4, 5))))
    old = names[: rng.choice((0, 1, len(names) // 2))]
    new = names[len(old) :]
    if old:
        site.open(old, old)
        site.elect(old)
    steady = old[: rng.randint(0, 1)]
    site.steady = set(addresses(steady))
    site.answer_time = rng.choice((0.01, 0.3, 2.0))
    for _ in range(rng.randint(4, 16)):
        _make_a_mistake(site, names, old, steady)
        site.wait(rng.choice((0.0, 0.3, 1.5, 5.0)) * rng.random())
    site.wait(4.0)
    site.network.heal()
    site.steady = set()
    # Whoever has data or a term keeps its members, so its operator gives it an empty directory.
    site.open("".join(name for name in new if address(name) not in site.machines), names)
    site.open(names, names)
    right = founded_by(addresses(names)).cluster_id
    for name in names:
        if site.cluster_ids[address(name)] != right:
            if not site.node(name).engine.state.term:
                raise Violation("progress", f"{name} has not taken the corrected list")
            site.wipe(name, names)
    site.elect(names)


def _make_a_mistake(site: Site, names: str, old: str, steady: str) -> None:
    rng = site.rng
    unsteady = [name for name in names if name not in steady]
    name = rng.choice(unsteady)
    exists = address(name) in site.machines
    dice = rng.random()
    if exists and dice < 0.15:
        site.crash(name)
    elif exists and (dice < 0.3 or name in old):
        site.open(name)
    elif dice < 0.4:
        links = site.cut(name, rng.choice(unsteady))
        site.loop.after(rng.uniform(0.5, 8.0), partial(site.network.unblock, links))
    elif dice < 0.8:
        site.open(name, names)
    else:
        others = [other for other in names + "xy" if other != name]
        site.open(name, "".join(rng.sample(others, rng.randint(1, len(names) - 1))))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--start", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=100)
    arguments = parser.parse_args()
    for seed in range(arguments.start, arguments.start + arguments.seeds):
        with new_site(seed) as each:
            try:
                run_seed(each)
            except Violation as violation:
                raise SystemExit(f"seed {seed}: {violation}") from None
    print(f"{arguments.seeds} seeds have passed")
