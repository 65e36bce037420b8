"""Fixtures for the simulator's tests."""

import pytest

from tests.simulator.connected import ConnectedProcess
from tests.support.clusters import HALF_OF_THE_KEYS


@pytest.fixture(params=["full", pytest.param("partial", marks=pytest.mark.slow), "none"])
def any_copy(request, monkeypatch):
    """Run a test with each kind of copy, in the connected processes that are not given one."""
    prefixes = {"full": None, "partial": tuple(HALF_OF_THE_KEYS), "none": ()}[request.param]
    monkeypatch.setattr(ConnectedProcess, "default_copy", prefixes)
