"""The states of one node, and how it gets from one to the next.

A cluster has very many states, but each of its nodes has few. So the engine only runs the first time that an event
meets a state. A node can't be copied, because it is full of closures: it is brought into a state by replaying events.
"""

import hashlib
from collections import deque
from enum import Enum
from functools import partial
from math import inf
from types import FunctionType, MethodType
from typing import NamedTuple

import msgspec

from replidict.errors import StorageError
from replidict.messages import peer_messages as msg
from replidict.testing.simulator.loop import Violation
from tests.raft.explorer.node import EPOCH, TIMEOUT, Event, Node, name_of

IGNORED = {
    *("_handlers", "options", "node", "_file"),  # constants
    *("round_trip", "served", "installed", "entries_resent", "highest_sent", "deleted_entries"),  # statistics
    *("_committed_in", "all", "promotable", "standbys", "identities"),  # caches
    *("was_asked", "_led_at", "leader_commit", "leader_age", "appended_bytes"),  # only for parts that are left out
    *("_age", "fresh_as_of", "_fresh_index", "_fresh_time"),  # only for `max_staleness`
    "sent",  # the output of the last event
}
"""The attributes that make no difference to what a node does next."""

PLAIN = {int, str, bool, bytes, type(None)}


def fingerprint(node: Node) -> bytes:
    """Return a hash of every attribute that the node can reach, so that a new attribute is never forgotten.

    Times are relative to the node's clock, and all that are at least an election timeout old count as equal.
    """
    parts = []
    seen: dict[int, int] = {}  # numbers the objects, by their id
    values = [node]
    for value in values:  # the list grows meanwhile
        kind = type(value)
        if kind in PLAIN:
            parts.append(value)
        elif kind is float:
            is_time = value > EPOCH / 2 or value == -inf
            parts.append(max(value - node.now, -TIMEOUT) if is_time else value)
        elif id(value) in seen:
            parts.append(seen[id(value)])
        elif isinstance(value, (list, tuple, deque)):
            parts.append(len(value))
            values += value
        elif kind is dict:  # a key may be a `Peer`
            values.append(sorted(value.items(), key=lambda item: getattr(item[0], "address", item[0])))
        elif kind in (set, frozenset):
            parts.append(sorted(value))
        elif kind is FunctionType:
            values.append([cell.cell_contents for cell in value.__closure__ or ()])
        elif kind is partial:
            values.append(value.args)
        elif isinstance(value, (msgspec.Struct, Enum)):
            parts.append(value)
        elif kind is not MethodType:
            seen[id(value)] = len(seen)
            values += [each for name, each in vars(value).items() if name not in IGNORED]
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=16).digest()


class Reaction(NamedTuple):
    """A node's state after an event, and what it has sent to whom."""

    state: NodeState
    sent: list[tuple[str, bytes]]


class NodeState:
    """One state of a node, with what the moves and the invariants need to know. Equal states are the same object."""

    led_term = 0
    """The term that the node leads, or 0 if it is not a leader."""
    committed: tuple[msg.Entry, ...] = ()

    def __init__(self, node: Node, history: tuple[Event, ...], known: dict[bytes, NodeState]) -> None:
        """`history` has the events that led here. All states of a node share `known`, which has them by fingerprint."""
        self._history = history
        self._known = known
        self._reactions: dict[Event, Reaction | None] = {}
        self.name = node.name
        self.node_id = node.node_id
        self.options = node.options
        self.connected = node.transport.connected
        self.has_job = bool(node.jobs)
        self.has_disk = node.store is not None
        self.stored = node.store.disk.entries if self.has_disk else ()
        self.runs = node.engine is not None
        if self.runs:
            self._inspect_engine(node)

    def _inspect_engine(self, node: Node) -> None:
        engine = node.engine
        state = engine.state
        self.term = state.term
        self.entries = node.store.entries
        self.committed = self.entries[: state.commit_index]
        self.last_applied = state.last_applied
        self.has_lease = node.now < engine.read_index.lease_until and state.last_applied >= state.commit_index
        self.peer_ids = {name_of(peer): state.configurations.identity(peer) for peer in state.peers}
        self.match_indices = {peer.node_id: peer.progress.match_index for peer in state.peers.values()}
        self.members_index = state.members.index
        self.voter_ids = {state.members.node_ids[voter] for voter in state.members.voters}
        self.committed_member_ids = set(state.committed_members.node_ids.values())
        self.members_are = msg.encode(engine.members_are())
        self.until_timer = max(0.0, engine.elections.next_deadline() - node.now)
        if state.is_leader:
            self.led_term = state.term

    def react(self, event: Event) -> Reaction | None:
        """Return what an event leads to. Returns None if the power was to fail before a sync, but none came."""
        if event not in self._reactions:
            self._reactions[event] = self._run_engine(event)
        return self._reactions[event]

    def _run_engine(self, event: Event) -> Reaction | None:
        node = Node(self.name, self.options)
        history = (*self._history, event)
        try:
            for each in history:
                node.handle(each)
        except StorageError as error:
            raise Violation("stopped node", f"{self.name} stops: {error}") from error
        except Exception as error:
            raise Violation("exception", f"{self.name} raises {error!r}") from error
        if node.awaits_power_cut:
            return None
        key = fingerprint(node)
        if key not in self._known:
            self._known[key] = NodeState(node, history, self._known)
        return Reaction(self._known[key], node.transport.sent)
