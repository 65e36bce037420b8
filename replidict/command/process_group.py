"""Runs the command of `replidict lock` in a process group that can't outlive its lock. Not available on Windows.

Rules:

1. The command leads a new process group, so that one signal reaches all of its processes. Being the leader also keeps
   programs such as `timeout`, which make a group for themselves, from leaving it.
2. A guard process kills the group when this process dies, or when a deadline passes. The command reports its id to the
   guard before it executes anything, so it is never unguarded.
3. Only the foreground group may read from a terminal. The command becomes that group at once if both standard input and
   standard output are the terminal. Otherwise it has to try to use the terminal first, because another program of a
   pipeline, such as a pager, may need it.
4. If Ctrl-Z or the terminal stops the command, this process stops too, so that the shell notices.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress

assert sys.platform != "win32"

GUARD = """
import os, select, signal, time
for number in signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM:
    signal.signal(number, signal.SIG_IGN)
clock = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
os.write(1, b"ready")
lines = open(0, "rb", buffering=0)
if group := lines.readline():
    deadline = float("inf")
    while True:
        left = deadline - time.clock_gettime(clock)
        if select.select([lines], [], [], min(max(left, 0), 1))[0]:
            if not (line := lines.readline()):
                break
            deadline = float(line)
        elif left <= 0:
            break
    os.killpg(int(group), signal.SIGKILL)
"""
"""The program of the guard. It reads the id of the group and then deadlines, one on each line. It wakes up every
second, because the timeout of `select` doesn't count the time for which the machine is suspended."""

FOR_TERMINAL = (signal.SIGTTIN, signal.SIGTTOU)
"""These signals stop a process that uses the terminal from the background."""


class ProcessGroup:
    """A command with all processes that it starts. Creating this object starts only the guard. Use it in the main
    thread, and call `close` at the end."""

    def __init__(self) -> None:
        self._command: subprocess.Popen[bytes] | None = None
        self._deadline = 0.0
        self._stopped_by: int | None = None
        self._is_gone = False
        with ExitStack() as stack:
            self._terminal: int | None = None
            with suppress(OSError):  # there is no terminal
                self._terminal = os.open(os.ctermid(), os.O_RDWR | os.O_NONBLOCK)
                stack.callback(os.close, self._terminal)
            guard = subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", GUARD],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            stack.enter_context(guard)
            stack.callback(guard.kill)
            assert guard.stdin is not None and guard.stdout is not None
            if not guard.stdout.read(1):
                raise ChildProcessError(0, "the process that guards the command did not start", sys.executable)
            self._to_guard = guard.stdin.fileno()
            os.set_blocking(self._to_guard, False)
            self._opened = stack.pop_all()

    def start(self, command: Sequence[str], environment: Mapping[str, str], deadline: float) -> None:
        """Start the command with this process's descriptors. `deadline` is for `kill_at`. Raises `OSError` if the
        command can't be executed."""
        takes_terminal = os.isatty(0) and os.isatty(1) and self._is_foreground(os.getpgrp())

        def before_exec() -> None:
            os.write(self._to_guard, f"{os.getpid()}\n{deadline}\n".encode())
            if takes_terminal:
                self._give_terminal(os.getpid())

        try:
            self._command = subprocess.Popen(
                command, env=environment, close_fds=False, process_group=0, preexec_fn=before_exec
            )
        except OSError:
            if takes_terminal:
                self._give_terminal(os.getpgrp())
            raise

    def kill_at(self, deadline: float) -> None:
        """Have the guard kill the group at this time of `clock`, instead of at the previous deadline."""
        if deadline != self._deadline:
            self._deadline = deadline
            with suppress(OSError):  # somebody has killed or stopped the guard
                os.write(self._to_guard, f"{deadline}\n".encode())

    def send(self, number: int) -> bool:
        """Send a signal to all processes of the group. Returns False if there are none."""
        if self._command is not None and not self._is_gone:
            try:
                os.killpg(self._command.pid, number)
                return True
            except (ProcessLookupError, PermissionError):  # macOS raises the latter if only zombies are left
                self._is_gone = self._command.returncode is not None  # from now on, the id may be reused
        return False

    def poll(self) -> int | None:
        """Return the command's exit status as a shell reports it, or None if the command has not ended."""
        command = self._command
        assert command is not None
        if command.returncode is None:
            changed, status = os.waitpid(command.pid, os.WNOHANG | os.WUNTRACED)
            if not changed:
                return None
            if os.WIFSTOPPED(status):
                self._stopped_by = os.WSTOPSIG(status)
                return None
            command.returncode = os.waitstatus_to_exitcode(status)
        return command.returncode if command.returncode >= 0 else 128 - command.returncode

    def follow_stop(self, may_continue: Callable[[], bool]) -> None:
        """If `poll` has found the command stopped, give it the terminal or stop this process too (rules 3 and 4). Then
        let the command continue, provided that `may_continue` returns True."""
        assert self._command is not None
        number, self._stopped_by = self._stopped_by, None
        if number is None or number not in (signal.SIGTSTP, *FOR_TERMINAL):
            return
        had_terminal = self._take_terminal_back()
        if number == signal.SIGTSTP or not self._is_foreground(os.getpgrp()):
            self.send(signal.SIGSTOP)  # some processes of the group may ignore the first signal
            handler = signal.signal(number, signal.SIG_DFL)
            # If the terminal sent the signal, it was meant for the shell's whole job.
            os.kill(0 if had_terminal or number in FOR_TERMINAL else os.getpid(), number)
            signal.signal(number, handler)
        if (had_terminal or number in FOR_TERMINAL) and self._is_foreground(os.getpgrp()):
            self._give_terminal(self._command.pid)
        if may_continue():
            self.send(signal.SIGCONT)

    def close(self) -> None:
        """Kill whatever is left of the group, and end the guard. Idempotent."""
        with self._opened:
            if self._command is not None:
                self.send(signal.SIGKILL)
                self._command.wait()
                self._take_terminal_back()
                self._command = None

    def _is_foreground(self, group: int) -> bool:
        try:
            return self._terminal is not None and os.tcgetpgrp(self._terminal) == group
        except OSError:  # the terminal has hung up
            return False

    def _take_terminal_back(self) -> bool:
        """If the command has the terminal, take it back and return True."""
        assert self._command is not None
        if had_terminal := self._is_foreground(self._command.pid):
            self._give_terminal(os.getpgrp())
        return had_terminal

    def _give_terminal(self, group: int) -> None:
        assert self._terminal is not None
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])  # it would stop a background process
        with suppress(OSError):  # the terminal has hung up, or the group has ended
            os.tcsetpgrp(self._terminal, group)
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
