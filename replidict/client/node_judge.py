"""Decides when a connected process leaves its node for another one, because the node is silent, has no leader, is
behind or is slow. This module has no sockets or clock of its own.

Rules:

1. Time in which this process was paused never counts (see `running_clock`).
2. The process leaves a node that has been silent, without a leader, or behind (see `node_health`) for `FAILOVER_AFTER`
   seconds.
3. It also leaves when its oldest unanswered ping or write is `ANSWER_TIMEOUT` seconds old, although bytes may be
   arriving.
4. An unanswered write counts only while the path from the process to the leader is slow, and `SLOWER` times as slow as
   the path from the leader to its majority. Otherwise the write would wait just as long on any other node.
5. No answer is overdue while a large transfer makes progress (see `transfers`).
6. Moving doesn't help if all nodes are behind, or if the process's own line is slow. So each move away from a node that
   is behind or late doubles the tolerance for that fault, but not for the other one. Both are reset when a current node
   has answered promptly for `WELL_AFTER` seconds, or when the leader changes.
7. If the process knows no other node, it only leaves a silent one, to connect to it again.

`tests/client/situations.py` has a table of situations and their verdicts.
"""

from collections import deque
from collections.abc import Callable, Hashable
from math import inf
from typing import NamedTuple

from replidict.client.node_health import NodeHealth
from replidict.client.running_clock import RunningClock
from replidict.client.transfers import Transfers
from replidict.local_copy.proposals import InFlight
from replidict.messages.copy_messages import Pong
from replidict.transport.process_connections import DialedConnection
from replidict.transport.timeouts import PING_INTERVAL

FAILOVER_AFTER = 2.0
"""How long a node may be silent, without a leader, or behind, in seconds."""

SHORTEST_STAY = 0.5
"""How long the process stays with a node that has no leader either, in seconds. In a long outage, this grows to
`FAILOVER_AFTER`, so that the nodes are not kept busy with handshakes."""

ANSWER_TIMEOUT = 3.0
"""How long a ping or a write may go unanswered, in seconds. This doubles each time that the process leaves a node for
that reason."""

PROMPT = 1.0
"""An answer that takes more than this many seconds is late."""

SLOWER = 4
"""A link is blamed for a late write only if it is this many times as slow as the leader's links."""

WELL_AFTER = 16.0
"""After this many seconds without trouble, the doubled limits for lag and for answers are reset. It is also the longest
lag that is ever tolerated."""


class Verdict(NamedTuple):
    """Why the process leaves its node."""

    why: str
    is_slow: bool = False
    """Whether the node works, but too slowly. It would accept the process again, so it has to be avoided."""


class NodeJudge:
    """Judges the nodes of one process, one after another.

    Arguments and results are times on the process's clock. The attributes are running times, unless they say otherwise.
    """

    def __init__(self, now: float, has_other: Callable[[], bool], is_loading: Callable[[], bool]) -> None:
        """`has_other` returns whether the process knows another node, and `is_loading` whether its node is in the
        middle of sending the whole state."""
        self.clock = RunningClock(now)
        """The caller must call its `step` before it asks for a verdict."""
        self._has_other = has_other
        self._is_loading = is_loading
        self._reset_tolerance()
        self._last_trouble_at = -inf  # when the process last moved, or got a late answer
        self._healthy_at = now  # when a current node with a leader was last heard, on any connection
        self.on_connected(now)

    def _reset_tolerance(self) -> None:
        self._answer_timeout = ANSWER_TIMEOUT
        self._tolerated_lag = FAILOVER_AFTER

    # -- what happens -------------------------------------------------------------------------------------------------

    def on_connected(self, now: float) -> None:
        """Begin to judge another node."""
        now = self.clock.at(now)
        self.health = NodeHealth()
        self.transfers = Transfers(self.clock, now)
        self._heard_at = now  # the node's last sign of life
        self._first_status_at = inf  # when the first status came
        self._has_leader = False
        self._pings: deque[float] = deque()  # when the unanswered pings were sent, on the process's clock
        self._oldest_ping = inf  # the first of `_pings`, for other threads
        self._answered_ping_sent_at = now  # when the last answered ping was sent
        self._timeout_start = now  # the timeout for an answer counts from here, even if its request is older
        self._staleness = 0.0  # the age of the node's copy when its last pong arrived
        self._leader_age = 0.0  # the age of the leader's own copy, according to that pong

    def on_disconnected(self) -> None:
        """Forget whether the node was current."""
        self.health = NodeHealth()

    def on_status(self, now: float, *, has_leader: bool, is_new_term: bool) -> None:
        """Note a status report of the node."""
        self._first_status_at = min(self._first_status_at, self.clock.at(now))
        self._has_leader = has_leader
        if is_new_term:  # with another leader, other nodes may be the slow ones
            self._reset_tolerance()

    def on_ping(self, now: float) -> None:
        """Note that a ping was sent on the main connection."""
        self._pings.append(now)
        self._oldest_ping = self._pings[0]

    def on_pong(self, pong: Pong, now: float) -> None:
        """Note the answer to a ping on the main connection. It also answers all earlier pings, which the node may have
        skipped. `pong.echo` is when the ping was sent."""
        while self._pings and self._pings[0] <= pong.echo:
            self._pings.popleft()
        self._oldest_ping = self._pings[0] if self._pings else inf
        now = self.clock.at(now)
        self._answered_ping_sent_at = self.clock.at(pong.echo)
        self.health.on_pong(pong, self._answered_ping_sent_at, now)
        self.transfers.on_pong(now)
        round_trip = now - self._answered_ping_sent_at
        self._staleness = round_trip + pong.age
        self._leader_age = pong.leader_age
        if round_trip > PROMPT or self._links_delay_writes:
            self._last_trouble_at = now
        elif self.health.is_current and now >= self._last_trouble_at + WELL_AFTER:
            self._reset_tolerance()  # all has been well for a while, so undo the doubling (rule 6)

    def on_side_pong(self, pong: Pong, now: float) -> None:
        """Note an answer on the side connection. It is a sign of life only while a write blocks the main one."""
        now = self.clock.at(now)
        self.health.on_pong(pong, self.clock.at(pong.echo), now)
        if self.transfers.is_uploading:
            self._heard_at = now

    def on_part(self, transfer: Hashable, now: float) -> None:
        """Note that a part of a scan or of an update has arrived."""
        self.transfers.on_part(transfer, self.clock.at(now))

    def observe(self, connection: DialedConnection, writes: InFlight | None, received: int) -> None:
        """Record the progress of uploads and downloads, so that a large transfer is not mistaken for an unresponsive
        node. Call this before each ping.

        `writes` describes the unconfirmed batches, if any. `received` grows with each complete entry or update.
        """
        self.transfers.observe_upload(connection, writes)
        self.transfers.observe_download(connection, received)
        self.transfers.forget_parts(before=self.clock.now - self._answer_timeout)
        # A node that takes more of an upload is alive, even if it sends nothing.
        self._heard_at = max(self._heard_at, self.transfers.uploaded_at)

    # -- verdicts -----------------------------------------------------------------------------------------------------

    def judge_node(self, received_at: float) -> Verdict | None:
        """Return a verdict (the reason to leave the node) if it has been silent, without a leader or behind for too
        long, or else None. Call this in each step, with the time at which the last bytes have arrived."""
        self._heard_at = max(self._heard_at, self.clock.at(received_at))
        # A leader is not enough. On a half-broken link, a node finds it again and again, but never becomes current.
        is_healthy = self._has_leader and self.health.is_current
        if is_healthy or self._is_loading():
            self._healthy_at = self._heard_at
        if self.clock.now >= self._heard_at + FAILOVER_AFTER:
            return Verdict(f"it has been silent for {FAILOVER_AFTER:g} s")
        return None if is_healthy else self._judge_progress()

    def _judge_progress(self) -> Verdict | None:
        """Return the reason to leave a node that answers, but has no leader or may be behind. Returns None to stay."""
        if not self._has_leader or self._is_loading():
            self.health.forgive_lag()  # the node has had no chance to catch up
        if not self._has_leader and self.clock.now >= self._leaderless_until:
            return Verdict("it has no leader")
        if self.health.lag >= self._tolerated_lag and self._has_other():
            self._tolerated_lag = min(2 * self._tolerated_lag, WELL_AFTER)  # the next node may be behind, too
            return self._leave_slow_node("it has fallen behind its cluster")
        return None

    def judge_answers(self, ping_interval: float, *, is_readable: bool) -> Verdict | None:
        """Return a verdict (the reason to leave the node) if a ping or a write has gone unanswered for too long, or
        else None. Call this after `observe`. `is_readable` says whether the process has shown its first copy."""
        self._allow_for_known_delays(ping_interval, is_readable)
        if self.clock.now < self._overdue_at or not self._has_other():
            return None
        why = (
            f"an answer has been overdue for {self._answer_timeout:g} s, so the link to it, or from it to the leader, "
            "is slow or loses packets"
        )
        self._answer_timeout *= 2  # the next node may be just as slow
        return self._leave_slow_node(why)

    def _allow_for_known_delays(self, ping_interval: float, is_readable: bool) -> None:
        """Postpone the timeout for answers while they are late for another reason than a slow link."""
        if self._is_loading() or not is_readable:  # they wait behind the dict's state, which is being sent
            self._restart_timeout(self.clock.now)
        elif not self._has_leader:  # they wait for an election, and after that, the node gets time to answer one ping
            earliest_timeout = self.clock.now + ping_interval + PING_INTERVAL
            self._restart_timeout(earliest_timeout - self._answer_timeout)
        self._restart_timeout(self.transfers.advanced_at)  # they may wait behind a large transfer

    def _restart_timeout(self, start: float) -> None:
        """Count the timeout for answers from `start`, unless it already counts from a later time."""
        self._timeout_start = max(self._timeout_start, start)

    @property
    def node_due(self) -> float:
        """When `judge_node` must be called next, unless a message arrives first."""
        due = self._heard_at + FAILOVER_AFTER
        if not self._has_leader:
            due = min(due, self._leaderless_until)
        return due + self.clock.paused

    @property
    def answers_due(self) -> float:
        """When the oldest ping or write becomes overdue."""
        return self._overdue_at + self.clock.paused

    def _leave_slow_node(self, why: str) -> Verdict:
        """Return the verdict for a slow node. Noting the time keeps the raised timeouts in force for the next one."""
        self._last_trouble_at = self.clock.now
        return Verdict(why, is_slow=True)

    @property
    def _leaderless_until(self) -> float:
        """When to leave the node if it still has no leader. The longer the process has found no leader anywhere, the
        longer it stays with each node, up to `FAILOVER_AFTER`."""
        if self._first_status_at == inf or not self._has_other():
            return inf
        outage = self._first_status_at - self._healthy_at  # how long it had lasted when the process came here
        stay = min(max(outage / 8, SHORTEST_STAY), FAILOVER_AFTER)
        return max(self._healthy_at + FAILOVER_AFTER, self._first_status_at + stay)

    @property
    def _overdue_at(self) -> float:
        """When the oldest unanswered ping times out, or the oldest write if a slow link may be what delays it."""
        oldest = self._oldest_ping
        if self._links_delay_writes:
            oldest = min(oldest, self.transfers.oldest_write)
        if oldest == inf:
            return inf
        return max(self.clock.at(oldest), self._timeout_start) + self._answer_timeout

    @property
    def _links_delay_writes(self) -> bool:
        """Whether a slow link may be what delays the writes, so that another node might do better."""
        unanswered_for = 0.0
        if self._pings:  # how old the oldest unanswered ping was when the newest was sent
            unanswered_for = self.clock.at(self._pings[-1]) - self.clock.at(self._pings[0])
        return self._is_slow(max(self._staleness, unanswered_for))

    def _is_slow(self, seconds: float) -> bool:
        """Whether a delay is late in itself, and also much longer than the leader's wait for its majority."""
        return seconds > max(PROMPT, SLOWER * self._leader_age)

    # -- what else the link wants to know -----------------------------------------------------------------------------

    @property
    def is_served(self) -> bool:
        """Whether the node has a leader and is current, and the process has not only just arrived."""
        return self._has_leader and self.health.is_current and self.clock.now >= self._first_status_at + PROMPT

    @property
    def is_transferring(self) -> bool:
        """Whether the timeout for answers has just been restarted, usually by a large transfer. That would have to
        start over on another node."""
        return self.clock.now < self._timeout_start + PROMPT

    @property
    def needs_side_ping(self) -> bool:
        """Whether pings are held up on the main connection."""
        now = self.clock.now
        is_behind_upload = self.transfers.is_uploading and now >= self._heard_at + PING_INTERVAL
        return is_behind_upload or now >= self._answered_ping_sent_at + FAILOVER_AFTER

    def link_lag(self) -> float | None:
        """Return how far behind the leader the last pong was, in seconds, or None unless a slow link is the cause.
        Thread-safe."""
        seconds = self._staleness
        return seconds if self._is_slow(seconds) and seconds < inf else None

    def ping_wait(self, now: float) -> float:
        """Return the age of the oldest unanswered ping, or 0. Thread-safe."""
        return max(now - self._oldest_ping, 0.0)
