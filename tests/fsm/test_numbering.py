"""From level 8 on, no job's number is given twice, and a destroyed stream's numbers go on."""

from itertools import count
from random import Random

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm import numbering
from replidict.fsm.coordination import PER_ENTRY_MAX
from replidict.fsm.queues import NUMBER_LIMIT, key_of, number_in
from replidict.fsm.size.total import size_of
from replidict.fsm.values.codec import encode
from replidict.storage.schema import later_number
from tests.support.state_machine import Log, apply_next, perform, reloaded
from tests.support.storage import put
from tests.support.tiers import EFFORT


def log_at(level):
    log = Log()
    apply(log, cmd.RaiseLevel(level))
    return log


def apply(log, command):
    apply_next(log.machine, cmd.encode(command))
    log.machine.take_changes()


def job(prefix):
    return cmd.PutJob(prefix, encode(0), 0, 0)


def entry(prefix, keep=None):
    return cmd.Append(prefix, encode(0), keep)


def destruction(machine, prefix):
    series = machine.coordination.queues.series[prefix]
    numbers = [number for key in machine.items if (number := number_in(prefix, key))]
    return cmd.DestroyEntries(prefix, series.jobs, numbers, series.last)


def destroy(log, prefix):
    assert log.perform(destruction(log.machine, prefix)) is True


@pytest.mark.parametrize(("level", "expected"), [(7, [1, 1, 1, 1]), (8, [1, 2, 3, 4])])
def test_one_counter_serves_all_queues(level, expected):
    """It outlasts `destroy` and a snapshot, and streams don't use it."""
    log = log_at(level)
    numbers = [log.perform(job("a/")), log.perform(job("b/"))]
    assert log.perform(entry("s/")) == 1
    destroy(log, "b/")
    log.reload()
    numbers += [log.perform(job("b/")), log.perform(job("c/"))]
    assert numbers == expected


@pytest.mark.parametrize("has_recovered", [False, True])
def test_no_number_from_before_the_rise_is_given_again(has_recovered):
    """That includes the numbers of a destroyed queue, which one transaction has given out after a recovery."""
    log = log_at(7)
    log.perform(job("gone/"))
    if has_recovered:
        apply(log, cmd.Tick(0, later_number(0)))
    log.perform(cmd.Transact([], [cmd.Enqueue(job("gone/"))] * 50))
    highest = log.machine.coordination.queues.series["gone/"].last
    destroy(log, "gone/")
    apply(log, cmd.RaiseLevel(8))
    log.reload()
    assert highest < log.perform(job("new/")) < NUMBER_LIMIT


@pytest.mark.parametrize("level", [7, 8])
def test_the_counter_passes_imported_jobs(level):
    """It doesn't matter whether they came before the rise."""
    log = log_at(level)
    log.perform(put(key_of("imported/", 500), 0))
    log.perform(cmd.AdoptEntries("imported/", True))
    apply(log, cmd.RaiseLevel(8))
    assert log.perform(job("other/")) == 501
    log.perform(put(key_of("imported/", 700), 0))
    assert log.perform(job("other/")) == 701


def test_one_queue_cannot_use_up_the_numbers_of_the_others():
    """Whatever number a program chooses, the other queues go on with valid and distinct numbers."""
    log = log_at(8)
    log.perform(job("own/"))
    for chosen in (numbering.CHOSEN_MAX, NUMBER_LIMIT - 1):
        log.perform(put(key_of("own/", chosen), 0))
    log.perform(job("own/"))
    assert [log.perform(job(prefix)) - numbering.CHOSEN_MAX for prefix in ("a/", "b/")] == [1, 2]


def test_a_queue_can_be_destroyed_while_others_are_busy():
    """Their jobs raise its numbers, but are no reason to list its entries again."""
    log = log_at(8)
    log.perform(job("quiet/"))
    listed = destruction(log.machine, "quiet/")
    perform(log.machine, *[job("busy/")] * (PER_ENTRY_MAX + 1), job("quiet/"))
    assert perform(log.machine, listed) == [True]
    assert {key.partition("/")[0] for key in log.map} == {"busy"}


@pytest.mark.parametrize(("level", "expected"), [(7, 1), (8, 4)])
def test_a_destroyed_stream_goes_on(level, expected):
    """That outlasts a snapshot, and a queue with the same prefix. `keep` doesn't count the old numbers."""
    log = log_at(level)
    for _ in range(3):
        log.perform(entry("s/"))
    destroy(log, "s/")
    log.perform(job("s/"))
    destroy(log, "s/")
    log.reload()
    assert [log.perform(entry("s/", keep=2)) for _ in range(3)] == [expected, expected + 1, expected + 2]
    assert [*log.map] == [key_of("s/", expected + 1), key_of("s/", expected + 2)]


def test_the_streams_that_were_destroyed_last_are_remembered(monkeypatch):
    """A stream that is destroyed again counts as the newest, also after a snapshot."""
    monkeypatch.setattr(numbering, "DESTROYED_KEPT", 3)
    log = log_at(8)
    for prefix in "abcad":
        log.perform(entry(prefix))
        destroy(log, prefix)
        log.machine = reloaded(log.machine, Random(0))
    assert [log.perform(entry(prefix)) for prefix in "abcd"] == [3, 1, 2, 2]


def test_short_lived_queues_and_streams_leave_a_bounded_state(monkeypatch):
    """Queues leave one row in all. Each remembered stream has a row whose size doesn't depend on its prefix."""
    monkeypatch.setattr(numbering, "DESTROYED_KEPT", 10)
    log = log_at(8)
    rows_before = len(log.machine.system_rows)
    for number in range(100):
        prefix = f"{'long' * 100}{number}/"
        for _ in range(2):
            log.perform(job(prefix) if number % 2 else entry(prefix, keep=1))
        destroy(log, prefix)
    rows = log.machine.system_rows.copy()
    assert len(rows) == rows_before + 1 + 10 and size_of(log.machine) == 0
    assert max(len(name) + len(data) for name, data in rows.items()) < 100


@pytest.mark.parametrize("seed", range(10 * EFFORT))
def test_members_agree_across_the_rise_snapshots_and_recoveries(seed, monkeypatch):
    """A member that loads a snapshot before each step has the same results and digests as one that never stops. From
    the rise on, each job gets a higher number than all earlier ones."""
    monkeypatch.setattr(numbering, "DESTROYED_KEPT", 2)
    random = Random(seed)
    log = log_at(7)
    lock_tokens = count(2**40, 2**20)
    highest = 0
    for step in range(90):
        other = Log()
        other.machine = reloaded(log.machine, random)
        queue = random.choice(["q/", "r/"])
        stream = random.choice(["s/", "t/", "u/", "v/"])
        old_entry = put(key_of(stream, random.randint(1, 5)), 0)
        destructions = [destruction(log.machine, each) for each in sorted(log.machine.coordination.queues.series)]
        if step == 30 or random.random() < 0.02:
            command = cmd.RaiseLevel(8) if step == 30 else cmd.Tick(0, next(lock_tokens))
            apply(log, command)
            apply(other, command)
        else:
            operation = random.choice([job(queue), entry(stream, keep=1)] * 3 + [old_entry, *destructions])
            result = log.perform(operation)
            assert other.perform(operation) == result
            if isinstance(operation, cmd.PutJob):
                assert step < 30 or result > highest
                highest = max(highest, result)
        assert other.machine.digest() == log.machine.digest()
