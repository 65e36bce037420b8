"""Processes that share one dict. Each makes the calls that the test sends it."""

import multiprocessing
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import closing, contextmanager, suppress
from operator import methodcaller
from pathlib import Path
from typing import Any

import psutil

from replidict import ReplicatedDict
from replidict.api.internals import let_attach
from replidict.errors import InUseError
from replidict.storage.directory import Directory
from replidict.transport import unix
from tests.support.clusters import QUICK, Dict, wait_until
from tests.support.processes import command_lines, state_of

WITHIN = 30.0
"""How long to wait for something that takes a moment on an idle machine, in seconds."""


def open_shared(path: Path, **how: Any) -> Dict:
    """Open a dict that this process shares with others."""
    return ReplicatedDict[Any, Any](path, **{"share": True, "options": QUICK, **how})


class Worker:
    """A process that has opened a shared dict. `method` is how `multiprocessing` starts it."""

    def __init__(self, method: str, path: Path, how: dict[str, Any]) -> None:
        self._pool = ProcessPoolExecutor(1, multiprocessing.get_context(method), _open, (path, how))
        self.pid = self._pool.submit(os.getpid).result(WITHIN)

    def begin(self, work: Callable[..., object], *arguments: object) -> Future[Any]:
        """Start `work(d, *arguments)` in the process."""
        return self._pool.submit(_call, work, *arguments)

    def do(self, work: Callable[..., object], *arguments: object) -> Any:
        """Run `work(d, *arguments)` in the process, and return the result."""
        return self.begin(work, *arguments).result(WITHIN)

    def kill(self) -> None:
        """Kill the process with SIGKILL, unless it has ended."""
        if is_alive(self.pid):
            psutil.Process(self.pid).kill()
        self._pool.shutdown()

    def close(self) -> None:
        """Have the process close its dict and exit, unless it has ended."""
        try:
            if is_alive(self.pid):
                self.do(methodcaller("close"))
            self._pool.shutdown(wait=False)
            wait_until(lambda: not is_alive(self.pid), "the worker exits", WITHIN)
        finally:
            self.kill()


_dicts: list[Dict] = []  # in a worker: its dict


def _open(path: Path, how: dict[str, Any]) -> None:
    _dicts.append(open_shared(path, **how))


def _call(work: Callable[..., object], *arguments: object) -> object:
    return work(_dicts[0], *arguments)


def worker(path: Path, method: str = "spawn", **how: Any) -> closing[Worker]:
    """Start a process that shares the dict at `path` until the `with` block ends."""
    return closing(Worker(method, path, how))


kept: list[Any] = []
"""In a worker: the leases, locks and watches that it keeps between calls."""


def increment_and_check(d: Dict, key: str, times: int) -> list[int]:
    """Increment a key `times` times. After each, check that this process already reads the new value, or a higher
    one."""
    sums = []
    for _ in range(times):
        sums.append(int(d.increment(key, timeout=20.0)))
        seen = d[key]
        assert seen >= sums[-1], f"{key} is {seen} here after it was {sums[-1]}"
    return sums


def node_pid(path: Path) -> int:
    """Return the id of the process that runs the node of a directory, or 0 if there is none."""
    try:
        with unix.call(path) as sock:
            return unix.peer_of(sock)[1] or 0
    except OSError:
        return 0


def kill_node(path: Path) -> int:
    """Kill the process of the node with SIGKILL. Returns its id."""
    killed: list[int] = []

    def kill() -> bool:
        pid = node_pid(path)
        assert pid != os.getpid()
        if pid:
            with suppress(ProcessLookupError):  # it was killed before, but still answered
                os.kill(pid, signal.SIGKILL)
                killed.append(pid)
        return bool(killed)

    wait_until(kill, "the node runs")
    return killed[0]


def node_processes(path: Path) -> list[int]:
    """Return all node processes of a directory, including those that don't listen."""
    return [pid for pid, words in command_lines().items() if str(path) in words and "-PS" in words]


def left_nothing_behind(path: Path) -> bool:
    """Whether a shared dict has left no process, lock or socket behind."""
    try:
        Directory(path).close()
    except InUseError:
        return False
    return not node_processes(path) and not (path / unix.NAME).exists()


def is_alive(pid: int) -> bool:
    """Whether this process exists and has not ended."""
    return state_of(pid) != "zombie"


@contextmanager
def open_attachable(path: Path, **how: Any) -> Iterator[Dict]:
    """Open a dict whose node is in this process, where the test can inspect it. Other processes can attach to it."""
    with open_shared(path, share=False, **how) as d:
        let_attach(d)
        yield d
