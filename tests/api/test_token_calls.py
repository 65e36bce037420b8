"""Every public method works with an access token inside its prefixes, and is refused outside them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from tempfile import TemporaryDirectory
from typing import Any

import pytest

import replidict
from replidict import AccessDenied, ReplicatedDict, aio
from tests.support.aio import done, inside
from tests.support.clusters import QUICK, STEADY, free_addresses, wait_until
from tests.support.internals import copy_of
from tests.support.wire import SECRET

WRITES = "write"
READS = "read"


async def catch_up(listener):
    assert await done(listener.catch_up())


async def keys_in_index(d):
    """An index needs a copy, so a dict without one can only list its keys."""
    return [*await done(d.index(bool).get(True))] if copy_of(d).lists("") else list(d)


async def open_schedule(d, prefix):
    schedule = await done(d.queue(prefix).schedule("nightly", 1, every=10**9))
    await done(schedule.close())


async def take_job(d: Any, prefix: str, end: Any) -> None:
    job = await done(d.queue(prefix).get(timeout=60))
    await done(end(job))


async def work_once(d: Any, key: str) -> None:
    """`work` raises the `TypeError` once it has taken a job."""
    result = None if isinstance(d, aio.AsyncDict) else (each for each in ())
    with pytest.raises(TypeError, match="the handler has returned"):
        await done(d.queue(key + "/jobs/").work(lambda job: result))


async def with_lease(d: Any, key: str) -> None:
    await inside(d.lease(60), lambda lease: d.set(key, 1, lease=lease))


async def lead(d: Any, name: str) -> None:
    async def work(held: Any) -> None:
        pass

    await done(d.run_as_leader(name, work if isinstance(d, aio.AsyncDict) else lambda held: None).stop())


async def acquire(lock: Any) -> None:
    assert await done(lock.acquire(timeout=60))
    await done(lock.release())


def past_with(key: str) -> replidict.Past:
    with TemporaryDirectory() as folder:
        with ReplicatedDict(folder, options=QUICK) as other:
            other[key] = 2
        return replidict.Archive(folder).at()


def append_in_an_edit(t: Any, key: str) -> None:
    with t.edit(key + "/new", []) as items:
        items.append(1)


def in_transaction(body: Any) -> Any:
    return lambda d, k: d.transact(body, k)


# Each call gets the dict and a name `k`. The key `k` has the value 1, the queue `k + "/jobs/"` has one job, and the
# stream `k + "/log/"` has one entry.
NAMING = {
    "ReplicatedDict.__getitem__": (READS, lambda d, k: d[k]),
    "ReplicatedDict.__contains__": (READS, lambda d, k: k in d),
    "ReplicatedDict.get": (READS, lambda d, k: d.get(k, linearizable=True)),
    "ReplicatedDict.get_many": (READS, lambda d, k: d.get_many(["own/x", k])),
    "ReplicatedDict.read": (READS, lambda d, k: (a := blocking(d).aio).read(a.leader, k)),
    "ReplicatedDict.versioned": (READS, lambda d, k: d.versioned(k)),
    "ReplicatedDict.with_consistency": (READS, lambda d, k: blocking(d).with_consistency(linearizable=True)[k]),
    "ReplicatedDict.ttl": (READS, lambda d, k: d.ttl(k)),
    "ReplicatedDict.watch": (READS, lambda d, k: inside(d.watch(k, snapshot=True), lambda watch: watch.next(60))),
    "ReplicatedDict.on_change": (READS, lambda d, k: inside(d.on_change(repr, k, snapshot=True), catch_up)),
    "ReplicatedDict.leader": (READS, lambda d, k: blocking(d).leader(k)),
    "ReplicatedDict.sub": (READS, lambda d, k: d.sub(k[:-1], partial=True).get(k[-1])),
    "ReplicatedDict.__setitem__": (WRITES, lambda d, k: blocking(d).__setitem__(k, 2)),
    "ReplicatedDict.__delitem__": (WRITES, lambda d, k: blocking(d).__delitem__(k)),
    "ReplicatedDict.submit": (WRITES, lambda d, k: blocking(d).submit(k, 2).result()),
    "ReplicatedDict.set": (WRITES, lambda d, k: d.set(k, 2, ttl=600)),
    "ReplicatedDict.add": (WRITES, lambda d, k: d.add(k, 2)),
    "ReplicatedDict.compare_and_set": (WRITES, lambda d, k: d.compare_and_set(k, 1, 2)),
    "ReplicatedDict.replace": (WRITES, lambda d, k: d.replace(k, 2, revision=1)),
    "ReplicatedDict.set_if": (WRITES, lambda d, k: d.set_if(k, 2, revision=None)),
    "ReplicatedDict.setdefault": (WRITES, lambda d, k: d.setdefault(k, 2)),
    "ReplicatedDict.edit": (
        WRITES,
        lambda d, k: inside(d.edit(k + "/new", [], ttl=600), lambda items: items.append(1)),
    ),
    "ReplicatedDict.transform": (WRITES, lambda d, k: d.transform(k, str, ttl=600)),
    "ReplicatedDict.increment": (WRITES, lambda d, k: d.increment(k, ttl=600)),
    "ReplicatedDict.expire": (WRITES, lambda d, k: d.expire(k, 600)),
    "ReplicatedDict.delete": (WRITES, lambda d, k: d.delete(k)),
    "ReplicatedDict.pop": (WRITES, lambda d, k: d.pop(k)),
    "ReplicatedDict.update": (WRITES, lambda d, k: d.update({"own/x": 1, k: 2})),
    "ReplicatedDict.set_many": (WRITES, lambda d, k: d.set_many({k: 2}, ttl=600)),
    "ReplicatedDict.delete_many": (WRITES, lambda d, k: d.delete_many([k])),
    "ReplicatedDict.clear": (WRITES, lambda d, k: d.sub(k, partial=True).clear()),
    "ReplicatedDict.revert": (
        WRITES,
        lambda d, k: d.sub(k + "/old", partial=True).revert(past_with(k + "/old"), other_cluster=True),
    ),
    "ReplicatedDict.lease": (WRITES, with_lease),
    "ReplicatedDict.register": (WRITES, lambda d, k: inside(d.register(k, 2), lambda entry: entry.update(3))),
    "ReplicatedDict.lock": (WRITES, lambda d, k: inside(d.lock(k), lambda held: d.set("own/x", 1, fence=held))),
    "ReplicatedDict.semaphore": (WRITES, lambda d, k: inside(d.semaphore(k, 2))),
    "ReplicatedDict.break_lock": (WRITES, lambda d, k: d.break_lock(k, token=1)),
    "ReplicatedDict.run_as_leader": (WRITES, lead),
    "ReplicatedDict.transaction": (WRITES, lambda d, k: inside(d.transaction(), lambda t: t.set(k, 2))),
    "ReplicatedDict.transact": (WRITES, in_transaction(lambda t, k: t.update({"own/x": t[k], k: 2}))),
    "ReplicatedDict.queue": (WRITES, lambda d, k: d.transact(lambda t: d.queue(k + "/jobs/").put(1, t))),
    "ReplicatedDict.stream": (WRITES, lambda d, k: d.transact(lambda t: d.stream(k + "/log/").append(1, t))),
    "Transaction.get": (READS, in_transaction(lambda t, k: (list(t), t.get(k)))),
    "Transaction.get_many": (READS, in_transaction(lambda t, k: t.get_many(["own/x", k]))),
    "Transaction.ttl": (READS, in_transaction(lambda t, k: t.ttl(k))),
    "Transaction.versioned": (READS, in_transaction(lambda t, k: t.versioned(k))),
    "Transaction.sub": (READS, in_transaction(lambda t, k: t.sub(k[:-1], partial=True)[k[-1]])),
    "Transaction.set": (WRITES, in_transaction(lambda t, k: t.set(k, 2, keep_ttl=True))),
    "Transaction.set_many": (WRITES, in_transaction(lambda t, k: t.set_many({k: 2}, ttl=600))),
    "Transaction.update": (WRITES, in_transaction(lambda t, k: t.update({k: 2}))),
    "Transaction.setdefault": (WRITES, in_transaction(lambda t, k: t.setdefault(k + "/new", 2))),
    "Transaction.edit": (WRITES, in_transaction(append_in_an_edit)),
    "Transaction.transform": (WRITES, in_transaction(lambda t, k: t.transform(k, str))),
    "Transaction.increment": (WRITES, in_transaction(lambda t, k: t.increment(k, returning=False))),
    "Transaction.add": (WRITES, in_transaction(lambda t, k: t.add(k + "/new", 2, ttl=600))),
    "Transaction.expire": (WRITES, in_transaction(lambda t, k: t.expire(k, 600))),
    "Transaction.delete": (WRITES, in_transaction(lambda t, k: t.delete(k))),
    "Transaction.pop": (WRITES, in_transaction(lambda t, k: t.pop(k))),
    "Transaction.delete_many": (WRITES, in_transaction(lambda t, k: t.delete_many([k]))),
    "Transaction.clear": (WRITES, in_transaction(lambda t, k: t.sub(k, partial=True).clear())),
    "Lock.acquire": (WRITES, lambda d, k: acquire(d.lock(k, shared=True))),
    "Lock.locked": (READS, lambda d, k: blocking(d).lock(k).locked()),
    "Queue.put": (WRITES, lambda d, k: d.queue(k + "/jobs/").put(1, unique="once", delay=600)),
    "Queue.get": (WRITES, lambda d, k: take_job(d, k + "/jobs/", lambda job: job.done())),
    "Queue.work": (WRITES, work_once),
    "Queue.worker": (WRITES, lambda d, k: inside(d.queue(k + "/idle/").worker(print))),
    "Queue.retry": (WRITES, lambda d, k: d.queue(k + "/jobs/").retry(1)),
    "Queue.cancel": (WRITES, lambda d, k: d.queue(k + "/jobs/").cancel(1)),
    "Queue.schedule": (WRITES, lambda d, k: open_schedule(d, k + "/jobs/")),
    "Queue.unschedule": (WRITES, lambda d, k: d.queue(k + "/jobs/").unschedule("nightly")),
    "Queue.destroy": (WRITES, lambda d, k: d.queue(k + "/jobs/").destroy()),
    "Queue.counts": (READS, lambda d, k: blocking(d).queue(k + "/jobs/").counts()),
    "Queue.scan": (READS, lambda d, k: blocking(d).queue(k + "/jobs/").scan()),
    "Job.done": (WRITES, lambda d, k: take_job(d, k + "/jobs/", lambda job: d.transact(job.done))),
    "Job.fail": (WRITES, lambda d, k: take_job(d, k + "/jobs/", lambda job: job.fail("no"))),
    "Job.give_back": (WRITES, lambda d, k: take_job(d, k + "/jobs/", lambda job: job.give_back())),
    "Stream.append": (WRITES, lambda d, k: d.stream(k + "/log/", keep=1).append(2)),
    "Stream.destroy": (WRITES, lambda d, k: d.stream(k + "/log/").destroy()),
    "Stream.read": (READS, lambda d, k: d.stream(k + "/log/").read()),
    "Stream.last": (READS, lambda d, k: blocking(d).stream(k + "/log/").last),
    "Stream.follow": (READS, lambda d, k: inside(d.stream(k + "/log/").follow(0), lambda entries: entries.next(60))),
}

READABLE = ["l/own/b", "l/flags/a", "l/own/a"]
LISTING = {
    "ReplicatedDict.__len__": (len, 3),
    "ReplicatedDict.__iter__": (list, READABLE),
    "ReplicatedDict.__reversed__": (lambda d: list(reversed(d)), READABLE[::-1]),
    "ReplicatedDict.keys": (lambda d: list(d.keys()), READABLE),
    "ReplicatedDict.values": (lambda d: list(d.values()), READABLE),
    "ReplicatedDict.items": (lambda d: [key for key, _ in d.items()], READABLE),
    "ReplicatedDict.copy": (lambda d: list(blocking(d).copy()), READABLE),
    "ReplicatedDict.snapshot": (lambda d: d.snapshot(), {key: key for key in READABLE}),
    "ReplicatedDict.scan": (lambda d: [key for key, _ in d.scan("l/", limit=2, reverse=True)], ["l/own/b", "l/own/a"]),
    "ReplicatedDict.index": (keys_in_index, READABLE),
    "ReplicatedDict.locks": (lambda d: [each.name for each in blocking(d).locks()], ["l/flags/lock"]),
    "ReplicatedDict.queues": (lambda d: list(blocking(d).queues()), ["l/flags/jobs/"]),
    "ReplicatedDict.quotas": (lambda d: d.quotas(), ()),
    "ReplicatedDict.usage": (lambda d: [each.keys for each in blocking(d).usage()], [len(READABLE)]),
    "Transaction.keys": (lambda d: d.transact(lambda t: (len(t), list(t.keys()))), (3, READABLE)),
    "Transaction.values": (lambda d: d.transact(lambda t: list(t.sub("l/").values())), READABLE),
    "Transaction.items": (lambda d: d.transact(lambda t: len(t.items())), 3),
    "Transaction.scan": (lambda d: d.transact(lambda t: t.scan("l/", after="l/flags/a", limit=1)), [("l/own/a",) * 2]),
}

REFUSED = {
    "ReplicatedDict.popitem": lambda d: d.popitem(),
    "ReplicatedDict.create_token": lambda d: d.create_token("more", write=""),
    "ReplicatedDict.tokens": lambda d: d.tokens(),
    "ReplicatedDict.update_token": lambda d: d.update_token("app", write=""),
    "ReplicatedDict.revoke_token": lambda d: d.revoke_token("app"),
    "ReplicatedDict.set_quota": lambda d: d.set_quota("flags/", 1000),
    "ReplicatedDict.add_peer": lambda d: d.add_peer(blocking(d).status().address),
    "ReplicatedDict.remove_peer": lambda d: d.remove_peer(blocking(d).status().address),
    "ReplicatedDict.transfer_leadership": lambda d: d.transfer_leadership(),
    "ReplicatedDict.backup": lambda d: d.backup("never-written"),
    "Transaction.popitem": lambda d: d.transact(lambda t: t.sub("flags/").popitem()),
}

ALLOWED = {
    "ReplicatedDict.status": lambda d: d.status().is_leader,
    "ReplicatedDict.members": lambda d: d.members(),
    "ReplicatedDict.revision": lambda d: d.revision,
    "ReplicatedDict.wait_ready": lambda d: d.wait_ready(),
    "ReplicatedDict.barrier": lambda d: d.barrier() or True,
}

LOCAL = {
    "ReplicatedDict": "aio attach close connect on_stop restore",
    "Transaction": "revision",
    "Lock": "held name release",
    "Job": "attempts lost number value wait_lost",
}
"""What doesn't ask the cluster, or only ends what a call above has begun."""


def blocking(d: Any) -> Any:
    """For a call that an `AsyncDict` lacks, or refuses to make through the node."""
    return getattr(d, "sync", d)


def test_every_public_method_is_tried():
    """The tables above list every public method, so that a new method can't go untested with tokens."""
    listed = {*NAMING, *LISTING, *REFUSED, *ALLOWED}
    listed |= {f"{kind}.{name}" for kind, names in LOCAL.items() for name in names.split()}
    classes = {"ReplicatedDict": [ReplicatedDict, aio.AsyncDict], "Transaction": [replidict.Transaction]}
    classes |= {name: [getattr(replidict, name), getattr(aio, name)] for name in ("Lock", "Queue", "Job", "Stream")}
    classes["Lock"].append(replidict.Semaphore)
    public = {f"{name}.{method}" for name, found in classes.items() for kind in found for method in dir(kind)}
    assert {each for each in public if "._" not in each} <= listed <= public


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    [address] = free_addresses(1)
    options = replidict.Options(election_timeout=STEADY.election_timeout, durability="process")
    with ReplicatedDict(tmp_path_factory.mktemp("node"), address=address, secret=SECRET, options=options) as d:
        d["flags/first"] = 1
        yield d


NUMBERS = count()


@pytest.fixture(params=["copy", "no copy", "asyncio"])
def connect(node, request):
    """Connects with a new token."""
    opened = []

    def connect(**prefixes):
        token = node.create_token(f"app {next(NUMBERS)}", **prefixes)
        opened.append(ReplicatedDict.connect(node.status().address, token=token, copy=request.param != "no copy"))
        return opened[-1].aio if request.param == "asyncio" else opened[-1]

    yield connect
    for d in opened:
        d.close()


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
def test_calls_that_name_something(node, connect):
    """A call that names a key, lock, queue or stream works if the token allows that prefix. Otherwise it raises
    `AccessDenied`, which names the token and the key, and changes nothing."""
    d = connect(read="flags/", write="own/")

    async def try_all():
        for name, (needs, call) in NAMING.items():
            for prefix in ("own/", "flags/", "other/"):
                # Create a new key, and a queue and a stream under it, for the call to use.
                key = f"{prefix}{next(NUMBERS)}"
                with node.transaction() as t:
                    t[key] = 1
                    node.queue(key + "/jobs/").put(1, t)
                    node.stream(key + "/log/").append(1, t)
                await done(d.barrier())
                if prefix == "own/" or (prefix, needs) == ("flags/", READS):
                    await done(call(d, key))
                    continue
                before = node.revision
                with pytest.raises(AccessDenied, match=f"the token 'app .*'{key}"):
                    await done(call(d, key))
                assert node.revision == before and not node.leader(key), name

    asyncio.run(try_all())


def test_listings_show_only_what_may_be_read(node, connect):
    """Listings and counts of keys, locks and queues include only what the client's token may read."""
    node.sub("l/").clear()
    node.update({key: key for key in ("l/own/b", "l/other", "l/flags/a", 7, "l/own/a", "l/zz")})
    for prefix in ("l/flags/jobs/", "l/other/jobs/"):
        node.queue(prefix).cancel(node.queue(prefix).put(1))
    with node.lock("l/flags/lock"), node.lock("l/other/lock"):
        d = connect(read="l/flags/", write="l/own/")

        async def try_all():
            for name, (call, expected) in LISTING.items():
                assert await done(call(d)) == expected, name

        asyncio.run(try_all())


def test_a_listing_of_which_nothing_may_be_read_is_refused(connect):
    """Listing or watching a prefix of which the token may read nothing raises an error that names the token and the
    prefix. It doesn't look empty."""
    d = connect(read="flags/")
    calls = [
        len,
        list,
        lambda sub: list(sub.items()),
        lambda sub: sub.scan(),
        lambda sub: sub.snapshot(),
        lambda sub: sub.usage(),
        lambda sub: sub.quotas(),
        lambda sub: sub.popitem(),
        lambda sub: sub.transact(lambda t: t.scan()),
        lambda sub: sub.transact(len),
        lambda sub: sub.read(sub.queues) if hasattr(sub, "sync") else sub.queues(),
        lambda sub: inside(sub.watch()),
    ]

    async def try_all():
        for call in calls:
            with pytest.raises(AccessDenied, match=r"'app .* may not read any keys that begin with 'blocked/'"):
                await done(call(d.sub("blocked/")))

    asyncio.run(try_all())


def test_calls_about_the_cluster(connect):
    """A client with a token may read the cluster's status and members. It may not administer the cluster, or write
    outside its prefix."""
    d = connect(read="", write="own/")

    async def try_all():
        for name, call in ALLOWED.items():
            assert await done(call(d)) or name.endswith("barrier"), name
        for call in (*REFUSED.values(), lambda d: d.clear(), lambda d: d.set(7, 1)):
            with pytest.raises(AccessDenied, match="the token 'app "):
                await done(call(d))

    asyncio.run(try_all())


def test_deleting_missing_keys_gets_no_transaction_refused(connect):
    """They need no right to write, and don't count as writes towards a token's limit."""
    d = blocking(connect(read="flags/", write="own/"))
    for missing in (["flags/missing"], [f"own/missing/{number}" for number in range(3001)]):
        with d.transaction() as t:
            t.get_many(missing)
            t["own/removed"] = t.delete_many(missing)
        assert d.pop("own/removed") == 0


def test_workers_with_a_token_pass_jobs_on_and_record_errors(node, connect):
    """With a token for only the queue's prefix, a worker that can't decode a job passes it on to one that can, and that
    worker's error is recorded with the job."""
    prefix = f"jobs/{next(NUMBERS)}/"
    int_queue, str_queue = (
        blocking(connect(write=prefix)).queue(prefix, type=kind, max_attempts=1) for kind in (int, str)
    )

    def waiting():
        # Count the workers that wait for a job of this queue.
        return sum(each.prefix == prefix for each in list(copy_of(node).machine.coordination.queues.waiting.values()))

    with ThreadPoolExecutor(2) as pool:
        for _ in range(2):  # the second time, the old worker says who it is
            # The worker for ints waits first, so it is the first to get the job.
            taken = []
            for jobs in (int_queue, str_queue):
                taken.append(pool.submit(jobs.get, timeout=60))
                wait_until(lambda taken=taken: waiting() == len(taken), "it waits")
            str_queue.put("text")
            assert isinstance(taken[0].exception(), replidict.DecodingError)
            with pytest.raises(OSError, match="full"), taken[1].result() as job:
                job.give_back()
                raise OSError("full")
    assert [(job.attempts, job.error) for job in str_queue.scan("failed")] == [(1, "OSError: full")] * 2
