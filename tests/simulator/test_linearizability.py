"""Tests the linearizability checker with histories whose verdict is known."""

import random
from dataclasses import replace
from itertools import combinations, permutations
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.history import SPANNING, Operation
from tests.support.linearizability import check, partition_by_key


def op(client: int, call: float, ret: float | None, kind: str, *rest: Any, key: str | None = "x") -> Operation:
    """Create an operation. The last item of `rest` is its result, and the one before it is its argument."""
    argument = rest[0] if len(rest) == 2 else None
    return Operation(client, call, ret, kind, None if kind in SPANNING else key, argument, rest[-1] if rest else None)


def perform(content: dict[Any, Any], kind: str, key: Any, argument: Any) -> Any:
    """Apply an operation to a dict, as a second, independent specification."""
    match kind:
        case "get":
            return content.get(key)
        case "set":
            content[key] = argument
        case "add":
            return key not in content and content.setdefault(key, argument) == argument
        case "compare_and_set":
            matches = key in content and content[key] == argument[0]
            content |= {key: argument[1]} if matches else {}
            return matches
        case "delete":
            return content.pop(key, None) is not None
        case "pop":
            return content.pop(key, None)
        case "popitem":
            return content.popitem() if content else None
        case "update":
            content.update(argument)
        case "clear":
            content.clear()
        case "len":
            return len(content)
        case "snapshot":
            return tuple(content.items())
    return None


def replays(order: tuple[Operation, ...]) -> bool:
    """Whether `order` respects real time, and a dict returns the same results in this order."""
    content: dict[Any, Any] = {}
    latest = float("-inf")
    for operation in order:
        if operation.end < latest:
            return False
        latest = max(latest, operation.call)
        result = perform(content, operation.kind, operation.key, operation.argument)
        checked = operation.ret is not None and operation.kind not in {"set", "update", "clear"}
        if checked and result != operation.result:
            return False
    return True


def brute_force(history: list[Operation]) -> bool:
    """Try every order, with every subset of the operations whose outcome is unknown."""
    returned = [operation for operation in history if operation.ret is not None]
    unknown = [operation for operation in history if operation.ret is None]
    chosen = (some for size in range(len(unknown) + 1) for some in combinations(unknown, size))
    return any(replays(order) for some in chosen for order in permutations([*returned, *some]))


def execution(
    rng: random.Random, count: int, clients: int, kinds: list[str], keys: str, values: int
) -> list[Operation]:
    """Return operations that were applied to a dict, each at a random point of its interval.

    With `values=0`, all values are unique. The outcome of one operation in a hundred is unknown, and half of these are
    never applied."""
    free = [0.0] * clients
    moments = []
    content = dict[Any, Any]()
    for _ in range(count):
        client = min(range(clients), key=lambda number: free[number] + rng.random())
        call = free[client] + rng.random()
        point = call + rng.expovariate(1)
        free[client] = point + rng.expovariate(1)
        moments.append((point, client, call, free[client]))
    history = []
    for number, (_, client, call, ret) in enumerate(sorted(moments)):
        kind = rng.choice(kinds)
        key = rng.choice(keys)
        value = rng.randrange(values) if values else number
        expected = content.get(key, 0) if rng.random() < 0.6 else rng.randrange(values or number + 1)
        arguments: dict[str, Any] = {"set": value, "add": value, "compare_and_set": (expected, value)}
        argument = dict.fromkeys(keys[:2], value) if kind == "update" else arguments.get(kind)
        unknown = rng.random() < 0.01
        result = None if unknown and rng.random() < 0.5 else perform(content, kind, key, argument)
        history.append(op(client, call, None if unknown else ret, kind, argument, None if unknown else result, key=key))
    return history


STALE = [op(1, 0, 1, "set", 1, None), op(1, 2, 3, "set", 2, None), op(2, 4, 5, "get", 1)]


def test_explanation() -> None:
    """The explanation of a stale read shows it in a timeline, after the writes that it contradicts."""
    assert str(check(STALE)).splitlines() == [
        "not linearizable: some order explains the first 2 of 3 returns, none the first 3",
        "such an order ends with the unmarked ones and leaves {'x': 2}; ? is waiting; ! fits nowhere",
        "  1: set('x', 1)    [-]  0..1",
        "  1: set('x', 2)      [-]  2..3",
        "! 2: get('x') -> 1      [-]  4..5",
    ]


def test_undecided() -> None:
    """If the search runs out of time, the verdict is "undecided", which is neither a pass nor a violation."""
    rng = random.Random(1)
    verdict = check(execution(rng, 3000, 24, ["get", "set", "add", "delete"], "x", 5), seconds=0)
    assert verdict.outcome == "undecided"
    assert not verdict.ok


def test_initial_content() -> None:
    """`check` judges a history against the given `initial` content of the dict."""
    assert check([op(1, 0, 1, "get", 7)], initial={"x": 7, "y": 1}).ok
    assert check([op(1, 0, 1, "snapshot", {"x": 7})], initial={"x": 7}).ok
    assert not check([op(1, 0, 1, "get", 7)], initial={"y": 7}).ok


def test_refused() -> None:
    """Histories that the checker can't judge are refused: an unknown kind of operation, a return before its call, None
    as a value, and an operation on all keys in a check by key.
    """
    with pytest.raises(ValueError, match="of unknown kind"):
        op(1, 0, 1, "frobnicate", None)
    with pytest.raises(ValueError, match="before it is called"):
        op(1, 2, 1, "get", None)
    with pytest.raises(ValueError, match="None cannot be told"):
        op(1, 0, 1, "set", None, None)
    with pytest.raises(ValueError, match="no single key"):
        partition_by_key([op(1, 0, 1, "clear", None)])


KEYED = ["get", "get", "set", "add", "compare_and_set", "delete", "pop"]
WHOLE = [*KEYED, "update", "clear", "snapshot", "popitem", "len"]


@pytest.mark.slow
@settings(max_examples=200)
@given(st.integers(0, 2**32), st.sampled_from([KEYED, WHOLE]), st.integers(1, 8), st.integers(0, 4))
def test_executions_are_accepted(seed: int, kinds: list[str], clients: int, values: int) -> None:
    """A history of operations that a dict really applied is accepted."""
    history = execution(random.Random(seed), 60, clients, kinds, "xyz", values)
    verdict = check(history)
    assert verdict.ok, verdict
    if any(operation.kind in SPANNING for operation in history):
        assert replays(verdict.order)


@pytest.mark.exhaustive
@settings(max_examples=600)
@given(st.integers(0, 2**32), st.sampled_from([KEYED, WHOLE]), st.integers(1, 4), st.integers(0, 3), st.integers(0, 3))
def test_agrees_with_brute_force(seed: int, kinds: list[str], clients: int, values: int, unknown: int) -> None:
    """On small histories with changed results and unknown outcomes, the verdict is the same as when every order is
    tried."""
    rng = random.Random(seed)
    history = execution(rng, 6, clients, kinds, "xy", values)
    for index in rng.sample(range(6), unknown):
        history[index] = replace(history[index], ret=None, result=None)
    for index, operation in enumerate(history):
        if operation.ret is not None and rng.random() < 0.4:
            history[index] = replace(operation, result=mutated(rng, operation))
    assert check(history).ok == brute_force(history)


def mutated(rng: random.Random, operation: Operation) -> Any:
    """Return another result for the operation, which may be impossible."""
    number = rng.randrange(6)
    items = operation.result if operation.kind == "snapshot" else ()
    other: dict[str, Any] = {"get": rng.choice([None, number]), "pop": rng.choice([None, number]), "len": number % 3}
    other["popitem"] = rng.choice([None, ("x", number), ("y", number)])
    other["snapshot"] = rng.choice([items[::-1], items[:1]])
    return other.get(operation.kind, not operation.result)


@pytest.mark.slow
@pytest.mark.parametrize("clients", [8, 24])
def test_speed(clients: int) -> None:
    """A history of 3000 operations on one key, with about 30 unknown outcomes, is accepted within seconds."""
    history = execution(random.Random(7), 3000, clients, KEYED, "x", 0)
    assert sum(operation.ret is None for operation in history) > 20
    verdict = check(history, seconds=20)
    assert verdict.ok, verdict
    assert replays(verdict.order)
