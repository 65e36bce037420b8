"""Runs the steps of a repair on a simulated machine, for `repairs` and `scenarios.repairs`."""

from collections.abc import Callable
from functools import partial
from math import inf
from unittest import mock

from replidict.messages.client_messages import RepairQuestion, RepairVerdict
from replidict.node.repair import steps
from replidict.node.repair.files import DAMAGED, MEMBER
from replidict.node.repair.steps import Repair, RepairRefusedError
from replidict.storage.directory import FILE_NAME, JOINING, InitialState
from replidict.testing.simulator.loop import Violation
from replidict.testing.simulator.machine import SimulatedNode
from tests.simulator.checked_cluster import Cluster
from tests.simulator.machines import Crash, Machine
from tests.simulator.scenarios.basics import put, until, wait_for_leader

FILE_CHANGES = "write_record", "write_atomically", "set_aside", "remove"


def start(cluster: Cluster) -> tuple[Machine, list[Machine]]:
    """Start the founders, and wait until each has a key and could repair itself. Returns the leader and the others."""
    machines = list(cluster.machines.values())
    cluster.start()
    put(wait_for_leader(cluster), -1)
    until(
        cluster,
        lambda: all((each.directory / MEMBER).exists() and each.node.machine.revision for each in machines),
        "all can repair themselves",
    )
    first = wait_for_leader(cluster)
    return first, [each for each in machines if each is not first]


def compact(machine: Machine) -> None:
    """Have a node delete its applied log entries, so that a member that lacks them needs a snapshot."""
    if machine.alive:
        machine.node.call(partial(machine.node.store.tidy, 0))


class DamagedMachine:
    """Damages a machine's disk, and then does what `node.cluster.repairing` and a supervisor do."""

    def __init__(self, machine: Machine, crash_at: float = inf) -> None:
        """The repair crashes before its change number `crash_at` to a file."""
        self.machine = machine
        self.cluster = machine.cluster
        self.crash_at = crash_at
        self.crashes = 0
        self.old_id = machine.disk.node_id
        self.repair: Repair | None = None
        self.refusal = ""
        self.questions: list[RepairQuestion] = []
        self.delay: Callable[[], float] = lambda: 0.001
        self.after_answer: Callable[[Machine], object] = lambda asked: None
        self._changes = 0
        self._shown = machine.node.machine.revision if machine.alive and machine.node.is_readable else 0
        self._database = machine.directory / FILE_NAME
        self._database.write_text(self.old_id)
        (machine.directory / "mark").touch()
        machine.crash()
        machine.diskless = True
        machine.before_step = self._check_reads
        self._step(self._open)

    @property
    def is_untouched(self) -> bool:
        return self._database.exists() and self._database.read_text() == self.old_id

    @property
    def is_repaired(self) -> bool:
        machine = self.machine
        kept = [path.read_text() for path in (machine.directory / DAMAGED).rglob(FILE_NAME)]
        return machine.alive and machine.node.is_readable and self.old_id in kept

    def _check_reads(self, node: SimulatedNode) -> None:
        if (node.is_readable or node.is_unconfirmed) and node.machine.revision < self._shown:
            raise Violation("plain reads", f"{self.machine.address} shows {node.machine.revision} after {self._shown}")

    def _step(self, step: Callable[[], None]) -> None:
        """Run a step, in which the process may crash."""
        crashing = {name: partial(self._change_file, getattr(steps, name)) for name in FILE_CHANGES}
        try:
            with mock.patch.multiple(steps, **crashing):
                step()
        except RepairRefusedError as refusal:
            self.refusal = str(refusal)
        except Crash:
            self.crash()

    def _change_file(self, change: Callable[..., None], *arguments: object) -> None:
        self._changes += 1
        if self._changes == self.crash_at:
            raise Crash
        change(*arguments)
        directory = self.machine.directory
        if self.is_untouched and not (directory / "mark").exists():
            raise Violation("repair", f"{self.machine.address} has a damaged database without the mark that shows it")
        if not self._database.exists() and not (directory / JOINING).exists():
            raise Violation("one cluster", f"an earlier release would create a cluster on {self.machine.address}")

    def crash(self) -> None:
        """Kill the process that repairs, and start it again soon."""
        self.crashes += 1
        self._stop_answering()
        self.cluster.loop.after(self.machine.rng.uniform(0.0, 0.5), partial(self._step, self._open))

    def _stop_answering(self) -> None:
        self.repair = None
        self.cluster.answers_at.pop(self.machine.location, None)

    def _open(self) -> None:
        cluster = self.cluster
        machine = self.machine
        self.repair = Repair.resume(machine.directory)
        if self.repair is None and self.is_untouched:
            self.repair = Repair.begin(machine.directory, "damaged", cluster.new_identity(), cluster.loop.now)
        if self.repair is not None:
            cluster.answers_at[machine.location] = self.repair.record.new_id
            cluster.loop.after(0.0, partial(self._step, partial(self._ask, self.repair)))
        elif self._database.exists():
            self._start_successor()
        else:
            raise Violation("one cluster", f"{machine.address} has forgotten its repair")

    def _ask(self, repair: Repair) -> None:
        if repair is self.repair:
            question = repair.question(self.machine.location, self.machine.voter_count or 0)
            self.questions.append(question)
            for address in repair.record.old.peers:
                self.cluster.loop.after(self.delay(), partial(self.deliver, self.cluster.machines[address], question))
            self.cluster.loop.after(0.1, partial(self._step, partial(self._ask, repair)))

    def deliver(self, asked: Machine, question: RepairQuestion) -> None:
        """Let a question arrive at a machine."""
        loop = self.cluster.loop
        repair = self.repair

        def answer() -> None:
            verdict = asked.node.repair_coordinator.answer(question)
            if repair is not None and repair.record.new_id == question.new_id:
                loop.after(self.delay(), partial(self._step, partial(self._on_verdict, repair, verdict)))
            if verdict.outcome != "elsewhere":
                self.after_answer(asked)

        if asked.alive and not self.cluster.network.blocked[self.machine.address, asked.address]:
            call = asked.node.call(answer, lambda: loop.after(0.0, call.result))

    def _on_verdict(self, repair: Repair, verdict: RepairVerdict) -> None:
        if repair is self.repair and repair.on_verdict(verdict, partial(self._change_file, self._create_database)):
            self._start_successor()

    def _create_database(self, beginning: InitialState) -> None:
        self._database.write_text(beginning.node_id)
        self.machine.replace_disk(beginning)
        self.machine.diskless = True  # until the repair is closed

    def _start_successor(self) -> None:
        self._stop_answering()
        self.machine.diskless = False
        self.machine.start()
