"""Finds the items of a stored list in the list that replaces it, so that each can keep its unknown fields.

Rules:

1. An item that has not changed is found wherever it is. Equal items of the same class keep their order.
2. A changed item is found by its identity, if no other item in either list has the same one. The identity is the field
   `id`. Without one, it is all fields that name something and have no fixed default: str, UUID and `..._id`, also in
   nested classes.
3. An item whose `id` is no longer in the list has been removed.
4. Nothing else is guessed, neither from the position nor from similarity.

Items are compared by their plain data. Their values only supply the classes, because a set has no positions, and a
validator may have sorted a list.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Set
from typing import Any, NamedTuple
from uuid import UUID

from msgspec import UNSET

from replidict.calls.typed.plain_data import (
    FACTORY,
    NESTED,
    by_names,
    defaults_of,
    field_names,
    parts,
    without_root,
)


class ListItem(NamedTuple):
    """One item of a list."""

    value: Any
    data: Any


def pair_items(olds: list[ListItem], news: list[ListItem]) -> tuple[dict[int, int], list[int]]:
    """Return the new position of each old item that was found, and the old items whose fate is unclear: each of them
    may have been removed, or may be one of the new items."""
    moves, unclear = _pair_by_content(olds, news)
    unpaired_new = set(range(len(news))) - set(moves.values())
    if not unpaired_new or len(moves) == len(olds):
        return moves, unclear
    # Pair the changed items by their identity.
    new_groups = _group_positions(news, _identity)
    unpaired_old: list[int] = []
    for (kind, identity), old_positions in _group_positions(olds, _identity).items():
        new_positions = new_groups[kind, identity]
        if not new_positions and "id" in dict(identity):  # an item whose `id` is gone was simply removed
            continue
        is_unique = identity and len(old_positions) == len(new_positions) == 1
        if is_unique and old_positions[0] not in moves and new_positions[0] in unpaired_new:
            moves[old_positions[0]] = new_positions[0]
            unpaired_new.remove(new_positions[0])
        else:
            unpaired_old += [position for position in old_positions if position not in moves]
    # An old item that is left over may have become a new one of the same class.
    new_kinds = {type(news[position].value) for position in unpaired_new}
    unclear += [position for position in unpaired_old if type(olds[position].value) in new_kinds]
    return moves, unclear


def _pair_by_content(olds: list[ListItem], news: list[ListItem]) -> tuple[dict[int, int], list[int]]:
    """Like `pair_items`, but only for the items whose known fields have not changed."""
    moves: dict[int, int] = {}
    unclear: list[int] = []
    new_groups = _group_positions(news, _known_content)
    for content, old_positions in _group_positions(olds, _known_content).items():
        new_positions = new_groups[content]
        some_are_gone = 0 < len(new_positions) < len(old_positions)
        first_data = olds[old_positions[0]].data
        if some_are_gone and any(olds[each].data != first_data for each in old_positions):
            unclear += old_positions  # they differ only in unknown fields, so any of them may be the one that is gone
        else:
            moves.update(zip(old_positions, new_positions, strict=False))
    return moves, unclear


def _group_positions[Trait: Hashable](
    items: list[ListItem], by: Callable[[Any, Any], Trait]
) -> defaultdict[tuple[type, Trait], list[int]]:
    """Return the positions of the items, by their class and the result of `by`."""
    groups = defaultdict[tuple[type, Trait], list[int]](list)
    for position, item in enumerate(items):
        groups[type(item.value), by(*item)].append(position)
    return groups


def _fields(value: Any, data: Any) -> Iterator[tuple[str, Any, Any, Any]]:
    """Yield the name, value, plain data and default of each field or item that the class of `value` knows."""
    value = without_root(value)
    kind: Any = type(value)
    names = field_names(kind) or {}
    data = by_names(kind, data)
    for step, part in parts(value, data).items():
        default = defaults_of(kind)[names[step]] if step in names else UNSET
        yield "" if isinstance(value, Set) else str(step), part, data[step], default


def _known_content(value: Any, data: Any) -> Hashable:
    """Return something that is equal for items whose known fields are equal. A missing field equals its default."""
    if isinstance(data, Set):
        return frozenset(data)
    fields = list(_fields(value, data)) if type(data) in NESTED else []
    kind: Any = type(without_root(value))
    if not fields and field_names(kind) is None:
        is_whole_float = type(data) is float and data.is_integer()
        return str(int(data) if is_whole_float else data)  # JSON may have 1 for 1.0
    return kind, frozenset(
        (name, _known_content(part, stored))
        for name, part, stored, default in fields
        if not _is_default(stored, default)
    )


def _is_default(stored: Any, default: Any) -> bool:
    if default is FACTORY:  # assume that it makes an empty list or dict
        return stored in ([], {})
    return type(stored) is type(default) and bool(stored == default)


def _identity(value: Any, data: Any) -> frozenset[tuple[str, Hashable]]:
    """Return the fields that identify an item: `id` or, without that, the str, UUID and `..._id` fields that have no
    fixed default. There may be none."""
    id_fields: set[tuple[str, Hashable]] = set()
    for name, part, stored, default in _fields(value, data):
        kind: Any = type(part)
        if name == "id" and stored is not None and stored != default:
            return frozenset({(name, str(stored))})
        if field_names(kind) is not None:
            id_fields |= {(f"{name}.{inner}", each) for inner, each in _identity(part, stored)}
            continue
        names_something = kind in (str, UUID) or name.endswith("_id")
        has_fixed_default = isinstance(default, str | int | None)
        if names_something and not has_fixed_default:
            id_fields.add((name, str(stored)))
    return frozenset(id_fields)
