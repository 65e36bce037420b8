"""`leader_priority=` reaches the node, and real nodes hand over. The simulator shows the rules."""

import time
from contextlib import ExitStack

import pytest

from replidict import ReplicatedDict
from replidict.testing.cluster import free_addresses
from tests.support.clusters import leader_of, node_of, steady_leader, wait_until


@pytest.mark.slow
def test_the_preferred_node_leads_until_its_disk_gets_slow(tmp_path, monkeypatch, caplog):
    """The node with the highest `leader_priority` leads. When its disk gets slow, it hands over to the node with the
    next priority, and logs why. No write fails in the meantime."""
    addresses = free_addresses(3)
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(
                ReplicatedDict(tmp_path / str(n), address=address, peers=addresses, leader_priority=n, timeout=60)
            )
            for n, address in enumerate(addresses)
        ]
        tie_breaker, other, preferred = nodes
        leader_of(nodes)
        steady_leader(nodes)  # or a pause could move leadership by an election
        wait_until(lambda: preferred.status().is_leader, "the highest priority leads")

        # Delay each of the leader's commits by 0.1 seconds, and keep writing until another node leads.
        store = node_of(preferred).store
        commit = store.commit
        monkeypatch.setattr(store, "commit", lambda *index: (time.sleep(0.1 * store.pending), commit(*index))[1])
        wait_until(lambda: (tie_breaker.increment("n"), other.status().is_leader)[1], "the other node leads")
        assert preferred.status().disk_wait >= 0.1
        wait_until(lambda: f"over to {addresses[1]}, because it is slow: its disk" in caplog.text, "the log says why")


@pytest.mark.slow
def test_a_shared_node_has_the_priority_of_its_first_program(tmp_path, caplog):
    """With `share=True`, the node keeps the `leader_priority` of the first program. A program that gives another one
    gets a warning."""
    (address,) = free_addresses(1)
    with (
        ReplicatedDict(tmp_path, address=address, share=True, leader_priority=7) as first,
        ReplicatedDict(tmp_path, address=address, share=True, leader_priority=2) as second,
    ):
        assert first.status().leader_priority == second.status().leader_priority == 7
    assert "runs with leader_priority=7, not 2" in caplog.text


@pytest.mark.parametrize("priority", [-1, 1.5, "2", True, None, 2**62])
def test_an_invalid_priority_is_refused(tmp_path, priority):
    """An invalid `leader_priority` raises `ValueError` before the directory is created."""
    with pytest.raises(ValueError, match="leader_priority="):
        ReplicatedDict(tmp_path / "d", leader_priority=priority)
    assert not (tmp_path / "d").exists()
