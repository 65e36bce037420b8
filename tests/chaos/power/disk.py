"""What a disk holds after a power cut.

Rules:

1. The disk has every change that was synced. Syncing a file doesn't save its name, which belongs to the directory.
2. Of a directory's other changes, the disk has the first few. A rename within one directory is a single change.
3. Of a file's other writes, the disk has any sectors, in any version. A single sector is never half written.
"""

import random
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Inode:
    """A file or a directory, whatever its name."""

    number: int
    is_directory: bool


ROOT = Inode(1, is_directory=True)


@dataclass(frozen=True)
class Operation:
    """Something that was done to a file or a directory. `path` only serves to describe it."""

    inode: Inode
    path: str


@dataclass(frozen=True)
class Write(Operation):
    offset: int
    data: bytes


@dataclass(frozen=True)
class Resize(Operation):
    size: int


@dataclass(frozen=True)
class Link(Operation):
    """Adds a name to a directory. If this is a rename, it also removes `old_name`."""

    name: str
    target: Inode
    old_name: str | None = None


@dataclass(frozen=True)
class Unlink(Operation):
    name: str


class Sync(Operation):
    """Makes all earlier changes of the file or directory durable."""


def extend(content: bytearray, size: int) -> None:
    """Add zeros until `content` has at least this size."""
    content += bytes(max(size - len(content), 0))


def change_file(content: bytearray, operation: Operation) -> None:
    match operation:
        case Write(offset=offset, data=data):
            extend(content, offset)
            content[offset : offset + len(data)] = data
        case Resize(size=size):
            extend(content, size)
            del content[size:]


def change_directory(names: dict[str, Inode], operation: Operation) -> None:
    match operation:
        case Link(name=name, target=target, old_name=old_name):
            if old_name is not None:
                del names[old_name]
            names[name] = target
        case Unlink(name=name):
            del names[name]


class Contents:
    """The contents of all files and directories."""

    def __init__(self) -> None:
        self.files: dict[Inode, bytearray] = defaultdict(bytearray)
        self.directories: dict[Inode, dict[str, Inode]] = defaultdict(dict)

    def apply(self, operation: Operation) -> None:
        if operation.inode.is_directory:
            change_directory(self.directories[operation.inode], operation)
        else:
            change_file(self.files[operation.inode], operation)


@dataclass(frozen=True)
class Cut:
    """Decides which of the unsynced changes have reached the disk."""

    share: float
    """The probability that a written sector has. With 0, nothing at all has."""
    sector_bytes: int
    seed: int


class Disk:
    """Follows a series of operations, and can show at any point what a power cut would leave."""

    def __init__(self) -> None:
        self._synced = Contents()
        self._unsynced: dict[Inode, list[Operation]] = defaultdict(list)

    def apply(self, operation: Operation) -> None:
        if isinstance(operation, Sync):
            for earlier in self._unsynced.pop(operation.inode, []):
                self._synced.apply(earlier)
        else:
            self._unsynced[operation.inode].append(operation)

    def save(self, cut: Cut, path: Path, inode: Inode = ROOT) -> None:
        """Create `path`, with what this cut leaves of a directory or a file."""
        rng = random.Random(f"{cut.seed} {inode.number}")
        unsynced = self._unsynced[inode] if cut.share else []
        if rng.random() < 0.5:
            unsynced = unsynced[: rng.randint(0, len(unsynced))]
        if not inode.is_directory:
            path.write_bytes(_torn(self._synced.files[inode], unsynced, cut, rng))
            return
        names = self._synced.directories[inode].copy()
        for operation in unsynced:
            change_directory(names, operation)
        path.mkdir(mode=0o700)
        for name, child in names.items():
            self.save(cut, path / name, child)


def _torn(synced: bytearray, unsynced: list[Operation], cut: Cut, rng: random.Random) -> bytearray:
    """Return a file's content if, after each write, only some of its sectors went from the cache to the disk."""
    cached = synced.copy()
    stored = synced.copy()
    for operation in unsynced:
        change_file(cached, operation)
        if not isinstance(operation, Write):
            change_file(stored, operation)
            continue
        extend(stored, len(cached))
        first = operation.offset - operation.offset % cut.sector_bytes
        for start in range(first, operation.offset + len(operation.data), cut.sector_bytes):
            if rng.random() < cut.share:
                sector = slice(start, start + cut.sector_bytes)
                stored[sector] = cached[sector]
    return stored
