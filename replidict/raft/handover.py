"""Moves leadership away from a slow leader, and towards the members with the highest `leader_priority`.

Every write goes through the leader, so a leader with a busy interpreter, a slow disk or a slow link slows down the
whole cluster.

Rules:

1. Each follower tells the leader its `Fitness` with every acknowledgement. Nodes that lag behind, are closing, have a
   full disk or reach fewer members than the leader are never chosen.
2. Priority 0 beats speed, and speed beats the other priorities (see `choose`).
3. The reason for a transfer must hold for `STEADY` seconds, except that a leader with priority 0 hands over at once. A
   slow disk must still be slow in a commit after that time, because an idle node has only old measurements.
   A large commit of several entries may take longer in proportion, because an overloaded leader writes more at once
   than its followers. That doesn't apply to a leader that is `DISK_BOUND`: its slow disk makes its commits large.
4. A node that has handed over, except for a priority, *rests*: it is not chosen for `REST` seconds. Leading may be
   what made it slow. The rest doubles with each recent handover in the cluster, whoever made it, so that a load that
   follows the leader doesn't keep leadership moving.
5. A leader that loses leadership again and again, for instance because its program pauses, must not get it back each
   time by its priority. From the second recent loss on, its priority counts as at most 1 for `REST` seconds, which
   double with each repeat. Unlike a node that rests, it can still take over from a tie-breaker or a slow leader.
6. The leader also hands over to a voter that reaches more members, or that has proved to have much faster links (see
   `raft.slow_links`). A member on a slow link takes over only from a tie-breaker.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Mapping
from enum import Enum
from math import exp, inf

import msgspec

from replidict.protocol.peer_messages import Fitness
from replidict.raft.digest_comparison import DigestComparison
from replidict.raft.peer import Peer
from replidict.raft.reconfiguration import LeadershipTransfer
from replidict.raft.slow_links import SlowLinks
from replidict.raft.state import RaftState
from replidict.runtime.logging_thread import Logger

logger = Logger(__name__)

CHECK_EVERY = 0.25
STEADY = 3.0
"""The leader compares itself with the others every `CHECK_EVERY` seconds, and acts after `STEADY` seconds (rule 3)."""

RETRY_AFTER = 10.0
"""How long the leader waits after a transfer that failed, in seconds. Each attempt holds up writes."""

REST = 60.0
MOST_DOUBLINGS = 6
"""The first rest lasts `REST` seconds, and the longest about an hour (rule 4)."""

FORGET_AFTER = 600.0
"""A handover or a loss is no longer recent this many seconds after the rest that followed it has ended."""

COMMITS = 7
"""The wait for the disk is the median of this many commits."""

SMALL_COMMIT = 256 * 1024
"""Up to this many bytes, the time of a commit hardly depends on its size (rule 3)."""

DISK_BOUND = 0.75
"""A node that spends more than this share of its time in commits is limited by its disk (rule 3). The leader in
`benchmarks.overload`, which is limited by its processor, spends up to half."""

GIL_WAITS = 3
"""About how often a node has to get the GIL back during one write."""

MARGIN = 0.005
"""A node is clearly slower than another if its delay is twice as long, plus this many seconds."""

BACKLOG = 1000
"""A follower that has more than this many committed entries left to apply is not up to date."""

TRANSFER_TRIPS = 4
"""How many round trips a transfer may take on a slow link, where it waits behind the entries in flight."""


class Reason(Enum):
    """Why a leader hands over."""

    TIE_BREAKER = "it has leader_priority=0"
    SLOW = "it is slow"
    PRIORITY = "that member has a higher leader_priority"
    REACH = "that member reaches more members"
    SLOW_LINKS = "its links to the other members are slow"


_PRIORITIES = Reason.TIE_BREAKER, Reason.PRIORITY


def is_clearly_slower(delay: float, other: float) -> bool:
    """Whether the first of two delays is much longer than the second."""
    return delay > 2 * other + MARGIN


def _able(own: Fitness, others: Mapping[str, Fitness]) -> Mapping[str, Fitness]:
    """Leave out the tie-breakers, unless there is nobody else and the leader is one, too."""
    return {address: each for address, each in others.items() if each.priority} or ({} if own.priority else others)


def _fittest(able: Mapping[str, Fitness]) -> str:
    fastest = min(each.delay for each in able.values())
    fast = [address for address, each in able.items() if not is_clearly_slower(each.delay, fastest)]
    return max(sorted(fast), key=lambda address: (able[address].priority, -able[address].delay))


def choose(own: Fitness, others: Mapping[str, Fitness]) -> tuple[str, Reason] | None:
    """Return the address of the voter that should take over from the leader, and why. None if the leader should
    stay."""
    able = _able(own, others)
    if not able:
        return None
    most_links = max(each.links for each in able.values())
    address = _fittest({address: each for address, each in able.items() if each.links == most_links})
    best = able[address]
    if best.priority and not own.priority:
        return address, Reason.TIE_BREAKER
    if best.links > own.links:
        return address, Reason.REACH
    if is_clearly_slower(own.delay, best.delay):
        return address, Reason.SLOW
    # Leave a gap to "clearly slower", or the next leader might hand over again at once.
    if best.priority > own.priority and not is_clearly_slower(1.5 * best.delay, own.delay):
        return address, Reason.PRIORITY
    return None


class Handover:
    """Keeps this node's `Fitness` up to date and, on the leader, starts automatic transfers."""

    def __init__(
        self,
        state: RaftState,
        transfer: LeadershipTransfer,
        digest_comparison: DigestComparison,
        slow_links: SlowLinks,
        priority: int,
        gil_wait: Callable[[], float],
    ) -> None:
        """`gil_wait` returns how long this node waits for the program's computing threads, in seconds."""
        self._state = state
        self._transfer = transfer
        self._digest_comparison = digest_comparison
        self._slow_links = slow_links
        self.priority = priority
        self._gil_wait = gil_wait
        self._commit_times = deque([0.0] * COMMITS, COMMITS)
        self._last_commit_at = -inf
        self._disk_share = 0.0  # the share of time spent in commits, as a moving average over `STEADY` seconds
        self._closing = False
        self._check_at = -inf
        self._retry_at = -inf
        self._rest_until = -inf
        self._handovers = 0  # how many recent handovers this node knew of when it last handed over, with its own
        self._leads = False  # as of the last tick
        self._losses = 0  # how often this node has recently lost leadership without handing over (rule 5)
        self._preferred_from = -inf
        self._committed = 0  # the commit index at the previous check
        self._pending: tuple[Reason, float] | None = None  # a reason for a transfer, and when it will be steady
        self._begun_for: Reason | None = None  # the reason for the transfer in progress; None if it was requested

    def note_commit(self, seconds: float) -> None:
        """Record how long a commit to this node's disk took."""
        now = self._state.clock()
        self._commit_times.append(seconds)
        self._disk_share = self._disk_share * exp((self._last_commit_at - now) / STEADY) + seconds / STEADY
        self._last_commit_at = now

    @property
    def disk_wait(self) -> float:
        """How long this node's recent commits took, in seconds. Any thread may read this."""
        return sorted(self._commit_times.copy())[COMMITS // 2]

    @property
    def slowest_commit(self) -> float:
        """How long the slowest of this node's recent commits took, in seconds."""
        return max(self._commit_times)

    def decline(self) -> None:
        """Ask not to be chosen any more, because this node is closing. Any thread may call this."""
        self._closing = True
        if (fitness := self._state.fitness) is not None:
            self._state.fitness = msgspec.structs.replace(fitness, willing=False)

    def tick(self) -> None:
        """Do what is due. Call this before `LeadershipTransfer.tick`, which forgets a transfer that has ended."""
        state = self._state
        now = state.clock()
        if self._transfer.target is None:
            self._begun_for = None
            if self._leads and not state.is_leader:
                self._on_lost(now)
        elif not state.is_leader:
            self._on_handed_over(now)
        self._leads = state.is_leader
        if now >= self._check_at:
            self._check_at = now + CHECK_EVERY
            own = self._fitness(now)
            state.fitness = own
            if state.is_leader and state.peers and state.committed_in_term and self._transfer.target is None:
                self._consider(own, now)
            else:
                self._pending = None
            self._committed = state.commit_index

    def _on_handed_over(self, now: float) -> None:
        self._check_at = -inf
        self._retry_at = -inf
        if self._begun_for not in _PRIORITIES:
            known = [peer.fitness.handovers for peer in self._state.peers.values() if peer.fitness is not None]
            before = min(max([self._handovers, *known]), MOST_DOUBLINGS)
            self._handovers = before + 1
            self._rest_until = now + REST * 2**before

    def _on_lost(self, now: float) -> None:
        before = self._losses if now < self._preferred_from + FORGET_AFTER else 0
        seconds = REST * 2 ** min(before - 1, MOST_DOUBLINGS) if before else 0.0
        self._losses = before + 1
        self._preferred_from = now + seconds
        if seconds and self.priority > 1:
            logger.warning(
                "%s: has lost leadership again, so its leader_priority=%d counts as 1 for %.0f s",
                self._state.own_address, self.priority, seconds,
            )  # fmt: skip

    def _fitness(self, now: float) -> Fitness:
        state = self._state
        if now >= self._rest_until + FORGET_AFTER:
            self._handovers = 0
        return Fitness(
            priority=self.priority if now >= self._preferred_from else min(self.priority, 1),
            delay=self.disk_wait + GIL_WAITS * self._gil_wait(),
            willing=not self._closing
            and now >= self._rest_until
            and state.commit_index - state.last_applied <= BACKLOG,
            links=sum(peer.connected for peer in state.peers.values()),
            handovers=self._handovers,
        )

    def _consider(self, own: Fitness, now: float) -> None:
        """Leader: start a transfer if there has been a reason for long enough (rule 3)."""
        better_linked = self._slow_links.check(now)
        others = {
            peer.address: peer.fitness
            for peer in self._state.peers.values()
            if peer.fitness is not None and self._is_healthy(peer, peer.fitness, own, now)
        }
        if better_linked and self._leave_slow_links(_able(own, others), better_linked, now):
            return
        if (chosen := choose(own, others)) is None:
            self._pending = None
            return
        address, reason = chosen
        if self._pending is None or self._pending[0] is not reason:
            self._pending = reason, now + (0.0 if reason is Reason.TIE_BREAKER else STEADY)
        steady_at = self._pending[1]
        if now < max(steady_at, self._retry_at):
            return
        why = self._why_slow(others[address], steady_at) if reason is Reason.SLOW else reason.value
        if why is not None:
            self._begin(address, reason, why, now)

    def _leave_slow_links(self, able: Mapping[str, Fitness], better_linked: set[str], now: float) -> bool:
        """Hand over to one of the voters with faster links, if possible (rule 6). Returns whether it was."""
        able = {address: each for address, each in able.items() if address in better_linked}
        if not able or now < self._retry_at:
            return False
        waited = self._slow_links.majority_wait
        why = f"{Reason.SLOW_LINKS.value}: a majority takes {waited:.2f} s to answer"
        self._begin(_fittest(able), Reason.SLOW_LINKS, why, now)
        self._transfer.extend(min(TRANSFER_TRIPS * waited, RETRY_AFTER))
        return True

    def _begin(self, address: str, reason: Reason, why: str, now: float) -> None:
        state = self._state
        if self._transfer.begin(address):
            self._pending = None
            self._begun_for = reason
            self._retry_at = now + RETRY_AFTER
            level = logging.INFO if reason in _PRIORITIES else logging.WARNING
            logger.log(
                level, "%s: hands leadership over to %s, because %s", state.own_address, state.address_of(address), why
            )

    def _why_slow(self, other: Fitness, steady_at: float) -> str | None:
        """Return what makes this node slower than another, or None if only old or large commits say so (rule 3)."""
        gil_wait = self._gil_wait()
        disk_wait = self.disk_wait
        # A commit includes a wait for the GIL, so the disk is blamed only if it takes much longer than that.
        if disk_wait <= GIL_WAITS * gil_wait:
            return f"{Reason.SLOW.value}: other threads keep the GIL for {gil_wait * 1e3:.0f} ms at a time"
        latest = self._commit_times[-1]
        if self._disk_share <= DISK_BOUND:
            store = self._state.store
            # A follower may write the same entries in several commits, but never splits an entry.
            parts = min(store.last_commit_bytes / SMALL_COMMIT, store.last_commit_entries)
            latest /= max(parts, 1)
        if self._last_commit_at >= steady_at and is_clearly_slower(latest, other.delay):
            return f"{Reason.SLOW.value}: its disk takes {disk_wait * 1e3:.0f} ms to sync a write"
        return None

    def _is_healthy(self, peer: Peer, fitness: Fitness, own: Fitness, now: float) -> bool:
        """Whether a peer may be chosen (rule 1)."""
        state = self._state
        return (
            fitness.willing
            and fitness.links >= own.links
            and peer.address in state.members.voters
            and peer.connected
            and peer.heard_at > now - state.options.election_timeout
            and peer.progress.match_index >= self._committed
            and not peer.disk_full
            and not (own.priority and self._slow_links.is_late(peer))
            and peer.address not in self._digest_comparison.differing
        )
