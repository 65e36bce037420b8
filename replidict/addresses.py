"""Parses, normalizes and compares the addresses of nodes, and checks their ids."""

import ipaddress
import re
import socket
import unicodedata
from collections.abc import Iterable

from replidict.errors import ReplidictError, about_arguments

_LOOPBACK = ipaddress.ip_network("127.0.0.0/8"), ipaddress.ip_network("::1/128")


def split_address(address: str, *, to_listen: bool = False) -> tuple[str, int]:
    """Return the host and port of `"host:port"` or `"[::1]:port"`. Raises `ReplidictError` if the address is invalid.

    The host is normalized: IPv6 in its shortest form, names in lower case and without a final dot. If `to_listen` is
    set, wildcard addresses, such as `0.0.0.0` and `::`, are valid, too.
    """
    given_host, colon, digits = address.rpartition(":")
    has_port = bool(colon) and _is_port(digits)
    in_brackets = has_port and given_host.startswith("[") and given_host.endswith("]")
    host = _one_spelling(given_host[1:-1] if in_brackets else given_host)
    is_valid_host = _is_valid_host(host)
    if is_valid_host and not to_listen and _is_unspecified(host):
        problem = "only listen= takes a wildcard address. Give one that the peers can reach"
    elif "://" in address:
        problem = "it is a URL: give the host and port of the node itself, not those of HTTP"
    elif not has_port:
        problem = "it must end in a port from 1 to 65535"
    elif "," in given_host and not in_brackets:
        problem = "give only one address here"
    elif ":" in given_host and not in_brackets:
        problem = "an IPv6 address goes in brackets"
    elif not is_valid_host:
        problem = "it must begin with a host name or IP address"
    else:
        return host, int(digits)
    shown = re.sub(r"://.*[?@].*", "://...", address)  # a URL may have credentials
    raise ReplidictError(f"bad address {shown!r}: {problem}, as in '10.0.0.1:9001' or '[::1]:9001'")


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < 6 and 0 < int(text) < 65536


def _is_valid_host(host: str) -> bool:
    return host != "" and host.isprintable() and not any(char.isspace() or char in "[]/" for char in host)


def _one_spelling(host: str) -> str:
    ip = parse_ip(host)
    return (host if ip is None else str(ip)).lower().removesuffix(".")


def member_of(address: str) -> str:
    """Return a member's address in normalized form. Raises `ValueError` if it is invalid."""
    return checked_address(address, "address")


def check_id(name: str, given: str) -> None:
    """Raise a `ValueError` that names the argument, unless `given` has the form of a node id or a cluster id."""
    if not re.fullmatch("[0-9a-f]{32}", given):
        raise ValueError(f"{name}={given!r}: must be 32 hexadecimal digits")


def checked_address(address: object, name: str, *, to_listen: bool = False) -> str:
    """Return an address in normalized form. If it is invalid, raises a `ValueError` that names the argument."""
    if not isinstance(address, str):
        raise ValueError(f"{name}: {address!r} is not an address: must be a str, 'host:port'")
    try:
        host, port = split_address(address, to_listen=to_listen)
    except ReplidictError as error:
        raise about_arguments(ValueError(f"{name}: {error}"), name) from None
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def named_among(members: Iterable[str], address: str) -> str:
    """Return `address` as it is spelled in `members`, or unchanged if it is not one of them.

    Release 0.2.0 did not normalize addresses, so its nodes only recognize the spelling that their users chose.
    """
    sorted_members = sorted(members)
    if address in sorted_members or (endpoint := _host_and_port(address)) is None:
        return address
    return next((member for member in sorted_members if _host_and_port(member) == endpoint), address)


def _host_and_port(address: str) -> tuple[str, int] | None:
    try:
        return split_address(address)
    except ReplidictError:  # a node without a network has no address
        return None


def _is_unspecified(host: str) -> bool:
    """Whether this host is a wildcard address such as `0.0.0.0`, including spellings like `0` or `0x0`."""
    ip = parse_ip(host)
    if ip is not None:
        return ip.is_unspecified
    try:
        return socket.inet_aton(unicodedata.normalize("NFKC", host)) == bytes(4)
    except OSError, UnicodeError:
        return False


def is_same(address: str, other: str) -> bool:
    """Whether two addresses are the same. Host names are compared, not looked up."""
    host, port = split_address(address)
    other_host, other_port = split_address(other)
    return port == other_port and not _stands_for(host).isdisjoint(_stands_for(other_host))


def _stands_for(host: str) -> set[str]:
    return {"127.0.0.1", "::1"} if host == "localhost" else {host}


def is_loopback(host: str) -> bool:
    """Whether `host` is a loopback host: an address in 127.0.0.0/8, ::1, or the name `localhost`."""
    ip = parse_ip(host)
    return host.lower() == "localhost" if ip is None else any(ip in network for network in _LOOPBACK)


def parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return a host as an IP address, or None if it is a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
