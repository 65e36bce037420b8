"""`join=` on a directory with data, while the named node is down."""

from __future__ import annotations

import threading

from replidict import ReplicatedDict
from replidict.node.cluster import joining
from tests.support.clusters import free_addresses, wait_until


def is_checking():
    return any("join check" in thread.name for thread in threading.enumerate())


def test_a_node_of_another_cluster_is_noticed_when_it_comes_up(tmp_path, caplog, monkeypatch):
    """The node was first started without `join=`, so it has founded a cluster of its own."""
    monkeypatch.setattr(joining, "BACKOFF", (0.01, 0.05))
    named, mine = free_addresses(2)
    ReplicatedDict(tmp_path / "mine", address=mine).close()
    with ReplicatedDict(tmp_path / "mine", address=mine, join=named) as d:
        with ReplicatedDict(tmp_path / "named", address=named):
            wait_until(lambda: "holds a node of a different cluster" in caplog.text, "it warns")
        assert f"join={named} has no effect" in caplog.text
        d["still"] = "running"
    assert not is_checking()


def test_the_check_ends_when_the_named_node_is_of_the_same_cluster(tmp_path, caplog, monkeypatch):
    """Here the named node joins this one later."""
    monkeypatch.setattr(joining, "BACKOFF", (0.01, 0.05))
    named, mine = free_addresses(2)
    ReplicatedDict(tmp_path / "mine", address=mine).close()
    with ReplicatedDict(tmp_path / "mine", address=mine, join=named):
        assert is_checking()
        with ReplicatedDict(tmp_path / "named", address=named, join=mine):
            wait_until(lambda: not is_checking(), "the check ends")
    assert "has no effect" not in caplog.text
