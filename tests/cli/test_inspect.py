"""`replidict inspect`: shows what is on a stopped node's disk, and changes nothing there."""

import errno
import json
import random
import re
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Literal
from unittest.mock import Mock

import pytest

from replidict import Options, ReplicatedDict
from replidict.cli.log_entries import describe_command
from replidict.errors import StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.key_range import KeyRange
from replidict.fsm.values.codec import encode, encode_key
from replidict.storage.directory import FILE_NAME
from tests.support.clusters import cluster, wait_until
from tests.support.command import append_configurations, directory_state, directory_with_torn_wal, inspect
from tests.support.storage import WAL, Rig, copy_node_files, current_wal_bytes, flip_bit, put

FOUNDERS = ("10.0.0.1:7000", "10.0.0.2:7000", "10.0.0.3:7000")


@pytest.fixture
def killed(tmp_path: Path) -> Iterator[Path]:
    """The directory of a node that was killed in term 3, when it did not know yet which entries are committed."""
    rig = Rig(tmp_path / "n", founders=FOUNDERS)
    rig.store.member.set_vote(2, FOUNDERS[1])
    rig.perform(put("hello", "distributed"), put("k", 1), term=2)
    rig.append(put("k", 2), term=3)
    rig.store.commit()
    yield copy_node_files(tmp_path / "n", tmp_path / "killed")
    rig.close()


@pytest.mark.parametrize("how", ["killed", "closed", "closed, read-only"])
def test_nothing_is_changed(killed: Path, tmp_path: Path, how: str) -> None:
    """`inspect` changes no byte, name or timestamp in the directory, with or without a write-ahead log."""
    path = killed
    (path / "lock").touch()
    if how != "killed":
        Rig(path, founders=FOUNDERS).close()
        assert not (path / WAL).exists()
    else:
        assert (path / WAL).stat().st_size > 0
    if how == "closed, read-only":
        for each in (*path.iterdir(), path):
            each.chmod(0o500)
    before = directory_state(path)
    for options in ([], ["--json", "-n", "9"]):
        done = inspect(path, *options)
        assert done.exit_code == 0, done.output
    assert directory_state(path) == before
    path.chmod(0o700)


def test_it_needs_no_copy(killed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`inspect` reads the database in place, and copies it only if SQLite can't create files beside it. If there is no
    room for that copy, the error says what to do."""
    monkeypatch.setattr("shutil.copyfile", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    assert inspect(killed).exit_code == 0
    (killed / f"{FILE_NAME}-shm").symlink_to("nowhere")  # now SQLite can't create this file
    refused = inspect(killed)
    assert refused.exit_code == 5 and "Set TMPDIR" in refused.output
    monkeypatch.undo()
    assert inspect(killed).exit_code == 0


def test_it_shows_what_is_there(killed: Path) -> None:
    """`inspect` shows a killed node's identity, term, vote, members, indices, sizes and last entries, as JSON and as
    text."""
    shown = json.loads(inspect(killed, "--json", "-n", "2").output)
    assert (
        shown.pop("node_id") and shown.pop("cluster_id") and shown.pop("written") > 0 and len(shown.pop("digest")) == 32
    )
    assert shown == {
        "path": str(killed), "address": FOUNDERS[0], "voters": list(FOUNDERS), "learners": [], "term": 3,
        "voted_for": None, "first_index": 1, "last_index": 3, "last_term": 3, "committed_index": 0,
        "applied_index": 0, "revision": 0, "keys": 0, "feature_level": 1,
        "file_bytes": (killed / FILE_NAME).stat().st_size, "wal_bytes": (killed / WAL).stat().st_size,
        "damage": None, "superseded": None, "refused_copy": None,
        "removed": False, "recovered": None,
        "entries": [
            {"index": 2, "term": 2, "entry": "set 'hello' = 'distributed'; set 'k' = 1"},
            {"index": 3, "term": 3, "entry": "set 'k' = 2"},
        ],
    }  # fmt: skip
    text = inspect(killed, "-n", "2").output
    assert "log entries   1 to 3, the last of term 3" in text and "integrity     ok" in text
    assert re.search(r"state table   up to 0: 0 keys, revision 0\n +3 later log entries are not in it yet\n", text)
    assert text.splitlines()[-1].split() == ["3", "3", "unknown", "set", "'k'", "=", "2"]


def test_a_changed_membership(killed: Path) -> None:
    """`inspect` shows the members of the last configuration in the log, which is in force even before it is
    committed."""
    append_configurations(killed, cmd.Configuration(list(FOUNDERS[:2]), ["10.0.0.9:7000"]))
    done = json.loads(inspect(killed, "--json").output)
    assert (done["voters"], done["learners"]) == (list(FOUNDERS[:2]), ["10.0.0.9:7000"])


def test_more_entries_than_there_are(killed: Path) -> None:
    """`inspect -n` accepts a number greater than the length of the log. One that is too large for SQLite is a usage
    error."""
    assert inspect(killed, "-n", "1000000").exit_code == 0
    assert inspect(killed, "-n", "9" * 23).exit_code == 2


@pytest.mark.slow
def test_a_removed_node(tmp_path: Path) -> None:
    """The disk of a removed node can be inspected. The exit status is 8, as when the node is started."""
    with cluster(tmp_path, 2) as nodes:
        removed = str(nodes[1].status().address)
        nodes[0].remove_peer(removed)
        wait_until(lambda: nodes[1].status().role == "removed", "it has stopped")
    done = inspect(tmp_path / "n1")
    assert done.exit_code == 8 and f"{removed} was removed from its cluster" in done.output
    assert "integrity     ok" in done.output
    assert json.loads(inspect(tmp_path / "n1", "--json").stdout)["removed"] is True
    assert inspect(tmp_path / "n0").exit_code == 0


def test_a_node_that_runs_is_refused(tmp_path: Path) -> None:
    """The directory of a running node is refused. It can be inspected once the node is closed."""
    with ReplicatedDict[str, int](tmp_path / "d") as d:
        d["k"] = 1
        done = inspect(tmp_path / "d")
        assert done.exit_code == 5 and "in use" in done.output
        assert "stop" in done.output and "share=True" not in done.output
    assert inspect(tmp_path / "d").exit_code == 0


def test_a_directory_without_a_node(tmp_path: Path) -> None:
    """A missing directory, or one without a node, is reported, and nothing is created there."""
    (tmp_path / "empty").mkdir()
    for name, message in (("missing", "no such directory"), ("empty", "contains no node")):
        done = inspect(tmp_path / name)
        assert done.exit_code == 5 and message in done.output
    assert not (tmp_path / "missing").exists() and not list((tmp_path / "empty").iterdir())


def test_a_backup(tmp_path: Path) -> None:
    """A backup is checked, and the output says what it contains and how to restore it. Other files are refused."""
    with ReplicatedDict[Any, Any](tmp_path / "d") as d:
        d.update(a=1, b=2)
        d.backup(tmp_path / "b")
    done = inspect(tmp_path / "b")
    assert done.exit_code == 0 and re.search(r"keys +2\n", done.output) and "replidict restore" in done.output
    assert json.loads(inspect(tmp_path / "b", "--json").output)["revision"] == 1
    done = inspect(tmp_path / "d" / FILE_NAME)
    assert done.exit_code == 5 and "open the node's directory" in done.output
    (tmp_path / "text").write_text("text")
    assert inspect(tmp_path / "text").exit_code == 5


def test_damage_is_shown_beside_what_can_be_read(killed: Path) -> None:
    """If a node would refuse the file, the exit status is 5, and the output says what is damaged and shows what is
    readable."""
    with closing(sqlite3.connect(killed / FILE_NAME, isolation_level=None)) as db:
        db.execute("UPDATE log SET command = x'00' WHERE idx = 2")
    done = inspect(killed)
    damage = "checksum of log entry 2"
    assert done.exit_code == 5 and "integrity     DAMAGED" in done.output
    assert FOUNDERS[0] in done.output and damage in done.output and str(killed / FILE_NAME) in done.output
    assert damage in json.loads(inspect(killed, "--json").stdout)["damage"]


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("name", [FILE_NAME, WAL])
def test_it_agrees_with_the_node(killed: Path, tmp_path: Path, name: str) -> None:
    """Whichever bit is flipped, `inspect` reports "ok" only if a node can open the file. There is never a traceback."""
    rng = random.Random(name)
    content = (killed / name).read_bytes()
    size = len(current_wal_bytes(content) if name == WAL else content)
    for _ in range(60):
        copy = Path(shutil.copytree(killed, tmp_path / "copy", dirs_exist_ok=True))
        flip_bit(copy / name, rng.randrange(size), rng.randrange(8))
        done = inspect(copy)
        assert done.exit_code in (0, 5), done.exception
        if done.exit_code == 0:
            Rig(copy, founders=FOUNDERS).close()


def test_a_newer_format_in_the_log_alone(killed: Path) -> None:
    """If a newer release raised the format version and was killed, the new version is only in the write-ahead log.
    `inspect` refuses the file, as a node does, and doesn't call it damaged."""
    with closing(sqlite3.connect(killed / FILE_NAME, isolation_level=None)) as db:
        db.execute("PRAGMA user_version = 99")
        raised = copy_node_files(killed, killed.parent / "raised")
    done = inspect(raised)
    assert done.exit_code == 5 and "a newer release of replidict wrote it" in done.output
    assert "damaged" not in done.output.lower()
    with pytest.raises(StorageError, match="a newer release"):
        Rig(raised, founders=FOUNDERS)


@pytest.mark.parametrize(
    ("operation", "words"),
    [
        (cmd.Put(encode_key("k"), encode(b"v")), "set 'k' = b'v'"),
        (cmd.Add(encode_key((1, 2)), encode(None)), "add (1, 2) = None"),
        (cmd.CompareAndSet(encode_key("k"), encode(1), encode(2)), "compare_and_set 'k' from 1 = 2"),
        (cmd.Increment(encode_key("k"), encode(2), encode(0)), "increment 'k' by 2"),
        (cmd.ConditionalIncrement(encode_key("k"), encode(2), encode(0), turns=("x",)), "increment 'k' by 2"),
        (
            cmd.ConditionalIncrement(encode_key("k"), encode(2), encode(0), 1500, maximum=encode(9)),
            "increment 'k' by 2 to at most 9, for 1.5 s if new",
        ),
        (cmd.IncrementExpiring(encode_key("k"), encode(2), encode(0), 1500), "increment 'k' by 2, for 1.5 s if new"),
        (cmd.Transact([], []), "transaction: no writes"),
        (
            cmd.TransactUnder([], [], ranges=[(KeyRange("a/", "a/1", "a/5"), 2, 7)], read_at=9),
            "transaction: no writes if 2 keys under 'a/' from 'a/1' before 'a/5' up to revision 7",
        ),
        (
            cmd.TransactWithExpiries([], [], ranges=[], read_at=0, expiries=[(encode_key("k"), 5, False)]),
            "transaction: no writes if 'k' with the same ttl",
        ),
        (cmd.Transact([], [cmd.Rewrite(encode_key("k"), encode(2))]), "transaction: rewrite 'k' = 2"),
        (
            cmd.Transact(
                [(encode_key("a"), 5), (encode_key("b"), None)],
                [cmd.Put(encode_key("a"), encode(1)), cmd.Delete(encode_key("c"))],
                7,
            ),
            "transaction: set 'a' = 1, delete 'c' if 'a' at revision 5, 'b' absent, all at revision 7",
        ),
        (cmd.Replace(encode_key("k"), encode(1), 7), "replace 'k' = 1 if at revision 7"),
        (cmd.Delete(encode_key("k")), "delete 'k'"),
        (cmd.PopItem(), "popitem"),
        (cmd.Remove(encode_key("k"), 7), "pop 'k' if at revision 7"),
        (cmd.Remove(encode_key("k"), 7, True), "popitem 'k' if at revision 7"),
        (cmd.Put(encode_key(10**5000), encode(-(10**5000))), f"set 1{'0' * 36}... = -1{'0' * 35}..."),
        (cmd.Clear(), "clear"),
        (cmd.DeletePrefix("u/"), "clear 'u/'"),
        (cmd.Update([(encode_key(n), encode(n)) for n in range(5)]), "update 0 = 0, 1 = 1, 2 = 2, and 2 more"),
        (cmd.Put(encode_key("k"), b"\xc1 of another codec"), "set 'k' = b'\\xc1 of another codec'"),
        (cmd.Put(encode_key("k" * 99), encode(1)), f"set '{'k' * 36}... = 1"),
    ],
)
def test_operations_are_described(operation: cmd.Operation, words: str) -> None:
    """`inspect` describes each kind of write in a few words, and shortens long keys and values."""
    assert describe_command(cmd.encode(cmd.Batch(1, 1, 0, [operation]))) == words


def test_other_entries_are_described() -> None:
    """`inspect` also describes log entries that are not writes, batches, and commands that it doesn't know."""
    expected: list[tuple[Any, str]] = [
        (cmd.NoOp(), "a leader begins its term"),
        (cmd.OpenSession(b"nonce"), "a session begins"),
        (cmd.RaiseLevel(3), "the feature level is 3"),
        (cmd.Batch(1, 2, 1, []), "no writes"),
        (cmd.Batch(1, 2, 1, [cmd.Clear()] * 5), "clear; clear; clear; and 2 more"),
        (cmd.Configuration(["a:1"], ["b:1"]), "voters a:1, learners b:1"),
    ]
    assert [describe_command(cmd.encode(command)) for command, _ in expected] == [words for _, words in expected]
    assert describe_command(b"\x00") == "a command unknown to this release: upgrade replidict"
    enqueued = cmd.Transact([], [cmd.Enqueue(cmd.PutUniqueJob("q/", b"\x01", 0, 0, "u"))])
    assert describe_command(cmd.encode(cmd.Batch(1, 1, 0, [enqueued]))) == "transaction: put into 'q/' 1 as 'u'"


@pytest.mark.parametrize("opened", ["process", "fsync"])
def test_what_ran_without_syncs_is_judged_so(tmp_path: Path, opened: Literal["fsync", "process"]) -> None:
    """After a run with durability="process", a damaged frame in the write-ahead log counts as the end of that log, not
    as damage. `inspect` agrees with the node, which opens with either durability and has the earlier writes."""
    torn = directory_with_torn_wal(tmp_path / "n", "process")
    done = json.loads(inspect(torn, "--json").output)
    assert done["damage"] is None and 5 < done["last_index"] < 41
    with ReplicatedDict[str, int](torn, options=Options(durability=opened)) as d:
        assert d["key 1"] == 1 and 5 < len(d) < 40
        d["another"] = 1


@pytest.mark.parametrize("later", ["fsync", "process"])
def test_what_ran_with_syncs_is_judged_so(tmp_path: Path, later: Literal["fsync", "process"]) -> None:
    """Only the durability of the last run counts: if it was "fsync", a damaged frame is reported as damage."""
    with ReplicatedDict[str, int](tmp_path / "n", options=Options(durability="process")) as d:
        d["k"] = 1
    with ReplicatedDict[str, int](tmp_path / "n", options=Options(durability="fsync")) as d:
        d["k"] = 2

    # A last run has the durability `later`, and a frame of its write-ahead log is then damaged.
    torn = directory_with_torn_wal(tmp_path / "n", later)
    done = inspect(torn)
    if later == "process":
        assert done.exit_code == 0
        return
    assert done.exit_code == 5 and "is damaged in frame" in done.output
    with pytest.raises(StorageError, match="is damaged in frame"):
        ReplicatedDict(torn)
