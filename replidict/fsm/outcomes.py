"""The effects of commands: results, changed rows, and the sessions that store the results (thesis 6.3)."""

import builtins
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from enum import Enum
from itertools import chain, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, overload, override

import msgspec

from replidict.fsm import commands as cmd
from replidict.fsm.values.equality import canonical_key
from replidict.runtime.long_work import with_keep_alive

# -- command outcomes -------------------------------------------------------------------------------------------------


class Refusal(Enum):
    """Why a batch in the log was not applied."""

    NO_SESSION = "the session is not open (any more)"
    GAP = "an earlier batch of the session is missing"
    FORGOTTEN = "the batch was applied and acknowledged before: its results are no longer kept"


class SessionOpened(NamedTuple):
    """Outcome of `OpenSession`."""

    nonce: bytes
    session: int


class BatchApplied(msgspec.Struct, frozen=True):
    """Outcome of `Batch`: the results in order, or the reason why there are none."""

    session: int
    sequence: int
    results: list[cmd.Result] | Refusal
    operations: list[cmd.Operation] = []
    """The batch's operations. Only a state machine gives them."""


type Outcome = SessionOpened | BatchApplied | None


# -- sessions ---------------------------------------------------------------------------------------------------------
#
# Sessions make sure that a command is applied only once, even if it is in the log twice (Raft 8, thesis 6.3).
#
# A process that writes has a session and numbers its batches. The session remembers the last number, and the results
# that the process may still ask for.


MAX_SESSIONS = 16 * 1537
"""The maximum number of sessions. Each process that writes has one, so this covers 16 members, each with 1,024
connected and 512 attached processes. When there are more, the least recently used one is closed. Sessions have no
timeout, because the leader would then have to append a `Tick` regularly, even if nothing else has a deadline."""


def max_sessions(level: int) -> int:
    """Return the maximum number of sessions at a feature level. All nodes must agree on it."""
    return MAX_SESSIONS if level >= 5 else min(MAX_SESSIONS, 1024)


class Session(msgspec.Struct, frozen=True, array_like=True):
    """What is stored about one session."""

    sequence: int
    """The number of the last batch that was applied."""
    used: int
    """The index of the log entry that contains that batch."""
    replies: tuple[tuple[int, list[Any]], ...]
    """The results that the process has not acknowledged yet: for each batch, its number and a list of its results. The
    type of a result is `Any`, because msgspec does not support a union of bytes and str."""


def answer_without_applying(session: Session, batch: cmd.Batch) -> list[cmd.Result] | Refusal:
    """Answer a batch that is not the session's next one. For a duplicate, return the cached results. Return a
    `Refusal` if they have been discarded, or if an earlier batch is missing."""
    if batch.sequence > session.sequence:
        return Refusal.GAP
    return next((results for sequence, results in session.replies if sequence == batch.sequence), Refusal.FORGOTTEN)


# -- changes ----------------------------------------------------------------------------------------------------------


type StoredKey = str | bytes
"""An encoded key or, to save memory, the same str object that is the key in the map (see `compact_key`)."""

encode_text: Callable[[str], bytes] = msgspec.msgpack.Encoder().encode


def compact_key(key: Hashable, encoded: bytes) -> StoredKey:
    """Return the form in which to store a key, given its canonical and its encoded form.

    A str is used only if encoding it gives the same bytes again. It must also be ASCII: otherwise Python would attach a
    copy in UTF-8 to it when it is encoded, and nothing would be saved.
    """
    return key if type(key) is str and key.isascii() and encode_text(key) == encoded else encoded


def compact_keys(keys: Sequence[Any], encoded: Sequence[bytes]) -> Iterable[StoredKey]:
    """Return the `compact_key` of many keys. Usually, these are the keys themselves."""
    if {*map(type, keys)} == {str} and all(map(str.isascii, keys)) and [*map(encode_text, keys)] == [*encoded]:
        return keys
    return map(compact_key, keys, encoded)


class WithKey(msgspec.Struct, frozen=True, gc=False):
    """Something with a key. A subclass declares the field `stored_key`."""

    if TYPE_CHECKING:  # a field here would come first in the encoding

        @property
        def stored_key(self) -> StoredKey:
            """The key as it is kept in memory."""

    @property
    def key(self) -> bytes:
        """The encoded key."""
        key = self.stored_key
        return encode_text(key) if isinstance(key, str) else key

    def share_key(self, key: Hashable) -> Hashable:
        """Return the stored str in place of the equal canonical `key`, so that only one of them stays in memory. If the
        key is stored as bytes, return `key`."""
        return self.stored_key if type(self.stored_key) is str else key


def place_of(item: WithKey) -> Hashable:
    """Return the canonical key of an item or a change (see `fsm.values.equality`)."""
    key = item.stored_key
    return key if isinstance(key, str) else canonical_key(key)


class Item(WithKey, frozen=True, gc=False):
    """A key and its value, as the map stores them."""

    stored_key: StoredKey
    """As in `dict`, the original key is kept if an equal key of another type is written later, such as True after 1."""
    value: bytes
    """The encoded value."""
    revision: int
    """The revision at which the value was written."""
    position: int
    """The key's position in the insertion order."""


class Columns(NamedTuple):
    """Consecutive rows of a state that is being loaded. Working on whole columns saves function calls for each key."""

    positions: Sequence[int]
    keys: Sequence[bytes]
    values: Sequence[bytes]
    revisions: Sequence[int]


COLUMN_ROWS = 500
"""`Columns` end after this many rows."""

COLUMN_BYTES = 256 * 1024
"""`Columns` end after this many bytes of values."""


def in_columns(rows: Iterable[tuple[int, bytes, bytes, int]]) -> Iterator[Columns]:
    """Cut rows of (position, key, value, revision) into batches, and yield each batch as four columns. A batch ends
    after `COLUMN_ROWS` rows, or once its values have `COLUMN_BYTES`."""
    rows = iter(rows)
    while True:
        batch = []
        value_bytes = 0
        for row in islice(rows, COLUMN_ROWS):
            batch.append(row)
            value_bytes += len(row[2])  # the value
            if value_bytes >= COLUMN_BYTES:
                break
        if not batch:
            return
        yield Columns(*zip(*batch, strict=True))


class KeyChange(WithKey, frozen=True, gc=False):
    """One change to one key: a row for the disk, and an event for watches. All changes that an operation makes have the
    same revision.

    The kind "clear" is used only for watches. If a `clear` removes too many keys (see `MAX_CLEAR_EVENTS`), one event of
    this kind stands for all of them. It also replaces all earlier events that are not in the watch history yet.
    """

    position: int
    stored_key: StoredKey
    """The key as it was first stored."""
    value: bytes | None
    """None if the key was removed."""
    revision: int
    previous: bytes | None
    kind: Literal["set", "delete", "expire", "clear"]
    previous_revision: int = 0
    """The revision of `previous`, or 0 if the key was absent."""


class Removal(Sequence[KeyChange]):
    """The deletion of `items` in one revision, as a sequence of changes. All their keys begin with `prefix`. Each
    `KeyChange` is created on access, because creating a large number at once would delay writes."""

    def __init__(self, items: list[Item], revision: int, prefix: str = "") -> None:
        self.items = items
        self._revision = revision
        self.prefix = prefix

    @override
    def __len__(self) -> int:
        return len(self.items)

    @overload
    def __getitem__(self, at: int) -> KeyChange: ...
    @overload
    def __getitem__(self, at: slice) -> Removal: ...
    @override
    def __getitem__(self, at: int | slice) -> KeyChange | Removal:
        if isinstance(at, slice):
            return Removal(self.items[at], self._revision)
        item = self.items[at]
        return KeyChange(item.position, item.stored_key, None, self._revision, item.value, "delete", item.revision)


MAX_CLEAR_EVENTS = 100_000
"""If a `clear` removes more keys than this, the watch history gets one event instead of one for each key. The history
then drops all of its changes, so watches may raise `HistoryLost`. This is only the default of `StateMachine`: a node
uses `Options.history_entries` instead."""


class Changes(msgspec.Struct):
    """What one or more consecutive log entries have changed, and the totals afterwards."""

    index: int = 0
    """The index of the last of these entries."""
    revision: int = 0
    """The revision afterwards."""
    next_position: int = 1
    """The position that the next new key will get."""
    keys: int = 0
    """The number of keys afterwards."""
    session_count: int = 0
    """The number of open sessions afterwards."""
    rows: list[KeyChange] = []
    """The changes to keys, in order."""
    deleted: list[Item] = []
    """The items that `DeletePrefix` has removed. These changes are not in `rows`. Their order does not matter: a
    position is never used again, so a removal is the last change to its row."""
    sessions: dict[int, Session | None] = {}
    """The new state of each session that changed, by session number, or None if the session was closed."""
    system_rows: dict[str, builtins.bytes | None] = {}
    """Maps the name of each named row that changed to its new content, or to None if the row was removed (see
    `StateMachine.system_rows`)."""
    system_row_count: int = 0
    """The number of named rows afterwards."""
    requests: tuple[int, ...] = ()
    """The requests for locks and jobs that were granted or have ended."""
    retimed: tuple[Hashable, ...] = ()
    """The keys whose deadline has changed without a new value. `absorb` ignores them."""
    cleared: bool = False
    """Whether all keys were removed before the changes in `rows`."""
    bytes: int = 0
    """The total size of the commands in these entries. `StateTable` subtracts the size of large values, because they
    are already on disk and need not be written again."""
    digest: Callable[[], builtins.bytes] = builtins.bytes
    """Returns the digest of the state at `index`, or empty bytes if the state has changed since then."""

    @property
    def removed(self) -> list[int]:
        """The positions of all removed rows, not counting those that a `clear` removed."""
        positions = [row.position for row in with_keep_alive(self.rows) if row.value is None]
        return positions + [item.position for item in with_keep_alive(self.deleted)]

    def absorb(self, *later: Changes) -> None:
        """Merge the changes of later entries into this object. The totals are taken from the last one. If any of them
        has cleared the dict, the changes to keys before that are dropped."""
        last = later[-1]
        self.index = last.index
        self.revision = last.revision
        self.next_position = last.next_position
        self.keys = last.keys
        self.session_count = last.session_count
        self.system_row_count = last.system_row_count
        self.digest = last.digest
        self.bytes += sum(map(attrgetter("bytes"), later))
        self.requests += tuple(chain.from_iterable(map(attrgetter("requests"), later)))
        for sessions in filter(None, map(attrgetter("sessions"), later)):
            self.sessions |= sessions
        for system_rows in filter(None, map(attrgetter("system_rows"), later)):
            self.system_rows |= system_rows
        if any(map(attrgetter("cleared"), later)):
            last_clear = max(number for number, each in enumerate(later) if each.cleared)
            later = later[last_clear:]
            self.rows = []
            self.deleted = []
            self.cleared = True
        self.rows += chain.from_iterable(map(attrgetter("rows"), later))
        self.deleted += chain.from_iterable(map(attrgetter("deleted"), later))
