"""A real site whose cache overflows.

A node's memory levels off once its history and its log cache are full, which takes about 80 MiB of writes. To check
that too, pass `--effort=16` or more. `-s` shows the figures.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import psutil
import pytest

from replidict import ReplicatedDict
from tests.support.clusters import free_addresses
from tests.support.serving import ROOT, Serve, environment, killed_at_exit, leader_of
from tests.support.tiers import EFFORT

pytestmark = pytest.mark.slow

QUOTA = EFFORT * 2**20
PAGE = 2**15
USERS = 4
VISITS = QUOTA // PAGE // USERS
"""After this many visits of each user, the site has cached as much as its quota."""


@contextmanager
def gunicorn(nodes):
    """Run the site, and yield its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        descriptor = listener.fileno()
        server = subprocess.Popen(
            [sys.executable, *f"-m gunicorn -w 2 -t 120 -b fd://{descriptor} tests.contrib.cached_site".split()],
            cwd=ROOT,
            env=environment({"NODES": ",".join(nodes), "QUOTA": str(QUOTA)}),
            pass_fds=[descriptor],
            start_new_session=True,
        )
    try:
        yield url
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait(60)


@pytest.mark.exhaustive
def test_a_site_caches_ten_times_its_quota_while_the_leader_is_killed(tmp_path):
    """A site caches ten times its quota while the leader is killed. No request fails, nobody is logged out, and no job
    is refused, although the dict holds only twice the quota."""
    free = free_addresses(6)
    raft = free[:3]
    http = free[3:]
    nodes = [
        Serve(tmp_path, f"n{n}", "--addr", raft[n], "--http", http[n], "--bootstrap", f"--max-dict-bytes={2 * QUOTA}",
              *(f"--peer={peer}" for peer in raft if peer != raft[n]))
        for n in range(3)
    ]  # fmt: skip
    browsers = [build_opener(ProxyHandler({}), HTTPCookieProcessor()) for _ in range(USERS)]

    def get(user, path):
        with browsers[user].open(url + path, timeout=120) as response:
            return response.read()

    def browse(user, turn, victim):
        """One user caches new pages and places orders. The session counts the orders. `victim` is a node to kill."""
        for visit in range(turn * VISITS, (turn + 1) * VISITS):
            assert len(get(user, f"/page/{PAGE}?{user}-{visit}")) == PAGE
            if victim and victim.alive:
                victim.end(signal.SIGKILL)
            assert int(get(user, "/order")) == visit + 1

    memory = []
    with killed_at_exit(nodes):
        for node in nodes:
            node.start()
        with gunicorn(raft) as url, ThreadPoolExecutor(USERS) as pool:
            # Each turn caches about one quota. In the fifth, the first user kills the leader.
            for turn in range(10):
                leader = nodes[leader_of([f"http://{each}" for each in http])] if turn == 4 else None
                list(pool.map(browse, range(USERS), [turn] * USERS, [leader] + [None] * USERS))
                memory.append(max(psutil.Process(node.pid).memory_info().rss for node in nodes if node.alive))
                print("MiB:", memory[-1] >> 20)
            assert get(0, f"/page/{PAGE}") == get(1, f"/page/{PAGE}")
        assert sum(node.alive for node in nodes) == 2
        with ReplicatedDict.connect(raft, copy=False, timeout=60) as d:
            [quota] = d.quotas()
            assert QUOTA - 2 * PAGE < quota.used_bytes <= QUOTA and quota.evicted >= 9 * VISITS * USERS
            assert d.queue("orders/").counts().waiting == 10 * VISITS * USERS
    if QUOTA >= 16 * 2**20:
        assert memory[9] - memory[5] < QUOTA  # four times as much was written meanwhile
