"""Stops a node whose cluster was recovered elsewhere.

The cluster had lost its quorum, and a new one was created from one member's disk (see `storage.recovery` and
`node.cluster.supersede_notifier`).

Rules:

1. If a node has a leader, its cluster is alive and the recovery was a mistake. The node continues, and both sides log
   an error.
2. If a node has had no leader for `LEADERLESS_TIMEOUTS` election timeouts, and was repeatedly notified of the
   recovery during that time, it stops permanently, like a removed node. It first leaves a note in its directory, so
   that it is not started again.
3. Until then, a node that has had no leader since it started neither stands for election nor votes. Otherwise, if a
   majority of the old cluster restarted together, it would elect a leader. A node that has had a leader does vote,
   because its cluster may simply be between leaders.
4. A notice of the recovery is valid for `NOTICE_VALID` seconds, so the founder of the new cluster repeats it.
5. A node trusts the founder if the founder's old address and node id match a member that the node knows, or if the
   founder knew a newer configuration of the old cluster than the node's own.
"""

import logging
from math import inf
from typing import NoReturn

from replidict.errors import RemovedError, ReplidictError
from replidict.messages.client_messages import SupersedeRequest
from replidict.raft.elections import Elections
from replidict.raft.state import RaftState
from replidict.storage.directory import supersede

LEADERLESS_TIMEOUTS = 10
"""How many election timeouts a node waits for a leader before it stops (rule 2). In a running cluster, the leader
contacts a restarted node long before that."""

NOTICE_VALID = 5.0
"""How long a notice of the recovery is valid, in seconds (rule 4)."""


class Superseded:
    """Handles notices that this node's cluster was recovered elsewhere: it had lost its quorum, and one member, the
    *founder*, began a new cluster from its own disk. The nodes that are left of the old cluster must then stop."""

    def __init__(self, state: RaftState, elections: Elections) -> None:
        self._state = state
        self._elections = elections
        self._notified_at = -inf
        self._waiting_since = -inf  # since when this node has had a valid notice and no leader (rule 2)

    def on_notice(self, notice: SupersedeRequest) -> None:
        """Handle one of the notices that the founder of the new cluster keeps sending. The first case that applies
        decides what happens:

        - This node does not trust the founder: raise `ReplidictError` (rule 5).
        - It has had a leader within the last election timeout: log an error, and raise `ReplidictError` (rule 1).
        - It has had notices and no leader for `LEADERLESS_TIMEOUTS` election timeouts: stop for good, by raising
          `RemovedError`, or `StorageError` if the note in its directory can't be written (rule 2).
        - It has had no leader since it started: abstain from elections while the notice is valid (rule 3).
        - Otherwise, it may be between two leaders, and goes on as usual.
        """
        state = self._state
        now = state.clock()
        led_at = self._elections.led_at  # when this node last had a leader, or None if it has had none since it started
        timeout = state.options.election_timeout
        self._check_founder(notice)
        self._note_notice(now, led_at)
        self._elections.abstain(until=now + NOTICE_VALID)  # has no effect on a node that has had a leader
        has_leader = led_at is not None and now - led_at < timeout
        if has_leader:  # the old cluster is alive, so the recovery was a mistake
            text = self._describe_two_clusters(notice)
            state.log_throttle.log("recoveries", now, text, logging.ERROR)
            raise ReplidictError(text)
        has_waited_enough = now - self._waiting_since >= LEADERLESS_TIMEOUTS * timeout
        if has_waited_enough:
            self._stop(notice)
        if led_at is None:  # this node abstains, so it also abandons any election that it has begun
            self._elections.step_down(state.term)

    def _note_notice(self, now: float, led_at: float | None) -> None:
        """Record that a notice has arrived. The wait for a leader starts over if the previous notice has expired, or if
        this node has had a leader since the wait began."""
        last_notice_has_expired = now - self._notified_at >= NOTICE_VALID
        has_had_leader = led_at is not None and led_at >= self._waiting_since
        if last_notice_has_expired or has_had_leader:
            self._waiting_since = now
        self._notified_at = now

    def _stop(self, notice: SupersedeRequest) -> NoReturn:
        """Leave a note that keeps this node from being started again, and raise `RemovedError` (rule 2)."""
        state = self._state
        note = supersede(state.directory, notice.cluster_id, notice.successor, notice.founder, notice.at)
        raise RemovedError(
            f"{state.own_address} was left behind: it has stopped, and must not be opened any more. {note}"
        )

    def _describe_two_clusters(self, notice: SupersedeRequest) -> str:
        """Return the error for an operator who has recovered a cluster that was still alive."""
        state = self._state
        return (
            f"the node at {notice.founder} was recovered on {notice.at} from the cluster {notice.cluster_id}, and "
            f"created the cluster {notice.successor}. But the old cluster lives: {state.own_address} has a leader "
            "there. There are two clusters now, and neither gets the other's writes. To keep the old cluster, stop "
            f"{notice.founder}, and start it with an empty directory. If it has join=, first remove {notice.address} "
            "from the old cluster. Keep its present directory, which has the writes made to the new cluster, and move "
            "that cluster's folder out of the archive. To keep the new cluster, stop all nodes of the old one"
        )

    def _check_founder(self, notice: SupersedeRequest) -> None:
        """Raise `ReplidictError` unless the node that has recovered the cluster (the *founder*) was a member of it. An
        unknown founder is believed if it had a newer configuration, because it may have joined in that one."""
        state = self._state
        address = state.configurations.name_of(notice.node_id) or state.members.named(notice.address)
        known_id = state.node_id_of(address)
        is_member = address in state.members.all and (known_id is None or known_id == notice.node_id)
        knows_newer_members = notice.index > state.members.index
        is_same_cluster = notice.cluster_id == state.store.member.identity.cluster_id
        is_trusted = is_same_cluster and (is_member or knows_newer_members)
        if not is_trusted:
            raise ReplidictError(
                f"{notice.founder} claims to have recovered the cluster {notice.cluster_id} as its member "
                f"{notice.node_id} at {notice.address}. {state.own_address} knows no such member, and keeps running"
            )
