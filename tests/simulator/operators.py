"""Adds, removes and replaces members, as an operator does with the package's API.

Rules:

1. A change is requested from a random running member, as in `replidict.node.admin`, and repeated until it is made,
   impossible or given up. No removal is forced, because that may lose the majority by design.
2. A machine that joins gets its disk once it has been admitted. If it is interrupted before that, it asks again with
   the same node id, or is removed.
3. Losing a disk is safe as long as no member mistakes the new disk for the old one. So a disk is lost only while all
   other members know its node id. Only one is lost at a time, because otherwise the majority could be gone.
4. Every change that was begun is finished, even after the last fault.
"""

import random
from collections.abc import Callable, Generator
from functools import partial

from replidict.messages.peer_messages import AddMember, Change, RemoveMember, Verdict
from replidict.raft.configurations import MemberSet
from replidict.storage import schema
from replidict.storage.directory import InitialState
from replidict.testing.simulator.machine import CLUSTER_ID
from tests.simulator.checked_cluster import Cluster
from tests.simulator.machines import Machine

MOST = 7
"""The maximum number of members."""

HEARD_LATE = 5.0
"""How long a request may take to reach the leader, in seconds."""

PAUSE = 0.1
"""Seconds between two requests."""

type Reply = Verdict | None
type Task = Generator[float]
"""A generator that yields how many seconds to wait before it continues."""


class Operator:
    """Starts membership changes, and completes them in the background."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._members = cluster.checker.members
        self._busy: set[str] = set()  # addresses with a change in progress
        self._lost: str | None = None  # the member whose disk is lost and not yet replaced
        self._removal_asked = float("-inf")  # time of the last request for a removal
        self.stranded = 0
        self._last = len(cluster.machines)
        self.kinds: dict[str, Callable[[], bool]] = {
            "add a voter": partial(self._add, True),
            "add a reader": partial(self._add, False),
            "interrupted join": partial(self._add, True, interrupted=True),
            "promote a reader": self._promote,
            "remove a follower": partial(self._remove, leader=False),
            "remove the leader": partial(self._remove, leader=True),
            "remove and join again": self._rejoin,
            "disk lost": self._lose_disk,
            "two changes at once": self._two,
            "removed node started": self._start_removed,
        }

    @property
    def busy(self) -> bool:
        """Whether a change is in progress."""
        return bool(self._busy)

    def _begin(self, address: str, task: Task) -> bool:
        self._busy.add(address)
        self._go_on(address, task)
        return True

    def _go_on(self, address: str, task: Task) -> None:
        try:
            pause = next(task)
        except StopIteration:
            self._busy.discard(address)
            return
        self._cluster.loop.after(pause, partial(self._go_on, address, task))

    def _free(self, addresses: frozenset[str]) -> list[str]:
        return sorted(addresses - self._busy)

    def _note(self, what: str, detail: object) -> None:
        self._cluster.trace.note("operator", what, detail)

    def tidy(self) -> None:
        """Remove members that were admitted but never started, and those that were removed and then admitted again by a
        request that arrived late. Let stranded members join again (see `_is_stranded`)."""
        for address in self._free(self._members.latest.all):
            machine = self._cluster.machines.get(address)
            if machine is None or not self._members.is_member(machine) or (machine.removed and machine.node is None):
                self._begin(address, self._until_gone(address))
            elif self._is_stranded(machine):
                self.stranded += 1
                self._begin(address, self._replace(address))

    def _is_stranded(self, machine: Machine) -> bool:
        """Whether this member was away while every other member was replaced by a new one at an address that it
        knows."""
        if machine.node is None:
            return False
        latest = self._members.latest
        known = machine.node.engine.state.members
        others = latest.all - {machine.address}
        return bool(others) and all(
            address in known.all and self._members.identity(known, address) != self._members.identity(latest, address)
            for address in others
        )

    # -- kinds of changes ---------------------------------------------------------------------------------------------

    def _add(self, voter: bool, *, interrupted: bool = False) -> bool:
        if len(self._members.latest.all | self._busy) >= MOST:
            return False
        gone = [a for a, m in self._cluster.machines.items() if m.removed and a not in self._members.latest.all]
        gone = [address for address in gone if address not in self._busy]
        if gone and self._rng.random() < 0.3:
            address = self._rng.choice(gone)
        else:
            self._last += 1
            address = f"n{self._last}:7000"
        return self._begin(address, self._join(address, voter, interrupted))

    def _promote(self) -> bool:
        latest = self._members.latest
        readers = self._free(latest.readers)
        if not readers:
            return False
        address = self._rng.choice(readers)
        change = AddMember(address, True, self._members.identity(latest, address))
        return self._begin(address, self._once(change))

    def _remove(self, *, leader: bool) -> bool:
        latest = self._members.latest
        leading = [a for a, m in self._cluster.machines.items() if m.node is not None and m.node.engine.state.is_leader]
        some = [address for address in self._free(latest.all) if (address in leading) is leader]
        if not some or not self._may_shrink(latest):
            return False
        address = self._rng.choice(some)
        return self._begin(address, self._once(RemoveMember(address)))

    def _may_shrink(self, latest: MemberSet) -> bool:
        """Whether another member may be removed. Usually two voters must remain, or three while a disk is lost."""
        return len(latest.voters) > (3 if self._lost is not None else self._rng.choice((1, 2, 2, 2)))

    def _rejoin(self) -> bool:
        latest = self._members.latest
        some = self._free(latest.all)
        if not some or not self._may_shrink(latest):
            return False
        return self._begin(address := self._rng.choice(some), self._replace(address))

    def _lose_disk(self) -> bool:
        latest = self._members.latest
        some = [address for address in self._free(latest.all) if self._is_known(latest, address)]
        if not some or self._lost is not None or self._cluster.loop.now < self._removal_asked + HEARD_LATE:
            return False
        address = self._rng.choice(some)
        self._lost = address
        machine = self._cluster.machines[address]
        machine.crash(silently=self._rng.random() < 0.5)
        if latest.node_ids.get(address) is None:
            # A founder restarts with an empty directory, and tries to create the cluster again.
            machine.replace_disk(self._cluster.founding(list(self._cluster.founders)))
        else:
            machine.diskless = True  # it can't join again before it has been removed
        return self._begin(address, self._replace(address))

    def _is_known(self, latest: MemberSet, address: str) -> bool:
        """Whether every other member knows the node id at an address, and the cluster would have a majority without
        it."""
        if address not in self._cluster.machines or len(latest.voters) <= 2:
            return False
        node_id = self._members.identity(latest, address)
        for other in latest.all - {address}:
            machine = self._cluster.machines.get(other)
            if machine is None or machine.node is None:
                return False
            known = machine.node.engine.state.members
            if len(known.voters) <= 2 or node_id not in (
                machine.node.store.member.pins.node_ids.get(address), known.node_ids.get(address)
            ):  # fmt: skip
                return False
        return True

    def _two(self) -> bool:
        kinds = ("add a voter", "add a reader", "promote a reader", "remove a follower", "remove the leader")
        begun = [self.kinds[self._rng.choice(kinds)]() for _ in range(2)]
        return any(begun)

    def _start_removed(self) -> bool:
        gone = [m for a, m in self._cluster.machines.items() if m.removed and m.node is None and a not in self._busy]
        if not gone:
            return False
        machine = self._rng.choice(gone)
        machine.start()
        return True

    # -- tasks --------------------------------------------------------------------------------------------------------

    def _once(self, change: Change) -> Task:
        yield from self._change(change, self._rng.uniform(1.0, 20.0))

    def _join(self, address: str, voter: bool, interrupted: bool) -> Task:
        node_id = self._cluster.new_identity()
        beginning = yield from self._admit(address, voter, node_id)
        if interrupted:
            yield self._rng.expovariate(0.5)
            if self._rng.random() < 0.5:
                yield from self._until_gone(address)
                return
            beginning = yield from self._admit(address, voter, node_id)
        if beginning is None:
            return
        machine = self._cluster.machines.get(address)
        if machine is None:
            machine = self._cluster.add(address, beginning)
        else:
            machine.crash()
            machine.replace_disk(beginning)
        if address == self._lost:
            self._lost = None
        machine.start()

    def _replace(self, address: str) -> Task:
        yield self._rng.expovariate(0.5)
        yield from self._until_gone(address)
        yield self._rng.choice((0.0, 1.0)) * self._rng.random()
        yield from self._join(address, self._rng.random() < 0.8, False)

    def _until_gone(self, address: str) -> Generator[float]:
        while address in self._members.latest.all:
            yield PAUSE
            if self._lost in (None, address) or len(self._members.latest.voters) > 3:
                reply = yield from self._change(RemoveMember(address), self._rng.uniform(1.0, 20.0))
                if reply == "never":
                    return

    def _admit(self, address: str, voter: bool, node_id: str) -> Generator[float, None, InitialState | None]:
        """Admit a node, as `replidict.node.admin.admit` does. Returns None if that is impossible."""
        change = AddMember(address, voter, node_id)
        while True:
            reply = yield from self._change(change, self._rng.uniform(1.0, 20.0))
            if reply == "never":
                return None
            if reply == "done" and (members := self._as_members_say(address, node_id)) is not None:
                return InitialState(CLUSTER_ID, node_id, members)
            yield PAUSE

    def _as_members_say(self, address: str, node_id: str) -> schema.Members | None:
        """Return the last committed configuration that some member knows, if it contains this node."""
        machine = self._somebody(address)
        if machine is None or machine.node is None:
            return None
        known = machine.node.engine.members_are()
        members = MemberSet.of(known.index, known)
        return members.stored() if members.node_ids.get(address) == node_id else None

    def _somebody(self, other_than: str) -> Machine | None:
        able = [
            machine
            for address, machine in self._cluster.machines.items()
            if machine.reachable and (address != other_than or self._rng.random() < 0.2)
        ]
        able = [machine for machine in able if self._members.is_member(machine)]
        return self._rng.choice(able) if able else None

    def _change(self, change: Change, seconds: float) -> Generator[float, None, Reply]:
        """Request a change, as `replidict.node.admin.change` does. Returns the last answer."""
        loop = self._cluster.loop
        lost = False
        verdict = None
        self._note("wants", change)
        deadline = loop.now + seconds
        while loop.now < deadline:
            machine = self._somebody("" if isinstance(change, RemoveMember) else change.address or "")
            if machine is not None:
                verdict = yield from self._ask(machine, change, deadline)
                lost = lost or verdict in ("lost", "done")
                if verdict == "done" or (verdict == "absent" and lost):
                    self._note("done", change)
                    self._members.done(change)
                    return "done"
                if verdict in ("absent", "never"):
                    break
            yield PAUSE
        self._note("gives up", f"{change}: {verdict}")
        return verdict

    def _ask(self, machine: Machine, change: Change, deadline: float) -> Generator[float, None, Verdict]:
        assert machine.node is not None
        node = machine.node
        incarnation = machine.incarnation
        reply = list[Verdict]()
        node.call(lambda: node.engine.reconfiguration.ask(change, lambda verdict, why: reply.append(verdict)))
        while not reply and self._cluster.loop.now < deadline:
            if isinstance(change, RemoveMember):
                self._removal_asked = self._cluster.loop.now
            if machine.node is None or machine.incarnation != incarnation:
                break
            yield PAUSE / 4
        return reply[0] if reply else "lost"
