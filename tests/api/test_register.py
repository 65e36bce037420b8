"""`register`: a key that exists for as long as its process lives."""

import asyncio
import gc
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from replidict import ClosedError, DiskFull, EncodingError, LeaseLost, NotCommitted, OutcomeUnknown, ReplicatedDict
from replidict.api.internals import core_of
from replidict.fsm import commands as cmd
from tests.support.aio import in_a_loop
from tests.support.clusters import QUICK, free_addresses, open_member, standing_still, wait_until
from tests.support.internals import copy_of

TTL = 600
"""So long that only the test causes the renewal or the loss of a lease, and never a slow machine."""


@pytest.fixture
def d(any_dict):
    return any_dict


def end_leases(d):
    """End this process's leases in the log, as their expiry does."""
    leases = copy_of(d).leases
    ended = leases.held
    leases.end(list(ended))
    wait_until(lambda: not set(ended) & set(leases.held), "the leases have ended")


def elapse(d, seconds):
    """Make this process's leases older, as if that much time had passed without a renewal."""
    copy = copy_of(d)
    copy.call_and_wait(lambda: copy.leases.elapse(seconds))


def renew(d):
    """Make renewals due, and wait until the registrations of this process have checked their keys."""
    leases = copy_of(d).leases
    for _ in range(2):  # keys are checked after a renewal, so the second one shows that the first check is done
        elapse(d, TTL / 3)
        wait_until(lambda: min(map(leases.remaining, [*leases._held.values()])) > TTL * 2 / 3, "a renewal")


def test_the_key_exists_until_the_registration_is_closed(d):
    """A registration stores its key, updates it, and deletes it at the end. It can't be updated afterwards."""
    with d.sub("instances/").register("web", {"port": 1}) as registration:
        assert d["instances/web"] == {"port": 1} and registration.is_registered
        registration.update({"port": 2})
        assert d["instances/web"] == {"port": 2}
    assert "instances/web" not in d and not registration.is_registered
    registration.close()
    with pytest.raises(LeaseLost, match="'web' is closed"):
        registration.update({"port": 3})
    assert not copy_of(d).leases.held


def test_coroutines(d):
    """`d.aio.register` works with `await` and with `async with`. A cancelled call leaves no key and no lease."""

    async def main():
        async with d.aio.register("a", 1) as registration:
            await registration.update(2)
            assert d["a"] == 2
        await (await d.aio.register("b", 1)).close()
        with standing_still(d):  # blocks the node, so that it can't answer before the task is cancelled
            task = asyncio.ensure_future(d.aio.register("c", 1))
            await asyncio.sleep(0)
            task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    asyncio.run(main())
    wait_until(lambda: not copy_of(d).leases.held and not d, "nothing is left")


def test_the_latest_value_is_written_again(d):
    """When the lease ends, the key comes back with its latest value, even if nothing refers to the registration."""
    d.register("key", "first").update("latest")
    gc.collect()
    with d.watch("key") as watch:
        end_leases(d)
        changes = iter(watch)
        assert [next(changes).events[0].value for _ in range(2)] == [None, "latest"]  # removed, then stored


def test_a_key_that_somebody_else_removes(d):
    """If a second registration takes over the key and then closes, the first one stores its value again. If the program
    deletes the key, it stays deleted, and `is_registered` becomes False."""
    with d.register("key", "old", ttl=TTL) as registration:
        with d.register("key", "new", ttl=TTL):
            renew(d)
            assert d["key"] == "new"
        renew(d)
        wait_until(lambda: d.get("key") == "old", "the key is back")
        assert registration.is_registered

        del d["key"]
        assert not registration.is_registered
        renew(d)
        assert "key" not in d


@pytest.mark.parametrize("is_in_history", [True, False])
def test_a_replacement_that_exits_between_two_checks(d, is_in_history):
    """A second registration takes over the key and closes before the first one has checked it. The first one stores its
    value again, whether or not the watch history still shows what happened."""
    with d.register("key", "old", ttl=TTL):
        d.register("key", "new").close()
        if not is_in_history:  # push the second registration's changes out of the history
            copy_of(d).history._most_entries = 1
            d.update(a=1, b=2)
        renew(d)
        wait_until(lambda: d.get("key") == "old", "the key is back")


def test_an_old_value_never_overwrites_a_newer_one(d):
    """While another thread ends the lease again and again, a registration is updated with increasing numbers. A watch
    sees every number, and never an older one after a newer one."""
    with d.register("key", 0) as registration, d.watch("key") as watch, ThreadPoolExecutor(1) as pool:
        lease_losses = pool.submit(lambda: [end_leases(d) for _ in range(20)])
        last = 0
        while not lease_losses.done():
            registration.update(last := last + 1)
        lease_losses.result()
        registration.update(last + 1)
        seen_values = [0]
        for change in watch:
            seen_values += [event.value for event in change.events if event.value is not None]
            if seen_values[-1] > last:
                break
    assert seen_values == sorted(seen_values) and set(seen_values) == set(range(last + 2))


def test_a_refused_value_is_forgotten(d):
    """After an update has failed, a registration that loses its lease stores its previous value, not the failed one. If
    that write is refused too, it tries again after the next renewal."""
    refusals = []

    def refuse(write):
        """Fail the first two writes of the key with `DiskFull`."""
        if not isinstance(write.operation, cmd.Expiring) or len(refusals) == 2:
            return False
        refusals.append(write)
        write.error = DiskFull("the disk is full")
        write.answered = True
        write.done()
        return True

    with d.register("key", "good", ttl=TTL) as registration:
        with pytest.raises(EncodingError):
            registration.update(object())
        copy_of(d).proposals.intercept = refuse
        with pytest.raises(DiskFull):
            registration.update("refused")
        end_leases(d)
        wait_until(lambda: len(refusals) == 2, "the previous value is refused")
        renew(d)
        wait_until(lambda: registration.is_registered, "the key is back")
        assert d["key"] == "good"


def test_bad_arguments(d):
    """`register` raises an error for an invalid ttl or value, and leaves no key and no lease."""
    with pytest.raises(ValueError, match="ttl"):
        d.register("key", 1, ttl=0)
    with pytest.raises(EncodingError):
        d.register("key", object())
    assert not d and not copy_of(d).leases.held


@pytest.mark.slow
def test_an_outage(tmp_path, caplog):
    """Without a majority, `update` and `register` both raise `OutcomeUnknown`. When the majority is back, the updated
    value is stored, but the key whose `register` call failed is not."""
    addresses = free_addresses(2)
    with open_member(tmp_path, addresses, 0, options=QUICK, timeout=60) as d:
        with open_member(tmp_path, addresses, 1, options=QUICK):
            assert d.wait_ready(60)
            registration = d.register("key", "before", ttl=TTL)

        # The second member is closed, so there is no majority.
        elapse(d, TTL)
        wait_until(lambda: "'key' has lapsed" in caplog.text, "the lease is lost")
        assert not registration.is_registered
        registration._timeout = 0.1
        core_of(d).timeout = 0.1
        with pytest.raises(OutcomeUnknown, match="as soon as it can"):
            registration.update("during")
        with pytest.raises(OutcomeUnknown, match="was not registered"):
            d.register("other", 1)

        with open_member(tmp_path, addresses, 1, options=QUICK, timeout=60) as second_member:
            wait_until(lambda: dict(second_member.items()) == {"key": "during"}, "the key is back")


def test_a_connected_process_after_an_outage(tmp_path):
    """A connected process loses its lease while its node is down. When the node is back, the process stores its key
    again, and closing the registration still deletes it."""
    (address,) = free_addresses(1)
    with ReplicatedDict(tmp_path, address=address) as node, ReplicatedDict.connect(address, timeout=60) as d:
        registration = d.register("key", "value", ttl=TTL)
        node.close()
        elapse(d, TTL)
        wait_until(lambda: not registration.is_registered, "the lease is lost")
        with ReplicatedDict(tmp_path, address=address) as node:
            wait_until(lambda: registration.is_registered and node.get("key") == "value", "the key is back")
            registration.close()
            assert node.get("key", linearizable=True) is None


def test_closing_the_dict(tmp_path):
    """Closing the dict deletes a registered key. Afterwards, `update` raises `ClosedError`, and `close` does
    nothing."""
    with ReplicatedDict(tmp_path) as d:
        registration = d.register("key", 1)
    with pytest.raises(ClosedError):
        registration.update(2)
    registration.close()
    with ReplicatedDict(tmp_path) as d:
        assert "key" not in d


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="no fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_leaves_the_key_alone(d):
    """A forked child can neither update nor end a registration of its parent."""
    with d.register("key", 1) as registration:
        if (child := os.fork()) == 0:
            status = 1
            try:
                with pytest.raises(LeaseLost, match="forked"):
                    registration.update(2)
                registration.close()
                status = 0
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
        assert d.get("key", linearizable=True) == 1


@in_a_loop
async def test_async_with_removes_the_key_at_the_end(d):
    """The keys of a registration and of a lease exist only within their `async with` blocks."""
    async with await d.aio.register("registered", 1, ttl=TTL), await d.aio.lease(TTL) as lease:
        await d.aio.set("leased", 2, lease=lease)
        assert await d.aio.snapshot() == {"registered": 1, "leased": 2}
    assert await d.aio.snapshot() == {}


def test_an_update_in_the_nodes_thread_is_refused(d):
    """A callback in the node's thread can't wait for a write. The update fails at once, and the old value stays."""
    with d.register("key", "old", ttl=TTL) as registration:
        with pytest.raises(NotCommitted, match="this value was not registered"):
            copy_of(d).call_and_wait(lambda: registration.update("new"))
        assert d.get("key", linearizable=True) == "old"


OVERWRITES = {
    "set": lambda d, **more: d.set("k", 2, **more),
    "aio": lambda d, **more: asyncio.run(d.aio.set("k", 2, **more)),
    "submit": lambda d, **more: d.submit("k", 2, **more).result(),
    "set_many": lambda d, **more: d.set_many({"other": 2, "k": 2}, **more),
    "compare_and_set": lambda d, **more: d.compare_and_set("k", 1, 2, **more),
    "replace": lambda d, **more: d.replace("k", 2, revision=d.versioned("k").revision, **more),
    "set_if": lambda d, **more: d.set_if("k", 2, revision=d.versioned("k").revision, **more),
    "transact": lambda d, **more: d.transact(lambda t: t.set("k", 2, **more)),
}


@pytest.mark.parametrize("overwrite", OVERWRITES.values(), ids=OVERWRITES)
def test_a_write_that_would_outlive_the_registration_is_refused(d, overwrite):
    """A plain write to a key that this process has registered is refused, also through another view of the dict. One
    with a ttl is allowed, as is any write once the key is no longer attached to the registration."""
    services = d.sub("services/")
    with d.register("services/k", 1, ttl=TTL):
        with pytest.raises(ValueError, match=r"'services/k' is registered.*registration\.update"):
            overwrite(services)
        assert services.snapshot() == {"k": 1}
        overwrite(services, ttl=TTL)
        services["k"] = 3
    assert services["k"] == 3


def test_writes_that_keep_the_key_with_its_registration(d):
    """Writes that keep the lease, or that only create an absent key, work on a registered key. So does an assignment to
    a key with an ordinary lease, or after `close`."""
    with d.register("k", 1, ttl=TTL), d.lease(TTL) as lease:
        d.set("k", 2, keep_ttl=True)
        d["k"] += 1
        assert d.increment("k") == 4
        assert not d.add("k", 0) and d.set_if("k", 0, revision=None) is None and d.setdefault("k", 0) == 4
        d.set("leased", 1, lease=lease)
        d["leased"] = 2
    assert d.snapshot() == {"leased": 2}
    d["k"] = "done"
