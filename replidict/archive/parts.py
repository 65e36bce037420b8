"""The parts of an archive that members upload to: one folder for each cluster.

Rules:

1. A part is named by its number, the cluster's random identity, and its id. `restore` and `recover` keep the identity,
   and renew the id. A cluster that is founded again at the same addresses may have the same id, but not the identity.
2. The archive belongs to the identity of its first part. Parts with another one can only come from two clusters that
   began to upload at the same moment, and are ignored.
3. A folder counts only once it has a complete file.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from replidict.archive.files import Files, listing
from replidict.archive.places import ArchivePlace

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

    names: list[str]
    files: Files


def parts_of(archive: ArchivePlace) -> dict[Part, PartContent]:
    """Return the parts of an archive, oldest first. Raises `OSError`."""
    matches = filter(None, map(_NAME.fullmatch, archive.folders()))
    found: dict[Part, PartContent] = {}
    for part in sorted(Part(int(match[1]), match[2], match[3]) for match in matches):
        if part.identity == next(iter(found), part).identity:
            names = archive.sub(part.name).names()
            if any(files := listing(names)):
                found[part] = PartContent(names, files)
    return found


def restore_advice(archive: ArchivePlace) -> str:
    """Return what to do about an archive that has the data of another cluster."""
    return (
        f"To get that data back, run `replidict restore {archive} DIRECTORY` with an empty directory, start that "
        "node, and let the others join it. To begin with an empty dict, give another archive"
    )
