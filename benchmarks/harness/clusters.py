"""Clusters of the systems under test. Their members can be killed and restarted one by one."""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, override

from benchmarks.support.processes import Child, Program, cpu_seconds, kill_process, wait_until
from benchmarks.systems import etcd, hashicorp, pysyncobj
from replidict.runtime.operating_system import peer_of
from replidict.testing.cluster import free_addresses
from replidict.transport import unix


class Member(ABC):
    """A node and its client."""

    _client: Child | None = None

    @property
    def client(self) -> Child:
        assert self._client is not None, "the member runs"
        return self._client

    @property
    def alive(self) -> bool:
        return self._client is not None

    @property
    @abstractmethod
    def node_pid(self) -> int:
        """The id of the node's process."""

    def signal(self, number: int) -> None:
        """Send a signal to the node's process."""
        os.kill(self.node_pid, number)

    @abstractmethod
    def start(self, **more: Any) -> None:
        """Start the node and its client, without waiting until they are ready."""

    @abstractmethod
    def kill(self) -> None:
        """Kill the node and its client with SIGKILL. Does nothing if they are not running."""


class Embedded(Member):
    """A node that its client starts: replidict, PySyncObj, diskcache, hashicorp/raft. It runs in the client's
    process, except with `share=True`."""

    def __init__(self, kind: str, config: dict[str, Any], program: Path | None = None) -> None:
        self._kind = kind
        self._config = config
        self._program = program

    @property
    @override
    def node_pid(self) -> int:
        if not self._config.get("share"):
            return self.client.pid
        with unix.call(Path(self._config["path"])) as sock:
            _, pid = peer_of(sock)
        assert pid is not None, "Linux reports it"
        return pid

    @override
    def start(self, **more: Any) -> None:
        self._client = Child(self._kind, {**self._config, **more}, self._program)

    @override
    def kill(self) -> None:
        if self._client is None:
            return
        # A node with a process of its own would outlive the client, and still write to its directory.
        node = None
        with suppress(FileNotFoundError, ConnectionRefusedError):  # it is not running
            node = self.node_pid if self._config.get("share") else None
        self._client.kill()
        self._client = None
        if node is not None:
            kill_process(node)


class EtcdMember(Member):
    """An etcd server, and its client in a process of its own."""

    def __init__(self, command: list[str], endpoint: str, output: Path) -> None:
        self._command = command
        self.endpoint = endpoint
        self._output = output
        self._server: Program | None = None

    @property
    @override
    def node_pid(self) -> int:
        assert self._server is not None, "the member runs"
        return self._server.pid

    @override
    def start(self, **more: Any) -> None:
        self._server = Program(self._command, self._output)
        self._client = Child("etcd", {"endpoint": self.endpoint, **more})

    @override
    def kill(self) -> None:
        # Kill the server first, because the time from its death is measured.
        for each in (self._server, self._client):
            if each is not None:
                each.kill()
        self._server = None
        self._client = None


class Cluster:
    """The members of a cluster, or a single one."""

    def __init__(self, system: str, members: list[Member]) -> None:
        self.system = system
        self.members = members

    def start(self) -> None:
        """Start all members, and wait until they agree on a leader and accept writes."""
        for member in self.members:
            member.start()
        for member in self.members:
            member.client.wait_started()
        self.leader().client.call("writes", threads=1, seconds=0.2, keys=1)

    def fill(self, keys: int, value_bytes: int = 100, first: int = 0) -> None:
        """Store the keys that the job `writes` overwrites, from the number `first` on."""
        piece = max(1, 200_000 // (value_bytes + 100))  # about 200 kB in each call
        self.at("leader").call("load", keys=keys, piece=piece, value_bytes=value_bytes, first=first)

    def leader(self) -> Member:
        """Wait until all running members agree on a leader, and return it."""
        found: list[Member] = []

        def agreed() -> bool:
            states = {member: member.client.call("status") for member in self.members if member.alive}
            found[:] = [member for member, state in states.items() if state["is_leader"]]
            return len(found) == 1 and len({state["leader"] for state in states.values()}) == 1

        wait_until(agreed, f"the members of {self.system} agree on a leader", 60)
        return found[0]

    def followers(self) -> list[Member]:
        """Return the running members that don't lead."""
        leader = self.leader()
        return [member for member in self.members if member.alive and member is not leader]

    def at(self, place: str) -> Child:
        """Return the client of the leader, or of a follower."""
        return self.leader().client if place == "leader" else self.followers()[0].client

    def cpu_seconds(self) -> float:
        """Return the CPU time that the nodes have used so far, in user and system mode."""
        return sum(cpu_seconds(member.node_pid) for member in self.members)

    def kill(self) -> None:
        for member in self.members:
            member.kill()


def embedded(
    kind: str, root: Path, count: int, program: Path | None = None, *, pinned: bool = False, **config: Any
) -> list[Member]:
    """Create members that run in the same process as their clients. A single node of replidict has no network. If
    `pinned`, the first member leads, however slow it is."""
    addresses = [None] if kind == "replidict" and count == 1 else free_addresses(count)
    return [
        Embedded(
            kind,
            {
                "path": str(root / f"n{number}"),
                "address": address,
                "peers": [each for each in addresses if each != address],
                **({"leader_priority": int(number == 0)} if pinned else {}),
                **config,
            },
            program,
        )
        for number, address in enumerate(addresses)
    ]


def raft_members(root: Path, count: int) -> list[Member]:
    program = root / "hashicorp-raft"
    hashicorp.build(program)
    return embedded("hashicorp/raft", root, count, program)


def etcd_members(root: Path, count: int) -> list[Member]:
    addresses = free_addresses(2 * count)
    clients = addresses[:count]
    peers = addresses[count:]
    cluster = {f"n{number}": peer for number, peer in enumerate(peers)}
    return [
        EtcdMember(etcd.server_command(name, str(root / name), client, peer, cluster), client, root / f"{name}.output")
        for (name, peer), client in zip(cluster.items(), clients, strict=True)
    ]


_MEMBERS: dict[str, Callable[..., list[Member]]] = {
    "replidict": partial(embedded, "replidict"),
    **{name: partial(embedded, "PySyncObj", settings=settings) for name, settings in pysyncobj.SETTINGS.items()},
    "etcd": etcd_members,
    "hashicorp/raft": raft_members,
    "diskcache": partial(embedded, "diskcache"),
}


@contextmanager
def cluster(directory: Path, system: str, count: int = 3, **config: Any) -> Iterator[Cluster]:
    """Start a cluster in a directory of its own. At the end, kill it and remove the directory."""
    with TemporaryDirectory(prefix="cluster-", dir=directory) as root:
        found = Cluster(system, _MEMBERS[system](Path(root), count, **config))
        try:
            found.start()
            yield found
        finally:
            found.kill()


def address_of(client: Child) -> str:
    return str(client.call("status")["address"])


@contextmanager
def connected(address: str, **more: Any) -> Iterator[Child]:
    """Start a process that is connected to the replidict node at this address."""
    child = Child("replidict", {"connect": address, **more})
    try:
        child.wait_started()
        yield child
    finally:
        child.kill()
