"""A write is applied at most once and in order, and its caller is told the truth, whatever happens to its command."""

import weakref
from collections import deque
from collections.abc import Callable
from math import inf
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest

from replidict.errors import (
    ClosedError,
    DictFull,
    DiskFull,
    EncodingError,
    NotCommitted,
    OutcomeUnknown,
    QuotaFull,
    RefusedForLease,
    ReplidictError,
    StorageError,
    ValueTooLarge,
)
from replidict.fsm import commands as cmd
from replidict.fsm.access.work import BATCH_WORK
from replidict.fsm.outcomes import BatchApplied, Refusal
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, LARGE, decode, encode, encode_key
from replidict.local_copy import proposals
from replidict.local_copy.calls import submit_read
from replidict.local_copy.congestion import SAMPLES, SMALL_BYTES
from replidict.local_copy.proposals import (
    LARGE_RESULT,
    RETRY_AFTER,
    ROOM_WAIT_HEARTBEATS,
    SLOWEST_LINE,
    WINDOW,
    Proposals,
    Write,
    refusal_in,
    result_of,
)
from replidict.local_copy.reads import Read
from replidict.local_copy.statistics import Statistics
from replidict.local_copy.timeouts import Timeouts
from replidict.options import Options
from replidict.runtime.threads import Latch
from replidict.version import LEVEL, OLDEST
from tests.support.state_machine import apply_next, batch
from tests.support.storage import put

OPTIONS = Options()
ROOM_WAIT = ROOM_WAIT_HEARTBEATS * OPTIONS.heartbeat


class Leader:
    """The way to the leader. It keeps the commands that were sent, until the test takes them."""

    def __init__(self) -> None:
        self.connection: int | None = 1
        self.commands: list[bytes] = []
        self.accepts: Callable[[bytes], bool] = lambda command: True
        self.room = inf
        self.frees_room = False
        self.alone = True

    def route(self) -> object:
        return self.connection

    def send(self, command: bytes) -> bool:
        is_accepted = self.accepts(command)
        if is_accepted:
            self.commands.append(command)
        return is_accepted

    def has_room(self, size: int) -> bool:
        return size < self.room


class Process:
    """The writes of one process, and a real state machine. The test decides which commands get into the log."""

    def __init__(self) -> None:
        self.now = 100.0
        self.leader = Leader()
        self.level: Any = SimpleNamespace(current=LEVEL, refusal=lambda needed: None)
        self.wake = Mock()
        self.machine = StateMachine(DEFAULT_CODEC)
        apply_next(self.machine, cmd.encode(cmd.RaiseLevel(LEVEL)))
        self.state = SimpleNamespace(leader="b:1")
        consensus: Any = SimpleNamespace(
            clock=lambda: self.now, rng=Random(1), forwarding=self.leader, state=self.state
        )
        statistics = Statistics(consensus.clock)
        self.proposals = Proposals(consensus, OPTIONS, self.wake, self.level, statistics, lambda: None, Timeouts())

    def submit(self, operation: cmd.Operation, size: int = 10, *, first: bool = False, **arguments: Any) -> Write:
        def done() -> None:
            answers.append(write)
            assert len(answers) == 1, "a write is answered only once"
            assert write.answered

        answers: list[Write] = []
        write = Write(operation, size, Mock(side_effect=done), **arguments)
        self.proposals.submit(write, first=first)
        return write

    def count(self, size: int = 10, **arguments: Any) -> Write:
        """Submit a write that increments a counter. Its result tells how many such writes have been applied."""
        return self.submit(increment("counter"), size, **arguments)

    def step(self) -> list[bytes]:
        """Take a full step of the node, and return the commands that it has sent."""
        self.proposals.step()
        commands = self.leader.commands
        self.leader.commands = []
        return commands

    def commit(self, *commands: bytes) -> None:
        for command in commands:
            self.proposals.on_outcome(apply_next(self.machine, command))

    def install_snapshot(self, *commands: bytes) -> None:
        """Apply commands without showing their outcomes to the process."""
        for command in commands:
            apply_next(self.machine, command)
        self.proposals.on_snapshot_installed()

    def settle(self) -> None:
        """Commit all that is sent. Like a node between its timers, step only while the process asks for that."""
        for _ in range(50):
            if self.proposals.waiting or self.proposals.unsent:
                self.commit(*self.step())

    def send_batches(self, number: int) -> tuple[list[Write], list[bytes]]:
        """Send writes that each fill a batch, and return them with their commands."""
        writes = [self.count(SMALL_BYTES) for _ in range(number)]
        commands = self.step()
        assert len(commands) == number
        return writes, commands

    def overload(self) -> list[bytes]:
        """Put a long backlog ahead of the queued writes, and confirm part of it, in batches that take a second each.
        Returns the commands that are still in flight."""
        for _ in range(2 * SAMPLES * WINDOW):
            self.submit(put("load", 1), OPTIONS.max_command_bytes, first=True)
        commands = self.step()
        for _ in range(SAMPLES):
            self.now += 1
            self.commit(*commands)
            commands = self.step()
        assert self.proposals.is_overloaded
        return commands

    def end_session(self) -> None:
        """Have another process close the session, which this process doesn't notice."""
        sessions = list(self.machine.sessions)
        self.commit(cmd.encode(cmd.OpenSession(b"another process")))
        other = self.machine.applied_index
        self.commit(batch(1, *map(cmd.CloseSession, [*sessions, other]), session=other))

    @property
    def content(self) -> dict[Any, Any]:
        return {decode(item.key): decode(item.value) for item in self.machine.items.values()}


def increment(key: object) -> cmd.Increment:
    return cmd.Increment(encode_key(key), encode(1), encode(0))


def outcomes(*writes: Write) -> list[Any]:
    """Return what the caller of each write has learned: a value, the type of an error, or "waiting"."""
    found: list[Any] = []
    for write in writes:
        if isinstance(write.done, Mock) and not write.done.called:  # the callback is dropped after a result
            found.append("waiting")
            continue
        try:
            result = result_of(write)
        except ReplidictError as error:
            found.append(type(error))
        else:
            found.append(decode(result) if isinstance(result, bytes) else result)
    return found


def batch_in(command: bytes) -> cmd.Batch:
    decoded = cmd.decode_at(0, command)
    assert isinstance(decoded, cmd.Batch)
    return decoded


@pytest.fixture
def p() -> Process:
    """A process that has a session, in which it has deleted a key that doesn't exist."""
    process = Process()
    process.submit(cmd.Delete(encode_key("absent")))
    process.settle()
    return process


# -- once, and in order -----------------------------------------------------------------------------------------------


def test_writes_are_applied_in_order_and_answered_only_then(p: Process) -> None:
    """Writes that are queued together share a batch, and are answered only when it is committed. A write that is
    submitted with `first=True` goes ahead of the others.
    """
    writes = [p.count(), p.count(), p.count(first=True)]
    assert (p.proposals.queued, p.proposals.busy, p.proposals.awaits_batch) == (3, True, False)
    (command,) = p.step()
    assert (p.proposals.queued, p.proposals.busy, p.proposals.awaits_batch) == (0, True, True)
    assert outcomes(*writes) == ["waiting"] * 3
    p.commit(command)
    assert outcomes(*writes) == [2, 3, 1]
    assert (p.proposals.busy, p.proposals.awaits_batch) == (False, False)


def test_a_write_wakes_the_node_unless_it_is_for_later(p: Process) -> None:
    """Submitting a write wakes the node. With `later=True`, the node is not woken until `flush` is called."""
    p.wake.reset_mock()
    p.proposals.submit(Write(increment("counter"), 10, Mock()), later=True)
    assert (p.wake.call_count, p.proposals.waiting) == (0, False)
    p.proposals.flush()
    assert (p.wake.call_count, p.proposals.waiting) == (1, True)
    p.count()
    assert p.wake.call_count == 2


def test_the_batches_in_flight_are_limited(p: Process) -> None:
    """At most `WINDOW` batches are in flight. Further writes stay queued, and are sent as the answers arrive."""
    writes = [p.count(SMALL_BYTES) for _ in range(WINDOW + 2)]
    commands = p.step()
    assert (len(commands), p.proposals.queued) == (WINDOW, 2)
    p.commit(*commands)
    p.settle()
    assert outcomes(*writes) == list(range(1, WINDOW + 3))


def test_a_write_waits_for_a_leader(p: Process) -> None:
    """While there is no leader, writes stay queued and can be recalled. The rest are sent once there is a leader."""
    p.leader.connection = None
    kept = p.count()
    recalled = p.count()
    assert p.step() == []
    assert p.proposals.recall(recalled)
    p.leader.connection = 2
    p.settle()
    assert (outcomes(kept), p.content) == ([1], {"counter": 1})


@pytest.mark.parametrize("applied", [0, 1, 2])
def test_batches_are_sent_again_to_a_new_leader(p: Process, applied: int) -> None:
    """Batches in flight are resent to a new leader. Each is applied once, even if the old leader had
    appended it too.
    """
    writes, commands = p.send_batches(2)
    assert p.step() == []
    p.leader.connection = 2
    later = p.count(SMALL_BYTES)
    resent = p.step()
    assert resent[:2] == commands
    p.commit(*commands[:applied], *resent)
    p.settle()
    assert (outcomes(*writes, later), p.content) == ([1, 2, 3], {"counter": 3})


@pytest.mark.parametrize("size", [0, 20 * SLOWEST_LINE])
def test_a_batch_without_an_answer_is_sent_again_in_the_end(p: Process, size: int) -> None:
    """An unanswered batch is resent once its retry timeout has passed. That timeout is longer for a large batch, which
    may still be in transit.
    """
    p.submit(put("k", bytes(size)), size)
    commands = p.step()
    retry_timeout = RETRY_AFTER * OPTIONS.election_timeout + size / SLOWEST_LINE
    p.now += retry_timeout - 1
    assert p.step() == []
    p.now += 2
    assert p.step() == commands
    assert p.step() == []


def test_a_batch_that_follows_a_lost_one_is_sent_again(p: Process) -> None:
    """A batch that reaches the log before its predecessor is refused, and resent, so that writes stay in order."""
    writes, (first, second) = p.send_batches(2)
    p.commit(second)
    assert outcomes(*writes) == ["waiting", "waiting"]
    p.commit(first)
    p.settle()
    assert outcomes(*writes) == [1, 2]


@pytest.mark.parametrize("is_resent", [False, True])
def test_no_batch_overtakes_one_that_could_not_be_sent(p: Process, is_resent: bool) -> None:
    """If the send queue has no room for a large batch, the smaller batches behind it wait too, although
    they would fit.
    """
    p.submit(put("large", bytes(1000)), SMALL_BYTES)
    writes = [p.count(SMALL_BYTES)]
    if is_resent:
        p.step()
        p.leader.connection = 2
    writes.append(p.count(SMALL_BYTES))
    p.leader.accepts = lambda command: len(command) < 1000
    assert p.step() == p.step() == []
    p.leader.accepts = lambda command: True
    p.settle()
    assert (outcomes(*writes), list(p.content)) == ([1, 2], ["large", "counter"])


def test_results_that_a_snapshot_has_skipped_are_fetched_again(p: Process) -> None:
    """If the process's batches were applied through a snapshot, it fetches their results from the session. Each caller
    gets its result, and no write is applied twice.
    """
    writes, commands = p.send_batches(3)
    p.install_snapshot(*commands)
    p.settle()
    assert (outcomes(*writes), p.content) == ([1, 2, 3], {"counter": 3})


def test_an_operation_before_a_write_is_applied_right_before_it(p: Process) -> None:
    """An operation passed as `before` is applied just before its write, and the caller gets both results. If
    the write is queued again in a new session, the operation is still applied only once.
    """
    write = p.count(before=increment("counter"))
    commands = p.step()
    p.end_session()
    p.commit(*commands)
    p.settle()
    assert (outcomes(write), p.content) == ([(encode(1), encode(2))], {"counter": 2})


def test_an_operation_before_a_write_delays_no_other_batch(p: Process) -> None:
    """The two count as one write in flight, so one queued write is enough for the next batch."""
    for _ in range(2):
        p.count(before=increment("counter"))
        assert len(p.step()) == 1


def test_a_write_with_an_operation_before_it_shows_the_base_latency(p: Process) -> None:
    """No batch with such a write could be smaller. So if the network becomes slow, the batches grow again."""
    for _ in range(100):
        p.count(2 * SMALL_BYTES, before=increment("counter"))
    commands = p.step()
    for latency in [0.0] + [0.5] * 8:
        p.now += latency
        p.commit(*commands)
        commands = p.step()
        if latency == 0:
            p.proposals._congestion.batch_bytes = SMALL_BYTES
    assert p.proposals._congestion.batch_bytes > 4 * SMALL_BYTES


def test_a_batch_that_depends_on_the_clock_says_so(p: Process) -> None:
    """A batch that contains a write with a TTL is sent as a `TimedBatch`. The leader then updates the cluster's clock
    first, so that the TTL doesn't count from an earlier time.
    """
    p.count()
    (plain,) = p.step()
    p.submit(cmd.Expiring(put("k", 1), 1000, None))
    p.count()
    (timed,) = p.step()
    assert (type(batch_in(plain)), type(batch_in(timed))) == (cmd.Batch, cmd.TimedBatch)


def test_an_idle_process_lets_the_node_sleep(p: Process) -> None:
    """A process asks for no further step while it only waits for an answer, nor after the answer. The node's thread
    would otherwise spin.
    """
    _, commands = p.send_batches(1)
    assert not (p.proposals.waiting or p.proposals.unsent)
    p.commit(*commands)
    assert not (p.proposals.waiting or p.proposals.unsent)


def test_an_answer_wakes_the_node_for_the_writes_that_are_left(p: Process) -> None:
    """If writes are still queued when a batch is answered, the node takes another step at once."""
    for _ in range(WINDOW + 1):
        p.count(SMALL_BYTES)
    commands = p.step()
    assert not p.proposals.waiting
    p.commit(commands[0])
    assert p.proposals.waiting


def test_the_ttl_of_a_lease_counts_from_before_it_was_sent(p: Process) -> None:
    """A write for a lease records when it left the queue. A resend doesn't change that time, because the first copy may
    be the one that is applied, and the holder must never count on more time than the cluster grants.
    """
    write = p.submit(cmd.OpenLease(7, 1000))
    p.now = 101.0
    commands = p.step()
    p.now = 102.0
    p.leader.connection = 2
    assert p.step() == commands
    assert write.taken_at == 101.0


def test_the_oldest_write_and_the_largest_batch_in_flight_are_reported(p: Process) -> None:
    """`in_flight` tells when the oldest unconfirmed write was made, and the size of the largest batch. A connected
    process uses this to tell a slow upload from a dead node. A batch without writes counts from when it was sent.
    """
    assert p.proposals.in_flight() is None
    oldest = p.count(SMALL_BYTES)  # at the time 100; it fills a batch
    p.now = 101.0
    p.submit(put("k", bytes(1000)), SMALL_BYTES)
    p.now = 102.0
    _, large = p.step()
    assert p.proposals.in_flight() == (100.0, len(large))

    # The oldest write is given up, and its batch is resent empty to a new leader at the time 102.
    p.proposals.give_up(oldest)
    p.leader.connection = 2
    p.step()
    assert p.proposals.in_flight() == (101.0, len(large))


# -- sessions ---------------------------------------------------------------------------------------------------------


def test_the_outcomes_of_other_processes_are_ignored() -> None:
    """A process does not mistake another process's session or results for its own, even if the batch
    number is equal.
    """
    p = Process()
    write = p.count()
    (request,) = p.step()
    p.commit(cmd.encode(cmd.OpenSession(b"another process")))
    other = p.machine.applied_index
    assert p.step() == [] and not p.proposals.awaits_batch
    p.commit(request)
    (command,) = p.step()
    p.commit(batch(1, increment("counter"), session=other))
    assert outcomes(write) == ["waiting"]
    p.commit(command)
    assert outcomes(write) == [2]


def test_a_second_session_is_closed_at_once() -> None:
    """If the request for a session was resent and both copies are committed, the process closes the second session."""
    p = Process()
    write = p.count()
    (request,) = p.step()
    p.leader.connection = 2
    assert p.step() == [request]
    p.commit(request)
    session = p.machine.applied_index
    commands = p.step()
    p.commit(request, *commands)
    p.settle()
    assert (outcomes(write), list(p.machine.sessions)) == ([1], [session])


@pytest.mark.parametrize("had_snapshot", [False, True])
def test_writes_go_on_in_a_new_session(p: Process, had_snapshot: bool) -> None:
    """If the session ends before the writes in flight are applied, they are resent in a new session, in their original
    order. A snapshot that was installed before they were sent does not prevent that.
    """
    if had_snapshot:
        p.install_snapshot()
    writes = [p.count(), p.count()]
    commands = p.step()
    writes += [p.count(), p.count()]
    commands += p.step()
    writes.append(p.count())
    p.end_session()
    p.commit(*commands)
    p.settle()
    assert (outcomes(*writes), p.content) == ([1, 2, 3, 4, 5], {"counter": 5})


def test_the_outcome_is_unknown_if_the_session_ends_behind_a_snapshot(p: Process) -> None:
    """If a snapshot is installed while a write is in flight and then the session ends, the write raises
    `OutcomeUnknown`: the snapshot may include it. Later writes are applied in a new session.
    """
    (skipped,), commands = p.send_batches(1)
    p.install_snapshot(*commands)
    later = p.count()
    p.end_session()
    p.settle()
    assert (outcomes(skipped, later), p.content) == ([OutcomeUnknown, 2], {"counter": 2})


def test_the_outcome_is_unknown_if_the_result_was_discarded(p: Process) -> None:
    """If a batch was applied but its results were discarded, its write raises `OutcomeUnknown` and is not resent."""
    (write,), (command,) = p.send_batches(1)
    sent = batch_in(command)
    p.proposals.on_outcome(BatchApplied(sent.session, sent.sequence, Refusal.FORGOTTEN))
    assert outcomes(write) == [OutcomeUnknown]
    assert not p.proposals.busy


@pytest.mark.parametrize(("size", "is_kept"), [(LARGE_RESULT // 2, True), (LARGE_RESULT + 1, False)])
def test_the_nodes_do_not_keep_a_large_result(p: Process, size: int, is_kept: bool) -> None:
    """The process acknowledges a large result with an empty batch, so that the nodes can drop it from the session. A
    small result is kept until the next write.
    """
    p.submit(put("k", bytes(size)))
    p.submit(cmd.Pop(encode_key("k")))
    p.settle()
    p.commit(*p.step())
    (session,) = p.machine.sessions.values()
    assert any(results for _, results in session.replies) == is_kept
    assert p.step() == []


@pytest.mark.parametrize(
    ("had_value", "always", "is_closed"), [(False, False, False), (True, False, True), (False, True, True)]
)
def test_a_process_that_ends_closes_its_session(p: Process, had_value: bool, always: bool, is_closed: bool) -> None:
    """`close_session` closes the session only if it may hold a returned value, or if `always` is set."""
    if had_value:
        p.count()
        p.settle()
    p.wake.side_effect = p.settle  # waking the node commits what is queued
    p.proposals.close_session(0, always=always)
    assert (not p.machine.sessions) == is_closed


def test_a_process_that_may_have_a_clone_leaves_its_session() -> None:
    """When `era` changes, the process may have been cloned, so it stops using its session. It waits for the batch in
    flight, sends later writes in a new session, and closes the old one.
    """
    p = Process()
    p.proposals.era = lambda: "before"
    first = p.count()
    p.commit(*p.step())  # opens the first session
    (command,) = p.step()  # the first write is now in flight
    p.proposals.era = lambda: "after"
    second = p.count()
    assert p.step() == []
    p.commit(command)
    p.commit(*p.step())  # two steps to open the new session
    p.commit(*p.step())
    (next_command,) = p.step()
    assert batch_in(next_command).session != batch_in(command).session
    p.commit(next_command)
    p.settle()
    assert outcomes(first, second) == [1, 2]
    assert list(p.machine.sessions) == [batch_in(next_command).session]


def test_a_clone_may_share_only_the_writes_from_before_the_session() -> None:
    """A change of `era` means that the process may have been cloned. Even if it changes all the time, writes that were
    queued before the session was requested are sent, because a clone would have the same ones. Later writes have to
    wait."""
    p = Process()
    p.proposals.era = object  # another era at each call
    earlier = p.count()
    request = p.step()
    p.now += 1
    later = p.count()
    p.commit(*request)
    p.commit(*p.step())
    assert outcomes(earlier, later) == [1, "waiting"]


def test_a_late_copy_of_the_request_for_an_ended_session_is_ignored() -> None:
    """If a resent request for a session is committed only after that session has ended, the process carries on."""
    p = Process()
    first = p.count()
    request = p.step()
    p.commit(*request)
    p.settle()
    p.end_session()
    second = p.count()
    p.commit(*p.step())
    p.commit(*request)
    p.settle()
    assert outcomes(first, second) == [1, 2]


def test_no_write_is_sent_below_the_oldest_feature_level() -> None:
    """In a new cluster, or one with old data, even a plain write waits until the level has risen."""
    p = Process()
    p.level.current = OLDEST.level - 1
    p.submit(put("key", 1))
    p.settle()
    assert not p.content
    p.level.current = OLDEST.level
    p.settle()
    assert list(p.content) == ["key"]


def test_a_large_result_is_acknowledged_only_while_its_session_is_open(p: Process) -> None:
    """A large result that is a list of values is acknowledged, too. If its session has ended, nothing is sent."""
    for has_ended in False, True:
        p.submit(put("k", bytes(LARGE_RESULT)))
        p.submit(cmd.PopItem())
        p.commit(*p.step())
        if has_ended:
            p.proposals.on_session_ended()
        commands = p.step()
        assert len(commands) == (0 if has_ended else 1)
        p.commit(*commands)


def test_a_session_that_once_held_a_value_is_closed(p: Process) -> None:
    """`close_session` closes a session that has returned a value, even if the last result was not a value."""
    p.count()
    p.settle()
    p.submit(cmd.Delete(encode_key("absent")))
    p.settle()
    p.wake.side_effect = p.settle
    p.proposals.close_session(0, always=False)
    assert not p.machine.sessions


@pytest.mark.parametrize(("has_written", "may_be_cloned"), [(False, False), (True, False), (True, True)])
def test_closing_leaves_no_session_and_no_write_behind(has_written: bool, may_be_cloned: bool) -> None:
    """`close_session` leaves no session open. It opens a new one only if a clone of the process may share the old one,
    which a change of `era` signals, and then closes both."""
    p = Process()
    p.proposals.era = lambda: "before"
    if has_written:
        p.count()
        p.settle()
    if may_be_cloned:
        p.proposals.era = lambda: "after"
    applied_index = p.machine.applied_index

    def wait(latch: Latch, seconds: float) -> bool:
        """Run the node instead of blocking."""
        p.settle()
        return latch.is_set

    with patch.object(Latch, "wait", wait):
        p.proposals.close_session(1, always=True)
    assert not p.machine.sessions and not p.proposals.busy
    if not may_be_cloned:
        # Closing took one log entry, or none if there was no session.
        assert p.machine.applied_index == applied_index + has_written


def test_closing_succeeds_if_a_snapshot_hides_its_outcome(p: Process) -> None:
    """`close_session` returns normally if it learns only from the resent write that the session is closed."""

    def wait(latch: Latch, seconds: float) -> bool:
        """Instead of blocking, apply the closing write through a snapshot, which hides its result, and run the node."""
        p.install_snapshot(*p.step())
        p.settle()
        return latch.is_set

    with patch.object(Latch, "wait", wait):
        p.proposals.close_session(1, always=True)
    assert not p.machine.sessions and not p.proposals.busy


@pytest.mark.parametrize("is_in_flight", [False, True])
def test_a_clone_shares_only_the_first_batch_of_a_session(is_in_flight: bool) -> None:
    """When `era` changes, the process may have been cloned. Only the first batch may then use the old session, and the
    second write goes to a new one, although it was queued before. That also holds if the change comes just while the
    next batch is made."""
    p = Process()
    p.proposals.era = lambda: "before"
    writes = [p.count(SMALL_BYTES), p.count(SMALL_BYTES)]
    p.commit(*p.step())  # opens the session
    p.leader.accepts = lambda command: False  # ends the step after the first batch is made
    p.step()
    p.leader.accepts = lambda command: True

    # The era changes now, or after it was read once more.
    eras = iter(["before"] if is_in_flight else [])
    p.proposals.era = lambda: next(eras, "after")
    (command,) = p.step()
    p.commit(command)

    # The first batch is answered, so the process asks for a new session.
    (request,) = p.step() + p.step()
    assert isinstance(cmd.decode_at(0, request), cmd.OpenSession)
    p.commit(request)
    p.settle()
    assert (outcomes(*writes), p.content) == ([1, 2], {"counter": 2})


def test_a_clone_does_not_separate_a_write_from_the_operation_before_it() -> None:
    """If a write has to wait for a new session because the process may have a clone, its `before` operation waits with
    it, and is applied only once.
    """
    p = Process()
    p.proposals.era = lambda: "before"
    p.submit(put("k", 1))
    request = p.step()
    p.now += 1
    write = p.count(before=increment("counter"))
    p.proposals.era = lambda: "after"
    p.commit(*request)
    p.settle()
    assert (outcomes(write), p.content) == ([(encode(1), encode(2))], {"k": 1, "counter": 2})


# -- callers that stop waiting ----------------------------------------------------------------------------------------


def test_a_write_that_is_given_up_before_it_is_sent_is_never_applied(p: Process) -> None:
    """A write that is given up while it is still queued is dropped, and no read has to wait for its outcome."""
    write = p.count()
    assert p.proposals.give_up(write)
    assert not p.proposals.busy
    p.settle()
    assert p.content == {}
    assert p.proposals.doubt is p.proposals.settled


def test_a_write_that_was_sent_cannot_be_taken_back(p: Process) -> None:
    """A write that was sent can't be recalled. If its caller gives up, its outcome is in doubt: it may still be
    applied.
    """
    (write,), commands = p.send_batches(1)
    assert not p.proposals.recall(write)
    assert not p.proposals.recall(None)
    assert not p.proposals.give_up(write)
    assert p.proposals.doubt is not p.proposals.settled
    p.commit(*commands)
    assert p.content == {"counter": 1}


def test_a_read_waits_for_a_write_that_was_given_up_during_an_earlier_read(p: Process) -> None:
    """A linearizable read only settles the writes that were given up before it. The next read waits for the others."""
    copy = SimpleNamespace(proposals=p.proposals, reads=Mock())
    first_read, second_read = Read(Mock()), Read(Mock())
    (first_write,), commands = p.send_batches(1)
    p.proposals.give_up(first_write)
    submit_read(copy, first_read, 10)
    commands += p.step()
    second_write, _ = p.count(), p.count()
    later_commands = p.step()
    assert not p.proposals.give_up(second_write), "it has been sent"

    p.commit(*commands)
    submit_read(copy, second_read, 10)
    copy.reads.submit.assert_called_once_with(first_read)

    p.commit(*later_commands)
    p.settle()
    copy.reads.submit.assert_called_with(second_read)


@pytest.mark.parametrize("original_is_first", [False, True])
def test_an_empty_batch_settles_writes_that_were_given_up(p: Process, original_is_first: bool) -> None:
    """If all callers of a batch have given up, an empty batch with the same number is resent in its place. Whichever of
    the two is committed first takes effect, and the other is ignored.
    """
    (write,), (original,) = p.send_batches(1)
    p.proposals.give_up(write)
    p.leader.connection = 2
    (empty,) = p.step()
    p.commit(*([original, empty] if original_is_first else [empty, original]))
    later = p.count()
    p.settle()
    assert outcomes(later) == [2 if original_is_first else 1]


@pytest.mark.parametrize("given_up", [0, 1])
def test_a_batch_is_sent_again_unchanged_while_one_caller_waits(p: Process, given_up: int) -> None:
    """If only some callers of a batch have given up, it is resent unchanged. Either copy may be the one that is
    applied, so both must have the same results.
    """
    writes = [p.count(), p.count()]
    commands = p.step()
    p.proposals.give_up(writes[given_up])
    p.leader.connection = 2
    assert p.step() == commands


def test_a_write_that_was_given_up_is_not_repeated_in_a_new_session(p: Process) -> None:
    """If the session ends, a write that was given up is not resent: its caller may have seen that it was
    not applied.
    """
    (write,), commands = p.send_batches(1)
    p.proposals.give_up(write)
    p.end_session()
    p.commit(*commands)
    assert not p.proposals.busy


@pytest.mark.parametrize(("after", "content"), [(4, {"long": 1, "short": 1}), (6, {"long": 1}), (11, {})])
def test_a_detached_write_is_sent_only_until_its_deadline(p: Process, after: int, content: dict[str, int]) -> None:
    """A detached write, for which no caller waits, is dropped if there is no leader before its deadline. Its outcome
    counts as in doubt from the start.
    """
    p.leader.connection = None
    p.proposals.detach(p.submit(increment("long")), 10)
    p.proposals.detach(p.submit(increment("short")), 5)
    assert p.proposals.doubt is not p.proposals.settled
    p.step()
    p.now += after
    p.leader.connection = 2
    p.settle()
    assert p.content == content


def test_a_write_that_could_not_be_recalled_is_still_answered(p: Process) -> None:
    """A failed `recall` leaves the write as it was: it is resent to a new leader, and its caller gets the result."""
    (write,), _ = p.send_batches(1)
    assert not p.proposals.recall(write)
    p.leader.connection = 2
    p.commit(*p.step())
    assert outcomes(write) == [1]


def test_a_write_that_is_given_up_while_its_batch_is_made_is_left_out(p: Process) -> None:
    """If a caller gives up just after the node's thread has taken its write from the queue, and is told that the write
    was never sent, the write stays out of the batch.
    """
    write = p.count()
    p.submit(put("other", 1))
    was_never_sent: list[bool] = []

    class Level:
        """The node's thread reads the level after it has taken the write, and before it marks the write as sent."""

        @property
        def current(self) -> int:
            was_never_sent.append(p.proposals.give_up(write))
            return LEVEL

    with patch.object(p.proposals, "_level", Level()):
        p.settle()
    assert ({*was_never_sent}, p.content) == ({True}, {"other": 1})


def test_a_write_that_the_node_takes_during_give_up_is_not_falsely_reported_as_unsent(p: Process) -> None:
    """If the node takes a step after `give_up` has found a write unsent, but before it has removed the write from the
    queue, the caller is not told that an applied write was never sent.
    """

    class Queue(deque[Write]):
        """Lets the node send and commit what is queued, right before `give_up` removes a write."""

        def remove(self, write: Write) -> None:
            p.settle()
            super().remove(write)

    with patch.object(p.proposals, "_queue", Queue()):
        write = p.count()
        p.submit(put("other", 1))
        was_never_sent = p.proposals.give_up(write)
    assert "other" in p.content, "the node took a step during give_up"
    assert not (was_never_sent and "counter" in p.content)


def test_a_write_that_could_not_be_resent_still_counts_as_sent(p: Process) -> None:
    """If a write was applied through a snapshot and its batch can't be resent, a caller that gives up is not told that
    the write was never sent. The next write is applied, and gets its own result.
    """
    (write,), commands = p.send_batches(1)
    p.install_snapshot(*commands)
    p.leader.accepts = lambda command: False
    assert p.step() == []
    assert not p.proposals.give_up(write)
    p.leader.accepts = lambda command: True
    later = p.count()
    p.settle()
    assert (outcomes(later), p.content) == ([2], {"counter": 2})


def test_a_write_that_is_queued_again_can_be_taken_back(p: Process) -> None:
    """A write that waits for a new session is certainly not applied yet, so it can be recalled."""
    (write,), commands = p.send_batches(1)
    p.end_session()
    p.commit(*commands)
    assert p.proposals.recall(write)
    p.settle()
    assert p.content == {}


def test_a_detached_write_is_forgotten_once_it_is_answered(p: Process) -> None:
    """The process keeps no reference to a detached write that was answered, even if it has no deadline."""

    def done() -> None:
        pass

    write = Write(increment("counter"), 10, done)
    reference = weakref.ref(done)
    p.proposals.submit(write)
    p.proposals.detach(write, inf)
    del write, done
    p.settle()
    p.step()
    assert reference() is None


# -- errors -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("awaits_resending", [False, True])
@pytest.mark.parametrize("failure", [ClosedError, StorageError])
def test_a_node_that_stops_tells_which_writes_may_be_applied(
    p: Process, failure: type[ReplidictError], awaits_resending: bool
) -> None:
    """When the node stops, writes in flight raise `OutcomeUnknown`. Queued and later writes get the node's error."""
    (sent,), commands = p.send_batches(1)
    if awaits_resending:
        p.install_snapshot(*commands)
    queued = p.count()
    p.proposals.stop(failure("the node has stopped"))
    assert outcomes(queued) == [failure]
    with pytest.raises(OutcomeUnknown, match="may or may not be applied: the node has stopped") as raised:
        result_of(sent)
    assert isinstance(raised.value, StorageError) == (failure is StorageError)
    with pytest.raises(failure):
        p.count()
    assert not p.proposals.busy


def test_a_write_is_answered_if_the_node_fails_while_making_its_batch(p: Process) -> None:
    """If the node fails while it builds a batch, the unsent write gets the node's error, not `OutcomeUnknown`."""
    write = p.count()
    with patch.object(p.leader, "has_room", side_effect=StorageError("the disk")), pytest.raises(StorageError):
        p.step()
    p.proposals.stop(StorageError("the disk"))
    assert outcomes(write) == [StorageError]


def test_a_batch_for_which_there_is_no_memory_leaves_no_gap(p: Process) -> None:
    """If encoding a batch raises `MemoryError`, its writes raise `NotCommitted`, and the next batch is applied as
    usual.
    """
    refused = p.count()
    with patch.object(cmd, "encode", side_effect=MemoryError):
        assert p.step() == []
    later = p.count()
    p.settle()
    assert outcomes(refused, later) == [NotCommitted, 1]


def test_a_refused_operation_fails_alone(p: Process) -> None:
    """If one operation is refused, here for an unknown lease, the other writes of its batch still get their results."""
    writes = [p.count(), p.submit(cmd.Expiring(put("k", 1), None, lease=7)), p.count()]
    p.settle()
    assert outcomes(*writes) == [1, RefusedForLease, 2]


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("DictFull", DictFull),
        ("QuotaFull", QuotaFull),
        ("LeaseLost", RefusedForLease),
        ("OfALaterRelease", ReplidictError),
    ],
)
def test_a_refusal_keeps_its_type_and_its_reason(name: str, kind: type[ReplidictError]) -> None:
    """`refusal_in` turns "Type: reason" into that exception. An unknown type becomes a plain `ReplidictError`."""
    error = refusal_in(f"{name}: the reason")
    assert type(error) is kind
    assert "the reason" in str(error)


def test_the_writes_of_an_oversized_batch_are_not_applied(p: Process) -> None:
    """If the node replaces an oversized batch with an empty one, its writes raise `ValueTooLarge`. Later writes
    succeed.
    """
    writes = [p.count(), p.submit(cmd.Delete(encode_key("k")))]
    (command,) = p.step()
    p.commit(cmd.without_operations(command))
    later = p.count()
    p.settle()
    assert outcomes(*writes, later) == [ValueTooLarge, ValueTooLarge, 1]


def test_a_token_gets_no_more_work_into_a_batch_than_its_node_accepts(p: Process) -> None:
    """A process that uses a token splits its writes so that no batch exceeds `BATCH_WORK`. A single write that exceeds
    the limit raises `EncodingError`.
    """
    p.proposals.has_token = True
    items = [(encode_key(number), encode(0)) for number in range(BATCH_WORK + 1)]
    too_much = p.submit(cmd.Update(items))
    for _ in range(2):
        p.submit(cmd.Update(items[: BATCH_WORK // 2 + 1]))
    assert [len(batch_in(command).operations) for command in p.step()] == [1, 1]
    assert outcomes(too_much) == [EncodingError]


@pytest.mark.parametrize("rises", [True, False])
def test_a_write_waits_for_its_feature_level(p: Process, rises: bool, monkeypatch) -> None:
    """A write that needs a higher feature level waits for it, and holds up later writes but not earlier ones. It raises
    `NotCommitted` if the level won't rise soon.
    """
    monkeypatch.setattr(cmd.Increment, "level", LEVEL)
    p.level.current = OLDEST.level
    p.submit(put("earlier", 1))
    write = p.count()
    p.submit(put("later", 1))
    p.settle()
    assert list(p.content) == ["earlier"]
    if rises:
        p.level.current = write.level
    else:
        p.level.refusal = lambda needed: "a member has an older release"
    p.settle()
    assert outcomes(write) == [1 if rises else NotCommitted]
    assert list(p.content) == (["earlier", "counter", "later"] if rises else ["earlier", "later"])


def test_an_operation_that_no_node_could_decode_is_never_queued(p: Process) -> None:
    """An operation with an argument of the wrong type raises `TypeError`. In the log, it would stop every node."""
    wrong_type: Any = "soon"
    with pytest.raises(TypeError, match="was not sent"):
        p.submit(cmd.OpenLease(7, wrong_type))


def test_a_write_that_is_sent_while_the_node_stops_is_not_reported_as_unsent(p: Process) -> None:
    """If the node sends a write and stops before `submit` has returned, the write raises `OutcomeUnknown`, and not the
    node's error, which would mean that it is not applied.
    """

    class Queue(deque[Write]):
        """Sends a write and stops the node, right after `submit` has queued that write."""

        def append(self, write: Write) -> None:
            super().append(write)
            p.step()
            p.proposals.stop(ClosedError("closed"))

    with patch.object(p.proposals, "_queue", Queue()):
        assert outcomes(p.count()) == [OutcomeUnknown]


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("DictFull", "max_dict_bytes"),
        ("QuotaFull", "replidict quota set"),
        ("OfALaterRelease", "OfALaterRelease"),
    ],
)
def test_a_refusal_says_what_to_do(name: str, words: str) -> None:
    """The error for a full dict or quota names the limit to raise. The error for an unknown refusal names its type."""
    assert words in str(refusal_in(f"{name}: the reason"))


def test_a_large_batch_is_refused_if_there_is_no_memory_to_encode_it(p: Process) -> None:
    """A large batch is encoded with `encode_large`, which raises `MemoryError` where msgspec's encoder would crash."""
    write = p.count(LARGE)
    with patch.object(proposals, "encode_large", side_effect=MemoryError):
        p.settle()
    assert outcomes(write) == [NotCommitted]


@pytest.mark.parametrize("role", ["holder", "proxy", "trusted"])
def test_only_the_work_for_a_token_is_limited(p: Process, role: str) -> None:
    """The limit on work applies to the holder of a token and to a process that acts for one, and includes the `before`
    operation. Other writes have no such limit.
    """
    p.proposals.has_token = role == "holder"
    update = cmd.Update([(encode_key(number), encode(0)) for number in range(BATCH_WORK // 2 + 1)])
    write = p.submit(cmd.AsToken("id", update) if role == "proxy" else update, before=update)
    p.step()
    assert outcomes(write) == ["waiting" if role == "trusted" else EncodingError]


def test_a_token_may_use_all_the_work_of_a_batch(p: Process) -> None:
    """A write of exactly `BATCH_WORK` is sent, as the message for a larger one promises."""
    p.proposals.has_token = True
    p.submit(cmd.Update([(encode_key(number), encode(0)) for number in range(BATCH_WORK)]))
    assert len(p.step()) == 1


def test_a_write_needs_the_highest_feature_level_of_its_parts(p: Process, monkeypatch) -> None:
    """A transaction is not sent if it contains a write that some member would not know."""
    monkeypatch.setattr(cmd.FinishJob, "level", LEVEL)
    p.level.current = OLDEST.level
    p.level.refusal = lambda needed: "a member has an older release"
    plain = p.submit(cmd.Transact([], []))
    p.settle()
    too_new = p.submit(cmd.Transact([], [cmd.FinishJob(encode_key("job"), 1)]))
    p.settle()
    assert outcomes(plain, too_new) == [0, NotCommitted]


@pytest.mark.parametrize("is_intercepted", [False, True])
def test_a_write_that_a_test_intercepts_is_not_applied(p: Process, is_intercepted: bool) -> None:
    """A write is queued only if the hook for fault injection lets it pass."""
    p.proposals.intercept = lambda write: is_intercepted
    p.count()
    p.settle()
    assert p.content == ({} if is_intercepted else {"counter": 1})


# -- no room ----------------------------------------------------------------------------------------------------------


def test_a_full_disk_refuses_values_but_not_deletes(p: Process) -> None:
    """On a single node with a full disk, writes that store a value raise `DiskFull` at once, but deletes succeed."""
    p.leader.room = 0
    writes = [p.count(), p.submit(cmd.Delete(encode_key("k"))), p.count()]
    p.settle()
    assert (outcomes(*writes), p.content) == ([DiskFull, False, DiskFull], {})


def test_a_value_that_is_only_returned_needs_no_room(p: Process) -> None:
    """A write is not refused for lack of disk space if only its result is large. (`size` includes the result.)"""
    p.leader.room = 100
    write = p.count(size=1000)
    p.settle()
    assert outcomes(write) == [1]


@pytest.mark.parametrize(("frees_room", "after", "outcome"), [(False, 0.9, 1), (False, 1.1, DiskFull), (True, 1.1, 1)])
def test_a_value_waits_for_room_that_may_come_soon(p: Process, frees_room: bool, after: float, outcome: Any) -> None:
    """In a cluster with a full disk, a write waits `ROOM_WAIT` for space before it raises `DiskFull`, and longer while
    space is being freed. Later writes wait behind it, but earlier ones don't.
    """
    p.leader.room = 0
    p.leader.alone = False
    p.leader.frees_room = frees_room
    earlier = p.submit(cmd.Delete(encode_key("k")))
    write = p.count()
    later = p.submit(cmd.Delete(encode_key("k")))
    p.settle()
    assert outcomes(earlier, write, later) == [False, "waiting", "waiting"]
    p.now += after * ROOM_WAIT
    p.settle()
    p.leader.room = inf
    p.settle()
    assert outcomes(write, later) == [outcome, False]


def test_an_operation_before_a_write_waits_for_room_with_it(p: Process) -> None:
    """While a write waits for disk space, its `before` operation is not sent either: the two must be in one batch."""
    p.leader.room = 0
    p.leader.frees_room = True
    write = p.count(before=increment("counter"))
    assert p.step() == []
    p.leader.room = inf
    p.settle()
    assert (outcomes(write), p.content) == ([(encode(1), encode(2))], {"counter": 2})


def test_a_node_that_is_out_of_memory_takes_only_small_values(p: Process) -> None:
    """A node that is out of memory accepts writes up to `largest_write`. A larger write waits for `ROOM_WAIT`, in case
    memory is being freed, and then raises `DictFull`.
    """
    p.proposals.out_of_memory = "the memory is full"
    p.proposals.largest_write = 100
    writes = [p.count(100), p.count(101), p.count(100)]
    p.settle()
    assert outcomes(*writes) == [1, "waiting", "waiting"]
    p.now += 1.1 * ROOM_WAIT
    p.settle()
    assert outcomes(*writes) == [1, DictFull, 2]


@pytest.mark.parametrize("with_delete", [False, True])
def test_values_that_the_node_has_left_out_are_refused(p: Process, with_delete: bool) -> None:
    """If the node drops the values from a batch because its disk has filled up, those writes raise `DiskFull`. A delete
    in the same batch gets its own result.
    """
    kept: list[cmd.Operation] = [cmd.Delete(encode_key("k"))] if with_delete else []
    writes = [p.count(), *map(p.submit, kept)]
    (command,) = p.step()
    sent = batch_in(command)
    p.leader.room = inf if with_delete else 0
    p.commit(batch(sent.sequence, *kept, session=sent.session))
    assert outcomes(*writes) == ([DiskFull, False] if with_delete else [DiskFull])


@pytest.mark.parametrize("trimmed_by", ["process", "node"])
def test_a_full_disk_refuses_a_value_that_is_stored_before_a_write(p: Process, trimmed_by: str) -> None:
    """If both a write and its `before` operation store a value, both are left out of the batch. The other writes get
    their own results.
    """
    p.submit(put("present", 1))
    p.settle()
    deletes = [cmd.Delete(encode_key(key)) for key in ("present", "absent")]
    writes = [p.count(before=increment("counter")), *map(p.submit, deletes)]
    if trimmed_by == "node":
        (command,) = p.step()
        sent = batch_in(command)
        p.commit(batch(sent.sequence, *deletes, session=sent.session))
    p.leader.room = 0
    p.settle()
    assert (outcomes(*writes), p.content) == ([DiskFull, True, False], {})


@pytest.mark.parametrize(("alone", "words"), [(True, "the disk of this node"), (False, "the disks of most members")])
def test_the_error_says_which_disk_is_full(p: Process, alone: bool, words: str) -> None:
    """`DiskFull` blames this node's disk only if the node has no peers."""
    p.leader.room = 0
    p.leader.alone = alone
    write = p.count()
    p.now += 1.1 * ROOM_WAIT
    p.settle()
    with pytest.raises(DiskFull, match=words):
        result_of(write)


def test_a_full_disk_refuses_even_the_small_values_that_memory_allows(p: Process) -> None:
    """`largest_write` makes an exception only for a lack of memory. If the disk is full too, no value is sent."""
    p.leader.room = 0
    p.proposals.out_of_memory = "the memory is full"
    p.proposals.largest_write = 100
    write = p.count()
    p.now += 1.1 * ROOM_WAIT
    assert p.step() == []
    assert outcomes(write) == [DictFull]


def test_a_delete_does_not_wait_for_room(p: Process) -> None:
    """While space is being freed on a full disk, a batch that stores no value is sent at once."""
    p.leader.room = 0
    p.leader.frees_room = True
    write = p.submit(cmd.Delete(encode_key("k")))
    p.commit(*p.step())
    assert outcomes(write) == [False]


@pytest.mark.parametrize("room", [0, inf])
def test_a_delete_in_an_oversized_batch_is_not_blamed_on_the_disk(p: Process, room: float) -> None:
    """If the node drops a whole batch, a delete in it raises `ValueTooLarge`, even if the disk has filled up."""
    write = p.submit(cmd.Delete(encode_key("k")))
    (command,) = p.step()
    p.leader.room = room
    p.commit(cmd.without_operations(command))
    assert outcomes(write) == [ValueTooLarge]


# -- overload ---------------------------------------------------------------------------------------------------------


def test_under_overload_writes_that_are_too_late_are_not_sent(p: Process) -> None:
    """Under overload, queued writes that can't finish before their timeout raise `NotCommitted`, and are never applied.
    The rest keep their order. Giving back a job is never refused, nor is a write without a timeout.
    """
    writes = [p.count(SMALL_BYTES, timeout=5) for _ in range(100)]
    job_end = p.submit(cmd.GiveBackJob(1, None), timeout=5)
    without_timeout = p.count()
    was_overloaded = False
    while commands := p.step():
        p.now += 1
        p.commit(*commands)
        was_overloaded |= p.proposals.is_overloaded
    results = [each for each in outcomes(*writes, without_timeout) if each is not NotCommitted]
    assert was_overloaded and WINDOW < len(results) < len(writes)
    assert results == list(range(1, p.content["counter"] + 1))
    assert outcomes(job_end, without_timeout) == [None, len(results)]


def test_a_slow_batch_alone_refuses_no_write(p: Process) -> None:
    """One slow batch, as after a failover, is no overload. A write behind it is sent, however little
    time it has left.
    """
    _, commands = p.send_batches(1)
    p.now += 1
    write = p.count(timeout=5)
    p.now += 4.9
    p.commit(*commands)
    assert not p.proposals.is_overloaded
    p.settle()
    assert outcomes(write) == [2]


FINISH_JOB = cmd.FinishJob(encode_key("job"), 1)


@pytest.mark.parametrize(
    ("operation", "is_refused"),
    [
        (FINISH_JOB, False),
        (cmd.Transact([], [put("k", 1), FINISH_JOB]), False),
        (cmd.Fenced("lock", 1, cmd.Transact([], [FINISH_JOB])), False),
        (cmd.Transact([], [put("k", 1)]), True),
        (cmd.Fenced("lock", 1, put("k", 1)), True),
    ],
)
def test_overload_never_refuses_the_end_of_a_job(p: Process, operation: cmd.Operation, is_refused: bool) -> None:
    """Under overload, a late write is refused while it is still far back in the queue, unless it ends a job, alone or
    in a transaction. Either way, a late write behind it is refused too.
    """
    write = p.submit(operation, timeout=5)
    behind = p.count(timeout=5)
    p.overload()
    assert outcomes(write, behind) == [NotCommitted if is_refused else "waiting", NotCommitted]


def test_overload_is_not_blamed_after_the_leader_is_lost(p: Process) -> None:
    """A process counts as overloaded only while there is a leader, and starts afresh with a new one."""
    p.count()
    p.overload()
    assert "overloaded" in p.proposals.why_behind()
    p.state.leader = None
    assert not p.proposals.is_overloaded
    p.state.leader = "c:1"
    p.leader.connection = 2
    p.step()
    assert not p.proposals.is_overloaded


def test_a_late_write_is_refused_behind_one_that_has_time(p: Process) -> None:
    """Under overload, a late write is not sent, even if the write ahead of it in the queue has enough time left."""
    writes = [p.count(timeout=1000), p.count(timeout=5)]
    commands = deque(p.overload())
    while commands:
        p.now += 0.1
        p.commit(commands.popleft())
        commands += p.step()
    assert (outcomes(*writes), p.content["counter"]) == ([1, NotCommitted], 1)


def test_a_new_write_at_the_front_does_not_hide_an_overload(p: Process) -> None:
    """A process stays overloaded when a write jumps the queue, as the renewal of a lease does."""
    commands = p.overload()
    p.now += 1
    p.count(first=True)
    p.commit(*commands)
    assert p.proposals.is_overloaded


# -- all at once ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(10))
def test_every_answer_is_true_whatever_happens_to_the_commands(seed: int) -> None:
    """Writes are applied at most once and in order, and every answer is correct, although commands are randomly lost,
    repeated and reordered, leaders change, sessions end and callers give up.
    """
    rng = Random(seed)
    p = Process()
    writes: list[Write] = []
    never_sent: list[Write] = []
    on_the_way: list[bytes] = []

    def arriving() -> list[bytes]:
        """Pick up to two commands in transit, usually the oldest."""
        position = rng.choice([0, 0, rng.randrange(len(on_the_way) + 1)])
        commands = on_the_way[position : position + 2]
        if rng.random() < 0.8:  # otherwise, they arrive again later
            del on_the_way[position : position + 2]
        return commands

    for _ in range(300):
        (event,) = rng.choices(["write", "commit", "snapshot", "leader", "session", "give up"], [8, 16, 1, 1, 0.5, 1])
        if event == "write":
            writes.append(p.submit(increment(len(writes)), rng.choice([10, SMALL_BYTES])))
        elif event == "commit":
            p.commit(*arriving())
        elif event == "snapshot":
            p.install_snapshot(*arriving())
        elif event == "leader":
            arriving()  # these are lost
            p.leader.connection = rng.getrandbits(32)
        elif event == "session":
            p.end_session()
        elif writes and not writes[-1].answered and p.proposals.give_up(writes[-1]):
            never_sent.append(writes[-1])
        on_the_way += p.step()

    # Let everything finish with a new leader, then deliver the stale commands.
    p.leader.connection = -1
    p.commit(*p.step())
    p.settle()
    p.commit(*on_the_way)

    content = p.content
    assert set(content.values()) == {1}, "at most once"
    assert list(content) == sorted(content), "in order"
    for key, write in enumerate(writes):
        if write in never_sent:
            assert key not in content
        elif not write.abandoned and outcomes(write) != [OutcomeUnknown]:
            assert outcomes(write) == [1] and key in content
