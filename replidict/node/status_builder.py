"""Builds a member's `Status` from the parts of its node."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from replidict.errors import RemovedError
from replidict.fsm.size.total import size_of
from replidict.local_copy.dict_copy import DictCopy
from replidict.node.feature_level import FeatureLevel
from replidict.node.repair.running import LastRepair
from replidict.options import NO_NETWORK
from replidict.raft.engine import Engine
from replidict.raft.roster import REPORTED_FOR
from replidict.status import Status
from replidict.storage.scrubber import Scrubber


class OtherClusters:
    """The addresses at which a node has recently found a second cluster, for `Status.other_cluster`."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._reported_until: dict[str, float] = {}  # other threads read this dict, so it is replaced, never changed

    def current(self) -> set[str]:
        """Return the addresses that are still reported. Any thread may call this."""
        now = self._clock()
        return {address for address, until in self._reported_until.items() if now < until}

    def note(self, found: Iterable[str], asked: Iterable[str] = ()) -> None:
        """Add the addresses in `found`, and drop the others that were `asked`. Only the node's thread may call this."""
        remaining = {address: self._reported_until[address] for address in self.current().difference(asked)}
        self._reported_until = remaining | dict.fromkeys(found, self._clock() + REPORTED_FOR)


@dataclass(eq=False, repr=False)
class StatusBuilder:
    """Reads the parts of a node, and changes none of them. Any thread may use it."""

    _copy: DictCopy
    _engine: Engine
    _feature_level: FeatureLevel
    _scrubber: Scrubber
    _last_repair: LastRepair
    _other_clusters: OtherClusters
    _archive_lag: Callable[[], float | None]

    def build(self, waiting_for: str | None) -> Status:
        """Return the member's status, without the fields that every kind of copy fills in, such as `read_only`."""
        engine = self._engine
        store = engine.store
        machine = self._copy.machine
        members = engine.state.members
        stopped = self._copy.failure is not None
        peers = list(engine.peers.values())
        addresses = engine.state.shown()

        def leader_address(name: str | None) -> str | None:
            """Return the address of a leader. A stopped node knows of none."""
            return None if stopped or name is None else addresses.get(name, name)

        def addresses_of(names: Iterable[str]) -> tuple[str, ...]:
            return tuple(sorted(addresses.get(name, name) for name in names))

        digest_index, digest = machine.digested
        scrubbed_at = self._scrubber.ended
        now = engine.clock()
        zones = engine.autopilot.zones()
        voter_zones = [zone for name, zone in zones.items() if name in members.voters]
        other_cluster = self._other_clusters.current()
        other_cluster.update(addresses_of(engine.roster.other_histories()))
        return Status(
            address=None if engine.address == NO_NETWORK else engine.address,
            node_id=store.member.identity.node_id,
            cluster_id=store.member.identity.cluster_id,
            role=self._role(),
            is_leader=engine.state.is_leader and not stopped,
            leader=leader_address(engine.state.leader),
            term=engine.state.term,
            commit_index=engine.state.commit_index,
            applied_index=engine.state.last_applied,
            revision=machine.shown_revision,
            keys=len(machine.items),
            dict_bytes=size_of(machine),
            max_dict_bytes=machine.max_bytes,
            peers=addresses_of(peer.address for peer in peers),
            connected=addresses_of(peer.address for peer in peers if peer.connected),
            log_entries=len(store.log),
            log_bytes=store.log.bytes,
            feature_level=self._feature_level.current,
            level_waits_for=self._feature_level.waits_for,
            watchers=self._copy.history.watchers,
            leases=len(machine.coordination.leases.open),
            locks=machine.coordination.locks.holders,
            waiting=machine.coordination.locks.waiters,
            expired=machine.coordination.expired,
            digest=digest.hex(),
            digest_index=digest_index,
            differing=len(engine.digest_comparison.differing),
            scrub_passes=self._scrubber.passes,
            scrub_bytes=self._scrubber.bytes,
            scrub_age=None if scrubbed_at is None else now - scrubbed_at,
            room_bytes=store.file.space.room,
            entries_deleted=store.log.deleted_entries,
            entries_resent=engine.replication.entries_resent,
            certificate_ends=engine.transport.certificate_ends,
            gil_wait=self._copy.gil.wait,
            unreachable_leader=leader_address(engine.links.unreachable_leader()),
            disk_wait=engine.handover.commits.median,
            leader_priority=engine.handover.priority,
            voter_count=None if members.autopilot is None else members.autopilot.voter_count,
            standbys=addresses_of(members.standbys),
            member_changes=engine.state.changes(),
            zone=engine.autopilot.zone or None,
            voter_zones=tuple(sorted(voter_zones)),
            waiting_for=waiting_for,
            repaired_at=self._last_repair.at,
            failure_tolerance=0 if stopped else engine.failure_tolerance.current(),
            archive_lag=self._archive_lag(),
            other_cluster=tuple(sorted(other_cluster)),
        )

    def _role(self) -> Any:
        """Return `Status.role`. A node that was displaced by another one, or forgotten, counts as a learner."""
        state = self._engine.state
        if isinstance(self._copy.failure, RemovedError):
            return "removed"
        if self._copy.failure is not None:
            return "stopped"
        members = state.members
        if state.address in members.learners or state.is_displaced or members.has_forgotten(state.node_id):
            return "learner"
        return state.role.value
