"""Simulates clusters with long distances or many read replicas, and prints the tables of benchmarks/RESULTS.md.

`python -m tools.scale TABLE` runs whole nodes on a simulated clock, network and disk, so its figures don't depend on
the machine or its load. Each row combines three runs with different seeds.
"""

import argparse
import logging
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import starmap
from pathlib import Path
from statistics import median
from typing import override
from unittest import mock

from replidict import Options
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.proposals import Write
from replidict.storage import schema
from replidict.storage.directory import InitialState
from replidict.testing.simulator import network
from replidict.testing.simulator.machine import CLUSTER_ID
from tests.simulator.machines import Machine, World

VALUE = b"x" * 100
"""The value that all tables use."""

SEEDS = (1, 2, 3)


class Far(World):
    """A simulated cluster of voters and readers. Messages take `round_trip` seconds there and back."""

    def __init__(
        self, seed: int, voters: int, directory: Path, options: Options, readers: int, round_trip: float
    ) -> None:
        self.voters = [f"v{number}:7000" for number in range(voters)]
        self.readers = [f"zr{number}:7000" for number in range(readers)]
        super().__init__(seed, [*self.voters, *self.readers], options, directory, shows_messages=False)
        self.network.delay = (round_trip / 2, round_trip / 2 * 1.1)

    @override
    def founding(self, addresses: list[str]) -> InitialState:
        members = schema.Members(0, sorted(self.voters), sorted(self.readers), readers=sorted(self.readers))
        return InitialState(CLUSTER_ID, self.new_identity(), members)

    @property
    def leader(self) -> Machine | None:
        return next((m for m in self.machines.values() if m.node is not None and m.node.engine.state.is_leader), None)

    def pass_time(self, seconds: float, enough: Callable[[], bool] | None = None) -> None:
        self.loop.run_until(self.loop.now + seconds, enough)

    def settle(self) -> Machine:
        """Start all nodes, and wait until the feature level is the newest. Returns the leader."""
        self.start()
        nodes = [machine.node for machine in self.machines.values()]
        self.pass_time(60, lambda: all(node is not None and node.feature_level.current > 1 for node in nodes))
        self.pass_time(5)
        leader = self.leader
        assert leader is not None, "nobody leads"
        return leader

    @property
    def term(self) -> int:
        return max(m.node.engine.state.term for m in self.machines.values() if m.node is not None)


@contextmanager
def far(
    voters: int, options: Options | None = None, *, readers: int = 0, round_trip: float = 0.0005, seed: int = 1
) -> Iterator[Far]:
    """Create a simulated cluster, without starting it."""
    base = "/dev/shm" if os.path.isdir("/dev/shm") else None
    with (
        tempfile.TemporaryDirectory(prefix="replidict-scale-", dir=base) as directory,
        mock.patch.object(network, "MOST_MESSAGES", 1 << 40),
    ):
        world = Far(seed, voters, Path(directory), options or Options(), readers, round_trip)
        try:
            yield world
        finally:
            world.destroy()


def put(key: str, done: Callable[[], None]) -> Write:
    return Write(cmd.Put(encode_key(key), encode(VALUE)), 200, done)


def times(world: Far, machine: Machine, seconds: float) -> list[float]:
    """Have a client make one write after the other on this machine. Returns how long each took."""
    took: list[float] = []
    end = world.loop.now + seconds

    def call() -> None:
        if world.loop.now > end or machine.node is None:
            return
        machine.node.proposals.submit(put(f"key {len(took)}", partial(answered, world.loop.now)))

    def answered(began: float) -> None:
        took.append(machine.time - began)
        world.loop.after(0.001, call)

    call()
    world.pass_time(seconds + 2)
    return took[3:]  # the first one opens the session


def outage(world: Far, *, silently: bool) -> float:
    """Kill the leader's process or, if `silently`, cut the power of its machine. Returns how long a write takes that
    begins on another node at that moment."""
    leader = world.leader
    assert leader is not None
    other = next(machine for machine in world.machines.values() if machine is not leader)
    leader.crash(silently=silently)
    assert other.node is not None
    took: list[float] = []
    began = world.loop.now
    other.node.proposals.submit(put("after", lambda: took.append(other.time - began)))
    world.pass_time(60, lambda: bool(took))
    leader.start()
    world.pass_time(10 + 3 * world.network.rng.random())
    return took[0] if took else float("inf")


def milliseconds(seconds: float) -> str:
    return f"{seconds * 1000:.0f} ms" if seconds >= 0.01 else f"{seconds * 1000:.1f} ms"


def table(titles: str, rows: Iterator[list[object]]) -> None:
    names = titles.split("; ")
    print(f"| {' | '.join(names)} |")
    print(f"|{'---|' * len(names)}")
    for row in rows:
        print(f"| {' | '.join(map(str, row))} |", flush=True)


def options_for(round_trip: float) -> Options:
    """Return options that suit this round trip; see benchmarks/RESULTS.md."""
    heartbeat = max(0.1, round_trip)
    return Options(heartbeat=heartbeat, election_timeout=max(0.5, 5 * heartbeat))


def failover(voters: int, round_trip: float) -> list[object]:
    """Return a row of the table of failovers over long distances."""
    killed: list[float] = []
    lost: list[float] = []
    elections = 0
    for seed in SEEDS:
        with far(voters, options_for(round_trip), round_trip=round_trip, seed=seed) as world:
            world.settle()
            term = world.term
            world.pass_time(100)
            elections += world.term - term
            killed += [outage(world, silently=False) for _ in range(5)]
            lost += [outage(world, silently=True) for _ in range(5)]
    outages = (f"{median(each):.1f} s ({max(each):.1f})" for each in (killed, lost))
    return [voters, milliseconds(round_trip), *outages, elections]


def readers(number: int, seconds: float = 0.5) -> list[object]:
    """Return a row of the table for read replicas: three voters, and `number` members without a vote."""
    messages = []
    behind = 0
    for seed in SEEDS:
        with far(3, readers=number, seed=seed) as world:
            leader = world.settle()
            before = world.network.messages
            times(world, leader, 0)
            world.pass_time(seconds)
            idle = world.network.messages - before
            before = world.network.messages
            took = times(world, leader, seconds)
            messages.append((world.network.messages - before - idle) / len(took))
            assert leader.node is not None
            index = leader.node.engine.state.last_applied
            behind += sum(m.node is None or m.node.engine.state.last_applied < index for m in world.machines.values())
    return [number, f"{median(messages):.0f}", behind]


DISTANCES = ((3, 0.02), (3, 0.08), (5, 0.08), (3, 0.2), (7, 0.2))
"""The number of voters, and the round trip between any two of them in seconds."""

ROWS: dict[str, tuple[str, Callable[[], Iterator[list[object]]]]] = {
    "failover": (
        "Voters; Round trip; Leader killed; Power cut; Needless elections",
        lambda: starmap(failover, DISTANCES),
    ),
    "readers": ("Replicas; Messages per write; Replicas left behind", lambda: map(readers, (0, 10, 20))),
}
"""The tables by name: their column titles and their rows."""


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.scale", description=__doc__)
    parser.add_argument("table", nargs="*", choices=[*ROWS, []], help="which tables; all by default")
    logging.getLogger("replidict").setLevel(logging.CRITICAL)
    for name in parser.parse_args(arguments).table or ROWS:
        table(ROWS[name][0], ROWS[name][1]())
        print()
    return 0


if __name__ == "__main__":
    sys.exit(main())
