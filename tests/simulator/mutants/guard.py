"""`Guard`, and the functions that register guards and take them out.

To add a guard, write a function that yields what to replace, and with what:

    @guard("5.2", 25)  # the rule that it keeps, and within how many seeds its absence is found
    def one_vote_a_term() -> Replacements:
        "A node votes twice in a term: two lead it."
        yield the_class, "the_method", without_the_check

If the seeds don't find it, write a story, and pass it as `scenario=`. To see what finds it, run
`python -m tests.simulator --guards --without one-vote-a-term`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest import mock

from replidict.options import Options
from tests.simulator.scenarios import Scenario

Replacements = Iterator[tuple[Any, str, Any]]


@dataclass(frozen=True)
class Guard:
    """A guard, and how to take it out."""

    name: str
    row: str
    prevents: str
    within: int
    remove: Callable[[], Replacements]
    scenario: Scenario | None = None
    nodes: int = 3  # number of nodes in the scenario
    changing: bool = False  # whether the members change in the seeds


GUARDS: dict[str, Guard] = {}
STORY_OPTIONS = Options(lease_reads=True)


def guard(
    row: str, within: int = 0, scenario: Scenario | None = None, nodes: int = 3, *, changing: bool = False
) -> Callable[[Callable[[], Replacements]], Callable[[], Replacements]]:
    """Register a guard under the name of the function. If it has a scenario, that must notice when the guard is
    missing."""

    def register(remove: Callable[[], Replacements]) -> Callable[[], Replacements]:
        name = remove.__name__.replace("_", "-")
        assert remove.__doc__ is not None
        GUARDS[name] = Guard(name, row, " ".join(remove.__doc__.split()), within, remove, scenario, nodes, changing)
        return remove

    return register


@contextmanager
def without(name: str | None) -> Iterator[None]:
    """Take a guard out for a while. If `name` is None, all guards stay."""
    with ExitStack() as stack:
        if name is not None:
            for owner, attribute, replacement in GUARDS[name].remove():
                stack.enter_context(mock.patch.object(owner, attribute, replacement))
        yield
