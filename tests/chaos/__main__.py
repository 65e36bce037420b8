"""Run a chaos test: load a cluster of real processes for minutes, inject faults, then check the results.

    python -m tests.chaos NAME [--seconds 120] [--seed N] [--json FILE]

Prints each fault, and at the end a summary as JSON. The exit status is 1 if a promise was broken; `violations` in the
summary says which one, and how. NAME is one of these workloads:

    writes, increment  Counters and registers, whose history must be linearizable. `writes` also reads through a
                       `ConsistentView`.
    watch              Watches, some of which use HTTP or move between nodes
    expiry, locks      Keys with TTLs, leases, locks and fenced writes
    transactions       Bank transfers, duty rosters and seat bookings
    jobs               Workers and streams, with jobs that kill their worker
    shared, workers, servers
                       Programs and web servers that share a node, and are killed at random
    connected          Connected programs with each kind of `copy`. It needs `unshare` and `ip`.
    crowd              1,500 connected programs. On two cores, it needs `--slowdown 10`.
    growth, deploy     A cluster that grows, shrinks, and has all its nodes replaced
    lost_disks         Nodes with `peers=` that are killed, emptied and started again, with TLS or a secret
    full               Members with little memory and a full dict
    power              Power cuts on all machines at once
    soak               All features for ten minutes, checking for leaks
"""

import argparse
import json
import random
import sys
import tempfile
from importlib import import_module
from pathlib import Path

from tests.support.ports import claiming_ports

type Option = tuple[str, object, str | None]
"""A flag, its default and its help."""

SECONDS: Option = ("--seconds", 120.0, None)
SEED: Option = ("--seed", random.SystemRandom().randrange(10**6), None)
CHAOS_TESTS: dict[str, list[Option]] = {
    "writes": [SECONDS, SEED, ("--nodes", 3, None)],
    "watch": [SECONDS, SEED],
    "expiry": [SECONDS],
    "locks": [SECONDS, SEED],
    "transactions": [SECONDS, SEED],
    "increment": [SECONDS, SEED],
    "jobs": [SECONDS, SEED],
    "workers": [
        SECONDS,
        ("--workers", 4, "on each of the three hosts"),
        ("--every", 5.0, "seconds between two kills on a host"),
        ("--within", 3.0, "seconds until all workers are served again"),
        ("--clients", 6, "of each host"),
        ("--pause", 0.05, "seconds of each client between two requests"),
    ],
    "growth": [
        SEED,
        ("--most", 5, "nodes that the cluster grows to"),
        ("--left", 3, "nodes that it shrinks to"),
        ("--stall", 3.0, "seconds that a write may take"),
    ],
    "lost_disks": [SEED, ("--rounds", 20, "how often a node is emptied"), ("--mode", "tls", "or secret")],
    "shared": [
        SECONDS,
        SEED,
        ("--within", 3.0, "seconds that a call may take"),
        ("--node-within", 1.5, "... after the node was killed"),
    ],
    "connected": [SECONDS, SEED],
    "crowd": [
        ("--clients", 1500, None),
        ("--each", 100, "clients in one process"),
        ("--rounds", 2, "writes of each"),
        ("--slowdown", 1, "stretches the timers of idle clients, for a small machine"),
    ],
    "deploy": [("--rounds", 2, "how often each node is replaced"), ("--stall", 3.0, "seconds that writes may pause")],
    "full": [
        ("--kinds", "large,huge,keys,tuples,ttl,jobs,stream", "what fills the dict"),
        ("--memory", 400, "MiB for each member"),
        ("--limit", "RLIMIT_DATA", "or RLIMIT_AS"),
        ("--rounds", 2, "how often the full dict is overwritten"),
    ],
    "power": [
        SEED,
        ("--cuts", 200, None),
        ("--only", "", "these stories, as `single,join`"),
        ("--where", "", "cut only where the description matches this pattern, as `large sync`"),
        ("--durability", "fsync", "with `process`, writes must get lost"),
        ("--keep", "", "an empty directory for the disks of the cuts that fail"),
    ],
    "soak": [("--seconds", 600.0, None), ("--pause", 1.0, "seconds between two rounds of calls")],
    "servers": [SECONDS, SEED, ("--only", "", "those whose names begin with this, as `gunicorn sync`")],
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    subparsers = parser.add_subparsers(dest="name", required=True)
    for name, flags in CHAOS_TESTS.items():
        one = subparsers.add_parser(name)
        for flag, default, meaning in flags:
            one.add_argument(flag, type=type(default), default=default, help=meaning)
        one.add_argument("--json", type=Path, default=None, help="write the summary to this file, too")
    options = vars(parser.parse_args())
    name = options.pop("name")
    file = options.pop("json")
    print(f"{name}: {options}", flush=True)
    with tempfile.TemporaryDirectory(prefix=f"replidict-{name}-") as directory, claiming_ports():
        found = import_module(f"tests.chaos.{name}").run(Path(directory), **options)
    text = json.dumps({"name": name, **found}, indent=2)
    print(text)
    if file is not None:
        file.write_text(text + "\n")
    return 1 if found["violations"] else 0


if __name__ == "__main__":
    sys.exit(main())
