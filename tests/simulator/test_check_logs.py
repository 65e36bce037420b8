"""The checker of logs tells a lost commit from a deletion that Raft allows."""

from unittest import mock

import pytest

from replidict.storage import schema
from replidict.testing.simulator.loop import Violation
from tests.simulator import check_logs


def test_only_a_node_from_before_the_commit_may_delete_a_committed_entry(monkeypatch):
    """Entry 1 of term 5 is committed in term 8. A paused node may first read the messages of term 7's leader."""
    checks = check_logs.LogChecks(mock.Mock(), mock.Mock())
    checks.commits[1] = 5
    checks._committed_in[1] = 8
    shadow = mock.Mock(start=schema.LogStart(0, 0), log={1: (5, 0)}, vote=schema.Vote(7))
    monkeypatch.setattr(check_logs, "disk_of", lambda machine: mock.Mock(shadow=shadow))
    checks.written(mock.Mock(), [1, schema.Vote(8)])

    shadow.vote = schema.Vote(8)
    with pytest.raises(Violation, match="deletes entry 1, which is committed"):
        checks.written(mock.Mock(), [1])
