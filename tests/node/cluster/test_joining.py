"""`join=` on a directory with data, while the named node is down or is one of its members."""

import threading

import pytest

from replidict import ReplicatedDict
from replidict.node.cluster import joining
from tests.support.clusters import cluster, free_addresses, wait_until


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


@pytest.mark.slow
def test_a_fellow_member_that_is_in_another_cluster_is_noticed(tmp_path, caplog):
    """If `join=` names a member that now runs another cluster, the node opens with its data, and warns. With an empty
    directory, as the warning advises, it joins that cluster."""
    with cluster(tmp_path, 2) as nodes:
        named, own = (d.status().address for d in nodes)
        nodes[1]["key"] = "mine"
    with ReplicatedDict(tmp_path / "named", address=named) as other:
        other["key"] = "theirs"
        with ReplicatedDict(tmp_path / "n1", address=own, join=named) as d:
            wait_until(lambda: f"To join {named}, give this node an empty directory" in caplog.text, "it warns")
            wait_until(lambda: d.status().keys == 1, "it has its data")
        with ReplicatedDict(tmp_path / "empty", address=own, join=named, timeout=60) as d:
            assert d.get("key", linearizable=True) == "theirs"
