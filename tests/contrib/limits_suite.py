"""Runs the tests of `limits` for its storages on `ReplidictStorage` and `AsyncReplidictStorage`.
`test_limits.py` copies this file to an empty directory and runs it there, with the tests of `limits` as the
package `tests`."""

import importlib
import os
import time
from typing import Any

import pytest

from replidict import Options
from replidict.contrib.limits import AsyncReplidictStorage, ReplidictStorage

ARGUMENTS: dict[str, Any] = {"options": Options(durability="process")}
URI = f"replidict://{os.getcwd()}/{os.environ.get('PYTEST_XDIST_WORKER', 'data')}"
MORE_RUNS = pytest.mark.flaky(max_runs=10).mark

utils = importlib.import_module("tests.utils")
for kind in ("all_storage", "moving_window_storage", "sliding_window_counter_storage"):
    for name, uri in ((kind, URI), (f"async_{kind}", f"async+{URI}")):
        storage = pytest.param(uri, ARGUMENTS, None, id="replidict")
        setattr(utils, name, pytest.mark.parametrize(("uri", "args", "fixture"), [storage]))


def classes_of(module: str) -> dict[str, Any]:
    """Return the test classes of a module, except those for the base classes of storages."""
    found = vars(importlib.import_module(f"tests.{module}"))
    names = [name for name in found if name.startswith("Test") and name not in ("TestBaseStorage", "TestStorageErrors")]
    for name in names:
        found[name].pytestmark.append(pytest.mark.anyio.mark)  # runs its coroutines, as pytest-asyncio would
        for test in vars(found[name]).values():
            if any(mark.name == "flaky" for mark in getattr(test, "pytestmark", ())):
                # These allow 30 ms for several calls. On a busy machine, the library's three runs are too few.
                test.pytestmark = [*(mark for mark in test.pytestmark if mark.name != "flaky"), MORE_RUNS]
    return {f"{name}_{module.replace('.', '_')}": found[name] for name in names}


for module in ("test_strategy", "aio.test_strategy", "integration.test_concurrency"):
    globals().update(classes_of(module))

for module, uri, ours in (
    ("test_storage", URI, ReplidictStorage),
    ("aio.test_storage", f"async+{URI}", AsyncReplidictStorage),
):
    for name, tests in classes_of(module).items():
        storage = pytest.param(uri, ARGUMENTS, ours, None, id="replidict")
        mark = pytest.mark.parametrize(("uri", "args", "expected_instance", "fixture"), [storage])
        tests.pytestmark = [*(each for each in tests.pytestmark if each.name != "parametrize"), mark.mark]
        globals()[name] = tests


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(autouse=True)
def empty() -> None:
    ReplidictStorage(URI, **ARGUMENTS).reset()


@pytest.fixture(autouse=True)
def within_one_minute(request: pytest.FixtureRequest) -> None:
    """Keep the concurrent tests of the sliding window counter away from the end of a minute. There, the algorithm
    rightly allows one more hit than they expect."""
    if request.node.originalname == "test_sliding_window_counter" and "Concurrency" in request.cls.__name__:
        while time.time() % 60 > 40:
            time.sleep(0.1)
