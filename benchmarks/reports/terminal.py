"""Formats all figures of a benchmark for a terminal, within 120 columns."""

import textwrap
from typing import NamedTuple

from benchmarks.reports.results import Result, Row

WIDTH = 120


class Line(NamedTuple):
    """A line of a table: the texts that say what was measured, and the formatted figures by their names."""

    labels: list[str]
    figures: dict[str, str]


def number(value: float) -> str:
    """Format a number with about three digits."""
    if value >= 1000:
        return f"{value:,.0f}"
    if value == int(value):
        return str(int(value))
    if value < 0.01:
        return f"{value:.2g}"
    return f"{value:.{3 if value < 1 else 2 if value < 10 else 1 if value < 100 else 0}f}"


def cell(value: str | int) -> str:
    return f"{value:,}" if isinstance(value, int) else value


def labels_of(row: Row) -> list[str]:
    return [row.system, *map(cell, row.case.values())]


def aligned(head: list[str], lines: list[Line], names: list[str]) -> list[str]:
    """Return a table of the figures with these names. Lines that have none of them are left out."""
    cells = [[*head, *names]]
    for labels, figures in lines:
        if any(name in figures for name in names):
            cells.append([*labels, *(figures.get(name, "") for name in names)])
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    sides = "<" * len(head) + ">" * len(names)
    pattern = "".join(f"  {{:{side}{width}}}" for side, width in zip(sides, widths, strict=True))
    return [pattern.format(*texts).rstrip() for texts in cells]


def tables(head: list[str], lines: list[Line]) -> list[str]:
    """Return these lines as one table, or as several if their figures don't fit side by side."""
    groups: list[list[str]] = []
    for name in dict.fromkeys(name for line in lines for name in line.figures):
        if groups and max(map(len, aligned(head, lines, [*groups[-1], name]))) <= WIDTH:
            groups[-1].append(name)
        else:
            groups.append([name])
    return ["\n".join(aligned(head, lines, names)) for names in groups]


def figure_tables(rows: list[Row]) -> list[str]:
    lines = [Line(labels_of(row), {name: number(value) for name, value in row.figures.items()}) for row in rows]
    return tables(["system", *rows[0].case], lines)


def ratio_tables(result: Result, rows: list[Row]) -> list[str]:
    """Return the ratios of replidict's figures, with a line for each system that a row is compared with."""
    lines = []
    for row in rows:
        for system, ratios in result.ratios(row).items():
            figures = {name: f"{number(ratio)}x" for name, ratio in ratios.items()}
            lines.append(Line([*labels_of(row), system], figures))
    return tables(["system", *rows[0].case, "divided by"], lines)


def remarks(result: Result, width: int) -> list[str]:
    """Return the notes and caveats of a result, and why it has failed."""
    texts = [f"- {note}" for note in (*result.notes, *result.caveats)]
    if result.failed:
        texts.append(f"FAILED: {result.failed}")
    return [textwrap.fill(text, width, initial_indent="  ", subsequent_indent="    ") for text in texts]


def plain(result: Result) -> str:
    """Format a result for a terminal."""
    parts = [f"{result.name}: {result.title} ({result.seconds:.1f} s)"]
    for rows in result.tables():
        parts += figure_tables(rows)
        parts += ratio_tables(result, rows)
    parts.append("\n".join(remarks(result, WIDTH)))
    return "\n\n".join(parts).rstrip()
