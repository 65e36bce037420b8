"""Tests as a user of replidict might write them. They import nothing from the other tests.

`test_cluster.py` appends the tests of docs/guides/testing.md, and runs them all in an empty directory, as a user would.
"""

import os
import threading
from collections.abc import Iterator

import pytest

from replidict import NotCommitted
from replidict.testing import Cluster


@pytest.fixture(autouse=True)
def nothing_left() -> Iterator[None]:
    """Check that no thread and no file descriptor is left behind."""
    threads = set(threading.enumerate())
    descriptors = os.listdir("/dev/fd")
    yield
    assert set(threading.enumerate()) <= threads
    assert len(os.listdir("/dev/fd")) <= len(descriptors)


def test_a_minority_takes_no_orders(replidict_cluster: Cluster) -> None:
    replidict_cluster.partition({0}, {1, 2})
    with pytest.raises(NotCommitted):
        replidict_cluster[0].set("order/1", "placed", timeout=0.1)
    assert replidict_cluster[1].add("order/2", "placed")
    assert "order/2" not in replidict_cluster[0]
    replidict_cluster.heal()
    assert set(replidict_cluster[0]) == {"order/2"}


def test_five_nodes_survive_the_loss_of_two() -> None:
    with Cluster(5) as cluster:
        cluster.kill(0)
        cluster.kill(1)
        assert cluster[4].add("order/1", "placed")
        cluster.kill(2)
        assert cluster.leader() is None
        cluster.restart(0)
        assert cluster[0]["order/1"] == "placed"
