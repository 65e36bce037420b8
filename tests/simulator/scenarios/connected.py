"""Scenarios with connected processes: old copies, rollbacks and slow lines (see `scenarios`)."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.locks import HELD
from replidict.local_copy.proposals import Write
from replidict.local_copy.reads import Read
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.connected import ConnectedProcess, Listeners, both_ways, connected, finds, hold_lock, wait
from tests.simulator.scenarios.basics import put, until, wait_for_leader

RATE = 20_000.0
"""A bandwidth in bytes per second."""

LARGE = 400_000
"""The size of a value that takes twice the ttl of a lock to send."""


def start_with_listeners(cluster: Cluster):
    """Start the cluster. Returns its `Listeners`, its leader and a follower."""
    listeners = Listeners(cluster)
    cluster.start()
    first = wait_for_leader(cluster)
    return listeners, first, next(each for each in cluster.machines.values() if each is not first)


def put_through(process: ConnectedProcess, key: str, size: int = 0) -> Write:
    write = Write(cmd.Put(encode_key(key), encode(key + "|" + "x" * size)), size, lambda: None)
    process.copy.proposals.submit(write)
    return write


def _slow_down(cluster: Cluster, address: str) -> None:
    cluster.network.bandwidth |= dict.fromkeys(both_ways(address, cluster.machines), RATE)


def _keeps(request) -> None:
    if request.state is not HELD:
        raise Violation("lock kept", "a process that could reach a majority has lost its lock")


# -- nodes that are not current ---------------------------------------------------------------------------------------


def new_processes_avoid_old_copies(cluster: Cluster) -> None:
    """One node is cut off, and later far behind. No new process shows its copy, although some are given only it."""
    listeners, first, odd = start_with_listeners(cluster)
    for key in ("cut off", "behind"):
        if key == "cut off":
            cluster.network.block(both_ways(odd.address, cluster.machines))
        else:
            cluster.network.unblock(both_ways(odd.address, cluster.machines))
            wait(cluster, 3.0)
            _slow_down(cluster, odd.address)
        put(first, len(key), "x" * LARGE, key)
        wait(cluster, 3.0)
        for number, addresses in enumerate([[odd.address], *[list(cluster.machines)] * 3]):
            process = ConnectedProcess(listeners, f"{key} {number}", addresses)
            until(cluster, lambda copy=process.copy: copy.is_readable, "it has its copy")
            if not finds(process, key):
                raise Violation("current copy", f"a new process shows the copy of a node that is {key}")


def a_process_leaves_a_node_that_falls_behind(cluster: Cluster) -> None:
    """The node has a leader and answers promptly, but its line to the leader is too slow."""
    listeners, first, slow = start_with_listeners(cluster)
    process = connected(listeners, slow.address)
    request = hold_lock(cluster, process)
    _slow_down(cluster, slow.address)
    put(first, 1, "x" * LARGE, "news")
    wait(cluster, 5.0)
    if not finds(process, "news"):
        raise Violation("current copy", "a process stays with a node that is far behind")
    write = put_through(process, "progress")
    until(cluster, lambda: write.answered, "its write is answered", 1.0)
    wait(cluster, 10.0)
    _keeps(request)


# -- slow lines -------------------------------------------------------------------------------------------------------


def _on_a_slow_line(cluster: Cluster):
    listeners, first, follower = start_with_listeners(cluster)
    process = connected(listeners, follower.address)
    request = hold_lock(cluster, process)
    cluster.network.bandwidth |= dict.fromkeys(both_ways(process.name, [follower.address]), RATE)
    return process, request, first, follower


def large_values_cost_no_lock(cluster: Cluster) -> None:
    """A process sends a large value over a slow line, and then receives it. It keeps its lock, and its node."""
    process, request, first, follower = _on_a_slow_line(cluster)
    write = put_through(process, "large", LARGE)
    until(cluster, lambda: write.answered, "its write is answered", 45.0)
    _keeps(request)
    if process.link.address != follower.address or first.node.store.log.bytes > 1.5 * LARGE:
        raise Violation("no waste", "the process took a slow line for a bad node")


def a_node_is_cut_off_behind_a_large_value(cluster: Cluster) -> None:
    """The process finds that out in time, although the node's reports are stuck behind the value."""
    _, request, first, follower = _on_a_slow_line(cluster)
    put(first, 1, "x" * LARGE)
    wait(cluster, 0.5)
    cluster.network.block(both_ways(follower.address, cluster.machines))
    wait(cluster, 15.0)
    _keeps(request)


def an_ended_lease_is_not_reported_as_renewed(cluster: Cluster) -> None:
    """The entry that ends a process's lease is stuck behind a large value. The lease still runs out."""
    process, request, first, _ = _on_a_slow_line(cluster)
    put(first, 1, "x" * LARGE)
    wait(cluster, 0.5)
    first.node.leases.end(list(process.copy.leases.held))
    wait(cluster, 10.0)
    if request.state is HELD:
        raise Violation("one holder", "a process believes in a lock whose lease ended a whole ttl ago")


# -- rollbacks --------------------------------------------------------------------------------------------------------


@contextmanager
def twin_of(cluster: Cluster) -> Iterator[Cluster]:
    """Yield another cluster with the same seed."""
    with TemporaryDirectory() as directory:
        twin = Cluster(cluster.seed, list(cluster.machines), cluster.options, Path(directory))
        try:
            yield twin
        finally:
            twin.destroy()


def _restarted_after(cluster: Cluster, seconds: float):
    """Start a cluster, and restart it. Two clusters of the same seed are equal until then, as after a rollback."""
    listeners, *_ = start_with_listeners(cluster)
    process = connected(listeners, next(iter(cluster.machines)))
    write = put_through(process, "before")
    until(cluster, lambda: write.answered, "it has a session")
    wait(cluster, 1.0)
    for machine in cluster.machines.values():
        machine.crash()
    wait(cluster, seconds)
    cluster.start()
    until(cluster, lambda: process.link.route() is not None, "it is back")
    return listeners, process


def _roll_back(cluster: Cluster, writes: int, *, through_a_lagging_node: bool = False) -> None:
    _, process = _restarted_after(cluster, 1.0)
    for number in range(5):
        put(wait_for_leader(cluster), number, key="lost")
        wait(cluster, 0.2)
    with twin_of(cluster) as older:
        listeners, stays = _restarted_after(older, 1.5)
        stays.paused = True
        first = wait_for_leader(older)
        lagging = next(address for address in older.machines if address != first.address)
        if through_a_lagging_node:
            older.network.block(both_ways(process.name, older.machines.keys() - {lagging}))
            older.network.bandwidth = {(first.address, lagging): RATE}
        for number in range(writes):
            put(first, number, "x" * (LARGE // 10 if through_a_lagging_node and not number else 0))
            wait(older, 0.05)
        older.loop.run_until(max(older.loop.now, cluster.loop.now))
        process.copy.proposals.era = None  # it keeps its session, like an attached process or an older release
        process.move_to(listeners)
        process.copy.reads.submit(read := Read(lambda: None))
        put_through(process, "after")
        until(older, lambda: read.answered, "the read ends", 30.0)
        if read.error is None:
            raise Violation("linearizable", "a read has used a copy with writes that the cluster has lost")
        if "has lost writes" not in str(read.error):
            raise Violation("scenario", str(read.error))
        if writes and first.node.machine.find("after") is not None:
            raise Violation("one history", "the cluster has applied a write that was based on lost ones")


def a_rollback_leaves_a_shorter_log(cluster: Cluster) -> None:
    """The cluster is put back to older directories while a process is away. The process stops."""
    _roll_back(cluster, 0)


def a_rolled_back_log_has_grown_again(cluster: Cluster) -> None:
    """The same, but the new log is already longer than the process's."""
    _roll_back(cluster, 20)


def a_rollback_is_met_on_a_lagging_node(cluster: Cluster) -> None:
    """The same, but the process comes to a node that can't compare the logs yet."""
    _roll_back(cluster, 10, through_a_lagging_node=True)
