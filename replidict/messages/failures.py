"""Turns an error into the fields of an answer, and back, for clients and for processes that keep a copy."""

from collections.abc import Sequence

from replidict import errors
from replidict.errors import HistoryLost, ReplidictError


class AttachOnlyError(ReplidictError):
    """The directory belongs to a member of a cluster, and the program has not given its `address`. So the program can't
    run the node itself. It can only attach while another program runs the node."""


_OTHERS: dict[str, type[Exception]] = {kind.__name__: kind for kind in (ValueError, FileExistsError, AttachOnlyError)}
"""The classes that can be sent besides those of `errors`."""


def pack(error: Exception) -> tuple[str, str, list[int]]:
    """Return the name of an error's class, its message, and its other arguments. A class that the other side can't
    know is sent as `ReplidictError`."""
    name = type(error).__name__
    numbers = [error.oldest, error.current] if isinstance(error, HistoryLost) else []
    return name if name in errors.BY_NAME or name in _OTHERS else ReplidictError.__name__, str(error), numbers


def unpack(name: str, text: str, numbers: Sequence[int] = ()) -> Exception:
    """Return the error that `pack` has described. An unknown name becomes `ReplidictError`."""
    kind = _OTHERS.get(name) or errors.received_class(name, text)
    return kind(text, *numbers)
