"""An archive at a URL. `test_exit.py` and `tests/chaos/test_archive.py` use the drivers of object stores."""

import sys
import traceback
import uuid
from unittest.mock import Mock
from urllib.parse import urlsplit

import fsspec
import paramiko
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from replidict import Archive, ReplicatedDict, StorageError
from replidict.storage.archive.files import listing
from replidict.storage.archive.urls import place_at, shown, upload_location, without_credentials
from tests.support.archives import sftp_server
from tests.support.clusters import wait_until
from tests.support.concurrency import run_script

SEGMENT = "000000000001-000000000002-20260101T000000Z.log"


class Broken(MemoryFileSystem):
    """A driver that quotes its credentials when it fails, and that fails in the middle of a file."""

    protocol = "broken"

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(path.rpartition("@")[2].removeprefix("broken://"))

    @staticmethod
    def _get_kwargs_from_urls(path):
        return {"url": path}

    def cat_file(self, path):
        raise RuntimeError(f"refused: {self.storage_options}")

    def pipe_file(self, path, value):
        super().pipe_file(path, value[:1])
        raise ConnectionError("cut off")


fsspec.register_implementation("broken", Broken, clobber=True)


@pytest.fixture
def sftp(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    with sftp_server(tmp_path) as server:
        yield server


@pytest.mark.parametrize("form", ["{folder}", "file://{folder}", "local://{folder}", "memory://{name}/dict/", "{sftp}"])
def test_every_kind_of_place_keeps_files(tmp_path, sftp, form):
    """A reader sees at once what another has written or removed."""
    location = form.format(folder=(tmp_path / "archive").as_posix(), name=uuid.uuid4().hex, sftp=sftp[0])
    writer = place_at(location)
    reader = place_at(location)
    assert (reader.names(), reader.folders()) == ([], [])
    (tmp_path / "file").write_bytes(b"copied")
    writer.sub("part").write("a", b"written")
    writer.sub("part").write("b", tmp_path / "file")
    assert (reader.sizes(), reader.folders()) == ({"part/a": 7, "part/b": 6}, ["part"])
    with reader.sub("part").local("b") as path:
        assert (reader.read("part/a"), path.read_bytes()) == (b"written", b"copied")
    assert reader.written_at("part/a") <= reader.written_at("part/b")
    for _ in range(2):
        writer.remove("part/a")
    assert reader.sub("part").names() == ["b"]
    with pytest.raises(FileNotFoundError):
        reader.read("part/a")


def test_an_error_of_a_driver_always_has_a_message(monkeypatch):
    """paramiko's timeouts have none."""
    monkeypatch.setattr(MemoryFileSystem, "ls", Mock(side_effect=TimeoutError))
    with pytest.raises(OSError, match="TimeoutError"):
        place_at("memory://dict").names()


def test_a_failed_upload_leaves_no_file():
    """Otherwise each retry would take more of the storage."""
    place = place_at(f"broken://{uuid.uuid4().hex}")
    with pytest.raises(OSError, match="cut off"):
        place.write(SEGMENT, b"entries")
    assert place.names() == []


def test_half_a_file_is_not_taken_for_a_segment(monkeypatch):
    """It stays if it can't be removed either. The error is still that of the upload."""
    monkeypatch.setattr(Broken, "rm_file", Mock(side_effect=PermissionError))
    place = place_at(f"broken://{uuid.uuid4().hex}")
    with pytest.raises(OSError, match="cut off"):
        place.write(SEGMENT, b"entries")
    assert len(place.names()) == 1 and not any(listing(place.names()))


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("s3://key:se%2Fcr+et@bucket/dict/", "s3://bucket/dict"),
        ("sftp://me:p@ss%3Fw%23rd@host:22/dict", "sftp://host:22/dict"),
        ("https://token@host/dict", "https://host/dict"),
        ("az://container/dict?sas_token=secret&anon=false", "az://container/dict"),
        ("s3://bucket/me@work", "s3://bucket/me@work"),
    ],
)
def test_a_url_is_shown_without_credentials(url, expected):
    assert shown(url) == expected


def test_a_driver_cannot_reveal_credentials():
    """Neither an error nor its traceback has the password or an option of the URL, which the driver does get."""
    url = "broken://me:hunter%402@host/dict?token=sesame&anon=false"
    with pytest.raises(OSError, match=r"refused: .*me:\*\*\*@host.*'token': '\*\*\*', 'anon': False") as caught:
        place_at(url).read("a")
    told = "".join(traceback.format_exception(caught.value)) + str(place_at(url)) + repr(place_at(url))
    assert "hunter" not in told and "sesame" not in told


AT_EXIT = """
import asyncio, atexit, fsspec, fsspec.asyn
from replidict.storage.archive.urls import place_at

class LooksUp(fsspec.asyn.AsyncFileSystem):
    async def _cat_file(self, path):
        await asyncio.get_running_loop().getaddrinfo("127.0.0.1", 80)
        return b"found"

fsspec.register_implementation("lookup", LooksUp)
place = place_at("lookup://bucket")
place.read("a")
atexit.register(lambda: print(place.read("a").decode()))
"""


@pytest.mark.slow
def test_a_driver_can_connect_while_the_program_exits():
    """That is when a dict that was left open makes its last upload."""
    assert run_script(AT_EXIT).stdout == "found\n"


@pytest.mark.parametrize("missing", ["fsspec", "driver"])
def test_a_missing_package_is_named(monkeypatch, missing):
    if missing == "fsspec":
        monkeypatch.setitem(sys.modules, "fsspec", None)
    monkeypatch.setitem(sys.modules, "gcsfs", None)
    with pytest.raises(StorageError, match=r"^gs://bucket/dict needs .*pip install fsspec gcsfs$"):
        place_at("gs://bucket/dict?token=secret")


def test_a_protocol_may_have_an_underscore():
    """fsspec's own `arrow_hdfs` has one. The URL is split like any other, so its credentials are not shown."""

    class Store(MemoryFileSystem):
        @classmethod
        def _strip_protocol(cls, path):
            return super()._strip_protocol(path.rpartition("@")[2].removeprefix("my_store://"))

    fsspec.register_implementation("my_store", Store, clobber=True)
    folder = uuid.uuid4().hex
    place = place_at(f"my_store://me:hunter2@/{folder}/dict", for_uploads=True)
    place.write(SEGMENT, b"data")
    assert (place.read(SEGMENT), str(place)) == (b"data", f"my_store:///{folder}/dict")


def test_a_recent_s3fs_is_advised(monkeypatch):
    """Beside boto3, an installer may otherwise choose a release that uploads nothing."""
    monkeypatch.setitem(sys.modules, "fsspec", None)
    with pytest.raises(StorageError, match=r'pip install fsspec "s3fs>=2025\.3"$'):
        place_at("s3://bucket/dict")


@pytest.mark.parametrize(
    "archive",
    ["", 1, b"folder", "s3://", "s3:/me:hunter2@bucket", "cache::s3://bucket", "s4://me:hunter2@bucket", "node/a"],
)
def test_a_wrong_location_is_refused(tmp_path, monkeypatch, archive):
    """That includes a URL that `Path` has mangled, and a folder in the node's own directory."""
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match=r"archive|protocol") as caught:
        upload_location(archive, "node")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("sftp://me@127.0.0.1/dict#2", "cut off at # or &"),
        ("sftp://me@127.0.0.1/dict&password=sesame", "put . before the first option"),
        ("memory://dict?token=sesame&token=b", "token= is repeated"),
        ("memory://dict?token=sesame+b", "write %2B"),
        ("sftp://me:a@127.0.0.1/dict?password=sesame", "password= is also given"),
        ("file://vault/dict", "not on a host"),
        ("file:///dict?token=sesame", "takes no options"),
        *((f"sftp://me:sesame{each}b@127.0.0.1/dict", "ambiguous") for each in ["/", "?", "#", "[", "[a]", "\t"]),
        ("sftp://me@127.0.0.1/dict?password=sesame@b", "ambiguous"),
        ("memory://dict\n", "ambiguous"),
    ],
)
def test_a_mistake_in_a_url_is_refused(url, why):
    """So is a URL that `urlsplit` reads differently than earlier releases did. The error shows no credentials."""
    for call in (lambda: place_at(url), lambda: upload_location(url, "node")):
        with pytest.raises(ValueError, match=why) as caught:
            call()
        assert "sesame" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("ftp://me:sesame@127.0.0.1/dict", "FTP hides errors"),
        ("memory://dict&anon=true", "put . before the first option"),
        ("file://vault/dict", "not on a host"),
    ],
)
def test_some_places_can_only_be_read(tmp_path, monkeypatch, url, why):
    """An earlier release may have uploaded there."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "vault" / "dict").mkdir(parents=True)
    with pytest.raises(ValueError, match=why) as caught:
        upload_location(url, "node")
    assert "sesame" not in str(caught.value)
    assert str(place_at(url)).endswith("dict")


def test_nothing_is_uploaded_to_a_server_whose_key_cannot_be_saved(sftp, tmp_path, monkeypatch):
    """Any key would be trusted after a restart. What the server already has can be read."""
    url, sessions = sftp
    with ReplicatedDict(tmp_path / "old", archive=url) as d:
        d["k"] = 1
    monkeypatch.setenv("HOME", str(tmp_path / "missing"))
    monkeypatch.setattr("replidict.storage.archive.host_keys._unsaved", {})
    assert Archive(url).at() == {"k": 1}
    earlier = len(sessions)
    with pytest.raises(StorageError, match=r"can't be saved.*Add this line"):
        ReplicatedDict(tmp_path / "new", archive=url)
    assert not any(each.auth_handler and each.auth_handler.auth_username for each in sessions[earlier:])


def test_numbers_in_a_url_are_numbers_unless_they_are_credentials():
    """What is not secret stays in the URL that a node notes in its directory."""
    url = "broken://host/dict?timeout=2.5&block_size=4096&anon=False&password=123456"
    with pytest.raises(OSError, match=r"'timeout': 2.5, 'block_size': 4096, 'anon': False, 'password': '\*\*\*'"):
        place_at(url).read("a")
    assert without_credentials(url) == url.removesuffix("&password=123456")


@pytest.mark.slow
def test_sftp_connects_again_and_leaves_no_connection_open(sftp, tmp_path):
    """An SFTP archive reconnects after the server has ended its connection. A failed write, a wrong password and a
    changed host key raise `OSError`, and no connection is left open."""
    url, sessions = sftp
    place = place_at(url)
    place.write("a", b"1")
    assert (tmp_path / "dict").stat().st_mode & 0o077 == 0

    # The server ends the connection.
    sessions[0].close()
    wait_until(lambda: not place._system._opened[0].is_connected(), "the client has noticed")
    assert place.read("a") == b"1"

    # A file can't replace a folder.
    with pytest.raises(OSError):
        place.sub("folder").write("a", b"2")
        place.write("folder", b"2")
    with pytest.raises(OSError, match="Authentication"):
        place_at(url.replace("word", "")).names()  # a wrong password

    # known_hosts lists another key for the server.
    key = paramiko.ECDSAKey.generate()
    (tmp_path / ".ssh/known_hosts").write_text(f"[127.0.0.1]:{urlsplit(url).port} {key.get_name()} {key.get_base64()}")
    with pytest.raises(OSError, match="has changed"):
        place.names()
    wait_until(lambda: not any(each.is_active() for each in sessions), "all connections are closed")


@pytest.mark.slow
@pytest.mark.parametrize(("home", "remedy"), [(".", "ssh-keygen -R"), ("missing", "restart this process")])
def test_a_changed_host_key_is_refused(tmp_path, monkeypatch, home, remedy):
    """An SFTP server's first host key is trusted, and a different one is refused before any login. If the key can't be
    saved, because the home directory is missing, the process remembers it."""
    monkeypatch.setenv("HOME", str(tmp_path / home))
    monkeypatch.setattr("replidict.storage.archive.host_keys._unsaved", {})
    with sftp_server(tmp_path) as (url, _):
        place_at(url).write("file", b"1")
        assert place_at(url).read("file") == b"1"
    # A new server on the same port has another key.
    with sftp_server(tmp_path, urlsplit(url).port) as (_, sessions):
        with pytest.raises(OSError, match=f"host key .* has changed.*{remedy}"):
            place_at(url).read("file")
        assert not any(each.auth_handler and each.auth_handler.auth_username for each in sessions)


def test_a_host_key_is_appended_to_known_hosts(sftp, tmp_path):
    """A new host key is appended to known_hosts, even if that file lacks a final newline. With
    `host_key_policy=reject`, the host is accepted only once it is listed."""
    url, _ = sftp
    known_hosts = tmp_path / ".ssh" / "known_hosts"
    known_hosts.parent.mkdir()
    known_hosts.write_text("# a comment")
    strict = place_at(f"{url}&host_key_policy=reject")
    with pytest.raises(OSError, match="not found in known_hosts"):
        strict.folders()
    assert place_at(url).folders() == strict.folders() == []
    assert known_hosts.read_text().startswith("# a comment\n[127.0.0.1]:")
