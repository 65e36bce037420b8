"""The manual's recipes do what it says under load, and in the cases that its pages don't run."""

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from replidict import OutOfRange, TransactionConflict
from replidict.calls.turns import LOSSES
from tests.support.clusters import wait_until
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of
from tests.support.pages import python_blocks

GUIDES = Path(__file__).parents[2] / "docs/guides"


def recipe(page, name, **names):
    """Return a function that a guide defines. `names` are its globals."""
    text = "\n".join(block.source for block in python_blocks((GUIDES / page).read_text()))
    [source] = re.findall(rf"^def {name}\(.*\n(?:    .*\n)+", text, re.MULTILINE)
    exec(source, names)
    return names[name]


@contextmanager
def busy(*functions):
    """Call each function again and again in a thread of its own. Yields a list of how often each has returned."""
    counts = [0] * len(functions)
    stop = threading.Event()

    def repeat(number):
        while not stop.is_set():
            functions[number]()
            counts[number] += 1

    with ThreadPoolExecutor(len(functions)) as pool:
        futures = [pool.submit(repeat, number) for number in range(len(functions))]
        try:
            yield counts
        finally:
            stop.set()
    for future in futures:
        future.result()


def wait_for_each(counts):
    """Wait until each function of `busy` has made a whole further call."""
    goals = [count + 2 for count in counts]
    wait_until(lambda: all(map(int.__ge__, counts, goals)), "each writer has written again")


def sell(t, item):
    t.increment(f"shop/stock/{item}", -1)
    t.increment(f"shop/sold/{item}")


def test_the_report_is_exact_beside_busy_writers_and_holds_up_none(any_dict):
    """The guide's report sees one state, although every writer commits between its two prefixes."""
    d = any_dict
    d.update({"shop/stock/tea": 500, "shop/stock/jam": 500})

    def slow_sum(values):
        total = sum(values)
        wait_for_each(counts)
        return total

    report = recipe("reading-and-writing.md", "report", d=d, sum=slow_sum)
    with busy(lambda: d.transact(sell, "tea"), lambda: d.transact(sell, "jam")) as counts:
        for _ in range(3):
            assert sum(report()) == 1000


def disturbed_report(t, d):
    """Read two prefixes, between which somebody sells."""
    stock = sum(t.sub("shop/stock/").values())
    write_concurrently(d.transact, sell, "tea")
    return stock + sum(t.sub("shop/sold/").values())


@pytest.mark.parametrize("face", ["threads", "coroutines"])
def test_the_advice_of_a_readers_conflict_works(any_dict, face):
    """If the last run of `transact` wrote nothing, its error gives the recipe for a report, in a form that this caller
    can use."""
    d = any_dict
    d.update({"shop/stock/tea": 10, "shop/sold/tea": 0})

    def advised(t):
        len(t.sub("shop/"))
        return disturbed_report(t, d)

    def in_block():
        with d.transaction() as t:
            return advised(t)

    async def in_async_block():
        async with d.aio.transaction() as t:
            return advised(t)

    with pytest.raises(TransactionConflict, match=r"only reads.*d\.transaction\(\).*len\(t\.sub\(") as caught:
        if face == "threads":
            d.transact(disturbed_report, d, attempts=1)
        else:
            asyncio.run(d.aio.transact(disturbed_report, d, attempts=1))

    needs_thread = face == "coroutines" and copy_of(d).prefixes is not None
    assert ("asyncio.to_thread" in str(caught.value)) == needs_thread
    if needs_thread:
        assert asyncio.run(asyncio.to_thread(in_block)) == 10
    elif face == "coroutines":
        assert asyncio.run(in_async_block()) == 10
    else:
        assert in_block() == 10


def test_a_writers_conflict_has_no_advice_for_readers(d):
    """A block doesn't retry, so it is no cure for a function that writes."""

    def write(t):
        t["copy"] = t.get("n")
        write_concurrently(d.increment, "n")

    with pytest.raises(TransactionConflict, match=r"and nothing was written$"):
        d.transact(write, attempts=1)


def test_a_refund_never_leaves_a_rate_limit_without_a_ttl(d):
    """A refund after the window has ended creates no key, and one within the window keeps the ttl."""
    names = {"d": d, "OutOfRange": OutOfRange, "suppress": suppress}
    is_allowed = recipe("counters.md", "is_allowed", **names)
    refund = recipe("counters.md", "refund", **names)
    refund("ann")
    assert "calls/ann" not in d
    is_allowed("ann")
    refund("ann")
    assert d["calls/ann"] == 0
    assert d.ttl("calls/ann") is not None


def test_a_reset_counts_the_increments_that_do_not_give_way(d):
    """The guide's reset neither fails nor loses a count beside increments inside an `edit`."""
    take_count = recipe("counters.md", "take_count")

    def count_in_edit():
        with d.edit("other", default=[]):
            d.increment("calls")

    runs = 0

    def take_count_too_slowly(t):
        nonlocal runs
        runs += 1
        count = take_count(t, "calls")
        if runs <= LOSSES + 1:  # the last of these runs has the key's turn
            pool.submit(count_in_edit).result()
        return count

    d.increment("calls")
    with ThreadPoolExecutor(1) as pool:
        assert d.transact(take_count_too_slowly, timeout=60) == runs == LOSSES + 2
    assert "calls" not in d


@pytest.mark.parametrize("ends_it", [False, True])
def test_a_job_whose_commit_is_out_of_range_runs_again_unless_it_is_ended(d, ends_it):
    """`job.done(t)` fails with its transaction, so only `job.done()` ends the job."""
    orders = d.queue("orders/")
    orders.put("tea")

    def order(t, job):
        t.increment("stock", -1, minimum=0, returning=False)
        job.done(t)

    with orders.get() as job:
        with pytest.raises(OutOfRange):
            d.transact(order, job)
        if ends_it:
            job.done()
    assert len(orders) == (0 if ends_it else 1)
