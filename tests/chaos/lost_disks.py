"""Under load, kills a random node with `peers=`, empties its directory, and starts the same program again.

These are violations: the node doesn't vote again by itself; an acknowledged write is lost or applied twice; the nodes
differ; a counter is wrong; the history is not linearizable.
"""

import random
import shutil
import time
from pathlib import Path
from typing import Any

from replidict.testing.cluster import free_addresses
from tests.chaos.account import Account, distribution
from tests.chaos.faults import CHANGE_WITHIN
from tests.chaos.writes import COUNTERS, Clients
from tests.support.clusters import wait_until
from tests.support.linearizability import check
from tests.support.processes import Process, equal_copies, start_all
from tests.support.wire import SECRET, Certificates


def _protected_nodes(root: Path, mode: str) -> list[Process]:
    addresses = free_addresses(3)
    # The log is short, so that an emptied node needs a snapshot.
    nodes = [Process(root / f"n{n}", each, addresses, options={"log_retain": 500}) for n, each in enumerate(addresses)]
    tls = Certificates(root).issue("node", addresses[0].partition(":")[0])
    for node in nodes:
        if mode == "tls":
            node.use_tls(tls)
        else:
            node.protect(SECRET)
    return nodes


def _votes(node: Process) -> bool:
    """Whether a node that was emptied is a voter. It learns of its promotion from the log, and so has the data."""
    status = node.status()
    return bool(status.get("cluster_id")) and status["role"] != "learner" and status["failure_tolerance"] > 0


def _lose_disk(node: Process) -> float:
    """Restart a node with an empty directory. Returns how long after the opening of its dict it votes."""
    node.kill()
    shutil.rmtree(node.path)
    node.start()
    opened = time.monotonic()
    wait_until(lambda: _votes(node), f"{node.path.name} votes", CHANGE_WITHIN)
    return time.monotonic() - opened


def run(root: Path, *, rounds: int, seed: int, mode: str) -> dict[str, Any]:
    """Run the chaos test and return its summary. `mode` is "secret" or "tls"."""
    rng = random.Random(seed)
    nodes = _protected_nodes(root, mode)
    account = Account()
    waits = []
    content: dict[str, Any] = {}
    try:
        start_all(nodes)
        with Clients(nodes, account, seed) as clients, account.failures_are_violations():
            for _ in range(rounds):
                time.sleep(rng.uniform(0.1, 1.0))
                node = rng.choice(nodes)
                waits.append(_lose_disk(node))
                account.say(f"{node.path.name} votes again after {waits[-1]:.2f} s")
        with account.failures_are_violations():
            content = equal_copies(nodes)
    finally:
        for node in nodes:
            node.kill()
    verdict = check(clients.history, seconds=120)
    if verdict.outcome == "not linearizable":
        account.violated(str(verdict))
    figures = {
        "seed": seed,
        "operations acknowledged": len(clients.returns),
        **account.check(content, *COUNTERS),
        "history": {"operations": len(clients.history), "verdict": verdict.outcome},
        "until an emptied node votes": distribution(waits),
    }
    return account.summary(figures)
