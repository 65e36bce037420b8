"""Runs collected tests in forked children: once with probes, to see what each test reaches, and then with mutants."""

import json
import os
import signal
import tempfile
import time
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import PurePath

import pytest
from _pytest.runner import runtestprotocol

from tools.mutation.mutants import Mutant, has_run, would_have_mattered

LONGEST_TEST = 5.0
"""Tests that take more seconds of CPU time are left out."""


class Keys:
    """A compact set of checksums. Ordinary sets would take hundreds of megabytes, which slows every fork."""

    def __init__(self, keys: Iterable[int]) -> None:
        self._keys = array("I", sorted(set(keys)))

    def __contains__(self, key: int) -> bool:
        position = bisect_left(self._keys, key)
        return position < len(self._keys) and self._keys[position] == key


@dataclass
class Reach:
    """The cost of a test, the functions that it runs, and the keys of their mutants that make no difference to it."""

    seconds: float
    functions: Keys
    indifferent: Keys

    def may_catch(self, mutant: Mutant) -> bool:
        return mutant.function_key in self.functions and mutant.key not in self.indifferent


@dataclass
class Result:
    """The tests that have passed with a mutant, and the one that has failed."""

    passed: set[str] = field(default_factory=set)
    caught_by: str | None = None


class ExitAtFailure:
    """A plugin that saves the time for a traceback, and for the teardown of a broken cluster."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if call.excinfo is not None and not call.excinfo.errisinstance(pytest.skip.Exception):
            os._exit(1)


def run_or_exit(test: pytest.Item, cpu_limit: float) -> None:
    """Run a test. The process ends if it fails or hangs."""
    signal.setitimer(signal.ITIMER_PROF, cpu_limit)
    signal.alarm(round(10 * cpu_limit))  # for a test that waits without using the processor
    runtestprotocol(test, log=False)


def in_child(work: Callable[[], Iterator[object]]) -> tuple[list, bool]:
    """Run a generator in a forked child. Returns what it has yielded, and whether it has come to its end."""
    reading, writing = os.pipe()
    with tempfile.TemporaryDirectory(prefix="mutant-", ignore_cleanup_errors=True) as folder:
        if not (child := os.fork()):
            status = 1
            try:
                os.environ["PYTEST_DEBUG_TEMPROOT"] = tempfile.tempdir = folder
                with open(writing, "w") as pipe:
                    for each in work():
                        print(json.dumps(each), file=pipe, flush=True)
                status = 0
            finally:
                os._exit(status)
        os.close(writing)
        with open(reading) as pipe:
            yielded = [json.loads(line) for line in pipe]
        return yielded, os.waitpid(child, 0)[1] == 0


def survey(test: pytest.Item, mutants: list[Mutant]) -> Reach:
    """Run a test in a process that has probes. If it fails or takes too long, it reaches nothing."""

    def work() -> Iterator[object]:
        run_or_exit(test, LONGEST_TEST)
        seconds = time.process_time() + os.times().children_user
        near = [mutant for mutant in mutants if has_run(mutant)]
        indifferent = [each.key for each in near if not would_have_mattered(each)]
        yield seconds, [each.function_key for each in near], indifferent

    yielded, has_passed = in_child(work)
    seconds, functions, indifferent = yielded[0] if has_passed else (0.0, (), ())
    return Reach(seconds, Keys(functions), Keys(indifferent))


def attempt(mutant: Mutant, tests: list[tuple[pytest.Item, Reach]], seconds: float) -> Result:
    """Run tests with a mutant until one fails, or until they have used that much CPU time.

    A flaky or broken test would hide survivors. So it must fail again by itself, and pass without the mutant.
    """

    def work(chosen: list[tuple[pytest.Item, Reach]], *, is_mutated: bool = True) -> Iterator[object]:
        if is_mutated:
            mutant.source.apply(mutant)
        for test, reach in chosen:
            if time.process_time() > seconds:
                return
            yield test.nodeid
            run_or_exit(test, 2 + 4 * reach.seconds)

    begun, have_all_passed = in_child(lambda: work(tests)) if tests else ([], True)
    if have_all_passed:
        return Result(set(begun))
    if not begun:
        raise RuntimeError(f"can't apply the mutant {mutant.name} to {mutant.place}")
    failed = tests[len(begun) - 1]
    _, passes_with_mutant = in_child(lambda: work([failed]))
    _, passes_without_mutant = in_child(lambda: work([failed], is_mutated=False))
    if passes_with_mutant or not passes_without_mutant:
        print(f"Flaky or broken, so it doesn't count for {mutant.name} in {mutant.place}: {begun[-1]}", flush=True)
        return Result(set(begun))
    return Result(caught_by=begun[-1])


def best_first(mutant: Mutant, reaches: dict[str, Reach], catches: Counter[tuple[str, str]]) -> list[str]:
    """Return the tests that may catch a mutant.

    Cheap ones come first, those that have caught its neighbours, and those that are named after its file. Each further
    case of a test counts for less.
    """
    subject = PurePath(mutant.source.name).stem.partition("_")[0].removesuffix("s")
    cases = Counter[str]()

    def cost(test: str) -> float:
        function = test.partition("[")[0]
        cases[function] += 1
        odds = (1 if subject in function else 0.2) / cases[function]
        odds += catches[mutant.source.name, test] + 20 * catches[mutant.place, test]
        return reaches[test].seconds / odds

    return sorted((test for test, reach in reaches.items() if reach.may_catch(mutant)), key=cost)
