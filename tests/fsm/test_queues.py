"""Streams and queues in the state machine, compared with a simple model."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict.fsm import commands as cmd
from replidict.fsm.queues import NUMBER_LIMIT, UNSEEN, key_of
from replidict.fsm.values.codec import encode, encode_key
from tests.support.state_machine import Log, perform, reloaded
from tests.support.storage import put

PREFIX = "jobs/"
LEASES = [1, 2]
TTL = 50_000


class Model:
    """A queue without any optimizations: it searches all jobs for every answer."""

    def __init__(self) -> None:
        self.now = 0
        self.last = 0
        self.jobs: dict[int, dict[str, int]] = {}
        self.line: list[tuple[int, int]] = []  # (request, lease)
        self.ends: dict[int, int] = {}

    def holder(self, request: int) -> int | None:
        return next((number for number, job in self.jobs.items() if job["request"] == request), None)

    def settle(self) -> None:
        while self.line and (free := self.free()):
            request, lease = self.line.pop(0)
            self.jobs[free[0]].update(request=request, lease=lease, attempts=self.jobs[free[0]]["attempts"] + 1)

    def free(self) -> list[int]:
        free = [n for n, job in self.jobs.items() if not job["request"] and job["due"] <= self.now]
        return sorted(free, key=lambda n: (self.jobs[n]["priority"], n))

    def put(self, priority: int, rest: int) -> int:
        self.last += 1
        due = self.now + rest if rest else 0
        self.jobs[self.last] = {"priority": priority, "due": due, "request": 0, "lease": 0, "attempts": 0}
        self.settle()
        return self.last

    def take(self, request: int, lease: int, wait: bool) -> bool | str | None:
        if lease not in self.ends:
            return "LeaseLost"
        if self.holder(request) is None and request not in dict(self.line):
            self.line.append((request, lease))
            self.settle()
            if self.holder(request) is None and not wait:
                self.line.pop()
                return False
        return None if request in dict(self.line) else True

    def end(self, request: int, rest: int | None) -> bool | None:
        number = self.holder(request)
        if number is None:
            known = request in dict(self.line)
            self.line = [each for each in self.line if each[0] != request]
            return False if known else None
        job = self.jobs[number]
        if rest == UNSEEN:
            job["attempts"] -= 1
            rest = 0
        if rest is None:
            rest = [0, 0, 1000, 2000, 4000, 8000, 16000, 32000][job["attempts"]] if job["attempts"] < 8 else 60_000
        job.update(request=0, lease=0, due=self.now + rest if rest else 0)
        return True

    def close(self, leases: list[int]) -> None:
        for lease in leases:
            if self.ends.pop(lease, None) is not None:
                held = [job["request"] for job in self.jobs.values() if job["lease"] == lease]
                for request in held + [request for request, of in self.line if of == lease]:
                    self.end(request, None)
        self.settle()

    def back(self, request: int, rest: int | None) -> bool | None:
        result = self.end(request, rest)
        self.settle()
        return result

    def finish(self, request: int, number: int, alone: bool) -> bool | str:
        if self.holder(request) != number:
            return "LeaseLost"
        del self.jobs[number]
        return True

    def remove(self, number: int) -> bool:
        return self.jobs.pop(number, None) is not None

    def lease(self, lease: int, opens: bool) -> None:
        if opens:
            self.ends[lease] = self.now + TTL
        else:
            self.close([lease])

    def tick(self, milliseconds: int) -> None:
        self.now += milliseconds
        self.close([lease for lease, end in self.ends.items() if end <= self.now])

    def reload(self) -> None:
        pass


REQUESTS = st.integers(1, 5)
STEPS = st.one_of(
    st.tuples(st.just("put"), st.integers(-1, 1), st.sampled_from([0, 0, 0, 700])),
    st.tuples(st.just("take"), REQUESTS, st.sampled_from(LEASES), st.booleans()),
    st.tuples(st.just("back"), REQUESTS, st.sampled_from([None, 0, 300, UNSEEN])),
    st.tuples(st.just("finish"), REQUESTS, st.integers(1, 6), st.booleans()),
    st.tuples(st.just("remove"), st.integers(1, 6)),
    st.tuples(st.just("lease"), st.sampled_from(LEASES), st.booleans()),
    st.tuples(st.just("tick"), st.sampled_from([100, 1500, TTL])),
    st.tuples(st.just("reload")),
)


@pytest.mark.slow
@settings(max_examples=300)
@given(steps=st.lists(STEPS, max_size=40))
def test_a_queue_does_what_its_model_does(steps: list[tuple[Any, ...]]) -> None:
    """Jobs are granted to waiting requests by priority and number. They are given back when their worker's lease ends,
    can be delayed, and are finished once. A state machine that was saved and loaded behaves in the same way."""
    log = Log()
    model = Model()
    for lease in LEASES:
        log.perform(cmd.OpenLease(lease, TTL))
        model.ends[lease] = TTL
    for kind, *given_ in steps:
        assert _answer(log, kind, given_) == getattr(model, kind)(*given_), (kind, given_)
        queues = log.machine.coordination.queues
        there = {job.number: (job.request, job.attempts, job.lease) for job in queues.jobs.values()}
        assert there == {n: (job["request"], job["attempts"], job["lease"]) for n, job in model.jobs.items()}
        assert [*queues.waiting] == [request for request, _ in model.line]
        assert queues.count(PREFIX) == len(model.jobs) == len(log.map)


def _answer(log: Log, kind: str, given_: list[Any]) -> object:
    arguments: Any = (kind, *given_)
    result: cmd.Result = None
    match arguments:
        case "put", priority, rest:
            result = log.perform(cmd.PutJob(PREFIX, encode(0), priority, rest))
        case "take", request, lease, wait:
            result = log.perform(cmd.TakeJob(PREFIX, request, lease, wait))
        case "back", request, rest:
            result = log.perform(cmd.GiveBackJob(request, rest))
        case "finish", request, number, alone:
            finish = cmd.FinishJob(encode_key(key_of(PREFIX, number)), request)
            result = log.perform(finish if alone else cmd.Transact([], [finish]))
            result = result if isinstance(result, str) else True
        case "remove", number:
            result = log.perform(cmd.Delete(encode_key(key_of(PREFIX, number))))
        case "lease", lease, opens:
            log.perform(cmd.OpenLease(lease, TTL) if opens else cmd.EndLeases([lease]))
        case "tick", milliseconds:
            log.tick(log.machine.coordination.clock.now + milliseconds)
        case _:
            log.reload()
    return result.partition(":")[0] if isinstance(result, str) else result


ENTRIES = st.sampled_from([1, 2, 3, 9, NUMBER_LIMIT - 1]).map(lambda number: encode_key(key_of(PREFIX, number)))
OPERATIONS = st.one_of(
    st.builds(cmd.PutJob, st.just(PREFIX), st.just(encode(0)), st.sampled_from([0, 0, -1]), st.sampled_from([0, 0, 5])),
    st.builds(cmd.TakeJob, st.just(PREFIX), REQUESTS, st.just(1), st.booleans()),
    st.builds(cmd.GiveBackJob, REQUESTS, st.sampled_from([0, UNSEEN])),
    st.builds(cmd.Put, ENTRIES, st.just(encode(0))),
    st.builds(cmd.Delete, ENTRIES),
    ENTRIES.map(lambda key: cmd.Transact([], [cmd.Delete(key), cmd.Put(key, encode(1))])),
    st.sampled_from([cmd.AdoptEntries(PREFIX, True), cmd.DeletePrefix(PREFIX), cmd.Clear()]),
)


@pytest.mark.slow
@settings(max_examples=500)
@given(batches=st.lists(st.lists(OPERATIONS, min_size=1, max_size=3), max_size=12))
def test_a_restart_finds_the_same_jobs(batches: list[list[cmd.Operation]]) -> None:
    """After any queue operations, a reloaded state has the same jobs, although most jobs have no row of their own. That
    includes jobs whose keys a program has stored directly.
    """
    machine = Log().machine
    perform(machine, cmd.OpenLease(1, TTL))
    for batch in batches:
        perform(machine, *batch)
        machine.take_changes()
        assert reloaded(machine).coordination.queues.jobs == machine.coordination.queues.jobs


def test_an_ordinary_job_has_no_row() -> None:
    """Of three new jobs, only the one with a non-default priority gets a system row."""
    log = Log()
    for priority in (0, 1, 0):
        log.perform(cmd.PutJob(PREFIX, encode(0), priority, 0))
    log.machine.take_changes()
    assert [name for name in log.machine.system_rows if name.startswith("job:")] == ["job:2"]


def test_a_stream_keeps_the_newest_and_never_repeats_a_number() -> None:
    """Numbers go on after entries were removed, by `keep` or all at once, and after a restart."""
    log = Log()

    def append(keep: int | None = None) -> cmd.Result:
        return log.perform(cmd.Append("s/", encode("x"), keep))

    assert [append() for _ in range(5)] == [1, 2, 3, 4, 5]
    assert append(keep=3) == 6 and [*log.map] == [key_of("s/", n) for n in (4, 5, 6)]
    assert len({change.revision for change in log.changes.rows}) == 1, "one change"
    log.perform(cmd.DeletePrefix("s/"))
    log.reload()
    assert append(keep=3) == 7 and [*log.map] == [key_of("s/", 7)]
    log.perform(put(key_of("s/", 8), "by hand"))
    assert append() == 9 and log.map[key_of("s/", 8)] == "by hand"


def test_gaps_between_imported_entries_do_not_count() -> None:
    """`keep` counts a stream's entries, not its numbers, so a gap between imported entries removes none too early.
    Imported entries with very many gaps are never trimmed, because searching the gaps would block every node.
    """
    # Two entries with one large gap, and 150 entries with a gap after each. `kept` includes the first new entry.
    for numbers, kept in (([7, 2**20], 3), ([10**14 + 10**6 * n for n in range(150)], 151)):
        log = Log()
        for number in numbers:
            log.perform(put(key_of("p/", number), number))
        log.perform(cmd.AdoptEntries("p/", False))
        assert log.perform(cmd.Append("p/", encode("new"), 3)) == numbers[-1] + 1  # keep=3
        assert len(log.map) == kept
        for _ in range(3):
            log.perform(cmd.Append("p/", encode("new"), 3))
        assert len(log.map) == (3 if kept == 3 else kept - 1 + 3)


def test_only_keys_that_are_new_since_a_revision_are_searched() -> None:
    """`AdoptEntries` with a revision finds all entries that were stored after that revision, even among
    other changes.
    """
    log = Log()
    for key in ("a", "b", "c"):
        log.perform(put(key, 0))
    seen = log.machine.revision
    for key in (key_of("p/", 1), "b", key_of("p/", 2), "c", "d"):
        log.perform(put(key, 0))
    log.perform(cmd.AdoptEntries("p/", True, seen))
    assert log.machine.coordination.queues.count("p/") == 2
    log.perform(cmd.AdoptEntries("q/", True, log.machine.revision))
    assert log.machine.coordination.queues.count("q/") == 0


def test_entries_that_were_imported_are_taken_over() -> None:
    """Imported entries become entries of the stream or jobs of the queue, and new ones get higher numbers."""
    for kind in ("stream", "queue"):
        log = Log()
        for number in (7, 12):
            log.perform(put(key_of("p/", number), number))
        # These keys only resemble entries.
        for other in ("p/other", "p/1766592000000000", key_of("p/", 0)):
            log.perform(put(other, 0))
        if kind == "stream":
            assert log.perform(cmd.AdoptEntries("p/", False)) is True
            log.perform(put("p/9999999999999999", 0))  # stored later, so it doesn't affect the numbers
            assert log.perform(cmd.Append("p/", encode(0), None)) == 13
            assert log.perform(cmd.Append("p/", encode(0), 3)) == 14 and key_of("p/", 7) not in log.map
        else:
            log.perform(cmd.OpenLease(1, TTL))
            assert log.perform(cmd.AdoptEntries("p/", True)) is True
            assert log.perform(cmd.TakeJob("p/", 5, 1, False)) is True
            assert log.perform(cmd.AdoptEntries("p/", True)) is False  # the queue exists already
            assert Counter(job.number for job in log.machine.coordination.queues.jobs.values()) == {7: 1, 12: 1}
            assert log.perform(cmd.PutJob("p/", encode(0), 0, 0)) == 13
