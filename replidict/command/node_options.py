"""Reads the `Options` of a node from the command line."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches
from typing import Any

import click
from click.core import ParameterSource

from replidict.options import OPTION_TYPES, Options, parse_option


def options_of(flags: dict[str, Any], assignments: Iterable[str]) -> Options:
    """Combine the flags that are named after options with the arguments of `--option`. Raises `click.UsageError` or
    `ValueError` if one is invalid, or if they contradict each other."""
    source_of = click.get_current_context().get_parameter_source
    given = {name: value for name, value in flags.items() if source_of(name) is ParameterSource.COMMANDLINE}
    for assignment in assignments:
        try:
            name, value = _parse(assignment)
        except ValueError as error:
            raise click.UsageError(f"--option {assignment!r}: {error}") from None
        if name in given and given[name] != value:
            raise click.UsageError(f"{name} is given twice, as {given[name]!r} and as {value!r}: leave one out")
        given[name] = value
    return Options(**flags | given)


def _parse(assignment: str) -> tuple[str, object]:
    name, _, text = (part.strip() for part in assignment.partition("="))
    name = name.replace("-", "_")
    if not text:
        raise ValueError("write NAME=VALUE, as in lease_reads=true")
    if name not in OPTION_TYPES:
        similar = get_close_matches(name.lower(), OPTION_TYPES, 1)
        advice = f"Did you mean {similar[0]}?" if similar else f"The options are {', '.join(OPTION_TYPES)}"
        raise ValueError(f"there is no such option. {advice}")
    return name, parse_option(name, text)
