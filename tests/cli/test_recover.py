"""`replidict recover`: after a quorum was lost, the most complete disk becomes a new cluster."""

import io
import json
import re
import shutil
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Any, override

import pytest
from click.testing import CliRunner

from replidict import HistoryLost, RemovedError, ReplicatedDict, Versioned
from replidict.cli.main import main
from replidict.fsm import commands as cmd
from replidict.storage import offline, recovery, schema
from replidict.storage.database import connect
from replidict.storage.directory import FILE_NAME, SUPERSEDED
from tests.support.clusters import cluster, free_addresses
from tests.support.command import append_configurations, directory_state, directory_with_torn_wal, inspect, recover
from tests.support.storage import WAL, Failing, Rig, copy_node_files, current_wal_bytes, put


def files_except_lock(path: Path) -> dict[str, Any]:
    """Return everything in a node's directory except the lock file, which `recover` creates if it is missing."""
    return {name: found for name, found in directory_state(path).items() if not name.endswith("/lock")}


def identity(path: Path) -> schema.Identity:
    return offline.inspect(path).identity


@pytest.fixture
def disks(tmp_path: Path, addresses: list[str]) -> list[Path]:
    """The disks of three killed nodes: the first has the longest log, the second has a later last term, and the
    third is behind both."""
    for number, address in enumerate(addresses):
        founders = [address, *(other for other in addresses if other != address)]
        rig = Rig(tmp_path / f"n{number}", founders=founders)
        rig.perform(put("k", 0))
        if number != 2:
            rig.perform(put("k", 1), put("only here", number), term=1 + number)
        if number == 0:
            rig.put_many("many", 20)
        copy_node_files(tmp_path / f"n{number}", tmp_path / f"disk{number}")
        rig.close()
    return [tmp_path / f"disk{number}" for number in range(3)]


INTACT = "none is lost, unless one of them is an older copy"


@pytest.fixture
def addresses() -> list[str]:
    return free_addresses(3)


# -- the recovered cluster --------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_no_revision_is_given_again(tmp_path: Path) -> None:
    """The revisions of a recovered dict continue far above the old ones, because the lost disks may have had later
    ones. They jump only once, and a node that joins has the same revisions. A watcher that continues after a revision
    that only the lost disks had learns that changes are missing, or gets the state."""
    with cluster(tmp_path) as nodes:
        nodes[0].update(a=1, b="large" * 10_000)
        nodes[0]["a"] = 2
        address = str(nodes[0].status().address)
        lost_revision = nodes[0].revision + 5
    assert recover(tmp_path / "n0", "--yes").exit_code == 0
    with ReplicatedDict[str, Any](tmp_path / "n0", address=address) as founder:
        known = {key: founder.versioned(key) for key in founder}
        first_revision = founder.revision

        # The new revisions are derived from the clock: seconds since the epoch, times 2**20.
        assert first_revision >= int(time.time() - 600) << 20 > max(each.revision for each in known.values() if each)
        with pytest.raises(HistoryLost):
            founder.watch(after=lost_revision)
        with founder.watch(after=lost_revision, resync=True) as watch:
            state = watch.next(10)
            assert state is not None and state.kind == "snapshot"

    # A restart causes no second jump, and a node that joins has the same revisions.
    with ReplicatedDict[str, Any](tmp_path / "n0", address=address) as founder:
        assert founder.revision == first_revision
        assert founder.set("new", 1) == first_revision + 1
        with ReplicatedDict[str, Any](tmp_path / "joined", address=free_addresses(1)[0], join=address) as joined:
            joined.barrier(timeout=30)
            assert {key: joined.versioned(key) for key in joined} == {**known, "new": Versioned(1, first_revision + 1)}
            assert joined.revision == first_revision + 1


def test_disks_that_are_named_are_never_opened_again(disks: list[Path], addresses: list[str]) -> None:
    """The other disks given to `recover` can't be opened any more, and the error names the new cluster."""
    done = recover(disks[1], disks[0], disks[2], "--yes")
    assert done.exit_code == 0, done.output
    new = identity(disks[1])
    for number in (0, 2):
        for _ in range(2):
            with pytest.raises(RemovedError, match=rf"disk{number} must not be opened.*continues as {new.cluster_id}"):
                ReplicatedDict[str, Any](disks[number], address=addresses[number])
        shown = inspect(disks[number])
        assert shown.exit_code == 8 and "continues as" in shown.output and "integrity     ok" in shown.output
    with ReplicatedDict[str, Any](disks[1], address=addresses[1], peers=addresses) as founder:
        assert founder.snapshot() == {"k": 1, "only here": 1}


def test_a_new_address(disks: list[Path], addresses: list[str]) -> None:
    """With `--address`, the recovered disk belongs to the node at that address."""
    (elsewhere,) = free_addresses(1)
    assert recover(disks[1], "--address", elsewhere, "--yes").exit_code == 0
    with pytest.raises(ValueError, match=f"belongs to the node {elsewhere}"):
        ReplicatedDict[str, Any](disks[1], address=addresses[1])
    with ReplicatedDict[str, Any](disks[1], address=elsewhere) as founder:
        founder["k"] = 9
        assert founder.status().is_leader
    assert recover(disks[0], "--address", "nonsense").exit_code == 2


@pytest.mark.slow
def test_a_dict_without_a_network_becomes_a_cluster(tmp_path: Path, addresses: list[str]) -> None:
    """If a dict that was created without an address is opened with one, the error shows the command that gives it an
    address. After that, other nodes can join."""
    with ReplicatedDict[str, Any](tmp_path / "alone") as alone:
        alone["k"] = 1
    with pytest.raises(ValueError, match="replidict recover") as refusal:
        ReplicatedDict[str, Any](tmp_path / "alone", address=addresses[0], peers=addresses[1:])
    command = str(refusal.value).partition("replidict recover ")[2].split()
    assert recover(*command, "--yes").exit_code == 0
    with (
        ReplicatedDict[str, Any](tmp_path / "alone", address=addresses[0]) as first,
        ReplicatedDict[str, Any](tmp_path / "second", address=addresses[1], join=addresses[0]) as second,
    ):
        first["k"] += 1
        assert second.get("k", linearizable=True) == 2


# -- what it shows and asks -------------------------------------------------------------------------------------------


def test_it_shows_the_disks_and_asks(disks: list[Path], addresses: list[str]) -> None:
    """`recover` shows the last term and index, the age and the voters of each disk, which disk is the furthest, what
    may be lost, and how many more entries it would commit. Without a yes, it changes nothing."""
    before = [files_except_lock(disk) for disk in disks]
    done = recover(disks[1], disks[2], answer="n\n")
    assert done.exit_code == 1
    head, first, second, *_ = done.output.splitlines()
    assert head.split() == ["DATA", "NODE", "LAST", "TERM", "LAST", "INDEX", "WRITTEN", "VOTERS"]
    assert re.match(
        rf"{disks[1]} +{addresses[1]} +2 +3 +\d+ seconds? ago +{' '.join(sorted(addresses))} +furthest", first
    )
    assert re.match(rf"{disks[2]} +{addresses[2]} +1 +2 +\d+ seconds? ago +{' '.join(sorted(addresses))}$", second)
    assert f"Missing here: 1 of 3 voters, {addresses[0]}" in done.output and "none is lost" in done.output
    assert re.search(r"not known to be committed, which will be: [1-9]", done.output)
    assert "Continue with" in done.output
    assert "furthest" not in recover(disks[2], answer="n\n").output  # there is nothing to compare it with
    for disk, files in zip(disks, before, strict=True):
        assert files_except_lock(disk) == files


@pytest.mark.parametrize(
    ("named", "says"), [([1], "LOST"), ([1, 2], "none is lost"), ([1, 0, 2], "none is lost")], ids=str
)
def test_it_says_what_may_be_lost(disks: list[Path], named: list[int], says: str) -> None:
    """If every majority includes one of the named disks, `recover` says that no acknowledged write is lost. Otherwise
    it warns that writes may be lost."""
    done = recover(*(disks[number] for number in named), answer="n\n")
    assert [words for words in ("LOST", "none is lost") if words in done.output] == [says]
    assert ("Never start the missing nodes again" in done.output) == (len(named) < 3)


def verdict(*disks: Path) -> str:
    """Return what `recover` says about lost writes."""
    output = " ".join(recover(*disks, answer="n\n").output.split())
    assert "Continue with" in output
    for words in (INTACT, "or the members changed after", "LOST"):
        if words in output:
            return words
    raise AssertionError(output)


def test_members_may_have_changed_unheard(disks: list[Path], addresses: list[str]) -> None:
    """Given the disks of exactly half of the voters, `recover` says that no write is lost unless the members have
    changed since. The other half may have removed a stopped node, and continued without it."""
    # Nodes 0 and 1 are now the only voters. `verdict` is what `recover` says about lost writes.
    append_configurations(disks[1], cmd.Configuration(addresses[:2], []))
    assert verdict(disks[1], disks[2]) == verdict(disks[1]).replace("LOST", "or the members changed after")

    # With the disks of both voters, there is no doubt.
    assert verdict(disks[1], disks[0]) == INTACT
    done = recover(disks[1], disks[2], answer="n\n")
    assert "changed after log entry 4," in done.output and f"1 of 2 voters, {addresses[0]}" in done.output


def test_a_change_may_have_been_taken_back(disks: list[Path], addresses: list[str]) -> None:
    """If the last configuration may be uncommitted, `recover` says that no write is lost only if every majority of the
    previous configuration also includes one of the given disks."""
    more = free_addresses(2)

    # The log ends with a configuration of five voters, and then one of the original three.
    append_configurations(disks[1], cmd.Configuration([*addresses, *more], []), cmd.Configuration(addresses, []))
    assert verdict(disks[1], disks[2]) == "LOST"
    assert verdict(disks[1], disks[2], disks[0]) == INTACT


def test_a_disk_whose_address_was_taken_over(disks: list[Path], addresses: list[str]) -> None:
    """The disk of a node that was removed does not count if another node has taken its address."""
    assert verdict(disks[1], disks[2]) == INTACT
    others = {addresses[2]: "0" * 32, addresses[1]: identity(disks[1]).node_id}
    append_configurations(disks[1], cmd.Configuration(addresses, [], others))
    assert verdict(disks[1], disks[2]) == "LOST"
    assert addresses[2] in recover(disks[1], disks[2], answer="n\n").output.partition("Missing here")[2]


def test_a_copy_without_its_mark(disks: list[Path]) -> None:
    """A database without its high-water mark may be an older copy: `recover` says so, and that writes may be lost."""
    (disks[2] / "mark").unlink()
    assert verdict(disks[1], disks[2]) == "LOST"
    assert f"{disks[2]} has no mark" in recover(disks[1], disks[2], answer="n\n").output


def test_a_disk_that_was_not_synced(tmp_path: Path) -> None:
    """A node that ran with durability="process" can be recovered even if its write-ahead log is torn in the middle.
    `recover` warns that acknowledged writes may be lost, even if there is a mark from an earlier run."""
    path = tmp_path / "n"
    address = free_addresses(1)[0]
    with ReplicatedDict[str, int](path, address=address) as d:
        d["key 0"] = 0
    assert "none is lost" in recover(path, answer="n\n").output
    torn = directory_with_torn_wal(path, "process", address=address)
    done = recover(torn, "--yes")
    assert done.exit_code == 0 and "ran with durability='process'" in done.output and "LOST" in done.output
    with ReplicatedDict[str, int](torn, address=address) as founder:
        assert founder["key 1"] == 1 and 5 < len(founder) < 40


class Interrupted(io.RawIOBase):
    """A terminal at which somebody presses Ctrl-C instead of answering."""

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: object) -> int:
        raise KeyboardInterrupt


def test_ctrl_c_at_the_question(disks: list[Path]) -> None:
    """Ctrl-C at the confirmation prompt ends `recover` with exit status 130, unlike answering no, and
    changes nothing."""
    before = identity(disks[1])
    done = CliRunner().invoke(main, ["recover", str(disks[1]), str(disks[0])], input=io.BufferedReader(Interrupted()))
    assert done.exit_code == 130 and "interrupted" in done.output
    assert identity(disks[1]) == before


def test_a_disk_of_a_learner(disks: list[Path], addresses: list[str]) -> None:
    """The disk of a learner, or of a node that was removed, is accepted, but `recover` says that it was not a voter."""
    append_configurations(disks[1], cmd.Configuration(addresses[::2], [addresses[1]]))
    assert f"{disks[1]}: as far as this node knew, it was not a voter" in recover(disks[1], answer="n\n").output


def test_a_disk_without_log_entries(tmp_path: Path, addresses: list[str]) -> None:
    """A disk without any log entry, such as a copy of a new node's database without the write-ahead log, is refused."""
    Rig(tmp_path / "n", founders=addresses).close()
    done = recover(tmp_path / "n", "--yes")
    assert done.exit_code == 1 and "holds no log entry" in done.output


@pytest.mark.parametrize(
    ("others", "may"), [([], "may have been lost"), ([2], "lost, unless a disk was an older copy")]
)
def test_that_it_was_recovered_is_kept(disks: list[Path], addresses: list[str], others: list[int], may: str) -> None:
    """A recovered disk records that it was recovered, and whether writes may have been lost. `inspect` and the next
    `recover` say so, and the record survives both."""
    old_cluster_id = identity(disks[1]).cluster_id
    assert recover(disks[1], *(disks[number] for number in others), "--yes").exit_code == 0
    with ReplicatedDict[str, Any](disks[1], address=addresses[1]) as founder:
        founder["k"] = 2
    shown = inspect(disks[1])
    assert shown.exit_code == 0 and re.search(rf"recovered .* from the cluster {old_cluster_id}: .*{may}", shown.output)
    second_recovery = recover(disks[1], "--yes")
    assert re.search(
        rf"{disks[1]} was itself recovered on .* from the cluster {old_cluster_id}: .*{may}", second_recovery.output
    )
    output = json.loads(inspect(disks[1], "--json").output)["recovered"]
    assert output["cluster_id"] != old_cluster_id and output["certain"] == bool(others)


def test_the_furthest_must_be_named_first(disks: list[Path]) -> None:
    """`recover` refuses unless the disk with the most up-to-date log is named first. A longer log that ends in an
    earlier term is less up to date (Raft 5.4.1)."""
    # Disk 0 has the longest log, disk 1 a later last term, and disk 2 is behind both.
    done = recover(disks[0], disks[1], "--yes")
    assert done.exit_code == 1
    assert f"{disks[1]} has a more complete log than {disks[0]}: name it first" in done.output
    assert recover(disks[2], disks[0], "--yes").exit_code == 1
    assert recover(disks[0], disks[2], "--yes").exit_code == 0


@pytest.mark.parametrize(
    ("other", "status", "message"),
    [
        ("a copy", 1, "are copies of one node"),
        ("of another cluster", 1, "not members of one cluster"),
        ("named twice", 2, "named twice"),
        ("missing", 5, "no such directory"),
        ("torn", 5, "was cut off"),
    ],
)
def test_what_is_refused_beside_it(disks: list[Path], other: str, status: int, message: str) -> None:
    """If another disk is a copy of the first, belongs to another cluster, or is named twice, missing or torn, `recover`
    refuses and changes nothing."""
    first, second = disks[1:]
    if other == "torn":
        (second / WAL).write_bytes(current_wal_bytes((second / WAL).read_bytes())[:-100])
    else:
        shutil.rmtree(second)
    if other == "a copy":
        shutil.copytree(first, second)
    elif other == "of another cluster":
        Rig(second, founders=free_addresses(3)).close()
    elif other == "named twice":
        second.symlink_to(first)
    before = [files_except_lock(disk) for disk in (first, second)]
    done = recover(first, second, "--yes")
    assert done.exit_code == status and message in done.output, done.output
    assert [files_except_lock(disk) for disk in (first, second)] == before


def test_what_is_refused_itself(disks: list[Path]) -> None:
    """`recover` refuses a directory that is superseded, damaged or without a database, just as a node would."""
    superseded, damaged, emptied = disks
    (superseded / "superseded").write_text("Its cluster goes on elsewhere")
    with closing(sqlite3.connect(damaged / FILE_NAME, isolation_level=None)) as db:
        db.execute("UPDATE log SET command = x'00' WHERE idx = 2")
    (emptied / FILE_NAME).unlink()
    for disk, status, message in (
        (superseded, 8, "goes on elsewhere"), (damaged, 5, "checksum of log entry 2"), (emptied, 5, "contains no node")
    ):  # fmt: skip
        done = recover(disk, "--yes")
        assert done.exit_code == status and message in done.output, done.output


def test_a_node_that_runs_is_refused(tmp_path: Path, addresses: list[str]) -> None:
    """A node must be stopped before its disk can be recovered."""
    with ReplicatedDict[str, int](tmp_path / "d", address=addresses[0], peers=addresses[1:]):
        done = recover(tmp_path / "d", "--yes")
        assert done.exit_code == 5 and "in use" in done.output
        assert "stop" in done.output and "share=True" not in done.output


def test_a_recovered_disk_is_of_another_cluster(disks: list[Path]) -> None:
    """If `recover` is run again with an old disk beside the recovered one, the error says that this was done
    already."""
    assert recover(disks[1], "--yes").exit_code == 0
    done = recover(disks[1], disks[0], "--yes")
    assert done.exit_code == 1 and f"{disks[1]} was recovered already, on " in done.output
    done = recover(disks[0], disks[1], "--yes")
    assert done.exit_code == 1 and "one was recovered" in done.output


# -- crashes ----------------------------------------------------------------------------------------------------------


@pytest.mark.exhaustive
def test_a_crash_leaves_the_old_node_or_the_new_one(
    disks: list[Path], addresses: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a crash at any point, the disk is intact, and belongs to the old cluster or to the new one. The other disks
    are superseded before that, and the command can be repeated."""
    old = identity(disks[1])
    crash_images: list[list[Path]] = []

    def copy_disks() -> None:
        """Copy the disks, as a crash at this point would leave them."""
        root = tmp_path / f"image{len(crash_images)}"
        crash_images.append([Path(shutil.copytree(disk, root / disk.name)) for disk in disks])

    # A database connection that copies the disks before and after each SQL statement.
    class Photographed(Failing):
        @override
        def execute(self, sql: str, *args: Any) -> sqlite3.Cursor:
            copy_disks()
            done = super().execute(sql, *args)
            copy_disks()
            return done

    monkeypatch.setattr(recovery, "connect", lambda *arguments: Photographed(connect(*arguments)))
    with recovery.survivors(disks[1], [disks[0], disks[2]]) as found:
        new = found.recover()
        copy_disks()
    monkeypatch.undo()

    # Check the disks as each crash would have left them.
    seen = []
    for images in crash_images:
        found_identity = identity(images[1])
        seen.append(found_identity)
        assert (images[0] / "superseded").exists() and (images[2] / "superseded").exists()
        if found_identity == old:
            assert recover(images[1], images[0], images[2], "--yes").exit_code == 0
        with ReplicatedDict[str, Any](images[1], address=addresses[1], timeout=30) as opened:
            assert opened.snapshot() == {"k": 1, "only here": 1}
            opened["k"] = 2
            assert opened.status().peers == ()

    # The identity changes exactly once, and there are crash points on both sides of that change.
    assert seen == [old] * seen.count(old) + [new] * seen.count(new)
    assert seen.count(old) > 5 and seen.count(new) >= 2


@pytest.mark.parametrize("statement", ["INSERT INTO log", "INSERT OR REPLACE INTO fact", "COMMIT"])
def test_a_full_disk_leaves_the_old_node(disks: list[Path], monkeypatch: pytest.MonkeyPatch, statement: str) -> None:
    """If the disk can't be written to, it stays as it was, and `recover` says so. The command can be repeated later."""
    old = identity(disks[1])

    def connecting(*arguments: Any) -> Any:
        failing = Failing(connect(*arguments))
        failing.fails = statement
        return failing

    with monkeypatch.context() as patched:
        patched.setattr(recovery, "connect", connecting)
        done = recover(disks[1], disks[0], "--yes")
    assert done.exit_code == 5 and "is as it was" in done.output
    assert identity(disks[1]) == old
    assert not (disks[0] / SUPERSEDED).exists(), "no cluster goes on without it"
    assert recover(disks[1], disks[0], "--yes").exit_code == 0
    assert identity(disks[1]) != old


@pytest.mark.parametrize("interrupted", ["BEGIN IMMEDIATE", "COMMIT"])
def test_ctrl_c(disks: list[Path], monkeypatch: pytest.MonkeyPatch, interrupted: str) -> None:
    """If Ctrl-C interrupts `recover`, the other disks are marked as superseded if, and only if, the new cluster was
    committed."""
    old = identity(disks[1])

    class Interrupting(Failing):
        @override
        def execute(self, sql: str, *args: Any) -> sqlite3.Cursor:
            done = super().execute(sql, *args)
            if sql == interrupted:
                raise KeyboardInterrupt
            return done

    monkeypatch.setattr(recovery, "connect", lambda *arguments: Interrupting(connect(*arguments)))
    assert recover(disks[1], disks[0], "--yes").exit_code == 4
    assert (identity(disks[1]) != old) == (disks[0] / SUPERSEDED).exists() == (interrupted == "COMMIT")


def test_it_says_that_a_node_has_met_another_history(tmp_path: Path, addresses: list[str], disks: list[Path]) -> None:
    """The operator is sent to the runbook, even if the archive then causes a refusal. That history can still be
    chosen."""
    assert "another history" not in recover(disks[0], "--yes").output

    path = tmp_path / "began empty"
    with closing(Rig(path, founders=addresses)) as rig:
        rig.store.member.set_witnesses([addresses[2]])
        rig.perform(put("k", 0))
    refused = recover(path, "--yes", "--archive", tmp_path / "missing")
    done = recover(path, "--yes", "--json")
    assert refused.exit_code == 5
    assert json.loads(done.stdout)["done"]
    for result in (refused, done):
        assert f"{path}: this node has met another history, at {addresses[2]}" in result.output
        assert '"There are two clusters"' in result.output
