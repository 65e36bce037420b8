"""Runs each server of docs/guides/processes.md under load, while a worker is killed every second. Some servers also
recycle their workers. At the end the server is stopped while the load continues.

It is a violation if the application answers a request with an error of the dict. The violations of
`tests.chaos.workers` count, too.
"""

import random
import signal
import subprocess
import sys
import time
from collections import Counter
from math import inf
from pathlib import Path
from typing import Any

from replidict import ReplicatedDict
from replidict.testing.cluster import free_addresses
from tests.chaos.account import Account
from tests.chaos.shared import QUICK, check
from tests.chaos.work import read
from tests.chaos.workers import READY, TIMEOUT, Clients, HostOfWorkers
from tests.support.clusters import wait_until
from tests.support.processes import ROOT

EVERY = 1.0
"""Seconds between two kills."""

NO_FAULT = ("Died", "Refused", "LockLost")
"""The server dropped or refused the connection, or a worker lost its lock because it waited too long for a CPU."""

WSGI = "tests.support.worker_application:app"
ASGI = "tests.support.worker_application:asgi"
GUNICORN = [sys.executable, "-m", "gunicorn", "--workers", "3", "--bind", "ADDRESS"]
UWSGI = [str(Path(sys.executable).parent / "pyuwsgi"), "--http-socket", "ADDRESS", "--master", "--processes", "3",
         "--hook-master-start", f"print:{READY}", "--hook-accepting", f"print:{READY}",
         "--die-on-term", "--module", WSGI]  # fmt: skip
UVICORN = [sys.executable, "-m", "uvicorn", "--workers", "3", "--host", "HOST", "--port", "PORT", ASGI]
RECYCLED = ["--max-requests", "50"]


def _servers() -> dict[str, list[str]]:
    found = {}
    for kind in ("sync", "gthread", "gevent", "uvicorn"):
        how = ["--worker-class", "uvicorn_worker.UvicornWorker" if kind == "uvicorn" else kind]
        how += ["--threads", "4"] if kind == "gthread" else ["--config", "CONFIG"] if kind == "gevent" else []
        for preload in ([], ["--preload"]):
            for recycled in ([], RECYCLED):
                name = " ".join(["gunicorn", kind, *preload, *recycled[:1]])
                found[name] = [*GUNICORN, *how, *preload, *recycled, ASGI if kind == "uvicorn" else WSGI]
    found["uvicorn"] = UVICORN
    found["uvicorn --limit-max-requests"] = [*UVICORN, "--limit-max-requests", "50"]
    found["uWSGI"] = UWSGI
    found["uWSGI --max-requests"] = [*UWSGI, *RECYCLED]
    found["uWSGI --lazy-apps"] = [*UWSGI, "--lazy-apps", "--worker-reload-mercy", "10"]
    return found


SERVERS = _servers()


def run(root: Path, *, seconds: float, seed: int, only: str = "") -> dict[str, Any]:
    """Run each server whose name begins with `only` for `seconds`, and return the summary."""
    rng = random.Random(seed)
    found = {}
    violations = []
    for number, name in enumerate([name for name in (*SERVERS, "Celery") if name.startswith(only)]):
        (place := root / str(number)).mkdir()
        how = (rng.choice([signal.SIGTERM, signal.SIGINT]), rng.random() < 0.5)
        one = _celery(place, seconds) if name == "Celery" else _serve(place, name, seconds, rng, how)
        found[name] = one
        print(f"{name}: {one}", flush=True)
        violations += [f"{name}: {each}" for each in one["violations"]]
    return {"servers": found, "violations": violations}


def _serve(
    root: Path, name: str, seconds: float, rng: random.Random, how: tuple[signal.Signals, bool]
) -> dict[str, Any]:
    (address,) = free_addresses(1)
    (config := root / "patched.py").write_text("from gevent import monkey\nmonkey.patch_all()\n")
    named = dict(zip(("HOST", "PORT"), address.rsplit(":", 1), strict=True), ADDRESS=address, CONFIG=str(config))
    host = HostOfWorkers(root, 0, address)
    kills = 0
    if is_uwsgi := name.startswith("uWSGI"):  # its master signals the workers, which may hang if they get two signals
        how = (signal.SIGTERM, False)
    try:
        host.start([named.get(word, word) for word in SERVERS[name]], durability="process")
        wait_until(lambda: "value" in host.ask("/held"), f"{name} serves", TIMEOUT)
        with Clients([host], 6, 0.02) as load:
            account = load.account
            while account.elapsed < seconds:
                time.sleep(EVERY)
                host.kill_worker(rng)
                kills += 1
            time.sleep(EVERY)
            if not is_uwsgi:
                account.violations.extend(host.end(how[0], group=how[1]))
        if is_uwsgi:  # not under load: see `await_idle`
            account.violations.extend(host.end())
        with ReplicatedDict[str, Any](host.path, options=QUICK) as d:
            found = {"kills": kills, **load.check(dict(d.items()))}
        if refused := Counter(error for error in account.errors if error not in NO_FAULT):
            account.violated(f"requests were answered with errors: {dict(refused)}")
        if "Traceback" in (log := host.log.read_text()):
            found["log"] = log[log.index("Traceback") :][:3000]
        return account.summary({"ended by": f"{how[0].name} to {'all' if how[1] else 'the first process'}", **found})
    except BaseException:
        print(host.log.read_text()[-10_000:], file=sys.stderr)
        raise
    finally:
        host.close()


TASKS = """
import os, random, signal, threading
from celery import Celery
from replidict import Options, ReplicatedDict
from tests.chaos.work import Work

app = Celery("tasks", broker="filesystem://")
d = ReplicatedDict("d", share=True, options=Options(durability="process"))
works = {}

@app.task(name="write")
def write(number):
    work = works.get(os.getpid()) or works.setdefault(os.getpid(), Work(d, "journals", "task"))
    work.call("add", {"key": f"a{number}", "value": number}, d.add, f"a{number}", number)
    work.call("count", {}, d.increment, "n")
    if random.random() < 0.03:
        threading.Timer(random.random() / 50, os.kill, (os.getpid(), signal.SIGKILL)).start()
        while True:
            work.call("count", {}, d.increment, "n")
"""
"""Some tasks kill their worker while it writes. Celery itself might hang if a worker were killed while it waits for a
task."""

SEND = """
import sys, time
from celery import Celery
folders = {"data_folder_in": "data_out", "data_folder_out": "data_in"}
app = Celery(broker="filesystem://", broker_transport_options=folders)
until, number = time.monotonic() + float(sys.argv[1]), 0
while time.monotonic() < until:
    number += 1
    app.send_task("write", [number], ignore_result=True)
    time.sleep(0.02)
"""


def _celery(root: Path, seconds: float) -> dict[str, Any]:
    (root / "tasks.py").write_text(TASKS)
    for folder in ("data_in", "data_out", "control", "journals"):
        (root / folder).mkdir()
    command = [sys.executable, "-m", "celery", "-A", "tasks", "worker", "--pool", "prefork", "--concurrency", "3"]
    how: dict[str, Any] = {"cwd": root, "env": {"PYTHONPATH": str(ROOT), "PATH": ""}}
    account = Account()
    journals = root / "journals"
    with (root / "log").open("wb") as log:
        celery = subprocess.Popen([*command, "--max-tasks-per-child", "50"], stdout=log, stderr=log, **how)
    try:
        with subprocess.Popen([sys.executable, "-c", SEND, str(seconds)], **how) as sending:
            wait_until(lambda: any(journals.iterdir()), "a task runs", TIMEOUT)
            sending.wait()
    finally:
        celery.terminate()
        try:
            celery.wait(TIMEOUT)
        finally:
            celery.kill()
    with ReplicatedDict[str, int](root / "d", options=QUICK) as d:
        content = dict(d.items())
    noted = read(journals)
    killed = {call.pid: call.call for call in noted.calls if call.ret is None}
    return account.summary({"kills": len(killed), **check(noted, content, killed, [], account, inf, inf)})
