"""The package's threads have a stack size of their own, and the program keeps its choice for its threads."""

import _thread
import os
import threading
from itertools import permutations

import pytest

from replidict.runtime.stack_size import STACK_BYTES
from replidict.runtime.threads import OwnThread

PROGRAMS_SIZE = 1024 * 1024


def stack_size():
    size = threading.stack_size()  # this also resets it
    threading.stack_size(size)
    return size


@pytest.fixture(autouse=True)
def programs_size():
    before = threading.stack_size(PROGRAMS_SIZE)
    yield
    threading.stack_size(before)


class HeldStart:
    """A start of one of our threads that stands still just before it creates the thread."""

    def __init__(self):
        self._is_held = threading.Event()
        self._may_go_on = threading.Event()
        self._own = OwnThread(lambda: None, "held")
        self._create = self._own._thread.start
        self._own._thread.start = self._create_later
        self._starter = threading.Thread(target=self._own.start)
        self._starter.start()
        assert self._is_held.wait(60)

    def _create_later(self):
        self._is_held.set()
        self._may_go_on.wait()
        self.size = stack_size()
        self._create()

    def finish(self):
        self._may_go_on.set()
        self._starter.join()
        self._own.join()


@pytest.mark.parametrize("order", [*permutations(range(3))], ids=str)
def test_overlapping_starts(order):
    """In whichever order overlapping starts end, each thread gets our size, and the program gets its own back."""
    starts = [HeldStart() for _ in order]
    for number in order:
        starts[number].finish()
    assert [start.size for start in starts] == [STACK_BYTES] * 3
    assert stack_size() == PROGRAMS_SIZE


def test_a_larger_size_is_back_before_the_start_waits():
    """So a thread that the program starts meanwhile gets the stack that it needs. Our own thread still gets our size,
    because the address space may be limited."""
    sizes = []

    class Started(threading.Event):
        def is_set(self):  # `Thread.start` asks this before it creates the thread
            sizes.append(stack_size())
            return super().is_set()

        def wait(self):
            sizes.append(stack_size())
            return super().wait()

    threading.stack_size(2 * STACK_BYTES)
    own = OwnThread(lambda: None, "short")
    own._thread._started = Started()
    own.start()
    assert (sizes, stack_size()) == ([STACK_BYTES, 2 * STACK_BYTES], 2 * STACK_BYTES)
    own.join()


def test_a_start_restores_a_larger_size_only_once(monkeypatch):
    """Otherwise, its end would undo a start that has begun meanwhile, whose thread would get the program's size."""
    threading.stack_size(2 * STACK_BYTES)
    later = []
    own = OwnThread(lambda: None, "first")
    create = own._thread.start
    monkeypatch.setattr(own._thread, "start", lambda: create() or later.append(HeldStart()))
    own.start()
    later[0].finish()
    own.join()
    assert (later[0].size, stack_size()) == (STACK_BYTES, 2 * STACK_BYTES)


def test_the_size_is_left_alone_under_eventlet(monkeypatch):
    """eventlet replaces these two functions. Its `stack_size` resets the real size, which the threads of its pool may
    need."""
    real_stack_size = threading.stack_size

    def green_stack_size(size):
        real_stack_size()

    own = OwnThread(lambda: None, "green")
    with monkeypatch.context() as patch:
        patch.setattr(_thread, "get_ident", lambda: threading.get_ident())
        patch.setattr(threading, "stack_size", green_stack_size)
        own.start()
    own.join()
    assert stack_size() == PROGRAMS_SIZE


@pytest.mark.parametrize("later_starts", [0, 1])
def test_a_size_that_the_program_chooses_during_a_start_stays(later_starts):
    """A node starts threads in the background, so the program may choose a size at that very moment."""
    starts = [HeldStart()]
    threading.stack_size(8 * 1024 * 1024)
    starts += [HeldStart() for _ in range(later_starts)]
    for start in starts:
        start.finish()
    assert stack_size() == 8 * 1024 * 1024


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_child_that_is_forked_during_a_start_has_the_size_of_the_program():
    """The start never ends in the child, because its thread doesn't exist there."""
    start = HeldStart()
    child = os.fork()
    if not child:
        os._exit(stack_size() != PROGRAMS_SIZE)
    start.finish()
    assert os.waitpid(child, 0) == (child, 0)
