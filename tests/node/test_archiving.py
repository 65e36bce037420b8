"""`archive=` with real nodes: who uploads and when, what a failing archive costs, and starting over an old archive."""

import errno
import os
import re
import shutil
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from prometheus_client import CollectorRegistry

from replidict import Archive, HistoryLost, LeaseLost, Options, ReplicatedDict, StorageError
from replidict.contrib.prometheus import Collector
from replidict.node import archiving
from replidict.node.archiving import Archiving
from replidict.node.cluster import founding_guard
from replidict.node.lifecycle import node_runner, opening
from replidict.node.upload_origin import CHECKED
from replidict.runtime.threads import clock
from replidict.storage.archive import own_part, upload
from replidict.storage.archive.parts import part_named
from replidict.storage.archive.places import Folder
from replidict.storage.archive.upload import Uploader
from replidict.storage.archive.upload_checks import UploadChecker
from tests.support.archives import FragileFolder, Weather, files_in
from tests.support.clusters import (
    cluster,
    founding_as_before_2,
    free_addresses,
    leader_of,
    node_of,
    open_member,
    wait_until,
)
from tests.support.command import stdout_of
from tests.support.internals import runner_of

OFTEN = Options(archive_interval=0.05, election_timeout=3.0)
RARELY = replace(OFTEN, archive_interval=1000)


@pytest.fixture(autouse=True)
def closing_waits(monkeypatch):
    """A busy machine may need more than a few seconds for the last upload."""
    monkeypatch.setattr(archiving, "FINISH_WITHIN", 60.0)


@pytest.fixture
def archive(tmp_path):
    return tmp_path / "archive"


@pytest.fixture
def weather(monkeypatch):
    """Controls how the archive answers all nodes: with an `error`, as `is_full`, or not at all while `answers` is
    cleared. Hanging requests are released at the end."""
    weather = Weather()
    monkeypatch.setattr(opening, "FollowedFolder", lambda folder: FragileFolder(folder.given, weather))
    monkeypatch.setattr(archiving, "RETRY_AFTER", 0.05)
    yield weather
    weather.answers.set()


@pytest.fixture
def weathers(monkeypatch):
    """What happens to the requests of each node's uploader, in the order in which the nodes were opened."""
    weathers = []

    def uploader(place, *arguments):
        weathers.append(Weather())
        return upload.Uploader(FragileFolder(place.path, weathers[-1]), *arguments)

    monkeypatch.setattr(node_runner, "Uploader", uploader)
    return weathers


def wait_until_uploaded(*nodes):
    """Wait until these nodes have all writes, and know that the archive has them."""
    for node in nodes:
        node.barrier(timeout=60)
    wait_until(lambda: all(node.status().archive_lag == 0 for node in nodes), "the archive is up to date")


def has_every_revision(archive, last):
    """Whether the archive has each state of a dict whose key `n` is the revision."""
    try:
        return [version.value for version in Archive(archive).history("n")] == list(range(1, last + 1))
    except StorageError, UserWarning:  # there is a gap
        return False


def increment_n(d, times):
    for _ in range(times):
        d.increment("n", timeout=60)


def test_without_an_archive_there_is_no_lag(d):
    assert d.status().archive_lag is None


@pytest.mark.slow
@pytest.mark.parametrize("share", [False, True])
def test_closing_uploads_the_last_writes(tmp_path, monkeypatch, share):
    """`archive_lag` shows writes that are not uploaded yet, and closing the dict uploads them. A relative archive path
    also works with `share=True`."""
    monkeypatch.chdir(tmp_path)
    with ReplicatedDict("node", archive="archive", share=share, options=RARELY) as d:
        wait_until(lambda: files_in(Path("archive")), "the first upload has begun")
        increment_n(d, 3)
        assert d.status().archive_lag > 0
    assert has_every_revision("archive", 3)


@pytest.mark.slow
@pytest.mark.parametrize("snapshot_retain", [0, 3])
def test_an_idle_dict_uploads_nothing(tmp_path, archive, snapshot_retain):
    """Lease traffic alone causes no upload to the archive. Setting a key's ttl does, although it uses no revision."""
    with ReplicatedDict(
        tmp_path / "node", archive=archive, options=replace(OFTEN, snapshot_retain=snapshot_retain)
    ) as d:
        increment_n(d, 1)
        wait_until_uploaded(d)
        files = files_in(archive)
        index = d.status().applied_index
        while d.status().applied_index < index + 6:
            with suppress(LeaseLost), d.lease(0.3):
                time.sleep(0.4)
        assert (files_in(archive), d.status().archive_lag) == (files, 0)
        d.expire("n", 1000)
        wait_until_uploaded(d)
        assert files_in(archive) != files

    # No snapshot was uploaded either.
    assert not [name for name in files_in(archive) if name.endswith(".db")]


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("fault", ["full", "hanging"])
def test_a_failing_archive_costs_no_write(tmp_path, archive, weather, monkeypatch, caplog, fault):
    """While the archive is full or hangs, writes succeed, the fault is logged, and `archive_lag` grows on every member.
    Afterwards the upload catches up without a gap, and there was no election."""
    monkeypatch.setattr(archiving, "LATE_AFTER", 10**6)  # a warning about a slow start would hold back the next one
    with cluster(tmp_path, archive=archive, options=OFTEN) as nodes:
        wait_until_uploaded(*nodes)
        term = nodes[0].status().term
        if fault == "full":
            weather.error = OSError(errno.ENOSPC, "No space left")
        else:
            weather.answers.clear()
        increment_n(nodes[0], 20)
        monkeypatch.setattr(archiving, "LATE_AFTER", 0.1)
        wait_until(lambda: all(node.status().archive_lag > 0.3 for node in nodes), "the lag has grown")
        wait_until(lambda: ("No space left" if fault == "full" else "slow or hangs") in caplog.text, "it is logged")
        registry = CollectorRegistry()
        registry.register(Collector(nodes[1]))
        assert registry.get_sample_value("replidict_archive_lag_seconds") > 0.3
        assert " s behind" in stdout_of(nodes[2], "status")
        weather.error = None
        weather.answers.set()
        wait_until_uploaded(*nodes)
        assert has_every_revision(archive, 20) and nodes[0].status().term == term


@contextmanager
def requests_lost(weather):
    """Requests in this block hang until its end. Yields a function that waits for one, and has later ones answered."""
    lost = threading.Event()
    hangs = threading.Event()
    weather.answers = SimpleNamespace(wait=lambda: hangs.set() or lost.wait(), set=lost.set)

    def recover():
        wait_until(hangs.is_set, "a request hangs")
        weather.answers = threading.Event()
        weather.answers.set()

    try:
        yield recover
    finally:
        lost.set()


def test_a_request_that_hangs_forever_is_given_up(tmp_path, archive, weather, monkeypatch, caplog):
    """If a request to the archive never returns, the node gives up on it, logs that, and uploads the writes again."""
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN) as d, requests_lost(weather) as recover:
        increment_n(d, 3)
        recover()
        # As if the request had hung for 1000 seconds.
        monkeypatch.setattr(own_part, "clock", lambda: clock() + 1000)
        wait_until_uploaded(d)
    assert has_every_revision(archive, 3) and "got no answer" in caplog.text


@pytest.mark.slow
def test_a_follower_uploads_if_the_leader_hangs(tmp_path, archive, weathers, monkeypatch):
    """If the leader's requests to the archive hang, a follower uploads the writes instead."""
    monkeypatch.setattr(own_part, "REQUEST_TIMEOUT", 0.1)
    monkeypatch.setattr(archiving, "GIVE_UP_AFTER", 10**6)
    with cluster(tmp_path, archive=archive, options=Options(archive_interval=0.05)) as nodes:
        wait_until_uploaded(*nodes)
        with requests_lost(weathers[nodes.index(leader_of(nodes))]):
            increment_n(nodes[0], 3)
            wait_until_uploaded(*nodes)
            assert has_every_revision(archive, 3)


def test_an_archive_is_pruned_although_every_upload_fails(tmp_path, archive, weather):
    """A node deletes abandoned partial files from the archive even while every upload fails. The archive may be full
    because of those files."""
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN) as d:
        increment_n(d, 1)

    # This write is not uploaded, so the next run has something to upload.
    with ReplicatedDict(tmp_path / "node") as d:
        increment_n(d, 1)
    [part] = archive.iterdir()
    weather.is_full = True
    (part / "abandoned.part").touch()
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN):
        wait_until(lambda: not (part / "abandoned.part").exists(), "the file is deleted")


def test_closing_gives_up_on_a_hanging_archive(tmp_path, archive, weather, monkeypatch, caplog):
    """`close` stops waiting for an archive that hangs, and logs that. The directory can be reopened, and the next run
    uploads what was missing."""
    monkeypatch.setattr(archiving, "FINISH_WITHIN", 0.1)
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN) as d:
        weather.answers.clear()
        increment_n(d, 3)
    assert "is closed, although the archive" in caplog.text
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN) as d:
        weather.answers.set()
        wait_until_uploaded(d)
    assert has_every_revision(archive, 3)


@pytest.mark.slow
def test_closing_repeats_an_upload_that_fails_meanwhile(tmp_path, archive, monkeypatch):
    """At exit, paramiko cuts the connection of a running upload. Even a snapshot is then made again at once."""
    ReplicatedDict(tmp_path / "first").close()
    ReplicatedDict.restore(tmp_path / "first", tmp_path / "node")  # so the archive must begin with a snapshot
    has_begun = threading.Event()
    is_closing = threading.Event()
    write = Folder.write
    step_while_closing = Archiving._step_while_closing

    def cut_first_upload(folder, name, content):
        if folder.path.parent == archive and not has_begun.is_set():
            has_begun.set()
            is_closing.wait(60)
            raise ConnectionError("cut off")
        write(folder, name, content)

    def note_closing(*arguments):
        is_closing.set()
        step_while_closing(*arguments)

    monkeypatch.setattr(Folder, "write", cut_first_upload)
    monkeypatch.setattr(Archiving, "_step_while_closing", note_closing)
    monkeypatch.setattr(upload, "REST", 1e6)
    with ReplicatedDict(tmp_path / "node", archive=archive, options=RARELY) as d:
        assert has_begun.wait(60)
        d["k"] = 1
    assert Archive(archive).at() == {"k": 1}


def test_an_error_without_a_message_is_named(tmp_path, archive, weather, caplog):
    """The warning always gives a reason."""
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN) as d:
        wait_until_uploaded(d)
        weather.error = TimeoutError()
        d["k"] = 1
        wait_until(lambda: "Writes go on: TimeoutError" in caplog.text, "the failure is logged")


@pytest.mark.slow
def test_an_earlier_run_leaves_a_backlog(tmp_path, archive, weather):
    """If a run gets no segment through, the next begins with a small one, which even a slow link carries."""
    with ReplicatedDict(tmp_path / "node") as d:
        for number in range(10):
            d[number] = os.urandom(100_000)
    for is_full in (True, False):
        weather.is_full = is_full
        ReplicatedDict(tmp_path / "node", archive=archive).close()
    assert not [*(tmp_path / "node").glob("uploading*")]
    assert min(archive.glob("*/*.log")).stat().st_size < 400_000
    assert len(Archive(archive).at()) == 10


@pytest.mark.slow
def test_a_new_leader_without_the_history_leaves_no_gap(tmp_path, archive, weather):
    """If a member that started from a snapshot becomes the leader while the archive is behind, an older member uploads
    the entries that the new leader lacks."""
    first, second = free_addresses(2)
    how = {"archive": archive, "options": replace(RARELY, log_retain=1)}
    with ReplicatedDict(tmp_path / "old", address=first, **how) as old:
        wait_until(lambda: files_in(archive), "the first upload has begun")

        # Write until the Raft log is compacted, so that a new member must start from a snapshot.
        while node_of(old).store.log.start.index < 10:
            increment_n(old, 100)
        with ReplicatedDict(tmp_path / "new", address=second, join=first, **how) as new:
            wait_until(lambda: all(member.voter for member in old.members()), "the new member votes")
            assert runner_of(new).parts.history.entries_after(5) is None
            old.transfer_leadership(second)
            wait_until(
                lambda: has_every_revision(archive, old["n"]) and len(files_in(archive)) > 2, "the gap is filled"
            )


@pytest.mark.slow
def test_a_follower_uploads_if_the_leader_has_no_archive(tmp_path, archive):
    """If only the followers have `archive=`, as happens while the option is rolled out, they upload the writes."""
    addresses = free_addresses(3)
    options = Options(archive_interval=0.05)
    with ExitStack() as opened:
        nodes = [
            opened.enter_context(open_member(tmp_path, addresses, number, options=options, **how))
            for number, how in enumerate([{"leader_priority": 2}, *[{"archive": archive, "leader_priority": 0}] * 2])
        ]
        wait_until(lambda: nodes[0].status().is_leader, "the node without an archive leads")
        increment_n(nodes[0], 5)
        wait_until_uploaded(*nodes[1:])
        assert has_every_revision(archive, 5)


@pytest.mark.slow
def test_followers_leave_the_archive_to_the_leader(tmp_path, archive, weathers):
    """Only the current leader writes to the archive, before and after a transfer of leadership."""
    with cluster(tmp_path, archive=archive, options=OFTEN) as nodes:
        for target in nodes[:2]:
            wait_until_uploaded(*nodes)
            leader_of(nodes).transfer_leadership(target.status().address)
            increment_n(target, 1)
            wait_until_uploaded(*nodes)
            before = [each.requests["write"] for each in weathers]
            increment_n(nodes[2], 3)
            wait_until_uploaded(*nodes)
            wrote = [each.requests["write"] > was for each, was in zip(weathers, before, strict=True)]
            assert wrote == [node is target for node in nodes]
    assert has_every_revision(archive, 8)


@pytest.fixture
def lost(tmp_path, archive):
    """The archive of a dict that was lost."""
    with ReplicatedDict(tmp_path / "node", archive=archive) as d:
        increment_n(d, 2)
    shutil.rmtree(tmp_path / "node")
    return archive


@pytest.mark.slow
def test_a_single_node_does_not_start_over_but_can_be_restored(tmp_path, lost):
    """A new single node refuses to start on an archive that has data, but can be restored from it. Each restored
    cluster writes to its own folder of the archive. Readers get the latest folder, unless they name an earlier one."""
    with pytest.raises(StorageError, match=r"has data.*replidict restore"):
        ReplicatedDict(tmp_path / "node", archive=lost)

    # So far, the archive has one folder: that of the lost cluster, in which "n" is 2.
    [part] = lost.iterdir()
    files = files_in(lost)
    for expected, name in enumerate(["node", "again"], 3):
        ReplicatedDict.restore(lost, tmp_path / name)
        with ReplicatedDict(tmp_path / name, archive=lost) as d:
            assert d.increment("n") == expected
    assert (Archive(lost).at(None)["n"], Archive(part).at(None)["n"]) == (4, 2)

    # Revisions jump at a restore, so no cluster has had revision 1000.
    with pytest.raises(HistoryLost, match=rf"earlier cluster.*{part.name}"):
        Archive(lost).at(1000)
    assert Archive(lost).at(1).revision == 1

    # The folder of the lost cluster is unchanged.
    assert [name for name in files_in(lost) if name.startswith(part.name)] == files


@pytest.mark.parametrize("fault", ["denied", "hanging"])
def test_a_single_node_does_not_start_without_seeing_the_archive(tmp_path, archive, weather, fault):
    """A new single node refuses to start if it can't read the archive, which might have data. A node that already has
    data starts anyway."""
    ReplicatedDict(tmp_path / "old").close()
    weather.error = PermissionError("denied")
    with ReplicatedDict(tmp_path / "old", archive=archive) as d:
        d["a"] = 1
    if fault == "hanging":
        weather.answers.clear()
    with pytest.raises(StorageError, match=r"can't be read \((denied|no answer).*replidict restore"):
        ReplicatedDict(tmp_path / "node", archive=archive, timeout=0.1)


@pytest.mark.slow
def test_nodes_with_discover_wait_for_the_restored_one(tmp_path, lost):
    """Empty nodes with `discover=` don't create a cluster if the archive has data. They say to restore it, and join the
    restored node."""
    addresses = free_addresses(2)
    how = {"discover": addresses, "voter_count": 2, "archive": lost, "options": OFTEN}
    with ReplicatedDict(tmp_path / "second", address=addresses[1], **how) as second:
        with ReplicatedDict(tmp_path / "empty", address=addresses[0], **how) as first:
            for node in (first, second):
                wait_until(
                    lambda node=node: re.search("has data.*replidict restore", node.status().waiting_for or ""),
                    "it names the archive",
                )
        ReplicatedDict.restore(lost, tmp_path / "first", address=addresses[0])
        with ReplicatedDict(tmp_path / "first", address=addresses[0], **how):
            # The archived dict had "n" at 2.
            assert second.increment("n", timeout=60) == 3
            wait_until_uploaded(second)
    assert Archive(lost).at(None)["n"] == 3


@pytest.mark.slow
def test_nodes_with_discover_create_a_cluster_over_an_empty_archive(tmp_path, archive):
    """A node with `discover=` creates a cluster if its archive is empty, and uploads to that archive."""
    [address] = free_addresses(1)
    with ReplicatedDict(tmp_path / "node", address=address, discover=address, voter_count=1, archive=archive) as d:
        increment_n(d, 1)
    assert has_every_revision(archive, 1)


def test_a_founder_looks_again_if_the_archive_does_not_answer(archive, weather, monkeypatch):
    """If the archive doesn't answer when a node wants to create a cluster, the node waits and says why. It asks again,
    and continues once it knows that the archive is empty."""
    monkeypatch.setattr(founding_guard, "LISTING_TIMEOUT", 0.05)
    guard = founding_guard.FoundingGuard(FragileFolder(archive, weather), "")
    with requests_lost(weather) as recover:
        assert "has not answered" in guard.waiting_for()
        recover()
        wait_until(lambda: guard.waiting_for() is None, "the archive is known to be empty")


@pytest.mark.slow
def test_founders_with_peers_leave_the_archive_of_another_cluster_alone(tmp_path, lost, caplog):
    """If a cluster that was created with `peers=` before 2.0 finds another cluster's data in its archive, it uploads
    nothing. It logs the advice to restore, and reports an `archive_lag`."""
    files = files_in(lost)
    with founding_as_before_2(), cluster(tmp_path, 2, archive=lost, options=OFTEN) as nodes:
        increment_n(nodes[0], 1)
        wait_until(lambda: "replidict restore" in caplog.text, "the error is logged")
        assert all(node.status().archive_lag > 0 for node in nodes)
    assert files_in(lost) == files


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["is lost", "is unreachable"])
def test_the_lag_of_an_idle_dict_grows_if_its_archive_fails(tmp_path, archive, weather, fault):
    """If the archive of an idle dict is deleted or unreachable, `archive_lag` becomes positive. It is 0 again only when
    the dict can be restored from the archive."""
    with ReplicatedDict(tmp_path / "node", archive=archive, options=replace(OFTEN, archive_retain=4.0)) as d:
        increment_n(d, 1)
        wait_until_uploaded(d)
        [part] = archive.iterdir()
        if fault == "is lost":
            weather.is_full = True
            archive.rename(tmp_path / "lost")
        else:
            weather.error = OSError("unreachable")
        wait_until(lambda: d.status().archive_lag, "there is a lag")
        weather.is_full = False
        weather.error = None
        part.mkdir(parents=True, exist_ok=True)
        wait_until_uploaded(d)
        assert Archive(archive).at() == {"n": 1}


def test_a_restarted_node_does_not_create_its_archive_again(tmp_path, archive, monkeypatch, caplog):
    """The share may not be mounted. The error names the folder to create, if the archive was deleted on purpose."""
    monkeypatch.setattr(archiving, "RETRY_AFTER", 0.05)
    with ReplicatedDict(tmp_path / "node", archive=archive) as d:
        increment_n(d, 1)
    [part] = archive.iterdir()
    shutil.rmtree(archive)
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN) as d:
        increment_n(d, 1)
        wait_until(lambda: f"create the folder {part}" in caplog.text, "the error is logged")
        assert d.status().archive_lag > 0 and not archive.exists()
        part.mkdir(parents=True)
        wait_until_uploaded(d)
    assert has_every_revision(archive, 2)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["{}", "local://{}"], ids=["folder", "url"])
def test_a_snapshot_with_a_bad_sector_does_not_replace_the_log(tmp_path, archive, monkeypatch, caplog, form):
    """Pruning checks the snapshot's content, and leaves no download behind."""

    def run(retain):
        options = Options(archive_retain=retain)
        with ReplicatedDict(tmp_path / "node", archive=form.format(archive.as_posix()), options=options) as d:
            return d.increment("n")

    # The first run uploads a snapshot, and no later one does.
    is_due = iter([True])
    monkeypatch.setattr(upload.Uploader, "_is_snapshot_due", lambda self: next(is_due, False))
    run(retain=3600.0)
    [snapshot] = archive.glob("*/*.db")
    content = snapshot.read_bytes()
    snapshot.write_bytes(content[:4096] + bytes(len(content) - 4096))
    wait_until(lambda: run(retain=0.1) and not snapshot.exists(), "the snapshot is deleted")
    assert has_every_revision(archive, run(retain=0.1)) and "is damaged" in caplog.text
    assert not [*(tmp_path / "node").glob("uploading*")]


@pytest.mark.slow
def test_a_program_that_runs_for_a_moment_renews_and_prunes_its_archive(tmp_path, archive):
    """If a program always closes its dict before any periodic upkeep is due, its archive still stays restorable, and
    old segments are pruned."""

    def is_pruned():
        """Run the program once, and return whether the segment that begins at log index 1 is gone."""
        with ReplicatedDict(tmp_path / "node", archive=archive, options=Options(archive_retain=0.1)) as d:
            runs = d.increment("n")
        assert Archive(archive).at() == {"n": runs}
        return not any("/000000000001-" in name for name in files_in(archive))

    wait_until(is_pruned, "the first segment is gone")


@pytest.mark.slow
def test_a_share_that_the_leader_has_not_mounted(tmp_path, archive, monkeypatch, caplog):
    """A follower warns if its folder lacks what the leader has uploaded, and uploads that only once it leads. Entries
    that are not worth an upload cause no warning."""
    monkeypatch.setattr(upload.Uploader, "_tidy_interval", lambda self: 0.05)
    addresses = free_addresses(3)
    own_disk = tmp_path / "own disk"

    def warnings_about(folder):
        return caplog.text.count(f"can't find in the archive {folder} ")

    with ExitStack() as stack:
        nodes = [
            stack.enter_context(open_member(tmp_path, addresses, number, archive=folder, options=OFTEN, timeout=60))
            for number, folder in enumerate([archive, archive, own_disk])
        ]
        d = nodes[0]
        increment_n(d, 1)
        d.transfer_leadership(addresses[0])
        increment_n(d, 1)
        with d.lease(60):
            wait_until_uploaded(*nodes)
        wait_until(lambda: warnings_about(own_disk) > 3, "the member without the share warns")
        caplog.clear()
        wait_until(lambda: warnings_about(own_disk) > 3, "the followers have checked again")
        assert not warnings_about(archive)

        d.transfer_leadership(addresses[2])
        wait_until(lambda: has_every_revision(own_disk, 2), "the new leader has filled its folder")
        wait_until(lambda: addresses[2] in node_of(d).archived, "the old leader leaves the uploads to it")
        increment_n(d, 1)
        wait_until(lambda: warnings_about(archive), "the members with the share warn")
        assert has_every_revision(archive, 2)

        d.transfer_leadership(addresses[0])
        wait_until(lambda: has_every_revision(archive, 3), "the share has caught up without another write")


@pytest.mark.parametrize(("problem", "is_checked"), [(None, True), ("the share is gone", False)])
def test_a_former_leader_does_not_take_a_check_of_its_folder_for_a_recovery(problem, is_checked):
    """After any job that succeeds, it would log that the archive works again."""
    uploader = Mock(expected=1, check_at=-1.0)
    job = Archiving._next_job(Mock(_uploader=uploader, _problem=problem), Mock(may_upload=False))
    assert (job is uploader.check_folder) == is_checked


@pytest.fixture
def segments_read(monkeypatch):
    """The names of the segments that are read from an archive's folder."""
    names = []
    read = Folder.read

    def counting_read(self, name):
        if part_named(str(self)):
            names.append(name)
        return read(self, name)

    monkeypatch.setattr(Folder, "read", counting_read)
    return names


def run_briefly(directory, archive):
    with ReplicatedDict(directory, archive=archive) as d:
        d.increment("n")


def test_short_runs_read_each_upload_once(tmp_path, archive, segments_read):
    """The run that has uploaded a segment reads it back, and later runs rely on that."""
    for _ in range(3):
        run_briefly(tmp_path / "d", archive)
    assert sorted(segments_read) == sorted(path.name for path in archive.glob("*/*.log"))


@pytest.mark.parametrize("change", ["copied directory", "copied archive", "garbled note"])
def test_a_node_relies_only_on_its_own_checks_of_the_same_archive(tmp_path, archive, segments_read, change):
    """Otherwise it reads the earlier uploads again, even if they have kept their names, sizes and times."""
    directory = tmp_path / "d"
    run_briefly(directory, archive)
    uploads = set(segments_read)
    segments_read.clear()
    if change == "copied directory":
        directory = shutil.copytree(directory, tmp_path / "copy")
    elif change == "copied archive":
        archive = shutil.copytree(archive, tmp_path / "copy")
    else:
        (directory / CHECKED).write_bytes(b"\xff")
    run_briefly(directory, archive)
    assert uploads and uploads <= set(segments_read)


def test_a_short_run_uploads_its_last_write_before_it_checks_a_snapshot(tmp_path, monkeypatch):
    """The download may outlast the run, as on a slow link after an upgrade."""
    directory, archive = tmp_path / "d", tmp_path / "archive"
    with ReplicatedDict(tmp_path / "source") as source:
        source["k"] = "restored"
        ReplicatedDict.restore(source.backup(tmp_path / "backup").path, directory)
    with ReplicatedDict(directory, archive=archive) as d:
        d["k"] = "first run"
    (directory / CHECKED).unlink()
    archived_at_check = []
    tidied = threading.Event()
    tidy = Uploader.tidy
    monkeypatch.setattr(Uploader, "tidy", lambda self: (tidy(self), tidied.set()))
    monkeypatch.setattr(
        UploadChecker, "check_snapshot", lambda *_: archived_at_check.append(Archive(archive).at()["k"])
    )
    with ReplicatedDict(directory, archive=archive) as d:
        assert tidied.wait(60)
        d["k"] = "last write"
    assert archived_at_check == ["last write"]


def test_an_unreadable_record_of_checked_files_is_ignored(tmp_path):
    """It only saves downloads, so the node starts and uploads without it."""
    ReplicatedDict(tmp_path / "node").close()
    (tmp_path / "node" / CHECKED).mkdir()  # not even root can read this as a file
    with ReplicatedDict(tmp_path / "node", archive=tmp_path / "archive") as d:
        d["k"] = 1
    assert Archive(tmp_path / "archive").at() == {"k": 1}
