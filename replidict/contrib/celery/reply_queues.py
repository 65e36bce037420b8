"""The queues of the result backend `rpc://`. Each thread that sends tasks has one, and Celery never deletes it."""

from __future__ import annotations

import re
import time
from contextlib import suppress

from replidict import DictFull, DiskFull
from replidict.contrib.celery.site import Dict, Site

LIFETIME_MIN = 3600.0
"""An unused reply queue stays at least this many seconds, because its task may still be running."""

CHECKED_MAX = 100
"""How many queues one call checks, so that no sender is held up."""

REMOVED_MAX = 5
"""How many queues one call removes."""

_UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[35][0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}")
"""Celery uses the UUID versions 3 and 5. A program's own queues usually have version 4."""


def is_reply_queue(name: str, auto_delete: bool) -> bool:
    """Whether a queue is declared in the way that `rpc://` does it."""
    return auto_delete and _UUID.fullmatch(name) is not None


def renew_reply_queue(site: Site, name: str, expires: float, d: Dict) -> None:
    """Keep a queue for at least `expires` seconds. If that takes a write, also remove queues that have expired."""
    deadlines = d.sub(site.folder("reply-queues"))
    lifetime = max(expires, LIFETIME_MIN)
    now = time.time()
    if deadlines.get(name, 0) >= now + lifetime:
        return
    sample = deadlines.scan(after=name, limit=CHECKED_MAX)  # names are hashes, so each caller starts elsewhere
    if len(sample) < CHECKED_MAX:
        sample += deadlines.scan(limit=CHECKED_MAX - len(sample))
    expired = [other for other, deadline in dict(sample).items() if deadline < now and other != name]
    for other in expired[:REMOVED_MAX]:
        d.queue(site.folder("queues", other)).destroy()
        deadlines.delete(other)
    with suppress(DictFull, DiskFull):  # results must stay readable
        deadlines[name] = now + 2 * lifetime


def forget_reply_queue(site: Site, name: str, d: Dict) -> None:
    """Cancel the expiry of a queue that has turned out to be the program's own."""
    d.delete(site.folder("reply-queues") + name)
