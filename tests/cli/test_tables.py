"""`import --key` reads a table correctly or refuses it with the reason, and `export --sqlite` writes one."""

import csv
import dbm.dumb
import errno
import glob
import io
import json
import os
import pickle
import shelve
import shutil
import signal
import sqlite3
import sys
import tracemalloc
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import diskcache
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from replidict import ReplicatedDict
from replidict.cli.formats.csv_files import SEPARATORS, read_csv
from replidict.cli.formats.source import InvalidFile, read_chunks
from replidict.cli.formats.sqlite_tables import open_table, write_table
from replidict.errors import ReplidictError
from tests.support.clusters import free_addresses
from tests.support.command import run, stdout_of

pytestmark = pytest.mark.slow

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
    return read_csv(read_chunks(file), 1 << 20, key)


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


def run_sql(script):
    """Run SQL statements in the database `shop.db`."""
    with closing(sqlite3.connect("shop.db")) as db:
        db.executescript(script)


@pytest.mark.parametrize(
    "data",
    [
        *map(saved, SEPARATORS),
        CLEAN.rstrip(),
        saved(lineterminator="\r", quoting=csv.QUOTE_ALL),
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
        saved(quoting=csv.QUOTE_ALL).replace('\n"C"', '\n\ufeff"sku","name","note"\r\n"C"'),
        CLEAN.replace("\n007", "\n---,----,:--:\n007"),
        "," + CLEAN.replace("\n007", "\n0,007").replace("\nB", "\n1,B").replace("\nC", "\n2,C"),
        '"",' + CLEAN.replace("\n007", '\n"1",007').replace("\nB", '\n"2",B').replace("\nC", '\n"3",C'),
        'sku | name | note\n007 | Café | mild, fresh\nB   | 12" record | "two\nlines"\nC   | Mug  |\n',
        'sku, name, note\n007, Café, "mild, fresh"\nB, 12" record, "two\nlines"\nC, Mug,\n',
    ],
)
def test_a_csv_file_means_the_same_however_it_was_saved(data):
    """`import --key` reads the same rows from a CSV file whatever its separator, quoting, encoding, title lines or
    padding. All cells stay strings."""
    assert read(data) == ROWS


@settings(max_examples=50)
@given(st.lists(st.text(' ,;\t|"\n\raé\u2028'), min_size=2, max_size=2), st.sampled_from(SEPARATORS))
def test_every_cell_is_read_back(cells, separator):
    """Whatever `csv.writer` writes is read back unchanged, including cells with spaces, quotes, line breaks and
    separators."""
    text = io.StringIO()
    csv.writer(text, delimiter=separator).writerows([["a", "sku", "b, c"], [cells[0], "k", cells[1]]])
    assume(separator in ",;" or separator not in "".join(cells))  # such a cell may look like rows
    assert read(text.getvalue()) == {"k": {"a": cells[0], "b, c": cells[1]}}


@pytest.mark.parametrize(
    ("data", "rows"),
    [
        ("sku,field\n1,sku\nb,sku\n", {"1": {"field": "sku"}, "b": {"field": "sku"}}),
        ("sku,2025\ntea,3\n--,--\n", {"tea": {"2025": "3"}, "--": {"2025": "--"}}),
        ("sku,a\n-,-\n", {"-": {"a": "-"}}),
        ("sku,2025\ntea,SKU\n", {"tea": {"2025": "SKU"}}),
    ],
)
def test_a_row_that_resembles_a_header_is_data(data, rows):
    """A row that merely repeats a column's name, or consists of dashes, is imported as data if nothing else suggests a
    second header."""
    assert read(data) == rows


@pytest.mark.parametrize(
    "data",
    [
        "user,role\nann,user\nbob,admin\n",
        "access level,user\nuser,ann\n",
        "user,role\n\nann,user\n\nbob,admin\n",
        "role,user\r\r\nuser,ann\r\r\nadmin,bob\r\r\n",
        "Account type,user\nuser,ann\nadmin,1bob\n",
        "user,role\nbob,admin\nann,user\n007,admin\n",
        "access level,user\nuser,1001\nadmin,1002\n",
        "access level,user,phone\nuser,ann,\nadmin,bob,555\n",
        "user,2025,2026\nann,user,admin\n",
        "user,team,sort by,then by\nann,red,team,user\n",
    ],
)
def test_another_column_may_hold_the_name_of_the_keys_column(data):
    """A table of users may have the role "user"."""
    assert read(data, "user") == {row.pop("user"): row for row in csv.DictReader(io.StringIO(data, newline=""))}


@pytest.mark.parametrize("data", ["role, user\nuser,ann\nadmin,bob\n", "role|user\n---|---\nuser|ann\nadmin|bob\n"])
def test_the_style_of_the_header_does_not_make_the_first_row_a_header(data):
    """Neither spaces in the header nor a line of dashes below it set the first row apart."""
    assert read(data, "user") == {"ann": {"role": "user"}, "bob": {"role": "admin"}}


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("is_array", [True, False])
def test_json_records_are_a_table(node, indent, is_array):
    """`import --key` reads a JSON array or JSON Lines like a SQLite table: values keep their types, and so do keys
    without a prefix."""
    records = [{"id": 1, "tags": ["new"]}, {"id": "b"}]
    text = "\n".join(json.dumps(each, indent=indent) for each in ([records] if is_array else records)).encode()
    stdout_of(node, "import", "-", "--key", "id", given=text)
    stdout_of(node, "import", "-", "--key", "id", "--prefix", "u/", given=text)
    assert node.snapshot(linearizable=True) == {1: {"tags": ["new"]}, "b": {}, "u/1": {"tags": ["new"]}, "u/b": {}}


def test_json_lines_may_have_a_single_record(node):
    """A lone object is a record if it has the keys' field, whose case doesn't matter."""
    stdout_of(node, "import", "-", "--key", "id", given=b'{"ID": 1, "name": "Ann"}\n')
    assert node.snapshot(linearizable=True) == {1: {"name": "Ann"}}


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ('[{"id": 1}, {"uid": 2}]', "record 2: it has no field 'id'. It has 'uid'"),
        ('[{"id": null}]', "record 1: the key is missing"),
        ('[{"id": [1]}]', "[1]: "),
        ('[{"id": 1}, {"id": 1}]', "duplicate key 1"),
        ('[{"id": 1}, 2]', "only objects"),
        ('[{"id": 1}, {"id"', "cut off"),
        ('{"users": [{"id": 1}]}', "it has no field 'id'. It has 'users'"),
        ('{"uid": 1}\n{"uid": 2}', "line 1: it has no field 'id'"),
        ('{"id": 1}\r\r{"id": null}', "line 3: the key is missing"),
        ('{"id": 1}\n{"id": 1}', "line 2: duplicate key 1, first used on line 1"),
        ('{"id": 1}\n7', "line 2: --key reads only objects"),
        ('{"id": 1}\n{"id": x}\n{"id": 3}', "line 2: "),
    ],
)
def test_wrong_json_records_are_refused(node, text, why):
    """If JSON can't be read as a table, `import --key` says why, and writes nothing."""
    assert why in run(node, "import", "-", "--key", "id", given=text.encode()).stderr
    assert not node.snapshot(linearizable=True)


@pytest.mark.parametrize(
    ("data", "line"),
    [
        ("Prices by region, sku\n\nsku,price\ntea,3\n", 3),
        ("SKU,January\n\nname,sku\nTea,101\nMilk,102\n", 3),
        ("sku,price,n,x\na,1,2,3\n\nprice,sku,stock,y\n4,b,1,4\n", 4),
        ("Sku,A1\nDate,2026-01-01\n,\norder,sku\n1,tea\n2,mug\n", 4),
        ("SKU\n\nsku\nA1\n", 3),
        ("sku\na\nsku\nb\n", 3),
        ("Sorted by,sku\n\nsku,price\n\ntea,3\nmug,4\n", 3),
        ("Sorted by,sku\r\r\n\r\r\nsku,price\r\r\ntea,3\r\r\n", 5),
        ("Sorted by,sku\nname,sku\ntea,007\n", 2),
        ("Sorted by,sku\nName,SKU\ntea,007\n", 2),
        ("sku,count\nsku,3\ntea,4\n", 2),
        ("sku,Prices\nsku,name,price\ntea,Tea,3\n", 2),
        ("sku,2026-03-31\nCurrency,EUR\n\nsku,Amount\ntea,3\n", 4),
        ("sku,2026-03-31\nCurrency,EUR\nsku,Amount\ntea,3\n", 3),
        ("Sorted by,sku\nDate,2026-01-01\n\nsku,price\ntea,3\n", 4),
        ("sku,name,price\ntea,Tea,3\nstock,sku,name\n4,mug,Mug\n", 3),
        ("sku,a,b\ntea,3,4\n\ufeffsku,b,a\nmug,4,3\n", 3),
        ("sku,price\ntea,3\nsku,stock\noil,400\n", 3),
        ("sku,price\ntea,3\n\nSKU,stock\noil,400\n", 4),
        ("sku,price\ntea,3\nSKU,Price\nmug,4\n", 3),
        ("sku,price\ntea,3\nprice,sku\n4,mug\n", 3),
        ("sku,name,price\ntea,Tea,3\nsku,name,stock\nmug,Mug,4\n", 3),
        ("sku,price\n" + "tea,3\n" * 200 + "\nsku,2026\nmug,4\n", 203),
    ],
    ids=lambda value: str(value)[:30],
)
def test_a_second_header_is_refused(data, line):
    """A CSV file in which two lines look like headers is refused, and the error names both. The first may be a title,
    or the file may have two tables."""
    with pytest.raises(InvalidFile, match=f"line {line}: this line looks like a header, but so does line 1"):
        read(data)


@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
def test_lines_are_counted_across_chunks(ending, monkeypatch):
    """An error in a CSV file names the right line, wherever the chunks in which the file is read end."""
    data = ending.join(["sku,a", *["k,é"] * 5, ""]).encode()
    for size in range(4, 20):
        monkeypatch.setattr("replidict.cli.formats.source.CHUNK", size)
        for last, why in [(b"k", "this row has 1 cell"), (b"k,\xe9", ".* is not UTF-8")]:
            with pytest.raises(InvalidFile, match=f"line 7: {why}"):
                read(data + last)


def test_what_is_left_out_or_doubtful_gets_a_hint(capsys):
    """Reading a CSV file gives one hint for each doubtful thing: a skipped title, a row that resembles the header, and
    a column of row numbers."""
    assert list(read("Prices\n,sku,price\n0,tea,3\n1,mug,sku\n")) == ["tea", "mug"]
    hints = capsys.readouterr().err.splitlines()
    parts = ["header is on line 2", "line 4 is imported", "counts the rows"]
    for hint, part in zip(hints, parts, strict=True):
        assert part in hint


@pytest.mark.parametrize(
    "labels",
    [["0", "2", "5"], ["0", "1", "0"], ["10115", "1"], ["Norway", "Chile"], ["", "a"], [*map(str, range(3000)), "9"]],
    ids=["filtered", "concatenated", "zip codes", "labels", "first label missing", "late gap"],
)
def test_an_unnamed_first_column_is_kept_unless_it_counts_all_rows(labels, capsys):
    """pandas and R write their index there, which may as well be ids."""
    data = ",sku\n" + "".join(f"{label},k{number}\n" for number, label in enumerate(labels))
    assert read(data) == {f"k{number}": {"": label} for number, label in enumerate(labels)}
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("labels", [("Norway", "Chile"), ("0", "1")])
@pytest.mark.parametrize(
    "data",
    [
        '"","people","area"\n"{}",,385\n"{}",19.6,756\n',
        "Countries;;\n\n;people;area\n{};;385\n\n;people;area\n{};19.6;756\n",
    ],
)
def test_an_unnamed_first_column_may_have_the_keys(data, labels):
    """`--key ""` names it, even if it counts the rows."""
    rows = [{"people": "", "area": "385"}, {"people": "19.6", "area": "756"}]
    assert read(data.format(*labels), "") == dict(zip(labels, rows, strict=True))


@pytest.mark.parametrize("ending", ["\n", "\r\r\n"])
@pytest.mark.parametrize("row", ["ID,Indonesia", "id,900", "id,-0.5"])
def test_a_key_may_be_the_name_of_its_column(row, ending):
    """Lists of countries and of words have such a row."""
    assert list(read(ending.join(["id,value", "HU,7", row, "IE,8"]), "id")) == ["HU", row[:2], "IE"]


def test_a_second_header_is_refused_among_short_keys():
    """Otherwise a stock would be stored as a price."""
    with pytest.raises(InvalidFile, match="line 3: this line looks like a header"):
        read("id,price\nAA,3\nid,stock\nAB,400\n", "id")


def test_a_byte_order_mark_within_a_cell_stays():
    """A byte order mark inside a quoted cell is kept. Only one at the start of a row can come from an appended file."""
    assert read('sku,a\nk,"x\n\ufeffy"\n') == {"k": {"a": "x\n\ufeffy"}}


def test_a_space_within_a_name_says_nothing_of_the_cells():
    """A space after a comma inside a quoted column name doesn't make the reader strip spaces from the cells. Only
    spaces around the header's separators do that."""
    assert read('sku,"price, net"\na, 3\n') == {"a": {"price, net": " 3"}}


@pytest.mark.parametrize("below", ["{row}", "Bob,bob,pw", "Bob,bob,1234", "Bob\t1\t2", "Bob"])
@pytest.mark.parametrize("row", ["17,ann,hunter", ",ann,hunter", '"",17,"hunter"', "\thunter", "PASSWORD=hunter"])
def test_a_row_of_data_is_not_listed_as_the_columns(row, below):
    """Databases export tables without a header by default, and a value may be a secret."""
    with pytest.raises(InvalidFile, match="no column 'sku'") as caught:
        read(f"{row}\n{below.format(row=row)}\n")
    assert "hunter" not in str(caught.value)


def test_a_file_may_have_only_keys():
    """If a CSV file has only the key column, each key gets an empty dict."""
    assert read("sku\na\nb\n") == {"a": {}, "b": {}}


@pytest.mark.parametrize(
    ("data", "why"),
    [
        ("\n,,\n", "it is empty"),
        ("Prices\nskus;name\na;1\n", "no column 'sku'. Check --key"),
        ("sku name\na 1\n", "with commas, semicolons, tabs or bars between them"),
        ("sku,a;sku\n1,2\n", "line 1: the separator could be ',' or ';': add a first line such as sep=,"),
        ("sku\ta|sku\n1\t2\n", "add a first line such as sep= followed by a tab"),
        ("id,kind\n1,tea\n2,sku\n3,mug\n", "line 2: the key's column is named only on line 3"),
        ("sku,a,a\n1,2,3\n", "line 1: 2 columns are named 'a'"),
        ('sku\ta\n1\t"Hello\n2\tTea\n3\t12"\n', "line 2: a quote opens a cell that ends on line 4"),
        ('sku\t12"\n1\t"Hello\t\n2\t12"\n', "line 2: a quote opens a cell that ends on line 3"),
        ('sku|a\n1|"Hello\n2|12"\n', "line 2: a quote opens a cell that ends on line 3"),
        (",people,area\nNorway,5.5,385\n", r"It has '', 'people', 'area'\. For the row labels, give --key"),
        (",capital\nNorway,Oslo\n", 'Check --key.* A first column without a name is --key ""'),
        ('"sku"\t"name"\n"a"\t"Tea"\t"mild"\n', "line 2: this row has 3 cells"),
        ("sku,,n\na,,1\nb,x,2\n", "line 3: column 2 has a value, but no name"),
        (CLEAN + "\n\nD,Pot\n", "line 8: this row has 2 cells, but the header on line 1 names 3"),
        (CLEAN + "D,Pot,3,50\n", "line 6: this row has 4 cells, but the header on line 1 names 3"),
        (CLEAN + "D,Pot, blue,\n", "line 6: this row has 4 cells, but the rows above have 3"),
        (CLEAN + " ,Pot,\n", "line 6: the key is missing"),
        (CLEAN + 'D,Pot,"open\nE,Pan,\n', "line 6: a quote is not closed"),
        (CLEAN.encode("cp1252"), "line 2: .* is not UTF-8: .*pass --encoding NAME.* cp1252"),
        ("€,sku\n".encode("cp1252"), "line 1: .* is not UTF-8"),
        (b"SQLite format 3\0", "the file is binary"),
    ],
)
def test_an_ambiguous_csv_file_is_refused(data, why):
    """A CSV file that can't be read without guessing is refused, with a message that names the cause and, if possible,
    the line."""
    with pytest.raises(InvalidFile, match=why):
        read(data)


@pytest.mark.parametrize("index", ["row", ""])
def test_a_csv_file_is_not_held_in_memory(index):
    """Reading a CSV file takes less than a quarter of its size in memory, so it may have any number of rows."""
    data = (f"{index},sku,text\n" + "".join(f"{number},k,{'x' * 1000}\n" for number in range(4000))).encode()
    tracemalloc.start()
    try:
        assert sum(1 for _ in entries(data)) == 4000
        assert tracemalloc.get_traced_memory()[1] < len(data) / 4
    finally:
        tracemalloc.stop()


def test_a_csv_file_is_imported_whole_or_not_at_all(node):
    """If a CSV file has a duplicate key, `import` writes nothing. A valid file is imported whole, with a hint if a
    title line was skipped."""
    refused = run(node, "import", "-", "--format=csv", "--key", "sku", given=f"{CLEAN}B,Pot,\n".encode())
    assert "line 6: duplicate key 'B', first used on line 3. Nothing was changed" in refused.stderr
    assert not node.snapshot(linearizable=True)
    done = run(node, "import", "-", "--format=csv", "--key", "sku", given=f"Prices\n{CLEAN}".encode())
    assert "the header is on line 2" in done.stderr and node.snapshot(linearizable=True) == ROWS


def test_a_full_temporary_folder_is_named(node, monkeypatch):
    """Rows with numbers wait in a temporary file. Without its place, the error would seem to be about the dict."""
    monkeypatch.setattr("tempfile.TemporaryFile", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    refused = run(node, "import", "-", "--format=csv", "--key=sku", given=b",sku,text\n0,a," + b"x" * 100_000)
    assert "TMPDIR: No space left on device. Nothing was changed" in refused.stderr


@pytest.mark.parametrize("encoding", ["cp1252", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("text", "words"),
    [("sku,name\na,Zoë €\n", ["--format=csv", "--key=sku"]), ('[a]\nname = "Zoë €"\n', ["--format=toml"])],
)
def test_the_encoding_can_be_named(node, text, words, encoding):
    """`import --encoding` applies to CSV and TOML files alike. A byte order mark overrides it."""
    stdout_of(node, "import", "-", "--encoding", "cp1252", *words, given=text.encode(encoding))
    assert node.snapshot(linearizable=True) == {"a": {"name": "Zoë €"}}


@pytest.mark.parametrize("files", [["shop.db"], ["shop.db", "shop.db-wal"], ["shop.db", "shop.db-shm", "shop.db-wal"]])
@pytest.mark.parametrize("is_writable", [True, False])
def test_a_database_in_wal_mode_is_read_whole(node, monkeypatch, files, is_writable):
    """`import` reads all rows of a SQLite database in WAL mode, whichever of its `-wal` and `-shm` files exist. It
    needs no new file in a folder that is not writable."""
    monkeypatch.setattr(os, "access", lambda path, mode: is_writable or mode != os.W_OK)
    with closing(sqlite3.connect("shop.db")) as db:
        db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t(k, v); INSERT INTO t VALUES ('a', 1)")
        if len(files) == 1:
            db.execute("PRAGMA wal_checkpoint")
        os.mkdir("copy")
        for name in files:
            shutil.copy(name, "copy")
    stdout_of(node, "import", "copy/shop.db", "--table", "t", "--key", "k")
    assert node.snapshot(linearizable=True) == {"a": {"v": 1}}
    assert is_writable or sorted(os.listdir("copy")) == files


def test_a_running_site_may_write_during_the_import(node):
    """A site that opens a connection for each request, as Django does, doesn't disturb the import of a table."""
    run_sql("PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT 'ann' AS k; CREATE TABLE visits(page)")
    with open_table(Path("shop.db"), "t", "k") as table:
        run_sql("INSERT INTO visits VALUES (zeroblob(10000))")
        assert [entry.key for entry in table.entries(text_keys=False)] == ["ann"]


@pytest.mark.skipif(os.name == "nt", reason="files have no groups")
@pytest.mark.parametrize("is_writable", [False, True], ids=["read-only", "writable through a group"])
def test_no_files_are_left_beside_the_database_of_another_user(node, monkeypatch, is_writable):
    """The owner couldn't write to the importing user's `-wal` and `-shm` files, so all its writes would fail."""
    monkeypatch.setattr(os, "access", lambda path, mode: is_writable or mode != os.W_OK or os.path.isdir(path))
    run_sql("PRAGMA journal_mode = WAL; CREATE TABLE t AS SELECT 'ann' AS k")
    os.chmod(".", 0o775)
    os.chmod("shop.db", 0o664 if is_writable else 0o644)
    owner = os.stat("shop.db")
    monkeypatch.setattr(os, "geteuid", lambda: owner.st_uid + 1)
    monkeypatch.setattr(os, "getegid", lambda: owner.st_gid + 1)
    with open_table(Path("shop.db"), "t", "k") as table:
        assert [entry.key for entry in table.entries(text_keys=False)] == ["ann"]
    assert glob.glob("shop.db*") == ["shop.db"]


def test_a_database_that_changes_in_a_read_only_folder_is_refused(node, monkeypatch):
    """If another program changes a SQLite database while `import` reads it without locks, the import is refused,
    because the rows could be from different moments."""
    monkeypatch.setattr(os, "access", lambda path, mode: mode != os.W_OK)
    run_sql("PRAGMA journal_mode = WAL; CREATE TABLE t(k, v)")
    with pytest.raises(InvalidFile, match="has changed it"), open_table(Path("shop.db"), "t", "k"):
        run_sql("INSERT INTO t VALUES ('a', zeroblob(10000))")


def test_a_store_of_pickles_is_refused(node):
    """Given any file of a sqlitedict, diskcache or shelve store, `import` writes nothing."""
    run_sql(f"CREATE TABLE unnamed(key, value); INSERT INTO unnamed VALUES ('a', x'{pickle.dumps(1).hex()}')")
    with diskcache.Cache("cache") as cache, shelve.open("own") as own, shelve.Shelf(dbm.dumb.open("dumb")) as dumb:
        for store in (cache, own, dumb):
            store["a"] = [1]
    for name in ["shop.db", "cache/cache.db", *glob.glob("own*"), "dumb.dat", "dumb.dir"]:
        assert run(node, "import", name).exit_code == 1, name
    assert not node.snapshot(linearizable=True)


def test_a_named_table_of_pickles_is_imported_as_bytes(node):
    """A program may unpickle the values itself, so `--table` imports them as bytes."""
    run_sql(f"CREATE TABLE models(key, value); INSERT INTO models VALUES ('a', x'{pickle.dumps(1).hex()}')")
    stdout_of(node, "import", "shop.db", "--table", "models", "--key", "key")
    assert node.snapshot(linearizable=True) == {"a": {"value": pickle.dumps(1)}}


def test_a_backup_is_refused_with_the_way_to_restore_it(node):
    """`import` doesn't offer the tables of a backup, whose rows would be useless as values."""
    node.backup("backup.db")
    assert "use `replidict restore`" in run(node, "import", "backup.db").stderr


def test_a_sqlite_table_keeps_its_types_and_its_names(node):
    """`import --table` keeps SQLite's value types, and never treats a table or column name as SQL. With `--prefix`, an
    integer key becomes a string."""
    run_sql(''' CREATE TABLE "a""; DROP TABLE b; --]" ("i""d" INT, "n]", twice AS (2 * "i""d"));
        INSERT INTO "a""; DROP TABLE b; --]" VALUES (1, '007'), (2, x'ff'), (3, NULL), (4, 1.5);
        CREATE VIEW one AS SELECT 1 AS id, 'x' AS name; ''')  # fmt: skip
    stdout_of(node, "import", "shop.db", "--table", 'a"; DROP TABLE b; --]', "--key", 'i"d')
    stdout_of(node, "import", "shop.db", "--table", "One", "--key", "ID", "--prefix", "user/")
    rows = {key: {"n]": value, "twice": 2 * key} for key, value in enumerate(["007", b"\xff", None, 1.5], 1)}
    assert node.snapshot(linearizable=True) == rows | {"user/1": {"name": "x"}}


@pytest.mark.parametrize(
    ("words", "why"),
    [
        ("shop.db --table user --key id", "no table 'user'. It has 'users', 'broken'"),
        ("shop.db --table users --key sku", "no column 'sku'. It has 'id', 'name', 'photo'"),
        ("shop.db --table users --key id", "row 2: the key is missing"),
        ("shop.db --table users --key name", "duplicate key 'ann'"),
        ("shop.db --table broken --key id", "SQLite can't read it: Could not decode to UTF-8 column 'name'. "),
        ("shop.db --table users", "--table needs --key"),
        ("shop.db", "pass --table NAME and --key COLUMN. Its tables: 'users', 'broken'"),
        ("shop.db --table users --key id --encoding cp1252", "are for text files"),
        ("shop.db --table users --key id --leased skip", "are for text files"),
        ("- --encoding base64", "'base64' is not a known encoding"),
        ("- --table users --key id", "can't read standard input"),
        ("shop.db --key id --format json", "are for text files"),
    ],
)
def test_a_wrong_table_is_refused(node, words, why):
    """If the table, the key column or the options are wrong, `import` says why, and writes nothing."""
    run_sql("""CREATE TABLE users(id, name, photo); INSERT INTO users VALUES (1, 'ann', 0), (NULL, 'ann', 0);
        CREATE TABLE broken AS SELECT 1 AS id, CAST(x'ff' AS TEXT) AS name""")
    assert why in run(node, "import", *words.split()).stderr
    assert not node.snapshot(linearizable=True)


def test_an_export_to_sqlite_has_what_the_lines_have(node, tmp_path):
    """`export --sqlite` writes the same keys, values, ttls and jobs as a plain `export`. String keys are stored as they
    are, and others as JSON. An existing file is never replaced."""
    node.update({"1": {"price": 3}, 1: b"\xff", (1, "eu"): "007"})
    node.set("session", None, ttl=3600)
    node.queue("mail/").put("welcome", priority=2)
    assert stdout_of(node, "export", "--sqlite", "all.db") == "all.db: 5 keys\n"
    lines = [json.loads(line) for line in stdout_of(node, "export").splitlines()[1:-1]]
    with closing(sqlite3.connect("all.db")) as db:
        rows = db.execute(
            "SELECT key, key_is_json, value, ttl > 3000, json_extract(job, '$.priority') FROM entries"
        ).fetchall()
    for (key, is_json, value, expires, priority), line in zip(rows, lines, strict=True):
        assert (json.loads(key) if is_json else key, json.loads(value)) == (line["key"], line["value"])
        assert (bool(expires), priority) == ("ttl" in line, line.get("job", {}).get("priority"))
    assert "never replaces a file" in run(node, "export", "--sqlite", "all.db").stderr
    assert "can't be written" in run(node, "export", "--sqlite", "missing/all.db").stderr
    assert stdout_of(node, "export", "nothing/", "--sqlite", "empty.db") == "empty.db: 0 keys\n"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["all.db", "empty.db"]


@pytest.mark.parametrize("words", [[], ["--table", "entries", "--key", "key"]])
def test_an_export_to_sqlite_imports_again(node, words):
    """`import` restores the keys, values, ttls and jobs that `export --sqlite` wrote. If a row was edited so that its
    value is not valid JSON, the file is refused."""
    node.update({"1": "Zoë", 1: b"\xff", (1, "é"): {2: None}, "": "\ud800", "a\0b": 1e300})
    node.set("session", None, ttl=3600)
    node.queue("mail/").put("welcome", priority=2)
    before = node.snapshot()
    stdout_of(node, "export", "--sqlite", "shop.db")
    with ReplicatedDict("other", address=free_addresses(1)[0], timeout=60) as other:
        stdout_of(other, "import", "shop.db", *words)
        assert [*other.snapshot(linearizable=True).items()] == [*before.items()]
        assert 3000 < other.ttl("session") <= 3601 and other.ttl("1") is None
        assert [job.priority for job in other.queue("mail/").scan()] == [2]
    run_sql("UPDATE entries SET value = 'Zoe' WHERE value LIKE '%Zoë%'")
    assert "row 1: the column 'value': it is not valid JSON" in run(node, "import", "shop.db", *words).stderr


@pytest.mark.skipif(sys.platform == "win32", reason="SIGTERM can't be handled there")
@pytest.mark.parametrize(
    ("words", "step"),
    [("export --sqlite", "formats.sqlite_tables.sync"), ("backup", "disk.check")],
)
def test_sigterm_leaves_no_file(node, monkeypatch, words, step):
    """If SIGTERM arrives after `export --sqlite` or `backup` has written its temporary file, the command removes that
    file."""

    def terminate(path, progress=None):
        assert path.exists() and callable(signal.getsignal(signal.SIGTERM))
        signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr(f"replidict.cli.{step}", terminate)
    assert run(node, *words.split(), "all.db").exit_code == 128 + signal.SIGTERM
    assert not os.listdir()


def test_an_export_that_fails_leaves_no_file(tmp_path):
    """If the connection is lost during an export to SQLite, no file is left that could be taken for the whole dict."""

    def cut_off():
        yield from ()
        raise ReplidictError("the connection was lost")

    with pytest.raises(ReplidictError, match="was lost"):
        write_table(tmp_path / "all.db", cut_off())
    assert not list(tmp_path.iterdir())


def test_a_broken_pandas_is_named(tmp_path, monkeypatch):
    """If importing sqlite-utils fails with a binary incompatibility, the error points to pandas, which sqlite-utils
    imports."""
    (tmp_path / "sqlite_utils.py").write_text("raise ValueError('binary incompatibility')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "sqlite_utils", raising=False)
    with pytest.raises(ReplidictError, match=r"binary incompatibility.*pandas"):
        write_table(tmp_path / "all.db", [])
