"""A test that hangs fails, and shows what every thread was doing."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

HANGS = """
import threading
import pytest

def hang():
    threading.Thread(target=waits_beside, daemon=True).start()
    threading.Event().wait()

def waits_beside():
    threading.Event().wait()

@pytest.fixture
def hanging_teardown():
    yield
    hang()

def test_call():
    hang()

def test_teardown(hanging_teardown):
    assert False
"""


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("name", ["test_call", "test_teardown"])
def test_a_hanging_test_fails_with_all_stacks(tmp_path, pytestconfig, name):
    """A test that hangs is ended after the time limit, and the output shows the stacks of all threads. That also holds
    if a failed test hangs in its teardown."""
    assert float(pytestconfig.getini("faulthandler_timeout")) > 0
    (tmp_path / "test_hangs.py").write_text(HANGS)
    options = ["-c", "pyproject.toml", "-o", "faulthandler_timeout=2", "--disable-plugin-autoload"]
    command = [sys.executable, "-m", "pytest", *options, "-p", "tests.conftest", f"{tmp_path}/test_hangs.py::{name}"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120)
    assert done.returncode == 1
    assert " in hang\n" in done.stderr and " in waits_beside\n" in done.stderr
