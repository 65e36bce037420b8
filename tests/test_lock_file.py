"""`constraints.txt` pins every package that the Makefile installs. `make lock` brings it up to date."""

import re
import tomllib
from itertools import chain
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
LINES = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]
PIN = re.compile(r"([a-z0-9-]+)==([\w.]+)( ; [^/]+)?")
UNLOCKED_GROUPS = {"bench", "picture"}


def test_it_has_only_versions():
    """Each line of constraints.txt only pins a version. The address of an index or a local path would tie the file to
    the machine that made it."""
    assert [line for line in LINES if not PIN.fullmatch(line)] == []


def test_every_dependency_is_pinned_to_an_allowed_version():
    """Every dependency in pyproject.toml is pinned in constraints.txt to a version that it allows. This fails if
    pyproject.toml was changed without `make lock`."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    groups = [group for name, group in settings["dependency-groups"].items() if name not in UNLOCKED_GROUPS]
    listed = chain(settings["project"]["dependencies"], *settings["project"]["optional-dependencies"].values(), *groups)
    versions = dict(PIN.fullmatch(line).group(1, 2) for line in LINES)
    for requirement in (Requirement(each) for each in listed if isinstance(each, str)):
        version = versions.get(canonicalize_name(requirement.name))
        assert version and version in requirement.specifier, f"{requirement} is not locked: run `make lock`"
