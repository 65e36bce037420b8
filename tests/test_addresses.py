"""The addresses of nodes."""

import pytest

from replidict import ReplidictError
from replidict.addresses import member_of, split_address


@pytest.mark.parametrize(
    ("address", "parts"),
    [
        ("10.0.0.1:7000", ("10.0.0.1", 7000)),
        ("[::1]:65535", ("::1", 65535)),
        ("db1.example:1", ("db1.example", 1)),
        ("DB1.Example.:00001", ("db1.example", 1)),
        ("[FD78:0:0::01]:1", ("fd78::1", 1)),
        ("[::ffff:a00:1]:1", ("::ffff:10.0.0.1", 1)),
    ],
)
def test_addresses(address: str, parts: tuple[str, int]) -> None:
    """An address is a host and a port, with brackets around an IPv6 host. Its spellings all give the same one."""
    assert split_address(address) == parts
    assert split_address(member_of(address)) == parts


@pytest.mark.parametrize(
    "address",
    ["", ":", "host", "host:", ":7000", "host:0", "host:65536", "host:x", "host:-1", "host: 7", "::1:7000", "[]:7000",
     "ho st:7000", "host:0000070001", "host:\u0667", "0.0.0.0:7000", "[::]:7000", "0:7000", "0x0:7000",
     "\uff10:7000", "a\nb:7000", "http://host:7000"],
)  # fmt: skip
def test_bad_addresses(address: str) -> None:
    """An address that peers can't connect to is refused, and the error shows a correct one."""
    with pytest.raises(ReplidictError, match=r"10\.0\.0\.1:9001"):
        split_address(address)
