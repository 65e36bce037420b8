"""`on_change` calls a function for each changed key, and misses none."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
from dataclasses import dataclass, replace
from queue import SimpleQueue

import pytest

from replidict import Event
from replidict.testing import Cluster
from tests.support.aio import in_a_loop, never_blocks_a_loop, until
from tests.support.clusters import KINDS, QUICK, alone, set_timeout, wait_until
from tests.support.concurrency import in_child

FORGETFUL = replace(QUICK, history_entries=5, log_retain=5)


class Events(SimpleQueue):
    def next(self, count=1):
        """Wait for events, and return their kinds, keys, values and previous values."""
        return [self.get(timeout=60)[:4] for _ in range(count)]


@dataclass
class Flag:
    on: bool


@pytest.mark.parametrize("prefix", ["a/", "b/"])
def test_each_change_is_reported_in_order(any_dict, prefix):
    """The keys may be copied or not. The present values come first, but only with `snapshot=True`."""
    d = any_dict
    view = d.sub(prefix)
    view["old"] = 0
    of_view, of_key = Events(), Events()
    with view.on_change(of_view.put, snapshot=True), d.on_change(of_key.put, prefix + "old"):
        d.update({prefix + "new": 1, "other": 1, prefix + "old": 1})
        del view["old"]
        view.set("new", 2, ttl=0.001)
        assert of_key.next(2) == [("set", prefix + "old", 1, 0), ("delete", prefix + "old", None, 1)]
        assert of_view.next(6) == [
            ("set", "old", 0, None),
            ("set", "new", 1, None),
            ("set", "old", 1, 0),
            ("delete", "old", None, 1),
            ("set", "new", 2, 1),
            ("expire", "new", None, 2),
        ]


@in_a_loop
async def test_a_coroutine_is_awaited_and_may_use_the_dict(any_dict, monkeypatch):
    """The event loop is never blocked."""
    never_blocks_a_loop(any_dict, monkeypatch)
    a = any_dict.aio
    await a.set("b/old", {"on": True})
    flags = a.sub("b/", type=Flag)
    events = []

    async def count(event):
        events.append((event.key, event.value, await a.increment("calls")))

    listener = await flags.on_change(count, snapshot=True)
    await flags.set("new", Flag(False))
    await until(lambda: len(events) == 2, "both are reported")
    await listener.close()
    assert events == [("old", Flag(True), 1), ("new", Flag(False), 2)]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("kind", KINDS)
def test_after_falling_behind_it_gets_the_differences(tmp_path, kind):
    """That includes deleted keys, and leaves out those that it already knows."""
    events = Events()
    go_on = threading.Event()
    with alone(tmp_path / "d", kind, options=FORGETFUL, timeout=60) as d:
        d.update(same=0, gone=0, busy=0)
        with d.on_change(lambda event: events.put(event) or go_on.wait(60)):
            d["first"] = 0
            events.next()
            del d["gone"]
            for number in range(1, 51):
                d["busy"] = number
            d["new"] = 0
            go_on.set()
            assert events.next(3) == [("set", "busy", 50, 0), ("set", "new", 0, None), ("delete", "gone", None, 0)]
            d["last"] = 0
            assert events.next() == [("set", "last", 0, None)]


def test_no_key_is_missed_through_an_election_and_a_snapshot(caplog):
    """The listener's node is cut off for longer than the others keep their logs."""
    caplog.set_level("INFO")
    mirror = {}

    def follow(event):
        assert mirror.pop(event.key, None) == event.previous
        if event.kind == "set":
            mirror[event.key] = event.value

    with Cluster(timeout=60, options=FORGETFUL) as nodes:
        away = nodes.leader()
        others = [number for number in range(3) if number != away]
        d = nodes[others[0]]
        d.update(same=0, gone=0)
        with nodes[away].on_change(follow, snapshot=True):
            wait_until(lambda: len(mirror) == 2, "the first values are reported")
            nodes.partition([away], others)
            del d["gone"]
            for number in range(1000):
                d[number % 20] = number
            nodes.heal()
            d["last"] = 0
            wait_until(lambda: mirror == d.snapshot(), "the listener has caught up")
    assert "snapshot" in caplog.text and "on_change" not in caplog.text


@pytest.mark.parametrize("fail", [lambda: 1 / 0, sys.exit, lambda: asyncio.sleep(0)])
def test_an_error_of_the_callback_is_logged(d, caplog, fail):
    """So is a coroutine that nothing would await. The listener goes on."""
    events = Events()
    with d.on_change(lambda event: fail() if event.key == "bad" else events.put(event)):
        d.update(bad=1, good=1)
        assert events.next() == [("set", "good", 1, None)]
    [record] = [each for each in caplog.records if each.exc_info]
    assert "'bad'" in record.message


@in_a_loop
async def test_an_error_of_a_coroutine_is_logged(d, caplog):
    """That includes a cancellation of something that it awaits."""
    events = asyncio.Queue()

    async def report(event):
        if event.key == "bad":
            raise asyncio.CancelledError
        await events.put(event.key)

    async with d.aio.on_change(report):
        await d.aio.update(bad=1, good=1)
        assert await asyncio.wait_for(events.get(), 60) == "good"
    assert "'bad'" in caplog.text


def test_a_value_that_cannot_be_decoded_holds_up_no_other(d, caplog):
    """It is logged, and its repair is reported."""
    events = Events()
    d.update({"flags/bad": "text", "flags/good": {"on": True}})
    with d.sub("flags/", type=Flag).on_change(events.put, snapshot=True):
        d["flags/bad"] = {"on": False}
        assert events.next(2) == [("set", "good", Flag(True), None), ("set", "bad", Flag(False), None)]
    assert "'flags/bad' does not fit Flag" in caplog.text


def test_a_dropped_listener_goes_on_until_its_dict_is_closed(d, caplog):
    """Its thread then ends, without a message."""
    events = Events()
    d.on_change(events.put)
    gc.collect()
    revision = d.set("a", 1)
    assert events.get(timeout=60) == Event("set", "a", 1, None, revision)
    d.close()
    wait_until(lambda: "on_change" not in [each.name for each in threading.enumerate()], "the thread has ended")
    assert "on_change" not in caplog.text


def test_a_dropped_listener_goes_on_until_its_event_loop_ends(d):
    """Its watch is closed then."""

    async def listen():
        events = []
        await d.aio.on_change(events.append)
        gc.collect()
        await d.aio.set("a", 1)
        await until(lambda: events, "the change is reported")
        await d.aio.on_change(print)

    asyncio.run(listen())
    wait_until(lambda: d.status().watchers == 0, "the watches are closed")


def test_close_waits_for_a_running_call(d):
    """No further call is made, even for the same write."""
    calls = []

    def report(event):
        calls.append("begun")
        wait_until(lambda: d.status().watchers == 0, "the listener is being closed")
        calls.append("ended")

    with d.on_change(report):
        d.update(a=1, b=2)
        wait_until(lambda: calls, "the call has begun")
    assert calls == ["begun", "ended"]


def test_close_does_not_hang_with_the_callback(d, caplog):
    """It logs that it has given up."""
    begun, over = threading.Event(), threading.Event()
    d["a"] = 1
    set_timeout(d, 0.01)
    with d.on_change(lambda event: begun.set() or over.wait(60), snapshot=True):
        assert begun.wait(60)
    over.set()
    assert "still running" in caplog.text


@in_a_loop
async def test_the_callback_may_close_its_listener(d, caplog):
    """It doesn't wait for itself."""
    keys = []
    in_thread = d.on_change(lambda event: in_thread.close() or keys.append(event.key))

    async def once(event):
        await in_task.close()
        keys.append(event.key)

    in_task = await d.aio.on_change(once)
    await d.aio.update(a=1, b=2)
    await until(lambda: len(keys) == 2, "both have been called")
    in_thread.close()
    await in_task.close()
    assert keys == ["a", "a"] and "still running" not in caplog.text


@pytest.mark.skipif(sys.platform == "win32", reason="there is no fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_gets_no_calls(tmp_path):
    """It may close the listener, which goes on in the parent."""
    events = Events()
    with alone(tmp_path / "d", "attached", options=QUICK, timeout=60) as d, d.on_change(events.put) as listener:
        assert in_child(lambda: (d.update(a=1), listener.close(), events.empty())) == "(None, None, True)"
        assert events.next() == [("set", "a", 1, None)]


def test_likely_slips_are_explained(d):
    """The arguments are swapped, the function doesn't fit, or the key is meant as a prefix."""
    with pytest.raises(ValueError, match="needs a function, not 'key'"):
        d.on_change("key", print)
    with pytest.raises(TypeError, match="with event"):
        d.on_change(lambda key, value: None)
    with pytest.raises(TypeError, match=r"await d\.aio\.on_change"):
        d.on_change(asyncio.sleep)
    with pytest.warns(UserWarning, match=r"write on_change\(callback, prefix='flags/'\)"):
        d.on_change(print, "flags/").close()
