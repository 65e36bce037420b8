"""Finds the files that a container engine gives to deploy/Containerfile, so that they can be checked without one."""

from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import PurePosixPath

from tests.support.serving import ROOT


def in_context(names: Iterable[str]) -> list[str]:
    """Return the paths that .dockerignore lets through. The last rule that matches a path or one of its parents
    decides."""
    rules = [line for line in (ROOT / ".dockerignore").read_text().splitlines() if line and not line.startswith("#")]

    def is_copied(path: PurePosixPath) -> bool:
        parts = [str(each) for each in (path, *path.parents[:-1])]
        matching = [rule for rule in rules if any(fnmatchcase(part, rule.removeprefix("!")) for part in parts)]
        return not matching or matching[-1].startswith("!")

    return [name for name in names if is_copied(PurePosixPath(name))]
