"""Rebuilds an earlier state of a dict from an archive, with the ordinary state machine.

Rules:

1. A replay starts from the newest snapshot that is not too new, and never crosses a gap in the log.
2. The state at a revision is the one just before the next revision begins, even in the middle of a log entry. So it
   includes what was changed since without a revision, such as a ttl or the attempts of a job.
3. The state at a time ends before the first write that may be later (see `stamps`). If the archive can't tell when the
   writes before that were made, there is no such state.
4. A state from before the latest part began comes from the latest of the earlier parts that has it.
5. Stamps from a wrong clock are dated by those around them (see `timeline`). If a time is still ambiguous, it means its
   first occurrence. That state can be read, but nothing may be reverted or restored to it.
"""

import datetime as dt
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import NoReturn, override

from replidict.errors import EntryFailed, HistoryLost, StorageError, raise_copy
from replidict.fsm import commands as cmd
from replidict.fsm.access.guard import TokenGuard
from replidict.fsm.digest import NoDigest
from replidict.fsm.outcomes import Changes
from replidict.fsm.queue_operations import adopt_new
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import Codec
from replidict.fsm.values.equality import canonical_key
from replidict.messages.peer_messages import Entry
from replidict.runtime.logging_thread import Logger
from replidict.runtime.progress import Progress, no_progress, share_of
from replidict.runtime.wall_times import TOLERANCE, is_impossible
from replidict.storage.archive import value_file
from replidict.storage.archive.files import Owner, SnapshotFile, local_time
from replidict.storage.archive.sources import BEGINNING, Contents, identity_in, open_source
from replidict.storage.archive.stamps import Stamp, stamp_of
from replidict.storage.archive.timeline import Stamped, ends_at, segments_around
from replidict.text import brief, counted

logger = Logger(__name__)


type When = int | dt.datetime | None

TRIES = 5
"""How often a read is attempted if files disappear during it, because they are being merged or pruned."""

_NEVER = 2**63 - 1


def has_vanished(error: Exception) -> bool:
    """Whether a read has failed because a file was deleted after it was listed."""
    return isinstance(error.__cause__, FileNotFoundError)


def read_archive[T](location: str | os.PathLike[str], read: Callable[[Contents], T]) -> T:
    """Call `read` with the current contents of an archive. Retry if a file is deleted while it is being read."""
    for _ in range(TRIES - 1):
        try:
            return read(open_source(location))
        except StorageError as error:
            if not has_vanished(error):
                raise
    return read(open_source(location))


# -- the state machine ------------------------------------------------------------------------------------------------


class _AtLimit(BaseException):
    """Interrupts a log entry. It is no `Exception`, because the state machine would take that for a failure."""


class Replay(StateMachine):
    """A state machine that starts from a snapshot, and can stop at any revision."""

    def __init__(
        self, source: Contents, base: SnapshotFile, codec: Codec, progress: Progress = no_progress, limit: int = _NEVER
    ) -> None:
        """Load the snapshot `base` from `source`. The replay will stop after the revision `limit`. Raises
        `StorageError` if the snapshot can't be read."""
        self._limit = limit
        self._revision = 0
        super().__init__(codec, _NEVER)
        loading_share = 0 if base is BEGINNING else 0.5  # loading a snapshot counts as half of the progress
        self.source = source
        self._report_progress = share_of(progress, loading_share, 1)
        try:
            state, self.term = source.load(base, share_of(progress, 0, loading_share))
        except StorageError as error:
            raise StorageError(f"{error}. {_advice_without(source, base)}") from error.__cause__
        self.restore(state)
        self._digest = NoDigest()
        self.stamp: Stamp | None = None
        """The stamp that belongs to the entry that was applied last, if it is known."""
        self._now = time.time()
        self._latest_trusted_time: float = 0 if is_impossible(base.time, self._now) else base.time
        self.epoch = (self._latest_trusted_time or self._now) - self.coordination.clock.now / 1000
        """The wall time at which the cluster's clock would have shown 0, for its deadlines."""
        self.ambiguity: HistoryLost | None = None
        """Names the revisions to choose from, if the time that was asked for may also mean another state."""
        self.highest_revision = 0
        """The highest revision that the names of the archive's snapshots show, also after this state."""
        self._base = base
        self._values = value_file.ValueFile()
        self.rose_at: int | None = None
        """The index of the first entry since the last write that raised the feature level, or None."""
        self._written_at: float | None = None  # when the last revision was made

    def describe(self) -> str:
        """Say which revision and cluster this state belongs to, and when it was written."""
        when = "its time is unknown" if self._revision else "the empty dict"
        if self._written_at is not None:
            when = f"written at {local_time(self._written_at)}"
        elif self._base.time and self._revision == self._base.revision:
            when = f"as saved at {local_time(self._base.time)}"
        elif self._base.time:
            when = f"written after a snapshot of {local_time(self._base.time)}"
        return describe_state(self._revision, self.source.owner.cluster_id, when)

    def refuse_if_ambiguous(self) -> None:
        """Raise `HistoryLost` if the requested time may also mean another state. Call this before replacing data."""
        if self.ambiguity is not None:
            raise_copy(self.ambiguity)

    def refuse_as_latest(self, why: str) -> NoReturn:
        """Discard this state, and raise a `StorageError` that says how to get it although it may lack writes."""
        keys = len(self.items)
        self.discard()
        raise StorageError(
            f"{why}. Because of that, the last state that can be saved is {self.describe()}, with "
            f"{counted(keys, 'key')}. Any later writes are missing from it. If no other member, archive or backup has "
            f"more, repeat this with --at {self.revision}, or give that revision in Python"
        )

    def before_rise(self) -> Replay:
        """Return this revision as it was before the feature level rose, so that the previous release can open it."""
        return self if self.rose_at is None else self.before(self.rose_at)

    def before(self, index: int) -> Replay:
        """Discard this state, and return the one just before a log entry."""
        self.discard()
        earlier = Replay(self.source, self._base, self._codec)
        earlier.run(index - 1)
        return earlier

    def discard(self) -> None:
        """Free the keys now. A state machine has reference cycles, so they would stay until the next collection."""
        self.items.clear()

    @property
    def is_at_end(self) -> bool:
        """Whether the archive has no later entry."""
        return self.applied_index == self.source.last_index

    @property
    @override
    def revision(self) -> int:
        return self._revision

    @revision.setter
    def revision(self, revision: int) -> None:
        if revision > self._limit:  # every operation raises the revision before it changes a key
            raise _AtLimit
        self._revision = revision

    @override
    def _put_all(self, operations: list[cmd.Operation]) -> list[cmd.Result] | None:
        return None if self._revision + len(operations) > self._limit else super()._put_all(operations)

    @override
    def _perform(self, operation: cmd.Operation, checks: TokenGuard | None = None) -> cmd.Result:
        if self._revision == self._limit and type(operation) is cmd.FinishJob:
            raise _AtLimit  # `FinishJob` removes its job before it raises the revision, so stop it here
        return super()._perform(operation, checks)

    @override
    def _advice_after_failure(self) -> str:
        return (
            f"The last revision before it is {self.settled}. If no node has got past this entry, that revision has "
            f"every acknowledged write: restore it with --at {self.settled}, or give that revision in Python"
        )

    def run(self, last: int, after_entry: Callable[[], None] | None = None) -> None:
        """Apply the log up to the index `last`, or until the last revision is complete. Raises `StorageError`."""
        first = self.applied_index
        with suppress(_AtLimit):
            for entries in self._segments(last):
                for entry in entries:
                    self._apply_entry(entry)
                    if after_entry is not None:
                        after_entry()
                self._move_to_file(self.take_changes())
                self.take_events()  # drop them, or they would pile up in memory
                self._report_progress((self.applied_index - first) / (last - first))
        if self.coordination.queues.series:
            adopt_new(self, self._changes.rows)  # `_AtLimit` may have interrupted a batch before it did this
        self.settled = self._revision
        self.take_changes()  # nobody needs the remaining changes and events, so drop them
        self.take_events()
        self.source.check_owner(Owner(identity_in(self.system_rows)), f"the first segment of {self.source.name}")
        self._report_progress(1.0)

    def _move_to_file(self, changes: Changes) -> None:
        """Move the new values out of memory, if the state is large."""
        if self.item_bytes <= value_file.MEMORY_BYTES:
            return
        keys = {canonical_key(row.key) for row in changes.rows if len(row.value or b"") >= value_file.SMALLEST}
        for key in keys:
            if (item := self.items.get(key)) is None:  # it was removed again
                continue
            if self.quotas:  # a quota's eviction order would otherwise keep the old item in memory
                self.quotas.before_change(key, item)
            self.items[key] = self._values.make_item(item.stored_key, item.value, item.revision, item.position)
        if self.quotas:
            self.quotas.settle(self.items)

    def _segments(self, last: int) -> Iterator[list[Entry]]:
        """Yield the entries up to `last`, a segment at a time. An error says which revisions can still be read."""
        try:
            yield from self.source.entries(self.applied_index, last)
        except StorageError as error:
            later = [file.revision for file in self.source.snapshots if file.index > self.applied_index]
            more = f", and again from revision {later[0]} on" if later else ""
            raise StorageError(
                f"{error}. The archive can be read up to revision {self._revision}{more}"
            ) from error.__cause__

    def _apply_entry(self, entry: Entry) -> None:
        """Apply one log entry. Also track when the last revision was written, and where the feature level last rose."""
        if (stamp := stamp_of(entry.command)) is not None:
            self._note_stamp(stamp)
        old_revision = self._revision
        old_level = self.level
        try:
            self.apply(entry.index, entry.command)
        finally:  # reaching the requested revision raises `_AtLimit`, perhaps in the middle of the entry
            has_new_revision = self._revision != old_revision
            if has_new_revision and self.stamp is not None:
                self._written_at = self.stamp.time
            is_write = cmd.changes_state(entry.command) and not cmd.is_tick(entry.command)
            # If no write has followed a rise of the level, the same data also exists at the old level, which the
            # previous release can open. `before_rise` goes back there. The first rise of a new cluster doesn't count.
            if has_new_revision or (is_write and self._limit == _NEVER):
                self.rose_at = None
            elif self.level > old_level > 1 and self.rose_at is None:
                self.rose_at = entry.index
        self.term = entry.term

    def _note_stamp(self, stamp: Stamp) -> None:
        """Remember the stamp, and derive `epoch` from it unless its clock was wrong. With a wrong `epoch`, keys could
        seem to have expired, and a revert would leave them out."""
        self.stamp = stamp
        is_in_order = stamp.time >= self._latest_trusted_time - TOLERANCE
        if is_in_order and not is_impossible(stamp.time, self._now):
            self._latest_trusted_time = max(self._latest_trusted_time, stamp.time)
            self.epoch = stamp.time - stamp.cluster_ms / 1000


def describe_state(revision: int, cluster_id: str, when: str) -> str:
    """Describe a state for the user who is about to restore it or revert to it."""
    return f"revision {revision} of the cluster {cluster_id or '(unknown)'}, {when}"


def _advice_without(source: Contents, base: SnapshotFile) -> str:
    """Return advice on how to do without a snapshot that can't be read."""
    others = ", ".join(str(file.revision) for file in source.snapshots if file is not base)
    if not others:
        return "There is no other snapshot"
    return f"Move it away, so that a replay starts from another revision: {others}"


# -- states -----------------------------------------------------------------------------------------------------------


def check_when(when: object) -> None:
    """Raise `TypeError` or `ValueError` unless `when` is a revision, an aware `datetime`, or None."""
    if isinstance(when, dt.datetime):
        if when.utcoffset() is None:
            raise ValueError(f"{when} has no time zone: use datetime.now(UTC), or astimezone() for the local one")
    elif when is not None and (not isinstance(when, int) or isinstance(when, bool)):
        raise TypeError(f"{brief(when)} is neither a revision nor a datetime")
    elif when is not None and when < 0:
        raise ValueError(f"{when} is not a revision: revisions begin at 0")


def state_at(source: Contents, when: When, codec: Codec, progress: Progress = no_progress) -> Replay:
    """Return the state at a revision, at a time, or at the end. Raises `HistoryLost` or `StorageError`."""
    if isinstance(when, dt.datetime) and when.timestamp() > max(time.time(), source.written) + 60:
        logger.warning("%s is in the future, so the latest state of %s is used. Check its time zone", when, source.name)
    source.warn_of_overlap()
    replay = _state_in_any_part(source, when, codec, progress)
    replay.highest_revision = max((file.revision for file in source.snapshots), default=0)
    return replay


def _state_in_any_part(source: Contents, when: When, codec: Codec, progress: Progress) -> Replay:
    """Look for a state in the latest part of the archive, and then in those from before a restore, newest first."""
    try:
        return _state_in_part(source, when, codec, progress)
    except HistoryLost:
        for part in reversed(source.earlier):
            if _may_be_in(part, when, source):
                with suppress(HistoryLost):
                    return _state_in_part(part, when, codec, progress)
        raise


def best_state(source: Contents, when: When, codec: Codec, progress: Progress = no_progress) -> Replay:
    """Like `state_at`. But the latest state of a node doesn't need its history, if that turns out to be damaged."""
    try:
        return state_at(source, when, codec, progress)
    except (HistoryLost, StorageError) as error:
        database = None if when is not None or has_vanished(error) else source.without_history()
        if database is None:
            raise
    state = state_at(database, None, codec, progress)
    logger.warning("%s has a damaged history, so its intact database is used. See `replidict inspect`", source.name)
    return state


def _may_be_in(earlier: Contents, when: When, latest: Contents) -> bool:
    """Whether to look for a state in the part of an earlier cluster. For a time after that part ends, its last state
    would be the wrong answer: the right one may have been pruned from the latest part."""
    if when is None or not latest.snapshots:
        return False
    first = latest.snapshots[0]
    if isinstance(when, int):
        return when < first.revision
    return when.timestamp() <= min(earlier.written, first.time + 1)


def _state_in_part(source: Contents, when: When, codec: Codec, progress: Progress) -> Replay:
    if isinstance(when, int):
        return _state_at_revision(source, when, codec, progress)
    if when is None:
        return _state_at_index(source, source.last_index, when, codec, progress)
    return _state_at_time(source, when, codec, progress)


def _state_at_revision(source: Contents, revision: int, codec: Codec, progress: Progress) -> Replay:
    """Replay the log from the newest snapshot that is not beyond `revision`."""
    base = next((file for file in reversed(source.snapshots) if file.revision <= revision), None)
    if base is None:
        raise history_lost(source, codec, f"revision {revision}")
    replay = Replay(source, base, codec, progress, revision)
    try:
        replay.run(source.reach(base.index))
    except EntryFailed as error:
        if replay.settled < revision:
            raise
        index = replay.applied_index + 1
        logger.warning(
            "the log of %s is left out from entry %d on, which fails with %r", source.name, index, error.__cause__
        )
        return replay.before(replay.rose_at or index)  # the entry may have left a change half done
    if replay.revision < revision:
        replay.discard()
        raise history_lost(source, codec, f"revision {revision}", replay)
    return replay.before_rise()


def _state_at_time(source: Contents, when: dt.datetime, codec: Codec, progress: Progress) -> Replay:
    """Find the log index that a time stands for, even if a clock was wrong, and return the state there."""
    seconds = when.timestamp()
    stamps = _stamps_around(source, seconds)
    candidate_ends = ends_at(stamps, seconds, time.time(), source.last_index)  # empty unless a clock was wrong
    # A clock was wrong, but the time can mean only one index.
    if len(candidate_ends) == 1:
        logger.warning("%s has times from a wrong clock, so they are estimated from the other writes", source.name)
        [end] = candidate_ends
        stamped_indexes = [each.entry for each in stamps if each.entry <= end]
        is_archived = bool(stamped_indexes) and source.reach(stamped_indexes[-1]) >= end
        return _state_at_index(source, end if is_archived else None, when, codec, progress)

    # Otherwise, take the stamps as they are. If the time may mean several states, attach an error that names them,
    # which a caller raises before it replaces any data.
    ambiguity = _ambiguity(source, candidate_ends, when, codec) if candidate_ends else None
    try:
        replay = _state_at_index(source, _index_at(source, seconds), when, codec, progress)
    except HistoryLost as error:
        raise ambiguity or error from None
    replay.ambiguity = ambiguity
    return replay


def _ambiguity(source: Contents, ends: list[int], when: dt.datetime, codec: Codec) -> HistoryLost | None:
    """Return an error that names the revisions at these indexes, or None if they are all the same."""
    bases = {index: _base_for(source, index) for index in ends}
    revisions = {_revision_at(source, base, index, codec) for index, base in bases.items() if base is not None}
    is_complete = None not in bases.values()
    if not revisions or (is_complete and len(revisions) == 1):
        return None
    choices = [f"revision {each}" for each in sorted(revisions)]
    if not is_complete:
        choices.append("one that it lacks")
    return HistoryLost(
        f"{when.isoformat(' ', 'seconds')} is ambiguous in {source.name}, because a clock is or was wrong. It may mean "
        f"{' or '.join(choices)}. Compare them with `replidict history`, and give a revision instead of the time",
        min(revisions),
        max(revisions),
    )


def _base_for(source: Contents, index: int) -> SnapshotFile | None:
    """Return the snapshot from which a replay leads to an index, if there is one."""
    base = next((file for file in reversed(source.snapshots) if file.index <= index), None)
    return None if base is None or source.reach(base.index) < index else base


def _revision_at(source: Contents, base: SnapshotFile, index: int, codec: Codec) -> int:
    replay = Replay(source, base, codec)
    replay.run(index)
    replay.discard()
    return replay.revision


def _state_at_index(
    source: Contents, index: int | None, when: dt.datetime | None, codec: Codec, progress: Progress
) -> Replay:
    """Replay the archive up to `index`, and return the state there. Raises `HistoryLost` if the archive lacks it, or if
    `index` is None. `when` is the time for which the index was found, or None for the latest state."""
    base = None if index is None else _base_for(source, index)
    if index is None or base is None:
        raise history_lost(source, codec, _missing_state(source, when))
    replay = Replay(source, base, codec, progress)
    replay.run(index)
    # Damage may have cut the log short, and the last readable state must not pass for the requested one.
    if source.damage is not None and source.damage.may_lack_writes and replay.is_at_end:
        replay.refuse_as_latest(source.damage.text)
    # For a time, leave out a final rise of the feature level, so that the previous release can open the state.
    return replay if when is None else replay.before_rise()


def _missing_state(source: Contents, when: dt.datetime | None) -> str:
    """Return what follows "the archive doesn't have", for a time or for the latest state."""
    if when is None:
        return "its latest state"
    what = f"the state at {when.isoformat(' ', 'seconds')}"
    if source.segments and not any(file.time for file in source.segments):
        what += ", or can't find it: below feature level 5, writes have no time, so give a revision"
    return what


def _index_at(source: Contents, seconds: float) -> int | None:
    """Return the index of the last entry that was certainly written by the Unix time `seconds`, or None if the archive
    doesn't show which state the dict had then."""
    is_present_or_future = seconds >= time.time()
    stamps = _stamps_up_to(source, seconds)
    if not stamps:  # no write is known to be later
        index = source.last_index
    elif stamps[-1].stamp.until > seconds:  # the writes of the last stamp may be too late, so stop before them
        index = stamps[-1].entry - 1
    else:  # they were in time, and the log ends or has a gap before the next stamp
        index = source.reach(stamps[-1].entry)

    # The state at `index` must be known to have existed by then. An archive may begin later, or have a gap there.
    is_shown_by_stamps = any(stamp.time <= seconds or _follows_write_by(stamp, seconds) for _, _, stamp in stamps)
    if is_present_or_future or is_shown_by_stamps or _was_reached_by(source, index, seconds):
        return index
    return None


def _stamps_up_to(source: Contents, seconds: float) -> list[Stamped]:
    """Return the stamps from the first segment that ends after a time, up to the first one whose writes may be later.

    Only the first write of each second has a stamp, which also dates the other writes of that second. So the writes of
    the second that contains the time may be later, unless the next stamp shows that the last of them was in time.
    """
    first_late_segment = next((file for file in source.segments if file.time > seconds), None)
    if first_late_segment is None:
        return []
    stamps: list[Stamped] = []
    for stamped in _stamps(source, first_late_segment.first - 1):
        stamp = stamped.stamp
        earlier_writes_may_be_late = bool(stamps) and stamps[-1].stamp.until > seconds
        if earlier_writes_may_be_late and not _follows_write_by(stamp, seconds):
            break
        stamps.append(stamped)
        if max(stamp.time, stamp.unadjusted) > seconds:  # `unadjusted` is set if the clock was just set back
            break
    return stamps


def _follows_write_by(stamp: Stamp, seconds: float) -> bool:
    """Whether the write just before this stamp is known to have been made by the Unix time `seconds`."""
    return 0 < stamp.previous <= seconds


def _was_reached_by(source: Contents, index: int, seconds: float) -> bool:
    """Whether the times of the archive's files show that the state at `index` already existed at a time."""
    # The log has no gap from `span_start` to `index`. It is enough if a segment in that range was complete by then.
    span_start = next((first for first, last in source.spans if index <= last), index + 1)
    if any(span_start <= file.first <= index and 0 < file.time <= seconds for file in source.segments):
        return True
    # Otherwise, an earlier snapshot must have the same state.
    base = max((file.index for file in source.snapshots if 0 < file.time <= seconds - 1), default=None)
    if base is None or not span_start - 1 <= base <= index:
        return False
    entries_since = chain.from_iterable(source.entries(base, index))
    return not any(cmd.changes_state(entry.command) for entry in entries_since)


def _stamps(source: Contents, after: int) -> Iterator[Stamped]:
    """Iterate over the stamps after an index, up to the next gap."""
    return _stamps_in(chain.from_iterable(source.entries(after, source.reach(after))))


def _stamps_in(entries: Iterable[Entry]) -> Iterator[Stamped]:
    for entry in entries:
        if (stamp := stamp_of(entry.command)) is not None:
            yield Stamped(entry.index, entry.term, stamp)


def _stamps_around(source: Contents, seconds: float) -> list[Stamped]:
    """Return the stamps shortly before and after the Unix time `seconds`, and any others that may show a wrong clock
    (see `segments_around`)."""
    last_read = 0
    stamps: list[Stamped] = []
    for file in segments_around(source.segments, seconds, time.time()):
        try:
            entries = source.read(file)
        except StorageError as error:
            if has_vanished(error):
                raise  # `read_archive` lists the archive again
            continue  # skip a damaged segment, so that earlier states can still be restored
        overlap = max(last_read + 1 - file.first, 0)  # how many of its entries the previous segment had, too
        stamps += _stamps_in(entries[overlap:])
        last_read = file.last
    return stamps


def history_lost(source: Contents, codec: Codec, what: str, ended_replay: Replay | None = None) -> HistoryLost:
    """Return the error for a state that the archive lacks. It lists the ranges of revisions that the archive has.
    `ended_replay` is a replay that has met a gap or the end, which saves replaying that range again."""
    by_reach: dict[int, list[SnapshotFile]] = {}  # the snapshots, by the last index that the log leads to from them
    for file in source.snapshots:
        by_reach.setdefault(source.reach(file.index), []).append(file)
    ranges = []
    last_revision = 0
    for last, files in by_reach.items():
        last_revision = files[-1].revision
        if ended_replay is not None and ended_replay.applied_index == last:
            last_revision = ended_replay.revision
        elif last > files[-1].index:
            with suppress(StorageError):
                last_revision = _revision_at(source, files[-1], last, codec)
        ranges.append(f"the revisions {files[0].revision} to {last_revision}{_period(source, files[0], last)}")
    available = ", and ".join(ranges) or "no snapshot to start from"
    text = f"{source.name} doesn't have {what}. It has {available}"
    for last in by_reach:
        text += "".join(f". {each}" for each in gap_after(source, last))
    text += "".join(f". {source.place}/{file.name} is damaged" for file in source.unreadable)
    if source.earlier:
        listed = ", ".join(f"{part.name} (up to {local_time(part.written)})" for part in source.earlier)
        text += f". For the time before a restore, give the folder of an earlier cluster instead: {listed}"
    return HistoryLost(text, source.snapshots[0].revision if source.snapshots else 0, last_revision)


def _period(source: Contents, base: SnapshotFile, last: int) -> str:
    """Describe the times that the log covers from a snapshot on."""
    times = [file.time for file in source.segments if file.time and base.index < file.last <= last]
    if not times:
        return ""
    first = base.time
    if base is BEGINNING:
        with suppress(StorageError):
            first = next(_stamps(source, 0)).stamp.until
    return f" (from {local_time(first or times[0])} to {local_time(max(times))})"


def gap_after(source: Contents, index: int) -> Iterator[str]:
    """Describe the gap after an index, if there is one."""
    following = [first - 1 for first, _ in source.spans if first > index + 1]
    following += [file.index for file in source.snapshots if file.index > index]
    if following:
        yield (
            f"The log entries {index + 1} to {min(following)} were never archived, or the file {index + 1:012d}-*.log "
            "is missing"
        )
