"""Closes what was only half set up when an error occurred."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol


class Closable(Protocol):
    """Anything with a `close` method."""

    def close(self) -> object:
        """Release what the object holds."""


@contextmanager
def closed_on_error[Thing: Closable](thing: Thing) -> Iterator[Thing]:
    """Yield something that is being set up. Close it if the block raises, and otherwise leave it open."""
    try:
        yield thing
    except BaseException:
        thing.close()
        raise
