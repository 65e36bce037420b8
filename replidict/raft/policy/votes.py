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

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from replidict.fsm.autopilot_state import Action
from replidict.raft.configurations import MemberSet
from replidict.raft.peer import DEFAULT_PRIORITY, Health
from replidict.runtime.wall_times import TOLERANCE

STABLE_MAX = 10.0
"""A member's trouble ends when it has been well for this many seconds, or for a quarter of `replace_after` if that is
shorter."""

RECENT = 60
"""A demotion counts against a standby for `RECENT * replace_after` seconds."""

RECONNECT = 3.0
"""How long a healthy member may need to connect again, in seconds. A shorter silence never has consequences, whatever
the options say."""


class Place(NamedTuple):
    """What makes a node a better or a worse choice for a vote. All nodes without a zone count as one zone."""

    zone: str = ""
    priority: int = DEFAULT_PRIORITY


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


type Observations = Mapping[str, Observation]
"""What the leader knows about each member, by name."""


class Weakness(NamedTuple):
    """How badly the votes are placed. The better placement compares as less."""

    votes_per_zone: list[int]
    """In descending order, so that a placement is better if its fullest zone has fewer votes."""
    negated_priorities: list[int]
    """In ascending order, so that a placement is better if its highest priority is higher."""


class Decision(NamedTuple):
    """The next configuration. Without an `action`, it only records how a member was started."""

    members: MemberSet
    action: Action | None = None
    address: str | None = None
    reason: str = ""


def next_health(health: Health, is_well: bool, elapsed: float, replace_after: float) -> Health:
    """Return the health of a member, `elapsed` seconds after this node last looked.

    Its time of trouble grows while it is not well, and goes on growing until it has been well for a while. Only then is
    it reset. So a member that crashes in a loop stays in trouble (rule 1).
    """
    if not is_well:
        return Health(is_well=False, well_for=0.0, trouble=health.trouble + elapsed)
    well_for = health.well_for + elapsed
    stable_after = min(STABLE_MAX, replace_after / 4)
    is_still_recovering = health.trouble > 0 and well_for < stable_after
    if is_still_recovering:
        return Health(is_well=True, well_for=well_for, trouble=health.trouble + elapsed)
    return Health(is_well=True, well_for=well_for, trouble=0.0)


def weakness(places: Iterable[Place]) -> Weakness:
    """Return a sort key for voters in these places, by which the best placement comes first: the one that is spread
    most evenly over the zones, and then the one with the highest priorities (rule 6)."""
    places = list(places)
    zones = Counter(place.zone for place in places)
    return Weakness(
        votes_per_zone=sorted(zones.values(), reverse=True),
        negated_priorities=sorted(-place.priority for place in places),
    )


def choose_voters(first: list[str], count: int, places: Mapping[str, Place]) -> dict[str, Place]:
    """Choose `count` voters among the nodes in `places`, which is keyed by node id, and return their places.

    The nodes in `first` are always chosen. The others are added one at a time: each time the one that gives the best
    placement, and of several, the one with the lowest id (rule 6).
    """
    chosen = {node_id: places[node_id] for node_id in first}
    while len(chosen) < min(count, len(places)):
        # Many nodes share a place, so each place is rated only once.
        weakness_with = {place: weakness([*chosen.values(), place]) for place in set(places.values())}
        candidates = places.keys() - chosen.keys()
        ranked = [(weakness_with[places[candidate]], candidate) for candidate in candidates]
        _, node_id = min(ranked)
        chosen[node_id] = places[node_id]
    return chosen


class Votes:
    """Decides on the next promotion or demotion, for one configuration and one set of observations.

    A *standby* is a learner that may be given a vote. It is *ready* if it is up to date and not closing. A voter is
    *lost* if it was closed, or has been unwell for long. To *move* a vote is to promote a standby, and then demote a
    running voter. A method that returns `Decision | None` returns None if it has nothing to do.
    """

    def __init__(
        self, members: MemberSet, voter_count: int, seen: Observations, leader: str, replace_after: float, now: float
    ) -> None:
        """`now` is the time on the leader's wall clock."""
        self._members = members
        self._voter_count = voter_count
        self._observations = seen
        self._leader = leader
        self._replace_after = replace_after
        self._now = now
        self._voters = members.voters
        self._lost_voters = {address for address in members.voters if self._is_lost(seen[address])}
        self._closing_voters = {address for address in members.voters - self._lost_voters if seen[address].closing}
        self._ready_standbys = {address for address in members.standbys if self._is_ready(seen[address])}

    def decide(self) -> Decision | None:
        """Return the next promotion or demotion, or None. If it demotes the leader, the leader must hand over first."""
        if len(self._voters) > self._voter_count:
            return self._demote_lost() or self._demote_closing() or self._finish_move()
        if len(self._voters) < self._voter_count:
            if self._promotion_raises_majority():
                # Demote first, or the larger majority would depend on the new voter while a lost one still counts.
                return self._demote_lost() or self._fill_vacancy()
            return self._fill_vacancy()
        return self._demote_lost() or self._replace_closing() or self._begin_move()

    def _promotion_raises_majority(self) -> bool:
        """Whether one more voter would make the majority larger, which is so if the number of voters is odd."""
        return len(self._voters) % 2 == 1

    def _is_lost(self, member: Observation) -> bool:
        """Whether a voter was closed, or has been in trouble for long and is not well now (rule 2)."""
        return self._was_closed(member) or (self._is_troubled(member) and not member.health.is_well)

    def _was_closed(self, member: Observation) -> bool:
        is_connected = member.voter_count is not None  # it is known only over a connection
        return member.closing and not is_connected

    def _is_troubled(self, member: Observation) -> bool:
        return member.health.trouble >= self._replace_after

    def _is_ready(self, member: Observation) -> bool:
        return member.up_to_date and not member.closing

    # -- demotions ----------------------------------------------------------------------------------------------------

    def _demote_lost(self) -> Decision | None:
        """Demote a lost voter that can be replaced: a closed one first, then the one with the longest trouble."""
        replaceable = self._replaceable()
        if not replaceable:
            return None

        def urgency(address: str) -> tuple[bool, float, str]:
            member = self._observations[address]
            return member.closing, member.health.trouble, self._id(address)

        address = max(replaceable, key=urgency)
        return self._demote(address, self._demotion_reason(self._observations[address]))

    def _replaceable(self) -> set[str]:
        """Return the lost voters that may be demoted now: they need no successor, or a standby is ready (rule 3)."""
        if len(self._voters) > self._voter_count:
            return self._lost_voters  # there are too many voters anyway
        if not self._ready_standbys:
            return set()
        all_are_troubled = all(self._is_troubled(self._observations[each]) for each in self._ready_standbys)
        if all_are_troubled:
            # Such a standby replaces only a voter that was closed. Otherwise, two members that crash in a loop would
            # pass the vote back and forth for ever.
            return {address for address in self._lost_voters if self._was_closed(self._observations[address])}
        return self._lost_voters

    def _demotion_reason(self, member: Observation) -> str:
        """Return why a voter is demoted, as the end of a sentence."""
        if member.closing:
            return "it was closed"
        if member.silence >= self._replace_after:
            return f"it had been silent for {member.silence:.0f} s"
        return f"it had not been up to date and stable for {member.health.trouble:.0f} s"

    def _demote_closing(self) -> Decision | None:
        """Demote a voter that is closing, if possible not the leader."""
        if not self._closing_voters:
            return None
        address = min(self._closing_voters, key=self._leader_last)
        return self._demote(address, "it was closing")

    def _finish_move(self) -> Decision | None:
        """After a promotion that has left a voter too many, demote one (rule 4): a failing voter if any is behind, and
        otherwise the one without which the votes are placed best."""
        has_one_too_many = len(self._voters) == self._voter_count + 1
        if not has_one_too_many or not self._last_change_was_promotion():
            return None  # the surplus has another cause, and such voters keep their votes until they are lost
        if lagging_voters := [address for address in self._voters if not self._observations[address].up_to_date]:
            return self._demote_failing(lagging_voters)

        def importance(address: str) -> tuple[Weakness, tuple[bool, str]]:
            placement_without = self._weakness(self._voters - {address})
            return placement_without, self._leader_last(address)

        address = min(self._voters, key=importance)
        return self._demote(address, f"the cluster had {len(self._voters)} voters, and needed this one least")

    def _last_change_was_promotion(self) -> bool:
        """Whether the last automatic change was a promotion, apart from members that were forgotten or returned."""
        for change in reversed(self._members.changes):
            if change.action not in ("forgotten", "returned"):
                return change.action == "promoted"
        return False

    def _demote_failing(self, lagging_voters: list[str]) -> Decision | None:
        """Of the voters that are not up to date, demote the one with the longest trouble, unless it may catch up."""

        def urgency(address: str) -> tuple[float, str]:
            return self._observations[address].health.trouble, self._id(address)

        address = max(lagging_voters, key=urgency)
        member = self._observations[address]
        may_catch_up = member.health.is_well or member.health.trouble < RECONNECT
        if may_catch_up:
            return None
        return self._demote(address, self._demotion_reason(member))

    def _demote(self, address: str, cause: str) -> Decision:
        wanted = self._members.demoted(address)
        return Decision(wanted, "demoted", address, f"{address} lost its vote, because {cause}")

    # -- promotions ---------------------------------------------------------------------------------------------------

    def _fill_vacancy(self) -> Decision | None:
        """Promote a standby, because there are too few voters.

        That is put off if a voter is down, and the cluster could then commit nothing without the new voter. It is not
        put off if a voter is closing, because the cluster is about to depend on the standby anyway.
        """
        count = len(self._voters)
        well_count = sum(self._observations[address].health.is_well for address in self._voters)
        count_after = count + 1
        majority_after = count_after // 2 + 1
        would_depend_on_standby = self._promotion_raises_majority() and well_count < majority_after
        is_voter_down = well_count < count
        if is_voter_down and would_depend_on_standby and not self._closing_voters:
            return None
        return self._promote_best(f"the cluster had {count} of {self._voter_count} voters")

    def _replace_closing(self) -> Decision | None:
        """Promote a successor for a voter that is closing (rule 5)."""
        if not self._closing_voters:
            return None
        return self._promote_best(f"{min(self._closing_voters)} was closing")

    def _promote_best(self, cause: str) -> Decision | None:
        """Promote the best of the ready standbys, if there is any. `cause` says why, for the log.

        In order of importance, the best one has not been in trouble for long, is `equipped` (it has disk space, and
        connections to the voters), and gives the best placement together with the voters that stay.
        """
        if not self._ready_standbys:
            return None
        observations = self._observations
        staying_voters = self._voters - self._lost_voters - self._closing_voters

        def rank(address: str) -> tuple[bool, bool, Weakness, str]:
            member = observations[address]
            placement = self._weakness({*staying_voters, address})
            return self._is_troubled(member), not member.equipped, placement, self._id(address)

        best = min(self._ready_standbys, key=rank)
        return self._promote(best, cause)

    def _begin_move(self) -> Decision | None:
        """Promote the standby that would improve the placement most, if it would improve it at all, and if all voters
        are healthy (rule 7). `_finish_move` later demotes the voter that it replaces."""
        if not all(self._is_healthy(self._observations[address]) for address in self._voters):
            return None
        address = self._best_proven_standby()
        if address is None:
            return None
        current_weakness = self._weakness(self._voters)
        new_weakness = self._best_placement_with(address)
        if new_weakness >= current_weakness:
            return None  # the placement would be no better
        if new_weakness.votes_per_zone < current_weakness.votes_per_zone:
            return self._promote(address, "that spreads the votes better over the zones")
        return self._promote(address, "it has a higher leader_priority than a voter")

    def _is_healthy(self, member: Observation) -> bool:
        return member.up_to_date and not member.health.trouble

    def _best_proven_standby(self) -> str | None:
        """Of the standbys that may take the vote of a running voter, return the one that gives the best placement."""
        candidates = [address for address in self._ready_standbys if self._is_proven(address)]

        # Standbys in the same place give the same placement. So rate only one per place: the one with the highest id.
        standby_at: dict[Place, str] = {}
        for address in sorted(candidates, key=self._id):
            standby_at[self._observations[address].place] = address

        def rank(address: str) -> tuple[Weakness, str]:
            return self._best_placement_with(address), self._id(address)

        return min(standby_at.values(), key=rank, default=None)

    def _best_placement_with(self, standby: str) -> Weakness:
        """Return the best placement that results if this standby takes the vote of one of the voters."""
        with_standby = self._voters | {standby}
        return min(self._weakness(with_standby - {voter}) for voter in self._voters)

    def _is_proven(self, address: str) -> bool:
        """Whether a standby is fit, and has been well for long enough, to take the vote of a running voter.

        That takes `replace_after`. The time doubles with each recent demotion of this standby after the first, so that
        a member that keeps failing doesn't get a vote each time that it is back (rule 7).
        """
        member = self._observations[address]
        if not member.equipped:  # its disk is full, or it lacks a connection to one of the voters
            return False
        doublings = max(self._recent_demotions(address) - 1, 0)
        return member.health.well_for >= self._replace_after * 2.0**doublings

    def _recent_demotions(self, address: str) -> int:
        """Return how often a member has recently lost its vote."""
        since = self._now - RECENT * self._replace_after
        until = self._now + TOLERANCE  # a change from a clock that was ahead must not stay recent
        recent = [each for each in self._members.changes if each.address == address and since < each.at <= until]
        return sum(change.action == "demoted" for change in recent)

    def _promote(self, address: str, cause: str) -> Decision:
        wanted = self._members.promoted(address)
        return Decision(wanted, "promoted", address, f"{address} became a voter, because {cause}")

    # -- ranks --------------------------------------------------------------------------------------------------------

    def _weakness(self, voters: Iterable[str]) -> Weakness:
        return weakness(self._observations[address].place for address in voters)

    def _id(self, address: str) -> str:
        """Return what breaks a tie between members: the node id, if it is known (rule 6)."""
        return self._members.node_ids.get(address, address)

    def _leader_last(self, address: str) -> tuple[bool, str]:
        """Return a key that sorts the leader last, because demoting it needs a transfer of leadership."""
        return address == self._leader, self._id(address)
