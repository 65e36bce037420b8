"""`frozendict` as a value and a key, from feature level 9 on."""

import asyncio
import json
from collections.abc import Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, NamedTuple

import pydantic
import pytest
from click.testing import CliRunner

from replidict import Archive, EncodingError, NotCommitted, ReplicatedDict
from replidict.calls.keyspace import Keyspace
from replidict.cli.main import main
from replidict.contrib.caching import storable
from replidict.fsm.values.codec import encode
from replidict.local_copy import proposals
from replidict.testing import simulate
from replidict.text import brief
from tests.support.clusters import MAIN_KINDS, QUICK, alone, emptied, free_addresses, let_attach
from tests.support.values import exactly_equal
from tests.support.wire import SECRET

KEY = frozendict(shop="Oslo", aisle=1)
VALUE = [frozendict(b=[1], a=frozendict()), {KEY: (frozenset([KEY]),)}]
HELD = replace(QUICK, max_feature_level=8)


@pytest.fixture
def d(dict_of_module):
    return emptied(dict_of_module)


@pytest.fixture(scope="module", params=MAIN_KINDS)
def held(tmp_path_factory, request):
    """A dict at level 8."""
    arguments = {"options": HELD, "timeout": 60.0}
    with alone(tmp_path_factory.mktemp("held") / "n", request.param, **arguments) as opened:
        opened.submit("k", 0).result()  # starts the threads that would otherwise count as a test's leak
        yield opened


def test_it_is_read_back_at_any_depth(d):
    """It keeps its type and its order, through every kind of call."""
    with d.watch(KEY) as watch:
        d[KEY] = VALUE
        event = watch.next(60).events[0]
    d.sub("s/")["k"] = VALUE
    d.queue("jobs/").put(VALUE)
    with d.queue("jobs/").get(timeout=60) as job:
        read = [d[KEY], event.value, d.transact(lambda t: t[KEY]), asyncio.run(d.sub("s/").aio.pop("k")), job.value]
    assert exactly_equal(read, [VALUE] * 5) and exactly_equal([*d, event.key], [KEY, KEY])


def test_it_compares_as_in_python(d):
    """Neither its order nor the types of equal items matter, and it equals a dict."""
    d[KEY] = frozendict(a=1, b=2)
    same = frozendict(aisle=True, shop=StrEnum("City", {"OSLO": "Oslo"}).OSLO)
    assert d.compare_and_set(same, {"b": 2.0, "a": True}, {"c": 3})
    assert not d.compare_and_set(KEY, frozendict(c=4), None)
    assert d.compare_and_set(KEY, frozendict(c=3), 5)
    d[frozendict(aisle=1.0, shop="Oslo")] = 6
    assert frozenset(KEY.items()) not in d and exactly_equal(dict(d.items()), {KEY: 6})
    with pytest.raises(EncodingError, match="a key can't hold a list"):
        d[frozendict(a=[])] = 1


def test_messages_show_it_briefly_and_in_any_order_alike():
    """The editors of a key take turns by that text."""
    assert brief(KEY) == brief(frozendict(reversed(KEY.items()))) == "frozendict({'aisle': 1, 'shop': 'Oslo'})"


def test_the_values_of_a_frozendict_can_be_edited(d):
    """Only the frozendict itself is frozen."""
    with d.edit(KEY, default=frozendict(tags=[])) as value:
        value["tags"].append("new")
    assert exactly_equal(d[KEY], frozendict(tags=["new"]))


def test_the_holder_of_a_token_can_use_it(tmp_path):
    """The node, which checks that holder's bytes, accepts it as a key and in a value."""
    with ReplicatedDict(tmp_path, address=free_addresses(1)[0], secret=SECRET, timeout=60.0) as node:
        token = node.create_token("app", write="")
        with ReplicatedDict.connect(node.status().address, token=token, copy=False, timeout=60.0) as d:
            d[KEY] = VALUE
            assert exactly_equal([d[KEY], node[KEY]], [VALUE, VALUE])


def test_it_works_in_a_simulation():
    """The simulated nodes have the level, too."""

    async def program(d, node, random):
        await d.set(KEY, VALUE)
        assert exactly_equal(await d.get(KEY, linearizable=True), VALUE)

    simulate(program, nodes=1, seconds=1, faults=())


# -- typed views ------------------------------------------------------------------------------------------------------


class Point(NamedTuple):
    x: int


@dataclass
class Plan:
    limits: frozendict[str, Point]
    notes: Any = None


class Model(pydantic.BaseModel):
    limits: frozendict[str, Point]
    notes: Any = None


LIMITS = frozendict(a=Point(1))
STORED = {"limits": {"a": {"x": 1}}, "notes": None}


@pytest.mark.parametrize("kind", [Plan, Model])
@pytest.mark.parametrize("notes", [KEY, VALUE, {KEY}])
def test_an_untyped_field_keeps_its_frozendicts(d, kind, notes):
    """They come back as they were written, also after an edit."""
    plans = d.sub("plans/", type=kind)
    plans["k"] = kind(limits=LIMITS, notes=notes)
    with plans.edit("k") as plan:
        plan.limits |= {"b": Point(2)}
    assert exactly_equal(plans["k"].notes, notes) and exactly_equal(plans["k"].limits, LIMITS | {"b": Point(2)})


def test_a_record_that_was_stored_as_a_frozendict_keeps_its_unknown_fields(d):
    """A typed view treats it like a dict."""
    d["plans/k"] = frozendict(limits=frozendict(a=frozendict(x=1, y=KEY)), newer=KEY)
    with d.sub("plans/", type=Plan).edit("k") as plan:
        plan.notes = 1
    assert exactly_equal(d["plans/k"], {"limits": {"a": {"x": 1, "y": KEY}}, "notes": 1, "newer": KEY})


@pytest.mark.parametrize("kind", [Plan, Model])
def test_a_field_of_that_type_is_stored_as_a_dict(d, kind):
    """Its type restores it, so it is stored as in release 2.0.0."""
    plans = d.sub("plans/", type=kind)
    plans["k"] = kind(limits=LIMITS)
    assert exactly_equal([d["plans/k"], plans["k"].limits], [STORED, LIMITS])


def test_a_mapping_field_does_not_wait_for_the_level(d, monkeypatch):
    """It is stored alike at every level. Learning the level would block an event loop while the copy is loading."""
    monkeypatch.setattr(Keyspace, "refuses_frozendicts", lambda self: pytest.fail("the level was asked for"))
    d.sub("s/", type=Mapping[str, Any])["k"] = KEY
    assert exactly_equal(d["s/k"], dict(KEY))


def test_a_custom_codec_gets_dicts_from_a_typed_view(tmp_path):
    """It needs to know no further type."""

    class Json:
        def encode(self, value):
            assert "frozendict" not in repr(value)
            return json.dumps(value).encode()

        decode = staticmethod(json.loads)

    with ReplicatedDict(tmp_path, codec=Json()) as d:
        d.sub("plans/", type=Plan)["k"] = Plan(LIMITS, KEY)
        assert d["plans/k"] == STORED | {"notes": KEY}


# -- below level 9 ----------------------------------------------------------------------------------------------------

WRITES = {
    "value": lambda d: d.set("k", VALUE),
    "key": lambda d: d.set((1, KEY), 1),
    "ttl": lambda d: d.set("k", KEY, ttl=600),
    "submit": lambda d: d.submit("k", KEY).result(),
    "set_many": lambda d: d.set_many({"a": 1, "k": KEY}),
    "expected": lambda d: d.compare_and_set("k", KEY, 1),
    "increment": lambda d: d.increment(KEY),
    "transaction": lambda d: d.transact(lambda t: t.update(a=1, k=KEY)),
    "read in a transaction": lambda d: d.transact(lambda t: t.set("a", t.get(KEY))),
    "job": lambda d: d.queue("jobs/").put(KEY),
    "job in a transaction": lambda d: d.transact(lambda t: d.queue("jobs/").put(KEY, t=t)),
    "entry": lambda d: d.stream("log/").append(KEY),
    "typed": lambda d: d.sub("s/", type=dict[frozendict, int]).set("k", {KEY: 1}),
}


@pytest.mark.parametrize("write", WRITES)
def test_it_is_refused_below_its_level(held, write):
    """No key or value with one reaches the log, which members and programs of release 2.0.0 may read."""
    with pytest.raises(NotCommitted, match=r"frozendict.*needs feature level 9.*max_feature_level=8"):
        WRITES[write](held)
    assert dict(held.items()) == {"k": 0} and KEY not in held


def test_what_worked_in_the_previous_release_works_below_the_level(held):
    """A typed view then stores each frozendict as a dict. Bytes that only look like one are not refused."""
    plans = held.sub("plans/", type=Plan)
    plans["k"] = Plan(LIMITS, KEY)
    assert exactly_equal([plans["k"].limits, held.pop("plans/k")], [LIMITS, STORED | {"notes": dict(KEY)}])
    held["bytes"] = encode(KEY)
    assert held.pop("bytes") == encode(KEY)


def test_a_session_converts_it_as_its_framework_does(held):
    """So a site's sessions can be stored at every level, and don't change their types when the level rises."""
    assert exactly_equal(storable(held, {"cart": KEY}, dict), {"cart": dict(KEY)})


def test_the_node_refuses_it_from_the_holder_of_a_token(tmp_path, monkeypatch):
    """The node doesn't rely on the holder's own check."""
    monkeypatch.setattr(proposals, "carries_frozendict", lambda operation: False)
    arguments = {"options": HELD, "timeout": 60.0}
    with ReplicatedDict(tmp_path, address=free_addresses(1)[0], secret=SECRET, **arguments) as node:
        token = node.create_token("app", write="app/")
        with ReplicatedDict.connect(node.status().address, token=token, **arguments) as d:
            d["app/k"] = 1
            with pytest.raises(NotCommitted, match="feature level 9"):
                d["app/k"] = VALUE
        assert node["app/k"] == 1


def test_a_partial_copy_follows_no_such_key_below_the_level(tmp_path):
    """A node of release 2.0.0 would disconnect the process for it, again and again."""
    with alone(tmp_path, "connected-none", options=HELD, timeout=60.0) as d:
        for follow in (lambda: d.watch(KEY), lambda: d.register(KEY, 1)):
            with pytest.raises(EncodingError, match="needs feature level 9"):
                follow()


# -- files and the command --------------------------------------------------------------------------------------------


@contextmanager
def served(path, **arguments):
    """Yield a dict, and the options with which the command reaches it."""
    with ReplicatedDict(path, timeout=60.0, **arguments) as d:
        let_attach(d)
        yield d, ("--node", path)


def run(*arguments):
    result = CliRunner().invoke(main, [*map(str, arguments)])
    return result.exit_code, result.output


@pytest.mark.slow
def test_files_and_the_command_carry_it(tmp_path):
    """It survives a restart, a backup, an archive, an export and a literal. None of them gets it into a dict at
    level 8."""
    path, backup, archive, export = (tmp_path / name for name in ("d", "backup.db", "archive", "export.jsonl"))
    archive.mkdir()
    with ReplicatedDict(path, archive=archive) as d:
        d[KEY] = VALUE
        d.backup(backup)
    ReplicatedDict.restore(backup, tmp_path / "restored")
    ReplicatedDict.restore(archive, tmp_path / "replayed")
    with served(path) as (_, node):
        export.write_text(CliRunner().invoke(main, ["export", *map(str, node)]).stdout)
        assert run("get", "-lk", repr(KEY), *node) == (0, f"{VALUE!r}\n")
    writes = {"imported": ["import", export], "set": ["set", "-lk", repr(KEY), repr(VALUE)]}
    for name, arguments in writes.items():
        with served(tmp_path / name) as (_, node):
            status, output = run(*arguments, *node)
            assert not status, output
    for name in ("d", "restored", "replayed", *writes):
        assert exactly_equal(dict(Archive(tmp_path / name).at()), {KEY: VALUE}), name

    with served(tmp_path / "held", options=HELD) as (d, node):
        for arguments in writes.values():
            status, output = run(*arguments, *node)
            assert status and "needs feature level 9" in output
        with pytest.raises(NotCommitted, match="needs feature level 9"):
            d.revert(Archive(archive).at(), other_cluster=True)
        assert not d
