"""An error of the file system is never taken for an absent file."""

import errno
import os

import pytest

from replidict import ReplicatedDict, StorageError


def test_a_database_that_cannot_be_examined_is_not_replaced(tmp_path, monkeypatch):
    """While the disk answers with errors, the node doesn't open. Afterwards, it has its data."""
    with ReplicatedDict(tmp_path) as d:
        d["price"] = 100
    real_stat = os.stat

    def stat(path, **arguments):
        if str(path).startswith(f"{tmp_path}{os.sep}"):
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
