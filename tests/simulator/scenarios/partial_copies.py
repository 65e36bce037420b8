"""Scenarios in which something happens to a process without a copy while it changes its node (see `scenarios`)."""

from unittest import mock

from replidict.errors import OutcomeUnknown
from replidict.fsm import commands as cmd
from replidict.fsm import outcomes
from replidict.local_copy.locks import HELD
from replidict.local_copy.proposals import Write
from replidict.local_copy.watch_history import Interest
from replidict.node.serving.copy_feed import CopyFeed
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.connected import connected, hold_lock, wait
from tests.simulator.scenarios.basics import put, until
from tests.simulator.scenarios.connected import put_through, start_with_listeners


def _with_a_process(cluster: Cluster):
    """Start the cluster. Returns a process without a copy, the leader, and the follower that serves the process."""
    listeners, first, follower = start_with_listeners(cluster)
    return connected(listeners, follower.address, copy=()), first, follower


def a_session_is_dropped_during_a_failover(cluster: Cluster) -> None:
    """A write is applied, but its answer is lost, and then its session is dropped. The next node is slow to send its
    first update, which therefore has the refusal of the repeated batch. The write is not sent a third time."""
    with mock.patch.object(outcomes, "MAX_SESSIONS", 1):
        process, first, follower = _with_a_process(cluster)
        write = put_through(process, "before")
        until(cluster, lambda: write.answered, "it has a session")
        cluster.network.block([(follower.address, process.name)])
        write = put_through(process, "once")
        until(cluster, lambda: first.node.machine.find("once") is not None, "the write is applied")
        put(first, 1)
        with mock.patch.object(CopyFeed, "_can_feed", return_value=False):
            until(cluster, lambda: process.link.address != follower.address, "it has another node")
            wait(cluster, 0.5)
        until(cluster, lambda: write.answered, "the write is answered")
    if not isinstance(write.error, OutcomeUnknown):
        raise Violation("exactly once", f"a write whose session was dropped gave {write.error or write.result!r}")


def a_lock_is_broken_during_a_failover(cluster: Cluster) -> None:
    """The process learns from its next node that the lock is no longer its own."""
    process, first, follower = _with_a_process(cluster)
    request = hold_lock(cluster, process)
    follower.crash(silently=True)
    first.node.proposals.submit(Write(cmd.BreakLock(request.name, request.token), 100, lambda: None))
    until(cluster, lambda: process.link.address != follower.address, "it has another node")
    wait(cluster, 0.5)
    if request.state is HELD:
        raise Violation("one holder", "a process believes in a lock that was broken")


def a_watch_is_opened_during_a_failover(cluster: Cluster) -> None:
    """The process has introduced itself to the next node, which has not accepted it yet."""
    process, first, follower = _with_a_process(cluster)
    link = process.link
    follower.crash()
    until(cluster, lambda: link.connection is not None and not link.accepted, "it has introduced itself")
    cursor = process.copy.cursor(Interest(), lambda: None)
    put(first, 1)
    until(cluster, lambda: cursor.read() is not None, "the watch has the change")
