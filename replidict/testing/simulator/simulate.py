"""`simulate`: runs a program on several simulated machines, in simulated time, and injects faults."""

import gc
import logging
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from replidict.calls.arguments import is_coroutine_function
from replidict.options import Options, Seconds, as_seconds
from replidict.testing.simulator.loop import Violation
from replidict.testing.simulator.machine import Machine, World
from replidict.testing.simulator.network import SILENCE_TIMEOUT
from replidict.testing.simulator.programs import Program, Workload

# -- faults -----------------------------------------------------------------------------------------------------------


LONGEST_HANG = 4.0
"""The longest time for which a disk hangs, in seconds. That is enough for several elections, and for a lease to end."""


class Nemesis:
    """Injects random faults until `stop` is called."""

    def __init__(
        self, cluster: World, rng: random.Random, *, drift: float, kinds: Sequence[str], pace: tuple[float, float]
    ) -> None:
        """`drift` is the largest relative error of a clock's speed. `pace` contains the average interval between faults
        and the average duration of a fault, in seconds."""
        self._cluster = cluster
        self._rng = rng
        self._drift = drift
        self.kinds = kinds
        self.interval, self._outage = pace
        self.counts: Counter[str] = Counter()
        self._stopped = False
        self._table: dict[str, Callable[[], bool]] = {
            "crash": partial(self._crash, self._machine),
            "power loss": partial(self._crash, self._machine, silently=True),
            "crash of the leader": partial(self._crash, self._leader),
            "crash of all": self._crash_all,
            "pause": partial(self._pause, self._machine),
            "pause of the leader": partial(self._pause, self._leader),
            "clock rate": self._change_clock_rate,
            "slow node": self._slow_node,
            "disk hangs": partial(self._hang, self._machine),
            "disk of the leader hangs": partial(self._hang, self._leader),
            "node cut off": partial(self._isolate, self._machine),
            "leader cut off": partial(self._isolate, self._leader),
            "split": self._split,
            "one-way": self._one_way,
            "connection lost": cluster.network.cut_some,
            "slow link": self._slow_link,
            "narrow link": self._narrow_link,
        }

    def stop(self) -> None:
        """End all faults, and start the nodes that are not running."""
        cluster = self._cluster
        cluster.network.heal()
        for machine in cluster.machines.values():
            machine.slowness = 1.0
            machine.next_hang = 0.0
            machine.resume()
            self._start(machine)
        self._stopped = True

    def start(self) -> None:
        """Schedule the next fault."""
        self._cluster.loop.after(self._rng.expovariate(1 / self.interval), self._strike)

    def _strike(self) -> None:
        if self._stopped:
            return
        kind = self._rng.choice(self.kinds)
        if self._table[kind]():
            self.counts[kind] += 1
            self._cluster.trace.note("nemesis", "fault", kind)
        self.start()

    def _later(self, action: Callable[[], object], scale: float = 1.0) -> None:
        def unless_stopped() -> None:
            if not self._stopped:
                action()

        self._cluster.loop.after(self._rng.expovariate(1 / self._outage) * scale, unless_stopped)

    def _machine(self) -> Machine:
        return self._rng.choice(list(self._cluster.machines.values()))

    def _leader(self) -> Machine | None:
        machines = self._cluster.machines.values()
        return next((m for m in machines if m.node is not None and m.node.engine.state.is_leader), None)

    # -- processes --------------------------------------------------------------------------------------------------

    def _start(self, machine: Machine) -> None:
        if machine.node is None and not self._stopped:
            machine.start()

    def revive(self) -> None:
        """Every half second, schedule a restart for each node that is not running."""
        if self._stopped:
            return
        for machine in self._cluster.machines.values():
            if machine.node is None:
                self._later(partial(self._start, machine))
        self._cluster.loop.after(0.5, self.revive)

    def _crash(self, choose: Callable[[], Machine | None], *, silently: bool = False) -> bool:
        machine = choose()
        if machine is None or machine.node is None:
            return False
        machine.crash(silently=silently)
        self._later(partial(self._start, machine))
        return True

    def _crash_all(self) -> bool:
        for machine in self._cluster.machines.values():
            machine.crash()
            self._later(partial(self._start, machine))
        return True

    def _pause(self, choose: Callable[[], Machine | None]) -> bool:
        machine = choose()
        if machine is None or not machine.reachable:
            return False
        machine.pause()
        self._later(machine.resume)
        return True

    def _change_clock_rate(self) -> bool:
        self._machine().set_rate(1 + self._rng.uniform(-self._drift, self._drift))
        return True

    def _slow_node(self) -> bool:
        machine = self._machine()
        machine.slowness = self._rng.choice((1.0, 5.0, 30.0))
        return True

    def _hang(self, choose: Callable[[], Machine | None]) -> bool:
        machine = choose()
        if machine is None or machine.node is None:
            return False
        machine.next_hang = self._rng.uniform(0.0, LONGEST_HANG)
        return True

    # -- the network ------------------------------------------------------------------------------------------------

    def _block(self, directions: list[tuple[str, str]]) -> bool:
        network = self._cluster.network
        network.block(directions)
        # Often block for longer than `SILENCE_TIMEOUT`, so that the nodes drop their connections.
        self._later(partial(network.unblock, directions), 1 + SILENCE_TIMEOUT * self._rng.random())
        return True

    def _directions_of(self, address: str) -> list[tuple[str, str]]:
        others = [other for other in self._cluster.machines if other != address]
        return [(address, other) for other in others] + [(other, address) for other in others]

    def _isolate(self, choose: Callable[[], Machine | None]) -> bool:
        machine = choose()
        return machine is not None and self._block(self._directions_of(machine.address))

    def _split(self) -> bool:
        addresses = list(self._cluster.machines)
        if len(addresses) < 2:
            return False
        self._rng.shuffle(addresses)
        at = self._rng.randint(1, len(addresses) - 1)
        left = addresses[:at]
        right = addresses[at:]
        return self._block([pair for a in left for b in right for pair in ((a, b), (b, a))])

    def _one_way(self) -> bool:
        address = self._machine().address
        outward = self._rng.random() < 0.5
        pairs = [pair for pair in self._directions_of(address) if (pair[0] == address) is outward]
        return self._block([pair for pair in pairs if self._rng.random() < 0.7])

    def _slow_link(self) -> bool:
        a, b = self._rng.sample(list(self._cluster.machines), 2)
        network = self._cluster.network
        network.slow[a, b] = self._rng.choice((10.0, 50.0, 200.0))
        self._later(partial(network.slow.pop, (a, b), None))
        return True

    def _narrow_link(self) -> bool:
        """Limit the bandwidth of all connections of one machine."""
        network = self._cluster.network
        rate = self._rng.choice((10_000.0, 30_000.0, 200_000.0))
        for direction in self._directions_of(self._machine().address):
            network.bandwidth[direction] = rate
            self._later(partial(network.bandwidth.pop, direction, None), 3.0)
        return True


# -- simulate ---------------------------------------------------------------------------------------------------------
#
# Rules:
#
# 1. A run depends only on the arguments of `simulate`: not on real time, the iteration order of sets or the scheduling
#    of threads.
# 2. After the given number of seconds, all faults end. The programs then get some time to finish, and after that the
#    nodes get some time to catch up with each other. `check` is called last.


FAULTS: dict[str, tuple[str, ...]] = {
    "crash": ("crash", "crash of the leader", "crash of all", "power loss"),
    "pause": ("pause", "pause of the leader"),
    "partition": ("node cut off", "leader cut off", "split", "one-way", "connection lost"),
    "slow network": ("slow link", "narrow link"),
    "slow disk": ("slow node", "disk hangs", "disk of the leader hangs"),
    "clock": ("clock rate",),
}
"""The kinds of faults that `simulate` accepts, each with its variants in `Nemesis`."""

ALONE = ("crash", "pause", "slow disk", "clock")
"""The kinds of faults that are possible even if there is only one machine."""

FINISHING = 15.0
"""How long programs may take to finish after the last fault, in simulated seconds. After that, they are cancelled."""

LEAVING = 15.0
"""How long cancelled programs may take to end, in simulated seconds. After that, the nodes get the same amount of time
to catch up with each other."""

DRIFT = 0.04
"""The largest relative error in the speed of a machine's clock."""

KEPT = 2_000
"""The number of trace lines to keep. They show the injected faults and what the programs write, but not the messages
between nodes."""

SHOWN = 40
"""The number of trace lines in the message of `SimulationFailed`."""


class SimulationFailed(AssertionError):
    """A simulated workload or its check has failed. A run with the same seed fails in the same way."""

    def __init__(self, seed: int, trace: list[str], why: str) -> None:
        super().__init__(seed, trace, why)
        self.seed = seed
        """The seed of the run. Pass it to `simulate` to reproduce the failure."""
        self.trace = trace
        """The last lines of the trace. Each line says what happened, when and where."""
        self.why = why

    def __str__(self) -> str:
        lines = self.trace[-SHOWN:]
        of_programs = [line for line in self.trace if line.split()[1:2] == ["program"]]
        if of_programs and of_programs[-1] not in lines:  # the faults went on long after the programs had ended
            lines = [*of_programs[-SHOWN // 2 :], "...", *lines[-SHOWN // 2 :]]
        last = "\n".join(lines)
        return f"seed {self.seed}: {self.why}\n{last}\nIt fails again with simulate(..., seed={self.seed})."


@dataclass(frozen=True)
class SimulationResult:
    """The result of a successful run."""

    seed: int
    nodes: int
    seconds: float
    digest: str
    """A digest of all events. Two runs with the same digest were identical."""

    trace: list[str] = field(repr=False)
    """The last lines of the trace. Each line says what happened, when and where."""

    faults: Counter[str]
    """The number of injected faults, by variant."""


def simulate(
    workload: Workload,
    *,
    seed: int = 0,
    nodes: int = 3,
    seconds: Seconds = 60.0,
    faults: Collection[str] = tuple(FAULTS),
    check: Callable[[list[Any]], object] | None = None,
) -> SimulationResult:
    """Run a program on several simulated machines, and inject faults.

    The machines, the network, the disks and the clocks are simulated, but the nodes run the real code. The seed
    determines which faults happen, and when. Simulating a minute takes about half a second.

    A variable that the workloads share sees all machines at once, which no real process can. Allow for that in your
    checks: a paused process still believes that it holds its lock, until it wakes up and `held.check()` raises.

    Args:
        workload: `async def workload(d, node, random)`. `d` is the `AsyncDict` on the machine with the index `node`,
            and `random` is a seeded `random.Random`. The workload runs on every machine. It is started again if the
            machine crashes, or if the workload raises a `ReplidictError` or a `TimeoutError`. Only asyncio uses
            simulated time, so the workload must not use threads, files or the module `time`.
        seed: The seed of all random decisions.
        nodes: The number of machines.
        seconds: How long to inject faults, in simulated seconds. The workloads then get some more time to finish before
            they are cancelled.
        faults: The kinds of faults that may happen: any keys of `FAULTS`. With an empty tuple, there are no faults.
        check: `check(dicts)` is called at the end, when all nodes have applied the same entries. `dicts` contains one
            dict for each node. These dicts support only plain reads. If `check` is a coroutine function, it gets an
            `AsyncDict` for each node instead. The simulation fails if `check` raises an error or returns False.

    Returns:
        A `SimulationResult`.

    Raises:
        SimulationFailed: The workload or `check` raised an error, such as an `AssertionError`.
        ValueError: An argument is invalid.

    Example:
        >>> async def count(d, node, random):  # doctest: +SKIP
        ...     await d.increment("visits")
        >>> def check(dicts):  # doctest: +SKIP
        ...     assert dicts[0]["visits"] >= 3
        >>> simulate(count, seed=7, check=check)  # doctest: +SKIP
    """
    seconds = as_seconds(seconds)
    _check_arguments(workload, nodes, seconds, faults)
    with _quiet(), ExitStack() as end:
        if gc.isenabled():
            # Collecting a `Held` releases its lock, and the timing of garbage collection varies between runs.
            gc.disable()
            end.callback(gc.enable)
        directory = Path(end.enter_context(tempfile.TemporaryDirectory(prefix="replidict-")))
        addresses = [f"n{number}:7000" for number in range(nodes)]
        world = World(seed, addresses, Options(), directory, keep_trace=KEPT, shows_messages=False)
        end.callback(world.destroy)
        try:
            return _Run(world, workload, seconds, faults).through(check)
        except Violation as violation:
            raise SimulationFailed(seed, world.trace.lines(), f"the simulated nodes: {violation}") from violation


def _check_arguments(workload: object, nodes: object, seconds: object, faults: Collection[str]) -> None:
    if not is_coroutine_function(workload):
        raise ValueError(f"workload={workload!r}: must be a coroutine function that takes (d, node, random)")
    if isinstance(nodes, bool) or not isinstance(nodes, int) or nodes < 1:
        raise ValueError(f"nodes={nodes!r}: must be a positive number of machines")
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds < 1e6:
        raise ValueError(f"seconds={seconds!r}: must be a positive number of seconds, less than a million")
    if set(faults) - FAULTS.keys() or isinstance(faults, str):
        raise ValueError(f"faults={faults!r}: must be a collection of these names: {', '.join(map(repr, FAULTS))}")


@contextmanager
def _quiet() -> Iterator[None]:
    """Disable logging by `replidict`, because the injected faults would cause many messages."""
    logger = logging.getLogger("replidict")
    level = logger.level
    logger.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        logger.setLevel(level)


class _Run:
    """One run of `simulate`."""

    def __init__(self, world: World, workload: Workload, seconds: float, faults: Collection[str]) -> None:
        self._world = world
        self._seconds = seconds
        # The seed decides the speed of the network and the disks, and which few kinds of faults this run has.
        rng = random.Random(f"seed {world.seed} simulation")
        world.network.delay = rng.choice(((0.0002, 0.002), (0.001, 0.02), (0.0001, 0.08)))
        world.fsync_time = rng.choice((0.0003, 0.002, 0.02))
        possible_groups = [group for group in FAULTS if group in faults and (len(world.machines) > 1 or group in ALONE)]
        groups = rng.sample(possible_groups, min(len(possible_groups), rng.choice((2, 3))))
        kinds = [kind for group in groups for kind in rng.sample(FAULTS[group], min(2, len(FAULTS[group])))]
        pace = rng.choice((1.0, 2.0, 5.0)), rng.choice((0.5, 2.0, 5.0))  # the interval between faults, and their length
        self._nemesis = Nemesis(world, rng, drift=DRIFT, kinds=kinds, pace=pace)
        world.trace.note("seed", str(world.seed), f"{kinds} every {pace[0]:g} s, for {pace[1]:g} s")
        machines = world.machines.values()
        self._programs = [Program(workload, machine, i, world.seed) for i, machine in enumerate(machines)]

    def through(self, check: Callable[[list[Any]], object] | None) -> SimulationResult:
        """Run the workload with faults, let it finish, and call `check`."""
        world = self._world
        world.start()
        if self._nemesis.kinds:
            self._nemesis.start()
            self._nemesis.revive()
        self._run_for(self._seconds, lambda: False)
        self._nemesis.stop()
        world.trace.note("seed", "faults end")
        self._run_for(FINISHING, self._have_programs_ended)
        for program in self._programs:
            program.cancel()
        self._run_for(LEAVING, self._have_programs_ended)
        if not self._have_programs_ended():
            self._fail(f"a workload was cancelled, and has not ended within {LEAVING:g} s")
        self._run_for(LEAVING, self._is_settled)
        if not self._is_settled():
            self._fail(f"the faults have ended, but the nodes did not reach the same state within {LEAVING:g} s")
        if check is not None:
            self._check(check)
        trace = world.trace
        return SimulationResult(
            world.seed, len(self._programs), self._seconds, trace.digest(), trace.lines(), self._nemesis.counts
        )

    def _run_for(self, seconds: float, enough: Callable[[], bool]) -> None:
        """Run for `seconds`, or until `enough` returns True. Raises `SimulationFailed` if a program fails."""
        loop = self._world.loop
        loop.run_until(loop.now + seconds, lambda: enough() or any(each.error for each in self._programs))
        for program in self._programs:
            if program.error is not None:
                self._fail(f"{program.name}: {_describe_error(program.error)}", program.error)

    def _have_programs_ended(self) -> bool:
        return all(program.done for program in self._programs)

    def _is_settled(self) -> bool:
        """Whether all nodes are running and have applied the whole log, and no write is pending."""
        nodes = [machine.node for machine in self._world.machines.values()]
        leaders = [node for node in nodes if node is not None and node.engine.state.is_leader]
        return len(leaders) == 1 and all(
            node is not None
            and node.engine.state.term == leaders[0].engine.state.term
            and node.engine.state.last_applied == leaders[0].engine.log.last_index
            and not node.proposals.busy
            for node in nodes
        )

    def _check(self, check: Callable[[list[Any]], object]) -> None:
        """Call the user's `check`. Raises `SimulationFailed` if it raises an error or returns False."""
        dicts = [program.async_dict for program in self._programs]
        try:
            if is_coroutine_function(check):
                task = self._programs[0].run(check(dicts))  # type: ignore[arg-type]  # it is a coroutine
                self._run_for(FINISHING, task.done)
                if not task.done():
                    self._fail(f"check has not ended within {FINISHING:g} s")
                self._run_for(0.0, lambda: False)  # let tasks that failed at the same moment report their errors
                result = task.result()
            else:
                result = check([each.sync for each in dicts])
        except SimulationFailed:
            raise
        except Exception as error:  # noqa: BLE001 -- any error of the user's `check` is reported
            self._fail(f"check: {_describe_error(error)}", error)
        if result is False:
            self._fail("check returned False")

    def _fail(self, why: str, cause: BaseException | None = None) -> None:
        raise SimulationFailed(self._world.seed, self._world.trace.lines(), why) from cause


def _describe_error(error: BaseException) -> str:
    if isinstance(error, BaseExceptionGroup):
        return ", ".join(map(_describe_error, error.exceptions))
    return f"{type(error).__name__}: {error}".removesuffix(": ")
