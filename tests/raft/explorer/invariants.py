"""What the nodes must satisfy in every state. `world` checks the changes between states, and `node` checks reads."""

from functools import cache

from replidict.fsm.commands import is_configuration
from replidict.messages.peer_messages import Entry
from replidict.testing.simulator.loop import Violation
from tests.raft.explorer.states import NodeState

Nodes = tuple[NodeState, ...]
Log = tuple[Entry, ...]


@cache
def check_nodes(nodes: Nodes, committed: Log) -> None:
    """Raise `Violation` if an invariant is broken. `committed` has all entries that any node has ever committed."""
    for node in nodes:
        if node.runs:
            _check_lease(node, committed)
            _check_chance_to_win(node, nodes, committed)
            _check_configuration(node, committed)
        if node.led_term:
            _check_match_indices(node, nodes)


def _check_lease(node: NodeState, committed: Log) -> None:
    """A node that may read under a lease has applied all committed entries."""
    if node.has_lease and node.last_applied < len(committed):
        raise Violation("stale read", f"{node.name} has a lease, but lacks a committed entry")


def _check_chance_to_win(node: NodeState, nodes: Nodes, committed: Log) -> None:
    """A node that lacks a committed entry could not be elected, even if all nodes lost power now (5.4.1)."""
    if node.stored[: len(committed)] == committed:
        return
    voters = [other for other in nodes if other.node_id in node.voter_ids]
    votes = sum(_recency(voter.stored) <= _recency(node.stored) for voter in voters)
    if 2 * votes > len(node.voter_ids):
        raise Violation("lost write", f"{node.name} lacks a committed entry, but could win an election")


def _recency(log: Log) -> tuple[int, int]:
    return (log[-1].term, log[-1].index) if log else (0, 0)


def _check_configuration(node: NodeState, committed: Log) -> None:
    """A node uses the last configuration in its log, or a later one that is committed (thesis 4.1)."""
    last = max(_configurations(node.entries), default=0)
    later = [index for index in _configurations(committed) if index > last]
    if node.members_index not in (last, *later):
        what = f"{node.name} uses the configuration of index {node.members_index}, but its log ends with that of {last}"
        raise Violation("wrong members", what)


def _configurations(log: Log) -> list[int]:
    return [entry.index for entry in log if is_configuration(entry.command)]


def _check_match_indices(leader: NodeState, nodes: Nodes) -> None:
    """A follower has stored the entries that the leader counts it for, unless it has gone on to a later term."""
    for node in nodes:
        index = leader.match_indices.get(node.node_id, 0)
        if node.runs and node.term <= leader.term and node.stored[:index] != leader.entries[:index]:
            raise Violation("miscount", f"{leader.name} counts {node.name} for entry {index}, which {node.name} lacks")
