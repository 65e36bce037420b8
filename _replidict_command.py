"""Starts the `replidict` command quickly.

`import replidict` loads the whole API and the node, which would make a short command such as `get` take twice as long.
So this module is outside the package, and defers running the package's `__init__` until a public name is used.

PYTEST_DONT_REWRITE: without this marker, pytest warns if the module was imported before pytest started.
"""

import sys
from importlib.util import find_spec, module_from_spec


def _import_package_lazily() -> None:
    """Put the package into `sys.modules` without running its `__init__`. `importlib.util.LazyLoader` is no use here,
    because it loads the package as soon as a submodule is imported."""
    spec = find_spec("replidict")
    assert spec is not None and spec.loader is not None
    loader = spec.loader
    package = module_from_spec(spec)

    def load_and_get(name: str) -> object:
        is_exported = name[:1].isupper() or name in ("aio", "__all__", "__version__")
        if not is_exported:  # such as a submodule that is about to be imported
            raise AttributeError(f"module 'replidict' has no attribute {name!r}")
        del package.__getattr__
        loader.exec_module(package)
        return getattr(package, name)

    vars(package)["__getattr__"] = load_and_get
    sys.modules["replidict"] = package


def main() -> None:
    """Run the command."""
    if "replidict" not in sys.modules:
        _import_package_lazily()
    from replidict.cli.main import main as command

    command()
