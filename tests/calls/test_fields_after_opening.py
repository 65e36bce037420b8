"""A typed write that comes just after opening notices the fields of a newer class, as it does a moment later."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from unittest.mock import patch

import pytest

from replidict import EncodingError, NotCommitted
from replidict.local_copy import dict_copy
from tests.support.clusters import QUICK, cluster, open_member, opener, opener_for, set_timeout, wait_until
from tests.support.concurrency import in_child
from tests.support.internals import copy_of

NEWER = {"name": "Ann", "email": "ann@example.com"}


@dataclass
class User:
    name: str


def in_a_block(users, user, revision):
    with users.transaction(linearizable=False) as t:
        t["ann"] = user


WRITES = {
    "set": lambda users, user, revision: users.set("ann", user),
    "keep_ttl": lambda users, user, revision: users.set("ann", user, keep_ttl=True),
    "update": lambda users, user, revision: users.update(ann=user),
    "set_many": lambda users, user, revision: users.set_many({"eve": user, "ann": user}, ttl=600),
    "set_if": lambda users, user, revision: users.set_if("ann", user, revision=revision),
    "replace": lambda users, user, revision: users.replace("ann", user, revision=revision),
    "transact": lambda users, user, revision: users.transact(lambda t: t.set("ann", user)),
    "transaction": in_a_block,
}


@pytest.mark.parametrize("kind", ["attached", pytest.param("connected", marks=pytest.mark.slow)])
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_the_first_write_is_refused_only_if_it_would_drop_a_field(tmp_path, kind, write):
    """It waits until the dict has caught up."""
    with opener(tmp_path, kind, options=QUICK, timeout=60) as open_dict:
        with open_dict() as d:
            revision = d.set("users/ann", NEWER)
        with open_dict() as d:
            with pytest.raises(EncodingError, match="email"):
                write(d.sub("users/", type=User), User("Anne"), revision)
            assert d == {"users/ann": NEWER}
            revision = d.set("users/ann", {"name": "Ann"})
        with open_dict() as d:
            write(d.sub("users/", type=User), User("Anne"), revision)
            assert d["users/ann"] == {"name": "Anne"}


@contextmanager
def with_an_old_copy(root, kind="own"):
    """Yield a dict without a leader, whose copy lacks the newer field. Also yields the revision of the newer record,
    and a function that starts a node which has it."""
    with cluster(root, options=QUICK, timeout=60) as nodes:
        addresses = [node.status().address for node in nodes]
        nodes[2].update({"users/ann": {"name": "Ann"}, "users/bob": NEWER})
        nodes[2].transfer_leadership(addresses[0])
        nodes[2].close()
        revision = nodes[0].set_many({"users/ann": NEWER, "users/joe": {"name": "Joe"}})
    with ExitStack() as stack:

        def start(number=0):
            return stack.enter_context(open_member(root, addresses, number, options=QUICK, timeout=60))

        d = start(2)
        if kind != "own":
            d = stack.enter_context(opener_for(d, root / "n2", kind, timeout=60)())
        yield d, revision, start


def across_the_outage(d, start_another, write, *arguments):
    """Make a write, and end the outage while it waits."""
    with patch.object(copy_of(d), "wait", wraps=copy_of(d).wait) as wait, ThreadPoolExecutor() as pool:
        writing = pool.submit(write, *arguments)
        wait_until(lambda: wait.called, "the write waits")
        start_another()
        return writing.result()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "name", "has_read"),
    [
        ("own", "set", False),
        *(("own", name, True) for name in ("set", "transact", "register")),
        ("connected", "set", True),
        *(pytest.param("attached", name, True, marks=pytest.mark.exhaustive) for name in WRITES),
    ],
)
def test_an_old_copy_does_not_hide_the_field(tmp_path, kind, name, has_read, monkeypatch):
    """Without a leader, reads fall back on the old copy. A write that waits for the leader must not rely on that."""
    monkeypatch.setattr(dict_copy, "LEADER_WAIT", 0.0)
    write = WRITES.get(name, lambda users, user, revision: users.register("ann", user))
    with with_an_old_copy(tmp_path, kind) as (d, revision, start_another):
        if has_read:
            assert d.get("settings") is None
        with pytest.raises(EncodingError, match="email"):
            across_the_outage(d, start_another, write, d.sub("users/", type=User), User("Anne"), revision)
        assert d.get("users/ann", linearizable=True) == NEWER


@pytest.mark.slow
@pytest.mark.parametrize("how", ["caught", "decided by stale data"])
def test_a_transaction_is_not_refused_for_a_write_that_it_does_not_make(tmp_path, how, monkeypatch):
    """Its body may have caught the refusal, or may leave the record alone once it has seen current data."""

    def skip_a_refused_write(t):
        with suppress(EncodingError):
            t["bob"] = User("Robert")
        t["eve"] = User("Eve")

    def decide(t):
        t["eve" if "joe" in t else "ann"] = User("Eve")

    monkeypatch.setattr(dict_copy, "LEADER_WAIT", 0.0)
    with with_an_old_copy(tmp_path) as (d, _, start_another):
        users = d.sub("users/", type=User)
        assert d.get("settings") is None
        across_the_outage(d, start_another, users.transact, skip_a_refused_write if how == "caught" else decide)
        assert d.get_many(["users/ann", "users/bob", "users/eve"]) == {
            "users/ann": NEWER,
            "users/bob": NEWER,
            "users/eve": {"name": "Eve"},
        }


@pytest.mark.slow
def test_in_an_outage_the_write_fails_as_an_untyped_one_does(tmp_path):
    """A value that doesn't fit the type is refused before the wait."""
    with with_an_old_copy(tmp_path) as (d, revision, _):
        for name in ("set", "update", "set_many", "set_if", "replace"):
            set_timeout(d, 3600)
            with pytest.raises(EncodingError, match="does not fit"):
                WRITES[name](d.sub("users/", type=User), "no user", revision)
            set_timeout(d, 0.05)
            with pytest.raises(NotCommitted, match="not applied and never will be") as raised:
                WRITES[name](d.sub("users/", type=User), User("Anne"), revision)
            assert type(raised.value) is NotCommitted

        users = d.sub("users/", type=User)
        with pytest.raises(EncodingError, match="does not fit"):
            users.register("ann", "no user")
        with pytest.raises(NotCommitted, match="in the thread of a node"):
            copy_of(d).call_and_wait(lambda: users.set("ann", User("Anne")))


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system can't fork")
def test_a_forked_child_without_a_node_fails_as_for_an_untyped_write(tmp_path):
    """It has to connect and catch up again, and a read's error for that is no `NotCommitted`."""
    with ExitStack() as stack:
        with opener(tmp_path, "connected", options=QUICK, timeout=60) as open_dict:
            users = stack.enter_context(open_dict()).sub("users/", type=User)
        assert in_child(lambda: users.set("ann", User("Ann"), timeout=0.05)).startswith("raised NotCommitted(")


@pytest.mark.slow
def test_submit_and_tasks_do_not_wait(tmp_path):
    """So their writes keep their order, and that of a cancelled task stays pending."""

    async def write(users):
        future = users.submit("sam", User("first"))
        tasks = [asyncio.create_task(users.aio.set(key, User("second"))) for key in ("eve", "sam", "joe")]
        tasks.append(asyncio.create_task(users.aio.delete("joe")))
        await asyncio.sleep(0)
        tasks.pop(0).cancel()
        start_another()
        await asyncio.gather(asyncio.wrap_future(future), *tasks)

    with with_an_old_copy(tmp_path) as (d, _, start_another):
        users = d.sub("users/", type=User)
        asyncio.run(write(users))
        assert users.get_many(["sam", "eve", "joe"]) == {"sam": User("second"), "eve": User("second")}
