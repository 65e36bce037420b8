"""Clients of running nodes: their requests are carried out, failures are reported, and no client disturbs the node."""

import _thread
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, get_args
from unittest.mock import Mock

import pytest

from replidict import (
    ClosedError,
    EncodingError,
    NotCommitted,
    Options,
    OutcomeUnknown,
    ReadTimeout,
    ReplicatedDict,
    ReplidictError,
    SecurityError,
)
from replidict.client import rpc as client_module
from replidict.client.rpc import Client, UnreachableError, first_current
from replidict.fsm.values.codec import decode, encode, encode_key
from replidict.local_copy.calls import rounded
from replidict.messages import client_messages as msg
from replidict.messages import peer_messages
from replidict.node.serving import request_handler
from replidict.options import MiB
from replidict.runtime import threads
from replidict.security.modes import Mode, security_for
from replidict.storage import snapshot
from replidict.transport import admission, host_lookup
from replidict.transport.framing import frame
from replidict.version import THIS
from tests.support.clusters import (
    QUICK,
    Dict,
    client_of,
    cluster,
    free_addresses,
    leader_of,
    wait_until,
    wire_of,
    without_a_quorum,
)
from tests.support.internals import copy_of, runner_of
from tests.support.platforms import needs_ipv6
from tests.support.wire import MODES, Certificates, security_arguments


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Dict]:
    """A cluster of one node."""
    with cluster(tmp_path, 1) as nodes:
        yield nodes[0]


@pytest.fixture
def client(node: Dict) -> Iterator[Client]:
    with client_of(node) as opened:
        yield opened


def exercise(client: Client, node: Dict, name: str) -> None:
    """Make every request that concerns a key."""
    key = encode_key(name)

    def held(kind: Callable[..., msg.Request], *arguments: object) -> bool:
        return client.request(kind, key, *arguments).held

    assert client.request(msg.GetRequest, key, True).value is None
    revision = client.request(msg.SetRequest, key, encode([1])).revision
    assert node.versioned(name) == ([1], revision)
    value = client.request(msg.GetRequest, key, False)
    assert (decode(value.value or b""), value.revision) == ([1], revision)
    assert not held(msg.AddRequest, encode(2))
    assert not held(msg.ReplaceRequest, encode(2), revision + 9)
    assert held(msg.ReplaceRequest, encode(2), revision)
    assert node[name] == 2
    assert held(msg.DeleteRequest)
    assert not held(msg.DeleteRequest)
    assert held(msg.AddRequest, encode(3))
    assert node[name] == 3


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_what_clients_ask_is_done(tmp_path: Path, mode: Mode, certificates: Certificates) -> None:
    """In every security mode and on every node, a client's reads and writes do the same as those of the dict."""
    with cluster(tmp_path, **security_arguments(mode, certificates)) as nodes:
        for number, node in enumerate(nodes):
            with client_of(node, mode, certificates, timeout=30) as client:
                assert client.cluster_id == node.status().cluster_id
                exercise(client, node, f"k{number}")
                assert client.request(msg.GetStatusRequest).status.address == client.address
                members = client.request(msg.GetMembersRequest).members
                assert [m.address for m in members] == [m.address for m in nodes[0].members()]
        assert leader_of(nodes).get("k1", linearizable=True) == 3


def test_keys_in_order(node: Dict, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node lists keys in several parts: first strings by code point, then other keys by their encoded bytes. `after`
    continues a listing."""
    monkeypatch.setattr(request_handler, "KEYS_BYTES", 10)
    texts = ["", "k", "k1", "k2", "k3", "z", "\ue000", "\U0001f600", "\udc80"]
    others: list[Any] = [1, 2.5, -3, b"bytes", ("a", 1), None, frozenset({1})]
    ordered = [*map(encode_key, sorted(texts)), *sorted(map(encode_key, others))]
    node.update(dict.fromkeys([*reversed(texts), *others], 0))

    def listed(prefix: str = "", after: bytes | None = None, limit: int = 1000) -> list[bytes]:
        parts = client.stream(msg.ListKeysRequest, prefix, after, limit, True)
        return [key for part in parts for key in part.keys]

    assert listed() == ordered
    for start, after in enumerate(ordered, 1):
        assert listed(after=after, limit=3) == ordered[start : start + 3]
    assert listed("k", after=encode_key("k"), limit=2) == [encode_key("k1"), encode_key("k2")]
    assert listed("k", after=encode_key(1)) == []


def test_what_clients_give_is_checked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys, values, addresses and node ids that clients send are checked like those of the program."""
    options = Options(max_key_bytes=100, max_value_bytes=200)
    key = encode_key("k")
    long = encode("x" * 300)
    wrong = [
        ((msg.SetRequest, encode("x" * 101), key), EncodingError, "longer than"),
        ((msg.SetRequest, encode([1]), key), EncodingError, "hashable"),
        ((msg.SetRequest, key, long), EncodingError, "larger than"),
        ((msg.AddRequest, key, long), EncodingError, "larger than"),
        ((msg.ReplaceRequest, key, b"\x93\x01", 1), EncodingError, "not an encoded value"),
        ((msg.GetRequest, b"", False), EncodingError, "not an encoded value"),
        ((msg.DeleteRequest, b"\x91" * 99), EncodingError, "not an encoded value"),
        ((msg.AddPeerRequest, "nowhere", True), ValueError, "must end in a port"),
        ((msg.AddPeerRequest, "db1:1", True), SecurityError, "not a loopback address"),
        ((msg.JoinRequest, "127.0.0.1:1", "no id", True, *THIS), ValueError, "32 hexadecimal"),
        ((msg.JoinRequest, "db1:1", "0" * 32, True, *THIS), SecurityError, "not a loopback address"),
        ((msg.RemovePeerRequest, "127.0.0.1:1", False), ReplidictError, "is not a member"),
        ((msg.TransferRequest, "127.0.0.1:1"), ReplidictError, "is not a voter"),
    ]
    with cluster(tmp_path, 1, options=options) as nodes, client_of(nodes[0]) as client:
        monkeypatch.setattr(host_lookup, "resolve", Mock(side_effect=OSError("nobody is called")))
        nodes[0]["k"] = 1
        for request, kind, why in wrong:
            with pytest.raises(kind, match=why):
                client.request(*request)
        assert dict(nodes[0]) == {"k": 1} and nodes[0].revision == 1
        assert len(nodes[0].members()) == 1


def test_stored_as_the_program_would(node: Dict, client: Client) -> None:
    """Keys and values from clients are stored as the program would encode them, however the client did."""
    # In MessagePack, these are the number 1 in eight bytes, and the str "k" with a separate length byte.
    one = b"\xcf" + (1).to_bytes(8, "big")
    text = b"\xd9\x01k"  # not the shortest encodings
    client.request(msg.SetRequest, one, text)
    item = copy_of(node).machine.find(1)
    assert (item.key, item.value) == (encode_key(1), encode("k"))


class Reversed:
    """A codec that the program provides."""

    def encode(self, value: Any) -> bytes:
        return encode(value)[::-1]

    def decode(self, data: bytes) -> Any:
        return decode(data[::-1])


def test_a_codec_of_the_programs_own(tmp_path: Path) -> None:
    """Clients use the package's codec, even if the program has chosen another one for its values."""
    with cluster(tmp_path, 1, codec=Reversed()) as nodes, client_of(nodes[0]) as client:
        exercise(client, nodes[0], "key")


# -- backups ----------------------------------------------------------------------------------------------------------


def backup_files(node: Dict) -> list[Path]:
    return list(runner_of(node).directory.path.glob(f"{request_handler.ASKED}*"))


def has_full_send_queue(node: Dict) -> bool:
    """Whether the send queue of a client is full."""
    return any(client.connection.full for client in list(wire_of(node).clients._clients.values()))


@pytest.mark.slow
def test_a_client_that_is_slow(node: Dict, client: Client) -> None:
    """A slow client gets its whole backup, and the node never has more of it in memory than the queue holds."""
    node.update({number: bytes(100_000) for number in range(300)})
    parts = client.stream(msg.BackupRequest)
    first = next(parts)
    wait_until(lambda: has_full_send_queue(node), "the queue is full")
    rest = sum(len(part.data) for part in parts)
    assert len(first.data) + rest == first.total_bytes
    wait_until(lambda: not backup_files(node), "the file is removed")


@pytest.mark.slow
def test_a_client_that_goes_half_way(node: Dict, client: Client) -> None:
    """If a client disconnects or stops reading during a backup, the node deletes the backup. A closed client
    raises `ClosedError`."""
    node.update({number: bytes(100_000) for number in range(300)})
    first = next(client.stream(msg.BackupRequest))  # the rest is never read
    assert len(first.data) == request_handler.CHUNK_BYTES
    with pytest.raises(ClosedError, match="is closed"):
        client.request(msg.GetStatusRequest)
    wait_until(lambda: not backup_files(node), "the file is removed")
    exercise_new_client(node)


@pytest.mark.slow
def test_a_client_that_goes_before_the_first_piece(node: Dict, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a client disconnects while its backup is still being made, the node stops making it."""
    # Slow the backup down to one row per second, so that it would take five minutes.
    monkeypatch.setattr(snapshot, "CHECK_ROWS", 1)
    monkeypatch.setattr(snapshot, "PAUSE", 1.0)
    node.update(dict.fromkeys(range(300), 1))
    client._send(msg.BackupRequest)
    wait_until(lambda: bool(backup_files(node)), "it is being made")
    client.close()
    wait_until(lambda: not backup_files(node), "the file is removed")


@pytest.mark.slow
def test_a_node_that_closes_half_way(
    node: Dict, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that is closed while it sends a backup leaves no thread and no file. What a killed process left is deleted
    when the node is opened."""
    monkeypatch.setattr(request_handler, "FULL_PAUSE", 1.0)
    node.update({number: bytes(100_000) for number in range(300)})
    parts = client.stream(msg.BackupRequest)
    next(parts)
    wait_until(lambda: has_full_send_queue(node), "the queue is full")
    node.close()
    assert not backup_files(node)
    wait_until(lambda: client_threads(node) == [], "the threads are gone")
    with pytest.raises(ReplidictError, match="lost"):
        list(parts)
    (tmp_path / "n0" / f"{request_handler.ASKED}left by a kill").touch()
    address = str(node.status().address)
    with ReplicatedDict[Any, Any](tmp_path / "n0", address=address) as reopened:
        assert not backup_files(reopened)


def client_threads(node: Dict) -> list[str]:
    """The names of the threads that serve the node's clients."""
    address = node.status().address
    names = threads._names.copy().values()  # `threading.enumerate` misses threads that the node's thread has started
    return [name for name in names if name.startswith(f"replidict {address} ")]


def exercise_new_client(node: Dict) -> None:
    """Check that the node still serves clients."""
    with client_of(node) as client:
        exercise(client, node, "anew")


# -- waiting ----------------------------------------------------------------------------------------------------------


def under_way(node: Dict) -> int:
    """The number of client requests in progress."""
    return sum(len(client.under_way) for client in list(wire_of(node).clients._clients.values()))


def request_until_begun(client: Client, *request: Any) -> None:
    """Send a request. Repeat it if its short timeout passes before a thread of the node has begun it."""
    for _ in range(20):
        try:
            client.request(*request)
            return
        except ReplidictError as error:
            if "too busy to begin" not in str(error):
                raise


def test_every_request_is_handled(tmp_path: Path) -> None:
    """Each request declares its answer and has a handler, except for the one that the node's thread answers."""
    requests = set(get_args(msg.Request))
    assert [kind for kind in requests if not hasattr(kind, "answer")] == []
    with cluster(tmp_path, 1) as (node,):
        assert set(runner_of(node)._request_handlers[0]._handlers) == requests - {msg.GetStatusRequest}


@pytest.mark.slow
def test_without_a_quorum(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a quorum, writes and linearizable reads fail in time. The node still answers what it can by itself, even
    if more writes wait than it has threads."""
    key = encode_key("key")
    write = partial(msg.SetRequest, key=key, value=key)
    with without_a_quorum(tmp_path) as node, ExitStack() as stack, client_of(node) as client:
        client.timeout = 0.3  # only for the requests: connecting may take longer
        with pytest.raises(NotCommitted, match="not applied and never will be"):
            request_until_begun(client, write)
        with pytest.raises(ReadTimeout):
            request_until_begun(client, msg.GetRequest, key, True)
        with pytest.raises(NotCommitted, match="no leader could be reached"):
            request_until_begun(client, msg.JoinRequest, "127.0.0.1:1", "0" * 32, True, *THIS)

        # Twenty writes occupy all 16 threads of the node's pool, and four of them are queued.
        waiting = [stack.enter_context(client_of(node, timeout=600)) for _ in range(20)]
        pool = stack.enter_context(ThreadPoolExecutor(20))
        stack.callback(node.close)  # ends the writes if an assertion fails
        writes = [pool.submit(each.request, write) for each in waiting]
        wait_pool = runner_of(node)._request_handlers[0]._pools["waits"]  # type: ignore[union-attr]
        wait_until(
            lambda: len(wait_pool._work) == 4 and len(wait_pool._threads) == 16, "the threads are busy, and some wait"
        )
        with client_of(node) as other:
            found = other.request(msg.GetRequest, key, False)
            assert found.value == encode("value")
            assert other.request(msg.GetStatusRequest).status.leader is None
            assert len(other.request(msg.GetMembersRequest).members) == 3

        # One more write times out in the queue. The client waits long enough to get the node's own error.
        monkeypatch.setattr(client_module, "GRACE", 60.0)
        with pytest.raises(NotCommitted, match=r"too busy to begin the request within 0\.3 s"):
            client.request(write)

        # If a client disconnects, its queued request is withdrawn.
        with client_of(node, timeout=600) as leaving_client:
            leaving_client._send(write)
            wait_until(lambda: len(wait_pool._work) == 5, "one more waits")
        wait_until(lambda: len(wait_pool._work) == 4, "its request is withdrawn")
        assert not any(each.done() for each in writes), "no thread was free meanwhile"
        node.close()
        assert all(isinstance(each.exception(), ReplidictError) for each in writes)


@pytest.mark.slow
def test_clients_that_never_read_hold_up_nobody(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """While more clients than a pool has threads don't read their answers, others are still served."""
    # Keep the node from disconnecting the stalled clients, or refusing them for lack of memory.
    monkeypatch.setattr(admission, "STALL_MAX", 600.0)
    monkeypatch.setattr(admission, "BYTES_MAX", 1024 * MiB)
    options = Options(max_key_bytes=MiB, max_value_bytes=4 * MiB)
    large = encode_key("large")
    with cluster(tmp_path, 1, options=options) as nodes, ExitStack() as stack:
        nodes[0]["large"] = bytes(4 * MiB - 100)
        for number in range(20):
            nodes[0][f"{number}" + "x" * (MiB - 100)] = 1
        stalled_clients = [stack.enter_context(client_of(nodes[0])) for _ in range(request_handler.POOLS["lists"] + 4)]
        # Each client sends eight requests with huge answers, and reads none. There is one client that lists keys for
        # each thread of that pool, and four more read the large value.
        for place, each in enumerate(stalled_clients):
            for number in range(1, 9):
                linearizable = number % 2 == 0
                request: msg.Request = msg.GetRequest(number, 600.0, large, linearizable)
                if place < request_handler.POOLS["lists"]:
                    request = msg.ListKeysRequest(number, 600.0, "", None, 99, linearizable)
                each._socket.sendall(frame(peer_messages.encode(request)))
        wait_until(lambda: has_full_send_queue(nodes[0]), "a send queue is full")

        # New clients can still write and read. Each stores the key "anew".
        for _ in range(3):
            exercise_new_client(nodes[0])
            del nodes[0]["anew"]


def test_a_time_in_an_error_is_the_one_asked_for() -> None:
    """An error shows the timeout that the caller gave, not the slightly shorter time that was left for waiting."""
    asked = {1.99994: "2", 3599.99: "3600", 0.299971: "0.3", 12.5: "12.5", 0.0: "0"}
    assert {seconds: rounded(seconds) for seconds in asked} == asked


def test_threads_go_when_there_is_nothing_to_do(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node starts threads for clients only when there are requests, and ends them when they are idle."""
    monkeypatch.setattr(threads, "IDLE", 0.05)
    with cluster(tmp_path, 1) as nodes:
        assert client_threads(nodes[0]) == []
        with client_of(nodes[0]) as client:
            for number in range(3):
                exercise(client, nodes[0], f"k{number}")
                wait_until(
                    lambda: len(client_threads(nodes[0])) <= 3, "idle threads have ended, and no more were started"
                )
        wait_until(lambda: client_threads(nodes[0]) == [], "the threads are gone")

        # Even if idle threads would stay for five minutes, closing the node doesn't wait for them.
        monkeypatch.setattr(threads, "IDLE", 300.0)
        exercise_new_client(nodes[0])
        begun = time.monotonic()
    assert time.monotonic() < begun + 60, "closing waits for no thread that has nothing to do"


def test_no_more_threads(node: Dict, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the system can't start another thread, the client gets an error, and the node keeps running."""
    with monkeypatch.context() as patched:
        patched.setattr(_thread, "start_new_thread", Mock(side_effect=RuntimeError("can't start new thread")))
        with pytest.raises(ReplidictError, match="can't start another thread"):
            client.request(msg.GetRequest, encode_key("key"), False)
    exercise(client, node, "key")


# -- connections ------------------------------------------------------------------------------------------------------


def test_nobody_there(monkeypatch: pytest.MonkeyPatch) -> None:
    """Connecting fails immediately if nobody listens or the name is unknown, and after `timeout` if nobody answers."""
    plain = security_for("localhost:1", None, None, False)
    (address,) = free_addresses(1)
    with pytest.raises(UnreachableError, match=f"no connection to {address}: Connection refused: check the address"):
        Client(address, security=plain)
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        pytest.raises(UnreachableError, match=r"no answer within 0\.2 s"),
    ):
        Client(f"127.0.0.1:{silent.getsockname()[1]}", security=plain, timeout=0.2)
    monkeypatch.setattr(host_lookup, "resolve", Mock(side_effect=socket.gaierror(socket.EAI_NONAME, "unknown")))
    with pytest.raises(SecurityError, match="not a loopback address"):
        Client("db1:7000", security=plain)
    with pytest.raises(UnreachableError, match="can't be resolved"):
        Client("db1:7000", security=security_for("localhost:1", None, "a secret", False))


@pytest.mark.slow
@needs_ipv6
def test_an_address_that_hangs(tmp_path: Path) -> None:
    """If one address of a host name doesn't answer, there is time left to try the others."""
    port = int(free_addresses(1)[0].rpartition(":")[2])
    # The node listens on the IPv6 address of localhost. On the IPv4 address, a socket listens but never answers.
    with (
        ReplicatedDict[Any, Any](tmp_path, address=f"[::1]:{port}") as node,
        socket.create_server(("127.0.0.1", port)),
        Client(f"localhost:{port}", security=security_for("localhost:1", None, None, False), timeout=6) as client,
    ):
        exercise(client, node, "key")


def test_a_connection_lost_between(node: Dict, client: Client) -> None:
    """Once the connection is lost, further writes raise `NotCommitted`, and reads raise `UnreachableError`."""
    exercise(client, node, "key")
    node.close()
    with pytest.raises(NotCommitted, match="lost before the request was sent"):
        client.request(msg.DeleteRequest, encode_key("key"))
    with pytest.raises(UnreachableError, match=r"disconnected from .*: the connection was lost before"):
        client.request(msg.GetStatusRequest)
    client.close()
    with pytest.raises(UnreachableError, match=r"disconnected from .*: the connection was lost before"):
        client.request(msg.GetStatusRequest)


@pytest.mark.slow
def test_a_connection_lost_in_the_middle(tmp_path: Path) -> None:
    """If the connection is lost before the answer, a write raises `OutcomeUnknown`, and a read
    `UnreachableError`."""
    with (
        without_a_quorum(tmp_path) as node,
        client_of(node, timeout=60) as writer,
        client_of(node, timeout=60) as reader,
        ThreadPoolExecutor(2) as pool,
    ):
        key = encode_key("key")
        write = pool.submit(writer.request, msg.DeleteRequest, key)
        read = pool.submit(reader.request, msg.GetRequest, key, True)
        wait_until(lambda: under_way(node) == 2, "both have asked")
        node.close()
        with pytest.raises(OutcomeUnknown, match=r"lost: .* may or may not have taken effect"):
            write.result(30)
        with pytest.raises(UnreachableError, match=r"no answer from .*: the connection was lost"):
            read.result(30)


def test_a_write_that_could_not_be_sent_has_no_effect(tmp_path: Path) -> None:
    """If the connection breaks while a write is being sent, the caller is told that it may safely repeat it."""
    with cluster(tmp_path, 1, options=QUICK) as (node,), client_of(node) as client:
        client._socket.shutdown(socket.SHUT_WR)
        client._check_connected = Mock()  # the connection breaks after this check
        with pytest.raises(NotCommitted, match="bytes were being sent"):
            client.request(msg.SetRequest, encode_key("k"), encode(1))
        assert client.lost and not node


@pytest.mark.slow
def test_the_first_node_that_answers_is_used_if_none_is_current(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In an outage, a command still gets a node to read from. A name that can't be looked up is skipped."""
    monkeypatch.setattr(Client, "is_current", lambda client, seconds: False)
    monkeypatch.setattr(client_module, "look_up", Mock(side_effect=ReplidictError("no such name")))
    with cluster(tmp_path, 2, options=QUICK) as nodes:
        addresses = [str(node.status().address) for node in nodes]
        security = security_for(addresses[0], None, None, False)
        with first_current(["gone.invalid:1", *addresses], security, 60) as client:
            assert client.address == addresses[0]
