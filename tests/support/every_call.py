"""Every public call that a program may repeat for ever, for the tests that look for leaks.

Each function of `USES` takes a dict and a number, from which it derives all its names, values and durations. It leaves
the dict as it was. It is a coroutine so that it serves both a `ReplicatedDict` and an `AsyncDict`: see
`run_without_loop`.
"""

import asyncio
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from inspect import isawaitable

from replidict.aio import AsyncDict
from tests.support.internals import copy_of

PREFIXES = "a/", "b/"
"""All names begin with one of these. The partial copies of the tests have only the first."""


@dataclass
class Order:
    number: int


def name(n: int) -> str:
    return f"{PREFIXES[n % 2]}{n}/"


def ttl(n: int) -> float:
    return 60 + n % 100_000 / 1000


async def do(result):
    return await result if isawaitable(result) else result


def run_without_loop(coroutine) -> None:
    """Run a use with a `ReplicatedDict`, which needs no event loop."""
    with suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("it has waited for an event loop")


def _sync(d):
    return d.sync if isinstance(d, AsyncDict) else d


async def _sleep(held):
    await asyncio.sleep(600)


async def writes(d, n):
    key = name(n)
    revision = await do(d.set(key, n, ttl=ttl(n), timeout=ttl(n)))
    await do(d.set_if(key, [n], revision=revision))
    await do(d.replace(key, n, revision=revision))
    await do(d.compare_and_set(key, [n], n))
    await do(d.add(key, n))
    await do(d.setdefault(key, n))
    await do(d.increment(key, n))
    await do(d.transform(key, abs))
    await do(d.transact(lambda t: t.increment(key, n, ttl=ttl(n), returning=False)))
    await do(d.expire(key, ttl(n)))
    await do(d.pop(key))


async def bulk_writes(d, n):
    view = d.sub(name(n), type=Order)
    await do(view.set_many({f"{n}/{each}": Order(n) for each in range(3)}, ttl=ttl(n)))
    await do(view.update({"more": Order(n)}))
    await do(view.delete_many([f"{n}/0"]))
    await do(view.popitem())
    await do(view.clear())


async def reads(d, n):
    key = name(n)
    view = _sync(d).sub(name(n))
    view.submit("", {str(n): n}).result()
    await do(d.barrier())
    await do(d.wait_ready())
    await do(d.get(key, linearizable=True))
    await do(d.get(key + "absent", max_staleness=ttl(n)))
    await do(d.get_many([key, key + "absent"]))
    await do(d.versioned(key))
    view.ttl("")
    view.scan(limit=n + 1)
    current = view.with_consistency(linearizable=True)
    assert current[""] and [*current.items()]
    assert all([view.copy(), view.snapshot(), [*view.keys()], [*view.values()], [*view.items()], len(view)])
    d.status()
    await do(d.delete(key))


async def lookups(d, n):
    """Only a dict that copies the keys has indexes."""
    view = d.sub(name(n), type=Order)
    if copy_of(d).lists(name(n)):
        index = view.index(lambda order: order.number)
        await do(index.get(n)), await do(index.scan())
        await do(view.set("order", Order(n)))
        await do(index.get(n, linearizable=True))
        await do(index.scan(start=n, limit=1))
        await do(view.delete("order"))


async def transactions(d, n):
    key = name(n)
    with _sync(d).transaction() as t:
        t[key] = len(t.scan(key))
    await do(d.transact(lambda t: t.pop(key)))
    if isinstance(d, AsyncDict):
        async with d.edit(key, []) as items:
            items.append(n)
    else:
        with d.edit(key, []) as items:
            items.append(n)
    await do(d.delete(key))


async def watches(d, n):
    key = name(n) + "key"
    of_key = d.watch(key)
    of_prefix = d.watch(prefix=key, snapshot=True)
    listener = await do(d.on_change(lambda change: None, prefix=key))
    await do(of_prefix.next(60))
    await do(d.set(key, n))
    await do(of_key.next(60))
    await do(of_key.next(0))
    await do(listener.catch_up())
    await do(of_key.close())
    await do(of_prefix.close())
    await do(listener.close())
    await do(d.delete(key))


async def leases(d, n):
    lease = await do(d.lease(ttl(n)))
    await do(d.set(name(n), n, lease=lease))
    await do(lease.revoke())
    registration = await do(d.register(name(n), n, ttl=ttl(n)))
    await do(registration.update(n + 1))
    await do(registration.close())


async def locks(d, n):
    for lock in d.lock(name(n), ttl=60, info=str(n)), d.semaphore(name(n) + "permits", n % 1000 + 1, ttl=60):
        await do(lock.acquire())
        _sync(d).lock(name(n)).locked()
        _sync(d).leader(name(n))
        _sync(d).locks()
        await do(d.break_lock(name(n) + "free", token=n + 1))
        await do(lock.release())


async def jobs(d, n):
    queue = d.queue(name(n), ttl=60, max_attempts=n % 1000 + 5, time_limit=ttl(n))
    number = await do(queue.put(n, priority=n % 1000, unique=str(n)))
    await do((await do(queue.get())).give_back())
    await do((await do(queue.get())).fail(str(n)))
    _sync(d).queue(name(n)).scan()
    await do(queue.retry(number))
    await do((await do(queue.get())).done())
    await do(queue.cancel(await do(queue.put(n, delay=ttl(n)))))
    await do(queue.cancel(name(n)))
    _sync(d).queue(name(n)).counts()
    _sync(d).queues()
    await do(d.usage(name(n)))
    await do(queue.destroy())


async def streams(d, n):
    stream = d.stream(name(n), keep=n % 1000 + 1)
    await do(stream.append(n))
    _sync(d).stream(name(n)).read()
    following = stream.follow(0)
    await do(following.next(60))
    await do(following.close())
    await do(stream.destroy())


async def background_work(d, n):
    queue = d.queue(name(n), ttl=60)
    if isinstance(d, AsyncDict):
        leadership = await do(d.run_as_leader(name(n), _sleep, ttl=60))
        async with queue.worker(do), queue.schedule(str(n), n, every=86400 + n % 100_000):
            await queue.put(n)
    else:
        leadership = d.run_as_leader(name(n), lambda held: held.lost.wait(), ttl=60)
        with queue.worker(lambda job: None), queue.schedule(str(n), n, every=86400 + n % 100_000):
            queue.put(n)
    await do(leadership.stop())
    await do(queue.unschedule(str(n)))
    await do(queue.destroy())


async def blocks(d, n):
    """The `with` blocks, and typed values. Not in `USES`, which has the same calls."""
    view = d.sub(name(n), type=Order)
    queue = d.queue(name(n) + "jobs/", type=Order, ttl=60)
    stream = d.stream(name(n) + "stream/", type=Order)
    await do(queue.put(Order(n)))
    await do(stream.append(Order(n)))
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context if isinstance(d, AsyncDict) else stack.enter_context
        held = await do(enter(d.lock(name(n), ttl=60)))
        lease = await do(enter(d.lease(ttl(n))))
        await do(enter(d.semaphore(name(n) + "permits", 2, ttl=60)))
        await do(enter(view.register("registered", Order(n), ttl=ttl(n))))
        await do(enter(view.watch("leased")))
        await do(enter(view.on_change(lambda change: None, prefix="leased")))
        await do(enter(view.watch("leased", after=d.revision + 1)))
        await do(enter(stream.follow(0)))
        await do(enter(queue.get()))
        await do(view.set("leased", Order(n), lease=lease, fence=held))
        order = await do(enter(view.edit("long" * 20, Order(n))))
        order.number += 1
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context if isinstance(d, AsyncDict) else stack.enter_context
        t = await do(enter(view.transaction()))
        t["order"] = Order(n)
    await do(view.transact(lambda t: setattr(t["order"], "number", 0), writeback=True))
    await do(queue.destroy())
    await do(stream.destroy())
    await do(view.clear())


async def administration(d, n):
    await do(d.create_token(f"token-{n}", read=[name(n)], ttl=ttl(n)))
    await do(d.update_token(f"token-{n}", write=[name(n)]))
    await do(d.tokens())
    await do(d.revoke_token(f"token-{n}"))
    await do(d.set_quota(name(n), 10**6, evict=True))
    await do(d.quotas())
    await do(d.set_quota(name(n), None))
    await do(d.members())


USES = [writes, bulk_writes, reads, lookups, transactions, watches, leases, locks, jobs, streams, background_work]
"""What any dict can do. `administration` also needs the cluster's secret."""
