"""Re-exports PySyncObj's `Transport`, through which Raft sends its messages, and `Node`, which identifies a peer.

`transport/` implements it with sockets, and the simulator without.
"""

from replidict.runtime.pysyncobj_import import Node, Transport

__all__ = ["Node", "Transport"]
