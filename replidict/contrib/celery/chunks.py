"""Stores a worker's message in chunks if it exceeds `max_value_bytes`, as a chord's callback with many results may.

In the dict's keys, in a stub and in the header, the chunks are called "pieces".

Rules:

1. A program's message is refused if it is too large, and so is a retry that has outgrown the limit. But a worker's
   other messages have no caller who could send less, so their text is stored in chunks.
2. The job is then a *stub*, which names the chunks. They are removed when the job is, or else when they expire.
3. If the chunks have expired, the consumer gets the stub. As a task it has an unknown name, and as a result of
   `rpc://` it is a failure. Either way, nobody waits for ever.
"""

import uuid
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

from kombu.utils import json

from replidict import NotCommitted, ReplidictError
from replidict.contrib.celery.etas import seconds_until_eta
from replidict.contrib.celery.site import ClusterAccess, Dict, is_in_task
from replidict.errors import ValueTooLarge

type Payload = dict[str, Any]
"""A message as kombu's virtual transports represent it."""

HEADER = "replidict_pieces"
"""The header with the id of a message's chunks. Celery copies it to the task's retries."""

LIFETIME = 7 * 86_400.0
"""For how many seconds after its ETA a message's chunks are kept."""

UNREADABLE = "this message was stored in pieces, which have expired"

is_sending_callback = ContextVar("replidict.celery.is_callback", default=False)
"""Set while a chord's callback is sent. That message may have any size, even outside of a task."""


def may_be_split(message: Payload) -> bool:
    """Whether a message may be stored in chunks: a worker sends it, and if it is a retry, it was split before."""
    headers = message["headers"]
    return HEADER in headers if headers.get("retries") else is_sending_callback.get() or is_in_task()


def write_in_chunks(text: str, write: Callable[[int, str], object]) -> None:
    """Call `write` with the offset and the text of each chunk. Chunks get smaller while it raises `ValueTooLarge`."""
    start = 0
    size = len(text) // 2 + 1
    while start < len(text):
        try:
            write(start, text[start : start + size])
            start += size
        except ValueTooLarge:
            size //= 2
            if not size:
                raise


def chunks_of(payload: Payload) -> str | None:
    """Return the id of a stub's chunks, or None for any other message."""
    return str(payload["pieces"]) if "pieces" in payload else None


class QueueChunks:
    """The chunks of the messages in one queue."""

    def __init__(self, cluster: ClusterAccess, d: Dict, queue: str) -> None:
        self._cluster = cluster
        self._d = d
        self._queue = queue

    def _folder(self, *name: str) -> Dict:
        return self._d.sub(self._cluster.folder("pieces", self._queue, *name))

    def put(self, message: Payload, put_job: Callable[[str], object]) -> None:
        """Store the chunks of a message, and call `put_job` with its stub."""
        chunks_id = uuid.uuid4().hex
        folder = self._folder(chunks_id)
        text = json.dumps(message | {"headers": message["headers"] | {HEADER: chunks_id}})
        ttl = LIFETIME + min(max(seconds_until_eta(message), 0), 1000 * LIFETIME)
        try:
            write_in_chunks(text, lambda start, chunk: folder.set(str(start), chunk, ttl=ttl))
            put_job(json.dumps(_stub_of(message) | {"pieces": chunks_id, "length": len(text)}))
        except NotCommitted, ValueTooLarge:
            with suppress(ReplidictError):  # they expire
                folder.clear()
            raise

    def read(self, stub: Payload) -> str | None:
        """Return the text of a stub's message, or None if a chunk is missing."""
        folder = self._folder(str(stub["pieces"]))
        text = ""
        while len(text) < stub["length"]:
            if not (chunk := folder.get(str(len(text)), linearizable=True)):
                return None
            text += chunk
        return text

    def remove(self, names: Iterable[str]) -> None:
        """Remove the chunks with these ids."""
        for name in names:
            self._folder(name).clear()

    def destroy_queue(self) -> None:
        """Remove the queue with its jobs and all their chunks."""
        self._d.queue(self._cluster.folder("queues", self._queue)).destroy()
        if self._folder():
            self._folder().clear()


def _stub_of(message: Payload) -> Payload:
    """Return a small message with the same id and properties, which fails its task if the chunks can't be read."""
    task_id = message["headers"].get("id") or message["properties"].get("correlation_id")
    error = {"exc_module": "kombu.exceptions", "exc_type": "DecodeError", "exc_message": [UNREADABLE]}
    failure: Payload = {"task_id": task_id, "status": "FAILURE", "result": error, "traceback": None, "children": []}
    return {
        "body": json.dumps(failure),
        "content-type": "application/json",
        "content-encoding": "utf-8",
        "headers": {"id": task_id, "task": UNREADABLE, "eta": message["headers"].get("eta")},
        "properties": message["properties"] | {"body_encoding": None},
    }
