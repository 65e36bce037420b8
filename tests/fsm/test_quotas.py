"""Quotas in the state machine: a model that counts from scratch, and the bound on the work of one entry."""

import sys
import tracemalloc
from collections import Counter
from itertools import chain
from random import Random
from typing import get_args

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.coordination import PER_ENTRY_MAX
from replidict.fsm.queues import JOB_BYTES, key_of
from replidict.fsm.size import eviction, write_order
from replidict.fsm.size.growth import ADD_NOTHING
from replidict.fsm.size.total import size_of
from replidict.fsm.values.codec import encode, encode_key
from replidict.fsm.values.equality import canonical_key
from tests.support.state_machine import (
    NONCE,
    apply_batch,
    apply_next,
    apply_operation,
    batch,
    new_state_machine,
    perform,
    reloaded,
)

LEASE = 1
PREFIXES = ["", "c/", "c/in/", "c/q/", "d"]
TOKENS = {"wide": ("c/", "d"), "narrow": ("c/in/", "c/1", "c/q/")}
KEYS = [f"{prefix}{name}" for prefix in ("c/", "c/in/", "d", "e") for name in "1234é"]
KEYS += [7, "c/\ud800", "c/q/.schedules/nightly", key_of("c/q/", 2), key_of("c/s/", 1)]


def put(key, size=1):
    return cmd.Put(encode_key(key), bytes(size))


def prepared(*operations):
    machine = new_state_machine()
    apply_next(machine, cmd.encode(cmd.RaiseLevel(6)))
    perform(machine, cmd.OpenLease(LEASE, 10**9), cmd.Acquire("c/lock", 99, LEASE, False, 0, False, "", ""))
    perform(machine, *(cmd.CreateToken(name, name, b"", (), write, None) for name, write in TOKENS.items()))
    perform(machine, cmd.AdoptEntries("c/q/", True), *operations)
    return machine


def growing_operations(random, machine):
    """Return one random operation of each kind that can add data."""
    pick = random.choice

    def pair():
        return encode_key(pick(KEYS)), encode(pick([1, 2**70, "v" * 300, "v" * 900, "v" * 2500]))

    key, value = pair()
    item = machine.items.get(canonical_key(key))
    ttl = pick([None, 50, 500])
    now = pick([1, 100])
    one = encode(2**40)
    entries = [
        cmd.Append("c/s/", value, pick([None, 1, 2])),
        cmd.PutJob("c/q/", value, 0, pick([0, 50])),
        cmd.PutUniqueJob("c/q/", value, 0, 0, pick("xy")),
    ]
    stores = [
        cmd.Put(key, value),
        cmd.Add(key, value),
        cmd.CompareAndSet(key, item.value if item else one, value),
        cmd.Replace(key, value, item.revision if item else 1),
    ]
    parts = [
        [cmd.Put(*pair())], [cmd.Delete(key)], [cmd.Rewrite(key, value)], [cmd.Increment(pair()[0], one, one)],
        [cmd.DatedPut(cmd.Put(*pair()), 50, None, now)], [cmd.Expiring(cmd.Put(*pair()), ttl, pick([None, LEASE]))],
        [cmd.Enqueue(pick(entries))],
        [put(key_of("c/q/", 900)), cmd.ImportJob("c/q/", 900, 0, 0, 1, False, "z", "error")],
    ]  # fmt: skip
    writes = [*chain(*random.sample(parts, 3))]
    checks = pick([[], [(key, None)]])
    return [
        *entries, *stores,
        cmd.SetDefault(key, value), cmd.Update([pair(), pair(), pair()]),
        cmd.Increment(key, one, one), cmd.IncrementExpiring(key, one, one, 50),
        cmd.ConditionalIncrement(key, one, one, ttl, one, None, "int"),
        cmd.Transact([], [cmd.Delete(key), cmd.ConditionalIncrement(key, one, one, ttl, None, None)]),
        cmd.Transact([], [cmd.ConditionalIncrement(key, one, one, ttl, None, None)]),
        cmd.DatedIncrement(key, one, one, ttl, now), cmd.DatedAdd(key, value, ttl, now),
        cmd.Expire(key, ttl), cmd.DatedExpire(key, ttl, now),
        cmd.Expiring(pick(stores), ttl, pick([None, LEASE, 9])), cmd.Fenced("c/lock", pick([1, 2]), pick(stores)),
        cmd.Transact(checks, writes), cmd.TransactUnder(checks, writes, ranges=[], read_at=0),
        cmd.TransactWithExpiries(checks, writes, ranges=[], read_at=0, expiries=[]),
    ]  # fmt: skip


def any_operation(random, machine):
    pick = random.choice
    draw = random.random()
    if draw < 0.08:
        return cmd.SetQuota(pick(PREFIXES), pick([None, 1200, 3000, 6000]), random.random() < 0.8)
    if draw < 0.25:
        job = encode_key(key_of("c/q/", machine.coordination.queues.series["c/q/"].last))
        return pick([
            cmd.Pop(encode_key(pick(KEYS))), cmd.DeletePrefix("c/q/"), cmd.DeletePrefix("c/s/"),
            cmd.TakeJob("c/q/", 1, LEASE, False), cmd.EndAttempt(1, 0, "error"), cmd.FinishJob(job, 1),
            pick([cmd.Clear(), cmd.PopItem(), cmd.DeletePrefix("c/in/")]),
        ])  # fmt: skip
    operation = pick(growing_operations(random, machine))
    return cmd.AsToken(pick([*TOKENS]), operation) if draw > 0.8 else operation


class Model:
    """Says what quotas should do, by looking at a dict that has none."""

    def __init__(self):
        self.quotas = {}
        self.evicted = Counter()

    def owner(self, key):
        return max((each for each in self.quotas if type(key) is str and key.startswith(each)), key=len, default=None)

    def sizes(self, machine, prefix):
        """Return the size of each key of a quota, oldest first."""
        found = {}
        state = machine.coordination
        for key, item in sorted(machine.items.items(), key=lambda pair: (pair[1].revision, pair[1].position)):
            if self.owner(key) == prefix:
                job = state.queues.jobs.get(item.position)
                found[key] = machine.weights.weigh([item]) + (JOB_BYTES + job.text_bytes if job else 0)
                found[key] += machine.weights.expiry * (item.position in state.leases.expiring)
        return found

    def used(self, machine, prefix):
        return sum(self.sizes(machine, prefix).values())

    def shrink(self, machine, prefix, spared):
        """Return the victims of a quota, and whether it is met without them."""
        most, evicts = self.quotas[prefix]
        victims = []
        excess = self.used(machine, prefix) - most
        for key, size in self.sizes(machine, prefix).items():
            state = machine.coordination
            position = machine.items[key].position
            has_lease = position in state.leases.open[LEASE].keys
            is_cached = state.leases.wall_deadline(position) and position not in state.queues.jobs
            is_entry = key.startswith(("c/q/", "c/s/")) and not is_cached
            if evicts and excess > 0 and not (has_lease or key in spared or is_entry):
                victims.append(key)
                excess -= size
        return victims, excess <= 0

    def victims(self, operation, before, after):
        """Return the keys that an operation evicts, or None if it is refused."""
        if isinstance(operation, cmd.SetQuota):
            self.quotas[operation.prefix] = operation.max_bytes, operation.evict
            if operation.max_bytes is None:
                del self.quotas[operation.prefix], self.evicted[operation.prefix]
                if not before.quotas or operation.prefix not in before.quotas.accounts:
                    return []
            owner = self.owner(operation.prefix)
            return [] if owner is None else self.shrink(after, owner, ())[0]
        rights = TOKENS[operation.token_id] if isinstance(operation, cmd.AsToken) else ""
        own = {canonical_key(part.key) for part in cmd.parts_of(operation) if hasattr(part, "key")}
        own |= {key for key, item in after.items.items() if item.revision > before.revision}
        timed = (expiring(after) - expiring(before)) & before.items.keys()
        victims = []
        for prefix, (most, _) in self.quotas.items():
            growth = self.used(after, prefix) - self.used(before, prefix)
            if growth > 0 and self.used(after, prefix) > most and type(operation) not in ADD_NOTHING:
                chosen, fits = self.shrink(after, prefix, own)
                if fits and prefix.startswith(rights):
                    victims += chosen
                elif growth > before.weights.expiry * sum(self.owner(key) == prefix for key in timed):
                    return None
        return victims


def expiring(machine):
    return {each.key for each in machine.coordination.leases.expiring.values()}


def accounts(machine):
    return machine.quotas.accounts if machine.quotas else {}


def copied(machine):
    machine.take_changes()
    machine.take_events()
    return reloaded(machine)


@pytest.fixture
def short_runs(monkeypatch):
    monkeypatch.setattr(write_order, "RUN", 2)


def test_the_model_tries_every_operation_that_adds_data():
    """`growing_operations` covers every type of operation that can add data. A new type must be added there."""
    assert {*map(type, growing_operations(Random(0), prepared()))} == {*get_args(cmd.OwnOperation)} - ADD_NOTHING


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("short_runs")
@pytest.mark.parametrize("seed", range(5))
def test_quotas_do_what_the_model_says(seed):
    """An operation is either refused as a whole by a quota, or has the same result as without quotas. It evicts the
    oldest keys in its own revision, as the model predicts.
    """
    random = Random(seed)
    machine = prepared()
    model = Model()
    seen = set()
    for step in range(400):
        apply_next(machine, cmd.encode(cmd.Tick(step * 3)))
        operation = any_operation(random, machine)
        # Apply the operation to a copy without quotas too. The model then names the keys to evict, or None for a
        # refusal.
        before = copied(machine)
        without_quotas = copied(machine)
        perform(without_quotas, *(cmd.SetQuota(prefix, None, False) for prefix in sorted(model.quotas)))
        sets_quota = isinstance(operation, cmd.SetQuota)
        expected = operation.prefix in model.quotas if sets_quota else apply_operation(without_quotas, operation)
        victims = model.victims(operation, before, without_quotas)
        result = apply_operation(machine, operation)
        if victims is None:
            seen.add("refused")
            assert str(result).startswith("DictFull: the quota"), operation
            assert (machine.items, machine.revision) == (before.items, before.revision)
        else:
            assert result == expected, operation
            assert machine.items == {key: item for key, item in without_quotas.items.items() if key not in victims}, (
                operation
            )
            assert machine.revision == max(without_quotas.revision, before.revision + bool(victims))
            events = {canonical_key(each.key): (each.kind, each.revision) for each in chain(*machine.take_events())}
            for key in victims:
                seen.add("evicted")
                assert events[key] == ("expire", machine.revision)
                model.evicted[model.owner(key)] += 1
        assert {prefix: (each.used_bytes, each.row.evicted) for prefix, each in accounts(machine).items()} == {
            prefix: (model.used(machine, prefix), model.evicted[prefix]) for prefix in model.quotas
        }
        assert size_of(machine) == sum(model.used(machine, prefix) for prefix in (None, *model.quotas))
    assert seen == {"refused", "evicted"}


@pytest.mark.slow
@pytest.mark.usefixtures("short_runs")
@pytest.mark.parametrize("seed", range(3))
def test_a_reloaded_state_continues_in_the_same_way(seed, monkeypatch):
    """A reloaded state gives the same results, digest and quota accounts as the original, for batches, under the dict's
    own size limit, and while a quota is still evicting.
    """
    monkeypatch.setattr(eviction, "PER_ENTRY_MAX", 1)
    random = Random(seed)
    machine = prepared()
    apply_next(machine, cmd.encode(cmd.SetLimits({"node": 15_000})))
    for step in range(300):
        operations = [any_operation(random, machine) for _ in range(random.randint(1, 5))]
        found = []
        if step == 150:
            apply_next(machine, cmd.encode(cmd.RaiseLevel(7)))
        for each in (copied(machine), machine):
            outcome = perform(each, *operations) if step % 5 else apply_next(each, cmd.encode(cmd.Tick(step * 9)))
            each.take_changes()
            derived = [(a.used_bytes, a.evictable_bytes, [*a.evictable]) for a in accounts(each).values()]
            found.append((outcome, each.digest(), each.coordination.draining, derived))
        assert found[0] == found[1]


def full_cache(keys):
    """Return a state machine whose evicting quota for "c/" is exactly filled by this many keys."""
    machine = prepared(cmd.Update([(encode_key(f"c/{n:04}"), b"1") for n in range(keys)]))
    apply_operation(machine, cmd.SetQuota("c/", size_of(machine), True))
    return machine


@pytest.mark.parametrize("operation", [cmd.SetQuota("c/", 2000, True), put("c/large", 900_000)])
def test_ticks_finish_what_one_entry_may_not_evict(operation):
    """One operation evicts only about `PER_ENTRY_MAX` keys, and later `Tick` entries evict the rest. A write in between
    succeeds, and only makes room for itself.
    """
    machine = full_cache(3500)
    account = accounts(machine)["c/"]
    apply_operation(machine, operation)
    assert PER_ENTRY_MAX <= (evicted := account.row.evicted) <= PER_ENTRY_MAX + 1
    apply_operation(machine, put("c/next"))
    for ticks in range(3):
        assert machine.coordination.needs_tick and account.row.evicted == evicted + 1 + ticks * PER_ENTRY_MAX
        apply_next(machine, cmd.encode(cmd.Tick(0)))
    # Less than one key's size is left.
    assert not machine.coordination.needs_tick and 0 <= account.row.max_bytes - account.used_bytes < 267
    assert {"c/next", *map(canonical_key, operation.named_keys())} <= machine.items.keys()


def test_evicted_keys_make_room_in_a_full_dict():
    """A write succeeds in a full dict if its quota evicts enough. A write that the dict's limit refuses
    evicts nothing.
    """
    machine = full_cache(3)
    apply_next(machine, cmd.encode(cmd.SetLimits({"node": size_of(machine)})))
    assert apply_operation(machine, put("c/next")) == machine.revision
    assert apply_operation(machine, cmd.Transact([], [put("c/more"), put("other")])).startswith("DictFull: it has")
    assert list(machine.items) == ["c/0001", "c/0002", "c/next"]


def test_a_token_for_part_of_the_prefix_never_causes_an_eviction():
    """A token that may write only part of a quota's prefix can't cause an eviction: its write to the full quota is
    refused. It may exceed the quota by setting a TTL, but the next `Tick` then evicts nothing.
    """
    machine = prepared(put("c/other"), put("c/in/own"))
    apply_operation(machine, cmd.SetQuota("c/", size_of(machine), True))
    session = apply_next(machine, cmd.encode(cmd.OpenTokenSession(NONCE, "narrow"))).session
    refused, timed = apply_batch(
        machine, batch(1, put("c/in/x"), cmd.Expire(encode_key("c/in/own"), 50), session=session)
    )
    apply_next(machine, cmd.encode(cmd.Tick(1)))
    assert "whole prefix" in refused and timed is True and list(machine.items) == ["c/other", "c/in/own"]


def test_readers_wait_for_a_tick_that_evicts():
    """`hide_expired` hides nothing while a quota still has keys to evict. Otherwise a linearizable read could skip the
    `Tick`, and find keys that another member has already evicted.
    """
    machine = full_cache(PER_ENTRY_MAX + 1)
    perform(machine, cmd.Expiring(put("other"), 50, None), cmd.SetQuota("c/", 1, True))
    assert not machine.hide_expired(100)


@pytest.mark.parametrize(
    "operation",
    [
        put("c/new", 100),
        cmd.Transact([], [put("c/new"), put("c/more")]),
        cmd.Transact([], [cmd.Delete(encode_key("c/0002")), put("c/new", 400)]),
        cmd.SetQuota("c/", 300, True),
    ],
)
def test_readers_see_a_write_and_its_evictions_at_once(operation):
    """A reader sees the keys either before a write or after the write and its evictions. A profiler reads them at every
    function call and return.
    """
    machine = full_cache(3)
    seen = set()
    profiler = sys.getprofile()
    before = tuple(machine.items)
    sys.setprofile(lambda *_: seen.add(tuple(machine.copy())))
    try:
        apply_operation(machine, operation)
    finally:
        sys.setprofile(profiler)
    assert seen == {before, tuple(machine.items)} and accounts(machine)["c/"].row.evicted == 2


@pytest.mark.parametrize("key", [key_of("c/user:", 7), "c/view//.schedules/x"])
def test_a_cached_entry_is_evicted_whatever_its_name(key):
    """A cache entry is evicted even if its key looks like that of a stream entry or a schedule, because a site's
    visitors may choose such keys. An imported stream entry is kept, even if it has a TTL.
    """
    imported = key_of("c/imported/", 1)
    machine = prepared(cmd.DatedAdd(encode_key(key), b"1", 50, 1), cmd.Expiring(put(imported), 50, None))
    apply_operation(machine, cmd.SetQuota("c/", 1, True))
    assert list(machine.items) == [imported]


@pytest.mark.parametrize("level", [6, 7])
def test_long_ids_are_evicted_from_level_7_on(level):
    """From feature level 7 on, keys that merely end in many digits can be evicted. Keys of stream or queue entries are
    kept, even if their prefix ends in a digit or they are numbered by time.
    """
    ids = ["c/user/1230456789012345678", "c/user:10456789012345678", "c/9e107d9d372bb6af0456789012345678"]
    entries = [key_of("c/shard7", 10**11 - 1), key_of("c/log/", 1_800_000_000_000), key_of("c/feed", 10**14)]
    machine = prepared(cmd.SetQuota("c/", 5000, True), *map(put, ids + entries))
    apply_next(machine, cmd.encode(cmd.RaiseLevel(level)))
    apply_operation(machine, cmd.SetQuota("c/", 1, True))
    assert list(machine.items) == (entries if level == 7 else ids + entries)


@pytest.mark.parametrize("queue", ["c/q/", "c/opened later/"])
def test_a_cached_entry_that_becomes_a_job_is_not_evicted(queue):
    """A cache entry whose key belongs to a queue counts as a job, and is not evicted. A member that loads this state
    would treat it as a job, so all members must.
    """
    machine = prepared(cmd.SetQuota("c/", 5000, True), cmd.DatedAdd(encode_key(key_of(queue, 1)), b"1", 50, 1))
    perform(machine, cmd.AdoptEntries(queue, True), cmd.SetQuota("c/", 1, True))
    assert machine.coordination.queues.count(queue) == len(machine.items) == 1


@pytest.mark.exhaustive
def test_evicted_keys_leave_nothing_in_memory():
    """Memory use stays flat while 5,000 keys are added and evicted, although their deadlines are far in the future."""
    machine = prepared(cmd.SetQuota("c/", 50_000, True))
    used = []
    tracemalloc.start()
    try:
        for turn in range(60):
            perform(machine, *(cmd.DatedAdd(encode_key(f"c/{turn}/{n}"), b"1", 10**9, 1) for n in range(100)))
            machine.take_changes().digest()
            machine.take_events()
            if turn in (9, 59):
                traces = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*fsm*")]).traces
                used.append(sum(trace.size for trace in traces))
    finally:
        tracemalloc.stop()
    assert used[1] - used[0] < 5000 * 20  # any object for each of these keys would take more
