"""Measures clusters with long distances, slow disks, and many members, watches or keys: the figures of docs/scale.md.

`python -m tools.scale ROW` prints one of the tables. `area` and `readers` are simulated (whole nodes on a simulated
clock, network and disk). `watches` and `keys` are measured on this machine.
"""

from __future__ import annotations

import argparse
import logging
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from unittest import mock

from typing_extensions import override

from replidict import Options, ReplicatedDict
from replidict.machine import commands as cmd
from replidict.machine.codec import encode, encode_key
from replidict.node.proposals import Write
from replidict.node.reads import Read
from replidict.storage import schema
from replidict.storage.directory import InitialState
from replidict.testing.simulator import network
from replidict.testing.simulator.machine import CLUSTER_ID, Machine, World

VALUE = b"x" * 100
"""The value that all tables use."""


class Far(World):
    """A simulated cluster of voters and readers. Messages take `round_trip` seconds there and back."""

    def __init__(self, voters: int, directory: Path, options: Options, readers: int, round_trip: float) -> None:
        self.voters = [f"v{number}:7000" for number in range(voters)]
        self.readers = [f"zr{number}:7000" for number in range(readers)]
        super().__init__(1, [*self.voters, *self.readers], options, directory, shows_messages=False)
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
def far(voters: int, options: Options | None = None, *, readers: int = 0, round_trip: float = 0.0005) -> Iterator[Far]:
    """Create a simulated cluster, without starting it."""
    base = "/dev/shm" if os.path.isdir("/dev/shm") else None
    with (
        tempfile.TemporaryDirectory(prefix="replidict-scale-", dir=base) as directory,
        mock.patch.object(network, "MOST_MESSAGES", 1 << 40),
    ):
        world = Far(voters, Path(directory), options or Options(), readers, round_trip)
        try:
            yield world
        finally:
            world.destroy()


def put(key: str, done: Callable[[], None]) -> Write:
    return Write(cmd.Put(encode_key(key), encode(VALUE)), 200, done)


def times(world: Far, machine: Machine, seconds: float, *, reads: bool = False) -> list[float]:
    """Have a client make one call after the other on this machine. Returns how long each took."""
    took: list[float] = []
    end = world.loop.now + seconds

    def call() -> None:
        if world.loop.now > end or machine.node is None:
            return
        if reads:
            machine.node.reads.submit(Read(partial(answered, world.loop.now)))
        else:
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


# -- simulated --------------------------------------------------------------------------------------------------------


def patient(round_trip: float) -> Options:
    """Return options that suit this round trip; see docs/scale.md."""
    heartbeat = max(0.1, round_trip)
    return Options(heartbeat=heartbeat, election_timeout=max(0.5, 5 * heartbeat))


def area(voters: int, round_trip: float, minutes: float = 5, outages: int = 10) -> list[object]:
    """Return a row of the table for long distances."""
    options = patient(round_trip)
    with far(voters, options, round_trip=round_trip) as world:
        leader = world.settle()
        follower = next(machine for machine in world.machines.values() if machine is not leader)
        writes, remote = times(world, leader, 20), times(world, follower, 20)
        reads, elsewhere = times(world, leader, 5, reads=True), times(world, follower, 5, reads=True)
        term = world.term
        world.pass_time(minutes * 60)
        elections = world.term - term
        killed = [outage(world, silently=False) for _ in range(outages)]
        lost = [outage(world, silently=True) for _ in range(outages)]
    return [
        voters, milliseconds(round_trip), f"{options.heartbeat:g}, {options.election_timeout:g} s",
        milliseconds(median(writes)), milliseconds(median(remote)), milliseconds(median(reads)),
        milliseconds(median(elsewhere)), elections, f"{median(killed):.1f} s, {max(killed):.1f} s",
        f"{median(lost):.1f} s, {max(lost):.1f} s",
    ]  # fmt: skip


def readers(number: int, seconds: float = 10) -> list[object]:
    """Return a row of the table for read replicas: three voters, and `number` members without a vote."""
    with far(3, readers=number) as world:
        leader = world.settle()
        spent = [0.0]
        step = leader._step

        def timed() -> None:
            began = time.process_time()
            step()
            spent[0] += time.process_time() - began

        leader._step = timed  # type: ignore[method-assign]
        world.pass_time(seconds)
        idle, spent[0] = spent[0] / seconds, 0.0
        sent = world.network.messages
        took = times(world, leader, seconds)
        busy = max(spent[0] - idle * seconds, 0.0) / len(took)
        messages = (world.network.messages - sent) / len(took)
        assert leader.node is not None
        index = leader.node.engine.state.last_applied
        world.pass_time(1)
        behind = sum(m.node is None or m.node.engine.state.last_applied < index for m in world.machines.values())
    return [number, milliseconds(median(took)), f"{messages:.0f}", f"{busy * 1e6:.0f} µs", f"{idle:.1%}", behind]


# -- measured on this machine -----------------------------------------------------------------------------------------


def watches(number: int, writes: int = 2_000) -> list[object]:
    """Return a row of the table for watches in one process: first `number` watches of a single key each, then as many
    watches of all keys."""
    with (
        tempfile.TemporaryDirectory() as directory,
        ReplicatedDict[str, bytes](Path(directory) / "d", options=Options(durability="process")) as d,
    ):
        d["warm"] = VALUE
        alone = _write_time(d, writes)
        before = _resident()
        open_ = [d.watch(f"watched/{n}") for n in range(number)]
        each = (_resident() - before) / number
        of_one_key = _write_time(d, writes)
        d["watched/7"] = VALUE
        change = open_[7].next(timeout=10)
        assert change is not None and change.events[0].key == "watched/7"
        for watch in open_:
            watch.close()
        open_ = [d.watch() for _ in range(number)]
        began = time.process_time()
        d["seen by all"] = VALUE
        assert all(watch.next(timeout=10) is not None for watch in open_)
        of_all = (time.process_time() - began) / number
        for watch in open_:
            watch.close()
    return [f"{number:,}", _micro(alone), _micro(of_one_key), _micro(of_all), f"{each / 1024:.1f} KiB"]


def _write_time(d: ReplicatedDict[str, bytes], writes: int) -> float:
    """Return the CPU time of a write, including that for watches. It is the best of ten series, because other processes
    use the processor, too."""
    took = []
    for _ in range(10):
        began = time.process_time()
        for n in range(writes // 10):
            d[f"written/{n}"] = VALUE
        took.append((time.process_time() - began) / (writes // 10))
    return min(took)


def _micro(seconds: float) -> str:
    return f"{seconds * 1e6:,.0f} µs"


def _resident() -> int:
    """Return the memory that this process uses, in bytes."""
    pages = Path("/proc/self/statm").read_text().split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def keys(number: int) -> list[object]:
    """Return a row of the table for keys. A node has keys like `key/0000007`, with values of 100 bytes."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "d"
        with ReplicatedDict[str, bytes](path, timeout=600) as d:
            d.update((f"key/{n:07}", VALUE) for n in range(number))
            backup = d.backup(Path(directory) / "backup")
        script = (
            "import sys; from tools.scale import _resident; from replidict import ReplicatedDict; "
            "before = _resident(); d = ReplicatedDict(sys.argv[1]); d.wait_ready(600); "
            "print(_resident() - before); d.close()"
        )
        answer = subprocess.run([sys.executable, "-c", script, path], check=True, capture_output=True, text=True)
        memory = int(answer.stdout)
        size = backup.path.stat().st_size
    return [f"{number:,}", f"{memory / 2**20:,.0f} MiB", f"{memory / number:.0f} bytes",
            f"{size / 2**20:,.0f} MiB", f"{size / number:.0f} bytes"]  # fmt: skip


ROWS: dict[str, tuple[str, Callable[[], Iterator[list[object]]]]] = {
    "area": (
        "Voters; Round trip; heartbeat, election_timeout; Write on the leader; Write on a follower; "
        "Linearizable read on the leader; On a follower; Elections in 5 minutes; Leader killed: median, longest; "
        "Power cut: median, longest",
        lambda: (area(voters, trip) for voters, trip in ((3, 0.02), (3, 0.08), (5, 0.08), (3, 0.2), (7, 0.2))),
    ),
    "readers": (
        "Replicas; Write latency; Messages per write; Leader CPU per write; Idle CPU; Lag after a second",
        lambda: map(readers, (0, 10, 100)),
    ),
    "watches": (
        "Watches; Write, no watches; Write, watches on other keys; Cost per matching watch; Memory per watch",
        lambda: map(watches, (100, 10_000)),
    ),
    "keys": (
        "Keys; Memory after a restart; Per key; Snapshot size; Per key",
        lambda: map(keys, (100_000, 1_000_000)),
    ),
}  # fmt: skip
"""The tables by name: their column titles and their rows."""


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.scale", description=__doc__)
    parser.add_argument("row", nargs="*", choices=[*ROWS, []], help="which tables; all by default")
    logging.getLogger("replidict").setLevel(logging.CRITICAL)
    for name in parser.parse_args(arguments).row or ROWS:
        table(ROWS[name][0], ROWS[name][1]())
        print()
    return 0


if __name__ == "__main__":
    sys.exit(main())
