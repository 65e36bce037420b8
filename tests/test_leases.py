"""Leases on real nodes: how the node renews them, and how they end."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from replidict import ClosedError, LeaseLost, NotCommitted, OutcomeUnknown, ReplicatedDict, Transaction
from replidict.machine import commands as cmd
from replidict.node.coordination import HeldLease
from replidict.node.proposals import Write
from tests.clusters import Dict, cluster, wait_until
from tests.test_lifecycle import in_child


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Dict]]:
    with cluster(tmp_path_factory.mktemp("cluster")) as nodes:
        yield nodes


def test_a_lease_costs_the_same_beside_many(nodes: list[Dict], monkeypatch: pytest.MonkeyPatch) -> None:
    """Granting a lease or taking a lock does not look at unrelated leases."""
    d, looked_at = nodes[0], set()
    until: Any = HeldLease.__dict__["until"]

    def counted(lease: HeldLease) -> float:
        looked_at.add(lease.id)
        return float(until.fget(lease))

    leases = [d.lease(900) for _ in range(50)]
    with d.lock("before", ttl=900):
        d.barrier()
        monkeypatch.setattr(HeldLease, "until", property(counted))
        leases.append(d.lease(900))
        with d.lock("after", ttl=900):
            pass
        d._host.node.call(lambda: None).result()
        assert len(looked_at) < 5
    for lease in leases:
        lease.revoke()


def test_renewing_is_one_command_for_all(nodes: list[Dict]) -> None:
    """All leases are renewed by one command, with a `Tick` before it. The revision stays the same."""
    d = nodes[1]
    leases = [d.lease(60 + number) for number in range(20)]
    revision = d.revision
    node = d._host.node
    renewed = []

    def renew() -> None:
        held = list(node.leases._held.values())
        renewed.append(len(held))
        node.leases._renew(held, node.engine.clock())

    d.barrier()
    before = node.engine.state.last_applied
    node.call(renew).result()
    wait_until(lambda: not node.leases._renewing, "it is acknowledged")
    assert renewed == [20]
    assert node.engine.state.last_applied <= before + 2
    assert d.revision == revision
    for lease in leases:
        lease.revoke()


def test_a_renewal_overtakes_other_writes(nodes: list[Dict]) -> None:
    """A renewal is sent before all writes that are waiting."""
    node, renewed = nodes[1]._host.node, list[bool]()

    def submit() -> None:
        waiting = Write(cmd.EndLeases([0]), 64, lambda: renewed.append(not node.leases._renewing))
        node.proposals.submit(waiting)
        node.leases._renew(list(node.leases._held.values()), node.engine.clock())

    with nodes[1].lease(60):
        node.call(submit).result()
        wait_until(lambda: renewed == [True], "it is answered first")


def test_leaving_a_lease_takes_its_keys_along(nodes: list[Dict]) -> None:
    """At the end of a `with` block, or with `revoke`, all keys of the lease are removed in one change. Then `check`
    raises, and writes with the lease are refused as `NotCommitted`. That includes whole transactions, which are not
    tried again."""
    d, runs = nodes[0], list[int]()
    with d.lease() as lease:
        for number in range(5):
            d.set(f"leased {number}", number, lease=lease)
        d.set("leased 0", 0)  # now the key is independent of the lease
        before = d.revision
    assert [key for key in d if str(key).startswith("leased")] == ["leased 0"]
    assert d.revision == before + 1
    assert lease.lost.is_set()
    assert lease.remaining == 0
    with pytest.raises(LeaseLost, match="revoked"):
        lease.check()

    def write(t: Transaction[Any, Any]) -> None:
        runs.append(1)
        t["late"] = 1
        t.set("leased 1", 1, lease=lease)

    for call in (lambda: d.set("late", 1, lease=lease), lambda: d.transact(write)):
        with pytest.raises(LeaseLost, match="has ended") as caught:
            call()
        assert isinstance(caught.value, NotCommitted)
    assert "late" not in d and runs == [1]
    lease.revoke()  # revoking it again does nothing


def test_closing_the_dict_gives_leases_back(tmp_path: Path) -> None:
    """`close` ends the leases of this process at once, whatever their ttl is. Their holders see them as lost."""
    with cluster(tmp_path, 3) as (one, two, _):
        lease = one.lease(600)
        one.set("service", 1, lease=lease)
        with pytest.raises(LeaseLost, match="closed"), one.lock("x", ttl=600) as held:
            one.close()
            assert lease.lost.is_set() and held.lost.is_set()
        two.barrier()
        assert "service" not in two and two.locks() == () and two.status().leases == 0
        with pytest.raises(LeaseLost, match="closed"):
            lease.check()
        with pytest.raises(ClosedError):
            one.lease()


def test_closing_ends_leases_though_an_answer_is_lost(tmp_path: Path) -> None:
    """`close` ends the leases even if the first command for that fails, because the cluster has closed this node's
    session."""
    with ReplicatedDict[str, int](tmp_path / "n") as d:
        d.set("service", 1, lease=d.lease(600))
        proposals = d._host.node.proposals

        def lose(write: Write) -> bool:
            proposals.intercept = None
            write.error = OutcomeUnknown("the session of this write ended before its answer came")
            write.done()
            return True

        proposals.intercept = lose
    with ReplicatedDict[str, int](tmp_path / "n") as d:
        assert "service" not in d


def test_after_a_fork_leases_are_the_parents(tmp_path: Path) -> None:
    """A forked child holds none of its parent's leases and locks: `check` raises there, and the parent keeps them."""
    with ReplicatedDict[str, int](tmp_path / "n") as d, d.lease() as lease, d.lock("x") as held:

        def look() -> object:
            for each in (lease, held):
                with pytest.raises(LeaseLost, match="forked"):
                    each.check()
            return lease.lost.is_set(), held.lost.is_set()

        assert in_child(look) == "(True, True)"
        lease.check()
        held.check()
