"""The commands `history`, `revert` and `restore --at`."""

import datetime as dt
import json
import time

import pytest
from click.testing import CliRunner

from replidict import ReplicatedDict
from replidict.command.main import main
from replidict.command.undo import _moment
from tests.support.clusters import QUICK, free_addresses


def run(*arguments):
    """Run the command without `--node`."""
    return CliRunner().invoke(main, [str(each) for each in arguments])


def test_one_command_undoes_a_wrong_clear(tmp_path):
    """After 30,000 writes, with no set-up, in the running cluster. Later writes to other keys stay."""
    with ReplicatedDict(tmp_path, address=free_addresses(1)[0], options=QUICK, timeout=120) as d:
        for future in [d.submit(f"users/{number % 10_000}", number) for number in range(30_000)]:
            future.result()
        users = dict(d.sub("users/"))
        d.sub("users/").clear()
        d["orders/1"] = "later"
        listed = run("history", tmp_path, "users/7")
        assert [line.split()[0::3] for line in listed.stdout.splitlines()[-2:]] == [
            ["20008", "set"],
            ["30001", "delete"],
        ]
        assert "--at 30000 is the state just before" in listed.stderr
        revert = ("revert", tmp_path, "--at", 30_000, "--prefix", "users/", "--timeout", 120)
        dry = run(*revert, "--dry-run").stdout
        assert dry.startswith("add     users/0\n") and len(d) == 1
        assert dry.endswith("9,980 more\nWould revert to revision 30000: 10,000 added, 0 changed, 0 deleted\n")
        assert run(*revert).stdout == "Reverted to revision 30000: 10,000 added, 0 changed, 0 deleted\n"
        d.barrier()
        assert dict(d.sub("users/")) == users and d["orders/1"] == "later"


def test_a_dict_without_a_network(tmp_path):
    """`revert` opens it, if no program has. `history` prints JSON, and `restore` goes back to a revision."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        d[1] = "right"
        d[1] = "wrong"
    done = json.loads(run("revert", tmp_path / "d", "--at", 1, "--json").stdout)
    assert done == {"revision": 1, "added": 0, "changed": 1, "deleted": 0, "dry_run": False}
    lines = run("history", tmp_path / "d", "-k", 1, "--json").stdout.splitlines()
    assert [json.loads(line)["value"] for line in lines] == ["right", "wrong", "right"]
    assert run("restore", tmp_path / "d", tmp_path / "new", "--at", 2).exit_code == 0
    with ReplicatedDict(tmp_path / "new", options=QUICK) as new:
        assert new[1] == "wrong"
    for arguments, status, message in [
        (("history", tmp_path / "d", "unknown"), 1, "no version of the key"),
        (("revert", tmp_path / "d", "--at", "3d ago"), 1, "It has the revisions 0 to 3"),
        (("revert", tmp_path / "d", "--at", "5ms ago"), 2, "neither a revision"),
        (("revert", tmp_path / "d", "--at", 1, "--prefix", ""), 2, "--prefix is empty"),
    ]:
        failed = run(*arguments)
        assert (failed.exit_code, message in failed.stderr) == (status, True), failed.output


@pytest.mark.parametrize(("text", "seconds"), [("10m ago", 600), ("2 hours ago", 7200), ("1.5d ago", 129_600)])
def test_a_time_ago(text, seconds):
    """It counts from now."""
    before, found, after = dt.datetime.now(dt.UTC), _moment(text), dt.datetime.now(dt.UTC)
    assert before <= found + dt.timedelta(seconds=seconds) <= after


def test_a_time_is_local_unless_it_has_an_offset():
    """So the times that `history` prints can be pasted."""
    assert _moment("2026-12-26 14:05").timestamp() == time.mktime((2026, 12, 26, 14, 5, 0, 0, 0, -1))
    assert _moment("2026-12-26 14:05:00+00:00") == dt.datetime(2026, 12, 26, 14, 5, tzinfo=dt.UTC)


def test_a_program_that_does_not_share_its_directory(tmp_path):
    """`revert` can't write through it, and says what to do instead."""
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        d["k"] = 1
        failed = run("revert", tmp_path, "--at", 0, "--timeout", 0.1)
    assert failed.exit_code == 1 and "stop the program, and run this command again" in failed.stderr


def test_a_time_after_the_end_of_the_archive(tmp_path):
    """The last state of a stopped member, or of a backup, may be much older than the time that was asked for."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        d["k"] = "old"
        d.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "new", address := free_addresses(1)[0])
    later = (dt.datetime.now(dt.UTC) + dt.timedelta(hours=1)).isoformat()
    with ReplicatedDict(tmp_path / "new", address=address, options=QUICK, timeout=120) as d:
        d["k"] = "good"
        failed = run("revert", tmp_path / "backup", "--at", later, "--node", address, "--timeout", 120)
        assert failed.exit_code == 1 and "--at 1 to go back that far" in failed.stderr and d["k"] == "good"
