"""Extends the machines of `replidict.testing` with what only these tests need: observers, settings, disks that fail or
are replaced, moves, and members that come and go.

Rules:

1. A crash can happen at any time, even during an SQL statement.
2. A node that is no longer a member stops with `RemovedError`, either while it is running or when it is next started.
   The tests check that no member stops with this error, unless it was added again after it had learned of its removal.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, Self, override

import msgspec

from replidict.errors import ClosedError, RemovedError, ReplidictError, StorageError, removed
from replidict.messages.peer_messages import Message
from replidict.node.assembly import NodeParts
from replidict.node.environment import Environment, MemberSettings
from replidict.options import Options
from replidict.runtime.threads import Call
from replidict.storage.directory import InitialState
from replidict.storage.store import Store
from replidict.testing.simulator import machine as base
from replidict.testing.simulator.loop import Violation
from replidict.testing.simulator.machine import SPIN, Disk, SimulatedNode
from replidict.testing.simulator.network import Event
from replidict.transport.handshake import Hello
from replidict.version import THIS
from tests.simulator.network import Network, SimulatedTransport


class Crash(BaseException):
    """Raised by a disk to kill the process during a statement. This is not an `Exception`, so that no `except
    Exception` in the package catches it."""


class Observer:
    """Receives notifications about the machines. Tests override the methods that they need."""

    def cluster_created(self, identities: Mapping[str, str]) -> None:
        """The cluster was created. `identities` maps addresses to node ids."""

    def started(self, machine: Machine) -> None:
        """A node has loaded its data from the disk."""

    def stepped(self, machine: Machine) -> None:
        """A node has finished a step."""

    def knows_committed(self, machine: Machine) -> None:
        """A step has ended with an error. The node's commit index may have advanced in this step."""

    def sent(self, machine: Machine, receiver: str, message: Message) -> None:
        """A node is sending a message."""

    def left(self, machine: Machine) -> None:
        """A node has stopped with `RemovedError`."""


class Machine(base.Machine):
    """A simulated machine. `address` is its first address, by which the simulator knows it."""

    cluster: World

    def __init__(self, cluster: World, address: str, beginning: InitialState) -> None:
        super().__init__(cluster, address, beginning)
        self.location = address
        """The address at which the node is opened (see `move`)."""
        self.endpoint = address
        """The machine's name on the network. It differs from the address only for a clone."""
        self.release = THIS
        """The release of `replidict` that the node claims to run. A change takes effect at the next start."""
        self.serves_programs = False
        """Whether programs may connect to the node. A change takes effect at the next start."""
        self.leader_priority = 1
        """A change takes effect at the next start."""
        self.voter_count: int | None = None
        """None unless the node uses `discover`. A change takes effect at the next start."""
        self.peers: list[str] = []
        """The addresses of `peers=` and the node's own. A change takes effect at the next start."""
        self.zone = ""
        """A change takes effect at the next start."""
        self.voter = True
        """False if the node must never get a vote. A change takes effect at the next start."""
        self.removed = False
        """Whether the node has stopped with `RemovedError`."""
        self.diskless = False
        """Whether the disk was lost and has not been replaced yet."""
        self.differs = False
        """Set if this node is configured differently from the others. It may then stop with a `StorageError` even if
        its disk has no fault."""
        self._disk_faults_at_start = 0  # `disk.hits` when the node was started

    @override
    def _new_disk(self, beginning: InitialState) -> Disk:
        disk = self.cluster.new_disk(self, beginning)
        disk.latency = self._fsync
        return disk

    def replace_disk(self, beginning: InitialState) -> None:
        """Replace the disk with a new one while the process is not running. The old data is lost."""
        assert self.node is None
        self.cluster.trace.note(self.address, "new disk", beginning.node_id)
        self.disk.destroy()
        self.disk = self._new_disk(beginning)
        self.removed = False
        self.diskless = False

    def move(self, address: str) -> None:
        """Give the machine another address, while the process is not running."""
        assert self.node is None
        self.cluster.trace.note(self.address, "moves to", address)
        network = self.cluster.network
        if network.endpoint_at(self.location) == self.endpoint:
            network.listening[self.location] = None
        self.location = address
        network.listening[address] = self.endpoint

    @property
    def member(self) -> str:
        """The name of the running node among the members."""
        assert self.node is not None
        return self.node.engine.state.address

    def true_time(self, shown: float) -> float:
        """Return the true time at which the machine's clock reads `shown`."""
        for since, reading, rate in reversed(self._clock):
            if shown >= reading:
                return since + (shown - reading) / rate
        return self._clock[0][0] - (self._clock[0][1] - shown)

    @override
    def start(self) -> None:
        assert not self.diskless
        self._disk_faults_at_start = self.disk.hits
        try:
            super().start()
        except Crash:
            self.crash()

    @override
    def _open_store(self) -> Store:
        store = super()._open_store()
        if store.member.identity.address != self.location:
            assert store.member.may_move
            store.member.move(self.location)
        return store

    @override
    def _settings(self) -> MemberSettings:
        return replace(
            super()._settings(),
            serves_programs=self.serves_programs,
            given_peers=self.peers,
            leader_priority=self.leader_priority,
            voter_count=self.voter_count,
            voter=self.voter,
            zone=self.zone,
        )

    @override
    def _environment(self) -> Environment:
        return replace(super()._environment(), node_id_at=partial(self.cluster.node_id_at, self))

    @override
    def _transport(self, *arguments: Any) -> SimulatedTransport:
        on_send = partial(self.cluster.observer.sent, self)
        self.transport = SimulatedTransport(on_send, self.cluster.network, self.endpoint, self._hello(), *arguments)
        return self.transport

    @override
    def _hello(self) -> Hello:
        return msgspec.structs.replace(
            super()._hello(),
            address=self.location,
            level=self.release.level,
            version_name=self.release.version,
            process_id=f"{self.cluster.loop.now:016.6f} {self.endpoint} {self.incarnation}",
        )

    @override
    def _recover(self, parts: NodeParts) -> None:
        parts.node.feature_level.release = self.release
        self.cluster.observer.started(self)
        member = parts.node.store.member
        if member.members.excludes(member.identity):  # as in `node.lifecycle.node_runner`
            raise removed(self.address)
        self.removed = False
        super()._recover(parts)
        self.cluster.observer.stepped(self)

    @override
    def stop(self, failure: ReplidictError) -> None:
        """Stop the node with the error `failure`, as a real node would stop itself."""
        node = self._end_process(silently=False)
        if node is None:
            return
        why = str(failure).replace(self.disk.uri, "its disk").replace(str(self.directory), "its directory")
        self.cluster.trace.note(self.address, "stop", why)  # without paths, which differ from run to run
        self.node = node  # `_end_process` has reset it, but callbacks may use it while the node stops
        try:
            node.stop(failure)
        except Crash:
            self.cluster.trace.note(self.address, "crash", "while stopping")
            self._abandon(node)
        finally:
            self.node = None
        disk_was_healthy = self.disk.hits == self._disk_faults_at_start
        if isinstance(failure, StorageError) and disk_was_healthy and not self.differs:
            super().stop(failure)  # raises
        if isinstance(failure, RemovedError):
            if not self.removed:  # from then on it stops at each start, even if a late request has added it again
                self.cluster.observer.left(self)
            self.removed = True
            self.cluster.counters["removed"] += 1

    def close(self) -> None:
        """Stop the node as `ReplicatedDict.close` does."""
        self.stop(ClosedError("closed"))

    @override
    def _schedule(self) -> None:
        if self._idle_steps == SPIN and self.alive and not (self._inbox or self._jobs):
            self.cluster.counters["spins"] += self.node.idle_until() == -inf
        super()._schedule()

    @override
    def _step(self) -> None:
        try:
            super()._step()
        except Crash:
            self.crash()

    @override
    def _run_step(self, node: SimulatedNode, inbox: list[Event]) -> None:
        self.cluster.counters["steps"] += 1
        try:
            super()._run_step(node, inbox)
            self.cluster.observer.stepped(self)
        except Crash, StorageError, RemovedError:
            self.cluster.observer.knows_committed(self)
            raise
        reads = node.reads
        can_advance = reads.waiting or node.engine.read_index.new or (reads.ready and not reads.ahead)
        if can_advance and node.idle_until() > -inf:
            raise Violation("prompt reads", f"{self.address} leaves a read waiting for its next timer")


class CountingDisk(Disk):
    """A disk that counts its faults."""

    hits = 0
    """The number of faults that were injected into this disk."""


class World(base.World):
    """The machines of a simulation, including those whose nodes are no longer members."""

    machine_class = Machine
    network_class = Network
    machines: dict[str, Machine]
    network: Network

    def __init__(
        self,
        seed: int,
        addresses: list[str],
        options: Options,
        directory: Path,
        *,
        observe: Callable[[Self], Observer] = lambda world: Observer(),
        keep_trace: int | None = 400,
        shows_messages: bool = True,
    ) -> None:
        super().__init__(seed, [], options, directory, keep_trace=keep_trace, shows_messages=shows_messages)
        self.counters = {"steps": 0, "spins": 0, "removed": 0}
        self.observer = observe(self)  # before the first machine is added
        self.clones: list[Machine] = []
        """The machines that run on a copy of another machine's disk."""
        self.answers_at: dict[str, str] = {}
        """The ids of nodes that are not simulated, but answer `node_id_at` in place of the machine at an address."""
        self.on_machine: list[Callable[[Machine], None]] = []
        self.founders = addresses
        for address in addresses:
            self.add(address, self.founding(addresses))
        self.observer.cluster_created({a: machine.disk.node_id for a, machine in self.machines.items()})

    def new_disk(self, machine: Machine, beginning: InitialState) -> CountingDisk:
        """Return a new disk for a machine."""
        return CountingDisk(machine.address, beginning)

    @override
    def add(self, address: str, beginning: InitialState) -> Machine:
        machine = super().add(address, beginning)
        for hook in self.on_machine:
            hook(machine)
        return machine

    def node_id_at(self, caller: Machine, address: str) -> Call[str]:
        """Simulate a machine asking which node runs at an address. After a delay, the returned `Call` gets that node's
        id, or fails if it can't be reached."""

        def answer() -> str:
            network = self.network
            endpoint = self.network.endpoint_at(address)
            target = self.machines.get(endpoint)
            ends = (caller.endpoint, endpoint)
            is_blocked = network.blocked[ends] or network.blocked[endpoint, caller.endpoint]
            node_id = self.answers_at.get(address) or (target.disk.node_id if target and target.reachable else None)
            if node_id is None or is_blocked or network.refusing[frozenset(ends)]:
                raise ReplidictError(f"no connection to {address}")
            return node_id

        call = Call(answer)
        self.loop.after(caller.rng.uniform(0.001, 0.1), call.run)
        return call

    @override
    def destroy(self) -> None:
        super().destroy()
        for clone in self.clones:
            clone.destroy()
