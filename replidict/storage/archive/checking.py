"""Checks that an archive can be restored, by reading every file and replaying the latest state."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from replidict.errors import HistoryLost, StorageError
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.runtime.progress import Progress, share_of
from replidict.storage.archive.replay import Replay, gap_after, has_vanished, state_at
from replidict.storage.archive.sources import BEGINNING, Contents


class CheckedArchive(NamedTuple):
    """What a check has found in the latest part of an archive."""

    source: Contents
    latest: Replay | None
    """The state that `restore` would give, or None if that fails."""
    damage: list[str]
    gaps: list[str]
    """The ranges of the log that are missing. An outage leaves such a gap, so that alone is not damage."""


def check_archive(source: Contents, progress: Progress) -> CheckedArchive:
    """Check an archive. Raises `StorageError` only if a file is pruned meanwhile; `read_archive` then retries."""
    damage = [f"{source.place}/{file.name} is damaged" for file in source.unreadable]
    loads = [partial(source.load, file) for file in source.snapshots if file is not BEGINNING]
    reads = [partial(source.read, file) for file in source.segments]
    checks = loads + reads
    for done, check in enumerate(checks, 1):
        with _collecting_damage(damage):
            check()
        progress(done / len(checks) / 2)  # the replay below is the other half
    latest = None
    with _collecting_damage(damage):
        source.refuse_overlap()
        latest = state_at(source, None, DEFAULT_CODEC, share_of(progress, 0.5, 1))
    replayable_ends = sorted({source.reach(file.index) for file in source.snapshots})
    gaps = [gap for end in replayable_ends for gap in gap_after(source, end)]
    return CheckedArchive(source, latest, damage, gaps)


@contextmanager
def _collecting_damage(damage: list[str]) -> Iterator[None]:
    """Catch the block's error, and add its message to `damage`, in place of any shorter one about the same file."""
    try:
        yield
    except (HistoryLost, StorageError) as error:
        if has_vanished(error):
            raise
        damage[:] = [message for message in damage if message not in str(error)]
        damage.append(str(error))
