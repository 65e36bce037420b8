"""A simulated cluster whose invariants are checked at every step."""

from functools import partial
from pathlib import Path
from typing import override

from replidict.options import Options
from replidict.storage.directory import InitialState
from tests.simulator.checks.invariants import Checker
from tests.simulator.disk import CheckedDisk
from tests.simulator.machines import Machine, World


class Cluster(World):
    """All machines, with a `checker` that observes everything that happens to them."""

    checker: Checker

    def __init__(
        self, seed: int, addresses: list[str], options: Options, directory: Path, *, keep_trace: int | None = 400
    ) -> None:
        super().__init__(seed, addresses, options, directory, observe=self._check, keep_trace=keep_trace)

    def _check(self, world: World) -> Checker:
        self.checker = Checker(self)
        return self.checker

    @override
    def new_disk(self, machine: Machine, beginning: InitialState) -> CheckedDisk:
        disk = CheckedDisk(machine.address, beginning, partial(self.checker.committed, machine))
        self.checker.members.new_disk(disk)
        return disk


def cluster_of(machine: Machine) -> Cluster:
    assert isinstance(machine.cluster, Cluster)
    return machine.cluster
