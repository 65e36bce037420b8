"""Draws the latency and throughput of writes by number of threads, for all systems on three nodes."""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any

FORMATS = (".svg", ".png")


def missing() -> str | None:
    """Return why no picture can be drawn, or None if one can."""
    if find_spec("matplotlib") is None:
        return "no picture: matplotlib is not installed (pip install --group picture)"
    return None


def draw(writes: dict[str, Any], path: Path) -> None:
    """Draw the saved result of `writes` to `path`, whose suffix selects the format."""
    matplotlib = import_module("matplotlib")
    matplotlib.use("Agg")
    plots = import_module("matplotlib.pyplot")
    lines: dict[tuple[str, str], list[tuple[int, float, float]]] = {}
    for row in writes["rows"]:
        case = row["case"]
        figures = row["figures"]
        if case["nodes"] == 3 and "p50 ms" in figures:
            point = (case["threads"], median(figures["p50 ms"]), median(figures["per s"]))
            lines.setdefault((row["system"], case["at"]), []).append(point)
    lines = {name: points for name, points in lines.items() if len(points) > 1}  # bare replication has one point
    figure, (latency, rate) = plots.subplots(1, 2, figsize=(11, 4.8), layout="constrained")
    colours = {system: f"C{number}" for number, system in enumerate(dict.fromkeys(system for system, _ in lines))}
    for (system, place), points in lines.items():
        style = {"color": colours[system], "linestyle": "-" if place == "leader" else "--", "marker": "o"}
        threads_axis = [each[0] for each in points]
        latency.plot(threads_axis, [each[1] for each in points], label=f"{system}, {place}", **style)
        rate.plot(threads_axis, [each[2] for each in points], label=f"{system}, {place}", **style)
    for axes, title, unit in ((latency, "Median latency", "ms"), (rate, "Throughput", "writes/s")):
        axes.set_xscale("log", base=2)
        axes.set_yscale("log")
        axes.set_xticks(sorted({each[0] for points in lines.values() for each in points}))
        axes.xaxis.set_major_formatter(lambda value, _: f"{value:g}")
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:g}")
        axes.yaxis.set_minor_formatter(lambda value, _: f"{value:g}" if f"{value:.0e}"[0] in "25" else "")
        axes.set_title(f"{title}, three nodes")
        axes.set_xlabel("threads")
        axes.set_ylabel(unit)
        axes.grid(True, alpha=0.3)
    figure.legend(*rate.get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False)
    figure.savefig(path)
    plots.close(figure)
