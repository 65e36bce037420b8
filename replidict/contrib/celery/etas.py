"""`EtaLimit`: decides whether a worker with a token holds a task until its ETA, or leaves it in the queue.

Celery's workers hold all such tasks. But the workers of a token may hold only 10,000 jobs together, and would then take
no other task.
"""

import json
import time
from datetime import UTC, datetime
from typing import Any

from replidict import ReplidictError
from replidict.contrib.celery.site import Dict

HELD_MAX = 100
"""Tasks wait in the queue once one worker holds this many messages."""

HELD_BY_ALL_MAX = 5000
"""Tasks wait in the queue once all workers together hold this many messages."""

COUNT_EVERY = 0.1
"""For how many seconds a count of all held messages is used."""

COUNT_WITHIN = 1.0
"""How long a worker waits for that count, in seconds."""


class EtaLimit:
    """The limit for one consumer."""

    def __init__(self, d: Dict) -> None:
        self._d = d
        self._held_by_all = 0
        self._recount_at = 0.0

    def delay_of(self, payload: dict[str, Any], held: int) -> float:
        """Return how long a message must wait in the queue, or 0 if a consumer with `held` others may keep it."""
        delay = seconds_until_eta(payload)
        return delay if delay > 0 and (held >= HELD_MAX or self._count_held_by_all() >= HELD_BY_ALL_MAX) else 0.0

    def _count_held_by_all(self) -> int:
        if time.monotonic() >= self._recount_at:
            try:
                self._held_by_all = sum(each.running for each in self._d.queues(timeout=COUNT_WITHIN).values())
            except ReplidictError:  # the queue is the safe place, and the consumer will notice a lasting error
                self._held_by_all = HELD_BY_ALL_MAX
            self._recount_at = time.monotonic() + COUNT_EVERY
        return self._held_by_all


def seconds_until_eta(payload: dict[str, Any]) -> float:
    """Return the time until a task is due, or 0 if it has no ETA. For Celery, a time without a zone is in UTC."""
    try:
        fields = payload["headers"]
        if "eta" not in fields and payload["content-type"] == "application/json":
            fields = json.loads(payload["body"])  # for `task_protocol = 1`
        eta = datetime.fromisoformat(fields["eta"])
    except KeyError, TypeError, ValueError:
        return 0.0
    return (eta.replace(tzinfo=eta.tzinfo or UTC) - datetime.now(UTC)).total_seconds()
