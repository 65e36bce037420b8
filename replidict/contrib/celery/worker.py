"""Adapts a Celery worker whose broker is replidict. Other workers are left alone."""

import threading
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, override

from celery import bootsteps, current_task, signals, states, version_info

from replidict.contrib.celery.site import is_in_task
from replidict.contrib.settings import is_url
from replidict.runtime.error_reports import masked

is_in_consumer = ContextVar("replidict.celery.is_in_consumer", default=False)
"""Whether the caller is a worker's own loop. That connects again after a connection error, and dies of any other."""


def adapt_worker(sender: Any, **_: Any) -> None:
    """Handle the signal `worker_init`. Gossip is turned off, or all heartbeats would go through the log."""
    if is_url(sender.app.connection_for_read().hostname):
        sender.options["without_gossip"] = True
        sender.app.steps["consumer"].add(ConsumerStep)


class ConsumerStep(bootsteps.StartStopStep):
    """Has acknowledgements sent promptly, drops lost tasks, and keeps credentials out of `inspect stats`."""

    requires = ("celery.worker.consumer.connection:Connection",)

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        """Patch Celery's consumer, so that acknowledgements wake its loop, and tasks that it has lost don't run."""
        super().__init__(consumer, **kwargs)
        self._loop_thread = 0
        call_soon = consumer.call_soon

        def call_and_wake(*args: Any, **kwargs: Any) -> Any:
            """Celery 5.6 doesn't wake its loop when a pool's thread or greenlet hands it an acknowledgement."""
            promise = call_soon(*args, **kwargs)
            connection = consumer.connection
            if connection is not None and threading.get_ident() != self._loop_thread:
                connection.transport.interrupt()
            return promise

        consumer.call_soon = call_and_wake
        consumer.start = partial(_as_consumer, consumer.start)
        # These two methods run a task whose ETA has come.
        consumer.apply_eta_task = _unless_lost(consumer.apply_eta_task)
        consumer._limit_post_eta = _unless_lost(consumer._limit_post_eta)

    @override
    def start(self, consumer: Any) -> None:
        self._loop_thread = threading.get_ident()
        # gevent's pool also acknowledges the tasks that it cancels, and those must run again.
        cancels = consumer.app.conf.worker_cancel_long_running_tasks_on_connection_loss
        consumer.connection.transport.accepts_acks_after_loss = not cancels

    @override
    def info(self, consumer: Any) -> dict[str, Any]:
        if consumer.connection is None:
            return {}
        broker = {name: value for name, value in consumer.connection.info().items() if name != "password"}
        return {"broker": broker | {"hostname": masked(broker["hostname"]), "alternates": []}}


def _as_consumer(start: Callable[[], object]) -> None:
    """Run the worker's loop, so that the transport can recognize the calls that come from it."""
    with is_in_consumer.set(True):
        start()


def _unless_lost(run: Callable[..., object]) -> Callable[..., None]:
    """Wrap `run`, so that it skips a task that is back in the queue. Celery 5.6 keeps such tasks under gevent, and no
    release notices the loss while its pool blocks its loop."""

    @wraps(run)
    def run_unless_lost(task: Any, *args: Any) -> None:
        if not task.message.channel.has_lost(task.message.delivery_tag):
            run(task, *args)

    return run_unless_lost


def note_refused_retry(headers: dict[str, Any], error: Exception) -> None:
    """If a refused message is the running task's retry, remember that for `_fail_if_rejected`. Before 5.7, Celery drops
    such a task without a result, and its caller would wait for ever."""
    if version_info >= (5, 7) or not is_in_task():
        return
    request = current_task.request
    if headers.get("id") == request.id and headers.get("retries", 0) > request.retries:
        request.replidict_refusal = error
        signals.task_postrun.connect(_fail_if_rejected)


def _fail_if_rejected(task: Any, state: str, retval: Any, **_: Any) -> None:
    """Handle the signal `task_postrun`. Only now is it known that the task has not caught the error, and the retry has
    released its connection, which an errback may need."""
    request = task.request
    if state == states.REJECTED and not retval.requeue and (error := request.get("replidict_refusal")) is not None:
        stores = not request.ignore_result or task.store_errors_even_if_ignored
        task.backend.mark_as_failure(request.id, error, request=request, store_result=stores)
