"""Invariants of the local history: it misses no entry, and replaying it gives the state."""

from collections import defaultdict

from replidict.errors import StorageError
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.storage.archive.files import Files, listing
from replidict.storage.archive.node_files import HISTORY, snapshots_of
from replidict.storage.archive.places import Folder
from replidict.storage.archive.replay import Replay
from replidict.storage.archive.sources import Contents
from replidict.testing.simulator.loop import Violation
lazy from tests.simulator.checked_cluster import Cluster
lazy from tests.simulator.checks.states import StateChecks
lazy from tests.simulator.machines import Machine

CATCHING_UP = 5.0
"""How long a node may take to close a gap in its history with a snapshot, in seconds."""


class HistoryChecks:
    """Records which entries each node has written to a segment."""

    def __init__(self, cluster: Cluster, states: StateChecks) -> None:
        self._cluster = cluster
        self._states = states
        self._in_segments: dict[str, set[int]] = defaultdict(set)  # by node id; includes segments that were pruned

    def started(self, machine: Machine) -> None:
        """From now on, check that the log keeps an entry until a segment has it, unless the node needs the room."""
        store = machine.node.store
        folder = machine.parts.history._folder
        in_segments = self._in_segments[machine.disk.node_id]
        write = folder.write
        compact = store._compact

        def write_segment(name: str, content: bytes) -> None:
            write(name, content)
            (segment,) = listing([name]).segments
            in_segments.update(range(segment.first, segment.last + 1))

        def compact_log(retain_bytes: int | None = None, *, spared_bytes: float = 0) -> bool:
            first = store.log.start.index + 1
            has_deleted = compact(retain_bytes, spared_bytes=spared_bytes)
            lost = set(range(first, store.log.start.index + 1)) - in_segments
            if lost and retain_bytes is None:
                raise Violation("history", f"{machine.address} deletes entry {min(lost)}, which no segment has")
            return has_deleted

        if self._cluster.options.snapshot_retain:
            folder.write = write_segment
            store._compact = compact_log

    def replays(self, machine: Machine) -> None:
        """Check that the history leads to the node's log, and that replaying it from each of its snapshots gives the
        states that the cluster had."""
        if not self._cluster.options.snapshot_retain:
            return
        loop = self._cluster.loop
        deadline = loop.now + CATCHING_UP
        while not _leads_to_log(machine):
            if loop.now >= deadline:
                start = machine.node.store.log.start.index
                raise Violation("replay", f"no history leads to the log of {machine.address}, which follows {start}")
            loop.run_until(loop.now + 0.25)
        if (history := _history_of(machine)) is None:
            return
        for base in history.snapshots:
            later = [each.index for each in history.snapshots if each.index > base.index]
            try:
                replay = Replay(history, base, DEFAULT_CODEC)
                replay.run(min([history.reach(base.index), *later]))
            except StorageError as error:
                raise Violation("replay", f"{machine.address}: {error}") from error
            if not self._states.has_seen(replay):
                raise Violation(
                    "replay",
                    f"the history of {machine.address} leads from {base.index} to a state at {replay.applied_index} "
                    "that no node had",
                )


def _history_of(machine: Machine) -> Contents | None:
    """Return the snapshots and segments that are in a node's directory, or None if there are none."""
    node_id = machine.disk.node_id
    prefix = f"{HISTORY}/{node_id}"
    segments = listing(f"{prefix}/{name}" for name in Folder(machine.directory / prefix).names()).segments
    files = Files(snapshots_of(machine.directory, [node_id]), segments)
    return Contents(Folder(machine.directory), files) if any(files) else None


def _leads_to_log(machine: Machine) -> bool:
    start = machine.node.store.log.start.index
    if start == 0:
        return True
    history = _history_of(machine)
    return history is not None and any(history.reach(base.index) >= start for base in history.snapshots)
