"""The real classes of `datetime`, even while a test has replaced them. All nodes must agree on what a date is.

`mock.patch` replaces a class in the module `datetime`. freezegun replaces `date` and `datetime` with subclasses, and
does so in the globals of every module. So use `dt.datetime` where it is needed, and never bind it to a global name.
"""

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

__all__ = ["dt", "is_fake", "real_class", "real_value"]


def is_fake(kind: type) -> bool:
    """Whether this is freezegun's class for `date` or `datetime`. A program's own subclass is not."""
    return getattr(kind, "__module__", None) == "freezegun.api" and kind.__name__ in ("FakeDate", "FakeDatetime")


def real_class(kind: type) -> type:
    """Return the class that one of freezegun's stands for. Any other class is returned as it is."""
    return kind.__bases__[0] if is_fake(kind) else kind


if TYPE_CHECKING:
    import datetime as dt
else:
    import _datetime  # the module in C, which `mock.patch("datetime.date")` leaves alone

    dt = SimpleNamespace(**vars(_datetime))
    dt.date = real_class(dt.date)  # time may be frozen during this import
    dt.datetime = real_class(dt.datetime)


def real_value(value: Any) -> Any:
    """Return the real `date` or `datetime` for one of freezegun's. Any other value is returned as it is."""
    if not is_fake(type(value)):
        return value
    date = dt.date(value.year, value.month, value.day)
    return dt.datetime.combine(date, value.timetz()) if isinstance(value, dt.datetime) else date
