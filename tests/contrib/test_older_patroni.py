"""The tests of Patroni's store, with the older of the two series that the launchers accept."""

import os
import subprocess
import sys

import pytest

from replidict.contrib.patroni_launchers import TESTED
from tests.contrib.foreign_suites import OLDER_PATRONI
from tests.support.serving import ROOT

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.skipif(not OLDER_PATRONI.exists(), reason="the older Patroni is not here: make foreign-suites"),
]


def python(*arguments):
    """Run Python with the older Patroni, and return its output. It must succeed."""
    environment = os.environ | {"PYTHONPATH": str(OLDER_PATRONI)}
    done = subprocess.run([sys.executable, *arguments], cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("file", ["test_patroni.py", "test_patroni_failover.py"])
def test_the_older_series_passes_the_same_tests(file):
    """That includes a switchover and a failover with real PostgreSQL."""
    assert python("-c", "from patroni.version import __version__; print(__version__)").startswith(f"{TESTED[0]}.")
    summary = python("-m", "pytest", "-rs", f"tests/contrib/{file}")
    if "SKIPPED" in summary:
        pytest.skip(summary)
