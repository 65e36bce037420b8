"""Mutants of the local history."""

from replidict.messages.peer_messages import Entry
from replidict.node.assembly import NodeParts
from replidict.node.local_history import LocalHistory
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import history as history_scenarios


@mutant("history 1", scenario=history_scenarios.the_log_waits_for_the_history)
def keep_entries_until_a_segment_has_them() -> Replacements:
    """The log deletes entries that no segment has yet: the states that they led to can't be restored."""
    yield LocalHistory, "kept_after", lambda self: None


@mutant("history 3", scenario=history_scenarios.the_history_continues_after_a_snapshot)
def take_a_snapshot_after_a_gap() -> Replacements:
    """A node that has installed a snapshot takes none of its own: nothing leads to its later segments."""
    yield NodeParts, "on_snapshot_installed", lambda self: None


@mutant("history 1", scenario=history_scenarios.the_history_has_only_what_was_committed)
def only_applied_entries_go_into_segments() -> Replacements:
    """A segment gets entries that are not committed: a replay gives a state that the dict never had."""
    from_log = LocalHistory._from_log

    def to_the_end(self: LocalHistory, index: int, last: int | None = None) -> list[Entry] | None:
        return from_log(self, index, self._store.log.last_index)

    yield LocalHistory, "_from_log", to_the_end
