"""Formats all figures of a benchmark for a terminal."""

from __future__ import annotations

from benchmarks.results import Result, Row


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


def table(result: Result, rows: list[Row]) -> list[list[str]]:
    """Return the head and the rows of a table: system, case, figures and ratios."""
    figures = list(dict.fromkeys(name for row in rows for name in row.figures))
    ratios = [
        f"{figure} / {system}"
        for figure in result.compare
        for system in result.against
        if any(f"{figure} / {system}" in result.ratios(row) for row in rows)
    ]

    def line(row: Row) -> list[str]:
        ratio = result.ratios(row) if ratios else {}
        return [
            row.system,
            *(cell(value) for value in row.case.values()),
            *(number(row.figures[name]) if name in row.figures else "" for name in figures),
            *(f"{number(ratio[name])}x" if name in ratio else "" for name in ratios),
        ]

    return [["system", *rows[0].case, *figures, *ratios], *(line(row) for row in rows)]


def plain(result: Result) -> str:
    """Format a result for a terminal."""
    lines = [f"{result.name}: {result.title} ({result.seconds:.1f} s)"]
    for rows in result.tables():
        cells = table(result, rows)
        widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
        left = 1 + len(rows[0].case)
        for line in cells:
            texts = [
                each.ljust(width) if column < left else each.rjust(width)
                for column, (each, width) in enumerate(zip(line, widths, strict=True))
            ]
            lines.append("  " + "  ".join(texts).rstrip())
    lines += [f"  - {note}" for note in (*result.notes, *result.caveats)]
    if result.failed:
        lines.append(f"  FAILED: {result.failed}")
    return "\n".join(lines)
