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


def described(name: str, record: ScheduleRecord) -> dict[str, str | None]:
    """Return what the command and the status page show of a schedule, with the times in ISO 8601."""
    last = None if record.last is None else record.last.isoformat()
    return {"name": name, "when": record.when, "last": last, "next": record.next.isoformat()}


def records_of(prefix: str) -> str:
    """Return what the keys of a queue's records begin with. The name of the schedule follows. The dot sorts these keys
    before the jobs, so a listing of the jobs never meets them."""
    return f"{prefix}.schedules/"


def encode_record(record: ScheduleRecord, codec: Codec) -> bytes:
    """Encode a record with the program's codec, so that the program can still read and export all values of its dict.
    It is stored as a dict or, if the codec can't do that, as JSON. The built-in codec is the last resort."""
    plain = msgspec.to_builtins(record) | {"skipped": record.skipped and [each.isoformat() for each in record.skipped]}
    as_json = msgspec.json.encode(plain)
    for form in (plain, as_json.decode(), as_json):
        with suppress(Exception):  # a program's codec may raise anything
            if decode_record(data := codec.encode(form), codec) == record:
                return data
    return DEFAULT_CODEC.encode(plain)


def decode_record(data: bytes, codec: Codec = DEFAULT_CODEC) -> ScheduleRecord | None:
    """Decode a record. Returns None if the value is something else."""
    if len(data) <= RECORD_MAX:
        with suppress(Exception):  # a program's codec may raise anything
            return _record_in(codec.decode(data))
        with suppress(EncodingError, ValueError, RecursionError):
            return _record_in(DEFAULT_CODEC.decode(data))
    return None


def _record_in(plain: Any) -> ScheduleRecord:
    if isinstance(plain, str | bytes):
        return msgspec.json.decode(plain, type=ScheduleRecord)
    return msgspec.convert(plain, ScheduleRecord)
