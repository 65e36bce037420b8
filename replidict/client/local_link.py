"""The link of an attached process: a Unix socket to a node on the same machine. The two share a clock. When the node
process ends, `node.sharing.attached_runner` starts another one."""

import os
import random
import socket
from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import override

from msgspec.structs import replace as replace_fields

from replidict.client.link import NodeLink, decode_with
from replidict.errors import ReplidictError, StorageError
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy.loop import LONGEST_PAUSE
from replidict.messages import copy_messages as msg
from replidict.options import Options
from replidict.runtime.logging_thread import Logger
from replidict.runtime.node_watchdog import Stuck, stuck_after
from replidict.runtime.poller import make_poller
from replidict.runtime.threads import clock
from replidict.status import Status
from replidict.transport.framing import WireError
from replidict.transport.unix import UnixConnection
from replidict.version import THIS

logger = Logger(__name__)

SEEK_EVERY = 0.02
"""How often this copy looks for a node while it is not connected to one, in seconds."""

REFUSED_PAUSE = 0.5
"""Seconds to wait before reconnecting after a refusal: too many processes share the node, or it has failed."""

FAILS_AGAIN = 60.0
"""If the node fails twice within this many seconds, this copy stops instead of looking for another node process."""


class LocalLink(NodeLink):
    """An attached process's link to the node."""

    connection: UnixConnection | None

    def __init__(
        self,
        machine: StateMachine,
        *,
        options: Options,
        seek: Callable[[], socket.socket | None],
        learn: Callable[[msg.Attached], None],
    ) -> None:
        """`seek` returns a socket that is connected to a node, or None if no process runs the node at the moment. If
        `seek` raises an exception, the copy stops. `learn` is called with the `Attached` message of each node that
        accepts this process."""
        super().__init__(machine, make_poller(), "an attached process", clock, random.Random())
        self._options = options
        self._seek = seek
        self._learn = learn
        self.refusal: str | None = None
        """Why the node has temporarily refused this process, or None if it has not."""
        self.left: socket.socket | None = None
        """The connection's socket, kept after `leave`. Closing a dict waits for the node to close its end of this
        socket. If no other process uses the dict, the node releases the directory first."""
        self._seek_at = -inf
        self._failed_at = -inf
        self._silence = 0.0  # for how long this copy has run without a message
        self._stepped_at = clock()

    @override
    def for_child(self) -> LocalLink:
        link = LocalLink(self._machine, options=self._options, seek=self._seek, learn=self._learn)
        link.cluster_id = self.cluster_id
        link.node_id = self.node_id
        link.address = self.address
        return link

    def identify(self, attached: msg.Attached) -> None:
        """Remember which node has accepted this process."""
        self.cluster_id = attached.cluster_id
        self.node_id = attached.node_id
        self.address = attached.address
        self.node_level = attached.level

    @property
    @override
    def fresh_as_of(self) -> float:
        """This copy includes every write that was acknowledged before this time, according to the node's last status
        report."""
        last_status = self.last_status
        if last_status is None or self._machine.applied_index < last_status.status.applied_index:
            return -inf
        return last_status.fresh_as_of

    @override
    def cluster_time(self) -> int:
        last_status = self.last_status
        return 0 if last_status is None else last_status.clock + int((self.clock() - last_status.at) * 1000)

    @override
    def unreachable(self, seconds: float) -> ReplidictError:
        if self.refusal is not None:
            return ReplidictError(self.refusal)
        return ReplidictError(
            f"no process on this machine has served this directory for {seconds:g} s: start `replidict serve`, or a "
            "program that opens it with address=. If one is running, check why it does not answer"
        )

    @property
    @override
    def needed(self) -> str:
        return "that a process on this machine runs the node: one that has its address=, or `replidict serve`"

    @override
    def own_status(self, status: Status) -> Status:
        others = tuple(pid for pid in status.attached if pid != os.getpid())
        return replace(status, sharing=status.sharing or "attached", attached=others)

    @property
    @override
    def due(self) -> float:
        if self.connection is None:
            return self._seek_at
        if self.connection.dead:
            return -inf
        return inf if self.copy.is_readable else self.copy.fallback_due()

    @override
    def step(self) -> None:
        self._keep_connected()
        self._watch_silence()
        if self.copy.has_state and self.copy.needs_confirmation:
            self.copy.show_when_confirmed(self._is_confirmed())

    def _is_confirmed(self) -> bool:
        """Whether a leader has confirmed that the node was up to date at some index, and this copy has applied it."""
        report = self.last_status
        return report is not None and report.confirmed_at is not None and self.last_applied >= report.confirmed_at

    def _keep_connected(self) -> None:
        """Drop a dead connection. Without a connection, look for a node every `SEEK_EVERY` seconds."""
        if self.connection is not None and self.connection.dead:
            if self.accepted:
                logger.info("%s: the process that runs the node is gone: looking for another", self.address)
            self.lost()
        if self.connection is None and clock() >= self._seek_at:
            self._seek_at = clock() + SEEK_EVERY
            sock = self._seek()
            if sock is not None:
                self._introduce(UnixConnection(sock, self.poller, self._on_message), self._hello())

    def _watch_silence(self) -> None:
        """Report a node that has stopped sending its status. If it is stuck, it can't report that itself."""
        now = clock()
        address = self.address
        # Steps are at most `LONGEST_PAUSE` apart. Any further time is a pause of this process, not the node's silence.
        self._silence += min(now - self._stepped_at, LONGEST_PAUSE)
        self._stepped_at = now
        if not self.accepted:
            self._silence = 0.0
        stuck = Stuck("process", self._silence) if self._silence >= stuck_after(self._options) else None
        if stuck is not None and self.copy.stuck is None:
            logger.error(
                "%s: the process that runs the node has been silent for %.0f s, so nothing can be written: check "
                "whether it is paused, and whether its disk responds", address, stuck.seconds,
            )  # fmt: skip
        elif stuck is None and self.copy.stuck is not None and self.accepted:
            logger.warning("%s: the process that runs the node answers again", address)
        self.copy.stuck = stuck

    def _hello(self) -> msg.Attach:
        hello = self.first_hello()
        if not self.copy.has_state:
            return hello
        applied, term_id = self.position
        node = {"cluster_id": self.cluster_id, "node_id": self.node_id}
        return replace_fields(hello, **node, applied=applied, leases=list(self.copy.leases.held), term_id=term_id)

    def first_hello(self, *, in_use: bool = True) -> msg.Attach:
        """Return the message with which a process without a copy introduces itself."""
        limit = self._options.max_feature_level
        return msg.Attach(
            msg.VERSION, THIS.version, os.getpid(), in_use=in_use, level=THIS.level, max_feature_level=limit
        )

    def _on_message(self, body: bytearray) -> None:
        """Handle a message from the node. Those that don't concern the link itself are passed to the copy."""
        message: msg.FromNode = decode_with(msg.decode_from_node, body)
        self._silence = 0.0
        match message:
            case msg.Logged(name, level, text):
                Logger(name).log(level, "%s", text)
            case msg.Attached():
                self._learn(message)
                self.identify(message)
                self.accepted = True
                self.refusal = None
                self.copy.on_accepted()
            case msg.AttachRefused(why, try_again):
                if self.accepted:  # the node has failed since: retry, unless there was another failure recently
                    try_again = clock() >= self._failed_at + FAILS_AGAIN
                    self._failed_at = clock()
                if not try_again:
                    raise StorageError(why)
                self.refusal = why
                self._seek_at = clock() + REFUSED_PAUSE
                raise WireError("refused", why)  # drops the connection
            case _:
                self.copy.on_message(message)

    @override
    def on_status(self, message: msg.NodeStatus) -> None:
        super().on_status(message)
        if message.status.read_only is not None and self.copy.read_only is None:
            self.copy.become_read_only(message.status.read_only)

    @override
    def leave(self) -> None:
        if self.post(msg.Leave()) and self.connection is not None:
            self.left = self.connection.detach()
            self.connection = None
        super().leave()
