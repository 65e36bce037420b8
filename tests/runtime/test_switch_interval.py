"""The switch interval is lowered only for calls in a busy program or for a starving node, and only from its default."""

import _thread
import asyncio
import ctypes
import os
import queue
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from replidict import Options, ReplicatedDict
from replidict.runtime import gil_monitor
from replidict.runtime.gil import HAS_GIL
from replidict.runtime.gil_monitor import DEFAULT_INTERVAL, STARVED_INTERVAL
from replidict.testing import Cluster
from tests.support.clusters import wait_until
from tests.support.internals import copy_of
from tests.support.platforms import needs_linux

pytestmark = pytest.mark.skipif(not HAS_GIL, reason="without a GIL, no thread waits for it")


@pytest.fixture(autouse=True)
def changes(monkeypatch):
    """The values to which the switch interval is set."""
    found = []
    set_interval = sys.setswitchinterval
    monkeypatch.setattr(sys, "setswitchinterval", lambda seconds: (found.append(seconds), set_interval(seconds)))
    yield found
    set_interval(DEFAULT_INTERVAL)


@pytest.fixture
def for_ever(monkeypatch):
    """Time alone doesn't restore the interval."""
    monkeypatch.setattr(gil_monitor, "LINGER", 3600.0)


@contextmanager
def computing():
    """Let a thread compute."""
    done = []

    def compute():
        while not done:
            sum(range(100))

    thread = threading.Thread(target=compute)
    thread.start()
    try:
        yield
    finally:
        done.append(True)
        thread.join()


def is_lowered():
    return sys.getswitchinterval() == pytest.approx(0.001)


def monitor(d):
    return copy_of(d).gil


def write_until(d, condition, what):
    wait_until(lambda: (d.set("k", 1), condition())[1], what)


def write_until_lowered(d):
    """Write until this dict's node has lowered the interval."""
    write_until(d, lambda: monitor(d).restore_at != float("inf"), "the node lowers the interval")


@pytest.mark.slow
@pytest.mark.parametrize("share", [False, True])
def test_it_is_lowered_while_a_busy_program_writes(tmp_path, share):
    """The switch interval is lowered while a program writes beside a computing thread, and `status` shows the wait for
    the GIL. The interval is restored when the writes stop, although the thread goes on computing.
    """
    with ReplicatedDict(tmp_path, share=share) as d, computing():
        write_until(d, lambda: is_lowered() and d.status().gil_wait > 0, "it is lowered, and the wait is shown")
        wait_until(lambda: sys.getswitchinterval() == DEFAULT_INTERVAL, "the interval is restored")


@pytest.mark.slow
def test_a_linearizable_read_lowers_it():
    """Beside a computing thread, linearizable reads lower the switch interval, because they wait for the
    node's thread.
    """
    with Cluster(options=Options()) as cluster, computing():
        wait_until(lambda: (cluster[0].get("k", linearizable=True), is_lowered())[1], "the interval is lowered")


@pytest.mark.slow
def test_a_program_that_is_not_busy_sees_no_change(d, changes):
    """Without a computing thread, the switch interval is never changed, even if the program writes as
    fast as it can.
    """
    for number in range(2000):
        d["k"] = number
    assert changes == []


@pytest.mark.slow
def test_it_is_restored_when_the_program_calms_down(d):
    """The switch interval is restored when the computing thread ends, although the writes go on."""
    with computing():
        write_until_lowered(d)
    write_until(d, lambda: sys.getswitchinterval() == DEFAULT_INTERVAL, "the interval is restored")


@pytest.mark.slow
def test_waiting_is_no_call(tmp_path, changes):
    """In a busy program, waiting for a job, a lock or a change does not lower the switch interval. Nor do lease
    renewals, or waits that time out.
    """
    with ThreadPoolExecutor(3) as pool, ReplicatedDict(tmp_path) as d, d.lock("taken", ttl=3):
        node = copy_of(d)
        waits = [pool.submit(wait) for wait in (d.queue("jobs/", ttl=3).get, d.lock("taken", ttl=3).acquire)]
        waits.append(pool.submit(d.watch().next, 600))
        wait_until(lambda: d.status().waiting and node.machine.coordination.queues.waiting, "all are waiting")
        with computing():
            wait_until(lambda: monitor(d).is_busy, "the node notices the computing thread")
            index = d.status().applied_index
            wait_until(lambda: d.status().applied_index >= index + 2, "the leases are renewed")
            with pytest.raises(queue.Empty):
                d.queue("jobs/", ttl=3).get(timeout=0.2)
            assert not d.lock("taken", ttl=3).acquire(timeout=0.2)
            assert changes == [] and not any(wait.done() for wait in waits)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "option"), [(0.004, 0.0002), (1e-9, None), (DEFAULT_INTERVAL, None), (DEFAULT_INTERVAL, 0.01)]
)
def test_it_is_left_alone(tmp_path, changes, own, option):
    """The switch interval is not changed if the program has set its own, or if `switch_interval` is None or no shorter
    than the default.
    """
    sys.setswitchinterval(own)
    with ReplicatedDict(tmp_path, options=Options(switch_interval=option)) as d, computing():
        write_until(d, lambda: monitor(d).is_busy, "the node notices the computing thread")
        d["k"] = 2
    assert changes == [own]  # only the test's own call


@pytest.mark.slow
def test_a_value_that_is_set_meanwhile_stays(d, for_ever):
    """If the program sets its own switch interval while the dict has lowered it, closing the dict keeps that value."""
    with computing():
        write_until_lowered(d)
        sys.setswitchinterval(0.002)
        d["k"] = 2
        d.close()
    assert sys.getswitchinterval() == pytest.approx(0.002)


@pytest.mark.slow
def test_the_last_dict_to_close_restores_it(tmp_path, for_ever):
    """If two dicts have lowered the switch interval, it is restored only when the second one is closed."""
    with ReplicatedDict(tmp_path / "a") as first, ReplicatedDict(tmp_path / "b") as second, computing():
        write_until_lowered(first)
        write_until_lowered(second)
        first.close()
        assert is_lowered()
        second.close()
        assert sys.getswitchinterval() == DEFAULT_INTERVAL


@pytest.mark.slow
def test_the_shortest_interval_of_two_dicts_applies(tmp_path, for_ever):
    """If two dicts have different `switch_interval` options, the shorter one applies, whichever dict wrote last."""
    longer = Options(switch_interval=0.002)
    with (
        ReplicatedDict(tmp_path / "a", options=longer) as with_longer,
        ReplicatedDict(tmp_path / "b") as with_default,
        computing(),
    ):
        for d in (with_longer, with_default, with_longer):
            write_until_lowered(d)
        assert is_lowered()
    assert sys.getswitchinterval() == DEFAULT_INTERVAL


def is_starving():
    return sys.getswitchinterval() == pytest.approx(STARVED_INTERVAL, abs=1e-6)


@pytest.mark.slow
@needs_linux("a count of a thread's wakeups")
def test_an_event_loop_that_is_never_idle_lowers_it_without_calls(tmp_path):
    """An event loop that is never idle starves the node of the GIL, so the switch interval is lowered even without
    calls to the dict. Closing the dict restores it.
    """
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < 2:
        pytest.skip("on one core, a woken thread displaces the loop")

    async def compute_in_steps():
        deadline = time.monotonic() + 60
        while not is_starving() and time.monotonic() < deadline:
            sum(range(2000))
            await asyncio.sleep(0)

    try:
        os.sched_setaffinity(0, cores[:1])  # the dict's threads inherit this
        with ReplicatedDict(tmp_path):
            os.sched_setaffinity(0, cores[1:])
            asyncio.run(compute_in_steps())
            assert is_starving()
    finally:
        os.sched_setaffinity(0, cores)
    assert sys.getswitchinterval() == DEFAULT_INTERVAL


def simulate_starvation(monkeypatch, busy_threads=1):
    """Report a long wait for the GIL with many futile wakeups, during which some threads have computed."""
    me = threading.get_ident()
    check = gil_monitor.starvation_check(-0.1)
    total = time.process_time() + 1000
    with monkeypatch.context() as patch:
        patch.setattr(gil_monitor, "process_time", lambda: total)
        patch.setattr(gil_monitor, "thread_times", lambda: dict.fromkeys(range(-busy_threads, 0), 1000 / busy_threads))
        patch.setattr(gil_monitor, "count_wakeups", lambda: 10**12 * (threading.get_ident() == me))
        check()


@pytest.mark.slow
def test_the_interval_for_starvation_ends_although_calls_go_on(d, for_ever, monkeypatch, changes):
    """After starvation has ended, the very short switch interval gives way to the usual lowered one
    while writes go on.
    """
    monkeypatch.setattr(gil_monitor, "STARVED_LINGER", 0.5)
    with computing():
        write_until_lowered(d)
        simulate_starvation(monkeypatch)
        write_until(d, is_lowered, "the interval for calls applies again")
    assert changes == [0.001, STARVED_INTERVAL, 0.001]


@pytest.mark.slow
def test_threads_that_take_turns_are_not_taken_for_an_event_loop(d, monkeypatch, changes):
    """Long waits for the GIL don't count as starvation if two threads share the processor time. The very short switch
    interval would halve their throughput.
    """
    d["k"] = 1
    simulate_starvation(monkeypatch, busy_threads=2)
    assert STARVED_INTERVAL not in changes


@pytest.mark.slow
@pytest.mark.parametrize(("own", "option"), [(0.004, 0.001), (DEFAULT_INTERVAL, None)])
def test_starvation_leaves_it_alone(tmp_path, monkeypatch, changes, own, option):
    """Starvation doesn't change the switch interval if the program has set its own, or if `switch_interval` is None."""
    sys.setswitchinterval(own)
    with ReplicatedDict(tmp_path, options=Options(switch_interval=option)) as d:
        d["k"] = 1
        simulate_starvation(monkeypatch)
    assert changes == [own]  # only the test's own call


def test_the_threads_of_an_idle_process_are_examined_once(monkeypatch):
    """That takes a system call for each thread, so it is repeated only after the process has computed."""
    examined = []
    cpu_time = 1e9
    monkeypatch.setattr(gil_monitor, "_cpu_times", (0.0, {}))
    monkeypatch.setattr(gil_monitor, "process_time", lambda: cpu_time)
    monkeypatch.setattr(gil_monitor, "thread_times", lambda: examined.append(cpu_time) or {})
    for cpu_time in (1e9, 1e9 + 0.001, 1e9 + 1):  # noqa: B007 -- the patched clock reads it
        gil_monitor._recent_cpu_times()
    assert set(examined) == {1e9, 1e9 + 1}


def test_threads_are_not_examined_if_no_node_may_change_the_interval(monkeypatch):
    """That is so under gevent, which may have thousands of threads, and under eventlet, whose threads lack an id."""
    monkeypatch.setattr(gil_monitor, "thread_times", lambda: pytest.fail("the threads were examined"))
    check = gil_monitor.starvation_check(-0.1)
    monkeypatch.setattr(gil_monitor, "count_wakeups", lambda: 10**12)
    check()


@pytest.mark.slow
@needs_linux("a count of a thread's wakeups")
def test_a_long_native_call_is_not_taken_for_starvation(d, changes):
    """A long native call that holds the GIL does not trigger the very short switch interval for starvation."""
    d["k"] = 1
    ctypes.PyDLL(None).usleep(400_000)
    d["k"] = 2
    assert STARVED_INTERVAL not in changes


@pytest.mark.parametrize(("wait", "expected"), [(0.001, 100), (0.02, 25), (0.5, 10)])
def test_samples_are_rare_if_they_take_long(monkeypatch, wait, expected):
    """The longer the waits for the GIL, the fewer samples the monitor takes in ten seconds. Beside long native calls,
    sampling would otherwise be the node's largest cost.
    """
    samples = []
    gil = gil_monitor.GilMonitor(None)
    gil.wait = wait
    monkeypatch.setattr(gil, "_sample", samples.append)
    for milliseconds in range(10_000):
        gil.tick(milliseconds / 1000)
    assert len(samples) == pytest.approx(expected, abs=1)


def test_an_interval_that_python_would_round_to_0_is_refused():
    with pytest.raises(ValueError, match="at least a microsecond"):
        Options(switch_interval=1e-7)


def test_a_long_native_call_is_not_taken_for_many_turns():
    """`scaled_wait` estimates what a wait for the GIL would be at the default switch interval. A short wait grows with
    the interval, but a long one, which comes from a native call, less than doubles.
    """
    assert gil_monitor.scaled_wait(0.0002, 0.0002, DEFAULT_INTERVAL) == pytest.approx(DEFAULT_INTERVAL)
    assert gil_monitor.scaled_wait(0.1, DEFAULT_INTERVAL, DEFAULT_INTERVAL) == 0.1
    assert 10 < gil_monitor.scaled_wait(10, 0.0002, DEFAULT_INTERVAL) < 20


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
def test_a_forked_child_has_the_default(d, for_ever):
    """A forked child has the default switch interval, while its parent keeps the lowered one."""
    with computing():
        write_until_lowered(d)
        if not (child := os.fork()):
            os._exit(sys.getswitchinterval() != DEFAULT_INTERVAL)
        assert os.waitpid(child, 0)[1] == 0
        assert is_lowered()


@pytest.mark.slow
def test_it_is_lowered_under_a_debugger(tmp_path, monkeypatch):
    """A debugger replaces `start_new_thread`, as gevent does, but its threads are real ones."""
    monkeypatch.setattr(_thread, "start_new_thread", partial(_thread.start_new_thread))
    with ReplicatedDict(tmp_path) as d, computing():
        write_until_lowered(d)


UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
import sys, time
from replidict import ReplicatedDict

def compute():
    while True:
        sum(range(100))

monkey.get_original("_thread", "start_new_thread")(compute, ())
with ReplicatedDict(sys.argv[1]) as d:
    end = time.monotonic() + 1
    while time.monotonic() < end:
        d["k"] = 1
        assert sys.getswitchinterval() == 0.005
"""


@pytest.mark.slow
def test_nothing_changes_under_gevent(tmp_path):
    """Under gevent, the switch interval is never lowered, even if a real thread computes."""
    subprocess.run([sys.executable, "-c", UNDER_GEVENT, str(tmp_path)], check=True, timeout=120)
