"""A shared dict outlives the release folder that started it, and never begins an empty history by itself."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import cryptography
import pytest

import replidict
from replidict import TLS, Archive, ReplicatedDict, StorageError
from replidict.security import security_for
from replidict.storage.archive.node_files import noted_archive
from replidict.storage.directory_lock import is_locked
from tests.support.clusters import QUICK, free_addresses, in_a_program, wait_until
from tests.support.concurrency import in_child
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
        wait_until(lambda: noted_archive(shared / "data") == str(shared.resolve() / "archive"), "the node has noticed")
        assert kill_node(shared / "data") == first_pid
        assert d.increment("n") == 103
    assert dict(Archive(shared / "archive").at()) == {"n": 103}
    assert not old.exists()


def test_a_later_release_restarts_the_node_with_its_own_paths(shared, old):
    """It has never seen the links of the first release, and the node was killed before it noticed their deletion."""
    Certificates(shared / "tls")
    [address] = free_addresses(1)
    new = new_release(shared, "new")

    def open_in(release):
        how = {"address": address, "tls": certificate_in(release), "archive": release / "archive"}
        return open_shared(release / "data", timeout=WITHIN, **how)

    with open_in(old) as first, open_in(new) as d:
        first.close()
        shutil.rmtree(old)
        kill_node(shared / "data")
        d["n"] = 1
    assert dict(Archive(shared / "archive").at()) == {"n": 1}
    assert not old.exists()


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


def test_a_directory_is_renamed_behind_its_link(shared, old):
    """The node starts again at the new path, and nothing is lost."""
    with open_shared(old / "data", timeout=WITHIN) as d, d.lock("kept") as held:
        d["n"] = 1
        first_pid = node_pid(old / "data")
        stop(first_pid)  # otherwise it might look between the two steps
        (shared / "data").rename(shared / "moved")
        (old / "data").unlink()
        (old / "data").symlink_to(shared / "moved")
        os.kill(first_pid, signal.SIGCONT)
        assert d.increment("n") == 2
        assert node_pid(old / "data") != first_pid and d.locks()[0].token == held.token
    assert not (shared / "data").exists()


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


def test_a_member_gets_its_data_back_from_its_cluster(tmp_path):
    """With `discover=`, an open dict may start a node in an empty directory."""
    addresses = free_addresses(3)
    with ExitStack() as stack:
        d = stack.enter_context(open_discovering(tmp_path, addresses, 0, share=True))
        other, _ = (stack.enter_context(open_discovering(tmp_path, addresses, number)) for number in (1, 2))
        other["n"] = 100
        wait_until(lambda: sum(member.voter for member in other.members()) == 3, "all three vote")
        lose_node(tmp_path / "n0")
        assert d.increment("n") == 101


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
