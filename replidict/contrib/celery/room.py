"""`RoomCheck`: refuses a message while there is still room to finish the tasks that were accepted."""

from __future__ import annotations

from celery import current_task

from replidict import DictFull
from replidict.contrib.celery.result_quota import SHARE
from replidict.contrib.celery.site import Dict, Site, is_in_task

SENDER_SHARE = 0.9
"""How much of the dict's limit may be in use, or be reserved for results, when a program sends a message."""

TASK_SHARE = 0.93
"""The same for a running task. The rest is for chains, chords and retries. Celery would lose those, and their callers
would wait for ever."""

NEXT_STEP_SHARE = 0.97
"""How much may be in use for a task's first message, such as the next step of its chain. That message only takes the
place of the task's own, so it need not leave room for results."""

CHECKS_PER_LIMIT = 10_000
"""How often a channel looks at the size of the dict while it sends as many bytes as the dict's limit."""

expected_quotas: dict[str, int | None] = {}
"""The prefix and `max_bytes` of this process's result backends. Their quotas exist only once a worker has run."""


class RoomCheck:
    """The check for one channel."""

    def __init__(self, site: Site) -> None:
        self._results = site.folder("results")
        self._bytes_until_check = 0

    def before_put(self, d: Dict, queue: str, size: int) -> None:
        """Raise `DictFull` unless there is room for a message of this size."""
        self._bytes_until_check -= size
        if self._bytes_until_check >= 0:
            return
        status = d.status()
        limit = status.max_dict_bytes or 0
        if limit and status.dict_bytes > SENDER_SHARE * limit - limit // SHARE:
            allowed = self._allowed(d, limit)
            d.barrier()  # the size may be out of date
            if (used := d.status().dict_bytes) > allowed:
                raise DictFull(
                    f"the message for the queue {queue!r} was not sent: the dict has {used:,} of at most {limit:,} "
                    "bytes, and the rest is kept for the queued tasks and their results. Let the workers catch up, "
                    "delete keys, or give the members more memory or a higher max_dict_bytes"
                )
        self._bytes_until_check = limit // CHECKS_PER_LIMIT

    def _allowed(self, d: Dict, limit: int) -> float:
        """Return the size of the dict up to which the caller may send."""
        if is_in_task() and not current_task.request.children:
            return NEXT_STEP_SHARE * limit
        return (TASK_SHARE if is_in_task() else SENDER_SHARE) * limit - self._reserved(d, limit // SHARE)

    def _reserved(self, d: Dict, most: int) -> int:
        """Return by how many bytes the results can still grow before they reach their quota, or `most`."""
        growth = {prefix: max_bytes or most for prefix, max_bytes in expected_quotas.copy().items()}
        for quota in d.quotas():
            if quota.prefix in growth or quota.prefix == self._results:
                growth[quota.prefix] = max(min(quota.max_bytes, most) - quota.used_bytes, 0)
        return min(sum(growth.values()), most)
