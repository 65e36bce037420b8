"""What happens to the reads, watches and era of a process that is interrupted."""

from itertools import count
from unittest import mock

import pytest

from replidict import HistoryLost, Options
from replidict.client.eras import GAP, Eras
from replidict.client.remote_reads import RemoteReads
from replidict.client.remote_watches import RemoteWatches
from replidict.local_copy.reads import QueryRead, Read
from replidict.local_copy.watch_history import Interest
from replidict.messages.effects import Answer, Page, Watching
from replidict.messages.queries import Pairs
from replidict.version import LEVEL
from tests.support.state_machine import new_state_machine


def test_a_resent_read_stays_linearizable_and_forgets_its_rows():
    sent = []
    link = mock.Mock(post=sent.append, copy=mock.Mock(stuck=None), node_level=LEVEL)
    reads = RemoteReads(link, new_state_machine().coordination, mock.Mock(), count(1).__next__, mock.Mock())
    query = QueryRead(mock.Mock(), Pairs(None), linearizable=True)
    for read in (Read(mock.Mock()), QueryRead(mock.Mock(), Pairs(None)), query):
        reads.submit(read)
    for rows in (["outdated"], ["first", "second"]):
        reads.on_disconnected()
        reads.is_served = True
        reads.step()
        for row in rows:
            reads.on_page(Page(sent[-1].number, [mock.Mock(key=row, value=b"")]))
    reads.on_answer(Answer(sent[-1].number))
    assert [each.linearizable for each in sent] == [True, False, True] * 2
    assert [row.key for row in query.take().rows] == ["first", "second"]


def test_a_watch_advances_only_with_a_node_that_has_confirmed_it():
    watches = RemoteWatches(new_state_machine(), Options(), count(1).__next__)
    cursor = watches.open(Interest(), mock.Mock(), None)
    for confirmed, revision, continues_after in (([], 3, 0), ([Watching(1)], 5, 5), ([], 8, 5)):
        watches.on_update(confirmed, [], revision)
        watches.on_disconnected()
        assert [each.after for each in watches.take_all()] == [continues_after]

    # The next node no longer has the change with revision 6.
    watches.on_update([Watching(1, oldest=6)], [], 9)
    with pytest.raises(HistoryLost):
        cursor.read()


@pytest.mark.parametrize(("jump", "is_new"), [(GAP - 1, False), (GAP, True), (-GAP, True)])
def test_a_gap_in_either_direction_begins_one_era(jump, is_new):
    eras = Eras(iter([0, 0, jump, jump]).__next__)
    before, after, later = (eras.current() for _ in range(3))
    assert (after is not before) == is_new and later is after
