"""Nodes with and without zlib-ng read each other's files, and agree on digests."""

import random
import runpy
import sys
import zlib

import pytest

from replidict.runtime import crc


@pytest.mark.parametrize("size", [0, 1, 15, 16, 63, 64, 65, 5000, 2**20 + 3])
def test_the_checksum_is_that_of_zlib(size: int) -> None:
    rng = random.Random(size)
    data = rng.randbytes(size)
    start = rng.getrandbits(32)
    assert crc.crc32(data) == zlib.crc32(data)
    assert crc.crc32(memoryview(data)[1:], start) == zlib.crc32(data[1:], start)


def test_zlib_stands_in_where_zlib_ng_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "zlib_ng.zlib_ng", None)
    assert runpy.run_path(crc.__file__)["crc32"] is zlib.crc32
