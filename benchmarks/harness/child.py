"""A process under test, which has a client and does jobs: `python -m benchmarks.harness.child KIND CONFIG`.

It reads requests from stdin and writes answers to stdout, as lines of JSON; `support/processes.py` is the other end.
It exits as soon as its input is closed, so it can't outlive its parent.
"""

import json
import logging
import os
import sys
import threading
from contextlib import suppress
from queue import SimpleQueue
from time import perf_counter, sleep
from typing import Any

from benchmarks.harness.jobs import Jobs
from benchmarks.systems.clients import open_store
from benchmarks.systems.store import Store


def first_read(store: Store, key: str) -> object:
    """Return the value of a key. Retries after errors, because the server may still be starting."""
    deadline = perf_counter() + 60
    while True:
        try:
            return store.get(key)
        except Exception:
            if perf_counter() > deadline:
                raise
            sleep(0.005)


def allow_many_files() -> None:
    """Raise the limit of open files, for the benchmarks that have many clients."""
    if sys.platform == "win32":
        return
    import resource

    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):  # macOS may allow fewer than its hard limit says
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 65536), hard))


def read_requests(requests: SimpleQueue[dict[str, Any]]) -> None:
    """Pass on the parent's requests. When the parent is gone, end this process, even while it is opening its store."""
    # Not `sys.stdin`: Python aborts at exit if a thread is reading from that.
    with open(sys.stdin.fileno(), encoding="utf-8", closefd=False) as lines:
        for line in lines:
            requests.put(json.loads(line))
    # Not `sys.exit`: it would wait for clients that may be waiting for a cluster that is gone.
    os._exit(0)


def main() -> None:
    requests: SimpleQueue[dict[str, Any]] = SimpleQueue()
    threading.Thread(target=read_requests, args=(requests,), daemon=True).start()
    kind = sys.argv[1]
    config = json.loads(sys.argv[2])
    logging.basicConfig(level=logging.CRITICAL)  # the benchmarks kill leaders on purpose
    allow_many_files()
    mutex = threading.Lock()

    def say(message: dict[str, Any]) -> None:
        with mutex:
            sys.stdout.write(json.dumps(message) + "\n")
            sys.stdout.flush()

    start = perf_counter()
    store = open_store(kind, config)
    opened = perf_counter() - start
    greeting: dict[str, Any] = {"opened": opened}
    if "first_key" in config:
        found = first_read(store, config["first_key"])
        greeting |= {"first_read": perf_counter() - start, "found": found is not None}
    jobs = Jobs(store)
    say(greeting)

    def perform(request: dict[str, Any]) -> None:
        try:
            value = getattr(jobs, request["job"])(**request["arguments"])
        except Exception as error:  # noqa: BLE001 -- reported to the parent, which stops
            say({"id": request["id"], "error": f"{type(error).__name__}: {error}"})
        else:
            say({"id": request["id"], "value": value})

    while True:
        threading.Thread(target=perform, args=(requests.get(),), daemon=True).start()


if __name__ == "__main__":
    main()
