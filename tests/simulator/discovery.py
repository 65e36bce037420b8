"""`python -m tests.simulator.discovery --seeds 1000`: the whole life of clusters that use `discover=`.

Empty machines with the real engine start at once, create a cluster, join it, and write to it. Meanwhile `discover=`
gives partial, late and changing answers, and machines crash, are closed or cut off, lose their disks, share an address,
and are replaced. All lists overlap. No operator helps, except to empty the directory of a node that was replaced by a
twin (a machine with the same address) while it was down.

Besides the invariants of `founding` and `checks.invariants`, which include those of `checks.autopilot`:

- There is only one cluster.
- After the last fault, all machines become members, `voter_count` of them vote, and the feature level is 4.
- Every acknowledged write is on every machine in the end.

With `--no-engine`, the seeds are those of `founding`, which have lists that don't overlap, and more lost disks.
"""

import argparse
import random
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, override

from replidict.local_copy.proposals import Write
from replidict.messages.discovery_messages import NodeReport, Promises
from replidict.messages.peer_messages import Lineage
from replidict.options import Options
from replidict.raft.policy.founding import Ask
from replidict.storage.directory import InitialState, without_cluster
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.disk import POINTS, Fault, disk_of
from tests.simulator.founding import BoxSite, Host, Site
from tests.simulator.hosts import MachineHost
from tests.simulator.machines import Machine
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.autopilot import begin_closing
from tests.simulator.scenarios.basics import put

OPTIONS = Options(
    heartbeat=0.25, election_timeout=1.0, replace_after=4.0, forget_after=8.0, log_retain=10, scrub_bytes_per_second=0
)
PLACES = [("", 1)] * 5 + [("a", 1), ("b", 1), ("b", 2)]
FAULTS = 30.0
"""For how many simulated seconds there are faults."""

HEALING = 60.0
"""How long the cluster may take to recover from them."""


class EngineHost(MachineHost):
    """A machine with `discover=`."""

    site: EngineSite

    def __init__(self, site: EngineSite, address: str, *, voter: bool = True) -> None:
        machine = site.cluster.add(address, without_cluster(site.new_id(), Promises()))
        machine.voter_count = site.voter_count
        machine.voter = voter
        machine.zone, machine.leader_priority = site.rng.choice(PLACES)
        machine.on_end.append(partial(site.revive, self))
        super().__init__(site, machine)

    @override
    def as_member(self) -> None:
        """As `Discovery` does: without a leader, learn the current members from any node that `discover=` lists."""
        node = self.machine.node

        def learn(answers: dict[str, Any]) -> None:
            for report in answers.values():
                other = isinstance(report, NodeReport) and report.cluster_id and self.site.hosts.get(report.address)
                if other and other.is_running and other.newcomer is None:
                    node.call(partial(node.engine.on_non_member, other.machine.node.engine.members_are(), Lineage()))

        if node.engine.state.leader is None and (listed := self.site.look_up(self)[0]):
            self.ask(Ask(listed), learn)
        self.later(5.0, self.as_member)


class EngineSite(Site):
    """A site whose faults leave a majority of the disks: a minority never repairs itself."""

    hosts: dict[str, EngineHost]

    def __init__(self, cluster: Cluster) -> None:
        rng = random.Random(f"discovery {cluster.seed}")
        super().__init__(rng, cluster.loop, cluster.trace, rng.choice((1, 3, 3, 3, 3, 3, 5)))
        self.cluster = cluster
        self.writes = dict[str, Write]()
        self._members = cluster.checker.members
        self._in_force = cluster.checker.members.in_force
        self._members.in_force = self._check_members
        self._known: set[str] = set()  # the ids of the nodes that have become members
        self._shared: set[str] = set()  # the ids of the nodes whose address a twin has claimed
        self._created_cluster_id: str | None = None
        for number in range(self.voter_count + rng.choice((0, 1, 2))):
            self._add(voter=number < self.voter_count or rng.random() < 0.7)
        self._anchor = rng.choice(sorted(self.hosts))  # it is in every list, and keeps its disk
        density = rng.choice((0.3, 0.7, 1.0))
        for host in self.hosts.values():
            host.core |= {self._anchor, *(address for address in self.hosts if rng.random() < density)}

    def _add(self, *, voter: bool) -> EngineHost:
        address = f"n{len(self.cluster.machines) + 1}:7000"
        host = EngineHost(self, address, voter=voter)
        self.hosts[address] = host
        return host

    def _check_members(self, machine: Machine) -> None:
        """Replaces `MemberChecks.in_force`, which is called whenever a node has started or taken a step."""
        store = machine.node.store
        cluster_id = store.member.identity.cluster_id
        node_id = store.member.identity.node_id
        if not cluster_id:
            return
        if node_id not in self._known:
            self._known.add(node_id)
            self.enters(self.hosts[machine.address], InitialState(cluster_id, node_id, store.member.members))
            if cluster_id != self._created_cluster_id:
                self._on_founding(cluster_id)
        self._in_force(machine)

    def _on_founding(self, cluster_id: str) -> None:
        if self._created_cluster_id is not None:
            left = self.entered[self._created_cluster_id].keys() & {host.node_id for host in self.hosts.values()}
            if left or self.cluster.checker.logs.highest_commit:
                raise Violation("one cluster", f"{cluster_id} is created after {self._created_cluster_id}")
            self.counts["foundings superseded"] += 1
        self._created_cluster_id = cluster_id

    # -- faults --------------------------------------------------------------------------------------------------------

    @override
    def block(self, links: list[tuple[str, str]], seconds: float) -> None:
        super().block(links, seconds)
        self.cluster.network.block(links)
        self.loop.after(seconds, partial(self.cluster.network.unblock, links))

    @override
    def at_risk(self, host: Host) -> None:
        if self.rng.random() < 0.25:
            self.loop.after(self.rng.choice((0.0, 0.03)), partial(self._strike, host))

    def _may_lose(self, host: Host) -> bool:
        """Whether a majority of the voters keeps its disks if this machine loses its own."""
        if host.address == self._anchor or self.voter_count < 3:
            return False
        if not self.cluster.checker.logs.highest_commit:
            return not self.counts["wiped disks"]
        latest = self._members.latest
        intact = {each.node_id for each in self.hosts.values() if each.address not in self.twins}
        return len(latest.voters) >= 3 and all(latest.node_ids[address] in intact for address in latest.voters)

    def _strike(self, host: EngineHost) -> None:
        if not self.faulty or self.hosts.get(host.address) is not host:
            return
        rng = self.rng
        is_working = self.cluster.checker.logs.highest_commit > 0
        kind = rng.choice(("crash", "long crash", "crash in a write", "partition", "wipe", "wipe", "twin", "replace"))
        kind = "close" if rng.random() < 0.2 else kind
        if kind == "wipe" and self._may_lose(host):
            self.wipe(host)
        elif kind == "replace" and is_working and self._may_lose(host) and host.address not in self.twins:
            self.note("replaced machines", host.address)
            del self.hosts[host.address]
            for other in self.hosts.values():
                other.core.discard(host.address)
            host.crash()
            new = self._add(voter=host.voter)
            new.core.add(self._anchor)
            self.revive(new)
        elif kind == "twin" and is_working and self._may_lose(host):  # it replaces the member if that goes down
            self.duplicate(host)
            self._shared.add(host.node_id)
            self.cluster.checker.levels._best[self.twins[host.address].node_id] = host.machine.release.level
        elif kind == "close":
            self.note("closed nodes", host.address)
            self.down_until[host] = self.loop.now + rng.uniform(0.0, 8.0)
            begin_closing(host.machine)
        elif kind == "partition":
            self.partition({host.address, *(address for address in self.hosts if rng.random() < 0.2)})
        elif kind == "crash in a write":
            self.note("crashes in a write", host.address)
            disk_of(host.machine).fault = Fault(rng.choice(POINTS), 0, crash=True)
        elif kind == "long crash":
            self.down_until[host] = self.loop.now + rng.uniform(4.0, 16.0)
            self.crash(host)
        else:
            self.crash(host)

    # -- the run -------------------------------------------------------------------------------------------------------

    def _write(self, host: EngineHost) -> Write:
        key = f"key {len(self.writes)}"
        write = put(host.machine, len(self.writes), key=key)
        self.writes[key] = write
        return write

    def _keep_writing(self) -> None:
        if self.faulty:
            if (host := self.rng.choice(list(self.hosts.values()))).is_running:
                self._write(host)
            self.loop.after(self.rng.uniform(0.0, 1.0), self._keep_writing)

    def _unsettled(self) -> str | None:
        latest = self._members.latest
        for host in self.hosts.values():
            if host.machine.removed and host.node_id in self._shared:
                self.wipe(host)
            if not host.is_running or not self._members.is_member(host.machine) or host.newcomer:
                return f"{host.address} is not a member: {host.newcomer and host.newcomer.waiting_for}; {latest}"
            if host.machine.node.engine.autopilot.closing:
                return f"{host.address} is still closing"
            if host.machine.node.machine.level < 4:
                return f"{host.address} has feature level {host.machine.node.machine.level}"
        if len(latest.all) != len(self.hosts) or len(latest.voters) < self.voter_count:
            return f"the members are {latest}"
        return None

    def _await(self, missing: Callable[[], str | None]) -> None:
        while (what := missing()) is not None:
            if self.loop.now > FAULTS + HEALING:
                raise Violation("progress", f"{HEALING} s after the last fault, {what}")
            self.loop.run_until(self.loop.now + 0.5)

    def run(self) -> None:
        """Run the seed. Raises `Violation`."""
        rng = self.rng
        spread = self.rng.choice((0.0, 0.0, 2.0))
        for host in self.hosts.values():
            self.loop.after(rng.uniform(0.0, spread), host.start)
        for _ in range(rng.choice((3, 6, 12))):
            self.loop.after(rng.uniform(0.0, FAULTS), lambda: self._strike(rng.choice(list(self.hosts.values()))))
        self._keep_writing()
        self.loop.run_until(FAULTS)
        self.counts["created under faults"] += self._created_cluster_id is not None
        for host in self.hosts.values():
            disk_of(host.machine).fault = None
        self.cluster.network.heal()
        self.heal()
        self._await(self._unsettled)
        last = [self._write(host) for host in self.hosts.values()]
        self._await(lambda: None if all(write.answered for write in last) else "a write is not answered")
        acknowledged = [key for key, write in self.writes.items() if write.answered and write.error is None]
        engines = [host.machine.node.engine for host in self.hosts.values()]
        self._await(lambda: "the logs differ" if len({each.state.last_applied for each in engines}) > 1 else None)
        for engine in engines:
            if lost := [key for key in acknowledged if engine.machine.find(key) is None]:
                raise Violation("durability", f"{engine.address} lacks the acknowledged writes {lost}")
        self.counts["acknowledged writes"] += len(acknowledged)
        self.counts["changes of the members"] += self._members.changes


def simulate(seed: int, *, engine: bool = True) -> Counter[str]:
    """Run one seed, and return what happened how often. A `Violation` gets the end of the trace as a note."""

    def run(site: BoxSite | EngineSite) -> Counter[str]:
        try:
            site.run()
        except Violation as violation:
            again = (
                f"again: python -m tests.simulator.discovery --start {seed} --seeds 1{'' if engine else ' --no-engine'}"
            )
            violation.add_note("\n".join([*[line for line in site.trace.lines() if " send " not in line][-80:], again]))
            raise
        finally:
            site.faulty = False
        return site.counts

    if not engine:
        return run(BoxSite(seed))
    with new_cluster(seed, 0, OPTIONS) as cluster:
        return run(EngineSite(cluster))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.simulator.discovery", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--engine", action=argparse.BooleanOptionalAction, default=True, help="run real nodes")
    options = parser.parse_args()
    counts = Counter[str]()
    for seed in range(options.start, options.start + options.seeds):
        counts += simulate(seed, engine=options.engine)
    print(f"{options.seeds:,} seeds: " + ", ".join(f"{count:,} {what}" for what, count in counts.most_common()))
    print(f"{time.process_time() / options.seeds:.3f} s of CPU a seed")


if __name__ == "__main__":
    main()
