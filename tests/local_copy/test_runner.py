"""The life cycle of a copy is the same in a member, in an attached process and in a connected one."""

import os
import signal
import sys

import pytest

from replidict import ClosedError, LeaseLost, ReplicatedDict
from tests.support.clusters import alone, standing_still, wait_until
from tests.support.internals import runner_of
from tests.support.processes import stop

KINDS = pytest.mark.parametrize("kind", ["own", "attached", "connected"])
SHARED = pytest.mark.skipif(sys.platform == "win32", reason="there is no node process")


@pytest.mark.slow
@KINDS
def test_a_lease_is_reported_lost_while_the_copy_is_held_up(tmp_path, kind):
    """While the copy's thread is stalled, it can't renew a lease. Another thread then sets `lease.lost`, and writes
    with that lease raise `LeaseLost`.
    """
    with alone(tmp_path / "d", kind) as d:
        lease = d.lease(ttl=0.5)
        with standing_still(d):
            assert lease.lost.wait(30)
        with pytest.raises(LeaseLost):
            d.set("key", "value", lease=lease)


@KINDS
@pytest.mark.parametrize("used", [True, False])
def test_a_closed_dict_has_a_status(tmp_path, kind, used):
    """`status()` works on a closed dict, even if it was never used. Everything else raises `ClosedError`."""
    with alone(tmp_path / "d", kind) as d:
        if used:
            d["key"] = "value"
        d.close()
        status = d.status()
        assert (status.role, status.is_leader, status.leader) == ("stopped", False, None)
        with pytest.raises(ClosedError):
            d.get("key")


@pytest.mark.slow
@SHARED
def test_the_status_of_an_unused_dict_does_not_need_its_node(tmp_path):
    """If the node process hangs before its first report, the status names the node, and shows no leader."""
    with ReplicatedDict(tmp_path / "d", share=True) as first, ReplicatedDict(tmp_path / "d", share=True) as unused:
        node_id = first.status().node_id
        pid = runner_of(first)._node_pid
        stop(pid)
        try:
            status = unused.status()
        finally:
            os.kill(pid, signal.SIGCONT)
        assert (status.node_id, status.address, status.leader, status.sharing) == (node_id, None, None, "attached")
        wait_until(lambda: unused.status().leader is not None, "the report has arrived")
