"""Checks that a cluster recovers after the last fault: every member makes progress, and all become equal.

Rules:

1. Every member completes a write and a linearizable read within a limited time.
2. All members end up with the same log, state and configuration, in memory and on disk. Every learner that was to
   become a voter is one, and the feature level is the highest that all members know.
3. A removed node hears that it was removed, and stops, if it knows a current member by its address and node id.
"""

import random

from replidict.fsm import commands as cmd
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, encode, encode_key
from replidict.storage.store import Store
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.checks.states import state_digest
from tests.simulator.clients import Call, Client, History, Workload
from tests.simulator.disk import disk_of
from tests.simulator.machines import Machine
from tests.simulator.operators import Operator

HEALING = 20.0
"""How long it may take after the last fault until every member has completed a write and all are equal, in simulated
seconds."""

CHANGING = 20.0
"""Additional simulated seconds if the members have changed."""


class _Last:
    """The last requests: a write and a read on each member."""

    def __init__(self, cluster: Cluster, history: History) -> None:
        self._cluster = cluster
        self._history = history
        self._clients: dict[tuple[str, str], Client] = {}
        self._calls: dict[tuple[str, str], Call] = {}

    def ask(self) -> None:
        """Send the requests that have not been sent yet, or must be sent again."""
        for machine in members(self._cluster):
            for kind in ("write", "read"):
                call = self._calls.get((machine.address, kind))
                # Send it again if the outcome is unknown because the session was closed, or if the node was started
                # again.
                if call is None or call.given_up or call.incarnation != machine.incarnation:
                    self._calls[machine.address, kind] = self._call(machine, kind)
        self._cluster.loop.after(1.0, self.ask)

    def _call(self, machine: Machine, kind: str) -> Call:
        address = machine.address
        client = self._clients.get((address, kind))
        if client is None:
            workload = Workload(timeout=(2 * HEALING + CHANGING, 2 * HEALING + CHANGING))
            client = Client(f"last {kind} of {address}", machine, workload, self._history, random.Random(0))
            client.stop()
            self._clients[address, kind] = client
        if kind == "read":
            return client.read("get", f"last {address}")
        key = f"last {address}"
        marker = f"last-{address}-{len(self._history.operations)}-{len(self._calls)}"
        return client.write("set", key, marker, cmd.Put(encode_key(key), encode(marker)))

    def open(self) -> list[str]:
        """Return the requests that have no answer yet."""
        here = members(self._cluster)
        asked = [(m, kind, self._calls.get((m.address, kind))) for m in here for kind in ("write", "read")]
        return [
            f"{machine.address}'s {kind}"
            for machine, kind, call in asked
            if call is None or not call.answered or call.incarnation != machine.incarnation
        ]


def members(cluster: Cluster) -> list[Machine]:
    """Return the machines that are members and running."""
    return [
        machine
        for machine in cluster.machines.values()
        if machine.node is not None and cluster.checker.members.is_member(machine)
    ]


def heal(cluster: Cluster, history: History, operator: Operator) -> None:
    """Wait until all members have made progress and are equal."""
    last = _Last(cluster, history)
    last.ask()

    def open_outcomes() -> bool:
        """Whether the outcome of some write is still open. Even if its caller has given up, it must become known."""
        return any(m.node is not None and m.node.proposals._in_flight for m in members(cluster))

    def missing() -> str | None:
        """Return what has not recovered yet, or None."""
        if operator.busy:
            return "a change of the members is not made"
        if waiting := last.open():
            return f"{waiting} wait"
        if behind := cluster.checker.levels.settled(members(cluster)):
            return behind
        return _differences(cluster) or ("outcomes are open" if open_outcomes() else None) or _untold(cluster)

    def tidy() -> None:
        operator.tidy()
        cluster.loop.after(1.0, tidy)

    tidy()
    seconds = HEALING + CHANGING * (cluster.checker.members.changes > 0 or operator.busy)
    cluster.loop.run_until(cluster.loop.now + seconds, lambda: missing() is None)
    if (what := missing()) is not None:
        raise Violation("progress", f"{seconds} s after the last fault: {what}; {_states(cluster)}")


def _differences(cluster: Cluster) -> str | None:
    known = cluster.checker.members.latest
    nodes = [machine.node for machine in members(cluster) if machine.node is not None]
    engines = [node.engine for node in nodes]
    if len(engines) < len(known.all):
        return f"only {len(engines)} of {sorted(known.all)} run"
    if any(engine.state.members != known for engine in engines):
        return f"not all go by {known}"
    if known.learners != known.readers:
        return f"{sorted(known.learners - known.readers)} are no voters yet"
    applied = {engine.state.last_applied for engine in engines}
    if len(applied) > 1 or applied != {engine.log.last_index for engine in engines}:
        return "logs or states differ"
    return None


def _untold(cluster: Cluster) -> str | None:
    """Name a removed node that is still running although it knows a current member, which could have told it."""
    here = members(cluster)
    identity = cluster.checker.members.identity
    for machine in cluster.machines.values():
        if machine.node is None or machine in here:
            continue
        known = machine.node.engine.state.members
        if any(other.address in known.all and identity(known, other.address) == other.disk.node_id for other in here):
            return f"{machine.address} does not know that it was removed"
    return None


def _states(cluster: Cluster) -> str:
    return "; ".join(
        f"{address}: {state.role.name} of term {state.term}, log {state.log.start.index}..{state.log.last_index}, "
        f"commit {state.commit_index}, applied {state.last_applied}, "
        f"by {sorted(state.members.all)} of {state.members.index}"
        for address, machine in cluster.machines.items()
        if machine.node is not None and (state := machine.node.engine.state)
    )


def compare(cluster: Cluster) -> None:
    """Check that all members become equal, and that their histories and disks replay to the states that they had."""
    for machine in members(cluster):
        cluster.checker.history.replays(machine)
    cluster.loop.run_until(cluster.loop.now + HEALING, lambda: _differences(cluster) is None)
    digests = {m.address: state_digest(m.node.machine) for m in members(cluster) if m.node is not None}
    if len(set(digests.values())) != 1:
        raise Violation("equality", f"{digests}")
    for address, machine in cluster.machines.items():
        machine.close()
        difference = disk_of(machine).differences()
        if difference is not None:
            raise Violation("disk", f"{address}: {difference}")
        if address not in digests:
            continue
        store = Store(machine.disk.connect(), machine.disk.uri, log_retain=1)
        again = StateMachine(DEFAULT_CODEC)
        store.load_into(again)
        for entry in store.log.entries_from(again.applied_index + 1, 1 << 30):
            again.apply(entry.index, entry.command)
        store.file.db.close()
        if state_digest(again) != digests[address]:
            raise Violation("equality", f"what {address} has on disk does not replay to what it had in memory")
