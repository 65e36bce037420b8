"""Invariants of the log: log matching, durability and commitment (Raft, figure 3)."""

import zlib

from replidict.messages.peer_messages import AppendReply, SnapshotReply
from replidict.storage import schema
from replidict.testing.simulator.loop import Violation
from tests.simulator.disk import Row, Write, disk_of
lazy from tests.simulator.checked_cluster import Cluster
lazy from tests.simulator.checks.members import MemberChecks
lazy from tests.simulator.machines import Machine


class LogChecks:
    """Records every entry that was ever on a disk, and which ones were committed."""

    def __init__(self, cluster: Cluster, members: MemberChecks) -> None:
        self._cluster = cluster
        self._members = members
        self._entries: dict[tuple[int, int], tuple[int, int]] = {}  # (index, term) -> (checksum, previous entry's term)
        self._replaced: dict[tuple[str, int, int], int] = {}  # (node id, index, term) -> term in which it was cut off
        self.commits: dict[int, int] = {}  # index -> term
        self._committed_in: dict[int, int] = {}  # index -> the term in which it was committed, which may be later
        self.highest_commit = 0
        self.commit_times: list[float] = []
        self.commit_indices: list[int] = []

    # -- on disk ------------------------------------------------------------------------------------------------------

    def written(self, machine: Machine, writes: list[Write]) -> None:
        """Called just before a transaction is committed on a node's disk."""
        shadow = disk_of(machine).shadow
        address = machine.address
        start = next((write for write in reversed(writes) if isinstance(write, schema.LogStart)), shadow.start)
        if start.index < shadow.start.index:
            raise Violation(
                "log", f"{address}: the log begins at {start.index}, and began at {shadow.start.index} before"
            )
        vote = next((write for write in reversed(writes) if isinstance(write, schema.Vote)), shadow.vote)
        written: dict[int, int] = {}
        for write in writes:
            if isinstance(write, int):
                if write > start.index and write in shadow.log:
                    term = shadow.log[write][0]
                    # A node that has not stored the term of the commit was not counted for it. It may still obey a
                    # delayed message from an earlier leader, which lacked the entry (figure 8).
                    if self.commits.get(write) == term and shadow.vote.term >= self._committed_in[write]:
                        raise Violation("log", f"{address} deletes entry {write}, which is committed")
                    self._replaced[machine.disk.node_id, write, term] = vote.term
            elif isinstance(write, Row):
                index = write.number
                written[index] = write.term
                before = written.get(index - 1)
                if before is None:
                    before = shadow.log[index - 1][0] if index - 1 in shadow.log else start.term
                self._matches(address, index, write.term, zlib.crc32(write.command), before)

    def _matches(self, address: str, index: int, term: int, crc: int, before: int) -> None:
        known = self._entries.setdefault((index, term), (crc, before))
        if known != (crc, before):
            raise Violation(
                "log matching",
                f"entry {index} of term {term} on {address} has checksum {crc} and follows term {before}; elsewhere "
                f"it is {known[0]} and follows {known[1]}",
            )

    # -- acknowledged -------------------------------------------------------------------------------------------------

    def acknowledges(self, machine: Machine, leader: str, reply: AppendReply) -> None:
        """Check that the acknowledged entries are on the follower's disk, and that they match the leader's log."""
        shadow = disk_of(machine).shadow
        index = reply.match_index
        if index > shadow.last_index():
            raise Violation(
                "durability", f"{machine.address} acknowledges {index}; on disk up to {shadow.last_index()}"
            )
        assert machine.node is not None
        node_id = machine.node.engine.peers[leader].node_id
        node = next((each.node for each in self._cluster.machines.values() if each.disk.node_id == node_id), None)
        if node is None or node.engine.state.term != reply.term or not node.engine.state.is_leader:
            return
        expected = node.engine.log.term_at(index)
        if expected is not None and not shadow.holds(index, expected):
            raise Violation(
                "log matching",
                f"{machine.address} acknowledges entry {index} to {leader}, whose entry has term {expected}; on its "
                f"disk: {shadow.log.get(index)}",
            )

    def acknowledges_snapshot(self, machine: Machine, reply: SnapshotReply) -> None:
        """Check that an acknowledged snapshot is on disk."""
        last = disk_of(machine).shadow.last_index()
        if reply.last_index > last:
            raise Violation(
                "durability",
                f"{machine.address} acknowledges a snapshot of {reply.last_index}; on disk up to {last}",
            )

    def knows_its_followers(self, machine: Machine, matches: dict[str, int]) -> None:
        """Check that the entries which a leader counts as stored on a follower are on its disk.

        The follower may since have cut them off for the leader of a later term, because acknowledgements can arrive
        late. `matches` has the match indices that were checked before.
        """
        assert machine.node is not None
        engine = machine.node.engine
        for address in engine.state.members.all - {machine.member}:
            index = engine.peers[address].progress.match_index
            if index != matches.get(address, 0):
                matches[address] = index
                term = engine.log.term_at(index)
                if not index or term is None:
                    continue
                identity = self._members.identity(engine.state.members, address)
                shadow = self._members.shadow(engine.state.members, address)
                if shadow is not None and shadow.holds(index, term):
                    continue
                if self._replaced.get((identity, index, term), 0) <= engine.state.term:
                    raise Violation(
                        "match index",
                        f"{machine.address} leads term {engine.state.term} and counts entry {index} of term {term} as "
                        f"stored on {address} ({identity}), which "
                        f"has {None if shadow is None else shadow.log.get(index)}",
                    )

    # -- committed ----------------------------------------------------------------------------------------------------

    def complete(self, machine: Machine, term: int) -> None:
        """Check that a new leader has all entries that were committed before. Because logs match, it is enough to check
        the last one."""
        assert machine.node is not None
        log = machine.node.engine.log
        # Ignore entries that were committed in this term or a later one. A leader that was paused need not know them.
        index = self.highest_commit
        while index and self._committed_in[index] >= term:
            index -= 1
        if index and index > log.start.index and log.term_at(index) != self.commits[index]:
            raise Violation(
                "leader completeness",
                f"{machine.address} leads term {term} without the committed entry {index} of term "
                f"{self.commits[index]}: its log ends at {log.last_index}, term {log.last_term}",
            )

    def committed_on(self, machine: Machine, old: int, new: int) -> None:
        """Check the entries that a node has just learned to be committed."""
        assert machine.node is not None
        log = machine.node.engine.log
        for index in range(max(old, log.start.index - 1) + 1, new + 1):
            term = log.term_at(index)
            if term is None:
                raise Violation("commit", f"{machine.address} takes {index} as committed, and has no such entry")
            if index > log.start.index or term:
                self._commits(machine, index, term)
        self.highest_commit = max(self.highest_commit, new)
        if not self.commit_indices or new > self.commit_indices[-1]:
            self.commit_times.append(machine.time)
            self.commit_indices.append(new)

    def _commits(self, machine: Machine, index: int, term: int) -> None:
        assert machine.node is not None
        known = self.commits.get(index)
        if known == term:
            return
        if known is not None:
            raise Violation(
                "state machine safety",
                f"{machine.address} takes entry {index} of term {term} as committed, which was committed with {known}",
            )
        # The leader is the first to know, and it uses its own current configuration.
        engine = machine.node.engine
        self.commits[index] = term
        self._committed_in[index] = engine.state.term
        holders = self._members.holders(engine.state.members, index, term, engine.state.term)
        if not engine.state.members.is_majority(holders):
            raise Violation(
                "commit",
                f"{machine.address} takes entry {index} of term {term} as committed, which only {holders} have on "
                f"disk, out of {sorted(engine.state.members.voters)}",
            )
        self._members.committed(index, term)
