"""The node's side of `connect`: accepts connected processes, and serves them as `copy_feed` describes.

Rules:

1. A lost connection ends no lease, because the process may carry on through another node.
2. A process that already has a copy is accepted only by the same cluster. The cluster id is not enough to tell, because
   a cluster that is wiped and founded again has the same one (see `cluster_identity`).
3. The two sides share no clock, so the node only repeats the process's own timestamps, and adds durations.
4. While no process is connected, nothing here runs in the node's steps.
5. A connection that doesn't begin with `Connect` is a process's side connection. It gets answers, and nothing else.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Protocol

import msgspec
from typing_extensions import override

from replidict.node.admin import ClusterAdmin
from replidict.node.raft_node import RaftNode
from replidict.protocol import copy_messages as msg
from replidict.runtime.logging_thread import Logger
from replidict.runtime.operating_system import descriptor_limit
from replidict.server.copy_feed import CopyFeed, Subscriber, too_old
from replidict.transport.framing import FrameConnection, WireError
from replidict.transport.process_connections import CONNECT_LEVEL
from replidict.version import release_of

logger = Logger(__name__)

CONNECTED_MAX = 256 if sys.platform == "win32" else 512 if descriptor_limit() < 2048 else 1024
"""The maximum number of connected processes. On Windows, `select` can't watch more than 512 sockets in total.
Elsewhere, half of the usual 1,024 descriptors must remain for the node's files and for the program."""

WAITING_MAX = 32
"""How many more connections are kept open, for side connections and for telling processes why they are refused."""


class IncomingConnection(FrameConnection, Protocol):
    """The connection of a process that has authenticated."""

    remote: str

    def listen(self, on_message: Callable[[bytearray], None], on_activity: Callable[[], None]) -> None:
        """Set the callbacks, which are the same as those of a `UnixConnection`."""


class _RemoteProcess(Subscriber):
    connection: IncomingConnection
    sends_pings = True

    def __init__(self, connection: IncomingConnection) -> None:
        super().__init__()
        self.connection = connection

    @property
    @override
    def name(self) -> str:
        return f"a process on {self.connection.remote}"


def cluster_identity(node: RaftNode) -> str:
    """Return a str that differs between any two clusters that have reached `CONNECT_LEVEL`. `restore` and `recover`
    change its first part, and founding a cluster again changes the second."""
    return f"{node.store.identity.cluster_id} {node.machine.system_rows.get('identity', b'').decode()}"


class ConnectedProcesses(CopyFeed[_RemoteProcess]):
    """The processes that are connected to one node. Only the node's thread may call the methods."""

    def __init__(self, node: RaftNode, cluster: ClusterAdmin) -> None:
        super().__init__(node, cluster, "connected")

    def add(self, connection: IncomingConnection) -> None:
        """Serve a process that has authenticated."""
        if len(self._processes) >= CONNECTED_MAX + WAITING_MAX:
            connection.close()
            return
        if not self._processes:
            self._node.after_step += (self.step,)
            self._reported = self._status = None  # nothing was reported while no process was connected
        process = _RemoteProcess(connection)
        self._processes[id(process)] = process
        connection.listen(partial(self._on_message, process), partial(self._on_activity, process))

    @override
    def step(self) -> None:
        for process in [process for process in self._due.values() if process.connection.dead]:
            self._end_feed(process)
            if self._processes.pop(id(process), None) is None:
                continue
            if process.accepted:
                self._note_releases()
                address, connection = self._node.engine.address, process.connection
                logger.info("%s: a process on %s has disconnected: %s", address, connection.remote, connection.why)
        self._feed()
        if not self._processes:
            self._stop_stepping()

    def _on_message(self, process: _RemoteProcess, body: bytearray) -> None:
        try:
            message = msg.decode_from_connected(body)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise WireError("protocol", f"not a message of this release: {error}") from error
        if isinstance(message, msg.Connect) == process.accepted and not isinstance(message, msg.Urgent):
            raise WireError("protocol", "a process must introduce itself first, and only once")
        if isinstance(message, msg.Connect):
            self._connect(process, message)
        elif isinstance(message, msg.Ping):
            self._pong(process, message.sent)
        else:
            self._handle(process, message)

    def _connect(self, process: _RemoteProcess, message: msg.Connect) -> None:
        process.release = release_of(message.level, message.release)
        if (refusal := self._refusal(process, message)) is not None:
            if not process.connection.full:
                self._send(process, refusal)
            return
        address = self._node.engine.address
        process.accepted, process.status = True, self._status  # the next step replaces the status if it is outdated
        process.sent, process.oldest_state = message.applied if message.has_copy else -1, message.applied
        process.term_id = message.term_id
        self._send(process, msg.Connected(cluster_identity(self._node), address))
        self._begin_feed(process, message.subscribe)
        self._pong(process, message.sent)
        self._note_releases()
        logger.info("%s: a process on %s has connected", address, process.connection.remote)

    def _refusal(self, process: _RemoteProcess, message: msg.Connect) -> msg.AttachRefused | None:
        node = self._node
        if message.version != msg.VERSION:
            return msg.AttachRefused(f"its release of replidict can't serve release {message.release}: use the same")
        if process.release.level < node.machine.level:
            return msg.AttachRefused(too_old(process))
        if node.loaded_at is None:
            why = f"it is a new member, and has not received the cluster's data yet: check {node.needed}"
            return msg.AttachRefused(why, try_again=True)
        if node.machine.level < CONNECT_LEVEL:
            why = (
                f"connect needs feature level {CONNECT_LEVEL}, and its cluster has level {node.machine.level}, because "
                f"{node.feature_level.obstacle(CONNECT_LEVEL)}"
            )
            return msg.AttachRefused(why, try_again=True)
        if message.identity not in ("", cluster_identity(node)):
            return msg.AttachRefused(
                "it belongs to another cluster than the one that this process has its copy from: the cluster was "
                "restored, recovered, or wiped and founded again. Close this dict, and connect again"
            )
        if (other_log := self._other_log(message.applied, message.term_id)) is not None:
            return msg.AttachRefused(other_log)
        if sum(each.accepted and not each.connection.dead for each in self._processes.values()) >= CONNECTED_MAX:
            why = f"it has {CONNECTED_MAX} connected processes, its maximum: close some of them, or add a member"
            return msg.AttachRefused(why, try_again=True)
        return None

    def _pong(self, process: _RemoteProcess, echo: float) -> None:
        """Answer a ping (rule 3). If the connection is full, the queued data shows that this node is alive."""
        if not process.connection.full:
            engine = self._node.engine
            age = max(engine.clock() - engine.read_index.fresh_as_of, 0.0)
            state, time = engine.state, self._node.cluster_clock.now()
            if (effects := process.effects) is not None:
                if self._reported is None:  # there was no step since the first process came, so there is no status
                    self._report_status(engine.clock())
                self._send_status(process)
                effects.report_progress(state.commit_index)
                self._send_effects_now(process, effects)
            self._send(process, msg.Pong(echo, time, state.commit_index, age, state.last_applied))
