"""Nodes as processes of their own. Tests can pause them, cut them off, or kill them, even during a commit.

`Process` is one node. `Network` is a process with a proxy for each pair of nodes. Both run `process_child`, which reads
requests from its standard input and writes answers to its standard output, as lines of JSON. The child notes the time
just before and after each operation, by the clock that all processes of a machine share.

Signals are only sent to processes that were started here, by process id.
"""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from concurrent.futures import wait as wait_for
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from replidict import TLS
from tests.support.clusters import free_addresses, wait_until

ROOT = Path(__file__).parents[2]


class Died(Exception):
    """The process ended before it answered, so the operation may or may not have happened."""


class Refused(Exception):
    """The operation raised an error. `kind` is the name of the error's class."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(f"{kind}: {message}")
        self.kind = kind


@dataclass(frozen=True)
class Answer:
    """The outcome of an operation: when it was called and returned (`time.monotonic`), and its value or error."""

    call: float
    ret: float | None  # None: the process died, or reports that the outcome is unknown
    value: Any = None
    error: str | None = None
    message: str = ""

    @property
    def ok(self) -> bool:
        """Whether it was performed and acknowledged."""
        return self.error is None

    @property
    def surely_not(self) -> bool:
        """Whether it certainly had no effect."""
        return self.error in ("NotCommitted", "RemovedError", "ReadTimeout", "EncodingError")

    def result(self) -> Any:
        """Return the value. Raises `Refused` or `Died`."""
        if self.error == "Died":
            raise Died(self.message)
        if self.error is not None:
            raise Refused(self.error, self.message)
        return self.value


class _Child:
    """A process that runs `process_child`."""

    def __init__(self, *arguments: str, tree: Path = ROOT) -> None:
        # Up to release 0.3.0, the tests were in one folder.
        module = "tests.support.process_child" if (tree / "tests" / "support").is_dir() else "tests.process_child"
        self._popen = subprocess.Popen(
            [sys.executable, "-m", module, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=tree,
            env={**os.environ, "PYTHONPATH": str(tree)},
        )
        self.pid = self._popen.pid
        self._mutex = threading.Lock()
        self._writing = threading.Lock()
        self._waiting: dict[int, tuple[float, Future[Answer]]] = {}
        self._number = 0
        self._ended = False
        self.greeting: Future[dict[str, Any]] = Future()
        self._reader = threading.Thread(target=self._read, name=f"reader of {self.pid}", daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._popen.stdout is not None
        for line in self._popen.stdout:
            try:
                message = json.loads(line)
            except ValueError:
                break  # the process was killed while it was writing
            if not self.greeting.done():
                self.greeting.set_result(message)
            elif "id" in message:
                with self._mutex:
                    _, future = self._waiting.pop(message.pop("id"))
                future.set_result(Answer(**message))
        with self._mutex:
            self._ended = True
            waiting = list(self._waiting.values())
            self._waiting.clear()
        if not self.greeting.done():
            self.greeting.set_result({"failed": "Died"})
        for call, future in waiting:
            future.set_result(Answer(call, None, None, "Died", self._epitaph()))

    def _epitaph(self) -> str:
        return f"process {self.pid}, which said first {self.greeting.result()}"

    def submit(self, kind: str, *args: Any, **kwargs: Any) -> Future[Answer]:
        """Start an operation. The future always gets an answer, even if the process dies."""
        future: Future[Answer] = Future()
        call = time.monotonic()
        with self._mutex:
            if self._ended:
                future.set_result(Answer(call, None, None, "Died", self._epitaph()))
                return future
            self._number += 1
            number = self._number
            self._waiting[number] = (call, future)
        line = json.dumps({"id": number, "kind": kind, "args": args, "kwargs": kwargs}).encode() + b"\n"
        assert self._popen.stdin is not None
        try:
            with self._writing:
                self._popen.stdin.write(line)
                self._popen.stdin.flush()
        except OSError, ValueError:
            pass  # the process has ended, or its input is closed: `_read` answers
        return future

    @property
    def alive(self) -> bool:
        return self._popen.poll() is None

    def signal(self, number: int) -> None:
        self._popen.send_signal(number)

    def wait(self, seconds: float) -> None:
        """Wait until the process has ended, but no longer than `seconds`."""
        self._reader.join(seconds)

    def end(self, *, kill: bool) -> int:
        """Kill the process, or close its input. Waits until the process has ended, and returns its exit status."""
        if kill:
            self._popen.kill()
        assert self._popen.stdin is not None and self._popen.stdout is not None
        try:
            self._popen.stdin.close()
        except OSError:
            pass  # there is unsent data, which is lost
        try:
            status = self._popen.wait(30)
        except subprocess.TimeoutExpired:
            self._popen.kill()
            status = self._popen.wait(30)
        self._reader.join(30)
        self._popen.stdout.close()
        return status


class Process:
    """One node in a process of its own. It can be ended and restarted, and keeps its directory."""

    def __init__(
        self,
        path: Path,
        address: str | None = None,
        peers: Iterable[str] = (),
        *,
        via: dict[str, str] | None = None,
        options: dict[str, Any] | None = None,
        timeout: float = 10.0,
        on_open: Sequence[Sequence[Any]] = (),
    ) -> None:
        """`via` maps the addresses of peers to those that are dialled instead (proxies). `on_open` lists functions that
        each process calls with its dict once it is open: module, name, further arguments."""
        self.path = path
        self.address = address
        self.tree = ROOT
        """The source tree that the process runs from its next start on."""
        self._config = {
            "path": str(path), "address": address, "peers": list(peers), "via": via or {}, "options": options or {},
            "timeout": timeout, "join": None, "on_open": on_open,
        }  # fmt: skip
        self._child: _Child | None = None
        self.paused = False

    def wait_for_programs(self, seconds: float) -> None:
        """Give programs of the previous release only this long to reconnect, from the next start on."""
        self._config["programs_wait"] = seconds

    def join(self, member: str) -> None:
        """Join the cluster of this member at the next start."""
        self._config |= {"join": member, "peers": []}

    def discover(self, addresses: list[str], voter_count: int, **options: float) -> None:
        """Use `discover=` and these options from the next start on."""
        self._config["discovery"] = {"discover": addresses, "voter_count": voter_count}
        self._config |= {"join": None, "peers": [], "options": options}

    def use_options(self, **options: Any) -> None:
        """Use these options from the next start on."""
        self._config["options"] = options

    def listen_at(self, address: str) -> None:
        """Listen at another address than the node's own, from the next start on."""
        self._config["discovery"] = {"listen": address}

    def protect(self, secret: str) -> None:
        """Use this secret from the next start on."""
        self._config["discovery"] = {"secret": secret}  # all releases pass these arguments on to the constructor

    def use_tls(self, tls: TLS) -> None:
        """Use these certificates from the next start on."""
        self._config["tls"] = {"cert": str(tls.cert), "key": str(tls.key), "ca": str(tls.ca)}

    def start(self, *, cut: list[str] | None = None, wait: bool = True) -> Process:
        """Start the process. `cut` has the steps for `Scissors`, from the very beginning. Raises `Refused` if the dict
        can't be opened."""
        assert self._child is None
        self._child = _Child("node", json.dumps({**self._config, "cut": cut}), tree=self.tree)
        if wait:
            greeting = self._child.greeting.result(60)
            if "failed" in greeting and greeting["failed"] != "Died":
                self.close()
                raise Refused(greeting["failed"], greeting["message"])
        return self

    @property
    def alive(self) -> bool:
        return self._child is not None and self._child.alive

    @property
    def is_open(self) -> bool:
        return self._child is not None and self._child.greeting.done()

    @property
    def pid(self) -> int:
        """The process id, or 0 if there is no process."""
        return 0 if self._child is None else self._child.pid

    def wait_open(self) -> None:
        """Wait until the dict is open, if the process was started. On a busy machine, Python takes a while to start."""
        if self._child is not None:
            self._child.greeting.result(120)

    def submit(self, kind: str, *args: Any, **kwargs: Any) -> Future[Answer]:
        """Start an operation, without waiting for it."""
        child = self._child
        if child is None:
            never: Future[Answer] = Future()
            never.set_result(Answer(time.monotonic(), None, None, "Died", "not started"))
            return never
        return child.submit(kind, *args, **kwargs)

    def call(self, kind: str, *args: Any, **kwargs: Any) -> Answer:
        """Do an operation, and return its answer, which may be an error."""
        return self.submit(kind, *args, **kwargs).result(90)

    def do(self, kind: str, *args: Any, **kwargs: Any) -> Any:
        """Do an operation and return its value. Raises `Refused` or `Died`."""
        return self.call(kind, *args, **kwargs).result()

    def status(self) -> dict[str, Any]:
        """`ReplicatedDict.status()` as a dict; empty if the process is dead."""
        answer = self.call("status")
        return dict(answer.value) if answer.ok else {}

    def snapshot(self) -> dict[Any, Any]:
        """Return this node's copy, in its order."""
        return {key: value for key, value in self.do("snapshot")}  # noqa: C416 -- from lists

    def pause(self) -> None:
        """Send SIGSTOP, and wait until the process has stopped."""
        assert self._child is not None
        stop(self._child.pid)
        self.paused = True

    def resume(self) -> None:
        assert self._child is not None
        self._child.signal(signal.SIGCONT)
        self.paused = False

    def wait_dead(self, timeout: float = 30.0) -> None:
        """Wait until the process has exited by itself."""
        wait_until(lambda: not self.alive, f"{self.path} has ended", timeout)
        self.close()

    def kill(self) -> None:
        """Kill the process with SIGKILL, and wait until it has ended."""
        if sys.platform == "win32" and self._child is not None:
            # If a thread is killed just as it enters `select`, Wine 8 never closes its sockets, and the port stays in
            # use. So let the process kill itself in its next transaction. An idle one is safely inside `select`.
            self._child.submit("cut", "INSERT INTO log")
            self._child.wait(1.0)
        self._end(kill=True)

    def close(self) -> int | None:
        """Close the dict and end the process."""
        return self._end(kill=self.paused)

    def _end(self, *, kill: bool) -> int | None:
        child = self._child
        self._child = None
        self.paused = False
        return None if child is None else child.end(kill=kill)


class Network:
    """A process with a proxy for each pair of nodes. It can block each direction separately."""

    def __init__(self, count: int) -> None:
        """Create the proxies for `count` nodes at `addresses`."""
        self.addresses = free_addresses(count)
        pairs = [(caller, called) for caller in self.addresses for called in self.addresses if caller != called]
        fronts = free_addresses(len(pairs))
        self._via = dict(zip(pairs, fronts, strict=True))
        self._child = _Child(
            "network", json.dumps([[*pair, front] for pair, front in self._via.items()])
        )  # fmt: skip
        assert self._child.greeting.result(30) == {"ready": True}

    def via(self, caller: str) -> dict[str, str]:
        """Return the proxies through which this node reaches the others."""
        return {called: front for (by, called), front in self._via.items() if by == caller}

    def hold(self, links: Iterable[tuple[str, str]]) -> None:
        """Block these links (from, to), and unblock all others."""
        self._child.submit("hold", sorted(links)).result(30).result()

    def isolate(self, nodes: set[str], *, incoming: bool = True, outgoing: bool = True) -> None:
        """Cut these nodes off from the others."""
        others = set(self.addresses) - nodes
        into = {(other, node) for other in others for node in nodes}
        out = {(node, other) for other in others for node in nodes}
        self.hold((into if incoming else set()) | (out if outgoing else set()))

    def heal(self) -> None:
        self.hold([])

    def __enter__(self) -> Network:
        return self

    def __exit__(self, *exception: object) -> None:
        self._child.end(kill=False)


def stop(pid: int) -> None:
    """Pause a process with SIGSTOP, and wait until all its threads have stopped. Some of them keep running for a moment
    after the signal."""
    os.kill(pid, signal.SIGSTOP)

    def has_stopped() -> bool:
        tasks = os.listdir(f"/proc/{pid}/task") if sys.platform == "linux" else [pid]
        return all(state_of(int(task)) in ("stopped", "zombie") for task in tasks)

    wait_until(has_stopped, "the process has stopped")


def state_of(pid: int) -> str:
    """Return the status of a process, such as "sleeping" or "stopped". It is "zombie" if the process has ended. On
    Linux, this also works for a thread."""
    try:
        status = psutil.Process(pid).status()
    except psutil.NoSuchProcess:
        return "zombie"
    return "zombie" if status == "dead" else status


def is_idle(pid: int) -> bool:
    """Whether a process is waiting for something, or has ended."""
    return state_of(pid) in ("sleeping", "zombie")


def command_lines() -> dict[int, list[str]]:
    """Return the command lines of all processes that this one may look at, by their ids."""
    found = {}
    for pid in psutil.pids():
        with suppress(psutil.Error):
            found[pid] = psutil.Process(pid).cmdline()
    return found


@contextmanager
def processes(
    root: Path, count: int = 3, *, network: Network | None = None, **arguments: Any
) -> Iterator[list[Process]]:
    """Start `count` nodes, each as a process, and wait until they are ready. With a network, they use its addresses and
    proxies."""
    addresses = network.addresses if network else free_addresses(count) if count > 1 else []
    nodes = [
        Process(
            root / f"n{number}",
            address,
            [each for each in addresses if each != address],
            via=network.via(address) if network else None,
            **arguments,
        )
        for number, address in enumerate(addresses)
    ] or [Process(root / "n0", **arguments)]
    try:
        start_all(nodes)
        yield nodes
    finally:
        for node in nodes:
            node.kill()


def start_all(nodes: Iterable[Process]) -> None:
    """Start the nodes that are not running, all at once, and wait until all are ready."""
    nodes = list(nodes)
    for node in nodes:
        if not node.alive:
            node.kill()
            node.start(wait=False)
    for node in nodes:
        node.wait_open()  # or a running node would spend its 30 s waiting for the others' interpreters to start
    ready = [node.submit("wait_ready", 30) for node in nodes]
    wait_for(ready)
    for each in ready:
        assert each.result().result(), "ready within 30 s"


def leader(nodes: Iterable[Process]) -> Process:
    """Wait until all running nodes agree on a leader, and return it."""
    found: list[Process] = []

    def agreed() -> bool:
        states = {node: node.status() for node in nodes if node.alive and not node.paused}
        found[:] = [node for node, status in states.items() if status.get("is_leader")]
        return len(found) == 1 and {status.get("leader") for status in states.values()} == {found[0].address}

    wait_until(agreed, "all nodes agree on a leader")
    return found[0]


def wait_for_equal_digests(nodes: Sequence[Process]) -> None:
    """Wait until the nodes report the same digest, for a state that includes all that they have applied so far."""
    applied = max(node.status()["applied_index"] for node in nodes)

    def agree() -> bool:
        statuses = [node.status() for node in nodes]
        are_recent = all(status["digest_index"] >= applied for status in statuses)
        return are_recent and len({status["digest"] for status in statuses}) == 1

    wait_until(agree, "the digests are equal")


def equal_copies(nodes: list[Process]) -> dict[Any, Any]:
    """Wait for a barrier on every node, and return the dict. Fails unless all copies are equal, including the order."""
    for node in nodes:
        node.do("barrier", timeout=30)
    copies = [list(node.snapshot().items()) for node in nodes]
    for node, copy in zip(nodes, copies, strict=True):
        assert copy == copies[0], f"{node.path} differs from {nodes[0].path}"
    return dict(copies[0])
