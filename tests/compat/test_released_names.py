"""Programs written for an earlier release keep working, because every name that it had is still there.

`tests/compat/data/RELEASE/` contains the names of a release and some pickled objects. `released_names.py` wrote them
with that release's own code. Never edit them.
"""

import importlib
import inspect
import pickle
import re
import subprocess
import sys
import typing
from dataclasses import is_dataclass
from functools import lru_cache
from pathlib import Path

import pydantic
import pytest

import replidict
from replidict.cli.main import main
from tests.compat import old_release
from tests.compat.released_names import listed

DATA = Path(__file__).parent / "data"
RELEASES = sorted(names.parent.name for names in DATA.glob("*/names"))


EXPLAINED = {
    r"^async replidict\.aio\.Queue\.cancel$": "it still returns a coroutine, unless it is given a transaction",
    r"\.Queue\.cancel: number|\.Queue\.cancel: job, which": "the argument is called job: a listed break",
    r"^replidict\.contrib\.(patroni\.T|tooz\.(Answer|P))$": "type variables, which no page has named",
    r"\.Index\.scan: prefix=, now first=$": "the positional argument must be a tuple: a listed break",
}
"""Patterns for the recorded lines that no longer hold, and why that breaks no program or is a listed break."""


def split(lines: list[str]) -> dict[str, list[str]]:
    """Return the arguments of each name. Any other line counts as a name without arguments."""
    found = {}
    for line in lines:
        name, *arguments = line.split(" ") if line.startswith("replidict") and " < " not in line else [line]
        found[name] = arguments
    return found


@lru_cache(1)
def present() -> dict[str, list[str]]:
    return split(list(listed()))


def refused(before: list[str], now: list[str]) -> list[str]:
    """Return the arguments that a call could pass before but not now, and those that have become mandatory."""
    by_position = [each.lstrip("/") for each in now if not each.startswith("*")]
    names = {each.lstrip("*/").rstrip("=") for each in now if not each.startswith("/")}
    wrong = []
    for position, each in enumerate(one for one in before if not one.startswith("*")):
        same = by_position[position : position + 1] or ["nothing"]
        if same[0].rstrip("=") != each.lstrip("/").rstrip("=") or (each.endswith("=") and not same[0].endswith("=")):
            wrong.append(f"{each}, now {same[0]}")
    by_name = [each for each in before if not each.startswith("/") and each != "self"]
    wrong += [each for each in by_name if each.lstrip("*").rstrip("=") not in names]
    return wrong + [f"{name}, which is mandatory now" for name in mandatory(now) - mandatory(before)]


def mandatory(arguments: list[str]) -> set[str]:
    return {each.lstrip("*/") for each in arguments if not each.endswith("=") and not each.startswith("**")}


def breaks(release: str, now: dict[str, list[str]]) -> list[str]:
    """Return what a program of this release could rely on, and no longer can."""
    before = split((DATA / release / "names").read_text().splitlines())
    gone = {line for line in before.keys() - now.keys() if not any(re.search(each, line) for each in EXPLAINED)}
    if sys.platform != "linux":  # prometheus_client reads these from /proc
        gone = {line for line in gone if not line.startswith("metric process_")}
    found = [f"gone: {line}" for line in gone if not line.startswith("required ")]
    for name in before.keys() & now.keys():
        changes = [f"{name}: {argument}" for argument in refused(before[name], now[name])]
        found += [line for line in changes if not any(re.search(each, line) for each in EXPLAINED)]
    for line in now.keys() - before.keys():
        kind, _, name = line.partition(" ")
        if (kind == "async" and name in before) or (kind == "required" and name.rpartition(" ")[0] in before):
            found.append(f"new: {line}")
    return sorted(found)


@pytest.mark.parametrize("release", RELEASES)
def test_nothing_is_gone(release: str) -> None:
    """Every class, field, argument, default, flag, environment variable, route and metric of an earlier release is
    still there, and nothing has become mandatory."""
    assert breaks(release, present()) == []


@pytest.mark.exhaustive
def test_deliberate_breaks_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The compatibility check reports each of several deliberate breaking changes, and nothing else."""

    async def close(self): ...

    node, timeout = (next(p for p in main.commands["get"].params if p.name == name) for name in ("node", "timeout"))
    monkeypatch.setattr(node, "envvar", "REPLIDICT_ADDRESS")
    monkeypatch.setattr(timeout, "required", True)
    monkeypatch.setitem(replidict.Options.__init__.__kwdefaults__, "durability", "process")
    monkeypatch.setattr(replidict.SubDict, "barrier", lambda self, *, timeout: None)
    monkeypatch.setattr(replidict.SubDict, "__ior__", None)
    monkeypatch.setattr(replidict.Watch, "close", close)
    assert breaks(old_release.PREVIOUS, split(list(listed()))) == [
        "gone: default replidict.Options durability='fsync'",
        "gone: default replidict.SubDict.barrier timeout=None",
        "gone: environment REPLIDICT_NODE $ replidict get --node",
        "gone: special replidict.SubDict.__ior__",
        "new: async replidict.Watch.close",
        "new: required $ replidict get --timeout",
        "replidict.SubDict.barrier: timeout, which is mandatory now",
    ]


def test_every_supported_release_is_recorded() -> None:
    """Every release whose programs are supported has recorded names, so none is left out of these tests by accident."""
    assert RELEASES == sorted(old_release.PEERS) != []


@pytest.mark.parametrize("release", RELEASES)
def test_pickled_objects_load(release: str) -> None:
    """Objects that were pickled with an earlier release can be loaded, even if their classes have moved."""
    found = pickle.loads((DATA / release / "pickled").read_bytes())  # noqa: S301 -- it is our own
    assert found[0] == replidict.Versioned({"a": 1}, 7)
    assert found[1] == replidict.Backup(Path("/b"), 3, 5, 7, 4096)
    for each in found:
        assert type(each) is getattr(replidict, type(each).__name__) and repr(each)
        again = pickle.loads(pickle.dumps(each))  # noqa: S301 -- the same
        assert repr(again) == repr(each)


def test_a_changed_argument_is_noticed() -> None:
    """`refused` reports a new signature if it would break calls that the old one accepted."""
    # In this notation, "name=" has a default, "*name" is keyword-only, and "/name" is positional-only.
    before = ["self", "key", "value=", "*timeout="]
    assert refused(before, ["self", "key", "value=", "more=", "*ttl=", "*timeout="]) == []
    assert refused(before, ["self", "key", "value=", "timeout="]) == []
    for now in (
        ["self", "value=", "key", "*timeout="], ["self", "key", "value=", "*seconds="], ["self", "key"],
        ["self", "key", "value", "*timeout="], ["self", "key", "value=", "*timeout=", "*ttl"],
        ["self", "key", "value=", "*timeout"], ["/self", "/key", "value=", "*timeout="],
    ):  # fmt: skip
        assert refused(before, now) != []


CLASSES = [each for name in replidict.__all__ if isinstance(each := getattr(replidict, name), type)]
RECORDS = [kind for kind in CLASSES if is_dataclass(kind) or issubclass(kind, tuple)]


@pytest.mark.parametrize("name", ["ReplicatedDict", "Queue", "Lock", "Transaction"])
def test_a_class_shows_its_source(name):
    """`ReplicatedDict??` in IPython finds the source."""
    assert re.search(rf"^class {name}\b", inspect.getsource(getattr(replidict, name)), re.MULTILINE)


def test_the_package_can_be_reloaded():
    """`importlib.reload` succeeds, and keeps the classes."""
    reloaded = importlib.reload(replidict)
    assert all(getattr(reloaded, kind.__name__) is kind for kind in CLASSES)


def test_the_annotations_of_records_can_be_resolved():
    """That holds for `typing`, and for pydantic."""
    for kind in [*RECORDS, replidict.Usage]:
        assert typing.get_type_hints(kind).keys() >= kind.__annotations__.keys()
    assert len(RECORDS) > 15
    for kind in set(RECORDS) - {replidict.TLS}:  # pydantic has no schema for the type of `TLS.names`
        assert pydantic.TypeAdapter(kind).json_schema()


DUMP = """
import pickle, sys, replidict
classes = {name: each for name in replidict.__all__ if isinstance(each := getattr(replidict, name), type)}
pickle.dump({name: pickle.dumps(kind) for name, kind in classes.items()}, sys.stdout.buffer)
"""

LOAD = """
import pickle, sys
pickled = pickle.load(sys.stdin.buffer)
pickle.loads(pickled["Codec"])  # this imports the package
import replidict
assert [name for name, each in pickled.items() if pickle.loads(each) is not getattr(replidict, name)] == []
"""


@pytest.mark.parametrize("release", RELEASES)
def test_a_fresh_process_finds_every_class_that_a_release_has_pickled(release):
    """Every public class can be loaded from an earlier release's pickle, in a process that has not imported replidict
    yet."""
    pickled = subprocess.check_output([sys.executable, "-c", DUMP], cwd=old_release.sources(release))
    subprocess.run([sys.executable, "-c", LOAD], input=pickled, cwd=old_release.ROOT, check=True)
