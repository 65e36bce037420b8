"""Transactions, increments and scans of a dict."""

import asyncio
import itertools
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict import (
    ClosedError,
    EncodingError,
    LostChangeWarning,
    NotCommitted,
    Options,
    ReadTimeout,
    ReplicatedDict,
    ReplidictError,
    Transaction,
    TransactionConflict,
)
from replidict.api.for_adapters.writes import BlindWrite
from replidict.calls.read_set import ReadSet
from replidict.calls.turns import LOSSES
from replidict.fsm.access.rights import lock_of
from replidict.fsm.key_map import items_of
from replidict.fsm.outcomes import in_columns
from replidict.fsm.state_machine import StateMachine
from replidict.testing import Cluster
from tests.api.transaction_model import CALLS, Model, outcome
from tests.support.clusters import QUICK, Dict, cluster, standing_still, wait_until
from tests.support.concurrency import in_threads, write_concurrently, write_for_body
from tests.support.internals import copy_of

T = Transaction[Any, Any]


@pytest.fixture
def d(any_dict: Dict) -> Dict:
    any_dict.update({"a": 1, "b": 2})
    return any_dict


def transact(face: str, d: Dict, body: Callable[[T], Any], timeout: float) -> Any:
    """Call `transact` of the interface for "threads" or for "coroutines"."""
    if face == "threads":
        return d.transact(body, timeout=timeout)
    return asyncio.run(d.aio.transact(body, timeout=timeout))


def applied_index(d: Dict) -> int:
    return d.status().applied_index


# -- atomicity and conflicts -----------------------------------------------------------------------------------------


def test_all_writes_are_one_revision(d: Dict) -> None:
    """The writes of a transaction appear all at once and with one revision, which is then the transaction's
    `revision`."""
    before = d.revision
    with d.transaction() as t:
        t["a"] = t["b"]
        t["c"] = 3
        del t["b"]
        assert d.snapshot() == {"a": 1, "b": 2}
        with pytest.raises(ReplidictError, match="not been applied yet"):
            _ = t.revision
    assert d.snapshot() == {"a": 2, "c": 3}
    assert t.revision == d.revision == before + 1
    assert [d.versioned(key).revision for key in ("a", "c")] == [t.revision] * 2  # type: ignore[union-attr]


def test_a_body_that_raises_writes_nothing(d: Dict) -> None:
    """If the body raises an error, the caller gets it, and nothing is written."""

    def body(t: T) -> None:
        t["a"] = 5
        raise ZeroDivisionError

    before = applied_index(d)
    with pytest.raises(ZeroDivisionError):
        d.transact(body)
    with pytest.raises(ZeroDivisionError), d.transaction() as t:
        body(t)
    assert d.snapshot() == {"a": 1, "b": 2} and applied_index(d) == before
    with pytest.raises(ReplidictError, match="never was"):
        _ = t.revision


def add_new(d: Dict) -> None:
    d["new"] = 1


CONFLICTS: list[tuple[Callable[[Any], object], Callable[[Any], object], tuple[str, ...]]] = [
    (lambda t: t["a"], lambda d: d.set("a", 7), ("a",)),
    (lambda t: t["a"], lambda d: d.set("a", 1), ("a",)),
    (lambda t: t["a"], lambda d: (d.pop("a"), d.set("a", 1)), ("a",)),
    (lambda t: t["a"], lambda d: d.pop("a"), ("a",)),
    (lambda t: "new" in t, add_new, ("new",)),
    (lambda t: t.get("new"), add_new, ("new",)),
    (lambda t: t.pop("new", None), add_new, ("new",)),
    (len, add_new, ()),
    (list, add_new, ()),
    (reversed, add_new, ()),
    (dict, add_new, ()),
    (lambda t: t.scan("n"), add_new, ()),
    (lambda t: t.keys() == {"a"}, add_new, ()),
    (lambda t: 5 in t.values(), add_new, ()),
]
"""What a body reads from {"a": 1, "b": 2}, what others then change, and the keys that the error names."""


@pytest.mark.parametrize("seen", ["here", "in the log"])
def test_what_was_read_must_be_current(d: Dict, seen: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """If others have changed what a body has read, nothing is written, and the error names the keys. Writing the same
    value again is a change, a missing key must still be missing, and counting or iterating depends on every key. If
    this node's copy is behind, the state machine detects the conflict instead. A fence makes no difference."""
    if seen == "in the log":
        monkeypatch.setattr(ReadSet, "stale", lambda self: False)
    with d.lock("fence") as held:
        for (read, change, keys), fence in itertools.product(CONFLICTS, (None, held)):
            d.clear()
            d.update(a=1, b=2)
            with pytest.raises(TransactionConflict) as caught, d.transaction(fence=fence) as t:
                read(t)
                t["written"] = 1
                write_concurrently(change, d)
            assert caught.value.keys == keys and isinstance(caught.value, NotCommitted)
            assert all(f"{key!r} changed" in str(caught.value) for key in keys)
            assert "written" not in d


def test_clear_conflicts_with_a_key_that_it_did_not_see(d: Dict) -> None:
    """A transaction that clears an empty dict conflicts with a key that is added meanwhile."""
    d.clear()
    with pytest.raises(TransactionConflict), d.transaction() as t:
        t.clear()
        write_concurrently(d.set, "new", 1)
    assert d["new"] == 1


def test_no_body_sees_two_moments(d: Dict) -> None:
    """If keys that a transaction has read are changed, a read that would show the newer state ends the transaction's
    body at once with a conflict, even if the body catches `Exception`."""
    reads: list[Callable[[T], object]] = [
        lambda t: t["b"], lambda t: "c" in t, len, list, lambda t: t.scan(), lambda t: t.scan("c"),
        lambda t: t.pop("b"),
    ]  # fmt: skip
    firsts: list[Callable[[T], object]] = [lambda t: t["a"], len]
    for first, second in itertools.product(firsts, reads):
        d["c"] = 3
        with pytest.raises(TransactionConflict), d.transaction() as t:
            first(t)
            write_concurrently(d.update, {"a": 1, "b": 2})
            write_concurrently(d.delete, "c")
            with suppress(Exception):
                second(t)
            pytest.fail("the body went on")


@pytest.mark.needs_copy("it replaces the copy's keys")
def test_a_snapshot_that_is_being_installed_is_another_moment(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """A transaction that has read the old state conflicts instead of seeing a snapshot, even at the moment when the
    node has loaded the snapshot's keys but not yet its revision."""
    machine = copy_of(d).machine
    rows = [(item.position, item.key, item.value, item.revision) for item in machine.items.values()]

    def install(keep: int, revision: int) -> None:
        # Act like a snapshot that contains only the first `keep` keys.
        machine._load_keys(items_of(in_columns(rows[:keep])), revision, machine.next_position)

    with pytest.raises(TransactionConflict), d.transaction() as t:
        assert t["b"] == 2

        def set_while_looking(self: StateMachine, name: str, value: object) -> None:
            object.__setattr__(self, name, value)
            if name == "readable":  # the keys are the new ones, and the revision is still the old one
                t.get("c")
                pytest.fail("it saw two moments")

        with monkeypatch.context() as patched:
            patched.setattr(StateMachine, "__setattr__", set_while_looking, raising=False)
            install(1, machine.revision + 1)
    # Finish the interrupted installation, so that the dict is consistent again.
    install(2, machine.revision + 1)


def test_a_body_that_takes_every_error_conflicts(d: Dict) -> None:
    """If a body catches even `BaseException` and goes on, the transaction still conflicts at the end."""
    with pytest.raises(TransactionConflict), d.transaction() as t:
        assert t["a"] == 1
        write_concurrently(d.update, {"a": 2, "b": 3})
        try:
            _ = t["b"]
        except BaseException:  # noqa: BLE001 -- what a careless body does
            t["c"] = 1
    assert "c" not in d


def test_iteration_fixes_the_snapshot(d: Dict) -> None:
    """A body that has iterated over the dict continues to see it as it was then."""
    with d.transaction() as t:
        assert list(t) == ["a", "b"]
        write_concurrently(d.delete, "b")
        assert t["b"] == 2 and len(t) == 2 and t.scan("b") == [("b", 2)]


def test_a_body_runs_again_after_a_conflict(d: Dict) -> None:
    """`transact` calls the function until there is no conflict, and returns the result of the last call."""
    runs: list[int] = []

    def body(t: T, by: int) -> int:
        value: int = t["a"] + by
        runs.append(value)
        if len(runs) < 4:
            write_concurrently(d.increment, "a", 10)
        t["b"] = value
        return value

    assert d.transact(body, 5) == 36
    assert runs == [6, 16, 26, 36] and d["b"] == 36


def test_a_body_that_fails_on_what_is_not_current_runs_again(d: Dict) -> None:
    """If a body fails after its reads are out of date, the caller does not get that error: `transact` runs the body
    again, and `transaction` raises `TransactionConflict`."""
    runs: list[int] = []

    def body(t: T) -> None:
        runs.append(t["a"])
        if len(runs) == 1:
            write_concurrently(d.set, "a", 0)
            raise ZeroDivisionError
        t["b"] = "done"

    d.transact(body)
    assert runs == [1, 0] and d["b"] == "done"
    with pytest.raises(TransactionConflict) as caught, d.transaction() as t:
        assert t["a"] == 0
        write_concurrently(d.set, "a", 1)
        raise ZeroDivisionError
    assert isinstance(caught.value.__cause__, ZeroDivisionError)


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("face", ["threads", "coroutines"])
def test_nothing_is_decided_on_an_old_copy(face: str) -> None:
    """If a node's copy is behind, a body that fails, only reads, or clears the dict runs again when the copy is up to
    date. If the node can't reach the others in time, `ReadTimeout` is raised."""
    with Cluster(3, timeout=60) as cluster:
        leader = cluster.leader()
        assert leader is not None
        stale_node = (leader + 1) % 3
        others = {leader, (leader + 2) % 3}
        ran = threading.Event()

        def transact_on_stale_node(body: Callable[[T], Any], timeout: float = 60) -> Any:
            def signal_and_run(t: T) -> Any:
                ran.set()
                return body(t)

            return transact(face, cluster[stale_node], signal_and_run, timeout)

        def withdraw(t: T) -> int:
            t["account"] -= 10
            return int(t["account"])

        cluster.partition({stale_node}, others)
        with pytest.raises(ReadTimeout):
            transact_on_stale_node(withdraw, timeout=0.1)

        # Each body starts on the stale copy, and the partition heals while it is running.
        for body, expected in ((withdraw, 40), (lambda t: t.get("account"), 50), (lambda t: t.clear(), None)):
            cluster.partition({stale_node}, others)
            cluster[leader].clear()
            cluster[leader]["account"] = 50
            ran.clear()
            with ThreadPoolExecutor(1) as pool:
                called = pool.submit(transact_on_stale_node, body)
                assert ran.wait(60)
                cluster.heal()
                assert called.result() == expected
        assert cluster[leader].get("account", linearizable=True) is None
        with pytest.raises(KeyError):
            transact_on_stale_node(withdraw)


def test_a_closed_dict_runs_no_body(d: Dict) -> None:
    """If the dict is closed inside a body, `ClosedError` is raised. After that, no body is run."""
    with pytest.raises(ClosedError), d.transaction() as t:
        t["a"] = t["b"]
        d.close()
    with pytest.raises(ClosedError):
        d.transact(lambda t: pytest.fail("it runs"))
    with pytest.raises(ClosedError), d.transaction():
        pytest.fail("it runs")
    with pytest.raises(ClosedError):
        d.scan()


@pytest.mark.slow
def test_attempts_and_timeout_end_the_retries(d: Dict) -> None:
    """`attempts=` limits how often `transact` calls its function, and `timeout=` limits the total time. The error names
    the limit that was reached, and the conflicting keys."""
    runs: list[int] = []

    def body(t: T) -> None:
        runs.append(t["a"])
        write_concurrently(d.increment, "a")
        t["b"] = 0

    with pytest.raises(TransactionConflict, match="in all 3 attempts") as caught:
        d.transact(body, attempts=3)
    assert len(runs) == 3 and caught.value.keys == ("a",)

    def retries_until_the_timeout() -> bool:
        runs.clear()
        began = time.monotonic()
        with pytest.raises(TransactionConflict, match=r"within 0\.3 s"):
            d.transact(body, timeout=0.3)
        assert time.monotonic() - began < 5
        return len(runs) > 1

    wait_until(retries_until_the_timeout, "the machine leaves time for a second attempt")
    assert d["b"] == 2
    for wrong in (0, -1, True, 1.5):
        with pytest.raises(ValueError, match="attempts="):
            d.transact(body, attempts=wrong)  # type: ignore[arg-type]


@pytest.mark.parametrize("face", ["threads", "coroutines"])
def test_an_attempt_that_ends_too_late_sends_nothing(d: Dict, face: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the retry after a conflict uses up the timeout of `transact`, nothing is written, and the error reports the
    conflict, not a missing majority."""
    node = copy_of(d)
    runs = list[int]()
    clock = node.clock
    # The clock jumps ahead by an hour during the second run of the body.
    monkeypatch.setattr(node, "clock", lambda: clock() + (3600 if len(runs) > 1 else 0))

    def body(t: T) -> None:
        runs.append(t["a"])
        if len(runs) == 1:
            write_concurrently(d.set, "a", 5)
        t["b"] = 0

    with pytest.raises(TransactionConflict, match=r"in all 2 attempts within 60 s, and nothing was written"):
        transact(face, d, body, 60)
    # "b" still has its value from the fixture.
    assert d["b"] == 2


def test_a_transaction_that_only_reads_sends_nothing(d: Dict) -> None:
    """A transaction without writes makes no log entry. Its `revision` is the one that it has read."""
    before = applied_index(d)
    with d.transaction() as t:
        assert (t["a"], len(t)) == (1, 2)
    with d.transaction(linearizable=True) as linearizable:
        assert linearizable["b"] == 2
    assert d.transact(lambda t: sum(t.values())) == 3
    assert applied_index(d) == before and t.revision == linearizable.revision == d.revision


def test_writes_alone_never_conflict(d: Dict) -> None:
    """A transaction that reads nothing can't conflict."""
    with d.transaction() as t:
        t.update(a=5, c=6)
        write_concurrently(d.set, "a", 9)
    assert d.snapshot() == {"a": 5, "b": 2, "c": 6}


def test_what_is_too_large_is_never_split(tmp_path: Path) -> None:
    """A transaction that does not fit into one command is refused, and the error has both sizes. A single large value
    is not too large."""
    with ReplicatedDict[Any, Any](tmp_path / "d", options=Options(max_command_bytes=1000)) as d:
        with pytest.raises(EncodingError, match=r"has 1\d\d\d bytes, encoded, more than the 1000"):
            d.transact(lambda t: t.update(a="x" * 600, b="y" * 600))
        assert d.snapshot() == {}
        with d.transaction() as t:
            t["a"] = "x" * 5000
        with d.transaction() as t:
            t.set("a", "y" * 5000, ttl=60)
        with pytest.raises(EncodingError, match="more than the 1000"), d.transaction() as t:
            for key in range(300):
                t.get(key)
            t["b"] = 1
        assert list(d) == ["a"]


def test_after_the_end_it_is_refused(d: Dict) -> None:
    """A transaction that has ended can neither read nor write."""
    with d.transaction() as t:
        t["a"] = 5
    for use in (lambda: t["a"], lambda: t.set("b", 1), lambda: len(t), lambda: list(t), lambda: t.scan()):
        with pytest.raises(ReplidictError, match="has ended"):
            use()


# -- like a dict -----------------------------------------------------------------------------------------------------


_keys = st.sampled_from(["a", "b", "c", 1, True, 1.0])
_values = st.integers(0, 9)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dict]:
    with ReplicatedDict[Any, Any](tmp_path_factory.mktemp("d") / "d", options=QUICK) as opened:
        yield opened


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.dictionaries(_keys, _values), st.lists(st.tuples(st.sampled_from(sorted(CALLS)), _keys, _values), max_size=12)
)
def test_it_is_a_dict_with_its_own_writes(shared: Dict, content: dict[Any, int], steps: list[Any]) -> None:
    """In a transaction, every operation gives the same result as on a plain dict, including the transaction's own
    writes and their order. Afterwards, the replicated dict equals the plain one."""
    shared.clear()
    shared.update(content)
    model = Model(content)
    with shared.transaction() as t:
        for step in steps:
            assert outcome(t, *step) == outcome(model, *step), step
        assert list(map(repr, t.items())) == list(map(repr, model.items()))
    assert list(map(repr, shared.items())) == list(map(repr, model.items()))


def test_values_are_copies(d: Dict) -> None:
    """Changing an object that was read or written in a transaction does not change the value in the dict."""
    d["list"] = [1]
    with d.transaction() as t:
        with pytest.raises(LostChangeWarning):
            t["list"].append(2)
        written_list = [5]
        t["mine"] = written_list
        written_list.append(6)
        assert t["mine"] == [5]
    assert d["list"] == [1] and d["mine"] == [5]


def test_bad_keys_and_values_are_refused_inside(d: Dict) -> None:
    """A key or value that can't be stored is refused by the call that has it, and nothing is written."""
    uses: list[Callable[[T], object]] = [
        lambda t: t.set(object(), 1), lambda t: t.set("a", object()), lambda t: t[[]],
        lambda t: t.increment("a", "1"), lambda t: t.increment("a", True), lambda t: t.scan(None),  # type: ignore[arg-type]
    ]  # fmt: skip
    for use in uses:
        with pytest.raises(TypeError), d.transaction() as t:
            t["b"] = 9
            use(t)
    assert d["b"] == 2


# -- increment -------------------------------------------------------------------------------------------------------


def test_increment_refuses(d: Dict) -> None:
    """`increment` raises `TypeError` for a value or an amount of the wrong type, and `OverflowError` for a sum that
    can't be stored. Both name the key, and nothing changes."""
    d.update({"text": "1", "flag": True, "huge": 1.7e308, "m": Decimal(1)})
    before = d.snapshot(), d.revision
    for key, by in (("text", 1), ("flag", 1), ("m", 0.5), ("a", "1"), ("a", True), ("a", None)):
        with pytest.raises(TypeError) as caught:
            d.increment(key, by)  # type: ignore[arg-type]
        assert repr(key) in str(caught.value) or key == "a"
        with pytest.raises(TypeError), d.transaction() as t:
            t.increment(key, by)
    with pytest.raises(OverflowError, match="'huge'"):
        d.increment("huge", 1.7e308)
    with pytest.raises(OverflowError, match="'huge'"), d.transaction() as t:
        t.increment("huge", 1.7e308)
    assert (d.snapshot(), d.revision) == before
    with pytest.raises(TypeError):
        d.increment("new", default="0")  # type: ignore[arg-type]


def test_increment_of_ints_that_python_does_not_print(d: Dict) -> None:
    """`increment` works with ints of any size, even if Python refuses to print them in an error message."""
    huge = 10**5000
    d["huge"] = huge
    assert d.increment("huge") == huge + 1
    with pytest.raises(OverflowError):
        d.increment("huge", 0.5)
    with pytest.raises(TypeError):
        d.increment(huge, "x")  # type: ignore[arg-type]
    d[huge] = "text"
    with pytest.raises(TypeError):
        d.increment(huge)


# -- scan ------------------------------------------------------------------------------------------------------------


def test_scan_backwards(d: Dict) -> None:
    """With `reverse=True`, `scan` returns the same pairs from the other end, also in a transaction that has written.
    A reversed scan returns the keys that sort before `after`."""
    d.update({"a": 1, "user/1": 2, "user/2": 3, "user/20": 4, "v": 5, 6: 7, "user/\U0010ffff": 8})
    prefixes = ("", "u", "user/", "user/\U0010ffff")
    ends = (None, "a", "user/2", "z")
    with d.transaction() as t:
        t["user/15"] = 9
        readers: list[Any] = [d, t]
        for _ in "12":  # the second time, `t` reads from a copy
            for m, prefix, after in itertools.product(readers, prefixes, ends):
                expected = [pair for pair in reversed(m.scan(prefix)) if after is None or pair[0] < after]
                assert m.scan(prefix, after=after, reverse=True) == expected
                assert m.scan(prefix, after=after, limit=2, reverse=True) == expected[:2]
            # Iterating makes the transaction take its own copy of the keys.
            list(t)


def test_scan(d: Dict) -> None:
    """`scan` returns the keys that begin with a prefix, in order and page by page. It skips keys that are not str, and
    the prefix may end with the last code point."""
    last = "\U0010ffff"
    d.update({"user/2": 2, "user/10": 10, "user": 0, "userx": 1, 5: 5, (1,): 6, "é": 7, last: 8, last + "a": 9, "": 10})
    assert [key for key, _ in d.scan("user/")] == ["user/10", "user/2"]
    assert d.scan("user/", limit=1) == [("user/10", 10)]
    assert d.scan("user/", after="user/10") == [("user/2", 2)]
    assert d.scan("user/", after="a") == d.scan("user/", after=None)
    assert d.scan("user/", after="z") == [] == d.scan(limit=0)
    assert [key for key, _ in d.scan(last)] == [last, last + "a"]
    assert [key for key, _ in d.scan()] == sorted(key for key in d if isinstance(key, str))
    for wrong in ({"prefix": 1}, {"prefix": b""}, {"after": 5}):
        with pytest.raises(TypeError):
            d.scan(**wrong)
    for limit in (-1, True, 1.5):
        with pytest.raises(ValueError, match="limit="):
            d.scan(limit=limit)  # type: ignore[arg-type]


# -- fairness ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_everybody_has_a_turn(tmp_path: Path) -> None:
    """When twelve callers on three nodes append to the same key, each gets at least a quarter of its fair share."""
    with cluster(tmp_path, 3, options=QUICK) as nodes:
        turns = [0] * 12

        def append(t: T, who: int) -> None:
            # The list is cut off, so that it doesn't keep growing.
            t["log"] = (*t.get("log", ())[-300:], who)

        def write(who: int) -> None:
            while sum(turns) < 300:
                nodes[who % 3].transact(append, who, timeout=60)
                turns[who] += 1

        in_threads(*(partial(write, who) for who in range(12)))
        assert min(turns) >= 300 / 12 / 4, turns
        nodes[0].barrier()
        assert len(nodes[0]["log"]) >= 300 and nodes[0].locks() == ()


def test_a_transaction_that_counts_has_a_turn(d: Dict) -> None:
    """A slow transaction that counts the keys succeeds even if others write all the time."""
    finished = threading.Event()

    def slow(t: T) -> None:
        t["keys"] = len(t)
        time.sleep(0.02)

    def write(who: int) -> None:
        while not finished.is_set():
            d.transact(lambda t: t.set(who, t.get(who, 0) + 1))

    def count() -> None:
        try:
            d.transact(slow, timeout=5)
        finally:
            finished.set()

    in_threads(count, *(lambda who=who: write(who) for who in range(4)))
    assert d["keys"] >= 2


@pytest.mark.slow
def test_a_process_requests_a_lock_once(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three transactions of one process that wait for the same key's lock share one request for it, even if they wait
    for longer than the lock's ttl."""
    monkeypatch.setattr("replidict.calls.turns.LOCK_TTL", 0.3)
    d["a"] = 0

    def hold() -> None:
        # Hold the lock that transactions take on "a", and count its waiters after more than three ttls.
        with d.lock(lock_of("a")):
            begun.set()
            wait_until(lambda: d.locks()[0].waiters > 0, "a transaction waits")
            time.sleep(1)
            # If a pause has cost the request its lease, it takes a moment until a new request has replaced it.
            wait_until(lambda: d.locks()[0].waiters == 1, "there is exactly one request", timeout=10)

    def increment() -> None:
        assert begun.wait(60)
        d.transact(lambda t: t.set("a", t["a"] + 1), timeout=60)

    begun = threading.Event()
    in_threads(hold, increment, increment, increment)
    assert d["a"] == 3


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
def test_a_turn_that_does_not_end_holds_up_nobody(d: Dict) -> None:
    """A transaction that keeps losing conflicts takes a lock on its keys. If such a transaction hangs, or the lock is
    never released, another `transact` still commits within its timeout."""
    finished = threading.Event()
    runs = list[int]()

    def lose_then_hang(t: T) -> None:
        runs.append(t["a"])
        if len(runs) <= LOSSES:
            write_concurrently(d.set, "a", 5)
            t["b"] = 0
        else:
            finished.wait(60)

    def increment_meanwhile() -> None:
        wait_until(lambda: len(runs) > LOSSES, "it is its turn")
        d.transact(lambda t: t.set("a", t["a"] + 1), timeout=5)
        finished.set()

    in_threads(lambda: d.transact(lose_then_hang), increment_meanwhile)
    assert d["a"] == 6

    # A lock that is never released, as after the crash of its holder.
    with d.lock(lock_of("a")):
        d.transact(lambda t: t.set("a", t["a"] + 1), timeout=5)
    assert d["a"] == 7


# -- writes that bypass the transaction -------------------------------------------------------------------------------


MISTAKES: dict[str, tuple[Callable[[T], object], Callable[[Dict], object]]] = {
    "key": (lambda t: t["a"], lambda d: d.increment("a")),
    "nested": (lambda t: t["a"], lambda d: d.transact(lambda t: t.increment("a"))),
    "range": (lambda t: t.scan("a"), lambda d: d.increment("a")),
    "whole": (len, lambda d: d.increment("a")),
}
"""What a body reads through its transaction, and how it then adds 1 to "a" by mistake."""


@pytest.mark.parametrize("face", ["threads", "coroutines"])
def test_a_body_that_conflicts_with_itself_is_warned_once_and_runs_again(d, face):
    """If a body reads a key through its transaction and then has another thread change it, it conflicts with itself.
    `transact` warns once and still retries, because a later run may not repeat that write."""
    for read, mistake in MISTAKES.values():
        d["a"] = 0
        runs = []

        def body(t, read=read, mistake=mistake, runs=runs):
            runs.append(read(t))
            # `mistake` increments "a" directly. Do so often enough that the transaction also takes its lock.
            if len(runs) <= LOSSES + 1:
                write_for_body(mistake, d)
            t["b"] = "committed"

        with pytest.warns(UserWarning, match="conflicts with itself, because its body read 'a'") as warned:
            transact(face, d, body, 60)
        assert d == {"a": LOSSES + 1, "b": "committed"} and len(warned) == 1


def test_a_conflict_reports_writes_made_directly_to_the_dict(replidict_dict):
    """If a transaction fails because a thread of its body wrote to the dict itself, the `TransactionConflict`
    says how often those writes were made."""
    d = replidict_dict
    d["p/a"] = 0
    with pytest.raises(TransactionConflict, match="Those writes were made once"):
        d.transact(lambda t: write_for_body(d.set, "p/a", t["p/a"] + 1), attempts=1)
    with pytest.warns(UserWarning, match="with itself"), pytest.raises(TransactionConflict, match="were made 3 times"):
        d.transact(lambda t: write_for_body(d.set, "p/a", t["p/a"] + 1), attempts=3)
    assert d["p/a"] == 4

    # In a `with` block, the direct write clears the sub-dict that the transaction has read from.
    with pytest.raises(TransactionConflict, match=r"read 'p/\*', .* were made once"), d.transaction() as t:
        t["b"] = t["p/a"]
        write_for_body(d.sub("p/").clear)


@pytest.mark.slow
def test_a_write_before_the_read_is_no_mistake(replidict_dict):
    """A transaction is not accused of conflicting with itself if its body writes a key before reading it, or reads it
    in a nested transaction, while other writers cause the conflicts."""
    d = replidict_dict

    def body(t):
        write_for_body(d.setdefault, "a", 0)
        t["b"] = t["a"]
        write_for_body(d.transact, lambda inner: inner.set("c", inner["a"]))
        # After `LOSSES` conflicts, the transaction takes a lock on its keys. Cause one more than that.
        if t["b"] <= LOSSES:
            write_concurrently(d.increment, "a")

    d.transact(body, timeout=3600)  # in the last run, the nested call must not wait for the outer one's lock
    assert d["b"] == LOSSES + 1


def test_a_key_that_is_set_twice_keeps_its_first_form(d):
    """As in a `dict`, setting an equal key changes only the value, also if the second write has a ttl."""
    with d.transaction() as t:
        t[1] = "first"
        t.set(1.0, "second", ttl=600)
    assert [(type(key), value) for key, value in d.items() if key == 1] == [(int, "second")]
    assert d.ttl(1) is not None


def test_a_fenced_write_through_the_dict_is_named_as_the_cause_of_a_conflict(d):
    """If the body reads a key and has another thread write it through the dict, the error says so, also if that
    write has a fence."""

    def body(t):
        write_for_body(partial(d.set, fence=held), "a", t["a"] + 1)
        t["b"] = "never"

    conflict = pytest.raises(TransactionConflict, match="the transaction conflicts with itself")
    with d.lock("lock") as held, warnings.catch_warnings(action="ignore"), conflict:
        d.transact(body, attempts=1)
    assert (d["a"], d["b"]) == (2, 2)


def test_a_key_that_cannot_be_stored_has_no_revision(d):
    """`set_if` with a revision stores nothing under such a key, as for any other absent key."""
    assert d.set_if(object(), 1, revision=1) is None
    assert d == {"a": 1, "b": 2}


@pytest.mark.further_cases_exhaustive
def test_a_write_in_a_nested_body_is_named_as_the_cause_of_a_conflict(d):
    """The outer transaction notices that an inner one has changed what it has read, and says so."""

    def outer(t):
        t["b"] = t["a"]
        d.transact(lambda inner: write_for_body(d.increment, "a"))

    conflict = pytest.raises(TransactionConflict, match="the transaction conflicts with itself")
    with warnings.catch_warnings(action="ignore"), conflict:
        d.transact(outer, attempts=1)
    assert (d["a"], d["b"]) == (2, 2)


@pytest.mark.further_cases_exhaustive
def test_pairs_in_place_of_keys_are_explained_in_a_sub_dict(d):
    """`delete_many(items())` raises the error that says what to write, and removes nothing."""
    d["p/k"] = 1
    with d.transaction() as t, pytest.raises(TypeError, match="is a key with its value"):
        t.sub("p/").delete_many([("k", 1)])
    assert d["p/k"] == 1


@pytest.mark.further_cases_exhaustive
def test_a_final_conflict_admits_the_writes_that_went_around_the_transaction(d):
    """If an earlier attempt has written through the dict, the error doesn't claim that nothing was written."""
    runs = []

    def body(t):
        t["b"] = t["a"]
        runs.append(t)
        if len(runs) == 1:
            write_for_body(d.increment, "a")
        else:
            write_concurrently(lambda: d.increment("a"))

    conflict = pytest.raises(TransactionConflict, match="only the body's writes to the dict itself were made")
    with warnings.catch_warnings(action="ignore"), conflict:
        d.transact(body, attempts=2)
    assert (d["a"], d["b"]) == (3, 2)


@pytest.mark.further_cases_exhaustive
def test_a_blind_write_with_a_damaged_counter_stores_nothing(d):
    """Celery counts the parts of a chord like this. The error names the key, and is not mistaken for a conflict."""
    d["count"] = "text"
    with pytest.raises(TypeError, match="'count' should be a counter"):
        BlindWrite(values={"part": (1, None)}, increments={"count": 1}).commit(d)
    assert "part" not in d


def remove_in_block(d, key, **options):
    with d.transaction(**options) as t:
        t.pop(key, None)


async def remove_in_async_block(d, key):
    async with d.aio.transaction() as t:
        t.pop(key, None)


REMOVALS = {
    "block": remove_in_block,
    "async block": lambda d, key: asyncio.run(remove_in_async_block(d, key)),
    "transact": lambda d, key: d.transact(lambda t: t.pop(key, None)),
    "async transact": lambda d, key: asyncio.run(d.aio.transact(lambda t: t.pop(key, None))),
}


def while_it_lags(d, write, remove):
    """Hold up the copy of a dict, make a write, and begin a removal. The copy goes on once that waits or is over."""
    copy = copy_of(d)
    with ThreadPoolExecutor(1) as pool:
        with standing_still(d):
            pool.submit(write).result()
            queued = copy.proposals.queued
            removing = pool.submit(remove)
            wait_until(lambda: removing.done() or copy.reads.new or copy.proposals.queued > queued, "it waits")
        removing.result()


@pytest.mark.slow
def test_a_transaction_sees_a_write_that_has_completed_on_another_node():
    """A block on a copy that lags behind doesn't miss the key that it is to remove."""
    with Cluster(3) as nodes:
        leader = nodes[nodes.leader()]
        follower = nodes[(nodes.leader() + 1) % 3]
        for key, remove in REMOVALS.items():
            while_it_lags(follower, partial(leader.set, key, 1), partial(remove, follower, key))
            assert leader.get(key, linearizable=True) is None, key


def test_a_transaction_does_not_overtake_a_submitted_write(any_dict):
    """The writes of one thread are applied in order, even with `linearizable=False`."""
    d = any_dict
    assert d.wait_ready()
    removals = REMOVALS | {"local block": partial(remove_in_block, linearizable=False)}
    if not copy_of(d).copies("key"):
        del removals["async block"]  # it can't read through the node
    for remove in removals.values():
        while_it_lags(d, partial(d.submit, "key", 1), partial(remove, d, "key"))
        d["later"] = 1
        assert "key" not in d


@pytest.mark.needs_copy("it reads while the dict stands still", part_will_do=True)
def test_a_transaction_does_not_wait_for_the_writes_of_other_threads(d):
    """A block with `linearizable=False` reads the local copy, whatever other threads have submitted."""
    d.submit("key", 0).result()
    with standing_still(d):
        in_threads(lambda: d.submit("key", 1))
        with d.transaction(linearizable=False, timeout=0.1) as t:
            assert t["key"] == 0


def test_transact_passes_on_a_stop_iteration(d):
    """`transact` raises its function's error unchanged, even one that a generator would turn into a `RuntimeError`."""
    with pytest.raises(StopIteration):
        d.transact(lambda t: next(iter(t.scan("missing/"))))
