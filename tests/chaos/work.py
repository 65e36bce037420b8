"""Loops that run in a node's process during a chaos test, and the journal of their calls.

The node's process calls `begin` when it has opened its dict (`Process(on_open=...)`). The test's module starts the
loops in its own `begin`. The journal is a file, so it survives `kill -9`. It has one line before each call and one
for its result. Times are `time.monotonic`, a clock that all processes of the machine share.
"""

import json
import os
import random
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

from replidict import Change, ClosedError, NotCommitted, Options, ReplicatedDict, ReplidictError
from replidict.api.watch import Watch

TIMEOUT = 60.0
"""How long `Work.stop` waits for the loops to end, in seconds."""

COPIES: dict[str, bool | list[str]] = {"partial": ["n", "copied/"], "none": False, "full": True}
"""The kinds of attached and connected process, and their values of `copy`."""


class Result(NamedTuple):
    """The result of a call: its value, or the name of the error."""

    value: Any
    error: str | None = None


class Work:
    """Runs the loops of this process, and writes its journal."""

    def __init__(self, d: ReplicatedDict[Any, Any], journals: str, node: str) -> None:
        self.d = d
        self._journal = os.open(Path(journals, f"{node} {os.getpid()}"), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self.rng = random.Random()
        self.name = f"{os.getpid()}.{time.monotonic_ns()}"  # a pid alone may be used again
        self.stopping = threading.Event()
        """Set when the loops that write must stop."""
        self.over = threading.Event()
        """Set when all nodes have applied everything. Watchers then read the remaining changes and stop."""
        self._numbers = count(1)
        self._loops: list[threading.Thread] = []
        self._watchers: list[threading.Thread] = []

    def note(self, kind: str, **what: Any) -> None:
        """Append a line with the current time to the journal."""
        os.write(self._journal, json.dumps([time.monotonic(), kind, what], default=list).encode() + b"\n")

    def start(self, loop: Callable[..., None], *arguments: object, threads: int = 1, watcher: bool = False) -> None:
        """Run `loop(self, *arguments)` in new threads. A watcher runs until `over` is set, any other loop until
        `stopping` is."""
        for _ in range(threads):
            thread = threading.Thread(target=self._run, args=(loop, *arguments), daemon=True)
            (self._watchers if watcher else self._loops).append(thread)
            thread.start()

    def _run(self, loop: Callable[..., None], *arguments: object) -> None:
        try:
            loop(self, *arguments)
        except ClosedError:
            pass  # the chaos test has ended
        except Exception:  # noqa: BLE001 -- the chaos test reports it
            self.note("broken", traceback=traceback.format_exc())

    def stop(self, *, watchers: bool) -> list[str]:
        """Stop the watchers, or all other loops. Returns a message for each thread that does not end."""
        event, threads = (self.over, self._watchers) if watchers else (self.stopping, self._loops)
        event.set()
        deadline = time.monotonic() + TIMEOUT
        for thread in threads:
            thread.join(max(deadline - time.monotonic(), 0))
        return [f"{thread.name} in process {self.name} does not end" for thread in threads if thread.is_alive()]

    def rounds(self, pause: float) -> Iterator[str]:
        """Yield unique names until the loops must stop, each after a random time of `pause` seconds on average."""
        while not self.stopping.wait(self.rng.expovariate(1 / pause)):
            yield f"{self.name}.{next(self._numbers)}"

    def call(self, kind: str, what: dict[str, Any], function: Callable[..., Any], *args: Any, **kwargs: Any) -> Result:
        """Call a function, and write the call and its result to the journal."""
        number = next(self._numbers)
        self.note("call", id=number, of=kind, what=what)
        try:
            value = function(*args, **kwargs)
        except ReplidictError as error:
            name = type(error).__name__
            surely_not = isinstance(error, NotCommitted)
            self.note("answer", id=number, error=name, text=str(error)[:300], surely_not=surely_not)
            return Result(None, name)
        self.note("answer", id=number, value=value)
        return Result(value)

    def follow(self, name: str, watch: Watch[Any, Any], lag: Callable[[], float] = lambda: 0.0) -> None:
        """Write each change that a watch delivers to the journal, until `over` is set and no more changes arrive. `lag`
        returns how long to wait before reading the next one."""
        with watch:
            while True:
                over = self.over.is_set()
                change = watch.next(0.1)
                if change is not None:
                    self.note("change", watch=name, change=listed(change))
                elif over:
                    break
                if not over and (late := lag()):
                    self.over.wait(late)
            self.note("read", watch=name, revision=watch.revision)


def listed(change: Change[Any, Any]) -> list[Any]:
    """Return the revision, the kind and the events of a change, in a form that JSON can hold."""
    return [change.revision, change.kind, [[each.kind, each.key, each.value, each.previous] for each in change.events]]


_works: list[Work] = []


def begin(d: ReplicatedDict[Any, Any], directory: str, module: str, arguments: dict[str, Any]) -> None:
    """Start the loops of a chaos test's module, with a journal in `directory`."""
    _works.append(Work(d, directory, str(d.status().address)))
    import_module(module).begin(_works[-1], **arguments)


def stop(d: ReplicatedDict[Any, Any], watchers: bool) -> list[str]:
    """Stop the watchers, or all other loops. Returns a message for each thread that does not end."""
    return [line for work in _works for line in work.stop(watchers=watchers)]


# -- a program that uses a shared dict, for `tests.chaos.shared` --------------------------------------------------


def add_keys(work: Work) -> None:
    """Add keys, and check that this process reads them."""
    for number, name in enumerate(work.rounds(0.02)):
        key = f"a{name}"
        if work.call("add", {"key": key, "value": number}, work.d.add, key, number).value and work.d.get(key) != number:
            work.note("unread", key=key)


def count_up(work: Work) -> None:
    """Increment a counter, and check that this process reads the increment."""
    for _ in work.rounds(0.02):
        value = work.call("count", {}, work.d.increment, "n").value
        if value is not None and work.d.get("n", 0) < value:
            work.note("unread", key="n")


FORK = signal.SIGUSR1
CHILD_DIED = signal.SIGCHLD
END = signal.SIGTERM


def program(path: str, journals: str, kind: str) -> None:
    """Write until `END` arrives. On each `FORK`, fork a child that does the same."""
    signals = {FORK, CHILD_DIED, END}
    signal.pthread_sigmask(signal.SIG_BLOCK, signals)

    def begin() -> Work:
        work = Work(d, journals, "program")
        work.start(add_keys)
        work.start(count_up)
        return work

    options = Options(durability="process")
    with ReplicatedDict[Any, Any](path, share=True, copy=COPIES[kind], timeout=TIMEOUT, options=options) as d:
        work = begin()
        while (received := signal.sigwait(signals)) != END:
            if received == CHILD_DIED:
                with suppress(ChildProcessError):
                    while os.waitpid(-1, os.WNOHANG)[0]:
                        pass
            elif os.fork() == 0:
                work = begin()
        for hung in work.stop(watchers=False):
            work.note("broken", traceback=hung)


# -- in the parent process --------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Call:
    """A call in a journal, with its result."""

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

    def of(self, *kinds: str) -> list[Call]:
        return [call for call in self.calls if call.kind in kinds]

    def acknowledged(self, kind: str) -> list[Call]:
        return [call for call in self.of(kind) if call.ok]

    def notes_of(self, *kinds: str) -> list[Note]:
        return [note for note in self.notes if note.kind in kinds]

    def durations(self, kind: str) -> list[float]:
        """Return how long the acknowledged calls of this kind took, in seconds."""
        return [call.ret - call.call for call in self.acknowledged(kind) if call.ret is not None]

    def broken(self) -> list[str]:
        """Return the tracebacks of loops that ended with an unexpected error."""
        return [note.what["traceback"] for note in self.notes_of("broken")]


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
                open_calls[what["id"]] = Call(int(pid), what["of"], what["what"], at)
            elif kind == "answer":
                begun = open_calls.pop(what.pop("id"))
                answer: dict[str, Any] = {"ret": at, "error": None, **what}
                found.calls.append(replace(begun, **answer))
            else:
                found.notes.append(Note(node, int(pid), at, kind, what))
        found.calls += open_calls.values()
    found.calls.sort(key=lambda call: call.call)
    found.notes.sort(key=lambda note: note.at)
    return found


if __name__ == "__main__":
    program(*sys.argv[1:])
