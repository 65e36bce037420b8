"""Damages members, and waits for their repair."""

import os
from pathlib import Path

from replidict.storage.directory import FILE_NAME
from tests.support.clusters import Dict, wait_until


def damage_database(directory: Path) -> None:
    """Durably overwrite the header of a stopped node's database."""
    with (directory / FILE_NAME).open("r+b", buffering=0) as file:
        file.write(b"damaged")
        os.fsync(file.fileno())


def wait_for_voters(d: Dict, count: int = 3) -> None:
    wait_until(lambda: [member.voter for member in d.members()] == [True] * count, "all members vote")
