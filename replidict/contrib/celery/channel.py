"""`ReplidictChannel`: kombu's queues, bindings and acknowledgements, on the dict's queues.

A message is a job whose value is the message as JSON. The consumer holds the job until it acknowledges the message.
"""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from json import JSONDecoder
from queue import Empty
from types import SimpleNamespace
from typing import Any, override

from kombu.exceptions import OperationalError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils import json

from replidict import DictFull, DiskFull, JobCounts, ReplidictError
from replidict.api.for_adapters.dicts import has_failed, has_token
from replidict.api.for_adapters.messaging import prefetcher_of, remove_jobs
from replidict.api.for_adapters.settings import BATCH_MAX, Prefetched, Prefetcher
from replidict.contrib.celery.broadcasts import BroadcastListener, broadcast, is_pattern
from replidict.contrib.celery.chunks import Payload, QueueChunks, chunks_of, may_be_split
from replidict.contrib.celery.etas import EtaLimit
from replidict.contrib.celery.reply_queues import (
    evict_reply_queues,
    forget_reply_queue,
    is_reply_queue,
    making_room,
    renew_reply_queue,
)
from replidict.contrib.celery.room import RoomCheck, label_chain
from replidict.contrib.celery.site import (
    PAGE,
    ClusterAccess,
    ClusterUnavailable,
    Dict,
    MaybeSent,
    MessageTooLarge,
    is_in_task,
    logger,
)
from replidict.contrib.celery.unused_settings import warn_of_unused
from replidict.contrib.celery.worker import is_in_consumer, note_refused_retry
from replidict.contrib.opened import in_use
from replidict.errors import TooManyQueues, ValueTooLarge

TRANSIENT = 1
"""The delivery mode of events."""

_decode = JSONDecoder(object_hook=json.object_hook).decode  # kombu's `loads` builds a decoder for each message


class ReplidictChannel(virtual.Channel):
    """A channel of `ReplidictTransport`."""

    supports_fanout = True
    do_restore = False  # kombu would put copies of unacknowledged messages; `close` gives the jobs back instead

    def __init__(self, connection: Any, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._cluster: ClusterAccess = connection.cluster
        self._wake: Callable[[], None] = connection.wake
        self._pid = os.getpid()
        self._prefetcher: Prefetcher | None = None
        self._eta_limit: EtaLimit | None = None
        self._room_check = RoomCheck(self._cluster)
        self._queue_order = connection.client.transport_options.get("queue_order_strategy")
        self._unused_arguments: dict[str, list[str]] = {}  # by queue; warned of once it is used for jobs
        self._declared_for_replies: str | None = None
        self.reply_queues: set[str] = set()
        """The prefixes of the consumed queues of `rpc://`."""
        self._consumed: dict[str, tuple[str, bool]] = {}  # the name and `no_ack` of each queue, by prefix
        self._jobs: dict[str, Prefetched] = {}  # the unacknowledged messages, by delivery tag
        self._chunks: dict[str, tuple[str, str]] = {}  # the queue and the id, for those that have chunks
        self._listeners: dict[str, dict[tuple[str, str], BroadcastListener]] = connection.listeners

    @property
    def client(self) -> SimpleNamespace:
        """Has `llen`, because applications such as pretalx ask Redis's client for the length of a queue."""
        return SimpleNamespace(llen=self._size)

    def _prefix(self, queue: str) -> str:
        return self._cluster.folder("queues", queue)

    def _pinned_dict(self) -> Dict:
        """Return the dict for this connection's jobs and listeners. Listing it in `in_use` keeps it open, even if the
        process's adapters move on to a new dict."""
        if self.connection not in in_use or has_failed(in_use[self.connection]):
            in_use[self.connection] = self._cluster.open()
        return in_use[self.connection]

    # -- queues and bindings ------------------------------------------------------------------------------------------

    @override
    def prepare_queue_arguments(self, arguments: dict[str, Any], **kwargs: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **kwargs)

    @override
    def queue_declare(self, queue: str | None = None, passive: bool = False, **kwargs: Any) -> Any:
        if queue and is_reply_queue(queue, kwargs.get("auto_delete", False)):
            return self._declare_reply_queue(queue, passive, kwargs)
        self._cluster.check_available()
        declared = super().queue_declare(queue, passive, **kwargs)
        # Arguments have no effect. Remember them, to warn once the queue is used for jobs.
        if arguments := kwargs.get("arguments"):
            self._unused_arguments[declared.queue] = list(arguments)
        return declared

    def _declare_reply_queue(self, queue: str, passive: bool, kwargs: dict[str, Any]) -> Any:
        """Declare a queue of the result backend `rpc://`, and renew its lifetime, because Celery never deletes it."""
        arguments = kwargs.get("arguments") or {}
        self._declared_for_replies = queue  # `basic_consume` and `queue_bind` check this
        try:
            self._cluster.check_available()
            expires = (arguments.get("x-expires") or 0) / 1000  # from milliseconds
            self._cluster.call(partial(renew_reply_queue, self._cluster, queue, expires))
            return super().queue_declare(queue, passive, **kwargs)
        except ClusterUnavailable as error:
            raise OperationalError(str(error)) from error  # `delay()` would retry a connection error for ever

    def _warn_of_arguments(self, queue: str) -> None:
        if queue in self._unused_arguments:
            warn_of_unused("the queue argument", self._unused_arguments.pop(queue))

    def _counts(self, queue: str) -> JobCounts:
        def count(d: Dict) -> JobCounts:
            d.barrier()
            return d.queue(self._prefix(queue)).counts()

        return self._cluster.call(count)

    @override
    def _size(self, queue: str) -> int:
        return self._counts(queue).waiting  # with Redis, workers would hold the delayed jobs

    @override
    def _purge(self, queue: str) -> int:
        """Remove the jobs that no worker holds, with their chunks. Returns how many."""

        def purge(d: Dict) -> int:
            d.barrier()
            prefix = self._prefix(queue)
            removed = 0
            for state in ("delayed", "waiting"):
                after = 0
                while jobs := d.queue(prefix).scan(state, after=after, limit=PAGE):
                    removed += remove_jobs(d, prefix, [job.number for job in jobs])
                    chunk_ids = [_chunks_in(job.value) for job in jobs]
                    QueueChunks(self._cluster, d, queue).remove(filter(None, chunk_ids))
                    if len(jobs) < PAGE:
                        break
                    after = jobs[-1].number
            return removed

        return self._cluster.call(purge)

    @override
    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **kwargs: Any) -> None:
        def delete(d: Dict) -> None:
            QueueChunks(self._cluster, d, queue).destroy_queue()
            bindings = d.scan(self._cluster.folder("routes", "bindings"))
            d.delete_many(key for key, row in bindings if row[2] == queue)  # a row is [routing key, pattern, queue]

        if if_empty:
            counts = self._counts(queue)
            if counts.waiting or counts.delayed:
                return
        if self._is_job_queue(queue):
            self._cluster.call(delete)
        self._stop_listening(queue)
        self.state.queue_bindings_delete(queue)
        self.connection.client.declared_entities.clear()  # or kombu would not declare the queue again

    @override
    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **kwargs: Any
    ) -> None:
        exchange = exchange or "amq.direct"
        routing_key = routing_key or ""
        self.state.binding_declare(queue, exchange, routing_key, arguments)
        warn_of_unused("the binding argument", arguments or ())
        if self._declared_for_replies == queue:
            self._declared_for_replies = None  # it only looked like a reply queue of `rpc://`, which binds none
            self._cluster.call(partial(forget_reply_queue, self._cluster, queue))
        if self._is_broadcast(exchange):
            self._unused_arguments.pop(queue, None)  # broadcasts are not stored, so they need no expiry and no limit
            self._update_listeners(queue)
        else:
            self._store_binding(queue, exchange, routing_key, arguments)

    def _store_binding(self, queue: str, exchange: str, routing_key: str, arguments: Any) -> None:
        key = self._cluster.folder("routes", "bindings", exchange, queue) + routing_key
        row = list(self.typeof(exchange).prepare_bind(queue, exchange, routing_key, arguments))

        def store(d: Dict) -> None:
            if d.get(key, linearizable=True) != row:
                d.set(key, row)

        try:
            self._cluster.call(store)
        except DictFull, DiskFull:
            # Celery needs no binding for its usual routes, and a worker must start to empty the queues.
            is_usual_route = self.typeof(exchange).type == "direct" and routing_key == queue
            if not is_usual_route:
                raise

    @override
    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", *args: Any, **kwargs: Any
    ) -> None:
        exchange = exchange or "amq.direct"
        routing_key = routing_key or ""
        self.state.binding_delete(queue, exchange, routing_key)
        if self._is_broadcast(exchange):
            self._update_listeners(queue)
        else:
            self._cluster.call(
                lambda d: d.delete(self._cluster.folder("routes", "bindings", exchange, queue) + routing_key)
            )

    @override
    def get_table(self, exchange: str) -> list[tuple[str, ...]]:
        def read(d: Dict) -> list[tuple[str, ...]]:
            d.barrier()
            return [tuple(row) for _, row in d.scan(self._cluster.folder("routes", "bindings", exchange))]

        return self._cluster.call(read)

    @override
    def _lookup(self, exchange: str, routing_key: str, default: str | None = None) -> set[str]:
        """Return the queues for a message. kombu would take an exchange that only others have declared for direct."""
        rows = self.get_table(exchange)
        queues = {
            queue for key, pattern, queue in rows if (re.match(pattern, routing_key) if pattern else key == routing_key)
        }
        return queues or ({self.deadletter_queue} - {None})

    def _is_broadcast(self, exchange: str) -> bool:
        return exchange.endswith(".pidbox") or self.typeof(exchange).type == "fanout"

    def _is_job_queue(self, queue: str) -> bool:
        """False for a queue that only receives broadcasts."""
        return {self._is_broadcast(each.exchange) for each in self.state.queue_bindings(queue)} != {True}

    def _update_listeners(self, queue: str) -> None:
        """Open a listener for each broadcast exchange and pattern that a queue is bound to, and close its other
        ones."""
        # A fanout exchange ignores a plain routing key, so that becomes "#", which matches everything.
        bindings = {
            (exchange, key if is_pattern(key) or self.typeof(exchange).type != "fanout" else "#")
            for exchange, key, _ in self.state.queue_bindings(queue)
            if self._is_broadcast(exchange)
        }

        def update(_: Dict) -> None:
            listeners = self._listeners.setdefault(queue, {})
            for binding in listeners.keys() - bindings:
                listeners.pop(binding).close()
            for binding in bindings - listeners.keys():
                listeners[binding] = BroadcastListener(self._cluster, self._pinned_dict(), *binding, self._wake)

        self._cluster.call(update, wait_out_outage=False)

    def _stop_listening(self, queue: str) -> None:
        for listener in self._listeners.pop(queue, {}).values():
            listener.close()

    # -- sending ------------------------------------------------------------------------------------------------------

    @override
    def basic_publish(self, message: Payload, exchange: str, routing_key: str, **kwargs: Any) -> None:
        """Send a message to the queue `routing_key` if there is no exchange, or else to the exchange's listeners or
        bound queues. During a known outage, this fails quickly, except for a broadcast such as a worker's event."""
        properties = message["properties"]
        encoding = None if isinstance(message["body"], str) else "base64"
        message["body"], properties["body_encoding"] = self.encode_body(message["body"], encoding)
        properties["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        if not (exchange and self._is_broadcast(exchange)):  # events must not wait for this check of the cluster
            self._cluster.check_available()
        if not exchange:
            self._put(routing_key, message)
        elif self._is_broadcast(exchange) or self._is_undeclared_fanout(exchange):
            self._broadcast(message, exchange, routing_key or "")
        else:
            self._route(message, exchange, routing_key)

    def _broadcast(self, message: Payload, exchange: str, routing_key: str) -> None:
        """Send an event, a control command or another fanout message to the current listeners."""
        is_control = exchange.endswith(".pidbox")
        wait = is_control or message["properties"].get("delivery_mode") != TRANSIENT

        def send(d: Dict) -> None:
            broadcast(self._cluster, d, exchange, routing_key, json.dumps(message), wait)

        if not is_control:
            self._cluster.send_once(send, message["headers"].get("id"))
            return
        try:
            self._cluster.call(send)
        except ClusterUnavailable as error:
            is_workers_loop = is_in_consumer.get() and not is_in_task()
            if is_workers_loop or exchange.startswith("reply."):
                raise  # a worker must see a connection error, so that it connects again
            # kombu would retry a connection error for ever.
            raise OperationalError(f"the control command may not have reached the workers: {error}") from error

    def _route(self, message: Payload, exchange: str, routing_key: str) -> None:
        """Put a message into each queue that is bound to its key. Once one has it, kombu must not start again."""
        queues = sorted(self._lookup(exchange, routing_key))
        for sent_count, queue in enumerate(queues):
            try:
                self._put(queue, message)
            except ClusterUnavailable as error:
                if not sent_count:
                    raise
                raise MaybeSent(
                    f"the message was queued in {queues[:sent_count]}, but not in {queues[sent_count:]}: {error}"
                ) from error

    def _is_undeclared_fanout(self, exchange: str) -> bool:
        """Whether this connection has not declared an exchange, but listeners are registered for it. It is then a
        fanout, as for Celery's `Broadcast` queues."""

        def has_listeners(d: Dict) -> bool:
            d.barrier()
            return bool(d.scan(self._cluster.folder("routes", "listeners", exchange), limit=1))

        return exchange not in self.state.exchanges and self._cluster.call(has_listeners)

    @override
    def _put(self, queue: str, message: Payload, **kwargs: Any) -> None:
        """Put a message into a queue as a job, or in chunks if it is too large for one value and may be split."""
        self._warn_of_arguments(queue)
        chain_results = label_chain(message)  # how many results a chain that this message starts will store
        text = json.dumps(message)
        priority = self._get_message_priority(message)

        def put(d: Dict) -> None:
            if not message["headers"].get("retries"):  # a retry may use the reserved room
                self._room_check.before_put(d, queue, len(text), chain_results)
            put_job = partial(d.queue(self._prefix(queue)).put, priority=priority)
            try:
                put_job(text)
            except ValueTooLarge:
                if not may_be_split(message):
                    raise
                QueueChunks(self._cluster, d, queue).put(message, put_job)

        try:
            self._cluster.send_once(partial(making_room, self._cluster, put), message["headers"].get("id"))
        except (MessageTooLarge, MaybeSent, DictFull, DiskFull, TooManyQueues) as error:
            note_refused_retry(message["headers"], error)
            raise

    # -- receiving ----------------------------------------------------------------------------------------------------

    def _ensure_prefetcher(self) -> Prefetcher:
        if self._prefetcher is None:
            d = self._pinned_dict()
            self._prefetch_room(0)  # creates `qos`, before another thread can
            self._prefetcher = prefetcher_of(d, self._cluster.ttl, self._prefetch_room, self._wake, self._priority_of)
            self._eta_limit = EtaLimit(d) if has_token(d) else None
        return self._prefetcher

    def _priority_of(self, text: str) -> int:
        return int(self._get_message_priority(_decode(text)))

    def _prefetch_room(self, held: int) -> int:
        """Return how many more messages this channel may take while it has `held` unacknowledged ones."""
        if "can_consume" in vars(self.qos):  # replaced by Celery for `worker_disable_prefetch`
            return int(self.qos.can_consume())
        return max(int(self.qos.prefetch_count) - held, 0) if self.qos.prefetch_count else BATCH_MAX

    @override
    def basic_consume(self, queue: str, no_ack: bool, callback: Any, consumer_tag: str, **kwargs: Any) -> None:
        self._warn_of_arguments(queue)
        warn_of_unused("the consumer argument", kwargs.get("arguments") or ())
        self._update_listeners(queue)
        if self._is_job_queue(queue):
            if queue == self._declared_for_replies:
                self.reply_queues.add(self._prefix(queue))
            else:
                self._subscribe(self._prefix(queue))
            self._consumed[self._prefix(queue)] = queue, no_ack
            self._order_queues()
        super().basic_consume(queue, no_ack, callback, consumer_tag, **kwargs)
        self._wake()

    def _subscribe(self, prefix: str) -> None:
        self._call_for_jobs(lambda _: self._ensure_prefetcher().subscribe(prefix))

    def _call_for_jobs[T](self, function: Callable[[Dict], T]) -> T:
        """Call a function that asks for jobs, which creates their queue."""
        return self._cluster.call(partial(making_room, self._cluster, function), wait_out_outage=False)

    def _order_queues(self) -> None:
        if self._prefetcher is not None and self._queue_order in ("priority", "sorted"):
            by_name = sorted(self._consumed, key=self._consumed.__getitem__)
            self._prefetcher.prefer(by_name if self._queue_order == "sorted" else self._consumed)

    @contextmanager
    def taking_replies(self) -> Iterator[None]:
        """Take jobs from the queues of `rpc://`. Its consumer is never cancelled, but must hold nothing between two
        calls of `get`, because `ready()` reads the queue through another connection."""
        with ExitStack() as stack:
            for prefix in list(self.reply_queues):
                self._subscribe(prefix)
                stack.callback(self._ensure_prefetcher().unsubscribe, prefix)
            yield

    @property
    def is_asking(self) -> bool:
        """Whether the cluster has yet to say if it has a job for this channel."""
        return self._prefetcher is not None and self._prefetcher.is_asking

    @override
    def basic_cancel(self, consumer_tag: str) -> None:
        queue = self._tag_to_queue.get(consumer_tag)
        super().basic_cancel(consumer_tag)
        if queue is not None and self._pid == os.getpid():
            self.reply_queues.discard(self._prefix(queue))
            if self._consumed.pop(self._prefix(queue), None) and self._prefetcher is not None:
                self._prefetcher.unsubscribe(self._prefix(queue))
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
        while (job := self._take()) is not None:
            queue, no_ack = self._consumed[job.prefix]
            if (payload := self._accept(job, queue, no_ack)) is not None:
                return payload, queue
        return None

    def _take(self) -> Prefetched | None:
        try:
            return None if self._prefetcher is None else self._prefetcher.take()
        except TooManyQueues:  # a request was to create its queue again
            if not self._cluster.call(partial(evict_reply_queues, self._cluster), wait_out_outage=False):
                raise
            return None

    def _accept(self, job: Prefetched, queue: str, no_ack: bool) -> Payload | None:
        """Return a job's message. Returns None if the job was given back until its ETA, or failed as unreadable."""
        prefetcher = self._ensure_prefetcher()
        try:
            payload = _parse(job.value())
            if self._eta_limit is not None and (delay := self._eta_limit.delay_of(payload, len(self._jobs))):
                prefetcher.give_back(job, delay, count=False)
                return None
            if (chunks_id := chunks_of(payload)) is not None:
                payload = self._read_chunks(job, queue, payload)
        except (ValueError, TypeError, LookupError) as error:
            logger.error("a job of %r is not a message of Celery, and is marked as failed: %r", job.prefix, error)
            prefetcher.fail(job, f"not a message of Celery: {error!r}")
            return None
        if job.attempts > 1:
            payload["properties"]["delivery_info"]["redelivered"] = True
        tag = payload["properties"]["delivery_tag"]
        if chunks_id is not None:
            self._chunks[tag] = queue, chunks_id
        if no_ack:
            prefetcher.finish(job)
            self._remove_chunks(tag)
        else:
            self._jobs[tag] = job
        return payload

    def _read_chunks(self, job: Prefetched, queue: str, stub: Payload) -> Payload:
        """Return the message that a stub stands for, or the stub if a chunk is missing."""
        try:
            text = QueueChunks(self._cluster, self._pinned_dict(), queue).read(stub)
        except ReplidictError:
            self._ensure_prefetcher().give_back(job, count=False)
            raise
        return stub if text is None else _parse(text)

    def _remove_chunks(self, tag: str) -> None:
        if tag in self._chunks:
            queue, chunks_id = self._chunks.pop(tag)
            with suppress(ReplidictError):  # they expire
                QueueChunks(self._cluster, self._cluster.open(), queue).remove([chunks_id])

    @override
    def _get(self, queue: str, timeout: float | None = None) -> Payload:
        def take(_: Dict) -> Payload:
            if (payload := self._broadcast_for(queue)) is not None:
                return payload
            while self._is_job_queue(queue):
                job = self._ensure_prefetcher().take_now(self._prefix(queue))
                if job is None:
                    break
                if (payload := self._accept(job, queue, no_ack=False)) is not None:
                    return payload
            raise Empty

        return self._call_for_jobs(take)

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
        return bool(self.closed) or (
            delivery_tag in self._jobs and self._ensure_prefetcher().has_lost(self._jobs[delivery_tag])
        )

    def _settle(self, tag: str, end: Callable[[Prefetcher, Prefetched], None]) -> None:
        """Acknowledge or reject a message. `end` finishes its job, or gives it back to the queue."""
        self.qos.ack(tag)
        job = self._jobs.pop(tag, None)
        if job is None:
            return
        prefetcher = self._ensure_prefetcher()
        # A large message is stored in chunks. They must stay if the job will be delivered again, because it is given
        # back, or because this worker has lost it.
        must_remove_chunks = tag in self._chunks and end is Prefetcher.finish and not prefetcher.has_lost(job)
        end(prefetcher, job)
        if must_remove_chunks:
            self._remove_chunks(tag)
        self._chunks.pop(tag, None)
        has_next_job = self.step()  # there is room for another one now
        if has_next_job:
            self._wake()

    @override
    def close(self) -> None:
        """Stop consuming, and give back all unacknowledged jobs. A forked child leaves them to its parent."""
        if not self.closed and self._prefetcher is not None and self._pid == os.getpid():
            for prefix in self._consumed:
                self._prefetcher.unsubscribe(prefix)
            lost_jobs = {tag: job for tag, job in list(self._jobs.items()) if self._prefetcher.has_lost(job)}
            self.basic_recover()  # gives all jobs back, and empties `_jobs`
            if self.connection.accepts_acks_after_loss:  # a lost job's task may still run, and be acknowledged later
                self._jobs = lost_jobs
            self._prefetcher.close()
        super().close()


def _chunks_in(text: str) -> str | None:
    """Return the id of a job's chunks, if it has any. The job need not be a message."""
    try:
        return chunks_of(_decode(text))
    except ValueError, TypeError:
        return None


def _parse(text: str) -> Payload:
    """Decode a message, and give it a new delivery tag."""
    payload: Payload = _decode(text)
    payload["properties"]["delivery_tag"] = os.urandom(16).hex()
    payload["properties"].setdefault("delivery_info", {})
    if (encoding := payload["properties"].get("body_encoding")) not in (None, "base64"):
        raise ValueError(f"unknown body_encoding {encoding!r}")
    return payload
