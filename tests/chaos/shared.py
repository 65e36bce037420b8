"""Programs write to one shared dict. At random they are started, fork, end and are killed, and so is the node process.
They take turns in copying some keys, none and all.

These are violations: an acknowledged write is lost or applied twice; a process doesn't read its own writes; a call
takes too long, also after the node process was killed; a process, a socket or a lock remains after all programs have
ended.
"""

import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import cycle
from math import inf
from pathlib import Path
from typing import Any

from replidict import ReplicatedDict
from tests.chaos import work
from tests.chaos.account import Account, distribution
from tests.chaos.loops import Busyness, Loops
from tests.chaos.work import END, FORK, Journals, read
from tests.support.clusters import QUICK, wait_until
from tests.support.processes import ROOT
from tests.support.share import is_alive, kill_node, left_nothing_behind, node_processes

TIMEOUT = 60.0
"""Timeout in seconds for steps that are quick unless the machine is busy."""

MOST = 6
"""The maximum number of programs that run at the same time."""


class Starved(Loops):
    """Measures how long node processes wait for a CPU. This time is not counted, because it says nothing about
    replidict."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.waits: list[tuple[float, float]] = []
        """Tuples: the time of a measurement, and how many seconds the node process had waited since the one before."""
        self.start(self._look, path)

    def _look(self, path: Path) -> None:
        known: dict[int, float] = {}
        for _ in self.rounds(0.1):
            for pid in node_processes(path):
                with suppress(OSError):  # the process has ended, or the kernel has no `schedstat`
                    waited = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
                    self.waits.append((time.monotonic(), waited - known.get(pid, 0.0)))
                    known[pid] = waited

    def between(self, begun: float, ended: float) -> float:
        """Return the seconds between two times, without those in which the node process waited for a CPU."""
        return max(ended - begun - sum(waited for at, waited in self.waits if begun < at < ended + 0.2), 0.0)


class Programs:
    """The programs that use the directory, and what can happen to them."""

    def __init__(self, root: Path, rng: random.Random) -> None:
        self.path = root / "d"
        self.journals = root / "journals"
        self.log = root / "log"
        self.journals.mkdir()
        self._rng = rng
        self._copies = cycle(work.COPIES)
        self._started: list[subprocess.Popen[bytes]] = []
        self.dead: dict[int, float] = {}
        """For each program that was stopped or killed, by its pid: the time of the signal."""
        self.node_killed: list[float] = []
        self.kinds: dict[str, Callable[[], None]] = {
            "start": self.start,
            "fork": self._fork,
            "kill": lambda: self._end([self._one()], signal.SIGKILL),
            "end": lambda: self._end([self._one()], END),
            "kill the node": self._kill_node,
            "kill the node and one": self._kill_node_and_one,
        }

    def alive(self) -> list[int]:
        """Return the pids of the running programs, except those that were signalled to end."""
        pids = [int(each.name.split()[1]) for each in self.journals.iterdir()]
        return [pid for pid in sorted(pids) if pid not in self.dead and is_alive(pid)]

    def _one(self) -> int:
        return self._rng.choice(self.alive())

    def _grow(self, by: Callable[[], object]) -> None:
        before = len(self.alive())
        by()
        wait_until(lambda: len(self.alive()) > before, "one more program writes", TIMEOUT)

    def start(self) -> None:
        command = [sys.executable, "-m", work.__name__, str(self.path), str(self.journals), next(self._copies)]
        with self.log.open("ab") as log:
            self._grow(lambda: self._started.append(subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log)))

    def _fork(self) -> None:
        self._grow(lambda: os.kill(self._one(), FORK))

    def _end(self, pids: list[int], how: signal.Signals) -> None:
        for pid in pids:
            self.dead[pid] = time.monotonic()
            os.kill(pid, how)
        wait_until(lambda: not any(map(is_alive, pids)), f"{pids} have ended", TIMEOUT)

    def _kill_node(self) -> None:
        kill_node(self.path)
        self.node_killed.append(time.monotonic())

    def _kill_node_and_one(self) -> None:
        self._kill_node()
        self._end([self._one()], signal.SIGKILL)

    def end_all(self, how: signal.Signals) -> tuple[float, float]:
        """Stop all programs. Returns the time when they had ended, and the time when the node process and its files
        were gone."""
        # A killed node process leaves its socket behind until the next one starts, so wait for that.
        wait_until(lambda: bool(node_processes(self.path)), "the node runs again", TIMEOUT)
        self._end(self.alive(), how)
        since = time.monotonic()
        wait_until(lambda: left_nothing_behind(self.path), "nothing is left", TIMEOUT)
        return since, time.monotonic()

    def close(self) -> None:
        """Kill all programs that are still running."""
        for pid in self.alive():
            os.kill(pid, signal.SIGKILL)
        for each in self._started:
            each.kill()
            each.wait()


def run(
    root: Path, *, seconds: float, seed: int, within: float = 3.0, node_within: float = 1.5, gone_within: float = 5.0
) -> dict[str, Any]:
    rng = random.Random(seed)
    account = Account()
    programs = Programs(root, rng)
    done = Counter[str]()
    gone = list[tuple[float, float]]()
    with Busyness() as busy, Starved(programs.path) as starved:
        try:
            while account.elapsed < seconds:
                for kind in _plan(programs, rng, account.began + seconds):
                    programs.kinds[kind]()
                    done[kind] += 1
                    account.say(f"{kind:<22} programs: {len(programs.alive())}")
                    time.sleep(rng.choice([0.0, 0.1, 0.5, 1.5]))
                how = rng.choice([END, signal.SIGKILL])
                gone.append(times := programs.end_all(how))
                account.say(f"all ended by {how.name}, all gone after {times[1] - times[0]:.2f} s")
        except BaseException:
            print(programs.log.read_text()[-10_000:] if programs.log.exists() else "", file=sys.stderr)
            raise
        finally:
            programs.close()
    with ReplicatedDict[str, int](programs.path, options=QUICK) as d:
        content = dict(d.items())
    left = [starved.between(since, free) for since, free in gone]
    if max(left, default=0.0) > gone_within:
        account.violated(f"something was left {max(left):.1f} s after the last program had gone")
    noted = read(programs.journals)
    figures = {
        "seconds": round(account.elapsed, 1),
        "programs": len({call.pid for call in noted.calls}),
        "done": dict(sorted(done.items())),
        "all gone": distribution(left),
        **check(noted, content, programs.dead, programs.node_killed, account, within, node_within, starved.between),
        "machine": busy.summary(),
    }
    return account.summary(figures)


def _plan(programs: Programs, rng: random.Random, until: float) -> Iterator[str]:
    """Yield random events until it is time to stop all programs."""
    yield from ("start", "start")
    for _ in range(rng.randrange(5, 30)):
        if time.monotonic() > until:
            return
        count = len(programs.alive())
        more = ["start", "fork", "fork"]
        fewer = ["kill", "end", "kill the node and one"]
        yield rng.choice(["kill the node", *(more if count < MOST else []), *(fewer if count > 1 else [])])


def check(
    noted: Journals,
    content: dict[str, int],
    dead: dict[int, float],
    node_killed: Sequence[float],
    account: Account,
    within: float,
    node_within: float,
    between: Callable[[float, float], float] = lambda begun, ended: ended - begun,
) -> dict[str, Any]:
    """Check the programs' journals against the content of the dict, and the duration of each call against its limit.

    `dead` says when each program was stopped or killed.
    """
    account.violations += noted.broken()
    for note in noted.notes_of("unread"):
        account.violated(f"process {note.pid} does not read {note.what['key']}, which it wrote")
    lasted: list[float] = []
    answers: defaultdict[int, list[tuple[float, float]]] = defaultdict(list)
    for call in noted.calls:
        # A call without an answer lasted at least until its program was stopped or killed.
        ret = min(inf if call.ret is None else call.ret, dead.get(call.pid, inf))
        lasted.append(max(between(call.call, ret), 0.0))
        answers[call.pid].append((call.call, ret))
        if lasted[-1] > within:
            account.violated(f"process {call.pid}: {call.kind} {call.what} took {lasted[-1]:.2f} s: {call.error}")
        if call.error is not None:
            account.note_error(call.error, f"process {call.pid}: {call.kind} {call.what}: {call.text}", ["Died"])
        if call.surely_not:
            continue
        if call.kind == "count":
            account.note_increment("n", call.value)
        else:
            account.note_add(call.what["key"], call.what["value"], call.value)
    went_on = [
        between(max(last for last in node_killed if last < answered), answered)  # it may have been killed again
        for at in node_killed
        for answered in _went_on(at, answers)
    ]
    late = [seconds for seconds in went_on if seconds > node_within]
    if late:
        account.violated(f"{len(late)} times a program wrote again more than {node_within:g} s after the node process "
                         f"was killed, {max(late):.2f} s at most")  # fmt: skip
    times = {"a call": distribution(lasted), "write after a kill of the node": distribution(went_on)}
    return account.check(content, "n") | times


def _went_on(at: float, answers: dict[int, list[tuple[float, float]]]) -> Iterator[float]:
    """For each program that had written before the time `at`, yield when it got the first answer to a call that it
    began after that."""
    for calls in answers.values():
        if any(begun < at for begun, _ in calls) and (later := [ret for begun, ret in calls if begun >= at]):
            yield min(later)
