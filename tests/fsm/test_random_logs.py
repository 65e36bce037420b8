"""No log entry stops a node, or makes it differ from the others (guarantee: Identical everywhere)."""

from itertools import chain, count
from pathlib import Path
from random import Random

import pytest

import replidict
from replidict.fsm import commands as cmd
from replidict.fsm.size.total import size_of
from replidict.fsm.values.codec import encode
from replidict.version import LEVEL
from tests.support.random_logs import THEMES, RandomLog, random_log, replayed_by
from tests.support.replaying import lower_limits
from tests.support.state_machine import NONCE, apply_next, reloaded
from tests.support.storage import put
from tests.support.tiers import EFFORT


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    lower_limits(monkeypatch.setattr)


def state_of(machine):
    """Return a copy of what a machine has in memory, except for its sessions."""
    coordination = machine.coordination
    locks = coordination.locks
    queues = coordination.queues
    accounts = machine.quotas.accounts if machine.quotas else {}
    return {
        "items": [*machine.items.items()],
        "counters": (machine.revision, machine.next_position, size_of(machine), locks.holders, locks.waiters),
        "rows": dict(machine.system_rows.items()),
        "next deadline": coordination.clock.next_deadline,
        "leases": {number: (lease.token_id, {*lease.keys}) for number, lease in coordination.leases.open.items()},
        "locks": {name: locks.row(name) for name in locks.by_name},
        "series": {prefix: repr(series) for prefix, series in queues.series.items()},
        "jobs": {position: repr(job) for position, job in queues.jobs.items()},
        "workers": {request: worker.row() for request, worker in queues.waiting.items()},
        "quotas": {prefix: (each.used_bytes, [*each.evictable]) for prefix, each in accounts.items()},
    }


def effects_of(machine):
    machine.take_changes()
    return [*chain(*machine.take_events())], machine.digest()


def is_refusal(outcome):
    results = getattr(outcome, "results", None)
    return isinstance(results, list) and all(isinstance(result, str) for result in results)


@pytest.mark.parametrize("seed", range(4 * len(THEMES) * EFFORT))
def test_any_entry_can_be_applied(seed):
    """A refusal changes nothing, and a machine that is stored and loaded stays identical to one that never stops."""
    random = Random(seed)
    log = RandomLog(seed, level=random.randint(7, LEVEL))
    machine = log.machine
    restarted = reloaded(machine)
    for command, outcome in log.entries(100):
        before = state_of(restarted)
        had_overdue_keys = restarted.coordination.has_overdue  # any batch may remove those
        assert apply_next(restarted, command) == outcome
        assert effects_of(restarted) == effects_of(machine)
        restarted = reloaded(machine, random)
        after = state_of(machine)
        assert state_of(restarted) == after
        assert restarted.digest() == machine.digest()
        if is_refusal(outcome) and not had_overdue_keys:
            assert after == before


def crowded_log(level):
    """Return a log in which single entries affect many quotas, locks, queues or tokens. Random logs rarely do."""
    operations = [cmd.OpenLease(1, 10), cmd.OpenLease(2, 1000)]
    requests = count(1)
    for name in "abcdefgh":
        operations += [put(f"{name}/{number}", 1) for number in range(5)]
        operations.append(cmd.SetQuota(f"{name}/", 1, True))
        operations.append(cmd.CreateToken(name, name, b"", (), ("",), 20))
        operations.append(cmd.PutJob(f"queue {name}/", encode(1), 0, 0))
        for lease in (1, 2):
            operations.append(cmd.Expiring(put(f"leased {name} {lease}", 1), None, lease))
            operations.append(cmd.Acquire(name, next(requests), lease, False, 0, True, "", ""))
            operations.append(cmd.TakeJob(f"queue {name}/", next(requests), lease, True))
    operations = [each for each in operations if each.needed_level() <= level]
    ticks = map(cmd.Tick, range(0, 2000, 20))
    return [*map(cmd.encode, [cmd.OpenSession(NONCE), cmd.RaiseLevel(level), cmd.Batch(1, 1, 0, operations), *ticks])]


@pytest.mark.slow
def test_no_result_depends_on_hashing_or_flags():
    """Sets have another order in each interpreter, and with `-bb`, values are compared without the fast path."""
    logs = [random_log(seed, 100) for seed in range(2 * len(THEMES) * EFFORT)]
    logs += map(crowded_log, range(2, LEVEL + 1))
    tree = Path(replidict.__file__).parents[1]
    for one, other in zip(replayed_by(tree, logs, 1), replayed_by(tree, logs, 2, "-bb"), strict=True):
        assert one.split("\t")[0] == other.split("\t")[0], one  # the digest has the results, without their wording
