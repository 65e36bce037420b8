"""Decides whether a value survives being stored, and what to store instead if a serializer would change it.

Rules:

1. A value with a part that comes back as another class is refused.
2. A part may come back with another value, as when a validator normalizes it. That is harmless if nothing of it is
   lost, if it would come back the same without the class's serializers, and if a second round trip changes nothing
   more.
3. A `frozendict` is stored as a dict, unless it would then come back as one, as in a field of type `Any`. Such a value
   is stored with its frozendicts, if the codec is the built-in one and the cluster's feature level allows it.
"""

from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from replidict.calls.typed.conversion import Converter, guarded
from replidict.calls.typed.differences import Difference, differences
from replidict.calls.typed.plain_data import SEQUENCES, Mismatch, fields_of, parts, thawed, without_root
from replidict.errors import EncodingError
from replidict.fsm.values.codec import MAPPINGS
from replidict.fsm.values.decoding import count_frozendicts


class Trip(NamedTuple):
    """One attempt to store a value."""

    value: Any
    data: Any
    encoded: bytes
    back: Any
    """The value that a reader gets."""
    found: list[Difference]
    """How `back` differs from `value`."""


@dataclass(eq=False, repr=False)
class RoundTrips:
    """Encodes values of one type, and reads them back. The methods raise `Mismatch` or `EncodingError`."""

    _converter: Converter
    _encode: Callable[[Any], bytes]
    """Converts plain data to bytes. `_decode` does the reverse."""
    _decode: Callable[[bytes], Any]
    _refuses_frozendicts: Callable[[], bool] | None
    """Tells whether the cluster refuses frozendicts. None for a custom codec."""

    def usual(self, value: Any) -> Trip:
        """Store a value as its class serializes it."""
        return self._read_back(value, self._converter.dump(value))

    def exact(self, value: Any) -> Trip:
        """Like `usual`, but store a field's own value where the class would change it. Raises `Mismatch` if the value
        still does not survive."""
        trip = self._closest_trip(value)
        if not trip.found:
            return trip
        if harm := _lost(trip) or self._second_trip_changes(trip, self._closest_trip):
            raise Mismatch(f"{harm[0].described()}, which exact=True does not allow")
        return trip

    def harm(self, trip: Trip) -> list[Difference]:
        """Return the differences of a `usual` trip that are not just normalization: lost parts, changes by a
        serializer, and what a second round trip would change again."""
        try:
            by_serializers = guarded(differences, self._without_serializers(trip).back, trip.back)
        except Mismatch, EncodingError:
            return trip.found
        return _lost(trip) + by_serializers + self._second_trip_changes(trip, self.usual)

    def _read_back(self, value: Any, data: Any) -> Trip:
        """Encode `data`, the plain form of `value`, load it again, and compare. Raises `Mismatch` if a class
        changes."""
        if self._refuses_frozendicts is None:
            return self._load(value, data, self._encode(thawed(data)))
        encoded = self._encode(data)
        if not (written := count_frozendicts(encoded)):
            return self._load(value, data, encoded)

        # Choose between the two forms of rule 3.
        try:
            with_dicts = self._load(value, data, self._encode(thawed(data)))
        except Mismatch:
            return self._load(value, data, encoded)
        read = guarded(_frozendicts_in, with_dicts.back)
        if read < written:
            with suppress(Mismatch):
                with_frozendicts = self._load(value, data, encoded)
                if guarded(_frozendicts_in, with_frozendicts.back) > read and not self._refuses_frozendicts():
                    return with_frozendicts
        return with_dicts

    def _load(self, value: Any, data: Any, encoded: bytes) -> Trip:
        back = self._converter.load(self._decode(encoded))
        found = guarded(differences, value, back)
        for each in found:
            if each.kind == "class":
                raise Mismatch(each.described())
        return Trip(value, data, encoded, back, found)

    def _closest_trip(self, value: Any) -> Trip:
        """Encode a value so that it is read back with as few changes as possible: use its class's serializers, but
        bypass them for the parts that they change. Returns the encoded data with its remaining differences
        (`found`)."""
        try:
            trip = self.usual(value)
        except Mismatch, EncodingError:  # the class may be unable to read what its serializers return
            # Try without any serializer; if that fails too, raise the first error.
            with suppress(Mismatch, EncodingError):
                return self._read_back(value, self._converter.dump_own(value))
            raise
        try:
            return self._without_serializers(trip) if trip.found else trip
        except (Mismatch, EncodingError) as error:
            raise Mismatch(f"{trip.found[0].described()}, which exact=True does not allow") from error

    def _without_serializers(self, trip: Trip) -> Trip:
        return self._read_back(trip.value, guarded(self._restore_own_data, trip.value, trip.back, trip.data))

    def _restore_own_data(self, value: Any, back: Any, data: Any) -> Any:
        """Return `data` with the value's own data in place of each part that has changed. The other parts keep their
        serializers, which their validators may rely on."""
        if not differences(value, back):
            return data
        value = without_root(value)
        back = without_root(back)
        value_parts = parts(value, data)
        back_parts = parts(back, data)
        has_other_keys = isinstance(value, Mapping) and value.keys() != back.keys()
        do_parts_match = bool(value_parts) and value_parts.keys() == back_parts.keys()
        if isinstance(value, Set) or has_other_keys or not do_parts_match:  # it can't be compared part by part
            return self._converter.dump_own(value)
        restored = {
            step: self._restore_own_data(part, back_parts[step], data[step]) for step, part in value_parts.items()
        }
        if isinstance(data, MAPPINGS):
            return data | restored | self._omitted_fields(value, back, data)
        items = [restored.get(position, item) for position, item in enumerate(data)]
        return type(data)(items)

    def _omitted_fields(self, value: Any, back: Any, data: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return the own data of the fields that a serializer has left out, unless they came back unchanged anyway."""
        fields = fields_of(value) or {}
        back_fields = fields_of(back) or {}
        omitted = {}
        for name, field in fields.items():
            if name in data:
                continue
            if name not in back_fields or differences(field, back_fields[name]):
                omitted[name] = self._converter.dump_own(field)
        return omitted

    def _second_trip_changes(self, trip: Trip, again: Callable[[Any], Trip]) -> list[Difference]:
        """Return what a second round trip would change."""
        try:
            return again(trip.back).found
        except Mismatch, EncodingError:
            return trip.found


def _frozendicts_in(value: Any) -> int:
    """Return how many frozendicts a value contains, at any depth."""
    if (fields := fields_of(value)) is not None:
        return sum(map(_frozendicts_in, fields.values()))
    if isinstance(value, Mapping):
        return isinstance(value, frozendict) + sum(map(_frozendicts_in, value.items()))
    return sum(map(_frozendicts_in, value)) if isinstance(value, (*SEQUENCES, Set)) else 0


def _lost(trip: Trip) -> list[Difference]:
    return [each for each in trip.found if each.kind == "lost"]
