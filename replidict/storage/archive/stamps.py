"""Stamps: the leader's wall time, which it adds to the first write of each second. Only archives read them.

A stamp is an extra element at the end of an encoded command, which decoders skip. So it costs no log entry, and the
state machine never sees it.

A stamp also has the time of the write before it, which makes the end of a quiet second exact, and the cluster's clock,
which turns old deadlines into wall time.
"""

import struct
from collections.abc import Callable
from math import floor
from typing import NamedTuple

import msgspec

from replidict.fsm import commands as cmd

SET_BACK = 0.5
"""If the wall clock has lost this many seconds between two stamps, it was set back."""

_FIELDS = struct.Struct("<dddq")
_HEAD = bytes((0xC7, _FIELDS.size, 1))  # MessagePack's `ext 8`, with the type 1
_SIZE = len(_HEAD) + _FIELDS.size
_LONGEST_HEADER = cmd.encode(cmd.Batch(0, 0, 0, []))[0]  # the first byte of the longest command that gets stamps
_elements = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode


class Stamp(NamedTuple):
    """When an entry was appended. The entries up to the next stamp were appended in the same second. Times are in
    seconds since the epoch."""

    time: float
    previous: float
    """When the write before this one was appended, or 0 if this leader doesn't know."""
    unadjusted: float
    """If the leader's clock was set back since the last stamp, the time that it would show otherwise. Else 0."""
    cluster_ms: int
    """The cluster's clock, to which the deadlines of keys refer."""

    @property
    def until(self) -> int:
        """A time by which all entries up to the next stamp had been appended, by either setting of the clock."""
        return floor(max(self.time, self.unadjusted)) + 1


def stamped(command: bytes, stamp: Stamp) -> bytes:
    """Return a command with a stamp. Its first byte has the number of its elements."""
    return b"".join((bytes((command[0] + 1,)), memoryview(command)[1:], _HEAD, _FIELDS.pack(*stamp)))


def stamp_of(command: bytes) -> Stamp | None:
    """Return the stamp of a command, or None if it has none."""
    # A value can end like a stamp, so the last element must be the stamp as a whole.
    if command[-_SIZE : -_FIELDS.size] != _HEAD or len(_elements(command)[-1]) != _SIZE:
        return None
    return Stamp(*_FIELDS.unpack(command[-_FIELDS.size :]))


class Stamper:
    """Stamps the first write of each second, and of each term. Only the leader's thread uses it."""

    def __init__(self, cluster_ms: Callable[[], int], wall_clock: Callable[[], float]) -> None:
        """`cluster_ms` returns the cluster's time in milliseconds, and `wall_clock` the Unix time in seconds."""
        self._cluster_ms = cluster_ms
        self._wall_clock = wall_clock
        self._term = 0  # the term of the last stamp
        self._last_stamp = Stamp(time=0.0, previous=0.0, unadjusted=0.0, cluster_ms=0)
        self._last_write_at = 0.0  # the Unix time of the last write, with or without a stamp
        self._second_began = 0.0  # `_last_write_at`, rounded down to whole seconds

    def __call__(self, command: bytes, term: int) -> bytes:
        """Return the command to append to the log: with a stamp if it is the first write of a second or a term."""
        if not cmd.changes_state(command):
            return command
        # The first byte counts a command's elements. Drop any that its sender has added: they could pass for a stamp.
        if command[0] > _LONGEST_HEADER:
            command = cmd.encode(cmd.decode(command))
        now = self._wall_clock()
        previous_write_at = self._last_write_at
        self._last_write_at = now
        is_same_second = previous_write_at <= now < self._second_began + 1
        if is_same_second and term == self._term:
            return command
        cluster_ms = self._cluster_ms()
        unadjusted_time = 0.0
        if term != self._term:
            previous_write_at = 0.0  # unknown, because another leader may have appended the previous write
        else:
            expected = self._last_stamp.time + (cluster_ms - self._last_stamp.cluster_ms) / 1000
            was_set_back = now < previous_write_at or now < expected - SET_BACK
            if was_set_back:
                unadjusted_time = max(previous_write_at, expected)
        self._term = term
        self._second_began = floor(now)
        self._last_stamp = Stamp(now, previous_write_at, unadjusted_time, cluster_ms)
        return stamped(command, self._last_stamp)
