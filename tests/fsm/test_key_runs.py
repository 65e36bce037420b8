"""The state machine finds ranges of keys by itself: exactly, without the readers' index, and without a scan."""

from itertools import chain
from random import Random
from unittest import mock

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm import key_runs, transactions
from replidict.fsm.key_index import KeyIndex
from replidict.fsm.key_range import KeyRange
from replidict.fsm.queues import key_of
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.transactions import summaries_in, summary
from replidict.fsm.values.codec import DEFAULT_CODEC, encode, encode_key
from replidict.runtime.long_work import on_long_work
from replidict.version import LEVEL
from tests.support.clusters import wait_until
from tests.support.internals import copy_of
from tests.support.random_logs import random_log
from tests.support.state_machine import apply_next, apply_operation, new_state_machine, perform, reloaded
from tests.support.storage import put
from tests.support.tiers import EFFORT

USERS = [f"users/{number}" for number in range(1000)]


class Counting(dict):
    """A map that counts its lookups with `in`, and the keys of each pass over it."""

    work = 0

    def __contains__(self, key):
        self.work += 1
        return super().__contains__(key)

    def __iter__(self):
        self.work += len(self)
        return super().__iter__()

    def items(self):
        self.work += len(self)
        return super().items()


def update(keys):
    return cmd.Update([(encode_key(key), encode(0)) for key in keys])


def machine_with(*keys):
    """Return a machine that counts its work, and has a token for "a/1" and "a/2"."""
    machine = new_state_machine()
    machine._replace_items(Counting())
    apply_next(machine, cmd.encode(cmd.RaiseLevel(LEVEL)))
    perform(machine, cmd.CreateToken("app", "id", b"", (), ("a/1", "a/2"), None), update(keys))
    return machine


def having_read(prefix, count, revision=1):
    """Return a transaction that has seen this many keys under the prefix. Its result is `[]` for a conflict."""
    return cmd.TransactUnder([], [], ranges=[(KeyRange(prefix), count, revision)], read_at=0)


def work_of(machine, operation):
    """Apply an operation that must succeed, and return how many keys it has looked at."""
    machine.items.work = 0
    assert isinstance(apply_operation(machine, operation), int)
    return machine.items.work


@pytest.fixture
def heartbeat():
    """What `keep_alive` calls."""
    token = on_long_work.set(mock.Mock())
    yield on_long_work.get()
    on_long_work.reset(token)


SENDERS = {"trusted": lambda operation: operation, "token": lambda operation: cmd.AsToken("id", operation)}
any_sender = pytest.mark.parametrize("sent", SENDERS.values(), ids=SENDERS)


def random_text(rng, longest):
    return "".join(rng.choices("abc\U0010ffff", k=rng.randint(0, longest)))


def random_write(rng):
    key = random_text(rng, 4)
    weighted = [
        (20, put(key, 0)),
        (3, put(rng.randrange(5), 0)),
        (12, update(random_text(rng, 4) for _ in range(rng.randint(1, 25)))),
        (12, cmd.Expiring(put(key, 0), rng.randint(1, 30), None)),
        (12, cmd.Delete(encode_key(key))),
        (8, cmd.PopItem()),
        (8, cmd.Transact([], [cmd.Delete(encode_key(key)), put(random_text(rng, 4), 0), put(key, 1)])),
        (5, cmd.Append("b", encode(0), 3)),
        (5, cmd.DeletePrefix(key[:2] or "a")),
        (2, cmd.SetQuota("c", rng.randint(1000, 9000), True)),
        (1, cmd.Clear()),
    ]
    weights, writes = zip(*weighted, strict=True)
    return rng.choices(writes, weights)[0]


@pytest.mark.parametrize("seed", range(8 * EFFORT))
def test_the_runs_find_what_a_scan_finds(seed, monkeypatch):
    """That holds through inserts, removals, clears, expiry, evictions, merges and restarts."""
    rng = Random(seed)
    monkeypatch.setattr(key_runs, "RUN", rng.randint(2, 8))
    monkeypatch.setattr(key_runs, "MERGED_MAX", rng.choice([8, 32]))
    monkeypatch.setattr(key_runs, "STEPS_MAX", rng.choice([3, 25]))
    monkeypatch.setattr(transactions, "RANGE_COST", 0)
    machine = machine_with("a")
    answered = 0
    for now in range(1, 300):
        perform(machine, *(random_write(rng) for _ in range(rng.randint(1, 3))))
        machine.take_changes()
        if rng.random() < 0.02:
            machine = reloaded(machine)
        if rng.random() < 0.3:
            machine.hide_expired(now)
        if rng.random() < 0.2:
            apply_next(machine, cmd.encode(cmd.Tick(now)))
        if rng.random() < 0.5:
            machine.key_runs.advance(machine.next_position)
            continue
        key_range = KeyRange(random_text(rng, 2), random_text(rng, 1), rng.choice([None, random_text(rng, 3)]))
        expected = [machine.items[key] for key in key_range.among(machine.items)]
        found = machine.key_runs.within(key_range, len(expected), machine.next_position)
        if found is not None:
            assert sorted(found, key=lambda item: item.position) == expected
            answered += 1
        assert summaries_in(machine, [key_range] * 2) == [summary(expected)] * 2
        assert machine.keys_under(key_range.prefix) == KeyRange(key_range.prefix).among(machine.items)
    assert answered > 50


def wrong_index(keys):
    index = KeyIndex()
    index.fill(dict.fromkeys(keys))
    return index


@any_sender
@pytest.mark.parametrize("indexed", [["a/1"], ["a/1", "a/11", "a/2"]], ids=["a key is missing", "a key too many"])
def test_a_wrong_index_decides_no_transaction(sent, indexed):
    """Readers build the index, so a race between them must not make this member differ from the others."""
    machine = machine_with("a/1", "a/2", *USERS)
    machine.key_index = wrong_index(indexed)
    assert apply_operation(machine, sent(having_read("a/", 2))) == machine.revision
    assert apply_operation(machine, sent(having_read("a/", len(indexed)))) == []


@pytest.mark.parametrize("seed", range(3 * EFFORT))
def test_readers_change_the_result_of_no_entry(seed):
    """A member with a wrong index, an open view and hidden keys agrees with one that has no readers."""

    def effects(machine, command):
        outcome = apply_next(machine, command)
        machine.take_changes()
        return outcome, machine.digest(), [*machine.items], [*chain(*machine.take_events())]

    unread = StateMachine(DEFAULT_CODEC)
    read = StateMachine(DEFAULT_CODEC)
    for command in random_log(seed, 100):
        read.key_index = wrong_index(["no such key"])
        _view = read.frozen_view(if_small=True)
        read.hide_expired(10**9)
        assert effects(read, command) == effects(unread, command)


@any_sender
def test_an_expired_key_counts_until_an_entry_removes_it(sent):
    """Members hide it from their readers at different times."""
    machine = machine_with("a/1", *USERS)
    revision = apply_operation(machine, cmd.Expiring(put("a/2", 0), 10, None))
    assert machine.hide_expired(10)
    assert perform(machine, sent(having_read("a/", 1)), sent(having_read("a/", 2, revision))) == [[], revision]
    apply_next(machine, cmd.encode(cmd.Tick(10)))
    assert apply_operation(machine, sent(having_read("a/", 1))) == machine.revision


@any_sender
def test_a_small_range_costs_only_its_keys(sent):
    """Keys that it once had are looked up one more time, however many they were."""
    machine = machine_with("a/1", "a/2", *USERS)
    transaction = sent(having_read("a/", 2))
    assert work_of(machine, transaction) == 2
    perform(machine, update(f"a/1/{number}" for number in range(900)), transaction)
    perform(machine, cmd.DeletePrefix("a/1/"), transaction)
    assert work_of(machine, transaction) == 2


@any_sender
def test_huge_ranges_cost_little_more_than_one_scan(sent):
    """It makes no difference how often they overlap."""
    machine = machine_with(*USERS, *(f"a/1/{number}" for number in range(150)))
    for range_count in (5, 500):
        ranges = [(KeyRange("a/"), 150, 1)] * range_count
        transaction = cmd.TransactUnder([], [], ranges=ranges, read_at=0)
        assert work_of(machine, sent(transaction)) <= 1.25 * len(machine.items)


def test_a_search_gives_up_beyond_its_limit_and_sends_heartbeats_until_then(heartbeat, monkeypatch):
    """So the caller can scan a huge range instead."""
    monkeypatch.setattr("replidict.runtime.long_work.BATCH_SIZE", 100)
    machine = machine_with(*USERS)
    heartbeat.reset_mock()
    assert len(machine.key_runs.within(KeyRange(""), 1000, machine.next_position)) == 1000
    assert heartbeat.call_count >= 10
    assert machine.key_runs.within(KeyRange(""), 999, machine.next_position) is None


def test_after_a_restart_each_check_sorts_a_part_of_the_keys(heartbeat, monkeypatch):
    """The node sends heartbeats meanwhile, and scans the keys until all are sorted."""
    monkeypatch.setattr(key_runs, "RUN", 16)
    machine = machine_with("a/1", *USERS)
    assert [work_of(machine, having_read("a/", 1)) for _ in range(3)] == [1001, 1001, 1]
    assert heartbeat.call_count > len(USERS) / key_runs.RUN


@pytest.mark.parametrize("steps_left", [2, 3, 4])
def test_a_key_is_found_that_is_added_while_older_ones_are_sorted(steps_left, monkeypatch):
    """That holds even if the older keys take exactly as many steps as one search may."""
    monkeypatch.setattr(key_runs, "RUN", 10)
    monkeypatch.setattr(key_runs, "STEPS_MAX", 3)
    machine = machine_with(*USERS[: key_runs.RUN * (steps_left + 1)])
    machine.key_runs.advance(machine.next_position)
    perform(machine, put("a/1", 0))
    assert machine.keys_under("a/") == ["a/1"]


def test_the_runs_stay_few_and_short(monkeypatch):
    """A check after each new key doesn't leave a run for each, and no step merges all keys."""
    monkeypatch.setattr(key_runs, "MERGED_MAX", 100)
    machine = machine_with("a/1")
    for key in USERS[:400]:
        perform(machine, put(key, 0), having_read("a/", 1))
    lengths = [len(run) for run in machine.key_runs._runs]
    assert sum(lengths) == 401 and len(lengths) < 15 and max(lengths) <= 100


def test_the_runs_forget_removed_keys(monkeypatch):
    """Otherwise a short but busy queue would fill the memory."""
    monkeypatch.setattr(key_runs, "RUN", 2)
    machine = machine_with(*USERS[:5])
    for number in range(200):
        perform(machine, put(f"job/{number}", 1), cmd.Delete(encode_key(f"job/{number - 2}")))
        while machine.key_runs.advance(machine.next_position):
            pass
        assert sum(map(len, machine.key_runs._runs)) <= 2 * len(machine.items)


def test_a_node_sorts_new_keys_in_the_background(d):
    """So its first search needn't scan them."""
    d.update({f"users/{number}": 1 for number in range(2 * key_runs.RUN)})
    runs = copy_of(d).machine.key_runs
    wait_until(lambda: sum(map(len, runs._runs)) >= len(d), "the keys are sorted")


def test_a_new_queue_looks_only_at_its_own_entries():
    """Even the other keys under its prefix cost nothing."""
    machine = machine_with(key_of("users/", 7), *USERS[1:])
    assert work_of(machine, cmd.AdoptEntries("users/", True)) == 1
    assert machine.coordination.queues.count("users/") == 1


@pytest.mark.parametrize("empty_at", [0, 1])
def test_a_node_sends_heartbeats_while_it_adopts_many_entries(empty_at, heartbeat, monkeypatch):
    """The entries may have been stored before or after the sender has looked for them."""
    monkeypatch.setattr("replidict.fsm.queue_operations.BATCH_SIZE", 100)
    machine = machine_with("a")
    perform(machine, update(key_of("s/", number) for number in range(1, 1001)))
    perform(machine, cmd.AdoptEntries("s/", False, empty_at))
    assert heartbeat.call_count >= 10


def test_a_search_that_runs_out_of_memory_loses_no_keys():
    """A node survives a failed read, and must then still agree with the other members."""
    machine = machine_with("a/1", *USERS[:100])
    perform(machine, having_read("a/", 1), update(USERS[100:]))
    with mock.patch.object(key_runs, "sorted", create=True, side_effect=MemoryError), pytest.raises(MemoryError):
        machine.few_under("a/")
    assert apply_operation(machine, having_read("a/", 1)) == machine.revision
