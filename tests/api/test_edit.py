"""`edit` changes a value in place. The edits of a key take turns, and none is lost."""

import asyncio
import subprocess
import sys
import threading
from collections import Counter
from contextlib import AsyncExitStack
from contextvars import Context
from dataclasses import dataclass, field
from decimal import Decimal
from functools import partial
from itertools import count
from textwrap import indent
from warnings import catch_warnings

import pytest

from replidict import (
    EncodingError,
    LockTimeout,
    LostChangeWarning,
    OutcomeUnknown,
    ReplicatedDict,
    ReplidictError,
    TransactionConflict,
)
from replidict.calls.value_codec import ValueCodec
from replidict.errors import NoTurn
from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import lock_of
from replidict.node.serving.effect_feed import TRANSACT_LOCKS_MAX
from replidict.testing import Cluster, fail_next
from tests.support.aio import in_a_loop, never_blocks_a_loop
from tests.support.clusters import STEADY, alone, free_addresses, wait_until
from tests.support.concurrency import in_threads
from tests.support.internals import copy_of
from tests.support.line_interrupts import interrupt_at_line

LONG = "long/" * 12
"""The keys that begin with this have the same `lock_of`."""


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Point:
    x: int


@pytest.mark.parametrize("name", ["items", "args", "_private"])
def test_an_edit_without_with_refuses_attributes(d, name):
    """Otherwise a transaction would commit without the change. `args` is also an attribute of context managers."""
    carts = d.sub("carts/", type=Cart)
    carts["7"] = Cart()

    def pay(t):
        t["paid"] = True
        setattr(t.sub(carts).edit("7"), name, ["tea"])

    with pytest.raises(AttributeError, match="Put `with` before"):
        d.transact(pay)
    with pytest.raises(AttributeError, match="Put `with` before"):
        setattr(carts.edit("7"), name, ["tea"])
    with pytest.raises(AttributeError, match="Put `async with` before"):
        setattr(carts.aio.edit("7"), name, ["tea"])
    assert d == {"carts/7": {"items": []}}


def test_a_change_is_stored(any_dict):
    """A change to the value inside an `edit` block is stored. That works with and without a local copy of the key, in
    sub-dicts, and in views with a type."""
    d = any_dict
    for prefix in ("a/", "b/"):
        with d.edit(prefix + "7", default={"items": []}) as plain:
            plain["items"].append("tea")
        with d.sub(prefix).edit("7") as plain:
            plain["items"].append("milk")
            plain["note"] = "fragile"
        with d.sub(prefix, type=Cart, keep_unknown=True).edit("7") as cart:
            cart.items.append("rum")
        assert d[prefix + "7"] == {"items": ["tea", "milk", "rum"], "note": "fragile"}


@in_a_loop
async def test_tasks_take_turns(any_dict, monkeypatch):
    """When several tasks edit one key at the same time, no change is lost, and the event loop is never blocked."""
    never_blocks_a_loop(any_dict, monkeypatch)

    async def add(number):
        async with any_dict.aio.sub("b/").edit("list", []) as numbers:
            await asyncio.sleep(0)
            numbers.append(number)

    await asyncio.gather(*map(add, range(5)))
    assert sorted(await any_dict.aio.get("b/list")) == [0, 1, 2, 3, 4]


def test_the_key_keeps_its_ttl_and_its_lease(d):
    """`edit` keeps a key's ttl and its lease, unlike an assignment. The leased key still disappears with its lease."""
    d.set("session", [], ttl=3600)
    with d.lease(60) as lease:
        d.set("worker", [], lease=lease)
        for key in ("session", "worker"):
            with d.edit(key) as items:
                items.append(1)
    assert d.snapshot() == {"session": [1]} and d.ttl("session") is not None


@in_a_loop
async def test_a_ttl_replaces_the_deadline_and_the_lease(any_dict):
    """`ttl=` works as for `set`, even if an existing value is unchanged. An unchanged default is still not stored."""
    d = any_dict
    with d.lease(60) as lease:
        d.set("changed", {}, lease=lease)
        d.set("same", {"tea": 1}, ttl=100)
        for key in ("new", "changed", "same"):
            with d.edit(key, {}, ttl=3600) as cart:
                cart["tea"] = 1
    d["b/typed"] = {"items": [], "note": "kept"}
    for key in ("typed", "untouched"):
        async with d.aio.sub("b/", type=Cart, keep_unknown=True).edit(key, Cart(), ttl=3600):
            pass
    assert set(d) == {"new", "changed", "same", "b/typed"} and d["b/typed"]["note"] == "kept"
    assert all(d.ttl(key) > 3000 for key in d)
    with pytest.raises(ValueError, match="ttl="), d.edit("new", ttl=-1):
        pytest.fail("the block has run")


def test_nothing_is_stored_without_a_change_or_after_an_error(d):
    """`edit` writes nothing if the block changes nothing, raises an error, or leaves a value that can't be encoded. The
    caller's default is not modified, and the key's lock is released."""
    default = []
    d["list"] = [1]
    before = d.revision
    for key in ("list", "absent"):
        with d.edit(key, default):
            pass
        with pytest.raises(ZeroDivisionError), d.edit(key, default) as items:
            items.append(2)
            items.append(1 / 0)
        with pytest.raises(EncodingError), d.edit(key, default) as items:
            items.append(print)
    assert d.revision == before and default == []
    wait_until(lambda: not d.locks(), "the locks are released")


@in_a_loop
async def test_a_cancelled_edit_stores_nothing(d):
    """If a task is cancelled inside an `edit` block, its change is discarded, and the key can be edited again."""
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as limit, d.aio.edit("list", []) as items:
            items.append(1)
            limit.reschedule(0)
            await asyncio.Event().wait()
    async with d.aio.edit("list", []) as items:
        assert items == []


def test_an_absent_key_needs_a_default(d):
    """Without a default, `edit` raises `KeyError` for a missing key, as `d[key]` does."""
    with pytest.raises(KeyError, match="absent"), d.edit("absent"):
        pytest.fail("the block has run")


@pytest.mark.parametrize("value", [1, "text", None, (1, (2,)), frozenset(), Point(1)])
def test_a_value_that_cannot_change_is_refused(d, value):
    """`edit` raises a `TypeError` for an immutable value, because a change such as `n += 1` in the block would be
    lost."""
    view = d.sub("points/", type=Point) if isinstance(value, Point) else d
    with pytest.raises(TypeError, match=r"transform\('key', function\)"), view.edit("key", value):
        pytest.fail("the block has run")


def test_a_part_of_a_tuple_can_change(d):
    """`edit` accepts a tuple that contains a list, and stores a change to the list."""
    with d.edit("pair", ("ann", [])) as (_, roles):
        roles.append("admin")
    assert d["pair"] == ("ann", ["admin"])


@pytest.mark.parametrize("key", ["list", "absent"])
@pytest.mark.parametrize("write", [lambda d, key: d.set(key, [0]), lambda d, key: d.transact(replace, key)])
def test_another_kind_of_write_is_not_overwritten(d, key, write):
    """If `set` or `transact` writes the key during an `edit` block, the edit raises `TransactionConflict`, and the
    other write stays. The `transact` must not wait for the lock that the block holds."""
    d["list"] = []
    with pytest.raises(TransactionConflict, match=key) as conflict, d.edit(key, []) as items:
        items.append(1)
        write(d, key)
    assert conflict.value.keys == (key,) and d[key] == [0]
    assert "that write was made: take that statement out of the block" in str(conflict.value)


@pytest.fixture
def long_turns(monkeypatch):
    """Keeps a pause of the machine from ending an edit's turn."""
    monkeypatch.setattr("replidict.api.edit.LOCK_TTL", 60.0)


def replace(t, key):
    t.get(key)
    t[key] = [0]


@pytest.mark.usefixtures("long_turns")
def test_losing_the_turn_is_no_error(d, caplog):
    """If the lock of an `edit` is broken, the change is still stored, provided that nobody else has written the key."""
    with d.edit("list", []) as items:
        [lock] = d.locks()
        assert d.break_lock(lock.name, token=lock.token)
        items.append(1)
    assert d["list"] == [1]
    d.close()  # writes the node's log records
    assert "replidict.transact" not in caplog.text


@pytest.mark.usefixtures("long_turns")
def test_a_conflict_says_that_the_turn_was_lost(d):
    """If the key is written after an edit has lost its turn, the error mentions that loss."""
    with pytest.raises(TransactionConflict, match="lost its turn"), d.edit("list", []) as items:
        [lock] = d.locks()
        d.break_lock(lock.name, token=lock.token)
        d["list"] = [0]
        items.append(1)


@pytest.mark.parametrize("is_awaited", [False, True])
@pytest.mark.usefixtures("long_turns")
@in_a_loop
async def test_a_blocking_edit_does_not_freeze_its_event_loop(d, is_awaited):
    """A blocking edit fails at once if another task of its loop has the turn. It may edit another key meanwhile, and
    the same key afterwards."""
    has_turn, may_end = asyncio.Event(), asyncio.Event()

    async def hold():
        async with AsyncExitStack() as stack:
            if is_awaited:
                await stack.enter_async_context(d.aio.edit("list", []))
            else:
                stack.enter_context(d.edit("list", []))
            has_turn.set()
            await may_end.wait()

    def add(key):
        with d.edit(key, []) as items:
            items.append(1)

    holder = asyncio.create_task(hold())
    await has_turn.wait()
    with pytest.raises(LockTimeout, match=r"'list'.*another task.*d\.aio\.edit"):
        add("list")
    add("other")
    may_end.set()
    await holder
    add("list")
    assert d.snapshot() == {"other": [1], "list": [1]}


GREENLETS = """
from gevent import monkey, spawn
monkey.patch_all()
import asyncio, sys
from replidict import ReplicatedDict

def add():
    with d.edit("list", []) as items:
        items.append(1)

async def main():
    greenlets = [spawn(add), spawn(add)]
    while not all(each.ready() for each in greenlets):  # with gevent, `asyncio.to_thread` hangs on Python 3.14
        await asyncio.sleep(0.01)

with ReplicatedDict(sys.argv[1], timeout=60) as d:
    asyncio.run(main())
    print(d["list"])
"""


@pytest.mark.slow
def test_greenlets_take_turns_beside_an_event_loop(tmp_path):
    """With gevent, all greenlets see the event loop that one of them runs. Their edits still wait for each other."""
    pytest.importorskip("gevent")
    assert subprocess.check_output([sys.executable, "-c", GREENLETS, tmp_path], text=True) == "[1, 1]\n"


@in_a_loop
async def test_async_with_names_the_asyncio_method(d):
    """`async with d.edit(...)` says what to use. Code that accepts both kinds of context manager can still tell."""
    with pytest.raises(TypeError, match=r"use d\.aio\.edit"):
        async with d.edit("list", []):
            pytest.fail("the block has run")
    assert not hasattr(d.edit("list"), "__aenter__")


def run_block(d, place, block):
    """Run a block that edits `cart` in a module, a function or a coroutine. Another edit then reuses the variable."""
    d["cart"] = [2, 1]
    header = "async with d.aio.edit('cart') as cart:" if place == "coroutine" else "with d.edit('cart') as cart:"
    source = f"{header}\n{indent(block, ' ')}\n{header}\n cart.append(0)"
    if place == "function":
        source = f"def run():\n{indent(source, ' ')}\nrun()"
    elif place == "coroutine":
        source = f"async def run():\n{indent(source, ' ')}\nasyncio.run(run())"
    exec(source, {"d": d, "asyncio": asyncio})


PLACES = ["module", "function", "coroutine"]

LOST_ASSIGNMENTS = [
    "cart = [item for item in cart if item != 1]",
    "cart = sorted(cart); cart = cart[:1]",
    "if cart:\n cart = []\nelse:\n cart.append(1)",
]

HARMLESS_ASSIGNMENTS = [
    "cart += [3]",
    "cart.append(3); cart = cart[-2:]",
    "cart = sorted(cart); '{cart}'.format(**locals())",
    "try:\n cart = sorted(cart); int('x')\nexcept ValueError:\n str(cart)",
    "cart = sorted(cart)\ndef show():\n return cart",
    "cart = None",
    "cart = sorted(cart); d['cart'] = cart",
    "if not cart:\n cart = []",
    "if cart:\n cart = sorted(cart); str(cart)\nelse:\n cart = []",
    "for _ in 'ab':\n cart.append([]); cart = cart[-1]",
]


@pytest.mark.parametrize("place", PLACES)
def test_an_assignment_that_is_never_read_is_refused(d, place):
    """A block that only assigns to its variable raises an error that says what to write, and ends its turn."""
    for block in LOST_ASSIGNMENTS:
        with pytest.raises(LostChangeWarning, match=r"edit of 'cart'.*cart\[:\] ="), catch_warnings(action="ignore"):
            run_block(d, place, block)
        assert d["cart"] == [2, 1]


@pytest.mark.parametrize("place", PLACES)
def test_a_block_may_reuse_its_variable(d, place):
    """There is no error if the variable still has the value, has another type or is read, or if the value itself has
    changed."""
    for block in HARMLESS_ASSIGNMENTS:
        run_block(d, place, block)
        assert d["cart"][-1] == 0, block


@pytest.mark.slow
def test_the_wait_for_a_turn_ends(d):
    """If another thread is editing the key for too long, `edit` raises a `LockTimeout` that says how to wait longer.
    The other thread's change is stored."""

    def edit():
        with pytest.raises(LockTimeout, match=r"edit of 'list'.*turn.*edit\(timeout="), d.edit("list", [], timeout=2.5):
            pytest.fail("the block has run")

    with d.edit("list", []) as items:  # for longer than the ttl of its lock
        in_threads(edit)
        items.append(1)
    assert d["list"] == [1]


@in_a_loop
async def test_a_nested_edit_is_refused(d):
    """`edit` raises an error inside another edit or a transaction. A separate task that was started in the block may
    edit, however."""
    refused = partial(pytest.raises, ReplidictError, match="inside another edit or a transaction")

    async def add(key):
        async with d.aio.edit(key, []) as items:
            items.append(1)

    for outer in (d.edit("a", []), d.transaction()):
        with outer:
            with refused(), d.sub("sub/").edit("b", []):
                pass
            with refused():
                await add("b")

    # The same holds inside an edit of a coroutine. The separate task waits until that block has ended.
    async with d.aio.edit("a", []):
        with refused(), d.edit("b", []):
            pass
        with refused():
            await add("b")
        task = asyncio.create_task(add("a"))
        await asyncio.sleep(0)
    await task
    assert d.snapshot() == {"a": [1]}


@pytest.mark.usefixtures("long_turns")
@pytest.mark.parametrize(("key", "locks"), [(LONG[:-1], 1), (("a", 1), 1), (LONG, 2)])
def test_the_lock_is_released_once(d, key, locks):
    """The release follows the write. A second one at the end of the block would cost another commit."""
    submitted = []
    with d.edit(key, []) as items:
        items.append(1)
        copy_of(d).proposals.intercept = lambda write: submitted.append(type(write.operation))
    assert submitted == [cmd.Transact] + [cmd.ReleaseLock] * locks
    wait_until(lambda: not d.locks(), "the lock is released")


@pytest.mark.usefixtures("long_turns")
@pytest.mark.parametrize("applied", [False, True])
def test_a_failed_write_passes_the_turn_on(d, applied):
    """The next edit gets its turn, and sees the failed write if that was applied."""
    fail_next(d, OutcomeUnknown, applied=applied)
    with pytest.raises(OutcomeUnknown), d.edit("list", []) as items:
        items.append("first")
    with d.edit("list", []) as items:
        assert items == ["first"] * applied


@pytest.mark.usefixtures("long_turns")
def test_an_edit_that_has_timed_out_is_not_sent_again(d, monkeypatch):
    """The release must not keep the write's batch alive. After an outage, the write would arrive in another's turn."""
    copy = copy_of(d)
    lost = []

    def lose(command):
        lost.append(command)
        return True

    def time_out(*arguments):
        wait_until(lambda: lost, "the write was sent")
        return False

    with monkeypatch.context() as outage, pytest.raises(OutcomeUnknown), d.edit("list", []) as items:
        items.append("late")
        outage.setattr(copy.consensus.forwarding, "send", lose)
        outage.setattr(copy, "wait", time_out)
    monkeypatch.setattr(copy.consensus.forwarding, "route", lambda: "a new connection")
    with d.edit("list", []) as items:
        assert items == []


@pytest.mark.slow
@pytest.mark.usefixtures("long_turns")
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("key", [LONG, "list"])
def test_ctrl_c_while_an_edit_is_stored_passes_the_turn_on(d, key):
    """Wherever Ctrl-C arrives after the block, the next edit gets its turn, and no late write conflicts with it."""
    for point in count():
        d[key] = []
        edit = d.edit(key)
        edit.__enter__().append("first")
        was_interrupted = interrupt_at_line(point, partial(edit.__exit__, None, None, None))
        with d.edit(key) as items:
            items.append("second")
        if not was_interrupted:
            break
        assert d[key] in (["second"], ["first", "second"])
    assert d[key] == ["first", "second"]


@pytest.mark.slow
def test_six_writers_on_three_nodes_lose_nothing_when_the_leader_is_killed():
    """Six threads on three followers edit one list while the leader of five nodes is killed. Each block runs exactly
    once, and each change is stored."""
    runs = Counter()
    halfway = threading.Event()

    def write(d, writer):
        for number in range(10):
            with d.edit("list", []) as items:
                runs[writer, number] += 1
                items.append((writer, number))
                if len(items) == 30:
                    halfway.set()

    with Cluster(5, timeout=60, options=STEADY) as nodes:
        leader = nodes.leader()
        followers = [d for number, d in enumerate(nodes) if number != leader]
        writers = [partial(write, followers[writer % 3], writer) for writer in range(6)]
        in_threads(*writers, lambda: halfway.wait(60) and nodes.kill(leader))
        assert Counter(followers[0].get("list", linearizable=True)) == runs
    assert list(runs.values()) == [1] * 60


# -- long keys --------------------------------------------------------------------------------------------------------


async def append(d, key, item):
    async with d.aio.edit(key, [], timeout=10) as items:
        items.append(item)


async def queued(d, coroutine):
    """Start a task, and return it once it waits for a lock."""
    task = asyncio.create_task(coroutine)
    await asyncio.to_thread(wait_until, lambda: any(each.waiters for each in d.locks()), "it waits")
    return task


SIMILAR_KEYS = {
    "str": (LONG + "a", LONG + "b"),
    "uncut": (LONG, LONG + "$"),
    "spaces": (LONG + " ", LONG + "  "),
    "escaped": (LONG + "\ud800'", LONG + "\ud801'"),
    "longest": ("x" * 977 + "a", "x" * 977 + "b"),
    "bytes": (b"a".center(99), b"b".center(99)),
    "tuple": ((*range(6), "a"), (*range(6), "b")),
    "frozenset": (frozenset(range(7)), frozenset(range(8))),
    "int": (10**60 + 10**30, 10**60),
    "huge": (2**3000, 2**3000 + 1),
}


@pytest.mark.usefixtures("long_turns")
@pytest.mark.parametrize("kind", SIMILAR_KEYS)
@in_a_loop
async def test_edits_of_different_keys_do_not_take_turns(d, kind):
    """An edit runs during that of another key, even if the keys are the same when they are shortened."""
    one, other = SIMILAR_KEYS[kind]
    assert lock_of(one) == lock_of(other)
    async with d.aio.edit(one, []) as items:
        await asyncio.create_task(append(d, other, 2))
        items.append(1)
    assert d.snapshot() == {one: [1], other: [2]}


@pytest.mark.usefixtures("long_turns")
@pytest.mark.parametrize("keys", [[LONG] * 2, ["x" * 979] * 2, ["\0" * 300] * 2, [(1, LONG), (1.0, LONG)]])
@in_a_loop
async def test_edits_of_one_long_key_take_turns(d, keys):
    """That includes a key that is too long for a lock's name, and equal keys of different types."""
    async with d.aio.edit(keys[0], []) as items:
        second = await queued(d, append(d, keys[1], 2))
        items.append(1)
    await second
    assert d[keys[0]] == [1, 2]


@pytest.mark.usefixtures("long_turns")
def test_tokens_with_long_prefixes_edit_at_the_same_time(tmp_path):
    """A token may take both locks of its key, and doesn't see the rest of another token's key."""
    [address] = free_addresses(1)
    connect = partial(ReplicatedDict.connect, address, timeout=60)
    with (
        ReplicatedDict(tmp_path, address=address, secret="s" * 32, timeout=60) as node,
        connect(token=node.create_token("shop", write=LONG + "shop", partial=True)) as shop,
        connect(token=node.create_token("mail", write=LONG + "mail", partial=True)) as mail,
        shop.edit(LONG + "shop", []),
        mail.edit(LONG + "mail", [], timeout=10),
    ):
        assert not any("shop" in each.name for each in mail.locks())


@pytest.mark.usefixtures("long_turns")
def test_an_edit_takes_one_lock_if_its_token_may_not_have_two(tmp_path, monkeypatch):
    """A token with many locks may take no more with long names. Its edit then takes the common lock exclusively."""
    monkeypatch.setattr("replidict.fsm.access.guard.LONG_REQUESTS_MAX", 1)
    [address] = free_addresses(1)
    key = LONG * 10
    with (
        ReplicatedDict(tmp_path, address=address, secret="s" * 32, timeout=60) as node,
        ReplicatedDict.connect(address, token=node.create_token("shop", write=LONG), timeout=60) as shop,
    ):
        with shop.edit(key, []) as items:
            assert not node.lock(lock_of(key), shared=True).acquire(blocking=False)
            items.append(1)
        assert shop[key] == [1]


@pytest.mark.usefixtures("long_turns")
@in_a_loop
async def test_transact_waits_for_the_edit_of_a_long_key(d):
    """A blocking edit of a similar key works until `transact` waits. Then it fails at once, because it would wait
    behind `transact` for the task that it blocks. A nested edit is refused, so it can't deadlock either."""

    async def edit_blocking():
        with d.edit(LONG + "b", []):
            pass

    async with d.aio.edit(LONG + "a", []) as items:
        await asyncio.create_task(edit_blocking(), context=Context())
        transaction = await Context().run(asyncio.create_task, queued(d, d.aio.transact(replace, LONG + "a")))
        with pytest.raises(LockTimeout, match="another task"):
            await asyncio.create_task(edit_blocking(), context=Context())
        with pytest.raises(ReplidictError, match="inside another edit"):
            await append(d, LONG + "b", 2)
        items.append(1)
    await transaction
    assert d[LONG + "a"] == [0]


@pytest.mark.usefixtures("long_turns")
@in_a_loop
async def test_many_edits_do_not_hide_their_common_lock_from_transact(tmp_path):
    """A process without a copy is told only a few names of locks. Those for whole keys are not among them."""
    all_have_turns = asyncio.Barrier(TRANSACT_LOCKS_MAX)

    async def edit(number):
        async with d.aio.edit(f"{LONG}{number}", []), asyncio.timeout(10), all_have_turns:
            assert list(copy_of(d).lock_names) == [lock_of(LONG)]

    with alone(tmp_path, "connected-none", timeout=60) as d:
        await asyncio.gather(*map(edit, range(TRANSACT_LOCKS_MAX)))


@pytest.mark.usefixtures("long_turns")
@in_a_loop
async def test_a_lease_that_is_lost_between_the_two_locks_costs_neither(d):
    """An edit that loses its lease while it waits for the second lock holds both when its block runs."""

    async def locks_in_block():
        async with d.aio.edit(LONG, []):
            return sorted((each.name for each in d.locks()), key=len)

    common, own = await locks_in_block()
    async with d.aio.lock(own, ttl=600):
        edit = await queued(d, locks_in_block())
        [request] = copy_of(d).locks.requests_for(common)
        copy_of(d).leases.expire(request.lease, "the test says so")
    assert await edit == [common, own]


@pytest.mark.usefixtures("long_turns")
@in_a_loop
async def test_an_edit_that_gives_up_between_the_two_locks_releases_the_first(d):
    """No lock stays behind if the wait for the second lock is cancelled or times out."""

    async def edit_impatiently():
        async with d.aio.edit(LONG, [], timeout=0.05):
            pytest.fail("the block has run")

    async with d.aio.edit(LONG, []):
        cancelled = await queued(d, append(d, LONG, 1))
        cancelled.cancel()
        errors = await asyncio.gather(cancelled, edit_impatiently(), return_exceptions=True)
    assert [*map(type, errors)] == [asyncio.CancelledError, NoTurn] and not copy_of(d).locks.asked
    wait_until(lambda: not d.locks(), "the locks are released")


@pytest.mark.exhaustive
@pytest.mark.usefixtures("long_turns")
def test_ctrl_c_while_an_edit_takes_two_locks_leaves_neither(d):
    """Wherever Ctrl-C arrives before the block, both locks are released."""
    for point in count():
        edit = d.edit(LONG, [])
        if not interrupt_at_line(point, edit.__enter__):
            break
        d["after"] = point  # applied after the edit's requests
        wait_until(lambda: not d.locks(), "the locks are released")
    edit.__exit__(None, None, None)


def test_a_changed_value_is_encoded_only_once(d, monkeypatch):
    """Encoding is most of what the edit of a large record costs, so it isn't used to find an obvious change."""
    d["record"] = {"n": 0}
    monkeypatch.setattr(ValueCodec, "has_changed", lambda *_: pytest.fail("it has compared by encoding"))
    with d.edit("record") as record:
        record["n"] += 1
    assert d["record"] == {"n": 1}


@pytest.mark.parametrize("part", [float("nan"), Decimal("sNaN")])
def test_a_value_that_is_not_equal_to_itself_can_be_unchanged(d, part):
    """Such a value is not stored again, whether comparing it returns False or raises an error."""
    revision = d.set("record", [part])
    with d.edit("record"):
        pass
    assert d.versioned("record").revision == revision
