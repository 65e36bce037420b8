"""In every path that a user gives, `~` is the home directory, unless data is already in a folder of that name."""

import os
from pathlib import Path

import click
import pytest

from replidict import TLS, ReplicatedDict
from replidict.cli.main import main
from replidict.cli.options import PATH
from replidict.contrib.opened import completed
from replidict.runtime.paths import expand_home
from tests.support.clusters import QUICK, free_addresses
from tests.support.command import stdout_of


@pytest.fixture
def home(tmp_path, monkeypatch):
    """An empty home directory. The working directory is another empty one."""
    for name in ("home", "working"):
        (tmp_path / name).mkdir()
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "working")
    return tmp_path / "home"


@pytest.mark.parametrize("share", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_api(home, share):
    """The API expands `~` in the paths of directories, backups and certificates, and creates nothing in the working
    directory.
    """
    with ReplicatedDict("~/app", share=share, options=QUICK, timeout=60) as d:
        d["k"] = 1
        assert d.backup(Path("~/backup")).path == home / "backup"
        if share:
            ReplicatedDict.attach("~/app").close()
    ReplicatedDict.restore("~/backup", "~/restored")
    assert sorted(os.listdir(home)) == ["app", "backup", "restored"]
    assert TLS(cert="~/cert", key="~/key", ca=Path("~/ca")).ca == str(home / "ca")
    assert completed("~/app", {}).place == str(home.resolve() / "app")  # as adapters open it
    assert not os.listdir()


@pytest.mark.slow
def test_the_command(home):
    """The command expands `~` itself, in every parameter that is a path."""
    (address,) = free_addresses(1)
    (home / "secret").write_text("known to no other user")
    (home / "settings.json").write_text('{"k": 1}')
    with ReplicatedDict(home / "app", address=address, secret="known to no other user", options=QUICK) as d:
        stdout_of(address, "import", "~/settings.json", "--secret-file=~/secret")
        stdout_of(address, "backup", "~/backup", REPLIDICT_SECRET_FILE="~/secret")
        assert d["k"] == 1
    stdout_of(address, "restore", "~/backup", "~/restored")
    stdout_of(address, "inspect", "~/restored")
    assert not os.listdir()
    # No parameter uses one of click's own path types, which would not expand it.
    types = {type(each.type) for command in main.commands.values() for each in command.params}
    assert {each for each in types if issubclass(each, click.Path | click.File)} == {type(PATH)}


def test_a_node_in_a_folder_named_tilde_is_still_used(home, caplog):
    """If a folder named `~` already holds the node, as earlier releases created it, that folder is still used, and its
    location is logged. Other paths are expanded as usual.
    """
    with ReplicatedDict("./~/app", options=QUICK) as d:
        d["k"] = 1
    with ReplicatedDict("~/app", options=QUICK) as d:
        assert d["k"] == 1
    assert f"~/app is taken as {Path.cwd() / '~' / 'app'}" in caplog.text
    assert expand_home("~/other") == home / "other"
    assert not os.listdir(home)


@pytest.mark.parametrize("path", ["./~/app", "app/~", "~no-such-user/app"])
def test_other_tildes_are_ordinary_characters(home, path):
    """A `~` that a shell would not expand stays an ordinary character, even if `expand_home` is applied twice."""
    assert expand_home(expand_home(path)).absolute() == Path.cwd() / path


def test_an_unknown_home_directory_is_an_error(home, monkeypatch):
    """A user without a home directory, as in some containers, does not get a folder named `~`."""
    monkeypatch.setattr(os.path, "expanduser", lambda path: path)
    with pytest.raises(ValueError, match="no home directory"):
        ReplicatedDict("~/app")
