"""The node's side of `share=True`: accepts the attached processes, and serves them as `copy_feed` describes.

Rules:

1. When a process disconnects, its leases end at once. The node can't tell which leases the process was granted: a batch
   of its commands may still be in flight to the leader, or the answer may not have arrived. So the node ends every
   lease that the process has asked for, except those that the process has confirmed as ended.
2. Only processes of the same user may attach. On Windows, any process that can read the key in the directory may.
"""

import logging
import socket
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from math import inf
from operator import attrgetter
from pathlib import Path
from queue import SimpleQueue
from typing import override

import msgspec
from msgspec.structs import replace as replace_in

from replidict.errors import ClosedError, ReplidictError
from replidict.fsm import commands as cmd
from replidict.local_copy.leases import do_nothing
from replidict.messages import copy_messages as msg
from replidict.node.admin import ClusterAdmin
from replidict.node.backups import Backups
from replidict.node.raft_node import RaftNode
from replidict.node.relays.codec_relay import RelayedCodec
from replidict.node.relays.relay import Relay
from replidict.node.serving.copy_feed import CopyFeed, Subscriber, invalid_message
from replidict.node.serving.local_clients import LocalClients
from replidict.node.serving.log_feed import upgrade_advice
from replidict.options import NO_NETWORK
from replidict.runtime.logging_thread import Logger
from replidict.runtime.operating_system import user_id
from replidict.runtime.poller import POLL_EVENT_TYPE
from replidict.runtime.threads import Latch, clock
from replidict.status import Status
from replidict.storage.backup import make_backup
from replidict.storage.lost_files import FilesMovedError
from replidict.text import printable
from replidict.transport import loopback, unix
from replidict.transport.framing import WireError
from replidict.transport.sockets import ACCEPT_PAUSE, OUT_OF_DESCRIPTORS
from replidict.version import LEVEL, OLDEST, Release, release_too_old

logger = Logger(__name__)

MOST = 512
"""The maximum number of processes that may have the dict open, whether or not they use it."""

LINES_MAX = 1000

_FIRST_MESSAGES = msg.Attach, msg.Leave, msg.GiveWay, msg.OfferCodec, msg.OfferDiscover, msg.BecomeClient


class NodeProcessState(logging.Handler):
    """State shared between `AttachedProcesses` and the main thread of a node process (see `node_process`). Also serves
    as that process's logging handler."""

    def __init__(self, settings: msg.NodeSettings, codec: RelayedCodec | None = None, source: Relay | None = None):
        """`codec` and `source` relay the programs' `codec=` and `discover=`, if this process needs them."""
        super().__init__()
        self.settings = settings
        self.codec = codec
        self.source = source
        self.lines: deque[msg.Logged] = deque(maxlen=LINES_MAX)
        """Log lines of this process. The longest-attached program receives them and logs them."""
        self.gone: SimpleQueue[tuple[msg.Leave | msg.GiveWay | None, socket.socket]] = SimpleQueue()
        """Connections that the main thread takes over. Each comes with the attached process's last message, or None if
        that process died. A connection is queued here if no other connection remains, or if it comes from a
        `replidict serve` that wants to take over the node (`GiveWay`)."""

    def take_over(self, message: msg.Leave | msg.GiveWay | None, sock: socket.socket) -> None:
        """Pass a connection to the main thread (see `gone`). Called in the node's thread."""
        self.gone.put((message, sock))

    @override
    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(msg.Logged(record.name, record.levelno, self.format(record)))


class _Process(Subscriber):
    """One process at the other end of the socket."""

    connection: unix.UnixConnection

    def __init__(self, pid: int | None) -> None:
        super().__init__()
        self.pid = pid
        self.attached = 0
        """The order in which the process attached, counting from 1. It is 0 while the process is connected but has not
        used the dict yet."""
        self.next_owner: Relay | LocalClients | None = None
        """What takes over the connection, if the process offers its codec or `discover=` function, or becomes a
        client."""
        self.last_message: msg.Leave | msg.GiveWay | None = msg.Leave()
        """The process's last message, or None if it died. A process that never used the dict may disconnect without
        a message: it counts as having sent `Leave`."""
        self.session: int | None = None
        """The session of the process's last batch."""
        self.leases: set[int] = set()
        """The leases that the process may hold. They are ended when it disconnects."""
        self._ending: dict[int, set[int]] = {}  # maps a batch's sequence number to the leases that the batch ends

    @property
    @override
    def name(self) -> str:
        return f"process {self.pid}"

    def note_leases(self, batch: cmd.Batch) -> None:
        """Track the leases that this batch opens or ends. Forget those that the process has confirmed as ended."""
        # Forget first, because this batch may repeat an `EndLeases` that has not finished.
        for sequence in [each for each in self._ending if each <= batch.acknowledged]:
            self.leases -= self._ending.pop(sequence)
        opened, _ = cmd.opened_by(batch.operations)
        self.leases.update(opened)
        for operation in batch.operations:
            if isinstance(operation, cmd.EndLeases):
                self.leases.update(operation.leases)
                self._ending.setdefault(batch.sequence, set()).update(operation.leases)


class AttachedProcesses(CopyFeed[_Process]):
    """The processes attached to one node. Only the node's thread may call the methods, unless they say otherwise."""

    def __init__(
        self,
        node: RaftNode,
        directory: Path,
        cluster: ClusterAdmin,
        backups: Backups,
        settings: msg.NodeSettings,
        node_process: NodeProcessState | None,
        clients: LocalClients,
    ) -> None:
        """Start accepting connections. `node_process` is given only in a process dedicated to running the node. Raises
        `ReplidictError` if the socket can't be opened."""
        warn = partial(node.engine.state.warn, "attaching")
        self._entrance: unix.UnixEntrance | loopback.LoopbackEntrance
        try:
            if loopback.IS_USED:
                self._entrance = loopback.LoopbackEntrance(directory, self._admit, warn, node.engine.poller)
                node.after_step += (self._entrance.step,)
            else:
                self._entrance = unix.UnixEntrance(directory, self._admit, warn)
        except OSError as error:
            raise ReplidictError(f"{directory}: this node can't be shared with other processes: {error}") from error
        super().__init__(node, cluster, "attached")
        self._directory = directory
        self._backups = backups
        self._clients = clients
        self._settings = settings
        self._node_process = node_process
        self._codec_relay = None if node_process is None else node_process.codec
        self._discover_relay = None if node_process is None else node_process.source
        if self._codec_relay is not None:
            self._codec_relay.is_fully_labelled = node.machine.is_fully_labelled
        self._attach_order = count(1)
        self._accept_again_at = inf
        self._watch_listener()
        node.after_step += (self.step,)

    def users(self) -> list[int | None]:
        """Return the id of the process at each connection, or None where it is unknown. Any thread may call this."""
        return [each.pid for each in list(self._processes.values())]

    def status(self) -> Status:
        """Return the node's status, including the attached processes. Any thread may call this."""
        status = self._node.status()
        processes = list(self._processes.values())
        pids = {each.pid for each in processes if each.attached and each.pid}
        watchers = status.watchers + sum(each.watchers for each in processes)
        return replace(status, sharing="host", attached=tuple(sorted(pids)), watchers=watchers)

    def _watch_listener(self) -> None:
        events = POLL_EVENT_TYPE.READ | POLL_EVENT_TYPE.ERROR
        self._node.engine.poller.subscribe(self._entrance.listener.fileno(), self._accept, events)

    def _accept(self, fd: int, mask: int) -> None:
        """Accept a connection. The entrance passes it to `_admit` once it has checked the process's user."""
        engine = self._node.engine
        try:
            sock = unix.accept(self._entrance.listener)
        except OSError as error:
            if error.errno in OUT_OF_DESCRIPTORS:
                # Stop polling for a while. The connection stays in the backlog, so the poller would report it again at
                # once.
                engine.poller.unsubscribe(fd)
                self._accept_again_at = engine.clock() + ACCEPT_PAUSE
            return
        try:
            sock.setblocking(False)
            self._entrance.check(sock)
        except OSError:
            sock.close()

    def _admit(self, sock: socket.socket, pid: int | None) -> None:
        """Begin to read from a process that the entrance has checked, unless too many are connected."""
        engine = self._node.engine
        if len(self._processes) >= 2 * MOST:
            engine.state.warn("attaching", f"refused process {pid} of user {user_id()}: too many are connected")
            sock.close()
            return
        process = _Process(pid)
        process.connection = unix.UnixConnection(
            sock, engine.poller, partial(self._on_message, process), partial(self._on_activity, process)
        )
        self._processes[sock.fileno()] = process

    # -- messages from processes --------------------------------------------------------------------------------------

    def _on_message(self, process: _Process, body: bytearray) -> None:
        """Handle the messages that begin or end a connection, and pass all others to `_handle`."""
        try:
            message = msg.decode_from_attached(body)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise invalid_message(error) from error
        if not process.attached and not isinstance(message, _FIRST_MESSAGES):
            raise WireError("protocol", "it has sent a message before attaching")
        match message:
            case msg.Attach():
                self._attach(process, message)
            case msg.GiveWay() if self._node_process is None:
                self._send(process, msg.AttachRefused("the process that runs this node does not give way"))
            case msg.Leave() | msg.GiveWay():
                process.last_message = message
                process.connection.end("it has closed its dict")
            case msg.OfferCodec() | msg.OfferDiscover():
                process.next_owner = self._codec_relay if isinstance(message, msg.OfferCodec) else self._discover_relay
                process.connection.end("it only answers requests")
            case msg.BecomeClient():
                process.next_owner = self._clients
                process.connection.send(msg.encode(msg.Reply(0)))  # an empty reply confirms it
                process.connection.end("it has become a client")
            case _:
                self._handle(process, message)
                return
        self._on_activity(process)

    def _attach(self, process: _Process, message: msg.Attach) -> None:
        """Accept or refuse a process. If it is already using the dict, begin to send it changes."""
        node = self._node
        identity = node.store.member.identity
        process.release = Release(message.level, printable(message.release))
        process.program = printable(message.program)
        process.max_level = max(message.max_feature_level or LEVEL, OLDEST.level)  # `OLDEST` allows lower values
        if (refusal := self._refusal(process, message)) is not None:
            self._send(process, refusal)
            return
        process.pid = process.pid or message.pid
        process.accepted = True
        self._note_releases()
        # Without a network, opening the dict starts no thread, because the program may still fork.
        may_start_thread = identity.address != NO_NETWORK or message.in_use
        reply = msg.Attached(
            cluster_id=identity.cluster_id,
            node_id=identity.node_id,
            address=identity.address,
            settings=None if self._node_process is None else self._node_process.settings,
            alone=node.is_founder_alone,
            security=self._settings.security,
            wants_codec=self._codec_relay is not None and may_start_thread,
            wants_discover=self._discover_relay is not None,
            level=LEVEL,
            has_archive=self._settings.archive is not None,
        )
        self._send(process, reply)
        if not message.in_use:
            return
        process.leases.update(message.leases)
        process.oldest_state = message.applied
        process.term_id = message.term_id
        process.attached = next(self._attach_order)
        process.last_message = None
        self._last_summary = None  # forces a new status report
        self._begin_feed(process, message.subscribe, has_copy=bool(message.node_id))
        logger.info("%s: process %s attached", node.engine.address, process.pid)

    def _refusal(self, process: _Process, message: msg.Attach) -> msg.AttachRefused | None:
        """Return the answer to a process that may not attach, or None if it may."""
        node = self._node
        identity = node.store.member.identity
        accepted_count = sum(each.accepted for each in self._processes.values())
        if not process.accepted and accepted_count >= MOST:
            why = f"{MOST} processes have this dict open, and no more can share it. Close some of them"
            return msg.AttachRefused(f"{self._directory}: {why}", try_again=True)
        if message.version != msg.VERSION:
            return msg.AttachRefused(
                f"the process that runs the node {identity.address} has another release of replidict than this one, "
                f"{message.release}, and the two do not understand each other: restart both with the same release"
            )
        if process.release.is_too_old:
            why = release_too_old(f"the program with the process id {message.pid}", process.release)
            node.engine.state.warn("an old program", f"refused to share {self._directory}: {why}")
            return msg.AttachRefused(why)
        if process.release.level < node.machine.level:
            return msg.AttachRefused(upgrade_advice(process.release))
        was_waiting = not (message.cluster_id or message.applied)  # a waiting node gets a new id at each start
        is_same_node = was_waiting or message.node_id in ("", identity.node_id, node.last_repair.old_id)
        # The cluster id is empty if the process attached before the node became a member.
        is_same_cluster = message.cluster_id in ("", identity.cluster_id)
        if not (is_same_node and is_same_cluster):
            return msg.AttachRefused(
                f"{self._directory} holds another node now than when this process attached, so this process's copy "
                "of the dict is no longer valid. Open the dict again"
            )
        why_diverged = self._why_diverged(message.applied, message.term_id)
        return None if why_diverged is None else msg.AttachRefused(why_diverged)

    @override
    def _on_batch(self, process: _Process, batch: cmd.Batch) -> None:
        process.session = batch.session
        process.note_leases(batch)

    # -- messages to processes ----------------------------------------------------------------------------------------

    @override
    def step(self) -> None:
        """Send newly applied entries to the processes, and handle those that have disconnected."""
        now = self._node.engine.clock()
        if now >= self._accept_again_at:
            self._accept_again_at = inf
            self._watch_listener()
        if self._processes:
            if any(process.connection.dead for process in self._due.values()):
                self._handle_disconnects()
            self._send_log_lines()
            self._feed()

    def _close_session(self, process: _Process) -> None:
        """Close the session of a process that has ended without doing so itself."""
        if process.last_message is None and process.session in self._node.machine.sessions:
            self._node.leases.submit_until_applied(cmd.CloseSession(process.session))

    def _handle_disconnects(self) -> None:
        """End the leases of disconnected processes, and release their connections."""
        disconnected = {fd: process for fd, process in self._processes.items() if process.connection.dead}
        for fd in disconnected:
            del self._processes[fd]
        for process in disconnected.values():
            self._end_feed(process)
            self._last_summary = None  # forces a new status report
            self._note_releases()
            if process.attached:
                why = process.connection.why
                logger.info("%s: process %s is gone: %s", self._node.engine.address, process.pid, why)
                if process.leases:
                    self._node.leases.end(sorted(process.leases))
                self._close_session(process)
            self._release_connection(process)

    def _release_connection(self, process: _Process) -> None:
        """Close the connection of a process that has gone, or pass it on.

        A node process does not close its last connection, but passes it to the main thread, which keeps it open until
        the node process exits. The program at the other end waits until the connection is closed, because only then is
        the directory unlocked. The main thread also takes over the connection of a `replidict serve` that wants to run
        the node (`GiveWay`).
        """
        was_last = not self._processes
        wants_node = isinstance(process.last_message, msg.GiveWay)
        if process.next_owner is not None:
            process.next_owner.add(process.connection.detach())
        elif self._node_process is not None and (was_last or wants_node):
            self._node_process.take_over(process.last_message, process.connection.detach())
        else:
            process.connection.close()

    def _send_log_lines(self) -> None:
        """Send the node process's log lines to the first attached process whose connection has room."""
        if self._node_process is None or not self._node_process.lines:
            return
        lines = self._node_process.lines
        for process in self._processes.values():
            while lines and process.attached and not (process.connection.full or process.connection.dead):
                self._send(process, lines.popleft())

    @override
    def _reported_status(self) -> Status:
        return replace(self.status(), sharing="attached")

    @override
    def _announce(self, report: msg.NodeStatus, processes: Collection[_Process]) -> None:
        super()._announce(report, processes)  # encodes the report as `_status`, and queues it for `processes`
        attached_processes = [each for each in self._processes.values() if each.attached]
        if self._node_process is not None and attached_processes:
            # A program may run once-per-machine work in the process whose `sharing` is "host". So report "host" to
            # exactly one process: the one that attached first.
            host = min(attached_processes, key=attrgetter("attached"))
            if host.status is self._status:
                host.status = msg.encode(replace_in(report, status=replace(report.status, sharing="host")))

    @override
    def _reply_to(self, request: msg.Request) -> msg.Reply:
        if not isinstance(request, msg.MakeBackup):
            return super()._reply_to(request)
        backup = make_backup(request.path, self._backups.write)  # the program warns if it may be outdated
        return msg.Reply(
            request.number, backup=(str(backup.path), backup.revision, backup.index, backup.keys, backup.size)
        )

    # -- closing ------------------------------------------------------------------------------------------------------

    def await_ended_leases(self, seconds: float) -> None:
        """Wait at most `seconds` until the leases of all disconnected processes have ended. Any thread except
        the node's may call this."""
        deadline = clock() + seconds
        leases_ended = Latch()
        with suppress(ReplidictError):  # raised if the node has stopped
            # Between two steps, the node reads from all connections, and notices which processes have disconnected.
            next_step = self._node.call(do_nothing)
            next_step.wait(seconds)
            self._node.call(partial(self._end_leases_of_disconnected, leases_ended))
            leases_ended.wait(deadline - clock())

    def _end_leases_of_disconnected(self, leases_ended: Latch) -> None:
        """End the leases of all disconnected processes, and set the latch once that is applied."""
        self._handle_disconnects()
        if self._node.proposals.busy:
            self._node.leases.end([], leases_ended.set)  # this empty command is applied after those that end the leases
        else:
            leases_ended.set()

    @override
    def close(self, failure: ReplidictError) -> None:
        """Disconnect all processes, because the node has stopped. They keep their leases and look for another node
        process. If the node process has failed, they are also sent the reason."""
        if self._node_process is not None and not isinstance(failure, ClosedError | FilesMovedError):
            text = f"{self._node.engine.address}: the node has stopped: {failure}"
            self._node_process.lines.append(msg.Logged(__name__, logging.ERROR, text))
            self._send_log_lines()
            for process in self._processes.values():
                if process.attached:
                    self._send(process, msg.AttachRefused(text, try_again=True))
        self._node.engine.poller.unsubscribe(self._entrance.listener.fileno())
        self._entrance.close()
        self._clients.close()
        super().close(failure)
