"""A few dozen power cuts, and the controls that show that they would notice a loss."""

from pathlib import Path
from typing import Any

import pytest

from tests.chaos.power import run
from tests.chaos.power.disk import ROOT, Cut, Disk, Inode, Link, Sync, Write
from tests.chaos.power.file_system import CannotMount
from tests.chaos.power.ledger import Acknowledged, Ledger, Tried, checksum
from tests.chaos.power.stories import STORIES

FILE = Inode(2, is_directory=False)


def run_or_skip(root: Path, **arguments: Any) -> dict[str, Any]:
    try:
        return run(root, seed=1, **arguments)
    except CannotMount as error:
        pytest.skip(str(error))


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("stories", "cuts"), [(["cluster"], 4), ([*STORIES], 42)], ids=["cluster", "all"])
def test_a_short_run(tmp_path: Path, stories: list[str], cuts: int) -> None:
    """After a simulated power cut in each scenario, the nodes start and have every acknowledged write (guarantee:
    Durable)."""
    found = run_or_skip(tmp_path, cuts=cuts, only=",".join(stories))
    assert found["violations"] == []
    assert found["cuts"].keys() == set(stories)


def test_unsynced_writes_are_lost(tmp_path: Path) -> None:
    """A node that doesn't sync its commits loses acknowledged writes in a power cut, and the checker reports that. This
    shows that the power cuts can reveal a loss."""
    found = run_or_skip(tmp_path, cuts=6, only="single", where="small writes, after an ack", durability="process")
    assert any("has lost acknowledged writes" in violation for violation in found["violations"])


def test_a_name_needs_a_sync_of_its_own(tmp_path: Path) -> None:
    """On the simulated disk, a synced file can vanish in a power cut until its directory is synced too."""
    disk = Disk()
    cut = Cut(share=0, sector_bytes=512, seed=0)
    for operation in (Link(ROOT, "/f", "f", FILE), Write(FILE, "/f", 0, b"data"), Sync(FILE, "/f")):
        disk.apply(operation)
    disk.save(cut, tmp_path / "before")
    disk.apply(Sync(ROOT, "/"))
    disk.save(cut, tmp_path / "after")
    assert not (tmp_path / "before" / "f").exists()
    assert (tmp_path / "after" / "f").read_bytes() == b"data"


def test_a_write_is_torn_between_sectors(tmp_path: Path) -> None:
    """Of an unsynced write to two sectors, the disk may have neither, either or both."""
    disk = Disk()
    for operation in (Write(FILE, "/f", 0, b"o" * 1024), Sync(FILE, "/f"), Write(FILE, "/f", 510, b"NNNN")):
        disk.apply(operation)
    found = set()
    for seed in range(50):
        disk.save(Cut(share=0.5, sector_bytes=512, seed=seed), tmp_path / "f", FILE)
        found.add((tmp_path / "f").read_bytes()[510:514])
    assert found == {b"oooo", b"NNoo", b"ooNN", b"NNNN"}


@pytest.mark.parametrize(
    ("content", "violation"), [({}, "has lost"), ({"k": b"old"}, "has lost"), ({"k": b"other"}, "nobody wrote")]
)
def test_the_ledger_notices_wrong_values(content: dict[str, bytes], violation: str) -> None:
    """The checker's ledger accepts only a key's last acknowledged value, or one that was in flight later."""
    ledger = Ledger()
    for value in (b"old", b"acknowledged"):
        ledger.apply(Tried("k", checksum(value)))
        ledger.apply(Acknowledged("k"))
    ledger.apply(Tried("k", checksum(b"in flight")))
    ledger.check("a node", {"k": b"acknowledged"})
    ledger.check("a node", {"k": b"in flight"})
    with pytest.raises(AssertionError, match=violation):
        ledger.check("a node", content)
