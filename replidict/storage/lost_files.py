"""Detects that a running node's files were deleted, renamed or replaced. Other processes then can't open its path.

The system lets a process write to a file that no longer has a name, so SQLite reports no error. But nobody would find
these writes after a restart.

Rules:

1. Before each commit, the node checks that the database and the write-ahead log at its path are the ones that it has
   open. That usually takes one `stat`, of the directory, whose change time moves whenever a name in it changes.
2. File systems round that time, so a second change may not move it. A very recent change time is therefore not trusted.
   For file systems that round to whole seconds, the node also checks the files themselves, normally once a second.
3. A deleted directory takes its lock with it, and a new process would create an empty dict in its place. So on Linux a
   node listens on an abstract socket that is named after its path, and a process asks there before it locks the
   directory. If no answer comes, the process continues.
4. A node process opens its files by their real path, because a link in the program's path may be deleted. As long as
   that link exists, it must lead to the same files, since the next start would use it. If it does, but the real path
   has changed, nothing is lost. The node then stops, and its programs start it again at the new path.
"""

import hashlib
import os
import socket
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from replidict.errors import StorageError
from replidict.runtime.cleanup import closed_on_error
from replidict.runtime.files import surely_exists
from replidict.runtime.fork_hooks import closed_in_child
from replidict.runtime.nonblocking import NO_SIGPIPE
from replidict.runtime.operating_system import inode_of, peer_of, user_id
from replidict.runtime.symlinks import FollowedPath
from replidict.signals import ignoring
lazy from replidict.runtime.poller import POLL_EVENT_TYPE, Poller  # the command starts faster without it

RECENT_NS = 20_000_000
"""A change time is not trusted until it is this old, in nanoseconds (rule 2). Linux rounds it to at most 10 ms."""

NO_INODE = (0, 0)
"""What `inode_of` returns for a path that doesn't exist."""

ANSWER_WITHIN = 1.0
"""How long a process waits for the node that has its path open, in seconds (rule 3)."""


class FilesLostError(StorageError):
    """The files of a running node are no longer at their path. Unlike other storage errors, this one doesn't stop the
    node but makes it read-only, because its copy may be the last one."""


class FilesMovedError(StorageError):
    """The files of a node process were renamed behind their link, so it has to be started again (rule 4)."""


class OpenFiles:
    """The identities of the files that a node has open. Only the node's thread uses this class."""

    def __init__(self, database: Path, link: FollowedPath | None = None) -> None:
        """Call this when SQLite has opened `database` and its write-ahead log. `link` is `Directory.link`. Raises
        `OSError`."""
        self._directory = str(database.parent)
        self._link = link
        self._opened = {name: (database.parent / name).stat() for name in ("", database.name, f"{database.name}-wal")}
        self._checked: tuple[int, int, int] | None = None  # the directory's device, inode and change time
        self._were_lost = False

    def check_quickly(self) -> None:
        """Call `check`, unless the directory is unchanged since the last check (rule 1) and its link, if any, doesn't
        lead to another directory (rule 4). That takes one system call, and one more for a link."""
        try:
            status = os.stat(self._directory)
        except OSError:
            self.check()  # it tells a directory that is gone from one that can't be examined
            return
        current = status.st_dev, status.st_ino, status.st_ctime_ns
        # The link may be deleted. But if it exists, it must lead to the directory's device and inode.
        leads_elsewhere = self._link is not None and inode_of(self._link.given) not in (current[:2], NO_INODE)
        if current != self._checked or leads_elsewhere:
            is_too_recent = abs(time.time_ns() - status.st_ctime_ns) < RECENT_NS
            self.check()
            self._checked = None if is_too_recent else current  # None: check again next time (rule 2)

    def check(self) -> None:
        """Raise `FilesLostError` if the directory, the database or the write-ahead log is no longer at its path. Raises
        `FilesMovedError` if they have only moved behind their link (rule 4)."""
        what_was_lost = self._loss_at(Path(self._directory))
        if self._link is not None:
            link_target = self._link.resolved()
            are_files_behind_link = self._loss_at(link_target) is None  # also if the link can't be followed
            if what_was_lost and are_files_behind_link and surely_exists(link_target) and not self._were_lost:
                raise FilesMovedError(f"the directory behind {self._link.given} has moved. No data is lost")
            if not what_was_lost and not are_files_behind_link:
                what_was_lost = f"{self._link.given} was replaced"
        if what_was_lost:
            self._were_lost = True
            raise _lost(what_was_lost)

    def _loss_at(self, directory: Path) -> str | None:
        """Say which of the open files is not in this directory, or return None if all are."""
        for name, opened in self._opened.items():
            path = directory / name
            try:
                if not os.path.samestat(path.stat(), opened):
                    return f"{path} was replaced"
            except FileNotFoundError, NotADirectoryError:
                return f"{path} was removed or renamed"
            except OSError:
                pass  # the file may well be there, for instance if this process has given up its privileges
        return None


def _lost(what: str) -> FilesLostError:
    return FilesLostError(
        f"{what} while process {os.getpid()} had the node open. That node is now read-only: it accepts no writes and "
        "takes no part in its cluster. Its data may be lost when it is closed, so first save it with `backup()` or "
        "`replidict backup`. Then close it and restore the backup, or let a new node join the cluster in its place"
    )


class PathListener:
    """Tells processes that are about to open a node's path whether this node has lost its files (rule 3)."""

    def __init__(self, directory: Path, poller: Poller, check: Callable[[], None]) -> None:
        """`check` raises `FilesLostError` to turn the process away."""
        self._name = _socket_name(directory)
        self._poller = poller
        self._check = check
        self._socket: socket.socket | None = None
        self.listen()

    def listen(self) -> None:
        """Start listening if possible. The name may still belong to a previous node, so call this regularly."""
        if sys.platform == "linux" and self._socket is None:
            with ignoring(OSError):
                sock = closed_in_child(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
                with closed_on_error(sock):
                    sock.setblocking(False)
                    sock.bind(self._name)
                    sock.listen()
                self._socket = sock
                self._poller.subscribe(sock.fileno(), self._answer, POLL_EVENT_TYPE.READ)

    def _answer(self, descriptor: int, events: int) -> None:
        """Accept a connection. If the files are lost, send the error message. Then close the connection."""
        if self._socket is None:
            return
        try:
            sock, _ = self._socket.accept()
        except OSError:
            self.close()  # out of descriptors: the poller would report this connection again and again
            return
        with closing(sock), ignoring(OSError):
            sock.setblocking(False)
            try:
                self._check()
            except FilesLostError as error:
                if _is_same_user(sock):
                    sock.send(str(error).encode(errors="replace"), NO_SIGPIPE)

    def close(self) -> None:
        """Stop listening. Idempotent."""
        sock = self._socket
        self._socket = None
        if sock is not None:
            if sock.fileno() >= 0:
                self._poller.unsubscribe(sock.fileno())
            sock.close()


def refuse_if_lost(directory: Path) -> None:
    """Raise `StorageError` if a node that has lost its files still runs at this path."""
    if sys.platform == "linux":
        with ignoring(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
            sock.settimeout(ANSWER_WITHIN)
            sock.connect(_socket_name(directory))
            if _is_same_user(sock) and (why := sock.recv(16 * 1024)):
                raise StorageError(f"{directory} can't be opened, because {why.decode(errors='replace')}")


def _socket_name(directory: Path) -> bytes:
    """Return the abstract address for a directory. In another mount namespace, the same path is another directory."""
    namespace = ""
    with ignoring(OSError):
        namespace = os.readlink("/proc/self/ns/mnt")
    identity = os.fsencode(f"{namespace} {user_id()} {os.path.realpath(directory)}")
    return b"\0replidict-" + hashlib.sha256(identity).hexdigest().encode()


def _is_same_user(sock: socket.socket) -> bool:
    """Whether the other end runs as this user. Abstract sockets have no permissions."""
    user, _ = peer_of(sock)
    return user == user_id()
