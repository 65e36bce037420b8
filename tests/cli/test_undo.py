"""The commands `history`, `revert` and `restore --at`, and what `inspect` and `recover` do with an archive."""

import datetime as dt
import json
import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from replidict import Archive, DiskFull, NotCommitted, ReplicatedDict, StorageError
from replidict.calls.revert import Reverting
from replidict.cli.main import main
from replidict.fsm.commands import Configuration
from tests.support import serving
from tests.support.archives import sftp_server
from tests.support.clusters import QUICK, free_addresses, wait_until
from tests.support.command import append_configurations, run_advice


def run(*arguments, **environment):
    """Run the command without `--node`."""
    return CliRunner(env=environment).invoke(main, [str(each) for each in arguments])


def test_delete_prints_the_revisions_that_undo_it(tmp_path):
    """They are exact while others write. If there was nothing to delete, there is no revision."""
    with ReplicatedDict(tmp_path, address=(address := free_addresses(1)[0]), options=QUICK) as d:
        d.sub("users/").update(ada=1, bob=2)
        others = [d.submit(f"orders/{number}", 1) for number in range(200)]
        deleted = run("delete", "--prefix", "users/", "--node", address)
        wait(others)
        revision = Archive(tmp_path).history("users/ada")[-1].revision
        assert deleted.stdout == f"2 keys removed at revision {revision}\n"
        range_to_undo = re.search(r"--at \d+ --until \d+", deleted.stderr)[0].split()
        assert run("revert", tmp_path, *range_to_undo).stdout.endswith("2 added, 0 changed, 0 deleted, 0 skipped\n")
        nothing = run("delete", "--prefix", "none/", "--node", address, "--json")
        assert json.loads(nothing.stdout) == {"done": True, "keys": 0, "revision": None}


@pytest.mark.slow
def test_one_command_undoes_a_wrong_clear(tmp_path):
    """After 30,000 writes and an accidental `clear` of a prefix, `history` shows the revision to go back to, and
    `revert` restores those keys in the running cluster. Later writes to other keys stay."""
    with ReplicatedDict(tmp_path, address=free_addresses(1)[0], options=QUICK, timeout=120) as d:
        for future in [d.submit(f"users/{number % 10_000}", number) for number in range(30_000)]:
            future.result()
        users = dict(d.sub("users/"))
        d.sub("users/").clear()
        d["orders/1"] = "later"

        # Columns 0 and 3 of the history are the revision and the kind of change.
        listed = run("history", tmp_path, "users/7")
        assert [line.split()[0::3] for line in listed.stdout.splitlines()[-2:]] == [
            ["20008", "set"],
            ["30001", "delete"],
        ]
        assert "--at 30000 --until 30001 makes `revert` undo" in listed.stderr

        # A dry run changes nothing. The real one brings the keys back.
        revert = ("revert", tmp_path, "--at", 30_000, "--prefix", "users/", "--timeout", 120)
        dry = run(*revert, "--dry-run").stdout
        assert dry.startswith("add     users/0\n") and len(d) == 1
        assert dry.endswith("9,980 more\nWould revert to revision 30000: 10,000 added, 0 changed, 0 deleted\n")
        assert run(*revert).stdout == "Reverted to revision 30000: 10,000 added, 0 changed, 0 deleted\n"
        d.barrier()
        assert dict(d.sub("users/")) == users and d["orders/1"] == "later"


@pytest.mark.slow
def test_a_dict_without_a_network(tmp_path):
    """`revert`, `history` and `restore --at` work on the directory of a closed dict without a network. Wrong arguments
    get an error that says why."""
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
        (("history", tmp_path / "d", "-k", "[]"), 2, "can't be a key"),
        (("history", tmp_path / "d"), 2, "either a KEY or --prefix"),
        (("history", tmp_path / "d", "unknown"), 1, "no version of the key 'unknown'. For all keys that begin"),
        (("revert", tmp_path / "d", "--at", "3d ago"), 1, "It has the revisions 0 to 3"),
        (("revert", tmp_path / "d", "--at", "5ms ago"), 2, "neither a revision"),
        (("revert", tmp_path / "d", "--at", 1, "--prefix", ""), 2, "--prefix is empty"),
        (("revert", tmp_path / "d", "--at", 1, "--skip-changed"), 2, "needs --until"),
        (("revert", tmp_path / "d", "--at", 2, "--until", 1), 2, "swap the two states"),
    ]:
        failed = run(*arguments)
        assert (failed.exit_code, message in failed.stderr) == (status, True), failed.output


def test_a_program_that_does_not_share_its_directory(tmp_path):
    """If a program has the directory open without `share=True`, `revert` fails, and says to stop the program."""
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        d["k"] = 1
        failed = run("revert", tmp_path, "--at", 0, "--timeout", 0.1)
    assert failed.exit_code == 1 and "stop the program, and run this command again" in failed.stderr


@pytest.mark.slow
def test_a_time_after_the_end_of_the_archive(tmp_path):
    """`revert` refuses a time after the end of its source's history, and names the last revision instead. A stopped
    member's last state may be much older than that time."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        d["k"] = "old"
        d.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "new", address := free_addresses(1)[0])
    with ReplicatedDict(tmp_path / "new", address=address, options=QUICK, timeout=120) as d:
        d["k"] = "good"
        wait_until(lambda: Archive(tmp_path / "d").at(dt.datetime.now(dt.UTC)), "the second of the write is over")
        failed = run("revert", tmp_path / "d", "--at", "now", "--node", address, "--timeout", 120)
        assert failed.exit_code == 1 and "--at 1 to go back that far" in failed.stderr and d["k"] == "good"


@pytest.mark.slow
def test_an_undo_until_a_time_after_the_end_of_the_archive(tmp_path):
    """The archive may lack a part of the mistake, or all of it, so `revert` refuses to report a success."""
    write(tmp_path / "d", k=1)
    shutil.copytree(tmp_path / "d", tmp_path / "stale")
    write(tmp_path / "d", k=None)
    wait_until(lambda: Archive(tmp_path / "d").at(dt.datetime.now(dt.UTC)).revision == 2, "that second is over")
    undo = ("--at", 1, "--until", "now", "--node", tmp_path / "d")
    failed = run("revert", tmp_path / "stale", *undo)
    assert failed.exit_code == 1 and "give --until 1 to undo only" in failed.stderr and "End time:" in failed.stderr
    assert "1 added" in run("revert", tmp_path / "d", *undo).stdout


def test_the_history_does_not_offer_to_undo_an_expiry(tmp_path):
    """A key that has expired doesn't come back."""
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        d.set("k", 1, ttl=0.001)
        wait_until(lambda: d.revision == 2, "the key is removed")
    listed = run("history", tmp_path, "k")
    assert "expire" in listed.stdout and "Hint" not in listed.stderr


def write(path, archive=None, address=None, **items):
    """Run a program that sets these keys, or deletes those whose value is None."""
    with ReplicatedDict(path, archive=archive, address=address, options=QUICK, timeout=120) as d:
        for key, value in items.items():
            d.pop(key) if value is None else d.set(key, value)


def test_revert_writes_to_another_cluster_only_on_purpose(tmp_path):
    """`revert` writes to the node of its source directory, even if `REPLIDICT_NODE` names another. It refuses to write
    to another cluster, even one at the same address, unless it is given the flag that the error names."""
    address, other = free_addresses(2)
    write(tmp_path / "gone", tmp_path / "archive", other, beta=1)
    with (
        ReplicatedDict(tmp_path / "flags", address=address, options=QUICK, timeout=120) as flags,
        ReplicatedDict(tmp_path / "orders", address=other, options=QUICK, timeout=120) as orders,
    ):
        flags["beta"] = 1
        orders["order"] = 1
        flags.clear()
        at = ("--at", 1, "--timeout", 120)
        done = run("revert", tmp_path / "flags", *at, REPLIDICT_NODE=other)
        cluster = flags.status().cluster_id
        assert re.search(
            rf"revision 1 of the cluster {cluster}, written at 20.*\n.*{cluster}, through {address}", done.stderr
        )
        assert flags.get("beta", linearizable=True) == 1 and "REPLIDICT_NODE is not used" in done.stderr

        # Each source is from another cluster than "orders", even though "gone" had the same address.
        for source, *more in [["gone"], ["archive"], ["archive", "--dry-run"], ["flags", "--node", other]]:
            arguments = ("revert", tmp_path / source, *at, *more)
            refused = run(*arguments, REPLIDICT_NODE=other)
            assert refused.exit_code == 1 and "another cluster" in refused.stderr and dict(orders) == {"order": 1}

        # Repeat the last command with the flag that its error names.
        done = run(*arguments, refused.stderr.split()[-1])
        assert orders.get("order", linearizable=True) is None

        # The hint says how to undo that.
        run("revert", tmp_path / "orders", *re.search(r"Hint: (--at) (\d+)", done.stderr).groups(), "--timeout", 120)
        assert orders.get("order", linearizable=True) == 1


def test_the_files_of_two_clusters_are_never_mixed(tmp_path):
    """`restore` refuses a folder that holds the archives of two clusters, and an archive into which another cluster's
    segment or snapshot was copied."""
    for name in "ab":
        write(tmp_path / name, tmp_path / "archives" / name, k=name)

    # The error ends with the path of one of the archives, which can be read.
    refused = run("restore", tmp_path / "archives", tmp_path / "new")
    assert refused.exit_code == 5 and Archive(refused.stderr.split()[-1]).at() == {"k": "b"}

    # Name a backup of "b" like a snapshot. Copy that, and then b's segments, into the archive of "a".
    with ReplicatedDict(tmp_path / "b", archive=tmp_path / "archives/b", options=QUICK) as d:
        d["k"] = "later"
        made = d.backup(tmp_path / "backup")
    snapshot = made.path.rename(tmp_path / f"{made.index:012d}-{made.revision:012d}-20260101T000000Z.db")
    for files in [[snapshot], tmp_path.glob("archives/b/*/*.log")]:
        copies = [shutil.copy(each, next(tmp_path.glob("archives/a/*"))) for each in files]
        refused = run("restore", tmp_path / "archives/a", tmp_path / "new")
        assert refused.exit_code == 5 and "belongs to another cluster" in refused.stderr
        os.remove(copies[0])


def test_the_history_of_a_prefix_reaches_across_a_restore(tmp_path):
    """`history --prefix` on an archive lists changes from before and after a restore, including the restore itself.
    `revert` can take the restored cluster back to a revision from before it."""
    archive = tmp_path / "archive"
    [address] = free_addresses(1)
    write(tmp_path / "old", archive, user_a=1, other=2)
    write(tmp_path / "old", archive, user_a=None, user_b=3)
    done = run("restore", archive, tmp_path / "new", "--at", 2, "--address", address)
    assert re.search(rf"revision 2 of the cluster \w{{32}}, written at 20.*\n.*new, at {address}", done.stderr)
    write(tmp_path / "new", archive, address)

    # The old directory can't be recovered any more, and an archive can't be the target of a restore.
    assert "restored or recovered already" in run("recover", tmp_path / "old", "--yes").stderr
    assert "is an archive" in run("restore", tmp_path / "old", archive).stderr

    # The last two changes are those that the restore made.
    listed = run("history", archive, "--prefix", "user")
    changes = ["set user_a", "delete user_a", "set user_b", "set user_a", "delete user_b"]
    assert [" ".join(line.split()[-2:]) for line in listed.stdout.splitlines()[1:]] == changes
    assert "--at 4 is the last state before a restore" in listed.stderr
    lines = run("history", archive, "--prefix", "user", "--json").stdout.splitlines()
    assert ["{kind} {key}".format(**json.loads(line)) for line in lines] == changes

    # Revert with the `--at 4` from the hint.
    with ReplicatedDict(tmp_path / "new", address=address, options=QUICK, timeout=120) as d:
        run("revert", archive, *listed.stderr.split()[1:3], "--node", address, "--timeout", 120)
        d.barrier()
        assert dict(d) == {"other": 2, "user_b": 3}


@pytest.mark.parametrize(
    "harm", [os.remove, lambda path: os.truncate(path, 0), lambda path: shutil.rmtree(path.parent)]
)
def test_inspect_says_whether_an_archive_can_be_restored(tmp_path, harm):
    """`inspect` reports an intact archive as restorable. It exits with status 5 if a segment is missing or empty, or
    all files are gone."""
    for value in range(2):
        write(tmp_path / "d", tmp_path / "archive", k=value)
    done = run("inspect", tmp_path / "archive", "--json")
    assert done.exit_code == 0 and json.loads(done.stdout).items() > {"revision": 2, "restorable": True}.items()
    harm(min(tmp_path.glob("archive/*/*.log")))
    assert run("inspect", tmp_path / "archive").exit_code == 5


@pytest.mark.slow
def test_recover_does_not_drop_what_the_archive_has(tmp_path, caplog):
    """`recover` refuses a directory that is behind its archive, and advises a restore, which works. If the operator
    insists, the recovered node logs where the lost writes are."""
    archive = tmp_path / "the archive"
    behind = tmp_path / "it's behind"
    [address] = free_addresses(1)
    write(tmp_path / "d", archive, address, early=1)
    shutil.copytree(tmp_path / "d", behind)
    write(tmp_path / "d", archive, address, late=2)

    # The copy lacks the second write. `run_advice` runs the command that an error suggests.
    refused = run("recover", behind, "--yes")
    assert refused.exit_code == 1 and re.search(r"State: +revision 1 of .*\n.*\nArchive: revision 2 of", refused.stdout)
    run_advice(refused.stderr)
    with ReplicatedDict(f"{behind}-restored", address=address, options=QUICK) as d:
        assert dict(d) == {"early": 1, "late": 2}

    # Restoring from the copy gives a hint to inspect the archive. The up-to-date directory can be recovered.
    assert "intact" in run_advice(run("restore", behind, tmp_path / "copy").stderr)
    assert run("recover", tmp_path / "d", "--yes").exit_code == 0

    # Insist, with the flag that the error names.
    assert run("recover", behind, "--yes", refused.stderr.split()[-1]).exit_code == 0
    write(behind, archive, address, later=3)
    wait_until(lambda: "that this cluster lacks" in caplog.text, "the node has warned")
    assert Archive(re.search("revert or restore from (.*)", caplog.text)[1]).at()["late"] == 2


def test_recover_needs_to_read_the_archive_if_writes_may_be_lost(tmp_path):
    """If writes may be lost and the archive is not at its recorded location, `recover` refuses until `--archive` says
    where it is."""
    addresses = free_addresses(3)
    write(tmp_path / "d", tmp_path / "archive", addresses[0], k=1)
    append_configurations(tmp_path / "d", Configuration(addresses, [], {}))
    moved = (tmp_path / "archive").rename(tmp_path / "moved")
    refused = run("recover", tmp_path / "d", "--yes")
    assert refused.exit_code == 5 and "in --archive" in refused.stderr
    assert run("recover", tmp_path / "d", "--yes", "--archive", moved).exit_code == 0


@pytest.mark.slow
def test_the_restore_that_an_empty_node_advises_works(tmp_path, monkeypatch):
    """If an empty node finds data in its archive, the `restore` command in its error works as it is. The password in
    the archive's URL comes from the environment, and is neither shown nor stored."""
    monkeypatch.setenv("HOME", str(tmp_path))
    [address] = free_addresses(1)
    with sftp_server(tmp_path) as (url, _):
        write(tmp_path / "lost", tmp_path / "dict", address, k=1)
        with pytest.raises(StorageError) as refused:
            write(tmp_path / "d", url, address)
        run_advice(str(refused.value), REPLIDICT_ARCHIVE=url)
        write(tmp_path / "d", url, address, k=None)
    assert "%2Fword" not in str(refused.value) + (tmp_path / "d/archive-location").read_text()


def test_a_copy_of_an_archive_in_a_folder_named_by_date(tmp_path):
    """A copy of an archive in a folder named like `2026-12-28` can be read, although that name resembles those of an
    archive's own subfolders."""
    write(tmp_path / "d", tmp_path / "archive", k=1)
    copy = shutil.copytree(next(tmp_path.glob("archive/*")), tmp_path / "copies/2026-12-28")
    assert Archive(copy).at() == Archive(copy.parent).at() == {"k": 1}


def test_a_url_does_not_become_a_folder(tmp_path, monkeypatch):
    """`restore` and `backup` refuse a URL as their target, instead of creating a folder of that name. The error doesn't
    show the URL's password."""
    monkeypatch.chdir(tmp_path)
    with ReplicatedDict("d", address=(address := free_addresses(1)[0]), options=QUICK, timeout=120) as d:
        d["k"] = 1
        for command in [("restore", "d"), ("backup", "--node", address)]:
            refused = run(*command, "memory://me:hidden@bucket/d")
            assert refused.exit_code == 2 and "not a URL" in refused.stderr and "hidden" not in refused.stderr
    assert os.listdir() == ["d"]


def test_revert_uses_the_exported_node_if_that_of_the_directory_refuses(tmp_path):
    """If a cluster with another secret now listens at the address in the source directory, `revert` falls back to the
    node in `REPLIDICT_NODE`."""
    old, new = free_addresses(2)
    write(tmp_path / "old", None, old, k=1)
    ReplicatedDict.restore(tmp_path / "old", tmp_path / "new", new)
    with (
        ReplicatedDict(tmp_path / "other", address=old, secret=os.urandom(32).hex(), options=QUICK, timeout=120),
        ReplicatedDict(tmp_path / "new", address=new, options=QUICK, timeout=120) as d,
    ):
        d.clear()
        done = run("revert", tmp_path / "old", "--at", 1, "--timeout", 30, REPLIDICT_NODE=new)
        assert d.get("k", linearizable=True) == 1, done.output


@pytest.fixture
def overwritten(tmp_path):
    """The directory of a closed dict. Since revision 1, one of its keys was deleted, one changed, and one added."""
    with ReplicatedDict(tmp_path / "d", options=QUICK) as d:
        d.update(gone=1, changed=1)
        del d["gone"]
        d.update(changed=2, new=2)
    return tmp_path / "d"


@pytest.fixture
def on_terminal(monkeypatch):
    """Like `run`, as if on a terminal at which the user types `answer`."""
    monkeypatch.setattr("replidict.cli.undo.is_terminal", lambda stream: True)
    return lambda *arguments, answer="": CliRunner().invoke(main, [str(each) for each in arguments], input=answer)


@pytest.mark.slow
def test_a_revert_without_until_asks_on_a_terminal(overwritten, on_terminal):
    """It would undo all later writes, too. So it lists them first, and writes nothing unless the answer is yes."""
    done = on_terminal("revert", overwritten, "--at", 1, answer="n\n")
    assert done.exit_code == 1
    assert re.search(r"delete +new\n.*--until.*1 added, 1 changed, 1 deleted.*\[y/N]", done.stderr)
    assert Archive(overwritten).at() == {"changed": 2, "new": 2}


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("options", [["--yes"], ["--dry-run"], ["--until", 2]])
def test_some_options_make_the_question_needless(overwritten, on_terminal, options):
    """The user has agreed, or no later write is undone."""
    done = on_terminal("revert", overwritten, "--at", 1, *options)
    assert done.exit_code == 0 and "[y/N]" not in done.output


@pytest.mark.slow
def test_a_revert_to_a_backup_does_not_ask(overwritten, on_terminal, tmp_path):
    """A backup has only one state, so the user can't have forgotten `--until`."""
    with ReplicatedDict(overwritten, options=QUICK) as d:
        revision = d.backup(tmp_path / "backup").revision
        d["later"] = 1
    done = on_terminal("revert", tmp_path / "backup", "--at", revision, "--node", overwritten)
    assert done.exit_code == 0 and "1 deleted" in done.stdout


@pytest.mark.slow
def test_a_revert_compares_again_after_the_answer(tmp_path, on_terminal, monkeypatch):
    """Otherwise it would undo only half of a write that was made while it asked."""
    with ReplicatedDict(tmp_path, address=free_addresses(1)[0], options=QUICK) as d:
        d["order"] = "new"
        d["order"] = "paid"
        monkeypatch.setattr("click.confirm", lambda *_, **__: d.update(order="sent", parcel="on its way"))
        done = on_terminal("revert", tmp_path, "--at", 1)
        assert done.stdout.endswith("0 added, 1 changed, 1 deleted\n")
        assert d == {"order": "new"}


@pytest.mark.slow
def test_a_dry_run_lists_what_would_become_of_each_key(overwritten):
    """Each key is listed with what a revert would do to it."""
    lines = run("revert", overwritten, "--at", 1, "--dry-run").stdout.splitlines()
    assert [line.split() for line in lines[:-1]] == [["add", "gone"], ["change", "changed"], ["delete", "new"]]


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("failure", "status"), [(NotCommitted, 4), (DiskFull, 5), (KeyboardInterrupt, 4)])
def test_a_revert_that_ends_halfway_says_that_it_can_be_repeated(overwritten, monkeypatch, failure, status):
    """After an error or Ctrl-C, the user learns that some keys may have been reverted. A second run does the rest."""
    write_part = Reverting._write_part

    def write_one_part(*arguments):
        monkeypatch.setattr(Reverting, "_write_part", Mock(side_effect=failure("no more")))
        return write_part(*arguments)

    monkeypatch.setattr(Reverting, "_write_part", write_one_part)
    done = run("revert", overwritten, "--at", 1)
    assert done.exit_code == status and "It is safe to revert again" in done.stderr
    monkeypatch.undo()
    assert run("revert", overwritten, "--at", 1).exit_code == 0
    with ReplicatedDict(overwritten, options=QUICK) as d:
        assert d == {"gone": 1, "changed": 1}


@pytest.mark.slow
def test_an_undo_shows_what_it_will_write_and_skip(overwritten):
    """Both a dry run and a real one list the keys first. One that has changed again needs the flag that the error
    names."""
    write(overwritten, changed=3, later=3)
    undo = ("revert", overwritten, "--at", 1, "--until", 3)
    listing = "add     gone\ndelete  new\nskip    changed\n"
    for more in ([], ["--dry-run"]):
        refused = run(*undo, *more)
        assert refused.exit_code == 1 and listing in refused.output and "Hint" not in refused.output
        assert "1 key has changed again since revision 3: 'changed'" in refused.stderr
    skipping = (*undo, refused.stderr.split()[-1])
    summary = "the changes from revision 1 to 3: 1 added, 0 changed, 1 deleted, 1 skipped\n"
    assert run(*skipping, "--dry-run").stdout == f"{listing}Would undo {summary}"
    done = run(*skipping)
    assert done.stdout == f"Undid {summary}" and listing in done.stderr and "Until:   revision 3 of" in done.stderr
    counts = {"added": 0, "changed": 0, "deleted": 0, "skipped": 1}
    assert json.loads(run(*skipping, "--json").stdout) == {"revision": 1, "until": 3, **counts, "dry_run": False}
    assert Archive(overwritten).at() == {"gone": 1, "changed": 3, "later": 3}


@pytest.mark.slow
def test_repeating_an_undo_brings_back_no_revoked_key(overwritten):
    """The node has been restarted since, so only its directory knows of the revocation."""
    undo = ("revert", overwritten, "--at", 1, "--until", 3)
    assert run(*undo).exit_code == 0
    with ReplicatedDict(overwritten, options=QUICK) as d:
        del d["gone"]
    refused = run(*undo)
    assert refused.exit_code == 1 and "1 key has changed again since revision 3: 'gone'" in refused.stderr
    assert "gone" not in Archive(overwritten).at()


@pytest.mark.slow
def test_one_command_undoes_a_mistake_while_others_write(tmp_path):
    """In a cluster of three processes, a script deletes a tenth of the keys. They come back, and every write to the
    same prefix that was made after the mistake stays, also during the command."""
    expected = {f"users/{number}": number for number in range(5000)}
    with serving.three_served_nodes(tmp_path) as (_, urls), ThreadPoolExecutor() as pool:
        addresses = [member["address"] for member in serving.members(urls[0])]
        with ReplicatedDict.connect(addresses, timeout=120) as d:
            d.update(expected)
            before = d.revision
            for number in range(0, 5000, 1000):
                d.delete_many([f"users/{each}" for each in range(number, number + 1000, 10)])
            undo = ("--at", before, "--until", d.revision, "--prefix", "users/", "--timeout", 120)
            del d["users/2"], expected["users/2"]
            wait_until(lambda: Archive(tmp_path / "node1.replidict").at().revision == d.revision, "node 1 has it all")

            command = pool.submit(serving.run, "revert", str(tmp_path / "node1.replidict"), *map(str, undo))
            while not wait([command], timeout=0.01).done:
                later = {"users/1": d.revision, f"users/new/{d.revision}": 0}
                d.update(later)
                expected |= later
            done = command.result()
            assert done.stdout.endswith("500 added, 0 changed, 0 deleted, 0 skipped\n"), done.stderr
            d.barrier()
            assert d == expected


KILLED_AFTER_ONE_WRITE = """
import contextlib, psutil
from replidict.cli import undo
from replidict.cli.main import main

def progress(label):
    return contextlib.nullcontext(lambda done: label == "Writing" and psutil.Process().kill())

undo.progress = progress
main()
"""


@pytest.mark.slow
def test_an_undo_that_was_killed_is_finished_by_repeating_it(tmp_path):
    """The keys that are back already, with their deadlines, don't count as changed again."""
    users = {f"users/{number}": number for number in range(2500)}
    with ReplicatedDict(tmp_path, address=free_addresses(1)[0], options=QUICK, timeout=120) as d:
        d.set_many(users, ttl=3600)
        before = d.revision
        d.clear()
        undo = ["revert", str(tmp_path), "--at", str(before), "--until", str(d.revision), "--timeout", "120"]
        d["later"] = 1
        killed = subprocess.run([sys.executable, "-c", KILLED_AFTER_ONE_WRITE, *undo], capture_output=True, timeout=120)
        d.barrier()
        assert killed.returncode != 0 and 1 < len(d) < len(users), killed.stderr
        assert run(*undo).exit_code == 0
        d.barrier()
        assert d == users | {"later": 1}


def test_the_history_needs_a_temporary_folder(tmp_path, monkeypatch):
    """Without one, the error says so, and doesn't blame standard output."""
    monkeypatch.setattr("tempfile.tempdir", None)
    monkeypatch.setattr("tempfile._candidate_tempdir_list", lambda: [str(tmp_path / "missing")])
    done = run("history", tmp_path, "key")
    assert done.exit_code == 1 and done.stderr.startswith("Error: No usable temporary directory")


def test_the_history_shortens_a_change_to_many_keys(tmp_path):
    """The table shows the first 20 keys of a change, and counts the others."""
    with ReplicatedDict(tmp_path, options=QUICK) as d:
        d.update({f"k/{number}": 0 for number in range(25)})
    listed = run("history", tmp_path, "--prefix", "k/").stdout
    assert listed.count("k/") == 20 and listed.rstrip().endswith("... and 5 more")
