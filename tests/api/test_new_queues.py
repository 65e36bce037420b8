"""Creating a queue or a stream costs nothing for the other keys of the dict, and keeps the order of calls."""

import asyncio
from unittest import mock

import pytest

from replidict import NotCommitted
from replidict.aio.waiting import Driver
from replidict.api.internals import core_of
from replidict.calls import queues
from replidict.fsm import commands as cmd
from replidict.fsm import key_runs, state_machine
from replidict.fsm.key_index import KeyIndex
from replidict.fsm.key_range import KeyRange
from replidict.fsm.queues import key_of
from replidict.local_copy.waiting import Pending
from replidict.node.serving import chunks
from tests.support.clusters import standing_still, wait_until
from tests.support.internals import copy_of


@pytest.fixture
def large_dict(any_dict, monkeypatch):
    monkeypatch.setattr(chunks, "SEARCH_AT_ONCE", 10)
    any_dict.update({f"users/{number}": 0 for number in range(100)})
    return any_dict


def test_the_first_entry_does_not_sort_the_dict(large_dict, monkeypatch):
    """The command still says when the prefix had no entries, which spares older members a search of all keys."""
    adopt = mock.Mock(wraps=state_machine._PERFORM[cmd.AdoptEntries])
    monkeypatch.setitem(state_machine._PERFORM, cmd.AdoptEntries, adopt)
    with mock.patch.object(KeyIndex, "fill", side_effect=AssertionError("the dict was sorted")):
        assert large_dict.queue("mail/urgent/").put("hello") == 1
        assert large_dict.queue("mail/").put("hello") == 2
        assert large_dict.stream("log/").append("hello") == 1
    assert {call.args[1].empty_at for call in adopt.call_args_list} == {1, 2, 3}


def test_imported_entries_are_found_in_a_dict_that_is_not_sorted(large_dict):
    """They become jobs, and the next job gets a higher number."""
    large_dict[key_of("jobs/", 7)] = "imported"
    assert large_dict.queue("jobs/").put("new") == 8


def test_the_first_put_times_out_if_the_node_is_busy(d):
    """The job is then certain not to be added."""
    d["a"] = 1
    with standing_still(d), pytest.raises(NotCommitted, match="nothing was done"):
        d.queue("jobs/").put("lost", timeout=0.01)
    assert d.queue("jobs/").put("new") == 1


def test_the_first_put_keeps_the_steps_of_a_new_copy_short(large_dict, monkeypatch):
    """Sorting or scanning many keys in one step would make this write and others time out."""
    copy = copy_of(large_dict)
    large_dict.barrier()
    monkeypatch.setattr(key_runs, "RUN", 10)
    monkeypatch.setattr(key_runs, "STEPS_MAX", 2)
    with mock.patch.object(KeyRange, "among", autospec=True, side_effect=KeyRange.among) as among:
        assert large_dict.queue("jobs/").put("hello") == 1
    assert not any(call.args[1] is copy.machine.items for call in among.call_args_list)


@pytest.mark.parametrize("is_queue", [False, True])
def test_the_first_entries_keep_the_order_of_the_calls(any_dict, is_queue, monkeypatch):
    """The first task takes longest to create the stream or queue. The last one begins when that already exists."""
    held = []
    search = queues._revision_without_keys

    def hold_first(waiter, *arguments):
        if not held:
            held.append(Pending(waiter))
            yield from held[0].wait(60)
        return (yield from search(waiter, *arguments))

    async def main():
        add = any_dict.aio.queue("new/").put if is_queue else any_dict.aio.stream("new/").append
        first = asyncio.create_task(add("first"))
        await until(lambda: held)
        cancelled, second = [asyncio.create_task(add(value)) for value in ("cancelled", "second")]
        await until(lambda: "new/" in copy_of(any_dict).known_series)
        cancelled.cancel()
        last = asyncio.create_task(add("last"))
        await any_dict.aio.stream("other/").append("is not held up")
        held[0].finish()
        return await asyncio.gather(first, second, last)

    async def until(condition):
        await asyncio.to_thread(wait_until, condition, "the tasks have got that far")

    monkeypatch.setattr(queues, "_revision_without_keys", hold_first)
    assert asyncio.run(main()) == [1, 2, 3]
    assert not copy_of(any_dict).task_lines


@pytest.mark.slow
@pytest.mark.parametrize("is_queue", [False, True])
def test_after_the_first_entry_was_awaited_no_later_write_overtakes_one(any_dict, is_queue):
    """In each iteration of a busy event loop, one task adds an entry, and the next one sets a key."""

    async def main():
        add = any_dict.aio.queue("new/").put if is_queue else any_dict.aio.stream("new/").append
        await add("first")
        tasks = []
        with any_dict.watch() as watch:
            for number in range(50):
                tasks.append(asyncio.create_task(add(number)))
                tasks.append(asyncio.create_task(any_dict.aio.set("last", number)))
                await asyncio.sleep(0)
            await asyncio.gather(*tasks)
            changes = [watch.next(60) for _ in tasks]
        return [event.key == "last" for change in changes for event in change.events]

    assert asyncio.run(main()) == [False, True] * 50


def test_tasks_in_line_go_on_together(d):
    """When the first one is cancelled, the others don't need an iteration of the event loop each. One with a short
    timeout has gone on before."""

    def in_line(waiter, is_held, seconds):
        steps = Pending(waiter).wait(60) if is_held else ()
        yield from waiter.in_order("line", steps, seconds)

    async def main():
        driver = Driver(core_of(d))
        first, *others = [asyncio.create_task(driver.run(in_line, number == 0, 60)) for number in range(20)]
        await asyncio.create_task(driver.run(in_line, False, 0.001))
        assert not any(task.done() for task in others)
        first.cancel()
        await others[0]
        assert all(task.done() for task in others)

    asyncio.run(main())
