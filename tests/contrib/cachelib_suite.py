"""Runs cachelib's own tests of caches on `ReplidictCache`. `test_cachelib.py` copies this file to an empty
directory and runs it there, with cachelib's tests on the path."""

from collections.abc import Iterator
from typing import Any

import pytest
from clear import ClearTests  # type: ignore[import-not-found]
from common import CommonTests  # type: ignore[import-not-found]
from delete_many_with_prefix import DeleteManyWithPrefixTests  # type: ignore[import-not-found]
from has import HasTests  # type: ignore[import-not-found]
from serializer import SerializerTests  # type: ignore[import-not-found]
from test_simple_cache import TestSimpleCache as Simple  # type: ignore[import-not-found]

from replidict import Options, ReplicatedDict
from replidict.contrib.cachelib import ReplidictCache


@pytest.fixture(scope="module")
def d(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ReplicatedDict[str, Any]]:
    options = Options(durability="process")
    with ReplicatedDict[str, Any](tmp_path_factory.mktemp("data"), share=True, copy=False, options=options) as d:
        yield d


@pytest.fixture(autouse=True, params=["plain", "pickle"])
def cache_factory(request: pytest.FixtureRequest, d: ReplicatedDict[str, Any]) -> None:
    def factory(_: object, key_prefix: str = "", **arguments: Any) -> ReplidictCache:
        d.clear()
        return ReplidictCache(d, prefix=key_prefix, pickle=request.param == "pickle", **arguments)

    request.cls.cache_factory = factory


class TestReplidictCache(CommonTests, HasTests, ClearTests, SerializerTests, DeleteManyWithPrefixTests):  # type: ignore[misc]
    """The tests for all caches, and those of `SimpleCache` that don't depend on its internals."""

    test_add_on_expired_key_succeeds = Simple.test_add_on_expired_key_succeeds
    test_has_on_expired_key_returns_false = Simple.test_has_on_expired_key_returns_false
    test_delete_nonexistent_returns_false = Simple.test_delete_nonexistent_returns_false
    test_concurrent_inc_is_consistent = Simple.test_concurrent_inc_is_consistent
    test_concurrent_add_only_one_winner = Simple.test_concurrent_add_only_one_winner


del Simple
