"""`python -m tests.simulator.peer_lists --seeds 1000`: the whole life of clusters that use `peers=`.

Machines with the same list create a cluster, and write to it. Meanwhile they crash, are cut off or slowed down, start
with an empty directory, and get any of their earlier directories back. Many faults strike in the middle of a
replacement. Even a majority may lose its directories, but one machine always keeps a member's. No operator helps.

Besides the invariants of `checks.invariants`, which count votes and entries by directory:

- There is only one cluster.
- Once enough voters have their directories back, all machines vote, whichever directories the others have.
- Every acknowledged write is on every machine in the end.
"""

import argparse
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from functools import partial

from replidict.local_copy.proposals import Write
from replidict.options import Options
from replidict.raft.configurations import MemberSet
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.disk import POINTS, Fault, disk_of
from tests.simulator.hosts import PeerHost, PeerSite
from tests.simulator.machines import Machine
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.basics import leader, put

OPTIONS = Options(heartbeat=0.25, election_timeout=1.0, log_retain=10, scrub_bytes_per_second=0, snapshot_retain=0)

FAULTS = 60.0
"""For how many simulated seconds there are faults."""

HEALING = 60.0
"""How long the cluster may take to recover from them."""


class FaultySite(PeerSite):
    """One seed. In a third of the seeds, the cluster was created by a release before 2.0."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.faulty = True
        self.cluster = cluster
        self.writes = dict[str, Write]()
        self._members = cluster.checker.members
        self._in_force = self._members.in_force
        self._members.in_force = self._observe
        self._with_data: set[str] = set()  # the ids of the directories that have stored an entry
        self._last_change = 0  # the index of the latest configuration that any node has had in force
        self._displaced: set[str] = set()
        self._is_old = self.rng.random() < 1 / 3
        for host in self.hosts.values():
            host.machine.on_end.append(partial(self.revive, host))

    def _observe(self, machine: Machine) -> None:
        """Replaces `MemberChecks.in_force`, which is called whenever a node has started or taken a step."""
        engine = machine.node.engine
        self._in_force(machine)
        if engine.log.last_index:
            self._with_data.add(machine.disk.node_id)
        if engine.state.is_displaced:
            self._displaced.add(machine.disk.node_id)
        if engine.state.members.index > self._last_change:
            self._last_change = engine.state.members.index
            self._strike_during_change(engine.state.members)

    # -- faults --------------------------------------------------------------------------------------------------------

    def _strike_during_change(self, members: MemberSet) -> None:
        """Perhaps strike the leader, a learner or any machine, just after a configuration was appended."""
        rng = self.rng
        leading = leader(self.cluster)
        targets = [rng.choice(sorted(self.hosts)), *sorted(members.learners), *([leading.address] if leading else [])]
        if rng.random() < 0.5:
            delay = rng.choice((0.0, 0.001, 0.05, 0.5))
            self.loop.after(delay, partial(self._strike, self.hosts[rng.choice(targets)]))

    def _strike(self, host: PeerHost) -> None:
        if not self.faulty:
            return
        rng = self.rng
        kind = rng.choice(("wipe", "wipe", "remount", "remount", "partition", "slow", "crash", "crash in a write"))
        others = [each for each in self.hosts.values() if each is not host]
        may_lose = self.cluster.checker.logs.highest_commit and any(each.node_id in self._with_data for each in others)
        unmounted = [volume for volume in host.volumes if volume.disk is not host.machine.disk]
        if kind == "wipe" and may_lose:
            self.wipe(host)
        elif kind == "remount" and may_lose and unmounted:
            self.note("returned directories", host.address)
            host.mount(rng.choice(unmounted[-2:] if rng.random() < 0.7 else unmounted))
        elif kind == "partition":
            self.partition({host.address, *(address for address in self.hosts if rng.random() < 0.2)})
        elif kind == "slow":
            self.note("slow links", host.address)
            link = tuple(rng.sample([host.address, rng.choice(others).address], 2))
            self.cluster.network.slow[link] = rng.choice((100.0, 500.0))
            self.loop.after(rng.uniform(1.0, 8.0), partial(self.cluster.network.slow.pop, link, None))
        elif kind == "crash in a write":
            self.note("crashes in a write", host.address)
            disk_of(host.machine).fault = Fault(rng.choice(POINTS), 0, crash=True)
        else:
            self.crash(host)

    def _mount_voters(self, spared: str | None = None) -> None:
        """Give the voters their directories back, except for the one at the address `spared`."""
        latest = self._members.latest
        for address in sorted(latest.voters - {spared}):
            host = self.hosts[address]
            node_id = self._members.identity(latest, address)
            if host.node_id != node_id:
                host.mount(next(volume for volume in host.volumes if volume.disk.node_id == node_id))

    def _end_outages(self) -> None:
        """From time to time, give the voters their directories back if there is no leader, so that the seed goes on."""
        if self.faulty:
            if leader(self.cluster) is None and self.cluster.checker.logs.highest_commit:
                self._mount_voters()
            self.loop.after(self.rng.uniform(5.0, 15.0), self._end_outages)

    # -- the run -------------------------------------------------------------------------------------------------------

    def _write(self, host: PeerHost) -> Write:
        key = f"key {len(self.writes)}"
        self.writes[key] = put(host.machine, len(self.writes), key=key)
        return self.writes[key]

    def _keep_writing(self) -> None:
        if self.faulty:
            if (host := self.rng.choice(list(self.hosts.values()))).is_running:
                self._write(host)
            self.loop.after(self.rng.uniform(0.0, 0.6), self._keep_writing)

    def _create_cluster(self) -> None:
        if self._is_old:
            self._create_old_cluster()
            return
        for host in self.hosts.values():
            host.forget_volumes()
            self.loop.after(self.rng.uniform(0.0, 2.0), host.start)

    def _create_old_cluster(self) -> None:
        """Let the founders elect a leader as they did before 2.0. The last one may start only after the upgrade."""
        founders = list(self.hosts.values())[: len(self.hosts) - self.rng.randint(0, 1)]
        for host in founders:
            host.machine.start()
        self._await(lambda: None if self.cluster.checker.logs.highest_commit else "the founders have no leader")
        for host in self.hosts.values():
            self.loop.after(self.rng.uniform(0.0, 5.0), host.start)

    def _unsettled(self) -> str | None:
        latest = self._members.latest
        for host in self.hosts.values():
            if not host.is_running or host.newcomer or not self._members.is_member(host.machine):
                return f"{host.address} is not a member: {host.is_running and host.machine.node.waiting_for}; {latest}"
        return None if latest.voters == self.hosts.keys() else f"the members are {latest}"

    def _await(self, missing: Callable[[], str | None]) -> None:
        deadline = self.loop.now + HEALING
        while (what := missing()) is not None:
            if self.loop.now > deadline:
                raise Violation("progress", f"{HEALING} s after the last fault, {what}")
            self.loop.run_until(self.loop.now + 0.5)

    def _recover(self) -> None:
        """End all faults, and give just enough voters their directories back."""
        for host in self.hosts.values():
            for volume in host.volumes:
                volume.disk.fault = None
        self.cluster.network.heal()
        self.heal()
        self.loop.run_until(self.loop.now + 10.0)
        latest = self._members.latest
        can_spare_one = len(latest.voters) >= 3 and self._last_change == latest.index
        self._mount_voters(self.rng.choice(sorted(latest.voters)) if can_spare_one else None)
        self._await(self._unsettled)

    def run(self) -> None:
        """Run the seed. Raises `Violation`."""
        rng = self.rng
        self._create_cluster()
        for _ in range(rng.choice((5, 10, 20))):
            self.loop.after(rng.uniform(0.0, FAULTS), partial(self._strike, rng.choice(list(self.hosts.values()))))
        self._keep_writing()
        self._end_outages()
        self.loop.run_until(FAULTS)
        self._recover()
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
        self.counts["displaced directories"] += len(self._displaced)


def simulate(seed: int) -> Counter[str]:
    """Run one seed, and return what happened how often. A `Violation` gets the end of the trace as a note."""
    with new_cluster(seed, 5 if seed % 4 == 3 else 3, OPTIONS) as cluster, closing(FaultySite(cluster)) as site:
        try:
            site.run()
        except Violation as violation:
            again = f"again: python -m tests.simulator.peer_lists --start {seed} --seeds 1"
            violation.add_note("\n".join([*[line for line in site.trace.lines() if " send " not in line][-80:], again]))
            raise
        finally:
            site.faulty = False
        return site.counts


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.simulator.peer_lists", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    counts = sum(map(simulate, range(options.start, options.start + options.seeds)), Counter[str]())
    print(f"{options.seeds:,} seeds: " + ", ".join(f"{count:,} {what}" for what, count in counts.most_common()))
    print(f"{time.process_time() / options.seeds:.3f} s of CPU a seed")


if __name__ == "__main__":
    main()
