"""Mutants of `raft.roster`. They have a list of their own, because the stories of `histories` detect them."""

from collections.abc import Callable
from typing import NamedTuple

from replidict.raft.roster import Roster
from replidict.storage.member_record import MemberRecord
from replidict.testing.simulator import network
from tests.simulator.mutants.mutant import Replacements


class RosterMutant(NamedTuple):
    story: str
    remove: Callable[[], Replacements]
    has_old_leaders: bool
    """Whether the leaders of the story keep no roster, like those before 0.9.0."""


ROSTER_MUTANTS: dict[str, RosterMutant] = {}


def mutant(story: str, *, has_old_leaders: bool = False) -> Callable[[Callable[[], Replacements]], None]:
    def register(remove: Callable[[], Replacements]) -> None:
        ROSTER_MUTANTS[remove.__name__.replace("_", "-")] = RosterMutant(story, remove, has_old_leaders)

    return register


def old_leaders() -> Replacements:
    yield Roster, "_enter_as_leader", lambda self, founders: None


@mutant("ab ac bC ab")
def a_leader_enters_the_founders() -> Replacements:
    "Rule 1. The two sides of a fork take each other for one history."
    yield from old_leaders()


@mutant("ab ac bC ac ab")
def rosters_are_merged() -> Replacements:
    "Rule 2. A follower doesn't know on which nodes its history has counted."
    yield Roster, "on_members_are", lambda self, peer, message: True


@mutant("ab ac bC ab")
def rosters_are_compared() -> Replacements:
    "Rule 3. The two sides of a fork connect."
    yield Roster, "_contradicts", lambda self, theirs: False


@mutant("ab Ac bc", has_old_leaders=True)
def origins_are_compared() -> Replacements:
    "Rule 3. Two histories that older releases have begun connect."
    yield Roster, "_has_other_origin", lambda self, theirs: False


@mutant("ab Ac bc")
def another_history_is_reported() -> Replacements:
    "Rule 3. Nobody learns that there are two histories."
    yield Roster, "_report", lambda self, name: None


@mutant("abc BC abc")
def wiped_founders_stand_aside() -> Replacements:
    "Rule 4. Wiped founders go on taking writes beside the data."
    yield Roster, "_stand_aside", lambda self, witness: None


@mutant("abc BC abc")
def hear_another_history_out() -> Replacements:
    "Rule 4. Wiped founders refuse the node with the data before it can refuse them."
    refusal = Roster.refusal
    yield Roster, "refusal", lambda self, name, theirs, is_last_check: refusal(self, name, theirs, True)


@mutant("abc BC abc a bc")
def a_restart_ends_nothing() -> Replacements:
    "Rule 4. Wiped founders take writes again if they are restarted while their witness is down."
    init = Roster.__init__

    def forgetful(self, *arguments):
        init(self, *arguments)
        self._member.set_witnesses([])

    yield Roster, "__init__", forgetful


@mutant("abc BC abc Abc")
def an_emptied_witness_is_dismissed() -> Replacements:
    "Rule 4. Founders stand aside for a history that no longer exists."
    yield Roster, "_dismiss", lambda self, name: None


@mutant("abc ABC a*bc")
def a_stranger_is_no_witness() -> Replacements:
    "Rule 4. An old directory that is mounted again stops the cluster that has replaced it."
    refusal = network.refusal

    def only_at_last(*arguments, is_last_check):
        return refusal(*arguments, is_last_check=True) if is_last_check else None

    yield network, "refusal", only_at_last


@mutant("abc ac bC ab", has_old_leaders=True)
def peers_are_pinned() -> Replacements:
    "Rule 5. Under a leader of an older release, nobody notices that a founder was wiped."
    yield MemberRecord, "set_first_seen", lambda self, node_ids: None
