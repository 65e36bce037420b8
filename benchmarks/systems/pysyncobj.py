"""PySyncObj's own `ReplDict` as a system under test, with its fastest settings.

The comparison is unequal: it syncs nothing to disk, and loses acknowledged writes (docs/internals/raft.md).
It has no linearizable read. By default, a write takes 100 ms. No setting is the fastest in every case, so the
benchmarks run two, and the page shows the better one.
"""

import logging
import threading
from typing import Any

lazy from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf
lazy from pysyncobj.batteries import ReplDict

from benchmarks.systems.store import Value

TIMEOUT = 10.0
RETRY_TIMEOUT = 0.1  # a write that was passed to a dead leader is never answered, so try again soon
BUFFER_BYTES = 4 * 2**20  # loads are about a fifth faster than with its 64 KiB

BATCHED = "PySyncObj, batched"

SETTINGS: dict[str, dict[str, Any]] = {
    # Sends each write at once, which suits a lone writer.
    "PySyncObj": {"appendEntriesUseBatch": False},
    # Sends a batch every millisecond, which suits many writers.
    BATCHED: {"appendEntriesUseBatch": True, "appendEntriesPeriod": 0.001, "autoTickPeriod": 0.001},
}


class PySyncObj:
    """A node in this process."""

    def __init__(self, config: dict[str, Any]) -> None:
        # It logs a critical error whenever it deletes applied entries, which is hundreds of times in a run.
        logging.getLogger("pysyncobj").setLevel(logging.CRITICAL + 1)

        self._success = FAIL_REASON.SUCCESS
        self._dict = ReplDict()
        self._node = SyncObj(
            config["address"],
            config["peers"],
            consumers=[self._dict],
            conf=SyncObjConf(
                journalFile=config["path"] + ".journal",
                fullDumpFile=config["path"] + ".dump",
                connectionRetryTime=0.3,
                sendBufferSize=BUFFER_BYTES,
                recvBufferSize=BUFFER_BYTES,
                appendEntriesBatchSizeBytes=BUFFER_BYTES,
                **config["settings"],
            ),
        )
        self.get = self._dict.get

    def set(self, key: str, value: Value) -> None:
        self._wait(TIMEOUT, self._dict.set, key, value)

    def try_set(self, key: str, value: Value) -> None:
        self._wait(RETRY_TIMEOUT, self._dict.set, key, value)

    def update(self, pairs: dict[str, Value]) -> None:
        self._wait(TIMEOUT, self._dict.update, pairs)

    def strong_get(self, key: str) -> object:
        raise NotImplementedError("PySyncObj has no linearizable read")

    def barrier(self) -> None:
        raise NotImplementedError("PySyncObj has no barrier")

    def _wait(self, seconds: float, method: Any, *args: object) -> None:
        done = threading.Lock()
        done.acquire()
        outcome: list[Any] = []

        def callback(_: object, reason: Any) -> None:
            outcome.append(reason)
            done.release()

        method(*args, callback=callback)
        if not done.acquire(timeout=seconds):
            raise TimeoutError(f"no answer within {seconds:g} s")
        if outcome[0] != self._success:
            raise RuntimeError(f"refused for reason {outcome[0]}")

    def status(self) -> dict[str, Any]:
        status = self._node.getStatus()
        leader = status["leader"]
        address = None if leader is None else str(leader.address)
        return {
            "is_leader": leader is not None and leader == status["self"],
            "leader": address if self._node.isReady() else None,
            "term": status["raft_term"],
            "applied_index": status["last_applied"],
            "commit_index": status["commit_idx"],
        }
