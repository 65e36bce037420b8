"""`on_change` calls a function for each changed key, and misses none."""

import asyncio
import gc
import logging
import os
import subprocess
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
    """`on_change` reports each set, delete and expiry in order, for a sub-dict or a single key, with or without a local
    copy. With `snapshot=True`, the current values come first."""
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
    """`on_change` awaits a coroutine callback, which may itself write to the dict. The event loop is never blocked."""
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


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("kind", KINDS)
def test_after_falling_behind_it_gets_the_differences(tmp_path, kind):
    """If a listener falls behind the history, it gets one event for each key that has changed or was deleted since it
    last saw that key. It then continues with new changes."""
    events = Events()
    may_continue = threading.Event()
    with alone(tmp_path / "d", kind, options=FORGETFUL, timeout=60) as d:
        d.update(same=0, gone=0, busy=0)
        # The callback blocks at its first event, while more changes are made than the history holds.
        with d.on_change(lambda event: events.put(event) or may_continue.wait(60)) as listener:
            d["first"] = 0
            events.next()
            del d["gone"]
            for number in range(1, 51):
                d["busy"] = number
            d["new"] = 0
            may_continue.set()
            assert listener.catch_up() and events.qsize() == 3
            assert events.next(3) == [("set", "busy", 50, 0), ("set", "new", 0, None), ("delete", "gone", None, 0)]
            d["last"] = 0
            assert events.next() == [("set", "last", 0, None)]


@pytest.mark.slow
def test_no_key_is_missed_through_an_election_and_a_snapshot(caplog):
    """A listener on the leader misses no key, although its node is cut off until the others have compacted their logs,
    and catches up by a snapshot."""
    caplog.set_level("INFO")
    mirror = {}

    def update_mirror(event):
        assert mirror.pop(event.key, None) == event.previous
        if event.kind == "set":
            mirror[event.key] = event.value

    with Cluster(timeout=60, options=FORGETFUL) as nodes:
        old_leader = nodes.leader()
        others = [number for number in range(3) if number != old_leader]
        d = nodes[others[0]]
        d.update(same=0, gone=0)
        with nodes[old_leader].on_change(update_mirror, snapshot=True):
            wait_until(lambda: len(mirror) == 2, "the first values are reported")
            nodes.partition([old_leader], others)
            del d["gone"]
            for number in range(1000):
                d[number % 20] = number
            nodes.heal()
            d["last"] = 0
            wait_until(lambda: mirror == d.snapshot(), "the listener has caught up")
    assert "snapshot" in caplog.text and "on_change" not in caplog.text


@pytest.mark.parametrize("fail", [lambda: 1 / 0, sys.exit, lambda: asyncio.sleep(0)])
def test_an_error_of_the_callback_is_logged(d, caplog, fail):
    """If a callback raises an error, calls `sys.exit`, or returns a coroutine that nothing would await, that is logged
    with the key. The listener continues with the next event."""
    events = Events()
    with d.on_change(lambda event: fail() if event.key == "bad" else events.put(event)):
        d.update(bad=1, good=1)
        assert events.next() == [("set", "good", 1, None)]
    [record] = [each for each in caplog.records if each.exc_info]
    assert "'bad'" in record.message


@in_a_loop
async def test_an_error_of_a_coroutine_is_logged(d, caplog):
    """If a coroutine callback raises an error, even `CancelledError`, that is logged with the key, and the listener
    continues."""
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
    """A listener logs and skips a value that doesn't fit its type, and still reports the other keys. It reports the key
    again once it has a valid value."""
    events = Events()
    d.update({"flags/bad": "text", "flags/good": {"on": True}})
    with d.sub("flags/", type=Flag).on_change(events.put, snapshot=True):
        d["flags/bad"] = {"on": False}
        assert events.next(2) == [("set", "good", Flag(True), None), ("set", "bad", Flag(False), None)]
    assert "'flags/bad' does not fit Flag" in caplog.text


def test_a_dropped_listener_goes_on_until_its_dict_is_closed(d, caplog):
    """A listener keeps working although the program has no reference to it. When the dict is closed, the listener's
    thread ends without logging anything."""
    events = Events()
    d.on_change(events.put)
    gc.collect()
    revision = d.set("a", 1)
    assert events.get(timeout=60) == Event("set", "a", 1, None, revision)
    d.close()
    wait_until(lambda: "on_change" not in [each.name for each in threading.enumerate()], "the thread has ended")
    assert "on_change" not in caplog.text


def test_a_dropped_listener_goes_on_until_its_event_loop_ends(d):
    """An asyncio listener keeps working although the program has no reference to it. When the event loop ends, the
    listener's watch is closed."""

    async def listen():
        events = []
        await d.aio.on_change(events.append)
        gc.collect()
        await d.aio.set("a", 1)
        await until(lambda: events, "the change is reported")
        # This listener is opened just before the loop ends.
        await d.aio.on_change(print)

    asyncio.run(listen())
    wait_until(lambda: d.status().watchers == 0, "the watches are closed")


def test_close_waits_for_a_running_call(d):
    """Closing a listener waits for the callback that is running. No further callback starts, not even for another key
    of the same write."""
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
    """If a callback hangs, closing its listener gives up after the dict's timeout, and logs that the callback is still
    running."""
    begun, over = threading.Event(), threading.Event()
    d["a"] = 1
    set_timeout(d, 0.01)
    with d.on_change(lambda event: begun.set() or over.wait(60), snapshot=True):
        assert begun.wait(60)
    over.set()
    assert "still running" in caplog.text


@in_a_loop
async def test_the_callback_may_close_its_listener(d, caplog):
    """A callback may close its own listener, in a thread or in a task. `close` doesn't wait for that callback, and no
    further event is delivered."""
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


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="there is no fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_gets_no_calls(tmp_path):
    """A listener's callback is not called in a forked child. If the child closes the listener, it keeps working in the
    parent."""
    events = Events()
    with alone(tmp_path / "d", "attached", options=QUICK, timeout=60) as d, d.on_change(events.put) as listener:
        assert in_child(lambda: (d.update(a=1), listener.close(), events.empty())) == "(None, None, True)"
        assert events.next() == [("set", "a", 1, None)]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="there is no fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_fork_warns_once_for_each_open_listener(d, caplog, capfd):
    """The first fork warns that children get no calls, and `catch_up` returns False there. There is no warning for a
    closed or silenced listener, or for starting another program."""
    closed = d.on_change(repr, "closed")
    closed.close()
    with caplog.at_level(logging.ERROR, "replidict.api.listener"):
        silenced = d.on_change(repr, "silenced")
    with silenced, d.on_change(repr, "open") as listener:
        subprocess.run(["true"], preexec_fn=os.getpid, check=True)
        assert "on_change" not in capfd.readouterr().err
        assert [in_child(listener.catch_up) for _ in range(2)] == ["False", "False"]
    [warning] = [line for line in capfd.readouterr().err.splitlines() if "on_change" in line]
    assert "'open'" in warning and "in each child" in warning


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="there is no fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_fork_calls_no_logging_handler(any_dict, caplog, capsys):
    """Neither the parent nor the child logs or uses `sys.stderr` in a fork, where that could deadlock."""
    caplog.set_level(logging.DEBUG, "replidict")

    def logged():
        return [record.message for record in caplog.records if record.thread == threading.get_ident()]

    with any_dict.on_change(repr), any_dict.lock("name"), any_dict.lease(60):
        caplog.clear()
        assert in_child(logged) == "[]"
        assert logged() == []
    assert capsys.readouterr().err == ""


def test_listening_before_uwsgi_forks_is_logged(d, caplog, monkeypatch):
    """uWSGI runs no fork hook in its master, so the warning comes when the listener is opened there."""
    monkeypatch.setattr("replidict.api.listener.workers_will_be_forked", lambda: True)
    with d.on_change(repr):
        assert "in each child" in caplog.text


@pytest.mark.parametrize("prefix", ["a/", "b/"])
@in_a_loop
async def test_catch_up_waits_for_the_snapshot_and_for_own_writes(any_dict, prefix):
    """After `catch_up`, a callback in a thread or a task has handled the first values and each write. It also returns
    if only other keys have changed."""
    view = any_dict.sub(prefix)
    view.update(x=0, y=0)
    of_thread, of_task = {}, {}
    with view.on_change(lambda event: of_thread.update({event.key: event.value}), snapshot=True) as in_thread:
        async with view.aio.on_change(lambda event: of_task.update({event.key: event.value}), snapshot=True) as in_task:
            for key in ("other", prefix + "x", "other"):
                any_dict.increment(key)
                assert in_thread.catch_up() and of_thread == view.snapshot()
                assert await in_task.catch_up() and of_task == view.snapshot()
    assert not in_thread.catch_up() and not await in_task.catch_up()


@pytest.mark.parametrize("snapshot", [False, True])
def test_catch_up_times_out_while_a_call_is_running(d, snapshot):
    """`catch_up` returns False after its own timeout or the dict's, until the call has ended."""
    may_end = threading.Event()
    d["a"] = 0
    set_timeout(d, 0.01)
    with d.on_change(lambda event: may_end.wait(60), snapshot=snapshot) as listener:
        if not snapshot:
            d.set("a", 1, timeout=60)
        assert not listener.catch_up(0) and not listener.catch_up()
        may_end.set()
        assert listener.catch_up(60)


@in_a_loop
async def test_catch_up_does_not_wait_for_later_changes(d):
    """`catch_up` returns although the callback is busy with a change that came after it was called."""
    permits = asyncio.Semaphore(0)
    async with d.aio.on_change(lambda event: permits.acquire(), "key") as listener:
        d["key"] = 1
        d["other"] = 1
        caught_up = asyncio.create_task(listener.catch_up())
        await asyncio.sleep(0)
        d["key"] = 2
        permits.release()
        assert await caught_up
        permits.release()


@in_a_loop
async def test_a_callback_does_not_wait_for_itself(d):
    """In the callback, `catch_up` returns False at once."""
    results = []

    async def report(event):
        results.append(await in_task.catch_up(3600))

    with d.on_change(lambda event: results.append(in_thread.catch_up(3600))) as in_thread:
        async with d.aio.on_change(report) as in_task:
            d["a"] = 1
            assert in_thread.catch_up() and await in_task.catch_up()
    assert results == [False, False]


def test_likely_mistakes_are_explained(d):
    """`on_change` explains common mistakes: swapped arguments, a callback with the wrong parameters, a coroutine
    function on a blocking dict, and a prefix that is passed as a key."""
    with pytest.raises(ValueError, match="needs a function, not 'key'"):
        d.on_change("key", print)
    with pytest.raises(TypeError, match="with event"):
        d.on_change(lambda key, value: None)
    with pytest.raises(TypeError, match=r"await d\.aio\.on_change"):
        d.on_change(asyncio.sleep)
    with pytest.warns(UserWarning, match=r"write on_change\(callback, prefix='flags/'\)"):
        d.on_change(print, "flags/").close()


@in_a_loop
async def test_many_changes_do_not_starve_other_tasks(d):
    """Other tasks get a turn while a plain callback is given a large snapshot. `async with` closes the listener."""
    d.set_many(dict.fromkeys(range(200), 0))
    seen = []
    seen_by_another = []
    async with await d.aio.on_change(seen.append, snapshot=True) as listener:
        while not seen:
            await asyncio.sleep(0)
        assert len(seen) < 200
        assert await listener.catch_up() and len(seen) == 200
    async with await d.aio.on_change(seen_by_another.append) as another:
        await d.aio.set("later", 1)
        assert await another.catch_up() and len(seen_by_another) == 1
    assert len(seen) == 200


@in_a_loop
async def test_closing_gives_up_on_a_coroutine_that_hangs(d, caplog):
    """`close` waits for a running callback only up to the dict's timeout, and then logs that it is still running."""
    d["k"] = 1
    has_begun = asyncio.Event()
    may_end = asyncio.Event()

    async def hang(event):
        has_begun.set()
        await may_end.wait()

    listener = await d.aio.on_change(hang, "k", snapshot=True)
    listener._timeout = 0.01
    await has_begun.wait()
    await listener.close()
    assert "a listener was closed, but its callback is still running" in caplog.text
    may_end.set()
    await listener.close()
