"""A shared dict outlives the release folder that started it, and never begins an empty history by itself."""

import errno
import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, nullcontext
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path

import cryptography
import pytest

import replidict
from replidict import TLS, Archive, ReplicatedDict, StorageError
from replidict.node.sharing import node_process
from replidict.runtime.symlinks import FollowedPath
from replidict.security.modes import security_for
from replidict.storage.archive.node_files import note_routes, noted_archive, noted_routes
from replidict.storage.directory import Directory
from replidict.storage.directory_lock import is_locked
from replidict.storage.lost_files import FilesLostError, OpenFiles
from tests.support.clusters import QUICK, free_addresses, in_a_program, wait_until
from tests.support.concurrency import in_child
from tests.support.links import refusing
from tests.support.processes import stop
from tests.support.share import WITHIN, kill_node, node_pid, open_shared
from tests.support.storage import delete_directory
from tests.support.wire import Certificates

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="needs a node process")]

OFTEN = replace(QUICK, archive_interval=0.05)


@pytest.fixture
def shared(tmp_path):
    for name in ("data", "archive", "tls"):
        (tmp_path / "shared" / name).mkdir(parents=True)
    return tmp_path / "shared"


def new_release(shared, name):
    release = shared.with_name(name)
    release.mkdir()
    for folder in shared.iterdir():
        (release / folder.name).symlink_to(f"../shared/{folder.name}")
    return release


@pytest.fixture
def old(shared):
    return new_release(shared, "old")


def certificate_in(release):
    return TLS(cert=release / "tls/good.pem", key=release / "tls/good.pem", ca=release / "tls/ca.pem")


def archived(d, folder):
    wait_until(lambda: d.barrier() or d.status().archive_lag == 0, "the archive is current", WITHIN)
    return dict(Archive(folder).at())


def test_a_program_outlives_its_own_release(shared, old):
    """Its writes, a new worker and a restarted node all use the shared folders. The release doesn't come back."""
    Certificates(shared / "tls")
    how = {"address": free_addresses(1)[0], "tls": certificate_in(old), "archive": old / "archive", "options": OFTEN}
    with open_shared(old / "data", timeout=WITHIN, **how) as d:
        d["n"] = 100
        assert archived(d, shared / "archive") == {"n": 100}
        first_pid = node_pid(shared / "data")
        shutil.rmtree(old)
        assert d.increment("n") == 101
        assert in_child(lambda: d.increment("n")) == "102"
        assert kill_node(shared / "data") == first_pid
        assert d.increment("n") == 103
    assert dict(Archive(shared / "archive").at()) == {"n": 103}
    assert not old.exists()


def test_a_later_release_restarts_the_node(shared, old):
    """It has never seen the links of the first release, and has no `archive=` itself."""
    Certificates(shared / "tls")
    [address] = free_addresses(1)
    new = new_release(shared, "new")

    def open_in(release, **how):
        return open_shared(release / "data", address=address, tls=certificate_in(release), timeout=WITHIN, **how)

    with open_in(old, archive=old / "archive") as first, open_in(new) as d:
        first.close()
        wait_until(lambda: noted_routes(shared / "data", str(old / "archive")), "the node knows the link")
        kill_node(shared / "data")
        shutil.rmtree(old)
        d["n"] = 1
    assert dict(Archive(shared / "archive").at()) == {"n": 1}
    assert not old.exists()


def test_a_new_start_forgets_where_the_archive_was(shared, old):
    """A folder that is given as `archive=` is created, even if the last node had a link there."""
    for number in (1, 2):
        with open_shared(shared / "data", archive=old / "archive") as d:
            d["n"] = number
        assert dict(Archive(old / "archive").at()) == {"n": number}
        shutil.rmtree(old)
    assert dict(Archive(shared / "archive").at()) == {"n": 1}


def test_a_restart_with_another_archive_uses_that(tmp_path, shared, old):
    """The routes that a node has noted count only for the same `archive=`."""
    with open_shared(shared / "data", archive=tmp_path / "new" / "archive") as d:
        note_routes(shared / "data", str(old / "archive"), [old / "archive", shared / "archive"])
        kill_node(shared / "data")
        d.set("n", 1, timeout=WITHIN)
    assert not os.listdir(shared / "archive") and dict(Archive(tmp_path / "new" / "archive").at()) == {"n": 1}


def test_recover_is_told_the_link_for_as_long_as_that_exists(tmp_path, shared, old, monkeypatch):
    """It may be pointed elsewhere while the node is stopped."""
    monkeypatch.setattr("replidict.node.archive_links.POLL_INTERVAL", 0.02)
    with ReplicatedDict(tmp_path / "d", archive=old / "archive", options=OFTEN) as d:
        d["n"] = 1
        archived(d, shared / "archive")
        assert noted_archive(tmp_path / "d") == str(old / "archive")
        shutil.rmtree(old)
        wait_until(lambda: noted_archive(tmp_path / "d") == str(shared.resolve() / "archive"), "the target is noted")


def test_an_archive_whose_link_and_folder_are_gone_falls_behind(tmp_path, shared, old, caplog):
    """Neither is created again, because the disk may only be unmounted. The uploads go on when the folder is back."""
    with ReplicatedDict(tmp_path / "d", archive=old / "archive", options=OFTEN) as d:
        d["n"] = 1
        assert archived(d, shared / "archive") == {"n": 1}
        shutil.rmtree(old)
        (shared / "archive").rename(tmp_path / "unmounted")
        d["n"] = 2
        wait_until(lambda: "link leads nowhere" in caplog.text, "an upload has failed")
        assert d.status().archive_lag and not old.exists() and not (shared / "archive").exists()
        (tmp_path / "unmounted").rename(shared / "archive")
        assert archived(d, shared / "archive") == {"n": 2}


def test_an_archive_behind_a_refused_link_falls_behind(tmp_path, shared, old, caplog, monkeypatch):
    """The log has the system's error. Afterwards, the node uploads again, and still notices that the link is gone."""
    monkeypatch.setattr("replidict.node.archive_links.POLL_INTERVAL", 0.02)
    with ExitStack() as stack:
        with refusing(old / "archive"):
            ReplicatedDict(tmp_path / "d").close()
            d = stack.enter_context(ReplicatedDict(tmp_path / "d", archive=old / "archive", options=OFTEN))
            d["n"] = 1
            wait_until(lambda: os.strerror(errno.ELOOP) in caplog.text, "an upload has failed")
            assert d.status().archive_lag and not os.listdir(shared / "archive")
        assert archived(d, shared / "archive") == {"n": 1}
        shutil.rmtree(old)
        wait_until(lambda: noted_archive(tmp_path / "d") == str(shared.resolve() / "archive"), "the target is noted")


def test_files_behind_a_refused_link_do_not_count_as_moved(shared, old):
    """The node keeps working while it has its files. If they are deleted, it stays up, so that they can be saved."""
    for name in ("replidict.db", "replidict.db-wal"):
        (shared / "data" / name).touch()
    link = FollowedPath(old / "data")
    files = OpenFiles(link.resolved() / "replidict.db", link)
    with refusing(old / "data"):
        files.check()
        shutil.rmtree(shared / "data")
        with pytest.raises(FilesLostError):
            files.check()


def test_certificates_are_renewed_after_the_release_is_deleted(shared, old):
    """The node follows the deleted link to the shared folder."""
    certificates = Certificates(shared / "tls")
    security = security_for("127.0.0.1:7000", certificate_in(old), None, False)
    ends = security.certificate_ends
    shutil.rmtree(old)
    certificates.issue("good", "127.0.0.1", days=30)
    assert [security.read_if_replaced() for _ in range(2)] == [False, True]
    assert security.certificate_ends < ends


def test_a_link_that_is_pointed_elsewhere_stops_the_very_next_write(tmp_path, old):
    """The next start would not find that write."""
    with open_shared(old / "data") as d:
        d["n"] = 1
        (old / "data").unlink()
        (old / "data").symlink_to(tmp_path)
        with pytest.raises(StorageError, match="data was replaced while process"):
            d["n"] = 2


@pytest.mark.parametrize("is_same_target", [True, False])
def test_a_node_that_was_restarted_without_its_link_notices_its_return(tmp_path, shared, old, is_same_target):
    """If the link now leads elsewhere, the next start would not find later writes, so they are refused."""
    with open_shared(old / "data", timeout=WITHIN) as d:
        d["n"] = 1
        (old / "data").unlink()
        kill_node(shared / "data")
        assert d.increment("n") == 2
        (old / "data").symlink_to(shared / "data" if is_same_target else tmp_path)
        with nullcontext() if is_same_target else pytest.raises(StorageError, match="data was replaced while process"):
            d["n"] = 3


def test_a_node_is_restarted_once_its_link_is_allowed_again(shared, old, caplog):
    """Meanwhile, the log has the system's error, and doesn't say that the files are lost."""
    with open_shared(old / "data", timeout=WITHIN) as d:
        d["n"] = 1
        with refusing(old / "data"):
            kill_node(shared / "data")
            wait_until(lambda: os.strerror(errno.ELOOP) in caplog.text, "a restart has failed")
        assert d.increment("n") == 2


def test_a_node_process_does_not_pass_its_link_on(shared, old, monkeypatch):
    """A child process, such as a driver's helper for credentials, may start the node of another dict."""
    monkeypatch.setenv(node_process.LINK_VARIABLE, json.dumps([str(old / "data")]))
    with closing(Directory(shared / "data")) as directory:
        lock = [os.dup(each) for each in directory.lock.descriptors]
        node_process._real_directory(shared / "data", lock).close()
    assert node_process.LINK_VARIABLE not in os.environ


def test_a_directory_is_renamed_behind_its_link(shared, old):
    """The node starts again at the new path, and nothing is lost. That doesn't count as a failure of the node."""
    with open_shared(old / "data", timeout=WITHIN) as d, d.lock("kept") as held:
        for number, name in enumerate(["moved", "moved again"], 1):
            pid = node_pid(old / "data")
            stop(pid)  # otherwise it might look between the steps
            (old / "data").resolve().rename(shared / name)
            (old / "data").unlink()
            (old / "data").symlink_to(shared / name)
            os.kill(pid, signal.SIGCONT)
            assert d.increment("n") == number
        assert d.locks()[0].token == held.token
    assert sorted(os.listdir(shared)) == ["archive", "moved again", "tls"]


def test_a_link_may_be_deleted_at_any_moment_of_the_check(shared, old):
    """The files never count as lost."""
    for name in ("replidict.db", "replidict.db-wal"):
        (shared / "data" / name).touch()

    def check_with_deletion_at(step):
        link = FollowedPath(old / "data")
        files = OpenFiles(link.resolved() / "replidict.db", link)
        calls = count()

        def profile(frame, event, argument):
            if event == "c_call" and next(calls) == step:
                (old / "data").unlink()

        sys.setprofile(profile)
        try:
            files.check()
        finally:
            sys.setprofile(None)

    for step in count():
        check_with_deletion_at(step)
        if (old / "data").exists():  # the check has ended before this step
            break
        (old / "data").symlink_to(shared / "data")
    assert step > 10


def lose_node(path):
    """Kill the node of a dict that has not been used yet, and so doesn't notice, and delete its directory."""
    kill_node(path)
    wait_until(lambda: not is_locked(path), "the node has ended")
    delete_directory(path)


@pytest.mark.parametrize("is_emptied", [True, False])
def test_an_open_dict_starts_no_empty_one(tmp_path, is_emptied):
    """Neither when it restarts its node, nor in a forked child. It creates no file either."""
    path = tmp_path / "d"
    with open_shared(path) as d:
        lose_node(path)
        if is_emptied:
            path.mkdir()
        assert "no longer has the files of this dict" in in_child(lambda: d.increment("n"))
        with pytest.raises(StorageError, match="no longer has the files of this dict"):
            d.increment("n")
    assert [*tmp_path.rglob("*")] == [path] * is_emptied


def open_discovering(tmp_path, addresses, number, **how):
    how |= {"address": addresses[number], "discover": addresses, "voter_count": len(addresses)}
    return ReplicatedDict(tmp_path / f"n{number}", options=QUICK, timeout=WITHIN, **how)


def test_a_member_gets_its_data_back_from_its_cluster(tmp_path, shared, old):
    """With `discover=`, an open dict may start a node in an empty directory. That node knows nothing of deleted links,
    so it gets the program's own archive."""
    addresses = free_addresses(3)
    with ExitStack() as stack:
        with open_discovering(tmp_path, addresses, 0, share=True, archive=old / "archive"):
            d = stack.enter_context(open_discovering(tmp_path, addresses, 0, share=True, archive=shared / "archive"))
        other, _ = (stack.enter_context(open_discovering(tmp_path, addresses, number)) for number in (1, 2))
        other["n"] = 100
        wait_until(lambda: sum(member.voter for member in other.members()) == 3, "all three vote")
        shutil.rmtree(old)
        lose_node(tmp_path / "n0")
        assert d.increment("n") == 101
        assert noted_archive(tmp_path / "n0") == str(shared / "archive")


def test_a_member_that_has_lost_its_files_creates_no_cluster(tmp_path):
    """Even if it could do that alone."""
    with open_discovering(tmp_path, free_addresses(1), 0, share=True) as d:
        lose_node(tmp_path / "n0")
        wait_until(lambda: d.status().waiting_for, "the new node waits")
        assert not d.wait_ready(1.5) and not d.status().cluster_id


def test_the_node_process_can_do_without_its_packages(tmp_path):
    """After they are deleted, it uploads to a URL and accepts a token for the first time."""
    release = tmp_path / "release"
    for package in (replidict, cryptography):
        folder = Path(package.__file__).parent
        shutil.copytree(folder, release / folder.name)
    tls = Certificates(tmp_path).good
    first, second = free_addresses(2)
    how = {"archive": f"local://{tmp_path}/archive", "tls": tls, "options": OFTEN, "timeout": WITHIN}
    opener = partial(ReplicatedDict, tmp_path / "follower", address=second, join=first, share=True, **how)
    with ReplicatedDict(tmp_path / "leader", address=first, **how) as leader:
        program = [sys.executable, "-c", f"d = {in_a_program(opener)}; print(flush=True); input(); d.close()"]
        with subprocess.Popen(program, cwd=release, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as old_program:
            old_program.stdout.readline()
            with opener() as d:
                old_program.communicate(b"\n")
                shutil.rmtree(release)
                wait_until(lambda: all(member.voter for member in leader.members()), "both vote")
                leader.transfer_leadership(second)
                with ReplicatedDict.connect(second, token=d.create_token("all", write=[""])) as connected:
                    connected["n"] = 1
                leader.close()
                wait_until(lambda: d.status().archive_lag == 0, "the archive is current", WITHIN)
                assert dict(Archive(tmp_path / "archive").at()) == {"n": 1}
