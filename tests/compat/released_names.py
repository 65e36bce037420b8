"""Records what programs can rely on in a release: names and arguments, and pickled objects.

`python -m tests.compat.released_names tests/compat/data/RELEASE` writes both, for the release that is imported.
"""

from __future__ import annotations

import importlib
import inspect
import pickle
import sys
import tempfile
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
    "JobInfo", "MemberChange", "Registration",
}  # fmt: skip
"""Only the package creates these objects, so the arguments of their constructors may change."""

Kind = inspect.Parameter


def listed() -> Iterator[str]:
    """Yield a line for each name, with the arguments of functions and classes."""
    for name in (*MODULES, *(f"replidict.contrib.{adapter}" for adapter in ADAPTERS)):
        try:
            module = importlib.import_module(name)
        except ImportError:  # this release does not have it
            continue
        for public in getattr(module, "__all__", None) or _own_names(module):
            if not inspect.ismodule(found := getattr(module, public)):
                yield from _of(f"{name}.{public}", found)
    main = importlib.import_module("replidict.command.main")
    yield from _of_command("$ replidict", main.main if isinstance(main.main, click.Command) else main.cli)
    yield from _of_http()


def _own_names(module: Any) -> list[str]:
    return [
        name
        for name, found in vars(module).items()
        if not name.startswith("_") and getattr(found, "__module__", "") == module.__name__
    ]


def _of(name: str, found: Any) -> Iterator[str]:
    if not inspect.isclass(found):
        yield f"{name} {_arguments(found)}".rstrip() if callable(found) else name
        return
    yield name if found.__name__ in GIVEN else f"{name} {_arguments(found)}".rstrip()
    for base in found.__mro__[1:]:
        if issubclass(found, Exception) and base is not object:
            yield f"{name} < {base.__name__}"
    for member in dir(found):
        definer = next(base for base in found.__mro__ if member in vars(base)) if hasattr(found, member) else found
        if not member.startswith("_") and definer.__module__.startswith(("replidict", "collections")):
            value = inspect.getattr_static(found, member)
            value = value.__func__ if isinstance(value, classmethod | staticmethod) else value
            yield f"{name}.{member} {_arguments(value) if inspect.isfunction(value) else ''}".rstrip()
    for field in getattr(found, "__dataclass_fields__", ()):
        yield f"{name}.{field}"


def _arguments(function: Any) -> str:
    """Format the arguments: `a=` is optional, `*a` is keyword-only, `/a` is positional-only."""
    try:
        given = list(inspect.signature(function).parameters.values())
    except (TypeError, ValueError):
        return ""
    signs: dict[Any, str] = {Kind.KEYWORD_ONLY: "*", Kind.POSITIONAL_ONLY: "/"}
    signs |= {Kind.VAR_POSITIONAL: "**", Kind.VAR_KEYWORD: "***"}
    return " ".join(f"{signs.get(each.kind, '')}{each.name}{'=' * (each.default is not Kind.empty)}" for each in given)


def _of_command(name: str, command: click.Command) -> Iterator[str]:
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            for option in (*parameter.opts, *parameter.secondary_opts):
                yield f"{name} {option}"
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
        client = TestClient(asgi(d), base_url="http://localhost")
        d["a"] = 1
        for route in ("/status", "/members"):
            found = client.get(route).json()
            for field in found["members"][0] if route == "/members" else found:
                yield f"GET {route} {field}"
        for family in text_string_to_metric_families(client.get("/metrics").text):
            yield from {f"metric {sample.name}" for sample in family.samples}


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
            jobs, events = d.queue("jobs/"), d.stream("events/")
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
