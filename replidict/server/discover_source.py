"""Turns `discover=` into addresses: calls the program's function, perhaps from a node process, and resolves names."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from traceback import format_exception_only

from replidict.errors import ReplidictError, printable
from replidict.operations.arguments import discovered_addresses
from replidict.protocol import copy_messages as msg
from replidict.protocol.discovery_messages import ADDRESSES_MAX
from replidict.security import checked_address, is_loopback, split_address
from replidict.server.relay import Relay
from replidict.transport.sockets import look_up

PROGRAM_WAIT, CALL_TIMEOUT = 2.0, 60.0
"""How long a node process waits for a program that offers its function, and for the function's result, in seconds."""

Source = Callable[[], Iterable[str]]
"""Returns the addresses of `discover=`, whose names are not resolved yet."""


class DiscoverError(ReplidictError):
    """The function that was given as `discover=` has failed."""


def call_source(source: Source) -> list[str]:
    """Call the program's function, and check its result. Raises `DiscoverError`."""
    try:
        return discovered_addresses(source())
    except DiscoverError:
        raise
    except BaseException as error:  # including SystemExit, which must not end a thread of this package
        text = "".join(format_exception_only(error)).strip()
        raise DiscoverError(f"its function has failed: {printable(text)}") from error


def resolve(source: Source, own: str) -> tuple[list[str], str]:
    """Return the addresses that `discover=` stands for, and why some are missing, or an empty string. Blocks."""
    try:
        names = call_source(source)
    except DiscoverError as error:
        return [], str(error)
    found, problem = set[str](), ""
    for name in sorted(set(names) - {own}):
        host, port = split_address(name)
        if is_loopback(host):  # `localhost` is one machine, although it has two IP addresses
            found.add(name)
            continue
        try:
            found.update(_address(target[0], port) for _, target in look_up(host, port))
        except (ReplidictError, ValueError) as error:
            problem = problem or str(error)
    if len(found) > ADDRESSES_MAX:
        return [], f"it stands for {len(found)} addresses, and {ADDRESSES_MAX} is the maximum"
    return sorted(found - {own}), problem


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
            raise DiscoverError(answer.error)
        return answer.addresses
