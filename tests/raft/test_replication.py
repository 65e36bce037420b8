"""What a leader sends to its followers and when, what they report to each other, and how commands reach the leader."""

from collections.abc import Iterator
from math import inf

import pytest

from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import (
    AppendEntries,
    AppendReply,
    CommitTo,
    DigestAt,
    Fitness,
    Message,
    Propose,
    ProposeRefused,
)
from replidict.raft import replication
from replidict.raft.forwarding import Forwarding
from replidict.raft.replication import COMMIT_DELAY
from tests.support.raft_parts import OPTIONS, TIMEOUT, Parts, a_leader, a_node, entries

HEARTBEAT = OPTIONS.heartbeat
WRITE = cmd.encode(cmd.Batch(7, 3, 2, [cmd.Put(b"k", b"v")]))


@pytest.fixture
def a(monkeypatch: pytest.MonkeyPatch) -> Iterator[Parts]:
    """The leader of term 2, whose three entries are committed and on all disks. A message has room for one entry, and
    three `WRITE`s may be in flight to a follower."""
    monkeypatch.setattr(replication, "MESSAGE_BYTES", 1)
    monkeypatch.setattr(replication, "WINDOW_BYTES", 3 * len(WRITE))
    with a_leader() as leader:
        yield leader


def write(a: Parts, count: int = 1) -> None:
    for _ in range(count):
        a.log.append(WRITE)
    a.outbox.commit_and_send()


def send(a: Parts) -> list[Message]:
    """Let the leader send the entries and heartbeats that are due. Returns the messages to `b`."""
    a.network.sent.clear()
    a.replication.send()
    return a.sent_to("b")


def send_entries(a: Parts) -> list[int]:
    """Like `send`, but returns the indices of the entries."""
    return [entry.index for message in send(a) for entry in message.entries]


def send_heartbeat(a: Parts) -> AppendEntries:
    """Let more than a heartbeat interval pass. Returns the one message that the leader then sends to `b`."""
    a.now += 1.5 * HEARTBEAT
    (message,) = send(a)
    return message


def send_commit_index(a: Parts) -> list[Message]:
    """Let the leader commit what it can, and announce that if it is due. Returns the messages to `b`."""
    a.network.sent.clear()
    a.replication.advance_commit_index()
    a.replication.send_commit_index()
    return a.sent_to("b")


def reply(a: Parts, name: str, match_index: int, *, success: bool = True, **fields: object) -> None:
    a.receive(a.replication.on_append_reply, name, AppendReply(a.state.term, success, match_index, **fields))


# -- entries ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("log", ["", "11"])
def test_a_new_leader_begins_with_its_own_first_entry(log: str) -> None:
    """A new leader assumes that its followers have its log, and sends only the first entry of its term (figure 2)."""
    with a_node(log, term=1) as a:
        a.lead()
        assert send_entries(a) == [len(log) + 1]


def test_a_slow_follower_has_a_limited_number_of_bytes_in_flight(a: Parts) -> None:
    """The leader sends each entry once, without waiting for answers, until a follower's window is full. Each
    acknowledgement makes room for more. Other followers don't wait for the slow one."""
    write(a, 5)  # entries 4 to 8, of which three fit into a window
    assert send_entries(a) == [4, 5, 6]
    # `c` acknowledges its three, and gets the rest. `send_entries` returns what is sent to `b`.
    reply(a, "c", 6)
    assert send_entries(a) == []
    assert [message.prev_index for message in a.sent_to("c")] == [6, 7]
    reply(a, "b", 4)
    assert send_entries(a) == [7]
    reply(a, "b", 7)
    assert send_entries(a) == [8]


def test_a_new_connection_carries_one_message_until_the_logs_match(a: Parts) -> None:
    """After a reconnection, the leader resends the first unacknowledged entry, and the others once that is accepted.
    Its status counts the entries that it has sent twice."""
    write(a, 3)
    send(a)
    assert a.replication.entries_resent == 0
    a.peer("b").on_connected()
    write(a)
    assert send_entries(a) == [4]
    assert a.replication.entries_resent == 1
    reply(a, "b", 4)
    assert send_entries(a) == [5, 6, 7]
    assert a.replication.entries_resent == 3


def test_entries_that_did_not_fit_into_the_send_queue_are_sent_later(a: Parts) -> None:
    """The leader skips no entry because a send queue was full."""
    write(a, 2)
    a.network.full = True
    send(a)
    a.network.full = False
    assert send_entries(a) == [4, 5]


def test_a_reelected_leader_does_not_send_entries_that_were_replaced(a: Parts) -> None:
    """A leader sends what its log has now, even if it has sent another entry with that index in an earlier term."""
    write(a)  # entry 4, in term 2
    send(a)
    # `c` leads term 3, and replaces entry 4. Each digit of "1123" is the term of one entry.
    a.receive(a.follower.on_append_entries, "c", AppendEntries(3, 3, 2, 3, entries("1123", after=3)))
    a.lead()
    reply(a, "b", 3, success=False)
    (message,) = send(a)
    assert message.entries == entries("1123", after=3)


def test_a_refused_leader_continues_where_the_logs_may_match() -> None:
    """After a refusal, the leader continues just after the entry that the follower has named. Starting from the
    beginning would take a snapshot if the log is compacted."""
    with a_node("11111") as a:
        a.lead()
        reply(a, "b", 3, success=False)
        assert send_entries(a) == [4, 5, 6]


def test_a_late_refusal_skips_no_entries(caplog: pytest.LogCaptureFixture) -> None:
    """A refusal only says how far the logs may match, so it never moves the leader forward. A follower that has lost
    nothing is not reported as having lost entries."""
    with a_node("11111") as a:
        a.lead()
        for hint in (0, 4):
            reply(a, "b", hint, success=False)
        (message,) = send(a)
        assert message.prev_index == 0
        assert "lacks entries" not in caplog.text


def test_entries_that_a_follower_has_lost_no_longer_count() -> None:
    """If a follower reports that it lacks an entry that it had acknowledged, it no longer counts towards that entry's
    majority, and gets the entry again."""
    with a_leader(voters="abcde") as a:
        write(a)
        send(a)
        reply(a, "b", 4)
        reply(a, "b", 3, success=False)
        reply(a, "c", 4)
        a.replication.advance_commit_index()
        assert a.state.commit_index == 3
        assert send_entries(a) == [4]


def test_a_leader_that_has_stepped_down_ignores_replies(a: Parts) -> None:
    """A reply that arrives after the leader has stepped down acknowledges nothing, even if the term is the same."""
    a.elections.step_down(2)
    reply(a, "b", 3)
    assert a.peer("b").progress.match_index == 0


def test_a_leaders_commit_index_never_goes_back(a: Parts) -> None:
    """A committed entry stays committed, even if a follower of its majority reports that it has lost the entry."""
    write(a, 2)
    reply(a, "b", 4)
    a.replication.advance_commit_index()
    reply(a, "b", 3, success=False)
    a.replication.advance_commit_index()
    assert a.state.commit_index == 4


# -- heartbeats and reports -------------------------------------------------------------------------------------------


def test_the_next_heartbeat_is_due_one_interval_after_the_last_message(a: Parts) -> None:
    """Entries take the place of a heartbeat. A disconnected follower doesn't keep the timer due, which would be a busy
    loop. A node that has no followers needs no timer."""
    a.peer("c").on_disconnected()
    send_heartbeat(a)
    due = a.now + HEARTBEAT
    assert a.replication.next_heartbeat() == due
    # An entry is sent halfway through the interval, so no heartbeat is sent when the timer fires.
    a.now += HEARTBEAT / 2
    write(a)
    send(a)
    assert a.replication.next_heartbeat() == due
    a.now += 0.75 * HEARTBEAT
    assert send(a) == []

    # Neither a follower nor the only voter has a timer.
    a.elections.step_down(2)
    assert a.replication.next_heartbeat() == inf
    with a_leader(voters="a") as only_node:
        assert only_node.replication.next_heartbeat() == inf


def test_a_heartbeat_checks_the_last_entry_that_was_sent(a: Parts) -> None:
    """A heartbeat names the last entry that the follower was sent, so that a lost acknowledgement is repeated. It also
    has the cluster's time, and the follower's own time from its last reply."""
    a.state.listener.time_for_followers = lambda: 1234
    reply(a, "b", 3, stamp=7.0)  # `b` has 3 entries, and its clock shows 7.0
    write(a)  # entry 4, in term 2
    send(a)
    heartbeat = send_heartbeat(a)
    assert (heartbeat.prev_index, heartbeat.prev_term, heartbeat.entries) == (4, 2, [])
    assert (heartbeat.clock, heartbeat.echo) == (1234, 7.0)


def test_a_leader_says_how_long_ago_a_majority_confirmed_it(a: Parts) -> None:
    """Followers judge from a message's `age` how stale they are. It counts from the last round that a majority has
    answered. In a new term, it is infinite until the leader has committed an entry of its own."""
    heartbeat = send_heartbeat(a)
    reply(a, "b", 3, round=heartbeat.round)
    assert send_heartbeat(a).age == pytest.approx(1.5 * HEARTBEAT)

    a.elections.step_down(2)
    a.lead()
    (first_message,) = send(a)
    assert first_message.age == inf
    reply(a, "b", 3, round=first_message.round)
    assert send_heartbeat(a).age == inf


def test_a_reelected_leader_reports_nothing_from_its_previous_term(a: Parts) -> None:
    """A majority's answers in an earlier term don't confirm a leader, because another may have led in between. Nor does
    the leader still ask for the digest that it wanted then."""
    a.digest_comparison.tick()  # the leader now wants its followers' digests
    a.elections.step_down(2)
    a.lead()
    a.outbox.commit_and_send()
    # `b` acknowledges entry 4, the first of the new term, but answers no heartbeat round.
    reply(a, "b", 4)
    a.replication.advance_commit_index()
    heartbeat = send_heartbeat(a)
    # `age` is the time since a majority last confirmed the leader.
    assert (heartbeat.commit_index, heartbeat.age, heartbeat.digest) == (4, inf, None)


def test_the_leader_times_a_followers_answer(a: Parts) -> None:
    """When a round trip is wanted, the leader times the first message of the next round. Neither the answer to an
    earlier round nor a later message changes the result."""
    earlier_heartbeat = send_heartbeat(a)
    a.peer("b").round_trip.is_wanted = True
    write(a)
    send(a)
    timed_heartbeat = send_heartbeat(a)
    sent_at = a.now
    send_heartbeat(a)
    for heartbeat in (earlier_heartbeat, timed_heartbeat):
        a.now += HEARTBEAT
        reply(a, "b", 3, round=heartbeat.round)
    round_trip = a.now - sent_at
    a.now += TIMEOUT
    assert a.state.round_trips() == {"b:1": round_trip}


def test_the_leader_passes_on_that_most_disks_are_full(a: Parts) -> None:
    """The leader tells its followers to refuse values for as long as a majority reports full disks."""
    for is_full in (True, False):
        for name in "bc":
            reply(a, name, 3, disk_full=is_full)
        assert send_heartbeat(a).disk_full == is_full


def test_a_new_leader_refuses_values_until_a_majority_reports_room() -> None:
    """A follower that was told that the cluster's disks are full keeps refusing values when it becomes the leader."""
    with a_node("1") as a:
        # The leader of term 1 says that the disks are full.
        a.receive(a.follower.on_append_entries, "b", AppendEntries(1, 1, 1, 1, [], disk_full=True))
        assert not a.state.has_room()
        a.lead()
        assert not a.state.has_room()
        reply(a, "b", 1)  # `b` reports no full disk, which makes a majority
        assert a.state.has_room()


def test_any_reply_shows_how_the_follower_is_doing(a: Parts) -> None:
    """Even a refusal tells the leader that the follower is alive, and what its priority is."""
    a.now += TIMEOUT
    reply(a, "b", 3, success=False, fitness=Fitness(5, 0.0, True, 2, 0))
    assert (a.peer("b").heard_at, a.peer("b").priority) == (a.now, 5)


def test_a_follower_takes_over_what_the_leader_reports() -> None:
    """A follower learns the cluster's time, its failure tolerance, and the leader's commit index and age, even from a
    message that doesn't continue its log."""
    times: list[int] = []
    with a_node("1") as a:
        a.state.listener.on_leader_time = times.append
        # The message follows entry 9, which the follower lacks, and has the commit index 8.
        message = AppendEntries(1, 9, 1, 8, [], age=0.5, clock=1234, failure_tolerance=1)
        a.receive(a.follower.on_append_entries, "b", message)
        assert (times, a.state.failure_tolerance) == ([1234], 1)
        assert (a.follower.leader_commit, a.follower.leader_age) == (8, 0.5)


def test_a_follower_answers_a_request_for_its_digest_once() -> None:
    """A follower's digest is in its reply to the leader's request, and not in later replies."""
    digest = DigestAt(0, b"digest")
    with a_node("1") as a:
        for request in (digest, None):
            (answer,) = a.receive(a.follower.on_append_entries, "b", AppendEntries(1, 1, 1, 0, [], digest=request))
            assert answer.digest == request


def test_a_long_message_keeps_leader_and_follower_in_touch() -> None:
    """While a long message arrives, a follower counts its leader as alive. Once per heartbeat interval it sends a reply
    that acknowledges nothing, so that the leader hears from it, too."""
    with a_node("1") as a:
        a.elections.follow(a.peer("b"), 1)
        for seconds, replies in [(2 * TIMEOUT, 1), (HEARTBEAT / 2, 1), (HEARTBEAT, 2)]:
            a.now += seconds
            a.follower.on_partial_message(a.peer("b"))
            a.outbox.commit_and_send()
            assert a.elections.leader_is_alive()
            assert [(answer.success, answer.match_index) for answer in a.sent_to("b")] == [(True, 0)] * replies


# -- the commit index -------------------------------------------------------------------------------------------------


def test_only_committed_entries_are_announced(a: Parts) -> None:
    """A `CommitTo` never includes an entry that was sent but has no majority yet. A follower that is not connected
    keeps no timer running."""
    a.peer("c").connected = False
    write(a, 2)
    send(a)
    reply(a, "b", 4, attentive=True)
    assert send_commit_index(a) == [CommitTo(2, 4)]
    assert a.replication.commit_due == inf


def test_a_commit_is_announced_after_a_short_delay(a: Parts) -> None:
    """If no more entries follow, a follower hears of a commit after `COMMIT_DELAY`, and only once. The leader's timer
    is set for the first follower that is due, and is off when all of them know."""
    write(a)
    send(a)
    a.peer("c").connected = False
    reply(a, "b", 4)
    assert send_commit_index(a) == []
    due = a.now + COMMIT_DELAY
    a.peer("c").connected = True
    a.now += COMMIT_DELAY / 2
    assert send_commit_index(a) == []
    assert a.replication.commit_due == due

    a.now = due
    assert send_commit_index(a) == [CommitTo(2, 4)]
    a.now += COMMIT_DELAY
    assert send_commit_index(a) == []
    assert a.replication.commit_due == inf


def test_a_commit_index_that_was_not_sent_is_retried_after_a_delay(a: Parts) -> None:
    """If the send queue is full, the leader tries again after `COMMIT_DELAY`, and not in a busy loop. A leader that
    steps down cancels that timer."""
    send_commit_index(a)
    a.now = a.replication.commit_due
    a.network.full = True
    send_commit_index(a)
    assert a.replication.commit_due == a.now + COMMIT_DELAY
    a.network.full = False
    a.now = a.replication.commit_due
    assert send_commit_index(a) == [CommitTo(2, 3)]

    # Commit another entry, which sets the timer again, and step down.
    write(a)
    send(a)
    reply(a, "b", 4)
    send_commit_index(a)
    a.elections.step_down(2)
    assert a.replication.commit_due == inf


def test_a_follower_hears_of_each_commit_once_it_was_sent_the_entry(a: Parts) -> None:
    """A follower that lags is told the commit index only as far as it was sent entries, because it can't use more. The
    rest comes with the remaining entries, and needs no message of its own."""
    write(a, 4)  # entries 4 to 7
    send(a)  # only 4 to 6 fit into the window of `b`
    reply(a, "c", 7)  # this commits all of them
    send_commit_index(a)
    a.now = a.replication.commit_due
    assert send_commit_index(a) == [CommitTo(2, 6)]
    reply(a, "b", 6)
    (message,) = send(a)
    assert message.commit_index == 7
    assert send_commit_index(a) == []
    assert a.replication.commit_due == inf


def test_a_late_reply_does_not_delay_a_commit_that_a_caller_waits_for(a: Parts) -> None:
    """A follower on which a caller waits hears of the commit at once, even after a late reply about an earlier
    entry."""
    write(a, 2)
    send(a)
    reply(a, "b", 5, attentive=True)
    reply(a, "b", 3, attentive=True)
    assert send_commit_index(a) == [CommitTo(2, 5)]


def test_a_late_message_does_not_hold_back_a_followers_commit() -> None:
    """A follower commits all that it has compared with the leader's log, even if a later message compared less."""
    with a_node() as a:
        for log in ("1", "111", "11"):
            a.receive(a.follower.on_append_entries, "b", AppendEntries(1, 0, 0, 0, entries(log)))
        a.receive(a.follower.on_commit_to, "b", CommitTo(1, 3))
        assert a.state.commit_index == 3


# -- forwarding -------------------------------------------------------------------------------------------------------


def forwarding_of(a: Parts) -> Forwarding:
    return Forwarding(a.state, a.outbox, a.elections, a.log.append)


def test_a_follower_forwards_commands_while_it_can_reach_a_leader() -> None:
    """A follower has a route only while it is connected to a leader. It reports each command that it has not sent."""
    with a_node("1") as a:
        forwarding = forwarding_of(a)
        assert (forwarding.route(), forwarding.send(WRITE)) == (None, False)
        a.elections.follow(a.peer("b"), 1)
        assert forwarding.route() is not None
        assert forwarding.send(WRITE)
        a.peer("b").on_disconnected()
        assert (forwarding.route(), forwarding.send(WRITE)) == (None, False)
        assert a.sent_to("b") == [Propose(1, WRITE)]


def test_the_route_changes_whenever_a_command_may_have_been_lost() -> None:
    """Unanswered commands are sent again when the route changes. So it changes with a new connection, a refusal, a new
    term, and this node's own election."""
    with a_node("1") as a:
        forwarding = forwarding_of(a)
        routes = set()
        for event in (
            lambda: a.elections.follow(a.peer("b"), 1),
            a.peer("b").on_connected,
            lambda: forwarding.on_refused(a.peer("c"), ProposeRefused(1, None)),
            lambda: a.elections.follow(a.peer("b"), 2),
            a.lead,
        ):
            event()
            assert forwarding.route() not in {None, *routes}
            routes.add(forwarding.route())


@pytest.mark.parametrize(
    ("sender", "term", "leader"), [("b", 2, None), ("b", 1, "b:1"), ("c", 2, "b:1"), ("c", 3, None)]
)
def test_a_refused_command_may_show_that_the_leader_is_gone(sender: str, term: int, leader: str | None) -> None:
    """A follower forgets its leader if that node refuses a command in its own term, or any node in a later one."""
    with a_node("1") as a:
        a.elections.follow(a.peer("b"), 2)
        a.receive(forwarding_of(a).on_refused, sender, ProposeRefused(term, None))
        assert (a.state.term, a.state.leader) == (max(term, 2), leader)


def test_only_a_leader_appends_a_forwarded_command() -> None:
    """A follower refuses a forwarded command, and names the leader."""
    with a_node("1") as a:
        a.elections.follow(a.peer("b"), 1)
        assert a.receive(forwarding_of(a).on_propose, "c", Propose(1, WRITE)) == [ProposeRefused(1, "b:1")]
        assert a.terms == "1"


@pytest.mark.parametrize("command", [b"unknown", cmd.encode(cmd.RaiseLevel(2))], ids=["unknown", "leader's own"])
def test_a_follower_may_forward_only_writes_and_sessions(a: Parts, command: bytes) -> None:
    """The leader appends no forwarded command that it can't decode, or that only a leader may issue."""
    a.receive(forwarding_of(a).on_propose, "b", Propose(2, command))
    assert a.terms == "112"


def test_the_follower_that_forwarded_a_write_hears_of_its_commit_at_once(a: Parts) -> None:
    """The writer waits on the follower that has forwarded its command, so that commit index is not delayed."""
    a.receive(forwarding_of(a).on_propose, "b", Propose(2, WRITE))
    send(a)
    reply(a, "c", 4)
    assert send_commit_index(a) == [CommitTo(2, 4)]
