# Only the benchmarks use these, to compare replidict with PySyncObj itself.
from collections.abc import Iterable
from typing import Any

from pysyncobj.config import SyncObjConf
from pysyncobj.node import Node

class SyncObjConsumer: ...

class SyncObj:
    def __init__(
        self,
        selfNode: Node | str,
        otherNodes: Iterable[Node | str],
        conf: SyncObjConf | None = ...,
        consumers: list[SyncObjConsumer] | None = ...,
    ) -> None: ...
    def getStatus(self) -> dict[str, Any]: ...
    def isReady(self) -> bool: ...
