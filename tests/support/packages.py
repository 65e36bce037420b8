"""Tells somebody who runs pytest without make how to install what the tests need."""

import shlex
import sys
import tomllib
from pathlib import Path


def how_to_install() -> str:
    """Return the commands for the running Python. They upgrade pip first, because older ones lack `--group`."""
    settings = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    extras = ",".join(settings["project"]["optional-dependencies"])
    pip = f"{shlex.quote(sys.executable)} -m pip install -c constraints.txt"
    return (
        "A package is missing. Run `make test` in the project's folder: it installs the packages into .venv, and runs "
        "the quick tests. `make test-slow` does the same for the slow tests.\n"
        "To install the packages of the quick tests for this Python instead, run:\n"
        f"    {pip} pip && {pip} --group test -e '.[serve,archive]'\n"
        "For the other tests, also run:\n"
        f"    {pip} --group dev -e '.[{extras}]'"
    )
