"""Every write that takes `ttl=`, `lease=` or `fence=` obeys it (guarantee: Safe expiry and locks)."""

import asyncio
import inspect
import json

import pytest

from replidict import LeaseLost, LockLost, ReplicatedDict
from tests.support.clusters import QUICK


def transaction(d, revision, fence=None, **options):
    async def in_coroutine():
        async with block as t:
            t.set("k", 2, **options)

    block = d.transaction(fence=fence)
    if inspect.iscoroutinefunction(d.set):
        return in_coroutine()
    with block as t:
        return t.set("k", 2, **options)


WRITES = {
    "set": lambda d, revision, **options: d.set("k", 2, **options),
    "compare_and_set": lambda d, revision, **options: d.compare_and_set("k", 1, 2, **options),
    "replace": lambda d, revision, **options: d.replace("k", 2, revision=revision, **options),
    "set_if": lambda d, revision, **options: d.set_if("k", 2, revision=revision, **options),
    "add": lambda d, revision, **options: d.add("new", 2, **options),
    "set_many": lambda d, revision, **options: d.set_many({"k": 2, "new": 2}, **options),
    "submit": lambda d, revision, **options: d.submit("k", 2, **options).result(),
    "transact": lambda d, revision, fence=None, **options: d.transact(lambda t: t.set("k", 2, **options), fence=fence),
    "transaction": transaction,
}
"""Each of these stores the value 2, if the key "k" has the value 1 and that revision."""

KEEPING_TTL = ("set", "compare_and_set", "replace", "set_if")


@pytest.mark.parametrize(
    ("is_async", "view"), [(False, {}), (True, {}), (False, {"type": int}), (True, {"type": int, "keep_unknown": True})]
)
def test_each_write_obeys_its_ttl_lease_and_fence(d, is_async, view):
    """Keys get the ttl or the lease. Nothing is stored with a lease or lock that has ended, whatever else is passed."""
    if view:
        d = d.sub("typed/", **view)

    def ttls_after(name, **options):
        """Make a write, and return the ttls of the keys that it has stored, in hours."""
        d.clear()
        revision = d.set("k", 1, ttl=3600)
        if is_async and name != "submit":
            asyncio.run(WRITES[name](d.aio, revision, **options))
        else:
            WRITES[name](d, revision, **options)
        return {round(d.ttl(key) / 3600) for key in d if d[key] == 2}

    with d.lock("x") as released, d.lease() as revoked:
        pass
    with d.lock("x") as held, d.lease(3 * 3600) as lease:
        for name in WRITES:
            assert ttls_after(name, ttl=2 * 3600) == {2}, name
            assert ttls_after(name, lease=lease, fence=held) == {3}, name
            refused = [{"lease": revoked, "ttl": 60}, {"fence": released}, {"fence": released, "ttl": 60}]
            if name in KEEPING_TTL:
                assert ttls_after(name, keep_ttl=True) == {1}, name
                refused.append({"fence": released, "keep_ttl": True})
            for options in refused:
                with pytest.raises(LockLost if "fence" in options else LeaseLost):
                    ttls_after(name, **options)
                assert dict(d) == {"k": 1}, name


class JsonCodec:
    def encode(self, value):
        return json.dumps(value).encode()

    def decode(self, data):
        return json.loads(data)


def test_a_write_that_the_caller_computes_obeys_its_fence(tmp_path):
    """With a custom codec, the caller adds and compares. A lost lock is reported even if there is nothing to write."""
    with ReplicatedDict(tmp_path / "d", codec=JsonCodec(), options=QUICK, timeout=60) as d:
        d["k"] = 1
        with d.lock("x") as released:
            pass
        with pytest.raises(LockLost):
            d.transact(lambda t: t.increment("k"), fence=released)
        with pytest.raises(LockLost):
            d.compare_and_set("k", 5, 6, fence=released)
        assert d["k"] == 1
