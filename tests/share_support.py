"""Processes that share one dict. Each makes the calls that the test sends it."""

from __future__ import annotations

import multiprocessing
import multiprocessing.forkserver
import multiprocessing.resource_tracker
import os
import signal
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest

from replidict import HistoryLost, Options, ReplicatedDict
from replidict.api.internals import let_attach
from replidict.storage.directory import Directory, InUseError
from replidict.transport import unix
from tests.clusters import Dict, wait_until

QUICK = Options(durability="process")
WITHIN = 30.0
"""How long to wait for something that takes a moment on an idle machine, in seconds."""


@pytest.fixture(scope="module", autouse=True)
def helpers_of_multiprocessing() -> None:
    """Start the helper processes of `multiprocessing`, which live as long as the interpreter."""
    multiprocessing.resource_tracker.ensure_running()
    multiprocessing.forkserver.ensure_running()


def opened(path: Path, **how: Any) -> Dict:
    """Open a dict that this process shares with others."""
    return ReplicatedDict[Any, Any](path, **{"share": True, "options": QUICK, **how})


class Worker:
    """A process with a shared dict."""

    def __init__(self, method: str, path: Path, how: dict[str, Any]) -> None:
        context: Any = multiprocessing.get_context(method)
        self._pipe, other = context.Pipe()
        self._process = context.Process(target=_serve, args=(other, path, how), daemon=True)
        self._process.start()
        self._left = False
        other.close()

    @property
    def pid(self) -> int:
        assert self._process.pid is not None
        return int(self._process.pid)

    def begin(self, work: Callable[..., object], *arguments: object) -> None:
        """Start `work(d, *arguments)` in the process."""
        self._pipe.send((work, arguments))

    def end(self) -> Any:
        """Return the result of what was started, or raise its error."""
        assert self._pipe.poll(WITHIN), "the worker does not answer"
        ended, result = self._pipe.recv()
        if not ended:
            raise result
        return result

    def do(self, work: Callable[..., object], *arguments: object) -> Any:
        """Run `work(d, *arguments)` in the process, and return the result."""
        self.begin(work, *arguments)
        return self.end()

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        os.kill(self.pid, signal.SIGKILL)
        self._process.join(WITHIN)

    def leave(self) -> None:
        """Have the process close its dict and exit."""
        if self._left:
            return
        self._left = True
        if self._process.is_alive():
            try:
                self._pipe.send(None)
            except OSError:
                pass
            self._process.join(WITHIN)
        hung = self._process.is_alive()
        if hung:
            self.kill()
        self._pipe.close()
        self._process.close()
        assert not hung, "the worker did not exit"


def _serve(pipe: Connection, path: Path, how: dict[str, Any]) -> None:
    try:
        shared = opened(path, **how)
    except BaseException as error:  # noqa: BLE001 -- reported to the test
        pipe.send((False, _plain(error)))
        return
    with shared as d:
        pipe.send((True, None))
        while (asked := pipe.recv()) is not None:
            work, arguments = asked
            try:
                pipe.send((True, work(d, *arguments)))
            except BaseException as error:  # noqa: BLE001 -- reported to the test
                traceback.print_exc()
                pipe.send((False, _plain(error)))


def _plain(error: BaseException) -> BaseException:
    error.__cause__ = error.__context__ = None
    return error


@contextmanager
def workers(path: Path, *methods: str, **how: Any) -> Iterator[list[Worker]]:
    """Start processes that share the dict at `path`, one after the other."""
    started: list[Worker] = []
    try:
        for method in methods:
            started.append(Worker(method, path, how))
            started[-1].end()
        yield started
    finally:
        for worker in started:
            worker.leave()


_watches: list[Any] = []


def begin_watch(d: Dict) -> None:
    """Start a watch of all keys."""
    _watches.append(d.watch())


def told(d: Dict) -> int | str:
    """Return how many changes that watch has, or the name of its error."""
    with _watches.pop() as watch:
        try:
            return sum(1 for _ in iter(lambda: watch.next(1.0), None))
        except HistoryLost as error:
            return type(error).__name__


def role(d: Dict) -> str | None:
    """Return whether this process is the host of the dict or attached to it."""
    return d.status().sharing


def attached(d: Dict) -> tuple[int, ...]:
    """Return the other processes that use the node."""
    return d.status().attached


def count(d: Dict, key: str, times: int) -> list[int]:
    """Increment a key `times` times. After each, check that this process already reads the new value, or a higher
    one."""
    sums = []
    for _ in range(times):
        sums.append(int(d.increment(key, timeout=20.0)))
        seen = d[key]
        assert seen >= sums[-1], f"{key} is {seen} here after it was {sums[-1]}"
    return sums


def running(path: Path) -> int:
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
        pid = running(path)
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
    found = []
    for each in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = each.read_bytes().split(b"\0")
        except OSError:
            continue  # it has ended
        if os.fsencode(path) in words and b"-PS" in words:
            found.append(int(each.parent.name))
    return found


def is_free(path: Path) -> bool:
    """Whether a shared dict has left no process, lock or socket behind."""
    try:
        Directory(path).close()
    except InUseError:
        return False
    return not node_processes(path) and not (path / unix.NAME).exists()


def is_alive(pid: int) -> bool:
    """Whether this process exists and has not ended."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@contextmanager
def served(path: Path, **how: Any) -> Iterator[Dict]:
    """Open a dict whose node is in this process, where the test can inspect it. Other processes can attach to it."""
    with opened(path, share=False, **how) as d:
        let_attach(d)
        yield d
