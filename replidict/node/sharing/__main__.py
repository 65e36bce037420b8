"""The first code that a node process runs: `python -PS .../replidict/node/sharing DIRECTORY`.

Python runs this file as a script, also from a zip file. It can import only the standard library until the program has
sent its `sys.path`. The standard streams are a socket to the program (see `node.sharing.launcher`).

A running program starts this path even after its package was upgraded. So if this file moves, the wheel must keep one
here that runs it.
"""

import os
import socket
import sys
import time
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from threading import Thread

WORK = 0.05
"""How much CPU time counts as progress in opening the node, in seconds."""


def _daemonize() -> None:
    """Leave the program's session, close its file descriptors, and continue in a process that is not its child."""
    if sys.platform == "win32":
        raise NotImplementedError
    os.setsid()
    for number in map(int, os.listdir("/dev/fd")):
        if number > 2:  # keep the standard streams, which are the socket to the program
            os.closerange(number, number + 1)
    if os.fork():
        os._exit(0)


def _show_progress(channel: socket.socket, lock_file: int) -> None:
    """Touch the lock file for as long as this process works on opening the node (see `directory_lock.LoadWatch`)."""
    began = time.time()
    cpu_time_shown = -WORK
    with suppress(OSError):
        while channel.fileno() >= 0:  # it is detached once the node is open
            cpu_time = time.process_time() - time.thread_time()
            if cpu_time >= cpu_time_shown + WORK:
                cpu_time_shown = cpu_time
                os.utime(lock_file, (began, time.time()))  # after each `WORK` seconds of the other threads' CPU time
            time.sleep(WORK)


def _receive() -> tuple[socket.socket, list[int], list[str]]:
    """Return the socket to the program, the descriptors of the directory's lock, and the folders to import from. The
    first folder is the package itself. From now on, this process shows its progress."""
    if sys.platform == "win32":
        raise NotImplementedError
    channel = socket.socket(fileno=0)
    channel.setblocking(True)  # it is non-blocking if the program has a default timeout for sockets, or uses gevent
    size, lock, *_ = socket.recv_fds(channel, bufsize=4, maxfds=2)
    with suppress(RuntimeError):  # no thread can be started, which opening the node will report
        Thread(target=_show_progress, args=(channel, lock[-1]), daemon=True).start()
    return channel, lock, os.fsdecode(channel.recv(int.from_bytes(size, "big"), socket.MSG_WAITALL)).split("\0")


def _import_package(folder: str) -> None:
    """Import `replidict` from the folder that the program has it from, which `sys.path` alone may not find."""
    spec = PathFinder.find_spec("replidict", [os.path.dirname(folder)])
    if spec is None or spec.loader is None:
        raise ImportError(f"replidict is no longer installed in {folder}")
    package = module_from_spec(spec)
    sys.modules["replidict"] = package
    spec.loader.exec_module(package)


def _main() -> None:
    """Become a daemon, import the package from where the program has it, and run the node."""
    del sys.path[0]  # this file's folder
    _daemonize()
    channel, lock, folders = _receive()
    sys.path += folders[1:]
    _import_package(folders[0])
    from replidict.node.sharing.node_process import run

    run(channel, lock)


def main_in_bundle() -> None:
    """Run the node in an executable that PyInstaller has built. Never returns.

    A one-file executable deletes its unpacked files when the program exits, and the node may outlive the program. So
    the daemon starts the executable once more, as an independent instance with its own files.
    """
    if sys.argv[2] == "start":  # the arguments are the hook's option, "start" or "run", and the directory
        _daemonize()
        environment = os.environ | {"PYINSTALLER_RESET_ENVIRONMENT": "1"}
        os.execve(sys.executable, [sys.executable, sys.argv[1], "run", sys.argv[3]], environment)
    channel, lock, _ = _receive()
    from replidict.node.sharing.node_process import run

    run(channel, lock)


if __name__ == "__main__":
    _main()
