"""A state of the whole cluster: its nodes, the messages between them, and what the invariants must remember."""

from itertools import permutations
from typing import NamedTuple

from replidict.options import Options
from replidict.testing.simulator.loop import Violation
from tests.raft.explorer.invariants import Log, Nodes, check_nodes
from tests.raft.explorer.node import CLOSED, NAMES, Event, Node
from tests.raft.explorer.states import NodeState

LINKS = {pair: position for position, pair in enumerate(permutations(NAMES, 2))}
"""The position of each (sender, receiver) in `World.links`."""

Move = tuple[Event, ...]
"""Events between which nothing else can happen, such as the opening of both ends of a connection."""

Link = tuple[bytes, ...]
"""The messages that are on their way from one node to another, oldest first."""


class World(NamedTuple):
    nodes: Nodes
    links: tuple[Link, ...] = ((),) * len(LINKS)
    committed: Log = ()
    """All entries that any node has ever committed."""
    led_terms: frozenset[int] = frozenset()
    """The terms that have had a leader."""

    @classmethod
    def of(cls, names: str, options: Options) -> World:
        """Return a world in which no node has started yet."""
        return cls(tuple(NodeState(Node(name, options), history=(), known={}) for name in names))

    def node(self, name: str) -> NodeState:
        return self.nodes[NAMES.index(name)]

    def link(self, sender: str, receiver: str) -> Link:
        return self.links[LINKS[sender, receiver]]

    def after(self, move: Move) -> World:
        """Return the world after a move, or this one if the move is impossible. Raises `Violation`."""
        world = self
        for event in move:
            world = world._after_event(event)
            if world is None:
                return self
        return world

    def _after_event(self, event: Event) -> World | None:
        if event.twist == "drop":
            return self._replace(links=self._links_after(event, sent=[]))
        old = self.node(event.at)
        reaction = old.react(event)
        if reaction is None:
            return None
        new, sent = reaction
        if old.runs and new.runs and event.kind != "crash" and new.last_applied < old.last_applied:
            raise Violation("state set back", f"{new.name} goes from index {old.last_applied} to {new.last_applied}")
        led_terms = self._led_terms_after(old, new)
        committed = self._committed_after(new)
        nodes = tuple([new if node is old else node for node in self.nodes])
        check_nodes(nodes, committed)
        return World(nodes, self._links_after(event, sent), committed, led_terms)

    def _links_after(self, event: Event, sent: list[tuple[str, bytes]]) -> tuple[Link, ...]:
        """Take the message that has arrived from its link, and add those that were sent."""
        links = list(self.links)
        if event.kind == "receive":
            sender, data = event.arguments
            incoming = LINKS[sender, event.at]
            links[incoming] = links[incoming][1:]
            if event.twist == "duplicate" and CLOSED not in links[incoming]:
                links[incoming] += (data,)
        for receiver, data in sent:
            if event.at in self.node(receiver).connected or event.kind == "connect":
                links[LINKS[event.at, receiver]] += (data,)
            if data == CLOSED:  # a node reads nothing more from a connection that it has closed
                links[LINKS[receiver, event.at]] = ()
        return tuple(links)

    def _led_terms_after(self, old: NodeState, new: NodeState) -> frozenset[int]:
        if new.led_term in (0, old.led_term):
            return self.led_terms
        if new.led_term in self.led_terms:
            raise Violation("two leaders", f"{new.name} leads term {new.led_term}, which has already had a leader")
        return self.led_terms | {new.led_term}

    def _committed_after(self, new: NodeState) -> Log:
        shorter, longer = sorted((new.committed, self.committed), key=len)
        if longer[: len(shorter)] != shorter:
            raise Violation("different commits", f"{new.name} commits an entry at an index that already has another")
        return longer
