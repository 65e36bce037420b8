"""`--node` with a directory, or with the URL of an adapter."""

import json
import subprocess
import sys

import click
import pytest

from replidict import Options, ReplicatedDict
from replidict.cli.local_node import LocalNode
from replidict.errors import InUseError
from replidict.fsm.values.codec import encode, encode_key
from replidict.messages.client_messages import GetRequest
from replidict.node.lifecycle import node_runner, opening
from replidict.storage import last_run
from replidict.storage.directory import Directory, level_of
from tests.support.clusters import free_addresses
from tests.support.command import run, stdout_of
from tests.support.wire import SECRET


@pytest.fixture
def stopped(tmp_path):
    """The directory of a dict that nobody has open."""
    with ReplicatedDict(tmp_path / "d", options=Options(max_feature_level=8)) as d:
        d["k"] = "v"
    return tmp_path / "d"


@pytest.mark.slow
def test_commands_reach_a_shared_node_without_an_address(tmp_path, caplog):
    """Commands reach a shared node that has no address through its `replidict://` URL. They ignore the URL's adapter
    settings, and cause no warning about the node's options."""
    url = f"replidict://{tmp_path}/d?prefix=shop/&max_bytes=1MiB"
    with ReplicatedDict(tmp_path / "d", share=True, options=Options(durability="process")) as d:
        d.queue("mail/").put("welcome")
        stdout_of(url, "set", "k", "v")
        assert d.get("k", linearizable=True) == "v"
        assert "welcome" in stdout_of(url, "jobs", "mail/")
        assert "10.0 MiB" in stdout_of(url, "quota", "set", "mail/", "10MiB")
        assert "2 keys" in stdout_of(url, "backup", tmp_path / "backup")
        assert json.loads(stdout_of(url, "clients", "--json"))["clients"][0]["writes"] == 1
        reverted = run(url, "revert", url, "--at", "1")
        assert "1 deleted" in reverted.stdout and "REPLIDICT_NODE" not in reverted.stderr
    assert "runs with" not in caplog.text


@pytest.mark.slow
def test_a_command_keeps_the_node_of_a_program_running(tmp_path):
    """A command that uses a program's shared node can go on after the program has closed its dict."""
    with ReplicatedDict(tmp_path, share=True, timeout=60) as d, click.Context(click.Command("get")):
        d["k"] = "v"
        with LocalNode(str(tmp_path), {}).connect(60, quiet=True) as client:
            d.close()
            assert client.request(GetRequest, encode_key("k"), linearizable=True).value == encode("v")


@pytest.mark.slow
def test_a_stopped_node_runs_only_for_the_command(stopped, monkeypatch):
    """A command can write to a dict that nobody has open. The dict keeps its feature level, so that a rollback stays
    possible."""
    monkeypatch.chdir(stopped.parent)
    stdout_of("d", "set", "k", "new")
    assert level_of(stopped) == 8
    with ReplicatedDict(stopped) as d:
        assert d["k"] == "new"


@pytest.mark.slow
def test_a_program_replaces_the_node_of_a_command(stopped):
    """If a program opens a shared dict while commands run its node, the program's options take effect. A running
    `watch` command continues without a gap."""
    words = [sys.executable, "-m", "replidict", "watch", "--after", "1", "--node", stopped, "--timeout", "1m"]
    with (
        LocalNode(str(stopped), {}).open(60) as command_dict,
        command_dict.lock("report", ttl=60),
        subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as watch,
    ):
        try:
            command_dict["k"] = "before"
            assert watch.stdout.readline() == "2 set k before\n"
            with ReplicatedDict(stopped, share=True, options=Options(max_value_bytes=100), timeout=60) as d:
                d["k"] = "after"
                assert watch.stdout.readline() == "3 set k after\n"
                assert "max_value_bytes=100" in run(str(stopped), "set", "k", "x" * 200).stderr
        finally:
            watch.kill()


@pytest.mark.slow
def test_a_program_without_share_replaces_it_too(stopped):
    """A program without `share=True` can open a directory whose node a command is running. A second program is still
    refused."""
    with LocalNode(str(stopped), {}).open(60) as command_dict:
        command_dict["k"] = "before"
        with ReplicatedDict(stopped) as d:
            assert d["k"] == "before"
            with pytest.raises(InUseError):
                ReplicatedDict(stopped)


def test_a_program_waits_for_a_provisional_node_that_cannot_answer_yet(stopped, monkeypatch):
    """A program that finds the directory locked by a command's provisional node keeps asking until the lock is
    released. Such a node may still be loading the dict, or about to stop."""
    loading = Directory(stopped)
    loading.lock.set_provisional(True)
    asked = []

    def ask(*_):
        asked.append(True)
        if len(asked) == 3:
            loading.close()  # releases the lock
        return b"", []  # no answer

    monkeypatch.setattr(opening, "ask_holder", ask)
    node_runner.lock_directory(stopped).close()
    assert len(asked) == 3


@pytest.mark.slow
def test_a_stopped_node_keeps_the_limits_of_its_program(tmp_path, monkeypatch):
    """When a command runs the node of a stopped dict, it uses the limits last set by the dict's program, even after a
    reboot. A URL overrides them, but only for its own command."""
    path = tmp_path / "d"

    # Without a boot id, each run looks like the first one after a reboot.
    monkeypatch.setattr("replidict.node.lifecycle.node_runner.boot_id", lambda: None)
    with ReplicatedDict(path, options=Options(max_dict_bytes=100_000, max_value_bytes=5 << 20, snapshot_retain=0)) as d:
        d["k"] = "v"

    # 4.5 MiB fit only with the URL's `max_dict_bytes` and the program's `max_value_bytes`.
    stdout_of(f"replidict://{path}?max_dict_bytes=10MB", "set", "large", given=b"x" * (9 << 19))
    assert "is full" in run(str(path), "set", "more", "x" * 1000).stderr
    assert not list(path.glob("snapshots/*")) + list(path.glob("history/*"))


@pytest.mark.slow
def test_the_size_limit_of_an_earlier_release_is_kept(tmp_path):
    """A command respects a stopped dict's size limit even if that is recorded only in the database, as earlier releases
    did."""
    with ReplicatedDict(tmp_path, options=Options(max_dict_bytes=100_000)) as d:
        d["k"] = "v"
    (tmp_path / last_run.NAME).unlink()
    assert "is full" in run(str(tmp_path), "set", "large", "x" * 200_000).stderr


class _Reversed:
    def encode(self, value):
        return value.encode()[::-1]

    def decode(self, data):
        return data[::-1].decode()


@pytest.mark.slow
def test_a_program_converts_the_values_of_its_codec(tmp_path):
    """`get` on a shared dict's directory shows a value that was written with a custom codec. The program decodes it,
    because the node process doesn't have the codec."""
    with ReplicatedDict(tmp_path / "d", share=True, codec=_Reversed()) as d:
        d["k"] = "value"
        assert stdout_of(str(tmp_path / "d"), "get", "k").strip() == "value"


@pytest.mark.slow
@pytest.mark.parametrize("share", [True, False])
def test_a_member_is_reached_by_its_directory_or_url(tmp_path, share):
    """A command reaches a running cluster member by its directory or URL, and needs credentials unless the member is
    shared. A URL's credentials override the environment, and a token keeps its limits."""
    (address,) = free_addresses(1)
    path = str(tmp_path / "d")
    secret = tmp_path / "secret"
    secret.write_text(SECRET)
    with ReplicatedDict(path, address=address, secret=SECRET, share=share) as d:
        token = d.create_token("reader", read=[""])
        assert run(path, "keys").exit_code == (0 if share else 7)
        assert "may not write" in run(path, "set", "k", "v", REPLIDICT_TOKEN=token).stderr
        for url in (f"replidict://{path}?address={address}", f"replidict://?connect={address}"):
            stdout_of(f"{url}&secret_file={secret}", "set", "k", "v", REPLIDICT_TOKEN=token)

    # When the member has stopped, the command fails, even if another node has taken its address.
    assert run(path, "keys").exit_code == 6
    with ReplicatedDict(tmp_path / "other", address=address):
        assert "another one has its address" in run(path, "set", "k", "v").stderr


@pytest.mark.parametrize("form", ["{}", "{}/missing", "replidict://{}/missing"])
def test_no_dict_is_created(tmp_path, form):
    """A command that is given a path without a dict fails and creates nothing, so that a typo doesn't look like an
    empty dict."""
    for command in ("keys", "usage"):
        done = run(form.format(tmp_path), command)
        assert done.exit_code == 6 and "there is no dict in" in done.stderr
    assert not list(tmp_path.iterdir())


def test_a_node_that_cannot_be_reached_is_explained(stopped, monkeypatch):
    """If a program has the directory open without `share=True`, or the directory belongs to another user, a command
    fails and says what to do."""
    with ReplicatedDict(stopped):
        done = run(str(stopped), "keys", "--timeout", "100ms")
        assert done.exit_code == 6 and "give share=True there" in done.stderr
        done = run(str(stopped), "watch", "--timeout", "100ms")
        assert done.exit_code == 6 and "a program has opened" in done.stderr and "share=True" in done.stderr
    monkeypatch.setattr("replidict.cli.local_node.user_id", lambda: -1)
    done = run(str(stopped), "keys")
    assert done.exit_code == 7 and "sudo -u" in done.stderr


@pytest.mark.slow
def test_revert_notices_that_the_directory_has_another_dict(stopped, tmp_path):
    """`revert` refuses to write one dict's history into another dict, although all dicts without an address have the
    same cluster id. Its messages name the target."""
    with ReplicatedDict(tmp_path / "shop", share=True) as shop:
        shop["order"] = "paid"
        done = run(str(stopped), "revert", stopped, "--at", "1", "--node", tmp_path / "shop")
        assert shop.get("order", linearizable=True) == "paid"
    assert done.exit_code == 1 and f"another cluster than the node {tmp_path / 'shop'}," in done.stderr
    assert f"through {tmp_path / 'shop'}\n" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("url", ["replidict:d", "replidict:./d?prefix=shop/"])
def test_a_url_may_have_a_relative_directory(stopped, monkeypatch, url):
    """`--node` accepts a `replidict:` URL with a relative path, as the adapters do."""
    monkeypatch.chdir(stopped.parent)
    assert stdout_of(url, "get", "k").strip() == "v"


def test_a_command_warns_once_of_a_repeated_option(tmp_path):
    """A command prints one warning for an option that it ignores."""
    done = run(f"replidict://{tmp_path}", "keys", "--limit", "1", "--limit", "2")
    [warning] = [line for line in done.stderr.splitlines() if line.startswith("Warning: ")]
    assert "--limit is given 2 times" in warning


@pytest.mark.parametrize(
    "words",
    [
        ("revert", "data", "--at", "1", "--prefix", "a/", "--prefix=b/"),
        ("jobs", "jobs/", "--cancel", "1", "--cancel", "2"),
        ("jobs", "jobs/", "--retry", "1", "--retry", "2"),
        ("set", "k", "v", "--fence", "a:1", "--fence", "b:1"),
    ],
    ids=" ".join,
)
def test_a_command_does_not_do_half_of_what_it_was_told(tmp_path, words):
    """If a repeated option says what to work on, the user means all of its values, so the last must not win."""
    done = run(f"replidict://{tmp_path}", *words)
    assert done.exit_code == 2 and "is given 2 times, but takes one value" in done.stderr


@pytest.mark.parametrize("form", ["redis://:{}@localhost/0", "replidct:///d?secret={}", "replidict:d?secret={}"])
def test_an_error_does_not_repeat_the_credentials_in_a_url(form):
    """An error about a URL doesn't contain the URL's password or secret, because it may end up in a log."""
    done = run(form.format("hunter2hunter2"), "keys")
    assert done.exit_code and "hunter2" not in done.stderr
