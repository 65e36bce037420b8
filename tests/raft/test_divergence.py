"""A snapshot with another origin stops a member only if it can't be from the member's own cluster."""

from types import SimpleNamespace

import pytest

from replidict import StorageError
from replidict.fsm import commands as cmd
from replidict.raft.divergence import check_snapshot
from replidict.storage import snapshot
from replidict.storage.directory import DIVERGED
from tests.support.storage import open_rig


def create_cluster(node, level, origin, keys):
    """Raise the node's feature level, which records `origin` as the cluster's origin, and write the keys."""
    node.perform_alone(cmd.RaiseLevel(level, origin))
    for key in keys:
        node.put(key, origin)


def send_snapshot(leader, member):
    """Have the member check a snapshot of the leader. This raises `StorageError` if it is from another cluster."""
    _, loaded = snapshot.load(leader.snapshot(leader.file.with_name("snapshot")).path)
    state = SimpleNamespace(own_address="a", directory=member.file.parent, store=member.store)
    check_snapshot(state, member.machine, loaded)


@pytest.mark.parametrize("later_level", [6, 7])
def test_an_origin_that_an_earlier_release_has_replaced_stops_nobody(tmp_path, later_level):
    """Under an earlier release, a second leader could replace the cluster's origin. A member that still has the first
    origin accepts that leader's snapshot, and is not marked as diverged.
    """
    with open_rig(tmp_path / "member") as member, open_rig(tmp_path / "leader") as leader:
        # Both have the origin "first" at level 5. Raising the level to 6 then replaces the leader's origin.
        create_cluster(member, 5, "first", "ab")
        create_cluster(leader, 5, "first", "ab")
        create_cluster(leader, 6, "second", "bc")
        leader.perform_alone(cmd.RaiseLevel(later_level))
        send_snapshot(leader, member)
    assert not (tmp_path / "member" / DIVERGED).exists()


@pytest.mark.parametrize(
    ("own_level", "level", "keys"), [(5, 5, "xxx"), (6, 7, "xxx"), (5, 7, "xyz"), (5, 7, "abc"), (5, 7, "")]
)
def test_a_second_founding_is_noticed(tmp_path, own_level, level, keys):
    """A member refuses a snapshot from a separately created cluster. It can tell either because the feature levels rule
    out that the origin was replaced, or because the data differs.
    """
    with open_rig(tmp_path / "member") as member, open_rig(tmp_path / "leader") as leader:
        # Each cluster has a feature level, an origin, and one key for each letter.
        create_cluster(member, own_level, "first", "ab")
        create_cluster(leader, level, "second", keys)
        with pytest.raises(StorageError, match="another cluster that was created"):
            send_snapshot(leader, member)
