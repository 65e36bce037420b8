"""Ttls, leases, locks and fences of the state machine, compared with a simple model
(guarantee: Safe expiry and locks)."""

from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import combinations, product
from random import Random
from typing import Any
from unittest import mock

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm import key_map
from replidict.fsm.access.rights import TRANSACT_LOCK
from replidict.fsm.clock import LATEST
from replidict.fsm.queues import LOST_AT_MOST
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import decode, encode, encode_key
from replidict.local_copy.key_ranges import pairs_in_order
from replidict.version import LEVEL
from tests.support.state_machine import Log, apply_next, increment, perform, reloaded
from tests.support.storage import put
from tests.support.tiers import EFFORT

KEYS = ["a", "b", "c"]
LEASES = [1, 2, 3]
REQUESTS = list(range(12))
NAMES = {"lock": 0, "pool": 3}  # the number of permits, or 0 for a lock

Operation = tuple[Any, ...]


@dataclass
class Ticket:
    request: int
    lease: int
    shared: bool
    token: int = 0
    since: int = 0


@dataclass
class Model:
    """The same behaviour in its simplest form, with lists that are searched each time."""

    now: int = 0
    token: int = 0
    map: dict[str, int] = field(default_factory=dict)
    deadlines: dict[str, int] = field(default_factory=dict)
    hangs_on: dict[str, int] = field(default_factory=dict)
    leases: dict[int, tuple[int, int]] = field(default_factory=dict)  # ttl, deadline
    holders: dict[str, list[Ticket]] = field(default_factory=lambda: {name: [] for name in NAMES})
    queues: dict[str, list[Ticket]] = field(default_factory=lambda: {name: [] for name in NAMES})

    def tick(self, milliseconds: int) -> list[str]:
        """Returns the keys that expire."""
        self.now = max(self.now, milliseconds)
        ended = [lease for lease, (_, deadline) in self.leases.items() if deadline <= self.now]
        due = [key for key, deadline in self.deadlines.items() if deadline <= self.now]
        gone = [key for key in self.map if key in due or self.hangs_on.get(key) in ended]
        self.end(ended, gone)
        return gone

    def end(self, leases: list[int], keys: list[str]) -> None:
        for key in keys:
            self.forget(key)
        for lease in leases:
            del self.leases[lease]
        for lines in (self.holders, self.queues):
            for name in lines:
                lines[name] = [ticket for ticket in lines[name] if ticket.lease not in leases]
        self.settle()

    def forget(self, key: str) -> None:
        for each in (self.map, self.deadlines, self.hangs_on):
            each.pop(key, None)

    def settle(self) -> None:
        for name in sorted(NAMES):
            holders = self.holders[name]
            queue = self.queues[name]
            while queue and (
                len(holders) < NAMES[name]
                if NAMES[name]
                else not holders or (queue[0].shared and all(holder.shared for holder in holders))
            ):
                self.token += 1
                holders.append(queue.pop(0))
                holders[-1].token = self.token
                holders[-1].since = self.now

    def put(self, key: str, value: int, ttl: int | None = None, lease: int | None = None) -> None:
        self.map[key] = value
        self.deadlines.pop(key, None)
        self.hangs_on.pop(key, None)
        if ttl is not None:
            self.deadlines[key] = self.now + ttl
        if lease is not None:
            self.hangs_on[key] = lease

    def increment(self, key: str, by: int) -> None:
        self.map[key] = self.map.get(key, 0) + by

    def write(self, write: Operation) -> bool:
        """One write of a transaction. Returns whether it changed anything."""
        match write:
            case "put", key, value, ttl, lease:
                self.put(key, value, ttl, lease)
            case "increment", key, by:
                self.increment(key, by)
            case "delete", key:
                there = key in self.map
                self.forget(key)
                return there
        return True

    def renew(self, lease: int) -> None:
        self.leases[lease] = (self.leases[lease][0], self.now + self.leases[lease][0])

    def find(self, name: str, request: int) -> Ticket | None:
        return next((each for each in self.holders[name] + self.queues[name] if each.request == request), None)

    def tokens(self) -> set[tuple[int, int]]:
        """Each request with its token, which is 0 while it waits."""
        return {(each.request, each.token) for name in NAMES for each in self.holders[name] + self.queues[name]}

    def leave(self, name: str, request: int) -> None:
        for lines in (self.holders, self.queues):
            lines[name] = [each for each in lines[name] if each.request != request]
        self.settle()


def random_write(rng: Random) -> Operation:
    """Return a write for a transaction."""
    key = rng.choice(KEYS)
    expiring = ("put", key, 1, rng.choice((None, 5, 30)), rng.choice((None, *LEASES)))
    return rng.choice((expiring, ("put", key, 2, None, None), ("delete", key), ("increment", key, 3)))


def random_step(rng: Random, model: Model) -> Operation:
    """Return a step that is likely to matter: tokens are recent, and deadlines often coincide or just miss a tick."""
    key = rng.choice(KEYS)
    value = rng.randrange(10)
    ttl = rng.choice((None, 5, 10, 30))
    lease = rng.choice(LEASES)
    name = rng.choice(sorted(NAMES))
    request = rng.choice(REQUESTS)
    token = max(model.token + 1 - rng.randrange(6), 0)
    writes = tuple(random_write(rng) for _ in range(rng.randrange(5)))
    weights = {
        ("transact", rng.choice((None, (name, token))), writes): 3,
        ("increment", key, value): 1,
        ("count", key, value, ttl or 1): 1,
        ("tick", rng.choice((-5, 1, 4, 5, 10))): 4,
        ("overdue", rng.choice((4, 5, 30))): 0.5,
        ("reload",): 1,
        ("put", key, value): 1,
        ("expiring", key, value, ttl, rng.choice((None, lease))): 4,
        ("add", key, value, ttl): 1,
        ("expire", key, ttl): 2,
        ("delete", key): 1,
        ("clear",): 0.3,
        ("open", lease, rng.choice((10, 20, 60))): 3,
        ("renew", tuple(rng.sample(LEASES, 2))): 1,
        ("end", (lease, rng.choice(LEASES))): 0.5,
        ("acquire", name, request, lease, rng.random() < 0.6, rng.random() < 0.8): 10,
        ("release", name, request): 4,
        ("break", name, token): 2,
        ("fenced", name, token, key): 3,
    }
    return rng.choices(list(weights), list(weights.values()))[0]


def run(log: Log, model: Model, step: Operation) -> None:
    """Apply `step` to both, and compare the results."""
    match step:
        case "overdue", ms:
            later = deepcopy(model)
            gone = later.tick(max(model.now + ms, log.machine.hidden_by))
            assert log.machine.hide_expired(model.now + ms) is bool(gone)
            assert seen(log.machine) == list(later.map)
        case "tick", ms:
            revision = log.machine.revision
            now = max(model.now + ms, 0)
            gone = model.tick(now)
            if log.machine.hidden_by <= now == model.now:
                log.machine.hide_expired(now)
                assert seen(log.machine) == list(model.map)
            changes = log.tick(now)
            assert sorted(decode(row.key) for row in changes.rows) == sorted(gone)
            assert {row.revision for row in changes.rows} == log.expired == ({revision + 1} if gone else set())
        case ("reload",):
            log.reload()
        case "put", key, value:
            log.perform(put(key, value))
            model.put(key, value)
        case "expiring", key, value, ttl, lease:
            result = log.perform(cmd.Expiring(put(key, value), ttl, lease))
            if lease is None or lease in model.leases:
                model.put(key, value, ttl, lease)
                assert isinstance(result, int)
            else:
                assert refused(result, "LeaseLost")
        case "increment", key, by:
            model.increment(key, by)
            assert log.perform(increment(key, by)) == encode(model.map[key])
        case "count", key, by, ttl:
            if key not in model.map:
                model.put(key, 0, ttl)
            model.increment(key, by)
            counted = cmd.IncrementExpiring(encode_key(key), encode(by), encode(0), ttl)
            assert log.perform(counted) == encode(model.map[key])
        case "transact", fence, writes:
            transact(log, model, fence, writes)
        case "add", key, value, ttl:
            absent = key not in model.map
            assert log.perform(cmd.Expiring(cmd.Add(encode_key(key), encode(value)), ttl, None)) is absent
            if absent:
                model.put(key, value, ttl)
        case "expire", key, ttl:
            revision = log.machine.revision
            assert log.perform(cmd.Expire(encode_key(key), ttl)) is (key in model.map)
            assert log.machine.revision == revision
            if key in model.map:
                if ttl is None:
                    model.put(key, model.map[key])
                else:
                    model.deadlines[key] = model.now + ttl
        case "delete", key:
            log.perform(cmd.Delete(encode_key(key)))
            model.forget(key)
        case ("clear",):
            log.perform(cmd.Clear())
            for key in list(model.map):
                model.forget(key)
        case "open", lease, ttl:
            log.perform(cmd.OpenLease(lease, ttl))
            model.leases[lease] = (ttl, model.now + ttl)
        case "renew", leases:
            known = [lease for lease in leases if lease in model.leases]
            assert log.perform(cmd.RenewLeases(leases)) == len(known)
            for lease in known:
                model.renew(lease)
        case "end", leases:
            known = [lease for lease in dict.fromkeys(leases) if lease in model.leases]
            gone = [key for key in model.map if model.hangs_on.get(key) in known]
            assert log.perform(cmd.EndLeases(leases)) == len(known)
            assert sorted(decode(row.key) for row in log.changes.rows) == sorted(gone)
            assert len({row.revision for row in log.changes.rows}) == bool(gone)
            assert not log.expired
            model.end(known, gone)
        case "acquire", name, request, lease, shared, wait:
            acquire(log, model, name, request, lease, shared, wait)
        case "release", name, request:
            ticket = model.find(name, request)
            result = log.perform(cmd.ReleaseLock(name, request))
            assert result is (None if ticket is None else ticket.token != 0)
            model.leave(name, request)
        case "break", name, token:
            acquire_as_lock = next((each for each in model.holders[name] if each.token == token), None)
            assert log.perform(cmd.BreakLock(name, token)) is (acquire_as_lock is not None)
            if acquire_as_lock is not None:
                model.leave(name, acquire_as_lock.request)
        case "fenced", name, token, key:
            result = log.perform(cmd.Fenced(name, token, put(key, token)))
            if any(each.token == token for each in model.holders[name]):
                model.put(key, token)
                assert isinstance(result, int)
            else:
                assert refused(result, "LockLost")


def seen(machine: StateMachine) -> list[str]:
    """The keys that readers see. All kinds of reads must agree on them."""
    keys: list[Any] = list(machine.copy())
    assert machine.count() == len(keys) == len(machine.readable)
    assert [key for key in KEYS if machine.find(key) is not None] == sorted(keys)
    for limit in (1, None):
        assert [key for key, _ in pairs_in_order(machine, "", None, limit)[1]] == sorted(keys)[:limit]
    with mock.patch.object(key_map, "COPY_AT_ONCE", -1):
        assert list(machine.copy()) == keys
        assert len(machine.copy()) == len(keys)
    return keys


def refused(result: cmd.Result, error: str) -> bool:
    return isinstance(result, str) and result.startswith(f"{error}: ")


def transact(log: Log, model: Model, fence: tuple[str, int] | None, writes: list[Operation]) -> None:
    made: list[Any] = []
    for write in writes:
        match write:
            case "put", key, value, ttl, lease:
                plain = ttl is None and lease is None
                made.append(put(key, value) if plain else cmd.Expiring(put(key, value), ttl, lease))
            case "delete", key:
                made.append(cmd.Delete(encode_key(key)))
            case "increment", key, by:
                made.append(increment(key, by))
    operation = cmd.Transact([], made)
    revision = log.machine.revision
    result = log.perform(operation if fence is None else cmd.Fenced(*fence, operation))
    if fence is not None and all(each.token != fence[1] for each in model.holders[fence[0]]):
        error = "LockLost"
    elif any(write[0] == "put" and write[4] not in (None, *model.leases) for write in writes):
        error = "LeaseLost"
    else:
        changed = [model.write(write) for write in writes]
        assert result == log.machine.revision == revision + any(changed)
        return
    assert refused(result, error)
    assert (log.machine.revision, log.changes.rows, log.changes.system_rows) == (revision, [], {})


def acquire(log: Log, model: Model, name: str, request: int, lease: int, shared: bool, wait: bool) -> None:
    if any(model.find(other, request) for other in NAMES if other != name):
        return  # request numbers are random, so two names never get the same one
    if not wait and (request, 0) in model.tokens():
        return  # no process changes its mind about waiting
    result = log.perform(cmd.Acquire(name, request, lease, shared, NAMES[name], wait, "holder", "info"))
    if lease not in model.leases:
        assert refused(result, "LeaseLost")
        return
    known = model.find(name, request)
    if known is None:
        known = Ticket(request, lease, shared)
        model.queues[name].append(known)
        model.settle()
    if known.token:
        assert result == known.token
        assert result is not True
    elif wait:
        assert result is None
    else:
        assert result is False
        model.leave(name, request)
    model.renew(lease)


def compare(log: Log, model: Model) -> None:
    machine = log.machine
    coordination = log.machine.coordination
    assert list(log.map.items()) == list(model.map.items())
    assert machine.hidden_by or seen(machine) == list(model.map)
    assert coordination.clock.now == model.now
    assert coordination.locks.token == model.token
    for key in model.map:
        ends = (model.deadlines.get(key), model.leases.get(model.hangs_on.get(key, 0), (0, None))[1])
        expected = min((each for each in ends if each is not None), default=None)
        assert coordination.leases.deadline(machine.items[key].position) == expected
    assert coordination.leases.open.keys() == model.leases.keys()
    for name in NAMES:
        lock = coordination.locks.by_name.get(name)
        holders = [] if lock is None else list(lock.holders.values())
        queue = [] if lock is None else list(lock.queue.values())
        for tickets, expected in (holders, model.holders[name]), (queue, model.queues[name]):
            assert [Ticket(t.request, t.lease, t.shared, t.token, t.since) for t in tickets] == expected
        assert (lock is None) == (not holders)
    assert coordination.locks.holders == sum(map(len, model.holders.values()))
    assert coordination.locks.waiters == sum(map(len, model.queues.values()))
    deadlines = [*model.deadlines.values(), *(deadline for _, deadline in model.leases.values())]
    assert coordination.clock.next_deadline == min(deadlines, default=None)
    timed = [at for at in coordination.leases.expiring if coordination.clock.keys.get(at) is not None]
    assert len(timed) + len(coordination.clock.leases.entries) == len(deadlines)
    assert bool(coordination.clock.deadlines) == bool(deadlines)


@pytest.mark.parametrize("seed", range(6 * EFFORT))
def test_locks_leases_and_the_clock_follow_the_model(seed: int) -> None:
    """For any sequence of commands, keys and leases expire, and locks, tokens and fences work, as in the model. That is
    also true after the state was stored and loaded. Nothing outdated is stored, and each request that is granted or
    ends is reported."""
    rng = Random(seed)
    log = Log()
    apply_next(log.machine, cmd.encode(cmd.RaiseLevel(LEVEL if seed % 2 else 2)))
    log.machine.take_changes()
    model = Model()
    for _ in range(300):
        before = model.tokens()
        run(log, model, random_step(rng, model))
        compare(log, model)
        assert all(request in log.changes.requests for request, _ in before - model.tokens())
    log.reload()
    compare(log, model)
    named = Counter(name.partition(":")[0] for name in log.machine.system_rows if ":" in name)
    assert named["lease"] == len(model.leases)
    assert named["deadline"] == len(model.deadlines.keys() | model.hangs_on.keys())


def acquire_as_lock(log: Log, request: int) -> cmd.Result:
    """Request the name "x" as a lock, with lease 1, and return the result."""
    return log.perform(cmd.Acquire("x", request, 1, False, 0, True, "holder", "info"))


def test_what_is_due_goes_as_one_change_in_order_of_deadline() -> None:
    """One `Tick` removes all expired keys in one revision, ordered by deadline, and reports them as expired."""
    log = Log()
    for key, ttl in (("late", 30), ("never", 900), ("early", 10)):
        log.perform(cmd.Expiring(put(key, 1), ttl, None))
    changes = log.tick(30)
    assert [decode(row.key) for row in changes.rows] == ["early", "late"]
    assert {row.revision for row in changes.rows} == log.expired == {4}
    assert list(log.map) == ["never"]


def test_a_lost_permit_is_no_fence() -> None:
    """Only the tokens of the present holders are fences: not one between them, nor that of another lock or a waiter."""
    log = Log()
    log.perform(cmd.OpenLease(1, 900))
    for request in range(5):
        log.perform(cmd.Acquire("pool", request, 1, False, 3, True, "", ""))
    assert acquire_as_lock(log, 9) == 4
    assert log.perform(cmd.BreakLock("pool", 2))
    results = [log.perform(cmd.Fenced("pool", token, put("k", 1))) for token in range(7)]
    assert [token for token, result in enumerate(results) if not refused(result, "LockLost")] == [1, 3, 5]


@pytest.mark.parametrize("permits", NAMES.values())
def test_a_lock_passes_to_all_who_may_hold_it_and_to_nobody_else(permits: int) -> None:
    """For each queue of five readers and writers, the holders are the model's after two requests end together."""
    name = "pool" if permits else "lock"
    for sharing, ending in product(product({False, not permits}, repeat=5), combinations(range(4), 2)):
        log = Log()
        model = Model()
        requests = [("acquire", name, n, 1 if n in ending else 2, shared, True) for n, shared in enumerate(sharing)]
        for step in ("open", 1, 10), ("open", 2, 10), *requests, ("end", [1]):
            run(log, model, step)
        compare(log, model)


def test_the_locks_of_a_lease_pass_on_in_order_of_name() -> None:
    """Every node gives the next holders the same tokens, whatever the order of a set is in its process."""
    log = Log()
    names = "hgfedcba"
    for lease in (100, 200):
        log.perform(cmd.OpenLease(lease, lease))
        for request, name in enumerate(names, lease):
            log.perform(cmd.Acquire(name, request, lease, shared=False, permits=0, wait=True, holder="", info=""))
    log.tick(100)
    for token, name in enumerate(sorted(names), len(names) + 1):
        assert log.perform(cmd.BreakLock(name, token))


def test_lock_tokens_and_entries_skip_ahead_after_a_recovery() -> None:
    """The `Tick` of a recovery skips the numbers that may have been given out, and a restart remembers that. It never
    lowers the next token, and doesn't touch the clock."""
    log = Log()
    append = cmd.Append("s/", encode(1), None)
    log.perform(append)
    for token in (1000, 500):
        apply_next(log.machine, cmd.encode(cmd.Tick(0, token)))
    log.perform(cmd.OpenLease(1, 900))
    log.reload()
    assert (acquire_as_lock(log, 1), log.perform(append)) == (1001, 2 + LOST_AT_MOST)
    assert "clock" not in log.machine.system_rows


@pytest.mark.parametrize("level", [3, 4, 5, 6])
def test_queues_follow_the_feature_level_also_after_a_restart(level: int) -> None:
    """A member that followed the rules of another level would differ from the others."""
    log = Log()
    apply_next(log.machine, cmd.encode(cmd.RaiseLevel(level)))
    log.machine.take_changes()
    for machine in (log.machine, reloaded(log.machine)):
        queues = machine.coordination.queues
        assert (queues.has_level_4, queues.has_level_5, queues.has_level_6) == (level >= 4, level >= 5, level >= 6)


def test_the_locks_of_transactions_are_listed_while_they_are_held() -> None:
    """No other lock is in that list, and a restart keeps it."""
    log = Log()
    log.perform(cmd.OpenLease(1, 900))
    for request, name in enumerate((f"{TRANSACT_LOCK}a", f"{TRANSACT_LOCK}b", "x")):
        log.perform(cmd.Acquire(name, request, 1, False, 0, True, "", ""))
    log.perform(cmd.ReleaseLock(f"{TRANSACT_LOCK}a", 0))
    for machine in (log.machine, reloaded(log.machine)):
        assert list(machine.coordination.locks.of_transactions) == [f"{TRANSACT_LOCK}b"]


def test_copies_of_deadlines_and_leases_show_one_moment() -> None:
    """Later writes don't show in the stored rows until they are taken, and never in a copy of the lease table. A
    snapshot that replaces the state keeps its own deadlines."""
    log = Log()
    for operation in cmd.OpenLease(1, 20), cmd.Expiring(put("a", 1), 10, None), cmd.Expiring(put("b", 1), None, 1):
        log.perform(operation)
    machine = log.machine
    positions = [item.position for item in machine.items.values()]
    earlier = reloaded(machine)
    rows = machine.system_rows.copy()
    copy = machine.coordination.leases.copy()
    retimed = [cmd.Expire(encode_key("a"), ttl) for ttl in (50, 60)]
    perform(machine, *retimed, cmd.EndLeases([1]), cmd.Expiring(put("c", 1), 10, None))
    assert machine.system_rows.copy() == dict(machine.system_rows) == rows
    assert len(machine.system_rows) == len(rows)
    assert f"deadline:{machine.items['c'].position}" not in machine.system_rows
    for leases in (copy, reloaded(earlier, replaces=machine).coordination.leases):
        assert [*map(leases.deadline, positions)] == [10, 20]


def test_a_name_is_a_lock_or_a_semaphore() -> None:
    """While a name is in use, it has the number of permits that the first request gave. Other numbers are refused."""
    log = Log()
    log.perform(cmd.OpenLease(1, 900))
    assert log.perform(cmd.Acquire("x", 1, 1, False, 3, True, "", "")) == 1
    result = acquire_as_lock(log, 2)
    assert isinstance(result, str)
    assert "semaphore with permits=3" in result
    log.perform(cmd.ReleaseLock("x", 1))
    assert acquire_as_lock(log, 2) == 2


@pytest.mark.parametrize("ttl", [2**63, 2**64 - 1])
def test_any_number_is_a_ttl_or_a_time_of_the_clock(ttl: int) -> None:
    """Even the largest ttls cause no overflow, and can be stored."""
    log = Log()
    log.perform(cmd.Expiring(put("k", 1), ttl, None))
    log.perform(cmd.OpenLease(1, ttl))
    log.tick(2**64 - 1)
    assert log.map == {} and not log.machine.coordination.leases.open
    assert log.machine.coordination.clock.now == LATEST


def test_many_renewals_cost_no_memory() -> None:
    """A deadline that is moved again and again uses no additional memory."""
    log = Log()
    log.perform(cmd.OpenLease(1, 50))
    clock = log.machine.coordination.clock
    for now in range(0, 5000, 10):
        log.tick(now)
        log.perform(cmd.RenewLeases([1]))
    assert len(clock.leases._heap) <= 2 * len(clock.leases.entries) + 64


def test_what_needs_the_time() -> None:
    """Only commands that set or move a deadline need to know the time, and so a `Tick` before them."""
    write = cmd.Put(b"", b"")
    leased = cmd.Expiring(write, None, 1)
    with_ttl = cmd.Expiring(write, 1, None)
    for plain in (
        write, leased, cmd.Fenced("x", 1, write), cmd.Transact([], [write, leased]), cmd.Increment(b"", b"", b""),
        cmd.Expire(b"", None), cmd.ReleaseLock("x", 1), cmd.EndLeases([1]),
    ):  # fmt: skip
        assert not plain.needs_time(), plain
    for timed in (
        with_ttl, cmd.Fenced("x", 1, with_ttl), cmd.Transact([], [write, with_ttl]),
        cmd.Fenced("x", 1, cmd.Transact([], [with_ttl])), cmd.IncrementExpiring(b"", b"", b"", 1), cmd.Expire(b"", 1),
        cmd.RenewLeases([1]), cmd.OpenLease(1, 1), cmd.Acquire("x", 1, 1, False, 0, True, "", ""),
    ):  # fmt: skip
        assert timed.needs_time(), timed
