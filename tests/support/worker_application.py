"""The application that tests run on servers with several workers: WSGI or ASGI, with a dict that the workers share.

    SHARED_DICT='{"path": ..., "address": ..., "peers": [...], "options": {...}}'
    export SHARED_DICT
    gunicorn tests.support.worker_application:app

With `"connect": [...]` and `"timeout"`, the workers connect to these nodes instead.

Each answer is JSON: the process that served the request, the result, and what this process has found wrong.
"""

import asyncio
import json
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any
from urllib.parse import parse_qsl

from replidict import HistoryLost, Options, ReplicatedDict, ReplidictError

CONFIG = json.loads(os.environ["SHARED_DICT"])
if "connect" in CONFIG:
    d = ReplicatedDict[str, Any].connect(CONFIG["connect"], timeout=CONFIG["timeout"])
else:
    d = ReplicatedDict[str, Any](
        **{"share": True, "timeout": 10.0, **CONFIG, "options": Options(**CONFIG.get("options", {}))}
    )


class Seen:
    """Checks that numbers which only grow never decrease in this process."""

    def __init__(self) -> None:
        self._most: defaultdict[str, int] = defaultdict(int)
        self.wrong: list[str] = []
        self.changes = 0
        self.lost = 0
        """How often the watcher was too slow, or the copy of this process was sent the state again."""
        threading.Thread(target=self._watch, daemon=True).start()

    def read(self, key: str, written: int = 0) -> int:
        """Read a number. `written` is the value that this process has just written, if any."""
        before = max(self._most[key], written)
        found = int(d.get(key, 0))
        if found < before:
            self.wrong.append(f"process {os.getpid()} reads {key} = {found} after it was {before} here")
        self._most[key] = max(before, found)
        return found

    def _watch(self) -> None:
        """Check that each count is reported once and in order."""
        while True:
            last = None
            try:
                with d.watch("n") as watch:
                    for change in watch:
                        for event in change.events:
                            if last is not None and event.value != last + 1:
                                self.wrong.append(f"process {os.getpid()} watched n = {event.value} after {last}")
                            last = event.value
                            self.changes = self.changes + 1
            except HistoryLost:
                self.lost += 1
            except ReplidictError:
                return  # the dict is closed


_seen: dict[int, Seen] = {}


def seen() -> Seen:
    """Return the checks of this process, which begin with its first request."""
    return _seen.get(os.getpid()) or _seen.setdefault(os.getpid(), Seen())


def add(key: str, value: str) -> bool:
    """Store a number under a new key."""
    added = d.add(key, int(value))
    if d.get(key) != int(value):
        seen().wrong.append(f"process {os.getpid()} does not read {key}, which it wrote")
    return added


def count(key: str) -> int:
    """Increment a number."""
    total = int(d.increment(key))
    seen().read(key, total)
    return total


def locked(key: str) -> int | None:
    """Increment a number by reading and writing it under a lock. Returns None if the lock is taken."""
    lock = d.lock("x", ttl=2.0)
    if not lock.acquire(timeout=0.5):
        return None
    try:
        total = seen().read(key) + 1
        d.set(key, total, fence=lock.held)
        seen().read(key, total)
        return total
    finally:
        lock.release()


def held() -> int:
    """Return the number of locks that are held and leases that are open."""
    d.barrier()
    return len(d.locks()) + d.status().leases


WORK: dict[str, Callable[..., object]] = {"/add": add, "/count": count, "/locked": locked, "/held": held}


def respond(path: str, query: str) -> bytes:
    """Do what the path says, and return the result as JSON."""
    mine = seen()
    found: dict[str, object] = {"pid": os.getpid(), "changes": mine.changes, "lost": mine.lost}
    try:
        found["value"] = WORK[path](**dict(parse_qsl(query)))
    except (ReplidictError, RuntimeError) as error:
        found["error"] = type(error).__name__
        found["text"] = str(error)
    found["wrong"] = mine.wrong
    mine.wrong = []
    return json.dumps(found).encode()


def app(environ: dict[str, Any], start_response: Callable[[str, list[tuple[str, str]]], object]) -> Iterable[bytes]:
    body = respond(environ["PATH_INFO"], environ["QUERY_STRING"])
    start_response("200 OK", [("Content-Type", "application/json"), ("Content-Length", str(len(body)))])
    return [body]


async def asgi(scope: dict[str, Any], receive: Callable[[], Any], send: Callable[[dict[str, Any]], Any]) -> None:
    if scope["type"] == "lifespan":
        await receive()
        await send({"type": "lifespan.startup.complete"})
        await receive()
        d.close()
        await send({"type": "lifespan.shutdown.complete"})
        return
    query = scope["query_string"].decode()
    if scope["path"] == "/count":
        await d.aio.increment("other")
    body = await asyncio.to_thread(respond, scope["path"], query)
    length = (b"content-length", str(len(body)).encode())
    await send({"type": "http.response.start", "status": 200, "headers": [length]})
    await send({"type": "http.response.body", "body": body})
