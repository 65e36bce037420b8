"""`submit`: one thread has many writes in flight, and each future is resolved."""

import asyncio
import gc
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, as_completed, wait
from contextlib import closing
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import pytest

from replidict import ClosedError, DictFull, ReplicatedDict, ReplidictError, StorageError
from tests.support.clusters import QUICK, Dict, Opener, free_addresses, standing_still, wait_until
from tests.support.internals import copy_of

TIMEOUT = 60.0  # seconds


@pytest.fixture
def alone(any_dict: Dict) -> Dict:
    return any_dict


@pytest.mark.slow
def test_writes_of_one_thread_keep_their_order(alone: Dict) -> None:
    """Writes get revisions in the order in which one thread submits them, and are readable once their futures are
    resolved. They can't be cancelled, because they may already have been sent."""
    futures = [alone.submit(number % 10, number) for number in range(3_000)]
    assert futures[-1].cancel() is False
    assert [future.result(TIMEOUT) for future in futures] == list(range(1, 3_001))
    assert alone == {number % 10: number for number in range(2_990, 3_000)}
    alone["after"] = 1
    assert alone.submit("after", 2).result(TIMEOUT) == 3_002
    assert alone["after"] == 2


@pytest.mark.slow
@pytest.mark.parametrize("share", [False, True])
def test_closing_waits_for_what_was_submitted(tmp_path: Path, share: bool) -> None:
    """`close` waits for submitted writes, even if the program never looks at their futures."""
    opened = ReplicatedDict[int, int](tmp_path / "n", timeout=TIMEOUT, share=share)
    futures = [opened.submit(number, number) for number in range(2_000)]
    opened.close()
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("replidict")]
    assert {future.exception(TIMEOUT) for future in futures} == {None}
    with pytest.raises(ClosedError):
        opened.submit(1, 1)
    with ReplicatedDict[int, int](tmp_path / "n", timeout=TIMEOUT) as reopened:
        assert reopened.get(1999, linearizable=True) == 1999
        assert len(reopened) == 2_000


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
@pytest.mark.parametrize("share", [False, True])
def test_the_end_of_a_forked_process_waits_for_what_was_submitted(tmp_path: Path, share: bool) -> None:
    """A child of `multiprocessing` ends without calling `atexit` functions, but still stores what it has submitted."""

    def work() -> None:
        d = ReplicatedDict[int, int](tmp_path / "d", share=share, timeout=TIMEOUT)
        for number in range(500):
            d.submit(number, number)

    child = get_context("fork").Process(target=work)
    child.start()
    child.join()
    with ReplicatedDict[int, int](tmp_path / "d", share=share, timeout=TIMEOUT) as d:
        assert child.exitcode == 0 and len(d) == 500


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no fork")
@pytest.mark.parametrize("share", [False, True])
def test_the_end_of_a_forked_process_waits_for_its_threads(tmp_path: Path, share: bool) -> None:
    """A child of `multiprocessing` closes its dicts when its threads have ended, as any other program does. An idle
    thread of an executor does not keep it from ending."""

    def work() -> None:
        d = ReplicatedDict[str, int](tmp_path / "d", share=share, timeout=TIMEOUT)
        other = ReplicatedDict[str, int](tmp_path / "other", timeout=TIMEOUT)

        def write() -> None:
            time.sleep(0.5)
            d["a"] = 1
            other["a"] = 1
            # This thread starts yet another, which writes later still.
            threading.Timer(0.5, lambda: d.set("b", other.set("b", 2))).start()

        executor = ThreadPoolExecutor(1)
        executor.submit(int).result()
        idle.append(executor)
        threading.Thread(target=write).start()

    idle: list[ThreadPoolExecutor] = []  # keeps the executor until the child has ended
    child = get_context("fork").Process(target=work)
    child.start()
    child.join(TIMEOUT)
    assert child.exitcode == 0
    for name in ("d", "other"):
        with ReplicatedDict[str, int](tmp_path / name, share=share and name == "d", timeout=TIMEOUT) as d:
            assert [*d] == ["a", "b"]


def test_a_callback_may_write_and_wait(alone: Dict) -> None:
    """A callback may write to the dict and block. Meanwhile the node goes on, but later futures are not resolved
    yet."""
    holding = threading.Event()
    release = threading.Event()
    written: list[int] = []

    def write(future: Future[int]) -> None:
        written.append(alone.set("by a callback", future.result()))
        holding.set()
        assert release.wait(TIMEOUT)

    with standing_still(alone):
        alone.submit("a", 1).add_done_callback(write)
        later_future = alone.submit("b", 2)
    assert holding.wait(TIMEOUT)
    assert written == [3]
    assert alone.set("meanwhile", 3) == 4
    assert not later_future.done()
    release.set()
    assert later_future.result(TIMEOUT) == 2


def test_system_exit_in_a_callback_ends_nothing(alone: Dict, caplog: pytest.LogCaptureFixture) -> None:
    """`SystemExit` in a callback is logged, and later futures are still resolved."""
    with standing_still(alone):
        alone.submit("a", 1).add_done_callback(lambda _: sys.exit())
        later_future = alone.submit("b", 2)
    assert later_future.result(TIMEOUT) == 2
    wait_until(lambda: "a callback of a future failed" in caplog.text, "it is logged")


def test_a_callback_may_close_the_dict(alone: Dict) -> None:
    """A callback can close the dict: `close` does not wait for that callback."""
    alone.submit("a", 1).add_done_callback(lambda future: alone.close())
    wait_until(lambda: alone.status().role == "stopped", "it is closed")
    with pytest.raises(ClosedError):
        alone["a"]


def test_a_failure_that_nobody_asked_for_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """If a write fails and the program never asks its future for the result, the error is logged."""
    address, nobody = free_addresses(2)
    d = ReplicatedDict[Any, Any](tmp_path / "d", address=address, peers=[nobody], timeout=0.1)
    with pytest.raises(ReplidictError, match="nobody has examined"), d:
        assert d.submit("a", 1).exception() is not None
        d.submit("b", 2)
        wait_until(lambda: "nobody asked for its result" in caplog.text, "it is logged")
    assert caplog.text.count("nobody asked for its result") == 1


def submit_too_much(d: Dict, **options: Any) -> Future[int]:
    d.set_quota("rows/", "1KB")
    return d.sub("rows/", **options).submit("1", bytes(5000))


@pytest.fixture
def no_garbage_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_garbage_collection")
@pytest.mark.parametrize("options", [{}, {"type": bytes, "keep_unknown": True}], ids=["queued", "waiting"])
def test_close_reports_a_failure_whose_future_was_dropped(open_dict: Opener, options: dict[str, Any]) -> None:
    """`close` raises once, after it has closed the dict. Other writes were applied, so that is no `NotCommitted`."""
    d = open_dict()
    d.submit("paid", 10)
    submit_too_much(d, **options)
    with pytest.raises(ReplidictError, match=r"quota.*`future\.result\(\)`") as caught:
        d.close()
    assert type(caught.value) is ReplidictError and isinstance(caught.value.__cause__, DictFull)
    d.close()
    with open_dict() as d:
        assert d == {"paid": 10}


def test_close_leaves_a_failure_to_the_program_that_knows_of_it(tmp_path: Path) -> None:
    """There is no error for a future that was examined, has a callback, or may still be examined."""
    with ReplicatedDict[Any, Any](tmp_path, options=QUICK) as d:
        assert submit_too_much(d).exception()
        submit_too_much(d).add_done_callback(id)
        kept = submit_too_much(d)
    assert isinstance(kept.exception(), DictFull)


def load_too_much(d: Dict) -> None:
    """Run the manual's loop, which ends at the first of several failures, and handle that one."""
    futures = [submit_too_much(d) for _ in range(5)]
    with pytest.raises(DictFull):
        for future in futures:
            future.result()


def test_a_loop_over_results_may_end_at_the_first_failure(tmp_path: Path) -> None:
    """The program knows that its batch has failed, so `close` doesn't raise for the rest of it."""
    with ReplicatedDict[Any, Any](tmp_path, options=QUICK) as d:
        load_too_much(d)
        load_too_much(d)
        gc.collect()


def test_a_loop_over_as_completed_may_end_at_any_failure(tmp_path: Path) -> None:
    """`as_completed` yields the failures in any order. `close` doesn't raise for those that the loop leaves out."""
    with ReplicatedDict[Any, Any](tmp_path, options=QUICK) as d:
        for _ in range(5):
            futures = [submit_too_much(d) for _ in range(5)]
            wait(futures)
            assert next(as_completed(futures)).exception()
            futures.clear()


def test_a_failure_outside_a_set_covers_no_earlier_future_in_one(tmp_path: Path) -> None:
    """A program may keep its pending futures in a set, and handle the failure of an unrelated write."""
    d = ReplicatedDict[Any, Any](tmp_path, options=QUICK)
    pending = {submit_too_much(d)}
    assert submit_too_much(d).exception()
    pending.clear()
    with pytest.raises(ReplidictError, match="nobody has examined"):
        d.close()


@pytest.mark.parametrize("unheard", ["earlier", "earlier and dropped", "later", "other thread"])
def test_a_handled_failure_covers_only_the_rest_of_its_batch(tmp_path: Path, unheard: str) -> None:
    """`close` still raises for a write from before it, from after it was handled, or from another thread."""
    d = ReplicatedDict[Any, Any](tmp_path, options=QUICK)
    futures = [submit_too_much(d)] if unheard.startswith("earlier") else []
    if unheard == "earlier and dropped":
        futures.clear()
    handled = submit_too_much(d)
    wait([handled])
    if unheard == "other thread":
        with ThreadPoolExecutor(1) as thread:
            futures.append(thread.submit(submit_too_much, d).result())
    assert handled.exception()
    if unheard == "later":
        futures.append(submit_too_much(d))
        assert handled.exception()
    futures.clear()
    with pytest.raises(ReplidictError, match="nobody has examined"):
        d.close()


def fail_in_block(d: Dict, error: BaseException) -> None:
    with d:
        raise error


def fail_before_close(d: Dict, error: BaseException) -> None:
    with closing(d):
        raise error


def fail_in_coroutine(d: Dict, error: BaseException) -> None:
    async def fail() -> None:
        try:
            raise error
        finally:
            await d.aio.close()

    asyncio.run(fail())


@pytest.mark.parametrize("fail", [fail_in_block, fail_before_close, fail_in_coroutine])
def test_close_hides_no_other_error(tmp_path: Path, fail: Callable[[Dict, BaseException], None]) -> None:
    """The error that is under way is the one that is raised. But a program must not exit as if all were well."""
    for error, expected in [(KeyError(), KeyError), (SystemExit(0), ReplidictError)]:
        d = ReplicatedDict[Any, Any](tmp_path, options=QUICK)
        submit_too_much(d)
        with pytest.raises(expected):
            fail(d, error)


def test_failures_do_not_share_a_traceback(alone: Dict) -> None:
    """If several futures fail for the same reason, each has its own exception object."""
    begun = threading.Event()
    go_on = threading.Event()

    def fail() -> None:
        # Block the node's thread until the writes are queued, and then make the node fail.
        begun.set()
        go_on.wait(TIMEOUT)
        raise StorageError("the disk is gone")

    copy_of(alone).call(fail)
    assert begun.wait(TIMEOUT)
    futures = [alone.submit(number, number) for number in range(5)]
    go_on.set()
    failures = [future.exception(TIMEOUT) for future in futures]
    assert {type(failure) for failure in failures} == {StorageError}
    assert len({id(failure) for failure in failures}) == 5
