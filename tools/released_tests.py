"""Runs an earlier release's own tests of the public API and the examples against the present code.

    python -m tools.released_tests 3.1.0 [PATH ...]

The tests' imports are mapped to the present modules, and the adaptations in `released_tests.toml` are applied. A test
that fails runs again with warnings allowed. The command fails if it still fails, unless that file explains why.
"""

import argparse
import ast
import importlib
import importlib.util
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from functools import cache
from pathlib import Path
from typing import Any

from tests.compat.old_release import COMMITS, ROOT

PARTS = ["tests", "docs", "examples", "stubs", "README.md", "pyproject.toml"]
PUBLIC = [
    "tests/api", "tests/aio", "tests/http", "tests/contrib", "tests/testing", "tests/command", "tests/cli",
    "tests/operations", "tests/calls", "tests/schedules", "tests/docs/test_pages.py",
    "tests/docs/test_console_examples.py", "tests/docs/test_copy_store.py", "tests/docs/test_demo.py",
    "tests/docs/test_notes_service.py", "tests/docs/test_order_service.py", "tests/docs/test_state_machine_example.py",
]  # fmt: skip
"""The tests of what programs use, and of the examples. No release has all of these paths."""

EXPLAINED = Path(__file__).with_suffix(".toml")


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=ROOT)


def module_of(path: str) -> str:
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def moved_modules(commit: str) -> dict[str, str]:
    """Return the present name of each module that has moved since this commit."""
    renames = git("diff", "--name-status", "--find-renames=20%", "--diff-filter=R", commit, "--", "replidict/*.py")
    pairs = (line.split("\t")[1:] for line in renames.decode().splitlines())
    return {module_of(old): module_of(successor(old, new)) for old, new in pairs if not old.endswith("__init__.py")}


def added_modules(commit: str) -> set[str]:
    paths = git("diff", "--name-only", "--no-renames", "--diff-filter=A", commit, "--", "replidict/*.py")
    return {module_of(path) for path in paths.decode().splitlines()}


def successor(old: str, most_similar: str) -> str:
    """Of a module that has been split, Git finds the largest part. Prefer the part that has kept the name."""
    namesake = Path(most_similar).with_name(Path(old).name)
    return namesake.as_posix() if (ROOT / namesake).exists() else most_similar


@cache
def definitions() -> dict[str, list[str]]:
    """Return the present modules that define each name."""
    found: dict[str, list[str]] = {}
    for path in (ROOT / "replidict").rglob("*.py"):
        for name in re.findall(r"^(?:class |def |(?=\w+(?::.*)? = ))(\w+)", path.read_text(), re.MULTILINE):
            found.setdefault(name, []).append(module_of(path.relative_to(ROOT).as_posix()))
    return found


def can_import(module: str, name: str) -> bool:
    try:
        return hasattr(importlib.import_module(module), name) or bool(importlib.import_module(f"{module}.{name}"))
    except ImportError:
        return False


def mapped_import(module: str, alias: ast.alias, moved: dict[str, str]) -> str:
    """Return a statement for one name of `from module import ...`. If an internal name is gone, it gets a placeholder,
    so that only the tests that use it fail."""
    known_as = alias.asname or alias.name
    if submodule := moved.get(f"{module}.{alias.name}"):
        return f"import {submodule} as {known_as}"
    for home in (module, *definitions().get(alias.name, ())):
        if can_import(home, alias.name):
            return f"from {home} import {alias.name} as {known_as}"
    return f"{known_as} = type('{alias.name} is gone', (), {{}})"


def with_split_modules(source: str, added: set[str]) -> str:
    """Redirect `module.NAME` and `setattr(module, "NAME", ...)` if the name has moved to an added module of the same
    folder, and import that module."""
    for statement, package, modules in re.findall(r"^(from (replidict\.\w+) import )([\w, ]+)$", source, re.MULTILINE):
        siblings = {module for module in added if module.rpartition(".")[0] == package}
        uses = re.findall(rf'\b({modules.replace(", ", "|")})(\.|, ")(\w+)', source)
        for module, separator, name in sorted(set(uses)):
            homes = [home for home in definitions().get(name, ()) if home in siblings]
            if len(homes) == 1 and not can_import(f"{package}.{module}", name):
                sibling = homes[0].rpartition(".")[2]
                source = re.sub(rf"\b{module}(?={re.escape(separator)}{name}\b)", sibling, source)
                source = source.replace(statement, f"{statement}{sibling}, ", 1)
    return source


def mapped(source: str, moved: dict[str, str], added: set[str]) -> str:
    """Return the source with the present names of internal modules, in imports and in strings."""
    present = {module: module for module in added} | moved  # an adaptation may name a module that is new
    names = "|".join(map(re.escape, sorted(present, key=len, reverse=True)))
    source = re.sub(rf"\b({names})\b", lambda name: present.get(name[0], ""), source)
    source = with_split_modules(source, added)
    lines = source.split("\n")
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("replidict."):
            statements = [mapped_import(node.module, alias, moved) for alias in node.names]
            padding = [""] * (node.end_lineno - node.lineno)  # keeps the line numbers
            lines[node.lineno - 1 : node.end_lineno] = [" " * node.col_offset + "; ".join(statements), *padding]
    return "\n".join(lines)


def entries(table: str, release: str) -> list[dict[str, Any]]:
    return [entry for entry in tomllib.loads(EXPLAINED.read_text()).get(table, []) if release in entry["releases"]]


def adapt(release: str, tree: Path) -> None:
    """Make the replacements that let tests get past a listed break or a renamed internal to their own subject."""
    for entry in entries("adaptation", release):
        for file in entry["files"]:
            source, count = re.subn(entry["old"], entry["new"], (tree / file).read_text())
            if not count:
                raise SystemExit(f"{file} has no {entry['old']!r}: correct that adaptation in {EXPLAINED.name}")
            (tree / file).write_text(source)


def unpack(release: str, tree: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(git("archive", COMMITS[release], *PARTS))) as tar:
        tar.extractall(tree)
    adapt(release, tree)
    moved = moved_modules(COMMITS[release])
    added = added_modules(COMMITS[release])
    for path in (tree / "tests").rglob("*.py"):
        path.write_text(mapped(path.read_text(), moved, added))
    # A test that fails in its set-up leaves files open, and the check for leaks would wait a minute for each.
    conftest = tree / "tests" / "conftest.py"
    conftest.write_text(conftest.read_text().replace("(autouse=True)\ndef no_leaks", "\ndef no_leaks"))
    for name in (".venv", "replidict"):
        (tree / name).symlink_to(ROOT / name)


def costliest_tier(tree: Path) -> str:
    """Return the mark of the tests to leave out. Since 1.0.0, those of the command and the adapters are `slow`."""
    return "exhaustive" if '"exhaustive:' in (tree / "pyproject.toml").read_text() else "slow"


def failures(tree: Path, *arguments: str) -> set[str]:
    """Run pytest, and return the ids of the tests that have failed."""
    command = [sys.executable, "-m", "pytest", "-m", f"not {costliest_tier(tree)}", "--continue-on-collection-errors"]
    command += ["--tb=short", "--numprocesses=3", "--dist=loadfile", *arguments]
    environment = os.environ | {"PYTHONPATH": str(tree)}  # child processes must import the release's helpers, too
    status = subprocess.run(command, cwd=tree, env=environment, check=False).returncode
    if status not in (0, 1):
        raise SystemExit(f"pytest could not run the tests, and exited with {status}")
    return set(json.loads((tree / ".pytest_cache/v/cache/lastfailed").read_text())) if status else set()


def matches(test: str, pattern: str) -> bool:
    """Only `*` is a wildcard. `fnmatch` would take the brackets around a case for a set of characters."""
    literals = map(re.escape, pattern.split("*"))
    return re.fullmatch(".*".join(literals), test) is not None


def is_explained(test: str, release: str) -> bool:
    patterns = [pattern for entry in entries("failure", release) for pattern in entry["tests"]]
    return any(matches(test, pattern) for pattern in patterns)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.released_tests", description=__doc__.partition("\n")[0])
    parser.add_argument("release", choices=COMMITS)
    parser.add_argument("paths", nargs="*", default=PUBLIC, help="only these files or folders of the release's tests")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="replidict-released-") as folder:
        tree = Path(folder)
        unpack(options.release, tree)
        paths = [path for path in options.paths if (tree / path).exists()]
        if options.paths is not PUBLIC and (missing := set(options.paths) - set(paths)):
            parser.error(f"release {options.release} has no {min(missing)}")
        failed_at_first = failures(tree, *paths)
        # The tests turn warnings into errors, but a new warning is allowed.
        failed = failures(tree, "--last-failed", "-Wdefault::UserWarning", *paths) if failed_at_first else set()
    print("Passed when run again with warnings allowed:", *sorted(failed_at_first - failed), sep="\n  ")
    unexplained = sorted(test for test in failed if not is_explained(test, options.release))
    summary = f"{len(failed)} tests failed, of which {EXPLAINED.name} doesn't explain {len(unexplained)}"
    print(summary, *unexplained, sep="\n  ")
    return bool(unexplained)


if __name__ == "__main__":
    sys.exit(main())
