"""Lists the changes to some keys in an archive, by replaying all of it."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from functools import partial
from typing import Literal, NamedTuple

from replidict.errors import HistoryLost, StorageError
from replidict.fsm.outcomes import KeyChange, Removal
from replidict.fsm.values.codec import Codec
from replidict.fsm.values.equality import canonical_key
from replidict.runtime.progress import Progress, no_progress, share_of
from replidict.storage.archive.files import SnapshotFile
from replidict.storage.archive.replay import Replay, gap_after, history_lost
from replidict.storage.archive.sources import Contents


class StoredVersion(NamedTuple):
    """One change to an encoded key. `time` is None if it is unknown, and `value` if the key was removed."""

    key: bytes
    revision: int
    time: float | None
    kind: Literal["set", "delete", "expire"]
    value: bytes | None
    before: int | None
    """The last revision before the change that the archive has, or None."""


class KeyHistory:
    """Reports the changes to some keys, oldest first, beginning with the parts from before a restore."""

    def __init__(
        self, wanted: Callable[[Hashable], bool], report: Callable[[StoredVersion], None], codec: Codec
    ) -> None:
        """`wanted` is called with canonical keys."""
        self._wanted = wanted
        self._report = report
        self._codec = codec
        self._replay: Replay | None = None
        self.gaps: list[str] = []
        """Messages that say where changes may be missing."""

    def is_fully_labelled(self) -> bool:
        """Whether every value without a label is the built-in codec's."""
        return self._replay is not None and self._replay.is_fully_labelled()

    def read(self, source: Contents, progress: Progress = no_progress) -> None:
        """Report all changes. Raises `HistoryLost` or `StorageError`."""
        parts = [*source.earlier, source]
        for done, part in enumerate(parts):
            try:
                self._read_part(part, share_of(progress, done / len(parts), (done + 1) / len(parts)))
            except (HistoryLost, StorageError) as error:
                if part is source:
                    raise
                self.gaps.append(str(error))

    def _read_part(self, source: Contents, progress: Progress) -> None:
        """Replay one part of the archive. After each gap in its log, continue from the next snapshot."""
        bases: list[SnapshotFile] = []  # the first snapshot after each gap
        for base in source.snapshots:
            if not bases or base.index > source.reach(bases[-1].index):
                bases.append(base)
        reached = -1
        for done, base in enumerate(bases):
            if done:
                self.gaps += gap_after(source, reached)
            reached = source.reach(base.index)
            share = share_of(progress, done / len(bases), (done + 1) / len(bases))
            replay = self._jump_to(source, base, share)
            replay.run(reached, partial(self._report_entry, replay))
        if reached < source.last_index:
            raise history_lost(source, self._codec, "the latest changes")

    def _jump_to(self, source: Contents, base: SnapshotFile, progress: Progress) -> Replay:
        """Continue from a snapshot, and report how it differs from the state before the gap or the restore."""
        known = {}
        before = None
        if (old := self._replay) is not None:
            known = {key: (item.key, item.revision) for key, item in old.items.items() if self._wanted(key)}
            before = old.revision
            old.discard()
            self._replay = None
        replay = Replay(source, base, self._codec, progress)
        self._replay = replay
        found: list[StoredVersion] = []
        for key, item in replay.items.items():
            if not self._wanted(key):
                continue
            old_version = known.pop(key, None)
            if old_version != (item.key, item.revision):
                was_restored = before is not None and item.revision <= before
                revision = replay.revision if was_restored else item.revision
                found.append(StoredVersion(item.key, revision, None, "set", item.value, before))
        # The keys that are left in `known` are not in the snapshot.
        found += (StoredVersion(key, replay.revision, None, "delete", None, before) for key, _ in known.values())
        for version in sorted(found, key=lambda each: each.revision):
            self._report(version)
        return replay

    def _report_entry(self, replay: Replay) -> None:
        """Report the changes that the last entry has made. If a transaction writes a key twice, the last one counts."""
        seconds = None if replay.stamp is None else replay.stamp.time
        for part in replay.take_events():
            changes: Iterable[KeyChange] = (each for each in part if self._wanted(canonical_key(each.key)))
            if not isinstance(part, Removal):  # a `Removal` may be huge, and never repeats a key
                changes = {(each.revision, canonical_key(each.key)): each for each in changes}.values()
            for each in changes:
                kind = "delete" if each.kind == "clear" else each.kind
                self._report(StoredVersion(each.key, each.revision, seconds, kind, each.value, each.revision - 1))
