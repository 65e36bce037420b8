"""The queues of the result backend `rpc://`. Each thread that sends tasks has one, and Celery never deletes it.

Such a queue is removed when it has expired, or earlier if a token has no room for another queue.
"""

import re
import time
from collections.abc import Callable
from contextlib import suppress

from replidict import DictFull, DiskFull
from replidict.api.for_adapters.settings import wall_times
from replidict.contrib.celery.chunks import QueueChunks
from replidict.contrib.celery.site import ClusterAccess, Dict, logger
from replidict.contrib.entries import LONGEST
from replidict.errors import TooManyQueues

LIFETIME_MIN = 3600.0
"""An unused reply queue stays at least this many seconds, because its task may still be running."""

RENEW_EVERY = 60.0
"""How often a sender renews its queue, in seconds. So the deadlines also show which queues were used last."""

EVICTED_MAX = 50
"""How many queues are evicted at once. It is never more than a tenth of them."""

CHECKED_MAX = 100
"""How many queues one call checks, so that no sender is held up."""

REMOVED_MAX = 5
"""How many queues one call removes."""

_UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[35][0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}")
"""Celery uses the UUID versions 3 and 5. A program's own queues usually have version 4."""


def is_reply_queue(name: str, auto_delete: bool) -> bool:
    """Whether a queue is declared in the way that `rpc://` does it."""
    return auto_delete and _UUID.fullmatch(name) is not None


def renew_reply_queue(cluster: ClusterAccess, name: str, expires: float, d: Dict) -> None:
    """Keep the reply queue `name` for at least `expires` seconds, or for ever if that is 0. Also remove a few queues of
    other senders that have expired.

    Each queue's deadline is stored as a Unix time, two lifetimes after its last renewal.
    """
    deadlines = d.sub(cluster.folder("reply-queues"))
    lifetime = max(expires or LONGEST, LIFETIME_MIN)
    now = time.time()
    if deadlines.get(name, 0) >= now + 2 * lifetime - RENEW_EVERY:
        return  # it was renewed recently

    # Check a sample of the other queues. Names are hashes, so each caller starts elsewhere.
    sample = deadlines.scan(after=name, limit=CHECKED_MAX)
    if len(sample) < CHECKED_MAX:
        sample += deadlines.scan(limit=CHECKED_MAX - len(sample))
    other_deadlines = {other_name: deadline for other_name, deadline in sample if other_name != name}
    # This machine's clock may be ahead, so it is trusted only as far as the latest renewal by another sender.
    trusted_now = min(now, max(other_deadlines.values(), default=0) - 2 * lifetime)
    # A deadline from a clock that was not set means nothing, so such a queue is renewed instead of removed.
    undated = [other_name for other_name, deadline in other_deadlines.items() if wall_times.is_unset(deadline, now)]
    expired = [
        other_name
        for other_name, deadline in other_deadlines.items()
        if deadline < trusted_now and other_name not in undated
    ]
    for other_name in expired[:REMOVED_MAX]:
        QueueChunks(cluster, d, other_name).destroy_queue()
        deadlines.delete(other_name)
    with suppress(DictFull, DiskFull):  # results must stay readable
        deadlines.update(dict.fromkeys([name, *undated], now + 2 * lifetime))


def forget_reply_queue(cluster: ClusterAccess, name: str, d: Dict) -> None:
    """Cancel the expiry of a queue that has turned out to be the program's own."""
    d.delete(cluster.folder("reply-queues") + name)


def making_room[T](cluster: ClusterAccess, function: Callable[[Dict], T], d: Dict) -> T:
    """Call a function that may create a queue. While the token has too many, evict reply queues and call it again."""
    while True:
        try:
            return function(d)
        except TooManyQueues:
            if not evict_reply_queues(cluster, d):
                raise


def evict_reply_queues(cluster: ClusterAccess, d: Dict) -> bool:
    """Remove some of the reply queues that were used longest ago, and return whether there were any. Empty ones go
    first, because a later result creates its queue again."""
    d.barrier()
    queues = d.sub(cluster.folder("queues"))
    unread = {prefix.removesuffix("/"): sum(counts) for prefix, counts in queues.queues().items()}
    deadlines = d.sub(cluster.folder("reply-queues")).get_many(unread)
    older_half = sorted(deadlines, key=deadlines.__getitem__)[: (len(deadlines) + 1) // 2]
    empty = [name for name in older_half if not unread[name]]
    most = min(len(deadlines) // 10 + 1, EVICTED_MAX)
    victims = (empty or older_half)[:most]
    for name in victims:
        has_just_got_result = not unread[name] and any(queues.queue(f"{name}/").counts())
        if not has_just_got_result:
            QueueChunks(cluster, d, name).destroy_queue()
    if dropped := sum(unread[name] for name in victims):
        logger.warning(
            "%d unread results of rpc:// were dropped, because the token has too many queues. Use ignore_result=True "
            "for results that nobody reads, or replidict as the result backend",
            dropped,
        )
    return bool(victims)
