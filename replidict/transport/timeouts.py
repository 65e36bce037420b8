"""`Timeouts`: how long a node waits for its peers on the network."""

from typing import NamedTuple, Self

from replidict.options import Options

PING_INTERVAL = 0.5
"""A ping is sent to a peer or a waiting client if nothing else was sent to it for this many seconds. It does not depend
on the options, because the receiver may have different ones."""


class Timeouts(NamedTuple):
    """The timeouts of connections, in seconds. The defaults go with the default `Options`."""

    connect: float = 1.0
    """How long connecting to one IP address may take."""
    handshake: float = 2.0
    """How long the handshake may take."""
    silence: float = 2.0
    """A peer is disconnected if no byte has arrived from it for this long."""

    @classmethod
    def of(cls, options: Options) -> Self:
        """Return the timeouts for a node. They grow in proportion to `election_timeout`. They never shrink below the
        defaults, because an idle peer sends nothing but a ping every `PING_INTERVAL`."""
        factor = max(options.election_timeout / Options.election_timeout, 1.0)
        return cls(*(seconds * factor for seconds in cls()))
