"""Lets other threads run while one thread works through many keys."""

from __future__ import annotations

import sys
import time

HAS_GIL: bool = getattr(sys, "_is_gil_enabled", lambda: True)()
"""False on the free-threaded build (Python 3.14t), where threads run in parallel."""


def pause() -> None:
    """Let other threads run."""
    time.sleep(0.0001)


def yield_gil() -> None:
    """Briefly release the GIL. Otherwise, other threads would wait a full switch interval to acquire it, and each write
    has to acquire it several times."""
    if HAS_GIL:
        pause()
