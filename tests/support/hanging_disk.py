"""Makes the commits of the nodes in this process hang."""

import threading
from contextlib import contextmanager

from replidict.runtime import node_watchdog
from replidict.storage.high_water_mark import HighWaterMark
from tests.support.internals import copy_of


def hurry_watchdog(set_attribute=setattr):
    """Have nodes that are opened from now on count as stuck after a second."""
    set_attribute(node_watchdog, "INTERVAL", 0.1)
    set_attribute(node_watchdog, "LOOK_AFTER", 0.3)
    set_attribute(node_watchdog, "STUCK_AFTER", 1.0)
    set_attribute(node_watchdog, "STUCK_ELECTIONS", 0)


@contextmanager
def hanging_commit(d):
    """During this block, the next commit of this dict's node does not return."""
    mark = copy_of(d).store.file.mark
    lock = threading.Lock()
    lock.acquire()

    def note(*arguments):
        with lock:
            HighWaterMark.note(mark, *arguments)

    mark.note = note
    try:
        yield
    finally:
        lock.release()
