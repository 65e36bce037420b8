"""The dict's timeout starts again while the dict is on its way to or from a node that was just opened."""

import asyncio
import os
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest

from replidict import NotCommitted, ReadTimeout, ReplicatedDict, ReplidictError
from replidict.client import connected_runner
from replidict.client.remote_copy import RemoteCopy
from replidict.node import cluster_clock
from replidict.raft import install_snapshot
from replidict.raft.catching_up import ProgressMarks
from replidict.transport.framing import WireError
from tests.support.clusters import (
    QUICK,
    cluster,
    free_addresses,
    open_member,
    opener_for,
    set_timeout,
    wait_until,
)

OPTIONS = replace(QUICK, log_retain=10, durability="process")
TIMEOUT = 2.0
PROGRESS = r"has received [\d,]+ of the dict's [\d,]+ bytes"


@pytest.fixture
def is_slow(monkeypatch):
    """While this event is set, a snapshot arrives at 25 kB per second."""
    event = threading.Event()
    event.set()
    take = install_snapshot._Incoming.take

    def take_slowly(incoming, data):
        take(incoming, data)
        if event.is_set():
            time.sleep(0.02)

    monkeypatch.setattr(install_snapshot, "CHUNK_BYTES", 500)
    monkeypatch.setattr(install_snapshot._Incoming, "take", take_slowly)
    return event


def fill(d):
    """Store more than can arrive slowly during a test."""
    d.update({f"old/{number}": os.urandom(15_000) for number in range(50)})


def write_until_compacted(nodes):
    """Write until the logs no longer have their present entries."""
    index = nodes[0].status().commit_index
    while any(status.commit_index - status.log_entries < index for status in map(ReplicatedDict.status, nodes)):
        nodes[0].increment("filler")


def edit(d):
    with d.edit("edited", []) as values:
        values.append(1)


def try_lock(d):
    lock = d.lock("lock")
    assert lock.acquire(blocking=False)
    lock.release()


CALLS = {
    "read": lambda d: d["old/0"],
    "linearizable read": lambda d: d.get("old/0", linearizable=True),
    "write": lambda d: d.set("colour", "red"),
    "submit": lambda d: d.submit("submitted", 1).result(),
    "typed increment": lambda d: d.sub("typed/", type=int).increment("n"),
    "transact": lambda d: d.transact(lambda t: t.set("copy", t["old/0"])),
    "edit": edit,
    "lock": try_lock,
    "lease": lambda d: d.lease(60).revoke(),
    "put": lambda d: d.queue("jobs/").put(1),
    "await": lambda d: asyncio.run(d.aio.set("awaited", 1)),
    "wait_ready": lambda d: d.wait_ready() or pytest.fail("not ready"),
}


def check_calls_outlast_the_timeout(d, is_slow):
    """Calls without a timeout of their own wait through a slow transfer. Others fail, and show its progress."""
    wait_until(lambda: "has received" in (d.status().waiting_for or ""), "the transfer has begun")
    set_timeout(d, TIMEOUT)
    with ThreadPoolExecutor(len(CALLS)) as pool:
        running = {name: pool.submit(call, d) for name, call in CALLS.items()}
        try:
            with pytest.raises(NotCommitted, match=PROGRESS):
                d.set("own timeout", 1, timeout=0.1)
            assert not d.wait_ready(0.1)
            wait(running.values(), timeout=2 * TIMEOUT)
            assert not running["write"].done()
        finally:
            is_slow.clear()
    assert {name: each.exception() for name, each in running.items() if each.exception()} == {}
    assert d["colour"] == "red"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_emptied", "kind"),
    [(True, "own"), (True, "attached-part"), pytest.param(False, "own", marks=pytest.mark.exhaustive)],
)
def test_calls_wait_while_the_dict_arrives(tmp_path, is_slow, is_emptied, kind):
    """The node has lost its disk, or was away for longer than the log reaches back."""
    with cluster(tmp_path, options=OPTIONS, timeout=60) as nodes, ExitStack() as stack:
        addresses = [node.status().address for node in nodes]
        nodes[2].close()
        fill(nodes[0])
        write_until_compacted(nodes[:2])
        if is_emptied:
            shutil.rmtree(tmp_path / "n2")
        d = stack.enter_context(open_member(tmp_path, addresses, 2, options=OPTIONS, timeout=60))
        if kind != "own":
            d = stack.enter_context(opener_for(d, tmp_path / "n2", kind, timeout=60)())
        wait_until(lambda: "has received" in (d.status().waiting_for or ""), "the transfer has begun")
        with pytest.raises(ReadTimeout, match=PROGRESS):
            d.get("old/0", linearizable=True, timeout=0.1)
        check_calls_outlast_the_timeout(d, is_slow)


@pytest.mark.slow
def test_calls_wait_while_a_restored_node_sends_the_dict(tmp_path, is_slow):
    """Its writes need a second voter. If its program ended, the transfer would begin again."""
    addresses = free_addresses(3)
    with ReplicatedDict(tmp_path / "earlier") as earlier:
        fill(earlier)
        earlier.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "n0", address=addresses[0])
    with (
        open_member(tmp_path, addresses, 1, options=OPTIONS),
        open_member(tmp_path, addresses, 0, options=OPTIONS, timeout=60) as d,
    ):
        check_calls_outlast_the_timeout(d, is_slow)


@pytest.mark.slow
def test_the_ticks_of_a_waiting_cluster_are_no_progress(tmp_path, monkeypatch):
    """A restored node sends them to its peers for as long as it lacks a majority, so no write would ever time out."""
    monkeypatch.setattr(cluster_clock, "EVERY_MS", 20)
    addresses = free_addresses(5)
    with ReplicatedDict(tmp_path / "earlier") as earlier:
        earlier.set("session", 1, ttl=3600)
        earlier.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "n0", address=addresses[0])
    with (
        ThreadPoolExecutor() as pool,
        open_member(tmp_path, addresses, 1, options=OPTIONS, timeout=60) as peer,
        open_member(tmp_path, addresses, 0, options=OPTIONS, timeout=60) as restored,
    ):
        for d in (restored, peer):
            assert peer["session"] == 1
            set_timeout(d, 0.5)
            assert isinstance(pool.submit(d.set, "colour", "red").exception(30), NotCommitted)


@pytest.mark.slow
@pytest.mark.parametrize("copy", [True, "old/"])
def test_a_first_copy_that_breaks_off_again_and_again_is_no_progress(tmp_path, monkeypatch, copy):
    """A program whose connection never lasts for the whole transfer must get an error, and not wait for ever."""
    [address] = free_addresses(1)
    keep_alive = RemoteCopy.keep_alive
    attempts = []

    def break_off(remote_copy):
        keep_alive(remote_copy)
        if remote_copy.is_receiving_state:
            attempts.append(remote_copy)
            raise WireError("closed", "the proxy has closed it")

    monkeypatch.setattr(RemoteCopy, "keep_alive", break_off)
    monkeypatch.setattr(connected_runner, "workers_will_be_forked", lambda: True)  # so `connect` returns at once
    with ReplicatedDict(tmp_path, address=address, options=OPTIONS) as node, ThreadPoolExecutor() as pool:
        for number in range(10):
            node[f"old/{number}"] = os.urandom(500_000)
        with ReplicatedDict.connect(address, copy=copy, timeout=60) as d:
            d.status()  # the first use connects
            wait_until(lambda: len(attempts) > 1, "the transfer has begun again")
            set_timeout(d, TIMEOUT)
            assert isinstance(pool.submit(d.get, "old/0").exception(20), ReplidictError)


def test_only_a_transfer_that_gets_further_is_progress():
    """Log entries count like a snapshot. A snapshot that fails again and again must not make a call wait for ever."""
    state = SimpleNamespace(term=1, is_leader=False, address="a:1", last_applied=0)
    snapshots = SimpleNamespace(received=None, is_in_background=False)
    marks = ProgressMarks(SimpleNamespace(state=state, snapshots=snapshots, log=SimpleNamespace(last_index=0)))

    def is_progress(received=None, is_checking=False):
        snapshots.received = None if received is None else (received, 100)
        snapshots.is_in_background = is_checking
        return marks.have_advanced()

    def attempt():
        return [is_progress(), is_progress(50), is_progress(100, True), is_progress(100, True)]

    assert attempt() == [False, True, True, True]
    assert attempt() == [False] * 4
    state.term = 2
    assert attempt() == [False, True, True, True]
    state.last_applied = 1
    assert is_progress() and not is_progress()
