"""The result backend, called as a worker would call it."""

import copy
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, nullcontext
from unittest.mock import Mock

import pytest
from celery import chain, exceptions
from celery._state import _task_stack
from celery.app.task import Context

from replidict import DictFull, NotCommitted, ReplicatedDict
from replidict.contrib.celery import result_quota, room, waiting
from replidict.contrib.celery.site import cluster_of
from replidict.messages.copy_messages import AskQuery, Subscribe
from tests.contrib.celery.shop import TIMEOUT, app_for
from tests.support.adapters import close_dicts as close_dicts
from tests.support.clusters import standing_still
from tests.support.internals import copy_of

pytestmark = pytest.mark.slow

LIMIT = 4 * 2**20
SMALL_LIMIT = 2**20
"""Values of `max_dict_bytes`, which tests pass to the fixture `node`."""


@pytest.fixture(autouse=True)
def forget_other_backends():
    room.expected_quotas.clear()


@pytest.fixture
def app(url):
    return app_for(url)


def finish_part(app, index, result=None, **options):
    """Finish one part of the chord "chord", as a worker would. Its result is its index by default."""
    callback = app.signature("total", task_id="callback")
    request = Context(id=f"part-{index}", group="chord", group_index=index, chord=callback, **options)
    app.backend.mark_as_done(request.id, index if result is None else result, request)


@contextmanager
def running(task):
    """Make Celery treat the block as the body of this running task."""
    task.push_request(called_directly=False)
    _task_stack.push(task)
    try:
        yield
    finally:
        _task_stack.pop()
        task.pop_request()


def take_sent_arguments(app):
    """Take the tasks that were sent, and return the first argument of each."""
    with app.connection() as connection:
        messages = iter(lambda: connection.default_channel.basic_get("celery", no_ack=True), None)
        return [each.payload[0][0] for each in messages]


def test_nothing_overwrites_a_success(node, app):
    """A task's successful result is not overwritten by a later failure, even from the worker that stored the task's
    previous state. It expires after a day, or when it is forgotten."""
    other = copy.copy(app.backend)
    other.mark_as_started("task")
    app.backend.mark_as_done("task", 1)
    other.mark_as_failure("task", ValueError())
    assert app.AsyncResult("task").get(TIMEOUT) == 1
    assert 80_000 < node.ttl("celery/results/task") < 86_401  # a day has 86,400 seconds
    app.AsyncResult("task").forget()
    assert app.AsyncResult("task").state == "PENDING"


def test_mget_returns_a_list_as_with_redis(app):
    """The backend's `mget` returns a list with None for missing keys, as the Redis backend does. Airflow's scheduler
    relies on that."""
    backend = app.backend
    backend.mark_as_done("b", 1)
    missing, found = backend.mget(map(backend.get_key_for_task, "ab"))
    assert missing is None and backend.decode_result(found)["result"] == 1
    assert list(dict(backend.get_many(["a", "b"], interval=0, max_iterations=1))) == ["b"]


@pytest.mark.parametrize("watches_max", [0, 100])
def test_get_is_woken_by_each_state(app, monkeypatch, watches_max):
    """`GroupResult.get` sees each new state of its tasks without polling, whether it has one watch per task or one for
    all."""
    monkeypatch.setattr(waiting, "WATCHES_MAX", watches_max)

    # Each state that `get` sees triggers the next of these, from the end: the task, its result and its state.
    later = [("a", 3, "SUCCESS"), ("b", 2, "SUCCESS"), ("a", 1, "PROGRESS")]
    seen = []

    def on_message(meta):
        seen.append(meta["result"])
        if later:
            app.backend.store_result(*later.pop())

    app.backend.store_result("a", 0, "PROGRESS")
    group = app.GroupResult("group", [*map(app.AsyncResult, "ab")])
    assert group.get(TIMEOUT, interval=3600, on_message=on_message) == [3, 2]
    assert seen == [0, 1, 2, 3]


def test_get_keeps_its_timeout(node, app):
    """`get` raises `TimeoutError` when its timeout expires, also for nested groups, and when the cluster is down."""
    with pytest.raises(exceptions.TimeoutError):
        app.GroupResult("outer", [app.GroupResult("inner", [app.AsyncResult("a")])]).get(0.01)
    node.close()
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("a").get(0.01)


def test_get_does_not_return_a_forgotten_result(replidict_cluster):
    """After `forget` has returned, `get` finds no result, even through a node that has not heard of that yet."""
    leader = replidict_cluster.leader()
    follower = (leader + 1) % 3
    addresses = [replidict_cluster[each].status().address for each in (leader, follower)]
    one, other = (app_for(f"replidict://?connect={each}&timeout=60") for each in addresses)
    one.backend.mark_as_done("report", "yesterday")
    assert other.AsyncResult("report").state == "SUCCESS"
    replidict_cluster.partition({0, 1, 2} - {follower})
    one.AsyncResult("report").forget()
    with pytest.raises(exceptions.TimeoutError):
        other.AsyncResult("report").get(0.01)


def test_get_does_not_replay_a_forgotten_result(node, app):
    """`get` doesn't see a result that was stored and forgotten before the call, even if its process lags."""
    app.backend.mark_as_done("other", "yesterday")
    with ThreadPoolExecutor() as pool, standing_still(app.backend._cluster.open()):
        node["celery/results/report"] = node["celery/results/other"]
        del node["celery/results/report"]
        result = pool.submit(app.AsyncResult("report").get, 1)
        wait([result], timeout=0.3)  # time to begin a watch at the outdated revision
    with pytest.raises(exceptions.TimeoutError):
        result.result()


def test_get_of_a_finished_task_sends_one_query(app, monkeypatch):
    """It needs no barrier before its read, and no watch after it."""
    app.backend.mark_as_done("task", 1)
    link = copy_of(app.backend._cluster.open()).link
    monkeypatch.setattr(link, "post", Mock(wraps=link.post))
    assert app.AsyncResult("task").get(TIMEOUT) == 1
    sent = [type(call.args[0]) for call in link.post.call_args_list]
    assert sent.count(AskQuery) == 1 and Subscribe not in sent


@pytest.mark.parametrize("history_entries", [100, 2], ids=["history kept", "history lost"])
@pytest.mark.parametrize("way", ["without a copy", "with a copy of the results", "with a full copy", "with a token"])
def test_get_sees_a_result_that_comes_between_its_read_and_its_watch(
    node, url, token_url, way, history_entries, monkeypatch
):
    """The watch begins where the read has ended. If the changes since then are gone, `get` reads again."""
    urls = {
        "without a copy": url,
        "with a copy of the results": f"{url}&copy=celery/results/",
        "with a full copy": f"{url}&copy=true&history_entries={history_entries}",
        "with a token": token_url,
    }
    app = app_for(urls[way])
    app.backend.store_result("task", 0, "PROGRESS")

    decode_result = app.backend.decode_result

    def finish_the_task(value):
        meta = decode_result(value)
        if meta["status"] == "PROGRESS":
            app.backend.mark_as_done("task", 1)
            for number in range(10):
                node["other"] = number
            app.backend._cluster.open().barrier()
        return meta

    monkeypatch.setattr(app.backend, "decode_result", finish_the_task)
    assert app.AsyncResult("task").get(TIMEOUT, interval=3600) == 1


@pytest.mark.parametrize("history_entries", [20])
def test_a_slow_callback_misses_no_state_in_a_busy_dict(node, app, history_entries):
    """Its watch is open while it runs, so the writes to other keys can't push its own out of the history."""
    app.backend.store_result("task", 0, "PROGRESS")
    seen = []

    def on_message(meta):
        seen.append(meta["result"])
        if seen == [0]:
            app.backend.store_result("task", 1, "PROGRESS")
            app.backend.mark_as_done("task", 2)
            app.backend._cluster.open().barrier()
            for number in range(5 * history_entries):
                node["other"] = number

    app.AsyncResult("task").get(TIMEOUT, on_message=on_message)
    assert seen == [0, 1, 2]


def test_waiting_is_not_for_errors_that_stay(url, tmp_path):
    """The backend raises `ConnectionError` at once for errors that waiting can't fix: a wrong secret, or a closed
    dict."""
    # Overwrite the secret file that the URL names.
    (tmp_path / "secret").write_text("another secret of a sufficient length")
    with pytest.raises(ConnectionError, match="secret"):
        app_for(url).AsyncResult("task").get(TIMEOUT)

    # Close the dict that the backend is going to use.
    cluster_of(embedded := f"replidict://{tmp_path}/own?share=false", {}).open().close()
    with pytest.raises(ConnectionError, match="closed"):
        app_for(embedded).backend.mark_as_done("task", 1)


def test_get_raises_the_error_of_the_failed_part(app):
    """If a part of a chord fails, `get` on the callback raises that part's error, not the callback's `ChordError`, as
    with Redis."""

    def fail(meta):
        if meta["status"] == "STARTED":
            app.backend.mark_as_failure("part", KeyError())
            app.backend.mark_as_failure("callback", exceptions.ChordError())

    app.backend.mark_as_started("callback")
    with pytest.raises(KeyError):
        app.AsyncResult("callback", parent=app.AsyncResult("part")).get(TIMEOUT, interval=3600, on_message=fail)


def test_a_failure_that_is_too_large_is_still_reported(app):
    """If a task's exception is too large to store, `get` still raises an error, which names `max_value_bytes`."""
    app.backend.mark_as_failure("task", ValueError("x" * 5 * 2**20))
    with pytest.raises(Exception, match="max_value_bytes"):
        app.AsyncResult("task").get(TIMEOUT)


def test_a_chord_counts_each_part_once(node, token_url):
    """A chord's callback is sent once, with the results in the header's order, even if parts finish twice or out of
    order. The chord's keys are then removed."""
    app = app_for(token_url)
    finish_part(app, 2)
    app.backend.set_chord_size("chord", 3)
    app.backend.set_chord_size("chord", 2)  # as Celery 5.6 does for a nested group
    for index in (2, 0, 0):
        finish_part(app, index)
    assert take_sent_arguments(app) == []
    finish_part(app, 1, large := "x" * 3 * 2**20)
    assert not node.scan("celery/chords/")

    # A part that finishes again afterwards sends no second callback, and leaves only keys that expire.
    finish_part(app, 1)
    assert take_sent_arguments(app) == [[0, large, 2]]
    assert all(each.ttl for _, each in node.scan("celery/chords/", versioned=True))


def test_a_chord_survives_the_worker_of_its_last_part(app, monkeypatch):
    """If the worker dies before it has sent the callback, the repeated task sends it."""
    app.backend.set_chord_size("chord", 1)
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(app.backend, "_send_callback", lambda *_: sys.exit())
        finish_part(app, 0)
    finish_part(app, 0)
    assert take_sent_arguments(app) == [[0]]


def test_a_failed_cleanup_does_not_repeat_the_callback(node, app, monkeypatch):
    """If removing a finished chord's keys fails, the worker tries again without sending the callback a second time."""

    def refuse(*_):
        monkeypatch.undo()
        raise NotCommitted("the connection has ended")

    app.backend.set_chord_size("chord", 1)
    monkeypatch.setattr(ReplicatedDict, "delete_many", refuse)
    finish_part(app, 0)
    assert take_sent_arguments(app) == [[0]] and not node.scan("celery/chords/")


@pytest.mark.parametrize("node", [SMALL_LIMIT], indirect=True)
def test_a_backlog_leaves_room_to_finish_tasks(node, token_url):
    """When a backlog has made `send_task` raise `DictFull`, chords still finish. Retries and results also fit, even
    after a running task has sent all that it can."""
    app = app_for(token_url)
    large = "x" * 5000

    def flood():
        with pytest.raises(DictFull):
            for _ in range(1000):
                app.send_task("total", [large], queue="backlog")

    app.backend.set_chord_size("chord", 1)
    flood()

    # The dict is full for senders, but a running task can still send a chord's callback, a retry and a result.
    with running(app.tasks["total"]):
        finish_part(app, 0, large)
        assert take_sent_arguments(app) == [[large]]
        flood()
        app.send_task("total", [large], retries=1)
        app.backend.mark_as_done("task", large)

    # Once the backlog is gone, programs can send again.
    node.queue("celery/queues/backlog/").destroy()
    app.send_task("total", [1])
    assert take_sent_arguments(app) == [large, 1]


@pytest.mark.parametrize("node", [SMALL_LIMIT], indirect=True)
@pytest.mark.parametrize("sender", ["program", "task"])
def test_a_backlog_leaves_room_for_the_quota_of_results(node, url, sender):
    """A backlog of tasks leaves enough room for the results to fill their quota, even if no worker has set that quota
    yet. A running task can then still send the next one."""
    app = app_for(f"{url}&max_bytes={SMALL_LIMIT // 4}")
    total = app.tasks["total"]
    large = "x" * 20_000
    with running(total) if sender == "task" else nullcontext(), pytest.raises(DictFull):
        for _ in range(100):
            total.delay(large)
    # Senders may use about 90 % of the limit, minus the 25 % that are reserved for results.
    assert node.status().dict_bytes > 0.6 * SMALL_LIMIT

    # These results exceed their quota. It evicts only when it is full, so an eviction shows that all of it was usable.
    for number in range(20):
        app.backend.mark_as_done(f"task-{number}", large)
    (results_quota,) = node.quotas()
    assert results_quota.evicted > 0

    with running(total):
        total.delay(1)  # does not raise DictFull


@pytest.mark.parametrize("node", [SMALL_LIMIT], indirect=True)
@pytest.mark.parametrize("share", [0.67, 0.91], ids=["no room for the quota of results", "over the 90 % for senders"])
def test_a_short_backlog_needs_little_room(node, app, share):
    """A dict that is mostly full of other data still accepts some tasks, and has room for the results of all that it
    accepted."""
    node["other"] = bytes(int(share * SMALL_LIMIT))
    with pytest.raises(DictFull):
        for _ in range(500):
            app.send_task("total", ["x" * 2000])
    sent = len(node.sub("celery/queues/"))
    for number in range(sent):
        app.backend.mark_as_done(f"task-{number}", "x" * 2000)
    assert sent > 2


def send_chains(app, count, queues=1):
    for number in range(count):
        chain(app.tasks["text"].si(10).set(queue=f"queue{number % queues}") for _ in range(8)).delay()


@pytest.mark.parametrize("node", [SMALL_LIMIT], indirect=True)
@pytest.mark.parametrize(("queues", "plain_tasks"), [(1, 0), (6, 0), (1, 10)])
def test_a_backlog_of_chains_leaves_room_for_each_step(node, app, queues, plain_tasks):
    """A sender accepts only as many chains as there is room for the results of all their steps, also if they are in
    several queues, or behind plain tasks."""
    for _ in range(plain_tasks):
        app.send_task("text", queue="queue0")
    with pytest.raises(DictFull):
        send_chains(app, 500, queues)
    sent = len(node.sub("celery/queues/")) - plain_tasks
    for number in range(8 * sent):
        app.backend.mark_as_done(f"task-{number}", "x" * 200)
    assert sent > 50


@pytest.mark.parametrize("node", [SMALL_LIMIT], indirect=True)
@pytest.mark.parametrize(("query", "ignore_result"), [("", True), ("&max_bytes=100000", False)])
def test_chains_need_no_room_for_ignored_or_evicted_results(node, url, query, ignore_result):
    """Such chains may take as much of the dict as other tasks."""
    with pytest.raises(DictFull):
        send_chains(app_for(url + query, task_ignore_result=ignore_result), 500)
    assert node.status().dict_bytes > 0.6 * SMALL_LIMIT


@pytest.mark.parametrize("node", [SMALL_LIMIT], indirect=True)
@pytest.mark.parametrize("queue", ["queue0", "mail"])
def test_plain_tasks_are_not_counted_as_chains(node, app, queue):
    """Chains are accepted beside a backlog of plain tasks, even if that many chains would not fit."""
    send_chains(app, 3)
    for _ in range(200):
        app.send_task("text", queue=queue)
    send_chains(app, 3)
    assert len(node.sub("celery/queues/")) == 206


@pytest.mark.parametrize("node", [SMALL_LIMIT], indirect=True)
@pytest.mark.parametrize(("share", "error"), [(0.92, ValueError("no")), (0.1, DictFull("a quota of the task's own"))])
def test_an_ordinary_failure_reaches_each_step_of_a_chain(node, app, share, error):
    """Otherwise a caller who waits for a step in the middle would wait for ever."""
    steps = [app.tasks["text"].si(10).set(task_id=name) for name in ("last", "middle")]
    fill(node, share)
    app.backend.store_result("earlier", "x" * 2000, "SUCCESS")  # the backend now knows the size of the dict
    app.backend.mark_as_failure("first", error, request=Context(id="first", chain=steps))
    assert [app.AsyncResult(name).state for name in ("first", "middle", "last")] == ["FAILURE"] * 3


def fill(node, share):
    """Add other data until this share of `SMALL_LIMIT` is in use."""
    node["other"] = bytes(int(share * SMALL_LIMIT) - node.status().dict_bytes)


@pytest.mark.parametrize("node", [SMALL_LIMIT], indirect=True)
@pytest.mark.parametrize("ignore_result", [False, True])
def test_results_leave_room_to_fail_a_chord(node, token_url, ignore_result):
    """Results never take the last of the dict. So each part that doesn't fit can be recorded as failed, and so can the
    chord's callback."""
    app = app_for(token_url)
    app.backend.set_chord_size("chord", 12)
    fill(node, 0.94)
    for index in range(12):
        try:
            finish_part(app, index, "x" * (20_000 if index < 2 else 2000), ignore_result=ignore_result)
        except DictFull as error:  # as a worker does
            request = Context(id=f"part-{index}", group="chord", chord=app.signature("total", task_id="callback"))
            app.backend.mark_as_failure(request.id, error, "a long traceback " * 200, request)
        assert node.status().dict_bytes < 0.98 * SMALL_LIMIT
    with pytest.raises(Exception, match="task_ignore_result"):
        app.AsyncResult("callback").get(TIMEOUT)
    assert not node.scan("celery/chords/")


@pytest.mark.parametrize("node", [SMALL_LIMIT], indirect=True)
def test_a_nearly_full_dict_takes_results_that_need_no_room(node, url):
    """A small result only takes the place of its task's message, and a large one may take that of evicted results. One
    that its quota still has room for would fill the dict."""
    app = app_for(f"{url}&max_bytes=50000")
    large = "x" * 10_000
    for number in range(4):
        app.backend.mark_as_done(f"old-{number}", large)
    fill(node, 0.97)
    app.backend.mark_as_done("small", 1)
    app.backend.mark_as_done("large", large)
    assert [app.AsyncResult(each).result for each in ("small", "large")] == [1, large]
    node.set_quota("celery/results/", SMALL_LIMIT, evict=True)
    with pytest.raises(DictFull, match="result was not stored"):
        app.backend.mark_as_done("refused", large)


@pytest.mark.parametrize("node", [SMALL_LIMIT], indirect=True)
def test_a_sender_without_a_backend_leaves_room_for_results(node, url):
    """The workers may store results, although the sender knows only the broker's URL."""
    app = app_for(url)
    app.conf.result_backend = None
    with pytest.raises(DictFull):
        for _ in range(100):
            app.send_task("total", ["x" * 20_000])
    assert 0.6 < node.status().dict_bytes / SMALL_LIMIT < 0.7


@pytest.mark.parametrize("node", [SMALL_LIMIT], indirect=True)
def test_a_large_result_says_nothing_of_other_tasks(node, app):
    """After one large result, chains and plain tasks are accepted as before."""
    app.backend.mark_as_done("report", "x" * (SMALL_LIMIT // 10))
    send_chains(app, 20)
    fill(node, 0.8)
    for _ in range(5):
        app.send_task("text")
    assert len(node.sub("celery/queues/")) == 25


def test_a_result_without_a_quota_costs_no_query(app, monkeypatch):
    """A worker looks for a quota now and then, and not before each result."""
    monkeypatch.setattr(result_quota, "CHECK_EVERY", TIMEOUT)
    app.backend.mark_as_done("first", 1)
    monkeypatch.delattr(ReplicatedDict, "quotas")
    app.backend.mark_as_done("second", 2)
    assert app.AsyncResult("second").result == 2


def test_details_that_do_not_fit_are_left_out(url, caplog):
    """If a result would be too large with the task's children and arguments, it is stored without them, and the log
    says so."""
    app = app_for(f"{url}&max_value_bytes=4KiB", result_extended=True)
    request = Context(args=["x" * 5000])
    request.children.extend(app.AsyncResult(f"mail-{number}") for number in range(500))
    app.backend.mark_as_done("newsletter", 500, request)
    assert app.AsyncResult("newsletter").get(TIMEOUT) == 500
    assert "stored without its children, args" in caplog.text


def test_the_results_of_a_chord_may_exceed_a_value(node, token_url):
    """A chord's callback, and its retry, may be larger than `max_value_bytes`: the message is stored in pieces. The
    pieces are removed when it is acknowledged or purged."""
    app = app_for(f"{token_url}&max_value_bytes=4KiB")
    results = [letter * 3000 for letter in "abcd"]
    app.backend.set_chord_size("chord", 4)
    for index, result in enumerate(results):
        finish_part(app, index, result)
    with app.connection() as connection:
        own = connection.default_channel
        own.basic_get("celery").requeue()
        message = own.basic_get("celery")
        assert message.payload[0] == [results]
        retry = Context(message.headers).as_execution_options() | {"retries": 1}
        app.send_task("total", [results], **retry)
        message.ack()
        assert own.queue_purge("celery") == 1
    assert not node.scan("celery/pieces/")


def test_a_message_without_its_pieces_fails_its_task(node, url):
    """If a piece of a large message is missing, the worker gets a message whose task name explains that, and the other
    pieces are removed. Celery fails a task whose name it doesn't know."""
    app = app_for(f"{url}&max_value_bytes=4KiB")
    with running(app.tasks["total"]):
        app.send_task("total", ["x" * 5000], task_id="large")
    node.sub("celery/pieces/").popitem()
    with app.connection() as connection:
        headers = connection.default_channel.basic_get("celery", no_ack=True).headers
    assert headers["id"] == "large" and "stored in pieces" in headers["task"]
    assert not node.scan("celery/pieces/")


def test_a_slow_chord_keeps_its_first_parts(node, app):
    """When a part of a chord finishes, it renews the ttl of the chord's keys that are about to expire."""
    app.backend.set_chord_size("chord", 3)
    finish_part(app, 0)
    for key, _ in node.scan("celery/chords/"):
        # Shorten the ttls from about a day (86,400 seconds) to 1000 seconds.
        node.expire(key, 1000)
    finish_part(app, 1)
    assert all(each.ttl > 86_400 for _, each in node.scan("celery/chords/", versioned=True))


@pytest.mark.parametrize("node", [LIMIT], indirect=True)
def test_no_result_is_evicted_by_default(node, token_url, caplog):
    """Without `max_bytes`, results may take most of the dict. Sending then raises `DictFull` and says what to do."""
    app = app_for(token_url)
    result = "x" * (LIMIT // 100)
    sent = []
    with pytest.raises(DictFull, match=r"was not sent.*task_ignore_result.*max_bytes="):
        for _ in range(200):
            sent.append(app.send_task("text").id)
            app.backend.mark_as_done(sent[-1], result)
            app.control.purge()
    assert len(sent) > 75 and all(app.AsyncResult(each).result == result for each in sent)
    assert not node.quotas() and "quota" not in caplog.text


@pytest.mark.parametrize("node", [LIMIT], indirect=True)
def test_max_bytes_evicts_only_results(node, url, caplog):
    """With `max_bytes`, old results are evicted with one warning. The parts of unfinished chords and saved groups are
    kept."""
    app = app_for(f"{url}&max_bytes={LIMIT // 4}")
    parts = [app.AsyncResult("part-0"), app.GroupResult("inner", [app.AsyncResult("part-1")])]
    app.backend.apply_chord(("chord", parts), None)
    app.backend.set_chord_size("chord", 2)
    parts[1].save()
    finish_part(app, 0)
    for number in range(200):
        app.backend.mark_as_done(f"task-{number}", "x" * (LIMIT // 100))
    assert [(each.prefix, each.max_bytes, each.evict) for each in node.quotas()] == [
        ("celery/results/", LIMIT // 4, True)
    ]
    assert parts[0].state == "PENDING" and caplog.text.count("results now last only about") == 1
    finish_part(app, 1)
    assert take_sent_arguments(app) == [[0, [1]]] and app.GroupResult.restore("inner") == parts[1]


def test_threads_that_find_no_quota_together_warn_once(node, token_url, caplog, monkeypatch):
    """The first results of a worker's threads may all be stored at the same moment."""
    both_are_there = threading.Barrier(2, timeout=TIMEOUT)
    set_quota = ReplicatedDict.set_quota

    def set_quota_together(*arguments, **options):
        both_are_there.wait()
        set_quota(*arguments, **options)

    monkeypatch.setattr(ReplicatedDict, "set_quota", set_quota_together)
    quota = result_quota.quota_of(app_for(f"{token_url}&max_bytes=1MiB").backend._cluster)
    with ThreadPoolExecutor(2) as threads:
        for future in [threads.submit(quota.ensure) for _ in range(2)]:
            future.result()
    assert caplog.text.count("replidict quota set celery/results/") == 1


def test_who_sets_the_quota(node, url, token_url, caplog):
    """Only `max_bytes` sets a quota for the results, and without it, an existing quota stays. A backend with a token
    can't set one, so it warns once."""
    app_for(url).backend.mark_as_done("first", 1)
    assert not node.quotas()
    for task in "ab":
        app_for(f"{token_url}&max_bytes=1MiB").backend.mark_as_done(task, 1)
    assert caplog.text.count("replidict quota set celery/results/") == 1
    node.set_quota("celery/results/", 10**6, evict=True)
    app_for(f"{url}&copy=false").backend.mark_as_done("c", 1)
    assert node.quotas()[0].max_bytes == 10**6
    app_for(f"{url}&max_bytes=2MiB").backend.mark_as_done("d", 1)
    assert node.quotas()[0].max_bytes == 2 * 2**20
