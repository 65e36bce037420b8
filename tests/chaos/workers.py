"""Gunicorn workers on three hosts serve requests, while every few seconds a worker or the node process of a host is
killed.

The hosts are directories on this machine. These are violations: an acknowledged write is lost or applied twice; a
worker doesn't read its own writes, goes back to an older state, or misses a change or gets it twice; the hosts differ;
a worker takes too long to answer again after a kill; a process, a socket or a lock remains at the end.
"""

import http.client
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from math import inf
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

from replidict import ReplicatedDict
from replidict.testing.cluster import free_addresses
from tests.chaos.account import Account, distribution
from tests.chaos.loops import Loops
from tests.support.clusters import wait_until
from tests.support.processes import ROOT, is_idle
from tests.support.share import is_alive, kill_node, left_nothing_behind, node_processes

TIMEOUT = 60.0
"""Timeout in seconds for steps that are quick unless the machine is busy."""

GONE_WITHIN = 5.0
"""How long a host's processes, locks and sockets may remain after it has ended, in seconds."""

UNKNOWN = ("Died", "OutcomeUnknown", "LockLost", "RuntimeError")
"""Errors after which a write, or some of the writes of a request, may have been applied."""

READY = "takes signals"
"""What uWSGI's processes are set up to print once they handle signals."""


class HostOfWorkers:
    """A host: a directory, and a server with some workers."""

    def __init__(self, root: Path, number: int, http_address: str, **how: object) -> None:
        """`how`: the arguments with which the workers open the dict."""
        self.number = number
        self.path = root / f"h{number}"
        self.address = http_address
        self.log = root / f"log{number}"
        self.config: dict[str, Any] = {"path": str(self.path), **how}
        self._server: subprocess.Popen[bytes] | None = None
        self._interrupted = False
        """Whether the server got a Ctrl-C. Gunicorn's workers then drop the requests that are in progress."""
        self.pids: set[int] = set()
        """Workers that have answered a request."""

    def start(self, command: list[str], **options: object) -> None:
        """Start the server in its own process group."""
        env = {**os.environ, "SHARED_DICT": json.dumps({**self.config, "options": options})}
        with self.log.open("wb") as log:
            self._server = subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log, env=env, process_group=0)

    def ask(self, path: str, **arguments: object) -> dict[str, Any]:
        """Send a request and return the answer. Its `error` is "Refused" if the connection was refused, and "Died" if
        it was lost later."""
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT)
        try:
            connection.connect()
        except OSError:
            return {"error": "Refused"}
        try:
            connection.request("GET", f"{path}?{urlencode(arguments)}")
            response = connection.getresponse()
            text = response.read()
        except OSError, http.client.HTTPException:
            return {"error": "Died"}
        finally:
            connection.close()
        if response.status == 200:
            reply: dict[str, Any] = json.loads(text)
            self.pids.add(reply["pid"])
        else:
            reply = {"error": f"status {response.status}", "text": text.decode(errors="replace")[:300]}
        return {"error": "Died"} if "error" in reply and self._interrupted else reply

    def kill_worker(self, rng: random.Random) -> int:
        """Kill a random worker that has answered a request, with SIGKILL. Returns its pid."""
        found: list[int] = []

        def somebody() -> bool:
            found[:] = [pid for pid in sorted(self.pids) if is_alive(pid)]
            return bool(found)

        wait_until(somebody, f"a worker of host {self.number} serves", TIMEOUT)
        os.kill(pid := rng.choice(found), signal.SIGKILL)
        return pid

    def end(self, how: signal.Signals = signal.SIGTERM, *, group: bool = False) -> list[str]:
        """Stop the server by a signal to its first process, or to the whole process group. Returns a message for
        everything that remains."""
        assert self._server is not None
        self._interrupted = how == signal.SIGINT
        if "uwsgi" in str(self._server.args):
            self.await_signals()
            self.await_idle()
        (os.killpg if group else os.kill)(self._server.pid, how)
        status = self._wait()
        left = [] if status in (0, -how) else [f"host {self.number} ended with status {status}"]
        left += [f"process {pid} of host {self.number} is left" for pid in self.pids if is_alive(pid)]
        try:
            wait_until(lambda: left_nothing_behind(self.path), "nothing is left", GONE_WITHIN)
        except AssertionError:
            left.append(f"{self.path}: a node process, a lock or a socket is left; {node_processes(self.path)}")
        return left

    def await_signals(self) -> None:
        """Wait until uWSGI has recorded three running workers, and all its processes handle signals. A worker that is
        told to stop while it is being started goes on until uWSGI kills it, a minute later."""

        def are_ready() -> bool:
            log = self.log.read_text()
            pids = re.findall(r"awned uWSGI worker \d+ \((?:new )?pid: (\d+)", log)
            return sum(is_alive(int(pid)) for pid in pids) == 3 and log.count(f"\n{READY}") == 1 + len(pids)

        wait_until(are_ready, "uWSGI's processes take signals", TIMEOUT)

    def await_idle(self) -> None:
        """Wait until no worker is still busy with a request that it has answered. uWSGI calls `exit` in its signal
        handler, which deadlocks if the signal has interrupted `free`."""
        workers = list(self.pids)
        wait_until(lambda: all(map(is_idle, workers)), "the workers are idle", TIMEOUT)

    def close(self) -> None:
        """Stop the server if it is still running."""
        if self._server is not None and self._server.poll() is None:
            self._server.terminate()
            self._wait()

    def _wait(self) -> int:
        """Wait until the server has ended, and return its exit status. If that takes too long, kill it."""
        assert self._server is not None
        try:
            return self._server.wait(TIMEOUT)
        except subprocess.TimeoutExpired:
            self._server.kill()
            return self._server.wait()


type Served = tuple[int, float, float]
"""A request that was answered: the worker's pid, and when the request began and ended."""


class Clients(Loops):
    """The load: on each host, one client increments a counter under a lock, and the others add keys and increment a
    counter."""

    def __init__(self, hosts: list[HostOfWorkers], each: int, pause: float) -> None:
        super().__init__()
        self.account = Account()
        self.served: dict[int, list[Served]] = {host.number: [] for host in hosts}
        self._latest: dict[int, dict[str, Any]] = {}  # the last answer of each worker, by its pid
        for host in hosts:
            for client in range(each):
                self.start(self._ask, host, client, pause)

    def _ask(self, host: HostOfWorkers, client: int, pause: float) -> None:
        account = self.account
        for number in self.rounds(pause):
            begun = time.monotonic()
            adds = client > 0 and number % 2 == 0
            if adds:
                reply = host.ask("/add", key=(key := f"a{host.number}.{client}-{number}"), value=number)
            else:
                reply = host.ask("/count" if client else "/locked", key=(key := "n" if client else "m"))
            if "pid" in reply:
                self._latest[reply["pid"]] = reply
                account.violations.extend(reply["wrong"])
            if "error" in reply:
                account.note_error(reply["error"], reply.get("text", ""), (*UNKNOWN, "NotCommitted", "Refused"))
            else:
                self.served[host.number].append((reply["pid"], begun, time.monotonic()))
            # There is no value if the request failed, or if the lock was taken.
            if reply.get("value") is not None or reply.get("error") in UNKNOWN:
                if adds:
                    account.note_add(key, number, reply.get("value"))
                else:
                    account.note_increment(key, reply.get("value"))

    def check(self, content: dict[str, Any]) -> dict[str, Any]:
        """Check the dict's final content against the answers, and return the figures."""
        return {
            **self.account.check(content, "n", "m"),
            "an answer": distribution(ended - begun for each in self.served.values() for _, begun, ended in each),
            "changes watched": sum(reply["changes"] for reply in self._latest.values()),
            "watches begun anew": sum(reply["lost"] for reply in self._latest.values()),
        }


class Kill(NamedTuple):
    """The kill of a process."""

    host: int
    pid: int
    at: float


def served_again(served: Sequence[Served], kill: Kill, kills: list[Kill], every: float) -> list[float]:
    """Return how long each surviving worker of the host took to answer a new request after `kill`.

    Only workers that answered within `every` seconds before the kill are counted. For a worker that never answered
    again, it is the time until it was killed itself, or infinity.
    """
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
    addresses = free_addresses(3)
    http_addresses = free_addresses(3)
    with ExitStack() as stack:
        hosts = []
        for number, address in enumerate(addresses):
            peers = [each for each in addresses if each != address]
            host = HostOfWorkers(root, number, http_addresses[number], address=address, peers=peers)
            hosts.append(host)
            stack.callback(host.close)
            command = [sys.executable, "-m", "gunicorn", "--workers", str(workers), "--bind", host.address]
            # The log is short, so followers that lag behind need snapshots.
            host.start([*command, "tests.support.worker_application:app"], log_retain=500)
        try:
            for host in hosts:
                wait_until(lambda host=host: "value" in host.ask("/held"), f"host {host.number} serves", TIMEOUT)  # type: ignore[misc]
            yield hosts
        except BaseException:
            for host in hosts:
                print(host.log.read_text()[-5000:], file=sys.stderr)
            raise


def run(
    root: Path, *, seconds: float, workers: int, every: float, within: float, clients: int, pause: float
) -> dict[str, Any]:
    kills = list[Kill]()
    rng = random.Random()
    with hosts_of_workers(root, workers) as hosts:
        with Clients(hosts, clients, pause) as load:
            account = load.account
            time.sleep(every / 2)
            while account.elapsed < seconds - every / 2 or len(kills) < len(hosts):
                host = hosts[len(kills) % len(hosts)]
                of_node = rng.random() < 0.5
                pid = kill_node(host.path) if of_node else host.kill_worker(rng)
                kills.append(Kill(host.number, pid, time.monotonic()))
                account.say(f"host {host.number}: killed {'the node process' if of_node else 'a worker'}")
                time.sleep(max(every / 2 + len(kills) * every / len(hosts) - account.elapsed, 0.0))
            time.sleep(every)
            account.say("the load ends")
        account.say("every request has its answer")
        # The locks of killed workers are released when their ttl of two seconds ends.
        wait_until(lambda: hosts[0].ask("/held").get("value") == 0, "no lock is held and no lease is open", TIMEOUT)
        account.say("nothing is held")
        for host in hosts:
            account.violations += host.end()
        account.say("all have ended")
        figures = load.check(final(hosts, account))
    again = [(took, kill) for kill in kills for took in served_again(load.served[kill.host], kill, kills, every)]
    for took, kill in again:
        if took > within:
            account.violated(f"a worker of host {kill.host} was served {took:.2f} s after the kill of {kill.pid}")
    return account.summary({"kills": len(kills), **figures, "served again": distribution(took for took, _ in again)})


def final(hosts: list[HostOfWorkers], account: Account) -> dict[str, Any]:
    """Open the hosts' directories in this process after the workers have ended. Check that they are equal, and return
    their content."""
    with ExitStack() as stack:
        dicts = [stack.enter_context(ReplicatedDict[str, Any](**host.config, timeout=TIMEOUT)) for host in hosts]
        for d in dicts:
            d.barrier()
            if d.locks() or d.status().leases:
                account.violated(f"locks or leases are left: {d.locks()}, {d.status().leases}")
        contents = [list(d.items()) for d in dicts]
    if any(content != contents[0] for content in contents):
        account.violated("the hosts differ")
    return dict(contents[0])
