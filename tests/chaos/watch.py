"""Watches under faults and membership changes, while every node writes.

Each process watches all keys (twice, once with a slow reader), a prefix and a single key. Another watcher moves from
node to node with `after=`. `GET /watch` is read by `curl -N` and by an `EventSource` like a browser's; both reconnect
to another node with `Last-Event-ID` when theirs dies or goes silent. These are violations: a watcher misses a change,
or gets it twice, in part, out of order, or different from what another watcher gets; a command is applied twice, or was
acknowledged and not applied; the changes of a watch don't add up to the content of the dict.
"""

import random
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from replidict import HistoryLost, Options, ReplicatedDict, TransactionConflict
from replidict.http.app import application
from replidict.http.server import HttpServer, listening
from tests.chaos.check_watch import Feed, Truth, Write, check_feed, check_final, check_writes
from tests.chaos.faults import USUAL
from tests.chaos.loops import Loops
from tests.chaos.run import ChaosTest
from tests.chaos.work import Journals, Work, listed
from tests.support.clusters import wait_until
from tests.support.event_source import EventSource, Stream
from tests.support.processes import Process

KEYS = [*(f"k/{number}" for number in range(20)), *(f"x/{number}" for number in range(30))]
PREFIX = "k/"
ONE = "k/3"
PAUSE = 0.05  # mean number of seconds between two commands of a writer
WRITERS = 2  # writers in each process
SILENT = 2.0  # seconds without data after which an HTTP client reconnects to another node
WANTS: dict[str, Callable[[str], bool] | None] = {
    "everything": None,
    "late": None,
    "prefix": lambda key: key.startswith(PREFIX),
    "one": lambda key: key == ONE,
}

# -- in the process of a node ---------------------------------------------------------------------------------------


def begin(work: Work) -> None:
    d = work.d
    host, port = str(d.status().address).rsplit(":", 1)
    HttpServer(application(d, None), listening(f"{host}:{int(port) + 1000}"), Options()).start()

    def lag() -> float:
        return work.rng.uniform(0, 4) if work.rng.random() < 0.01 else 0.0

    work.start(Work.follow, "everything", d.watch(snapshot=True, resync=True), watcher=True)
    work.start(Work.follow, "late", d.watch(snapshot=True, resync=True), lag, watcher=True)
    work.start(Work.follow, "prefix", d.watch(prefix=PREFIX, snapshot=True, resync=True), watcher=True)
    work.start(Work.follow, "one", d.watch(ONE, snapshot=True, resync=True), watcher=True)
    work.start(write, threads=WRITERS)


def write(work: Work) -> None:
    """Run random commands, which write one key, write several, or delete one and write another."""
    d = work.d
    rng = work.rng
    for name in work.rounds(PAUSE):
        kind = rng.choice(["set", "update", "transaction"])
        if kind == "set":
            work.call("set", {"id": name}, d.set, rng.choice(KEYS), [name, 1], timeout=5)
        elif kind == "update":
            pairs = {key: [name, 4] for key in rng.sample(KEYS, 4)}
            work.call("update", {"id": name}, d.update, pairs)
        else:
            work.call("transaction", {"id": name}, replace, d, name, rng)


def replace(d: ReplicatedDict[Any, Any], name: str, rng: random.Random) -> int:
    """Delete one key, if it exists, and set another in the same transaction. Returns the revision."""
    old, new = rng.sample(KEYS, 2)
    with d.transaction(timeout=5) as t:
        there = old in t
        if there:
            del t[old]
        t[new] = [name, 1 + there]
    return t.revision or 0


def look(d: ReplicatedDict[Any, Any], after: int | None, limit: int) -> tuple[list[Any], int | None]:
    """Return up to `limit` changes after the revision `after`, or from a snapshot on if that is None, and the revision
    that the watch has reached, or None if its history is lost. Stops early if no change arrives for half a second."""
    changes: list[Any] = []
    with suppress(HistoryLost), d.watch(snapshot=True) if after is None else d.watch(after=after) as watch:
        while len(changes) < limit and (change := watch.next(0.5)) is not None:
            changes.append(listed(change))
        return changes, watch.revision
    return changes, None


# -- watchers that move from node to node -----------------------------------------------------------------------------


class Wanderer(Loops):
    """A watcher of all keys that moves from node to node. If the history is lost, it begins a new `Feed`."""

    def __init__(self, name: str, nodes: list[Process], seed: int) -> None:
        super().__init__()
        self.name = name
        self._nodes = nodes
        self._rng = random.Random(f"{seed} {name}")
        self.feeds: list[Feed] = []
        self._moves = 0
        self._lost = 0

    def _arrive(self, *, anew: bool) -> Feed:
        """Count a move, and return the `Feed` to continue."""
        self._moves += 1
        if anew:
            self.feeds.append(Feed(f"{self.name}, {len(self.feeds)}"))
        return self.feeds[-1]

    def summary(self) -> dict[str, int]:
        changes = sum(len(each.changes) for each in self.feeds)
        return {"changes": changes, "moves": self._moves, "begun anew": self._lost}


class Mover(Wanderer):
    """Watches in the process of one node after the other, each time from where it stopped on the previous one."""

    def move(self) -> None:
        after: int | None = None
        for _ in self.rounds():
            node = self._rng.choice(self._nodes)
            if node.paused or not node.alive:
                self.stopping.wait(0.05)
            else:
                after = self._look(node, after)

    def _look(self, node: Process, after: int | None) -> int | None:
        """Read changes after the revision `after` on `node`. Returns the revision up to which all changes have been
        read, or None if the node no longer has the history."""
        answer = node.call("run", __name__, "look", after, self._rng.randrange(1, 300))
        if not answer.ok:
            return after
        feed = self._arrive(anew=after is None)
        changes, reached = answer.value
        feed.changes += changes
        if reached is None:
            self._lost += 1
            return None
        feed.until = max(reached, feed.until or 0)
        return feed.until

    def finish(self) -> None:
        """Stop moving, and read the remaining changes on the first node."""
        self.stop()
        after = self.feeds[-1].until if self.feeds else None
        while after is not None and (reached := self._look(self._nodes[0], after)) != after:
            after = reached


class HttpFollower(Wanderer):
    """Reads all changes from `/watch`, and reconnects to another node when the current one dies or goes silent."""

    _latest = 0  # the revision of the last change

    def follow(self, open_stream: Callable[..., Any]) -> None:
        last_id: str | None = None
        refused: set[Process] = set()
        for _ in self.rounds(0.05):
            node = self._rng.choice(self._nodes)
            with suppress(OSError), open_stream(node.address, last_id) as stream:
                if stream.status == 200:
                    refused.clear()
                    last_id = self._read(stream, self._arrive(anew=last_id is None))
                elif stream.status == 410:  # the node no longer has the changes after `last_id`
                    refused.add(node)
            if len(refused) == len(self._nodes):
                last_id = None
                self._lost = self._lost + 1
                refused.clear()

    def _read(self, stream: Stream, feed: Feed) -> str | None:
        with suppress(OSError, ValueError):  # the node died in the middle of an event
            while (event := stream.event()) is not None:
                name, data = event
                assert name == "message", event
                events = [[each["kind"], each["key"], each.get("value"), each["previous"]] for each in data["events"]]
                feed.changes.append((data["revision"], "changes", events))
                self._latest = data["revision"]
        return stream.last_id

    def finish(self, last: int) -> None:
        """Stop when the revision `last` has arrived, or after 30 s; then the checks report what is missing."""
        with suppress(AssertionError):
            wait_until(lambda: self._latest >= last, "the last change has arrived", 30)
        self.stop()
        self.feeds[-1].until = last


@contextmanager
def browser(address: str, last_id: str | None) -> Iterator[EventSource]:
    host, port = address.rsplit(":", 1)
    with EventSource(int(port) + 1000, "", last_id, host=host, timeout=SILENT) as source:
        yield source


class CurlStream(Stream):
    """The output of `curl -N`."""

    status = 0


@contextmanager
def curl(address: str, last_id: str | None) -> Iterator[CurlStream]:
    """Run `curl -N`, which ends when no data has arrived for `SILENT` seconds."""
    host, port = address.rsplit(":", 1)
    headers = [] if last_id is None else ["-H", f"Last-Event-ID: {last_id}"]
    command = ["curl", "-sSNi", "--http1.1", "--speed-limit", "1", "--speed-time", f"{SILENT:.0f}", *headers]
    with subprocess.Popen(
        [*command, f"http://{host}:{int(port) + 1000}/watch"],
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, encoding="utf-8",
    ) as process:  # fmt: skip
        assert process.stdout is not None
        try:
            status = process.stdout.readline().split()
            stream = CurlStream((line.rstrip("\n") for line in process.stdout if line.endswith("\n")), last_id)
            stream.status = int(status[1]) if status else 0
            while process.stdout.readline().strip():
                pass
            yield stream
        finally:
            process.kill()


# -- the chaos test -------------------------------------------------------------------------------------------------


def run(root: Path, *, seconds: float, seed: int, plan: Sequence[str] = ()) -> dict[str, Any]:
    """Run the chaos test and return its summary. For `seconds` and `plan`, see `Faults.inject`."""
    lasting = (0.3, 1.0) if plan else (0.3, 1.0, 2.5, 4.0)
    options = {"log_retain": 2000, "history_entries": 5000}
    with ChaosTest(__name__, root, seed, lasting, options) as chaos:
        mover = Mover("after=", chaos.nodes, seed)
        mover.start(mover.move)
        followers = [HttpFollower(name, chaos.nodes, seed) for name in ("curl -N", "EventSource")]
        for follower, open_stream in zip(followers, (curl, browser), strict=True):
            follower.start(follower.follow, open_stream)
        chaos.faults.inject(seconds, plan, (*USUAL, "replace one"))
        content = chaos.finish()
        mover.finish()
        last = int(chaos.nodes[0].status()["revision"])
        for follower in followers:
            follower.finish(last)
    feeds = in_processes(chaos.noted) + [feed for each in (mover, *followers) for feed in each.feeds]
    moves = {"between processes": mover.summary(), "over HTTP": {each.name: each.summary() for each in followers}}
    return chaos.summary(checked(chaos, feeds, content) | moves)


def in_processes(noted: Journals) -> list[Feed]:
    """Return what the watches in the nodes' processes delivered."""
    found: dict[str, Feed] = {}
    for note in noted.notes_of("change", "read"):
        name = f"{note.what['watch']} of process {note.pid} at {note.node}"
        feed = found.setdefault(name, Feed(name, WANTS[note.what["watch"]]))
        if note.kind == "read":
            feed.until = note.what["revision"]
        else:
            feed.changes.append(note.what["change"])
    return list(found.values())


def checked(chaos: ChaosTest, feeds: list[Feed], content: dict[str, Any]) -> dict[str, Any]:
    """Add all violations to the chaos test, and return the figures for the summary."""
    truth = Truth(feeds)
    commands = chaos.noted.of("set", "update", "transaction")
    done = [Write(call.what["id"], call.value if call.kind != "update" else None) for call in commands if call.ok]
    refused = [call.what["id"] for call in commands if call.surely_not]
    wrong, unseen = check_writes(truth, done, refused)
    chaos.violations += wrong + truth.violations + check_final(truth, content)
    for feed in feeds:
        chaos.violations += check_feed(feed, truth)
    conflicts = sum(call.error == TransactionConflict.__name__ for call in commands)
    return {
        "commands": len(done),
        "refused": len(refused) - conflicts,
        "conflicts": conflicts,
        "acknowledged, but seen by no watch": unseen,
        "watches": len(feeds),
        "changes delivered": sum(len(each.changes) for each in feeds),
        "snapshots delivered": sum(kind == "snapshot" for each in feeds for _, kind, _ in each.changes),
        "revisions": truth.last,
        "revisions that were delivered": len(truth.log),
    }
