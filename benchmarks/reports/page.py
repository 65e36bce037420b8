"""Fills the tables of docs/reference/benchmarks.md and benchmarks/RESULTS.md with saved results.

The text of these pages is written by hand. Whatever stands between `<!-- table: NAME -->` and `<!-- end -->` is
replaced by the table that `tables.toml` defines under that name. The name `machine` stands for the hardware and the
software.
"""

import re
import tomllib
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.reports.results import Saved
from benchmarks.support.processes import ROOT

SUMMARY = ROOT / "docs/reference/benchmarks.md"
DETAILS = ROOT / "benchmarks" / "RESULTS.md"
PAGES = (SUMMARY, DETAILS)
PICTURE = ROOT / "docs/reference/benchmarks.svg"
RESULTS = ROOT / "benchmarks" / "results.json"
TABLES: dict[str, dict[str, Any]] = tomllib.loads(Path(__file__).with_name("tables.toml").read_text(encoding="utf-8"))

MISSING = "n/a"
COMBINE: dict[str, Any] = {"median": median, "max": max, "sum": sum}
DIRECTIVES = {"benchmark", "figure", "in brackets", "unit", "rounds", "range", "divided by"}
"""The keys of a selector that are not compared with a row's case."""


def number(value: float) -> str:
    """Format a number with two significant digits. More would only show noise."""
    rounded = float(f"{value:.2g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 10 or value == int(value) else f"{rounded:#.2g}"


def figures_of(result: dict[str, Any], selector: dict[str, Any]) -> dict[str, list[float]] | None:
    """Return the figures of the row that a selector picks, or None if it was not measured. If the selector has
    `"best of"`, the system with the best median is picked."""
    figure = selector["figure"]
    if "best of" in selector:
        common = {name: value for name, value in selector.items() if name != "best of"}
        candidates = [figures_of(result, common | {"system": system}) for system in selector["best of"]]
        measured = [each for each in candidates if each]
        best = max if figure.endswith(("per s", "/s")) else min
        return best(measured, key=lambda figures: median(figures[figure])) if measured else None
    case = {name: value for name, value in selector.items() if name not in DIRECTIVES}
    found = [
        row["figures"]
        for row in result["rows"]
        if figure in row["figures"] and case.items() <= {"system": row["system"], **row["case"]}.items()
    ]
    if len(found) > 1:
        raise ValueError(f"{selector} matches {len(found)} rows")
    return found[0] if found else None


def cell(result: dict[str, Any], selector: dict[str, Any]) -> str:
    """Format the figure that a selector picks; see `tables.toml`."""
    figures = figures_of(result, selector)
    if figures is None:
        return MISSING
    combine = COMBINE[selector.get("rounds", "median")]
    rounds = figures[selector["figure"]]
    if "divided by" in selector:
        base = figures_of(result, selector | {"system": selector["divided by"]})
        return number(combine(rounds) / combine(base[selector["figure"]])) if base else MISSING
    text = number(combine(rounds)) + str(selector.get("unit", ""))
    if second := selector.get("in brackets"):
        text += f" ({number(combine(figures[second]))})"
    if selector.get("range"):
        text += f"<br><small>{number(min(rounds))} to {number(max(rounds))}</small>"
    return text


def source(results: Saved) -> str:
    """Return the line below a table that says where its figures come from. Similar runs share one command."""
    runs: dict[tuple[str, str], list[str]] = {}
    for name, result in results.items():
        about = result["about"]
        rounds = "one round" if about["runs"] == 1 else f"{about['runs']} rounds"
        details = f"{rounds}, replidict {about['versions']['replidict']}, {about['date'][:10]}"
        runs.setdefault((" --quick" if about["quick"] else "", details), []).append(name)
    parts = (f"`python -m benchmarks {' '.join(names)}{flag}`, {details}" for (flag, details), names in runs.items())
    return f"<small>{'; '.join(parts)}</small>"


def benchmarks_of(layout: dict[str, Any]) -> dict[str, str]:
    """Return the name of the benchmark for each row of a table."""
    return {label: row.get("benchmark") or layout["benchmark"] for label, row in layout["rows"].items()}


def shown_benchmarks() -> set[str]:
    """Return the names of the benchmarks that have figures on a page."""
    return {name for layout in TABLES.values() for name in benchmarks_of(layout).values()}


def table(layout: dict[str, Any], saved: Saved) -> str:
    """Return a table, its source, and anything that went wrong while it was measured."""
    names = benchmarks_of(layout)
    columns = layout["columns"]
    if missing := sorted(set(names.values()) - saved.keys()):
        return f"Not measured yet. Run `python -m benchmarks {' '.join(missing)}`."
    results = {name: saved[name] for name in names.values()}
    lines = [f"| {' | '.join([layout['corner'], *columns])} |", f"|---|{'--:|' * len(columns)}"]
    for label, row in layout["rows"].items():
        cells = (cell(results[names[label]], layout.get("all", {}) | row | column) for column in columns.values())
        lines.append(f"| {' | '.join([label, *cells])} |")
    lines += ["", source(results)]
    caveats = [each for result in results.values() for each in result["caveats"]]
    remarks = [f"Note: {each}." for each in caveats]
    if any(result["failed"] for result in results.values()):
        remarks.append("**This benchmark failed**, so its figures are incomplete. The saved results have the error.")
    return "\n\n".join(["\n".join(lines), *remarks])


def machine(saved: Saved) -> str:
    """Describe the hardware and the software. If the benchmarks differ in them, say which ran where."""
    groups: dict[str, list[str]] = {}
    for name, result in saved.items():
        about = result["about"]
        versions = ", ".join(f"{program} {version}" for program, version in about["versions"].items())
        lines = [
            f"- Machine: {about['processor']}, {about['cpus']} CPUs, {about['memory GiB']} GiB of memory, "
            f"{about['system']}, {about['file system']}",
            f"- Software: {versions}",
            *(f"- {each}" for each in about["left out"]),
        ]
        groups.setdefault("\n".join(lines), []).append(f"`{name}`")
    if len(groups) == 1:
        return next(iter(groups))
    return "\n\n".join(f"For {', '.join(names)}:\n\n{text}" for text, names in groups.items())


def render(page: str, saved: Saved) -> str:
    """Return the page with all of its tables replaced."""
    shown = {name: result for name, result in saved.items() if name in shown_benchmarks()}

    def replacement(found: re.Match[str]) -> str:
        text = machine(shown) if found[1] == "machine" else table(TABLES[found[1]], shown)
        return f"<!-- table: {found[1]} -->\n\n{text}\n\n<!-- end -->"

    return re.sub(r"<!-- table: (\S+) -->.*?<!-- end -->", replacement, page, flags=re.DOTALL)
