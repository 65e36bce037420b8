"""Two sub-dicts that use the same names for everything stay apart."""

import asyncio
import queue

import pytest

from replidict import AccessDenied, DictFull, LockLost, ReplicatedDict
from replidict.testing import steal_lock
from tests.support.aio import done, inside, until
from tests.support.clusters import QUICK, alone, free_addresses
from tests.support.wire import SECRET


async def keys(a, b):
    await done(a.set("k", "a"))
    assert await done(b.add("k", "b"))
    await done(b.clear())
    assert await done(a.pop("k")) == "a"


async def locks(a, b, make=lambda tenant: tenant.lock("x")):
    of_a, of_b = make(a), make(b)
    assert await done(of_a.acquire(blocking=False)) and await done(of_b.acquire(blocking=False))
    assert not await done(make(b).acquire(blocking=False))
    assert [(each.name, each.token) for each in sync(b).locks()] == [(of_b.name, of_b.held.token)]
    assert not await done(b.break_lock("x", token=of_a.held.token))
    assert await done(b.break_lock("x", token=of_b.held.token))
    await done(a.set("k", 1, fence=of_a.held))
    await done(of_a.release())


async def semaphores(a, b):
    await locks(a, b, lambda tenant: tenant.semaphore("x", 1))


async def leaders(a, b):
    def lead(held):
        held.lost.wait()

    async def lead_in_a_task(held):
        await asyncio.Event().wait()

    work = lead if a is sync(a) else lead_in_a_task
    candidates = [a.run_as_leader("x", work, info="a"), b.run_as_leader("x", work, info="b")]
    await until(lambda: all(each.is_leader for each in candidates), "both lead")
    assert (sync(a).leader("x").info, sync(b).leader("x").info) == ("a", "b")
    await done(candidates[1].stop())
    assert sync(b).leader("x") is None and candidates[0].is_leader
    await done(candidates[0].stop())


async def queues(a, b):
    number = await done(a.queue("q/").put("a"))
    with pytest.raises(queue.Empty):
        await done(b.queue("q/").get(block=False))
    assert not await done(b.queue("q/").cancel(number))
    await done(b.queue("q/").destroy())
    assert not sync(b).queues()
    assert await inside(a.queue("q/").get(timeout=60), lambda job: job.value) == "a"


async def schedules(a, b):
    opened = [await done(tenant.queue("q/").schedule("s", name, every=0.05)) for tenant, name in ((a, "a"), (b, "b"))]
    for tenant, name in ((a, "a"), (b, "b")):
        assert await inside(tenant.queue("q/").get(timeout=60), lambda job: job.value) == name
    await done(opened[1].close())
    assert await done(b.queue("q/").unschedule("s"))
    await done(opened[0].close())
    assert await done(a.queue("q/").unschedule("s"))


async def streams(a, b):
    assert [await done(tenant.stream("s/").append(name)) for tenant, name in ((a, "a"), (b, "b"))] == [1, 1]
    await done(b.stream("s/").destroy())
    assert [entry.value for entry in sync(a).stream("s/").read()] == ["a"]


async def registrations(a, b):
    of_a, of_b = await done(a.register("k", "a")), await done(b.register("k", "b"))
    await done(of_b.close())
    await done(b.set("k", "done"))
    assert of_a.is_registered and sync(a)["k"] == "a"
    await done(of_a.close())


async def quotas(a, b):
    await done(a.set_quota("c/", 1000))
    assert not await done(b.quotas())
    await done(b.set("c/k", "b" * 2000))
    await done(b.set_quota("c/", None))
    with pytest.raises(DictFull):
        await done(a.set("c/k", "a" * 2000))


async def watches(a, b):
    async def first_change(watch):
        await done(b.set("k", "b"))
        await done(a.set("k", "a"))
        return [(event.key, event.value) for event in (await done(watch.next(timeout=60))).events]

    assert await inside(a.watch("k"), first_change) == [("k", "a")]


async def tokens(a, b):
    await done(a.create_token("t", write="p/"))
    assert not await done(b.tokens())
    with pytest.raises(KeyError):
        await done(b.update_token("t", write="q/"))
    await done(b.create_token("t", write="p/"))
    await done(b.update_token("t", write="q/"))
    assert await done(b.revoke_token("t")) and not await done(b.revoke_token("t"))
    assert [(each.name, each.write) for each in await done(a.tokens())] == [("t", ("a/p/",))]


def sync(tenant):
    return getattr(tenant, "sync", tenant)


FEATURES = [keys, locks, semaphores, leaders, queues, schedules, streams, registrations, quotas, watches, tokens]


@pytest.mark.parametrize("feature", FEATURES)
@pytest.mark.parametrize("interface", ["plain", "aio"])
@pytest.mark.parametrize("kind", ["own", "connected", "connected-none"])
def test_nothing_that_one_sub_dict_does_shows_in_another(tmp_path, kind, interface, feature):
    """Two tenants use the same names. Neither sees, blocks or changes what belongs to the other."""
    with alone(tmp_path / "d", kind, options=QUICK, timeout=60) as d:
        whole = d.aio if interface == "aio" else d
        asyncio.run(feature(whole.sub("a/"), whole.sub("b/")))


@pytest.mark.parametrize("full_name", ["a/x", "a/a/x", "a/", "a/b/x"])
def test_each_lock_that_a_sub_dict_lists_can_be_broken_by_that_name(d, full_name):
    """The name that `locks` lists means the same lock in `lock`, `leader`, `break_lock` and `steal_lock`, and so does
    its full name."""
    tenant = d.sub("a/")
    assert d.lock(full_name).acquire() and d.lock("x").acquire()
    [listed] = tenant.locks()
    for name in (listed.name, full_name):
        assert tenant.leader(name).token == listed.token
        assert tenant.lock(name).locked() and not tenant.lock(name).acquire(blocking=False)
    assert tenant.break_lock(listed.name, token=listed.token)
    with pytest.raises(LockLost), tenant.lock(listed.name):
        assert steal_lock(tenant, full_name) == 1


def test_revoking_a_sub_dicts_token_without_its_prefix_is_refused(d):
    """The whole dict used to know the token by that name. Returning False would leave it valid unnoticed."""
    d.sub("a/").create_token("ci", write="")
    with pytest.raises(ValueError, match="write 'a/ci'"):
        d.revoke_token("ci")
    assert d.revoke_token("a/ci") and not d.revoke_token("ci")


@pytest.mark.parametrize(
    ("creator", "rights", "caller"),
    [
        ("a/", ["a/", "flags/"], ""),
        ("a-", ["a-", "flags/"], ""),
        ("a-", [], ""),
        ("a/", ["flags/"], ""),
        ("a/b/", ["a/b/", "flags/"], "a/"),
        ("a/", ["a/b/"], "a/b/"),
        ("a/", ["a/"], "a/b/"),
    ],
)
def test_a_token_from_above_or_below_is_not_reported_as_absent(d, creator, rights, caller):
    """That holds whatever its rights have become. A sibling of its sub-dict still doesn't see it."""
    d.sub(creator).create_token("ci")
    d.update_token(f"{creator}ci", read=rights)
    with pytest.raises(ValueError, match=f"write '{creator}ci'"):
        (d.sub(caller) if caller else d).revoke_token("ci")
    assert not d.sub("other/").revoke_token("ci") and not d.sub("flags/x/").revoke_token("ci")
    assert len(d.tokens()) == 1


def test_a_name_that_only_ends_like_another_is_absent(d):
    """Nothing suggests that a sub-dict has created these tokens."""
    d.create_token("shop-ci", write="shop/")
    d.create_token("pci")
    assert not d.revoke_token("ci")


@pytest.mark.parametrize("rights", [["a/", "flags/"], []])
def test_a_widened_token_without_a_prefix_keeps_its_name_taken(d, rights):
    """The sub-dict may have created it below level 8. Revoking a second one of that name would leave it valid."""
    tenant = d.sub("a/")
    d.create_token("ci", read=rights)
    with pytest.raises(ValueError, match="already a token named 'ci'"):
        tenant.create_token("ci", write="")
    tenant.create_token("a/ci", write="")
    with pytest.raises(ValueError, match="the tokens 'a/ci' and 'ci'"):
        tenant.revoke_token("ci")


def test_a_name_that_two_tokens_of_a_sub_dict_have_is_refused(d):
    """The whole dict may have given a sub-dict a token with the name of one of its own. Neither is changed by guess."""
    tenant = d.sub("a/")
    tenant.create_token("ci", write="")
    d.create_token("ci", read="a/")
    assert [each.name for each in tenant.tokens()] == ["a/ci", "ci"]
    for change in (tenant.revoke_token, lambda name: tenant.update_token(name, ttl=60)):
        with pytest.raises(ValueError, match="has the tokens 'a/ci' and 'ci'"):
            change("ci")
    assert tenant.revoke_token("a/ci") and tenant.revoke_token("ci")


def test_the_locks_of_a_sub_dict_that_a_token_may_not_read_are_refused(tmp_path):
    """Like its keys, they don't look empty."""
    address = free_addresses(1)[0]
    with (
        ReplicatedDict(tmp_path, address=address, secret=SECRET) as d,
        ReplicatedDict.connect(address, token=d.create_token("a", write="a/"), timeout=60) as program,
    ):
        assert program.sub("a/").locks() == ()
        with pytest.raises(AccessDenied):
            program.sub("b/").locks()
