"""Arguments that the type hints forbid, but that Python programs pass anyway, such as `0` for False or a `StrEnum`."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterator
from decimal import Decimal
from enum import IntEnum, StrEnum
from pathlib import Path
from typing import Any

import pytest

from replidict import Lock, ReplicatedDict, Semaphore
from replidict.errors import ReplidictError
from replidict.fsm import commands as cmd
from replidict.local_copy.proposals import Write
from tests.support.clusters import MAIN_KINDS, QUICK, Dict, alone, wait_until


class Name(StrEnum):
    REPORT = "report"


class Text(str):
    """A subclass of str, such as template engines return."""


class Number(int):
    """A subclass of int."""


class Few(IntEnum):
    TWO = 2


ODD: tuple[Any, ...] = (
    *(None, True, False, 0, 1, -1, 2**31, 2**63, 2**64, 10**400, 10**5000, Number(2), Few.TWO),
    *(0.0, 0.5, -0.5, math.nan, math.inf, -math.inf, 1e308, Decimal(1), Decimal("NaN")),
    *("", "1", "\ud800", "\0", "x" * 2**20, Text("text"), Name.REPORT, b"", b"1", (), [], {}, object(), int, print),
)


@pytest.fixture(params=MAIN_KINDS)
def kind(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def d(tmp_path: Path, kind: str) -> Iterator[Dict]:
    with alone(tmp_path / "n", kind, options=QUICK, timeout=10) as opened:
        yield opened


def calls(d: Dict, odd: Any) -> Iterator[Callable[[], object]]:
    """Yield public calls in which one argument is `odd`."""
    lock = d.lock("lock")
    permits = d.semaphore("permits", 3)
    yield lambda: d.lock(odd).acquire(False)
    yield lambda: d.lock("named", info=odd).acquire(False)
    yield lambda: d.lock("ttl", ttl=odd).acquire(False)
    yield lambda: d.lock("shared", shared=odd).acquire(False)
    yield lambda: d.semaphore(odd, 1).acquire(False)
    yield lambda: d.semaphore("some", odd).acquire(False)
    yield lambda: _acquire_and_release(lock, odd)
    yield lambda: _acquire_and_release(lock, False, odd)
    yield lambda: _acquire_and_release(permits, odd)
    yield lambda: _acquire_and_release(permits, False, odd)
    yield lambda: permits.release(odd)
    yield lambda: asyncio.run(_acquire(d, odd))
    yield lambda: d.break_lock(odd, token=1)
    yield lambda: d.break_lock("lock", token=odd)
    yield lambda: d.leader(odd)
    yield lambda: d.lease(odd).revoke()
    yield lambda: d.set("k", 1, ttl=odd)
    yield lambda: d.set("k", 1, lease=odd)
    yield lambda: d.set("k", 1, fence=odd)
    yield lambda: d.replace("k", 1, revision=odd)
    yield lambda: d.expire("k", odd)
    yield lambda: d.increment("n", odd)
    yield lambda: d.increment("n", default=odd)
    yield lambda: d.transact(lambda t: t.set("k", 1, ttl=odd))
    yield lambda: d.transact(lambda t: t.set("k", 1, lease=odd))
    yield lambda: d.transact(lambda t: t.increment("n", odd))
    yield lambda: d.transact(lambda t: t.set("k", 1), fence=odd)
    yield lambda: d.watch(odd).close()
    yield lambda: d.watch(prefix=odd).close()
    yield lambda: d.watch(after=odd).close()
    yield lambda: d.scan(odd)
    yield lambda: d.scan(after=odd)
    yield lambda: d.scan(limit=odd)
    yield lambda: d.scan(reverse=odd)
    yield lambda: d.index(odd)
    yield lambda: d.index(bool).get(odd)
    yield lambda: d.index(bool).scan(odd)
    yield lambda: d.index(bool).scan(prefix=odd)
    yield lambda: d.index(bool).scan(start=odd, stop=odd, limit=odd, reverse=odd)
    yield lambda: d.transact(lambda t: t.scan("p/", limit=odd, reverse=odd))
    yield lambda: d.stream("s/").read(odd, odd)
    yield lambda: d.queue("q/").scan(odd)
    yield lambda: d.queue("q/").scan(after=odd, limit=odd)


def _acquire_and_release(lock: Lock | Semaphore, *arguments: Any) -> None:
    if lock.acquire(*arguments):
        lock.release()


async def _acquire(d: Dict, odd: Any) -> None:
    lock = d.aio.lock("lock")
    if await lock.acquire(odd):
        await lock.release()


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:watch.None. watches the key None")
def test_no_argument_stops_a_node_or_spoils_its_log(tmp_path: Path, kind: str) -> None:
    """Whatever odd argument a public call gets, it either works or raises a short error. The node keeps running, and
    its directory can be reopened."""
    with alone(tmp_path / "d", kind, options=QUICK, timeout=10) as d:
        for odd in ODD:
            for number, call in enumerate(calls(d, odd)):
                refusal = ""
                try:
                    call()
                except (ValueError, TypeError, OverflowError, ReplidictError, RuntimeError) as error:
                    refusal = str(error)
                assert len(refusal) < 500, (number, refusal[:200])
                assert d.status().role != "stopped", (number, type(odd), refusal)
        d["still"] = "there"
        address = d.status().address
    with ReplicatedDict[str, str](tmp_path / "d", address=address) as reopened:
        assert reopened["still"] == "there"


def test_an_operation_that_nobody_can_read_is_not_sent() -> None:
    """A command with an argument of a wrong type is refused before it is sent. In the log, it would stop every node,
    each time that the node is opened."""
    with pytest.raises(TypeError, match="Acquire has an argument of the wrong type"):
        # The sixth argument, `wait`, is an int where a bool belongs.
        Write(cmd.Acquire("lock", 1, 2, False, 0, 0, "holder", ""), 64, lambda: None)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="BreakLock has an argument of the wrong type"):
        # `Text` is a subclass of str.
        Write(cmd.BreakLock(Text("lock"), 1), 64, lambda: None)


def test_names_of_enums_and_numbers_for_truth(d: Dict) -> None:
    """Numbers work in place of booleans, as in `acquire(0)`, and enums and subclasses work in place of `str` and
    `int`."""
    lock = d.lock(Name.REPORT)
    other = d.lock("report")
    assert lock.acquire(1)  # type: ignore[arg-type]
    assert not other.acquire(0)  # type: ignore[arg-type]
    leader = d.leader(Name.REPORT)
    assert leader is not None and leader.name == "report"
    assert d.break_lock(Text("report"), token=Number(leader.token))
    assert d.scan(limit=Few.TWO, reverse=1) == d.queue("q/").scan(Text("failed")) == []
    permits = d.semaphore(Text("permits"), Few.TWO)
    assert permits.acquire() and permits.acquire() and not permits.acquire(0)  # type: ignore[arg-type]


def test_a_timeout_of_zero_tries_once(d: Dict) -> None:
    """As in `threading`, `acquire(timeout=0)` acquires what is free, and does not wait."""
    lock = d.lock("lock")
    permit = d.semaphore("permit", 1)
    assert lock.acquire(timeout=0) and permit.acquire(timeout=0)
    assert not lock.acquire(timeout=0) and not permit.acquire(timeout=0)
    assert not d.lock("lock").acquire(timeout=0) and not d.semaphore("permit", 1).acquire(timeout=0)

    async def main() -> None:
        assert not await d.aio.lock("lock").acquire(timeout=0)
        lock.release()
        assert await d.aio.lock("lock").acquire(timeout=0)

    asyncio.run(main())


def test_functions_that_could_not_be_called_are_refused(d: Dict) -> None:
    """A callback that takes the wrong number of arguments is refused when it is registered, not when it is called."""
    too_few: Any = lambda: None  # noqa: E731
    too_many: Any = lambda one, two: None  # noqa: E731
    for function in (too_few, too_many):
        with pytest.raises(TypeError, match=r"on_stop\(\) will call .* with error, which doesn't fit its signature"):
            d.on_stop(function)
        with pytest.raises(TypeError, match=r"run_as_leader\(\) will call .* with held"):
            d.run_as_leader("work", function)
        with pytest.raises(TypeError, match=r"run_as_leader\(\) will call .* with held"):
            d.aio.run_as_leader("work", function)
    with d.lock("held") as held, pytest.raises(TypeError, match=r"on_lost\(\) will call .* with no arguments"):
        held.on_lost(too_many)
    d.on_stop(print)


def test_a_coroutine_from_a_plain_function_has_not_run(d: Dict) -> None:
    """If the function of `transact` or `run_as_leader` returns a coroutine or a generator, whose body has not run, that
    is an error, and nothing is written."""

    async def write(t: Any) -> None:
        t["ran"] = True

    def write_and_return_coroutine(t: Any) -> Any:
        t["half"] = True
        return write(t)

    with pytest.raises(TypeError, match=r"has not run: use `await d.aio.transact"):
        d.transact(write_and_return_coroutine)
    candidate = d.run_as_leader("work", lambda held: write({}))
    wait_until(lambda: candidate.error is not None, "the work has failed")
    assert "d.aio.run_as_leader" in str(candidate.error)
    candidate.stop()

    def steps(held: Any) -> Iterator[int]:
        yield d.set("ran", True)

    candidate = d.run_as_leader("work", lambda held: steps(held))
    wait_until(lambda: "got a generator" in str(candidate.error), "the work has failed")
    candidate.stop()
    assert d == {}


def test_functions_of_which_a_call_runs_nothing(d: Dict) -> None:
    """Generator functions and coroutine functions are refused as callbacks, because calling one doesn't run its
    body."""

    def generator(given: Any = None) -> Iterator[None]:
        d["ran"] = True
        yield

    async def coroutine(given: Any = None) -> None:
        d["ran"] = True

    class Called:
        async def __call__(self, given: Any = None) -> None:
            d["ran"] = True

    async def async_generator(given: Any = None) -> AsyncIterator[None]:
        d["ran"] = True
        yield

    async def main(function: Any) -> None:
        with pytest.raises(TypeError, match=r"transact\(\) calls"):
            await d.aio.transact(function)
        with pytest.raises(TypeError, match=r"run_as_leader\(\) calls"):
            d.aio.run_as_leader("work", function)

    with d.lock("held") as held:
        methods: dict[str, Callable[[Any], object]] = {
            "transact": d.transact,
            "run_as_leader": lambda function: d.run_as_leader("work", function),
            "on_stop": d.on_stop,
            "on_lost": held.on_lost,
        }
        for name, method in methods.items():
            for function in (generator, coroutine, Called(), async_generator):
                with pytest.raises(TypeError, match=rf"{name}\(\) calls"):
                    method(function)
            with pytest.raises(ValueError, match="needs a function, not 5"):
                method(5)
    for not_for_coroutines in (generator, async_generator):
        asyncio.run(main(not_for_coroutines))
    assert not d


def test_options_are_not_attributes(d: Dict) -> None:
    """Setting `d.timeout` would have no effect, so it is refused. A subclass may have attributes with the names of
    options."""

    class Settings(ReplicatedDict[Any, Any]):
        pass

    for name in ("codec", "options", "timeout"):
        for each in (d, d.aio, d.sub("a/"), d.with_consistency(linearizable=True)):
            with pytest.raises(AttributeError, match=f"give {name}= when you open it"):
                setattr(each, name, 5)
    settings = Settings.__new__(Settings)
    settings.timeout = 5  # type: ignore[attr-defined]
    d.label = "jobs"  # type: ignore[attr-defined]
