"""The release of this package, as nodes report it to each other."""

from __future__ import annotations

from typing import NamedTuple

__version__ = "0.4.0"

LEVEL = 4
"""The highest feature level that this release supports."""

EARLIER_LEVELS = {"0.1.0": 1, "0.2.0": 2, "0.3.0": 3}
"""The highest feature level of each earlier release."""


class Release(NamedTuple):
    """A release: the highest feature level that it supports, and its version."""

    level: int
    version: str


THIS = Release(LEVEL, __version__)
OLDEST = Release(2, "0.2.0")
"""The oldest release whose nodes can form a cluster with nodes of this release."""
