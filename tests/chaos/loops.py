"""Threads that run in the chaos test's own process until they are stopped."""

import os
import threading
import time
from collections.abc import Callable, Iterator
from itertools import count
from typing import Self

from tests.chaos.account import distribution


class Loops:
    """Threads that loop over `rounds`. `stop`, or the end of a `with` block, ends them."""

    def __init__(self) -> None:
        self.stopping = threading.Event()
        self._threads: list[threading.Thread] = []

    def start(self, loop: Callable[..., None], *arguments: object) -> None:
        self._threads.append(threading.Thread(target=loop, args=arguments, daemon=True))
        self._threads[-1].start()

    def rounds(self, pause: float = 0.0) -> Iterator[int]:
        """Yield 1, 2, 3 and so on, each after a pause, until `stop` is called."""
        numbers = count(1)
        while not self.stopping.wait(pause):
            yield next(numbers)

    def stop(self) -> None:
        """Stop the loops, and wait until each has finished its round."""
        self.stopping.set()
        for thread in self._threads:
            thread.join(120)
            assert not thread.is_alive(), "every call ends"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()


class Busyness(Loops):
    """Measures how busy the machine is, by how late a thread wakes from a short sleep. If the machine was slow, slow
    answers say nothing about replidict."""

    def __init__(self) -> None:
        super().__init__()
        self._late: list[float] = []
        self.start(self._sleep)

    def _sleep(self) -> None:
        for _ in self.rounds():
            before = time.monotonic()
            time.sleep(0.01)
            self._late.append(time.monotonic() - before - 0.01)

    def summary(self) -> dict[str, object]:
        """Return the system's load average and how late the thread woke."""
        return {"load": round(os.getloadavg()[0], 1), "late by": distribution(self._late)}
