"""What a copy of the dict needs from its cluster. A member and an attached process each implement these protocols."""

from collections.abc import Callable
from random import Random
from typing import Protocol

from replidict.runtime.poller import Poller


class LeaderRoute(Protocol):
    """Sends commands to the leader."""

    def route(self) -> object:
        """Return a value that identifies the current route to the leader, or None if there is no route. When this value
        changes, commands may have been lost."""

    def send(self, command: bytes) -> bool:
        """Send a command. Returns False if it was certainly not sent."""

    def has_room(self, size: int) -> bool:
        """Whether the cluster can store `size` more bytes of values, as far as this node knows."""

    @property
    def frees_room(self) -> bool:
        """Whether the node is still deleting the rows of removed keys, which will make room on its disk."""

    @property
    def alone(self) -> bool:
        """Whether the node has no peers."""


class ReadIndices(Protocol):
    """Provides the read indexes for linearizable reads."""

    def ask(self, answer: Callable[[int | None], None]) -> None:
        """Request a read index, and call `answer` with it, or with None if the leader could not be asked."""

    @property
    def lease_until(self) -> float:
        """The time until which this node, as the leader, may answer reads without asking the other members. On other
        nodes, this is -inf."""

    @property
    def fresh_as_of(self) -> float:
        """This copy includes every write that was committed before this time."""


class Situation(Protocol):
    """What a copy knows about its cluster."""

    @property
    def is_leader(self) -> bool:
        """Whether this is the leader's own copy."""

    @property
    def leader(self) -> str | None:
        """Address of the leader, if it is known."""

    @property
    def term(self) -> int:
        """The current term, as far as this copy knows."""

    @property
    def last_applied(self) -> int:
        """Index of the last entry that was applied."""

    @property
    def commit_index(self) -> int:
        """Index of the last entry that is known to be committed."""


class Consensus(Protocol):
    """What a copy of the dict is connected to: the Raft engine or, in an attached process, the node's process."""

    clock: Callable[[], float]
    rng: Random

    @property
    def poller(self) -> Poller:
        """The poller that watches the sockets, and calls the functions that handle their messages."""

    @property
    def address(self) -> str:
        """The node's address."""

    @property
    def state(self) -> Situation:
        """What is known about the cluster."""

    @property
    def forwarding(self) -> LeaderRoute:
        """The part that sends commands to the leader."""

    @property
    def read_index(self) -> ReadIndices:
        """The part that provides read indexes."""


class Level(Protocol):
    """The cluster's feature level."""

    @property
    def current(self) -> int:
        """The feature level, as of the last log entry that this copy has applied."""

    def refusal(self, needed: int) -> str | None:
        """Return why a write that needs this level is refused, or None if the level may rise soon."""

    def why_not(self, needed: int) -> str:
        """Return the error message for a write that needs a higher level than the cluster has."""


class ClusterTime(Protocol):
    """The cluster's clock."""

    def now(self) -> int:
        """Return the time in milliseconds."""
