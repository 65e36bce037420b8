"""Changes one thing in the core at a time, and runs the tests to which that makes a difference.

    python -m tools.mutation [FILE ...]

A mutant is caught if a test fails or hangs, and survives if all pass. If its time is up first, it is undecided. The
command prints the mutants that are neither caught nor explained in `survivors.toml`, and fails if there are any.
Add a test for each of those, delete the code if it is needless, or explain in `survivors.toml` why the mutant breaks no
guarantee. Don't pin an optimization with a test.

Each run continues the last one: it gives the mutants that it would print more time, and tries new tests on them. A
test that has changed only counts as new under a new name. Delete `.mutation` to start afresh.
"""

import argparse
import gc
import importlib
import multiprocessing
import os
import pickle
import sys
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from itertools import groupby
from pathlib import Path

import pytest

from tests.support import storage
from tools.mutation.mutants import PACKAGE, Mutant, Source
from tools.mutation.trials import ExitAtFailure, Reach, Result, attempt, best_first, survey

SCOPE = [
    "raft/replication.py", "raft/elections.py", "raft/read_index.py", "raft/outbox.py", "raft/install_snapshot.py",
    "raft/follower.py", "raft/forwarding.py", "raft/keep_alive.py", "raft/leader_death.py", "raft/superseded.py",
    "raft/replicated_log.py", "raft/leadership_transfer.py", "raft/peer_admission.py",
    "raft/reconfiguration.py", "raft/configurations.py", "raft/state.py", "raft/peer.py", "raft/engine.py",
    "storage/store.py", "storage/log.py", "storage/member_record.py", "local_copy/proposals.py", "local_copy/reads.py",
    "fsm/locks.py", "fsm/leases.py", "fsm/clock.py", "fsm/coordination.py", "fsm/queues.py", "fsm/queue_operations.py",
    "fsm/transactions.py", "fsm/arithmetic.py", "fsm/access/guard.py", "local_copy/locks.py", "local_copy/leases.py",
    "local_copy/watch_history.py", "calls/read_set.py", "client/partial_copy.py", "node/serving/pending_queries.py",
    "node/serving/effect_feed.py", "storage/archive/replay.py", "fsm/key_runs.py", "fsm/key_index.py",
    "fsm/increments.py",
]  # fmt: skip

ALL_TIERS = ["tests/raft", "tests/local_copy", "tests/storage", "tests/simulator"]
"""The folders whose slow and exhaustive tests run, too. Of their subfolders and all others, only quick tests run."""

TESTS = [
    *ALL_TIERS, "tests/fsm", "tests/calls", "tests/client", "tests/node", "tests/api", "tests/aio", "tests/testing",
    # These take long, wait for real time, or have mutants of their own.
    "--ignore=tests/local_copy/test_first_reads.py", "--ignore=tests/raft/test_explorer.py",
    "--ignore=tests/simulator/test_histories.py", "--ignore=tests/simulator/test_discovery.py",
    "-k", "not finds_a_mutant and not mutant_is_found and not is_needed and not no_seed_breaks",
]  # fmt: skip

STATE = PACKAGE.parent / ".mutation"
SURVIVORS = Path(__file__).with_name("survivors.toml")
EXPLAINED = {
    place: {*reasons.pop("message_or_cost", ()), *reasons}
    for place, reasons in tomllib.loads(SURVIVORS.read_text()).items()
}
"""The names of each function's harmless mutants."""

_task: Callable[[int], object]


def _run_task(number: int) -> object:
    return _task(number)


def in_parallel(task: Callable, inputs: list, jobs: int, prepare: Callable[[], None] | None = None) -> Iterator:
    """Like `map`, in forked workers. They inherit the task and its inputs, which can't be pickled."""
    global _task
    _task = lambda number: task(inputs[number])  # noqa: E731
    pool = ProcessPoolExecutor(jobs, multiprocessing.get_context("fork"), prepare)
    try:
        yield from pool.map(_run_task, range(len(inputs)))
    finally:
        pool.shutdown(cancel_futures=True)


class State(dict):
    """What earlier runs have found out. Each change is appended to a file, so a run may be stopped at any time."""

    def __init__(self) -> None:
        with suppress(FileNotFoundError, EOFError, pickle.UnpicklingError), STATE.open("rb") as file:
            while True:
                self.update(pickle.load(file))  # noqa: S301

    def save(self, key: object, value: object) -> None:
        self[key] = value
        with STATE.open("ab") as file:
            file.write(pickle.dumps({key: value}))


def is_explained(mutant: Mutant) -> bool:
    return not {mutant.name, "*"}.isdisjoint(EXPLAINED.get(mutant.place, ()))


def is_selected(test: pytest.Item) -> bool:
    is_quick = not (test.get_closest_marker("slow") or test.get_closest_marker("exhaustive"))
    return is_quick or test.location[0].rpartition("/")[0] in ALL_TIERS


class MutationRun:
    """A plugin that takes the place of pytest's loop over the tests."""

    def __init__(self, options: argparse.Namespace, state: State) -> None:
        self.options = options
        self.state = state
        self.tests: dict[str, pytest.Item] = {}
        self.reaches: dict[str, Reach] = {}

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("some tests can't be imported")
        self.tests = {test.nodeid: test for test in session.items if is_selected(test)}
        for name in SCOPE:
            importlib.import_module("replidict." + name.removesuffix(".py").replace("/", "."))
        objects = gc.get_objects()
        sources = {name: Source(name, objects) for name in SCOPE}
        self.survey_tests(list(sources.values()))
        gc.freeze()
        for name in self.options.files:
            self.try_mutants(sources[name])
            session.testsfailed += self.report(sources[name])
        return True

    def survey_tests(self, sources: list[Source]) -> None:
        """Find out what each new test reaches. If the core has a new function, all tests are new."""
        mutants = [mutant for source in sources for mutant in source.mutants]
        functions = {mutant.place for mutant in mutants}
        if not functions <= self.state.get("functions", set()):
            for test in self.tests:
                self.state.save(test, None)
            self.state.save("functions", functions)

        def add_probes() -> None:
            for source in sources:
                source.add_probes()
            gc.freeze()

        new = [test for test in self.tests.values() if not self.state.get(test.nodeid)]
        print(f"Running {len(new)} new tests, to see what they reach", flush=True)
        reaches = in_parallel(lambda test: survey(test, mutants), new, self.options.jobs, add_probes)
        for test, reach in zip(new, reaches, strict=True):
            self.state.save(test.nodeid, reach)
            if not reach.seconds:
                print(f"Left out, because it fails or takes long: {test.nodeid}", flush=True)
        self.reaches = {test: self.state[test] for test in self.tests}

    def result(self, mutant: Mutant) -> Result:
        saved = self.state.get(mutant.key, Result())
        return saved if saved.caught_by is None or saved.caught_by in self.tests else Result()

    def try_mutants(self, source: Source) -> None:
        """Give each function's mutants to one worker, which learns which tests catch them."""
        results = {mutant: self.result(mutant) for mutant in source.mutants}
        catches = Counter[tuple[str, str]]()

        def count(mutant: Mutant, result: Result) -> None:
            if result.caught_by:
                catches.update([(source.name, result.caught_by), (mutant.place, result.caught_by)])

        def try_one(mutant: Mutant) -> Result:
            passed = results[mutant].passed
            untried = [test for test in best_first(mutant, self.reaches, catches) if test not in passed]
            result = attempt(mutant, [(self.tests[test], self.reaches[test]) for test in untried], self.options.seconds)
            count(mutant, result)
            return result if result.caught_by else Result(passed | result.passed)

        for mutant, result in results.items():
            count(mutant, result)
        uncaught = [mutant for mutant, result in results.items() if not result.caught_by]
        due = [mutant for mutant in uncaught if not (results[mutant].passed and is_explained(mutant))]
        groups = [list(group) for _, group in groupby(due, lambda mutant: mutant.function)]
        outcomes = in_parallel(lambda group: list(map(try_one, group)), groups, self.options.jobs)
        for group, new_results in zip(groups, outcomes, strict=True):
            for mutant, result in zip(group, new_results, strict=True):
                self.state.save(mutant.key, result)

    def report(self, source: Source) -> int:
        """Print what `survivors.toml` lacks, and what it no longer needs. Returns how many mutants it lacks."""
        uncaught = [mutant for mutant in source.mutants if not self.result(mutant).caught_by]
        unexplained = [mutant for mutant in uncaught if not is_explained(mutant)]
        for place, mutants in groupby(unexplained, lambda mutant: mutant.place):
            print(f'["{place}"]')
            for mutant in mutants:
                candidates = {test for test, reach in self.reaches.items() if reach.may_catch(mutant)}
                passed = candidates & self.result(mutant).passed
                verdict = "survived" if passed == candidates else "undecided"
                line = mutant.change.probed.lineno
                print(f"{mutant.name}  # line {line}: {verdict}, {len(passed)} of {len(candidates)} tests")
        needed = {(mutant.place, name) for mutant in uncaught for name in (mutant.name, "*")}
        for place, names in EXPLAINED.items():
            for name in sorted(names):
                if place.startswith(source.name) and (place, name) not in needed:
                    print(f"Caught or gone, so remove it from {SURVIVORS.name}: {place}: {name}")
        total = len(source.mutants)
        caught = total - len(uncaught)
        summary = f"{caught} of {total} mutants caught ({caught / total:.0%}), {len(unexplained)} unexplained"
        print(f"== {source.name}: {summary}", flush=True)
        return len(unexplained)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.mutation", description=__doc__.partition("\n")[0])
    parser.add_argument("files", nargs="*", default=SCOPE, metavar="FILE", help=f"only these of {', '.join(SCOPE)}")
    parser.add_argument("--seconds", type=float, default=4.0, help="CPU time for each mutant (default: 4)")
    # Some tests wait for a minute before they fail, which would leave a core idle.
    parser.add_argument("--jobs", type=int, default=2 * os.cpu_count(), help="processes (default: two for each core)")
    options = parser.parse_args()
    options.files = [name.removeprefix("replidict/") for name in options.files]
    if unknown := set(options.files) - set(SCOPE):
        parser.error(f"{min(unknown)} is not one of {', '.join(SCOPE)}")
    storage.small_disk = lambda *_: pytest.skip("a test that is killed would leave its disk mounted")
    arguments = [*TESTS, "--capture=sys", "--quiet", "-p", "no:cacheprovider"]
    return pytest.main(arguments, [MutationRun(options, State()), ExitAtFailure()])


if __name__ == "__main__":
    sys.exit(main())
