"""`FSM`: what Raft needs of the finite state machine that it replicates. `StateMachine` implements it.

Apply
    The engine passes each committed entry to `apply`, in the order of the log.
Snapshot
    Snapshots are incremental, so there is no method that serializes the whole state. After some entries, the engine
    calls `take_changes`, and the store writes those changes to its state table. That table is the node's own snapshot:
    the log is compacted behind it. A follower that needs a snapshot gets a copy of it (`storage.snapshot.create`).
Restore
    A node that starts, or has received a snapshot, reads the table into a `LoadedState`, and passes it to `restore`.
"""

from typing import Protocol

from replidict.fsm.loaded_state import LoadedState, ReplacedState
from replidict.fsm.outcomes import Changes, Outcome


class FSM(ReplacedState, Protocol):
    """A deterministic state machine: the same entries give the same state on every node."""

    level: int
    """The cluster's feature level, which says what kinds of entries a leader may append."""

    # -- apply --------------------------------------------------------------------------------------------------------

    def apply(self, index: int, command: bytes) -> Outcome:
        """Apply the next committed entry. Raises `StorageError` if that fails, and the node must then stop."""

    # -- snapshot -----------------------------------------------------------------------------------------------------

    def take_changes(self) -> Changes:
        """Return the rows that have changed since the last call."""

    @property
    def has_many_changes(self) -> bool:
        """Whether the engine should take the changes, and attend to other work, before it applies more entries."""

    # -- restore ------------------------------------------------------------------------------------------------------

    def restore(self, state: LoadedState) -> None:
        """Replace the whole state with that of a snapshot."""

    # -- detecting divergence, which is not part of Raft --------------------------------------------------------------

    def digest(self) -> bytes:
        """Return a hash of the state, which the members compare (see `raft.digest_comparison`)."""

    def digest_is_slow(self) -> bool:
        """Whether `digest` would take a long time now."""

    @property
    def origin(self) -> bytes:
        """The random id of the cluster whose history this is, or empty until a leader has set it."""

    def divergence_from(self, snapshot: LoadedState) -> str | None:
        """Return why the leader's snapshot can't be a later state of this machine, or None if it can."""
