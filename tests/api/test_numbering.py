"""The numbers of jobs and stream entries after `destroy`, an import or a restore."""

from itertools import islice

import pytest

from replidict import HistoryLost, ReplicatedDict
from replidict.fsm import numbering
from replidict.fsm.queues import key_of
from replidict.node.serving import chunks


def numbers_of(entries, count):
    return [entry.number for entry in islice(entries, count)]


def import_entries(d, *numbers):
    d.update({key_of("s/", number): "imported" for number in numbers})


def test_a_reader_resumes_after_destroy(any_dict, monkeypatch):
    """It may begin before the stream has a new entry. Only a reader that has missed an old entry gets `HistoryLost`."""
    monkeypatch.setattr(chunks, "SEARCH_AT_ONCE", -1)  # as in a large dict
    stream = any_dict.stream("s/")
    handled = [stream.append("old") for _ in range(3)][-1]
    stream.destroy()
    assert stream.last == handled
    with stream.follow(after=2) as entries, pytest.raises(HistoryLost, match=r"entry 3 .* destroyed"):
        next(entries)
    with stream.follow(after=handled) as resumed, stream.follow(after=0) as every, stream.follow() as new:
        assert [stream.append("new") for _ in range(5)] == [4, 5, 6, 7, 8]
        for entries in (resumed, every, new):
            assert numbers_of(entries, 5) == [4, 5, 6, 7, 8]
    with stream.follow(after=2) as entries, pytest.raises(HistoryLost, match=r"destroyed.*follow\(after=3\)"):
        next(entries)


def test_imported_entries_are_not_numbered_again_after_destroy(d):
    """That holds although nothing was ever appended."""
    import_entries(d, 1, 2)
    d.stream("s/").destroy()
    assert d.stream("s/").append("new") == 3


def test_a_follower_is_told_if_its_destroyed_stream_is_forgotten(d, monkeypatch):
    """The numbers then start at 1 again, so it would skip entries."""
    monkeypatch.setattr(numbering, "DESTROYED_KEPT", 1)
    stream = d.stream("s/")
    stream.append("old")
    stream.destroy()
    with stream.follow() as entries:
        d.stream("other/").append("old")
        d.stream("other/").destroy()
        assert [stream.append("new") for _ in range(2)] == [1, 2]
        with pytest.raises(HistoryLost, match="was destroyed"):
            next(entries)


@pytest.mark.parametrize("is_destroyed", [False, True], ids=["keep", "destroy"])
def test_entries_that_come_back_dont_hide_the_dropped_ones(any_dict, is_destroyed):
    """A follower that resumes gets `HistoryLost`. A new one has missed nothing."""
    stream = any_dict.stream("s/", keep=1)
    for n in range(4):
        stream.append(n)
    if is_destroyed:
        stream.destroy()
    stream.append("last")
    import_entries(any_dict, 1, 2)
    with stream.follow(after=0) as entries:
        assert numbers_of(entries, 3) == [1, 2, 5]
    with stream.follow(after=1) as entries:
        assert next(entries).number == 2
        with pytest.raises(HistoryLost, match=r"entry 3 .* follow\(after=4\)"):
            next(entries)


def test_a_gap_in_imported_numbers_is_no_loss(any_dict, caplog):
    """It may lie before the first appended entry, or after the last one."""
    stream = any_dict.stream("s/")
    import_entries(any_dict, 10)
    stream.append("appended")
    import_entries(any_dict, 1, 2, 20)
    with stream.follow(after=1) as entries:
        assert numbers_of(entries, 4) == [2, 10, 11, 20]
    assert "skips" not in caplog.text


def test_a_restore_gives_no_job_number_again(tmp_path):
    """The backup may lack the queue, and may be restored twice."""
    with ReplicatedDict(tmp_path / "old") as d:
        d.backup(tmp_path / "backup")
        d.queue("q/").put("first")
        d[key_of("q/", 5 * numbering.LOST_AT_MOST)] = "as if millions of jobs had followed"
        numbers = [d.queue("q/").put("lost")]
    for name in ("restored", "restored again"):
        ReplicatedDict.restore(tmp_path / "backup", tmp_path / name)
        with ReplicatedDict(tmp_path / name) as d:
            numbers.append(d.queue("q/").put("new"))
            assert [job.number for job in d.queue("q/").scan()] == numbers[-1:]
    assert numbers[0] < numbers[1] < numbers[2]


def test_a_destroyed_stream_skips_ahead_after_a_restore(tmp_path):
    """The old cluster may have appended to it since the backup."""
    with ReplicatedDict(tmp_path / "old") as d:
        d.stream("s/").append("old")
        d.stream("s/").destroy()
        d.backup(tmp_path / "backup")
        lost = d.stream("s/").append("lost")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "restored")
    with ReplicatedDict(tmp_path / "restored") as d:
        assert d.stream("s/").append("new") > lost
        with d.stream("s/").follow(after=lost) as entries, pytest.raises(HistoryLost):
            next(entries)
