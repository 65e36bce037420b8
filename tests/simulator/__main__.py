"""`python -m tests.simulator --seeds 100`: run seeds, print a summary, and show the last steps of a run that failed."""

import argparse
import re
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from replidict.testing.simulator.loop import Violation
from tests.simulator.mutants import MUTANTS, STORY_OPTIONS, Mutant, without
from tests.simulator.run_under_faults import Result, new_cluster, simulate

BROKEN = re.compile(r"^(TypeError|AttributeError|NameError|KeyError):", re.MULTILINE)
"""Errors which show that a mutant no longer fits the package's code. They don't count as detecting it."""


def run_seeds(seeds: Iterable[int], jobs: int, **settings: object) -> Iterator[Result]:
    """Yield the results in the order of the seeds."""
    one = partial(simulate, **settings)  # type: ignore[arg-type]
    if jobs == 1:
        yield from map(one, seeds)
        return
    with ProcessPoolExecutor(jobs) as pool:
        try:
            yield from pool.map(one, seeds)
        finally:
            pool.shutdown(wait=False, cancel_futures=True)  # the caller may stop early


def summary(results: list[Result], elapsed: float) -> str:
    counts: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    for result in results:
        counts += result.counts
        faults += result.faults
    sizes = Counter(result.nodes for result in results)
    shape = ", ".join(f"{count} of {nodes} nodes" for nodes, count in sorted(sizes.items()))
    changing = sum(result.changing for result in results)
    hours = sum(result.seconds for result in results) / 3600
    cpu = sum(result.cpu for result in results)
    lines = [
        f"{len(results)} seeds ({shape}), {hours:.1f} simulated hours, {counts['steps']:,} steps, "
        f"{counts['messages']:,} messages, {counts['cuts']:,} connections lost",
        f"{counts['writes']:,} writes acknowledged, {counts['not_committed']:,} surely not applied, "
        f"{counts['unknown']:,} with unknown outcome; {counts['reads']:,} linearizable reads, "
        f"{counts['reads_failed']:,} given up",
        f"{counts['entries']:,} log entries committed by {counts['leaders']:,} leaders, "
        f"{counts['snapshots']:,} snapshots installed; {counts['undecided']} histories too hard to check",
        f"members changing in {changing} seeds: {counts['changes']:,} configurations committed, {counts['removed']:,} "
        f"times a node heard that it was removed, {counts['farewells']:,} farewells, {counts['refused']:,} connections "
        f"refused for an identity or a release, {counts['stranded']} nodes to which all others had become strangers",
        f"releases mixed in {counts['mixed']} seeds: {counts['upgrades']:,} upgrades; the level was raised "
        f"{counts['levels_raised']:,} times in all",
        f"{sum(faults.values()):,} faults: " + ", ".join(f"{count:,} {kind}" for kind, count in faults.most_common()),
        f"{cpu:.0f} s of CPU ({cpu / max(len(results), 1):.2f} s a seed), {elapsed:.0f} s in all",
    ]
    if any(result.connected for result in results):
        checked = f"{counts['queries']:,} plain reads through a node, {counts['watched']:,} changes watched"
        lines.insert(2, f"connected processes: {checked}, {counts['granted']:,} locks granted")
    return "\n".join(lines)


def show(result: Result, lines: int) -> str:
    """Return the end of a failed run's trace, the violation, and the command that repeats the run."""
    return "\n".join(
        [
            *result.trace[-lines:],
            "",
            f"seed {result.seed} on {result.nodes} nodes: {result.violation}",
            f"again: python -m tests.simulator --start {result.seed} --seeds 1 --nodes {result.nodes} "
            f"--{'' if result.changing else 'no-'}changing --{'' if result.aimed else 'no-'}aimed "
            f"--seconds {result.seconds:g}{' --connected' if result.connected else ''}"
            f"{' --busy' if result.busy else ''}",
        ]
    )


def find(mutant: Mutant) -> tuple[str, int | None]:
    """Return what detects a mutant, and how many seeds that took, or None if nothing detects it."""
    if mutant.scenario is not None:
        with without(mutant.name), new_cluster(1, mutant.nodes, STORY_OPTIONS) as cluster:
            try:
                mutant.scenario(cluster)
            except Violation as violation:
                return f"story: {mutant.scenario.__name__.replace('_', ' ')} ({violation.invariant})", 0
        return "nothing", None
    for seed in range(mutant.within):
        settings = {"connected": True, "nodes": 3, "seconds": 20.0} if mutant.connected else {}
        result = simulate(seed, changing=mutant.changing, without=mutant.name, **settings)
        if result.violation is not None:
            if BROKEN.search(result.violation.what):
                raise RuntimeError(
                    f"the product has changed, and taking out {mutant.name} breaks it: {result.violation}"
                )
            return f"simulator: {result.violation.invariant}", seed + 1
    return "nothing", None


def table(names: list[str], jobs: int) -> Iterator[str]:
    """Yield the lines of a table: what goes wrong with each mutant, and what detects it."""
    yield "| Mutant | Removes | Consequence | Found by | Seeds |"
    yield "|---|---|---|---|---|"
    mutants = [MUTANTS[name] for name in names]
    with ProcessPoolExecutor(jobs) as pool:
        for name, (by, seeds) in zip(names, pool.map(_find_by_name, names), strict=True):
            mutant = next(mutant for mutant in mutants if mutant.name == name)
            count = "not found" if seeds is None else "-" if mutant.scenario is not None else f"{seeds}"
            yield f"| `{name}` | {mutant.row} | {mutant.prevents} | {by} | {count} |"


def _find_by_name(name: str) -> tuple[str, int | None]:
    return find(MUTANTS[name])


def main(arguments: list[str] | None = None) -> int:
    """Run the command line and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulator", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="how many seeds to run")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    parser.add_argument("--nodes", type=int, choices=range(3, 8), help="nodes to begin with; by default the seed says")
    parser.add_argument(
        "--changing", action=argparse.BooleanOptionalAction, help="change the members, or not; by default the seed says"
    )
    parser.add_argument(
        "--aimed", action=argparse.BooleanOptionalAction, help="aim faults at events, or not; by default in odd seeds"
    )
    parser.add_argument("--connected", action="store_true", help="put the clients in connected processes")
    parser.add_argument("--busy", action="store_true", help="let some entries take long to apply")
    parser.add_argument("--seconds", type=float, default=60.0, help="simulated seconds a seed")
    parser.add_argument("--jobs", type=int, default=2, help="processes")
    parser.add_argument("--budget", type=float, help="stop after so many seconds of real time")
    parser.add_argument("--without", choices=sorted(MUTANTS), metavar="MUTANT", help="run a mutant: see --mutants")
    parser.add_argument("--mutants", action="store_true", help="run the mutants, and show what detects each (slow)")
    parser.add_argument("--lines", type=int, default=80, help="lines of trace to show of a failure")
    parser.add_argument("--whole-trace", action="store_true", help="print the whole trace, even if the seed passes")
    options = parser.parse_args(arguments)
    if options.mutants:
        missing = False
        for line in table([options.without] if options.without else list(MUTANTS), options.jobs):
            print(line, flush=True)
            missing |= line.endswith("| not found |")
        return int(missing)
    began = time.monotonic()
    results: list[Result] = []
    settings = {
        "nodes": options.nodes, "changing": options.changing, "seconds": options.seconds, "without": options.without,
        "keep_trace": None if options.whole_trace else 400, "connected": options.connected, "aimed": options.aimed,
        "busy": options.busy,
    }  # fmt: skip
    for result in run_seeds(range(options.start, options.start + options.seeds), options.jobs, **settings):
        results.append(result)
        if result.violation is not None:
            print(show(result, 1 << 60 if options.whole_trace else options.lines))
            break
        if options.whole_trace:
            print(*result.trace, sep="\n")
        if options.budget is not None and time.monotonic() - began > options.budget:
            break
    print(summary(results, time.monotonic() - began))
    return int(any(result.violation is not None for result in results))


if __name__ == "__main__":
    sys.exit(main())
