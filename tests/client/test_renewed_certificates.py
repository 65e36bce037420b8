"""Each further connection of a long-lived program uses the certificates that its files have by then."""

from unittest import mock

import pytest

from replidict import ReadTimeout, ReplicatedDict, ReplidictError, SecurityError
from replidict.client.connected_runner import link_of
from replidict.client.rpc import Client
from replidict.security.modes import security_for
from tests.support.clusters import QUICK, free_addresses, wait_until
from tests.support.internals import copy_of, runner_of
from tests.support.wire import Certificates


@pytest.fixture
def node(tmp_path):
    """A node whose certificate files are in `tmp_path`."""
    [address] = free_addresses(1)
    tls = Certificates(tmp_path).good
    with ReplicatedDict(tmp_path / "d", address=address, tls=tls, options=QUICK, timeout=60) as opened:
        opened["a"] = 1
        yield opened


@pytest.fixture
def program(node):
    """A connected dict that has the same certificate files as its node."""
    with ReplicatedDict.connect(node.status().address, tls=runner_of(node).security.tls, timeout=60) as d:
        yield d


def renew(node, folder):
    """Replace the files with those of a new CA, so that the node refuses the old certificate."""
    Certificates(folder)
    runner_of(node).security.read_certificates()


def test_a_backup_uses_renewed_certificates(node, program, tmp_path):
    """The program's first connection is still open, so nothing else has made it read the files."""
    renew(node, tmp_path)
    assert program.backup(tmp_path / "backup").revision == 1


@pytest.mark.parametrize("is_readable", [False, True])
def test_a_backup_falls_back_on_the_old_certificates(program, tmp_path, certificates, is_readable):
    """The new file is still empty, or from a CA that the node doesn't trust yet."""
    content = (certificates.folder / "good.pem").read_bytes() if is_readable else b""
    (tmp_path / "good.pem").write_bytes(content)
    assert program.backup(tmp_path / "backup").revision == 1


def dial_again(program):
    """Make one attempt to connect, as the program does after a fork or a lost connection. Raises if it fails."""
    copy = copy_of(program)
    link = link_of(copy)
    connection = copy.call_and_wait(lambda: link._dialer.dial(link.host.address, link.host.target, lambda body: None))
    wait_until(lambda: copy.call_and_wait(connection.poll_handshake), "the node has accepted the certificate")
    copy.call_and_wait(connection.close)


def test_a_refusal_of_old_certificates_leads_to_another_attempt(node, program, tmp_path):
    """After a `SecurityError`, a forked child would not make that attempt."""
    renew(node, tmp_path)
    with pytest.raises(ReplidictError) as refusal:
        dial_again(program)
    assert not isinstance(refusal.value, SecurityError)
    dial_again(program)


def test_reconnecting_works_before_the_node_trusts_the_new_certificate(program, tmp_path, certificates):
    """The first attempt still uses the old one."""
    (tmp_path / "good.pem").write_bytes((certificates.folder / "good.pem").read_bytes())
    dial_again(program)


def test_a_watch_checks_its_node_with_renewed_certificates(node, tmp_path, monkeypatch):
    """A refused connection would count as a sign that the node is current, so the watch would never leave it."""
    address = node.status().address
    security = security_for(address, runner_of(node).security.tls, None, False)
    with Client(address, security=security, timeout=60) as client:
        renew(node, tmp_path)
        monkeypatch.setattr(Client, "request", mock.Mock(side_effect=ReadTimeout("the node is cut off")))
        assert not client.is_current(60)
