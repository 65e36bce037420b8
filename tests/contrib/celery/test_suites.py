"""kombu's own tests, and a part of Celery's. `celery_suite.py` runs all of Celery's, beside Redis."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.contrib.celery.celery_suite import outcomes
from tests.contrib.foreign_suites import folder_with_tests_of
from tests.support.namespaces import IN_NAMESPACES, skip_without_namespaces
from tests.support.serving import ROOT

pytestmark = pytest.mark.exhaustive

CHOSEN = (
    "test_nested_chain_group or chord_counting or test_nested_chord_group or replaced_nested_chord or add_to_chord or "
    "add_chord_to_chord or chord_in_chords or chord_header_child_replaced or test_error_propagates_to_chord_from"
)
"""The tests that depend most on the backend, and not on timing."""


def test_the_mixins_of_kombu(tmp_path):
    """kombu's own integration tests, the ones that it runs with Redis, pass with this transport."""
    skip_without_namespaces()
    shutil.copy(Path(__file__).with_name("kombu_suite.py"), tmp_path / "test_suite.py")
    variables = {"PYTHONPATH": f"{folder_with_tests_of('kombu')}:{ROOT}", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    tests = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "flaky.flaky_pytest_plugin",
        f"--basetemp={tmp_path}/data",
        "test_suite.py",
    ]
    command = [*IN_NAMESPACES, "sh", "-c", 'ip link set lo up && "$@"', "sh", *tests]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True, timeout=400
    )
    assert done.returncode == 0 and int(re.findall(r"(\d+) passed", done.stdout)[-1]) >= 25, done.stdout + done.stderr


@pytest.mark.skipif(not shutil.which("redis-server"), reason="Celery's tests keep their notes in redis-server")
def test_the_canvas_tests_of_celery(tmp_path):
    """A selection of Celery's own canvas tests passes with this backend, including those that normally run only with
    Redis."""
    skip_without_namespaces()
    found = list(outcomes("replidict", tmp_path, "-k", CHOSEN, timeout=500).values())
    assert "failed" not in found and found.count("passed") >= 15, (tmp_path / "log").read_text()
