"""The rules of a replay, on archives in memory whose entries, times and gaps are given."""

import datetime as dt
import itertools
from pathlib import Path

import pytest

from replidict import HistoryLost, StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.loaded_state import LoadedState
from replidict.fsm.queues import key_of
from replidict.fsm.values.codec import DEFAULT_CODEC, encode, encode_key
from replidict.messages.peer_messages import Entry
from replidict.storage.archive import value_file
from replidict.storage.archive.files import Files, Owner, SegmentFile, SnapshotFile, latest_time, local_time
from replidict.storage.archive.places import Folder
from replidict.storage.archive.replay import TRIES, _stamps_around, best_state, check_when, gap_after, read_archive
from replidict.storage.archive.sources import BEGINNING, Contents, Loaded
from replidict.storage.archive.stamps import Stamp, stamped
from replidict.storage.offline import Finding
from tests.support.clusters import wait_until
from tests.support.state_machine import NONCE, replay
from tests.support.storage import put

NOON = dt.datetime(2020, 1, 1, 12, tzinfo=dt.UTC)
EPOCH = int(NOON.timestamp())
FUTURE = 10**10


class Log:
    """A log with a session. Times are in seconds after noon."""

    def __init__(self, *times, level=7):
        """Make one revision at each of these times."""
        self.commands = [cmd.encode(cmd.RaiseLevel(level, "ours")), cmd.encode(cmd.OpenSession(NONCE))]
        self._sequences = itertools.count(1)
        for seconds in times:
            self.write(put("k", seconds), at=seconds)

    def add(self, *commands):
        self.commands += map(cmd.encode, commands)

    def write(self, *operations, at=None, previous=None, unadjusted=None):
        command = cmd.encode(cmd.TimedBatch(2, next(self._sequences), 0, [*operations]))
        if at is not None:
            times = [0 if each is None else EPOCH + each for each in (at, previous, unadjusted)]
            command = stamped(command, Stamp(*times, cluster_ms=0))
        self.commands.append(command)


class Archived(Contents):
    """Some of a log. The entry 2 + n has its nth write."""

    def __init__(self, log, segments=None, snapshots=None, term=None):
        """`segments` has the first and last index of each. `snapshots` has the time of each, by its index. Without
        `term`, each entry has a term of its own."""
        self._commands = log.commands
        self._entries = [Entry(index, term or index, command) for index, command in enumerate(log.commands, 1)]
        self.errors = {}
        """What the next reads of a segment raise, by its first index."""
        files = Files([], [])
        for first, last in [(1, len(log.commands))] if segments is None else segments:
            files.segments.append(SegmentFile("log", first, last, latest_time(self._entries[first - 1 : last])))
        for index, seconds in (snapshots or {}).items():
            files.snapshots.append(SnapshotFile("db", index, replay(log.commands[:index]).revision, EPOCH + seconds))
        super().__init__(Folder(Path("archive")), files)

    def read(self, file):
        if errors := self.errors.get(file.first):
            raise StorageError("it can't be read") from errors.pop()
        return self._entries[file.first - 1 : file.last]

    def load(self, file, progress=None):
        if file is BEGINNING:
            return super().load(file)
        machine = replay(self._commands[: file.index])
        machine.take_changes()
        rows = [(item.position, item.key, item.value, item.revision) for item in machine.items.values()]
        state = LoadedState(
            rows, machine.sessions.items(), index=file.index, revision=file.revision,
            next_position=machine.next_position, system_rows=machine.system_rows.items(),
        )  # fmt: skip
        return Loaded(state, file.index)

    def state(self, when=None):
        return best_state(self, when, DEFAULT_CODEC)

    def revision(self, when=None):
        """Return the revision that a restore would get, or None if the archive doesn't have it."""
        try:
            state = self.state(when)
            state.refuse_if_ambiguous()
        except HistoryLost:
            return None
        return state.revision

    def revisions_at(self, times):
        return {seconds: self.revision(after(seconds)) for seconds in times}


def after(seconds):
    return NOON + dt.timedelta(seconds=seconds)


def content(machine):
    items = [(key, item.value, item.revision, item.position) for key, item in machine.items.items()]
    return {"revision": machine.settled, "items": items, **machine.system_rows}


# -- revisions --------------------------------------------------------------------------------------------------------

BATCHES = [
    [put(f"a/{number}", bytes([number]) * 200) for number in range(9)],
    [cmd.Expire(encode_key("a/1"), 60_000), cmd.Delete(encode_key("a/2")), cmd.SetQuota("a/", 3000, True)],
    [
        cmd.OpenLease(7, 60_000),
        cmd.AdoptEntries("q/", True),
        cmd.PutJob("q/", encode(1), 0, 0),
        cmd.TakeJob("q/", 1, 7, True),
    ],
    [cmd.FinishJob(encode_key(key_of("q/", 1)), 1), put(key_of("q/", 5), "an imported job"), put(1, bytes(200))],
    [put("a/large", bytes(1500)), put("b", bytes(200)), cmd.Delete(encode_key("b"))],
    [cmd.CancelJob("q/", 5), cmd.AdoptEntries("s/", False), *[cmd.Append("s/", encode(1), 1)] * 2],
    [
        cmd.Transact([], [put("a/8", 1), cmd.Delete(encode_key(1))]),
        cmd.Expiring(put("c", 1), None, 7),
        cmd.EndLeases([7]),
    ],
    [cmd.Update([(encode_key(key), encode(0)) for key in "xy"]), cmd.DeletePrefix("a/"), cmd.Clear()],
]


@pytest.mark.parametrize("memory", [0, value_file.MEMORY_BYTES], ids=["values in a file", "values in memory"])
def test_a_revision_ends_just_before_the_next_one(monkeypatch, memory):
    """Even within an entry, it has all that came before the next revision, such as a ttl, and no more."""
    monkeypatch.setattr(value_file, "MEMORY_BYTES", memory)
    log = Log()
    expected = {}
    for operations in BATCHES:
        for count in range(len(operations) + 1):
            shortened = cmd.TimedBatch(2, len(log.commands) - 1, 0, operations[:count])
            machine = replay([*log.commands, cmd.encode(shortened)])
            machine.take_changes()
            expected[machine.revision] = content(machine)
        log.write(*operations)
    archive = Archived(log, [(1, 4), (3, 5), (6, 7), (8, 10)])
    for revision, state in expected.items():
        assert content(archive.state(revision)) == state
    assert archive.state().term == 10


def test_values_in_a_file_still_count_towards_their_quota(monkeypatch):
    """So a replay evicts the same keys as the cluster did."""
    monkeypatch.setattr(value_file, "MEMORY_BYTES", 0)
    log = Log()
    log.write(cmd.SetQuota("a/", 3000, True))
    for name in "abbcadc":
        log.write(put(f"a/{name}", bytes(1000)))
    archive = Archived(log, [(index, index) for index in range(1, 11)])
    for revision in range(8):
        assert [*archive.state(revision).items] == [*replay(log.commands[: 3 + revision]).items]


def test_revisions_are_integers_from_0_on():
    """A float is refused, because it is more likely a Unix time."""
    check_when(0)
    with pytest.raises(TypeError, match="neither a revision nor a datetime"):
        check_when(NOON.timestamp())


def test_no_replay_crosses_a_gap():
    """Only a snapshot continues after one. The error has the first and the last revision that can be read."""
    log = Log(*range(10, 100, 10))
    archive = Archived(log, [(4, 4), (6, 9), (11, 11)], {3: 11, 7: 51})
    assert [*map(archive.revision, range(10))] == [None, 1, 2, None, None, 5, 6, 7, None, None]
    for when in (None, 0, 3, 8, after(45), after(95)):
        with pytest.raises(HistoryLost, match=r"revisions 1 to 2 .* revisions 5 to 7 ") as lost:
            archive.state(when)
        assert (lost.value.oldest, lost.value.current) == (1, 7)
    assert archive.state(1).highest_revision == 5, "a restored dict must not use these revisions again"
    assert Archived(log, [(4, 11)]).revision() is None


def test_a_gap_is_reported_up_to_the_next_segment_or_snapshot():
    """Checking an archive relies on this. The end of the archive is no gap."""
    archive = Archived(Log(*range(10, 100, 10)), [(1, 4), (7, 8)], {11: 91})
    gaps = [gap.partition(" were never")[0] for end in (4, 8, 11) for gap in gap_after(archive, end)]
    assert gaps == ["The log entries 5 to 6", "The log entries 9 to 11"]


def test_the_log_of_another_cluster_is_refused():
    """Without a snapshot, only the replayed state shows whose log it is."""
    archive = Archived(Log(10))
    archive.owner = Owner("theirs")
    with pytest.raises(StorageError, match="another cluster"):
        archive.state()


def test_a_state_from_before_an_upgrade_has_the_old_feature_level():
    """So the previous release can open it. Any write ends that for a time, but only a new revision for a revision."""

    def levels():
        archive = Archived(log)
        latest = archive.state()
        states = [archive.state(latest.revision), archive.state(after(100)), latest]
        assert all(state.items == latest.items for state in states)
        return [state.level for state in states]

    log = Log(10, level=7)
    log.add(cmd.RaiseLevel(8), cmd.Tick(5), cmd.NoOp())
    assert levels() == [7, 7, 8]
    log.write(cmd.OpenLease(7, 1000), at=20)
    assert levels() == [7, 8, 8]
    log.write(put("k", 0), at=30)
    assert levels() == [8, 8, 8]
    log = Log(10, level=1)  # a new cluster
    log.add(cmd.RaiseLevel(8))
    assert levels() == [8, 8, 8]


# -- times ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("segments", "snapshots", "expected"),
    [
        ([(1, 6)], {}, {9: None, 10: 0, 10.5: 0, 11: 1, 19: 1, 21: 2, 40.5: 3, 41: 4, FUTURE: 4}),
        ([(1, 2), (3, 3), (4, 4), (5, 6)], {}, {9: None, 11: 1, 19: 1, 21: 2, 35: 3, 41: 4}),
        ([(1, 5), (4, 6)], {}, {15: 1, 25: 2, 35: 3, 45: 4}),
        ([(5, 6)], {4: 22}, {15: None, 22.5: None, 23: 2, 35: 3}),
        ([(1, 3), (6, 6)], {5: 32}, {15: None, 25: None, 33: 3, 45: 4}),
        ([(6, 6)], {3: 12, 5: 32}, {25: None, 33: 3}),
        ([(1, 3)], {6: 42}, {25: None, 43: 4}),
        ([], {3: 12, 6: 42}, {5: None, 25: None, 43: 4}),
        ([], {6: FUTURE}, {25: None, FUTURE - 100: 4}),
        ([], {3: 12, 4: 22}, {15: None, 23: 2}),
    ],
)
def test_a_time_gives_no_later_write_and_no_guess(segments, snapshots, expected):
    """The writes are made at 10, 20, 30 and 40. If the files don't show the state at a time, that is refused."""
    assert Archived(Log(10, 20, 30, 40), segments, snapshots).revisions_at(expected) == expected


def test_a_stamp_also_dates_the_write_before_it():
    """So a snapshot is known to be the state from that write on, and the rest of that write's second is exact."""
    log = Log(10)
    log.write(put("k", 0))
    log.write(put("k", 1), at=20, previous=10.5)
    assert Archived(log).revisions_at([10.25, 10.5]) == {10.25: 0, 10.5: 2}
    assert Archived(log, [(5, 5)], {4: 18}).revisions_at([10.25, 10.5]) == {10.25: None, 10.5: 2}


def test_a_write_without_a_stamp_is_not_dated_by_an_earlier_snapshot():
    """Entries that change nothing don't matter."""
    log = Log(None)
    log.add(cmd.NoOp())
    assert Archived(log, snapshots={3: 10}).revisions_at([5, 15]) == {5: None, 15: 1}
    log.write(put("k", 0))
    assert Archived(log, snapshots={3: 10}).revision(after(15)) is None


def test_a_time_after_the_damage_is_refused():
    """So is the latest state, if the damage may have cost writes. Earlier times and all revisions can be restored."""
    archive = Archived(Log(10, 20))
    archive.damage = Finding("entry 5 can't be read", may_lack_writes=True)
    for when in (after(25), after(FUTURE), None):
        with pytest.raises(StorageError, match=r"entry 5 can't be read.* revision 2 .* with 1 key.* --at 2"):
            archive.state(when)
    assert (archive.revision(after(15)), archive.revision(2)) == (1, 2)
    archive.damage = Finding("an applied entry can't be read", may_lack_writes=False)
    assert archive.revision(after(25)) == archive.revision() == 2


def test_only_the_latest_state_does_without_a_damaged_history():
    """The intact database must not pass for an earlier state. The times before the damage can still be read."""
    log = Log(10, 20, 30, 40)
    archive = Archived(log, [(1, 4), (5, 6)])
    archive.errors[5] = [OSError()] * 100
    archive.without_history = lambda: Archived(log, [], {6: 41})
    assert (archive.revision(), archive.revision(after(15))) == (4, 1)
    for when in (3, after(35)):
        with pytest.raises(StorageError, match="can't be read"):
            archive.state(when)


def test_an_ambiguous_time_is_refused_even_if_one_of_its_states_is_gone():
    """The clock was set back, so the time 115 may mean revision 1 or revision 3."""
    log = Log(100, 7300, 110, 120)
    for archive, choices, revisions in [
        (Archived(log), "revision 1 or revision 3[.]", (1, 3)),
        (Archived(log, [(3, 6)], {5: 111}), "revision 3 or one that it lacks", (3, 3)),
        (Archived(log, [(3, 6)], {6: 121}), "doesn't have", (4, 4)),
    ]:
        with pytest.raises(HistoryLost, match=choices) as lost:
            archive.state(after(115)).refuse_if_ambiguous()
        assert (lost.value.oldest, lost.value.current) == revisions


def test_a_wrong_clock_is_harmless_if_each_reading_gives_the_same_revision():
    """Only leases were opened while it was wrong."""
    log = Log(100)
    for seconds in (7300, 110, 120):
        log.write(cmd.OpenLease(seconds, 1000), at=seconds)
    assert Archived(log).revision(after(115)) == 1


def test_an_estimated_time_reaches_up_to_a_gap_but_not_across():
    """One write has a time from the future. The write at 120 is only in a snapshot."""
    log = Log(100, FUTURE, 110, 120, 130)
    assert Archived(log).revision(after(115)) == 3
    assert Archived(log, [(1, 5), (7, 7)], {6: 121}).revision(after(115)) is None
    assert Archived(log, [(1, 5), (7, 7)], {6: 121}).revision(after(135)) == 5
    assert Archived(Log(100, FUTURE, 110, None)).revision(after(115)) == 4
    assert Archived(Log(5 - EPOCH, 110), term=1).revision(after(50)) is None


def test_a_time_that_the_clock_has_shown_twice_is_read_as_the_first():
    """The clock is set back from 100 to 50. All writes were made by the time 100, on either setting."""
    log = Log(10)
    log.write(put("k", 1), at=50, previous=10, unadjusted=100)
    log.write(put("k", 2), at=99, previous=50)
    log.write(put("k", 3))
    assert [Archived(log).state(after(seconds)).revision for seconds in (70, 100)] == [1, 4]


def test_overlapping_segments_do_not_look_like_a_clock_that_was_set_back():
    """Each stamp counts once."""
    archive = Archived(Log(10, 20, 30, 40), [(1, 5), (2, 3), (3, 6)])
    assert [each.entry for each in _stamps_around(archive, EPOCH + 25)] == [3, 4, 5, 6]


def test_a_vanished_segment_does_not_hide_a_wrong_clock(monkeypatch):
    """The read begins again, because the entries have only been merged into another file."""
    archive = Archived(Log(100, 7300, 110, 120), [(1, 4), (5, 6)])
    archive.errors[5] = [FileNotFoundError()] * (TRIES - 1)
    monkeypatch.setattr("replidict.storage.archive.replay.open_source", lambda location: archive)
    assert read_archive("archive", lambda source: source.revision(after(115))) is None


@pytest.mark.parametrize("wrong", [FUTURE, -86_400, -EPOCH + 5])
def test_deadlines_are_not_counted_from_a_wrong_clock(wrong):
    """Keys would seem to have expired, or would live too long."""
    assert Archived(Log(10, wrong)).state().epoch == EPOCH + 10
    assert Archived(Log(10, 20), snapshots={3: wrong}).state().epoch == EPOCH + 20


def test_a_clock_that_creeps_back_does_not_shorten_deadlines():
    """Each step is within the tolerance, but they don't add up."""
    assert Archived(Log(200, 150, 100, 50)).state().epoch == EPOCH + 150


def test_a_state_says_when_its_last_revision_was_written():
    """People choose a state by that. A later entry without a revision doesn't count."""
    log = Log(10)
    log.write(cmd.OpenLease(7, 1000), at=20)
    assert Archived(log).state().describe().endswith(f"written at {local_time(EPOCH + 10)}")


# -- parts ------------------------------------------------------------------------------------------------------------


def test_an_earlier_cluster_has_only_the_states_up_to_the_restore():
    """It never stands in for a state that the latest cluster has lost. Of several, the latest that has it is used."""
    oldest = Archived(Log(1, 2, 3))
    earlier = Archived(Log(10, 20, 30, 40, 50, 60), [(5, 8)], {4: 21})
    log = Log(10, 20, 30, 41, 51, 61)
    latest = Archived(log, [(8, 8)], {5: 35})
    latest.earlier = [oldest, earlier]
    assert [latest.state(when).source for when in (1, 2, 3, after(35.5))] == [oldest, earlier, latest, earlier]
    assert [latest.revision(when) for when in (4, None, after(45), after(15))] == [None] * 4
    latest = Archived(log, [(8, 8)])
    latest.earlier = [earlier]
    assert latest.revision(4) is None


def test_an_entry_that_fails_ends_the_history(monkeypatch, caplog):
    """The revision before it has none of its changes. A request for a later state fails, and names that revision."""
    log = Log(1, 2)
    log.write(cmd.OpenLease(1, 1000))
    log.write(cmd.OpenLease(2, 1000), cmd.DeletePrefix("bug"))
    log.write(put("k", 3))
    monkeypatch.setattr("replidict.fsm.key_map.KeyMap.remove_under", lambda self, prefix: 1 / 0)
    for when in (None, 3):
        with pytest.raises(StorageError, match=r"entry 6 .* ZeroDivisionError.* --at 2,"):
            best_state(Archived(log), when, DEFAULT_CODEC)
    state = best_state(Archived(log), 2, DEFAULT_CODEC)
    assert (state.revision, [*state.coordination.leases.open]) == (2, [1])
    wait_until(lambda: "entry 6" in caplog.text, "the entry is not skipped in silence")
