"""`import --key` reads a table correctly or refuses it with the reason, and `export --sqlite` writes one."""

import csv
import io
import json
import sqlite3
import sys
import tracemalloc
from contextlib import closing

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict import ReplicatedDict
from replidict.cli.formats.csv_files import SEPARATORS, read_csv
from replidict.cli.formats.source import InvalidFile, read_chunks
from replidict.cli.formats.sqlite_tables import write_table
from replidict.cli.formats.tables import load_sqlite_utils
from replidict.errors import ReplidictError
from tests.support.clusters import free_addresses
from tests.support.command import out, run

CLEAN = 'sku,name,note\n007,Café,"mild, fresh"\nB,"12"" record","two\nlines"\nC,Mug,\n'
ROWS = {
    "007": {"name": "Café", "note": "mild, fresh"},
    "B": {"name": '12" record', "note": "two\nlines"},
    "C": {"name": "Mug", "note": ""},
}


def saved(separator=",", before=(), after=(), **how):
    """`CLEAN` with another separator, and with more cells in each row."""
    text = io.StringIO()
    rows = ([*before, *row, *after] for row in csv.reader(io.StringIO(CLEAN)))
    csv.writer(text, delimiter=separator, **how).writerows(rows)
    return text.getvalue()


def entries(data, key="sku"):
    file = io.BytesIO(data.encode() if isinstance(data, str) else data)
    return read_csv(read_chunks(file), 1 << 20, key, lambda _: None)


def read(data, key="sku"):
    return {entry.key: entry.value for entry in entries(data, key)}


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with ReplicatedDict(tmp_path_factory.mktemp("node"), address=free_addresses(1)[0], timeout=60) as d:
        yield d


@pytest.fixture
def node(running, tmp_path, monkeypatch):
    """An empty dict, and an empty working directory."""
    monkeypatch.chdir(tmp_path)
    running.clear()
    return running


def create(script):
    with closing(sqlite3.connect("shop.db")) as db:
        db.executescript(script)


@pytest.mark.parametrize(
    "data",
    [
        *map(saved, SEPARATORS),
        CLEAN.rstrip(),
        CLEAN.replace("\n", "\r"),
        CLEAN.replace("sku", " SKU "),
        CLEAN.encode("utf-8-sig"),
        saved("\t").encode("utf-16"),
        saved(quoting=csv.QUOTE_ALL),
        saved(before=[""], after=["", ""]),
        "\ufeffsep=:\r\n" + saved(":"),
        "Prices, in euros\n" + saved(";"),
        '"Prices\nof May",,\n,,\n' + CLEAN,
        "sku\n" + CLEAN,
        "Exported,on,Monday\n\n" + CLEAN,
        "\n" + CLEAN.replace("\nC,", "\n\n,,\n  \nC,") + ",,\n\n",
        CLEAN.replace("\nC,", "\n\ufeffsku,name,note\nC,"),
        'sku | name | note\n007 | Café | mild, fresh\nB   | 12" record | "two\nlines"\nC   | Mug  |\n',
        'sku, name, note\n007, Café, "mild, fresh"\nB, 12" record, "two\nlines"\nC, Mug,\n',
    ],
)
def test_a_csv_file_means_the_same_however_it_was_saved(data):
    """Its cells stay strings."""
    assert read(data) == ROWS


@settings(max_examples=50)
@given(st.lists(st.text(' ,;\t|"\naé\u2028'), min_size=2, max_size=2), st.sampled_from(SEPARATORS))
def test_every_cell_is_read_back(cells, separator):
    """It may contain spaces, quotes, line breaks and any of the separators."""
    text = io.StringIO()
    csv.writer(text, delimiter=separator).writerows([["a", "sku", "b, c"], [cells[0], "k", cells[1]]])
    assert read(text.getvalue()) == {"k": {"a": cells[0], "b, c": cells[1]}}


def test_a_space_within_a_name_says_nothing_of_the_cells():
    """Only spaces around the header's separators do."""
    assert read('sku,"price, net"\na, 3\n') == {"a": {"price, net": " 3"}}


def test_a_file_may_have_only_keys():
    """Its values are then empty."""
    assert read("sku\na\nb\n") == {"a": {}, "b": {}}


@pytest.mark.parametrize(
    ("data", "why"),
    [
        ("\n,,\n", "it is empty"),
        ("Prices\nskus;name\na;1\n", "no column 'sku'. Did you mean 'skus'. It has 'skus', 'name'"),
        ("sku name\na 1\n", "line 1: spaces can't separate"),
        ("sku,a;sku\n1,2\n", "line 1: the separator could be ',' or ';': add a first line such as sep=,"),
        ("id,kind\n1,tea\n2,sku\n3,mug\n", "line 2: the key's column is named only on line 3"),
        ("sku,a,a\n1,2,3\n", "line 1: 2 columns are named 'a'"),
        (",sku\n0,a\n", "line 2: column 1 has a value, but no name"),
        (CLEAN + "\n\nD,Pot\n", "line 8: this row has 2 cells, but the header names 3"),
        (CLEAN + "D,Pot,3,50\n", "line 6: this row has 4 cells, but the header names 3"),
        (CLEAN + "D,Pot, blue,\n", "line 6: this row has 4 cells, but the rows above have 3"),
        (CLEAN + " ,Pot,\n", "line 6: the key is missing"),
        (CLEAN + 'D,Pot,"open\nE,Pan,\n', "line 6: a quote is not closed"),
        (CLEAN.encode("cp1252"), "line 2: .* is not UTF-8: .*CSV UTF-8.*iconv -f cp1252"),
        ("€,sku\n".encode("cp1252"), "line 1: .* is not UTF-8"),
        (b"SQLite format 3\0", "pass --table NAME"),
    ],
)
def test_an_ambiguous_csv_file_is_refused(data, why):
    """The message names the line and the cause."""
    with pytest.raises(InvalidFile, match=why):
        read(data)


def test_a_csv_file_is_not_held_in_memory():
    """So it may have any number of rows."""
    load_sqlite_utils()
    data = ("sku,text\n" + f"k,{'x' * 1000}\n" * 4000).encode()
    tracemalloc.start()
    try:
        assert sum(1 for _ in entries(data)) == 4000
        assert tracemalloc.get_traced_memory()[1] < len(data) / 4
    finally:
        tracemalloc.stop()


def test_a_csv_file_is_imported_whole_or_not_at_all(node):
    """A title is left out, but not in silence."""
    refused = run(node, "import", "-", "--key", "sku", given=f"{CLEAN}B,Pot,\n".encode())
    assert "line 6: duplicate key 'B', first used on line 3. Nothing was changed" in refused.stderr
    assert not node.snapshot(linearizable=True)
    done = run(node, "import", "-", "--key", "sku", given=f"Prices\n{CLEAN}".encode())
    assert "the header is on line 2" in done.stderr and node.snapshot(linearizable=True) == ROWS


def test_a_sqlite_table_keeps_its_types_and_its_names(node):
    """Names are never taken for SQL. With a prefix, an integer key becomes a string."""
    create(''' CREATE TABLE "a""; DROP TABLE b; --]" ("i""d" INT, "n]", twice AS (2 * "i""d"));
        INSERT INTO "a""; DROP TABLE b; --]" VALUES (1, '007'), (2, x'ff'), (3, NULL), (4, 1.5);
        CREATE VIEW one AS SELECT 1 AS id, 'x' AS name; ''')  # fmt: skip
    out(node, "import", "shop.db", "--table", 'a"; DROP TABLE b; --]', "--key", 'i"d')
    out(node, "import", "shop.db", "--table", "One", "--key", "ID", "--prefix", "user/")
    rows = {key: {"n]": value, "twice": 2 * key} for key, value in enumerate(["007", b"\xff", None, 1.5], 1)}
    assert node.snapshot(linearizable=True) == rows | {"user/1": {"name": "x"}}


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("shop.db --table user --key id", "no table 'user'. Did you mean 'users'?"),
        ("shop.db --table users --key sku", "no column 'sku'. It has 'id', 'name', 'photo'"),
        ("shop.db --table users --key id", "row 2: the key is missing"),
        ("shop.db --table users --key name", "duplicate key 'ann'"),
        ("shop.db --table broken --key id", "SQLite can't read it: Could not decode"),
        ("shop.db --table users", "--table needs --key"),
        ("- --table users --key id", "can't read standard input"),
        ("shop.db --key id --format json", "give only one"),
    ],
)
def test_a_wrong_table_is_refused(node, words, why):
    """Nothing is written."""
    create("""CREATE TABLE users(id, name, photo); INSERT INTO users VALUES (1, 'ann', 0), (NULL, 'ann', 0);
        CREATE TABLE broken AS SELECT 1 AS id, CAST(x'ff' AS TEXT) AS name""")
    assert why in run(node, "import", *words.split()).stderr
    assert not node.snapshot(linearizable=True)


def test_an_export_to_sqlite_has_what_the_lines_have(node, tmp_path):
    """String keys are as they are, and can be told from the others. No file is replaced."""
    node.update({"1": {"price": 3}, 1: b"\xff", (1, "eu"): "007"})
    node.set("session", None, ttl=3600)
    node.queue("mail/").put("welcome", priority=2)
    assert out(node, "export", "--sqlite", "all.db") == "all.db: 5 keys\n"
    lines = [json.loads(line) for line in out(node, "export").splitlines()[1:-1]]
    with closing(sqlite3.connect("all.db")) as db:
        rows = db.execute(
            "SELECT key, key_is_json, value, ttl > 3000, json_extract(job, '$.priority') FROM entries"
        ).fetchall()
    for (key, is_json, value, expires, priority), line in zip(rows, lines, strict=True):
        assert (json.loads(key) if is_json else key, json.loads(value)) == (line["key"], line["value"])
        assert (bool(expires), priority) == ("ttl" in line, line.get("job", {}).get("priority"))
    assert "never replaces a file" in run(node, "export", "--sqlite", "all.db").stderr
    assert "can't be written" in run(node, "export", "--sqlite", "missing/all.db").stderr
    assert out(node, "export", "nothing/", "--sqlite", "empty.db") == "empty.db: 0 keys\n"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["all.db", "empty.db"]


def test_an_export_that_fails_leaves_no_file(tmp_path):
    """A part of a dict must not look like all of it."""

    def cut_off():
        yield from ()
        raise ReplidictError("the connection was lost")

    with pytest.raises(ReplidictError, match="was lost"):
        write_table(tmp_path / "all.db", cut_off())
    assert not list(tmp_path.iterdir())


def test_a_broken_pandas_is_named(tmp_path, monkeypatch):
    """sqlite-utils imports it."""
    (tmp_path / "sqlite_utils.py").write_text("raise ValueError('binary incompatibility')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "sqlite_utils", raising=False)
    with pytest.raises(ReplidictError, match=r"binary incompatibility.*pandas"):
        load_sqlite_utils()
