"""The loops that time every system, and the percentiles of what they measure."""

from __future__ import annotations

import asyncio
import math
import threading
from array import array
from collections.abc import Awaitable, Callable, Sequence
from itertools import cycle
from time import perf_counter, sleep
from typing import Any

Operation = Callable[[str], object]

MOST_ERRORS = 100
"""A thread gives up after more errors than this, because its figures would mean nothing."""

LAG_EVERY = 0.005
"""How often the lag of the event loop is measured, in seconds."""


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


def run_threads(
    operation: Operation, keys: Sequence[Sequence[str]], seconds: float, stop: threading.Event | None = None
) -> dict[str, Any]:
    """Call the operation for `seconds`, or until `stop` is set, in one thread for each list of keys."""
    together = threading.Barrier(len(keys) + 1)
    records = [array("d") for _ in keys]
    ends = [0.0] * len(keys)
    errors: list[str] = []

    def loop(number: int) -> None:
        record = records[number].append
        failures = 0
        together.wait()
        deadline = perf_counter() + seconds
        for key in cycle(keys[number]):
            before = perf_counter()
            if before >= deadline or failures > MOST_ERRORS or (stop is not None and stop.is_set()):
                break
            try:
                operation(key)
            except Exception as error:  # noqa: BLE001 -- errors of any type are counted and reported
                failures += 1
                errors.append(f"{type(error).__name__}: {error}")
            else:
                record(perf_counter() - before)
        ends[number] = before

    threads = [threading.Thread(target=loop, args=(number,), name=f"client {number}") for number in range(len(keys))]
    for thread in threads:
        thread.start()
    together.wait()
    start = perf_counter()
    for thread in threads:
        thread.join()
    found = summary([each for record in records for each in record], max(ends) - start)
    return {**found, "errors": len(errors), "error": errors[0] if errors else None}


def run_paced(operation: Callable[[], object], per_second: float | None, seconds: float) -> dict[str, Any]:
    """Call the operation from this thread at a steady rate, or back to back if `per_second` is None."""
    record = list[float]()
    start = perf_counter()
    while (before := perf_counter()) < start + seconds:
        operation()
        record.append(perf_counter() - before)
        if per_second is not None and (left := start + len(record) / per_second - perf_counter()) > 0:
            sleep(left)
    return summary(record, before - start)


def run_futures(submit: Callable[[str], Any], keys: Sequence[str], seconds: float, under_way: int) -> dict[str, Any]:
    """Start one operation after the other from this thread, with at most `under_way` of them in flight."""
    room = threading.Semaphore(under_way)
    record = array("d")
    errors = list[str]()

    def begin(key: str) -> None:
        before = perf_counter()

        def ended(future: Any) -> None:
            if (error := future.exception()) is None:
                record.append(perf_counter() - before)
            else:
                errors.append(f"{type(error).__name__}: {error}")
            room.release()

        submit(key).add_done_callback(ended)

    start = perf_counter()
    for key in cycle(keys):
        room.acquire()
        if perf_counter() >= start + seconds or len(errors) > MOST_ERRORS:
            break
        begin(key)
    for _ in range(under_way - 1):
        room.acquire()
    found = summary(list(record), perf_counter() - start)
    return {**found, "errors": len(errors), "error": errors[0] if errors else None}


def run_coroutines(
    operation: Callable[[str], Awaitable[object]], keys: Sequence[Sequence[str]], seconds: float
) -> dict[str, Any]:
    """Like `run_threads`, with one coroutine for each list of keys, in one event loop. Also measures the `lag`: how
    late the event loop runs another coroutine."""
    records = [array("d") for _ in keys]
    errors: list[str] = []
    lags = array("d")

    async def loop(number: int, deadline: float) -> float:
        record = records[number].append
        failures = 0
        for key in cycle(keys[number]):
            before = perf_counter()
            if before >= deadline or failures > MOST_ERRORS:
                break
            try:
                await operation(key)
            except Exception as error:  # noqa: BLE001 -- as in `run_threads`
                failures += 1
                errors.append(f"{type(error).__name__}: {error}")
            else:
                record(perf_counter() - before)
        return before

    async def beside() -> None:
        while True:
            due = perf_counter() + LAG_EVERY
            await asyncio.sleep(LAG_EVERY)
            lags.append(perf_counter() - due)

    async def together() -> float:
        other = asyncio.ensure_future(beside())
        start = perf_counter()
        ends = await asyncio.gather(*(loop(number, start + seconds) for number in range(len(keys))))
        other.cancel()
        return max(ends) - start

    took = asyncio.run(together())
    found = summary([each for record in records for each in record], took)
    lag = percentile(sorted(lags), 0.99) * 1e3
    return {**found, "lag p99 ms": lag, "errors": len(errors), "error": errors[0] if errors else None}


def mean_microseconds(operation: Operation, keys: Sequence[str], rounds: int) -> float:
    """Return the mean time of a call in a plain loop, for calls that are faster than reading the clock."""
    start = perf_counter()
    for _ in range(rounds):
        for key in keys:
            operation(key)
    return (perf_counter() - start) / (rounds * len(keys)) * 1e6
