"""`examples/copy_store.py` copies diskcaches, shelves and sqlitedicts into a dict."""

import dbm.dumb
import pickle
import re
import shelve
import sqlite3
import subprocess
import sys
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any

import diskcache  # type: ignore[import-untyped]
import pytest

from replidict import ReplicatedDict
from tests.support.serving import ROOT

pytestmark = pytest.mark.slow

SCRIPT = [sys.executable, str(ROOT / "examples" / "copy_store.py")]


def copy(source: Path, directory: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*SCRIPT, source, directory], capture_output=True, text=True, timeout=60)


def content(directory: Path) -> dict[Any, Any]:
    with ReplicatedDict[Any, Any](directory) as d:
        return d.snapshot()


def test_a_diskcache_is_copied(tmp_path: Path) -> None:
    """All kinds of keys and values are copied, in order and with their ttl. Expired entries are left out."""
    entries = {"a": 1, "b": {"list": [1, (2, 3)]}, 7: b"bytes", ("tuple", 1): "text", "file": b"x" * 100_000}
    with diskcache.Cache(str(tmp_path / "cache"), cull_limit=0) as cache:
        for key, value in entries.items():
            cache.set(key, value)
        cache.set("for an hour", "e", expire=3600)
        cache.set("gone", "e", expire=-1)
    done = copy(tmp_path / "cache", tmp_path / "d")
    assert done.returncode == 0, done.stderr
    assert done.stdout == "6 of 7 entries copied, 1 were there already or had expired\n"
    with ReplicatedDict[Any, Any](tmp_path / "d") as d:
        assert list(d.items()) == [*entries.items(), ("for an hour", "e")]
        left = d.ttl("for an hour")
        assert left is not None and 3500 < left < 3601
        assert d.ttl("a") is None


def test_a_shelve_is_copied(tmp_path: Path) -> None:
    """All entries of a shelf are copied, with their types."""
    entries = {f"key {n}": {"number": n, "price": Decimal(n) / 4} for n in range(500)}
    with shelve.open(str(tmp_path / "shelf")) as shelf:
        shelf.update(entries)
    done = copy(tmp_path / "shelf", tmp_path / "d")
    assert (done.returncode, done.stdout) == (0, "500 of 500 entries copied, 0 were there already or had expired\n"), (
        done.stderr
    )
    assert content(tmp_path / "d") == entries


def test_what_is_there_stays(tmp_path: Path) -> None:
    """If the dict already has a key, the key keeps its value, so the copy can be repeated."""
    with diskcache.Cache(str(tmp_path / "cache")) as cache:
        cache["a"] = 1
        cache["b"] = 2
    with ReplicatedDict[str, int](tmp_path / "d") as d:
        d["a"] = 99
    assert copy(tmp_path / "cache", tmp_path / "d").stdout.startswith("1 of 2 entries copied, 1 were there")
    assert copy(tmp_path / "cache", tmp_path / "d").stdout.startswith("0 of 2 entries copied, 2 were there")
    assert content(tmp_path / "d") == {"a": 99, "b": 2}


def test_what_cannot_be_kept_is_named(tmp_path: Path) -> None:
    """Entries that can't be encoded or are too large are skipped and reported, and the exit status is 1."""
    with diskcache.Cache(str(tmp_path / "cache")) as cache:
        for number in range(10):
            cache.set(f"before {number}", number)
        cache.set("a complex number", 1j)
        cache.set("larger than a command", "x" * (2 << 20))
        cache.set("too large", "x" * (5 << 20))
        cache.set("after", 1)
    done = copy(tmp_path / "cache", tmp_path / "d")
    assert done.returncode == 1
    assert done.stdout == "12 of 14 entries copied, 0 were there already or had expired\n"
    refused = re.findall(r"^refused: '(.*?)': ", done.stderr, re.MULTILINE)
    assert refused == ["a complex number", "too large"], done.stderr
    assert "2 entries can't be kept" in done.stderr
    assert {"larger than a command", "after"} < set(content(tmp_path / "d"))


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("name", ["nothing", "nothing/below"])
def test_a_source_that_is_not_there_is_an_error(name: str, tmp_path: Path) -> None:
    """A source that doesn't exist is an error, and neither a source nor a node is created."""
    done = copy(tmp_path / name, tmp_path / "d")
    assert done.returncode == 2
    assert "neither" in done.stderr
    assert list(tmp_path.iterdir()) == []


def test_a_shelve_is_found_by_one_of_its_files(tmp_path: Path) -> None:
    """The script copies a shelf if it is given one of the shelf's files, such as `old.dat`. `replidict import` refers
    users with such a file to this script.
    """
    with shelve.Shelf(dbm.dumb.open(str(tmp_path / "old"))) as shelf:
        shelf["a"] = [1]
    assert copy(tmp_path / "old.dat", tmp_path / "d").returncode == 0
    assert content(tmp_path / "d") == {"a": [1]}


def test_a_sqlitedict_is_copied(tmp_path: Path) -> None:
    """A file with one sqlitedict table is copied. If it has several tables, the script asks the user to choose one."""
    with closing(sqlite3.connect(tmp_path / "old.sqlite", isolation_level=None)) as db:
        db.execute("CREATE TABLE unnamed (key TEXT PRIMARY KEY, value BLOB)")
        db.execute("INSERT INTO unnamed VALUES ('a', ?)", [pickle.dumps([1, 2])])
        assert copy(tmp_path / "old.sqlite", tmp_path / "d").returncode == 0
        db.execute("CREATE TABLE users (key TEXT PRIMARY KEY, value BLOB)")
    assert "--table with one of these: unnamed, users" in copy(tmp_path / "old.sqlite", tmp_path / "d").stderr
    assert content(tmp_path / "d") == {"a": [1, 2]}
