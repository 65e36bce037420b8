"""As many connected clients as three nodes accept, many of them in each process.

All clients get the same list of addresses. In each round, each of them increments one counter. During the last round,
the leader is killed and restarted.

These are violations: a call fails; an increment is lost or applied twice; a node gets less than half its share of the
clients; a client loses its session while it is open, or leaves it behind.
"""

import json
import logging
import os
import resource
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from replidict import ReplicatedDict
from replidict.client import network_link, node_judge
from replidict.runtime import gil_monitor, node_watchdog, pauses
from tests.chaos.account import Account
from tests.chaos.connected import Program
from tests.support.internals import copy_of
from tests.support.processes import leader, processes, start_all

TIMEOUT = 300.0

IDLE_TIMERS = [
    (network_link, "PING_INTERVAL"),
    (node_judge, "PING_INTERVAL"),
    (node_judge, "FAILOVER_AFTER"),
    (gil_monitor, "SAMPLE_EVERY"),
    (pauses, "SLEEP"),
    (node_watchdog, "INTERVAL"),
]
"""What `slowdown` stretches in the clients. Otherwise, 1,500 idle clients alone keep two cores busy."""


def run(root: Path, *, clients: int, each: int, rounds: int, slowdown: int = 1) -> dict[str, Any]:
    """Run the chaos test and return its summary."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most, 4096), most))
    account = Account()
    totals = []
    with processes(root, options={"election_timeout": 3.0}) as nodes, ExitStack() as stack:
        addresses = ",".join(node.address for node in nodes)
        programs = []
        for first in range(0, clients, each):
            count = min(each, clients - first)
            programs.append(Program(sys.executable, "-m", __name__, addresses, str(count), str(slowdown)))
            stack.enter_context(programs[-1].process)
            stack.callback(programs[-1].process.kill)

        def send(line: str) -> None:
            for program in programs:
                program.send(line)

        def receive() -> list[Any]:
            return [answer for program in programs for answer in json.loads(program.receive())]

        def sessions() -> int:
            with ReplicatedDict.connect(addresses, timeout=TIMEOUT) as d:
                if (total := d.get("n", linearizable=True)) != len(totals):
                    account.violated(f"the counter is at {total} after {len(totals)} increments")
                return len(copy_of(d).machine.sessions)

        spread = Counter(receive())
        account.say(f"connected: {dict(spread)}")
        if min(spread[node.address] for node in nodes) < clients / len(nodes) / 2:
            account.violated(f"the clients have not spread: {spread}")
        for number in range(1, rounds + 1):
            victim = leader(nodes) if number == rounds else None
            send("write")
            if victim is not None:
                victim.kill()
                start_all(nodes)
            totals += receive()
            account.say(f"round {number} is written")
        if sorted(totals) != list(range(1, clients * rounds + 1)):
            account.violated("the increments have not returned each number once")
        if (opened := sessions()) < clients:
            account.violated(f"{clients} clients have only {opened} sessions")
        send("close")
        receive()
        # A session is opened twice if the first answer is late, and `close` waits only briefly.
        if (left := sessions()) > opened - clients / 2:
            account.violated(f"{left} of {opened} sessions are left")
    figures = {"increments": len(totals), "spread": sorted(spread.values()), "sessions": [opened, left]}
    return account.summary({"seconds": round(account.elapsed, 1), **figures})


def _be_clients(addresses: str, count: int, slowdown: int) -> None:
    logging.disable()
    os.nice(10)  # clients normally have machines of their own; here, their thousands of threads would starve the nodes
    sys.setswitchinterval(10.0)  # otherwise hundreds of threads wake up every 5 ms while they wait for the GIL
    for module, name in IDLE_TIMERS:
        setattr(module, name, getattr(module, name) * slowdown)
    connect = partial(ReplicatedDict.connect, addresses, timeout=TIMEOUT)
    with ThreadPoolExecutor(count) as pool, ExitStack() as stack:
        dicts = [stack.enter_context(connect()) for _ in range(count)]
        print(json.dumps([d.status().address for d in dicts]), flush=True)
        while sys.stdin.readline() == "write\n":
            print(json.dumps(list(pool.map(lambda d: d.increment("n"), dicts))), flush=True)
    print("[]", flush=True)


if __name__ == "__main__":
    _be_clients(sys.argv[1], *map(int, sys.argv[2:]))
