"""Turns host names into socket addresses."""

import encodings.idna  # noqa: F401 -- `getaddrinfo` needs it, and the program may have dropped its privileges by then
import socket
from typing import Any

from replidict.errors import ReplidictError

type Target = tuple[socket.AddressFamily, Any]  # address family and socket address


def numeric(host: str, port: int) -> list[Target]:
    """Convert an IP address or `localhost` to socket addresses, without a lookup. Returns an empty list for other
    names."""
    if host.lower() == "localhost":
        return [*numeric("127.0.0.1", port), *numeric("::1", port)]
    try:
        return resolve(host, port, socket.AI_NUMERICHOST)
    except OSError, UnicodeError:
        return []


def resolve(host: str, port: int, flags: int = 0) -> list[Target]:
    """Look up the addresses of a host name. Blocks."""
    infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags | socket.AI_NUMERICSERV)
    return list(dict.fromkeys((family, target) for family, _, _, _, target in infos))


def look_up(host: str, port: int) -> list[Target]:
    """Return the socket addresses of a host. Blocks if the name has to be looked up, possibly for a long time. Raises
    `ReplidictError` if it can't be resolved."""
    try:
        return numeric(host, port) or resolve(host, port)
    except (OSError, UnicodeError) as error:
        raise ReplidictError(f"the name {host!r} can't be resolved: {reason(error)}") from error


def reason(error: BaseException | None) -> str:
    """Return the operating system's message for an error."""
    return str(getattr(error, "strerror", None) or error)
