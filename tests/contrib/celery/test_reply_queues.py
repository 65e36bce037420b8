"""The result backend `rpc://`, which sends results through the broker."""

import threading
import uuid

import pytest
from celery.app.task import Context
from kombu import Queue

from tests.contrib.celery.shop import TIMEOUT, app_for
from tests.support.clusters import wait_until


@pytest.fixture
def app(token_url):
    return app_for(token_url, result_backend="rpc://")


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
        Queue(str(uuid.uuid4()), auto_delete=True, expires=60)(connection).declare()
        assert queue in node.queues()
        node[f"celery/reply-queues/{app.thread_oid}"] -= 2 * 86_400 + 60
        Queue(str(uuid.uuid4()), auto_delete=True, expires=60)(connection).declare()
    assert list(node.queues()) == ["celery/queues/celery/"]
