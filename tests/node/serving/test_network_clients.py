"""Clients of a node over real sockets: programs that are not members, and the limits on their requests."""

from unittest import mock

import pytest

from replidict.messages import client_messages as msg
from replidict.messages import peer_messages
from replidict.transport import admission, sockets
from replidict.transport.admission import CLIENTS_MAX, REQUESTS_MAX, RequestListener
from replidict.transport.framing import WireError, frame
from replidict.transport.sockets import SEND_QUEUE_BYTES
from tests.support.wire_nets import MAX_FRAME, Host, Net, RawPeer, Stranger, assert_all_exchange_messages, warnings

# -- clients -----------------------------------------------------------------------------------------------------------


class RawClient(RawPeer):
    """A client that the test controls. `heard` contains the answers."""

    def __init__(self, net: Net, stranger: Stranger, target: Host) -> None:
        self.heard: list[msg.Answer] = []
        self.gone = False
        super().__init__(net, stranger, target, "", "plain")

    def request(self, number: int, timeout: float = 1.0, prefix: str = "") -> None:
        self.say(peer_messages.encode(msg.ListKeysRequest(number, timeout, prefix, None, 1, False)))

    def read(self) -> list[msg.Answer]:
        """Return all answers so far."""
        while not self.gone:
            try:
                data = self.sock.recv(1 << 20)
            except BlockingIOError:
                break
            except OSError:
                data = b""
            try:
                for message in self.session.receive(data):
                    self.heard.append(message)  # type: ignore[arg-type]
            except WireError:
                self.gone = True
            self.gone = self.gone or not data
        return self.heard


def hosts_and_requests(net: Net) -> tuple[list[Host], list[tuple[int, msg.Request]]]:
    """Two nodes, and the requests that clients have sent to the first one."""
    hosts = net.mesh(2, "plain")
    asked: list[tuple[int, msg.Request]] = []
    handler = mock.Mock(RequestListener)
    handler.on_request = lambda client, request: asked.append((client, request))
    hosts[0].wire.clients.serve_with(handler)
    return hosts, asked


def answer(host: Host, client: int, message: msg.Answer, last: bool = True) -> str:
    """Send an answer to a client. Returns what happened to it: "sent", "full" or "gone"."""
    return host.wire.clients.answer(client, message.id, host.wire.clients.frame(message), last)


def test_a_client_asks(net: Net, caplog: pytest.LogCaptureFixture) -> None:
    """A client's requests arrive in order, and each answer goes to the client that asked. The engine is not
    involved."""
    hosts, asked = hosts_and_requests(net)
    caplog.clear()
    with Stranger(hosts[0]) as stranger:
        clients = [RawClient(net, stranger, hosts[0]) for _ in range(3)]
        for turn in range(1, 4):
            for client in clients:
                client.request(turn)
        net.run(lambda: len(asked) == 9)
        asked.sort(key=lambda each: each[1].id)  # a stable sort, so each client's requests stay in order

        # Answer in reverse order. Each answer has two parts, and the first contains the client's number.
        for number, request in reversed(asked):
            assert answer(hosts[0], number, msg.KeysAnswer(request.id, [b"%d" % number]), last=False) == "sent"
            assert answer(hosts[0], number, msg.DoneAnswer(request.id)) == "sent"
            assert answer(hosts[0], number, msg.DoneAnswer(request.id)) == "gone", "a request is ended once"
        net.run(lambda: all(len(client.read()) == 6 for client in clients))
        for place, client in enumerate(clients):
            assert client.heard[::2] == [msg.KeysAnswer(turn, [b"%d" % asked[place][0]]) for turn in (3, 2, 1)]

        # The engine has received no message, and only the event for its peer's connection.
        assert hosts[0].heard == [] and len(hosts[0].events) == 1
        assert_all_exchange_messages(net, hosts)
    net.run(lambda: len(hosts[0].wire.clients._clients) == 0)
    assert answer(hosts[0], asked[0][0], msg.DoneAnswer(1)) == "gone"
    assert warnings(caplog) == []


@pytest.mark.slow
def test_a_client_that_waits_is_pinged_and_one_that_rests_is_dropped(net: Net) -> None:
    """While a client waits for an answer, the node pings it. An idle client is disconnected after a minute."""
    hosts, asked = hosts_and_requests(net)
    with Stranger(hosts[0]) as stranger:
        client = RawClient(net, stranger, hosts[0])
        client.request(1)
        net.run(lambda: asked)
        before = only_client_connection(hosts[0]).sent_bytes
        net.pass_time(20)

        # About 40 pings in 20 seconds, each of 4 + 1 bytes.
        assert 35 < (only_client_connection(hosts[0]).sent_bytes - before) / (4 + 1) < 45
        answer(hosts[0], asked[0][0], msg.DoneAnswer(1))
        net.run(lambda: client.read())
        # `net.run` returns the seconds that have passed.
        assert 58 < net.run(lambda: len(hosts[0].wire.clients._clients) == 0, seconds=70) < 62
        net.run(lambda: client.read() and client.gone)
        assert_all_exchange_messages(net, hosts)


def only_client_connection(host: Host) -> sockets.SocketConnection:
    (client,) = host.wire.clients._clients.values()
    return client.connection


@pytest.mark.parametrize("what", ["too many", "too large", "twice", "zero", "no handler"])
def test_a_client_that_asks_too_much_is_sent_away(net: Net, what: str) -> None:
    """A client that sends too many or invalid requests gets an error and is disconnected. The next client is served."""
    hosts, asked = hosts_and_requests(net)
    handler = hosts[0].wire.clients._listener
    if what == "no handler":
        hosts[0].wire.clients._listener = None
    with Stranger(hosts[0]) as stranger:
        client = RawClient(net, stranger, hosts[0])
        if what == "too large":
            hosts[0].wire.clients.room = 100 * REQUESTS_MAX

        # Send as many requests as a client may have open.
        for number in range(1, REQUESTS_MAX + 1):
            client.request(number, prefix="x" * (100 if what == "too large" else 0))
            net.round()

        # Answer one request, so that the next one exceeds only the limit on bytes.
        if what == "too large":
            net.run(lambda: len(asked) == REQUESTS_MAX)
            answer(hosts[0], asked[0][0], msg.DoneAnswer(asked.pop(0)[1].id))

        # The offending request repeats id 3, has id 0, or is one too many or too large.
        if what != "no handler":
            client.request({"twice": 3, "zero": 0}.get(what, REQUESTS_MAX + 1), prefix="x" * 101)
        net.run(lambda: client.read() and client.gone)
        message = client.heard[-1]
        assert isinstance(message, msg.FailedAnswer) and (message.id, message.error) == (0, "ReplidictError")
        assert len(asked) == {"no handler": 0, "too large": REQUESTS_MAX - 1}.get(what, REQUESTS_MAX)
        assert hosts[0].wire.clients._bytes.total == 0 == len(hosts[0].wire.clients._clients)

        # The next client is served.
        hosts[0].wire.clients.serve_with(handler)
        RawClient(net, stranger, hosts[0]).request(1)
        seen = len(asked)
        net.run(lambda: len(asked) > seen)
        assert_all_exchange_messages(net, hosts)


def test_more_clients_than_there_may_be(net: Net, caplog: pytest.LogCaptureFixture) -> None:
    """If there are too many clients, those that have been idle longest are disconnected. One that waits for an answer
    stays."""
    hosts, asked = hosts_and_requests(net)
    caplog.clear()
    with Stranger(hosts[0]) as stranger:
        waiting = RawClient(net, stranger, hosts[0])
        waiting.request(1)
        net.run(lambda: asked)
        for _ in range(2 * CLIENTS_MAX):
            RawClient(net, stranger, hosts[0])
            assert len(hosts[0].wire.clients._clients) <= CLIENTS_MAX
        assert answer(hosts[0], asked[0][0], msg.DoneAnswer(1)) == "sent"
        net.run(lambda: msg.DoneAnswer(1) in waiting.read())
        assert_all_exchange_messages(net, hosts)
        assert len(hosts[0].wire._connections) <= CLIENTS_MAX + 1
        assert warnings(caplog) == []


def test_busy_clients_keep_their_places(net: Net) -> None:
    """If all clients wait for answers, a new one is refused."""
    hosts, asked = hosts_and_requests(net)
    with Stranger(hosts[0]) as stranger:
        busy = [RawClient(net, stranger, hosts[0]) for _ in range(CLIENTS_MAX)]
        for client in busy:
            client.request(1)
        net.run(lambda: len(asked) == CLIENTS_MAX)
        late = RawClient(net, stranger, hosts[0])
        net.run(lambda: late.read() and late.gone)
        assert isinstance(late.heard[0], msg.FailedAnswer) and "clients" in late.heard[0].text
        for number, _ in asked:
            assert answer(hosts[0], number, msg.DoneAnswer(1)) == "sent"
        net.run(lambda: all(client.read() for client in busy))


def test_a_client_that_never_reads(net: Net, caplog: pytest.LogCaptureFixture) -> None:
    """Only a limited amount of data is queued for a client that doesn't read: further parts of answers are held back,
    and then the client is disconnected."""
    hosts, asked = hosts_and_requests(net)
    with Stranger(hosts[0]) as stranger:
        client = RawClient(net, stranger, hosts[0])
        client.request(1)
        net.run(lambda: asked)
        connection = only_client_connection(hosts[0])

        # Send parts of 1 MB until the connection's queue is full. The final answer is still accepted.
        piece = msg.ChunkAnswer(1, 1 << 40, bytes(1_000_000))
        while answer(hosts[0], asked[0][0], piece, last=False) == "sent":
            net.round()
            assert connection.queued < SEND_QUEUE_BYTES + 1_100_000
        assert answer(hosts[0], asked[0][0], piece, last=False) == "full"
        assert answer(hosts[0], asked[0][0], msg.DoneAnswer(1)) == "sent", "the end holds nobody up"

        # The node disconnects the client within 11 seconds.
        net.run(lambda: len(hosts[0].wire.clients._clients) == 0, seconds=11.0)
        assert answer(hosts[0], asked[0][0], msg.DoneAnswer(1)) == "gone"
        assert "does not read its answers" in caplog.text
        assert_all_exchange_messages(net, hosts)


# -- memory -----------------------------------------------------------------------------------------------------------

LARGE = 5 * 1024 * 1024  # less than `MAX_FRAME`, the most that a client can send in one frame
LARGE_REQUEST = frame(peer_messages.encode(msg.SetRequest(1, 1.0, b"key", bytes(LARGE))))
LITTLE = 1024 * 1024  # for all clients together: room for one large frame, and little more


def bytes_buffered(host: Host) -> int:
    """Return how many bytes the node holds for its connections, incoming and outgoing."""
    connections = [each for each in host.wire._connections.values() if not each.dead]
    return sum(each.session.reader.held + each.queued for each in connections)


def push(net: Net, host: Host, client: RawClient, data: bytes) -> None:
    """Send all of `data`, or until the node disconnects the client, and check that the node keeps no more than it
    may."""
    left = memoryview(data)

    def sent() -> bool:
        nonlocal left
        assert bytes_buffered(host) <= host.wire.clients.room
        client.read()
        try:
            left = left[client.sock.send(left[:100_000]) :]
        except BlockingIOError:
            pass
        except OSError:
            client.gone = True
        return client.gone or not left

    net.run(sent, seconds=60.0)
    for _ in range(300):  # data that the operating system still buffers
        net.round()
        assert bytes_buffered(host) <= host.wire.clients.room


def test_incomplete_requests_have_a_bound(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    """Incomplete requests of all clients together use a limited amount of memory. If another client sends a large
    request, the one that has been silent longest gets an error and is disconnected. Small requests are still answered,
    and members are not affected."""
    monkeypatch.setattr(admission, "BYTES_MAX", LITTLE)
    hosts, asked = hosts_and_requests(net)
    with Stranger(hosts[0]) as stranger:
        small, barely_begun, *incomplete = [RawClient(net, stranger, hosts[0]) for _ in range(5)]
        begun = LARGE_REQUEST[:100]
        push(net, hosts[0], barely_begun, begun)

        # Three clients send all but the end of a large request. Each pushes out the one before it.
        for number, sender in enumerate(incomplete, 1):
            push(net, hosts[0], sender, LARGE_REQUEST[: LARGE - 1000])
            small.request(number)
            net.run(lambda number=number: len(asked) == number)  # type: ignore[misc]
        net.run(lambda: all(sender.read() and sender.gone for sender in incomplete[:2]))
        for sender in incomplete[:2]:
            assert (
                isinstance(sender.heard[-1], msg.FailedAnswer)
                and "requests of all clients together take too much memory" in sender.heard[-1].text
            )

        # A complete large request pushes out the third, and is served.
        whole = RawClient(net, stranger, hosts[0])
        push(net, hosts[0], whole, LARGE_REQUEST)
        net.run(lambda: isinstance(asked[-1][1], msg.SetRequest))
        assert bytes_buffered(hosts[0]) <= len(begun), "nothing is kept of a request that was heard"
        assert len(hosts[0].wire.clients._clients) == 3, "a client that has sent little stays connected"
        assert_all_exchange_messages(net, hosts)


def test_two_large_requests_at_once(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    """If two large requests arrive at the same time, and there is only room for one, that one is served."""
    monkeypatch.setattr(admission, "BYTES_MAX", LITTLE)
    hosts, asked = hosts_and_requests(net)
    with Stranger(hosts[0]) as stranger:
        two = [RawClient(net, stranger, hosts[0]) for _ in range(2)]
        for start in range(0, len(LARGE_REQUEST), 200_000):
            for client in two:
                if not client.gone:
                    push(net, hosts[0], client, LARGE_REQUEST[start : start + 200_000])
        net.run(lambda: len(asked) == 1)
        net.run(lambda: any(client.read() and client.gone for client in two))


@pytest.mark.slow
def test_a_client_that_stops_half_way_is_dropped(net: Net, caplog: pytest.LogCaptureFixture) -> None:
    """A request may arrive slowly, but if nothing arrives for a while, the client is disconnected, and the log says
    why."""
    hosts, asked = hosts_and_requests(net)
    with Stranger(hosts[0]) as stranger:
        slow, stuck = (RawClient(net, stranger, hosts[0]) for _ in range(2))
        message = LARGE_REQUEST[:100] + b"x"
        stuck.write(message)

        # The slow client sends ten bytes every 8 seconds, and stays. The stuck one is gone after 16 seconds.
        for place in range(10):
            slow.sock.send(message[10 * place :][:10])
            net.pass_time(8)
            assert len(hosts[0].wire.clients._clients) == (2 if place == 0 else 1)
        assert "stopped in the middle of a request" in caplog.text
        net.run(lambda: stuck.read() or stuck.gone)

        # The slow client has now stopped too, and is disconnected as well.
        net.run(lambda: len(hosts[0].wire.clients._clients) == 0, seconds=4.0)
        assert asked == []


def test_answers_that_nobody_takes_have_a_bound(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    """Answers to clients that don't read use a limited amount of memory in total. A client that reads is still
    answered."""
    monkeypatch.setattr(admission, "BYTES_MAX", LITTLE)
    hosts, asked = hosts_and_requests(net)
    room = 2 * MAX_FRAME
    hosts[0].wire.clients.room = room
    with Stranger(hosts[0]) as stranger:
        reader, *not_reading = [RawClient(net, stranger, hosts[0]) for _ in range(6)]

        # Five clients ask for large answers and never read them.
        for turn in range(1, 5):  # several times, because the operating system buffers some of the data
            for client in not_reading:
                try:
                    client.request(turn)
                except OSError:
                    pass  # it was disconnected
            net.pass_time(0.1)
            while asked:
                number, request = asked.pop()
                answer(hosts[0], number, msg.ValueAnswer(request.id, bytes(LARGE), 1))
                assert bytes_buffered(hosts[0]) <= room
                net.round()

        # Some of them were disconnected. The client that reads still gets its answer.
        assert 1 <= len(hosts[0].wire.clients._clients) < 6
        reader.request(1)
        net.run(lambda: asked)
        assert answer(hosts[0], asked[0][0], msg.ValueAnswer(1, bytes(LARGE), 1)) == "sent"
        assert bytes_buffered(hosts[0]) <= room
        net.run(lambda: reader.read())
        assert isinstance(reader.heard[0], msg.ValueAnswer)
        assert_all_exchange_messages(net, hosts)


def test_a_request_that_is_over(net: Net) -> None:
    """`on_over` is called for a request when its timeout has expired, or when its client has disconnected."""
    hosts, asked = hosts_and_requests(net)
    over: list[int] = []
    hosts[0].wire.clients._listener.on_over = lambda client, request: over.append(request.id)
    with Stranger(hosts[0]) as stranger:
        client = RawClient(net, stranger, hosts[0])
        client.request(1, timeout=3.0)
        client.request(2, timeout=60.0)
        client.request(3, timeout=0.0)
        net.run(lambda: len(asked) == 3)

        # `net.run` returns the seconds that have passed. Only request 1 expires, because a timeout of 0 sets no
        # deadline.
        assert 2.9 < net.run(lambda: over) < 3.6
        assert set(over) == {1}
        assert answer(hosts[0], asked[0][0], msg.DoneAnswer(1)) == "sent"
        over.clear()
        net.pass_time(2)
        assert over == []

    # The client has disconnected, which ends its other two requests.
    net.run(lambda: len(hosts[0].wire.clients._clients) == 0)
    assert sorted(over) == [2, 3]
