"""How a damaged node repairs itself: it gets the leader's approval, moves its files away, and joins again with a new
id. The node with the new id is its *successor*.

This module has no clock, socket or thread. Its caller sends `Repair.question` to the members, and passes on the
leader's answers. `node.repair.leader` is the other side.

Rules:

1. No file changes until a leader has approved, and there is room for another copy of the dict.
2. The repair is on disk before a file is moved. So the next start continues it, and never takes the directory for that
   of a founder. The note `joining` ensures that even if the record of the repair is damaged.
3. The node asks to be replaced only after its files were moved, so the old node can't run again.
4. The successor has a new id, because it lacks the votes and entries of the old node. For the same reason, the repair
   is closed before the successor first runs: if the successor loses its database as well, it must not join again with
   the same id.
5. A node is repaired at most once a day. A disk that keeps damaging files must not be trusted with a vote.
"""

from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from replidict.errors import StorageError
from replidict.messages.client_messages import RepairQuestion, RepairVerdict
from replidict.node.repair.files import (
    MEMBER,
    NODE_FILES,
    REPAIR,
    MemberFacts,
    RepairRecord,
    read_record,
    set_aside,
    unused_folder,
    write_record,
)
from replidict.runtime.files import exists
from replidict.runtime.logging_thread import Logger
from replidict.storage import schema
from replidict.storage.atomic_files import remove, write_atomically
from replidict.storage.damage import is_unreadable
from replidict.storage.directory import FILE_NAME, JOINING, InitialState, identity_of
from replidict.storage.disk_space import spare_reserve
from replidict.storage.high_water_mark import read_mark
from replidict.text import printable
from replidict.version import THIS

logger = Logger(__name__)

REPAIR_COOLDOWN = 24 * 3600.0
"""For how long after a repair another one is refused, in seconds."""


class RepairRefusedError(StorageError):
    """A repair can't begin or go on. The text is the end of a sentence, followed by what to do."""


class Repair:
    """The repair of one locked directory. Its methods raise `StorageError` if a file can't be used."""

    def __init__(self, directory: Path, record: RepairRecord) -> None:
        self.directory = directory
        self.record = record

    @classmethod
    def begin(cls, directory: Path, finding: str, new_id: str, now: float) -> Repair:
        """Prepare the repair of a damaged directory, without changing it. Raises `RepairRefusedError`."""
        last_repair = read_record(directory / REPAIR, RepairRecord)
        if last_repair is not None and last_repair.stage == "admitted" and abs(now - last_repair.at) < REPAIR_COOLDOWN:
            raise RepairRefusedError(
                "it was already repaired less than a day ago. Its disk or memory is probably faulty: replace this "
                "member with one on new hardware"
            )
        old_node = read_record(directory / MEMBER, MemberFacts)
        if old_node is None:
            raise RepairRefusedError(
                f"the file `{MEMBER}` with its identity is missing or damaged. A node has that file only if its "
                "cluster has other members"
            )
        try:
            mark = read_mark(directory)
        except OSError as error:
            if not is_unreadable(error):
                raise RepairRefusedError(
                    f"the file `mark`, which records how far the database has been written, can't be read: {error}"
                ) from error
            mark = None  # as if its checksums were wrong
        applied, applied_term = (0, 0) if mark is None else (mark.applied, mark.applied_term)  # 0 if unknown
        folder = unused_folder(directory, new_id)
        record = RepairRecord("asking", old_node, new_id, now, printable(finding, 1000), applied, applied_term, folder)
        return cls(directory, record)

    @classmethod
    def resume(cls, directory: Path) -> Repair | None:
        """Return the repair that an earlier process has left unfinished, if any. Call this before opening a node."""
        record = read_record(directory / REPAIR, RepairRecord)
        if record is None or record.stage == "admitted":
            return None
        repair = cls(directory, record)
        if record.stage == "joining" and exists(directory / FILE_NAME):
            # The new database exists, so the earlier process has stopped just before it could record its success.
            repair._finish()
            return None
        identity = identity_of(directory)
        # An operator may have put another node here, for instance with `replidict recover`.
        return repair if identity is None or identity.node_id == record.old.node_id else None

    def question(self, address: str, voter_count: int) -> RepairQuestion:
        """Return what to ask the leader next. If the leader has approved the repair, first move the damaged files
        aside. The node must answer calls to `address` with its new id."""
        if self.record.stage == "moving":
            self._move_files()
        record = self.record
        return RepairQuestion(
            cluster_id=record.old.cluster_id,
            origin=record.old.origin,
            old_id=record.old.node_id,
            applied=record.applied,
            applied_term=record.applied_term,
            new_id=record.new_id,
            address=address,
            release=THIS,
            has_moved_files=record.stage == "joining",
            voter=record.voter,
            voter_count=voter_count,
        )

    def on_verdict(self, verdict: RepairVerdict, create_database: Callable[[InitialState], object]) -> bool:
        """Advance the repair as far as the leader's verdict allows. Returns whether it is complete, so that the node
        can be opened under its new id. Raises `RepairRefusedError` if the disk has no room.

        The stages are "asking" for approval, "moving" the damaged files aside (which `question` does), "joining" the
        cluster again, and "admitted".
        """
        record = self.record
        if verdict.outcome == "approved" and record.stage == "asking":
            self._check_room(verdict.used_bytes)
            self._save(stage="moving", voter=verdict.voter)
        elif (listed := verdict.members) is not None and record.stage == "joining":
            # The leader has added the new id, and has sent the members with which the empty database begins.
            members = schema.Members(
                listed.index, listed.voters, listed.learners, listed.node_ids, listed.readers, listed.autopilot
            )
            create_database(InitialState(record.old.cluster_id, record.new_id, members))
            self._finish()
        return self.record.stage == "admitted"

    def _check_room(self, used_bytes: int) -> None:
        try:
            spare_reserve(self.directory, 2 * used_bytes)  # once for the snapshot, and once for installing it
        except OSError as error:
            raise RepairRefusedError(
                f"its disk has no room for another copy of the dict: {error.strerror}. Make room, and start it again"
            ) from error

    def _move_files(self) -> None:
        """Move the damaged files into the repair's folder, and advance to the stage "joining"."""
        record = self.record
        folder = self.directory / record.folder
        logger.warning(
            "%s: %s. This node repairs itself: it moves its damaged files to %s, and gets the dict from the other "
            "members. Check its disk",
            record.old.address,
            record.finding,
            folder,
        )
        # Write this marker first, so that a node without files never creates a cluster of its own after a crash.
        write_atomically(self.directory / JOINING, record.new_id)
        for name in NODE_FILES:
            set_aside(self.directory / name, folder)
        self._save(stage="joining")

    def _finish(self) -> None:
        remove(self.directory / JOINING)
        self._save(stage="admitted")

    def _save(self, **changes: object) -> None:
        record = replace(self.record, **changes)
        write_record(self.directory / REPAIR, record)
        self.record = record
