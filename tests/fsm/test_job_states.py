"""Failed jobs, limits, unique names, transactions and destroying, in the state machine from feature level 4 on."""

import sys
import tracemalloc

import msgspec
import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.coordination import PER_ENTRY_MAX
from replidict.fsm.queues import GIVEN_BACK, OUT_OF_TIME, OVERWRITTEN, REMOVED, TOO_SLOW, TRIED_MAX, WORKER_DIED, key_of
from replidict.fsm.size.total import size_of
from replidict.fsm.values.codec import encode, encode_key
from tests.support.line_interrupts import interrupt_at_line
from tests.support.state_machine import Log, apply_next, perform
from tests.support.storage import put

Q = "q/"
VALUE = encode("x")
TTL = 10**9
PUT = cmd.PutJob(Q, VALUE, 0, 0)


def new_log(level=4):
    log = Log()
    apply_next(log.machine, cmd.encode(cmd.RaiseLevel(level)))
    log.perform(cmd.OpenLease(1, TTL))
    return log


def take(request, max_attempts=0, limit_ms=0, lease=1):
    return cmd.TakeLimitedJob(Q, request, lease, True, max_attempts, limit_ms)


def take_as(request, worker, max_attempts=0):
    return cmd.TakeJobAs(Q, request, 1, True, max_attempts, 0, worker)


def unique(name):
    return cmd.PutUniqueJob(Q, VALUE, 0, 0, name)


def finish(number, request):
    return cmd.FinishJob(encode_key(key_of(Q, number)), request)


def transaction(*entries, writes=(), checks=()):
    return cmd.Transact(list(checks), [*writes, *map(cmd.Enqueue, entries)])


def jobs(log):
    """Return the state, attempts and error of each job, as a restarted node would find them."""
    log.reload()
    return [(job.state, job.attempts, job.error) for job in log.machine.coordination.queues.jobs.values()]


@pytest.mark.parametrize("error", ["ValueError: no", GIVEN_BACK, WORKER_DIED, OUT_OF_TIME])
def test_a_job_fails_after_exactly_max_attempts(error):
    """A job fails after `max_attempts` attempts, whether they end with an error, are given back, lose their worker or
    time out. It is not handed out again until it is retried.
    """
    log = new_log()
    log.perform(PUT)
    for attempt in (1, 2, 3):
        log.perform(cmd.OpenLease(2, TTL))
        assert log.perform(take(attempt, 3, 500, lease=2)) is True
        log.tick(log.machine.coordination.clock.now + 499)
        assert jobs(log)[0][:2] == ("running", attempt)
        if error == OUT_OF_TIME:
            log.tick(log.machine.coordination.clock.now + 1)
        else:
            ends = {GIVEN_BACK: cmd.GiveBackJob(attempt, 0), WORKER_DIED: cmd.EndLeases([2])}
            log.perform(ends.get(error, cmd.EndAttempt(attempt, None, error)))
        log.tick(log.machine.coordination.clock.now + 60_000)
    assert log.perform(take(9)) is None and jobs(log) == [("failed", 3, error)]
    assert [log.perform(cmd.RetryJob(Q, 1)) for _ in range(2)] == [True, False]
    assert jobs(log) == [("running", 1, None)]  # the waiting request 9 has got it


def test_an_idle_worker_that_dies_uses_up_no_attempt():
    """A job that is only reserved for a waiting worker uses no attempt if that worker dies. The attempt and its time
    limit begin with `StartJob`.
    """
    log = new_log()
    log.perform(cmd.OpenLease(2, TTL))
    # Requests 1 and 2 wait, each allowing one attempt of 500 ms. The job is reserved for request 1, whose lease ends.
    for operation in (take(1, 1, 500, lease=2), take(2, 1, 500), PUT, cmd.EndLeases([2])):
        log.perform(operation)
        log.reload()
    log.tick(5000)

    # Request 2 starts the attempt at the time 5000, and can do so only once.
    assert [log.perform(cmd.StartJob(2, 1, 500)) for _ in range(2)] == [True, False]
    log.tick(5499)
    assert jobs(log) == [("running", 1, None)]
    log.tick(5500)
    assert jobs(log) == [("failed", 1, OUT_OF_TIME)]


def test_the_backoff_doubles_up_to_a_minute():
    """A job that is given back is free at once after its first attempt, and then after 1, 2, 4, ... seconds."""
    log = new_log()
    for operation in (PUT, take(1), cmd.GiveBackJob(1, None)):
        log.perform(operation)
    for seconds in (1, 2, 4, 8, 16, 32, 60, 60):
        assert log.perform(take(1)) is True
        log.perform(cmd.GiveBackJob(1, None))
        due = log.machine.coordination.clock.now + 1000 * seconds
        log.tick(due - 1)
        assert jobs(log)[0][0] == "delayed"
        log.tick(due)


def test_the_backoff_after_any_number_of_attempts_needs_little_memory():
    """A token may import a job with so many attempts that computing `2**attempts` would stop every node."""
    log = new_log()
    log.perform(transaction(writes=[put(key_of(Q, 1), "x"), cmd.ImportJob(Q, 1, 0, 0, 10**8, False, None, None)]))
    log.perform(take(1))
    tracemalloc.start()
    try:
        assert log.perform(cmd.GiveBackJob(1, None)) is True
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 10**7


@pytest.mark.parametrize(
    ("operation", "reason"),
    [
        (cmd.CancelJob(Q, 1), REMOVED),
        (transaction(writes=[cmd.RemoveJob(Q, 1)]), REMOVED),
        (cmd.Clear(), REMOVED),
        (put(key_of(Q, 1), "new"), OVERWRITTEN),
        (PUT, TOO_SLOW),
        (finish(1, 7), None),
        (transaction(writes=[finish(1, 7)]), None),
        (cmd.GiveBackJob(7, 0), None),
    ],
)
def test_a_worker_can_tell_a_lost_job_from_one_that_it_has_ended(operation, reason):
    """The reason for a loss is kept. In neither case can the worker finish the job once another one may have it."""
    log = new_log()
    for each in (PUT, take(7, limit_ms=500), operation):
        log.perform(each)
    log.tick(500)
    log.perform(take(8))
    assert log.machine.coordination.queues.taken_away.get(7) == reason
    assert all("LeaseLost" in log.perform(each) for each in (finish(1, 7), transaction(writes=[finish(1, 7)])))


@pytest.mark.parametrize("worker", [0, 20])
def test_no_job_goes_to_a_worker_whose_lease_has_run_out(monkeypatch, worker):
    """If many leases end at once, some are removed only by a later `Tick`. Their workers get no job meanwhile."""
    monkeypatch.setattr("replidict.fsm.coordination.PER_ENTRY_MAX", 2)
    log = new_log(5)
    overdue = cmd.TakeJobAs(Q, 2, 3, True, 0, 0, worker)
    for operation in (cmd.OpenLease(2, 100), cmd.OpenLease(3, 200), PUT, take(1), overdue, take_as(3, 30)):
        log.perform(operation)
    log.tick(200)
    for operation in (PUT, cmd.PassJob(1, 0, "no", 10)):
        log.perform(operation)
    queues = log.machine.coordination.queues
    assert ([*queues.waiting], [*queues.held]) == ([2], [3])


def holder(log):
    """Return the request that has the only job, as a restarted node would find it."""
    log.reload()
    return next(iter(log.machine.coordination.queues.held), None)


def test_a_job_is_passed_to_each_waiting_worker_once_per_attempt():
    """When a worker passes a job on, the job goes to another waiting worker that hasn't tried it. Workers that have
    never passed a job on are preferred. Once all have tried, it is delayed. Skipped workers keep their place for other
    jobs."""
    log = new_log(5)
    # Request 1 gets the job, and 2 to 5 wait. The requests 2, 3 and 5 are from workers 10 and 20, which have passed
    # jobs on before.
    for operation in (PUT, take(1), take_as(2, 10), take_as(3, 20), take(4), take_as(5, 20)):
        log.perform(operation)
    # `request` passes the job on as `worker`, and the request `following` gets it.
    for request, worker, following in ((1, 10, 4), (4, 30, 3)):
        assert log.perform(cmd.PassJob(request, 500, "no", worker)) is True
        assert holder(log) == following and jobs(log) == [("running", 1, "no")]  # state, attempts, error
    log.perform(cmd.PassJob(3, 500, "nor I", 20))
    assert jobs(log) == [("delayed", 1, "nor I")]

    # Request 2 was skipped, and gets the next job.
    log.perform(PUT)
    assert holder(log) == 2


def test_ever_new_workers_do_not_pass_a_job_on_for_ever():
    """If new workers keep passing a job on, its attempt ends after `TRIED_MAX` of them, and the job's list of workers
    that have tried it is cleared.
    """
    log = new_log(5)
    log.perform(PUT)
    log.perform(take(1, 1))  # request 1, which allows one attempt
    # Each worker starts the job, and passes it on to a new one that waits.
    for request in range(1, TRIED_MAX + 2):
        log.perform(cmd.StartJob(request, 1, 0))
        log.perform(take(request + 1, 1))
        assert log.perform(cmd.PassJob(request, None, "no", request)) is True
    assert jobs(log) == [("failed", 1, "no")]
    assert [job.tried for job in log.machine.coordination.queues.jobs.values()] == [()]


def test_a_late_error_does_not_replace_that_of_a_later_attempt():
    """`SetJobError` for attempt 1 takes effect only after that attempt has ended and before the next one begins."""
    log = new_log(5)
    late = cmd.SetJobError(Q, 1, 1, "late")
    steps = [PUT, take(1), cmd.GiveBackJob(1, 0), take(2), cmd.EndAttempt(2, 0, "second"), cmd.CancelJob(Q, 1)]
    results = [(log.perform(step), log.perform(late))[1] for step in steps]  # try it after each step
    assert results == [False, False, True, False, False, False]


def test_at_level_4_the_rows_are_those_of_its_release():
    """At feature level 4, the rows of jobs and waiting workers have exactly the fields that the release of that level
    writes. Members of different releases compare digests of these rows.
    """
    log = new_log()
    for operation in (PUT, take(5, 3), take(6, 3)):
        log.perform(operation)
    rows = [
        msgspec.msgpack.decode(row) for name, row in log.machine.system_rows.items() if name[:4] in ("job:", "wait")
    ]
    assert sorted(rows, key=len) == [[Q, 1, 1, True], [Q, 1, 0, 0, 1, 5, 1, 3, False, False, None, None]]


def test_a_unique_name_is_free_once_its_job_has_ended():
    """Putting a job with a unique name returns the existing job's number until that job has ended. A job has also ended
    if it has failed, or if the same transaction finishes it.
    """
    log = new_log()
    assert [log.perform(unique(name)) for name in "aab"] == [1, 1, 2]
    # Job 1 is running, so its name is still taken.
    log.perform(take(1))
    revision = log.machine.revision
    assert log.perform(unique("a")) == 1 and log.perform(transaction(unique("a"))) == revision

    # A transaction finishes job 1, and adds job 3 under its name. Then job 2 fails, which frees the name "b".
    log.perform(transaction(unique("a"), unique("a"), writes=[finish(1, 1)]))
    log.perform(take(2))
    log.perform(cmd.EndAttempt(2, 0, "no", fail=True))
    assert [log.perform(unique(name)) for name in "ab"] == [3, 4]

    # Once job 2 is retried and job 4 is cancelled, the name "b" means job 2 again.
    assert log.perform(cmd.RetryJob(Q, 2)) and log.perform(cmd.CancelJob(Q, 4)) and log.perform(unique("b")) == 2


def test_entries_share_the_fate_of_their_transaction():
    """Jobs and stream entries that a transaction adds get the same revision as its other writes. If the transaction is
    refused for any reason, none of them is added.
    """
    log = new_log()
    append = cmd.Append("s/", VALUE, 2)
    before = dict(log.machine.system_rows)
    # Three refusals: a failed check, finishing a job that is not held, and appending to a queue.
    assert log.perform(transaction(PUT, checks=[(encode_key("k"), 7)])) == [encode_key("k")]
    assert "LeaseLost" in log.perform(transaction(PUT, writes=[finish(1, 1)]))
    assert "a queue, not a stream" in log.perform(transaction(PUT, cmd.Append(Q, VALUE, None), writes=[put("k", 1)]))
    assert not log.map and log.machine.system_rows == before

    # This one succeeds, with revision 1. The stream keeps only its last two entries.
    assert log.perform(transaction(PUT, append, append, PUT, append, writes=[put("k", 1)])) == 1
    assert sorted(log.map) == ["k", key_of(Q, 1), key_of(Q, 2), key_of("s/", 2), key_of("s/", 3)]
    assert {item.revision for item in log.machine.items.values()} == {1}
    # Adding entries needs level 4, even inside a fence.
    assert cmd.Fenced("lock", 1, transaction(PUT)).needed_level() == 4


@pytest.mark.parametrize(("level", "left"), [(9, [1, 4]), (10, [4])])
def test_a_name_removes_all_jobs_that_have_it(level, left):
    """Below level 10, failed jobs stay. After a retry, two jobs that have not failed may share a name."""
    log = new_log(level)
    for _ in range(2):
        perform(log.machine, unique("a"), take(1), cmd.EndAttempt(1, 0, "no", fail=True))
    perform(log.machine, unique("a"), unique("b"), cmd.RetryJob(Q, 2))
    assert [log.perform(cmd.RemoveJob(Q, "a")) for _ in range(2)] == [True, False]
    assert list(log.map) == [key_of(Q, number) for number in left]


def test_a_transaction_removes_jobs_before_it_adds_its_own():
    """It replaces a named job in one revision. If it has a conflict, the job stays."""
    log = new_log(9)
    log.perform(unique("a"))
    writes = [cmd.Enqueue(unique("a")), cmd.RemoveJob(Q, "a"), cmd.RemoveJob(Q, 1)]
    assert log.perform(transaction(writes=writes, checks=[(encode_key("k"), 1)])) == [encode_key("k")]
    assert list(log.map) == [key_of(Q, 1)]
    assert log.perform(transaction(writes=writes)) == 2
    assert list(log.map) == [key_of(Q, 2)]


def test_a_number_removes_an_imported_job_but_none_of_another_queue():
    """An entry counts before its queue exists. A number of 17 digits must not spell the key of a nested queue."""
    log = new_log(9)
    perform(log.machine, put(key_of(Q, 7), "imported"), cmd.PutJob(Q + "1", VALUE, 0, 0))
    assert [log.perform(cmd.RemoveJob(Q, number)) for number in (7, 10**16 + 1)] == [True, False]
    assert list(log.map) == [key_of(Q + "1", 1)]


def test_a_downtime_ends_delays_and_ttls_but_spares_leases_and_time_limits():
    """After a `Resume`, whoever holds a lease or a job has exactly the time that was left, also after a restart."""
    log = new_log(9)
    leased = cmd.Expiring(put("leased", 1), None, 2)
    perform(log.machine, cmd.OpenLease(2, 900), leased, cmd.Expiring(put("mortal", 1), 900, None))
    perform(log.machine, PUT, take(1, limit_ms=500), cmd.PutJob(Q, VALUE, 0, 900))
    log.tick(100)
    apply_next(log.machine, cmd.encode(cmd.Resume(5100, skipped_ms=5000)))
    assert "mortal" not in log.map
    for now, first_state in ((5499, "running"), (5500, "waiting"), (5899, "waiting")):
        log.tick(now)
        assert [state for state, _, _ in jobs(log)] == [first_state, "waiting"]
        assert "leased" in log.map
    log.tick(5900)
    assert "leased" not in log.map


def test_a_prefix_is_a_queue_or_a_stream():
    """An operation for the other kind is refused, and changes nothing, even after a restart."""
    log = new_log(5)
    log.perform(cmd.Append(Q, VALUE, None))
    log.reload()
    for_jobs = [PUT, take(1), cmd.RetryJob(Q, 1), cmd.CancelJob(Q, 1), cmd.DestroyEntries(Q, True, [1], 1)]
    for_jobs += [transaction(PUT, writes=[put("k", 1)])]
    for_jobs += [cmd.RemoveJob(Q, "name"), transaction(writes=[put("k", 1), cmd.RemoveJob(Q, 1)])]
    for_jobs += [transaction(writes=[put("k", 1), cmd.ImportJob(Q, 1, 0, 0, 0, False, None, None)])]
    for operation in for_jobs:
        assert "a stream, not a queue" in log.perform(operation)
        assert not log.changes.rows and not log.changes.system_rows


def test_a_prefix_need_not_be_ascii():
    """Its entries have the same size as after a restart, so all members agree on when the dict is full."""
    log = new_log(6)
    append = cmd.Append("é/", VALUE, 1)
    for operation in (append, append, transaction(append), cmd.PutJob("ü/", VALUE, 0, 0)):
        log.perform(operation)
        size = log.machine.item_bytes
        log.reload()
        assert log.machine.item_bytes == size


def test_a_job_is_found_only_under_its_own_prefix():
    """A number of 17 digits doesn't reach into a queue whose prefix ends with a digit."""
    log = new_log()
    log.perform(cmd.PutJob("q/1", VALUE, 0, 0))
    assert log.perform(cmd.CancelJob(Q, 10**16 + 1)) is False and len(log.map) == 1


def test_an_import_without_its_entry_adds_no_job():
    """`ImportJob` only describes a key that the same transaction stores."""
    log = new_log()
    state = cmd.ImportJob(Q, 1, 0, 0, 0, False, None, None)
    assert [log.perform(transaction(writes=writes)) for writes in ([state], [put("k", 1), state])] == [0, 1]
    assert jobs(log) == []


def test_a_transaction_trims_streams_in_pieces(monkeypatch):
    """Each append may remove one old entry, and all of them together `PER_ENTRY_MAX` more."""
    monkeypatch.setattr("replidict.fsm.queue_operations.PER_ENTRY_MAX", 3)
    log = new_log()
    log.perform(transaction(*[cmd.Append("s/", VALUE, None)] * 10, *[cmd.Append("s/", VALUE, 1)] * 2))
    assert min(log.map) == key_of("s/", 6)


@pytest.mark.parametrize("limit", [1, 1000], ids=["in bulk", "one by one"])
def test_jobs_count_towards_a_quota_until_they_are_removed(monkeypatch, limit):
    """A quota for all keys uses as many bytes as the dict, including the jobs' names and errors."""
    monkeypatch.setattr("replidict.fsm.coordination.PER_ENTRY_MAX", limit)
    log = new_log(6)
    log.perform(cmd.SetQuota(Q, 10**6, False))
    sizes = []
    for operation in (PUT, unique("é"), PUT, take(1), cmd.EndAttempt(1, 0, "error"), cmd.DeletePrefix(Q)):
        log.perform(operation)
        sizes.append(log.machine.coordination.queues.text_bytes)
        assert log.machine.quotas.accounts[Q].used_bytes == size_of(log.machine)
    assert sizes == [0, 204, 204, 204, 414, 0]


def test_a_job_may_expire_just_when_its_delay_ends():
    """It is removed, and no worker gets it."""
    log = new_log()
    for operation in (cmd.PutJob(Q, VALUE, 0, 500), cmd.Expire(encode_key(key_of(Q, 1)), 500), take(1)):
        log.perform(operation)
    log.tick(500)
    assert jobs(log) == [] and holder(log) is None


def test_another_thread_never_sees_a_negative_count():
    """That would make `len` fail. It counts before the queue exists, and at each line of a failed job's removal."""
    machine = new_log().machine
    queues = machine.coordination.queues
    counts = {queues.count(Q)}

    def count_at(line):
        number, _, _ = perform(machine, PUT, take(1), cmd.EndAttempt(1, 0, fail=True))
        return interrupt_at_line(
            line,
            work=lambda: machine.remove(key_of(Q, number)),
            handler=lambda: counts.update([queues.count(Q), *queues.indexes[Q].counts()]),
        )

    line = 0
    while count_at(line):
        line += 1
    assert counts == {0, 1}


def test_a_worker_cannot_finish_a_value_that_it_never_saw():
    """If the key of a running job is overwritten, even in the same batch, the job is handed out again."""
    for writes in ([put(key_of(Q, 1), "new")], [cmd.Update([(encode_key(key_of(Q, 1)), encode("new"))])]):
        log = new_log()
        assert "LeaseLost" in perform(log.machine, PUT, take(1), *writes, finish(1, 1))[-1]
        log.machine.take_changes()
        assert log.map == {key_of(Q, 1): "new"} and jobs(log) == [("waiting", 0, None)]


def test_below_level_4_the_rows_are_those_of_the_previous_release():
    """At feature level 3, the rows of jobs, waiting workers and streams have exactly the fields that the release of
    that level writes. Members of different releases compare digests of these rows.
    """
    log = new_log(3)
    for operation in (PUT, *(cmd.TakeJob(Q, request, 1, True) for request in (5, 6)), put(key_of(Q, 1), "new")):
        log.perform(operation)
    log.perform(cmd.Append("s/", VALUE, None))

    def rows(*names):
        return [msgspec.msgpack.decode(log.machine.system_rows[name]) for name in names]

    assert rows("job:1", "waiting:6", "series:s/") == [[Q, 1, 0, 0, 1, 5, 1], [Q, 1, 1], [1, 1, False, [], 0]]
    log.perform(cmd.EndLeases([1]))
    assert rows("job:1") == [[Q, 1, 0, 0, 1, 0, 0]]


def test_time_limits_end_in_pieces():
    """One `Tick` fails at most `PER_ENTRY_MAX` jobs that have run out of time. The next `Tick` fails the rest."""
    log = new_log()
    perform(log.machine, *(each for n in range(1, PER_ENTRY_MAX + 6) for each in (PUT, take(n, 1, 500))))
    log.machine.take_changes()
    log.machine.take_events()
    for failed in (PER_ENTRY_MAX, PER_ENTRY_MAX + 5):
        log.tick(500)
        assert len(log.machine.coordination.queues.indexes[Q].failed) == failed


def steps_with(count):
    """Return how many lines and calls it takes to count, put and take jobs in a queue with `count` jobs. Half of them
    have failed, and would otherwise be first in line."""
    log = new_log()
    machine = log.machine
    queues = log.machine.coordination.queues
    failing = (each for _ in range(count // 2) for each in (PUT, take(1), cmd.EndAttempt(1, 0, "no", fail=True)))
    perform(machine, *failing, *(unique(str(n)) for n in range(count // 2)))
    perform(machine, cmd.OpenLease(1, TTL))
    machine.take_changes()
    machine.digest()
    steps = 0

    def trace(frame, event, argument):
        nonlocal steps
        steps += 1
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        counts = queues.indexes[Q].counts()
        found = perform(machine, unique("0"), unique("new"), take(2, 3), finish(count // 2 + 1, 2))
    finally:
        sys.settrace(before)
    assert counts == (count // 2, 0, 0, count // 2) and found == [count // 2 + 1, count + 1, True, True]
    return steps


@pytest.mark.exhaustive
def test_a_long_queue_costs_no_more_than_a_short_one():
    """Counting, unique names and taking a job take the same steps with 100,000 jobs as with 100."""
    assert steps_with(100_000) == steps_with(100)
