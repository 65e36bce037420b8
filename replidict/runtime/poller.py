"""Pollers that build on PySyncObj's, and stay fast with hundreds of idle sockets."""

import select
import sys
import time
from collections import Counter
from collections.abc import Callable
from typing import override

from replidict.runtime.fork_hooks import process_id
from replidict.runtime.pysyncobj_import import POLL_EVENT_TYPE, Poller, createPoller

__all__ = ["POLL_EVENT_TYPE", "Poller", "make_poller"]

FEW = 32
"""How many descriptors are watched with `poll`, whose cost grows with their number."""

type Callback = Callable[[int, int], object]


def make_poller() -> Poller:
    """Return a poller. Only Linux has `epoll`, and gevent removes it. Windows lacks `poll`, and eventlet removes it."""
    if sys.platform == "linux" and hasattr(select, "epoll"):
        return _CrowdPoller()
    return createPoller("poll") if hasattr(select, "poll") else SplitPoller()


SELECT_MAX = 512
"""How many sockets `select` can watch on Windows."""

SPLIT_WAIT = 0.002
"""How long a `SplitPoller` waits for some of its sockets while it neglects the others, in seconds."""


class SplitPoller(Poller):
    """Divides the sockets among several of PySyncObj's pollers if they are too many for `select`."""

    def __init__(self) -> None:
        self._sizes: Counter[Poller] = Counter()
        self._poller_of: dict[int, Poller] = {}

    @override
    def subscribe(self, descr: int, callback: Callback, eventMask: int) -> None:
        if descr not in self._poller_of:
            with_room = (each for each, size in self._sizes.items() if size < SELECT_MAX)
            poller = next(with_room, None) or createPoller("select")
            self._poller_of[descr] = poller
            self._sizes[poller] += 1
        self._poller_of[descr].subscribe(descr, callback, eventMask)

    @override
    def unsubscribe(self, descr: int) -> None:
        if (poller := self._poller_of.pop(descr, None)) is not None:
            # PySyncObj's `unsubscribe` would cause a `KeyError` if `select` has already reported this descriptor.
            poller.subscribe(descr, lambda *_: None, 0)
            self._sizes -= Counter([poller])  # also forgets an empty poller, which Windows would refuse

    @override
    def poll(self, timeout: float) -> None:
        """Poll each poller once, and wait only in the first. If there are several, that wait is kept short."""
        if not self._sizes:  # maps each poller to the number of its sockets
            time.sleep(timeout)
        elif len(self._sizes) > 1:
            timeout = min(timeout, SPLIT_WAIT)
        for poller in list(self._sizes):
            if poller in self._sizes:  # a callback may have emptied it
                poller.poll(timeout)
            timeout = 0.0


if sys.platform == "linux":

    class _CrowdPoller(Poller):
        """Watches the first `FEW` descriptors with PySyncObj's poller, and the others with an `epoll` that it watches
        as one more descriptor. So a node with few connections has no further descriptor or system call."""

        def __init__(self) -> None:
            self._poller = createPoller("auto")
            self._in_poll = set[int]()
            self._epoll: select.epoll | None = None
            self._in_epoll: dict[int, Callback] = {}
            self._process = process_id()
            self.poll = self._poller.poll  # type: ignore[method-assign]  # saves a call in each step

        @override
        def subscribe(self, descr: int, callback: Callback, eventMask: int) -> None:
            fits_in_poll = descr in self._in_poll or len(self._in_poll) < FEW
            # The first few descriptors use `poll`. The others use epoll, if it can be opened.
            if descr not in self._in_epoll and (fits_in_poll or not self._open_epoll()):
                self._in_poll.add(descr)
                self._poller.subscribe(descr, callback, eventMask)
                return
            assert self._epoll is not None
            events = select.EPOLLIN if eventMask & POLL_EVENT_TYPE.READ else 0
            events |= select.EPOLLOUT if eventMask & POLL_EVENT_TYPE.WRITE else 0
            if self._process == process_id():  # a forked child shares the `epoll` with its parent
                (self._epoll.modify if descr in self._in_epoll else self._epoll.register)(descr, events)
            self._in_epoll[descr] = callback

        def _open_epoll(self) -> bool:
            """Create the `epoll` unless it exists. Returns False if that is impossible."""
            if self._epoll is None:
                try:
                    self._epoll = select.epoll()
                except OSError:  # no descriptor is left
                    return False
                self._poller.subscribe(self._epoll.fileno(), self._on_epoll_ready, POLL_EVENT_TYPE.READ)
            return True

        @override
        def unsubscribe(self, descr: int) -> None:
            if self._epoll is None or self._in_epoll.pop(descr, None) is None:
                self._in_poll.discard(descr)
                self._poller.unsubscribe(descr)
            elif not self._in_epoll:
                self._poller.unsubscribe(self._epoll.fileno())
                self._epoll.close()
                self._epoll = None
            elif self._process == process_id():
                self._epoll.unregister(descr)

        def _on_epoll_ready(self, _descr: int, _mask: int) -> None:
            for descr, events in () if self._epoll is None else self._epoll.poll(0):
                mask = POLL_EVENT_TYPE.READ if events & select.EPOLLIN else 0
                mask |= POLL_EVENT_TYPE.WRITE if events & select.EPOLLOUT else 0
                mask |= POLL_EVENT_TYPE.ERROR if events & (select.EPOLLERR | select.EPOLLHUP) else 0
                if (callback := self._in_epoll.get(descr)) is not None:  # an earlier callback may have removed it
                    callback(descr, mask)
