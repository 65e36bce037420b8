"""What this machine itself needs for a durable, replicated write: its disk, SQLite, and its loopback interface."""

from __future__ import annotations

import os
import socket
import sqlite3
import threading
from pathlib import Path

from benchmarks.measure import run_threads

Figures = dict[str, float]


def _figures(found: dict[str, float]) -> Figures:
    return {name: found[name] for name in ("p50 ms", "p99 ms", "max ms", "per s")}


def fdatasync(directory: Path, seconds: float) -> Figures:
    """Overwrite 512 bytes and sync them. The file keeps its size, like a write-ahead log that is reused."""
    path = directory / "fdatasync"
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    # macOS has no fdatasync, and its fsync does not wait for the disk, so the figure is too low there.
    sync = getattr(os, "fdatasync", os.fsync)
    try:
        os.write(descriptor, bytes(1 << 20))
        os.fsync(descriptor)
        block = os.urandom(512)

        def once(_: str) -> None:
            os.pwrite(descriptor, block, 0)
            sync(descriptor)

        return _figures(run_threads(once, [["-"]], seconds))
    finally:
        os.close(descriptor)
        path.unlink()


def sqlite_commit(directory: Path, seconds: float, rows: int = 1) -> Figures:
    """Commit `rows` rows of 100 bytes at a time, in WAL mode with synchronous=FULL, like replidict."""
    path = directory / f"floor-{rows}.sqlite3"
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    try:
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=FULL")
        connection.execute("CREATE TABLE log (idx INTEGER PRIMARY KEY, data BLOB NOT NULL) STRICT")
        batch = [(os.urandom(100),)] * rows

        def once(_: str) -> None:
            connection.execute("BEGIN IMMEDIATE")
            connection.executemany("INSERT INTO log (data) VALUES (?)", batch)
            connection.execute("COMMIT")

        return _figures(run_threads(once, [["-"]], seconds))
    finally:
        connection.close()
        for each in directory.glob(path.name + "*"):
            each.unlink()


def loopback(seconds: float) -> Figures:
    """Send 100 bytes by TCP to another thread and back. Both threads sleep in `recv`."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        near = socket.create_connection(server.getsockname())
        far, _ = server.accept()
    for each in (near, far):
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def echo() -> None:
        while data := far.recv(4096):
            far.sendall(data)

    answering = threading.Thread(target=echo, name="echo")
    answering.start()
    message = bytes(100)

    def once(_: str) -> None:
        near.sendall(message)
        near.recv(4096)

    try:
        return _figures(run_threads(once, [["-"]], seconds))
    finally:
        near.shutdown(socket.SHUT_RDWR)
        answering.join()
        near.close()
        far.close()


def clock(seconds: float) -> Figures:
    """Time a call that does next to nothing: this is what the clock and the loop add to every figure."""
    return _figures(run_threads(str, [["-"] * 1000], seconds))
