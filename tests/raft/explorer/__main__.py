"""Tries every order of events in some cases, and prints a shortest trace of the first violation."""

import argparse
import sys
import time

from replidict.testing.simulator.loop import Violation
from tests.raft.explorer.cases import CASES, QUICK_CASES
from tests.raft.explorer.search import Incomplete, explore
from tests.simulator.mutants import MUTANTS, without


def report(name: str) -> bool:
    """Search one case, and print the result. Returns whether the case has passed."""
    began = time.process_time()
    try:
        states = explore(CASES[name])
    except (Violation, Incomplete) as failure:
        trace = getattr(failure, "__notes__", [])
        print(f"The case {name} has failed.", *trace, failure, sep="\n")
        return False
    print(f"{name:20} {states:9,} states {time.process_time() - began:6.1f} s", flush=True)
    return True


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.raft.explorer", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"only these of {', '.join(CASES)}")
    parser.add_argument("--deep", action="store_true", help="search all cases, not only the quick ones")
    parser.add_argument("--without", choices=sorted(MUTANTS), metavar="MUTANT", help="run a mutant of the simulator")
    options = parser.parse_args(arguments)
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"{min(unknown)} is not one of {', '.join(CASES)}")
    names = options.cases or (CASES if options.deep else QUICK_CASES)
    with without(options.without):
        return 0 if all(map(report, names)) else 1


if __name__ == "__main__":
    sys.exit(main())
