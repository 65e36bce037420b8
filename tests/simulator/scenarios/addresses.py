"""Scenarios in which members change their addresses. `moves` has the random runs."""

from tests.simulator.checked_cluster import Cluster
from tests.simulator.clones import Clone
from tests.simulator.scenarios import autopilot
from tests.simulator.scenarios.basics import leader, until


def start(cluster: Cluster, standbys: int) -> None:
    """Start a cluster that uses `discover`, and wait until all its members may move."""
    machines = cluster.machines.values()
    for machine in machines:
        machine.voter_count = 3
    cluster.start()
    until(cluster, lambda: autopilot.members(cluster).autopilot is not None, "the cluster adopts voter_count")
    for number in range(standbys):
        autopilot.join(cluster, f"s{number}:7000")
    until(
        cluster,
        lambda: all(each.node.machine.level >= 5 and each.node.store.member.may_move for each in machines),
        "level 5",
    )


def a_standby_has_a_voters_address(cluster: Cluster) -> None:
    """A leader that is cut off together with that standby has no majority, and stops answering reads."""
    start(cluster, standbys=1)
    first = leader(cluster)
    standby = cluster.machines["s0:7000"]
    moved, other = (each for each in cluster.machines.values() if each not in (first, standby))
    for machine, address in ((moved, standby.address), (standby, moved.address)):
        machine.crash()
        machine.move(address)
    for machine in (moved, standby):
        machine.start()
        autopilot.write(cluster, machine)
    cluster.network.block(autopilot.links(cluster, first, standby))
    autopilot.write(cluster, other)
    autopilot.wait(cluster, 1)
    autopilot.expect(cluster, not first.node.engine.state.is_leader, "the old leader has stepped down")


def an_older_copy_is_refused(cluster: Cluster) -> None:
    """A leader's and a follower's disk are each copied before a write, and the copy appears at a new address when the
    original is gone. It is stopped, even by members that have been restarted since. The original may still move."""
    start(cluster, standbys=0)
    for leads in (True, False):
        original = next(each for each in cluster.machines.values() if (each is leader(cluster)) is leads)
        copy = Clone(original)
        copy.location = "elsewhere:7000"
        autopilot.write(cluster, original)
        autopilot.wait(cluster, 1)
        original.crash()
        autopilot.wait(cluster, 1)
        for other in cluster.machines.values():
            if other is not original:
                other.crash()
                other.start()
        copy.start()
        until(cluster, lambda copy=copy: "lacks writes that it has acknowledged" in str(copy.failure), "the copy stops")
        original.move(f"new-{original.address}")
        original.start()
        autopilot.write(cluster, original)
