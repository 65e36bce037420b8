"""SFTP works with OpenSSH and other servers, and is safe with other releases of fsspec."""

import os
import socket
import sys

import fsspec.config
import paramiko
import pytest
from fsspec import AbstractFileSystem
from fsspec.implementations.sftp import SFTPFileSystem

from replidict import Options, ReplicatedDict
from replidict.storage.archive.urls import place_at
from tests.support.archives import StandardFiles, asyncssh_server, files_in, openssh_server, sftp_server
from tests.support.clusters import wait_until
from tests.support.platforms import needs_linux

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("USERPROFILE", str(tmp_path))


def contents(folder):
    return {name: (folder / name).read_bytes() for name in files_in(folder)}


@pytest.mark.parametrize("server", [openssh_server, asyncssh_server])
def test_a_dict_is_restored_from_a_real_server(tmp_path, server):
    """The server gets a snapshot and the log after it, which both take many requests."""
    values = {number: os.urandom(100_000) for number in range(30)}
    with ReplicatedDict(tmp_path / "first") as d:
        d.update({number: values[number] for number in range(15)})
    ReplicatedDict.restore(tmp_path / "first", tmp_path / "node")  # so the archive must begin with a snapshot

    with server() as (url, folder):
        with ReplicatedDict(tmp_path / "node", archive=url, options=Options(archive_interval=0.05)) as d:
            wait_until(lambda: d.status().archive_lag == 0, "the snapshot is uploaded")
            d.update({number: values[number] for number in range(15, 30)})
            wait_until(lambda: d.status().archive_lag == 0, "the log is uploaded")
        for pattern in ("*/*.db", "*/*.log"):
            assert sum(path.stat().st_size for path in folder.glob(pattern)) > 1_500_000
        ReplicatedDict.restore(url, tmp_path / "restored")
    with ReplicatedDict(tmp_path / "restored") as d:
        assert d.snapshot() == values


@pytest.mark.parametrize("kind", ["log", "snapshot"])
def test_a_file_that_asyncssh_has_cut_short_is_not_kept(tmp_path, monkeypatch, kind):
    """That server confirms a write of which only a part has fitted."""
    monkeypatch.setattr("replidict.storage.archive.sftp_pipeline.STORED_WITHIN", 0)
    content = os.urandom(50_001)
    (tmp_path / "snapshot").write_bytes(content)
    with asyncssh_server(file_size_limit=50_000) as (url, folder):
        place = place_at(url)
        place.write("fits", content[:-1])
        with pytest.raises(OSError, match=r"only a part of a file\. Its disk may be full"):
            place.write("too large", content if kind == "log" else tmp_path / "snapshot")
        assert contents(folder) == {"fits": content[:-1]}


@pytest.mark.parametrize("path", ["", "/"])
def test_an_archive_may_be_at_the_root(tmp_path, path):
    """OpenSSH takes an empty path for a missing folder, so the archive would look empty."""

    class LikeOpenSsh(StandardFiles):
        def list_folder(self, path):
            return super().list_folder(path) if path else paramiko.SFTP_NO_SUCH_FILE

    (tmp_path / "served").mkdir()
    with sftp_server(tmp_path / "served", files=LikeOpenSsh) as (url, _):
        place = place_at(url.replace("/dict?", f"{path}?"))
        place.sub("part").write("a", b"1")
        assert place.sizes() == {"part/a": 1}


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS refuses such names")
def test_a_name_that_is_not_utf8_is_ignored():
    """Somebody else has put it there, and it must not stop uploads or a restore."""
    with openssh_server() as (url, folder):
        place = place_at(url)
        place.write("é", b"1")
        (folder / os.fsdecode(b"Pr\xfcfung.txt")).touch()
        (folder / os.fsdecode(b"Entw\xfcrfe")).mkdir()
        assert place.sizes() == {"é": 1}
        assert place.folders() == []


@needs_linux("TCP_USER_TIMEOUT")
@pytest.mark.parametrize(("timeout", "milliseconds"), [("1m", 60_000), ("30d", 2**31 - 1)])
def test_the_timeout_also_limits_sending(tmp_path, timeout, milliseconds):
    """On a dead link, paramiko would try to send forever, so the system must end the connection."""
    with sftp_server(tmp_path) as (url, _):
        place = place_at(url.replace("timeout=1m", f"timeout={timeout}"))
        with place._system.opened() as (driver, _):
            sock = driver.client.get_transport().sock
            assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == milliseconds


def test_a_server_without_posix_rename_gets_its_files(tmp_path):
    """A damaged file can be replaced there, too, although the server refuses to rename onto it."""
    with sftp_server(tmp_path, files=StandardFiles) as (url, _):
        place = place_at(url)
        place.write("a", b"damaged")
        assert contents(tmp_path / "dict") == {"a": b"damaged"}
        place.write("a", b"correct")
        assert contents(tmp_path / "dict") == {"a": b"correct"}


def test_a_file_that_is_uploaded_again_is_never_missing(tmp_path):
    """Two members may upload the same file, while somebody restores from it."""
    renamed = []

    class Recording(StandardFiles):
        def rename(self, old, new):
            renamed.append(old)
            return super().rename(old, new)

    with sftp_server(tmp_path, files=Recording) as (url, _):
        place = place_at(url)
        place.write("a", b"same")
        place.write("a", b"same")
    assert "/dict/a" not in renamed
    assert contents(tmp_path / "dict") == {"a": b"same"}


@pytest.mark.parametrize("refused", [b"old", b"new"])
def test_a_file_that_cannot_be_replaced_is_kept(tmp_path, refused):
    """Whichever of the two files the server refuses to rename, the old one stays, and nothing else does."""

    class Refusing(StandardFiles):
        def rename(self, old, new):
            is_refused = (tmp_path / old.lstrip("/")).read_bytes() == refused
            return paramiko.SFTP_PERMISSION_DENIED if is_refused else super().rename(old, new)

    (tmp_path / "dict").mkdir()
    (tmp_path / "dict" / "a").write_bytes(b"old")
    with sftp_server(tmp_path, files=Refusing) as (url, _), pytest.raises(OSError, match="Permission denied"):
        place_at(url).write("a", b"new")
    assert contents(tmp_path / "dict") == {"a": b"old"}


def test_an_upload_that_loses_its_connection_leaves_no_file(tmp_path):
    """The unfinished file is removed over a new connection."""

    class HangingUp(StandardFiles):
        def posix_rename(self, old, new):
            sessions[-1].close()

    with sftp_server(tmp_path, files=HangingUp) as (url, sessions), pytest.raises(OSError):
        place_at(url).write("a", b"1")
    assert contents(tmp_path / "dict") == {}


def test_an_upload_tries_a_wrong_password_only_once(tmp_path):
    """There is no file to remove then, and servers lock out a user after a few failed logins."""
    with sftp_server(tmp_path) as (url, sessions):
        with pytest.raises(OSError, match="Authentication"):
            place_at(url.replace("word", "")).write("a", b"1")
        assert len(sessions) == 1


def test_the_host_key_policy_works_with_the_oldest_fsspec(tmp_path, monkeypatch):
    """fsspec 2025.3 doesn't know that option, and would pass it on to paramiko."""

    def old_init(self, host, **ssh_kwargs):
        AbstractFileSystem.__init__(self, **ssh_kwargs)
        self.host = host
        self.ssh_kwargs = ssh_kwargs
        self._connect()

    monkeypatch.setattr(SFTPFileSystem, "__init__", old_init)
    with sftp_server(tmp_path) as (url, _):
        strict = place_at(f"{url}&host_key_policy=reject")
        with pytest.raises(OSError, match="not found in known_hosts"):
            strict.folders()
        assert place_at(url).folders() == strict.folders() == []


@pytest.mark.parametrize("policy", [paramiko.RejectPolicy, paramiko.RejectPolicy()], ids=["class", "instance"])
def test_the_configuration_of_fsspec_may_give_a_policy_of_paramiko(tmp_path, monkeypatch, policy):
    """The policy decides about an unknown server, and None stands for the default."""
    with sftp_server(tmp_path) as (url, _):
        monkeypatch.setitem(fsspec.config.conf, "sftp", {"host_key_policy": policy})
        with pytest.raises(OSError, match="not found in known_hosts"):
            place_at(url).folders()
        monkeypatch.setitem(fsspec.config.conf, "sftp", {"host_key_policy": None})
        assert place_at(url).folders() == []


def test_a_misspelt_host_key_policy_is_refused(tmp_path):
    """The default would trust an unknown server."""
    with sftp_server(tmp_path) as (url, sessions):
        with pytest.raises(OSError, match=r"host_key_policy.*reject"):
            place_at(f"{url}&host_key_policy=refuse").folders()
        assert not sessions


@pytest.mark.parametrize("keeps_old_name", [False, True])
def test_fsspec_cannot_connect_without_the_check_of_the_host_key(tmp_path, monkeypatch, keeps_old_name):
    """If a future fsspec connects in a method with another name, the call fails, and the server gets nothing."""

    def future_init(self, host, use_listings_cache=None, **ssh_kwargs):
        client = paramiko.SSHClient()
        client.set_missing_host_key_policy(paramiko.AutoAddPolicy())
        with client:
            client.connect(host, **ssh_kwargs)

    monkeypatch.setattr(SFTPFileSystem, "__init__", future_init)
    if not keeps_old_name:
        monkeypatch.delattr(SFTPFileSystem, "_connect")
    with sftp_server(tmp_path) as (url, sessions):
        with pytest.raises(OSError, match="tripwire" if keeps_old_name else "install an older fsspec"):
            place_at(url.replace("timeout=1m", "timeout=60")).folders()
        assert not sessions
