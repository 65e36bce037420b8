"""Injects all kinds of faults: those of `replidict.testing`, and faults of disks, snapshots, backups and the network.

With all kinds at once, a cluster would hardly ever make progress. So each seed uses only a few kinds ("swarm testing"),
and leaves time between faults, in some seeds more than in others.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, override

from replidict.local_copy.proposals import do_nothing
from replidict.storage import snapshot
from replidict.testing.simulator.machine import SimulatedNode
from replidict.testing.simulator.simulate import Nemesis
from tests.simulator.clones import ShortLivedClone
from tests.simulator.disk import POINTS, Fault, disk_of
from tests.simulator.machines import Machine, World

KINDS = (
    "crash", "power loss", "crash of the leader", "crash of all", "crash at a statement", "I/O error",
    "I/O error on all", "disk full", "disk full on all", "pause", "pause of the leader", "transfer", "clock rate",
    "slow node", "node cut off", "leader cut off", "leader reaches few", "split", "one-way", "connection lost",
    "slow link", "damaged snapshot", "backups",
)  # fmt: skip
"""Most kinds of faults. Each seed draws them in this order, so a change of the order changes all runs."""


class AllFaults(Nemesis):
    def __init__(
        self,
        cluster: World,
        rng: random.Random,
        *,
        drift: float,
        kinds: Sequence[str] | None = None,
        changes: Mapping[str, Callable[[], bool]] | None = None,
    ) -> None:
        """`changes`: functions that change the members, by name. Some of them are used like faults."""
        refusals: dict[str, Callable[[], bool]] = {"refused": self._refuse, "leader refused": self._refuse_leader}
        if kinds is None:
            share = rng.choice((0.15, 0.3, 0.5))
            kinds = [kind for kind in KINDS if rng.random() < share] or ["crash"]
            if changes is not None:
                share = rng.choice((0.3, 0.6, 1.0))
                drawn = [kind for kind in changes if rng.random() < share] or [next(iter(changes))]
                kinds += drawn * rng.choice((1, 1, 2))
            other = random.Random(f"{cluster.seed} refusals")
            kinds += [kind for kind in refusals if other.random() < 0.2]
            kinds += [kind for kind in ("clone", "narrow link") if other.random() < 0.25]
            kinds += ["outage"] if random.Random(f"{cluster.seed} outage").random() < 0.3 else []
            kinds += [kind for kind in ("disk hangs", "disk of the leader hangs") if other.random() < 0.2]
            links = random.Random(f"{cluster.seed} links")
            kinds += [kind for kind in ("narrow one way", "large messages stall") if links.random() < 0.15]
            closes = random.Random(f"{cluster.seed} closes")
            kinds += [kind for kind in ("close", "close of all") if closes.random() < 0.25]
        pace = rng.choice((0.3, 1.0, 2.0, 5.0)), rng.choice((0.05, 0.5, 2.0, 5.0))
        super().__init__(cluster, rng, drift=drift, kinds=kinds, pace=pace)
        self._table |= {
            "crash at a statement": partial(self._disk, crash=True),
            "I/O error": partial(self._disk, crash=False),
            "I/O error on all": self._disk_all,
            "disk full": self._full,
            "disk full on all": self._full_all,
            "transfer": self._transfer,
            "leader reaches few": self._leader_reaches_few,
            "damaged snapshot": self._damage,
            "backups": self._back_up,
            "clone": self._clone,
            "close": lambda: self._close(self._rng.choice((self._leader(), None)) or self._machine()),
            "close of all": self._close_all,
            "outage": self._outage_with_reboots,
            "narrow one way": partial(self._limit_one_way, cluster.network.bandwidth, (3_000, 10_000, 30_000)),
            "large messages stall": partial(self._limit_one_way, cluster.network.mtu, (300, 1400)),
            **refusals,
            **(changes or {}),
        }

    @override
    def stop(self) -> None:
        for machine in self._cluster.machines.values():
            disk_of(machine).full = False
            disk_of(machine).fault = None
            machine.before_job = do_nothing
            machine.before_step = do_nothing
        for clone in self._cluster.clones:
            clone.crash()
        super().stop()

    @override
    def _start(self, machine: Machine) -> None:
        if machine.node is None:
            disk_of(machine).full = False
        if not (machine.removed or machine.diskless):
            super()._start(machine)

    @override
    def _machine(self) -> Machine:
        return self._rng.choice([m for m in self._cluster.machines.values() if not m.removed])

    def _close(self, machine: Machine) -> bool:
        """Close a node cleanly, and start it again later, perhaps after a reboot."""
        if self._stopped or not machine.reachable:
            return False
        self._cluster.checker.states.close(machine)
        if self._rng.random() < 0.5:
            machine.reboot(self._rng.uniform(1.0, 100.0))
        self._later(partial(self._start, machine))
        return True

    def _close_all(self) -> bool:
        """Close all nodes at about the same time, so that the last ones have no majority."""
        for machine in self._cluster.machines.values():
            self._cluster.loop.after(self._rng.uniform(0.0, 0.5), partial(self._close, machine))
        return True

    def _outage_with_reboots(self) -> bool:
        """Kill all nodes. Some machines are rebooted, or their disks move to machines with any other uptime, so only
        the rest can count the downtime."""
        self._crash_all()
        for machine in self._cluster.machines.values():
            if self._rng.random() < 0.5:
                machine.reboot(self._rng.uniform(1.0, 20_000.0))
        return True

    def _limit_one_way(self, limits: dict[tuple[str, str], Any], choices: Sequence[int]) -> bool:
        """Limit either what a machine sends or what it receives. It is often the leader."""
        address = (self._rng.choice((self._leader(), None)) or self._machine()).address
        sends = self._rng.random() < 0.5
        limit = self._rng.choice(choices)
        for other in self._cluster.machines:
            direction = (address, other) if sends else (other, address)
            limits[direction] = limit
            self._later(partial(limits.pop, direction, None), 3.0)
        return True

    def _clone(self) -> bool:
        """Start a copy of a running node, often of the leader. The copy may reach only some of the others."""
        original = self._rng.choice((self._leader(), self._machine()))
        if original is None or original.node is None:
            return False
        clone = ShortLivedClone(original)
        others = [other for other in self._cluster.machines if self._rng.random() < 0.3]
        self._cluster.network.block([(clone.endpoint, other) for other in others])
        clone.start()
        self._cluster.loop.after(self._rng.uniform(0.5, 5.0), clone.crash)
        return True

    def _transfer(self) -> bool:
        machine = self._leader()
        if machine is None or machine.node is None or not machine.node.engine.transfer.begin():
            return False
        machine.wake()
        return True

    def _fault(self, crash: bool) -> Fault:
        point = self._rng.choice(POINTS)
        skip = self._rng.randint(0, 3)
        return Fault(point, skip, crash, memory=skip % 2 == 1)

    def _disk(self, *, crash: bool) -> bool:
        disk_of(self._machine()).fault = self._fault(crash)
        return True

    def _disk_all(self) -> bool:
        for machine in self._cluster.machines.values():
            disk_of(machine).fault = self._fault(crash=False)
        return True

    def _free(self, machine: Machine) -> None:
        disk_of(machine).full = False

    def _full(self) -> bool:
        machine = self._machine()
        disk_of(machine).full = True
        self._later(partial(self._free, machine))
        return True

    def _full_all(self) -> bool:
        for machine in self._cluster.machines.values():
            disk_of(machine).full = True
            self._later(partial(self._free, machine))
        return True

    def _back_up(self) -> bool:
        machine = self._machine()
        back_up(machine, crashes=self._rng.random() < 0.5)
        self._later(partial(setattr, machine, "before_step", do_nothing))
        return True

    def _damage(self) -> bool:
        for machine in self._cluster.machines.values():
            damage_next_snapshot(machine)
        return True

    def _leader_reaches_few(self) -> bool:
        """Cut the leader off from a majority, and crash it soon afterwards."""
        leader = self._leader()
        if leader is None:
            return False
        others = [other for other in self._cluster.machines if other != leader.address]
        self._rng.shuffle(others)
        reached = others[: self._rng.randint(0, max(len(others) // 2 - 1, 0))]
        self._block([(leader.address, other) for other in others if other not in reached])
        self._cluster.loop.after(self._rng.uniform(0.0, 1.0), partial(self._then_crash, leader, leader.incarnation))
        return True

    def _then_crash(self, machine: Machine, incarnation: int) -> None:
        if not self._stopped and machine.node is not None and machine.incarnation == incarnation:
            machine.crash()
            self._later(partial(self._start, machine))

    def _refuse(self) -> bool:
        """Let a device between a node and some others refuse connections, as a firewall does."""
        return self._refuse_around(self._machine().address)

    def _refuse_leader(self) -> bool:
        leader = self._leader()
        return leader is not None and self._refuse_around(leader.address)

    def _refuse_around(self, address: str) -> bool:
        share = self._rng.choice((0.5, 0.9))
        others = [other for other in self._cluster.machines if other != address and self._rng.random() < share]
        pairs = [frozenset((address, other)) for other in others]
        network = self._cluster.network
        network.refuse_between(pairs)
        self._later(partial(network.let_through, pairs))
        return bool(pairs)


def back_up(machine: Machine, *, crashes: bool) -> None:
    """Before each step, write all pending rows to the state table, as a backup does.

    If `crashes`, the node crashes once, right after a transaction of such a flush. This happens as soon as one begins
    while the term, the vote or the configuration is not on disk yet.
    """

    def before_step(node: SimulatedNode) -> None:
        nonlocal crashes
        if crashes and node.store.member.pending:
            disk_of(machine).fault = Fault("committed", 0, True)
            crashes = False
        node.call(node.store.flush)

    machine.before_step = before_step


def damage_next_snapshot(machine: Machine) -> None:
    """Damage the next snapshot that this machine checks."""

    def before_job(function: Callable[..., Any], *arguments: Any) -> None:
        if function is not snapshot.load:
            return
        machine.before_job = do_nothing
        path: Path = arguments[0]
        data = bytearray(path.read_bytes())
        used = [position for position, byte in enumerate(data) if byte]  # most bytes of a small file are zero
        for _ in range(machine.rng.choice((1, 5))):
            data[machine.rng.choice(used)] ^= 1 << machine.rng.randrange(8)
        path.write_bytes(data)

    machine.before_job = before_job
