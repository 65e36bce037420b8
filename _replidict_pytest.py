"""The pytest fixtures, registered by the entry point `pytest11`.

This module is outside the package because pytest loads it in every run, and importing any part of `replidict` loads
most of the package.

PYTEST_DONT_REWRITE: without this marker, pytest warns if the module was imported before pytest started.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:  # pytest reads every attribute of a plugin, and so would run a lazy import
    from replidict.api.replicated_dict import ReplicatedDict
    from replidict.testing.cluster import Cluster


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Keep pytest from rewriting the assertions of the whole package, which triples the time of its first import.

    pytest does that for every distribution that has a plugin, and has no public way to opt out. This hook runs
    before a `conftest.py` can import the package.
    """
    marked_for_rewrite: object = getattr(getattr(pluginmanager, "rewrite_hook", None), "_must_rewrite", None)
    if isinstance(marked_for_rewrite, set):
        marked_for_rewrite.discard("replidict")


@pytest.fixture
def replidict_dict(tmp_path: Path) -> Iterator[ReplicatedDict[Any, Any]]:
    """An empty `ReplicatedDict` on one node, without a network, closed after the test."""
    from replidict.api.replicated_dict import ReplicatedDict
    from replidict.testing.cluster import QUICK

    with ReplicatedDict[Any, Any](tmp_path / "replidict_dict", options=QUICK) as d:
        yield d


@pytest.fixture
def replidict_cluster() -> Iterator[Cluster]:
    """A `replidict.testing.Cluster` of three nodes that have a leader, closed after the test."""
    from replidict.testing.cluster import Cluster

    with Cluster(3) as cluster:
        yield cluster
