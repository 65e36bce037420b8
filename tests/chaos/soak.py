"""Uses all features together for a long time, and looks for anything that keeps growing. Linux only.

Two programs embed a member each, two share the third, and three are connected: with a full copy, a partial one, and a
token. In each round, every program makes every call with new names. In each cycle, a fourth member joins and is
removed, a program with a new token comes and goes, and the leader changes. Caches and retention times are small, so
that they are full after the first quarter of the run.

These are violations: a call fails; memory, threads, descriptors, disk or the CPU time per round keep growing.
"""

import json
import os
import select
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, closing, suppress
from itertools import count, pairwise
from pathlib import Path
from statistics import median
from typing import Any

from replidict import Options, ReplicatedDict, ReplidictError
from replidict.testing.cluster import free_addresses
from tests.support.clusters import Dict
from tests.support.every_call import PREFIXES
from tests.support.share import node_pid
from tests.support.wire import SECRET

TIMEOUT = 60.0
OPTIONS = {"log_retain": 500, "history_entries": 60, "history_bytes": 2**20, "election_timeout": 2.0, "heartbeat": 0.2}

NOISE = {
    "memory_mib": (1, 0.01), "objects": (500, 0), "threads": (0.5, 0), "descriptors": (0.5, 0), "disk_mib": (1, 0.1),
    "cpu_ms": (10, 0.2),
}  # fmt: skip
"""By how much each figure may rise from one quarter of the run to the next: an amount, plus a share."""

LEAST_ROUNDS = 100
"""In fewer rounds, the caches are still filling up, so growth is not judged."""

type Samples = dict[tuple[str, str], list[float]]
"""The values after each round, by process or folder, and by figure."""


def quarters(values: list[float]) -> list[float]:
    """Return the median of each quarter of the run."""
    return [round(median(values[len(values) * n // 4 : len(values) * (n + 1) // 4]), 1) for n in range(4)]


def growing(samples: Samples) -> list[str]:
    """Describe the figures that rise from the second quarter to the third, and again to the fourth."""
    found = []
    for (owner, figure), values in samples.items():
        amount, share = NOISE[figure]
        if all(later > earlier * (1 + share) + amount for earlier, later in pairwise(quarters(values)[1:])):
            found.append(f"{figure} of {owner} keeps growing: {quarters(values)}")
    return found


class Program:
    """A process that runs `soak_program`."""

    _firsts = count(10**9, 10**9)

    def __init__(self, cycle: float, options: dict[str, Any] = OPTIONS, **how: Any) -> None:
        how |= {"options": options, "timeout": TIMEOUT} | ({} if "token" in how else {"secret": SECRET})
        command = [sys.executable, "-m", "tests.chaos.soak_program", json.dumps([how, next(self._firsts), cycle])]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)

    def do_round(self) -> int:
        """Have the program make every call. Returns how many objects it has afterwards."""
        self.process.stdin.write(b"\n")
        assert select.select([self.process.stdout], [], [], 3 * TIMEOUT)[0], "a program hangs"
        answer = self.process.stdout.readline()
        assert answer, "a program has failed: see its traceback above"
        return int(answer)

    def close(self) -> None:
        with self.process:
            self.process.kill()


def _figures_of(pid: int) -> dict[str, float]:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return {
        "memory_mib": int(fields[21]) * os.sysconf("SC_PAGE_SIZE") / 2**20,
        "threads": int(fields[17]),
        "descriptors": len(list(Path(f"/proc/{pid}/fd").iterdir())),
        "cpu_ms": (int(fields[11]) + int(fields[12])) * 1000 / os.sysconf("SC_CLK_TCK"),
    }


def _disk_mib(folder: Path) -> float:
    size = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):
                size += Path(parent, name).stat().st_size
    return size / 2**20


def _change_members(root: Path, d: Dict, addresses: list[str], number: int) -> None:
    (address,) = free_addresses(1)
    how: dict[str, Any] = {"options": Options(**OPTIONS), "timeout": TIMEOUT}
    with ReplicatedDict(root / "guest", address=address, join=addresses[0], secret=SECRET, **how) as guest:
        guest.barrier()
        d.remove_peer(address)
    shutil.rmtree(root / "guest")
    token = d.create_token(f"guest-{number}", write=PREFIXES)
    with ReplicatedDict.connect(addresses, token=token, **how) as visitor:
        visitor.set(f"a/guest/{number}", number, ttl=1)
    d.revoke_token(f"guest-{number}")
    d.transfer_leadership(addresses[1])
    d.transfer_leadership(addresses[0])  # back, because the CPU time of a leader and a follower can't be compared


def _start(root: Path, stack: ExitStack, addresses: list[str], cycle: float) -> tuple[Dict, dict[str, Program]]:
    programs = {}

    def start(name: str, **how: Any) -> None:
        programs[name] = stack.enter_context(closing(Program(cycle, **how)))

    def member(number: int, **options: Any) -> dict[str, Any]:
        options |= OPTIONS | {"archive_interval": cycle / 10, "archive_retain": 2 * cycle}
        where = {"path": str(root / f"node{number}"), "archive": str(root / "archive")}
        return {"address": addresses[number], "peers": addresses, "options": options, **where}

    start("leader", **member(0))
    start("follower", **member(1))
    shared = member(2, snapshot_retain=0) | {"share": True}  # its snapshots can't be made more frequent from here
    start("attached", **shared)
    start("attached without a copy", **shared, copy=False)
    d = stack.enter_context(ReplicatedDict.connect(addresses, secret=SECRET, copy=False, timeout=TIMEOUT))
    start("connected", addresses=addresses)
    start("partial copy", addresses=addresses, copy=PREFIXES[:1])
    start("token", addresses=addresses, token=d.create_token("program", write=PREFIXES))
    return d, programs


def run(root: Path, seconds: float = 600.0, pause: float = 1.0) -> dict[str, Any]:
    """Return the median of each figure in each quarter of the run. `pause` is the time between two rounds."""
    addresses = free_addresses(3)
    cycle = max(seconds / 60, 10.0)
    samples: Samples = defaultdict(list)
    rounds = 0
    cycles = 0
    violations = []
    with ExitStack() as stack:
        d, programs = _start(root, stack, addresses, cycle)
        began = time.monotonic()
        try:
            while (elapsed := time.monotonic() - began) < seconds or rounds < 2:
                for name, program in programs.items():
                    samples[name, "objects"].append(program.do_round())
                pids = {name: program.process.pid for name, program in programs.items()}
                for name, pid in (pids | {"shared node": node_pid(root / "node2")}).items():
                    for figure, value in _figures_of(pid).items():
                        samples[name, figure].append(value)
                for folder in "node0", "node1", "node2", "archive":
                    samples[folder, "disk_mib"].append(_disk_mib(root / folder))
                rounds += 1
                if elapsed >= cycles * cycle:
                    _change_members(root, d, addresses, cycles := cycles + 1)
                    objects = {name: samples[name, "objects"][-1] for name in programs}
                    print(f"{elapsed:.0f} s, round {rounds}, objects: {objects}", flush=True)
                time.sleep(pause)
        except (AssertionError, ReplidictError, OSError) as error:
            violations.append(f"in round {rounds + 1}: {error!r}")
    for (_, figure), values in samples.items():
        if figure == "cpu_ms":
            values[:] = [later - earlier for earlier, later in pairwise(values)]
    if is_judged := rounds >= LEAST_ROUNDS:
        violations += growing(samples)
    figures = {": ".join(key): str(quarters(values)) for key, values in sorted(samples.items()) if len(values) >= 4}
    return {"rounds": rounds, "cycles": cycles, "growth_judged": is_judged, **figures, "violations": violations}
