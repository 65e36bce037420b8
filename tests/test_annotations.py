"""Python evaluates an annotation only when a tool asks for it, so a wrong one would go unnoticed until then."""

import importlib
import inspect
import pkgutil
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import TypeAliasType, get_type_hints

import pytest

import replidict

pytestmark = pytest.mark.slow


def definitions(owner: ModuleType | type, module: str) -> Iterator[object]:
    """Yield the aliases, functions and classes that a module or a class defines, including nested ones."""
    for member in list(vars(owner).values()):
        for attribute in ("__func__", "fget", "func"):  # of a class or static method, a property, and a cached one
            member = getattr(member, attribute, member) if isinstance(owner, type) else member
        if issubclass(type(member), TypeAliasType | FunctionType | type) and member.__module__ == module:
            yield member
            if isinstance(member, type) and member is not owner:
                yield from definitions(member, module)


def is_method(hint) -> bool:
    """In a class, a method such as `set` hides the built-in class of that name."""
    return isinstance(hint, property) or (isinstance(hint, FunctionType) and hint.__qualname__ != hint.__name__)


def problem_of(definition) -> str | None:
    try:
        if isinstance(definition, TypeAliasType):
            hints = {"its value": definition.__value__}
        else:
            hints = get_type_hints(definition)
        if isinstance(definition, FunctionType):
            inspect.signature(definition)
    except Exception as error:  # noqa: BLE001 -- it is reported
        return repr(error)
    hidden = [name for name, hint in hints.items() if is_method(hint)]
    return f"the annotations of {hidden} name methods" if hidden else None


def test_every_annotation_resolves():
    """`get_type_hints` and `inspect.signature` work for everything that the package defines, and each alias has a
    value."""
    names = [each.name for each in pkgutil.walk_packages(replidict.__path__, "replidict.")]
    modules = [importlib.import_module(name) for name in names if not name.endswith("__main__")]
    found = [each for module in modules for each in definitions(module, module.__name__)]
    assert {replidict.ReplicatedDict.set, replidict.Options, replidict.options.Seconds} <= set(found)
    assert {f"{each.__module__}.{each.__name__}": problem for each in found if (problem := problem_of(each))} == {}


@pytest.mark.parametrize("module", ["replidict", "replidict.aio", "replidict.testing"])
def test_every_public_callable_has_a_signature(module):
    """That includes constructors, inherited methods and decorated functions."""
    package = importlib.import_module(module)
    public = [each for name in package.__all__ if callable(each := getattr(package, name))]
    methods = [
        method
        for kind in filter(inspect.isclass, public)
        for name, method in inspect.getmembers(kind, inspect.isroutine)
        if not name.startswith("_") and str(getattr(method, "__module__", "")).startswith("replidict")
    ]
    assert methods
    for each in public + methods:
        get_type_hints(each)
        if not (inspect.isclass(each) and issubclass(each, BaseException)):  # built-in constructors have no signature
            inspect.signature(each)
