"""Real sites under gunicorn, on three nodes whose leader is killed.

A node's memory levels off once its history and its log cache are full, which takes about 80 MiB of writes. To check
that too, pass `--effort=16` or more. `-s` shows the figures.
"""

import os
import signal
import socket
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import httpx2
import psutil
import pytest

from replidict import ReplicatedDict
from tests.support.clusters import free_addresses, wait_until
from tests.support.serving import ROOT, Serve, environment, killed_at_exit, leader_of, wait_until_ready
from tests.support.tiers import EFFORT

pytestmark = pytest.mark.slow

QUOTA = EFFORT * 2**20
PAGE = 2**15
USERS = 4
VISITS = QUOTA // PAGE // USERS
"""After this many visits of each user, the site has cached as much as its quota."""


@contextmanager
def gunicorn(arguments, nodes, **variables):
    """Run a site that connects to `nodes`, with further environment variables. Yields its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        descriptor = listener.fileno()
        server = subprocess.Popen(
            [sys.executable, *f"-m gunicorn -w 2 -t 120 -b fd://{descriptor} {arguments}".split()],
            cwd=ROOT,
            env=environment({"NODES": ",".join(nodes), **variables}),
            pass_fds=[descriptor],
            start_new_session=True,
        )
    try:
        yield url
    finally:
        os.killpg(server.pid, signal.SIGKILL)
        server.wait(60)


def three_nodes(folder, *flags):
    """Return three nodes that are not started yet, their addresses, and their URLs."""
    free = free_addresses(6)
    raft = free[:3]
    http = free[3:]
    peers = [f"--peer={peer}" for peer in raft]
    nodes = [Serve(folder, f"n{n}", "--addr", raft[n], "--http", http[n], *peers, *flags) for n in range(3)]
    return nodes, raft, [f"http://{each}" for each in http]


@pytest.mark.exhaustive
def test_a_site_caches_ten_times_its_quota_while_the_leader_is_killed(tmp_path):
    """A site caches ten times its quota while the leader is killed. No request fails, nobody is logged out, and no job
    is refused, although the dict holds only twice the quota."""
    nodes, raft, urls = three_nodes(tmp_path, f"--max-dict-bytes={2 * QUOTA}")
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
        with gunicorn("tests.contrib.cached_site", raft, QUOTA=str(QUOTA)) as url, ThreadPoolExecutor(USERS) as pool:
            # Each turn caches about one quota. In the fifth, the first user kills the leader.
            for turn in range(10):
                leader = nodes[leader_of(urls)] if turn == 4 else None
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


ENGINES = [
    "flask_session",
    "replidict.contrib.django",
    "django.contrib.sessions.backends.cache",
    "django.contrib.sessions.backends.cached_db",
]
TABS = 3
"""How many requests save each session in parallel."""


@dataclass
class Visitor:
    """A user of `session_site`, who keeps the first cookie whatever the site answers."""

    engine: str
    url: str
    cookies: dict | None = None
    saves: int = 0

    def get(self, action):
        # Without `verify=False`, each call would load the system's certificates.
        return httpx2.get(f"{self.url}/{action}", cookies=self.cookies, timeout=120, trust_env=False, verify=False)

    def log_in(self):
        self.cookies = dict(self.get("login").cookies)
        assert self.get("who").text == "ann", self.engine

    def save_until(self, done):
        while not done.is_set():
            assert self.get("save").status_code in (200, 400), self.engine  # Django's answer if a logout has won
            self.saves += 1

    def log_out(self):
        assert self.get("logout").status_code == 200, self.engine


def log_out_in_a_failover(visitors, leader):
    """Kill the leader while parallel requests save each session, and log out before there is a new leader."""
    done = threading.Event()
    with ThreadPoolExecutor(len(visitors) * (TABS + 1)) as pool:
        try:
            list(pool.map(Visitor.log_in, visitors))
            tabs = [pool.submit(visitor.save_until, done) for visitor in visitors * TABS]
            wait_until(lambda: all(visitor.saves for visitor in visitors), "each session has been saved", 120)
            leader.end(signal.SIGKILL)
            list(pool.map(Visitor.log_out, visitors))
        finally:
            done.set()
    for tab in tabs:
        tab.result()


@pytest.mark.exhaustive
def test_no_cookie_stays_logged_in_over_ten_failovers(tmp_path):
    """Logouts and parallel saves wait for the same new leader. With Flask-Session, and with each of Django's engines
    that use the cache, every logout holds."""
    nodes, raft, urls = three_nodes(tmp_path)
    still_logged_in = Counter()
    with killed_at_exit(nodes), ExitStack() as servers:
        for node in nodes:
            node.start()
        arguments = "--threads 8 --preload tests.contrib.session_site"
        sites = {
            engine: servers.enter_context(gunicorn(arguments, raft, ENGINE=engine, DATABASE=f"{tmp_path}/{engine}.db"))
            for engine in ENGINES
        }
        for _ in range(10):
            for url in urls:
                wait_until_ready(url)
            visitors = [Visitor(engine, url) for engine, url in sites.items() for _ in range(2)]
            leader = nodes[leader_of(urls)]
            log_out_in_a_failover(visitors, leader)
            still_logged_in.update(visitor.engine for visitor in visitors if visitor.get("who").text != "nobody")
            leader.start()
    assert still_logged_in == {}
