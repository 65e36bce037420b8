"""What every kind of copy shows to its readers, and when."""

from random import Random
from unittest.mock import Mock

import pytest

from replidict.errors import ReadTimeout, RemovedError, ReplidictError, StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import Access
from replidict.fsm.loaded_state import LoadedState
from replidict.local_copy.dict_copy import DictCopy
from replidict.options import Options
from tests.support.state_machine import machine_after, perform
from tests.support.storage import put


class Copy(DictCopy):
    """A copy without a thread, in which every wait times out at once."""

    is_empty = is_starting = False
    status = round_trips = slow_link = step = idle_until = is_due = stop = Mock()
    wait = staticmethod(lambda *_: False)


@pytest.fixture
def copy():
    return Copy(machine_after(put("a", 1)), Mock(clock=lambda: 0.0, rng=Random(0)), Mock(), Options(), Mock())


def test_a_copy_that_may_have_gone_backwards_is_never_shown(copy):
    """Neither a timeout, nor a write of many keys, nor a snapshot reveals it."""
    copy.withhold_copy()
    read = Mock()
    copy.call(read, reads=True)
    assert not copy.request_fallback()
    copy.fall_back()
    perform(copy.machine, put("a", 2), put("b", 2))
    perform(copy.machine, cmd.DeletePrefix("a"), cmd.Expiring(put("c", 1), 5, None))
    copy.machine.hide_expired(5)
    copy.machine.restore(LoadedState([], [], index=9, revision=9, next_position=9))
    for look in (copy.machine.count, copy.machine.copy, copy.lock_infos, lambda: copy.machine.find("a")):
        with pytest.raises(ReadTimeout):
            look()
    with pytest.raises(ReplidictError):
        copy.check_readable_in_node_thread()
    copy._answer_calls()
    read.assert_not_called()
    copy.show_copy()
    copy._answer_calls()
    read.assert_called_once()


@pytest.mark.parametrize("is_empty", [True, False])
@pytest.mark.parametrize("leader", ["a:1", None])
def test_an_empty_copy_does_not_fall_back(copy, is_empty, leader):
    """Readers would take all keys for absent."""
    copy.is_empty = is_empty
    copy.consensus.state.leader = leader
    copy.withhold_copy()
    copy.show_when_confirmed(False)
    assert copy.request_fallback() is not is_empty
    copy.fall_back()
    assert copy.is_readable is not is_empty


@pytest.mark.parametrize("has_missed_a_write", [True, False])
def test_stale_reads_are_kept_only_if_the_copy_was_behind(copy, has_missed_a_write):
    """If a leader confirms the copy as it was shown, plain reads and writes stop paying for the check."""
    copy.withhold_copy()
    copy.show_when_confirmed(False)
    copy.fall_back()
    copy.stale_reads.note_key("a", 1)
    assert copy.read_observers
    if has_missed_a_write:
        perform(copy.machine, put("a", 2))
    copy.show_when_confirmed(True)
    copy._answer_calls()
    assert (copy.stale_reads is not None) is bool(copy.read_observers) is has_missed_a_write


def test_a_partial_copy_answers_only_for_what_it_has_completely(copy):
    """With a token, it needs all the parts that the token may read."""
    copy.prefixes = ("a/b/", "c/d/")
    assert [*filter(copy.copies, ["", "a/", "a/b/", "a/b/c", 7, b"a/b/"])] == ["a/b/", "a/b/c"]
    assert not copy.lists("a/")
    copy.access = Access("app", ("a/b/", "c/d/"), ("c/e/",))
    assert [*filter(copy.lists, ["", "a/", "c/"])] == ["a/"]


def test_a_snapshot_is_reported_to_all_that_wait_for_changes(copy):
    """It may have replaced the entry that answers a write, ends a lease or takes a lock away."""
    copy.history, copy.proposals, copy.leases, copy.locks = (Mock() for _ in range(4))
    copy.on_snapshot_installed()
    assert copy.history.reset.called and copy.proposals.on_snapshot_installed.called
    assert copy.leases.recheck_all.called and copy.locks.recheck_all.called


@pytest.mark.parametrize("error", [StorageError, RemovedError])
def test_a_fatal_error_in_a_call_stops_the_node(copy, error):
    """Other errors go only to the caller."""
    copy.call(Mock(side_effect=ValueError))
    copy.call(Mock(side_effect=error("fatal")))
    with pytest.raises(error):
        copy._answer_calls()
