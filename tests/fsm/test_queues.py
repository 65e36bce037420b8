"""Streams and queues in the state machine, compared with a simple model."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.queues import GAPS_AT_MOST, LOST_AT_MOST, NUMBER_LIMIT, UNSEEN, is_numbered, key_of, number_in
from replidict.fsm.values.codec import encode, encode_key
from tests.support.state_machine import Log, apply_next, perform
from tests.support.storage import put
from tests.support.tiers import EFFORT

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


def random_step(rng, model):
    """Return the name of one of the model's methods, and its arguments."""
    pick = rng.choice
    request = rng.randint(1, 5)
    number = pick([1, *model.jobs])
    steps = {
        ("put", rng.randint(-1, 1), pick([0, 0, 0, 700])): 3,
        ("take", request, pick(LEASES), pick([False, True, True])): 6,
        ("back", request, pick([None, None, 0, 300, UNSEEN])): 3,
        ("finish", request, pick([number, model.holder(request) or number]), pick([False, True])): 3,
        ("remove", number): 2,
        ("lease", pick(LEASES), pick([False, True, True, True])): 2,
        ("tick", pick([100, 100, 699, 700, 1500, TTL])): 2,
        ("reload",): 1,
    }
    return rng.choices([*steps], weights=steps.values())[0]


@pytest.mark.parametrize("seed", range(EFFORT))
def test_a_queue_does_what_its_model_does(seed):
    """Jobs are granted to waiting requests by priority and number. They are given back when their worker's lease ends,
    can be delayed, and are finished once. A state machine that was saved and loaded behaves in the same way."""
    log = Log()
    model = Model()
    for lease in LEASES:
        log.perform(cmd.OpenLease(lease, TTL))
        model.ends[lease] = TTL
    rng = Random(seed)
    for _ in range(1000):
        kind, *given_ = random_step(rng, model)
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


def test_workers_keep_their_order_after_a_restart():
    """A worker that joins the line after others have left it is still the last one after a restart."""
    log = Log()
    job = cmd.PutJob(PREFIX, encode(0), 0, 0)
    first, second, third, fourth = (cmd.TakeJob(PREFIX, request, 1, True) for request in (9, 8, 7, 6))
    for operation in (cmd.OpenLease(1, TTL), first, second, third, job, job, fourth):
        log.perform(operation)
    log.reload()
    log.perform(job)
    assert [*log.machine.coordination.queues.waiting] == [fourth.request]


def test_only_a_prefix_and_16_digits_make_an_entry():
    """Other keys belong to the program, so no queue hands them out, and no stream removes them."""
    entry = key_of("p/", 7)
    assert number_in("p/", entry) == 7 and number_in("q/", entry) is None and is_numbered(entry)
    others = [7, entry.encode(), "p/07", entry[2:], key_of("p/", 0), key_of("p/", NUMBER_LIMIT)]
    for key in (*others, entry[:-1] + "x", entry[:-1] + "\N{ARABIC-INDIC DIGIT SEVEN}"):
        assert number_in("p/", key) is None and not is_numbered(key)


def test_a_restart_finds_the_jobs_among_other_keys():
    """A job with a huge number stays a job, and keys that only resemble jobs don't become any."""
    log = Log()
    job = cmd.PutJob(PREFIX, encode(0), 0, 0)
    others = [7, None, key_of(PREFIX, 0), key_of("other/", 1), key_of(PREFIX, 2).encode(), (key_of(PREFIX, 2),)]
    for operation in (job, *(put(key, 0) for key in others), put(key_of(PREFIX, NUMBER_LIMIT - 1), 0), job):
        log.perform(operation)
    log.reload()
    numbers = [job.number for job in log.machine.coordination.queues.jobs.values()]
    assert sorted(numbers) == [1, NUMBER_LIMIT - 1, NUMBER_LIMIT]


def test_no_number_is_reused_after_a_recovery():
    """Every queue and stream skips the numbers that lost entries may have had. `keep` doesn't count them."""
    log = Log()
    additions = [cmd.PutJob(PREFIX, encode(0), 0, 0), cmd.Append("s/", encode(0), 2)]
    perform(log.machine, *additions)
    log.machine.take_changes()
    apply_next(log.machine, cmd.encode(cmd.Tick(0, token=1000)))
    log.machine.take_changes()
    log.reload()
    assert [*map(log.perform, additions)] == [LOST_AT_MOST + 2] * 2 and len(log.map) == 4
    log.perform(additions[1])
    assert key_of("s/", 1) not in log.map and len(log.map) == 4


@pytest.mark.parametrize(("gaps", "is_trimmed"), [(GAPS_AT_MOST, True), (GAPS_AT_MOST + 1, False)])
def test_imported_entries_are_trimmed_up_to_a_number_of_gaps(gaps, is_trimmed):
    """The order in which they were stored doesn't matter, and consecutive numbers have no gap."""
    log = Log()
    numbers = [*range(2 * gaps + 2, 0, -2), 1]
    log.perform(cmd.Transact([], [put(key_of("p/", number), 0) for number in numbers]))
    log.perform(cmd.AdoptEntries("p/", False))
    assert log.perform(cmd.Append("p/", encode(0), 1)) == max(numbers) + 1
    assert len(log.map) == (1 if is_trimmed else len(numbers) + 1)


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


def stream_or_queue(numbers, *, jobs):
    """Return a log at feature level 6 whose prefix "p/" has these entries."""
    log = Log()
    apply_next(log.machine, cmd.encode(cmd.RaiseLevel(6)))
    log.perform(cmd.Transact([], [put(key_of("p/", number), 0) for number in numbers]))
    log.perform(cmd.AdoptEntries("p/", jobs))
    return log


@pytest.mark.parametrize(("jobs", "number"), [(True, 2), (False, 3)])
def test_an_old_entry_changes_the_gaps_only_if_a_stream_did_not_count_it(monkeypatch, jobs, number):
    """Otherwise the row stays as it is, as in earlier releases, even if it has too many gaps."""
    monkeypatch.setattr("replidict.fsm.queues.GAPS_KEPT", 0)
    log = stream_or_queue([1, 3], jobs=jobs)
    row = log.machine.system_rows["series:p/"]
    write = put(key_of("p/", number), 1)
    log.perform(cmd.Transact([], [cmd.Delete(write.key), write]))
    assert log.machine.system_rows["series:p/"] == row


def test_a_key_that_a_batch_stores_twice_is_one_job():
    """The first one was removed in between, and leaves no job behind."""
    machine = stream_or_queue([], jobs=True).machine
    write = put(key_of("p/", 1), 0)
    perform(machine, write, cmd.Delete(write.key), write)
    assert machine.coordination.queues.count("p/") == 1


def test_a_stream_looks_for_only_so_many_undone_entries(monkeypatch):
    """When an old entry comes back, the deleted newest ones become a gap, but at most `UNDONE_AT_MOST` of them."""
    monkeypatch.setattr("replidict.fsm.queues.UNDONE_AT_MOST", 2)
    log = stream_or_queue([2, 3, 4, 5], jobs=False)
    log.perform(cmd.DeletePrefix("p/"))
    log.perform(put(key_of("p/", 1), 0))
    assert log.machine.coordination.queues.series["p/"].gaps == ((4, 5),)


def test_a_reader_keeps_its_view_while_many_entries_are_trimmed():
    """Lowering `keep` removes them in bulk, which a listing that has begun doesn't notice."""
    log = stream_or_queue(range(1, 1101), jobs=False)
    view = log.machine.frozen_view(if_small=True)
    log.perform(cmd.Append("p/", encode(0), 1))
    assert len([*view]) == 1100 and [*log.map] == [key_of("p/", 1101)]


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


def test_keys_from_before_that_revision_are_not_adopted():
    """All members take the sender's word that the prefix was empty then."""
    log = Log()
    revision = log.perform(put(key_of("p/", 1), 0))
    log.perform(cmd.AdoptEntries("p/", True, revision))
    assert log.machine.coordination.queues.count("p/") == 0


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
