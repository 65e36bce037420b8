"""A location that looks remote never becomes a local path without a warning."""

import sys
from importlib import import_module
from pathlib import Path

import pytest
from click.testing import CliRunner

from replidict import Archive, ReplicatedDict
from replidict.cli.main import main
from replidict.runtime.paths import warn_of_remote_directory, warn_of_remote_file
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
    """A path in the remote syntax of tools such as scp or rclone gives a warning, which doesn't show any
    credentials."""
    with pytest.warns(UserWarning, match="looks remote") as warned:
        warn_of_remote_file(location)
    assert "sesame" not in str(warned[0].message)


def test_the_advice_mentions_the_existing_data():
    """The warning about a remote-looking directory says to move the existing data, which a program may have stored at
    that local path."""
    with pytest.warns(UserWarning, match="move the existing data"):
        warn_of_remote_directory("me@vault:dict")


def test_a_number_that_is_too_long_for_a_port_looks_remote():
    """ "s3:123456789012/dict" gives a warning: the number is too long for a port, so this is a bucket, not a directory
    that is named after a node's address."""
    with pytest.warns(UserWarning, match="looks remote"):
        warn_of_remote_directory("s3:123456789012/dict")


def test_local_paths_do_not_look_remote(recwarn):
    """Local paths with a colon or an "@" give no warning. That includes Windows drives, times, and names that contain a
    node's address."""
    for location in (r"C:\dict", "C:/dict", "C:dict", "./s3:b", "/s3:b", "a/b:c", "me@work", "at-2026-12-30T14:05:00"):
        warn_of_remote_file(location)
    for name in ("10.0.0.1:7400.replidict", "[::1]:7400", "backup-localhost:7400.db", "vault:7400_a", "at-9:05.db"):
        warn_of_remote_file(name)
        warn_of_remote_directory(name)
    warn_of_remote_directory("10.0.0.1:7400/data")
    assert not recwarn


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
def test_every_call_warns_before_it_writes(d, tmp_path_factory, monkeypatch, call):
    """Every call that takes a path warns about a remote-looking one before it creates any file. Warnings are errors in
    these tests, so nothing may be left behind."""
    monkeypatch.chdir(tmp_path_factory.mktemp("working"))
    with pytest.raises(UserWarning, match="looks remote"):
        call(d)
    assert not [*Path().iterdir()]


@has_colons
@pytest.mark.filterwarnings("always:.*looks remote")
def test_a_command_warns_and_goes_on(tmp_path, monkeypatch):
    """`backup`, `export` and `restore` warn once about a remote-looking target, and then use it as a local path, as
    existing scripts may expect."""
    monkeypatch.chdir(tmp_path)
    address = free_addresses(1)[0]
    with ReplicatedDict("d", address=address, options=QUICK, timeout=120) as d:
        d["k"] = 1
        node = [f"--node={address}", "--timeout=120"]
        for *command, target in [
            ("backup", *node, "vault:backup"),
            ("export", *node, "--sqlite", "vault:export"),
            ("restore", "./vault:backup", "vault:node"),
        ]:
            done = CliRunner().invoke(main, [*command, target])
            assert done.stderr.count("looks remote") == 1 and Path(target).exists()
