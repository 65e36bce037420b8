"""What attached and connected processes have in common: the thread that runs their copy, closing, and forking."""

from __future__ import annotations

import atexit
import time
import weakref
from collections.abc import Callable
from functools import partial

from replidict.errors import (
    ClosedError,
    NotCommitted,
    OutcomeUnknown,
    ReplidictError,
    raise_copy,
    waits_for_itself,
)
from replidict.fork_hooks import at_end_of_child, before_threads, in_forked_child
from replidict.logging_thread import LogWriter
from replidict.machine.codec import Codec
from replidict.machine.state_machine import StateMachine
from replidict.node.attached_copy import AttachedCopy
from replidict.node.calls import rounded
from replidict.node.futures import Futures
from replidict.node.host_connection import HostConnection
from replidict.node.local_node import Ticker, Waker
from replidict.options import Options
from replidict.protocol import attach_messages as msg
from replidict.protocol.peer_messages import Change, TransferTo
from replidict.server.node_process import PAUSE
from replidict.server.open_node import (
    REVOKE_TIMEOUT,
    RegularWork,
    StopCallbacks,
    close_all,
    warn_unclosed,
)
from replidict.status import Member, Status
from replidict.threads import OWN_THREADS, Latch, clock, in_node_thread, in_own_thread

# -- attached admin ---------------------------------------------------------------------------------------------------
#
# Lets a process change the members, by sending requests to the process that runs the node
# (the host).
#
# Rules:
#
# 1. If there is no host, a request waits for one until its timeout expires. If the connection is lost, only `members`
#    retries its request.
# 2. If the connection is lost before a membership change is answered, `OutcomeUnknown` is raised.
# 3. No call blocks forever on a host that hangs or was suspended (`SIGSTOP`). A backup may take as long as it needs,
#    provided that the host keeps sending its status. A healthy host sends it once a second.


GRACE = 2.0
"""Extra time to wait for an answer after the request's timeout has expired, in seconds."""


class AttachedAdmin:
    """Lists and changes the members for a process that has a copy. Must not be called from a node's thread."""

    def __init__(self, node: AttachedCopy, timeout: float) -> None:
        """`timeout` is the timeout for requests that have none of their own, in seconds."""
        self.node, self._timeout = node, timeout

    def hand_over(self, to: str | None, seconds: float) -> None:
        """Transfer leadership to the voter `to`, or to any voter if `to` is None. Raises `OutcomeUnknown` if the host
        doesn't answer."""
        self.change(TransferTo(to), seconds)

    def change(self, change: Change, seconds: float) -> None:
        """Change the members, and wait until the change is committed. Raises `OutcomeUnknown` if the host doesn't
        answer."""
        if self._ask(lambda number: msg.ChangeMembers(number, change, seconds), seconds) is None:
            raise OutcomeUnknown(
                "the process that runs the node has ended, or does not answer, so this change of the members may or "
                "may not be made: see members()"
            )

    def members(self) -> tuple[Member, ...]:
        """Return all members of the cluster."""
        deadline = clock() + self._timeout
        while (reply := self._ask(msg.GetMembers, max(deadline - clock(), 0.0))) is None:
            if clock() >= deadline:
                raise ReplidictError(f"the process that runs the node has not answered within {self._timeout:g} s")
        return tuple(reply.members)

    def _ask(self, make: Callable[[int], msg.Request], seconds: float, *, lasting: bool = False) -> msg.Reply | None:
        """Send the host a request, and return its answer. Returns None if the host has exited or does not answer in
        time.

        If `lasting` is set, wait as long as the host keeps sending its status (rule 3).
        """
        node, deadline = self.node, clock() + seconds
        if node.failure is not None:
            raise_copy(node.failure)
        if in_node_thread():
            raise waits_for_itself(NotCommitted, "nothing was asked and nothing is changed")
        answers: list[msg.Reply | None] = []
        answered = Latch()

        def on_reply(answer: msg.Reply | None) -> None:
            answers.append(answer)
            answered.set()

        while not node.call_and_wait(lambda: node.engine.request(make, on_reply)):
            if clock() >= deadline:
                raise NotCommitted(
                    f"no node could be reached within {rounded(seconds)} s, so nothing was asked and nothing is "
                    f"changed: check {node.engine.needed}"
                )
            time.sleep(PAUSE)
        while not answered.wait(max(deadline - clock(), 0.0) + GRACE):
            last_status = node.engine.last_status
            if not lasting or last_status is None or clock() > last_status.at + GRACE + self._timeout:
                return None
        reply = answers[0]
        if reply is not None:
            msg.raise_error(reply)
        return reply


# -- copy host --------------------------------------------------------------------------------------------------------
#
# Rules:
#
# 1. The thread starts when the copy is first used.
# 2. A forked child makes its own connection and copy. Locks and leases stay with the parent.


class CopyHost:
    """Runs an `AttachedCopy` in a thread."""

    def __init__(
        self, name: str, codec: Codec, options: Options, timeout: float, link: Callable[[StateMachine], HostConnection]
    ) -> None:
        """`name` identifies the dict in errors and warnings."""
        self.stop_callbacks = StopCallbacks()
        self._name, self._timeout, self._closing = name, timeout, False
        self.node = AttachedCopy(codec, options, self._wake, link)
        """The copy of the dict, which is loaded when it is first used."""
        self._begin()
        _open_nodes.add(self)

    def _begin(self) -> None:
        """Create everything that a forked child needs anew."""
        self._waker: Waker | None = None
        self._ticker: Ticker | None = None
        self._log_writer = LogWriter()
        self._helpers: list[RegularWork] = []  # further threads, which run as long as the copy does
        self._to_start = {"thread": True}  # popped once: by `_start` to start the thread, or by `close` to prevent that
        self.futures = Futures(self.node, f"{OWN_THREADS}futures")

    # -- for `ReplicatedDict` -----------------------------------------------------------------------------------------

    @property
    def address(self) -> str:
        """The last known address of the node."""
        return self.node.engine.address

    def status(self) -> Status:
        """Return the last status that the node reported. Waits for the first report if there is none yet."""
        if self.node.engine.last_status is None:
            self.node.await_report()
        return self.node.status()

    # -- the copy's thread --------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        if self._to_start:
            self._start()
        if self._waker is not None:
            self._waker.wake()

    def _start(self) -> None:
        before_threads(self._name)
        if not self._to_start.pop("thread", False):
            return
        at_end_of_child(_close_open_nodes)
        self._waker = waker = Waker()
        self._ticker = Ticker(self.node, waker, lambda error: None, self._release_resources, lambda: None)
        try:
            self._log_writer.start()
            self._ticker.start()
            for helper in self._helpers:
                helper.start()
        except RuntimeError as error:
            self.close()
            raise ReplidictError(f"{self._name}: no thread can be started: {error}") from error

    def _release_resources(self) -> None:
        """Release what the thread used. Called when the thread exits."""
        self.futures.finish()
        for helper in self._helpers:
            helper.stop()
        if self._waker is not None:
            self._waker.close()
        if self.node.failure is not None:
            self.stop_callbacks.tell(self.node.failure)

    # -- closing ------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Disconnect and release everything. Idempotent. Any thread or signal handler may call this."""
        self._closing = True
        can_wait = not in_own_thread()
        if self._to_start.pop("thread", False):
            self.node.stop(ClosedError("this ReplicatedDict is closed: open another one"))
            self.futures.finish()
        ticker = self._ticker
        if ticker is not None:
            if can_wait:
                self.futures.await_answers()
                self.node.leases.end_all(REVOKE_TIMEOUT if self.node.engine.accepted else 0.0)
            ticker.stop()
        if can_wait:
            if ticker is not None:
                ticker.join()
                for helper in self._helpers:
                    helper.join()
            self.futures.join()
        self._log_writer.finish()
        self._disconnect(can_wait)
        if can_wait:
            self._log_writer.join()
            _open_nodes.discard(self)

    def _disconnect(self, can_wait: bool) -> None:
        """Release whatever else this kind of process uses. Called by `close`, after it has stopped the copy."""

    def close_unreferenced(self) -> None:
        """Close the dict if the program has not done so. Called when the dict is no longer referenced, or when the
        interpreter exits."""
        if self._closing:
            return
        try:
            if self._ticker is not None:
                warn_unclosed(self._name)
        finally:
            self.close()

    def restart_after_fork(self) -> None:
        """Drop the parent's connection and copy in a forked child, and prepare new ones (rule 2)."""
        if self._ticker is not None:
            self._ticker.abandon()
        if self._waker is not None:
            self._waker.abandon()
        self.node.restart_after_fork(self._wake)
        if not self._closing:
            self._begin()


_open_nodes: weakref.WeakSet[CopyHost] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for node in list(_open_nodes):
        node.restart_after_fork()


in_forked_child(_after_fork_in_child)


_close_open_nodes = partial(close_all, _open_nodes)
atexit.register(_close_open_nodes)  # this runs before `open_node` closes its nodes, because it is registered later
