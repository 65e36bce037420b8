"""The functions, tests, mutants and messages that the manual's tables cite exist."""

import ast
import re
import subprocess
import sys

import pytest

from tests.simulator.mutants import MUTANTS
from tests.support.serving import ROOT


def cited(page: str, heading: str) -> list[str]:
    """Return the code spans in one column of the tables of a page that have this column."""
    tables = re.findall(r"(?:^\|.*\n)+", (ROOT / "docs" / page).read_text(), re.MULTILINE)
    spans = []
    for table in tables:
        headings, _, *rows = ([cell.strip() for cell in line.split("|")] for line in table.splitlines())
        if heading in headings:
            spans += [span for row in rows for span in re.findall(r"`(.+?)`", row[headings.index(heading)])]
    assert spans
    return spans


def is_defined(name: str) -> bool:
    """Whether `path::function` or `path::Class.method` exists."""
    path, qualified_name = name.split("::")
    node = ast.parse((ROOT / path).read_text())
    for part in qualified_name.split("."):
        node = next((child for child in node.body if getattr(child, "name", None) == part), None)
        if node is None:
            return False
    return True


@pytest.mark.parametrize(
    ("page", "heading", "folder"),
    [
        ("internals/design.md", "Test", "tests"),
        ("internals/raft.md", "Test", "tests"),
        ("internals/raft.md", "Function", "replidict"),
        ("internals/design.md", "Functions", "replidict"),
    ],
)
def test_cited_functions_exist(page, heading, folder):
    """Each function or test that a table of the manual cites is defined in the file that the table names."""
    assert [name for name in cited(page, heading) if not is_defined(f"{folder}/{name}")] == []


def test_ci_runs_the_tests_of_the_guarantees():
    """Each test in the table of failures has a case outside the exhaustive tier. A scenario must belong to a mutant,
    because `test_a_story_ends_well` runs those."""
    names = {f"tests/{name}" for name in cited("internals/design.md", "Test")}
    scenarios = {mutant.scenario.__name__ for mutant in MUTANTS.values() if mutant.scenario}
    tests = {name for name in names if name.partition("::")[2] not in scenarios}
    command = [sys.executable, "-m", "pytest", "--collect-only", "-m", "not exhaustive", *tests]
    collected = subprocess.check_output(command, cwd=ROOT, text=True)
    assert tests - {line.partition("[")[0] for line in collected.splitlines()} == set()


def test_the_files_that_the_design_names_exist():
    """Each Python file that the design names is in the package or the repository."""
    paths = re.findall(r"`([\w/]+\.py)`", (ROOT / "docs/internals/design.md").read_text())
    assert [path for path in paths if not (ROOT / "replidict" / path).exists() and not (ROOT / path).exists()] == []


def test_a_missing_function_is_noticed():
    """`is_defined` is false for a method that only another class in the same file has."""
    assert not is_defined("replidict/raft/leader_death.py::LeaderDeath.see_term")


def test_cited_mutants_exist():
    """The simulator knows each mutant of the Raft table."""
    assert [name for name in cited("internals/raft.md", "Mutant") if name not in MUTANTS] == []


@pytest.mark.slow
def test_the_runbook_quotes_real_messages():
    """Each message in the index of symptoms is part of a string in the package, and not only of a docstring."""
    strings = []
    for path in (ROOT / "replidict").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        strings += [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    text = "\n".join(strings)
    assert [quote for quote in cited("operations/runbook.md", "The error or the log says") if quote not in text] == []
