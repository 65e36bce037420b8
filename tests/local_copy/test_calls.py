"""When a read needs no confirmation, and what a write that has timed out says about its outcome."""

from contextvars import copy_context
from itertools import product
from unittest.mock import Mock

import pytest

from replidict.errors import NotCommitted, OutcomeUnknown, ReadTimeout, StorageError
from replidict.fsm import commands as cmd
from replidict.local_copy import calls
from replidict.local_copy.waiting import ThreadWaiter, acting_for
from replidict.messages.queries import Find
from tests.support.state_machine import machine_after
from tests.support.storage import put


def leader(changes):
    """Return a copy that is only just current, apart from these changes to its attributes."""
    attributes = {
        "failure": None,
        "machine": machine_after(cmd.Expiring(put("a", 1), 50, None)),
        "cluster_clock.now.return_value": 49,
        "proposals.doubt": None,
        "proposals.settled": None,
        "consensus.clock.return_value": 10.0,
        "consensus.read_index.lease_until": 10.001,
        "consensus.read_index.fresh_as_of": 8.0,
        "consensus.state.commit_index": 2,
        "consensus.state.last_applied": 2,
    }
    return Mock(**attributes | changes)


@pytest.mark.parametrize(
    "change",
    [
        pytest.param({"consensus.read_index.lease_until": 10.0}, id="the read lease has ended"),
        pytest.param({"consensus.state.commit_index": 3}, id="an entry is not applied yet"),
        pytest.param({"cluster_clock.now.return_value": 50}, id="a key is due"),
        pytest.param({"proposals.doubt": object()}, id="a write was abandoned"),
    ],
)
def test_any_doubt_makes_a_linearizable_read_wait(change):
    """Each reason is enough by itself."""
    assert calls.is_current(leader({}))
    assert not calls.is_current(leader(change))


def test_a_stopped_node_is_not_current():
    """It raises its error, even while its read lease lasts."""
    with pytest.raises(StorageError, match="the disk"):
        calls.is_current(leader({"failure": StorageError("the disk has failed")}))


def test_a_copy_is_recent_for_exactly_max_staleness():
    """The time counts from when it was last known to be current."""
    assert [calls.is_recent(leader({}), seconds) for seconds in (1.999, 2.0)] == [False, True]


@pytest.mark.parametrize(("never_sent", "error"), [(True, NotCommitted), (False, OutcomeUnknown)])
def test_only_a_write_that_was_never_sent_has_definitely_failed(never_sent, error, monkeypatch):
    """The likely cause of the timeout changes only the message."""
    monkeypatch.setattr(calls, "blame_pause", lambda *_: None)
    copy = leader({"proposals.give_up.return_value": never_sent, "feature_level.current": 1})
    for address, is_overloaded, awaits_batch, level in product([None, "a:1"], [False, True], [False, True], [1, 2]):
        copy.slow_link.return_value = None
        copy.consensus.state.leader = address
        copy.proposals.configure_mock(is_overloaded=is_overloaded, awaits_batch=awaits_batch)
        write = Mock(operation=put("a", 1), level=level)
        assert type(calls.given_up(copy, write, 1.0)) is error
        copy.proposals.give_up.assert_called_with(write)


def test_the_end_of_a_job_that_stays_queued_has_an_unknown_outcome():
    """An overloaded process still sends it, or the job would run again."""
    copy = leader({"proposals.is_overloaded": True})
    assert type(calls.given_up(copy, Mock(operation=cmd.FinishJob(b"", 1)), 1.0)) is OutcomeUnknown
    copy.proposals.give_up.assert_not_called()


def test_all_parts_of_a_write_for_a_token_are_checked_against_it():
    """That includes the operation that is applied right before it."""
    copy = leader({"clock.return_value": 0.0})
    context = copy_context()
    context.run(acting_for.set, "id")
    context.run(next, ThreadWaiter(copy).write(calls.Prepared(put("a", 1), 1, put("b", 1)), 1.0))
    (write,) = copy.proposals.submit.call_args.args
    assert (write.operation, write.before.operation) == (cmd.AsToken("id", put("a", 1)), cmd.AsToken("id", put("b", 1)))


@pytest.mark.parametrize("is_query", [False, True])
def test_a_linearizable_read_waits_behind_an_abandoned_write(is_query):
    """That holds for a partial copy's queries too. If the outcome stays open, the read fails."""
    copy = leader(
        {"clock.return_value": 0.0, "proposals.doubt": object(), "needs_confirmation": False, "stale_reads": None}
    )
    waiter = ThreadWaiter(copy)
    steps = waiter.ask(Find([]), 1.0, linearizable=True) if is_query else waiter.read_barrier(1.0)
    next(steps)
    (empty_write,) = copy.proposals.submit.call_args.args
    empty_write.error = NotCommitted("no leader")
    empty_write.done()
    with pytest.raises(ReadTimeout, match="no leader"):
        steps.send(True)
    assert copy.proposals.settled is None and not copy.reads.submit.called
