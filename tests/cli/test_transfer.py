"""`export` and `import`: what they do to a running node. `test_formats.py` tests how files are read."""

import json
import os
import sqlite3
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from replidict.cli import import_file, spooling
from replidict.cli.formats.exports import BEGIN, END
from replidict.cli.import_file import BATCH, Checked
from replidict.cli.spooling import Output
from replidict.errors import EncodingError
from replidict.fsm.values.codec import decode, encode
from replidict.messages import client_messages as msg
from replidict.node.serving import request_handler
from tests.support.clusters import Dict, client_of, cluster
from tests.support.command import run, stdout_of
from tests.support.values import exactly_equal


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Dict]:
    """A cluster of one node."""
    with cluster(tmp_path / "node", 1, timeout=30) as nodes:
        yield nodes[0]


# -- there and back ---------------------------------------------------------------------------------------------------


def test_from_one_cluster_to_another(node: Dict, tmp_path: Path) -> None:
    """`export | import` copies a dict, or the keys under a prefix."""
    node.update({"b": 1, "a/2": "two\n\x1b[31m", ("a", 1): {"of": {1, 2}}, "a/1": Decimal("9.90"), 1: None})
    node.set("a/2", "session", ttl=500)
    exported = run(node, "export").stdout_bytes
    assert exported.count(b"\n") == 7 and exported.replace(b"\n", b"").decode().isprintable()
    with cluster(tmp_path / "other", 1, timeout=30) as (other,):
        assert stdout_of(other, "import", "-", given=exported) == "standard input: 5 keys, revision 1\n"
        assert exactly_equal(other.snapshot(), node.snapshot())
        assert 0 < (other.ttl("a/2") or 0) <= 501 and other.ttl("b") is None
        some = tmp_path / "some"
        some.write_bytes(run(node, "export", "a/").stdout_bytes)
        assert json.loads(stdout_of(other, "import", some, "--prefix", "x/", "--json")) == {
            "keys": 2,
            "expired": 0,
            "revision": 2,
        }
        assert list(other)[5:] == ["x/a/2", "x/a/1"]


@pytest.mark.slow
def test_an_export_is_of_one_moment(node: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """An export contains the state at one moment. Keys that change while it is being sent don't affect it."""
    monkeypatch.setattr(request_handler, "CHUNK_BYTES", 1)
    node.set_many({str(number): bytes(100_000) for number in range(200)}, ttl=500)
    with client_of(node, timeout=30) as client:
        parts = client.stream(msg.ExportRequest, "")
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
    """If the reader of `export` pauses, as a pager does, writing the output doesn't block, so the node is not kept
    waiting. The reader still gets everything."""
    monkeypatch.setattr(spooling, "PIPE_TIMEOUT", 0.01)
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
    """If the reader of `export` is slow but never pauses for long, writing the output still returns early, so the node
    is not kept waiting."""
    monkeypatch.setattr(spooling, "PIPE_TIMEOUT", 0.1)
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


def test_the_name_or_the_option_decides_the_format(node, tmp_path):
    """`import` reads `PYTHON=3.10` as a .env file or as TOML, depending on the file's name or `--format`. With neither,
    it refuses the text."""
    (file := tmp_path / "app.env").write_text("PYTHON=3.10\n")
    refused = run(node, "import", "-", given=file.read_bytes())
    assert refused.exit_code == 1 and "--format csv, toml or env" in refused.stderr and not node
    stdout_of(node, "import", file)
    stdout_of(node, "import", file, "--format", "toml", "--prefix", "toml/")
    stdout_of(node, "import", "-", "--format", "env", "--prefix", "piped/", given=file.read_bytes())
    assert node == {"PYTHON": "3.10", "toml/PYTHON": 3.1, "piped/PYTHON": "3.10"}


@pytest.fixture(params=["lines", "sqlite"])
def exported(request, node, tmp_path):
    """An export of a key that lasts 500 s, one that lasts 5,000 s, a permanent one, and a job that is due in 5,000 s.
    The dict is empty again."""
    node.set("short", 1, ttl=500)
    node.set("long", 2, ttl=5000)
    node["setting"] = 3
    node.queue("q/").put("later", delay=5000)
    file = tmp_path / "export"
    if request.param == "sqlite":
        stdout_of(node, "export", "--sqlite", file)
    else:
        file.write_text(stdout_of(node, "export"))
    node.clear()
    return file


def set_clock(monkeypatch, now):
    """Let `import`, but not the node, see this time."""
    monkeypatch.setattr(import_file, "time", SimpleNamespace(time=lambda: now))


def test_the_time_since_the_export_counts(node, exported, monkeypatch):
    """`import` leaves out the keys that have expired since the export, and says how to keep them. Other ttls and the
    delays of jobs are shorter. The file is unchanged."""
    before = exported.read_bytes()
    node["short"] = "newer"
    set_clock(monkeypatch, time.time() + 1000)
    done = run(node, "import", exported)
    assert "3 keys" in done.stdout and "1 key has expired" in done.stderr and "--no-count-downtime" in done.stderr
    assert node["short"] == "newer" and 3900 < node.ttl("long") <= 4001 and node.ttl("setting") is None
    assert 3900 < json.loads(stdout_of(node, "export", "q/").splitlines()[1])["job"]["delay"] <= 4001
    assert json.loads(stdout_of(node, "import", exported, "--json"))["expired"] == 1
    assert "expired" not in run(node, "import", exported, "--no-count-downtime").stderr
    assert 400 < node.ttl("short") <= 501 and node.ttl("long") > 4900
    assert exported.read_bytes() == before


@pytest.mark.parametrize(
    ("exported_at", "now"),
    [(None, 2e9), (60, 2e9), (2e9, 60), (2e9, 2e9 - 1000)],
    ids=["an earlier release", "unset at the export", "unset at the import", "earlier at the import"],
)
def test_an_unknown_time_adds_nothing(node, monkeypatch, exported_at, now):
    """If the clocks can't tell how old an export is, each ttl counts from the import."""
    entry = {"key": "a", "value": 1, "ttl": 500} | ({} if exported_at is None else {"exported_at": exported_at})
    set_clock(monkeypatch, now)
    stdout_of(node, "import", "-", given="\n".join(map(json.dumps, [BEGIN, entry, END])).encode())
    assert 400 < node.ttl("a") <= 501


@pytest.mark.parametrize("as_table", [False, True])
def test_a_new_job_does_not_get_the_number_of_an_imported_one(node, tmp_path, as_table):
    """An export marks even a job without details, so the import raises the counter past the jobs of all queues."""
    node.queue("mails/").put("welcome")
    payment = node.queue("payments/").put("refund")
    file = tmp_path / "export"
    if as_table:
        stdout_of(node, "export", "--sqlite", file)
    else:
        file.write_text(stdout_of(node, "export"))
    with cluster(tmp_path / "other", 1, timeout=30) as (other,):
        stdout_of(other, "import", file)
        assert other.queue("mails/").put("goodbye") > payment


def test_a_database_without_the_time_of_its_export(node, tmp_path):
    """What `export --sqlite` wrote in earlier releases is still recognized as an export."""
    with closing(sqlite3.connect(tmp_path / "old.db")) as db:
        db.executescript("""CREATE TABLE entries(key, value, key_is_json, ttl, expires_at_ms, job);
            INSERT INTO entries VALUES ('a', '1', 0, 500, NULL, NULL)""")
    stdout_of(node, "import", tmp_path / "old.db")
    assert node["a"] == 1 and 400 < node.ttl("a") <= 501


def test_a_ttl_of_any_size(node):
    """A ttl that is too large for SQLite, or for a float, is shortened like any other long ttl."""
    entries = [{"key": str(digits), "value": 1, "ttl": 10**digits} for digits in (20, 400)]
    stdout_of(node, "import", "-", given="\n".join(map(json.dumps, [BEGIN, *entries, END])).encode())
    assert node.ttl("20") > 1e9 and node.ttl("400") > 1e9


def test_a_pattern_gets_a_hint(node: Dict) -> None:
    """`export` reads a glob pattern as a literal prefix, and says so."""
    assert "Hint: 'k*' is not a pattern" in run(node, "export", "k*").stderr


# -- all or nothing ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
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
    """`import` writes nothing if the file would replace a job or a stream's entry with another value. That can happen
    because numbers begin at 1 in every cluster. An identical entry is accepted, and ordinary keys are overwritten."""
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
    monkeypatch.setattr(import_file, "BATCH", 2)
    with cluster(tmp_path, 1, codec=NoFive()) as (node,):
        failed = run(node, "import", "-", given=b'{"a": 1, "b": 2, "c": 3, "d": 5, "e": 6}')
        assert failed.exit_code == 4
        assert "2 of 5 keys are written, and none of the others: 'd': no five" in failed.stderr
        assert node == {"a": 1, "b": 2}
        failed = run(node, "import", "-", given=b'{"c": 5}')
        assert failed.exit_code == 1 and failed.stderr == "Error: 'c': no five\n"


def test_ctrl_c_between_two_batches_of_an_import(node: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """If Ctrl-C comes between two batches of an import, the error says how many keys are written, and the exit status
    is 4, not 130."""

    def batches(checked: Checked, numbered: bool = False, has_token: bool = False) -> Iterator[list[msg.EncodedEntry]]:
        """Yield the first batch to be written, and then simulate Ctrl-C. The earlier pass over numbered keys gets
        nothing."""
        if not numbered:
            yield next(all_batches(checked))
            raise KeyboardInterrupt

    all_batches = Checked.batches
    monkeypatch.setattr(import_file, "BATCH", 2)
    monkeypatch.setattr(Checked, "batches", batches)
    failed = run(node, "import", "-", given=b'{"a": 1, "b": 2, "c": 3}')
    assert failed.exit_code == 4 and "2 of 3 keys are written" in failed.stderr and "interrupted" in failed.stderr


# -- the others -------------------------------------------------------------------------------------------------------


def test_keys_with_their_values(node: Dict) -> None:
    """`keys --values` prints a key and its value on each line, with control characters escaped."""
    node.update({"b\n": "\x1b[2J", "a": {"x": (1,)}, 1: b"\xff"})
    assert stdout_of(node, "keys", "--values") == "a\t{'x': (1,)}\n'b\\n'\t'\\x1b[2J'\n1\tb'\\xff'\n"
    assert stdout_of(node, "keys", "--values", "--limit", "1", "--after", "a") == "'b\\n'\t'\\x1b[2J'\n"
    assert json.loads(stdout_of(node, "keys", "--values", "--json", "a")) == {
        "entries": [{"key": "a", "value": {"x": [1]}}]
    }


def test_delete_everything_with_a_prefix(node: Dict) -> None:
    """`delete --prefix` removes all keys in one change and prints their number. An empty prefix is refused, because it
    may come from a variable that is not set."""
    node.update({"a/1": 1, "a/2": 2, "b": 3, 1: 4})
    revision = node.status().revision
    assert stdout_of(node, "delete", "--prefix", "a/") == f"2 keys removed at revision {revision + 1}\n"
    assert node == {"b": 3, 1: 4} and node.status().revision == revision + 1
    again = json.loads(stdout_of(node, "delete", "--prefix", "a/", "--json"))
    assert again == {"done": True, "keys": 0, "revision": None}
    for words in (["--prefix", ""], ["b", "--prefix", "b"], ["--prefix", "b", "--prefix", "c"], []):
        assert run(node, "delete", *words).exit_code == 2
    assert len(node) == 2


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        (["--key", "id"], "this is an export: leave out --key"),
        (["--prefix", "p/"], "the key 1 is not a str, so it can't have a prefix"),
    ],
    ids=["an export as a table", "a prefix for a number"],
)
def test_an_option_that_does_not_fit_the_file_changes_nothing(
    node: Dict, tmp_path: Path, options: list[str], advice: str
) -> None:
    """The import is refused before its first write, with advice."""
    node.update({"a": 1, 1: 2})
    file = tmp_path / "file"
    file.write_text(stdout_of(node, "export"))
    node.clear()
    done = run(node, "import", file, *options)
    assert done.exit_code != 0 and advice in done.stderr
    assert not node
