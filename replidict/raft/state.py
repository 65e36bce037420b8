"""The state of a Raft node: term, vote, indices, configurations, and what a leader knows about its peers."""

from __future__ import annotations

import logging
import random
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import cached_property
from math import inf
from pathlib import Path
from typing import NamedTuple, Self

import msgspec
from pysyncobj.node import Node

from replidict.autopilot_state import AutopilotState, MemberChange
from replidict.machine import commands as cmd
from replidict.machine.commands import Configuration
from replidict.options import Options
from replidict.protocol.member_names import placeholder, translated, with_id, without_id
from replidict.protocol.peer_messages import DigestAt, Entry, Fitness, LinksAre, MembersAre, Process
from replidict.raft.listener import EngineListener
from replidict.runtime.logging_thread import LogThrottle
from replidict.security import named_among
from replidict.storage import schema
from replidict.storage.store import Store
from replidict.version import Release

# -- progress ---------------------------------------------------------------------------------------------------------
#
# What the leader knows about each peer: how far the peer's log matches the leader's, and which messages are in flight
# (etcd calls this "progress").

DELAYS_KEPT = 3600.0
"""For how many seconds the leader reports that a peer has been slow."""


class Health(NamedTuple):
    """How a member has been doing, as far as this node has seen (see `raft.votes`)."""

    is_well: bool = True
    well_for: float = 0.0
    """For how many seconds it has been well without a break."""
    trouble: float = 0.0
    """For how many seconds it has been in trouble."""


class RoundTrip:
    """How long a peer takes to answer the leader. One message at a time is timed (see `raft.slow_links`)."""

    def __init__(self) -> None:
        self.is_wanted = False  # whether to time the next message that begins a round
        self.round = inf  # of the message that is being timed
        self._sent_at = inf
        self._last: float | None = None
        self.late_since: float | None = None
        self.late_at = -inf
        self.longest = 0.0  # since `late_since`
        self.is_logged = False

    def start(self, number: int, now: float) -> None:
        """Time the first message of a round."""
        self.is_wanted = False
        self.round = number
        self._sent_at = now

    def stop(self, now: float) -> None:
        """Record that the peer has answered that round."""
        self._last = now - self._sent_at
        self.round = inf
        self._sent_at = inf

    def seconds(self, now: float) -> float | None:
        """Return the last round trip, or the present one if it is already longer. None if there was none."""
        waited = now - self._sent_at
        return waited if waited > (self._last or 0.0) else self._last


class Peer:
    """Another member of the cluster. `address` is its name (see `raft.addresses`). The indices are valid only while
    this node is the leader.

    Invariants: the peer has all entries up to `match_index` on disk, and they match the leader's. `match_index <
    next_index <= log.last_index + 1`.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.node = Node(address)
        self.node_id: str | None = None  # the id of the node that was last accepted at this address
        self.release: Release | None = None  # the release that the node at this address last reported
        self.election_timeout = 0.0  # as last reported by the peer; 0 if not reported
        # How the peer was started, as it has reported over the current connection (see `MembersAre`).
        self.voter_count: int | None = None
        self.voter = True
        self.silence = 0.0  # for how many seconds the peer has been silent; written by `Autopilot`
        self.stored = 0  # the last committed entry that is known to be on its disk; written by `Addresses`
        self.health = Health()  # written by `Autopilot`
        self.delay = 0.0  # of its last spell of late answers; written by `SlowLinks`
        self.delayed_at = -inf
        self.zone = ""  # as last reported, even if that connection has ended
        self.closing = False  # likewise
        self.connected = False
        # The number of connections made so far. Whenever it increases, messages may have been lost.
        self.connections = 0
        self.heard_at = -inf  # when the leader last heard from the peer, on this node's clock
        self.stamp = 0.0  # when the peer sent its last answer, on the peer's own clock
        self.fitness: Fitness | None = None  # from the peer's last answer to this node as the leader
        self.process = Process("")  # the process that is connected, or was connected last
        # The reports on links that were last exchanged over the current connection (see `raft.links`).
        self.report: LinksAre | None = None
        self.report_sent: LinksAre | None = None
        # Written by `Duplicates`: the processes that were refused since the last connection was made, the ids of the
        # rivals that `process` has outlived, and whether its answer is pending. Reports share these lists, so they are
        # replaced, never changed.
        self.refused: list[Process] = []
        self.outlived: list[str] = []
        self.challenged = False
        self.reset(1, 0.0)

    def on_connected(self) -> None:
        """Record a new connection."""
        self.connected = True
        self.connections += 1
        self.election_timeout = 0.0  # the peer will resend it; a restart may have changed its `Options`
        self.refused = []
        self.outlived = []
        self.reconnected()

    def on_disconnected(self) -> None:
        """Record that the connection was lost."""
        self.connected = False
        self.report = None
        self.report_sent = None
        self.voter_count = None
        self.voter = True
        self.round_trip = RoundTrip()

    def reset(self, next_index: int, now: float) -> None:
        """Forget the peer's progress. Called for a new peer, and for every peer when this node becomes leader. The peer
        then counts as alive for one election timeout, even if it doesn't answer."""
        self.match_index = 0
        self.highest_sent = 0
        self.next_index = next_index
        self.heard_at = now
        self.sent_at = -inf
        self.commit_due = inf  # the time on this node's clock at which to send the peer the commit index
        self.wants_commit = 0  # a caller on the peer is waiting for this index to be committed
        self.commit_sent = 0  # the last commit index sent to the peer
        self.catching_up = (0, -inf)  # (target index, start time) of a learner's catch-up round
        self.disk_full = False
        self.digest: DigestAt | None = None  # the last digest that the peer reported
        self.snapshot_sending: str | None = None
        self.snapshot_offset = 0
        self.snapshot_acked = 0
        self.reconnected()

    def reconnected(self) -> None:
        """Arrange to resend everything after the last acknowledged entry: messages in flight may have been lost."""
        self.stamp = 0.0  # the peer may have restarted, which can reset its clock
        self.round_trip = RoundTrip()
        self.probe(self.match_index + 1 if self.match_index else self.next_index)

    def probe(self, next_index: int) -> None:
        """Continue with the entry at `next_index`, with only one message in flight until it is acknowledged."""
        self.next_index = next_index
        self.probing = True
        self.in_flight: deque[tuple[int, int]] = deque()  # (index of the last entry, size) of each unanswered message
        self.in_flight_bytes = 0

    def acknowledged(self, match_index: int) -> None:
        """Record that the peer has all entries up to `match_index` on disk."""
        if match_index > self.match_index:
            self.match_index = match_index
            self.next_index = max(self.next_index, match_index + 1)
        while self.in_flight and self.in_flight[0][0] <= match_index:
            self.in_flight_bytes -= self.in_flight.popleft()[1]


# -- configuration ----------------------------------------------------------------------------------------------------
#
# The configurations in the log: the members, and which of them vote (thesis, chapter 4).
#
# Rules:
#
# 1. A configuration is in force as soon as its entry is in the log, even if the entry is not committed yet. It stays in
#    force until a later configuration replaces it or its entry is truncated (4.1).
# 2. Until a change is committed, a node still accepts messages from the members that the change removes: one of them
#    may become the leader and truncate the change's entry (4.1).
# 3. A node keeps all configurations above the applied index: if the entry of one of them is truncated, the previous
#    configuration is in force again. Of the configurations up to the applied index, a node keeps only the last one.
# 4. If another member reports a committed configuration, a node adopts it immediately, before its own log has the
#    entry. Otherwise a node that was offline would look for the leader among former members. Such a configuration is
#    never reverted.


@dataclass(frozen=True)
class MemberSet:
    """The configuration in the entry at `index`: the addresses of the members, and their node ids if known. `readers`
    are the learners that are never promoted."""

    index: int
    voters: frozenset[str]
    learners: frozenset[str] = frozenset()
    readers: frozenset[str] = frozenset()
    node_ids: Mapping[str, str] = field(default_factory=dict)
    autopilot: AutopilotState | None = None

    @classmethod
    def of(cls, index: int, source: Configuration | MembersAre | schema.Members) -> Self:
        """Create a `MemberSet` from a log entry, a message or a record on disk."""
        voters = frozenset(source.voters)
        learners = frozenset(source.learners)
        readers = frozenset(source.readers)
        autopilot = cmd.autopilot_of(source) if isinstance(source, Configuration) else source.autopilot
        return cls(index, voters, learners, readers, dict(source.node_ids), autopilot)

    @cached_property
    def promotable(self) -> frozenset[str]:
        """The learners that become voters once they have caught up."""
        return self.learners - self.readers - self.standbys

    @cached_property
    def standbys(self) -> frozenset[str]:
        """The learners that become voters only when the cluster needs one (see `raft.autopilot`)."""
        return frozenset() if self.autopilot is None else self.learners - self.readers

    @property
    def changes(self) -> tuple[MemberChange, ...]:
        """The most recent automatic changes, oldest first."""
        return () if self.autopilot is None else tuple(self.autopilot.changes)

    @property
    def all(self) -> frozenset[str]:
        """All members, learners included."""
        return self.voters | self.learners

    def named(self, address: str) -> str:
        """Return `address` as the configuration spells it, or unchanged if no member has this address."""
        return named_among(self.all, address)

    @cached_property
    def identities(self) -> dict[str, str]:
        """The known node ids by name, including those of forgotten members."""
        forgotten = [] if self.autopilot is None else self.autopilot.forgotten
        return {**{each.address: each.node_id for each in forgotten}, **self.node_ids}

    def is_majority(self, addresses: Iterable[str]) -> bool:
        """Whether `addresses` include more than half of the voters."""
        return len(self.voters.intersection(addresses)) * 2 > len(self.voters)

    def has_forgotten(self, node_id: str) -> bool:
        """Whether the node with this id was removed only because it was silent, so that it may come back."""
        return self.autopilot is not None and self.autopilot.find_forgotten(node_id) is not None

    def without(self, address: str) -> Self:
        """Return this configuration without any record of the node at `address`."""
        return replace(
            self,
            voters=self.voters - {address},
            learners=self.learners - {address},
            readers=self.readers - {address},
            node_ids={other: node_id for other, node_id in self.node_ids.items() if other != address},
            autopilot=None if self.autopilot is None else self.autopilot.without(address),
        )

    def freeing(self, name: str, node_id: str | None) -> Self:
        """Return this configuration, prepared for the node with this id to join under this name. A forgotten member
        that has the name gets another one, so that it can still come back."""
        if self.autopilot is None:
            return self
        forgotten = [
            msgspec.structs.replace(each, address=with_id(name, each.node_id)) if each.address == name else each
            for each in self.autopilot.forgotten
            if each.node_id != node_id
        ]
        return replace(self, autopilot=msgspec.structs.replace(self.autopilot, forgotten=forgotten))

    def configuration(self) -> Configuration:
        """Return this configuration as a command for the log."""
        members = sorted(self.voters), sorted(self.learners), dict(self.node_ids), sorted(self.readers)
        if self.autopilot is None:
            return Configuration(*members)
        return cmd.AutopilotConfiguration(*members, autopilot=self.autopilot)

    def stored(self) -> schema.Members:
        """Return this configuration as a record for the disk."""
        return schema.Members.of(self.index, self.configuration())


class Configurations:
    """The configurations in the log, oldest first; the last one is in force."""

    def __init__(self, applied: MemberSet, entries: Iterable[Entry] = ()) -> None:
        """Start with the applied configuration, and add any configurations found in `entries`."""
        self._known = [applied]
        self.current = applied
        """The configuration in force."""
        self.note(entries)

    @property
    def addresses(self) -> frozenset[str]:
        """The addresses of all members in any of these configurations. This node accepts their messages (rule 2)."""
        return frozenset().union(*(members.all for members in self._known))

    def identity(self, address: str) -> str | None:
        """Return the id of the node at this address, according to the latest configuration that includes the address.
        Returns None if the id is unknown."""
        latest = next((members for members in reversed(self._known) if address in members.all), self.current)
        return latest.node_ids.get(address)

    def name_of(self, node_id: str) -> str | None:
        """Return the name of the member with this id, or None if there is none whose messages this node accepts."""
        names = (
            name for members in reversed(self._known) for name, known in members.node_ids.items() if known == node_id
        )
        name = next(names, None)
        return name if name is not None and self.identity(name) == node_id else None

    def own_name(self, node_id: str) -> str | None:
        """Like `name_of`, but a forgotten member has a name, too. It gets another one if its own is given away."""
        known = (each for members in reversed(self._known) for each in members.identities.items())
        return next((name for name, other in known if other == node_id), None)

    def committed(self, commit_index: int) -> MemberSet:
        """The last configuration known to be committed."""
        return next((members for members in reversed(self._known) if members.index <= commit_index), self._known[0])

    def note(self, entries: Iterable[Entry]) -> bool:
        """Add any configurations found in new log entries. Returns whether there were any."""
        before = len(self._known)
        for entry in entries:
            if cmd.is_configuration(entry.command) and entry.index > self.current.index:
                configuration = cmd.decode_at(entry.index, entry.command)
                if isinstance(configuration, Configuration):
                    self.current = MemberSet.of(entry.index, configuration)
                    self._known.append(self.current)
        return len(self._known) != before

    def cut(self, index: int) -> bool:
        """Drop the configurations at `index` and above, whose entries were truncated. Returns whether there were
        any."""
        before = len(self._known)
        self._known = [self._known[0], *(m for m in self._known[1:] if m.index < index)]
        self.current = self._known[-1]
        return len(self._known) != before

    def adopt(self, committed: MemberSet, commit_index: int) -> bool:
        """Adopt a configuration that another member knows to be committed (rule 4). Returns whether it was new."""
        if committed.index <= self.committed(commit_index).index:
            return False
        self._known = [committed, *(members for members in self._known if members.index > committed.index)]
        self.current = self._known[-1]
        return True

    def holds(self, members: MemberSet) -> bool:
        """Whether `members` is one of these configurations."""
        return members in self._known

    def applied(self, index: int) -> MemberSet | None:
        """Drop the configurations that are obsolete now that all entries up to `index` are applied.

        Returns the newly applied configuration, or None if the applied one has not changed.
        """
        if len(self._known) == 1 or (applied := self.committed(index)) is self._known[0]:
            return None
        del self._known[: self._known.index(applied)]
        return applied


# -- state ------------------------------------------------------------------------------------------------------------
#
# The state that all parts of the engine share (Raft, figure 2, "State").


class Role(Enum):
    """The roles of a node (Raft 5.1)."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


LEADER = Role.LEADER
"""`Role.LEADER` as a constant, because looking up a member of an `Enum` is slow."""


class RaftState:
    """The state of one node. All parts of the engine read it. The comments say which part writes each attribute.

    Invariants: `commit_index` and `term` never decrease. `last_applied <= commit_index <= log.last_index`.
    """

    def __init__(
        self, store: Store, options: Options, clock: Callable[[], float], rng: random.Random, directory: Path,
        listener: EngineListener,
    ) -> None:  # fmt: skip
        """Initialize the state from this node's store, which is in `directory`."""
        self.store = store
        self.log = store.log
        self.directory = directory
        self.own_address = store.identity.address
        self.options = options
        self.clock = clock
        self.rng = rng
        self.listener = listener
        self.log_throttle = LogThrottle(self.own_address)
        # Written by `Elections`. `leader` is a name, or None if the leader is unknown.
        self.term = store.term
        self.voted_for = store.voted_for
        self.role = Role.FOLLOWER
        self._committed_in = -1  # the last term known to have a committed entry
        self.leader: str | None = None
        # Written by the modules `replication` and `install_snapshot`, and by the engine.
        self.commit_index = max(store.committed, store.applied.index)
        # Written by the engine.
        self.last_applied = store.applied.index
        # Written by `ReplicatedLog` and the engine.
        self.configurations = Configurations(
            MemberSet.of(store.members.index, store.members), store.log.entries_from(store.applied.index + 1, 1 << 62)
        )
        self.address = self.configurations.own_name(store.identity.node_id) or self.own_address
        """This node's name among the members. It differs from `own_address` if the node has moved."""
        self.peers: dict[str, Peer] = {}
        self.fitness: Fitness | None = None
        """How well this node could lead. Written by `Handover`."""
        self.refuses_values = False
        """Whether the leader has reported that the cluster has no room for more values. Written by `Follower`."""
        self.failure_tolerance: int | None = None
        """How many more voters can be lost, as the leader has counted. Written by `FailureTolerance` and `Follower`."""

    def warn(self, about: str, text: str, level: int = logging.WARNING) -> None:
        """Log a message, at most once per minute for each subject. It calls members by their names, which are replaced
        by their addresses."""
        self.log_throttle.log(self.with_addresses(about), self.clock(), self.with_addresses(text), level)

    def address_of(self, name: str) -> str:
        """Return the address at which a member was last seen (see `raft.addresses`). Thread-safe."""
        if name == self.address:
            return self.own_address
        node_id = self.configurations.identity(name) or self.members.identities.get(name, "")
        return self.store.pins.addresses.get(node_id) or without_id(name)

    def shown(self) -> dict[str, str]:
        """Return what people know each member by, including the forgotten ones: its address. If another member was
        seen at that address since, it is a placeholder. Thread-safe."""
        members = self.members
        peers = self.peers.copy()
        moves = {node_id: number for number, node_id in enumerate(self.store.pins.addresses)}

        def claim(name: str) -> tuple[object, ...]:
            is_connected = name in peers and peers[name].connected
            moved = moves.get(members.identities.get(name, ""), -1)
            return name == self.address, is_connected, name in members.all, moved, name

        names: dict[str, str] = {}
        for name in sorted({self.address, *peers, *members.all, *members.identities}, key=claim, reverse=True):
            address = self.address_of(name)
            names[
                placeholder(address, members.identities.get(name) or str(len(names))) if address in names else address
            ] = name
        return {name: address for address, name in names.items()}

    def member_at(self, address: str) -> str | None:
        """Return the name of the member that people know by this address, or None if there is none. Thread-safe."""
        names = {shown: name for name, shown in self.shown().items()}
        return names.get(named_among(names, address))

    def with_addresses(self, text: str) -> str:
        """Return a text for people, in which the names of members are replaced by their addresses. Thread-safe."""
        return translated(text, self.shown())

    def changes(self) -> tuple[MemberChange, ...]:
        """Return the most recent automatic changes, with the present addresses of the members. Thread-safe."""
        shown = self.shown()
        return tuple(
            replace(
                each,
                address=each.address and shown.get(each.address, each.address),
                reason=translated(each.reason, shown),
            )
            for each in self.members.changes
        )

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader, as far as it knows."""
        return self.role is LEADER

    @property
    def leading_peer(self) -> Peer | None:
        """The leader of the current term, as a peer. None if the leader is unknown or is this node."""
        return None if self.leader is None else self.peers.get(self.leader)

    def round_trips(self) -> dict[str, float]:
        """Return the leader's recent round trip to each peer, in seconds. Other nodes have none. Thread-safe."""
        now = self.clock()
        peers = self.peers.copy()
        return {name: seconds for name, peer in peers.items() if (seconds := peer.round_trip.seconds(now)) is not None}

    def delays(self) -> dict[str, tuple[float, float]]:
        """Return, for each peer that has lately been slow, the longest wait for it and the seconds since then."""
        now = self.clock()
        peers = self.peers.items()
        return {name: (peer.delay, ago) for name, peer in peers if (ago := now - peer.delayed_at) < DELAYS_KEPT}

    def has_room(self, size: int = 0) -> bool:
        """Whether the cluster can store `size` more bytes of values: a majority of the voters must have room on disk.

        A follower relies on what the leader last told it. Raises `StorageError` if this node's database fails.
        """
        if self.role is not LEADER:
            return not self.refuses_values
        full = set() if self.store.has_room(size) else {self.address}
        for peer in self.peers.values():  # a comprehension would cost an extra function call
            if peer.disk_full:
                full.add(peer.address)
        if not full:
            return True
        voters = self.configurations.current.voters
        return 2 * len(voters & full) < len(voters)

    @property
    def members(self) -> MemberSet:
        """The configuration in force."""
        return self.configurations.current

    @property
    def committed_members(self) -> MemberSet:
        """The last configuration known to be committed."""
        return self.configurations.committed(self.commit_index)

    @property
    def committed_in_term(self) -> bool:
        """Whether an entry of the current term is committed. Until one is, even the leader may not know which entries
        are committed (5.4.2, thesis 6.4)."""
        if self._committed_in != self.term and self.log.term_at(self.commit_index) == self.term:
            self._committed_in = self.term  # this remains true for the rest of the term
        return self._committed_in == self.term


# -- quorum rounds ----------------------------------------------------------------------------------------------------
#
# Numbers the rounds of messages that a leader sends, and records which rounds a majority has answered.
#
# An answer does not count if the member that sent it has seen a higher term. So if a majority has answered a round, no
# leader of a higher term had been elected when that round began (thesis 6.4, step 3).


class QuorumRounds:
    """The rounds of one kind of message, numbered from 1. Numbers are never reused, not even in another term."""

    def __init__(self, state: RaftState) -> None:
        self._state = state
        # (number, start time) of each round that no majority has answered yet
        self._open: deque[tuple[int, float]] = deque()
        self.answered: dict[Peer, int] = {}
        """The highest round that each peer has answered. Has no entry for a peer that has not answered any."""
        self.number = 0
        """The number of the most recent round."""
        self.began_at = -inf
        """When the most recent round began, on this node's clock; `-inf` if none has begun since `reset`."""
        self.confirmed = 0
        """The most recent round that a majority has answered."""
        self.confirmed_at = -inf
        """When the round `confirmed` began, on this node's clock; `-inf` if none was confirmed since `reset`."""
        self.quickest: frozenset[str] = frozenset()
        """The voters whose answers made up the majority for round `confirmed`."""

    def reset(self) -> None:
        """Forget all answers, because this node has become leader or has stepped down."""
        self._open.clear()
        self.answered.clear()
        self.quickest = frozenset()
        self.began_at = -inf
        self.confirmed_at = -inf

    def begin(self, now: float) -> int:
        """Begin a round, and return its number."""
        self.number += 1
        self.began_at = now
        self._open.append((self.number, now))
        return self.number

    def waited(self, now: float) -> float:
        """Return the age of the oldest round that no majority has answered yet, or 0."""
        return now - self._open[0][1] if self._open else 0.0

    def answer(self, peer: Peer, number: int) -> None:
        """Record that a peer has answered this round, which also confirms all earlier ones. Does nothing if no such
        round has begun."""
        if self.answered.get(peer, 0) < number <= self.number:
            self.answered[peer] = number
            self.count()

    def count(self) -> None:
        """Update `confirmed` from the answers of the current voters."""
        state = self._state
        while self._open:
            number, began = self._open[0]
            answered = {peer.address for peer in state.peers.values() if self.answered.get(peer, 0) >= number}
            members = state.configurations.current
            if not members.is_majority({state.address} | answered):
                break
            self._open.popleft()
            self.confirmed = number
            self.confirmed_at = began
            self.quickest = members.voters & answered
