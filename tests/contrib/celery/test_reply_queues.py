"""The result backend `rpc://`, which sends results through the broker."""

import threading
import time
import uuid
from types import SimpleNamespace

import pytest
from celery.app.task import Context
from kombu import Exchange, Queue

from replidict import AccessDenied
from replidict.contrib.celery import chunks, reply_queues
from replidict.fsm.access import guard
from tests.contrib.celery.shop import TIMEOUT, app_for
from tests.support.clusters import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def app(token_url):
    return app_for(token_url, result_backend="rpc://")


def reply_name():
    return str(uuid.uuid3(uuid.uuid4(), "thread"))


def send_and_finish(app, value):
    """Send a task, store `value` as its result as a worker would, and return its `AsyncResult`."""
    result = app.send_task("total")
    app.backend.store_result(result.id, value, "SUCCESS", request=Context(reply_to=app.thread_oid))
    return result


def test_a_caller_holds_nothing_after_get(node, app):
    """With the `rpc://` backend, `get` leaves no prefetcher thread behind, and no pending request that would take the
    next result before `ready` can see it."""
    before = set(threading.enumerate())
    first = send_and_finish(app, 1)
    assert first.get(TIMEOUT, interval=0.0001) == 1
    second = send_and_finish(app, 2)
    wait_until(second.ready, "the result is seen")
    assert second.get(TIMEOUT) == 2
    wait_until(
        lambda: all("prefetcher" not in each.name for each in set(threading.enumerate()) - before), "no thread is left"
    )


def test_abandoned_queues_expire(node, app):
    """When a new caller declares its reply queue, it removes expired reply queues along with their unread results.
    Other queues are left alone."""
    send_and_finish(app, 1)
    queue = f"celery/queues/{app.thread_oid}/"
    with app.connection() as connection:
        Queue(reply_name(), auto_delete=True, expires=60)(connection).declare()
        assert queue in node.queues()

        # Move the deadline of this caller's queue into the past.
        node[f"celery/reply-queues/{app.thread_oid}"] -= 2 * 86_400 + 60
        Queue(reply_name(), auto_delete=True, expires=60)(connection).declare()
    assert list(node.queues()) == ["celery/queues/celery/"]


@pytest.mark.parametrize("wrong_by", [30 * 86_400, -1.7e9])
def test_a_sender_with_a_wrong_clock_costs_no_results(app, monkeypatch, wrong_by):
    """No result is lost if a caller's clock is a month ahead, or set to 1970: reply queues are not removed because of a
    wrong clock."""

    def shift_clock(off):
        monkeypatch.setattr(reply_queues, "time", SimpleNamespace(time=lambda: time.time() + off))

    # A clock in 1970 belongs to the caller that awaits the result. A clock that is ahead belongs to later callers, who
    # remove expired queues when they declare their own.
    shift_clock(min(wrong_by, 0))
    result = send_and_finish(app, 1)
    shift_clock(max(wrong_by, 0))
    with app.connection() as connection:
        for _ in range(1 if wrong_by > 0 else 2):
            Queue(reply_name(), auto_delete=True, expires=60)(connection).declare()
    assert result.get(TIMEOUT) == 1


@pytest.mark.parametrize("is_bound", [False, True])
def test_a_similar_queue_of_the_program_never_expires(node, app, is_bound):
    """A program's own queue is not registered for expiry just because it looks like a reply queue, with a UUID as its
    name. Its tasks must not be deleted."""
    # The queue has a reply queue's name but its own exchange, or no exchange but an ordinary UUID as its name.
    name, exchange = (reply_name(), Exchange("own")) if is_bound else (str(uuid.uuid4()), None)
    with app.connection() as connection:
        Queue(name, exchange, auto_delete=True, expires=60)(connection).declare()
    assert not node.scan("celery/reply-queues/")


def test_a_new_caller_checks_only_some_of_the_others(node, app, monkeypatch):
    """A new caller removes at most `CHECKED_MAX` expired reply queues. A server that forks for each request leaves
    thousands of them."""
    monkeypatch.setattr(reply_queues, "CHECKED_MAX", 2)
    node.update({f"celery/reply-queues/{reply_name()}": 0 for _ in range(5)})
    app.send_task("total")
    assert [deadline for _, deadline in node.scan("celery/reply-queues/")].count(0) == 3


@pytest.mark.parametrize("expires", [86_400, None])
def test_old_reply_queues_make_room_for_new_ones(node, token_url, monkeypatch, caplog, expires):
    """When a token has too many queues, empty reply queues are evicted before those with unread results. A caller whose
    queue was evicted still gets its next result."""
    monkeypatch.setattr(guard, "SERIES_MAX", 4)
    apps = [app_for(token_url, result_backend="rpc://", result_expires=expires) for _ in range(6)]
    unread = send_and_finish(apps[0], "late")
    for app in apps[1:]:
        assert send_and_finish(app, 1).get(TIMEOUT) == 1
    assert unread.get(TIMEOUT) == "late" and "were dropped" not in caplog.text

    # The second caller's queue was evicted. It is declared again when the caller waits for its next result.
    assert f"celery/queues/{apps[1].thread_oid}/" not in node.queues()
    waiting = apps[1].send_task("total")
    request = Context(reply_to=apps[1].thread_oid)

    def finish_once_it_waits():
        if f"celery/queues/{apps[1].thread_oid}/" in node.queues():
            apps[1].backend.store_result(waiting.id, 2, "SUCCESS", request=request)

    assert waiting.get(TIMEOUT, interval=0.01, on_interval=finish_once_it_waits) == 2


def test_unread_results_make_room_too(token_url, monkeypatch, caplog):
    """If all reply queues have unread results, the oldest one is evicted to make room for a new one, and the log says
    so."""
    monkeypatch.setattr(guard, "SERIES_MAX", 3)
    results = [send_and_finish(app_for(token_url, result_backend="rpc://"), number) for number in range(3)]
    assert [each.get(TIMEOUT) for each in results[1:]] == [1, 2]
    assert "1 unread results of rpc:// were dropped" in caplog.text


def test_too_many_queues_are_no_outage(token_url, monkeypatch):
    """If there is no reply queue to evict, even a call that waits out outages raises the refusal."""
    # The token may have no queue at all. Calls from within a task are the ones that wait out outages.
    monkeypatch.setattr(guard, "SERIES_MAX", 0)
    monkeypatch.setattr("replidict.contrib.celery.site.is_in_task", lambda: True)
    monkeypatch.setattr("replidict.contrib.celery.site.OUTAGE_MAX", 5)
    with pytest.raises(AccessDenied, match="queues and streams"):
        app_for(token_url).send_task("total")


def test_a_reply_may_exceed_a_value(node, token_url, monkeypatch):
    """With the `rpc://` backend, a result may be larger than `max_value_bytes`. Its pieces are removed once it has been
    read."""
    monkeypatch.setattr(chunks, "is_in_task", lambda: True)
    app = app_for(f"{token_url}&max_value_bytes=4KiB", result_backend="rpc://")
    assert send_and_finish(app, "x" * 10_000).get(TIMEOUT) == "x" * 10_000
    assert not node.scan("celery/pieces/")
