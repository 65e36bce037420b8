"""Divides a node's memory between the dict and the caches, and keeps the members' limits in the log.

Rules:

1. A member's limit is its `Options.max_dict_bytes`, or else a share of the memory that it may use. It tells its peers
   in the report on its links.
2. The leader appends the limits of all members whenever they differ from those in the state. An absent member keeps
   its last limit until it is removed, because it must be able to come back and catch up.
3. While a member installs a snapshot, it holds the keys that have changed twice. That may be all of them, so its share
   is less than half. A node without an address never gets a snapshot.
4. The watch history may also use the room that the dict doesn't need yet. So on a small machine, it is shorter than its
   default only while the dict is large.
5. The leader appends the limits right after the entry that raises the level or begins a term, if all members have
   reported by then. So no write slips in between, where it would be checked against an old limit or none.
"""

from dataclasses import replace
from math import inf

from replidict.fsm import commands as cmd
from replidict.fsm.size.limit import SizeLimit
from replidict.fsm.size.total import size_of
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy.proposals import Proposals
from replidict.local_copy.watch_history import History
from replidict.node.memory_guard import SMALL_HISTORY, SMALL_LOG, MemoryGuard
from replidict.options import NO_NETWORK, MiB, Options
from replidict.raft.engine import Engine
from replidict.runtime.logging_thread import Logger
from replidict.runtime.memory import memory_left

logger = Logger(__name__)

RESERVE = 128 * MiB
"""The memory that is set aside for the interpreter, the stacks of its threads, and the buffers for disk and network."""

LOG_RESERVE = 32 * MiB
"""The most that is set aside for log entries: the cached ones, and those that the state table doesn't include yet."""

HISTORY_SHARE = 1 / 16
"""The share of the memory for the watch history of a full dict (rule 4)."""

LOG_SHARE = 1 / 32
"""The share of the memory for log entries."""

SHARE = 0.45
"""The dict's share of the remaining memory, if the node has an address (rule 3)."""

SHARE_ALONE = 0.7
"""The dict's share of the remaining memory, if the node has no address (rule 3)."""

LEAST_SHARE = 1 / 8
"""The dict's share of all memory if there is too little for `RESERVE`."""

WARN_AT = 0.8
"""The node logs a warning when the dict reaches this share of its limit."""

WARN_AGAIN_BELOW = 0.7
"""The warning can be repeated once the dict has been below this share."""


def with_size_limit(options: Options, memory: int, address: str) -> Options:
    """Return the options with `max_dict_bytes` set for a node that may use `memory` bytes."""
    if options.max_dict_bytes is not None:
        return options
    return replace(options, max_dict_bytes=_default_limit(options, memory, address))


def _default_limit(options: Options, memory: int, address: str) -> int:
    """Return the dict's share of the `memory` bytes that are left after a reserve and the caches."""
    caches = min(options.history_bytes, memory * HISTORY_SHARE) + min(LOG_RESERVE, memory * LOG_SHARE)
    share = (memory - RESERVE - caches) * (SHARE_ALONE if address == NO_NETWORK else SHARE)
    return min(int(max(share, memory * LEAST_SHARE)), 2**40 - 1)


class LimitKeeper:
    """Puts the members' limits into the log, and warns when the dict gets full. For the node's thread."""

    def __init__(
        self,
        engine: Engine,
        machine: StateMachine,
        history: History,
        proposals: Proposals,
        memory: int | None,
    ) -> None:
        """`memory` is how many bytes this process may use, if that is known."""
        self._engine = engine
        self._machine = machine
        self._history = history
        self._memory = memory
        self._proposed: tuple[int, dict[str, int]] = (0, {})  # the term, and the limits that were proposed in it
        self._has_warned = False
        self._refusals_seen = 0
        self._proposals = proposals
        self._normal_log_bytes = engine.log.most_memory
        self._normal_table_bytes = engine.state.store.table.most_bytes
        name = "this node" if engine.address == NO_NETWORK else f"the node {engine.address}"
        self._guard = MemoryGuard(name, memory or 0, memory_left)

    @property
    def is_outdated(self) -> bool:
        """Whether this node's `max_dict_bytes` differs from the limit that the replicated state has for it."""
        state = self._engine.state
        machine = self._machine
        logged = None if machine.size_limit is None else machine.size_limit.members.get(state.address)
        return state.options.max_dict_bytes != logged

    def next_deadline(self) -> float:
        """Return when to measure the free memory, at the latest. An idle node does that once per heartbeat at most."""
        if self._memory is None:
            return inf
        return max(self._guard.measure_at, self._engine.clock() + self._engine.state.options.heartbeat)

    def step(self) -> None:
        """Propose the limits if they have changed, and warn if the dict is full or nearly so."""
        engine = self._engine
        if engine.state.is_leader and engine.transfer.target is None:
            self._propose()
        size = size_of(self._machine)
        refusals = self._machine.refused_as_full
        self.fit_memory(size)
        if (limit := self._machine.size_limit) is None:
            return
        if refusals > self._refusals_seen and engine.state.is_leader:
            engine.state.warn("a full dict", f"a write was refused with DictFull: {self._describe(size, limit)}")
        self._refusals_seen = refusals
        if size < WARN_AGAIN_BELOW * limit.bytes:
            self._has_warned = False
        elif size >= WARN_AT * limit.bytes and not self._has_warned:
            self._has_warned = True
            logger.warning("%s: %s", engine.address, self._describe(size, limit))

    def fit_memory(self, size: int) -> None:
        """Size the caches for a dict of `size` bytes: the watch history may use the room that the dict doesn't need
        yet. If memory is short, shrink the caches, and refuse large writes."""
        engine = self._engine
        guard = self._guard
        memory = self._memory
        if memory is None:
            return
        options = engine.state.options
        history_bytes = options.history_bytes
        if history_bytes == Options.history_bytes:  # otherwise the program has chosen it
            unused_bytes = max(_default_limit(options, memory, engine.address) - size, 0)
            history_bytes = min(history_bytes, int(memory * HISTORY_SHARE) + unused_bytes)
        guard.step(engine.clock(), size)
        self._history.most_bytes = min(history_bytes, SMALL_HISTORY) if guard.is_short else history_bytes
        engine.log.most_memory = min(self._normal_log_bytes, SMALL_LOG) if guard.is_short else self._normal_log_bytes
        engine.state.store.table.most_bytes = SMALL_LOG if guard.is_short else self._normal_table_bytes
        engine.state.store.journal.is_memory_short = guard.is_short
        self._proposals.largest_write = guard.largest_write
        self._proposals.out_of_memory = guard.refusal

    def _describe(self, size: int, limit: SizeLimit) -> str:
        smallest = [self._engine.address_of(name) for name, each in limit.members.items() if each == limit.bytes]
        return (
            f"the dict is {100 * size // limit.bytes}% full, with {size:,} of at most {limit.bytes:,} bytes. Writes "
            "that would take it past that are refused. Delete keys, or give more memory or a higher max_dict_bytes to "
            + ("this node" if smallest == [NO_NETWORK] else ", ".join(smallest))
        )

    def _propose(self) -> None:
        """As the leader, append the members' `max_dict_bytes` to the log, if they differ from the limits that are
        already in the log."""
        engine = self._engine
        state = engine.state
        # The log has the limits that this leader has proposed in this term, or else those that were last applied.
        proposal_term, logged_limits = self._proposed
        if proposal_term != state.term:
            logged_limits = {} if self._machine.size_limit is None else self._machine.size_limit.members
        reported_limits = {peer.address: peer.report.max_dict_bytes for peer in engine.peers.values() if peer.report}
        reported_limits[state.address] = state.options.max_dict_bytes or 0
        latest_limits = logged_limits | reported_limits  # an absent member keeps its last limit
        limits = {name: latest_limits[name] for name in sorted(state.members.all) if latest_limits.get(name)}
        # Until an entry of this term is applied, the log may have later limits than `logged_limits`.
        is_unsure = proposal_term != state.term and state.log.term_at(state.last_applied) != state.term
        all_have_reported = state.members.all <= reported_limits.keys()
        # While unsure, propose only a change that is based on reports from all members.
        if is_unsure and (limits == logged_limits or not all_have_reported):
            return
        if limits != logged_limits:
            engine.propose(cmd.encode(cmd.SetLimits(limits)))
        self._proposed = (state.term, limits)
