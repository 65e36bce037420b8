"""Does some last work when SIGTERM is about to kill a process that has no handler for it.

Rules:

1. The process is still killed by the signal, and runs no `atexit` function. A second SIGTERM kills it at once.
2. A handler of the program is never replaced, nor is one that was installed from C. If the program installs one later,
   it is in charge of shutting down. If it calls the previous handler, the work is done, and the process lives on.
3. The default is restored when there is no work left, and in a forked child. Python discards the signals that reach a
   child before its fork hooks have run, so SIGTERM is blocked until then.
4. Python runs a handler only when the main thread returns from C, which may take hours. So on Linux, the kernel is told
   to restore the default when it delivers the signal. Another thread notices that, and does the work.
5. With gevent, a handler runs in whichever greenlet the signal interrupts. If that one can't wait for a node, a new one
   does the work.
"""

from __future__ import annotations

import os
import signal
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from threading import get_ident

from replidict.runtime.fork_hooks import in_forked_child
from replidict.runtime.threads import in_own_thread, start_program_thread

_SA_RESETHAND = 0x80000000
_SIGACTION = struct.Struct("P128sIP")  # handler, mask, flags and restorer
_HAS_THAT_LAYOUT = sys.platform == "linux" and os.uname().machine in ("x86_64", "aarch64")

_functions: list[Callable[[], object]] = []
_one_shot_flags: int | None = None  # the flags of the handler, until `check` has seen that the signal was delivered
_forking: set[int] = set()  # the threads that have blocked the signal for a fork


def before_kill(function: Callable[[], object]) -> None:
    """Have a function called before SIGTERM kills this process. In another thread than the main one, this has no effect
    until the main thread calls `install`."""
    _functions.append(function)
    install()


def install() -> None:
    """Install the handler, if there is work for it and this is the main thread."""
    if _functions and _has_default_action():
        with suppress(ValueError):  # not the main thread
            signal.signal(signal.SIGTERM, _handle)
            if _HAS_THAT_LAYOUT:
                _make_one_shot()


def cancel(function: Callable[[], object]) -> None:
    """Undo `before_kill`. Idempotent."""
    with suppress(ValueError):  # it is not registered, or this is not the main thread
        _functions.remove(function)
        if not _functions and _is_installed():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


def check() -> None:
    """Begin the work if the signal has arrived, and the main thread has not reacted. Call this regularly (rule 4)."""
    global _one_shot_flags
    if _one_shot_flags is not None and _is_installed():
        handler, _, flags, _ = _SIGACTION.unpack(_sigaction())
        if not handler and flags == _one_shot_flags:  # a C library that restores the default sets other flags
            _one_shot_flags = None
            start_program_thread(_work_and_die, "SIGTERM", daemon=True)


def _is_installed() -> bool:
    return signal.getsignal(signal.SIGTERM) is _handle


def _has_default_action() -> bool:
    """`signal.getsignal` doesn't know of a handler that a server such as uWSGI has installed from C (rule 2)."""
    try:
        import ctypes

        get_handler = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    except (ImportError, AttributeError):
        return False
    return get_handler(signal.SIGTERM) is None


def _sigaction(new: bytes | None = None) -> bytes:
    """Return the action for SIGTERM, and replace it if there is a new one."""
    import ctypes

    old = ctypes.create_string_buffer(_SIGACTION.size)
    ctypes.pythonapi.sigaction(signal.SIGTERM, new, old)
    return old.raw


def _make_one_shot() -> None:
    global _one_shot_flags
    handler, mask, flags, restorer = _SIGACTION.unpack(_sigaction())
    _one_shot_flags = flags | _SA_RESETHAND
    _sigaction(_SIGACTION.pack(handler, mask, _one_shot_flags, restorer))


def _handle(number: int, frame: object) -> None:
    work = _work
    if _is_installed():
        signal.signal(number, signal.SIG_DFL)
        work = _work_and_die
    hub = sys.modules.get("gevent.hub")
    if hub is not None and (in_own_thread() or isinstance(hub.getcurrent(), hub.Hub)):  # rule 5
        start_program_thread(work, "SIGTERM", daemon=True)
    else:
        work()


def _work() -> None:
    for function in _functions.copy():
        function()


def _work_and_die() -> None:
    try:
        _work()
    finally:
        os.kill(os.getpid(), signal.SIGTERM)


if sys.platform != "win32":

    def _before_fork() -> None:
        if _is_installed() and signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]):
            _forking.add(get_ident())

    def _after_fork() -> None:
        if get_ident() in _forking:
            _forking.remove(get_ident())
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    def _in_child() -> None:
        _functions.clear()
        _forking.intersection_update([get_ident()])
        if _is_installed():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        _after_fork()

    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork)
    in_forked_child(_in_child)
