"""Runs Celery on three encrypted nodes, on one, and on one Redis with and without `appendfsync always`.

    python -m benchmarks.celery_tasks [--systems SYSTEM ...] [--earlier CHECKOUT | --publish]

One prefork worker with Celery's default settings runs tasks that do almost nothing. The systems take turns, and each
figure is the median of the rounds. It needs `redis-server` on the PATH, and takes about five minutes.
"""

import argparse
import gc
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from math import inf
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import monotonic, sleep
from typing import Any

from celery import Celery, chord

from benchmarks.harness.clusters import cluster
from benchmarks.harness.settings import check_directory
from benchmarks.reports.page import DETAILS
from benchmarks.reports.progress import Progress
from benchmarks.support.processes import ROOT, Failed, Program, cpu_seconds, exit_on_signals, wait_until
from replidict import ReplicatedDict, __version__
from replidict.contrib.opened import close_all
from replidict.testing.cluster import free_addresses

SYSTEMS = {
    "replidict": f"replidict {__version__}, three nodes",
    "replidict-single": f"replidict {__version__}, one node",
    "redis-synced": "Redis with `appendfsync always`",
    "redis": "Redis",
}

NODES = {"replidict": 3, "replidict-single": 1}

PUBLISHED = [
    "Backlog without results: tasks/s",
    "Backlog with results: tasks/s",
    "Sending from one thread, with results: tasks/s",
    "`delay().get()`: median ms",
    "`delay().get()`: broker's CPU ms per task",
    "`delay().get()`: log entries per task",
]

type Figures = dict[str, float]

ROUND_TRIPS = 200

REDELIVERY_MAX = 20.0
"""How many seconds to wait for the task of a killed worker. Redis's visibility timeout is an hour."""


def mark(path: str, seconds: float = 0.0) -> None:
    """The task. The size of the file counts its runs."""
    with open(path, "ab", buffering=0) as file:
        file.write(b".")
    if seconds:
        sleep(seconds)


def app_for(url: str) -> Any:
    app: Any = Celery("benchmark", broker=url, backend=url)
    app.task(mark, name="with results", shared=False)
    app.task(mark, name="without results", shared=False, ignore_result=True)
    app.task(mark, name="late", shared=False, acks_late=True)
    return app


@dataclass
class Broker:
    url: str
    cpu_seconds: Callable[[], float]
    log_entries: Callable[[], int] | None = None


@contextmanager
def broker_of(system: str, root: Path) -> Iterator[Broker]:
    if system in NODES:
        secret = secrets.token_hex(32)
        own = {"address": free_addresses(1)[0]} if NODES[system] == 1 else {}  # a single node would open no port
        with cluster(root, "replidict", NODES[system], secret=secret, **own) as nodes:
            leader = nodes.leader().client.call("status")["leader"]
            with ReplicatedDict[str, Any].connect(leader, secret=secret, copy=False) as d:
                url = f"replidict://secret:{secret}@/?connect={','.join(each.address for each in d.members())}"

                def entries() -> int:
                    d.barrier()
                    return d.status().applied_index

                yield Broker(url, nodes.cpu_seconds, entries)
                close_all()
        return
    port = free_addresses(1)[0].rpartition(":")[2]
    synced = ["--appendonly", "yes", "--appendfsync", "always"] if system == "redis-synced" else []
    server = Program(["redis-server", "--bind", "127.0.0.1", "--port", port, *synced], root / "redis.log", root)
    try:
        wait_until(lambda: "Ready to accept" in (root / "redis.log").read_text(), "Redis is ready")
        yield Broker(f"redis://127.0.0.1:{port}", lambda: cpu_seconds(server.pid))
    finally:
        server.kill()


class Run:
    """The measurements of one system."""

    def __init__(self, broker: Broker, root: Path, concurrency: int) -> None:
        self.broker = broker
        self.root = root
        self.concurrency = concurrency
        self.app = app_for(broker.url)
        self.marks = root / "marks"
        self.figures: Figures = {}

    @contextmanager
    def worker(self) -> Iterator[Program]:
        arguments = ["--worker", self.broker.url, "--concurrency", str(self.concurrency)]
        worker = Program([sys.executable, "-m", "benchmarks.celery_tasks", *arguments], self.root / "worker.log", ROOT)
        try:
            wait_until(lambda: bool(self.app.control.ping([f"worker@{worker.pid}"])), "the worker answers", 120)
            yield worker
        finally:
            with suppress(ProcessLookupError):
                os.killpg(worker.pid, signal.SIGKILL)
            worker.kill()

    @contextmanager
    def costs(self, what: str, tasks: int, worker: Program) -> Iterator[None]:
        """Record the CPU time of the broker and the worker, and the log entries, for each task."""
        pids = [worker.pid, *map(int, Path(f"/proc/{worker.pid}/task/{worker.pid}/children").read_text().split())]
        meters: dict[str, Callable[[], float]] = {
            "broker's CPU ms": lambda: 1000 * self.broker.cpu_seconds(),
            "worker's CPU ms": lambda: 1000 * sum(map(cpu_seconds, pids)),
        }
        if self.broker.log_entries is not None:
            meters["log entries"] = self.broker.log_entries
        before = {name: meter() for name, meter in meters.items()}
        yield
        for name, meter in meters.items():
            self.figures[f"{what}: {name} per task"] = (meter() - before[name]) / tasks

    def time_of_mark(self, number: int, timeout: float = 300) -> float:
        wait_until(lambda: self.marks.stat().st_size >= number, f"{number} tasks have run", timeout)
        return monotonic()

    def backlog(self, task: str, count: int, worker: Program) -> None:
        self.marks.write_bytes(b"")
        began = monotonic()
        queue = task.replace(" ", "-")
        for _ in range(count):
            self.app.tasks[task].apply_async([str(self.marks)], queue=queue)
        self.figures[f"Sending from one thread, {task}: tasks/s"] = count / (monotonic() - began)
        with self.costs(f"Backlog {task}", count, worker):
            self.app.control.add_consumer(queue)
            began = self.time_of_mark(1)
            self.figures[f"Backlog {task}: tasks/s"] = count / (self.time_of_mark(count) - began)

    def round_trips(self, worker: Program) -> None:
        times = []
        with self.costs("`delay().get()`", ROUND_TRIPS, worker):
            for _ in range(ROUND_TRIPS):
                began = monotonic()
                self.app.tasks["with results"].delay(str(self.marks)).get(60)
                times.append(monotonic() - began)
            self.figures["`delay().get()`: median ms"] = 1000 * median(times)

    def kill(self, worker: Program) -> None:
        self.marks.write_bytes(b"")
        self.app.tasks["late"].delay(str(self.marks), 300)
        self.time_of_mark(1)
        with self.worker():
            os.killpg(worker.pid, signal.SIGKILL)
            began = monotonic()
            try:
                figure = self.time_of_mark(2, REDELIVERY_MAX) - began
            except Failed:
                figure = inf
        self.figures["Until a killed worker's task runs again: s"] = figure

    def chord(self, parts: int, worker: Program) -> None:
        task = self.app.tasks["with results"]
        began = monotonic()
        with self.costs(f"Chord of {parts:,}", parts, worker):
            chord([task.si(str(self.marks)) for _ in range(parts)])(task.si(str(self.marks))).get(900)
            self.figures[f"Chord of {parts:,}: s"] = monotonic() - began


def measure(system: str, arguments: argparse.Namespace) -> Figures:
    with (
        TemporaryDirectory(dir=arguments.directory) as name,
        broker_of(system, root := Path(name).absolute()) as broker,
    ):
        run = Run(broker, root, arguments.concurrency)
        with run.app, run.worker() as worker:
            run.round_trips(worker)
            if arguments.chords:
                run.chord(1000, worker)
                run.chord(10_000, worker)
            elif arguments.kill:
                run.kill(worker)
            else:
                run.backlog("without results", arguments.tasks, worker)
                run.backlog("with results", arguments.tasks, worker)
        gc.collect()  # a result of Redis needs its server when it is deleted
        return run.figures


def measure_with(checkout: Path, system: str, directory: Path) -> tuple[str, Figures]:
    """Run one round in a new process that imports replidict from a checkout. Returns a heading and the figures."""
    with TemporaryDirectory() as root:
        Path(root, "benchmarks").symlink_to(ROOT / "benchmarks")
        Path(root, "replidict").symlink_to((checkout / "replidict").resolve(strict=True))
        options = [*sys.argv[1:], f"--directory={directory.absolute()}", f"--measure={system}"]
        command = [sys.executable, "-m", "benchmarks.celery_tasks", *options]
        # In a session of its own, the process gets no signal from the terminal, but only the one below.
        with subprocess.Popen(command, cwd=root, stdout=subprocess.PIPE, start_new_session=True) as process:
            try:
                output, _ = process.communicate()
            finally:
                process.terminate()  # `subprocess.run` would kill it before it has removed its files
    if process.returncode:
        raise Failed(f"{system} could not be measured: look above for the error")
    heading, figures = json.loads(output)
    return heading, figures


def cell(row: str, rounds: list[Figures]) -> str:
    if row not in rounds[0]:
        return "n/a"
    value = median(each[row] for each in rounds)
    return f"over {REDELIVERY_MAX:g}" if value == inf else f"{float(f'{value:.3g}'):,g}"


def table(rows: Iterable[str], headings: list[str], columns: list[list[Figures]]) -> str:
    lines = [f"| | {' | '.join(headings)} |", "|---|" + "--:|" * len(columns)]
    lines += [f"| {row} | {' | '.join(cell(row, rounds) for rounds in columns)} |" for row in rows]
    return "\n".join(lines)


def publish(text: str, rounds: int) -> None:
    """Replace the table in the section "Celery" of RESULTS.md."""
    source = f"`python -m benchmarks.celery_tasks`, median of {rounds} rounds, {datetime.now(UTC).date()}"
    page = DETAILS.read_text(encoding="utf-8")
    start = page.index("\n|", page.index("\n## Celery\n"))
    end = page.index("</small>", start)
    DETAILS.write_text(f"{page[:start]}\n{text}\n\n<small>{source}{page[end:]}", encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--earlier", type=Path, help="also measure the release in this checkout")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--concurrency", type=int, default=4, help="the worker's processes")
    parser.add_argument("--tasks", type=int, default=2000, help="the length of a backlog")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--chords", action="store_true", help="measure large chords instead of backlogs")
    mode.add_argument("--kill", action="store_true", help="measure how soon a killed worker's task runs again")
    mode.add_argument("--publish", action="store_true", help="write the table to benchmarks/RESULTS.md")
    parser.add_argument("--directory", type=Path, default=ROOT, help="where the data goes; it should be on a real disk")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    parser.add_argument("--measure", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.worker:
        app_for(arguments.worker).worker_main(["worker", f"-c{arguments.concurrency}", f"-nworker@{os.getpid()}"])
        return
    exit_on_signals()
    if arguments.measure:
        print(json.dumps([SYSTEMS[arguments.measure], measure(arguments.measure, arguments)]))
        return
    check_directory(parser, arguments.directory)
    if min(arguments.rounds, arguments.concurrency, arguments.tasks) < 1:
        parser.error("--rounds, --concurrency and --tasks must be at least 1")
    if arguments.earlier and arguments.publish:
        parser.error("the page shows only this release: give either --earlier or --publish")
    if arguments.earlier and not (arguments.earlier / "replidict").is_dir():
        parser.error(f"--earlier {arguments.earlier}: this is not a checkout of replidict")
    if set(arguments.systems) - NODES.keys() and not shutil.which("redis-server"):
        parser.error("redis-server is not on the PATH: install it, or pass --systems replidict")
    entrants = [(ROOT, system) for system in arguments.systems]
    if arguments.earlier:
        entrants.insert(1, (arguments.earlier, "replidict"))
    progress = Progress()
    rounds: list[list[tuple[str, Figures]]] = []
    for number in range(1, arguments.rounds + 1):
        rounds.append([])
        for checkout, system in entrants:
            progress.show(f"round {number} of {arguments.rounds}: measuring {system}")
            rounds[-1].append(measure_with(checkout, system, arguments.directory))
    progress.clear()
    headings = [heading for heading, _ in rounds[0]]
    columns = [[figures for _, figures in column] for column in zip(*rounds, strict=True)]
    print(table(max((column[0] for column in columns), key=len), headings, columns))
    if arguments.publish:
        publish(table(PUBLISHED, headings, columns), arguments.rounds)


if __name__ == "__main__":
    main()
