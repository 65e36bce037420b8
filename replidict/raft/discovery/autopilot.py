"""Keeps a cluster that uses `discover` at its `voter_count`, and removes the members that are gone for good.

The decisions are pure functions. `Autopilot` gives them what this node has observed, and appends the result like any
other change of the members: one at a time, and only with a majority. So a minority never repairs itself.

Rules:

1. A member is *silent* while it doesn't answer the leader. If it has no connection to the leader, it is silent only
   while no other member reports a connection to it either.
2. Every node counts silence and trouble, so that a new leader need not start over. A node that was paused, or cut off
   from the majority, knows nothing about that time, and does start over.
3. The leader promotes and demotes members as `votes` decides. It hands over before it loses its own vote.
4. A member without a vote that was started with `discover` is *forgotten* after `forget_after` of silence. The
   configuration keeps its node id, and the leader adds it again when it calls. An operator's removal leaves no such
   record.
5. A node that asks to join at a member's address replaces that member only if the member is silent and disconnected,
   and the leader's own call to that address reaches the new node. The member is forgotten, because it may have moved.
6. `voter_count` is part of the configuration, so it binds every leader. A cluster adopts one when all its voters use
   `discover`, changes it when all members that use `discover` agree on another, and drops it when none uses `discover`.
   Members that have been silent for `replace_after` have no say in the first two.
7. A node that is closing tells all members, so that every later leader knows that it is not coming back soon. It keeps
   running while the cluster needs it to move leadership or a vote.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf

import msgspec

from replidict.autopilot_state import AUTOPILOT_LEVEL, AutopilotState, Forgotten, MemberChange
from replidict.errors import ReplidictError
from replidict.options import Options
from replidict.protocol.member_names import MOVING_LEVEL
from replidict.raft.configurations import MemberSet
from replidict.raft.discovery.votes import RECONNECT, Decision, Observation, Observations, Place, Votes, next_health
from replidict.raft.handover import RETRY_AFTER
from replidict.raft.peer import Health, Peer
from replidict.raft.reconfiguration import LeadershipTransfer, Reconfiguration
from replidict.raft.state import RaftState
from replidict.runtime.logging_thread import Logger
from replidict.runtime.threads import Call

logger = Logger("replidict.raft.autopilot")  # programs may have configured this name

FORGOTTEN_MAX = 256
"""How many forgotten members may come back. With more, the configuration might not fit into the message that a
non-member is sent."""

CHANGES_MAX = 20
"""How many automatic changes the configuration lists."""

CALL_AGAIN = 1.0
"""A failed call to a newcomer's address is repeated this many seconds after its start."""

CALL_VALID = 5.0
"""A successful call counts for this many seconds after its start."""

# -- decisions --------------------------------------------------------------------------------------------------------


def is_gap(elapsed: float, options: Options) -> bool:
    """Whether a node that last looked at its peers `elapsed` seconds ago was paused or cut off (rule 2). Otherwise, a
    follower looks at least once in two election timeouts."""
    return elapsed > 2 * options.election_timeout + 1.0


def next_silence(silence: float, is_alive: bool, elapsed: float) -> float:
    """Return for how long a member has been silent, `elapsed` seconds after this node last looked."""
    return 0.0 if is_alive else silence + elapsed


def silent_for(seconds: float, seen: Observations) -> frozenset[str]:
    """Return the members that have been silent for at least this long."""
    return frozenset(address for address, each in seen.items() if each.silence >= max(seconds, RECONNECT))


def decide(members: MemberSet, seen: Observations, options: Options, leader: str, now: float) -> Decision | None:
    """Return the change that the leader should make next, or None. `seen` has every member, including the leader.
    `now` is the time on the leader's wall clock."""
    lost = silent_for(options.replace_after, seen)
    if (state := members.autopilot) is None:
        return adopt(members, seen, lost)
    return (
        record_arguments(members, state, seen)
        or change_voter_count(members, state, lost)
        or Votes(members, state.voter_count, seen, leader, max(options.replace_after, RECONNECT), now).decide()
        or forget(members, state, seen, silent_for(options.forget_after, seen))
    )


def adopt(members: MemberSet, seen: Observations, lost: frozenset[str]) -> Decision | None:
    """Put a `voter_count` into the configuration once all voters use `discover`. If they disagree, take the highest."""
    counts = [seen[address].voter_count or 0 for address in members.voters - lost]
    if not all(counts):
        return None
    discovering = {address: each.voter_count for address, each in sorted(seen.items()) if each.voter_count}
    wanted = replace(members, autopilot=AutopilotState(max(counts), discovering))
    return Decision(wanted, "voter_count", None, f"voter_count is {max(counts)}, because all voters use discover")


def record_arguments(members: MemberSet, state: AutopilotState, seen: Observations) -> Decision | None:
    """Record that a member was restarted with other arguments, so that later leaders know them even if it is down."""
    for address, each in sorted(seen.items()):
        if each.voter_count not in (None, state.discovering.get(address, 0)):
            changed = state.with_member(address, each.voter_count or 0)
            return Decision(replace(members, autopilot=changed if changed.discovering else None))
        if not each.voter and address in members.standbys:
            return Decision(replace(members, readers=members.readers | {address}))
    return None


def change_voter_count(members: MemberSet, state: AutopilotState, lost: frozenset[str]) -> Decision | None:
    """Change `voter_count` if all voters, and all other members that use `discover`, were given the same new value."""
    counts = {state.discovering.get(address, 0) for address in (members.voters | state.discovering.keys()) - lost}
    if len(counts) != 1 or (count := counts.pop()) in (0, state.voter_count):
        return None
    wanted = replace(members, autopilot=msgspec.structs.replace(state, voter_count=count))
    reason = f"voter_count is {count} instead of {state.voter_count}, because all members were started with {count}"
    return Decision(wanted, "voter_count", None, reason)


def forget(members: MemberSet, state: AutopilotState, seen: Observations, gone: frozenset[str]) -> Decision | None:
    """Remove a member that is `gone`, has no vote and was started with `discover`. It may come back (rule 4)."""
    address = min(gone & members.learners & state.discovering.keys() & members.node_ids.keys(), default=None)
    if address is None:
        return None
    reason = f"{address} was forgotten, because it had been silent for {seen[address].silence:.0f} s"
    return Decision(_forgetting(members, state, address), "forgotten", address, reason)


def _forgetting(members: MemberSet, state: AutopilotState, address: str) -> MemberSet:
    record = Forgotten(address, members.node_ids[address], address in members.readers)
    state = msgspec.structs.replace(state.without(address), forgotten=[*state.forgotten, record][-FORGOTTEN_MAX:])
    return replace(members.without(address), autopilot=state)


def take_back(members: MemberSet, node_id: str, voter_count: int) -> Decision | None:
    """Add a non-member that has called, if it is a forgotten member (rule 4)."""
    if members.autopilot is None or (record := members.autopilot.find_forgotten(node_id)) is None:
        return None
    address = record.address
    wanted = replace(
        members,
        learners=members.learners | {address},
        readers=members.readers | ({address} if record.reader else set()),
        node_ids={**members.node_ids, address: node_id},
        autopilot=members.autopilot.with_member(address, voter_count),
    )
    return Decision(wanted, "returned", address, f"{address} was added again, because it came back with its data")


def is_gone(is_connected: bool, silence: float) -> bool:
    """Whether a member may be replaced by a node that has taken over its address (rule 5)."""
    return not is_connected and silence >= RECONNECT


def replace_disk(members: MemberSet, address: str, node_id: str, reached: str, may_move: bool) -> Decision | None:
    """Forget the member at `address` if the leader's call there has `reached` the node that wants to join (rule 5). If
    the member could not come back at another address, remove it."""
    if reached != node_id:
        return None
    cause = "because a node with an empty directory has taken over its address"
    if (
        may_move
        and members.autopilot is not None
        and address in members.autopilot.discovering
        and address in members.node_ids
    ):
        wanted = _forgetting(members, members.autopilot, address)
        return Decision(wanted, "replaced", address, f"{address} was forgotten, {cause}")
    return Decision(members.without(address), "replaced", address, f"{address} was removed, {cause}")


# -- autopilot --------------------------------------------------------------------------------------------------------


NodeIdAt = Callable[[str], Call[str]]
"""Begins a call to an address. Its result is the id of the authenticated node there, or a `ReplidictError`."""


@dataclass
class _Callback:
    """The leader's call to the address of a node that wants to replace a member."""

    call: Call[str]
    began: float
    obstacle: str
    """What the newcomer is told until a call reaches it."""


class Autopilot:
    """Observes the members on every node, and makes the automatic changes on the leader."""

    def __init__(
        self,
        state: RaftState,
        reconfiguration: Reconfiguration,
        transfer: LeadershipTransfer,
        level: Callable[[], int],
        announce: Callable[[], None],
        *,
        voter_count: int | None,
        voter: bool,
        zone: str,
        node_id_at: NodeIdAt | None,
        wall_clock: Callable[[], float],
    ) -> None:
        """`level` returns the cluster's feature level. `announce` sends `MembersAre` to all peers. `voter_count` is
        None unless this node was started with `discover`. `node_id_at` is None for a node without a network."""
        self._state = state
        self._reconfiguration = reconfiguration
        self._level = level
        self.voter_count = voter_count or 0
        self.voter = voter or not voter_count
        self._node_id_at = node_id_at
        self._wall_clock = wall_clock
        self._transfer = transfer
        self._announce = announce
        self.zone = zone
        self.closing = False
        """Whether this node has told the members that it is closing."""
        self._leader_knows = False
        self._check_at = -inf
        self._observed_at = -inf
        self._transfer_at = -inf
        self._commits: deque[tuple[float, int]] = deque()  # (time, commit index) of the leader's recent checks
        self._due = 0  # a member that lacks this entry does not keep up
        self._callbacks: dict[str, _Callback] = {}
        self.logged = state.committed_members
        """The last configuration whose changes were logged, or the one with which this node was opened or admitted."""

    def tick(self) -> None:
        """Count silence and make the next change, once per heartbeat and after each change. Only with `discover`."""
        state = self._state
        if (not self.voter_count and state.members.autopilot is None) or (now := state.clock()) < self._check_at:
            return
        self._check_at = now + state.options.heartbeat
        self._warn_of_own_state()
        self._callbacks = {
            address: each
            for address, each in self._callbacks.items()
            if now < each.began + CALL_VALID or not each.call.done()
        }
        self._note_commit_index(now)
        if self._observe(now) and state.is_leader:
            if self.closing and (heirs := self._heirs()):
                self._hand_over(heirs, 2 * state.options.election_timeout)
            seen = self._observations()
            self._carry_out(decide(state.members, seen, state.options, state.address, self._wall_clock()))

    def zones(self) -> dict[str, str]:
        """Return the zones that this node and its peers are known to have, by name. Thread-safe."""
        state = self._state
        zones = {state.address: self.zone} | {peer.address: peer.zone for peer in list(state.peers.values())}
        return {address: zone for address, zone in zones.items() if zone}

    def check_soon(self) -> None:
        """Don't wait for the next heartbeat, because something has happened that may call for a change."""
        self._check_at = -inf

    def _note_commit_index(self, now: float) -> None:
        """Update `_due`: what was committed `RECONNECT` seconds ago. Only the leader knows who has which entries."""
        state = self._state
        commits = self._commits
        if not state.is_leader:
            commits.clear()
            self._due = 0
            return
        commits.append((now, state.commit_index))
        while commits[0][0] <= now - max(RECONNECT, state.options.election_timeout):
            self._due = commits.popleft()[1]

    def _observe(self, now: float) -> bool:
        """Update the silence and health of all peers. Returns False if this node is cut off from the majority."""
        state = self._state
        elapsed = now - self._observed_at
        if not self._sees_majority():
            return False
        replace_after = max(state.options.replace_after, RECONNECT)
        for peer in state.peers.values():
            is_alive = self._is_alive(peer)
            is_well = is_alive and peer.progress.match_index >= self._due
            if is_gap(elapsed, state.options):
                peer.silence = 0.0
                peer.health = Health(is_well)
            else:
                peer.silence = next_silence(peer.silence, is_alive, elapsed)
                peer.health = next_health(peer.health, is_well, elapsed, replace_after)
        self._observed_at = now
        return True

    def _sees_majority(self) -> bool:
        state = self._state
        return state.members.is_majority(
            [state.address, *(each.address for each in state.peers.values() if each.connected)]
        )

    def _is_alive(self, peer: Peer) -> bool:
        """Whether a member has shown any sign of life since this node last looked (rule 1)."""
        state = self._state
        if peer.connected:
            return not state.is_leader or peer.heard_at > self._observed_at - state.options.election_timeout
        return any(other.report is not None and peer.address in other.report.links for other in state.peers.values())

    def _observations(self) -> Observations:
        state = self._state
        up_to_date = self._reconfiguration.up_to_date()
        own = Place(self.zone, 1 if state.fitness is None else state.fitness.priority)
        seen = {state.address: Observation(0.0, True, self.voter_count, place=own, closing=self.closing)}
        reached = {peer.address for peer in state.peers.values() if peer.connected} & state.members.voters
        for address in state.members.all - {state.address}:
            peer = state.peers[address]
            place = Place(peer.zone, 1 if peer.fitness is None else peer.fitness.priority)
            is_linked = peer.report is not None and reached <= {address, *peer.report.links}
            seen[address] = Observation(
                peer.silence, address in up_to_date, peer.voter_count, peer.voter, peer.health, place, peer.closing,
                equipped=is_linked and not peer.disk_full,
            )  # fmt: skip
        return seen

    def _hand_over(self, heirs: frozenset[str], pause: float) -> None:
        """Leader: begin a transfer, unless one began less than `pause` seconds ago. Each attempt holds up writes."""
        now = self._state.clock()
        if self._transfer.target is None and now >= self._transfer_at + pause and self._transfer.begin_among(heirs):
            self._transfer_at = now

    def _carry_out(self, decision: Decision | None) -> bool:
        """Append the new configuration, if a change is possible now. Returns whether it was appended."""
        if decision is None or not self._state.is_leader or self._level() < AUTOPILOT_LEVEL:
            return False
        wanted, action, address, reason = decision
        if self._state.address not in wanted.voters:
            self._hand_over(wanted.voters, RETRY_AFTER)
            return False
        if action is not None and wanted.autopilot is not None:
            change = MemberChange(self._state.log.last_index + 1, self._wall_clock(), action, address, reason)
            changes = [*wanted.autopilot.changes, change][-CHANGES_MAX:]
            wanted = replace(wanted, autopilot=msgspec.structs.replace(wanted.autopilot, changes=changes))
        return self._reconfiguration.try_change(wanted)

    # -- closing ------------------------------------------------------------------------------------------------------

    def prepare_to_stop(self) -> bool:
        """Tell the members that this node is closing, and return whether it may stop now (rule 7). The caller repeats
        this until it may, or until the caller's time is up."""
        state = self._state
        if state.members.autopilot is None:
            return True
        if not self.closing:
            self.closing = True
            self.check_soon()
            self._announce()
            # The answer shows that the leader has read the announcement, which a closed socket might otherwise discard.
            self._reconfiguration.ask_progress(lambda _: setattr(self, "_leader_knows", True))
        return self._leader_knows and not (self._sees_majority() and self._is_needed(state.members.autopilot))

    def _is_needed(self, autopilot: AutopilotState) -> bool:
        """Whether this node, which is closing, still has to hand over leadership or its vote."""
        state = self._state
        members = self._state.members
        if state.address not in members.voters | state.committed_members.voters:
            return False
        if members.index > state.commit_index or (state.is_leader and self._heirs()):
            return True
        return bool(
            self._staying() & (members.all if len(members.voters) > autopilot.voter_count else members.standbys)
        )

    def _staying(self) -> frozenset[str]:
        """Return the peers that are running, and are not closing."""
        peers = self._state.peers.values()
        return frozenset(peer.address for peer in peers if not peer.closing and self._is_alive(peer))

    def _heirs(self) -> frozenset[str]:
        """Leader: return the voters to which this node could hand over before it stops."""
        members = self._state.members
        peers = self._state.peers
        staying = self._staying()
        voters = (peers[address] for address in staying & members.voters)
        return frozenset(peer.address for peer in voters if peer.connected and peer.health.is_well)

    # -- nodes that call ----------------------------------------------------------------------------------------------

    def on_non_member(self, node_id: str, voter_count: int) -> bool:
        """Leader: add a node that has called again if it was forgotten. Returns whether a change was made. If it can't
        be made now, it is made when the node calls again."""
        return self._carry_out(take_back(self._state.members, node_id, voter_count))

    def on_newcomer(self, address: str, node_id: str) -> str:
        """Leader: work towards removing the member at whose address a new node wants to join (rule 5). Returns why the
        new node must ask again."""
        state = self._state
        now = self._state.clock()
        peer = state.peers.get(address)
        name = address
        address = state.address_of(address)
        if peer is None or self._node_id_at is None or not is_gone(peer.connected, peer.silence):
            return (
                f"{address} is a member already, and that node is running, or was a moment ago. This node replaces it "
                "once it has stopped. If both are meant to run, give each its own address"
            )
        waiting = f"{address} is a member already, with another disk than this node's. The leader {state.own_address}"
        callback = self._callbacks.get(address)
        if callback is not None and callback.call.done() and now < callback.began + CALL_VALID:
            try:
                decision = replace_disk(
                    state.members, name, node_id, callback.call.result(), self._level() >= MOVING_LEVEL
                )
                callback.obstacle = f"{waiting} reaches a different node than this one at that address"
            except ReplidictError as error:
                decision = None
                callback.obstacle = f"{waiting} replaces it once it can reach this node there: {error}"
            if decision is not None:
                self._carry_out(decision)
                return f"{waiting} removes that member first, for which a majority of the other voters must answer"
        if callback is None or (callback.call.done() and now >= callback.began + CALL_AGAIN):
            obstacle = f"{waiting} is checking who runs at that address" if callback is None else callback.obstacle
            callback = _Callback(self._node_id_at(address), now, obstacle)
            self._callbacks[address] = callback
        return callback.obstacle

    # -- logging ------------------------------------------------------------------------------------------------------

    def on_committed(self, members: MemberSet) -> None:
        """Log the automatic changes that are new in a committed configuration, and prepare for the next one."""
        address = self._state.own_address
        before = self.logged
        if members.index <= before.index:
            return
        self.logged = members
        self.check_soon()  # a vote moves in two changes, and the second should follow at once
        if members.autopilot is None and before.autopilot is not None:
            for peer in self._state.peers.values():
                peer.silence = 0.0
                peer.health = Health()  # they may not be counted any more
            logger.warning("%s: no member uses discover any more, so all standbys become voters", address)
        has_successor = before.autopilot is not None and len(before.voters) > before.autopilot.voter_count
        losses = ("forgotten", "replaced") if has_successor else ("demoted", "forgotten", "replaced")
        for change in members.changes:
            if change.index > before.index:
                level = logging.WARNING if change.action in losses else logging.INFO
                logger.log(level, "%s: %s", address, self._state.with_addresses(change.reason))

    def _warn_of_own_state(self) -> None:
        state = self._state
        members = state.members
        if members.has_forgotten(state.store.member.identity.node_id):
            state.warn(
                "forgotten", "this node was forgotten while it was away, and waits for the leader to add it again"
            )
        elif not self.voter and state.address in members.voters:
            state.warn(
                "voter=False",
                "this node was started with voter=False, but it already has a vote, and keeps it. To take the vote "
                "away, remove this node from the cluster, and start it with an empty directory",
            )
        elif members.autopilot is not None and self.voter_count not in (0, members.autopilot.voter_count):
            state.warn(
                "voter_count",
                f"this node was started with voter_count={self.voter_count}, but the cluster has "
                f"{members.autopilot.voter_count}. It changes once all members were started with the same new value",
            )
