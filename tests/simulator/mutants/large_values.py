"""Mutants of large values, which are stored separately (see `storage.state.large_values`)."""

from replidict.storage import schema
from replidict.storage.log import LogRow, ids
from replidict.storage.schema import put
from replidict.storage.state.large_values import LargeValues
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import large_values as large_value_scenarios


@mutant("large values", scenario=large_value_scenarios.a_node_dies_beside_a_large_value)
def value_and_row_in_one_transaction() -> Replacements:
    """A log entry and its large value are committed separately, so a crash in between loses the value."""

    def cut(self: LargeValues, rows: list[LogRow]) -> list[LogRow]:
        left = original(self, rows)
        db = self._db
        first = (ids(rows[0][0])[0],)
        found = db.execute("SELECT * FROM large_value WHERE id >= ?", first).fetchall() if self.waiting else []
        if not found:
            return left
        db.execute("DELETE FROM large_value WHERE id >= ?", first)
        put(db, *schema.PUT_LOG, left)
        db.execute("COMMIT")
        db.execute("BEGIN IMMEDIATE")
        put(db, "INSERT INTO large_value(id, at, value) VALUES", "", found)
        return []

    original = LargeValues.store_apart
    yield LargeValues, "store_apart", cut


@mutant("large values", scenario=large_value_scenarios.a_large_value_outlives_its_entry)
def keep_the_values_of_the_state() -> Replacements:
    """A value is deleted with its log entry, although a key still has it."""

    def compact(self: LargeValues, last: int) -> None:
        self._db.execute("DELETE FROM large_value WHERE id BETWEEN ? AND ?", ids(self._log.start.index + 1, last))

    yield LargeValues, "compact", compact


@mutant("large values", scenario=large_value_scenarios.a_large_value_outlives_its_key)
def keep_the_values_of_the_log() -> Replacements:
    """A value is deleted when its key is overwritten, although the log still refers to it."""

    def release(self: LargeValues, rows: list[tuple[int, int]]) -> None:
        for position, value in rows:
            self._db.execute("DELETE FROM large_state WHERE position = ?", (position,))
            self._db.execute("DELETE FROM large_value WHERE id = ?", (value,))

    yield LargeValues, "_release", release


@mutant("large values", scenario=large_value_scenarios.a_large_value_is_cut_off)
def cut_off_values_with_entries() -> Replacements:
    """When entries are cut off, their large values remain, and are mistaken for those of the entries that replace
    them."""

    def cut_off(self: LargeValues, index: int) -> None:
        pass

    yield LargeValues, "delete_from", cut_off
