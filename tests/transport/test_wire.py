"""The handshake and the frames, with two ends over a fake link: who gets in, and what happens if the bytes are
changed."""

import datetime
import random
import re
import ssl
from dataclasses import replace
from typing import Any, cast

import msgspec
import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtensionOID
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from replidict.messages import client_messages, peer_messages
from replidict.messages.peer_messages import AppendEntries, Entry, Message, Propose, TimeoutNow
from replidict.security.modes import Mode, Security, security_for
from replidict.security.tls import TLS
from replidict.transport.framing import FrameReader, WireError, frame
from replidict.transport.handshake import (
    CLOSE,
    PING,
    Proof,
    Refused,
    SessionState,
)
from replidict.transport.proofs import hkdf
from tests.support.link import HIGH, LOW, End, assert_refused, chunks, exchange_bytes
from tests.support.wire import MODES, SECRET, Certificates

PLAIN = security_for(LOW, None, None, False)
WITH_SECRET = security_for(LOW, None, SECRET, False)
MESSAGES: list[Message] = [
    TimeoutNow(3),
    AppendEntries(3, 1, 1, 1, [Entry(2, 3, b"x" * 300), Entry(3, 3, b"")]),
    Propose(3, bytes(range(256)) * 300),
    TimeoutNow(4),
]
slow = settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])


def never(*arguments: object) -> Any:
    raise AssertionError("this must not be called")


def pair(security: Security, cut: random.Random | None = None) -> tuple[End, End]:
    """Return a caller and a called end that have accepted each other."""
    caller = End(HIGH, security, called=LOW)
    called = End(LOW, security)
    exchange_bytes(caller, called, cut)
    assert (caller.opened, called.opened) == (1, 1), (caller.error, called.error)
    return caller, called


# -- frames -----------------------------------------------------------------------------------------------------------


@given(st.lists(st.binary(min_size=1, max_size=300), max_size=20), st.integers(0, 2**32))
def test_frames_come_out_as_they_went_in(bodies: list[bytes], seed: int) -> None:
    """However a stream of frames is chunked, the same bodies come out in order."""
    reader = FrameReader(300)
    stream = b"".join(map(frame, bodies))
    assert [bytes(body) for chunk in chunks(stream, random.Random(seed)) for body in reader.cut(chunk)] == bodies


@pytest.mark.parametrize("claimed", [0, 301, 4 * 1024**3 - 1])
def test_length_is_checked_before_anything_is_kept(claimed: int) -> None:
    """A frame that claims to be too long, or empty, is refused by its length alone."""
    with pytest.raises(WireError, match=str(claimed)):
        list(FrameReader(300).cut(claimed.to_bytes(4, "big")))


def test_frames_behind_a_bad_one_do_not_hide_those_before() -> None:
    """Complete frames before a bad one are delivered, and then the error is raised."""
    caller, called = pair(PLAIN)
    called.receive(caller.say(MESSAGES[0]) + b"\xff\xff\xff\xff")
    assert (called.heard, called.code) == (MESSAGES[:1], "protocol")


def test_strangers_get_4_kib() -> None:
    """Until the handshake is complete, a frame may have at most 4 KiB."""
    stranger = End(LOW, PLAIN)
    stranger.receive((4097).to_bytes(4, "big"))
    assert stranger.code == "protocol"


def test_hkdf_is_rfc_5869() -> None:
    """Keys are derived as in RFC 5869 (the first 32 bytes of its test cases 1 and 3)."""
    okm = hkdf(b"\x0b" * 22, bytes(range(13)), bytes(range(0xF0, 0xFA)))
    assert okm.hex() == "3cb25f25faacd57a90434f64d0362f2a2d2d0a90cf1a5a4c5db02d56ecc4c5bf"
    okm = hkdf(b"\x0b" * 22, b"", b"")
    assert okm.hex() == "8da4e775a563c18f715f802a063c5a31b8a11f5c5ee1879ec3454e5f3c738d2d"


# -- the handshake ----------------------------------------------------------------------------------------------------


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("mode", MODES)
@given(seed=st.integers(0, 2**32))
@slow
def test_both_sides_open_and_receive_everything(mode: Mode, certificates: Certificates, seed: int) -> None:
    """In every mode, and however the bytes are chunked, both sides open once and receive all messages in order."""
    cut = random.Random(seed)
    caller, called = pair(certificates.security(mode), cut)
    for message in MESSAGES:
        for chunk in chunks(caller.say(message), cut):
            called.receive(chunk)
        for chunk in chunks(called.say(message), cut):
            caller.receive(chunk)
    assert caller.heard == called.heard == MESSAGES
    assert caller.session.peer is not None and caller.session.peer.node_id == f"id of {LOW}"
    assert called.admitted == [(HIGH, f"id of {HIGH}")] and caller.admitted == [(LOW, f"id of {LOW}")]


STRICT = {"refusal": ("member", "no member"), "farewell": never}
"""An end that has no members, and must not get as far as listing them."""

# The code and the text of the refusal, and what is unusual about the caller and about the called side.
REFUSED: dict[str, tuple[str, str, dict[str, Any], dict[str, Any]]] = {
    "a node of another cluster": (
        "cluster",
        f"{HIGH} belongs to another cluster .*empty directories",
        {"cluster": "c2"},
        STRICT,
    ),
    "the called side's address, or an echo": ("address", "two nodes go by", {"address": LOW, "called": HIGH}, {}),
    "another node than was called": ("address", "calls itself 127.0.0.1:7000", {}, {"address": "127.0.0.1:7000"}),
    "an invalid address": ("address", "bad address", {"address": "x" * 290}, {}),
    "not a member": ("member", "^may not$", {}, {"refusal": ("member", "may not")}),
    "a caller that was wiped": ("identity", "^wiped$", {}, {"refusal": ("identity", "wiped")}),
    "a called side that was wiped": ("identity", "^wiped$", {"refusal": ("identity", "wiped")}, {}),
}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("who", REFUSED)
def test_an_unexpected_node_is_refused(mode: Mode, who: str, certificates: Certificates) -> None:
    """If one side is not the node that the other one expects, neither side opens, and both know why."""
    code, text, caller, called = REFUSED[who]
    caller_options: dict[str, Any] = {"address": HIGH, "called": LOW, **caller}
    called_options: dict[str, Any] = {"address": LOW, **called}
    security = certificates.security(mode)
    assert re.search(
        text, assert_refused(End(security=security, **caller_options), End(security=security, **called_options), code)
    )


@pytest.mark.parametrize("mode", MODES)
def test_another_version_is_refused(mode: Mode, certificates: Certificates) -> None:
    """A node with another protocol version is refused, even if only the first two fields of its message can be read."""
    caller = End(HIGH, certificates.security(mode), called=LOW)
    caller.session._hello = msgspec.msgpack.encode([1, "replidict", 2, {"all": "new"}])
    if mode != "tls":
        caller.session.output[:] = [frame(caller.session._hello)]
    text = assert_refused(caller, End(LOW, certificates.security(mode)), "version")
    assert "version 1" in text and "2" in text and "release" in text


@pytest.mark.parametrize("ours", MODES)
@pytest.mark.parametrize("theirs", MODES)
def test_modes_must_agree(ours: Mode, theirs: Mode, certificates: Certificates) -> None:
    """A node or a client in another security mode is refused, and both sides say what to do."""
    for caller in (End(HIGH, certificates.security(ours), called=LOW), client_end(certificates.security(ours))):
        called = End(LOW, certificates.security(theirs))
        exchange_bytes(caller, called)
        assert caller.opened == called.opened == (ours == theirs)
        if ours != theirs:
            assert (caller.code, called.code) == ("mode", "mode")
            assert "the same tls= or secret=" in str(caller.error) and "the same tls= or secret=" in str(called.error)


@pytest.mark.parametrize("how", [{}, STRICT], ids=["a member", "not a member"])
def test_wrong_secret_is_refused_before_members_are_checked(how: dict[str, Any]) -> None:
    """A peer or a client with another secret is refused, whatever it claims to be, and learns nothing about the
    members."""
    theirs = security_for(LOW, None, SECRET + "!", False)
    for caller in (End(HIGH, theirs, called=LOW), client_end(theirs)):
        called = End(LOW, WITH_SECRET, **how)
        assert "the same secret=" in assert_refused(caller, called, "secret")
        assert caller.admitted == called.admitted == []
        assert SECRET.encode() not in caller.sent + called.sent


@pytest.mark.parametrize("own", [False, True], ids=["no proof", "the caller's own proof"])
def test_the_called_side_must_prove_itself_too(own: bool) -> None:
    """A caller accepts neither an answer without a proof, nor its own proof sent back."""
    caller = End(HIGH, WITH_SECRET, called=LOW)
    posing = End(LOW, WITH_SECRET)
    while caller.session.state is not SessionState.AWAIT_PROOF:
        posing.receive(caller.take())
        caller.receive(posing.take())
    proof = posing.session.tls.decrypt(caller.take())
    caller.receive(posing.session.encrypt(proof if own else frame(peer_messages.encode(Proof(b"")))))
    assert (caller.code, caller.opened, caller.admitted) == ("secret", 0, [])


def test_the_handshake_must_end_in_a_ping() -> None:
    """The called side refuses the connection if the last frame of the handshake is anything but a single ping."""
    caller = End(HIGH, PLAIN, called=LOW)
    called = End(LOW, PLAIN)
    called.receive(caller.take())
    caller.receive(called.take())
    called.receive(caller.take())
    called.receive(frame(PING + PING))
    assert (called.code, called.opened) == ("protocol", 0)


def certified(certificates: Certificates, name: str, *hosts: str, expired: bool = False) -> Security:
    return security_for(LOW, certificates.issue(name, *hosts, expired=expired), None, False)


def between(who: str, bad: Security, good: Security) -> tuple[End, End]:
    """Return a caller and a called end, one of which has the bad certificate."""
    caller, called = (bad if who == each else good for each in ("caller", "called"))
    return End(HIGH, caller, called=LOW), End(LOW, called)


@pytest.mark.parametrize("who", ["caller", "called"])
def test_certificate_must_be_for_the_address(who: str, certificates: Certificates) -> None:
    """Each side checks that the other's certificate names the host of its address."""
    bad = certified(certificates, "elsewhere", "10.0.0.9")
    assert "names neither 127.0.0.1" in assert_refused(*between(who, bad, certificates.security("tls")), "name")


@pytest.mark.parametrize("who", ["caller", "called"])
def test_certificate_with_undecodable_names(who: str, certificates: Certificates) -> None:
    """A certificate whose names can't be decoded is refused like one for another host, even if the cluster's authority
    has signed it."""
    authority = x509.load_pem_x509_certificate(certificates.authority.cert_pem.bytes())
    signing = serialization.load_pem_private_key(certificates.authority.private_key_pem.bytes(), None)
    names = b"\x30\x04\x82\x02\xff\xfe"  # one DNS name
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.datetime.now(datetime.UTC)
    issued = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([]))
        .issuer_name(authority.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.UnrecognizedExtension(ExtensionOID.SUBJECT_ALTERNATIVE_NAME, names), False)
        .sign(cast(ec.EllipticCurvePrivateKey, signing), hashes.SHA256())
    )
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    path = certificates.folder / "no text.pem"
    path.write_bytes(key.private_bytes(*form) + issued.public_bytes(serialization.Encoding.PEM))
    bad = security_for(LOW, TLS(cert=path, key=path, ca=certificates.ca), None, False)
    assert "can't be read" in assert_refused(*between(who, bad, certificates.security("tls")), "name")


def test_certificate_may_be_for_a_listed_name(certificates: Certificates) -> None:
    """A certificate for one of `TLS.names` is valid for any member."""
    tls = replace(certificates.issue("listed", "replidict.example"), names=("replidict.example",))
    pair(security_for(LOW, tls, None, False))  # asserts that both sides open


def test_an_intermediate_authority(certificates: Certificates) -> None:
    """If nodes are given only the intermediate authority that signed their certificates, they accept each other, but no
    certificate of another authority under the same root."""
    root = trustme.CA()
    signer = root.create_child_ca()
    other = root.create_child_ca()
    ca = certificates.write("signer.pem", signer.cert_pem)
    own, foreign = (
        security_for(LOW, replace(certificates.issue(name, "127.0.0.1", by=by), ca=ca), None, False)
        for name, by in (("mine", signer), ("foreign", other))
    )
    pair(own)  # asserts that both sides open
    caller, called = between("caller", foreign, own)
    exchange_bytes(caller, called)
    assert (called.opened, called.code) == (0, "certificate")


@pytest.mark.parametrize(
    ("who", "what"),
    [
        *((who, what) for who in ("caller", "called") for what in ("another authority", "expired")),
        ("caller", "none"),
        ("caller", "TLS 1.2"),
    ],
)
def test_bad_certificates(who: str, what: str, certificates: Certificates) -> None:
    """With a certificate from another authority, an expired one or none, or without TLS 1.3, neither side opens, and
    one of them says why."""
    bad = security_for(LOW, certificates.good, None, False)
    if what == "another authority":
        bad = security_for(LOW, certificates.issue("other", "127.0.0.1", by=trustme.CA()), None, False)
        reason = "self-signed certificate|unable to get local issuer"
    elif what == "expired":
        bad = certified(certificates, "expired", "127.0.0.1", expired=True)
        reason = "expired"
    elif what == "TLS 1.2":
        assert bad.client is not None
        bad.client.minimum_version = ssl.TLSVersion.TLSv1_2
        bad.client.maximum_version = ssl.TLSVersion.TLSv1_2
        reason = "UNSUPPORTED_PROTOCOL"
    else:
        bad.client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        bad.client.check_hostname = False
        bad.client.load_verify_locations(certificates.ca)
        reason = "PEER_DID_NOT_RETURN_A_CERTIFICATE"
    caller, called = between(who, bad, certificates.security("tls"))
    exchange_bytes(caller, called)
    assert (caller.opened, called.opened) == (0, 0)
    assert caller.error is not None and called.error is not None
    assert re.search(reason, (called if who == "caller" else caller).error.text)  # type: ignore[union-attr]


# -- clients -----------------------------------------------------------------------------------------------------------


def client_end(security: Security, node_id: str = "") -> End:
    """Return the client's end of the link."""
    return End("", security, called=LOW, cluster="", node_id=node_id, meet=never)


@pytest.mark.parametrize("mode", MODES)
def test_clients_ask_and_are_answered(mode: Mode, certificates: Certificates) -> None:
    """In every mode, a client that does not know the cluster id can authenticate, send a request and get the answer."""
    client = client_end(certificates.security(mode))
    called = End(LOW, certificates.security(mode))
    exchange_bytes(client, called)
    assert (client.opened, called.opened, called.admitted) == (1, 1, []), (client.error, called.error)
    assert called.session.is_client and client.session.is_client
    request = client_messages.SetRequest(1, 2.5, b"key", b"x" * 10_000)
    answer = client_messages.RevisionAnswer(1, 7)
    called.receive(client.say(request))
    client.receive(called.say(answer))
    assert (called.heard, client.heard) == ([request], [answer])


def test_clients_and_members_have_messages_of_their_own() -> None:
    """A client's request from a member closes the connection, and so does a member's message to a client. A member's
    message from a client is understood as a request, if at all."""
    caller, called = pair(PLAIN)
    called.receive(caller.say(client_messages.SetRequest(1, 2.5, b"key", b"value")))
    assert (called.code, called.heard) == ("protocol", [])

    # A client sends the messages of members.
    for message in (*MESSAGES, peer_messages.RequestVote(9, 9, 9), peer_messages.MembersAre(9, 9, [HIGH], [], {}, [])):
        client = client_end(PLAIN)
        called = End(LOW, PLAIN)
        exchange_bytes(client, called)
        called.receive(client.say(message))
        assert called.code == "protocol" or all(isinstance(heard, client_messages.Request) for heard in called.heard)

    # A node sends a member's message to a client.
    client.receive(called.say(MESSAGES[1]))
    assert (client.code, client.heard) == ("protocol", [])


def test_clients_need_no_name(certificates: Certificates) -> None:
    """A client's certificate may be for any name, but the node's must be for its address."""
    good = certificates.security("tls")
    of_a_person = certified(certificates, "person", "ann.example")
    client = client_end(of_a_person)
    called = End(LOW, good)
    exchange_bytes(client, called)
    assert (client.opened, called.opened) == (1, 1)
    assert "names neither 127.0.0.1" in assert_refused(client_end(good), End(LOW, of_a_person), "name")


def test_half_a_client_is_refused() -> None:
    """A caller with a node id but no address is refused, and a client refuses its own messages if they are sent
    back."""
    assert_refused(client_end(PLAIN, node_id="n"), End(LOW, PLAIN), "address")
    client = client_end(PLAIN)
    client.receive(client.take())  # an echo
    assert (client.opened, client.code) == (0, "address")


# -- hostile bytes ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@given(data=st.lists(st.binary(max_size=200) | st.binary(max_size=60).map(frame), max_size=8))
@slow
def test_random_bytes_before_the_handshake(mode: Mode, certificates: Certificates, data: list[bytes]) -> None:
    """Random bytes to a new session raise nothing but `WireError`, don't open it, and cause no callback."""
    for address, called in ((HIGH, LOW), (LOW, None)):
        end = End(address, certificates.security(mode), called=called)
        for chunk in data:
            end.receive(chunk)
        assert (end.opened, end.heard, end.admitted) == (0, [], [])


BROKEN = {
    "not msgpack": b"\xc1\xc1",
    "no array": b"\xa3abc",
    "unknown tag": b"\x92\x7f\x01",
    "wrong type": b"\x92\x05\xa1x",
    "missing field": b"\x91\x05",
    "broken UTF-8": b"\x93\x09\x01\xa2\xff\xff",
    "deeper than the stack": b"\x93\x05\x01" + b"\x91" * 100_000,
    "array of 4 billion": b"\x97\x03\x01\x01\x01\x01\xdd\xff\xff\xff\xff",
    "bytes of 4 GiB": b"\x93\x08\x01\xc6\xff\xff\xff\xff",
    "trailing bytes": b"\x92\x05\x01\x01",
    "unknown control": b"\x07",
    "pickle": b"\x80\x04\x95\x0c\x00\x00\x00\x00\x00\x00\x00\x8c\x08builtins.",
}


@pytest.mark.parametrize("body", BROKEN.values(), ids=BROKEN)
def test_malformed_messages(body: bytes) -> None:
    """A malformed message closes the connection with a `WireError`, even if it comes from an authenticated peer."""
    _, called = pair(PLAIN)
    called.receive(frame(body))
    assert (called.code, called.heard) == ("protocol", [])
    fresh = End(LOW, PLAIN)
    fresh.receive(frame(body[:4000]))
    assert (fresh.code, fresh.opened) == ("protocol", 0)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("mode", MODES)
@given(seed=st.integers(0, 2**32))
@settings(slow, max_examples=150)
def test_mutated_sessions(mode: Mode, certificates: Certificates, seed: int) -> None:
    """If bytes are changed, lost or added, nothing but `WireError` is raised, and what an authenticated end receives is
    a prefix of what was sent."""
    rng = random.Random(seed)
    where = rng.choice((rng.randrange(200), rng.randrange(2000), rng.randrange(80_000)))
    direction = rng.randrange(2)
    passed = [0, 0]

    def mutate(way: int, data: bytes) -> bytes:
        """Pass bytes on. At the offset `where` of one direction, flip a bit, drop a byte or insert three."""
        start = passed[way]
        passed[way] += len(data)
        at = where - start
        if way != direction or not 0 <= at < len(data):
            return data
        kind = rng.randrange(3)
        if kind == 0:
            return data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]
        return data[:at] + data[at + 1 :] if kind == 1 else data[:at] + rng.randbytes(3) + data[at:]

    caller = End(HIGH, certificates.security(mode), called=LOW)
    called = End(LOW, certificates.security(mode))
    for _ in range(6):
        called.receive(mutate(0, caller.take()))
        caller.receive(mutate(1, called.take()))
    for message in MESSAGES:
        if caller.opened and not caller.error:
            called.receive(mutate(0, caller.say(message)))
        if called.opened and not called.error:
            caller.receive(mutate(1, called.say(message)))
    for end in (caller, called):
        if mode != "plain":
            assert end.heard == MESSAGES[: len(end.heard)]
            assert end.opened or not end.admitted or end.session.state in (SessionState.AWAIT_PING, SessionState.FAILED)


@pytest.mark.parametrize("mode", ["secret", "tls"])
def test_recorded_session_can_not_be_replayed(mode: Mode, certificates: Certificates) -> None:
    """The recorded bytes of either side can't open another session."""
    security = certificates.security(mode)
    caller, called = pair(security)
    called.receive(caller.say(MESSAGES[0]))
    for recorded, target in ((caller, End(LOW, security)), (called, End(HIGH, security, called=LOW))):
        target.take()
        target.receive(bytes(recorded.sent))
        assert (target.opened, target.heard, target.admitted) == (0, [], [])
        assert target.code in ("protocol", "tls")


def test_a_deliberate_close_is_recognized() -> None:
    """When the peer closes a connection on purpose, this is distinguished from a lost connection."""
    caller, called = pair(WITH_SECRET)
    called.receive(bytes(caller.session.encrypt(frame(CLOSE))))
    assert called.error is not None and (called.error.code, called.error.by_peer) == ("closed", True)


def test_reasons_of_a_peer_are_fit_for_a_log() -> None:
    """A peer's stated reason is made fit for the log: it is short, and has no line breaks or other control
    characters."""
    caller = End(HIGH, PLAIN, called=LOW)
    caller.receive(frame(peer_messages.encode(Refused("x\n", "\x1b[2Jowned\r\n" + "y" * 200))))
    assert caller.error is not None and caller.error.text.startswith("?[2Jowned??") and caller.error.code == "refused"

    # A reason of more than 300 characters is a protocol error.
    caller = End(HIGH, PLAIN, called=LOW)
    caller.receive(frame(peer_messages.encode(Refused("x", "y" * 301))))
    assert caller.code == "protocol"


@pytest.mark.parametrize(
    ("state", "text"),
    [
        (SessionState.AWAIT_HELLO, "is not a replidict node"),
        (SessionState.AWAIT_PROOF, "something other than its proof"),
        (SessionState.AWAIT_PING, "did not send the ping"),
    ],
)
def test_no_step_of_the_handshake_can_be_replaced(state: SessionState, text: str) -> None:
    """A frame that is valid, but belongs to another step, ends the handshake before the connection is open."""
    caller = End(HIGH, PLAIN, called=LOW)
    called = End(LOW, PLAIN)
    hello = caller.take()
    proof = frame(msgspec.msgpack.encode(Proof(b"")))
    earlier_steps = {SessionState.AWAIT_HELLO: b"", SessionState.AWAIT_PROOF: hello}.get(state, hello + proof)
    called.receive(earlier_steps)
    assert called.session.state is state
    called.receive(hello if state is SessionState.AWAIT_PROOF else proof)
    assert called.code == "protocol" and text in called.error.text and not called.opened
