"""Finds CPython's own tests, which many builds of Python leave out."""

from glob import glob

import pytest

MISSING = "this Python comes without its own tests"


def import_cpython_tests(name):
    """Import a module of this Python's package `test`, or else that of the system's. Skip if neither has it."""
    package = pytest.importorskip("test", reason=MISSING)
    package.__path__ += sorted(glob("/usr/lib/python3.*/test"), reverse=True)
    return pytest.importorskip(f"test.{name}", reason=MISSING)
