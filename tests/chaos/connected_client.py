"""A client of `tests.chaos.connected`: `python -m tests.chaos.connected_client ADDRESSES JOURNALS NAME`.

It follows the lines of its input. The first starts the load. For each "where", it makes a write and prints the address
of its node. Any other line stops the load, and the end of the input stops the watch.
"""

from __future__ import annotations

import os
import sys
import time

from replidict import ReplicatedDict
from tests.chaos.work import TIMEOUT, Work, add_keys, count_up

EPOCH = 4.0
"""Seconds after which the clients move on to new registers, which keeps the histories short."""


def use_registers(work: Work) -> None:
    """Write unique values, and read them linearizably."""
    for value in work.rounds(0.02):
        key = f"register{int(time.monotonic() / EPOCH)}-{work.rng.randrange(2)}"
        if work.rng.random() < 0.5:
            work.call("set", {"key": key, "value": value}, work.d.set, key, value)
        else:
            work.call("get", {"key": key}, work.d.get, key, linearizable=True)


def read_counter(work: Work) -> None:
    """Check that plain reads never go back."""
    highest = 0
    for _ in work.rounds(0.002):
        found = work.d.get("n", 0)
        assert found >= highest, f"n was read as {found} after {highest}"
        highest = found


def hold(work: Work) -> None:
    """Hold a lock and a registration all the time, and prove both to the cluster with each round."""
    key = f"instances/{work.name}"
    with work.d.lock(work.name) as held, work.d.register(key, "") as registration:
        for value in work.rounds(0.1):
            held.check()
            work.d.set(f"fenced/{work.name}", value, fence=held)
            assert registration.is_registered and key in work.d, "the registration has lapsed"


def main(addresses: str, journals: str, name: str) -> None:
    with ReplicatedDict.connect(addresses, secret=os.environ["REPLIDICT_SECRET"], timeout=TIMEOUT) as d:
        work = Work(d, journals, name)
        watch = d.watch("n")
        work.start(Work.follow, "n", watch, watcher=True)
        print("connected", flush=True)
        sys.stdin.readline()  # nobody counts until all clients watch
        for loop in (add_keys, count_up, use_registers, read_counter, hold):
            work.start(loop)
        while sys.stdin.readline() == "where\n":
            d.set("probe", name)
            print(d.status().address, flush=True)
        hung = work.stop(watchers=False)
        print("stopped", flush=True)
        sys.stdin.read()
        d.barrier()
        for each in hung + work.stop(watchers=True):
            work.note("broken", traceback=each)
        work.note("copy", content=dict(d.items()))


if __name__ == "__main__":
    main(*sys.argv[1:])
