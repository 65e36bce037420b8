"""Moves leadership away from a slow leader, and towards the members with the highest `leader_priority`.

Every write goes through the leader, so a leader with a busy interpreter, a slow disk or a slow link slows down the
whole cluster.

Rules:

1. Each follower tells the leader its `Fitness` with every acknowledgement. Nodes that lag behind, are closing, have a
   full disk or reach fewer members than the leader are never chosen.
2. A node with priority 0 (a *tie-breaker*) takes over only if no other node can, or if it alone reaches some voter.
   It hands back as soon as rules 1 and 4 allow. Among the others, speed matters more than priority (see `choose`).
3. The reason for a transfer must hold for `STEADY` seconds, except that a leader with priority 0 hands over at once.
   A slow disk must still be slow in a commit after that time, because an idle node has only old measurements. Commits
   that are slow only because they are large don't count (see `RecentCommits.batching`).
4. A node that has handed over, except for a priority, *rests*: it is not chosen for `REST` seconds. Leading may be
   what made it slow. The rest doubles with each recent handover in the cluster, whoever made it, so that a load that
   follows the leader doesn't keep leadership moving.
5. A leader that loses leadership again and again, for instance because its program pauses, must not get it back each
   time by its priority. From the second recent loss on, its priority counts as at most 1 for `REST` seconds, which
   double with each repeat. Unlike a node that rests, it can still take over from a tie-breaker or a slow leader.
6. The leader also hands over to a voter that reaches more members, or that has proved to have much faster links (see
   `raft.policy.slow_links`). A member on a slow link takes over only from a tie-breaker.

`HandoverJudge` decides, and `Handover` connects it to the node. `tests/raft/handover_situations.py` has a table of
situations and their verdicts.
"""

import logging
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from enum import Enum
from math import exp, inf
from typing import NamedTuple

import msgspec

from replidict.messages.peer_messages import Fitness
from replidict.raft.digest_comparison import DigestComparison
from replidict.raft.leadership_transfer import LeadershipTransfer
from replidict.raft.peer import Peer
from replidict.raft.policy.slow_links import SlowLinks
from replidict.raft.state import RaftState
from replidict.runtime.logging_thread import Logger

logger = Logger(__name__)

CHECK_EVERY = 0.25
"""How often the leader compares itself with the others, in seconds."""

STEADY = 3.0
"""For how many seconds a reason must hold before the leader acts on it."""

RETRY_AFTER = 10.0
"""How long the leader waits after a transfer that failed, in seconds. Each attempt holds up writes."""

REST = 60.0
"""For how many seconds a node that has handed over is not chosen again (its *rest*), the first time."""

MOST_DOUBLINGS = 6
"""How often the rest may double. The longest one lasts about an hour."""

FORGET_AFTER = 600.0
"""A handover or a loss is no longer recent this many seconds after the rest that followed it has ended."""

COMMITS = 7
"""How many of its latest commits a node judges its disk by."""

SMALL_COMMIT = 256 * 1024
"""Up to this many bytes, the time of a commit hardly depends on its size (rule 3)."""

DISK_BOUND = 0.75
"""A node that spends more than this share of its time in commits is limited by its disk (rule 3). The leader in
`benchmarks.overload`, which is limited by its processor, spends up to half."""

GIL_WAITS = 3
"""About how often a node has to get the GIL back during one write."""

MARGIN = 0.005
"""A node is clearly slower than another if its delay is twice as long, plus this many seconds."""

HEADROOM = 1.5
"""A voter takes over for its priority only if it would not be clearly slower even with this many times its delay."""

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
"""The reasons that come from `leader_priority`, and say nothing against the leader's health."""


class Choice(NamedTuple):
    """To whom the leader hands over, and why."""

    address: str
    reason: Reason
    details: str = ""
    """The measurement behind the reason, for the log."""


def is_clearly_slower(delay: float, other: float) -> bool:
    """Whether the first of two delays is much longer than the second."""
    return delay > 2 * other + MARGIN


def _no_faster_than(delay: float, fitness: Fitness) -> Fitness:
    return msgspec.structs.replace(fitness, delay=max(fitness.delay, delay))


def _candidates(own_fitness: Fitness, others: Mapping[str, Fitness]) -> Mapping[str, Fitness]:
    """Return the voters that may take over from a leader with `own_fitness`.

    A tie-breaker (priority 0) should not lead. So it is a candidate only if the leader and all others are tie-breakers,
    or if it reaches more members than a regular leader.
    """
    regular_voters = {address: each for address, each in others.items() if each.priority != 0}
    if own_fitness.priority == 0:
        return regular_voters or others
    return regular_voters | {address: each for address, each in others.items() if each.links > own_fitness.links}


def _fittest(candidates: Mapping[str, Fitness]) -> str:
    """Return the address of the best candidate. Those that are clearly slower than the fastest one are out. Among the
    rest, the highest priority wins, then the shortest delay, then the lowest address."""

    def rank(address: str) -> tuple[int, float]:
        fitness = candidates[address]
        return fitness.priority, -fitness.delay

    shortest = min(each.delay for each in candidates.values())
    fast = [address for address, each in candidates.items() if not is_clearly_slower(each.delay, shortest)]
    return max(sorted(fast), key=rank)


def choose(own_fitness: Fitness, others: Mapping[str, Fitness]) -> Choice | None:
    """Return which of the `others` would be a better leader than this node at this moment, and why. None if there is
    none. Only the fittest of the voters that are connected to the most members is compared with this node."""
    candidates = _candidates(own_fitness, others)
    if not candidates:
        return None
    most_links = max(each.links for each in candidates.values())
    best_linked = {address: each for address, each in candidates.items() if each.links == most_links}
    address = _fittest(best_linked)
    best = candidates[address]
    if own_fitness.priority == 0 and best.priority != 0:
        return Choice(address, Reason.TIE_BREAKER)
    if best.links > own_fitness.links:
        return Choice(address, Reason.REACH)
    if is_clearly_slower(own_fitness.delay, best.delay):
        return Choice(address, Reason.SLOW)
    # A successor that is almost too slow might hand leadership back at once. So it must have some speed to spare.
    is_fast_enough = not is_clearly_slower(HEADROOM * best.delay, own_fitness.delay)
    if best.priority > own_fitness.priority and is_fast_enough:
        return Choice(address, Reason.PRIORITY)
    return None


def _choose_for_links(
    own_fitness: Fitness, others: Mapping[str, Fitness], better_linked: Collection[str]
) -> Choice | None:
    """Return the fittest of the voters that have proved to have faster links, or None if there is none (rule 6)."""
    candidates = _candidates(own_fitness, others)
    faster = {address: each for address, each in candidates.items() if address in better_linked}
    if not faster:
        return None
    return Choice(_fittest(faster), Reason.SLOW_LINKS)


class RecentCommits:
    """The latest commits to a node's disk."""

    def __init__(self) -> None:
        self.last_at = -inf
        """When the last one ended."""
        self.count = 0
        self._seconds = deque([0.0] * COMMITS, COMMITS)
        self._sizes = deque([(0, 0)] * COMMITS, COMMITS)  # bytes and entries
        self._time_share = 0.0  # the share of time spent in commits, as a moving average over `STEADY` seconds

    def note(self, began: float, ended: float, size: int, entries: int) -> None:
        """Record a commit of so many log entries, which have `size` bytes in total."""
        seconds = ended - began
        self._seconds.append(seconds)
        self._sizes.append((size, entries))
        # An exponential moving average: the earlier commits count for less, the more time has passed since the last.
        decay = exp((self.last_at - ended) / STEADY)
        self._time_share = self._time_share * decay + seconds / STEADY
        self.last_at = ended
        self.count += 1

    @property
    def median(self) -> float:
        """How long a typical commit took, in seconds. Any thread may read this."""
        return sorted(self._seconds.copy())[COMMITS // 2]

    @property
    def slowest(self) -> float:
        """How long the slowest commit took, in seconds."""
        return max(self._seconds)

    @property
    def latest(self) -> float:
        """How long the last commit took, in seconds."""
        return self._seconds[-1]

    @property
    def batching(self) -> float:
        """The factor by which these commits may be slow only because they are large. It is at least 1.

        An overloaded leader writes many entries in one commit, while a follower writes them in several small ones. To
        compare their disks fairly, divide the time of the leader's commit by this factor: the number of small commits
        into which a follower might split the largest one.
        """
        if self._time_share > DISK_BOUND:
            return 1  # the commits are large because the disk is slow, so their size is no excuse
        parts = [min(size / SMALL_COMMIT, entries) for size, entries in self._sizes]  # an entry is never split
        return max(1.0, *parts)


class HandoverJudge:
    """Decides whether the leader hands over. It has no access to the node: the measurements and the time are passed
    in."""

    def __init__(self, commits: RecentCommits) -> None:
        self._commits = commits
        self._reason: Reason | None = None  # the reason that the last check has found
        self._steady_at = inf  # when that reason will have held for long enough
        self._retry_at = -inf

    def decide(
        self,
        now: float,
        own_fitness: Fitness,
        others: Mapping[str, Fitness],
        better_linked: Collection[str],
        gil_wait: float,
    ) -> Choice | None:
        """Return the transfer to begin now, or None. Call this every `CHECK_EVERY` seconds.

        `own_fitness` is the leader's fitness, and `gil_wait` how long it waits for the GIL. `others` are the voters
        that may be chosen, and `better_linked` those that have proved to have faster links.
        """
        others = {address: self._comparable(each) for address, each in others.items()}
        may_begin = now >= self._retry_at  # after a transfer that failed, the next one has to wait
        choice = _choose_for_links(own_fitness, others, better_linked)
        if choice is not None and may_begin:
            return choice  # `SlowLinks` has already waited for this reason to last
        choice = self._steady_choice(now, own_fitness, others)
        if choice is None or not may_begin:
            return None
        if choice.reason is not Reason.SLOW:
            return choice
        why = self._why_slow(others[choice.address], gil_wait)
        if why is None:
            return None  # a closer look has not confirmed that this node is slow
        return choice._replace(details=why)

    def _comparable(self, fitness: Fitness) -> Fitness:
        """Return a voter's fitness. If the voter has just started, assume that its disk is no faster than this one."""
        return _no_faster_than(self._commits.median, fitness) if fitness.just_started else fitness

    def _steady_choice(self, now: float, own_fitness: Fitness, others: Mapping[str, Fitness]) -> Choice | None:
        """Look for a better leader, and keep track of how long the reason for it has held. Returns the choice once that
        is long enough (rule 3), and None until then."""
        choice = choose(own_fitness, others)
        if choice is None and own_fitness.just_started:
            # After few commits, this node's delay may be too short. Compare again, with none below its latest commit.
            latest = self._commits.latest
            others = {address: _no_faster_than(latest, each) for address, each in others.items()}
            choice = choose(_no_faster_than(latest, own_fitness), others)
        if choice is None:
            self.forget_reason()
            return None
        self._note_reason(choice.reason, now)
        if now < self._steady_at:
            return None
        return choice

    def _note_reason(self, reason: Reason, now: float) -> None:
        """If the reason differs from that of the last check, set the time until which it must keep holding."""
        if reason is self._reason:
            return
        self._reason = reason
        if reason is Reason.TIE_BREAKER:
            self._steady_at = now  # a node with priority 0 should not lead at all
        else:
            self._steady_at = now + STEADY

    def _why_slow(self, successor: Fitness, gil_wait: float) -> str | None:
        """Return, for the log, what makes this node slower than `successor`: the GIL or its disk.

        Returns None if the disk may not be slow after all, because the commits that took long are old, or were merely
        large (rule 3).
        """
        commits = self._commits
        # A commit includes a wait for the GIL, so the disk is blamed only if it takes much longer than that.
        if commits.median <= GIL_WAITS * gil_wait:
            return f"other threads keep the GIL for {gil_wait * 1e3:.0f} ms at a time"
        has_fresh_measurement = commits.last_at >= self._steady_at
        if not has_fresh_measurement:
            return None  # the disk may have recovered since the last commit
        seconds_per_small_commit = commits.latest / commits.batching
        if is_clearly_slower(seconds_per_small_commit, successor.delay):
            return f"its disk takes {commits.median * 1e3:.0f} ms to sync a write"
        return None

    def forget_reason(self) -> None:
        """Make the next reason wait for the full `STEADY` seconds."""
        self._reason = None

    def on_begun(self, now: float) -> None:
        """Note that a transfer has begun. Unless it succeeds, the next one has to wait."""
        self.forget_reason()
        self._retry_at = now + RETRY_AFTER

    def on_handed_over(self) -> None:
        """Note that a transfer has succeeded."""
        self._retry_at = -inf


@dataclass(eq=False, repr=False)
class Handover:
    """Keeps this node's `Fitness` up to date and, on the leader, starts automatic transfers."""

    _state: RaftState
    _transfer: LeadershipTransfer
    _digest_comparison: DigestComparison
    _slow_links: SlowLinks
    priority: int
    _gil_wait: Callable[[], float]
    """Returns how long this node waits for the program's computing threads, in seconds."""

    def __post_init__(self) -> None:
        self.commits = RecentCommits()
        self._judge = HandoverJudge(self.commits)
        self._closing = False
        self._check_at = -inf
        self._was_leader = False  # at the previous tick
        self._previous_commit_index = 0  # at the previous check
        self._begun_for: Reason | None = None  # the reason for the transfer in progress; None if it was requested
        self._rest_until = -inf  # until then, it refuses to take over
        self._handovers = 0  # the recent handovers in the cluster, up to and including this node's last one
        self._demoted_until = -inf  # until then, its priority counts as at most 1 (rule 5)
        self._losses = 0  # how often this node has recently lost leadership without handing over

    def decline(self) -> None:
        """Ask not to be chosen any more, because this node is closing. Any thread may call this."""
        self._closing = True
        if (fitness := self._state.fitness) is not None:
            self._state.fitness = msgspec.structs.replace(fitness, willing=False)

    def tick(self) -> None:
        """Notice if this node has stopped leading, and check its fitness every `CHECK_EVERY` seconds.

        Call this before `LeadershipTransfer.tick`, which forgets a transfer that has ended.
        """
        now = self._state.clock()
        self._notice_role_change(now)
        if now >= self._check_at:
            self._check(now)

    def _notice_role_change(self, now: float) -> None:
        """If this node has stopped leading, record that: as a handover if a transfer was in progress, and otherwise as
        a loss."""
        is_leader = self._state.is_leader
        is_transferring = self._transfer.target is not None
        if not is_transferring:
            self._begun_for = None
        if not is_leader:
            if is_transferring:
                self._on_handed_over(now)
            elif self._was_leader:
                self._on_lost(now)
        self._was_leader = is_leader

    def _check(self, now: float) -> None:
        """Publish this node's fitness. On a leader that is free to hand over, also look for a better leader."""
        state = self._state
        self._check_at = now + CHECK_EVERY
        if now >= self._rest_until + FORGET_AFTER:
            self._handovers = 0  # none of them is recent any more
        own_fitness = self._fitness(now)
        state.fitness = own_fitness
        if self._may_hand_over():
            self._consider_transfer(own_fitness, now)
        else:
            self._judge.forget_reason()
        self._previous_commit_index = state.commit_index

    def _may_hand_over(self) -> bool:
        """Whether this node leads other members, has committed an entry in its term, and has no transfer open."""
        state = self._state
        if not state.is_leader or not state.peers:
            return False
        return state.committed_in_term and self._transfer.target is None

    def _on_handed_over(self, now: float) -> None:
        """Note that a transfer has succeeded. Unless priorities caused it, accept no handover for a while."""
        self._check_at = -inf  # publish the new fitness at once
        self._judge.on_handed_over()
        if self._begun_for not in _PRIORITIES:
            self._begin_rest(now)

    def _begin_rest(self, now: float) -> None:
        """Refuse to take over for `REST` seconds, doubled for each recent handover that any member knows (rule 4)."""
        counts = [peer.fitness.handovers for peer in self._state.peers.values() if peer.fitness is not None]
        earlier_handovers = max([self._handovers, *counts])
        doublings = min(earlier_handovers, MOST_DOUBLINGS)
        self._handovers = doublings + 1  # including this one
        self._rest_until = now + REST * 2**doublings

    def _on_lost(self, now: float) -> None:
        """Count a loss of leadership that was no handover.

        From the second recent loss on, this node's priority counts as at most 1 for a while, so that it doesn't keep
        winning leadership back and losing it again. That time doubles with each further loss (rule 5).
        """
        earlier_losses_are_old = now >= self._demoted_until + FORGET_AFTER
        if earlier_losses_are_old:
            self._losses = 0
        self._losses += 1
        if self._losses == 1:
            self._demoted_until = now  # no demotion, but `FORGET_AFTER` counts from now
            return
        earlier_demotions = self._losses - 2  # the first demotion follows the second loss
        doublings = min(earlier_demotions, MOST_DOUBLINGS)
        seconds = REST * 2**doublings
        self._demoted_until = now + seconds
        if self.priority > 1:
            logger.warning(
                "%s: has lost leadership again, so its leader_priority=%d counts as 1 for %.0f s",
                self._state.own_address, self.priority, seconds,
            )  # fmt: skip

    def _fitness(self, now: float) -> Fitness:
        """Return how well this node could lead at the moment."""
        state = self._state
        is_demoted = now < self._demoted_until
        is_resting = now < self._rest_until
        is_behind = state.commit_index - state.last_applied > BACKLOG
        return Fitness(
            priority=min(self.priority, 1) if is_demoted else self.priority,
            delay=self.commits.median + GIL_WAITS * self._gil_wait(),
            willing=not (self._closing or is_resting or is_behind),
            links=sum(peer.connected for peer in state.peers.values()),
            handovers=self._handovers,
            just_started=self.commits.count < COMMITS,  # too few commits for a reliable `delay`
        )

    def _consider_transfer(self, own_fitness: Fitness, now: float) -> None:
        """Leader: check the links, ask the judge whether another voter should lead, and if so, begin the transfer."""
        better_linked = self._slow_links.check(now)
        candidates = {
            peer.address: peer.fitness
            for peer in self._state.peers.values()
            if peer.fitness is not None and self._may_be_chosen(peer, peer.fitness, own_fitness, now)
        }
        choice = self._judge.decide(now, own_fitness, candidates, better_linked, self._gil_wait())
        if choice is None:
            return
        if choice.reason is Reason.SLOW_LINKS:
            majority_wait = self._slow_links.majority_wait
            details = f"a majority takes {majority_wait:.2f} s to answer"
            self._begin(choice._replace(details=details), now)
            # The transfer's own messages cross the slow links, too, so the usual deadline would be too short.
            self._transfer.extend(min(TRANSFER_TRIPS * majority_wait, RETRY_AFTER))
        else:
            self._begin(choice, now)

    def _begin(self, choice: Choice, now: float) -> None:
        """Begin the transfer and log why, unless the chosen voter is no longer connected."""
        address, reason, details = choice
        if not self._transfer.begin(address):
            return
        self._judge.on_begun(now)
        self._begun_for = reason
        state = self._state
        level = logging.INFO if reason in _PRIORITIES else logging.WARNING
        why = f"{reason.value}: {details}" if details else reason.value
        logger.log(
            level, "%s: hands leadership over to %s, because %s", state.own_address, state.address_of(address), why
        )

    def _may_be_chosen(self, peer: Peer, fitness: Fitness, own_fitness: Fitness, now: float) -> bool:
        """Whether a peer is healthy and well enough connected to take over from this leader. `fitness` is the
        peer's."""
        state = self._state
        if peer.address not in state.members.voters or not fitness.willing:
            return False
        answers = peer.connected and peer.heard_at > now - state.options.election_timeout
        keeps_up = peer.progress.match_index >= self._previous_commit_index
        may_have_diverged = peer.address in self._digest_comparison.differing
        if not answers or not keeps_up or peer.disk_full or may_have_diverged:
            return False
        if fitness.links < own_fitness.links:
            return False  # it is connected to fewer members than this node
        if own_fitness.priority == 0:
            return True  # even a voter on a slow link is a better leader than a tie-breaker (priority 0)
        if fitness.priority == 0 and peer.reach.isdisjoint(self._cut_off_voters()):
            return False  # a tie-breaker leads only if it reaches a voter that is otherwise cut off
        return not self._slow_links.is_late(peer)

    def _cut_off_voters(self) -> set[str]:
        """Return the voters that are connected neither to this leader nor to a regular voter that follows it."""
        voters = [peer for peer in self._state.peers.values() if peer.address in self._state.members.voters]
        reached = {address for peer in voters if peer.priority != 0 for address in peer.reach}
        return {peer.address for peer in voters if not peer.connected} - reached
