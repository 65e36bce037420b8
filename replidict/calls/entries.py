"""Reads the entries of streams and the jobs of queues, from a copy that has them.

A *series* is a stream or a queue: the numbered entries under one prefix.
"""

import copy as copying
import heapq
from typing import get_args

from replidict.errors import ReplidictError
from replidict.fsm.numbering import Dropped
from replidict.fsm.outcomes import Item
from replidict.fsm.queues import JobRecord, JobState, OtherEntries, Series, key_of, number_in
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.key_ranges import PAUSES, count_entries, pairs_in_order
from replidict.runtime.gil import pause
from replidict.runtime.threads import in_node_thread
from replidict.text import brief

STATES: tuple[JobState, ...] = get_args(JobState)


def entries_of(copy: DictCopy, prefix: str, after: int = 0, limit: int | None = None) -> list[tuple[int, str, Item]]:
    """Return the number, key and item of each entry whose number is greater than `after`, in order."""
    entries: list[tuple[int, str, Item]] = []
    last_key = key_of(prefix, after)
    while limit is None or len(entries) < limit:
        remaining = None if limit is None else limit - len(entries)
        _, page = pairs_in_order(copy.machine, prefix, last_key, remaining)
        entries += [(number, key, item) for key, item in page if (number := number_in(prefix, key)) is not None]
        if limit is None or not page:
            break
        last_key = page[-1][0]
    return entries


def length_of(copy: DictCopy, prefix: str) -> int:
    """Return the number of entries with this prefix."""
    return count_entries(copy.machine, prefix)


def series_of(copy: DictCopy, prefix: str) -> Series | None:
    """Return the numbering of the stream or queue with this prefix, or None if there is none."""
    return copy.machine.coordination.queues.series.get(prefix)


def dropped_from(copy: DictCopy, prefix: str) -> Dropped:
    """Return the numbers that a follower of the stream with this prefix must not skip."""
    return copy.machine.coordination.queues.numbering.dropped_from(prefix)


def last_of(copy: DictCopy, prefix: str) -> int:
    """Return the number of the newest entry, or 0 if there is none. Imported entries count even before
    `ensure_stream_or_queue` has turned them into a stream. So do those of a destroyed stream."""
    series = series_of(copy, prefix)
    if series is not None:
        return series.last
    last_destroyed = copy.machine.coordination.queues.numbering.last_destroyed(prefix)
    return max((number for number, _, _ in entries_of(copy, prefix, last_destroyed)), default=last_destroyed)


def _refuse_stream(copy: DictCopy, prefix: str) -> None:
    """Raise `ReplidictError` if the prefix belongs to a stream instead of a queue."""
    try:
        copy.machine.coordination.queues.check_kind(prefix, jobs=True)
    except OtherEntries as error:
        raise ReplidictError(str(error)) from None


def counts_of(copy: DictCopy, prefix: str) -> tuple[int, int, int, int]:
    """Return how many jobs of a queue are in each of the `STATES`. Imported entries count as waiting even before
    `ensure_stream_or_queue` has turned them into a queue."""
    machine = copy.machine
    for _ in range(PAUSES):
        settled = machine.settled
        index = machine.coordination.queues.indexes.get(prefix)
        if index is None:  # no queue has been created under this prefix
            _refuse_stream(copy, prefix)
            return length_of(copy, prefix), 0, 0, 0
        counts = index.counts()
        is_consistent = counts == index.counts() and settled == machine.revision  # no job moved during the count
        if is_consistent or in_node_thread():
            break
        pause()  # let the node's thread finish applying its log entry
    return counts


def check_state(state: object) -> None:
    """Raise `ValueError` unless this is the state of a job, or None."""
    if state is not None and state not in STATES:
        raise ValueError(f"state={brief(state)}: must be one of {', '.join(map(repr, STATES))}, or None for all")


def jobs_of(
    copy: DictCopy, prefix: str, state: JobState | None, after: int = 0, limit: int | None = None
) -> list[tuple[JobRecord, Item]]:
    """Return the jobs in this state whose number is greater than `after`, in order, each with the item of its key."""
    check_state(state)
    _refuse_stream(copy, prefix)
    jobs: list[tuple[JobRecord, Item]] = []
    page_size = limit
    while limit is None or len(jobs) < limit:
        numbers = _candidates(copy, prefix, state, after, page_size)
        for number in numbers:
            pair = _job(copy, prefix, number)
            if pair is not None and state in (None, pair[0].state):
                jobs.append(pair)
        if page_size is None or len(numbers) < page_size:
            break
        after = numbers[-1]
        page_size = 2 * page_size  # too few of the candidates were in this state
    return jobs[:limit]


def _candidates(copy: DictCopy, prefix: str, state: JobState | None, after: int, limit: int | None) -> list[int]:
    """Return the first numbers after `after` whose jobs may be in this state."""
    if state is None or state == "waiting":
        return [number for number, _, _ in entries_of(copy, prefix, after, limit)]
    index = copy.machine.coordination.queues.indexes.get(prefix)
    later = [] if index is None else [number for number in getattr(index, state).copy() if number > after]
    return sorted(later) if limit is None else heapq.nsmallest(limit, later)


def _job(copy: DictCopy, prefix: str, number: int) -> tuple[JobRecord, Item] | None:
    """Return a copy of a job's record, and the item of its key, or None if there is no such job."""
    queues = copy.machine.coordination.queues
    item = copy.machine.find(key_of(prefix, number))
    if item is None:
        return None
    job = queues.jobs.get(item.position)
    if job is None:  # an imported entry counts as a new job, but only until the queue is created
        return None if prefix in queues.series else (JobRecord(prefix, number, 0), item)
    return copying.copy(job), item
