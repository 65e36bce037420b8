"""The results of a benchmark: rows of figures and notes, and the JSON file that keeps them."""

import json
import re
import statistics
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

ANY = "-"
"""A value in a case that says: the figures don't depend on this, so the row can be compared with all values."""


@dataclass(frozen=True)
class Note:
    """A remark below the table."""

    text: str


class Caveat(Note):
    """A remark that the figures of this run must not be published without, such as that some calls failed.

    It is shown below the table, so the text of an error belongs in a `Note`.
    """


@dataclass(frozen=True)
class Step:
    """What a benchmark begins now. It is shown as progress, and is not a part of the result."""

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
    compare: tuple[str, ...] = ()
    against: tuple[str, ...] = ()
    rows: list[Row] = field(default_factory=list)
    runs: list[list[Row]] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    caveats: list[str] = field(default_factory=list)
    seconds: float = 0.0
    failed: str | None = None
    about: dict[str, Any] = field(default_factory=dict)
    """The machine, the software, the date, and the number of rounds."""

    def ratios(self, row: Row) -> dict[str, dict[str, float]]:
        """Return the ratios of a row's figures to those of other systems in the same case, by system and figure. Only
        rows of replidict have any."""
        if not row.system.startswith("replidict"):
            return {}
        found: dict[str, dict[str, float]] = {}
        for other in self.rows:
            if other.system in self.against and other.system != row.system and matches(other.case, row.case):
                for figure in self.compare:
                    theirs = other.figures.get(figure)
                    ours = row.figures.get(figure)
                    if theirs and ours is not None:
                        found.setdefault(other.system, {})[figure] = ours / theirs
        return found

    def tables(self) -> list[list[Row]]:
        """Group the rows into tables. Rows are in the same table if their cases have the same columns."""
        groups: dict[tuple[str, ...], list[Row]] = {}
        for row in self.rows:
            groups.setdefault(tuple(row.case), []).append(row)
        return list(groups.values())

    def as_json(self) -> dict[str, Any]:
        """Return the result as it is written to the JSON file. Each figure is a list of all its measurements."""
        return {
            "title": self.title,
            "about": self.about,
            "seconds": round(self.seconds),
            "failed": self.failed,
            "notes": self.notes,
            "caveats": self.caveats,
            "rows": [
                {
                    "system": row.system,
                    "case": row.case,
                    "figures": {
                        name: [float(f"{each.figures[name]:.4g}") for each in run if name in each.figures]
                        for name in row.figures
                    },
                }
                for row, run in zip(self.rows, self.runs, strict=True)
            ],
        }


type Saved = dict[str, dict[str, Any]]
"""The content of a JSON file: `Result.as_json()` of each benchmark, by its name."""


def load(file: Path) -> Saved:
    """Return the results in a file, or none if it doesn't exist yet."""
    saved: Saved = json.loads(file.read_text()) if file.exists() else {}
    return saved


def has_results(file: Path) -> bool:
    """Whether an existing file looks like one that `save` has written."""
    try:
        saved = json.loads(file.read_bytes())
    except ValueError:
        return False
    return isinstance(saved, dict) and all(isinstance(each, dict) and "rows" in each for each in saved.values())


def save(saved: Saved, file: Path) -> None:
    """Write results to a file, with the measurements of each figure on one line."""
    text = re.sub(r"\[\n([-+.,\de\s]+)\]", lambda found: f"[{' '.join(found[1].split())}]", json.dumps(saved, indent=1))
    file.write_text(text + "\n")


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
