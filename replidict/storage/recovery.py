"""Creates a new cluster from the most advanced disk, after the old cluster has permanently lost its quorum.

This is like etcd's `--force-new-cluster` or the `peers.json` of HashiCorp's Raft, and nearly as dangerous: entries
that only the lost nodes had are gone. If these nodes come back, the founder tells them to stop (see
`raft.superseded`). If the founder can't reach them and they form a majority, they may keep the old cluster running.

Rules:

1. All disks are checked in the same way as when a node starts, and stay locked during the recovery. If a disk is
   damaged, the recovery is refused. The chosen disk must be the most advanced one, which is the disk whose last log
   entry has the highest term. If several disks have that term, it is the one with the longest log (Raft 5.4.1).
2. The new cluster gets a new id, and the founder gets a new identity, so the founder and the old members do not
   accept each other as peers.
3. All entries in the log are kept and count as committed, because any of them may have been acknowledged. Two entries
   are added. The first makes this node the only member, in a new term. The second raises the last lock token far
   above all known tokens. The revision is raised, too, but only after the node has started and applied its log
   (`Store.skip_revisions`). So the existing entries get ordinary revisions, and the lost nodes may have used the
   revision of an uncommitted entry for a different change.
4. First, the other disks are marked as superseded, so that their nodes can't be opened any more. Then the chosen disk
   is changed in one transaction. If the command crashes between these steps, it can be repeated.
5. The high-water mark stays as it is: a later term and a longer log don't contradict it.
6. The command reports that nothing was lost only if that is certain. The one exception is an older copy of a disk
   that includes the high-water mark, because such a copy can't be detected. If the command has the disks of a
   majority of the voters, the most advanced of these disks has every committed entry. But the command can't always
   tell which configuration was the last committed one, so it needs the disks of a majority for each configuration
   that may have been the last. No later configuration can have been committed without reaching one of these disks:
   members change one at a time, so any majority of one configuration has a node in common with any majority of the
   next (thesis 4.1). A voter's disk counts only if it has the voter's identity and a high-water mark, and if its
   commits were synced.
7. The founder records that its cluster was recovered and whether writes may have been lost. It also records the old
   cluster's details, so that it can tell the old members to stop.
"""

import datetime as dt
import sqlite3
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec

from replidict.errors import InUseError, RemovedError, ReplidictError, StorageError
from replidict.fsm import commands as cmd
from replidict.runtime.progress import Progress, no_progress, share_of
from replidict.storage import atomic_files, directory, schema
from replidict.storage.database import connect, refusing
from replidict.storage.directory import FILE_NAME, Directory
from replidict.storage.directory_lock import not_stopped
from replidict.storage.offline import Inspected, check_is_node, inspect


@dataclass(frozen=True)
class Survivors:
    """The remaining disks of a cluster: the chosen one and the others."""

    chosen: Inspected
    others: Sequence[Inspected]

    @property
    def furthest(self) -> Inspected:
        """The disk with the most up-to-date log, by last term and then by length. The chosen one wins a tie."""
        return max(self.nodes, key=lambda each: (each.last_term, each.last_index))

    @property
    def missing(self) -> list[str]:
        """The addresses of the voters whose disks are missing."""
        members = self.furthest.members
        return self.furthest.addresses_of(name for name in members.voters if name not in _voters(members, self.nodes))

    @property
    def nodes(self) -> Sequence[Inspected]:
        """All nodes, the chosen one first."""
        return (self.chosen, *self.others)

    @property
    def certain(self) -> bool:
        """Whether it is certain that no acknowledged write is lost, unless a disk is an older copy."""
        return all(2 * here > voters for here, voters in self._voter_counts())

    @property
    def likely(self) -> bool:
        """Like `certain`, but assumes that every membership change reached at least one of these disks. Half of the
        voters is then enough."""
        return all(2 * here >= voters for here, voters in self._voter_counts())

    def _voter_counts(self) -> list[tuple[int, int]]:
        """For each configuration that may be the last committed one, return the number of voters whose disks can be
        relied on, and the total number of voters.

        There are at most two such configurations, because one is committed before the next is appended.
        """
        configurations = [self.furthest.settled, *self.furthest.between][-2:]
        reliable_nodes = [node for node in self.nodes if node.marked and not node.unsynced]
        return [(len(_voters(members, reliable_nodes)), len(members.voters)) for members in configurations]

    @property
    def unconfirmed(self) -> int:
        """The number of entries in the chosen log that are not known to be committed."""
        return self.chosen.last_index - self.chosen.committed

    def refusal(self) -> ReplidictError | None:
        """Return an error that says why the recovery is refused, or None."""
        return self._unusable_disk() or self._mismatched_disk() or self._unsuitable_log()

    def _unusable_disk(self) -> ReplidictError | None:
        """Return an error if a disk is damaged, empty or a refused copy, or if the chosen one was superseded."""
        for node in self.nodes:
            if node.damage is not None:
                return StorageError(node.damage)
            if not node.identity.cluster_id:
                return ReplidictError(
                    f"{node.path} has no data: its node was still waiting to create or join a cluster. "
                    "Leave it out, and name only the directories of members. If no cluster was ever created, nothing "
                    "needs to be recovered: start the node again, and `replidict status` says what it is waiting for"
                )
            if node.refused_copy is not None:
                return StorageError(f"{node.path} may lack acknowledged writes. {node.refused_copy}")
        if self.chosen.superseded is not None:
            return RemovedError(f"{self.chosen.path} must not be used again. {self.chosen.superseded}")
        return None

    def _mismatched_disk(self) -> ReplidictError | None:
        """Return an error unless the disks belong to different members of one cluster, with the same history."""
        recovery = self.chosen.recovered
        disks_by_node_id: dict[str, Inspected] = {}
        for node in self.nodes:
            if node.identity.cluster_id != self.chosen.identity.cluster_id:
                if recovery is not None and recovery.cluster_id == node.identity.cluster_id:
                    return ReplidictError(
                        f"{self.chosen.path} was recovered already, on {recovery.at}: start it, and have the others "
                        "join with empty directories"
                    )
                return ReplidictError(
                    f"{node.path} belongs to the cluster {node.identity.cluster_id}, and {self.chosen.path} to "
                    f"{self.chosen.identity.cluster_id}: they are not members of one cluster, or one was recovered"
                )
            common_founders = node.roster.keys() & self.chosen.roster.keys()
            if any(node.roster[name] != self.chosen.roster[name] for name in common_founders):
                return ReplidictError(
                    f"{node.path} has another history than {self.chosen.path}, and each may have writes that the other "
                    "lacks. Keep both, and name only the directories of the history that you choose"
                )
            first_disk = disks_by_node_id.setdefault(node.identity.node_id, node)
            if first_disk is not node:
                return ReplidictError(
                    f"{first_disk.path} and {node.path} are copies of one node: leave one of them out"
                )
        return None

    def _unsuitable_log(self) -> ReplidictError | None:
        """Return an error unless the chosen disk has the most up-to-date log, and that log has entries."""
        if self.furthest.lacks_data and not self.furthest.last_index:
            return ReplidictError(
                f"{self.furthest.path} has no data: its node had joined the cluster, but stopped before it received "
                "anything. Use the directory of an older member, or restore a backup"
            )
        if not self.furthest.last_index:
            return ReplidictError(
                f"{self.furthest.path} holds no log entry, so nothing can be recovered from it. If it is "
                "a copy, check that all files of the directory were copied"
            )
        if self.furthest is not self.chosen:
            return ReplidictError(
                f"{self.furthest.path} has a more complete log than {self.chosen.path}: name it first to use it"
            )
        return None

    def recover(self, address: str | None = None) -> schema.Identity:
        """Make the node of the chosen disk the founder of a new cluster. `address` is its new address, or None to keep
        the old one.

        Returns the founder's new identity. If the recovery is refused or fails, raises `ReplidictError` and leaves the
        chosen disk unchanged.
        """
        if (refusal := self.refusal()) is not None:
            raise refusal
        old_identity = self.chosen.identity
        new_identity = schema.Identity(uuid.uuid4().hex, uuid.uuid4().hex, address or old_identity.address)
        now = dt.datetime.now(dt.UTC).isoformat(timespec="seconds")
        recovered = self._record_of_recovery(now)
        # If the recovery fails, the other disks must not stay superseded by a cluster that doesn't exist.
        with ExitStack() as undo:
            for node in self.others:
                if node.superseded is None:
                    undo.callback(atomic_files.remove, node.path / directory.SUPERSEDED)
                try:
                    directory.supersede(
                        node.path, old_identity.cluster_id, new_identity.cluster_id, new_identity.address, now
                    )
                except StorageError as error:
                    raise StorageError(f"{error}. Nothing was recovered") from error
            self._rewrite(new_identity, recovered, undo)
        return new_identity

    def _record_of_recovery(self, now: str) -> schema.Recovered:
        """Return what the founder remembers about the old cluster, so that it can tell its members to stop."""
        chosen = self.chosen
        earlier_recovery = chosen.recovered
        old_addresses: set[str] = set()
        for members in (chosen.settled, *chosen.between):
            old_addresses.update(chosen.addresses_of((*members.voters, *members.learners), members))
        return schema.Recovered(
            cluster_id=chosen.identity.cluster_id,
            at=now,
            certain=self.certain and (earlier_recovery is None or earlier_recovery.certain),
            node_id=chosen.identity.node_id,
            address=chosen.identity.address,
            index=chosen.members.index,
            members=sorted(old_addresses),
            before=earlier_recovery,
        )

    def _rewrite(self, new_identity: schema.Identity, recovered: schema.Recovered, undo: ExitStack) -> None:
        """Make the chosen node the only member of a new cluster, in one transaction.

        `undo` has the callbacks that make the other survivors' directories usable again. They must run only if the
        recovery has certainly failed.
        """
        file = self.chosen.path / FILE_NAME
        with closing(connect(file, "fsync")) as db:
            try:
                db.execute("BEGIN IMMEDIATE")
                self._write_new_cluster(db, new_identity, recovered)
                # An interruption during the commit leaves its outcome unknown, so only SQLite's errors are undone.
                rollback = undo.pop_all()
                try:
                    db.execute("COMMIT")
                except sqlite3.Error:
                    rollback.close()
                    raise
            except sqlite3.Error as error:
                raise StorageError(
                    f"{file}: could not be recovered, and is as it was: {error}. Make sure the disk has "
                    "space and is healthy, then do it again"
                ) from error
            assert db.wal is not None
            with refusing(file):
                db.wal.finish_commit()

    def _write_new_cluster(
        self, db: sqlite3.Connection, new_identity: schema.Identity, recovered: schema.Recovered
    ) -> None:
        """Append the new configuration to the chosen log in a new term, and replace the node's identity."""
        chosen = self.chosen
        index = chosen.last_index + 1
        term = max(chosen.vote.term, chosen.last_term) + 1
        only_member = cmd.Configuration([new_identity.address], [], {new_identity.address: new_identity.node_id})
        commands = [cmd.encode(only_member)]
        if schema.format_of(db) > schema.FIRST:  # level 1 has neither locks nor `Tick`
            # Make new lock tokens begin far above any that the lost nodes may have given out.
            commands.append(cmd.encode(cmd.Tick(milliseconds=0, token=schema.later_number(0))))
        last_index = chosen.last_index + len(commands)
        rows = [
            (at, term, command, last_index, schema.log_crc(at, term, command, last_index))
            for at, command in enumerate(commands, index)
        ]
        schema.put(db, *schema.PUT_LOG, rows)
        metadata = {
            "identity": new_identity,
            "vote": schema.Vote(term, None, chosen.vote.cuts),
            "members": schema.Members(index, only_member.voters, [], only_member.node_ids),
            "joined_at": 0,
            "pins": schema.Pins({}),
            "recovered": msgspec.structs.replace(recovered, last_index=last_index),
        }
        schema.put_metadata(db, metadata)


def _voters(members: schema.Members, nodes: Sequence[Inspected]) -> set[str]:
    """Return the names of the voters whose disks are among `nodes`. A different node at a voter's address does not
    count."""
    id_by_address = {node.identity.address: node.identity.node_id for node in nodes}
    node_ids = {n.identity.node_id for n in nodes}
    return {name for name in members.voters if members.node_ids.get(name, id_by_address.get(name)) in node_ids}


@contextmanager
def survivors(chosen: Path, others: Sequence[Path], progress: Progress = no_progress) -> Iterator[Survivors]:
    """Lock these directories and read their disks. Raises `ValueError` if a directory is named twice, or `StorageError`
    if one can't be locked or read."""
    paths = [chosen, *others]
    for number, path in enumerate(paths):
        check_is_node(path)
        with refusing(path):
            is_repeated = any(path.samefile(other) for other in paths[:number])
        if is_repeated:
            raise ValueError(f"{path} is named twice")
    with ExitStack() as locks:
        for path in paths:
            try:
                locks.enter_context(closing(Directory(path)))
            except InUseError:
                raise not_stopped(path) from None
        shares = [share_of(progress, number / len(paths), (number + 1) / len(paths)) for number in range(len(paths))]
        first, *rest = [inspect(path, progress=share) for path, share in zip(paths, shares, strict=True)]
        progress(1)
        yield Survivors(first, rest)
