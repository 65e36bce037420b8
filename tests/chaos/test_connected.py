"""The chaos test of connected clients: its checker finds errors, and short runs find none."""

import random
import sys
from dataclasses import replace

import pytest

from replidict import ReplicatedDict
from replidict.testing.cluster import free_addresses
from tests.chaos import crowd
from tests.chaos.account import Account
from tests.chaos.connected import check, run
from tests.chaos.servers import WSGI
from tests.chaos.work import Call, Journals, Note
from tests.chaos.workers import TIMEOUT, Clients, HostOfWorkers
from tests.support.clusters import wait_until
from tests.support.namespaces import skip_without_namespaces
from tests.support.processes import leader, processes, start_all

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
def test_a_short_run(tmp_path):
    """While their node or the leader is killed, paused or cut off, clients keep their locks, no call fails, each write
    is applied once, reads are linearizable and in one order, a lock has one holder, and watches miss nothing. That
    holds with a full copy, a partial one and none."""
    skip_without_namespaces()
    plan = [("cut from the members", "a client's node"), ("pause", "the leader"), ("kill", "a client's node")]
    found = run(tmp_path, seconds=0, seed=1, plan=plan)
    assert found["violations"] == []
    assert found["added and kept"] and found["counters"]["n"]["value"] and found["history"]["operations"]
    assert found["turns at the lock"]


@pytest.mark.exhaustive
def test_a_small_crowd(tmp_path):
    """Clients spread over the nodes, write exactly once although the leader is killed, and leave no session."""
    assert crowd.run(tmp_path, clients=60, each=30, rounds=2)["violations"] == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("preload", [[], ["--preload"]], ids=["plain", "preload"])
def test_gunicorn(tmp_path, preload):
    """Connected workers go on while a worker and the leader are killed. No write is lost or applied twice, no worker's
    view goes back, and the server stops when it is told to."""
    with processes(tmp_path) as nodes:
        addresses = [node.address for node in nodes]
        host = HostOfWorkers(tmp_path, 0, free_addresses(1)[0], connect=addresses, timeout=TIMEOUT)
        try:
            host.start([sys.executable, "-m", "gunicorn", "--workers", "2", "--bind", host.address, *preload, WSGI])
            wait_until(lambda: "value" in host.ask("/held"), "gunicorn serves", TIMEOUT)
            with Clients([host], 4, 0.02) as load:
                served = load.served[0]

                def await_two_workers():
                    since = len(served)
                    wait_until(lambda: len({pid for pid, *_ in served[since + 20 :]}) >= 2, "two workers serve")

                await_two_workers()
                host.kill_worker(random.Random(1))
                await_two_workers()
                leader(nodes).kill()
                await_two_workers()
            assert host.end() == []
        finally:
            host.close()
        start_all(nodes)
        with ReplicatedDict.connect(addresses, timeout=TIMEOUT) as d:
            d.barrier()
            found = load.check(dict(d.items()))
    assert load.account.violations == [] and set(load.account.errors) <= {"Died", "LockLost"}
    assert found["added and kept"] and found["changes watched"] and not found["watches begun anew"]
    assert "Traceback" not in host.log.read_text()


CONTENT = {"n": 2, "r": "x"}
CALLS = [
    Call(1, "count", {}, 0.0, 0.1, 1, None),
    Call(1, "count", {}, 0.2, 0.3, 2, None),
    Call(1, "set", {"key": "r", "value": "x"}, 0.0, 0.1, 3, None),
    Call(1, "get", {"key": "r"}, 0.2, 0.3, "x", None),
]
NOTES = [
    *(Note("c", 1, 0.0, "change", {"change": [n, "write", [["put", "n", n, None]]]}) for n in (1, 2)),
    Note("c", 1, 0.0, "copy", {"content": CONTENT}),
]


def held(pid, since, until):
    return Note("c", pid, until, "held", {"since": since, "until": until})


@pytest.mark.parametrize(
    ("calls", "notes", "why"),
    [
        (CALLS, [*NOTES, held(1, 0.0, 0.1), held(2, 0.2, 0.3)], None),
        (CALLS, [*NOTES, held(2, 0.1, 0.2), held(1, 0.0, 0.3)], "one lock at the same time"),
        (CALLS[1:], NOTES, "n does not add up"),
        ([*CALLS[:3], replace(CALLS[3], value=None)], NOTES, "linearizable"),
        ([*CALLS[:3], replace(CALLS[3], error="ReadTimeout")], NOTES, "ReadTimeout"),
        (CALLS, NOTES[1:], "did not deliver each count"),
        (CALLS, [NOTES[0], *NOTES], "did not deliver each count"),
        (CALLS, NOTES[:2], "only 0 of 1 clients"),
        (CALLS, [*NOTES[:2], replace(NOTES[2], what={"content": {}})], "differs"),
        (CALLS, [*NOTES, Note("c", 1, 0.0, "broken", {"traceback": "LockLost"})], "LockLost"),
    ],
)
def test_checker(calls, notes, why):
    """The checker finds what is wrong in each history, and accepts the right one."""
    account = Account()
    check(Journals(calls, notes), CONTENT, 1, account)
    assert [why in each for each in account.violations] == ([True] if why else [])
