"""The results of a benchmark: rows of figures, and notes."""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

ANY = "-"
"""A value in a case that says: the figures don't depend on this, so the row can be compared with all values."""


@dataclass(frozen=True)
class Note:
    """A remark below the table."""

    text: str


@dataclass(frozen=True)
class Row:
    """The figures of one system in one case. The name of a figure ends with its unit."""

    system: str
    case: dict[str, str | int]
    figures: dict[str, float]

    @property
    def identity(self) -> tuple[object, ...]:
        """Equal for rows that repeat the same measurement."""
        return (self.system, *self.case.items())


@dataclass
class Result:
    """The rows of a benchmark. Each figure is the median of its rounds."""

    name: str
    title: str
    compare: tuple[str, ...]
    against: tuple[str, ...]
    rows: list[Row] = field(default_factory=list)
    runs: list[list[Row]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    seconds: float = 0.0
    failed: str | None = None

    def ratios(self, row: Row) -> dict[str, float]:
        """Return the ratios of a row's figures to those of other systems in the same case. Only rows of replidict have
        any."""
        if not row.system.startswith("replidict"):
            return {}
        found: dict[str, float] = {}
        for figure in self.compare:
            for system in self.against:
                for other in self.rows:
                    if other.system == system != row.system and matches(other.case, row.case):
                        theirs, ours = other.figures.get(figure), row.figures.get(figure)
                        if theirs and ours is not None:
                            found[f"{figure} / {system}"] = ours / theirs
        return found

    def tables(self) -> list[list[Row]]:
        """Group the rows into tables. Rows are in the same table if their cases have the same columns."""
        groups: dict[tuple[str, ...], list[Row]] = {}
        for row in self.rows:
            groups.setdefault(tuple(row.case), []).append(row)
        return list(groups.values())

    def as_json(self) -> dict[str, Any]:
        """Return the result as it is written to the JSON file."""
        return {
            "title": self.title,
            "seconds": round(self.seconds, 3),
            "failed": self.failed,
            "notes": self.notes,
            "rows": [
                {
                    "system": row.system,
                    "case": row.case,
                    "figures": row.figures,
                    "ratios": self.ratios(row),
                    "runs": [each.figures for each in run] if len(run) > 1 else [],
                }
                for row, run in zip(self.rows, self.runs, strict=True)
            ],
        }


def matches(case: dict[str, str | int], wanted: dict[str, str | int]) -> bool:
    """Whether each value in `case` is the same in `wanted`, or `ANY` in one of them."""
    return all(value == ANY or wanted.get(name) in (value, ANY) for name, value in case.items())


def medians(rows: Iterable[Row]) -> tuple[list[Row], list[list[Row]]]:
    """Merge the rows of several rounds into one for each system and case, with the median of each figure. Also returns
    the rows that each of them was made from."""
    groups: dict[tuple[object, ...], list[Row]] = {}
    for row in rows:
        groups.setdefault(row.identity, []).append(row)
    merged = [
        Row(
            group[0].system,
            group[0].case,
            {
                name: statistics.median(row.figures[name] for row in group if name in row.figures)
                for name in dict.fromkeys(name for row in group for name in row.figures)
            },
        )
        for group in groups.values()
    ]
    return merged, list(groups.values())
