"""The checker of logs tells a lost or premature commit from what Raft allows."""

from unittest import mock

import pytest

from replidict.storage import schema
from replidict.testing.simulator.loop import Violation
from tests.simulator.checks import logs as check_logs
from tests.simulator.checks.members import MemberChecks
from tests.simulator.disk import Shadow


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


def test_a_voter_counts_for_a_commit_only_in_the_term_of_the_leader():
    """The leader of term 8 commits entry 1 of term 5. Term 7's leader could still replace it on a voter in term 7."""
    members = MemberChecks()
    members.cluster_created({"a": "a", "b": "b", "c": "c"})
    leader = Shadow(log={1: (5, 0)}, vote=schema.Vote(8))
    follower = Shadow(log={1: (5, 0)}, vote=schema.Vote(8))
    members.new_disk(mock.Mock(node_id="a", shadow=leader))
    members.new_disk(mock.Mock(node_id="b", shadow=follower))
    machine = mock.Mock()
    machine.node.engine.state = mock.Mock(term=8, members=members.latest)
    check_logs.LogChecks(mock.Mock(), members)._commits(machine, 1, 5)

    follower.vote = schema.Vote(7)
    with pytest.raises(Violation, match=r"only \['a'\] have on disk"):
        check_logs.LogChecks(mock.Mock(), members)._commits(machine, 1, 5)
