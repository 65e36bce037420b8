"""Watches under faults and membership changes, while every node writes.

Each process watches all keys (twice, once with a slow reader), a prefix and a single key. Another watcher moves from
node to node with `after=`. `GET /watch` is read by `curl -N` and by an `EventSource` like a browser's; both reconnect
to another node with `Last-Event-ID` when theirs dies or goes silent. These are violations: a watcher misses a change,
or gets it twice, in part, out of order, or different from what another watcher gets; a command is applied twice, or was
acknowledged and not applied; the changes of a watch don't add up to the content of the dict.
"""

from __future__ import annotations

import random
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from replidict import Options, ReplicatedDict, TransactionConflict
from replidict.http.app import asgi
from replidict.http.server import HttpServer, listening
from tests.campaigns.account import Account
from tests.campaigns.check_watch import Telling, Truth, Write, check_final, check_telling, check_writes
from tests.campaigns.run import Campaign
from tests.campaigns.work import Journals, Work, read
from tests.event_source import EventSource, Stream
from tests.processes import Process

KEYS = [*(f"k/{number}" for number in range(20)), *(f"x/{number}" for number in range(30))]
PREFIX, ONE = "k/", "k/3"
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


def loops(work: Work) -> tuple[list[Callable[[], None]], list[Callable[[], None]]]:
    d = work.d
    host, port = str(d.status().address).rsplit(":", 1)
    HttpServer(asgi(d), listening(f"{host}:{int(port) + 1000}"), Options()).start()
    watches = {
        "everything": d.watch(snapshot=True, resync=True),
        "late": d.watch(snapshot=True, resync=True),
        "prefix": d.watch(prefix=PREFIX, snapshot=True, resync=True),
        "one": d.watch(ONE, snapshot=True, resync=True),
    }

    def late() -> float:
        return work.rng.uniform(0, 4) if work.rng.random() < 0.01 else 0.0

    return (
        [partial(write, work, number) for number in range(WRITERS)],
        [partial(work.follow, name, watch, late if name == "late" else lambda: 0.0) for name, watch in watches.items()],
    )


def write(work: Work, number: int) -> None:
    """Run random commands, which write one key, write several, or delete one and write another."""
    d, rng, count = work.d, work.rng, 0
    while not work.stopping.is_set():
        work.pause(PAUSE)
        count += 1
        name = f"{work.name}.{number}.{count}"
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


# -- watchers that move from node to node -----------------------------------------------------------------------------


class Mover:
    """Watches all keys on one node after the other, each time from where it stopped on the previous one."""

    def __init__(self, nodes: list[Process], rng: random.Random) -> None:
        self.tellings: list[Telling] = []
        self.moves = self.lost = 0
        self._nodes, self._rng = nodes, rng
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._move, daemon=True)
        self._thread.start()

    def _move(self) -> None:
        after: int | None = None
        while not self._stopping.is_set():
            node = self._rng.choice(self._nodes)
            if node.paused or not node.alive:
                self._stopping.wait(0.05)
                continue
            after = self.look(node, after)

    def look(self, node: Process, after: int | None) -> int | None:
        """Read changes after the revision `after` on `node`. Returns the revision up to which all changes have been
        read, or None if the node no longer has the history."""
        answer = node.call("run", "tests.campaigns.work", "look", after, self._rng.randrange(1, 300), 0.5)
        if not answer.ok:
            return after
        if after is None:
            self.tellings.append(Telling(f"one that moves, {len(self.tellings)}"))
        telling, found = self.tellings[-1], answer.value
        telling.told += [(revision, kind, events) for revision, kind, events in found["told"]]
        self.moves += 1
        if "lost" in found:
            self.lost += 1
            return None
        telling.until = max(found["revision"], telling.until or 0)
        return telling.until

    def stop(self) -> None:
        """Stop moving, and read the remaining changes on the first node."""
        self._stopping.set()
        self._thread.join(60)
        if self.tellings and self.tellings[-1].until is not None:
            after: int | None = self.tellings[-1].until
            while (reached := self.look(self._nodes[0], after)) is not None and reached != after:
                after = reached


class HttpFollower:
    """Reads all changes from `/watch`, and reconnects to another node when the current one dies or goes silent."""

    def __init__(self, name: str, open_stream: Callable[..., Any], nodes: list[Process], rng: random.Random) -> None:
        self.tellings: list[Telling] = []
        self.moves = self.lost = 0
        self._name, self._open, self._nodes, self._rng = name, open_stream, nodes, rng
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._thread.start()

    def _follow(self) -> None:
        last_id: str | None = None
        refused: set[Process] = set()
        while not self._stopping.is_set():
            node = self._rng.choice(self._nodes)
            try:
                with self._open(node.address, last_id) as stream:
                    if stream.status == 200:
                        refused.clear()
                        last_id = self._read(stream, last_id)
                    elif stream.status == 410:  # the node no longer has the changes after `last_id`
                        refused.add(node)
            except OSError:
                pass
            if len(refused) == len(self._nodes):
                last_id, self.lost = None, self.lost + 1
                refused.clear()
            self._stopping.wait(0.05)

    def _read(self, stream: Stream, last_id: str | None) -> str | None:
        self.moves += 1
        if last_id is None:
            self.tellings.append(Telling(f"{self._name}, {len(self.tellings)}"))
        telling = self.tellings[-1]
        try:
            while (said := stream.event()) is not None:
                name, data = said
                assert name == "message", said
                events = [[each["kind"], each["key"], each.get("value"), each["previous"]] for each in data["events"]]
                telling.told.append((data["revision"], "changes", events))
        except (OSError, ValueError):  # the node died in the middle of an event
            pass
        return stream.last_id

    def stop(self, last: int) -> None:
        """Stop when the revision `last` has arrived, or after 30 s; then the checks report what is missing."""
        deadline = time.monotonic() + 30
        while not self.tellings or not self.tellings[-1].told or self.tellings[-1].told[-1][0] < last:
            if time.monotonic() > deadline:
                break
            time.sleep(0.02)
        self._stopping.set()
        self._thread.join(60)
        self.tellings[-1].until = last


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


# -- the campaign ---------------------------------------------------------------------------------------------------


def run(
    root: Path,
    *,
    seconds: float,
    seed: int,
    say: Callable[[str], None] = lambda line: None,
    plan: Sequence[str] = (),
) -> dict[str, Any]:
    """Run the campaign and return its summary. `plan` lists the faults to inject; if it is empty, random ones are
    injected for `seconds`."""
    lasting, options = (0.3, 1.0) if plan else (0.3, 1.0, 2.5, 4.0), {"log_retain": 2000, "history_entries": 5000}
    with Campaign(__name__, root, seed, say, lasting, options=options) as campaign:
        campaign.faults.with_changes_of_members()
        nodes, rng = campaign.nodes, campaign.rng
        mover = Mover(nodes, random.Random(seed))
        followers = [HttpFollower("curl -N", curl, nodes, rng), HttpFollower("EventSource", browser, nodes, rng)]
        content = campaign.run(seconds, plan)
        mover.stop()
        last = int(nodes[0].status()["revision"])
        for follower in followers:
            follower.stop(last)
    noted = read(campaign.journals)
    tellings = in_processes(noted) + mover.tellings
    streams = [telling for follower in followers for telling in follower.tellings]
    return campaign.summary(
        noted,
        {
            **checked(campaign.account, noted, tellings, streams, content),
            "moves": {"after=": mover.moves, "begun anew": mover.lost},
            "over HTTP": {
                follower._name: {
                    "told": sum(len(each.told) for each in follower.tellings),
                    "connections": follower.moves,
                    "begun anew": follower.lost,
                }
                for follower in followers
            },
        },
    )


def in_processes(noted: Journals) -> list[Telling]:
    """Return what the watches in the nodes' processes delivered."""
    found: defaultdict[tuple[int, str], Telling] = defaultdict(lambda: Telling(""))
    for note in noted.notes:
        if note.kind in ("told", "read"):
            name = note.what["watch"]
            telling = found[note.pid, name]
            telling.name, telling.wants = f"{name} of process {note.pid} at {note.node}", WANTS[name]
            if note.kind == "read":
                telling.until = note.what["revision"]
            else:
                telling.told.append((note.what["revision"], note.what["change"], note.what["events"]))
    return list(found.values())


def checked(
    account: Account, noted: Journals, tellings: list[Telling], streams: list[Telling], content: dict[str, Any]
) -> dict[str, Any]:
    """Add all violations to the account, and return the figures for the summary."""
    truth = Truth([*tellings, *streams])
    commands = [call for kind in ("set", "update", "transaction") for call in noted.of(kind)]
    done = [Write(call.what["id"], call.value if call.kind != "update" else None) for call in commands if call.ok]
    refused = [call.what["id"] for call in commands if call.surely_not]
    wrong, unseen = check_writes(truth, done, refused)
    wrong += truth.violations + check_final(truth, content) + noted.broken()
    for telling in [*tellings, *streams]:
        wrong += check_telling(telling, truth)
    account.violations += wrong
    conflicts = sum(call.error == TransactionConflict.__name__ for call in commands)
    return {
        "commands": len(done),
        "refused": len(refused) - conflicts,
        "conflicts": conflicts,
        "acknowledged, and nobody looked": unseen,
        "watches": len(tellings) + len(streams),
        "changes told": sum(len(each.told) for each in [*tellings, *streams]),
        "snapshots told": sum(kind == "snapshot" for each in tellings for _, kind, _ in each.told),
        "revisions": truth.last,
        "revisions that were told": len(truth.log),
    }
