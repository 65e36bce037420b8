"""What this machine's disk needs for a durable write, with no system on top of it."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Any

from benchmarks.support.measure import run_paced
from replidict.runtime.operating_system import sync_descriptor, write_at


def sync(directory: Path, seconds: float) -> dict[str, Any]:
    """Overwrite 512 bytes and sync them. The file keeps its size, like a write-ahead log that is reused."""
    # macOS has no fdatasync, and its fsync does not wait for the disk. There, sync as replidict does.
    sync_data = getattr(os, "fdatasync", sync_descriptor)
    block = os.urandom(512)
    with TemporaryFile(dir=directory, buffering=0) as file:
        descriptor = file.fileno()
        file.write(bytes(1 << 20))
        sync_descriptor(descriptor)

        def once() -> None:
            write_at(descriptor, block, 0)
            sync_data(descriptor)

        return run_paced(once, None, seconds)


def sqlite_commit(directory: Path, seconds: float) -> dict[str, Any]:
    """Commit one row of 100 bytes at a time, in WAL mode with synchronous=FULL, like replidict."""
    row = (os.urandom(100),)
    with (
        TemporaryDirectory(dir=directory) as root,
        closing(sqlite3.connect(Path(root, "log.sqlite3"), isolation_level=None)) as connection,
    ):
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=FULL")
        connection.execute("CREATE TABLE log (idx INTEGER PRIMARY KEY, data BLOB NOT NULL) STRICT")

        def once() -> None:
            connection.execute("BEGIN IMMEDIATE")
            connection.execute("INSERT INTO log (data) VALUES (?)", row)
            connection.execute("COMMIT")

        return run_paced(once, None, seconds)
