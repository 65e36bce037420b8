"""Keeps PySyncObj from importing `cryptography` in every process. Import this module before PySyncObj.

PySyncObj loads that library, if it is installed, for its option `password`, which replidict doesn't use. This module
puts a stand-in in the place of `pysyncobj.encryptor`. A program that does use the option gets the real module then.
"""

from __future__ import annotations

import sys
from importlib import import_module
from types import ModuleType

_NAME = "pysyncobj.encryptor"


def _encryptor_for(password: str | bytes) -> object:
    if sys.modules.get(_NAME) is _stand_in:
        sys.modules.pop(_NAME, None)
    return import_module(_NAME).getEncryptor(password)


_stand_in = ModuleType(_NAME)
vars(_stand_in).update(HAS_CRYPTO=True, getEncryptor=_encryptor_for)
sys.modules.setdefault(_NAME, _stand_in)
