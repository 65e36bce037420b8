"""replidict as a system under test."""

from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import asdict
from functools import cached_property
from time import perf_counter
from typing import Any

from benchmarks.support.measure import Operation, cycle_for, summary
from benchmarks.systems.store import ORDER, PLENTY, PRICE, Value
from replidict import Lock, Options, ReplicatedDict, Transaction
lazy from replidict.http import app, server  # they need an extra


def _open(config: dict[str, Any]) -> ReplicatedDict[str, Value]:
    if "connect" in config:
        return ReplicatedDict.connect(config["connect"], timeout=120, copy=config.get("copy", True))
    return ReplicatedDict(
        config["path"],
        address=config.get("address"),
        peers=config.get("peers", ()),
        join=config.get("join"),
        secret=config.get("secret"),
        share=config.get("share", False),
        leader_priority=config.get("leader_priority", 1),
        options=Options(**config.get("options", {})),
    )


class Replidict:
    """A node in this process, or a client that is connected to one."""

    def __init__(self, config: dict[str, Any]) -> None:
        began = perf_counter()
        self.dict = _open(config)
        self._opened_in = perf_counter() - began
        # Use the dict's own methods: one more call would show in the figures of `get`.
        self.set = self.dict.set
        self.try_set = self.dict.set
        self.get = self.dict.get
        self.update = self.dict.update

    def strong_get(self, key: str) -> object:
        return self.dict.get(key, linearizable=True)

    def pipelined_writes(self, keys: list[str], value: Value, in_flight: int, seconds: float) -> dict[str, Any]:
        """Keep writes in flight with `submit`, and return their figures. Raises if a write fails."""
        pending: deque[tuple[float, Future[Any]]] = deque()
        latencies = []

        def wait_for_oldest() -> None:
            submitted, future = pending.popleft()
            future.result()
            latencies.append(perf_counter() - submitted)

        start = perf_counter()
        for key in cycle_for(keys, seconds):
            pending.append((perf_counter(), self.dict.submit(key, value)))
            if len(pending) == in_flight:
                wait_for_oldest()
        while pending:
            wait_for_oldest()
        return summary(latencies, perf_counter() - start) | {"errors": 0}

    def follow(self, key: str) -> Iterator[bytes]:
        """Yield the values that are set under a key from now on. The first one is empty and says that the watch has
        started."""
        with self.dict.watch(key) as watch:
            yield b""
            for change in watch:
                yield from (event.value for event in change.events if isinstance(event.value, bytes))

    def move(self, source: str, target: str) -> int:
        """Move 1 from one number to another in a transaction. Returns how often its body ran."""
        runs = 0

        def body(t: Transaction[str, Any]) -> None:
            nonlocal runs
            runs += 1
            t[source] = b"%d" % (int(t[source]) - 1)
            t[target] = b"%d" % (int(t[target]) + 1)

        self.dict.transact(body)
        return runs

    def prepare_call(self, call: str, value: bytes) -> Operation:
        """Return a function that makes one of the calls of `suite/calls.py`. It takes the call's name as its key."""
        d: ReplicatedDict[str, Any] = self.dict
        d[call] = {"increment": 0, "edit": [value]}.get(call, value)
        lock = d.lock(call)
        queue = d.queue("calls/")

        def reverse(t: Transaction[str, Any], key: str) -> None:
            t[key] = t[key][::-1]

        def edit(key: str) -> None:
            with d.edit(key) as values:
                values[0] = values[0][::-1]

        def hold_lock(_key: str) -> None:
            lock.acquire()
            lock.release()

        def run_job(_key: str) -> None:
            queue.put(value)
            queue.get().done()

        operations: dict[str, Operation] = {
            "write": lambda key: d.set(key, value),
            "increment": d.increment,
            "transact": lambda key: d.transact(reverse, key),
            "edit": edit,
            "lock": hold_lock,
            "job": run_job,
        }
        return operations[call]

    def prepare_counter(self, call: str) -> Operation:
        """Return a function that makes one of the calls of `suite/counters.py`. It takes the key of an order."""
        d: ReplicatedDict[str, Any] = self.dict
        numbers = d.sub("numbers/", type=int)
        numbers["balance"] = PLENTY

        def order(t: Transaction[str, Any], key: str) -> None:
            t[key] = ORDER
            if call != "order":
                t.sub(numbers).increment("balance", -PRICE, minimum=0, returning=call.endswith("reads"))

        increments: dict[str, Operation] = {
            "plain": lambda _: d.increment("count"),
            "typed": lambda _: numbers.increment("count"),
            "bounded": lambda _: d.increment("count", maximum=PLENTY),
        }
        return increments.get(call, lambda key: d.transact(order, key))

    def http_put(self, key: str, text: str) -> dict[str, str]:
        """Return the parts of an HTTP request that stores a value."""
        return {"address": self._http_address, "method": "PUT", "path": f"/kv/{key}", "body": text}

    @cached_property
    def _http_address(self) -> str:
        """Serve the dict as `replidict serve` does, until this process ends."""
        bound = server.listening(":0")
        server.HttpServer(app.application(self.dict, None), bound, Options()).start()
        host, port = bound.getsockname()
        return f"{host}:{port}"

    def lock(self, name: str) -> Lock:
        """Return a lock that is not acquired yet."""
        return self.dict.lock(name)

    def barrier(self) -> None:
        self.dict.barrier(timeout=120)

    def status(self) -> dict[str, Any]:
        status = self.dict.status()
        if status.role == "stopped":
            self.barrier()  # raises the error that has stopped the node
        return asdict(status) | {"opened_in": self._opened_in}
