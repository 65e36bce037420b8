"""64 threads on three nodes increment two counters, under faults.

The final value must include every acknowledged increment, and may include those with an unknown outcome. No two calls
may return the same value, and no call may return less than one that had ended before it began.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from heapq import heappop, heappush
from pathlib import Path
from typing import Any

from tests.campaigns.account import distribution
from tests.campaigns.run import Campaign
from tests.campaigns.work import Call, Work, read

THREADS = (22, 21, 21)  # number of threads on each node
PAUSE = 0.03  # mean number of seconds between two calls of a thread
COUNTERS = {"ones": 1, "sevens": 7}
FAULTS = ("kill one", "kill the leader", "kill two", "kill all", "pause the leader", "cut off the leader")

# -- in the process of a node ---------------------------------------------------------------------------------------


def loops(work: Work) -> tuple[list[Callable[[], None]], list[Callable[[], None]]]:
    port = int(str(work.d.status().address).rsplit(":", 1)[1])
    return [lambda: count_up(work)] * THREADS[port % 3], []


def count_up(work: Work) -> None:
    while not work.stopping.is_set():
        key = work.rng.choice(list(COUNTERS))
        work.call("increment", {"key": key}, work.d.increment, key, COUNTERS[key], timeout=5)
        work.pause(PAUSE)


# -- the campaign ---------------------------------------------------------------------------------------------------


def check_counter(key: str, by: int, calls: Iterable[Call], final: int) -> tuple[list[str], dict[str, int]]:
    """Return the errors and the figures of one counter. Pure function."""
    wrong: list[str] = []
    values: set[int] = set()
    returned: list[tuple[float, int]] = []  # end and value of calls that `largest` does not include yet
    acknowledged = unknown = largest = 0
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


def run(
    root: Path,
    *,
    seconds: float,
    seed: int,
    say: Callable[[str], None] = lambda line: None,
    plan: Sequence[str] = (),
) -> dict[str, Any]:
    """Run the campaign and return its summary. `plan` lists the faults to inject; if it is empty, random ones are
    injected for `seconds`."""
    with Campaign(
        __name__, root, seed, say, (0.3,) if plan else (0.3, 1.0, 2.0), options={"log_retain": 500}
    ) as campaign:
        campaign.faults.only(*FAULTS)
        content = campaign.run(seconds, plan)
    noted, account = read(campaign.journals), campaign.account
    account.violations += noted.broken()
    counters = {}
    for key, by in COUNTERS.items():
        calls = [call for call in noted.calls if call.what["key"] == key]
        wrong, counters[key] = check_counter(key, by, calls, content.get(key, 0))
        account.violations += wrong
    times = distribution(call.ret - call.call for call in noted.calls if call.ok and call.ret is not None)
    return campaign.summary(noted, {"counters": counters, "an increment": times})
