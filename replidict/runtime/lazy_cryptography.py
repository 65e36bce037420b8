"""Imports PySyncObj without `cryptography`. Import this module before PySyncObj.

PySyncObj loads that library, if it is installed, for its option `password`, which replidict doesn't use. So a stand-in
takes the place of `pysyncobj.encryptor` during this import. Whoever uses the option or that module later gets the real
one.
"""

from __future__ import annotations

import sys
from importlib import import_module
from types import ModuleType
from typing import Any

_NAME = "pysyncobj.encryptor"


def _remove_stand_in() -> None:
    if sys.modules.get(_NAME) is _stand_in:
        sys.modules.pop(_NAME, None)


def _real(name: str) -> Any:
    _remove_stand_in()  # another thread may get here before the import below has returned
    return getattr(import_module(_NAME), name)


def _encryptor_for(password: str | bytes) -> object:
    return _real("getEncryptor")(password)


def _other_name(name: str) -> object:
    """Serve a later release of PySyncObj that imports more from the module."""
    if name.startswith("__"):  # the import system asks for `__path__`
        raise AttributeError(name)
    return _real(name)


_stand_in = ModuleType(_NAME)
vars(_stand_in).update(HAS_CRYPTO=True, getEncryptor=_encryptor_for, __getattr__=_other_name)
try:
    sys.modules.setdefault(_NAME, _stand_in)
    import_module("pysyncobj")
finally:
    _remove_stand_in()
