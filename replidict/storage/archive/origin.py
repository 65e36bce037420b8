"""`UploadOrigin`: what the uploader needs from a node."""

from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import NamedTuple, Protocol

from replidict.messages.peer_messages import Entry
from replidict.storage.snapshot import Snapshot


class NodeFacts(NamedTuple):
    """Which cluster a node belongs to, and how far it has got."""

    identity: str
    """The cluster's random identity, or an empty string in its first moments."""
    cluster_id: str
    applied: int
    revision: int


class UploadOrigin(Protocol):
    """The node whose data is uploaded. Methods may raise `ReplidictError` or `OSError`."""

    restore_advice: str
    """How to replace this node with one that is restored from the archive."""
    stalled_at: int | None
    """What the last run of this node had passed to `note_attempt` when it ended."""
    seen_folder: str | None
    """What this node has last passed to `note_seen`, in this run or an earlier one."""
    checked_files: Mapping[str, str]
    """What this node has last passed to `note_checked`, in this run or an earlier one."""

    def note_seen(self, folder: str) -> None:
        """Remember that the archive in this folder has had data."""

    def note_checked(self, fingerprints: Mapping[str, str]) -> None:
        """Remember, by name, which of the archive's files were intact, and what their fingerprints were."""

    def note_attempt(self, index: int | None) -> None:
        """Tell the next run at which index this one's first segment begins, or None once that is uploaded."""

    def facts(self) -> NodeFacts:
        """Return the node's current ids, applied index and revision."""

    def replays_from_start(self) -> bool:
        """Whether the state follows from the log alone."""

    def recovered_up_to(self) -> float:
        """Return the last index that `recover` took over from the old cluster, or infinity if there was no recovery."""

    def snapshot_bytes(self) -> int:
        """Return roughly how large a snapshot would be."""

    def term_id(self, index: int) -> str | None:
        """Return the id of an applied entry's term, or None if it is forgotten."""

    def catch_up(self) -> None:
        """Wait until every entry that is committed by now has been applied. That needs a majority."""

    def entries_after(self, index: int) -> list[Entry] | None:
        """Return some of the next applied entries, or None if the node no longer has them."""

    def snapshot(self) -> AbstractContextManager[Snapshot]:
        """Return a context manager that provides a backup of the present state. The caller may delete its file."""

    def temporary_file(self, size: int) -> AbstractContextManager[Path]:
        """Return a context manager that provides a file with room for `size` bytes, and then deletes it."""


def read_entries(origin: UploadOrigin, after: int, last: int, limit: float) -> list[Entry]:
    """Return the entries in this range that the node has, or their first `limit` bytes or so."""
    entries: list[Entry] = []
    while after < last and limit > 0 and (more := origin.entries_after(after)):
        more = more[: last - after]
        entries += more
        after = more[-1].index
        limit -= sum(len(entry.command) for entry in more)
    return entries
