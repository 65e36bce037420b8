"""The CRC-32 of users' values. zlib-ng computes the same checksums as zlib, but several times as fast."""

try:
    from zlib_ng.zlib_ng import crc32
except ImportError:  # it is only installed where it has a wheel
    from zlib import crc32  # type: ignore[assignment, unused-ignore]  # the two packages' types may differ

__all__ = ["crc32"]
