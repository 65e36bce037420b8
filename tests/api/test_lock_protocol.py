"""Runs CPython's own tests of `threading.Lock` and `threading.BoundedSemaphore` with `d.lock` and `d.semaphore`."""

import unittest
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar

import pytest

from replidict import Lock, Options, ReplicatedDict, Semaphore
from tests.support.cpython_tests import import_cpython_tests

lock_tests: Any = import_cpython_tests("lock_tests")

IN_MEMORY = "/dev/shm" if Path("/dev/shm").is_dir() else None

NUMBERS = count()


class _OnADict(unittest.TestCase):
    opened: ClassVar[ReplicatedDict[str, int]]

    test_at_fork_reinit = None  # tests a private method of CPython's. After a fork, the parent keeps its locks
    test_acquire_timeout = None  # allows 5 ms, which is too little for a commit

    @classmethod
    def setUpClass(cls) -> None:
        directory = cls.enterClassContext(TemporaryDirectory(dir=IN_MEMORY))
        cls.opened = cls.enterClassContext(ReplicatedDict(directory, options=Options(durability="process")))


class TestLock(_OnADict, lock_tests.LockTests):  # type: ignore[misc]
    """CPython's tests of `Lock`."""

    def locktype(self) -> Lock:
        return self.opened.lock(f"lock {next(NUMBERS)}")


class TestSemaphore(_OnADict, lock_tests.BoundedSemaphoreTests):  # type: ignore[misc]
    """CPython's tests of `BoundedSemaphore`."""

    test_repr = None  # expects the name of CPython's class, and a value that no single process knows

    def semtype(self, value: int = 1) -> Semaphore:
        return self.opened.semaphore(f"semaphore {next(NUMBERS)}", value)

    def test_acquire_with_a_timeout(self) -> None:
        """`acquire` with a timeout takes a free permit, and returns False if there is none. This replaces CPython's
        `test_acquire_timeout`, whose time limit is too short for a commit."""
        semaphore = self.semtype(2)
        with pytest.raises(ValueError, match="non-blocking"):
            semaphore.acquire(False, timeout=1.0)
        assert semaphore.acquire(timeout=60)
        assert semaphore.acquire(timeout=60)
        assert not semaphore.acquire(timeout=0.05)
        semaphore.release()
        assert semaphore.acquire(timeout=60)
