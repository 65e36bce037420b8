"""Lets a process change the members, by sending requests to the process that runs the node.

Rules:

1. If there is no node, a request waits for one until its timeout expires. If the connection is lost, only the
   requests that change nothing are retried.
2. If the connection is lost before a membership change is answered, `OutcomeUnknown` is raised.
3. No call blocks forever on a node that hangs or was suspended (`SIGSTOP`). A backup may take as long as it needs,
   provided that the node keeps sending its status. A healthy node sends it once a second.
"""

import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable

from replidict.client.remote_copy import RemoteCopy
from replidict.errors import NotCommitted, OutcomeUnknown, ReplidictError, waits_for_itself
from replidict.local_copy.calls import rounded
from replidict.local_copy.outdated_backups import warning_if_outdated
from replidict.messages import copy_messages as msg
from replidict.messages.failures import unpack
from replidict.messages.peer_messages import Change, TransferTo
from replidict.runtime.threads import Latch, clock, in_node_thread
from replidict.status import Member, ProgramInfo
from replidict.storage.backup import Backup

PAUSE = 0.02
"""How long a request waits before it looks for a node again, in seconds."""

GRACE = 2.0
"""Extra time to wait for an answer after the request's timeout has expired, in seconds."""


class RemoteAdmin(ABC):
    """Lists and changes the members for a process that has a copy. Must not be called from a node's thread."""

    def __init__(self, copy: RemoteCopy, timeout: float) -> None:
        """`timeout` is the timeout for requests that have none of their own, in seconds."""
        self.copy = copy
        self._timeout = timeout

    def hand_over(self, to: str | None, seconds: float) -> None:
        """Transfer leadership to the voter `to`, or to any voter if `to` is None. Raises `OutcomeUnknown` if the node
        doesn't answer."""
        self.change(TransferTo(to), seconds)

    def change(self, change: Change, seconds: float) -> None:
        """Change the members, and wait until the change is committed. Raises `OutcomeUnknown` if the node doesn't
        answer."""
        if self._ask(lambda number: msg.ChangeMembers(number, change, float(seconds)), seconds) is None:
            raise OutcomeUnknown(
                "the process that runs the node has ended, or does not answer, so this change of the members may or "
                "may not be made. Call members() to find out"
            )

    def members(self) -> tuple[Member, ...]:
        """Return all members of the cluster."""
        return tuple(self._ask_and_retry(msg.GetMembers).members)

    def programs(self) -> list[ProgramInfo]:
        """Return the programs that use the node."""
        return self._ask_and_retry(msg.GetPrograms).programs

    def make(self, path: str | os.PathLike[str]) -> Backup:
        """Write a backup to a new file, and warn if it may be outdated."""
        with warning_if_outdated(self.copy, path):
            return self._make_backup(path)

    @abstractmethod
    def _make_backup(self, path: str | os.PathLike[str]) -> Backup:
        """Write a backup to a new file."""

    def _ask_and_retry(self, make_request: Callable[[int], msg.Request]) -> msg.Reply:
        """Send a request that changes nothing, and repeat it until it is answered or the timeout expires."""
        deadline = clock() + self._timeout
        while (reply := self._ask(make_request, max(deadline - clock(), 0.0))) is None:
            if clock() >= deadline:
                raise ReplidictError(f"the process that runs the node has not answered within {self._timeout:g} s")
        return reply

    def _ask(
        self, make_request: Callable[[int], msg.Request], seconds: float, *, while_node_is_alive: bool = False
    ) -> msg.Reply | None:
        """Send the node a request, and return its answer. Returns None if the node has exited or does not answer in
        time.

        If `while_node_is_alive` is set, wait as long as the node keeps sending its status.
        """
        copy = self.copy
        deadline = clock() + seconds
        copy.check_running()
        if in_node_thread():
            raise waits_for_itself(NotCommitted, "the request was not sent, and changed nothing")
        replies: list[msg.Reply | None] = []
        answered = Latch()

        def on_reply(answer: msg.Reply | None) -> None:
            replies.append(answer)
            answered.set()

        def try_to_send() -> bool:
            return copy.link.request(make_request, on_reply)  # False while there is no connection to a node

        while not copy.call_and_wait(try_to_send):
            if clock() >= deadline:
                raise NotCommitted(
                    f"no node could be reached within {rounded(seconds)} s, so the request was not sent, and changed "
                    f"nothing: check {copy.link.needed}"
                )
            time.sleep(PAUSE)
        while not answered.wait(max(deadline - clock(), 0.0) + GRACE):
            keeps_waiting = while_node_is_alive and self._has_recent_status()
            if not keeps_waiting:
                return None
        reply = replies[0]
        if reply is not None and reply.error:
            raise unpack(reply.error, reply.text)
        return reply

    def _has_recent_status(self) -> bool:
        last_status = self.copy.link.last_status
        return last_status is not None and clock() <= last_status.at + GRACE + self._timeout
