"""The docstrings of the public names: their examples run, and they explain each argument, result, error and field.

A method of `replidict.aio` may leave explanations to the method of the same name for threads.
"""

import ast
import asyncio
import builtins
import doctest
import inspect
import io
import re
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import fields, is_dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

import replidict
from examples.demo import free_addresses
from replidict import ReplicatedDict, aio
from replidict.aio import async_dict, leadership, leases, locks, queues, watch
from tests.docs.upgrade_steps import upgraded_examples
from tests.support.pages import LOOPBACK

CLASSES = {name: each for name in replidict.__all__ if isinstance(each := getattr(replidict, name), type)}

SECTIONS = re.compile(r"^(Args|Returns|Raises|Attributes|Example):$", re.MULTILINE)

NEVER_RAISES = {
    "ConsistentView.items",
    "ConsistentView.keys",
    "ConsistentView.values",
    "Following.close",
    "Leadership.stop",
    "Lease.revoke",
    "Listener.close",
    "Registration.close",
    "Schedule.close",
    "ReplicatedDict.items",
    "ReplicatedDict.keys",
    "ReplicatedDict.status",
    "ReplicatedDict.values",
    "Transaction.items",
    "Transaction.keys",
    "Transaction.values",
    "Watch.close",
    "Worker.stop",
}
"""Methods that raise no errors of their own. A view raises errors only when it is read."""


def own_classes(kind: type) -> list[type]:
    return [each for each in kind.__mro__ if each.__module__.partition(".")[0] == "replidict"]


def methods() -> Iterator[tuple[str, Any]]:
    """All public methods and properties that this package defines for public classes, including inherited ones."""
    for name, kind in CLASSES.items():
        found: dict[str, Any] = {}
        for each in reversed(own_classes(kind)):
            if each is kind or each not in CLASSES.values():  # a public base class is checked under its own name
                found |= {key: value for key, value in vars(each).items() if not key.startswith("_")}
        for key, value in found.items():
            if isinstance(value, staticmethod | classmethod):
                value = value.__func__
            if inspect.isfunction(value) or isinstance(value, property):
                yield f"{name}.{key}", value


METHODS = dict(methods())
PUBLIC: dict[str, Any] = {**CLASSES, **METHODS}


def sections_of(documented: Any) -> dict[str, str]:
    """The sections of a docstring in Google style, by heading. The text before the first one has the key ''."""
    first, *rest = SECTIONS.split(inspect.getdoc(documented) or "")
    return {"": first, **dict(zip(rest[::2], rest[1::2], strict=True))}


def named_in(section: str) -> list[str]:
    """The names that a section explains. A line may begin with several names, separated by commas."""
    lines = re.findall(r"^    (\w[\w, ]*):", section, re.MULTILINE)
    return [name.strip() for line in lines for name in line.split(",")]


def arguments_of(function: Any) -> list[str]:
    return [name for name in inspect.signature(function).parameters if name not in ("self", "cls")]


def examples(root: Path, *patterns: str) -> list[doctest.DocTest]:
    """The examples in these files of a package. doctest's own finder skips a class that claims another module."""
    return [
        doctest.DocTestParser().get_doctest(text, {}, f"{path.stem}.{node.name}", str(path), node.lineno)
        for pattern in patterns
        for path in sorted(root.glob(pattern))
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
        if ">>>" in (text := ast.get_docstring(node) or "")
    ]


PACKAGE = Path(replidict.__file__).parent
EXAMPLES = examples(PACKAGE, "*.py", "api/*.py", "security/*.py", "fsm/values/codec.py")


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.name)
def test_an_example_runs(example: doctest.DocTest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The example in a docstring prints what it shows. It runs with an empty dict `d` and free addresses."""
    monkeypatch.chdir(tmp_path)
    run_example(example)


def run_example(example: doctest.DocTest) -> None:
    named = sorted({address for each in example.examples for address in LOOPBACK.findall(each.source)})
    free = dict(zip(named, sorted(free_addresses(len(named))), strict=True))
    for each in example.examples:
        each.source = LOOPBACK.sub(lambda address: free[address[0]], each.source)
        each.want = LOOPBACK.sub(lambda address: free[address[0]], each.want)
    report: list[str] = []
    with ReplicatedDict[Any, Any]("d") as d:
        example.globs = {"d": d, "ReplicatedDict": ReplicatedDict}
        failures, _ = doctest.DocTestRunner(optionflags=doctest.ELLIPSIS).run(example, out=report.append)
    assert not failures, "".join(report)


def test_every_method_is_shown() -> None:
    """Each public method is called in an example of its class, either its own or one that shows several methods."""
    sources: dict[str, str] = {}
    for name, documented in PUBLIC.items():
        kind = name.partition(".")[0]
        sources[kind] = sources.get(kind, "") + sections_of(documented).get("Example", "")
    methods = [name.split(".") for name, each in METHODS.items() if inspect.isfunction(each)]
    assert len(methods) > 60
    sources["SubDict"] += sources["ReplicatedDict"]
    assert [f"{kind}.{name}" for kind, name in methods if not re.search(rf"\b{name}\(", sources[kind])] == []


def test_the_examples_are_found() -> None:
    """Each "Example" section of a public docstring has lines that are run."""
    shown = [name for name, each in PUBLIC.items() if "Example" in sections_of(each)]
    assert len(shown) > 40
    docstrings = {example.docstring for example in EXAMPLES}
    assert [name for name in shown if inspect.getdoc(PUBLIC[name]) not in docstrings] == []
    assert [name for name in shown if ">>>" not in sections_of(PUBLIC[name])["Example"]] == []
    assert not any("+SKIP" in (inspect.getdoc(each) or "") for each in PUBLIC.values())


@pytest.mark.parametrize("name", [name for name, each in METHODS.items() if inspect.isfunction(each)])
def test_a_method_says_what_goes_in_and_out(name: str) -> None:
    """A docstring explains all parameters in order, the errors, and the result unless the first line does."""
    method = METHODS[name]
    sections = sections_of(METHODS[name])
    assert named_in(sections.get("Args", "")) == arguments_of(method)
    begins = re.search(r"\breturn\b", sections[""].strip().split("\n")[0], re.IGNORECASE)
    assert inspect.signature(method).return_annotation is None or "Returns" in sections or begins
    assert ("Raises" in sections) == (name not in NEVER_RAISES)
    errors = named_in(sections.get("Raises", ""))
    assert [each for each in errors if not hasattr(replidict, each) and not hasattr(builtins, each)] == []


def test_the_constructors_are_explained() -> None:
    """The docstrings of the constructors explain all arguments and the errors, and have an example."""
    for kind in (ReplicatedDict, replidict.TLS):
        sections = sections_of(kind)
        assert named_in(sections["Args"]) == arguments_of(kind)
        assert {"Raises", "Example"} <= set(sections)


def definition_of(name: str) -> ast.ClassDef:
    """The definition of a public class. `inspect` can't find it if its `__module__` is the package."""
    imports = [node for node in ast.parse(inspect.getsource(replidict)).body if isinstance(node, ast.ImportFrom)]
    [module] = [str(node.module) for node in imports if name in [alias.name for alias in node.names]]
    body = ast.parse(inspect.getsource(sys.modules[module])).body
    return next(node for node in body if isinstance(node, ast.ClassDef) and node.name == name)


@pytest.mark.parametrize(
    "name", [name for name, kind in CLASSES.items() if is_dataclass(kind) or hasattr(kind, "_fields")]
)
def test_each_field_is_explained(name: str) -> None:
    """Each field of a public record is explained, by its own docstring or in the section "Attributes" or "Args"."""
    kind: Any = CLASSES[name]
    wanted = [each.name for each in fields(kind)] if is_dataclass(kind) else list(kind._fields)
    sections = sections_of(kind)
    explained = set(named_in(sections.get("Attributes", sections.get("Args", ""))))
    body = definition_of(name).body
    for field, text in pairwise(body):
        if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr) and isinstance(text.value, ast.Constant):
            explained.add(field.target.id)  # type: ignore[union-attr]
    assert [each for each in wanted if each not in explained] == []


# -- coroutines -----------------------------------------------------------------------------------------------------

TWINS: list[tuple[type, type]] = [
    (async_dict.AsyncDict, ReplicatedDict),
    (leadership.Leadership, replidict.Leadership),
    (leases.Lease, replidict.Lease),
    (locks.Lock, replidict.Lock),
    (queues.Job, replidict.Job),
    (queues.Queue, replidict.Queue),
    (queues.Stream, replidict.Stream),
    (watch.Watch, replidict.Watch),
]
"""The classes of `replidict.aio`, each with the class for threads whose docstrings explain its methods."""

AIO_EXAMPLES = examples(PACKAGE, "aio/*.py")


@pytest.mark.parametrize("example", AIO_EXAMPLES, ids=lambda example: example.name)
def test_an_example_with_await_runs(example: doctest.DocTest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The example in a docstring of `replidict.aio` prints what it shows. It runs with an empty dict `a`."""
    monkeypatch.chdir(tmp_path)
    run_example_with_await(example)


def run_example_with_await(example: doctest.DocTest) -> None:
    async def run() -> None:
        async with aio.open("d") as a:
            names = {"a": a, "replidict": replidict}
            for each in example.examples:
                code = compile(each.source, example.name, "single", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
                with redirect_stdout(io.StringIO()) as output:
                    waiting = eval(code, names)
                    if inspect.iscoroutine(waiting):
                        await waiting
                assert output.getvalue() == each.want, each.source

    asyncio.run(run())


@pytest.mark.exhaustive
@pytest.mark.parametrize(("folder", "run"), [("api", run_example), ("aio", run_example_with_await)])
def test_the_examples_of_the_previous_release_still_run(folder, run, tmp_path_factory, monkeypatch) -> None:
    """The docstring examples of the previous release work after the changelog's steps, because people have copied
    them into their programs.
    """
    found = examples(upgraded_examples(tmp_path_factory.mktemp("release")), f"replidict/{folder}/*.py")
    assert len(found) > 7
    for example in found:
        monkeypatch.chdir(tmp_path_factory.mktemp(example.name))
        run(example)


def test_the_examples_with_await_are_found() -> None:
    """Each "Example" section in `replidict.aio` has lines that are run."""
    shown = sum(
        "Example:" in (ast.get_docstring(node) or "")
        for path in Path(aio.__path__[0]).glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
    )
    assert len(AIO_EXAMPLES) == shown > 7


@pytest.mark.parametrize(("kind", "twin"), TWINS, ids=lambda kind: kind.__name__)
def test_a_coroutine_says_what_goes_in(kind: type, twin: type) -> None:
    """The docstring of each public method of `replidict.aio` begins with a line of its own. It explains all parameters
    in order, or leaves that to the method for threads with the same name and parameters."""
    for name, method in inspect.getmembers(kind, inspect.isfunction):
        if name.startswith("_"):
            continue
        first = (method.__doc__ or "").split("\n\n")[0].strip()
        assert re.fullmatch(r"[A-Z`(].*[.]", first), f"{name}: {first!r}"
        explained = named_in(sections_of(method).get("Args", ""))
        if explained or not hasattr(twin, name):
            assert explained == arguments_of(method), name
        else:
            assert arguments_of(method) == arguments_of(getattr(twin, name)), name
