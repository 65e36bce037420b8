"""Checks a node's files for damage, in a thread of its own. The `Scrubber` does the checks that fit into short steps.

After each pass of the `Scrubber`, this checks the structure of the database, as opening the node does, and reads the
snapshots and segments that an undo needs. A damaged database stops the node. A damaged file of the history is only
reported.
"""

import hashlib
from contextlib import suppress
from functools import partial
from math import inf

from replidict.errors import ReplidictError, StorageError, raise_copy
from replidict.node.backups import Backups
from replidict.node.environment import Environment
from replidict.node.local_history import LocalHistory
from replidict.node.raft_node import RaftNode
from replidict.runtime.fork_hooks import pause_for_fork
from replidict.runtime.logging_thread import Logger
from replidict.runtime.operating_system import drop_cached
from replidict.storage.archive.files import SegmentFile, SnapshotFile
from replidict.storage.archive.node_files import check_file
from replidict.storage.archive.places import Folder
from replidict.storage.atomic_files import open_database
from replidict.storage.damage import is_damage, is_io_error
from replidict.storage.database import check_inside, refusing
from replidict.storage.lost_files import FilesLostError
from replidict.storage.node_file import path_of

logger = Logger(__name__)

SQLITE_STEPS = 100_000
"""SQLite checks whether the node is stopping after this many steps of its virtual machine."""


class FileCheck:
    """Checks the files of one node."""

    def __init__(
        self, node: RaftNode, backups: Backups, history: LocalHistory, environment: Environment, rate: int
    ) -> None:
        """`rate` is how many bytes of the history to read per second, on average."""
        self._node = node
        self._backups = backups
        self._history = history
        self._folder = Folder(environment.directory)
        self._clock = environment.clock
        self._rate = rate
        self.worker = environment.new_background("check")
        self._history_due = -inf
        self._hashes: dict[str, bytes] = {}  # of the intact files; comparing a hash needs no GIL, unlike checking rows
        self._damaged: set[str] = set()

    def run(self) -> None:
        """Check the database, and the history if that is due."""
        with suppress(ReplidictError, MemoryError):  # the node has stopped, or the next pass tries again
            # A reader delays checkpoints, so the write-ahead log may grow.
            if not self._node.store.file.space.nearly_full:
                self._check_database()
            if self._clock() >= self._history_due:
                self._check_history()

    def _check_database(self) -> None:
        """Check the structure of the database, and stop the node if it is damaged."""
        uri = self._node.store.file.uri
        try:
            with self._backups.reading(), refusing(path_of(uri)), open_database(uri) as db:
                db.set_progress_handler(self._should_stop, SQLITE_STEPS)
                db.execute("BEGIN")
                check_inside(db, path_of(uri))
        except StorageError as error:
            if _blames_disk(error):
                self._node.call(partial(self._stop_node, error))

    def _should_stop(self) -> bool:
        pause_for_fork()
        return self._backups.has_stopped

    def _stop_node(self, error: StorageError) -> None:
        with suppress(FilesLostError):  # another file has taken the database's place, which the node reports itself
            self._node.store.file.check_files()
            raise_copy(error)

    def _check_history(self) -> None:
        """Check all snapshots and segments, and schedule the next check so that it keeps to the read rate."""
        files = self._history.files()
        names = {file.name for file in files}
        self._hashes = {name: digest for name, digest in self._hashes.items() if name in names}
        self._damaged &= names
        bytes_read = 0
        for file in files:
            if file.name not in self._damaged:
                self._backups.check_open()
                try:
                    bytes_read += self._check(file)
                except (OSError, StorageError) as error:
                    self._backups.check_open()
                    self._report(file, error)
        self._history_due = self._clock() + bytes_read / self._rate

    def _check(self, file: SnapshotFile | SegmentFile) -> int:
        """Read a file from the disk, check it unless it has passed with the same hash before, and return its size."""
        with (self._folder.path / file.name).open("rb") as opened:
            drop_cached(opened.fileno())
            digest = hashlib.file_digest(opened, "sha256").digest()
            if digest != self._hashes.get(file.name):
                check_file(self._folder, file, self._backups.check_open)
                self._hashes[file.name] = digest
            return opened.tell()

    def _report(self, file: SnapshotFile | SegmentFile, error: Exception) -> None:
        """Log a file that failed its check, and have the history continue without it, unless it was deleted on
        purpose."""
        # Snapshots may be moved away by hand, and segments are forgotten before they are pruned.
        is_lost = isinstance(error, FileNotFoundError) and isinstance(file, SegmentFile)
        if not (is_lost or _blames_disk(error)):
            return
        if file not in self._history.files() or self._backups.files_lost:
            return
        self._damaged.add(file.name)
        finding = f"{self._folder.path / file.name}: {error.strerror}" if isinstance(error, OSError) else error
        logger.warning(
            "the history is damaged: %s. The dict is intact, but some earlier states can't be restored. Check the disk",
            finding,
        )
        self._history.continue_after(file)


def _blames_disk(error: Exception) -> bool:
    """Whether an error is due to damage or a failing disk, and not, for instance, to a lack of file descriptors."""
    cause = error.__cause__ or error
    return is_io_error(cause) if isinstance(cause, OSError) else is_damage(cause)
