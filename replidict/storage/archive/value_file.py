"""Keeps the values of a large earlier state in a temporary file, so that the state fits into memory beside a node."""

import os
import shutil
import sys
import tempfile
import weakref
from typing import IO, cast

from replidict.fsm.outcomes import Item, StoredKey, WithKey

MEMORY_BYTES = 16 * 1024 * 1024
"""How many bytes of values stay in memory before the file is used."""

SMALLEST = 100
"""Moving a smaller value to the file would save little."""


class ValueFile:
    """A file without a name, which is deleted with the last item that refers to it."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None
        self._end = 0
        self._max_bytes = 0
        self._bytes_in_memory = 0
        self._is_usable = hasattr(os, "pread")

    def make_item(self, key: StoredKey, value: bytes, revision: int, position: int) -> Item:
        """Return an item, whose value may be in the file. If the file can't be written, values stay in memory."""
        if len(value) >= SMALLEST and self._bytes_in_memory >= MEMORY_BYTES and self._is_usable:
            offset = self._end
            self._is_usable = self._append(value)
            if self._is_usable:
                return cast(Item, _ItemInFile(key, revision, position, self, offset, len(value)))
        self._bytes_in_memory += len(value)
        return Item(key, value, revision, position)

    def _append(self, value: bytes) -> bool:
        """Append a value to the file, which is created if necessary. Returns False if that fails, or it is too full."""
        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 -- the finalizer closes it
                weakref.finalize(self, self._file.close)
                self._max_bytes = shutil.disk_usage(tempfile.gettempdir()).free // 2  # a node may need the same disk
            self._end += len(value)
            return self._end <= self._max_bytes and self._file.write(value) == len(value)
        except OSError:
            return False

    def read(self, offset: int, size: int) -> bytes:
        """Return a value. Any thread may call this."""
        if sys.platform == "win32":
            raise NotImplementedError  # no value is moved to the file there
        assert self._file is not None
        return os.pread(self._file.fileno(), size, offset)


class _ItemInFile(WithKey, frozen=True, gc=False):
    """Has the attributes of an `Item`, but reads its value when that is needed."""

    stored_key: StoredKey
    revision: int
    position: int
    file: ValueFile
    offset: int
    size: int

    @property
    def value(self) -> bytes:
        """The encoded value."""
        return self.file.read(self.offset, self.size)
