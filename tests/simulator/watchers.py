"""Watchers on every machine: of all keys, of one key and of a prefix, fast and slow. Another one moves from node to
node.

Rules:

1. A watcher gets every change of its keys once, in order, completely and with the previous value, or `HistoryLost` if
   changes were really lost. Its changes add up to the content of the dict.
2. If its node restarts, a watcher continues after the last revision that it has reached. After `HistoryLost`, it starts
   again from the current state.
3. A fast watcher reads only when it is woken, so a missing wake-up is noticed at the end.
"""

import random
from collections.abc import Hashable, Sequence
from functools import partial

from replidict.errors import HistoryLost
from replidict.fsm.outcomes import KeyChange
from replidict.fsm.values.equality import canonical_key, canonical_key_of
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.watch_history import Cursor, Interest
from replidict.testing.simulator.loop import Timer, Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.machines import Machine

LAGS: list[float | None] = [None, 0.05, 1.0, 8.0]
"""Seconds between two reads, or None to read as soon as the watcher is woken."""

MOVES = 5.0
"""How long the moving watcher stays at a node at most, in seconds."""


class Watcher:
    def __init__(self, name: str, cluster: Cluster, interest: Interest, lag: float | None, rng: random.Random) -> None:
        self.name = name
        self.interest = interest
        self.lag = lag
        self.revision = 0
        self.told = 0
        self.losses = 0
        self._cluster = cluster
        self._rng = rng
        self._checks = cluster.checker.watches
        self._state: dict[Hashable, bytes] = {}
        self._machine: Machine | None = None
        self._node: DictCopy | None = None
        self._cursor: Cursor | None = None
        self._timer: Timer | None = None
        self._begun = False

    def attend(self, machine: Machine) -> None:
        """Start to watch at this machine's node."""
        self.leave()
        node = machine.node
        assert node is not None
        self._machine = machine
        self._node = node
        if not self._begun:
            self._begin(node)
        try:
            self._cursor = Cursor(node.history, self.interest, self._woken, self.revision)
        except HistoryLost as lost:
            self._lose(node, lost)
            self._cursor = Cursor(node.history, self.interest, self._woken, self.revision)
        self._woken()

    def leave(self) -> None:
        """Stop watching at the current node."""
        if self._cursor is not None:
            self._cursor.close()
        if self._timer is not None:
            self._timer.cancel()
        self._cursor = None
        self._machine = None
        self._node = None
        self._timer = None

    def _begin(self, node: DictCopy) -> None:
        """Start with the current state or, if the seed says so, with the first change."""
        self._begun = True
        if node.history.oldest or self._rng.random() < 0.5:
            self._take_state(node)

    def _take_state(self, node: DictCopy) -> None:
        items = node.machine.items
        self._state = {key: item.value for key, item in items.items() if self.interest.covers(key)}
        self.revision = node.machine.revision

    def _woken(self) -> None:
        if self._timer is None:
            self._timer = self._cluster.loop.after(self.lag or 0.0, self._look)

    def _look(self) -> None:
        self._timer = None
        machine = self._machine
        if machine is None or machine.node is None or machine.node is not self._node:
            return  # the node has ended
        if machine.paused:
            self._timer = self._cluster.loop.after(0.2, self._look)
            return
        self.read_all(machine.node)
        if self.lag is not None:
            self._woken()

    def read_all(self, node: DictCopy) -> int:
        """Read all available changes, and return their number."""
        cursor = self._cursor
        count = 0
        assert cursor is not None
        while True:
            try:
                found = cursor.read()
            except HistoryLost as lost:
                self._lose(node, lost)
                cursor.restart(self.revision)
                continue
            if found is None:
                break
            count += 1
            self._take(found.revision, found.changes)
            cursor.passed(found)
        self._checks.passed(self.name, self.interest, self.revision, cursor.revision)
        self.revision = cursor.revision
        if self.revision == node.machine.revision:
            self._compare(node)
        return count

    def _lose(self, node: DictCopy, lost: HistoryLost) -> None:
        self.losses += 1
        self._cluster.trace.note(self.name, "lost", lost)
        if not self.revision < lost.oldest <= lost.current == node.machine.revision:
            raise Violation("watch", f"{self.name}, at {self.revision}, lost nothing: {lost}")
        self._take_state(node)

    def _take(self, revision: int, changes: Sequence[KeyChange]) -> None:
        self._cluster.trace.note(self.name, "told", revision)
        self._checks.told(self.name, self.interest, self.revision, revision, changes)
        self.told += 1
        for change in changes:
            key = canonical_key(change.key)
            value = change.value
            previous = change.previous
            if self._state.get(key) != previous:
                raise Violation(
                    "watch", f"{self.name} is told {previous!r} was before, and has {self._state.get(key)!r}"
                )
            if value is None:
                del self._state[key]
            else:
                self._state[key] = value
        self.revision = revision

    def _compare(self, node: DictCopy) -> None:
        held = {key: item.value for key, item in node.machine.items.items() if self.interest.covers(key)}
        if held != self._state:
            raise Violation("watch", f"{self.name}, at {self.revision}, makes {self._state} of it; it is {held}")

    def settle(self) -> None:
        """Check the watcher at the end of the run: a fast one must have nothing left to read, and all must have the
        state of their node."""
        machine = self._machine
        if machine is None or machine.node is None or machine.node is not self._node:
            return
        count = self.read_all(machine.node)
        if count and self.lag is None and self._timer is None:
            raise Violation("watch", f"nobody woke {self.name} for {count} changes")
        # The moving watcher may be ahead: a member that was removed while it was down never catches up.
        if self.revision < machine.node.machine.revision:
            raise Violation("watch", f"{self.name} ends at {self.revision}, not {machine.node.machine.revision}")


class Watchers:
    def __init__(self, cluster: Cluster, keys: tuple[Hashable, ...], rng: random.Random) -> None:
        self._cluster = cluster
        self._keys = keys
        self._rng = rng
        self.all: list[Watcher] = []
        for machine in cluster.machines.values():
            self._populate(machine)
        cluster.on_machine.append(self._populate)
        self._mover = self._watcher("moves", Interest())
        self._move()

    def _watcher(self, name: str, interest: Interest) -> Watcher:
        rng = random.Random(self._rng.getrandbits(64))
        watcher = Watcher(f"watch {name}", self._cluster, interest, rng.choice(LAGS), rng)
        self.all.append(watcher)
        return watcher

    def _populate(self, machine: Machine) -> None:
        text = next(key for key in self._keys if isinstance(key, str))
        interests = {
            "all": Interest(), "key": Interest(key=frozenset((canonical_key_of(self._rng.choice(self._keys)),))),
            "some": Interest(prefix=self._rng.choice((text, "", "last"))),
        }  # fmt: skip
        for kind, interest in interests.items():
            watcher = self._watcher(f"{kind} {machine.name}", interest)
            machine.on_start.append(partial(watcher.attend, machine))
            machine.on_end.append(watcher.leave)

    def _move(self) -> None:
        there = [machine for machine in self._cluster.machines.values() if machine.reachable]
        if there:
            self._mover.attend(self._rng.choice(there))
        self._cluster.loop.after(MOVES * self._rng.random(), self._move)

    def settle(self) -> None:
        """Check all watchers at the end of the run."""
        for watcher in self.all:
            watcher.settle()

    @property
    def told(self) -> int:
        return sum(watcher.told for watcher in self.all)

    @property
    def losses(self) -> int:
        """How often a watcher got `HistoryLost`."""
        return sum(watcher.losses for watcher in self.all)
