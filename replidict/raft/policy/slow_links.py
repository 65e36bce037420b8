"""Finds out whether the leader's own links slow the cluster down, and which voters have better ones.

Late answers alone don't show that. They are just as late if the members are far apart or overloaded, and then another
leader would do no better.

Rules:

1. An answer is late after `LATE_HEARTBEATS` heartbeats. A *slowdown* begins when the majority is late, and ends when
   it has not been late for `CALM` seconds.
2. The leader hands over if the slowdown has lasted for `LASTING` seconds, a voter has passed a speed test, and the
   majority is still late. A single large entry therefore causes no handover: the request for the test queues up behind
   that entry, and by the time it is answered, the majority is no longer late.
3. The leader asks each voter for a *speed test*, in which that voter sends the others as many bytes as the leader has
   had in flight. The voter passes if a majority answers it `FASTER` times as fast as the leader is answered, `REPEATS`
   times in a row. A test writes nothing to disk, so the voter's slowest recent commit is added to its time.
4. Tests add to the load, so the pause between them doubles while the slowdown lasts.
5. The leader also times a few messages per second to each member, and logs a member that keeps answering late.
6. A bad link looks fine once the programs have moved away from it. So the leader remembers a member that has been much
   later than another, for `replidict members`.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from math import inf

from replidict.messages.peer_messages import SPEED_TEST_BYTES, LinksTried, MembersReply, MembersRequest, TryLinks
from replidict.raft.outbox import Outbox
from replidict.raft.peer import Peer
from replidict.raft.state import QuorumRounds, RaftState

LATE_HEARTBEATS = 2
"""An answer is late after this many heartbeat intervals."""

CALM = 1.5
"""After this many seconds without a late answer, a link counts as fast again."""

LASTING = 2.0
"""For how many seconds answers must be late before the leader hands over, or logs a warning."""

NOTABLE = 1.0
"""For how many seconds a member must be late before the leader remembers that (rule 6). This is shorter than
`LASTING`, by which time a connection that has stalled is closed."""

FASTER = 4
"""A link is much faster than another if it is this many times as fast."""

REPEATS = 3
"""How many rounds a speed test has."""

FIRST_PAUSE = 1.0
"""The pause after the first speed test of a slowdown, in seconds."""

LONGEST_PAUSE = 60.0
"""The longest pause between two speed tests, in seconds."""


@dataclass
class _Slowdown:
    """A time in which the majority keeps answering late (rule 1)."""

    term: int
    began_at: float
    last_late_at: float = -inf
    next_test_at: float = -inf
    pause: float = FIRST_PAUSE  # after the next test
    most_in_flight: dict[str, int] = field(default_factory=dict)  # in bytes, by peer
    passed: set[str] = field(default_factory=set)  # the voters that have passed their last test

    def is_over(self, term: int, now: float) -> bool:
        """Whether the term has changed, or the majority has not been late for `CALM` seconds."""
        return self.term != term or now >= self.last_late_at + CALM

    def schedule_next_test(self, now: float) -> None:
        """Set the time of the next test, and double the pause after it, because tests add to the load (rule 4)."""
        self.next_test_at = now + self.pause
        self.pause = min(2 * self.pause, LONGEST_PAUSE)


class SlowLinks:
    """Finds out whether another voter has much faster links than the leader.

    While the majority answers the leader late (a *slowdown*), the leader asks each voter for a *speed test*: the voter
    sends the others a similar load, and passes if a majority answers it much sooner. This class implements both sides.
    """

    def __init__(
        self, state: RaftState, outbox: Outbox, rounds: QuorumRounds, slowest_commit: Callable[[], float]
    ) -> None:
        self._state = state
        self._outbox = outbox
        self._rounds = rounds
        self._slowest_commit = slowest_commit
        self._late_after = LATE_HEARTBEATS * state.options.heartbeat
        self._slowdown: _Slowdown | None = None
        self.majority_wait = 0.0
        """For how many seconds the leader had been waiting for a majority at the last `check`."""

    # -- the leader ---------------------------------------------------------------------------------------------------

    def check(self, now: float) -> set[str]:
        """Leader: measure how late the peers answer, and ask for speed tests during a slowdown. Call this a few times
        per second.

        Returns the voters that should take over: those that have passed a test, once the slowdown has lasted.
        """
        for peer in self._state.peers.values():
            self._measure_round_trip(peer, now)
        self.majority_wait = self._rounds.waited(now)
        if self.majority_wait <= self._late_after:
            return set()
        slowdown = self._note_slowdown(now)
        if now >= slowdown.next_test_at:
            slowdown.schedule_next_test(now)
            self._ask_for_tests(slowdown)
        if now < slowdown.began_at + LASTING:
            return set()  # the slowdown may still pass by itself
        return slowdown.passed

    def _note_slowdown(self, now: float) -> _Slowdown:
        """Record that the majority is late, and the most bytes in flight to each peer, which set the size of its test.
        Returns the slowdown that this continues or begins."""
        state = self._state
        slowdown = self._slowdown
        if slowdown is None or slowdown.is_over(state.term, now):
            slowdown = _Slowdown(state.term, now)
            self._slowdown = slowdown
        slowdown.last_late_at = now
        for address, peer in state.peers.items():
            most_so_far = slowdown.most_in_flight.get(address, 1)  # a test sends at least one byte
            slowdown.most_in_flight[address] = max(most_so_far, peer.progress.in_flight_bytes)
        return slowdown

    def is_late(self, peer: Peer) -> bool:
        """Whether a peer answers late, and much later than another one."""
        if peer.round_trip.late_since is None:
            return False
        trips = self._state.round_trips()
        fastest = min(trips.values())
        return trips[peer.address] > FASTER * fastest

    def _measure_round_trip(self, peer: Peer, now: float) -> None:
        """Keep measuring a peer's round trips, and track its periods of late answers. A period ends when no answer has
        been late for `CALM` seconds."""
        trip = peer.round_trip
        is_being_timed = trip.round != inf
        trip.is_wanted = not is_being_timed  # one message is timed at a time
        seconds = trip.seconds(now)
        if seconds is not None and seconds > self._late_after:
            self._on_late(peer, seconds, now)
        elif now >= trip.late_at + CALM:
            trip.late_since = None

    def _on_late(self, peer: Peer, seconds: float, now: float) -> None:
        """Record that a peer takes `seconds` to answer, which is late. If that goes on, remember the delay for
        `replidict members` (rule 6), and later log it, once per period (rule 5)."""
        trip = peer.round_trip
        trip.late_at = now
        if trip.late_since is None:  # a new period of late answers begins
            trip.late_since = now
            trip.longest = 0.0
            trip.is_logged = False
        trip.longest = max(trip.longest, seconds)
        is_worth_remembering = now >= trip.late_since + NOTABLE and self.is_late(peer)
        if is_worth_remembering:
            peer.delay = trip.longest
            peer.delayed_at = now
        is_worth_logging = now >= trip.late_since + LASTING and not trip.is_logged
        if is_worth_logging:
            trip.is_logged = True
            text = f"{peer.address} takes {seconds:.2f} s to answer: the link to it is slow, or either end is busy"
            self._state.warn(f"the link to {peer.address}", text)

    def _ask_for_tests(self, slowdown: _Slowdown) -> None:
        """Ask each voter to show that it can send a majority as many bytes as the leader has had in flight to it,
        `FASTER` times as fast as the leader (rule 3). The results go into `slowdown.passed`."""
        for peer in self._other_voters():
            in_flight = slowdown.most_in_flight[peer.address]
            size = min(in_flight, SPEED_TEST_BYTES)
            time_for_all_bytes = self.majority_wait / FASTER
            time_limit = time_for_all_bytes * size / in_flight  # a smaller test gets less time, in proportion
            on_reply = partial(self._on_tried, slowdown, peer.address)
            self._outbox.ask(peer, TryLinks, on_reply, size, time_limit)

    def _on_tried(self, slowdown: _Slowdown, address: str, reply: LinksTried | None) -> None:
        """Record the result of a voter's test. A lost request counts as a failure."""
        if reply is not None and reply.passed:
            slowdown.passed.add(address)
        else:
            slowdown.passed.discard(address)

    def _other_voters(self) -> list[Peer]:
        """Return the connected voters, except for the leader."""
        state = self._state
        voters = state.members.voters - {state.leader}
        return [peer for peer in state.peers.values() if peer.connected and peer.address in voters]

    # -- the other voters ---------------------------------------------------------------------------------------------

    def on_try_links(self, peer: Peer, request: TryLinks) -> None:
        """Run a speed test, and send the leader the result."""
        connection = peer.connections  # the number of this connection: a late reply must not go to a later one

        def report(passed: bool) -> None:
            self._outbox.answer(peer, connection, LinksTried(self._state.term, request.request_id, passed))

        if request.within > self._slowest_commit():
            self._run_rounds(request, REPEATS, report)
        else:  # this node's disk alone would use up the time, so a test would only add to the load
            report(False)

    def _run_rounds(self, request: TryLinks, repeats: int, report: Callable[[bool], None]) -> None:
        """Run up to `repeats` rounds of a test, one after another. Calls `report` once: with False as soon as a round
        has failed, or with True when all have passed."""

        def on_round(passed: bool) -> None:
            if passed and repeats > 1:
                self._run_rounds(request, repeats - 1, report)
            else:
                report(passed)

        self._run_round(request, on_round)

    def _run_round(self, request: TryLinks, report: Callable[[bool], None]) -> None:
        """Send `request.size` bytes to each other voter but the leader. Calls `report` once: with True as soon as a
        majority has answered in time, or with False when no more answers are to come."""
        state = self._state
        # A test writes nothing, but a leader would have to. So the time of a commit is deducted.
        deadline = state.clock() + request.within - self._slowest_commit()
        answered_in_time = {state.address}
        unanswered: set[str] = set()

        def on_reply(address: str, reply: MembersReply | None) -> None:
            """Count one voter's reply, or its failure to reply (None), and report once the result is certain."""
            if address not in unanswered:  # the round has already been decided
                return
            unanswered.remove(address)
            if reply is not None and state.clock() <= deadline:
                answered_in_time.add(address)
            if state.members.is_majority(answered_in_time):
                unanswered.clear()
                report(True)
            elif not unanswered:
                report(False)

        # A `MembersRequest` with padding serves as the load, because every node answers it.
        padding = bytes(request.size)
        for peer in self._other_voters():
            if self._outbox.ask(peer, MembersRequest, partial(on_reply, peer.address), padding):
                unanswered.add(peer.address)
        if not unanswered:
            report(False)
