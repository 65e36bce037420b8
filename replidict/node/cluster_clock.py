"""Reads the cluster's clock and, on the leader, appends the `Tick` entries that advance it.

Rules:

1. Only the leader appends a `Tick`. It does so before an entry that needs the time, when the next deadline is due,
   and every ten seconds while there are deadlines. Without the periodic `Tick`, restarting all nodes could greatly
   extend a ttl.
2. A new leader continues from the time that the previous leader last reported, plus the time that has passed since
   then by its own clock. If the last `Tick` in its log has a later time, it continues from that. So an election
   neither shortens a ttl nor restarts it.
3. A follower adopts the leader's time even if its own estimate is later. Otherwise the cluster's time would follow
   the fastest clock. Wall clocks are never used.
"""

from __future__ import annotations

from replidict.machine import commands as cmd
from replidict.machine.state_machine import StateMachine
from replidict.raft.engine import Engine

EVERY_MS = 10_000
"""Milliseconds between regular `Tick` entries, while there are deadlines."""


class ClockKeeper:
    """The cluster's clock on one node. Any thread may call `now`. The rest is for the node's thread."""

    def __init__(self, engine: Engine, machine: StateMachine) -> None:
        self._engine, self._machine = engine, machine
        # The last known cluster time, and the local time at which this node learned it.
        self._known = (machine.coordination.clock.now, engine.clock())
        self._term = 0  # the last term in which this node was the leader
        self._ticked = 0  # the time in the last `Tick` in this leader's log
        self._expiring = 0  # the index of this leader's last `Tick` that removes anything

    def now(self) -> int:
        """The cluster's time in milliseconds, as far as this node knows."""
        said, at = self._known
        return max(said + int((self._engine.clock() - at) * 1000), self._machine.coordination.clock.now)

    def set_from_leader(self, milliseconds: int) -> None:
        """Follower: adopt the time that the leader has reported."""
        if milliseconds:
            self._known = (milliseconds, self._engine.clock())

    def time_for_followers(self) -> int:
        """Leader: return the time to report to the followers."""
        self._begin()
        return self.now()

    def _begin(self) -> None:
        """Leader: take over the clock at the beginning of a term (rule 2)."""
        engine = self._engine
        if engine.state.term == self._term:
            return
        self._term = engine.state.term
        self._ticked, self._expiring = self._machine.coordination.clock.now, 0
        for entry in engine.log.entries_from(engine.state.last_applied + 1, 1 << 62):
            if cmd.is_tick(entry.command) and isinstance(tick := cmd.decode(entry.command), cmd.Tick):
                self._ticked = max(self._ticked, tick.milliseconds)
        self._known = (max(self.now(), self._ticked), engine.clock())

    def note_time(self) -> None:
        """Leader: append a `Tick` before an entry that needs the time."""
        self._begin()
        now = self.now()
        if now > self._ticked:
            self._ticked = now
            self._engine.replicated_log.append(cmd.encode(cmd.Tick(now)))
            if (deadline := self._machine.coordination.clock.next_deadline) is not None and deadline <= now:
                self._expiring = self._engine.log.last_index

    def expire_due(self) -> int:
        """Leader: append a `Tick` if a key has expired. Returns the index of the last `Tick` that removes a key."""
        self.step()
        return self._expiring

    def step(self) -> None:
        """Leader: append a `Tick` if one is due."""
        engine = self._engine
        if engine.state.is_leader and self._machine.coordination.clock.deadlines and engine.transfer.target is None:
            self._begin()
            due = self._due()
            if due is not None and due <= self.now():
                self.note_time()

    def _due(self) -> int | None:
        """Return the cluster's time at which the next `Tick` is due, or None if there are no deadlines."""
        deadline = self._machine.coordination.clock.next_deadline
        if deadline is None:
            return None
        regular = self._ticked + EVERY_MS
        return regular if deadline <= self._ticked else min(deadline, regular)

    def next_deadline(self) -> float:
        """Return the time at which `step` must be called next, on this node's clock."""
        engine = self._engine
        if not engine.state.is_leader or engine.transfer.target is not None or (due := self._due()) is None:
            return float("inf")
        said, at = self._known
        return at + (due - said + 0.5) / 1000
