"""Formats results: a table for each benchmark, and a page of Markdown for all."""

from __future__ import annotations

from typing import Any

from benchmarks.results import ANY, Result, Row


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


def table(result: Result, rows: list[Row], compared: bool = True) -> list[list[str]]:
    """Return the head and the rows of a table: system, case, figures and ratios."""
    figures = list(dict.fromkeys(name for row in rows for name in row.figures))
    ratios = [
        f"{figure} / {system}"
        for figure in (result.compare if compared else ())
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
    lines += [f"  - {note}" for note in result.notes]
    if result.failed:
        lines.append(f"  FAILED: {result.failed}")
    return "\n".join(lines)


INSIDE = (
    "floor",
    "anatomy",
    "catchup",
    "join",
    "durability",
    "modes",
    "busy",
    "flask",
    "connect",
    "prefixes",
    "shrink",
)
"""Benchmarks that are shown in a terminal, but not on the page of Markdown. Other pages of docs/ cite some of them."""

UNTOLD = ("p99", "max", "CPU", "lag", "payload", "mean")
"""Tables that compare systems leave out the figures that begin with these words. The report for a terminal has them."""


def brief(row: Row) -> str:
    """Format a row as one cell: the median, the 99th percentile in brackets, the rate, and any other figures."""
    texts = []
    for name, value in row.figures.items():
        if name.startswith("p50 "):
            slow = row.figures.get(name.replace("p50", "p99"))
            texts.append(number(value) + ("" if slow is None else f" ({number(slow)})"))
        elif name.endswith("per s"):
            texts.append(f"{number(value)}/s")
        elif name.endswith(" %"):
            texts.append(f"{number(value)}% {name[:-2]}")
        elif not name.startswith(UNTOLD):
            texts.append(f"{number(value)} {name.split()[-1]}")
    return ", ".join(texts)


def can_be_brief(row: Row) -> bool:
    """Whether the figures of this row can be understood without their names."""
    return len(row.figures) == 1 or all(
        name.startswith(("p50 ms", "p50 us", *UNTOLD)) or name.endswith(("per s", " %")) for name in row.figures
    )


def side_by_side(rows: list[Row]) -> list[list[str]]:
    """Return the head and the rows of a table that has a row for each case and a column for each system."""
    names = [name for name in rows[0].case if name == "at" or len({row.case[name] for row in rows}) > 1]
    systems = list(dict.fromkeys(row.system for row in rows))
    cells = {(tuple(row.case[name] for name in names), row.system): brief(row) for row in rows}
    cases = dict.fromkeys(case for case, _ in cells)
    return [
        [*names, *systems],
        *([*map(cell, case), *(cells.get((case, system), "") for system in systems)] for case in cases),
    ]


def for_a_page(result: Result, rows: list[Row]) -> list[list[list[str]]]:
    """Return tables that fit a page. If the systems were measured in the same cases, each system has a column;
    otherwise each figure has one."""
    parts: dict[object, list[Row]] = {}
    for row in rows:
        if row.case.get("nodes") != ANY:
            parts.setdefault(row.case.get("nodes") if "at" in row.case else None, []).append(row)
    tables = []
    for part in parts.values():
        cases = {tuple(row.case.values()) for row in part}
        if len(cases) > 1 and len(part) > 1.2 * len(cases) and all(map(can_be_brief, part)):
            tables.append(side_by_side(part))
        else:
            head, *body = table(result, part, compared=False)
            telling = [len(body) == 1 or len({line[column] for line in body}) > 1 for column in range(len(head))]
            kept = [column for column, name in enumerate(head) if telling[column] and not name.startswith("max ")]
            tables.append([[line[column] for column in kept] for line in (head, *body)])
    return tables


HOW_TO_READ = """\
`0.802 (2.52), 1,115/s` means: half of the calls took up to 0.802 ms, 99 in 100 up to 2.52 ms, and there were 1,115 a
second. `benchmarks/results.txt` has all figures, also the longest call, the processor time and ratios.

Every node is a process of its own on loopback, and all share the machine, so compare the systems rather than trust
the figures. `raft` is hashicorp/raft. `stock` is PySyncObj as it comes, which does not sync to disk; the others do,
unless a table says otherwise. `replicated, nothing else` is the least that a write needs: three processes in Python
that pass it on and commit it. The callers are threads in the process of the leader or of a follower; those of etcd
are in a process of their own, in Python by gRPC.""".splitlines()


def markdown(results: list[Result], about: dict[str, Any], picture: str | None = None) -> str:
    """Format all results as a page of Markdown, which begins with the machine."""
    versions = ", ".join(f"{name} {version}" for name, version in about["versions"].items())
    rounds = "of one round" if about["runs"] == 1 else f"medians of {about['runs']} rounds"
    lines = [
        "# Benchmarks",
        "",
        f"Made by `{about['command']}` on {about['date'][:10]}. Figures are {rounds}, in one sitting.",
        "",
        f"- Machine: {about['processor']}, {about['cpus']} CPUs, {about['memory GiB']} GiB, {about['system']}, "
        f"files on {about['file system']}",
        f"- Versions: {versions}",
        *(f"- {each}" for each in about["left out"]),
        "",
        *HOW_TO_READ,
    ]
    if picture:
        lines += ["", f"![Latency and throughput of writes, by threads]({picture})"]
    for result in results:
        if result.name in INSIDE and not result.failed:
            continue
        lines += ["", f"## {result.title}"]
        notes = [note for note in result.notes if not note.startswith(UNTOLD)]
        for rows in result.tables():
            for head, *body in for_a_page(result, rows):
                lines += ["", "| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
                lines += ["| " + " | ".join(line) + " |" for line in body]
                if "p50 us" in rows[0].figures.keys() - head:
                    notes.insert(0, "times in microseconds")
        if notes or result.failed:
            lines += ["", *(f"- {note}" for note in notes)]
            lines += [f"- **Failed**: {result.failed}"] if result.failed else []
    return "\n".join(lines) + "\n"
