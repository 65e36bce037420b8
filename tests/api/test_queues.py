"""Streams and queues on real nodes, for threads and for coroutines."""

import asyncio
import gc
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from replidict import (
    HistoryLost,
    LeaseLost,
    NotCommitted,
    OutcomeUnknown,
    Queue,
    ReplicatedDict,
    ReplidictError,
    TransactionConflict,
)
from replidict.api import streams
from replidict.calls import answers
from replidict.client.remote_copy import RemoteCopy
from replidict.fsm import commands as cmd
from replidict.local_copy.calls import Prepared
from replidict.local_copy.jobs import JobRequest
from replidict.local_copy.key_ranges import pairs_in_order
from replidict.local_copy.locks import HELD
from replidict.local_copy.waiting import Waiter
from replidict.local_copy.watch_history import Waiters
from replidict.testing import Cluster
from tests.support.aio import in_a_loop
from tests.support.clusters import Dict, cluster, standing_still, wait_until
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of


@pytest.fixture(scope="module")
def whole(dict_of_module: Dict) -> Dict:
    return dict_of_module


@pytest.fixture
def d(whole: Dict, request: pytest.FixtureRequest) -> Dict:
    """An empty part of the dict for each test."""
    return whole.sub(f"{request.node.name}/")


@pytest.fixture
def jobs(d: Dict) -> Queue[Any]:
    """A queue with one job, "x"."""
    found = d.queue("jobs/")
    found.put("x")
    return found


# -- queues ------------------------------------------------------------------------------------------------------------


def test_without_a_job_get_raises_empty(jobs: Queue[Any]) -> None:
    """If there is no job, `get` raises `queue.Empty`, at once or after the timeout. Jobs with a delay are not available
    until it is over, whether they were put or given back with it."""
    jobs.get().give_back(delay=3600)
    jobs.put("later", delay=3600)
    for arguments in ({"block": False}, {"timeout": 0.01}, {"timeout": 0}):
        with pytest.raises(queue.Empty):
            jobs.get(**arguments)
    jobs.put("now")
    with jobs.get(timeout=0) as job:
        assert job.value == "now"
    with pytest.raises(ValueError, match="non-negative"):
        jobs.get(timeout=-1)
    with pytest.raises(TypeError, match="the number of seconds to wait is timeout="):
        jobs.get(0.2)  # type: ignore[arg-type]
    assert len(jobs) == 2


def test_a_job_and_its_result_are_one_command(d: Dict, jobs: Queue[Any]) -> None:
    """If a worker has lost its job, a transaction that finishes the job writes nothing. Otherwise the commit also
    removes the job."""
    lost_job = jobs.get()
    # Deleting the job's key takes the job away from its worker.
    del d[next(iter(d))]
    wait_until(lost_job.lost.is_set, "the job is lost")
    with (
        pytest.raises(LeaseLost, match=f"job {lost_job.number} no longer belongs to this worker"),
        d.transaction() as t,
    ):
        t["result"] = 1
        lost_job.done(t)
    assert "result" not in d
    jobs.put("y")
    with jobs.get() as job, d.transaction() as t:
        t["result"] = 2
        job.done(t)
    assert dict(d) == {"result": 2}
    job.done()  # finishing it again does nothing


def test_a_job_goes_with_its_transaction_whichever_block_is_outside(d: Dict, jobs: Queue[Any]) -> None:
    """A job is finished if and only if its transaction is committed, even if the transaction's block is the outer one,
    or its conflict is caught in the job's block."""
    with d.transaction() as t, jobs.get() as job:
        t["result"] = job.value
        job.done(t)
    assert dict(d) == {"result": "x"}
    jobs.put("y")
    with jobs.get() as job, pytest.raises(TransactionConflict), d.transaction() as t:
        t["result"] += job.value
        write_concurrently(d.set, "result", "changed meanwhile")
        job.done(t)
    assert jobs.get(timeout=60).attempts == 2 and d["result"] == "changed meanwhile"


@pytest.mark.parametrize("error", [TransactionConflict, ZeroDivisionError])
def test_a_job_is_given_back_when_the_transaction_around_it_fails(
    d: Dict, jobs: Queue[Any], error: type[Exception]
) -> None:
    """If a transaction fails after `job.done(t)`, the job is available again at once, although the program still refers
    to the `Job`."""
    with pytest.raises(error), d.transaction() as t:
        with jobs.get() as job:
            t["count"] = t.get("count", 0) + 1
            job.done(t)
        # Either cause a conflict by writing "count", or raise `ZeroDivisionError`.
        write_concurrently(
            d.set, "count" if error is TransactionConflict else "other", 1 // (error is TransactionConflict)
        )
    again = jobs.get(block=False)
    assert again.attempts == 2 and again.number == job.number


@in_a_loop
async def test_a_job_is_given_back_when_its_commit_is_cancelled(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a task is cancelled while it commits `job.done(t)`, the job is available again, although the cancelled task's
    traceback still refers to the `Job`."""
    jobs = d.aio.queue("jobs/")

    async def work() -> None:
        async with d.aio.transaction() as t, jobs.get() as job:
            job.done(t)

    await jobs.put("x")
    task = asyncio.create_task(work())
    loop = asyncio.get_running_loop()
    # Hold back the transaction's commit, and cancel the task instead.
    monkeypatch.setattr(
        copy_of(d).proposals,
        "intercept",
        lambda write: type(write.operation) is cmd.Transact and bool(loop.call_soon(task.cancel)),
    )
    await asyncio.wait([task])
    assert (await jobs.get(block=False)).attempts == 2 and task.cancelled()


def test_a_job_ends_once(d: Dict, jobs: Queue[Any]) -> None:
    """A job that was given back can't be marked as done, and a job that is done can't be given back. Repeating the same
    call does nothing, and neither does the end of the job's `with` block."""
    with jobs.get() as job:
        job.give_back()
        job.give_back()
    with pytest.raises(LeaseLost, match="was given back before"):
        job.done()

    # An error in the block gives the job back, too.
    with pytest.raises(ZeroDivisionError), jobs.get() as job:
        raise ZeroDivisionError
    with pytest.raises(LeaseLost, match="was given back before"):
        job.done()
    jobs.put("y")  # the first job has a delay, because its work failed

    # A job that a transaction has finished stays finished, even if its block then raises an error.
    with pytest.raises(ZeroDivisionError), jobs.get() as job:
        with d.transaction() as t:
            job.done(t)
        raise ZeroDivisionError
    job.done()
    with pytest.raises(LeaseLost, match="was finished before"):
        job.give_back()
    assert len(jobs) == 1


def test_a_job_that_was_lost_unnoticed_is_not_given_back(jobs: Queue[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """If the cluster has already given the job to another worker, `give_back` raises `LeaseLost`, and so does every
    later call."""
    job = jobs.get()
    write = Waiter.write

    def write_too_late(waiter: Waiter, *arguments: Any) -> Any:
        # End the worker's lease behind its back, just before its own command.
        yield from write(waiter, Prepared(cmd.EndLeases([job._request.lease.id]), 16), 60)
        return (yield from write(waiter, *arguments))

    with monkeypatch.context() as patch, pytest.raises(LeaseLost, match=f"job {job.number} was lost to another worker"):
        patch.setattr(Waiter, "write", write_too_late)
        job.give_back(delay=3600)
    for later_call in (job.done, job.give_back):
        with pytest.raises(LeaseLost, match="was lost to another worker before"):
            later_call()
    assert jobs.get(timeout=60).attempts == 2


@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("second", ["done", "give_back"])
@pytest.mark.parametrize("first", ["done", "give_back"])
def test_the_end_of_a_job_can_be_repeated(
    jobs: Queue[Any], monkeypatch: pytest.MonkeyPatch, first: str, second: str, late: bool
) -> None:
    """After `done` or `give_back` has raised `OutcomeUnknown` but was applied, repeating the same call succeeds, and
    the other call raises `LeaseLost`. With `late`, the first command is applied only after the second call has
    begun."""
    job = jobs.get()
    write = Waiter.write
    unanswered = list[Any]()

    def write_without_answer(waiter: Waiter, *arguments: Any) -> None:
        # Keep the command instead of sending it, so that the test can apply it later.
        unanswered.append(arguments)
        raise OutcomeUnknown("no majority")

    def write_both(waiter: Waiter, *arguments: Any) -> Any:
        # Apply the kept command just before this one.
        yield from write(waiter, *unanswered.pop())
        return (yield from write(waiter, *arguments))

    monkeypatch.setattr(Waiter, "write", write_without_answer)
    with pytest.raises(OutcomeUnknown):
        getattr(job, first)()
    monkeypatch.setattr(Waiter, "write", write_both if late else write)
    if not late:
        # Apply the kept command now, before the second call.
        job._core.run(write, *unanswered.pop())
    with nullcontext() if first == second else pytest.raises(LeaseLost):
        getattr(job, second)()
    assert not unanswered and not job.lost.is_set()
    assert len(jobs) == (first == "give_back")


def test_a_job_that_may_have_been_given_back_is_not_removed(jobs: Queue[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """If the outcome of `give_back` is unknown, the end of the `with` block gives the job back, too."""
    with jobs.get() as job, monkeypatch.context() as patched:
        patched.setattr(Waiter, "write", Mock(side_effect=OutcomeUnknown("no majority")))
        with pytest.raises(OutcomeUnknown):
            job.give_back()
    assert jobs.get(timeout=60).value == "x"


@pytest.mark.slow
def test_workers_that_ask_again_and_again_hold_up_no_job(d: Dict) -> None:
    """Twelve workers poll a queue with a very short timeout, and each job is still done on its first attempt. A timeout
    that expires just as a worker gets a job doesn't count as an attempt."""
    jobs = d.queue("jobs/")
    attempts = list[int]()
    stop = threading.Event()

    def work() -> None:
        while not stop.is_set():
            with suppress(queue.Empty), jobs.get(timeout=0.02) as job:
                attempts.append(job.attempts)

    with ThreadPoolExecutor(12) as pool:
        workers = [pool.submit(work) for _ in range(12)]
        for number in range(20):
            jobs.put(number)
            wait_until(lambda: len(attempts) > number, "it is done")  # noqa: B023 -- called at once
        stop.set()
        assert [worker.result() for worker in workers] == [None] * 12
    assert attempts == [1] * 20


def test_a_job_that_could_not_be_removed_is_given_back(jobs: Queue[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """If a job can't be removed at the end of its block, it is given back. Otherwise its worker, which still refers to
    it, could wait for a job that it holds itself."""
    with monkeypatch.context() as patch, pytest.raises(OutcomeUnknown), jobs.get() as job:
        patch.setattr(type(job), "done", Mock(side_effect=NotCommitted("no majority")))
    with jobs.get(timeout=60) as retried:
        assert (retried.number, retried.attempts) == (job.number, 2)


@pytest.mark.needs_copy("it looks at the copy's table of waiting workers")
def test_a_job_that_goes_from_thread_to_thread(d: Dict, jobs: Queue[Any]) -> None:
    """If a job passes from one thread to another, its current holder learns that its key was removed."""
    first = jobs.get()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(jobs.get)
        wait_until(lambda: bool(copy_of(d).machine.coordination.queues.waiting), "it waits")
        first.give_back()
        second = waiting.result(60)
    d["something"] = 1  # by now, the node has forgotten the first request
    del d[f"jobs/{second.number:016}"]
    assert second.lost.wait(60)


def test_a_copy_that_is_behind_misses_no_imported_job(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """Jobs can be imported by writing their keys directly. A worker gets such jobs even if its local copy doesn't have
    them yet when it creates the queue."""
    d.update({f"jobs/{number:016}": number for number in (1, 2)})
    # Fake a copy that is behind: its first listing of keys is empty, at revision 0.
    views: list[Any] = [lambda *arguments: (0, [])]  # what the copy contains at first
    # Later listings are real.
    monkeypatch.setattr(answers, "pairs_in_order", lambda *a: views.pop()(*a) if views else pairs_in_order(*a))
    with d.queue("jobs/").get(timeout=60) as job:
        assert job.value == 1


@pytest.mark.parametrize("use", ["get", "put"])
def test_jobs_that_are_imported_while_a_queue_is_created_are_handed_out(
    d: Dict, monkeypatch: pytest.MonkeyPatch, use: str
) -> None:
    """If a job's key is written directly, just before the first `get` or `put` creates the queue, that imported job is
    still handed out first."""
    jobs = d.queue("jobs/")
    proposals = copy_of(d).proposals
    submit = proposals.submit

    def submit_after_import(write: Any, **options: Any) -> None:
        # Import the job just before the first command that is not the renewal of a lease.
        if not isinstance(write.operation, cmd.RenewLeases):
            monkeypatch.setattr(proposals, "submit", submit)
            d["jobs/0000000000000001"] = "imported"
        submit(write, **options)

    monkeypatch.setattr(proposals, "submit", submit_after_import)
    if use == "put":
        assert jobs.put("x") > 1
    with jobs.get(timeout=10) as job:
        assert job.value == "imported"


def test_a_job_that_nobody_refers_to_is_given_back(jobs: Queue[Any]) -> None:
    """If a worker drops a job without calling `done`, the job is given back."""
    jobs.get()
    gc.collect()
    assert jobs.get(timeout=60).attempts == 2


@pytest.mark.slow
def test_without_a_majority_get_raises_not_committed() -> None:
    """Without a majority, `get` raises `NotCommitted`: `queue.Empty` would mean that there is nothing to do."""
    with Cluster(3) as nodes:
        nodes[0].queue("jobs/").put("x")
        nodes.partition([0], [1, 2])
        wait_until(lambda: nodes[0].status().leader is None, "it has no leader")
        with pytest.raises(NotCommitted, match=r"no job of 'jobs/' was taken .* no majority"):
            nodes[0].queue("jobs/").get(timeout=0.1)


@pytest.mark.parametrize(
    "wrong",
    [
        lambda d: d.queue(""),
        lambda d: d.queue("q/", ttl=0),
        lambda d: d.queue("q/").put(1, priority=1.5),
        lambda d: d.queue("q/").put(1, delay=float("nan")),
        lambda d: d.stream("s/", keep=0),
        lambda d: d.stream("s/").follow(after=-1),
        lambda d: d.stream("s/").read(limit=-1),
    ],
)
def test_wrong_arguments_are_named(whole: Dict, wrong: Any) -> None:
    """An invalid argument of a queue or stream raises a `ValueError` that says what the argument must be."""
    with pytest.raises(ValueError, match="must be"):
        wrong(whole)


# -- streams -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_followers_on_all_nodes_see_each_entry_once(tmp_path: Path) -> None:
    """Concurrent appends to a stream leave no gap in the numbers. A reader on any node can begin after any entry, and
    gets all later entries once, in order."""
    count = 40
    with cluster(tmp_path) as nodes, ThreadPoolExecutor(8) as pool:
        numbers = pool.map(lambda n: nodes[n % 3].stream("audit/").append(n), range(count))
        for node, after in zip(nodes, (0, 7, 20), strict=True):
            with node.stream("audit/").follow(after) as entries:
                assert [next(entries).number for _ in range(after, count)] == [*range(after + 1, count + 1)]
                assert entries.next(timeout=0) is None
        assert sorted(numbers) == [*range(1, count + 1)]
        stream = nodes[0].stream("audit/")
        assert sorted(entry.value for entry in stream.read()) == [*range(count)]
        assert [entry.number for entry in stream.read(after=5, limit=3)] == [6, 7, 8]
        assert (stream.last, len(stream)) == (count, count)


@pytest.mark.needs_copy("it stops the copy in the middle of a log entry")
def test_a_follower_that_reads_an_entry_early_is_woken_for_the_next(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stream's reader may read a new entry before the node looks for readers to wake. The reader is still woken for
    the next entry."""
    stream = d.stream("s/")
    woken = threading.Event()
    taken = list[Any]()
    reader = streams.EntryReader(d._core, stream._prefix, None, woken.set)
    find = Waiters.find

    def read_first(waiters: Waiters, changes: Any, number: int) -> None:
        # Just once, let the reader take all entries before the node looks for readers to wake.
        monkeypatch.setattr(Waiters, "find", find)
        taken.extend(reader.take() for _ in range(3))
        woken.clear()
        find(waiters, changes, number)

    stream.append("a")
    assert woken.wait(60)
    monkeypatch.setattr(Waiters, "find", read_first)
    stream.append("b")
    assert taken == [(1, "a"), (2, "b"), None]
    stream.append("c")
    assert woken.wait(10)
    reader.cursor.close()


def test_a_slow_follower_gets_history_lost(d: Dict) -> None:
    """If a stream drops entries that a slow reader hasn't read, the reader gets `HistoryLost`, which says where it can
    continue. So does a reader that wants to begin after an entry that the stream never had."""
    stream = d.stream("s/", keep=2)
    with stream.follow() as entries:
        for n in range(5):
            stream.append(n)
        with pytest.raises(HistoryLost, match=r"entry 1 .* was removed before.* keep more") as lost:
            next(entries)
    assert lost.value.oldest == 4
    for after in (lost.value.oldest - 1, 0):  # 0 means from the oldest entry that is kept
        with stream.follow(after=after) as entries:
            assert next(entries).value == 3

    # A reader that begins with the oldest entry can fall behind, too.
    with stream.follow(after=0) as entries:
        for n in range(5):
            stream.append(n)
        if copy_of(d).prefixes is not None:  # this reader fetched its first page when it was opened
            assert [next(entries).number, next(entries).number] == [4, 5]
        with pytest.raises(HistoryLost, match=r"entry [46] .* was removed before"):
            next(entries)

    # The stream never had an entry 500.
    with stream.follow(after=500) as entries, pytest.raises(HistoryLost, match="after entry 500: its last"):
        next(entries)


def test_a_new_follower_skips_deleted_entries(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """`follow(after=0)` yields what `read` returns, wherever the gaps are. A follower that resumes is told of them, and
    so is one that misses a later entry."""
    monkeypatch.setattr(streams, "PAGE", 2)
    stream = d.stream("s/")
    stream.append(1)
    d.update({f"s/{n:016}": n for n in (2, 3, 4, 5, 6, 20, 21, 22)})
    d.delete_many([f"s/{n:016}" for n in (1, 3, 5, 20, 22)])
    with stream.follow(after=0) as entries:
        stream.append(23)
        d.delete(f"s/{stream.append(24):016}")
        assert [next(entries).value for _ in range(5)] == [2, 4, 6, 21, 23]
        with pytest.raises(HistoryLost, match="entry 24 "):
            next(entries)
    with stream.follow(after=2) as entries, pytest.raises(HistoryLost, match=r"was deleted.*follow\(after=3\)$"):
        next(entries)


def test_a_new_follower_is_told_if_its_backlog_is_cleared(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """The stream's counter doesn't show that, nor does it while `keep` is removing keys."""
    monkeypatch.setattr(streams, "PAGE", 2)
    stream = d.stream("s/")
    for n in range(3):
        stream.append(n)
    with stream.follow(after=0) as entries:
        assert [next(entries).value, next(entries).value] == [0, 1]
        d.clear()
        with pytest.raises(HistoryLost, match="entry 3 "):
            entries.next(timeout=60)


def test_a_follower_passes_the_numbers_that_a_restore_skips(tmp_path: Path) -> None:
    """`keep` has dropped none of them."""
    with ReplicatedDict(tmp_path / "old") as old:
        old.stream("s/").append("read")
        old.stream("s/").append("unread")
        old.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "new")
    with ReplicatedDict(tmp_path / "new") as new, new.stream("s/").follow(after=1) as entries:
        new.stream("s/").append("new")
        assert [next(entries).value for _ in range(2)] == ["unread", "new"]


def test_a_new_follower_reads_imported_entries_with_many_gaps(d: Dict) -> None:
    """A stream doesn't record so many gaps, and `keep` spares those entries. What it drops after them is reported."""
    numbers = list(range(1, 220, 2))
    d.update({f"s/{n:016}": n for n in numbers})
    stream = d.stream("s/", keep=1)
    stream.append("dropped")
    with stream.follow(after=0) as entries:
        stream.append("kept")
        assert [next(entries).number for _ in numbers] == numbers
        with pytest.raises(HistoryLost, match=r"entry 220 .* keep more"):
            next(entries)


def test_numbers_are_not_given_again_after_a_restore(d: Dict, whole: Dict, tmp_path: Path) -> None:
    """After a restore, a stream doesn't reuse the numbers of the entries that were lost. A reader that had read such an
    entry gets `HistoryLost`, and other readers skip the gap."""
    stream = d.stream("s/", keep=2)
    stream.append("a")
    whole.backup(tmp_path / "backup")
    stream.append("lost")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "restored")
    with ReplicatedDict[Any, Any](tmp_path / "restored", timeout=60) as restored_dict:
        name = stream._prefix
        restored = restored_dict.stream(name, keep=2)
        assert restored.append("b") > 2
        assert [entry.value for entry in restored.read()] == ["a", "b"] and len(restored) == 2
        with restored.follow(after=0) as entries:
            assert [next(entries).value, next(entries).value, entries.next(timeout=0)] == ["a", "b", None]
        with restored.follow(after=2) as entries, pytest.raises(HistoryLost, match="after a restore") as lost:
            next(entries)
        assert lost.value.oldest == restored.last
        restored.append("c")
        assert [entry.value for entry in restored.read()] == ["b", "c"]


def test_a_closed_follower_ends(d: Dict) -> None:
    """Closing a stream's reader ends its iteration, even if another thread is waiting in it."""
    stream = d.stream("s/")
    stream.append("x")
    entries = stream.follow(after=0)
    seen: list[Any] = []
    reader = threading.Thread(target=lambda: seen.extend(entries))
    reader.start()
    wait_until(lambda: "after 1" in repr(entries), "it has read the first")
    entries.close()
    reader.join(60)
    assert not reader.is_alive() and [each.value for each in seen] == ["x"]


def test_imported_entries_are_counted_at_once(d: Dict) -> None:
    """Keys that were copied from elsewhere can be used as a stream or as a queue. The first use decides which."""
    for prefix in ("s/", "q/"):
        d.update({f"{prefix}{number:016}": number for number in (3, 4)})
    assert (len(d.queue("q/")), d.stream("s/").last, len(d.stream("s/"))) == (2, 4, 2)
    assert d.stream("s/").append("new") == 5
    with pytest.raises(ReplidictError, match="are a stream, not a queue"):
        d.queue("s/").put(1)
    assert len(d.stream("s/")) == 3


def test_an_imported_stream_is_followed_in_linear_time(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stream's reader looks up each imported entry by its key, without listing all entries."""
    d.update({f"s/{number:016}": number for number in (1, 2, 3)})
    with d.stream("s/").follow(after=0) as entries:
        with monkeypatch.context() as patch:
            patch.setattr(streams, "entries_of", Mock(side_effect=AssertionError))
            patch.setattr("replidict.calls.entries.entries_of", Mock(side_effect=AssertionError))
            assert [next(entries).value for _ in range(3)] == [1, 2, 3]
        assert entries.next(timeout=0) is None


def test_numbers_that_an_import_skips_are_not_missed(d: Dict) -> None:
    """If imported entries have gaps between their numbers, a stream's reader skips the gaps. That also works under a
    prefix that has not been used as a stream before."""
    stream = d.stream("s/")
    stream.append("first")
    with stream.follow() as entries:
        for prefix in ("s/", "imported/"):
            d.update({f"{prefix}{number:016}": number for number in (5, 9)})
        assert [next(entries).value, next(entries).value, entries.next(timeout=0)] == [5, 9, None]
    with d.stream("imported/").follow(after=0) as entries:
        assert [next(entries).value, next(entries).value, entries.next(timeout=0)] == [5, 9, None]


def test_entries_that_are_imported_later(d: Dict) -> None:
    """Workers and stream readers that are already waiting get entries that are imported by writing their keys. Later
    entries are numbered after the imported ones."""
    jobs = d.queue("q/")
    audit = d.stream("s/")
    with pytest.raises(queue.Empty):
        jobs.get(timeout=0.1)
    assert audit.append("first") == 1
    with audit.follow() as entries, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(jobs.get)
        d.update({f"{prefix}{number:016}": number for prefix in ("q/", "s/") for number in (2, 3)})
        assert [next(entries).value, next(entries).value] == [2, 3]
        with waiting.result() as job, jobs.get(timeout=60) as other:
            assert (job.value, other.value) == (2, 3)
    assert jobs.put("x") > 3 and (audit.append("x"), len(jobs)) == (4, 1)


# -- coroutines --------------------------------------------------------------------------------------------------------


@in_a_loop
async def test_coroutines_have_the_same(d: Dict) -> None:
    """Queues, streams and `job.done` in transactions work for coroutines, too. A cancelled `get` takes no job."""
    a = d.aio
    jobs = a.queue("jobs/")
    stream = a.stream("s/", keep=10)
    waiting = asyncio.ensure_future(jobs.get())
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting

    # Job "a" is finished by its block, and "b" by a transaction. Job "c" fails, is given back, and is then done.
    first = await jobs.put("a")
    assert [await jobs.put(name) for name in "bc"] == [first + 1, first + 2]
    async with jobs.get(timeout=60) as job:
        assert job.value == "a"
    job = await jobs.get(timeout=60)
    async with a.transaction() as t:
        t["result"] = job.value
        job.done(t)
    with pytest.raises(ZeroDivisionError):
        async with jobs.get(timeout=60) as job:
            raise ZeroDivisionError
    job = await jobs.get(timeout=60)
    assert (job.value, job.attempts) == ("c", 2)
    await job.give_back()
    await (await jobs.get(timeout=60)).done()
    assert len(d.queue("jobs/")) == 0 and await a.get("result") == "b"
    with pytest.raises(queue.Empty):
        await jobs.get(block=False)

    # A stream can be followed with `async for`.
    async with stream.follow() as entries:
        await stream.append("x")
        async for entry in entries:
            assert entry == (1, "x")
            break
        assert await entries.next(timeout=0) is None


def test_a_job_ends_only_in_a_transaction_of_its_own_dict(d, tmp_path):
    """Anything else is refused, as is a timeout that would be ignored. The job and both dicts stay as they were."""
    jobs = d.queue("jobs/")
    jobs.put("job")
    job = jobs.get()
    with pytest.raises(TypeError, match="is not a transaction"):
        job.done(d)
    with d.transaction() as t, pytest.raises(ValueError, match="give the timeout to the transaction"):
        jobs.put("another", t, timeout=1)
    with ReplicatedDict(tmp_path / "other") as other:
        with other.transaction() as t, pytest.raises(ReplidictError, match="a transaction of another dict"):
            job.done(t)
        assert not other
    with pytest.raises(TypeError, match="must be a str or an exception"):
        job.fail(404)
    assert len(jobs) == 1
    job.done()
    assert len(jobs) == 0


def test_a_first_put_that_times_out_while_creating_the_queue_has_put_nothing(tmp_path):
    """Whether the queue was created is unknown, but the job was never sent. So the caller may put it again."""
    with ReplicatedDict(tmp_path / "own", timeout=60) as d:
        d["k"] = 1
        jobs = d.queue("jobs/")
        with pytest.MonkeyPatch.context() as patch, pytest.raises(NotCommitted, match="nothing was done"):
            patch.setattr(Waiter, "write", Mock(side_effect=OutcomeUnknown("no answer")))
            jobs.put("job")
        jobs.put("job")
        assert len(jobs) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_cancelled", [False, True], ids=["granted", "cancelled in the same entry"])
def test_a_request_is_never_granted_without_its_job(d: Dict, monkeypatch: pytest.MonkeyPatch, is_cancelled) -> None:
    """The thread that has called `get` may look at its request between any two steps of the node's thread."""
    jobs = d.queue("q/")
    jobs.put("opens the lease")
    jobs.get().done()
    first = jobs.put("first")
    jobs.put("second")
    granted_with = []

    def set_attribute(request, name, value):
        if name == "answer" and value is HELD:
            granted_with.append(request.job)
        object.__setattr__(request, name, value)

    monkeypatch.setattr(JobRequest, "__setattr__", set_attribute)
    proposals = copy_of(d).proposals
    with ThreadPoolExecutor() as threads:
        with standing_still(d):
            taking = threads.submit(jobs.get)
            wait_until(lambda: copy_of(d).locks.open and proposals.queued, "the request is queued")
            if is_cancelled:
                queued = proposals.queued
                threads.submit(jobs.cancel, first)
                wait_until(lambda: proposals.queued > queued, "the cancellation is queued")
        job = taking.result()
    if is_cancelled and job.value == "first":  # a program's two writes may reach its node one after the other
        assert isinstance(copy_of(d), RemoteCopy) and job.lost.wait(60)
    else:
        assert job.value == ("second" if is_cancelled else "first")
        job.done()
    assert None not in granted_with and granted_with
