"""Invariants of elections (Raft, figure 3; thesis 4 and 6.4.1)."""

from replidict.messages.peer_messages import Message
from replidict.storage import schema
from replidict.testing.simulator.loop import Violation
from tests.simulator.disk import disk_of
lazy from tests.simulator.checked_cluster import Cluster
lazy from tests.simulator.checks.logs import LogChecks
lazy from tests.simulator.checks.members import MemberChecks
lazy from tests.simulator.machines import Machine


class ElectionChecks:
    """Records all votes and leaders."""

    def __init__(self, cluster: Cluster, members: MemberChecks, logs: LogChecks) -> None:
        self._cluster = cluster
        self._members = members
        self._logs = logs
        self._leaders: dict[int, tuple[str, str]] = {}  # term -> (address, node id)
        self._sent: dict[tuple[int, str], str] = {}  # (term, voter's node id) -> candidate, in the vote that was sent
        self._stored: dict[tuple[int, str], str] = {}  # the same for the vote on the voter's disk
        self.leaders_seen = 0

    def leader(self, machine: Machine, term: int) -> None:
        """Check that no other node leads the same term."""
        it = machine.address, machine.disk.node_id
        known = self._leaders.setdefault(term, it)
        if known != it:
            raise Violation("election safety", f"{known} and {it} both lead term {term}")

    def leads(self, machine: Machine, term: int) -> None:
        self.leader(machine, term)
        self.leaders_seen += 1
        self._cluster.trace.note(machine.address, "leads", term)
        assert machine.node is not None
        members = machine.node.engine.state.members
        voters = []
        for address in sorted(members.voters):
            vote = term, self._members.identity(members, address)
            # The candidate's own vote is on its disk before it requests others. Another voter's vote may already have
            # been replaced on disk by a later one.
            if machine.member in (self._stored.get(vote), self._sent.get(vote)):
                voters.append(address)
        if not members.is_majority(voters):
            raise Violation(
                "votes",
                f"{machine.address} leads term {term} by the votes of {voters}, out of {sorted(members.voters)}",
            )
        self._logs.complete(machine, term)
        for other in self._cluster.machines.values():
            if other is machine or other.node is None or not other.node.engine.state.is_leader:
                continue
            left = other.node.engine.read_index.lease_until - other.clock()
            if other.node.engine.state.term < term and left > 0:
                raise Violation(
                    "lease",
                    f"{machine.address} leads term {term} while {other.address} holds a lease of term "
                    f"{other.node.engine.state.term} for {left:.3f} s",
                )

    def stands(self, machine: Machine) -> None:
        """Check that a node which asks for votes doesn't count itself as another node that has its name."""
        assert machine.node is not None
        members = machine.node.engine.state.members
        if machine.member in members.voters and self._members.identity(members, machine.member) != machine.disk.node_id:
            raise Violation("one vote", f"{machine.address} stands with the vote of another node: {members}")

    def vote_stored(self, machine: Machine, vote: schema.Vote) -> None:
        """Called just before a vote is committed on a node's disk."""
        known = disk_of(machine).shadow.vote
        address = machine.address
        if vote.term < known.term:
            raise Violation("terms", f"{address}: the term on disk goes back from {known} to {vote}")
        if vote.term == known.term and known.voted_for is not None and vote.voted_for != known.voted_for:
            raise Violation("one vote", f"{address}: the vote on disk changes from {known} to {vote}")
        if vote.voted_for is not None:
            self._stored[vote.term, machine.disk.node_id] = vote.voted_for

    def vote_sent(self, machine: Machine, term: int, candidate: str) -> None:
        stored = disk_of(machine).shadow.vote
        # A later term on disk is fine, too, because the node then never votes in the earlier one again.
        if stored.term < term or (stored.term == term and stored.voted_for != candidate):
            raise Violation(
                "durability", f"{machine.address} votes for {candidate} in term {term}; on its disk: {stored}"
            )
        known = self._sent.setdefault((term, machine.disk.node_id), candidate)
        if known != candidate:
            raise Violation("one vote", f"{machine.address} votes for {known} and {candidate} in term {term}")

    def term_stored(self, machine: Machine, message: Message) -> None:
        stored = disk_of(machine).shadow.vote
        if stored.term < message.term:
            raise Violation("durability", f"{machine.address} tells of term {message.term}; on its disk: {stored}")
