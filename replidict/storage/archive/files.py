"""The files of an archive: their names, and the format of a segment of the log.

Rules:

1. A file never changes, and its name says what it covers. So a listing is enough to find, resume or prune.
2. Files are named by log index, and hold only committed entries. So the files of different members fit together.
   Segments may overlap, and there may be gaps. After a gap, only a snapshot can continue.
3. A snapshot is an ordinary backup file. A log that begins at index 1 needs none.
4. A segment is `MAGIC`, a CRC-32 of the rest, one byte that says whether the rest is compressed, and the entries as
   MessagePack. An uploaded segment is compressed, and ends with the id and the identity of its cluster. Release 0.5.0
   doesn't write those, and its zlib ignores them.
"""

import calendar
import datetime as dt
import re
import time
import zlib
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import msgspec

from replidict.errors import StorageError
from replidict.messages.peer_messages import Entry
from replidict.runtime.crc import crc32
from replidict.storage.archive.places import ArchivePlace
from replidict.storage.archive.stamps import stamp_of

MAGIC = b"replidict log 1\n"
_PLAIN = b"p"
_COMPRESSED = b"z"

_TIME = "%Y%m%dT%H%M%SZ"
_NAME = re.compile(r"(?:.*/)?(\d{12,})-(\d{12,})-(\d{8}T\d{6}Z)(?:-\w+)?\.(log|db)")

_encode_into = msgspec.msgpack.Encoder().encode_into
_decode = msgspec.msgpack.Decoder(list[Entry]).decode


class Owner(NamedTuple):
    """The cluster that a file belongs to. A field is empty if it is unknown, and may be only the beginning of an id."""

    identity: str = ""
    """A random id from when the cluster was created, which `restore` and `recover` keep."""
    cluster_id: str = ""
    """The id that `status` shows. Clusters that were created at the same addresses have the same one."""

    def may_be(self, other: Owner) -> bool:
        """Whether both may be the same cluster: their ids agree as far as they are known."""
        return all(one.startswith(two) or two.startswith(one) for one, two in zip(self, other, strict=True))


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

    @property
    def written(self) -> int:
        """The latest time among these files, or 0."""
        return max([0, *(file.time for file in self.snapshots), *(file.time for file in self.segments)])

    @property
    def end(self) -> int:
        """The index of the last log entry that these files include, or 0."""
        return max([0, *(file.index for file in self.snapshots), *(file.last for file in self.segments)])


def listing(names: Iterable[str]) -> Files:
    """Return the snapshots and segments among these files."""
    files = Files([], [])
    for name in names:
        if match := _NAME.fullmatch(name):
            first = int(match[1])
            last_or_revision = int(match[2])
            seconds = parse_time(match[3])
            if match[4] == "db":  # the extension
                files.snapshots.append(SnapshotFile(name, first, last_or_revision, seconds))
            else:
                files.segments.append(SegmentFile(name, first, last_or_revision, seconds))
    files.snapshots.sort(key=lambda file: file[1:])  # by all fields but the name, so by log index first
    files.segments.sort(key=lambda file: file[1:])
    return files


def local_time(seconds: float) -> str:
    """Format a Unix time for messages, as a local time with its offset from UTC."""
    return dt.datetime.fromtimestamp(seconds, dt.UTC).astimezone().isoformat(" ", "seconds")


def format_time(seconds: float) -> str:
    """Format a Unix time for a file name."""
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


def encode_segment(entries: Sequence[Entry], uploader: Owner | None = None) -> tuple[str, bytes]:
    """Return the name and the content of a segment with these consecutive entries. With an `uploader`, the entries are
    compressed and followed by that cluster's ids. A node's local history passes None."""
    plain = bytearray()
    _encode_into(entries, plain)  # unlike `encode`, this doesn't crash if memory runs out
    kind = _PLAIN
    body = memoryview(plain)
    if uploader is not None:
        kind = _COMPRESSED
        body = memoryview(zlib.compress(plain, zlib.Z_BEST_SPEED) + " ".join(uploader).encode())
    name = f"{entries[0].index:012d}-{entries[-1].index:012d}-{format_time(latest_time(entries))}.log"
    return name, b"".join((MAGIC, crc32(body, crc32(kind)).to_bytes(4), kind, body))


def is_intact(content: bytes | memoryview) -> bool:
    """Whether these bytes are a segment with the right checksum."""
    rest = memoryview(content)[len(MAGIC) + 4 :]
    return bool(rest) and content[: len(MAGIC) + 4] == MAGIC + crc32(rest).to_bytes(4)


def read_segment(
    place: ArchivePlace, file: SegmentFile, check_owner: Callable[[Owner, str], None] | None = None
) -> list[Entry]:
    """Return the entries of a segment. Raises `StorageError` if it can't be read or is damaged. `check_owner` is called
    with the segment's owner and path."""
    where = f"{place}/{file.name}"
    try:
        content = memoryview(place.read(file.name))
    except OSError as error:
        raise StorageError(f"{where}: can't be read: {error}") from error
    if content[: len(MAGIC)] != MAGIC:
        raise StorageError(f"{where}: damaged, or written by a newer release: it lacks the header of a log segment")
    if not is_intact(content):
        raise StorageError(f"{where}: damaged: its checksum is wrong")
    after_checksum = content[len(MAGIC) + 4 :]  # a checksum of 4 bytes follows `MAGIC`
    is_compressed = after_checksum[:1] == _COMPRESSED
    body = after_checksum[1:]
    stream = zlib.decompressobj()
    entries = _decode(stream.decompress(body) if is_compressed else body)
    if check_owner is not None:
        owner_ids = stream.unused_data.decode().split(" ")[:2]  # they follow the compressed entries
        check_owner(Owner(*owner_ids), where)
    if (entries[0].index, len(entries)) != (file.first, file.last - file.first + 1):
        raise StorageError(
            f"{where}: damaged: it has the log entries {entries[0].index} to {entries[-1].index}, unlike its name"
        )
    return entries
