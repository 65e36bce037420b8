"""`python -m tests.simulator.moves --seeds 1000`: members of a cluster with `discover=` change their addresses.

Machines come back at new addresses, at each other's, or all at once. Empty nodes and clones appear at addresses that
others have left. Meanwhile machines crash, pause and are cut off, `discover=` answers late, and every node writes and
reads. No disk is lost, and no operator helps.

Besides the invariants of `checks.invariants`, which count votes and entries by node id:

- A read index includes everything that was committed before the read.
- No node but a clone is refused for good.
- After the last fault, all machines are members, and each shows the present address of every other one.
- Every acknowledged write is on every machine in the end.
"""

import argparse
import random
import time
from collections import Counter
from collections.abc import Callable
from functools import partial

from replidict.local_copy.proposals import Write
from replidict.messages.peer_messages import AddMember, Lineage
from replidict.options import Options
from replidict.storage.directory import InitialState
from replidict.testing.simulator.loop import Violation
from replidict.testing.simulator.machine import CLUSTER_ID
from tests.simulator.checked_cluster import Cluster
from tests.simulator.clones import ShortLivedClone
from tests.simulator.machines import Machine
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios import autopilot
from tests.simulator.scenarios.addresses import start
from tests.simulator.scenarios.basics import leader, put

OPTIONS = Options(
    heartbeat=0.3, election_timeout=1.0, replace_after=4.0, forget_after=8.0, log_retain=10, scrub_bytes_per_second=0
)
FAULTS = 20.0
"""For how many simulated seconds there are faults."""

HEALING = 60.0
"""How long the cluster may take to recover from them."""

NEWCOMERS_MAX = 2


class Moves:
    """One seed."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.loop = cluster.loop
        self.network = cluster.network
        self.rng = random.Random(f"moves {cluster.seed}")
        self.counts = Counter[str]()
        self.writes = dict[str, Write]()
        self.faulty = True
        self._used: set[str] = set()  # all addresses that a machine has had
        self._joining: list[Machine] = []

    @property
    def _machines(self) -> list[Machine]:
        return [each for each in self.cluster.machines.values() if each not in self._joining]

    def _free_address(self) -> str:
        """Return an address that no machine has, mostly one that a machine has left."""
        taken = {each.location for each in self.cluster.machines.values()}
        self._used |= taken
        left = sorted(self._used - taken)
        return self.rng.choice(left) if left and self.rng.random() < 0.8 else f"a{len(self._used)}:7000"

    # -- what every node does ------------------------------------------------------------------------------------------

    def _look_around(self) -> None:
        """As `Discovery` does: learn the addresses of other nodes and, without a leader, the members from them."""
        running = [each for each in self._machines if each.reachable]
        for one in running:
            engine = one.node.engine
            connected = {peer.node_id for peer in engine.peers.values() if peer.connected}
            for other in running:
                is_blocked = self.network.blocked[one.address, other.address]
                if other is not one and other.disk.node_id not in connected and not is_blocked:
                    answer = other.disk.node_id, other.location, other.node.engine.members_are()
                    delay = self.rng.choice((0.01, 0.01, 3.0)) if self.faulty else 0.01
                    self.loop.after(delay, partial(self._learn, one, one.node, *answer))
        self.loop.after(self.rng.uniform(0.5, 2.0), self._look_around)

    def _learn(self, machine, node, node_id, address, members) -> None:
        if machine.node is node:
            if node.engine.state.leader is None:
                node.call(partial(node.engine.on_non_member, members, Lineage()))
            node.call(partial(node.engine.addresses.found, node_id, address))

    def _write(self, machine: Machine) -> Write:
        key = f"key {len(self.writes)}"
        write = put(machine, len(self.writes), key=key)
        self.writes[key] = write
        return write

    def _read(self, machine: Machine) -> None:
        node = machine.node
        committed = self.cluster.checker.logs.highest_commit

        def check(index: int | None) -> None:
            self.counts["reads"] += index is not None
            if index is not None and index < committed:
                raise Violation("read index", f"{machine.address} reads at {index}, and {committed} was committed")

        node.call(lambda: node.engine.read_index.ask(check))

    def _keep_working(self) -> None:
        if self.faulty:
            if (machine := self.rng.choice(self._machines)).alive:
                self.rng.choice((self._write, self._read))(machine)
            self.loop.after(self.rng.uniform(0.0, 0.5), self._keep_working)

    # -- faults --------------------------------------------------------------------------------------------------------

    def _stop(self, machines: list[Machine], longest: float = 3.0) -> None:
        """End the processes of these machines, and start them again later."""
        for machine in machines:
            machine.crash(silently=self.rng.random() < 0.3)
            self.loop.after(longest * self.rng.random() ** 2, partial(self._start, machine))

    def _start(self, machine: Machine) -> None:
        if not machine.alive:
            machine.start()

    def _exchange(self, machines: list[Machine]) -> None:
        """Give each machine the address of the next one."""
        self._stop(machines)
        addresses = [each.location for each in machines]
        for machine, address in zip(machines, [*addresses[1:], addresses[0]], strict=True):
            machine.move(address)

    def _move(self, machines: list[Machine], longest: float = 3.0) -> None:
        self._stop(machines, longest)
        for machine in machines:
            machine.move(self._free_address())

    def _add_newcomer(self, address: str) -> None:
        machine = self.cluster.add(f"e{len(self.cluster.machines)}:7000", self.cluster.founding([address]))
        machine.voter_count = 3
        machine.move(address)
        self.cluster.answers_at[address] = machine.disk.node_id
        self._joining.append(machine)
        self._ask_to_join(machine)

    def _ask_to_join(self, machine: Machine) -> None:
        members = autopilot.members(self.cluster)
        node_id = machine.disk.node_id
        if node_id in members.node_ids.values():
            self._joining.remove(machine)
            del self.cluster.answers_at[machine.location]
            machine.replace_disk(InitialState(CLUSTER_ID, node_id, members.stored()))
            machine.start()
            return
        if (asked := leader(self.cluster)) is not None:
            node = asked.node
            change = AddMember(machine.location, True, node_id, 3)
            node.call(lambda: node.engine.reconfiguration.ask(change, lambda verdict, why: None))
        self.loop.after(0.4, partial(self._ask_to_join, machine))

    def _clone(self, original: Machine) -> None:
        clone = ShortLivedClone(original)
        clone.location = self._free_address()
        self.loop.after(self.rng.uniform(0.0, 2.0), clone.start)
        self.loop.after(6.0, clone.crash)

    def _partition(self, side: list[Machine]) -> None:
        links = autopilot.links(self.cluster, *side)
        self.network.block(links)
        self.loop.after(self.rng.uniform(0.5, 5.0), partial(self.network.unblock, links))

    def _strike(self) -> None:
        rng = self.rng
        machines = self._machines
        rng.shuffle(machines)
        if (first := leader(self.cluster)) is not None and rng.random() < 0.4:
            machines.sort(key=lambda each: each is not first)
        one = machines[0]
        kind = rng.choice(
            ("moves", "swaps", "swaps", "moves of all", "swaps of all", "addresses taken", "clones", "crashes",
             "pauses", "partitions", "partitions")
        )  # fmt: skip
        if kind == "moves":
            self._move([one])
        elif kind == "swaps":
            self._exchange(machines[:2])
        elif kind == "moves of all":
            self._move(machines)
        elif kind == "swaps of all":
            self._exchange(machines)
        elif kind == "addresses taken":
            if self.counts[kind] == NEWCOMERS_MAX:
                return
            address = one.location
            self._move([one], longest=14.0)
            self._add_newcomer(address)
        elif kind == "clones":
            if not one.alive or not one.node.store.member.may_move:
                return
            self._clone(one)
        elif kind == "crashes":
            self._stop([one], longest=12.0)
        elif kind == "pauses":
            one.pause()
            self.loop.after(rng.uniform(0.2, 4.0), one.resume)
        else:
            self._partition(machines[: rng.choice((1, 2))])
        self.counts[kind] += 1

    # -- the run -------------------------------------------------------------------------------------------------------

    def _unsettled(self) -> str | None:
        checks = self.cluster.checker.members
        machines = self.cluster.machines.values()
        if absent := [each.address for each in machines if not each.alive or not checks.is_member(each)]:
            return f"{absent} are not members of {checks.latest}"
        if len(checks.latest.voters) < 3:
            return f"the members are {checks.latest}"
        for machine in machines:
            status = machine.node.status()
            others = tuple(sorted(each.location for each in machines if each is not machine))
            if (status.address, status.peers, status.connected) != (machine.location, others, others):
                return f"{machine.address} at {machine.location} has {status.connected} of {status.peers}, not {others}"
        return None

    def _await(self, missing: Callable[[], str | None]) -> None:
        deadline = self.loop.now + HEALING
        while (what := missing()) is not None:
            if self.loop.now > deadline:
                raise Violation("progress", f"{HEALING} s after the last fault, {what}")
            self.loop.run_until(self.loop.now + 0.5)

    def run(self) -> None:
        """Run the seed. Raises `Violation`."""
        rng = self.rng
        cluster = self.cluster
        start(cluster, standbys=rng.choice((0, 1, 1, 2)))
        for _ in range(rng.choice((4, 8, 12))):
            self.loop.after(rng.uniform(0.0, FAULTS), self._strike)
        self._look_around()
        self._keep_working()
        self.loop.run_until(self.loop.now + FAULTS)
        self.faulty = False
        self.network.heal()
        for machine in self._machines:
            machine.resume()
            self._start(machine)
        self._await(self._unsettled)
        last = [self._write(machine) for machine in self._machines]
        self._await(lambda: None if all(write.answered for write in last) else "a write is not answered")
        acknowledged = [key for key, write in self.writes.items() if write.answered and write.error is None]
        engines = [machine.node.engine for machine in self._machines]
        self._await(lambda: "the logs differ" if len({each.state.last_applied for each in engines}) > 1 else None)
        for engine in engines:
            if lost := [key for key in acknowledged if engine.machine.find(key) is None]:
                raise Violation("durability", f"{engine.address} lacks the acknowledged writes {lost}")
        self.counts["acknowledged writes"] += len(acknowledged)
        self.counts["clones stopped"] += sum(clone.failure is not None for clone in cluster.clones)
        self.counts["names with an id"] += sum("#" in name for name in autopilot.members(cluster).all)


def simulate(seed: int) -> Counter[str]:
    """Run one seed, and return what happened how often. A `Violation` gets the end of the trace as a note."""
    with new_cluster(seed, 3, OPTIONS, keep_trace=4000) as cluster:
        moves = Moves(cluster)
        try:
            moves.run()
        except Violation as violation:
            again = f"again: python -m tests.simulator.moves --start {seed} --seeds 1"
            violation.add_note(
                "\n".join([*[line for line in cluster.trace.lines() if " send " not in line][-80:], again])
            )
            raise
        return moves.counts


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.simulator.moves", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    counts = sum((simulate(seed) for seed in range(options.start, options.start + options.seeds)), Counter[str]())
    print(f"{options.seeds:,} seeds: " + ", ".join(f"{count:,} {what}" for what, count in counts.most_common()))
    print(f"{time.process_time() / options.seeds:.3f} s of CPU a seed")


if __name__ == "__main__":
    main()
