"""What a partial copy makes of its node's updates, on one connection and across several, in simulated time."""

from contextlib import contextmanager, nullcontext
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from replidict.errors import AccessDenied, HistoryLost, MissingRight, OutcomeUnknown, StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import lock_of
from replidict.fsm.values.codec import decode_key, encode, encode_key
from replidict.local_copy.jobs import JobSpec
from replidict.local_copy.locks import HELD, LockSpec
from replidict.local_copy.watch_history import Cursor, Interest
from replidict.messages import copy_messages as msg
from replidict.messages import effects as fx
from replidict.messages.queries import Pairs
from replidict.node.serving import chunks, effect_feed
from replidict.node.serving.effect_feed import EffectFeed
from replidict.options import Options
from replidict.transport.framing import WireError
from tests.simulator.connected import ConnectedProcess, hold_lock
from tests.support.partial_copies import AT_ONCE, ask, serving, submit
from tests.support.storage import put

HISTORY = 10
MINUTE = 60_000


@pytest.fixture
def way():
    """How the changes of `meanwhile` reach a process. `every_way` overrides this."""
    return connected


@pytest.fixture
def has_token():
    """Whether `process` has a token. `with_and_without_token` overrides this."""
    return False


@pytest.fixture
def served(way):
    """A single node, unless the processes need a follower that can be sent a snapshot."""
    with serving(3 if way is snapshot_installed else 1, history_entries=HISTORY) as served:
        if way is snapshot_installed:
            served.host = next(each for each in served.cluster.machines.values() if each is not served.leader)
        served.write(*(put(key, 0) for key in ("a/1", "b/1", "a/2", "a/3", "other")))
        yield served


@pytest.fixture
def process(served, has_token):
    """It copies the prefix "a/", and has a session."""
    if has_token:
        served.write(cmd.CreateToken("wide", "wide", b"", (), ("a/", "b/", "client", "other", "q/"), None))
    process = served.connect("a/", token_id="wide" if has_token else None)
    served.result(submit(process.copy, put("other", 1)))
    return process


@pytest.fixture
def meanwhile(served, way):
    """A block whose changes reach a process in one of the ways below. Afterwards, the process has caught up."""

    @contextmanager
    def block(process):
        with way(served, process):
            yield
        served.catch_up(process)

    return block


def connected(served, process):
    """The process gets the changes as they are made."""
    return nullcontext()


def resumed(served, process):
    """The process reconnects, and gets the changes from the node's history."""
    return served.without(process)


@contextmanager
def reloaded(served, process):
    """The process reconnects too late for the node's history, and gets a whole new copy."""
    with served.without(process):
        yield
        overflow_history(served)


@contextmanager
def history_dropped(served, process):
    """The process stays connected, but doesn't read until the history has dropped a change to its keys."""
    with starting_over(served, process), served.stalled(process):
        yield
        served.write(put("a/brief", 0), delete("a/brief"))
        overflow_history(served)


@contextmanager
def too_many_deadlines(served, process):
    """The process stays connected, but doesn't read until its keys have more new deadlines than the node tracks."""
    with starting_over(served, process), served.stalled(process), patch.object(effect_feed, "RETIMED_MAX", 0):
        yield
        served.write(put("a/brief", 0), cmd.Expire(encode_key("a/brief"), MINUTE))
        served.write(delete("a/brief"))


@contextmanager
def snapshot_installed(served, process):
    """The process stays connected to a node that never sees the log entries."""
    with starting_over(served, process), served.by_snapshot():
        yield


@contextmanager
def starting_over(served, process):
    """Check that a block makes the node replace the process's copy, on the same connection."""
    connection = process.link.connection
    with patch.object(process.copy, "on_snapshot_installed", wraps=process.copy.on_snapshot_installed) as replaced:
        yield
        served.catch_up(process)
    assert replaced.called and process.link.connection is connection


every_way = pytest.mark.parametrize(
    "way", [connected, resumed, reloaded, history_dropped, too_many_deadlines, snapshot_installed]
)
with_and_without_token = pytest.mark.parametrize("has_token", [False, True], ids=["secret", "token"])


def overflow_history(served):
    served.write(*(put("other", number) for number in range(HISTORY + 1)))


def delete(key):
    return cmd.Delete(encode_key(key))


def assert_mirrors(process, node, *prefixes):
    """Check that the process has the node's keys with these prefixes, in the same order and with the same deadlines."""
    copy = process.copy
    deadline = node.machine.coordination.leases.deadline
    items = [(key, item) for key, item in node.machine.items.items() if key.startswith(prefixes)]
    expected = [(key, item.value, item.revision, deadline(item.position)) for key, item in items]
    assert [
        (key, row.value, row.revision, copy.deadline_of(row)) for key, row in copy.machine.items.items()
    ] == expected
    assert copy.machine.revision == node.machine.revision


def send(process, *effects, **progress):
    """Hand the process an update that the test has made. By default, it is for the next log entry."""
    last = process.copy._progress
    fields = {"index": last.index + 1, "is_whole": False, "system_rows": None} | progress
    process.copy.on_message(msg.Effects(fx.encode_effects([*effects, replace(last, **fields)])))


def keys_read_by(cursor):
    keys = []
    while found := cursor.read():
        keys += [decode_key(change.key) for change in found.changes]
        cursor.passed(found)
    return keys


# -- keys and watches -------------------------------------------------------------------------------------------------


@every_way
@with_and_without_token
def test_the_copy_equals_its_part_of_the_dict(served, process, meanwhile):
    """It has the same values, order and deadlines. Transactions learn which keys have changed, or that any may have."""
    for operations, changed in [
        ([put("a/2", 1), put("a/4", 1), put("b/2", 1), delete("a/3")], {"a/2", "a/3", "a/4"}),
        ([delete("a/1"), put("a/5", 1), put("a/1", 2)], {"a/1", "a/5"}),
        ([cmd.OpenLease(7, MINUTE), cmd.Expiring(put("a/6", 1), None, 7)], {"a/6"}),
        ([cmd.Expire(encode_key("a/2"), MINUTE), cmd.RenewLeases([7])], set()),
        ([put("other", 2)], set()),
        ([cmd.Expire(encode_key("a/2"), None)], set()),
        ([cmd.EndLeases([7])], {"a/6"}),
    ]:
        before = process.copy.revision
        with meanwhile(process):
            served.write(*operations)
        assert_mirrors(process, served.node, "a/")
        assert len(process.copy.machine.coordination.clock.leases.entries) == served.node.status().leases
        noted = process.copy.mirrored_changes.changes_after(before)
        assert noted is None or changed <= {decode_key(change.key) for change in noted}


def test_a_write_that_exceeds_the_history_replaces_the_copy(served, process):
    """Here no copied key is left, so the update has nothing but the write's result."""
    served.write(*(put(f"a/{number}", 1) for number in range(HISTORY + 1)))
    served.catch_up(process)
    served.result(submit(process.copy, cmd.DeletePrefix("a/")))
    assert_mirrors(process, served.node, "a/")


def test_a_caller_finds_the_copy_at_least_as_new_as_its_answer(served, process):
    """So it reads its own write, and the revision doesn't go back, whether or not the key is copied."""
    seen = []
    for key in ("a/1", "other"):
        write = submit(process.copy, put(key, 5))
        write.done = lambda: seen.append(process.copy.revision)
        assert served.result(write, AT_ONCE) == seen.pop()
    read = ask(process)
    read.done = lambda: seen.append([*process.copy.machine.items])
    process.copy.step()
    [number] = process.copy.reads._sent
    send(process, fx.Answer(number), fx.Removed(encode_key("a/1")), revision=process.copy.revision + 1)
    assert seen == [["a/2", "a/3"]]


def test_a_copy_without_a_connection_is_not_loading(served, process):
    """Loading suspends the timeout, so a program would otherwise keep waiting for a node that is gone."""
    process.link.connection.other.close()
    served.until(lambda: not process.copy.reads.is_served, "the process has lost its connection")
    assert not process.copy.is_receiving_state


def test_half_an_update_is_not_applied(served, process, monkeypatch):
    """It is dropped with its connection, and so are the first rows of an answer."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1)
    cursor = process.copy.cursor(Interest(prefix="a/"), lambda: None)
    served.catch_up(process)
    served.cluster.network.bandwidth[served.leader.address, process.name] = 3000
    read = ask(process, Pairs(None))
    served.until(lambda: read.rows, "the first rows have arrived")
    with served.without(process):
        assert not read.answered
    assert len(served.result(read).rows) == 5
    submit(served.node, cmd.Update([(encode_key(key), encode(1)) for key in ("a/4", "a/5")]))
    served.until(lambda: len(process.copy._update) == 3, "both rows and one event have arrived")
    assert not process.copy.is_receiving_state
    with served.without(process):
        assert "a/4" not in process.copy.machine.items and cursor.read() is None
    assert keys_read_by(cursor) == ["a/4", "a/5"]


def test_an_older_update_is_refused(served, process):
    """The copy would go backwards."""
    with pytest.raises(WireError, match="older"):
        send(process, fx.Removed(encode_key("a/1")), index=process.copy.machine.applied_index - 1)
    assert_mirrors(process, served.node, "a/")


@every_way
@with_and_without_token
def test_a_process_learns_of_new_settings(served, process, meanwhile):
    """The dict's size limit is one of them."""
    limits = cmd.SetLimits(dict.fromkeys(served.cluster.machines, 1_000_000))
    old_limit = served.node.machine.size_limit
    with meanwhile(process):
        served.node.call(lambda: served.node.engine.propose(cmd.encode(limits)))
        served.write(put("other", 2))
    assert process.copy.machine.size_limit == served.node.machine.size_limit != old_limit


def test_an_answer_may_bring_new_settings_and_a_new_time(process):
    """They count although no key has changed."""
    send(process, fx.Answer(), system_rows={"level": encode(6)}, clock=MINUTE)
    assert (process.copy.machine.level, process.copy.cluster_clock.now()) == (6, MINUTE)


@pytest.mark.parametrize("event", ["nothing", "a reconnect", "a fork"])
def test_a_whole_update_leaves_nothing_of_the_old_copy(process, event):
    """That includes leases, known queues, and a value with the same revision. Transactions learn of the gap."""
    copy = process.copy
    before = copy.revision
    row = replace(copy.machine.items["a/1"], value=encode("new"))
    send(process, fx.LeaseState(7, MINUTE))
    send(process, fx.Removed(encode_key("a/2")), revision=before + 1)
    assert copy.is_lease_open(7) and [change.value for change in copy.mirrored_changes.changes_after(before)] == [None]
    copy.note_series("q/")
    progress = replace(copy._progress, is_whole=True, revision=before + 2)
    if event == "a reconnect":
        copy.on_disconnected()
    elif event == "a fork":
        copy.restart_after_fork(lambda: None)
        progress = replace(progress, index=1)
    copy.on_message(msg.Effects(fx.encode_effects([row, progress])))
    assert copy.machine.items == {"a/1": row} and not copy.is_lease_open(7) and not copy.known_series
    assert copy.mirrored_changes.changes_after(before + 1) is None


@pytest.mark.parametrize("what", ["update", "listing"])
def test_a_long_download_is_not_mistaken_for_a_hanging_node(served, process, monkeypatch, what):
    """The answers to pings wait behind its parts. On a new connection, it would only begin again."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1)
    monkeypatch.setattr(process.link.search, "has_other", lambda host: True)
    connection = process.link.connection
    served.cluster.network.bandwidth[served.leader.address, process.name] = 10_000
    prefix = "a/" if what == "update" else "b/"
    served.write(cmd.Update([(encode_key(f"{prefix}{number}"), encode(bytes(2000))) for number in range(30)]))
    served.wait(AT_ONCE)
    served.result(ask(process, Pairs(b"b/")))
    assert process.link.connection is connection


def test_a_write_gets_a_new_session_if_its_own_has_ended(served, process):
    """The node's refusal doesn't reach the caller."""
    session = max(served.node.machine.sessions)
    served.result(submit(process.copy, cmd.CloseSession(session)))
    assert session not in served.node.machine.sessions
    assert served.result(submit(process.copy, put("a/1", 1))) == served.node.revision


def test_a_watch_is_woken_if_the_node_has_lost_its_files(process):
    """No change will ever arrive, so it must raise that error instead of waiting."""
    cursor = process.copy.cursor(Interest(), Mock())
    process.copy.become_read_only("its directory was removed")
    assert cursor.wake.called and isinstance(process.copy.read_only, StorageError)


def test_a_watch_gets_each_change_once(served, process):
    """It is woken at once, continues after a reconnect, and keeps up with the revision while other keys change."""
    wake = Mock()
    served.write(put("b/1", 1))
    cursor = process.copy.cursor(Interest(prefix="b/"), wake, served.node.revision - 1)
    served.until(lambda: wake.called, "the watch is woken", AT_ONCE)
    with served.without(process):
        served.write(put("b/2", 1))
    revision = served.result(submit(process.copy, put("other", 2)))
    assert keys_read_by(cursor) == ["b/1", "b/2"] and cursor.revision == revision
    wake.reset_mock()
    served.result(submit(process.copy, put("b/3", 1)))
    assert wake.called and keys_read_by(cursor) == ["b/3"]


@every_way
@with_and_without_token
def test_a_watch_misses_no_change_in_silence(served, process, meanwhile, way):
    """If the node no longer has a change, the watch is told, and can go on from the copy's revision."""
    cursor = process.copy.cursor(Interest(prefix="b/"), Mock())
    served.catch_up(process)
    with meanwhile(process):
        served.write(put("b/2", 1))
    assert cursor.wake.called
    if way in (reloaded, history_dropped, snapshot_installed):
        with pytest.raises(HistoryLost):
            cursor.read()
        cursor.restart(process.copy.revision)
    else:
        assert keys_read_by(cursor) == ["b/2"]
    served.result(submit(process.copy, put("b/3", 1)))
    assert keys_read_by(cursor) == ["b/3"]


def test_a_watch_catches_up_with_more_than_its_own_history_holds(served, process):
    """After a reconnect, only the node's history sets a limit."""
    process.copy._watches._options = Options(history_entries=1)
    cursor = process.copy.cursor(Interest(), lambda: None)
    served.catch_up(process)
    with served.without(process):
        served.write(put("b/2", 1), put("b/3", 1))
    assert keys_read_by(cursor) == ["b/2", "b/3"]


def test_the_node_forgets_a_closed_watch(served, process):
    """The other watch stays open, and is woken when the process stops."""
    closed, kept = (process.copy.cursor(Interest(), Mock()) for _ in range(2))
    served.catch_up(process)
    closed.close()
    served.until(lambda: served.node.history.watchers == 1, "the node has one watch")
    status = process.copy.status()
    assert (status.watchers, status.keys) == (1, 5)
    process.copy.stop(StorageError("closed"))
    assert kept.wake.called


def test_a_forked_child_starts_afresh(served, token):
    """The watches and rights are its parent's. It doesn't resume the copy, which may be in the middle of an update."""
    process = served.connect("a/", token_id=token)
    cursor = process.copy.cursor(Interest(), lambda: None)
    process.copy.restart_after_fork(lambda: None)
    assert cursor.closed and not process.copy.is_readable
    assert process.copy.access is process.copy.subscription().resume is None


def test_a_copy_is_resumed_only_if_the_node_can_verify_its_log(process):
    """Without the id of its term, it may be from a history that was rolled back."""
    assert process.copy.subscription().resume.revision == process.copy.revision
    process.copy.machine.term_ids = Mock(at=lambda index: None)
    assert process.copy.subscription().resume is None


def test_watches_and_pins_may_be_added_during_a_failover(served, process):
    """The process has sent its subscription, but the node has not accepted it yet."""
    copy = process.copy
    link = process.link
    link.connection.close()
    copy.pin(encode_key("other"))
    served.until(lambda: link.connection is not None and not link.accepted, "it has introduced itself")
    cursor = copy.cursor(Interest(), lambda: None)
    copy.pin(encode_key("b/1"))
    served.write(put("b/1", 1))
    served.catch_up(process)
    assert keys_read_by(cursor) == ["b/1"] and {"other", "b/1"} <= copy.machine.items.keys()


def test_a_process_can_be_used_before_its_first_update(served, monkeypatch):
    """It sends its pins only afterwards, because an older node may be about to send the log. One has ended by then."""
    process = ConnectedProcess(served.listeners, "new", [served.leader.address], copy=())
    copy = process.copy
    with monkeypatch.context() as stalled:
        stalled.setattr(EffectFeed, "_has_room", lambda self: False)
        served.until(lambda: process.link.last_status, "it is accepted")
        assert copy.status().keys == 5 and not copy.lock_names and not copy.is_receiving_state
        copy.pin(encode_key("b/1"))
        unpin = copy.pin(encode_key("other"))
        unpin()
        served.wait(1.5)
        assert not served.node.history.copying
    process.link.connection.other.run(process.link.connection.other._on_activity)
    served.catch_up(process)
    assert_mirrors(process, served.node, "b/1")


@every_way
@with_and_without_token
def test_a_pinned_key_follows_the_dict(served, process, meanwhile):
    """It gets a lease and a deadline, stays while other keys change, and is removed."""
    process.copy.pin(encode_key("b/2"))
    served.catch_up(process)
    for operations in [
        [cmd.OpenLease(7, MINUTE), cmd.Expiring(put("b/2", 1), None, 7)],
        [put("other", 2)],
        [cmd.Expire(encode_key("b/2"), MINUTE // 2)],
        [delete("b/2")],
    ]:
        with meanwhile(process):
            served.write(*operations)
        assert_mirrors(process, served.node, "a/", "b/2")


def test_a_key_is_copied_for_as_long_as_it_is_pinned(served, process):
    """That begins with the next write. The end of a pin spares a key that has another pin, or a copied prefix."""
    copy = process.copy
    unpins = [copy.pin(encode_key(key)) for key in ("a/1", "b/1", "b/2")]
    copy.pin(encode_key("b/2"))
    served.result(submit(copy, put("b/2", 1)))
    assert {"b/1", "b/2"} <= copy.machine.items.keys()
    for unpin in unpins:
        unpin()
    served.until(lambda: "b/1" not in copy.machine.items, "the key is dropped")
    served.write(put("b/1", 3), put("b/2", 3))  # the node still knows the pin
    served.catch_up(process)
    assert_mirrors(process, served.node, "a/", "b/2")


def test_a_new_pin_removes_the_row_of_an_earlier_one(served, process):
    """That row may arrive after the new pin has begun. If the key is deleted between the two pins, neither reports
    that as a change."""
    copy = process.copy
    copy.pin(encode_key("gone"))
    copy.machine.mirror({"gone": copy.machine.items["a/1"]}, copy.revision)
    served.catch_up(process)
    assert_mirrors(process, served.node, "a/")


def test_a_registration_can_tell_a_takeover_from_a_deletion(served, process):
    """The copy knows the lease of a pinned key, and when the key was stored, even if it was deleted right away."""
    copy = process.copy
    copy.pin(encode_key("b/1"))
    copy.pin(encode_key("missing"))
    served.write(cmd.OpenLease(7, MINUTE))
    stored_at = served.result(submit(copy, cmd.Expiring(put("b/1", 1), None, 7)))
    assert copy.lease_has_keys(7) and not copy.lease_has_keys(8)
    for operations, stored in ([delete("b/1"), put("a/1", 1)], []), ([put("b/1", 2), delete("b/1")], ["b/1"]):
        served.write(*operations)
        served.catch_up(process)
        assert keys_read_by(Cursor(copy.history, Interest(), lambda: None, stored_at)) == stored


def test_each_of_several_pins_has_its_writes_recorded(served, process):
    """A new pin's old value is no write. After a reconnect, the copy admits that it doesn't know."""
    copy = process.copy
    before = copy.revision
    keys = [encode_key("b/2"), encode_key("b/3")]
    for key in keys:
        copy.pin(key)
    served.write(put("b/1", 1))
    served.result(submit(copy, cmd.Update([(key, encode(1)) for key in keys])))
    copy.pin(encode_key("b/1"))
    served.catch_up(process)
    assert [copy.history.has_changed(key, before) for key in [*keys, encode_key("b/1")]] == [True, True, False]
    with served.without(process):
        served.write(put("b/2", 2), delete("b/2"))
        overflow_history(served)
        served.write(put("b/3", 2))
    assert copy.history.oldest == copy.revision


# -- leases, locks and queues -----------------------------------------------------------------------------------------


def ask_for(process, spec):
    """Request a lock or a job, without waiting for it."""
    request = process.copy.locks.request(spec, lambda: None)
    process.copy.locks.ask(request, spec, True)
    return request


@every_way
@with_and_without_token
def test_a_process_learns_what_it_has_lost(served, process, meanwhile):
    """It loses a lease, a lock and a job in turn, and keeps the others each time."""
    copy = process.copy
    served.write(cmd.PutJob("q/", encode(1), 0, 0))
    lease, _ = copy.leases.ask(60.0)
    job = ask_for(process, JobSpec("q/", 60.0))
    lock = hold_lock(served.cluster, process)
    served.until(lambda: job.state is HELD, "it has the job")
    for operation, expected in [
        (put("other", 2), [True, True, True]),
        (cmd.EndLeases([lease.id]), [False, True, True]),
        (cmd.BreakLock(lock.name, lock.token), [False, False, True]),
        (cmd.CancelJob("q/", job.job.number), [False, False, False]),
    ]:
        with meanwhile(process):
            served.write(operation)
        assert [not lease.lost.is_set(), lock.state is HELD, job.state is HELD] == expected
        assert copy.has_job(job.number) == expected[-1]
    reason = served.host.node.why_taken_away(job.number)  # a snapshot doesn't have it
    assert copy.why_taken_away(job.number) == reason
    assert job.taken == (reason or "it was cancelled, ran out of time, or its key was changed")


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_short_lease_is_renewed_in_time(served, process, is_busy):
    """That doesn't depend on the node's reports, and a steady flow of reads doesn't crowd it out."""
    lease, _ = process.copy.leases.ask(0.2)
    end = process.time + 1
    while is_busy and process.time < end:
        served.result(ask(process), AT_ONCE)
    served.cluster.loop.run_until(end)
    assert process.copy.leases.remaining(lease) and served.node.is_lease_open(lease.id)


@pytest.mark.parametrize("when", ["meanwhile", "afterwards"])
@every_way
@with_and_without_token
def test_waiting_requests_are_granted(served, process, meanwhile, when):
    """One gets a lock when the holder's lease ends, and the other gets a new job."""
    served.write(cmd.OpenLease(7, MINUTE), cmd.Acquire("a/lock", 1, 7, False, 0, True, "", ""))
    requests = [ask_for(process, LockSpec("a/lock", 60.0, False, 0, "")), ask_for(process, JobSpec("q/", 60.0))]
    served.wait(AT_ONCE)
    grants = [cmd.EndLeases([7]), cmd.PutJob("q/", encode(1), 0, 0)]
    with meanwhile(process):
        served.write(put("other", 2))
        assert not any(request.state is HELD for request in requests)
        if when == "meanwhile":
            served.write(*grants)
    if when == "afterwards":
        served.write(*grants)
    served.until(lambda: all(request.state is HELD for request in requests), "both are granted", AT_ONCE)


@every_way
@with_and_without_token
def test_a_request_in_flight_is_granted_and_then_followed(served, process, meanwhile):
    """The cluster applies it before the process has heard of its outcome, or of its lease."""
    request = ask_for(process, LockSpec("a/lock", 60.0, False, 0, ""))
    process.copy.step()
    with meanwhile(process):
        served.until(lambda: served.node.status().locks, "the cluster has granted it")
    served.until(lambda: request.state is HELD, "it has the lock", AT_ONCE)
    served.write(cmd.BreakLock(request.name, request.token))
    served.until(lambda: request.state is not HELD, "it has lost the lock", AT_ONCE)


def test_the_reason_for_the_loss_of_a_job_is_kept(process):
    """The next node may not know it. Without it, the job could pass for one that this process has finished."""
    send(process, fx.Standing(5, waits=True, reserved=True))
    assert process.copy.has_job(5)
    send(process, fx.Standing(5, taken_away="it was cancelled"))
    send(process, fx.Standing(5))
    assert process.copy.locks.standing_of(5, None).taken_away == "it was cancelled"


@every_way
@with_and_without_token
def test_a_destroyed_queue_is_no_longer_known(served, process, meanwhile):
    """So its next use creates it again."""
    served.write(cmd.AdoptEntries("q/", True))
    process.copy.note_series("q/")
    served.result(submit(process.copy, put("other", 2)))
    assert "q/" in process.copy.known_series
    with meanwhile(process):
        served.wait(0.05)
        served.write(cmd.DestroyEntries("q/", True, [], 0))
    assert "q/" not in process.copy.known_series


@every_way
@with_and_without_token
def test_a_process_knows_the_locks_of_transactions(served, process, meanwhile):
    """Its own transactions must queue for them, or one that keeps losing conflicts would never get its turn."""
    names = [lock_of("a/1"), lock_of("a/2")]
    served.write(cmd.OpenLease(7, MINUTE))
    with meanwhile(process):
        for request, name in enumerate([*names, "a/ordinary"], 1):
            served.write(cmd.Acquire(name, request, 7, False, 0, True, "", ""))
    assert sorted(process.copy.lock_names) == names
    with meanwhile(process):
        served.write(cmd.EndLeases([7]))
    assert not process.copy.lock_names


# -- short steps ------------------------------------------------------------------------------------------------------


def step(copy):
    """Take a step, and return whether the next one is due at once."""
    copy.step()
    return copy.idle_until() <= copy.clock()


@pytest.mark.parametrize("call", [ask, lambda process: submit(process.copy, put("other", 2))], ids=["read", "write"])
def test_a_call_is_sent_in_the_next_step(process, call):
    """That step is due at once, and afterwards the process rests."""
    copy = process.copy
    connection = process.link.connection
    step(copy)
    ask(process)
    assert not step(copy)
    unread = connection.unread
    call(process)
    assert copy.idle_until() <= copy.clock()
    assert not step(copy) and connection.unread == unread + 1
    assert not step(copy)


def test_the_process_does_not_sleep_through_news_of_its_connection(process):
    """A short step doesn't postpone the next check of the link, either."""
    copy = process.copy
    step(copy)
    due = copy.idle_until()
    ask(process)
    assert not step(copy) and copy.idle_until() <= due
    process.link.connection.close()
    assert copy.idle_until() <= copy.clock()
    while step(copy):
        pass
    copy.on_disconnected()
    assert copy.idle_until() <= copy.clock()


def test_reads_do_not_delay_other_work(served, process):
    """A function for the copy's thread runs in the next step, and a lease that has run out is reported in it."""
    copy = process.copy
    lease, _ = copy.leases.ask(0.3)
    served.until(lambda: lease.granted, "it has the lease")
    process.paused = True
    function = Mock()
    step(copy)
    ask(process)
    step(copy)
    copy.call(function)
    assert copy.idle_until() <= copy.clock()
    ask(process)
    assert not step(copy) and function.called
    served.wait(0.4)
    ask(process)
    step(copy)
    assert lease.why


def test_reads_do_not_delay_a_lease_that_has_become_due(served, process):
    """An idle lease is renewed as soon as another lock uses it, and its loss is noticed as soon as its time is up."""
    copy = process.copy
    lease = copy.leases.for_lock(1.0, 1, Mock())
    served.until(lambda: lease.granted, "it has the lease")
    copy.leases.drop_user(lease, 1)
    served.until(lambda: copy.clock() > lease.renewal, "a lease in use would be renewed")
    step(copy)
    assert copy.leases.for_lock(1.0, 2, Mock()) is lease
    unread = process.link.connection.unread
    ask(process)
    step(copy)
    assert process.link.connection.unread == unread + 2
    copy.leases.elapse(1.0)
    ask(process)
    while step(copy):
        pass
    assert lease.why


def test_reads_delay_neither_a_watch_nor_the_end_of_a_token(served, process):
    """Both are handled in the step in which they arrive."""
    copy = process.copy
    cursor = copy.cursor(Interest(), Mock())
    served.catch_up(process)
    revision = copy.revision + 1
    event = fx.WatchEvent(1, encode_key("k"), encode(1), revision, None, "set", watch=1)
    send(process, event, revision=revision)
    ask(process)
    step(copy)
    assert cursor.wake.called
    copy.on_message(msg.TokenEnded("it was revoked", b"", False))
    ask(process)
    with pytest.raises(AccessDenied, match="revoked"):
        step(copy)


def test_the_first_write_after_a_lost_connection_has_a_new_session(served, process):
    """The process may be a clone, whose write the old session would take for a repetition of its twin's."""
    [*_, (number, session)] = served.node.machine.sessions.items()
    twins_write = cmd.Batch(number, session.sequence + 1, 0, [put("twin", 1)])
    step(process.copy)
    process.link.connection.close()
    write = submit(process.copy, put("clone", 1))
    step(process.copy)
    served.node.call(lambda: served.node.engine.propose(cmd.encode(twins_write)))
    served.result(write)
    assert {"twin", "clone"} <= served.node.machine.items.keys()


# -- tokens -----------------------------------------------------------------------------------------------------------


def allow(*prefixes):
    return cmd.UpdateToken("t", None, prefixes, False, None)


@pytest.fixture
def token(served):
    """The id of a token for the prefix "a/"."""
    served.write(cmd.CreateToken("t", "id", b"", (), ("a/",), None))
    return "id"


@every_way
def test_new_rights_come_with_their_keys(served, token, meanwhile):
    """The keys take their places in the dict's order."""
    process = served.connect("", token_id=token)
    assert_mirrors(process, served.node, "a/")
    for prefixes in ("a/", "b/"), ("a/", "b/", "empty/"):
        with meanwhile(process):
            served.write(allow(*prefixes))
        assert_mirrors(process, served.node, *prefixes)
        assert process.copy.prefixes == process.copy.access.write == prefixes


def test_a_watch_gets_only_what_its_token_may_read(served, token):
    """The node leaves out the other changes."""
    process = served.connect(token_id=token)
    cursor = process.copy.cursor(Interest(), Mock())
    served.write(put("b/1", 1), put("a/1", 1))
    served.catch_up(process)
    assert keys_read_by(cursor) == ["a/1"]


@pytest.mark.parametrize(("token_id", "count"), [("id", 1), (None, 2)])
def test_a_new_node_is_told_of_as_many_leases_as_it_accepts(served, token, token_id, count, monkeypatch):
    """Only a token has a limit."""
    monkeypatch.setattr("replidict.client.partial_copy.LEASES_MAX", 1)
    copy = served.connect(token_id=token_id).copy
    leases = [copy.leases.ask(60.0)[0].id for _ in range(2)]
    assert copy.subscription().leases == leases[:count]


def test_rights_that_come_with_an_answer_count_at_once(served, token):
    """Transactions learn that the copy has other keys. Once a right is lost, the copy no longer advances."""
    process = served.connect("", token_id=token)
    copy = process.copy
    before = copy.revision
    copy.on_message(msg.Granted("t", (), ("a/", "c/")))
    send(process, fx.Answer(), revision=before + 1)
    send(process, fx.LeaseState(7, None))
    assert copy.access.write == ("a/", "c/") and copy.mirrored_changes.changes_after(before) is None
    copy.on_message(msg.Granted("t", (), ("c/",), generation=1))
    for _ in range(2):
        send(process, fx.Answer(), revision=before + 2)
    assert copy.revision == before + 1


@pytest.mark.parametrize("prefix", ["", "replidict.cache/"])
def test_only_a_prefix_that_the_program_has_named_needs_a_right(served, token, prefix):
    """The default doesn't, and neither does an adapter's own."""
    served.write(allow())
    assert served.connect(prefix, token_id=token).copy.failure is None


def test_a_missing_right_is_reported_without_a_leader(served, token, monkeypatch):
    """The process waits only briefly for its node to be confirmed."""
    monkeypatch.setattr(EffectFeed, "ask", lambda self, message: None)
    copy = ConnectedProcess(served.listeners, "new", [served.leader.address], copy=("b/",), token_id=token).copy
    served.until(lambda: isinstance(copy.failure, MissingRight), "it is refused", copy.timeout / 2)


@pytest.mark.parametrize("has_state", [False, True])
def test_a_token_that_ends_before_the_copy_is_shown_stops_it(served, token, has_state):
    """Unlike after outdated rights, connecting again would not help."""
    copy = ConnectedProcess(served.listeners, "new", [served.leader.address], copy=("b/",), token_id=token).copy
    served.until(lambda: copy.has_state == has_state, "it has come that far")
    copy.on_message(msg.TokenEnded("it was revoked", b"", False))
    with pytest.raises(AccessDenied, match="revoked"):
        copy.step()


def test_the_words_of_released_nodes_tell_that_rights_were_outdated(served, token):
    """These nodes have no other way to tell a lost right from a revoked token, and released programs expect the same
    words. So the message can't be reworded."""
    copy = ConnectedProcess(served.listeners, "new", [served.leader.address], copy=("b/",), token_id=token).copy
    served.until(lambda: copy.has_state, "it has its first update")
    why = f"the token {copy.access.name!r} has lost some of its rights: connect again to use the others"
    with pytest.raises(WireError, match="the token has changed"):
        copy.on_message(msg.TokenEnded(why, b"", False))


@every_way
def test_a_copy_stops_when_its_token_loses_a_right(served, token, meanwhile):
    """Its keys never seem to have been deleted."""
    process = served.connect("", token_id=token)
    with pytest.raises(AccessDenied, match="lost some of its rights"), meanwhile(process):
        served.write(allow("b/"))
    assert [*process.copy.machine.items] == ["a/1", "a/2", "a/3"]


@pytest.mark.parametrize("rights", [("a/", "b/"), ("b/",), ("a/",)], ids=["widened", "narrowed", "unchanged"])
def test_a_prefix_that_may_not_be_read_never_looks_empty(served, token, rights):
    """The process is refused, unless its node only had outdated rights at first."""
    process = ConnectedProcess(served.listeners, "new", [served.leader.address], copy=("b/",), token_id=token)
    copy = process.copy
    served.until(lambda: copy.has_state, "it has its first update")
    served.cluster.network.slow[process.name, served.leader.address] = 0.1
    served.write(allow(*rights))
    served.until(lambda: copy.is_readable or copy.failure, "it has decided", 2.0)
    if "b/" in rights:
        served.catch_up(process)
        assert_mirrors(process, served.node, "b/")
    else:
        assert isinstance(copy.failure, MissingRight)


@pytest.mark.parametrize("is_complete", [True, False])
def test_the_last_writes_of_a_token_are_refused_only_if_that_is_certain(served, token, is_complete):
    """The node's last message has the result of one write. It may or may not know that the other was not applied."""
    process = served.connect(token_id=token)
    served.result(submit(process.copy, put("a/1", 1)))
    session = max(served.node.machine.sessions)
    served.leader.pause()
    applied = submit(process.copy, put("a/1", 2))
    served.wait(0.01)
    other, _ = (submit(process.copy, put("a/1", value)) for value in (3, 4))
    served.wait(0.01)
    outcomes = fx.encode_effects([fx.BatchOutcome(session, 2, [77])])
    message = msg.TokenEnded(str(process.copy.access.narrowed()), outcomes, is_complete)
    process.run(lambda: process.copy.on_message(message))
    served.until(lambda: process.copy.failure, "it has stopped", 0.001)
    if is_complete:
        assert applied.result == 77 and type(other.error) is AccessDenied
    else:
        assert isinstance(other.error, OutcomeUnknown)


# -- older nodes ------------------------------------------------------------------------------------------------------
