"""The processes that `processes` starts: a node, or the proxies between nodes.

    python -m tests.support.process_child node CONFIG
    python -m tests.support.process_child network PAIRS

They read requests from standard input and write answers to standard output, as lines of JSON, and exit when the input
ends. A test can have a node killed at a chosen step of writing its file (`Scissors`).
"""

import asyncio
import json
import os
import re
import sqlite3
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import asdict
from importlib import import_module
from typing import Any

from replidict import TLS, Options, ReplicatedDict
from replidict.addresses import split_address
from replidict.errors import ReplidictError
from replidict.fsm import commands as cmd
from replidict.node import feature_level
from replidict.node.lifecycle.node_runner import NodeRunner
from replidict.version import LEVEL
from tests.support.internals import copy_of, runner_of
from tests.support.syncs import around_syncs

THREADS = 16  # how many operations a node does at a time


class Scissors:
    """Kills this process at a chosen step of writing its file.

    The steps are regular expressions for SQL statements (or FSYNC, LINK and RENAME with the file's name), which must
    match in this order. The process is killed before the last step, or after it if the list ends with "after".
    """

    def __init__(self) -> None:
        self._steps: list[str] = []
        self._after = False

    def arm(self, steps: list[str]) -> None:
        """Kill the process at these steps."""
        self._after = steps[-1] == "after"
        self._steps = steps[:-1] if self._after else list(steps)

    def at(self, statement: str, *, after: bool = False) -> None:
        """Called before and after each SQL statement, fsync, link and rename."""
        if not self._steps or after != (self._after and len(self._steps) == 1):
            return
        if re.match(self._steps[0], " ".join(statement.split())):
            if len(self._steps) == 1:
                os.kill(os.getpid(), 9)  # SIGKILL, which has no name on Windows
            del self._steps[0]


scissors = Scissors()


class CuttingConnection(sqlite3.Connection):
    """A connection that reports its statements to `scissors`."""

    def execute(self, sql: str, *args: Any) -> sqlite3.Cursor:
        scissors.at(sql)
        cursor = super().execute(sql, *args)
        scissors.at(sql, after=True)
        return cursor


def _watch_files() -> None:
    """Patch the functions with which this process writes files, so that they call `scissors`."""
    connect = sqlite3.connect
    open_file = os.open
    names: dict[int, str] = {}  # of open files, because only Linux has /proc/self/fd

    def cutting_connect(*args: Any, factory: type = sqlite3.Connection, **kwargs: Any) -> Any:
        return connect(*args, factory=type("Connection", (CuttingConnection, factory), {}), **kwargs)

    def naming_open(path: Any, *args: Any, **kwargs: Any) -> int:
        descriptor = open_file(path, *args, **kwargs)
        names[descriptor] = os.fsdecode(path)
        return descriptor

    @contextmanager
    def cutting_sync(descriptor: int) -> Iterator[None]:
        name = f"FSYNC {names.get(descriptor, '')}"
        scissors.at(name)
        yield
        scissors.at(name, after=True)

    def cutting(step: str, give_name: Any) -> Any:
        def cut(source: Any, target: Any, **kwargs: Any) -> None:
            scissors.at(f"{step} {source}")
            give_name(source, target, **kwargs)
            scissors.at(f"{step} {source}", after=True)

        return cut

    sqlite3.connect = cutting_connect
    setattr(os, "open", naming_open)  # noqa: B010
    around_syncs(cutting_sync).start()
    os.rename = cutting("RENAME", os.rename)
    os.link = cutting("LINK", os.link)


def _call_through_proxies(via: dict[str, str]) -> None:
    dialing = import_module("replidict.transport.dialing")
    direct = vars(dialing)["dial"]
    fronts = {split_address(called): split_address(front) for called, front in via.items()}

    def dial(target: Any, *timeout: float) -> Any:
        family, (host, port, *rest) = target
        return direct((family, (*fronts.get((host, port), (host, port)), *rest)), *timeout)

    setattr(dialing, "dial", dial)  # noqa: B010 -- type checkers don't allow an assignment


class _Lines:
    """Writes answers, one per line, from any thread."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()

    def put(self, message: dict[str, Any]) -> None:
        line = json.dumps(message, default=list).encode() + b"\n"
        # Not `sys.stdout`: with PYTHONUNBUFFERED, it drops the rest of a write that SIGSTOP interrupts.
        with self._mutex, open(1, "wb", closefd=False) as output:
            output.write(line)


def run_node(config: dict[str, Any]) -> None:
    """Run a node: read requests and write answers until the input ends."""
    if config["via"]:
        _call_through_proxies(config["via"])
    if "programs_wait" in config:
        feature_level.PROGRAMS_WAIT = config["programs_wait"]
    _watch_files()
    if config["cut"]:
        scissors.arm(config["cut"])
    lines = _Lines()
    try:
        opened: ReplicatedDict[Any, Any] = ReplicatedDict(
            config["path"], address=config["address"], peers=config["peers"], join=config["join"],
            timeout=config["timeout"], options=Options(**config["options"]), **config.get("discovery", {}),
            tls=TLS(**config["tls"]) if "tls" in config else None,
        )  # fmt: skip
    except (ReplidictError, ValueError) as error:
        lines.put({"failed": type(error).__name__, "message": str(error)})
        return

    def run_function(module: str, name: str, *args: Any) -> Any:
        return getattr(import_module(module), name)(opened, *args)

    def perform(kind: str, args: list[Any], kwargs: dict[str, Any]) -> Any:
        match kind:
            case "status":
                assert isinstance(runner_of(opened), NodeRunner)
                node = copy_of(opened)
                more = {"commits": node.store.file.commits, "installed": node.engine.snapshots.installed}
                return {**asdict(opened.status()), **more}
            case "snapshot":
                return list(opened.snapshot().items())
            case "members":
                return [[each.address, each.voter, each.release] for each in opened.members()]
            case "have_pop_need_the_present_level":
                cmd.Take.level = LEVEL
                return None
            case "cut":
                return scissors.arm(args)
            case "len":
                return len(opened)
            case "get_through_view":
                view = opened.with_consistency(linearizable=True, **kwargs)
                with suppress(KeyError):
                    return view[args[0]]
                return None
            case "run":
                return run_function(*args)
            case "update":
                return opened.update(dict(args[0]))
            case _:
                return getattr(opened, kind)(*args, **kwargs)

    def answer(number: int, kind: str, args: list[Any], kwargs: dict[str, Any]) -> None:
        call = time.monotonic()
        try:
            value = perform(kind, args, kwargs)
        except Exception as error:  # noqa: BLE001 -- reported to the parent
            ret = None if type(error).__name__ in ("OutcomeUnknown", "StorageError") else time.monotonic()
            lines.put({"id": number, "call": call, "ret": ret, "error": type(error).__name__, "message": str(error)})
        else:
            lines.put({"id": number, "call": call, "ret": time.monotonic(), "value": value})

    with opened, ThreadPoolExecutor(THREADS) as pool:
        lines.put({"ready": True})
        for function in config["on_open"]:
            run_function(*function)
        for line in sys.stdin.buffer:
            request = json.loads(line)
            pool.submit(answer, request["id"], request["kind"], request["args"], request["kwargs"])


async def run_network(pairs: list[list[str]]) -> None:
    """Run the proxies: read requests and write answers until the input ends."""
    gates = {(one, other): asyncio.Event() for one, other, _ in pairs}
    for gate in gates.values():
        gate.set()

    async def pump(gate: asyncio.Event, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        try:
            while True:
                await gate.wait()
                data = await source.read(1 << 16)
                await gate.wait()
                if not data:
                    break
                target.write(data)
                await target.drain()
        except OSError:
            pass
        finally:
            target.close()

    def proxy(caller: str, called: str) -> Any:
        async def accept(near_in: asyncio.StreamReader, near_out: asyncio.StreamWriter) -> None:
            try:
                await gates[caller, called].wait()
                host, port = called.rsplit(":", 1)
                far_in, far_out = await asyncio.open_connection(host, int(port))
            except OSError:
                near_out.close()
                return
            await asyncio.gather(
                pump(gates[caller, called], near_in, far_out), pump(gates[called, caller], far_in, near_out)
            )

        return accept

    for caller, called, front in pairs:
        host, port = front.rsplit(":", 1)
        await asyncio.start_server(proxy(caller, called), host, int(port))
    lines = _Lines()
    lines.put({"ready": True})
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.buffer.readline):
        request = json.loads(line)
        held = {(one, other) for one, other in request["args"][0]}
        for link, gate in gates.items():
            gate.clear() if link in held else gate.set()
        now = time.monotonic()
        lines.put({"id": request["id"], "call": now, "ret": now, "value": None})
    os._exit(0)


if __name__ == "__main__":
    if sys.argv[1] == "node":
        run_node(json.loads(sys.argv[2]))
    else:
        asyncio.run(run_network(json.loads(sys.argv[2])))
