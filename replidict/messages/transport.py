"""What Raft sends its messages through: PySyncObj's `Transport`, which names each peer by a `Node`.

`transport/` implements it with sockets, and the simulator without.
"""

from pysyncobj.node import Node
from pysyncobj.transport import Transport

__all__ = ["Node", "Transport"]
