"""Starts the processes under test, gives them jobs, and kills them."""

import ctypes
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

ROOT = Path(__file__).parents[2]

TIMEOUT = 240.0
"""How long to wait for an answer, in seconds."""

STOP_SIGNALS = [each for each in signal.Signals if each.name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK")]


class Failed(Exception):
    """A process under test has ended, or could not do a job."""


def exit_on_signals() -> None:
    """Have Ctrl-C and the like raise `SystemExit`, so that all processes are killed and all directories removed."""

    def stop(number: int, _frame: object) -> NoReturn:
        for each in STOP_SIGNALS:
            signal.signal(each, signal.SIG_IGN)  # a second Ctrl-C must not interrupt the cleanup
        raise SystemExit(128 + number)

    for each in STOP_SIGNALS:
        is_under_nohup = each.name == "SIGHUP" and signal.getsignal(each) == signal.SIG_IGN
        if not is_under_nohup:
            signal.signal(each, stop)


def wait_until(condition: Callable[[], bool], what: str, timeout: float = 30.0) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        if time.monotonic() > deadline:
            raise Failed(f"waited {timeout:g} s in vain until {what}")
        time.sleep(0.01)


if sys.platform == "linux":
    _LIBC = ctypes.CDLL(None)  # loaded here, because that is not safe between fork and exec
_PR_SET_PDEATHSIG = 1


def die_with_parent() -> None:
    """Have Linux kill this new process when its parent dies. Runs between fork and exec."""
    if sys.platform == "linux":
        _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


class Child:
    """A process that runs `child.py`, or another program with the same protocol. It does several jobs at a time."""

    def __init__(self, kind: str, config: dict[str, Any], program: Path | None = None) -> None:
        command = [sys.executable, "-m", "benchmarks.harness.child"] if program is None else [str(program)]
        self._popen = subprocess.Popen(
            [*command, kind, json.dumps(config)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            start_new_session=True,  # so that Ctrl-C reaches only the parent, which then kills its children
            creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),  # the same for Windows
        )
        self.pid = self._popen.pid
        self._greeting: Future[dict[str, Any]] = Future()
        self._mutex = threading.Lock()
        self._waiting: dict[int, Future[Any]] = {}
        self._number = 0
        self._over = False
        self._reader = threading.Thread(target=self._read, name=f"reader of {self.pid}", daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._popen.stdout is not None
        for line in self._popen.stdout:
            try:
                message = json.loads(line)
            except ValueError:
                break  # the process was killed while it was writing
            if not self._greeting.done():
                self._greeting.set_result(message)
                continue
            with self._mutex:
                future = self._waiting.pop(message["id"])
            if "error" in message:
                future.set_exception(Failed(message["error"]))
            else:
                future.set_result(message["value"])
        with self._mutex:
            self._over = True
            waiting = [*self._waiting.values(), *([] if self._greeting.done() else [self._greeting])]
        for each in waiting:
            each.set_exception(self._ended_early())

    def _ended_early(self) -> Failed:
        return Failed(f"process {self.pid} ended early. If there is no error above, it was killed")

    def submit(self, job: str, **arguments: Any) -> Future[Any]:
        """Start a job. The future gets its result, or `Failed`."""
        future: Future[Any] = Future()
        assert self._popen.stdin is not None
        with self._mutex:
            if self._over:
                future.set_exception(self._ended_early())
                return future
            self._number += 1
            self._waiting[self._number] = future
            try:
                self._popen.stdin.write(json.dumps({"id": self._number, "job": job, "arguments": arguments}) + "\n")
                self._popen.stdin.flush()
            except OSError:
                pass  # the process has ended, and `_read` fails the future
        return future

    def call(self, job: str, **arguments: Any) -> Any:
        """Do a job, and return its result."""
        return self._wait(self.submit(job, **arguments), f"finish the job {job!r}")

    def wait_started(self) -> Any:
        """Wait until the process has opened its store, and return its greeting, which says how long that took."""
        return self._wait(self._greeting, "start")

    def _wait(self, future: Future[Any], what: str) -> Any:
        try:
            return future.result(TIMEOUT)
        except TimeoutError:
            raise Failed(f"process {self.pid} did not {what} in {TIMEOUT:g} s: try again on an idle machine") from None

    def signal(self, number: int) -> None:
        self._popen.send_signal(number)

    def kill(self) -> None:
        """Kill the process with SIGKILL, and wait until it has ended."""
        self._popen.kill()
        self._popen.wait()
        self._reader.join()
        for pipe in (self._popen.stdin, self._popen.stdout):
            assert pipe is not None
            try:
                pipe.close()
            except OSError:
                pass  # there is unsent data, which is lost


class Program:
    """A foreign program, such as an etcd member. Its output goes to a file."""

    def __init__(self, command: list[str], output: Path, cwd: Path | None = None) -> None:
        with output.open("ab") as file:
            self._popen = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                cwd=cwd,
                preexec_fn=die_with_parent,
                start_new_session=True,
            )
        self.pid = self._popen.pid

    def kill(self) -> None:
        """Kill the process with SIGKILL, and wait until it has ended."""
        self._popen.kill()
        self._popen.wait()


def kill_process(pid: int) -> None:
    """Kill a process that is not a child of this one with SIGKILL, and wait until it has ended."""
    with suppress(ProcessLookupError, FileNotFoundError):  # it has ended, and was reaped
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: _stat(pid)[0] == "Z", f"process {pid} has ended")


def cpu_seconds(pid: int) -> float:
    """Return the CPU time that all threads of the process have used, in user and system mode."""
    fields = _stat(pid)
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _stat(pid: int) -> list[str]:
    """Return the fields of `/proc/PID/stat`, from the state on."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
