"""Draws the latency and throughput of writes by number of threads, on the leader of three nodes."""

from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.reports.page import TABLES, figures_of

FORMATS = (".svg", ".png")
THREADS = (1, 16, 64)


def missing() -> str | None:
    """Return why no picture can be drawn, or None if one can."""
    if find_spec("matplotlib") is None:
        return "no picture: matplotlib is not installed (pip install --group picture)"
    return None


def points(writes: dict[str, Any], column: dict[str, Any], figure: str) -> dict[int, list[float]]:
    """Return the rounds of a figure by number of threads, for a column of the page's table of writes."""
    found = {}
    for threads in THREADS:
        selector = {"write": "plain", "at": "leader", "threads": threads, "figure": figure}
        if figures := figures_of(writes, selector | column):
            found[threads] = figures[figure]
    return found


def draw(writes: dict[str, Any], path: Path) -> None:
    """Draw the saved result of `writes` to `path`, whose suffix selects the format."""
    matplotlib = import_module("matplotlib")
    matplotlib.use("Agg")
    plots = import_module("matplotlib.pyplot")
    figure, (latency, rate) = plots.subplots(1, 2, figsize=(11, 4.8), layout="constrained")
    for number, (label, column) in enumerate(TABLES["write-rate"]["columns"].items()):
        for axes, name in ((latency, "p50 ms"), (rate, "per s")):
            if found := points(writes, column, name):
                medians = [median(rounds) for rounds in found.values()]
                lowest = [min(rounds) for rounds in found.values()]
                highest = [max(rounds) for rounds in found.values()]
                axes.plot(list(found), medians, label=label, color=f"C{number}", marker="o")
                axes.fill_between(list(found), lowest, highest, color=f"C{number}", alpha=0.12, linewidth=0)
    for axes, title, unit in ((latency, "Median latency", "ms"), (rate, "Throughput", "writes/s")):
        axes.set_xscale("log", base=2)
        axes.set_yscale("log")
        axes.set_xticks(THREADS)
        axes.xaxis.set_major_formatter(lambda value, _: f"{value:g}")
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:g}")
        axes.yaxis.set_minor_formatter(lambda value, _: f"{value:g}" if f"{value:.0e}"[0] in "25" else "")
        axes.set_title(f"{title}, on the leader of three nodes")
        axes.set_xlabel("writes in flight")
        axes.set_ylabel(unit)
        axes.grid(True, alpha=0.3)
    figure.legend(*rate.get_legend_handles_labels(), loc="outside lower center", ncols=5, frameon=False)
    # Without random ids and a date, the same figures give the same file.
    with matplotlib.rc_context({"svg.hashsalt": "replidict"}):
        figure.savefig(path, metadata={"Date": None})
    plots.close(figure)
