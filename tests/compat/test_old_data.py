"""Directories, backups and automatic snapshots of earlier releases can still be opened, and have the same content."""

from __future__ import annotations

import json
import queue
import sqlite3
import tarfile
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from replidict import ReplicatedDict
from replidict.storage import database, directory, schema
from replidict.storage.directory import FILE_NAME
from replidict.storage.offline import inspect, survivors
from replidict.version import EARLIER_LEVELS, LEVEL
from tests.support.clusters import free_addresses, wait_until

DATA = Path(__file__).parent / "data"


@pytest.fixture(params=["0.1.0", "0.3.0"])
def release(request: pytest.FixtureRequest) -> str:
    return request.param


def expected(release: str, name: str) -> list[list[Any]]:
    return json.loads((DATA / release / "expected.json").read_text())[name]


def unpacked(release: str, name: str, into: Path) -> Path:
    """Unpack something that a release wrote."""
    with tarfile.open(DATA / release / f"{name}.tar.gz") as tar:
        tar.extractall(into, filter="data")
    return into / name


def held(d: Any) -> list[list[Any]]:
    return [[repr(key), repr(value), d.versioned(key).revision] for key, value in d.items()]


def held_by_a_node(path: Path, **arguments: Any) -> list[list[Any]]:
    """Return what a node that opens this directory contains, and check that a restart with a higher feature level keeps
    it."""
    with ReplicatedDict[Any, Any](path, **arguments) as d:
        found = held(d)
        wait_until(lambda: d.status().feature_level == LEVEL, "the level is raised")
        d["new"] = "by the present release"
        del d["new"]
    with ReplicatedDict[Any, Any](path, **arguments) as d:
        assert held(d) == found
        assert d.status().feature_level == LEVEL
    return found


@pytest.mark.parametrize("name", ["closed", "killed"])
def test_a_directory(tmp_path: Path, release: str, name: str) -> None:
    """A directory opens with the same keys, values, order and revisions, whether its node was closed or killed. It can
    be inspected before and after."""
    path = unpacked(release, name, tmp_path)
    found = inspect(path)
    assert (found.damage, found.feature_level) == (None, EARLIER_LEVELS[release])
    assert held_by_a_node(path) == expected(release, name)
    found = inspect(path)
    assert (found.damage, found.feature_level) == (None, LEVEL)


@pytest.mark.parametrize("name", ["backup", "snapshot"])
def test_a_backup(tmp_path: Path, release: str, name: str) -> None:
    """A backup and an automatic snapshot can be restored, and have the same content."""
    if name == "backup":
        (backup,) = unpacked(release, "backup", tmp_path).iterdir()
    else:
        (backup,) = (unpacked(release, "closed", tmp_path) / "snapshots").iterdir()
    ReplicatedDict.restore(backup, tmp_path / "restored")
    with closing(sqlite3.connect(tmp_path / "restored" / FILE_NAME)) as db:
        assert schema.has_system_rows(schema.format_of(db)), "tokens of locks go on above all that were granted"
    assert held_by_a_node(tmp_path / "restored") == expected(release, name)


def test_the_disk_of_a_member(tmp_path: Path, release: str) -> None:
    """A cluster can be recovered from the disk of one of three members, and has the same content."""
    path = unpacked(release, "member", tmp_path)
    (address,) = free_addresses(1)
    with survivors(path, []) as found:
        found.recover(address)
    assert held_by_a_node(path, address=address) == expected(release, "member")


@pytest.mark.parametrize("name", ["closed", "killed"])
def test_deadlines_jobs_and_streams(tmp_path: Path, name: str) -> None:
    """Keys keep their ttl, jobs their order, attempts and delay, and streams their numbers."""
    with ReplicatedDict[Any, Any](unpacked("0.3.0", name, tmp_path)) as d:
        assert 10**9 - 600 < d.ttl("expiring") <= 10**9 + 1
        jobs = d.queue("jobs/")
        taken = [jobs.get(timeout=30) for _ in range(3)]
        assert [(job.value, job.attempts) for job in taken] == [("urgent", 1), ("tried", 2), ("plain", 1)]
        with pytest.raises(queue.Empty):
            jobs.get(timeout=0)
        assert d.stream("events/").append(3) == 4


def test_a_directory_shrinks(tmp_path: Path) -> None:
    """The file of an earlier release also shrinks when keys are deleted, once this release has opened it."""
    path = unpacked("0.1.0", "killed", tmp_path)
    with ReplicatedDict[Any, Any](path) as d:
        before = held(d)
        d.update({f"large {number}": "x" * 100_000 for number in range(100)})
        wait_until(lambda: (path / FILE_NAME).stat().st_size > 5_000_000, "it is long")
        for number in range(100):
            del d[f"large {number}"]
        wait_until(lambda: (path / FILE_NAME).stat().st_size < 2_000_000, "it is short again")
        assert held(d) == before


def test_a_copy_that_was_interrupted_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a process was killed while it copied the file of an earlier release, the next one removes the copy, even if
    there is no room for another."""
    path = unpacked("0.1.0", "killed", tmp_path)
    copy = path / f"{FILE_NAME}.new"
    copy.write_bytes(bytes(100))
    monkeypatch.setattr(directory, "reserve_of", lambda folder: (0, 0))
    database.connect(path / FILE_NAME, "fsync").close()
    assert not copy.exists()
