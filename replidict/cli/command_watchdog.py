"""The watchdog of `replidict lock`: the parent process of the command. It kills the command with all its descendants
when `replidict` dies or asks for that, or when a deadline passes. Not available on Windows.

A separate interpreter imports this module without the package, so it may import only the standard library.

Rules:

1. On Linux, the watchdog is a subreaper: it adopts the orphans among its descendants. So it can find every process of
   the command, whatever its process group or session. Elsewhere, it can only reach the command's process group.
2. `replidict` sends the command with its environment and the first deadline, and then later deadlines. The end of that
   pipe is the order to kill. The watchdog exits once everything has ended. Messages are JSON, with bytes in hex.
3. The reports are ("ready", 0), ("started", the command's id), ("failed", errno), ("late", 0) if the first deadline
   has passed before the command could start, and ("changed", a wait status).
"""

import errno
import json
import os
import selectors
import signal
import sys
import time
from collections import namedtuple
from collections.abc import Collection
from contextlib import suppress

assert sys.platform != "win32"

CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
PR_SET_CHILD_SUBREAPER = 36

Process = namedtuple("Process", ["pid", "group", "session", "is_alive"])  # importing `typing` would slow the start


def send(pipe: int, message: object) -> None:
    """Write a message to a pipe. Does nothing if the reader has died."""
    data = json.dumps(message).encode()
    data = len(data).to_bytes(4) + data
    with suppress(BrokenPipeError):
        while data:
            data = data[os.write(pipe, data) :]


def receive(pipe: int) -> object:
    """Wait for the next message of a pipe. Raises `EOFError` at its end."""

    def read(size: int) -> bytes:
        data = b""
        while len(data) < size:
            if not (more := os.read(pipe, size - len(data))):
                raise EOFError
            data += more
        return data

    length = int.from_bytes(read(4))
    return json.loads(read(length))


def adopt_orphans(enabled: bool = True) -> bool:
    """Make this process a subreaper, or end that. Returns whether `descendants` works on this system."""
    try:
        import ctypes

        if sys.platform != "linux" or os.readlink("/proc/self") != str(os.getpid()):  # /proc of another namespace
            return False
        return bool(ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (enabled, 0, 0, 0))) == 0)
    except ImportError, OSError:
        return False


def descendants(root: int, spared: Collection[int] = ()) -> list[Process]:
    """List the descendants of a process, parents first. Leaves out the `spared` processes and their descendants."""
    children: dict[int, list[Process]] = {}  # by the id of their parent
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb", buffering=0) as file:  # it may have ended
            fields = file.read().rpartition(b")")[2].split()  # those after the name, which may contain anything
            thread_count = int(fields[17])  # comes first, so that an empty file raises `IndexError`
            state, parent, group, session = fields[:4]
            is_alive = state != b"Z" or thread_count > 1  # a zombie's other threads may still be running
            if pid not in spared:
                children.setdefault(int(parent), []).append(Process(pid, int(group), int(session), is_alive))
    processes = children.pop(root, [])
    for process in processes:  # the list grows during the loop, by one generation after the other
        processes.extend(children.pop(process.pid, ()))
    return processes


def kill(pid: int, number: int) -> bool:
    """Send a signal to a process or, if `pid` is negative, to a group. Returns whether anybody got it."""
    try:
        os.kill(pid, number)
    except ProcessLookupError, PermissionError:
        return False
    return True


def kill_descendants(spared: Collection[int] = ()) -> None:
    """Kill the descendants of this subreaper, and wait until all have ended, even those that it may not kill.

    A process that forks and exits during a round can't hide its child: it stays a zombie, and causes another round."""
    pause = 0.001
    while processes := descendants(os.getpid(), spared):
        for process in processes:
            if process.group == process.pid:
                kill(-process.pid, signal.SIGKILL)  # also reaches its members that were forked after the listing
            kill(process.pid, signal.SIGKILL)
        time.sleep(pause)
        pause = min(2 * pause, 0.1)
        for process in processes:
            with suppress(ChildProcessError):
                os.waitpid(process.pid, os.WNOHANG)


def give_terminal(group: int) -> None:
    """Make a process group the foreground group of this process's terminal."""
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])  # it would stop a background process
    with suppress(OSError), open(os.open(os.ctermid(), os.O_RDWR | os.O_NONBLOCK), "rb", buffering=0) as terminal:
        os.tcsetpgrp(terminal.fileno(), group)  # fails if the terminal has hung up, or the group has ended
    signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _die_with_watchdog(pipe: tuple[int, int]) -> None:
    """Have Linux kill this process group when the watchdog, which alone keeps `pipe` open, dies. That works even if
    `replidict` is killed at the same moment: closing either end of a pipe signals the owner of the other end."""
    if sys.platform == "linux":
        import fcntl

        with suppress(OSError):  # some sandboxes don't implement this
            for end in pipe:
                fcntl.fcntl(end, fcntl.F_SETOWN, -os.getpid())
                fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
                fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)


def _execute(path: bytes, command: list[bytes], environment: dict[bytes, bytes]) -> None:
    """Replace this process with the command. As in a shell, a text file without a shebang is run by `sh`."""
    try:
        os.execvpe(path, command, environment)
    except OSError as error:
        if error.errno == errno.ENOEXEC:
            with open(path, "rb") as file:
                if b"\0" not in file.readline(256):
                    os.execve("/bin/sh", [b"sh", b"--", path, *command[1:]], environment)
        raise


def _reap_children(reports: int, command_pid: int, parent: int) -> None:
    """Collect the status of each child that has ended or stopped, and report that of the command."""
    with suppress(ChildProcessError):  # no child is left
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            if pid == 0:
                return
            if pid == command_pid:
                send(reports, ("changed", status))
                kill(parent, signal.SIGCHLD)  # wakes its loop


def _sigchld_pipe() -> int:
    """Return the read end of a pipe that gets a byte for each SIGCHLD."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)  # only a signal with a handler writes to the pipe
    return reader


def _kill_group(command_pid: int) -> None:
    """Kill the command's process group, and wait for the command."""
    with suppress(OSError):  # the command may not have made its group yet
        os.setpgid(command_pid, command_pid)
    kill(-command_pid, signal.SIGKILL)
    with suppress(ChildProcessError):
        os.waitpid(command_pid, 0)


def _watch(orders: int, reports: int, wakeup_pipe: int, command_pid: int, deadline: float, parent: int) -> None:
    """Report what becomes of the command. Returns when it is time to kill."""
    with suppress(EOFError), selectors.DefaultSelector() as selector:
        for pipe in orders, wakeup_pipe:
            selector.register(pipe, selectors.EVENT_READ)
        while True:
            _reap_children(reports, command_pid, parent)
            seconds_left = deadline - time.clock_gettime(CLOCK)
            # Wake up every second, because this timeout doesn't count the time for which the machine is suspended.
            readable = [key.fd for key, _ in selector.select(min(seconds_left, 1))]
            if wakeup_pipe in readable:
                os.read(wakeup_pipe, 4096)
            if orders in readable:
                new_deadline = receive(orders)
                assert isinstance(new_deadline, float)
                deadline = new_deadline
            elif seconds_left <= 0:
                return


def run() -> None:
    """Run the watchdog: start the command, report what becomes of it, and finally kill all its processes. Its own
    arguments are the descriptors of the pipes from and to the parent.

    This process has inherited the descriptors, the signal mask and the ignored signals that the command must get.
    """
    orders, reports = map(int, sys.argv[1:])
    # Block all signals but SIGCHLD, so that those meant for the command don't end the watchdog.
    original_mask = signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGCHLD})
    ignored = {number for number in (signal.SIGINT, signal.SIGCHLD) if signal.getsignal(number) == signal.SIG_IGN}
    parent = os.getppid()
    can_list_descendants = adopt_orphans()
    for pipe in orders, reports:
        os.set_inheritable(pipe, False)
    wakeup_pipe = _sigchld_pipe()
    lifeline = os.pipe()  # see `_die_with_watchdog`

    # Wait for the order to start the command. Its strings are in hex, because they may be any bytes.
    send(reports, ("ready", 0))
    try:
        order = receive(orders)
    except EOFError:
        return
    assert isinstance(order, list)
    words, variables, takes_terminal, deadline = order
    path, *command = map(bytes.fromhex, words)
    environment = {bytes.fromhex(name): bytes.fromhex(value) for name, value in variables.items()}
    pid = os.fork()
    if pid == 0:  # this child becomes the command
        try:
            os.setpgid(0, 0)
            _die_with_watchdog(lifeline)
            send(reports, ("started", os.getpid()))
            if takes_terminal:
                give_terminal(os.getpid())
            for number in signal.SIGINT, signal.SIGCHLD, signal.SIGPIPE, signal.SIGXFSZ:  # the ones that were changed
                signal.signal(number, signal.SIG_IGN if number in ignored else signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, original_mask)
            if time.clock_gettime(CLOCK) < deadline:
                _execute(path, command, environment)
            send(reports, ("late", 0))  # the watchdog may have a later deadline by now, so it may never kill this child
        except (OSError, ValueError) as error:  # the latter for an empty name
            send(reports, ("failed", getattr(error, "errno", errno.ENOENT)))
        finally:
            os._exit(127)  # a shell's status for a command that can't be run
    try:
        _watch(orders, reports, wakeup_pipe, pid, deadline, parent)
    finally:
        if can_list_descendants:
            kill_descendants()
        else:
            _kill_group(pid)
