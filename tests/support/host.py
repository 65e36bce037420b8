"""A host program that reports what a piece of code changes in its process.

`python -P host.py SETUP CODE` runs both arguments, and prints the changes that the second has made, as JSON. It is run
as a file, because importing the tests' other helpers would import replidict too early.
"""

import asyncio  # noqa: F401 -- it breaks if `standard_library` imports `_asyncio` first
import atexit
import copyreg
import csv
import decimal
import faulthandler
import gc
import importlib
import json
import locale
import logging
import mimetypes
import multiprocessing
import os
import pickle
import random
import signal
import socket
import sqlite3
import sys
import threading
import warnings
from collections.abc import Iterator
from contextlib import suppress
from types import ModuleType
from typing import Any

NOT_IMPORTED = {
    "__main__", "antigravity", "idlelib", "lib2to3", "test", "this", "_tkinter", "tkinter", "turtle", "turtledemo",
    "_msi", "msilib", "winsound",
}  # fmt: skip
"""These are programs, do something when they are imported, or need a desktop."""


def standard_library() -> dict[str, ModuleType]:
    """Import the standard library, and return its modules and the submodules that this has loaded."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for name in sorted(sys.stdlib_module_names - NOT_IMPORTED):
            with suppress(ImportError, OSError):
                importlib.import_module(name)
    names = sys.stdlib_module_names - NOT_IMPORTED
    return {name: each for name, each in sys.modules.items() if name.partition(".")[0] in names and each is not None}


def functions_in(name: str, owner: Any) -> Iterator[tuple[str, object]]:
    """Yield the functions and classes of a module or a class, with the members of a module's classes, and the entries
    of a class's dispatch tables."""
    for attribute, value in list(vars(owner).items()):
        if callable(value) or isinstance(value, classmethod | property):
            yield f"{name}.{attribute}", value
        if isinstance(value, type) and not isinstance(owner, type):
            yield from functions_in(f"{name}.{attribute}", value)
        elif isinstance(value, dict) and isinstance(owner, type):
            yield from ((f"{name}.{attribute}[{key!r}]", each) for key, each in value.items() if callable(each))


def functions(modules: dict[str, ModuleType]) -> dict[str, object]:
    return {place: value for name, module in modules.items() for place, value in functions_in(name, module)}


def settings() -> dict[str, object]:
    """Return the settings of the process. Each is a copy, or can't change."""
    umask = os.umask(0o022)
    os.umask(umask)
    stack_size = threading.stack_size()  # this also resets it
    threading.stack_size(stack_size)
    found = {
        "stack size": stack_size,
        "threads": set(threading.enumerate()),
        "switch interval": sys.getswitchinterval(),
        "recursion limit": sys.getrecursionlimit(),
        "digits of an int": sys.get_int_max_str_digits(),
        "tracing": (sys.gettrace(), sys.getprofile(), threading.gettrace(), threading.getprofile()),
        "import system": (sys.path.copy(), sys.meta_path.copy(), sys.path_hooks.copy()),
        "standard streams": (sys.stdin, sys.stdout, sys.stderr),
        "garbage collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count(), gc.callbacks.copy()),
        "atexit functions": atexit._ncallbacks(),
        "table of the unpickler": id(pickle._Unpickler.dispatch),
        "faulthandler": faulthandler.is_enabled(),
        "umask": umask,
        "working directory": os.getcwd(),
        "environment": dict(os.environ),
        "locale": locale.setlocale(locale.LC_ALL),
        "random": random.getstate(),
        "decimal context": repr(decimal.getcontext()),
        "socket timeout": socket.getdefaulttimeout(),
        "start method": multiprocessing.get_start_method(allow_none=True),
        "csv field size": csv.field_size_limit(),
        "mime types": mimetypes.types_map.copy(),
        "sqlite3 adapters": (sqlite3.adapters.copy(), sqlite3.converters.copy()),
        "logging": (logging.root.manager.disable, logging.raiseExceptions, logging.getLevelNamesMapping()),
        "logging's last resort": logging.lastResort,
    }
    found |= {f"handler of signal {number}": signal.getsignal(number) for number in signal.valid_signals()}
    found |= {f"pickling of {kind.__module__}.{kind.__name__}": each for kind, each in copyreg.dispatch_table.items()}
    for action, _, category, module, _ in warnings.filters:
        found[f"warning filter {action} {category.__name__} {getattr(module, 'pattern', module)}"] = True
    for name, logger in {"root": logging.root, **logging.root.manager.loggerDict}.items():
        if isinstance(logger, logging.Logger) and is_configured(logger):
            found[f"logger {name}"] = logger.level, logger.propagate, [*logger.handlers], [*logger.filters]
    return found if sys.platform == "win32" else found | posix_settings()


def is_configured(logger: logging.Logger) -> bool:
    """Whether a logger differs from a new one. A library may add a `NullHandler` to its own."""
    has_handler = any(not isinstance(each, logging.NullHandler) for each in logger.handlers)
    return bool(logger.level or logger.filters or has_handler or logger.disabled or not logger.propagate)


def posix_settings() -> dict[str, object]:
    import resource

    wakeup_descriptor = signal.set_wakeup_fd(-1)
    signal.set_wakeup_fd(wakeup_descriptor)
    limits = {name: resource.getrlimit(number) for name, number in vars(resource).items() if name.startswith("RLIMIT_")}
    return limits | {
        "blocked signals": signal.pthread_sigmask(signal.SIG_BLOCK, []),
        "wakeup descriptor": wakeup_descriptor,
        "alarm": signal.getitimer(signal.ITIMER_REAL),
        "niceness": os.nice(0),
    }


def run_watching_imports(code: str, names: dict[str, Any]) -> set[str]:
    """Run code, and return which of the places that PySyncObj patches had changed when any import began. Another thread
    could have called a function there, even if it is restored later."""

    def watched() -> dict[str, Any]:
        return {"socket, during an import": vars(socket), "pickle, during an import": pickle._Unpickler.dispatch}

    before = {place: dict(table) for place, table in watched().items()}
    changed = set()

    def look(event: str, arguments: object) -> None:
        if event == "import":
            changed.update(place for place, table in watched().items() if table != before[place])

    sys.addaudithook(look)
    exec(code, names)
    return changed.copy()


def main(setup: str, code: str) -> None:
    modules = standard_library()
    threading.stack_size(4 * 1024 * 1024)
    names: dict[str, Any] = {}
    exec(setup, names)
    old_functions, old_settings = functions(modules), settings()
    changes = run_watching_imports(code, names)
    for thread in set(threading.enumerate()) - old_settings["threads"]:
        thread.join(30)  # an idle thread of a pool may outlive its dict for a moment
    new_functions, new_settings = functions(modules), settings()
    changes |= {place for place, value in old_functions.items() if new_functions.get(place) is not value}
    changes |= {name for name in old_settings | new_settings if old_settings.get(name) != new_settings.get(name)}
    print(json.dumps(sorted(changes)))


if __name__ == "__main__":
    main(*sys.argv[1:])
