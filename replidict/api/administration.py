"""The methods of `ReplicatedDict` that administer its node and its cluster."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

from replidict.api.internals import Internals, K, V
from replidict.errors import ReadTimeout, ReplidictError, raise_copy
from replidict.node.arguments import HAND_OVER, check_plain, check_takes
from replidict.node.backups import Backup
from replidict.node.calls import make_current
from replidict.options import NO_NETWORK
from replidict.protocol.peer_messages import AddMember, RemoveMember
from replidict.security import member_of
from replidict.status import Member, Status
from replidict.storage.directory import absolute
from replidict.storage.snapshot import restore


class Administration(Internals[K, V]):
    """Mixin that adds methods to `ReplicatedDict` for administering the node and its cluster."""

    # -- the node -----------------------------------------------------------------------------------------------------

    def barrier(self, *, timeout: float | None = None) -> None:
        """Wait until this node's copy includes every write that completed on any node before this call.

        The node asks the leader for a read index, as for a linearizable read (Raft thesis, 6.4).

        Args:
            timeout: Seconds to wait, or None for the dict's timeout.

        Raises:
            ReadTimeout: No majority could be reached in time.
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> d.barrier()
        """
        seconds, node = self._seconds(timeout), self._host.bare_node
        if not node.copied:
            deadline = node.clock() + seconds
            node.await_copy(seconds)
            seconds = max(deadline - node.clock(), 0.0)
        make_current(self._host.node, seconds, applied=True)

    def wait_ready(self, timeout: float | None = None) -> bool:
        """Wait until there is a leader and this node's copy is up to date.

        Until then, plain reads return the data that the node had when it was last closed; on a new node, the dict is
        empty. Call this once after opening the dict if the program needs current data.

        Args:
            timeout: Seconds to wait, or None for the dict's timeout.

        Returns:
            True once the copy is up to date; False after a timeout.

        Raises:
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> d.wait_ready(timeout=5)
            True
        """
        try:
            self.barrier(timeout=timeout)
        except ReadTimeout:
            return False
        return True

    @property
    def revision(self) -> int:
        """The revision of the most recent change that this node has applied.

        Each atomic change increments the revision by one, however many keys it affects. After a `restore` or a
        `replidict recover`, the revision jumps to a number far above all earlier ones.
        """
        node = self._host.node
        if not node.copied:
            node.await_copy()
        return node.machine.shown_revision

    def status(self) -> Status:
        """Return the state of this node, and what it knows about its cluster.

        Does not block, and works on a closed dict.

        Example:
            >>> d["a"] = 1
            >>> d.status().role, d.status().keys
            ('leader', 1)
        """
        return self._host.status()

    def on_stop(self, callback: Callable[[ReplidictError], object]) -> None:
        """Register a function to be called once if this node stops because of an error.

        If the node has already stopped because of an error, the function is called at once. It runs in a thread of its
        own, after the node has released its directory and address. If the function raises an error, the error is
        logged. The function is not called when the dict is closed with `close`.

        Args:
            callback: The function. It is called with the error that all further calls raise: `RemovedError` if this
                node was removed from the cluster, otherwise `StorageError`.

        Raises:
            ValueError: `callback` is not a function.
            TypeError: `callback` does not accept one argument, or is a coroutine function or a generator function.

        Example:
            >>> d.on_stop(lambda error: print("the node has stopped:", error))
        """
        check_plain(callback, "on_stop", HAND_OVER)
        check_takes(callback, "on_stop", "error")
        self._host.stop_callbacks.add(callback)

    # -- the cluster --------------------------------------------------------------------------------------------------

    def members(self) -> tuple[Member, ...]:
        """Return all members of the cluster, sorted by address, with their state as seen by the leader.

        The call waits up to two election timeouts for the leader's answer. If none arrives, it returns this node's own
        view of the members.

        Raises:
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> [member.address for member in d.members()]
            ['local']
        """
        return self._host.cluster.members()

    def add_peer(self, address: str, *, voter: bool = True, timeout: float | None = None) -> None:
        """Add a member, or promote a learner to a voter (Raft thesis, 4.2.1). Works on any node.

        The call returns once the change is committed. The member is added as a learner and becomes a voter once its log
        has caught up. A new node that is opened with `join=` adds itself to the members, so you need this method only
        to promote a read replica, or to add a member before its node is opened.

        Args:
            address: "host:port" of the member.
            voter: Whether the member becomes a voter.
            timeout: Seconds to wait, or None for the dict's timeout.

        Raises:
            NotCommitted: The change was not made: there is no leader, or another change is in progress.
            OutcomeUnknown: The change may have been made, or may still be made; check with `members`.
            ReplidictError: The member is already a voter, and `voter` is False.
            SecurityError: The address is not a loopback address, and this node has neither `secret` nor `tls`.
            ValueError: An argument is invalid.
            ClosedError, StorageError: The node has stopped.
        """
        self._host.cluster.change(AddMember(member_of(address), voter), self._seconds(timeout))

    def remove_peer(self, address: str, *, force: bool = False, timeout: float | None = None) -> None:
        """Remove a member, which may be this node (Raft thesis, 4.1). Works on any node.

        The call returns once the change is committed. If the leader is removed, it first transfers its leadership.
        A voter is removed only if a majority of the remaining voters is reachable, so remove dead voters first.
        If the cluster has lost its majority, use `replidict recover` instead.

        Args:
            address: "host:port" of the member.
            force: Remove the member even if no majority of the remaining voters can be reached. The cluster then has no
                leader until enough voters are back, and this call may raise `OutcomeUnknown`.
            timeout: Seconds to wait, or None for the dict's timeout.

        Raises:
            NotCommitted: The change was not made: there is no leader, or another change is in progress.
            OutcomeUnknown: The change may have been made, or may still be made; check with `members`.
            ReplidictError: There is no such member, or it is the only voter.
            ValueError: An argument is invalid.
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> with ReplicatedDict("n1", address="127.0.0.1:7001") as first:
            ...     first.add_peer("127.0.0.1:7002", voter=False)
            ...     print([member.address for member in first.members()])
            ...     first.remove_peer("127.0.0.1:7002")
            ...     print([member.address for member in first.members()])
            ['127.0.0.1:7001', '127.0.0.1:7002']
            ['127.0.0.1:7001']
        """
        self._host.cluster.change(RemoveMember(member_of(address), force), self._seconds(timeout))

    def transfer_leadership(self, to: str | None = None, *, timeout: float | None = None) -> None:
        """Transfer leadership to another voter (Raft thesis, 3.10). Works on any node.

        Args:
            to: "host:port" of the voter, or None for the voter with the most up-to-date log.
            timeout: Seconds to wait, or None for the dict's timeout.

        Raises:
            ReplidictError: There is no such voter.
            NotCommitted, OutcomeUnknown, ValueError, ClosedError, StorageError: As for `remove_peer`.

        Example:
            >>> with (
            ...     ReplicatedDict("n1", address="127.0.0.1:7001", peers=["127.0.0.1:7002"]) as first,
            ...     ReplicatedDict("n2", address="127.0.0.1:7002", peers=["127.0.0.1:7001"]) as second,
            ... ):
            ...     first.transfer_leadership("127.0.0.1:7002")
            ...     second.status().role
            'leader'
        """
        self._host.cluster.hand_over(None if to is None else member_of(to), self._seconds(timeout))

    # -- backups ----------------------------------------------------------------------------------------------------

    def backup(self, path: str | os.PathLike[str]) -> Backup:
        """Write a consistent backup of this node's data to a new file. Writes are not blocked.

        The backup includes every write that completed on this node before the call. To include the writes that
        completed on other nodes, call `barrier` first. When this method returns, the file has been synced to disk and
        verified. Use `restore` to create a new node from it.

        Args:
            path: The path of the new file.

        Returns:
            A `Backup`, which describes the file.

        Raises:
            FileExistsError: `path` already exists.
            ReplidictError: The file can't be written. The node keeps running.
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> d["a"] = 1
            >>> d.backup("monday.backup").revision
            1
            >>> ReplicatedDict.restore("monday.backup", "restored")
            >>> with ReplicatedDict("restored") as restored:
            ...     restored["a"]
            1
        """
        if (failure := self._host.bare_node.failure) is not None:
            raise_copy(failure)
        return self._host.backups.make(path)

    @staticmethod
    def restore(backup: str | os.PathLike[str], path: str | os.PathLike[str], *, address: str | None = None) -> None:
        """Create a node's directory from a backup or an automatic snapshot.

        The new node is the only member of a new cluster. Open it with the same `path` and `address`.

        Args:
            backup: The path of the backup or snapshot.
            path: The directory to create.
            address: "host:port" of the new node, or None for a single node without a network.

        Raises:
            StorageError: The backup is damaged, or `path` already contains a node; nothing was changed.
            ValueError: `address` is invalid, or `path` is empty.
        """
        restore(Path(backup).absolute(), absolute(path), NO_NETWORK if address is None else member_of(address))
