"""The transport over real sockets on loopback: peers connect, disconnect and connect again, with one connection for
each pair."""

import errno
import logging
import random
import select
import socket
import threading
import time
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
from pysyncobj.node import Node
from pysyncobj.poller import POLL_EVENT_TYPE, Poller, PollPoller, SelectPoller

from replidict.errors import ReplidictError
from replidict.messages import peer_messages
from replidict.messages.peer_messages import Message, Propose, TimeoutNow
from replidict.runtime import logging_thread
from replidict.runtime.logging_thread import LogThrottle
from replidict.runtime.threads import OWN_THREADS, CallInThread
from replidict.security.modes import Mode, security_for
from replidict.transport import dialing, sockets, tcp_transport
from replidict.transport.dialing import MISSED_CALL
from replidict.transport.handshake import PING
from replidict.transport.sockets import SEND_QUEUE_BYTES, connected
from tests.support.clusters import wait_until
from tests.support.platforms import needs_ipv6, needs_many_loopbacks
from tests.support.wire import MODES
from tests.support.wire_nets import (
    MAX_FRAME,
    Host,
    Net,
    RawPeer,
    Stranger,
    addresses,
    assert_all_exchange_messages,
    block_connecting,
    closed_by_peer,
    free_port,
    live,
    warnings,
    with_a_raw_peer,
)

# -- peers ------------------------------------------------------------------------------------------------------------


def test_a_certificate_that_ends_soon(
    net: Net, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """From a week before its certificate expires, a node logs a warning once a day, until it has read a new one."""
    began = time.time()
    start = net.now
    monkeypatch.setattr(time, "time", lambda: began + net.now - start)
    security = security_for("127.0.0.1:1", net.certificates.issue("short", "127.0.0.1", days=8), None, False)
    net.host(addresses(1)[0], [], security)

    def lines_after(hours: int) -> int:
        for _ in range(hours):
            net.now += 3600
            net.round()
        return len(warnings(caplog))

    assert [lines_after(hours) for hours in (23, 2, 22, 24)] == [0, 1, 1, 2]
    assert "the certificate of this node expires on" in caplog.text
    assert lines_after(8 * 24) == 10
    assert "the certificate of this node expired on" in caplog.text
    net.certificates.issue("short", "127.0.0.1")
    security.read_certificates()
    assert lines_after(3 * 24) == 10


@pytest.mark.parametrize("mode", MODES)
def test_largest_message(
    net: Net, mode: Mode, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node accepts messages from members that are larger than its own options allow. A message that is too large for
    any connection is refused by `send`, and the connection stays open."""
    one, two = net.mesh(2, mode)
    largest = Propose(1, bytes(MAX_FRAME))
    monkeypatch.setattr(tcp_transport, "FRAME_MAX", len(peer_messages.encode(largest)))
    assert one.send(two, largest)
    net.run(lambda: two.heard)
    assert not one.send(two, Propose(1, bytes(MAX_FRAME + 1)))
    assert "too large" in caplog.text
    caplog.clear()
    assert_all_exchange_messages(net, [one, two])


def test_restarted_peer_is_back_within_a_second(
    net: Net, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a peer is away, the node neither loops nor logs each attempt to connect. When the peer returns, it is soon
    connected again."""
    one, two = net.mesh(2, "secret")
    dial = Mock(wraps=sockets.dial)
    monkeypatch.setattr(dialing, "dial", dial)
    net.stop(one)
    net.run(lambda: not two.up)
    caplog.clear()
    net.pass_time(20)
    assert 20 / 0.55 < dial.call_count < 20 / 0.45  # one attempt every half second
    assert len(warnings(caplog)) == 1 and "Connection refused" in caplog.text
    restarted_one = net.host(one.address, [two.address])
    assert net.run(lambda: restarted_one.up and two.up) < 1.0
    assert two.events == [("+", one.address), ("-", one.address), ("+", one.address)]
    assert_all_exchange_messages(net, [restarted_one, two])
    net.stop(two)  # the other way round: now the node that opens the connection comes back
    net.run(lambda: not restarted_one.up)
    restarted_two = net.host(two.address, [one.address])
    assert net.run(lambda: restarted_one.up and restarted_two.up) < 1.0


def test_a_silent_peer_is_disconnected(net: Net) -> None:
    """A peer that stops responding is disconnected within seconds, and connected again when it continues."""
    one, two, three = net.mesh(3, "secret")
    net.hosts.remove(two)  # it no longer runs
    took = net.run(lambda: two.address not in one.up | three.up)
    assert 1.4 < took < 2.1
    net.hosts.append(two)
    net.run(lambda: len(two.events) == 6 and len(two.up) == 2)  # three events for each peer: connected, lost, connected
    assert_all_exchange_messages(net, [one, two, three])


def test_a_blocked_node_keeps_its_peers(net: Net) -> None:
    """A node whose own thread was blocked does not conclude that its peers were silent."""
    hosts = net.mesh(3, "plain")
    net.now += 10  # no node runs during this time
    net.pass_time(3)
    assert_all_exchange_messages(net, hosts)
    assert all(len(host.events) == 2 for host in hosts)  # no connection was lost


def test_idle_nodes_sleep(net: Net) -> None:
    """Idle nodes keep their connections, and wake up only a few times per second."""
    hosts = net.mesh(3, "secret")
    net.pass_time(1)
    rounds = 0
    end = net.now + 60
    while net.now < end:
        rounds += 1
        net.now = max(net.now, min(host.wire.due for host in hosts))
        for _ in range(3):
            for host in hosts:
                host.poller.poll(0)
                host.wire.tick(net.now)
    assert rounds < 60 * 20
    assert all(len(host.events) == 2 for host in hosts)  # no connection was lost


def test_one_check_serves_a_busy_and_an_idle_connection(net: Net) -> None:
    """A follower answers its leader's heartbeats, and only pings the other follower. It wakes twice a second for that,
    and not once more for each connection."""
    follower, leader, _ = hosts = net.mesh(3, "secret")
    checks = set()
    for moment in range(2000):
        net.now += 0.01
        if moment % 10 == 0:
            assert follower.wire.post(leader.address, TimeoutNow(1))
        for host in hosts:
            host.poller.poll(0)
            host.wire.tick(net.now)
        checks.add(follower.wire.due)
    assert len(checks) <= 55  # in 20 s, at least 0.4 s apart


@pytest.mark.slow
def test_dropped_nodes_stay_out(net: Net, caplog: pytest.LogCaptureFixture) -> None:
    """A node that was dropped gets no connection, whichever side tries, until it is added again."""
    one, two, three = net.mesh(3, "secret")
    two.wire.dropNode(Node(one.address))
    two.wire.dropNode(Node(three.address))
    assert not two.send(one, TimeoutNow(1))
    net.run(lambda: not two.up and len(one.up) == len(three.up) == 1)
    caplog.clear()
    net.pass_time(10)
    assert not two.up
    assert [line for line in warnings(caplog, three) if "refuses this node" in line and "no member" in line]
    assert len(warnings(caplog)) <= 4
    two.wire.addNode(Node(one.address))
    two.wire.addNode(Node(three.address))
    two.wire.addNode(Node(two.address))
    net.run(lambda: len(two.up) == 2)
    assert_all_exchange_messages(net, [one, two, three])


@pytest.mark.parametrize("mode", MODES)
def test_the_first_message(net: Net, mode: Mode) -> None:
    """If the engine sends a message as soon as it learns of a peer, that message arrives first, on both sides."""
    peers = addresses(2)
    hosts = [net.host(p, peers, mode) for p in peers]
    for host in hosts:
        host.on_connected = lambda node, host=host: host.send(node.id, TimeoutNow(1))  # type: ignore[misc]
    net.run(lambda: all(host.heard for host in hosts))
    assert_all_exchange_messages(net, hosts)
    assert all(len(host.events) == 1 and host.heard[0][1] == TimeoutNow(1) for host in hosts)


@pytest.mark.parametrize("poller", [PollPoller, SelectPoller])
def test_callbacks_may_do_anything(net: Net, poller: Callable[[], Poller]) -> None:
    """In a message callback, the engine may send messages, and close, drop and add peers. Nothing arrives from a closed
    connection."""
    one, two, three = net.mesh(3, "plain", poller=poller)

    def react(node: Node, message: Message) -> None:
        """Echo each message. After the fourth, close both connections, and drop and add a peer."""
        assert two.send(node.id, message)
        if message.term == 3:
            for other in (one, three):
                two.wire.close_peer(Node(other.address))
                assert not two.send(other, message)
            two.wire.dropNode(Node(three.address))
            two.wire.addNode(Node(three.address))

    two.after_message = react
    for term in range(6):
        assert one.send(two, TimeoutNow(term))
    # Each peer was connected, lost and connected again.
    net.run(lambda: len(two.events) == 6 and len(two.up) == 2)
    two.after_message = lambda node, message: None
    assert [message.term for message in two.messages_of(one)] == [0, 1, 2, 3]
    assert [message.term for message in one.messages_of(two)] == [0, 1, 2, 3]
    assert_all_exchange_messages(net, [one, two, three])


def test_a_lost_connection_inside_send(net: Net) -> None:
    """If `send` finds that the connection is lost, it returns False, and `tick` reports the loss to the engine."""
    one, two = net.mesh(2, "plain")
    live(one, two.address).sock.shutdown(socket.SHUT_WR)
    assert not one.send(two, TimeoutNow(1))
    assert one.events == [("+", two.address)]
    one.wire.tick(net.now)
    assert one.events == [("+", two.address), ("-", two.address)]
    net.run(lambda: len(one.events) == 3)


def test_what_the_engine_raises_passes_through(net: Net) -> None:
    """An error in the engine's callback is raised by the poll, because it must stop the node."""
    one, two = net.mesh(2, "plain")
    two.after_message = Mock(side_effect=RuntimeError("disk"))
    one.send(two, TimeoutNow(1))
    with pytest.raises(RuntimeError, match="disk"):
        net.pass_time(1)
    two.after_message = lambda node, message: None
    assert_all_exchange_messages(net, [one, two])


# -- addresses --------------------------------------------------------------------------------------------------------


@needs_ipv6
def test_ipv6(net: Net) -> None:
    assert_all_exchange_messages(net, net.mesh(2, "plain", "[::1]"))


WITH_LOOKUPS = 3600.0
"""A limit for `Net.run` while other threads look up names. The net's clock runs far ahead of those threads."""


class Names:
    """A fake resolver. It answers only while `answers` is set."""

    def __init__(self) -> None:
        self.known: dict[str, list[str]] = {}
        self.asked: list[str] = []
        self.answers = threading.Event()
        self.answers.set()
        self._real = socket.getaddrinfo

    def __call__(self, host: str, port: int, **how: Any) -> Any:
        if how["flags"] & socket.AI_NUMERICHOST:
            return self._real(host, port, **how)
        host.encode("idna")  # raises `UnicodeError`, as the real function does
        self.asked.append(host)
        assert self.answers.wait(30)
        if host not in self.known:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [found for ip in self.known[host] for found in self._real(ip, port, **how)]


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Names:
    names = Names()
    monkeypatch.setattr(socket, "getaddrinfo", names)
    return names


@pytest.mark.parametrize("host", ["unknown.test", "a" * 80 + ".test"])
def test_a_name_that_can_not_be_resolved(net: Net, names: Names, host: str) -> None:
    """The constructor raises an error that says why it can't listen, and leaves nothing open."""
    with pytest.raises(ReplidictError, match="can't be resolved"):
        net.host(f"{host}:7000", [])


@needs_many_loopbacks
def test_a_name_that_only_this_machine_reaches(net: Net, names: Names, caplog: pytest.LogCaptureFixture) -> None:
    """If a node's own host name stands for a loopback address, as Debian sets it up, the node logs a warning."""
    names.known["me.test"] = ["127.0.1.1", "127.0.0.1"]
    for host in ("127.0.0.1", "me.test"):
        assert warnings(caplog) == []
        net.host(f"{host}:{free_port()}", [])
    (line,) = warnings(caplog)
    assert "me.test stands for 127.0.1.1, 127.0.0.1, which no other machine reaches" in line


@needs_many_loopbacks
def test_names_may_change_their_address(net: Net, names: Names) -> None:
    """A peer's name is looked up for each attempt to connect, so a peer that has moved is found again."""
    names.known |= {"a.test": ["127.0.0.1"], "b.test": ["127.0.0.1"]}
    a = f"a.test:{free_port()}"
    b = f"b.test:{free_port()}"
    one = net.host(a, [b])
    two = net.host(b, [a])
    net.run(lambda: one.up and two.up, seconds=WITH_LOOKUPS)

    # The first node stops, and starts again on 127.0.0.2.
    net.stop(one)
    names.known["a.test"] = ["127.0.0.9", "127.0.0.2"]  # the first one is dead: the other is tried at once
    net.run(lambda: not two.up)
    names.known["a.test"] = ["127.0.0.2"]
    moved = net.host(a, [b])
    names.known["a.test"] = ["127.0.0.9", "127.0.0.2"]
    net.run(lambda: moved.up and two.up, seconds=WITH_LOOKUPS)
    assert_all_exchange_messages(net, [moved, two])


@pytest.mark.parametrize("hangs", [False, True])
def test_peers_reconnect_while_dns_is_down(net, names, caplog, hangs):
    """If DNS fails or hangs, peers reconnect to each other's last known IP address, and log that."""
    names.known |= {"a.test": ["127.0.0.1"], "b.test": ["127.0.0.1"]}
    a = f"a.test:{free_port()}"
    b = f"b.test:{free_port()}"
    one = net.host(a, [b])
    two = net.host(b, [a])
    net.run(lambda: one.up and two.up, seconds=WITH_LOOKUPS)
    (names.answers if hangs else names.known).clear()
    for _ in range(3):  # the first two reconnections may use lookups that began before DNS went down
        one.wire.close_peer(Node(b))
        net.run(lambda: not two.up)
        net.run(lambda: one.up and two.up)
    names.answers.set()
    assert "at its last known IP address" in caplog.text


@pytest.mark.slow
def test_a_hanging_resolver_blocks_nothing(net: Net, names: Names, caplog: pytest.LogCaptureFixture) -> None:
    """The node goes on while another thread looks up a name. If the lookup takes long, a warning is logged."""
    names.answers.clear()  # lookups of a.test hang
    one, two = addresses(2, "localhost")
    hosts = [net.host(address, [one, two, "a.test:7000"]) for address in (one, two)]
    net.run(lambda: all(host.up for host in hosts))
    net.pass_time(4)
    assert warnings(caplog) == []
    net.pass_time(20)
    wait_until(lambda: len(names.asked) >= 2, "both lookups have begun")
    assert len(names.asked) == 2
    assert [line.partition(": ")[2] for line in warnings(caplog)] == [
        "no connection to a.test:7000: its name is still being looked up"
    ] * 2
    assert_all_exchange_messages(net, hosts)

    # The lookups now end, and fail.
    names.answers.set()
    net.run(lambda: caplog.text.count("can't be resolved") >= 2 and len(names.asked) > 4, seconds=WITH_LOOKUPS)
    assert len([line for line in warnings(caplog) if "can't be resolved" in line]) == 2


def test_destroy_waits_for_a_lookup(net: Net, names: Names) -> None:
    """`destroy` waits for a lookup in progress, so that no thread outlives the node."""
    names.answers.clear()
    host = net.host(f"localhost:{free_port()}", ["a.test:7000"])
    net.pass_time(0.1)
    assert "replidict-lookup" in {thread.name for thread in threading.enumerate()}
    released = threading.Timer(0.1, names.answers.set)
    released.start()
    net.stop(host)
    assert "replidict-lookup" not in {thread.name for thread in threading.enumerate()}
    released.join()


def test_loopback_nodes_call_no_one_elsewhere(
    net: Net, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node without credentials connects only to loopback addresses, because it would trust whoever answers."""
    monkeypatch.setattr(dialing, "dial", lambda target: pytest.fail("called"))
    net.host(f"127.0.0.1:{free_port()}", ["10.0.0.1:7000"], security_for("127.0.0.1:7000", None, None, False))
    net.pass_time(3)
    assert len(warnings(caplog)) == 1 and "not a loopback address" in caplog.text


def test_a_socket_connected_to_itself_is_refused() -> None:
    """TCP can connect a port to itself. Such a connection is refused, because it would keep the peer from binding its
    port."""
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(("127.0.0.1", free_port()))
        sock.connect(sock.getsockname())
        with pytest.raises(ConnectionRefusedError):
            connected(sock)


def test_the_lesser_address_calls_when_it_is_not_called(net: Net) -> None:
    """If the node with the greater address does not connect, the other one does, and they keep that one connection."""
    peers = addresses(2)
    one, two = (net.host(p, peers) for p in peers)
    release = block_connecting(two)
    assert net.run(lambda: one.up and two.up) > MISSED_CALL
    release()
    assert_all_exchange_messages(net, [one, two])
    net.pass_time(10)
    assert len(one.events) == len(two.events) == 1
    assert len(one.wire._connections) == len(two.wire._connections) == 1


def one_event(host: Host, rng: random.Random) -> None:
    """Let one node handle a tick, or the next event on one of its sockets."""
    listener = host.wire._listener
    connections = host.wire._connections
    fd = rng.choice([None, *listener._sockets, *connections])
    if fd is None:
        host.wire.tick(host.wire._clock())
        return
    write = [fd] if fd in connections and connections[fd].wants_write else []
    readable, writable, _ = select.select([fd], write, [], 0)
    mask = POLL_EVENT_TYPE.READ * len(readable) | POLL_EVENT_TYPE.WRITE * len(writable)
    if mask and fd in connections:
        host.wire._traffic._on_event(fd, mask)
    elif mask:
        listener._on_event(fd, mask)


@pytest.mark.slow
def test_simultaneous_calls_settle(net: Net) -> None:
    """If two nodes connect to each other at the same time, they end up with one connection, in whatever order things
    happen, and it is reported to each engine once."""
    peers = addresses(2)
    for seed in (*range(300), 1962):
        rng = random.Random(seed)
        one, two = (net.host(p, peers, "plain") for p in peers)
        # Keep both from connecting until each is due to open a connection.
        releases = [block_connecting(one), block_connecting(two)]
        net.now += MISSED_CALL + 0.1
        net.round()
        for release in releases:
            release()
        one.wire._next_check_at = 0.0
        two.wire._next_check_at = 0.0
        # Let them handle single events in random order.
        for _ in range(60):
            one_event(rng.choice((one, two)), rng)
            net.now += 0.001
        net.run(lambda one=one, two=two: one.up and two.up, seconds=0.15)  # type: ignore[misc]
        net.pass_time(0.5)
        assert (one.events, two.events) == ([("+", two.address)], [("+", one.address)]), seed
        assert len(one.wire._connections) == len(two.wire._connections) == 1
        net.stop(one)
        net.stop(two)


def test_a_call_is_given_up_when_the_peer_has_called(net: Net) -> None:
    """A node gives up its own attempt to connect as soon as the peer has connected."""
    hosts, address = with_a_raw_peer(net, "plain")
    there = "127.0.0.1", int(address.rpartition(":")[2])
    with Stranger(hosts[0]) as stranger, socket.create_server(there, backlog=0):
        net.run(lambda: hosts[0].wire._peers[address].calling)
        RawPeer(net, stranger, hosts[0], address, "plain")
        # The other member's, and the one that the peer opened.
        net.run(lambda: len(hosts[0].wire._connections) == 2, seconds=0.1)


def test_a_late_call_of_the_lesser_address_counts(net: Net) -> None:
    """If the node with the smaller address connects again, the other one concludes that it has lost their connection,
    and accepts the new one, unless the old one was opened just now."""
    one, two = net.mesh(2, "plain")
    # `one` connects again at once, which is refused, and then after `MISSED_CALL`, which is accepted.
    for late in (False, True):
        if late:
            net.pass_time(MISSED_CALL)
        seen = len(two.events)
        peer = one.wire._peers[two.address]
        old = peer.live
        peer.live = None  # as if it had lost the connection
        one.wire._report_lost(two.address)
        one.wire._dialing.call(peer, net.now + 1)
        net.run(lambda peer=peer: peer.calling is None)  # type: ignore[misc]
        assert (peer.live is not None) == late
        assert len(two.events) == seen + (2 if late else 0)
        if not late:  # give `one` its old connection back for the second round
            peer.live = old
            assert old is not None
            one.wire._announced[two.address] = old
            one.events.append(("+", two.address))
    assert_all_exchange_messages(net, [one, two])


def test_a_new_connection_replaces_the_old(net: Net) -> None:
    """If a peer connects again before its old connection is known to be dead, the new one replaces it."""
    hosts, address = with_a_raw_peer(net, "secret")
    with Stranger(hosts[0]) as stranger:
        old = RawPeer(net, stranger, hosts[0], address, "secret")
        net.run(lambda: address in hosts[0].up)
        new = RawPeer(net, stranger, hosts[0], address, "secret")
        net.run(lambda: hosts[0].events[1:] == [("+", address), ("-", address), ("+", address)])
        net.run(lambda: closed_by_peer(old.sock))
        new.say(peer_messages.encode(TimeoutNow(5)))
        net.run(lambda: hosts[0].heard == [(address, TimeoutNow(5))])
        assert_all_exchange_messages(net, hosts)


def test_a_peer_that_never_reads(net: Net) -> None:
    """The queue for a peer that does not read is limited: `send` returns False when it is full. Other peers are not
    affected."""
    hosts, address = with_a_raw_peer(net, "tls")
    with Stranger(hosts[0]) as stranger:
        peer = RawPeer(net, stranger, hosts[0], address, "tls")
        net.run(lambda: address in hosts[0].up)
        connection = live(hosts[0], address)
        message = Propose(1, bytes(1_000_000))
        sent = 0
        for _ in range(500):
            sent += hosts[0].send(address, message)
            peer.say(PING)
            net.round()
            assert connection.queued < SEND_QUEUE_BYTES + 1_100_000
        assert 8 <= sent < 100 and not hosts[0].send(address, message)
        assert hosts[0].send(hosts[1], message)
        net.run(lambda: hosts[1].heard)
        assert_all_exchange_messages(net, hosts)
        peer.sock.close()
        net.run(lambda: address not in hosts[0].up)


def test_tiny_messages_are_bounded_too(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit of a queue includes a fixed cost for each message, so the number of tiny messages is limited, too."""
    monkeypatch.setattr(sockets, "SEND_QUEUE_BYTES", 100_000)
    one, two = net.mesh(2, "plain")
    live(one, two.address).sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    live(two, one.address).sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    net.hosts.remove(two)  # it stops reading
    sent = 0
    while one.send(two, TimeoutNow(1)):
        sent += 1
    assert len(live(one, two.address)._frames) <= 100_000 // sockets.FRAME_OVERHEAD + 1
    net.hosts.append(two)
    net.run(lambda: len(two.heard) == sent)


def test_out_of_descriptors(net: Net, caplog: pytest.LogCaptureFixture) -> None:
    """If the process has no file descriptors left, the listener pauses instead of looping, and accepts connections
    later."""
    hosts = net.mesh(2, "plain")
    caplog.clear()
    listener = hosts[0].wire._listener
    ((fd, real),) = listener._sockets.items()
    accept = Mock(side_effect=OSError(errno.EMFILE, "Too many open files"))
    listener._sockets = {fd: Mock(accept=accept, close=real.close)}
    with Stranger(hosts[0]) as stranger:
        stranger.call()
        net.pass_time(5)
        assert 3 <= accept.call_count <= 7 and len(warnings(caplog)) == 1
        assert_all_exchange_messages(net, hosts)
        listener._sockets = {fd: real}
        net.run(lambda: len(hosts[0].wire._connections) == 2, seconds=2.0)


def test_complaints_are_counted_not_repeated(caplog: pytest.LogCaptureFixture) -> None:
    """`LogThrottle` logs one line per minute for each host, and then how many it has left out. It remembers a limited
    number of hosts."""
    throttle = LogThrottle("me")
    for second in range(100):
        throttle.log("h1", float(second), "bad")
        throttle.tick(float(second))
    assert warnings(caplog) == ["me: bad", "me: 59 more like that about h1 within a minute were not logged", "me: bad"]
    throttle.tick(1000.0)
    assert warnings(caplog)[3:] == ["me: 39 more like that about h1 within a minute were not logged"]
    caplog.clear()
    for host in range(logging_thread.KEYS_MAX * 2):
        throttle.log(f"h{host}", 2000.0, "bad")
    assert len(throttle._counts) == logging_thread.KEYS_MAX + 1 == len(warnings(caplog))
    throttle.tick(3000.0)
    assert throttle._counts == {} and "1023 more like that about other hosts" in caplog.text


def test_a_throttled_line_does_not_wait_for_the_lock_of_logging(caplog: pytest.LogCaptureFixture) -> None:
    """`LogThrottle` in a node's thread doesn't wait for the lock of `logging`, which `dictConfig` holds while it
    creates handlers that may use the dict. The line is written later, with the logger of the calling module.
    """
    writer = logging_thread.LogWriter()
    writer.start()
    try:
        with logging._lock:  # type: ignore[attr-defined]
            CallInThread(lambda: LogThrottle("me").log("h1", 0.0, "bad"), f"{OWN_THREADS}node").result(20)
        wait_until(lambda: (__name__, logging.WARNING, "me: bad") in caplog.record_tuples, "the line is written")
    finally:
        writer.finish()
        writer.join()
