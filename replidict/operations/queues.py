"""Creates, lists and destroys streams and queues, for the public API and for the clients of a node."""

from __future__ import annotations

import copy as copying
import heapq
from itertools import islice
from typing import get_args

from replidict.copy.calls import Prepared, why_unanswered
from replidict.copy.dict_copy import DictCopy
from replidict.copy.key_ranges import PAUSES, pairs_in_order
from replidict.copy.waiting import Steps, Waiter
from replidict.errors import NotCommitted, OutcomeUnknown, ReplidictError, brief
from replidict.machine import commands as cmd
from replidict.machine.coordination import PIECE
from replidict.machine.outcomes import Item
from replidict.machine.queues import JobRecord, JobState, OtherEntries, key_of, number_in
from replidict.runtime.gil import pause
from replidict.runtime.threads import in_node_thread

STATES: tuple[JobState, ...] = get_args(JobState)

# -- reading ----------------------------------------------------------------------------------------------------------


def entries_of(copy: DictCopy, prefix: str, after: int = 0, limit: int | None = None) -> list[tuple[int, str, Item]]:
    """Return the number, key and item of each entry whose number is greater than `after`, in order."""
    found: list[tuple[int, str, Item]] = []
    last = key_of(prefix, after)
    while limit is None or len(found) < limit:
        page = pairs_in_order(copy.machine, prefix, last, None if limit is None else limit - len(found))[1]
        found += [(number, key, item) for key, item in page if (number := number_in(prefix, key)) is not None]
        if limit is None or not page:
            break
        last = page[-1][0]
    return found


def last_of(copy: DictCopy, prefix: str) -> int:
    """Return the number of the newest entry, or 0 if there is none. Imported entries count even before `adopting` has
    turned them into a stream."""
    series = copy.machine.coordination.queues.series.get(prefix)
    return max((number for number, _, _ in entries_of(copy, prefix)), default=0) if series is None else series.last


def check_kind(copy: DictCopy, prefix: str, jobs: bool) -> None:
    """Raise `ReplidictError` if `jobs` is True and the prefix belongs to a stream, or vice versa."""
    try:
        copy.machine.coordination.queues.check_kind(prefix, jobs)
    except OtherEntries as error:
        raise ReplidictError(str(error)) from None


def counts_of(copy: DictCopy, prefix: str) -> tuple[int, int, int, int]:
    """Return how many jobs of a queue are in each of the `STATES`. Imported entries count as waiting even before
    `adopting` has turned them into a queue."""
    machine = copy.machine
    for _ in range(PAUSES):
        settled, index = machine.settled, machine.coordination.queues.indexes.get(prefix)
        if index is None:
            check_kind(copy, prefix, jobs=True)
            return len(entries_of(copy, prefix)), 0, 0, 0
        counts = index.counts()
        if (counts == index.counts() and settled == machine.revision) or in_node_thread():
            break
        pause()  # an entry is being applied
    return counts


def jobs_of(
    copy: DictCopy, prefix: str, state: JobState | None, after: int = 0, limit: int | None = None
) -> list[tuple[JobRecord, Item]]:
    """Return the jobs in this state whose number is greater than `after`, in order, each with the item of its key."""
    if state is not None and state not in STATES:
        raise ValueError(f"state={brief(state)}: must be one of {', '.join(map(repr, STATES))}, or None for all")
    check_kind(copy, prefix, jobs=True)
    found: list[tuple[JobRecord, Item]] = []
    size = limit
    while limit is None or len(found) < limit:
        numbers = _candidates(copy, prefix, state, after, size)
        for number in numbers:
            pair = _job(copy, prefix, number)
            if pair is not None and state in (None, pair[0].state):
                found.append(pair)
        if size is None or len(numbers) < size:
            break
        after, size = numbers[-1], 2 * size
    return found[:limit]


def _candidates(copy: DictCopy, prefix: str, state: JobState | None, after: int, limit: int | None) -> list[int]:
    """Return the first numbers after `after` whose jobs may be in this state."""
    if state is None or state == "waiting":
        return [number for number, _, _ in entries_of(copy, prefix, after, limit)]
    index = copy.machine.coordination.queues.indexes.get(prefix)
    later = [] if index is None else [number for number in getattr(index, state).copy() if number > after]
    return sorted(later) if limit is None else heapq.nsmallest(limit, later)


def _job(copy: DictCopy, prefix: str, number: int) -> tuple[JobRecord, Item] | None:
    """Return a copy of a job's record, and the item of its key, or None if there is no such job."""
    queues, item = copy.machine.coordination.queues, copy.machine.find(key_of(prefix, number))
    if item is None:
        return None
    job = queues.jobs.get(item.position)
    if job is None:
        return None if prefix in queues.series else (JobRecord(prefix, number, 0), item)
    return copying.copy(job), item


# -- writing ----------------------------------------------------------------------------------------------------------


def adopting(waiter: Waiter, prefix: str, jobs: bool, seconds: float) -> Steps[None]:
    """Create a queue under a prefix if `jobs` is True, otherwise a stream. Existing entries, such as imported ones,
    become part of it. Does nothing if the prefix already has a stream or queue."""
    copy = waiter.copy
    if not copy.is_readable:
        yield from waiter.until_loaded(copy.timeout)
    if prefix in copy.machine.coordination.queues.series:
        return
    yield from waiter.until_readable(copy.timeout)
    revision, found = pairs_in_order(copy.machine, prefix, None, 1)
    adopt = Prepared(cmd.AdoptEntries(prefix, jobs, 0 if found else revision), len(prefix) + 16)
    try:
        yield from waiter.write(adopt, seconds)
    except OutcomeUnknown:
        raise NotCommitted(f"nothing was done, because {why_unanswered(copy, seconds)}") from None


def change_job(waiter: Waiter, operation: cmd.RetryJob | cmd.CancelJob, seconds: float) -> Steps[bool]:
    """Retry or cancel a job. Returns whether there was such a job."""
    copy, prefix = waiter.copy, operation.prefix
    yield from waiter.until_readable(copy.timeout)
    if copy.machine.find(key_of(prefix, operation.number)) is not None:  # a mistyped prefix must not create a queue
        yield from adopting(waiter, prefix, True, seconds)
    return (yield from waiter.write(Prepared(operation, len(prefix) + 16), seconds)) is True


def destroy(waiter: Waiter, prefix: str, jobs: bool, seconds: float) -> Steps[None]:
    """Remove a queue if `jobs` is True, otherwise a stream. Each command removes one piece of the entries, so that it
    does not hold up the nodes."""
    copy, is_gone = waiter.copy, False
    while not is_gone:
        yield from waiter.read_barrier(seconds)
        last = last_of(copy, prefix)
        numbers = (number for number, _, _ in entries_of(copy, prefix))
        is_last = False
        while not is_last:
            piece = list(islice(numbers, PIECE))
            is_last = len(piece) < PIECE
            operation = cmd.DestroyEntries(prefix, jobs, piece, last if is_last else None)
            is_gone = (yield from waiter.write(Prepared(operation, len(prefix) + 9 * len(piece)), seconds)) is True
