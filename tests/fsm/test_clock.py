"""A node keeps showing that it is alive, however many deadlines it has to sort or to skip."""

from contextvars import copy_context

import pytest

from replidict.fsm import clock
from replidict.fsm.clock import Deadline, Deadlines
from replidict.runtime import long_work

COUNT = 4000
REFRESHED = 900
BATCH_SIZE = 10
MOST_COMPARISONS = 40 * BATCH_SIZE


@pytest.fixture
def comparisons_in(monkeypatch):
    """A function that runs an action, and returns how many deadlines it compares between its calls of `keep_alive`."""
    counts = [0]

    class Counted(Deadline, frozen=True):
        def __lt__(self, other):
            counts[-1] += 1
            return (self.at, self.number) < (other.at, other.number)

    def run(action):
        counts[:] = [0]
        context = copy_context()
        context.run(long_work.on_long_work.set, lambda: counts.append(0))
        context.run(action)
        return counts

    monkeypatch.setattr(clock, "Deadline", Counted)
    monkeypatch.setattr(clock, "BATCH_SIZE", BATCH_SIZE)
    monkeypatch.setattr(long_work, "BATCH_SIZE", BATCH_SIZE)
    return run


@pytest.fixture
def deadlines(comparisons_in):
    """Each object is due at the time of its number, but those from 1 to `REFRESHED` have been given a later time."""
    deadlines = Deadlines("keys", set())
    for number in range(COUNT):
        deadlines.set(number, number)
    for number in range(1, REFRESHED + 1):
        deadlines.set(number, COUNT + number)
    return deadlines


def test_removing_the_earliest_deadline_is_not_silent(deadlines, comparisons_in):
    """The stale records behind it are dropped in batches, for little more than the cost of rebuilding the heap."""
    comparisons = comparisons_in(lambda: deadlines.remove(0))
    assert max(comparisons) < MOST_COMPARISONS
    assert sum(comparisons) < 3 * COUNT
    assert deadlines.earliest == REFRESHED + 1


def test_looking_for_due_deadlines_is_not_silent(deadlines, comparisons_in):
    """The stale records between two deadlines that are due are skipped in batches."""
    due = {}
    comparisons = comparisons_in(lambda: due.update(deadlines.due(REFRESHED + 1)))
    assert max(comparisons) < MOST_COMPARISONS
    assert list(due) == [0, REFRESHED + 1]


def test_loading_deadlines_is_not_silent(deadlines, comparisons_in):
    """The heap is built in batches, and yields the deadlines in order."""
    comparisons = comparisons_in(lambda: deadlines.load(deadlines.entries))
    assert max(comparisons) < MOST_COMPARISONS
    assert list(deadlines.due(2 * COUNT)) == sorted((each.at, each.number) for each in deadlines.entries.values())
