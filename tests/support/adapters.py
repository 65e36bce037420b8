"""A fixture for tests of adapters that open their own dict."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from replidict.contrib.opened import close_all


@pytest.fixture(autouse=True)
def close_dicts() -> Iterator[None]:
    """Close what the adapters of the test have opened."""
    yield
    close_all()
