"""What a member stores depends only on the log, whatever a test has patched (guarantee: Identical everywhere)."""

import ast
import datetime as dt
import sys
from importlib import import_module
from itertools import product
from pathlib import Path
from unittest import mock
from uuid import UUID

import pytest

from replidict import fsm
from replidict.fsm import commands as cmd
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, encode, encode_key
from replidict.version import LEVEL
from tests.support.random_logs import KEYS, NOON, NUMBERS, THEMES, VALUES, random_log
from tests.support.replaying import lower_limits
from tests.support.state_machine import NONCE, apply_next, batch, increment, reloaded

pytestmark = pytest.mark.slow


def names_used_in(path):
    """Yield (module, name) for what a file imports from a module, or looks up in one."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    modules = {"dt": "datetime"}
    for node in nodes:
        if isinstance(node, ast.Import):
            modules |= {each.asname or each.name: each.name for each in node.names}
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.module, each.name) for each in node.names)
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in modules:
            yield modules[node.value.id], node.attr


def used_from_the_standard_library():
    """Return (module, name) for each class and function that `fsm/` uses, except for the built-in ones."""
    used = {each for path in Path(fsm.__file__).parent.rglob("*.py") for each in names_used_in(path)}
    modules = sys.stdlib_module_names - {"builtins"}
    standard = [(module, name) for module, name in used if module.partition(".")[0] in modules]
    return sorted((module, name) for module, name in standard if callable(getattr(import_module(module), name)))


def log_of_all_types():
    """Return a log that uses each type as a key, compares values of each type, and adds numbers of each type."""
    key = encode_key("key")
    others = [UUID(int=2), NOON + dt.timedelta(1), dt.date(1999, 9, 9), dt.time(9), dt.timedelta(1), dt.timedelta(2)]
    operations = [cmd.Add(encode_key(each), encode(0)) for each in [*KEYS, *others]]
    for one, other in [*zip(VALUES, VALUES, strict=True), *product([*KEYS[-6:], *others], repeat=2)]:
        operations.append(cmd.Put(key, encode([1, one])))
        operations.append(cmd.CompareAndSet(key, encode([1.0, other]), encode("replaced")))  # equal, with other bytes
    for one, other in product([*NUMBERS, float("inf"), float("nan")], repeat=2):
        operations += [cmd.Put(key, encode(one)), increment("key", other)]
    return [cmd.encode(cmd.OpenSession(NONCE)), cmd.encode(cmd.RaiseLevel(LEVEL)), batch(1, *operations)]


@pytest.fixture(scope="module")
def logs():
    with pytest.MonkeyPatch.context() as patch:
        lower_limits(patch.setattr)
        yield [log_of_all_types(), *(random_log(seed, 50) for seed in range(len(THEMES)))]


def stored_after(logs):
    """Return the outcome of each entry, and what a member then has, also after a restart."""
    found = []
    for log in logs:
        machine = StateMachine(DEFAULT_CODEC)
        found += [(apply_next(machine, command), machine.digest()) for command in log]
        for each in machine, reloaded(machine):
            found += [list(each.items.items()), dict(each.system_rows.items()), each.digest()]
    return found


@pytest.fixture(scope="module")
def unpatched(logs):
    return stored_after(logs)


class Stub:
    """Unlike a mock, this can be given to `isinstance`, so that no error reveals it."""

    def __init__(self, *arguments, **options):
        pass


def test_a_member_stores_the_same_under_any_patch(logs, unpatched):
    """Each class and function of the standard library that `fsm/` uses is replaced in turn."""
    used = used_from_the_standard_library()
    assert {("datetime", "datetime"), ("uuid", "UUID"), ("heapq", "heappush")} <= set(used)
    used.remove(("collections.abc", "ItemsView"))  # from Python 3.13 on, replacing it breaks `Mapping.items` itself
    used += [("math", "isnan"), ("math", "isfinite")]
    for module, name in used:
        with mock.patch.object(import_module(module), name, Stub):
            stored = stored_after(logs)
        assert stored == unpatched, f"{module}.{name}"
