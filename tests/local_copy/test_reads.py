"""A linearizable read continues only when the copy has reached a read index that was requested after the read began."""

from collections.abc import Callable
from math import inf
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from replidict.errors import ClosedError, StorageError
from replidict.fsm import commands as cmd
from replidict.fsm import coordination
from replidict.local_copy.reads import RETRY_PAUSE, QueryRead, Read, Reads, confirm
from replidict.messages.queries import Count
from replidict.version import LEVEL
from tests.support.state_machine import apply_next, new_state_machine, perform
from tests.support.storage import put


class Copy:
    """The reads of one process. The test answers their requests for a read index, and says what is applied."""

    def __init__(self) -> None:
        self.now = 0.0
        self.state = SimpleNamespace(term=1, last_applied=0, is_leader=False)
        self.requests: list[Callable[[int | None], None]] = []
        """For each request so far, the function that answers it."""
        self.continued: list[Read] = []
        self.wake = Mock()
        self.machine = new_state_machine()
        read_index = SimpleNamespace(ask=self.requests.append)
        consensus: Any = SimpleNamespace(clock=lambda: self.now, state=self.state, read_index=read_index)
        self.reads = Reads(consensus, self.machine.coordination, self.wake)

    def submit(self, *, applied: bool = False) -> Read:
        read = Read(lambda: self.continued.append(read), applied)
        self.reads.submit(read)
        return read

    def read_at(self, index: int, *, applied: bool = False) -> Read:
        """Return a new read that has got this read index."""
        read = self.submit(applied=applied)
        self.step()
        self.requests[-1](index)
        return read

    def step(self, last_applied: int | None = None) -> list[Read]:
        """Take a step of the node, and return the reads that have continued in it."""
        if last_applied is not None:
            self.state.last_applied = last_applied
        self.continued.clear()
        self.reads.step()
        self.reads.release()
        return list(self.continued)


@pytest.fixture
def copy() -> Copy:
    return Copy()


def test_a_read_waits_for_its_index_and_continues_once(copy: Copy) -> None:
    """Reads that arrive together share one request for a read index. Each continues once, when that
    index is applied.
    """
    reads = [copy.submit(), copy.submit()]
    assert copy.wake.called and copy.reads.waiting
    assert copy.step(last_applied=3) == []
    assert not copy.reads.waiting
    (answer,) = copy.requests
    answer(5)
    assert copy.step(last_applied=4) == []
    assert copy.step(last_applied=5) == reads
    assert [(read.answered, read.error) for read in reads] == [(True, None)] * 2
    assert copy.step(last_applied=6) == []
    assert len(copy.requests) == 1


def test_a_read_never_uses_the_answer_to_an_earlier_request(copy: Copy) -> None:
    """Each read waits for the answer to a request that was sent after it began. An earlier answer could miss a write
    that was acknowledged in between.
    """
    first = copy.submit()
    copy.step()
    second = copy.submit()
    copy.step()
    third = copy.submit()
    copy.requests[0](5)
    assert copy.step(last_applied=9) == [first]
    copy.requests[1](5)
    assert copy.step() == [second]
    copy.requests[2](5)
    assert copy.step() == [third]


def test_each_read_waits_for_its_own_index(copy: Copy) -> None:
    """A read continues as soon as its own index is applied, even if an earlier read still waits for a higher one."""
    high = copy.read_at(7)
    low = copy.read_at(5)
    also_low = copy.read_at(5)
    assert copy.step(last_applied=6) == [low, also_low]
    assert copy.step(last_applied=7) == [high]


@pytest.mark.parametrize("becomes_leader", [False, True])
def test_a_read_that_found_no_leader_asks_again(copy: Copy, becomes_leader: bool) -> None:
    """A read that found no leader asks again after `RETRY_PAUSE`, or at once if this node has become the leader."""
    read = copy.submit()
    copy.step()
    copy.requests.pop()(None)  # the request for a read index fails
    assert copy.step(last_applied=9) == []
    assert (copy.requests, copy.reads.waiting, copy.reads.next_deadline()) == ([], False, RETRY_PAUSE)
    if becomes_leader:
        copy.state.is_leader = True
    else:
        copy.now = RETRY_PAUSE
        assert copy.reads.waiting
    assert copy.step() == []
    assert copy.reads.next_deadline() == inf
    copy.requests.pop()(9)  # the second request gets the index 9
    assert copy.step() == [read]


def test_no_index_is_requested_for_a_read_that_was_given_up(copy: Copy) -> None:
    """No read index is requested for an abandoned read. Otherwise such reads would pile up while there is no leader."""
    copy.submit().abandoned = True
    copy.step()
    assert (copy.requests, copy.reads.waiting) == ([], False)


def test_a_read_asks_again_if_the_term_changes(copy: Copy) -> None:
    """If the term changes before a read's index is applied, the read asks for a new index. The entry at the old index
    may be a `Tick` that the new leader has replaced.
    """
    reads = [copy.read_at(5), copy.read_at(5)]
    copy.state.term = 2
    assert copy.step(last_applied=5) == []
    copy.requests[-1](7)
    assert copy.step(last_applied=6) == []
    assert copy.step(last_applied=7) == reads


def test_an_index_that_arrives_after_its_term_is_not_used(copy: Copy) -> None:
    """The old leader's answer may arrive just after the news of a new term, and the new leader's log may never reach
    that index. So its read asks again, and so do the reads that had their index already.
    """
    earlier = copy.read_at(9)
    late = copy.submit()
    copy.step()
    copy.state.term = 2
    copy.step()  # `earlier` asks again
    copy.requests[1](9)  # the old leader answers `late`
    copy.requests[2](7)  # the new leader answers `earlier`
    assert copy.step(last_applied=7) == [earlier]
    (answer,) = copy.requests[3:]
    answer(7)
    assert copy.step() == [late]


def test_only_plain_reads_continue_once_the_expired_keys_are_hidden(copy: Copy) -> None:
    """When the copy has hidden the expired keys ahead of the `Tick` at index 5, a plain read for that index continues.
    A read with `applied=True` also needs the revision and the locks, so it waits until the `Tick` is applied.
    """
    barrier = copy.submit(applied=True)
    plain = copy.read_at(5)
    beyond = copy.read_at(6)
    copy.reads.ahead = True
    assert copy.step(last_applied=4) == [plain]
    copy.reads.ahead = False
    assert copy.step(last_applied=5) == [barrier]
    assert copy.step(last_applied=6) == [beyond]


def test_a_read_waits_for_all_keys_that_had_expired(copy: Copy, monkeypatch: pytest.MonkeyPatch) -> None:
    """A read continues only when all keys that had expired at its index are removed, even if that takes several `Tick`
    entries. Keys that expire later don't hold it up, and an abandoned read doesn't wait.
    """
    monkeypatch.setattr(coordination, "PER_ENTRY_MAX", 1)  # each `Tick` removes only one key
    machine = copy.machine
    apply_next(machine, cmd.encode(cmd.RaiseLevel(LEVEL)))
    ttls = {"a": 10, "b": 10, "c": 10, "d": 20, "e": 20}
    perform(machine, *[cmd.Expiring(put(key, 0), ttl_ms, None) for key, ttl_ms in ttls.items()])

    def tick(milliseconds: int) -> list[Read]:
        apply_next(machine, cmd.encode(cmd.Tick(milliseconds)))
        return copy.step(machine.applied_index)

    given_up = copy.submit()
    read = copy.read_at(machine.applied_index + 1)
    given_up.abandoned = True
    assert tick(15) == [given_up]
    assert tick(25) == []
    assert tick(25) == [read]
    assert list(machine.items) == ["d", "e"]


@pytest.mark.parametrize("stop", [Reads.stop, Reads.become_read_only])
def test_every_read_fails_once_when_the_node_stops(copy: Copy, stop: Callable[[Reads, StorageError], None]) -> None:
    """When the node stops or becomes read-only, every pending read fails once, whatever stage it has reached. A late
    answer changes nothing, and a new read raises the error.
    """
    confirmed = copy.read_at(5)
    asked = copy.submit()
    copy.step()
    new = copy.submit()
    failure = StorageError("the disk has failed")
    stop(copy.reads, failure)
    assert len(copy.continued) == 3
    assert [read.error for read in (confirmed, asked, new)] == [failure] * 3
    copy.requests[-1](5)
    assert copy.step(last_applied=5) == []
    with pytest.raises(StorageError, match="the disk has failed"):
        copy.submit()
    assert not copy.reads.waiting


@pytest.mark.parametrize(("is_doubtful", "stops", "reports"), [(True, False, 1), (False, False, 0), (True, True, 0)])
def test_a_doubt_is_reported_only_on_a_current_copy(copy: Copy, is_doubtful: bool, stops: bool, reports: int) -> None:
    """`confirm` calls `report` only if the condition still holds once the read index is applied. It is not enough that
    expired keys are hidden ahead of that index, and a read that fails reports nothing.
    """
    report = Mock()
    confirm(copy.reads, lambda: is_doubtful, report)
    copy.step()
    copy.requests[0](5)
    copy.reads.ahead = True
    copy.step(last_applied=4)
    assert not report.called
    if stops:
        copy.reads.stop(ClosedError("closed"))
    copy.step(last_applied=5)
    assert report.call_count == reports


def test_a_query_returns_its_answer_or_raises_its_error() -> None:
    """`QueryRead.take` returns the node's answer only if the read has not failed."""
    read = QueryRead(Mock(), Count(b"prefix"))
    read.result = answer = Mock()
    read.answer()
    assert read.take() is answer
    read.answer(ClosedError("closed"))
    with pytest.raises(ClosedError):
        read.take()
