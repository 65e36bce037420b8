"""Keeps an object open at exit until the dicts have closed.

At exit, Python usually runs the callbacks of `weakref.finalize` before the function that closes the dicts. So a
program's own finalizers can still write. But the driver of an archive would be closed before the last upload.
"""

import weakref
from contextlib import ExitStack
from typing import Any

from replidict.runtime.fork_hooks import in_forked_child

_postponed: weakref.WeakValueDictionary[weakref.finalize[..., Any], object] = weakref.WeakValueDictionary()
"""Each postponed finalizer, for as long as its owner lives."""

in_forked_child(_postponed.clear)  # they may wait for a thread that the child lacks


def postpone_finalizers(owner: object) -> None:
    """At exit, leave an object's present finalizers to `run_postponed_finalizers`. They still run if the object is
    collected before that."""
    for reference in weakref.getweakrefs(owner):
        finalizer = reference.__callback__
        if isinstance(finalizer, weakref.finalize) and finalizer.atexit:
            finalizer.atexit = False
            _postponed[finalizer] = owner


def run_postponed_finalizers() -> None:
    """Run the finalizers that were postponed. An error in one doesn't keep the others from running."""
    with ExitStack() as callbacks:
        for finalizer in _postponed.copy():
            # Calling the finalizer itself does nothing once Python has run the others.
            if detached := finalizer.detach():
                _, function, arguments, keywords = detached
                callbacks.callback(function, *arguments, **keywords)
