"""The state machine keeps access tokens, and lets their sessions touch only what the token allows."""

import sys
from contextvars import copy_context
from decimal import Decimal
from uuid import UUID

import pytest
from msgspec.structs import replace

from replidict.fsm import commands as cmd
from replidict.fsm import outcomes, queues
from replidict.fsm.access import guard
from replidict.fsm.access.rights import Access, Touch, lock_of
from replidict.fsm.key_range import KeyRange
from replidict.fsm.outcomes import Refusal
from replidict.fsm.queues import key_of
from replidict.fsm.values.codec import encode, encode_key
from replidict.runtime.long_work import on_long_work
from tests.support.state_machine import (
    NONCE,
    apply_batch,
    apply_next,
    apply_operation,
    batch,
    new_state_machine,
    perform,
    reloaded,
)
from tests.support.tiers import EFFORT
from tests.support.token_holder import Generator

APP = cmd.CreateToken("app", "id", b"verifier", ("flags/",), ("own/",), None)
LEASE = 101
"""The lease of a program without a token."""

HOLDS = 102
"""Its request that holds a lock."""

HAS_JOB = 103
"""Its request that has a job."""

WAITS = 104
"""Its request that waits."""


def put(key, value=1):
    return cmd.Put(encode_key(key), encode(value))


def acquire(name, request, lease):
    return cmd.Acquire(name, request, lease, False, 0, True, "holder", "")


class Session:
    """A session of a token."""

    def __init__(self, machine, token_id="id"):
        self.machine = machine
        self.number = apply_next(machine, cmd.encode(cmd.OpenTokenSession(NONCE, token_id))).session
        self.sequence = 0

    def __call__(self, *operations):
        """Apply a batch that acknowledges nothing."""
        self.sequence += 1
        return apply_batch(self.machine, batch(self.sequence, *operations, session=self.number))


def with_token(token=APP):
    machine = new_state_machine()
    apply_next(machine, cmd.encode(cmd.RaiseLevel(5)))
    assert apply_operation(machine, token) is True
    return machine


@pytest.fixture
def machine():
    return with_token()


def is_denied(result):
    return isinstance(result, str) and result.startswith("AccessDenied: the token 'app' ")


def test_what_a_token_may_see_under_a_prefix():
    """`visible` returns the sorted, non-overlapping prefixes that a token may read under a given prefix. Only the
    prefix "" gives access to keys that are not strings.
    """
    access = Access("app", ("a/b/", "c/"), ("a/", "c/d/"))
    assert [access.visible(prefix) for prefix in ("", "a/b/c", "c", "x")] == [("a/", "c/"), ("a/b/c",), ("c/",), ()]
    assert not access.may_read(7) and Access("app", ("",), ()).may_read(7)


@pytest.mark.parametrize("prefix", ["own/", "it's\\\n\x00\u200b\U000e0001\"/", "long/" * 20])
def test_the_lock_of_a_transaction_counts_as_its_key(prefix):
    """A token may take the lock that `transact` uses for a key only if it may write that key. The lock's own name,
    which begins with "replidict.", grants nothing, even to a token with that prefix.
    """
    access = Access("app", ("flags/",), (prefix, "replidict."))
    assert access.allows(Touch("lock", lock_of(prefix + "a")))
    for name in (lock_of("other/a"), lock_of("flags/a"), lock_of(prefix[:3]), lock_of(7), "replidict.transact"):
        assert not access.allows(Touch("lock", name))


def test_a_refused_operation_changes_nothing_and_affects_no_other(machine):
    """A transaction with one forbidden write is refused as a whole. The other operations of its batch are applied."""
    mixed = cmd.Transact([], [put("own/b"), cmd.Expiring(put("flags/b"), 1000, None)])
    first, refused, last = Session(machine)(put("own/a"), mixed, put("own/c"))
    assert (first, last, [*machine.items]) == (1, 2, ["own/a", "own/c"])
    assert refused == "AccessDenied: the token 'app' may not write the key 'flags/b'"


@pytest.mark.parametrize("kind", [int, Decimal, lambda n: (n,), lambda n: UUID(int=n), lambda n: frozenset([n])])
def test_a_token_cannot_choose_keys_that_collide(kind):
    """Keys that have the same hash in Python get different hashes in the state machine. Otherwise a token could make
    every lookup and every copy of the map slow, on all members.
    """
    machine = with_token(replace(APP, write=("",)))
    keys = [kind(n * sys.hash_info.modulus) for n in range(200)]
    assert len({*map(hash, keys)}) == 1
    assert Session(machine)(cmd.Update([(encode_key(key), encode(1)) for key in keys])) == [1]
    assert len({*map(hash, machine.items)}) > 190
    copied = machine.copy()
    assert [*copied] == keys and copied[keys[7]].key == encode_key(keys[7]) and not isinstance(copied, dict)


def test_a_node_takes_a_break_after_much_work_for_a_token(machine):
    """A token's operations count as work even if they change nothing. After many, `has_many_changes` is set and the
    long-work callback is called, so that the node can send heartbeats.
    """
    session = Session(machine)
    long_work_calls = []
    only_checks = cmd.Transact([(encode_key(f"own/{n}"), None) for n in range(300)], [])
    context = copy_context()
    context.run(on_long_work.set, lambda: long_work_calls.append(1))
    for _ in range(10):
        assert not machine.has_many_changes
        context.run(session, only_checks)
    assert machine.has_many_changes and long_work_calls
    machine.take_changes()
    assert not machine.has_many_changes


def test_a_batch_adds_to_only_a_few_huge_numbers(machine, monkeypatch):
    """A token's batch may increment huge numbers only until `RESULT_BYTES_MAX` is reached, and failed increments count
    too. Otherwise one batch could make every node decode megabytes thousands of times.
    """
    monkeypatch.setattr(guard, "RESULT_BYTES_MAX", 25_000)
    perform(machine, put("own/huge", 2**80_000), put("own/small"))
    huge, small = (cmd.Increment(encode_key(key), encode(0.5), encode(0)) for key in ("own/huge", "own/small"))
    first, second, refused, last = Session(machine)(huge, huge, huge, small)
    # False: the sum doesn't fit in a float.
    assert (first, second, last) == (False, False, encode(1.5)) and is_denied(refused)


def test_a_range_counts_only_what_may_be_read(machine):
    """A transaction's range check counts only the keys that its token may read. Otherwise the token could find out how
    many other keys exist, and could never commit after a scan.
    """
    perform(machine, put("own/a"), put("other/a"), put("other/b"))

    def after_scan(count, newest):
        return cmd.TransactUnder([], [put("own/b")], ranges=[(KeyRange("o"), count, newest)], read_at=0)

    assert Session(machine)(after_scan(3, 3), after_scan(1, 1)) == [[], 4]  # [] is a conflict, 4 the new revision


@pytest.mark.parametrize("changed", ["other/a", "own/a", "own/new", "flags/a"])
def test_each_readable_part_of_a_fenced_transactions_ranges_is_checked(machine, changed):
    """With a fence and several ranges, too, a write is a conflict if and only if the token may read its key."""
    session = Session(machine)
    perform(machine, put("flags/a"), put("own/a"), put(changed))
    _, fence = session(cmd.OpenLease(1, 1000), acquire("own/lock", 1, 1))
    ranges = [(KeyRange("f"), 1, 1), (KeyRange(""), 2, 2)]
    commit = cmd.TransactUnder([], [put("own/b")], ranges=ranges, read_at=2)
    assert session(cmd.Fenced("own/lock", fence, commit)) == [4 if changed == "other/a" else []]


@pytest.mark.parametrize("removed", ["flags/a", "own/a", "own/b", "other/a"])
def test_a_removal_from_a_partly_readable_range_is_a_conflict(machine, removed):
    """That also holds if the newest key of the range remains, but not if the token may not read the removed key."""
    perform(machine, put("flags/a"), put("own/a"), put("own/b"), put("other/a"), cmd.Delete(encode_key(removed)))
    commit = cmd.TransactUnder([], [put("own/c")], ranges=[(KeyRange(""), 3, 3)], read_at=4)
    assert Session(machine)(commit) == [6 if removed == "other/a" else []]


def test_the_right_to_read_allows_no_change(machine):
    """That holds for keys, prefixes, queues and locks, however the write is wrapped, and whoever sends it."""
    key = encode_key("flags/a")
    job = cmd.PutJob("flags/q/", encode(1), 0, 0)
    session = Session(machine)
    _, fence = session(cmd.OpenLease(1, 1000), acquire("own/lock", 1, 1))
    for operation in (
        cmd.Expire(key, 1),
        cmd.Update([(encode_key("own/a"), encode(1)), (key, encode(1))]),
        cmd.Fenced("own/lock", fence, cmd.Transact([], [cmd.Expiring(put("flags/a"), 1, None)])),
        cmd.DeletePrefix("flags/"),
        cmd.DeletePrefix("own"),
        cmd.Clear(),
        cmd.Transact([], [cmd.Enqueue(job)]),
        cmd.TakeJob("flags/q/", 2, 1, False),
        acquire("flags/lock", 2, 1),
        cmd.BreakLock("flags/lock", 1),
    ):
        assert is_denied(*session(operation)) and is_denied(apply_operation(machine, cmd.AsToken("id", operation)))


@pytest.mark.parametrize(("read", "write"), [((), None), (("flags/a",), None), (("",), ()), (None, ("own/a",))])
def test_the_loss_of_any_right_closes_the_sessions(machine, read, write):
    """A narrower prefix is a loss, and so is one that may now only be read."""
    sessions = [Session(machine), Session(machine)]
    apply_operation(machine, cmd.UpdateToken("app", read, write, False, None))
    assert [session() for session in sessions] == [Refusal.NO_SESSION] * 2


def test_a_session_is_still_restricted_after_a_restart(machine):
    """Its token has the same rights and leases."""
    session = Session(machine)
    session(cmd.OpenLease(1, 1000))
    machine.take_changes()
    session.machine = reloaded(machine)
    assert is_denied(*session(put("flags/a"))) and session(cmd.RenewLeases([1])) == [1]


def test_a_token_can_not_learn_of_keys_and_locks_through_conditions(machine):
    """The checks of a transaction and a fence need the right to read, and no more."""
    session = Session(machine)
    perform(machine, cmd.OpenLease(LEASE, 1000), acquire("flags/a", 1, LEASE), acquire("other/a", 2, LEASE))
    for fence, name in enumerate(["flags/a", "other/a"], 1):
        checked = cmd.Transact([(encode_key(name), None)], [put("own/a")])
        results = session(checked, cmd.Fenced(name, fence, put("own/a")))
        assert all(map(is_denied, results)) if name == "other/a" else results == [1, 2]


def test_a_token_may_wait_for_its_writes_and_close_its_own_session(machine):
    """Neither needs the right to any key."""
    session = Session(machine)
    assert session(cmd.Remove(encode_key(None), 0), cmd.CloseSession(session.number)) == [None, True]
    assert session() is Refusal.NO_SESSION


def test_a_token_may_repeat_its_own_ids(machine):
    """A lease that is listed twice counts once. The id of a request for a lock means nothing to a queue."""
    session = Session(machine)
    session(cmd.OpenLease(1, 1000), acquire("own/lock", 2, 1))
    assert session(cmd.RenewLeases([1, 1]), cmd.TakeJob("own/q/", 2, 1, False)) == [1, False]


def test_a_request_that_is_repeated_without_waiting_leaves_the_line(machine):
    """It also leaves the stored row, or a restarted node would grant it the lock."""
    session = Session(machine)
    waiting = acquire("own/lock", 2, 1)
    session(cmd.OpenLease(1, 1000), acquire("own/lock", 1, 1), waiting)
    machine.take_changes()
    assert session(replace(waiting, wait=False)) == [False]
    machine.take_changes()
    assert machine.coordination.locks.waiters == reloaded(machine).coordination.locks.waiters == 0


def test_a_token_can_not_take_others_out_of_the_line_for_a_lock(machine):
    """The request of another program goes on waiting, and gets the lock in its turn."""
    perform(machine, cmd.OpenLease(LEASE, 1000), acquire("own/lock", HOLDS, LEASE), acquire("own/lock", WAITS, LEASE))
    assert Session(machine)(cmd.ReleaseLock("own/lock", WAITS)) == [None]
    assert perform(machine, cmd.ReleaseLock("own/lock", HOLDS), cmd.ReleaseLock("own/lock", WAITS)) == [True, True]


def others_state(machine):
    """Let a program without a token hold a lock and a job, and wait for another job, all under the token's prefix."""
    perform(
        machine,
        cmd.OpenLease(LEASE, 10**9),
        acquire("own/lock", HOLDS, LEASE),
        cmd.PutJob("own/jobs/", encode(1), 0, 0),
        cmd.TakeJob("own/jobs/", HAS_JOB, LEASE, True),
        cmd.TakeJob("own/jobs/", WAITS, LEASE, True),
    )
    machine.take_changes()
    return dict(machine.system_rows)


def test_a_token_can_not_use_the_sessions_leases_and_requests_of_others(machine):
    """A token can't affect the sessions, leases, locks or jobs of other programs or tokens, even under its own prefix.
    Each attempt is ignored, is denied or gets `LeaseLost`.
    """
    apply_operation(machine, cmd.CreateToken("second", "id2", b"", (), ("own/",), None))
    second = Session(machine, "id2")
    session = Session(machine)
    assert second(cmd.OpenLease(7, 1000)) == session(cmd.OpenLease(1, 1000)) == [True]
    # A program without a token has `LEASE`, and the requests `HOLDS`, `HAS_JOB` and `WAITS`. Lease 7 is the second
    # token's.
    before = others_state(machine)
    apply_next(machine, cmd.encode(cmd.Tick(0)))
    ignored = [cmd.ReleaseLock("own/lock", HOLDS), cmd.CloseSession(1), cmd.CloseSession(second.number)]
    ignored += [cmd.GiveBackJob(HAS_JOB, 0), cmd.EndAttempt(WAITS, 0), cmd.StartJob(HAS_JOB, 1, 1)]
    ignored += [cmd.PassJob(HAS_JOB, 0, "no", 1)]
    assert session(*ignored, cmd.RenewLeases([LEASE, 7]), cmd.EndLeases([LEASE, 7])) == [None] * len(ignored) + [0, 0]
    finish = cmd.FinishJob(encode_key(key_of("own/jobs/", 1)), HAS_JOB)
    taken = [cmd.OpenLease(LEASE, 1), cmd.OpenLease(7, 1), acquire("own/lock", HOLDS, 1), finish]
    assert all(map(is_denied, session(*taken, cmd.Transact([], [finish]), cmd.TakeJob("own/q/", HAS_JOB, 1, True))))
    lost = session(
        cmd.Expiring(put("own/a"), None, LEASE), acquire("own/b", 5, 7), cmd.TakeJob("own/q/", 5, LEASE, True)
    )
    assert [each.partition(":")[0] for each in lost] == ["LeaseLost"] * 3
    machine.take_changes()
    assert machine.system_rows == before and {1, second.number} <= machine.sessions.keys()


def test_sessions_only_push_out_those_of_the_same_token(machine, monkeypatch):
    """A token that opens too many sessions loses its own least recently used one. Sessions without a token have a
    separate limit, and don't displace those of tokens.
    """
    monkeypatch.setattr(guard, "SESSIONS_MAX", 2)
    monkeypatch.setattr(outcomes, "MAX_SESSIONS", 2)
    first = Session(machine)
    second = Session(machine)
    first()  # an empty batch, which makes `second` the least recently used
    third = Session(machine)
    assert machine.sessions.keys() == {1, first.number, third.number} and second() is Refusal.NO_SESSION
    plain = [apply_next(machine, cmd.encode(cmd.OpenSession(NONCE))).session for _ in range(2)]
    assert machine.sessions.keys() == {first.number, third.number, *plain}


@pytest.mark.parametrize("how", ["revoked", "expired"])
def test_a_token_ends_with_one_entry(how):
    """When a token is revoked or expires, its sessions are closed and it can't open new ones. Its leases end
    `LEASES_END_WITHIN` later. All of that also works in a state that was loaded from a snapshot.
    """
    # The token may write under "own/", and expires at the time 5000.
    machine = with_token(cmd.CreateToken("app", "id", b"", (), ("own/",), 5000))
    session = Session(machine)
    assert session(cmd.OpenLease(1, 10**9), acquire("own/lock", 2, 1)) == [True, 1]
    machine.take_changes()
    machine = reloaded(machine)
    session.machine = machine

    # The token works until it ends.
    apply_next(machine, cmd.encode(cmd.Tick(4999)))
    assert session(put("own/a")) == [1] and apply_operation(machine, cmd.AsToken("id", put("own/b"))) == 2
    if how == "revoked":
        assert perform(machine, cmd.RevokeToken("app"), cmd.RevokeToken("app")) == [True, False]
    else:
        apply_next(machine, cmd.encode(cmd.Tick(5000)))

    # Now every use is refused, but its lock remains until its lease ends.
    assert session(put("own/c")) is Refusal.NO_SESSION
    assert apply_operation(machine, cmd.AsToken("id", put("own/c"))).startswith("AccessDenied")
    assert apply_next(machine, cmd.encode(cmd.OpenTokenSession(NONCE, "id"))) is None
    assert "own/lock" in machine.coordination.locks.by_name, "its holder may not have heard of it yet"
    apply_next(machine, cmd.encode(cmd.Tick(5000 + guard.LEASES_END_WITHIN)))
    machine.take_changes()
    assert machine.system_rows.keys() == {"level", "clock", "token"} and not machine.coordination.clock.deadlines


def test_a_token_that_loses_a_right_loses_its_sessions_and_leases(machine):
    """If a token gains rights or a new TTL, its sessions and leases stay. If it loses a right, its sessions are closed,
    and a new session can't renew its leases. A state loaded from a snapshot behaves the same.
    """
    session = Session(machine)
    assert session(cmd.OpenLease(1, 10**9), acquire("own/lock", 2, 1)) == [True, 1]
    # The token may now also write under "flags/", and expires after 60 seconds.
    assert apply_operation(machine, cmd.UpdateToken("app", (), ("own/", "flags/"), True, 60_000)) is True
    assert session(put("flags/a"), cmd.RenewLeases([1])) == [1, 1]

    # It loses the right to write under "own/".
    apply_operation(machine, cmd.UpdateToken("app", None, ("flags/",), False, None))
    machine.take_changes()
    for each in (reloaded(machine), machine):
        assert session.number not in each.sessions and each.coordination.tokens.by_id["id"].generation == 1
        assert Session(each)(cmd.RenewLeases([1]), put("flags/b")) == [0, 2]  # no lease is renewed; revision 2
        apply_next(each, cmd.encode(cmd.Tick(guard.LEASES_END_WITHIN)))
        assert not each.coordination.locks.by_name and each.coordination.tokens.by_id
        apply_next(each, cmd.encode(cmd.Tick(60_000)))
        assert not each.coordination.tokens.by_id


def test_a_session_after_a_restore_does_not_inherit_a_token(machine):
    """After a restore, a new session may get the number that a token's session had. It is not restricted
    by that token.
    """
    number = Session(machine).number
    machine.take_changes()
    # As in a restore, drop the sessions, and continue at an earlier log index.
    machine.sessions = {}
    machine.applied_index = number - 1
    restored = reloaded(machine)
    assert apply_next(restored, cmd.encode(cmd.OpenSession(NONCE))).session == number
    assert apply_batch(restored, batch(1, put("other/a"), session=number)) == [1]


def test_leases_requests_and_queues_are_limited(machine, monkeypatch):
    """A token may have only a limited number of leases, lock requests, and queues or streams, however its operations
    are split into batches.
    """
    for name in ("LEASES_MAX", "REQUESTS_MAX", "SERIES_MAX"):
        monkeypatch.setattr(guard, name, 3)
    session = Session(machine)
    for make in (
        lambda n: cmd.OpenLease(n, 1000),
        lambda n: acquire("own/lock", n, 1),
        lambda n: cmd.Append(f"own/{n}/", encode(1), None),
    ):
        found = session(make(1), make(2)) + session(make(3), make(4)) + session(make(5))
        assert [*map(is_denied, found)] == [False, False, False, True, True]


def test_a_token_at_its_limits_can_use_what_it_has(machine, monkeypatch):
    """Only new leases, queues and streams count, and only the token's own."""
    for name in ("LEASES_MAX", "SERIES_MAX"):
        monkeypatch.setattr(guard, name, 1)
    perform(machine, cmd.OpenLease(LEASE, 1000), cmd.Append("flags/s/", encode(1), None))
    session = Session(machine)
    append = cmd.Append("own/s/", encode(1), None)
    assert session(cmd.OpenLease(1, 1000), cmd.Transact([], [cmd.Enqueue(append)] * 2)) == [True, 2]
    assert session(cmd.OpenLease(1, 1000), append, cmd.CancelJob("own/absent/", 1)) == [True, 3, False]


@pytest.mark.parametrize(("others", "admitted"), [(9, 91), (10, 100)])
def test_requests_of_others_use_up_less_than_a_tenth_of_a_batch(machine, monkeypatch, others, admitted):
    """While all programs together have few requests, their total stands for the token's. All members must agree on
    that. Requests for jobs count like those for locks."""
    monkeypatch.setattr(guard, "REQUESTS_MAX", 100)
    perform(machine, cmd.OpenLease(LEASE, 1000), *(acquire("other/lock", n + 1, LEASE) for n in range(others)))
    session = Session(machine)
    session(cmd.OpenLease(1, 1000))
    takes = [cmd.TakeJob("own/q/", n + 1, 1, True) for n in range(120)]
    assert session(*takes[:105]).count(None) == admitted
    assert session(*takes[105:]).count(None) == 100 - admitted


def test_a_short_request_may_have_exactly_the_most_bytes(machine, monkeypatch):
    """Its name, holder and info count together, in UTF-8."""
    monkeypatch.setattr(guard, "LONG_REQUESTS_MAX", 0)
    longest = replace(acquire("own/lock", 1, 1), info="é" * 243)
    _, fence, refused = Session(machine)(cmd.OpenLease(1, 1000), longest, replace(longest, request=2, holder="holder2"))
    assert fence == 1 and is_denied(refused)


def test_results_have_the_same_size_in_every_release():
    """The sizes decide which operations are refused, so they don't depend on the wording of errors."""
    results = [None, 7, b"abc", [b"abc", b""], "LeaseLost: in these words", "LeaseLost: or in those"]
    assert [guard.result_bytes([each]) for each in results] == [32, 32, 35, 99, 256, 256]


def test_only_the_first_requests_may_have_long_texts(machine, monkeypatch):
    """A token may have only `LONG_REQUESTS_MAX` lock requests with long names, but further short ones. All requests for
    a lock are stored in one row, which is rewritten at each change.
    """
    monkeypatch.setattr(guard, "LONG_REQUESTS_MAX", 2)
    session = Session(machine)
    long = "own/" + "x" * guard.SHORT_REQUEST_BYTES
    session(cmd.OpenLease(1, 1000))
    found = session(*(acquire(long, n, 1) for n in (1, 2, 3)), acquire("own/short", 4, 1))
    assert [*map(is_denied, found)] == [False, False, True, False]


def test_unacknowledged_results_are_limited(machine, monkeypatch):
    """The state machine limits how many bytes of results it keeps for a token, per batch and across all of the token's
    sessions. The number of replies kept per session is limited too."""
    monkeypatch.setattr(guard, "RESULT_BYTES_MAX", 10_000)
    large = cmd.SetDefault(encode_key("own/a"), encode(b"x" * 3000))
    sessions = [Session(machine) for _ in range(5)]
    # In one batch, the fourth result of 3,000 bytes exceeds the limit, and later operations are refused.
    assert sessions[0](*[large] * 6)[3:] == [large.value, guard.TOO_MANY_RESULTS, guard.TOO_MANY_RESULTS]

    # The limit also holds across sessions.
    for session in sessions * 5:
        session(large)
        kept = sum(guard.result_bytes(found) for each in machine.sessions.values() for _, found in each.replies)
        assert kept <= 10_100

    # Empty batches have no results, but their replies are limited too.
    small = Session(machine)
    for _ in range(2 * guard.REPLIES_MAX):
        small()
    assert len(machine.sessions[small.number].replies) == guard.REPLIES_MAX


def test_the_gaps_of_a_stream_are_limited(machine, monkeypatch):
    """A token can create at most `GAPS_KEPT` recorded gaps in a stream's numbers, and appending still works afterwards.
    Gaps outlive their keys, so the dict's size limit doesn't bound them.
    """
    monkeypatch.setattr(queues, "GAPS_KEPT", 3)
    session = Session(machine)
    session(cmd.Append("own/s/", encode(1), None), *[put(key_of("own/s/", 10 * n)) for n in range(1, 9)])
    assert len(machine.coordination.queues.series["own/s/"].gaps) == 3
    assert session(cmd.Append("own/s/", encode(1), 1)) == [81]


def test_large_values_are_compared_by_their_bytes(machine):
    """For a token, `CompareAndSet` compares large values by their bytes, so 1 differs from 1.0. Without a token they
    are equal. Comparing a huge int with another kind of number could stall every node for hours.
    """
    large = b"x" * guard.COMPARED_MAX
    swap = cmd.CompareAndSet(encode_key("own/a"), encode([1.0, large]), encode(0))
    assert Session(machine)(put("own/a", [1, large]), swap) == [1, False] and apply_operation(machine, swap) is True


def test_arguments_that_no_program_sends_are_refused(machine):
    """Operations with invalid arguments from a token get an error as their result. If applied, each would stop a node,
    or make a node that has loaded a snapshot differ from the others.
    """
    session = Session(machine)
    value = encode(1)
    session(cmd.OpenLease(1, 1000), acquire("own/lock", 2, 1))
    # An empty unique name, the request id 0, a request id that is in use, a negative `keep`, and a huge delay.
    bad = [cmd.PutUniqueJob("own/q/", value, 0, 0, ""), cmd.TakeJob("own/q/", 0, 1, True), acquire("own/other", 2, 1)]
    bad += [cmd.Append("own/s/", value, -1), cmd.PutJob("own/q/", value, 0, 2**64 - 1)]
    key = encode_key("own/a")
    # An `Add` with a TTL inside a transaction.
    bad.append(cmd.Transact([], [cmd.Delete(key), cmd.Expiring(cmd.Add(key, value), 1, None)]))
    assert all(isinstance(each, str) for each in session(*bad))


@pytest.mark.parametrize("kind", [cmd.Increment, cmd.ConditionalIncrement])
def test_a_transaction_can_not_multiply_a_huge_number(machine, kind):
    """A token's transaction may not increment a huge number many times, because each increment would take as much
    memory as the number. One such increment, or many of a small number, is allowed.
    """
    add = kind(encode_key("own/n"), encode(1), encode(0))
    session = Session(machine)
    huge = put("own/n", 256**100_000)
    assert is_denied(*session(cmd.Transact([], [huge, *[add] * 1000])))
    assert session(cmd.Transact([], [huge, add]), cmd.Transact([], [put("own/n"), cmd.Delete(add.key)])) == [1, 2]
    assert session(cmd.Transact([], [add] * 1000)) == [3]


@pytest.mark.parametrize(("source", "allowed"), [("stored", 2), ("by", 4), ("default", 4)])
def test_a_huge_number_counts_whatever_its_source(machine, monkeypatch, source, allowed):
    """A batch's sums may have exactly `RESULT_BYTES_MAX` bytes. A stored number also counts for being decoded. Those of
    up to `COMPARED_MAX` bytes don't count."""
    huge = encode(256**5000)
    monkeypatch.setattr(guard, "RESULT_BYTES_MAX", 4 * len(huge))
    add = cmd.Increment(encode_key("own/n"), encode(1), encode(0))
    if source == "stored":
        perform(machine, cmd.Put(add.key, huge))
    else:
        add = replace(add, **{source: huge})
    session = Session(machine)
    assert is_denied(*session(cmd.Transact([], [add] * (allowed + 1))))
    assert session(cmd.Transact([], [add] * allowed)) == [machine.revision]
    monkeypatch.setattr(guard, "COMPARED_MAX", len(huge))
    assert not any(map(is_denied, session(*[cmd.Transact([], [add])] * 5)))


def with_another_program(hidden, job):
    """Return a state machine with a token, in which a program without one has stored the `hidden` items. That program
    also holds a lock and a job, and waits for a second job, so that the token has something of each kind to disturb."""
    machine = with_token()
    items = hidden | {"flags/a": 1}  # the token may read this key, but not write it
    perform(
        machine,
        cmd.Update([(encode_key(key), encode(value)) for key, value in items.items()]),
        cmd.OpenLease(LEASE, 10**9),  # outlasts the test
        acquire("other/lock", HOLDS, LEASE),
        cmd.PutJob("other/q/", encode(job), 0, 0),
        cmd.TakeJob("other/q/", HAS_JOB, LEASE, True),
        cmd.TakeJob("other/q/", WAITS, LEASE, True),
    )
    machine.take_changes()
    return machine


def outside(machine):
    """Return the state that a token for "own/" must not be able to change."""
    keys = {key: item for key, item in machine.items.items() if not (type(key) is str and key.startswith("own/"))}
    names = {"lock:other/lock", "series:other/q/", f"lease:{LEASE}", f"waiting:{WAITS}", "access:id"}
    names |= {f"{kind}:{item.position}" for item in keys.values() for kind in ("job", "deadline")}
    return keys, {name: machine.system_rows.get(name) for name in names}, machine.sessions[1]


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("seed", range(4 * EFFORT))
def test_random_operations(seed):
    """Whatever a token sends, nothing outside its prefixes changes, and its results don't depend on what it may not
    read."""
    # Two state machines differ only in data that the token may not read.
    machines = [
        with_another_program(hidden={"other/a": 1, None: 1}, job=1),
        with_another_program(hidden={"other/a": "2", "other/b": 3}, job="2"),
    ]
    before = outside(machines[0])

    generator = Generator(seed, [LEASE, HOLDS, HAS_JOB, WAITS])
    sessions = [*map(Session, machines)]
    for step in range(300):
        operations = [cmd.OpenLease(1, 20), generator.make(cmd.Transact)]
        operations += [generator.make(cmd.Operation) for _ in range(8)]
        operations = [each for each in operations if each != cmd.CloseSession(sessions[0].number)]
        found = [session(*operations) for session in sessions]
        assert found[0] == found[1] and isinstance(found[0], list)
        for session in sessions:
            apply_next(session.machine, cmd.encode(cmd.Tick(step)))
            session.machine.take_changes()
    assert outside(machines[0]) == before and machines[0].revision > 100


@pytest.mark.parametrize("last", [cmd.RenewLeases, cmd.EndLeases, lambda leases: acquire("own/lock", 1, leases[0])])
def test_a_node_shows_that_it_is_alive_while_it_looks_up_many_leases(machine, monkeypatch, last):
    """While a token's operation looks up 6,000 leases, the long-work callback, which sends heartbeats, is called at
    least every 2,001 lookups. A token could choose ids that collide, and so make each lookup slow.
    """
    monkeypatch.setattr(guard, "LONG_REQUESTS_MAX", 0)  # so that the token's requests are counted
    session = Session(machine)
    leases = [*range(1, 6001)]
    lookups_between_calls = [set()]
    session(*(cmd.OpenLease(lease, 60_000) for lease in leases))

    class Noting(dict):
        """A dict that records which leases are looked up in it."""

        def __contains__(self, lease):
            lookups_between_calls[-1].add(lease)
            return super().__contains__(lease)

        def get(self, lease, default=None):
            return self[lease] if lease in self else default

    coordination = machine.coordination
    coordination.leases.open = Noting(coordination.leases.open)
    coordination.locks._of_lease = Noting()
    context = copy_context()
    context.run(on_long_work.set, lambda: lookups_between_calls.append(set()))
    context.run(session, last(leases))
    assert len(set().union(*lookups_between_calls)) == 6000 and max(map(len, lookups_between_calls)) <= 2001


def test_a_token_can_not_manage_the_cluster_even_with_all_keys():
    """So it can't extend its own life, or lift its quota."""
    session = Session(with_token(replace(APP, write=("",))))
    for operation in (
        replace(APP, name="second", id="id2"),
        cmd.UpdateToken("app", None, None, True, None),
        cmd.RevokeToken("app"),
        cmd.SetQuota("own/", None, False),
        cmd.AsToken("id", put("own/a")),
    ):
        assert is_denied(*session(operation)), operation


def test_a_token_is_not_replaced_by_one_with_its_name_or_id(machine):
    """Otherwise revoking the name would leave a token valid."""
    assert perform(machine, replace(APP, id="id2"), replace(APP, name="second")) == [False, False]


def test_every_change_to_a_queue_or_stream_needs_the_right_to_write(machine):
    """The right to read it is not enough."""
    session = Session(machine)
    session(cmd.OpenLease(1, 1000))
    queue = "flags/q/"
    for operation in (
        cmd.Append(queue, encode(1), None),
        cmd.PutJob(queue, encode(1), 0, 0),
        cmd.PutUniqueJob(queue, encode(1), 0, 0, "name"),
        cmd.TakeLimitedJob(queue, 2, 1, False, 1, 1),
        cmd.TakeJobAs(queue, 2, 1, False, 1, 1, 1),
        cmd.FinishJob(encode_key(key_of(queue, 1)), 2),
        cmd.SetJobError(queue, 1, 1, "error"),
        cmd.RetryJob(queue, 1),
        cmd.CancelJob(queue, 1),
        cmd.RemoveJob(queue, "name"),
        cmd.Transact([], [cmd.RemoveJob(queue, 1)]),
        cmd.AdoptEntries(queue, True),
        cmd.DestroyEntries(queue, True, [1], None),
        cmd.Transact([], [cmd.ImportJob(queue, 1, 0, 0, 0, False, None, None)]),
    ):
        assert is_denied(*session(operation)), operation


def test_the_error_for_too_many_scans_names_the_limit(machine):
    """A transaction may have read 1,000 ranges, and no more."""
    session = Session(machine)
    ranges = [(KeyRange(f"own/{number}/"), 0, 0) for number in range(1001)]
    [revision] = session(cmd.TransactUnder([], [put("own/k")], ranges=ranges[:-1], read_at=0))
    [refusal] = session(cmd.TransactUnder([], [put("own/k")], ranges=ranges, read_at=0))
    assert revision == machine.revision
    assert "at most 1,000 prefixes or pages" in refusal


def test_keys_that_are_not_strings_need_the_right_to_write_everything():
    """The right to read everything is not enough, and bytes don't count as the text that they spell."""
    session = Session(with_token(replace(APP, read=("",))))
    assert all(map(is_denied, session(put(7), put(None), put(b"own/a"), put(("own/a",)))))


def test_a_request_ends_when_its_token_loses_any_one_prefix():
    """It goes on if the token only gains rights."""
    access = Access("app", ("a/", "b/"), ("c/", "d/"))
    for current in (None, replace(access, read=("a/",)), replace(access, read=("",), write=("c/",))):
        assert access.refusal(current) is not None
    assert access.refusal(access) is access.refusal(Access("app", (), ("",))) is None


def test_a_restarted_node_closes_the_same_sessions_for_their_results(machine, monkeypatch):
    """The results that were kept before the restart still count."""
    monkeypatch.setattr(guard, "RESULT_BYTES_MAX", 5000)
    large = cmd.SetDefault(encode_key("own/a"), encode(b"x" * 3000))
    first = Session(machine)
    first(large)
    machine.take_changes()
    for each in (reloaded(machine), machine):
        Session(each)(large)
        assert first.number not in each.sessions
