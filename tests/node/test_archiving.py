"""`archive=` with real nodes: who uploads and when, what a failing archive costs, and founding over an archive."""

from __future__ import annotations

import errno
import re
import shutil
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry

from replidict import Archive, HistoryLost, LeaseLost, Options, ReplicatedDict, StorageError
from replidict.contrib.prometheus import Collector
from replidict.node import archiving
from replidict.node.cluster import founding_guard
from replidict.node.lifecycle import node_runner
from replidict.runtime.threads import clock
from replidict.storage.archive import upload
from tests.support.archives import FragileFolder, Weather, files_in
from tests.support.clusters import cluster, credentials, free_addresses, leader_of, node_of, open_member, wait_until
from tests.support.command import out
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
    """What happens to the requests of all nodes. Hanging ones are released at the end."""
    weather = Weather()
    monkeypatch.setattr(node_runner, "place_at", lambda location: FragileFolder(Path(location), weather))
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


def uploaded(*nodes):
    """Wait until these nodes have all writes, and know that the archive has them."""
    for node in nodes:
        node.barrier(timeout=60)
    wait_until(lambda: all(node.status().archive_lag == 0 for node in nodes), "the archive is up to date")


def has_every_revision(archive, last):
    """Whether the archive has each state of a dict whose key `n` is the revision."""
    try:
        return [version.value for version in Archive(archive).history("n")] == list(range(1, last + 1))
    except (StorageError, UserWarning):  # there is a gap
        return False


def count(d, times):
    for _ in range(times):
        d.increment("n", timeout=60)


def test_without_an_archive_there_is_no_lag(d):
    assert d.status().archive_lag is None


@pytest.mark.parametrize("share", [False, True])
def test_closing_uploads_the_last_writes(tmp_path, monkeypatch, share):
    """The lag shows a write that is not uploaded yet. A relative path also works for the node process."""
    monkeypatch.chdir(tmp_path)
    with ReplicatedDict("node", archive="archive", share=share, options=RARELY) as d:
        wait_until(lambda: files_in(Path("archive")), "the first upload has begun")
        count(d, 3)
        assert d.status().archive_lag > 0
    assert has_every_revision("archive", 3)


@pytest.mark.parametrize("snapshot_retain", [0, 3])
def test_an_idle_dict_uploads_nothing(tmp_path, archive, snapshot_retain):
    """Renewing a lease is not worth an upload, but a change without a revision is."""
    with ReplicatedDict(
        tmp_path / "node", archive=archive, options=replace(OFTEN, snapshot_retain=snapshot_retain)
    ) as d:
        count(d, 1)
        uploaded(d)
        files = files_in(archive)
        index = d.status().applied_index
        while d.status().applied_index < index + 6:
            with suppress(LeaseLost), d.lease(0.3):
                time.sleep(0.4)
        assert (files_in(archive), d.status().archive_lag) == (files, 0)
        d.expire("n", 1000)
        uploaded(d)
        assert files_in(archive) != files
    assert not [name for name in files_in(archive) if name.endswith(".db")]


@pytest.mark.parametrize("fault", ["full", "hanging"])
def test_a_failing_archive_costs_no_write(tmp_path, archive, weather, monkeypatch, caplog, fault):
    """It is logged, the lag grows on every member, and the upload catches up without a gap."""
    monkeypatch.setattr(archiving, "LATE_AFTER", 10**6)  # a warning about a slow start would hold back the next one
    with cluster(tmp_path, archive=archive, options=OFTEN) as nodes:
        uploaded(*nodes)
        term = nodes[0].status().term
        if fault == "full":
            weather.error = OSError(errno.ENOSPC, "No space left")
        else:
            weather.answers.clear()
        count(nodes[0], 20)
        monkeypatch.setattr(archiving, "LATE_AFTER", 0.1)
        wait_until(lambda: all(node.status().archive_lag > 0.3 for node in nodes), "the lag has grown")
        wait_until(lambda: ("No space left" if fault == "full" else "slow or hangs") in caplog.text, "it is logged")
        registry = CollectorRegistry()
        registry.register(Collector(nodes[1]))
        assert registry.get_sample_value("replidict_archive_lag_seconds") > 0.3
        assert " s behind" in out(nodes[2], "status")
        weather.error = None
        weather.answers.set()
        uploaded(*nodes)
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
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN) as d, requests_lost(weather) as recover:
        count(d, 3)
        recover()
        monkeypatch.setattr(upload, "clock", lambda: clock() + 1000)
        uploaded(d)
    assert has_every_revision(archive, 3) and "got no answer" in caplog.text


def test_a_follower_uploads_if_the_leader_hangs(tmp_path, archive, weathers, monkeypatch):
    monkeypatch.setattr(upload, "REQUEST_TIMEOUT", 0.1)
    monkeypatch.setattr(archiving, "GIVE_UP_AFTER", 10**6)
    with cluster(tmp_path, archive=archive, options=Options(archive_interval=0.05)) as nodes:
        uploaded(*nodes)
        with requests_lost(weathers[nodes.index(leader_of(nodes))]):
            count(nodes[0], 3)
            uploaded(*nodes)
            assert has_every_revision(archive, 3)


def test_an_archive_is_pruned_although_every_upload_fails(tmp_path, archive, weather):
    """It may be full because of what a killed node has left."""
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN) as d:
        count(d, 1)
    with ReplicatedDict(tmp_path / "node") as d:
        count(d, 1)
    [part] = archive.iterdir()
    weather.is_full = True
    (part / "abandoned.part").touch()
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN):
        wait_until(lambda: not (part / "abandoned.part").exists(), "the file is deleted")


def test_closing_gives_up_on_a_hanging_archive(tmp_path, archive, weather, monkeypatch, caplog):
    """The directory is free afterwards, and the next run uploads what was missing."""
    monkeypatch.setattr(archiving, "FINISH_WITHIN", 0.1)
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN) as d:
        weather.answers.clear()
        count(d, 3)
    assert "is closed, although the archive" in caplog.text
    with ReplicatedDict(tmp_path / "node", archive=archive, options=OFTEN) as d:
        weather.answers.set()
        uploaded(d)
    assert has_every_revision(archive, 3)


def test_a_new_leader_without_the_history_leaves_no_gap(tmp_path, archive, weather):
    """A member that began with a snapshot takes over while the archive is behind. An older member fills the gap."""
    first, second = free_addresses(2)
    how = {"archive": archive, "options": replace(RARELY, log_retain=1), **credentials()}
    with ReplicatedDict(tmp_path / "old", address=first, **how) as old:
        wait_until(lambda: files_in(archive), "the first upload has begun")
        while node_of(old).store.log.start.index < 10:
            count(old, 100)
        with ReplicatedDict(tmp_path / "new", address=second, join=first, **how) as new:
            wait_until(lambda: all(member.voter for member in old.members()), "the new member votes")
            assert runner_of(new).parts.history.entries_after(5) is None
            old.transfer_leadership(second)
            wait_until(
                lambda: has_every_revision(archive, old["n"]) and len(files_in(archive)) > 2, "the gap is filled"
            )


def test_a_follower_uploads_if_the_leader_has_no_archive(tmp_path, archive):
    """That is the case while `archive=` is rolled out."""
    addresses = free_addresses(3)
    options = Options(archive_interval=0.05)
    with ExitStack() as opened:
        nodes = [
            opened.enter_context(open_member(tmp_path, addresses, number, options=options, **how))
            for number, how in enumerate([{"leader_priority": 2}, *[{"archive": archive, "leader_priority": 0}] * 2])
        ]
        wait_until(lambda: nodes[0].status().is_leader, "the node without an archive leads")
        count(nodes[0], 5)
        uploaded(*nodes[1:])
        assert has_every_revision(archive, 5)


def test_followers_leave_the_archive_to_the_leader(tmp_path, archive, weathers):
    with cluster(tmp_path, archive=archive, options=OFTEN) as nodes:
        for target in nodes[:2]:
            uploaded(*nodes)
            leader_of(nodes).transfer_leadership(target.status().address)
            count(target, 1)
            uploaded(*nodes)
            before = [each.requests["write"] for each in weathers]
            count(nodes[2], 3)
            uploaded(*nodes)
            wrote = [each.requests["write"] > was for each, was in zip(weathers, before, strict=True)]
            assert wrote == [node is target for node in nodes]
    assert has_every_revision(archive, 8)


@pytest.fixture
def lost(tmp_path, archive):
    """The archive of a dict that was lost."""
    with ReplicatedDict(tmp_path / "node", archive=archive) as d:
        count(d, 2)
    shutil.rmtree(tmp_path / "node")
    return archive


def test_a_single_node_does_not_start_over_but_can_be_restored(tmp_path, lost):
    """Each restored cluster has a part of its own, which readers get. An earlier part can be named."""
    with pytest.raises(StorageError, match=r"has data.*replidict restore"):
        ReplicatedDict(tmp_path / "node", archive=lost)
    [part] = lost.iterdir()
    files = files_in(lost)
    for expected, name in enumerate(["node", "again"], 3):
        ReplicatedDict.restore(lost, tmp_path / name)
        with ReplicatedDict(tmp_path / name, archive=lost) as d:
            assert d.increment("n") == expected
    assert (Archive(lost).at(None)["n"], Archive(part).at(None)["n"]) == (4, 2)
    with pytest.raises(HistoryLost, match=rf"earlier part.*{part.name}"):
        Archive(lost).at(1000)
    assert Archive(lost).at(1).revision == 1
    assert [name for name in files_in(lost) if name.startswith(part.name)] == files


@pytest.mark.parametrize("fault", ["denied", "hanging"])
def test_a_single_node_does_not_start_without_seeing_the_archive(tmp_path, archive, weather, fault):
    """A node that has data does."""
    ReplicatedDict(tmp_path / "old").close()
    weather.error = PermissionError("denied")
    with ReplicatedDict(tmp_path / "old", archive=archive) as d:
        d["a"] = 1
    if fault == "hanging":
        weather.answers.clear()
    with pytest.raises(StorageError, match=r"can't be read \((denied|no answer).*replidict restore"):
        ReplicatedDict(tmp_path / "node", archive=archive, timeout=0.1)


def test_nodes_with_discover_wait_for_the_restored_one(tmp_path, lost):
    addresses = free_addresses(2)
    how = {"discover": addresses, "voter_count": 2, "archive": lost, "options": OFTEN, **credentials()}
    with ReplicatedDict(tmp_path / "second", address=addresses[1], **how) as second:
        with ReplicatedDict(tmp_path / "empty", address=addresses[0], **how) as first:
            for node in (first, second):
                wait_until(
                    lambda node=node: re.search("has data.*replidict restore", node.status().waiting_for or ""),
                    "it names the archive",
                )
        ReplicatedDict.restore(lost, tmp_path / "first", address=addresses[0])
        with ReplicatedDict(tmp_path / "first", address=addresses[0], **how):
            assert second.increment("n", timeout=60) == 3
            uploaded(second)
    assert Archive(lost).at(None)["n"] == 3


def test_nodes_with_discover_found_over_an_empty_archive(tmp_path, archive):
    [address] = free_addresses(1)
    with ReplicatedDict(
        tmp_path / "node", address=address, discover=address, voter_count=1, archive=archive, **credentials()
    ) as d:
        count(d, 1)
    assert has_every_revision(archive, 1)


def test_a_founder_looks_again_if_the_archive_does_not_answer(archive, weather, monkeypatch):
    monkeypatch.setattr(founding_guard, "LISTING_TIMEOUT", 0.05)
    guard = founding_guard.FoundingGuard(FragileFolder(archive, weather), "")
    with requests_lost(weather) as recover:
        assert "has not answered" in guard.waiting_for()
        recover()
        wait_until(lambda: guard.waiting_for() is None, "the archive is known to be empty")


def test_founders_with_peers_leave_the_archive_of_another_cluster_alone(tmp_path, lost, caplog):
    files = files_in(lost)
    with cluster(tmp_path, 2, archive=lost, options=OFTEN) as nodes:
        count(nodes[0], 1)
        wait_until(lambda: "replidict restore" in caplog.text, "the error is logged")
        assert all(node.status().archive_lag > 0 for node in nodes)
    assert files_in(lost) == files


@pytest.mark.parametrize("fault", ["is lost", "is unreachable"])
def test_the_lag_of_an_idle_dict_grows_if_its_archive_fails(tmp_path, archive, weather, fault):
    """It is 0 again only when the archive can be restored."""
    with ReplicatedDict(tmp_path / "node", archive=archive, options=replace(OFTEN, archive_retain=4.0)) as d:
        count(d, 1)
        uploaded(d)
        if fault == "is lost":
            weather.is_full = True
            archive.rename(tmp_path / "lost")
        else:
            weather.error = OSError("unreachable")
        wait_until(lambda: d.status().archive_lag, "there is a lag")
        weather.is_full = False
        weather.error = None
        uploaded(d)
        assert Archive(archive).at() == {"n": 1}


def test_a_program_that_runs_for_a_moment_renews_and_prunes_its_archive(tmp_path, archive):
    """It closes its dict before any regular upkeep is due."""

    def is_pruned():
        with ReplicatedDict(tmp_path / "node", archive=archive, options=Options(archive_retain=0.1)) as d:
            runs = d.increment("n")
        assert Archive(archive).at() == {"n": runs}
        return not any("/000000000001-" in name for name in files_in(archive))

    wait_until(is_pruned, "the first segment is gone")
