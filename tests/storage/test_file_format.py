"""The format of a node's database is that of release 0.1.0 until its log has an entry that needs a newer one."""

from __future__ import annotations

from pathlib import Path

import pytest

from replidict.errors import StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.storage import schema, snapshot
from replidict.storage.directory import FILE_NAME
from replidict.storage.offline import inspect, survivors
from replidict.storage.snapshot import restore
from replidict.version import LEVEL, OLDEST
from tests.support.storage import (
    Failing,
    Rig,
    after_a_crash,
    execute,
    format_of,
    image,
    raised,
    rig,
    verdict,
    what_inspect_says,
)

TABLES_OF_0_1_0 = {
    "log": "idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, command BLOB NOT NULL, committed INTEGER NOT NULL, "
    "crc INTEGER NOT NULL",
    "state": "position INTEGER PRIMARY KEY, key BLOB NOT NULL, value BLOB NOT NULL, revision INTEGER NOT NULL, "
    "crc INTEGER NOT NULL",
    "session": "number INTEGER PRIMARY KEY, data BLOB NOT NULL, crc INTEGER NOT NULL",
    "fact": "name TEXT PRIMARY KEY, data BLOB NOT NULL, crc INTEGER NOT NULL",
}


def tables(file: Path) -> dict[str, str]:
    """The declared columns of each table."""
    rows = execute(file, "SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB '_*'")
    declared = {name: sql[sql.index("(") + 1 : sql.rindex(")")].replace('"', "") for name, sql in rows}
    return {name: " ".join(columns.split()).replace(" ,", ",") for name, columns in declared.items()}


def test_a_new_file_is_as_the_first_release_writes_it(tmp_path: Path) -> None:
    """Until the cluster's level is raised, a database has only the tables and facts of format 1, with large values in
    their rows. So release 0.1.0 can still open it."""
    with rig(tmp_path) as one:
        one.put("k", "x" * 100_000)
        one.store.flush()
        assert format_of(one.file) == 1
        assert tables(one.file) == TABLES_OF_0_1_0
        names = {name for (name,) in one.connection.execute("SELECT name FROM fact")}
    assert names == {"identity", "vote", "applied", "log_start", "members", "pins"}


def test_the_entry_that_raises_the_level_marks_the_file(tmp_path: Path) -> None:
    """The transaction that writes the entry also upgrades the database, so no crash can separate the two."""
    with rig(tmp_path, wrap=Failing) as one:
        one.put("k", 1)
        one.wrapped.statements.clear()
        one.append_alone(cmd.RaiseLevel(2))
        one.store.commit()
        inside = one.wrapped.statements
        assert inside.count("BEGIN IMMEDIATE") == inside.count("COMMIT") == 1
        assert inside.index("BEGIN IMMEDIATE") < inside.index("PRAGMA user_version = 2") < inside.index("COMMIT")
        assert format_of(one.file) == 2
        assert tables(one.file)["kept"] == "name TEXT PRIMARY KEY, data BLOB NOT NULL, crc INTEGER NOT NULL"


@pytest.mark.parametrize("statement", ["CREATE TABLE kept", "PRAGMA user_version", "COMMIT"])
def test_an_interrupted_upgrade_changes_nothing(tmp_path: Path, statement: str) -> None:
    """If the upgrade is interrupted at any step, the database still has format 1, and its log ends before the entry."""
    one = Rig(tmp_path, wrap=Failing)
    one.put("k", 1)
    everything = one.everything()
    one.append_alone(cmd.RaiseLevel(2))
    one.wrapped.fails = statement
    with pytest.raises(StorageError, match="disk I/O error"):
        one.store.commit()
    one.crash()
    assert format_of(tmp_path / FILE_NAME) == 1
    with rig(tmp_path) as again:
        assert again.everything() == everything
        assert raised(again).machine.level == 2


@pytest.mark.parametrize("flushed", [True, False])
def test_the_level_is_there_after_a_restart(tmp_path: Path, flushed: bool) -> None:
    """After a restart, the level comes from the tables or from the log. It starts at 1 and never falls."""
    with rig(tmp_path) as one:
        assert one.machine.level == 1
    one = raised(raised(Rig(tmp_path)), 1)
    assert one.machine.level == 2, "an entry that asks for less changes nothing"
    one.put("k", 1)
    if flushed:
        one.store.flush()
    with after_a_crash(one) as again:
        assert again.store.applied.index == (again.log.last_index if flushed else 0)
        assert again.machine.level == 2
        assert again.content() == {"k": 1}
    assert inspect(tmp_path).feature_level == 2


def test_a_truncated_entry_does_not_raise_the_level(tmp_path: Path) -> None:
    """If another leader's log replaces the entry, the level isn't raised, but the database keeps its new format."""
    with rig(tmp_path) as one:
        one.put("k", 1)
        entry = one.append_alone(cmd.RaiseLevel(2))
        one.store.commit()
        one.log.truncate(entry.index)
        one.put("k", 2)
        one.store.flush()
    with rig(tmp_path) as again:
        assert (again.machine.level, again.machine.system_rows) == (1, {})
        assert again.store.file.format.number == 2
        assert again.content() == {"k": 2}


def test_an_unknown_level_stops_the_node() -> None:
    """If a release doesn't know the new level, the error says what to do, and nothing of the entry is applied."""
    machine = StateMachine(DEFAULT_CODEC)
    with pytest.raises(
        StorageError, match=rf"level {LEVEL + 1}.*of replidict supports only {LEVEL}.*Upgrade replidict"
    ):
        machine.apply(1, cmd.encode(cmd.RaiseLevel(LEVEL + 1)))
    assert (machine.applied_index, machine.level) == (0, 1)


def test_tokens_go_on_where_a_recovery_raises_the_level(tmp_path: Path) -> None:
    """If the last entry on a disk raises the level, nobody knows whether it was committed and whether locks were
    granted after it. So a recovered node continues with much higher tokens."""
    one = Rig(tmp_path)
    one.put("k", 1)
    one.store.flush()
    one.append_alone(cmd.RaiseLevel(2))
    one.store.commit()
    one.crash()
    with survivors(tmp_path, []) as found:
        found.recover()
    with rig(tmp_path) as again:
        assert again.machine.level == 2
        assert again.machine.coordination.locks.token > 1 << 40


@pytest.mark.parametrize("large", [False, True], ids=["small values", "a large value"])
def test_each_level_has_a_format_that_the_one_before_refuses(tmp_path: Path, large: bool) -> None:
    """The format for level 3 isn't 3, which release 0.2.0 knows: that is level 2 with large values."""
    with rig(tmp_path) as one:
        raised(one)
        one.put("k", "x" * 100_000 if large else 1)
        assert (format_of(one.file), one.store.file.format.level) == (3 if large else 2, 2)
        raised(one, 3)
        assert (format_of(one.file), one.store.file.format.level) == (5 if large else 4, 3)
        made = one.snapshot(tmp_path / "snapshot")
        assert made.format == 4, "no snapshot stores large values apart"
        one.put("l", "y" * 100_000)
        assert format_of(one.file) == 5
        expected = one.content()
    with rig(tmp_path) as again:
        assert (again.content(), again.machine.level) == (expected, 3)


# -- other replicated state -----------------------------------------------------------------------------------------


def keep(one: Rig, **rows: bytes | None) -> None:
    """Let the next entry change rows of the table `kept`."""
    one.machine._changes.system_rows.update(rows)
    one.put("beside", len(rows))


def test_named_rows_survive_a_restart(tmp_path: Path) -> None:
    """After a restart, a named row has its last value, and removed rows are gone."""
    with rig(tmp_path) as one:
        raised(one)
        keep(one, a=b"1", b=b"2", c=b"3")
        keep(one, a=b"4", b=None)
        one.store.flush()
        keep(one, c=None, d=b"5")
        expected = dict(one.machine.system_rows)
        assert expected == {"level": b"\x02", "a": b"4", "d": b"5"}
    with rig(tmp_path) as again:
        assert again.machine.system_rows == expected
        keep(again, **{f"row{number}": b"x" for number in range(1000)})
    with rig(tmp_path) as again:
        assert len(again.machine.system_rows) == 1003
        keep(again, **dict.fromkeys(again.machine.system_rows))
    with rig(tmp_path) as again:
        assert again.machine.system_rows == {} and again.machine.level == 1


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("UPDATE kept SET data = x'07' WHERE name = 'a'", "checksum of the row 'a'"),
        ("UPDATE kept SET name = 'c' WHERE name = 'a'", "checksum of the row 'c'"),
        ("DELETE FROM kept WHERE name = 'a'", "3 rows of other state"),
        ("DELETE FROM kept", "3 rows of other state"),
        ("DROP TABLE kept", "kept"),
    ],
)
def test_a_row_that_is_not_as_it_was_written_is_damage(tmp_path: Path, statement: str, reason: str) -> None:
    """If a row of the table `kept` was changed, renamed or lost, that is found when the node is opened or inspected,
    and before a snapshot is installed or restored."""
    with rig(tmp_path / "n") as one:
        raised(one)
        keep(one, a=b"1", b=b"2")
        made = one.snapshot(tmp_path / "snapshot")
        everything = one.everything()
    path = image(tmp_path / "n", tmp_path / "copy", mark=False)
    for file in (path / FILE_NAME, made.path):
        execute(file, statement)
    assert reason in what_inspect_says(path)
    assert reason in verdict(path, everything)
    with pytest.raises(StorageError, match=reason):
        snapshot.check(made.path)


def test_inspect_names_a_damaged_entry(tmp_path: Path) -> None:
    """If the entry that raises the level is damaged, `inspect` says so, without a traceback."""
    with rig(tmp_path, log_retain=100, founders=("local", "other")) as one:
        raised(one).put("k", 1)
    execute(tmp_path / FILE_NAME, "UPDATE log SET command = x'9205A178' WHERE idx = 1")
    assert "entry 1" in what_inspect_says(tmp_path)


# -- snapshots ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mine", [1, 2])
@pytest.mark.parametrize("theirs", [1, 2])
def test_a_snapshot_has_the_format_of_its_source(tmp_path: Path, mine: int, theirs: int) -> None:
    """After a node has installed a snapshot, it has exactly the state of the source, whatever the formats of both were.
    A database that has the newer format keeps it."""
    with rig(tmp_path / "source") as source, rig(tmp_path / "target") as target:
        source.put("k", 1)
        target.put("before", 1)
        if theirs == 2:
            raised(source)
            keep(source, a=b"1")
        if mine == 2:
            raised(target)
            keep(target, a=b"7", b=b"8")
            target.store.flush()
        for number in range(10):
            source.put("k", number)
        made = source.snapshot(tmp_path / "snapshot")
        assert made.format == theirs
        target.install(made)
        assert target.machine.system_rows == source.machine.system_rows
        assert target.machine.level == source.machine.level == theirs
        assert format_of(target.file) == max(mine, theirs)
        expected = target.everything()
    with rig(tmp_path / "target") as again:
        assert again.everything() == expected
        assert again.machine.level == theirs


def test_a_restored_backup_goes_on_at_its_level(tmp_path: Path) -> None:
    """A node restored from a backup of format 2 has its values, even large ones, its level and other state."""
    with rig(tmp_path / "source") as source:
        raised(source)
        source.put("k", "x" * 100_000)
        keep(source, a=b"1")
        source.store.flush()
        origin = schema.Origin("c", "n", "local", "2026-01-01")
        snapshot.copy(source.store.file.uri, tmp_path / "backup", origin)
        expected = dict(source.machine.system_rows)
    restore(tmp_path / "backup", tmp_path / "restored", "local")
    assert format_of(tmp_path / "restored" / FILE_NAME) == 2 * OLDEST.level - 2
    with rig(tmp_path / "restored") as again:
        assert again.content() == {"k": "x" * 100_000, "beside": 1}
        assert again.machine.system_rows.encoded.pop("token") > b"", "tokens of locks go on above all that were granted"
        assert again.machine.system_rows == expected
        assert again.machine.level == 2


def test_a_snapshot_of_a_later_format_is_refused_in_words(tmp_path: Path) -> None:
    """A snapshot or backup from a newer release is refused as such, and not reported as damaged."""
    with rig(tmp_path / "source") as source:
        source.put("k", 1)
        source.snapshot(tmp_path / "snapshot")
    execute(tmp_path / "snapshot", f"PRAGMA user_version = {schema.LATEST + 1}")
    with pytest.raises(StorageError, match=rf"another release wrote it \(format {schema.LATEST + 1}\)"):
        snapshot.check(tmp_path / "snapshot")
