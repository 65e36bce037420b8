"""The jobs that a benchmark can give to a process under test."""

import asyncio
import mmap
import os
import random
import socket
import sys
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from time import perf_counter, process_time, sleep
from typing import Any

from benchmarks.support.measure import ONE_PASS, mean_microseconds, run_paced, run_threads, summary
from benchmarks.systems.store import Store, Value

SAMPLE = 4096
"""How many keys each thread cycles through, except in `writes` and `reads`."""

MOST_WRITES_PER_SECOND = 30_000
"""`writes` draws enough keys for this rate. With a short list, it would change only a part of a large dict."""

MOST_READ_KEYS = 150_000
"""`reads` draws at most this many keys. With a short list, their values would stay in the processor's cache."""

TEXT = "a short string"

RECORD = {
    "id": 1_234_567,
    "paid": True,
    "customer": {"name": "Example Ltd", "address": {"street": "1 Example Street", "postcode": "12345"}},
    "items": [
        {
            "sku": f"sku-{number:06d}",
            "title": f"The title of item number {number}",
            "quantity": number + 1,
            "price": number + 0.99,
            "tags": ["new", "on sale"],
        }
        for number in range(20)
    ],
}
"""A nested record of about 2 kB."""

SWITCH_INTERVAL = sys.getswitchinterval()


def key_of(number: int) -> str:
    return f"key-{number:08d}"


def value_of(kind: str, size: int) -> Value:
    """Return the "record", or random "text" or "bytes" of this size."""
    if kind == "record":
        return RECORD
    return os.urandom(size // 2).hex() if kind == "text" else os.urandom(size)


class Jobs:
    """The jobs that a child can do: each public method is one."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._stop = threading.Event()
        self._computing: list[threading.Thread] = []
        self._loops = 0
        self._following = threading.Event()
        self._watches: list[Any] = []
        self._random = random.Random(0)

    def status(self) -> dict[str, Any]:
        return {**self._store.status(), "rss": resident_bytes()}

    def cpu_seconds(self) -> float:
        return process_time()

    def scan_seconds(self) -> float:
        """Return how long it takes to read all pairs."""
        store: Any = self._store
        start = perf_counter()
        store.dict.scan()
        return perf_counter() - start

    def writes(
        self,
        *,
        threads: int,
        seconds: float = ONE_PASS,
        count: int = 0,
        kind: str = "bytes",
        value_bytes: int = 100,
        keys: int = 1000,
        pipelined: bool = False,
    ) -> dict[str, Any]:
        """Write to random keys out of `keys`, from several threads, either for `seconds` or `count` times. If
        `pipelined`, one thread keeps as many writes in flight instead."""
        store: Any = self._store  # not every system can pipeline
        value = value_of(kind, value_bytes)
        if not count:
            count = min(int(seconds * MOST_WRITES_PER_SECOND), 5 * keys)  # five draws per key miss under 1% of the keys
        drawn = self._draw(keys, max(count, threads))
        if pipelined:
            return dict(store.pipelined_writes(drawn, value, threads, seconds))
        by_thread = [drawn[number::threads] for number in range(threads)]
        return run_threads(lambda key: store.set(key, value), by_thread, seconds)

    def reads(
        self, *, threads: int, seconds: float, kind: str, keys: int = 1000, pipelined: bool = False
    ) -> dict[str, Any]:
        """Like `writes`, for reads that are "local" or "linearizable", or local reads of a "record"."""
        store: Any = self._store
        drawn = self._draw(keys, max(min(5 * keys, MOST_READ_KEYS), threads))
        if pipelined:
            return dict(store.pipelined_reads(drawn, threads, seconds, local=kind != "linearizable"))
        get_record = getattr(store, "get_record", store.get)  # only etcd leaves the decoding to its caller
        operations = {"local": store.get, "linearizable": store.strong_get, "record": get_record}
        by_thread = [drawn[number::threads] for number in range(threads)]
        return run_threads(operations[kind], by_thread, seconds)

    def calls(self, *, call: str, value_bytes: int, seconds: float) -> dict[str, Any]:
        """Make one of the calls of `suite/calls.py` again and again."""
        store: Any = self._store
        return run_threads(store.prepare_call(call, os.urandom(value_bytes)), [[call]], seconds)

    def counter(self, *, call: str, threads: int, seconds: float, pipelined: bool = False) -> dict[str, Any]:
        """Make one of the calls of `suite/counters.py` from several threads. Each has an order of its own."""
        store: Any = self._store
        keys = [f"orders/{number}" for number in range(threads)]
        if pipelined:
            return dict(store.pipelined_counts(call, keys, seconds))
        return run_threads(store.prepare_counter(call), [[key] for key in keys], seconds)

    def http_put(self, *, value_bytes: int) -> dict[str, str]:
        """Return the `address`, `method`, `path` and `body` of an HTTP request that stores a value on this node."""
        store: Any = self._store
        return dict(store.http_put("put", value_of("text", value_bytes)))

    def _draw(self, keys: int, count: int) -> list[str]:
        """Return `count` random keys out of `keys`."""
        return [key_of(number) for number in self._random.choices(range(keys), k=count)]

    def mean_get(self, *, keys: int = 1000) -> float:
        """Return the mean time of a local `get` in a plain loop, in microseconds."""
        return mean_microseconds(self._store.get, self._draw(keys, 200_000))

    def fill(self, *, keys: int = 1000) -> None:
        """Store a short string under each key."""
        self._store.update({key_of(number): TEXT for number in range(keys)})

    def fill_with_records(self, *, keys: int = 1000) -> None:
        for start in range(0, keys, 20):
            self._store.update({key_of(number): RECORD for number in range(start, start + 20)})

    def load(
        self, *, keys: int, piece: int, threads: int = 1, value_bytes: int = 10, first: int = 0, pipelined: bool = False
    ) -> dict[str, Any]:
        """Store keys by `update`, with `piece` keys in each call. The dicts are made before the clock starts."""
        value: Value = os.urandom(value_bytes)
        pieces = [
            {key_of(number): value for number in range(start, min(start + piece, first + keys))}
            for start in range(first, first + keys, piece)
        ]
        if pipelined:
            store: Any = self._store
            seconds = len(pieces) / store.pipelined_updates(pieces, threads)["per s"]
        else:
            start = perf_counter()
            with ThreadPoolExecutor(threads) as pool:
                list(pool.map(self._store.update, pieces))
            seconds = perf_counter() - start
        return {"entries per s": keys / seconds, "seconds": seconds}

    def load_groups(self, *, keys: int) -> None:
        """Store keys under "users/", each with a prefix of its own, and with values of various sizes."""
        for start in range(0, keys, 1000):
            self._store.update({f"users/{number}/name": bytes(number % 23) for number in range(start, start + 1000)})

    def usage_seconds(self, *, prefix: str) -> float:
        store: Any = self._store
        start = perf_counter()
        self._usage = store.dict.usage(prefix)  # kept, because freeing it is not part of the call
        return perf_counter() - start

    def quota_seconds(self, *, prefix: str, max_bytes: int) -> float:
        """Set the only quota, and return how long it takes until enough keys are evicted."""
        store: Any = self._store
        start = perf_counter()
        store.dict.set_quota(prefix, max_bytes, evict=True, timeout=120)
        while store.dict.quotas(timeout=120)[0].used_bytes > max_bytes:
            threading.Event().wait(0.05)
        return perf_counter() - start

    def begin_new_keys(self) -> None:
        """Add and delete a key in another thread, until `end_new_keys`. Unlike overwriting, that disturbs a scan."""
        store: Any = self._store
        self._usage = None
        self._is_writing = True

        def write() -> dict[str, float]:
            longest = 0.0
            most_cpu = 0.0
            while self._is_writing:
                start = perf_counter()
                cpu = process_time()
                if "users/new" in store.dict:
                    store.dict.delete("users/new", timeout=120)
                else:
                    store.dict.set("users/new", b"", timeout=120)
                longest = max(longest, perf_counter() - start)
                most_cpu = max(most_cpu, process_time() - cpu)
            return {"longest write ms": longest * 1e3, "CPU ms": most_cpu * 1e3}

        self._longest = ThreadPoolExecutor(1).submit(write)

    def end_new_keys(self, *, after: float = 0.0) -> dict[str, float]:
        """Stop writing after so many seconds, and return how long the longest write took."""
        threading.Event().wait(after)
        self._is_writing = False
        return self._longest.result()

    def first_write(self, *, since: float, timeout: float, threads: int = 4) -> float:
        """Retry writes until one is acknowledged. Returns the seconds since the time `since`."""
        store = self._store
        done = threading.Event()
        acknowledged: list[float] = []

        def insist() -> None:
            while not done.wait(0.005) and perf_counter() < since + timeout:
                try:
                    store.try_set("first", b"x")
                except Exception:  # noqa: BLE001 -- there may be no leader yet, so try again
                    continue
                acknowledged.append(perf_counter())
                done.set()

        insisting = [threading.Thread(target=insist) for _ in range(threads)]
        for each in insisting:
            each.start()
        for each in insisting:
            each.join()
        return min(acknowledged) - since if acknowledged else float("inf")

    def barrier(self) -> None:
        self._store.barrier()

    def stamp(self, *, seconds: float) -> int:
        """Write the current time, over and over. Returns the number of writes."""
        end = perf_counter() + seconds
        count = 0
        while perf_counter() < end:
            self._store.set("stamp", repr(perf_counter()).encode())
            count += 1
        self._store.set("stamp", b"over")
        return count

    def told(self) -> dict[str, float]:
        """Watch the times that another process writes with `stamp`. Returns figures of how long they took to arrive."""
        store: Any = self._store  # not every system can be watched
        latencies = []
        values = store.follow("stamp")
        next(values)
        self._following.set()
        for value in values:
            if value == b"over":
                break
            latencies.append(perf_counter() - float(value))
        values.close()
        self._following.clear()
        return summary(latencies, sum(latencies))

    def following(self) -> bool:
        """Wait until `told` has started its watch."""
        return self._following.wait(30)

    def watchers(self, *, count: int) -> None:
        """Keep `count` watches open, each of a key that is never written."""
        store: Any = self._store
        while len(self._watches) > count:
            self._watches.pop().close()
        while len(self._watches) < count:
            watch = store.dict.watch(f"quiet-{len(self._watches)}")
            watch.next(0)
            self._watches.append(watch)

    def drain(self, *, keys: int) -> float:
        """Return how many changes per second a watcher reads when all of them have arrived already."""
        store: Any = self._store
        with store.dict.watch() as watch:
            for number in range(keys):
                store.dict.submit(key_of(number % 1000), b"x" * 100)
            store.dict.set("last", b"")  # returns after all the others are applied
            start = perf_counter()
            count = 0
            while watch.next(0) is not None:
                count += 1
            return count / (perf_counter() - start)

    def never_read(self) -> None:
        """Open a watch of all keys and never read it."""
        store: Any = self._store
        self._watches.append(store.dict.watch())

    def hand_overs(self, *, rounds: int, hold: float) -> list[tuple[float, float]]:
        """Acquire and release a lock that another process wants too, `rounds` times. Returns when it was acquired and
        when its release began. It is held for `hold` seconds each time, so that the other process is waiting by
        then."""
        store: Any = self._store
        lock = store.lock("baton")
        found = []
        for _ in range(rounds):
            lock.acquire()
            had = perf_counter()
            sleep(hold)
            found.append((had, perf_counter()))
            lock.release()
        return found

    def queue(self, *, waiters: int) -> dict[str, float]:
        """Let `waiters` threads wait for a lock, then release it. Returns the mean time of a hand-over and, for
        replidict, the number of commands that it takes."""
        store: Any = self._store
        first = store.lock("queue")
        waiting = [store.lock("queue") for _ in range(waiters)]
        first.acquire()

        def take_turn(lock: Any) -> None:
            lock.acquire()
            lock.release()

        threads = [threading.Thread(target=take_turn, args=(lock,)) for lock in waiting]
        for thread in threads:
            thread.start()
        sleep(2.0)  # until all are waiting; etcd can't tell how many are
        began = store.status().get("commit_index", 0)
        start = perf_counter()
        first.release()
        for thread in threads:
            thread.join()
        took = perf_counter() - start
        found = {"handover ms": took / waiters * 1e3}
        if began:
            found["commands per handover"] = (store.status()["commit_index"] - began) / waiters
        return found

    def clear_numbers(self, *, keys: int) -> None:
        """Set `keys` keys to zero."""
        for start in range(0, keys, 1000):
            self._store.update({key_of(number): b"0" for number in range(start, min(start + 1000, keys))})

    def transactions(self, *, threads: int, seconds: float, keys: int, apart: bool = False) -> dict[str, Any]:
        """Move 1 between neighbouring numbers in transactions, from several threads. Also returns how many percent of
        the runs ended in a conflict. If `apart`, each thread has its own part of the numbers."""
        store: Any = self._store
        runs: list[int] = []  # how often the body of each transaction ran
        part = keys // threads if apart else keys
        after = {key_of(each): key_of(each + 1 if (each + 1) % part else each + 1 - part) for each in range(keys)}
        drawn = samples(threads, part)
        if apart:
            drawn = [[key_of(int(key[4:]) + part * thread) for key in each] for thread, each in enumerate(drawn)]
        found = run_threads(lambda key: runs.append(store.move(key, after[key])), drawn, seconds)
        return {**found, "conflicts %": (sum(runs) - len(runs)) / max(sum(runs), 1) * 100}

    def sum_of_numbers(self, *, keys: int) -> int:
        store: Any = self._store
        return sum(int(store.strong_get(key_of(number))) for number in range(keys))

    def appends(self, *, threads: int, seconds: float) -> dict[str, Any]:
        """Append to one stream from several threads."""
        store: Any = self._store
        stream = store.dict.stream("stream/")
        value = os.urandom(100)
        return run_threads(lambda _: stream.append(value), samples(threads, 1), seconds)

    def jobs(self, *, threads: int, seconds: float, ready: int) -> dict[str, Any]:
        """Take and finish jobs from several threads. Before the clock starts, the queue is filled up to `ready`
        jobs."""
        queue = self._backlog(ready)
        return run_threads(lambda _: queue.get(block=False).done(), samples(threads, 1), seconds)

    def worker(self, *, threads: int, seconds: float, ready: int) -> dict[str, Any]:
        """Like `jobs`, but with `Queue.worker`. The latency is the time from one job of a thread to its next."""
        queue = self._backlog(ready)
        starts: defaultdict[int, list[float]] = defaultdict(list)
        with queue.worker(lambda _: starts[threading.get_ident()].append(perf_counter()), concurrency=threads):
            sleep(seconds)
        took = [then - start for each in starts.values() for start, then in pairwise(each)]
        return summary(took, sum(took) / len(starts)) | {"errors": 0}

    def _backlog(self, ready: int) -> Any:
        store: Any = self._store
        queue = store.dict.queue("jobs/")
        value = os.urandom(100)
        with ThreadPoolExecutor(64) as pool:
            list(pool.map(queue.put, [value] * (ready - len(queue))))
        return queue

    def waiting_workers(self, *, count: int) -> None:
        """Let `count` coroutines wait for jobs that never come."""
        store: Any = self._store
        queue = store.dict.aio.queue("no jobs/")
        waiting = store.dict._runner.copy.machine.coordination.queues.waiting

        async def wait() -> None:
            await asyncio.gather(*(queue.get() for _ in range(count)))

        threading.Thread(target=asyncio.run, args=(wait(),), daemon=True).start()
        while len(waiting) < count:
            sleep(0.01)

    def clear(self, *, prefix: str) -> None:
        """Remove the keys that begin with a prefix."""
        store: Any = self._store
        store.dict.sub(prefix, partial=True).clear()

    def paced(self, *, kind: str, per_second: float | None, seconds: float) -> dict[str, Any]:
        """Write, or read linearizably, from one thread."""
        store = self._store
        value = os.urandom(100)
        operation = {"write": lambda: store.set(key_of(0), value), "read": lambda: store.strong_get(key_of(0))}[kind]
        return run_paced(operation, per_second, seconds)

    def round_trips(self, *, port: int, per_second: float | None, seconds: float) -> dict[str, Any]:
        """Send a byte to an echo server and wait for it, again and again, at the default switch interval."""
        await_default_interval()
        with socket.create_connection(("127.0.0.1", port)) as sock:
            return run_paced(lambda: sock.send(b"!") and sock.recv(1), per_second, seconds)

    def loops_per_second(self, *, seconds: float, undisturbed: bool = False) -> float:
        """Return the throughput of the computing threads. If `undisturbed`, measure at the default switch interval."""
        if undisturbed:
            await_default_interval()
        loops = self._loops
        start = perf_counter()
        sleep(seconds)
        return (self._loops - loops) / (perf_counter() - start)

    def compute(self, *, threads: int) -> None:
        """Run pure-Python busy loops in this process until `calm` is called."""

        def busy() -> None:
            while not self._stop.is_set():
                sum(range(1000))
                self._loops += 1

        self._computing = [threading.Thread(target=busy, daemon=True) for _ in range(threads)]
        for each in self._computing:
            each.start()

    def run_event_loop(self, *, step: float) -> None:
        """Run an event loop that is never idle until `calm` is called. Each step computes for `step` seconds."""

        async def busy() -> None:
            while not self._stop.is_set():
                end = perf_counter() + step
                while perf_counter() < end:
                    pass
                await asyncio.sleep(0)

        self._computing = [threading.Thread(target=asyncio.run, args=(busy(),), daemon=True)]
        self._computing[0].start()

    def calm(self) -> None:
        self._stop.set()
        for each in self._computing:
            each.join()
        self._stop.clear()


def await_default_interval() -> None:
    """Wait until the node has restored the switch interval."""
    while sys.getswitchinterval() != SWITCH_INTERVAL:
        sleep(0.05)


def samples(threads: int, keys: int) -> list[list[str]]:
    """Return a list of keys for each thread. The lists are the same in every run."""
    return [
        [key_of(each) for each in random.Random(number).choices(range(keys), k=SAMPLE)] for number in range(threads)
    ]


def resident_bytes() -> int | None:
    try:
        with open("/proc/self/statm", encoding="ascii") as file:
            return int(file.read().split()[1]) * mmap.PAGESIZE
    except OSError:
        return None
