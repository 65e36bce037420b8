"""Aims faults at events: a chunk of a snapshot, an election, a change of the members.

These events are brief, so a fault at a random time hardly ever hits one. An aimed fault strikes the sender or the
receiver of a message, at about the time when the message arrives.
"""

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from replidict.messages.peer_messages import AppendEntries, Message, RequestVote, SnapshotChunk, TimeoutNow, VoteReply
from replidict.options import Options
from replidict.raft import install_snapshot
from replidict.storage.state import state_table
from tests.simulator.all_faults import AllFaults
from tests.simulator.machines import Machine, World

CHANCE = 0.2
"""The probability that a message of an event draws a fault."""

REST = 3.0
"""For how many seconds an event is left alone after a fault, on average, so that the cluster still makes progress."""

LIMITS = [(state_table, "GATHER_ENTRIES", 2), (install_snapshot, "CHUNK_BYTES", 10_000)]
"""With these constants, the log can be compacted soon, and every snapshot takes several messages."""


def with_frequent_snapshots(options: Options) -> Options:
    """Return options with which a follower needs a snapshot as soon as it has missed a few entries."""
    return replace(options, log_retain=1, snapshot_retain=0)


def _event_of(message: Message, sender: Machine) -> str | None:
    """Return the name of the event that a message is part of, if faults are aimed at it."""
    match message:
        case SnapshotChunk():
            return "a snapshot"
        case RequestVote(pre=False) | VoteReply(pre=False) | TimeoutNow():
            return "an election"
        case AppendEntries(entries=[first, *_] as entries) if sender.node is not None:
            has_change = first.index <= sender.node.engine.state.members.index <= entries[-1].index
            return "a change of the members" if has_change else None
    return None


class AimedFaults(AllFaults):
    """Injects aimed faults, beside the run's own `AllFaults`. It uses `Network.filter` to see the messages."""

    def __init__(self, cluster: World, rng: random.Random) -> None:
        super().__init__(cluster, rng, drift=0.0, kinds=["crash", "node cut off"])
        # These two kinds strike at random times, and last long enough that the node then needs a snapshot.
        self.interval = 5.0
        self._outage = 1.5
        self._rests_until: dict[str, float] = {}  # by event
        cluster.network.filter = self._watch

    def _watch(self, sender: str, receiver: str, message: Message) -> bool:
        """Perhaps schedule a fault for a message that is being sent. Returns True: the message is delivered."""
        cluster = self._cluster
        if sender not in cluster.machines or receiver not in cluster.machines:
            return True  # a clone
        ends = cluster.machines[sender], cluster.machines[receiver]
        event = _event_of(message, ends[0])
        if event is None or cluster.loop.now < self._rests_until.get(event, 0.0) or self._rng.random() >= CHANCE:
            return True
        self._rests_until[event] = cluster.loop.now + self._rng.expovariate(1 / REST)
        delay = self._rng.uniform(0.0, 2 * cluster.network.delay[1])
        cluster.loop.at(ends[0].time + delay, partial(self._hit, event, *ends))
        return True

    def _hit(self, event: str, sender: Machine, receiver: Machine) -> None:
        if self._stopped:
            return
        victim = self._rng.choice((sender, receiver))
        faults: dict[str, Callable[[], bool]] = {
            "crash": partial(self._crash, lambda: victim),
            "power loss": partial(self._crash, lambda: victim, silently=True),
            "pause": partial(self._pause, lambda: victim),
            "disk hangs": partial(self._hang, lambda: victim),
            "node cut off": partial(self._isolate, lambda: victim),
            "connection lost": partial(self._disconnect, sender, receiver),
            "transfer": self._transfer,
        }
        kind = self._rng.choice(list(faults))
        if faults[kind]():
            self.counts[f"aimed at {event}"] += 1
            self._cluster.trace.note("nemesis", "fault", f"{kind}, aimed at {event}")

    def _disconnect(self, one: Machine, other: Machine) -> bool:
        network = self._cluster.network
        connection = network._connections.get(frozenset((one.endpoint, other.endpoint)))
        if connection is None:
            return False
        network.cut(connection)
        return True
