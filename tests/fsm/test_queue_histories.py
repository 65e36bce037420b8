"""Random histories of two queues and a stream, at each feature level that has changed their rules."""

import zlib
from collections import Counter
from random import Random

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.queues import UNSEEN, key_of, text_bytes
from replidict.fsm.values.codec import encode, encode_key
from tests.support.state_machine import apply_next, new_state_machine, perform, reloaded
from tests.support.storage import put
from tests.support.tiers import EFFORT

VALUE = encode("x")
LEASES = (1, 2, 3)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """Let a few entries count as many."""
    for name in ("coordination.PER_ENTRY_MAX", "queue_operations.PER_ENTRY_MAX", "queues.GAPS_KEPT"):
        monkeypatch.setattr(f"replidict.fsm.{name}", 3)


def machine_at(level):
    machine = new_state_machine()
    apply_next(machine, cmd.encode(cmd.RaiseLevel(level)))
    return machine


class Programs:
    """Makes up the log entries of some programs. Most of them are about jobs and requests that exist."""

    def __init__(self, machine, seed):
        self.machine = machine
        self.queues = machine.coordination.queues
        self.random = Random(seed).random  # unlike `choice`, this is the same in every version of Python

    def pick(self, *choices):
        return choices[int(self.random() * len(choices))]

    def entries(self, count):
        """Yield log entries, each of which is a `Tick` or a list of operations."""
        clock = self.machine.coordination.clock
        for _ in range(count):
            if self.random() < 0.12:
                yield cmd.Tick(clock.now + self.pick(0, 499, 500, 1000))
                continue
            kinds = [self.new_job, self.take, self.work, self.work, self.manage, self.stream]
            operations = [self.pick(*kinds)() for _ in range(self.pick(1, 1, 2, 3))]
            if (lease := self.pick(*LEASES)) not in self.machine.coordination.leases.open:
                operations.insert(0, cmd.OpenLease(lease, 3000))
            yield [each for each in operations if each.needed_level() <= self.machine.level]

    def queue(self):
        return self.pick("q/", "q/", "q/", "r/")

    def last(self, prefix):
        return self.queues.series[prefix].last if prefix in self.queues.series else 0

    def numbers(self, prefix):
        return [int(key.removeprefix(prefix)) for key in self.machine.items if key.startswith(prefix)]

    def new_job(self):
        pick = self.pick
        prefix = self.queue()
        fields = (prefix, VALUE, pick(0, 0, 0, 1, -1), pick(0, 0, 0, 500))
        job = pick(cmd.PutJob(*fields), cmd.PutUniqueJob(*fields, pick("a", "b")))
        number = max(self.last(prefix) + pick(-3, 0, 1, 3), 1)
        by_hand = put(key_of(prefix, number), pick("x", "y"))
        state = (pick(0, 0, 1), pick(0, 0, 500), pick(0, 0, 2), pick(False, True), pick(None, "a"), pick(None, "old"))
        imported = cmd.Transact([], [by_hand, cmd.ImportJob(prefix, number, *state)])
        return pick(job, job, job, cmd.Transact([], [cmd.Enqueue(job)] * 2), by_hand, imported)

    def take(self):
        pick = self.pick
        fields = (self.queue(), pick(*range(1, 20)), pick(*LEASES), pick(True, True, True, False))
        limits = (pick(0, 1, 2), pick(0, 500))
        with_id = cmd.TakeJobAs(*fields, *limits, pick(1, 2))
        return pick(cmd.TakeJob(*fields), cmd.TakeLimitedJob(*fields, *limits), with_id)

    def work(self):
        pick = self.pick
        jobs = sorted((job.request, key_of(job.prefix, job.number)) for job in self.queues.jobs.values() if job.request)
        request, key = pick(*jobs, *jobs, (pick(*range(1, 20)), key_of("q/", self.last("q/"))))
        finish = cmd.FinishJob(encode_key(key), request)
        rest_ms = pick(None, None, 0, 500, UNSEEN)
        return pick(
            pick(finish, cmd.Transact([], [finish])),
            cmd.StartJob(request, pick(0, 1, 2), pick(0, 500)),
            cmd.GiveBackJob(request, rest_ms),
            cmd.EndAttempt(request, rest_ms, pick(None, "no"), pick(True, True, False), pick(False, False, True)),
            cmd.PassJob(request, rest_ms, "unreadable", pick(1, 2)),
            self.take(),
        )

    def manage(self):
        pick = self.pick
        prefix = self.queue()
        number = pick(1, *self.numbers(prefix))
        write = put(key_of(prefix, number), pick("x", "y"))
        return pick(
            cmd.RetryJob(prefix, number),
            cmd.SetJobError(prefix, number, pick(0, 1), "too late"),
            pick(cmd.CancelJob(prefix, number), cmd.Delete(write.key)),
            pick(write, cmd.Transact([], [write]), cmd.Transact([], [cmd.Delete(write.key), write])),
            pick(cmd.EndLeases([pick(*LEASES)]), cmd.AdoptEntries(prefix, True), self.removal(prefix)),
            self.removal(prefix),
        )

    def stream(self):
        pick = self.pick
        append = cmd.Append("s/", VALUE, pick(None, None, None, 8, 1))
        write = put(key_of("s/", max(self.last("s/") + pick(-9, -5, -2, -1, 0, 1, 2, 4), 1)), "y")
        in_transaction = cmd.Transact([], [pick(write, cmd.Delete(write.key)), *[cmd.Enqueue(append)] * 2])
        rare = pick(self.removal("s/"), cmd.AdoptEntries("s/", False))
        return pick(append, append, write, write, cmd.Delete(write.key), in_transaction, rare)

    def removal(self, prefix):
        last = self.last(prefix)
        listed_up_to = self.pick(None, last, last, last + 1, max(last - 3, 0), max(last - 4, 0))
        destroy = cmd.DestroyEntries(prefix, prefix != "s/", self.numbers(prefix)[:2], listed_up_to)
        return self.pick(destroy, destroy, cmd.DeletePrefix(prefix), cmd.DeletePrefix(prefix), cmd.Clear())


def apply(machine, entry):
    """Apply an entry of `Programs`. Returns the results without the wording of errors, the digest, and the requests
    whose workers are woken."""
    results = []
    if isinstance(entry, cmd.Tick):
        apply_next(machine, cmd.encode(entry))
    else:
        results = [each.partition(":")[0] if isinstance(each, str) else each for each in perform(machine, *entry)]
    woken = set(machine.take_changes().requests)
    return results, machine.digest(), woken


def standings(queues):
    """Return what each request has: None while it waits, or else its job and whether that is only reserved."""
    held = {job.request: (position, job.reserved) for position, job in queues.jobs.items() if job.request}
    return dict.fromkeys(queues.waiting) | held


def check_bookkeeping(machine):
    """Check that counts, unique names, sizes and the requests of each lease agree with the jobs."""
    queues = machine.coordination.queues
    for prefix, index in queues.indexes.items():
        jobs = [job for job in queues.jobs.values() if job.prefix == prefix]
        states = Counter(job.state for job in jobs)
        assert index.counts() == (states["waiting"], states["delayed"], states["running"], states["failed"])
        assert queues.count(prefix) == len(jobs) - states["failed"]
        for name in "ab":
            named = [job.number for job in jobs if job.unique == name and not job.failed]
            assert queues.named(prefix, name) == min(named, default=None)
            failed = {job.number for job in jobs if job.unique == name and job.failed}
            assert index.failed_by_name.get(name) == (failed or None)
    assert queues.text_bytes == sum(text_bytes(job.unique) + text_bytes(job.error) for job in queues.jobs.values())
    leases = {job.request: job.lease for job in queues.jobs.values() if job.request}
    leases |= {request: waiting.lease for request, waiting in queues.waiting.items()}
    assert leases == {request: lease for lease in LEASES for request in queues.requests_of(lease)}


@pytest.mark.parametrize("seed", range(4 * EFFORT))
def test_counts_are_right_and_a_restart_changes_nothing(seed):
    """After any operations, the counts match the jobs, and each worker whose request has changed is woken. A node that
    restarts after each entry has the same results and jobs, although most jobs have no row of their own."""
    level = 3 + seed % 4
    machine = machine_at(level)
    restarted = machine_at(level)
    queues = machine.coordination.queues
    order = Random(seed)
    for entry in Programs(machine, seed).entries(200):
        before = standings(queues)
        results, digest, woken = apply(machine, entry)
        assert {request for request, _ in before.items() - standings(queues).items()} <= woken, entry
        assert apply(restarted, entry) == (results, digest, woken), entry
        restarted = reloaded(restarted, order)
        assert restarted.coordination.queues.jobs == queues.jobs, entry
        check_bookkeeping(machine)
        check_bookkeeping(restarted)


RELEASED = {3: 1330216196, 4: 1152085262, 5: 943973942, 6: 416423556}
"""The checksums that release 0.9.0 computes. If you change `Programs`, get the new ones from that release."""


@pytest.mark.slow
@pytest.mark.parametrize("level", RELEASED)
def test_results_and_digests_are_those_of_released_nodes(level):
    """Members of different releases apply the same log, and one whose digest differs is stopped."""
    machine = machine_at(level)
    checksum = 0
    for entry in Programs(machine, seed=10 + level).entries(1200):
        results, digest, _ = apply(machine, entry)
        checksum = zlib.crc32(repr(results).encode() + digest, checksum)
    assert checksum == RELEASED[level]
