"""However much is due, one log entry ends only a piece of it, and the same piece on every node."""

import zlib
from itertools import chain
from random import Random
from typing import get_args

import pytest
from msgspec.structs import fields

from replidict.fsm import commands as cmd
from replidict.fsm import coordination
from replidict.fsm.loaded_state import LoadedState
from replidict.fsm.queues import key_of
from replidict.fsm.values.codec import encode, encode_key
from tests.support.state_machine import Log, apply_next, batch, perform, reloaded
from tests.support.storage import put

PER_ENTRY_MAX = 4


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(coordination, "PER_ENTRY_MAX", PER_ENTRY_MAX)


def at_level(level=4):
    log = Log()
    apply_next(log.machine, cmd.encode(cmd.RaiseLevel(level)))
    return log


def acquire(name, request, lease):
    return cmd.Acquire(name, request, lease, False, 0, True, "", "")


def expiring_keys(count):
    return [cmd.Expiring(put(f"s/{number}", 1), 10, None) for number in range(count)]


def leased_keys(count):
    return [cmd.OpenLease(1, 10), *(cmd.Expiring(put(f"s/{number}", 1), None, 1) for number in range(count))]


def leases(count):
    return [cmd.OpenLease(number, 10) for number in range(count)]


def locks(count):
    return [cmd.OpenLease(1, 10), *(acquire(f"lock {number}", number, 1) for number in range(count))]


def workers(count):
    return [cmd.OpenLease(1, 10), *(cmd.TakeJob("s/", number + 1, 1, True) for number in range(count))]


def delayed_jobs(count):
    return [cmd.PutJob("s/", encode(1), 0, 10) for _ in range(count)]


def filled(operations, level=4):
    log = at_level(level)
    for operation in operations:
        log.perform(operation)
    return log


def drain(log, milliseconds):
    """Tick until nothing is left to do. Returns how many rows of keys, and how many named rows, each `Tick` changed."""
    changes = [log.tick(milliseconds)]
    while log.machine.coordination.needs_tick:
        changes.append(log.tick(milliseconds))
    return [(len(each.rows), len(each.system_rows.keys() - {"clock"})) for each in changes]


def leftover_rows(log):
    """Return the names of the system rows for leases, locks, jobs and deadlines."""
    return [
        name for name in log.machine.system_rows if name.partition(":")[0] not in ("clock", "level", "token", "series")
    ]


@pytest.mark.parametrize("fill", [expiring_keys, leased_keys, leases, locks, workers, delayed_jobs])
def test_a_tick_ends_one_piece(fill):
    """From feature level 4 on, a `Tick` changes at most `PER_ENTRY_MAX` rows, and further ones end the rest. The result
    is the same as at level 3, where a single `Tick` ends everything.
    """
    log = filled(fill(30))
    at_level_3 = filled(fill(30), level=3)
    assert max(chain(*drain(log, 10))) <= PER_ENTRY_MAX
    assert len(drain(at_level_3, 10)) == 1
    assert not log.machine.coordination.clock.deadlines and not leftover_rows(log)
    assert log.map == at_level_3.map
    assert log.machine.coordination.expired == at_level_3.machine.coordination.expired


@pytest.mark.parametrize("fill", [leased_keys, leases, locks, workers])
def test_leases_are_revoked_in_pieces(fill):
    """`EndLeases` removes only a limited number of rows per batch, even if the batch repeats it ten times. It returns
    None until everything has ended.
    """
    log = filled(fill(30))
    end = cmd.EndLeases(list(range(30)))
    while perform(log.machine, *[end] * 10)[-1] is None:
        changes = log.machine.take_changes()
        assert 0 < len(changes.system_rows) <= 2 * PER_ENTRY_MAX and len(changes.rows) <= 2 * PER_ENTRY_MAX
    log.machine.take_changes()
    assert not log.map and not leftover_rows(log)


@pytest.mark.parametrize("clear", [cmd.Clear(), cmd.DeletePrefix("s/")])
@pytest.mark.parametrize("fill", [expiring_keys, delayed_jobs])
def test_clearing_leaves_rows_to_later_ticks(fill, clear):
    """Clearing removes all keys and jobs at once. Later `Tick` entries delete their system rows a few at a time, even
    after a restart.
    """
    log = filled(fill(30))
    assert log.perform(clear) == 30
    assert not log.changes.system_rows
    for _ in range(2):
        state = log.machine.coordination
        assert (log.map, state.clock.deadlines, state.queues.count("s/")) == ({}, set(), 0)
        log.reload()
    assert max(chain(*drain(log, 0))) <= 2 * PER_ENTRY_MAX
    assert not leftover_rows(log)


def test_lowering_keep_clears_the_old_entries():
    """Appending to a long stream with a small `keep` removes the old entries in one mass deletion, not row by row."""
    log = filled([cmd.Append("s/", encode(number), None) for number in range(30)])
    assert log.perform(cmd.Append("s/", encode(30), 2)) == 31
    assert list(log.map.values()) == [29, 30]
    assert (len(log.changes.rows), len(log.changes.deleted)) == (1, 29)


def test_no_lock_and_no_job_waits_for_a_backlog_of_keys():
    """Keys that are due earlier don't delay the end of a lease, or of a job's delay."""
    # 30 keys expire at the time 10. At 20, lease 1 ends, and the job's delay is over.
    log = filled([*expiring_keys(30), cmd.OpenLease(1, 20), cmd.OpenLease(2, 900), cmd.PutJob("q/", encode(1), 0, 20)])
    # Request 1 holds the lock with lease 1, and request 2 waits for it. Request 3 waits for the job.
    perform(log.machine, acquire("x", 1, 1), acquire("x", 2, 2), cmd.TakeJob("q/", 3, 2, True))
    log.tick(20)
    assert list(log.machine.coordination.locks.by_name["x"].holders) == [2]
    assert list(log.machine.coordination.queues.held) == [3]


def test_a_lease_that_is_partly_removed_stays_ended():
    """An expired lease whose keys are still being removed can't be renewed or used, and its worker gets no job. Its
    lock passes on only after its last key is gone.
    """
    # Lease 1 has 30 keys, holds the lock, and expires at the time 10. Lease 2 waits for the lock. Requests 3 and 4 wait
    # for a job, with the leases 1 and 2.
    log = filled([*leased_keys(30), cmd.OpenLease(2, 900), acquire("x", 1, 1), acquire("x", 2, 2)])
    perform(log.machine, cmd.TakeJob("q/", 3, 1, True), cmd.TakeJob("q/", 4, 2, True))
    log.tick(10)
    log.reload()
    assert log.perform(cmd.RenewLeases([1])) == 0
    assert log.perform(cmd.Expiring(put("more", 1), None, 1)).startswith("LeaseLost")
    log.perform(cmd.PutJob("q/", encode(1), 0, 0))
    state = log.machine.coordination
    while len(log.map) > 1:  # until only the job's key is left
        assert list(state.locks.by_name["x"].holders) == [1]
        log.tick(10)
    drain(log, 10)
    assert list(state.locks.by_name["x"].holders) == [2]
    assert [(job.request, job.attempts) for job in state.queues.jobs.values()] == [(4, 1)]


@pytest.mark.parametrize("fill", [expiring_keys, leased_keys])
def test_no_write_acts_on_an_overdue_key(fill):
    """To a write, a key is gone when its time is over, even if no `Tick` has removed it yet."""
    log = filled(fill(30))
    log.tick(10)  # all 30 keys are due, but this removes only the first few
    assert log.perform(cmd.IncrementExpiring(encode_key("s/29"), encode(5), encode(0), 10)) == encode(5)
    assert log.perform(cmd.Add(encode_key("s/28"), encode(2))) is True
    assert log.perform(cmd.Expire(encode_key("s/27"), 900)) is False
    read = [(encode_key("s/26"), log.machine.items["s/26"].revision)]
    assert log.perform(cmd.Transact(read, [put("other", 1)])) == [encode_key("s/26")]
    assert log.perform(cmd.Put(b"\xc1", encode(1))).startswith("EncodingError")  # a malformed key
    drain(log, 10)
    assert log.map == {"s/29": 5, "s/28": 2}


def test_every_operation_names_its_keys():
    """Every operation with a bytes field that may be a key overrides `named_keys`. Otherwise it could act on a key that
    has expired but is not removed yet.
    """
    for kind in get_args(cmd.Operation):
        if any("bytes" in str(field.type) and field.name not in ("value", "verifier") for field in fields(kind)):
            assert kind.named_keys is not cmd._Operation.named_keys, kind


def test_a_writer_can_not_outrun_expiry():
    """If each write adds more keys than a `Tick` removes, the dict still doesn't grow."""
    log = at_level()
    for turn in range(20):
        log.tick(10 * turn)
        log.perform(cmd.Transact([], [cmd.Expiring(put(f"{turn} {number}", 1), 1, None) for number in range(30)]))
        assert len(log.map) <= 60


def test_keys_are_hidden_only_ahead_of_the_last_piece():
    """`hide_expired` hides keys ahead of a `Tick` only if that single `Tick` will remove all of them."""
    log = filled(expiring_keys(PER_ENTRY_MAX + 1))
    assert not log.machine.hide_expired(10) and log.machine.count() == PER_ENTRY_MAX + 1
    log.tick(10)
    assert log.machine.hide_expired(10) and log.machine.count() == 0


@pytest.mark.parametrize("fill", [leased_keys, delayed_jobs])
def test_nothing_is_hidden_ahead_of_a_backlog_of_leases_or_jobs(fill):
    """A linearizable read would otherwise go ahead, although more has expired than is hidden."""
    log = filled([*fill(30), cmd.Expiring(put("k", 1), 10, None)])
    assert not log.machine.hide_expired(10)


def test_any_tick_or_write_expires_overdue_keys_once():
    """A `Tick` with an earlier time goes on with the backlog, and a key that a write names twice counts only once."""
    log = filled(expiring_keys(30))
    log.tick(10)
    log.tick(0)
    log.perform(cmd.Transact([], [cmd.Delete(encode_key("s/29"))] * 2))
    assert log.machine.coordination.expired == 30 - len(log.map) == 2 * PER_ENTRY_MAX + 1


def test_revoking_an_ended_lease_needs_no_further_piece():
    """It succeeds even if its batch may remove nothing more."""
    log = filled(leased_keys(30))
    assert perform(log.machine, cmd.EndLeases([1]), cmd.EndLeases([2])) == [None, 0]


def test_clearing_forgets_a_job_with_a_lease_once():
    """A key that is both a job and leased leaves nothing behind."""
    log = filled([*delayed_jobs(30), cmd.OpenLease(1, 10), cmd.Expiring(put(key_of("s/", 31), 1), None, 1)])
    assert log.perform(cmd.Clear()) == 31
    drain(log, 10)
    assert not leftover_rows(log)


def test_a_snapshot_drops_the_changes_that_were_not_stored():
    """No row of the replaced state is written on top of the snapshot."""
    machine = at_level().machine
    perform(machine, *locks(1), *delayed_jobs(30), cmd.Clear())
    machine.restore(LoadedState([], [], index=9, revision=0, next_position=0))
    assert not machine.take_changes().system_rows


def random_operation(rng):
    key = f"s/{rng.randrange(40)}"
    lease = rng.randrange(4)
    request = rng.randrange(1, 10**9)
    choices = {
        8: cmd.Expiring(put(key, 1), rng.choice((None, 20, 300)), rng.choice((None, lease))),
        4: cmd.PutJob("s/", encode(1), rng.randrange(2), rng.choice((0, 0, 30))),
        2: cmd.OpenLease(lease, rng.choice((10, 100))),
        1.5: cmd.TakeJob("s/", request, lease, True),
        1.4: acquire(rng.choice("xy"), request, lease),
        1: cmd.Expire(encode_key(f"s/{rng.randrange(1, 30):016}"), 20),
        0.5: cmd.RenewLeases([lease]),
        0.3: cmd.EndLeases([lease, rng.randrange(4)]),
        0.2: rng.choice((cmd.Clear(), cmd.DeletePrefix("s/"), cmd.DeletePrefix("s/0"))),
    }
    return rng.choices(list(choices.values()), list(choices))[0]


@pytest.mark.parametrize("seed", range(10))
def test_all_nodes_end_the_same_pieces(seed):
    """Results and state don't depend on when a node stores its changes, hides keys, or is restarted."""
    rng = Random(seed)
    log = at_level()
    restarting = at_level().machine
    now = 0
    sequence = 0
    for _ in range(300):
        if rng.random() < 0.15:
            now += rng.choice((0, 5, 40))
            command = cmd.encode(cmd.Tick(now))
            restarting.hide_expired(now + rng.randrange(5))
        else:
            sequence += 1
            command = batch(sequence, *(random_operation(rng) for _ in range(3)), acknowledged=sequence - 1)
        assert apply_next(log.machine, command) == apply_next(restarting, command)
        log.machine.take_changes()
        if rng.random() < 0.1:
            restarting.take_changes()
            assert restarting.digest() == log.machine.digest()
            restarting = reloaded(restarting, rng)
    log.machine.take_events()
    drain(log, now + 10**6)
    log.perform(cmd.Clear())
    drain(log, now + 10**6)
    assert not leftover_rows(log)


@pytest.mark.parametrize(
    ("level", "checksum"), [(3, 2634065889), (4, 2941609379), (5, 1922228149), (6, 610959952), (7, 1088288165)]
)
def test_leases_and_locks_end_as_in_the_released_versions(level, checksum):
    """Members of different releases apply the same log, so they must agree on the order and the size of each piece.
    The checksums of all results and digests were recorded with 0.9.0."""
    rng = Random(level)
    log = at_level(level)
    now = 0
    found = 0
    for _ in range(200):
        results = perform(log.machine, *(random_operation(rng) for _ in range(4)))
        if rng.random() < 0.3:
            now += rng.choice((0, 10, 40))
            apply_next(log.machine, cmd.encode(cmd.Tick(now)))
        changed_keys = [row.key for row in log.machine.take_changes().rows]
        found = zlib.crc32(repr((results, changed_keys, log.machine.digest())).encode(), found)
        if rng.random() < 0.03:
            log.reload()
    assert found == checksum
