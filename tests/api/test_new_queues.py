"""Creating a queue or a stream costs nothing for the other keys of the dict."""

from unittest import mock

import pytest

from replidict import NotCommitted
from replidict.fsm import commands as cmd
from replidict.fsm import state_machine
from replidict.fsm.key_index import KeyIndex
from replidict.fsm.queues import key_of
from replidict.node.serving import chunks
from tests.support.clusters import standing_still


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
