"""Warns if the node that `join=` names turns out to belong to another cluster than this node.

A node with data ignores `join=`, and refuses to open if the named node is in another cluster. If the named node is down
at that time, the check is repeated here until it answers. By then the program is using the dict, so the node logs a
warning and keeps running.
"""

from __future__ import annotations

from collections.abc import Container
from pathlib import Path

from replidict.client import CALL_SECONDS, Joiner, UnreachableError
from replidict.errors import ReplidictError
from replidict.logging_thread import Logger
from replidict.threads import OWN_THREADS, Latch, OwnThread

logger = Logger(__name__)

BACKOFF = 0.5, 10.0  # the initial and the maximum pause between attempts, in seconds
WARN_EVERY = 600.0  # how often the warning is repeated for as long as it is true, in seconds


class JoinCheck(OwnThread):
    """The thread that checks `join=`. It ends once the named node is found to be in this node's cluster."""

    def __init__(self, joiner: Joiner, path: Path, cluster_ids: Container[str]) -> None:
        """`cluster_ids` are as in `Joiner.check_joined`."""
        super().__init__(self._check, f"{OWN_THREADS}join check")
        self._joiner, self._path, self._cluster_ids = joiner, path, cluster_ids
        self._stopping = Latch()

    def stop(self) -> None:
        """Stop checking."""
        self._stopping.set()

    def _check(self) -> None:
        joiner = self._joiner
        pause, longest = BACKOFF
        while not self._stopping.wait(pause):
            try:
                if joiner.cluster_id(CALL_SECONDS) in self._cluster_ids:
                    return
                problem = (
                    f"{self._path} holds a node of a different cluster, so neither gets what is written to the other. "
                    f"To join {joiner.member}, give this node an empty directory: what is in this one is not carried "
                    "over. To stay in its present cluster, leave out join="
                )
            except UnreachableError:
                pause = min(2 * pause, longest)
                continue
            except ReplidictError as error:
                problem = f"{self._path} holds a node already, perhaps of a different cluster: {error}"
            logger.warning("%s: join=%s has no effect: %s", joiner.address, joiner.member, problem)
            pause = WARN_EVERY
