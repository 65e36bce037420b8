"""Replaces what surrounds the engine: the disk, snapshot files, background jobs, and the parts that are left out."""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import NamedTuple

import msgspec
import pytest

from replidict.errors import StorageError
from replidict.messages.peer_messages import Entry
from replidict.raft import divergence, engine, install_snapshot, replication, state
from replidict.storage import schema
from replidict.storage.log import CachedLog
from replidict.storage.member_record import MemberRecord

LEFT_OUT = [
    "Addresses", "Autopilot", "DigestComparison", "Duplicates", "FailureTolerance", "Handover", "KeepAlive", "Links",
    "Roster", "SlowLinks", "Superseded",
]  # fmt: skip
"""The parts of the engine that the explorer doesn't run."""


class Inert:
    """Stands in for any part or function that is left out. It stores nothing, and its methods do nothing."""

    # What the engine reads from those parts:
    wanted = None
    answer = None
    differing = ()
    system_rows = ()
    voter_count = 0
    voter = True
    zone = ""
    closing = False
    __isabstractmethod__ = False  # a class with an abstract attribute can't be instantiated

    @property
    def node_ids(self):
        return {}

    def on_members_are(self, peer, message):
        return True

    def __getattr__(self, name):
        return self

    def __setattr__(self, name, value):
        pass

    def __call__(self, *arguments, **keywords):
        return None


INERT = Inert()


@dataclass
class Job:
    """A background job. Its result is withheld until the search ends the job."""

    value: object
    is_done: bool = False
    exception = INERT

    def done(self):
        return self.is_done

    def result(self):
        return self.value


@dataclass
class File:
    """A snapshot in memory. It also serves as its own path and directory."""

    data: bytes = b""
    close = INERT
    seek = INERT
    unlink = INERT

    def __truediv__(self, name):
        return File()

    def open(self, *arguments, **keywords):
        return self

    def read(self, size):
        return self.data

    def write(self, data):
        self.data += data
        return len(data)


class Snapshot(NamedTuple):
    """The content of a snapshot. The entries that were applied stand in for the dict."""

    entries: tuple[Entry, ...]
    members: schema.Members


def create_snapshot(store: Store, file: File, checked: bool) -> SimpleNamespace:
    file.data = msgspec.msgpack.encode(Snapshot(store.compacted, store.member.members))
    about, _ = load_snapshot(file)
    return about


def load_snapshot(file: File, *unused: object) -> tuple[SimpleNamespace, Snapshot]:
    snapshot = msgspec.msgpack.decode(file.data, type=Snapshot)
    last = snapshot.entries[-1]
    about = SimpleNamespace(path=file, index=last.index, term=last.term, size=len(file.data), sha256=b"")
    return about, snapshot


class Disk(NamedTuple):
    """What survives a crash."""

    identity: schema.Identity
    members: schema.Members
    vote: schema.Vote = schema.Vote()
    entries: tuple[Entry, ...] = ()  # including those that were compacted
    compacted_index: int = 0
    commit_index: int = 0


class Store:
    """Keeps the real `CachedLog` and `MemberRecord` on a `Disk`, instead of in SQLite."""

    record = INERT
    measure = INERT

    def __init__(self, disk: Disk, before_sync: Callable[[], None]) -> None:
        self.disk = disk
        self._before_sync = before_sync
        self.committed = disk.commit_index
        self.wanted_after: dict[str, int] = {}
        self.compacted = disk.entries[: disk.compacted_index]
        tail = list(disk.entries[disk.compacted_index :])
        self.log = CachedLog(self.applied, [len(entry.command) for entry in tail], tail, None)
        metadata = {"identity": disk.identity, "vote": disk.vote, "members": disk.members, "pins": schema.Pins({})}
        self.member = MemberRecord(self.file, metadata, self.log)

    @property
    def file(self) -> SimpleNamespace:
        """The database. Its `uri` is what `create_snapshot` gets."""
        file_format = SimpleNamespace(level=1)
        space = SimpleNamespace(room=None)
        return SimpleNamespace(
            name="disk", uri=self, used_bytes=lambda: 0, broken=StorageError, format=file_format, space=space
        )

    @property
    def applied(self) -> schema.LogStart:
        term = self.compacted[-1].term if self.compacted else 0
        return schema.LogStart(len(self.compacted), term)

    @property
    def entries(self) -> tuple[Entry, ...]:
        """All entries, including those that were compacted and those that are not on disk yet."""
        tail = self.log.entries_from(len(self.compacted) + 1, sys.maxsize)
        return (*self.compacted, *tail)

    @property
    def pending(self) -> bool:
        return self.member.pending or bool(self.log.appended) or self.log.cut_from is not None

    def has_room(self, size: int = 0) -> bool:
        return True

    def commit(self, commit_index: int = 0) -> None:
        """Sync what is pending. As in SQLite, the commit index is only stored together with new entries."""
        if self.pending:
            self._sync(commit_index if self.log.appended else 0)

    def compact(self, last_applied: int) -> None:
        index = min([last_applied, *self.wanted_after.values()])
        self.compacted = self.entries[:index]
        self.log.compact(index, self.applied.term)
        self._sync()

    def install(self, uri: str) -> None:
        """Replace the log with a snapshot, whose URI is its content in hexadecimal."""
        data = bytes.fromhex(uri.removesuffix("?mode=ro"))
        _, snapshot = load_snapshot(File(data))
        self.compacted = snapshot.entries
        if snapshot.members.index >= self.member.members.index:
            self.member.set_members(snapshot.members)
        self.log.reset(self.applied, [], [])
        self._sync()

    def _sync(self, commit_index: int = 0) -> None:
        self._before_sync()
        self.disk = self.disk._replace(
            members=self.member.members,
            vote=self.member.vote,
            entries=self.entries,
            compacted_index=len(self.compacted),
            commit_index=max(self.disk.commit_index, commit_index),
        )
        self.log.written(0)
        self.member.pending = False


def install_stand_ins(patch: pytest.MonkeyPatch) -> None:
    """Replace what the engine doesn't take as an argument."""
    for name in (*LEFT_OUT, "make_poller"):
        patch.setattr(engine, name, lambda *arguments, **keywords: INERT)
    patch.setattr(state, "LogThrottle", lambda address: INERT)
    patch.setattr(divergence, "leave_note", INERT)
    patch.setattr(install_snapshot, "remove", INERT)
    patch.setattr(install_snapshot, "spare_reserve", INERT)
    patch.setattr(install_snapshot, "open", File.open, raising=False)
    patch.setattr(install_snapshot, "sqlite_uri", lambda file: file.data.hex())
    patch.setattr(install_snapshot, "snapshot", SimpleNamespace(create=create_snapshot, load=load_snapshot))
    patch.setattr(replication, "COMMIT_DELAY", 0.0)  # the network delays `CommitTo` instead
