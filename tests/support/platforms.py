"""Marks for the tests that need something which only Linux has."""

from __future__ import annotations

import sys

import pytest


def needs_linux(reason: str) -> pytest.MarkDecorator:
    """Skip a test on other systems. `reason` says what they lack."""
    return pytest.mark.skipif(sys.platform != "linux", reason=f"needs Linux: {reason}")


needs_many_loopbacks = needs_linux("the addresses after 127.0.0.1")
needs_full_device = needs_linux("/dev/full")
