"""What a shared counter costs a transaction, and what `transform` costs beside `edit`.

Each of 64 threads has a key of its own, which its transactions read and write. With a counter, each transaction also
increments one number that all threads share. `edit` and `transform` change a list, from one thread.
"""

from itertools import product

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, complaints
from benchmarks.reports.results import Row, Step

COMPARISONS = (
    (64, ("no counter", "counter, returning=False", "counter")),
    (1, ("edit", "transform")),
)
"""Each number of threads with its calls. The first call is the one with which the others are compared."""


def measure(settings: Settings) -> Measured:
    """The calls take turns in many short rounds, so that a slow moment of the machine affects them alike."""
    rounds = settings.pick(7, 1)
    seconds = settings.pick(0.5, 0.1)
    with settings.cluster("replidict") as cluster:
        client = cluster.at("leader")
        client.call("writes", threads=1, seconds=seconds)
        for number, (threads, calls) in product(range(1, rounds + 1), COMPARISONS):
            yield Step(f"round {number} of {rounds}")
            results = [
                client.call("calls", call=call, value_bytes=100, seconds=seconds, threads=threads) for call in calls
            ]
            for call, found in zip(calls, results, strict=True):
                figures = {name: found[name] for name in ("p50 ms", "per s")}
                figures["rate / first"] = found["per s"] / results[0]["per s"]
                yield Row("replidict", {"threads": threads, "call": call}, figures)
                yield from complaints(call, found)


BENCHMARK = Benchmark(
    "counters",
    "Transactions with a shared counter, and transform beside edit",
    measure,
    repeated=False,
    published=False,
    compared=False,
)
