"""The Raft log: which entries it returns from memory and from its table, and which it may forget."""

from collections.abc import Callable
from pathlib import Path

import pytest

from replidict.errors import DamagedStorageError
from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import Entry
from replidict.storage import schema
from replidict.storage.log import LAST_ENTRY, OVERHEAD, CachedLog, ids, load_log, log_rows
from replidict.storage.schema import LogStart
from tests.support.storage import Rig, crash_and_reopen, execute, open_rig, raise_feature_level

COMMAND = bytes(100 - OVERHEAD)
"""An entry with this command counts as 100 bytes."""

ENTRIES = [Entry(index, term, COMMAND) for index, term in enumerate([2, 2, 3, 4, 5, 6], start=11)]


def stored_log(in_memory: int = len(ENTRIES)) -> CachedLog:
    """Return a log that has the entries 11 to 16 on disk, and the last `in_memory` of them also in memory."""

    def read(first: int, last: int, max_bytes: int) -> list[Entry]:
        assert 11 <= first <= last <= 16, "the table lacks these entries"
        return [entry for entry in ENTRIES if first <= entry.index <= last]

    return CachedLog(LogStart(10, 1), [len(COMMAND)] * len(ENTRIES), ENTRIES[len(ENTRIES) - in_memory :], read)


def cached(log: CachedLog) -> list[int]:
    """Return the indices of the entries that are in memory."""
    return [entry.index for index in range(11, log.last_index + 1) if (entry := log.remembered(index))]


def no_ops(first: int, last: int, term: int) -> list[Entry]:
    return [Entry(index, term, cmd.NO_OP) for index in range(first, last + 1)]


@pytest.mark.parametrize("in_memory", [0, 1, 3, 6])
def test_the_log_is_the_same_however_much_of_it_is_in_memory(in_memory: int) -> None:
    """Each entry and its term are found, whether in memory or only on disk. Outside the log, there is no term."""
    log = stored_log(in_memory)
    assert [log.term_at(index) for index in range(9, 18)] == [None, 1, 2, 2, 3, 4, 5, 6, None]
    assert log.last_term == 6
    assert [log.remembered(entry.index) for entry in ENTRIES] == [None] * (6 - in_memory) + ENTRIES[6 - in_memory :]
    for last in range(11, 17):
        found: list[Entry] = []
        while entries := log.entries_from(11 + len(found), 1000, last):
            found += entries
        assert found == ENTRIES[: last - 10]


def test_entries_are_visible_before_they_are_on_disk() -> None:
    """A follower can compare the leader's next message with entries that it has not written yet."""
    log = stored_log(in_memory=0)
    entries = [Entry(17, 7, COMMAND), Entry(18, 8, COMMAND), Entry(19, 9, COMMAND)]
    log.append(entries)
    assert [log.term_at(index) for index in range(16, 21)] == [6, 7, 8, 9, None]
    assert (log.entries_from(17, 1000), log.durable_index) == (entries, 16)


def test_a_replaced_entry_is_not_read_from_the_table() -> None:
    """Until the next commit, the table still has a truncated entry. A read of older entries never returns it."""
    log = stored_log(in_memory=1)
    log.truncate(16)
    replacement = Entry(16, 7, COMMAND)
    log.append([replacement])
    assert log.entries_from(15, 1000) in ([ENTRIES[4]], [ENTRIES[4], replacement])


@pytest.mark.parametrize(("max_bytes", "count"), [(0, 1), (199, 1), (200, 2)])
def test_a_read_returns_what_fits_but_at_least_one_entry(max_bytes: int, count: int) -> None:
    """A read keeps to its size limit, except that a single large entry must not stall replication."""
    assert stored_log().entries_from(11, max_bytes) == ENTRIES[:count]


def test_the_size_of_the_log_follows_its_changes() -> None:
    """The length and the size of the log, which decide what is compacted, stay exact through every kind of change."""
    log = stored_log()
    log.append([Entry(17, 6, COMMAND + bytes(50))])
    assert (len(log), log.bytes, log.bytes_after(15), log.appended_bytes) == (7, 750, 250, 150)
    log.written(0)
    assert log.appended_bytes == 0
    log.truncate(16)
    assert (len(log), log.bytes, log.deleted_entries) == (5, 500, 2)
    log.compact(13, 3)
    assert (len(log), log.bytes, cached(log)) == (2, 200, [14, 15])
    assert (log.term_at(12), log.term_at(13)) == (None, 3)
    log.append([Entry(16, 7, COMMAND)])
    log.reset(LogStart(20, 8), [], [])
    assert (len(log), log.bytes, log.appended_bytes, log.appended, log.cut_from) == (0, 0, 0, [], None)
    assert (log.last_index, log.durable_index, log.last_term) == (20, 20, 8)


@pytest.mark.parametrize(
    ("retain", "retain_bytes", "most", "excess"),
    [(9, 600, 9, 0), (4, 600, 9, 2), (9, 300, 9, 3), (4, 299, 9, 4), (0, 600, 5, 5), (9, 0, 5, 5)],
)
def test_the_excess_is_what_exceeds_either_limit(retain: int, retain_bytes: int, most: int, excess: int) -> None:
    """Of six entries with 100 bytes each, just enough are in excess to meet the limits on number and size."""
    assert stored_log().excess(retain, retain_bytes, most) == excess


def test_only_applied_entries_leave_memory() -> None:
    """Above the memory limit, the oldest entries are evicted until half the limit is reached. An entry that is not
    applied stays, because a new leader may still truncate it."""
    log = stored_log()
    log.most_memory = 600
    log.written(applied_index=16)
    assert cached(log) == [11, 12, 13, 14, 15, 16]
    log.most_memory = 400
    log.written(applied_index=11)
    assert cached(log) == [12, 13, 14, 15, 16]
    log.truncate(16)
    log.written(applied_index=15)
    assert cached(log) == [12, 13, 14, 15]
    log.append([Entry(16, 6, COMMAND)])
    log.written(applied_index=16)
    assert cached(log) == [15, 16]


@pytest.mark.parametrize("cuts", [[5], [6], [7], [2], [4, 2], [2, 4]], ids=str)
def test_truncated_entries_never_come_back(tmp_path: Path, cuts: list[int]) -> None:
    """A log has five entries on disk and two in memory when new leaders replace its end, once or twice before the next
    commit. No replaced entry counts as durable, and a restart finds only the new log (figure 2, AppendEntries)."""
    node = Rig(tmp_path)
    node.store.member.set_vote(9, None)
    expected = no_ops(1, 7, term=1)
    node.log.append(expected[:5])
    node.store.commit()
    node.log.append(expected[5:])
    for term, index in enumerate(cuts, start=2):
        node.log.truncate(index)
        replacements = no_ops(index, index + 2, term)
        node.log.append(replacements)
        expected[index - 1 :] = replacements
    assert node.log.durable_index == min(5, min(cuts) - 1)
    node.store.commit()
    assert not node.store.pending
    with crash_and_reopen(node) as restarted:
        assert restarted.log.entries_from(1, 1 << 20) == expected


def test_a_truncation_alone_is_committed(tmp_path: Path) -> None:
    """If entries are deleted and none is appended, they stay deleted after a crash, and are not reported as lost."""
    node = Rig(tmp_path)
    node.store.member.set_vote(1, None)
    node.log.append(no_ops(1, 5, term=1))
    node.store.commit()
    node.log.truncate(5)
    node.store.commit()
    with crash_and_reopen(node) as restarted:
        assert restarted.log.last_index == 4


def test_a_restart_finds_the_highest_commit_index(tmp_path: Path) -> None:
    """The commit index never goes back in a restart, even if later entries were stored with a lower one."""
    node = Rig(tmp_path)
    node.store.member.set_vote(1, None)
    for index, commit_index in [(1, 0), (2, 2), (3, 1)]:
        node.log.append(no_ops(index, index, term=1))
        node.store.commit(commit_index)
    with crash_and_reopen(node) as restarted:
        assert restarted.store.committed == 2


@pytest.mark.parametrize(
    ("start", "terms", "applied", "message"),
    [
        (LogStart(0, 0), {1: 1, 3: 1}, 0, "log entry 2 is missing"),
        (LogStart(0, 0), {1: 2, 2: 1}, 0, "log entry 2 has term 1"),
        (LogStart(1, 2), {2: 1}, 1, "log entry 2 has term 1"),
        (LogStart(0, 0), {1: 1}, 2, "index 2, but the log holds 1 to 1"),
        (LogStart(2, 1), {3: 1}, 1, "index 1, but the log holds 3 to 3"),
    ],
)
def test_a_log_that_raft_cannot_have_written_is_refused(
    tmp_path: Path, start: LogStart, terms: dict[int, int], applied: int, message: str
) -> None:
    """A log is damaged if it has a gap, if its terms decrease, or if it doesn't connect to the state table."""
    with open_rig(tmp_path) as node:
        rows = [(index, term, b"", 0, schema.log_crc(index, term, b"", 0)) for index, term in terms.items()]
        schema.put(node.connection, *schema.PUT_LOG, rows)
        with pytest.raises(schema.Damage, match=message):
            load_log(node.connection, node.store.file.format.number, start, applied, lambda *_: [])


@pytest.mark.parametrize("command", ["NULL", "'text'"])
def test_a_command_of_the_wrong_type_is_damage(tmp_path: Path, command: str) -> None:
    """A flipped bit can change the type of a column. Readers of the log report that as damage, like any other."""
    with open_rig(tmp_path) as node:
        raise_feature_level(node).put("large", "x" * 20_000)  # the file now has the tables for large values
        # SQLite refuses to write such a row, so a temporary table takes the place of the real one.
        damaged_row = f"SELECT idx, term, {command} AS command, committed, crc FROM log WHERE idx = 1"
        node.connection.execute(f"CREATE TEMP TABLE log AS {damaged_row}")
        with pytest.raises(schema.Damage, match="log entry 1 has the wrong type"):
            load_log(node.connection, node.store.file.format.number, LogStart(0, 0), 0, lambda *_: [])
        node.connection.execute("DROP TABLE temp.log")


def test_an_entry_that_vanishes_from_the_table_is_damage(tmp_path: Path) -> None:
    """If a running node can't find an old entry on disk, it reports damage instead of sending a follower nothing."""
    with open_rig(tmp_path, log_retain=10) as node:
        node.put("k", 1)
    with open_rig(tmp_path, log_retain=10) as node:
        execute(node.file, "DELETE FROM log WHERE idx = 1")
        with pytest.raises(DamagedStorageError, match="log entry 1 is missing"):
            node.log.entries_from(1, 1000, last=1)


@pytest.mark.parametrize("missing", [1, 2])
def test_a_gap_in_the_table_is_damage(tmp_path: Path, missing: int) -> None:
    """A running node doesn't send a follower the entries after a missing one in its place."""
    with open_rig(tmp_path, log_retain=10) as node:
        node.put_many("k", 3)
    with open_rig(tmp_path, log_retain=10) as node:
        execute(node.file, f"DELETE FROM log WHERE idx = {missing}")
        with pytest.raises(DamagedStorageError, match=f"log entry {missing} is missing"):
            node.log.entries_from(1, 1000)


@pytest.mark.parametrize("change", ["log SET command = x'00'", "log SET term = 7", "large_value SET value = x'00'"])
@pytest.mark.parametrize(
    "read", [lambda log: log.entries_from(1, 100_000), lambda log: log.term_at(3)], ids=["entries", "term"]
)
def test_an_entry_that_changes_in_the_table_is_damage(
    tmp_path: Path, change: str, read: Callable[[CachedLog], object]
) -> None:
    """A running node checks each old entry that it reads from disk, so that it never sends damage to a follower."""
    with open_rig(tmp_path, log_retain=10) as node:
        raise_feature_level(node).put("large", "x" * 20_000)
    with open_rig(tmp_path, log_retain=10) as node:
        execute(node.file, f"UPDATE {change} WHERE rowid >= 3")
        with pytest.raises(DamagedStorageError, match="checksum of log entry 3"):
            read(node.log)


def test_a_large_value_goes_only_into_its_own_entry(tmp_path: Path) -> None:
    """A value that the state table still needs outlives its log entry. It is not put into the entries that follow."""
    with open_rig(tmp_path) as node:
        raise_feature_level(node).put("large", "x" * 20_000)
        node.store.tidy()
        entries = node.put_many("small", 1) + node.put_many("another", 1, "y" * 20_000)
        rows = log_rows(node.connection, node.store.file.format.number)
        assert [Entry(*row[:3]) for row in rows] == entries


def test_the_ids_of_large_values_fit_their_entries_and_sqlite() -> None:
    """The ranges of ids of consecutive entries neither overlap nor leave a gap, and no id overflows an integer."""
    assert (ids(1, 1), ids(2, 3)) == ((0x1_0000, 0x1_FFFF), (0x2_0000, 0x3_FFFF))
    assert ids(-(2**63), 2**63) == (0, 2**63 - 1)
    assert ids(LAST_ENTRY + 1)[0] < 2**63
