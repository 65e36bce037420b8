"""A program's own codec never runs while a command is applied. So if it behaves differently on one machine, the others
are not affected (guarantees: Atomic, Identical everywhere)."""

import asyncio
import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from decimal import Decimal
from typing import Any

import pytest

from replidict import EncodingError, LockLost, NotCommitted, ReplicatedDict, TransactionConflict
from replidict.aio.async_dict import commit
from replidict.api.core import DictCore
from replidict.api.transaction_commit import Commit
from tests.support import clusters
from tests.support.clusters import MAIN_KINDS, QUICK, Dict, opener_for
from tests.support.internals import copy_of, runner_of

Dicts = list[Dict]


class Json:
    """A JSON codec that records in which threads it runs."""

    def __init__(self) -> None:
        self.threads: set[str] = set()

    def encode(self, value: Any, /) -> bytes:
        self.threads.add(threading.current_thread().name)
        return json.dumps(value).encode()

    def decode(self, data: bytes, /) -> Any:
        self.threads.add(threading.current_thread().name)
        return json.loads(data)


@pytest.fixture(scope="module")
def codec() -> Json:
    return Json()


@pytest.fixture(scope="module", params=MAIN_KINDS)
def cluster(codec: Json, tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Dicts]:
    """Three dicts of one kind, each with a node of its own."""
    root = tmp_path_factory.mktemp("codecs")
    kind = request.param
    arguments = {"codec": codec, "options": QUICK, "timeout": 60}
    with clusters.cluster(root, **arguments) as dicts, ExitStack() as stack:
        if kind != "own":
            openers = [opener_for(node, root / f"n{number}", kind, **arguments) for number, node in enumerate(dicts)]
            dicts = [stack.enter_context(open_dict()) for open_dict in openers]
        for d in dicts:
            d.barrier()  # starts the threads that would otherwise count as a test's leak
        yield dicts


@pytest.fixture(autouse=True)
def fresh(cluster: Dicts, codec: Json) -> Iterator[None]:
    cluster[0].clear()
    yield
    nodes = {name for name in codec.threads if name.startswith("replidict ")}
    assert not nodes, f"the codec ran in {nodes}"


@pytest.mark.slow
def test_comparing(cluster: Dicts) -> None:
    """With a custom codec, `compare_and_set` compares decoded values, not their bytes, so 1.0 matches 1."""
    d = cluster[0]
    d["k"] = 1
    assert d.compare_and_set("k", 1.0, [1])
    assert not d.compare_and_set("k", [2], 3)
    assert not d.compare_and_set("absent", 1, 1)
    assert d.compare_and_set("k", [1], 4, ttl=60)
    assert d["k"] == 4
    assert d.ttl("k") is not None


@pytest.mark.slow
def test_adding(cluster: Dicts) -> None:
    """An increment, alone or in a transaction, adds to the decoded value, and does not change when the key expires."""
    d = cluster[0]
    assert d.increment("n") == 1
    d.set("n", 1, ttl=60)
    assert d.increment("n", 2) == 3
    assert d.increment("n", 0.5) == 3.5
    with d.transaction() as t:
        assert t.increment("n") == 4.5
        assert t.increment("new", default=5) == 6
        assert t.increment("new", ttl=60) == 7
    assert dict(d) == {"n": 4.5, "new": 7}
    assert d.ttl("n") is not None
    assert d.ttl("new") is None
    assert d.increment("brief", ttl=60) == 1
    assert d.increment("brief", ttl=900) == 2
    assert 0 < (d.ttl("brief") or 0) <= 60.1


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
def test_writes_on_other_nodes_count(cluster: Dicts) -> None:
    """With a custom codec, `compare_and_set` and `increment` see every write that another node has acknowledged before
    the call, even if the call then changes nothing."""
    for n in range(60):
        node = cluster[n % 3]
        next_node = cluster[(n + 1) % 3]
        node["k"] = n
        assert next_node.compare_and_set("k", n, "text")
        with pytest.raises(TypeError, match="unchanged"):
            node.increment("k")
        next_node["k"] = n
        assert node.increment("k") == n + 1
        next_node["k"] = "text"
        assert not node.compare_and_set("k", n + 1, 0)


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
def test_many_add_at_a_time(cluster: Dicts) -> None:
    """Concurrent increments on all nodes are applied once each, and each returns a different number."""

    def add(i: int) -> list[Any]:
        return [cluster[i % 3].increment("n", timeout=60) for _ in range(25)]

    with ThreadPoolExecutor(6) as pool:
        sums = [number for numbers in pool.map(add, range(6)) for number in numbers]
    assert sorted(sums) == list(range(1, 151))


def test_what_can_not_be_added(cluster: Dicts) -> None:
    """If a value can't be incremented, the error names its key, and nothing is changed."""
    d = cluster[0]
    d.update(text="x", large=1e308)
    revision = d.revision
    calls: list[tuple[Callable[[], object], type[Exception]]] = [
        (lambda: d.increment("text"), TypeError),
        (lambda: d.increment("large", 1e308), OverflowError),
        (lambda: d.increment("large", Decimal(1)), TypeError),
    ]
    for call, error in calls:
        with pytest.raises(error, match=r"the value of '(text|large)' can't be incremented: .*; it is unchanged"):
            call()
    assert d.revision == revision


def test_transactions_without_reading(cluster: Dicts) -> None:
    """A transaction that only compares and writes, as over HTTP, increments the current value. Only its own conditions
    can make it fail."""
    d = cluster[0]
    d["n"] = 1
    revision = d.revision

    def fill(command: Commit) -> None:
        command.expect("n", revision)
        command.increment("n", 2)
        command.set("m", 5)
        command.increment("m", 1)
        command.discard("m")
        command.increment("m", 1)

    assert asyncio.run(commit(d.aio, fill, 10)) == revision + 1
    assert dict(d) == {"n": 3, "m": 1}
    with pytest.raises(TransactionConflict) as caught:
        asyncio.run(commit(d.aio, fill, 10))
    assert caught.value.keys == ("n",)
    assert dict(d) == {"n": 3, "m": 1}


def test_a_fence(cluster: Dicts) -> None:
    """`compare_and_set` checks its fence first: with a lost lock, it raises `LockLost` whether or not the values are
    equal."""
    d = cluster[0]
    d["k"] = 1
    with d.lock("l") as held:
        assert d.compare_and_set("k", 1.0, 2, fence=held)
    for expected in (2.0, 3.0):
        with pytest.raises(LockLost):
            d.compare_and_set("k", expected, 3, fence=held)
    assert d["k"] == 2


def with_decoder(d: Dict, decode: Callable[[bytes], Any], timeout: float = 10.0) -> Dict:
    """Return the same dict with a codec that decodes with `decode`."""
    codec = Json()
    codec.decode = decode  # type: ignore[method-assign]
    other = ReplicatedDict.__new__(ReplicatedDict)
    other._use(DictCore(runner_of(d), codec, d._core.options, timeout))
    return other


def test_a_value_that_changes_again_and_again(cluster: Dicts, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a custom codec, `increment` retries while other writers change the value. When its timeout has passed, it
    raises `NotCommitted`."""
    d = cluster[0]
    d["n"] = 0
    clock = copy_of(d).clock
    caller = threading.get_ident()

    def disturbed(data: bytes) -> Any:
        """Write to the key whenever it is read, until the timeout has passed."""
        number = json.loads(data)
        d["n"] = number + 1
        if number == 5:
            # Move the clock past the timeout, but only for the calling thread.
            monkeypatch.setattr(copy_of(d), "clock", lambda: clock() + 10 * (threading.get_ident() == caller))
        return number

    with pytest.raises(NotCommitted, match=r"other writers kept changing the value of 'n' for 5 s"):
        with_decoder(d, disturbed, 5.0).increment("n")


def test_what_can_not_be_compared(cluster: Dicts) -> None:
    """If comparing the decoded values raises an exception, `compare_and_set` raises an `EncodingError` that names the
    key."""

    class Odd:
        def __eq__(self, other: object) -> bool:
            raise RuntimeError("no")

    d = cluster[0]
    d["k"] = 1
    with pytest.raises(EncodingError, match="the value of 'k' can't be compared: RuntimeError: no"):
        with_decoder(d, lambda data: Odd()).compare_and_set("k", 2, 3)
    assert d["k"] == 1
