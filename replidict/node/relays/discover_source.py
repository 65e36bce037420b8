"""Turns `discover=` into addresses: calls the program's function, perhaps from a node process, and resolves names."""

import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf
from traceback import format_exception_only
from typing import override

from replidict.addresses import checked_address, is_loopback, split_address
from replidict.calls.arguments import discover_entries
from replidict.errors import ReplidictError
from replidict.messages import copy_messages as msg
from replidict.messages.discovery_messages import ADDRESSES_MAX
from replidict.node.relays.relay import Relay
from replidict.runtime.threads import OWN_THREADS, CallInThread, clock
from replidict.text import printable
from replidict.transport import unix
from replidict.transport.host_lookup import look_up

PROGRAM_WAIT = 2.0
"""How long a node process waits for a program that offers its function, in seconds."""

CALL_TIMEOUT = 60.0
"""How long a node process waits for the function's result, in seconds."""

LOOKUP_TIMEOUT = 5.0  # after this many seconds, a round goes on without the lookup
STOP_POLL = 0.05  # how often a wait checks whether the node has stopped, in seconds

REPEAT_LOOKUP_AFTER = 20.0, 600.0
"""After how many seconds another lookup begins beside one that hangs. Each leaves a thread behind, so the time doubles
while none returns, up to the second number."""

type Source = Callable[[], Iterable[str]]
"""Returns the addresses of `discover=`, whose names are not resolved yet."""

type Listed = tuple[list[str], str]
"""The addresses that were found, and why some are missing (an empty string if none is)."""


class DiscoverError(ReplidictError):
    """The function that a program was given as `discover=` has failed, or some of its entries are not `usable`."""

    def __init__(self, why: str, usable: Iterable[str] = ()) -> None:
        super().__init__(why)
        self.usable = list(usable)


class Lookups:
    """Runs lookups in threads of their own, because they may never return. Only one thread may use this."""

    def __init__(self, look_up: Callable[[], Listed]) -> None:
        self._look_up = look_up
        self._calls: list[CallInThread[Listed]] = []  # those begun since the last result, oldest first
        self._repeat_at = -inf

    def result(self, check_stopped: Callable[[], None] = lambda: None) -> Listed:
        """Return the result of a lookup, without waiting longer than `LOOKUP_TIMEOUT`. A lookup that takes longer goes
        on, and a later call gets its result. `check_stopped` is called regularly, and can end the wait with an
        exception."""
        # Begin a lookup if none is under way, or if the earlier ones have hung for too long.
        if not self._calls or clock() >= self._repeat_at:
            first_delay, longest_delay = REPEAT_LOOKUP_AFTER
            doublings = min(len(self._calls), 30)  # one for each lookup that hangs, capped to avoid an overflow
            self._repeat_at = clock() + min(first_delay * 2**doublings, longest_delay)
            self._calls.append(CallInThread(self._look_up, f"{OWN_THREADS}discover", calls_program=True))

        # Wait until any lookup has finished. Take the newest such one, and abandon the others.
        deadline = clock() + LOOKUP_TIMEOUT
        while (call := self._newest_finished()) is None:
            check_stopped()
            if clock() >= deadline:
                return [], f"its lookup has not returned within {LOOKUP_TIMEOUT:g} s"
            self._calls[-1].wait(STOP_POLL)
        self._calls = []
        call.join(STOP_POLL)
        return call.result()

    def _newest_finished(self) -> CallInThread[Listed] | None:
        return next((call for call in reversed(self._calls) if call.done()), None)

    def join(self) -> None:
        """Give the last lookup a moment to end."""
        if self._calls:
            self._calls[-1].join(STOP_POLL)


def call_source(source: Source) -> Listed:
    """Call the program's function, and return its valid entries in normalized form."""
    try:
        entries = discover_entries(source())
    except DiscoverError as error:
        return error.usable, str(error)
    except BaseException as error:  # noqa: BLE001 -- including SystemExit, which must not end a thread of this package
        return [], f"its function has failed: {printable(''.join(format_exception_only(error)).strip())}"
    valid = set[str]()
    problem = ""
    for entry in entries:
        try:
            valid.add(checked_address(entry, "discover"))
        except ValueError as error:
            problem = problem or f"its function has returned a bad entry: {printable(str(error))}"
    return sorted(valid), problem


def resolve(source: Source, own_address: str) -> Listed:
    """Return the addresses that `discover=` stands for, without this node's own, and why any are missing. This blocks
    while host names are resolved."""
    names, problem = call_source(source)
    addresses = set[str]()
    for name in sorted(set(names) - {own_address}):
        host, port = split_address(name)
        if is_loopback(host):  # `localhost` is one machine, although it has two IP addresses
            addresses.add(name)
            continue
        try:
            addresses.update(_address(target[0], port) for _, target in look_up(host, port))
        except (ReplidictError, ValueError) as error:
            problem = problem or str(error)
    if len(addresses) > ADDRESSES_MAX:
        return [], f"it stands for {len(addresses)} addresses, and {ADDRESSES_MAX} is the maximum"
    return sorted(addresses - {own_address}), problem


def _address(ip: str, port: int) -> str:
    return checked_address(f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}", "discover")


class RelayedSource(Relay):
    """The `Source` of a node process, which has one of its programs call the function."""

    def __call__(self) -> list[str]:
        """Return the function's result. Raises `DiscoverError`."""
        body = self.ask(msg.encode(msg.OfferDiscover()), PROGRAM_WAIT, CALL_TIMEOUT)
        if body is None:
            raise DiscoverError("it is a function, and no program that was given it is attached to this node")
        answer = msg.decode_discovered(body)
        if answer.error:
            raise DiscoverError(answer.error, answer.addresses)
        return answer.addresses


class StarterSource(RelayedSource):
    """Asks the program that is starting the node process, because no program can attach until the node is open."""

    def __init__(self, channel: socket.socket) -> None:
        """`channel` is the socket on which that program waits for the node to open."""
        super().__init__()
        self._channel = channel

    @override
    def ask(self, request: bytes, wait: float, timeout: float) -> bytes | None:
        with suppress(OSError), self._channel.dup() as sock:  # raised if the program no longer waits
            return unix.ask(sock, request, timeout) or None
        return None
