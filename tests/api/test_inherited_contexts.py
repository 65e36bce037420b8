"""On the free-threaded build, and with `-X thread_inherit_context=1`, a thread inherits the context variables of the
one that starts it. That changes nothing for a dict."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context

import pytest

from replidict.runtime.threads import CallInThread


@pytest.fixture(autouse=True)
def inheriting_threads(monkeypatch):
    """Emulate the flag, which can't be set in a running interpreter."""
    start = threading.Thread.start

    def start_with_context(thread):
        if thread._context is None:
            thread._context = copy_context()
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_with_context)


def test_a_thread_that_a_body_has_started_can_edit(d):
    """The thread is no part of the transaction."""

    def note():
        with d.edit("notes", default=[]) as notes:
            notes.append("seen")

    with ThreadPoolExecutor(1) as pool, d.transaction() as t:
        t["order"] = 1
        pool.submit(note).result()
    assert dict(d.items()) == {"notes": ["seen"], "order": 1}


def test_the_threads_of_the_package_inherit_nothing():
    """They outlive the call that starts them, so they must not keep its cancellation, its token or its variables."""
    request = ContextVar("request", default="none")
    with request.set("first"):
        call = CallInThread(request.get, "replidict test")
    assert call.wait(60)
    assert call.result() == "none"
