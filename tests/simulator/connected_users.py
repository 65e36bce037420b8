"""What connected processes do in a random run, whether they copy all keys, some or none, and how that is checked.

Rules:

1. Each process has the clients and the coordinator that a node's machine has. So the same checks cover its writes,
   linearizable reads and locks.
2. After each step, its copy is the dict as it was at the copy's revision, without the keys that it doesn't copy.
3. An answer from its node is the dict at one revision. That is no older than anything that the process had seen when it
   asked, and the copy is at least as new when the answer arrives.
4. It opens watches at any time, also while it has no node. A watch gets every change once, or `HistoryLost` if a node
   really lacks changes that it needs.
5. It pins keys, as a registration does. A pinned key is copied from the next read through the node on.
6. Whenever it has applied the same log entry as its node, both agree on the deadlines and on the state of its locks.
7. One process does all this with a token that may write everything. Another only keeps a copy, with a token that is
   given more and more prefixes.
"""

import random
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import override

from replidict.errors import HistoryLost, ReadTimeout
from replidict.fsm import commands as cmd
from replidict.fsm.outcomes import Item
from replidict.fsm.values.codec import encode_key
from replidict.fsm.values.equality import canonical_key, canonical_key_of
from replidict.local_copy.leases import milliseconds
from replidict.local_copy.locks import HELD, OVER, WAITING, standing_in
from replidict.local_copy.proposals import Write
from replidict.local_copy.reads import QueryRead, Read
from replidict.local_copy.watch_history import Interest
from replidict.messages.queries import NOTHING_BUT_ORDER, Find, Pairs, pack_text
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster, cluster_of
from tests.simulator.checks.healing import HEALING
from tests.simulator.clients import Call, Client, History, Workload
from tests.simulator.connected import ConnectedProcess, Listeners, both_ways
from tests.simulator.coordinators import MORTAL, TTLS, Coordinator
from tests.simulator.machines import Machine
from tests.simulator.scenarios.basics import until

COPIES: dict[str, tuple[str, ...] | None] = {"full": None, "partial": ("a", "ttl"), "none": ()}
"""The prefixes of each kind of process. The keys of the coordinators begin with "ttl"."""

WIDENING = [("ttl",), ("ttl", "b"), ("t", "b"), ("",)]
"""What the token of the `Reader` may read, in turn."""


def _by_key(rows: Iterable[Item]) -> dict[Hashable, Item]:
    return {canonical_key(row.key): row for row in sorted(rows, key=attrgetter("position"))}


class ConnectedClient(Client):
    """A client that asks the node for the keys that its process doesn't copy."""

    @override
    def _new_read(self, call: Call, done: Callable[[], object]) -> Read:
        copy = call.machine.node
        if copy.copies(canonical_key_of(call.key)):
            return Read(done)
        return QueryRead(done, Find([encode_key(call.key)]) if call.kind == "get" else Pairs(None), linearizable=True)

    @override
    def _items_for(self, call: Call) -> Mapping[Hashable, Item]:
        return _by_key(call.read.take().rows) if isinstance(call.read, QueryRead) else super()._items_for(call)


class Watch:
    """A watch of a connected process (rule 4)."""

    def __init__(self, user: User, interest: Interest, after: int) -> None:
        self._user = user
        self._interest = interest
        self.revision = after
        process = user.process
        self._process = process
        self._cluster = cluster_of(process)
        self._name = f"a watch of {process.name} on {interest.key or interest.prefix!r}"
        self._is_woken = True
        self.losses = 0
        self._cursor = process.copy.cursor(interest, self._wake, after)

    def _wake(self) -> None:
        self._is_woken = True

    def read_all(self) -> None:
        """Read all changes that have arrived."""
        checks = self._cluster.checker.watches
        copy = self._process.copy
        was_woken = self._is_woken
        try:
            while (found := self._cursor.read()) is not None:
                checks.told(self._name, self._interest, self.revision, found.revision, found.changes)
                if not was_woken:
                    raise Violation("watch", f"nobody woke {self._name} for revision {found.revision}")
                self._cluster.counters["watched"] += 1
                self.revision = found.revision
                self._cursor.passed(found)
        except HistoryLost as lost:
            self._cluster.trace.note(self._name, "lost", lost)
            if self.revision >= self._user.dropped:
                raise Violation("watch", f"{self._name}, at {self.revision}, lost nothing: {lost}") from None
            self.losses += 1
            self.revision = copy.revision
            self._cursor.restart(self.revision)
        checks.passed(self._name, self._interest, self.revision, self._cursor.revision)
        self.revision = self._cursor.revision
        self._is_woken = False
        if self.revision > copy.revision:
            raise Violation("order", f"{self._name} is at {self.revision}, and the copy at {copy.revision}")

    def close(self) -> None:
        self._cursor.close()


class User:
    """Uses a process as soon as its copy is readable, and checks it (rules 2 to 6)."""

    def __init__(self, process: ConnectedProcess, workload: Workload, history: History) -> None:
        self.process = process
        self._copy = process.copy
        self._keys = workload.keys
        self._cluster = cluster_of(process)
        self._rng = random.Random(f"{process.cluster.seed} {process.name} user")
        self._seen = 0  # the highest revision that the process has seen
        self.dropped = 0
        """The newest revision whose changes were missing from a history that its watches have depended on."""
        self._history = self._copy.history
        self._compared = -1
        self._is_asking = False
        self._stopped = False
        self._lasting: list[Watch] = []
        self._pinned: set[Hashable] = set()  # the pinned key, once the node is sure to know of it
        self._unpin: Callable[[], object] = lambda: None
        self._watches: list[Watch] = []
        self._client = ConnectedClient(process.name, process, workload, history, self._rng)
        process.on_start.append(self._begin)
        self._cluster.counters |= {"queries": 0, "watched": 0}

    def _begin(self) -> None:
        self.process.after_step.append(self._check)
        self._act()

    def keep_watching(self, interest: Interest) -> Watch:
        """Open a watch that stays open."""
        self._lasting.append(watch := Watch(self, interest, self._copy.revision))
        return watch

    @property
    def _all_watches(self) -> list[Watch]:
        return self._lasting + self._watches

    def _act(self) -> None:
        if not self._stopped:
            self._cluster.loop.after(self._rng.expovariate(4), self._act)
            if not self.process.paused:
                self._rng.choice((self._ask, self._ask, self._ask, self._watch, self._watch, self._pin, self._extend))()

    def _watch(self) -> None:
        """Open a watch, perhaps from an earlier revision, and perhaps close another one."""
        rng = self._rng
        key = self._rng.choice(self._keys)
        of_key = Interest(frozenset([canonical_key_of(key)]), encoded=encode_key(key))
        interest = rng.choice((of_key, of_key, Interest(prefix="b"), Interest(prefix="ttl"), Interest()))
        while len(self._watches) > rng.randrange(4):
            self._watches.pop(rng.randrange(len(self._watches))).close()
        try:
            self._watches.append(Watch(self, interest, max(self._copy.revision - rng.choice((0, 0, 5)), 0)))
        except HistoryLost:
            self._watches.append(Watch(self, interest, self._copy.revision))

    def _pin(self) -> None:
        """Pin another key (rule 5)."""
        if self._copy.prefixes is not None:
            self._unpin()
            key = self._rng.choice(self._keys)
            self._pinned = set()
            self._unpin = self._copy.pin(encode_key(key))
            self._copy.reads.submit(QueryRead(partial(self._pinned.add, canonical_key_of(key)), NOTHING_BUT_ORDER))

    def _extend(self) -> None:
        """Give a copied key the longest ttl, which changes its deadline but not its revision."""
        if items := [item for item in self._copy.machine.items.values() if item.value == MORTAL]:
            item = self._rng.choice(items)
            operation = cmd.Expire(item.key, milliseconds(max(TTLS)))
            if self._copy.wall_deadline_of(item):
                operation = cmd.DatedExpire(item.key, operation.ttl_ms, int(self._cluster.loop.now * 1000))
            self._copy.proposals.submit(Write(operation, 100, lambda: None))

    def _ask(self) -> None:
        """Make a plain read through the node, unless the last one is still under way (rule 3)."""
        if self._copy.prefixes is None or self._is_asking:
            return
        prefix = self._rng.choice((None, None, "b", "ttl"))
        seen = self._seen
        if prefix is None:
            keys = self._rng.choice((self._keys, [self._rng.choice(self._keys)]))  # one key takes the short path
            query = Find([*map(encode_key, dict.fromkeys(keys))])
            interest = Interest(frozenset(map(canonical_key_of, keys)))
        else:
            query = Pairs(pack_text(prefix))
            interest = Interest(prefix=prefix)

        def answered() -> None:
            self._is_asking = False
            if isinstance(read.error, ReadTimeout) and not self._copy.revision:
                return  # a restarted node doesn't show an empty copy before a leader has confirmed it
            answer = read.take()
            revision = self._copy.revision
            if not seen <= answer.revision <= revision:
                raise Violation(
                    "order", f"{self.process.name} has seen {seen}, and gets {answer.revision}, at {revision}"
                )
            self._compare("an answer", _by_key(answer.rows), answer.revision, interest.covers)
            self._cluster.counters["queries"] += 1

        self._is_asking = True
        read = QueryRead(answered, query)
        self._copy.reads.submit(read)

    def _compare(
        self, what: str, items: Mapping[Hashable, Item], revision: int, covers: Callable[[Hashable], bool]
    ) -> None:
        found = [(key, item.value) for key, item in items.items()]
        expected = [pair for pair in self._cluster.checker.watches.content_at(revision).items() if covers(pair[0])]
        if found != expected:
            raise Violation("order", f"{self.process.name}: {what} at {revision} has {found}; it was {expected}")

    def _check(self) -> None:
        machine = self._copy.machine
        if machine.revision < self._seen:
            raise Violation("order", f"{self.process.name} shows revision {machine.revision} after {self._seen}")
        self._seen = machine.revision
        if machine.applied_index != self._compared:
            self._compared = machine.applied_index
            self._check_keys()
            self._compare_with_node()
        self._cluster.checker.states.fresh(self.process, self.process.link.fresh_as_of, machine.applied_index)
        self._look_at_histories()
        for watch in self._all_watches:
            watch.read_all()

    def _look_at_histories(self) -> None:
        """Update `dropped`. A full copy has a history of its own. A partial one depends on that of its node."""
        process = self.process
        before = self._history
        if self._copy.prefixes is not None:
            self._history = process.listeners.histories.get((process.name, process.link.address), before)
        self.dropped = max(self.dropped, before.oldest, self._history.oldest)

    def _check_keys(self) -> None:
        copy = self._copy
        items = self._copy.machine.items
        self._compare("the copy", {key: items[key] for key in items if copy.copies(key)}, copy.revision, copy.copies)
        for key in self._pinned:
            pinned = {key: items[key]} if key in items else {}
            self._compare("a pin", pinned, copy.revision, self._pinned.__contains__)

    def _compare_with_node(self) -> None:
        """Check that a partial copy and its node agree on deadlines and locks, if both have applied the same entry."""
        copy = self._copy
        name = self.process.name
        machine = self._cluster.machines.get(self.process.link.address)
        if copy.prefixes is None or machine is None or machine.node is None:
            return
        state = machine.node.machine
        if state.applied_index != copy.machine.applied_index:
            return
        for key, row in copy.machine.items.items():
            if copy.copies(key) and copy.deadline_of(row) != (due := state.coordination.leases.deadline(row.position)):
                raise Violation("deadlines", f"{name} expects {key} to expire at {copy.deadline_of(row)}, not {due}")
            if copy.copies(key) and copy.wall_deadline_of(row) != state.coordination.leases.wall_deadline(row.position):
                raise Violation("deadlines", f"{name} has the wrong wall-clock deadline for {key}")
        for request in copy.locks._requests.values():
            standing = standing_in(state, request.number, request.name)
            expected = WAITING if standing.waits else OVER if standing.token is None else HELD
            if request.state in (WAITING, HELD) and request.state is not expected:
                raise Violation(
                    "one holder", f"{name} has a request {request.state.value}, but its node has {standing}"
                )

    def stop(self) -> None:
        """Start nothing new."""
        self._stopped = True
        self._client.stop()

    def settle(self) -> None:
        """Check that the process catches up with its cluster, and that all its calls end. There must be no faults."""
        cluster = self._cluster
        copy = self._copy
        name = self.process.name
        until(cluster, lambda: copy.is_readable, f"{name} has its copy", HEALING)
        last = len(cluster.checker.watches.truth) - 1
        for what, condition in {
            "has caught up": lambda: copy.revision >= last,
            "knows the outcome of its writes": lambda: not copy.proposals.busy,
            "has the answers to its reads": lambda: not self._is_asking and self._client.is_idle,
            "has all changes in its watches": lambda: all(watch.revision >= last for watch in self._all_watches),
        }.items():
            until(cluster, condition, f"{name} {what}", HEALING)


class Reader(User):
    """Only checks the copy of a process whose token may not write (rule 7)."""

    def __init__(self, process: ConnectedProcess, workload: Workload, history: History) -> None:
        super().__init__(process, workload, history)
        self.stop()

    @override
    def _check_keys(self) -> None:
        copy = self._copy
        self._compare("the copy", copy.machine.items, copy.revision, copy.access.may_read)


class ConnectedPrograms:
    """The connected processes of a random run, and the faults that only they have. Create this before the cluster
    starts."""

    NAME = "dict:7000"
    """Stands for all machines, also for those that join later."""

    def __init__(self, cluster: Cluster, workload: Workload, history: History) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"seed {cluster.seed} connected")
        self._listeners = Listeners(cluster)
        self._stopped = False
        self._listeners.names[self.NAME] = list(cluster.machines)
        cluster.on_machine.append(self._add)
        self._users: list[User] = []
        self._coordinators: list[Coordinator] = []
        self._ends: list[Callable[[], None]] = []
        workload = replace(workload, pause=workload.pause / 5)  # there are few clients, and they often have no node
        for number, kind in enumerate([*COPIES, self._rng.choice(("partial", "none"))]):
            rate = self._rng.uniform(0.96, 1.04)
            how = {"rate": rate, "copy": COPIES[kind], "token_id": "all" if number == len(COPIES) else None}
            process = ConnectedProcess(self._listeners, f"{kind}{number}", [self.NAME], **how)
            self._users.append(user := User(process, workload, history))
            process.on_end.append(partial(self._has_stopped, process))
            if self._rng.random() < 0.3:
                process.on_start.append(partial(user.keep_watching, Interest()))
            if not workload.spanning:
                self._coordinators.append(Coordinator(process, cluster.checker.coordination))
        reader = ConnectedProcess(self._listeners, "reader", [self.NAME], copy=("",), token_id="some")
        reader.on_end.append(partial(self._has_stopped, reader))
        self._users.append(Reader(reader, workload, history))
        self._manage_tokens([
            cmd.CreateToken("all", "all", b"", (), ("",), None),
            cmd.CreateToken("some", "some", b"", WIDENING[0], (), None),
            *(cmd.UpdateToken("some", prefixes, None, False, None) for prefixes in WIDENING[1:]),
        ])  # fmt: skip
        self._inject()

    def _manage_tokens(self, operations: list[cmd.Operation]) -> None:
        """Apply these operations in order, with pauses before the updates (rule 7)."""

        def answered() -> None:
            if rest := operations[write.error is None :]:
                pause = self._rng.uniform(0.1, 12.0) if isinstance(rest[0], cmd.UpdateToken) else 0.01
                self._cluster.loop.after(pause, partial(self._manage_tokens, rest))

        if not self._stopped or isinstance(operations[0], cmd.CreateToken):
            write = Write(operations[0], 100, answered)
            self._users[0].process.copy.proposals.submit(write)

    def _add(self, machine: Machine) -> None:
        self._listeners.add(machine)
        self._listeners.names[self.NAME] = list(self._cluster.machines)

    @staticmethod
    def _has_stopped(process: ConnectedProcess) -> None:
        raise Violation("progress", f"{process.name} has stopped: {process.copy.failure}")

    def _inject(self) -> None:
        """Pause a process, reset its connection, or cut it off from its node or from all, in one or both directions.
        In every fourth seed, it may also limit the size of messages, or the bandwidth, in one direction."""
        if self._stopped:
            return
        cluster = self._cluster
        rng = self._rng
        cluster.loop.after(rng.expovariate(1 / 1.5), self._inject)
        faults = ["pause", "reset", "reset", "cut", "cut"] + ["limit"] * (2 if cluster.seed % 4 == 3 else 0)
        process = rng.choice(self._users).process
        fault = rng.choice(faults)
        cluster.trace.note(process.name, fault, process.link.address)
        if fault == "reset":
            if process.link.connection is not None:
                process.run(partial(process.link.connection.close, "it was reset"))
            return
        if fault == "pause":
            process.paused = True
            end = process.resume
        elif fault == "limit":
            limits = rng.choice((cluster.network.mtu, cluster.network.bandwidth))
            direction = rng.choice(both_ways(process.name, [process.link.address]))
            limits[direction] = 100 if limits is cluster.network.mtu else 2_000
            end = partial(limits.pop, direction, None)
        else:
            directions = both_ways(process.name, rng.choice(([process.link.address], cluster.machines)))
            directions = rng.choice((directions, directions[::2], directions[1::2]))
            cluster.network.block(directions)
            end = partial(cluster.network.unblock, directions)
        self._ends.append(end)
        cluster.loop.after(rng.choice((0.3, 3.0, 8.0)) * rng.random(), end)

    def stop(self) -> None:
        """Start no more operations, and end all faults. Call this after `Cluster.on_machine` was cleared."""
        self._stopped = True
        self._cluster.on_machine.append(self._add)  # machines may still join
        for each in [*self._users, *self._coordinators]:
            each.stop()
        for end in self._ends:
            end()

    def settle(self) -> None:
        """Check all processes, once the cluster has recovered."""
        for user in self._users:
            user.settle()
