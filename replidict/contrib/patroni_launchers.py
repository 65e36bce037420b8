"""The commands `replidict-patroni` and `replidict-patronictl`: Patroni's own commands, with replidict as a store.

Patroni starts PostgreSQL through `multiprocessing`, whose new interpreter imports the command's script again. So
importing this module must start nothing. It must also work without Patroni, to tell the user what to install.
"""

import multiprocessing
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Final

lazy from patroni.__main__ import main
lazy from patroni.ctl import ctl
lazy from patroni.exceptions import DCSError, PatroniFatalException
lazy from patroni.version import __version__

lazy from replidict.contrib.patroni import install

TESTED: Final = ("4.1", "5.0")
"""The release series of Patroni that the extra `patroni` allows, oldest first."""


@contextmanager
def _installed() -> Iterator[None]:
    """Add the store to Patroni, and report the store's errors without a traceback."""
    advice = "Install replidict[patroni] in this environment. In a clone of replidict, run: pip install '.[patroni]'"
    if find_spec("patroni") is None:
        sys.exit(f"This command needs Patroni. {advice}")
    if not any(__version__.startswith(f"{series}.") for series in TESTED):
        sys.exit(f"This command needs Patroni {' or '.join(TESTED)}, but found {__version__}. {advice}")
    install()
    try:
        yield
    except (DCSError, PatroniFatalException) as error:
        sys.exit(f"Error: {error.value}")


def patroni() -> None:
    """Run `patroni`."""
    with _installed():
        if os.getpid() == 1:
            # In a container, Patroni acts as init, and runs in a child. Only a forked child inherits the store.
            multiprocessing.set_start_method("fork")
        main()


def patronictl() -> None:
    """Run `patronictl`."""
    with _installed():
        ctl()
