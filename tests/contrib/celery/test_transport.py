"""The broker, through kombu's connections in this process."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from math import inf
from unittest.mock import Mock, patch
from urllib.parse import quote

import pytest
from celery.exceptions import ImproperlyConfigured
from kombu import Connection, Consumer, Exchange, Queue
from kombu.asynchronous import Hub
from kombu.asynchronous.timer import Timer
from kombu.common import Broadcast
from kombu.exceptions import EncodeError, OperationalError

from replidict import AccessDenied, HistoryLost, NotCommitted, Options, OutcomeUnknown, ReplicatedDict
from replidict import Queue as JobQueue
from replidict.api.for_adapters.messaging import NewValues, announce
from replidict.calls import prefetch
from replidict.contrib import opened
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.celery import Scheduler, etas, site
from replidict.contrib.celery.backend import ReplidictBackend
from replidict.contrib.celery.worker import ConsumerStep
from replidict.fsm.commands import EndLeases
from replidict.local_copy import leases, locks
from tests.contrib.celery.shop import TIMEOUT, app_for
from tests.support.clusters import standing_still, wait_until
from tests.support.internals import copy_of
from tests.support.wire import SECRET

pytestmark = pytest.mark.slow

NEWS = Exchange("news", "fanout")


@pytest.fixture
def connection(token_url):
    with Connection(token_url) as found:
        yield found


class Receiver:
    """A consumer of some queues that collects its messages in `messages`."""

    def __init__(self, connection, *queues, **options):
        self.connection = connection
        self.messages = []
        queues = [Queue(each) if isinstance(each, str) else each for each in queues]
        self.consumer = Consumer(connection, queues, on_message=self.messages.append, **options)
        self.consumer.consume()

    def next(self):
        self.connection.drain_events(timeout=TIMEOUT)
        return self.messages[-1]

    def work(self, count):
        """Acknowledge that many messages, and return their texts as one."""
        for _ in range(count):
            self.next().ack()
        return "".join(each.payload for each in self.messages[-count:])

    def run_until(self, condition):
        def turn():
            with suppress(TimeoutError):
                self.connection.drain_events(timeout=0)
            return condition()

        wait_until(turn, "the consumer has got that far")


def send(connection, queue, *bodies, **options):
    for body in bodies:
        connection.Producer().publish(body, routing_key=queue, **options)


def counts(node, queue):
    return node.queue(f"celery/queues/{queue}/").counts()


def waiting_requests(node):
    return len(copy_of(node).machine.coordination.queues.waiting)


def test_queues_share_one_limit_and_take_turns(node, connection):
    """A consumer of several queues takes from them in turn, so that a backlog in one doesn't starve another. They share
    one prefetch limit, which can change at run time."""
    send(connection, "a", *"aaaaaa")
    send(connection, "b", *"bbbbbb")
    receiver = Receiver(connection, "a", "idle", "b", prefetch_count=1)
    assert receiver.work(4) == "abab"
    receiver.consumer.qos(prefetch_count=3)
    receiver.run_until(lambda: len(receiver.messages) == 7)
    assert counts(node, "a").running + counts(node, "b").running == 3


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("strategy", "priorities", "order"),
    [
        ("round_robin", (5, 9, 0), "cccaaabbb"),
        ("priority", (0, 0, 0), "bbbcccaaa"),
        ("priority", (0, 1, 0), "cccaaabbb"),
        ("sorted", (0, 0, 0), "aaabbbccc"),
    ],
)
def test_priorities_hold_across_queues(url, strategy, priorities, order):
    """As with Redis, the priority of a message counts first, and then `queue_order_strategy`."""
    with Connection(url, transport_options={"queue_order_strategy": strategy}) as connection:
        # Each queue gets three messages that consist of its name. Priority 0 is the most urgent.
        for queue, priority in zip("abc", priorities, strict=True):
            send(connection, queue, *queue * 3, priority=priority)
        receiver = Receiver(connection, "b", "idle", "c", "a", prefetch_count=1)
        assert receiver.work(9) == order
        assert not any("redelivered" in each.delivery_info for each in receiver.messages)


def test_an_urgent_message_is_found_in_an_outranked_queue(connection, monkeypatch):
    """An urgent message is delivered next, even if it arrives in a queue whose other messages rank below the backlog of
    another queue."""
    monkeypatch.setattr(prefetch, "PROBE_EVERY", 0)
    send(connection, "a", *"aaaa", priority=5)
    send(connection, "b", *"bb", priority=9)
    receiver = Receiver(connection, "a", "b", prefetch_count=1)
    first = receiver.next()
    send(connection, "b", "!", priority=0)
    first.ack()
    assert receiver.work(6) == "!aaabb"


def test_an_emptied_queue_outranks_no_other(node, connection):
    """A worker gives an urgent message back for lack of room, and another worker gets it. The first worker must then
    take messages from its other queue, instead of waiting for the emptied urgent one."""
    send(connection, "urgent", 1)
    receiver = Receiver(connection, "urgent", "bulk", prefetch_count=8)
    first = receiver.next()
    channel = connection.default_channel

    # The worker waits for a job in each of its two queues. Then a rival waits behind it in the urgent one.
    receiver.run_until(lambda: waiting_requests(node) == 2)
    with connection.clone() as other:
        rival = Receiver(other, "urgent")
        rival.run_until(lambda: waiting_requests(node) == 3)

        # The worker prefetches the second urgent message.
        send(connection, "urgent", 2)
        wait_until(
            lambda: channel.step() and waiting_requests(node) == 3, "it has that message, and waits behind its rival"
        )
        connection.transport.cluster.open().barrier()

        # With a lower limit, the worker has no room for that message, and gives it back.
        receiver.consumer.qos(prefetch_count=1)
        channel._prefetcher._send_soon()
        assert rival.next().payload == 2

        # The worker has room again, and the urgent queue is empty.
        first.ack()
        send(connection, "bulk", 3, priority=9)
        receiver.run_until(lambda: receiver.messages[-1].payload == 3)


@pytest.mark.parametrize("is_repeated", [False, True])
def test_an_acknowledgement_is_sent_at_once(node, connection, monkeypatch, is_repeated):
    """An acknowledgement is sent at once, because the task may be about to crash its worker. For a redelivered message,
    that holds even among quick tasks, whose acknowledgements are otherwise batched."""
    # Turn off the periodic sending of batches. With `QUICK_SECONDS` infinite, every task counts as quick.
    monkeypatch.setattr(prefetch.Prefetcher, "_send_regularly", lambda _: None)
    monkeypatch.setattr(prefetch, "QUICK_SECONDS", inf if is_repeated else 0.1)
    send(connection, "a", 1)
    receiver = Receiver(connection, "idle")
    if is_repeated:
        connection.default_channel.basic_get("a").requeue()
    receiver.run_until(lambda: waiting_requests(node) == 1)
    connection.default_channel.basic_get("a").ack()
    wait_until(lambda: not any(counts(node, "a")), "the message is removed")


def test_a_busy_worker_passes_on_what_it_has_no_room_for(node, connection):
    """If a worker at its prefetch limit is handed a message, it passes it on to another worker, even while its loop is
    blocked. The message is not marked as redelivered."""
    busy = Receiver(connection, "a", "b", prefetch_count=1)
    busy.run_until(lambda: waiting_requests(node) == 2)
    send(connection, "a", 1)
    busy.next()
    send(connection, "b", 2)
    with connection.clone() as other:
        message = Receiver(other, "b").next()
        assert message.payload == 2 and "redelivered" not in message.delivery_info


def test_idle_workers_take_turns(node, connection):
    """A worker with room for many tasks doesn't get them all while another is idle."""
    with connection.clone() as other:
        receivers = [Receiver(each, "a", prefetch_count=8) for each in (connection, other)]
        for number, receiver in enumerate(receivers, 1):
            receiver.run_until(lambda number=number: waiting_requests(node) == number)
        send(connection, "a", 1, 2)
        assert [each.next().payload for each in receivers] == [1, 2]


def test_a_backlog_is_drained_in_batches(node, connection, monkeypatch):
    """Taking and acknowledging a message costs much less than one log entry, and keeps the order."""
    monkeypatch.setattr(prefetch, "QUICK_SECONDS", TIMEOUT)  # even on a busy machine
    send(connection, "a", *range(300))
    before = node.status().applied_index
    receiver = Receiver(connection, "a", prefetch_count=32)
    for _ in range(300):
        receiver.next().ack()
    wait_until(lambda: not any(counts(node, "a")), "all are acknowledged")
    assert [each.payload for each in receiver.messages] == [*range(300)]
    assert node.status().applied_index - before < 150


def test_a_single_backlog_needs_no_comparison_of_priorities(node, connection):
    """If only one of a worker's queues has messages, the worker doesn't read the priority of every message, which would
    slow it down."""
    send(connection, "a", *range(100))
    with patch.object(connection.default_channel, "_priority_of", return_value=0) as priority_of:
        receiver = Receiver(connection, "idle", "a")
        receiver.run_until(lambda: len(receiver.messages) == 100)
    assert priority_of.call_count < 50


def test_closing_gives_messages_back(node, connection):
    """Closing a connection sends its acknowledgements, and puts its other messages back into the queue under their old
    numbers. They are then marked as redelivered."""
    send(connection, "a", 1, 2, 3)
    with connection.clone() as other:
        receiver = Receiver(other, "a")
        first = receiver.next()
        _ = receiver.next()
        first.ack()
    assert [(job.number, job.state) for job in node.queue("celery/queues/a/").scan()] == [
        (2, "waiting"),
        (3, "waiting"),
    ]
    assert Receiver(connection, "a").next().delivery_info["redelivered"]


def test_purging_leaves_what_workers_have(node, connection):
    """While a worker holds a message, the message is neither purged nor counted in the queue's length."""
    send(connection, "a", 1, 2, 3)
    Receiver(connection, "a", prefetch_count=1).next()
    channel = connection.default_channel
    assert (
        channel.client.llen("a")
        == channel.queue_declare("a", passive=True).message_count
        == channel.queue_purge("a")
        == 2
    )
    assert counts(node, "a") == (0, 0, 1, 0)


def test_purging_removes_a_task_that_keeps_crashing_workers(node, connection):
    """`queue_purge` also removes a delayed job. A task that keeps crashing workers is delayed most of the time, by its
    backoff."""
    send(connection, "a", 1)
    jobs = node.queue("celery/queues/a/")
    jobs.put(jobs.scan()[0].value, delay=3600)
    assert connection.default_channel.queue_purge("a") == 2


def test_a_lost_lease_is_a_connection_error_only_with_messages(node, connection):
    """If a worker's lease ends while it holds messages, it gets a connection error, so that Celery drops those tasks.
    There is no error if it holds none, or if just one job is cancelled."""
    receiver = Receiver(connection, "a")
    copy = copy_of(connection.transport.cluster.open())
    receiver.run_until(lambda: waiting_requests(node) == 1)

    # The lease ends while the worker holds no message.
    copy.call(lambda: (copy.leases.elapse(600), copy.leases.end_overdue())).result()
    send(connection, "a", 1)
    assert receiver.next().payload == 1
    node.queue("celery/queues/a/").cancel(1)
    send(connection, "a", 2)
    assert receiver.next().payload == 2

    # The lease ends while it holds one.
    copy.call(lambda: (copy.leases.elapse(600), copy.leases.end_overdue())).result()
    with pytest.raises(connection.connection_errors, match="lost the jobs"):
        receiver.next()


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("loss", ["unnoticed", "noticed", "closed", "cancelled", "outage"])
def test_a_late_acknowledgement_still_ends_its_task(node, token_url, connection, monkeypatch, loss):
    """An acknowledgement that comes after the worker's lease has ended still removes the task, or a task that blocks
    its worker would run forever. But the task runs again if Celery has cancelled it, or if an outage may have lost its
    result."""
    # The lease's end is blamed on a pause of the worker, except in the case of an outage.
    monkeypatch.setattr(leases, "blame_pause", lambda *_: None if loss == "outage" else "of a pause")
    app = app_for(token_url, worker_cancel_long_running_tasks_on_connection_loss=loss == "cancelled")
    consumer = Mock(app=app, connection=connection)
    ConsumerStep(consumer).start(consumer)
    send(connection, "a", 1, 2)
    done, _ = (connection.default_channel.basic_get("a") for _ in range(2))

    # The worker holds messages 1 and 2. It acknowledges message 1 too late.
    copy = copy_of(d := connection.transport.cluster.open())
    if loss == "unnoticed":
        # The lease ends in the cluster just before the acknowledgement arrives, and the worker learns of it later.
        end = EndLeases([*copy.leases._held])
        flush = done.channel._prefetcher._send
        copy.call(
            lambda: (copy.leases.submit_until_applied(end), done.ack(), flush(), copy.leases.elapse(600))
        ).result()
    else:
        # The worker's own clock ends the lease. Celery may then close the connection, before the task finishes.
        copy.call(lambda: (copy.leases.elapse(600), copy.leases.end_overdue())).result()
        if loss != "noticed":
            connection.collect()
        done.ack()
    d["celery/later"] = 1
    left = [1, 2] if loss in ("cancelled", "outage") else [2]
    wait_until(lambda: [job.number for job in node.queue("celery/queues/a/").scan()] == left, "only these are left")


def test_another_adapter_does_not_take_the_jobs_away(node, url, monkeypatch):
    """If a cache in the same process replaces the shared dict with one that has a copy, the old dict stays open until
    its consumer has acknowledged its message and closed."""
    monkeypatch.setattr(opened, "GRACE", 0.001)
    with Connection(url) as connection:
        send(connection, "a", 1)
        message = Receiver(connection, "a").next()
        old = connection.transport.cluster.open()

        # This cache needs a copy, so the shared dict is replaced. Wait until the old one's grace period is over.
        ReplidictCache(url.replace("ttl=600", "copy=true")).set("key", 1)
        replaced = set(opened._replaced)
        wait_until(lambda: not replaced & set(opened._replaced), "the old dict's time is over")
        assert connection.transport.cluster.open() is not old
        message.ack()
    assert not any(counts(node, "a"))
    wait_until(lambda: not opened._replaced, "the old dict is closed")


def test_a_foreign_job_is_set_aside(node, connection):
    """A job in a Celery queue that is not a valid message is marked as failed and skipped. It would otherwise crash one
    worker after another."""
    for value in ({"a": 1}, "text", "[]", '{"properties": {"body_encoding": "other"}, "body": "x"}'):
        node.queue("celery/queues/a/").put(value)
    send(connection, "a", 1)
    assert Receiver(connection, "a").next().payload == 1
    wait_until(lambda: counts(node, "a").failed == 4, "they have failed")


@pytest.mark.parametrize(("limit", "zone"), [("HELD_MAX", UTC), ("HELD_MAX", None), ("HELD_BY_ALL_MAX", UTC)])
def test_tasks_with_an_eta_do_not_use_up_a_token(node, connection, monkeypatch, limit, zone):
    """Workers hold only a limited number of tasks with an ETA. The others are delayed in the queue, where they
    don't count as a backlog, but can be purged."""
    monkeypatch.setattr(etas, limit, 2)
    monkeypatch.setattr(etas, "COUNT_WITHIN", TIMEOUT)
    send(connection, "other", 1, 2)
    eta = datetime.now(UTC).replace(tzinfo=zone) + timedelta(hours=1)
    send(connection, "a", *range(5), headers={"eta": eta.isoformat()})
    send(connection, "a", "now")

    # `HELD_MAX` allows two tasks per worker. `HELD_BY_ALL_MAX` allows none here, because another connection takes two
    # messages first.
    held = [0, 1] if limit == "HELD_MAX" else []
    with connection.clone() as other:
        assert all(other.default_channel.basic_get("other") for _ in range(2))
        receiver = Receiver(connection, "a")

        # Collect the messages that arrive before the one without an ETA.
        assert list(iter(lambda: receiver.next().payload, "now")) == held
    wait_until(lambda: counts(node, "a").delayed == 5 - len(held), "the others are delayed")

    # The delayed tasks are not counted, and survive deleting the queue if it is empty.
    channel = connection.default_channel
    assert channel.queue_declare("a").message_count == 0
    channel.queue_delete("a", if_empty=True)
    assert channel.queue_purge("a") == 5 - len(held)
    assert counts(node, "a") == (0, 0, len(held) + 1, 0)


@pytest.mark.parametrize(("protocol", "year"), [(1, 2100), (2, 9999)])
def test_unusual_etas_wait_in_the_queue_too(node, token_url, connection, monkeypatch, protocol, year):
    """A task with an ETA is also delayed in the queue if it uses Celery's first protocol, which has the ETA in the
    body, or if the ETA is in the year 9999."""
    monkeypatch.setattr(etas, "HELD_MAX", 0)
    app_for(token_url, task_protocol=protocol).send_task("note", eta=datetime(year, 1, 1, tzinfo=UTC))
    send(connection, "celery", "now")
    assert Receiver(connection, "celery").next().payload == "now"
    wait_until(lambda: counts(node, "celery").delayed == 1, "the task is delayed")


def test_the_limit_of_a_token_only_pauses_a_worker(connection, monkeypatch, caplog):
    """A worker whose token may hold no more jobs logs that and pauses. It continues once it has acknowledged one."""
    monkeypatch.setattr(locks, "REQUESTS_MAX", 2)
    monkeypatch.setattr(prefetch, "PAUSE", 0.01)
    send(connection, "a", 1, 2, 3)
    receiver = Receiver(connection, "a")
    receiver.run_until(lambda: len(receiver.messages) == 2 and "takes no jobs" in caplog.text)
    receiver.messages[0].ack()
    assert receiver.next().payload == 3


@pytest.mark.parametrize("is_in_task", [False, True])
def test_an_unknown_outcome_does_not_double_a_task(node, url, monkeypatch, is_in_task):
    """If the outcome of sending a task is unknown, neither Celery nor a running task sends it again. The error says
    that the task may have been queued."""

    def put(*args, **kwargs):
        monkeypatch.undo()
        JobQueue.put(*args, **kwargs)
        raise OutcomeUnknown("no answer")

    monkeypatch.setattr(JobQueue, "put", put)
    with (
        patch.object(site, "is_in_task", lambda: is_in_task),
        pytest.raises(OperationalError, match="task first may have been queued"),
    ):
        app_for(url).send_task("note", task_id="first")
    assert counts(node, "celery").waiting == 1


def test_a_failure_in_one_queue_does_not_double_a_message_in_another(node, connection, monkeypatch):
    """If a message reaches one of two bound queues and then fails, it is not retried. The error says which queue has
    it."""
    queues = [Queue(name, Exchange("orders", "topic"), "#") for name in "ab"]

    def put(*args, **kwargs):
        """The first `put` succeeds, and all later ones fail."""
        monkeypatch.undo()
        JobQueue.put(*args, **kwargs)
        monkeypatch.setattr(JobQueue, "put", Mock(side_effect=NotCommitted("no majority")))

    monkeypatch.setattr(JobQueue, "put", put)
    with pytest.raises(OperationalError, match=r"queued in \['a'\], but not in \['b'\]"):
        send(connection, "new", 1, exchange="orders", declare=queues, retry=True, retry_policy={"max_retries": 1})
    assert counts(node, "a").waiting == 1


@pytest.mark.parametrize("command", ["revoke", "ping", "purge"])
def test_control_calls_end_in_an_outage(url, monkeypatch, command):
    """During an outage, control commands fail after at most two timeouts, although kombu would retry them forever. The
    waits are simulated."""
    control = app_for(url).control
    call = partial(control.revoke, "task") if command == "revoke" else getattr(control, command)
    waits = []
    control.revoke("task")

    def time_out(self, *_, **__):
        """Each call times out at once, and advances a fake clock by its timeout. The URL's timeout is 60 seconds."""
        waits.append(self._core.timeout)
        assert sum(waits) <= 2 * 60
        raise NotCommitted("no majority")

    monkeypatch.setattr(site, "time", Mock(monotonic=lambda: sum(waits)))
    monkeypatch.setattr(ReplicatedDict, "barrier", time_out)
    with pytest.raises((OperationalError, ConnectionError), match="no majority"):
        call()


@pytest.mark.parametrize(("in_task", "error"), [(False, ConnectionError), (True, OperationalError)])
def test_a_worker_gets_a_connection_error_for_its_greeting(connection, monkeypatch, in_task, error):
    """If a starting worker can't send its greeting, it gets a `ConnectionError`, because any other error would end it.
    A task that runs in the worker's loop gets an `OperationalError`, so that it doesn't retry forever."""
    monkeypatch.setattr("replidict.contrib.celery.channel.is_in_task", lambda: in_task)

    # A fake consumer whose `start` broadcasts a greeting. `ConsumerStep` wraps that method.
    consumer = Mock(start=partial(send, connection, "", "hello", exchange="celery.pidbox"))
    ConsumerStep(consumer)
    connection.connect()
    monkeypatch.setattr(ReplicatedDict, "barrier", Mock(side_effect=NotCommitted("no majority")))
    with pytest.raises(error):
        consumer.start()


@pytest.mark.parametrize("backend", [None, "rpc://"])
def test_all_attempts_to_send_share_the_time_of_two(url, monkeypatch, backend):
    """During an outage, all attempts to send one task take at most two timeouts together. The waits are simulated."""
    app = app_for(url, result_backend=backend)
    waits = []
    app.send_task("note")

    def time_out(self, *_, **__):
        """Each call times out at once, and advances a fake clock by its timeout. The URL's timeout is 60 seconds."""
        waits.append(self._core.timeout)
        assert sum(waits) <= 2 * 60
        raise NotCommitted("no majority")

    monkeypatch.setattr(site, "time", Mock(monotonic=lambda: sum(waits)))
    monkeypatch.setattr(JobQueue, "put", time_out)
    monkeypatch.setattr(ReplicatedDict, "barrier", time_out)
    with pytest.raises(OperationalError, match="no majority"):
        app.send_task("note")


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("backend", [None, "rpc://"])
@pytest.mark.parametrize("error", [NotCommitted, OutcomeUnknown])
def test_only_one_sender_waits_for_a_known_outage_to_end(node, url, monkeypatch, backend, error):
    """Once an outage is known, only one sender waits for it to end, and the others fail at once. Otherwise the waits of
    threads that queue for Celery's connections would add up."""
    app = app_for(url, result_backend=backend, task_publish_retry=False, broker_connection_timeout=0.01)
    clock = Mock()
    is_waiting = threading.Event()
    has_ended = threading.Event()
    put = JobQueue.put
    barrier = ReplicatedDict.barrier

    def time_out(*_, **__):
        """Fail as if a minute had been spent waiting."""
        clock.monotonic.return_value += 60
        raise error("no majority")

    def after_outage(function):
        """Wrap a function so that it blocks until the outage ends. Only one caller may block at a time."""

        def call(*args, **kwargs):
            assert has_ended.is_set() or not is_waiting.is_set(), "a second sender waits"
            is_waiting.set()
            has_ended.wait(TIMEOUT)
            return function(*args, **kwargs)

        return call

    # A first task times out, which makes the outage known.
    clock.monotonic.return_value = 0
    monkeypatch.setattr(site, "time", clock)
    monkeypatch.setattr(JobQueue, "put", time_out)
    with pytest.raises(OperationalError):
        app.send_task("note")

    # The next sender waits, and one more fails at once.
    monkeypatch.setattr(JobQueue, "put", after_outage(put))
    monkeypatch.setattr(ReplicatedDict, "barrier", after_outage(barrier))
    with ThreadPoolExecutor() as pool:
        first = pool.submit(app.send_task, "note")
        try:
            assert is_waiting.wait(TIMEOUT)
            with pytest.raises(OperationalError, match="still unavailable"):
                app.send_task("note")
        finally:
            has_ended.set()
        first.result()
    app.send_task("note")
    assert counts(node, "celery").waiting == 2


def test_broadcasts_leave_nothing_behind(node, connection):
    """Each listener gets each broadcast, whatever its size, and no key is left afterwards. Without a listener, nothing
    is written."""
    bodies = [1, 1, "abc" * 2**19 * 3, 2]
    with connection.clone() as one, connection.clone() as other:
        receivers = [Receiver(each, Broadcast("news"), no_ack=True) for each in (one, other)]
        send(connection, "any", *bodies, exchange="news")
        assert all([each.next().payload for _ in bodies] == bodies for each in receivers)
    assert not node and not node.queues()
    before = node.revision
    send(connection, "any", 1, exchange=NEWS, declare=[NEWS])
    assert node.revision == before


@pytest.mark.parametrize("open_dict", ["own", "connected-none"], indirect=True)
def test_a_slow_listener_carries_on(open_dict):
    """A listener that falls too far behind gets `HistoryLost` once, and then receives the most recent broadcasts."""
    with open_dict(options=Options(history_entries=4)) as d, closing(NewValues(d, "news", lambda: None)) as values:
        for number in range(20):
            announce(d, "news", number, wait=True)
        d.barrier()
        with pytest.raises(HistoryLost):
            values.take()
        assert [event.value for event in iter(values.take, None)][-1] == 19


def test_a_new_token_is_picked_up(node, connection, tmp_path):
    """If the token file is replaced and the old token is revoked, a consumer gets a connection error. New connections
    use the new token."""
    receiver = Receiver(connection, "a")
    (tmp_path / "token").write_text(node.create_token("new", write="celery/"))
    node.revoke_token("celery")
    with pytest.raises(connection.connection_errors):
        receiver.next()
    send(connection, "a", 1, retry=True, retry_policy={"max_retries": 10})
    with connection.clone() as other:
        assert Receiver(other, "a").next().payload == 1


def test_a_topic_reaches_queues_that_others_have_bound(node, connection):
    """A message to a topic exchange reaches a matching queue that another connection has bound, even if the sender has
    not declared the exchange. Deleting the queue removes its binding."""
    queue = Queue("a/b", Exchange("orders", "topic"), "eu.#")(connection)
    queue.declare()
    with connection.clone() as other:
        for key in ("us.new", "eu.new"):
            send(other, key, key, exchange="orders")
    assert queue.get(no_ack=True).payload == "eu.new" and queue.get() is None
    queue.delete()
    assert not node and not node.queues()


def test_a_queue_is_bound_again_although_the_copy_lags(node, connection):
    """Binding a queue works even if this process still sees the binding that another one has just removed."""
    queue = Queue("a", Exchange("orders", "direct"), "new")(connection)
    queue.declare()
    with ThreadPoolExecutor() as pool, standing_still(connection.transport.cluster.open()):
        del node["celery/routes/bindings/orders/a/new"]
        binding = pool.submit(queue.queue_bind)
        wait([binding], timeout=0.3)  # time for a call that trusts its copy to return
    binding.result()
    send(connection, "new", 1, exchange="orders")
    assert queue.purge() == 1


def test_the_event_loop_takes_a_turn_every_second(connection):
    """A worker notices a shutdown soon, even if its only timer is for a distant ETA. Closing ends those turns."""
    with closing(Hub(Timer(max_interval=10))) as hub:  # as in a worker
        hub.call_later(3600, print)
        connection.register_with_event_loop(hub)
        assert hub.fire_timers() <= 1
        connection.close()
        wait_until(lambda: hub.fire_timers() == 10, "the loop may sleep for its longest time")


def test_errors_say_what_to_do(connection, token_url):
    """A message that is too large, a token without the right prefix, and a wrong URL each raise an error that says what
    to do, instead of being retried."""
    with pytest.raises(EncodeError, match="max_value_bytes on all nodes and in both URLs"):
        send(connection, "a", "x" * 5 * 2**20, retry=True)
    with Connection(f"{token_url}&prefix=other/") as other, pytest.raises(AccessDenied, match="write access to other/"):
        send(other, "a", 1, retry=True)
    for url, text in [
        ("replidict://db-a:7000", "connect=HOST"),
        (f"{token_url}&colour=red", "colour"),
        (f"{token_url}&max_bytes=much", "max_bytes"),
        (f"{token_url};{token_url}&ttl=5", "one broker URL"),
    ]:
        with pytest.raises(ImproperlyConfigured, match=text):
            Connection(url).connect()


@pytest.mark.parametrize("name", ["secret", "token"])
def test_credentials_may_precede_the_path(node, name):
    """Both URLs work with them, and the report and the worker's banner show only their name."""
    value = SECRET if name == "secret" else node.create_token("celery", write="celery/")
    url = f"replidict://{name}:{quote(value, safe='')}@/?connect={node.status().address}&timeout=60"
    app = app_for(url)
    app.backend.mark_as_done(app.send_task("total").id, 1)
    assert len(node.sub("celery/queues/")) == len(node.sub("celery/results/")) == 1
    assert app.connection().as_uri() == app.backend.as_uri() == url.replace(quote(value, safe=""), "**")
    assert quote(value, safe="") not in app.bugreport()


@pytest.mark.parametrize("option", ["secret=hunter2", "token=hunter2", "archive=sftp://ann:hunter2@host/dict"])
def test_only_the_broker_takes_credentials_in_its_query(option):
    """Celery lets a broker mask its own URL. Of the backend's, it masks only the password, and of beat's nothing."""
    url = f"replidict://?connect=db-a:7000&{option}"
    app = app_for(url, result_backend=None)
    assert "hunter2" not in app.bugreport()
    with pytest.raises(ImproperlyConfigured, match=r"secret_file=.* replidict://secret:VALUE@/"):
        ReplidictBackend(app, url=url)
    with_archive = {"path": "beat", "archive": "memory://ann:hunter2@bucket/dict"}
    for each in (url, "replidict://secret:hunter2@/?connect=db-a:7000", with_archive):
        with pytest.raises(ImproperlyConfigured, match="credentials in beat_replidict"):
            Scheduler(app_for(url, beat_replidict=each))


@pytest.mark.parametrize(("options", "prefix"), [({}, "own/"), ({"global_keyprefix": "staging"}, "own/staging/")])
def test_beat_uses_the_url_of_the_broker(node, url, options, prefix):
    """Without a URL of its own, the beat scheduler uses the broker's, and keeps its keys under the broker's prefix.
    Otherwise, two deployments of an app would elect only one sender."""
    scheduler = Scheduler(app_for(f"{url}&prefix=own/&max_bytes=1MiB", broker_transport_options=options))
    scheduler.tick()
    assert f"{prefix}shop/sender" in node
    scheduler.close()


@pytest.mark.parametrize("body", ["tëxt", b"\xff"])
def test_bodies_need_only_the_codecs_of_every_kombu(connection, body):
    """Message bodies are stored plain or in base64, the only encoding that the kombu of Celery 5.4 is sure to know."""
    send(connection, "a", {"a": body} if isinstance(body, str) else body)
    message = connection.default_channel.basic_get("a", no_ack=True)
    assert message.payload in ({"a": body}, body) and message.properties["body_encoding"] in (None, "base64")
