"""Unpacks what earlier releases have written into `data/`."""

import json
import tarfile
from pathlib import Path
from typing import Any

DATA = Path(__file__).parent / "data"


def expected(release: str, name: str) -> list[list[Any]]:
    """Return what a release has found in its own file, as `content_of` does."""
    return json.loads((DATA / release / "expected.json").read_text())[name]


def unpacked(release: str, name: str, into: Path) -> Path:
    """Unpack something that a release wrote."""
    with tarfile.open(DATA / release / f"{name}.tar.gz") as tar:
        tar.extractall(into)
    return into / name


def content_of(d: Any) -> list[list[Any]]:
    """Return each key and value as its repr, with its revision."""
    return [[repr(key), repr(value), d.versioned(key).revision] for key, value in d.items()]
