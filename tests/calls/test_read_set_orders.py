"""A `ReadSet` on a bare state machine, with other writes between its reads and in the middle of them."""

from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from replidict import Options
from replidict.calls import read_set, remote_read_set
from replidict.calls.answers import answer_to
from replidict.calls.keyspace import Keyspace
from replidict.calls.read_set import Changed, ReadSet
from replidict.calls.remote_read_set import RemoteReadSet
from replidict.fsm import commands as cmd
from replidict.fsm.transactions import conflicts_under
from replidict.fsm.values.codec import decode_key, encode_key
from replidict.local_copy.watch_history import History
from tests.support.state_machine import machine_after, perform, reloaded
from tests.support.storage import put
from tests.support.tiers import EFFORT

OPTIONS = Options()
KEYS = ["a/1", "a/2", "a/3", "b/1", 7]


class Get(NamedTuple):
    """A read. Each kind can be made through a `ReadSet`, and knows its result in a given state of the dict."""

    key: object

    def through(self, reads):
        return reads.find(self.key)

    def result_in(self, state):
        return state.get(self.key)


class Page(NamedTuple):
    prefix: str
    after: str | None = None
    limit: int | None = None
    reverse: bool = False

    def through(self, reads):
        return reads.page(*self)

    def result_in(self, state):
        keys = [key for key in state if isinstance(key, str) and key.startswith(self.prefix)]
        if self.after is not None:
            keys = [key for key in keys if (key < self.after if self.reverse else key > self.after)]
        return [(key, state[key]) for key in sorted(keys, reverse=self.reverse)[: self.limit]]


class Listing(NamedTuple):
    prefix: str

    def through(self, reads):
        return [*reads.everything(self.prefix).items()]

    def result_in(self, state):
        return [(key, item) for key, item in state.items() if str(key).startswith(self.prefix)]


class Count(NamedTuple):
    keys: list

    def through(self, reads):
        return reads.count(self.keys)

    def result_in(self, state):
        return len(state), sum(key not in state for key in self.keys)


GETS = [*map(Get, KEYS)]
RANGES = [Page("a/"), Page("b/"), Page("a/", "a/1", 1), Page("a/", "a/3", 1, True), Page("", None, 1), Listing("a/")]
WHOLE = [Page(""), Listing(""), Count(["a/1"]), Page("a/", "a/\ud800", reverse=True)]
"""The reads that depend on the whole dict. A command can't contain the range of the last one."""


class Node:
    """A state machine with its history, and all states that readers could see."""

    def __init__(self, keys=KEYS, history_entries=100):
        self.machine = machine_after(*(put(key, 0) for key in keys))
        self.machine.take_events()
        self.history = History(self.machine, history_entries, 10**6)
        self.states = []
        self.note_state()

    def note_state(self):
        self.states.append(dict(self.machine.copy().items()))

    def begin(self, before_each_look=None):
        """Return the reads of a new transaction."""
        machine = self.machine if before_each_look is None else Interrupted(self.machine, before_each_look)
        copy = SimpleNamespace(machine=machine, prefixes=None, stale_reads=None)
        return ReadSet(Keyspace(copy, OPTIONS), self.history)

    def writing(self, *writes):
        """Apply writes as one revision, and yield after each step that another thread could notice."""
        machine = self.machine
        machine.revision += 1
        yield
        machine.revision -= 1
        perform(machine, cmd.Transact([], list(writes)))
        machine.settled -= 1
        self.note_state()
        yield
        machine.settled += 1
        self.history.follow()

    def write(self, *writes):
        for _ in self.writing(*writes):
            pass

    def random_writes(self, rng):
        keys = rng.sample(KEYS, rng.choice([1, 2, 2]))
        return [delete(key) if key in self.states[-1] and rng.random() < 0.6 else put(key, 1) for key in keys]

    def would_commit(self, reads):
        ranges = [(keys, *summary) for keys, summary in reads.ranges.items()]
        whole = reads.revision if reads.whole else None
        commit = cmd.TransactUnder(reads.checks, [], whole, ranges=ranges, read_at=reads.revision)
        return conflicts_under(self.machine, commit) is None


class Interrupted:
    """Stands for a state machine, and calls a function before each look at it."""

    def __init__(self, machine, interrupt):
        vars(self).update(machine=machine, interrupt=interrupt)

    def __getattr__(self, name):
        self.interrupt()
        return getattr(self.machine, name)

    def __setattr__(self, name, value):
        setattr(self.machine, name, value)


def delete(key):
    return cmd.Delete(encode_key(key))


def fits(seen, state):
    return all(read.result_in(state) == result for read, result in seen)


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    """There is no other thread for which a reader could wait."""
    monkeypatch.setattr("replidict.fsm.key_map.TRIES", 1)
    monkeypatch.setattr("replidict.fsm.key_map.pause", lambda: None)
    monkeypatch.setattr("replidict.local_copy.watch_history.PAUSES", 0)


@pytest.fixture(params=["few reads", "many reads", "busy writer"])
def comparison(request, monkeypatch):
    """Use each way to compare reads with the present: one by one, by the history, and with copies."""
    advance = ReadSet._advance_with

    def give_up_at_once(reads, read):
        # A transaction that depends on the whole dict never needs copies: the first write outdates it.
        return advance(reads, read) if reads.whole else reads._advance_with_copies(read)

    if request.param == "many reads":
        monkeypatch.setattr(read_set, "FEW_KEYS", 0)
    elif request.param == "busy writer":
        monkeypatch.setattr(ReadSet, "_advance_with", give_up_at_once)
    return request.param


@pytest.fixture
def rng(comparison):
    return Random(comparison)


@pytest.mark.slow
def test_all_reads_are_from_one_state(rng):
    """Wherever the steps of other writes fall, all that a transaction has read was true at one moment. It can commit
    only if that is still true, even if the history has dropped some changes."""

    def write_for_ever(node):
        while True:
            yield from node.writing(*node.random_writes(rng))
            yield

    def transact(node, odds):
        steps = write_for_ever(node)
        reads = node.begin(lambda: rng.random() < odds and next(steps))
        seen = []
        with suppress(Changed):
            for read in rng.choices(2 * GETS + RANGES + WHOLE, k=4):
                seen.append((read, read.through(reads)))
                for _ in range(rng.choice([0, 0, 1, 3])):
                    next(steps)
        assert any(fits(seen, state) for state in node.states), seen
        while node.machine.settled != node.machine.revision:
            next(steps)
        assert fits(seen, node.states[-1]) or not node.would_commit(reads), seen

    for _ in range(300 * EFFORT):
        transact(Node(rng.sample(KEYS, 3), rng.choice([1, 100, 100])), odds=rng.choice([0, 0.1, 0.3]))


def remote_reads(node, copied):
    """Return the reads of a transaction in a process that copies the prefix "b/" from `copied`, and asks `node` for
    the rest."""

    def copies(key):
        return str(key).startswith("b/")

    def ask(query, seconds):
        answer = answer_to(node, query)
        items = [node.states[-1][decode_key(row.key)] for row in answer.rows]  # a row doesn't equal its item
        return replace(answer, rows=items)

    copy = SimpleNamespace(
        machine=copied.machine,
        mirrored_changes=copied.history,
        prefixes=("b/",),
        copies=copies,
        lists=copies,
        access=None,
        stale_reads=None,
        is_loading=False,
        await_copy=lambda seconds: None,
        check_access=lambda touch: None,
    )
    return RemoteReadSet(copy, Keyspace(copy, OPTIONS, ask=ask))


@pytest.mark.parametrize("few", [0, remote_read_set.FEW])
def test_all_reads_of_a_partial_copy_are_from_one_state(monkeypatch, few):
    """That holds whether or not earlier reads are sent along with a query, and even if the copy lags."""
    monkeypatch.setattr(remote_read_set, "FEW", few)
    rng = Random(few)
    for _ in range(250 * EFFORT):
        keys = rng.sample(KEYS, 3)
        node = Node(keys)
        reads = remote_reads(node, copied=rng.choice([node, Node(keys)]))
        seen = []
        with suppress(Changed):
            for read in rng.choices(2 * GETS + RANGES + WHOLE, k=4):
                seen.append((read, read.through(reads)))
                if rng.random() < 0.6:
                    node.write(*node.random_writes(rng))
        assert seen and any(fits(seen, state) for state in node.states), seen
        assert fits(seen, node.states[-1]) or not node.would_commit(reads), seen


def test_a_copied_key_does_not_show_half_of_a_write():
    node = Node()
    reads = remote_reads(node, copied=node)
    reads.find("a/1")
    steps = node.writing(delete("a/1"), delete("b/1"))
    next(steps)
    next(steps)
    with pytest.raises(Changed):
        reads.find("b/1")


@pytest.mark.parametrize("has_failed", [False, True])
def test_the_node_checks_a_transaction_that_commits_nothing(has_failed):
    """A partial copy can't know that a key is gone. So it asks before it returns a result, or passes on an error."""

    def ask(query, seconds, linearizable=False):
        assert linearizable
        yield
        return answer_to(node, query)

    for read in [Get("a/1"), Page("a/"), Listing("a/"), Count([]), *WHOLE]:
        node = Node()
        reads = remote_reads(node, copied=Node())
        read.through(reads)
        node.write(delete("a/1"))
        if has_failed:
            assert reads.explains_error(), read
        else:
            list(reads.catch_up(SimpleNamespace(ask=ask), 1))
            assert reads.stale(), read


def test_only_a_change_to_what_was_read_is_a_conflict(rng):
    """A transaction can read anything and commit until one of its results changes. After that, it can still read
    whatever has stayed the same."""
    for _ in range(100 * EFFORT):
        node = Node(rng.sample(KEYS, 3))
        reads = node.begin()
        seen = []
        while fits(seen, node.states[-1]):
            assert node.would_commit(reads), seen
            if len(seen) == 3 or rng.random() < 0.2:
                read = rng.choice(WHOLE)
                assert read.through(reads) == read.result_in(node.states[-1])
                assert node.would_commit(reads) and not reads.stale()
                node.write(put("a/4", 1))
                break
            read = rng.choice(GETS + RANGES)
            seen.append((read, read.through(reads)))
            assert fits(seen, node.states[-1]) and not reads.stale()
            node.write(*node.random_writes(rng))
        for read in rng.sample(GETS if reads.whole else GETS + RANGES, 3):
            if (result := read.result_in(node.states[-2])) == read.result_in(node.states[-1]):
                assert read.through(reads) == result
        assert reads.stale() and not node.would_commit(reads), seen


def test_expired_keys_vanish_and_come_back_together(rng):
    """Expired keys are hidden without a new revision, and come back if a new leader keeps them. Here that
    happens at most once within each read, and between the reads."""

    def transact(node, is_hidden_at_first):
        def hide_or_show():
            if node.machine.hidden:
                perform(node.machine)
            else:
                node.machine.hide_expired(1)
            node.note_state()

        node.write(*(cmd.Expiring(put(key, 1), 1, None) for key in rng.sample(KEYS, 3)))
        if is_hidden_at_first:
            hide_or_show()
        countdown = count(rng.randrange(8), -1)
        reads = node.begin(lambda: next(countdown) == 0 and hide_or_show())
        seen = []
        with suppress(Changed):
            for read in rng.choices(2 * GETS + RANGES + WHOLE, k=3):
                countdown = count(rng.randrange(rng.choice([6, 40])), -1)
                seen.append((read, read.through(reads)))
                if rng.random() < 0.6:
                    hide_or_show()
        assert any(fits(seen, state) for state in node.states), seen

    for _ in range(150 * EFFORT):
        transact(Node(), rng.choice([False, True]))


def at_each_moment(transact):
    """Call `transact` once for each look that it takes at the state machine. It gets a function `once`, and
    `once(event)` is a callback for `Node.begin` that lets the event happen before that look."""

    def has_reached(moment):
        looks = count()
        transact(lambda event: lambda: next(looks) == moment and event())
        return next(looks) > moment

    moment = 0
    while has_reached(moment):
        moment += 1


@pytest.mark.parametrize("expires_during_the_read", [False, True])
@pytest.mark.parametrize("read", [Get("a/1"), Page("a/"), Page("")])
def test_a_read_that_has_missed_an_expired_key_is_outdated_by_its_return(read, expires_during_the_read):
    """Two keys expire during that read and come back later, or expire earlier and come back during it."""

    def transact(once):
        node = Node(["b/1"])
        node.write(*(cmd.Expiring(put(key, 1), 1, None) for key in ("a/1", "a/2")))
        hide = partial(node.machine.hide_expired, 1)
        show = partial(perform, node.machine)
        reads = node.begin(once(hide if expires_during_the_read else show))
        if not expires_during_the_read:
            reads.find("b/1")
            hide()
        with suppress(Changed):
            has_missed_it = read.through(reads) != read.result_in(node.states[-1])
            show()
            assert (reads.find("a/2") is None) == has_missed_it

    at_each_moment(transact)


def test_a_count_that_has_missed_an_expired_key_is_outdated_by_its_return(comparison):
    """A transaction that has counted no keys doesn't find one afterwards."""
    node = Node([])
    node.write(cmd.Expiring(put("a/1", 1), 1, None))
    reads = node.begin()
    node.machine.hide_expired(1)
    key_count, _ = reads.count([])
    assert key_count == 0
    perform(node.machine)  # an empty batch is applied before the `Tick`, so the hidden key is visible again
    with pytest.raises(Changed):
        reads.find("a/1")


def test_keys_that_have_come_back_still_count_when_others_expire():
    """A transaction that found one of two keys expired doesn't see the other one."""
    now_ms = 1
    later_ms = 9
    node = Node()
    node.write(*(cmd.Expiring(put(key, 1), now_ms, None) for key in ("a/1", "a/2")))
    node.machine.hide_expired(now_ms)
    reads = node.begin()
    assert reads.find("a/1") is None

    # Both keys come back, because they get a longer ttl before they are removed. Another key expires instead.
    ttls = {"a/1": later_ms, "a/2": later_ms, "b/1": now_ms}
    perform(node.machine, *(cmd.Expire(encode_key(key), ttl) for key, ttl in ttls.items()))
    node.history.follow()
    node.machine.hide_expired(now_ms)

    # A read that finds nothing makes the transaction note which keys are hidden now. It must not forget the first two.
    assert reads.find("absent") is None
    with pytest.raises(Changed):
        reads.find("a/2")


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_write_during_the_comparison_is_noticed(comparison, has_begun):
    """The second key is newer than the first read, so that read is compared. Meanwhile, one write changes both keys."""

    def transact(once):
        node = Node()
        steps = node.writing(put("a/1", 2), put("a/2", 2))
        finish_write = once(lambda: list(steps))
        reads = node.begin(lambda: len(node.states) > 1 and finish_write())
        reads.find("a/1")
        node.write(put("a/2", 1))
        if has_begun:
            next(steps)
        with suppress(Changed):
            assert reads.find("a/2") == node.states[1]["a/2"]

    at_each_moment(transact)


def test_a_count_does_not_show_half_of_a_write():
    """`len` adds the transaction's own new keys to the dict's count. Both numbers are from the same state."""

    def transact(once):
        node = Node(["a/1"])
        steps = node.writing(put("new", 1))
        next(steps)
        reads = node.begin(once(steps.__next__))
        with suppress(Changed):
            assert sum(reads.count(["new"])) == 2

    at_each_moment(transact)


@pytest.mark.parametrize("ending", ["deleted", "being deleted", "expired"])
@pytest.mark.parametrize(("first", "second"), [(Get("a/1"), Get("a/2")), (Page("a/"), Page("a/"))])
def test_keys_that_come_and_go_together_are_never_seen_apart(first, second, ending):
    """Two keys come after the first read, and go during the second. If that read ends the body, the transaction stays
    in conflict, although the first result is true again."""

    def transact(once):
        node = Node([])
        steps = node.writing(delete("a/1"), delete("a/2"))
        endings = {
            "deleted": lambda: list(steps),
            "being deleted": lambda: next(steps),
            "expired": lambda: node.machine.hide_expired(1),
        }
        end = once(endings[ending])
        reads = node.begin(lambda: node.machine.revision and end())
        assert not first.through(reads)
        node.write(*(cmd.Expiring(put(key, 1), 1, None) for key in ("a/1", "a/2")))
        if ending == "being deleted":
            next(steps)
        try:
            assert not second.through(reads)
        except Changed:
            assert reads.stale()

    at_each_moment(transact)


@pytest.mark.parametrize("read", [Get("a/1"), Page("a/"), Page(""), Listing(""), Count([])])
def test_the_first_read_never_fails(read):
    """Wherever a write falls, there is no earlier read that it could contradict."""

    def transact(once):
        node = Node()
        steps = node.writing(put("a/1", 1), delete("a/2"))
        reads = node.begin(once(lambda: (next(steps), next(steps))))
        assert read.through(reads) in map(read.result_in, node.states)

    at_each_moment(transact)


@pytest.mark.parametrize("read", [Get("a/1"), Page("a/"), *WHOLE])
def test_the_first_read_decides_which_state_is_seen(read):
    """Writes and expiry before it are no conflict. If an expired key comes back afterwards, that is one."""
    for comes_back in (False, True):
        node = Node()
        reads = node.begin()
        node.write(cmd.Expiring(put("a/1", 1), 1, None))
        node.machine.hide_expired(1)
        read.through(reads)
        assert reads.revision == node.machine.revision
        if comes_back:
            perform(node.machine)
        assert reads.stale() == comes_back


@pytest.mark.parametrize("read", WHOLE)
def test_the_whole_dict_replaces_all_ranges(read):
    """The command has no range then, whether that was read earlier or later."""
    reads = Node().begin()
    Page("a/").through(reads)
    for each in read, Page("b/"):
        each.through(reads)
        assert reads.whole and not reads.ranges


@pytest.mark.parametrize("first", [Get("a/1"), Listing("a/"), Listing("")])
def test_what_was_read_can_be_read_again_after_it_has_changed(first):
    """A listing also serves later lookups and scans of its keys."""
    node = Node()
    reads = node.begin()
    first.through(reads)
    node.write(put("a/1", 1), delete("a/2"))
    for read in [first] if type(first) is Get else [first, Get("a/2"), Page("a/", limit=2)]:
        assert read.through(reads) == read.result_in(node.states[0])


def test_the_expiry_of_one_key_does_not_keep_others_from_being_read():
    """That also holds for an outdated transaction."""
    node = Node()
    node.write(cmd.Expiring(put("a/1", 1), 1, None))
    node.machine.hide_expired(1)
    reads = node.begin()
    reads.find("a/2")
    node.write(put("a/2", 1))
    assert reads.find("a/3") == node.states[0]["a/3"]


def test_a_read_still_counts_after_a_snapshot_was_installed():
    """The snapshot itself is no conflict if it has the same value, but a later write is one."""
    node = Node()
    reads = node.begin()
    item = reads.find("a/1")
    node.machine.mirror_all(reloaded(node.machine).items, node.machine.revision)
    assert reads.find("a/1") == item and not reads.stale()
    node.write(put("a/1", 1))
    assert reads.stale() and not node.would_commit(reads)


def test_without_a_history_an_outdated_transaction_can_not_read_absent_keys():
    """They may have been removed since. Until it is outdated, other writes don't disturb it."""
    node = Node()
    node.history = None
    reads = node.begin()
    Page("a/").through(reads)
    perform(node.machine, put("other", 1))
    assert reads.find("absent") is None
    perform(node.machine, delete("a/1"), delete("b/1"))
    with pytest.raises(Changed):
        reads.find("b/1")


def test_keys_are_encoded_as_the_caller_gives_them():
    """An equal key that was read earlier makes no difference. A key that can't be stored is simply absent."""
    reads = Node().begin()
    assert reads.find(object()) is None and not reads.has_read
    for read, written in (7, 7.0), ("a/1", "a/1"), ("absent", "absent"):
        reads.find(read)
        assert reads.encoded(written) == encode_key(written)


def test_the_bounds_of_a_scan_may_be_of_a_subclass_of_str():
    """The command gets plain ones, because it can't contain others."""

    class Name(str):
        pass

    reads = Node().begin()
    reads.page(Name("a/"), Name("a/3"), None, reverse=True)
    assert cmd.encode([*reads.ranges]) == cmd.encode([("a/", "", "a/3")])


def test_asking_whether_a_key_is_present_is_no_read():
    """The answer agrees with an earlier read of that key."""
    node = Node()
    reads = node.begin()
    reads.find("a/1")
    node.write(delete("a/1"), delete("a/2"))
    assert [*map(reads.is_present, ["a/1", "a/2", "a/3"])] == [True, False, True] and [*reads.keys] == ["a/1"]


def test_a_ttl_belongs_to_the_value_that_was_read():
    """If the key has been replaced or removed since, the transaction ends with a conflict."""
    for write in (put("a/1", 2), delete("a/1")):
        node = Node()
        node.write(cmd.Expiring(put("a/1", 1), 500, None))
        reads = node.begin()
        item = reads.find("a/1")
        assert reads.deadline("a/1", item) == 500
        node.write(write)
        with pytest.raises(Changed):
            reads.deadline("a/1", item)
        assert reads.changed == ["a/1"]


@pytest.mark.parametrize(
    ("read", "keys", "prefixes"),
    [
        (Page("a/", limit=0), [], []),
        (Get(7), [7], [""]),
        (Get("a/1"), ["a/1"], ["", "a", "a/1"]),
        (Page("a/", limit=2), ["a/1", "a/2"], ["", "a", "a/1"]),
        (Count([]), KEYS, ["", "a", "a/1", "b"]),
    ],
)
def test_a_transaction_knows_which_writes_would_conflict(read, keys, prefixes):
    """That tells `transact` whether a function causes its own conflicts, so that repeating it is of no use."""
    reads = Node().begin()
    read.through(reads)
    assert [*filter(reads.depends_on, KEYS)] == keys
    assert [*filter(reads.depends_on_prefix, ["", "a", "a/1", "b"])] == prefixes


@pytest.mark.parametrize(
    ("written", "changed_keys", "has_range_changed"),
    [("b/1", ["b/1"], False), ("a/2", [], True), (7, [], False), ("c/1", [], False)],
)
def test_two_runs_differ_only_in_what_both_have_read(written, changed_keys, has_range_changed):
    """A coroutine's function runs again after each answer of the node, and reads more each time."""
    node = Node()
    first = node.begin()
    for read in Get("b/1"), Page("a/"):
        read.through(first)
    node.write(put(written, 1))
    second = node.begin()
    for read in Get("b/1"), Page("a/"), Get(7), Page("c/"):
        read.through(second)
    assert second.keys_changed_since(first) == changed_keys
    assert second.has_range_changed_since(first) == has_range_changed


@pytest.mark.parametrize("character", "\ud7ff\ud800\udfff\ue000")
def test_a_scan_may_have_any_bounds(character):
    """A command can't contain a lone surrogate. Only then does the transaction depend on the whole dict instead."""
    for read in Page(character), Page("a/", character), Page("a/", character, reverse=True):
        reads = Node().begin()
        read.through(reads)
        assert reads.whole == (not reads.ranges) == (character in "\ud800\udfff")
