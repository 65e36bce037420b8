"""Helpers for tests of adapters."""

import asyncio
import time
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from replidict.contrib import django
from replidict.contrib.key_value import ReplidictStore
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


def key_value_cache(d, **arguments):
    """The store for py-key-value, with the methods of a cache."""
    store = ReplidictStore(d, **arguments)
    return SimpleNamespace(
        get=lambda key: (asyncio.run(store.get(key)) or {}).get("value"),
        set=lambda key, value, timeout: asyncio.run(store.put(key, {"value": value}, ttl=timeout or None)),
        delete=lambda key: asyncio.run(store.delete(key)),
        clear=lambda: asyncio.run(store.destroy()),
    )
