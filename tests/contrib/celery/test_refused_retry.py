"""Before 5.7, Celery drops a task whose retry is refused. This tests the remedy with whichever version is installed."""

import pytest
from celery._state import _task_stack
from celery.exceptions import Reject

from replidict.contrib.celery import worker
from tests.contrib.celery.shop import shop_at


@pytest.mark.parametrize(("version", "state"), [((5, 6), "FAILURE"), ((5, 7), "PENDING")])
def test_a_refused_retry_fails_the_task_unless_celery_will(url, tmp_path, monkeypatch, version, state):
    monkeypatch.setattr(worker, "version_info", version)
    with shop_at(tmp_path, url) as shop:
        task = shop.app.tasks["retry_with_text"]
        task.push_request(id="refused", args=[], kwargs={}, called_directly=False)
        _task_stack.push(task)
        try:
            with pytest.raises(Reject, match="max_value_bytes"):
                task.run(5 * 2**20)
        finally:
            _task_stack.pop()
            task.pop_request()
        assert shop.app.AsyncResult("refused").state == state
