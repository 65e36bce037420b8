"""Connected processes in the simulator: the real `NetworkLink` and `ConnectedProcesses`, over simulated connections.

Rules:

1. Each process has a clock with its own speed and offset, and a name on the network, so `Network.block` applies to it.
2. Frames arrive in order, after a delay. In a blocked direction they wait, as with TCP. A paused receiver finds them
   when it resumes.
3. If a node's process ends, its connections are closed. If its machine loses power, they just go silent.
4. `Network.bandwidth` limits each connection. A frame waits for those before it, and its bytes arrive gradually.
5. A frame that exceeds `Network.mtu` waits as in a blocked direction, and holds up those behind it.
"""

import random
import traceback
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count
from math import inf
from types import EllipsisType
from typing import Any

from replidict.client.network_link import NetworkLink
from replidict.client.partial_copy import PartialCopy
from replidict.client.remote_copy import RemoteCopy
from replidict.errors import AccessDenied, ReplidictError, StorageError
from replidict.fsm.values.codec import DEFAULT_CODEC, encode_key
from replidict.local_copy.locks import HELD, LockSpec
from replidict.local_copy.reads import QueryRead
from replidict.local_copy.watch_history import History
from replidict.messages.queries import Find
from replidict.node.admin import ClusterAdmin
from replidict.node.serving.connected_processes import ConnectedProcesses
from replidict.options import FRAME_MAX, Options
from replidict.testing.simulator.loop import Timer, Violation
from replidict.transport.framing import WireError
from tests.simulator.machines import Machine, World
from tests.simulator.scenarios.basics import until

DELAY = 0.0002, 0.01
FULL_FRAMES = 50
RETRANSMIT_AFTER = 0.05
PACKET_BYTES = 5_000


class SimulatedEnd:
    """One end of a connection. `run` has its owner call a function in its next step."""

    other: SimulatedEnd

    def __init__(
        self, world: World, rng: random.Random, name: str, clock: Callable[[], float], run: Callable[..., object]
    ) -> None:
        self._world = world
        self._rng = rng
        self.name = name
        self._clock = clock
        self.run = run
        self.dead = False
        self.why = ""
        self.received_at = 0.0
        self.opened = False
        self.token_id = None
        self.old_secret = False
        self.unread = 0
        self._free_at = 0.0
        self.arriving = 0
        self._sent = 0
        self._delivered = 0
        self._in_flight: deque[tuple[Callable[[], None], int]] = deque()  # each event with its bytes
        self.listen(lambda body: None, lambda: None)

    @property
    def max_bytes(self) -> int:
        return FRAME_MAX

    @property
    def remote(self) -> str:
        return self.other.name

    @property
    def full(self) -> bool:
        return self.unread >= FULL_FRAMES

    def listen(self, on_message: Callable[[bytearray], None], on_activity: Callable[[], None]) -> None:
        self._on_message = on_message
        self._on_activity = on_activity

    def poll_handshake(self) -> bool:
        if self.dead:
            raise ReplidictError(self.why)
        return self.opened

    def is_refused_by(self, identity: str) -> bool:
        return False

    def progress(self) -> tuple[int, int]:
        return self._delivered, self._sent - self._delivered

    def send(self, body: bytes) -> None:
        if not self.dead:
            self.unread += 1
            left = len(body)
            if rate := self._world.network.bandwidth.get((self.name, self.other.name)):
                # With limited bandwidth, the frame waits for those before it, and then arrives packet by packet.
                self._free_at = max(self._free_at, self._world.loop.now)
                while left > PACKET_BYTES:
                    left -= PACKET_BYTES
                    self._free_at += PACKET_BYTES / rate
                    self.post(partial(self.other._hear, len(body)), PACKET_BYTES)
                self._free_at += left / rate
            self.post(partial(self.other._receive, bytearray(body)), left)

    def close(self, why: str = "closed") -> None:
        if not self.dead:
            self.dead = True
            self.why = why
            self._on_activity()
            self.post(partial(self.other.close, "the other side closed it"))

    def post(self, event: Callable[[], None], size: int = 0) -> None:
        """Have the owner of the other end call a function, after everything that was posted before (rule 2)."""
        self._in_flight.append((event, size))
        self._sent += size
        delay = self._world.network.slow.get((self.name, self.other.name), 0.0)
        delay += max(self._free_at - self._world.loop.now, 0.0)
        self._world.loop.after(delay + self._rng.uniform(*DELAY), self._arrive)

    def _arrive(self) -> None:
        network = self._world.network
        direction = (self.name, self.other.name)
        event, size = self._in_flight[0]
        if network.blocked[direction] or size > network.mtu.get(direction, inf):
            if not self.other.dead and not self.dead:
                self._world.loop.after(RETRANSMIT_AFTER, self._arrive)
        else:
            self._in_flight.popleft()
            self._delivered += size
            self.other.run(event)

    def _hear(self, arriving: int = 0) -> None:
        self.received_at = self._clock()
        self.arriving = arriving

    def _receive(self, body: bytearray) -> None:
        was_full = self.other.full
        self.other.unread -= 1
        if was_full:
            self.other.run(self.other._on_activity)
        if not self.dead:
            self._hear()
            try:
                self._on_message(body)
            except WireError as error:
                if error.code == "protocol":
                    raise Violation("protocol", f"{self.name} refuses a frame of {self.remote}: {error.text}") from None
                self.close(error.text)


class Listeners:
    """Lets every machine of a cluster accept connected processes. Create this before the cluster starts."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.names: dict[str, list[str]] = {}
        """The machines behind each name that stands for several."""
        self.restores = count()
        self.serving: dict[str, ConnectedProcesses] = {}
        self.ends: dict[str, list[SimulatedEnd]] = {}
        self.histories: dict[tuple[str, str], History] = {}
        """For each process and address, the watch history of the node that the process has last called there."""
        for machine in world.machines.values():
            self.add(machine)

    def add(self, machine: Machine) -> None:
        """Include a machine that has not been started yet."""
        self.ends[machine.address] = []
        machine.serves_programs = True
        machine.on_start.append(partial(self._started, machine))
        machine.on_end.append(partial(self._ended, machine))

    def _started(self, machine: Machine) -> None:
        assert machine.node is not None
        self.serving[machine.address] = ConnectedProcesses(machine.node, ClusterAdmin(machine.node, None))

    def _ended(self, machine: Machine) -> None:
        ends = self.ends[machine.address]
        self.ends[machine.address] = []

        def close() -> None:
            # If the machine has lost power, its connections are not closed. They just go silent.
            for end in ends if machine.powered else ():
                end.close()

        self.world.loop.after(0.0, close)

    def connect(self, ours: SimulatedEnd, address: str, rng: random.Random) -> None:
        """Begin the handshake of a new connection."""
        machine = self.world.machines.get(address)
        if machine is None:  # a member that was added, but has no machine
            ours.other = SimulatedEnd(self.world, rng, address, float, lambda function: None)
            return
        node = machine.node

        def run(function: Callable[[], None]) -> None:
            """As with a real socket, the node takes a step afterwards only if the function asks for one."""
            if node is not None and machine.node is node:
                machine.run_in_step(function)

        def opened() -> None:
            """As in the real handshake, the node finishes last, perhaps in one step with the first message."""
            ours.opened = True
            ours.post(lambda: theirs.dead or self.serving[address].add(theirs))

        theirs = SimulatedEnd(self.world, rng, address, machine.clock, run)
        ours.other = theirs
        theirs.other = ours
        theirs.token_id = ours.token_id
        self.ends[address].append(theirs)
        if node is not None:
            self.histories[ours.name, address] = node.history
            ours.post(partial(theirs.post, opened))
        elif machine.powered:
            theirs.close()


class ConnectedProcess:
    """A process on a machine of its own. `after_step` has the functions that check it.

    It can stand in for the `Machine` of a `Client` or a `Coordinator`. For them, it starts when its copy is readable.
    """

    incarnation = 1
    default_copy: tuple[str, ...] | None = None
    """What a process copies if its scenario doesn't say. The fixture `any_copy` changes this."""

    def __init__(
        self, listeners: Listeners, name: str, addresses: list[str], *, rate: float = 1.0,
        copy: tuple[str, ...] | EllipsisType | None = ..., token_id: str | None = None,
    ) -> None:  # fmt: skip
        """`copy` has the prefixes to copy, or None for all keys."""
        self.name = name
        self.address = name
        self.listeners = listeners
        self._world = listeners.world
        self._rate = rate
        self.node: RemoteCopy | None = None
        self.on_start: list[Callable[[], None]] = []
        self.on_end: list[Callable[[], None]] = []
        self.rng = random.Random(f"{self._world.seed} {name}")
        self._offset = self.rng.choice((1.0, 1e6))  # far from the clocks of the nodes, in either direction
        self.paused = False
        self.after_step: list[Callable[[], None]] = []
        self._inbox: deque[Callable[[], None]] = deque()
        self._timer: Timer | None = None
        no_poller: Any = None
        link = partial(
            NetworkLink,
            addresses=addresses,
            network=lambda: (no_poller, self),
            clock=self.clock,
            wall_clock=lambda: self.time,
            rng=self.rng,
            timeout=10.0,
        )
        if copy is ...:
            copy = self.default_copy
        kind = RemoteCopy if copy is None else partial(PartialCopy, prefixes=copy)
        self.copy = kind(DEFAULT_CODEC, Options(), self._wake, link)
        self._token_id = token_id
        self.copy.proposals.has_token = token_id is not None
        self._wake()

    @property
    def cluster(self) -> World:
        return self._world

    @property
    def time(self) -> float:
        return self._world.loop.now

    @property
    def link(self) -> NetworkLink:
        assert isinstance(self.copy.link, NetworkLink)
        return self.copy.link

    def clock(self) -> float:
        return self._offset + self._world.loop.now * self._rate

    def true_time(self, shown: float) -> float:
        return (shown - self._offset) / self._rate

    def resolve(self, address: str) -> list[str]:
        return self.listeners.names.get(address, [address])

    def dial(self, address: str, target: str, on_message: Callable[[bytearray], None]) -> SimulatedEnd:
        end = SimulatedEnd(self._world, self.rng, self.name, self.clock, self.run)
        end.listen(on_message, lambda: None)
        end.token_id = self._token_id
        self.listeners.connect(end, target, self.rng)
        return end

    def tick(self) -> None:
        """There are no sockets to close."""

    def run(self, function: Callable[[], None]) -> None:
        """Call a function before the next step."""
        self._inbox.append(function)
        self._wake()

    def move_to(self, listeners: Listeners) -> None:
        """Carry on in another world, whose machines have the same addresses. Its time must not be earlier."""
        assert listeners.world.loop.now >= self._world.loop.now
        self.listeners = listeners
        self._world = listeners.world
        self._timer = None
        self.run(partial(self.link.move_on, "it was away"))

    def restore_in(self, listeners: Listeners, *, is_reset: bool) -> None:
        """Carry on in another world, as if from a snapshot. Only the wall clock shows how much later it is there. The
        system's randomness is new, and the connection is either reset or silent."""
        self._offset -= (listeners.world.loop.now - self.time) * self._rate
        self.listeners = listeners
        self._world = listeners.world
        self._timer = None
        self.rng.seed(f"{self._world.seed} restored {next(listeners.restores)}")
        if is_reset:
            self.link.connection.close("it was reset")
        self._wake()

    def resume(self) -> None:
        self.paused = False
        self._wake()

    def _wake(self, delay: float = 0.0) -> None:
        at = self._world.loop.now + delay + 0.0001
        if self._timer is None or at < self._timer.time:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._world.loop.at(at, self._step)

    def _step(self) -> None:
        self._timer = None
        if self.paused or self.copy.failure is not None:
            return
        try:
            while self._inbox:
                self._inbox.popleft()()
            self.copy.step()
        except (StorageError, AccessDenied) as error:
            self.copy.stop(error)
            for ended in self.on_end:
                ended()
            return
        except Exception as error:
            raise Violation("internal error", f"{self.name}: {traceback.format_exc()}") from error
        if self.node is None and self.copy.is_readable:
            self.node = self.copy
            for started in self.on_start:
                started()
        for check in self.after_step:
            check()
        self._wake(min(max(self.copy.idle_until() - self.clock(), 0.0) / self._rate, 1.0))


def connected(listeners, address, name="client", **how):
    process = ConnectedProcess(listeners, name, [address], **how)
    until(listeners.world, lambda: process.copy.is_readable, "it has its copy")
    return process


def finds(process, key):
    """Whether a plain read finds a key. If the process doesn't copy it, this waits for the node's answer."""
    copy = process.copy
    if copy.prefixes is None or key.startswith(copy.prefixes):
        return copy.machine.find(key) is not None
    read = QueryRead(lambda: None, Find([encode_key(key)]))
    copy.reads.submit(read)
    until(process.cluster, lambda: read.answered, "its read is answered")
    return bool(read.take().rows)


def wait(cluster, seconds):
    cluster.loop.run_until(cluster.loop.now + seconds)


def both_ways(address, others):
    return [pair for other in others if other != address for pair in ((address, other), (other, address))]


def hold_lock(cluster, process):
    request = process.copy.locks.request(spec := LockSpec(process.name, 10.0, False, 0, ""), lambda: None)
    process.copy.locks.ask(request, spec, True)
    until(cluster, lambda: request.state is HELD, "it holds the lock")
    return request
