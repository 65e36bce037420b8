"""A location that looks remote is refused, and never becomes a local path."""

import sys
from importlib import import_module
from pathlib import Path

import pytest
from click.testing import CliRunner

from replidict import Archive, ReplicatedDict
from replidict.cli.main import main
from replidict.runtime.paths import refuse_remote_directory, refuse_remote_file
from tests.support.clusters import QUICK, free_addresses

REMOTE = "me@vault:dict"

has_colons = pytest.mark.skipif(sys.platform == "win32", reason="a file name can't have a colon")


@pytest.mark.parametrize(
    "location",
    [
        "sesame@vault:/srv", "sftp:me@vault:/srv", "me:sesame@vault:/srv", "s3:bucket", "s3:/bucket", "vault:",
        "10.0.0.12:22/srv", "me@[::1]:srv", ":s3:bucket", " s3:bucket", Path("s3://me:sesame@bucket"),
        "s3:123456789012-backups",
    ],
)  # fmt: skip
def test_the_forms_of_other_tools_look_remote(location):
    """A path in the remote syntax of tools such as scp or rclone is refused. The error shows no credentials."""
    with pytest.raises(ValueError, match="looks remote") as refused:
        refuse_remote_file(location)
    assert "sesame" not in str(refused.value)


def test_the_advice_mentions_the_existing_data():
    """The error about a remote-looking directory says to move the existing data, which a program may have stored at
    that local path."""
    with pytest.raises(ValueError, match="move the existing data"):
        refuse_remote_directory("me@vault:dict")


def test_a_number_that_is_too_long_for_a_port_looks_remote():
    """ "s3:123456789012/dict" is refused: the number is too long for a port, so this is a bucket, not a directory
    that is named after a node's address."""
    with pytest.raises(ValueError, match="looks remote"):
        refuse_remote_directory("s3:123456789012/dict")


def test_local_paths_do_not_look_remote():
    """Local paths with a colon or an "@" are accepted. That includes Windows drives, times, and names that contain a
    node's address."""
    paths = [r"C:\dict", "C:/dict", "C:dict", "./s3:b", "/s3:b", "a/b:c", "me@work", "at-2026-12-30T14:05:00"]
    names = ["10.0.0.1:7400.replidict", "[::1]:7400", "backup-localhost:7400.db", "vault:7400_a", "at-9:05.db"]
    assert not any(map(refuse_remote_file, [*paths, *names]))
    assert not any(map(refuse_remote_directory, [*names, "10.0.0.1:7400/data"]))


@pytest.mark.parametrize(
    "call",
    [
        lambda d: ReplicatedDict(REMOTE),
        lambda d: ReplicatedDict("node", archive=REMOTE),
        lambda d: ReplicatedDict.restore("backup", REMOTE),
        lambda d: ReplicatedDict.restore(REMOTE, "node"),
        lambda d: Archive(REMOTE),
        pytest.param(
            lambda d: import_module("replidict.contrib.cachelib").ReplidictCache(path=REMOTE), marks=pytest.mark.slow
        ),
        lambda d: d.backup(REMOTE),
    ],
)
def test_every_call_refuses_before_it_writes(d, tmp_path_factory, monkeypatch, call):
    """Every call that takes a path refuses a remote-looking one before it creates any file."""
    monkeypatch.chdir(tmp_path_factory.mktemp("working"))
    with pytest.raises(ValueError, match="looks remote"):
        call(d)
    assert not [*Path().iterdir()]


@has_colons
def test_what_is_stored_at_such_a_path_can_still_be_read(tmp_path, monkeypatch):
    """A dict or an archive that an earlier release has put there opens. Nothing more is uploaded to that archive."""
    monkeypatch.chdir(tmp_path)
    with ReplicatedDict(tmp_path / REMOTE, archive=tmp_path / "vault:archive") as d:
        d["k"] = 1
    with ReplicatedDict(REMOTE) as d:
        assert d["k"] == Archive("vault:archive").at()["k"] == 1
    with pytest.raises(ValueError, match="looks remote"):
        ReplicatedDict(REMOTE, archive="vault:archive")


def test_a_command_refuses_such_a_target(tmp_path, monkeypatch):
    """`backup`, `export` and `restore` fail, and create nothing."""
    monkeypatch.chdir(tmp_path)
    address = free_addresses(1)[0]
    with ReplicatedDict("d", address=address, options=QUICK, timeout=120) as d:
        d.backup("backup")
        node = [f"--node={address}", "--timeout=120"]
        for *command, target in [
            ("backup", *node, "vault:backup"),
            ("export", *node, "--sqlite", "vault:export"),
            ("restore", "backup", "vault:node"),
        ]:
            done = CliRunner().invoke(main, [*command, target])
            assert done.exit_code == 2 and "looks remote" in done.stderr and not Path(target).exists()
