"""An error of the file system is never taken for an absent file."""

import errno
import os
import shutil
import sqlite3
from contextlib import contextmanager
from itertools import count

import pytest
from click.testing import CliRunner

from replidict import Archive, Options, RemovedError, ReplicatedDict, StorageError
from replidict.cli.main import main
from replidict.errors import DamagedStorageError
from replidict.node import local_history
from replidict.node.repair.files import REPAIR, MemberFacts, RepairRecord, write_record
from replidict.node.repair.steps import Repair
from replidict.storage.archive import pruning, upload
from replidict.storage.directory import supersede
from tests.support.clusters import QUICK, free_addresses, standing_still, wait_until
from tests.support.internals import runner_of
from tests.support.read_errors import ReadError


def test_a_database_that_cannot_be_examined_is_not_replaced(tmp_path, monkeypatch):
    """While the disk answers with errors, the node doesn't open. Afterwards, it has its data."""
    with ReplicatedDict(tmp_path) as d:
        d["price"] = 100
    files = [str(path) for path in tmp_path.iterdir() if path.name != "lock"]
    real_stat = os.stat

    def stat(path, **arguments):
        if str(path) in files:
            raise OSError(errno.EIO, os.strerror(errno.EIO), path)
        return real_stat(path, **arguments)

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", stat)
        with pytest.raises(StorageError, match=os.strerror(errno.EIO)):
            ReplicatedDict(tmp_path)
    with ReplicatedDict(tmp_path) as d:
        assert d.snapshot() == {"price": 100}


def test_a_new_database_never_replaces_a_file(tmp_path):
    """A database that looks absent keeps its name, such as a link to a disk that is not mounted."""
    link = tmp_path / "replidict.db"
    link.symlink_to(tmp_path / "unmounted" / "replidict.db")
    with pytest.raises(StorageError, match="could not be created"):
        ReplicatedDict(tmp_path)
    assert link.is_symlink()


@pytest.mark.parametrize("name", ["replidict.db.new", "replidict.db.restoring"])
def test_a_crash_leaves_the_database_no_second_name(tmp_path, name):
    """A new database has both names for a moment. The temporary one would later pass for an unfinished restore, and
    keep the node from repairing itself."""
    ReplicatedDict(tmp_path).close()
    (tmp_path / name).hardlink_to(tmp_path / "replidict.db")
    ReplicatedDict(tmp_path).close()
    assert not (tmp_path / name).exists()


@pytest.fixture
def close_folder(monkeypatch):
    """A function that creates a folder of another user, as root's `lost+found` is on every mounted disk."""

    def close(folder):
        folder.mkdir(parents=True)

        def refusing(call, is_refused):
            def refuse(path, *arguments, **named):
                if isinstance(path, str | os.PathLike) and is_refused(path, **named):
                    raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
                return call(path, *arguments, **named)

            return refuse

        def leads_inside(path, follow_symlinks=True, **_):
            return follow_symlinks and os.path.realpath(path).startswith(f"{folder}{os.sep}")

        monkeypatch.setattr(os, "stat", refusing(os.stat, leads_inside))
        monkeypatch.setattr(os, "listdir", refusing(os.listdir, lambda path: str(path) == str(folder)))

    return close


def test_an_archive_may_lie_among_the_files_of_others(tmp_path, close_folder):
    """Only its own folders must be readable."""
    archive = tmp_path / "archive"
    close_folder(archive / "lost+found")
    (archive / "link").symlink_to(archive / "lost+found" / "file")
    with ReplicatedDict(tmp_path / "node", archive=archive) as d:
        d["n"] = 1
    assert Archive(archive).at() == {"n": 1}
    inspected = CliRunner().invoke(main, ["inspect", str(archive)])
    assert inspected.exit_code == 0, inspected.output


def test_the_files_of_others_hide_no_advice(tmp_path, close_folder):
    """A node that is being repaired still says where its old files are."""
    close_folder(tmp_path / "lost+found")
    ReplicatedDict(tmp_path / "damaged").close()
    (tmp_path / "joining").touch()
    with pytest.raises(StorageError, match=r"before a repair is in \S+damaged, which"):
        Archive(tmp_path).at()


# -- each call in turn ------------------------------------------------------------------------------------------------

LAST = 24


def each_error(test):
    """Run a test with both errors. EIO comes first, because it can also be mistaken for damage."""
    with_codes = pytest.mark.parametrize("code", [errno.EIO, errno.EACCES], ids=errno.errorcode.get)
    return pytest.mark.slow(pytest.mark.further_cases_exhaustive(with_codes(test)))


def write_up_to(d, last):
    for number in range(d.get("n", 0) + 1, last + 1):
        d["n"] = number


def n_in(directory):
    with ReplicatedDict(directory) as d:
        return d.get("n")


def values_in(archive):
    return [each.value for each in Archive(archive).history("n")]


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
def work(tmp_path, monkeypatch):
    """A folder with a `node` that has snapshots and a history, its `archive`, a `backup`, and a copy that has
    `crashed`. In each, "n" has counted up to `LAST`."""
    monkeypatch.setattr(local_history, "SEGMENT_ENTRIES", 8)
    work = tmp_path / "work"
    for last in (LAST // 2, LAST):
        with ReplicatedDict(work / "node", archive=work / "archive", options=QUICK) as d:
            write_up_to(d, last - 3)
            runner_of(d).parts.automatic._take()
            write_up_to(d, last)
    with ReplicatedDict(work / "node") as d:
        d.backup(work / "backup")
    shutil.copytree(work / "node", work / "running")
    with ReplicatedDict(work / "running") as d:
        d["n"] = 0
        d["n"] = LAST  # only the write-ahead log has this
        with standing_still(d):
            shutil.copytree(work / "running", work / "crashed")
    return work


def errors_in_turn(work, code, *names):
    """Yield a `ReadError` for each call, until a run has too few calls. Before each, `work` is put back as it was, but
    with only these entries."""
    saved = work.rename(work.with_name("saved"))
    for number in count():
        work.mkdir()
        for name in names:
            (saved / name).copy_into(work, preserve_metadata=True)
        error = ReadError(work, number, code)
        yield error
        if not error.cause:
            assert number > 5, "the calls are not counted"
            return
        shutil.rmtree(work)


@contextmanager
def failing_with_cause(error):
    """Arm the error. The block may raise a `StorageError` that names the cause, and doesn't claim damage."""
    try:
        with error.armed():
            yield
    except Exception as raised:
        has_cause = error.cause and error.cause in str(raised)
        if not (isinstance(raised, StorageError) and has_cause) or isinstance(raised, DamagedStorageError):
            raised.add_note(error.where)
            raise


@each_error
@pytest.mark.parametrize("name", ["crashed", "node"])
def test_opening(work, code, name):
    """A node opens with its data, or not at all. Afterwards, it has its data and its whole history."""
    history = values_in(work / name)
    for error in errors_in_turn(work, code, name):
        with failing_with_cause(error), ReplicatedDict(work / name) as d:
            assert d.snapshot() == {"n": LAST}, error.where
        assert n_in(work / name) == LAST and values_in(work / name) == history, error.where


@each_error
def test_opening_after_a_power_cut(work, code):
    """If the log has lost its end, the history never shows the lost writes in place of later ones."""
    shutil.copy(work / "node" / "replidict.db", work / "synced")
    with ReplicatedDict(work / "node", options=QUICK) as d:
        for _ in range(20):
            d["n"] = "lost"
    ReplicatedDict(work / "node", options=QUICK).close()  # this writes the segments that are due
    shutil.copy(work / "synced", work / "node" / "replidict.db")
    for error in errors_in_turn(work, code, "node"):
        d = None
        with failing_with_cause(error):
            d = ReplicatedDict(work / "node")
        if d is not None:
            with d:
                write_up_to(d, LAST + 3)
            assert values_in(work / "node")[-4:] == [*range(LAST, LAST + 4)], error.where


@each_error
def test_opening_beside_the_record_of_a_repair(work, code):
    """The record may have outlived its node, which `replidict recover` has replaced. The new one is never set aside."""
    node = work / "crashed"
    old_node = MemberFacts("cluster", "", "old", "old:1", [])
    write_record(node / REPAIR, RepairRecord("moving", old_node, "new", 0, "a checksum", 0, 0, "damaged"))
    for error in errors_in_turn(work, code, "crashed"):
        with failing_with_cause(error):
            assert Repair.resume(node) is None, error.where


@each_error
def test_opening_beside_an_archive(work, code):
    """A node that has lost its disk never begins an empty dict beside an archive with data."""
    for error in errors_in_turn(work, code, "archive"):
        with error.armed(), pytest.raises(StorageError) as raised:
            ReplicatedDict(work / "node", archive=work / "archive").close()
        assert raised.match(f"has data|{error.cause or 'has data'}"), error.where


@each_error
def test_opening_a_superseded_node(work, code):
    """A node whose cluster was recovered without it never starts again."""
    supersede(work / "node", "old", "new", "10.0.0.1:7400", "Monday")
    for error in errors_in_turn(work, code, "node"):
        with error.armed(), pytest.raises((RemovedError, StorageError)):
            ReplicatedDict(work / "node").close()


@each_error
@pytest.mark.parametrize("source", ["crashed", "archive", "node", "backup"])
def test_restoring(work, code, source):
    """A restore gives the latest state, or fails. It changes neither its source nor other files at its target."""
    if source == "archive":  # add a newer part
        ReplicatedDict.restore(work / "archive", work / "successor", at=LAST - 1)
        with ReplicatedDict(work / "successor", archive=work / "archive") as d:
            d["n"] = LAST + 1
    expected = Archive(work / source).at()["n"]
    (work / "target").mkdir()
    (work / "target" / "notes").write_text("keep")
    for error in errors_in_turn(work, code, source, "target"):
        before = files_in(work)
        has_restored = False
        with failing_with_cause(error):
            ReplicatedDict.restore(work / source, work / "target")
            has_restored = True
        assert before.items() <= files_in(work).items(), error.where
        if has_restored or (work / "target" / "replidict.db").exists():
            assert n_in(work / "target") == expected, error.where


def test_a_snapshot_that_cannot_be_opened_is_named(work, monkeypatch):
    """The advice is about that file. Deleting the database instead would lose the latest writes."""
    snapshot = max(work.glob("node/snapshots/*.db"))
    connect = sqlite3.connect
    monkeypatch.setattr(sqlite3, "connect", lambda url, **named: connect(url.replace(snapshot.name, "no/db"), **named))
    for call in (ReplicatedDict, lambda node: ReplicatedDict.restore(node, work / "target")):
        with pytest.raises(StorageError, match=f"{snapshot.name}.* move it away$") as raised:
            call(work / "node")
        assert "replidict.db" not in str(raised.value)


@each_error
def test_restoring_an_earlier_state(work, code):
    """A token that was revoked later doesn't come back because the latest state could not be opened."""
    with ReplicatedDict(work / "node", archive=work / "archive") as d:
        d.create_token("revoked", read="config/")
        write_up_to(d, LAST + 2)
    with ReplicatedDict(work / "node", archive=work / "archive") as d:
        d.revoke_token("revoked")
    for error in errors_in_turn(work, code, "archive"):
        with failing_with_cause(error):
            ReplicatedDict.restore(work / "archive", work / "target", at=LAST + 1)
        if (work / "target" / "replidict.db").exists():
            with ReplicatedDict(work / "target") as d:
                assert d["n"] == LAST + 1 and not d.tokens(), error.where


@each_error
def test_recovering(work, code):
    """A recovery succeeds, or says why it has failed and can be repeated. It keeps every write."""
    first, second = free_addresses(2)
    with (
        ReplicatedDict(work / "ahead", address=first, archive=work / "shared") as d,
        ReplicatedDict(work / "behind", address=second, join=first, voter=False) as other,
    ):
        write_up_to(d, 2)
        other.close()
        write_up_to(d, 3)
        with standing_still(d):
            shutil.copytree(work / "ahead", work / "survivor")

    def recover(*names):
        return CliRunner().invoke(main, ["recover", "--yes", *(str(work / name) for name in names)])

    for error in errors_in_turn(work, code, "survivor", "behind", "shared"):
        with error.armed():
            done = recover("survivor", "behind")
        if done.exit_code:
            assert error.cause and error.cause in done.stderr, f"{done.stderr} {error.where}"
            again = recover("survivor", "behind")
            assert again.exit_code == 0 or "was recovered already" in again.stderr, f"{again.stderr} {error.where}"
        assert (work / "behind" / "superseded").exists(), error.where
        assert Archive(work / "survivor").at() == {"n": 3}, error.where


@each_error
def test_uploading(work, code, caplog):
    """A write reaches the archive, or the log says why not. After the next run, the archive has every write."""
    for error in errors_in_turn(work, code, "node", "archive"):
        caplog.clear()
        with ReplicatedDict(work / "node", archive=work / "archive") as d:
            d["n"] = LAST + 1
            with failing_with_cause(error):
                d.close()
        if values_in(work / "archive")[-1] != LAST + 1:
            wait_until(lambda error=error: error.cause and error.cause in caplog.text, error.where)
            ReplicatedDict(work / "node", archive=work / "archive").close()
        assert values_in(work / "archive") == [*range(1, LAST + 2)], error.where


@each_error
def test_pruning_an_archive(work, code, monkeypatch):
    """Pruning deletes only files that it would also delete without the error."""
    with monkeypatch.context() as patch:
        patch.setattr(upload.Uploader, "_is_snapshot_due", lambda self: True)
        for last in (LAST + 1, LAST + 2):
            with ReplicatedDict(work / "node", archive=work / "archive") as d:
                write_up_to(d, last)
    monkeypatch.setattr(pruning, "older_than", lambda files, seconds, now: files.snapshots[:1])
    for file in work.glob("archive/*/*.db"):
        os.utime(file, (0, 0))
    for error in errors_in_turn(work, code, "node", "archive"):
        with ReplicatedDict(work / "node", archive=work / "archive") as d, failing_with_cause(error):
            d.close()
        archive = Archive(work / "archive")
        assert [archive.at(each)["n"] for each in (LAST + 1, LAST + 2)] == [LAST + 1, LAST + 2], error.where
    assert not [*work.glob("archive/*/000000000001-*")]


@each_error
def test_pruning_snapshots(work, code):
    """A node deletes only its oldest snapshot, and keeps the history from the next one on."""
    oldest, kept = sorted(work.glob("node/snapshots/*.db"))
    revisions = range(LAST - 3, LAST + 2)
    for error in errors_in_turn(work, code, "node"):
        with ReplicatedDict(work / "node", options=Options(snapshot_retain=2, log_retain=2)) as d:
            d["n"] = LAST + 1
            with error.armed():
                runner_of(d).parts.automatic._take()
        archive = Archive(work / "node")
        assert kept.exists() and [archive.at(each)["n"] for each in revisions] == [*revisions], error.where
    assert not oldest.exists()
