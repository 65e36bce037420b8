"""Directories, backups and automatic snapshots of earlier releases can still be opened, and have the same content."""

import os
import queue
import sqlite3
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from replidict import Archive, DecodingError, DictFull, ReplicatedDict
from replidict.messages import copy_messages as msg
from replidict.node import feature_level
from replidict.node.lifecycle import node_runner
from replidict.node.recovery import Recovery
from replidict.runtime.operating_system import boot_id
from replidict.runtime.threads import clock
from replidict.storage import database, disk_space, schema
from replidict.storage.directory import FILE_NAME
from replidict.storage.offline import inspect
from replidict.storage.recovery import survivors
from replidict.transport import unix
from replidict.version import LEVEL, OLDEST
from tests.compat.data import make
from tests.compat.old_release import EARLIER_LEVELS
from tests.compat.recordings import content_of, expected, unpacked
from tests.support.clusters import cluster, free_addresses, wait_until
from tests.support.command import run


def since(first: str) -> list[str]:
    """Return a release and all later ones."""
    releases = list(EARLIER_LEVELS)
    return releases[releases.index(first) :]


@pytest.fixture(params=EARLIER_LEVELS)
def release(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(autouse=True)
def no_downtime(monkeypatch: pytest.MonkeyPatch) -> None:
    """From level 9 on, a lone node would count the time since the recording, which ends its ttls and delays."""
    monkeypatch.setattr(Recovery, "_count_downtime_of_reboot", lambda recovery, had_unapplied_writes: None)


def content_after_opening(path: Path, **arguments: Any) -> list[list[Any]]:
    """Return what a node that opens this directory contains, and check that a restart with a higher feature level keeps
    it."""
    with ReplicatedDict[Any, Any](path, **arguments) as d:
        found = content_of(d)
        wait_until(lambda: d.status().feature_level == LEVEL, "the level is raised")
        d["new"] = "by the present release"
        del d["new"]
    with ReplicatedDict[Any, Any](path, **arguments) as d:
        assert content_of(d) == found
        assert d.status().feature_level == LEVEL
    return found


@pytest.mark.parametrize("name", ["closed", "killed"])
def test_a_directory(tmp_path: Path, release: str, name: str) -> None:
    """A directory opens with the same keys, values, order and revisions, whether its node was closed or killed. It can
    be inspected before and after."""
    path = unpacked(release, name, tmp_path)
    found = inspect(path)
    assert (found.damage, found.feature_level) == (None, EARLIER_LEVELS[release])
    assert content_after_opening(path) == expected(release, name)
    found = inspect(path)
    assert (found.damage, found.feature_level) == (None, LEVEL)


@pytest.mark.parametrize("name", ["backup", "snapshot"])
def test_a_backup(tmp_path: Path, release: str, name: str) -> None:
    """A backup and an automatic snapshot can be restored, and have the same content."""
    if name == "backup":
        (backup,) = unpacked(release, "backup", tmp_path).iterdir()
    else:
        (backup,) = (unpacked(release, "closed", tmp_path) / "snapshots").iterdir()
    ReplicatedDict.restore(backup, tmp_path / "restored", count_downtime=False)
    with closing(sqlite3.connect(tmp_path / "restored" / FILE_NAME)) as db:
        assert schema.has_system_rows(schema.format_of(db)), "tokens of locks go on above all that were granted"
    assert content_after_opening(tmp_path / "restored") == expected(release, name)


@pytest.mark.skipif(boot_id() is None or sys.platform == "win32", reason="needs a boot id, and share=True")
@pytest.mark.parametrize("old_program", [False, True])
def test_a_directory_that_only_short_scripts_share(tmp_path, monkeypatch, old_program):
    """If only short scripts share an old directory, the time between two runs counts towards the wait before the
    feature level rises. It doesn't if the first run ended while it served a program of the old release."""
    monkeypatch.setattr(sys, "frozen", True, raising=False)  # the node runs in this process
    monkeypatch.setattr(feature_level, "PROGRAMS_WAIT", 3600.0)
    path = unpacked(OLDEST.version, "closed", tmp_path)

    # The first run happens two hours ago, which is longer than the wait of one hour.
    with ExitStack() as program:
        with monkeypatch.context() as two_hours_ago:
            two_hours_ago.setattr(node_runner, "clock", lambda: clock() - 7200)
            with ReplicatedDict(path, share=True, timeout=60):
                if old_program:
                    # Attach by hand, as a program of the old release would. It stays until after the first run has
                    # ended.
                    attach = msg.Attach(msg.VERSION, OLDEST.version, os.getpid(), in_use=False, level=OLDEST.level)
                    old = program.enter_context(unix.call(path))
                    unix.ask(old, msg.encode(attach), 60)
        assert inspect(path).feature_level == OLDEST.level

    # The second run happens now.
    ReplicatedDict(path, share=True, timeout=60).close()
    assert inspect(path).feature_level == (OLDEST.level if old_program else LEVEL)


def test_the_disk_of_a_member(tmp_path: Path, release: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A cluster can be recovered from the disk of one of three members, and has the same content."""
    monkeypatch.setattr(feature_level, "PROGRAMS_WAIT", 0.1)
    path = unpacked(release, "member", tmp_path)
    (address,) = free_addresses(1)
    with survivors(path, []) as found:
        found.recover(address)
    assert content_after_opening(path, address=address) == expected(release, "member")


@pytest.mark.parametrize("release", since("0.3.0"))
@pytest.mark.parametrize("name", ["closed", "killed"])
def test_deadlines_jobs_and_streams(tmp_path: Path, release: str, name: str) -> None:
    """In a directory of an earlier release, keys keep their ttl, jobs their order, attempts and delay, and streams
    their numbers."""
    with ReplicatedDict[Any, Any](unpacked(release, name, tmp_path)) as d:
        # If the files were made since this machine booted, the time for which they lay unused counts.
        assert 10**9 - 600 - clock() < d.ttl("expiring") <= 10**9 + 1
        jobs = d.queue("jobs/")
        taken = [jobs.get(timeout=30) for _ in range(3)]
        assert [(job.value, job.attempts) for job in taken] == [("urgent", 1), ("tried", 2), ("plain", 1)]
        with pytest.raises(queue.Empty):
            jobs.get(timeout=0)
        assert d.stream("events/").append(3) == 4


def assert_has_job_states_and_types(d: Any) -> None:
    mail = d.queue("mail/")
    assert [(job.value, job.state, job.attempts) for job in mail.scan()] == [
        ("bad", "failed", 1),
        ("once", "waiting", 0),
    ]
    assert "bounced" in next(iter(mail.scan("failed"))).error
    mail.put("twice", unique="u")
    assert len(list(mail.scan())) == 2
    assert d.sub("users/", type=make.User)["ann"] == make.ANN


@pytest.mark.parametrize("name", ["closed", "killed"])
@pytest.mark.parametrize("release", since("0.4.0"))
def test_job_states_and_typed_values(tmp_path: Path, release: str, name: str) -> None:
    """In a directory of an earlier release, failed jobs keep their error, unique jobs their name, and typed values
    their fields."""
    with ReplicatedDict[Any, Any](unpacked(release, name, tmp_path)) as d:
        assert_has_job_states_and_types(d)


@pytest.mark.parametrize("release", since("0.4.0"))
def test_an_export(tmp_path: Path, release: str) -> None:
    """An export of an earlier release can be imported, with its keys, values, order, deadlines and jobs."""
    with cluster(tmp_path, 1) as (d,):
        imported = run(d, "import", str(unpacked(release, "export", tmp_path)), "--no-count-downtime")
        assert imported.exit_code == 0, imported.stderr
        assert [entry[:2] for entry in content_of(d)] == [entry[:2] for entry in expected(release, "member")]
        assert d.ttl("expiring") > 10**9 - 600
        assert_has_job_states_and_types(d)
        if release in since("0.6.0"):
            assert_has_celery_backlog(d)


@pytest.mark.parametrize("release", since("0.4.0"))
def test_the_labels_of_a_codec(tmp_path: Path, release: str) -> None:
    """Values that an earlier release wrote with a custom codec can be read with that codec. Without it, reading raises
    `DecodingError`."""
    path = unpacked(release, "codec", tmp_path)
    with ReplicatedDict[Any, Any](path, codec=make.Json()) as d:
        assert content_of(d) == expected(release, "codec")
    with ReplicatedDict[Any, Any](path) as d, pytest.raises(DecodingError, match="custom codec"):
        d["number"]


@pytest.mark.parametrize("name", ["archive", "closed"])
@pytest.mark.parametrize("release", since("0.5.0"))
def test_an_archive_and_a_local_history(tmp_path: Path, release: str, name: str) -> None:
    """An archive or a local history of an earlier release has the earlier values of a key, and can be restored with its
    keys, jobs and tokens."""
    source = unpacked(release, name, tmp_path)
    assert Archive(source).at(1)["int"] == -7
    ReplicatedDict.restore(source, tmp_path / "restored", count_downtime=False)
    assert content_after_opening(tmp_path / "restored") == expected(release, name)
    with ReplicatedDict[Any, Any](tmp_path / "restored") as d:
        assert_has_job_states_and_types(d)
        assert [(token.name, token.read, token.write) for token in d.tokens()] == [("web", ("flags/",), ("web/",))]


@pytest.mark.parametrize(
    ("release", "name"),
    [*((each, "backup") for each in EARLIER_LEVELS), *((each, "archive") for each in since("0.5.0"))],
)
def test_a_restore_counts_the_age_of_old_data(tmp_path: Path, monkeypatch, release: str, name: str) -> None:
    """Two days from now, Celery's result has expired, and no other key has."""
    path = unpacked(release, name, tmp_path)
    later = time.time() + 2 * 86400
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: later)
        ReplicatedDict.restore(next(path.iterdir()) if name == "backup" else path, tmp_path / "restored")
    with ReplicatedDict[Any, Any](tmp_path / "restored") as d:
        assert content_of(d) == [row for row in expected(release, name) if row[0] != "'celery/results/finished'"]


def assert_has_celery_backlog(d: Any) -> None:
    with make.celery_app(d) as app, app.connection() as connection:
        taken = [connection.default_channel.basic_get(name, no_ack=True) for name in ("celery", "celery", "mail")]
        assert [(each.headers["id"], each.decode()[0]) for each in taken] == [
            ("urgent", [3, 4]),
            ("plain", [1, 2]),
            ("mail", [5, 6]),
        ]
        assert app.backend.get_result("finished") == 42


@pytest.mark.parametrize("name", ["closed", "killed", "backup", "archive"])
@pytest.mark.parametrize("release", since("0.6.0"))
def test_quotas_and_a_celery_backlog(tmp_path: Path, release: str, name: str) -> None:
    """In the data of an earlier release, quotas still refuse writes or evict their oldest key, and Celery's tasks keep
    their queue and their order."""
    path = unpacked(release, name, tmp_path)
    if name in ("backup", "archive"):
        source = path / f"{release}.db" if name == "backup" else path
        ReplicatedDict.restore(source, tmp_path / "restored", count_downtime=False)
        path = tmp_path / "restored"
    with ReplicatedDict[Any, Any](path) as d:
        cache = d.sub("cache/")
        _, *younger = cache
        cache["x"] = "x" * 1000
        assert [*cache] == [*younger, "x"]
        with pytest.raises(DictFull, match="orders/"):
            d["orders/1"] = "x" * 5000
        assert_has_celery_backlog(d)


def test_who_waits_for_programs_of_the_previous_release(tmp_path: Path) -> None:
    """A shared directory of an earlier release keeps its feature level for a while, in case old programs return, and
    its status says so. One that is not shared, or was restored, gets the new level at once."""
    path = unpacked(OLDEST.version, "closed", tmp_path)
    with ReplicatedDict[Any, Any](path, share=True) as d:
        d["new"] = 1
        assert d.status().feature_level == OLDEST.level and "this node waits until" in d.status().level_waits_for
    with ReplicatedDict[Any, Any](path) as d:
        assert (d.status().feature_level, d.status().level_waits_for) == (LEVEL, None)
    (backup,) = unpacked(OLDEST.version, "backup", tmp_path).iterdir()
    (address,) = free_addresses(1)
    ReplicatedDict.restore(backup, tmp_path / "restored", address=address)
    with ReplicatedDict[Any, Any](tmp_path / "restored", address=address) as d:
        assert d.status().feature_level == LEVEL


def test_a_directory_shrinks(tmp_path: Path) -> None:
    """The file of an earlier release also shrinks when keys are deleted, once this release has opened it."""
    path = unpacked("0.1.0", "killed", tmp_path)
    with ReplicatedDict[Any, Any](path) as d:
        before = content_of(d)
        d.update({f"large {number}": "x" * 100_000 for number in range(100)})
        wait_until(lambda: (path / FILE_NAME).stat().st_size > 5_000_000, "it is long")
        for number in range(100):
            del d[f"large {number}"]
        wait_until(lambda: (path / FILE_NAME).stat().st_size < 3_600_000, "it is short again")
        assert content_of(d) == before


def test_a_copy_that_was_interrupted_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a process was killed while it copied the file of an earlier release, the next one removes the copy, even if
    there is no room for another."""
    path = unpacked("0.1.0", "killed", tmp_path)
    copy = path / f"{FILE_NAME}.new"
    copy.write_bytes(bytes(100))
    monkeypatch.setattr(disk_space, "reserve_of", lambda folder: (0, 0))
    database.connect(path / FILE_NAME, "fsync").close()
    assert not copy.exists()
