"""The program's side of `share=True`: finds or starts the node process, and attaches to it."""

from __future__ import annotations

import atexit
import errno
import os
import socket
import sys
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from replidict.errors import (
    ClosedError,
    NotCommitted,
    OutcomeUnknown,
    RemovedError,
    ReplidictError,
    StorageError,
    raise_copy,
    waits_for_itself,
)
from replidict.fork_hooks import at_end_of_child, before_threads, in_forked_child, workers_will_be_forked
from replidict.logging_thread import LogThrottle, LogWriter
from replidict.machine.codec import Codec, FaithfulCodec
from replidict.node.attached_copy import AttachedCopy
from replidict.node.backups import Backup
from replidict.node.calls import rounded
from replidict.node.futures import Futures
from replidict.node.local_node import Ticker, Waker
from replidict.operating_system import user_id
from replidict.options import NO_NETWORK, Options
from replidict.paths import expand_home
from replidict.protocol import attach_messages as msg
from replidict.protocol.peer_messages import Change, TransferTo
from replidict.security import named_among
from replidict.server.codec_relay import CodecOffer
from replidict.server.node_process import PAUSE, NodeInProgram, NodeStart, joining, node_command, reap
from replidict.server.open_node import (
    REVOKE_TIMEOUT,
    StopCallbacks,
    another_address,
    close_all,
    founded_alone,
    warn_unclosed,
)
from replidict.status import Member, Status
from replidict.storage.directory import Directory, InUseError, absolute
from replidict.threads import OWN_THREADS, Latch, clock, in_node_thread, in_own_thread
from replidict.transport import unix
from replidict.transport.sockets import OUT_OF_DESCRIPTORS
from replidict.version import THIS

# -- attached admin ---------------------------------------------------------------------------------------------------
#
# Lets an attached process change the members and make backups, by sending requests to the process that runs the node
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
    """Changes members and makes backups for one attached process. Must not be called from a node's thread."""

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

    def make(self, path: str | os.PathLike[str]) -> Backup:
        """Have the host write a backup to this path."""
        target = os.fspath(expand_home(path).absolute())
        reply = self._ask(lambda number: msg.MakeBackup(number, target), self._timeout, lasting=True)
        if reply is None or reply.backup is None:
            raise ReplidictError(
                f"{target}: no backup was made, because the process that runs the node has ended, or does not answer. "
                "Try again"
            )
        made = Backup(Path(reply.backup[0]), *reply.backup[1:])
        if not made.path.is_file() or made.path.stat().st_size != made.size:
            raise ReplidictError(
                f"{target}: the process that runs the node has written the backup, but this program does not find it "
                "there. The two see different file systems, as in containers, or with PrivateTmp= of systemd. Give a "
                "path that is the same file for both"
            )
        return made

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
                    f"no process on this machine runs the node, and none began to within {rounded(seconds)} s: nothing "
                    "was asked and nothing is changed"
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


# -- shared node ------------------------------------------------------------------------------------------------------
#
# One program's side of a dict that several processes on the same machine share.
#
# Rules:
#
# 1. The node has its own process. Each program has its own copy of the dict and attaches to the node process, which
#    the first program starts (see `node_process`). If the node process dies, one of the programs starts a new one, and
#    locks, leases and watches continue.
# 2. Opening a dict only connects to the node process. The copy and the thread are created on first use, so a program
#    can open a dict, fork, and use the dict in the children.
#    The exception is a thread that runs the program's codec for the node's network clients (see `codec_relay`).
# 3. A forked child makes its own connection and copy. Locks and leases stay with the parent.


TRY_AGAIN = 0.5
"""If the node process could not be started, retry after this many seconds. Disk errors are not retried."""

PER_PROGRAM = ("history_entries", "history_bytes", "switch_interval")
"""The options that concern only a program's own copy, so they may differ from the node's."""

RECONNECT_DELAY = 0.1
"""Seconds before reconnecting if the node has temporarily refused this program or runs with different options."""

LEAVE_WITHIN = 3.0
"""How long `close` waits until the node process has released the directory, in seconds."""

EXHAUSTED = {*OUT_OF_DESCRIPTORS, errno.EAGAIN}
"""The `errno` values for resource exhaustion, which may be temporary."""


class SharedNode:
    """One program's connection to a shared dict, and its copy of the dict."""

    def __init__(
        self,
        path: str | os.PathLike[str],
        settings: msg.NodeSettings | None,
        codec: Codec,
        options: Options,
        timeout: float,
    ) -> None:
        """Connect to the node process, or start it with these settings. If `settings` is None, wait until another
        program has started it.

        Raises `ValueError` if the node runs with different settings, or `ReplidictError` if no node process answers
        within `timeout` seconds. If the node process can't open the node, raises the error that it reports.
        """
        self.path = absolute(path)
        self.stop_callbacks = StopCallbacks()
        self._settings, self._attach_only, self._timeout = settings, settings is None, timeout
        self._given, self._codec = settings, codec  # `_learn` replaces `_settings` with those of the running node
        self._log_throttle = LogThrottle(str(self.path))
        self._closing = False
        self.node = AttachedCopy(codec, options, self._wake, self._seek, self._learn)
        """The copy of the dict, which is loaded when it is first used."""
        self._begin()
        try:
            self._connect()
        except BaseException:
            self.close()
            raise
        _open_nodes.add(self)

    def _begin(self) -> None:
        self._unused: socket.socket | None = None
        """The connection that `_connect` opened. When the copy is first used, it takes over the connection, and this
        attribute becomes None."""
        self._starting: NodeStart | None = None
        self._in_program: NodeInProgram | None = None
        self._codec_offer: CodecOffer | None = None
        self._start_at = float("-inf")
        self._node_pid: int | None = None
        self._waker: Waker | None = None
        self._ticker: Ticker | None = None
        self._log_writer = LogWriter()
        self._to_start = {"thread": True}  # popped once: by `_start` to start the thread, or by `close` to prevent that
        self.futures = Futures(self.node, f"{OWN_THREADS}futures")
        self.cluster = self.backups = AttachedAdmin(self.node, self._timeout)

    # -- the connection -----------------------------------------------------------------------------------------------

    def _connect(self) -> None:
        deadline = clock() + self._timeout
        hello = msg.encode(msg.Attach(msg.VERSION, THIS.version, os.getpid(), in_use=False))
        while True:
            refusal: ValueError | ReplidictError | None = None
            sock = self._find(PAUSE)
            if sock is not None:
                with suppress(OSError):  # raised if the node process is stopping, or hangs
                    if body := unix.ask(sock, hello, max(deadline - clock(), PAUSE)):
                        self._unused = sock
                        refusal = self._check(msg.decode_from_host(body))
                        if refusal is None:
                            return
                        self._unused = None
                sock.close()
            if self._starting is None and clock() >= deadline:
                raise refusal or self._attach_timeout()
            if sock is not None:
                time.sleep(PAUSE if refusal is None else RECONNECT_DELAY)

    def _attach_timeout(self) -> ReplidictError:
        """Return the error for a program that could not attach in time."""
        if self.path.is_dir():
            try:
                Directory(self.path).close()
            except InUseError:
                return ReplidictError(
                    f"{self.path}: another process has this directory open, but no program could attach to it for "
                    f"{self._timeout:g} s. If it was opened without share=True, give share=True there, too. If the "
                    "node is still loading, give a longer timeout"
                )
        return self.node.copy_timeout(self._timeout)

    def _check(self, reply: msg.FromHost) -> ValueError | ReplidictError | None:
        """Check the node's address and options. Errors that the caller should retry are returned, not raised:
        mismatched options, and too many processes having the dict open. Both can be temporary, because after a server
        reload, the old workers may keep the old node running for a moment.

        Raises `ValueError` if the node has a different address or cluster, and `StorageError` if it refuses
        this program.
        """
        if isinstance(reply, msg.AttachRefused):
            if reply.try_again:
                return ReplidictError(reply.why)
            raise StorageError(reply.why)
        assert isinstance(reply, msg.Attached)
        wanted = self._settings
        if wanted is not None:
            if wanted.address != NO_NETWORK and named_among([reply.address], wanted.address) != reply.address:
                raise another_address(self.path, reply.address, wanted.address, reply.address == NO_NETWORK)
            if reply.alone:
                if len(wanted.founders) > 1:
                    raise founded_alone(self.path, reply.address)
                _, join = joining(wanted)
                if join is not None:
                    join.check_joined(self.path, {reply.cluster_id}, [reply.address])
            options = wanted.options if reply.settings is None else reply.settings.options
            for name, ours in vars(wanted.options).items():
                theirs = getattr(options, name)
                if ours == theirs or name in PER_PROGRAM:
                    continue
                why = (
                    f"the node of this shared dict runs with Options({name}={theirs!r}), not {ours!r}: give the same "
                    "in every program. To change an option, stop them all, then start them"
                )
                if name in ("durability", "lease_reads"):
                    return ValueError(f"{self.path}: {why}")
                self._log_throttle.log(name, clock(), why)
            priority = (reply.settings or wanted).leader_priority
            if wanted.address != NO_NETWORK and priority != wanted.leader_priority:
                why = (
                    f"the node of this shared dict runs with leader_priority={priority}, not "
                    f"{wanted.leader_priority}: to change it, stop all programs that share the dict, then start them"
                )
                self._log_throttle.log("leader_priority", clock(), why)
        self._learn(reply)
        return None

    def _learn(self, attached: msg.Attached) -> None:
        """Remember the node process's settings, so that this program can restart that process if it exits.
        `replidict serve` doesn't send its settings, so a program attached to it can restart the node only if the
        program was given the node's `address=`."""
        if attached.wants_codec and not isinstance(self._codec, FaithfulCodec) and not workers_will_be_forked():
            self._offer_codec()
        if self._attach_only:
            return
        self._compare_security(attached)
        if attached.settings is not None:
            self._settings = attached.settings
        elif attached.address != NO_NETWORK and self._settings is not None and self._settings.address == NO_NETWORK:
            self._settings = None

    def _offer_codec(self) -> None:
        """Run this program's codec for the node process that has just accepted it."""
        try:
            previous, self._codec_offer = self._codec_offer, CodecOffer(self.path, self._codec)
        except RuntimeError as error:
            self._log_throttle.log("codec", clock(), f"this program can't run its codec for network clients: {error}")
            return
        if previous is not None:
            previous.stop()
        if self._closing:  # `close` may have missed the new offer
            self._codec_offer.stop()

    def _compare_security(self, attached: msg.Attached) -> None:
        """Log a warning if the node runs with other security settings than this program has given. This is not an
        error, because a server that reloads starts its new workers while the old ones keep the old node running."""
        running = attached.security if attached.settings is None else attached.settings.security
        if running is None or self._given is None or self._given.address == NO_NETWORK:
            return
        if names := ", ".join(f"{name}=" for name in self._given.security.differences(running)):
            why = (
                f"this program's {names} has no effect: the node of this shared dict is already running with a "
                "different setting, which stays in force. To change it, stop all programs that use the dict, and "
                "`replidict serve` if it runs the node, then start them again"
            )
            self._log_throttle.log(names, clock(), why)

    def _find(self, seconds: float = 0.0) -> socket.socket | None:
        """Return a connection to the node process, or None if it is not running yet. In that case, try to start the
        process. If it is already starting or can't be started now, wait up to `seconds` before returning.

        If the node process could not open the node, raises the error that it reported.
        """
        try:
            sock = unix.call(self.path)
        except PermissionError as error:
            raise StorageError(
                f"{self.path}: this process runs as user {user_id()} now, who may not use this directory: open the "
                "dict as the user whose processes share it"
            ) from error
        except OSError:
            sock = None
        starting = self._starting
        if sock is not None:
            if starting is not None:  # our node process is now listening, or another one won the race
                self._starting = None
                starting.close()
        elif starting is None:
            if not self._start_node():
                time.sleep(seconds)
            elif self._starting is None:  # this program runs the node, which is already listening
                return self._find()
        else:
            self._starting = None
            try:
                if not starting.is_over(seconds):
                    self._starting = starting
            except msg.AttachOnlyError:
                self._settings = None
        return sock

    def _start_node(self) -> bool:
        """Try to start the node process, and return whether it was started. It is not started if the directory is
        locked, the node's settings are unknown, or the last attempt has just failed."""
        if self._settings is None or clock() < self._start_at:
            return False
        if self.node.read_only is not None:  # the files were lost, so a new node would begin with an empty dict
            return False
        reap(self._node_pid)
        try:
            directory = Directory(self.path)
            if (command := node_command()) is not None:
                self._starting = NodeStart(command, directory, self._settings)
            else:
                failed, self._in_program = self._in_program, NodeInProgram(directory, self._settings, self._codec)
                if failed is not None:
                    failed.close()
        except InUseError:
            return False
        except msg.AttachOnlyError:
            self._settings = None
            return False
        except (OSError, StorageError) as error:
            cause = error.__cause__
            if isinstance(error, StorageError) and not (isinstance(cause, OSError) and cause.errno in EXHAUSTED):
                raise
            raise ReplidictError(f"{self.path}: can't start the process that runs the node: {error}") from error
        return True

    def _seek(self) -> socket.socket | None:
        """Return a connection to the node, or None. The copy's thread calls this, so it must not block."""
        sock, self._unused = self._unused, None
        try:
            sock = sock or self._find()
        except (StorageError, RemovedError):
            raise
        except ValueError as error:
            raise StorageError(str(error)) from error
        except ReplidictError as error:
            now = clock()
            self._start_at = now + TRY_AGAIN
            self._log_throttle.log("start", now, str(error))
        if sock is not None:
            sock.setblocking(False)
            _, self._node_pid = unix.peer_of(sock)
        return sock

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
        before_threads(self.path)
        if not self._to_start.pop("thread", False):
            return
        at_end_of_child(_close_open_nodes)
        self._waker = waker = Waker()
        self._ticker = Ticker(self.node, waker, lambda error: None, self._release_resources, lambda: None)
        try:
            self._log_writer.start()
            self._ticker.start()
        except RuntimeError as error:
            self.close()
            raise ReplidictError(f"{self.path}: no thread can be started: {error}") from error

    def _release_resources(self) -> None:
        """Release what the thread used. Called when the thread exits."""
        self.futures.finish()
        if self._waker is not None:
            self._waker.close()
        if self.node.failure is not None:
            self.stop_callbacks.tell(self.node.failure)

    # -- closing ------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Disconnect and release everything. Idempotent. Any thread or signal handler may call this.

        If no other process uses the dict, the directory is no longer locked when this returns.
        """
        self._closing = True
        can_wait = not in_own_thread()
        if self._to_start.pop("thread", False):
            self.node.stop(ClosedError("this ReplicatedDict is closed: open another one on the same directory"))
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
            self.futures.join()
        self._log_writer.finish()
        starting, self._starting = self._starting, None
        if starting is not None:
            starting.close()
        if self._in_program is not None:
            self._in_program.close()
        if self._codec_offer is not None:
            self._codec_offer.stop()
            if can_wait:
                self._codec_offer.thread.join(LEAVE_WITHIN)
        if can_wait:
            self._log_writer.join()
            self._await_end()
            _open_nodes.discard(self)

    def _await_end(self) -> None:
        """If no other program is attached to the node process, wait until that process has released the directory."""
        unused, self._unused = self._unused, None
        left, self.node.engine.left = self.node.engine.left, None
        for sock in (unused, left):
            if sock is not None:
                with suppress(OSError):
                    sock.shutdown(socket.SHUT_WR)
                _, node = unix.peer_of(sock)
                # A uWSGI worker must not wait here: it might get a second signal, and hang.
                unix.await_end(sock, 0.0 if "uwsgi" in sys.modules else LEAVE_WITHIN)
                reap(node)

    def close_unreferenced(self) -> None:
        """Close the dict if the program has not done so. Called when the dict is no longer referenced, or when the
        interpreter exits."""
        if self._closing:
            return
        try:
            if self._ticker is not None:
                warn_unclosed(self.path)
        finally:
            self.close()

    def restart_after_fork(self) -> None:
        """Drop the parent's connection and copy in a forked child, and prepare new ones (rule 3)."""
        if self._ticker is not None:
            self._ticker.abandon()
        if self._waker is not None:
            self._waker.abandon()
        self.node.restart_after_fork(self._wake)
        if not self._closing:
            self._begin()


_open_nodes: weakref.WeakSet[SharedNode] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for node in list(_open_nodes):
        node.restart_after_fork()


in_forked_child(_after_fork_in_child)


_close_open_nodes = partial(close_all, _open_nodes)
atexit.register(_close_open_nodes)  # this runs before `open_node` closes its nodes, because it is registered later
