"""Refuses a message or a result while there is still room to finish the tasks that were accepted.

For a message, that room depends on the backlog. A long one needs a fixed share of the dict, and a reserve for its
results. A short one needs only a few times its own size, so a dict that holds much other data still takes tasks.
A chain stores a result for each step, so a backlog of chains needs room for all of those, too. Each step counts as
`SMALL_RESULT` bytes, because its real result is unknown. A task whose result doesn't fit fails with `DictFull`.
"""

import json
from contextvars import ContextVar
from statistics import mean
from typing import Any

from celery import current_app, current_task, signals

from replidict import DictFull, Queue
from replidict.contrib.celery.site import ClusterAccess, Dict, is_in_task

SENDER_SHARE = 0.9
"""How much of the dict's limit may be in use, or be reserved for results, when a program sends a message."""

TASK_SHARE = 0.93
"""The same for a running task. The rest is for chains, chords and retries. Celery would lose those, and their callers
would wait for ever."""

NEXT_STEP_SHARE = 0.97
"""How much may be in use for a task's first message, such as the next step of its chain. That message only takes the
place of the task's own, so it need not leave room for results."""

LARGE_RESULT_SHARE = 0.96
"""How much may be in use once a large result is stored. The rest is for recording that the other tasks have failed."""

SMALL_RESULT = 1024
"""A result up to this size is not checked, because it only takes the place of its task's message."""

RESULTS_SHARE = 0.25
"""How much of the dict's limit is reserved for the results of a long backlog, unless their quota allows less."""

IDLE_EXTRA = 0.04
"""How much more than `SENDER_SHARE` or `TASK_SHARE` may be in use while the queues are empty."""

WRITES_PER_TASK = 2
"""A queued task needs room for this many values: its result, and the next step of its chain."""

SAMPLE = 10
"""How many jobs of a queue are read to estimate the steps of its chains."""

CHECKS_PER_LIMIT = 10_000
"""How often a channel looks at the size of the dict while it sends as many bytes as the dict's limit."""

CHAIN_RESULTS = "replidict_chain_results"
"""The property of a message that says how many results its chain has left to store."""

expected_quotas: dict[str, int | None] = {}
"""The prefix and `max_bytes` of this process's result backends. Their quotas exist only once a worker has run."""

_chain_being_sent: ContextVar[tuple[str, int]] = ContextVar("replidict.celery.chain", default=("", 0))
"""The task with which this thread has last started or continued a chain, and how many results it has left."""


def _note_chain(body: Any, headers: dict[str, Any], **_: Any) -> None:
    """Count the results of a chain that is being sent. The channel gets the steps only in serialized form."""
    if not expected_quotas or not isinstance(body, tuple):  # protocol 1 has a dict, without a list of steps
        return
    if later_steps := body[2].get("chain"):
        results = sum(map(_stores_result, later_steps)) + (not headers.get("ignore_result"))
        _chain_being_sent.set((headers["id"], results))


signals.before_task_publish.connect(_note_chain)


def _stores_result(step: dict[str, Any]) -> bool:
    app = getattr(step, "app", current_app)  # a signature has an app, but a plain dict doesn't
    task = app.tasks.get(step["task"])
    is_ignored_by_default = app.conf.task_ignore_result if task is None else task.ignore_result
    return not step.get("options", {}).get("ignore_result", is_ignored_by_default)


def label_chain(message: dict[str, Any]) -> int:
    """If a message is a step of a chain, note in it how many results the chain has left to store. Returns that number
    if the message starts the chain, and otherwise 0, because an accepted chain must go on."""
    task_id, results = _chain_being_sent.get()
    if message["headers"].get("id") != task_id:
        return 0
    message["properties"][CHAIN_RESULTS] = results
    return 0 if is_in_task() and current_task.request.chain else results


def _results_left(job: Any) -> int:
    """Return the number that `label_chain` has noted in a queued message, or 0. The job need not be a message."""
    try:
        return int(json.loads(job)["properties"][CHAIN_RESULTS])
    except ValueError, TypeError, KeyError:
        return 0


def _results_left_in(queue: Queue[Any], length: int) -> float:
    """Estimate how many results the chains in a queue have left to store, from a sample of its jobs. Gaps in their
    numbers shift the sample towards the front."""
    first = queue.scan(limit=1)
    if not first:
        return 0
    offsets = {int((part + 0.5) * length / SAMPLE) for part in range(SAMPLE)}
    sample = [job for offset in offsets for job in queue.scan(after=first[0].number + offset - 1, limit=1)]
    return length * mean(_results_left(job.value) for job in sample) if sample else 0


def is_nearly_full(d: Dict) -> bool:
    """Whether the rest of the dict is kept for the tasks that were accepted."""
    status = d.status()
    limit = status.max_dict_bytes or 0
    return 0 < SENDER_SHARE * limit < status.dict_bytes


def check_room_for_result(d: Dict, size: int, keys: list[str]) -> None:
    """Raise `DictFull` unless there is room to store a result of this size under each of the keys."""
    if size <= SMALL_RESULT:
        return
    status = d.status()
    limit = status.max_dict_bytes
    if not limit or status.dict_bytes + size * len(keys) <= SENDER_SHARE * limit:
        return
    d.barrier()  # the size may be out of date
    used = d.status().dict_bytes
    # Under a full quota that evicts, a result only replaces older ones, so the dict doesn't grow.
    evicting = tuple(each.prefix for each in d.quotas() if each.evict and each.used_bytes + size > each.max_bytes)
    growth = sum(size for key in keys if not key.startswith(evicting))
    if growth and used + growth > LARGE_RESULT_SHARE * limit:
        raise DictFull(
            f"the result was not stored: the dict has {used:,} of at most {limit:,} bytes, and the rest is kept for "
            "the states of the queued tasks"
        )


class RoomCheck:
    """The check for the messages of one channel."""

    def __init__(self, cluster: ClusterAccess) -> None:
        self._results = cluster.folder("results")
        self._queues = cluster.folder("queues")
        self._bytes_until_check = 0

    def before_put(self, d: Dict, queue: str, size: int, chain_results: int) -> None:
        """Raise `DictFull` unless there is room for a message of this size, and for the results of its chain."""
        self._bytes_until_check -= size
        if self._bytes_until_check >= 0:
            return
        status = d.status()
        limit = status.max_dict_bytes or 0
        most_needed = RESULTS_SHARE * limit  # an upper bound on the reserve, so that most calls need no exact check
        if limit and chain_results:  # at worst, the dict holds nothing but such chains
            most_needed = max(most_needed, status.dict_bytes / size * chain_results * SMALL_RESULT)
        if limit and status.dict_bytes + most_needed > SENDER_SHARE * limit:
            d.barrier()  # the size may be out of date
            used = d.status().dict_bytes
            if not self._has_room(d, used, limit, size, starts_chain=chain_results > 0):
                raise DictFull(
                    f"the message for the queue {queue!r} was not sent: the dict has {used:,} of at most {limit:,} "
                    "bytes, and the rest is kept for the queued tasks and their results. Let the workers catch up, "
                    "delete keys, or give the members more memory or a higher max_dict_bytes"
                )
        self._bytes_until_check = limit // CHECKS_PER_LIMIT

    def _has_room(self, d: Dict, used: int, limit: int, size: int, starts_chain: bool) -> bool:
        """Whether a message of `size` bytes leaves room for results, if the dict has `used` of its `limit` bytes.
        There must be room either for the full reserve, or for what the tasks that are queued now will write."""
        if is_in_task() and not current_task.request.children:  # a task's first message only replaces its own
            return used <= NEXT_STEP_SHARE * limit
        free = (TASK_SHARE if is_in_task() else SENDER_SHARE) * limit - used
        if starts_chain:
            need_of_chains = min(self._need_of_chains(d), self._reserve_for_results(d, limit))
            if need_of_chains > max(free + IDLE_EXTRA * limit, 0):
                return False
        if self._reserve_for_results(d, RESULTS_SHARE * limit) <= free:
            return True
        need_of_backlog = sum(self._lengths(d).values()) * WRITES_PER_TASK * size
        return need_of_backlog <= free + IDLE_EXTRA * limit

    def _need_of_chains(self, d: Dict) -> float:
        """Estimate how many bytes the queued chains will write."""
        lengths = self._lengths(d).items()
        results = sum(_results_left_in(d.queue(self._queues + prefix), length) for prefix, length in lengths if length)
        return results * SMALL_RESULT

    def _lengths(self, d: Dict) -> dict[str, int]:
        """Return how many tasks each queue has, by its prefix within the folder of the queues."""
        queues = d.sub(self._queues).queues()
        return {prefix: each.waiting + each.delayed + each.running for prefix, each in queues.items()}

    def _reserve_for_results(self, d: Dict, most: float) -> float:
        """Return how many bytes to keep free for results: `most`, or less if they reach their quota earlier."""
        backends = expected_quotas.copy() or {self._results: None}  # without one here, the workers may still have one
        growth = {prefix: max_bytes or most for prefix, max_bytes in backends.items()}
        for quota in d.quotas():
            if quota.prefix in growth or quota.prefix == self._results:
                growth[quota.prefix] = max(min(quota.max_bytes, most) - quota.used_bytes, 0)
        return min(sum(growth.values()), most)
