"""Fixtures for all tests, and the check that no test leaves anything behind."""

from __future__ import annotations

import faulthandler
import gc
import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from math import inf
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from replidict import ReplicatedDict
from replidict.storage import write_ahead_log
from tests.support.clusters import KINDS, KINDS_BY_SPEED, QUICK, Dict, Opener, alone, opener
from tests.support.descriptors import open_descriptors, opened_since
from tests.support.wire import Certificates
from tests.support.wire_nets import Net, a_net

# Property tests are seeded, and don't depend on the machine's speed. `--hypothesis-profile=random` tries new examples.
settings.register_profile("random", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("seeded", settings.get_profile("random"), derandomize=True, database=None)
settings.load_profile("seeded")


STDERR = pytest.StashKey[int]()

LONG_FILES = [
    "compat/test_upgrade.py", "docs/test_console_examples.py", "storage/test_interrupted_writes.py",
    "docs/test_deploy.py", "api/test_typing.py", "node/sharing/test_frozen.py", "docs/", "chaos/",
    "node/test_process_faults.py", "node/test_crashes.py", "contrib/test_celery_failover.py", "contrib/celery/",
    "contrib/test_patroni_failover.py", "node/sharing/test_share_servers.py", "contrib/test_cached_site.py",
    "contrib/test_tooz.py", "compat/", "api/test_cost_of_calls.py", "storage/test_damaged_member.py",
]  # fmt: skip
"""Files and folders below `tests/` that take much longer than their number of tests suggests."""


def pytest_configure(config: pytest.Config) -> None:
    """Let Ctrl-C raise `KeyboardInterrupt`, because some tests send it. Programs that a shell has started in the
    background ignore it."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    config.stash[STDERR] = os.dup(2)  # output is not being captured now
    config.add_cleanup(lambda: os.close(config.stash[STDERR]))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Pause garbage collection while modules are imported, which makes many objects and little garbage."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Apply the marks `needs_copy` and `mostly_slow` before `-m` selects tests, and order the tests afterwards."""
    items[:] = filter(has_the_copy_it_needs, items)
    mark_later_cases_as_slow(items)
    yield
    if hasattr(config, "workerinput"):
        put_long_files_first(items)


def mark_later_cases_as_slow(items: list[pytest.Item]) -> None:
    """Of each test with the mark `mostly_slow`, leave only one case for `make test`."""
    seen = set()
    for item in items:
        if item.get_closest_marker("mostly_slow") and not item.get_closest_marker("slow"):
            test = item.nodeid.partition("[")[0]
            if test in seen:
                item.add_marker("slow")
            seen.add(test)


def put_long_files_first(items: list[pytest.Item]) -> None:
    """Sort the tests so that no worker is left alone with a long file at the end."""
    sizes = Counter(item.path for item in items)

    def rank(item: pytest.Item) -> tuple[int, int, Path]:
        listed = (number for number, name in enumerate(LONG_FILES) if item.nodeid.startswith(f"tests/{name}"))
        return next(listed, len(LONG_FILES)), -sizes[item.path], item.path

    items.sort(key=rank)


def has_the_copy_it_needs(item: pytest.Item) -> bool:
    """Whether a test is for the kind of dict that it has been given, according to its mark `needs_copy`."""
    mark = item.get_closest_marker("needs_copy")
    callspec = getattr(item, "callspec", None)
    if mark is None or callspec is None:
        return True
    assert mark.args, "say why"
    lacking = ("-none",) if mark.kwargs.get("part_will_do") else ("-none", "-part")
    return not any(type(each) is str and each in KINDS and each.endswith(lacking) for each in callspec.params.values())


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Limit the time of a failed test's teardown. pytest lifts the limit at a failure, for the sake of debuggers."""
    seconds = float(node.config.getini("faulthandler_timeout"))
    if seconds and isinstance(node, pytest.Item) and not node.config.getoption("usepdb"):
        faulthandler.dump_traceback_later(seconds, file=node.config.stash[STDERR], exit=True)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Show the hints that tests have left although they passed."""
    for report in terminalreporter.getreports("passed"):
        if hint := dict(report.user_properties).get("hint"):
            terminalreporter.write_line(f"{report.location[0]}: {hint}")


@pytest.fixture(autouse=True, scope="module")
def quick_collections() -> None:
    """Exclude everything that exists before a module's first test from garbage collection, which runs after each test.
    Otherwise, it would get slower with every import, cache and report."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def no_blame_on_pauses() -> Iterator[None]:
    """Keep error messages from naming a pause of this process as the cause. Tests match the message of the fault that
    they inject, and a pause on a busy machine would replace it."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("replidict.runtime.pauses.SHORTEST", inf)
        yield


@pytest.fixture(autouse=True)
def no_leaks() -> Iterator[None]:
    """Check that a test leaves no thread and no file descriptor behind."""
    threads = set(threading.enumerate())
    descriptors = open_descriptors()
    yield
    deadline = time.monotonic() + 60
    while True:
        gc.collect()
        left = set(threading.enumerate()) - threads, opened_since(descriptors)
        if not any(left) or time.monotonic() > deadline:
            break
        time.sleep(0.01)
    assert not any(left), f"left behind: {left}"


@pytest.fixture
def cached_checksums(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compute each checksum of a write-ahead log only once, in a test that opens many copies of the same log."""
    monkeypatch.setattr(write_ahead_log, "_checksum", lru_cache(4096)(write_ahead_log._checksum))


@pytest.fixture
def d(tmp_path: Path) -> Iterator[Dict]:
    """An empty dict without a network. A module that needs content overrides this fixture: `def d(d): ...`."""
    with ReplicatedDict(tmp_path / "d", options=QUICK, timeout=60.0) as opened:
        yield opened


@pytest.fixture(params=KINDS)
def open_dict(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Opener]:
    """A function that opens a dict, for a test that opens or closes it itself. The test runs with each kind of dict."""
    with opener(tmp_path / "d", request.param, options=QUICK, timeout=60.0) as function:
        yield function


@pytest.fixture(params=KINDS_BY_SPEED)
def any_dict(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Dict]:
    """Like `d`, but the test runs with each kind of dict."""
    with alone(tmp_path / "d", request.param, options=QUICK, timeout=60.0) as opened:
        yield opened


@pytest.fixture(scope="module", params=KINDS_BY_SPEED)
def dict_of_module(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Dict]:
    """A dict that the tests of a module share. They run with each kind of dict."""
    with alone(tmp_path_factory.mktemp("alone") / "n", request.param, options=QUICK, timeout=60.0) as opened:
        opened.submit("k", 0).result()  # starts the threads that would otherwise count as a test's leak
        del opened["k"]
        yield opened


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture
def net(certificates: Certificates, caplog: pytest.LogCaptureFixture) -> Iterator[Net]:
    with a_net(certificates, caplog) as net:
        yield net
