"""`Chord`: counts the parts of a chord, and keeps their results until its callback is sent.

Rules:

1. A part is stored under its task's id, and counted in the same write. So a task that runs twice counts once.
2. Whoever then sees that all parts are there takes a lock, sends the callback, and only then removes the chord. If
   that worker dies, its task runs again with `acks_late`, and sends the callback.
3. The keys get twice the chord's lifetime as their ttl, and are renewed when half of it is over. So a chord lasts as
   long as parts keep arriving, and each part costs the same however many there are.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from replidict import LockLost
from replidict.api.for_adapters.lookup import Lookup
from replidict.api.for_adapters.writes import BlindWrite
from replidict.contrib.celery.site import OUTAGE_MAX, PAGE, ClusterAccess, ClusterUnavailable, Dict


class Chord:
    """The keys of one chord. It expires if nothing happens for `lifetime` seconds, unless that is None."""

    def __init__(self, cluster: ClusterAccess, group_id: str, lifetime: float | None) -> None:
        self._cluster = cluster
        self._prefix = cluster.folder("chords", str(group_id))
        self._count_key = self._prefix + "count"
        self._size_key = self._prefix + "size"
        self._shape_key = self._prefix + "shape"
        self._parts_prefix = self._prefix + "parts/"
        self._ttl = 2 * lifetime if lifetime else None

    def size(self) -> int | None:
        """Return the number of parts, or None if it is not known yet."""
        return self._cluster.call(lambda d: d.get(self._size_key, linearizable=True))

    def set_size(self, size: int) -> None:
        """Record how many parts there are. Celery does that just before it sends the last one."""
        self._change({self._size_key: (size, self._ttl)}, count_change=0)

    def set_shape(self, shape: list[Any]) -> None:
        """Record the ids of a header with nested groups, as nested lists."""
        self._change({self._shape_key: (shape, self._ttl)}, count_change=0)

    def expect_another(self) -> None:
        """Wait for one more part than the size says."""
        self._change({}, count_change=-1)

    def _change(self, values: dict[str, tuple[Any, float | None]], count_change: int) -> None:
        """Store values with their ttls, and add to the count of parts, in one write. Then renew the keys if needed."""
        self._cluster.call(BlindWrite({}, values, {self._count_key: count_change}).commit)
        self._cluster.call(self._is_complete_or_renew)

    def adding(self, task_id: str, part: str | bytes) -> BlindWrite:
        """Return the write that stores and counts a part, unless this task has already done that."""
        key = f"{self._parts_prefix}{task_id}"
        return BlindWrite({key: None}, {key: (part, self._ttl)}, {self._count_key: 1})

    def finish_if_complete(self, send: Callable[[list[Any], int, list[Any] | None], object]) -> None:
        """If all parts are there, call `send` with them, the size and the shape, and remove the chord."""
        is_sent = False

        def finish(d: Dict) -> None:
            """Under the chord's lock, pass its parts to `send` and delete its keys, unless another worker has."""
            nonlocal is_sent
            if not self._is_complete_or_renew(d):
                return
            lock = d.lock(self._prefix, ttl=self._cluster.ttl)
            if not lock.acquire(timeout=OUTAGE_MAX):
                raise ClusterUnavailable(f"the lock {self._prefix!r} was not free within {OUTAGE_MAX:g} s")
            try:
                stored = dict(d.scan(self._prefix))
                if self._size_key not in stored:  # another worker has finished the chord
                    return
                part_keys = [key for key in stored if key.startswith(self._parts_prefix)]
                if not is_sent:  # this function is repeated if the removal fails
                    send([stored[key] for key in part_keys], stored[self._size_key], stored.get(self._shape_key))
                    is_sent = True
                keys = [self._size_key, self._count_key, self._shape_key, *part_keys]
                for start in range(0, len(keys), PAGE):
                    d.delete_many(keys[start : start + PAGE])
            finally:
                with suppress(LockLost):
                    lock.release()

        self._cluster.call(finish, wait_out_outage=True)

    def _is_complete_or_renew(self, d: Dict) -> bool:
        """Return whether all parts are there. If not, renew the keys once half of their ttl is over. This follows a
        write of the same process, so a plain read is recent enough."""
        lookup = Lookup(d, linearizable=False, timeout=None)
        stored = lookup.keys([self._count_key, self._size_key])
        count = stored.get(self._count_key)
        size = stored.get(self._size_key)
        if count is None:
            return False
        if size is not None and count.value() >= size.value():
            return True
        if self._ttl is None:
            return False
        if count.ttl is None:  # the chord is new, and its other keys were stored with their ttl
            d.expire(self._count_key, self._ttl)
        elif count.ttl < self._ttl / 2:
            d.expire(self._count_key, self._ttl)
            for key in lookup.under(self._prefix):
                d.expire(key, self._ttl)
        return False
