"""Re-exports PySyncObj's `Transport`, through which Raft sends its messages, and `Node`, which identifies a peer.

`transport/` implements it with sockets, and the simulator without.
"""

from pysyncobj.node import Node
from pysyncobj.transport import Transport

__all__ = ["Node", "Transport"]
