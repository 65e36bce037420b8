"""Holds back the writes of a restored or recovered cluster until a majority of its nodes has joined it.

Such a cluster begins with one voter. If that node confirmed writes, they would be on one disk, and the old cluster's
nodes could still come back as a majority, and confirm other writes.

Rules:

1. The rule binds only a node with `peers=` or `discover=`. Without them, the node runs alone.
2. With `discover=`, the majority is that of the cluster's `voter_count`. With `peers=`, it is that of the members that
   want a vote, which at first are the listed nodes. So members that are removed or made read replicas don't count.
3. The wait is stored, and ends for good with the first committed configuration that has a second voter. By rule 6, a
   majority has then caught up, or the first node was told to run alone. The others can't tell which, so if they waited
   for more voters, one of them would hold all writes once it leads.
4. A node that joins during the wait takes part in it, because it may become the leader before the wait ends.
5. The leader holds the commands of all programs, but appends its own. A program's first command requests a session, so
   its writes are not even sent, and raise `NotCommitted`.
6. No learner is promoted until a majority has caught up. So the first node can still run alone if too few others come.
"""

from replidict.node.environment import MemberSettings
from replidict.raft.engine import Engine


class FirstMajority:
    """Keeps `RaftState.voters_needed` up to date, and holds or releases the programs' commands to match."""

    def __init__(self, engine: Engine, settings: MemberSettings) -> None:
        self._state = engine.state
        self._forwarding = engine.forwarding
        self._member = engine.state.store.member
        self._settings = settings
        if settings.finds_others and self._member.is_newly_restored:
            self._member.set_awaits_voters(True)
        self.expects_peers = bool(settings.given_peers) and self._member.pins.awaits_voters
        """Whether this node was restored or recovered, and has yet to add the addresses of `peers=` as members."""
        self.step()

    def step(self) -> None:
        """End the wait if it is over. Until then, hold the commands if the node has `peers=` or `discover=`."""
        if not self._member.pins.awaits_voters:
            return
        state = self._state
        members = state.committed_members
        if len(members.all) > 1:
            self.expects_peers = False
        majority = self._count_wanted() // 2 + 1
        # A node without `peers=` or `discover=` may get its argument back later, and must then wait again.
        needs_no_others = majority == 1 and self._settings.finds_others
        if len(members.voters) > 1 or needs_no_others:
            self._member.set_awaits_voters(False)
            state.voters_needed = 0
            self._forwarding.release()
        elif self._settings.finds_others:
            state.voters_needed = majority
            self._forwarding.hold()

    def _count_wanted(self) -> int:
        """Return how many voters the cluster is meant to have (rule 2)."""
        members = self._state.committed_members
        if self.expects_peers:  # the addresses of `peers=` are not members yet
            return len(self._settings.given_peers)
        if members.autopilot is not None:  # the cluster uses `discover=`
            return members.autopilot.voter_count
        return self._settings.voter_count or len(members.voters | members.promotable)

    @property
    def waiting_for(self) -> str | None:
        """What the cluster is waiting for, worded for `Status.waiting_for`, or None. Thread-safe."""
        needed = self._state.voters_needed
        if not needed:
            return None
        argument = "discover= (--discover)" if self._settings.voter_count else "peers= (--peer)"
        return (
            f"more nodes, because its dict was restored or recovered, and takes no write until {needed} nodes have it. "
            f"Start the others with empty directories. To run the restored node alone, start it without {argument}"
        )
