"""Whichever of a member's files is damaged, the member is intact, or is repaired. Without healthy peers, it refuses to
start instead (guarantee: Fail-stop).

`--effort` sets how often each kind of damage is done to each file. If it is above 1, every damage that
is noticed is also repaired, instead of one for each kind of finding.
"""

import os
import random
import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from replidict import Archive, HistoryLost, Options, StorageError
from replidict.node import backups
from replidict.storage.directory import FILE_NAME, identity_of
from replidict.version import LEVEL
from tests.support.clusters import STEADY, cluster, node_of, open_member, standing_still, wait_until
from tests.support.command import directory_state, inspect
from tests.support.repairs import wait_for_voters
from tests.support.storage import FRAME, WAL, current_wal_bytes, directory_in_memory, open_rig
from tests.support.syncs import around_syncs
from tests.support.tiers import EFFORT

pytestmark = pytest.mark.slow

Files = dict[str, bytes]
"""The content of each file in a directory, by its relative path."""


def files_in(directory: Path, read: Callable[[Path], bytes] = Path.read_bytes) -> Files:
    files = {}
    for path in filter(Path.is_file, sorted(directory.rglob("*"))):
        with suppress(FileNotFoundError):  # the history's thread has renamed it
            files[str(path.relative_to(directory))] = read(path)
    return files


def put_files(directory: Path, files: Files) -> None:
    shutil.rmtree(directory)
    for name, data in files.items():
        (directory / name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        (directory / name).write_bytes(data)


@contextmanager
def noting_syncs(directory: Path) -> Iterator[dict[int, bytes]]:
    """Yield what each file in a directory held when Python last synced it, by its inode."""
    synced = {}

    @contextmanager
    def noting(descriptor: int) -> Iterator[None]:
        yield
        inode = os.fstat(descriptor).st_ino
        for folder, _, _ in os.walk(directory):
            for entry in os.scandir(folder):
                if entry.inode() == inode and entry.is_file():
                    synced[inode] = Path(entry).read_bytes()

    with around_syncs(noting):
        yield synced


@dataclass
class Member:
    """The first of three members, all of which are stopped."""

    path: Path
    addresses: list[str]
    content: dict[str, bytes]
    files_after: dict[str, Files]
    peers: dict[Path, Files]

    def start_with(self, files: Files) -> tuple[Any, ...]:
        """Start the member alone, so that it can't get back what these files lack. Returns its dict, identity, vote and
        log, or raises `StorageError`."""
        put_files(self.path, files)
        open_member(self.path.parent, self.addresses, 0, options=replace(STEADY, repair=False)).close()
        with open_rig(self.path) as stored:
            return stored.content(), stored.store.member.identity, stored.everything()

    def check_repair(self, files: Files) -> None:
        """Start the member with these files beside its healthy peers. It must become a voter with all the data."""
        for path, content in (self.peers | {self.path: files}).items():
            put_files(path, content)
        with ExitStack() as stack:
            for number in (2, 1, 0):
                d = stack.enter_context(open_member(self.path.parent, self.addresses, number, timeout=60))
            assert dict(d) == self.content
            assert d.status().repaired_at is not None
            wait_for_voters(d)


@pytest.fixture(scope="module")
def member() -> Iterator[Member]:
    """A member with a snapshot, a history and large values. Its latest writes are only in the write-ahead log."""
    rng = random.Random(0)
    with directory_in_memory() as root:
        path = root / "n0"
        with (
            mock.patch.object(backups, "POLL_INTERVAL", 0.05),
            noting_syncs(path) as synced,
            cluster(root, options=Options(log_retain=20)) as nodes,
        ):
            d = nodes[0]
            wait_until(lambda: d.status().feature_level == LEVEL, "the level has risen")
            d["large"] = rng.randbytes(20_000)
            while not node_of(d).store.log.start.index:
                d[f"early/{rng.randrange(200)}"] = rng.randbytes(200)
            wait_until(lambda: any(path.glob("snapshots/*.db")), "there is a snapshot")
            wait_until(lambda: node_of(d).call_and_wait(node_of(d).store.checkpoint), "the write-ahead log is copied")
            for number, size in enumerate([200, 20_000, 200, 200, 200]):
                d[f"late/{number}"] = rng.randbytes(size)
            addresses = [node.status().address for node in nodes]
            content = dict(d)
            with standing_still(d):
                killed = files_in(path)
                cut = files_in(path, lambda file: synced.get(file.stat().st_ino, b""))
            cut |= {name: killed[name] for name in (FILE_NAME, WAL)}  # SQLite has synced these itself
        peers = {peer: files_in(peer) for peer in (root / "n1", root / "n2")}
        yield Member(path, addresses, content, {"close": files_in(path), "kill": killed, "power cut": cut}, peers)


def damaged_versions(name: str, data: bytes) -> Iterator[tuple[str, bytes | None]]:
    """Yield the description of a damage, and what it leaves of a file."""
    yield "removed", None
    if not data:
        return
    yield "emptied", b""
    yield "zeroed", bytes(len(data))
    # Aim at the bytes that mean something.
    used = current_wal_bytes(data) if name == WAL else data
    offsets = [offset for offset, byte in enumerate(used) if byte] or [0]
    for seed in range(EFFORT * (5 if name in (FILE_NAME, WAL) else 1)):
        rng = random.Random(seed)
        offset = rng.choice(offsets)
        yield f"truncated at {offset}", data[:offset]
        yield f"flipped at {offset}", overwritten(data, offset, bytes([data[offset] ^ 1 << rng.randrange(8)]))
        size = rng.choice([512, 4096])
        start = offset - offset % size
        yield f"{size} bytes zeroed at {start}", overwritten(data, start, bytes(size))


def overwritten(data: bytes, offset: int, new: bytes) -> bytes:
    return (data[:offset] + new + data[offset + len(new) :])[: len(data)]


def as_if_torn(wal: bytes, damaged: bytes | None) -> bytes | None:
    """If the damage to a write-ahead log may look like a torn write, return the log without the damaged transactions.

    That is so inside the last transaction, and in the frame before it, which alone separates the last two.
    """
    if damaged is None or len(damaged) < len(wal):
        return None
    commits = [start for start in range(32, len(current_wal_bytes(wal)), FRAME) if any(wal[start + 4 : start + 8])]
    if not damaged.startswith(wal[: commits[-2]]):
        return None
    end = max(start + FRAME for start in commits if damaged.startswith(wal[: start + FRAME]))
    return wal[:end].ljust(len(wal), b"\0")


@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("cached_checksums")
@pytest.mark.parametrize("ending", ["close", "kill", "power cut"])
def test_a_damaged_member_is_intact_or_repaired(member: Member, ending: str) -> None:
    """Each file of a member is damaged in turn: a bit is flipped, or it is zeroed, truncated or removed. The member
    then starts with all its data, or refuses to start alone and is repaired by its peers. It may lose its last writes
    only if the damage follows a power cut and looks like a torn write.
    """
    files = member.files_after[ending]
    intact = member.start_with(files)
    assert intact[0] == member.content
    needed = set()
    unnoticed = []
    findings = set()
    for name, data in files.items():
        others = {other: files[other] for other in files if other != name}
        for damage, left in damaged_versions(name, data):
            allowed = [intact]
            if ending == "power cut" and name == WAL and (torn := as_if_torn(data, left)):
                allowed.append(member.start_with(others | {WAL: torn}))
            damaged = others if left is None else others | {name: left}
            try:
                if member.start_with(damaged) not in allowed:
                    unnoticed.append(f"{name}: {damage}")
            except StorageError as error:
                needed.add(name)
                finding = re.sub(r"\d+", "", str(error))
                if EFFORT > 1 or finding not in findings:
                    findings.add(finding)
                    member.check_repair(damaged)
    assert not unnoticed, "\n".join(unnoticed)
    assert needed == {FILE_NAME, WAL} & files.keys(), "a member can do without its other files"


@pytest.mark.exhaustive
@pytest.mark.parametrize("ending", ["close", "kill"])
def test_no_reader_changes_a_damaged_directory(member: Member, ending: str) -> None:
    """`identity_of`, `inspect` and `Archive` change no byte, name or time of the files in a damaged directory. All
    commands that only read a directory use one of these.
    """
    files = member.files_after[ending]
    one_of_each_kind = {Path(name).suffix or name: name for name in files}
    for name in {FILE_NAME, *one_of_each_kind.values()}:
        others = {other: files[other] for other in files if other != name}
        damages = {re.sub(r"\d+", "", damage): left for damage, left in damaged_versions(name, files[name])}
        for damage, left in damages.items():
            put_files(member.path, others if left is None else others | {name: left})
            before = directory_state(member.path)
            identity_of(member.path)
            for location in (member.path, member.path / FILE_NAME):
                assert inspect(location).exit_code in (0, 5), f"{name}: {damage}"
            with suppress(HistoryLost, StorageError):
                Archive(member.path).at(None)
            assert directory_state(member.path) == before, f"{name}: {damage}"
