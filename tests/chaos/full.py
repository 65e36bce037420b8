"""Fills three members that have little memory until the dict is full, and then does everything that needs more memory.

A member restarts and catches up from the log. It misses a `clear` and a second filling, so it gets a snapshot while it
still has the old dict. All values are overwritten, and every member takes a backup and serves a program.

These are violations: a member dies; filling ends with anything but `DictFull`; deleting makes no room. Linux only.
"""

import os
import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Any

from replidict import DictFull, NotCommitted, OutcomeUnknown, ReplicatedDict
from replidict.options import MiB
from replidict.testing.cluster import free_addresses
from tests.support.clusters import Dict

NODE = """
import logging, resource, sys
limit, memory, retain, path, address, *peers = sys.argv[1:]
resource.setrlimit(getattr(resource, limit), (int(memory), int(memory)))
import replidict
logging.basicConfig(level=logging.INFO)
options = replidict.Options(log_retain=int(retain), durability="process", election_timeout=2)
with replidict.ReplicatedDict(path, address=address, peers=peers, options=options, timeout=300) as d:
    for line in sys.stdin:
        d.barrier()
        if line.strip():
            d.backup(line.strip())
        print(d.status().dict_bytes, flush=True)
"""

AT_ONCE = 1000
"""How many tiny values one write stores."""


def _tiny(number: int) -> dict[str, int]:
    return {f"key/{each}": each for each in range(number * AT_ONCE, (number + 1) * AT_ONCE)}


def _entries(d: Dict, add: Callable[[Any], object]) -> None:
    with d.transaction() as t:
        for _ in range(AT_ONCE):
            add(t)


WRITES: dict[str, Callable[[Dict, int], object]] = {
    "large": lambda d, number: d.set(f"key/{number}", os.urandom(200_000)),
    "huge": lambda d, number: d.set(f"key/{number}", os.urandom(4 * MiB - 100)),
    "keys": lambda d, number: d.set_many(_tiny(number)),
    "tuples": lambda d, number: d.set_many({("key", each): each for each in _tiny(number).values()}),
    "ttl": lambda d, number: d.set_many(_tiny(number), ttl=86400),
    "jobs": lambda d, _: _entries(d, lambda t: d.queue("jobs/").put(1, t, delay=86400)),
    "stream": lambda d, _: _entries(d, lambda t: d.stream("log/").append(1, t)),
}
"""How to make the write with a given number, for each kind of content."""


class Member:
    """A node in a process with a limit on its memory."""

    def __init__(self, path: Path, *arguments: object) -> None:
        self.log = path.with_suffix(".log")
        self._arguments = [*map(str, arguments)]
        self.peaks = {"VmHWM": 0, "VmData": 0, "VmPeak": 0}
        self.start()

    def start(self) -> None:
        with self.log.open("a") as log:
            command = [sys.executable, "-c", NODE, *self._arguments]
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)

    def kill(self) -> None:
        self.measure()
        with suppress(BrokenPipeError), self._process:
            self._process.kill()

    def measure(self) -> None:
        with suppress(OSError):
            status = Path(f"/proc/{self._process.pid}/status").read_text()
            for name, kib in re.findall(r"(VmHWM|VmData|VmPeak):\s*(\d+)", status):
                self.peaks[name] = max(self.peaks[name], int(kib) // 1024)

    def size(self, backup: Path | str = "") -> int:
        """Wait until the member has caught up and has taken the backup, if any. Returns the size of its dict."""
        assert self._process.stdin and self._process.stdout
        self._process.stdin.write(f"{backup}\n".encode())
        self._process.stdin.flush()
        answer = self._process.stdout.readline()
        assert answer, f"a member has died: {self.log.read_text()[-3000:]}"
        return int(answer)


def _fill(d: Dict, write: Callable[[Dict, int], object]) -> int:
    """Write until the dict is full. Returns the number of writes."""
    for number in count():
        try:
            write(d, number)
        except DictFull:
            break
    return number


def _exercise(root: Path, members: list[Member], addresses: list[str], kind: str, rounds: int) -> dict[str, Any]:
    write = WRITES[kind]
    with ReplicatedDict[Any, Any].connect(addresses[:2], copy=False, timeout=120) as d:
        for member in members:
            member.size()
        writes = _fill(d, write)
        status = d.status()
        away = members[2]
        away.kill()
        d.popitem()
        away.start()
        assert away.size() == d.status().dict_bytes
        away.kill()
        d.clear()
        assert _fill(d, write) >= writes - 1, "deleting has made no room"
        for number in range(rounds * writes if kind not in ("jobs", "stream") else 0):
            if kind in ("large", "huge") and number % 10 == 0:
                d.pop(f"key/{number % writes}")  # a result with a large value
            write(d, number % writes)
        away.start()
        for number, member in enumerate(members):
            assert member.size(root / f"backup{number}") == d.status().dict_bytes
            with ReplicatedDict[Any, Any].connect(addresses[number], timeout=120) as program:
                assert len(program) == d.status().keys
        d.clear()
        write(d, 0)
        assert len({member.size() for member in members}) == 1
    sizes = {"keys": status.keys, "dict": status.dict_bytes // MiB, "limit": (status.max_dict_bytes or 0) // MiB}
    return sizes | {"snapshots": away.log.read_text().count("installed the snapshot")}


def _run_one(root: Path, kind: str, memory: int, limit: str, rounds: int) -> dict[str, Any]:
    addresses = free_addresses(3)
    done = threading.Event()
    retain = 20_000 if kind in ("large", "huge") and rounds else 5  # the log of tiny values is too short otherwise
    members: list[Member] = []

    def measure() -> None:
        while not done.wait(0.02):
            for member in members:
                member.measure()

    with ExitStack() as stack:
        for number, address in enumerate(addresses):
            path = root / str(number)
            members.append(Member(path, limit, memory * MiB, retain, path, address, *addresses))
            stack.callback(members[-1].kill)
        (watcher := threading.Thread(target=measure)).start()
        stack.callback(watcher.join)
        stack.callback(done.set)
        try:
            found = _exercise(root, members, addresses, kind, rounds)
        except (AssertionError, NotCommitted, OutcomeUnknown, BrokenPipeError) as error:
            found = {"violation": f"{kind}: {error!r} {[member.log.read_text()[-600:] for member in members]}"}
    return found | {name: [member.peaks[name] for member in members] for name in members[0].peaks}


def run(
    root: Path, kinds: str = ",".join(WRITES), memory: int = 400, limit: str = "RLIMIT_DATA", rounds: int = 2
) -> dict[str, Any]:
    """Return the size of the full dict and the peak memory of each member, in MiB, for each kind of content."""
    found = {}
    for kind in kinds.split(","):
        (root / kind).mkdir()
        found[kind] = _run_one(root / kind, kind, memory, limit, rounds)
        shutil.rmtree(root / kind)
        print(kind, found[kind], flush=True)
    return found | {"violations": [each["violation"] for each in found.values() if "violation" in each]}
