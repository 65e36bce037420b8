"""The CRC-32 for users' values. That of zlib-ng has the same results as zlib's, but is several times as fast."""

try:
    from zlib_ng.zlib_ng import crc32
except ImportError:  # it is only installed where it has a wheel
    from zlib import crc32  # type: ignore[assignment, unused-ignore]

__all__ = ["crc32"]
