"""The scenario of docs/operations/containers.md: three machines, each with a node in a container whose ports are
published.

`test_deploy` runs `python -m tests.docs.machines DIRECTORY` in new network, mount, process and host name namespaces.
So all traffic stays there, and everything disappears with them. A machine is a network namespace on a bridge. Its
container is another one behind it, in which the machine's name resolves to the container's own address.
"""

import json
import re
import shutil
import signal
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from http.client import HTTPException
from itertools import cycle
from pathlib import Path

import yaml

from tests.support.clusters import wait_until
from tests.support.namespaces import ip, make_bridge
from tests.support.serving import COMMAND, ROOT, environment

SERVICE = yaml.safe_load((ROOT / "deploy" / "machine.yaml").read_text())["services"]["node"]
NAMES = ["db-a", "db-b", "db-c"]

PUBLISH = """
import asyncio, sys
async def pump(source, target):
    try:
        while data := await source.read(1 << 16):
            target.write(data)
            await target.drain()
    except OSError:
        pass
    finally:
        target.close()
def forward(port):
    async def accept(reader, writer):
        try:
            there, back = await asyncio.open_connection(sys.argv[1], port)
        except OSError:
            writer.close()
            return
        await asyncio.gather(pump(reader, back), pump(there, writer))
    return accept
async def main():
    servers = [await asyncio.start_server(forward(port), "0.0.0.0", port) for port in (8001, 9001)]
    await asyncio.gather(*(server.serve_forever() for server in servers))
asyncio.run(main())
"""
"""Forwards the published ports to a container, as Docker's proxy does."""

CONTAINER = 'mount --bind "$1" /etc/hosts && hostname "$2" && shift 2 && exec "$@"'


class Server:
    """A node that serves HTTP on port 8001 of `address`. Its token is in the folder `secrets` of `root`."""

    name: str
    address: str
    root: Path

    def ask(self, path: str, data: bytes | None = None) -> bytes | None:
        """Send a request to the node. Returns the answer, or None if the request fails."""
        token = (self.root / "secrets" / "token").read_text().strip()
        host = f"[{self.address}]" if ":" in self.address else self.address
        request = urllib.request.Request(
            f"http://{host}:8001{path}", data, {"Authorization": f"Bearer {token}"},
            method="GET" if data is None else "PUT",
        )  # fmt: skip
        try:
            with urllib.request.urlopen(request, timeout=15) as answer:
                return bytes(answer.read())
        except OSError, HTTPException:
            return None


class Machine(Server):
    """A machine and its container."""

    def __init__(self, root: Path, number: int) -> None:
        self.name = NAMES[number - 1]
        self.number = number
        self.root = root
        self.address = ""
        self._starts = 0
        self._running: list[subprocess.Popen[bytes]] = []  # the proxy that publishes the ports, and the node
        (root / self.name).mkdir()
        for there in (self.name, f"{self.name}-container"):
            ip(f"netns add {there}")
            ip(f"-n {there} link set lo up")
        ip(f"link add lan{number} type veth peer name eth0 netns {self.name}")
        ip(f"link set lan{number} master lan up")
        ip(f"-n {self.name} link add docker0 type veth peer name eth0 netns {self.name}-container")
        ip(f"-n {self.name} addr add 172.17.{number}.1/24 dev docker0")
        ip(f"-n {self.name} link set docker0 up")
        forward = "echo 1 > /proc/sys/net/ipv4/ip_forward"
        subprocess.run(["ip", "netns", "exec", self.name, "sh", "-c", forward], check=True)

    def move(self, network: int) -> None:
        self.address = f"10.0.{network}.{self.number}"
        ip(f"-n {self.name} addr flush dev eth0")
        ip(f"-n {self.name} addr add {self.address}/16 dev eth0")
        ip(f"-n {self.name} link set eth0 up")

    def start(self, machines: list[Machine]) -> None:
        """Start a new container, whose address differs from that of the last one."""
        self._starts += 1
        container = f"{self.name}-container"
        inside = f"172.17.{self.number}.{self._starts + 1}"
        ip(f"-n {container} addr flush dev eth0")
        ip(f"-n {container} addr add {inside}/24 dev eth0")
        ip(f"-n {container} link set eth0 up")
        ip(f"-n {container} route add default via 172.17.{self.number}.1")
        for other in machines:
            if other is not self:  # takes the place of NAT, so that answers find the container
                ip(f"-n {self.name} route replace 172.17.{other.number}.0/24 via {other.address}")
        hosts = self.root / self.name / "hosts"
        known = [f"{inside if each is self else each.address} {each.name}\n" for each in machines]
        hosts.write_text("".join(["127.0.0.1 localhost\n", *known]))
        command = self._for_here(SERVICE["command"]).split()
        settings = {name: self._for_here(value) for name, value in SERVICE["environment"].items()}
        self._running = [
            subprocess.Popen(["ip", "netns", "exec", self.name, sys.executable, "-c", PUBLISH, inside]),
            subprocess.Popen(
                ["ip", "netns", "exec", container, "unshare", "-m", "-u", "sh", "-c", CONTAINER, "-",
                 hosts, self.name, COMMAND, *command],
                env=environment(settings),
            ),
        ]  # fmt: skip

    def _for_here(self, text: str) -> str:
        text = text.replace("${NAME}", self.name)
        return re.sub("/(secrets|data)/", lambda found: f"{self.root}/{found[1].replace('data', self.name)}/", text)

    def stop(self, number: signal.Signals) -> None:
        publishes, node = self._running
        node.send_signal(number)
        node.wait(60)
        publishes.kill()
        publishes.wait(60)


def has_three_voters(server: Server) -> bool:
    members = json.loads(server.ask("/members") or '{"members": []}')["members"]
    return [member["voter"] for member in members] == [True] * 3


def ready(machines: Iterable[Server]) -> None:
    for machine in machines:
        wait_until(lambda machine=machine: machine.ask("/readyz") is not None, f"{machine.name} is ready", 60)  # type: ignore[misc]


@contextmanager
def load(machines: Iterable[Server]) -> Iterator[list[str]]:
    """Write new keys through the machines in turn. Yields the list of the keys that were acknowledged."""
    acknowledged = list[str]()
    over = threading.Event()

    def write() -> None:
        for number, machine in enumerate(cycle(machines)):
            if machine.ask(f"/kv/load{number}", b"x") is not None:
                acknowledged.append(f"load{number}")
            if over.wait(0.01):
                return

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield acknowledged
    finally:
        over.set()
        writer.join()


def main(root: Path) -> None:
    """Create a cluster, replace the containers one by one under load, the first with its volume, then kill all nodes
    and restart them with new addresses."""
    make_bridge("10.0.0.254")
    subprocess.run(["sh", ROOT / "deploy" / "secrets.sh", root / "secrets", *NAMES], check=True, capture_output=True)
    machines = [Machine(root, number) for number in (1, 2, 3)]
    for machine in machines:
        machine.move(0)
    for machine in machines:
        machine.start(machines)
    ready(machines)

    with load(machines) as written:
        for away in machines:
            away.stop(signal.SIGTERM)
            for machine in machines:
                assert machine is away or machine.ask(f"/kv/{away.name}", b"is away") is not None, "the others go on"
            if away is machines[0]:
                shutil.rmtree(root / away.name / "node")
            away.start(machines)
            ready([away])
            wait_until(partial(has_three_voters, away), f"{away.name} is a voter")

    for machine in machines:
        machine.stop(signal.SIGKILL)
    for machine in machines:
        machine.move(1)
    for machine in machines:
        machine.start(machines)
    ready(machines)
    for machine in machines:
        kept = [machine.ask(f"/kv/{name}?consistency=linearizable") for name in NAMES]
        assert kept == [b"is away"] * 3, f"{machine.name} has {kept}"
        assert written and all(machine.ask(f"/kv/{key}") == b"x" for key in written), f"{machine.name} lacks a write"
        assert machine.ask("/kv/back", b"yes") is not None


if __name__ == "__main__":
    main(Path(sys.argv[1]))
