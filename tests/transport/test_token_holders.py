"""How the holder of a token authenticates, and what its connections may occupy."""

from contextlib import ExitStack
from dataclasses import replace
from math import inf
from unittest.mock import Mock

import pytest

from replidict import AccessDenied, EncodingError, Options, ReplicatedDict, ReplidictError, SecurityError, StorageError
from replidict.client.rpc import Client
from replidict.security.modes import Security, security_for
from replidict.security.tokens import Token, new_token, parse_token
from replidict.testing.cluster import free_addresses
from replidict.transport import certificate
from replidict.transport.framing import frame
from replidict.transport.process_connections import TcpDialer
from tests.support.clusters import QUICK, wait_until, wire_of
from tests.support.internals import copy_of
from tests.support.link import HIGH, LOW, End, assert_refused, exchange_bytes
from tests.support.wire import MODES, SECRET, security_arguments
from tests.support.wire_nets import MAX_FRAME, a_net, addresses

TEXT = new_token()
TOKEN = parse_token(TEXT)


def holding(token: Token = TOKEN) -> Security:
    return Security("secret", token=token)


def holder(token: Token = TOKEN) -> End:
    return End("", holding(token), called=LOW, cluster="", node_id="")


# -- the text ---------------------------------------------------------------------------------------------------------


def test_the_secret_part_is_shown_nowhere():
    """A token's secret part appears neither in a `repr` nor in its verifier. Whitespace around the token is ignored."""
    security = security_for(LOW, None, None, False, token=f" {TEXT}\n")
    assert security.token == TOKEN and TOKEN.matches(TOKEN.verifier)
    assert not TOKEN.matches(parse_token(new_token()).verifier)
    assert TEXT[-64:] not in repr(security) + TOKEN.verifier.hex() and "key" not in repr(TOKEN)


@pytest.mark.parametrize("text", ["", TEXT[:-1], TEXT + "0", TEXT[4:], TEXT.encode()], ids=range(5))
def test_a_malformed_token_is_not_repeated(text):
    """The error for a malformed token doesn't quote it, because it may be a real token with a typing error."""
    with pytest.raises(ValueError, match="not an access token") as raised:
        ReplicatedDict.connect(LOW, token=text)
    assert TEXT[-60:-10] not in str(raised.value)


def test_a_token_goes_with_no_other_credential():
    """`connect` refuses a token together with a secret, because it would be unclear which rights the program has."""
    with pytest.raises(ValueError, match="only one of them"):
        ReplicatedDict.connect(LOW, token=TEXT, secret="a secret as well")


# -- the handshake ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", MODES)
def test_a_token_is_encrypted_in_every_mode(mode, certificates):
    """In every security mode, a connection with a token uses TLS, and the node learns the token's id."""
    exchange_bytes(client := holder(), called := End(LOW, certificates.security(mode), verifier=TOKEN.verifier))
    assert (client.opened, called.opened, called.session.token_id) == (1, 1, TOKEN.id)
    assert client.session.tls.up and not called.session.proven


@pytest.mark.parametrize("mode", MODES)
def test_a_stolen_verifier_is_no_token(mode, certificates):
    """A token that is forged from the verifier which the node stores is refused. So is another secret with the right
    id.
    """
    stolen = Token(TOKEN.id, TOKEN.verifier[:32], TOKEN.verifier[32:])
    for forged in (stolen, replace(parse_token(new_token()), id=TOKEN.id)):
        called = End(LOW, certificates.security(mode), verifier=TOKEN.verifier)
        assert_refused(holder(forged), called, "token")
        assert called.session.token_id is None


def test_the_node_must_prove_that_it_knows_the_verifier(certificates):
    """A node that accepts the token, but lacks the key for its own proof, is refused."""
    called = End(LOW, certificates.security("plain"), verifier=TOKEN.verifier[:32] + bytes(32))
    exchange_bytes(client := holder(), called)
    assert (client.opened, client.code, called.opened) == (0, "secret", 0)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("address", "node_id"), [(HIGH, "an id"), (HIGH, ""), ("", "an id")])
def test_a_token_authenticates_no_member(mode, certificates, address, node_id):
    """A `Hello` with a token and an address or a node id is refused."""
    called = End(LOW, certificates.security(mode), verifier=TOKEN.verifier)
    assert_refused(End(address, holding(), called=LOW, node_id=node_id), called, "token")
    assert called.admitted == []


def test_the_refusal_of_a_token_counts_only_for_its_cluster_and_connection(certificates):
    """A node's refusal of a token is valid only for that cluster and that connection. A recorded refusal can't be
    replayed to stop another program.
    """
    called = End(LOW, certificates.security("plain"))
    client = holder()
    other = holder()
    list(called.session.receive(client.take()))
    called.session.token_refusal("unknown", "ours")
    refusal = called.take()
    for each in (client, other):
        each.receive(refusal)
    assert client.session.is_refused_by("ours") and not client.session.is_refused_by("theirs")
    assert other.code == "token" and not other.session.is_refused_by("ours")


# -- the node's side --------------------------------------------------------------------------------------------------


class Gate:
    """A node that knows `verifiers`, and the connected processes that call it."""

    def __init__(self, net):
        [address] = addresses(1)
        self.net = net
        self.host = net.host(address, [])
        self.verifiers = {TOKEN.id: TOKEN.verifier}
        self.served = []
        self.wire = self.host.wire
        self.programs = self.host.programs
        self.programs.verifier_of = self.verifiers.get
        self.programs.on_process = self._serve
        self.programs.most_processes = lambda: 1024
        self.dialed = []

    def _serve(self, connection):
        connection.listen(lambda body: None, lambda: None)
        self.served.append(connection)

    def dial(self, security=None):
        dialer = TcpDialer(self.host.poller, security or holding())
        connection = dialer.dial(self.host.address, dialer.resolve(self.host.address)[0], lambda body: None)
        self.dialed.append((dialer, connection))
        return connection

    def connect(self, security=None):
        """Return a connection that the node serves, or raise the error of its handshake."""
        connection = self.dial(security)
        count = len(self.served)
        self.net.run(lambda: connection.poll_handshake() and len(self.served) > count)
        return connection


@pytest.fixture
def gate(certificates, caplog):
    with a_net(certificates, caplog) as net:
        yield (created := Gate(net))
        for dialer, connection in created.dialed:
            connection.close()
            dialer.tick()


def test_a_node_that_lags_waits_for_the_token(gate):
    """A node that lags and doesn't know a token yet suspends the handshake, and completes it once it
    knows the token.
    """
    gate.verifiers.clear()
    gate.programs.fresh_as_of = lambda: -inf
    connection = gate.dial()
    gate.net.run(lambda: gate.wire.token_gate.waiting)
    gate.verifiers[TOKEN.id] = TOKEN.verifier
    gate.net.run(lambda: connection.poll_handshake() and gate.served)
    assert gate.served[0].token_id == TOKEN.id


def test_only_a_current_node_says_that_a_token_is_unknown(gate):
    """A node refuses an unknown token with `AccessDenied` only if its copy was up to date after the `Hello` arrived.
    Otherwise it says that it is behind its cluster, so that the caller tries again.
    """
    gate.verifiers.clear()
    gate.programs.fresh_as_of = lambda before=gate.net.now - 0.01: before
    with pytest.raises(ReplidictError, match="behind its cluster") as raised:
        gate.connect()
    assert not isinstance(raised.value, AccessDenied)
    gate.programs.fresh_as_of = lambda: gate.net.now - 0.2
    with pytest.raises(AccessDenied, match="wrong, was revoked or has expired"):
        gate.connect()
    assert not gate.wire.token_gate.waiting


def test_a_token_that_ends_during_the_handshake_is_not_served(gate):
    """If a token ends during the handshake, the connection is closed and never served. Otherwise it would miss the
    moment at which the node disconnects that token's programs.
    """
    # The token is gone after one lookup.
    gate.programs.verifier_of = lambda token_id: gate.verifiers.pop(token_id, None)
    connection = gate.dial()
    gate.net.run(lambda: connection.dead)
    assert gate.served == []


def test_a_token_leaves_places_for_others(gate, certificates):
    """A node has places for eight processes. Each token may take half of the remaining ones, and some are kept for
    programs with the secret. A place that is freed can be used again."""
    gate.programs.most_processes = lambda: 8
    taken = []
    for expected in (4, 2, 1, 0):
        token = parse_token(new_token())
        gate.verifiers[token.id] = token.verifier
        taken += [gate.connect(holding(token)) for _ in range(expected)]
        with pytest.raises(ReplidictError, match=f"no room for more than {expected} processes with this token"):
            gate.connect(holding(token))
    gate.connect(certificates.security("secret"))
    gate.served[0].close()
    gate.connect()


def test_a_token_can_not_announce_a_huge_message(gate):
    """A token's connection is closed if it announces a message larger than the node's `max_frame_bytes`."""
    connection = gate.connect()
    connection._traffic.queue(connection._connection, (MAX_FRAME + 1).to_bytes(4, "big"))
    gate.net.run(lambda: gate.served[0].dead)
    assert f"at most {MAX_FRAME}" in gate.served[0].why


def test_incomplete_messages_are_limited_for_each_token(gate):
    """The bytes of incomplete messages are limited for each token. The connection that exceeds the limit is closed, and
    those of other tokens don't count towards it.
    """
    other = parse_token(new_token())
    gate.verifiers[other.id] = other.verifier
    gate.wire.token_gate._room = 2500
    for number, token in enumerate((TOKEN, other, TOKEN, TOKEN)):
        connection = gate.connect(holding(token))
        connection._traffic.queue(connection._connection, frame(bytes(5000))[:1000])
        gate.net.run(lambda: gate.served[number]._connection.session.reader.held)  # noqa: B023
    assert [each.dead for each in gate.served] == [False, False, False, True]


# -- programs ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", MODES)
def test_a_program_needs_nothing_but_its_token(tmp_path, mode, certificates):
    """In every security mode, a program can connect and write with only a token. An unknown token raises
    `AccessDenied`, both from `connect` and from a `Client`.
    """
    [address] = free_addresses(1)
    with ReplicatedDict(tmp_path / "d", address=address, **security_arguments(mode, certificates)) as node:
        with ReplicatedDict.connect(
            address, token=node.create_token("program", write=["k"], partial=True), timeout=60
        ) as d:
            d["k"] = 1
        with pytest.raises(AccessDenied, match="doesn't know this token"):
            ReplicatedDict.connect(address, token=TEXT, timeout=60)
        with pytest.raises(AccessDenied, match="doesn't know this token"):
            Client(address, security=holding(), timeout=60)


@pytest.mark.slow
def test_only_its_own_cluster_stops_a_program(tmp_path):
    """A node that was rebuilt at the same address has the same cluster id, but doesn't know the token. The program
    waits for its own cluster, and stops if that one has revoked the token meanwhile."""
    [address, elsewhere] = free_addresses(2)

    def node(name, **arguments):
        return ReplicatedDict(tmp_path / name, address=address, options=QUICK, timeout=60, **arguments)

    with ExitStack() as stack:
        with node("own") as own:
            token = own.create_token("program", write=["k"], partial=True)
            stopped = []
            d = stack.enter_context(ReplicatedDict.connect(address, token=token, timeout=60))
            d.on_stop(stopped.append)
        with node("rebuilt"):
            wait_until(lambda: stopped or "another cluster" in copy_of(d).needed, "the token is refused")
        with node("own"):
            d["k"] = 1
        # Revoke the token while the program can't reach the node.
        with node("own", listen=elsewhere) as own:
            own.revoke_token("program")
        with node("own"):
            wait_until(lambda: stopped, "the program stops")
    assert isinstance(stopped[0], AccessDenied) and "was revoked" in str(stopped[0])


def test_a_restored_cluster_stops_a_program_whose_token_it_lacks(tmp_path):
    """If the cluster is restored from a backup that is older than a program's token, the program stops with a
    `StorageError`, instead of serving its copy from before the restore.
    """
    [address] = free_addresses(1)
    with ExitStack() as stack:
        with ReplicatedDict(tmp_path / "own", address=address, options=QUICK, timeout=60) as own:
            own.create_token("older", write=["k"], partial=True)
            own.backup(tmp_path / "backup")
            token = own.create_token("program", write=["k"], partial=True)
            stopped = []
            stack.enter_context(ReplicatedDict.connect(address, token=token, timeout=60)).on_stop(stopped.append)
        ReplicatedDict.restore(tmp_path / "backup", tmp_path / "restored", address)
        with ReplicatedDict(tmp_path / "restored", address=address, options=QUICK, timeout=60):
            wait_until(lambda: stopped, "the program stops")
    assert isinstance(stopped[0], StorageError) and "was restored" in str(stopped[0])


def test_a_client_keeps_trying_a_node_that_lags(tmp_path):
    """A client retries while the node is too far behind to know its token, and connects once the node knows it."""
    [address] = free_addresses(1)
    with ReplicatedDict(tmp_path / "d", address=address) as node:
        token = parse_token(node.create_token("late", read=[""]))
        wire = wire_of(node)
        programs = wire._programs
        verifier_of = programs.verifier_of
        answers = [None] * 3  # the first three lookups don't find the token
        programs.fresh_as_of = lambda: -inf
        wire.token_gate._timeout = 0.0
        programs.verifier_of = lambda token_id: answers.pop() if answers else verifier_of(token_id)
        Client(address, security=holding(token), timeout=60).close()
        assert not answers


def test_a_write_that_is_too_large_for_the_node_fails(tmp_path):
    """A token's write that is too large for the node raises `EncodingError`, and the program can go on writing."""
    [address] = free_addresses(1)
    with (
        ReplicatedDict(tmp_path / "d", address=address, options=Options(max_value_bytes=1000)) as node,
        ReplicatedDict.connect(address, token=node.create_token("program", write=["k"], partial=True), timeout=60) as d,
    ):
        with pytest.raises(EncodingError, match="more than the node accepts"):
            d["k"] = bytes(3_000_000)
        d["k"] = 1


@pytest.mark.parametrize(
    ("error", "advice"),
    [(ModuleNotFoundError("no module"), "install `cryptography`"), (OSError("read-only"), "set TMPDIR")],
)
@pytest.mark.slow
def test_a_node_that_cannot_encrypt_says_why(tmp_path, monkeypatch, error, advice):
    """A node with a secret doesn't start without the certificate with which it encrypts. The error has advice."""
    monkeypatch.setattr(certificate, "_issue", Mock(side_effect=error))
    with pytest.raises(SecurityError, match=advice):
        ReplicatedDict(tmp_path, address=free_addresses(1)[0], secret=SECRET)
