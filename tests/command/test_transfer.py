"""`export` and `import`: an export gives back an equal dict, and other files are read or refused with a reason."""

from __future__ import annotations

import datetime as dt
import io
import json
import math
import os
import pickle
import sys
import threading
import time
import tracemalloc
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replidict.command import transfer
from replidict.command.keys import _pages
from replidict.command.output import ints_of_any_size
from replidict.command.transfer import BATCH, BEGIN, END, Checked, InvalidFile, Output, entries_of, from_line, to_tagged
from replidict.errors import EncodingError
from replidict.machine.codec import decode, encode
from replidict.protocol import client_messages as msg
from replidict.server import request_handler
from replidict.transport import admission, handshake
from replidict.version import Release
from tests.support.clusters import Dict, client_of, cluster, wait_until, wire_of
from tests.support.command import out, run
from tests.support.values import keys, same, values


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Dict]:
    """A cluster of one node."""
    with cluster(tmp_path / "node", 1, timeout=30) as nodes:
        yield nodes[0]


# -- there and back ---------------------------------------------------------------------------------------------------


@given(values)
def test_every_value_has_a_line(value: Any) -> None:
    """Every value is written as one line of printable ASCII, and read back with the same types."""
    line = json.dumps(to_tagged(value), allow_nan=False)
    assert line.isascii() and line.isprintable()
    assert same(from_line(line), value)


def test_json_values_are_written_without_tags() -> None:
    """Values that JSON has are written as plain JSON, for other programs. The others have a tag with their type."""
    plain = {"text": "Grüße\n", "big": 2**70, "list": [1, -0.5, None, True], "$": {"a": {}}, "$date": 1}
    assert to_tagged(plain) is not plain and to_tagged(plain) == plain
    assert to_tagged((1, b"\xff")) == {"$tuple": [1, {"$bytes": "/w=="}]}
    assert to_tagged({"$date": 1}) == {"$dict": [["$date", 1]]}


def read(data: bytes, prefix: str = "") -> list[tuple[Any, Any, float | None]]:
    """The keys, values and ttls that `import` would write, in order."""
    limits = msg.LimitsAnswer(1, 1000, 10_000)
    with closing(Checked()) as checked:
        for _ in checked.add(entries_of(io.BytesIO(data)), prefix, limits):
            pass
        found = [entry for batch in checked.batches() for entry in batch]
    return [(decode(entry.key), decode(entry.value or b""), entry.ttl) for entry in found]


ttls = st.none() | st.floats(0.001, 1e9)


@given(st.dictionaries(keys, st.tuples(values, ttls), max_size=8))
def test_an_export_gives_back_an_equal_dict(entries: dict[Any, tuple[Any, float | None]]) -> None:
    """Keys and values of all types come back, in the same order and with their ttl."""
    lines = [
        transfer.line_of(msg.EncodedEntry(encode(key), encode(value), ttl)) for key, (value, ttl) in entries.items()
    ]
    found = read("\n".join([json.dumps(BEGIN), *lines, json.dumps(END)]).encode())
    assert same(found, [(key, value, ttl) for key, (value, ttl) in entries.items()])


def test_from_one_cluster_to_another(node: Dict, tmp_path: Path) -> None:
    """`export | import` copies a dict, or the keys under a prefix."""
    node.update({"b": 1, "a/2": "two\n\x1b[31m", ("a", 1): {"of": {1, 2}}, "a/1": Decimal("9.90"), 1: None})
    node.set("a/2", "session", ttl=500)
    exported = run(node, "export").stdout_bytes
    assert exported.count(b"\n") == 7 and exported.replace(b"\n", b"").decode().isprintable()
    with cluster(tmp_path / "other", 1, timeout=30) as (other,):
        assert out(other, "import", "-", given=exported) == "standard input: 5 keys, revision 1\n"
        assert same(other.snapshot(), node.snapshot())
        assert 0 < (other.ttl("a/2") or 0) <= 501 and other.ttl("b") is None
        some = tmp_path / "some"
        some.write_bytes(run(node, "export", "a/").stdout_bytes)
        assert json.loads(out(other, "import", some, "--prefix", "x/", "--json")) == {"keys": 2, "revision": 2}
        assert list(other)[5:] == ["x/a/2", "x/a/1"]


def test_an_export_is_of_one_moment(node: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """An export contains the state at one moment. Keys that change while it is being sent don't affect it."""
    monkeypatch.setattr(request_handler, "PIECE_BYTES", 1)
    node.set_many({str(number): bytes(100_000) for number in range(200)}, ttl=500)
    with client_of(node, timeout=30) as client:
        parts = client.stream(lambda i, t: msg.ExportRequest(i, t, ""), msg.EntriesAnswer)
        entries = list(next(parts).entries)
        node.set("0", "later")
        node.expire("100", None)
        node.delete("199")
        node.set("200", "later")
        entries += [entry for part in parts for entry in part.entries]
    assert [(decode(entry.key), decode(entry.value or b"")) for entry in entries] == [
        (str(number), bytes(100_000)) for number in range(200)
    ]
    assert all(entry.ttl is not None and 0 < entry.ttl <= 501 for entry in entries)


def test_a_reader_that_pauses_gets_everything(monkeypatch: pytest.MonkeyPatch) -> None:
    """A pager that shows the first page for minutes doesn't keep the node waiting, and still gets everything."""
    monkeypatch.setattr(transfer, "PIPE_TIMEOUT", 0.01)
    ours, theirs = os.pipe()
    with open(theirs, "w") as standard, open(ours, "rb") as pager:
        monkeypatch.setattr(sys, "stdout", standard)
        output = Output()
        data = bytes(range(256)) * 1000
        for _ in range(3):
            output.write(data)  # more than a pipe holds, and nobody reads
        finishing = threading.Thread(target=output.finish)
        finishing.start()
        assert pager.read(3 * len(data)) == 3 * data
        finishing.join()


def test_a_slow_reader_keeps_no_node_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """A reader that never pauses for long, but is slow, doesn't keep the node waiting either."""
    monkeypatch.setattr(transfer, "PIPE_TIMEOUT", 0.1)
    ours, theirs = os.pipe()
    written = threading.Event()

    def read_slowly() -> int:
        count = 0
        while not written.wait(0.01):
            count += len(os.read(ours, 4096))
        while os.read(ours, 1 << 20):
            pass
        return count

    with open(ours, "rb"), ThreadPoolExecutor(1) as pool, open(theirs, "w") as standard:
        monkeypatch.setattr(sys, "stdout", standard)
        read_before = pool.submit(read_slowly)
        (output := Output()).write(bytes(1_000_000))
        written.set()
        output.finish()
    assert read_before.result() < 500_000


# -- what people have -------------------------------------------------------------------------------------------------

SETTINGS = '{\n "title": "Grüße",\n "smtp": {"port": 25},\n "big": 9007199254740993\n}\n'
CLEAN = [("title", "Grüße", None), ("smtp", {"port": 25}, None), ("big", 9007199254740993, None)]


@pytest.mark.parametrize(
    "data",
    [
        SETTINGS.encode(),
        SETTINGS.encode("utf-8-sig"),
        SETTINGS.encode("utf-16"),
        SETTINGS.encode("utf-16-le"),
        SETTINGS.replace("\n", "\r\n").encode("utf-16-be"),
        SETTINGS.replace("\n", "\r").encode(),
        SETTINGS.replace("3\n}", "3,\n}\n\n").replace("25}", "25, }").encode(),
        '{"title": "Grüße", "smtp": {"port": 25}}\n\n{"big": 9007199254740993}'.encode(),
        'title = "Grüße"\r\nsmtp.port = 25\r\nbig = 9007199254740993'.encode("utf-8-sig"),
    ],
)
def test_settings_as_they_are_saved(data: bytes) -> None:
    """A settings file has the same keys and values, however editors, shells and Windows save it."""
    assert read(data) == CLEAN


def test_many_objects_take_linear_time() -> None:
    """A file with 100,000 objects, one on each line, is read in about a second, not in half a minute."""
    data = b"".join(b'{"%d": 1}\n' % number for number in range(100_000))
    began = time.thread_time()
    assert [entry.line for entry in entries_of(io.BytesIO(data))] == [*range(1, 100_001)]
    assert time.thread_time() - began < 10


def test_values_that_json_has_no_name_for() -> None:
    """NaN and infinity can be imported as Python writes them in JSON, and so can the dates and floats of TOML."""
    assert same(read(b'{"a": NaN, "b": -Infinity}'), [("a", math.nan, None), ("b", -math.inf, None)])
    assert read(b"a = inf\nb = 2026-12-24") == [("a", math.inf, None), ("b", dt.date(2026, 12, 24), None)]
    assert read(b"a = 1_000.0e20\nb = 1e23") == [("a", 1e23, None), ("b", 1e23, None)]


EXPORT = '{"replidict_export": 1}\n{"key": "a", "value": 1}\n%s\n{"replidict_export": "end"}\n'


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "it is empty"),
        ('{"a": 1,\n"title": "Grüße"}'.encode("cp1252"), "line 2: .* is not UTF-8: save the file as UTF-8"),
        (SETTINGS.encode("utf-16")[:-1], "save the file as UTF-8"),
        (pickle.dumps({"a": 1}), "this is a pickle: save what is in it as JSON"),
        ('{"a": 1,\n "b": {"c": 1,\n "c": 2}}', "line 3: duplicate key 'c', first used on line 2"),
        ('{"a": 1}\n{"b": 1}\n{"a": 2}', "line 3: duplicate key 'a', first used on line 1"),
        ('{"a": 1,\n "b": 1e999}', "line 2: 1e999 can't be stored exactly as a float"),
        ('{"a": 9007199254740993.0}', "line 1: 9007199254740993.0 can't be stored exactly as a float"),
        ('{"a": 1e-400}', "line 1: 1e-400 can't be stored exactly as a float"),
        ("a = 1\nb = 1e999", "line 2: 1e999 can't be stored exactly as a float"),
        ('{"a": 1,\n "b" 2}', "line 2: Expecting ':' delimiter: '2}'"),
        ('{"a": 1}\n[2]', "line 2: \\[2\\] is not a JSON object"),
        ('{"a": ' + "[" * 100_000, "line 1: it is nested too deeply"),
        ('{"a": ' + "[" * 99 + "]" * 99 + "}", "line 1: 'a': can't keep the part at .*: it is nested more than"),
        ("a: 1\nb: 2", "neither a JSON object nor TOML: .*line 1"),
        ('[{"a": 1}]', "it is a JSON list"),
        ('\n// settings\n{"a": 1}', "line 2: '// settings' is a comment"),
        ('{"a": "' + "x" * 20_000 + '"}', "line 1: 'a': the value has 20,003 bytes, and the node takes 10,000"),
        (EXPORT % '{"key": "a", "value": 2}', "line 3: duplicate key 'a', first used on line 2"),
        (
            EXPORT % '{"key": 1, "value": 2}\n{"key": 1.0, "value": 2}',
            "line 4: duplicate key 1.0, first used on line 3",
        ),
        (EXPORT % "[0]", "line 3: it is not a JSON object: '\\[0\\]'"),
        ("\n".join(sorted((EXPORT % '{"key": "b", "value": 1}').splitlines())), "line 3: .* in another order"),
        (EXPORT % '{"key": "b"}', "line 3: an entry must have a key and a value"),
        (EXPORT % '{"key": "b", "value": 1, "ttl": 0}', "line 3: ttl must be a number of seconds above 0"),
        (EXPORT % '{"key": "b", "value": {"$date": "soon"}}', "line 3: 'soon' is not a valid date"),
        (EXPORT % '{"key": "b", "value": {"$time": 5}}', "line 3: 5 is not a valid time"),
        (EXPORT % '{"key": "b", "value": {"$time": "10:00[No/Where]"}}', "line 3: .* not a valid time: .*No/Where"),
        (EXPORT % '{"key": "b", "value": {"$colour": "red"}}', "line 3: unknown type \\$colour"),
        (EXPORT % '{"key": [1], "value": 2}', "line 3: .*a key can't hold a list"),
        (EXPORT % '{"key": "b', "line 3: Unterminated string starting at: "),
        (EXPORT.replace(": ", ":\n") % "", "line 1: each entry of an export needs a line of its own"),
        ((EXPORT % "").replace('t": 1', 't": 2'), "line 1: a later release wrote this export"),
        (
            '{"key": 1, "value": 2}\n{"key": 2, "value": 3}',
            "line 2: .* put the line {.replidict_export.: 1} before them",
        ),
        (EXPORT.partition("%")[0], "line 2: the end of the export is missing"),
        (EXPORT.partition("%")[0] + EXPORT % "", "line 3: the end of the export before this line is missing"),
        (json.dumps(BEGIN) + "\n" + EXPORT % "", "line 2: the end of the export before this line is missing"),
    ],
)
def test_an_invalid_file(text: str | bytes, why: str) -> None:
    """A file that can't be read without guessing is refused, and the error names the line and the cause."""
    with ints_of_any_size(), pytest.raises(InvalidFile, match=why):
        read(text if isinstance(text, bytes) else text.encode())


def test_hints_at_what_was_probably_meant(node: Dict, tmp_path: Path) -> None:
    """`import` reads an exported entry without its first line as plain JSON, and `export` takes a pattern for a prefix.
    Both print a hint at what was probably meant."""
    (file := tmp_path / "entry").write_text('{"key": "a", "value": 1}')
    done = run(node, "import", str(file))
    assert dict(node.snapshot()) == {"key": "a", "value": 1} and "put the line" in done.stderr
    assert "Hint: 'k*' is not a pattern" in run(node, "export", "k*").stderr


def test_keys_that_are_equal_only_by_chance() -> None:
    """Different keys with the same hash are not duplicates."""
    assert hash(-1) == hash(-2)
    export = EXPORT % '{"key": -1, "value": 1}\n{"key": -2, "value": 2}'
    assert [key for key, _, _ in read(export.encode())] == ["a", -1, -2]


def test_exports_can_be_filtered_and_joined() -> None:
    """Exports that were processed with `grep`, `jq` or `cat` can still be imported."""
    other = (EXPORT % '{"key":"c","value":3}').replace('"a"', '"b"').replace(": ", ":")
    assert [key for key, _, _ in read((EXPORT % "" + other).encode())] == ["a", "b", "c"]


# -- all or nothing ---------------------------------------------------------------------------------------------------


def test_a_file_with_one_wrong_line_changes_nothing(node: Dict) -> None:
    """The whole file is checked before the first write, also against the node's limits."""
    node["a"] = "kept"
    lines = "".join(json.dumps({f"k{number}": number}) + "\n" for number in range(3 * BATCH))
    for wrong in ('{"k5": 1}', json.dumps({"large": "x" * 5_000_000}), "{"):
        refused = run(node, "import", "-", given=(lines + wrong).encode())
        assert refused.exit_code == 1 and f"standard input: line {3 * BATCH + 1:,}: " in refused.stderr
        assert "Nothing was changed" in refused.stderr
    assert node == {"a": "kept"}


@pytest.mark.parametrize("kind", ["queue", "stream", "imported"])
def test_an_import_replaces_no_job_and_no_entry_of_a_stream(node: Dict, kind: str) -> None:
    """Numbers begin at 1 in every cluster, so an imported entry may have the key of another one. Then nothing is
    imported. The same entry can be imported again, and any other key gets its new value."""
    if kind == "imported":
        node["q/0000000000000001"] = "here"
    else:
        (node.queue("q/").put if kind == "queue" else node.stream("q/").append)("here")
    node["k1"] = "old"
    before = node.snapshot()
    settings = {f"k{number}": number for number in range(BATCH)}
    refused = run(node, "import", "-", given=json.dumps(settings | {"q/0000000000000001": "there"}).encode())
    assert refused.exit_code == 1 and "'q/0000000000000001'" in refused.stderr and "--prefix" in refused.stderr
    assert node == before
    assert run(node, "import", "-", given=json.dumps(settings | {"q/0000000000000001": "here"}).encode()).exit_code == 0
    assert node == before | settings


class NoFive:
    """A codec of the program that can't encode every value."""

    def encode(self, value: Any) -> bytes:
        if value == 5:
            raise EncodingError("no five")
        return encode(value)

    decode = staticmethod(decode)


def test_an_import_that_fails_midway_says_how_far_it_came(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If some keys were written before the error, it says how many. If none were, it is an ordinary error."""
    monkeypatch.setattr(transfer, "BATCH", 2)
    with cluster(tmp_path, 1, codec=NoFive()) as (node,):
        failed = run(node, "import", "-", given=b'{"a": 1, "b": 2, "c": 3, "d": 5, "e": 6}')
        assert failed.exit_code == 4
        assert "2 of 5 keys are written, and none of the others: 'd': no five" in failed.stderr
        assert node == {"a": 1, "b": 2}
        failed = run(node, "import", "-", given=b'{"c": 5}')
        assert failed.exit_code == 1 and failed.stderr == "Error: 'c': no five\n"


def test_ctrl_c_between_two_batches_of_an_import(node: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error says how many keys are written, and the exit status is 4, not 130."""

    def batches(checked: Checked, numbered: bool = False) -> Iterator[list[msg.EncodedEntry]]:
        if not numbered:
            yield next(all_batches(checked))
            raise KeyboardInterrupt

    all_batches = Checked.batches
    monkeypatch.setattr(transfer, "BATCH", 2)
    monkeypatch.setattr(Checked, "batches", batches)
    failed = run(node, "import", "-", given=b'{"a": 1, "b": 2, "c": 3}')
    assert failed.exit_code == 4 and "2 of 3 keys are written" in failed.stderr and "interrupted" in failed.stderr


# -- the others -------------------------------------------------------------------------------------------------------


def test_keys_with_their_values(node: Dict) -> None:
    """`keys --values` prints a key and its value on each line, with control characters escaped."""
    node.update({"b\n": "\x1b[2J", "a": {"x": (1,)}, 1: b"\xff"})
    assert out(node, "keys", "--values") == "a\t{'x': (1,)}\n'b\\n'\t'\\x1b[2J'\n1\tb'\\xff'\n"
    assert out(node, "keys", "--values", "--limit", "1", "--after", "a") == "'b\\n'\t'\\x1b[2J'\n"
    assert json.loads(out(node, "keys", "--values", "--json", "a")) == {"entries": [{"key": "a", "value": {"x": [1]}}]}


def test_a_pager_that_pauses_misses_no_key(node: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node disconnects a client whose output nobody reads. Once somebody reads on, the remaining keys follow."""
    node.update({number: bytes(1_000_000) for number in range(30)})  # more than the sockets hold
    found = _pages(lambda: client_of(node), True, "", None, None, True)
    listed = [next(found)]
    with monkeypatch.context() as impatient:
        impatient.setattr(admission, "STALL_MAX", 0.1)
        wait_until(lambda: not len(wire_of(node).clients), "the node has disconnected it")
    listed += found
    assert [decode(entry.key) for entry in listed] == list(range(30))


def test_delete_everything_with_a_prefix(node: Dict) -> None:
    """`delete --prefix` removes all keys in one change and prints their number. An empty prefix is refused, because it
    may come from a variable that is not set."""
    node.update({"a/1": 1, "a/2": 2, "b": 3, 1: 4})
    revision = node.status().revision
    assert out(node, "delete", "--prefix", "a/") == "2 keys removed\n"
    assert node == {"b": 3, 1: 4} and node.status().revision == revision + 1
    assert json.loads(out(node, "delete", "--prefix", "a/", "--json")) == {"done": True, "keys": 0}
    for words in (["--prefix", ""], ["b", "--prefix", "b"], ["--prefix", "b", "--prefix", "c"], []):
        assert run(node, "delete", *words).exit_code == 2
    assert len(node) == 2


def test_an_older_node_gets_no_request_that_it_does_not_know(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Release 0.2.0 would disconnect at a request that it doesn't know, so the command refuses to send one."""
    with monkeypatch.context() as older, cluster(tmp_path, 1) as (node,):
        older.setattr(handshake, "THIS", Release(2, "0.2.0"))
        for words in (["export"], ["import", "-"], ["keys", "--values"], ["delete", "--prefix", "a"]):
            refused = run(node, *words, given=b"{}")
            assert refused.exit_code == 1 and "runs replidict 0.2.0, which can't do this" in refused.stderr, words
            assert refused.stdout == ""
        assert out(node, "keys") == ""


def test_a_long_string_takes_little_memory() -> None:
    """Reading a settings file takes a few times its size, also if it consists of one string."""
    text = json.dumps({"a": "\n" * 500_000}).encode()
    tracemalloc.start()
    try:
        assert len(list(entries_of(io.BytesIO(text)))) == 1
        assert tracemalloc.get_traced_memory()[1] < 15 * len(text)
    finally:
        tracemalloc.stop()
