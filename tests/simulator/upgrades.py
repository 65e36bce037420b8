"""Machines that start with an older release and are upgraded one by one, at random times.

Rules:

1. An older release is simulated by a node that knows only a lower feature level. It would behave differently only with
   data that it can't read, and `checks.levels` makes sure that it never gets any.
2. The release changes while the process is down, after a crash or a normal stop. The older release may be installed
   again as long as the disk is not marked with the new level. After that, the package refuses to start it.
3. A machine that joins may run the older release only if no disk is marked, because otherwise it would be refused.
4. In runs with mixed releases, one existing operation plays the part of those that the current level adds.
"""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from replidict.fsm import commands as cmd
from replidict.storage.schema import level_of
from replidict.version import LEVEL, OLDEST, THIS, Release
from tests.simulator.checked_cluster import Cluster
from tests.simulator.disk import disk_of
from tests.simulator.machines import Machine

ADDED = cmd.SetDefault
"""The operation that counts as new in the current level (rule 4)."""


def _can_read(release: Release, machine: Machine) -> bool:
    """Whether a release can read the machine's disk."""
    return level_of(disk_of(machine).format) <= release.level


class Upgrades:
    """Assigns and upgrades the releases of a run. Some runs use the current release everywhere."""

    def __init__(self, cluster: Cluster, rng: random.Random, *, may_mix: bool = True) -> None:
        self._cluster = cluster
        self._rng = rng
        self.mixed = rng.random() < 0.4 and may_mix
        self._interval = rng.choice((2.0, 5.0, 15.0))
        self._downgrades = rng.choice((0.0, 0.1, 0.4))
        self._stopped = False
        self.count = 0

    @contextmanager
    def in_force(self) -> Iterator[None]:
        """Make `ADDED` require the current feature level within the block, if this run mixes releases."""
        with mock.patch.object(ADDED, "level", LEVEL if self.mixed else ADDED.level):
            yield

    def start(self) -> None:
        """Draw the first release of each machine. Must be called before the machines are started."""
        if self.mixed:
            for machine in self._cluster.machines.values():
                machine.release = self._rng.choice((OLDEST, THIS))
            self._cluster.on_machine.append(self._new_machine)
            self._next()

    def _new_machine(self, machine: Machine) -> None:
        if not self._stopped and all(_can_read(OLDEST, each) for each in self._cluster.machines.values()):
            machine.release = self._rng.choice((OLDEST, THIS))

    def _next(self) -> None:
        self._cluster.loop.after(self._rng.expovariate(1 / self._interval), self._replace)

    def _replace(self) -> None:
        if self._stopped:
            return
        machine = self._rng.choice(list(self._cluster.machines.values()))
        if machine.release is not THIS:
            self._install(machine)
        elif self._rng.random() < self._downgrades and not machine.paused:
            machine.close()
            if _can_read(OLDEST, machine):
                machine.release = OLDEST
                self._cluster.trace.note("upgrades", "downgrade", machine.address)
            if not (machine.removed or machine.diskless):
                machine.start()
        self._next()

    def _install(self, machine: Machine) -> None:
        running = machine.node is not None
        if machine.paused or self._rng.random() < 0.5:
            machine.crash()
        else:
            machine.close()
        machine.release = THIS
        self.count += 1
        self._cluster.trace.note("upgrades", "upgrade", machine.address)
        if running and not (machine.removed or machine.diskless):
            machine.start()

    def finish(self) -> None:
        """Upgrade all machines that still run the older release."""
        self._stopped = True
        for machine in self._cluster.machines.values():
            if machine.release is not THIS:
                self._install(machine)
