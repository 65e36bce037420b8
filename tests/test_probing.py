"""How a node finds out whether a peer that closed its connection has ended, over real sockets on loopback."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable

import pytest
from pysyncobj.node import Node

from replidict.transport import dialing, sockets
from replidict.transport.dialing import ROUND_INTERVAL, ROUNDS, refuses
from tests.wire_nets import Net, free_port, serves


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
    net.run(lambda: all(host.refused for host in others), seconds=60)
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
    serves(net, [one, two])


def test_silence_is_not_told(net: Net) -> None:
    """A peer that hangs counts neither as having closed its connection nor as refusing new ones."""
    one, two = net.mesh(2, "plain")
    net.hosts.remove(one)
    net.run(lambda: not two.up)
    two.wire.probe(Node(one.address))
    net.run(lambda: not two.wire._dialing.probes, seconds=600)
    assert (two.closed, two.refused) == ([], [])


def told(monkeypatch: pytest.MonkeyPatch, *targets: Callable[[], socket.socket]) -> bool:
    """Whether `refuses` is true for a name with these addresses."""
    monkeypatch.setattr(dialing, "look_up", lambda host, port: list(range(len(targets))))
    monkeypatch.setattr(dialing, "dial", lambda target, timeout: targets[target]())
    return refuses("localhost", 1)


def refusing() -> socket.socket:
    return sockets.dial((socket.AF_INET, ("127.0.0.1", free_port())), 10.0)


def has_no_way() -> socket.socket:
    raise OSError(errno.EAFNOSUPPORT, "no such family")


def fails() -> socket.socket:
    raise OSError(errno.EHOSTUNREACH, "no route")


def test_all_that_an_address_stands_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a name has several addresses, all must refuse, except those whose address family this machine doesn't
    support."""
    with socket.create_server(("127.0.0.1", 0)) as listening:

        def answers() -> socket.socket:
            return sockets.dial((socket.AF_INET, listening.getsockname()), 10.0)

        assert told(monkeypatch, refusing)
        assert told(monkeypatch, refusing, refusing)
        assert told(monkeypatch, refusing, has_no_way)
        assert not told(monkeypatch, has_no_way)
        assert not told(monkeypatch, answers)
        assert not told(monkeypatch, refusing, answers)
        assert not told(monkeypatch, answers, refusing)
        assert not told(monkeypatch, fails, refusing)


def test_who_answers_is_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that is ending may close its connections before its listening socket, so an address that accepts is
    tried again, but only a few times."""
    tried: list[float] = []

    def closes_after(rounds: int) -> bool:
        tried.clear()
        with socket.create_server(("127.0.0.1", 0)) as listening:
            address = listening.getsockname()

            def answers() -> socket.socket:
                tried.append(0.0)
                if len(tried) > rounds:
                    listening.close()
                return sockets.dial((socket.AF_INET, address), 10.0)

            return told(monkeypatch, answers)

    assert closes_after(3) and len(tried) == 4
    assert not closes_after(1000) and len(tried) == ROUNDS
    assert ROUNDS * ROUND_INTERVAL < 0.2


def test_names_are_looked_up(net: Net, monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer's name is looked up in a thread, and then its address must refuse."""
    two = net.mesh(2, "secret")[1]
    monkeypatch.setattr(
        sockets, "resolve", lambda host, port, flags=0: [] if flags else [(socket.AF_INET, ("127.0.0.1", port))]
    )
    name = f"a-name.example:{free_port()}"
    two.wire.addNode(Node(name))
    two.wire.probe(Node(name))
    net.run(lambda: two.refused, seconds=60)
    assert two.refused == [name]
