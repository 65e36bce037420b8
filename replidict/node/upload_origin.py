"""`NodeOrigin`: what the uploader reads from a running node."""

import os
import secrets
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from typing import override

import msgspec

from replidict.errors import StorageError
from replidict.local_copy.waiting import Waiter, run
from replidict.messages.peer_messages import Entry
from replidict.node.backups import Backups
from replidict.node.local_history import LocalHistory
from replidict.node.raft_node import RaftNode
from replidict.runtime.operating_system import inode_of
from replidict.storage.archive.node_files import CHECKED, SEEN, read_note
from replidict.storage.archive.origin import NodeFacts, UploadOrigin
from replidict.storage.archive.places import Folder
from replidict.storage.atomic_files import make_private, owner_only_opener, read_small_file, remove, remove_all
from replidict.storage.directory import FILE_NAME
from replidict.storage.disk_space import spare_reserve
from replidict.storage.snapshot import Snapshot

UPLOADING = "uploading-"
"""The prefix of a snapshot's temporary file, which stays in the node's directory until it is uploaded or checked."""

ATTEMPT = f"{UPLOADING}log"
"""While a run uploads its first segment, and that is large, this file has the index of the segment's first entry."""


def _read_checked(directory: Path) -> Mapping[str, str]:
    """Return what `note_checked` has saved in this very directory. A copy of it may be on another machine, where the
    same location is another archive."""
    try:
        inode, fingerprints = msgspec.json.decode(
            read_small_file(directory / CHECKED), type=tuple[tuple[int, int], dict[str, str]]
        )
    except ValueError, StorageError:  # the file is missing, unreadable or garbled, or is that of an earlier release
        return {}
    return fingerprints if inode == inode_of(directory) else {}


class NodeOrigin(UploadOrigin):
    """A node, as seen from the thread that uploads."""

    def __init__(self, node: RaftNode, history: LocalHistory, backups: Backups, directory: Path, advice: str) -> None:
        """`directory` is the node's. If a process was killed while it uploaded a snapshot, this removes the file."""
        self._node = node
        self._history = history
        self._backups = backups
        self._directory = directory
        self.restore_advice = advice
        self.stalled_at = None
        with suppress(OSError, ValueError):
            self.stalled_at = int((directory / ATTEMPT).read_bytes())
        self.seen_folder = read_note(directory / SEEN)
        self.checked_files = _read_checked(directory)
        remove_all(directory, UPLOADING)

    @override
    def note_seen(self, folder: str) -> None:
        self.seen_folder = folder
        self._write_note(SEEN, os.fsencode(folder))

    @override
    def note_checked(self, fingerprints: Mapping[str, str]) -> None:
        self.checked_files = fingerprints
        self._write_note(CHECKED, msgspec.json.encode((inode_of(self._directory), fingerprints)))

    def _write_note(self, name: str, content: bytes) -> None:
        directory = Folder(self._directory)
        directory.may_create = False
        with suppress(OSError):  # a full disk must not stop the upload, and the next run tries again
            directory.write(name, content)

    @override
    def note_attempt(self, index: int | None) -> None:
        """Save the first index of a segment that is being uploaded, so that the next run notices a stalled upload. None
        removes that record."""
        path = self._directory / ATTEMPT
        if index is None:
            remove(path)
            return
        # A full disk must not stop the upload.
        with suppress(OSError), open(path, "wb", opener=owner_only_opener) as file:
            file.write(b"%d" % index)

    @override
    def facts(self) -> NodeFacts:
        node = self._node
        machine = node.machine
        return NodeFacts(node.origin, node.store.member.identity.cluster_id, machine.applied_index, machine.revision)

    @override
    def replays_from_start(self) -> bool:
        """`restore` and `recover` raise the revision without a log entry, to a number that is made from the time."""
        return self._node.machine.revision < 2**40

    @override
    def recovered_up_to(self) -> float:
        recovered = self._node.store.member.recovered
        return inf if recovered is None else recovered.last_index - 2  # `recover` appends two entries

    @override
    def snapshot_bytes(self) -> int:
        return (self._directory / FILE_NAME).stat().st_size

    @override
    def term_id(self, index: int) -> str | None:
        return self._node.machine.term_ids.at(index)

    @override
    def catch_up(self) -> None:
        run(self._node, Waiter.read_barrier, self._node.timeout, True)

    @override
    def entries_after(self, index: int) -> list[Entry] | None:
        return self._history.entries_after(index)

    @override
    @contextmanager
    def snapshot(self) -> Iterator[Snapshot]:
        with self._temporary_path() as path:
            yield self._backups.write(path, self._directory)

    @override
    @contextmanager
    def temporary_file(self, size: int) -> Iterator[Path]:
        spare_reserve(self._directory, size)
        with self._temporary_path() as path:
            make_private(path)
            yield path

    @contextmanager
    def _temporary_path(self) -> Iterator[Path]:
        path = self._directory / f"{UPLOADING}{secrets.token_hex(4)}"
        try:
            yield path
        finally:
            remove(path)
