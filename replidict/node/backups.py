"""Backups of a running node, on request and on a schedule."""

from __future__ import annotations

import datetime as dt
import errno
import os
import random
import re
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from math import inf
from pathlib import Path
from threading import get_ident

from typing_extensions import override

from replidict.copy.waiting import Waiter, run
from replidict.errors import ReadTimeout, ReplidictError, StorageError, raise_copy
from replidict.node.raft_node import RaftNode
from replidict.runtime.logging_thread import Logger
from replidict.runtime.threads import HelperThread, clock
from replidict.storage import schema, snapshot
from replidict.storage.backup import Backup, make_backup, not_made
from replidict.storage.directory import FAILURES, is_damage, remove, sync, sync_name, used_bytes
from replidict.storage.lost_files import FilesLostError
from replidict.storage.snapshot import LookUp, Snapshot

# -- online backup ----------------------------------------------------------------------------------------------------
#
# Writes a consistent copy of a running node's state to a file, while the node keeps working.
#
# Rules:
#
# 1. The state table is behind the log, so the node's thread first brings it up to date. The backup includes every write
#    that this node had acknowledged when the backup began.
# 2. The node's database file is then read in one transaction, on a separate connection that neither writes nor
#    checkpoints. Before the node closes the file, it interrupts all backups that are reading it, and waits for them.
# 3. A backup is written under a temporary name, synced, and checked row by row. Only then does it get its final name.
# 4. If a backup can't be written, the node continues. A backup on the node's own disk leaves free space for the node.
#    Only damage to the node's own file stops the node.
# 5. If the node's files were lost, no second connection can open them. The node's thread then copies the database
#    through its own connection, and the backup is made from that copy.
# 6. A new member makes no backup until it has the cluster's data. An empty one would look intact.


ROOM = 16 * 1024 * 1024
"""How much space a backup leaves free on the node's own disk, in bytes. If the disk were full, the node would refuse to
store values."""

READERS_PAUSE = 0.001  # how often `end` checks whether all readers have finished, in seconds

SYNC_BYTES = 8 * 1024 * 1024
"""A backup is synced each time this many bytes have been written. These syncs must be short, because they block the
node's own."""


class Backups:
    """Makes the backups of a node. Thread-safe."""

    def __init__(self, node: RaftNode, directory: Path) -> None:
        """`directory` is the node's directory."""
        self._node, self._directory = node, directory
        self._readers: list[int] = []  # the thread id of each backup that is reading the node's file
        self._ended: ReplidictError | None = None

    @property
    def revision(self) -> int:
        """The node's current revision. A backup that begins now includes at least all changes up to this revision."""
        return self._node.machine.revision

    def make(self, path: str | os.PathLike[str]) -> Backup:
        """Write a backup to a file that does not exist yet.

        Raises `FileExistsError` if the file exists, `ReplidictError` if the backup can't be written, or the error that
        stopped the node.
        """
        return make_backup(path, self.write)

    def write(self, temporary: Path, target: Path, wanted: LookUp = snapshot.nothing) -> Snapshot:
        """Write a backup to the file `temporary`, sync it and check it.

        Raises `ReplidictError` if that fails, or the error that stopped the node. The error message names `target`, the
        file's final path. `wanted` is called regularly, and can abort the backup by raising an exception.
        """
        node = self._node
        if not self.has_data:
            self._await_data(target)
        self._prepare()
        identity = node.store.identity
        now = dt.datetime.now(dt.UTC).isoformat(timespec="seconds")
        origin = schema.Origin(identity.cluster_id, identity.node_id, identity.address, now)
        try:
            look_up = self._look_up_for(temporary, wanted)
            with self._source(temporary) as source, self._reading():
                snapshot.copy(source, temporary, origin, look_up=look_up)
            sync(temporary)
            return snapshot.check(temporary, look_up)
        except (StorageError, *FAILURES) as error:
            self._check_open()
            if not self.files_lost and (isinstance(error, StorageError) or is_damage(error)):
                self._end_if_damaged()
            raise not_made(target, error) from error

    @property
    def has_data(self) -> bool:
        """Whether the node has received the cluster's data (rule 6)."""
        return self._node.loaded_at is not None

    def _await_data(self, target: Path) -> None:
        node = self._node
        if node.newcomer is not None and node.failure is None:
            raise ReplidictError(f"{target}: no backup was made, because it would be empty. Check {node.needed}")
        try:
            run(node, Waiter.until_it_has_data, node.timeout)
        except ReadTimeout as error:
            raise ReplidictError(f"{target}: no backup was made: {error}") from error

    @property
    def files_lost(self) -> bool:
        """Whether the node's directory must no longer be used (rule 5)."""
        return self._node.read_only is not None

    def scratch_directory(self) -> Path:
        """Return a directory for a backup that is only sent to a client: the node's own, unless that was lost."""
        self._prepare()
        return Path(tempfile.gettempdir()) if self.files_lost else self._directory

    def _prepare(self) -> None:
        """Have the node bring its state table up to date (rule 1), or notice that its files are lost."""
        node = self._node

        def update() -> None:
            if node.read_only is None:
                node.store.check_files()
                node.store.write_changes()

        try:
            node.call_and_wait(update)
        except FilesLostError:
            node.call_and_wait(update)  # by the time this runs, the node is read-only

    @contextmanager
    def _source(self, temporary: Path) -> Iterator[str]:
        """Yield a URI from which the node's state can be read (rule 5)."""
        store = self._node.store
        if not self.files_lost:
            yield store.uri
            return
        copy = temporary.with_name(f"{temporary.name}.source")
        try:
            yield self._node.call_and_wait(partial(store.copy_to, copy))
        finally:
            remove(copy)

    def _look_up_for(self, temporary: Path, wanted: LookUp) -> LookUp:
        """Return a function that must be called regularly while a backup is written. It syncs the file and calls
        `wanted`, and raises an exception if the node stops or its disk fills up."""
        directory = temporary.parent
        on_own_disk = not self.files_lost and directory.stat().st_dev == self._directory.stat().st_dev
        synced = 0
        if on_own_disk:
            with self._reading(), closing(sqlite3.connect(self._node.store.uri, uri=True)) as db:
                _check_room(directory, used_bytes(db))

        def look_up() -> None:
            nonlocal synced
            self._check_open()
            wanted()
            written = temporary.stat().st_size
            if written - synced >= SYNC_BYTES:
                synced = written
                sync(temporary)
            if on_own_disk:
                _check_room(directory, 0)

        return look_up

    def _check_open(self) -> None:
        """Raise the error that stopped the node, if it has stopped."""
        if self._ended is not None:
            raise_copy(self._ended)

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Keep the node from closing its file during this block."""
        self._readers.append(get_ident())
        try:
            self._check_open()  # check after registering, because `end` sets `_ended` before it looks for readers
            yield
        finally:
            self._readers.remove(get_ident())

    def reads_here(self) -> bool:
        """Whether the calling thread is making a backup. This can only be true in a signal handler or finalizer that
        has interrupted the backup."""
        return get_ident() in self._readers

    def _end_if_damaged(self) -> None:
        """Check the node's own file. If it is damaged, stop the node and raise the error. Called after a backup has
        failed on corrupt data, which may be in either the node's own file or the new backup."""
        store = self._node.store
        try:
            with self._reading():
                snapshot.check_source(store.uri, store.name)
        except StorageError as error:
            self._check_open()
            self._node.call(partial(raise_copy, error))
            raise

    def end(self, reason: ReplidictError) -> None:
        """Abort all backups that are reading the node's file, and wait for them. Called before the file is closed."""
        self._ended = reason
        while self._readers:
            time.sleep(READERS_PAUSE)


def _check_room(directory: Path, needed: int) -> None:
    free = shutil.disk_usage(directory).free
    if free < needed + ROOM:
        raise OSError(
            errno.ENOSPC,
            f"{free >> 20} MiB are free, it takes {needed >> 20} MiB, and the node needs {ROOM >> 20} MiB to continue. "
            "Make room on the node's disk, or save the entries with `replidict export`, which needs none",
        )


# -- scheduled backups ------------------------------------------------------------------------------------------------
#
# Automatic snapshots, which are backups that a node makes in its own directory.
#
# Rules:
#
# 1. The node makes a snapshot if the newest one is at least half an hour old and something has been written since that
#    one was made. It checks this every minute or two. The age is taken from the file's modification time, so it stays
#    correct after a restart.
# 2. The newest `snapshot_retain` snapshots are kept. An old one is deleted only after a new one is complete.
# 3. A failure is logged, and the node tries again half an hour later. A failed snapshot never stops the node.


logger = Logger(__name__)

DIRECTORY = "snapshots"
EVERY = 1800.0  # how old the newest snapshot must be before another is made, in seconds
# How often the thread checks whether a snapshot is due, in seconds. Random jitter of up to 100% is added, so that the
# nodes of a cluster don't all make their snapshots at once.
POLL_INTERVAL = 60.0
UNFINISHED = "unfinished"

_NAME = re.compile(r"(\d{12,})-\d{8}T\d{6}Z\.db")


class Automatic(HelperThread):
    """The thread that makes a node's snapshots."""

    def __init__(self, backups: Backups, directory: Path, retain: int) -> None:
        """`directory` is the node's directory. If a process was killed while it was making a snapshot, this removes the
        unfinished file."""
        super().__init__(self._make_due, "snapshots")
        self._backups, self._directory, self._retain = backups, directory / DIRECTORY, retain
        self._not_before = -inf
        self._complained = False
        remove(self._directory / UNFINISHED)

    @override
    def start(self) -> None:
        """Start the thread, unless the node is configured to keep no snapshots."""
        if self._retain:
            super().start()

    def _make_due(self) -> None:
        while not self._stopping.wait(POLL_INTERVAL * (1 + random.random())):
            if clock() >= self._not_before and self._backups.has_data and not self._backups.files_lost and self._due():
                self._take()

    def _kept(self) -> list[tuple[int, Path]]:
        """Return the existing snapshots with their revisions, oldest first."""
        try:
            found = [(_NAME.fullmatch(path.name), path) for path in self._directory.iterdir()]
        except OSError:
            return []
        return sorted((int(match[1]), path) for match, path in found if match)

    def _due(self) -> bool:
        kept = self._kept()
        if not kept:
            return self._backups.revision > 0
        revision, newest = kept[-1]
        try:
            age = time.time() - newest.stat().st_mtime
        except OSError:
            return False
        return self._backups.revision != revision and not 0 <= age < EVERY

    def _take(self) -> None:
        unfinished = self._directory / UNFINISHED
        try:
            if not self._directory.exists():
                self._directory.mkdir(mode=0o700)
                sync_name(self._directory)
            made = self._backups.write(unfinished, self._directory)
            now = dt.datetime.now(dt.UTC)
            kept = unfinished.rename(self._directory / f"{made.revision:012d}-{now:%Y%m%dT%H%M%SZ}.db")
            sync(self._directory)
        except (OSError, ReplidictError) as error:
            remove(unfinished)
            self._not_before = clock() + EVERY
            if not self._stopping.is_set and not self._complained:
                self._complained = True
                logger.warning("%s", error if isinstance(error, ReplidictError) else not_made(self._directory, error))
            return
        self._complained = False
        logger.info("%s: kept a snapshot of revision %d", kept, made.revision)
        for _, path in self._kept()[: -self._retain]:
            remove(path)
