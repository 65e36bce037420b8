"""Prepares plain data for msgspec, which reads a `NamedTuple` only from a list, whereas it is stored as a dict."""

import re
from collections.abc import Mapping
from typing import Any, Final

from msgspec import inspect as schema

from replidict.calls.typed.plain_data import Mismatch, at
from replidict.fsm.values.codec import MAPPINGS

_RECORDS: Final = (schema.NamedTupleType, schema.DataclassType, schema.StructType, schema.TypedDictType)
_DICTS: Final = (schema.DictType, schema.FrozenDictType)


def _bare(node: schema.Type) -> schema.Type:
    return _bare(node.type) if isinstance(node, schema.Metadata) else node


def _is_stored_as_dict(node: schema.Type) -> bool:
    return isinstance(node, (*_RECORDS, *_DICTS)) and not getattr(node, "array_like", False)


def is_ambiguous(union: schema.UnionType) -> bool:
    """Whether a union has a `NamedTuple` and another member that is stored as a dict."""
    dicts = [member for member in map(_bare, union.types) if _is_stored_as_dict(member)]
    return len(dicts) > 1 and any(isinstance(member, schema.NamedTupleType) for member in dicts)


def _member_for(data: Any, union: schema.UnionType) -> schema.Type:
    """Return the member of a union as which msgspec reads a dict, a list or a set."""
    return next((member for member in map(_bare, union.types) if _fits(data, member)), schema.AnyType())


def _fits(data: Any, member: schema.Type) -> bool:
    """Whether a dict, a list or a set has the shape of a union's member, and its tag if it has one."""
    if isinstance(data, MAPPINGS):
        has_shape = _is_stored_as_dict(member)
    else:
        has_shape = isinstance(member, schema.CollectionType | schema.TupleType) or getattr(member, "array_like", False)
    if not has_shape:
        return False
    if not isinstance(member, schema.StructType) or member.tag is None:
        return True
    tag = data.get(member.tag_field) if isinstance(data, MAPPINGS) else next(iter(data), None)
    return member.tag == tag


def with_lists(data: Any, node: schema.Type, names: dict[str, str], path: str = "$") -> Any:
    """Return the data with a list in place of each `NamedTuple`'s dict. Adds the name of each position in such a list
    to `names`, under the path that msgspec would report."""
    if not isinstance(data, (*MAPPINGS, list, tuple, set, frozenset)):
        return data
    node = _bare(node)
    if isinstance(node, schema.UnionType):
        node = _member_for(data, node)
    if isinstance(data, MAPPINGS):
        if isinstance(node, _DICTS):
            return {key: with_lists(item, node.value_type, names, f"{path}[...]") for key, item in data.items()}
        if not isinstance(node, _RECORDS):
            return data
        if not isinstance(node, schema.NamedTupleType):
            present = {field.encode_name: field.type for field in node.fields if field.encode_name in data}
            return data | {name: with_lists(data[name], present[name], names, f"{path}.{name}") for name in present}
        data = _as_list(data, node, names, path)
    types = _item_types(node, len(data))
    if types is None:
        return data
    return [
        with_lists(item, types[position], names, f"{path}[{position}]") if position < len(types) else item
        for position, item in enumerate(data)
    ]


def _as_list(data: Mapping[Any, Any], node: schema.NamedTupleType, names: dict[str, str], path: str) -> list[Any]:
    """Return the fields of a `NamedTuple` in order, and add them to `names`. Raises `Mismatch` if one is missing."""
    for position, field in enumerate(node.fields):
        names[f"{path}[{position}]"] = field.name
        if field.required and field.name not in data:
            raise Mismatch(with_names(f"Object missing required field `{field.name}`{at(path)}", names))
    return [data.get(field.name, field.default) for field in node.fields]


def _item_types(node: schema.Type, length: int) -> list[schema.Type] | None:
    """Return the type of each position in a list, or None if this type is not read from a list."""
    if isinstance(node, schema.CollectionType):
        return [node.item_type] * length
    if isinstance(node, schema.TupleType):
        return list(node.item_types)
    if isinstance(node, schema.NamedTupleType | schema.StructType):
        tag: list[schema.Type] = [] if getattr(node, "tag", None) is None else [schema.AnyType()]
        return tag + [field.type for field in node.fields]
    return None


def with_names(message: str, names: dict[str, str]) -> str:
    """Replace the positions in the path of an error message with the names that `with_lists` has recorded."""
    text, separator, path = message.rpartition(" - at `")

    def named(position: re.Match[str]) -> str:
        name = names.get(path[: position.end()])
        return position[0] if name is None else f".{name}"

    return text + separator + re.sub(r"\[\d+\]", named, path)
