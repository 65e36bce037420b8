"""Formats the table of `make bench`, which fits 80 columns."""

from dataclasses import replace

from benchmarks.reports.page import number
from benchmarks.reports.results import Result
from benchmarks.reports.terminal import remarks

WIDTH = 80
LINE = "{:42}{:>9}{:>17}{:>12}"


def latency_table(result: Result) -> str:
    """Format the result of `latency`. Its note says what was measured, and the name of a row's case is the
    heading above it."""
    lines = [*result.notes, ""]
    columns = ["median", "99th percentile", "per second"]
    for rows in result.tables():
        [heading] = rows[0].case
        lines.append(LINE.format(heading, *columns).rstrip())
        columns = ["", "", ""]  # only the first heading names them
        for row in rows:
            median = f"{number(row.figures['p50 ms'])} ms"
            tail = f"{number(row.figures['p99 ms'])} ms"
            rate = number(row.figures["per s"])
            lines.append(LINE.format(f"  {row.case[heading]}", median, tail, rate))
        lines.append("")
    lines += remarks(replace(result, notes=[]), WIDTH)
    lines.append("To measure your own cluster: replidict bench --node HOST:PORT")
    return "\n".join(lines)
