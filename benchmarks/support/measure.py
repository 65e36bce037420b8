"""The loops that time every system, and the percentiles of what they measure."""

import math
import threading
from array import array
from collections.abc import Callable, Iterator, Sequence
from itertools import cycle
from time import perf_counter, sleep
from typing import Any

type Operation = Callable[[str], object]

ONE_PASS = math.inf
"""In place of a number of seconds: a loop ends when it has used each of its keys once."""

MOST_ERRORS = 100
"""A thread gives up after more errors than this, because its figures would mean nothing."""


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the smallest value that is at least as large as this share of the values, or 0 if there are none."""
    if not ordered:
        return 0.0
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)]


def summary(latencies: list[float], seconds: float) -> dict[str, float]:
    """Return the figures of operations with these latencies, which took `seconds` together."""
    latencies.sort()
    return {
        "p50 ms": percentile(latencies, 0.50) * 1e3,
        "p99 ms": percentile(latencies, 0.99) * 1e3,
        "max ms": percentile(latencies, 1.0) * 1e3,
        "per s": len(latencies) / seconds if seconds else 0.0,
        "count": float(len(latencies)),
    }


def run_threads(operation: Operation, keys: Sequence[Sequence[str]], seconds: float) -> dict[str, Any]:
    """Call the operation for `seconds`, but at least once, in one thread for each list of keys. With `ONE_PASS`, call
    it once for each key."""
    together = threading.Barrier(len(keys) + 1)
    records = [array("d") for _ in keys]
    ends = [0.0] * len(keys)
    errors: list[str] = []

    def loop(number: int) -> None:
        record = records[number].append
        failures = 0
        together.wait()
        deadline = perf_counter() + seconds
        for key in keys[number] if seconds == ONE_PASS else cycle(keys[number]):
            before = perf_counter()
            if (before >= deadline and (records[number] or failures)) or failures > MOST_ERRORS:
                break
            try:
                operation(key)
            except Exception as error:  # noqa: BLE001 -- errors of any type are counted and reported
                failures += 1
                errors.append(f"{type(error).__name__}: {error}")
            else:
                record(perf_counter() - before)
        ends[number] = perf_counter()

    threads = [
        threading.Thread(target=loop, args=(number,), name=f"client {number}", daemon=True)
        for number in range(len(keys))
    ]
    for thread in threads:
        thread.start()
    together.wait()
    start = perf_counter()
    for thread in threads:
        thread.join()
    found = summary([each for record in records for each in record], max(ends) - start)
    return {**found, "errors": len(errors), "error": errors[0] if errors else None}


def cycle_for[T](items: Sequence[T], seconds: float) -> Iterator[T]:
    """Yield the items over and over for `seconds`, but at least one. With `ONE_PASS`, yield each once."""
    deadline = perf_counter() + seconds
    for item in items if seconds == ONE_PASS else cycle(items):
        yield item
        if perf_counter() >= deadline:
            return


def run_paced(operation: Callable[[], object], per_second: float | None, seconds: float) -> dict[str, Any]:
    """Call the operation from this thread at a steady rate, or back to back if `per_second` is None."""
    record = list[float]()
    start = perf_counter()
    while (before := perf_counter()) < start + seconds or not record:
        operation()
        record.append(perf_counter() - before)
        if per_second is not None and (left := start + len(record) / per_second - perf_counter()) > 0:
            sleep(left)
    return summary(record, before - start)


def mean_microseconds(operation: Operation, keys: Sequence[str]) -> float:
    """Return the mean time of a call in a plain loop, for calls that are faster than reading the clock."""
    start = perf_counter()
    for key in keys:
        operation(key)
    return (perf_counter() - start) / len(keys) * 1e6
