"""The rules of `EffectFeed`: whom a node wakes, what it sends, and what it keeps. For what a process makes of that, see
`tests/client/test_partial_updates.py`."""

from unittest.mock import Mock

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import LOCK_KEY_MAX, TRANSACT_LOCK, lock_of
from replidict.fsm.outcomes import BatchApplied, Refusal
from replidict.fsm.values.codec import decode_key, encode, encode_key
from replidict.local_copy import watch_history
from replidict.messages import copy_messages as msg
from replidict.messages import effects as fx
from replidict.messages.queries import Find, Pairs, encode_query
from replidict.node import deadline_history
from replidict.node.serving import chunks, effect_feed
from replidict.node.serving.effect_feed import EffectFeed, EffectFeeds
from replidict.transport.framing import WireError
from tests.support.partial_copies import serving
from tests.support.storage import put

HISTORY = 10
MINUTE = 60_000
LEASE = 7
GET = msg.AskQuery(100, encode_query(Find([encode_key("b/1")])), False)
LISTING = msg.AskQuery(101, encode_query(Pairs(None)), False)
BATCH = cmd.Batch(99, 1, 0, [])


class Reader:
    """The connection of a feed, and its owner. Like a node, it leaves an idle feed alone until that wakes it."""

    def __init__(self, feeds):
        self.full = False
        self.is_due = False
        self.effects = []
        self.feed = EffectFeed(feeds, self, self.wake)

    def wake(self):
        self.is_due = True

    def send(self, body):
        assert not self.full
        self.effects += fx.decode_effects(msg.decode_from_node(body).effects)

    def subscribe(self, *prefixes, watches=(), pins=(), **more):
        encoded_pins = [(number, encode_key(key)) for number, key in pins]
        self.feed.subscribe(msg.Subscribe(watches, encoded_pins, prefixes, **more))

    def read(self):
        """Give the feed more steps than any test needs, and return what it has sent since the last call."""
        for _ in range(100):
            if self.is_due:
                self.feed.send()
                self.is_due = not self.feed.is_idle
        effects = self.effects
        self.effects = []
        return effects


@pytest.fixture
def served():
    with serving(history_entries=HISTORY) as served:
        served.write(put("a/1", 0), put("a/2", 0), put("b/1", 0), cmd.OpenLease(LEASE, MINUTE))
        yield served


@pytest.fixture
def feeds(served):
    return EffectFeeds(served.node, Mock())


@pytest.fixture
def reader(feeds):
    """It copies the prefix "a/", and has read its first update."""
    reader = Reader(feeds)
    reader.subscribe(b"a/")
    assert sorted(keys_in(reader.read())) == ["a/1", "a/2"]
    return reader


def kinds_of(effects):
    return [*map(type, effects)]


def keys_in(effects, kind=fx.Row):
    return [decode_key(each.key) for each in effects if type(each) is kind]


def expire(key):
    return cmd.Expire(encode_key(key), MINUTE)


def acquire(name, request):
    return cmd.Acquire(name, request, LEASE, False, 0, True, "", "")


def update(*keys):
    return cmd.Update([(encode_key(key), encode(1)) for key in keys])


def overflow_history(served):
    served.write(*(put("other", number) for number in range(HISTORY + 1)))


def assert_indexes_are_empty(feeds):
    assert not (feeds.of_outcome or feeds.of_lease or feeds.of_request or feeds.of_prefix or feeds.of_pin)


# -- who is told what -------------------------------------------------------------------------------------------------


def test_a_process_is_told_once_of_what_concerns_it(served, reader):
    """It needn't ask, and other writes don't even wake its feed."""
    served.write(acquire("lock", 5))
    watch = msg.Watched(1, encode_key("watched"), None, served.node.revision)
    reader.subscribe(watches=[watch], pins=[(2, "pinned")], leases=[LEASE], requests=[(5, "lock")])
    assert kinds_of(reader.read()) == [fx.Removed, fx.Watching, fx.LeaseState, fx.Standing, fx.Progress]
    for operation, kinds in [
        (update("a/1", "b/1"), [fx.Row]),
        (expire("a/1"), [fx.Row]),
        (put("pinned", 1), [fx.Row]),
        (expire("pinned"), [fx.Row]),
        (update("watched", "b/1"), [fx.WatchEvent]),
        (cmd.EndLeases([LEASE]), [fx.LeaseState, fx.Standing]),
        (cmd.Delete(encode_key("a/1")), [fx.Removed]),
    ]:
        served.write(put("b/1", 1), expire("b/1"))
        assert not reader.is_due
        served.write(operation)
        assert kinds_of(reader.read()) == [*kinds, fx.Progress]


def test_the_empty_prefix_covers_keys_of_any_type(served, reader):
    """That holds for the first keys and for later changes."""
    served.write(put(1, 0))
    reader.subscribe(b"")
    assert 1 in keys_in(reader.read())
    served.write(put(2, 0))
    assert keys_in(reader.read()) == [2]


def test_a_prefix_within_another_hides_no_keys(feeds, monkeypatch):
    """A token's widened rights lead to such prefixes. The dict is searched, as if it were large."""
    monkeypatch.setattr(chunks, "RANGES_AT_ONCE", 0)
    reader = Reader(feeds)
    reader.subscribe(b"a/1", b"a/")
    assert keys_in(reader.read()) == ["a/1", "a/2"]


def test_a_pin_ends_when_its_number_is_cancelled_or_used_again(served, reader):
    """Another pin of the same key goes on."""
    reader.subscribe(pins=[(1, "b/1"), (2, "b/1")])
    reader.read()
    reader.feed.cancel([1])
    served.write(expire("b/1"))
    assert keys_in(reader.read()) == ["b/1"]
    reader.subscribe(pins=[(2, "b/2")])
    reader.read()
    served.write(put("b/1", 1), expire("b/1"))
    assert not reader.is_due


def test_nothing_is_sent_for_a_cancelled_watch_or_query(served, reader):
    """That includes a watch that the history was about to wake."""
    reader.subscribe(watches=[msg.Watched(1, None, None, 0)])
    [tap] = reader.feed._watches.values()
    reader.feed.ask(GET)
    assert reader.feed.has_watches
    reader.feed.cancel([1, GET.number])
    tap.wake()
    assert kinds_of(reader.read()) == [fx.Progress]


def test_a_batch_is_awaited_until_its_outcome_is_final(feeds, reader):
    """After a gap, a resent copy of it may still be applied."""
    reader.feed.accept(BATCH, b"")
    for results, sent in (Refusal.GAP, ["GAP"]), ([1], [[1]]), ([1], []):
        feeds.on_outcome(BatchApplied(BATCH.session, BATCH.sequence, results))
        assert [outcome.results for outcome in reader.read()[:-1]] == sent


def test_a_request_is_reported_with_the_outcome_of_its_batch(feeds, reader):
    """Its lease may have been opened earlier. A report of progress doesn't make the feed forget either."""
    reader.feed.accept(cmd.Batch(BATCH.session, BATCH.sequence, 0, [acquire("lock", 5)]), b"")
    feeds.on_outcome(BatchApplied(BATCH.session, BATCH.sequence, [None]))
    reader.feed.report_progress()
    assert kinds_of(reader.read()) == [fx.Standing, fx.BatchOutcome, fx.Progress]


def test_a_resent_batch_is_answered_on_the_newer_connection(feeds, reader):
    """The end of the older connection doesn't change that."""
    older = Reader(feeds)
    older.feed.accept(BATCH, b"")
    reader.feed.accept(BATCH, b"")
    older.feed.end()
    feeds.on_outcome(BatchApplied(BATCH.session, BATCH.sequence, [1]))
    assert kinds_of(reader.read()) == [fx.BatchOutcome, fx.Progress]


def test_progress_is_reported_now_and_at_the_index_that_was_asked_for(served, reader):
    """There is no update in between, and none if the node has not advanced."""
    machine = served.node.machine
    served.write(put("other", 1))
    index = machine.applied_index
    for wanted_index, expected in (index + 2, [index]), (0, []):
        reader.feed.report_progress(wanted_index)
        reader.wake()
        assert [progress.index for progress in reader.read()] == expected
    for expected in [], [index + 2]:
        served.node.call(lambda: served.node.engine.propose(cmd.NO_OP))
        served.wait(0.05)
        assert [progress.index for progress in reader.read()] == expected
    assert not reader.is_due


@pytest.mark.parametrize("obstacle", [None, "a change", "half an update", "a full connection"])
def test_a_get_is_answered_at_once_unless_it_would_overtake_something(served, reader, obstacle, monkeypatch):
    """The process would take the answer's revision for that of its copy."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1)
    if obstacle in ("a change", "half an update"):
        served.write(put("a/1", 1))
    if obstacle == "half an update":
        reader.feed.send()
    reader.full = obstacle == "a full connection"
    assert reader.feed.answer_at_once(GET) == (obstacle is None)
    assert (fx.Answer in kinds_of(reader.effects)) == (obstacle is None)


def test_an_answer_brings_the_changes_that_have_not_woken_the_feed_yet(served, reader, monkeypatch):
    """The history only learns of an expired key, and only wakes its readers, at the end of the node's step."""
    for key, tries_short_path in ("a/1", True), ("a/2", False):
        with monkeypatch.context() as within_step:
            within_step.setattr(watch_history.History, "follow", Mock())
            served.write(put(key, 1))
        assert not (tries_short_path and reader.feed.answer_at_once(GET))
        reader.feed.ask(GET)
        assert kinds_of(reader.read()) == [fx.Row, fx.Answer, fx.Progress]


def test_a_change_during_an_update_comes_with_the_next_one(served, reader, monkeypatch):
    """The first update takes several steps, because it has many changes to search."""
    monkeypatch.setattr(chunks, "SEARCH_AT_ONCE", 1)
    served.write(update("other", "a/1"))
    reader.feed.send()
    assert reader.feed.is_busy
    served.write(cmd.Delete(encode_key("a/2")))
    assert kinds_of(reader.read()) == [fx.Row, fx.Progress, fx.Removed, fx.Progress]


def test_a_scan_that_waits_for_another_is_not_forgotten(reader):
    """Nothing wakes the feed again for it."""
    for number in 1, 2:
        reader.feed.ask(msg.AskQuery(number, LISTING.query, False))
    assert kinds_of(reader.read()).count(fx.Answer) == 2


def test_an_answer_that_waits_for_an_entry_is_not_forgotten(served, reader):
    """That entry needn't concern the process."""
    reader.feed._queries._finish(fx.Answer(), served.node.machine.applied_index + 1)
    assert not reader.read()
    served.write(put("other", 1))
    assert kinds_of(reader.read()) == [fx.Answer, fx.Progress]


def test_the_first_process_learns_of_earlier_locks_of_transactions(served, feeds):
    """The feeds don't follow the node while there are none."""
    served.write(acquire(lock_of("a"), 5))
    reader = Reader(feeds)
    reader.subscribe()
    assert reader.read()[-1].transact_locks == [lock_of("a")]


def test_an_update_lists_the_latest_locks_of_transactions(served, reader, monkeypatch):
    """Each is listed once, and a very long name is left out."""
    monkeypatch.setattr(effect_feed, "TRANSACT_LOCKS_MAX", 2)
    names = [*map(lock_of, "abcc"), TRANSACT_LOCK + "xx" * LOCK_KEY_MAX]
    for request, name in enumerate(names, 1):
        served.write(acquire(name, request))
    served.write(put("a/1", 1))
    assert reader.read()[-1].transact_locks == [lock_of("b"), lock_of("c")]


# -- watches ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("wanted", "keys"), [(None, ["a/2", "b/1"]), (0, ["a/2", "b/1"]), (2, ["b/1"]), (3, []), (4, ["a/2", "b/1"])]
)
def test_a_watch_begins_at_the_wanted_revision_if_the_node_has_reached_it(feeds, wanted, keys):
    """Otherwise it begins at the revision of its process. That is 1 here, and the node's is 3."""
    reader = Reader(feeds)
    reader.subscribe(watches=[msg.Watched(1, None, None, 1, wanted)])
    assert keys_in(reader.read(), fx.WatchEvent) == keys


@pytest.mark.parametrize("copy", ["current", "behind", "just updated", "just replaced", "just widened", "outdated"])
def test_a_new_watch_skips_dropped_changes_only_if_the_copy_was_current(served, reader, copy):
    """Otherwise its process may have read an older value since it opened the watch, so it is told of the loss."""
    watch = msg.Watched(1, None, b"a/", served.node.revision, None)
    served.write(put("a/1" if copy in ("behind", "just updated") else "b/1", 1))
    if copy in ("just replaced", "outdated"):
        reader.feed.begin_again()
    if copy not in ("behind", "outdated"):
        reader.subscribe(b"b/" if copy == "just widened" else b"a/")
        reader.read()
    overflow_history(served)
    reader.subscribe(watches=[watch])
    assert fx.Watching(1, None if copy == "current" else served.node.history.oldest) in reader.read()


@pytest.mark.parametrize("has_index", [False, True])
def test_each_watch_gets_its_own_events(served, reader, has_index, monkeypatch):
    """They begin in different batches, which the history drops while the update is being sent."""
    monkeypatch.setattr(chunks, "SEARCH_AT_ONCE", 1)
    if has_index:
        monkeypatch.setattr(watch_history, "FEW_CHANGES", 0)
        monkeypatch.setattr(watch_history, "FEW_WATCHERS", 0)
    revision = served.node.revision
    reader.subscribe(watches=[msg.Watched(1, None, b"b/", revision, None), msg.Watched(2, None, b"c/", revision, None)])
    assert not keys_in(reader.read(), fx.WatchEvent)
    served.write(update("b/2", "other"))
    served.write(update("c/1", "b/3"))
    reader.feed.send()
    overflow_history(served)
    events = [(each.watch, decode_key(each.key)) for each in reader.read()[:-1]]
    assert events == [(1, "b/2"), (1, "b/3"), (2, "c/1")]


# -- resuming ---------------------------------------------------------------------------------------------------------


def test_a_resumed_copy_gets_only_the_values_that_it_lacks(served, feeds):
    """Those are the changed ones, and those of a new prefix. A key with a lease or a new deadline comes without."""
    served.write(put("a/3", 0), put("c/1", 0))
    index = served.node.machine.applied_index
    revision, _ = served.write(cmd.Expiring(put("a/leased", 0), None, LEASE), put("a/1", 1))
    served.write(*map(expire, ["a/1", "a/2", "a/3", "b/1", "c/1"]))
    served.write(cmd.Delete(encode_key("a/3")))
    reader = Reader(feeds)
    reader.subscribe(b"a/", b"b/", resume=msg.Resume(index, revision, [b"a/"]))
    effects = reader.read()
    has_value = [(decode_key(each.key), bool(each.value)) for each in effects if type(each) is fx.Row]
    assert has_value == [("a/1", True), ("a/2", False), ("a/leased", False), ("b/1", True)]
    assert keys_in(effects, fx.Removed) == ["a/3"] and not effects[-1].is_whole


@pytest.mark.parametrize(
    "obstacle", [None, "a later revision", "a lost prefix", "no prefix", "another log", "deadlines", "leased keys"]
)
def test_a_copy_that_cannot_be_resumed_is_replaced(served, feeds, obstacle, monkeypatch):
    """An empty history, as after a restart, is no obstacle. Too many new deadlines or leased keys are."""
    machine = served.node.machine
    served.write(cmd.Expiring(put("leased", 0), None, LEASE), update(*range(HISTORY + 1)))
    prefixes = {"a lost prefix": [b"a/", b"b/"], "no prefix": []}.get(obstacle, [b"a/"])
    resume = msg.Resume(machine.applied_index, machine.revision + (obstacle == "a later revision"), prefixes)
    reader = Reader(feeds)
    reader.subscribe(b"a/", resume=resume)
    if obstacle == "another log":
        reader.feed.replace_copy()
    elif obstacle == "deadlines":
        monkeypatch.setattr(deadline_history, "MAX_BYTES", 0)
        served.write(expire("b/1"))
    elif obstacle == "leased keys":
        monkeypatch.setattr(effect_feed, "LEASED_MAX", 1)
    assert reader.read()[-1].is_whole == (obstacle is not None)


def test_only_the_first_update_resumes_a_copy(served, feeds):
    """In a later one, the process would take a row without a value literally."""
    resume = msg.Resume(served.node.machine.applied_index, served.node.revision, [b"a/"])
    reader = Reader(feeds)
    for is_whole in False, True:
        reader.subscribe(b"a/", resume=resume)
        reader.feed.begin_again()
        assert reader.read()[-1].is_whole == is_whole


def test_a_snapshot_wakes_a_process_that_copies_nothing(feeds):
    """No change of a key would, but it may have lost a lease."""
    reader = Reader(feeds)
    reader.subscribe(leases=[LEASE])
    reader.read()
    feeds.on_snapshot_installed()
    assert kinds_of(reader.read()) == [fx.LeaseState, fx.Progress]


# -- what the node keeps ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("what", ["update", "listing"])
@pytest.mark.parametrize("steps", [0, 1])
def test_long_work_is_done_in_steps_and_waits_for_a_full_connection(served, reader, what, steps, monkeypatch):
    """Only the search for the keys goes on, because it keeps a view of the dict. The node is asked for each step."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1)
    monkeypatch.setattr(chunks, "SEARCH_AT_ONCE", 1)
    engine = served.node.engine
    if what == "update":
        reader.subscribe(b"")
    else:
        reader.feed.ask(LISTING)
    for _ in range(steps):
        engine.needs_replication = False
        reader.feed.send()
        assert reader.feed.is_busy and engine.needs_replication
    reader.full = True
    assert not reader.read() and not reader.is_due and not reader.feed._gatherings
    engine.needs_replication = False
    reader.feed.send()
    assert not engine.needs_replication
    reader.full = False
    reader.feed.send()
    assert len(reader.effects) <= 1 and reader.feed.is_busy
    reader.wake()
    expected = [fx.Row] * 3 if what == "update" else [fx.Page] * 3 + [fx.Answer]
    assert kinds_of(reader.read()) == [*expected, fx.Progress] and not reader.feed.is_busy


def test_a_process_may_not_let_outcomes_pile_up(feeds, reader, monkeypatch):
    """Those that it has not been sent count, as well as the batches that still wait."""
    monkeypatch.setattr(effect_feed, "PENDING_MAX", 2)
    reader.feed.accept(BATCH, b"")
    feeds.on_outcome(BatchApplied(BATCH.session, BATCH.sequence, [1]))
    reader.feed.accept(BATCH, b"")
    with pytest.raises(WireError, match="without waiting for the answers"):
        reader.feed.accept(BATCH, b"")


def test_new_deadlines_do_not_pile_up(served, reader, monkeypatch):
    """The process gets all its keys again instead."""
    monkeypatch.setattr(effect_feed, "RETIMED_MAX", 1)
    served.write(expire("a/1"), expire("a/2"))
    assert len(reader.feed._changed_keys) <= 1
    assert reader.read()[-1].is_whole


def test_ended_leases_and_requests_are_forgotten(served, feeds):
    """They are not reported again when the feed starts over."""
    served.write(acquire("lock", 5))
    reader = Reader(feeds)
    reader.subscribe(leases=[LEASE], requests=[(5, "lock")])
    reader.read()
    served.write(cmd.EndLeases([LEASE]))
    reader.read()
    assert_indexes_are_empty(feeds)
    reader.feed.begin_again()
    assert kinds_of(reader.read()) == [fx.Progress]


def test_a_process_that_has_gone_leaves_nothing_behind(served, feeds):
    """Another process with the same subscription is still served."""
    node = served.node
    node.observers += (Mock(),)
    observers = node.observers
    served.write(acquire("lock", 5))
    readers = [Reader(feeds), Reader(feeds)]
    watch = msg.Watched(1, None, None, node.revision)
    for reader in readers:
        reader.subscribe(b"a/", watches=[watch], pins=[(2, "b/1")], leases=[LEASE], requests=[(5, "lock")])
        reader.read()
    assert node.observers == (*observers, feeds)
    for reader, key in zip(readers, ["a/1", "a/2"], strict=True):
        served.write(expire(key))
        assert key in keys_in(reader.read())
        reader.feed.accept(BATCH, b"")
        reader.feed.ask(LISTING)
        reader.feed.end()
        assert reader.feed.is_idle
    assert_indexes_are_empty(feeds)
    assert node.observers == observers and not node.history.waiters.opened
