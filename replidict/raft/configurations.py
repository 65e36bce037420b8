"""The configurations in the log: the members, and which of them vote (thesis, chapter 4).

Rules:

1. A configuration is in force as soon as its entry is in the log, even if the entry is not committed yet. It stays in
   force until a later configuration replaces it or its entry is truncated (4.1).
2. Until a change is committed, a node still accepts messages from the members that the change removes: one of them
   may become the leader and truncate the change's entry (4.1).
3. A node keeps all configurations above the applied index: if the entry of one of them is truncated, the previous
   configuration is in force again. Of the configurations up to the applied index, a node keeps only the last one.
4. If another member reports a committed configuration, a node adopts it immediately, before its own log has the
   entry. Otherwise a node that was offline would look for the leader among former members. Such a configuration is
   never reverted.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Self

import msgspec

from replidict.addresses import named_among
from replidict.fsm import commands as cmd
from replidict.fsm.autopilot_state import AutopilotState, MemberChange
from replidict.fsm.commands import Configuration
from replidict.messages.member_names import with_id
from replidict.messages.peer_messages import Entry, MembersAre
from replidict.storage import schema


@dataclass(frozen=True)
class MemberSet:
    """The configuration in the entry at `index`: the addresses of the members, and their node ids if known. `readers`
    are the learners that are never promoted."""

    index: int
    voters: frozenset[str]
    learners: frozenset[str] = frozenset()
    readers: frozenset[str] = frozenset()
    node_ids: Mapping[str, str] = field(default_factory=dict)
    autopilot: AutopilotState | None = None

    @classmethod
    def of(cls, index: int, source: Configuration | MembersAre | schema.Members) -> Self:
        """Create a `MemberSet` from a log entry, a message or a record on disk."""
        voters = frozenset(source.voters)
        learners = frozenset(source.learners)
        readers = frozenset(source.readers)
        autopilot = cmd.autopilot_of(source) if isinstance(source, Configuration) else source.autopilot
        return cls(index, voters, learners, readers, dict(source.node_ids), autopilot)

    @cached_property
    def promotable(self) -> frozenset[str]:
        """The learners that become voters once they have caught up."""
        return self.learners - self.readers - self.standbys

    @cached_property
    def standbys(self) -> frozenset[str]:
        """The learners that become voters only when the cluster needs one (see `raft.policy.autopilot`)."""
        if self.autopilot is None:
            return frozenset()
        return self.learners - self.readers

    @property
    def changes(self) -> tuple[MemberChange, ...]:
        """The most recent automatic changes, oldest first."""
        if self.autopilot is None:
            return ()
        return tuple(self.autopilot.changes)

    @cached_property
    def all(self) -> frozenset[str]:
        """All members, learners included."""
        return self.voters | self.learners

    def named(self, address: str) -> str:
        """Return `address` as the configuration spells it, or unchanged if no member has this address."""
        return named_among(self.all, address)

    @cached_property
    def identities(self) -> dict[str, str]:
        """The known node ids by name, including those of forgotten members."""
        node_ids = {}
        if self.autopilot is not None:
            node_ids = {member.address: member.node_id for member in self.autopilot.forgotten}
        node_ids.update(self.node_ids)
        return node_ids

    def is_majority(self, addresses: Iterable[str]) -> bool:
        """Whether `addresses` include more than half of the voters."""
        return len(self.voters.intersection(addresses)) * 2 > len(self.voters)

    def has_other_node(self, name: str, node_id: str) -> bool:
        """Whether the member with this name is known to be another node than the one with this id."""
        return self.node_ids.get(name, node_id) != node_id

    def has_forgotten(self, node_id: str) -> bool:
        """Whether the node with this id was removed only because it was silent, so that it may come back."""
        return self.autopilot is not None and self.autopilot.find_forgotten(node_id) is not None

    def promoted(self, address: str) -> Self:
        """Return this configuration with a learner turned into a voter."""
        return replace(self, voters=self.voters | {address}, learners=self.learners - {address})

    def demoted(self, address: str) -> Self:
        """Return this configuration with a voter turned into a learner."""
        return replace(self, voters=self.voters - {address}, learners=self.learners | {address})

    def replaced(self, name: str, node_id: str) -> Self:
        """Return this configuration with another node in a member's place. That node is a learner, because it lacks the
        member's votes and entries."""
        return replace(self.demoted(name), node_ids={**self.node_ids, name: node_id})

    def without(self, address: str) -> Self:
        """Return this configuration without any record of the node at `address`."""
        return replace(
            self,
            voters=self.voters - {address},
            learners=self.learners - {address},
            readers=self.readers - {address},
            node_ids={other: node_id for other, node_id in self.node_ids.items() if other != address},
            autopilot=None if self.autopilot is None else self.autopilot.without(address),
        )

    def with_name_freed(self, name: str, node_id: str | None) -> Self:
        """Return a copy of this configuration in which `name` is free for the joining node `node_id`.

        Only the list of forgotten members changes: those that were removed for being silent, and may come back. The
        joining node is taken off that list. Another node on it that has `name` is renamed.
        """
        if self.autopilot is None:  # only a cluster that uses `discover` has forgotten members
            return self
        forgotten = []
        for member in self.autopilot.forgotten:
            if member.node_id == node_id:
                continue  # this is the node that joins
            if member.address == name:
                new_name = with_id(name, member.node_id)
                forgotten.append(msgspec.structs.replace(member, address=new_name))
            else:
                forgotten.append(member)
        autopilot = msgspec.structs.replace(self.autopilot, forgotten=forgotten)
        return replace(self, autopilot=autopilot)

    def configuration(self) -> Configuration:
        """Return this configuration as a command for the log."""
        voters = sorted(self.voters)
        learners = sorted(self.learners)
        node_ids = dict(self.node_ids)
        readers = sorted(self.readers)
        if self.autopilot is None:  # the cluster doesn't use `discover`
            return Configuration(voters, learners, node_ids, readers)
        return cmd.AutopilotConfiguration(voters, learners, node_ids, readers, autopilot=self.autopilot)

    def stored(self) -> schema.Members:
        """Return this configuration as a record for the disk."""
        return schema.Members.of(self.index, self.configuration())


class Configurations:
    """The configurations in the log, oldest first; the last one is in force.

    The first one is always committed: it was applied, or adopted from another member. The others may be truncated.
    """

    def __init__(self, applied: MemberSet, entries: Iterable[Entry] = ()) -> None:
        """Start with the applied configuration, and add any configurations found in `entries`."""
        self._known = [applied]
        self.current = applied
        """The configuration in force."""
        self.note(entries)

    @property
    def addresses(self) -> frozenset[str]:
        """The addresses of all members in any of these configurations. This node accepts their messages (rule 2)."""
        return frozenset(address for members in self._known for address in members.all)

    def identity(self, address: str) -> str | None:
        """Return the id of the node at this address, according to the latest configuration in which it is a member. If
        it is a member of none, the one in force may still list its id. Returns None if the id is unknown."""
        for members in reversed(self._known):
            if address in members.all:
                return members.node_ids.get(address)
        return self.current.node_ids.get(address)

    def name_of(self, node_id: str) -> str | None:
        """Return the name of the member with this id, or None if there is none whose messages this node accepts."""
        for members in reversed(self._known):
            for name, known_id in members.node_ids.items():
                if known_id == node_id:
                    if self.identity(name) != node_id:
                        return None  # a later configuration has given the name to another node
                    return name
        return None

    def own_name(self, node_id: str) -> str | None:
        """Return the latest name of the node with this id, or None if it has none. Unlike `name_of`, this also finds a
        member that was removed for being silent (a forgotten one), so that such a node still knows its own name."""
        for members in reversed(self._known):
            for name, known_id in members.identities.items():
                if known_id == node_id:
                    return name
        return None

    def committed(self, commit_index: int) -> MemberSet:
        """The last configuration known to be committed."""
        for members in reversed(self._known):
            if members.index <= commit_index:
                return members
        return self._known[0]  # it was adopted from another member, before this node's log had its entry

    def note(self, entries: Iterable[Entry]) -> bool:
        """Put the configurations in new log entries in force, committed or not. Returns whether any was new."""
        count_before = len(self._known)
        for entry in entries:
            # Skip the entry if this node has already adopted that configuration or a later one (rule 4).
            if cmd.is_configuration(entry.command) and entry.index > self.current.index:
                configuration = cmd.decode_at(entry.index, entry.command)
                if isinstance(configuration, Configuration):
                    self.current = MemberSet.of(entry.index, configuration)
                    self._known.append(self.current)
        return len(self._known) != count_before

    def cut(self, index: int) -> bool:
        """Drop the configurations at `index` and above, whose entries were truncated, so that the last remaining one
        is in force again. Returns whether any was dropped."""
        applied, *later = self._known  # the first one is committed, so it is never dropped
        kept = [members for members in later if members.index < index]
        self._known = [applied, *kept]
        self.current = self._known[-1]
        return len(kept) < len(later)

    def adopt(self, committed: MemberSet, commit_index: int) -> bool:
        """Adopt a configuration that another member knows to be committed, in place of all older ones (rule 4).

        Returns False, and changes nothing, unless it is newer than what this node's own `commit_index` has committed.
        """
        if committed.index <= self.committed(commit_index).index:
            return False
        later = [members for members in self._known if members.index > committed.index]
        self._known = [committed, *later]
        self.current = self._known[-1]
        return True

    def holds(self, members: MemberSet) -> bool:
        """Whether `members` is one of these configurations."""
        return members in self._known

    def applied(self, index: int) -> MemberSet | None:
        """Drop the configurations that are obsolete now that all entries up to `index` are applied.

        Returns the newly applied configuration, or None if the applied one has not changed.
        """
        if len(self._known) == 1:
            return None  # the usual case: no change is in progress
        applied = self.committed(index)
        if applied is self._known[0]:
            return None
        position = self._known.index(applied)
        del self._known[:position]
        return applied
