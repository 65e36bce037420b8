"""Reads the `Options` of a node from the command line."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import fields
from difflib import get_close_matches
from typing import Any, get_args, get_type_hints

import click
from click.core import ParameterSource

from replidict.command.options import bytes_of
from replidict.options import Options

_PARSERS: dict[type, click.ParamType[Any]] = {bool: click.BOOL, int: click.INT, float: click.FLOAT}


def options_of(flags: dict[str, Any], assignments: Iterable[str]) -> Options:
    """Combine the flags that are named after options with the arguments of `--option`. Raises `click.UsageError` or
    `ValueError` if one is invalid, or if they contradict each other."""
    source_of = click.get_current_context().get_parameter_source
    given = {name: value for name, value in flags.items() if source_of(name) is ParameterSource.COMMANDLINE}
    for assignment in assignments:
        try:
            name, value = _parse(assignment)
        except click.BadParameter as error:
            raise click.UsageError(f"--option {assignment!r}: {error.message}") from None
        if name in given and given[name] != value:
            raise click.UsageError(f"{name} is given twice, as {given[name]!r} and as {value!r}: leave one out")
        given[name] = value
    return Options(**flags | given)


def _parse(assignment: str) -> tuple[str, object]:
    name, _, text = (part.strip() for part in assignment.partition("="))
    name = name.replace("-", "_")
    if not text:
        raise click.BadParameter("write NAME=VALUE, as in lease_reads=true")
    if name not in (names := [field.name for field in fields(Options)]):
        similar = get_close_matches(name.lower(), names, 1)
        advice = f"Did you mean {similar[0]}?" if similar else f"The options are {', '.join(names)}"
        raise click.BadParameter(f"there is no such option. {advice}")
    annotation = get_type_hints(Options)[name]
    kind, *others = get_args(annotation) or [annotation]
    if type(None) in others and text.lower() == "none":
        return name, None
    return name, bytes_of(text) if "_bytes" in name else _PARSERS.get(kind, click.STRING)(text)
