"""Loops that run in a node's process during a campaign, and the journal of their calls.

The node's process calls `begin` when it has opened its dict (`Process(on_open=...)`). The campaign's module defines the
loops in its function `loops`. The journal is a file, so it survives `kill -9`. It has one line before each call and one
for its result. Times are `time.monotonic`, a clock that all processes of the machine share.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import threading
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from replidict import ClosedError, HistoryLost, NotCommitted, Options, ReplicatedDict, ReplidictError
from replidict.api.watch import Watch

PATIENCE = 60.0
"""How long `Work.stop` waits for the loops to end, in seconds."""


class Journal:
    """This process's journal."""

    def __init__(self, directory: Path, name: str) -> None:
        self._file = os.open(directory / f"{name} {os.getpid()}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def note(self, kind: str, **what: Any) -> None:
        """Append a line with the current time."""
        os.write(self._file, json.dumps([time.monotonic(), kind, what], default=list).encode() + b"\n")


class Told(NamedTuple):
    """The result of a call: its value, or the name of the error."""

    value: Any
    error: str | None = None


class Work:
    """Runs the loops of this process."""

    def __init__(self, d: ReplicatedDict[Any, Any], journal: Journal) -> None:
        self.d, self.journal = d, journal
        self.rng = random.Random()
        self.name = f"{os.getpid()}"
        self.stopping = threading.Event()
        """Set when the loops that write must stop."""
        self.over = threading.Event()
        """Set when all nodes have applied everything. Watchers then read the remaining changes and stop."""
        self._numbers = count(1)
        self._loops: list[threading.Thread] = []
        self._watchers: list[threading.Thread] = []

    def begin(self, loops: list[Callable[[], None]], watchers: list[Callable[[], None]]) -> None:
        """Start a thread for each loop and each watcher."""
        for loop, threads in [(each, self._loops) for each in loops] + [(each, self._watchers) for each in watchers]:
            threads.append(threading.Thread(target=self._run, args=(loop,), daemon=True))
            threads[-1].start()

    def _run(self, loop: Callable[[], None]) -> None:
        try:
            loop()
        except ClosedError:
            pass  # the campaign has ended
        except Exception:  # noqa: BLE001 -- the campaign reports it
            self.journal.note("broken", traceback=traceback.format_exc())

    def stop(self, *, watchers: bool) -> list[str]:
        """Stop the watchers, or all other loops. Returns a message for each thread that does not end."""
        event, threads = (self.over, self._watchers) if watchers else (self.stopping, self._loops)
        event.set()
        deadline = time.monotonic() + PATIENCE
        for thread in threads:
            thread.join(max(deadline - time.monotonic(), 0))
        return [f"{thread.name} in process {self.name} does not end" for thread in threads if thread.is_alive()]

    def pause(self, seconds: float) -> None:
        """Wait for a random time, `seconds` on average, or until the loops must stop."""
        self.stopping.wait(self.rng.expovariate(1 / seconds))

    def call(self, kind: str, what: dict[str, Any], function: Callable[..., Any], *args: Any, **kwargs: Any) -> Told:
        """Call a function, and write the call and its result to the journal."""
        number = next(self._numbers)
        self.journal.note("call", id=number, of=kind, what=what)
        try:
            value = function(*args, **kwargs)
        except ReplidictError as error:
            name, surely_not = type(error).__name__, isinstance(error, NotCommitted)
            self.journal.note("answer", id=number, error=name, text=str(error)[:300], surely_not=surely_not)
            return Told(None, name)
        self.journal.note("answer", id=number, value=value)
        return Told(value)

    def follow(self, name: str, watch: Watch[Any, Any], lag: Callable[[], float] = lambda: 0.0) -> None:
        """Write each change that a watch delivers to the journal, until `over` is set and no more changes arrive. `lag`
        returns how long to wait before reading the next one."""
        with watch:
            while True:
                over = self.over.is_set()
                change = watch.next(0.1)
                if change is not None:
                    events = [[each.kind, each.key, each.value, each.previous] for each in change.events]
                    self.journal.note("told", watch=name, revision=change.revision, change=change.kind, events=events)
                elif over:
                    break
                if not over and (late := lag()):
                    self.over.wait(late)
            self.journal.note("read", watch=name, revision=watch.revision)


_works: list[Work] = []


def begin(d: ReplicatedDict[Any, Any], directory: str, module: str, arguments: dict[str, Any]) -> None:
    """Start the loops of a campaign's module, with a journal in `directory`."""
    work = Work(d, Journal(Path(directory), str(d.status().address)))
    _works.append(work)
    loops, watchers = import_module(module).loops(work, **arguments)
    work.begin(loops, watchers)


def stop(d: ReplicatedDict[Any, Any], watchers: bool) -> list[str]:
    """Stop the watchers, or all other loops. Returns a message for each thread that does not end."""
    return [line for work in _works for line in work.stop(watchers=watchers)]


def hog(d: ReplicatedDict[Any, Any], threads: int, seconds: float) -> None:
    """Run pure-Python busy loops in this process for `seconds`."""
    end = time.monotonic() + seconds

    def busy() -> None:
        while time.monotonic() < end:
            sum(range(1000))

    for _ in range(threads):
        threading.Thread(target=busy, daemon=True).start()


def look(d: ReplicatedDict[Any, Any], after: int | None, limit: int, quiet: float) -> dict[str, Any]:
    """Return up to `limit` changes after the revision `after`, or from a snapshot on if that is None. Stops early if no
    change arrives for `quiet` seconds."""
    told: list[Any] = []
    try:
        with d.watch(snapshot=True) if after is None else d.watch(after=after) as watch:
            while len(told) < limit and (change := watch.next(quiet)) is not None:
                events = [[each.kind, each.key, each.value, each.previous] for each in change.events]
                told.append([change.revision, change.kind, events])
            return {"told": told, "revision": watch.revision}
    except HistoryLost as error:
        return {"told": told, "lost": [error.oldest, error.current]}


# -- a program that uses a shared dict, for `tests.campaigns.shared` --------------------------------------------------


def shared_loops(work: Work) -> list[Callable[[], None]]:
    """Return a loop that adds keys and one that increments a counter. Both check that they can read their own
    writes."""
    d, name = work.d, f"{work.name}.{time.monotonic_ns()}"

    def add() -> None:
        number = 0
        while not work.stopping.is_set():
            number += 1
            key = f"a{name}.{number}"
            if work.call("add", {"key": key, "value": number}, d.add, key, number).value and d.get(key) != number:
                work.journal.note("unread", key=key)
            work.pause(0.02)

    def count() -> None:
        while not work.stopping.is_set():
            value = work.call("count", {}, d.increment, "n").value
            if value is not None and d.get("n", 0) < value:
                work.journal.note("unread", key="n")
            work.pause(0.02)

    return [add, count]


FORK, CHILD_DIED, END = signal.SIGUSR1, signal.SIGCHLD, signal.SIGTERM


def program(path: str, journals: str) -> None:
    """Write until `END` arrives. On each `FORK`, fork a child that does the same."""
    signals = {FORK, CHILD_DIED, END}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)

    def begin() -> Work:
        work = Work(d, Journal(Path(journals), "program"))
        work.begin(shared_loops(work), [])
        return work

    with ReplicatedDict[Any, Any](path, share=True, timeout=PATIENCE, options=Options(durability="process")) as d:
        work = begin()
        while (told := signal.sigwait(signals)) != END:
            if told == CHILD_DIED:
                with suppress(ChildProcessError):
                    while os.waitpid(-1, os.WNOHANG)[0]:
                        pass
            elif os.fork() == 0:
                work = begin()
        for hung in work.stop(watchers=False):
            work.journal.note("broken", traceback=hung)


# -- in the parent process --------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Call:
    """A call in a journal, with its result."""

    node: str
    pid: int
    kind: str
    what: dict[str, Any]
    call: float
    ret: float | None = None
    """None if the process died before the call returned."""
    value: Any = None
    error: str | None = "Died"
    text: str = ""
    surely_not: bool = False

    @property
    def ok(self) -> bool:
        """Whether the call was acknowledged."""
        return self.error is None


@dataclass(frozen=True)
class Note:
    """Any other line of a journal."""

    node: str
    pid: int
    at: float
    kind: str
    what: dict[str, Any]


@dataclass
class Journals:
    """The journals of all processes, ordered by time."""

    calls: list[Call] = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)

    def of(self, kind: str) -> Iterator[Call]:
        return (call for call in self.calls if call.kind == kind)

    def errors(self) -> dict[str, int]:
        """Return how often each error was raised."""
        found: defaultdict[str, int] = defaultdict(int)
        for call in self.calls:
            if call.error is not None:
                found[call.error] += 1
        return dict(found)

    def broken(self) -> list[str]:
        """Return the tracebacks of loops that ended with an unexpected error."""
        return [note.what["traceback"] for note in self.notes if note.kind == "broken"]


def read(directory: Path) -> Journals:
    """Read all journals in a directory. If a process was killed, the last line of its journal may be incomplete."""
    found = Journals()
    for path in sorted(directory.iterdir()):
        node, pid = path.name.split()
        open_calls: dict[int, Call] = {}
        for line in path.read_bytes().split(b"\n"):
            try:
                at, kind, what = json.loads(line)
            except ValueError:
                continue
            if kind == "call":
                open_calls[what["id"]] = Call(node, int(pid), what["of"], what["what"], at)
            elif kind == "answer":
                begun = open_calls.pop(what.pop("id"))
                answer: dict[str, Any] = {"value": None, "error": None, **what}
                found.calls.append(Call(node, int(pid), begun.kind, begun.what, begun.call, at, **answer))
            else:
                found.notes.append(Note(node, int(pid), at, kind, what))
        found.calls += open_calls.values()
    found.calls.sort(key=lambda call: call.call)
    found.notes.sort(key=lambda note: note.at)
    return found


if __name__ == "__main__":
    program(*sys.argv[1:])
