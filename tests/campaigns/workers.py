"""Gunicorn workers on three hosts serve requests, while every few seconds a worker or the node process of a host is
killed.

The hosts are directories on this machine. These are violations: an acknowledged write is lost or applied twice; a
worker doesn't read its own writes, goes back to an older state, or misses a change or gets it twice; the hosts differ;
a worker takes too long to answer again after a kill; a process, a socket or a lock remains at the end.
"""

from __future__ import annotations

import http.client
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import count
from math import inf
from pathlib import Path
from statistics import median
from typing import Any
from urllib.parse import urlencode

from replidict import ReplicatedDict
from tests.campaigns.account import Account
from tests.clusters import credentials, wait_until
from tests.processes import ROOT, own_addresses
from tests.share_support import is_alive, is_free, kill_node, node_processes

PATIENCE = 60.0
"""Timeout in seconds for steps that are quick unless the machine is busy."""

GONE_WITHIN = 5.0
"""How long a host's processes, locks and sockets may remain after it has ended, in seconds."""

UNKNOWN = ("Died", "OutcomeUnknown", "LockLost", "RuntimeError")
"""Errors after which a write, or some of the writes of a request, may have been applied."""


class Told(Account):
    """The answers that the clients got."""

    def __init__(self) -> None:
        super().__init__()
        self.totals: dict[str, list[int]] = {"n": [], "m": []}
        self.unknown: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.told: dict[int, int] = {}
        self.lost_history: dict[int, int] = {}
        self.served: dict[int, list[tuple[int, float, float]]] = {}
        """For each host, the answered requests: the worker's pid, and when the request began and ended."""


class HostOfWorkers:
    """A host: a directory, and a server with some workers."""

    def __init__(self, root: Path, number: int, http_address: str, **how: object) -> None:
        """`how`: the arguments with which the workers open the dict."""
        self.number, self.path, self.address = number, root / f"h{number}", http_address
        self.log = root / f"log{number}"
        self.config: dict[str, Any] = {"path": str(self.path), **how}
        self._server: subprocess.Popen[bytes] | None = None
        self._interrupted = False
        """Whether the server got a Ctrl-C. Gunicorn's workers then drop the requests that are in progress."""
        self.pids: set[int] = set()
        """Workers that have answered a request."""

    def start(self, command: list[str], **options: object) -> None:
        """Start the server in its own process group."""
        config = {**self.config, "options": options}
        with self.log.open("wb") as log:
            self._server = subprocess.Popen(
                command,
                cwd=ROOT,
                stdout=log,
                stderr=log,
                env={**os.environ, "SHARED_DICT": json.dumps(config)},
                process_group=0,
            )

    def ask(self, path: str, **arguments: object) -> dict[str, Any]:
        """Send a request and return the answer. Its `error` is "Refused" if the connection was refused, and "Died" if
        it was lost later."""
        connection = http.client.HTTPConnection(self.address, timeout=PATIENCE)
        try:
            connection.connect()
        except OSError:
            return {"error": "Refused"}
        try:
            connection.request("GET", f"{path}?{urlencode(arguments)}")
            response = connection.getresponse()
            text = response.read()
        except (OSError, http.client.HTTPException):
            return {"error": "Died"}
        finally:
            connection.close()
        if response.status != 200 and self._interrupted:
            return {"error": "Died"}
        if response.status != 200:
            return {"error": f"status {response.status}", "text": text.decode(errors="replace")[:300]}
        said: dict[str, Any] = json.loads(text)
        self.pids.add(said["pid"])
        return {"error": "Died"} if "error" in said and self._interrupted else said

    def kill_worker(self, rng: random.Random) -> int:
        """Kill a random worker that has answered a request, with SIGKILL. Returns its pid."""
        found: list[int] = []

        def somebody() -> bool:
            found[:] = [pid for pid in sorted(self.pids) if is_alive(pid)]
            return bool(found)

        wait_until(somebody, f"a worker of host {self.number} serves", PATIENCE)
        os.kill(pid := rng.choice(found), signal.SIGKILL)
        return pid

    def end(self, how: signal.Signals = signal.SIGTERM, *, group: bool = False) -> list[str]:
        """Stop the server by a signal to its first process, or to the whole process group. Returns a message for
        everything that remains."""
        assert self._server is not None
        self._interrupted = how == signal.SIGINT
        (os.killpg if group else os.kill)(self._server.pid, how)
        left = []
        try:
            if (status := self._server.wait(PATIENCE)) not in (0, -how):
                left.append(f"host {self.number} ended with status {status}")
        except subprocess.TimeoutExpired:
            self._server.kill()
            self._server.wait()
            left.append(f"host {self.number} did not end within {PATIENCE:g} s")
        left += [f"process {pid} of host {self.number} is left" for pid in self.pids if is_alive(pid)]
        try:
            wait_until(lambda: is_free(self.path), "nothing is left", GONE_WITHIN)
        except AssertionError:
            left.append(f"{self.path}: a node process, a lock or a socket is left; {node_processes(self.path)}")
        return left

    def close(self) -> None:
        """Stop the server if it is still running."""
        if self._server is not None and self._server.poll() is None:
            self._server.terminate()
            try:
                self._server.wait(PATIENCE)
            except subprocess.TimeoutExpired:
                self._server.kill()
                self._server.wait()


class Clients:
    """The load: on each host, one client increments a counter under a lock, and the others add keys and increment a
    counter."""

    def __init__(self, hosts: list[HostOfWorkers], account: Told, each: int, pause: float) -> None:
        self._account, self._pause = account, pause
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=self._ask, args=(host, number), daemon=True)
            for host in hosts
            for number in range(each)
        ]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop the clients, and wait until every request has been answered."""
        self._stopping.set()
        for thread in self._threads:
            thread.join(2 * PATIENCE)
            assert not thread.is_alive(), "every request ends"

    def _ask(self, host: HostOfWorkers, client: int) -> None:
        numbers = count(1)
        while not self._stopping.wait(self._pause):
            number = next(numbers)
            key = f"a{host.number}.{client}-{number}"
            kind = "/locked" if client == 0 else "/count" if number % 2 else "/add"
            arguments = {"key": key, "value": number} if kind == "/add" else {"key": "m" if client == 0 else "n"}
            begun = time.monotonic()
            said = host.ask(kind, **arguments)
            ended = time.monotonic()
            with self._account.mutex:
                if kind == "/add":
                    self._note_added(key, number, said)
                else:
                    self._note_counted(str(arguments["key"]), said)
                self._note_served(host, begun, ended, said)

    def _note_added(self, key: str, number: int, said: dict[str, Any]) -> None:
        account = self._account
        if said.get("value") is True:
            account.added[key] = number
        elif "error" not in said:
            account.violations.append(f"{key} was there the first time: it was added twice")
        elif said["error"] in UNKNOWN:
            account.maybe_added[key] = number

    def _note_counted(self, key: str, said: dict[str, Any]) -> None:
        if "error" not in said:
            if said["value"] is not None:
                self._account.totals[key].append(said["value"])
        elif said["error"] in UNKNOWN:
            self._account.unknown[key] += 1

    def _note_served(self, host: HostOfWorkers, begun: float, ended: float, said: dict[str, Any]) -> None:
        account = self._account
        if "pid" in said:
            account.told[said["pid"]], account.lost_history[said["pid"]] = said["told"], said["lost"]
            account.violations += said["wrong"]
        if "error" not in said:
            account.served.setdefault(host.number, []).append((said["pid"], begun, ended))
        else:
            account.errors[said["error"]] += 1
            if said["error"] not in (*UNKNOWN, "NotCommitted", "Refused"):
                account.violations.append(f"{said['error']}: {said['text']}")


@dataclass(frozen=True)
class Kill:
    """The kill of a process."""

    host: int
    pid: int
    at: float


def served_again(account: Told, kill: Kill, kills: list[Kill], every: float) -> list[float]:
    """Return how long each surviving worker of the host took to answer a new request after `kill`.

    Only workers that answered within `every` seconds before the kill are counted. For a worker that never answered
    again, it is the time until it was killed itself, or infinity.
    """
    served = account.served.get(kill.host, [])
    died = {each.pid: each.at for each in kills}
    before = {pid for pid, _, ended in served if kill.at - every <= ended < kill.at <= died.get(pid, inf)} - {kill.pid}
    first: dict[int, float] = {}
    for pid, begun, ended in served:
        if begun >= kill.at:
            first[pid] = min(first.get(pid, inf), ended - kill.at)
    return [first.get(pid, died.get(pid, inf) - kill.at) for pid in before]


@contextmanager
def hosts_of_workers(root: Path, workers: int) -> Iterator[list[HostOfWorkers]]:
    """Start three hosts, and wait until they serve. They are stopped at the end."""
    addresses, http_addresses = own_addresses(3), own_addresses(3)
    with ExitStack() as stack:
        hosts = []
        for number, address in enumerate(addresses):
            peers = [each for each in addresses if each != address]
            hosts.append(
                HostOfWorkers(root, number, http_addresses[number], address=address, peers=peers, **credentials())
            )
            stack.callback(hosts[-1].close)
            command = [sys.executable, "-m", "gunicorn", "--workers", str(workers), "--bind", http_addresses[number]]
            # The log is short, so followers that lag behind need snapshots.
            hosts[-1].start([*command, "tests.worker_application:app"], log_retain=500)
        try:
            for host in hosts:
                wait_until(lambda host=host: "value" in host.ask("/held"), f"host {host.number} serves", PATIENCE)  # type: ignore[misc]
            yield hosts
        except BaseException:
            for host in hosts:
                print(host.log.read_text()[-5000:], file=sys.stderr)
            raise


def run(
    root: Path,
    *,
    seconds: float,
    workers: int = 4,
    every: float = 5.0,
    within: float = 3.0,
    clients: int = 6,
    pause: float = 0.05,
    say: Callable[[str], None] = lambda line: None,
) -> dict[str, Any]:
    account, kills, rng = Told(), list[Kill](), random.Random()
    with hosts_of_workers(root, workers) as hosts:
        load = Clients(hosts, account, clients, pause)
        begun = time.monotonic()
        time.sleep(every / 2)
        while (now := time.monotonic()) - begun < seconds - every / 2:
            host = hosts[len(kills) % len(hosts)]
            of_node = rng.random() < 0.5
            kills.append(
                Kill(host.number, kill_node(host.path) if of_node else host.kill_worker(rng), time.monotonic())
            )
            say(f"{now - begun:6.1f} s  host {host.number}: killed {'the node process' if of_node else 'a worker'}")
            time.sleep(max(begun + every / 2 + len(kills) * every / len(hosts) - time.monotonic(), 0.0))
        time.sleep(every)
        say(f"{time.monotonic() - begun:6.1f} s  the load ends")
        load.stop()
        say(f"{time.monotonic() - begun:6.1f} s  every request has its answer")
        # The locks of killed workers are released when their ttl of two seconds ends.
        wait_until(lambda: hosts[0].ask("/held").get("value") == 0, "no lock is held and no lease is open", PATIENCE)
        say(f"{time.monotonic() - begun:6.1f} s  nothing is held")
        for host in hosts:
            account.violations += host.end()
        say(f"{time.monotonic() - begun:6.1f} s  all have ended")
        content = final(hosts, account)
    return summary(account, kills, content, every, within)


def final(hosts: list[HostOfWorkers], account: Told) -> dict[str, Any]:
    """Open the hosts' directories in this process after the workers have ended. Check that they are equal, and return
    their content."""
    with ExitStack() as stack:
        dicts = [stack.enter_context(ReplicatedDict[str, Any](**host.config, timeout=PATIENCE)) for host in hosts]
        for d in dicts:
            d.barrier()
            if d.locks() or d.status().leases:
                account.violated(f"locks or leases are left: {d.locks()}, {d.status().leases}")
        contents = [list(d.items()) for d in dicts]
    if any(content != contents[0] for content in contents):
        account.violated("the hosts differ")
    return dict(contents[0])


def summary(account: Told, kills: list[Kill], content: dict[str, Any], every: float, within: float) -> dict[str, Any]:
    lost = account.lost(content)
    counters = {}
    for key, totals in account.totals.items():
        counters[key] = account.adds_up(key, content.get(key, 0), len(totals), account.unknown[key])
        if len(set(totals)) < len(totals):
            account.violated(f"{key} had a value twice: {counters[key]}")
    again = []
    for kill in kills:
        again += [(seconds, kill) for seconds in served_again(account, kill, kills, every)]
    for seconds, kill in again:
        if seconds > within:
            account.violated(f"a worker of host {kill.host} was served {seconds:.2f} s after the kill of {kill.pid}")
    times = sorted(seconds for seconds, _ in again)
    return {
        "kills": len(kills),
        "requests_answered": sum(map(len, account.served.values())),
        "added_and_kept": len(account.added) - len(lost),
        "lost": len(lost),
        "counters": counters,
        "errors": dict(account.errors),
        "told": sum(account.told.values()),
        "watches_begun_anew": sum(account.lost_history.values()),
        "served_again": {"median": round(median(times), 3), "p90": round(times[int(len(times) * 0.9)], 3),
                         "most": round(times[-1], 3)} if times else {},
        "violations": account.violations[:20],
    }  # fmt: skip
