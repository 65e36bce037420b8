"""The files of an archive: their names, and the format of a segment of the log.

Rules:

1. A file never changes, and its name says what it covers. So a listing is enough to find, resume or prune.
2. Files are named by log index, and hold only committed entries. So the files of different members fit together.
   Segments may overlap, and there may be gaps. After a gap, only a snapshot can continue.
3. A snapshot is an ordinary backup file. A log that begins at index 1 needs none.
4. A segment is `MAGIC`, a CRC-32 of the rest, one byte that says whether the rest is compressed, and the entries as
   MessagePack.
"""

from __future__ import annotations

import calendar
import re
import time
import zlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from replidict.archive.places import ArchivePlace
from replidict.archive.stamps import stamp_of
from replidict.errors import StorageError
from replidict.protocol.peer_messages import Entry

MAGIC = b"replidict log 1\n"
_PLAIN, _COMPRESSED = b"p", b"z"

_TIME = "%Y%m%dT%H%M%SZ"
_NAME = re.compile(r"(?:.*/)?(\d{12,})-(\d{12,})-(\d{8}T\d{6}Z)(?:-\w+)?\.(log|db)")

_encode_into = msgspec.msgpack.Encoder().encode_into
_decode = msgspec.msgpack.Decoder(list[Entry]).decode


class SnapshotFile(NamedTuple):
    """A snapshot in an archive."""

    name: str
    index: int  # type: ignore[assignment]  # hides `tuple.index`
    """The last log entry that it includes."""
    revision: int
    time: int
    """The second in which it was complete, since the epoch."""


class SegmentFile(NamedTuple):
    """The log entries from `first` to `last` in an archive."""

    name: str
    first: int
    last: int
    time: int
    """The latest `Stamp.until` among its entries, or 0 if none has a stamp."""


class Files(NamedTuple):
    """The files of an archive, each kind in the order of the log."""

    snapshots: list[SnapshotFile]
    segments: list[SegmentFile]


def listing(names: Iterable[str]) -> Files:
    """Return the snapshots and segments among these files."""
    found = Files([], [])
    for name in names:
        if match := _NAME.fullmatch(name):
            first, second, seconds = int(match[1]), int(match[2]), parse_time(match[3])
            if match[4] == "db":
                found.snapshots.append(SnapshotFile(name, first, second, seconds))
            else:
                found.segments.append(SegmentFile(name, first, second, seconds))
    found.snapshots.sort(key=lambda file: file[1:])
    found.segments.sort(key=lambda file: file[1:])
    return found


def format_time(seconds: float) -> str:
    """Return a time as the names of files have it."""
    return time.strftime(_TIME, time.gmtime(seconds))


def parse_time(text: str) -> int:
    """The inverse of `format_time`. It is much faster than `strptime`, and a listing may have many names."""
    return calendar.timegm((int(text[:4]), *(int(text[at : at + 2]) for at in (4, 6, 9, 11, 13))))


def snapshot_name(index: int, revision: int, seconds: float) -> str:
    """Return the name for a snapshot that was complete at the time `seconds`."""
    return f"{index:012d}-{revision:012d}-{format_time(seconds)}.db"


def latest_time(entries: Iterable[Entry]) -> int:
    """Return the `time` of a segment with these entries."""
    return max((stamp.until for entry in entries if (stamp := stamp_of(entry.command))), default=0)


def encode_segment(entries: Sequence[Entry], *, compress: bool = False) -> tuple[str, bytes]:
    """Return the name and the content of a segment with these consecutive entries."""
    plain = bytearray()
    _encode_into(entries, plain)  # unlike `encode`, this doesn't crash if memory runs out
    kind, body = (_COMPRESSED, zlib.compress(plain, zlib.Z_BEST_SPEED)) if compress else (_PLAIN, plain)
    name = f"{entries[0].index:012d}-{entries[-1].index:012d}-{format_time(latest_time(entries))}.log"
    return name, b"".join((MAGIC, zlib.crc32(body, zlib.crc32(kind)).to_bytes(4), kind, body))


def read_segment(place: ArchivePlace, file: SegmentFile) -> list[Entry]:
    """Return the entries of a segment. Raises `StorageError` if it can't be read or is damaged."""
    where = f"{place}/{file.name}"
    try:
        content = memoryview(place.read(file.name))
    except OSError as error:
        raise StorageError(f"{where}: can't be read: {error}") from error
    checksum, rest = content[len(MAGIC) : len(MAGIC) + 4], content[len(MAGIC) + 4 :]
    if content[: len(MAGIC)] != MAGIC:
        raise StorageError(f"{where}: damaged, or written by a newer release: it doesn't begin as a segment does")
    if not rest or checksum != zlib.crc32(rest).to_bytes(4):
        raise StorageError(f"{where}: damaged: its checksum is wrong")
    entries = _decode(zlib.decompress(rest[1:]) if rest[:1] == _COMPRESSED else rest[1:])
    if (entries[0].index, len(entries)) != (file.first, file.last - file.first + 1):
        raise StorageError(f"{where}: damaged: it has the log entries {entries[0].index} to {entries[-1].index}")
    return entries
