"""Keeps other tests from taking the port of a node that has not started yet, or is being restarted.

A port is claimed by binding a UDP socket to the same number. That doesn't hinder the node, which uses TCP, but
`free_addresses` skips the port in every process of every user. The claim ends with its process at the latest. Outgoing
connections don't take the port either, because `PORTS` is below the range that they use.
"""

import socket
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from replidict.testing.cluster import is_available

MOST_CLAIMS = 64
"""How many claims a block keeps. A test that starts many clusters in turn would otherwise run out of descriptors."""

_claims_by_block: list[deque[socket.socket]] = []


def claim_descriptors() -> set[int]:
    """Return the file descriptors of all claims."""
    return {claim.fileno() for claims in _claims_by_block for claim in list(claims)}


@contextmanager
def claiming_ports() -> Iterator[None]:
    """Claim the ports that `free_addresses` returns inside this block, until the block ends."""
    claims = deque[socket.socket]()

    def claim_if_available(port: int) -> bool:
        if not is_available(port):
            return False
        claim = socket.socket(type=socket.SOCK_DGRAM)
        try:
            claim.bind(("127.0.0.1", port))
        except OSError:  # another process was faster
            claim.close()
            return False
        claims.append(claim)
        if len(claims) > MOST_CLAIMS:
            claims.popleft().close()
        return True

    _claims_by_block.append(claims)
    try:
        with mock.patch("replidict.testing.cluster.is_available", claim_if_available):
            yield
    finally:
        for claim in _claims_by_block.pop():
            claim.close()
