"""`EngineListener`: everything that the engine tells the node around it, and asks of it."""

from __future__ import annotations

from typing import Protocol

from replidict.fsm.outcomes import Changes, Outcome
from replidict.messages.peer_messages import Archived
from replidict.version import Release


class EngineListener(Protocol):
    """The node that owns an engine. The engine calls it in the node's thread, and never during its own construction."""

    def before_sending(self) -> None:
        """Called in each full step, before entries are sent. The node may propose commands and start reads."""

    def on_outcome(self, outcome: Outcome) -> None:
        """Called with the outcome of each applied entry that has one."""

    def on_changes(self, changes: Changes) -> None:
        """Called after applying entries that have changed system rows, such as leases and locks."""

    def on_snapshot_installed(self) -> None:
        """Called after the state was replaced by a snapshot."""

    def release_refusal(self, address: str, release: Release) -> str | None:
        """Called with the release of a member that connects. Returns why it is refused, or None if it is accepted."""

    def on_archived(self, address: str, message: Archived) -> None:
        """Called when a member says how far the archive reaches."""

    def awaits_commit(self) -> bool:
        """Return whether a watcher or another caller on this node is waiting for the next commit."""

    def gil_wait(self) -> float:
        """Return how long this node waits for the program's computing threads each time, in seconds."""

    def before_timed_entry(self) -> None:
        """Leader: called before an entry that needs the cluster's time is appended. The node may append a `Tick`."""

    def expire_due(self) -> int:
        """Leader: called before a read is answered. Appends a `Tick` if a key has expired, and returns the index of the
        last `Tick` that removes a key."""

    def time_for_followers(self) -> int:
        """Leader: return the cluster's time to send to the followers, in milliseconds."""

    def on_leader_time(self, milliseconds: int) -> None:
        """Follower: called with the cluster's time that the leader has sent."""
