"""Clones: second processes of a member, each on a copy of that member's disk.

A clone is a real node. The checker doesn't observe it, because it is expected to break every rule. It must never be
connected to anybody who could know of the original.
"""

import copy
import tempfile
from pathlib import Path
from typing import override

from replidict.errors import ReplidictError
from replidict.storage.directory import DIVERGED
from replidict.testing.simulator.network import Event
from tests.simulator.machines import CountingDisk, Machine, Observer


class Clone(Machine):
    """A machine with a copy of another machine's disk, and the same address."""

    def __init__(self, original: Machine) -> None:
        """Copy the disk, without starting the node."""
        world = copy.copy(original.cluster)
        world.observer = Observer()
        world.counters = dict(world.counters)
        world.directory = Path(tempfile.mkdtemp(dir=world.directory))
        world.new_disk = lambda machine, beginning: CountingDisk(machine.address, beginning)
        super().__init__(world, original.address, world.founding([original.address]))
        original.disk._anchor.backup(self.disk._anchor)
        self.disk.node_id = original.disk.node_id
        self.release = original.release
        self.original = original
        self.endpoint = f"{self.address} clone {len(world.network.ends)}"
        self.differs = True  # it may stop although its disk has no fault
        self.failure: ReplidictError | None = None
        world.network.ends[self.endpoint] = self
        original.cluster.clones.append(self)

    @override
    def stop(self, failure: ReplidictError) -> None:
        self.failure = failure
        super().stop(failure)

    @property
    def stopped_for_good(self) -> bool:
        """Whether it has stopped as a duplicate, and left a note that keeps it from being started again."""
        return "already running" in str(self.failure) and (self.directory / DIVERGED).exists()


class ShortLivedClone(Clone):
    """A clone for random runs. While the original is down or cut off, nobody can tell a clone from a restart with an
    older disk, which Raft doesn't survive. So this clone dies as soon as a node accepts it."""

    @override
    def receive(self, event: Event) -> None:
        if event[0] in ("answer", "farewell"):
            self.crash()
        else:
            super().receive(event)
