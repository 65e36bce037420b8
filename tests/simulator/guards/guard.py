"""`Guard`, and the functions that register guards and take them out."""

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
