"""Changing the token of a site that runs under `gunicorn --preload`, while it serves requests."""

import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from tests.support.clusters import QUICK, cluster, wait_until
from tests.support.serving import environment
from tests.support.wire import SECRET

pytestmark = pytest.mark.slow

SITE = """
import atexit, os
from pathlib import Path
from replidict import ReplicatedDict
from replidict.contrib.cachelib import ReplidictCache

d = ReplicatedDict.connect(os.environ["NODE"], token=Path("token").read_text, timeout=60)
atexit.register(d.close)
cache = ReplidictCache(f"replidict://?connect={os.environ['NODE']}&token_file=token&timeout=60")
cache.set("requests", 0, timeout=0)  # so that the master has connected, too

def app(environ, respond):
    d.increment("site/requests")
    cache.inc("requests")
    respond("200 OK", [])
    return [" ".join([str(os.getpid()), *d.sub("flags/")]).encode()]
"""

WRITES = ["site/", "cachelib/", "replidict.expires/cachelib/"]


def running(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


class Site:
    """Two workers, and a visitor who never pauses."""

    def __init__(self, stack, folder, node):
        (folder / "shop.py").write_text(SITE)
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        command = [sys.executable, "-m", "gunicorn", "--preload", "-w2", f"--bind=fd://{listener.fileno()}", "shop:app"]
        variables = environment({"NODE": node.status().address, "PYTHONWARNINGS": "", "HOME": str(folder)})
        self.master = subprocess.Popen(command, cwd=folder, env=variables, pass_fds=[listener.fileno()])
        stack.callback(self.master.wait, 60)
        stack.callback(self.master.terminate)
        self.requests = 0
        self._flags = {}
        self._over = threading.Event()
        self._visiting = stack.enter_context(ThreadPoolExecutor(1)).submit(self._visit, listener.getsockname())
        stack.callback(self._over.set)

    def _visit(self, address):
        while not self._over.is_set():
            with closing(HTTPConnection(*address, timeout=60)) as connection:
                connection.request("GET", "/")
                with connection.getresponse() as response:
                    assert response.status == 200
                    pid, *flags = response.read().decode().split()
            self._flags = self._flags | {int(pid): flags}
            self.requests += 1

    def _until(self, condition, what):
        wait_until(lambda: self._visiting.result() if self._visiting.done() else condition(), what, 60)

    def shows(self, *flags):
        """Wait until both workers have answered a new request, and can read exactly these flags."""
        self._flags = {}
        self._until(
            lambda: [seen for pid, seen in self._flags.items() if running(pid)] == [[*flags]] * 2, "both answer"
        )

    def reload(self):
        old = list(self._flags)
        self.master.send_signal(signal.SIGHUP)
        self._until(lambda: not any(map(running, old)), "the old workers have ended")

    def stop_visiting(self):
        self._over.set()
        self._visiting.result()


@pytest.mark.exhaustive
def test_a_token_is_widened_and_replaced_without_a_failed_request(tmp_path):
    """While a site serves requests, its token gets more rights, and is then replaced by a new file and a reload. No
    request fails, and new workers still start after the master's token was revoked."""
    with cluster(tmp_path, 1, secret=SECRET, options=QUICK, timeout=60) as (node,), ExitStack() as stack:
        node.update({"flags/old": 1, "flags/added": 1, "flags/new": 1})
        (tmp_path / "token").write_text(node.create_token("old", read="flags/old", write=WRITES, partial=True))
        site = Site(stack, tmp_path, node)
        site.shows("old")

        node.update_token("old", read=["flags/old", "flags/added"], partial=True)
        site.shows("old", "added")

        (tmp_path / "token").write_text(node.create_token("new", read="flags/new", write=WRITES, partial=True))
        site.reload()
        site.shows("new")
        node.revoke_token("old")
        site.shows("new")
        site.reload()
        site.shows("new")

        site.stop_visiting()
        assert node["site/requests"] == node["cachelib/plain/requests"] == site.requests
