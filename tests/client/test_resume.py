"""A partial copy that reconnects gets only what has changed, and follows the updates of its token."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from replidict import AccessDenied, Options, ReplicatedDict
from replidict.client.partial_copy import PartialCopy
from replidict.messages import copy_messages as msg
from replidict.messages.effects import Row, decode_effects
from replidict.node import deadline_history
from replidict.node.serving.effect_feed import EffectFeed
from tests.support.clusters import free_addresses, standing_still, wait_until
from tests.support.command import run
from tests.support.internals import copy_of
from tests.support.wire import SECRET


@pytest.fixture
def open_node(tmp_path):
    [address] = free_addresses(1)
    options = Options(history_entries=20)
    return lambda secret=SECRET: ReplicatedDict(tmp_path, address=address, secret=secret, timeout=60, options=options)


@pytest.fixture
def node(open_node):
    with open_node() as node:
        node.update({"shop/a": 1, "flags/a": 1, "shop/b": 1, "shop/c": 1, "shop/d": 1})
        yield node


@pytest.fixture
def connect(node):
    token = node.create_token("shop", write="shop/")
    address = node.status().address
    return lambda: ReplicatedDict.connect(address, token=token, timeout=60)


@pytest.fixture
def d(connect):
    with connect() as d:
        yield d


@pytest.fixture
def values(d, monkeypatch):
    """The values that the process is sent for its copy."""
    found = []
    on_message = copy_of(d).on_message

    def record(message):
        effects = decode_effects(message.effects) if isinstance(message, msg.Effects) else []
        found.extend(each.value for each in effects if isinstance(each, Row) and each.value)
        on_message(message)

    monkeypatch.setattr(copy_of(d), "on_message", record)
    return found


@contextmanager
def disconnected(d):
    """Let the client miss what happens in the block, and then lose its connection."""
    with standing_still(d):
        copy_of(d).link.move_on("a test")
        yield


@pytest.mark.slow
def test_only_changes_are_sent(node, d, values):
    """A client that reconnects is sent only the one value that has changed. It also learns of deleted keys and new
    ttls, and a leased key still ends with its lease."""
    with node.lease(600) as lease:
        node.set("shop/leased", 1, lease=lease)
        d.barrier()
        values.clear()
        with disconnected(d):
            node["shop/a"] = 2
            node["flags/b"] = 2
            del node["shop/b"]
            node.expire("shop/c", 3600)
        d.barrier()
        assert [*d.items()] == [("shop/a", 2), ("shop/c", 1), ("shop/d", 1), ("shop/leased", 1)]
        assert 3000 < d.ttl("shop/c") < 3601 and 300 < d.ttl("shop/leased") < 601
    assert d.get("shop/leased", linearizable=True) is None and len(values) == 1


@pytest.mark.slow
def test_a_restart_of_the_node_costs_nothing(node, open_node, d, values):
    """After its node restarts, a client downloads no values again, even if the node's last write was outside the
    client's prefixes."""
    node["flags/b"] = 2
    node.close()
    with open_node():
        d.barrier()
        assert (len(d), values) == (4, [])


@pytest.mark.slow
@pytest.mark.parametrize("forgotten", ["changes", "deadlines"])
def test_all_keys_are_sent_if_the_history_is_too_short(node, d, values, monkeypatch, forgotten):
    """If the node has forgotten changes or ttls that a reconnecting client has missed, it sends all keys again, and the
    client's copy is correct."""
    monkeypatch.setattr(deadline_history, "MAX_BYTES", 0 if forgotten == "deadlines" else 1000)
    with disconnected(d):
        del node["shop/a"]
        node.expire("shop/c", 3600)
        for number in range(30 if forgotten == "changes" else 0):
            node["flags/a"] = number
    d.barrier()
    # `values` lists the values that the client has downloaded: those of all three remaining keys.
    assert len(d) == len(values) == 3 and d.ttl("shop/c") > 3000


@pytest.mark.slow
@pytest.mark.parametrize("meanwhile", [standing_still, disconnected])
def test_a_running_program_gets_added_rights(node, d, values, meanwhile):
    """When a prefix is added to its token, a running client downloads only the new keys, and keeps its locks, jobs and
    watches."""
    d.queue("shop/jobs/").put("job")
    with d.lock("shop/lock") as held, d.queue("shop/jobs/").get(), d.watch() as watch:
        values.clear()
        with meanwhile(d):
            node.update_token("shop", write=["shop/", "flags/"])
        wait_until(lambda: "flags/a" in [*d], "it has the new keys")
        # `values` lists the values that the client has downloaded: only that of "flags/a".
        assert [*d][:3] == ["shop/a", "flags/a", "shop/b"] and len(values) == 1
        d.set("flags/b", 2, fence=held)
        assert watch.next(60).events[0].key == "flags/b"


@pytest.mark.parametrize("meanwhile", [standing_still, disconnected])
def test_a_program_stops_if_a_right_is_taken_away(node, d, connect, meanwhile):
    """A client stops with `AccessDenied` if its token loses a right, even if the right is given back at once. The same
    token can connect again."""
    with meanwhile(d):
        node.update_token("shop", read="shop/", write=[])
        node.update_token("shop", write="shop/")
    with pytest.raises(AccessDenied, match="'shop' has lost some of its rights: connect again"):
        d.barrier()
    with connect() as reconnected:
        reconnected["shop/a"] = 2


def test_only_what_is_given_changes(node, connect):
    """`update_token` and `replidict token update` change only the settings that are given. The command can also unset
    prefixes and the ttl. Unknown tokens and contradictory options are refused."""

    def update(*arguments):
        return run(node, "token", "update", *arguments, REPLIDICT_SECRET=SECRET)

    node.update_token("shop", ttl=3600)
    node.update_token("shop", read="team/flags/")
    [info] = node.tokens()
    assert (info.read, info.write, info.ttl > 3000) == (("team/flags/",), ("shop/",), True)
    assert "a/ b/" in update("shop", "--write", "a/", "--write", "b/", "--unset", "ttl", "--unset", "read").stdout
    assert [(info.read, info.write, info.ttl) for info in node.tokens()] == [((), ("a/", "b/"), None)]
    assert "there is no token 'shpo'" in update("shpo", "--ttl", "1").stderr
    assert update("shop").exit_code == update("shop", "--ttl", "1", "--unset", "ttl").exit_code == 2
    with pytest.raises(KeyError, match="shpo"):
        node.update_token("shpo", ttl=1)


@pytest.mark.slow
def test_a_program_on_an_old_secret_says_so(node, open_node, caplog):
    """A client sets `status().old_secret` and logs a warning if its secret is no longer the node's first one, whether
    the node still accepts that secret or not."""
    with ReplicatedDict.connect(node.status().address, secret=SECRET, timeout=60) as d:
        node.close()
        # The node restarts with only a new secret, then with both secrets, and then with the new one first.
        with open_node("the new secret"):
            wait_until(lambda: d.status().old_secret and "different secrets" in caplog.text, "it is refused")
        with open_node([SECRET, "the new secret"]):
            d.barrier()
            assert not d.status().old_secret
        with open_node(["the new secret", SECRET]):
            wait_until(lambda: d.status().old_secret and "is not first in its list" in caplog.text, "it has warned")


@pytest.mark.slow
@pytest.mark.parametrize("scanner", ["token", "secret"])
def test_a_transaction_that_scans_gets_its_turn(node, d, connect, scanner):
    """A transaction that scans a prefix, and keeps losing conflicts, finally commits: another client's transactions
    that write under that prefix then wait for it. Those that write elsewhere don't."""
    orders = []

    def add_up(t):
        # During each run, another client adds an order, which causes a conflict unless that client has to wait.
        total = len([*t.scan("shop/orders/")])
        web.barrier()
        orders.append(order := pool.submit(web.transact, lambda t: t.set(f"shop/orders/{total}", 1)))
        wait_until(lambda: order.done() or node.status().waiting, "the order is taken, or waits")
        # A write outside the scanned prefix must commit without waiting.
        web.transact(lambda t: t.set("shop/other", total), attempts=2)
        t["shop/total"] = total

    with connect() as web, ThreadPoolExecutor() as pool:
        (d if scanner == "token" else node).transact(add_up, attempts=6)
    assert not any(order.exception() for order in orders)


def test_a_transaction_does_not_search_other_locks(node):
    """An ordinary lock is not added to `lock_names`, which every transaction searches for locks on prefixes. A dict may
    have a lock for every customer."""
    with node.lock("customer/1"):
        assert not copy_of(node).lock_names


@pytest.mark.slow
def test_renewals_do_not_wait_for_a_download(node, d, monkeypatch):
    """A client's lock is still renewed while the first download after a reconnect is stalled for longer than the lock's
    ttl."""
    with d.lock("shop/lock", ttl=4) as held:
        with monkeypatch.context() as stalled:
            with disconnected(d):
                # The node sends the reconnected client no keys, as if its send buffer were full.
                stalled.setattr(EffectFeed, "_has_room", lambda self: False)
            # Wait for five seconds of the cluster's time.
            node.set("timer", 1, ttl=5)
            wait_until(lambda: "timer" not in node, "the ttl has passed")
        d.set("shop/a", 2, fence=held)
        assert not held.lost.is_set()


@pytest.mark.slow
@pytest.mark.parametrize("write", [["shop/", "flags/"], ["flags/"]], ids=["widened", "narrowed"])
@pytest.mark.parametrize("moves", [False, True])
def test_a_new_program_is_not_refused_by_a_node_that_lags(node, monkeypatch, write, moves):
    """A client can connect with a token that was just updated, even if its node's first message still has the token's
    old rights."""
    token = node.create_token("shop", write="shop/")
    take_rights = PartialCopy._take_rights

    def catch_up(copy):
        # Update the token while the client handles its first message. With `moves`, it also has to connect again.
        if not copy.has_state:
            pool.submit(node.update_token, "shop", write=write).result()
            if moves:
                copy.link.connection.close()
        return take_rights(copy)

    monkeypatch.setattr(PartialCopy, "_take_rights", catch_up)
    address = node.status().address
    with ThreadPoolExecutor() as pool, ReplicatedDict.connect(address, token=token, copy="flags/", timeout=60) as d:
        assert d.sub("flags/").snapshot() == {"a": 1} and d.set("flags/b", 1)
