"""Gives this package's threads a stack size of their own, while the program keeps its choice for its threads.

Assumptions:

1. `threading.stack_size` applies to the whole process. It can't be read without being set, and returns the old size.
2. Starts of threads may overlap, and may end in any order. The program may choose a size during one of them.
3. Another thread or a signal handler can run between any two bytecodes, but not during a call into C. Taking an item
   from a `map` over built-in functions is one such call.
4. `Thread.start` creates the thread, and then waits for it on the private event `_started`.
5. Under gevent and eventlet, threads are greenlets, which ignore the size. eventlet's `stack_size` would reset the
   program's size, without returning it. Both libraries replace `_thread.get_ident`, which debuggers don't.
"""

import _thread
import threading
from operator import call
from types import BuiltinFunctionType
from typing import Any

from replidict.runtime.fork_hooks import in_forked_child
from replidict.signals import ignoring, reraise_if_from_signal

STACK_BYTES = (8 * 1024 + 64) * 1024
"""The stack size of this package's threads, in bytes. It overrides the program's `threading.stack_size`, because
SQLite, OpenSSL and tracebacks need more than the minimum. Unused parts of a stack take no memory. No program is likely
to choose this very size, so it can be told from the program's own."""

_replaced_sizes: list[int] = []
"""One size for each start that is under way. The program's size is the first, and the start that ends last restores
it."""


class StackSize:
    """Changes the stack size for the start of one thread."""

    def __init__(self) -> None:
        # This pops only once, so a second call of `restore` can't undo another start.
        self._saved = map(call, [_replaced_sizes.pop])

    def override(self) -> None:
        """Give new threads `STACK_BYTES`, until `restore` is called."""
        if not isinstance(_thread.get_ident, BuiltinFunctionType):  # threads are greenlets
            return
        # This is `_replaced_sizes.append(threading.stack_size(STACK_BYTES))` as one call into C.
        _replaced_sizes.extend(map(threading.stack_size, [STACK_BYTES]))

    def restore(self) -> None:
        """Undo `override`, unless the program has chosen another size meanwhile."""
        try:
            # This takes the saved size and sets it in one call into C. The loop runs at most once.
            for size in map(threading.stack_size, self._saved):
                if size != STACK_BYTES:  # the program has chosen it
                    threading.stack_size(size)
        except IndexError:  # the size was never changed, or a fork has restored it
            reraise_if_from_signal()

    def restore_early_if_larger(self, thread: threading.Thread) -> None:
        """If the program needs a larger stack than ours, make `thread.start` restore its size before it waits.

        The program is likely to run just then. A thread that it started would get our size, and might overflow its
        stack.
        """
        if max(_replaced_sizes, default=0) <= STACK_BYTES:
            return
        started: Any = getattr(thread, "_started", None)

        def restore_and_wait() -> object:
            self.restore()
            del started.wait
            return started.wait()

        with ignoring(AttributeError):  # another version of Python may lack the event
            started.wait = restore_and_wait


def _restore_in_child() -> None:
    """Undo the starts that other threads were making during a fork."""
    while _replaced_sizes:
        StackSize().restore()


in_forked_child(_restore_in_child)
