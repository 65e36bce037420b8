"""The error for a write that the body of a transaction makes through the dict. It shows the same write through `t`.

The advice goes by the method that the program has called. The command doesn't tell: with a type or a custom codec,
many methods send the same one.
"""

import sys
from collections.abc import Hashable, Reversible, Sequence
from types import FrameType

from replidict.api.bodies import OUTSIDE_THE_BODY, bypass_error
from replidict.calls.caller_warnings import is_library
from replidict.calls.lost_changes import expression_in_transaction, stores_update
from replidict.text import brief

_IF_AT_REVISION = "if {t}.versioned({key}).revision == revision: {t}.set({key}, ...)"

_THROUGH_T = {
    "__setitem__": "{t}[{key}] = ...",
    "__delitem__": "del {t}[{key}]",
    "__ior__": "{t}.update(...)",
    "set": "{t}.set({key}, ...)",
    "submit": "{t}.set({key}, ...)",
    "add": "{t}.add({key}, ...)",
    "setdefault": "{t}.setdefault({key}, ...)",
    "compare_and_set": "if {t}.get({key}) == expected: {t}.set({key}, ...)",
    "replace": _IF_AT_REVISION,
    "set_if": _IF_AT_REVISION,
    "increment": "{t}.increment({key}, ...)",
    "expire": "{t}.expire({key}, ...)",
    "pop": "{t}.pop({key}, ...)",
    "delete": "{t}.delete({key}, ...)",
    "update": "{t}.update(...)",
    "set_many": "{t}.set_many(...)",
    "delete_many": "{t}.delete_many(...)",
    "popitem": "{t}.popitem()",
    "clear": "{t}.clear()",
}
"""What to write instead of each method of a dict."""


def write_error(full_keys: Sequence[Hashable], own_prefix: str) -> RuntimeError:
    """Return the error for the current call, which would write these keys. `own_prefix` is that of the body's `t`."""
    what = f"writing {brief(full_keys[0])} through the dict" if full_keys else "this write"
    call = _called_method()
    if call is None:
        return bypass_error(what, OUTSIDE_THE_BODY)
    core = call.f_locals["self"]._core
    prefix = core.keyspace.prefix
    key = next(iter(full_keys), None)
    if isinstance(key, str):
        key = key.removeprefix(prefix)
    line = _template_for(call).format(t=expression_in_transaction(prefix, core.codec, own_prefix), key=brief(key))
    return bypass_error(what, f"Make the same write through the transaction, as in `{line}`")


def _called_method() -> FrameType | None:
    """Return the frame of the dict's method that the program has called, or None if a transaction has nothing like
    it."""
    method = None
    frame: FrameType | None = sys._getframe()
    while frame is not None and is_library(frame):
        owner = frame.f_locals.get("self")
        if frame.f_code.co_name in _THROUGH_T and isinstance(owner, Reversible) and hasattr(owner, "_core"):
            method = frame  # a method of a dict, and not of a queue or a lock; the outermost one counts
        frame = frame.f_back
    return method


def _template_for(call: FrameType) -> str:
    name = call.f_code.co_name
    if name == "__setitem__" and stores_update(call.f_back):  # a plain assignment would remove the ttl
        return "{t}.transform({key}, function)"
    if name == "set_if" and call.f_locals["revision"] is None:
        return _THROUGH_T["add"]
    return _THROUGH_T[name]
