"""A copy of a member's directory is opened while the member runs."""

import shutil

import pytest

from replidict import ReplicatedDict, StorageError
from tests.support.clusters import STEADY, cluster, free_addresses, standing_still, wait_until


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("of_leader", [True, False])
def test_a_clone_stops_for_good_and_the_cluster_goes_on(tmp_path, of_leader):
    """If a copy of a member's directory is opened while the member runs, the clone stops and says why, also at every
    later start. The original keeps its connections, and there is no election."""
    with cluster(tmp_path, options=STEADY) as nodes:
        addresses = [node.status().address for node in nodes]

        # Clone the member with the greatest address, because that one calls its peers at once.
        number = addresses.index(max(addresses))
        original = nodes[number]
        original.transfer_leadership(max(addresses) if of_leader else min(addresses))
        original["before"] = 1
        wait_until(lambda: all(len(node.status().connected) == 2 for node in nodes), "all are connected")
        term = original.status().term
        with standing_still(original):
            shutil.copytree(tmp_path / f"n{number}", tmp_path / "clone")
        arguments = {"address": max(addresses), "listen": free_addresses(1)[0]}
        with ReplicatedDict(tmp_path / "clone", **arguments) as clone:
            while clone.status().role != "stopped":
                assert clone.status().connected == ()
                original.increment("meanwhile")
            with pytest.raises(StorageError, match=f"another process is already running as {max(addresses)}"):
                clone["key"] = 1
        assert {node.get("meanwhile", linearizable=True) for node in nodes} == {original.get("meanwhile")}
        assert {node.status().term for node in nodes} == {term}
    with pytest.raises(StorageError, match=r"must not be opened again.*directories is a copy"):
        ReplicatedDict(tmp_path / "clone", **arguments)
