"""`Mutant`, and the functions that register mutants and apply them.

To add a mutant, write a function that yields what to replace, and with what:

    @mutant("5.2", 25)  # the rule that it keeps, and within how many seeds its absence is found
    def one_vote_a_term() -> Replacements:
        "A node votes twice in a term: two lead it."
        yield the_class, "the_method", without_the_check

If the seeds don't find it, write a story, and pass it as `scenario=`. To see what finds it, run
`python -m tests.simulator --mutants --without one-vote-a-term`.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest import mock

from replidict.options import Options
from tests.simulator.scenarios.basics import Scenario

type Replacements = Iterator[tuple[Any, str, Any]]


@dataclass(frozen=True)
class Mutant:
    """The package with one safety rule removed. It is named after that rule."""

    name: str
    row: str
    prevents: str
    within: int
    remove: Callable[[], Replacements]
    scenario: Scenario | None = None
    nodes: int = 3  # number of nodes in the scenario
    changing: bool = False  # whether the members change in the seeds
    connected: bool = False  # whether the clients of the seeds are in connected processes


MUTANTS: dict[str, Mutant] = {}
STORY_OPTIONS = Options(lease_reads=True, snapshot_retain=0)
"""Stories run without a history unless they are about it, because it would hold back the compaction that many need."""


def mutant(
    row: str, within: int = 0, scenario: Scenario | None = None, nodes: int = 3, *, changing: bool = False,
    connected: bool = False,
) -> Callable[[Callable[[], Replacements]], Callable[[], Replacements]]:  # fmt: skip
    """Register a mutant under the name of the function. If it has a scenario, that scenario must detect it."""

    def register(remove: Callable[[], Replacements]) -> Callable[[], Replacements]:
        name = remove.__name__.replace("_", "-")
        assert remove.__doc__ is not None
        prevents = " ".join(remove.__doc__.split())
        MUTANTS[name] = Mutant(name, row, prevents, within, remove, scenario, nodes, changing, connected)
        return remove

    return register


@contextmanager
def without(name: str | None) -> Iterator[None]:
    """Apply a mutant for the length of a `with` block. If `name` is None, nothing changes."""
    with ExitStack() as stack:
        if name is not None:
            for owner, attribute, replacement in MUTANTS[name].remove():
                stack.enter_context(mock.patch.object(owner, attribute, replacement))
        yield
