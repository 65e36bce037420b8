"""Fixtures for all tests, and the check that no test leaves anything behind."""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

from tests.support.wire import Certificates
from tests.support.wire_nets import Net, a_net

# Property tests are seeded, and don't depend on the machine's speed. `--hypothesis-profile=random` tries new examples.
settings.register_profile("random", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("seeded", settings.get_profile("random"), derandomize=True, database=None)
settings.load_profile("seeded")


def pytest_configure() -> None:
    """Let Ctrl-C raise `KeyboardInterrupt`, because some tests send it. Programs that a shell has started in the
    background ignore it."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Exclude everything that exists before the first test from garbage collection, which runs after each test."""
    gc.collect()
    gc.freeze()


def open_descriptors() -> set[tuple[str, str]]:
    found = set()
    if sys.platform == "win32":
        return found
    for descriptor in os.listdir("/proc/self/fd"):
        try:
            found.add((descriptor, os.readlink(f"/proc/self/fd/{descriptor}")))
        except OSError:
            pass  # the descriptor with which the directory was listed
    return found


def opened_since(before: set[tuple[str, str]]) -> set[tuple[str, str]]:
    """Return the new descriptors, except those of database files that were open before and still are. A node that
    several tests use may read its file, or make a snapshot, at any time. SQLite then keeps the descriptor, because
    closing it would release the node's file locks."""
    files = {path + end for _, path in before if path.endswith(".db") for end in ("", "-wal")}
    # Since Python 3.14, `multiprocessing` starts two processes that keep running, with a pipe to each.
    tracker, server = (sys.modules.get(f"multiprocessing.{name}") for name in ("resource_tracker", "forkserver"))
    kept = {
        str(getattr(getattr(tracker, "_resource_tracker", None), "_fd", None)),
        str(getattr(getattr(server, "_forkserver", None), "_forkserver_alive_fd", None)),
    }
    found = open_descriptors() - before
    return {(descriptor, path) for descriptor, path in found if path not in files and descriptor not in kept}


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


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture
def net(certificates: Certificates, caplog: pytest.LogCaptureFixture) -> Iterator[Net]:
    with a_net(certificates, caplog) as net:
        yield net
