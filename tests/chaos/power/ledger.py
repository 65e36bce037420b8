"""The notes that a story takes of its writes, and the values that a dict may therefore have."""

import zlib
from collections.abc import Mapping

import msgspec

NOTES = "notes"
"""What is written to this file is not stored, but recorded in one order with the operations on all other files."""


class Tried(msgspec.Struct, tag=True):
    """A write is about to be made. A deletion has no checksum."""

    key: str
    checksum: int | None


class Acknowledged(msgspec.Struct, tag=True):
    """The latest write of this key has returned."""

    key: str


class Phase(msgspec.Struct, tag=True):
    """A phase of the story begins, and the previous one is complete."""

    name: str


class Together(msgspec.Struct, tag=True):
    """The notes for a write of several keys."""

    notes: list[Tried | Acknowledged]


Note = Tried | Acknowledged | Together | Phase


def checksum(value: bytes | None) -> int | None:
    return None if value is None else zlib.crc32(value)


class Ledger:
    """What the story had written, and had been told, up to some point."""

    def __init__(self) -> None:
        self._phases: list[str] = []
        self._tried: dict[str, list[int | None]] = {}
        self._acknowledged: dict[str, int] = {}  # indexes into the lists of `_tried`

    def apply(self, note: Note) -> None:
        match note:
            case Tried():
                self._tried.setdefault(note.key, [None]).append(note.checksum)
            case Acknowledged():
                self._acknowledged[note.key] = len(self._tried[note.key]) - 1
            case Together():
                for each in note.notes:
                    self.apply(each)
            case Phase():
                self._phases.append(note.name)

    def has_begun(self, phase: str) -> bool:
        return phase in self._phases

    def is_complete(self, phase: str) -> bool:
        return phase in self._phases[:-1]

    def check(self, holder: str, content: Mapping[str, bytes]) -> None:
        """Fail unless each key has its last acknowledged value, or one that was tried later."""
        lost = []
        for key in sorted({*self._tried, *content}):
            tried = self._tried.get(key, [])
            found = checksum(content.get(key))
            assert found in tried, f"{holder} has a value of {key!r} that nobody wrote"
            if found not in tried[self._acknowledged.get(key, 0) :]:
                lost.append(key)
        assert not lost, f"{holder} has lost acknowledged writes of {len(lost)} keys, such as {lost[:3]}"
