"""Fixtures for all tests, and the check that no test leaves anything behind."""

import faulthandler
import gc
import os
import re
import signal
import threading
import time
from collections.abc import Iterator
from functools import lru_cache
from math import inf
from pathlib import Path

import pytest

from tests.support.packages import how_to_install

try:
    from hypothesis import HealthCheck, settings
    from hypothesis.internal.conjecture import providers

    from replidict import ReplicatedDict
    from replidict.storage import write_ahead_log
    from tests.support.clusters import KINDS, MAIN_KINDS, QUICK, Dict, Opener, alone, opener
    from tests.support.descriptors import open_descriptors, opened_since
    from tests.support.ports import claiming_ports
    from tests.support.wire import Certificates
    from tests.support.wire_nets import Net, a_net
except ModuleNotFoundError as error:
    error.add_note(how_to_install())
    raise

pytest_plugins = ["tests.support.tiers"]

# Property tests are seeded, and don't depend on the machine's speed. `--hypothesis-profile=random` tries new examples.
settings.register_profile("random", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("seeded", settings.get_profile("random"), derandomize=True, database=None)
settings.load_profile("seeded")
# Hypothesis would parse every imported module for constants to try. That takes 15 s in a fresh clone, and makes the
# examples depend on which tests were collected. It has no setting for this.
providers.is_local_module_file = lambda path: False

STDERR = pytest.StashKey[int]()

FROM_THE_SHELL = re.compile(r"REPLIDICT_(?!FIRST_SEED|PAGES_OF)\w+|NOTIFY_SOCKET|FORCE_COLOR")
"""Environment variables that would point the tests at the user's own cluster, or change what programs print."""


def pytest_configure(config: pytest.Config) -> None:
    """Make the tests independent of the shell that has started them."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores Ctrl-C, which some tests send
    for name in list(os.environ):
        if FROM_THE_SHELL.fullmatch(name):
            del os.environ[name]
    os.environ["no_proxy"] = "*"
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


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Limit the time of a failed test's teardown. pytest lifts the limit at a failure, for the sake of debuggers."""
    seconds = float(node.config.getini("faulthandler_timeout"))
    if seconds and isinstance(node, pytest.Item) and not node.config.getoption("usepdb"):
        faulthandler.dump_traceback_later(seconds, file=node.config.stash[STDERR], exit=True)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = terminalreporter.getreports("error") + terminalreporter.getreports("failed")
    if any("No module named" in report.longreprtext for report in reports):
        terminalreporter.write_line(how_to_install())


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
def same_signal_handlers() -> Iterator[None]:
    """`serve` takes over these signals for good. If a test runs it in this process, later tests must not get them."""
    numbers = [number for number in signal.Signals if number.name in ("SIGINT", "SIGTERM", "SIGHUP")]
    handlers = {number: signal.getsignal(number) for number in numbers}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture(autouse=True)
def no_leaks(request: pytest.FixtureRequest) -> Iterator[None]:
    """Check that a test leaves no thread and no file descriptor behind, unless it has failed anyway."""
    failures = request.session.testsfailed
    threads = set(threading.enumerate())
    descriptors = open_descriptors()
    yield
    if request.session.testsfailed > failures:
        return
    deadline = time.monotonic() + 60
    while True:
        gc.collect()
        left = set(threading.enumerate()) - threads, opened_since(descriptors)
        if not any(left) or time.monotonic() > deadline:
            break
        time.sleep(0.01)
    assert not any(left), f"left behind: {left}"


@pytest.fixture(autouse=True, scope="module")
def ports_of_the_module() -> Iterator[None]:
    """Keep other tests from taking the ports of a module's fixtures."""
    with claiming_ports():
        yield


@pytest.fixture(autouse=True)
def ports_of_the_test() -> Iterator[None]:
    """Keep other tests from taking this test's ports."""
    with claiming_ports():
        yield


@pytest.fixture
def cached_checksums(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compute each checksum of a write-ahead log only once, in a test that opens many copies of the same log."""
    monkeypatch.setattr(write_ahead_log, "_checksum", lru_cache(4096)(write_ahead_log._checksum))


@pytest.fixture
def many_descriptors() -> Iterator[None]:
    """Let this process open a thousand files. macOS allows 256 by default."""
    resource = pytest.importorskip("resource")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < 1024:
        pytest.skip(f"needs 1,024 file descriptors, but the hard limit is {hard}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 1024), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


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


@pytest.fixture(params=MAIN_KINDS)
def any_dict(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Dict]:
    """Like `d`, but the test runs with each kind of dict."""
    with alone(tmp_path / "d", request.param, options=QUICK, timeout=60.0) as opened:
        yield opened


@pytest.fixture(scope="module", params=MAIN_KINDS)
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
