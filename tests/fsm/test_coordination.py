"""Ttls, leases, locks and fences of the state machine, compared with a simple model
(guarantee: Safe expiry and locks)."""

from __future__ import annotations

from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict.fsm import commands as cmd
from replidict.fsm import key_map
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import decode, encode, encode_key
from replidict.local_copy.key_ranges import pairs_in_order
from tests.support.state_machine import Log, increment
from tests.support.storage import put

KEYS = ["a", "b", "c"]
LEASES = [1, 2, 3]
REQUESTS = list(range(6))
NAMES = {"lock": 0, "pool": 2}  # the number of permits, or 0 for a lock

Operation = tuple[Any, ...]


@dataclass
class Ticket:
    request: int
    lease: int
    shared: bool
    token: int = 0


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

    def leave(self, name: str, request: int) -> None:
        for lines in (self.holders, self.queues):
            lines[name] = [each for each in lines[name] if each.request != request]
        self.settle()


def _does(kind: str, *arguments: st.SearchStrategy[Any]) -> st.SearchStrategy[Operation]:
    return st.tuples(st.just(kind), *arguments)


_keys = st.sampled_from(KEYS)
_values = st.integers(0, 9)
_ttls = st.none() | st.integers(1, 40)
_leases = st.sampled_from(LEASES)
_names = st.sampled_from(sorted(NAMES))
_requests = st.sampled_from(REQUESTS)
_writes = st.one_of(
    _does("put", _keys, _values, _ttls, st.none() | _leases),
    _does("put", _keys, _values, st.none(), st.none()),
    _does("delete", _keys),
    _does("increment", _keys, _values),
)
_steps = st.one_of(
    _does("transact", st.none() | st.tuples(_names, st.integers(1, 3)), st.lists(_writes, max_size=5)),
    _does("increment", _keys, _values),
    _does("count", _keys, _values, st.integers(1, 40)),
    _does("tick", st.integers(-9, 30)),
    _does("overdue", st.integers(1, 30)),
    _does("reload"),
    _does("put", _keys, _values),
    _does("expiring", _keys, _values, _ttls, st.none() | _leases),
    _does("expiring", _keys, _values, _ttls, st.none() | _leases),
    _does("add", _keys, _values, _ttls),
    _does("expire", _keys, _ttls),
    _does("delete", _keys),
    _does("clear"),
    _does("open", _leases, st.integers(1, 60)),
    _does("open", _leases, st.integers(1, 60)),
    _does("renew", st.lists(_leases, max_size=3, unique=True)),
    _does("end", st.lists(_leases, max_size=2)),
    _does("acquire", _names, _requests, _leases, st.booleans(), st.booleans()),
    _does("acquire", _names, _requests, _leases, st.booleans(), st.just(True)),
    _does("release", _names, _requests),
    _does("break", _names, st.integers(1, 12)),
    _does("fenced", _names, st.integers(1, 12), _keys),
)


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
        assert [(each.request, each.token) for each in holders] == [(t.request, t.token) for t in model.holders[name]]
        assert [each.request for each in queue] == [t.request for t in model.queues[name]]
    deadlines = [*model.deadlines.values(), *(deadline for _, deadline in model.leases.values())]
    assert coordination.clock.next_deadline == min(deadlines, default=None)
    timed = [at for at in coordination.leases.expiring if coordination.clock.keys.get(at) is not None]
    assert len(timed) + len(coordination.clock.leases.entries) == len(deadlines)
    assert bool(coordination.clock.deadlines) == bool(deadlines)


@pytest.mark.slow
@settings(max_examples=150)
@given(st.lists(_steps, min_size=10, max_size=60))
def test_it_does_what_the_model_says(steps: list[Operation]) -> None:
    """For any sequence of commands, keys and leases expire, and locks, tokens and fences work, as in the model. That is
    also true after the state was stored and loaded. Nothing outdated is stored."""
    log = Log()
    model = Model()
    for step in steps:
        run(log, model, step)
        compare(log, model)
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
def test_any_number_is_a_ttl(ttl: int) -> None:
    """Even the largest ttls cause no overflow, and can be stored."""
    log = Log()
    log.perform(cmd.Expiring(put("k", 1), ttl, None))
    log.perform(cmd.OpenLease(1, ttl))
    log.tick(2**64 - 1)
    assert log.map == {}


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
        cmd.RenewLeases([1]), cmd.OpenLease(1, 1),
    ):  # fmt: skip
        assert timed.needs_time(), timed
