"""`Chord`: counts the parts of a chord, and keeps their results until its callback is sent.

Rules:

1. A part is stored under its task's id, and counted in the same write. So a task that runs twice counts once.
2. Whoever then sees that all parts are there takes a lock, sends the callback, and only then removes the chord. If
   that worker dies, its task runs again with `acks_late`, and sends the callback.
3. The keys get twice the chord's lifetime as their ttl, and are renewed when half of it is over. So a chord lasts as
   long as parts keep arriving, and each part costs the same however many there are.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from replidict import LockLost
from replidict.api.for_adapters import BlindWrite, Lookup
from replidict.contrib.celery.site import OUTAGE_MAX, PAGE, ClusterUnavailable, Dict, Site


class Chord:
    """The keys of one chord. It expires if nothing happens for `lifetime` seconds, unless that is None."""

    def __init__(self, site: Site, group_id: str, lifetime: float | None) -> None:
        self._site = site
        self._prefix = site.folder("chords", str(group_id))
        self._count, self._size, self._shape, self._parts = (
            self._prefix + name for name in ("count", "size", "shape", "parts/")
        )
        self._ttl = 2 * lifetime if lifetime else None

    def size(self) -> int | None:
        """Return the number of parts, or None if it is not known yet."""
        return self._site.call(lambda d: d.get(self._size, linearizable=True))

    def set_size(self, size: int) -> None:
        """Record how many parts there are. Celery does that just before it sends the last one."""
        self._change({self._size: (size, self._ttl)}, 0)

    def set_shape(self, shape: list[Any]) -> None:
        """Record the ids of a header with nested groups, as nested lists."""
        self._change({self._shape: (shape, self._ttl)}, 0)

    def expect_another(self) -> None:
        """Wait for one more part than the size says."""
        self._change({}, -1)

    def _change(self, values: dict[str, tuple[Any, float | None]], count: int) -> None:
        self._site.call(BlindWrite({}, values, {self._count: count}).commit)
        self._site.call(self._check)

    def adding(self, task_id: str, part: str | bytes) -> BlindWrite:
        """Return the write that stores and counts a part, unless this task has already done that."""
        key = f"{self._parts}{task_id}"
        return BlindWrite({key: None}, {key: (part, self._ttl)}, {self._count: 1})

    def finish_if_complete(self, send: Callable[[list[Any], int, list[Any] | None], object]) -> None:
        """If all parts are there, call `send` with them, the size and the shape, and remove the chord (rule 2)."""
        is_sent = False

        def finish(d: Dict) -> None:
            nonlocal is_sent
            if not self._check(d):
                return
            lock = d.lock(self._prefix, ttl=self._site.ttl)
            if not lock.acquire(timeout=OUTAGE_MAX):
                raise ClusterUnavailable(f"the lock {self._prefix!r} was not free within {OUTAGE_MAX:g} s")
            try:
                found = dict(d.scan(self._prefix))
                if self._size not in found:
                    return
                parts = [key for key in found if key.startswith(self._parts)]
                if not is_sent:  # this function is repeated if the removal fails
                    send([found[key] for key in parts], found[self._size], found.get(self._shape))
                    is_sent = True
                keys = [self._size, self._count, self._shape, *parts]
                for start in range(0, len(keys), PAGE):
                    d.delete_many(keys[start : start + PAGE])
            finally:
                with suppress(LockLost):
                    lock.release()

        self._site.call(finish, wait_out_outage=True)

    def _check(self, d: Dict) -> bool:
        """Renew the keys if that is due (rule 3), and return whether all parts are there. This follows a write of the
        same process, so a plain read is recent enough."""
        found = Lookup(d, False, None).keys([self._count, self._size])
        count = found.get(self._count)
        size = found.get(self._size)
        if count is None:
            return False
        if size is not None and count.value() >= size.value():
            return True
        if self._ttl is not None and (count.ttl or 0) < self._ttl / 2:
            d.expire(self._count, self._ttl)
            if count.ttl is not None:  # otherwise the chord is new
                for key in Lookup(d, False, None).under(self._prefix):
                    d.expire(key, self._ttl)
        return False
