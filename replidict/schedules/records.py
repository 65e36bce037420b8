"""`ScheduleRecord`: what the dict knows about a schedule. It is stored in a key under the queue's prefix."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import Annotated, Any

import msgspec

from replidict.errors import EncodingError
from replidict.machine.codec import DEFAULT_CODEC, Codec

RECORD_MAX = 4096
"""A value with more bytes is no record, and is not decoded."""

Time = Annotated[datetime, msgspec.Meta(tz=True)]


class ScheduleRecord(msgspec.Struct, frozen=True):
    """The record of a schedule."""

    when: str
    """The definition, as `DueTimes.text`."""
    since: Time
    """When a process first opened the schedule with this definition."""
    next: Time
    """The next due time of this definition."""
    last: Time | None = None
    """The latest due time that has put a job."""
    skipped: tuple[Time, Time] | None = None
    """The most recent long period before `last` in which no due time has put a job."""


def records_of(prefix: str) -> str:
    """Return what the keys of a queue's records begin with. The name of the schedule follows. The dot sorts these keys
    before the jobs, so a listing of the jobs never meets them."""
    return f"{prefix}.schedules/"


def encode_record(record: ScheduleRecord, codec: Codec) -> bytes:
    """Encode a record as a dict of strings. The program's codec is used if it can store that, so that the program can
    still read all values of its dict."""
    plain = msgspec.to_builtins(record) | {"skipped": record.skipped and [each.isoformat() for each in record.skipped]}
    with suppress(Exception):  # a program's codec may raise anything
        if decode_record(data := codec.encode(plain), codec) == record:
            return data
    return DEFAULT_CODEC.encode(plain)


def decode_record(data: bytes, codec: Codec = DEFAULT_CODEC) -> ScheduleRecord | None:
    """Decode a record. Returns None if the value is something else."""
    if len(data) <= RECORD_MAX:
        with suppress(Exception):  # a program's codec may raise anything
            return _record_in(codec.decode(data))
        with suppress(EncodingError, ValueError):
            return _record_in(DEFAULT_CODEC.decode(data))
    return None


def _record_in(plain: Any) -> ScheduleRecord:
    return msgspec.convert(plain, ScheduleRecord)
