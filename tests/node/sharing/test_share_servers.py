"""Servers whose processes share a dict, set up as in docs/guides/processes.md."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from replidict import ReplicatedDict, ReplidictError
from tests.chaos import servers
from tests.chaos.workers import HostOfWorkers
from tests.support.clusters import free_addresses, wait_until
from tests.support.concurrency import run_script
from tests.support.platforms import needs_linux
from tests.support.serving import COMMAND, Serve, killed_at_exit
from tests.support.share import node_pid

pytestmark = pytest.mark.slow

needs_uwsgi = pytest.mark.skipif(
    not Path(servers.UWSGI[0]).exists(), reason="pyuwsgi is not installed: it has wheels for Linux and macOS"
)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    "name",
    [
        "gunicorn sync --max-requests",
        "gunicorn gthread --preload --max-requests",
        "gunicorn with gevent as it is",
        "gunicorn gevent --preload --max-requests",
        "gunicorn uvicorn --max-requests",
        "uvicorn --limit-max-requests",
        pytest.param("uWSGI --max-requests", marks=needs_uwsgi),
        "Celery",
    ],
)
def test_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """Workers are killed and recycled under load. No write is lost or applied twice, each worker reads its own writes,
    and no request fails with an error of the dict. The server stops when it is told to, and leaves nothing behind."""
    plain = [*servers.GUNICORN, "--worker-class", "gevent", *servers.RECYCLED, servers.WSGI]
    monkeypatch.setitem(servers.SERVERS, "gunicorn with gevent as it is", plain)  # the others are patched beforehand
    found = servers.run(tmp_path, seconds=1.0, seed=1, only=name)
    assert found["violations"] == []
    (server,) = found["servers"].values()
    assert server["added and kept"]


@contextmanager
def uwsgi(root: Path, *options: str, **how: Any) -> Iterator[HostOfWorkers]:
    """Run uWSGI with three workers that handle signals. At the end, check that it stops when told to, and leaves
    nothing behind."""
    (address,) = free_addresses(1)
    host = HostOfWorkers(root, 0, address, **how)
    try:
        host.start([address if word == "ADDRESS" else word for word in (*servers.UWSGI, *options)])
        host.await_signals()
        yield host
        assert host.end() == []
    finally:
        host.close()


@pytest.mark.exhaustive
@needs_uwsgi
@needs_linux("signals to a thread of another process")
@pytest.mark.parametrize("options", [[], ["--lazy-apps"]])
def test_uwsgi_worker_ends_whichever_thread_gets_the_signal(tmp_path: Path, options: list[str]) -> None:
    """A signal stops a worker even if the system delivers it to a thread of the dict."""
    with uwsgi(tmp_path, *options) as host:
        pid = host.ask("/count", key="n")["pid"]
        thread = max(set(map(int, os.listdir(f"/proc/{pid}/task"))) - {pid})
        host.await_idle()
        os.kill(thread, signal.SIGTERM)  # only one: uWSGI may hang if a second one arrives while it exits
        wait_until(lambda: f"(pid: {pid}) died" in host.log.read_text(), "it has ended", 30)


@pytest.mark.exhaustive
@needs_uwsgi
def test_uwsgi_without_share(tmp_path: Path) -> None:
    """If uWSGI's master has opened a dict without `share`, the workers can't use it. The error says so, and they stop
    when told to."""
    with uwsgi(tmp_path, share=False) as host:
        reply = host.ask("/count", key="n")
        assert reply["error"] == "ClosedError" and "belongs to the parent process" in reply["text"]


@pytest.mark.parametrize("share", [False, True])
def test_uwsgi_without_threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, share: bool) -> None:
    """If uWSGI runs without threads, as old releases do by default, the error says which option to give, and the
    directory is not left locked."""
    with monkeypatch.context() as patch, pytest.raises(ReplidictError, match="--enable-threads"):
        patch.setitem(sys.modules, "uwsgi", SimpleNamespace(has_threads=0))
        ReplicatedDict[Any, Any](tmp_path / "d", share=share)["a"] = 1
    with ReplicatedDict[Any, Any](tmp_path / "d", share=share) as d:
        d["a"] = 1


@pytest.mark.parametrize("share", [False, True])
def test_before_uwsgi_forks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, share: bool) -> None:
    """In the process from which uWSGI forks its workers, a dict starts no thread until it is used. Then it warns, and
    names the option to give."""
    master = SimpleNamespace(has_threads=1, worker_id=lambda: 0, masterpid=os.getpid, numproc=3)
    monkeypatch.setitem(sys.modules, "uwsgi", master)
    before = threading.active_count()
    with ReplicatedDict[Any, Any](tmp_path / "d", share=share):
        assert threading.active_count() == before
    with ReplicatedDict[Any, Any](tmp_path / "d", share=share) as d:
        with pytest.warns(RuntimeWarning, match="--lazy-apps"):
            d["a"] = 1
        assert d["a"] == 1


DAEMON = """
import os
import daemon
from replidict import ReplicatedDict

d = ReplicatedDict("d", share=True)
if {used}:
    d["started"] = True
with daemon.DaemonContext(working_directory=os.getcwd()):
    with d:
        d["daemon"] = d.get("started", linearizable=True)
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("used", [False, True])
def test_daemon(tmp_path: Path, used: bool) -> None:
    """A daemon can use a dict that was opened before it was forked, although it has closed all inherited files."""
    subprocess.run([sys.executable, "-c", DAEMON.format(used=used)], cwd=tmp_path, check=True, timeout=60)
    with ReplicatedDict[Any, Any](tmp_path / "d", share=True) as d:
        wait_until(lambda: "daemon" in d, "the daemon has written", 60)
        assert d["daemon"] is (True if used else None)


GEVENT = """
from gevent import monkey
monkey.patch_all()
import os
from replidict import ReplicatedDict

with ReplicatedDict("d", share=True) as d:
    d["parent"] = 1
    if not (child := os.fork()):
        d["child"] = 2
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    assert d.get("child", linearizable=True) == 2
"""


def test_gevent(tmp_path: Path) -> None:
    """With gevent, both a forked child and its parent can use the dict, although the child inherits the greenlets."""
    done = run_script(GEVENT, cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")


# -- beside `replidict serve` -----------------------------------------------------------------------------------------


@pytest.mark.exhaustive
def test_workers_beside_serve(tmp_path: Path) -> None:
    """A worker attaches to the node of `replidict serve`, is listed by `replidict status`, and waits while `serve` is
    restarted."""
    node_address, http = free_addresses(2)
    serve = Serve(tmp_path, "n1", "--addr", node_address, "--http", http, "--data", "d", "--bootstrap")
    with killed_at_exit([serve]):
        serve.start()
        with ReplicatedDict[Any, Any](tmp_path / "d", share=True, timeout=60.0) as d:
            d["a"] = 1
            assert (d.status().sharing, d.status().address) == ("attached", node_address)
            status_command = [COMMAND, "status", "--node", node_address, "--json"]
            assert json.loads(subprocess.check_output(status_command))["attached"] == [os.getpid()]
            assert f"process {os.getpid()}" in subprocess.check_output(status_command[:-1], text=True)
            serve.end(signal.SIGKILL)
            future = d.submit("b", 2)
            serve.start()
            assert future.result() > 0
            assert (d.get("a", linearizable=True), d["b"]) == (1, 2)


@pytest.mark.exhaustive
def test_serve_takes_the_node_over(tmp_path: Path) -> None:
    """`serve` takes over a node that a program has started. The program goes on writing, and each write is applied
    once."""
    node_address, http = free_addresses(2)
    serve = Serve(tmp_path, "n1", "--addr", node_address, "--http", http, "--data", "d", "--bootstrap")
    with (
        killed_at_exit([serve]),
        ReplicatedDict[Any, Any](tmp_path / "d", share=True, address=node_address, timeout=60.0) as d,
        ThreadPoolExecutor(1) as pool,
    ):
        over = threading.Event()

        def count() -> list[Any]:
            counted = []
            while not over.is_set():
                counted.append(d.increment("n"))
            return counted

        counted = pool.submit(count)
        for _ in range(2):
            node = node_pid(tmp_path / "d")
            serve.start()
            wait_until(lambda: node_pid(tmp_path / "d") not in (0, node), "serve runs the node")  # noqa: B023
            serve.end(signal.SIGTERM)
            d.increment("n")
        over.set()
        assert len(set(counted.result())) == len(counted.result())
        # The loop above has made two more increments.
        assert d.get("n", linearizable=True) == len(counted.result()) + 2
