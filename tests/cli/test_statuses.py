"""The exit status is 0 only if all work was done, and never says that nothing has changed if something may have."""

import errno
import shlex
from unittest.mock import Mock

import click
import pytest

from replidict import ReplicatedDict
from replidict.cli.output import errors_as_messages
from replidict.client.rpc import Client
from replidict.errors import NotCommitted, ReadTimeout
from replidict.messages import client_messages as msg
from tests.support.clusters import cluster, without_a_quorum
from tests.support.command import run


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node with a key, a job, a quota and a token. The working directory is empty."""
    with cluster(tmp_path / "node", 1, timeout=30) as (found,):
        found["k"] = 1
        found.queue("q/").put("job")
        found.set_quota("a/", "1MiB")
        found.create_token("t", write=["a/"])
        (tmp_path / "work").mkdir()
        monkeypatch.chdir(tmp_path / "work")
        yield found


CHANGES_THROUGH_A_DICT = [
    ("quota set b/ 1MiB", "set_quota"),
    ("quota remove a/", "set_quota"),
    ("token update t --write b/", "update_token"),
]


@pytest.mark.parametrize(("line", "method"), CHANGES_THROUGH_A_DICT)
def test_ctrl_c_during_a_change(node, monkeypatch, line, method):
    """The status is 4, not 130."""
    monkeypatch.setattr(ReplicatedDict, method, Mock(side_effect=KeyboardInterrupt))
    done = run(node, *line.split())
    assert done.exit_code == 4 and "may still take effect" in done.stderr


@pytest.mark.parametrize("failure", [KeyboardInterrupt(), OSError(errno.ENOSPC, "full")], ids=["Ctrl-C", "full disk"])
@pytest.mark.parametrize(
    "line",
    [
        "set k 2 --json", "increment k", "delete k --json", "delete --prefix q/", "jobs q/ --cancel 1",
        "quota set b/ 1MiB", "quota remove a/ --json", "token create u --read a/", "token update t --write b/",
        "token revoke t --json", "break-lock job 1 --json", "backup file", "export --sqlite file",
    ],
)  # fmt: skip
@pytest.mark.slow
def test_a_failure_while_the_result_of_a_change_is_printed(node, monkeypatch, line, failure):
    """The status is 4."""
    echo = click.echo
    monkeypatch.setattr(click, "echo", lambda *a, err=False: echo(*a, err=True) if err else Mock(side_effect=failure)())
    assert run(node, *line.split()).exit_code == 4


def test_a_read_that_fails_after_a_change(node, monkeypatch):
    """`token update` reads the token in order to print it. If that fails, the status is not that of a failed read."""
    monkeypatch.setattr(ReplicatedDict, "tokens", Mock(side_effect=ReadTimeout("no majority")))
    done = run(node, "token", "update", "t", "--write", "b/")
    assert done.exit_code == 4 and "no majority. The answer is lost" in done.stderr


@pytest.mark.slow
def test_a_benchmark_that_leaves_its_keys(node, monkeypatch):
    """If `bench` can't delete its keys, the status is not 3, and the error says how to delete them."""
    before = node.snapshot()
    request = Client.request

    def refuse_deleting(client, kind, *arguments, **named):
        if kind is msg.DeleteRequest:
            raise NotCommitted("no leader")
        return request(client, kind, *arguments, **named)

    monkeypatch.setattr(Client, "request", refuse_deleting)
    done = run(node, "bench", "--seconds", "0.1", "--connections", "1")
    assert done.exit_code == 4 and node.snapshot() != before
    assert run(node, *shlex.split(done.stderr.split("`")[1])[1:]).exit_code == 0
    assert node.snapshot() == before


@pytest.mark.slow
def test_an_export_to_sqlite_in_an_outage(tmp_path):
    """The error names the outage, not the file."""
    with without_a_quorum(tmp_path) as alone:
        done = run(alone, "export", "--timeout", "0.3", "--sqlite", tmp_path / "out.db")
    assert done.exit_code == 6 and "out.db" not in done.stderr and not (tmp_path / "out.db").exists()


def test_standard_output_is_not_blamed_for_other_files():
    """A temporary file, for instance, has no name."""
    with pytest.raises(click.ClickException) as caught, errors_as_messages():
        raise OSError(errno.ENOSPC, "No space left on device")
    assert caught.value.message == "No space left on device"
