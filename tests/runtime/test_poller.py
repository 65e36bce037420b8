"""The poller treats the first few descriptors and the crowd behind them alike."""

import select
import socket
from contextlib import ExitStack

import pytest
from pysyncobj.poller import POLL_EVENT_TYPE

from replidict.runtime.poller import FEW, SplitPoller, make_poller

READ = POLL_EVENT_TYPE.READ
WRITE = POLL_EVENT_TYPE.WRITE


@pytest.mark.parametrize("make", [make_poller, SplitPoller])
def test_events_arrive_for_many_sockets_until_they_are_unsubscribed(make, monkeypatch):
    """The poller reports the right events for sockets among the first `FEW` and beyond them, and none after
    `unsubscribe`.
    """
    monkeypatch.setattr("replidict.runtime.poller.SELECT_MAX", FEW)
    poller = make()
    seen = {}

    def events():
        seen.clear()
        poller.poll(0)
        return {fd: mask & (READ | WRITE) for fd, mask in seen.items()}

    with ExitStack() as opened:
        pairs = [[*map(opened.enter_context, socket.socketpair())] for _ in range(FEW + 3)]
        fds = [ours.fileno() for ours, _ in pairs]
        for fd in fds:
            poller.subscribe(fd, seen.__setitem__, READ)
        assert events() == {}
        # Make some sockets readable, and ask whether two others are writable.
        for at in (0, -1):
            pairs[at][1].send(b"!")
        pairs[-2][1].close()
        for at in (1, -3):
            poller.subscribe(fds[at], seen.__setitem__, READ | WRITE)
        assert events() == {fds[0]: READ, fds[-1]: READ, fds[-2]: READ, fds[1]: WRITE, fds[-3]: WRITE}
        for fd in fds[1:-1]:
            poller.unsubscribe(fd)
        assert events() == {fds[0]: READ, fds[-1]: READ}
        for fd in fds:
            poller.unsubscribe(fd)
        assert events() == {}


def test_without_poll_a_callback_may_unsubscribe_a_socket_that_is_ready(monkeypatch):
    """With only `select`, as on Windows and under eventlet, a callback may unsubscribe another socket that is ready.
    That socket's callback is then not called.
    """
    for name in ("poll", "epoll"):
        monkeypatch.delattr(select, name, raising=False)
    poller = make_poller()
    seen = []

    def unsubscribe_all(descriptor, events):
        seen.append(descriptor)
        for each in pair:
            poller.unsubscribe(each.fileno())

    pair = socket.socketpair()
    with pair[0], pair[1]:
        for each in pair:
            poller.subscribe(each.fileno(), unsubscribe_all, WRITE)
        poller.poll(60)
    assert len(seen) == 1
