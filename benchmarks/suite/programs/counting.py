"""The process of the benchmark `costs`, which has all nodes and programs as threads. Its arguments are a directory and
the number of rounds. It prints each figure as a line of JSON: what was measured, the unit, and the count."""

import json
import subprocess
import sys
import tracemalloc
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from replidict import Options, ReplicatedDict
from replidict.testing.cluster import free_addresses

CALM = Options(heartbeat=0.5, election_timeout=2.0, scrub_bytes_per_second=0)
"""Options with little work that depends on the clock, and without elections under load."""

VALUE = bytes(100)

open_dict = partial(ReplicatedDict[str, bytes], options=CALM, timeout=120)


class BytecodeCounter:
    """Counts the instructions that Python executes in this thread, and in all threads that start later."""

    def __init__(self) -> None:
        self.count = 0
        monitoring = sys.monitoring
        monitoring.use_tool_id(monitoring.PROFILER_ID, "costs")
        monitoring.register_callback(monitoring.PROFILER_ID, monitoring.events.INSTRUCTION, self._on_instruction)
        monitoring.set_events(monitoring.PROFILER_ID, monitoring.events.INSTRUCTION)

    def _on_instruction(self, code: object, offset: int) -> None:
        self.count += 1


def report(what: str, unit: str, count: float) -> None:
    print(json.dumps([what, unit, round(count)]), flush=True)


def make_keys(count: int) -> list[str]:
    return [f"key-{number:08}" for number in range(count)]


def count_bytes(what: str, path: Path, keys: int, ttl: float | None) -> None:
    with open_dict(path) as d:
        d.set_many(dict.fromkeys(make_keys(keys), bytes(10)), ttl=ttl)
    tracemalloc.start()
    with open_dict(path) as d:
        report(what, "bytes", tracemalloc.get_traced_memory()[0] / len(d))
    tracemalloc.stop()


def count_modules(what: str, *arguments: str) -> None:
    done = subprocess.run([sys.executable, "-X", "importtime", *arguments], capture_output=True, text=True, check=True)
    report(what, "modules", done.stderr.count("import time:") - 1)


def count_bytecodes(root: Path, rounds: int) -> None:
    counter = BytecodeCounter()
    keys = make_keys(256)  # as many writes as one step of the state table covers

    def measure(what: str, call: Callable[[str], object], calls: int = len(keys)) -> None:
        counts = []
        for _ in range(rounds):
            before = counter.count
            for key in keys[:calls]:
                call(key)
            counts.append(counter.count - before)
        report(what, "bytecodes", min(counts) / calls)  # timers only ever add work

    with open_dict(root / "alone") as d:
        d.update(dict.fromkeys(keys, VALUE))
        for _ in range(100_000):  # the first reads are checked for lost changes
            d[keys[0]]
        measure("plain read", d.__getitem__)
        measure("write on a single node", partial(d.set, value=VALUE))
        measure("write with a ttl on a single node", partial(d.set, value=VALUE, ttl=3600))
    with ExitStack() as stack:
        addresses = free_addresses(3)
        nodes = [
            stack.enter_context(open_dict(root / str(number), address=own, peers=sorted({*addresses} - {own})))
            for number, own in enumerate(addresses)
        ]
        nodes[0].update(dict.fromkeys(keys, VALUE))
        address = str(nodes[0].status().leader)
        measure("write on the leader, all three nodes", partial(nodes[addresses.index(address)].set, value=VALUE), 24)
        with ReplicatedDict[str, bytes].connect(address, copy=False, timeout=120) as program:
            measure("read with copy=False, program and node", program.__getitem__, 24)


def main(root: Path, rounds: int) -> None:
    count_modules("import replidict", "-c", "import replidict")
    count_modules("replidict get --help", "-m", "replidict", "get", "--help")
    count_bytes("small key", root / "plain", 4000 * rounds, None)
    count_bytes("small key with a ttl", root / "timed", 4000 * rounds, 3600)
    count_bytecodes(root, rounds)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
