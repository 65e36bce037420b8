"""Locks a directory for a node of this process, and checks the settings with which that node is opened.

A *provisional* node is one that the `replidict` command has started. It gives way when a program opens the directory.
"""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable
from functools import partial

from replidict.calls.arguments import network_of
from replidict.errors import InUseError
from replidict.fsm.values.codec import Codec
from replidict.messages import copy_messages as msg
from replidict.node.cluster.joining import Joiner
from replidict.node.lifecycle import node_runner
from replidict.node.lifecycle.node_runner import NodeRunner
from replidict.node.relays.discover_source import Source
from replidict.options import NO_NETWORK
from replidict.runtime.nonblocking import NO_SIGPIPE
from replidict.runtime.threads import clock
from replidict.security import TLS, Security
from replidict.signals import ignoring
from replidict.storage.directory import Directory, absolute
from replidict.storage.directory_lock import LoadWatch, is_provisional
from replidict.transport import loopback, unix
from replidict.transport.framing import frame


def opener(settings: msg.NodeSettings, codec: Codec, source: Source | None) -> Callable[..., NodeRunner]:
    """Check the network settings, and return a function that opens the node in a locked directory. `source` is
    the program's `discover=`, if that is a function.

    Raises `ValueError` or `SecurityError` if the settings are wrong. The returned function raises the same errors as
    `NodeRunner`.
    """
    security, join = check_network(settings)
    return partial(NodeRunner, settings=settings, security=security, join=join, codec=codec, source=source)


def check_network(settings: msg.NodeSettings) -> tuple[Security | None, Joiner | None]:
    """Check the network settings, and return the node's `Security` (None without a network) and its `Joiner` (None
    unless it joins a cluster). Raises `ValueError` or `SecurityError` if the settings are wrong."""
    address = None if settings.address == NO_NETWORK else settings.address
    tls = None if settings.tls is None else TLS(**settings.tls)
    secret = None if settings.secret is None else [settings.secret, *settings.other_secrets]
    security = network_of(address, settings.listen, tls, secret, settings.insecure, settings.options.require_encryption)
    if settings.join is None or security is None:
        return security, None
    return security, Joiner(settings.address, settings.join, settings.voter, security, settings.timeout)


PAUSE = 0.02
"""How long `replidict serve` waits before it tries the lock again, in seconds."""

GIVE_WAY_WITHIN = 10.0
"""How long `replidict serve` waits for a node process that is starting or stopping, in seconds."""

PROVISIONAL_WITHIN = 60.0
"""How long a program waits for a node that the `replidict` command has started, in seconds. That node can't hand over
the directory until it has loaded the dict."""


def locked(path: str | os.PathLike[str]) -> Directory:
    """Lock a directory, so that this process can run the node itself. If a node process holds the lock, ask it to exit.
    It keeps running if programs are using the dict, but gives way if only commands are.

    Raises `StorageError` if the directory can't be locked.
    """
    with ignoring(InUseError):
        return node_runner._lock_after_closing(path)
    if is_provisional(absolute(path)):
        return taken_over(path, PROVISIONAL_WITHIN)
    ask_holder(path, msg.Leave())
    return node_runner._lock_after_closing(path)


def taken_over(path: str | os.PathLike[str], seconds: float = GIVE_WAY_WITHIN) -> Directory:
    """Lock a directory within this many seconds. If a node process holds the lock, ask it to hand the lock over. It
    does so even if programs are using the dict. The time that it spends loading doesn't count.

    Raises `StorageError` if the directory can't be locked.
    """
    deadline = clock() + seconds
    load = LoadWatch(absolute(path))
    while True:
        try:
            return Directory(path)
        except InUseError:
            reply, descriptors = ask_holder(path, msg.GiveWay())
            if descriptors:
                directory = Directory(path, descriptors)
                directory.lock.set_provisional(False)
                return directory
            if load.has_advanced():
                deadline = clock() + seconds
            if reply or clock() >= deadline:
                raise
            time.sleep(PAUSE)  # the node process may be starting or stopping


def ask_holder(path: str | os.PathLike[str], message: msg.Leave | msg.GiveWay) -> tuple[bytes, list[int]]:
    """Send a message to the process that runs the node. Returns its answer and any file descriptors sent with it. Both
    are empty if there is no such process."""
    with ignoring(OSError), unix.call(absolute(path)) as sock:
        return exchange(sock, message)
    return b"", []


def exchange(sock: socket.socket, message: msg.Leave | msg.GiveWay) -> tuple[bytes, list[int]]:
    """Like `ask_holder`, on an open connection. Raises `OSError` if that fails."""
    sock.settimeout(GIVE_WAY_WITHIN)
    sock.sendall(frame(msg.encode(message)), NO_SIGPIPE)
    if sys.platform == "win32" or loopback.IS_USED:  # the lock can't be sent, so the other process releases it
        return sock.recv(4096), []
    reply, descriptors, *_ = socket.recv_fds(sock, 4096, 2)
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    return reply, descriptors
