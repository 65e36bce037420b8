"""Programs written for an earlier release keep working, because every name that it had is still there.

`tests/compat/data/RELEASE/` contains the names of a release and some pickled objects. `released_names.py` wrote them
when the release was published, and they never change.
"""

from __future__ import annotations

import pickle
import pickletools
import typing
from functools import lru_cache
from pathlib import Path

import pydantic
import pytest

import replidict
from tests.compat.released_names import listed

DATA = Path(__file__).parent / "data"
RELEASES = sorted(names.parent.name for names in DATA.glob("*/names"))


def split(lines: list[str]) -> dict[str, list[str]]:
    """Return the arguments of each name. Names of HTTP, the command line and errors contain spaces and have no
    arguments."""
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
    wrong += [each for each in before if each.startswith("*") and each.lstrip("*").rstrip("=") not in names]
    known = {each.lstrip("*/").rstrip("=") for each in before}
    needed = [each for each in now if not each.endswith("=") and not each.startswith("**")]
    return wrong + [f"{each}, which is needed now" for each in needed if each.lstrip("*/") not in known]


@pytest.mark.parametrize("release", RELEASES)
def test_nothing_is_gone(release: str) -> None:
    """Every class, field, argument, command-line option, field of an HTTP answer and metric of an earlier release still
    exists."""
    before = split((DATA / release / "names").read_text().splitlines())
    now = present()
    assert sorted(before.keys() - now.keys()) == []
    wrong = {name: refused(arguments, now[name]) for name, arguments in before.items()}
    assert {name: found for name, found in wrong.items() if found} == {}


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
    """`refused` accepts compatible signatures, and reports others."""
    before = ["self", "key", "value=", "*timeout="]
    assert refused(before, ["self", "key", "value=", "more=", "*ttl=", "*timeout="]) == []
    assert refused(before, ["self", "key", "value=", "timeout="]) == []
    for now in (
        ["self", "value=", "key", "*timeout="], ["self", "key", "value=", "*seconds="], ["self", "key"],
        ["self", "key", "value", "*timeout="], ["self", "key", "value=", "*timeout=", "*ttl"],
    ):  # fmt: skip
        assert refused(before, now) != []


@pytest.mark.parametrize(
    "name", ["Backup", "Change", "Entry", "Event", "LockInfo", "Member", "Options", "Status", "TLS", "Versioned"]
)
def test_a_pickle_names_the_package(name):
    """A new pickle does not depend on the module that defines its class. The annotations can still be resolved."""
    kind = getattr(replidict, name)
    assert next(argument for _, argument, _ in pickletools.genops(pickle.dumps(kind, 0))) == f"replidict {name}"
    assert typing.get_type_hints(kind)
    if kind is not replidict.TLS:  # pydantic has no schema for the type of `names`
        assert pydantic.TypeAdapter(kind).json_schema()
