"""etcd as a system under test: a gRPC client of one member. `harness/clusters.py` starts the servers."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from queue import SimpleQueue
from typing import Any

from benchmarks.systems import etcd_wire as wire
from benchmarks.systems.store import Value

TIMEOUT = 10.0
RETRY_TIMEOUT = 0.1  # a write that was passed to a dead leader is never answered, so try again soon


def binary() -> str | None:
    return shutil.which("etcd") or shutil.which("etcd", path="/usr/bin:/usr/local/bin")


def missing() -> str | None:
    """Return why etcd can't take part, or None if it can."""
    if binary() is None:
        return "etcd is left out: no `etcd` on the PATH (Debian: apt-get install etcd-server)"
    if find_spec("grpc") is None:
        return "etcd is left out: grpcio is not installed (pip install --group bench)"
    return None


def version() -> str:
    path = binary()
    assert path is not None
    output = subprocess.run([path, "--version"], capture_output=True, text=True, check=True).stdout
    return output.splitlines()[0].rpartition(" ")[2]


def server_command(name: str, path: str, client: str, peer: str, cluster: dict[str, str]) -> list[str]:
    """Return the command that starts a member, with default settings except for limits that larger benchmarks would
    exceed."""
    found = binary()
    assert found is not None
    return [
        found,
        *("--name", name, "--data-dir", path, "--initial-cluster-state", "new"),
        *("--listen-client-urls", f"http://{client}", "--advertise-client-urls", f"http://{client}"),
        *("--listen-peer-urls", f"http://{peer}", "--initial-advertise-peer-urls", f"http://{peer}"),
        *("--initial-cluster", ",".join(f"{each}=http://{url}" for each, url in cluster.items())),
        *("--max-txn-ops", "10000", "--max-request-bytes", "33554432", "--quota-backend-bytes", "8589934592"),
        *("--logger", "zap", "--log-level", "error"),
    ]


class Etcd:
    """A client of one member."""

    def __init__(self, config: dict[str, Any]) -> None:
        grpc = import_module("grpc")
        self._unreachable: Any = grpc.RpcError
        # By default, gRPC waits 1 s to 2 minutes before it reconnects. A restarted member should be found sooner.
        options = [("grpc.initial_reconnect_backoff_ms", 50), ("grpc.max_reconnect_backoff_ms", 200)]
        options.append(("grpc.enable_http_proxy", 0))  # or it would use `http_proxy`, even for this machine
        self._channel = grpc.insecure_channel(
            config["endpoint"],
            [*options, ("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)],
        )
        # Without serializers, these methods take and return bytes.
        self._put = self._channel.unary_unary("/etcdserverpb.KV/Put")
        self._range = self._channel.unary_unary("/etcdserverpb.KV/Range")
        self._txn = self._channel.unary_unary("/etcdserverpb.KV/Txn")
        self._watch = self._channel.stream_stream("/etcdserverpb.Watch/Watch")
        self._lease_grant = self._channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        self._lock = self._channel.unary_unary("/v3lockpb.Lock/Lock")
        self._unlock = self._channel.unary_unary("/v3lockpb.Lock/Unlock")
        self._status = self._channel.unary_unary("/etcdserverpb.Maintenance/Status")

    def set(self, key: str, value: Value) -> None:
        self._put(wire.put_request(key.encode(), _bytes(value)), timeout=TIMEOUT)

    def submit(self, key: str, value: Value) -> Any:
        """Start a write, and return gRPC's future of it."""
        return self._put.future(wire.put_request(key.encode(), _bytes(value)), timeout=TIMEOUT)

    def try_set(self, key: str, value: Value) -> None:
        self._put(wire.put_request(key.encode(), _bytes(value)), timeout=RETRY_TIMEOUT)

    def get(self, key: str) -> object:
        return wire.value_of(self._range(wire.range_request(key.encode(), serializable=True), timeout=TIMEOUT))

    def strong_get(self, key: str) -> object:
        return wire.value_of(self._range(wire.range_request(key.encode(), serializable=False), timeout=TIMEOUT))

    def update(self, pairs: dict[str, Value]) -> None:
        puts = [wire.put_request(key.encode(), _bytes(value)) for key, value in pairs.items()]
        self._txn(wire.txn_request(puts), timeout=TIMEOUT)

    def follow(self, key: str) -> Iterator[bytes]:
        """Yield the values that are put under a key from now on. The first one is empty and says that the watch has
        started."""
        requests: SimpleQueue[bytes | None] = SimpleQueue()
        requests.put(wire.watch_request(key.encode()))
        responses = self._watch(iter(requests.get, None))
        next(responses)
        yield b""
        try:
            for response in responses:
                yield from wire.watched_values(response)
        finally:
            responses.cancel()
            requests.put(None)

    def move(self, source: str, target: str) -> int:
        """Move 1 from one number to another: read both, write if neither has changed, else start again. Returns the
        number of attempts."""
        names = [source.encode(), target.encode()]
        reads = wire.read_request([wire.range_request(name, serializable=True) for name in names])
        attempts = 0
        while True:
            attempts += 1
            found = wire.read_values(self._txn(reads, timeout=TIMEOUT))
            changed = zip(names, found, (-1, 1), strict=True)
            puts = [wire.put_request(name, b"%d" % (int(value or 0) + by)) for name, (value, _), by in changed]
            unchanged = zip(names, (revision for _, revision in found), strict=True)
            if wire.succeeded(self._txn(wire.txn_request(puts, unchanged), timeout=TIMEOUT)):
                return attempts

    def lock(self, name: str) -> EtcdLock:
        """Return a lock with its own lease. It is not acquired yet."""
        lease = wire.number_of(self._lease_grant(wire.lease_grant_request(600), timeout=TIMEOUT), 2)
        return EtcdLock(self._lock, self._unlock, wire.lock_request(name.encode(), lease))

    def barrier(self) -> None:
        self.strong_get("barrier")

    def status(self) -> dict[str, Any]:
        try:
            member, leader, term = wire.member_and_leader(self._status(b"", timeout=RETRY_TIMEOUT))
        except self._unreachable:
            return {"is_leader": False, "leader": None}
        return {"is_leader": member == leader != 0, "leader": leader or None, "term": term}


class EtcdLock:
    """A lock of etcd's own lock service (`v3lock`)."""

    def __init__(self, lock: Any, unlock: Any, request: bytes) -> None:
        self._lock = lock
        self._unlock = unlock
        self._request = request
        self._key = b""

    def acquire(self) -> None:
        (self._key,) = wire.parts(self._lock(self._request, timeout=60), 2)

    def release(self) -> None:
        self._unlock(wire.unlock_request(self._key), timeout=TIMEOUT)


def _bytes(value: Value) -> bytes:
    return value.encode() if isinstance(value, str) else value
