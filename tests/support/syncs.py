"""Lets a test see each sync that Python makes, whichever system call is used for it."""

import os
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock


def around_syncs(around: Callable[[int], AbstractContextManager[object]]) -> Any:
    """Return a patch under which each sync of a descriptor runs in the block of `around(descriptor)`. On macOS, a plain
    `fsync` doesn't count, because it ends in the disk's cache."""
    if sys.platform == "darwin":
        import fcntl

        control = fcntl.fcntl

        def observed_control(descriptor: int, command: int, *argument: Any) -> Any:
            if command != fcntl.F_FULLFSYNC:
                return control(descriptor, command, *argument)
            with around(descriptor):
                return control(descriptor, command)

        return mock.patch("fcntl.fcntl", observed_control)

    fsync = os.fsync

    def observed_fsync(descriptor: int) -> None:
        with around(descriptor):
            fsync(descriptor)

    return mock.patch("os.fsync", observed_fsync)
