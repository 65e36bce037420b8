"""A secret or a token encrypts: what somebody in between sees and can do, and how the secret is changed."""

import hmac
import os
import secrets
import select
import socket
import ssl
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from unittest.mock import Mock

import pytest

from replidict import Options, ReplicatedDict, ReplidictError, SecurityError
from replidict.addresses import split_address
from replidict.client.rpc import Client
from replidict.messages import client_messages as msg
from replidict.messages.peer_messages import AppendEntries, Entry, TimeoutNow, encode
from replidict.security.modes import security_for
from replidict.testing.cluster import free_addresses
from replidict.transport import dialing
from replidict.transport.certificate import make_certificate
from replidict.transport.framing import frame
from replidict.transport.handshake import Hello, Proof
from replidict.transport.proofs import token_refusal_mac
from replidict.transport.traffic import HANDSHAKES_PER_TICK
from tests.support.clusters import QUICK, STEADY, node_of, open_member, wait_until
from tests.support.command import stdout_of
from tests.support.link import HIGH, LOW, End, assert_refused, exchange_bytes
from tests.support.relay import Relay
from tests.support.wire import SECRET
from tests.support.wire_nets import a_net

OLD = SECRET
NEW = "the secret that replaces it"


def security(secret=SECRET, **more):
    return security_for(LOW, None, secret, False, **more)


WITH_SECRET = security()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    [address] = free_addresses(1)
    with ReplicatedDict(
        tmp_path_factory.mktemp("encryption") / "d", address=address, secret=SECRET, options=STEADY
    ) as d:
        yield d


@pytest.fixture(scope="module", params=["secret", "token"])
def credentials(request, node):
    """What a client of `node` authenticates with."""
    if request.param == "secret":
        return WITH_SECRET
    return security(None, token=node.create_token("relayed", write=[""]))


# -- somebody in between ----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_no_key_or_value_is_in_the_bytes(tmp_path, monkeypatch):
    """With nothing but a secret, a relay sees no key, value or credential: not between members, and not to a connected
    program or the command, with the secret or with a token."""
    addresses = free_addresses(2)
    with ExitStack() as stack:
        # The members reach each other only through relays, which record all bytes.
        between = {split_address(each): stack.enter_context(Relay(each)) for each in addresses}
        dial = dialing.dial
        monkeypatch.setattr(dialing, "dial", lambda to: dial((to[0], split_address(between[to[1]].address))))
        first, _ = (stack.enter_context(open_member(tmp_path, addresses, n, secret=SECRET, timeout=60)) for n in (0, 1))
        first["hidden key"] = "hidden value"
        token = first.create_token("program", write=["hidden"], partial=True)
        origin = node_of(first).origin  # the key that signs a token's refusal

        # Three more relays serve a program with the secret, one with the token, and the command.
        relays = [stack.enter_context(Relay(addresses[0])) for _ in range(3)]
        for relay, given in zip(relays, ({"secret": SECRET}, {"token": token}), strict=False):
            with ReplicatedDict.connect(relay.address, timeout=60, **given) as d:
                assert d.get("hidden key", linearizable=True) == "hidden value"
                d["hidden too"] = "hidden as well"
        assert "hidden as well" in stdout_of(relays[2].address, "get", "hidden too", REPLIDICT_SECRET=SECRET)
    for seen in (b"".join(relay.seen for relay in between.values()), *(relay.seen for relay in relays)):
        assert len(seen) > 1000
        assert not any(text.encode() in seen for text in ("hidden", SECRET, token[-64:], origin))


def test_the_hash_of_the_origin_does_not_sign_a_refusal(tmp_path, monkeypatch):
    """A token's refusal can't be forged from the hash of the cluster's origin, which is sent unencrypted. HMAC replaces
    a long key by its hash, so this must hold even if Python's default tokens become longer.
    """
    monkeypatch.setattr(secrets, "DEFAULT_ENTROPY", 64)
    with open_member(tmp_path, free_addresses(1), 0, secret=SECRET, timeout=60) as d:
        d.create_token("program", write=["key"], partial=True)
        node = node_of(d)
        forged = hmac.digest(node.engine.lineage().origin, b"replidict token refusal ", "sha256")
        assert forged != token_refusal_mac(node.origin, b"")


def test_a_relay_that_ends_tls_is_found_out(node, credentials):
    """A relay that terminates TLS can't connect a client: the node refuses a proof that was made for another
    certificate.
    """
    with Relay(node.status().address, ends_tls=True) as relay, pytest.raises(SecurityError, match="refuses it"):
        Client(relay.address, security=credentials, timeout=60)
    assert b"different secrets" in relay.seen or b"intercepts TLS" in relay.seen


def changed(name, value):
    """Return a function that sets one field in a decoded `Hello`."""
    at = Hello.__struct_fields__.index(name) + 1  # the tag comes first
    return lambda fields: [*fields[:at], value, *fields[at + 1 :]]


NO_TLS = changed("encrypts", False)
EDITS = {
    "neither announces TLS": (NO_TLS, NO_TLS),
    "the caller doesn't announce TLS": (NO_TLS, list),
    "the node doesn't announce TLS": (list, NO_TLS),
    "both are in plain mode": (changed("mode", "plain"),) * 2,
    "the caller's release": (changed("level", 5), list),
    "the node's release": (list, changed("level", 5)),
}


@pytest.mark.parametrize("edit", EDITS)
def test_a_relay_can_not_change_a_hello(node, credentials, edit):
    """If a relay changes a `Hello` in either direction, the handshake fails. So it can't turn off encryption."""
    with Relay(node.status().address, EDITS[edit]) as relay, pytest.raises(ReplidictError):
        Client(relay.address, security=credentials, timeout=60)


def test_a_recorded_connection_can_not_be_replayed(node, credentials):
    """The node closes a connection that repeats the bytes of an earlier one, and doesn't repeat its write."""
    address = node.status().address
    with Relay(address) as relay, Client(relay.address, security=credentials, timeout=60) as client:
        client.request(msg.SetRequest, b"\xa1k", b"\x01")
    node.barrier()
    revision = node.revision
    recorded = relay.recorded[0][0]  # what the client has sent
    hello = 4 + int.from_bytes(recorded[:4], "big")  # the end of the first frame, after its length field
    with socket.create_connection(split_address(address), timeout=60) as sock, suppress(ConnectionError):
        sock.sendall(recorded[:hello])
        assert b"replidict" in sock.recv(65536)
        sock.sendall(recorded[hello:])
        while sock.recv(65536):
            pass
    node.barrier()
    assert node.revision == revision


@pytest.mark.parametrize("extra", [frame(encode(Proof(b""))), b"\x00\x00"], ids=["a frame", "part of a frame"])
@pytest.mark.parametrize("to", ["caller", "called"])
def test_plain_text_can_not_be_slipped_in_before_tls(to, extra):
    """Bytes that follow a `Hello` are not taken for the beginning of the encrypted stream."""
    caller = End(HIGH, WITH_SECRET, called=LOW)
    called = End(LOW, WITH_SECRET)
    called.receive(caller.take() + (extra if to == "called" else b""))
    caller.receive(called.take() + (extra if to == "caller" else b""))
    exchange_bytes(caller, called)
    assert (caller.opened, called.opened, caller.admitted) == (0, 0, [])
    assert (caller if to == "caller" else called).code == "protocol"


def test_tls_mode_takes_no_member_without_tls(certificates):
    """A node with certificates refuses a member's unencrypted `Hello`, even if that claims the mode "tls"."""
    called = End(LOW, certificates.security("tls"))
    called.receive(frame(encode(Hello("replidict", 1, "tls", "c1", "x", HIGH, bytes(32), 8, "2.0.0"))))
    assert called.code == "mode"


def test_encryption_can_not_be_required_without_credentials(tmp_path):
    """`require_encryption=True` raises `SecurityError` if there is neither a secret nor TLS, for a node and for
    `connect`.
    """
    options = Options(require_encryption=True)
    with pytest.raises(SecurityError, match="require_encryption=True needs secret= or tls="):
        ReplicatedDict(tmp_path / "d", address=LOW, options=options)
    with pytest.raises(SecurityError, match="require_encryption=True needs secret= or tls="):
        ReplicatedDict.connect(LOW, options=options)


# -- costs and traces -------------------------------------------------------------------------------------------------


def test_a_message_costs_each_side_one_call_of_openssl(monkeypatch):
    """A message takes one OpenSSL write on the sender and one read on the receiver. Each such call releases the GIL."""
    caller = End(HIGH, WITH_SECRET, called=LOW)
    called = End(LOW, WITH_SECRET)
    exchange_bytes(caller, called)
    calls = []
    for name in ("read", "write", "pending", "do_handshake"):
        method = getattr(ssl.SSLObject, name)
        monkeypatch.setattr(ssl.SSLObject, name, lambda *given, m=method: calls.append(m.__name__) or m(*given))
    called.receive(caller.say(TimeoutNow(1)))
    assert (calls, called.heard) == (["write", "read"], [TimeoutNow(1)])


def test_half_a_record_counts_as_part_of_a_message():
    """A partly received TLS record counts as an incomplete message. On a slow link, that is how a follower knows that
    its leader is alive.
    """
    caller = End(HIGH, WITH_SECRET, called=LOW)
    called = End(LOW, WITH_SECRET)
    exchange_bytes(caller, called)
    sent = caller.say(AppendEntries(3, 1, 1, 1, [Entry(2, 3, bytes(5000))]))
    for part, incomplete in ((sent[:100], True), (sent[100:], False)):
        called.receive(part)
        assert called.session.incomplete == incomplete


def test_nothing_is_buffered_after_the_peer_has_ended_tls():
    """When the peer shuts down TLS, the connection fails. OpenSSL stops reading then, so further bytes
    would pile up.
    """
    caller = End(HIGH, WITH_SECRET, called=LOW)
    called = End(LOW, WITH_SECRET)
    exchange_bytes(caller, called)
    with suppress(ssl.SSLWantReadError):
        caller.session.tls._ssl.unwrap()
    called.receive(caller.take())
    assert called.code == "tls"


def test_the_certificate_leaves_no_file(tmp_path, monkeypatch):
    """Without `memfd_create`, a generated certificate is loaded through a temporary file. The private key in that file
    is encrypted, and the file is removed afterwards.
    """
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    load = ssl.SSLContext.load_cert_chain
    stored = []

    def load_and_look(*arguments, **named):
        stored.extend(file.read_text() for file in tmp_path.glob("*/*"))
        load(*arguments, **named)

    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", load_and_look)
    assert make_certificate().der != make_certificate().der
    assert len(stored) == 2 and all("BEGIN ENCRYPTED PRIVATE KEY" in text for text in stored)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("error", [ModuleNotFoundError("No module named"), ImportError("no subinterpreters")])
def test_only_a_missing_package_is_to_be_installed(monkeypatch, error):
    """In a second subinterpreter, `cryptography` is installed but can't be loaded, so installing it would not help."""
    monkeypatch.setattr("replidict.transport.certificate._issue", Mock(side_effect=error))
    with pytest.raises(SecurityError, match=str(error)) as raised:
        make_certificate()
    is_missing = isinstance(error, ModuleNotFoundError)
    assert ("install `cryptography`" in str(raised.value)) == is_missing
    assert ("WSGIApplicationGroup %{GLOBAL}" in str(raised.value)) != is_missing


# -- changing the secret ----------------------------------------------------------------------------------------------


def test_a_caller_proves_its_first_secret_and_an_acceptor_takes_any():
    """With a list of secrets, a node accepts connections with any of them, but uses only the first for
    its own calls.
    """
    both = security([NEW, OLD])
    exchange_bytes(caller := End(HIGH, WITH_SECRET, called=LOW), called := End(LOW, both))
    assert caller.opened and called.opened
    assert_refused(End(HIGH, both, called=LOW), End(LOW, WITH_SECRET), "secret")


@pytest.mark.parametrize("secret", [[], [SECRET, "short"], [SECRET, None], {SECRET}, 12345678])
def test_an_invalid_list_of_secrets(tmp_path, secret):
    """An invalid list of secrets raises `ValueError`, and the message doesn't reveal a secret."""
    with pytest.raises(ValueError, match="or a list of such secrets") as raised:
        ReplicatedDict(tmp_path / "d", address=LOW, secret=secret)
    assert SECRET not in str(raised.value)


@pytest.mark.slow
def test_a_node_process_gets_all_secrets(tmp_path):
    """With `share=True` and a list of secrets, the node process accepts a client that has only the second secret."""
    [address] = free_addresses(1)
    with ReplicatedDict(tmp_path / "d", address=address, secret=[NEW, OLD], share=True, timeout=60):
        Client(address, security=WITH_SECRET, timeout=60).close()


@pytest.mark.exhaustive
def test_three_rolling_restarts_change_the_secret(tmp_path):
    """Three rolling restarts change the secret: from OLD to [OLD, NEW], [NEW, OLD] and NEW. A program that writes all
    the time gets no error, a program with a token stays connected, and the old secret is refused in the end.
    """
    addresses = free_addresses(3)
    stop = threading.Event()

    def open_node(number, secret):
        return open_member(tmp_path, addresses, number, secret=secret, timeout=60, options=QUICK)

    def write(d):
        """Increment a counter until `stop` is set, and check that each write counts once."""
        count = 0
        while not stop.wait(0.01):
            assert d.increment("count") == (count := count + 1)

    def restart_all(secret, d):
        """Restart each node with this secret, and check that both programs can still write."""
        for number in range(3):
            nodes[number].close()
            nodes[number] = open_node(number, secret)
            assert nodes[number].wait_ready(60)
            written = d.get("count", 0)
            wait_until(lambda: writing.done() or d.get("count", 0) > written, "writes go on")  # noqa: B023
            assert holder.increment("own/count") == next(restarts)

    with ExitStack() as stack:
        nodes = [open_node(number, OLD) for number in range(3)]
        stack.callback(lambda: [node.close() for node in nodes])
        token = nodes[0].create_token("app", write="own/")
        restarts = iter(range(1, 10))
        for node in nodes:
            node.barrier()
        holder = stack.enter_context(ReplicatedDict.connect(addresses, token=token, timeout=60))
        # The writing program has the old secret during the first two rolling restarts, and the new one during the
        # third.
        for secret, steps in ((OLD, ([OLD, NEW], [NEW, OLD])), (NEW, (NEW,))):
            with ReplicatedDict.connect(addresses, secret=secret, timeout=60) as d, ThreadPoolExecutor(1) as pool:
                d["count"] = 0
                stop.clear()
                writing = pool.submit(write, d)
                try:
                    for step in steps:
                        restart_all(step, d)
                finally:
                    stop.set()
                writing.result()
        with pytest.raises(SecurityError, match="different secrets"):
            ReplicatedDict.connect(addresses, secret=OLD, timeout=60)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["secret", "tls"])
def test_a_crowd_of_callers_does_not_hold_up_the_node(mode, certificates, caplog):
    """If many callers begin TLS at once, the node answers only `HANDSHAKES_PER_TICK` of them in one step, then the
    rest.
    """
    with a_net(certificates, caplog) as net, ExitStack() as stack:
        host = net.host(free_addresses(1)[0], [], mode)
        callers = {}
        # Bring each caller to the point at which it begins TLS. With a secret, that follows an exchange of `Hello`s.
        for _ in range(HANDSHAKES_PER_TICK + 3):
            end = End("", certificates.security(mode), called=host.address, cluster="", node_id="")
            sock = stack.enter_context(socket.create_connection(split_address(host.address), 60))
            callers[sock] = end
            if mode == "secret":
                sock.sendall(end.take())
                net.run(lambda: select.select([sock], [], [], 0)[0])  # noqa: B023
                end.receive(sock.recv(4096))
        accepted = host.wire._connections.values()
        net.run(lambda: len(accepted) == len(callers))

        # All begin TLS, and the node takes a single step.
        for sock, end in callers.items():
            sock.sendall(end.take())
        wait_until(lambda: all(select.select([each.sock], [], [], 0)[0] for each in accepted), "all have begun TLS")
        host.poller.poll(0)
        assert sum(each.session.tls is not None for each in accepted) == HANDSHAKES_PER_TICK
        assert host.wire.due <= net.now
        net.run(lambda: all(each.session.tls is not None for each in accepted))
