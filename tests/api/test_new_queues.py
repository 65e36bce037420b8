"""Creating a queue or a stream costs nothing for the other keys of the dict."""

from unittest import mock

import pytest

from replidict import NotCommitted
from replidict.fsm import commands as cmd
from replidict.fsm import key_runs, state_machine
from replidict.fsm.key_index import KeyIndex
from replidict.fsm.key_range import KeyRange
from replidict.fsm.queues import key_of
from replidict.node.serving import chunks
from tests.support.clusters import standing_still
from tests.support.internals import copy_of


@pytest.fixture
def large_dict(any_dict, monkeypatch):
    monkeypatch.setattr(chunks, "SEARCH_AT_ONCE", 10)
    any_dict.update({f"users/{number}": 0 for number in range(100)})
    return any_dict


def test_the_first_entry_does_not_sort_the_dict(large_dict, monkeypatch):
    """The command still says when the prefix had no entries, which spares older members a search of all keys."""
    adopt = mock.Mock(wraps=state_machine._PERFORM[cmd.AdoptEntries])
    monkeypatch.setitem(state_machine._PERFORM, cmd.AdoptEntries, adopt)
    with mock.patch.object(KeyIndex, "fill", side_effect=AssertionError("the dict was sorted")):
        assert large_dict.queue("mail/urgent/").put("hello") == 1
        assert large_dict.queue("mail/").put("hello") == 1
        assert large_dict.stream("log/").append("hello") == 1
    assert {call.args[1].empty_at for call in adopt.call_args_list} == {1, 2, 3}


def test_imported_entries_are_found_in_a_dict_that_is_not_sorted(large_dict):
    """They become jobs, and the next job gets a higher number."""
    large_dict[key_of("jobs/", 7)] = "imported"
    assert large_dict.queue("jobs/").put("new") == 8


def test_the_first_put_times_out_if_the_node_is_busy(d):
    """The job is then certain not to be added."""
    d["a"] = 1
    with standing_still(d), pytest.raises(NotCommitted, match="nothing was done"):
        d.queue("jobs/").put("lost", timeout=0.01)
    assert d.queue("jobs/").put("new") == 1


def test_the_first_put_keeps_the_steps_of_a_new_copy_short(large_dict, monkeypatch):
    """Sorting or scanning many keys in one step would make this write and others time out."""
    copy = copy_of(large_dict)
    large_dict.barrier()
    monkeypatch.setattr(key_runs, "RUN", 10)
    monkeypatch.setattr(key_runs, "STEPS_MAX", 2)
    with mock.patch.object(KeyRange, "among", autospec=True, side_effect=KeyRange.among) as among:
        assert large_dict.queue("jobs/").put("hello") == 1
    assert not any(call.args[1] is copy.machine.items for call in among.call_args_list)
