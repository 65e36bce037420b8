"""Django's sessions under gunicorn, in replidict and in Redis: requests per second, and the memory of all processes.

Each store is a single server on the same machine. Redis runs with its defaults, and again with `appendfsync always`,
which syncs each write to disk as replidict does. The clients are threads of the benchmark's own process.
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from importlib.util import find_spec
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, complaints
from benchmarks.reports.results import Caveat, Note, Row
from benchmarks.support.measure import run_threads
from benchmarks.support.processes import ROOT, Program, wait_until
from replidict.testing.cluster import free_addresses

WORKERS = 8
SYNCED = "Redis, appendfsync always"


def session_key(number: int) -> str:
    return f"{number:032}"


def is_listening(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as sock:
        return not sock.connect_ex((host, int(port)))


@contextmanager
def running(command: list[str], address: str, root: Path) -> Iterator[Program]:
    """Start a server, and wait until it listens. At the end, kill it with all its children."""
    program = Program(command, root / "output", ROOT)
    try:
        wait_until(lambda: is_listening(address), f"{address} accepts connections")
        yield program
    finally:
        os.killpg(program.pid, signal.SIGKILL)
        program.kill()


def mebibytes(pids: list[int]) -> float:
    """Return the memory of these processes. Pages that several of them share count once."""
    lines = [line for pid in pids for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()]
    return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024


def load(address: str, page: str, sessions: int, seconds: float) -> dict[str, Any]:
    """Request a page with random sessions, from as many clients as there are workers."""

    def request(key: str) -> None:
        with closing(HTTPConnection(address, timeout=60)) as connection:
            connection.request("GET", page, headers={"Cookie": f"sessionid={key}"})
            if (body := connection.getresponse().read()) != f"user-{int(key)}".encode():
                raise OSError(f"the page is {body[:50]!r}")

    keys = [[*map(session_key, Random(client).choices(range(sessions), k=4096))] for client in range(WORKERS)]
    return run_threads(request, keys, seconds)


def site(settings: Settings, name: str, django: dict[str, Any], store: Program, root: Path) -> Measured:
    sessions = settings.pick(200_000, 2000)
    [address] = free_addresses(1)
    python = ["env", f"SITE={json.dumps(django)}", sys.executable, "-m"]
    write_all = [*python, "benchmarks.suite.programs.django_site", str(sessions)]
    subprocess.run(write_all, cwd=ROOT, check=True)
    command = [
        *python,
        "gunicorn",
        f"--workers={WORKERS}",
        f"--bind={address}",
        "benchmarks.suite.programs.django_site",
    ]
    with running(command, address, root) as gunicorn:

        def is_warm() -> bool:
            found = load(address, "/read", sessions, settings.pick(2.0, 0.5))
            return not found["errors"] and found["max ms"] < 500

        wait_until(is_warm, "all workers have started, and have loaded their copies", 300)
        figures = {}
        for page in ("read", "write"):
            found = load(address, f"/{page}", sessions, settings.pick(3.0, 0.5))
            figures[f"{page} per s"] = found["per s"]
            yield from complaints(name, found)
        workers = [*map(int, Path(f"/proc/{gunicorn.pid}/task/{gunicorn.pid}/children").read_text().split())]
        figures |= {"workers MiB": mebibytes([gunicorn.pid, *workers]), "store MiB": mebibytes([store.pid])}
        figures["total MiB"] = figures["workers MiB"] + figures["store MiB"]
    subprocess.run(write_all, cwd=ROOT, check=True)
    yield Row(name, {}, figures | {"rewritten store MiB": mebibytes([store.pid])})


def with_replidict(settings: Settings, root: Path, name: str, options: dict[str, Any]) -> Measured:
    address, http = free_addresses(2)
    directory = str(root / "node")
    serve = ["serve", "--bootstrap", "--data", directory, "--addr", address, "--http", http]
    with running([sys.executable, "-m", "replidict", *serve], http, root) as node:
        cache = {"BACKEND": "replidict.contrib.django.ReplidictCache", "LOCATION": directory, "OPTIONS": options}
        django = {"CACHES": {"default": cache}, "SESSION_ENGINE": "replidict.contrib.django"}
        yield from site(settings, name, django, node, root)


def with_redis(settings: Settings, root: Path, name: str, options: list[str]) -> Measured:
    [address] = free_addresses(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", address.rpartition(":")[2], "--dir", str(root)]
    cache = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://{address}"}
    django = {"CACHES": {"default": cache}, "SESSION_ENGINE": "django.contrib.sessions.backends.cache"}
    with running([*command, *options], address, root) as redis:
        yield from site(settings, name, django, redis, root)


def measure(settings: Settings) -> Measured:
    if not (find_spec("django") and find_spec("gunicorn")):
        yield Caveat("left out: Django and gunicorn are not installed (pip install --group bench)")
        return
    stores = [
        partial(with_replidict, name="replidict", options={}),
        partial(with_replidict, name="replidict, copy=True", options={"copy": True}),
    ]
    if shutil.which("redis-server") and find_spec("redis"):
        synced = ["--appendonly", "yes", "--appendfsync", "always"]
        stores += [partial(with_redis, name="Redis", options=[]), partial(with_redis, name=SYNCED, options=synced)]
    else:
        yield Caveat("Redis is left out: it needs `redis-server` on the PATH, and pip install --group bench")
    for store in stores:
        with TemporaryDirectory(prefix="sessions-", dir=settings.directory) as root:
            yield from store(settings, Path(root))
    yield Note("MiB: proportional set size, in which shared pages count once")


BENCHMARK = Benchmark(
    "sessions",
    f"Django's sessions under gunicorn with {WORKERS} workers",
    measure,
    compare=("read per s", "write per s", "total MiB"),
    against=("Redis", SYNCED),
)
