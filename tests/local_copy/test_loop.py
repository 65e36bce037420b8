"""The thread that runs a node."""

from itertools import pairwise
from math import inf
from unittest import mock

import pytest

from replidict.local_copy import loop


def test_the_directory_is_checked_each_second_while_no_timer_is_due(monkeypatch):
    """Until that check restores a deleted lock file, a second process could take it. A message that wakes the thread
    shortly before the check must not put the check off."""
    now = 0.0
    message_times = [0.75, 1.5]
    checked_at = []

    def poll(seconds):
        nonlocal now
        now += seconds
        if message_times and message_times[0] < now:
            now = message_times.pop(0)
        thread.stopping = now >= 4

    copy = mock.Mock(gil=mock.Mock(restore_at=inf, due=inf, is_busy=False), idle_until=lambda: inf)
    copy.consensus.poller.poll = poll
    monkeypatch.setattr(loop, "clock", lambda: now)
    thread = loop.CopyThread(copy, loop.Waker(), mock.Mock(), mock.Mock(), check=lambda: checked_at.append(now))
    thread._step_until_stopped()
    assert {later - earlier for earlier, later in pairwise(checked_at)} == {loop.CHECK_EVERY}


@pytest.mark.parametrize(("new", "confirmed"), [(["read"], []), ([], ["read"])])
def test_a_read_advances_although_no_step_is_due(new, confirmed):
    """A message may bring a read, or its confirmation, without asking for a step."""
    copy = mock.Mock(gil=mock.Mock(restore_at=inf, due=inf, is_busy=False), idle_until=lambda: inf)
    copy.is_due.return_value = False
    copy.reads = mock.Mock(new=new, confirmed=confirmed)
    thread = loop.CopyThread(copy, loop.Waker(), mock.Mock(), mock.Mock(), check=mock.Mock())
    copy.consensus.poller.poll = lambda seconds: setattr(thread, "stopping", True)
    thread._step_until_stopped()
    assert copy.step_reads.called and not copy.step.called
