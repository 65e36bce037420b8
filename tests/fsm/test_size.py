"""The size of the dict, and the limit on it."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict.fsm import commands as cmd
from replidict.fsm.queues import JOB_BYTES, key_of, text_bytes
from replidict.fsm.size.limit import LIMIT_ROW, MOST_GROWTH, SHORT_ERROR
from replidict.fsm.size.total import size_of
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import encode, encode_key
from tests.support.state_machine import apply_next, apply_operation, increment, new_state_machine, perform, reloaded

LEASE = 1

_keys = st.sampled_from(["a", "bb", "é", 1, 1.0, key_of("q/", 1), key_of("q/", 2), key_of("s/", 1)]).map(encode_key)
_values = st.sampled_from([1, 127, 2**70, "v", "v" * 900, "w" * 900, "v" * 3000]).map(encode)
_requests = st.integers(1, 3)
_ttls = st.none() | st.just(50)
_names = st.sampled_from(["x", "y"])
_puts = st.builds(cmd.Put, _keys, _values)
_increments = st.builds(cmd.Increment, _keys, _values, st.just(encode(0)))
_conditional = st.one_of(
    st.builds(cmd.Add, _keys, _values),
    st.builds(cmd.CompareAndSet, _keys, _values, _values),
    st.builds(cmd.Replace, _keys, _values, st.integers(1, 4)),
)
_entries = st.one_of(
    st.builds(cmd.Append, st.just("s/"), _values, st.none() | st.integers(1, 2)),
    st.builds(cmd.PutJob, st.just("q/"), _values, st.integers(0, 1), st.sampled_from([0, 50])),
    st.builds(cmd.PutUniqueJob, st.just("q/"), _values, st.just(0), st.just(0), _names),
)
_removals = st.builds(cmd.RemoveJob, st.just("q/"), _names | st.integers(1, 2))
_imports = st.builds(
    lambda number, value, unique: [
        cmd.Put(encode_key(key_of("q/", number)), value),
        cmd.ImportJob("q/", number, 0, 0, 1, False, unique, "an error"),
    ],
    st.integers(7, 8), _values, st.none() | st.just("z"),
)  # fmt: skip
_times = st.sampled_from([1, 100])
_dated = st.one_of(
    st.builds(cmd.DatedAdd, _keys, _values, _ttls, _times),
    st.builds(cmd.DatedIncrement, _keys, _values, st.just(encode(0)), _ttls, _times),
    st.builds(cmd.DatedExpire, _keys, _ttls, _times),
)
_writes = st.one_of(
    st.builds(cmd.DatedPut, _puts, _ttls, st.none(), _times),
    _puts,
    _increments,
    st.builds(cmd.Delete, _keys),
    st.builds(cmd.Rewrite, _keys, _values),
    st.builds(cmd.RewriteExisting, _keys, _values),
    st.builds(cmd.Expiring, _puts, _ttls, st.none()),
    st.builds(cmd.Enqueue, _entries),
    _removals,
)
_checks = st.lists(st.tuples(_keys, st.none()), max_size=1)
_growing: st.SearchStrategy[cmd.Operation] = st.one_of(
    _puts,
    _conditional,
    _dated,
    _increments,
    _entries,
    st.builds(cmd.SetDefault, _keys, _values),
    st.builds(cmd.Update, st.lists(st.tuples(_keys, _values), max_size=3)),
    st.builds(cmd.IncrementExpiring, _keys, _values, st.just(encode(0)), st.just(50)),
    st.builds(cmd.Expiring, _puts | _conditional, _ttls, st.sampled_from([None, LEASE, 9])),
    st.builds(cmd.Expire, _keys, _ttls),
    st.builds(cmd.Transact, _checks, st.lists(_writes, max_size=4) | _imports),
    st.builds(cmd.Fenced, st.just("lock"), st.integers(1, 2), _puts),
)
_others: st.SearchStrategy[cmd.Operation] = st.one_of(
    st.builds(cmd.Pop, _keys),
    st.builds(cmd.PopItem),
    st.builds(cmd.Clear),
    st.builds(cmd.DeletePrefix, st.sampled_from(["a", "q/", "s/"])),
    st.builds(cmd.TakeJob, st.just("q/"), _requests, st.just(LEASE), st.booleans()),
    st.builds(cmd.EndAttempt, _requests, st.just(0), st.none() | st.just("é"), st.just(True), st.booleans()),
    st.builds(cmd.FinishJob, _keys, _requests),
    st.builds(cmd.RetryJob, st.just("q/"), st.integers(1, 2)),
    st.builds(cmd.CancelJob, st.just("q/"), st.integers(1, 2)),
    _removals,
    st.builds(cmd.EndLeases, st.just([LEASE])),
)
_histories = st.lists(st.one_of(_entries, _growing, _others), min_size=4, max_size=14)


def limit(machine: StateMachine, most: int) -> StateMachine:
    """Set the dict's size limit to `most` bytes, and return the machine."""
    apply_next(machine, cmd.encode(cmd.SetLimits({"small": most, "large": 2 * most})))
    return machine


def prepared(*operations: cmd.Operation, level: int = 6) -> StateMachine:
    """Return a state machine with a lease, a lock and a queue, which has then performed these operations."""
    machine = new_state_machine()
    apply_next(machine, cmd.encode(cmd.RaiseLevel(level)))
    perform(machine, cmd.OpenLease(LEASE, 10**6), cmd.Acquire("lock", 99, LEASE, False, 0, False, "", ""))
    for operation in (cmd.AdoptEntries("q/", True), *operations):
        apply_operation(machine, operation)
    return machine


def counted(machine: StateMachine) -> int:
    """Work out the size from scratch."""
    jobs = machine.coordination.queues.jobs.values()
    return (
        sum(machine.weights.key(item.stored_key) + len(item.value) for item in machine.items.values())
        + sum(JOB_BYTES + text_bytes(job.unique) + text_bytes(job.error) for job in jobs)
        + machine.weights.expiry * len(machine.coordination.leases.expiring)
    )


def state_of(machine: StateMachine) -> Any:
    machine.take_changes()
    rows = {name: data for name, data in machine.system_rows.items() if name != LIMIT_ROW}
    return dict(machine.items), machine.revision, machine.next_position, rows


def is_refusal(result: cmd.Result) -> bool:
    return isinstance(result, str) and result.startswith("DictFull: ")


@pytest.mark.slow
@settings(max_examples=100)
@given(_histories, st.integers(1, 4))
def test_the_size_is_a_function_of_the_state(history: list[cmd.Operation], together: int) -> None:
    """The running total equals a recount after every batch, after keys have expired, and in a snapshot."""
    machine = prepared()
    for start in range(0, len(history), together):
        perform(machine, *history[start : start + together])
        machine.take_changes()
        assert size_of(machine) == counted(machine) == size_of(reloaded(machine))
    apply_next(machine, cmd.encode(cmd.Tick(100)))
    assert size_of(machine) == counted(machine)


@pytest.mark.slow
@settings(max_examples=150)
@given(_histories, st.lists(_growing | _others, min_size=3, max_size=5))
def test_exactly_the_growth_past_the_limit_is_refused(history: list[cmd.Operation], tried: list[cmd.Operation]) -> None:
    """An operation that fits, or doesn't grow the dict, does what it does without a limit. With one byte less, it is
    refused and changes nothing, unless it only adds ttls or ends an attempt."""
    start = prepared(*history)
    before = state_of(start)
    for operation in tried:
        unlimited = reloaded(start)
        result = apply_operation(unlimited, operation)
        after = state_of(unlimited)
        growth = size_of(unlimited) - size_of(start)
        fitting = limit(reloaded(start), size_of(unlimited) if growth > 0 else 1)
        assert (apply_operation(fitting, operation), state_of(fitting)) == (result, after)

        # Count the existing keys to which the operation has added a TTL. That growth is never refused.
        old = {item.position for item in start.items.values()} - start.coordination.leases.expiring.keys()
        expiring = unlimited.coordination.leases.expiring
        ttls = sum(item.position in expiring and (key in start.items and start.items[key].position in old)
                   for key, item in unlimited.items.items())  # fmt: skip
        if growth > start.weights.expiry * ttls and not isinstance(operation, cmd.EndAttempt | cmd.EndLeases):
            tight = limit(reloaded(start), size_of(unlimited) - 1)
            assert is_refusal(apply_operation(tight, operation))
            assert state_of(tight) == before
        assert growth <= MOST_GROWTH * len(cmd.encode(operation))


def test_level_6_counts_less() -> None:
    """From feature level 6 on, keys and TTLs count for fewer bytes, and raising the level recounts the existing ones.
    Only an ASCII key counts less, because only that is kept in memory once.
    """
    timed = cmd.Expiring(cmd.Put(encode_key("key"), b"1"), 50, None)
    machine = prepared(timed, cmd.Put(encode_key("é"), b"1"), level=5)
    # Each key counts as: overhead + key + value (+ TTL).
    assert size_of(machine) == (300 + 8 + 1 + 500) + (300 + 6 + 1)
    apply_next(machine, cmd.encode(cmd.RaiseLevel(6)))
    machine.take_changes()
    assert size_of(machine) == size_of(reloaded(machine)) == (260 + 3 + 1 + 260) + (300 + 6 + 1)


def test_each_write_of_a_batch_is_judged_in_its_turn() -> None:
    """A refusal doesn't affect the other writes, and a delete makes room for the next one."""
    put = {key: cmd.Put(encode_key(key), encode("x" * 1000)) for key in "abc"}
    machine = limit(prepared(), 3000)
    assert [*map(is_refusal, perform(machine, *put.values()))] == [False, False, True]
    assert [*map(is_refusal, perform(machine, increment("n", 2**4000), cmd.Pop(put["a"].key), put["c"]))] == [1, 0, 0]


def test_the_limit_is_part_of_a_snapshot() -> None:
    """The dict's size limit is the smallest of the members' limits, survives a reload, and is gone if no member has
    one.
    """
    machine = limit(prepared(), 3000)
    machine.take_changes()
    assert reloaded(machine).max_bytes == 3000
    apply_next(machine, cmd.encode(cmd.SetLimits({})))
    machine.take_changes()
    assert reloaded(machine).max_bytes is machine.max_bytes is None


def test_ttls_and_errors_may_use_only_a_margin(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a dict that is over its limit, TTLs and job errors may use only a small margin. Beyond it, a new TTL is
    refused, and a job still fails, but with a shortened error.
    """
    # The margin has room for two TTLs.
    monkeypatch.setattr("replidict.fsm.size.limit.LEAST_MARGIN", 2 * prepared().weights.expiry)
    machine = limit(prepared(*map(increment, "abc"), cmd.PutJob("q/", b"1", 0, 0)), 10)
    assert [is_refusal(apply_operation(machine, cmd.Expire(encode_key(key), 50))) for key in "abc"] == [
        False,
        False,
        True,
    ]
    assert perform(machine, cmd.TakeJob("q/", 1, LEASE, False), cmd.EndAttempt(1, 0, "e" * 2000, fail=True)) == [1, 1]
    (job,) = machine.coordination.queues.jobs.values()
    assert (job.failed, job.error) == (True, "e" * SHORT_ERROR)


def test_many_queues_count_even_if_they_are_empty() -> None:
    """Thousands of empty queues count towards the dict's size, because they stay in memory until they are destroyed."""
    machine = prepared()
    assert size_of(machine) == 0
    perform(machine, *(cmd.AdoptEntries(f"{number}/", True, machine.revision) for number in range(2000)))
    assert size_of(machine) > 1_000_000
