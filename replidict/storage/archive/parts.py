"""An archive that members upload to has one folder, called a *part*, for each cluster. A cluster that is restored or
recovered begins a new part.

Rules:

1. A part is named by its number, the cluster's random identity, and its id. `restore` and `recover` keep the identity,
   and renew the id. A cluster that is created again at the same addresses may have the same id, but not the identity.
2. Readers get the latest part. They are warned of its *rivals*: parts that were still written when it had begun. The
   latest part may then be that of a test cluster, but it is more often that of a successor, and both look the same.
   So a restore is refused until a person chooses. If two parts have the highest number, any read is refused.
3. A folder counts only once it has a complete file.
"""

import os
import re
import shlex
from pathlib import Path
from typing import NamedTuple

from replidict.options import NO_NETWORK
from replidict.storage.archive.files import Files, Owner, listing, local_time
from replidict.storage.archive.places import ArchivePlace
from replidict.storage.archive.urls import for_shell
from replidict.storage.restore import node_files_in

ID_LENGTH = 16

_NAME = re.compile(r"(\d{4,})-(\w+)-(\w+)")


class Part(NamedTuple):
    """One cluster's part of an archive."""

    number: int
    identity: str
    cluster_id: str

    @property
    def name(self) -> str:
        """The name of its folder."""
        return f"{self.number:04d}-{self.identity}-{self.cluster_id}"


class PartContent(NamedTuple):
    """What a part contains."""

    sizes: dict[str, int]
    files: Files

    @property
    def overlaps_from(self) -> int:
        """The time from which a file in another part is clearly later than this part's first snapshot."""
        began = self.files.snapshots[0].time if self.files.snapshots else 0
        return began + 2  # the time of a segment is rounded up


def part_named(folder: str) -> Part | None:
    """Return the part that a folder's name, path or URL stands for, or None."""
    match = _NAME.fullmatch(os.path.basename(folder))
    return None if match is None else Part(int(match[1]), match[2], match[3])


def owner_named(folder: str) -> Owner:
    """Return the cluster that a part's folder is named after. A copy named `2026-12-28` may belong to any."""
    part = part_named(folder)
    if part is None or not len(part.identity) == len(part.cluster_id) == ID_LENGTH:
        return Owner()
    return Owner(part.identity, part.cluster_id)


def parts_of(archive: ArchivePlace) -> dict[Part, PartContent]:
    """Return the parts of an archive, oldest first. Raises `OSError`."""
    contents: dict[Part, PartContent] = {}
    for part in sorted(filter(None, map(part_named, archive.folders()))):
        sizes = archive.sub(part.name).sizes()
        if any(files := listing(sizes)):
            contents[part] = PartContent(sizes, files)
    return contents


def rivals(parts: dict[Part, PartContent]) -> list[Part]:
    """Return the earlier parts that have the last part's number, or were still written after the last had begun."""
    *earlier, last = parts
    clearly_later = parts[last].overlaps_from
    return [part for part in earlier if part.number == last.number or parts[part].files.written >= clearly_later]


def describe_parts(archive: ArchivePlace, parts: dict[Part, PartContent], chosen: list[Part]) -> str:
    """Return the folders of the chosen parts, and when each was last written."""
    times = {part: local_time(parts[part].files.written) for part in chosen}
    return ", ".join(f"{archive.sub(part.name)} (last written at {time})" for part, time in times.items())


def restore_command(location: str, directory: Path, address: str) -> str:
    """Return the command that restores an archive in place of the node with this directory and address. If the
    directory is in use, the command creates another one beside it."""
    target = Path(os.path.abspath(directory))
    while node_files_in(target):
        target = Path(f"{target}-restored")
    words = [str(target), *([] if address == NO_NETWORK else ["--address", address])]
    return f"replidict restore {for_shell(location)} {shlex.join(words)}"


def restore_advice(location: str, directory: Path, address: str) -> str:
    """Return what to do about an archive that has the data of another cluster."""
    return (
        f"To get that data back, run `{restore_command(location, directory, address)}` on one machine, start its node "
        "with that directory, and let the others join it. To begin with an empty dict, give another archive"
    )
