"""Marks for the tests that need something which not every machine has."""

import socket
import sys

import pytest


def needs_linux(reason: str) -> pytest.MarkDecorator:
    """Skip a test on other systems. `reason` says what they lack."""
    return pytest.mark.skipif(sys.platform != "linux", reason=f"needs Linux: {reason}")


def has_ipv6() -> bool:
    """Whether the loopback has an IPv6 address. In many containers it has none, although the kernel supports IPv6."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")
needs_many_loopbacks = needs_linux("the addresses after 127.0.0.1")
needs_full_device = needs_linux("/dev/full")
