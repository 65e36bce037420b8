"""Transactions of two keys with few and with many conflicts.

Each transaction reads two numbers and moves 1 between them. After a conflict, it runs again. The etcd client reads in
one transaction, and writes in a second one that compares revisions, and returns the new values after a conflict.
"""

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, complaints, latency
from benchmarks.reports.results import Note, Row

ALL = "all keys"
OWN = "its own keys"
CASES = ((1, ((1000, ALL),)), (64, ((8, ALL), (1000, ALL), (1000, OWN), (100_000, ALL))))
"""For each number of threads: how many keys there are, and which of them a thread uses."""
SHOWN_CASES = ((64, ((8, ALL), (1000, ALL))),)


def measure(settings: Settings) -> Measured:
    seconds = settings.pick(1.5, 0.3)
    for system in settings.with_peers("etcd", quick=("etcd",)):
        with settings.cluster(system) as cluster:
            client = cluster.at("leader")
            client.call("writes", threads=1, seconds=seconds / 4)
            for threads, draws in CASES if settings.all_cases else SHOWN_CASES:
                for keys, used in draws:
                    client.call("clear_numbers", keys=keys)
                    apart = used is OWN
                    found = client.call("transactions", threads=threads, seconds=seconds, keys=keys, apart=apart)
                    figures = {**latency(found), "conflicts %": found["conflicts %"]}
                    what: dict[str, str | int] = {"what": "transaction of two keys", "threads": threads, "keys": keys}
                    yield Row(system, {**what, "a thread uses": used}, figures)
                    yield from complaints(f"{system}, transactions, {threads} threads on {keys} keys", found)
    yield Note("the slowest call is the longest that a caller waited, all runs of its body and its pauses included")
    yield Note(
        "etcd: read in one transaction from the member's copy, write in one that compares revisions, again if not"
    )


BENCHMARK = Benchmark(
    "transactions",
    "Transactions of two keys",
    measure,
    compare=("p50 ms", "max ms", "per s"),
    against=("etcd",),
)
