"""Invariants of membership (thesis, chapter 4), and a record of all configurations.

Members are identified by node id, not by address. A replaced disk is a new member, and the old disk still counts as
holding its entries.
"""

from bisect import bisect_right
from collections.abc import Sequence

from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import AddMember, Change, Entry, RemoveMember
from replidict.raft.configurations import MemberSet
from replidict.storage.log import CachedLog
from replidict.testing.simulator.loop import Violation
from tests.simulator.disk import CheckedDisk, Shadow
lazy from tests.simulator.machines import Machine


class MemberChecks:
    """Records all configurations that were ever in a log, and which ones were committed."""

    def __init__(self) -> None:
        self._founders: dict[str, str] = {}  # address -> node id
        self._in_logs: dict[int, dict[int, MemberSet]] = {}  # index -> term -> configuration
        self._committed: list[MemberSet] = []  # oldest first
        self._terms: set[int] = set()  # terms with a committed entry
        self._shadows: dict[str, Shadow] = {}  # node id -> shadow, including lost disks

    def new_disk(self, disk: CheckedDisk) -> None:
        """Called when a machine gets a new disk."""
        self._shadows[disk.node_id] = disk.shadow

    def cluster_created(self, founders: dict[str, str]) -> None:
        """Called when the cluster is created, with the address and the node id of each founder."""
        self._founders = founders
        self._committed = [MemberSet(0, frozenset(founders))]

    @property
    def latest(self) -> MemberSet:
        """The last committed configuration."""
        return self._committed[-1]

    @property
    def changes(self) -> int:
        """The number of committed changes."""
        return len(self._committed) - 1

    def identity(self, members: MemberSet, address: str) -> str:
        """Return the node id at an address. If the configuration has none, it is the founder's."""
        return members.node_ids.get(address) or self._founders.get(address, "")

    def is_member(self, machine: Machine) -> bool:
        """Whether this machine, with its current disk, is a member in the last committed configuration."""
        latest = self.latest
        return any(self.identity(latest, name) == machine.disk.node_id for name in latest.all)

    def holders(self, members: MemberSet, index: int, term: int, leader_term: int) -> list[str]:
        """Return the voters that have an entry on their disk, or had it when the disk was lost.

        A voter counts only once it has stored `leader_term`. Until then, an earlier leader can replace the entry.
        """
        return [
            address
            for address in sorted(members.voters)
            if (shadow := self._shadows.get(self.identity(members, address))) is not None
            and shadow.holds(index, term)
            and shadow.vote.term >= leader_term
        ]

    def shadow(self, members: MemberSet, address: str) -> Shadow | None:
        """Return the shadow of a member's disk."""
        return self._shadows.get(self.identity(members, address))

    # -- what happens -------------------------------------------------------------------------------------------------

    def appended(self, machine: Machine, log: CachedLog, entries: Sequence[Entry]) -> None:
        """Called before entries are appended to a node's log in memory."""
        before: MemberSet | None = None
        for entry in entries:
            if not cmd.is_configuration(entry.command):
                continue
            command = cmd.decode(entry.command)
            if not isinstance(command, cmd.Configuration):
                continue
            members = MemberSet.of(entry.index, command)
            by_term = self._in_logs.setdefault(entry.index, {})
            if entry.term not in by_term:
                by_term[entry.term] = members
                self._is_sound(machine, before or self.by_log(log, entry.index), members, entry.term)
            before = members

    def _is_sound(self, machine: Machine, before: MemberSet, members: MemberSet, term: int) -> None:
        """Check a leader's change of the configuration (4.1, 4.2)."""
        who = f"{machine.address} changes the members from {before} to {members} in term {term}"
        if before not in self._committed:
            raise Violation("one change at a time", f"{who}, and the former are not committed")
        if term not in self._terms:
            raise Violation("own term first", f"{who}, before an entry of that term is committed")
        if len(before.voters ^ members.voters) > 1 or not members.voters:
            raise Violation("one voter at a time", who)
        if not members.voters - before.voters <= before.learners:
            raise Violation("learners first", who)
        if machine.member not in members.voters:
            raise Violation("hand over first", f"{who}: it would not be a voter itself")
        for address in before.all & members.all:
            is_other_node = before.node_ids.get(address) not in (None, members.node_ids.get(address))
            if address in before.voters:  # the first configuration of an old cluster has no ids
                is_other_node = self.identity(before, address) != self.identity(members, address)
            if is_other_node and address in members.voters:
                raise Violation("identity", f"{who}: another node would have the vote of {address}")

    def committed(self, index: int, term: int) -> None:
        """Called when an entry is committed."""
        self._terms.add(term)
        members = self._in_logs.get(index, {}).get(term)
        if members is not None:
            self._committed.append(members)

    def by_log(self, log: CachedLog, below: int = 1 << 62) -> MemberSet:
        """Return the configuration that a log puts in force: its last one, or else the one committed at the log's
        start."""
        start = log.start.index
        for index in sorted(self._in_logs, reverse=True):
            if index <= start:
                break
            if index < below and index <= log.last_index:
                members = self._in_logs[index].get(log.term_at(index) or 0)
                if members is not None:
                    return members
        return self._committed[bisect_right(self._committed, start, key=lambda members: members.index) - 1]

    def in_force(self, machine: Machine) -> None:
        """Check that a node uses the last configuration in its log, or a committed one with at least the same index. If
        the index is the same, the entry in the log is not committed, and will be cut off."""
        assert machine.node is not None
        engine = machine.node.engine
        members = engine.state.members
        if machine.node.newcomer is not None:
            return
        if members.index == 0 and members.node_ids and members != self._committed[0]:
            self._on_founding(machine, members)
        expected = self.by_log(engine.log)
        if members != expected and (members.index < expected.index or members not in self._committed):
            raise Violation(
                "configuration", f"{machine.address} goes by {members}; its log, or what is committed, says {expected}"
            )

    def _on_founding(self, machine: Machine, founders: MemberSet) -> None:
        """Called when new nodes have created a cluster. An earlier one must not have committed anything."""
        if self._terms:
            raise Violation("one cluster", f"{machine.address} has created a second cluster: {founders}")
        self._founders = dict(founders.node_ids)
        self._committed = [founders]

    def left(self, machine: Machine) -> None:
        """Called when a node has stopped because it considers itself removed."""
        if self.is_member(machine):
            raise Violation("removed", f"{machine.address} stopped, and is a member: {self.latest}")

    def done(self, change: Change) -> None:
        """Check a change that was reported as done."""
        if isinstance(change, AddMember):
            made = any(
                change.address in members.all and members.node_ids.get(change.address) == change.node_id
                for members in self._committed
            )
        else:
            made = not isinstance(change, RemoveMember) or any(
                change.address not in members.all for members in self._committed
            )
        if not made:
            raise Violation("changes", f"{change} is called done, and no committed configuration says so")
