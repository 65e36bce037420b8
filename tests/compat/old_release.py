"""Extracts earlier releases from the project's Git history, to test them together with the current one."""

import io
import os
import subprocess
import tarfile
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from replidict.version import LEVEL, Release

COMMITS = {
    "0.1.0": "af5eedd3621db58706333cb5df7ae56c7ad8b3b5",
    "0.2.0": "1ddcfdf92f0bd83a9ff632ce5cf565be465edc06",
    "0.3.0": "02fc9c0849fc68b259d6f9eef61139e0f55ffd67",
    "0.4.0": "28706f42c97446c8ba3baaecac1937fe4eed8ffb",
    "0.5.0": "70c87fb341f7ff9ce6305d67f11daa365a5c46b6",
    "0.6.0": "a6ddc6bfc60dd98aa01183d33c1339d81095d2c5",
    "0.7.0": "45445fc666e2ced271f4ca2478e7c25ba9435742",
    "0.8.0": "a622ee455aecb02e72a2762b58f605cb85b332d4",
    "0.9.0": "6989405b05ac00dbd7446bdf2b4de3a62fb5aa06",
    "1.0.0": "7d4c6396ea073f4315e9c075a5876350f98d336a",
    "1.1.0": "d1d6984d557326e583ea9f02eeb2a2607cfb2f9c",
    "1.2.0": "508817c917350e9aa667efb34b0d8bcdf7343cf4",
    "1.2.1": "8c0caa89098f4c7ed014091d8cd37dbd97d5d7e8",
    "1.3.0": "7c8aa6e7c979f776108cb61bf60685533b3a9660",
    "1.3.1": "c4a6bb821f0567ff902c1ef9c26dd7906c111017",
    "1.3.2": "d6776a35049db7f190c6f1678f6ad2d44fb92ed1",
    "1.3.3": "09925b4a51ccdea8d63e6db51d9d2695b6f2d72e",
    "2.0.0": "a59c3ab6d1aca9e6aa5e47da0b0e5e54e9ef1862",
    "3.0.0": "319cf0d998345404923fb1cf75d5d764df717712",
    "3.1.0": "63a548691f65014bd269a4ebccc056165964cbf7",
}
EARLIER_LEVELS = (
    dict.fromkeys(COMMITS, 7) | {f"0.{level}.0": level for level in range(1, 7)} | {"2.0.0": 8, "3.0.0": 9, "3.1.0": 10}
)
"""The highest feature level of each earlier release."""
PEERS = [release for release, level in EARLIER_LEVELS.items() if not Release(level, release).is_too_old]
"""The releases that form a cluster with this one."""
PREVIOUS = PEERS[-1]
LOWER = [release for release in PEERS if EARLIER_LEVELS[release] < LEVEL][-1]
"""The latest release with a lower feature level than this one."""
ROOT = Path(__file__).parents[2]
PARTS = ["replidict", "tests", "docs", "README.md"]
FOLDER = ROOT / ".venv" / "releases"
"""Where the releases are kept, so that all workers and all runs share their compiled modules."""


def sources(release: str) -> Path:
    """Return a directory with the sources, tests and documentation of a release. If the release is not in the Git
    history, skip the test, or fail it in CI."""
    tree = FOLDER / COMMITS[release]
    if not tree.exists():
        archived = _archive(release)
        FOLDER.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=FOLDER) as scratch, tarfile.open(fileobj=io.BytesIO(archived)) as tar:
            unpacked = Path(scratch, "tree")
            tar.extractall(unpacked)
            with suppress(OSError):  # another worker was faster
                unpacked.rename(tree)
    return tree


def _archive(release: str) -> bytes:
    try:
        archived = subprocess.run(
            ["git", "archive", COMMITS[release], *PARTS], cwd=ROOT, capture_output=True, check=True
        )
    except (OSError, subprocess.CalledProcessError) as error:
        why = getattr(error, "stderr", b"").decode(errors="replace").strip() or str(error)
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up(f"release {release} is not in the Git history: use a full clone, or `git fetch --unshallow` ({why})")
    return archived.stdout
