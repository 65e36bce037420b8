"""Keeps the number of voters at `voter_count` in a cluster that uses `discover`, and removes dead members.

The decisions are pure functions. `Autopilot` gives them what this node has observed, and appends the result like any
other change of the members: one at a time, and only with a majority. So a minority never repairs itself.

A voter's *successor* is the member that takes over its vote. A leader's successor is the next leader.

Rules:

1. A member is *silent* while it doesn't answer the leader. If it has no connection to the leader, it is silent only
   while no other member reports a connection to it either.
2. Every node tracks how long each peer has been silent or unhealthy, so that a new leader need not start over. A node
   that was paused, or cut off from the majority, knows nothing about that time, and does start over.
3. The leader promotes and demotes members as `votes` decides. It hands over before it loses its own vote.
4. A member without a vote that was started with `discover` is *forgotten* after `forget_after` of silence. The
   configuration keeps its node id, and the leader adds it again when it connects. An operator's removal leaves no such
   record.
5. A node that asks to join at a member's address replaces that member only if the member is silent and disconnected,
   and the leader's own call to that address reaches the new node. The member is forgotten, because it may have moved.
6. `voter_count` is part of the configuration, so it binds every leader. A cluster adopts one when all its voters use
   `discover`, changes it when all members that use `discover` agree on another, and drops it when none uses `discover`.
   Members that have been silent for `replace_after` have no say in the first two.
7. A node that is closing tells all members, so that every later leader knows that it is not coming back soon. It keeps
   running while the cluster needs it to move leadership or a vote.
"""

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from math import inf

import msgspec

from replidict.fsm.autopilot_state import AutopilotState, Forgotten, MemberChange
from replidict.options import Options
from replidict.raft.callbacks import Callbacks, being_replaced, still_running
from replidict.raft.configurations import MemberSet
from replidict.raft.leadership_transfer import LeadershipTransfer
from replidict.raft.peer import DEFAULT_PRIORITY, Health, Peer
from replidict.raft.policy.handover import RETRY_AFTER
from replidict.raft.policy.votes import RECONNECT, Decision, Observation, Observations, Place, Votes, next_health
from replidict.raft.reconfiguration import Reconfiguration
from replidict.raft.state import RaftState
from replidict.runtime.logging_thread import Logger

logger = Logger(__name__)

FORGOTTEN_MAX = 256
"""How many forgotten members may come back. With more, the configuration might not fit into the message that a
non-member is sent."""

CHANGES_MAX = 20
"""How many automatic changes the configuration lists."""

# -- decisions --------------------------------------------------------------------------------------------------------


def is_gap(elapsed: float, options: Options) -> bool:
    """Whether a node that last looked at its peers `elapsed` seconds ago must have been paused or cut off (rule 2). A
    running node looks at least once in two election timeouts, and one more second is allowed for delays."""
    return elapsed > 2 * options.election_timeout + 1.0


def silent_for(seconds: float, observations: Observations) -> frozenset[str]:
    """Return the members that have been silent for at least `seconds`, and for as long as reconnecting may take."""
    threshold = max(seconds, RECONNECT)
    return frozenset(address for address, each in observations.items() if each.silence >= threshold)


def decide(
    members: MemberSet, observations: Observations, options: Options, leader: str, now: float
) -> Decision | None:
    """Return the change that the leader should make next, or None.

    If several are due, the order is: record how the members were started, change `voter_count`, move a vote, and forget
    a silent member. `observations` has every member, including the leader. `now` is the time on the leader's wall
    clock.
    """
    lost = silent_for(options.replace_after, observations)
    state = members.autopilot
    if state is None:  # the cluster doesn't use `discover` yet
        return adopt(members, observations, lost)
    replace_after = max(options.replace_after, RECONNECT)
    return (
        record_arguments(members, state, observations)
        or change_voter_count(members, state, lost)
        or Votes(members, state.voter_count, observations, leader, replace_after, now).decide()
        or forget(members, state, observations, silent_for(options.forget_after, observations))
    )


def adopt(members: MemberSet, observations: Observations, lost: frozenset[str]) -> Decision | None:
    """Return the change that turns `discover` on for the cluster, or None unless all voters were started with it.

    The voters in `lost` have no say. If the others were given different values of `voter_count`, the highest counts.
    """
    counts = [observations[address].voter_count or 0 for address in members.voters - lost]
    if 0 in counts:
        return None  # that voter doesn't use `discover`, or is not connected
    count = max(counts)
    discovering = {address: each.voter_count for address, each in sorted(observations.items()) if each.voter_count}
    new_members = replace(members, autopilot=AutopilotState(count, discovering))
    return Decision(new_members, "voter_count", None, f"voter_count is {count}, because all voters use discover")


def record_arguments(members: MemberSet, state: AutopilotState, observations: Observations) -> Decision | None:
    """If a member was restarted with another `voter_count` or with `voter=False`, return the change that records this
    in the configuration, so that later leaders know it even if the member is down. Otherwise return None."""
    for address, member in sorted(observations.items()):
        recorded_count = state.discovering.get(address, 0)
        if member.voter_count is not None and member.voter_count != recorded_count:
            return _record_voter_count(members, state, address, member.voter_count)
        if not member.voter and address in members.standbys:
            readers = members.readers | {address}  # the learners that are never promoted
            return Decision(replace(members, readers=readers))
    return None


def _record_voter_count(members: MemberSet, state: AutopilotState, address: str, voter_count: int) -> Decision:
    """Return the change that records a member's `voter_count`, which is 0 without `discover`. If no member uses
    `discover` after that, the change turns it off for the cluster (rule 6)."""
    new_state = state.with_member(address, voter_count)
    if not new_state.discovering:
        return Decision(replace(members, autopilot=None))
    return Decision(replace(members, autopilot=new_state))


def change_voter_count(members: MemberSet, state: AutopilotState, lost: frozenset[str]) -> Decision | None:
    """Return the change of the cluster's `voter_count`, if all voters and all other members that use `discover` were
    started with the same new value. Otherwise return None. The members in `lost` have no say."""
    deciding_members = (members.voters | state.discovering.keys()) - lost
    counts = {state.discovering.get(address, 0) for address in deciding_members}
    if len(counts) != 1:
        return None  # they disagree
    count = counts.pop()
    if count == 0 or count == state.voter_count:
        return None  # none of them uses `discover`, or nothing has changed
    new_state = msgspec.structs.replace(state, voter_count=count)
    new_members = replace(members, autopilot=new_state)
    reason = f"voter_count is {count} instead of {state.voter_count}, because all members were started with {count}"
    return Decision(new_members, "voter_count", None, reason)


def forget(
    members: MemberSet, state: AutopilotState, observations: Observations, gone: frozenset[str]
) -> Decision | None:
    """Return the change that forgets a member, or None. A member is forgotten if it is `gone`, has no vote and was
    started with `discover`: it is removed, but may come back (rule 4)."""
    forgettable = [address for address in gone & members.learners if _can_be_forgotten(members, state, address)]
    if not forgettable:
        return None
    address = min(forgettable)  # one at a time
    reason = f"{address} was forgotten, because it had been silent for {observations[address].silence:.0f} s"
    return Decision(_with_member_forgotten(members, state, address), "forgotten", address, reason)


def _can_be_forgotten(members: MemberSet, state: AutopilotState, address: str) -> bool:
    """Whether a member would find its way back: it uses `discover`, and its node id is known."""
    return address in state.discovering and address in members.node_ids


def _with_member_forgotten(members: MemberSet, state: AutopilotState, address: str) -> MemberSet:
    """Return the configuration without the member at `address`, but with a record that lets it come back (rule 4).
    Only the latest `FORGOTTEN_MAX` such records are kept."""
    is_reader = address in members.readers
    record = Forgotten(address, members.node_ids[address], is_reader)
    forgotten = [*state.forgotten, record][-FORGOTTEN_MAX:]
    new_state = msgspec.structs.replace(state.without(address), forgotten=forgotten)
    return replace(members.without(address), autopilot=new_state)


def take_back(members: MemberSet, node_id: str, voter_count: int) -> Decision | None:
    """Return the change that adds a forgotten member again, as a learner under its old name (rule 4). Returns None if
    the node with this id is not among the forgotten members."""
    if members.autopilot is None:  # only a cluster that uses `discover` has forgotten members
        return None
    record = members.autopilot.find_forgotten(node_id)
    if record is None:
        return None
    address = record.address
    readers = members.readers
    if record.reader:
        readers |= {address}
    new_members = replace(
        members,
        learners=members.learners | {address},
        readers=readers,
        node_ids={**members.node_ids, address: node_id},
        autopilot=members.autopilot.with_member(address, voter_count),
    )
    return Decision(new_members, "returned", address, f"{address} was added again, because it came back with its data")


def is_gone(is_connected: bool, silence: float) -> bool:
    """Whether a member may be replaced by a node that has taken over its address (rule 5)."""
    return not is_connected and silence >= RECONNECT


def replace_disk(members: MemberSet, address: str) -> Decision:
    """Return the change that takes out the member at `address`, so that a new node can join there (rule 5).

    If the member could come back at another address, it is only forgotten. Otherwise it is removed for good.
    """
    cause = "because a node with an empty directory has taken over its address"
    state = members.autopilot  # None if the cluster doesn't use `discover`
    if state is not None and _can_be_forgotten(members, state, address):
        new_members = _with_member_forgotten(members, state, address)
        return Decision(new_members, "replaced", address, f"{address} was forgotten, {cause}")
    return Decision(members.without(address), "replaced", address, f"{address} was removed, {cause}")


def _is_loss(change: MemberChange, before: MemberSet) -> bool:
    """Whether a change means that the cluster has lost a member, or a voter that has no successor yet."""
    if change.action == "demoted":
        # If there was a voter too many before the demotion, the successor had been promoted already.
        has_successor = before.autopilot is not None and len(before.voters) > before.autopilot.voter_count
        return not has_successor
    return change.action in ("forgotten", "replaced")


# -- autopilot --------------------------------------------------------------------------------------------------------


class Autopilot:
    """Keeps a cluster that uses `discover` at its `voter_count`, and removes members that stay silent.

    Every node counts for how long each peer has been silent or unwell, so that a new leader need not start over. Only
    the leader makes changes. A *standby* is a learner that may be given a vote, and a *forgotten* member is one that
    was removed for its silence, and may come back.
    """

    def __init__(
        self,
        state: RaftState,
        reconfiguration: Reconfiguration,
        transfer: LeadershipTransfer,
        callbacks: Callbacks,
        announce: Callable[[], None],
        *,
        voter_count: int | None,
        voter: bool,
        zone: str,
        wall_clock: Callable[[], float],
    ) -> None:
        """`announce` sends `MembersAre` to all peers. `voter_count` is None unless this node was started with
        `discover`."""
        self._state = state
        self._reconfiguration = reconfiguration
        self.voter_count = voter_count or 0
        self.voter = voter or not voter_count  # without `discover`, the configuration alone says who votes
        self._callbacks = callbacks
        self._wall_clock = wall_clock
        self._transfer = transfer
        self._announce = announce
        self.zone = zone
        self.closing = False
        """Whether this node has told the members that it is closing."""
        self._leader_knows = False  # that this node is closing
        self._has_warned_of_few_voters = False
        self._check_at = -inf
        self._observed_at = -inf
        self._last_transfer_at = -inf
        self._commit_history: deque[tuple[float, int]] = deque()  # (time, commit index) of the leader's recent checks
        self._required_index = 0  # a member that lacks this entry does not keep up
        self.logged = state.committed_members
        """The last configuration whose changes were logged, or the one with which this node was opened or admitted."""

    def tick(self) -> None:
        """Update what this node knows about its peers. On the leader, also make the next change. This is done once per
        heartbeat, or sooner after `check_soon`."""
        state = self._state
        if not self.voter_count and state.members.autopilot is None:
            return  # neither this node nor the cluster uses `discover`
        now = state.clock()
        if now < self._check_at:
            return
        self._check_at = now + state.options.heartbeat
        self._warn_of_own_state()
        self._note_commit_index(now)
        if not self._sees_majority():
            return  # this node is cut off, so it knows nothing about the others (rule 2)
        self._observe(now)
        if state.is_leader and not state.is_on_probation:  # a restored node first checks that it may keep running
            self._warn_of_few_voters()
            self._make_next_change()

    def _make_next_change(self) -> None:
        """Leader: hand over if this node is closing, and append the change that is due, if there is one."""
        state = self._state
        if self.closing:
            self._transfer_leadership(self._successors(), pause=2 * state.options.election_timeout)
        decision = decide(state.members, self._observations(), state.options, state.address, self._wall_clock())
        self._carry_out(decision)

    def zones(self) -> dict[str, str]:
        """Return the zones that this node and its peers are known to have, by name. Thread-safe."""
        state = self._state
        zones = {state.address: self.zone}
        for peer in list(state.peers.values()):
            zones[peer.address] = peer.zone
        return {address: zone for address, zone in zones.items() if zone}

    def check_soon(self) -> None:
        """Don't wait for the next heartbeat, because something has happened that may call for a change."""
        self._check_at = -inf

    def _note_commit_index(self, now: float) -> None:
        """Update `_required_index`, the entry that a member must have stored to count as keeping up.

        That is the commit index of `RECONNECT` seconds ago, or of one election timeout ago if that is longer. On a
        follower it is 0, because only the leader knows who has which entries.
        """
        state = self._state
        commits = self._commit_history
        if not state.is_leader:
            commits.clear()
            self._required_index = 0
            return
        commits.append((now, state.commit_index))
        long_ago = now - max(RECONNECT, state.options.election_timeout)
        while commits[0][0] <= long_ago:  # at the latest, the pair that was just appended ends the loop
            _, self._required_index = commits.popleft()

    def _observe(self, now: float) -> None:
        """Update the silence and health of all peers. If this node has not looked for a long time, it can't know how
        they have been meanwhile, and starts counting anew (rule 2)."""
        state = self._state
        elapsed = now - self._observed_at
        replace_after = max(state.options.replace_after, RECONNECT)
        for peer in state.peers.values():
            is_alive = self._is_alive(peer)
            keeps_up = peer.progress.match_index >= self._required_index
            is_well = is_alive and keeps_up
            if is_gap(elapsed, state.options):
                peer.silence = 0.0
                peer.health = Health(is_well)
            else:
                peer.silence = 0.0 if is_alive else peer.silence + elapsed
                peer.health = next_health(peer.health, is_well, elapsed, replace_after)
        self._observed_at = now

    def _sees_majority(self) -> bool:
        state = self._state
        return state.members.is_majority({state.address} | self._connected())

    def _connected(self) -> set[str]:
        return {peer.address for peer in self._state.peers.values() if peer.connected}

    def _is_alive(self, peer: Peer) -> bool:
        """Whether a member has shown any sign of life since this node last looked (rule 1)."""
        state = self._state
        if not peer.connected:  # it is alive if any other member is connected to it
            return any(peer.address in other.reach for other in state.peers.values())
        if state.is_leader:
            since = self._observed_at - state.options.election_timeout  # an answer may take an election timeout
            return peer.heard_at > since
        return True  # a follower gets no answers from its peers, so the connection has to be enough

    def _observations(self) -> Observations:
        """Leader: return what is known about each member, including this node."""
        state = self._state
        up_to_date = self._reconfiguration.up_to_date()
        connected_voters = self._connected() & state.members.voters
        observations = {state.address: self._own_observation()}
        for address in state.members.all - {state.address}:
            peer = state.peers[address]
            other_voters = connected_voters - {address}
            reaches_other_voters = peer.report is not None and other_voters <= peer.report.links.keys()
            observations[address] = Observation(
                silence=peer.silence,
                up_to_date=address in up_to_date,
                voter_count=peer.voter_count,
                voter=peer.voter,
                health=peer.health,
                place=Place(peer.zone, peer.priority),
                closing=peer.closing,
                equipped=reaches_other_voters and not peer.disk_full,
            )
        return observations

    def _own_observation(self) -> Observation:
        """Leader: return the observation of this node, which is always well and up to date."""
        fitness = self._state.fitness
        priority = DEFAULT_PRIORITY if fitness is None else fitness.priority
        place = Place(self.zone, priority)
        return Observation(up_to_date=True, voter_count=self.voter_count, place=place, closing=self.closing)

    def _transfer_leadership(self, successors: frozenset[str], pause: float) -> None:
        """Leader: begin a transfer of leadership to one of `successors`. Does nothing if one is in progress, or began
        less than `pause` seconds ago, because each attempt holds up writes."""
        now = self._state.clock()
        if self._transfer.target is not None or now < self._last_transfer_at + pause:
            return
        if self._transfer.begin_among(successors):
            self._last_transfer_at = now

    def _carry_out(self, decision: Decision | None) -> bool:
        """Leader: append the decision's configuration, if a change is possible now. Returns whether it was appended.

        If the change takes away this leader's own vote, it hands over instead, and leaves the change to its successor.
        """
        if decision is None or not self._state.is_leader:
            return False
        voters = decision.members.voters
        if self._state.address not in voters:
            self._transfer_leadership(voters, RETRY_AFTER)
            return False
        return self._reconfiguration.try_change(self._with_record(decision))

    def _with_record(self, decision: Decision) -> MemberSet:
        """Return the decision's configuration, with the decision added to its list of recent changes."""
        new_members = decision.members
        if decision.action is None or new_members.autopilot is None:
            return new_members  # the change is not worth listing, or the configuration has no such list
        index = self._state.log.last_index + 1  # where the configuration is about to be appended
        change = MemberChange(index, self._wall_clock(), decision.action, decision.address, decision.reason)
        changes = [*new_members.autopilot.changes, change][-CHANGES_MAX:]
        autopilot = msgspec.structs.replace(new_members.autopilot, changes=changes)
        return replace(new_members, autopilot=autopilot)

    # -- closing ------------------------------------------------------------------------------------------------------

    def prepare_to_stop(self) -> bool:
        """Tell the members that this node is closing, and return whether it may stop now (rule 7).

        It may stop once the leader knows, and the cluster no longer needs it to move leadership or its vote. The caller
        repeats this call until then, or until the caller's time is up.
        """
        state = self._state
        if state.members.autopilot is None:
            return True  # without `discover`, no vote is moved
        if not self.closing:
            self._announce_closing()
        if not self._leader_knows:  # the leader has not confirmed the announcement yet
            return False
        if not self._sees_majority():
            return True  # nothing can be changed, so waiting would not help
        return not self._is_needed(state.members.autopilot)

    def _announce_closing(self) -> None:
        """Tell all peers that this node is closing, and find out when the leader has read that."""
        self.closing = True
        self.check_soon()
        self._announce()
        # Any request will do: its answer shows that the leader has read the announcement, which was sent before it.
        # If this node closed its socket earlier, the announcement might be discarded.
        self._reconfiguration.ask_progress(self._on_leader_informed)

    def _on_leader_informed(self, reply: object) -> None:
        """Called when the leader has answered after the announcement, or when no leader can answer."""
        self._leader_knows = True

    def _is_needed(self, autopilot: AutopilotState) -> bool:
        """Whether this node, which is closing, still has to hand over leadership or its vote."""
        state = self._state
        members = state.members
        if not state.may_be_voter:
            return False  # it has no vote
        if members.index > state.commit_index:
            return True  # the change in progress may need its vote
        if state.is_leader and self._successors():
            return True  # there is a voter to hand over to
        if len(members.voters) > autopilot.voter_count:
            # Its successor has been promoted. It waits for its own demotion, unless no other member is staying.
            return bool(self._staying() & members.all)
        # It has no successor yet. It waits for one if there is a standby that could be promoted.
        return bool(self._staying() & members.standbys)

    def _staying(self) -> frozenset[str]:
        """Return the peers that are running, and are not closing."""
        peers = self._state.peers.values()
        return frozenset(peer.address for peer in peers if not peer.closing and self._is_alive(peer))

    def _successors(self) -> frozenset[str]:
        """Leader: return the voters to which this node could hand over before it stops."""
        state = self._state
        voters = [state.peers[address] for address in self._staying() & state.members.voters]
        return frozenset(peer.address for peer in voters if peer.connected and peer.health.is_well)

    # -- nodes that call ----------------------------------------------------------------------------------------------

    def on_non_member(self, node_id: str, voter_count: int) -> bool:
        """Leader: handle a connection from a node that is not a member. If it is a forgotten member, add it again.
        Returns whether that change was made. If it can't be made now, it is tried again when the node reconnects."""
        decision = take_back(self._state.members, node_id, voter_count)
        return self._carry_out(decision)

    def on_newcomer(self, name: str, node_id: str) -> str:
        """Leader: handle a new node that wants to join at the address of the member `name` (rule 5).

        That member is taken out only if it is gone, and the leader's own call to the address reaches the new node. This
        takes several requests, so the result is always the reason why the new node must ask again.
        """
        state = self._state
        peer = state.peers.get(name)
        address = state.address_of(name)
        if peer is None or not is_gone(peer.connected, peer.silence):
            return still_running(address)
        activity = self._callbacks.obstacle(address, node_id)
        if activity is None:
            self._carry_out(replace_disk(state.members, name))
            activity = "first removes that member, which needs an answer from a majority of the other voters"
        return being_replaced(address, state.own_address, activity)

    # -- logging ------------------------------------------------------------------------------------------------------

    def on_committed(self, members: MemberSet) -> None:
        """Handle a committed configuration: log its new automatic changes, notice if it has turned `discover` off, and
        look for the next change at once."""
        previous_members = self.logged  # the configuration that was handled last
        if members.index <= previous_members.index:
            return  # it has been handled already
        self.logged = members
        self.check_soon()  # a vote moves in two changes, and the second should follow at once
        if members.autopilot is None and previous_members.autopilot is not None:
            self._on_discover_dropped()
        for change in members.changes:
            if change.index > previous_members.index:
                level = logging.WARNING if _is_loss(change, previous_members) else logging.INFO
                logger.log(level, "%s: %s", self._state.own_address, self._state.with_addresses(change.reason))

    def _on_discover_dropped(self) -> None:
        """Log that the cluster no longer uses `discover`, and reset the peers' silence and health, which may not be
        updated any more."""
        for peer in self._state.peers.values():
            peer.silence = 0.0
            peer.health = Health()
        logger.warning("%s: no member uses discover any more, so all standbys become voters", self._state.own_address)

    def _warn_of_own_state(self) -> None:
        """Warn if this node was forgotten, or if the cluster doesn't follow the arguments that it was started with."""
        state = self._state
        members = state.members
        if members.has_forgotten(state.store.member.identity.node_id):
            state.warn(
                "forgotten", "this node was forgotten (removed) after a long absence, and waits to be added again"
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
                f"{members.autopilot.voter_count}. That changes once all members are restarted with the same new value",
            )

    def _warn_of_few_voters(self) -> None:
        """Leader: warn once if there are enough machines to survive a failure, but `voter_count` is too low."""
        state = self._state
        members = state.members
        if self._has_warned_of_few_voters or members.autopilot is None:
            return
        voter_count = members.autopilot.voter_count
        if max(voter_count, len(members.voters)) >= 3:
            return
        machines = len(members.voters | (members.standbys & self._connected()))
        if machines >= 3:
            self._has_warned_of_few_voters = True
            logger.warning(
                "%s: with voter_count=%d, losing one voter stops all writes, although the cluster has %d machines. "
                "Restart them one at a time with voter_count=3", state.own_address, voter_count, machines,
            )  # fmt: skip
