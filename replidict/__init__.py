"""A dict that survives the loss of the machine it runs on."""

import os as _os
import sys as _sys
import typing as _typing

from replidict.runtime import lazy_cryptography as _lazy_cryptography  # noqa: F401 -- imported for its effect

# The `replidict` command imports only what its subcommand needs, so that it starts quickly. A program gets everything
# at once: otherwise the order of its handlers for exit and fork would depend on when it first uses a name.
_started_as = "".join(_sys.orig_argv[-len(_sys.argv) :][:1])  # the script, or the module after `-m`
if _typing.TYPE_CHECKING or _os.path.basename(_started_as) not in ("replidict", "replidict.exe"):
    from replidict.api.public import *  # noqa: F403
    from replidict.api.public import __all__ as __all__

if _typing.TYPE_CHECKING:
    from replidict import aio as aio
else:

    def __getattr__(name: str) -> object:
        if name == "aio":  # loaded on first use, because it imports asyncio
            import replidict.aio

            return replidict.aio
        if name[:1].isupper() or name in ("__all__", "__version__"):  # other names are those of submodules
            from replidict.api import public

            if name in ("__all__", *public.__all__):
                return getattr(public, name)
        raise AttributeError(f"module 'replidict' has no attribute {name!r}")
