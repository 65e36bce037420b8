"""A damaged member is restarted with its usual arguments: it repairs itself, or says why not (guarantee: Fail-stop)."""

import logging
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from unittest import mock

import pytest

from replidict import Options, ReadTimeout, RemovedError, ReplicatedDict, StorageError
from replidict.node.repair import steps
from replidict.node.repair.files import DAMAGED, MEMBER, REPAIR
from replidict.raft.replication import Replication
from replidict.storage import disk_space
from replidict.storage.directory import DIVERGED, FILE_NAME, SUPERSEDED
from replidict.storage.high_water_mark import read_mark
from replidict.storage.state.journal import LARGE_KEYS
from replidict.transport import unix
from tests.support import serving
from tests.support.clusters import founding_as_before_2, free_addresses, wait_until
from tests.support.platforms import needs_linux
from tests.support.repairs import damage_database, wait_for_voters
from tests.support.wire import SECRET, Certificates

VALUE = "a value that is easy to find in the file"


class Trio(ExitStack):
    """Three members with one key. The last one, in `path`, is stopped."""

    def __init__(self, root, way="peers", **arguments):
        super().__init__()
        self.root = root
        self.way = way
        self.arguments = arguments
        self.addresses = free_addresses(3)
        self.path = root / "n2"

    def __enter__(self):
        self.first, self.second, last = map(self.open, range(3))
        last["key"] = VALUE
        wait_for_voters(last)
        wait_until((self.path / MEMBER).exists, "the member can repair itself")
        last.close()
        self.first.barrier()
        return self

    def open(self, number=2, **changes):
        own = self.addresses[number]
        ways = {
            "peers": [each for each in self.addresses if each != own],
            "join": self.addresses[0] if number else None,
            "discover": self.addresses,
        }
        arguments = {"address": own, self.way: ways[self.way], "timeout": 60} | self.arguments | changes
        return self.enter_context(ReplicatedDict(self.root / f"n{number}", **arguments))

    def files(self):
        """Return a hash of each file of the last member, except SQLite's `-shm` file, which every reader rebuilds."""
        paths = set(self.path.rglob("*")) - {self.path / f"{FILE_NAME}-shm"}
        return {path: hash(path.read_bytes()) for path in paths if path.is_file()}

    def kill(self, then):
        """Run the last member in a process that executes `then`, and dies without closing the dict `d`."""
        opening = f"ReplicatedDict({str(self.path)!r}, address={self.addresses[2]!r}, timeout=60)"
        program = f"import os\nfrom replidict import ReplicatedDict\nd = {opening}\n{then}\nos._exit(0)"
        subprocess.run([sys.executable, "-c", program], check=True, timeout=120)

    def refuses(self, why, error=StorageError, **changes):
        """Check that opening the last member raises an error that matches `why`, and changes none of its files."""
        before = self.files()
        with pytest.raises(error, match=why):
            self.open(**changes)
        assert self.files() == before


@pytest.fixture
def trio(tmp_path):
    with Trio(tmp_path) as trio:
        yield trio


def make_unreadable(file):
    """Make reads of the file fail as on a bad sector. It links to the process's memory, where address 0 is unmapped."""
    file.unlink(missing_ok=True)
    file.symlink_to("/proc/self/mem")


@contextmanager
def writing(d):
    """Keep writing, and fail if a write does."""
    over = threading.Event()

    def write():
        while not over.wait(0.005):
            d[f"load/{len(d)}"] = 0

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            over.set()
        writer.result()


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("share", [False, True])
@pytest.mark.parametrize("way", ["peers", "join", "discover"])
def test_a_restart_repairs_a_member_under_load(tmp_path, caplog, way, share):
    """A member with a damaged database repairs itself at a restart: it ends as a voter with all the data, and keeps the
    damaged files. Writes on another member keep succeeding."""
    caplog.set_level(logging.INFO, "replidict")
    protection = {"tls": Certificates(tmp_path).good} if way == "join" else {"secret": SECRET}
    with Trio(tmp_path, way, **protection) as trio:
        file = trio.path / FILE_NAME
        file.write_bytes(file.read_bytes().replace(b"easy", b"Easy"))
        began = time.time()
        with writing(trio.first):
            d = trio.open(share=share)
            assert d["key"] == VALUE
            wait_for_voters(d)
        d.barrier()
        assert d.snapshot() == trio.first.snapshot()
        assert b"Easy" in (trio.path / DAMAGED / FILE_NAME).read_bytes()
        assert trio.first.status().repaired_at is None
        assert began <= (repaired_at := d.status().repaired_at) <= time.time()
        lines = "This node repairs itself", "is being repaired", "has the dict again"
        wait_until(lambda: all(line in caplog.text for line in lines), "the log tells of the repair")

        # The time of the repair survives a restart.
        d.close()
        assert trio.open().status().repaired_at == repaired_at


@pytest.mark.exhaustive
def test_serve_repairs_a_lost_log(tmp_path):
    """If a killed `replidict serve` node has lost its write-ahead log, the same command repairs it, and its metrics
    show the repair."""
    with serving.three_served_nodes(tmp_path) as (nodes, urls):
        serving.curl("-X", "PUT", "-d", "42", f"{urls[0]}/kv/key?timeout=60")
        wait_until(lambda: len(list(tmp_path.rglob(MEMBER))) == 3, "the members can repair themselves")
        nodes[2].end(signal.SIGKILL)
        max(tmp_path.rglob(f"{FILE_NAME}-wal")).unlink()
        nodes[2].start()
        serving.wait_until_ready(urls[2])
        assert serving.status(urls[2])["keys"] == 1
        wait_until(lambda: all(each["voter"] for each in serving.members(urls[2])), "all members vote")
        assert "\nreplidict_repaired_time_seconds" in serving.curl(f"{urls[2]}/metrics")


@pytest.mark.slow
@needs_linux("a file that raises EIO")
def test_a_read_error_leads_to_a_repair(trio, monkeypatch):
    """A member repairs itself if its `mark` file or its database can't be read. If only the `member` file can't be
    read, there is no new repair."""
    monkeypatch.setattr(steps, "REPAIR_COOLDOWN", 0)  # allow more than one repair a day
    for name in ("mark", FILE_NAME, MEMBER):
        previous_record = (trio.path / REPAIR).exists() and (trio.path / REPAIR).read_text()
        make_unreadable(trio.path / name)
        with trio.open() as d:
            assert d["key"] == VALUE
            wait_for_voters(d)
            wait_until((trio.path / MEMBER).exists, "the member can repair itself")
        record = (trio.path / REPAIR).read_text()
        assert "Input/output error" in record and (record == previous_record) is (name == MEMBER)


@pytest.mark.slow
def test_a_damaged_journal_is_repaired(trio):
    """A member repairs itself if a record of its journal has a wrong checksum. The test kills the node, because only a
    killed node leaves a journal."""
    trio.first.update(dict.fromkeys(range(LARGE_KEYS), "old"))

    # Before the kill, flush the table, and then change every 37th key. Such scattered changes go to the journal.
    trio.kill(
        "d.barrier(); node = d._core.copy; node.call_and_wait(node.store.flush)\n"
        f"d.update(dict.fromkeys(range(0, {LARGE_KEYS}, 37), 'new')); node.call_and_wait(node.store.write_changes)"
    )
    with closing(sqlite3.connect(trio.path / FILE_NAME)) as db, db:
        assert db.execute("UPDATE journal SET crc = crc + 1").rowcount
    assert trio.open()[37] == "new"
    assert "journal record" in (trio.path / REPAIR).read_text()


@pytest.mark.slow
def test_an_attached_program_outlives_the_repair(trio):
    """If the node process of a shared dict dies and the next one finds damage, the program keeps working through the
    repair and loses no data."""
    d = trio.open(share=True)
    d["before"] = 1
    with unix.call(trio.path) as sock:
        _, node_process = unix.peer_of(sock)
    os.kill(node_process, signal.SIGSTOP)
    damage_database(trio.path)
    os.kill(node_process, signal.SIGKILL)
    d["after"] = 2
    assert dict(d) == {"key": VALUE, "before": 1, "after": 2}
    wait_until(lambda: d.status().repaired_at is not None, "the status shows the repair")


@pytest.mark.slow
def test_a_member_is_repaired_at_a_new_address(tmp_path):
    """With `discover=`, a damaged member repairs itself even if it restarts at a new address, as containers
    often do."""
    with Trio(tmp_path, "discover") as trio:
        damage_database(trio.path)
        d = trio.open(address=free_addresses(1)[0])
        assert d["key"] == VALUE
        wait_for_voters(d)


@pytest.mark.slow
def test_a_shared_member_finds_peers_that_have_moved(tmp_path):
    """A damaged member with `share=True` uses the program's `discover=` function to find peers that have moved. If that
    function fails, opening raises its error."""
    with Trio(tmp_path, "discover") as trio:
        trio.first.close()
        trio.second.close()
        trio.addresses = free_addresses(3)
        assert all(d.wait_ready(60) for d in [trio.open(0), trio.open(1)])
        damage_database(trio.path)
        trio.refuses("ZeroDivisionError", share=True, discover=lambda: 1 / 0, timeout=2)
        assert trio.open(share=True, discover=lambda: trio.addresses)["key"] == VALUE


@pytest.mark.slow
def test_a_member_needs_no_list_to_repair_itself(trio):
    """A damaged member that is opened with `peers=[]` repairs itself from the members that its directory names."""
    damage_database(trio.path)
    d = trio.open(peers=[])
    assert d["key"] == VALUE
    wait_for_voters(d)


@pytest.mark.slow
def test_a_deleted_database_is_damage_even_without_a_mark(tmp_path):
    """With `durability="process"`, a directory whose database was deleted counts as damaged and is repaired. Only the
    `member` file shows that it is not new."""
    with Trio(tmp_path, options=Options(durability="process")) as trio:
        (trio.path / FILE_NAME).unlink()
        trio.refuses("is missing.*repair=False", options=Options(durability="process", repair=False))
        assert trio.open()["key"] == VALUE


@pytest.mark.slow
def test_reads_wait_if_the_record_is_damaged_before_the_admission(tmp_path):
    """If a repair is interrupted before the node has rejoined, and the record of the repair is damaged, the first read
    after the next start still returns the cluster's data."""
    with Trio(tmp_path, "discover") as trio:
        damage_database(trio.path)

        # The invalid file name interrupts the repair.
        with mock.patch.object(steps, "NODE_FILES", (*steps.NODE_FILES, None)), pytest.raises(TypeError):
            trio.open()
        (trio.path / REPAIR).write_text("damaged")
        assert trio.open().get("key") == VALUE


@pytest.mark.slow
def test_reads_wait_until_the_dict_is_back(trio):
    """Until a member under repair has received the data, its reads time out instead of showing an empty dict. That
    holds after a restart too, even if the record of the repair is damaged."""
    damage_database(trio.path)
    send = Replication._send_entries

    def to_others(self, peer, now):
        if peer.address != trio.addresses[2]:
            send(self, peer, now)

    with mock.patch.object(Replication, "_send_entries", to_others):
        trio.open().close()
        (trio.path / REPAIR).write_text("damaged")
        d = trio.open(timeout=0.1)
        for read in (len, dict, lambda d: d.get("key"), lambda d: "key" in d):
            with pytest.raises(ReadTimeout, match="is being repaired"):
                read(d)
    assert d.wait_ready(60)
    assert d["key"] == VALUE


@pytest.mark.slow
def test_an_interrupted_repair_never_creates_a_cluster(trio):
    """An interrupted repair continues at the next start instead of creating a new cluster, even if the member was
    removed in the meantime."""
    damage_database(trio.path)

    # The invalid file name interrupts the repair.
    with mock.patch.object(steps, "NODE_FILES", (FILE_NAME, None)), pytest.raises(TypeError):
        trio.open()
    trio.refuses("repair=False.*next start continues", options=Options(repair=False))
    trio.first.remove_peer(trio.addresses[2])
    d = trio.open()
    assert d["key"] == VALUE
    wait_for_voters(d)


@pytest.mark.slow
def test_what_a_node_refuses_by_itself(trio):
    """A damaged node refuses to repair itself with `repair=False`, without its own address, without disk space, or with
    a damaged identity. Each error says why and what to do, and no file changes."""
    damage_database(trio.path)
    trio.refuses(r"Options\(repair=False\). Leave that out", options=Options(repair=False))
    trio.refuses("without address=.*give its address", address=None, peers=[])
    trio.refuses("Use its own address", address=free_addresses(1)[0])
    reserve_of = disk_space.reserve_of
    with mock.patch.object(disk_space, "reserve_of", lambda path: (0, 0) if path == trio.path else reserve_of(path)):
        trio.refuses("no room for another copy.*Make room")

    # Damage the identity file by changing a digit of the address in it.
    member = trio.path / MEMBER
    member.write_bytes(member.read_bytes().replace(b"127", b"128"))
    trio.refuses("identity is missing or damaged.*replace a member by hand")


@pytest.mark.slow
@pytest.mark.parametrize("killed", [False, True])
def test_a_refusal_after_a_bad_row_changes_no_file(trio, killed):
    """If a row has a wrong checksum and `repair=False`, opening fails and changes no file. In particular, the
    write-ahead log of a killed node is not copied into the damaged database."""
    if killed:
        trio.kill("d['later'] = 1")

    # Change one byte of the stored `VALUE`, which contains the word "easy".
    file = trio.path / FILE_NAME
    file.write_bytes(file.read_bytes().replace(b"easy", b"Easy"))
    trio.refuses("checksum.*repair=False", options=Options(repair=False))


@pytest.mark.slow
def test_what_is_not_damage_is_not_repaired(trio):
    """A database of a newer release is refused, not repaired. So is a diverged or superseded directory, even if it is
    damaged."""
    with (trio.path / FILE_NAME).open("r+b") as file:
        file.seek(60)  # the offset of `user_version` in SQLite's header
        file.write((99).to_bytes(4))
    trio.refuses("a newer release")
    damage_database(trio.path)
    for note, error in ((DIVERGED, StorageError), (SUPERSEDED, RemovedError)):
        (trio.path / note).touch()
        trio.refuses("must not be opened again", error)


@pytest.mark.slow
def test_a_repair_needs_a_healthy_majority(trio):
    """With two of three members damaged, neither gives up its files."""
    trio.second.close()
    damage_database(trio.root / "n1")
    damage_database(trio.path)
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(trio.open, 1, timeout=1)
        trio.refuses("no leader has agreed.*replidict recover", timeout=1)
        assert isinstance(second.exception(), StorageError)


@pytest.mark.slow
def test_one_of_two_voters_is_not_repaired(trio):
    """In a cluster of two voters, a damaged member is not repaired, because the other voter alone is not a majority."""
    with trio.open():
        trio.first.remove_peer(trio.addresses[1])
    damage_database(trio.path)
    trio.refuses("no leader has agreed.*replidict recover", timeout=1)


@pytest.mark.slow
def test_a_removed_member_is_not_repaired(trio):
    """A member that was removed can't get back into the cluster by repairing itself."""
    trio.first.remove_peer(trio.addresses[2])
    damage_database(trio.path)
    trio.refuses("probably removed", timeout=3)


@pytest.mark.slow
def test_two_wiped_founders_do_not_replace_the_last_copy(tmp_path):
    """Before 2.0, two of three members could be wiped, and create an empty cluster with the same id and addresses. The
    damaged third member refuses to repair itself from them."""
    with founding_as_before_2(), Trio(tmp_path) as trio:
        for number, d in enumerate((trio.first, trio.second)):
            d.close()
            shutil.rmtree(trio.root / f"n{number}")
        assert all(d.wait_ready(60) for d in [trio.open(0), trio.open(1)])
        damage_database(trio.path)
        trio.refuses("created anew.*only copy", timeout=3)


@pytest.mark.slow
def test_a_majority_that_was_rolled_back_does_not_replace_the_last_copy(trio):
    """A damaged member refuses to repair itself from a majority that lacks an acknowledged write, even if the
    majority's log has grown longer than its own."""
    trio.first.close()
    trio.second.close()
    shutil.copytree(trio.root / "n0", trio.root / "older")
    with trio.open(0), trio.open() as d:
        d["only here"] = 1
        applied = d.status().applied_index
        wait_until(lambda: read_mark(trio.path).applied >= applied, "the mark includes the write")

    # Roll the first node back to before that write, and let its log grow past the last member's.
    shutil.rmtree(trio.root / "n0")
    (trio.root / "older").rename(trio.root / "n0")
    first = trio.open(0)
    _ = trio.open(1)
    while first.status().applied_index <= read_mark(trio.path).applied:
        first["other"] = 1
    damage_database(trio.path)
    trio.refuses("lacks writes.*only copy", timeout=3)


@pytest.mark.slow
def test_one_repair_a_day(trio, monkeypatch):
    """A member that is damaged again within a day refuses a repair and advises new hardware. A later repair keeps both
    sets of damaged files."""
    damage_database(trio.path)
    with trio.open() as d:
        assert d["key"] == VALUE
    damage_database(trio.path)
    trio.refuses("less than a day ago.*new hardware")
    monkeypatch.setattr(steps, "REPAIR_COOLDOWN", 0.0)  # as if the day had passed
    assert trio.open()["key"] == VALUE
    assert len(list((trio.path / DAMAGED).rglob(FILE_NAME))) == 2


@pytest.mark.slow
@pytest.mark.parametrize("share", [False, True])
def test_a_wiped_member_is_replaced_without_a_repair(trio, share):
    """A member whose directory is empty has no files to repair. It takes its old place as a new node."""
    shutil.rmtree(trio.path)
    d = trio.open(share=share)
    assert d.get("key", linearizable=True) == VALUE
    wait_for_voters(d)
    assert d.status().repaired_at is None
