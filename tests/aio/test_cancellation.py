"""Coroutines can be cancelled wherever they wait, and leave nothing behind."""

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, Literal
from unittest.mock import Mock

import anyio
import pytest

from replidict import Held, Options, aio
from replidict.aio.calls import in_thread
from tests.support.aio import Async, in_a_loop, until
from tests.support.clusters import MAIN_KINDS, Dict, alone, standing_still, wait_until
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of

Scenario = Callable[[Async], Coroutine[Any, Any, None]]

How = Literal["at once", "late", "again and again"]
"""When a waiting task is cancelled: at once; late, when what it waits for has arrived but the task has not continued
yet; or again and again, each time it waits from then on, as anyio's scopes do."""


class Cancelling:
    """Awaits a coroutine, and cancels its task when it waits for the `number`-th time."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], number: int, how: How) -> None:
        self._coroutine = coroutine
        self._number = number
        self._how = how
        self.waits = 0

    def __await__(self) -> Generator[Any, Any, Any]:
        task = asyncio.current_task()
        assert task is not None
        steps = self._coroutine.__await__()
        error = None
        while True:
            try:
                waited_for = steps.send(None) if error is None else steps.throw(error)
            except StopIteration as end:
                return end.value
            self.waits += 1
            if self.waits == self._number or (self.waits > self._number and self._how == "again and again"):
                if self._how == "late" and isinstance(waited_for, asyncio.Future):
                    waited_for.add_done_callback(lambda _: task.cancel())
                else:
                    task.cancel()
            error = None
            try:
                yield waited_for
            except GeneratorExit:
                steps.close()
                raise
            except BaseException as thrown:  # noqa: BLE001 -- passed on to the coroutine
                error = thrown


@pytest.fixture(scope="module", params=MAIN_KINDS)
def d(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Dict]:
    options = Options(durability="process", scrub_bytes_per_second=0)  # scrubbing opens a file, and tests count files
    with alone(tmp_path_factory.mktemp("cancelled") / "d", request.param, timeout=60.0, options=options) as opened:
        opened["counter"] = 0
        yield opened


def nothing_is_left(d: Dict) -> bool:
    """Whether there are no locks, waiters, watches or pending reads, on this node and in the state of the cluster."""
    node = copy_of(d)
    users = [lease for lease in list(node.leases._held.values()) if lease.users]
    return not (d.locks() or node.locks._requests or users or d.status().watchers or node.reads.confirmed)


@in_a_loop
async def cancel_everywhere(
    how: How,
    scenario: Callable[[], Coroutine[Any, Any, None]],
    least: int,
    is_clean: Callable[[], bool],
    around: Callable[[], AbstractAsyncContextManager[None]] = nullcontext,
) -> None:
    """Run a scenario repeatedly. Cancel it when it waits for the first time, then for the second time, and so on, until
    it ends before that. It must wait at least `least` times, and each run must leave nothing behind."""
    async with around():
        await scenario()
    await until(is_clean, "nothing is left")
    threads = threading.active_count()
    files = len(os.listdir("/dev/fd"))
    number = 1
    runs = 0
    while True:
        runs += 1
        assert runs < 1000, f"it never waited {least} times"
        cancelling = Cancelling(scenario(), number, how)

        async def run(cancelling: Cancelling = cancelling) -> None:
            await cancelling

        async with around(), asyncio.timeout(60):
            [outcome] = await asyncio.gather(run(), return_exceptions=True)
        over = cancelling.waits < number
        assert outcome is None if over else isinstance(outcome, asyncio.CancelledError)
        assert asyncio.all_tasks() == {asyncio.current_task()}
        await until(lambda: is_clean() and threading.active_count() <= threads, "nothing is left")
        # The node opens files for a moment, for instance to read its memory use.
        await until(lambda: len(os.listdir("/dev/fd")) <= files, "no file is left open")
        if not over:
            number += 1
        elif number > least:  # otherwise some answers came before they were waited for, so run it again
            return


@asynccontextmanager
async def held_by_another(d: Dict, name: str) -> AsyncIterator[None]:
    """Hold a lock as another caller, and release it when somebody waits for it, or at the end."""
    holder = d.lock(name)
    assert holder.acquire()

    async def release() -> None:
        with suppress(asyncio.CancelledError):
            await until(lambda: any(info.waiters for info in d.locks()), "somebody waits")
        holder.release()

    releasing = asyncio.ensure_future(release())
    await asyncio.sleep(0)
    yield
    releasing.cancel()
    await releasing


async def lock_and_release(a: Async) -> None:
    lock = a.lock("x")
    assert await lock.acquire()
    await lock.release()


async def lock_in_a_block(a: Async) -> None:
    async with a.lock("x", shared=True) as held:
        await a.set("x", 1, fence=held)


async def lease(a: Async) -> None:
    async with a.lease() as lease:
        await a.set("x", 1, lease=lease)
    await (await a.lease()).revoke()


async def transact(a: Async) -> None:
    runs = 0

    async def body(t: Any) -> None:
        nonlocal runs
        runs += 1
        t["x"] = t["counter"]
        if runs == 1:
            await write_concurrently(a.increment, "counter")

    await a.transact(body)
    async with a.transaction(linearizable=True) as t:
        t["x"] = 2


async def write_and_read(a: Async) -> None:
    await a.set("x", 1)
    await a.update(a=1, b=2)
    await a.pop("x")
    await a.get("x", linearizable=True)
    await a.get("a")
    await a.snapshot()


async def follow(a: Async) -> None:
    await a.stream("s/", keep=1).append(1)
    async with a.stream("s/").follow(after=0) as entries:
        await entries.next()


async def register(a: Async) -> None:
    async with a.register("r", 1) as registration:
        await registration.update(2)


async def watch(a: Async) -> None:
    async with a.watch("y", snapshot=True, resync=True) as changes:
        await changes.next()
        asyncio.get_running_loop().call_soon(a.sync.__setitem__, "y", 1)
        async for _ in changes:
            break


async def lead(a: Async) -> None:
    begun = asyncio.Event()

    async def work(held: Held) -> None:
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.002)

    async with a.run_as_leader("x", work):
        await begun.wait()


SCENARIOS: list[tuple[Scenario, int]] = [
    (lock_and_release, 2), (lock_in_a_block, 3), (lease, 4), (transact, 4), (write_and_read, 3),
    (watch, 2), (lead, 2), (follow, 1), (register, 3),
]  # fmt: skip
"""What is cancelled wherever it waits, and how many times it waits at least."""


EACH_HOW = pytest.mark.parametrize("how", ["at once", "late", "again and again"])


@pytest.mark.further_cases_exhaustive
@EACH_HOW
@pytest.mark.parametrize(("scenario", "least"), SCENARIOS, ids=lambda value: getattr(value, "__name__", ""))
def test_cancelled_wherever_it_waits(d: Dict, how: How, scenario: Scenario, least: int) -> None:
    """A call that is cancelled raises `CancelledError`, wherever it was waiting, and leaves no lock, waiter, lease,
    watch, task, thread or file behind."""
    cancel_everywhere(how, lambda: scenario(d.aio), least, lambda: nothing_is_left(d))


@EACH_HOW
@pytest.mark.parametrize("scenario", [lock_and_release, lead], ids=["acquire", "candidate"])
def test_cancelled_while_it_stands_in_line(d: Dict, how: How, scenario: Scenario) -> None:
    """A cancelled waiter for a lock leaves the queue, or releases the lock if it was granted meanwhile."""
    cancel_everywhere(how, lambda: scenario(d.aio), 2, lambda: nothing_is_left(d), lambda: held_by_another(d, "x"))


@EACH_HOW
def test_a_candidate_is_cancelled_wherever_it_waits(d: Dict, how: How) -> None:
    """If the task of a `run_as_leader` candidate is cancelled from outside at any `await`, the candidate ends its
    coroutine and leaves no lock behind."""

    async def candidate() -> None:
        steps: list[str] = []

        async def work(held: Held) -> None:
            steps.append("begins")
            try:
                await asyncio.sleep(0)
                await asyncio.sleep(0)
            finally:
                await asyncio.sleep(0.002)
                steps.append("ends")

        leadership = d.aio.run_as_leader("x", work)
        leadership._task.cancel()  # cancelled before it starts, because the test runs `_campaign` itself
        await asyncio.wait([leadership._task])
        await leadership._campaign()
        assert steps == ["begins", "ends"]

    # Cancel the scenario at each of its awaits, of which there are at least three.
    cancel_everywhere(how, candidate, 3, lambda: nothing_is_left(d))


@pytest.mark.slow
@EACH_HOW
def test_opening_is_cancelled_wherever_it_waits(tmp_path: Path, how: How) -> None:
    """If opening or closing a dict is cancelled, the dict is closed before `CancelledError` is raised."""

    async def open_and_close() -> None:
        async with aio.open(tmp_path / "d") as a:
            assert len(a) == 0

    # Cancel the scenario at each of its awaits, of which there are at least two. A dict that stayed open would make the
    # next run fail, so no other check is needed.
    cancel_everywhere(how, open_and_close, 2, lambda: True)


@in_a_loop
async def test_members_is_cancelled_while_no_node_answers(tmp_path: Path) -> None:
    with alone(tmp_path / "d", "connected-none", timeout=60) as d, standing_still(d):
        members = asyncio.ensure_future(d.aio.members())
        await asyncio.sleep(0)
        members.cancel()
        await asyncio.wait([members], timeout=10)
        assert members.cancelled()


@in_a_loop
async def test_stopped_twice(d: Dict) -> None:
    """If two callers stop a candidate of `run_as_leader`, the second also waits until the coroutine has ended. The lock
    is held until then, and the coroutine's error is kept."""
    begun = asyncio.Event()
    held_to_the_end = False

    async def work(held: Held) -> None:
        nonlocal held_to_the_end
        begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.05)  # long enough for the lock to be released too early
            held_to_the_end = bool(d.locks())
            raise OSError("it could not end well")

    async with d.aio.run_as_leader("x", work) as candidate:
        await begun.wait()
        first_stop = asyncio.ensure_future(candidate.stop())
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        await candidate.stop()
        assert held_to_the_end and isinstance(candidate.error, OSError)
        await first_stop
    await until(lambda: nothing_is_left(d), "nothing is left")


@in_a_loop
async def test_cancelled_writes_are_forgotten_when_answered(d: Dict) -> None:
    """A node forgets a cancelled write when it is answered, and not only after its timeout."""
    with standing_still(d):  # or the node might answer them before they are counted
        writes = [asyncio.create_task(d.aio.set("left", number, timeout=3600)) for number in range(100)]
        await asyncio.sleep(0)
        for write in writes:
            write.cancel()
        await asyncio.gather(*writes, return_exceptions=True)
        # `_detached` holds the writes for which no caller waits any more.
        assert len(copy_of(d).proposals._detached) >= len(writes)
    # Once this write is answered, so are the earlier ones.
    await d.aio.set("after", 1)
    copy_of(d).call_and_wait(copy_of(d).proposals.step)
    assert not copy_of(d).proposals._detached


@in_a_loop
async def test_a_wake_up_ends_only_one_wait(d: Dict) -> None:
    """If a coroutine sees that it was woken before its event loop resumes it, that wake-up does not end its next
    wait."""
    waiter = d.aio._driver.waiter()
    # The wake-up comes before the wait, which therefore returns at once.
    waiter.wake()
    assert await waiter.wait()

    # The next wait needs a wake-up of its own, however often the event loop runs.
    waiting = asyncio.ensure_future(waiter.wait(60))
    for _ in range(5):
        await asyncio.sleep(0)
    assert not waiting.done()
    waiter.wake()
    assert await waiting
    assert not await waiter.wait(0.001)


@in_a_loop
async def test_a_watch_can_be_read_right_after_a_cancelled_read(d: Dict) -> None:
    """A watch can be read again before a cancelled read has ended, and no change is lost. A second read at the same
    time is refused, and the first one continues."""
    async with d.aio.watch("read on") as watch:
        cancelled = asyncio.create_task(watch.next())
        await asyncio.sleep(0)
        cancelled.cancel()
        write = asyncio.create_task(d.aio.set("read on", 1))
        async with asyncio.timeout(60):
            change = await watch.next()
        assert change is not None and change.events[0].value == 1
        await write

        # While one task is reading, a second read is refused.
        first = asyncio.create_task(watch.next())
        await asyncio.sleep(0)
        with pytest.raises(RuntimeError, match="another task"):
            await watch.next()
        await d.aio.set("read on", 2)
        async with asyncio.timeout(60):
            change = await first
        assert change is not None and change.events[0].value == 2


# -- anyio -------------------------------------------------------------------------------------------------------------
#
# Its scopes cancel a task repeatedly, and the tasks of its groups end together.


def test_a_group_ends_together(d: Dict) -> None:
    """If a task of a group fails, the others are cancelled: they release their locks, stop waiting for locks, write
    nothing, and end the work that they ran as leaders."""
    begun = list[str]()
    ended = list[str]()

    async def hold(number: int) -> None:
        async with d.aio.lock(f"x{number % 2}"):
            await anyio.sleep_forever()

    async def lead() -> None:
        async def work(held: Held) -> None:
            begun.append("work")
            try:
                await anyio.sleep_forever()
            finally:
                ended.append("work")

        async with d.aio.run_as_leader("job", work):
            await anyio.sleep_forever()

    async def transfer() -> None:
        async with d.aio.transaction() as t:
            t["written"] = 1
            await anyio.sleep_forever()

    async def main() -> None:
        with pytest.raises(ExceptionGroup) as error:
            async with anyio.create_task_group() as group:
                for number in range(4):
                    group.start_soon(hold, number)
                group.start_soon(lead)
                group.start_soon(transfer)
                with anyio.fail_after(30):
                    while len(d.locks()) < 3 or sum(lock.waiters for lock in d.locks()) < 2 or not begun:
                        await anyio.sleep(0.01)
                raise KeyError("enough")
        assert [type(each) for each in error.value.exceptions] == [KeyError]
        assert ended == ["work"]

    anyio.run(main)
    assert "written" not in d
    wait_until(lambda: nothing_is_left(d), "nothing is left")


def test_a_cancelled_call_waits_for_its_thread_without_using_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """anyio cancels a task again and again. A task that waits for its thread in `in_thread` must not wake up for each
    cancellation."""
    wait = Mock(wraps=asyncio.wait)
    monkeypatch.setattr(asyncio, "wait", wait)

    def work() -> None:
        wait_until(lambda: wait.call_count >= 2, "the task is cancelled, and waits again")
        time.sleep(0.25)

    async def main() -> None:
        with anyio.move_on_after(0.01) as scope:
            await in_thread(work)
        assert scope.cancelled_caught

    anyio.run(main)
    # The task waits once before it is cancelled, and only once more afterwards.
    assert wait.call_count == 2


@pytest.mark.parametrize("how", ["watch", "on_change"])
@in_a_loop
async def test_a_watch_that_is_cancelled_before_it_has_begun_is_closed(tmp_path: Path, how: str) -> None:
    """If a task is cancelled while it waits for the node to begin its watch, the watch doesn't stay open."""
    opened = []
    with alone(tmp_path / "d", "connected-none", timeout=60) as d, pytest.MonkeyPatch.context() as patch:

        async def hang(watch: Any, *arguments: Any) -> None:
            opened.append(watch)
            await asyncio.Future()

        async def begin() -> None:
            if how == "watch":
                async with d.aio.watch("k"):
                    pytest.fail("the block has run")
            else:
                await d.aio.on_change(print, "k", snapshot=True)

        patch.setattr(aio.Watch, "_start" if how == "watch" else "next", hang)
        task = asyncio.create_task(begin())
        await until(lambda: bool(opened), "the task waits")
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() and opened[0]._reader.cursor.closed
