"""Compares a value with what was read back from its plain data, field by field.

The `__eq__` of a class with named fields is never used, because it may skip fields or compare identity. NaN equals NaN,
and two aware datetimes are equal if they are the same instant.
"""

import dataclasses
import re
from collections import deque
from collections.abc import Mapping, Set
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from typing import Any, Literal, NamedTuple

from replidict.calls.typed.plain_data import SCALARS, SEQUENCES, at, defaults_of, field_names, fields_of, is_model
from replidict.fsm.values.real_dates import dt, is_fake, real_value
from replidict.signals import ignoring
from replidict.text import brief


class Difference(NamedTuple):
    """One part of a value that was not read back as it was written."""

    kind: Literal["class", "lost", "changed"]
    """"class" if the part came back as another class, which is always refused. "lost" if something is missing from it.
    "changed" if it has another value, which may be the work of a validator."""
    what: str
    """The description for messages. It never shows the value, which may be a secret."""
    path: str = ""
    owner: type | None = None
    """The innermost class with named fields that contains the part, or None if there is none."""
    field: str = ""
    """The field of `owner` that contains the part."""

    def described(self) -> str:
        """Return the description with the path."""
        return self.what + at("$" + self.path)


_CHANGED = Difference("changed", "another value would be read back")
_LOST = Difference("lost", "the field would be lost")
_COLLECTIONS = (*SEQUENCES, Set)


def differences(value: Any, back: Any, is_default: bool = False) -> list[Difference]:
    """Return the parts of `value` that are different in `back`, which is what a reader gets after `value` is stored.

    `is_default` is True within the default of a model's field, which pydantic converts only when it reads it.
    """
    kind = type(value)
    back_kind = type(back)
    if kind is back_kind and kind in SCALARS:
        return [] if _is_same_scalar(value, back) else [_CHANGED]
    if value is back:
        return []
    fields = fields_of(value)
    back_fields = fields_of(back)
    if fields is not None:  # it has named fields, as dataclasses and models do
        if back_fields is None or not _is_same_class(kind, back_kind):
            return [_other_class(kind, back_kind)]
        return _compare_fields(value, back, fields, back_fields)
    if back_fields is None:
        if isinstance(value, _COLLECTIONS) and isinstance(back, _COLLECTIONS):
            return _compare_items(value, back, is_default)
        if isinstance(value, Mapping) and isinstance(back, Mapping):
            return _compare_mappings(value, back, is_default)
        if is_fake(kind) or is_fake(back_kind):
            return differences(real_value(value), real_value(back), is_default)
        if kind is back_kind:
            return _compare_objects(value, back)
        if value == back:  # for instance, 1 in a float field
            return []
    # The value has come back as another class. Within a default, that is only pydantic's late conversion.
    return [_CHANGED if is_default else _other_class(kind, back_kind)]


def _is_same_scalar(value: Any, back: Any) -> bool:
    kind = type(value)
    if kind is dt.datetime:  # `==` ignores `fold` within a zone, and is never true for a repeated hour across zones
        offset = value.utcoffset()
        back_offset = back.utcoffset()
        if offset is not None and back_offset is not None:
            return bool(value.replace(tzinfo=None) - back.replace(tzinfo=None) == offset - back_offset)
    elif kind is Decimal and (value.is_nan() or back.is_nan()):  # a signalling NaN can't be compared
        return bool(value.is_nan() and back.is_nan())
    return bool(value == back or (value != value and back != back))


def _other_class(kind: type, other: type) -> Difference:
    what = f"{kind.__name__} would be read back as {other.__name__}"
    if kind.__name__ == other.__name__:
        what += ", another class of that name. If the class was defined again, as in a notebook, call sub() again"
    return Difference("class", what)


def _is_same_class(kind: type, other: type) -> bool:
    """Whether `other` is `kind`, or is a generic model like `kind` with its type arguments."""
    return kind is other or getattr(other, "__pydantic_generic_metadata__", {}).get("origin") is kind


def _prefix_paths(step: str, found: list[Difference]) -> list[Difference]:
    return [each._replace(path=step + each.path) for each in found]


def _compare_fields(value: Any, back: Any, fields: dict[str, Any], back_fields: dict[str, Any]) -> list[Difference]:
    """Compare an object with `back`, the object of the same class that a reader gets. `fields` and `back_fields` are
    their fields, by name."""
    kind: Any = type(value)
    explicit_fields = getattr(value, "__pydantic_fields_set__", fields)  # the others have their defaults
    read_fields = getattr(back, "__pydantic_fields_set__", back_fields)  # those that came from the stored data
    by_field = {}
    for name, field in fields.items():
        if name not in back_fields:
            by_field[name] = [_LOST]
            continue
        different = differences(field, back_fields[name], is_default=name not in explicit_fields)
        if not different:
            continue
        was_discarded = name not in read_fields or _is_reset(kind, name, field, back_fields[name])
        by_field[name] = _as_loss(different) if was_discarded else different
    by_field |= _hidden_losses(value, fields, back_fields)
    return _within_fields(kind, by_field)


def _as_loss(different: list[Difference]) -> list[Difference]:
    """Report a field as lost instead of changed. Changes of class stay, because they are always refused."""
    return [each for each in different if each.kind == "class"] + [_LOST]


def _hidden_losses(value: Any, fields: dict[str, Any], back_fields: dict[str, Any]) -> dict[str, list[Difference]]:
    """Return the losses that comparing the fields of an object doesn't show, by the name of the field."""
    kind: Any = type(value)
    losses = {}
    if len(back_fields) > len(fields) and not is_model(kind):  # a field that was unset has got its default
        losses = {name: [_LOST] for name in back_fields if name not in fields}
    for name in getattr(kind, "__sqlmodel_relationships__", ()):  # SQLModel doesn't store these
        if vars(value).get(name):  # it has been set or loaded
            losses[name] = [_LOST]
    extras = getattr(value, "__pydantic_extra__", None) or {}
    for name, extra in extras.items():
        if name in kind.__pydantic_fields__ and differences(getattr(value, name), extra):
            losses[name] = [
                Difference("class", "an extra key would replace the field of that name: rename one of them")
            ]
    for name in _without_init(kind):  # pydantic ignores what is stored for such a field
        back_field = back_fields.get(name)
        if fields.get(name) != back_field and back_field == back_field:  # NaN, which is unequal to itself, may pass
            losses[name] = [Difference("class", "a field with init=False would lose its value")]
    return losses


def _within_fields(kind: type, by_field: dict[str, list[Difference]]) -> list[Difference]:
    """Add the field's name to each path. `kind` becomes the owner of each difference that no inner class contains."""
    result = []
    for name, different in by_field.items():
        owned = [each if each.owner else each._replace(owner=kind, field=name) for each in different]
        result += _prefix_paths(f".{name}", owned)
    return result


def _is_reset(kind: Any, name: str, value: Any, back: Any) -> bool:
    """Whether a field has come back empty or as its default, as after `self.items = []` in `__post_init__`. That counts
    as lost data, unless the field was empty before, or is a text that differs only in case and spaces."""
    if isinstance(value, str):
        value = value.strip().casefold()
        if isinstance(back, str) and value == back.strip().casefold():
            return False
    if not (_has_truth_value(value) and _has_truth_value(back)):
        return False
    attributes = field_names(kind) or {}
    default = defaults_of(kind).get(attributes.get(name, name))
    if not value:
        return False
    if not back:
        return True
    return type(back) is type(default) and not differences(back, default)


def _has_truth_value(value: Any) -> bool:
    """Whether `bool` is known to say if this value is empty. For an array, it would raise an error."""
    return type(value) in SCALARS or isinstance(value, (*_COLLECTIONS, dict, Enum))


@lru_cache(maxsize=1024)
def _without_init(kind: Any) -> list[str]:
    return [each.name for each in dataclasses.fields(kind) if not each.init] if dataclasses.is_dataclass(kind) else []


def _compare_mappings(value: Mapping[Any, Any], back: Mapping[Any, Any], is_default: bool) -> list[Difference]:
    """Compare two mappings. If a key was changed, the item at the same position is compared."""
    back_keys = list(back) if len(back) == len(value) else None
    result = [_CHANGED] if len(back) > len(value) else []
    for position, (key, item) in enumerate(value.items()):
        if key in back:
            different = differences(item, back[key], is_default)
        elif back_keys is not None:  # the key itself has changed
            back_key = back_keys[position]
            different = differences(key, back_key, is_default) + differences(item, back[back_key], is_default)
        else:
            different = [Difference("lost", "the key would be lost")]
        if different:
            result += _prefix_paths(f"[{brief(key)}]", different)
    return result


def _compare_items(value: Any, back: Any, is_default: bool) -> list[Difference]:
    """Compare a sequence or set with `back`, which is what a reader gets. See `differences` for `is_default`."""
    result = []
    if isinstance(value, deque) and value.maxlen not in (None, getattr(back, "maxlen", None)):
        result.append(Difference("lost", "the maxlen of the deque would be lost"))
    kinds = list(map(type, value))
    back_kinds = list(map(type, back))
    if isinstance(value, Set) or isinstance(back, Set):  # a set has no positions by which to pair the items
        if (missing := _missing_class(kinds, back_kinds)) is not None:
            return _prefix_paths("[...]", [_other_class(missing, back_kinds[0])])
        return result + _prefix_paths("[...]", _compare_sets(value, back))
    if kinds != back_kinds and set(kinds) == set(back_kinds):  # a validator has sorted or filtered the items
        return [*result, _CHANGED]
    for position, (item, other) in enumerate(zip(value, back, strict=False)):
        if different := differences(item, other, is_default):
            result += _prefix_paths(f"[{position}]", different)
    if len(value) != len(back):
        result.append(_CHANGED)
    return result


def _missing_class(kinds: list[type], back_kinds: list[type]) -> type | None:
    """Return a class other than a scalar of which no item has come back, although other items have."""
    if not back_kinds:
        return None
    for kind in set(kinds) - SCALARS:
        if not is_fake(kind) and not any(_is_same_class(kind, other) for other in set(back_kinds)):
            return kind
    return None


def _compare_sets(value: Any, back: Any) -> list[Difference]:
    """Compare a set with `back`, the set that a reader gets. Stops at the first item that doesn't come back
    unchanged."""
    are_both_sets = isinstance(value, Set) and isinstance(back, Set)
    if not are_both_sets or len(value) != len(back):
        return [_CHANGED]
    equal_item_in_back = {item: item for item in back}
    only_in_back = [item for item in back if item not in value]  # such as NaN, or objects that are compared by identity
    for item in value:
        candidates = [equal_item_in_back[item]] if item in equal_item_in_back else only_in_back
        has_come_back = any(not differences(item, other) for other in candidates)
        if has_come_back:
            continue
        if len(candidates) != 1:  # it is unclear what the item has become
            return [_CHANGED]
        # `_compare_items` has checked the classes.
        details = [each for each in differences(item, candidates[0]) if each.kind != "class"]
        return details or [_CHANGED]
    return []


def _compare_objects(value: Any, back: Any) -> list[Difference]:
    """Compare two objects of a class that has no named fields, such as paths."""
    if isinstance(value, re.Pattern) and value.flags != back.flags:
        return [Difference("lost", "the flags of the pattern would be lost")]
    with ignoring(Exception):  # an array, for instance, has no truth value
        if value == back:
            return []
    with ignoring(Exception):  # the class may not define `==`, so compare the state that `copy.copy` would use
        state = value.__reduce_ex__(2)
        back_state = back.__reduce_ex__(2)
        # [1:3] are the constructor's arguments and the attributes. [3:] are iterators, which can't be compared.
        if not any(state[3:]) and not differences(state[1:3], back_state[1:3]):
            return []
    return [_CHANGED]
