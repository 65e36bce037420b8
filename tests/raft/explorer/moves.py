"""Lists what can happen next. `cases.Case` explains the actions and the twists."""

from collections.abc import Iterator
from functools import cache
from itertools import combinations, permutations

from tests.raft.explorer.node import CLOSED, HEARTBEAT, NAMES, TIMEOUT, Event
from tests.raft.explorer.states import NodeState
from tests.raft.explorer.world import Move, World

TWISTS = {"powercut", "batch", "duplicate", "drop"}
ONLY_FOR_LEADERS = {"write", "heartbeat", "add", "remove", "transfer"}

Actions = tuple[str, ...]
"""The actions and twists of a case that have not happened yet."""


def all_moves(world: World, actions: Actions, among: str) -> Iterator[tuple[Move, Actions]]:
    """Yield each possible move, with the actions that are left after it."""
    plain = [(move, actions) for move in free_moves(world, among)]
    for words, left in _choices(actions, twists=False):
        plain += [(move, left) for move in action_moves(world, *words)]
    yield from plain
    for move, left in plain:
        for words, left_after_twist in _choices(left, twists=True):
            if twisted := _twisted(move, *words):
                yield twisted, left_after_twist


@cache
def _choices(actions: Actions, *, twists: bool) -> list[tuple[list[str], Actions]]:
    """Return the words of each twist, or of each other action, together with the actions that remain without it."""
    choices = []
    for action in dict.fromkeys(actions):
        words = action.split()
        if (words[0] in TWISTS) == twists:
            left = list(actions)
            left.remove(action)
            choices.append((words, tuple(left)))
    return choices


def _twisted(move: Move, twist: str, where: str = NAMES) -> Move | None:
    """Return the move with a twist on its last event, or None if the twist doesn't fit that event."""
    *earlier, last = move
    if last.at not in where:
        return None
    twisted = Event(last.at, last.kind, last.arguments, twist)
    if twist == "powercut":  # the crash is an event of its own, so that the invariants see the state just before it
        return (*earlier, twisted, Event(last.at, "crash"))
    return (twisted,) if last.kind == "receive" else None


def free_moves(world: World, among: str) -> Iterator[Move]:
    """Yield what happens by itself among these nodes: messages arrive, nodes join and connect, and jobs end."""
    nodes = [world.node(name) for name in among]
    for sender, receiver in permutations(nodes, 2):
        yield from arrivals(world, sender.name, receiver.name)
        if not receiver.has_disk and sender.led_term and receiver.node_id in sender.committed_member_ids:
            yield (Event(receiver.name, "join", (sender.members_are,)),)
    for one, other in combinations(nodes, 2):
        if one.runs and other.runs and one.name not in other.connected and other.name not in one.connected:
            yield from _handshakes(one, other)
    for node in nodes:
        if node.has_job:
            yield (Event(node.name, "finish_job"),)


def arrivals(world: World, sender: str, receiver: str) -> Iterator[Move]:
    """Yield the arrival of a link's next message. If the sender has closed the link, the rest may be lost instead."""
    if link := world.link(sender, receiver):
        if link[0] != CLOSED:
            yield (Event(receiver, "receive", (sender, link[0])),)
        if link[-1] == CLOSED:
            yield (Event(receiver, "notice_close", (sender,)),)


def _handshakes(one: NodeState, other: NodeState) -> Iterator[Move]:
    """Two nodes connect if each knows the other as a member. If only one calls, they exchange their configurations."""
    ends = (one, other), (other, one)
    if all(node.peer_ids.get(peer.name) == peer.node_id for node, peer in ends):
        yield tuple(Event(node.name, "connect", (peer.name, peer.node_id)) for node, peer in ends)
    elif any(peer.name in node.peer_ids for node, peer in ends):
        yield tuple(Event(node.name, "meet_stranger", (peer.name, peer.members_are)) for node, peer in ends)


def action_moves(world: World, verb: str, where: str = NAMES, whom: str = NAMES) -> Iterator[Move]:
    """Yield each way in which an action can happen now."""
    for node in world.nodes:
        if node.name not in where or not node.runs or (verb in ONLY_FOR_LEADERS and not node.led_term):
            continue
        others = [other for other in world.nodes if other is not node and other.name in whom]
        for arguments in _arguments(world, verb, node, others):
            event = Event(node.name, verb, arguments)
            if verb in ("timeout", "heartbeat") and node.options.lease_reads:  # leases need all clocks to keep pace
                waits = [Event(other.name, "wait", arguments, "batch") for other in others]
                yield (*waits, event)
            else:
                yield (event,)


def _arguments(world: World, verb: str, node: NodeState, others: list[NodeState]) -> list[tuple]:
    """Return the possible arguments of an action at a node."""
    match verb:
        case "write" | "crash" | "wipe" | "compact":
            return [()]
        case "read":
            return [(len(world.committed),)]
        case "heartbeat":
            return [(HEARTBEAT,)]
        case "timeout":
            return [(TIMEOUT if node.led_term else node.until_timer,)]
        case "cut":
            return [(other.name,) for other in others if other.name in node.connected]
        case "add":
            return [(other.name, other.node_id) for other in others if not other.has_disk]
        case "remove" | "transfer":
            return [(other.name,) for other in others]
    raise ValueError(f"there is no action {verb!r}: see the docstring of `Case`")
