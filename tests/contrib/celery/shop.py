"""A Celery app whose tasks record each run in a file, and its real workers."""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from celery import Celery
from kombu import pools

TIMEOUT = 120


def app_for(url, **settings):
    app = Celery("shop", broker=url, backend=url, fixups=[])
    app.conf.update(settings)

    @app.task(name="note", shared=False)
    def note(name, gate=None):
        """Record the run, and then wait until the file `gate` exists."""
        with open("runs", "a") as file:
            file.write(f"{name}\n")
        deadline = time.monotonic() + 2 * TIMEOUT
        while gate and not os.path.exists(gate) and time.monotonic() < deadline:
            time.sleep(0.05)
        return name

    @app.task(name="total", shared=False)
    def total(numbers):
        return sum(map(total, numbers)) if isinstance(numbers, list) else numbers

    @app.task(name="third try", bind=True, shared=False)
    def third_try(self):
        if self.request.retries < 2:
            raise self.retry(countdown=0.01)
        return self.request.retries

    @app.task(name="retry_with_text", shared=False, bind=True)
    def retry_with_text(self, size):
        raise self.retry(["x" * size])

    @app.task(name="text", shared=False)
    def text(size):
        return "x" * size

    @app.task(name="package", shared=False)
    def package():
        return sys.modules["replidict"].__path__[0]

    return app


def __getattr__(name):
    """Create the app of a worker."""
    if name != "app":
        raise AttributeError(name)
    return app_for(**json.loads(os.environ["SHOP"]))


class Shop:
    """The app, for sending tasks and starting Celery's programs."""

    def __init__(self, root, stack, settings):
        self.root = root
        self._stack = stack
        self._settings = settings
        self.app = app_for(**settings)
        self.note = self.app.tasks["note"]
        self.total = self.app.tasks["total"]
        (root / "runs").touch()

    def start(self, name, *arguments, path=()):
        """Start `celery` with these arguments. It imports from `path` first. Its log is printed at the end."""
        log = self.root / f"{name}.log"
        variables = {
            "SHOP": json.dumps(self._settings),
            "PYTHONPATH": os.pathsep.join(map(str, [*path, Path(__file__).parents[3]])),
        }
        with log.open("w") as file:
            command = [sys.executable, "-m", "celery", "-A", f"{__name__}:app", *arguments]
            process = subprocess.Popen(
                command, cwd=self.root, env=os.environ | variables, stdout=file, stderr=file, start_new_session=True
            )
        self._stack.callback(lambda: print(log.read_text()[-20_000:]))
        self._stack.callback(kill, process)
        return process

    def worker(self, name, *arguments, path=()):
        """Start a worker, and wait until it answers."""
        process = self.start(name, "worker", "-c2", "-linfo", f"-n{name}@shop", *arguments, path=path)
        deadline = time.monotonic() + TIMEOUT
        while not self.app.control.ping([f"{name}@shop"]):
            assert process.poll() is None and time.monotonic() < deadline, "the worker has not started"
        return process

    def ask(self, name, command):
        """Return a worker's answer to a command of `inspect`."""
        return getattr(self.app.control.inspect([f"{name}@shop"], timeout=TIMEOUT), command)()[f"{name}@shop"]

    @property
    def runs(self):
        """How often each task has begun, in the order of their first runs."""
        return Counter((self.root / "runs").read_text().splitlines())

    def open(self, gate):
        (self.root / gate).touch()


def kill(process):
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@contextmanager
def shop_at(root, url, **settings):
    from replidict.contrib.opened import close_all  # a worker must find replidict without an import

    with ExitStack() as stack:
        stack.callback(close_all)
        stack.callback(pools.reset)
        yield Shop(root, stack, {"url": url, **settings})
