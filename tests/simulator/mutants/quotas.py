"""Mutants of evicting keys."""

from replidict.fsm.size import quotas
from replidict.fsm.size.eviction import Evictor
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import quotas as scenarios


class _InOrderOfArrival(dict):
    """The usual queue of a cache. It is right until a state is loaded, whose keys come in the order of insertion."""

    def add_all(self, items):
        self.update(dict.fromkeys(items, True))

    def remove_all(self, items):
        for item in items:
            del self[item]

    def discard(self, item):
        return self.pop(item, False)


@mutant("same state", scenario=scenarios.a_member_restarts_while_keys_are_evicted)
def evict_by_revision_after_a_restart() -> Replacements:
    """A member that has restarted evicts the keys that were inserted first, not those that were written longest ago."""
    yield quotas, "WriteOrder", _InOrderOfArrival


@mutant("same state", scenario=scenarios.a_member_gets_a_snapshot_while_keys_are_evicted)
def evict_by_revision_after_a_snapshot() -> Replacements:
    """A member that has installed a snapshot evicts the keys that were inserted first."""
    yield quotas, "WriteOrder", _InOrderOfArrival


@mutant("same state", scenario=scenarios.all_members_restart_while_a_quota_is_draining)
def draining_survives_a_restart() -> Replacements:
    """A member forgets that a quota has keys left to evict."""

    def load(self, rows):
        original(self, rows)
        self._keys.coordination.draining.clear()

    original = Evictor.load
    yield Evictor, "load", load


@mutant("same state", scenario=scenarios.the_level_rises_while_keys_are_evicted)
def keys_are_sorted_anew_when_the_level_rises() -> Replacements:
    """A member follows the old level's rules of eviction until it restarts."""
    yield Evictor, "recount", lambda self: None
