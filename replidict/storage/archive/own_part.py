"""`OwnPart`: the folder of an archive (the *part*) to which a cluster uploads.

Rules:

1. A cluster uploads to an archive that is empty, has a part of it, or belongs to a cluster that it was restored from.
2. A cluster that was put back to old copies of its directories uses the same indexes again. So each name has a tag for
   the term of the file's last entry (see `fsm.term_ids`). If the cluster's log differs there, it begins a new part.
3. A share that is not mounted looks like an empty archive. So a node never creates a folder again in which it has seen
   data, not even after a restart.
4. A restore takes a newer part for the successor of this one, unless this one was written after that had begun (see
   `parts`). So a cluster that has nothing to upload then shows with a snapshot that it is still running. A member
   without a majority uploads no snapshot then, because it may be all that is left of a lost cluster.
"""

import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from replidict.errors import ClosedError, StorageError
from replidict.runtime.logging_thread import Logger
from replidict.runtime.threads import clock
from replidict.storage.archive.coverage import names_at
from replidict.storage.archive.files import Files, local_time
from replidict.storage.archive.origin import UploadOrigin
from replidict.storage.archive.parts import ID_LENGTH, Part, PartContent, part_named, parts_of, rivals
from replidict.storage.archive.places import ArchivePlace

logger = Logger(__name__)

REQUEST_TIMEOUT = 30.0  # after how many seconds a request counts as hanging, besides the time for its bytes
SLOWEST_RATE = 256 * 1024  # in bytes per second

UNKNOWN_TERM = "x"


class _RequestTime(NamedTuple):
    """When a request to the archive began, and how long it may take."""

    began: float
    allowed_seconds: float


class OwnPart:
    """Finds this cluster's part, keeps its last listing, and times the requests to the archive."""

    def __init__(self, archive: ArchivePlace, origin: UploadOrigin, now: Callable[[], float]) -> None:
        self._archive = archive
        self._origin = origin
        self._now = now
        self._begun_part: Part | None = None  # the last part that this uploader has begun
        self._newer_parts: list[Part] = []  # other clusters' parts that are not older than this one's
        self._present_request: _RequestTime | None = None
        self.place: ArchivePlace | None = None  # None while the archive must be listed before the next upload
        self.sizes: dict[str, int] = {}  # of the files at the last listing, and of those uploaded since
        self.files = Files([], [])  # the snapshots and segments among those, except the damaged ones
        self.written_names: set[str] = set()  # the files that this uploader has written
        self.seems_replaced = False  # whether a restore would take a newer part for this cluster's successor
        self.is_stopped = False
        self.last_failure = ""  # why the last failed request has failed

    def is_overdue(self, times: int = 1) -> bool:
        """Whether the running request to the archive has taken `times` its allowed time. Any thread may call this."""
        request = self._present_request
        return request is not None and clock() >= request.began + times * request.allowed_seconds

    def raise_if_stopped(self) -> None:
        """Raise `ClosedError` if no further request may be made."""
        if self.is_stopped:
            raise ClosedError("this node has stopped")

    @contextmanager
    def request(self, size: int = 0) -> Iterator[None]:
        """Time a request of `size` bytes for `is_overdue`. If it fails, the archive will be listed again."""
        self.raise_if_stopped()
        self._present_request = _RequestTime(began=clock(), allowed_seconds=REQUEST_TIMEOUT + size / SLOWEST_RATE)
        try:
            yield
        except BaseException as error:
            self.last_failure = str(error)
            self.place = None
            raise
        finally:
            self._present_request = None

    def find(self) -> tuple[ArchivePlace, bool]:
        """List the archive, and update `sizes`. Return this cluster's part, and whether the archive is empty."""
        with self.request():
            parts = self._list_parts()
        own_part = self._choose_part(parts)
        self._report_newer_parts(parts, own_part)
        part = self._archive.sub(own_part.name)
        part.may_create = own_part not in parts
        if not parts:
            with self.request():
                self._refuse_if_unmounted(part)
        self.sizes = parts[own_part].sizes if own_part in parts else {}
        self.written_names.intersection_update(self.sizes)
        return part, not parts

    def _list_parts(self) -> dict[Part, PartContent]:
        parts = parts_of(self._archive)
        if parts:
            self.note_seen()
        return parts

    def note_seen(self) -> None:
        """Have the node remember that the archive's folder has had data."""
        folder = self._archive.real_folder()
        if folder is not None and folder != self._origin.seen_folder:
            self._origin.note_seen(folder)

    def _refuse_if_unmounted(self, part: ArchivePlace) -> None:
        """Raise `StorageError` if the archive has had data, but now lacks the folders of all clusters."""
        folder = self._archive.real_folder()
        has_had_data = folder is not None and folder == self._origin.seen_folder
        if has_had_data and not any(map(part_named, self._archive.folders())):
            raise StorageError(
                "it has had data, but is now empty or missing. Mount its share or disk. If you have deleted the "
                f"archive and want to begin again, create the folder {part}"
            )

    def _choose_part(self, parts: dict[Part, PartContent]) -> Part:
        """Return this cluster's latest part if its log continues that, or else a new one. Raises `StorageError` if the
        archive is another cluster's."""
        if own_parts := self._own_parts(parts):
            if self._continues(parts[own_parts[-1]].files):
                return own_parts[-1]
        elif parts and not any(self._descends_from(part, content) for part, content in parts.items()):
            raise StorageError(
                f"it has the data of another cluster, and is left as it is. {self._origin.restore_advice}"
            )
        highest_number = max((part.number for part in parts), default=0)
        new_part = Part(highest_number + 1, *self._own_ids())
        if parts and new_part != self._begun_part:  # warn only once
            latest_part = max(parts)
            self._warn_of_hidden_writes(latest_part, parts[latest_part])
        self._begun_part = new_part
        return new_part

    def _own_ids(self) -> tuple[str, str]:
        facts = self._origin.facts()
        return facts.identity[:ID_LENGTH], facts.cluster_id[:ID_LENGTH]

    def _own_parts(self, parts: dict[Part, PartContent]) -> list[Part]:
        return [part for part in parts if (part.identity, part.cluster_id) == self._own_ids()]

    def listed_end(self) -> int:
        """List the archive, and return the last log entry in this cluster's parts, or 0."""
        with self.request():
            parts = self._list_parts()
        return max((parts[part].files.end for part in self._own_parts(parts)), default=0)

    def _report_newer_parts(self, parts: dict[Part, PartContent], own_part: Part) -> None:
        """Log an error if other clusters have begun parts that readers get instead of this cluster's."""
        newer_parts = [part for part in parts if part != own_part and part.number >= own_part.number]
        if newer_parts and newer_parts != self._newer_parts:
            logger.error(
                "%s: another cluster has begun uploading to the folder %s, so a restore may get its data, and not "
                "this cluster's in %s. If that is a test or an undone recovery, stop it and move its folder away",
                self._archive, newer_parts[-1].name, own_part.name,
            )  # fmt: skip
        self._newer_parts = newer_parts
        # A snapshot only helps once this node's clock is past the beginning of the newest part.
        newest_part = max(parts, default=own_part)
        is_late_enough = newest_part.number > own_part.number and self._now() >= parts[newest_part].overlaps_from
        self.seems_replaced = is_late_enough and own_part not in rivals(parts)

    def _warn_of_hidden_writes(self, part: Part, content: PartContent) -> None:
        """Warn if `part`, the archive's latest folder so far, has writes that this cluster lacks."""
        if content.files.end > self._origin.recovered_up_to() or not self._continues(content.files):
            logger.warning(
                "the archive %s has writes up to %s that this cluster lacks, because it was restored, recovered or put "
                "back from an older state. It now uploads to a new folder. To get those writes back, revert or restore "
                "from %s", self._archive, local_time(content.files.written), self._archive.sub(part.name),
            )  # fmt: skip

    def _descends_from(self, part: Part, content: PartContent) -> bool:
        """Whether this cluster was restored from the cluster that has uploaded `part`. Each restore raises the revision
        above those of all earlier clusters."""
        first_revision = min((file.revision for file in content.files.snapshots), default=0)
        facts = self._origin.facts()
        return facts.identity.startswith(part.identity) and facts.revision >= first_revision

    def _continues(self, files: Files) -> bool:
        """Whether this node has applied the last entry of these files, with the same term as far as that is known."""
        end = files.end
        if end > self._origin.facts().applied:
            self._origin.catch_up()
        tags = {self.tag(end), *map(_tag_of, names_at(files, end))} - {UNKNOWN_TERM}
        return end <= self._origin.facts().applied and len(tags) <= 1

    def tag(self, index: int) -> str:
        """Return the end of a file's name, which identifies the term of its last entry."""
        term_id = self._origin.term_id(index)
        return UNKNOWN_TERM if term_id is None else f"{zlib.crc32(term_id.encode()):08x}"


def _tag_of(name: str) -> str:
    return name.rpartition("-")[2].partition(".")[0]
