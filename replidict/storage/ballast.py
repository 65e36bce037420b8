"""The ballast file, which holds a node's reserve of disk space so that other programs can't take it.

A program that writes at the very moment of a release can still take the space. The node then stops with a
`StorageError`, and has lost nothing that it acknowledged.

Rules:

1. The file has no content. Its space counts as free for the node (see `disk_space.reserve_of`).
2. It is only as large as the node may need. Deleting never changes more pages than the database has, so a small dict
   has a small ballast. The space is allocated, not written, where the system can do that.
3. On a full disk, the node releases the ballast just before a write, and takes back what is left right afterwards. A
   program that keeps writing would otherwise use up the space.
4. Errors are ignored: without a ballast, a node still works for as long as the disk has room.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

from replidict.runtime.operating_system import BINARY, allocate

NAME = "ballast"

STEP = 1024 * 1024
"""The smallest ballast, and the unit in which it grows, in bytes."""

BLOCK = 4096


def size(directory: Path) -> int:
    """Return how many bytes the ballast in this directory holds. A copy of the file may be sparse, and hold none."""
    try:
        found = (directory / NAME).stat()
    except OSError:
        return 0
    return min(found.st_size, 512 * getattr(found, "st_blocks", found.st_size))


def hold(directory: Path, wanted: int) -> int:
    """Make the ballast hold about `wanted` bytes, or as many as the disk has. Returns how many it holds."""
    wanted += -wanted % STEP
    held = size(directory)
    if wanted <= held <= 2 * wanted:
        return held
    with suppress(OSError):
        descriptor = os.open(directory / NAME, os.O_RDWR | os.O_CREAT | BINARY, 0o600)
        try:
            os.ftruncate(descriptor, min(held, wanted))
            # Other programs take whatever is left. But the file system may need a few blocks for its own records.
            available = held + shutil.disk_usage(directory).free
            for left in range(0, 5 * BLOCK, BLOCK):
                with suppress(OSError):
                    if (possible := min(wanted, available - left)) > held:
                        allocate(descriptor, possible)
                    break
        finally:
            os.close(descriptor)
    return size(directory)


def release(directory: Path) -> None:
    """Give the ballast's space back to the disk."""
    with suppress(OSError):
        os.truncate(directory / NAME, 0)
