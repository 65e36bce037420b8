"""Real workers, which know nothing of replidict but the two URLs."""

import sys
import time
from statistics import median

import pytest
from celery import chain, chord, group
from celery.exceptions import TaskRevokedError

from replidict import DictFull
from tests.compat.old_release import EARLIER_LEVELS, PREVIOUS, sources
from tests.contrib.celery.shop import TIMEOUT, shop_at
from tests.support.clusters import wait_until
from tests.support.serving import curl, free_ports
from tests.support.share import left_nothing_behind

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="needs fork")]

MAX_DICT_BYTES = 2**20


def run_a_bit_of_everything(shop):
    note = shop.note
    total = shop.total
    inner = chord([note.si(1), note.si(2)], total.s())
    results = [
        chord([inner, note.si(3) | group(total.s(), total.s())], total.s()).delay(),
        group(note.si(4), note.si(5).set(countdown=0.1)).delay(),
        shop.app.tasks["third try"].delay(),
    ]
    assert [each.get(TIMEOUT) for each in results] == [9, [4, 5], 2]
    assert shop.runs == dict.fromkeys("12345", 1)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("option", ["--pool=threads", "--pool=solo", "--pool=gevent", "--max-tasks-per-child=1"])
def test_each_pool_works_with_a_token(node, token_url, tmp_path, option):
    """A worker with a token runs chords, groups and retries with each kind of pool. It warns once that it can't set the
    quota for `max_bytes`, and leaves only results and bindings behind."""
    with shop_at(tmp_path, f"{token_url}&max_bytes=8MiB", task_acks_late=True) as shop:
        worker = shop.worker("a", option, "--without-mingle")
        run_a_bit_of_everything(shop)
        wait_until(lambda: not len(node.queue("celery/queues/celery/")), "all tasks are acknowledged")
        worker.terminate()
        assert worker.wait(TIMEOUT) == 0
    others = [key for key in node if not key.startswith(("celery/results/", "celery/routes/bindings/"))]
    assert others == []
    assert (tmp_path / "a.log").read_text().count("replidict quota set") == 1
    assert "replidict ignores" not in (tmp_path / "a.log").read_text()


@pytest.mark.exhaustive
@pytest.mark.parametrize("max_feature_level", [EARLIER_LEVELS[PREVIOUS]])
def test_workers_of_two_releases_work_together(token_url, tmp_path):
    """Workers of the previous release and of this one share a queue, send each other tasks, and finish each other's
    chords, as they must during a deploy."""
    (old := tmp_path / "old").mkdir()
    (old / "replidict").symlink_to(sources(PREVIOUS) / "replidict")
    with shop_at(tmp_path, token_url, task_acks_late=True, worker_prefetch_multiplier=1) as shop:
        note = shop.note
        total = shop.total
        for name, path in (("old", [old]), ("new", [])):
            shop.worker(name, "-c1", f"-Qcelery,{name}", "--without-mingle", path=path)
        assert shop.app.send_task("package", queue="old").get(TIMEOUT) == str(old / "replidict")

        # Both workers run parts of one chord. Each part blocks until the gate is opened.
        shared = chord([note.si(number, "gate") for number in range(10)], total.s()).delay()
        wait_until(lambda: len(shop.runs) == 2, "each worker has a part")
        shop.open("gate")
        assert shared.get(TIMEOUT) == 45
        assert shop.runs == dict.fromkeys("0123456789", 1)

        # One release finishes a chord's first part and runs its callback. The other finishes the last part.
        for first, last in (("old", "new"), ("new", "old")):
            parts = [total.si(1).set(queue=first), note.si(2, f"gate-{last}").set(queue=last)]
            result = chord(parts, total.s().set(queue=first)).delay()
            assert result.parent[0].get(TIMEOUT) == 1
            shop.open(f"gate-{last}")
            assert result.get(TIMEOUT) == 3


@pytest.mark.exhaustive
def test_one_machine_needs_no_server(tmp_path):
    """With a directory in the URL, the app and its worker share a dict without a server. A warm shutdown finishes and
    acknowledges the running task."""
    with shop_at(tmp_path, f"replidict://{tmp_path}/dict?timeout=60&ttl=600", task_acks_late=True) as shop:
        worker = shop.worker("a")
        run_a_bit_of_everything(shop)
        result = shop.note.delay("last", "gate")
        # With any broker, Celery never acknowledges a task whose start it learns of only after the signal.
        wait_until(lambda: result.id in [task["id"] for task in shop.ask("a", "active")], "the task is active")
        worker.terminate()
        wait_until(lambda: "Warm shutdown" in (tmp_path / "a.log").read_text(), "the worker stops")
        shop.open("gate")
        assert (result.get(TIMEOUT), worker.wait(TIMEOUT), shop.app.control.purge()) == ("last", 0, 0)
    wait_until(lambda: left_nothing_behind(tmp_path / "dict"), "the node has ended")


@pytest.mark.exhaustive
def test_control_and_costs(node, url, tmp_path):
    """With a real worker, purging, priorities, expiry, revoking and `add_consumer` work. A single task costs at most
    five log entries, and oversized results fail with an error that names the limit."""
    with shop_at(tmp_path, url) as shop:
        note = shop.note
        control = shop.app.control
        note.delay("purged")
        assert control.purge() == 1
        expired = note.apply_async(["expired"], expires=0.001)
        revoked = note.apply_async(["revoked"], queue="other")
        results = [note.apply_async([priority], priority=priority) for priority in (5, 9, 0)]
        shop.worker("a", "-c1")
        assert [each.get(TIMEOUT) for each in results] == [5, 9, 0]
        control.revoke(revoked.id, reply=True, limit=1, timeout=TIMEOUT)
        control.add_consumer("other")
        for result in (expired, revoked):
            with pytest.raises(TaskRevokedError):
                result.get(TIMEOUT)
        assert list(shop.runs) == ["0", "5", "9"]
        assert not node.scan("celery/routes/listeners/celeryev/"), "gossip is off"

        # Count the log entries that one task costs.
        entries = []
        for _ in range(9):
            before = node.status().applied_index
            shop.total.delay(1).get(TIMEOUT)
            wait_until(lambda: not len(node.queue("celery/queues/celery/")), "the task is acknowledged")
            entries.append(node.status().applied_index - before)
        assert median(entries) <= 5  # the cluster's clock adds an entry now and then

        # A result or a retry that is too large fails, also in a chain or a chord.
        large = shop.app.tasks["text"].si(5 * 2**20)
        retried = shop.app.tasks["retry_with_text"].si(5 * 2**20)
        for canvas in (retried, large, large | shop.total.s(), chord([large.clone(), note.si(1)], shop.total.s())):
            with pytest.raises(Exception, match="max_value_bytes"):
                canvas.delay().get(TIMEOUT)


@pytest.mark.exhaustive
def test_a_later_worker_learns_of_revocations(url, tmp_path):
    """A worker that starts later learns from the others which tasks are revoked. With `worker_disable_prefetch`, it
    also gets the task that the busy worker has left in the queue."""
    with shop_at(tmp_path, url, worker_disable_prefetch=True) as shop:
        shop.worker("a", "-c1", "--without-mingle")
        shop.app.control.revoke("task", reply=True, limit=1, timeout=TIMEOUT)
        shop.note.delay("long", "gate")
        result = shop.note.delay("next")
        wait_until(lambda: "long" in shop.runs, "the first worker is busy")

        def has_learned(name):
            shop.worker(name, "--pool=solo")
            return shop.ask(name, "revoked") == ["task"]

        assert any(map(has_learned, "bcde"))  # Celery waits only one second for an answer
        assert result.get(TIMEOUT) == "next"


@pytest.mark.exhaustive
def test_flower_lists_tasks(node, token_url, tmp_path, monkeypatch):
    """Flower lists a finished task, which it learns of from the worker's events."""
    monkeypatch.setenv("FLOWER_UNAUTHENTICATED_API", "true")
    with shop_at(tmp_path, token_url) as shop:
        [port] = free_ports(1)
        shop.start("flower", "flower", "--address=127.0.0.1", f"--port={port}")
        wait_until(lambda: node.scan("celery/routes/listeners/celeryev/"), "Flower listens")
        shop.worker("a", "-E", "--without-mingle")
        task = shop.note.delay(1).id

        def is_listed():
            time.sleep(0.1)
            return task in curl(f"http://127.0.0.1:{port}/api/tasks?state=SUCCESS")

        wait_until(is_listed, "Flower lists the task")


@pytest.mark.exhaustive
@pytest.mark.parametrize("node", [MAX_DICT_BYTES], indirect=True)
@pytest.mark.parametrize("acks_late", [False, True])
def test_a_result_that_does_not_fit_fails_its_task(node, url, tmp_path, acks_late):
    """No sender can foresee the size of the first results. If those of a backlog fill the dict, the other tasks fail
    with an error that says what to set, and none stays pending."""
    with shop_at(tmp_path, url, task_acks_late=acks_late) as shop:
        results = [shop.app.tasks["text"].delay(50_000) for _ in range(60)]
        shop.worker("a", "--without-mingle")
        outcomes = [each.get(TIMEOUT, propagate=False) for each in results]
    errors = [each for each in outcomes if each != "x" * 50_000]
    assert 0 < len(errors) < 50 and all("task_ignore_result" in str(each) for each in errors)


@pytest.mark.exhaustive
@pytest.mark.parametrize("node", [2**20], indirect=True)
def test_chains_end_although_their_results_do_not_fit(node, url, tmp_path):
    """If the results of the accepted chains are larger than the sender has assumed, no chain stays pending."""
    with shop_at(tmp_path, url, task_acks_late=True) as shop:
        steps = [shop.app.tasks["text"].si(3000) for _ in range(8)]
        results = [chain(step.clone() for step in steps).delay() for _ in range(70)]
        shop.worker("a", "--without-mingle")
        wait_until(lambda: not len(node.queue("celery/queues/celery/")), "the queue is empty")
        assert {each.state for each in results} - {"SUCCESS"} == {"FAILURE"}
        failed = next(each for each in results if each.failed())
        with pytest.raises(DictFull, match="task_ignore_result"):
            failed.parent.get(TIMEOUT)


@pytest.mark.exhaustive
@pytest.mark.parametrize("node", [MAX_DICT_BYTES], indirect=True)
def test_a_worker_starts_on_a_full_dict(node, url, tmp_path):
    """A worker starts even if the dict is completely full, and drains the backlog that has filled it."""
    with shop_at(tmp_path, url, task_ignore_result=True) as shop:
        # Fill the dict with large tasks, and then the remaining room with tiny keys.
        for write in (lambda _: shop.total.delay("x" * 50_000), lambda key: node.set(key, "")):
            with pytest.raises(DictFull):
                for number in range(10_000):
                    write(number)
        shop.worker("a")
        wait_until(lambda: not len(node.queue("celery/queues/celery/")), "the queue is empty")
