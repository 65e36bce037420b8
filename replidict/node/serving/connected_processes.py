"""The node's side of `connect`: accepts connected processes, and serves them as `copy_feed` describes.

Rules:

1. A lost connection ends no lease, because the process may carry on through another node.
2. A process that already has a copy is accepted only by the same cluster. The cluster id is not enough to tell, because
   a cluster that is wiped and created again has the same one (see `cluster_identity`).
3. The two sides share no clock, so the node only repeats the process's own timestamps, and adds durations.
4. While no process is connected, nothing here runs in the node's steps.
5. A connection that doesn't begin with `Connect` is a process's side connection. It gets answers, and nothing else.
6. A process with an access token never gets the log (see `token_feed`). Once the token has ended, the process is told
   so, and nothing else is sent to it or accepted from it. The same happens if the token loses a right.
7. If a token changes before a process's first update, this node may just be catching up with a change that the process
   already knows. So the process is only made to connect again.
"""

import sys
from collections import deque
from collections.abc import Collection
from functools import partial
from typing import override
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from replidict.errors import AccessDenied
from replidict.fsm.access.tokens import TokenRecord
from replidict.messages import copy_messages as msg
from replidict.messages.effects import encode_effects
from replidict.node.admin import ClusterAdmin
from replidict.node.raft_node import RaftNode
from replidict.node.serving.copy_feed import CopyFeed, Subscriber, invalid_message
from replidict.node.serving.effect_feed import EffectFeed
from replidict.node.serving.log_feed import upgrade_advice
from replidict.node.serving.token_feed import Allowance, TokenFeed
from replidict.node.serving.token_holders import check_message, check_parts
from replidict.runtime.logging_thread import Logger
from replidict.runtime.long_work import keep_alive
from replidict.runtime.operating_system import descriptor_limit
from replidict.status import without_digest
from replidict.text import printable
from replidict.transport.framing import WireError
from replidict.transport.process_connections import ProcessConnection
from replidict.version import LEVEL, OLDEST, Release

logger = Logger(__name__)

CONNECTED_MAX = 256 if sys.platform == "win32" else 512 if descriptor_limit() < 2048 else 1024
"""The maximum number of connected processes. On Windows, a node slows down beyond 512 sockets in total.
Elsewhere, half of the usual 1,024 descriptors must remain for the node's files and for the program."""

WAITING_MAX = 32
"""How many more connections are kept open, for side connections and for telling processes why they are refused."""

UNPACED_BYTES = 16 * 1024
"""If processes with a token send more than this between two steps, handling it counts as long work."""

FAREWELL = 2.0
"""How long the connection of a process whose token has ended stays open, so that it can read why, in seconds."""


class _RemoteProcess(Subscriber):
    connection: ProcessConnection
    sends_pings = True

    def __init__(self, connection: ProcessConnection) -> None:
        super().__init__()
        self.connection = connection
        self.old_secret = connection.old_secret
        self.is_dismissed = False
        """Whether the process's token has ended or lost a right. Its messages are then ignored."""

    @property
    @override
    def name(self) -> str:
        return f"a process on {self.connection.remote}"


def cluster_identity(node: RaftNode) -> str:
    """Return a str that differs between any two clusters that serve connected processes. `restore` and
    `recover` change its first part, and wiping the cluster and creating it again changes the second."""
    return f"{node.store.member.identity.cluster_id} {node.machine.origin.decode()}"


class ConnectedProcesses(CopyFeed[_RemoteProcess]):
    """The processes that are connected to one node. Only the node's thread may call the methods."""

    def __init__(self, node: RaftNode, cluster: ClusterAdmin) -> None:
        super().__init__(node, cluster, "connected")
        self._allowances: WeakValueDictionary[str, Allowance] = WeakValueDictionary()  # by the id of the token
        self._checked_tokens_version: object = None
        self._dismissed: deque[tuple[float, _RemoteProcess]] = deque()  # each with the time at which it is closed
        self._token_status: bytes | None = None  # `_status`, as processes with a token get it
        self._bytes_from_tokens = 0  # how much processes with a token have sent since the last step

    def add(self, connection: ProcessConnection) -> None:
        """Serve a process that has authenticated, unless its token was revoked meanwhile, or there are too many."""
        token = self._node.machine.coordination.tokens.by_id.get(connection.token_id or "")
        was_revoked = connection.token_id is not None and token is None  # since the handshake
        if was_revoked or len(self._processes) >= CONNECTED_MAX + WAITING_MAX:
            connection.close()
            return
        if not self._processes:  # with the first process, begin to take steps, and discard the outdated status
            self._node.after_step += (self.step,)
            self._last_summary = None
            self._status = None
            self._token_status = None
        process = _RemoteProcess(connection)
        self._processes[id(process)] = process
        process.token = token
        connection.listen(partial(self._on_message, process), partial(self._on_activity, process))

    @override
    def step(self) -> None:
        """Close the connections of dismissed processes when their time is up, forget the processes that have
        disconnected, and feed the others."""
        self._bytes_from_tokens = 0
        self._check_tokens()
        if self._dismissed:
            self._close_dismissed()
        for process in [process for process in self._due.values() if process.connection.dead]:
            self._forget(process)
        self._feed()
        if not self._processes:
            self._stop_stepping()

    def _forget(self, process: _RemoteProcess) -> None:
        """Forget a process that has disconnected, unless that was done in an earlier step."""
        self._end_feed(process)
        if id(process) not in self._processes:
            return
        del self._processes[id(process)]
        if process.accepted:
            self._note_releases()
            address = self._node.engine.address
            connection = process.connection
            logger.info("%s: a process on %s has disconnected: %s", address, connection.remote, connection.why)

    def _on_message(self, process: _RemoteProcess, body: bytearray) -> None:
        """Decode a message, check it against the process's token if there is one, and handle it."""
        if process.token is not None:
            self._check_tokens()
            if process.is_dismissed:
                return
            self._bytes_from_tokens += len(body)
            if self._bytes_from_tokens > UNPACED_BYTES:
                keep_alive()  # decoding may take long, so send any heartbeats that are due
            check_parts(body)
        try:
            message = msg.decode_from_connected(body)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise invalid_message(error) from error
        is_out_of_order = isinstance(message, msg.Connect) == process.accepted  # a second `Connect`, or none yet
        if is_out_of_order and not isinstance(message, msg.Urgent):
            raise WireError("protocol", "a process must introduce itself first, and only once")
        if process.token is not None and not self._permits(process, process.token, message, len(body)):
            return
        if isinstance(message, msg.Connect):
            self._connect(process, message)
        elif isinstance(message, msg.Ping):
            self._pong(process, message.sent)
        else:
            self._handle(process, message)

    def _connect(self, process: _RemoteProcess, message: msg.Connect) -> None:
        """Accept or refuse a process that has introduced itself. If it is accepted, begin to send it changes."""
        process.release = Release(message.level, printable(message.release))
        process.program = printable(message.program)
        if (refusal := self._refusal(process, message)) is not None:
            if not process.connection.full:
                self._send(process, refusal)
            return
        address = self._node.engine.address
        # The next step replaces the status if it is outdated.
        process.accepted = True
        process.status = self._status if process.token is None else self._token_status
        process.oldest_state = message.applied
        process.term_id = message.term_id
        self._send(process, msg.Connected(cluster_identity(self._node), address, process.old_secret, LEVEL))
        self._begin_feed(process, message.subscribe, has_copy=message.has_copy)
        self._pong(process, message.sent)
        self._note_releases()
        with_token = "" if process.token is None else f" with the token {process.token.access.name!r}"
        logger.info("%s: a process on %s has connected%s", address, process.connection.remote, with_token)

    def _refusal(self, process: _RemoteProcess, message: msg.Connect) -> msg.AttachRefused | None:
        """Return the answer to a process that may not connect, or None if it may."""
        node = self._node
        if message.version != msg.VERSION:
            return msg.AttachRefused(
                f"its release of replidict can't serve release {message.release}: use the same release on both"
            )
        if process.release.level < node.machine.level:
            return msg.AttachRefused(upgrade_advice(process.release))
        if node.loaded_at is None:
            why = f"it is a new member, and has not received the cluster's data yet: check {node.needed}"
            return msg.AttachRefused(why, try_again=True)
        if node.machine.level < OLDEST.level:
            why = (
                f"connect needs feature level {OLDEST.level}, and its cluster has level {node.machine.level}, because "
                f"{node.feature_level.obstacle(OLDEST.level)}"
            )
            return msg.AttachRefused(why, try_again=True)
        if message.identity not in ("", cluster_identity(node)):
            return msg.AttachRefused(
                "it belongs to another cluster than the one that this process has its copy from: the cluster was "
                "restored, recovered, or wiped and created again. Close this dict, and connect again"
            )
        if (why_diverged := self._why_diverged(message.applied, message.term_id)) is not None:
            return msg.AttachRefused(why_diverged)
        connected = [each for each in self._processes.values() if each.accepted and not each.connection.dead]
        if len(connected) >= CONNECTED_MAX:
            why = f"it has {CONNECTED_MAX} connected processes, its maximum: close some of them, or add a member"
            return msg.AttachRefused(why, try_again=True)
        return None

    def _pong(self, process: _RemoteProcess, echo: float) -> None:
        """Answer a ping with this node's progress and the age of its copy, by which the process judges the node. `echo`
        is the process's own timestamp, because the two sides share no clock."""
        if process.connection.full:
            return  # the queued data shows that this node is alive
        engine = self._node.engine
        copy_age = max(engine.clock() - engine.read_index.fresh_as_of, 0.0)
        state = engine.state
        cluster_time = self._node.cluster_clock.now()
        # A partial copy is not sent entries that don't concern it, so send it the status and the node's progress now.
        if isinstance(feed := process.feed, EffectFeed):
            if self._last_summary is None:  # there was no step since the first process came, so there is no status
                self._report_status(engine.clock())
            self._send_status(process)
            feed.report_progress(state.commit_index)
            self._send_effects_now(process, feed)
        leader_age = copy_age if state.is_leader else engine.follower.leader_age
        self._send(process, msg.Pong(echo, cluster_time, state.commit_index, copy_age, state.last_applied, leader_age))

    # -- access tokens ------------------------------------------------------------------------------------------------

    def _permits(self, process: _RemoteProcess, token: TokenRecord, message: msg.FromConnected, size: int) -> bool:
        """Check a message of a process with a token. If it is refused, answer it or disconnect the process."""
        try:
            check_message(token.access, message, size)
        except AccessDenied as error:
            self._node.log_refusal(token.access.name, str(error))
            if not isinstance(message, msg.Request) or process.connection.full:
                raise WireError("protocol", str(error)) from error
            self._send(process, msg.Reply.failed(message.number, error))
            return False
        return True

    def _check_tokens(self) -> None:
        """Dismiss the processes whose token has ended or lost a right, and give the others any new rights."""
        tokens = self._node.machine.coordination.tokens
        if self._checked_tokens_version is tokens.version:
            return
        self._checked_tokens_version = tokens.version
        for process in self._processes.values():
            old_token = process.token
            if old_token is None or process.is_dismissed:
                continue
            new_token = tokens.by_id.get(old_token.id)
            feed = process.feed
            if new_token is None:
                self._dismiss(process, old_token.access.ended())
            elif (new_token.access, new_token.generation) == (old_token.access, old_token.generation):
                continue
            elif not isinstance(feed, TokenFeed):  # no rights have been used yet
                process.token = new_token
            elif not feed.has_begun:  # this node may only be catching up, so just make the process reconnect
                self._end_feed(process)
                process.is_dismissed = True
                process.connection.close()
                self._visit(process)
            elif new_token.generation == old_token.generation:  # the token has only gained rights
                process.token = new_token
                feed.widen(new_token)
            else:
                self._dismiss(process, old_token.access.narrowed())

    def _dismiss(self, process: _RemoteProcess, why: AccessDenied) -> None:
        """Send a process the outcomes of its last writes and the reason, and close its connection a little later."""
        feed = process.feed
        outcomes, is_complete = feed.last_outcomes() if isinstance(feed, TokenFeed) else ([], False)
        self._end_feed(process)
        process.is_dismissed = True
        process.commands.clear()
        self._send(process, msg.TokenEnded(str(why), encode_effects(outcomes), is_complete))
        self._dismissed.append((self._node.engine.clock() + FAREWELL, process))

    def _close_dismissed(self) -> None:
        """Close the connections of the dismissed processes whose time is up."""
        while self._dismissed:
            close_at, process = self._dismissed[0]
            if self._node.engine.clock() < close_at:
                return
            self._dismissed.popleft()
            process.connection.close()
            self._visit(process)

    @override
    def _new_effects(self, process: _RemoteProcess) -> EffectFeed:
        if (token := process.token) is None:
            return super()._new_effects(process)
        allowance = self._allowances.setdefault(token.id, Allowance())
        return TokenFeed(self._effects, process.connection, partial(self._visit, process), token, allowance)

    @override
    def _reply(self, process: _RemoteProcess, reply: msg.Reply) -> None:
        if process.token is not None:
            reply = replace(reply, members=[*map(without_digest, reply.members)])
        super()._reply(process, reply)

    @override
    def _announce(self, report: msg.NodeStatus, processes: Collection[_RemoteProcess]) -> None:
        super()._announce(report, processes)
        self._token_status = msg.encode(replace(report, status=without_digest(report.status)))
        for process in processes:
            if process.token is not None:
                process.status = self._token_status
