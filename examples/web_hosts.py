"""Starts three hosts with the service in `web_service.py`, with four workers each. The hosts are ports and directories
of this machine. All workers have the same settings and a common counter. The worker that runs the job is killed, and
another one takes over.

    python examples/web_hosts.py [WORKERS]
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/web_hosts.py`

from examples.demo import free_addresses

ROOT = Path(__file__).parent.parent
REQUESTS = 60
TIMEOUT = 60.0  # seconds


class Host:
    """A host with a service. It is started as on a real host, but without credentials, because it uses loopback."""

    def __init__(
        self, directory: str, service: str, workers: int, addresses: list[str], address: str, web: str
    ) -> None:
        self.web = web
        peers = [each for each in addresses if each != address]
        self._arguments = {"path": f"{directory}/{address}", "address": address, "peers": peers}
        name, _, port = web.rpartition(":")
        self._command = [sys.executable, "-m", "uvicorn", "--workers", str(workers), "--host", name, "--port", port]
        self._command += ["--app-dir", str(ROOT), service]
        self._log = Path(directory, f"{address}.log")
        self.start()

    def start(self) -> None:
        with self._log.open("ab") as log:
            self._server = subprocess.Popen(
                self._command,
                env=os.environ | {"SERVICE": json.dumps(self._arguments)},
                stdout=log,
                stderr=log,
                start_new_session=True,  # so that Ctrl-C reaches only this program, which then ends the hosts
            )

    def kill(self) -> None:
        """Kill the server, as a power failure would. The host must have only one worker."""
        self._server.kill()
        self._server.wait()

    def end(self) -> None:
        self._server.terminate()

    def wait(self) -> None:
        self._server.wait()

    def told(self) -> str:
        """Return what the server has logged."""
        return self._log.read_text()


@contextmanager
def three_hosts(service: str, workers: int = 1) -> Iterator[list[Host]]:
    """Run a service on three hosts during the `with` block. If the block raises, print what they have logged."""
    *addresses, first, second, third = free_addresses(6)
    with TemporaryDirectory(prefix="replidict-web-") as directory:
        hosts: list[Host] = []
        try:
            for address, web in zip(addresses, (first, second, third), strict=True):
                hosts.append(Host(directory, service, workers, addresses, address, web))
            yield hosts
        except BaseException:
            print(*(host.told() for host in hosts))
            raise
        finally:
            for host in hosts:
                host.end()
            for host in hosts:
                host.wait()


def ask(web: str, method: str, path: str, body: object = None) -> Any:
    """Return a host's answer to a request. Tries again if the host does not answer, for instance because the worker has
    died."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        connection = HTTPConnection(web, timeout=TIMEOUT)
        try:
            connection.request(method, path, json.dumps(body))
            return json.loads(connection.getresponse().read())
        except (OSError, HTTPException) as error:
            if time.monotonic() > deadline:
                raise SystemExit(f"{web} does not serve: {error}") from error
            time.sleep(0.05)
        finally:
            connection.close()


def wait_until(web: str, path: str, wanted: Any) -> Any:
    """Ask a host until `wanted` accepts its answer, and return the answer."""
    deadline = time.monotonic() + TIMEOUT
    while not wanted(answer := ask(web, "GET", path)):
        if time.monotonic() > deadline:
            raise SystemExit(f"{web}{path} still says {answer}")
        time.sleep(0.05)
    return answer


def tell(webs: list[str]) -> None:
    ask(webs[0], "PUT", "/settings/greeting", "hello")
    for web in webs:
        print(f"{web} has", wait_until(web, "/settings", lambda found: found))
    first = wait_until(webs[0], "/job", lambda found: found["pid"] and found["done"])
    print(f"process {first['pid']} runs the job, and is killed")
    os.kill(first["pid"], signal.SIGKILL)
    answers = [ask(webs[number % len(webs)], "POST", "/count") for number in range(REQUESTS)]
    then = wait_until(webs[0], "/job", lambda found: found["pid"] not in (None, first["pid"]))
    wait_until(webs[0], "/job", lambda found: found["done"] > then["done"])
    print(f"process {then['pid']} goes on with it")
    processes = {answer["pid"] for answer in answers}
    total = max(answer["total"] for answer in answers)
    print(f"{len(answers)} requests, counted {total} times, by {len(processes)} processes of {len(webs)} hosts")


def main(workers: int = 4) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with three_hosts("examples.web_service:app", workers) as hosts:
        tell([host.web for host in hosts])


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
