"""A statement that changes a value which it has only just read gets a warning. No other statement does."""

from __future__ import annotations

import _thread
import ast
import asyncio
import dis
import inspect
import pickle
import warnings
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from replidict import LostChangeWarning, ReplicatedDict
from replidict.calls import lost_changes
from replidict.calls.lost_changes import MUTATORS, MUTATORS_WITH_RESULT
from tests.support.clusters import QUICK, wait_until
from tests.support.tiers import EFFORT

VALUES = {"dict": {"n": 1, "list": [1], "dict": {"n": 1}}, "list": [2, 1], "set": {1}, "bytes": bytearray(1), "n": 1}

LOST = """
d["dict"]["n"] = 2
d["dict"]["n"] += 1
del d["dict"]["n"]
d["dict"][str(len(x))] = 2
d["dict"]["dict"]["n"] = 2
d["dict"]["list"].append(2)
d["dict"]["list"] += [2]
d["dict"].update(n=2)
d["dict"].pop("n")
d["dict"].setdefault("new", 1)
d["dict"].setdefault("new", []).append(1)
d["dict"].get("list").append(1)
d["dict"].get("list", []).append(1)
d["list"].append(1 if x else 2)
d["list"].extend([each for each in x])
d["list"].sort(key=abs)
d["list"][:] = []
d["list"][1:] += [1]
del d["list"][:1]
d["set"].add(2)
d["bytes"][0] = 1
d.get("list").append(1)
d.get("dict", {})["n"] = 2
d.setdefault("new", []).append(1)
d.setdefault("dict", {})["n"] = 2
y, d["dict"]["n"] = 1, 2
y = d["dict"]["n"] = 2
(lambda: d["list"].append(1))()
for d["dict"]["n"] in x: pass
""".strip().splitlines()

KEPT = """
__import__("functools").lru_cache(d.get)("list").append(3)
__import__("collections").defaultdict(__import__("functools").partial(d.get, "list"))["any"].append(3)
sorted(["list"], key=d.get).pop()
get = __import__("functools").lru_cache(d.get); get("list").append(3)
y = d["dict"]; y["n"] = 2
y = z = d["dict"]; y["n"] = 2
(y := d["dict"])["n"] = 2
(y := d["list"]).append(1)
d["list"] += [1]
d["dict"] |= {"n": 2}
d["n"] += 1
d["list"] = [*d["list"], 1]
y = d["list"].pop()
x.append(d["dict"].setdefault("n", 1))
y = d["dict"].setdefault("list", [])
y = d["dict"].get("list"); y.append(1)
x[0] = d["list"]
x[d["dict"]["n"] - 1] = d["list"]
x[len(d["list"]) - 2] += 1
x[:] = d["list"]
x[d["dict"]["n"] - 1] += 1
y = [0, 0]; y[d["dict"]["n"]] += 1
x[: d["list"][1]] += [1]
d["dict"].get("absent", x).append(1)
x.append(d["list"])
x.extend(d["list"])
o.name = d["list"]
o.name, x[0] = d["list"]
x[0], o.name = d["list"], 1
d["list"].count(1)
d["list"].copy().append(1)
(d["list"] + [1]).append(1)
[d["list"]].append(1)
{"a": d["list"]}["b"] = 1
(d["list"] and x).append(1)
(d["list"] if not x else x)[0] = 1
y = d["list"].append
d["dict"]
d.get("absent", x).append(1)
for x[0] in d["list"]: pass
""".strip().splitlines()


@pytest.fixture
def d(d):
    d.update(VALUES)
    return d


def warnings_of(statement, d, mode="exec"):
    """Run a statement in a module, as in an interactive session, or in a function. Return its warnings."""
    if mode == "function":
        statement = f"def function(d=d, x=x, o=o):\n {statement}\nfunction()"
    flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    code = compile(f"{statement}\n", "<program>", "single" if mode == "single" else "exec", flags)
    with warnings.catch_warnings(record=True, action="always") as caught:
        result = eval(code, {"d": d, "x": [1], "o": Basket()})
        if inspect.iscoroutine(result):
            asyncio.run(result)
    return caught


@pytest.mark.parametrize("mode", ["exec", "single", "function"])
def test_which_statements_get_a_warning(d, mode):
    """Each statement in `LOST` changes a temporary copy of a value, and gets one `LostChangeWarning`. No statement in
    `KEPT` gets one. The same holds in a transaction."""
    for statement in LOST + KEPT:
        d.update(VALUES)
        direct = warnings_of(statement, d, mode)
        with d.transaction() as t:
            within = warnings_of(statement, t, mode)
            t.update(VALUES)
        for caught in (direct, within):
            expected = [(LostChangeWarning, "<program>")] * (statement in LOST)
            assert [(each.category, each.filename) for each in caught] == expected, statement


def test_every_way_to_read(any_dict):
    """Changing a value right after reading it gives a warning that recommends `edit`, also on a sub-dict and in a
    coroutine. Assigning the value to a variable first gives none."""
    any_dict.update({"a/list": [], "b/list": []})
    for prefix in ("a/", "b/"):
        for read in [
            'd["list"]',
            'd.get("list", linearizable=True)',
            '(await d.aio.get("list"))',
            '(await d.aio.get("list", linearizable=True))',
            '(await d.aio.setdefault("list", []))',
        ]:
            [warning] = warnings_of(f"{read}.append(1)", any_dict.sub(prefix))
            assert warning.filename == "<program>"
            assert f"`with d.sub({prefix!r}).edit('list') as value:`" in str(warning.message)
            assert not warnings_of(f"y = {read}; y.append(1)", any_dict.sub(prefix))


@dataclass(slots=True)
class Account:
    tags: list[str] = field(default_factory=list)

    def update(self):
        """Has the name of a mutator, but may be there for another effect."""


@dataclass
class Basket:
    name: str = ""
    account: Account = field(default_factory=Account)

    @property
    def shared(self):
        return []


class Pickles:
    encode = staticmethod(pickle.dumps)
    decode = staticmethod(pickle.loads)


def test_objects(d, tmp_path):
    """Changing an attribute of an object that was just read gives a warning, with `type=` and with a custom codec.
    Calling the object's own methods, or using its properties, gives none."""
    with ReplicatedDict(tmp_path / "pickles", codec=Pickles(), options=QUICK, timeout=60) as pickles:
        for view in (d.sub("baskets/", type=Basket), pickles):
            view["a"] = Basket()
            for lost in (".name = 'x'", ".name += 'x'", ".account.tags.append('x')", ".account.tags = []"):
                assert len(warnings_of(f"d['a']{lost}", view)) == 1, lost
            for other in (".account.update()", ".shared.append(1)", ".name.upper()"):
                assert not warnings_of(f"d['a']{other}", view), other


def test_the_advice_stores_the_change_and_keeps_the_ttl(d):
    """The `edit` statement that a `LostChangeWarning` recommends works when copied: it stores the change and keeps the
    ttl, also for a sub-dict and a typed view."""
    d.set("a/tags", {"tags": []}, ttl=3600)
    for view, key, change in [
        (d, "a/tags", "['tags'].append('x')"),
        (d.sub("a/"), "tags", "['tags'].append('x')"),
        (d.sub("a/", type=Account), "tags", ".tags.append('x')"),
    ]:
        [warning] = warnings_of(f"d[{key!r}]{change}", view)
        advice = str(warning.message).split("`")[1]
        exec(f"{advice} value{change}", {"d": d, "Account": Account})
    assert d["a/tags"] == {"tags": ["x"] * 3} and d.ttl("a/tags") is not None


def test_the_advice_keeps_the_options_of_a_view(d):
    """The `edit` statement that a warning recommends includes the view's `exact=` and `keep_unknown=`. Otherwise it
    would drop the fields that the class doesn't know."""
    d["a/tags"] = {"tags": [], "newer": 1}
    [warning] = warnings_of("d['tags'].tags.append('x')", d.sub("a/", type=Account, exact=True, keep_unknown=True))
    advice = str(warning.message).split("`")[1]
    exec(f"{advice} value.tags.append('x')", {"d": d, "Account": Account})
    assert d["a/tags"] == {"tags": ["x"], "newer": 1} and "exact=True" in advice


def test_as_an_error_it_is_raised_every_time(d):
    """If warnings are errors, each lost change raises `LostChangeWarning`, not only the first, and the read doesn't
    turn it into a `DecodingError`."""
    for _ in range(2):
        with warnings.catch_warnings(action="error"), pytest.raises(LostChangeWarning):
            d["list"].append(1)
        with warnings.catch_warnings(action="error"), pytest.raises(LostChangeWarning):
            d.aio["list"].append(1)


def test_an_update_that_overwrites_another_one(any_dict):
    """If another write comes between the read and the write of `d[key] += 1`, it is overwritten, and a warning
    recommends `increment`. Without a write in between, there is no warning."""
    d = any_dict.sub("a/")
    d["n"] = 0
    # The last statement is a plain assignment, which is not checked. It leaves 2 + 3.
    assert not warnings_of("d['n'] += 1; d['n'] += 1; d['n'] = d['n'] + d.increment('n')", d)
    # The increment by 100 comes between the read of 5 and the write of 5 + True.
    [warning] = warnings_of("d['n'] += bool(d.increment('n', 100))", d)
    assert warning.filename == "<program>" and "d.sub('a/').increment('n')" in str(warning.message)
    assert d["n"] == 6


def test_a_consistent_view_warns_as_its_dict_does(any_dict):
    """A linearizable read returns a copy too, and doesn't make `+=` atomic. That holds whether the key is copied.

    `lost_changes` knows the view by the name of its module, so this test also fails if that is renamed.
    """
    for prefix in ("a/", "b/"):
        part = any_dict.sub(prefix)
        part.update(n=0, list=[])
        view = part.with_consistency(linearizable=True)
        assert not warnings_of("d['n'] += 1; d['n'] += 1; kept = d['list']; kept.append(1)", view)
        for lost in ("d['list'].append(1)", "d.get('list').append(1)", "d['n'] += d.pop('n')"):
            [warning] = warnings_of(lost, view)
            assert warning.filename == "<program>" and warning.category is LostChangeWarning


def test_an_update_that_has_failed_is_forgotten(tmp_path):
    """If `d[key] += x` fails between its read and its write, the revision that it has read is forgotten. A later run of
    the same statement must not get a false warning from it."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d, warnings.catch_warnings(action="error"):
        d["n"] = 0
        for amount in ("one", 1):
            with suppress(TypeError):
                d["n"] += amount
            d.increment("n")
            # Only the first 100,000 reads are checked, so the second run's read records no revision.
            assert all(d["n"] for _ in range(100_000))
        assert d["n"] == 3


def test_an_update_does_not_call_the_replace_of_a_subclass(tmp_path):
    """`d[key] += 1` doesn't call `replace` on a subclass, which may have overridden it to mean something else."""

    class Settings(ReplicatedDict):
        def replace(self, mapping):
            raise NotImplementedError

    with Settings(tmp_path / "d", options=QUICK) as d:
        d["n"] = 0
        d["n"] += 1
        assert d["n"] == 1


def test_a_read_through_super_is_checked(tmp_path):
    """Changing the result of `super().get(...)` in a subclass gives a warning, too. Since Python 3.12, such a call has
    its own bytecode instruction."""

    class Carts(ReplicatedDict):
        def add_tea(self):
            super().get("cart").append("tea")

    with Carts(tmp_path / "d", options=QUICK) as d:
        d["cart"] = []
        with pytest.warns(LostChangeWarning):
            d.add_tea()


def test_a_read_needs_no_python_caller(d):
    """A read works in a thread without any Python frame, where the check for lost changes has no caller to inspect."""
    found = []
    _thread.start_new_thread(found.extend, (map(d.__getitem__, ["n"]),))
    wait_until(lambda: found == [1], "the thread has read the key", 10)


def test_a_read_needs_no_module_name(d):
    """Code that is run by `eval` may have anything in `__name__`."""
    assert eval("d['n']", {"d": d, "__name__": None}) == 1


def test_a_loop_gets_one_message(d):
    """A loop that loses a change for each of three keys gets only one warning."""
    assert len(warnings_of("for key in ('list', 'set', 'dict'): d[key].clear()", d)) == 1


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("key", ["list", "n"])
def test_only_the_first_reads_are_checked(d, key):
    """Only the first 100,000 reads of a dict are checked for lost changes. A dict and its views share that count."""
    d["a/list"] = []
    for _ in range(100_000 - 1):
        d[key]
    assert warnings_of("d['list'].append(1)", d.sub("a/"))
    assert not warnings_of("d['list'].append(1)", d.sub("a/"))
    assert not warnings_of("d['list'].append(1)", d)


def end_of(place):
    return place.end_lineno, place.end_col_offset


def changed_in(tree):
    """Yield where the expressions end of which a statement changes an item, an attribute or a part of those."""
    for node in ast.walk(tree):
        is_target = isinstance(node, ast.Subscript | ast.Attribute) and not isinstance(node.ctx, ast.Load)
        is_mutator = isinstance(node, ast.Attribute) and node.attr in MUTATORS | MUTATORS_WITH_RESULT
        part = node if is_target or is_mutator else None
        while isinstance(part, ast.Subscript | ast.Attribute | ast.Call):
            part = part.func if isinstance(part, ast.Call) else part.value
            yield end_of(part)


def suspects_in(code):
    """Yield where the reads and calls end whose results may get a warning."""
    for each in dis.get_instructions(code):
        is_read = each.opname in ("BINARY_SUBSCR", "CALL", "CALL_KW") or each.argrepr == "[]"
        if is_read and any(map(lost_changes._may_change, lost_changes._uses_of_result(code, each.offset))):
            yield end_of(each.positions)
    for constant in code.co_consts:
        if inspect.iscode(constant):
            yield from suspects_in(constant)


@pytest.mark.slow
def test_the_bytecode_check_agrees_with_the_syntax_of_the_standard_library():
    """In modules of the standard library, every expression that the bytecode check suspects of being changed is also
    changed according to the syntax tree. A higher `--effort` checks all modules."""
    suspects = 0
    for path in Path(ast.__file__).parent.glob("**/*.py" if EFFORT > 1 else "[cd]*.py"):
        try:
            with warnings.catch_warnings(action="ignore"):
                tree = ast.parse(path.read_bytes())
                code = compile(tree, path, "exec", dont_inherit=True)
        except (SyntaxError, ValueError):  # the library's own tests have such files
            continue
        found = set(suspects_in(code))
        assert found <= set(changed_in(tree)), path
        suspects += len(found)
    assert suspects
