"""Helpers for tests of adapters."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from replidict.contrib import django
from replidict.contrib.opened import close_all


@pytest.fixture(autouse=True)
def close_dicts() -> Iterator[None]:
    """Close what the adapters of the test have opened."""
    yield
    close_all()


@pytest.fixture
def downtime(monkeypatch):
    """A function that advances the wall clock but not the cluster's, as a reboot of all machines does."""

    def advance(seconds):
        monkeypatch.setattr(time, "time", lambda before=time.time: before() + seconds)

    return advance


def django_cache(d, **options):
    """A cache for Django that uses the open dict `d`."""

    class Cache(django.ReplidictCache):
        _dict = d

    return Cache("anywhere", {"OPTIONS": options})
