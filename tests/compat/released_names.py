"""Records what programs can rely on in a release: its interface, and pickled objects.

`python -m tests.compat.released_names tests/compat/data/RELEASE` writes both, for the release that is imported.
"""

import ast
import importlib.util
import inspect
import pickle
import re
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

MODULES = ("replidict", "replidict.errors", "replidict.aio", "replidict.http", "replidict.testing", "replidict.contrib")
ADAPTERS = ("django", "apscheduler", "cachelib", "limits", "key_value", "tooz", "prometheus", "celery", "patroni")
"""The modules of `replidict.contrib`."""

GIVEN = {
    "Status", "Member", "LockInfo", "Change", "Event", "Entry", "Job", "Backup", "Held", "Lease", "Lock", "Semaphore",
    "Leadership", "Watch", "Transaction", "AsyncDict", "SimulationResult", "Simulated", "Clock",
    "JobInfo", "MemberChange", "Registration", "ConsistentView",
}  # fmt: skip
"""Only the package creates these objects, so the arguments of their constructors may change."""

SPECIAL = {
    f"__{name}__"
    for name in (
        "getitem", "setitem", "delitem", "contains", "len", "iter", "next", "reversed", "bool", "call", "eq", "hash",
        "lt", "or", "ror", "ior", "enter", "exit", "aenter", "aexit", "aiter", "anext", "await", "class_getitem",
        "copy", "deepcopy", "fspath",
    )
}  # fmt: skip
"""The special methods that programs use through Python's syntax and built-in functions."""

Kind = inspect.Parameter


def listed() -> Iterator[str]:
    """Yield a line for each name, with the arguments of functions and classes, and a line for each other fact."""
    for name in (*MODULES, *(f"replidict.contrib.{adapter}" for adapter in ADAPTERS)):
        try:
            module = importlib.import_module(name)
        except ImportError:  # this release does not have it
            continue
        for public in getattr(module, "__all__", None) or _own_names(module):
            if not inspect.ismodule(found := getattr(module, public)):
                yield from _of(f"{name}.{public}", found)
    main = importlib.import_module("replidict.cli.main")
    yield from _of_command("$ replidict", main.main if isinstance(main.main, click.Command) else main.cli)
    yield from _of_http()
    yield from _of_constants()
    yield from _of_source(Path(main.__file__).parents[2])


def _own_names(module: Any) -> list[str]:
    return [
        name
        for name, found in vars(module).items()
        if not name.startswith("_") and getattr(found, "__module__", "") == module.__name__
    ]


def _of(name: str, found: Any) -> Iterator[str]:
    if not inspect.isclass(found):
        yield from _of_callable(name, found) if callable(found) else [name]
        return
    yield from [name] if found.__name__ in GIVEN else _of_callable(name, found)
    for member in SPECIAL & {*dir(found)}:
        if getattr(found, member) not in (None, getattr(object, member, None)):
            yield f"special {name}.{member}"
    for base in found.__mro__[1:]:
        if issubclass(found, Exception) and base is not object:
            yield f"{name} < {base.__name__}"
    for member in dir(found):
        definer = next(base for base in found.__mro__ if member in vars(base)) if hasattr(found, member) else found
        if not member.startswith("_") and definer.__module__.startswith(("replidict", "collections")):
            value = inspect.getattr_static(found, member)
            value = value.__func__ if isinstance(value, classmethod | staticmethod) else value
            path = f"{name}.{member}"
            yield from _of_callable(path, value) if inspect.isfunction(value) else [path]
    for field in getattr(found, "__dataclass_fields__", ()):
        yield f"{name}.{field}"


def _of_callable(name: str, function: Any) -> Iterator[str]:
    """In the list of arguments, `a=` is optional, `*a` is keyword-only, and `/a` is positional-only."""
    try:
        given = list(inspect.signature(function).parameters.values())
    except TypeError, ValueError:
        given = []
    signs: dict[Any, str] = {Kind.KEYWORD_ONLY: "*", Kind.POSITIONAL_ONLY: "/"}
    signs |= {Kind.VAR_POSITIONAL: "**", Kind.VAR_KEYWORD: "***"}
    arguments = (f"{signs.get(each.kind, '')}{each.name}{'=' * (each.default is not Kind.empty)}" for each in given)
    yield " ".join([name, *arguments])
    if inspect.iscoroutinefunction(function):
        yield f"async {name}"
    yield from (f"default {name} {each.name}={each.default!r}" for each in given if _is_plain(each.default))


def _is_plain(default: object) -> bool:
    """Whether a default is a value that a program could pass, unlike a sentinel."""
    return isinstance(default, str | bytes | int | float | tuple | None)


def _of_command(name: str, command: click.Command) -> Iterator[str]:
    positional = [each for each in command.params if isinstance(each, click.Argument)]
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            for option in (*parameter.opts, *parameter.secondary_opts):
                yield f"{name} {option}"
        label = parameter.opts[0] if isinstance(parameter, click.Option) else f"#{positional.index(parameter) + 1}"
        yield f"{name} {label}"
        if parameter.required:
            yield f"required {name} {label}"
        if parameter.multiple or parameter.nargs < 0:
            yield f"repeatable {name} {label}"
        if getattr(parameter, "is_flag", False):
            yield f"flag {name} {label}"
        if parameter.envvar:
            yield f"environment {parameter.envvar} {name} {label}"
        if parameter.default is not None and _is_plain(parameter.default):
            yield f"default {name} {label}={parameter.default!r}"
        yield from (f"choice {name} {label} {each}" for each in getattr(parameter.type, "choices", ()))
    for each, below in getattr(command, "commands", {}).items():
        yield f"{name} {each}"
        yield from _of_command(f"{name} {each}", below)


def _of_http() -> Iterator[str]:
    from prometheus_client.parser import text_string_to_metric_families
    from starlette.testclient import TestClient

    import replidict

    http = importlib.import_module("replidict.http")
    asgi = http.asgi if hasattr(http, "asgi") else importlib.import_module("replidict.http.app").application
    with tempfile.TemporaryDirectory() as path, replidict.ReplicatedDict[Any, Any](path) as d:
        client = TestClient(asgi(d, token="token"), headers={"Authorization": "Bearer token"})
        for route in client.app.routes:
            yield from (f"route {method} {route.path_format}" for method in route.methods)
        d["a"] = 1
        for route in ("/status", "/members"):
            found = client.get(route).json()
            for field in found["members"][0] if route == "/members" else found:
                yield f"GET {route} {field}"
        for family in text_string_to_metric_families(client.get("/metrics").text):
            yield from {f"metric {sample.name}" for sample in family.samples}


def _of_constants() -> Iterator[str]:
    """Yield pytest's fixtures, and the status that each error has in HTTP and in the command."""

    def names_in(module: str) -> dict[str, Any]:
        root = Path(sys.modules["replidict"].__file__).parents[1]
        exists = (root / f"{module.replace('.', '/')}.py").exists()
        return vars(importlib.import_module(module)) if exists else {}

    yield from (f"fixture {name}" for name in names_in("_replidict_pytest") if name.startswith("replidict_"))
    for name, (status, _) in names_in("replidict.http.problems").get("PROBLEMS", {}).items():
        yield f"problem {name} {status}"
    for kind, status in names_in("replidict.cli.output").get("_STATUS", ()):
        yield f"exit {kind.__name__} {status}"


def _of_source(root: Path) -> Iterator[str]:
    """Yield the environment variables that the code names, and the project's extras and entry points."""
    for path in (root / "replidict").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Call | ast.Dict | ast.Subscript | ast.keyword | ast.Assign | ast.AnnAssign):
                texts = (str(each.value) for each in ast.iter_child_nodes(node) if isinstance(each, ast.Constant))
                yield from (f"environment {text}" for text in texts if re.fullmatch(r"[A-Z_]*REPLIDICT_[A-Z_]*", text))
    project = tomllib.loads((root / "pyproject.toml").read_text())["project"]
    yield from (f"extra {name}" for name in project["optional-dependencies"])
    for group, names in {"scripts": project["scripts"], **project.get("entry-points", {})}.items():
        yield from (f"entry-point {group} {name}" for name in names)


def objects() -> Iterator[Any]:
    """Yield an object of each class whose objects can be pickled."""
    import replidict

    yield replidict.Versioned({"a": 1}, 7)
    yield replidict.Backup(Path("/b"), 3, 5, 7, 4096)
    yield replidict.Options(heartbeat=0.05)
    yield replidict.TLS(cert="/a", key="/b", ca="/c")
    with tempfile.TemporaryDirectory() as path, replidict.ReplicatedDict[Any, Any](path) as d:
        yield d.status()
        yield d.members()[0]
        if hasattr(d, "watch"):
            with d.watch() as watch, d.lock("x"):
                d["a"] = 1
                yield watch.next()
                yield replace(d.locks()[0], holder="local")
        if hasattr(d, "connect"):
            jobs = d.queue("jobs/")
            events = d.stream("events/")
            jobs.put("job"), events.append("event")
            yield from (jobs.counts(), *jobs.scan())
    for name in sorted(replidict.__all__):
        found = getattr(replidict, name)
        if inspect.isclass(found) and issubclass(found, Exception):
            yield found("text")


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    (folder / "names").write_text("".join(f"{line}\n" for line in sorted(set(listed()))))
    (folder / "pickled").write_bytes(pickle.dumps(list(objects()), 4))
