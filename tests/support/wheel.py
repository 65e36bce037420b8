"""The files that the wheel installs."""

import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]


def files_from_outside() -> dict[str, Path]:
    """Return the files that don't come from the package's folder, by their paths in the wheel."""
    wheel = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    return {target: ROOT / source for source, target in wheel["force-include"].items()}
