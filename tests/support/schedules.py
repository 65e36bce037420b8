"""A wall clock for schedules that a test sets, also for other processes."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from replidict.api.scheduling import loop
from tests.support.clusters import Dict
from tests.support.internals import copy_of

START = datetime(2027, 1, 1, tzinfo=UTC)
MINUTE = timedelta(minutes=1)


def minute_of(due: datetime) -> int:
    """Return the number of minutes since `START`."""
    return (due - START) // MINUTE


def follow_file(d: Dict, path: str) -> None:
    """Put a job every minute, in a process whose wall clock advances by a minute for each byte in a file."""
    loop.NAP = 0.02
    copy_of(d).wall_clock = lambda: START.timestamp() + 60 * Path(path).stat().st_size
    d.queue("q/").schedule("tick", minute_of, every=MINUTE)


def jobs_in(d: Dict) -> list[int]:
    """Return the values of the jobs that `follow_file` has put, according to this node's copy."""
    return [job.value for job in d.queue("q/").scan()]
