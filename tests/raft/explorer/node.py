"""One node: the real engine, and the events that can happen to it. Nodes are named "a" to "e"."""

from collections.abc import Callable
from functools import partial
from math import inf
from typing import NamedTuple

import msgspec

from replidict.errors import RemovedError
from replidict.fsm.commands import NO_OP
from replidict.messages import peer_messages as msg
from replidict.options import Options
from replidict.raft.configurations import MemberSet
from replidict.raft.engine import Engine
from replidict.raft.keep_alive import KeepAlive
from replidict.storage import schema
from replidict.testing.simulator.loop import Violation
from tests.raft.explorer.stand_ins import INERT, Disk, File, Job, Store
from tests.support.raft_parts import Listener, Recorder, address

NAMES = "abcde"

# All times are binary fractions, so that no rounding error makes equal states differ.
TIMEOUT = 1.0
HEARTBEAT = 0.125
EPOCH = 2.0**20
"""Clocks start here, so that a time can be told from a duration."""

CLOSED = b""
"""The last item on a link whose sender has closed the connection."""


def name_of(member: str) -> str:
    """Return the name of the node with this address."""
    return member[0]


class Event(NamedTuple):
    """Something that happens to one node."""

    at: str
    kind: str
    """The name of a method of `Node`."""
    arguments: tuple = ()
    twist: str | None = None
    """See `cases.Case`."""


class PowerCut(Exception):
    """Interrupts a node just before it syncs its disk."""


class Machine:
    """A state machine without a state. The invariants look at the entries that were applied instead."""

    level = 1
    has_many_changes = False
    restore = INERT
    digest = INERT
    digest_is_slow = INERT
    divergence_from = INERT

    def __init__(self, while_applying: Callable[[], None]) -> None:
        self._while_applying = while_applying

    def apply(self, index, command):
        self._while_applying()

    def take_changes(self):
        return INERT


class Transport(Recorder):
    """Records the encoded messages that a node sends, and the connections that it closes."""

    setOnNodeConnectedCallback = INERT
    setOnNodeDisconnectedCallback = INERT
    probe = INERT

    def __init__(self) -> None:
        super().__init__()
        self.connected: set[str] = set()

    def post(self, address, message):
        # Only `max_staleness` uses these fields, and they would make all states differ.
        times = {field: 0.0 for field in ("stamp", "echo", "age") if hasattr(message, field)}
        timeless = msgspec.structs.replace(message, **times)
        return super().post(address, msg.encode(timeless))

    def dropNode(self, node):
        self.close(name_of(node.id))

    def close(self, other: str) -> None:
        if other in self.connected:
            self.connected.remove(other)
            self.sent.append((other, CLOSED))


class Node:
    """A node, which has no disk and doesn't run until it joins. The same events always lead to the same state."""

    has_long_entries = False

    def __init__(self, name: str, options: Options) -> None:
        self.name = name
        self.node_id = name
        self.options = options
        self.now = EPOCH
        self.transport = Transport()
        self.store: Store | None = None
        self.engine: Engine | None = None
        self.jobs: list[Job] = []
        self.awaits_power_cut = False

    def handle(self, event: Event) -> None:
        """Let an event happen, and take the steps that follow it. `transport.sent` then has what the node has sent."""
        self.transport.sent = []
        self.awaits_power_cut = event.twist == "powercut"
        try:
            getattr(self, event.kind)(*event.arguments)
            if event.twist != "batch":
                self._take_steps()
        except PowerCut:
            self.awaits_power_cut = False
        except RemovedError:
            self._stop()

    def _take_steps(self) -> None:
        """Take the full and short steps that `RaftNode.step` would take."""
        while engine := self.engine:
            if engine.needs_full_step or self.now >= min(engine.timers_due(), engine.read_index.due):
                engine.step()
            else:
                if engine.read_index.new:
                    engine.read_index.tick()
                if engine.needs_replication or engine.store.pending:
                    engine.replicate()
            if not engine.needs_full_step and not engine.needs_replication:
                return

    def _start(self, disk: Disk) -> None:
        self.store = Store(disk, self._before_sync)
        machine = Machine(self._while_applying)
        self.engine = Engine(
            listener=Listener(), store=self.store, machine=machine, transport=lambda *unused: self.transport,
            options=self.options, clock=lambda: self.now, rng=self, background=self, snapshot_directory=File(),
            stamp=lambda command, term: command, before_applying=INERT, leader_priority=1, voter_count=None,
            voter=True, zone="", node_id_at=None, wall_clock=INERT,
        )  # fmt: skip

    def _stop(self) -> None:
        for other in sorted(self.transport.connected):
            self.transport.close(other)
        self.engine = None
        self.jobs = []

    # -- called by the engine ---------------------------------------------------------------------------------------

    def random(self) -> float:
        """Return a constant. Each node has its own, because equal timers could split the vote for ever."""
        return (1 + NAMES.index(self.name)) / 8

    def submit(self, function, *arguments) -> Job:
        job = Job(function(*arguments))
        self.jobs.append(job)
        return job

    def _while_applying(self) -> None:
        """Send a sign of life. The clock stands still, so this takes a new `KeepAlive`, for which one is always due."""
        if self.has_long_entries:
            engine = self.engine
            keep_alive = KeepAlive(engine.state, engine.outbox, engine.elections, engine.read_index)
            keep_alive.busy_since = self.now - HEARTBEAT
            keep_alive()

    def _before_sync(self) -> None:
        if self.awaits_power_cut:
            raise PowerCut

    def _check_read(self, committed: int, index: int | None) -> None:
        if index is not None and index < committed:
            raise Violation("stale read", f"{self.name} reads at index {index}, but {committed} was committed before")

    # -- events -----------------------------------------------------------------------------------------------------

    def join(self, members_are: bytes) -> None:
        message = msg.decode(members_are)
        identity = schema.Identity("cluster", self.node_id, address(self.name))
        members = MemberSet.of(message.index, message)
        self._start(Disk(identity, members.stored()))

    def crash(self) -> None:
        self._stop()
        self._start(self.store.disk)

    def wipe(self) -> None:
        self._stop()
        self.store = None
        self.node_id += "'"

    def connect(self, other: str, node_id: str) -> None:
        peer = self.engine.peers[address(other)]
        self.transport.connected.add(other)
        self.engine.admission.identify(peer.address, msg.Process(node_id), peer.address)
        self.engine.on_connected(peer.node)

    def meet_stranger(self, other: str, members_are: bytes) -> None:
        self.engine.on_non_member(msg.decode(members_are), msg.Lineage())

    def cut(self, other: str) -> None:
        self.transport.close(other)
        self.engine.on_disconnected(self.engine.peers[address(other)].node)

    def notice_close(self, other: str) -> None:
        """Assume the worst: the peer that has closed its connection seems dead, even if it is alive."""
        self.cut(other)
        self.engine.peer_closed(address(other), self.options.lease_reads)
        self.engine.peer_refused(address(other))

    def receive(self, other: str, data: bytes) -> None:
        message = msg.decode(data)
        if type(message) is msg.RequestVote and not self.options.lease_reads:
            # Without leases, safety must not rely on clocks. So assume that the leader has been silent for long enough.
            self.engine.elections._heard_leader_at = -inf
        self.engine.on_message(address(other), message)

    def wait(self, seconds: float) -> None:
        self.now += seconds

    def timeout(self, seconds: float) -> None:
        self.wait(seconds)
        self.engine.needs_full_step = True

    heartbeat = timeout

    def finish_job(self) -> None:
        self.jobs.pop(0).is_done = True
        self.engine.needs_full_step = True

    def write(self) -> None:
        self.engine.propose(NO_OP)

    def read(self, committed: int) -> None:
        self.engine.read_index.ask(partial(self._check_read, committed))

    def compact(self) -> None:
        self.store.compact(self.engine.state.last_applied)

    def add(self, other: str, node_id: str) -> None:
        self._ask(msg.AddMember(address(other), voter=True, node_id=node_id))

    def remove(self, other: str) -> None:
        self._ask(msg.RemoveMember(address(other), force=True))

    def transfer(self, other: str) -> None:
        self._ask(msg.TransferTo(address(other)))

    def _ask(self, change: msg.Change) -> None:
        self.engine.reconfiguration.ask(change, INERT)
        self.engine.needs_full_step = True
