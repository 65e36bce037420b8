"""Increments keep within their bounds, share commits, and give way to the calls that read their key."""

import asyncio
import decimal
import math
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from decimal import Decimal
from threading import Event
from typing import NewType
from unittest.mock import patch

import pytest

from replidict import LockTimeout, NotCommitted, OutOfRange, ReplicatedDict
from replidict.calls.turns import LOSSES, SharedTurn
from replidict.local_copy.waiting import Waiter
from replidict.runtime.threads import clock, in_node_thread
from replidict.testing import simulate
from tests.support.aio import until
from tests.support.clusters import QUICK, free_addresses, set_timeout, wait_until
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of
from tests.support.random_increments import outcomes
from tests.support.tiers import EFFORT
from tests.support.wire import SECRET

type Money = Decimal

LONG = "tenants/0b9c7a52-6f1e-4d0b-9d57-3f2a8c1e7b64/models/large/2027-01-09T15"
"""A key with two locks."""


@pytest.fixture(scope="module")
def levels(tmp_path_factory):
    """A dict at feature level 9, whose callers check types and bounds, and one whose nodes do."""
    with (
        ReplicatedDict(tmp_path_factory.mktemp("9"), options=replace(QUICK, max_feature_level=9), timeout=60) as old,
        ReplicatedDict(tmp_path_factory.mktemp("10"), options=QUICK, timeout=60) as new,
    ):
        yield old, new


def on_the_dict(view, *arguments, **options):
    view.increment(*arguments, **options)


def through_aio(view, *arguments, **options):
    asyncio.run(view.aio.increment(*arguments, **options))


def read_in_a_transaction(view, *arguments, **options):
    view.transact(lambda t: t.increment(*arguments, **options))


def unread_in_a_transaction(view, *arguments, timeout=None, **options):
    view.transact(lambda t: t.increment(*arguments, returning=False, **options), timeout=timeout)


# -- bounds ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("increment", [on_the_dict, through_aio, read_in_a_transaction, unread_in_a_transaction])
def test_a_sum_outside_the_bounds_changes_nothing(any_dict, increment):
    """It creates no key, and renews no ttl. The bounds themselves are allowed."""
    stock = any_dict.sub("stock/", type=int)
    with pytest.raises(OutOfRange, match="is 0, and adding -1 is not allowed with minimum=0"):
        increment(stock, "tea", -1, minimum=0, ttl=60)
    assert "tea" not in stock
    for by in (10, -10, 4):
        increment(stock, "tea", by, minimum=0, maximum=10, ttl=600)
    revision = stock.versioned("tea").revision
    with pytest.raises(OutOfRange, match="adding 7 is not allowed with maximum=10") as raised:
        increment(stock, "tea", 7, minimum=0, maximum=10, ttl=9000)
    error = pickle.loads(pickle.dumps(raised.value))  # noqa: S301 -- it is our own
    assert (error.key, error.value) == ("stock/tea", 4) and not isinstance(error, NotCommitted)
    assert stock.versioned("tea").revision == revision and stock.ttl("tea") <= 601


def test_nan_is_within_no_bounds_and_the_decimal_context_is_ignored(levels):
    """A stored NaN would pass every later check. A context with traps raises for comparisons with NaN or a float."""
    for d in levels:
        d["n"] = Decimal("1.25")
        with decimal.localcontext(prec=1, traps=[decimal.FloatOperation, decimal.InvalidOperation, decimal.Inexact]):
            assert d.increment("n", Decimal("0.25"), maximum=1.5) == Decimal("1.50")
            for key, by in [("n", Decimal("NaN")), ("n", Decimal("0.01")), ("absent", math.nan)]:
                with pytest.raises(OutOfRange):
                    d.increment(key, by, maximum=1.5)


@pytest.mark.parametrize(
    ("bounds", "error"),
    [
        ({"minimum": 2, "maximum": 1}, ValueError),
        ({"minimum": math.nan}, ValueError),
        ({"maximum": "9"}, TypeError),
        ({"maximum": True}, TypeError),
    ],
)
def test_bad_bounds_are_no_refusal(d, bounds, error):
    """A program that catches `OutOfRange` would take its own mistake for an empty stock."""
    with pytest.raises(error, match="imum=") as raised:
        d.increment("n", **bounds)
    assert type(raised.value) is error


AFTERWARDS = {
    "nothing": lambda t: None,
    "a credit": lambda t: t.increment("balance", 100, returning=False),
    "a read": lambda t: t["balance"],
    "an assignment": lambda t: t.set("balance", 7),
    "a delete": lambda t: t.delete("balance"),
}


@pytest.mark.parametrize("afterwards", AFTERWARDS.values(), ids=AFTERWARDS)
def test_an_unread_debit_that_overdraws_fails_its_transaction_at_once(levels, afterwards):
    """Its bound counts at its own place, whatever the body does with the key afterwards."""

    def order(t, jobs):
        runs.append(t)
        t["order"] = "tea"
        jobs.put("ship", t)
        for _ in range(2):
            t.increment("balance", -2, minimum=0, returning=False)
        afterwards(t)

    for d in levels:
        runs = []
        d.clear()
        d["balance"] = 3
        with pytest.raises(OutOfRange) as raised:
            d.transact(order, d.queue("jobs/"))
        assert (raised.value.value, len(runs), d) == (1, 1, {"balance": 3})


@pytest.mark.parametrize("increment", [on_the_dict, through_aio, read_in_a_transaction, unread_in_a_transaction])
def test_a_float_beside_a_decimal_is_named_as_the_cause(d, increment):
    """The value is a number, so the error must say why this one can't be added to it."""
    for value, by in [(Decimal(10), 0.5), (10.0, Decimal("0.5"))]:
        d["n"] = value
        with pytest.raises(TypeError, match=r"It is a (float|Decimal), so add|a float and (a|the other a) Decimal"):
            increment(d, "n", by)
        assert repr(d["n"]) == repr(value)


# -- sums of the nodes -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(10 * EFFORT))
def test_the_nodes_add_as_the_caller_does(levels, seed):
    """Random numbers, views, stored values and bounds give equal results, errors, values and ttls at both levels."""
    old, new = levels
    assert outcomes(new, seed, has_bounds=True) == outcomes(old, seed, has_bounds=True)


@pytest.mark.parametrize("increment", [on_the_dict, unread_in_a_transaction])
def test_an_increment_reads_nothing(any_dict, increment):
    """So it can't conflict, and many share a commit."""
    any_dict.wait_ready()  # until then, a shared dict doesn't know the feature level
    with patch.object(Waiter, "write", autospec=True, side_effect=Waiter.write) as write:
        for number, kind in enumerate([None, int, float, Money, NewType("Seats", int)]):
            for _ in range(2):
                increment(any_dict.sub("n/", type=kind), str(number), ttl=600, maximum=2)
    assert [getattr(call.args[1].operation, "checks", []) for call in write.call_args_list] == [[]] * 10
    assert repr([*any_dict.sub("n/").values()]) == "[2, 2, 2.0, Decimal('2'), 2]"


def test_a_transaction_with_many_increments_fits_as_at_level_9(tmp_path):
    """The names of their locks would make it too large."""
    with ReplicatedDict(tmp_path, options=replace(QUICK, max_command_bytes=2**16), timeout=60) as d:
        with d.transaction() as t:
            for number in range(2000):
                t.increment(f"key {number}", returning=False)
        assert sum(d.values()) == 2000


# -- giving way --------------------------------------------------------------------------------------------------------


@contextmanager
def transform_under_way(view, key):
    """During the block, another thread is in the function of a `transform` that multiplies the key's value by ten.
    Yields a pool of threads, and the future of that call."""
    has_begun = Event()
    may_end = Event()

    def times_ten(number):
        has_begun.set()
        assert may_end.wait(60)
        return 10 * number

    with ThreadPoolExecutor() as pool:
        transforming = pool.submit(view.transform, key, times_ten)
        try:
            assert has_begun.wait(60)
            yield pool, transforming
        finally:
            may_end.set()


@pytest.mark.parametrize(
    ("increment", "kind", "key"),
    [(on_the_dict, None, "n"), (through_aio, int, "n"), (unread_in_a_transaction, None, "n"), (on_the_dict, int, LONG)],
    ids=["plain", "aio", "unread", "long"],
)
def test_an_increment_waits_for_the_turn_of_a_transform(any_dict, increment, kind, key):
    """Otherwise the `transform` would raise `TransactionConflict`."""
    view = any_dict.sub("usage/", type=kind)
    view[key] = 1
    with transform_under_way(view, key) as (pool, transforming):
        incrementing = pool.submit(increment, view, key)
        wait_until(lambda: copy_of(any_dict).locks.was_in_line, "the increment waits")
    assert (transforming.result(), incrementing.result(), view[key]) == (10, None, 11)
    assert not copy_of(any_dict).locks.asked


def test_the_increment_of_a_token_waits_too(tmp_path):
    """The right to a key includes its locks."""
    [address] = free_addresses(1)
    with ReplicatedDict(tmp_path, address=address, secret=SECRET, options=QUICK, timeout=60) as d:
        d[LONG] = 1
        token = d.create_token("t", write=[LONG.rpartition("/")[0] + "/"])
        with ReplicatedDict.connect(address, token=token, timeout=60) as client:
            client.wait_ready()
            with transform_under_way(d, LONG) as (pool, transforming):
                incrementing = pool.submit(client.increment, LONG, maximum=99)
                wait_until(lambda: copy_of(client).locks.was_in_line, "the increment waits")
            assert (transforming.result(), incrementing.result()) == (10, 11)


def test_a_plain_increment_of_a_task_survives_its_cancellation_and_keeps_its_place(d):
    """So it doesn't give way."""

    async def cancel_and_overwrite():
        task = asyncio.create_task(d.aio.increment("n"))
        await asyncio.sleep(0)
        task.cancel()
        return await asyncio.gather(d.aio.increment("n"), d.aio.set("n", 0))

    d["n"] = 1
    with transform_under_way(d, "n"):
        total, _ = asyncio.run(cancel_and_overwrite())
        assert (total, d["n"]) == (3, 0)


def test_a_transaction_gives_way_only_a_few_times(d):
    """One that increments many busy keys would otherwise find the next one locked each time."""

    def grant_at_once(until):
        yield from ()
        return True

    d["n"] = 1
    with transform_under_way(d, "n"), patch.object(SharedTurn, "take", side_effect=grant_at_once) as take:
        unread_in_a_transaction(d, "n")
        assert (d["n"], take.call_count) == (2, LOSSES)


@pytest.mark.parametrize("increment", [on_the_dict, unread_in_a_transaction])
@pytest.mark.parametrize(
    "place", [pytest.param("after half of its timeout", marks=pytest.mark.slow), "in an event loop", "in an edit"]
)
def test_an_increment_goes_ahead_if_it_cannot_wait(d, increment, place):
    """The holder of the turn may hang, be a task of the loop that it blocks, or want the lock of its edit."""

    async def block_the_loop():
        increment(d, "n", timeout=3600)

    d["n"] = 1
    with transform_under_way(d, "n"):
        if place == "in an event loop":
            asyncio.run(block_the_loop())
        elif place == "in an edit":
            with d.edit("other", default=[]):
                increment(d, "n", timeout=3600)
        else:
            increment(d, "n", timeout=6)
        assert d["n"] == 2


def never_waits_long(d):
    """Return a patch under which a thread fails after waiting for half a minute, instead of at its timeout."""

    def wait(lock, blocking, seconds):
        is_woken = lock.acquire(blocking, min(seconds, 30))
        assert is_woken or seconds < 30, "the event loop is frozen"
        return is_woken

    return patch.object(copy_of(d), "wait", wait)


TIMES_TEN = {
    "transact": lambda d, key: d.transact(lambda t: t.set(key, 10 * t[key]), timeout=3600),
    "transform": lambda d, key: d.transform(key, lambda number: 10 * number, timeout=3600),
}


@pytest.mark.parametrize("key", ["n", LONG], ids=["short", "long"])
@pytest.mark.parametrize("read", TIMES_TEN.values(), ids=TIMES_TEN)
def test_a_call_that_blocks_a_loop_does_not_wait_for_the_increments_of_its_tasks(d, read, key):
    """A task that has given way can't leave its turn while the loop is blocked. Its increment follows the call."""

    async def block_the_loop():
        with transform_under_way(d, key):
            task = asyncio.create_task(d.aio.increment(key, maximum=999, timeout=3600))
            await until(lambda: copy_of(d).locks.was_in_line, "the increment waits")
        with never_waits_long(d):
            read(d, key)
        return await task

    d[key] = 1
    assert asyncio.run(block_the_loop()) == 101
    assert not copy_of(d).locks.asked


def test_an_increment_whose_share_was_ended_gives_way_again(d):
    """So the call that has blocked its loop doesn't make the `transform` of another thread fail."""

    async def block_the_loop():
        with transform_under_way(d, "n"):
            task = asyncio.create_task(d.aio.increment("n", maximum=9999, timeout=3600))
            await until(lambda: copy_of(d).locks.was_in_line, "the increment waits")
        with never_waits_long(d):
            TIMES_TEN["transform"](d, "n")
        with transform_under_way(d, "n") as (_, transforming):
            await until(lambda: task.done() or len(copy_of(d).locks.open) == 2, "the increment waits again")
        return transforming.result(), await task

    d["n"] = 1
    assert asyncio.run(block_the_loop()) == (1000, 1001)


@pytest.mark.parametrize("call", ["increment", "pop"])
def test_a_task_queues_again_after_a_call_that_blocks_its_loop_has_ended_its_wait(d, call):
    """Nothing else would wake it before half of its timeout."""

    async def block_the_loop():
        numbers = d.aio.sub("n/", type=int)
        with transform_under_way(d, "n/1") as (_, transforming):
            task = asyncio.create_task(getattr(numbers, call)("1"))
            await until(lambda: copy_of(d).locks.was_in_line, "the task waits")
            await d.aio.barrier()
            with pytest.raises(LockTimeout):
                d.transform("n/1", abs, timeout=0.001)
            await until(lambda: len(copy_of(d).locks.open) == 2, "the task waits again")
        return transforming.result(), await task

    d["n/1"] = 1
    set_timeout(d, 3600)
    assert asyncio.run(block_the_loop()) == (10, 11 if call == "increment" else 10)


@pytest.mark.parametrize(
    ("blocking", "call"), [("transact", "transact"), ("transform", "transact"), ("transact", "transform")]
)
def test_a_call_that_blocks_a_loop_does_not_wait_for_the_turns_of_its_tasks(d, blocking, call):
    """The task's `transact` then runs again, and its `transform` has a conflict."""

    async def plus_one(number):
        if call == "transform" or copy_of(d).locks.asked:
            has_turn.set()
            await may_end.wait()
        else:
            write_concurrently(d.set, "n", 1)  # only a transaction that keeps conflicting takes a turn
        return number + 1

    async def in_a_body(t):
        t["n"] = await plus_one(t["n"])

    async def block_the_loop():
        task = asyncio.create_task(d.aio.transact(in_a_body) if call == "transact" else d.aio.transform("n", plus_one))
        await has_turn.wait()
        with never_waits_long(d):
            TIMES_TEN[blocking](d, "n")
        may_end.set()
        await asyncio.gather(task, return_exceptions=True)

    has_turn, may_end = asyncio.Event(), asyncio.Event()
    d["n"] = 1
    asyncio.run(block_the_loop())
    assert d["n"] == (11 if call == "transact" else 10)


def test_an_interrupted_increment_loses_its_turn_at_its_deadline(d):
    """Ctrl-C may come just before the increment leaves its turn."""
    leave = SharedTurn.leave

    def interrupt_the_caller(turn):
        if not in_node_thread():
            raise KeyboardInterrupt
        leave(turn)

    d["n"] = 1
    with patch.object(SharedTurn, "leave", interrupt_the_caller):
        with transform_under_way(d, "n") as (pool, _):
            incrementing = pool.submit(d.increment, "n", timeout=3600)
            wait_until(lambda: copy_of(d).locks.was_in_line, "the increment waits")
        assert isinstance(incrementing.exception(), KeyboardInterrupt) and copy_of(d).locks.asked
        with patch.object(copy_of(d), "clock", lambda: clock() + 3600):
            wait_until(lambda: not copy_of(d).locks.asked, "the turn has ended", 30)
    assert d.transform("n", lambda number: 10 * number) == 110


def bill(t):
    t["invoice"] = t["usage/acme"]
    t["usage/acme"] = 0


COUNTS = {
    "typed": lambda a: a.sub("usage/", type=int).increment("acme", timeout=60),
    "unread": lambda a: a.transact(lambda t: t.increment("usage/acme", returning=False), timeout=60),
}
READERS = {
    "key": lambda a: a.transact(bill),
    "transform": lambda a: a.transform("usage/acme", abs),
    "pop": lambda a: a.sub("usage/", type=int).pop("acme"),
}


@pytest.mark.slow
@pytest.mark.parametrize("count", COUNTS.values(), ids=COUNTS)
@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
def test_a_busy_counter_starves_no_reader_and_is_as_fast_afterwards(count, read):
    """Twelve tasks count, and a follower resets the counter. The rates are in simulated time."""
    counted = 0
    rates = []

    async def measure_rate():
        first = counted
        await asyncio.sleep(0.3)
        rates.append(counted - first)

    async def requests(a, random):
        nonlocal counted
        while len(rates) < 2:
            await count(a)
            counted += 1
            await asyncio.sleep(random.uniform(0, 0.02))

    async def program(a, node, random):
        await a.wait_ready()
        async with asyncio.TaskGroup() as tasks:
            for _ in range(4):
                tasks.create_task(requests(a, random))
            await asyncio.sleep(0.3)
            if not a.status().is_leader and await a.add("chosen", node):
                await measure_rate()
                await read(a)
                await asyncio.sleep(0.5)
                await measure_rate()

    simulate(program, seed=0, faults=(), seconds=15)
    before, after = rates
    assert after > before / 2 > 0


@pytest.mark.slow
def test_opposite_transfers_do_not_wait_for_each_other():
    """Each has the turn of the key that it reads, so it must not wait for that of the key that it credits."""
    seconds = []

    def transfer(t, source, target):
        t[source] = t.get(source, 0) - 1
        t.increment(target, returning=False)

    async def transfers(a, source, target):
        now = asyncio.get_running_loop().time
        for _ in range(2):
            began = now()
            await a.transact(transfer, source, target, timeout=60)
            seconds.append(now() - began)

    async def program(a, node, random):
        await a.wait_ready()
        await asyncio.gather(*(transfers(a, *pair) for pair in 3 * [("ann", "bob"), ("bob", "ann")]))

    simulate(program, seed=1, faults=(), seconds=200)
    assert len(seconds) == 36 and max(seconds) < 15  # in simulated time
