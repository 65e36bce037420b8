"""The node's side of `share=True`: sends the log to the attached processes, and accepts their commands.

Rules:

1. The node's thread serves all processes, with non-blocking sockets. Only requests that may block run in other threads.
2. Entries are read from the log only when a process's connection can take more data, so nothing piles up in memory for
   a slow process. If the log no longer has the next entry that a process needs, the process is sent the whole state
   again. The entries that follow this state are then retained until the process has caught up. A suspended process
   might never catch up, so the log may exceed its usual size by at most `CATCH_UP` times the size of the state.
3. When a process disconnects, its leases end at once. The node can't tell which leases the process was granted: a batch
   of its commands may still be in flight to the leader, or the answer may not have arrived. So the node ends every
   lease that the process has asked for, except those that the process has confirmed as ended.
4. Only processes of the same user may attach. Their messages are still checked, because every node must be able to
   apply what is in the log.
"""

from __future__ import annotations

import logging
import os
import socket
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from operator import attrgetter
from pathlib import Path
from queue import SimpleQueue

import msgspec
from msgspec.structs import replace as replace_in
from pysyncobj.poller import POLL_EVENT_TYPE
from typing_extensions import override

from replidict.errors import ClosedError, ReplidictError
from replidict.logging_thread import Logger
from replidict.machine import commands as cmd
from replidict.node.admin import ClusterAdmin
from replidict.node.backups import Backups
from replidict.node.raft_node import RaftNode
from replidict.operating_system import user_id
from replidict.options import NO_NETWORK
from replidict.protocol import attach_messages as msg
from replidict.protocol.peer_messages import TransferTo
from replidict.server.codec_relay import RelayedCodec
from replidict.server.request_handler import NO_THREAD, in_parts
from replidict.status import Status
from replidict.storage.log import LOG_RETAIN_BYTES
from replidict.threads import Latch, Workers
from replidict.transport import unix
from replidict.transport.framing import WireError
from replidict.transport.sockets import ACCEPT_PAUSE, OUT_OF_DESCRIPTORS
from replidict.version import EARLIER_LEVELS, LEVEL, THIS, Release

logger = Logger(__name__)

MOST = 512
"""The maximum number of processes that may have the dict open, whether or not they use it."""

LINES_MAX = 1000
THREADS = 4
ATTACHED = "attached processes"
CHUNK_BYTES = 256 * 1024
CATCH_UP = 4
STATUS_INTERVAL = 1.0


class NodeProcess(logging.Handler):
    """State shared between `AttachedProcesses` and the main thread of a node process (see `node_process`). Also serves
    as that process's logging handler."""

    def __init__(self, settings: msg.NodeSettings, codec: RelayedCodec | None = None) -> None:
        super().__init__()
        self.settings, self.codec = settings, codec
        self.lines: deque[msg.Logged] = deque(maxlen=LINES_MAX)
        """Log lines of this process. The longest-attached program receives them and logs them."""
        self.gone: SimpleQueue[tuple[msg.Leave | msg.GiveWay | None, socket.socket]] = SimpleQueue()
        """Connections that the main thread takes over. Each comes with the attached process's last message, or None if
        that process died. A connection is queued here if no other connection remains, or if it comes from a
        `replidict serve` that wants to take over the node (`GiveWay`)."""
        self.users: Callable[[], list[int | None]] = list
        """Returns the ids of the connected processes."""

    @override
    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(msg.Logged(record.name, record.levelno, self.format(record)))


class _Process:
    """One connected process."""

    def __init__(self, pid: int | None) -> None:
        self.connection: unix.UnixConnection
        self.pid = pid
        self.release = THIS
        self.accepted = False
        """Whether `Attached` was sent to the process."""
        self.attached = 0
        """The order in which the process attached, counting from 1. It is 0 while the process is connected but has not
        used the dict yet."""
        self.takes_lines = self.offers_codec = False
        self.leaves: msg.Leave | msg.GiveWay | None = msg.Leave()
        """The process's last message, or None if it died. A process that never used the dict may disconnect without
        a message: it counts as having sent `Leave`."""
        self.sent = 0
        """The index of the last entry sent to the process."""
        self.rows: Iterator[list[msg.Row]] | None = None
        """While the whole state is being sent to the process: the remaining rows, in chunks. Otherwise None."""
        self.applied = 0
        """The index of the last entry that the process has applied, as it last reported."""
        self.state_at: int | None = None
        """The log index of the state that was last sent to the process, or None once the process has caught up with it.
        `state_bytes` is the size of the rows sent."""
        self.state_bytes = 0
        self.status: bytes | None = None
        """The node's latest status, as an encoded message, if it has not been sent to the process yet."""
        self.leases: set[int] = set()
        """The leases that the process may hold (rule 3)."""
        self._ending: dict[int, set[int]] = {}  # maps a batch's sequence number to the leases that the batch ends
        self.watchers = 0
        self.commands: deque[bytes] = deque()
        """Commands that can't be sent to the leader yet."""

    def note_leases(self, batch: cmd.Batch) -> None:
        """Track the leases that this batch opens or ends. Forget those that the process has confirmed as ended."""
        # Forget first, because this batch may repeat an `EndLeases` that has not finished.
        for sequence in [each for each in self._ending if each <= batch.acknowledged]:
            self.leases -= self._ending.pop(sequence)
        for operation in batch.operations:
            if isinstance(operation, cmd.OpenLease):
                self.leases.add(operation.lease)
            elif isinstance(operation, cmd.EndLeases):
                self.leases.update(operation.leases)
                self._ending.setdefault(batch.sequence, set()).update(operation.leases)


class AttachedProcesses:
    """The processes attached to one node. Only the node's thread may call the methods, unless they say otherwise."""

    def __init__(
        self,
        node: RaftNode,
        directory: Path,
        cluster: ClusterAdmin,
        backups: Backups,
        security: msg.SecuritySettings,
        node_process: NodeProcess | None,
    ) -> None:
        """Start accepting connections. `node_process` is given only in a process dedicated to running the node. Raises
        `ReplidictError` if the socket can't be opened."""
        try:
            self._listener = unix.listen(directory)
            self._named = (directory / unix.NAME).stat()
        except OSError as error:
            raise ReplidictError(
                f"{directory / unix.NAME}: this node can't be shared with other processes: {error}"
            ) from error
        self._node, self._directory, self._cluster, self._backups = node, directory, cluster, backups
        self._security, self._node_process = security, node_process
        if node_process is not None:
            node_process.users = lambda: [each.pid for each in list(self._processes.values())]
        self._relay = None if node_process is None else node_process.codec
        if self._relay is not None:
            self._relay.is_fully_labelled = node.machine.is_fully_labelled
        self._processes: dict[int, _Process] = {}
        self._order = count(1)
        self._accept_again = float("inf")
        self._workers = Workers(f"replidict {node.engine.address} attached", THREADS)
        self._route: object = None
        self._routes = 0
        self._reported: object = None
        self._expired = 0
        self._report_at = 0.0
        self._entries: tuple[int, int, bytes] = 0, 0, b""  # the last `Entries` message: first index, last index, body
        self._watch()
        node.after_step = self.step

    def status(self) -> Status:
        """Return the node's status, including the attached processes. Any thread may call this."""
        status, processes = self._node.status(), list(self._processes.values())
        pids = {each.pid for each in processes if each.attached and each.pid}
        watchers = status.watchers + sum(each.watchers for each in processes)
        return replace(status, sharing="host", attached=tuple(sorted(pids)), watchers=watchers)

    def _watch(self) -> None:
        events = POLL_EVENT_TYPE.READ | POLL_EVENT_TYPE.ERROR
        self._node.engine.poller.subscribe(self._listener.fileno(), self._accept, events)

    def _accept(self, fd: int, mask: int) -> None:
        engine = self._node.engine
        try:
            sock = unix.accept(self._listener)
        except OSError as error:
            if error.errno in OUT_OF_DESCRIPTORS:
                # Stop polling for a while. The connection stays in the backlog, so the poller would report it again at
                # once.
                engine.poller.unsubscribe(fd)
                self._accept_again = engine.clock() + ACCEPT_PAUSE
            return
        try:
            sock.setblocking(False)
            uid, pid = unix.peer_of(sock)
        except OSError:
            sock.close()
            return
        if uid != user_id() or len(self._processes) >= 2 * MOST:
            why = "too many are connected" if uid == user_id() else "only this node's own user may attach"
            engine.state.warn("attaching", f"refused process {pid} of user {uid}: {why}")
            sock.close()
            return
        process = _Process(pid)
        process.connection = unix.UnixConnection(
            sock, engine.poller, partial(self._on_message, process), self._request_full_step
        )
        self._processes[sock.fileno()] = process

    def _request_full_step(self) -> None:
        self._node.engine.needs_full_step = True

    # -- messages from processes --------------------------------------------------------------------------------------

    def _on_message(self, process: _Process, body: bytearray) -> None:
        try:
            message = msg.decode_from_attached(body)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise WireError("protocol", f"not a message of this release: {error}") from error
        if not process.attached and not isinstance(message, msg.Attach | msg.Leave | msg.GiveWay | msg.OfferCodec):
            raise WireError("protocol", "it has sent a message before attaching")
        match message:
            case msg.Forward(command):
                self._forward(process, command)
                return
            case msg.Report(watchers, times, applied):
                process.watchers, process.applied = watchers, applied
                self._node.statistics.add(times)
                return
            case msg.Attach():
                self._attach(process, message)
            case msg.GiveWay() if self._node_process is None:
                self._send(process, msg.AttachRefused("the process that runs this node does not give way"))
            case msg.Leave() | msg.GiveWay():
                process.leaves = message
                process.connection.end("it has closed its dict")
            case msg.OfferCodec():
                process.offers_codec = True
                process.connection.end("it only converts values")
            case msg.AskIndex(number):
                self._node.engine.read_index.ask(lambda index: self._send(process, msg.Reply(number, index)))
            case msg.ChangeMembers() | msg.GetMembers() | msg.MakeBackup():
                work = partial(self._serve, process, message)
                if not self._workers.put((id(process), message.number), work):
                    self._send(process, msg.Reply(message.number, error="ReplidictError", text=NO_THREAD))
        self._request_full_step()

    def _send(self, process: _Process, message: msg.FromHost) -> None:
        process.connection.send(msg.encode(message))

    def _attach(self, process: _Process, message: msg.Attach) -> None:
        node, identity = self._node, self._node.store.identity
        process.release = Release(EARLIER_LEVELS.get(message.release, LEVEL), message.release)
        if not process.accepted and sum(each.accepted for each in self._processes.values()) >= MOST:
            why = f"{MOST} processes have this dict open, and no more can share it. Close some of them"
            self._send(process, msg.AttachRefused(f"{self._directory}: {why}", try_again=True))
            return
        if message.version != msg.VERSION:
            why = (
                f"the process that runs the node {identity.address} has another release of replidict than this one, "
                f"{message.release}, and the two do not understand each other: restart both with the same"
            )
        elif process.release.level < node.machine.level:
            why = _too_old(process)
        elif message.node_id and (message.cluster_id, message.node_id) != (identity.cluster_id, identity.node_id):
            why = (
                f"{self._directory} holds another node now than when this process attached: its copy is of no use any "
                "more. Open the dict again"
            )
        else:
            process.pid, process.accepted = process.pid or message.pid, True
            attached = msg.Attached(
                cluster_id=identity.cluster_id,
                node_id=identity.node_id,
                address=identity.address,
                settings=None if self._node_process is None else self._node_process.settings,
                alone=node.is_founder_alone,
                security=self._security,
                wants_codec=self._relay is not None and identity.address != NO_NETWORK,
            )
            self._send(process, attached)
            if message.in_use is False:
                return
            process.leases.update(message.leases)
            process.sent = message.applied if message.node_id else -1
            process.attached, process.leaves, process.takes_lines = next(self._order), None, message.in_use is not None
            self._reported = None
            logger.info("%s: process %s attached", node.engine.address, process.pid)
            return
        self._send(process, msg.AttachRefused(why))

    def _forward(self, process: _Process, command: bytes) -> None:
        """Check a command (rule 4), and send it to the leader."""
        try:
            decoded = cmd.decode(command)
        except (ValueError, RecursionError) as error:
            raise WireError("protocol", f"not a command of this release: {error}") from error
        if not isinstance(decoded, cmd.Batch | cmd.OpenSession):
            raise WireError("protocol", "it has sent a command that only a leader may append")
        if isinstance(decoded, cmd.Batch):
            process.note_leases(decoded)
        process.commands.append(command)
        self._pass_on(process)
        self._node.engine.needs_replication = True  # a full step is not needed

    def _pass_on(self, process: _Process) -> None:
        """Send a process's commands to the leader, in order. Stop at the first one that can't be sent yet."""
        while process.commands and self._node.engine.forwarding.send(self._trim_to_fit(process, process.commands[0])):
            process.commands.popleft()

    def _trim_to_fit(self, process: _Process, command: bytes) -> bytes:
        """Return the command to forward. If a batch doesn't fit on the disk, its operations that store values are
        dropped. Each process also checks for space, but can't see what the others are writing. A node with peers never
        drops operations here."""
        forwarding = self._node.engine.forwarding
        if forwarding.alone and not forwarding.has_room(len(command)):
            batch = cmd.decode(command)
            if isinstance(batch, cmd.Batch):
                others = [each for each in batch.operations if not each.stored_values()]
                if len(others) < len(batch.operations):
                    self._reported = None  # report the free space to the processes before they apply this batch
                    # A process of release 0.2.0 expects the results of all operations, or none.
                    return cmd.encode(replace_in(batch, operations=others if process.takes_lines else []))
        return command

    # -- messages to processes ----------------------------------------------------------------------------------------

    def step(self) -> None:
        """Send newly applied entries to the processes, and handle those that have disconnected."""
        now = self._node.engine.clock()
        if now >= self._accept_again:
            self._accept_again = float("inf")
            self._watch()
        if not self._processes:
            return
        self._handle_disconnects()
        self._report_status(now)
        self._pass_lines()
        for process in self._processes.values():
            if process.attached:
                self._pass_on(process)
                if process.status is not None and not process.connection.full:
                    process.connection.send(process.status)
                    process.status = None
                if self._node.is_readable:
                    self._send_log(process)
        self._keep_log()

    def _keep_log(self) -> None:
        """Keep the log entries that a process still needs to catch up after it was sent the whole state (rule 2)."""
        store = self._node.store
        wanted = [
            process.sent
            for process in self._processes.values()
            if process.state_at is not None and store.log.bytes <= LOG_RETAIN_BYTES + CATCH_UP * process.state_bytes
        ]
        if wanted:
            store.wanted_after[ATTACHED] = min(wanted)
        else:
            store.wanted_after.pop(ATTACHED, None)

    def _handle_disconnects(self) -> None:
        """End the leases of disconnected processes (rule 3), and close their connections.

        A node process does not close its last connection, but passes it to the main thread, which keeps it open until
        the node process exits. The program at the other end waits until the connection is closed, because only then is
        the directory unlocked. The main thread also takes over the connection of a `replidict serve` that wants to run
        the node (`GiveWay`).
        """
        gone = [fd for fd, process in self._processes.items() if process.connection.dead]
        for process in [self._processes.pop(fd) for fd in gone]:
            self._reported = None
            if process.attached:
                why = process.connection.why
                logger.info("%s: process %s is gone: %s", self._node.engine.address, process.pid, why)
                if process.leases:
                    self._node.leases.end(sorted(process.leases))
            if process.offers_codec and self._relay is not None:
                self._relay.add(process.connection.detach())
            elif self._node_process is not None and (not self._processes or isinstance(process.leaves, msg.GiveWay)):
                self._node_process.gone.put((process.leaves, process.connection.detach()))
            else:
                process.connection.close()

    def _pass_lines(self) -> None:
        lines = deque[msg.Logged]() if self._node_process is None else self._node_process.lines
        for process in self._processes.values():
            while lines and process.takes_lines and not (process.connection.full or process.connection.dead):
                self._send(process, lines.popleft())

    def _report_status(self, now: float) -> None:
        """Queue the node's status for all processes whenever it changes, and at least every `STATUS_INTERVAL`
        seconds."""
        node, engine = self._node, self._node.engine
        route = engine.forwarding.route()
        if route != self._route:
            self._route = route
            self._routes += 1
            for process in self._processes.values():
                process.commands.clear()  # processes resend unanswered commands when the route changes
        peers = engine.peers.values()
        links = sum([peer.connections for peer in peers]), sum([peer.connected for peer in peers])
        state, full = engine.state, not engine.state.has_room()
        unusual = engine.forwarding.frees_room, node.read_only
        told = self._routes, state.role, state.leader, state.term, links, node.machine.level, full, unusual
        expired = node.machine.hidden_by if node.reads.ahead else 0
        if told == self._reported and now < self._report_at and expired in (0, self._expired):
            return
        self._reported, self._report_at, self._expired = told, now + STATUS_INTERVAL, expired
        if engine.forwarding.alone:
            node.store.has_room(state.options.max_value_bytes)  # makes room for a large value, if possible
        level = node.feature_level
        too_high, final = "", False
        if level.current < LEVEL:
            needed = level.current + 1
            too_high, final = level.why_not(needed), level.refusal(needed) is not None
        number = None if route is None else self._routes
        # The node's `fresh_as_of` is infinite if it is the only voter, but the copies may lack writes made after `now`.
        fresh_as_of = min(engine.read_index.fresh_as_of, now)
        status = replace(self.status(), sharing="attached")
        time = node.cluster_clock.now()
        report = msg.NodeStatus(
            route=number,
            status=status,
            clock=time,
            at=now,
            fresh_as_of=fresh_as_of,
            too_high=too_high,
            final=final,
            disk_full=full,
            expired=expired,
            frees_room=engine.forwarding.frees_room,
        )
        body = msg.encode(report)
        for process in self._processes.values():
            process.status = body
        attached = [each for each in self._processes.values() if each.attached]
        if self._node_process is not None and attached:
            # Programs written for 0.2.0 run once-per-machine work in the process whose `sharing` is "host". So report
            # "host" to exactly one process: the one that attached first.
            host = min(attached, key=attrgetter("attached"))
            host.status = msg.encode(replace_in(report, status=replace(status, sharing="host")))

    def _send_log(self, process: _Process) -> None:
        """Send entries until the connection is full. If the log no longer has the next entry, send the whole state
        first (rule 2)."""
        engine, log, connection = self._node.engine, self._node.store.log, process.connection
        while not (connection.full or connection.dead):
            if process.rows is not None:
                rows = next(process.rows, [])
                process.state_bytes += sum(map(_size_of, rows))
                self._send(process, msg.Rows(rows, last=not rows))
                process.rows = process.rows if rows else None
            elif process.sent >= engine.state.last_applied:
                if process.state_at is not None and process.applied >= process.state_at:
                    process.state_at = None
                return
            elif process.release.level < engine.machine.level:  # the level has risen since the process attached
                self._send(process, msg.AttachRefused(_too_old(process)))
                process.sent = engine.state.last_applied
            elif process.sent < log.start.index:
                self._begin_state(process)
            else:
                connection.send(self._entries_from(process.sent + 1))
                process.sent = self._entries[1]

    def _entries_from(self, first: int) -> bytes:
        """Return an encoded message with the entries from `first` on. The last message is cached, because other
        processes usually need the same one."""
        applied = self._node.engine.state.last_applied
        if self._entries[0] != first or self._entries[1] < applied:
            entries = self._node.store.log.entries_from(first, CHUNK_BYTES)[: applied - first + 1]
            body = msg.encode(msg.Entries(first, [entry.command for entry in entries]))
            self._entries = first, first + len(entries) - 1, body
        return self._entries[2]

    def _begin_state(self, process: _Process) -> None:
        machine, applied = self._node.machine, self._node.machine.applied_index
        sessions = [(number, each.sequence, each.used, list(each.replies)) for number, each in machine.sessions.items()]
        header = msg.StateHeader(applied, machine.revision, machine.next_position, sessions, dict(machine.system_rows))
        self._send(process, header)
        rows = ((item.position, item.key, item.value, item.revision) for _, item in machine.pairs())
        process.rows = in_parts(rows, _size_of, CHUNK_BYTES)
        process.sent, process.state_at, process.state_bytes = applied, applied, 0

    # -- requests, in worker threads ----------------------------------------------------------------------------------

    def _serve(self, process: _Process, request: msg.Request) -> None:
        try:
            reply = self._reply_to(request)
        except (ReplidictError, ValueError, OSError) as error:
            reply = msg.error_reply(request.number, error)
        except Exception:
            logger.exception("%s: could not do what process %s asked", self._node.engine.address, process.pid)
            why = "an internal error of the process that runs the node: see its log"
            reply = msg.Reply(request.number, error="ReplidictError", text=why)
        with suppress(ReplidictError):  # raised if the node has stopped, which closes the connection
            self._node.call(lambda: self._send(process, reply))

    def _reply_to(self, request: msg.Request) -> msg.Reply:
        match request:
            case msg.ChangeMembers(number, change, seconds):
                if isinstance(change, TransferTo):
                    self._cluster.hand_over(change.address, seconds)
                else:
                    self._cluster.change(change, seconds)
                return msg.Reply(number)
            case msg.GetMembers(number):
                return msg.Reply(number, members=list(self._cluster.members()))
            case msg.MakeBackup(number, path):
                made = self._backups.make(path)
                return msg.Reply(number, backup=(str(made.path), made.revision, made.index, made.keys, made.size))

    # -- closing ------------------------------------------------------------------------------------------------------

    def await_ended_leases(self, seconds: float) -> None:
        """Wait at most `seconds` until the leases of all disconnected processes have ended (rule 3). Any thread except
        the node's may call this."""
        done = Latch()

        def look() -> None:
            self._handle_disconnects()
            if self._node.proposals.busy:
                # This empty command is applied after those that end the leases.
                self._node.leases.end([], done.set)
            else:
                done.set()

        with suppress(ReplidictError):  # raised if the node has stopped
            # Run `look` one step later than usual. Before that step, the node reads from all connections, so it notices
            # which processes have disconnected.
            self._node.call(lambda: self._node.call(look))
            done.wait(seconds)

    def close(self, failure: ReplidictError) -> None:
        """Disconnect all processes, because the node has stopped. They keep their leases and look for another node
        process. If the node process has failed, they are also sent the reason."""
        self._node.after_step = None
        if self._node_process is not None and not isinstance(failure, ClosedError):
            text = f"{self._node.engine.address}: the node has stopped: {failure}"
            self._node_process.lines.append(msg.Logged(__name__, logging.ERROR, text))
            self._pass_lines()
            for process in self._processes.values():
                if process.takes_lines:  # a process of release 0.2.0 would not look for another node
                    self._send(process, msg.AttachRefused(text, try_again=True))
        self._workers.close()
        self._node.engine.poller.unsubscribe(self._listener.fileno())
        self._listener.close()
        name = self._directory / unix.NAME
        with suppress(OSError):  # the next node replaces the socket
            if os.path.samestat(name.stat(), self._named):  # otherwise, the socket belongs to a newer node
                name.unlink()
        for process in self._processes.values():
            process.connection.close()
        self._processes = {}

    def join(self) -> None:
        """Wait for requests in progress. Stop the node first, and don't call this in a worker thread."""
        self._workers.join()


def _too_old(process: _Process) -> str:
    return (
        f"this program has release {process.release.version} of replidict, and all members of the cluster have a later "
        "one, whose log it can't read: upgrade it, too"
    )


def _size_of(row: msg.Row) -> int:
    """Return the approximate size of a row in a message, in bytes."""
    _, key, value, _ = row
    return 256 + len(key) + len(value)
