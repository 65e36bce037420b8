"""`join=` on a directory with data, while the named node is down."""

from __future__ import annotations

import threading

from replidict import ReplicatedDict
from replidict.node.cluster import joining
from tests.support.clusters import free_addresses, wait_until


def is_checking():
    """Return whether the background thread that checks the node named in `join=` is running."""
    return any("join check" in thread.name for thread in threading.enumerate())


def test_a_node_of_another_cluster_is_noticed_when_it_comes_up(tmp_path, caplog, monkeypatch):
    """If a node that already has a cluster of its own is opened with `join=`, it warns as soon as the named node comes
    up and turns out to be in another cluster. It keeps running."""
    monkeypatch.setattr(joining, "BACKOFF", (0.01, 0.05))
    named, own = free_addresses(2)
    ReplicatedDict(tmp_path / "mine", address=own).close()
    with ReplicatedDict(tmp_path / "mine", address=own, join=named) as d:
        with ReplicatedDict(tmp_path / "named", address=named):
            wait_until(lambda: "holds a node of a different cluster" in caplog.text, "it warns")
        assert f"join={named} has no effect" in caplog.text
        d["still"] = "running"
    assert not is_checking()


def test_the_check_ends_when_the_named_node_is_of_the_same_cluster(tmp_path, caplog, monkeypatch):
    """If the node named in `join=` comes up later as a member of the same cluster, the background check ends without a
    warning."""
    monkeypatch.setattr(joining, "BACKOFF", (0.01, 0.05))
    named, own = free_addresses(2)
    ReplicatedDict(tmp_path / "mine", address=own).close()
    with ReplicatedDict(tmp_path / "mine", address=own, join=named):
        assert is_checking()
        with ReplicatedDict(tmp_path / "named", address=named, join=own):
            wait_until(lambda: not is_checking(), "the check ends")
    assert "has no effect" not in caplog.text
