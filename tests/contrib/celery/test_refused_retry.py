"""Before 5.7, Celery drops a task whose retry is refused. This tests the remedy with whichever version is installed."""

import pytest
from celery.app.trace import build_tracer
from celery.exceptions import Reject

from replidict.contrib.celery import worker
from tests.contrib.celery.shop import shop_at

pytestmark = pytest.mark.slow


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("version", "handling", "options", "state"),
    [
        ((5, 6), "raise", {}, "FAILURE"),
        ((5, 6), "raise", {"ignore_result": True, "store_errors_even_if_ignored": True}, "FAILURE"),
        ((5, 6), "return", {}, "SUCCESS"),
        ((5, 6), "requeue", {}, "PENDING"),
        ((5, 7), "raise", {}, "PENDING"),
    ],
)
def test_a_refused_retry_fails_the_task(node, url, tmp_path, monkeypatch, version, handling, options, state):
    """Before Celery 5.7, a task whose retry is too large to send is marked as failed, and its errback is sent, even if
    the pool has one connection. Neither happens if the task catches or requeues the error, or if Celery handles it
    itself."""
    monkeypatch.setattr(worker, "version_info", version)
    with shop_at(tmp_path, url) as shop:
        shop.app.conf.broker_pool_limit = 1

        @shop.app.task(name="too large", bind=True, shared=False, lazy=False, **options)
        def task(self, text):
            try:
                raise self.retry(["x" * 5 * 2**20])
            except Reject as error:
                if handling != "return":
                    raise Reject(error, requeue=handling == "requeue") from None

        # Run the task in this process, through the tracer that a worker would use.
        errback = shop.app.tasks["total"].si(0)
        request = {"id": "refused", "delivery_info": {}, "errbacks": [errback], "ignore_result": task.ignore_result}
        build_tracer(task.name, task, app=shop.app)("refused", [""], {}, request)
        assert shop.app.AsyncResult("refused").state == state

        # The errback is the only message that may have been queued.
        assert len(node.sub("celery/queues/")) == (state == "FAILURE")
