"""A statement that changes a value which it has only just read raises an error. No other statement does."""

import _thread
import ast
import asyncio
import dis
import inspect
import logging
import pickle
import warnings
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from functools import partial
from pathlib import Path

import attrs
import msgspec
import pydantic
import pytest

from replidict import LostChangeWarning, ReplicatedDict, ReplidictError, TransactionConflict
from replidict.calls import lost_changes
from replidict.calls.lost_changes import MUTATORS, MUTATORS_WITH_RESULT
from tests.support.clusters import QUICK, wait_until
from tests.support.concurrency import raised_by
from tests.support.internals import copy_of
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

DISCARDING = ['d["dict"].pop("n")', 'd["dict"].setdefault("new", 1)']
"""These lose a change too, except in an interactive session, which uses the result by printing it."""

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


def run(statement, d, mode="exec"):
    """Run a statement in a module, as in an interactive session, or in a function."""
    if mode == "function":
        statement = f"def function(d=d, x=x, o=o):\n {statement}\nfunction()"
    flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    code = compile(f"{statement}\n", "<program>", "single" if mode == "single" else "exec", flags)
    result = eval(code, {"d": d, "x": [1], "o": Basket()})
    if inspect.iscoroutine(result):
        asyncio.run(result)


def refusal_of(statement, d, mode="exec"):
    """Run a statement, and return the text of its `LostChangeWarning`, or None. No filter of warnings affects that."""
    try:
        with warnings.catch_warnings(action="ignore"):
            run(statement, d, mode)
    except LostChangeWarning as error:
        return str(error)
    return None


@pytest.mark.parametrize("mode", ["exec", "single", "function"])
def test_which_statements_are_refused(d, mode):
    """Each statement in `LOST` would change a temporary copy of a value. It raises `LostChangeWarning`, and stores
    nothing. No statement in `KEPT` is refused. The same holds in a transaction."""
    lost = LOST if mode == "single" else LOST + DISCARDING
    for statement in LOST + DISCARDING + KEPT:
        revision = d.set_many(VALUES)
        assert bool(refusal_of(statement, d, mode)) == (statement in lost), statement
        assert d.revision == revision or statement not in lost
        with d.transaction() as t:
            assert bool(refusal_of(statement, t, mode)) == (statement in lost), statement
            t.update(VALUES)
            t.pop("new", None)


def test_every_way_to_read(any_dict):
    """Changing a value right after reading it raises an error that recommends `edit`, also on a sub-dict and in a
    coroutine. Assigning the value to a variable first raises none."""
    any_dict.update({"a/list": [], "b/list": []})
    for prefix in ("a/", "b/"):
        for read in [
            'd["list"]',
            'd.get("list", linearizable=True)',
            '(await d.aio.get("list"))',
            '(await d.aio.get("list", linearizable=True))',
            '(await d.aio.setdefault("list", []))',
            '(await d.aio.setdefault("new", []))',
            *['d.aio["list"]'] * copy_of(any_dict).copies(prefix),  # it can't ask the node
        ]:
            refusal = refusal_of(f"{read}.append(1)", any_dict.sub(prefix))
            assert f"`with d.sub({prefix!r}).edit(" in refusal and f"{prefix}new" not in any_dict
            assert not refusal_of(f"y = {read}; y.append(1)", any_dict.sub(prefix))
            any_dict.delete(f"{prefix}new")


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

    @shared.setter
    def shared(self, value):
        """May send the value elsewhere."""


class Pickles:
    encode = staticmethod(pickle.dumps)
    decode = staticmethod(pickle.loads)


def test_objects(d, tmp_path):
    """Changing an attribute of an object that was just read is refused, with `type=` and with a custom codec. Calling
    the object's own methods, or using its properties, is not."""
    with ReplicatedDict(tmp_path / "pickles", codec=Pickles(), options=QUICK, timeout=60) as pickles:
        for view in (d.sub("baskets/", type=Basket), pickles):
            view["a"] = Basket()
            for lost in (".name = 'x'", ".name += 'x'", ".account.tags.append('x')", ".account.tags = []"):
                assert refusal_of(f"d['a']{lost}", view), lost
            for other in (".account.update()", ".shared.append(1)", ".shared = [1]", ".name.upper()"):
                assert not refusal_of(f"d['a']{other}", view), other


class Model(pydantic.BaseModel):
    name: str = ""


class Record(msgspec.Struct):
    name: str = ""


@attrs.define
class Defined:
    name: str = ""


@pytest.mark.parametrize("kind", [Model, Record, Defined])
def test_the_classes_of_other_libraries(d, kind):
    """An assignment to a field of a pydantic model, a `Struct` or an attrs class is refused, too."""
    view = d.sub("v/", type=kind)
    view["a"] = kind()
    assert refusal_of("d['a'].name = 'x'", view)


class Remote(dict):
    """A handle whose changes go elsewhere."""

    def __setitem__(self, key, value):
        pass

    def __setattr__(self, name, value):
        pass

    def update(self):
        pass


def test_a_change_that_goes_elsewhere_is_not_refused(tmp_path):
    """A custom codec may return an object with code of its own for a change, or one that lives on in the program."""
    logger = logging.getLogger("tests.lost_changes")
    with ReplicatedDict(tmp_path, codec=Pickles(), options=QUICK, timeout=60) as d:
        d.update(remote=Remote(), logger=logger, mixed={"list": [], "remote": Remote(), "logger": logger})
        for value in ("d['remote']", "d['mixed']['remote']"):
            for change in ("['k'] = 1", ".name = 1", ".update()"):
                assert not refusal_of(value + change, d), value + change
        d["logger"].disabled = True
        assert logger.disabled
        d["mixed"]["logger"].disabled = False
        assert not logger.disabled


SHARED = Basket()


class Computed:
    """A descriptor that is no `property`."""

    def __get__(self, instance, owner):
        return SHARED


@dataclass
class Session:
    name: str = ""
    computed = Computed()

    def __post_init__(self):
        self.attached = SHARED


@pytest.mark.parametrize("attribute", ["attached", "computed"])
def test_a_record_may_refer_to_an_object_that_lives_on(d, attribute):
    """A view's class may attach an object of the program to each record, or return one from a descriptor."""
    view = d.sub("v/", type=Session)
    view["a"] = Session()
    assert not refusal_of(f"d['a'].{attribute}.name = {attribute!r}", view) and SHARED.name == attribute
    assert refusal_of("d['a'].name = 'x'", view)


def test_a_statement_that_fails_keeps_its_own_error(d):
    """What can't be changed at all raises the error that Python has for it."""
    d["tuple"] = (1, [])
    for statement, error in [
        ("d['tuple'][0] = 2", TypeError),
        ("d['n'].append(1)", AttributeError),
        ("d['list'].add(1)", AttributeError),
        ("d['dict'].name = 1", AttributeError),
    ]:
        assert raised_by(partial(run, statement, d)) is error, statement


def test_the_advice_stores_the_change_and_keeps_the_ttl(d):
    """The `edit` statement that a `LostChangeWarning` recommends works when copied: it stores the change and keeps the
    ttl, also for a sub-dict and a typed view."""
    d.set("a/tags", {"tags": []}, ttl=3600)
    for view, key, change in [
        (d, "a/tags", "['tags'].append('x')"),
        (d.sub("a/"), "tags", "['tags'].append('x')"),
        (d.sub("a/", type=Account), "tags", ".tags.append('x')"),
    ]:
        advice = refusal_of(f"d[{key!r}]{change}", view).split("`")[1]
        exec(f"{advice} value{change}", {"d": d, "Account": Account})
    assert d["a/tags"] == {"tags": ["x"] * 3} and d.ttl("a/tags") is not None


def test_the_advice_keeps_the_options_of_a_view(d):
    """The `edit` statement that the error recommends includes the view's `exact=` and `keep_unknown=`."""
    d["a/tags"] = {"tags": [], "newer": 1}
    view = d.sub("a/", type=Account, exact=True, keep_unknown=True)
    advice = refusal_of("d['tags'].tags.append('x')", view).split("`")[1]
    exec(f"{advice} value.tags.append('x')", {"d": d, "Account": Account})
    assert d["a/tags"] == {"tags": ["x"], "newer": 1} and "exact=True" in advice


def test_it_is_raised_every_time(d):
    """Each lost change raises `LostChangeWarning`, not only the first. It is a `ReplidictError`, and the read doesn't
    turn it into a `DecodingError`."""
    d["prices"] = [Decimal(1)]  # the quick decoder doesn't know this type
    for key in ("list", "prices") * 20:  # often enough for Python to specialize the instructions
        with pytest.raises(LostChangeWarning):
            d[key].append(1)
        with pytest.raises(LostChangeWarning) as caught:
            d.aio[key].append(1)
    assert isinstance(caught.value, ReplidictError)


@pytest.mark.parametrize("one", [1, Decimal(1)])
def test_an_update_does_not_overwrite_another_one(any_dict, one):
    """If another write comes between the read and the write of `d[key] += 1`, that raises `TransactionConflict`, which
    recommends `increment`. Without a write in between, it works."""
    for prefix in ("a/", "b/"):
        d = any_dict.sub(prefix)
        d["n"] = one - 1
        # The last statement is a plain assignment, which is not checked. It leaves 2 + 3.
        run("d['n'] += 1; d['n'] += 1; d['n'] = d['n'] + d.increment('n')", d)
        # The increment by 100 comes between the read of 5 and the write of 5 + 1.
        with pytest.raises(TransactionConflict, match=rf"`d\.sub\('{prefix}'\)\.increment\('n'\)`") as caught:
            d["n"] += int(d.increment("n", 100) > 0)
        assert d["n"] == 105 and caught.value.keys == ("n",)


def test_an_update_keeps_the_ttl_and_the_lease(any_dict):
    """`+=` changes a value, and leaves the key's expiry as it is. That holds for every kind of mapping. A plain
    assignment still makes the key permanent."""
    view = any_dict.sub("b/")
    with any_dict.lease(ttl=60) as lease:
        view.set("timed", 0, ttl=3600)
        view.set("leased", 0, lease=lease)
        view.set("plain", 0, ttl=3600)
        for mapping in (view, any_dict.sub("b/", type=int), view.with_consistency(linearizable=True)):
            mapping["timed"] += 1
            mapping["leased"] += 1
        with view.transaction() as t:
            t["timed"] += 1
            t["leased"] += 1
            t["plain"] = t["plain"] + 1
        assert view == {"timed": 4, "leased": 4, "plain": 1}
    assert view.ttl("timed") is not None and view.ttl("plain") is None and "leased" not in view


def test_a_consistent_view_checks_as_its_dict_does(any_dict):
    """A linearizable read returns a copy too, and `+=` notices another write. That holds whether the key is copied.

    `lost_changes` knows the view by the name of its module, so this test also fails if that is renamed.
    """
    for prefix in ("a/", "b/"):
        part = any_dict.sub(prefix)
        part.update(n=0, list=[])
        view = part.with_consistency(linearizable=True)
        assert not refusal_of("d['n'] += 1; d['n'] += 1; kept = d['list']; kept.append(1)", view)
        assert refusal_of("d['list'].append(1)", view) and refusal_of("d.get('list').append(1)", view)
        with pytest.raises(TransactionConflict):
            view["n"] += view.pop("n")


def test_an_update_that_has_failed_is_forgotten(d):
    """If `d[key] += x` fails between its read and its write, the revision that it has read affects neither a later run
    of that statement, nor a plain assignment in the same frame and line."""
    d["n"] = 0
    for amount in ("one", 1):
        with suppress(TypeError):
            d["n"] += amount
        d.increment("n")
    assert d["n"] == 3

    def fail_and_reset(is_failing):
        d.expire("n", 3600)
        d["n"] += "one" if is_failing else 0
        d.increment("n")
        d["n"] = 0

    with suppress(TypeError):
        fail_and_reset(True)
    fail_and_reset(False)
    assert d["n"] == 0 and d.ttl("n") is None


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
    """Changing the result of `super().get(...)` in a subclass is refused, too. Since Python 3.12, such a call has
    its own bytecode instruction."""

    class Carts(ReplicatedDict):
        def add_tea(self):
            super().get("cart").append("tea")

    with Carts(tmp_path / "d", options=QUICK) as d:
        d["cart"] = []
        with pytest.raises(LostChangeWarning):
            d.add_tea()


def test_a_read_needs_no_python_caller(d):
    """A read works in a thread without any Python frame, where the check for lost changes has no caller to inspect."""
    found = []
    _thread.start_new_thread(found.extend, (map(d.__getitem__, ["n"]),))
    wait_until(lambda: found == [1], "the thread has read the key", 10)


def test_a_read_needs_no_module_name(d):
    """Code that is run by `eval` may have anything in `__name__`."""
    assert eval("d['n']", {"d": d, "__name__": None}) == 1


@pytest.mark.slow
def test_the_checks_never_end(d):
    """A dict that has served many reads still refuses a lost change, a lost update and half of a transaction."""
    for _ in range(100_001):
        d["list"]
    assert refusal_of("d['list'].append(1)", d)
    assert refusal_of("with d.transaction() as t: y = t['list']; y.append(1); t['n'] += 1", d)
    with pytest.raises(TransactionConflict):
        d["n"] += d.increment("n")


def test_the_memory_for_statements_is_limited(d, monkeypatch):
    """A program may compile any number of statements. They are still checked after the older ones were forgotten."""
    monkeypatch.setattr(lost_changes, "STATEMENTS_MAX", 10)
    for _ in range(20):
        assert refusal_of("d['list']; d['list'].append(1)", d)
    assert len(lost_changes.harmless_reads) <= len(lost_changes._statements) <= 10


def test_without_the_checks_nothing_is_raised(d, monkeypatch):
    """Once the user has turned them off, no statement or edit is refused."""
    monkeypatch.setattr(lost_changes, "is_enabled", False)
    monkeypatch.setattr(lost_changes, "_statements", {})
    for statement in [
        *LOST,
        "d['n'] += d.increment('n')",
        "with d.edit('list') as y: y = [3]",
        "with d.transaction() as t: t['list'].append(1); t['list'] = []; t['n'] += 1",
    ]:
        assert not refusal_of(statement, d), statement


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
    """Yield where the reads and calls end whose results may be refused."""
    for each in dis.get_instructions(code):
        is_read = each.opname in ("BINARY_SUBSCR", "CALL", "CALL_KW") or each.argrepr == "[]"
        if is_read and lost_changes._position_of_change(lost_changes._uses_of_result(code, each.offset)) is not None:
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
        except SyntaxError, ValueError:  # the library's own tests have such files
            continue
        found = set(suspects_in(code))
        assert found <= set(changed_in(tree)), path
        suspects += len(found)
    assert suspects


def test_a_part_of_a_frozendict_is_checked(d):
    """A frozendict can't change, but its values can. One that is changed must be stored, as with a dict."""
    frozen = d.sub("f/", type=frozendict[str, list[int]])
    frozen["k"] = frozendict(a=[1])

    with pytest.raises(LostChangeWarning):
        frozen["k"]["a"].append(2)
    with pytest.raises(LostChangeWarning, match="transform"), frozen.edit("k") as value:
        value |= {"b": []}


def test_a_transaction_may_store_a_changed_part_of_a_frozendict(d):
    d["f/k"] = {"a": [1]}

    with d.transaction() as t:
        value = t.sub("f/", type=frozendict[str, list[int]])["k"]
        value["a"].append(2)
        t["part"] = value["a"]
        del value

    assert d["part"] == [1, 2]
