"""Decides which members of a cluster that uses `discover` have a vote. Pure functions, which `autopilot` calls.

Rules:

1. A member is *well* while it is not silent and keeps up with the log. Its *trouble* begins when it is not well, and
   ends once it has been well for a while. So a member that crashes in a loop stays in trouble.
2. A voter is *lost* if it has been in trouble for `replace_after` and is not well now, or if it was closed.
3. A lost voter is demoted when a standby is ready, and that standby is promoted afterwards. In the other order, the
   majority would grow, and depend on the standby. Surplus voters are demoted when they are lost, and not before.
   The price of this order is a moment with one voter fewer, in which the lost one could not help if it came back.
4. The successor of a running voter is promoted first, so that the cluster can lose a voter at every step.
5. A voter that is closing gets a successor. A standby that is closing, or not up to date, is never promoted.
6. The votes are spread over the zones, and then go to the highest priorities. Ties are broken by node id, which is
   random. Addresses are not, and would put the votes into one subnet.
7. A running voter also gets a successor if that improves the placement, once the standby has been well for
   `replace_after`. That time doubles with each further vote that the standby has recently lost.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from replidict.autopilot_state import Action
from replidict.raft.configurations import MemberSet
from replidict.raft.peer import Health

STABLE_MAX = 10.0
"""A member's trouble ends when it has been well for this many seconds, or for a quarter of `replace_after` if that is
shorter."""

RECENT = 60
"""A demotion is recent for this many times `replace_after` (rule 7)."""

RECONNECT = 3.0
"""How long a healthy member may need to connect again, in seconds. A shorter silence never has consequences, whatever
the options say."""


class Place(NamedTuple):
    """What makes a node a better or a worse choice for a vote. All nodes without a zone count as one zone."""

    zone: str = ""
    priority: int = 1


class Observation(NamedTuple):
    """What the leader knows about a member."""

    silence: float = 0.0
    """For how many seconds it has been silent."""
    up_to_date: bool = False
    """Whether it answers, has caught up with the log, and has the same state as the leader."""
    voter_count: int | None = None
    """The value that it was started with: 0 without `discover`, and None while it is not connected."""
    voter: bool = True
    """False if it was started with `discover` and `voter=False`."""
    health: Health = Health()
    place: Place = Place()
    closing: bool = False
    """Whether it is closing or, if it is not connected, was closed."""
    equipped: bool = True
    """Whether its disk has room, and it is connected to all voters that the leader is connected to."""


Observations = Mapping[str, Observation]
Weakness = tuple[list[int], list[int]]


class Decision(NamedTuple):
    """The next configuration. Without an `action`, it only records how a member was started."""

    members: MemberSet
    action: Action | None = None
    address: str | None = None
    reason: str = ""


def next_health(health: Health, is_well: bool, elapsed: float, replace_after: float) -> Health:
    """Return the health of a member, `elapsed` seconds after this node last looked (rule 1)."""
    if not is_well:
        return Health(False, 0.0, health.trouble + elapsed)
    well_for = health.well_for + elapsed
    is_stable = not health.trouble or well_for >= min(STABLE_MAX, replace_after / 4)
    return Health(True, well_for, 0.0 if is_stable else health.trouble + elapsed)


def weakness(places: Iterable[Place]) -> Weakness:
    """Return a key by which the best placement of the votes sorts first (rule 6)."""
    places = list(places)
    votes_per_zone = Counter(place.zone for place in places).values()
    return sorted(votes_per_zone, reverse=True), sorted(-place.priority for place in places)


def choose_voters(first: list[str], count: int, places: Mapping[str, Place]) -> dict[str, Place]:
    """Return the nodes in `first`, and the best of the others, until there are `count` (rule 6). Keys are node ids."""
    chosen = {node_id: places[node_id] for node_id in first}
    while len(chosen) < min(count, len(places)):
        ranks = {place: weakness([*chosen.values(), place]) for place in set(places.values())}
        _, node_id = min((ranks[places[each]], each) for each in places.keys() - chosen.keys())
        chosen[node_id] = places[node_id]
    return chosen


class Votes:
    """The decision about the votes, for one configuration and one set of observations."""

    def __init__(
        self, members: MemberSet, voter_count: int, seen: Observations, leader: str, replace_after: float, now: float
    ) -> None:
        """`now` is the time on the leader's wall clock."""
        self._members = members
        self._voter_count = voter_count
        self._seen = seen
        self._leader = leader
        self._replace_after = replace_after
        self._now = now
        self._voters = members.voters
        self._lost = {address for address in members.voters if self._is_lost(seen[address])}
        self._closing = {address for address in members.voters - self._lost if seen[address].closing}
        self._ready = {address for address in members.standbys if self._is_ready(seen[address])}

    def decide(self) -> Decision | None:
        """Return the next promotion or demotion, or None. If it demotes the leader, the leader must hand over first."""
        if len(self._voters) > self._voter_count:
            return self._demote_lost() or self._demote_closing() or self._finish_move()
        if len(self._voters) < self._voter_count:
            # A promotion makes the majority larger only if the number of voters is odd.
            return (self._demote_lost() if len(self._voters) % 2 else None) or self._fill_vacancy()
        return self._demote_lost() or self._succeed_closing() or self._begin_move()

    def _is_lost(self, member: Observation) -> bool:
        return self._was_closed(member) or (self._is_troubled(member) and not member.health.is_well)

    def _was_closed(self, member: Observation) -> bool:
        return member.closing and member.voter_count is None

    def _is_troubled(self, member: Observation) -> bool:
        return member.health.trouble >= self._replace_after

    def _is_ready(self, member: Observation) -> bool:
        return member.up_to_date and not member.closing

    # -- demotions ----------------------------------------------------------------------------------------------------

    def _demote_lost(self) -> Decision | None:
        """Rule 3. A standby that is in trouble itself only replaces a voter that was closed, or two members that crash
        in a loop would take turns for ever."""
        seen = self._seen
        if len(self._voters) > self._voter_count or not all(self._is_troubled(seen[each]) for each in self._ready):
            replaceable = self._lost
        else:
            replaceable = {address for address in self._lost if self._ready and self._was_closed(seen[address])}
        if not replaceable:
            return None
        address = max(replaceable, key=lambda each: (seen[each].closing, seen[each].health.trouble, self._id(each)))
        return self._demote(address, self._what_ails(seen[address]))

    def _what_ails(self, member: Observation) -> str:
        if member.closing:
            return "it was closed"
        if member.silence >= self._replace_after:
            return f"it had been silent for {member.silence:.0f} s"
        return f"it had not been up to date and stable for {member.health.trouble:.0f} s"

    def _demote_closing(self) -> Decision | None:
        if not self._closing:
            return None
        return self._demote(min(self._closing, key=self._leader_last), "it was closing")

    def _finish_move(self) -> Decision | None:
        """After a promotion that has left a voter too many, demote the one that is needed least (rule 4)."""
        actions = [each.action for each in self._members.changes if each.action not in ("forgotten", "returned")]
        if actions[-1:] != ["promoted"] or len(self._voters) != self._voter_count + 1:
            return None
        seen = self._seen
        if behind := [address for address in self._voters if not seen[address].up_to_date]:
            address = max(behind, key=lambda each: (seen[each].health.trouble, self._id(each)))
            is_failing = seen[address].health.trouble >= RECONNECT and not seen[address].health.is_well
            return self._demote(address, self._what_ails(seen[address])) if is_failing else None
        address = min(self._voters, key=lambda each: (self._weakness(self._voters - {each}), self._leader_last(each)))
        return self._demote(address, f"the cluster had {len(self._voters)} voters, and needed this one least")

    def _demote(self, address: str, cause: str) -> Decision:
        members = self._members
        wanted = replace(members, voters=members.voters - {address}, learners=members.learners | {address})
        return Decision(wanted, "demoted", address, f"{address} lost its vote, because {cause}")

    # -- promotions ---------------------------------------------------------------------------------------------------

    def _fill_vacancy(self) -> Decision | None:
        """While a voter is down, the majority must not come to depend on the new voter, unless it is lost anyway."""
        well = sum(self._seen[address].health.is_well for address in self._voters)
        count = len(self._voters)
        if well < count and count % 2 and 2 * well <= count + 1 and not self._closing:
            return None
        return self._promote_best(f"the cluster had {count} of {self._voter_count} voters")

    def _succeed_closing(self) -> Decision | None:
        return self._promote_best(f"{min(self._closing)} was closing") if self._closing else None

    def _promote_best(self, cause: str) -> Decision | None:
        seen = self._seen
        staying = self._voters - self._lost - self._closing

        def rank(address: str) -> tuple[bool, bool, Weakness, str]:
            member = seen[address]
            placement = self._weakness({*staying, address})
            return self._is_troubled(member), not member.equipped, placement, self._id(address)

        return self._promote(min(self._ready, key=rank), cause) if self._ready else None

    def _begin_move(self) -> Decision | None:
        """Promote the standby that improves the placement most, if all voters are in good health (rule 7)."""
        seen = self._seen
        voters = self._voters
        if not all(seen[address].up_to_date and not seen[address].health.trouble for address in voters):
            return None
        proven = sorted(filter(self._is_proven, self._ready), key=self._id)
        candidates = {seen[address].place: address for address in proven}.values()  # one of each kind is enough
        moves = [(self._weakness(voters - {old} | {new}), self._id(new), new) for new in candidates for old in voters]
        before = self._weakness(voters)
        if not moves or min(moves)[0] >= before:
            return None
        after, _, address = min(moves)
        if after[0] < before[0]:
            return self._promote(address, "that spreads the votes better over the zones")
        return self._promote(address, "it has a higher leader_priority than a voter")

    def _is_proven(self, address: str) -> bool:
        member = self._seen[address]
        since = self._now - RECENT * self._replace_after
        if not member.equipped or member.health.well_for < self._replace_after:
            return False
        changes = self._members.changes
        demotions = sum(each.action == "demoted" and each.address == address and each.at > since for each in changes)
        return member.health.well_for >= self._replace_after * 2.0 ** (demotions - 1)

    def _promote(self, address: str, cause: str) -> Decision:
        members = self._members
        wanted = replace(members, voters=members.voters | {address}, learners=members.learners - {address})
        return Decision(wanted, "promoted", address, f"{address} became a voter, because {cause}")

    # -- ranks --------------------------------------------------------------------------------------------------------

    def _weakness(self, voters: Iterable[str]) -> Weakness:
        return weakness(self._seen[address].place for address in voters)

    def _id(self, address: str) -> str:
        return self._members.node_ids.get(address, address)

    def _leader_last(self, address: str) -> tuple[bool, str]:
        return address == self._leader, self._id(address)
