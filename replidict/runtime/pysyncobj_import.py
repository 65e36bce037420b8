"""Imports the parts of PySyncObj that we use, without letting it patch the standard library.

Importing any part loads all of PySyncObj, which makes two patches for Python 2:

- `pysyncobj.win_inet_pton` replaces `socket.inet_ntop` with a function that works only on Windows. There, it also
  replaces `socket.inet_pton`.
- `pysyncobj.pickle` replaces two functions in the dispatch table of the pure-Python unpickler.

Undoing the patches afterwards would not be enough, because other threads may call those functions meanwhile. A program
that has already imported PySyncObj keeps them.
"""

import pickle
import sys
from types import ModuleType
from typing import Any, override

__all__ = ["POLL_EVENT_TYPE", "Node", "Poller", "Transport", "createPoller"]


class _IgnoringAssignments(dict[int, Any]):
    @override
    def __setitem__(self, opcode: int, function: Any) -> None:
        pass


# An empty module takes the place of this one, which does nothing but patch.
sys.modules.setdefault("pysyncobj.win_inet_pton", ModuleType("pysyncobj.win_inet_pton"))

_dispatch = pickle._Unpickler.dispatch
try:
    pickle._Unpickler.dispatch = _IgnoringAssignments(_dispatch)
    from pysyncobj.node import Node
    from pysyncobj.poller import POLL_EVENT_TYPE, Poller, createPoller
    from pysyncobj.transport import Transport
finally:
    pickle._Unpickler.dispatch = _dispatch
