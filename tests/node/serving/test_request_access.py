"""What the holder of a token can do with client requests, whatever it sends."""

import asyncio
import datetime
import logging
import random
import threading
from contextlib import ExitStack, closing, suppress
from typing import get_args

import msgspec
import pytest
from msgspec import inspect

from replidict import AccessDenied, EncodingError, ReplicatedDict, ReplidictError
from replidict.client.rpc import Client
from replidict.fsm import commands as cmd
from replidict.fsm.queues import DIGITS, key_of
from replidict.fsm.values import decoding
from replidict.fsm.values.codec import decode, decode_untrusted, encode, encode_key
from replidict.fsm.values.printing import to_json
from replidict.http import requests
from replidict.http.values import StoredValues
from replidict.local_copy.calls import Prepared
from replidict.local_copy.waiting import Waiter, acting_for, run
from replidict.messages import client_messages as msg
from replidict.node.serving import request_access, request_handler
from replidict.runtime.threads import clock
from replidict.security.modes import security_for
from replidict.security.tokens import parse_token
from replidict.transport import admission
from replidict.transport.framing import WireError, frame
from tests.support.clusters import QUICK, cluster, wait_until, wire_of
from tests.support.event_source import EventSource
from tests.support.http import request, serving
from tests.support.internals import copy_of
from tests.support.tiers import EFFORT
from tests.support.two_programs import HIDDEN, READABLE, client_with, node_and_token, protected_state
from tests.support.wire import SECRET

KEY = encode_key("app/key")
PORT_TOKEN = "the-token-of-the-port-itself"


@pytest.fixture
def both(tmp_path):
    """A node, and the access token "app" for it."""
    with node_and_token(tmp_path) as both:
        yield both


def test_every_request_declares_what_it_touches():
    """`TOUCHES`, the table by which tokens are checked, has a row for every type of request."""
    assert set(request_access.TOUCHES) == set(get_args(msg.Request))


def test_a_request_that_declares_nothing_is_refused(both, monkeypatch):
    """If a type of request is missing from `TOUCHES`, a token may not use it."""
    monkeypatch.delitem(request_access.TOUCHES, msg.GetRequest)
    with client_with(*both) as client, pytest.raises(AccessDenied, match="'app' may not use the request GetRequest"):
        client.request(msg.GetRequest, KEY, False)


def test_pages_span_the_prefixes(both):
    """`after` and `limit` work across the prefixes that a token may read."""
    with client_with(*both) as client:
        for start in range(len(READABLE)):
            after = encode_key(READABLE[start - 1]) if start else None
            listed = client.stream(msg.ListKeysRequest, "", after, 2, False)
            assert [decode(key) for part in listed for key in part.keys] == READABLE[start : start + 2]


@pytest.mark.slow
def test_a_watch_shows_only_what_may_be_read_and_ends_with_its_token(both, monkeypatch):
    """A token's watch gets events only for keys that the token may read; for other writes, it gets only the revision.
    Revoking the token ends the watch before any later write, and disconnects the token's idle clients too."""
    monkeypatch.setattr(request_handler, "CHECK_INTERVAL", 0.02)
    node, token = both
    with client_with(node, token) as client, client_with(node, token) as idle:
        answers = client.stream(msg.WatchRequest, None, None, None)
        next(answers)

        # Of a write to three keys, the watch gets only the readable one.
        node.update({"app/key": 1, "other/key": 2, 3: 4})
        assert [decode(event.key) for event in next(each for each in answers if each.events).events] == ["app/key"]

        # Of a write to an unreadable key, it gets only the revision.
        revision = node.set("other/key", 5)
        assert next(answers) == msg.EventsAnswer(1, revision, True, [])

        # After the revocation, it gets the error instead of the next write.
        node.revoke_token("app")
        node["app/key"] = "later"
        with pytest.raises(AccessDenied, match="'app' was revoked"):
            assert not next(each for each in answers if each.events)
        wait_until(lambda: not len(wire_of(node).clients._clients), "both clients are disconnected")
        with pytest.raises(AccessDenied, match="'app' was revoked"):
            idle.request(msg.SetRequest, KEY, KEY)


def test_a_write_behind_the_revocation_is_refused(both, monkeypatch):
    """If a token is revoked after the node has accepted a write but before it is applied, the state machine refuses the
    write."""
    node, token = both

    def check_then_revoke(*arguments):
        request_access.check_request(*arguments)
        node.revoke_token("app")

    monkeypatch.setattr(request_handler, "check_request", check_then_revoke)
    with client_with(node, token) as client, pytest.raises(AccessDenied):
        client.request(msg.SetRequest, KEY, encode("late"))
    assert node["app/key"] == "value"


def test_a_token_cannot_crowd_out_others(both, monkeypatch):
    """If one token takes all the connections and watch threads that it can get, an operator and another token are still
    served."""
    monkeypatch.setattr(admission, "CLIENTS_MAX", 8)
    monkeypatch.setitem(request_handler.TOKEN_POOLS, "watches", 4)
    node, token = both
    address = node.status().address
    other = node.create_token("other", read=["other/"])
    with ExitStack() as stack:
        clients = []
        watches = []

        # Open clients with a watch each, until a watch is refused. The token may have four.
        with pytest.raises(ReplidictError, match="no room for more clients with this token"):
            while len(clients) < 8:
                clients.append(stack.enter_context(client_with(node, token)))
                watches.append(clients[-1].stream(msg.WatchRequest, None, None, None))
                next(watches[-1])
        assert len(clients) == 5

        # Others can still connect and watch.
        operator = Client(address, security=security_for(address, None, SECRET, False))
        for client in map(stack.enter_context, (operator, client_with(node, other))):
            assert next(client.stream(msg.WatchRequest, None, None, None)).last


def test_large_requests_are_not_decoded(both, monkeypatch):
    """The node doesn't decode a token's large requests, because decoded data can be many times larger. It checks only
    the structure of a large value, and refuses a huge increment or too many entries."""
    node, token = both
    monkeypatch.setattr(request_handler, "decode", None)  # any attempt to decode would fail
    value = ["x" * 1000] * 300
    entry = msg.EncodedEntry(KEY, encode(bytes(200)))
    with client_with(node, token) as client:
        client.request(msg.SetRequest, KEY, encode(value))
        assert node["app/key"] == value
        with pytest.raises(EncodingError, match="not a value"):
            client.request(msg.SetRequest, KEY, encode(value)[:-1])
        with pytest.raises(EncodingError, match="not a value"):
            client.request(msg.SetManyRequest, msg.encode_entries([msg.EncodedEntry(KEY, None)]))
        with pytest.raises(EncodingError, match="max_key_bytes"):
            client.request(msg.IncrementRequest, KEY, encode(bytes(100_000)), encode(0))
        for count, why in ((request_access.ENTRIES_MAX, "send fewer"), (request_access.ENTRIES_MAX + 1, "length")):
            with pytest.raises((ValueError, ReplidictError), match=why):
                client.request(msg.SetManyRequest, msg.encode_entries([entry] * count))


@pytest.mark.slow
def test_a_node_hashes_no_large_value_of_a_token(both, monkeypatch):
    """The node never builds a large set that a token has sent, because numbers with the same hash would hold the GIL
    for minutes. Over HTTP, the set can still be read, as a list."""
    node, token = both

    # All multiples of 2**61 - 1 have the same hash.
    numbers = {number * (2**61 - 1) for number in range(3000)}
    built = []
    build = decoding.build_container
    data = encode(numbers)
    shown = to_json(numbers)
    monkeypatch.setattr(decoding, "build_container", lambda code, parts: built.append(code) or build(code, parts))
    with client_with(node, token) as client, serving(node) as (port, _), EventSource(port) as watch:
        # Store the set, and then use it as the stored value and as the amount of an increment.
        client.request(msg.SetRequest, KEY, data)
        for key, by in ((KEY, encode(1)), (encode_key("app/number"), data)):
            with pytest.raises(ReplidictError, match=r"not a number|list"):
                client.request(msg.IncrementRequest, key, by, encode(0))

        # Over HTTP, read it, try to increment it, and get it from a watch.
        assert request(port, "GET", "/kv/app/key") == (200, shown.encode())
        assert request(port, "POST", "/kv/app/key?increment=1")[0] == 409
        assert {*watch.message()["events"][0]["value"]} == numbers
    assert not built


@pytest.mark.slow
@pytest.mark.parametrize("with_access_token", [True, False])
def test_no_value_of_a_token_holds_up_the_http_port(both, monkeypatch, with_access_token):
    """The HTTP server converts a large value to JSON in a separate thread. It refuses to show a huge int, whose
    conversion would hold the GIL even there."""
    node, token = both
    token = token if with_access_token else PORT_TOKEN
    node.update({"app/large": [*range(10_000)], "app/huge": [2**600_000]})
    threads = []
    convert = requests.to_json
    headers = {"Authorization": f"Bearer {token}"}
    monkeypatch.setattr(
        requests, "to_json", lambda *given: threads.append(threading.current_thread().name) or convert(*given)
    )
    with serving(node, token=PORT_TOKEN) as (port, _), EventSource(port, token=token) as watch:
        assert [request(port, "GET", f"/kv/app/{key}", headers=headers)[0] for key in ("large", "huge")] == [200, 406]
        node["app/huge"] = 1
        assert "unshown" in watch.message()["events"][0]
    assert threads and all("converting" in name for name in threads)


def store_what_nobody_can_decode(node):
    run(copy_of(node), Waiter.write, Prepared(cmd.Put(KEY, b"\xd4\x63\x00"), 20), 60.0)


@pytest.mark.parametrize("with_access_token", [True, False])
def test_an_http_watch_gets_past_a_value_that_nobody_can_decode(both, with_access_token):
    """An HTTP watch marks a value that can't be decoded as `unshown`, and continues. If the stream ended, the client
    would reconnect and meet the same value again."""
    node, token = both
    token = token if with_access_token else PORT_TOKEN
    with serving(node, token=PORT_TOKEN) as (port, _), EventSource(port, token=token) as watch:
        store_what_nobody_can_decode(node)
        assert "can't be decoded" in watch.message()["events"][0]["unshown"]
        node["app/key"] = 1
        assert watch.message()["events"][0]["value"] == 1


def test_a_cluster_without_tokens_serves_values_as_it_always_has(tmp_path):
    """Without access tokens, the HTTP server returns an int of any size, and converts any number of large values in
    turn. A value that can't be decoded ends a watch with an error."""

    async def convert_many():
        with closing(StoredValues(node)) as values:
            return await asyncio.gather(*(values.convert([bytes(20_000)], int) for _ in range(600)))

    with ReplicatedDict(tmp_path) as node, serving(node) as (port, _):
        node["huge"] = 2**600_000
        assert [request(port, "GET", "/kv/huge")[0], request(port, "POST", "/kv/huge?increment=1")[0]] == [200, 200]
        assert asyncio.run(convert_many()) == [0] * 600
        with EventSource(port) as watch:
            store_what_nobody_can_decode(node)
            name, text = watch.event()
            assert name == "error" and "can't be decoded" in text


def test_untrusted_values_have_the_same_json():
    """`decode_untrusted` returns values that have the same JSON as the originals. Dict keys that JSON can't represent,
    and malformed data, raise errors."""
    # The padding makes each value too large for the ordinary decoder.
    padding = "x" * decoding.HASHED_MAX
    value = [padding, {"a": (1, {2, (3,)}), "\ud800": frozenset("ab")}, datetime.date(2030, 1, 2), 10**30, b"", None]
    assert to_json(decode_untrusted(encode(value))) == to_json(value)
    large = {"a": (padding, {padding, 1}), "b": {"\ud800": padding}, "c": [bytearray(20_000), 2**140_000]}
    assert to_json(decode_untrusted(encode(large))) == to_json(large)
    for keys in ({1: 2}, {(1,): 2}, {1: padding}, {(1,): padding}):
        with pytest.raises(TypeError, match="keys that are not str"):
            to_json(decode_untrusted(encode([padding, keys])))

    # A truncated value, and a MessagePack extension for a date or time that contains a dict.
    for data in (encode(value)[:-1], msgspec.msgpack.encode(msgspec.msgpack.Ext(9, encode({1: padding})))):
        with pytest.raises(EncodingError, match=r"truncated|Expected `array`"):
            decode_untrusted(data)


def test_large_values_of_a_custom_codec_are_converted_one_at_a_time(tmp_path, monkeypatch):
    """With a custom codec, the node has to decode a token's large values on both writes and reads. It holds a lock
    while it does, so that only one is converted at a time."""
    locked = []

    # This codec stores bytes in reverse order, and records whether the lock is held for each large value.
    class Codec:
        def encode(self, value):
            return self.decode(value)[::-1]

        def decode(self, data):
            if len(data) > request_handler.CONVERTED_MAX:
                locked.append(handler._conversion_lock.locked())
            return bytes(data)

    with cluster(tmp_path, 1, secret=SECRET, options=QUICK, timeout=60, codec=Codec()) as (node,):
        handler = wire_of(node).clients._listener
        value = b"a" + bytes(300_000)
        with client_with(node, node.create_token("app", write="app/")) as client:
            client.request(msg.SetRequest, KEY, encode(value))
            assert decode(client.request(msg.GetRequest, KEY, False).value) == value[::-1]
    assert locked == [True, True]


def test_writes_for_tokens_do_little_work_in_one_entry(both):
    """Many concurrent writes for one token are spread over several log entries, so that no single entry holds up the
    nodes."""
    node, token = both

    async def write_all():
        acting_for.set(parse_token(token).id)
        await asyncio.gather(*(node.aio.increment("app/number") for _ in range(640)))

    before = node._core.copy.machine.applied_index
    asyncio.run(write_all())
    assert node["app/number"] == 641 and node._core.copy.machine.applied_index - before >= 10


@pytest.mark.slow
def test_a_client_can_tell_whether_its_node_is_current(tmp_path):
    """`Client.is_current` is true while the node has a majority, and false after it has lost it. That works even with a
    token that may read no key."""
    with (
        cluster(tmp_path, 2, secret=SECRET, options=QUICK, timeout=60) as (node, other),
        client_with(node, node.create_token("nothing")) as client,
    ):
        assert client.is_current(60)
        other.close()
        wait_until(lambda: not client.is_current(0.3), "the node is not current")


@pytest.mark.slow
def test_a_watch_that_is_ahead_leaves_no_read_behind(both, monkeypatch):
    """Closing a watch that starts at a future revision abandons the read that checks that revision, for a dict's own
    watch and for a client's. Without a leader, such reads would otherwise pile up."""
    node = both[0]
    reads = []
    monkeypatch.setattr(node._core.copy.reads, "submit", reads.append)
    node.watch(after=10**9).close()
    with client_with(*both) as client:
        next(client.stream(msg.WatchRequest, None, None, 10**9))
    wait_until(lambda: [read.abandoned for read in reads] == [True, True], "both reads are abandoned", 30)
    monkeypatch.undo()


def test_waiting_requests_use_only_a_share_of_the_memory(both, monkeypatch):
    """A token's request that needs more than its share of the node's memory is rejected. Lists in the request count,
    even if the token may not make that request at all."""
    monkeypatch.setattr(wire_of(both[0]).clients, "room", 100_000)
    with client_with(*both) as client, pytest.raises(ReplidictError, match="too much at once"):
        client.request(msg.CreateTokenRequest, "name", "id", b"", ["x" * 1000] * 90, [], None)


# -- fuzzing ----------------------------------------------------------------------------------------------------------

TEXTS = ["", "a", "app/", "app/key", "app/number", "app/jobs/", "app/lock", "app/\0", "app/" + "x" * 990, "flags/"]
TEXTS += ["flags/beta", "other/", "other/key", "other/jobs/", "other/lock", "127.0.0.1:1", "replidict.transact 'o'"]
TEXTS += [key_of(f"{prefix}jobs/", number) for prefix in ("app/", "other/") for number in (0, 1, 10**DIGITS - 1)]
OBJECTS = [*TEXTS, None, 1, 1.5, float("nan"), 10**400, ("app/", 1), b"app/key", "app/\ud800", [[]] * 5000]


def random_value(kind, chance, name=""):
    """Return a random value of a type that msgspec has described."""
    match kind:
        case inspect.UnionType():
            return random_value(chance.choice(kind.types), chance, name)
        case inspect.BytesType() if name == "entries":
            return msg.encode_entries(random_value(inspect.type_info(list[msg.EncodedEntry]), chance))
        case inspect.BytesType():
            data = encode(chance.choice(OBJECTS))
            return chance.choice([data] * 6 + [data[:-1], data + b"\0", chance.randbytes(3), chance.randbytes(5000)])
        case inspect.StrType():
            return chance.choice([text for text in TEXTS if (kind.min_length or 0) <= len(text)])
        case inspect.IntType():
            return chance.choice([0, 1, 2, 3, 1000, kind.le or (kind.lt or 2**63) - 1])
        case inspect.FloatType():
            return chance.choice([1e-9, 1.0, 1e10, 1e300, float("inf")])
        case inspect.BoolType():
            return chance.random() < 0.5
        case inspect.LiteralType():
            return chance.choice(kind.values)
        case inspect.ListType():
            return [random_value(kind.item_type, chance) for _ in range(chance.randrange(3))]
        case inspect.TupleType():
            return tuple(random_value(each, chance) for each in kind.item_types)
        case inspect.DictType():
            return {}
        case inspect.StructType():
            return kind.cls(*(random_value(field.type, chance, field.name) for field in kind.fields))
    assert isinstance(kind, inspect.NoneType), kind
    return None


def answers_to(client, kind, fields):
    """Send a request and return its answers. Of a watch, which never ends, only the first is returned."""
    if not isinstance(kind.answer, type) or not issubclass(kind.answer, msg.PartialAnswer):
        return [client.request(kind, *fields)]
    answers = client.stream(kind, *fields)
    return [next(answers)] if kind is msg.WatchRequest else list(answers)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(EFFORT))
def test_any_requests(both, caplog, seed):
    """Random requests of all types neither reveal nor change what belongs to others, and cause no error in the node."""
    node, token = both
    chance = random.Random(seed)
    before = protected_state(node)
    served = set()
    client = client_with(node, token)
    for kind in get_args(msg.Request) * 25:
        fields = [random_value(field.type, chance, field.name) for field in inspect.type_info(kind).fields[2:]]
        if client.lost:
            client = client_with(node, token)
        try:
            shown = msgspec.msgpack.encode(answers_to(client, kind, fields))
            served.add(kind)
        except (ReplidictError, ValueError) as error:
            shown = str(error).encode(errors="replace")
        assert HIDDEN.encode() not in shown, (kind, fields)
    client.close()
    assert protected_state(node) == before

    # Many types of request were served, but none that is reserved for operators.
    assert len(served) > 15 and not any(kind.pool == "changes" or "Token" in kind.__name__ for kind in served)
    assert not served & {msg.BackupRequest, msg.DiscoverRequest, msg.SupersedeRequest}
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.slow
def test_any_bytes(both, caplog):
    """Malformed and corrupted frames from a token's client change no keys of others, and cause no error in the node's
    log."""
    node, token = both
    chance = random.Random(0)
    before = protected_state(node)
    request = msgspec.msgpack.encode(msg.SetRequest(1, 60.0, KEY, encode("value")))

    # Raise the length in the header of the MessagePack array. The extra field is nested a million deep, or claims to
    # have four billion elements.
    with_extra_field = bytes([request[0] + 1]) + request[1:]
    bodies = [with_extra_field + b"\x91" * 1_000_000 + b"\0", with_extra_field + b"\xdd\xff\xff\xff\xff"]

    # Add a request with invalid UTF-8, and the valid request with each of its bytes replaced in turn.
    bodies.append(msgspec.msgpack.encode(msg.DeletePrefixRequest(1, 60.0, "app/\x7f")).replace(b"\x7f", b"\xff"))
    bodies += [request[:at] + chance.randbytes(1) + request[at + 1 :] for at in range(len(request))]
    for body in bodies:
        with client_with(node, token) as client, suppress(ConnectionError, WireError):
            client._socket.sendall(client._session.encrypt(frame(body)))
            client._receive(clock() + 60)
    assert protected_state(node) == before
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []
