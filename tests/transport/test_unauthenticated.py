"""Unauthenticated connections get nothing, don't disturb the members, and cause few log lines."""

import logging
from contextlib import suppress

import pytest
from pysyncobj.node import Node

from replidict.messages.peer_messages import Lineage, MembersAre, Propose, encode
from replidict.security.modes import Mode
from replidict.transport import admission
from replidict.transport.admission import UNAUTHENTICATED_MAX, unauthenticated
from replidict.transport.dialing import LINES_PER_PEER
from replidict.transport.framing import WireError, frame
from replidict.transport.handshake import Refused
from tests.support.platforms import needs_many_loopbacks
from tests.support.wire import output_of
from tests.support.wire_nets import (
    Net,
    RawPeer,
    Stranger,
    addresses,
    assert_all_exchange_messages,
    block_connecting,
    closed_by_peer,
    handshake_of,
    session_for,
    warnings,
    with_a_raw_peer,
)

# -- refused connections ----------------------------------------------------------------------------------------------


def test_many_names_are_one_line(net: Net, caplog: pytest.LogCaptureFixture) -> None:
    """A caller that claims one invented address after another causes one log line, not one for each address."""
    host = net.mesh(2, "secret")[0]
    caplog.clear()
    with Stranger(host) as stranger:
        for port in range(40000, 40020):
            stranger.call().sendall(handshake_of(net, host, f"127.0.0.1:{port}", "secret"))
            net.pass_time(0.05)
        net.run(lambda: len(host.wire._connections) == 1, seconds=3.0)
    assert len(warnings(caplog, host)) == 1


def test_a_slow_handshake(net: Net) -> None:
    """A handshake that arrives byte by byte, without a pause, is cut off after two seconds."""
    hosts = net.mesh(3, "secret")
    handshake = handshake_of(net, hosts[0], "127.0.0.1:40000", "secret")
    with Stranger(hosts[0]) as stranger:
        sock = stranger.call()
        start = net.now
        for byte in handshake[:-1]:
            if closed_by_peer(sock):
                break
            sock.send(bytes([byte]))
            net.pass_time(0.05)
        assert 1.9 < net.now - start < 2.2
        assert_all_exchange_messages(net, hosts)
        assert all(len(host.events) == 2 for host in hosts)


# -- floods -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "source", "silent", "slowness"),
    [
        pytest.param("secret", "127.0.0.2", False, 50, id="from another host", marks=needs_many_loopbacks),
        pytest.param("tls", "127.0.0.1", True, 20, id="from its own, silent"),
        pytest.param("secret", "127.0.0.1", False, 4, id="from its own, in its name"),
    ],
)
@pytest.mark.usefixtures("many_descriptors")
def test_a_member_returns_in_a_flood(net: Net, mode: Mode, source: str, silent: bool, slowness: int) -> None:
    """While eight unauthenticated connections per millisecond flood a node, a member still gets in, even if it polls
    only every `slowness` milliseconds. If the flood comes from another host, that takes less than a second.
    """
    host, returning = net.mesh(2, mode)
    block_connecting(host)  # or the returning node would get in when this one connects to it
    net.stop(returning)
    net.run(lambda: not host.up)
    handshake = b"" if silent else handshake_of(net, host, returning.address, mode)
    with Stranger(host) as stranger:

        def flood() -> None:
            """Open eight connections, keep only the newest 200, and let the node run."""
            for _ in range(8):
                stranger.call(handshake, source)
            for sock in stranger.sockets[:-200]:
                sock.close()
            del stranger.sockets[:-200]
            net.round()

        while len(unauthenticated(host.wire._connections.values())) < UNAUTHENTICATED_MAX:
            flood()

        # The member restarts, and runs only when this loop polls it.
        restarted = net.host(returning.address, [host.address], mode)
        net.hosts.remove(restarted)
        start = net.now
        while not host.up:
            assert net.now < start + 60, "it is kept out"
            for _ in range(slowness):
                flood()
            restarted.poller.poll(0)
            restarted.wire.tick(net.now)
        assert len(unauthenticated(host.wire._connections.values())) <= UNAUTHENTICATED_MAX
        assert source == "127.0.0.1" or net.now < start + 1.0


def test_hosts_of_ipv6_are_networks() -> None:
    """All IPv6 addresses of a 64-bit network count as one host. Each IPv4 address is a host of its own."""
    hosts = [
        admission._host_of(remote)
        for remote in ("2001:db8::1", "2001:db8::ffff:1", "2001:db8:0:1::1", "fe80::1%eth0", "10.0.0.1", "10.0.0.2")
    ]
    assert hosts[0] == hosts[1] and len(set(hosts)) == 5
    assert admission._host_of("::ffff:10.0.0.1") == "10.0.0.1"


@pytest.mark.slow
def test_a_member_that_comes_and_goes(net: Net, caplog: pytest.LogCaptureFixture) -> None:
    """A member that connects and disconnects again and again causes a few log lines, and then only a count."""
    caplog.set_level(logging.INFO)
    hosts, address = with_a_raw_peer(net, "secret")
    net.pass_time(61)
    caplog.clear()
    with Stranger(hosts[0]) as stranger:
        for _ in range(30):
            peer = RawPeer(net, stranger, hosts[0], address, "secret")
            net.run(lambda: address in hosts[0].up)
            peer.sock.close()
            net.run(lambda: address not in hosts[0].up)
        assert 1 < len(caplog.records) <= 2 * LINES_PER_PEER
        net.pass_time(61)
        assert f"more like that about {address} within a minute" in caplog.text
        assert_all_exchange_messages(net, hosts)


# -- nodes that are not members ---------------------------------------------------------------------------------------


FAREWELL = MembersAre(7, 12, ["127.0.0.1:1"], [], {}, [])


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 2], ids=["less than the others", "greater"])
def test_a_removed_node_is_sent_the_members(net: Net, rank: int, caplog: pytest.LogCaptureFixture) -> None:
    """When a removed node connects to members, they tell it who the members are. Their engines hear nothing of it, and
    each member logs one line for all its attempts."""
    peers = addresses(3)
    mesh = [net.host(p, peers, farewell=lambda: FAREWELL) for p in peers if p != peers[rank]]
    for host in mesh:
        host.wire.dropNode(Node(peers[rank]))
    net.run(lambda: all(host.up for host in mesh))
    caplog.clear()
    gone = net.host(peers[rank], peers)
    gone.on_connected = lambda node: gone.send(node.id, Propose(1, b"not to be heard"))
    net.run(lambda: all(gone.messages_of(host) for host in mesh))
    net.pass_time(5)
    assert all(message == FAREWELL for _, message in gone.heard)
    assert all(host.heard == [] and len(host.events) == 1 for host in mesh)
    assert all(len(warnings(caplog, host)) == 1 for host in mesh) and "no member" in caplog.text
    assert warnings(caplog, gone) == []
    assert_all_exchange_messages(net, mesh)
    net.stop(gone)
    net.run(lambda: all(len(host.wire._connections) == 1 for host in mesh), seconds=3.0)


def test_a_non_member_may_only_list_the_members(net: Net) -> None:
    """If a caller is not a member, only its first list of members is read: the called node may have
    been away while all members that it knew were replaced. Nothing else from this caller is read."""
    low, high = addresses(2)
    called = net.host(low, [], farewell=lambda: FAREWELL)
    caller = net.host(high, [low])
    caller.on_connected = lambda node: [caller.send(low, word) for word in (Propose(1, b"no"), FAREWELL, FAREWELL)]
    net.run(lambda: bool(called.members) and bool(caller.heard))
    net.pass_time(0.1)
    assert called.members == [FAREWELL]
    assert called.heard == [] and called.events == []


@pytest.mark.parametrize("calls", [False, True])
def test_a_successor_may_only_list_the_members(net: Net, calls: bool) -> None:
    """If a new node at a member's address knows of later membership changes, it is treated like a non-member: only its
    list of members is read, whichever side calls. It connects normally once its identity is accepted.
    """
    low, high = addresses(2)
    own, other = (high, low) if calls else (low, high)
    later = Lineage(b"origin", 7)
    # This node refuses the other's identity, but admits that the other's lineage has changes that it lacks.
    outdated = net.host(own, [other], admit=lambda address, node_id: "another was here", farewell=lambda: FAREWELL)
    outdated.has_missed_changes = later.__eq__
    successor = net.host(other, [own])
    successor.lineage = lambda: later
    successor.on_connected = lambda node: successor.send(own, FAREWELL)
    net.run(lambda: bool(outdated.members))
    assert outdated.heard == [] and outdated.events == [] and successor.denied == []

    # Now the identity is accepted.
    outdated.identity_refusal = lambda address, node_id: None
    net.run(lambda: other in outdated.up)


@pytest.mark.parametrize("who", ["a stranger", "a client", "a node"])
def test_only_a_node_can_report_an_identity_conflict(net: Net, who: str, caplog: pytest.LogCaptureFixture) -> None:
    """A caller may say that this node has taken the place of another one. The node believes this only if the caller is
    an authenticated node of the cluster, which need not be a known member."""
    low, high = addresses(2)
    host = net.host(low, [], farewell=lambda: FAREWELL)
    session = session_for(net, host, "" if who == "a client" else high, "secret")
    lie = frame(encode(Refused("identity", "another was here")))
    # The stranger sends its claim in place of a proof of the secret. The others send it after their proof.
    if who == "a stranger":
        session._send_proof = lambda: session.output.append(lie)  # type: ignore[method-assign]
    else:
        session._check_proof = lambda proof: session._refuse("identity", "another was here")  # type: ignore[method-assign]
    with Stranger(host) as stranger:
        sock = stranger.call()

        def refused() -> bool:
            """Exchange the pending bytes, and return whether the node has logged the claim."""
            if output := output_of(session):
                sock.send(output)
            with suppress(BlockingIOError, WireError):
                assert not list(session.receive(sock.recv(65536))), "it is not let in"
            return "another was here" in caplog.text

        net.run(refused)
    assert host.denied == ([high] if who == "a node" else [])


def test_a_non_member_is_soon_disconnected(net: Net) -> None:
    """A connection to a node that is not a member ends within seconds, whatever that node does, and the engine hears
    nothing of it."""
    host = net.host(addresses(1)[0], [], "plain", farewell=lambda: FAREWELL)
    with Stranger(host) as stranger:
        peer = RawPeer(net, stranger, host, "127.0.0.1:40000", "plain")
        net.run(lambda: host.wire._connections)
        start = net.now
        while not closed_by_peer(peer.sock):
            peer.say(encode(Propose(1, b"x")))
            net.pass_time(0.05)
            assert net.now < start + 3
        assert net.now > start + 1 and host.heard == [] and host.events == []


def test_dropped_while_it_is_let_in(net: Net) -> None:
    """A node that is removed from the members during its handshake is not let in."""
    peers = addresses(2)

    def drop(address: str, node_id: str) -> None:
        one.wire.dropNode(Node(address))

    one = net.host(peers[0], peers, admit=drop)
    two = net.host(peers[1], peers)
    net.run(lambda: two.events == [("+", one.address), ("-", one.address)])
    assert one.events == []
