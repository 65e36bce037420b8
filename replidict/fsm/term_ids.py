"""The ids of the latest terms, which show whether a copy of the dict was made from this log.

In Raft, two logs that have the same term at an index are equal up to there. But a cluster whose directories are
replaced by older copies uses the same term numbers again. So each leader begins its term with an id that is never
repeated.
"""

import msgspec

ROW = "term_ids"
"""The name of the system row."""

KEPT = 100
"""How many terms are remembered."""

_decode = msgspec.msgpack.Decoder(list[tuple[int, str]]).decode


class TermIds:
    """The first index and the id of each term, oldest first."""

    def __init__(self, row: bytes | None = None) -> None:
        self._terms = [] if row is None else _decode(row)

    def begin(self, index: int, term_id: str) -> bytes:
        """Record a term that begins at this index, and return the new row."""
        earlier = [each for each in self._terms if each[0] < index]  # a restored log may have begun anew
        self._terms = [*earlier, (index, term_id)][-KEPT:]
        return msgspec.msgpack.encode(self._terms)

    def at(self, index: int) -> str | None:
        """Return the id of an applied entry's term. That is "" before the first id, and None if it is forgotten."""
        before_all = "" if len(self._terms) < KEPT else None
        return next((term_id for first, term_id in reversed(self._terms) if first <= index), before_all)
