"""The copy of the dict in a process that uses another process's node."""

from __future__ import annotations

import os
import random
import socket
from collections.abc import Callable
from dataclasses import replace
from math import inf
from threading import get_ident
from typing import Any

import msgspec
from pysyncobj.poller import Poller, createPoller
from typing_extensions import override

from replidict.errors import ReplidictError, StorageError, raise_copy, waits_for_itself
from replidict.logging_thread import Logger
from replidict.machine.codec import Codec
from replidict.machine.outcomes import Session
from replidict.machine.state_machine import StateMachine
from replidict.node.local_node import LONGEST_PAUSE, OF_PARENT, LocalNode
from replidict.node.locks import holder_at
from replidict.node.watchdog import Stuck, stuck_after
from replidict.options import Options
from replidict.protocol import attach_messages as msg
from replidict.status import Status
from replidict.threads import Latch, clock, in_node_thread
from replidict.transport.framing import WireError
from replidict.transport.unix import UnixConnection
from replidict.version import THIS

# -- attached connection ----------------------------------------------------------------------------------------------
#
# The connection of an attached process to the host, which is the process that runs the node. It has the same interface
# as the Raft engine (`proposals.Consensus`), so the other parts of a copy work with either of them.
#
# Rules:
#
# 1. A command may be lost when this connection breaks, or when the node's own connection to the leader does. In both
#    cases `route` changes, and `Proposals` sends the command again.
# 2. If this connection is lost, a request for a read index is answered with None, and `Reads` retries it.


class HostConnection:
    """An attached process's connection to the host. Only the thread that runs this process's copy may call its
    methods."""

    lease_until = -inf
    is_leader = False

    def __init__(self, machine: StateMachine, poller: Poller, address: str) -> None:
        self.clock: Callable[[], float] = clock
        self.rng = random.Random()
        self.poller = poller
        self.address = address
        self.cluster_id = self.node_id = ""
        self.connection: UnixConnection | None = None
        self.accepted = False
        """Whether the host has accepted this process on this connection."""
        self.refusal: str | None = None
        """Why the host has temporarily refused this process, or None if it has not."""
        self.last_status: msg.NodeStatus | None = None
        """The most recent status report from the node, perhaps received on an earlier connection."""
        self.reported = Latch()
        """Set when the first status report arrives. It is also set when this copy stops, so that nobody keeps waiting
        for a report."""
        self.left: socket.socket | None = None
        """The connection's socket, kept after `leave`. Closing a dict waits for the host to close its end of this
        socket. If no other process uses the dict, the host releases the directory first."""
        self._route: int | None = None
        """The number of the node's route to the leader, as last reported on this connection."""
        self._machine = machine
        self._connections = 0
        self._number = 0
        self._requests: dict[int, Callable[[msg.Reply | None], None]] = {}
        self.state = self.forwarding = self.read_index = self

    # -- the interface of the engine ----------------------------------------------------------------------------------

    @property
    def leader(self) -> str | None:
        """Address of the leader, if it is known."""
        return None if self.last_status is None or not self.accepted else self.last_status.status.leader

    @property
    def term(self) -> int:
        """The node's term according to its last status report, or 0 before the first report."""
        return 0 if self.last_status is None else self.last_status.status.term

    @property
    def last_applied(self) -> int:
        """The index of the last entry that this copy includes."""
        return self._machine.applied_index

    commit_index = last_applied

    @property
    def fresh_as_of(self) -> float:
        """This copy includes every write that was acknowledged before this time, according to the node's last status
        report."""
        last_status = self.last_status
        if last_status is None or self._machine.applied_index < last_status.status.applied_index:
            return -inf
        return last_status.fresh_as_of

    def route(self) -> object:
        """Return a value that identifies the current route to the leader, or None if there is no route (rule 1)."""
        return None if self._route is None else (self._connections, self._route)

    def has_room(self, size: int) -> bool:
        """Whether the cluster can store `size` more bytes of values, according to the node's last report. Other
        processes may use up the space first, so the node checks again."""
        if self.last_status is None:
            return True
        room = self.last_status.status.room_bytes if self.alone else None
        return not self.last_status.disk_full and (room is None or size <= room)

    @property
    def frees_room(self) -> bool:
        """Whether the node is still deleting the rows of removed keys, according to its last report."""
        return self.last_status is not None and self.last_status.frees_room

    @property
    def alone(self) -> bool:
        """Whether the node has no peers."""
        return self.last_status is None or not self.last_status.status.peers

    def send(self, command: bytes) -> bool:
        """Send a command to the node, which forwards it to the leader. Returns False if there is no connection."""
        return self.say(msg.Forward(command))

    def ask(self, answer: Callable[[int | None], None]) -> None:
        """Request a read index, and call `answer` with it, or with None if the request fails."""
        if not self.request(msg.AskIndex, lambda reply: answer(None if reply is None else reply.index)):
            answer(None)

    # -- the connection -----------------------------------------------------------------------------------------------

    def request(
        self, make: Callable[[int], msg.Request | msg.AskIndex], answer: Callable[[msg.Reply | None], None]
    ) -> bool:
        """Send a request to the host. `make` creates the message from the request's number. `answer` is called with the
        host's answer, or with None if the connection is lost. Returns False, without calling `answer`, if there is no
        connection."""
        self._number += 1
        if not self.say(make(self._number)):
            return False
        self._requests[self._number] = answer
        return True

    def say(self, message: msg.FromAttached) -> bool:
        """Send a message to the host. Returns False if there is no connection."""
        if self.connection is None or not self.accepted or self.connection.dead:
            return False
        self.connection.send(msg.encode(message))
        return True

    def connected(self, connection: UnixConnection, hello: msg.Attach) -> None:
        """Use this new connection, and introduce this process to the host."""
        self.connection, self.accepted = connection, False
        self._connections += 1
        connection.send(msg.encode(hello))

    def leave(self) -> None:
        """Disconnect from the host. Called when this copy stops."""
        self.reported.set()
        if self.say(msg.Leave()) and self.connection is not None:
            self.left, self.connection = self.connection.detach(), None
        self.lost()

    def lost(self) -> None:
        """Drop the connection, and answer its pending requests with None."""
        if self.connection is not None:
            self.connection.close()
        self.connection, self.accepted, self._route = None, False, None
        requests, self._requests = self._requests, {}
        for answer in requests.values():
            answer(None)

    def on_status(self, message: msg.NodeStatus) -> None:
        """Store a status report from the node."""
        self.last_status, self._route = message, message.route
        self.reported.set()

    def on_reply(self, message: msg.Reply) -> None:
        """Pass the answer to a request on to its caller."""
        answer = self._requests.pop(message.number, None)
        if answer is not None:
            answer(message)


class ReportedCluster:
    """The cluster's feature level and its clock, as the host's node reports them."""

    def __init__(self, machine: StateMachine, host: HostConnection) -> None:
        self._machine, self._host = machine, host

    @property
    def current(self) -> int:
        """The feature level, as of the last log entry that this copy has applied."""
        return self._machine.level

    def refusal(self, needed: int) -> str | None:
        """Return why a write that needs a higher feature level must be refused, or None if the cluster may soon reach
        that level."""
        last_status = self._host.last_status
        return last_status.too_high if last_status is not None and last_status.final else None

    def why_not(self, needed: int) -> str:
        """Return the error message for a write that needs a higher level than the cluster has."""
        last_status = self._host.last_status
        known = last_status.too_high if last_status is not None else ""
        return known or "the process that runs the node does not know this kind of write: give it this release, too"

    def now(self) -> int:
        """Return the cluster's time in milliseconds: the time in the node's last status report, plus the time that has
        passed since then. Both processes run on the same machine, so their clocks agree on when the report was made."""
        last_status, shown = self._host.last_status, self._machine.coordination.clock.now
        if last_status is None:
            return shown
        return max(shown, last_status.clock + int((self._host.clock() - last_status.at) * 1000))


# -- attached copy ----------------------------------------------------------------------------------------------------
#
# The copy of the dict in an attached process: it applies the log entries that the host's node sends.
#
# Rules:
#
# 1. The copy applies the same entries as the node, in the same order, to the same kind of state machine. So it has the
#    same results, changes, locks and deadlines, without asking the node.
# 2. The copy never returns to an older state. After a restart, the node may be behind the copy for a moment. Until the
#    node has caught up, it sends nothing to the copy.
# 3. The copy has its own session, leases and locks, which outlive the node's process. Unanswered writes are resent to
#    the next process that runs the node, and are applied only once.
# 4. Readers wait until the copy has received its first state.
#
# When the node process ends, `server.shared_node` starts another one.


logger = Logger(__name__)

SEEK_EVERY = 0.02
"""How often this copy looks for a node while it is not connected to one, in seconds."""

REFUSED_PAUSE = 0.5
"""Seconds to wait before reconnecting after a refusal: too many processes share the node, or it has failed."""


FAILS_AGAIN = 60.0
"""If the node fails twice within this many seconds, this copy stops instead of looking for another node process."""


class AttachedCopy(LocalNode):
    """The copy of one attached process. After a fork, the child uses the same object, reset by `restart_after_fork`."""

    engine: HostConnection

    def __init__(
        self,
        codec: Codec,
        options: Options,
        wake: Callable[[], None],
        seek: Callable[[], socket.socket | None],
        learn: Callable[[msg.Attached], None],
    ) -> None:
        """`seek` returns a socket that is connected to a node, or None if no process runs the node at the moment. If
        `seek` raises an exception, this copy stops. `learn` is called with the `Attached` message of each node that
        accepts this process."""
        self._codec, self._options, self._seek, self._learn = codec, options, seek, learn
        self._begin(StateMachine(codec, options.history_entries), wake, "an attached process")

    def _begin(self, machine: StateMachine, wake: Callable[[], None], address: str) -> None:
        self.engine = host = HostConnection(machine, createPoller("auto"), address)
        self.feature_level = self.cluster_clock = ReportedCluster(machine, host)
        super().__init__(machine, host, self.feature_level, self._options, wake)
        self._seek_at = self._failed_at = -inf
        self._silence, self._stepped_at = 0.0, clock()  # for how long this copy has run without a message
        self._state: msg.StateHeader | None = None
        self._rows: list[tuple[int, bytes, bytes, int]] = []
        self.withhold_copy()  # rule 4

    def restart_after_fork(self, wake: Callable[[], None]) -> None:
        """Start afresh in a forked child. Everything here belongs to the parent, and the fork may have happened in the
        middle of a change to the copy."""
        self.leases.abandon(OF_PARENT)
        self.locks.abandon(OF_PARENT)
        for waiter in list(self.history.waiters.opened):
            waiter.closed = True
        failure = self.failure
        self._begin(self.machine, wake, self.engine.address)
        if failure is not None:
            self.fail_calls(failure)

    # -- any thread ---------------------------------------------------------------------------------------------------

    @override
    def copy_timeout(self, seconds: float) -> ReplidictError:
        if self.engine.accepted:
            return super().copy_timeout(seconds)
        if self.engine.refusal is not None:
            return ReplidictError(self.engine.refusal)
        return ReplidictError(
            f"no process on this machine has served this directory for {seconds:g} s: start one that "
            "has the address= of this node, or `replidict serve`, or see why it does not answer"
        )

    def await_report(self) -> None:
        """Wait until the node has reported its status, for at most `timeout` seconds.

        Raises `ReplidictError` if no report arrives in time. If this copy has stopped, raises the error that stopped
        it.
        """
        if in_node_thread():
            raise waits_for_itself(ReplidictError, "the node has not reported its status yet")
        self._wake()
        if not self.engine.reported.wait(self.timeout):
            raise self.copy_timeout(self.timeout)
        if self.failure is not None:
            raise_copy(self.failure)

    @property
    @override
    def needed(self) -> str:
        if self.engine.accepted and self.engine.last_status is not None:
            return super().needed
        return "that a process on this machine runs the node: one that has its address=, or `replidict serve`"

    @override
    def status(self) -> Status:
        last_status, machine = self.engine.last_status, self.machine
        if last_status is None:
            raise ReplidictError("this process is not attached to the node of this directory yet")
        changed: dict[str, Any] = {"gil_wait": self.gil.wait}
        if not self.engine.accepted or self.failure is not None:
            changed |= {"is_leader": False, "leader": None, "connected": ()}
        if self.failure is not None:
            changed["role"] = "stopped"
        if self.is_readable:
            changed |= {
                "commit_index": max(last_status.status.commit_index, machine.applied_index),
                "applied_index": machine.applied_index,
                "revision": machine.shown_revision,
                "keys": len(machine.items),
                "feature_level": machine.level,
                "watchers": self.history.watchers,
                "leases": len(machine.coordination.leases.open),
                "locks": machine.coordination.locks.holders,
                "waiting": machine.coordination.locks.waiters,
                "expired": machine.coordination.expired,
            }
        status = replace(
            last_status.status,
            sharing=last_status.status.sharing or "attached",
            attached=tuple(pid for pid in last_status.status.attached if pid != os.getpid()),
            **changed,
        )
        return self._with_faults(status)

    # -- the copy's thread --------------------------------------------------------------------------------------------

    @override
    def step(self) -> None:
        self._keep_connected()
        self._watch_silence()
        self.step_end.stepping = get_ident()
        try:
            self._answer_calls()
            if self.read_only is None:
                self.locks.step()
                self.leases.step()
                self.proposals.step()
                self.reads.step()
            last_status, machine = self.engine.last_status, self.machine
            self.reads.ahead = (
                last_status is not None
                and last_status.expired > 0
                and last_status.status.applied_index == machine.applied_index
                and machine.hide_expired(last_status.expired)
            )
            self.reads.release()
            self.history.wake()
            if last_status is not None:
                self.statistics.sample(self.machine.revision, last_status.status.term, last_status.status.leader)
        finally:
            self.step_end.end()

    @override
    def idle_until(self) -> float:
        if self.read_only is not None:
            return -inf if self._calls else inf
        if self.proposals.waiting or self.reads.waiting or self.leases.changed or self._calls:
            return -inf
        connection = self.engine.connection
        seek_at = self._seek_at if connection is None else -inf if connection.dead else inf
        return min(seek_at, self.reads.next_deadline(), self.leases.due)

    @override
    def is_due(self, due: float) -> bool:
        return True

    def _keep_connected(self) -> None:
        host = self.engine
        if host.connection is not None and host.connection.dead:
            if host.accepted:
                logger.info("%s: the process that runs the node is gone: looking for another", host.address)
            host.lost()
        if host.connection is None and clock() >= self._seek_at:
            self._seek_at = clock() + SEEK_EVERY
            sock = self._seek()
            if sock is not None:
                self._state, self._rows = None, []
                host.connected(UnixConnection(sock, host.poller, self._on_message), self._hello())

    def _watch_silence(self) -> None:
        """Report a node that has stopped sending its status. If it is stuck, it can't report that itself."""
        now, address = clock(), self.engine.address
        # A longer time since the last step means that this process was paused.
        self._silence += min(now - self._stepped_at, LONGEST_PAUSE)
        self._stepped_at = now
        if not self.engine.accepted:
            self._silence = 0.0
        stuck = Stuck("process", self._silence) if self._silence >= stuck_after(self._options) else None
        if stuck is not None and self.stuck is None:
            logger.error(
                "%s: the process that runs the node has been silent for %.0f s, so nothing can be written: check "
                "whether it is paused, and whether its disk responds", address, stuck.seconds,
            )  # fmt: skip
        elif stuck is None and self.stuck is not None and self.engine.accepted:
            logger.warning("%s: the process that runs the node answers again", address)
        self.stuck = stuck

    def _hello(self) -> msg.Attach:
        if not self.is_readable:
            return msg.Attach(msg.VERSION, THIS.version, os.getpid(), in_use=True)
        host, leases = self.engine, list(self.leases.held)
        return msg.Attach(
            msg.VERSION, THIS.version, os.getpid(), host.cluster_id, host.node_id, host.last_applied, leases, True
        )

    def _on_message(self, body: bytearray) -> None:
        try:
            message = msg.decode_from_host(body)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise WireError("protocol", f"can't decode a message of the node process: {error}") from error
        self._silence = 0.0
        match message:
            case msg.Entries(first, commands):
                self._apply(first, commands)
            case msg.NodeStatus():
                self.engine.on_status(message)
                self._report()
                self.proposals.waiting = True  # the route may have changed
                if message.status.read_only is not None and self.read_only is None:
                    self.become_read_only(message.status.read_only)
            case msg.StateHeader():
                self._state, self._rows = message, []
            case msg.Rows(rows, last):
                self._rows += rows
                if last:
                    self._load()
            case msg.Reply():
                self.engine.on_reply(message)
            case msg.Logged(name, level, text):
                Logger(name).log(level, "%s", text)
            case msg.Attached(cluster_id, node_id, address):
                self._learn(message)
                host = self.engine
                host.cluster_id, host.node_id, host.address, host.accepted = cluster_id, node_id, address, True
                host.refusal = None
                self.locks.holder = holder_at(address)
            case msg.AttachRefused(why, try_again):
                if self.engine.accepted:  # the node has failed
                    try_again, self._failed_at = clock() >= self._failed_at + FAILS_AGAIN, clock()
                if not try_again:
                    raise StorageError(why)
                self.engine.refusal, self._seek_at = why, clock() + REFUSED_PAUSE
                raise WireError("refused", why)

    def _apply(self, first: int, commands: list[bytes]) -> None:
        """Apply entries that the host has sent (rule 1)."""
        machine = self.machine
        if first != machine.applied_index + 1 or not self.is_readable:
            raise WireError("protocol", f"entry {first} does not follow entry {machine.applied_index}")
        for index, command in enumerate(commands, first):
            outcome = machine.apply(index, command)
            if outcome is not None:
                self.on_outcome(outcome)
        self.on_changes(machine.take_changes())
        self.history.follow()

    def _load(self) -> None:
        state, machine = self._state, self.machine
        if state is None or (self.is_readable and state.index < machine.applied_index):
            raise WireError("protocol", "a state that is older than this copy")
        machine.load(
            self._rows,
            ((number, Session(sequence, used, tuple(replies))) for number, sequence, used, replies in state.sessions),
            index=state.index,
            revision=state.revision,
            next_position=state.next_position,
            system_rows=state.kept.items(),
        )
        self._state, self._rows = None, []
        self.on_snapshot_installed()
        self._report()  # the host keeps all log entries after this state until it gets this report
        if not self.is_readable:
            self.show_copy()

    def _report(self) -> None:
        """Tell the node how many watchers this process has, how long its writes took, and what it has applied."""
        self.engine.say(msg.Report(self.history.watchers, self.statistics.times(), self.machine.applied_index))

    @override
    def stop(self, failure: ReplidictError) -> None:
        self.stuck = None
        self.fail_calls(failure)
        self.step_end.stepping = get_ident()
        self._refuse_calls(failure)
        # `leave` answers the pending read index requests, so call it before `reads.stop`, which discards them.
        self.engine.leave()
        self.proposals.stop(failure)
        self.reads.stop(failure)
        self.history.waiters.wake_all()
        self.leases.stop(str(failure))
        self.step_end.end()
