"""The result backend `rpc://`, which sends results through the broker."""

import threading
import uuid

import pytest
from celery.app.task import Context
from kombu import Exchange, Queue

from replidict.contrib.celery import reply_queues
from tests.contrib.celery.shop import TIMEOUT, app_for
from tests.support.clusters import wait_until


@pytest.fixture
def app(token_url):
    return app_for(token_url, result_backend="rpc://")


def reply_name():
    return str(uuid.uuid3(uuid.uuid4(), "thread"))


def finished(app, value):
    result = app.send_task("total")
    app.backend.store_result(result.id, value, "SUCCESS", request=Context(reply_to=app.thread_oid))
    return result


def test_a_caller_holds_nothing_after_get(node, app):
    """It has no thread, and no request that would hide the next result from `ready`."""
    before = set(threading.enumerate())
    first = finished(app, 1)
    assert first.get(TIMEOUT, interval=0.0001) == 1
    second = finished(app, 2)
    wait_until(second.ready, "the result is seen")
    assert second.get(TIMEOUT) == 2
    wait_until(
        lambda: all("prefetcher" not in each.name for each in set(threading.enumerate()) - before), "no thread is left"
    )


def test_abandoned_queues_expire(node, app):
    """The next new caller removes them with their unread results, and leaves other queues alone."""
    finished(app, 1)
    queue = f"celery/queues/{app.thread_oid}/"
    with app.connection() as connection:
        Queue(reply_name(), auto_delete=True, expires=60)(connection).declare()
        assert queue in node.queues()
        node[f"celery/reply-queues/{app.thread_oid}"] -= 2 * 86_400 + 60
        Queue(reply_name(), auto_delete=True, expires=60)(connection).declare()
    assert list(node.queues()) == ["celery/queues/celery/"]


@pytest.mark.parametrize("is_bound", [False, True])
def test_a_similar_queue_of_the_program_never_expires(node, app, is_bound):
    """A worker may have a queue of its own with a UUID as its name. Its tasks must not be deleted."""
    name, exchange = (reply_name(), Exchange("own")) if is_bound else (str(uuid.uuid4()), None)
    with app.connection() as connection:
        Queue(name, exchange, auto_delete=True, expires=60)(connection).declare()
    assert not node.scan("celery/reply-queues/")


def test_a_new_caller_checks_only_some_of_the_others(node, app, monkeypatch):
    """A server that forks for each request leaves thousands of them."""
    monkeypatch.setattr(reply_queues, "CHECKED_MAX", 2)
    node.update({f"celery/reply-queues/{reply_name()}": 0 for _ in range(5)})
    app.send_task("total")
    assert [deadline for _, deadline in node.scan("celery/reply-queues/")].count(0) == 3
