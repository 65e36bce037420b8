"""Runs the command of `replidict lock` so that its processes can't outlive its lock. Not available on Windows.

A script without a shebang is run by `sh`. Signals that the caller has blocked or ignored stay that way, except SIGPIPE
and SIGXFSZ. A process of another user can't be killed, so the lock is kept until it has ended, for as long as it can be
renewed. If this process and the watchdog are killed at the same moment, Linux kills only the command's process group,
and other systems kill nothing.

Rules:

1. The command leads a new process group, so that one signal reaches most of its processes, as from a terminal.
2. Its parent is a watchdog (`command_watchdog`), which kills all its descendants when this process dies, or when a
   deadline passes. If the watchdog dies instead, this process adopts them and kills them.
3. Only the foreground group may read from a terminal. The command becomes that group at once if both standard input and
   standard output are the terminal. Otherwise it has to try to use the terminal first, because another program of a
   pipeline, such as a pager, may need it.
4. If Ctrl-Z or the terminal stops the command, this process stops too, so that the shell notices.
"""

import os
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import click

from replidict.cli import command_watchdog

assert sys.platform != "win32"

FOR_TERMINAL = (signal.SIGTTIN, signal.SIGTTOU)
"""These signals stop a process that uses the terminal from the background."""

NOTICE_AFTER = 3.0
"""How long killed processes may take to end before the user is told what `replidict` is waiting for."""


class WatchdogEnded(Exception):
    """The watchdog has ended before the command did, or would not start it. The message says what became of the
    command, and why."""


class ProcessGroup:
    """A command with all processes that it starts. Creating this object starts only the watchdog. Use it in the main
    thread, and call `close` at the end."""

    def __init__(self) -> None:
        self._command_pid = 0  # also the id of its process group; 0 until it has started
        self._status: int | None = None  # the command's exit status
        self._deadline = 0.0  # when the watchdog kills everything
        self._stopped_by: int | None = None  # the signal that has stopped the command, until `follow_stop` handles it
        self._is_group_gone = False
        self._spares_daemons = False
        self._has_sent_sigint = False
        self._ended_with_terminal = False
        self._terminated_pids: set[int] = set()
        with ExitStack() as cleanup:  # runs at once if a step fails, and otherwise in `close`
            self._terminal = _open_terminal(cleanup)
            self._adopt_orphans(cleanup)
            self._set_up_watchdog(cleanup)
            self._cleanup = cleanup.pop_all()

    def _adopt_orphans(self, cleanup: ExitStack) -> None:
        """Have this process inherit the command's processes if the watchdog dies, so that it can kill them."""
        self._can_list_descendants = command_watchdog.adopt_orphans()
        cleanup.callback(command_watchdog.adopt_orphans, enabled=False)
        # After `exec replidict`, this process may have children of the shell, such as a `tee` for its output.
        self._other_children: set[int] = set()
        if self._can_list_descendants:
            self._other_children = {each.pid for each in command_watchdog.descendants(os.getpid())}

    def _set_up_watchdog(self, cleanup: ExitStack) -> None:
        """Start the watchdog with a pipe in each direction, and wait until it is ready."""
        orders_reader, orders_writer = os.pipe()
        self._reports, reports_writer = os.pipe()
        cleanup.callback(os.close, self._reports)
        self._orders = cleanup.enter_context(os.fdopen(orders_writer, "wb", buffering=0))
        self._watchdog = _start_watchdog(orders_reader, reports_writer)
        # If SIGCHLD is ignored, exit statuses are discarded. The watchdog has inherited that for the command.
        previous_handler = signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        cleanup.callback(signal.signal, signal.SIGCHLD, previous_handler)
        cleanup.callback(self._end)
        try:
            command_watchdog.receive(self._reports)
        except EOFError:
            raise ChildProcessError(0, "the watchdog of the command did not start", sys.executable) from None

    def start(self, command: Sequence[str], variables: Mapping[str, str], deadline: float) -> None:
        """Start the command as the caller of `replidict` would have, with additional environment variables. `deadline`
        is for `kill_at`. Raises the same errors as `poll`."""
        takes_terminal = os.isatty(0) and os.isatty(1) and self._is_foreground(os.getpgrp())
        path = shutil.which(command[0]) or command[0]
        hex_words = [os.fsencode(word).hex() for word in (path, *command)]
        environment = _given_environment() | {name.encode(): value.encode() for name, value in variables.items()}
        hex_environment = {name.hex(): value.hex() for name, value in environment.items()}
        self._order((hex_words, hex_environment, takes_terminal, deadline))
        while not self._command_pid:
            self._read_report()

    def kill_at(self, deadline: float) -> None:
        """Have the watchdog kill everything at this time of `clock`, instead of at the previous deadline."""
        if deadline != self._deadline:
            self._deadline = deadline
            self._order(deadline)

    def send(self, number: int) -> bool:
        """Send a signal to the command's process group. Returns False if it is empty."""
        self._has_sent_sigint |= number == signal.SIGINT
        if self._command_pid and not self._is_group_gone:
            if command_watchdog.kill(-self._command_pid, number):
                return True
            self._is_group_gone = self._status is not None  # from now on, the id may be reused
        return False

    def send_to_all(self, number: int, *, daemons: bool = True) -> bool:
        """Send a signal to the command's descendants, in any process group. Without `daemons`, those in other sessions
        are left out. Returns False if nobody got it."""
        if not self._can_list_descendants:
            return self.send(number)
        processes = [each for each in self._living() if daemons or each.session == os.getsid(0)]
        # A group with only zombies accepts the signal, too, so also look for a living member.
        group_reached = self.send(number) and any(each.group == self._command_pid for each in processes)
        others_reached = [
            command_watchdog.kill(each.pid, number) for each in processes if each.group != self._command_pid
        ]
        return group_reached or any(others_reached)

    def terminate(self) -> bool:
        """Send SIGTERM to the command and its descendants. Returns False if nobody got it."""
        if self._can_list_descendants:
            self._terminated_pids = {each.pid for each in self._living()}
        else:
            self._terminated_pids = {self._command_pid}
        return self.send_to_all(signal.SIGTERM)

    def is_terminating(self) -> bool:
        """Whether any process that `terminate` has signalled is still running."""
        if not self._terminated_pids:
            return False
        if not self._can_list_descendants:
            return self.send(0)
        return any(each.pid in self._terminated_pids for each in self._living())

    def _living(self) -> list[command_watchdog.Process]:
        root = self._watchdog.pid if self._watchdog.poll() is None else os.getpid()
        return [each for each in command_watchdog.descendants(root, self._other_children) if each.is_alive]

    @property
    def was_interrupted(self) -> bool:
        """Whether the command was killed by a SIGINT that was passed on, or that may have come from the terminal. This
        is known only after `close`."""
        return self._status == -signal.SIGINT and (self._has_sent_sigint or self._ended_with_terminal)

    @property
    def was_interrupted_by_terminal(self) -> bool:
        """Whether that signal seems to have come from the terminal."""
        return self.was_interrupted and not self._has_sent_sigint

    def poll(self) -> int | None:
        """Return the command's exit status, or None if it has not ended. As in `subprocess`, a negative status is a
        signal. Raises `OSError` if the command can't be executed, and `WatchdogEnded`."""
        self._watchdog.send_signal(signal.SIGCONT)  # somebody may have stopped it
        reports = select.poll()
        reports.register(self._reports, select.POLLIN)
        while self._status is None and reports.poll(0):
            self._read_report()
        return self._status

    def follow_stop(self, may_continue: Callable[[], bool]) -> None:
        """Do the shell's job control for the command, if `poll` has found it stopped by Ctrl-Z, or for using the
        terminal from the background. Afterwards, let it continue, provided that `may_continue` returns True."""
        stop_signal = self._stopped_by
        self._stopped_by = None
        if stop_signal is None or stop_signal not in (signal.SIGTSTP, *FOR_TERMINAL):
            return
        had_terminal = self._take_terminal_back()
        uses_terminal = had_terminal or stop_signal in FOR_TERMINAL
        # After Ctrl-Z, or if the whole job is in the background, stop this process too, so that the shell notices.
        if stop_signal == signal.SIGTSTP or not self._is_foreground(os.getpgrp()):
            self.send(signal.SIGSTOP)  # some processes of the group may ignore the first signal
            _stop_until_continued(stop_signal, with_job=uses_terminal)  # the terminal's signals are for the whole job
        if uses_terminal and self._is_foreground(os.getpgrp()):
            command_watchdog.give_terminal(self._command_pid)
        if may_continue():
            self.send(signal.SIGCONT)

    def spare_daemons(self) -> None:
        """Let the processes in other sessions survive `close`."""
        self._spares_daemons = True

    def close(self) -> None:
        """Kill whatever is left of the command, wait until it has ended, and end the watchdog. Idempotent."""
        self._cleanup.close()

    def _end(self) -> None:
        """Have the watchdog kill what is left of the command. If the watchdog has died, do that here."""
        if self._spares_daemons:
            # Daemons must survive, but the watchdog would kill them. So kill the other processes here, and then it.
            self.send_to_all(signal.SIGKILL, daemons=False)
            self._watchdog.kill()
        self._orders.close()  # the end of this pipe tells the watchdog to kill the command
        self._watchdog.send_signal(signal.SIGCONT)  # in case it was stopped
        try:
            self._watchdog.wait(NOTICE_AFTER)
        except subprocess.TimeoutExpired:
            click.echo("Waiting for processes of the command that can't be killed, such as another user's", err=True)
        has_finished_killing = self._watchdog.wait() == 0
        if not has_finished_killing and not self._spares_daemons:
            self.send(signal.SIGKILL)
            if self._can_list_descendants:
                command_watchdog.kill_descendants(self._other_children)
        self._ended_with_terminal = self._take_terminal_back()

    def _order(self, message: object) -> None:
        self._watchdog.send_signal(signal.SIGCONT)
        command_watchdog.send(self._orders.fileno(), message)

    def _read_report(self) -> None:
        """Wait for the watchdog's next report, and note what it says about the command."""
        try:
            report = command_watchdog.receive(self._reports)
        except EOFError:
            status = self._watchdog.wait()
            why = f"its watchdog process died with status {status}" if status else "the lock was not renewed in time"
            raise WatchdogEnded(f"{'was killed' if self._command_pid else 'was not run'}, because {why}") from None
        match report:
            case "started", int(pid):
                self._command_pid = pid
            case "failed", int(number):
                raise OSError(number, os.strerror(number))
            case "late", _:
                raise WatchdogEnded("was not run, because it could not be started in time: use a longer --ttl")
            case "changed", int(status) if os.WIFSTOPPED(status):
                self._stopped_by = os.WSTOPSIG(status)
            case "changed", int(status):
                self._status = os.waitstatus_to_exitcode(status)

    def _is_foreground(self, group: int) -> bool:
        try:
            return self._terminal is not None and os.tcgetpgrp(self._terminal) == group
        except OSError:  # the terminal has hung up
            return False

    def _take_terminal_back(self) -> bool:
        """If the command has the terminal, take it back and return True."""
        had_terminal = self._command_pid != 0 and self._is_foreground(self._command_pid)
        if had_terminal:
            command_watchdog.give_terminal(os.getpgrp())
        return had_terminal


def _open_terminal(cleanup: ExitStack) -> int | None:
    try:
        terminal = os.open(os.ctermid(), os.O_RDWR | os.O_NONBLOCK)
    except OSError:  # this process has no terminal
        return None
    cleanup.callback(os.close, terminal)
    return terminal


def _stop_until_continued(stop_signal: int, *, with_job: bool) -> None:
    """Stop this process or, `with_job`, its whole process group. Returns once the shell has continued it."""
    handler = signal.signal(stop_signal, signal.SIG_DFL)
    os.kill(0 if with_job else os.getpid(), stop_signal)
    signal.signal(stop_signal, handler)


def _start_watchdog(*pipes: int) -> subprocess.Popen[bytes]:
    """Start the watchdog with all inheritable descriptors, and hand its ends of the pipes over to it.

    Its command line names neither the package nor a virtual environment, so that `pkill -f replidict` misses it."""
    program = "import os, sys; sys.path.append(os.environ['FOLDER']); import command_watchdog; command_watchdog.run()"
    try:
        for pipe in pipes:
            os.set_inheritable(pipe, True)
        return subprocess.Popen(
            [os.path.realpath(sys.executable), "-IBS", "-c", program, *map(str, pipes)],
            env=os.environ | {"FOLDER": os.path.dirname(os.path.abspath(command_watchdog.__file__))},
            close_fds=False,
            process_group=0,
        )
    finally:
        for pipe in pipes:
            os.close(pipe)


def _given_environment() -> dict[bytes, bytes]:
    """Return the environment without the `LC_CTYPE` that Python sets when it starts in the C locale (PEP 538)."""
    environment = {name: value for name, value in os.environb.items() if name}
    with suppress(OSError):  # only Linux keeps the original
        original = Path("/proc/self/environ").read_bytes().split(b"\0")
        environment.pop(b"LC_CTYPE", None)
        if locale := next((each for each in original if each.startswith(b"LC_CTYPE=")), None):
            environment[b"LC_CTYPE"] = locale.partition(b"=")[2]
    return environment
