"""The link between a copy of the dict and the process that runs its node.

A link has the same interface as the Raft engine (`Consensus`), so the other parts of a copy work with either of them.

Rules:

1. A command may be lost when the connection breaks, or when the node's own connection to the leader does. In both
   cases `route` changes, and `Proposals` sends the command again.
2. If the connection is lost, a request for a read index is answered with None, and `Reads` retries it.
3. A cluster whose directories were replaced with older copies keeps its identity. If its log is still shorter than this
   copy's, a read index shows that, so each new connection requests one. If the log has grown since, the node finds that
   the copy's last entry is from another term than its own (see `node.serving.copy_feed`). Either way, the copy stops.
"""

import os
import random
import socket
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from math import inf
from typing import Protocol

import msgspec

from replidict.errors import ReplidictError, StorageError
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy.leases import HeldLeases
from replidict.local_copy.proposals import Proposals
from replidict.messages import copy_messages as msg
from replidict.options import NO_NETWORK
from replidict.runtime.node_watchdog import Stuck
from replidict.runtime.poller import Poller
from replidict.runtime.threads import Latch
from replidict.status import Status
from replidict.text import printable
from replidict.transport.framing import FrameConnection, WireError
from replidict.version import LEVEL, level_too_low


class LinkedCopy(Protocol):
    """What a link needs from its `RemoteCopy`."""

    is_readable: bool
    needs_confirmation: bool
    has_state: bool
    prefixes: tuple[str, ...] | None
    leases: HeldLeases
    proposals: Proposals
    stuck: Stuck | None
    read_only: StorageError | None

    @property
    def is_empty(self) -> bool:
        """Whether this copy has never had a key."""

    @property
    def is_receiving_state(self) -> bool:
        """Whether the node is in the middle of sending the whole state."""

    def show_copy(self) -> None:
        """Let readers use the copy."""

    def on_search_ended(self) -> None:
        """Called when the link gives up its search for a node that makes the copy current."""

    def note_caught_up(self) -> None:
        """Note that the copy is up to date."""

    def show_when_confirmed(self, is_confirmed: bool) -> None:
        """Let readers use the copy if a leader has confirmed it, or if they have waited long enough."""

    def fallback_due(self) -> float:
        """Return when the readers that are waiting now stop waiting for a leader."""

    def subscription(self) -> msg.Subscribe | None:
        """Return what a new node is to send instead of the log, or None to get the log."""

    def before_sending(self) -> None:
        """Called before a command is sent to the node."""

    def on_accepted(self) -> None:
        """Called when a node has accepted this process."""

    def on_disconnected(self) -> None:
        """Called when the connection is dropped."""

    def on_message(self, message: msg.ForCopy) -> None:
        """Called with each message that doesn't concern the link itself."""

    def become_read_only(self, why: str) -> None:
        """Fail all writes from now on."""


class NodeLink(ABC):
    """A process's link to its node. Only the thread that runs this process's copy may change it."""

    lease_until = -inf
    is_leader = False
    copy: LinkedCopy
    era: Callable[[], object] | None = None
    """Only in a connected process: returns an object that changes whenever the process's memory may have been restored
    from a snapshot (see `eras`)."""

    def __init__(
        self, machine: StateMachine, poller: Poller, address: str, clock: Callable[[], float], rng: random.Random
    ) -> None:
        self.poller = poller
        self.address = address
        self.clock = clock
        self.rng = rng
        self.cluster_id = ""
        self.node_id = ""
        """The ids of the node's cluster and of the node, if they are known before its first status report."""
        self.connection: FrameConnection | None = None
        self.updates = 0
        """How many whole updates a partial copy has received. Each answer to a query comes in one."""
        self.accepted = False
        """Whether the node has accepted this process on this connection."""
        self.node_level = LEVEL
        """The highest feature level that the release of that node supports."""
        self.last_status: msg.NodeStatus | None = None
        """The most recent status report from the node, perhaps received on an earlier connection."""
        self.reported = Latch()
        """Set when the first status report arrives. It is also set when this copy stops, so that nobody keeps waiting
        for a report."""
        self._route: int | None = None
        """The number of the node's route to the leader, as last reported on this connection."""
        self._machine = machine
        self._inherited: tuple[int, str | None] = 0, None  # in a forked child, the parent's `position`
        self._index_to_verify = 0  # this copy's index, until a read index on this connection has reached it
        self._connections = 0
        self._number = 0  # the number of the last request
        self._requests: dict[int, Callable[[msg.Reply | None], None]] = {}
        self._member_changes: set[int] = set()  # the requests among them that change the members: never repeated
        # Code that is shared with nodes looks for these parts of the Raft engine. The link plays all of them.
        self.state = self
        self.forwarding = self
        self.read_index = self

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
    @abstractmethod
    def fresh_as_of(self) -> float:
        """This copy includes every write that was acknowledged before this time."""

    def route(self) -> object:
        """Return a value that identifies the current route to the leader, or None if there is no route. It changes
        whenever commands may have been lost. There is no route until the first state has arrived, because its arrival
        would make this process request its session a second time."""
        return None if self._route is None or not self.copy.has_state else (self._connections, self._route)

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

    def can_send(self, payload: bytes) -> bool:
        """Whether a command or query fits into one message. The node would drop the connection for a larger one."""
        return True

    def send(self, command: bytes) -> bool:
        """Send a command to the node, which forwards it to the leader. Returns False if there is no connection."""
        self.copy.before_sending()
        return self.post(msg.Forward(command))

    def ask(self, answer: Callable[[int | None], None], post: Callable[[msg.AskIndex], bool] | None = None) -> None:
        """Request a read index, and call `answer` with it, or with None if the request fails. If `post` is given, it
        sends the message instead of `self.post`, for instance over another connection."""

        def on_reply(reply: msg.Reply | None) -> None:
            index = None if reply is None else reply.index
            if index is not None:
                self._verify(index)  # raises if the cluster has lost writes that this process has seen
            answer(index)

        # Requests to a node that hangs would pile up in the connection.
        if self.copy.stuck or not self.request(msg.AskIndex, on_reply, post):
            answer(None)

    def _verify(self, read_index: int) -> None:
        """Raise `StorageError` if a read index shows that the cluster's log ends before the entry that this copy had
        when it connected. That happens if the cluster's directories were replaced with older copies."""
        if read_index < self._index_to_verify:
            raise StorageError(
                f"the cluster of {self.address} has lost writes that this process has seen: its log ends at entry "
                f"{read_index}, and this copy is at {self._index_to_verify}. {msg.ROLLED_BACK}"
            )
        self._index_to_verify = 0  # it is verified, so every later read index passes

    def renew(self, leases: list[int], now: float) -> None:
        """Have the node renew these leases itself, outside this process's session. Answer: `Renewed`."""
        self.post_urgently(msg.Renew(now, leases))

    # -- the connection -----------------------------------------------------------------------------------------------

    @property
    def position(self) -> tuple[int, str | None]:
        """The index of the last entry whose effects this process may have seen, and the id of its term."""
        if not self.copy.has_state:
            return self._inherited
        index = self.last_applied
        return index, self._machine.term_ids.at(index)

    def request[Asked: msg.Request | msg.AskIndex](
        self,
        make_message: Callable[[int], Asked],
        answer: Callable[[msg.Reply | None], None],
        post: Callable[[Asked], bool] | None = None,
    ) -> bool:
        """Send a request to the node. `make_message` creates the message from the request's number, and `post`, if
        given, sends it instead of `self.post`. `answer` is called with the node's answer, or with None if the
        connection is lost. Returns False, without calling `answer`, if there is no connection."""
        self._number += 1
        message = make_message(self._number)
        if not (post or self.post)(message):
            return False
        self._requests[self._number] = answer
        if isinstance(message, msg.ChangeMembers):
            self._member_changes.add(self._number)  # such a request must never be repeated
        return True

    def post_urgently(self, message: msg.Urgent) -> bool:
        """Send a message so that it doesn't wait behind bulk data. It may be lost without notice. Returns False if
        there is no node."""
        if not self.accepted:
            return False
        self._send_urgently(msg.encode(message))
        return True

    def _send_urgently(self, body: bytes) -> None:
        """Send on the main connection, because bulk data causes little delay within one machine. `NetworkLink`
        overrides this to use a second connection."""
        if self.connection is not None and not self.connection.dead:
            self.connection.send(body)

    def post(self, message: msg.FromAttached | msg.FromConnected) -> bool:
        """Send a message to the node. Returns False if there is no connection."""
        if self.connection is None or not self.accepted or self.connection.dead:
            return False
        self.connection.send(msg.encode(message))
        return True

    def _introduce(self, connection: FrameConnection, hello: msg.Attach | msg.Connect) -> None:
        """Use this new connection, and introduce this process to the node."""
        self.connection = connection
        self.accepted = False
        self._connections += 1
        self._index_to_verify, _ = self.position  # a read index must reach this copy's index (rule 3)
        hello = msgspec.structs.replace(hello, subscribe=self.copy.subscription(), program=program_name())
        connection.send(msg.encode(hello))

    def leave(self) -> None:
        """Disconnect from the node. Called when this copy stops."""
        self.reported.set()
        self.lost()

    def lost(self) -> None:
        """Drop the connection, and answer its pending requests with None."""
        if self.connection is not None:
            self.connection.close()
        self.connection = None
        self.accepted = False
        self._route = None
        self.copy.on_disconnected()
        requests = self._requests
        self._requests = {}
        self._member_changes.clear()
        for answer in requests.values():
            answer(None)

    def on_status(self, message: msg.NodeStatus) -> None:
        """Store a status report from the node."""
        self.last_status = message
        self._route = message.route
        self.reported.set()
        if message.route is not None and self._index_to_verify:
            self.ask(lambda index: None)  # any read index shows whether the cluster has lost writes (see `_verify`)

    def on_part(self, query: int | None) -> None:  # noqa: B027
        """Note that a part has arrived: of the answer to the query with this number, or else of an update."""

    @property
    def known_status(self) -> Status:
        """The node's last report. Until the first one arrives, this is the status of an empty node without a leader."""
        if self.last_status is not None:
            return self.last_status.status
        return Status(
            address=None if self.address == NO_NETWORK else self.address,
            node_id=self.node_id,
            cluster_id=self.cluster_id,
            role="follower",
            is_leader=False,
            leader=None,
            term=0,
            commit_index=0,
            applied_index=0,
            revision=0,
            keys=0,
            peers=(),
            connected=(),
            log_entries=0,
            log_bytes=0,
        )

    def on_reply(self, message: msg.Reply) -> None:
        """Pass the answer to a request on to its caller."""
        answer = self._requests.pop(message.number, None)
        self._member_changes.discard(message.number)
        if answer is not None:
            answer(message)

    # -- what differs between the two kinds of link -------------------------------------------------------------------

    @abstractmethod
    def step(self) -> None:
        """Check the connection, look for a node if there is none, and decide when to show the first state. An exception
        stops the copy."""

    @property
    @abstractmethod
    def due(self) -> float:
        """The time at which `step` must be called next."""

    @abstractmethod
    def cluster_time(self) -> int:
        """Return the cluster's time in milliseconds, or 0 if it is not known yet. Thread-safe."""

    @property
    def has_wrong_credentials(self) -> bool:
        """Whether waiting for a node is pointless, because of the secret or the certificates."""
        return False

    def lag(self) -> float | None:
        """Return by how many seconds this process trails the leader, if a link on the way is known to be slow."""
        return None

    def slowness(self) -> str | None:
        """Describe the link for an error message, if it is slow. Thread-safe."""
        return None

    @abstractmethod
    def unreachable(self, seconds: float) -> ReplidictError:
        """Return the error for a caller that has waited for `seconds`, while no node has accepted this process."""

    @property
    @abstractmethod
    def needed(self) -> str:
        """The part of an error message that says what to check if no node can be reached."""

    @abstractmethod
    def own_status(self, status: Status) -> Status:
        """Return the node's status as this process shows it."""

    @abstractmethod
    def for_child(self) -> NodeLink:
        """Return a new link for a forked child."""


def program_name() -> str:
    """Return the host, the process id, and the script or module. Arguments are left out, because they may be secret."""
    module = getattr(sys.modules.get("__main__"), "__spec__", None)
    program = module.name.removesuffix("__main__").rstrip(".") if module else ""
    program = program or os.path.basename("".join(sys.argv[:1]))
    if program[:1] in ("", "-"):  # an interactive session, or `python -c`
        program = "python"
    return printable(f"{socket.gethostname()}:{os.getpid()} {program}")


def decode_with[Body: (bytes, bytearray), Decoded](decode: Callable[[Body], Decoded], body: Body) -> Decoded:
    """Decode a message from the node. Raises `WireError` if it is invalid."""
    try:
        return decode(body)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise WireError("protocol", f"can't decode a message of the node: {error}") from error


class ReportedCluster:
    """The cluster's feature level and its clock, as the node reports them."""

    def __init__(self, machine: StateMachine, link: NodeLink) -> None:
        self._machine = machine
        self._link = link

    @property
    def current(self) -> int:
        """The feature level, as of the last log entry that this copy has applied."""
        return self._machine.level

    def refusal(self, needed: int) -> str | None:
        """Return why a write that needs a higher feature level must be refused, or None if the cluster may soon reach
        that level."""
        last_status = self._link.last_status
        if last_status is None or last_status.status.feature_level >= needed:
            return None
        return self.why_not(needed) if last_status.final or not last_status.too_high else None

    def why_not(self, needed: int) -> str:
        """Return the error message for a write that needs a higher level than the cluster has."""
        last_status = self._link.last_status
        if last_status is not None and last_status.too_high and last_status.status.feature_level + 1 == needed:
            return last_status.too_high
        return level_too_low(needed, self.current, self.waits_for or "this process has not caught up yet")

    @property
    def waits_for(self) -> str | None:
        """Why the cluster has not reached the level of this release, or None if it has or no node has reported yet."""
        status = self._link.known_status
        if self._link.last_status is None or max(self.current, status.feature_level) >= LEVEL:
            return None
        # A node that has reached the level of its own release gives no reason.
        upgrade_advice = f"{status.address or 'the node'} runs an earlier release: upgrade replidict there"
        return status.level_waits_for or upgrade_advice

    def now(self) -> int:
        """Return the cluster's time in milliseconds."""
        return max(self._machine.coordination.clock.now, self._link.cluster_time())
