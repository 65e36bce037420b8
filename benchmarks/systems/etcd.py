"""etcd as a system under test: a gRPC client of one member. `harness/clusters.py` starts the servers."""

import shutil
import subprocess
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from queue import SimpleQueue
from threading import Lock
from typing import Any

import msgspec

from benchmarks.support.measure import Operation, cycle_for
from benchmarks.support.processes import Failed
from benchmarks.systems import etcd_wire as wire
from benchmarks.systems.etcd_pipeline import run_calls
from benchmarks.systems.store import ORDER, PLENTY, PRICE, Value

TIMEOUT = 10.0
RETRY_TIMEOUT = 0.1  # a write that was passed to a dead leader is never answered, so try again soon

PIPELINED = "etcd, pipelined"
"""The name of etcd in results that were measured with the client of `etcd_pipeline.py`."""

PUT = "/etcdserverpb.KV/Put"
RANGE = "/etcdserverpb.KV/Range"
TXN = "/etcdserverpb.KV/Txn"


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
        self._endpoint = config["endpoint"]
        self._unreachable: Any = grpc.RpcError
        # By default, gRPC waits 1 s to 2 minutes before it reconnects. A restarted member should be found sooner.
        options = [("grpc.initial_reconnect_backoff_ms", 50), ("grpc.max_reconnect_backoff_ms", 200)]
        options.append(("grpc.enable_http_proxy", 0))  # or it would use `http_proxy`, even for this machine
        self._channel = grpc.insecure_channel(
            self._endpoint,
            [*options, ("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)],
        )
        # Without serializers, these methods take and return bytes.
        self._put = self._channel.unary_unary(PUT)
        self._range = self._channel.unary_unary(RANGE)
        self._txn = self._channel.unary_unary(TXN)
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

    def get(self, key: str) -> bytes | None:
        return wire.value_of(self._range(wire.range_request(key.encode(), serializable=True), timeout=TIMEOUT))

    def get_record(self, key: str) -> object:
        """Read a record, which etcd can only store as bytes."""
        encoded = self.get(key)
        assert encoded is not None, "the record was written"
        return msgspec.msgpack.decode(encoded)

    def strong_get(self, key: str) -> object:
        return wire.value_of(self._range(wire.range_request(key.encode(), serializable=False), timeout=TIMEOUT))

    def update(self, pairs: dict[str, Value]) -> None:
        self._txn(_update_request(pairs), timeout=TIMEOUT)

    def pipelined_writes(self, keys: list[str], value: Value, in_flight: int, seconds: float) -> dict[str, Any]:
        requests = [wire.put_request(key.encode(), _bytes(value)) for key in keys]
        return self._checked_writes(PUT, cycle_for(requests, seconds), in_flight)

    def pipelined_updates(self, pieces: list[dict[str, Value]], in_flight: int) -> dict[str, Any]:
        return self._checked_writes(TXN, [_update_request(pairs) for pairs in pieces], in_flight)

    def pipelined_reads(self, keys: list[str], in_flight: int, seconds: float, *, local: bool) -> dict[str, Any]:
        requests = [wire.range_request(key.encode(), serializable=local) for key in keys]
        return run_calls(self._endpoint, RANGE, cycle_for(requests, seconds), in_flight, TIMEOUT)

    def _checked_writes(self, method: str, requests: Iterable[bytes], in_flight: int) -> dict[str, Any]:
        """Time pipelined writes. That client decodes no answer, so check its count against etcd's revision."""
        before = self._revision()
        found = run_calls(self._endpoint, method, requests, in_flight, TIMEOUT)
        written = self._revision() - before
        if written != found["count"]:
            raise Failed(f"the client counted {found['count']:.0f} writes, but etcd's revision rose by {written}")
        return found

    def _revision(self) -> int:
        return wire.revision_of(self._range(wire.range_request(b"any", serializable=False), timeout=TIMEOUT))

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
        """Move 1 from one number to another in a transaction. Returns the number of attempts."""
        return self._transact({source: partial(_plus, -1), target: partial(_plus, 1)})

    def _transact(self, changes: dict[str, Callable[[bytes], bytes]]) -> int:
        """Read the keys, and write what their functions return if none has changed. A conflict returns the new values
        for the next attempt. Returns the number of attempts."""
        names = [key.encode() for key in changes]
        reads = [wire.range_request(name, serializable=True) for name in names]
        response = self._txn(wire.read_request(reads), timeout=TIMEOUT)
        attempts = 0
        while True:
            attempts += 1
            found = wire.read_values(response)
            changed = zip(names, found, changes.values(), strict=True)
            puts = [wire.put_request(name, change(value or b"")) for name, (value, _), change in changed]
            unchanged = zip(names, (revision for _, revision in found), strict=True)
            response = self._txn(wire.txn_request(puts, unchanged, otherwise=reads), timeout=TIMEOUT)
            if wire.succeeded(response):
                return attempts

    def prepare_call(self, call: str, value: bytes) -> Operation:
        """Return a function that makes one of the calls of `suite/calls.py`. It takes the call's name as its key."""
        self.set(call, value)
        lock = self.lock(call)

        def hold_lock(_key: str) -> None:
            lock.acquire()
            lock.release()

        operations: dict[str, Operation] = {
            "write": lambda key: self.set(key, value),
            "transact": lambda key: self._transact({key: lambda old: old[::-1]}),
            "lock": hold_lock,
        }
        return operations[call]

    def prepare_counter(self, call: str) -> Operation:
        """Return a function that makes one of the calls of `suite/counters.py`. It takes the key of an order."""
        if call != "order with a debit":
            return lambda key: self._txn(_counter_request(call, key), timeout=TIMEOUT)
        turn = Lock()  # the callers of this process then neither conflict nor have to read
        balance = PLENTY
        revision = wire.revision_of(self._put(wire.put_request(b"balance", b"%d" % balance), timeout=TIMEOUT))

        def debit(key: str) -> None:
            nonlocal balance, revision
            with turn:
                balance -= PRICE
                puts = [wire.put_request(b"balance", b"%d" % balance), wire.put_request(key.encode(), ORDER)]
                response = self._txn(wire.txn_request(puts, [(b"balance", revision)]), timeout=TIMEOUT)
                assert wire.succeeded(response), "nobody else changes the balance"
                revision = wire.revision_of(response)

        return debit

    def pipelined_counts(self, call: str, keys: list[str], seconds: float) -> dict[str, Any]:
        requests = [_counter_request(call, key) for key in keys]
        return self._checked_writes(TXN, cycle_for(requests, seconds), len(keys))

    def http_put(self, key: str, text: str) -> dict[str, str]:
        """Return the parts of a request to the JSON gateway that stores a value."""
        body = msgspec.json.encode({"key": key.encode(), "value": text.encode()})  # bytes become Base64
        return {"address": self._endpoint, "method": "POST", "path": "/v3/kv/put", "body": body.decode()}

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


def _plus(amount: int, number: bytes) -> bytes:
    return b"%d" % (int(number or 0) + amount)


def _counter_request(call: str, key: str) -> bytes:
    """Return the transaction for an order, or for a count by one. The key's version is the count."""
    if call == "order":
        return wire.txn_request([wire.put_request(key.encode(), ORDER)])
    condition = wire.version_below(b"count", PLENTY) if call == "bounded" else b""
    return condition + wire.txn_request([wire.put_request(b"count", b"") + wire.WITH_PREVIOUS])


def _update_request(pairs: dict[str, Value]) -> bytes:
    return wire.txn_request([wire.put_request(key.encode(), _bytes(value)) for key, value in pairs.items()])


def _bytes(value: Value) -> bytes:
    if isinstance(value, dict):
        return msgspec.msgpack.encode(value)
    return value.encode() if isinstance(value, str) else value
