"""Finds the file descriptors that a test has left open."""

from __future__ import annotations

import os
import sys


def open_descriptors() -> set[tuple[str, str]]:
    found = set()
    if sys.platform == "win32":
        return found
    for descriptor in os.listdir("/proc/self/fd"):
        try:
            found.add((descriptor, os.readlink(f"/proc/self/fd/{descriptor}")))
        except OSError:
            pass  # the descriptor with which the directory was listed
    return found


def opened_since(before: set[tuple[str, str]]) -> set[tuple[str, str]]:
    """Return the new descriptors, except those of database files that were open before and still are. A node that
    several tests use may read its file, or make a snapshot, at any time. SQLite then keeps the descriptor, because
    closing it would release the node's file locks."""
    files = {path + end for _, path in before if path.endswith(".db") for end in ("", "-wal")}
    # Since Python 3.14, `multiprocessing` starts two processes that keep running, with a pipe to each.
    tracker, server = (sys.modules.get(f"multiprocessing.{name}") for name in ("resource_tracker", "forkserver"))
    kept = {
        str(getattr(getattr(tracker, "_resource_tracker", None), "_fd", None)),
        str(getattr(getattr(server, "_forkserver", None), "_forkserver_alive_fd", None)),
    }
    found = open_descriptors() - before
    return {(descriptor, path) for descriptor, path in found if path not in files and descriptor not in kept}
