"""Durations, paths and permissions that only Windows has trouble with. `make windows` runs these tests, too."""

import ctypes
import re
import sys

import pytest

from replidict import ReplicatedDict
from replidict.contrib.settings import settings_of
from replidict.runtime.operating_system import open_secret
from replidict.storage.archive.urls import place_at
from replidict.testing.cluster import free_addresses
from replidict.transport import loopback
from tests.support.share import open_shared

YEAR = 365 * 86_400


@pytest.mark.slow
def test_durations_may_exceed_the_systems_longest_wait(tmp_path):
    """Timeouts and delays of a year work, although Windows can't wait for more than 49 days, or 24 on a socket."""
    (address,) = free_addresses(1)
    with (
        open_shared(tmp_path, address=address, timeout=YEAR) as shared,
        ReplicatedDict.connect(address, timeout=YEAR) as connected,
    ):
        for d in (shared, connected):
            d.submit("key", 1).result(YEAR)
            d.queue("jobs").put("later", delay=YEAR)
            assert d.lock(f"lock of {id(d)}").acquire(timeout=YEAR)
            assert d.get("key", linearizable=True) == 1


def test_a_url_may_have_a_drive(tmp_path):
    """`replidict:///C:/folder` and `file:///C:/folder` name that folder."""
    assert settings_of(tmp_path.as_uri().replace("file:", "replidict:"), {})["path"] == tmp_path.as_posix()
    assert place_at(tmp_path.as_uri()).path == tmp_path


@pytest.mark.skipif(sys.platform != "win32", reason="only Windows has such paths")
def test_a_path_may_begin_with_a_host(tmp_path):
    """A dict and its backup work with Windows's prefix for long paths. As with a network share, the URI of such a path
    has a host, which SQLite refuses.
    """
    with ReplicatedDict(rf"\\?\{tmp_path}\d") as d:
        d["key"] = 1
        assert d.backup(rf"\\?\{tmp_path}\backup.db").keys == 1


def permitted(path):
    """Return the users and groups to which Windows grants any access to a file."""
    security = ctypes.WinDLL("advapi32")
    found = ctypes.create_string_buffer(4096)
    assert security.GetFileSecurityW(str(path), 4, found, len(found), ctypes.byref(ctypes.c_uint32()))
    rules = ctypes.c_wchar_p()
    assert security.ConvertSecurityDescriptorToStringSecurityDescriptorW(found, 1, 4, ctypes.byref(rules), None)
    return set(re.findall(r"\(A;[^)]*;([^;)]+)\)", rules.value))


@pytest.mark.skipif(sys.platform != "win32", reason="other systems obey the file's mode")
@pytest.mark.parametrize("was_copied", [False, True])
def test_other_users_cannot_read_the_key(tmp_path, was_copied):
    """Apart from the system, the administrators and the file's owner, only one user has access."""
    if was_copied:
        (tmp_path / loopback.NAME).touch()
    with open_shared(tmp_path):
        assert len(permitted(tmp_path / loopback.NAME) - {"SY", "BA", "OW", "S-1-3-4"}) == 1


@pytest.mark.skipif(sys.platform != "win32", reason="other systems obey the file's mode")
def test_a_file_whose_permissions_cannot_be_changed_is_replaced(tmp_path, monkeypatch):
    """If an existing key file's permissions can't be changed, `open_secret` replaces the file instead of writing the
    key into it.
    """
    load = ctypes.WinDLL

    def load_refusing(name, **options):
        library = load(name, **options)
        library.SetFileSecurityW = lambda *arguments: 0
        return library

    monkeypatch.setattr(ctypes, "WinDLL", load_refusing)
    copied = tmp_path / "copied"
    copied.touch()
    (tmp_path / loopback.NAME).hardlink_to(copied)
    with open_secret(tmp_path / loopback.NAME) as file:
        file.write(b"key")
    assert copied.read_bytes() == b""
