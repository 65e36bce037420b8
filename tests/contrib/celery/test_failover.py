"""Real workers on three nodes, of which the leader, a worker or the majority is killed.

`--effort=60` keeps the majority down for at least that many seconds.
"""

import sys
import time

import pytest
from celery import chord

from tests.contrib.celery.shop import TIMEOUT, kill, shop_at
from tests.support.clusters import wait_until
from tests.support.processes import leader, processes, start_all
from tests.support.tiers import EFFORT

pytestmark = [pytest.mark.exhaustive, pytest.mark.skipif(sys.platform == "win32", reason="needs fork")]

OUTAGE = EFFORT if EFFORT > 1 else 0


@pytest.fixture
def nodes(tmp_path):
    with processes(tmp_path) as found:
        yield found


def shop_on(nodes, root, options):
    url = f"replidict://?connect={','.join(node.address for node in nodes)}{options}"
    return shop_at(root, url, task_acks_late=True)


def start_chord(shop, parts):
    """Each part is a chain, so that workers send tasks, too."""
    return chord([shop.note.si(number, "gate") | shop.total.s() for number in range(parts)], shop.total.s()).delay()


def test_a_change_of_leader_repeats_no_task(nodes, tmp_path):
    """If the leader is killed while tasks are sent, run and awaited, every task runs exactly once, and all results
    arrive."""
    with shop_on(nodes, tmp_path, "&ttl=60&timeout=60") as shop:
        shop.worker("a", "--without-mingle")
        result = start_chord(shop, 100)
        victim = leader(nodes)
        shop.open("gate")
        wait_until(lambda: len(shop.runs) >= 10, "the chord is under way")
        victim.kill()
        assert shop.note.delay(100).get(TIMEOUT) == 100
        assert result.get(TIMEOUT) == sum(range(100))
        assert shop.runs == {str(number): 1 for number in range(101)}


def test_the_tasks_of_a_killed_worker_run_again(nodes, tmp_path):
    """If a worker is killed, another one runs its tasks, and their chord finishes. The dead worker's listener key is
    removed."""
    with shop_on(nodes, tmp_path, "&timeout=60") as shop:
        victim = shop.worker("a", "--without-mingle")
        result = start_chord(shop, 10)
        wait_until(lambda: len(shop.runs) == 2, "the worker is busy")
        [listener] = [key for key in leader(nodes).snapshot() if "/listeners/celery.pidbox/" in key]
        kill(victim)
        shop.open("gate")
        shop.worker("b", "--without-mingle")
        assert result.get(TIMEOUT) == sum(range(10))
        wait_until(lambda: listener not in leader(nodes).snapshot(), "the listener is gone")


def test_workers_carry_on_after_an_outage(nodes, tmp_path):
    """After an outage that outlasts their leases, the workers continue. No task is lost, and none that is due later
    runs twice."""
    pools = ["prefork", "gevent"]
    with shop_on(nodes, tmp_path, "" if OUTAGE else "&timeout=60") as shop:
        for pool in pools:
            shop.worker(pool, f"--pool={pool}", f"-Qcelery,{pool}", "--without-mingle")

        # Each worker holds a task that is due only after the outage.
        later = [shop.note.apply_async([pool], queue=pool, countdown=OUTAGE + 35) for pool in pools]
        wait_until(lambda: all(shop.ask(pool, "scheduled") for pool in pools), "the workers hold the tasks")
        result = start_chord(shop, 20)
        wait_until(lambda: len(shop.runs) >= 2, "the chord is under way")

        # Kill the majority until both workers have lost their leases.
        for node in nodes[:2]:
            node.kill()
        shop.open("gate")
        time.sleep(OUTAGE)
        logs = [tmp_path / f"{pool}.log" for pool in pools]
        wait_until(lambda: all("has lapsed" in log.read_text() for log in logs), "the leases have ended")

        # End the outage.
        start_all(nodes)
        due_in_outage = set(pools) & set(shop.runs)  # only on a machine that has stalled
        assert result.get(TIMEOUT) == sum(range(20))
        assert [each.get(TIMEOUT) for each in later] == pools
        for pool in pools:
            wait_until(lambda pool=pool: shop.app.control.ping([f"{pool}@shop"]), "the worker answers")
            wait_until(lambda pool=pool: not shop.ask(pool, "active"), "the worker is idle")
            assert shop.runs[pool] == 1 or pool in due_in_outage
