"""An order workflow for the simulator and the chaos test, and its checker.

The name of an order begins with its kind: "good", "aborted" (its transaction raises an error), "raising" (its job
does), or "poison" (its job kills the worker).
"""

from collections import Counter

MAX_ATTEMPTS = 3
ERROR = "ZeroDivisionError: this order can't be fulfilled"


class Aborted(Exception):
    """Aborts the transaction of an order."""


def place(t, jobs, name):
    """Store an order and its job, unless the order exists. All orders conflict with each other."""
    if f"orders/{name}" in t:
        return
    count = t.get("order count", 0) + 1
    t[f"orders/{name}"] = count
    t["order count"] = count
    jobs.put(name, t)
    if name.startswith("aborted"):
        raise Aborted


def fulfil(t, job):
    """Store the result of an order under a key that no other attempt writes, and finish its job."""
    if job.value.startswith("raising"):
        raise ZeroDivisionError(ERROR.partition(": ")[2])
    t[f"done/{job.value}/{job.attempts}"] = job.value
    job.done(t)


def check_orders(content, left, acknowledged, started):
    """Return what is wrong at the end. `left` has a `JobInfo` for each job in the queue, `acknowledged` the names of
    the orders whose transaction returned, and `started` the name and attempt of each job that a worker saw."""
    orders = {key.removeprefix("orders/") for key in content if key.startswith("orders/")}
    ends = Counter(name for key, name in content.items() if key.startswith("done/"))
    ends.update(name for _, name, *_ in left)
    wrong = [f"{name} was lost" for name in sorted(acknowledged - orders)]
    wrong += [f"{name} was done or failed {ends[name]} times" for name in sorted(orders) if ends[name] != 1]
    wrong += [f"{name} has a job, but no order" for name in sorted({*ends, *dict(started)} - orders)]
    wrong += [f"{name} was committed" for name in sorted(orders) if name.startswith("aborted")]
    wrong += [
        f"{name} is {state} after {attempts} attempts"
        for _, name, state, attempts, *_ in left
        if (state, attempts) != ("failed", MAX_ATTEMPTS)
    ]
    return wrong + [
        f"attempt {attempt} of {name} ran {times} times"
        for (name, attempt), times in Counter(started).items()
        if times > 1 or attempt > MAX_ATTEMPTS
    ]
