"""The dict for coroutines in programs that use anyio on asyncio: anyio's scopes cancel a task repeatedly, and its task
groups end together."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import anyio
import pytest

from replidict import Held, ReplicatedDict
from replidict.aio.calls import in_thread
from tests.clusters import Dict, wait_until


@pytest.fixture
def d(tmp_path: Path) -> Iterator[Dict]:
    with ReplicatedDict[Any, Any](tmp_path / "alone", timeout=60.0) as opened:
        yield opened
        wait_until(lambda: not opened.locks() and not opened._host.node.locks._requests, "nothing is held")


def test_a_group_ends_together(d: Dict) -> None:
    """If a task of a group fails, the others are cancelled: they release their locks, stop waiting for locks, write
    nothing, and end the work that they ran as leaders."""
    begun, ended = list[str](), list[str]()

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


def test_a_cancelled_call_waits_for_its_thread_without_using_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """anyio cancels a task again and again, but the task must not wake each time while it waits for its thread."""
    wait = Mock(wraps=asyncio.wait)
    monkeypatch.setattr(asyncio, "wait", wait)

    async def main() -> None:
        with anyio.move_on_after(0.01) as scope:
            await in_thread(lambda: time.sleep(0.3))
        assert scope.cancelled_caught

    anyio.run(main)
    assert wait.call_count == 2
