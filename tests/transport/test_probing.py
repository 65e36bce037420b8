"""How a node finds out whether a peer that closed its connection has ended, over real sockets on loopback."""

import errno
import socket
from collections.abc import Callable
from unittest.mock import Mock

import pytest
from pysyncobj.node import Node

from replidict.transport import dialing, host_lookup, sockets
from replidict.transport.dialing import ROUND_INTERVAL, ROUNDS, refuses
from tests.support.wire_nets import Net, assert_all_exchange_messages, free_port


@pytest.mark.parametrize(("which", "may_hold_lease"), [(0, True), (1, False)])
def test_a_process_that_ends(net: Net, which: int, may_hold_lease: bool) -> None:
    """When a process ends, its peers learn that it has closed its connections, whether it may have held a lease, and
    that its address now refuses connections. It doesn't matter which side had opened the connection."""
    hosts = net.mesh(3, "secret", may_hold_lease=may_hold_lease)
    gone = hosts[which]
    others = [host for host in hosts if host is not gone]
    net.stop(gone)
    net.run(lambda: not any(gone.address in host.up for host in others))
    assert [host.closed for host in others] == [[(gone.address, may_hold_lease)]] * 2
    for host in others:
        host.wire.probe(Node(gone.address))
    net.run(lambda: all(host.refused for host in others), seconds=600)
    assert [host.refused for host in others] == [[gone.address]] * 2


def test_a_peer_that_lives(net: Net) -> None:
    """If a running node closes a connection, its peer learns that, finds that the node still listens, and connects
    again."""
    one, two = net.mesh(2, "secret")
    one.wire.close_peer(Node(two.address))
    net.run(lambda: not two.up)
    two.wire.probe(Node(one.address))
    net.run(lambda: two.up and one.up)
    net.run(lambda: not two.wire._dialing.probes, seconds=600)
    assert (two.closed, one.closed, two.refused) == ([(one.address, True)], [], [])
    assert_all_exchange_messages(net, [one, two])


def test_a_silent_peer_is_not_reported_as_ended(net: Net) -> None:
    """A peer that hangs counts neither as having closed its connection nor as refusing new ones."""
    one, two = net.mesh(2, "plain")
    net.hosts.remove(one)
    net.run(lambda: not two.up)
    two.wire.probe(Node(one.address))
    net.run(lambda: not two.wire._dialing.probes, seconds=600)
    assert (two.closed, two.refused) == ([], [])


def probed(monkeypatch: pytest.MonkeyPatch, *targets: Callable[[], socket.socket]) -> bool:
    """Whether `refuses` is true for a name with these addresses."""
    monkeypatch.setattr(dialing, "look_up", lambda host, port: targets)
    monkeypatch.setattr(dialing, "dial", lambda target, timeout: target())
    return refuses("localhost", 1, 1.0)


def dialer(port: int) -> Callable[[], socket.socket]:
    return lambda: sockets.dial((socket.AF_INET, ("127.0.0.1", port)), 10.0)


@pytest.mark.slow
def test_all_addresses_of_a_name_must_refuse(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a name has several addresses, all must refuse, except those whose address family this machine doesn't
    support."""
    unsupported: Callable[[], socket.socket] = Mock(side_effect=OSError(errno.EAFNOSUPPORT, "no such family"))
    fails: Callable[[], socket.socket] = Mock(side_effect=OSError(errno.EHOSTUNREACH, "no route"))
    with socket.create_server(("127.0.0.1", 0)) as listening:
        answers = dialer(listening.getsockname()[1])
        refusing = dialer(free_port())
        for targets in ([refusing], [refusing, refusing], [refusing, unsupported]):
            assert probed(monkeypatch, *targets)
        for targets in ([unsupported], [answers], [refusing, answers], [answers, refusing], [fails, refusing]):
            assert not probed(monkeypatch, *targets)


@pytest.mark.parametrize(("accepts", "refused", "attempts"), [(3, True, 4), (ROUNDS, False, ROUNDS)])
def test_an_address_that_accepts_is_tried_again(
    monkeypatch: pytest.MonkeyPatch, accepts: int, refused: bool, attempts: int
) -> None:
    """A process that is ending may close its connections before its listening socket, so an address that accepts is
    tried again, but only a few times."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        dials = [dialer(listening.getsockname()[1])] * accepts + [dialer(free_port())]
        target = Mock(side_effect=lambda: dials.pop(0)())
        assert (probed(monkeypatch, target), target.call_count) == (refused, attempts)
    assert ROUNDS * ROUND_INTERVAL < 0.2  # all attempts together take little time


def test_names_are_looked_up(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    """When a peer with a host name is probed, the name is resolved, and the refusal of its address is reported."""
    two = net.mesh(2, "secret")[1]
    monkeypatch.setattr(
        host_lookup, "resolve", lambda host, port, flags=0: [] if flags else [(socket.AF_INET, ("127.0.0.1", port))]
    )
    name = f"a-name.example:{free_port()}"
    two.wire.addNode(Node(name))
    two.wire.probe(Node(name))
    net.run(lambda: two.refused, seconds=600)
    assert two.refused == [name]
