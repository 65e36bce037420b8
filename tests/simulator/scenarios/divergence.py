"""Scenarios in which the state of one or two nodes differs, because a row was changed together with its checksum, or
because a command was applied differently.

The seed decides which node and which row. The nodes that differ must stop in time, and no others may stop. The usual
checks of the state ignore them.
"""

import random
import sqlite3
from collections.abc import Callable, Sequence

import msgspec

from replidict.fsm.outcomes import Outcome
from replidict.fsm.values.codec import encode
from replidict.storage import schema
from replidict.storage.directory import DIVERGED
from replidict.testing.simulator.loop import Violation
from tests.simulator.checked_cluster import Cluster
from tests.simulator.machines import Machine
from tests.simulator.scenarios.basics import put, until, wait_for_leader

WITHIN = 10.0
"""How soon after a write a node that differs must stop, in simulated seconds."""


def _some_content(cluster: Cluster) -> tuple[Machine, list[Machine]]:
    """Start a cluster and store a few keys. Returns the leader and the other machines."""
    cluster.start()
    first = wait_for_leader(cluster)
    writes = [put(first, number, key=f"key {number}") for number in range(5)]
    until(cluster, lambda: all(write.result is not None for write in writes), "the keys are stored")
    return wait_for_leader(cluster), [machine for machine in cluster.machines.values() if machine is not first]


def _change_a_row(db: sqlite3.Connection, rng: random.Random) -> None:
    """Change or delete a random row of the state table. A changed row gets a correct checksum."""
    rows = db.execute("SELECT position, key, value, revision FROM state ORDER BY position").fetchall()
    position, key, value, revision = rng.choice(rows)
    match rng.choice(("value", "revision", "gone")):
        case "value":
            value = encode(f"flipped {rng.random()}")
        case "revision":
            revision -= 1
        case "gone":
            db.execute("DELETE FROM state WHERE position = ?", (position,))
    crc = schema.state_crc(position, key, value, revision)
    change = "UPDATE state SET value = ?, revision = ?, crc = ? WHERE position = ?"
    db.execute(change, (value, revision, crc, position))


def _flip(machine: Machine, rng: random.Random) -> None:
    """Change a row on a machine that is not running. Also delete the stored digest of the state, as if the node had
    crashed."""
    db = machine.disk._anchor
    _change_a_row(db, rng)
    (data,) = db.execute("SELECT data FROM fact WHERE name = 'applied'").fetchone()
    (count,) = db.execute("SELECT count(*) FROM state").fetchone()
    applied = msgspec.structs.replace(msgspec.msgpack.decode(data, type=schema.Applied), digest=b"", rows=count)
    data = msgspec.msgpack.encode(applied)
    db.execute(schema.PUT_METADATA, ("applied", data, schema.named_row_crc("applied", data)))


def _misapply(machine: Machine) -> None:
    """Make a node store values differently from now on."""
    assert machine.node is not None
    state = machine.node.machine
    apply = state.apply

    def wrong(index: int, command: bytes) -> Outcome:
        return apply(index, command.replace(b"value", b"wrong"))

    machine.differs = True
    state.apply = wrong  # type: ignore[method-assign]


def _is_found(cluster: Cluster, odd: Sequence[Machine]) -> None:
    """Check that after another write, the nodes in `odd` stop and leave a note, and that the others continue."""
    well = [machine for machine in cluster.machines.values() if machine not in odd]
    write = put(well[0], 99)
    until(cluster, lambda: all(machine.node is None for machine in odd), "who differs stops", WITHIN)
    for machine in odd:
        if not (machine.directory / DIVERGED).exists():
            raise Violation("divergence", f"{machine.address} stopped and left no note")
    wait_for_leader(cluster)
    cluster.loop.run_until(cluster.loop.now + 5)
    if stopped := [machine.address for machine in well if machine.node is None]:
        raise Violation("divergence", f"{stopped} stopped, too")
    until(cluster, lambda: write.result is not None, "the write is done")


def _flip_followers(cluster: Cluster, count: int) -> None:
    rng = random.Random(cluster.seed)
    _, others = _some_content(cluster)
    odd = rng.sample(others, count)
    for machine in odd:
        machine.close()
        _flip(machine, rng)
        machine.differs = True
        machine.start()
    _is_found(cluster, odd)


def a_row_of_a_follower_is_flipped(cluster: Cluster) -> None:
    """A follower that restarts with a changed row stops."""
    _flip_followers(cluster, 1)


def rows_of_two_are_flipped(cluster: Cluster) -> None:
    """Two of five nodes that restart with different changed rows stop."""
    _flip_followers(cluster, 2)


def a_row_of_the_leader_is_flipped(cluster: Cluster) -> None:
    """A node that restarts with a changed row stops, even if it is elected first."""
    rng = random.Random(cluster.seed)
    first, others = _some_content(cluster)
    for machine in (first, *others):
        machine.close()
    _flip(first, rng)
    first.differs = True
    for machine in (first, *others):
        machine.start()
    assert first.node is not None
    engine = first.node.engine
    until(cluster, lambda: all(peer.connected for peer in engine.peers.values()), "it is connected")
    engine.elections._become_candidate(transfer=True)
    first.wake()
    until(cluster, lambda: engine.state.is_leader, "it leads")
    _is_found(cluster, [first])


def a_leader_applies_in_another_way(cluster: Cluster) -> None:
    """A leader that applies a write differently from the others stops."""
    first, _ = _some_content(cluster)
    _misapply(first)
    _is_found(cluster, [first])


def a_follower_applies_in_another_way(cluster: Cluster) -> None:
    """A follower that applies a write differently from the others stops."""
    _, others = _some_content(cluster)
    odd = random.Random(cluster.seed).choice(others)
    _misapply(odd)
    _is_found(cluster, [odd])


def a_row_of_a_running_node_is_flipped(cluster: Cluster) -> None:
    """A running node stops if a row in its file was changed or deleted, although its state in memory is still
    correct."""
    rng = random.Random(cluster.seed)
    _some_content(cluster)
    odd = rng.choice(list(cluster.machines.values()))
    assert odd.node is not None
    odd.node.store.flush()
    odd.differs = True
    _change_a_row(odd.disk._anchor, rng)
    until(cluster, lambda: odd.node is None, "the node stops", WITHIN)
    others = [machine for machine in cluster.machines.values() if machine is not odd]
    write = put(others[0], 99)
    until(cluster, lambda: write.result is not None, "the others go on")
    if any(machine.node is None for machine in others):
        raise Violation("divergence", "another node stopped, too")


def nobody_differs_under_load(cluster: Cluster) -> None:
    """Digests are also compared under load, when followers usually lag behind the leader, and no node is found to
    differ."""
    cluster.network.delay = (0.001, 0.03)
    _some_content(cluster)
    machines = list(cluster.machines.values())
    first = wait_for_leader(cluster)
    for number in range(100, 900):
        put(first, number, key=f"key {number % 7}")  # a follower that forwards writes would learn of commits at once
        cluster.loop.run_until(cluster.loop.now + 0.01)
    assert first.node is not None
    compared = [peer.digest for peer in first.node.engine.peers.values()]
    if stopped := [machine.address for machine in machines if machine.node is None]:
        raise Violation("divergence", f"{stopped} stopped")
    if any(digest is None or digest.index < 200 for digest in compared):
        raise Violation("divergence", f"the followers have told {compared}")


STORIES: list[tuple[Callable[[Cluster], None], int]] = [
    (a_row_of_a_follower_is_flipped, 3),
    (rows_of_two_are_flipped, 5),
    (a_row_of_the_leader_is_flipped, 3),
    (a_leader_applies_in_another_way, 3),
    (a_follower_applies_in_another_way, 5),
    (a_row_of_a_running_node_is_flipped, 3),
    (nobody_differs_under_load, 3),
]
"""The scenarios, each with its number of nodes."""
