"""Mutants of watches."""

from itertools import chain
from typing import Any

import msgspec

from replidict.fsm.outcomes import KeyChange
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy.watch_history import Cursor, Found, History, Waiters
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import watches as watch_scenarios


@mutant("No missed changes", scenario=watch_scenarios.watchers_are_told_all)
def read_all_of_a_piece() -> Replacements:
    """If several commands were applied together, a watcher gets only the first one."""

    def passed(self: Cursor, found: Found) -> None:
        original(self, found._replace(stop=1 << 30))

    original = Cursor.passed
    yield Cursor, "passed", passed


@mutant("No missed changes", scenario=watch_scenarios.watchers_are_told_all)
def tell_what_was_told_no_more() -> Replacements:
    """A watcher gets the same change twice."""

    def look(self: Cursor, past: int, number: int, place: int) -> Found | None:
        return original(self, past - 1, number, max(place - 1, 0))

    original = Cursor._find_next
    yield Cursor, "_find_next", look


@mutant("No missed changes", scenario=watch_scenarios.watchers_are_told_all)
def tell_commands_whole() -> Replacements:
    """A watcher gets a command that changes several keys one key at a time."""

    def look(self: Cursor, past: int, number: int, place: int) -> Found | None:
        found = original(self, past, number, place)
        return None if found is None else found._replace(changes=found.changes[:1], stop=found.start + 1)

    original = Cursor._find_next
    yield Cursor, "_find_next", look


@mutant("No missed changes", scenario=watch_scenarios.watchers_are_told_all)
def tell_in_the_order_of_the_log() -> Replacements:
    """A watcher gets commands that were applied together in the wrong order."""

    def take_events(self: StateMachine) -> list[list[KeyChange]]:
        return [sorted(chain(*original(self)), key=lambda change: -change.revision)]

    original = StateMachine.take_events
    yield StateMachine, "take_events", take_events


@mutant("No missed changes", 12)
def begin_with_what_is_replayed() -> Replacements:
    """A node that has restarted claims to know the history from the beginning."""

    def init(self: History, *arguments: Any) -> None:
        original(self, *arguments)
        self.oldest = 0

    original = History.__init__
    yield History, "__init__", init


@mutant("No missed changes", 12)
def begin_anew_after_a_snapshot() -> Replacements:
    """A watcher misses the changes that a snapshot skips, and gets no `HistoryLost`."""

    def restart_pass(self: History) -> None:
        self.newest = self._machine.revision
        self.announced = self._machine.revision

    yield History, "reset", restart_pass


@mutant("No missed changes", 12)
def remember_what_was_dropped() -> Replacements:
    """A watcher misses changes that were dropped from the history, and gets no `HistoryLost`."""

    def drop_first(self: History) -> None:
        oldest = self.oldest
        original(self)
        self.oldest = oldest

    original = History._drop_first
    yield History, "_drop_first", drop_first


@mutant("No missed changes", scenario=watch_scenarios.watchers_are_told_all)
def wake_who_waits() -> Replacements:
    """A watcher that has read everything is never woken again."""

    def arm(self: Waiters, waiter: Cursor) -> None:
        pass

    yield Waiters, "arm", arm


@mutant("No missed changes", scenario=watch_scenarios.watchers_are_told_all)
def the_value_before() -> Replacements:
    """Changes lack the previous value."""

    def store_item(self: StateMachine, key: Any, encoded: bytes, value: bytes, keep_expiry: bool = False) -> int:
        revision = original(self, key, encoded, value, keep_expiry)
        self._events[-1] = msgspec.structs.replace(self._events[-1], previous=None)
        return revision

    original = StateMachine.store
    yield StateMachine, "store", store_item
