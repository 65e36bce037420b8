"""Real processes whose disk is full."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.clusters import free_addresses
from tests.processes import Process, equal_copies, start_all
from tests.storage_support import small_disk


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount a small disk")
@pytest.mark.parametrize("count", [1, 3], ids=["one node", "three nodes"])
def test_a_full_disk_still_allows_reads_and_deletes(tmp_path: Path, count: int) -> None:
    """Values are refused while there is still enough room to open the nodes, read and delete. Deleting makes room for
    new values, again and again, and nothing that was acknowledged is lost (promises 1 and 8)."""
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
