"""Typed values are stored as in 0.4.0."""

import os
import subprocess
import sys

import pytest

from tests.compat import typed_values
from tests.compat.old_release import ROOT, sources


def stored_by(release):
    command = [sys.executable, typed_values.__file__, str(release)]
    printed = subprocess.check_output(command, text=True, env=os.environ | {"PYTHONHASHSEED": "0"}, timeout=300)
    return set(printed.splitlines())


@pytest.mark.exhaustive
def test_what_was_stored_correctly_is_stored_as_the_same_bytes():
    """Typed values that release 0.4.0 stored correctly are stored as the same bytes by this release, and are read back
    unchanged without a warning."""
    before = stored_by(sources("0.4.0"))
    assert len(before) > 50 and not before - stored_by(ROOT)
