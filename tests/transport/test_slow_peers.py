"""Peers that are slow, but not gone."""

import pytest

from replidict.messages.peer_messages import Propose, TimeoutNow
from replidict.options import Options
from replidict.transport.timeouts import Timeouts
from tests.support.wire import MODES
from tests.support.wire_nets import Stranger, closed_by_peer

LONG_TIMEOUTS = Options(election_timeout=1.5)


def test_timeouts_grow_with_the_election_timeout_but_never_shrink():
    """The connection timeouts grow with the election timeout, but never fall below their defaults. A shorter silence
    timeout would disconnect idle peers between two pings.
    """
    assert Timeouts.of(LONG_TIMEOUTS) == Timeouts(connect=3.0, handshake=6.0, silence=6.0)
    assert Timeouts.of(Options(heartbeat=0.01, election_timeout=0.03)) == Timeouts.of(Options()) == Timeouts()


def test_silence_and_handshakes_are_timed_by_the_options(net):
    """With a longer election timeout, a silent peer and an unfinished handshake stay connected for six seconds instead
    of the default two.
    """
    one, two = net.mesh(2, "plain", options=LONG_TIMEOUTS)
    net.hosts.remove(one)  # it no longer runs
    with Stranger(two) as stranger:
        slow = stranger.call()
        net.pass_time(5.0)
        assert two.up and not closed_by_peer(slow)
        net.run(lambda: not two.up and closed_by_peer(slow), seconds=2.0)


@pytest.mark.parametrize("mode", MODES)
def test_the_engine_learns_of_a_message_that_is_still_arriving(net, mode):
    """The engine is told when part of a large message has arrived. It is not told about pings, which even a node that
    is no longer the leader sends.
    """
    one, two = net.mesh(2, mode)
    one.send(two, TimeoutNow(1))
    net.pass_time(1.2)
    assert (len(two.heard), two.partial) == (1, [])
    one.send(two, Propose(1, bytes(2_000_000)))
    net.run(lambda: two.partial)
    assert (len(two.heard), set(two.partial)) == (1, {one.address})
