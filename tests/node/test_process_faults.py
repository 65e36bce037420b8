"""Real processes whose disk is full."""

import os
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from replidict import DiskFull, ReplicatedDict, StorageError
from tests.support.clusters import free_addresses, wait_until
from tests.support.processes import Process, equal_copies, start_all
from tests.support.storage import small_disk

pytestmark = pytest.mark.slow


@pytest.mark.further_cases_exhaustive
@pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount a small disk")
@pytest.mark.parametrize("count", [1, 3], ids=["one node", "three nodes"])
def test_a_full_disk_still_allows_reads_and_deletes(tmp_path: Path, count: int) -> None:
    """Values are refused while there is still enough room to open the nodes, read and delete. Deleting makes room for
    new values, again and again, and nothing that was acknowledged is lost (guarantees: Durable, Fail-stop)."""
    addresses = free_addresses(count)
    with ExitStack() as ends:
        nodes = []
        for address in addresses:
            disk = tmp_path / address.rpartition(":")[2]
            ends.enter_context(small_disk(disk, "32m"))
            nodes.append(Process(disk / "n", address, [each for each in addresses if each != address]))
            ends.callback(nodes[-1].kill)
        start_all(nodes)
        stored: dict[str, str] = {}
        number = 0

        # Twice: write values of 1 MB until the disk is full, kill and restart all nodes, and delete half of the keys.
        for _ in range(2):
            before = number
            while (answer := nodes[number % count].call("set", f"k{number}", f"{number:09} " * 100_000)).ok:
                stored[f"k{number}"] = f"{number:09} " * 100_000
                number += 1
            assert (answer.error, number > before) == ("DiskFull", True), answer.message
            for node in nodes:
                node.kill()
            start_all(nodes)
            assert equal_copies(nodes) == stored
            for key in list(stored)[::2]:
                assert nodes[0].do("pop", key) == stored.pop(key)
        assert equal_copies(nodes) == stored


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount a small disk")
def test_the_only_member_with_a_full_disk_stops(tmp_path: Path) -> None:
    """While a majority has room, writes go on. The member without room stops, and can neither read nor delete
    (guarantee: Fail-stop)."""
    addresses = free_addresses(3)
    with small_disk(tmp_path / "0", "16m"), ExitStack() as ends:
        full, _, healthy = (
            ends.enter_context(
                ReplicatedDict(tmp_path / str(n), address=address, peers=addresses, leader_priority=n, timeout=60)
            )
            for n, address in enumerate(addresses)
        )
        full.barrier()
        wait_until(lambda: healthy.status().leader == addresses[2], "a member with room leads")
        for number in range(20):
            healthy[number] = bytes(1_000_000)
        for call in (full.barrier, lambda: full[0], lambda: full.delete(0)):
            with pytest.raises(StorageError, match="full"):
                call()


@pytest.mark.exhaustive
@pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount a small disk")
@pytest.mark.parametrize("how", ["clear", "delete_many", "update"])
def test_a_short_command_may_change_every_page_of_a_full_disk(
    tmp_path: Path, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    """On a full disk, a node survives a single write that changes rows all over its database, although SQLite needs
    room for each changed page, even to delete."""
    with small_disk(tmp_path / "disk", "32m"):
        with ReplicatedDict[str, bytes](tmp_path / "disk" / "n") as d:
            with suppress(DiskFull):
                while True:
                    d.update({f"k/{len(d) + number}": bytes(600) for number in range(1000)})
            stored = d.snapshot()
            scattered = list(stored)[::5]
            if how == "update":
                d.update(dict.fromkeys(scattered, b""))
                stored.update(dict.fromkeys(scattered, b""))
            elif how == "clear":
                d.sub("k/").clear()
                stored.clear()
            else:
                assert d.delete_many(scattered) == len([stored.pop(key) for key in scattered])
        with ReplicatedDict[str, bytes](tmp_path / "disk" / "n") as d:
            assert d.snapshot() == stored
            assert "could not write" not in caplog.text
