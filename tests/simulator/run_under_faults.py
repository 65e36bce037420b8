"""Runs one seed: a cluster with clients and faults, then the recovery from all faults, and the final checks."""

import random
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

from replidict.options import Options
from replidict.testing.simulator.loop import Violation
from replidict.testing.simulator.simulate import _quiet
from tests.simulator import limits, mutants
from tests.simulator.aimed_faults import LIMITS, AimedFaults, with_frequent_snapshots
from tests.simulator.all_faults import AllFaults
from tests.simulator.checked_cluster import Cluster
from tests.simulator.checks.healing import compare, heal
from tests.simulator.clients import Client, History, Workload, complete_history
from tests.simulator.connected_users import ConnectedPrograms
from tests.simulator.coordinators import Coordinator, nothing_is_left
from tests.simulator.long_entries import LongEntries
from tests.simulator.machines import Machine
from tests.simulator.operators import Operator
from tests.simulator.upgrades import Upgrades
from tests.simulator.watchers import Watchers
from tests.support.linearizability import check


@dataclass
class Result:
    """The result of one seed."""

    seed: int
    nodes: int
    changing: bool
    seconds: float
    connected: bool = False
    aimed: bool = False
    busy: bool = False
    violation: Violation | None = None
    digest: str = ""
    trace: list[str] = field(default_factory=list)
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    cpu: float = 0.0


@contextmanager
def _directory() -> Iterator[Path]:
    base = Path("/dev/shm")
    path = Path(tempfile.mkdtemp(prefix="replidict-simulator-", dir=base if base.is_dir() else None))
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


@contextmanager
def new_cluster(seed: int, nodes: int, options: Options, *, keep_trace: int | None = 400) -> Iterator[Cluster]:
    """Create a cluster without starting it. It is destroyed afterwards."""
    with _directory() as directory, _quiet():
        addresses = [f"n{number}:7000" for number in range(1, nodes + 1)]
        cluster = Cluster(seed, addresses, options, directory, keep_trace=keep_trace)
        try:
            yield cluster
        finally:
            cluster.destroy()


def _draw_options(rng: random.Random, seed: int) -> Options:
    mine = random.Random(f"seed {seed} history")
    heartbeat, election_timeout = rng.choice(((0.1, 0.5), (0.1, 0.5), (0.05, 0.2), (0.2, 1.0)))
    return Options(
        heartbeat=heartbeat,
        election_timeout=election_timeout,
        lease_reads=rng.random() < 0.3,
        log_retain=rng.choice((1, 1, 3, 10, 50, 500)),
        max_command_bytes=rng.choice((300, 2_000, 1 << 20)),
        snapshot_retain=random.Random(f"seed {seed} snapshots").choice((0, 1, 3, 3)),
        history_entries=mine.choice((1, 5, 20, 100, 100_000)),
        history_bytes=mine.choice((2_000, 20_000, 64 << 20)),
        scrub_bytes_per_second=mine.choice((0, 5_000, 20_000)),
    )


KEYS: list[tuple[Hashable, ...]] = [("a", "b", "c"), ("a", "b", "c", "d", "e", "f"), ("a", 1, True, 1.0, "b")]
"""In the last tuple, three keys are equal, so they are one key of the dict."""


def _draw_workload(rng: random.Random, nodes: int) -> Workload:
    spanning = rng.random() < 0.3
    keys: tuple[Hashable, ...] = rng.choice(KEYS)
    if spanning:
        keys = keys[:4]
    return Workload(
        clients=rng.choice((1, 2)) if nodes == 3 else 1,
        pause=rng.choice((0.5, 1.0, 1.5)) * (2.0 if spanning else 1.0),
        timeout=rng.choice(((0.3, 1.0), (0.3, 3.0), (2.0, 5.0))),
        keys=keys,
        spanning=spanning,
        padding=rng.choice((0, 0, 500, 5_000)),
        burst=rng.choice((0.0, 0.0, 0.5)),
    )


def simulate(
    seed: int,
    *,
    nodes: int | None = None,
    changing: bool | None = None,
    connected: bool = False,
    aimed: bool | None = False,
    busy: bool = False,
    seconds: float = 60.0,
    kinds: list[str] | None = None,
    keep_trace: int | None = 400,
    without: str | None = None,
) -> Result:
    """Run one seed. `changing` says whether the members change. With `connected`, the clients are in connected
    processes, and all nodes run this release. With `aimed`, faults are also aimed at events; None does that for odd
    seeds. With `busy`, some entries take long to apply. Violations and unexpected errors are returned in the result,
    not raised."""
    began = time.process_time()
    rng = random.Random(f"seed {seed}")
    drawn = rng.random() < 0.5
    changing = drawn if changing is None else changing
    drawn_nodes = rng.choice((3, 3, 4, 5, 6, 7) if changing else (3, 3, 5))
    nodes = nodes or drawn_nodes
    options = _draw_options(rng, seed)
    workload = _draw_workload(rng, nodes)
    constants = limits.draw(rng, nodes)
    aimed = seed % 2 == 1 if aimed is None else aimed
    if aimed:
        options = with_frequent_snapshots(options)
        constants += LIMITS
    result = Result(seed, nodes, changing, seconds, connected, aimed, busy)
    with (
        limits.patched_limits(constants),
        mutants.without(without),
        mock.patch("replidict.client.remote_copy.holder_at", "a process of {}".format),  # not the real pid and host
        new_cluster(seed, nodes, options, keep_trace=keep_trace) as cluster,
        (upgrades := Upgrades(cluster, random.Random(f"seed {seed} releases"), may_mix=not connected)).in_force(),
    ):
        _draw_world(cluster, rng)
        drift = 0.045 if options.lease_reads else 0.08
        operator = Operator(cluster, random.Random(f"seed {seed} operator"))
        nemesis = AllFaults(
            cluster, random.Random(f"seed {seed} faults"), drift=drift, kinds=kinds,
            changes=operator.kinds if changing else None,
        )  # fmt: skip
        nemeses = [nemesis, AimedFaults(cluster, random.Random(f"seed {seed} aims"))] if aimed else [nemesis]
        long_entries = LongEntries(random.Random(f"seed {seed} long entries"), until=seconds)
        if busy:
            cluster.checker.before_apply = long_entries.before_apply
        cluster.trace.note("seed", str(seed), f"{options} {workload} {nemesis.kinds} every {nemesis.interval}")
        cluster.trace.note("seed", "limits", {name: value for _, name, value in constants})
        history = History()
        try:
            watchers = Watchers(cluster, workload.keys, random.Random(f"seed {seed} watchers"))
            programs = ConnectedPrograms(cluster, workload, history) if connected else None
            _run(cluster, nemeses, operator, upgrades, workload, history, seconds, watchers, programs)
        except Violation as violation:
            result.violation = violation
        result.digest = cluster.trace.digest()
        if result.violation is not None or keep_trace is None:
            result.trace = cluster.trace.lines()
        result.faults = sum((each.counts for each in nemeses), long_entries.counts)
        told = history.told
        result.counts = Counter(
            **cluster.counters, messages=cluster.network.messages, cuts=cluster.network.cuts, writes=told.done,
            not_committed=told.not_committed, unknown=told.unknown, reads=told.reads, reads_failed=told.reads_failed,
            entries=cluster.checker.logs.highest_commit, leaders=cluster.checker.elections.leaders_seen,
            snapshots=cluster.checker.snapshots_installed, events=cluster.loop.events,
            changes=cluster.checker.members.changes, farewells=cluster.network.farewells,
            refused=cluster.network.refused, stranded=operator.stranded, mixed=upgrades.mixed, upgrades=upgrades.count,
            levels_raised=cluster.checker.levels.raised,
            expired=cluster.checker.coordination.expired, granted=cluster.checker.coordination.granted,
            fenced=cluster.checker.coordination.fenced, unfenced=cluster.checker.coordination.refused,
        )  # fmt: skip
    result.cpu = time.process_time() - began
    return result


def _draw_world(cluster: Cluster, rng: random.Random) -> None:
    network = cluster.network
    network.delay = rng.choice(((0.0002, 0.002), (0.001, 0.02), (0.0001, 0.08)))
    network.heavy_tail = rng.choice((0.0, 0.0, 0.02))
    network.capacity = rng.choice((30_000, 1 << 30))
    cluster.fsync_time = rng.choice((0.0003, 0.002, 0.02))


def _run(
    cluster: Cluster, nemeses: list[AllFaults], operator: Operator, upgrades: Upgrades, workload: Workload,
    history: History, seconds: float, watchers: Watchers, programs: ConnectedPrograms | None,
) -> None:  # fmt: skip
    clients: list[Client] = []

    def populate(machine: Machine) -> None:
        names = [f"{machine.name}.{number}" for number in range(workload.clients)]
        rngs = [random.Random(f"{cluster.seed} {name}") for name in names]
        clients.extend(Client(name, machine, workload, history, rng) for name, rng in zip(names, rngs, strict=True))

    coordinators: list[Coordinator] = []

    def coordinate(machine: Machine) -> None:
        coordinators.append(Coordinator(machine, cluster.checker.coordination))

    if programs is None:
        # Operations on the whole dict would include the coordinators' keys.
        for add in [populate] if workload.spanning else [coordinate, populate]:
            for machine in cluster.machines.values():
                add(machine)
            cluster.on_machine.append(add)
    upgrades.start()
    cluster.start()
    for nemesis in nemeses:
        nemesis.start()
    nemeses[0].revive()
    cluster.loop.run_until(seconds)
    for client in clients:
        client.stop()
    for coordinator in coordinators:
        coordinator.stop()
    cluster.on_machine.clear()
    if programs is not None:
        programs.stop()
    cluster.trace.note("nemesis", "stop")
    for nemesis in nemeses:
        nemesis.stop()
    upgrades.finish()
    heal(cluster, history, operator)
    if programs is not None:
        programs.settle()
    if not workload.spanning:
        nothing_is_left(cluster)
    watchers.settle()
    cluster.counters["told"] = watchers.told
    cluster.counters["lost"] = watchers.losses
    compare(cluster)
    check_client_history(cluster, history)


def check_client_history(cluster: Cluster, history: History) -> None:
    """Check what the clients were told."""
    effects = cluster.checker.states.effects
    told = cluster.checker.watches.markers()
    for marker, effect in effects.items():
        if type(effect.result) in (int, bool) and told[marker] != bool(effect.result):
            raise Violation("watch", f"{marker}, which gave {effect.result!r}, is told {told[marker]} times")
    for marker in history.refused:
        if marker in effects:
            raise Violation("not committed", f"{marker} was refused, and applied by entry {effects[marker].index}")
    for call in history.open.values():
        if call.machine.incarnation == call.incarnation and not call.given_up:
            raise Violation("answers", f"{call.client}: {call.operation or call.kind} was never answered")
    verdict = check(complete_history(history), seconds=20.0)
    cluster.counters["undecided"] = verdict.outcome == "undecided"
    if verdict.outcome == "not linearizable":
        raise Violation("linearizability", str(verdict))
