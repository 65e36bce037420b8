"""Formats values, counts and foreign text for messages and `repr`, without converting huge ints to text."""

import reprlib
from typing import Any, Final, override

MAX_INT_BITS: Final = 2000
"""Ints with more bits than this are not converted to text. Python's limit for such conversions can be set as low as 640
digits, which is 2126 bits."""


class _Brief(reprlib.Repr):
    @override
    def repr_int(self, x: int, level: int) -> str:
        if x.bit_length() > MAX_INT_BITS:
            return f"<an int of {x.bit_length():,} bits>"
        return super().repr_int(x, level)

    def repr_bytes(self, x: bytes | bytearray, level: int) -> str:
        """Convert only the first and last bytes of a long value, because the rest is not shown."""
        return self.repr_instance(x if len(x) <= 2 * self.maxother else x[: self.maxother] + x[-self.maxother :], level)

    repr_bytearray = repr_bytes

    def repr_frozendict(self, x: frozendict[Any, Any], level: int) -> str:
        """Show the first items, sorted like those of a dict. Equal keys then have the same lock (see `lock_of`)."""
        return f"frozendict({self.repr_dict(dict(x), level)})"


def brief(value: Any) -> str:
    """Return the shortened `repr` of a value for a message. Never raises."""
    return _Brief(maxstring=60, maxother=60).repr(value)


def noun_for(count: int, noun: str, plural: str = "") -> str:
    """Return the form of a noun that goes with a number. By default, the plural adds an "s"."""
    return noun if count == 1 else plural or f"{noun}s"


def counted(count: int, noun: str, plural: str = "") -> str:
    """Return a number with its noun, such as "1 key" or "2,000 keys"."""
    return f"{count:,} {noun_for(count, noun, plural)}"


def age(seconds: float) -> str:
    """Format a duration as human-readable text."""
    for unit, factor in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * factor:
            return f"{seconds / factor:.0f} {unit}"
    return counted(round(max(seconds, 0)), "second")


def shortened(text: str, length: int = 60) -> str:
    """Truncate `text` to at most `length` characters. If anything was cut off, the result ends in "..."."""
    return text if len(text) <= length else text[: length - 3] + "..."


def printable(text: str, most: int = 300) -> str:
    """Shorten text from another node, and replace unprintable characters, so that it can be logged."""
    return "".join(char if char.isprintable() else "?" for char in text[:most])


def is_utf8(text: str) -> bool:
    """Whether a text can be encoded as UTF-8. One with a lone surrogate can't."""
    return text.isascii() or text == text.encode(errors="ignore").decode()


def text_or_bytes(data: bytes) -> str | bytes:
    """Return data as a str if it is UTF-8, and unchanged otherwise."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def without_contents(collection: object) -> str:
    """The `__sentry_repr__` of a class that holds entries. Without that method, sentry-sdk lists every mapping among
    the variables of a traceback. Its report would show other users' entries, and might wait for the cluster."""
    return f"<{type(collection).__name__}>"
