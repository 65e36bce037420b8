"""`ReplidictChannel`: kombu's queues, bindings and acknowledgements, on the dict's queues.

A message is a job whose value is the message as JSON. The consumer holds the job until it acknowledges the message.
"""

from __future__ import annotations

import os
import re
import sys
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from queue import Empty
from types import SimpleNamespace
from typing import Any, TypeAlias

from kombu.transport import virtual
from kombu.utils import json
from typing_extensions import override

from replidict import DictFull, DiskFull
from replidict.api.for_adapters import BATCH_MAX, Prefetched, Prefetcher, has_failed, has_token, prefetcher_of
from replidict.contrib.celery.broadcasts import BroadcastListener, broadcast, is_pattern
from replidict.contrib.celery.site import PAGE, Dict, MessageTooLarge, Site, is_in_task, logger
from replidict.contrib.celery.worker import note_refused_retry
from replidict.contrib.opened import in_use

Payload: TypeAlias = dict[str, Any]
"""A message as kombu's virtual transports represent it."""

TRANSIENT = 1
"""The delivery mode of events."""

HELD_MAX = 100
"""If a worker with a token holds this many messages, further tasks wait for their ETA in the queue. Otherwise they
could use up the 10,000 jobs that all workers of the token may hold together."""

SENDER_SHARE, TASK_SHARE = 0.9, 0.97
"""How much of the dict's limit may be in use when a program, or a running task, sends a message. The rest is for
results and retries. Celery would lose those, and their callers would wait for ever."""

CHECKS_PER_LIMIT = 10_000
"""How often a channel looks at the size of the dict while it sends as many bytes as the dict's limit."""


class ReplidictChannel(virtual.Channel):
    """A channel of `ReplidictTransport`."""

    supports_fanout = True
    do_restore = False  # kombu would put copies of unacknowledged messages; `close` gives the jobs back instead

    def __init__(self, connection: Any, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._site: Site = connection.site
        self._wake: Callable[[], None] = connection.wake
        self._pid = os.getpid()
        self._prefetcher: Prefetcher | None = None
        self._held_max = sys.maxsize
        self._bytes_until_check = 0
        self._consumed: dict[str, tuple[str, bool]] = {}  # the name and `no_ack` of each queue, by prefix
        self._jobs: dict[str, Prefetched] = {}  # the unacknowledged messages, by delivery tag
        self._listeners: dict[str, dict[tuple[str, str], BroadcastListener]] = connection.listeners

    @property
    def client(self) -> SimpleNamespace:
        """Has `llen`, because applications such as pretalx ask Redis's client for the length of a queue."""
        return SimpleNamespace(llen=self._size)

    def _prefix(self, queue: str) -> str:
        return self._site.folder("queues", queue)

    def _lasting_dict(self) -> Dict:
        """Return the dict for this connection's jobs and listeners, and keep it open."""
        if self.connection not in in_use or has_failed(in_use[self.connection]):
            in_use[self.connection] = self._site.open()
        return in_use[self.connection]

    # -- queues and bindings ------------------------------------------------------------------------------------------

    @override
    def _size(self, queue: str) -> int:
        def count(d: Dict) -> int:
            d.barrier()
            counts = d.queue(self._prefix(queue)).counts()
            return counts.waiting + counts.delayed

        return self._site.call(count)

    @override
    def _purge(self, queue: str) -> int:
        def purge(d: Dict) -> int:
            d.barrier()
            prefix, removed = self._prefix(queue), 0
            for state in ("delayed", "waiting"):
                while jobs := d.queue(prefix).scan(state, limit=PAGE):
                    removed += d.delete_many(f"{prefix}{job.number:016}" for job in jobs)
                    if len(jobs) < PAGE:
                        break
            return removed

        return self._site.call(purge)

    @override
    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **kwargs: Any) -> None:
        def delete(d: Dict) -> None:
            d.queue(self._prefix(queue)).destroy()
            d.delete_many(key for key, row in d.scan(self._site.folder("routes", "bindings")) if row[2] == queue)

        if if_empty and self._size(queue):
            return
        if self._has_jobs(queue):
            self._site.call(delete)
        self._stop_listening(queue)
        self.state.queue_bindings_delete(queue)
        self.connection.client.declared_entities.clear()  # or kombu would not declare the queue again

    @override
    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **kwargs: Any
    ) -> None:
        exchange, routing_key = exchange or "amq.direct", routing_key or ""
        self.state.binding_declare(queue, exchange, routing_key, arguments)
        if self._is_broadcast(exchange):
            self._listen(queue)
            return
        key = self._site.folder("routes", "bindings", exchange, queue) + routing_key
        row = list(self.typeof(exchange).prepare_bind(queue, exchange, routing_key, arguments))
        try:
            self._site.call(lambda d: d.get(key) == row or d.set(key, row))
        except (DictFull, DiskFull):
            if self.typeof(exchange).type != "direct" or routing_key != queue:
                raise  # Celery needs no binding for its usual routes, and a worker must start to empty the queues

    @override
    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", *args: Any, **kwargs: Any
    ) -> None:
        exchange, routing_key = exchange or "amq.direct", routing_key or ""
        self.state.binding_delete(queue, exchange, routing_key)
        if self._is_broadcast(exchange):
            self._listen(queue)
        else:
            self._site.call(lambda d: d.delete(self._site.folder("routes", "bindings", exchange, queue) + routing_key))

    @override
    def get_table(self, exchange: str) -> list[tuple[str, ...]]:
        def read(d: Dict) -> list[tuple[str, ...]]:
            d.barrier()
            return [tuple(row) for _, row in d.scan(self._site.folder("routes", "bindings", exchange))]

        return self._site.call(read)

    @override
    def _lookup(self, exchange: str, routing_key: str, default: str | None = None) -> set[str]:
        """Return the queues for a message. kombu would take an exchange that only others have declared for direct."""
        rows = self.get_table(exchange)
        found = {
            queue for key, pattern, queue in rows if (re.match(pattern, routing_key) if pattern else key == routing_key)
        }
        return found or ({self.deadletter_queue} - {None})

    def _is_broadcast(self, exchange: str) -> bool:
        return exchange.endswith(".pidbox") or self.typeof(exchange).type == "fanout"

    def _has_jobs(self, queue: str) -> bool:
        """False for a queue that only receives broadcasts."""
        return {self._is_broadcast(each.exchange) for each in self.state.queue_bindings(queue)} != {True}

    def _listen(self, queue: str) -> None:
        """Give a queue one listener for each kind of broadcast that it is bound to."""
        wanted = {
            (exchange, key if is_pattern(key) or self.typeof(exchange).type != "fanout" else "#")
            for exchange, key, _ in self.state.queue_bindings(queue)
            if self._is_broadcast(exchange)
        }

        def update(_: Dict) -> None:
            listeners = self._listeners.setdefault(queue, {})
            for each in listeners.keys() - wanted:
                listeners.pop(each).close()
            for each in wanted - listeners.keys():
                listeners[each] = BroadcastListener(self._site, self._lasting_dict(), *each, self._wake)

        self._site.call(update, patient=False)

    def _stop_listening(self, queue: str) -> None:
        for listener in self._listeners.pop(queue, {}).values():
            listener.close()

    # -- sending ------------------------------------------------------------------------------------------------------

    @override
    def basic_publish(self, message: Payload, exchange: str, routing_key: str, **kwargs: Any) -> None:
        properties = message["properties"]
        encoding = None if isinstance(message["body"], str) else "base64"
        message["body"], properties["body_encoding"] = self.encode_body(message["body"], encoding)
        properties["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        if not exchange:
            self._put(routing_key, message)
        elif self._is_broadcast(exchange) or self._has_listeners(exchange):
            wait = properties.get("delivery_mode") != TRANSIENT or exchange.endswith(".pidbox")
            self._site.call(lambda d: broadcast(self._site, d, exchange, routing_key or "", json.dumps(message), wait))
        else:
            self.typeof(exchange).deliver(message, exchange, routing_key, **kwargs)

    def _has_listeners(self, exchange: str) -> bool:
        """Whether an exchange that this connection has not declared is a fanout, as for Celery's `Broadcast` queues."""

        def look(d: Dict) -> bool:
            d.barrier()
            return bool(d.scan(self._site.folder("routes", "listeners", exchange), limit=1))

        return exchange not in self.state.exchanges and self._site.call(look)

    @override
    def _put(self, queue: str, message: Payload, **kwargs: Any) -> None:
        # After an unknown outcome, kombu sends the same properties again. A task with an ETA is then still queued.
        unique = (
            message["properties"].setdefault("delivery_tag", uuid.uuid4().hex)
            if message["headers"].get("eta")
            else None
        )
        text, priority = json.dumps(message), self._get_message_priority(message)

        def put(d: Dict) -> None:
            self._bytes_until_check -= len(text)
            if self._bytes_until_check < 0 and not message["headers"].get("retries"):
                self._check_room(d, queue)
            d.queue(self._prefix(queue)).put(text, priority=priority, unique=unique and str(unique))

        try:
            self._site.call(put)
        except (MessageTooLarge, DictFull, DiskFull) as error:
            note_refused_retry(message["headers"], error)
            raise

    def _check_room(self, d: Dict, queue: str) -> None:
        """Raise `DictFull` if the room that is left is needed to finish the accepted tasks."""
        status, share = d.status(), TASK_SHARE if is_in_task() else SENDER_SHARE
        if (limit := status.max_dict_bytes) and status.dict_bytes > share * limit:
            d.barrier()  # the size may be out of date
            if (size := d.status().dict_bytes) > share * limit:
                raise DictFull(
                    f"the message for the queue {queue!r} was not sent: the dict has {size:,} of at most {limit:,} "
                    "bytes, and the rest is kept for running tasks. Let the workers catch up, delete keys, or give the "
                    "members more memory or a higher max_dict_bytes"
                )
        self._bytes_until_check = (limit or 0) // CHECKS_PER_LIMIT

    # -- receiving ----------------------------------------------------------------------------------------------------

    def _started(self) -> Prefetcher:
        if self._prefetcher is None:
            d = self._lasting_dict()
            self._room(0)  # creates `qos`, before another thread can
            self._prefetcher = prefetcher_of(d, self._site.ttl, self._room, self._wake)
            self._held_max = HELD_MAX if has_token(d) else sys.maxsize
        return self._prefetcher

    def _room(self, held: int) -> int:
        if "can_consume" in vars(self.qos):  # replaced by Celery for `worker_disable_prefetch`
            return int(self.qos.can_consume())
        return max(int(self.qos.prefetch_count) - held, 0) if self.qos.prefetch_count else BATCH_MAX

    @override
    def basic_consume(self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **kwargs: Any) -> None:
        self._listen(queue)
        if self._has_jobs(queue):
            self._site.call(lambda _: self._started().subscribe(self._prefix(queue)), patient=False)
            self._consumed[self._prefix(queue)] = queue, no_ack
        super().basic_consume(queue, no_ack, callback, consumer_tag, **kwargs)
        self._wake()

    @override
    def basic_cancel(self, consumer_tag: str) -> None:
        queue = self._tag_to_queue.get(consumer_tag)
        super().basic_cancel(consumer_tag)
        if queue is not None and self._pid == os.getpid():
            if self._consumed.pop(self._prefix(queue), None):
                self._started().unsubscribe(self._prefix(queue))
            self._stop_listening(queue)

    def step(self) -> bool:
        """Request more jobs if there is room. Returns whether `next_job` has something."""
        return self._prefetcher is not None and self._prefetcher.step()

    def next_broadcast(self) -> tuple[Payload, str] | None:
        """Return a broadcast that has arrived for a consumer, and its queue."""
        for queue in self._active_queues:
            if (payload := self._broadcast_for(queue)) is not None:
                return payload, queue
        return None

    def _broadcast_for(self, queue: str) -> Payload | None:
        for listener in self._listeners.get(queue, {}).values():
            while (text := listener.take()) is not None:
                try:
                    return _parse(text)
                except (ValueError, TypeError, LookupError) as error:
                    logger.error("a broadcast for %r is not a message of Celery, and is ignored: %r", queue, error)
        return None

    def next_job(self) -> tuple[Payload, str] | None:
        """Return a queued message that has arrived for a consumer, and its queue."""
        while self._prefetcher is not None and (job := self._prefetcher.take()) is not None:
            queue, no_ack = self._consumed[job.prefix]
            if (payload := self._accept(job, no_ack)) is not None:
                return payload, queue
        return None

    def _accept(self, job: Prefetched, no_ack: bool) -> Payload | None:
        """Return a job's message, or None if the job was set aside."""
        prefetcher = self._started()
        try:
            payload = _parse(job.value())
        except (ValueError, TypeError, LookupError) as error:
            logger.error("a job of %r is not a message of Celery, and is marked as failed: %r", job.prefix, error)
            prefetcher.fail(job, f"not a message of Celery: {error!r}")
            return None
        if len(self._jobs) >= self._held_max and (delay := _seconds_until_eta(payload)) > 0:
            prefetcher.give_back(job, delay, count=False)
            return None
        if job.attempts > 1:
            payload["properties"]["delivery_info"]["redelivered"] = True
        if no_ack:
            prefetcher.finish(job)
        else:
            self._jobs[payload["properties"]["delivery_tag"]] = job
        return payload

    @override
    def _get(self, queue: str, timeout: float | None = None) -> Payload:
        def take(_: Dict) -> Payload:
            if (payload := self._broadcast_for(queue)) is not None:
                return payload
            while self._has_jobs(queue) and (job := self._started().take_now(self._prefix(queue))) is not None:
                if (payload := self._accept(job, no_ack=False)) is not None:
                    return payload
            raise Empty

        return self._site.call(take, patient=False)

    @override
    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        message = super().basic_get(queue, no_ack=False)
        if message is not None and no_ack:
            self.basic_ack(message.delivery_tag)
        return message

    @override
    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        tags = list(self._jobs) if multiple and delivery_tag in self._jobs else [delivery_tag]
        for tag in tags[: tags.index(delivery_tag) + 1]:
            self._settle(tag, Prefetcher.finish)

    @override
    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        self._settle(delivery_tag, Prefetcher.give_back if requeue else Prefetcher.finish)

    @override
    def basic_recover(self, requeue: bool = False) -> None:
        for tag in list(self._jobs):
            # A task may wait for its ETA through many restarts, and each counted attempt would lengthen its backoff.
            self._settle(tag, partial(Prefetcher.give_back, count=not self.qos.get(tag).headers.get("eta")))

    def has_lost(self, delivery_tag: str) -> bool:
        """Whether an unacknowledged message may have gone to another consumer."""
        return bool(self.closed) or (delivery_tag in self._jobs and self._started().has_lost(self._jobs[delivery_tag]))

    def _settle(self, tag: str, end: Callable[[Prefetcher, Prefetched], None]) -> None:
        self.qos.ack(tag)
        if (job := self._jobs.pop(tag, None)) is not None:
            end(self._started(), job)
            if self.step():
                self._wake()

    @override
    def close(self) -> None:
        if not self.closed and self._prefetcher is not None and self._pid == os.getpid():
            for prefix in self._consumed:
                self._prefetcher.unsubscribe(prefix)
            lost = {tag: job for tag, job in list(self._jobs.items()) if self._prefetcher.has_lost(job)}
            self.basic_recover()
            if self.connection.accepts_acks_after_loss:
                self._jobs = lost
            self._prefetcher.close()
        super().close()


def _parse(text: str) -> Payload:
    """Decode a message, and give it a new delivery tag."""
    payload: Payload = json.loads(text)
    payload["properties"]["delivery_tag"] = uuid.uuid4().hex
    payload["properties"].setdefault("delivery_info", {})
    if (encoding := payload["properties"].get("body_encoding")) not in (None, "base64"):
        raise ValueError(f"unknown body_encoding {encoding!r}")
    return payload


def _seconds_until_eta(payload: Payload) -> float:
    """Return the time until a task is due, or 0 if it has no ETA with a time zone."""
    try:
        return (datetime.fromisoformat(payload["headers"]["eta"]) - datetime.now(UTC)).total_seconds()
    except (KeyError, TypeError, ValueError):
        return 0.0
