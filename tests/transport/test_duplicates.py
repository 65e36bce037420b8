"""How a process is told that it is a duplicate. It stops for good, so nobody but a member may tell it."""

import pytest

from replidict.messages.peer_messages import encode
from replidict.transport.framing import frame
from replidict.transport.handshake import DuplicateRefused
from tests.support.link import HIGH, LOW, End
from tests.support.wire import MODES
from tests.support.wire_nets import addresses, block_connecting


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("duplicate_calls", [True, False])
def test_a_duplicate_is_told_whichever_side_calls(net, mode, duplicate_calls):
    """A process that is refused as a duplicate learns which member has refused it, whichever side opened the
    connection. Neither side reports a connection to its engine.
    """
    peers = addresses(2)
    called, caller = (net.host(address, peers, mode, process_id=address) for address in peers)
    block_connecting(called)
    duplicate, witness = (caller, called) if duplicate_calls else (called, caller)
    witness.process_refusal = lambda address, process: ("duplicate", "there are two")
    net.run(lambda: duplicate.duplicate_for)
    assert (duplicate.duplicate_for, witness.duplicate_for) == ([witness.address], [])
    assert duplicate.events == witness.events == []


@pytest.mark.parametrize("steps", range(5))
def test_only_who_has_the_secret_can_stop_a_node(certificates, steps):
    """A "duplicate" refusal without the right MAC only ends the connection, at whichever step of the handshake it
    arrives. It doesn't stop the node.
    """
    security = certificates.security("secret")
    ends = End(HIGH, security, called=LOW), End(LOW, security)
    # Perform this many steps of the handshake, in alternating directions.
    for step in range(steps):
        ends[1 - step % 2].receive(ends[step % 2].take())
    forged = frame(encode(DuplicateRefused("duplicate", "there are two", b"")))
    # Send the forged refusal to each side, encrypted if TLS is up by then.
    for sender, end in (ends, ends[::-1]):
        pipe = sender.session.tls
        end.receive(sender.take() + pipe.encrypt(forged) if pipe is not None and pipe.up else forged)
        assert end.code in ("protocol", "tls", "refused")


def test_a_process_is_checked_again_when_its_handshake_ends(net):
    """A process is checked again at the end of its handshake, and refused if another process has
    connected meanwhile.
    """
    peers = addresses(2)
    called, caller = (net.host(address, peers) for address in peers)
    block_connecting(called)
    answers = iter([None])  # the first check admits it, and later ones refuse
    called.process_refusal = lambda address, process: next(answers, ("occupied", "another one was faster"))
    net.run(lambda: len(caller.events) == 2)
    assert called.events == []
