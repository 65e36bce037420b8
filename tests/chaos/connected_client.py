"""A client of `tests.chaos.connected`: `python -m tests.chaos.connected_client ADDRESSES JOURNALS KIND`.

It follows the lines of its input. The first starts the load. For each "where", it makes a write and prints the address
of its node. Any other line stops the load, and the end of the input stops the watch.
"""

import os
import sys
import time
from itertools import count

from replidict import ReplicatedDict
from tests.chaos.work import COPIES, TIMEOUT, Work, add_keys, count_up

EPOCH = 4.0
"""Seconds after which the clients move on to new registers, which keeps the histories short."""

PLACES = ("copied/", "uncopied/")
"""Two prefixes. The client with a partial copy has only the first."""


def use_registers(work: Work) -> None:
    """Write unique values, and read them linearizably."""
    for value in work.rounds(0.02):
        key = f"{work.rng.choice(PLACES)}register{int(time.monotonic() / EPOCH)}"
        if work.rng.random() < 0.5:
            work.call("set", {"key": key, "value": value}, work.d.set, key, value)
        else:
            work.call("get", {"key": key}, work.d.get, key, linearizable=True)


def read_counter(work: Work) -> None:
    """Check that plain reads never go back."""
    highest = 0
    for _ in work.rounds(0.005):
        found = work.d.get("n", 0)
        assert found >= highest, f"n was read as {found} after {highest}"
        highest = found


def write_in_turns(work: Work, kind: str) -> None:
    """Count up, and store the numbers alternately in a copied and an uncopied key."""
    for number, _ in zip(count(), work.rounds(0.02)):
        work.d[PLACES[number % 2] + kind] = number


def read_in_turns(work: Work) -> None:
    """Check that whoever has seen a number in one of those keys finds at least the previous number in the other."""
    highest = dict.fromkeys(COPIES, 0)
    for _ in work.rounds(0.01):
        kind = work.rng.choice(list(COPIES))
        for place in work.rng.sample(PLACES, 2):
            found = work.d.get(place + kind, -1)
            assert found >= highest[kind] - 1, f"{place}{kind} was read as {found} after {highest[kind]}"
            highest[kind] = max(highest[kind], found)


def compete(work: Work) -> None:
    """Take the lock that all clients want, and note for how long this one surely had it."""
    for value in work.rounds(0.05):
        with work.d.lock("contested") as held:
            since = time.monotonic()
            work.d.set("fenced/contested", value, fence=held)
            until = time.monotonic()
            held.check()
            work.note("held", since=since, until=until)


def hold(work: Work) -> None:
    """Hold a lock and a registration all the time, and prove both to the cluster with each round."""
    key = f"instances/{work.name}"
    with work.d.lock(work.name) as held, work.d.register(key, "") as registration:
        for value in work.rounds(0.1):
            held.check()
            work.d.set(f"fenced/{work.name}", value, fence=held)
            assert registration.is_registered and key in work.d, "the registration has lapsed"


def main(addresses: str, journals: str, kind: str) -> None:
    secret = os.environ["REPLIDICT_SECRET"]
    with ReplicatedDict.connect(addresses, secret=secret, copy=COPIES[kind], timeout=TIMEOUT) as d:
        work = Work(d, journals, kind)
        watch = d.watch("n")
        work.start(Work.follow, "n", watch, watcher=True)
        print("connected", flush=True)
        sys.stdin.readline()  # nobody counts until all clients watch
        for loop in (add_keys, count_up, use_registers, read_counter, read_in_turns, compete, hold):
            work.start(loop)
        work.start(write_in_turns, kind)
        while sys.stdin.readline() == "where\n":
            d.set("probe", kind)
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
