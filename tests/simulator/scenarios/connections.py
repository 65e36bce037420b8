"""Scenarios with clones, slow lines and broken links (see `scenarios`)."""

from replidict.testing.simulator.loop import Violation
from replidict.testing.simulator.network import SILENCE_TIMEOUT
from tests.simulator.checked_cluster import Cluster
from tests.simulator.clones import Clone
from tests.simulator.machines import Machine
from tests.simulator.scenarios.basics import leader, put, until, wait_for_leader


def _started(cluster: Cluster) -> list[Machine]:
    """Start the cluster, and wait until all members are connected. Returns the machines, the leader first."""
    cluster.start()
    first = wait_for_leader(cluster)
    machines = [first, *(machine for machine in cluster.machines.values() if machine is not first)]
    until(cluster, lambda: all(len(_connected(m)) == len(machines) - 1 for m in machines), "all are connected")
    _wait(cluster, 0.1)
    return machines


def _connected(machine: Machine) -> tuple[str, ...]:
    return () if machine.node is None else machine.node.status().connected


def _wait(cluster: Cluster, seconds: float) -> None:
    cluster.loop.run_until(cluster.loop.now + seconds)


def _both_ways(one: Machine, *others: Machine) -> list[tuple[str, str]]:
    return [pair for other in others for pair in ((one.endpoint, other.endpoint), (other.endpoint, one.endpoint))]


def _disconnect(cluster: Cluster, one: Machine, *others: Machine) -> None:
    """Block the links between a machine and others, and wait until both ends have noticed."""
    cluster.network.block(_both_ways(one, *others))
    _wait(cluster, 3 * SILENCE_TIMEOUT)


def _is_written(cluster: Cluster, machine: Machine, size: int = 0) -> None:
    write = put(machine, cluster.loop.events, "x" * size)
    until(cluster, lambda: write.answered, "the write is answered", 30.0)
    if write.error is not None:
        raise Violation("scenario", f"the write failed: {write.error}")


def _is_stopped_and_never_let_in(cluster: Cluster, clone: Clone) -> None:
    clone.start()
    until(cluster, lambda: clone.node is None or bool(_connected(clone)), "the clone stops")
    if not clone.stopped_for_good:
        raise Violation("one process", f"the clone of {clone.address} is connected to {_connected(clone)}")
    _is_written(cluster, clone.original)


# -- clones -----------------------------------------------------------------------------------------------------------


def clones_are_refused_and_stop(cluster: Cluster) -> None:
    """A clone of the leader or of a follower is let in by nobody, and stops."""
    for machine in _started(cluster):
        _is_stopped_and_never_let_in(cluster, Clone(machine))


def a_clone_reaches_only_who_lost_the_original(cluster: Cluster) -> None:
    """A member that is cut off from the leader refuses the leader's clone, with which it would form a second majority.
    It knows of the original through the third member."""
    first, cut_off, third = _started(cluster)
    _disconnect(cluster, first, cut_off)
    clone = Clone(first)
    cluster.network.block(_both_ways(clone, third))
    _is_stopped_and_never_let_in(cluster, clone)


def a_clone_was_let_in_during_a_partition(cluster: Cluster) -> None:
    """A member that is cut off from everybody takes a clone for a restart. When the partition ends, the clone stops,
    and the original goes on."""
    first, original, cut_off = _started(cluster)
    _disconnect(cluster, cut_off, first, original)
    clone = Clone(original)
    cluster.network.block(_both_ways(clone, first))
    _is_written(cluster, first)
    cluster.network.filter = lambda sender, receiver, message: "Vote" not in type(message).__name__  # no second leader
    clone.start()
    until(cluster, lambda: bool(_connected(clone)), "the clone is let in")
    cluster.network.unblock(_both_ways(cut_off, first, original))
    until(cluster, lambda: first.address in _connected(cut_off), "the partition has ended")
    original.pause()  # so that the clone is the first to prove that it is alive
    _wait(cluster, 0.3)
    original.resume()
    until(cluster, lambda: clone.stopped_for_good, "the clone stops")
    until(cluster, lambda: original.address in _connected(cut_off), "the original is let in")
    _wait(cluster, 2.0)
    if original.node is None or len(_connected(original)) != 2:
        raise Violation("duplicates", f"{original.address} was turned out, although its clone has lost")


def a_restart_after_a_power_cut_is_no_clone(cluster: Cluster) -> None:
    """A machine that restarts before its peers have noticed the power cut is let in once they do, and never stopped."""
    machines = _started(cluster)
    for machine in machines * 4:
        machine.crash(silently=True)
        machine.start()
        until(cluster, lambda m=machine: len(_connected(m)) == 2, "it is let in", SILENCE_TIMEOUT + 1.0)
        _wait(cluster, 0.1)


# -- slow lines -------------------------------------------------------------------------------------------------------


RATE = 100_000.0
"""A bandwidth in bytes per second."""

LARGE = 300_000
"""The size of a value that takes six election timeouts to send."""


def _no_election_for_a_large_value(cluster: Cluster, first: Machine, writer: Machine) -> None:
    assert first.node is not None
    term = first.node.engine.state.term
    _is_written(cluster, writer, LARGE)
    if leader(cluster) is not first or first.node.engine.state.term != term:
        raise Violation("manners", f"a large value has ended the leadership of {first.address}")


def a_large_value_leaves_the_leader_slowly(cluster: Cluster) -> None:
    """A value that takes many election timeouts to reach the followers causes no election."""
    first, *others = _started(cluster)
    cluster.network.bandwidth = dict.fromkeys(_both_ways(first, *others), RATE)
    _no_election_for_a_large_value(cluster, first, first)


def a_large_value_reaches_the_leader_slowly(cluster: Cluster) -> None:
    """The only follower that is left sends the leader a large value. Its answers are queued behind that value."""
    first, writer, lost = _started(cluster)
    lost.crash()
    cluster.network.bandwidth = {(writer.address, first.address): RATE}
    _no_election_for_a_large_value(cluster, first, writer)


def a_slow_write_is_sent_once(cluster: Cluster) -> None:
    """A write that is still on its way over a slow line is not sent again, which would only clog the line."""
    first, writer, _ = _started(cluster)
    assert first.node is not None
    cluster.network.bandwidth = {(writer.address, first.address): RATE / 5}
    _is_written(cluster, writer, LARGE)
    cluster.network.bandwidth.clear()
    _wait(cluster, 20.0)
    if first.node.store.log.bytes > 1.5 * LARGE:
        raise Violation("no waste", f"one value of {LARGE} bytes takes {first.node.store.log.bytes} in the log")


def a_follower_returns_to_a_large_value(cluster: Cluster) -> None:
    """The first entry that a restarted follower gets is large. The leader needs this follower meanwhile."""
    first, returning, lost = _started(cluster)
    assert first.node is not None
    term = first.node.engine.state.term
    returning.crash()
    _is_written(cluster, first, LARGE)
    cluster.network.bandwidth = {(first.address, returning.address): RATE}
    returning.start()
    until(cluster, lambda: first.address in _connected(returning), "it is connected")
    _wait(cluster, 0.2)
    lost.crash()
    _is_written(cluster, first)
    if first.node.engine.state.term != term:
        raise Violation("manners", f"{returning.address} did not know its leader while it caught up")
