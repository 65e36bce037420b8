"""A node whose thread is stuck says so, and nobody waits for it for ever. One that is only slow is not blamed."""

import os
import signal
import sys
import threading
from types import SimpleNamespace

import pytest

from replidict import OutcomeUnknown, ReplicatedDict, StorageError
from replidict.runtime.node_watchdog import INTERVAL, Sample, Watchdog
from tests.support.clusters import timeouts_begin_when, wait_until
from tests.support.hanging_disk import hanging_commit, hurry_watchdog
from tests.support.http import client_of
from tests.support.internals import copy_of
from tests.support.processes import stop
from tests.support.share import node_pid, open_shared


@pytest.fixture
def quick_watchdog(monkeypatch):
    hurry_watchdog(monkeypatch.setattr)


def time_out_a_write(d):
    """Set "k" to 2, which must raise `OutcomeUnknown`. The timeout begins only when the node has sent the write."""
    once_sent = timeouts_begin_when(d, lambda: copy_of(d).proposals.awaits_batch, "the write is sent")
    with once_sent, pytest.raises(OutcomeUnknown):
        d.set("k", 2, timeout=0.5)


@pytest.mark.parametrize(
    ("situation", "verdict"),
    [
        ({}, "disk"),
        ({"process": 1.0}, "disk"),  # the disk hangs, and the program is busy
        ({"own": 0.002, "process": 0.002}, "disk"),  # a driver polls
        ({"uses_files": False, "own": 1.0, "process": 1.0}, "code"),  # a finalizer spins
        ({"turns": 1}, None),  # every commit is slow, but ends
        ({"moves": 1}, None),  # a long step
        ({"own": 0.5, "process": 0.5}, None),  # a long call into SQLite
        ({"own": 0.002, "process": 1.0}, None),  # busy threads leave it a small share of the GIL
        ({"interval": 30.0}, None),  # the process is paused, or a call in C keeps the GIL
    ],
)
def test_what_counts_as_stuck(situation, verdict):
    """The watchdog reports after five seconds that the node's thread is stuck on the disk or in code, and never reports
    a thread that is only slow. `own` and `process` are the shares of a CPU that the thread and the process use.
    """
    given = {"interval": INTERVAL, "turns": 0, "moves": 0, "uses_files": True, "own": 0, "process": 0} | situation
    now = 0.0

    def sample():
        return Sample(now * given["moves"], "f", given["uses_files"], now * given["own"], now * given["process"])

    watchdog = Watchdog("node", 5.0, sample, now)
    verdicts = []
    for check in range(40):
        now += given["interval"]
        stuck = watchdog.check(check * given["turns"], now)
        verdicts.append(stuck and stuck.on)
    assert verdicts == [None] * 10 + [verdict] * 30


@pytest.mark.parametrize(("platform", "stays_stuck"), [("linux", False), ("darwin", True)])
def test_only_its_own_work_ends_the_report_of_a_stuck_thread(monkeypatch, platform, stays_stuck):
    """Outside Linux, the processor time is that of the whole process, and may be that of a health check."""
    monkeypatch.setattr("replidict.runtime.node_watchdog.sys", SimpleNamespace(platform=platform))
    used = 0.0
    watchdog = Watchdog("node", 5.0, lambda: Sample("commit", "f", True, used, used), 0.0)
    verdicts = [watchdog.check(0, check * INTERVAL) for check in range(20)]
    assert verdicts[-1].on == "disk"
    used += 0.1
    assert (watchdog.check(0, 20 * INTERVAL) is not None) == stays_stuck


@pytest.mark.slow
def test_a_hanging_disk_is_reported_until_it_responds(tmp_path, caplog, quick_watchdog):
    """While the disk hangs, the log, `status`, /healthz and the metrics show it, and `backup` fails instead of waiting.
    The node recovers when the disk responds again.
    """
    with ReplicatedDict(tmp_path / "d") as d, client_of(d) as http:
        d["k"] = 1
        with hanging_commit(d):
            time_out_a_write(d)
            with pytest.raises(StorageError, match="stuck"):
                d.backup(tmp_path / "backup")
            status = d.status()
            assert (status.stuck_on, status.is_leader, status.role, status.leader) == ("disk", False, "follower", None)
            assert status.stuck_seconds >= 1 and d["k"] == 1
            assert http.get("/healthz").status_code == 503
            metrics = http.get("/metrics").text
            assert 'replidict_role{role="leader"} 0' in metrics and "replidict_stuck_seconds 0.0\n" not in metrics
            wait_until(lambda: "its disk does not respond" in caplog.text, "it is logged")
        wait_until(lambda: d.status().stuck_on is None and "runs again" in caplog.text, "it has recovered")
        assert d.status().is_leader and http.get("/healthz").status_code == 200


@pytest.mark.slow
def test_close_does_not_wait_for_a_hanging_disk(tmp_path, caplog, quick_watchdog):
    """`close` returns while the disk hangs, and logs that. The node finishes closing when the disk responds again."""
    d = ReplicatedDict(tmp_path)
    d["k"] = 1
    with hanging_commit(d):
        time_out_a_write(d)
        closing = threading.Thread(target=d.close)
        closing.start()
        closing.join(60)
        assert not closing.is_alive() and "could not be closed" in caplog.text
    wait_until(lambda: d.status().stuck_on is None, "it runs again")
    with ReplicatedDict(tmp_path) as reopened:
        assert reopened["k"] == 2


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="there is no node process")
def test_a_silent_node_process_is_reported(tmp_path, caplog, monkeypatch):
    """If the node process is suspended, an attached process reports it as silent, without blaming the disk, and
    recovers when the node continues.
    """
    monkeypatch.setattr("replidict.runtime.node_watchdog.STUCK_AFTER", 2.0)
    with open_shared(tmp_path / "d") as d:
        d["k"] = 1
        node = node_pid(tmp_path / "d")
        stop(node)
        try:
            wait_until(lambda: d.status().stuck_on == "process", "it has noticed")
            assert not d.status().is_leader
            wait_until(lambda: "has been silent" in caplog.text, "it is logged")
        finally:
            os.kill(node, signal.SIGCONT)
        wait_until(lambda: d.status().is_leader, "the node reports again")
        d["k"] = 2
        assert "disk does not respond" not in caplog.text
