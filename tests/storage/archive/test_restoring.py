"""A restore gives back only what is still valid, from the history that is meant."""

import json
import time
from functools import partial
from unittest.mock import Mock

import pytest

from replidict import Archive, ReplicatedDict, StorageError
from replidict.local_copy.dict_copy import DictCopy
from replidict.node.lifecycle import node_runner
from replidict.runtime.operating_system import boot_id, clock
from replidict.storage.archive import upload, upload_checks
from replidict.storage.archive.checking import check_archive
from replidict.storage.archive.replay import read_archive
from tests.support.clusters import QUICK
from tests.support.command import stdout_of

WEEK = 7 * 86400


def with_deadlines(d):
    d.set_many({"session/1": 1, "session/2": 2}, ttl=600)
    d.set("present", 1, lease=d.lease(ttl=600))
    d.set("offer", 1, ttl=2 * WEEK)
    d.create_token("guest", read="", ttl=600)
    d.create_token("staff", read="", ttl=2 * WEEK)
    d.queue("jobs/").put(1, delay=600)


def files_of(source):
    return {path: path.read_bytes() for path in [source, *source.rglob("*")] if path.is_file()}


@pytest.fixture
def save(tmp_path, monkeypatch):
    """Return a function that fills a dict some seconds ago, and leaves its directory, an archive and a backup."""

    def save(fill, seconds_ago):
        def wall_clock():
            return time.time() - seconds_ago

        monkeypatch.setattr(DictCopy, "wall_clock", staticmethod(wall_clock))
        monkeypatch.setattr(node_runner, "Uploader", partial(node_runner.Uploader, now=wall_clock))
        with ReplicatedDict(tmp_path / "node", archive=tmp_path / "archive", options=QUICK) as d:
            fill(d)
            d.backup(tmp_path / "backup")
        return [tmp_path / name for name in ("node", "archive", "backup")]

    return save


def test_the_time_since_the_restored_state_counts(save, caplog):
    """That holds for every source and every kind of deadline, and the source stays as it is."""
    for source in save(with_deadlines, WEEK):
        caplog.clear()
        before = files_of(source)
        ReplicatedDict.restore(source, source.with_suffix(".new"))
        assert files_of(source) == before
        # Closing the dict has ended the lease, but the backup still has it.
        assert f"expired meanwhile: {3 if source.is_file() else 2} keys and 1 token." in caplog.text
        assert "7 days old" in caplog.text and "count_downtime=False" in caplog.text
        with ReplicatedDict(source.with_suffix(".new"), options=QUICK) as d:
            assert not any(key in d for key in ("session/1", "session/2", "present"))
            assert d.ttl("offer") == pytest.approx(WEEK, abs=120)
            assert [token.name for token in d.tokens()] == ["staff"]
            assert d.queue("jobs/").get(timeout=60).value == 1


@pytest.mark.parametrize(
    ("seconds_ago", "count_downtime"),
    [(WEEK, False), (-WEEK, True), (time.time() - WEEK, True)],
    ids=["count_downtime=False", "clock ahead", "clock not set"],
)
def test_time_that_does_not_count(save, caplog, seconds_ago, count_downtime):
    """The deadlines keep the time that they had left, if that is asked for or the state's age is unknown."""
    for source in save(with_deadlines, seconds_ago):
        ReplicatedDict.restore(source, source.with_suffix(".new"), count_downtime=count_downtime)
        with ReplicatedDict(source.with_suffix(".new"), options=QUICK) as d:
            assert 480 < d.ttl("session/1") <= 600
            assert {token.name for token in d.tokens()} == {"guest", "staff"}
    assert "expired" not in caplog.text


@pytest.mark.skipif(boot_id() is None, reason="this system has no boot id")
@pytest.mark.parametrize("count_downtime", [True, False])
def test_the_time_until_the_first_start_counts(save, monkeypatch, count_downtime):
    """A restored node is like one that was stopped, unless `count_downtime` is False."""
    sources = save(with_deadlines, 0)
    for source in sources:
        ReplicatedDict.restore(source, source.with_suffix(".new"), count_downtime=count_downtime)
    monkeypatch.setattr(node_runner, "clock", lambda: clock() + WEEK)
    for source in sources:
        with ReplicatedDict(source.with_suffix(".new"), options=QUICK) as d:
            assert ("session/1" in d) == (not count_downtime)
            assert ("guest" in [token.name for token in d.tokens()]) == (not count_downtime)
            assert d.ttl("offer") == pytest.approx(WEEK if count_downtime else 2 * WEEK, abs=120)


@pytest.mark.parametrize("flags", [[], ["--no-count-downtime"]])
def test_the_command_says_what_has_expired(save, tmp_path, caplog, flags):
    """That changes neither its status nor its JSON."""
    save(lambda d: d.set("session", 1, ttl=600), 3700)
    printed = stdout_of("", "restore", tmp_path / "archive", tmp_path / "new", "--json", *flags)
    assert json.loads(printed) == {"done": True, "path": str(tmp_path / "new"), "address": None}
    assert ("expired meanwhile: 1 key." in caplog.text) == (not flags)
    with ReplicatedDict(tmp_path / "new", options=QUICK) as d:
        assert ("session" in d) == bool(flags)


def tokens_restored(source, at):
    ReplicatedDict.restore(source, source.with_suffix(".new"), at=at)
    with ReplicatedDict(source.with_suffix(".new"), options=QUICK) as d:
        return {token.name: ([*token.read], [*token.write], token.ttl is not None) for token in d.tokens()}


def test_an_earlier_state_keeps_only_the_tokens_and_rights_of_the_latest(save, caplog):
    """Neither a revocation nor a narrowing is undone, and nothing that was granted later is kept. A warning names the
    tokens that have lost something."""

    def fill(d):
        for name in ("same", "revoked", "replaced", "narrowed", "widened", "demoted", "limited"):
            d.create_token(name, read=["config/"], write=["mail/"])
        d["good"] = 1
        d["mistake"] = 1
        d.revoke_token("revoked")
        d.revoke_token("replaced")
        d.create_token("replaced", write=[""])
        d.update_token("narrowed", read=[], write=["mail/out/"])
        d.update_token("widened", write=[""])
        d.update_token("demoted", read=["mail/"], write=[])
        d.update_token("limited", ttl=600)

    node, archive, _ = save(fill, 0)
    for source in (node, archive):
        caplog.clear()
        assert tokens_restored(source, at=1) == {
            "same": (["config/"], ["mail/"], False),
            "narrowed": ([], ["mail/out/"], False),
            "widened": (["config/"], ["mail/"], False),
            "demoted": (["mail/"], [], False),
            "limited": (["config/"], ["mail/"], True),
        }
        assert "lacks 2 tokens ('replaced', 'revoked')" in caplog.text
        assert "narrows 3 tokens ('demoted', 'limited', 'narrowed')" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("is_in_later_part", [False, True])
def test_a_damaged_snapshot_hides_no_revocation_that_the_log_has(tmp_path, monkeypatch, is_in_later_part):
    """The newest snapshot is the same cluster's, or the only one of a cluster that was restored from it."""
    archive = tmp_path / "archive"
    node = tmp_path / "node"
    with ReplicatedDict(node, archive=archive, options=QUICK) as d:
        d.create_token("leaked", write=[""])
        d.create_token("staff", read=[""])
        d["good"] = 1
        d["mistake"] = 1
        d.revoke_token("leaked")
    if is_in_later_part:
        node = tmp_path / "successor"
        ReplicatedDict.restore(archive, node)
    else:
        monkeypatch.setattr(upload.Uploader, "_is_snapshot_due", lambda self: True)
    with ReplicatedDict(node, archive=archive, options=QUICK) as d:
        d["last"] = 1
    for snapshot in archive.glob("*/*.db"):
        snapshot.write_bytes(b"damaged")
    with pytest.raises(StorageError, match="snapshot"):
        Archive(archive).at()
    assert [*tokens_restored(archive, at=1)] == ["staff"]


def test_the_next_run_replaces_a_snapshot_that_was_cut_short(save, tmp_path, monkeypatch):
    """While the snapshot keeps its size, later runs don't read it again."""
    _, _, backup = save(lambda d: d.set("first", 1), 0)
    ReplicatedDict.restore(backup, tmp_path / "restored")
    archive = tmp_path / "second archive"
    check = Mock(wraps=upload_checks.check)
    monkeypatch.setattr(upload_checks, "check", check)

    def run(number):
        with ReplicatedDict(tmp_path / "restored", archive=archive, options=QUICK) as d:
            d["run"] = number

    run(1)
    run(2)
    check.assert_not_called()
    [snapshot] = archive.glob("*/*.db")
    snapshot.write_bytes(snapshot.read_bytes()[:4096])
    run(3)
    assert Archive(archive).at() == {"first": 1, "run": 3}


def test_a_damaged_end_hides_no_earlier_revocation(tmp_path, caplog):
    """An earlier state can still be restored, and a warning says that later revocations are unknown."""
    archive = tmp_path / "archive"
    with ReplicatedDict(tmp_path / "node", archive=archive, options=QUICK) as d:
        d.create_token("leaked", write=[""])
        d.create_token("staff", read=[""])
        d["good"] = 1
        d["mistake"] = 1
        d.revoke_token("leaked")
    with ReplicatedDict(tmp_path / "node", archive=archive, options=QUICK) as d:
        d["last"] = 1
    max(archive.glob("*/*.log")).write_bytes(b"damaged")
    assert [*tokens_restored(archive, at=1)] == ["staff"]
    assert "revocations may be unknown" in caplog.text


@pytest.mark.slow
def test_histories_that_overlap_are_not_restored(tmp_path, monkeypatch):
    """A rehearsal has uploaded beside the real cluster. The error names both folders, and either can be restored."""
    archive = tmp_path / "archive"

    def write(name, price, seconds_ago):
        def wall_clock():
            return time.time() - seconds_ago

        with monkeypatch.context() as patch:
            patch.setattr(DictCopy, "wall_clock", staticmethod(wall_clock))
            patch.setattr(node_runner, "Uploader", partial(node_runner.Uploader, now=wall_clock))
            with ReplicatedDict(tmp_path / name, archive=archive, options=QUICK) as d:
                return d.set("price", price)

    write("real", 1, 3000)
    ReplicatedDict.restore(archive, tmp_path / "rehearsal")
    rehearsed = write("rehearsal", 0, 2000)
    write("real", 2, 1000)
    real, rehearsal = sorted(archive.iterdir())
    for at in (None, 1):
        with pytest.raises(StorageError, match=f"overlap.*{rehearsal.name}.*{real.name}"):
            ReplicatedDict.restore(archive, tmp_path / "new", at=at)
    assert not (tmp_path / "new").exists()
    checked = read_archive(archive, partial(check_archive, progress=lambda done: None))
    assert checked.latest is None and "overlap" in checked.damage[0]

    # The real cluster is restored. Its successor can be restored in its turn, but not a state of the rehearsal.
    ReplicatedDict.restore(real, tmp_path / "new")
    assert Archive(tmp_path / "new").at() == {"price": 2}
    write("new", 3, 0)
    ReplicatedDict.restore(archive, tmp_path / "newer")
    with pytest.raises(StorageError, match="overlap"):
        ReplicatedDict.restore(archive, tmp_path / "earlier", at=rehearsed)
