"""`LoadedState`: a state that was read from a snapshot or a node's file, and that a state machine can restore."""

from collections.abc import Hashable, Iterable, Mapping
from typing import Protocol

import msgspec

from replidict.fsm.coordination import CoordinationState
from replidict.fsm.digest import NoDigest, StateDigest
from replidict.fsm.key_map import MakeItem, items_of
from replidict.fsm.leases import LoadedDeadlines
from replidict.fsm.outcomes import Item, Session, in_columns
from replidict.fsm.size.weights import weights_at

_LEVEL = msgspec.msgpack.Decoder(int)


class ReplacedState(Protocol):
    """The parts of a running state machine whose memory a `LoadedState` can share."""

    items: dict[Hashable, Item]
    coordination: CoordinationState


class LoadedState:
    """The state of a snapshot or a node's file, ready for `StateMachine.restore`. Building it is the slow part of
    loading, and any thread can do that."""

    def __init__(
        self,
        rows: Iterable[tuple[int, bytes, bytes, int]],
        sessions: Iterable[tuple[int, Session]],
        *,
        index: int,
        revision: int,
        next_position: int,
        system_rows: Iterable[tuple[str, bytes]] = (),
        make_item: MakeItem = Item,
        replaces: ReplacedState | None = None,
        has_digest: bool = True,
    ) -> None:
        """`rows` has (position, key, value, revision) for each key, sorted by position. `system_rows` has the named
        rows (see `StateMachine.system_rows`). Raises `EncodingError` if a key can't be decoded.

        `replaces` is the running state that this one will replace. Unchanged items are shared with it, to save memory.
        Without `has_digest`, nothing is hashed, and the digest of this state and of all later ones is empty.
        """
        self.index = index
        self.revision = revision
        self.next_position = next_position
        self.sessions = dict(sorted(sessions, key=lambda pair: pair[1].used))
        self.hashes = StateDigest(self.sessions) if has_digest else NoDigest()
        hashed_columns = self.hashes.add_keys(in_columns(rows))
        self.items = items_of(hashed_columns, make_item, replaces.items if replaces else {})
        deadlines = LoadedDeadlines()
        self.deadlines = deadlines
        known_deadlines = replaces.coordination.leases.expiring if replaces else {}
        hashed_rows = self.hashes.add_system_rows(system_rows)
        self.other_rows = dict(deadlines.take_from(hashed_rows, self.items, known_deadlines))
        self.system_row_count = len(self.other_rows) + len(deadlines.expiring) + len(deadlines.orphans)
        self.level = level_in(self.other_rows)
        self.item_bytes = weights_at(self.level).weigh(self.items.values())

    def digest(self) -> bytes:
        """Return the digest of the state."""
        return self.hashes.with_counters(self.revision, self.next_position)


def level_in(rows: Mapping[str, bytes]) -> int:
    """Return the feature level that these system rows record."""
    return _LEVEL.decode(rows["level"]) if "level" in rows else 1
