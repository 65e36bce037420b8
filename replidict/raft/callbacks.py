"""Lets the leader check who runs at a member's address, before it gives that address to another node.

Any node that has the secret can claim any address. So the leader *calls back*: it connects to the address, and compares
the id of the node that answers with that of the node that has asked.
"""

from collections.abc import Callable
from dataclasses import dataclass

from replidict.errors import ReplidictError
from replidict.runtime.threads import Call

CALL_AGAIN = 1.0
"""A call that has not reached the node is repeated this many seconds after its start."""

CALL_VALID = 5.0
"""For how many seconds after its start the result of a call is valid."""

type NodeIdAt = Callable[[str], Call[str]]
"""Begins a call to an address. Its result is the id of the authenticated node there, or a `ReplidictError`."""


@dataclass
class _Callback:
    """One call to an address."""

    call: Call[str]
    began: float
    obstacle: str
    """What the last call that has ended has found, as in `Callbacks.obstacle`."""


class Callbacks:
    """The leader's recent calls, by address."""

    def __init__(self, node_id_at: NodeIdAt | None, clock: Callable[[], float]) -> None:
        """`node_id_at` is None for a node without a network."""
        self._node_id_at = node_id_at
        self._clock = clock
        self._callbacks: dict[str, _Callback] = {}

    def obstacle(self, address: str, node_id: str) -> str | None:
        """Check that the node with this id really runs at `address`, by connecting to it in the background.

        Returns None if a recent call has reached that node. Otherwise begins a call if one is due, and returns why the
        node must ask again, as the end of a sentence that begins with "The leader".
        """
        now = self._clock()
        self._forget_old_calls(now)
        callback = self._callbacks.get(address)
        if callback is None:
            return self._begin(address, "is checking who runs at that address")
        if not callback.call.done():
            return callback.obstacle
        try:
            if callback.call.result() == node_id:
                return None
            obstacle = "reaches a different node than this one at that address"
        except ReplidictError as error:
            obstacle = f"will replace that member once it can connect to this node at that address: {error}"
        if now >= callback.began + CALL_AGAIN:
            return self._begin(address, obstacle)
        return obstacle

    def _begin(self, address: str, obstacle: str) -> str:
        """Begin to ask who runs at `address`. Returns `obstacle`, the answer to the node until the call has ended."""
        assert self._node_id_at is not None, "a node without a network has no other members"
        self._callbacks[address] = _Callback(self._node_id_at(address), self._clock(), obstacle)
        return obstacle

    def _forget_old_calls(self, now: float) -> None:
        for address, callback in list(self._callbacks.items()):
            if callback.call.done() and now >= callback.began + CALL_VALID:
                del self._callbacks[address]


def still_running(address: str) -> str:
    """Return the message for a node that asks for the address of a member that is still running."""
    return (
        f"{address} is a member already, and that node is running, or was a moment ago. This node replaces it once it "
        "has stopped. If both are meant to run, give each its own address"
    )


def being_replaced(address: str, leader: str, activity: str) -> str:
    """Return the message for a node that waits while the leader replaces the member at its address."""
    return f"{address} is a member already, with another disk than this node's. The leader {leader} {activity}"
