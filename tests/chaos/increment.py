"""64 threads on three nodes increment two counters, under faults.

The final value must include every acknowledged increment, and may include those with an unknown outcome. No two calls
may return the same value, and no call may return less than one that had ended before it began.
"""

from collections.abc import Iterable, Sequence
from heapq import heappop, heappush
from pathlib import Path
from typing import Any

from tests.chaos.account import distribution
from tests.chaos.faults import KILLS
from tests.chaos.run import ChaosTest
from tests.chaos.work import Call, Work

THREADS = (22, 21, 21)  # number of threads on each node
PAUSE = 0.03  # mean number of seconds between two calls of a thread
COUNTERS = {"ones": 1, "sevens": 7}
FAULTS = (*KILLS, "pause the leader", "cut off the leader")

# -- in the process of a node ---------------------------------------------------------------------------------------


def begin(work: Work) -> None:
    port = int(str(work.d.status().address).rsplit(":", 1)[1])
    work.start(count_up, threads=THREADS[port % 3])


def count_up(work: Work) -> None:
    for _ in work.rounds(PAUSE):
        key = work.rng.choice(list(COUNTERS))
        work.call("increment", {"key": key}, work.d.increment, key, COUNTERS[key], timeout=5)


# -- the chaos test -------------------------------------------------------------------------------------------------


def check_counter(key: str, by: int, calls: Iterable[Call], final: int) -> tuple[list[str], dict[str, int]]:
    """Return the errors and the figures of one counter. Pure function."""
    wrong: list[str] = []
    values: set[int] = set()
    returned: list[tuple[float, int]] = []  # end and value of calls that `largest` does not include yet
    acknowledged = 0
    unknown = 0
    largest = 0
    for call in sorted(calls, key=lambda each: each.call):
        if not call.ok:
            unknown += not call.surely_not
            continue
        acknowledged += 1
        assert call.ret is not None
        while returned and returned[0][0] < call.call:
            largest = max(largest, heappop(returned)[1])
        if call.value <= largest:
            wrong.append(f"{key}: a call got {call.value} after another one had got {largest}")
        if call.value in values or call.value % by:
            wrong.append(f"{key}: a call got {call.value}, which another one got, or none can get")
        values.add(call.value)
        heappush(returned, (call.ret, call.value))
    if not acknowledged * by <= final <= (acknowledged + unknown) * by or final % by:
        wrong.append(f"{key} is {final} after {acknowledged} acknowledged and {unknown} unknown increments by {by}")
    return wrong, {"value": final, "by": by, "acknowledged": acknowledged, "unknown": unknown}


def run(root: Path, *, seconds: float, seed: int, plan: Sequence[str] = ()) -> dict[str, Any]:
    """Run the chaos test and return its summary. For `seconds` and `plan`, see `Faults.inject`."""
    with ChaosTest(__name__, root, seed, (0.3,) if plan else (0.3, 1.0, 2.0), {"log_retain": 500}) as chaos:
        chaos.faults.inject(seconds, plan, FAULTS)
        content = chaos.finish()
    counters = {}
    for key, by in COUNTERS.items():
        calls = [call for call in chaos.noted.calls if call.what["key"] == key]
        wrong, counters[key] = check_counter(key, by, calls, content.get(key, 0))
        chaos.violations += wrong
    return chaos.summary({"counters": counters, "an increment": distribution(chaos.noted.durations("increment"))})
