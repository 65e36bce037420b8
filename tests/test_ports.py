"""The claims that keep one test from taking the ports of another."""

import socket
import subprocess
import sys

import pytest

from replidict.addresses import split_address
from replidict.testing.cluster import free_addresses, is_available
from tests.support.ports import MOST_CLAIMS, claim_descriptors, claiming_ports
from tests.support.processes import ROOT


def new_port() -> int:
    [address] = free_addresses(1)
    return split_address(address)[1]


def test_a_port_stays_claimed_while_its_node_is_down():
    """A server can listen on a claimed port again and again, and the port is not available in between."""
    port = new_port()
    for _ in range(2):
        assert not is_available(port)
        socket.create_server(("127.0.0.1", port)).close()


def test_claims_end():
    """A block keeps a limited number of claims, and closes them at its end."""
    before = claim_descriptors()
    with claiming_ports():
        free_addresses(MOST_CLAIMS + 1)
        claims = claim_descriptors() - before
        assert len(claims) == MOST_CLAIMS
    assert claim_descriptors() == before  # a claim that was dropped without being closed would give a warning


@pytest.mark.slow
def test_another_process_does_not_get_a_claimed_port():
    """`free_addresses` in another process skips a port of this test, although it draws that port most often."""
    port = new_port()
    program = f"""
from replidict.testing.cluster import PORTS, free_addresses
print(*free_addresses(1, [{port}] * 100_000 + [*PORTS[:500]]))
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True)
    assert split_address(done.stdout.strip())[1] != port
