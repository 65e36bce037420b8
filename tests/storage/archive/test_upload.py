"""What the uploader puts into an archive, with an archive in memory and a node that is only a list of entries."""

import hashlib
import io
import random
from collections import Counter
from contextlib import contextmanager, nullcontext, suppress
from itertools import count, product
from types import SimpleNamespace

import msgspec
import pytest

from replidict import Options, ReplidictError, StorageError
from replidict.messages.peer_messages import Entry
from replidict.storage.archive import merging, own_part, pruning, sources, upload, upload_checks
from replidict.storage.archive.files import read_segment
from replidict.storage.archive.origin import NodeFacts
from replidict.storage.archive.parts import parts_of, rivals
from replidict.storage.archive.stamps import Stamp, stamped
from replidict.storage.archive.upload import Uploader
from replidict.storage.archive.urls import place_at

HOUR = 3600
SNAPSHOT = b"a snapshot".ljust(8192)


class File(bytes):
    """Stands for the path of a file with this content."""

    def open(self, mode):
        return io.BytesIO(self)

    def unlink(self):
        pass


class Memory:
    """An archive that counts its requests, and can fail the one with a given number. It has no clock by default."""

    def __init__(self, shared=None, prefix=""):
        self.shared = shared or SimpleNamespace(
            files={}, requests=Counter(), downloads=[], fails_at=None, times={}, now=None
        )
        self.files = self.shared.files
        self.requests = self.shared.requests
        self._prefix = prefix

    def __str__(self):
        return f"memory/{self._prefix}".rstrip("/")

    def _request(self, kind):
        self.requests[kind] += 1
        if self.requests.total() == self.shared.fails_at:
            raise OSError("unreachable")

    def sizes(self):
        self._request("list")
        return {
            name.removeprefix(self._prefix): len(data)
            for name, data in self.files.items()
            if name.startswith(self._prefix)
        }

    def folders(self):
        return list({name.partition("/")[0] for name in self.sizes()})

    def read(self, name):
        return self.files[self._prefix + name]

    def local(self, name, temporary):
        self.shared.downloads.append(name)
        return nullcontext(File(self.read(name)))

    def real_folder(self):
        return None

    def written_at(self, name):
        return self.shared.times[self._prefix + name]

    def write(self, name, content):
        self._request("write")
        self.shared.times[self._prefix + name] = self.shared.now and self.shared.now()
        self.files[self._prefix + name] = content
        self._request("answer")

    def remove(self, name):
        self._request("remove")
        self.files.pop(self._prefix + name, None)

    def sub(self, name):
        return Memory(self.shared, f"{name}/")


class Node:
    """A node that has the entries after `oldest`, and has applied all but the last `behind`."""

    restore_advice = "replidict restore memory"
    seen_folder = None
    checked_files = frozendict()

    def __init__(self, identity="a" * 32, cluster_id="1" * 32, log=(), revision=0):
        self.identity = identity
        self.cluster_id = cluster_id
        self.revision = revision
        self.log = list(log)
        self.terms = {}
        self.oldest = 0
        self.behind = 0
        self.time = 1.8e9
        self.has_room = True
        self.has_majority = True
        self.stalled_at = None

    def note_attempt(self, index):
        self.stalled_at = index

    def note_seen(self, folder):
        self.seen_folder = folder

    def note_checked(self, fingerprints):
        self.checked_files = fingerprints

    def temporary_file(self, size):
        return None

    def write(self, count=1, seconds=10):
        for _ in range(count):
            command = stamped(msgspec.msgpack.encode([len(self.log)]), Stamp(self.time, 0, 0, 0))
            self.log.append(Entry(len(self.log) + 1, 1, command))
        self.time += seconds
        return len(self.log)

    def uploader(self, archive, **options):
        return Uploader(archive, self, Options(**options), lambda: self.time)

    def facts(self):
        return NodeFacts(self.identity, self.cluster_id, len(self.log) - self.behind, self.revision)

    def replays_from_start(self):
        return not self.revision

    def recovered_up_to(self):
        return len(self.log)

    def snapshot_bytes(self):
        return 0

    def term_id(self, index):
        return self.terms.get(index, "")

    def catch_up(self):
        if not self.has_majority:
            raise ReplidictError("no majority")
        self.behind = 0

    def entries_after(self, index):
        return self.log[index : index + 7] if index >= self.oldest else None

    @contextmanager
    def snapshot(self):
        if not self.has_room:
            raise ReplidictError("the disk is full")
        file = {"path": File(SNAPSHOT), "size": len(SNAPSHOT), "sha256": hashlib.sha256(SNAPSHOT).digest()}
        yield SimpleNamespace(index=len(self.log), revision=self.revision, **file)


def restorable(archive, node):
    """Return the indexes whose state can be rebuilt from the latest part. Its entries must be those of the node."""
    archive.shared.fails_at = None
    part, (_, files) = max(parts_of(archive).items())
    entries = {entry.index: entry for file in files.segments for entry in read_segment(archive.sub(part.name), file)}
    assert all(entry == node.log[index - 1] for index, entry in entries.items())
    found = {0, *(file.index for file in files.snapshots)}
    for index in sorted(entries):
        if index - 1 in found:
            found.add(index)
    return sorted(found - {0})


def set_clock(monkeypatch, clock):
    for module in (own_part, pruning, upload):
        monkeypatch.setattr(module, "clock", clock)


def between(first, last):
    return list(range(first, last + 1))


@pytest.fixture(autouse=True)
def no_time_passes(monkeypatch):
    set_clock(monkeypatch, lambda: 0.0)


@pytest.fixture(autouse=True)
def snapshots_are_compared(monkeypatch):
    def check(file, check_abort):
        if file != SNAPSHOT:
            raise StorageError("damaged")

    monkeypatch.setattr(upload_checks, "check", check)


@pytest.fixture
def archive():
    return Memory()


@pytest.fixture
def node():
    return Node()


def test_uploaders_continue_each_other_and_may_overlap(archive, node):
    """Two members that both believe it is their turn leave a complete archive, and a third continues it."""
    one = node.uploader(archive)
    other = node.uploader(archive)
    for uploader in [one, other, other, one, other]:
        uploader.upload(node.write(3))
    before = archive.requests["write"]
    node.uploader(archive).upload(node.write(20))
    assert archive.requests["write"] == before + 1
    assert restorable(archive, node) == between(1, 35)


def append_large_entries(node, count):
    """Give the node entries of 100 kB that can't be compressed."""
    for _ in range(count):
        command = msgspec.msgpack.encode([random.randbytes(100_100)])
        node.log.append(Entry(len(node.log) + 1, 1, command))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds_per_file", "bytes_per_second", "has_stalled", "expected"),
    [
        pytest.param(0, 500_000, False, [30], id="a run begins with a full segment"),
        pytest.param(0, 500_000, True, [3, 10, 17], id="after a stall, a slow link gets small segments first"),
        pytest.param(0, 50_000_000, True, [3, 27], id="a fast link gets the rest at once"),
        pytest.param(1.5, 50_000_000, True, [3, 27], id="so does a storage that is slow for each file"),
    ],
)
def test_the_segments_of_a_backlog(
    archive, node, monkeypatch, seconds_per_file, bytes_per_second, has_stalled, expected
):
    """The archive lacks 30 entries. `expected` says how many entries each segment gets."""

    def clock():
        sent = sum(map(len, archive.files.values()))
        return len(archive.files) * seconds_per_file + sent / bytes_per_second

    set_clock(monkeypatch, clock)
    append_large_entries(node, 30)
    node.stalled_at = 1 if has_stalled else None
    node.uploader(archive).upload(len(node.log))
    [(_, files)] = parts_of(archive).values()
    assert [file.last - file.first + 1 for file in files.segments] == expected
    assert restorable(archive, node) == between(1, len(node.log))


def run_briefly(archive, node, is_in_time):
    """Upload as a short run does, which ends at the first file whose size `is_in_time` rejects."""

    def write(part, name, content):
        if not is_in_time(len(content)):
            raise OSError("the program has ended")
        archive.files[f"{part._prefix}{name}"] = content

    uploader = node.uploader(archive)
    with pytest.MonkeyPatch.context() as patch, suppress(OSError):
        patch.setattr(Memory, "write", write)
        uploader.upload(len(node.log))


def archived_entries(archive):
    [(_, files)] = parts_of(archive).values()
    return files.end


@pytest.mark.slow
def test_short_runs_keep_up_if_each_has_time_for_one_file(archive, node):
    """Each writes more than a small segment holds. The first two get nothing through, which costs one more run."""
    for run in range(1, 9):
        append_large_entries(node, 8)
        answers = iter([run > 2, False])
        run_briefly(archive, node, lambda size, answers=answers: next(answers))
        assert run < 4 or archived_entries(archive) == len(node.log)


@pytest.mark.slow
def test_a_segment_that_arrives_after_its_run_is_no_stall(archive, node):
    """The run may have ended while it waited for the answer, or read the file back."""
    append_large_entries(node, 8)
    node.uploader(archive).upload(8)
    node.stalled_at = 1
    append_large_entries(node, 8)
    node.uploader(archive).upload(16)
    [(_, files)] = parts_of(archive).values()
    assert [file.last for file in files.segments] == [8, 16]


@pytest.mark.slow
def test_short_runs_catch_up_over_a_slow_link(archive, node):
    """They do so even if a longer run has got a large segment through before."""
    append_large_entries(node, 22)
    node.uploader(archive).upload(22)
    append_large_entries(node, 12)
    for _ in range(3):
        run_briefly(archive, node, lambda size: size < 1_000_000)
    assert archived_entries(archive) == len(node.log)


@pytest.mark.slow
def test_any_request_may_fail():
    """Whichever request fails, before or after it has taken effect, the next upload and pruning make up for it."""
    # Make each request fail in turn, until a run has fewer requests than `fails_at`.
    for fails_at in count(1):
        archive = Memory()
        node = Node()
        archive.shared.fails_at = fails_at
        uploader = node.uploader(archive, archive_retain=40.0)
        failures = 0
        for _ in range(14):
            try:
                uploader.upload(node.write(2))
                uploader.tidy()
            except OSError:
                failures += 1
        if not failures:
            assert fails_at > 50
            break
        uploader.upload(node.write())
        # The node has 29 entries, and the states of the last 40 seconds must be restorable.
        assert set(between(22, 29)) <= set(restorable(archive, node)), fails_at


def test_a_gap_is_bridged_by_a_snapshot_and_filled_by_another_member(archive, node):
    """If the uploading member lacks entries that the archive needs, it uploads a snapshot, and reports the gap. A
    member that has those entries fills the gap later."""
    node.uploader(archive).upload(node.write(5))
    node.oldest = node.write(5)  # entries 6 to 10 are compacted before they are uploaded
    newcomer = node.uploader(archive)
    newcomer.upload(node.write(2))
    newcomer.upload(node.write(2))
    assert (restorable(archive, node), newcomer.gap) == ([*between(1, 5), 12, 13, 14], 12)

    # Another member still has the whole log.
    node.oldest = 0
    node.uploader(archive).fill()
    newcomer.tidy()
    assert (restorable(archive, node), newcomer.gap) == (between(1, 14), 0)


@pytest.mark.slow
def test_days_of_uploads_keep_the_archive_small(archive, node):
    """Over eight hours with an upload every ten seconds, an upload costs about one request, and segments are merged.
    The archive reaches back the four hours that it must, and at most one more."""
    uploader = node.uploader(archive, archive_retain=4 * HOUR)
    for number in range(1, 8 * 360 + 1):  # 360 uploads per hour
        uploader.upload(node.write())
        if number % 60 == 0:
            uploader.tidy()
    assert archive.requests["write"] < 1.03 * number and archive.requests["list"] <= 2 * (number // 60 + 1)
    assert len(archive.files) < 5 * 6 + 6 + 2 * merging.MERGE_AFTER
    reached = restorable(archive, node)
    assert reached == between(reached[0], number) and 4 * 360 <= len(reached) <= 5 * 360 + 2


def test_merging_brings_back_nothing_that_was_pruned(archive, node):
    """If writes are so rare that small segments expire before there are enough to merge, merging doesn't upload them
    again. With a write every two hours, and four hours retained, three to five states stay restorable."""
    uploader = node.uploader(archive, archive_retain=4 * HOUR)
    for number in range(1, merging.MERGE_AFTER + 2):
        uploader.upload(node.write(seconds=2 * HOUR))
        uploader.tidy()
        assert min(number, 3) <= len(restorable(archive, node)) <= 5, number


def test_pruning_spares_the_newest_snapshot_and_its_log(archive, node):
    """However long the dict is idle, pruning keeps the newest snapshot and the segments after it, and uploads nothing.
    It removes an unfinished file that a killed uploader has left."""
    uploader = node.uploader(archive, archive_retain=HOUR)
    for seconds in (HOUR, HOUR, 1, 1):
        uploader.upload(node.write(seconds=seconds))
    [part] = archive.folders()
    archive.files[f"{part}/.abandoned.part"] = b""
    writes = archive.requests["write"]
    node.time += 1000 * HOUR
    uploader.tidy()
    assert (restorable(archive, node), len(archive.files), archive.requests["write"]) == ([2, 3, 4], 3, writes)


@pytest.mark.parametrize("wrong_by", [-100 * HOUR, 100 * HOUR])
def test_a_wrong_clock_neither_shortens_the_archive_nor_lets_it_grow(archive, node, wrong_by):
    """If the uploader's clock is off by days for one upload, while the archive's is right, the archive still keeps its
    eight hours of states, and not many more."""
    archive.shared.now = lambda: node.time
    options = Options(archive_retain=8 * HOUR)
    for hour in range(1, 31):
        # There is one write per hour. The last argument is the uploader's clock.
        uploader = Uploader(archive, node, options, lambda off=wrong_by * (hour == 10): node.time + off)
        uploader.upload(node.write(seconds=HOUR))
        uploader.tidy()
        assert min(hour, 8) <= len(restorable(archive, node)) <= 13, hour


@pytest.mark.parametrize("hours", [[10], range(10, 16)], ids=["once", "for several snapshots"])
@pytest.mark.parametrize("wrong_by", [-1.8e9, -100 * HOUR, 100 * HOUR, 10_000 * HOUR])
def test_a_wrong_clock_does_not_shorten_an_archive_that_shares_it(archive, node, wrong_by, hours):
    """If the node and the archive share a clock, as with a local folder, and it is wrong during these `hours`, the
    archive still keeps its eight hours of states, and not many more."""
    archive.shared.now = lambda: node.time
    for hour in range(1, 31):
        off = wrong_by * (hour in hours)
        node.time += off
        uploader = node.uploader(archive, archive_retain=8 * HOUR)
        uploader.upload(node.write(seconds=HOUR))
        uploader.tidy()
        node.time -= off
        assert min(hour, 8) <= len(restorable(archive, node)) <= 13 + len(hours), hour


def test_a_long_log_gets_a_snapshot_if_the_node_can_make_one(archive, node, monkeypatch, caplog):
    """If the archived log has grown long, a snapshot is uploaded. A node without disk space for one logs a warning, and
    still uploads the log."""
    monkeypatch.setattr(upload, "LONG_LOG_BYTES", 10 * upload.ENTRY_BYTES)
    node.has_room = False
    node.uploader(archive).upload(node.write(10))
    assert restorable(archive, node) == between(1, 10) and "gets no new snapshot for now" in caplog.text
    node.has_room = True
    node.uploader(archive).upload(node.write())
    assert SNAPSHOT in archive.files.values()


def test_a_full_archive_does_not_keep_the_node_making_snapshots(archive, node, monkeypatch):
    """After a snapshot could not be uploaded, the node rests before it makes another one."""
    node.revision = 10**15  # as after a restore, so the archive needs a snapshot
    make = node.snapshot
    began = node.time
    set_clock(monkeypatch, lambda: node.time)
    # Making a snapshot takes ten seconds, during which one entry is written.
    monkeypatch.setattr(node, "snapshot", lambda: node.write(seconds=10) and make())
    uploader = node.uploader(archive)
    archive.shared.fails_at = 2  # the second request, which is the snapshot's upload
    # The first attempt fails, and the second is refused without making a snapshot.
    for error in (OSError, ReplidictError):
        with pytest.raises(error):
            uploader.upload(1)
    assert node.time == began + 10

    # A minute later, the upload succeeds.
    uploader.upload(node.write(seconds=60))
    assert restorable(archive, node) == [3]


@pytest.mark.parametrize("lost", [slice(None), slice(1), slice(1, 2), slice(2, 3)])
def test_files_that_disappear_are_replaced(archive, node, lost):
    """If all files or any one of them disappear from the archive, `tidy` makes the latest state restorable again, even
    if the dict is idle and the node no longer has the entries."""
    uploader = node.uploader(archive)
    for _ in range(3):
        uploader.upload(node.write())
    for name in sorted(archive.files)[lost]:
        del archive.files[name]
    node.oldest = 3  # all three entries are compacted
    uploader.tidy()
    assert restorable(archive, node)[-1] == 3


def test_a_cluster_uploads_only_to_its_own_archive_or_that_of_its_ancestor(archive, node):
    """An unrelated cluster can't upload to an archive. A restored cluster gets a new folder in it, and the old cluster
    keeps to its own. The old cluster can't upload to an archive that only the restored one has used."""
    node.uploader(archive).upload(node.write(2))
    before = dict(archive.files)
    stranger = Node("b" * 32, node.cluster_id)  # another identity
    with pytest.raises(StorageError, match=r"another cluster.*replidict restore memory"):
        stranger.uploader(archive).upload(stranger.write(5))
    assert archive.files == before

    # A restored cluster has the same identity, a new cluster id and a much higher revision.
    restored = Node(node.identity, "2" * 32, node.log, revision=10**15)
    elsewhere = Memory()
    for place in (archive, elsewhere):
        uploader = restored.uploader(place, archive_retain=1.0)
        uploader.upload(restored.write())
        uploader.tidy()
    assert before.items() < archive.files.items() and restorable(archive, restored) == [3]
    node.uploader(archive).upload(node.write(5))
    assert restorable(archive, restored) == [3]  # readers still get the restored cluster
    with pytest.raises(StorageError, match="another cluster"):
        node.uploader(elsewhere).upload(1)


def read_part(archive, monkeypatch):
    """Return the number of the part that readers get."""
    monkeypatch.setattr(sources, "place_at", lambda location: archive)
    source = sources.open_source("memory")
    source.warn_of_overlap()
    return int(source.name.removeprefix("memory/")[:4])


@pytest.mark.parametrize("old_cluster", ["writes", "is idle"])
def test_readers_get_the_latest_part_while_the_old_cluster_runs(archive, node, monkeypatch, caplog, old_cluster):
    """If a restored cluster uploads to the same archive while the old one still runs, readers get the restored
    cluster's folder, and the old cluster logs that once. Readers are warned and a restore is refused, because the
    restore may be only a trial. An idle old cluster uploads one snapshot for that."""
    running = node.uploader(archive)
    running.upload(node.write(2))
    # A restored cluster has the same identity, a new cluster id and a much higher revision.
    restored = Node(node.identity, "2" * 32, node.log, revision=10**15)
    restored.uploader(archive).upload(restored.write(seconds=0))
    if old_cluster == "writes":
        running.upload(node.write())
    before = dict(archive.files)
    for _ in range(2):
        running.tidy()
    assert len(archive.files.keys() - before.keys()) == (1 if old_cluster == "is idle" else 0)
    assert caplog.text.count("and not this cluster's in 0001-") == 1
    assert read_part(archive, monkeypatch) == 2  # the number of the folder that readers get
    assert "had started: memory/0001-" in caplog.text and "folder out of the archive" in caplog.text
    with pytest.raises(StorageError, match="two histories overlap"):
        sources.open_source("memory").refuse_overlap()
    assert "stop it and move its folder away" in caplog.text  # deleting it could lose writes


@pytest.mark.parametrize("unarchived_entries", [0, 1])
def test_an_old_member_without_a_majority_does_not_block_the_next_restore(archive, node, unarchived_entries):
    """It boots days after its cluster was restored elsewhere. A snapshot would say that the old cluster still runs.
    That includes the daily one, which follows the upload of an old entry."""
    node.uploader(archive).upload(node.write())
    node.write(unarchived_entries)
    restored = Node(node.identity, "2" * 32, node.log, revision=10**15)
    restored.time = node.time + 60
    restored.uploader(archive).upload(restored.write())

    node.time += 3 * 86400
    node.has_majority = False
    uploader = node.uploader(archive)
    uploader.upload(len(node.log))
    with suppress(ReplidictError):
        uploader.tidy()
    assert rivals(parts_of(archive)) == []

    node.has_majority = True
    uploader.tidy()
    assert len(rivals(parts_of(archive))) == 1


def test_an_idle_cluster_whose_clock_is_behind_waits_with_its_snapshot(archive, node):
    """Until its clock has passed the beginning of the newer part, a snapshot would show no overlap."""
    running = node.uploader(archive)
    running.upload(node.write())
    restored = Node(node.identity, "2" * 32, node.log, revision=10**15)
    restored.time = node.time + 60
    restored.uploader(archive).upload(restored.write())
    count_before = len(archive.files)
    added = []
    for _ in range(3):
        running.tidy()
        added.append(len(archive.files) - count_before)
        node.time += 100
    assert added == [0, 1, 1]


@pytest.mark.parametrize("other_id", ["0" * 32, "f" * 32])
def test_a_part_with_the_same_number_causes_no_snapshot(archive, node, other_id):
    """A restore refuses those two parts anyway, whichever of them is listed last."""
    other = Node(other_id)
    other.uploader(archive).upload(other.write())
    other_files = dict(archive.files)
    archive.files.clear()
    running = node.uploader(archive)
    running.upload(node.write())
    archive.files.update(other_files)
    before = dict(archive.files)
    running.tidy()
    assert archive.files == before


def test_a_cluster_created_over_an_unmounted_folder_does_not_hide_the_lost_one(archive, node, monkeypatch):
    """A new cluster starts uploading while the archive's disk is unmounted, and continues after it is mounted again.
    Readers then get an error that names both clusters' folders, until a restored cluster begins a later one."""
    node.uploader(archive).upload(node.write(2))
    mounted = dict(archive.files)

    # The disk is unmounted, so the new cluster finds an empty archive.
    stranger = Node("0" * 32)
    archive.files.clear()
    uploader = stranger.uploader(archive)
    uploader.upload(stranger.write())

    # The disk is mounted again.
    archive.files.clear()
    archive.files.update(mounted)
    uploader.upload(stranger.write())
    uploader.tidy()
    with pytest.raises(StorageError, match=r"memory/0001-0000.*memory/0001-aaaa"):
        read_part(archive, monkeypatch)

    # The lost cluster is restored, and readers get its new folder, number 2.
    restored = Node(node.identity, "2" * 32, node.log, revision=10**15)
    restored.time = node.time + 60
    restored.uploader(archive).upload(restored.write())
    assert read_part(archive, monkeypatch) == 2


@pytest.mark.parametrize("written_since", [1, 9])
def test_a_cluster_that_was_put_back_begins_a_new_part(archive, node, written_since):
    """If a cluster is put back to old copies of its directories, it uses log indexes again, so it uploads to a new
    folder of the archive. A member that is merely behind keeps using the old folder."""
    node.uploader(archive).upload(node.write(6))
    # A member that has applied only 3 of the 6 archived entries uploads.
    node.behind = 3
    node.uploader(archive).upload(3)
    assert len(archive.folders()) == 1

    # The cluster is put back to entry 3, and writes new entries in another term.
    del node.log[3:]
    node.terms = dict.fromkeys(range(4, 20), "another term")
    for _ in range(2):
        node.uploader(archive).upload(node.write(written_since))
    # The new folder begins with a snapshot from the first of these uploads.
    assert len(archive.folders()) == 2 and restorable(archive, node) == between(3 + written_since, len(node.log))


@pytest.mark.parametrize(
    ("damaged", "length", "is_restarted"),
    [*product([1, 2], [0, 30], [False, True]), *product([0], [0, 30, 4096], [False, True])],
)
def test_a_file_that_was_cut_short_is_replaced(archive, node, damaged, length, is_restarted):
    """If the snapshot or a segment in the archive is truncated, `tidy` replaces it. Until that succeeds, the uploader
    doesn't count the archive as restorable."""
    node.revision = 10**15  # as after a restore, so the archive begins with a snapshot
    uploader = node.uploader(archive)
    for _ in range(3):
        uploader.upload(node.write())
    # Truncate one of the three files.
    name = sorted(archive.files)[damaged]
    cut = archive.files[name][:length]
    archive.files[name] = cut
    uploader = node.uploader(archive) if is_restarted else uploader

    # The node has no disk space for a new snapshot, so the damaged file stays.
    node.has_room = False
    with pytest.raises(ReplidictError):
        uploader.tidy()
    assert uploader.reached == 0 and name in archive.files
    node.has_room = True
    uploader.tidy()
    assert uploader.reached == restorable(archive, node)[-1] == 3 and cut not in archive.files.values()


@pytest.mark.slow
@pytest.mark.parametrize("has_history", [False, True])
def test_the_segments_of_short_runs_are_merged(archive, node, has_history):
    """If a program runs 200 times, and each run uploads one small segment, later runs merge those segments. That works
    even if the node no longer has the old entries."""
    for _ in range(200):
        node.oldest = 0 if has_history else len(node.log)
        uploader = node.uploader(archive)
        uploader.upload(node.write(seconds=60))
        uploader.tidy()
    assert restorable(archive, node) == between(1, 200) and len(archive.files) < merging.MERGE_AFTER + 5


@pytest.mark.parametrize("has_room", [True, False], ids=["room", "no room for a new snapshot"])
def test_pruning_keeps_what_a_damaged_snapshot_would_replace(archive, node, has_room):
    """The snapshot has its full size. It is deleted instead of the files before it, and the uploads go on."""
    uploader = node.uploader(archive, archive_retain=4 * HOUR)
    for _ in range(2):
        uploader.upload(node.write(seconds=2 * HOUR))
    damaged = max(name for name in archive.files if name.endswith(".db"))
    archive.files[damaged] = SNAPSHOT[::-1]
    node.has_room = has_room
    while damaged in archive.files:
        assert restorable(archive, node)[0] == 1
        uploader.upload(node.write(seconds=HOUR / 2))
        uploader.tidy()
    uploader.upload(node.write())
    assert restorable(archive, node) == between(1, len(node.log)) and uploader.reached == len(node.log)


def test_pruning_reads_the_kept_snapshot_once(archive, node, monkeypatch):
    """It is not downloaded again while the deletions fail, or when nothing is left to delete."""
    for _ in range(2):
        node.uploader(archive, archive_retain=HOUR).upload(node.write(seconds=HOUR))
    node.uploader(archive).tidy()  # the check of the newest snapshot is a separate one
    archive.shared.downloads.clear()
    node.time += 10 * HOUR
    uploader = node.uploader(archive, archive_retain=HOUR)
    with monkeypatch.context() as patch:
        patch.setattr(Memory, "remove", deny)
        with pytest.raises(PermissionError):
            uploader.tidy()
    uploader.tidy()
    node.uploader(archive, archive_retain=HOUR).tidy()
    assert restorable(archive, node) == [2] and len(archive.shared.downloads) == 1


def test_a_snapshot_that_cannot_be_checked_is_not_deleted(archive, node, monkeypatch):
    """Nor is anything before it. The fault may be this machine's."""

    def fail(*arguments):
        raise StorageError("not a usable snapshot") from OSError("Too many open files")

    uploader = node.uploader(archive, archive_retain=HOUR)
    uploader.upload(node.write(seconds=HOUR))
    before = dict(archive.files)
    node.time += 10 * HOUR
    monkeypatch.setattr(upload_checks, "check", fail)
    with pytest.raises(StorageError, match="not a usable snapshot"):
        uploader.tidy()
    assert archive.files == before


def garble_uploads(patch, garble):
    write = Memory.write
    patch.setattr(Memory, "write", lambda self, name, content: write(self, name, garble(content)))


def deny(*arguments):
    raise PermissionError("Access Denied")


@pytest.mark.parametrize("revision", [0, 5], ids=["segment", "snapshot"])
@pytest.mark.parametrize(
    "garble", [lambda data: b"2000\r\n" + data, lambda data: data[::-1]], ids=["header", "same size"]
)
def test_an_upload_that_comes_back_damaged_has_failed(monkeypatch, revision, garble):
    """A storage that changes every file never counts as up to date, and keeps no damaged file."""
    archive = Memory()
    node = Node(revision=revision)
    uploader = node.uploader(archive)
    garble_uploads(monkeypatch, garble)
    for _ in range(3):
        with pytest.raises(OSError, match="came back damaged"):
            uploader.upload(node.write())
    assert (uploader.reached, archive.files) == (0, {})


def with_a_hole(data):
    return data[:20] + b"hole" + data[24:]


@pytest.mark.parametrize("kind", ["segment", "snapshot"])
@pytest.mark.parametrize("garble", [with_a_hole, lambda data: data[:-1]], ids=["hole", "cut short"])
def test_a_storage_that_begins_to_damage_uploads(archive, node, monkeypatch, kind, garble):
    """No damaged upload counts, so the archive stays behind until the storage works again."""
    uploader = node.uploader(archive)
    uploader.upload(node.write())
    node.write()
    node.oldest = 2 if kind == "snapshot" else 0
    with monkeypatch.context() as patch:
        garble_uploads(patch, garble)
        for _ in range(3):
            with pytest.raises(OSError, match="came back damaged"):
                uploader.upload(2)
            assert uploader.reached == 1
    uploader.upload(2)
    assert restorable(archive, node) == [1, 2]


@pytest.mark.parametrize("revision", [0, 5], ids=["segment", "snapshot"])
@pytest.mark.parametrize("garble", [bytes, with_a_hole], ids=["intact", "damaged"])
def test_an_upload_counts_only_once_it_has_been_read_back(archive, monkeypatch, revision, garble):
    """While reading fails, the listing shows the file, but that is not enough. No further files pile up meanwhile."""
    node = Node(revision=revision)
    uploader = node.uploader(archive)
    node.write()
    with monkeypatch.context() as patch:
        garble_uploads(patch, garble)
        patch.setattr(Memory, "read", deny)
        for _ in range(3):
            with pytest.raises(PermissionError):
                uploader.upload(1)
            node.time += 10
    assert (uploader.reached, len(archive.files)) == (0, 1)
    uploader.upload(1)
    uploader.tidy()
    assert restorable(archive, node) == [1] and uploader.reached == 1
    assert all(data == SNAPSHOT for name, data in archive.files.items() if name.endswith(".db"))


def test_a_snapshot_that_was_never_read_back_is_checked_by_the_next_run(archive, node, monkeypatch):
    """It has a hole, but its full size."""
    node.revision = 5
    with monkeypatch.context() as patch:
        garble_uploads(patch, with_a_hole)
        patch.setattr(Memory, "read", deny)
        with pytest.raises(PermissionError):
            node.uploader(archive).upload(node.write())
    uploader = node.uploader(archive)
    uploader.upload(node.write())
    uploader.tidy()
    assert [data for name, data in archive.files.items() if name.endswith(".db")] == [SNAPSHOT]
    assert uploader.reached == restorable(archive, node)[-1] == 2


@pytest.mark.parametrize("file_times", ["kept", "not kept", "refused"])
@pytest.mark.parametrize("mishap", ["lost", "cut short", "overwritten"])
def test_a_segment_that_an_earlier_run_has_checked_is_still_replaced(archive, node, monkeypatch, mishap, file_times):
    """An overwritten one has its old size, as when another member uploads it again, and stops before reading it."""
    if file_times == "kept":
        archive.shared.now = lambda: node.time
    elif file_times == "refused":
        monkeypatch.setattr(Memory, "written_at", deny)

    def run():
        uploader = node.uploader(archive)
        uploader.upload(node.write())
        uploader.tidy()

    run()
    [(name, content)] = archive.files.items()
    run()
    if mishap == "lost":
        archive.remove(name)
    elif mishap == "cut short":
        archive.files[name] = content[:-1]
    else:
        archive.write(name, with_a_hole(content))
    run()
    assert restorable(archive, node)[-1] == 3


def test_each_member_reads_the_newest_snapshot_once(archive, node):
    """That holds however often it is restarted. For the member that has uploaded it, the read-back counts."""
    node.revision = 5
    uploader = node.uploader(archive)
    uploader.upload(node.write())
    uploader.tidy()
    other = Node(log=node.log, revision=5)
    for member, downloads in [(node, 1), (other, 2), (other, 2)]:
        member.uploader(archive).tidy()
        assert len(archive.shared.downloads) == downloads


@pytest.mark.parametrize("form", ["{}", "local://{}"], ids=["folder", "url"])
@pytest.mark.parametrize("is_mount_point", [False, True])
@pytest.mark.parametrize("is_restarted", [False, True])
def test_nothing_is_uploaded_below_a_bare_mount_point(tmp_path, node, form, is_mount_point, is_restarted):
    """The archive is the share, or a folder on it. Uploads go on once it is back. A rename stands in for unmounting."""
    mount = tmp_path / "mnt"
    place = place_at(form.format((mount if is_mount_point else mount / "orders").as_posix()))
    uploader = node.uploader(place)
    uploader.upload(node.write())
    mount.rename(tmp_path / "share")
    mount.mkdir()
    node.write()
    if is_restarted:
        uploader = node.uploader(place)
    else:
        with pytest.raises(FileNotFoundError):
            uploader.upload(2)
    with pytest.raises(StorageError, match="Mount its share"):
        uploader.upload(2)
    assert uploader.reached == 0 and not [*mount.iterdir()]

    mount.rmdir()
    (tmp_path / "share").rename(mount)
    uploader.upload(2)
    [(_, files)] = parts_of(place).values()
    assert files.end == uploader.reached == 2


def test_a_member_that_has_only_looked_at_the_archive_remembers_it(tmp_path, node):
    """It may become the leader after the share is gone."""
    node.uploader(place_at(tmp_path / "share")).upload(node.write())
    follower = Node(log=node.log)
    follower.uploader(place_at(tmp_path / "share")).check_folder()
    (tmp_path / "share").rename(tmp_path / "gone")
    with pytest.raises(StorageError, match="Mount its share"):
        follower.uploader(place_at(tmp_path / "share")).upload(1)
    follower.uploader(place_at(tmp_path / "another archive")).upload(1)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["another archive", "gone"]


def test_the_pause_after_a_refused_snapshot_gives_the_reason(monkeypatch):
    """The log shows only one error a minute, so each one must have the storage's reason."""
    monkeypatch.setattr(Memory, "write", deny)
    set_clock(monkeypatch, count().__next__)
    monkeypatch.setattr(upload, "REST", HOUR)
    node = Node(revision=5)
    uploader = node.uploader(Memory())
    for error in (PermissionError, ReplidictError):
        with pytest.raises(error, match="Access Denied"):
            uploader.upload(node.write())
