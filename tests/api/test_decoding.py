"""If this machine can't decode a stored value, nothing is lost, errors name its key, and the rest can be read."""

import datetime as dt
import sys
import zoneinfo
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from replidict import DecodingError, EncodingError, ReplicatedDict
from replidict.cli.keys import _decode_entries
from replidict.cli.main import main
from replidict.fsm.values.codec import decode, encode, encode_key
from replidict.messages.client_messages import EncodedEntry
from replidict.version import THIS
from tests.support.clusters import MAIN_KINDS, QUICK, Dict, alone, free_addresses, wait_until
from tests.support.concurrency import in_threads
from tests.support.http import assert_problem, client_of
from tests.support.internals import copy_of


class Picky:
    """A codec that can't decode the value "odd" on this machine. `before` is called once, before the next decoding."""

    def __init__(self) -> None:
        self.before: Callable[[], object] = lambda: None
        self.error: Exception = KeyError("of the codec")

    def encode(self, value: Any, /) -> bytes:
        return encode(value)

    def decode(self, data: bytes, /) -> Any:
        before = self.before
        self.before = lambda: None
        before()
        if (value := decode(data)) == "odd":
            raise self.error
        return value


@pytest.fixture
def codec() -> Picky:
    return Picky()


@pytest.fixture(params=MAIN_KINDS)
def empty(tmp_path: Path, codec: Picky, request: pytest.FixtureRequest) -> Iterator[Dict]:
    with alone(tmp_path / "d", request.param, codec=codec, options=QUICK, timeout=60.0) as opened:
        wait_until(lambda: opened.status().feature_level == THIS.level, "the level is raised")
        yield opened


@pytest.fixture
def d(empty: Dict) -> Dict:
    """A dict in which the second of three values can't be decoded."""
    empty.update({"first": 1, "k": "odd", "last": 3})
    return empty


READS: dict[str, Callable[[Dict], object]] = {
    "[]": lambda d: d["k"],
    "get": lambda d: d.get("k"),
    "get, linearizable": lambda d: d.get("k", linearizable=True),
    "get_many": lambda d: d.get_many(["k"]),
    "versioned": lambda d: d.versioned("k"),
    "snapshot": lambda d: d.snapshot(),
    "copy": lambda d: d.copy(),
    "items": lambda d: list(d.items()),
    "items, reversed": lambda d: list(reversed(d.items())),
    "values": lambda d: list(d.values()),
    "values, reversed": lambda d: list(reversed(d.values())),
    "in values": lambda d: "x" in d.values(),
    "==": lambda d: d == {"first": 1},
    "|": lambda d: d | {},
    "setdefault": lambda d: d.setdefault("k", 1),
    "increment": lambda d: d.increment("k"),
    "compare_and_set": lambda d: d.compare_and_set("k", 1, 2),
    "pop": lambda d: d.pop("k"),
    "pop with a default": lambda d: d.pop("k", None),
}


def test_errors_name_the_key(d: Dict) -> None:
    """Every method that needs the value raises a `DecodingError` with its key, and changes nothing."""
    revision = d.revision
    for name, read in READS.items():
        with pytest.raises(DecodingError, match=r"value of key 'k' can't be .*of the codec.*Nothing was ch") as raised:
            pytest.fail(f"{name} gave {read(d)}")
        assert isinstance(raised.value, EncodingError)
        assert (raised.value.key, raised.value.data) == ("k", encode("odd"))
        assert d.revision == revision and list(d) == ["first", "k", "last"], name


def test_running_out_of_memory_is_no_fault_of_the_value(d: Dict, codec: Picky) -> None:
    """A `MemoryError` in the codec reaches the caller unchanged, and is not reported as a `DecodingError`."""
    codec.error = MemoryError()
    for read in (lambda: d["k"], lambda: d.get("k"), d.snapshot):
        with pytest.raises(MemoryError):
            read()


def test_the_rest_can_be_read(d: Dict) -> None:
    """If one value can't be decoded, iteration, `in`, `len` and the other values still work, and `str` raises
    nothing."""
    assert (d["first"], d["last"]) == (1, 3) and list(d) == ["first", "k", "last"] and len(d) == 3 and "k" in d
    printable = [d.items(), d.values()]
    if copy_of(d).copies(""):  # only a dict with a full copy shows its values
        printable.append(d)
    for shown in map(str, printable):
        assert "can't be decoded" in shown and "3" in shown


def test_it_can_be_removed_and_replaced_unread(d: Dict) -> None:
    """A value that can't be decoded can still be deleted, overwritten or cleared."""
    del d["k"]
    assert d == {"first": 1, "last": 3}
    d["k"] = "odd"
    assert d.delete("k") is True and d.delete("k") is False
    d["k"] = "odd"
    d["k"] = 2
    assert d["k"] == 2
    d["k"] = "odd"
    d.clear()
    assert d == {}


def test_popitem(d: Dict) -> None:
    """`popitem` doesn't remove a value that it can't decode, and the error names its key."""
    assert d.popitem() == ("last", 3)
    with pytest.raises(DecodingError, match="'k'"):
        d.popitem()
    assert "k" in d
    d.delete("k")
    assert d.popitem() == ("first", 1)
    with pytest.raises(KeyError):
        d.popitem()


def test_setdefault_stores_nothing_that_it_cannot_give_back(d: Dict) -> None:
    """A default that this machine can't decode is refused before it is stored."""
    with pytest.raises(DecodingError, match="'new'"):
        d.setdefault("new", "odd")
    assert "new" not in d


# -- while others write ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pop", [lambda d: d.pop("k"), lambda d: d.popitem()], ids=["pop", "popitem"])
def test_what_was_decoded_is_what_is_removed(empty: Dict, codec: Picky, pop: Callable[[Dict], object]) -> None:
    """If the value changes after `pop` or `popitem` has decoded it, the call decodes the new value before removing it.
    A new value that can't be decoded stays in the dict."""
    empty["k"] = 1
    codec.before = lambda: empty.set("k", "odd")
    with pytest.raises(DecodingError):
        pop(empty)
    assert list(empty) == ["k"]
    empty["k"] = 2
    codec.before = lambda: empty.set("k", 3)
    assert pop(empty) in (3, ("k", 3))
    assert len(empty) == 0


def test_popitem_removes_what_is_last_by_then(empty: Dict, codec: Picky) -> None:
    """If a key is added or removed while `popitem` decodes a value, `popitem` removes the item that is last by then."""
    empty.update({"a": 1, "b": 2})
    codec.before = lambda: empty.set("c", 3)
    assert empty.popitem() == ("c", 3)
    codec.before = lambda: empty.delete("b")
    assert empty.popitem() == ("a", 1)
    assert empty == {}


def test_a_key_that_comes_and_goes(empty: Dict, codec: Picky) -> None:
    """If the key is deleted while `pop` decodes its value, `pop` raises `KeyError` or returns the default."""
    empty["k"] = 1
    codec.before = lambda: empty.delete("k")
    with pytest.raises(KeyError):
        empty.pop("k")
    empty["k"] = 1
    codec.before = lambda: empty.delete("k")
    assert empty.pop("k", "gone") == "gone"


# -- elsewhere ------------------------------------------------------------------------------------------------------


@pytest.fixture
def no_time_zones(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], None]]:
    """A function that removes this machine's time zone data until the test ends."""
    paths = zoneinfo.TZPATH

    def remove() -> None:
        zoneinfo.ZoneInfo.clear_cache(only_keys=["Asia/Kathmandu"])  # other tests keep references to other zones
        zoneinfo.reset_tzpath([])
        for name in ["tzdata", *(each for each in sys.modules if each.startswith("tzdata."))]:
            monkeypatch.setitem(sys.modules, name, None)

    yield remove
    zoneinfo.reset_tzpath(paths)
    zoneinfo.ZoneInfo.clear_cache(only_keys=["Asia/Kathmandu"])


def test_without_time_zone_data(tmp_path: Path, no_time_zones: Callable[[], None]) -> None:
    """`pop` doesn't remove a time whose zone this machine doesn't know."""
    with ReplicatedDict[Any, Any](tmp_path, options=QUICK) as d:
        d["t"] = dt.datetime(2024, 1, 1, tzinfo=zoneinfo.ZoneInfo("Asia/Kathmandu"))
        no_time_zones()
        with pytest.raises(DecodingError, match=r"the value of key 't'.*Asia/Kathmandu"):
            d.pop("t")
        assert "t" in d


def test_over_http(d: Dict) -> None:
    """Over HTTP, a value that can't be decoded gives status 500, because the request is not at fault. Other keys can be
    read, and DELETE removes the value without decoding it."""
    with client_of(d) as client:
        assert "'k'" in assert_problem(client.get("/kv/k"), "undecodable", 500)
        assert client.get("/kv/first").text == "1"
        assert client.get("/kv").json()["keys"] == ["first", "k", "last"]
        assert client.delete("/kv/k").status_code == 204
        assert "k" not in d


def test_in_the_command(tmp_path: Path, codec: Picky, no_time_zones: Callable[[], None]) -> None:
    """`replidict get` names the key, whether it is the node or the command that can't decode the value."""
    address = free_addresses(1)[0]

    def error_of_get(key: str) -> str:
        done = CliRunner(env={"REPLIDICT_NODE": address}).invoke(main, ["get", key])
        assert done.exit_code == 1 and done.stdout == ""
        return done.stderr

    with ReplicatedDict[Any, Any](tmp_path / "1", address=address, codec=codec, options=QUICK) as d:
        d.set("k", "odd", timeout=30)
        assert "the value of key 'k' can't be decoded" in error_of_get("k")
        d["object"] = [1]
        codec.decode = lambda data: object()  # type: ignore[method-assign]
        assert "the value of key 'object' can't be decoded" in error_of_get("object")
    with ReplicatedDict[Any, Any](tmp_path / "2", address=address, options=QUICK) as d:
        d.set("t", dt.datetime(2024, 1, 1, tzinfo=zoneinfo.ZoneInfo("Asia/Kathmandu")), timeout=30)
        no_time_zones()
        assert "the value of key 't' can't be decoded" in error_of_get("t")


def test_a_key_that_the_command_cannot_decode(capsys: pytest.CaptureFixture[str]) -> None:
    """`replidict keys` lists the other keys, and reports the skipped one on standard error."""
    entries = [EncodedEntry(key, None) for key in (encode_key("a"), b"\xc7\x00\x7f", encode_key("b"))]
    assert list(_decode_entries(iter(entries))) == [("a", None), ("b", None)]
    assert "skipped the key" in (warning := capsys.readouterr().err) and "x7f" in warning


def test_many_pop_at_once(tmp_path: Path) -> None:
    """When many threads pop items from one dict, each gets different ones, with one write for each."""
    with ReplicatedDict[int, int](tmp_path, options=QUICK) as d:
        wait_until(lambda: d.status().feature_level == THIS.level, "the level is raised")
        d.update({n: n for n in range(200)})
        before = d.status().commit_index
        popped: list[tuple[int, int]] = []
        in_threads(*[lambda: popped.extend(d.popitem() for _ in range(25))] * 8)
        assert sorted(popped) == [(n, n) for n in range(200)] and not d
        assert d.status().commit_index - before <= 200
