"""`python -m tests.simulator.repairs --seeds 1000`: disks are damaged, and their members repair themselves.

The steps, their files and the leader's answers are the package's own. Only the database is in memory, so a file with
its node id stands in for it. Repairs crash before any change to a file, leaders crash after any answer, and questions
are lost, late or repeated. One of three disks is damaged, or two of five, and no operator helps.

Besides the invariants of `checks.invariants`:

- No directory ever looks like a founder's, and no database is left without its mark.
- A successor never shows an older dict than its predecessor did.
- In the end, all machines vote and have every acknowledged write, and the damaged files are still there.
"""

import argparse
import random
from collections import Counter
from functools import partial

from replidict.options import Options
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.damaged_machine import DamagedMachine, compact, start
from tests.simulator.machines import Machine
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios.autopilot import expect, links, members, wait
from tests.simulator.scenarios.basics import leader, put, until

FAULTS = 12.0
"""For how many simulated seconds there are faults."""

HEALING = 60.0
"""How long the cluster may take to recover from them."""


class Repairs:
    """One seed."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.machines = list(cluster.machines.values())
        self.rng = random.Random(f"repairs {cluster.seed}")
        self.counts = Counter[str]()
        self.damaged: list[DamagedMachine] = []
        self.writes = {}
        self.faulty = True

    def _keep_writing(self) -> None:
        if self.faulty:
            if (machine := self.rng.choice(self.machines)).alive:
                key = f"key {len(self.writes)}"
                self.writes[key] = put(machine, len(self.writes), key=key)
            self.loop.after(self.rng.uniform(0.0, 0.1), self._keep_writing)

    def _damage(self, machine: Machine) -> None:
        self.counts["damaged leaders"] += machine is leader(self.cluster)
        damaged = DamagedMachine(machine, crash_at=self.rng.randint(1, 18))
        damaged.delay = lambda: self.rng.choice((0.001, 0.001, 0.02, 4.0)) * self.rng.random()
        damaged.after_answer = self._maybe_crash_leader
        self.damaged.append(damaged)

    def _maybe_crash_leader(self, machine: Machine) -> None:
        if self.faulty and self.rng.random() < 0.08:
            self.counts["leaders crashed"] += 1
            self.loop.after(self.rng.uniform(0.0, 0.004), partial(self._crash, machine))

    def _crash(self, machine: Machine) -> None:
        machine.crash(silently=self.rng.random() < 0.3)
        self.loop.after(2 * self.rng.random() ** 2, partial(self._start, machine))

    def _start(self, machine: Machine) -> None:
        if not machine.alive and not machine.diskless:
            machine.start()

    def _strike(self) -> None:
        rng = self.rng
        network = self.cluster.network
        machine = rng.choice(self.machines + [each.machine for each in self.damaged])
        if rng.random() < 0.3:
            cut = links(self.cluster, machine)
            network.block(cut)
            self.loop.after(rng.uniform(0.2, 2.0), partial(network.unblock, cut))
        else:
            self._crash(machine)
            for damaged in self.damaged:
                if damaged.machine is machine and damaged.repair is not None:
                    damaged.crash()

    def _is_settled(self) -> bool:
        cluster = self.cluster
        return len(members(cluster).voters) == len(self.machines) and all(
            each.alive
            and cluster.checker.members.is_member(each)
            and each.node.engine.state.last_applied == cluster.checker.logs.highest_commit
            for each in self.machines
        )

    def run(self) -> None:
        """Run the seed. Raises `Violation`."""
        rng = self.rng
        cluster = self.cluster
        if rng.random() < 0.5:
            for machine in self.machines:
                machine.voter_count = len(self.machines)
        start(cluster)
        for machine in rng.sample(self.machines, len(self.machines) // 2):
            self.loop.after(rng.uniform(1.0, 4.0), partial(self._damage, machine))
        for _ in range(rng.choice((0, 4, 10))):
            self.loop.after(rng.uniform(1.0, FAULTS), self._strike)
        self._keep_writing()
        wait(cluster, FAULTS)
        self.faulty = False
        wait(cluster, 4.0)
        until(cluster, self._is_settled, "all machines vote, and are up to date", HEALING)
        expect(cluster, all(each.is_repaired for each in self.damaged), "the damaged files are kept")
        acknowledged = [key for key, write in self.writes.items() if write.answered and write.error is None]
        for machine in self.machines:
            if lost := [key for key in acknowledged if machine.node.machine.find(key) is None]:
                raise Violation("durability", f"{machine.address} lacks the acknowledged writes {lost}")
        self.counts["acknowledged writes"] += len(acknowledged)
        self.counts["repairs"] += len(self.damaged)
        self.counts["repairs crashed"] += sum(each.crashes for each in self.damaged)
        self.counts["snapshots"] += cluster.checker.snapshots_installed


def simulate(seed: int) -> Counter[str]:
    """Run one seed, and return what happened how often."""
    options = Options(lease_reads=seed % 3 == 0, replace_after=4.0, forget_after=6.0, scrub_bytes_per_second=0)
    with new_cluster(seed, 5 if seed % 2 else 3, options) as cluster:
        repairs = Repairs(cluster)
        for machine in repairs.machines:
            cluster.loop.after(repairs.rng.uniform(0.0, FAULTS), partial(compact, machine))
        try:
            repairs.run()
        except Violation as violation:
            violation.add_note(f"again: python -m tests.simulator.repairs --start {seed} --seeds 1")
            raise
        return repairs.counts


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.simulator.repairs", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    counts = sum((simulate(seed) for seed in range(options.start, options.start + options.seeds)), Counter[str]())
    print(f"{options.seeds:,} seeds: " + ", ".join(f"{count:,} {what}" for what, count in counts.most_common()))


if __name__ == "__main__":
    main()
