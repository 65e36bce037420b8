"""A chat on three nodes, with a coroutine for each person. Everybody hears everything in the same order.

`d.aio` is the dict for coroutines. Hundreds of writes can be in flight without a thread for each, and a stream is read
with an asynchronous iterator. What only one node of the cluster should do (here, opening the door) is a task that runs
on one node at a time. If that node's machine dies, another node starts the task.
"""

import asyncio
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/chat.py`

from examples.local import three_nodes
from replidict import Held
from replidict.aio import AsyncDict

Room = AsyncDict[str, Any]
PEOPLE = 30
LINES = 10


async def talk(room: Room, name: str) -> None:
    """Say something, wait until everybody can hear it, and go on."""
    async with room.lease() as here:  # removes the person from the list, even after a crash
        await room.set(f"people/{name}", "here", lease=here)
        for line in range(LINES):
            await room.stream("said/").append(f"{name}: line {line}")


async def listen(room: Room) -> list[str]:
    """Return what is heard on one node, in order."""
    async with room.stream("said/").follow(after=0) as lines:
        return [str((await anext(lines)).value) for _ in range(PEOPLE * LINES)]


async def open_the_door(room: Room, held: Held) -> None:
    """Runs on one node of the cluster. `fence` refuses the write if that node is no longer the leader."""
    await room.set("door", "open", fence=held)
    await asyncio.Event().wait()  # until this task is cancelled; returning would make the next node the leader


async def main(rooms: list[Room]) -> None:
    for room in rooms:
        room.run_as_leader("doorkeeper", lambda held, room=room: open_the_door(room, held))  # type: ignore[misc]
    async with asyncio.TaskGroup() as group:
        listening = [group.create_task(listen(room)) for room in rooms]
        for number in range(PEOPLE):
            group.create_task(talk(rooms[number % len(rooms)], f"person {number}"))
    print("the door is", await rooms[0].get("door", linearizable=True), "and nobody is there any more:",
          await rooms[0].get("people/person 0", "gone", linearizable=True))  # fmt: skip
    one, two, three = (task.result() for task in listening)
    print(len(one), "lines, heard on three nodes in the same order:", one == two == three)


if __name__ == "__main__":
    with three_nodes() as nodes:
        asyncio.run(main([node.aio for node in nodes]))
