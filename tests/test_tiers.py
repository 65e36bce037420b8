"""What pytest runs, and what it says if a package is missing or a test has failed."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]

TIERS = """
import pytest

def test_quick(): ...

@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("case", [1, 2])
def test_slow(case): ...
"""

FAILS_AND_LEAKS = """
import os

def test_fails():
    os.pipe()
    assert False
"""


@pytest.fixture
def run_pytest(tmp_path):
    """A function that runs pytest with this project's settings on one module of tests, and returns the output."""
    shutil.copytree(ROOT / "tests/support", tmp_path / "tests/support")
    for name in ("pyproject.toml", "tests/__init__.py", "tests/conftest.py"):
        shutil.copy(ROOT / name, tmp_path / name)

    def run(source, *arguments):
        (tmp_path / "tests/test_it.py").write_text(source)
        command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--color=no", *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        return done.stdout + done.stderr

    return run


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], ["test_quick"]),
        (["-m", "slow and not exhaustive"], ["test_slow[1]"]),
        (["tests/test_it.py"], ["test_quick", "test_slow[1]", "test_slow[2]"]),
        (["--last-failed"], ["test_quick"]),
    ],
)
def test_the_command_selects_the_tier(run_pytest, arguments, expected):
    """Plain pytest runs the quick tests, a mark selects a tier, and a path selects all of its tests."""
    lines = run_pytest(TIERS, "--collect-only", *arguments).splitlines()
    assert [line.partition("::")[2] for line in lines if "::" in line] == expected


def test_a_quick_run_does_not_import_a_slow_module(run_pytest):
    """A run of the slow tier does."""
    source = "import pytest\npytestmark = pytest.mark.slow\n1 / 0"
    assert "no tests ran" in run_pytest(source)
    assert "ZeroDivisionError" in run_pytest(source, "-m", "slow")


def test_a_failed_slow_test_can_be_repeated(run_pytest):
    """`--last-failed` finds a test in any tier."""
    failing = TIERS.replace("(case): ...", "(case): assert case == 2")
    run_pytest(failing, "-m", "slow")
    assert "1 failed" in run_pytest(failing, "--last-failed")


@pytest.mark.parametrize("package", ["hypothesis", "diskcache"])
def test_a_missing_package_gives_the_command_that_installs_it(run_pytest, tmp_path, package):
    """This holds for a package that conftest.py imports, and for one that only a test module does."""
    (tmp_path / f"{package}.py").write_text("import a_missing_package")
    output = run_pytest(f"import {package}")
    assert "`make test`" in output
    assert "--group test -e '.[serve,archive]'" in output


def test_a_failed_test_is_not_checked_for_leaks(run_pytest):
    """The check would wait a minute for what the test has left open, and then add an error."""
    assert "1 failed in" in run_pytest(FAILS_AND_LEAKS)
