"""Runs `replidict serve` and curl as processes."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.clusters import free_addresses, wait_until

ROOT = Path(__file__).parents[2]
COMMAND = str(Path(sys.executable).with_name("replidict"))
"""The installed command."""


class Serve:
    """A node: a command that can be started repeatedly, in a directory, with its log in a file."""

    def __init__(self, root: Path, name: str, *arguments: str, environment: dict[str, str] | None = None) -> None:
        self.name = name
        self._root = root
        self._command = [COMMAND, "serve", "--id", name, *arguments]
        self._environment = environment or {}
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def log(self) -> str:
        """What it has logged, in all its runs."""
        return (self._root / f"{self.name}.log").read_text()

    def start(self) -> None:
        """Start the command, and wait until it serves HTTP."""
        with (self._root / f"{self.name}.log").open("ab") as log:
            starts = self.log.count("HTTP on ")
            self._process = subprocess.Popen(
                self._command, cwd=self._root, stdout=log, stderr=log, env=environment(self._environment)
            )
        wait_until(lambda: self.log.count("HTTP on ") > starts or not self.alive, f"{self.name} serves", 60)
        assert self.alive, self.log

    @property
    def alive(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def end(self, number: signal.Signals) -> int:
        """Send a signal, and wait until the process has ended. Returns its exit status."""
        assert self._process is not None
        self._process.send_signal(number)
        return self.ended()

    def ended(self) -> int:
        """Wait until the process has exited by itself. Returns its exit status."""
        assert self._process is not None
        exit_status = self._process.wait(60)
        self._process = None
        return exit_status

    def close(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait(60)


def environment(more: dict[str, str]) -> dict[str, str]:
    """Return the environment variables without those of replidict, plus `more`."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("REPLIDICT_")}
    return kept | {"PYTHONPATH": str(ROOT), "PYTHONWARNINGS": "error"} | more


def run(*arguments: str, cwd: Path = ROOT, variables: dict[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Run `replidict` with these arguments and environment variables, and capture its output."""
    env = environment(variables or {})
    return subprocess.run([COMMAND, *arguments], cwd=cwd, env=env, capture_output=True, text=True, timeout=60)


def curl(*arguments: str) -> str:
    """Run curl. Returns its output."""
    done = subprocess.run(["curl", "-sS", *arguments], capture_output=True, text=True, timeout=120, check=False)
    return done.stdout + done.stderr


def http_status(*arguments: str) -> int:
    """Return the status of the HTTP response that curl gets, or 0 if there is none."""
    return int(curl("-o", os.devnull, "-w", "%{http_code}", *arguments)[:3])  # curl may print an error after it


def status(url: str, *arguments: str) -> dict[str, object]:
    """Return a node's `/status`, or an empty dict if it does not answer. The arguments are for curl."""
    try:
        return dict(json.loads(curl(*arguments, f"{url}/status")))
    except ValueError:
        return {}


@contextmanager
def killed_at_exit(nodes: list[Serve]) -> Iterator[None]:
    """Kill these nodes at the end."""
    try:
        yield
    finally:
        for node in nodes:
            node.close()


def free_ports(count: int) -> list[str]:
    """Return ports above the fixed ones of the recorded clusters, because a node may listen for all hosts."""
    return [address.rpartition(":")[2] for address in free_addresses(count, range(21_000, 32_000))]


@contextmanager
def three_served_nodes(root: Path, flags: str = "") -> Iterator[tuple[list[Serve], list[str]]]:
    """Start three nodes, one that creates the cluster and two that join, and wait until all are voters. Yields the
    nodes and their URLs."""
    free = free_ports(6)  # in one call, so that they all differ
    raft = free[:3]
    http = free[3:]
    ways = ["--bootstrap", *[f"--join localhost:{raft[0]}"] * 2]
    nodes = [
        Serve(root, f"node{n + 1}", *f"--addr localhost:{raft[n]} --http :{http[n]} {ways[n]} {flags}".split())
        for n in range(3)
    ]
    with killed_at_exit(nodes):
        for node in nodes:
            node.start()
        urls = [f"http://localhost:{port}" for port in http]
        for url in urls:
            wait_until_ready(url)
        wait_until(lambda: all(m["voter"] for m in members(urls[0])), "all have a vote", 60)
        yield nodes, urls


def members(url: str) -> list[dict[str, object]]:
    return list(json.loads(curl(f"{url}/members"))["members"])


def wait_until_ready(url: str) -> None:
    """Wait until this node is ready."""
    wait_until(lambda: http_status(f"{url}/readyz") == 200, f"{url} is ready", 60)


def leader_of(urls: list[str]) -> int:
    """Wait until all running nodes agree on a leader, and return its number."""
    found: list[int] = []

    def agreed() -> bool:
        states = [status(url) for url in urls]
        found[:] = [number for number, state in enumerate(states) if state.get("is_leader")]
        return len(found) == 1 and len({state["leader"] for state in states if state}) == 1

    wait_until(agreed, "all nodes agree on a leader")
    return found[0]
