"""`ScheduleRecord`: what the dict knows about a schedule. It is stored in a key under the queue's prefix."""

from typing import Annotated, Any

import msgspec

from replidict.api.scheduling.due_times import zone_in
from replidict.errors import EncodingError
from replidict.fsm.queues import SCHEDULES
from replidict.fsm.values.codec import DEFAULT_CODEC, Codec, without_label
from replidict.fsm.values.real_dates import dt
from replidict.signals import ignoring

FOLDER = SCHEDULES
"""What follows the prefix of a queue in the keys of its records."""

RECORD_MAX = 4096
"""A value with more bytes is no record, and is not decoded."""

YEARS = range(1900, 9000)
"""A value with a time in another year is no record. Calculating with such a time could overflow."""

type Time = Annotated[dt.datetime, msgspec.Meta(tz=True)]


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


def describe_schedule(name: str, record: ScheduleRecord | None) -> dict[str, str | None]:
    """Return what the command and the status page show of a schedule, with the times in ISO 8601 and in the zone of
    its cron expression. `record` is None if it can't be decoded here."""
    if record is None:
        return {"name": name, "when": None, "last": None, "next": None}
    zone = zone_in(record.when)
    last = None if record.last is None else record.last.astimezone(zone).isoformat()
    return {"name": name, "when": record.when, "last": last, "next": record.next.astimezone(zone).isoformat()}


def records_of(prefix: str) -> str:
    """Return what the keys of a queue's records begin with. The name of the schedule follows. The dot sorts these keys
    before the jobs, so a listing of the jobs never meets them."""
    return prefix + FOLDER


def encode_record(record: ScheduleRecord, codec: Codec) -> bytes:
    """Encode a record with the program's codec, so that the program can still read and export all values of its dict.
    It is stored as a dict or, if the codec can't do that, as JSON. Raises `EncodingError` if it can do neither."""
    plain = msgspec.to_builtins(record)
    if record.skipped is not None:
        plain["skipped"] = [each.isoformat() for each in record.skipped]
    as_json = msgspec.json.encode(plain)
    for form in (plain, as_json.decode(), as_json):
        with ignoring(Exception):  # a program's codec may raise anything
            data = codec.encode(form)
            if _record_in(codec.decode(data)) == record:
                return data
    raise EncodingError(
        "a schedule keeps its record in the dict, but this dict's codec= can store neither a dict, a str nor bytes. "
        "Make the codec accept one of them"
    )


def decode_record(data: bytes, codec: Codec = DEFAULT_CODEC) -> ScheduleRecord | None:
    """Decode a record. Returns None if the value is something else. JSON needs no codec to be read."""
    if len(data) <= RECORD_MAX:
        for decode in (codec.decode, without_label):
            with ignoring(Exception):  # a program's codec may raise anything
                return _record_in(decode(data))
    return None


def _record_in(plain: Any) -> ScheduleRecord | None:
    """Convert a dict or JSON to a record. Returns None if a time is out of range, or `skipped` ends after `last`."""
    if isinstance(plain, str | bytes):
        record = msgspec.json.decode(plain, type=ScheduleRecord)
    else:
        record = msgspec.convert(plain, ScheduleRecord)
    last = record.last
    skipped = record.skipped or ()
    if any(time.year not in YEARS for time in (record.since, record.next, last, *skipped) if time is not None):
        return None
    return record if all(last is not None and time <= last for time in skipped) else None
