"""`Converter`: converts the values of a `type=` to plain data and back, with msgspec or pydantic.

Rules:

1. pydantic converts a type that uses pydantic, so that its validators run. msgspec converts any other type. If that
   library refuses the type, the other one is tried. pydantic is not imported before it is needed.
2. Before a value is stored, it is read back. It is refused if that fails, or if a part comes back as another class.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import lru_cache, partial
from itertools import combinations
from pathlib import PurePath
from traceback import format_exception_only
from types import UnionType
from typing import Any, Final, Literal, Union, get_args, get_origin

import msgspec
from msgspec import inspect as schema
from typing_extensions import get_type_hints, is_typeddict

from replidict.operations.named_tuples import is_ambiguous, with_lists, with_names
from replidict.operations.plain_data import (
    Mismatch,
    at,
    check_classes,
    field_names,
    fields_of,
    is_model,
    plain,
    plain_fields,
)

ERRORS_SHOWN: Final = 3
"""The maximum number of pydantic's errors in one message."""


def converter_for(annotation: Any) -> Converter:
    """Return the converter for a type. Raises `TypeError` if the type is not supported."""
    try:
        hash(annotation)
    except TypeError:
        return Converter(annotation)
    return _cached_converter(annotation)


class Converter:
    """Converts the values of one type. Thread-safe. The methods raise `Mismatch`."""

    def __init__(self, annotation: Any) -> None:
        self.name = annotation.__name__ if isinstance(annotation, type) else _short_name(annotation)
        try:
            parts = _parts_of(annotation)
            _check_supported(parts)
        except (TypeError, NameError) as error:
            hint = "; define that class at module level" if isinstance(error, NameError) else ""
            raise TypeError(f"type={self.name} is not supported: {error}{hint}") from error
        reasons = []
        for library in (_Pydantic, _Msgspec) if any(map(_uses_pydantic, parts)) else (_Msgspec, _Pydantic):
            try:
                self._library: _Msgspec | _Pydantic = library(annotation)
                return
            except (TypeError, NameError) as error:
                reasons.append(str(error))
        raise TypeError(f"type={self.name} is not supported: {'; '.join(dict.fromkeys(reasons))}")

    def dump(self, value: Any) -> Any:
        """Return the plain data for a value, without validating it."""
        return _guarded(self._library.dump, value)

    def load(self, data: Any) -> Any:
        """Validate plain data, and return its value."""
        return _guarded(self._library.load, data)

    def check(self, value: Any, data: Any) -> None:
        """Check that a value comes back from its plain data (rule 2)."""
        _guarded(partial(check_classes, value), self.load(data))


_cached_converter: Final = lru_cache(maxsize=256, typed=True)(Converter)


def _guarded(convert: Callable[[Any], Any], value: Any) -> Any:
    try:
        return convert(value)
    except (Mismatch, MemoryError):
        raise
    except RecursionError:
        raise Mismatch("it is nested too deeply, or contains itself") from None
    except Exception as error:  # a program's validator may raise anything
        raise Mismatch("".join(format_exception_only(error)).strip()) from error


# -- types ------------------------------------------------------------------------------------------------------------


def _short_name(annotation: Any) -> str:
    return re.sub(r"(?:[A-Za-z_]\w*\.|<locals>\.)+(?=[A-Za-z_])", "", repr(annotation))


def _field_types(kind: Any) -> dict[str, Any] | None:
    """Return the annotations of a class with named fields, or None for anything else."""
    if is_model(kind):
        return {name: field.rebuild_annotation() for name, field in kind.__pydantic_fields__.items()}
    if is_typeddict(kind):
        return get_type_hints(kind, include_extras=True)
    if not isinstance(kind, type) or (names := field_names(kind)) is None:
        return None
    hints = get_type_hints(kind, include_extras=True)
    return {stored: hints.get(name, Any) for stored, name in names.items()}


def _parts_of(annotation: Any, *, within_models: bool = True) -> list[Any]:
    """Return a type and everything in it: its arguments, its `Annotated` metadata, and the types of its fields."""
    parts: dict[int, Any] = {}
    pending = [annotation]
    while pending:
        part = pending.pop()
        if id(part) in parts or (is_model(part) and not within_models):
            continue
        parts[id(part)] = part
        if (origin := get_origin(part)) is not None:
            pending += [] if origin is Literal else [origin, *get_args(part)]
        elif (fields := _field_types(part)) is not None:
            pending += fields.values()
        else:  # a `type` statement or a `NewType`
            pending += [getattr(part, name) for name in ("__value__", "__supertype__") if hasattr(part, name)]
    return list(parts.values())


def _uses_pydantic(part: Any) -> bool:
    """Whether only pydantic knows the meaning of this part of a type, such as a model or a constraint."""
    module = (part if isinstance(part, type) else type(part)).__module__
    return (
        is_model(part)
        or hasattr(part, "__get_pydantic_core_schema__")
        or module.partition(".")[0] in ("pydantic", "pydantic_core", "annotated_types")
    )


def _check_supported(parts: list[Any]) -> None:
    """Raise `TypeError` for types that pydantic accepts, although their values could never be read back."""
    whole = get_origin(parts[0]) or parts[0]
    if not isinstance(whole, type) and type(whole).__module__ not in ("typing", "typing_extensions"):
        raise TypeError("it is not a class or a type annotation")
    for part in _parts_of(parts[0], within_models=False):  # a model may exclude or serialize such a field
        if any(part is kind for kind in (Callable, Generator, Iterable, Iterator, type)):
            raise TypeError(f"a value of type {part.__name__} is not data")
    for union in (part for part in parts if get_origin(part) in (Union, UnionType)):
        members = [(kind, fields) for kind in get_args(union) if (fields := _distinguishing(kind)) is not None]
        for (one, fields), (other, others) in combinations(members, 2):
            if fields == others:
                raise TypeError(
                    f"{one.__name__} and {other.__name__} have the same fields, so they can't be told apart: give each "
                    "a field such as kind: Literal['login'], or use msgspec.Struct with tag=True"
                )


def _distinguishing(kind: Any) -> dict[str, Any] | None:
    """Return the fields of a union's member, if nothing else tells it from the other members."""
    validators = getattr(kind, "__pydantic_decorators__", None)
    if validators is not None and (validators.field_validators or validators.model_validators):
        return None
    is_tagged = getattr(getattr(kind, "__struct_config__", None), "tag", None) is not None
    return None if is_tagged or is_typeddict(kind) else _field_types(kind)


# -- msgspec ----------------------------------------------------------------------------------------------------------


class _Msgspec:
    """Converts with msgspec, which hands pydantic's models to pydantic."""

    def __init__(self, annotation: Any) -> None:
        """Raises `TypeError` if msgspec can't convert the type, or would skip one of its constraints."""
        self._annotation, self._schema = annotation, schema.type_info(annotation)
        self._has_named_tuples = False
        for copy in _nodes_of(self._schema, {}):
            if isinstance(copy, schema.CustomType) and is_model(copy.cls):
                _pydantic_for(copy.cls)
            elif isinstance(copy, schema.CustomType) and copy.cls is not object:
                raise TypeError(f"msgspec can't convert {_short_name(getattr(copy.cls, '__name__', copy.cls))}")
            elif isinstance(copy, schema.DataclassType) and is_model(copy.cls):
                raise TypeError(f"msgspec would skip the validators of {copy.cls.__name__}")
            elif isinstance(copy, schema.UnionType) and is_ambiguous(copy):
                raise TypeError("msgspec can't tell a NamedTuple from the other members of a union")
            self._has_named_tuples |= isinstance(copy, schema.NamedTupleType)
        if any(map(_uses_pydantic, _parts_of(annotation, within_models=False))):
            raise TypeError("msgspec would skip pydantic's constraints")

    def dump(self, value: Any) -> Any:
        return plain(value, _dump_model)

    def load(self, data: Any) -> Any:
        names: dict[str, str] = {}
        if self._has_named_tuples:
            data = with_lists(data, self._schema, names)
        try:
            return msgspec.convert(data, self._annotation, str_keys=True, dec_hook=_load_model)
        except msgspec.ValidationError as error:
            raise Mismatch(with_names(str(error), names)) from error


def _nodes_of(copy: Any, seen: dict[int, Any]) -> Iterator[Any]:
    """Yield each node of a schema from `msgspec.inspect` once."""
    if isinstance(copy, schema.Type | schema.Field | tuple) and id(copy) not in seen:
        seen[id(copy)] = copy
        yield copy
        for child in copy if isinstance(copy, tuple) else msgspec.structs.astuple(copy):
            yield from _nodes_of(child, seen)


def _dump_model(value: Any) -> Any:
    """Return the plain data for a model. Any other object is left to the codec."""
    return _pydantic_for(type(value)).dump(value) if is_model(type(value)) else value


def _load_model(kind: type, data: Any) -> Any:
    try:
        return data if kind is object else _pydantic_for(kind).load(data)
    except Mismatch as error:
        raise ValueError(str(error)) from error  # msgspec adds the path


# -- pydantic ---------------------------------------------------------------------------------------------------------


class _Pydantic:
    """Converts with pydantic. Fields are stored under their names, and read under their names or aliases."""

    def __init__(self, annotation: Any) -> None:
        """Raises `TypeError` if pydantic can't convert the type, or is not installed."""
        try:
            import pydantic
        except ImportError:
            raise TypeError("pydantic, which supports more types, is not installed") from None
        if tuple(map(int, pydantic.VERSION.split(".")[:2])) < (2, 11):
            raise TypeError(f"pydantic 2.11 or later is needed, but {pydantic.VERSION} is installed")
        parts = _parts_of(annotation)
        if any(isinstance(part, msgspec.Meta) for part in parts):
            raise TypeError("pydantic would skip the constraints of msgspec.Meta")
        try:
            self._adapter = pydantic.TypeAdapter(annotation)
            self._adapter.rebuild()  # raises an error if a forward reference is undefined
        except (pydantic.PydanticUserError, pydantic.PydanticUndefinedAnnotation) as error:
            raise TypeError(f"pydantic: {re.split(r'[.] ', error.message)[0]}") from error
        self._invalid = pydantic.ValidationError
        self._by_alias = not any(map(_has_confusable_alias, parts))

    def dump(self, value: Any) -> Any:
        try:
            dumped = self._adapter.dump_python(value, by_alias=False, round_trip=True, warnings=False)
        except TypeError as error:
            if "hashable" not in str(error):
                raise
            # pydantic can't dump a set of models, so dump the parts one by one.
            fields = fields_of(value)
            return plain(value, _dump_object) if fields is None else plain_fields(value, fields, _dump_object)
        return plain(dumped, _dump_object, value)

    def load(self, data: Any) -> Any:
        try:
            # A strict model would refuse plain data, such as the value of an enum.
            return self._adapter.validate_python(data, strict=False, by_name=True, by_alias=self._by_alias)
        except self._invalid as error:
            texts = [each["msg"] + at(_path_of(each["loc"])) for each in error.errors()[:ERRORS_SHOWN]]
            more = error.error_count() - len(texts)
            raise Mismatch("; ".join(texts) + (f"; and {more} more" if more else "")) from error


_pydantic_for: Final[Callable[[type], _Pydantic]] = lru_cache(maxsize=256)(_Pydantic)


def _dump_object(value: Any) -> Any:
    """Like `_dump_model`, but also converts the other classes that pydantic knows, such as URLs and paths."""
    from pydantic_core import PydanticSerializationError, to_jsonable_python

    if is_model(type(value)):
        return _dump_model(value)
    if hasattr(value, "get_secret_value"):  # pydantic would return asterisks
        return plain(value.get_secret_value(), _dump_object)
    if isinstance(value, PurePath):
        return str(value)
    try:
        return value if isinstance(value, Iterator) else to_jsonable_python(value)
    except PydanticSerializationError:
        return value


def _has_confusable_alias(part: Any) -> bool:
    """Whether the alias of a model's field is the name of another field, whose value it would then get."""
    fields = part.__pydantic_fields__ if is_model(part) else {}
    for name, field in fields.items():
        choices = getattr(field.validation_alias, "choices", [field.validation_alias])
        if any(isinstance(alias, str) and alias != name and alias in fields for alias in choices):
            return True
    return False


def _path_of(location: tuple[int | str, ...]) -> str:
    return "$" + "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in location)
