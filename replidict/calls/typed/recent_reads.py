"""`RecentReads`: notices when a program copies or moves a typed value, and so loses the stored fields that its class
doesn't know.

`keep_unknown=True` takes those fields from the record that a write replaces. After `pop`, under another key, or in
another part of the record, there is nothing to take them from.

Rules:

1. An object that is written stems from one that was read if it is that object, or if it has the same class and shares
   at least half of its marks. Marks are the strings and similar objects that the read has created for its fields.
   `dataclasses.replace` and `model_copy` pass them on.
2. A value that is written to an absent key stems from the last one that was read from that key. Otherwise, it stems
   from the last object of its class if it equals that in all marks and in at least half of its scalar fields. This
   finds copies through JSON or pickle, and those of an object without marks.
3. Many classes allow no weak references, so the objects are kept alive, and only the most recent ones are remembered.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Set
from typing import Any, NamedTuple

from replidict.calls.typed.other_versions import incomplete_objects
from replidict.calls.typed.plain_data import NESTED, SCALARS, SEQUENCES, field_names, fields_of

KEPT_BYTES = 4 * 2**20
"""How much is remembered at least. At most twice as much is kept."""

OBJECT_BYTES = 1024
"""What each object adds to its encoded size."""


class _Read(NamedTuple):
    """An object that lacks fields of the record from which it was read."""

    key: Hashable
    owner: Any
    marks: dict[int, Any]
    """The field values that only this object and its shallow copies have, by their ids."""
    unknown: list[tuple[Any, Any]]
    """The name and the data of each field that the object lacks."""

    def is_origin_of(self, value: Any, field_ids: set[int]) -> bool:
        """Whether a value, whose fields have these ids, is this object or a shallow copy of it. A copy has the same
        class, and shares at least half of the marks."""
        if value is self.owner:
            return True
        if type(value) is not type(self.owner) or not self.marks:
            return False
        shared_marks = field_ids & self.marks.keys()
        return 2 * len(shared_marks) >= len(self.marks)


class RecentReads:
    """The objects that the views of one dict have read without some stored fields. Thread-safe."""

    def __init__(self) -> None:
        # By the id of each object and of each mark, by the class, and by the full key in a tuple.
        self._newer: dict[Hashable, _Read] = {}
        self._older: dict[Hashable, _Read] = {}
        self._size = 0

    @property
    def is_empty(self) -> bool:
        """Whether no read has lacked a field, so that no write can lose one."""
        return not (self._newer or self._older)

    def note(self, key: Hashable, value: Any, stored: Any, size: int) -> None:
        """Remember the objects in a value whose classes don't know all of their stored fields, so that `lost` can
        notice a write that drops those fields.

        The value was read from the full key `key`. Its plain data is `stored`, which has `size` encoded bytes.
        """
        incomplete = [] if _is_flat_and_complete(value, stored) else list(incomplete_objects(value, stored))
        if not incomplete:  # forget the previous read of this key
            self._newer.pop((key,), None)
            self._older.pop((key,), None)
            return
        if self._size > KEPT_BYTES:  # limit the memory: drop the older half of the cache
            self._older = self._newer
            self._newer = {}
            self._size = 0
        self._size += size + OBJECT_BYTES * len(incomplete)
        for instance, record, unknown_fields in reversed(incomplete):  # the outermost object comes last, and wins
            self._remember(key, instance, record, unknown_fields)

    def _remember(self, key: Hashable, instance: Any, record: Any, unknown_fields: list[tuple[Any, Any]]) -> None:
        """Remember one object that was read from the plain data `record`, under each clue that `_origins` may have."""
        marks = _marks_of(instance, record)
        # A validator may have moved the data of an unknown field to one that the class knows. Then it is not lost.
        lacking = [(name, field) for name, field in unknown_fields if id(field) not in marks]
        if not lacking:
            return
        read = _Read(key, instance, marks, lacking)
        clues = [(key,), type(instance), id(instance), *marks]
        self._newer.update(dict.fromkeys(clues, read))

    def lost(
        self, key: Hashable, value: Any, present: bytes | None, data: bytes, decode: Callable[[bytes], Any]
    ) -> Iterator[tuple[type, Any, Hashable]]:
        """Yield the unknown fields that a write loses because its value is a copy of objects that were read without
        them. Each result has the object's class, the field's name, and the key from which it was read.

        `value`, encoded as `data`, is about to replace the encoded value `present` under the full key `key`.
        """
        reads = self._origins(key, value, is_absent=present is None)
        if not reads:
            return
        # Several objects may have the same field with the same content, so count how often each occurs. A field is lost
        # if the new data has it less often than it was read.
        new_counts = _count_fields(decode(data))
        old_counts = _count_fields(decode(present)) if present is not None else None
        read_counts = Counter[tuple[Any, str]]()
        for read in reads:
            for name, field in read.unknown:
                entry = (name, repr(field))
                read_counts[entry] += 1
                if new_counts[entry] >= read_counts[entry]:
                    continue
                # If another write has removed the field since the read, this write is not to blame.
                was_already_gone = old_counts is not None and read.key == key and old_counts[entry] < read_counts[entry]
                if not was_already_gone:
                    yield type(read.owner), name, read.key

    def _find(self, clue: Any) -> _Read | None:
        return self._newer.get(clue) or self._older.get(clue)

    def _origins(self, key: Hashable, value: Any, is_absent: bool) -> list[_Read]:
        """Return the remembered reads from which the parts of a value seem to be copied. `is_absent` says whether the
        key to be written is absent from the dict."""
        origins = {}
        for part in _walk(value):
            field_ids = set(map(id, _children(part)))
            for clue in [id(part), *field_ids]:
                read = self._find(clue)
                if read is not None and read.is_origin_of(part, field_ids):
                    origins[id(read)] = read
        if not origins and is_absent:
            return self._guess_origin(key, value)
        return list(origins.values())

    def _guess_origin(self, key: Hashable, value: Any) -> list[_Read]:
        """Return the likely origin, if any, of a deep copy, which shares nothing with it. That is the last read of this
        key, as after `pop`, or else that of a similar object of the same class."""
        if (last_of_key := self._find((key,))) is not None:
            return [last_of_key]
        for part in _walk(value):
            last_of_class = self._find(type(part))
            if last_of_class is not None and _resembles(part, last_of_class):
                return [last_of_class]
        return []


def _resembles(value: Any, read: _Read) -> bool:
    """Whether an object equals one that was read in all marks, and in at least half of its scalar fields. `repr` is
    safe where `==` is not, as for NaN."""
    pairs = [pair for pair in zip(_children(read.owner), _children(value), strict=False) if type(pair[0]) in SCALARS]
    changed = [old for old, new in pairs if type(old) is not type(new) or repr(old) != repr(new)]
    return bool(pairs) and 2 * len(changed) <= len(pairs) and read.marks.keys().isdisjoint(map(id, changed))


def _is_flat_and_complete(value: Any, stored: Any) -> bool:
    """A quick check for the usual record, which has no nested data and no unknown field."""
    kind: Any = type(value)
    if type(stored) is not dict or (names := field_names(kind)) is None:
        return False
    return stored.keys() <= names.keys() and NESTED.isdisjoint(map(type, stored.values()))


def _marks_of(instance: Any, record: Any) -> dict[int, Any]:
    """Return the marks that an object has taken over from its plain data, by their ids."""
    field_ids = set(map(id, _children(instance)))
    return {id(each): each for each in _children(record) if id(each) in field_ids and _is_mark(each)}


def _is_mark(data: Any) -> bool:
    """Whether decoding has created this object, so that its id identifies the read. Python shares small numbers and
    very short strings."""
    if isinstance(data, str | bytes):
        return len(data) > 1
    return abs(data) > 1024 if isinstance(data, int) else data is not None and type(data) in SCALARS


def _children(value: Any) -> list[Any]:
    if (fields := value if isinstance(value, Mapping) else fields_of(value)) is not None:
        return list(fields.values())
    return list(value) if isinstance(value, (*SEQUENCES, Set)) else []


def _walk(value: Any) -> Iterator[Any]:
    """Yield a value and its parts once each, except for scalars."""
    pending = [value]
    seen = set()
    for each in pending:
        if type(each) not in SCALARS and id(each) not in seen:
            seen.add(id(each))
            yield each
            pending += _children(each)


def _count_fields(data: Any) -> Counter[tuple[Any, str]]:
    """Count the entries of all dicts and lists in plain data, by their key or position and their content."""
    return Counter(
        (name, repr(field))
        for part in _walk(data)
        for name, field in (part.items() if isinstance(part, dict) else enumerate(_children(part)))
    )
